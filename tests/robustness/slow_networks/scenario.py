"""Runs the plan of one seed, and checks the result of each operation.

The cluster reaches the bucket through one link, which its backups, its copies and its archiver share. Commands and
restores run at another site, with a link of its own. The checks read the bucket directly.
"""

import json
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from random import Random

from dev.harness.cli import quiesce, user_environment
from dev.harness.cluster import Cluster, set_variables
from dev.harness.s3_proxy import Proxy, running_proxy
from dev.harness.s3_server import BUCKET, S3Server
from dev.harness.waiting import PATIENCE, until
from quiesce import Client
from quiesce.client import Coordinator
from quiesce.client.admin import to_status_protos
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import QuiesceError
from quiesce.records.changes import ChangePosition
from quiesce.text import clock_ms
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_core.base.store_timeouts import TEST_VARIABLE
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.repository import list_snapshot_objects
from quiesce_core.repository.storage.storage import PACKS, TABLES
from tests.robustness.slow_networks.application import DATABASE, Application, Contents
from tests.robustness.slow_networks.links import Disturbance
from tests.robustness.slow_networks.plans import OUTAGE_LIMIT_S, STALL_TIMEOUT_S, Operation, Plan, Step
from tests.support.e2e.replicas import read_restored_records

_POLICY = "continuous"
_PRIMARY = "primary"
_COPY = "copy"
_OPERATION_TIMEOUT_S = 90
_CLUSTER_OPERATIONS = (Operation.ARCHIVE, Operation.FULL_BACKUP, Operation.INCREMENTAL_BACKUP, Operation.POLICY_COPY)
# Each chunk wakes the proxy and its client. This is still far below the silence timeout.
_LINK_CHUNK_S = 0.04


@dataclass(eq=False)
class OperationFailed(Exception):
    """An operation has ended with an error of the product."""

    message: str

    def __str__(self) -> str:
        return self.message


def run_seed(plan: Plan, s3: S3Server, directory: Path) -> Counter[str]:
    """Run a plan, and return counts of what has happened. An exception gets a note with the steps."""
    scenario = _Scenario(plan, s3, directory)
    try:
        scenario.run()
    except Exception as error:
        error.add_note("\n".join(scenario.steps))
        raise
    finally:
        (directory / "history.txt").write_text("\n".join(scenario.steps) + "\n")
    return scenario.counts


class _Scenario:
    _cluster_link: Proxy
    _remote_link: Proxy
    _cluster: Cluster
    _client: Client
    _coordinator: Coordinator
    _application: Application

    def __init__(self, plan: Plan, s3: S3Server, directory: Path) -> None:
        self._plan = plan
        self._s3 = s3
        self._directory = directory
        self._random = Random(plan.seed)
        self._began_s = time.monotonic()
        self._prefix = f"seed-{plan.seed}"
        # The snapshots that the restores may need, the oldest first.
        self._snapshot_ids: list[str] = []
        self._deleted_objects: set[str] = set()
        self._first_restorable_index = 0
        self._had_long_outage = False
        self._variables = {TEST_VARIABLE: json.dumps(plan.store_timeouts)}
        self.steps = [f"Seed {plan.seed}: {plan}"]
        self.counts: Counter[str] = Counter()

    def run(self) -> None:
        with ExitStack() as resources:
            self._start(resources)
            with self._application.keep_writing():
                for step in self._plan.steps:
                    self._run_step(step)
            self._cluster.check_alive()

    def _log(self, text: str) -> None:
        self.steps.append(f"{time.monotonic() - self._began_s:6.1f} s  {text}")

    def _start(self, resources: ExitStack) -> None:
        """Start a cluster with continuous backup, while the links are still perfect."""
        plan = self._plan
        self._directory.mkdir(parents=True, exist_ok=True)
        keys = {"cluster": generate_key()} if plan.is_encrypted else {}
        key_file = self._directory / "key"
        key_file.write_text("".join(keys.values()))
        if plan.is_encrypted:
            self._variables["QUIESCE_KEY_FILE"] = str(key_file)
        resources.enter_context(set_variables(**self._variables))
        for name in (_PRIMARY, _COPY):
            create_repository(self._format_address(name), keys, clock_ms())
        self._cluster_link = resources.enter_context(running_proxy(self._s3.endpoint))
        self._remote_link = resources.enter_context(running_proxy(self._s3.endpoint))
        self._cluster_link.chunk_s = _LINK_CHUNK_S
        self._remote_link.chunk_s = _LINK_CHUNK_S
        self._cluster_link.retry_after_s = 1
        options = {
            "repository": self._format_address(_PRIMARY, self._cluster_link),
            "repositories": f"{_COPY}={self._format_address(_COPY, self._cluster_link)}",
            "stall-timeout": f"{STALL_TIMEOUT_S}s",
        }
        self._cluster = Cluster(
            self._directory / "cluster",
            size=plan.node_count,
            coordinator_options=options,
        )
        resources.callback(self._cluster.kill)
        self._cluster.start()
        self._client = resources.enter_context(self._cluster.client(timeout_s=60))
        coordinator = Coordinator(self._cluster.coordinator_address, timeout=60, **self._cluster.credentials)
        self._coordinator = resources.enter_context(coordinator)
        self._application = Application(self._client, plan.seed)
        self._coordinator.policies.create(_POLICY, cron="0 0 1 1 *", retry_pause=1, continuous=timedelta(days=1))
        first_job = self._back_up_with_policy()
        self._first_restorable_index = self._read_log_index(_PRIMARY, first_job.snapshot_id)

    def _run_step(self, step: Step) -> None:
        """Run each action of a step under the step's disturbance.

        An action starts at most one command, because the disturbance waits only for an action's first request. A
        second command could start during an outage, and would then assume that its address is wrong.
        """
        self._log(step.operation.value)
        actions: dict[Operation, list[Callable[[], None]]] = {
            Operation.ARCHIVE: [self._archive_burst],
            Operation.FULL_BACKUP: [lambda: self._back_up(full=True)],
            Operation.INCREMENTAL_BACKUP: [lambda: self._back_up(full=False)],
            Operation.PRUNE: [self._delete_first_snapshot, self._prune],
            Operation.POLICY_COPY: [self._copy_by_policy],
            Operation.COMMAND_COPY: [self._copy_by_command],
            Operation.RESTORE_SNAPSHOT: [self._restore_snapshot],
            Operation.RESTORE_POINT: [self._restore_point],
        }
        for action in actions[step.operation]:
            self._run_action(step, action)

    def _run_action(self, step: Step, action: Callable[[], None]) -> None:
        """Run an action to its success. It may fail only because of a long outage, and is then repeated."""
        link = self._cluster_link if step.operation in _CLUSTER_OPERATIONS else self._remote_link
        disturbance = Disturbance(link, step, self._plan.seed, self._log)
        try:
            with disturbance.apply():
                action()
        except OperationFailed as failure:
            if disturbance.long_outage_began_s is None:
                raise
            self._log(f"  failed: {failure}")
            self._check_error(failure)
            waited_s = time.monotonic() - disturbance.long_outage_began_s
            # Earlier failures of a request count towards the limit, too.
            assert waited_s > OUTAGE_LIMIT_S / 2, f"it gave up after only {waited_s:.1f} s"
            self.counts[f"long outages that failed: {step.operation.value}"] += 1
            self._had_long_outage = True
            action()
        self._had_long_outage |= disturbance.long_outage_began_s is not None
        self.counts["operations"] += 1
        self.counts["outages"] += len(disturbance.outages)

    def _check_error(self, failure: OperationFailed) -> None:
        assert f"s3://{BUCKET}/{self._prefix}/" in failure.message, "the error does not name the bucket"
        assert "credentials" not in failure.message, "the error blames the credentials"
        assert "Traceback" not in failure.message

    def _archive_burst(self) -> None:
        self._application.load(self._plan.data_bytes)
        self._wait_until_archived(self._application.log_indexes[-1])

    def _wait_until_archived(self, log_index: int) -> None:
        def is_archived() -> bool:
            statuses = [
                status
                for _, status in to_status_protos(self._client.admin.statuses())
                if isinstance(status, NodeStatus)
            ]
            positions = [ChangePosition.from_message(status.change_log.archived) for status in statuses]
            return any(position.log_index > log_index for position in positions)

        until(is_archived, _OPERATION_TIMEOUT_S, f"log index {log_index} is archived", every_s=0.5)

    def _back_up(self, *, full: bool) -> None:
        if not full:
            self._application.change_loaded_records(self._random.choice([0.01, 0.1, 0.4]))
        backup = self._coordinator.backups.create(full=full)
        # The job has the error, and the nodes that it blames.
        with suppress(QuiesceError):
            backup.wait(PATIENCE * _OPERATION_TIMEOUT_S)
        self._snapshot_ids.append(self._check_backup(self._coordinator.backups.get(backup.id).proto))

    def _check_backup(self, job: Job) -> str:
        """Return the snapshot of a backup that has ended."""
        events = "\n".join(f"{event.step}: {event.text}" for event in job.events)
        assert not is_unfinished(job), f"the backup hangs:\n{events}"
        assert not job.backup.failed_nodes, f"the backup blames a node:\n{events}"
        assert job.attempts == 1, f"the backup began again:\n{events}"
        if job.state != JOB_STATE_SUCCEEDED:
            raise OperationFailed(job.error.message)
        return job.snapshot_id

    def _back_up_with_policy(self) -> Job:
        backups = self._coordinator.backups
        job_id = backups.create(policy=_POLICY).id
        until(lambda: backups.get(job_id).ended, _OPERATION_TIMEOUT_S, "the backup of the policy ends", every_s=0.5)
        job = backups.get(job_id).proto
        self._check_backup(job)
        return job

    def _copy_by_policy(self) -> None:
        policies = self._coordinator.policies
        snapshot_id = self._back_up_with_policy().snapshot_id
        policies.update(_POLICY, copy_to=[_COPY])
        copy = self._open_directly(_COPY)

        def is_copied() -> bool:
            for state in policies.get(_POLICY).copies:
                assert not state.failures, f"the copy has failed: {state.last_error}"
            return snapshot_id in copy.list_snapshot_ids()

        until(is_copied, _OPERATION_TIMEOUT_S, "the snapshot is copied", every_s=0.5)
        self._snapshot_ids.append(snapshot_id)

    def _copy_by_command(self) -> None:
        addresses = [self._format_address(name, self._remote_link) for name in (_PRIMARY, _COPY)]
        self._run_command("repository", "copy", *addresses)

    def _delete_first_snapshot(self) -> None:
        """Delete the first full snapshot. The next one may share its packs, and is restored later."""
        primary = self._open_directly(_PRIMARY)
        address = self._format_address(_PRIMARY, self._remote_link)
        deleted_id = self._snapshot_ids[0]
        if deleted_id in primary.list_snapshot_ids():
            self._deleted_objects = set(list_snapshot_objects(primary.read_manifest(deleted_id)))
            self._run_command("snapshots", "delete", deleted_id, "--repository", address, "--yes")
        assert deleted_id not in primary.list_snapshot_ids()

    def _prune(self) -> None:
        primary = self._open_directly(_PRIMARY)
        address = self._format_address(_PRIMARY, self._remote_link)
        self._run_command("snapshots", "prune", "--grace", "0s", "--repository", address)
        needed_names = {name for manifest in primary.list_snapshots() for name in list_snapshot_objects(manifest)}
        stored_names = {info.name for prefix in (PACKS, TABLES) for info in primary.objects.list_objects(prefix)}
        assert needed_names <= stored_names, "pruning has removed objects of a snapshot"
        # A backup that could not remove its note protects the garbage until the note expires.
        if not self._had_long_outage:
            assert not (self._deleted_objects - needed_names) & stored_names, "pruning has left garbage"

    def _restore_snapshot(self) -> None:
        snapshot_id = self._snapshot_ids[-1]
        self._restore(_COPY, [snapshot_id], self._read_log_index(_COPY, snapshot_id))

    def _restore_point(self) -> None:
        log_indexes = [index for index in self._application.log_indexes if index >= self._first_restorable_index]
        log_index = self._random.choice(log_indexes)
        self._wait_until_archived(log_index)
        self._restore(_PRIMARY, ["--at", str(log_index)], log_index)

    def _restore(self, name: str, target: list[str], log_index: int) -> None:
        address = self._format_address(name, self._remote_link)
        directory = self._directory / f"restored-{name}"
        if self._plan.restores_into_waiting_node:
            contents = self._restore_into_waiting_node(address, target, directory)
        else:
            self._run_command("restore", *target, "--repository", address, "--data", str(directory), "--nodes", "1")
            records = read_restored_records(directory, self._client.raw.get_definition(DATABASE).id)
            contents = {rid: json.loads(body)["text"] for rid, (_, body) in records.items()}
        expected = self._application.compute_contents(log_index)
        wrong_rids = sorted(rid for rid in contents.keys() | expected.keys() if contents.get(rid) != expected.get(rid))
        assert not wrong_rids, f"{len(wrong_rids)} records differ at log index {log_index}, such as {wrong_rids[:5]}"
        self.counts["compared records"] += len(expected)

    def _restore_into_waiting_node(self, address: str, target: list[str], directory: Path) -> Contents:
        options = {"repository": address, "stall-timeout": f"{STALL_TIMEOUT_S}s"}
        cluster = Cluster(directory, size=1, await_restore=True, coordinator_options=options)
        try:
            cluster.start()
            cluster.wait_until_awaiting_restore()
            daemons = ("--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address)
            self._run_command("restore", *target, *daemons, "--member", f"1={cluster.members[1]}")
            with cluster.client() as client:
                return {record.rid: record["text"] for record in client.database(DATABASE).scan()}
        finally:
            cluster.kill()

    def _run_command(self, *arguments: str) -> None:
        environment = user_environment() | self._variables
        answer = quiesce(*arguments, environment=environment, timeout_s=_OPERATION_TIMEOUT_S)
        if answer.code:
            # Earlier lines say what the command has waited for.
            raise OperationFailed(answer.error[max(answer.error.rfind("quiesce: "), 0) :])

    def _format_address(self, name: str, link: Proxy | None = None) -> str:
        return self._s3.address(f"{self._prefix}/{name}", link.endpoint if link else "")

    def _open_directly(self, name: str) -> Repository:
        return open_repository(self._format_address(name))

    def _read_log_index(self, name: str, snapshot_id: str) -> int:
        return self._open_directly(name).read_manifest(snapshot_id).log_position.index
