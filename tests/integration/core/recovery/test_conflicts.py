"""Undos and recoveries of a database that is in use: conflicts, contention, interruptions and scripts."""

from collections.abc import Callable
from datetime import date
from functools import partial
from typing import Any

import pytest

from quiesce.errors import (
    AtomicWriteContended,
    FailedAfterChange,
    InvalidRequest,
    NoLeader,
    OutsideRecoveryWindow,
    RepeatedRecoveryUnsafe,
    UndoConflict,
    UnknownStatement,
)
from quiesce.records import RID, LinkBag, create, update
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.recovery_job_pb2 import PartReport, Recovery
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.commands.backups.recover import describe_result
from quiesce_cli.terminal.part_recovery import format_planned_record
from quiesce_core.recovery import checks, undo_selection, worksheet, writer
from tests.support.core.archived_site import ArchivedSite, read_ages, read_documents, site
from tests.support.core.site import ADA, ADA_KNOWS_BOB, BOB, CY, limit_writes
from tests.support.nodes.changes import read_changes, set_change_log, trim

pytestmark = pytest.mark.extended

__all__ = ["site"]
RULES = ["fail", "skip", "overwrite"]


@pytest.fixture
def single_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Apply each recovery task in a separate write."""
    monkeypatch.setattr(writer, "MAX_ATOMIC_TASKS", 0)
    monkeypatch.setattr(worksheet, "RECOVERY_STEP_RECORDS", 1)


def list_skipped(report: PartReport) -> list[RID]:
    assert all(record.detail for record in report.skipped_records)
    return [RID.from_proto(record.id) for record in report.skipped_records]


def interrupt(site: ArchivedSite, run: Callable[[], object], after_writes: int) -> None:
    def fail() -> None:
        if site.write_count >= after_writes:
            raise NoLeader

    site.before_write = fail
    with pytest.raises(FailedAfterChange):
        run()
    site.before_write = lambda: None


@pytest.mark.parametrize("rule", RULES[1:])
@pytest.mark.parametrize(
    ("wrong", "later", "skipped", "reason"),
    [
        ("UPDATE Person SET age = 0", f"DELETE VERTEX {CY}", [CY], "deleted it"),
        ("CREATE VERTEX Person", "DELETE VERTEX #6:3", [RID(6, 3)], "deleted it"),
        (f"DELETE VERTEX {ADA}", f"DELETE VERTEX {BOB}", [ADA_KNOWS_BOB], "its end #6:1 is missing"),
        (
            "DELETE VERTEX Person",
            "CREATE VERTEX Person SET name = 'Bob'",
            [BOB, ADA_KNOWS_BOB],
            "#6:3 has the same key",
        ),
        (f"DELETE VERTEX {ADA}", "CREATE PROPERTY Person.in_Knows LINKBAG (MAX 0)", [ADA_KNOWS_BOB], "#6:1 cannot"),
        (f"DELETE VERTEX {ADA}", "DROP CLASS Knows UNSAFE", [ADA_KNOWS_BOB], "recover --before .* --class Knows"),
    ],
)
def test_a_conflict_fails_the_undo_or_is_listed(
    site: ArchivedSite, rule: str, wrong: str, later: str, skipped: list[RID], reason: str
) -> None:
    statement_id = site.run(wrong)
    site.sql(later)
    live = site.read_all()
    with pytest.raises(UndoConflict, match=reason):
        site.undo(statement_id)
    assert site.read_all() == live
    result = Job(recovery=Recovery(report=site.undo(statement_id, rule), request=site.last_request))
    assert list_skipped(result.recovery.report.part) == skipped
    assert f"skip       {skipped[0]} " in describe_result(result)
    assert to_json_form(result.recovery.report.part)["skipped_records"][0]["id"] == str(skipped[0])
    assert (site.get(skipped), site.read(ADA)["age"], site.find_problems()) == ([], 30, set())
    assert site.read_all().keys() >= live.keys()


def add_unique_birthday(site: ArchivedSite) -> None:
    """Store Ada's birthday as a client up to 0.7.0 did, in a database outside UTC."""
    site.set_time_zone("Europe/Rome")
    for rid, day in ((ADA, 1), (BOB, 2), (CY, 3)):
        site.write([update(rid, {**site.read(rid), "born": date(2020, 7, day)})])
    site.sql("CREATE PROPERTY Person.born DATE", "CREATE INDEX Person.born ON Person (born) UNIQUE")


@pytest.mark.parametrize("constraint", ["NOTNULL true", "READONLY true"])
def test_undo_moves_a_unique_date_back_to_utc_midnight(site: ArchivedSite, constraint: str) -> None:
    add_unique_birthday(site)
    site.sql(f"ALTER PROPERTY Person.born {constraint}")
    before = read_documents(site)
    wrong = site.run(f"UPDATE {ADA} SET born = '2020-07-01'")
    assert read_documents(site) != before
    site.undo(wrong)
    assert read_documents(site) == before


def test_undo_restores_a_date_beside_its_twin_and_on_its_bound(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_unique_birthday(site)
    site.sql("ALTER PROPERTY Person.born MIN '2020-07-01'", f"UPDATE {ADA} SET born = '2020-07-01'")
    site.sql("DROP INDEX Person.born")
    site.write([update(CY, {**site.read(CY), "born": date(2020, 7, 1)})])
    # A unique index accepts twins only below level 6, where the leader logs no time zone.
    with monkeypatch.context() as patch:
        patch.setattr("quiesce_node.serving.proposals.has_strict_values", lambda _: False)
        site.sql("CREATE INDEX Person.born ON Person (born) UNIQUE")
    before = read_documents(site)
    for rid in (CY, ADA):
        site.undo(site.run(f"DELETE VERTEX {rid}"))
        assert read_documents(site) == before


def test_unique_key_conflict_skips_only_its_field_and_dependent_keys(site: ArchivedSite) -> None:
    names = {ADA: "Bob", BOB: "new", CY: "other"}
    wrong = site.run(
        lambda: site.write([update(rid, {**site.read(rid), "name": name, "age": 0}) for rid, name in names.items()])
    )
    site.sql("CREATE VERTEX Person SET name = 'Ada'")
    assert list_skipped(site.undo(wrong, "skip").part) == [ADA, BOB]
    assert ([site.read(rid)["name"] for rid in names], read_ages(site)) == (["Bob", "new", "Cy"], [30, 30, 30])


@pytest.mark.usefixtures("single_steps")
@pytest.mark.parametrize("rule", RULES)
def test_a_conflict_between_steps_follows_the_same_rule(site: ArchivedSite, rule: str) -> None:
    def write_once() -> None:
        site.after_write = lambda: None
        site.sql("CREATE VERTEX Person SET name = 'Bob'", f"UPDATE {ADA} SET age = 31")

    wrong = site.run("DELETE VERTEX Person")
    site.after_write = write_once
    if rule == "fail":
        with pytest.raises(FailedAfterChange, match=r"changed 1 record.*#6:1: #6:3 has the same key") as error:
            site.undo(wrong)
        assert "Nothing was changed" not in str(error.value)
    report = site.undo(wrong, "skip" if rule == "fail" else rule).part
    assert (list_skipped(report), site.read(ADA)["age"], site.read(CY)["age"]) == ([BOB, ADA_KNOWS_BOB], 31, 30)


def test_contended_undo_is_split_into_steps_only_on_request(site: ArchivedSite) -> None:
    def lose_each_large_write(_database: str, operations: Any) -> None:
        if len(operations) > 1:
            site.write([update(BOB, {**site.read(BOB), "visits": site.time_ms})])

    assert site.undo(site.run("UPDATE Person SET age = 1"), allow_steps=True).part.atomic
    wrong = site.run("UPDATE Person SET age = 0")
    site.cluster.hooks["write"] = lose_each_large_write
    with pytest.raises(AtomicWriteContended, match="allow_steps=True"):
        site.undo(wrong)
    assert read_ages(site) == [0, 0, 0]
    result = Job(recovery=Recovery(report=site.undo(wrong, allow_steps=True), request=site.last_request))
    assert ("in steps" in describe_result(result), read_ages(site)) == (True, [30, 30, 30])


@pytest.mark.usefixtures("single_steps")
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("command", ["undo", "recover"])
def test_a_rerun_keeps_what_clients_wrote_after_the_interruption(site: ArchivedSite, command: str, rule: str) -> None:
    point = site.back_up()
    expected = read_documents(site)
    ids = [site.run("UPDATE Person SET age = 0"), site.run("DELETE VERTEX Person")]
    recover = partial(site.recover, point, "Person", on_conflict=rule, continues=True)
    run = recover if command == "recover" else lambda: site.undo(ids, rule).part
    interrupt(site, run, after_writes=2)
    site.sql("UPDATE Person SET age = 31")
    expected[ADA]["age"] = expected[BOB]["age"] = 31
    assert not run().skipped
    assert read_documents(site) == expected


@pytest.mark.usefixtures("single_steps")
@pytest.mark.parametrize("rule", RULES)
def test_a_rerun_keeps_deletions_and_changes_of_intact_records(site: ArchivedSite, rule: str) -> None:
    recover = partial(site.recover, site.back_up(), "Person", on_conflict=rule)
    site.sql(f"DELETE VERTEX [{ADA}, {BOB}]")
    interrupt(site, recover, after_writes=1)
    site.sql(f"DELETE VERTEX {ADA}", f"UPDATE {CY} SET age = 31")
    assert list_skipped(recover(continues=True)) == [ADA, ADA_KNOWS_BOB]
    assert {rid: record["age"] for rid, record in site.read_all().items()} == {BOB: 30, CY: 31}


@pytest.mark.usefixtures("single_steps")
@pytest.mark.parametrize("event", ["undone", "trimmed", "off"])
@pytest.mark.parametrize("attempt", [1, 2], ids=["new job", "takeover"])
def test_a_rerun_finishes_after_an_undo_but_needs_force_without_the_change_log(site, event, attempt):
    recover = partial(site.recover, site.back_up(), "Person")
    expected = read_documents(site)
    site.sql("DELETE VERTEX Person")
    first_run = site.run(lambda: interrupt(site, recover, after_writes=1))
    unfinished = site.attempt
    if event == "undone":
        site.undo(first_run)
    else:
        site.replica.apply_ok(trim(site.position) if event == "trimmed" else set_change_log(enabled=False))
    site.attempt = unfinished
    site.attempt.number = attempt
    if event != "undone":
        with pytest.raises(RepeatedRecoveryUnsafe, match="their writes are unknown"):
            recover(continues=True)
        assert site.write_count == 0
    recover(continues=True, force=event != "undone")
    assert read_documents(site) == expected


@pytest.mark.usefixtures("single_steps")
@pytest.mark.parametrize("removed", ["class", "lightweight edge"])
@pytest.mark.parametrize("attempt", [1, 2], ids=["new job", "takeover"])
def test_a_rerun_needs_force_to_bring_back_what_has_no_record(site: ArchivedSite, removed: str, attempt: int) -> None:
    def set_edge(*, exists: bool) -> None:
        for rid, bag, target in ((BOB, "out_Knows", CY), (CY, "in_Knows", BOB)):
            site.write([update(rid, {**site.read(rid).document(), bag: LinkBag([target] * exists)}, unsafe=True)])

    set_edge(exists=True)
    site.sql("CREATE CLASS Note", "INSERT INTO Note SET n = 1", "INSERT INTO Note SET n = 2")
    recover = partial(site.recover, site.back_up(), "Person", "Note")
    site.sql("DROP CLASS Note")
    interrupt(site, recover, after_writes=1)
    site.sql("DROP CLASS Note") if removed == "class" else set_edge(exists=False)
    site.attempt.number = attempt
    with pytest.raises(RepeatedRecoveryUnsafe, match=removed):
        recover(continues=True)
    assert recover(continues=True, force=True).put_back


@pytest.mark.usefixtures("single_steps")
def test_a_rerun_brings_back_a_lightweight_edge_between_vertices_that_only_gained_edges(site):
    def set_edge(*, exists):
        for rid, bag, target in ((BOB, "out_Knows", CY), (CY, "in_Knows", BOB)):
            site.write([update(rid, {**site.read(rid).document(), bag: LinkBag([target] * exists)}, unsafe=True)])

    set_edge(exists=True)
    site.sql("CREATE CLASS Note", "INSERT INTO Note SET n = 1", "INSERT INTO Note SET n = 2")
    recover = partial(site.recover, site.back_up(), "Person", "Note")
    site.sql("DROP CLASS Note")
    set_edge(exists=False)
    interrupt(site, recover, after_writes=1)
    assert CY not in site.read(BOB)["out_Knows"]
    site.sql(f"CREATE EDGE Knows FROM {CY} TO {BOB}")
    recover(continues=True)
    assert CY in site.read(BOB)["out_Knows"]


@pytest.mark.usefixtures("single_steps")
@pytest.mark.parametrize(
    "statements",
    [
        ["UPDATE Person SET age = 0"],
        ["DELETE VERTEX Person"],
        ["DROP INDEX Person.name", "DROP CLASS Knows UNSAFE", "UPDATE Person SET age = 0"],
        ["CREATE PROPERTY Person.age INTEGER (MIN 30)", "UPDATE Person SET age = 31"],
        ["CREATE CLASS Note", "DROP INDEX Person.name"],
    ],
)
def test_only_the_last_change_of_an_undo_ends_its_statement(site: ArchivedSite, statements: list[str]) -> None:
    """A promotion lists the statements whose last change announces another one."""
    ids = [site.run(statement) for statement in statements]
    start = site.position
    site.undo(ids)
    *earlier, last = (change.statement_continues for change in read_changes(site.replica.state.store, start))
    assert earlier
    assert all(earlier)
    assert not last


@pytest.mark.usefixtures("single_steps")
def test_rerun_overwrites_only_the_remaining_records(site: ArchivedSite) -> None:
    recover = partial(site.recover, site.back_up(), "Person", on_conflict="overwrite")
    # The second recovery must not mistake the first recovery's writes for its own.
    for _ in range(2):
        site.sql("UPDATE Person SET age = 0")
        interrupt(site, recover, after_writes=1)
        site.sql(f"UPDATE {ADA} SET age = 31")
        recover(continues=True)
        assert read_ages(site) == [31, 30, 30]


@pytest.mark.usefixtures("single_steps")
@pytest.mark.parametrize("after_writes", [1, 2, 3, 4])
def test_a_rerun_follows_links_through_recovered_records(site: ArchivedSite, after_writes: int) -> None:
    site.sql(f"CREATE EDGE Knows FROM {BOB} TO {CY}")
    recover = partial(site.recover, site.back_up(), ADA, with_links=2)
    expected = read_documents(site)
    site.sql("DELETE VERTEX Person")
    interrupt(site, recover, after_writes)
    recover(continues=True)
    assert read_documents(site) == expected


@pytest.mark.usefixtures("single_steps")
def test_a_rerun_links_the_newer_edges_of_truncated_vertices(site: ArchivedSite) -> None:
    recover = partial(site.recover, site.back_up(), "Person", where="age > 0")
    site.sql(f"CREATE EDGE Knows FROM {BOB} TO {CY}", "TRUNCATE CLASS Person UNSAFE")
    interrupt(site, recover, after_writes=3)
    recover()
    assert not site.find_problems()


def test_a_script_is_undone_from_the_newest_statement(site: ArchivedSite, monkeypatch: pytest.MonkeyPatch) -> None:
    site.user = "script"
    earlier = site.run(f"UPDATE {BOB} SET age = 40")
    undo_script = partial(site.undo, [], user="script", since_ms=site.time_ms + 1)
    for site.user, statement in (
        ("script", "UPDATE Person SET age = 1"),
        ("app", f"UPDATE {ADA} SET age = 2"),
        ("script", "UPDATE Person SET age = 3"),
        ("script", f"DELETE VERTEX {ADA}"),
    ):
        site.sql(statement)
    with pytest.raises(UndoConflict, match="changed `age`"):
        undo_script()
    undo_script("skip")
    assert (read_ages(site), site.write_count) == ([2, 40, 30], 1)
    # This selects the first undo, too, because the same user has run it.
    undo_script("overwrite")
    site.undo(earlier)
    assert (read_ages(site), site.find_problems()) == ([30, 30, 30], set())
    with pytest.raises(UnknownStatement):
        undo_script(user="nobody")
    with pytest.raises(OutsideRecoveryWindow, match="The archive begins at"):
        undo_script(since_ms=1)
    monkeypatch.setattr(undo_selection, "UNDO_PERIOD_STATEMENTS", 2)
    with pytest.raises(InvalidRequest, match="more than 2 statements"):
        undo_script()


def test_undo_of_a_graph_reload_restores_unique_keys_in_steps(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = read_documents(site)
    ids = [
        site.run("DELETE VERTEX Person"),
        site.run(lambda: site.write([create({"name": name}, class_name="Person") for name in ("Ada", "Bob")])),
        site.run("CREATE EDGE Knows FROM #6:3 TO #6:4"),
    ]
    limit_writes(monkeypatch, 3)
    assert not site.undo(ids).part.atomic
    assert read_documents(site) == expected


def test_the_plan_shows_where_values_differ(site: ArchivedSite) -> None:
    for word, types in (("old", ""), ("new", ',"@fieldTypes":"age=l"')):
        body = f'{{"@class":"Person","age":1,"text":"{"ä" * 200}{word}{"z" * 200}"{types}}}'
        wrong = site.run(partial(site.write, [update(CY, body.encode())]))
    site.undo(wrong, dry_run=True)
    new, old = (f"…{'ä' * 16}{word}{'z' * 16}…" for word in ("new", "old"))
    assert format_planned_record(site.changes[0]).endswith(f"age: 1 (LONG) -> 1 (INTEGER), text: {new} -> {old}")


def test_undo_leaves_no_dangling_links_to_a_dropped_edge_class(site: ArchivedSite) -> None:
    first = site.run("UPDATE Person SET age = 0")
    site.sql("CREATE CLASS Likes EXTENDS E", f"CREATE EDGE Likes FROM {ADA} TO {BOB}")
    second = site.run("DELETE EDGE Likes")
    site.sql("DROP CLASS Likes")
    assert (site.undo([first, second], "skip").part.skipped, site.read(ADA)["out_Likes"]) == (1, [])


def test_long_scripts_on_one_field_are_undone_one_after_the_other(site: ArchivedSite) -> None:
    scripts = [[site.run(f"UPDATE {ADA} INCREMENT age = 1") for _ in range(40)] for _ in range(3)]
    for ids in reversed(scripts):
        site.undo(ids)
    assert read_ages(site) == [30, 30, 30]


def test_a_takeover_does_not_repeat_an_atomic_overwrite(site: ArchivedSite) -> None:
    point = site.back_up()
    for age in (0, 31):
        site.sql(f"UPDATE Person SET age = {age}")
        site.recover(point, "Person", on_conflict="overwrite", continues=True)
    assert read_ages(site) == [31, 31, 31]


def test_a_later_write_of_the_old_value_is_a_conflict(site: ArchivedSite) -> None:
    def transfer(source: RID, target: RID) -> None:
        amounts = {source: site.read(source)["age"] - 5, target: site.read(target)["age"] + 5}
        site.write([update(rid, {**site.read(rid), "age": amount}) for rid, amount in amounts.items()])

    wrong = site.run(partial(transfer, ADA, BOB))
    transfer(BOB, CY)
    with pytest.raises(UndoConflict, match=str(BOB)):
        site.undo(wrong)


def test_a_record_with_too_many_keys_is_a_conflict(site: ArchivedSite, monkeypatch: pytest.MonkeyPatch) -> None:
    wrong = site.run(f"DELETE VERTEX {CY}")
    monkeypatch.setattr(checks, "STORED_KEYS_WORK", 1)
    with pytest.raises(UndoConflict, match="drop some indexes"):
        site.undo(wrong)


def test_edge_deleted_with_its_vertex_is_not_listed_as_skipped(site: ArchivedSite) -> None:
    creation = site.run("CREATE VERTEX Person")
    edge = site.sql(f"CREATE EDGE Knows FROM {ADA} TO #6:3")
    report = site.undo([creation, site.run(f"UPDATE {edge} SET n = 1")], "overwrite").part
    assert (report.deleted, report.skipped) == (2, 0)


def test_a_recovered_lightweight_edge_is_not_added_again(site: ArchivedSite) -> None:
    loop = {**site.read(CY), "out_": LinkBag([CY]), "in_": LinkBag([CY])}
    site.write([update(CY, loop, unsafe=True)])
    point = site.back_up()
    expected = read_documents(site)
    wrong = site.run(f"DELETE VERTEX {CY}")
    site.recover(point, CY)
    site.undo(wrong, "skip")
    assert read_documents(site) == expected


def test_an_edge_that_an_earlier_undo_has_moved_back_is_no_conflict(site: ArchivedSite) -> None:
    edge = site.read(ADA_KNOWS_BOB)
    bag = LinkBag([ADA_KNOWS_BOB])
    changes: dict[RID, dict[str, Any]] = {edge.rid: {"in": CY}, BOB: {"in_Knows": LinkBag([])}, CY: {"in_Knows": bag}}
    move = site.run(
        lambda: site.write([update(rid, {**site.read(rid), **fields}, unsafe=True) for rid, fields in changes.items()])
    )
    deletion = site.run("DELETE EDGE Knows")
    site.undo([move, deletion])
    assert not site.undo(deletion).records


def test_undoing_an_undo_restores_the_value_it_overwrote(site: ArchivedSite) -> None:
    wrong = site.run(f"UPDATE {ADA} SET age = 0")
    site.sql(f"UPDATE {ADA} SET age = 31")
    report = site.undo([wrong, site.undo(wrong, "overwrite").statement_id], "skip").part
    assert (list_skipped(report), site.read(ADA)["age"]) == ([ADA], 31)


def test_recovered_record_skipped_by_undo_keeps_its_values(site: ArchivedSite) -> None:
    point = site.back_up()
    first = site.run(f"CREATE EDGE Knows FROM {BOB} TO {CY}")
    site.sql(f"UPDATE {CY} SET age = 0", f"DELETE VERTEX {CY}")
    recovery = site.run(lambda: site.recover(point, CY))
    site.sql(f"CREATE EDGE Knows FROM {ADA} TO {CY}")
    assert CY in list_skipped(site.undo([first, recovery], "skip").part)
    assert site.read(CY)["age"] == 30
