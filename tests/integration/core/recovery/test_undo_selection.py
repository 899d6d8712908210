"""Which statements the history and the undo see: across a promotion, and if a selected time contains undos."""

import pytest

from quiesce.errors import ArchiveGap, SchemaChangeNotUndone, UndoConflict, UndoInSelection, UnknownStatement
from quiesce.records import update
from quiesce.records.changes import format_statement_id
from quiesce.sql.writes import changes as sql_changes
from quiesce.v1.databases_pb2 import DropDatabaseRequest
from quiesce_node.offline import restore
from tests.support.core.archived_site import ArchivedSite, read_ages, read_documents, site
from tests.support.core.site import ADA, BOB, CY, NAME, limit_writes
from tests.support.nodes import entries

pytestmark = pytest.mark.extended

__all__ = ["site"]


def test_statement_interrupted_by_a_failover_is_undone(site: ArchivedSite, monkeypatch: pytest.MonkeyPatch) -> None:
    positions = []
    monkeypatch.setattr(sql_changes, "BATCH_RECORDS", 2)
    site.between_writes = lambda: positions.append(site.position)
    cut = site.run("UPDATE Person SET age = 0")
    lost = site.run(f"UPDATE {ADA} SET age = 1")
    site.fail_over(positions[0])
    assert read_ages(site) == [0, 0, 30]
    history = site.history()
    assert (history.statements[0].id, history.statements[0].updated, history.warnings) == (cut, 2, [])
    with pytest.raises(UnknownStatement):
        site.undo(lost)
    site.sql(f"UPDATE {CY} SET age = 0")
    site.undo(cut)
    assert read_ages(site) == [30, 30, 0]
    assert not site.undo(cut).records


def test_statement_order_is_kept_if_the_old_primary_has_higher_log_indexes(
    site: ArchivedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = read_documents(site)
    ids = [site.run(f"UPDATE {ADA} SET age = {age}") for age in range(10)]
    old_end = site.position
    monkeypatch.setattr(restore, "INDEX_STEP", -8)
    site.fail_over()
    ids.append(site.run(f"DELETE VERTEX {ADA}"))
    assert site.position < old_end
    assert [statement.id for statement in site.history(limit=2).statements] == [ids[-1], ids[-2]]
    site.undo(ids)
    assert read_documents(site) == before


def test_statement_with_writes_on_both_primaries_is_one_statement(site: ArchivedSite) -> None:
    site.write([update(ADA, {**site.read(ADA), "age": 0})], 7)
    site.fail_over()
    site.write([update(BOB, {**site.read(BOB), "age": 0})], 7)
    assert site.history().statements[0].updated == site.undo(7).records == 2


def test_missing_changes_after_a_promotion_refuse_the_undo(site: ArchivedSite) -> None:
    wrong = site.run("UPDATE Person SET age = 0")
    site.fail_over()
    site.sql(f"UPDATE {ADA} SET age = 1", f"UPDATE {ADA} SET age = 0")
    with pytest.raises(ArchiveGap, match="does not reach back to its promotion"):
        site.undo(wrong, flush=False)
    with pytest.raises(UndoConflict):
        site.undo(wrong)


def test_copy_without_the_last_files_of_the_old_primary_refuses_the_undo(site: ArchivedSite) -> None:
    wrong = site.run("UPDATE Person SET age = 0")
    site.flush()
    site.sql(f"UPDATE {ADA} SET age = 1", f"UPDATE {ADA} SET age = 0")
    old_archive = site.archive
    site.fail_over()
    site.repository.objects.delete(old_archive.format_name(2))
    for name, _ in old_archive.open_end_markers(0).list_names():
        site.repository.objects.delete(name)
    with pytest.raises(ArchiveGap, match="old primary's last change files"):
        site.undo(wrong)
    assert "old primary's last change files" in site.history().warnings[0]


def test_database_that_is_newer_than_the_promotion_needs_no_snapshot(site: ArchivedSite) -> None:
    site.fail_over()
    drop = site.run(lambda: site.replica.apply_ok(entries.command(drop_database=DropDatabaseRequest(name=NAME))))
    site.replica.apply_ok(entries.new_database())
    note = site.sql("CREATE CLASS Note", "INSERT INTO Note SET n = 1")
    site.undo(site.run("UPDATE Note SET n = 2"))
    assert site.read(note)["n"] == 1
    with pytest.raises(SchemaChangeNotUndone, match="as it was at the promotion"):
        site.undo(drop)


def test_selection_by_time_never_reverts_an_undo(site: ArchivedSite, monkeypatch: pytest.MonkeyPatch) -> None:
    before = read_documents(site)
    first = site.run("UPDATE Person SET age = 0")
    first_ms = site.time_ms
    site.sql(f"DELETE VERTEX {CY}")
    limit_writes(monkeypatch, 1)
    undo_id = site.undo([], user="ada", since_ms=first_ms).statement_id
    assert site.history().statements[0].description.startswith(f"undo of {format_statement_id(first)}, ")
    assert not site.undo([], user="ada", since_ms=first_ms).records
    # The last of these times has only a step of the undo that does not list its statements.
    for since_ms in (first_ms + 1, site.time_ms):
        with pytest.raises(UndoInSelection, match=format_statement_id(first)):
            site.undo([], user="ada", since_ms=since_ms)
    assert read_documents(site) == before
    assert site.undo(undo_id).records == 3


def test_statement_that_was_undone_together_with_others_stays_undone(site: ArchivedSite) -> None:
    ids = [site.run(f"UPDATE {ADA} SET age = {age}") for age in (1, 2)]
    site.undo(ids)
    assert not site.undo(ids[1], "overwrite").records


@pytest.mark.parametrize("old_undo_id", [0x835E109DCC6FFFFE, 0x835E109DCC6FFFFF])
def test_undo_in_an_older_archive_is_a_later_write(site: ArchivedSite, old_undo_id: int) -> None:
    wrong = site.run(f"UPDATE {ADA} SET age = 0")
    site.write([update(ADA, {**site.read(ADA), "age": 30})], old_undo_id)
    with pytest.raises(UndoConflict):
        site.undo(wrong)
    # Any writer can choose such an id, so it must not keep a selection by time from undoing the write.
    assert site.undo([], user="ada", since_ms=site.time_ms).records == 1
