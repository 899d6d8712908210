"""Three nodes, the coordinator and the repository lose power simultaneously while an application writes."""

import contextlib
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from dev.harness import archiving
from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.sync_monitor import SyncMonitor
from dev.harness.waiting import until
from quiesce import RID
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import QuiesceError
from quiesce.records import create
from quiesce.records.changes import ChangePosition
from quiesce.rpc.conversion import to_protos
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_core.repository import RecoveryPoint, open_repository
from quiesce_core.repository.snapshots.targets import resolve_target
from tests.robustness.crashes.history import RecordingWriter, judge
from tests.robustness.power_cuts.machine import Machine
from tests.support.e2e.people import DATABASE, make_database
from tests.support.sampling import sample

# A power cut must not raise a condition with one of these words in its kind.
_DAMAGE_WORDS = ("damaged", "diverged", "repair", "gap", "missing", "check-failed")


@dataclass
class DurabilityRecord:
    """A cluster, with the writes, snapshots and archive position that it has reported as durable."""

    machine: Machine
    cluster: Cluster
    writer: RecordingWriter
    archived: ChangePosition = field(default_factory=lambda: ChangePosition(0))
    snapshot_ids: list[str] = field(default_factory=list)

    def back_up(self) -> None:
        with self.cluster.backups() as backups:
            until(lambda: not any(map(is_unfinished, to_protos(backups.list()))), 60, "earlier jobs end")
            self.snapshot_ids.append(backups.create().wait().snapshot_id)

    def wait_for_archive(self) -> None:
        self.archived = ChangePosition.from_message(archiving.wait_until_restorable(self.cluster).restorable)

    def wait_for_writes(self) -> None:
        goal = len(self.writer.created) + 5
        until(lambda: len(self.writer.created) >= goal, 60, "writes are acknowledged")

    def cut_power(self, *, commit_journal: bool = False) -> None:
        self.machine.cut_power(commit_journal=commit_journal)
        # This waits until the processes are gone.
        self.cluster.kill()

    def check_repository(self) -> None:
        """Check the reported snapshots, and the archive up to its reported position."""
        for snapshot_id in self.snapshot_ids:
            assert judge(self.cluster.repository, snapshot_id, [self.writer]) == []
        repository = open_repository(self.cluster.repository)
        target = resolve_target(repository, RecoveryTarget(end=True))
        position = ChangePosition.from_message(target.position)
        assert position >= self.archived
        point = RecoveryPoint(repository, repository.read_manifest(target.snapshot_id), until=position)
        database = point.open_database(DATABASE)
        pages = database.read_pages(database.list_pages())
        versions = {RID(record.cluster, record.position): record.version for page in pages for record in page}
        assert self.writer.wrong(versions, position.log_index) == []

    def restart_and_check(self) -> None:
        # Check before the restart, because a running cluster could archive lost changes again or repair a node.
        self.check_files()
        acknowledged = {number: rid for number, (rid, _) in self.writer.created.copy().items()}
        self.cluster.start()
        with self.cluster.client() as client:
            stored = {record.get("number"): record.rid for record in client.database(DATABASE).scan()}
        assert not acknowledged.items() - stored.items(), "acknowledged writes are lost"
        self.wait_for_writes()
        # A backup also compares the replicas.
        self.back_up()
        self.wait_for_archive()
        for condition in archiving.read_report(self.cluster).conditions:
            assert not any(word in condition.kind for word in _DAMAGE_WORDS), condition

    def check_files(self) -> None:
        """Read everything on the disks. The daemons must not be running."""
        self.check_repository()
        commands = [("nodes", "check", str(self.cluster.data(node))) for node in self.cluster.nodes]
        commands.append(("repository", "check", str(self.cluster.repository), "--read-data", "100%"))
        for command in commands:
            answer = quiesce(*command)
            assert answer.code == 0, answer.output + answer.error


@pytest.fixture
def site(machine: Machine, tmp_path: Path) -> Iterator[DurabilityRecord]:
    # The small retention lets `write_bulk` trigger log compaction. With half the default lease, a replica returns to
    # service sooner after an interrupted backup.
    cluster = Cluster(
        tmp_path, node_options={"log-retention": "4MiB"}, coordinator_options={"lease": "15s"}, stable_leader=False
    )
    for path in (cluster.repository, *map(cluster.data, cluster.nodes)):
        machine.add_disk(path)
    with cluster, cluster.client(timeout_s=5) as writer_client:
        with cluster.client() as client:
            make_database(client)
        site = DurabilityRecord(machine, cluster, RecordingWriter(writer_client, first=0))
        site.writer.start()
        try:
            site.archived = ChangePosition.from_message(archiving.turn_on(cluster).restorable)
            site.back_up()
            site.wait_for_writes()
            yield site
        finally:
            site.writer.ended.set()
            site.writer.join()


def keep_writing(site: DurabilityRecord, held: list[Path]) -> None:
    """The application's writes cause the fsync."""


def start_backup(site: DurabilityRecord, held: list[Path]) -> None:
    with site.cluster.backups() as backups:
        backups.create()


def write_bulk(site: DurabilityRecord, held: list[Path]) -> None:
    """Write up to 40 MB (100 records of 400 kB), enough to start new log segments and to compact the log."""
    with site.cluster.client(timeout_s=5) as client:
        client.create_database("bulk")
        client.database("bulk").create_class("Filler")
        for _ in range(100):
            if held:
                return
            # A node does not answer while its fsync is held.
            with contextlib.suppress(QuiesceError):
                client.database("bulk").write([create({"text": os.urandom(200_000).hex()}, class_name="Filler")])


def start_state_transfer(site: DurabilityRecord, held: list[Path]) -> None:
    follower = site.cluster.nodes[site.cluster.followers()[0]]
    follower.kill()
    write_bulk(site, held)
    follower.start()


def start_after_cut(site: DurabilityRecord, held: list[Path]) -> None:
    site.cut_power()
    for node in site.cluster.nodes.values():
        node.start()


# (action that causes the fsync, path pattern, n): the power is cut at the nth fsync that matches the pattern.
# Only the first case runs unless EXHAUSTIVE=1.
_CUTS = [
    (start_backup, "*/repository/snapshots/*", 1),
    (start_backup, "*/repository/snapshots", 1),
    (start_backup, "*/repository/packs/*", 1),
    (start_backup, "*/repository/tables/*", 1),
    (keep_writing, "*/raft/*", 20),
    (keep_writing, "*/repository/changes/*", 1),
    (keep_writing, "*/repository/changes/*", 2),
    (write_bulk, "*/raft/*.new", 2),
    (write_bulk, "*/raft", 4),
    (write_bulk, "*/store-*/*", 2),
    (start_state_transfer, "*/raft/incoming/*", 3),
    (start_state_transfer, "*/store/CURRENT.part", 1),
    (start_after_cut, "*/store-*/*", 5),
    (start_after_cut, "*/store-*/MANIFEST*", 2),
]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("cause", "pattern", "number"), sample(_CUTS, len(_CUTS)))
def test_cluster_loses_nothing(
    site: DurabilityRecord,
    monitor: SyncMonitor,
    cause: Callable[[DurabilityRecord, list[Path]], None],
    pattern: str,
    number: int,
) -> None:
    with monitor.hold(pattern, number) as held:
        cause(site, held)
        until(lambda: held, 30, f"fsync {number} of {pattern}")
        site.cut_power(commit_journal=True)
    site.restart_and_check()
    # This cut comes just after the cluster has reported a snapshot and an archived position.
    site.cut_power()
    site.check_files()
