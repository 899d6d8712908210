"""An undo keeps a later write that assigned the same value, where the archive shows it."""

import pytest

from quiesce.errors import UndoConflict
from quiesce.records import update
from quiesce.records.changes import format_statement_id
from quiesce.sql.writes import changes as sql_changes
from tests.support.core.archived_site import site
from tests.support.core.site import ADA, BOB, CY

pytestmark = pytest.mark.extended

__all__ = ["site"]


def read_locks(site):
    return [site.read(rid).get("locked") for rid in (ADA, BOB, CY)]


@pytest.mark.parametrize("is_archived", [True, False])
def test_account_that_was_locked_again_on_purpose_stays_locked(site, is_archived):
    wrong = site.run("UPDATE Person SET locked = true")
    site.flush()
    later = site.run(f"UPDATE {BOB} SET locked = true")
    writer = f"statement {format_statement_id(later)}" if is_archived else "a later write"
    with pytest.raises(UndoConflict, match=f"{BOB}: {writer} wrote it unchanged, and may have meant to set `locked`"):
        site.undo(wrong, flush=is_archived)
    site.undo(wrong, "skip", flush=is_archived)
    assert read_locks(site) == [None, True, None]
    site.undo(wrong, "overwrite") if is_archived else site.undo([wrong, later])
    assert read_locks(site) == [None, None, None]


@pytest.mark.parametrize("batch_records", [1, 500])
def test_other_records_of_a_statement_show_what_it_assigned(site, monkeypatch, batch_records):
    monkeypatch.setattr(sql_changes, "BATCH_RECORDS", batch_records)
    wrong = site.run(f"UPDATE [{ADA}, {BOB}] SET locked = true")
    site.sql(f"UPDATE {ADA} SET age = 31", "UPDATE Person SET age = 31", f"CREATE EDGE Knows FROM {ADA} TO {CY}")
    assert site.undo(wrong, dry_run=True).part.reverted == 2

    later = site.run("UPDATE Person SET locked = true")
    assert site.undo(wrong, "skip").part.skipped == 2
    site.undo(later)
    site.undo(wrong)
    assert read_locks(site) == [None, None, None]


def test_transaction_that_changes_another_record_does_not_hide_the_same_value(site):
    wrong = site.run("UPDATE Person SET locked = true")
    site.write([update(BOB, {**site.read(BOB)}), update(CY, {**site.read(CY), "age": 31})])
    site.undo(wrong, "skip")
    assert read_locks(site) == [None, True, None]


def test_created_record_that_was_saved_again_is_not_deleted(site):
    wrong = site.run("CREATE VERTEX Person SET name = 'Di'")
    site.sql("UPDATE Person SET name = 'Di' WHERE name = 'Di'")
    with pytest.raises(UndoConflict, match="wrote it unchanged"):
        site.undo(wrong)
