"""The undo of schema changes, and `since` with a name: what the generated migrations do not reach."""

from collections.abc import Callable
from itertools import permutations
from pathlib import Path

import pytest

from quiesce.errors import (
    ChangesSinceNotArchived,
    FailedAfterChange,
    InvalidRequest,
    LevelTooLow,
    OutcomeUnknown,
    SchemaChangeNotUndone,
    UndoBreaksGraph,
    UndoInSelection,
    UndoSchemaConflict,
    UndoWriteRejected,
    UnknownStatement,
)
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.limits import INDEX_BUILD_BATCH_RECORDS
from quiesce.records import RID, LinkBag, create, update
from quiesce.records.changes import format_statement_id
from quiesce.sql.writes import changes as sql_changes
from quiesce.v1.changes_pb2 import StatementPeriod
from quiesce.v1.databases_pb2 import AlterSchemaRequest, DropDatabaseRequest, RecordCluster, SchemaChange
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.recovery_job_pb2 import Recovery, RecoveryReport
from quiesce_cli.terminal.commands.backups.recover import describe_plan, describe_result
from quiesce_core.recovery import undo_selection
from quiesce_core.recovery.vertices import GraphSchema
from tests.robustness.undos.migration_state import State
from tests.support.core.archived_site import ArchivedSite, read_ages, site
from tests.support.core.site import ADA, BOB, CY, NAME
from tests.support.nodes import entries

pytestmark = pytest.mark.extended

__all__ = ["site"]


def read_state(site: ArchivedSite) -> State:
    return State.read(site.schema.definition, (record.decode() for record in site.read_all().values()))


def mark(site: ArchivedSite) -> str:
    return site.back_up().snapshot.snapshot_id


def run_as(site: ArchivedSite, user: str, *statements: str) -> None:
    site.user = user
    site.sql(*statements)
    site.user = "olga"


def undo_migration(site: ArchivedSite, name: str, on_conflict: str = "fail", **options: object) -> RecoveryReport:
    return site.undo([], on_conflict, flush=True, since_name=name, user="migrator", **options)


def before_schema_step(site: ArchivedSite, number: int, action: Callable[[], object]) -> None:
    """Call `action` once, after the undo has planned its schema step with this number, and before the step applies."""
    count = 0

    def count_step(_request: object) -> None:
        nonlocal count
        count += 1
        if count == number:
            action()

    site.cluster.hooks["replace_definition"] = count_step


def test_plan_shows_the_schema_changes_and_says_that_it_is_not_atomic(site: ArchivedSite) -> None:
    name = mark(site)
    marked = read_state(site)
    run_as(
        site,
        "migrator",
        "CREATE PROPERTY Person.mail STRING",
        "UPDATE Person SET mail = name",
        "ALTER PROPERTY Person.mail MANDATORY TRUE",
        "DROP CLASS Knows UNSAFE",
        "CREATE INDEX Person.mail UNIQUE",
    )
    plan = Job(recovery=Recovery(report=undo_migration(site, name, dry_run=True), request=site.last_request))
    assert [change.description for change in site.attempt.schema_changes] == [
        "drop property Person.mail",
        "restore record cluster knows",
        "restore class Knows",
        "drop index Person.mail",
    ]
    assert "and 4 parts of the schema. This requires several writes, so it is not atomic" in describe_plan(plan)

    undo_id = undo_migration(site, name).statement_id
    assert read_state(site) == marked
    [undo] = site.history(limit=1).statements
    assert (undo.id, undo.user, undo.changes_schema) == (undo_id, "olga", True)
    assert "drop property Person.mail; drop index Person.mail" in undo.description


def test_dropped_vertex_class_returns_with_the_later_work_and_edges_and_can_be_dropped_again(
    site: ArchivedSite,
) -> None:
    site.sql("CREATE CLASS City EXTENDS V", "CREATE VERTEX City SET name = 'Rome'")
    rome = RID(8, 0)
    site.write(
        [
            update(CY, {**site.read(CY), "out_": LinkBag([rome])}, unsafe=True),
            update(rome, {**site.read(rome), "in_": LinkBag([CY])}, unsafe=True),
        ]
    )
    name = mark(site)
    run_as(site, "app", f"CREATE EDGE Knows FROM {BOB} TO {rome}", "CREATE VERTEX City SET name = 'Oslo'")
    expected = read_state(site)
    run_as(site, "migrator", "UPDATE City SET name = 'x'", "CREATE VERTEX City", "DROP CLASS City UNSAFE")

    undo_id = undo_migration(site, name).statement_id
    assert read_state(site) == expected
    assert not site.find_problems()
    assert site.sql("CREATE VERTEX City") == RID(8, 3), "the id of a dropped record is used again"
    site.sql("DELETE VERTEX #8:3")
    site.undo(undo_id)
    assert site.schema.find_class("City") is None


def test_record_that_arrives_just_before_the_drop_keeps_its_class(site: ArchivedSite) -> None:
    name = mark(site)
    run_as(site, "migrator", "CREATE CLASS Note", "INSERT INTO Note SET n = 1", "DROP INDEX Person.name")
    before_schema_step(site, 1, lambda: run_as(site, "app", "INSERT INTO Note SET n = 2"))
    with pytest.raises(FailedAfterChange, match=r"still has to drop .*class Note.* it would lose 1 record") as failure:
        undo_migration(site, name)
    assert "index" not in str(failure.value)
    assert "Person.name" in site.schema.indexes
    assert [record["n"] for record in site.read_all().values() if "n" in record] == [2]


def test_schema_change_just_before_a_step_is_kept(site: ArchivedSite) -> None:
    name = mark(site)
    run_as(site, "migrator", "CREATE PROPERTY Person.mail STRING")
    before_schema_step(site, 1, lambda: run_as(site, "app", "CREATE PROPERTY Person.phone STRING"))
    undo_migration(site, name)
    assert list(site.schema.get_properties("Person")) == ["name", "phone"]


def test_change_of_the_same_property_just_before_a_step_is_a_conflict(site: ArchivedSite) -> None:
    name = mark(site)
    run_as(site, "migrator", "CREATE PROPERTY Person.mail STRING")
    before_schema_step(site, 1, lambda: run_as(site, "app", "ALTER PROPERTY Person.mail MAX 5"))
    with pytest.raises(
        UndoSchemaConflict, match=r"cannot drop property Person\.mail, because a later write changed it"
    ):
        undo_migration(site, name)
    assert site.schema.get_properties("Person")["mail"].max == "5"


def test_lost_response_of_a_step_does_not_stop_the_undo(site: ArchivedSite) -> None:
    def lose_response(_response: object) -> None:
        raise OutcomeUnknown(detail="a test")

    name = mark(site)
    marked = read_state(site)
    run_as(site, "migrator", "ALTER PROPERTY Person.name MIN 4", "UPDATE Person SET name = name.append('!!')")
    site.cluster.hooks["replace_definition_answer"] = lose_response
    assert undo_migration(site, name).statement_id
    assert read_state(site) == marked


@pytest.mark.parametrize("extra_people", [0, pytest.param(INDEX_BUILD_BATCH_RECORDS, marks=pytest.mark.extended)])
def test_index_that_a_write_after_the_plan_prevents_is_reported_and_built_by_the_next_run(
    site: ArchivedSite, extra_people: int
) -> None:
    site.write([create({"name": str(number)}, class_name="Person") for number in range(extra_people + 1)])
    name = mark(site)
    run_as(site, "migrator", "DROP INDEX Person.name", f"UPDATE {CY} SET age = 0")
    before_schema_step(site, 1, lambda: run_as(site, "app", f"UPDATE {BOB} SET name = 'Ada'"))
    with pytest.raises(
        FailedAfterChange, match=r"still has to restore index Person\.name.*have the same key"
    ) as failure:
        undo_migration(site, name)
    assert "Ada" not in str(failure.value), "the error shows a value to a user who may not read it"
    assert read_ages(site) == [30, 30, 30]

    result = Job(recovery=Recovery(report=undo_migration(site, name, "skip"), request=site.last_request))
    assert "skip       restore index Person.name: #6:" in describe_result(result)
    run_as(site, "app", f"UPDATE {BOB} SET name = 'Bob'")
    undo_migration(site, name)
    assert site.schema.indexes["Person.name"].maintained
    assert not site.find_problems()


@pytest.mark.parametrize("statement", ["UPDATE Note SET n = 5", "DELETE FROM Note"])
def test_old_value_that_always_violated_a_constraint_returns_once_the_constraint_is_removed(
    site: ArchivedSite, statement: str
) -> None:
    note = site.sql("CREATE CLASS Note", "INSERT INTO Note SET n = 1")
    site.sql("CREATE PROPERTY Note.n INTEGER (MIN 5)")
    name = mark(site)
    run_as(site, "migrator", statement)
    with pytest.raises(UndoWriteRejected, match="property `n` of class `Note`; remove that constraint") as failure:
        undo_migration(site, name)
    assert "later" not in str(failure.value)

    site.sql("ALTER PROPERTY Note.n MIN NULL")
    undo_migration(site, name)
    assert site.read(note)["n"] == 1


def test_vertices_cannot_become_documents_again_while_the_database_has_edges(site: ArchivedSite) -> None:
    site.sql("CREATE CLASS Note", "INSERT INTO Note SET n = 1")
    name = mark(site)
    run_as(site, "migrator", "UPDATE Person SET age = 0", "ALTER CLASS Note SUPERCLASS +V")
    cause = "revert class Note, because the records of class Note would stop being vertices while the database has"
    with pytest.raises(UndoBreaksGraph, match=f"{cause}.*skip.*recover the whole database") as failure:
        undo_migration(site, name)
    assert "later" not in str(failure.value)
    assert read_ages(site) == [0, 0, 0]

    assert undo_migration(site, name, "skip").part.skipped_schema_changes == 1
    assert read_ages(site) == [30, 30, 30]
    assert site.schema.is_subclass("Note", "V")


def test_class_that_cannot_return_to_its_superclass_does_not_leave_the_schema_relaxed(site: ArchivedSite) -> None:
    site.sql("CREATE CLASS Item", "CREATE PROPERTY Item.code INTEGER", "CREATE INDEX Item.code UNIQUE")
    site.sql("CREATE CLASS Book EXTENDS Item", "INSERT INTO Item SET code = 1")
    name = mark(site)
    marked = read_state(site)
    run_as(site, "migrator", "ALTER CLASS Book SUPERCLASS -Item", "DROP INDEX Person.name")
    before_schema_step(site, 1, lambda: run_as(site, "app", "INSERT INTO Book SET code = 1"))
    with pytest.raises(FailedAfterChange, match=r"cannot revert class Book, because .* have the same key"):
        undo_migration(site, name)
    assert "Person.name" in site.schema.indexes
    with pytest.raises(UndoSchemaConflict, match=r"cannot revert class Book, because .* have the same key"):
        undo_migration(site, name, dry_run=True)
    assert undo_migration(site, name, "skip").part.skipped_schema_changes == 1

    run_as(site, "app", "DELETE FROM Book")
    undo_migration(site, name)
    assert read_state(site) == marked


def test_record_cluster_whose_keys_are_taken_is_a_conflict_of_its_class(site: ArchivedSite) -> None:
    site.sql("CREATE CLASS Item", "CREATE PROPERTY Item.code STRING", "CREATE INDEX Item.code UNIQUE")
    site.sql("CREATE CLUSTER extra", "ALTER CLASS Item ADDCLUSTER extra")
    site.sql("INSERT INTO CLUSTER:extra SET code = 'secret'")
    name = mark(site)
    run_as(site, "migrator", "ALTER CLASS Item REMOVECLUSTER extra", "UPDATE Person SET age = 0")
    run_as(site, "app", "INSERT INTO Item SET code = 'secret'")
    with pytest.raises(UndoSchemaConflict, match=r"cannot revert class Item, because .* have the same key") as failure:
        undo_migration(site, name)
    assert "secret" not in str(failure.value), "the error shows a value to a user who may not read it"
    assert read_ages(site) == [0, 0, 0]

    assert undo_migration(site, name, "skip").part.skipped_schema_changes == 1
    assert read_ages(site) == [30, 30, 30]


def test_later_schema_change_is_no_conflict_once_it_is_undone(site: ArchivedSite) -> None:
    first = site.run("ALTER PROPERTY Person.name MAX 10")
    second = site.run("ALTER PROPERTY Person.name MAX 20")
    with pytest.raises(UndoSchemaConflict, match=f"statement {format_statement_id(second)} changed it"):
        site.undo(first)
    assert site.undo(first, "overwrite").part.skipped_schema_changes == 1
    site.undo(second)
    site.undo(first)
    assert not site.schema.get_properties("Person")["name"].HasField("max")


def test_since_starts_exactly_after_the_position_even_inside_a_statement(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    names: list[str] = []
    monkeypatch.setattr(sql_changes, "BATCH_RECORDS", 2)
    site.between_writes = lambda: names.append(mark(site))
    run_as(site, "migrator", "UPDATE Person SET age = 0")
    undo_migration(site, names[0])
    assert read_ages(site) == [0, 0, 30]


def test_confirmed_period_excludes_what_was_written_after_the_dry_run(site: ArchivedSite) -> None:
    name = mark(site)
    run_as(site, "migrator", f"UPDATE {ADA} SET age = 0")
    undo_migration(site, name, dry_run=True)
    period = site.last_request.undo.resolved.period
    run_as(site, "migrator", f"UPDATE {BOB} SET age = 0")
    undo_migration(site, name, period=period)
    assert read_ages(site) == [30, 0, 30]
    with pytest.raises(InvalidRequest, match="not a part of this cluster's history"):
        undo_migration(site, name, period=StatementPeriod())


def test_large_selection_is_identified_by_its_period_even_across_a_promotion(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(undo_selection, "UNDO_STATEMENTS", 1)
    name = mark(site)
    run_as(site, "migrator", f"UPDATE {ADA} SET age = 0")
    later_name = mark(site)
    run_as(site, "migrator", "CREATE CLASS Note")
    site.fail_over()
    run_as(site, "migrator", f"UPDATE {BOB} SET age = 0")
    undo_migration(site, name)
    resolved = site.last_request.undo.resolved
    assert (resolved.count, list(resolved.ids)) == (3, [])
    assert (read_ages(site), site.schema.find_class("Note")) == ([30, 30, 30], None)
    assert site.history(limit=1).statements[0].description.startswith("undo of more than 10,000 statements")
    assert not undo_migration(site, name).statement_id
    with pytest.raises(UndoInSelection, match="earlier statements"):
        site.undo([], since_name=later_name, database=NAME)


def test_until_ends_exactly_at_a_name(site: ArchivedSite) -> None:
    start = mark(site)
    run_as(site, "migrator", f"UPDATE {ADA} SET age = 0")
    end = mark(site)
    run_as(site, "migrator", f"UPDATE {BOB} SET age = 0")
    with pytest.raises(InvalidRequest, match="later than"):
        undo_migration(site, end, until_name=start)
    undo_migration(site, start, until_name=end)
    assert read_ages(site) == [30, 0, 30]


def test_since_names_the_filters_if_no_statement_matches(site: ArchivedSite) -> None:
    name = mark(site)
    run_as(site, "migrator", "UPDATE Person SET age = 0")
    with pytest.raises(UnknownStatement, match=f"by user `migratr` in database `shp` since `{name}` in this"):
        site.undo([], since_name=name, user="migratr", database="shp")
    with pytest.raises(UnknownStatement, match=f"since `{name}` until `{name}` in this"):
        undo_migration(site, name, until_name=name)


def test_since_refuses_without_an_unbroken_archive_and_recommends_recover(site: ArchivedSite) -> None:
    name = mark(site)
    site.flush()
    run_as(site, "migrator", "UPDATE Person SET age = 0")
    site.flush(gap="the change log was full")
    later_name = mark(site)
    with pytest.raises(UnknownStatement, match=f"since `{later_name}`"):
        undo_migration(site, later_name)
    run_as(site, "migrator", "UPDATE Person SET age = 1")
    with pytest.raises(
        ChangesSinceNotArchived, match=f"was full.*`quiesce recover {name} --database people --replace`"
    ):
        undo_migration(site, name, database=NAME)
    undo_migration(site, later_name)
    assert read_ages(site) == [0, 0, 0]


def test_what_cannot_be_reverted_is_refused_before_any_change(site: ArchivedSite) -> None:
    def alter(**change: object) -> Command:
        return entries.command(alter_schema=AlterSchemaRequest(database=NAME, changes=[SchemaChange(**change)]))

    def apply(*commands: Command) -> int:
        return site.run(lambda: site.replica.apply_ok(*commands))

    name = mark(site)
    site.sql("UPDATE Person SET age = 0")
    apply(alter(create_cluster=RecordCluster(name="merged", importing=True)))
    merge = apply(alter(publish_cluster="merged"))
    with pytest.raises(SchemaChangeNotUndone, match=f"{format_statement_id(merge)}.*it imported records"):
        site.undo([], "skip", since_name=name, database=NAME)
    assert read_ages(site) == [0, 0, 0]

    remedies = {
        apply(entries.command(drop_database=DropDatabaseRequest(name=NAME))): "recover --before {} --database people`",
        apply(entries.new_database()): "databases drop people`",
    }
    for statement_id, remedy in remedies.items():
        with pytest.raises(SchemaChangeNotUndone, match=remedy.format(format_statement_id(statement_id))):
            site.undo(statement_id)


def test_below_level_5_only_a_list_of_record_changes_is_undone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site = ArchivedSite(tmp_path, level=4)
    site.sql("CREATE CLASS Old", "CREATE CLASS Note")
    drop = site.run("DROP CLASS Old")
    name = mark(site)
    site.sql("INSERT INTO Note SET n = 1", "INSERT INTO Note SET n = 2")
    with pytest.raises(LevelTooLow, match=r"requires cluster level .* 5, but the cluster is at level 4"):
        site.undo([drop], "skip")

    with monkeypatch.context() as patch:
        patch.setattr(undo_selection, "UNDO_STATEMENTS", 1)
        with pytest.raises(LevelTooLow):
            site.undo([], since_name=name, database=NAME)
    note = create({}, class_name="Note")
    with pytest.raises(LevelTooLow):
        site.cluster.run_with_client(lambda client: client.raw.write(NAME, [note], undoes_period=StatementPeriod()))

    report = site.undo([], since_name=name, database=NAME)
    assert report.part.deleted == 2

    # A stored job of version 0.7.0 may have skipped schema changes instead.
    site.last_request.undo.resolved.schema_ids.append(drop)
    stored_job = Job(recovery=Recovery(report=report, request=site.last_request))
    assert f"Skipped schema changes: {format_statement_id(drop)}" in describe_result(stored_job)


def create_notes(kind: str) -> list[str]:
    """Return the statements that create a class of documents, vertices or edges, with a record and an index."""
    statements = {
        "document": ["CREATE CLASS Note", "INSERT INTO Note SET n = 1"],
        "vertex": [
            "CREATE CLASS Note EXTENDS V",
            "CREATE VERTEX Note SET n = 2",
            f"CREATE EDGE Knows FROM {ADA} TO (SELECT FROM Note)",
        ],
        "edge": ["CREATE CLASS Note EXTENDS E", f"CREATE EDGE Note FROM {ADA} TO {BOB} SET n = 3"],
    }
    return [*statements[kind], "CREATE PROPERTY Note.n INTEGER", "CREATE INDEX Note.n UNIQUE"]


@pytest.mark.long
@pytest.mark.parametrize("interrupted_call", ["", "write", "replace_definition"])
@pytest.mark.parametrize(("old_kind", "new_kind"), list(permutations(["document", "vertex", "edge"], 2)))
def test_class_returns_although_its_name_was_given_to_another_kind_of_class(
    site: ArchivedSite, old_kind: str, new_kind: str, interrupted_call: str
) -> None:
    def interrupt(*_arguments: object) -> None:
        if site.schema.find_class("Note_being_undone"):
            raise InterruptedError

    site.sql(*create_notes(old_kind))
    name = mark(site)
    marked = read_state(site)
    run_as(site, "migrator", "DROP CLASS Note UNSAFE", *create_notes(new_kind))
    if interrupted_call:
        site.cluster.hooks[interrupted_call] = interrupt
        with pytest.raises(InterruptedError):
            undo_migration(site, name)
        site.cluster.hooks.clear()

    undo_id = undo_migration(site, name).statement_id
    assert read_state(site) == marked
    assert not site.find_problems()
    if old_kind == "document" and not interrupted_call:
        site.undo(undo_id)
        assert site.schema.is_subclass("Note", new_kind[0].upper())
        assert not site.find_problems()


def test_temporary_class_does_not_take_the_name_of_an_existing_class(site: ArchivedSite) -> None:
    site.sql("CREATE CLASS Note_being_undone", "INSERT INTO Note_being_undone SET n = 0", *create_notes("document"))
    name = mark(site)
    marked = read_state(site)
    run_as(site, "migrator", "DROP CLASS Note UNSAFE", *create_notes("edge"))
    undo_migration(site, name)
    assert read_state(site) == marked


def test_recovered_vertex_lists_an_edge_under_the_full_name_of_its_class(site: ArchivedSite) -> None:
    site.sql("CREATE CLASS Note_being_undone EXTENDS E")
    point = site.back_up()
    edge = site.sql(f"CREATE EDGE Note_being_undone FROM {ADA} TO {BOB}")
    site.sql("DROP CLASS Person UNSAFE")
    site.recover(point, "Person")
    assert list(site.read(ADA)["out_Note_being_undone"]) == [edge]


def test_edges_of_a_temporary_class_keep_the_bags_of_the_original_class(site: ArchivedSite) -> None:
    def interrupt(*_arguments: object) -> None:
        raise InterruptedError

    site.sql(*create_notes("document"))
    name = mark(site)
    run_as(site, "migrator", "DROP CLASS Note UNSAFE", *create_notes("edge"))
    [edge] = site.read(ADA)["out_Note"]
    site.cluster.hooks["write"] = interrupt
    with pytest.raises(InterruptedError):
        undo_migration(site, name)
    site.cluster.hooks.clear()

    graph = GraphSchema(site.schema)
    assert site.schema.owners[edge.cluster].name == "Note_being_undone"
    assert graph.edge_labels[edge.cluster] == "Note"
    assert graph.is_bag("out_Note", LinkBag([edge]))


def test_index_that_cannot_return_names_the_record(site: ArchivedSite) -> None:
    site.sql("CREATE CLASS Note", "CREATE PROPERTY Note.n INTEGER", "CREATE INDEX Note.n NOTUNIQUE")
    name = mark(site)
    run_as(site, "migrator", "DROP PROPERTY Note.n FORCE")
    before_schema_step(site, 1, lambda: run_as(site, "app", "INSERT INTO Note SET n = 'many'"))
    with pytest.raises(FailedAfterChange, match=r"the values of .*#8:0.* are not valid keys"):
        undo_migration(site, name)


def test_property_that_someone_else_has_put_back_is_left_alone(site: ArchivedSite) -> None:
    site.sql("CREATE PROPERTY Person.age INTEGER")
    name = mark(site)
    marked = read_state(site)
    run_as(site, "migrator", "DROP PROPERTY Person.age", "UPDATE Person SET age = 0")
    run_as(site, "app", "CREATE PROPERTY Person.age INTEGER")
    undo_migration(site, name)
    assert read_state(site) == marked


def test_key_is_free_if_its_holder_is_in_a_subclass_that_the_undo_drops(site: ArchivedSite) -> None:
    site.sql("CREATE CLASS Item", "CREATE PROPERTY Item.code INTEGER", "CREATE INDEX Item.code UNIQUE")
    site.sql("CREATE CLASS Book", "INSERT INTO Item SET code = 1")
    name = mark(site)
    marked = read_state(site)
    run_as(site, "migrator", "DELETE FROM Item", "DROP CLASS Book", "CREATE CLASS Book EXTENDS Item")
    run_as(site, "migrator", "INSERT INTO Book SET code = 1")
    undo_migration(site, name)
    assert read_state(site) == marked
