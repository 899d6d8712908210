"""At a point in the archive, each DICTIONARY key has the owner that it had in the cluster, or none."""

import random
from contextlib import closing, suppress
from pathlib import Path

import pytest

from quiesce.errors import QuiesceError
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.snapshots.targets import resolve_target
from quiesce_node.offline.restore import restore_node
from quiesce_node.store import SnapshotReader, keys
from quiesce_node.store.engine import INDEXES
from quiesce_node.worker.walk import compute_store_content_id
from tests.support.core.archived_site import ArchivedSite
from tests.support.core.site import NAME, recover_whole
from tests.support.nodes import entries
from tests.support.nodes.entries import Replica
from tests.support.nodes.restored import new_replica, restore_replica

pytestmark = pytest.mark.extended

# In the order of their record clusters.
CLASSES = ("Loose", "Item", "Toy", "Tool")
LEAVE = "ALTER CLASS Toy SUPERCLASS -Item"
SCHEMA_CHANGES = {
    "the owner is dropped": ["DROP CLASS Toy"],
    "a lower id joins the index": ["ALTER CLASS Loose SUPERCLASS +Item"],
    "the owner leaves and returns": [LEAVE, "ALTER CLASS Toy SUPERCLASS +Item"],
    "the former owner changes outside the index": [LEAVE, "UPDATE Toy SET code = 'd'"],
    "an owner in the snapshot is deleted": ["DELETE FROM Item WHERE is_last = true"],
}


def fill(site: ArchivedSite) -> None:
    """Toy has the highest id for keys `a` and `b`, but not for `c`. An Item has written `b` last."""
    site.sql(
        "CREATE CLASS Loose",
        "CREATE CLASS Item",
        "CREATE CLASS Toy EXTENDS Item",
        "CREATE CLASS Tool EXTENDS Item",
        "CREATE PROPERTY Item.code STRING",
        "CREATE INDEX Item.code DICTIONARY",
        *(f"INSERT INTO {name} (code) VALUES ('a'), ('b'), ('c')" for name in ("Loose", "Item", "Toy")),
        "INSERT INTO Tool SET code = 'c'",
        "INSERT INTO Item SET code = 'b', is_last = true",
    )


def start_build(site: ArchivedSite) -> list[Command]:
    """Create the index again. Return the steps of its build: one for each key, and the end."""
    site.sql("DROP INDEX Item.code")
    site.replica.apply_ok(entries.alter_in_steps(entries.new_index("Item", "code", kind="DICTIONARY")))
    return entries.sort_index(site.replica.state.store)


def read_owners(replica: Replica, database: str = NAME) -> dict[bytes, bytes]:
    store = replica.state.store
    rows = store.engine.scan(INDEXES, *keys.get_database_range(store.state.databases[database].id))
    return {key[keys.INDEX.size :]: rid for key, rid in rows}


def assert_owners_come_back(site: ArchivedSite, directory: Path, *, base: RecoveryPoint | None = None) -> None:
    """Restore and recover the end of the archive, from `base` or from the snapshot that Quiesce chooses."""
    site.flush()
    until = site.position
    owners = read_owners(site.replica)
    if base is None:
        point = resolve_target(site.repository, RecoveryTarget(position=until.to_message()))
        snapshot = site.repository.read_manifest(point.snapshot_id)
    else:
        snapshot = base.snapshot

    restore_node(directory / "new", site.repository, snapshot.snapshot_id, 1, "c2", {1: "127.0.0.1:1"}, until=until)
    restored = new_replica(directory / "new")
    with closing(restored.state):
        assert read_owners(restored) == owners
    recover_whole(site.cluster, RecoveryPoint(site.repository, snapshot, until=until), target_database="copy")
    assert read_owners(site.replica, "copy") == owners


@pytest.mark.promise("P17")
@pytest.mark.parametrize("level", [5, pytest.param(6, marks=pytest.mark.long)])
@pytest.mark.parametrize("statements", SCHEMA_CHANGES.values(), ids=SCHEMA_CHANGES)
def test_restore_and_recovery_keep_the_owners(tmp_path: Path, statements: list[str], level: int) -> None:
    site = ArchivedSite(tmp_path, level)
    fill(site)
    base = site.back_up()
    owners_before = read_owners(site.replica)
    site.sql(*statements)
    assert read_owners(site.replica) != owners_before
    assert_owners_come_back(site, tmp_path, base=base)


@pytest.mark.promise("P17")
@pytest.mark.parametrize("level", [5, 6])
def test_snapshot_during_a_build_keeps_the_owners(tmp_path: Path, level: int) -> None:
    site = ArchivedSite(tmp_path, level)
    fill(site)
    first_step, *later_steps = start_build(site)
    site.replica.apply_ok(first_step)
    # Key `a` loses its owner, and a lower id takes `b` before the build reaches it.
    site.sql("DELETE FROM Toy WHERE code = 'a'", "INSERT INTO Item SET code = 'b'")
    base = site.back_up()
    site.replica.apply_ok(*later_steps)
    # Below level 6, a snapshot has the format of 0.7.0, so the restore must start from an earlier one.
    assert_owners_come_back(site, tmp_path, base=base if level == 6 else None)

    # A drill compares the content id of a restored snapshot, which has no such index, with the manifest.
    restored = restore_replica(tmp_path / "alone", site.repository, base.snapshot.snapshot_id)
    with closing(restored.state):
        assert compute_store_content_id(SnapshotReader(restored.state.store.engine)) == base.snapshot.content_id


def test_standby_keeps_the_owners(tmp_path: Path) -> None:
    site = ArchivedSite(tmp_path)
    fill(site)
    site.back_up()
    site.sql("DROP CLASS Toy")
    owners = read_owners(site.replica)
    site.fail_over()
    assert read_owners(site.replica) == owners


def draw_statement(rng: random.Random) -> str:
    name = rng.choice(CLASSES)
    subclass = rng.choice(("Loose", "Toy", "Tool"))
    old_code, new_code = rng.choices("abcde", k=2)
    return rng.choice(
        (
            *[f"INSERT INTO {name} SET code = '{new_code}'"] * 3,
            f"UPDATE {name} SET code = '{new_code}' WHERE code = '{old_code}' LIMIT 1",
            f"DELETE FROM {name} WHERE code = '{old_code}' LIMIT 1",
            *[f"ALTER CLASS {subclass} SUPERCLASS {rng.choice('+-')}Item"] * 3,
            f"DROP CLASS {subclass}",
            f"CREATE CLASS {subclass} EXTENDS Item",
            f"TRUNCATE CLASS {subclass}",
        )
    )


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.long] * (seed > 1)) for seed in range(40)])
def test_random_history_keeps_the_owners(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    site = ArchivedSite(tmp_path, level=5 + seed % 2)
    fill(site)
    site.back_up()
    steps = []
    for _ in range(30):
        draw = rng.random()
        if draw < 0.05:
            steps = start_build(site)
        elif draw < 0.2 and steps:
            site.replica.apply_ok(steps.pop(0))
        elif 0.2 <= draw < 0.27:
            site.sql("INSERT INTO V SET note = 'each snapshot needs its own position'")
            site.back_up()
        else:
            # The class may be missing, or already be in the requested state.
            with suppress(QuiesceError):
                site.sql(draw_statement(rng))
    site.replica.apply_ok(*steps)
    site.sql("INSERT INTO V SET note = 'the end'")
    assert_owners_come_back(site, tmp_path)
