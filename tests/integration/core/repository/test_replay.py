"""A snapshot and its archived changes give the state of the store at each position."""

import errno
import io
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from quiesce.errors import ChangesDoNotFit, DamagedObject, DatabaseNotAtPoint, InvalidRequest, NoSpaceOnDevice
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.limits import BATCH_BYTES
from quiesce.records.changes import ChangePosition
from quiesce.sql.point_queries import build_visible_definition
from quiesce.v1 import databases_pb2 as db
from quiesce.v1.changes_pb2 import Change
from quiesce.v1.node_pb2 import RestoreExclusions
from quiesce.v1.recovery_target_pb2 import ResolvedTarget
from quiesce_coordinator.jobs.drill.archive_proof import ProofTask, prove_snapshot
from quiesce_coordinator.jobs.drill.assertions import DrillAssertion
from quiesce_coordinator.jobs.drill.temporary_cluster import TemporaryCluster
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_core.daemon.ports import find_free_port
from quiesce_core.repository.snapshots import changed_pages
from quiesce_core.repository.snapshots.changed_pages import SpillFile
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.snapshot.manifest import Manifest
from quiesce_node.data_directory import require_identity
from quiesce_node.offline.restore import restore_node
from quiesce_node.store.checkpoint_reader import SnapshotReader
from quiesce_node.store.engine import INDEXES, RECORDS
from quiesce_node.worker.walk import compute_store_content_id, compute_store_table
from tests.support.cluster import InProcessCluster
from tests.support.core.site import recover_whole
from tests.support.nodes import entries
from tests.support.nodes.entries import Replica, alter, body, command, create, new_class, new_database, new_index, write
from tests.support.nodes.restored import new_replica
from tests.support.repository.archived import ArchivedReplica

pytestmark = pytest.mark.extended

CLUSTERS = range(6, 10)
POSITIONS = (*range(8), *range(1022, 1028))
ALL_IDS = [(cluster, position) for cluster in CLUSTERS for position in POSITIONS]
MEMBERS = {1: "127.0.0.1:1"}


@pytest.fixture
def source(tmp_path: Path) -> Iterator[ArchivedReplica]:
    with closing(ArchivedReplica(tmp_path)) as source:
        source.apply_ok(new_database(), alter(new_class("A"), new_index("A", "k", kind="DICTIONARY")))
        source.apply_ok(write(*(create("A", k=str(number % 3)) for number in range(6))))
        yield source


def choose_command(random: Random, build_steps: list[Command]) -> Command:
    """Return a command of any kind that changes data. Many of them fail, and must leave no trace."""
    name, other = random.choices(("people", "other", "filling"), (8, 1, 1), k=2)
    class_name = random.choice("AB")
    cluster = random.choice(CLUSTERS[:2])
    position = random.choice(POSITIONS)
    fields = {"k": str(random.randrange(4)), "text": "x" * random.choice((0, 10, 200))}
    changes = [
        [new_class(class_name)],
        [new_class("B", super_classes=["A"])],
        [db.SchemaChange(drop_class="B")],
        [db.SchemaChange(drop_class="B"), new_class("B")],
        [new_index(class_name, "k", kind=random.choice(("DICTIONARY", "NOTUNIQUE")))],
        [db.SchemaChange(drop_index="B.k")],
        [db.SchemaChange(reserve_ids=db.ReserveIds(cluster=cluster, next_position=1022))],
        [db.SchemaChange(create_cluster=db.RecordCluster(id=9, name="more", importing=True))],
        [db.SchemaChange(discard_cluster="more")],
        [db.SchemaChange(publish_cluster="more")],
    ]
    operations = [
        create(class_name, **fields),
        entries.update(cluster, position, body("AB"[cluster % 2], **fields)),
        entries.update(6, random.randrange(6), body("A", **fields)),
        entries.delete(cluster, position),
    ]
    commands = {
        4: write(*random.sample(operations, 2), database=name),
        20: write(random.choice(operations), database=name),
        3: write(entries.fill(9, (position, 7, body(**fields))), database=name),
        6: alter(*random.choice(changes), database=name),
        2: build_steps[0] if build_steps else entries.alter_in_steps(new_index("B", "k", kind="DICTIONARY")),
        2.5: new_database(other if name == "people" else name, importing=name == "filling"),
        0.2: command(drop_database=db.DropDatabaseRequest(name=random.choice(("other", "filling")))),
        1: command(publish_database=db.PublishDatabaseRequest(name="filling", replaces=random.choice(("", "other")))),
    }
    [chosen] = random.choices(list(commands.values()), list(commands))
    return build_steps.pop(0) if chosen.HasField("build_index") else chosen


def describe_store(replica: Replica) -> dict[str, Any]:
    """Return what a snapshot of a store would have, and the entries of its complete indexes."""
    reader = SnapshotReader(replica.state.store.engine)
    rows = entries.dump_store(replica.state.store)
    built = tuple(
        database.id.to_bytes(4) + index.id.to_bytes(4)
        for database in reader.list_databases()
        for index in database.indexes
        if not index.HasField("build")
    )
    return {
        "table": compute_store_table(reader, lambda _: None),
        "content id": compute_store_content_id(reader),
        "next database": reader.next_database,
        "records": rows[RECORDS],
        "entries": [row for row in rows[INDEXES] if row[0].startswith(built)],
    }


def check_point(point: RecoveryPoint, expected: dict[str, Any]) -> None:
    names = [database.name for database in expected["table"].databases]
    assert [database.name for database in point.manifest.databases] == names
    # First without a merge.
    singles = {name: point.open_database(name).get_records(ALL_IDS) for name in names}
    assert point.list_differing_databases(expected["table"], point.list_rows) == []
    for database in point.open_databases(names):
        records = [record for batch in database.read_pages(database.list_pages()) for record in batch]
        selected = [record for record in records if (record.cluster, record.position) in ALL_IDS]
        assert selected == singles[database.definition.name]
        assert sum(cluster.records for cluster in database.definition.clusters) == len(records)
    assert point.manifest.totals.records == len(expected["records"])


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
def test_each_position_has_the_state_of_the_store(
    source: ArchivedReplica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """A twin gets one command in each entry, so it shows the states inside the entries of the source."""
    random = Random(seed)
    monkeypatch.setattr(changed_pages, "BUFFER_BYTES", random.choice((1, 2000)))
    monkeypatch.setattr(changed_pages, "MAX_INLINE_BYTES", 100)
    for module in (changed_pages.__name__, "quiesce_core.snapshot.pages", "quiesce_node.store.checkpoint_reader"):
        monkeypatch.setattr(f"{module}.SEGMENT_BYTES", 400)
    twin = Replica(tmp_path / "twin")
    list(twin.state.apply(source.replica.log))
    snapshots = [source.back_up("s0")]
    states = dict[ChangePosition, dict[str, Any]]()
    build_steps: list[Command] = []
    for number in range(60):
        build_steps = build_steps or entries.sort_index(twin.state.store)
        commands = [choose_command(random, build_steps) for _ in range(random.choice((1, 1, 4)))]
        source.apply(*commands)
        for offset, one_command in enumerate(commands):
            twin(one_command)
            if random.random() < 0.25:
                states[ChangePosition(source.replica.position.log_index, offset)] = describe_store(twin)
        if random.random() < 0.3:
            # A file may end inside an entry, and a snapshot may be at the start, in the middle or at the end of one.
            # gardener/etcd-backup-restore#844: a change inside the snapshot was applied again.
            source.write_file(ChangePosition(source.replica.position.log_index, random.randrange(len(commands))))
        if number % 20 == 19:
            snapshots.append(source.back_up(f"s{number}"))
    source.write_file()
    twin.state.close()

    def choose_base(position: ChangePosition) -> Manifest:
        return random.choice([base for base in snapshots if base.log_position.index < position.log_index])

    for position, expected in states.items():
        check_point(RecoveryPoint(source.repository, choose_base(position), until=position), expected)
    for position in random.sample(sorted(states), 4 if seed else 1):
        directory = tmp_path / str(position)
        base_id = choose_base(position).snapshot_id
        report = restore_node(directory, source.repository, base_id, 1, "c2", MEMBERS, until=position)
        assert require_identity(directory).ancestors[0].index == position.log_index - 1
        restored = new_replica(directory)
        with closing(restored.state):
            assert restored.state.store.state.change_log is None, "a drill must not archive"
            assert describe_store(restored) | {"table": None} == states[position] | {"table": None}
        assert report.manifest.content_id == states[position]["content id"]
    assert [prove_snapshot(source.repository, snapshot, lambda: None) for snapshot in snapshots] == [
        "",
        *(snapshot.snapshot_id for snapshot in snapshots[:-1]),
    ]


def test_single_record_needs_only_its_own_page(source: ArchivedReplica) -> None:
    source.apply_ok(write(*(create("A", k=str(number)) for number in range(3000))))
    snapshot = source.back_up("s1")
    until = source.apply_ok(write(*(entries.update(6, position, body("A", k="new")) for position in (1, 1500, 2500))))
    source.write_file()
    point = RecoveryPoint(source.repository, snapshot, until=until)
    database = point.open_database("people")
    before = point.bytes_read
    assert [record.body for record in database.get_records([(6, 1500)])] == [body("A", k="new")]
    assert point.bytes_read == before
    assert len(database.get_records([(6, 2)])) == 1
    assert point.bytes_read - before == next(row.stored_length for row in point.table.rows if row.cluster == 6)


def test_snapshot_inside_an_import_restores_after_it(source: ArchivedReplica) -> None:
    """cockroachdb/cockroach#63162: incremental backups missed the data of running imports."""
    cluster = db.SchemaChange(create_cluster=db.RecordCluster(id=9, name="more"))
    source.apply_ok(new_database("shop"), new_database("hidden", importing=True), alter(cluster, database="hidden"))
    source.apply_ok(write(entries.fill(9, (1, 1, b"{}")), database="hidden"))
    snapshot = source.back_up("s1")
    source.apply_ok(write(entries.fill(9, (5, 1, b"{}")), database="hidden"))
    until = source.apply_ok(command(publish_database=db.PublishDatabaseRequest(name="hidden", replaces="shop")))
    source.write_file()
    point = RecoveryPoint(source.repository, snapshot, until=until)
    check_point(point, describe_store(source.replica))
    assert len(point.open_database("shop").get_records([(9, 1), (9, 5)])) == 2
    # Its changes have another name than the one that the reader asks for.
    only_shop = RecoveryPoint(source.repository, snapshot, until=until, only_database="shop")
    assert len(only_shop.open_database("shop").get_records([(9, 1), (9, 5)])) == 2
    with pytest.raises(DatabaseNotAtPoint, match=f"`hidden` at log position {until}"):
        point.open_database("hidden")
    with pytest.raises(InvalidRequest, match="taken after that position"):
        RecoveryPoint(source.repository, snapshot, until=ChangePosition(1))


def test_recovery_by_name_around_an_interrupted_replacement(source: ArchivedReplica) -> None:
    """pingcap/tidb#61525: a repeated restore mishandled create, drop and rename."""

    def record_state(proposed: Command) -> None:
        states[source.replica.position] = describe_store(source.replica)
        if proposed.HasField("publish_recovered") and cluster.calls["publish_recovered"] == 1:
            raise InterruptedError

    snapshot = source.back_up("s1")
    cluster = InProcessCluster(source.replica)
    states = dict[ChangePosition, dict[str, Any]]()
    cluster.log.before_apply = record_state
    before = source.apply_ok(write(entries.delete(6, 0)))
    with pytest.raises(InterruptedError):
        recover_whole(cluster, RecoveryPoint(source.repository, snapshot), replace=True)
    recover_whole(cluster, RecoveryPoint(source.repository, snapshot), replace=True)
    after = source.apply_ok(write(create("A", k="0")))
    states[after] = describe_store(source.replica)
    source.write_file()
    for position, expected in states.items():
        check_point(RecoveryPoint(source.repository, snapshot, until=position), expected)
    cluster.log.before_apply = lambda _: None
    for until, records in ((before, 5), (after, 7)):
        assert (
            recover_whole(
                cluster, RecoveryPoint(source.repository, snapshot, until=until), target_database=f"copy{records}"
            ).records
            == records
        )
    source.write_file()
    assert prove_snapshot(source.repository, source.back_up("s2"), source.write_file) == "s1"


def test_no_point_shows_a_discarded_merge(source: ArchivedReplica) -> None:
    """cockroachdb/cockroach#88042: the rows of a cancelled import came back."""
    snapshot = source.back_up("s1")
    hidden = db.RecordCluster(id=9, name="more", importing=True)
    commands = (
        alter(db.SchemaChange(create_cluster=hidden)),
        write(entries.fill(9, (1, 1, b"{}"))),
        alter(db.SchemaChange(discard_cluster="more")),
    )
    positions = [source.apply_ok(one_command) for one_command in commands]
    source.write_file()
    databases = [RecoveryPoint(source.repository, snapshot, until=until).open_database("people") for until in positions]
    assert all(cluster.id != 9 for database in databases for cluster in build_visible_definition(database).clusters)
    assert not databases[-1].get_records([(9, 1)])


@pytest.mark.long
def test_largest_write_is_archived_and_replayed(source: ArchivedReplica) -> None:
    """meteor/meteor#14763: an event above the size of a message caused an endless loop."""
    snapshot = source.back_up("s1")
    text = "x" * (BATCH_BYTES // 4 - 30)
    until = source.apply_ok(*(write(*(create("A", text=text) for _ in range(4))) for _ in range(2)))
    source.write_file()
    check_point(RecoveryPoint(source.repository, snapshot, until=until), describe_store(source.replica))


def archive_with_fault(source: ArchivedReplica, fault: Callable[[list[Change]], object]) -> ChangePosition:
    """Archive the changes as a faulty node would send them. The files themselves are intact."""
    changes = source.replica.read_changes(source.end.position)
    until = source.replica.position
    fault(changes)
    source.end = source.archive.append(source.end, changes, until, source.now_ms)
    return until


@pytest.mark.parametrize(
    "fault",
    [
        lambda changes: changes.pop(-2),
        lambda changes: changes[-1].clusters[0].bodies.__setitem__(0, b"{}"),
        lambda changes: changes[-1].clusters[0].kinds.__setitem__(0, 3),
        lambda changes: changes[-1].clusters[0].kinds.__setitem__(0, 300),
        lambda changes: changes[-1].clusters[0].versions.pop(),
        lambda changes: setattr(changes[-1], "database_id", 77),
    ],
)
def test_changes_with_a_checksum_mismatch_are_refused(source: ArchivedReplica, tmp_path: Path, fault: Any) -> None:
    source.back_up("s1")
    source.apply_ok(*(write(entries.update(6, position, body("A", k="new"))) for position in (1, 2)))
    until = archive_with_fault(source, fault)
    with pytest.raises(ChangesDoNotFit, match="snapshot s1"):
        restore_node(tmp_path / "node", source.repository, "s1", 1, "c2", MEMBERS, until=until)
    assert not list((tmp_path / "node").iterdir())


def test_database_whose_changes_do_not_fit_can_be_left_out(source: ArchivedReplica, tmp_path: Path) -> None:
    source.back_up("s1")
    source.apply_ok(new_database("other"), write(entries.delete(6, 1)), write(entries.delete(6, 2)))
    until = archive_with_fault(source, lambda changes: changes.pop(-2))
    with pytest.raises(ChangesDoNotFit, match="--without-database people"):
        restore_node(tmp_path / "node", source.repository, "s1", 1, "c2", MEMBERS, until=until)
    exclusions = RestoreExclusions(databases=["people"])
    restore_node(tmp_path / "node", source.repository, "s1", 1, "c2", MEMBERS, until=until, exclusions=exclusions)


@pytest.mark.parametrize("last", [write(entries.delete(6, 1)), alter(new_class("B")), new_database("other")])
def test_proof_finds_a_lost_last_change(source: ArchivedReplica, last: Command) -> None:
    """No later checksum shows this loss, so only the next snapshot can."""
    source.back_up("s1")
    source.apply_ok(write(entries.delete(6, 0)), last)
    snapshot = source.back_up("s2")
    archive_with_fault(source, list.pop)
    with pytest.raises(ChangesDoNotFit, match="next snapshot, s2"):
        prove_snapshot(source.repository, snapshot, lambda: None)


def test_proof_waits_for_the_archive_and_skips_a_gap(source: ArchivedReplica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda _: None)
    source.back_up("s1")
    source.write_file()
    assert prove_snapshot(source.repository, source.back_up("idle"), lambda: None) == "s1"
    source.write_file()
    source.apply_ok(write(entries.delete(6, 0)))
    snapshot = source.back_up("s2")
    assert prove_snapshot(source.repository, snapshot, source.write_file, is_archiving_off=True) == ""
    assert prove_snapshot(source.repository, snapshot, source.write_file) == "idle"
    source.apply_ok(write(entries.delete(6, 1)))
    source.lose_changes()
    assert prove_snapshot(source.repository, source.back_up("s3"), lambda: None) == ""


@pytest.mark.long
async def test_proof_process_returns_its_result_or_error(source: ArchivedReplica, tmp_path: Path) -> None:
    source.back_up("s1")
    source.back_up("s2")
    source.apply_ok(write(entries.delete(6, 0)))
    source.back_up("s3")
    archive_with_fault(source, list.pop)
    cluster = TemporaryCluster(ScratchDirectory(tmp_path / "scratch"), idle_s=60)
    await cluster.start(source.repository.read_manifest("s2"))
    good, bad = (ProofTask(source.repository.location, Protection(), name) for name in ("s2", "s3"))
    result = await cluster.prove_archive(good, lambda _: None)
    assert (result.base_id, ResolvedTarget.FromString(result.end).snapshot_id) == ("s1", "s3")
    with pytest.raises(ChangesDoNotFit, match="next snapshot, s3"):
        await cluster.prove_archive(bad, lambda _: None)
    await cluster.clean()


@pytest.mark.long
async def test_drill_node_takes_another_port_if_the_first_is_in_use(
    source: ArchivedReplica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = source.back_up("s1")
    cluster = TemporaryCluster(ScratchDirectory(tmp_path / "scratch"), idle_s=60)
    with socket.create_server(("127.0.0.1", port := find_free_port())):
        ports = [find_free_port(), port]
        monkeypatch.setattr("quiesce_coordinator.jobs.drill.temporary_cluster.find_free_port", ports.pop)
        await cluster.start(manifest)
    await cluster.restore(source.repository.location, Protection().to_message(), "s1", lambda _: None)
    counts = await cluster.count()
    assertions = [DrillAssertion(min(counts), f"SELECT {value}") for value in ("true", "false")]
    assert await cluster.check_assertions(assertions, lambda: None) == ["", "it is false"]
    await cluster.stop()
    result = await cluster.check(lambda *_: None)
    assert (result.content_id, result.records, result.finding_count) == (manifest.content_id, counts, 0)
    await cluster.clean()
    assert not list((tmp_path / "scratch").glob("entry-*"))


def test_missing_file_and_full_disk_stop_a_restore(
    source: ArchivedReplica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot = source.back_up("s1")
    for position in range(3):
        source.apply_ok(write(entries.delete(6, position)))
        source.write_file()
    until = source.replica.position

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("tempfile.SpooledTemporaryFile.write", refuse)
        with pytest.raises(NoSpaceOnDevice, match="sorting archived changes"):
            RecoveryPoint(source.repository, snapshot, until=until)
    (Path(source.repository.location) / source.archive.format_name(2)).unlink()
    with pytest.raises(DamagedObject, match="missing"):
        restore_node(tmp_path / "node", source.repository, "s1", 1, "c2", MEMBERS, until=until)


def test_temporary_file_has_no_plain_text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = io.BytesIO()
    monkeypatch.setattr(tempfile, "SpooledTemporaryFile", lambda *_, **__: disk)
    file = SpillFile(tmp_path)
    body = b"secret" * 10
    extents = [file.append(body) for _ in range(2)]
    assert list(map(file.read, extents)) == [body, body]
    stored = disk.getvalue()
    assert b"secret" not in stored
    assert stored[: len(body)] != stored[len(body) :]
