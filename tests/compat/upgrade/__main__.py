"""`python -m tests.compat.upgrade`: exchanges the nodes of a running cluster between two versions, in random order.

First both versions must apply the same commands alike. Then the nodes go from the last version to this one, and from
this one to a next one. Clients write meanwhile, and each mixed state makes a backup.

Exit codes: 0 all that must hold did; 1 something did not; 77 the last version cannot be built here.
"""

from __future__ import annotations

import argparse
import os
import random
import secrets
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from nodes.levels import LEVEL
from quiesce.errors import NodeBelowLevel
from scripts.harness.cluster import use_test_certificate
from tests.compat.upgrade.builds import (
    Build,
    NoLastVersion,
    last_version,
    next_version,
    recorded_versions,
    without_restart,
)
from tests.compat.upgrade.replay import differences, made_logs
from tests.robustness.deaths.harness import CrashHarness, InvariantViolated

SKIPPED = 77
_SERVES_S = 90.0
_RISES_S = 20.0
_BACKUPS = 10
_COMMANDS = ("nodes", "databases", "backup", "jobs", "snapshots verify latest", "drills run", "nodes transfer-leader")


class Upgrade:
    """Exchanges nodes, and checks after each exchange that all is well. The cluster must not run yet."""

    def __init__(self, field: CrashHarness, rng: random.Random, build: Build, coordinator_build: Build) -> None:
        self._field = field
        self._rng = rng
        self._builds = dict.fromkeys(field.cluster.nodes, build)
        self._cluster_ids: set[str] = set()
        cluster = field.cluster
        cluster.nodes = {node: build.daemon(daemon) for node, daemon in cluster.nodes.items()}
        for coordinator in cluster.coordinators:
            # Each one locks its directory.
            coordinator.arguments += ["--drill-directory", str(coordinator.log.with_suffix(".drills"))]
        cluster.coordinators = [coordinator_build.daemon(daemon) for daemon in cluster.coordinators]

    def to(self, build: Build) -> None:
        """Exchange all nodes that have another version."""
        waiting = [node for node, present in self._builds.items() if present is not build]
        self._rng.shuffle(waiting)
        for node in waiting:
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
        began, field = time.monotonic(), self._field
        field.expect(field.all_serve, _SERVES_S, "every node serves")
        field.expect(field.answers, _SERVES_S, "a coordinator answers")
        # On a busy machine, a backup does not wait for the slowest replica.
        for _ in range(_BACKUPS):
            job = field.back_up()
            if job.diverged_nodes:
                raise InvariantViolated(f"nodes {list(job.diverged_nodes)} differ from the others")
            if len(job.confirmed_nodes) == len(self._builds):
                break
        else:
            raise InvariantViolated(f"only nodes {list(job.confirmed_nodes)} have confirmed the backup")
        field.check_repository()
        field.check_writers()
        self._cluster_ids |= {status.cluster_id for status in map(field.status, self._builds) if status is not None}
        if len(self._cluster_ids) != 1:
            raise InvariantViolated(f"the id of the cluster has changed: {sorted(self._cluster_ids)}")
        versions = ", ".join(build.name for _, build in sorted(self._builds.items()))
        print(f"  {versions:<28} level {self.level()}, backup of node {job.node_id}, {_since(began)}", flush=True)

    def level(self) -> int:
        """Return the level of the cluster."""
        with self._field.cluster.client() as client:
            return client.admin.members().level.level or 1

    def hold_level(self, held: bool) -> None:
        """Hold the level of the cluster, or let it rise."""
        with self._field.cluster.client() as client:
            client.admin.hold_level(held)

    def has(self, level: int) -> None:
        """Wait until the cluster has this level."""
        self._field.expect(lambda: self.level() == level, _RISES_S, f"level {level}")

    def serves_clients_of(self, build: Build) -> None:
        """Run commands of another version."""
        cluster = self._field.cluster
        addresses = {"QUIESCE_CLUSTER": cluster.addresses, "QUIESCE_COORDINATOR": cluster.coordinator_address}
        for command in _COMMANDS:
            done = subprocess.run(
                [Path(build.python).with_name("quiesce"), *command.split()],
                cwd=build.directory, env={**os.environ, **addresses},
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=_SERVES_S, check=False,
            )  # fmt: skip
            if done.returncode != 0:
                raise InvariantViolated(f"`quiesce {command}` of version {build.name} failed:\n{done.stdout}")
        print(f"  commands of version {build.name} succeed", flush=True)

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


def _run(directory: Path, last: Build, last_level: int, rng: random.Random) -> None:
    this, following = Build("this"), next_version(directory / "next")
    field = CrashHarness(directory / "cluster", coordinators=2)
    # At first, the nodes run as after the installation of this version, before their restart. A coordinator of 0.2.0
    # needs its restart at once: it starts its children as `python -m quiesce`, which is only the client now.
    upgrade = Upgrade(field, rng, without_restart(last, this, directory / "workers"), last)
    with field:
        try:
            print(f"from {last.name} to this version, back, and up again", flush=True)
            upgrade.has(last_level)
            upgrade.hold_level(True)
            upgrade.serves_clients_of(last)
            upgrade.coordinators_to(this)
            upgrade.to(this)
            upgrade.coordinators_to(last)
            upgrade.to(last)
            # These commands also read a snapshot that this version has made.
            upgrade.serves_clients_of(last)
            upgrade.to(this)
            upgrade.coordinators_to(this)
            upgrade.serves_clients_of(last)
            upgrade.has(last_level)
            upgrade.hold_level(False)
            upgrade.has(LEVEL)
            upgrade.is_refused(last)
            upgrade.serves_clients_of(this)

            print("from this version to the next one, back, and up again", flush=True)
            upgrade.hold_level(True)
            upgrade.to(following)
            upgrade.to(this)
            upgrade.to(following)
            upgrade.has(LEVEL)
            upgrade.hold_level(False)
            upgrade.has(LEVEL + 1)
            upgrade.is_refused(this)
        except (InvariantViolated, TimeoutError, AssertionError) as error:
            raise InvariantViolated(f"{error}\n{field.last_words()}") from error
        writes = sum(len(writer.created) for writer in field.writers)
    print(f"{writes} writes were acknowledged, none failed")


def main(arguments: list[str]) -> int:
    """Run the test."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.compat.upgrade", description=(__doc__ or "").partition("\n\n")[0]
    )
    parser.add_argument("--seed", type=int, default=None, help="of the order of the nodes (random)")
    options = parser.parse_args(arguments)
    seed = secrets.randbits(32) if options.seed is None else options.seed
    try:
        last = last_version()
    except NoLastVersion as error:
        print(f"skipped: {error}")
        return SKIPPED
    began = time.monotonic()
    print(f"upgrade: seed {seed}", flush=True)
    _, last_level = recorded_versions()[last.name]
    logs = made_logs(seed, last_level)
    if different := differences(logs, last, Build("this")):
        print(f"WRONG: the versions apply {len(different)} commands differently, such as\n{different[0]}")
        return 1
    print(f"both versions apply {sum(map(len, logs))} random commands alike, {_since(began)}", flush=True)
    with tempfile.TemporaryDirectory(prefix="upgrade-") as directory:
        use_test_certificate(Path(directory) / "certificates")
        try:
            _run(Path(directory), last, last_level, random.Random(seed))
        except InvariantViolated as error:
            print(f"WRONG after {_since(began)}, seed {seed}: {error}", flush=True)
            return 1
    print(f"all that must hold held: {_since(began)}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
