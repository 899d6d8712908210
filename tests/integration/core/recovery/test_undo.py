"""The undo and the history, on the real state machine and a real archive: what the suite `undos` does not reach."""

from decimal import Decimal
from typing import Any

import pytest

from quiesce.errors import (
    AmbiguousStatement,
    ArchiveGap,
    DamagedObject,
    DatabaseNotInHistory,
    DatabaseReplacedSince,
    FailedAfterChange,
    NoLeader,
    UndoConflict,
    UnknownStatement,
)
from quiesce.records import RID, LinkBag, create, create_blob, delete, update
from quiesce.records.changes import format_statement_id
from quiesce.sql.writes import changes as sql_changes
from quiesce.v1.databases_pb2 import DropDatabaseRequest
from quiesce.v1.history_pb2 import RecordVersion
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_WRITTEN_SINCE, RecoverRequest, Recovery
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.commands.backups.recover import describe_plan
from quiesce_cli.terminal.main import run
from quiesce_core.recovery import undo, worksheet
from quiesce_core.recovery.part import recover_part
from tests.support.core.archived_site import ArchivedSite, read_ages, read_documents, site
from tests.support.core.site import ADA, ADA_KNOWS_BOB, BOB, CY, NAME, RecordingAttempt, count_links, limit_writes
from tests.support.nodes import entries

pytestmark = pytest.mark.extended

__all__ = ["site"]


def test_later_writes_to_other_fields_stay_and_are_listed(site: ArchivedSite, monkeypatch: pytest.MonkeyPatch) -> None:
    wrong = site.run("UPDATE Person SET age = 0 WHERE name <> 'Cy'")
    site.back_up()
    site.sql(f"UPDATE {ADA} SET fare = age * 2", f"UPDATE {CY} SET age = 31", "CREATE VERTEX Person")
    monkeypatch.setattr(undo, "UNDO_OTHER_RECORDS", 1)
    plan = site.undo(wrong, dry_run=True).part
    assert (plan.reverted, plan.written_since, plan.others_written_since) == (2, 1, 1)
    assert [RID.from_proto(one.id) for one in site.changes if one.action == RECORD_ACTION_WRITTEN_SINCE] == [ADA, CY]
    assert site.undo(wrong).part.atomic
    assert (read_ages(site), site.read(ADA)["fare"]) == ([30, 30, 31], 0)


def test_a_later_write_is_a_conflict_even_with_the_same_value_unless_it_is_undone(site: ArchivedSite) -> None:
    first, second, third = (site.run(f"UPDATE {ADA} SET age = {age}") for age in (1, 2, 1))
    with pytest.raises(UndoConflict, match=f"statement {format_statement_id(third)} changed `age`"):
        site.undo(first)
    redo = site.undo(site.undo(third).statement_id).statement_id
    with pytest.raises(UndoConflict):
        site.undo(first)
    for statement_id, age in ((redo, 2), (second, 1), (first, 30)):
        site.undo(statement_id)
        assert site.read(ADA)["age"] == age


def test_unarchived_writes_are_conflicts_too(site: ArchivedSite) -> None:
    wrong = site.run(
        lambda: site.write([create({"name": "Dan"}, class_name="Person"), update(CY, {"@class": "Person"})])
    )
    site.flush()
    site.sql("UPDATE Person SET age = 5")
    report = site.undo(wrong, "skip", flush=False).part
    assert (report.skipped, report.reverted, report.deleted) == (2, 1, 0)
    assert site.read(CY).document() == {"@class": "Person", "name": "Cy", "age": 5}


def test_undo_keeps_writes_interleaved_with_the_statement(site: ArchivedSite, monkeypatch: pytest.MonkeyPatch) -> None:
    def write_once() -> None:
        site.between_writes = lambda: None
        site.sql(f"UPDATE {BOB} SET age = 40", f"CREATE EDGE Knows FROM {CY} TO {BOB}")

    monkeypatch.setattr(sql_changes, "BATCH_RECORDS", 1)
    site.between_writes = write_once
    wrong = site.run("DELETE VERTEX Person")
    assert not site.read_all()
    assert not site.undo(wrong).part.atomic
    assert read_ages(site) == [30, 40, 30]
    assert len(site.read(BOB)["in_Knows"]) == 2
    assert not site.find_problems()


def test_undo_restores_types_blobs_and_reencoded_values(site: ArchivedSite) -> None:
    site.sql("CREATE CLUSTER files ID 40")
    body = b'{"@class":"Person","born":"2014-05-13 16:53:20","rate":1.50,"prices":[1.50,2],'
    body += b'"@fieldTypes":"born=t,prices==[*c]"}'
    site.write([update(CY, body), create_blob(b"old", cluster=40)])
    wrong = site.run(
        lambda: site.write(
            [update(CY, body.replace(b"13 16", b"14 16").replace(b",prices==[*c]", b"")), update(RID(40, 0), b"new")]
        )
    )
    # This writes all values again, some with other bytes.
    site.sql(f"UPDATE {CY} SET age = 1")
    site.undo(wrong)
    cy = site.read(CY)
    assert (cy["born"].day, cy["prices"], type(cy["prices"][1]), cy["age"]) == (13, [Decimal("1.50"), 2], Decimal, 1)
    assert site.read(RID(40, 0)).body == b"old"


@pytest.mark.parametrize(
    ("rid", "edge_fields"),
    [(ADA, {}), (ADA, {"out_Knows": 5}), (BOB, {"in_Knows": []}), (ADA, None)],
    ids=["removed", "overwritten", "emptied", "vertex deleted"],
)
def test_a_statement_that_has_broken_the_graph_is_undone(
    site: ArchivedSite, rid: RID, edge_fields: dict[str, Any] | None
) -> None:
    before = read_documents(site)
    fields = {name: value for name, value in before[rid].items() if not name.endswith("_Knows")}
    accident = delete(rid, unsafe=True) if edge_fields is None else update(rid, fields | edge_fields, unsafe=True)
    wrong = site.run(lambda: site.write([accident]))
    assert site.find_broken_edges()
    site.undo(wrong)
    assert read_documents(site) == before
    assert not site.undo(wrong).statement_id


def test_undo_of_a_vertex_replacement_restores_edges_and_unique_key(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = read_documents(site)
    twin = RID(6, 3)
    operations = [
        delete(BOB),
        create({"name": "Bob"}, class_name="Person"),
        update(ADA_KNOWS_BOB, {**before[ADA_KNOWS_BOB], "in": twin}),
        update(CY, {**before[CY], "age": 0}),
    ]
    wrong = site.run(lambda: site.write(operations))
    with monkeypatch.context() as patch:
        limit_writes(patch, 4)
        with pytest.raises(UndoConflict, match="until its edges are removed"):
            site.undo(wrong)
    site.undo(wrong)
    assert read_documents(site) == before
    assert not site.find_problems()


def test_overwriting_deletes_a_created_vertex_with_its_later_edges(site: ArchivedSite) -> None:
    before = {rid: count_links(record) for rid, record in site.read_all().items()}
    wrong = site.run("CREATE VERTEX Person")
    site.sql(f"CREATE EDGE Knows FROM #6:3 TO [{ADA}, #6:3]")
    assert site.undo(wrong, "overwrite").part.deleted == 3
    assert {rid: count_links(record) for rid, record in site.read_all().items()} == before


@pytest.mark.parametrize(
    "later", ["CREATE VERTEX Person SET name = 'Cy'", "CREATE PROPERTY Person.age INTEGER (MAX 20)"]
)
def test_a_newer_key_or_constraint_refuses_the_undo(site: ArchivedSite, later: str) -> None:
    """dolthub/dolt#4527: a revert broke a newer constraint."""
    wrong = site.run("UPDATE Person SET name = name.append('!'), age = 0")
    site.sql(later)
    before = site.read_all()
    with pytest.raises(UndoConflict):
        site.undo(wrong)
    assert site.read_all() == before


@pytest.mark.parametrize("finished_writes", [1, 2])
def test_an_interrupted_undo_continues_without_conflicts_with_itself(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch, finished_writes: int
) -> None:
    def interrupt() -> None:
        if site.write_count >= finished_writes:
            raise NoLeader

    before = read_documents(site)
    deletion = site.run("DELETE VERTEX Person")
    limit_writes(monkeypatch, 3)
    wrong = site.undo(deletion).statement_id
    assert read_documents(site) == before
    monkeypatch.setattr(worksheet, "RECOVERY_STEP_RECORDS", 1)
    site.before_write = interrupt
    with pytest.raises(FailedAfterChange):
        site.undo(wrong)
    assert site.read_all()
    site.before_write = lambda: None
    site.undo(wrong)
    assert not site.read_all()


def test_steps_get_smaller_while_clients_write_the_same_records(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write([create({"name": str(number), "age": 30}, class_name="Person") for number in range(13)])
    monkeypatch.setattr(sql_changes, "BATCH_RECORDS", 8)
    wrong = site.run("UPDATE Person SET age = 0")

    def lose_each_large_write(_database: str, operations: Any) -> None:
        if len(operations) > 2:
            rid = RID.from_proto(operations[0].put)
            site.write([update(rid, {**site.read(rid), "visits": site.time_ms})])

    site.cluster.hooks["write"] = lose_each_large_write
    assert site.undo(wrong).part.reverted == 16
    assert {record["age"] for rid, record in site.read_all().items() if rid != ADA_KNOWS_BOB} == {30}
    assert "visits" in site.read(ADA)


def test_undo_reverts_each_of_hundreds_of_records(site: ArchivedSite) -> None:
    site.write([create({"name": str(number), "age": number}, class_name="Person") for number in range(250)])
    before = read_documents(site)
    wrong = site.run("UPDATE Person SET age = -1")
    assert site.undo(wrong).part.reverted == 253
    assert read_documents(site) == before


def test_undo_in_steps_reads_each_record_only_once(site: ArchivedSite, monkeypatch: pytest.MonkeyPatch) -> None:
    wrong = site.run("UPDATE Person SET age = 0")
    limit_writes(monkeypatch, 1)
    read_ids: list[RID] = []
    site.cluster.hooks["get"] = lambda _database, ids: read_ids.extend(ids)
    site.undo(wrong)
    assert [read_ids.count(rid) for rid in (ADA, BOB, CY)] == [1, 1, 1]
    assert site.write_count == 3
    assert read_ages(site) == [30, 30, 30]


@pytest.mark.parametrize(
    ("statement", "expected_ages"),
    [
        (f"UPDATE {BOB} SET visits = 1", {ADA: 30, BOB: 30, CY: 30}),
        (f"UPDATE {BOB} SET age = 31", {ADA: 30, BOB: 31, CY: 30}),
        (f"DELETE VERTEX {BOB}", {ADA: 30, CY: 30}),
    ],
)
def test_a_write_after_the_draft_is_kept(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch, statement: str, expected_ages: dict[RID, int]
) -> None:
    def write_once() -> None:
        site.after_write = lambda: None
        site.sql(statement)

    wrong = site.run("UPDATE Person SET age = 0")
    limit_writes(monkeypatch, 1)
    site.after_write = write_once
    site.undo(wrong, "skip")
    documents = read_documents(site)
    assert {rid: document["age"] for rid, document in documents.items() if "age" in document} == expected_ages
    assert ("visits" in documents.get(BOB, {})) == ("visits" in statement)


def test_a_repeated_undo_does_not_bring_back_what_was_deleted_again(site: ArchivedSite) -> None:
    wrong = site.run("DELETE VERTEX Person")
    site.undo(wrong)
    intended = site.run(f"DELETE VERTEX {ADA}")
    expected = read_documents(site)
    site.undo(wrong)
    assert read_documents(site) == expected
    site.undo(site.undo(intended).statement_id)
    site.undo(wrong)
    assert site.read_all().keys() == expected.keys()


def test_undo_does_not_revert_a_later_drop(site: ArchivedSite) -> None:
    wrong = site.run("DELETE EDGE Knows")
    site.sql("DROP CLASS Knows UNSAFE")
    assert (site.undo(wrong, "skip").part.skipped, site.write_count) == (1, 0)
    site.replica.apply_ok(entries.command(drop_database=DropDatabaseRequest(name=NAME)), entries.new_database())
    with pytest.raises(DatabaseReplacedSince):
        site.undo(wrong)


def test_another_user_cannot_join_a_statement_by_its_id(site: ArchivedSite) -> None:
    for site.user, rid in (("ada", ADA), ("eve", BOB), ("ada", CY)):
        site.write([update(rid, {**site.read(rid), "age": 0})], 7)
    with pytest.raises(AmbiguousStatement, match="--user eve"):
        site.undo(7)
    with pytest.raises(UnknownStatement):
        site.undo(7, database="other")
    site.undo(7, user="ada")
    assert read_ages(site) == [30, 0, 30]


def test_undo_is_refused_after_an_archive_gap(site: ArchivedSite) -> None:
    wrong = site.run("UPDATE Person SET age = 0")
    site.flush()
    site.sql(f"UPDATE {ADA} SET age = 1", f"UPDATE {ADA} SET age = 0")
    site.flush(gap="the change log was full")
    with pytest.raises(ArchiveGap):
        site.undo(wrong)
    assert "the change log was full" in site.history().warnings[0]
    site.repository.objects.delete(site.archive.format_name(2))
    with pytest.raises(DamagedObject):
        site.undo(wrong)


def test_the_history_finds_statements(site: ArchivedSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql_changes, "BATCH_RECORDS", 2)
    large = site.run("UPDATE Person SET age = 0")
    large_ms = site.time_ms
    site.user = "bob"
    small = site.run(f"DELETE VERTEX {ADA}")

    def list_ids(**filters: Any) -> list[int]:
        return [statement.id for statement in site.history(**filters).statements]

    history = site.history(limit=2)
    assert [(one.user, one.created, one.updated, one.deleted, one.classes) for one in history.statements] == [
        ("bob", 0, 1, 2, ["Person", "Knows"]),
        ("ada", 0, 3, 0, ["Person"]),
    ]
    assert history.more
    assert list_ids(user="bob") == list_ids(since_ms=large_ms + 1) == list_ids(class_name="knows", limit=1) == [small]
    assert list_ids(min_records=3, until_ms=large_ms, limit=1) == [large]
    assert list_ids(user="bob", until_ms=large_ms) == []
    with pytest.raises(DatabaseNotInHistory):
        site.history(database="peple")


def test_history_distinguishes_drops_from_other_schema_changes(site: ArchivedSite) -> None:
    drop = site.run("DROP CLASS Knows UNSAFE")
    site.sql("CREATE CLASS Note")
    site.replica.apply_ok(entries.command(drop_database=DropDatabaseRequest(name=NAME)))
    assert [statement.drops_records for statement in site.history(limit=3).statements] == [True, False, True]
    assert site.history(class_name="Knows").statements[0].id == drop


def test_the_history_of_a_record_has_each_version_across_snapshots_and_gaps(site: ArchivedSite) -> None:
    site.sql(f"UPDATE {CY} SET age = 31")
    site.back_up()
    site.undo(site.run(f"DELETE VERTEX {CY}"))
    site.flush()
    site.sql(f"UPDATE {CY} SET age = 32")
    site.flush(gap="a test")
    assert "newest versions may be missing" in site.history(CY).warnings[-1]
    site.back_up()
    drop = site.run("DROP CLASS Person UNSAFE")
    versions = site.history(CY).versions[::-1]
    assert [
        (RecordVersion.Event.Name(version.event), *(field.after for field in version.fields if field.name == "age"))
        for version in versions
    ] == [
        ("EVENT_CREATED", "30"),
        ("EVENT_UPDATED", "31"),
        ("EVENT_DELETED",),
        ("EVENT_CREATED", "31"),
        ("EVENT_FOUND", "32"),
        ("EVENT_DELETED",),
    ]
    assert (versions[1].fields[0].before, versions[1].user, versions[-1].statement_id) == ("30", "ada", drop)
    assert '"age":31' in versions[1].body
    newest = site.history(CY, limit=3)
    assert (newest.versions[::-1], newest.more) == (versions[-3:], True)


def test_the_commands_show_the_history_and_the_plan(site: ArchivedSite, capsys: pytest.CaptureFixture[str]) -> None:
    wrong = site.run("UPDATE Person SET age = 0")
    site.sql(f"UPDATE {ADA} SET fare = 1")
    plan = Job(recovery=Recovery(report=site.undo(wrong, dry_run=True), request=site.last_request))
    assert "changes 3 records (3 reverted).\n" in describe_plan(plan)
    assert "Modified since then: 1 of the affected records, and 0 other records." in describe_plan(plan)
    assert to_json_form(plan.recovery.request.undo.resolved)["total"]["id"] == format_statement_id(wrong)
    history = ["history", "--database", NAME, "--repository", site.repository.location]
    for options in ([], ["--record", "6:0"]):
        assert run([*history, *options, "--output", "json"]) == run([*history, *options]) == 0
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    for ending in ("ada updated 3 Person (age)", "ada age: 30 -> 0"):
        assert any(format_statement_id(wrong) in line and line.endswith(ending) for line in lines)


def test_created_edge_is_deleted_despite_a_field_conflict_on_its_vertex(site: ArchivedSite) -> None:
    ids = [site.run(f"UPDATE {CY} SET name = 'Cyd', age = 0"), site.run(f"CREATE EDGE Knows FROM {ADA} TO {CY}")]
    site.sql("CREATE VERTEX Person SET name = 'Cy'")
    part = site.undo(ids, "skip").part
    assert (part.deleted, part.reverted, part.skipped, site.read(CY)["age"]) == (1, 1, 1, 30)


def test_lightweight_edge_is_undone_again_after_its_undo_was_undone(site: ArchivedSite) -> None:
    loop = {**site.read(CY), "out_": LinkBag([CY]), "in_": LinkBag([CY])}
    wrong = site.run(lambda: site.write([update(CY, loop, unsafe=True)]))
    site.undo([site.undo(wrong).statement_id, site.run(f"UPDATE {ADA} SET age = 1")])
    assert count_links(site.read(CY))
    site.undo(wrong)
    assert not count_links(site.read(CY))


def test_rerun_has_no_conflict_with_later_statements_that_were_undone(site: ArchivedSite) -> None:
    ids = [site.run("CREATE VERTEX Person SET age = 5"), site.run(f"UPDATE {ADA} SET age = 1")]
    site.undo(site.run("DELETE VERTEX Person WHERE age = 5"))
    assert site.undo(ids).records == 2
    assert not site.undo(ids).records


def test_rerun_has_no_conflict_after_an_undo_of_several_was_undone(site: ArchivedSite) -> None:
    wrong = site.run(f"CREATE EDGE Knows FROM {ADA} TO {CY}")
    site.undo(site.undo([wrong, site.run(f"UPDATE {ADA} SET age = 1")]).statement_id)
    assert site.undo(wrong).part.deleted == 1
    assert not site.undo(wrong).records


def test_recovery_of_a_dropped_class_is_undone_together_with_an_earlier_update(site: ArchivedSite) -> None:
    note = site.sql("CREATE CLASS Note", "INSERT INTO Note SET n = 1")
    point = site.back_up()
    wrong = site.run("UPDATE Note SET n = 2")
    site.sql("DROP CLASS Note")
    site.recover(point, note)
    [recovery] = (line.id for line in site.history(since_ms=site.time_ms).statements if line.created)
    assert site.undo([wrong, recovery]).part.deleted == 1


def test_all_recovery_attempts_share_one_statement_id(site: ArchivedSite) -> None:
    point = site.back_up()
    attempt = RecordingAttempt("job")
    request = RecoverRequest(database=NAME, selection={"classes": ["Person"]})
    site.sql(f"DELETE VERTEX {CY}")

    def run_attempt(number: int) -> int:
        attempt.number = number
        return site.run_engine(
            lambda client, *_: recover_part(client, point, request, attempt), point, request
        ).statement_id

    assert run_attempt(1) == run_attempt(2) != 0


def test_rerun_leaves_a_created_record_that_was_recovered_after_its_undo(site: ArchivedSite) -> None:
    ids = [site.run("CREATE VERTEX Person SET age = 5"), site.run("UPDATE Person SET age = 6 WHERE age = 5")]
    point = site.back_up()
    site.undo(ids)
    site.recover(point, "Person")
    assert not site.undo(ids, "overwrite").records
