"""Upgrades and rolls back the daemons of a running cluster, one at a time, as docs/guide/upgrades.md describes.

Clients keep writing, a policy keeps running, and each mixed state takes a backup.
"""

import os
import random
import shlex
import subprocess
import time
from pathlib import Path

from dev.harness.builds import Build
from quiesce.errors import NodeBelowLevel, QuiesceError
from quiesce.records.changes import ChangePosition
from quiesce.v1.backup_job_pb2 import TRIGGER_SCHEDULE
from quiesce.v1.jobs_pb2 import JOB_STATE_FAILED, JOB_STATE_SUCCEEDED
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.window import compute_window
from tests.robustness.crashes.harness import CrashHarness, InvariantViolated
from tests.support.e2e.people import DATABASE

_SERVES_S = 90.0
_RISES_S = 20.0
_BACKUPS = 10
POLICY = "frequent"
_COMMANDS = (
    "nodes",
    "databases",
    "backup",
    "jobs",
    "repository check --snapshot latest",
    "drill",
    "policies",
    "snapshots",
    f"history --database {DATABASE}",
    f"snapshots forget --policy {POLICY} --yes",
    "snapshots prune",
    "repository check default",
    "nodes transfer-leader",
)


class Upgrade:
    """Exchanges nodes, and checks after each exchange that all is well. The cluster must not run yet."""

    def __init__(self, field: CrashHarness, rng: random.Random, build: Build, coordinator_build: Build) -> None:
        self._field = field
        self._rng = rng
        self._builds = dict.fromkeys(field.cluster.nodes, build)
        self._cluster_ids: set[str] = set()
        cluster = field.cluster
        cluster.nodes = {node: build.daemon(daemon) for node, daemon in cluster.nodes.items()}
        cluster.coordinators = [coordinator_build.daemon(daemon) for daemon in cluster.coordinators]

    def to(self, build: Build, count: int | None = None) -> None:
        """Exchange `count` of the nodes that have another version, or all of them. The leader comes last."""
        waiting = [node for node, present in self._builds.items() if present is not build]
        self._rng.shuffle(waiting)
        leader = self._field.leader()
        waiting.sort(key=lambda node: node == leader)
        for node in waiting[:count]:
            self._exchange(node, build)
            self._check()

    def _exchange(self, node: int, build: Build) -> None:
        cluster = self._field.cluster
        cluster.nodes[node].stop()
        cluster.nodes[node] = build.daemon(cluster.nodes[node])
        cluster.nodes[node].start()
        self._builds[node] = build

    def coordinators_to(self, build: Build) -> None:
        """Exchange one coordinator after the other. Each time, another one continues with the state that it left."""
        coordinators = self._field.cluster.coordinators
        for number in self._rng.sample(range(len(coordinators)), len(coordinators)):
            coordinators[number].stop()
            coordinators[number] = build.daemon(coordinators[number])
            coordinators[number].start()
            print(f"  coordinator {number + 1} has version {build.name}", flush=True)
            self._check()

    def _check(self) -> None:
        """Make a backup that all replicas confirm. It must have exactly the acknowledged writes before it."""
        began = time.monotonic()
        field = self._field
        field.expect(field.all_serve, _SERVES_S, "every node serves")
        field.expect(field.answers, _SERVES_S, "a coordinator answers")
        # On a busy machine, a backup does not wait for the slowest replica.
        for _ in range(_BACKUPS):
            job = field.back_up()
            if job.backup.diverged_nodes:
                raise InvariantViolated(f"nodes {list(job.backup.diverged_nodes)} differ from the others")
            if len(job.backup.confirmed_nodes) == len(self._builds):
                break
        else:
            raise InvariantViolated(f"only nodes {list(job.backup.confirmed_nodes)} have confirmed the backup")
        field.check_writers()
        self._check_archive()
        field.check_repository()
        self._cluster_ids |= {status.cluster_id for status in map(field.status, self._builds) if status is not None}
        if len(self._cluster_ids) != 1:
            raise InvariantViolated(f"the id of the cluster has changed: {sorted(self._cluster_ids)}")
        versions = ", ".join(build.name for _, build in sorted(self._builds.items()))
        print(
            f"  {versions:<28} level {self.level()}, backup of node {job.backup.node_id}, {_since(began)}", flush=True
        )

    def _check_archive(self) -> None:
        """Wait until the archive has the writes that are acknowledged now. It must have no gap."""
        field = self._field
        written_index = max(index for writer in field.writers for _, index in writer.created.copy().values())
        repository = open_repository(field.cluster.repository)

        def has_writes() -> bool:
            [timeline] = compute_window(repository).timelines.values()
            if timeline.coverage.gaps:
                raise InvariantViolated(f"the archive has gaps: {timeline.coverage.gaps}")
            end = timeline.archive.read_end()
            return end is not None and end.position >= ChangePosition(written_index)

        field.expect(has_writes, _SERVES_S, f"the archive reaches log index {written_index}")

    def start_policy(self, build: Build) -> None:
        """Start scheduled and continuous backup."""
        self.run_command(build, f"policies create {POLICY} --every 1m --continuous 1d --wait")

    def check_schedule(self) -> None:
        """Wait for the next scheduled backup. No backup may have failed so far."""
        field = self._field

        def count_scheduled() -> int:
            jobs = field.jobs()
            if failed := [job for job in jobs if job.state == JOB_STATE_FAILED]:
                raise InvariantViolated(f"a backup has failed: {failed[0]}")
            return sum(job.backup.trigger == TRIGGER_SCHEDULE and job.state == JOB_STATE_SUCCEEDED for job in jobs)

        earlier_count = count_scheduled()
        field.expect(lambda: count_scheduled() > earlier_count, _SERVES_S, "a scheduled backup")

    def level(self) -> int:
        """Return the level of the cluster."""
        with self._field.cluster.client() as client:
            return client.admin.members().proto.level.level

    def hold_level(self, held: bool) -> None:
        """Hold the level of the cluster, or let it rise."""
        with self._field.cluster.client() as client:
            client.admin.hold_level(held)

    def has(self, level: int) -> None:
        """Wait until the cluster has this level."""
        self._field.expect(lambda: self.level() == level, _RISES_S, f"level {level}")

    def serves_clients_of(self, build: Build) -> None:
        """Run the everyday commands of a version."""
        for command in _COMMANDS:
            self.run_command(build, command)
        print(f"  commands of version {build.name} succeed", flush=True)

    def run_command(self, build: Build, command: str, error: type[QuiesceError] | None = None) -> str:
        """Run a command of a version, and return its output. It must succeed, or fail with `error`."""
        cluster = self._field.cluster
        addresses = {"QUIESCE_CLUSTER": cluster.addresses, "QUIESCE_COORDINATOR": cluster.coordinator_address}
        done = subprocess.run(
            [Path(build.python).with_name("quiesce"), *shlex.split(command)],
            cwd=build.directory, env={**os.environ, **build.environment, **addresses},
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=_SERVES_S, check=False,
        )  # fmt: skip
        if done.returncode != (error.exit_code if error else 0) or (error and error.name not in done.stdout):
            raise InvariantViolated(
                f"`quiesce {command}` of {build.name} exited with {done.returncode}:\n{done.stdout}"
            )
        return done.stdout

    def is_refused(self, build: Build) -> None:
        """Start a node with a version below the level of the cluster, and then with its own version again."""
        node = self._rng.choice(list(self._builds))
        own = self._builds[node]
        self._field.cluster.nodes[node].stop()
        older = build.daemon(self._field.cluster.nodes[node])
        older.start()
        if (found := older.wait_for_failure()) is not NodeBelowLevel:
            raise InvariantViolated(f"node {node} of version {build.name} ended with {found}:\n{older.tail()}")
        print(f"  version {build.name} is refused with NodeBelowLevel", flush=True)
        self._exchange(node, own)
        self._check()


def _since(began: float) -> str:
    return f"{time.monotonic() - began:.0f} s"
