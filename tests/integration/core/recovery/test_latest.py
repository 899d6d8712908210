"""`recover latest` is refused if it would lose archived writes, and the suggested recovery point keeps them."""

import re
import shlex
from typing import Any

import pytest

from quiesce.client.coordinator.recoveries import format_recovery_options
from quiesce.errors import LatestLosesWrites, RecordsConflict
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.v1.recovery_job_pb2 import RecoverRequest, RecoveryReport
from quiesce_core.recovery.part import recover_part
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.coverage import summarize_full_groups
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.snapshot.lineage import Lineage
from tests.support.core.archived_site import ArchivedSite, site
from tests.support.core.site import ADA, BOB, CY, NAME, recover_whole
from tests.support.nodes.changes import trim

pytestmark = pytest.mark.extended

__all__ = ["site"]

ITEMS = {"selection": {"classes": ["Item"]}}
OVERWRITE = {"on_conflict": "ON_CONFLICT_OVERWRITE"}


@pytest.fixture
def latest(site: ArchivedSite) -> RecoveryPoint:
    """A snapshot with two items."""
    site.sql("CREATE CLASS Item", "INSERT INTO Item (price) VALUES (1), (5)")
    return site.back_up()


def recover(site: ArchivedSite, point: RecoveryPoint, **fields: Any) -> RecoveryReport:
    if "selection" not in fields:
        return recover_whole(site.cluster, point, protects_later_writes=True, **fields)
    request = RecoverRequest(**{"database": NAME, "protects_later_writes": not point.has_changes, **fields})
    return site.run_engine(recover_part, point, request)


def refuse(site: ArchivedSite, point: RecoveryPoint, **fields: Any) -> LatestLosesWrites:
    before = site.position
    with pytest.raises(LatestLosesWrites) as refusal:
        recover(site, point, **fields)
    assert site.position == before
    return refusal.value.with_fields(options=format_recovery_options(RecoverRequest(database=NAME, **fields)))


def find_suspect(site: ArchivedSite, point: RecoveryPoint, **fields: Any) -> int:
    return int(refuse(site, point, **fields).fields["statement"], 16)


def list_commands(error: LatestLosesWrites) -> list[list[str]]:
    return [shlex.split(command) for command in re.findall(r"`quiesce recover ([^`]+)`", error.message())]


@pytest.mark.parametrize("archived", ["all", "some", "none"])
def test_dropped_class_with_later_inserts(site: ArchivedSite, latest: RecoveryPoint, archived: str) -> None:
    site.sql("INSERT INTO Item (price) VALUES (6), (7), (8)")
    if archived == "some":
        site.flush()
    before = site.position
    drop = site.run("DROP CLASS Item")
    if archived == "all":
        site.flush()
    options = ["--database", NAME, "--class", "Item"]
    assert list_commands(refuse(site, latest, **ITEMS)) == [
        ["--before", format_statement_id(drop), *options],
        [latest.snapshot.snapshot_id, *options],
    ]
    site.flush()
    assert recover(site, RecoveryPoint(site.repository, latest.snapshot, until=before), **ITEMS).records == 5


def test_writes_that_are_not_lost_are_no_reason(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.sql("INSERT INTO Item SET price = 9", "UPDATE Item SET price = 2 WHERE price = 1")
    site.sql("DELETE FROM Item WHERE price = 5", f"UPDATE {CY} SET age = 1", f"DELETE VERTEX {CY}")
    with pytest.raises(RecordsConflict):
        recover(site, latest, **ITEMS)
    assert recover(site, latest, **ITEMS, on_conflict="ON_CONFLICT_SKIP").records == 1


def test_recovery_can_be_repeated_after_another_drop(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.undo(site.run("DELETE FROM Item"))
    for _ in range(2):
        site.sql("DROP CLASS Item")
        assert recover(site, latest, **ITEMS).records == 2


def test_corrected_mistake_is_forgotten(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.sql("INSERT INTO Item (price) VALUES (6), (7), (8)")
    site.undo(site.run("DELETE FROM Item WHERE price > 5"))
    assert recover(site, latest, **ITEMS).records == 0
    wrong = site.run("DELETE FROM Item WHERE price = 8")
    assert find_suspect(site, latest, **ITEMS) == wrong


def test_overwrite_suggests_the_largest_update(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.sql("UPDATE Item SET price = 2 WHERE price = 1")
    wrong = site.run("UPDATE Item SET price = 0")
    site.sql("UPDATE Item SET stock = 1 LIMIT 1", "INSERT INTO Item (price) VALUES (6), (7), (8)")
    assert find_suspect(site, latest, **ITEMS, **OVERWRITE) == wrong
    assert find_suspect(site, latest, replace=True) == wrong
    assert recover(site, latest, **ITEMS, **OVERWRITE, protects_later_writes=False).records == 2
    assert recover(site, latest, **ITEMS, **OVERWRITE).records == 0


def test_new_subclass_is_found_in_a_summary(
    site: ArchivedSite, latest: RecoveryPoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive_format, "GROUP_FILES", 2)
    statements = []
    for text in ("CREATE CLASS Toy EXTENDS Item", "INSERT INTO Toy SET price = 3", "DROP CLASS Toy", "DROP CLASS Item"):
        statements.append(site.run(text))
        site.flush()
    assert summarize_full_groups(site.archive)
    assert find_suspect(site, latest, **ITEMS) == statements[2]


def test_condition_applies_to_later_versions(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.sql("INSERT INTO Item SET price = 2", "UPDATE Item SET price = 3 WHERE price = 1")
    site.flush()
    wrong = site.run("DELETE FROM Item")
    for where in ("price = 1", "price = 2", "price = 3"):
        assert find_suspect(site, latest, selection={"classes": ["Item"], "where": where}) == wrong
    assert recover(site, latest, selection={"classes": ["Item"], "where": "price > 3"}).records == 1


def test_deleted_neighbour_is_no_write_but_a_new_edge_is(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.sql(f"DELETE VERTEX {ADA}", f"DELETE VERTEX {BOB}")
    assert recover(site, latest, replace=True, dry_run=True)
    assert recover(site, latest, selection={"classes": ["Person"]}).part.put_back == 3
    site.sql(f"CREATE EDGE Knows FROM {CY} TO {BOB}")
    assert recover(site, latest, selection={"records": [BOB.to_proto()]}, **OVERWRITE).records == 0
    wrong = site.run(f"DELETE VERTEX {CY}")
    assert find_suspect(site, latest, selection={"records": [CY.to_proto()]}) == wrong


def test_dropped_database(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.cluster.drop_database(NAME)
    assert recover(site, latest).records == 6
    assert recover(site, latest, replace=True).records == 6
    site.sql("UPDATE Person SET age = 1", "DELETE VERTEX Person", "INSERT INTO Item SET price = 9")
    drop = site.run(lambda: site.cluster.drop_database(NAME))
    assert find_suspect(site, latest) == drop


def test_deletion_in_a_gap_suggests_the_last_archived_state(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.sql("INSERT INTO Item SET price = 9")
    site.flush()
    site.sql("DELETE FROM Item")
    site.flush(gap="the bucket was unreachable")
    snapshot_id, option, position, *_ = list_commands(refuse(site, latest, **ITEMS))[0]
    assert (snapshot_id, option) == (latest.snapshot.snapshot_id, "--at")
    point = RecoveryPoint(site.repository, latest.snapshot, until=ChangePosition.parse(position))
    assert recover(site, point, **ITEMS).records == 3


def test_trimmed_changes_in_a_gap_are_no_proof(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.sql("INSERT INTO Item SET price = 9", "DELETE FROM Item WHERE price = 9")
    site.flush(gap="the bucket was unreachable")
    site.replica.apply_ok(trim(site.position))
    for fields in (ITEMS, {"replace": True}):
        assert "cannot be checked" in refuse(site, latest, **fields).message()


def test_promoted_standby_without_a_snapshot(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.sql("INSERT INTO Item SET price = 9", f"UPDATE {CY} SET age = 1")
    deletion = site.run(f"DELETE VERTEX {CY}")
    site.fail_over()
    lineage = Lineage("c1", "c1").derive_descendant("c2", 0)
    site.cluster.lineage = lineage.advance_ancestor(site.replica.state.store.state.replication)
    drop = format_statement_id(site.run("DROP CLASS Item"))
    assert f"`quiesce undo {drop}`" in refuse(site, latest, **ITEMS).message()
    commands = list_commands(refuse(site, latest, selection={"classes": ["Person"]}))
    assert commands[0][:2] == ["--before", format_statement_id(deletion)]


def lose_changes(site: ArchivedSite, how: str) -> None:
    """Make the changes since the last flush unreadable."""
    if how != "trimmed":
        site.flush(gap="the bucket was unreachable" if how == "gap" else "")
    if how == "damaged":
        number = site.archive.find_last_number()
        site.repository.objects.replace(site.archive.format_name(number), b"damaged")
    site.replica.apply_ok(trim(site.position))


@pytest.mark.parametrize("how", ["gap", "damaged", "trimmed"])
def test_unreadable_changes_count_only_if_the_selection_may_be_affected(
    site: ArchivedSite, latest: RecoveryPoint, how: str
) -> None:
    site.flush()
    site.cluster.run_with_client(lambda client: client.raw.create_database("other"))
    lose_changes(site, how)
    site.sql("DELETE FROM Item WHERE price = 1", f"DELETE VERTEX {ADA}", f"DELETE VERTEX {BOB}")
    assert recover(site, latest, replace=True, dry_run=True)
    assert recover(site, latest, **ITEMS, **OVERWRITE, dry_run=True).records == 1
    # A drop does not record whether the records were still those of the snapshot.
    site.sql("DROP CLASS Item")
    assert "cannot be checked" in refuse(site, latest, **ITEMS).message()
    assert recover(site, latest, selection={"classes": ["Person"]}).part.put_back == 3


@pytest.mark.parametrize(
    ("unread", "later"),
    [
        (["UPDATE Item SET price = 2"], ["DELETE FROM Item"]),
        (["UPDATE Item SET price = 2"], []),
        (["INSERT INTO Item SET price = 2"], ["DELETE FROM Item WHERE price = 2"]),
        (["CREATE CLASS Toy EXTENDS Item", "INSERT INTO Toy SET price = 3", "DROP CLASS Toy"], []),
        (["CREATE CLASS Toy EXTENDS Item", "INSERT INTO Toy SET price = 3", "DROP CLASS Toy"], ["CREATE CLASS Log"]),
    ],
)
def test_unreadable_writes_are_found(
    site: ArchivedSite, latest: RecoveryPoint, unread: list[str], later: list[str]
) -> None:
    site.flush()
    site.sql(*unread)
    lose_changes(site, "gap")
    site.sql(*later)
    refuse(site, latest, **ITEMS, **OVERWRITE)
    refuse(site, latest, replace=True)


def test_drop_before_a_gap_is_proof(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.sql("DROP CLASS Item")
    site.flush()
    site.sql(f"UPDATE {CY} SET age = 1")
    lose_changes(site, "gap")
    assert recover(site, latest, **ITEMS).records == 2


def test_change_log_replaces_a_damaged_file(site: ArchivedSite, latest: RecoveryPoint) -> None:
    for _ in range(3):
        site.sql("INSERT INTO Item SET price = 9")
        site.flush()
    site.repository.objects.replace(site.archive.format_name(2), b"damaged")
    assert recover(site, latest, **ITEMS).records == 0
    site.sql("DELETE FROM Item WHERE price = 9")
    assert "is now deleted" in refuse(site, latest, **ITEMS).message()


def test_promoted_standby_reads_its_own_archive(site: ArchivedSite, latest: RecoveryPoint) -> None:
    site.fail_over()
    lineage = Lineage("c1", "c1").derive_descendant("c2", 0)
    site.cluster.lineage = lineage.advance_ancestor(site.replica.state.store.state.replication)
    site.sql("INSERT INTO Item SET price = 9")
    drop = site.run("DROP CLASS Item")
    site.flush()
    site.replica.apply_ok(trim(site.position))
    assert find_suspect(site, latest, **ITEMS) == drop
    assert recover(site, latest, selection={"classes": ["Person"]}).records == 0
