"""At a point in the archive, each DICTIONARY key has the owner that it had in the cluster, or none."""

from contextlib import closing
from pathlib import Path

import pytest

from quiesce.errors import ChangeTooLarge
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_node.offline.restore import restore_node
from quiesce_node.state import change_log
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES
from tests.support.core.archived_site import ArchivedSite
from tests.support.core.site import NAME, recover_whole
from tests.support.nodes.changes import read_changes
from tests.support.nodes.entries import Replica
from tests.support.nodes.restored import new_replica

pytestmark = pytest.mark.extended

SCHEMA_CHANGES = {
    "the owner is dropped": ["DROP CLASS Toy"],
    "the owner leaves the index": ["ALTER CLASS Toy SUPERCLASS -Item"],
    "a lower id joins the index": ["ALTER CLASS Loose SUPERCLASS +Item"],
    "the owner leaves and returns": ["ALTER CLASS Toy SUPERCLASS -Item", "ALTER CLASS Toy SUPERCLASS +Item"],
    "an owner in the snapshot is deleted": ["DELETE FROM Item WHERE is_last = true"],
}


def fill(site: ArchivedSite) -> RecoveryPoint:
    """Key `a` belongs to the highest id, and key `b` to a lower one."""
    site.sql(
        "CREATE CLASS Loose",
        "CREATE CLASS Item",
        "CREATE CLASS Toy EXTENDS Item",
        "CREATE PROPERTY Item.code STRING",
        "CREATE INDEX Item.code DICTIONARY",
        *(f"INSERT INTO {name} (code) VALUES ('a'), ('b')" for name in ("Loose", "Item", "Toy")),
        "INSERT INTO Item SET code = 'b', is_last = true",
    )
    return site.back_up()


def read_owners(replica: Replica, database: str = NAME) -> dict[bytes, bytes]:
    store = replica.state.store
    rows = store.engine.scan(INDEXES, *keys.get_database_range(store.state.databases[database].id))
    return {key[keys.INDEX.size :]: rid for key, rid in rows}


@pytest.mark.promise("P17")
@pytest.mark.parametrize("statements", SCHEMA_CHANGES.values(), ids=SCHEMA_CHANGES)
def test_restore_and_recovery_keep_the_owners(tmp_path: Path, statements: list[str]) -> None:
    site = ArchivedSite(tmp_path)
    snapshot = fill(site).snapshot
    owners_before = read_owners(site.replica)
    site.sql(*statements)
    site.flush()
    until = site.position
    owners = read_owners(site.replica)
    assert owners != owners_before

    recover_whole(site.cluster, RecoveryPoint(site.repository, snapshot, until=until), target_database="copy")
    assert read_owners(site.replica, "copy") == owners
    restore_node(tmp_path / "new", site.repository, snapshot.snapshot_id, 1, "c2", {1: "127.0.0.1:1"}, until=until)
    restored = new_replica(tmp_path / "new")
    with closing(restored.state):
        assert read_owners(restored) == owners


@pytest.mark.parametrize("statement", ["DROP CLASS Toy", "ALTER CLASS Loose SUPERCLASS +Item"])
def test_remedy_for_too_many_moved_keys_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, statement: str) -> None:
    site = ArchivedSite(tmp_path)
    fill(site)
    monkeypatch.setattr(change_log, "CHANGE_KEYS_BYTES", 1)
    with pytest.raises(ChangeTooLarge, match="drop the DICTIONARY indexes of those superclasses first"):
        site.sql(statement)
    site.sql("DROP INDEX Item.code", statement, "CREATE INDEX Item.code DICTIONARY")
    assert len(read_owners(site.replica)) == 2


def test_standby_keeps_the_owners(tmp_path: Path) -> None:
    site = ArchivedSite(tmp_path)
    fill(site)
    site.sql("DROP CLASS Toy")
    owners = read_owners(site.replica)
    site.fail_over()
    assert read_owners(site.replica) == owners


def test_held_level_logs_what_older_replicas_log(tmp_path: Path) -> None:
    site = ArchivedSite(tmp_path, level=5)
    snapshot = fill(site).snapshot
    before = site.position
    site.sql("DROP CLASS Toy")
    [change] = read_changes(site.replica.state.store, before)
    assert not change.key_owners
    site.flush()
    point = RecoveryPoint(site.repository, snapshot, until=site.position)
    assert recover_whole(site.cluster, point, target_database="copy").records == 5
