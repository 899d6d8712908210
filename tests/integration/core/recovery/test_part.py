"""The recovery of a part, on the real state machine: each kind of accident, and each reason to refuse."""

import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from quiesce.errors import (
    AtomicWriteContended,
    DamagedObject,
    FailedAfterChange,
    InvalidRequest,
    InvalidSchemaChange,
    NotInSnapshot,
    PartOfOtherDatabase,
    RecordsConflict,
    RecoveryContended,
    RecoveryTooLarge,
    StaleVersion,
)
from quiesce.records import RID, LinkBag, create, create_blob, delete, update
from quiesce.v1 import databases_pb2 as db
from quiesce.v1.history_pb2 import FieldChange
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_OMIT, RECORD_ACTION_OVERWRITE, PartReport
from quiesce_core.recovery import worksheet
from quiesce_core.recovery.checks import find_strong_components
from quiesce_core.schema import write_budget
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.pages import DATABASE_PAGE, PAGE_POSITIONS, SegmentRow
from tests.support.core.site import ADA, ADA_KNOWS_BOB, BOB, CY, BackedUpDatabase, limit_writes
from tests.support.nodes import entries
from tests.support.nodes.restored import restore_replica
from tests.support.repository.manifests import OLD_SOURCE

pytestmark = pytest.mark.extended


@pytest.fixture
def site(tmp_path: Path) -> Iterator[BackedUpDatabase]:
    """Cy knows Ada, and Ada knows Bob. Names are unique."""
    site = BackedUpDatabase(tmp_path)
    site.sql(
        "CREATE CLASS Person EXTENDS V",
        "CREATE CLASS Knows EXTENDS E",
        "CREATE PROPERTY Person.name STRING",
        "CREATE INDEX Person.name UNIQUE",
        *(f"CREATE VERTEX Person SET name = '{name}', age = 30" for name in ("Ada", "Bob", "Cy")),
        f"CREATE EDGE Knows FROM {ADA} TO {BOB}",
        f"CREATE EDGE Knows FROM {CY} TO {ADA}",
    )
    yield site
    site.close()


def keep_counts(report: PartReport) -> PartReport:
    assert len(report.skipped_records) == report.skipped + report.omitted
    report.ClearField("skipped_records")
    return report


def read_documents(site: BackedUpDatabase) -> dict[RID, Any]:
    return {rid: record.document() for rid, record in site.read_all().items()}


def test_vertex_is_recovered_with_its_edges_and_newer_edges_are_kept(site: BackedUpDatabase) -> None:
    point = site.back_up()
    old = site.read(ADA)
    site.sql(f"UPDATE {ADA} SET age = 31")
    seen_version = site.read(ADA).version
    newer = site.sql(f"DELETE VERTEX {ADA}", f"CREATE EDGE Knows FROM {CY} TO {BOB}", f"UPDATE {BOB} SET age = 40")
    assert site.recover(point, ADA) == PartReport(selected=1, put_back=3, relinked=2, atomic=True)
    assert (site.write_count, site.find_problems()) == (1, set())
    assert site.read(ADA).body == old.body
    assert (site.read(BOB)["age"], site.read(BOB)["in_Knows"]) == (40, [newer, ADA_KNOWS_BOB])
    assert site.read(ADA).version > seen_version
    with pytest.raises(StaleVersion):
        site.write([update(ADA, old.body, expected_version=seen_version)])
    assert keep_counts(site.recover(point, "Person", on_conflict="skip")) == PartReport(
        selected=3, skipped=1, atomic=True
    )


def test_an_overwritten_vertex_keeps_its_newer_edges(site: BackedUpDatabase) -> None:
    point = site.back_up()
    newer = site.sql(
        f"UPDATE {ADA} SET age = 0", f"DELETE EDGE {ADA_KNOWS_BOB}", f"CREATE EDGE Knows FROM {ADA} TO {CY}"
    )
    site.recover(point, ADA, on_conflict="overwrite")
    assert (site.read(ADA)["age"], site.read(ADA)["out_Knows"]) == (30, [ADA_KNOWS_BOB, newer])


def test_relinked_vertex_keeps_the_bytes_of_its_other_fields(site: BackedUpDatabase) -> None:
    site.write([update(BOB, b'{"@class":"Person","name":"Bob","a b":0.1000000000000000000001}')])
    point = site.back_up()
    site.write([delete(ADA_KNOWS_BOB, unsafe=True)])
    site.recover(point, ADA_KNOWS_BOB)
    assert site.read(BOB).body == (
        b'{"@class":"Person","name":"Bob","a b":0.1000000000000000000001,'
        b'"in_Knows":["#7:0"],"@fieldTypes":"in_Knows=g"}'
    )


def test_an_edge_without_its_other_end_is_omitted_unless_links_are_followed(site: BackedUpDatabase) -> None:
    point = site.back_up()
    old = read_documents(site)
    site.sql(f"DELETE VERTEX [{ADA}, {BOB}]")
    site.recover(point, ADA, dry_run=True)
    assert (site.changes[0].action, site.changes[0].detail) == (RECORD_ACTION_OMIT, "its end #6:1 is missing")
    assert keep_counts(site.recover(point, ADA)) == PartReport(
        selected=1, put_back=2, relinked=1, omitted=1, atomic=True
    )
    assert not site.find_problems()
    site.recover(point, ADA, with_links=1)
    assert read_documents(site) == old


def test_links_are_followed_to_their_depth_and_only_to_missing_records(site: BackedUpDatabase) -> None:
    picture = site.write([create_blob(b"\xff#", cluster=3)])[0].rid
    site.sql("CREATE CLASS Note")
    second = site.write([create({"inner": {"file": [picture]}, "author": ADA}, class_name="Note")])[0].rid
    first = site.sql(f"INSERT INTO Note SET next = {second}")
    point = site.back_up()
    site.sql("DELETE FROM Note", f"UPDATE {ADA} SET age = 31")
    site.write([delete(picture)])
    for depth, put_back, dangling_links in ((0, 1, 1), (1, 2, 1), (2, 3, 0), (2**32 - 1, 3, 0)):
        report = site.recover(point, first, with_links=depth, on_conflict="overwrite", dry_run=True)
        assert report == PartReport(selected=1, put_back=put_back, dangling_links=dangling_links, atomic=True)
    site.recover(point, first, with_links=2)
    assert site.read(picture).body == b"\xff#"


def test_a_wrong_update_is_a_conflict_and_the_condition_is_tested_on_the_snapshot(site: BackedUpDatabase) -> None:
    point = site.back_up()
    site.sql("UPDATE Person SET age = 0")
    with pytest.raises(RecordsConflict, match="3 records"):
        site.recover(point, "Person")
    options: dict[str, Any] = {"where": "age = 30 AND name <> 'Cy' -- not Cy", "on_conflict": "overwrite"}
    site.recover(point, "person", **options, dry_run=True)
    assert [(change.action, *change.fields) for change in site.changes][1:] == [
        (RECORD_ACTION_OVERWRITE, FieldChange(name="age", before="0", after="30", before_text="0", after_text="30"))
    ]
    assert site.recover(point, "person", **options) == PartReport(selected=2, overwritten=2, atomic=True)
    assert [site.read(rid)["age"] for rid in (ADA, BOB, CY)] == [30, 30, 0]


def test_a_link_that_only_looks_like_a_bag_is_an_ordinary_field(site: BackedUpDatabase) -> None:
    site.sql(f"UPDATE {ADA} SET in_charge = {BOB}")
    point = site.back_up()
    old = read_documents(site)
    site.sql(f"UPDATE {ADA} SET in_charge = {CY}")
    site.recover(point, ADA, on_conflict="overwrite")
    assert read_documents(site) == old


def test_dropped_classes_are_recovered_with_their_schema_and_ids(site: BackedUpDatabase) -> None:
    site.sql(
        "CREATE CLASS Base ABSTRACT",
        "CREATE PROPERTY Base.code INTEGER (MANDATORY TRUE)",
        "CREATE INDEX Base.code UNIQUE",
        "CREATE CLASS `Order` EXTENDS Base",
        "CREATE CLASS Refund EXTENDS `Order`",
        "INSERT INTO `Order` SET code = 1",
    )
    # Only an import can create a FULLTEXT index.
    text_index = db.IndexDefinition(name="Order.text", type="FULLTEXT", class_name="Order")
    site.alter_schema([db.SchemaChange(publish_cluster="order"), db.SchemaChange(create_index=text_index)])
    point = site.back_up()
    old = read_documents(site)
    definition = site.schema.definition
    later = site.sql("INSERT INTO `Order` SET code = 2")
    site.sql("DROP CLASS Refund", "DROP CLASS `Order`", "DROP CLASS Base")
    report = site.recover(point, "Order")
    assert (report.put_back, list(report.created_classes)) == (1, ["Base", "Order", "Refund"])
    assert (read_documents(site), site.schema.definition.classes) == (old, definition.classes)
    assert [index.name for index in site.schema.definition.indexes] == [index.name for index in definition.indexes]
    assert len(site.replica.read_index("Base.code")) == 1
    assert site.sql("INSERT INTO `Order` SET code = 3") > later


def test_a_class_that_was_created_again_keeps_its_new_records(site: BackedUpDatabase) -> None:
    point = site.back_up()
    newer_edge = site.sql(f"CREATE EDGE Knows FROM {BOB} TO {CY}")
    dan = site.sql("DROP CLASS Person UNSAFE", "CREATE CLASS Person EXTENDS V", "CREATE VERTEX Person SET name = 'Dan'")
    site.recover(point, "Person")
    assert [row["@rid"] for row in site.run("SELECT FROM Person")] == [ADA, BOB, CY, dan]
    assert (site.read(BOB)["out_Knows"], site.find_problems()) == ([newer_edge], set())


def test_selection_above_the_write_budget_is_recovered_in_steps(
    site: BackedUpDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write([create({"name": f"n{number}", "text": "x" * 20_000}, class_name="Person") for number in range(20)])
    point = site.back_up()
    old = read_documents(site)
    site.sql("UPDATE Person SET age = 1")
    monkeypatch.setattr(write_budget, "WRITE_WORK", 6_000_000)
    assert not site.recover(point, "Person", on_conflict="overwrite").atomic
    assert site.write_count > 1
    assert read_documents(site) == old


def test_a_dropped_vertex_class_gets_both_ends_of_its_edges_in_steps(
    site: BackedUpDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    point = site.back_up()
    old = read_documents(site)
    site.sql("DROP CLASS Person UNSAFE")
    limit_writes(monkeypatch, 4)
    assert not site.recover(point, "Person").atomic
    assert read_documents(site) == old


@pytest.mark.parametrize("accident", ["DROP", "TRUNCATE"])
def test_recovered_vertex_is_relinked_to_newer_dangling_edges(site: BackedUpDatabase, accident: str) -> None:
    point = site.back_up()
    site.sql(f"CREATE EDGE Knows FROM {BOB} TO {CY}")
    newest = read_documents(site)
    site.sql(f"{accident} CLASS Person UNSAFE")
    for rid in (ADA, BOB, CY):
        site.recover(point, rid)
    assert read_documents(site) == newest


def test_a_repeated_recovery_of_a_dropped_class_adds_the_newer_edges(
    site: BackedUpDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    point = site.back_up()
    site.sql(f"CREATE EDGE Knows FROM {BOB} TO {CY}")
    newest = read_documents(site)
    site.sql("DROP CLASS Person UNSAFE")
    with monkeypatch.context() as patch:
        patch.setattr(worksheet.Worksheet, "add_link_tasks", lambda *_: None)
        site.recover(point, "Person")
    site.recover(point, "Person")
    assert read_documents(site) == newest


def test_lightweight_edges_are_recovered_at_both_ends(site: BackedUpDatabase) -> None:
    for rid, bag, target in ((ADA, "out_Knows", CY), (CY, "in_Knows", ADA)):
        document = site.read(rid).document()
        site.write([update(rid, {**document, bag: LinkBag([*document.get(bag, ()), target, target])}, unsafe=True)])
    point = site.back_up()
    old = read_documents(site)
    site.sql(f"DELETE VERTEX {ADA}")
    site.recover(point, ADA)
    assert read_documents(site) == old


@pytest.mark.parametrize(
    ("accident", "problem"),
    [
        ("CREATE VERTEX Person SET name = 'Ada'", "#6:3 has the same key in the unique index `Person.name`"),
        ("CREATE PROPERTY Person.mail STRING (MANDATORY TRUE)", "property `mail` of class `Person`"),
        ("ALTER PROPERTY Person.name MAX 2", "property `name` of class `Person`"),
    ],
)
def test_current_schema_is_checked_first_and_errors_leak_no_values(
    site: BackedUpDatabase, accident: str, problem: str
) -> None:
    point = site.back_up()
    site.sql(f"DELETE VERTEX {ADA}", accident)
    for dry_run in (True, False):
        with pytest.raises(RecordsConflict, match=problem) as error:
            site.recover(point, ADA, dry_run=dry_run)
        assert ("Ada" in str(error.value), site.write_count) == (False, 0)


def test_two_records_cannot_get_the_same_new_key(site: BackedUpDatabase) -> None:
    point = site.back_up()
    site.sql(
        *(f"UPDATE {rid} SET age = {rid.position}" for rid in (ADA, BOB, CY)),
        "CREATE PROPERTY Person.age INTEGER",
        "CREATE INDEX ages ON Person (age) UNIQUE",
    )
    report = site.recover(point, "Person", on_conflict="overwrite")
    assert [record.detail for record in report.skipped_records] == [
        "#6:2 has the same key in the unique index `ages`"
    ] * 2
    assert [site.read(rid)["age"] for rid in (ADA, BOB, CY)] == [0, 1, 30]


def test_a_taken_index_name_is_found_before_any_change(site: BackedUpDatabase) -> None:
    point = site.back_up()
    site.sql("DROP CLASS Person UNSAFE")
    index = db.IndexDefinition(name="Person.name", type="NOTUNIQUE", class_name="E", fields=[db.IndexField(name="n")])
    site.alter_schema([db.SchemaChange(create_index=index)])
    with pytest.raises(InvalidSchemaChange, match=r"Person\.name"):
        site.recover(point, "Person", dry_run=True)


@pytest.mark.parametrize(("cycle", "fits"), [(4, True), (5, False)])
def test_records_that_exchange_keys_share_a_write(
    site: BackedUpDatabase, monkeypatch: pytest.MonkeyPatch, cycle: int, fits: bool
) -> None:
    ids = [written.rid for written in site.write([create({"name": f"n{n}"}, class_name="Person") for n in range(20)])]
    point = site.back_up()
    old = read_documents(site)
    # Every fourth record is in a cycle. The others form a chain, in which a record needs the key of a later one.
    ring = ids[::4][:cycle]
    line = [rid for rid in ids if rid not in ids[::4][:cycle]]
    names = dict(zip(ring, [old[rid]["name"] for rid in (*ring[1:], ring[0])], strict=True))
    names |= zip(line, ["new", *(old[rid]["name"] for rid in line[:-1])], strict=True)
    site.write([update(rid, {**old[rid], "name": name}) for rid, name in names.items()])
    limit_writes(monkeypatch, 4)
    if fits:
        assert not site.recover(point, "Person", on_conflict="overwrite").atomic
        assert read_documents(site) == old
    else:
        report = site.recover(point, "Person", on_conflict="overwrite")
        assert (report.overwritten, report.skipped) == (15, 5)
        assert "one of 5 records that exchange unique keys" in report.skipped_records[0].detail


def test_vertex_with_mandatory_edges_requires_an_atomic_recovery(
    site: BackedUpDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    point = site.back_up()
    site.sql("DELETE VERTEX Person", "CREATE PROPERTY Person.out_Knows LINKBAG (MIN 1)")
    assert site.recover(point, "Person", dry_run=True).atomic
    limit_writes(monkeypatch, 3)
    with pytest.raises(RecordsConflict, match="`out_Knows` needs its edges in the same write"):
        site.recover(point, "Person")
    assert not site.write_count


def test_insufficient_disk_space_fails_before_any_change(
    site: BackedUpDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write([create({"name": "Dan", "text": "x" * 100_000}, class_name="Person")])
    point = site.back_up()
    site.sql("DROP CLASS Person UNSAFE")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=200_000))
    with pytest.raises(RecoveryTooLarge, match="disk space"):
        site.recover(point, "Person")
    assert site.schema.find_class("Person") is None


def test_strong_components_are_in_reverse_topological_order() -> None:
    a, b, c, d, e = (RID(1, n) for n in range(5))
    components = find_strong_components({a: [b], b: [c, d], c: [b], e: [a, d]})
    assert list(map(sorted, components)) == [[d], [b, c], [a], [e]]


def test_write_is_replanned_after_a_concurrent_modification(site: BackedUpDatabase) -> None:
    point = site.back_up()
    site.sql(f"DELETE VERTEX {ADA}")
    accidents = [f"CREATE EDGE Knows FROM {BOB} TO {BOB}", f"DELETE VERTEX {CY}"]
    site.before_write = lambda: accidents and site.sql(accidents.pop())
    assert keep_counts(site.recover(point, ADA)) == PartReport(
        selected=1, put_back=2, relinked=1, omitted=1, atomic=True
    )
    assert (len(site.read(BOB)["in_Knows"]), site.find_problems()) == (2, set())


def test_edge_is_omitted_if_its_vertex_is_deleted_concurrently(site: BackedUpDatabase) -> None:
    point = site.back_up()
    site.write([delete(ADA_KNOWS_BOB, unsafe=True)])
    accidents = [delete(BOB, unsafe=True)]
    site.before_write = lambda: accidents and site.write([accidents.pop()])
    assert keep_counts(site.recover(point, ADA_KNOWS_BOB)) == PartReport(selected=1, omitted=1, atomic=True)


@pytest.mark.parametrize("accident", [f"UPDATE {CY} INCREMENT age = 1", "CREATE VERTEX Person SET name = 'Ada'"])
def test_recovery_fails_on_persistent_contention_or_a_new_conflict(
    site: BackedUpDatabase, monkeypatch: pytest.MonkeyPatch, accident: str
) -> None:
    point = site.back_up()
    site.sql(f"DELETE VERTEX {ADA}")
    site.sql(f"UPDATE {CY} SET age = 0")
    site.before_write = lambda: site.sql(accident)
    contended = (RecoveryContended, AtomicWriteContended)
    with pytest.raises(RecordsConflict) if "Ada" in accident else pytest.raises(contended) as error:
        site.recover(point, ADA) if "Ada" in accident else site.recover(point, ADA, CY, on_conflict="overwrite")
    assert ("Ada" in str(error.value), site.get([ADA])) == (False, [])


def test_failure_after_the_first_write_reports_partial_changes(
    site: BackedUpDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    point = site.back_up()
    site.sql("DELETE VERTEX Person")
    limit_writes(monkeypatch, 3)
    monkeypatch.setattr(worksheet, "RECOVERY_STEP_RECORDS", 1)
    site.after_write = lambda: site.sql("CREATE VERTEX Person SET name = 'Cy'")
    with pytest.raises(FailedAfterChange, match="The recovery changed 1 record"):
        site.recover(point, "Person")


@pytest.mark.long
def test_records_that_are_too_large_for_one_write_are_divided(site: BackedUpDatabase) -> None:
    site.sql("CREATE CLASS Note")
    ids = [site.write([create({"text": "x" * (6 << 20)}, class_name="Note")])[0].rid for _ in range(3)]
    point = site.back_up()
    site.write([update(rid, {"@class": "Note", "text": "y" * (6 << 20)}) for rid in ids[:2]] + [delete(ids[2])])
    report = site.recover(point, "Note", on_conflict="overwrite")
    assert report == PartReport(selected=3, put_back=1, overwritten=2, atomic=False)


def test_recovery_by_id_reads_only_the_pages_of_those_records(
    site: BackedUpDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.sql("CREATE CLASS Note")
    ids = []
    for page in range(5):
        site.alter_schema([db.SchemaChange(reserve_ids=db.ReserveIds(cluster=8, next_position=page * PAGE_POSITIONS))])
        ids += [written.rid for written in site.write([create({}, class_name="Note")] * 20)]
    point = site.back_up()
    read_pages = list[int]()
    read_segments = point.read_segments

    def record_read_pages(rows: Iterable[SegmentRow]) -> Any:
        rows = list(rows)
        read_pages.extend(row.page for row in rows if row.cluster != DATABASE_PAGE)
        return read_segments(rows)

    monkeypatch.setattr(point, "read_segments", record_read_pages)
    site.write([delete(ids[0]), delete(ids[70])])
    site.answers.clear()
    site.recover(point, ids[0], ids[70])
    assert (read_pages, site.answers["records"] < 10) == ([0, 3], True)


def test_a_damaged_page_changes_nothing(site: BackedUpDatabase, tmp_path: Path) -> None:
    point = site.back_up()
    site.sql("DELETE VERTEX Person")
    row = next(row for row in point.table.rows if row.cluster == ADA_KNOWS_BOB.cluster)
    [pack] = [path for path in (tmp_path / "repository" / "packs").rglob("*") if path.is_file()]
    content = bytearray(pack.read_bytes())
    content[row.offset + 10] ^= 1
    pack.chmod(0o600)
    pack.write_bytes(content)
    with pytest.raises(DamagedObject):
        site.recover(point, "Person")
    assert not site.read_all()


def test_a_selection_must_be_in_the_snapshot(site: BackedUpDatabase) -> None:
    point = site.back_up()
    later = site.sql("CREATE CLASS Later", "INSERT INTO Later SET n = 1")
    for part in ("Later", later, RID(6, 3)):
        with pytest.raises(NotInSnapshot):
            site.recover(point, ADA, part)
    for parts, where in (((), ""), ((ADA,), "age = 30"), ((RID(70_000, 0),), "")):
        with pytest.raises(InvalidRequest):
            site.recover(point, *parts, where=where)


def test_partial_recovery_requires_a_snapshot_of_the_same_database(site: BackedUpDatabase) -> None:
    point = site.back_up()
    site.sql("DROP CLASS Knows UNSAFE", "CREATE CLUSTER again ID 7", "CREATE CLASS Other CLUSTER 7")
    with pytest.raises(PartOfOtherDatabase, match="record cluster 7 belonged to class `Knows`"):
        site.recover(point, "Knows")
    site.replica.apply_ok(entries.command(drop_database=db.DropDatabaseRequest(name="people")))
    with pytest.raises(PartOfOtherDatabase, match="has no database `people`"):
        site.recover(point, ADA)
    site.replica.apply_ok(entries.new_database())
    with pytest.raises(PartOfOtherDatabase, match=r"created or replaced after the snapshot.*target_database="):
        site.recover(point, ADA)


def test_partial_recovery_accepts_ancestor_snapshots_only_up_to_the_restore(
    site: BackedUpDatabase, tmp_path: Path
) -> None:
    earlier = site.back_up()
    site.sql(f"UPDATE {ADA} SET age = 31")
    seen_version = site.read(ADA).version
    site.sql(f"DELETE VERTEX {ADA}")
    restored = site.back_up()
    site.sql("CREATE VERTEX Person SET name = 'Dan'")
    abandoned = site.back_up()
    site.replace_cluster(restore_replica(tmp_path / "restored", site.repository, restored.manifest.snapshot_id))
    # A cluster that was rolled back by restoring its disks keeps its id.
    with pytest.raises(PartOfOtherDatabase, match="it was rolled back"):
        site.recover(abandoned, ADA_KNOWS_BOB)
    site.cluster.lineage = Lineage("c2", "c2")
    with pytest.raises(PartOfOtherDatabase, match="belongs to another cluster"):
        site.recover(earlier, ADA)
    site.cluster.lineage = Lineage("c1", "c1").derive_descendant("c2", restored.manifest.log_position.index)
    site.sql("CREATE VERTEX Person SET name = 'Eve'")
    with pytest.raises(PartOfOtherDatabase, match="newer than the one from which this cluster was restored"):
        site.recover(abandoned, "Person", on_conflict="overwrite")
    site.recover(earlier, ADA)
    assert site.read(ADA).version > seen_version
    earlier.manifest = msgspec.structs.replace(earlier.manifest, source=OLD_SOURCE)
    with pytest.raises(PartOfOtherDatabase, match="does not record which ids were used"):
        site.recover(earlier, ADA)
