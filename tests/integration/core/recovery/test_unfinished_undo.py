"""An undo of schema changes that stops halfway: its marker, its closed classes, and how it is finished or abandoned."""

from pathlib import Path

import pytest

from quiesce.errors import ClassClosedForUndo, EarlierUndoUnfinished, NoUnfinishedUndo
from quiesce.internal.v1.database_recovery_pb2 import ReplaceDefinitionRequest
from quiesce.records import RID, create, delete, expect, update
from quiesce.records.changes import generate_statement_id
from quiesce.v1.databases_pb2 import AlterSchemaRequest, Database, SchemaChange, UnfinishedUndo
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.records_pb2 import Operation, WriteRequest
from quiesce.v1.recoveries_pb2 import AbandonUndoResponse
from quiesce.v1.recovery_job_pb2 import ON_CONFLICT_SKIP, RecoverRequest, RecoveryReport, UndoSelection
from quiesce_cli.terminal.part_recovery import changes_anything
from quiesce_coordinator.health.state import HealthState
from quiesce_coordinator.health.undo_rules import check_undos
from quiesce_coordinator.jobs.recovery.unfinished import (
    abandon_undo,
    clear_markers_of_running_undos,
    select_unfinished_undo,
)
from quiesce_core.recovery.marker import remove_counters
from quiesce_core.recovery.undo_ids import derive_undo_id
from quiesce_node.api.writes import needs_restore_right
from quiesce_node.offline.restore import restore_node
from tests.support.core.archived_site import ArchivedSite, read_ages, site
from tests.support.core.site import ADA, BOB, CY, NAME, recover_whole
from tests.support.nodes import entries

pytestmark = pytest.mark.extended

__all__ = ["site"]
UNDO_ID = 77


class KilledError(Exception):
    pass


def close_person(site: ArchivedSite) -> None:
    """Close the class for an undo that writes as `olga` under UNDO_ID."""
    definition = remove_counters(site.schema.definition)
    marker = UnfinishedUndo(
        job_id="recovery-1", statement_ids=[UNDO_ID], closed_clusters=site.schema.list_cluster_ids("Person")
    )
    step = {"database": NAME, "expected_definition": definition, "definition": definition, "unfinished_undo": marker}
    site.cluster.apply(entries.command(replace_definition=step, user="olga"))


def apply_write(site: ArchivedSite, *operations: Operation, **fields: int) -> None:
    site.cluster.apply(
        entries.command(write=WriteRequest(database=NAME, operations=operations, **fields), user=site.user)
    )


def abandon(site: ArchivedSite, *, dry_run: bool = False) -> AbandonUndoResponse:
    return site.cluster.run_with_client(lambda client: abandon_undo(client, NAME, dry_run=dry_run))


def finish(site: ArchivedSite) -> RecoveryReport:
    request = RecoverRequest(database=NAME, undo=UndoSelection(finish=True))
    site.cluster.run_with_client(lambda client: select_unfinished_undo(client, request))
    selection = {field.name: value for field, value in request.undo.ListFields()}
    on_conflict = "skip" if request.on_conflict == ON_CONFLICT_SKIP else "fail"
    return site.undo(selection.pop("statement_ids", []), on_conflict, database=NAME, **selection)


def list_remedies(site: ArchivedSite) -> list[str]:
    databases = [Database.FromString(site.schema.definition.SerializeToString())]
    site.cluster.run_with_client(lambda client: clear_markers_of_running_undos(client, databases))
    return [condition.command for condition in check_undos(HealthState(now_ms=0, databases=databases))]


def interrupt_undo(site: ArchivedSite, on_conflict: str = "fail", repository: str = "") -> str:
    """Run a migration, and kill its undo before the first record. Return the name of the state before the migration."""

    def kill() -> None:
        raise KilledError

    name = site.create_restore_point("before")
    site.user = "migrator"
    site.sql("UPDATE Person SET age = 0", "CREATE PROPERTY Person.age INTEGER", "DROP INDEX Person.name")
    site.user = "olga"
    site.before_write = kill
    with pytest.raises(KilledError):
        site.undo([], on_conflict, since_name=name, user="migrator", repository=repository)
    site.before_write = lambda: None
    return name


def test_closed_class_refuses_all_changes_but_those_of_its_undo(site: ArchivedSite) -> None:
    note = site.sql("CREATE CLASS Note", "INSERT INTO Note SET n = 1")
    close_person(site)
    before = site.read_all()
    for operation in (
        create({"name": "Di"}, class_name="Person"),
        update(CY, {**site.read(CY), "age": 1}),
        delete(CY),
        # The undo may not have put this record back yet.
        expect(RID(CY.cluster, 99)),
        create({"out": CY, "in": ADA}, class_name="Knows"),
    ):
        # Another user cannot get in by copying the id.
        with pytest.raises(ClassClosedForUndo, match=r"`Person` .* until undo recovery-1"):
            apply_write(site, delete(note), operation, statement_id=UNDO_ID)
    for change in (
        SchemaChange(drop_class="Person", unsafe=True),
        SchemaChange(create_class={"name": "Child", "super_classes": ["Person"]}),
    ):
        with pytest.raises(ClassClosedForUndo):
            site.cluster.apply(entries.command(alter_schema=AlterSchemaRequest(database=NAME, changes=[change])))
    assert site.read_all() == before

    site.sql("CREATE PROPERTY Note.n INTEGER", "DELETE FROM Note")
    site.user = "olga"
    with pytest.raises(ClassClosedForUndo):
        apply_write(site, delete(CY))
    apply_write(site, delete(CY), statement_id=UNDO_ID)


def test_client_retries_a_write_until_the_class_is_reopened(site: ArchivedSite) -> None:
    close_person(site)
    operations = [create({"name": "Di"}, class_name="Person")]
    with pytest.raises(ClassClosedForUndo):
        site.cluster.run_with_client(lambda client: client.raw.write(NAME, operations, timeout_s=1))

    reopen_at_second_write(site)
    site.cluster.run_with_client(lambda client: client.raw.write(NAME, operations))
    assert [record["name"] for record in site.read_all().values() if "name" in record].count("Di") == 1


def test_upsert_waits_for_the_index_of_a_closed_class(site: ArchivedSite) -> None:
    with_index = remove_counters(site.schema.definition)
    with_index.indexes[0].ClearField("id")
    site.sql("DROP INDEX Person.name")
    close_person(site)
    reopen_at_second_write(site, definition=with_index)
    site.sql("UPDATE Person SET age = 1 UPSERT WHERE name = 'Bob'")
    assert read_ages(site) == [30, 1, 30]


def reopen_at_second_write(site: ArchivedSite, definition: Database | None = None) -> None:
    set_time_and_user = site.cluster.log.before_apply
    step = {"database": NAME, "expected_definition": remove_counters(site.schema.definition), "definition": definition}
    write_count = 0

    def count_write(command) -> None:
        nonlocal write_count
        set_time_and_user(command)
        write_count += command.HasField("write")
        if command.HasField("write") and write_count == 2:
            site.replica.apply_ok(entries.command(replace_definition=step))

    site.cluster.log.before_apply = count_write


def test_stopped_undo_is_reported_until_it_is_finished_with_its_own_selection(site: ArchivedSite) -> None:
    interrupt_undo(site, "skip")
    assert list_remedies(site) == ["quiesce undo --finish --database people"]
    site.user = "migrator"
    site.sql(f"UPDATE {BOB} SET age = 5")
    site.user = "olga"
    finish(site)
    assert read_ages(site) == [30, 5, 30]
    assert site.schema.indexes["Person.name"].maintained
    assert not list_remedies(site)
    with pytest.raises(NoUnfinishedUndo):
        finish(site)


def test_undo_that_stopped_just_before_its_end_still_has_work(site: ArchivedSite) -> None:
    def kill_at_last_step(request: ReplaceDefinitionRequest) -> None:
        if not request.HasField("unfinished_undo"):
            raise KilledError

    drop = site.run("DROP INDEX Person.name")
    site.cluster.hooks["replace_definition"] = kill_at_last_step
    with pytest.raises(KilledError):
        site.undo(drop)
    del site.cluster.hooks["replace_definition"]
    assert changes_anything(site.undo(drop, dry_run=True).part)
    finish(site)
    assert not list_remedies(site)
    assert not changes_anything(site.undo(drop, dry_run=True).part)


def test_undo_of_other_schema_changes_waits_for_the_stopped_undo(site: ArchivedSite) -> None:
    name = interrupt_undo(site)
    other = site.run("CREATE CLASS Note")
    with pytest.raises(EarlierUndoUnfinished):
        site.undo(other, dry_run=True)
    site.undo([], since_name=name, user="migrator")
    assert not list_remedies(site)
    site.undo(other)


def test_abandoned_undo_reports_what_remains_and_can_still_be_repeated(site: ArchivedSite) -> None:
    name = interrupt_undo(site)
    plan = abandon(site, dry_run=True)
    assert "restore index Person.name" in plan.remaining_changes
    assert list_remedies(site)
    assert abandon(site) == plan
    assert not list_remedies(site)
    with pytest.raises(NoUnfinishedUndo):
        abandon(site)
    site.undo([], since_name=name, user="migrator")
    assert read_ages(site) == [30, 30, 30]


def test_promoted_standby_finishes_the_undo(site: ArchivedSite) -> None:
    interrupt_undo(site)
    site.fail_over()
    assert list_remedies(site)
    finish(site)
    assert read_ages(site) == [30, 30, 30]
    assert not list_remedies(site)


def test_recovered_and_replaced_databases_are_open(site: ArchivedSite) -> None:
    close_person(site)
    recover_whole(site.cluster, site.back_up(), replace=True)
    databases = site.cluster.databases
    assert len(databases) == 2
    assert not any(database.definition.HasField("unfinished_undo") for database in databases.values())


def test_statement_id_of_an_undo_needs_the_restore_right() -> None:
    assert needs_restore_right(WriteRequest(statement_id=derive_undo_id("recovery-1")))
    assert not needs_restore_right(WriteRequest(statement_id=generate_statement_id()))


def test_archived_marker_restores_at_level_6(tmp_path: Path) -> None:
    site = ArchivedSite(tmp_path, level=5)
    site.sql("CREATE CLASS Person")
    site.cluster.apply(entries.command(raise_level=ClusterLevel(level=6, version="test")))
    close_person(site)
    site.flush()
    [snapshot] = site.repository.list_snapshots(print)
    directory = tmp_path / "restored"
    restore_node(directory, site.repository, snapshot.snapshot_id, 1, "c2", {1: "127.0.0.1:1"}, until=site.position)
    site.replace_cluster(entries.Replica(directory))
    assert site.schema.definition.HasField("unfinished_undo")
    assert site.replica.state.store.state.level.level == 6
    site.close()


def test_undo_below_level_6_stores_no_marker(tmp_path: Path) -> None:
    site = ArchivedSite(tmp_path, level=5)
    site.sql("CREATE CLASS Person", "CREATE PROPERTY Person.name STRING", "CREATE INDEX Person.name NOTUNIQUE")
    site.sql("INSERT INTO Person SET age = 30")
    interrupt_undo(site)
    assert not site.schema.definition.HasField("unfinished_undo")


def test_finishing_reads_the_repository_of_the_undo_unless_it_names_another(site: ArchivedSite) -> None:
    def select_repository(name: str) -> str:
        request = RecoverRequest(database=NAME, repository=name, undo=UndoSelection(finish=True))
        site.cluster.run_with_client(lambda client: select_unfinished_undo(client, request))
        return request.repository

    interrupt_undo(site, repository="offsite")
    assert (select_repository(""), select_repository("mirror")) == ("offsite", "mirror")
