"""The history, partial recoveries and undos keep OrientDB's security classes closed."""

from pathlib import Path

import pytest

from quiesce.errors import SecurityClassClosed, UndoConflict
from quiesce.records import RID
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce_core.recovery.history.reader import read_history
from tests.support.cluster.database import NAME
from tests.support.core.archived_site import ArchivedSite
from tests.support.core.security_classes import list_extra_statements

STAFF = RID(7, 0)
NOTE = RID(8, 0)


@pytest.fixture
def site(tmp_path: Path) -> ArchivedSite:
    site = ArchivedSite(tmp_path)
    site.sql("CREATE CLASS OUser", *list_extra_statements("open", "secret"))
    site.closes_security = True
    return site


@pytest.mark.parametrize("is_in_snapshot", [False, True])
def test_history_of_a_dropped_subclass_is_closed(site: ArchivedSite, *, is_in_snapshot: bool) -> None:
    if is_in_snapshot:
        site.back_up()
    site.sql("UPDATE Staff SET password = 'newer'", "DROP CLASS Staff UNSAFE")
    assert "newer" in str(site.history(STAFF))

    def read_as_reader(rid: RID) -> str:
        request = GetHistoryRequest(database=NAME, record=rid.to_proto())
        return str(read_history(site.open_history(), request, closes_security=True))

    with pytest.raises(SecurityClassClosed):
        read_as_reader(STAFF)
    assert "open" in read_as_reader(NOTE)


def test_partial_recovery_neither_shows_nor_changes_closed_records(site: ArchivedSite) -> None:
    point = site.back_up()
    site.sql("DELETE VERTEX Note", "DROP CLASS Staff UNSAFE")
    for part, options in (
        ("Staff", {}),
        ("V", {}),
        (STAFF, {}),
        ("Note", {"with_links": 1}),
        ("Note", {"where": "owner.password LIKE 's%'"}),
    ):
        with pytest.raises(SecurityClassClosed):
            site.recover(point, part, dry_run=True, **options)  # type: ignore[arg-type]
        assert site.changes == []
    assert site.recover(point, "Note").put_back == 1
    site.closes_security = False
    assert site.recover(point, "Staff").put_back == 1


def test_partial_recovery_follows_links_past_existing_users(site: ArchivedSite) -> None:
    point = site.back_up()
    site.sql("DELETE VERTEX Note")
    assert site.recover(point, "Note", with_links=2).put_back == 1
    assert site.recover(point, "Note", with_links=2, continues=True).put_back == 0


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE Staff SET password = 'newer'",
        f"CREATE EDGE E FROM {NOTE} TO {STAFF}",
        "DROP CLASS Staff UNSAFE",
        "ALTER CLASS Note SUPERCLASS +OUser",
    ],
)
def test_undo_of_a_change_to_security_classes_is_refused(site: ArchivedSite, statement: str) -> None:
    statement_id = site.run(statement)
    for dry_run in (True, False):
        with pytest.raises(SecurityClassClosed):
            site.undo(statement_id, dry_run=dry_run)
        assert site.changes == []
    site.closes_security = False
    assert site.undo(statement_id).statement_id


def test_undo_does_not_show_a_class_that_only_the_archive_has(site: ArchivedSite) -> None:
    site.sql("CREATE CLASS Guest EXTENDS OUser", "INSERT INTO Guest SET password = 'old'")
    statement_id = site.run("UPDATE Guest SET password = 'newer'")
    site.sql("DROP CLASS Guest")
    with pytest.raises(SecurityClassClosed):
        site.undo(statement_id, "skip", dry_run=True)


def test_undo_of_other_changes_works(site: ArchivedSite) -> None:
    ids = [site.run("UPDATE Note SET tag = 'wrong'"), site.run("DROP CLASS Note UNSAFE")]
    site.undo(ids)
    assert site.read(NOTE)["tag"] == "open"


def test_conflict_does_not_name_the_closed_record_that_has_a_key(site: ArchivedSite) -> None:
    site.sql("CREATE PROPERTY V.code STRING", "UPDATE Note SET code = 'a'", "UPDATE Staff SET code = 'b'")
    site.sql("CREATE INDEX V.code ON V (code) UNIQUE")
    statement_id = site.run("UPDATE Note SET code = 'c'")
    site.sql("UPDATE Staff SET code = 'a'")
    for closes_security, holder in ((True, "a record of a security class"), (False, STAFF)):
        site.closes_security = closes_security
        with pytest.raises(UndoConflict, match=f"{holder} has the same key"):
            site.undo(statement_id)
