"""The store itself: pinned views, damage that is noticed, and the ways in and out: checkpoint, reader, loader."""

import os
import random
import re
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dev.harness.paths import ROOT
from dev.harness.reference_segments import encode_segments
from dev.harness.waiting import until
from quiesce.errors import (
    DamagedStore,
    DatabaseImporting,
    DirectoryInUse,
    DirectoryNotEmpty,
    IndexNotMaintained,
    InvalidRequest,
    QuiesceError,
    ReadTooLarge,
    StoreClosed,
    UnknownDatabase,
    UnknownIndex,
    UnknownRecordCluster,
)
from quiesce.limits import MEBIBYTE
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.v1 import databases_pb2 as db
from quiesce.v1 import records_pb2
from quiesce.v1.records_pb2 import RecordId
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from quiesce_node.store import CheckpointReader, Store, StoreLoader, keys
from quiesce_node.store.engine import META, PAGES, RECORDS, Engine, KeyRange
from quiesce_node.store.rocksdb_files import find_manifest
from quiesce_node.store.store import encode_current_file
from quiesce_node.store.view import pack_record_range
from tests.robustness.simulation.engine import SimulatedIterator, Table
from tests.support.nodes.entries import (
    Replica,
    alter,
    body,
    command,
    create,
    create_in,
    delete,
    dump_store,
    new_class,
    new_database,
    new_index,
    scan_cluster,
    update,
    write,
)
from tests.support.nodes.rows import read_page_records
from tests.support.sampling import examples


@pytest.fixture
def people(tmp_path: Path) -> Replica:
    replica = Replica(tmp_path / "data")
    replica.apply_ok(
        new_database(), alter(new_class("Person"), new_index("Person", "name"), new_index("Person", "city"))
    )
    return replica


def fill(replica: Replica, count: int) -> None:
    for first in range(0, count, 500):
        replica.apply_ok(
            write(*[create("Person", name=str(n), city=str(n)) for n in range(first, min(first + 500, count))])
        )


# --- views


def test_get_exceeding_message_limit_is_refused(people: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    people.apply_ok(write(*[create("Person", name=str(n), city=f"{n:0400}") for n in range(3)]))
    ids = [RecordId(cluster=6, position=n) for n in range(3)]
    monkeypatch.setattr("quiesce_node.store.view.READ_RESPONSE_BYTES", 1000)
    with people.state.store.open_view() as view:
        assert len(view.get("people", ids[:2]).records) == 2
        with pytest.raises(ReadTooLarge, match="3 records"):
            view.get("people", ids)


def test_view_is_isolated_from_later_writes(people: Replica) -> None:
    people.write(create("Person", name="Ada", city="x"))
    view = people.state.store.open_view()
    scan = scan_cluster(view, "people", 6)
    people.write(delete(6, 0), create("Person", name="Ada", city="y"))
    people.apply_ok(alter(db.SchemaChange(drop_index="Person.city")))
    assert view.applied[0] == people.state.applied[0] - 2
    assert [r.position for batch in scan for r in batch] == [0]
    assert view.lookup("people", "Person.name", [b'["Ada"]'], 9)[0].records[0].position == 0
    assert len(view.get_database("people").indexes) == 2
    assert view.get_database("people").clusters[6].next_position == 1
    view.close()
    assert [entry[2] for entry in people.read_index("Person.name")] == [1]


def test_closed_view_refuses_reads(people: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_node.store.view.STEP_RECORDS", 2)
    fill(people, 10)
    view = people.state.store.open_view()
    scan = scan_cluster(view, "people", 6)
    next(scan)
    view.close()
    view.close()
    with pytest.raises(StoreClosed):
        next(scan)
    with pytest.raises(StoreClosed):
        view.get("people", [RecordId(cluster=6)])
    other = people.state.store.open_view()
    people.state.close()
    assert len(other.get("people", [RecordId(cluster=6)]).records) == 1
    other.close()
    with pytest.raises(StoreClosed):
        people.state.store.open_view()
    # A closed view holds nothing: neither the memory nor the lock of the store.
    del scan
    people.reopen()
    assert len(people.read_bodies(6)) == 10


def test_get_keeps_order_and_reports_missing_ids(people: Replica) -> None:
    fill(people, 3)
    ids = [RecordId(cluster=c, position=p) for c, p in ((6, 2), (6, 9), (6, 0), (70_000, 0))]
    with people.state.store.open_view() as view:
        response = view.get("people", ids)
        records = response.records
        missing = response.missing
    assert [r.position for r in records] == [2, 0]
    assert missing == [ids[1], ids[3]]


def test_scan_resumes_after_position(people: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_node.store.view.STEP_RECORDS", 4)
    fill(people, 10)
    with people.state.store.open_view() as view:
        batches = list(scan_cluster(view, "people", 6, after=3))
        assert [[r.position for r in batch] for batch in batches] == [[4, 5, 6, 7], [8, 9]]
        assert list(scan_cluster(view, "people", 6, after=MAX_POSITION)) == []
        for limit in range(8):
            packed = list(view.scan_packed("people", 6, 3, limit))
            assert sum(one.records for one in packed) == min(limit, 6)
            found = records_pb2.ScanResponse.FromString(b"".join(one.wire for one in packed)).records
            assert [r.position for r in found] == list(range(4, 10))[:limit]


def test_scan_steps_are_bounded_in_bytes(people: Replica) -> None:
    people.apply_ok(write(*[create_in(3, body(x="x" * 30_000)) for _ in range(7)]))
    with people.state.store.open_view() as view:
        # A step ends once it reaches STEP_BYTES (64 KiB), which takes three records.
        assert [len(batch) for batch in scan_cluster(view, "people", 3)] == [3, 3, 1]


@pytest.mark.parametrize(
    ("ask", "error"),
    [
        (lambda view: view.get_database("none"), UnknownDatabase),
        (lambda view: scan_cluster(view, "people", 99), UnknownRecordCluster),
        (lambda view: view.lookup("people", "none", [b"[]"], 1), UnknownIndex),
        (lambda view: view.lookup("people", "Person.name", [b"[]"], 1), InvalidRequest),
        (lambda view: view.lookup("people", "Person.name", [b"x"], 1), InvalidRequest),
        (lambda view: view.lookup("people", "Person.name", [b"[[1]]"], 1), InvalidRequest),
        (lambda view: view.lookup("importing", "f", [b"[]"], 1), DatabaseImporting),
        (lambda view: view.get("importing", []), DatabaseImporting),
        (lambda view: view.list_class_clusters("importing", "A"), DatabaseImporting),
        (lambda view: view.scan_index("other", "f"), IndexNotMaintained),
    ],
)
def test_invalid_reads_are_refused(people: Replica, ask: Callable[..., object], error: type[QuiesceError]) -> None:
    fulltext = db.SchemaChange(create_index=db.IndexDefinition(name="f", type="FULLTEXT"))
    people.apply_ok(new_database("importing", importing=True), new_database("other", importing=True))
    people.apply_ok(alter(fulltext, database="other"))
    people.apply_ok(command(publish_database=db.PublishDatabaseRequest(name="other")))
    with people.state.store.open_view() as view, pytest.raises(error):
        ask(view)


def test_views_are_consistent_during_concurrent_writes(people: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each write sets all counters to one value, so a view that shows two values is inconsistent."""
    monkeypatch.setattr("quiesce_node.store.view.STEP_RECORDS", 3)
    people.apply_ok(write(*[create_in(3, b'{"n":0}') for _ in range(20)]))
    ended = threading.Event()
    seen: set[int] = set()
    problems: list[str] = []

    def read() -> None:
        while not ended.is_set():
            with people.state.store.open_view() as view:
                scanned = [r.body for batch in scan_cluster(view, "people", 3) for r in batch]
                got = [r.body for r in view.get("people", [RecordId(cluster=3, position=n) for n in range(20)]).records]
                if len({*scanned, *got, b'{"n":%d}' % (view.applied[0] - base)}) != 1:
                    problems.append(f"{view.applied} {scanned} {got}")
                seen.add(view.applied[0])

    base = people.state.applied[0]
    threads = [threading.Thread(target=read) for _ in range(3)]
    for thread in threads:
        thread.start()
    n = 0
    while len(seen) < 10 and n < 20_000:
        n += 1
        people.apply_ok(write(*[update_to(3, position, n) for position in range(20)]))
    ended.set()
    for thread in threads:
        thread.join()
    assert problems == []
    assert len(seen) >= 10


def update_to(cluster: int, position: int, n: int) -> records_pb2.Operation:
    return update(cluster, position, b'{"n":%d}' % n)


# --- damage


def test_a_second_opener_is_refused(people: Replica, tmp_path: Path) -> None:
    with pytest.raises(DirectoryInUse):
        Store(tmp_path / "data" / "store")


def test_a_damaged_block_is_never_served(people: Replica) -> None:
    rng = random.Random(1)
    people.apply_ok(write(*[create_in(3, rng.randbytes(5000), 2) for _ in range(100)]))
    people.state.store.engine.flush()
    people.state.close()
    tables = sorted((people.directory / "store" / "store-1").glob("*.sst"), key=lambda path: path.stat().st_size)
    damaged = bytearray(tables[-1].read_bytes())
    damaged[len(damaged) // 3] ^= 0x10
    tables[-1].write_bytes(damaged)
    # RocksDB's own iterator just ends at such a block.
    people.state = ReplicatedState(people.directory, 1, hooks=OFFLINE_HOOKS)
    with people.state.store.open_view() as view:
        with pytest.raises(DamagedStore, match="checksum"):
            for _ in scan_cluster(view, "people", 3):
                pass
        with pytest.raises(DamagedStore, match="checksum"):
            view.get("people", [RecordId(cluster=3, position=n) for n in range(100)])
    people.state.close()
    with CheckpointReader(people.directory / "store" / "store-1", strict_wal=False) as reader:
        [database] = reader.list_databases()
        with pytest.raises(DamagedStore, match="checksum"):
            list(reader.iter_page_segments(database.id, 3, 0))


def test_a_store_of_another_format_is_refused(people: Replica) -> None:
    engine = people.state.store.engine
    batch = engine.create_batch()
    engine.select_column_family(batch, META)
    batch[keys.FORMAT] = b"\x00\x00\x00\x09"
    engine.write(batch)
    with pytest.raises(DamagedStore, match="format"):
        people.reopen()


@pytest.mark.parametrize("key", [keys.LEVEL, keys.MEMBERSHIP], ids=["level", "membership"])
def test_undecodable_metadata_is_reported_as_damage(people: Replica, key: bytes) -> None:
    engine = people.state.store.engine
    batch = engine.create_batch()
    engine.select_column_family(batch, META)
    batch[key] = b"\xff"  # A truncated protobuf tag.
    engine.write(batch)
    with pytest.raises(DamagedStore, match="Error parsing message"):
        people.reopen()


def test_current_must_name_a_store(tmp_path: Path) -> None:
    (tmp_path / "CURRENT").write_text("../elsewhere")
    with pytest.raises(DamagedStore):
        Store(tmp_path)
    (tmp_path / "CURRENT").write_bytes(encode_current_file("store-7"))
    with pytest.raises(DamagedStore, match="store-7 is missing"):
        Store(tmp_path)


# --- checkpoints


@pytest.mark.extended
def test_checkpoint_is_readable_in_another_process_during_writes(people: Replica, tmp_path: Path) -> None:
    fill(people, 1500)
    people.apply_ok(new_database("system"))
    people.state.create_checkpoint(tmp_path / "cp")
    before = sorted(path.name for path in (tmp_path / "cp").iterdir() if path.suffix == ".sst")
    people.apply_ok(write(*[delete(6, n) for n in range(1500)]))
    people.state.store.engine.flush()
    code = f"""
from pathlib import Path
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from quiesce_node.store import CheckpointReader
directory = Path({str(tmp_path / "cp")!r})
with CheckpointReader(directory) as reader, CheckpointReader(directory) as two:
    [database] = reader.list_databases()
    print(reader.applied[0], database.clusters[6].records, list(reader.iter_page_stamps(database.id)))
    print([(page, records) for page in (0, 1) for _, records in two.iter_page_segments(database.id, 6, page)])
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=ROOT)
    applied = people.state.applied[0] - 1
    assert done.stdout.splitlines() == [
        f"{applied} 1500 [(6, 0, {applied - 1}), (6, 1, {applied - 1})]",
        "[(0, 1024), (1, 476)]",
    ], done.stderr
    assert sorted(path.name for path in (tmp_path / "cp").iterdir() if path.suffix == ".sst") == before


def count_records(checkpoint: Path) -> int:
    with CheckpointReader(checkpoint) as reader:
        [database] = reader.list_databases()
        found = sum(records for _, records in reader.iter_page_segments(database.id, 6, 0))
        assert found == database.clusters[6].records
        return found


def test_rocksdb_deletes_files_while_a_checkpoint_links_them(
    people: Replica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = people.state.store
    link = os.link

    def flush_and_link(source: str, target: str) -> None:
        monkeypatch.undo()
        # The flush replaces the WAL with a table that is missing from the checkpoint's file list.
        store.engine.flush()
        link(source, target)

    fill(people, 100)
    pending = store.begin_checkpoint(tmp_path / "cp")
    pending.link_tables()
    monkeypatch.setattr(os, "link", flush_and_link)
    pending.complete()
    people.write(create("Person", name="later"))
    assert count_records(tmp_path / "cp") == 100


def refuse_link(*_: object) -> None:
    raise PermissionError


@pytest.mark.parametrize("has_hard_links", [True, False])
def test_checkpoint_includes_what_changed_after_its_tables_were_linked(
    people: Replica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_hard_links: bool
) -> None:
    if not has_hard_links:
        monkeypatch.setattr(os, "link", refuse_link)
    engine = people.state.store.engine
    fill(people, 100)
    engine.flush()
    pending = people.state.store.begin_checkpoint(tmp_path / "cp")
    pending.link_tables()
    people.apply_ok(write(create("Person", name="in a new table", city="a")))
    engine.compact_range(KeyRange(RECORDS, b"", b"\xff" * 20))
    people.apply_ok(write(create("Person", name="in the WAL", city="b")))
    pending.complete()
    people.apply_ok(write(create("Person", name="later", city="c")))
    assert count_records(tmp_path / "cp") == 102


@pytest.mark.parametrize("has_hard_links", [True, False])
def test_table_that_was_unfinished_at_first_is_complete_in_the_checkpoint(
    people: Replica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_hard_links: bool
) -> None:
    if not has_hard_links:
        monkeypatch.setattr(os, "link", refuse_link)
    table = people.state.store.engine.directory / "999999.sst"
    table.write_bytes(b"begin")
    pending = people.state.store.begin_checkpoint(tmp_path / "cp")
    pending.link_tables()
    with table.open("ab") as file:
        file.write(b" and end")
    pending.complete()
    assert (tmp_path / "cp" / table.name).read_bytes() == b"begin and end"


def test_manifest_that_rocksdb_has_just_replaced_is_no_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "CURRENT").write_text("MANIFEST-000001\n")
    read_bytes = Path.read_bytes

    def read_and_switch(path: Path) -> bytes:
        content = read_bytes(path)
        (tmp_path / "MANIFEST-000002").touch()
        (tmp_path / "CURRENT").write_text("MANIFEST-000002\n")
        return content

    monkeypatch.setattr(Path, "read_bytes", read_and_switch)
    assert find_manifest(tmp_path) == tmp_path / "MANIFEST-000002"


def test_a_page_with_large_records_has_several_segments(tmp_path: Path) -> None:
    loader = StoreLoader(tmp_path)
    loader.add_database(db.Database(id=3, name="d", state=db.DATABASE_STATE_ONLINE, clusters=[db.RecordCluster(id=1)]))
    loader.load_records(3, 1, encode_segments((position, 1, 2, bytes(1 << 20)) for position in range(5)))
    loader.finish(1, 1)
    with CheckpointReader(loader.directory) as reader:
        # A segment holds at most 4 MiB including overhead, so a fourth record of 1 MiB does not fit.
        assert [records for _, records in reader.iter_page_segments(3, 1, 0)] == [3, 2]


def test_reader_refuses_directory_without_store(tmp_path: Path) -> None:
    with pytest.raises(DamagedStore):
        CheckpointReader(tmp_path)


# --- loading


def test_loaded_tables_need_no_compaction(tmp_path: Path) -> None:
    """RocksDB rewrites each table of the last level that has a sequence number."""
    loader = StoreLoader(tmp_path)
    loader.add_database(db.Database(id=3, name="d", clusters=[db.RecordCluster(id=1)]))
    loader.load_records(3, 1, encode_segments([(0, 1, 2, b"")]))
    loader.finish(1, 1)
    assert set(re.findall(r"global_seqno=(\d+)", (loader.directory / "LOG").read_text())) == {"0"}


def test_loaded_store_equals_applied_store(people: Replica, tmp_path: Path) -> None:
    people.apply_ok(alter(new_class("Employee", super_classes=["Person"])), new_database("other"))
    fill(people, 2500)
    people.write(create("Employee", name="boss"), create_in(3, b"\x00", 2))
    people.apply_ok(write(*[delete(6, n) for n in range(1024, 2048)], update_of(0)))
    people.state.create_checkpoint(tmp_path / "cp")
    index = people.state.applied[0] + 1_000_000_000
    term = 9
    loader = StoreLoader(tmp_path / "new" / "store")
    told: list[int] = []
    with CheckpointReader(tmp_path / "cp") as reader:
        for database in reader.list_databases():
            assert loader.add_database(database) == database.id
            for cluster in database.clusters:
                for page in range(3):
                    records = read_page_records(reader, database.id, cluster.id, page)
                    loader.load_records(database.id, cluster.id, encode_segments(records))
        entries = loader.finish(index, term, told.append)
    # Two indexes, each covering the remaining people and one employee.
    assert entries == told[-1] == 2 * (2500 - 1024 + 1)
    loaded = Replica(tmp_path / "new")
    assert loaded.state.applied == (index, term)
    old = dump_store(people.state.store)
    new = dump_store(loaded.state.store)
    # The empty page 1 is not loaded. All other pages are stamped with the restore's log index.
    assert [key for key, _ in new[PAGES]] == [key for key, _ in old[PAGES] if key[-1] != 1]
    assert {value for _, value in new.pop(PAGES)} == {keys.STAMP.pack(index)}
    old.pop(PAGES)
    # Snapshots do not contain the highest versions, or the term history.
    old[META] = [row for row in old[META] if not row[0].startswith((keys.HIGHEST_VERSION_PREFIX, keys.TERMS))]
    # A restored cluster never creates the first administrator, even if its nodes have the original configuration.
    assert loaded.state.store.state.is_first_admin_closed
    new[META] = [row for row in new[META] if row[0] != keys.FIRST_ADMIN_CLOSED]
    assert new == old
    assert loaded.write(create("Person", name="next", city="next")).write.written[0].position == 2500
    assert loaded.apply_refused(write(create("Person", name="0", city="elsewhere", x=1)))[0] == "DUPLICATE_KEY"


def update_of(position: int) -> records_pb2.Operation:
    return update(6, position, body("Person", name="0", city="moved"))


def test_loader_refuses_unordered_records(tmp_path: Path) -> None:
    loader = StoreLoader(tmp_path)
    loader.add_database(db.Database(id=3, name="d", state=db.DATABASE_STATE_ONLINE, clusters=[db.RecordCluster(id=1)]))
    with pytest.raises(DamagedStore, match="ascending order"):
        loader.load_records(3, 1, encode_segments([(5000, 1, 2, b""), (4, 1, 2, b"")]))
    with pytest.raises(UnknownRecordCluster):
        loader.load_records(3, 2, encode_segments([(0, 1, 2, b"")]))
    with pytest.raises(InvalidRequest):
        loader.add_database(db.Database(id=3, name="again"))
    with pytest.raises(DirectoryNotEmpty):
        StoreLoader(tmp_path)


def test_unfinished_load_cannot_be_opened(tmp_path: Path) -> None:
    loader = StoreLoader(tmp_path)
    loader.add_database(db.Database(id=3, name="d", state=db.DATABASE_STATE_ONLINE, clusters=[db.RecordCluster(id=1)]))
    loader.load_records(3, 1, encode_segments([(5, 1, 2, b"")]))
    del loader
    with pytest.raises(DamagedStore, match="unfinished restore"):
        Store(tmp_path)


# --- RocksDB


def test_engine_scan_stays_in_range(tmp_path: Path) -> None:
    engine = Engine(tmp_path)
    batch = engine.create_batch()
    engine.select_column_family(batch, RECORDS)
    for key in (b"\x00", b"\x01", b"\x01\xff", b"\x02", b"\xff"):
        batch[key] = b""
    engine.write(batch)
    assert [key for key, _ in engine.scan(RECORDS, b"\x01", keys.get_prefix_end(b"\x01"))] == [b"\x01", b"\x01\xff"]
    assert len(list(engine.scan(RECORDS, b"", keys.get_prefix_end(b"")))) == 5
    assert keys.get_prefix_end(b"\x01\xff\xff") == b"\x02"


@pytest.mark.long
def test_appends_beside_another_writer_are_rewritten_few_times(tmp_path: Path) -> None:
    def read_written_bytes() -> int:
        return int(Path("/proc/self/io").read_text().partition("wchar:")[2].split()[0])

    engine = Engine(tmp_path)
    value = random.Random(1).randbytes(MEBIBYTE)
    values = 600
    written_before = read_written_bytes()
    for position in range(values):
        batch = engine.create_batch()
        engine.add_changes(batch, {RECORDS: {keys.RECORD.pack(1, 1, 0): b"", keys.RECORD.pack(2, 1, position): value}})
        engine.write(batch, wal=False)
        if position % 3 == 2:
            # The 8 MiB of a memtable compress to about this size.
            engine.flush()
            until(lambda: sum(table.level == 0 for table in engine.list_tables(RECORDS)) < 4, 60, "level 0 is merged")
    assert read_written_bytes() - written_before < 8 * values * MEBIBYTE
    engine.close()


def test_batch_removes_a_range_before_it_puts(tmp_path: Path) -> None:
    engine = Engine(tmp_path)
    for _ in range(2):
        batch = engine.create_batch()
        engine.delete_range(batch, RECORDS, b"a", b"z")
        engine.select_column_family(batch, RECORDS)
        batch[b"m"] = b"1"
        engine.write(batch)
        assert list(engine.scan(RECORDS, b"", keys.get_prefix_end(b""))) == [(b"m", b"1")]


@settings(deadline=None, max_examples=examples(300))
@given(
    rows=st.lists(
        st.tuples(
            st.sampled_from([0, 1, 255, 256]) | st.integers(0, MAX_CLUSTER_ID), st.integers(0, MAX_POSITION),
            st.integers(0, keys.MAX_VERSION), st.integers(0, 2), st.binary(max_size=300),
        ),
        max_size=5,
    )
)  # fmt: skip
def test_packed_records_match_protobuf_encoding(rows: list[tuple[int, int, int, int, bytes]]) -> None:
    ordered = sorted({(cluster, position): rest for cluster, position, *rest in rows}.items())
    table = {
        keys.RECORD.pack(7, *place): keys.RECORD_HEADER.pack(version, kind) + raw
        for place, (version, kind, raw) in ordered
    }
    expected = records_pb2.ScanResponse()
    for (cluster, position), (version, kind, raw) in ordered:
        expected.records.add(cluster=cluster, position=position, version=version, kind=kind, body=raw)
    iterator = SimulatedIterator(Table(table, 0))
    # A cluster after the other, so that each scan must end where the next begins.
    ranges = [keys.get_cluster_range(7, cluster) for cluster in sorted({cluster for (cluster, _), _ in ordered})]
    packed = [one for begin, end in ranges for one in pack_record_range(iterator, begin, end, Path("store"), None)]
    assert b"".join(one.wire for one in packed) == expected.SerializeToString()
    assert sum(one.records for one in packed) == len(table)


@pytest.mark.parametrize(("key", "value"), [(b"k" * 14, b"1234"), (b"k" * 13, b"12345"), (b"k" * 15, b"12345")])
def test_malformed_row_is_damage(key: bytes, value: bytes) -> None:
    """A valid row has a 14-byte key, and a value that starts with a 5-byte header."""
    with pytest.raises(DamagedStore, match="not a record"):
        list(pack_record_range(SimulatedIterator(Table({key: value}, 0)), b"", b"\xff", Path("store"), None))


def test_cursor_keeps_its_upper_bound(tmp_path: Path) -> None:
    engine = Engine(tmp_path)
    key_bytes = 300
    batch = engine.create_batch()
    engine.add_changes(batch, {RECORDS: {b"b": b"", b"d": b""}})
    engine.write(batch)
    cursor = engine.open_cursor(RECORDS, b"c" * key_bytes)
    # If the bound was freed, one of these objects takes its memory.
    lower_keys = [b"a" * key_bytes for _ in range(10_000)]
    cursor.rows.seek(lower_keys[0])
    assert cursor.rows.valid()
    cursor.rows.next()
    assert not cursor.rows.valid()
    engine.close()
