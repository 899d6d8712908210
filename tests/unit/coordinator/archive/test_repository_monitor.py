"""Snapshots that disappear from a repository: a real directory, and the cluster in one process."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dev.harness.archives import publish_empty_snapshot
from quiesce.errors import AmbiguousLabel, RepositoryMissing
from quiesce.text import clock_ms
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_coordinator.upkeep.queue import WorkQueue
from quiesce_coordinator.upkeep.repository_monitor import CHECK_INTERVAL_S, RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import open_repository
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_core.repository.maintenance.damage import repair_repository, report_damage
from quiesce_core.repository.maintenance.garbage import ABANDONED_MS, collect_garbage
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.snapshots.names import find_snapshot_id
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import decode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import make_context, make_draft, make_monitor
from tests.support.coordinator.specs import make_spec
from tests.support.nodes.snapshots import build_sample_store, take_snapshot, take_snapshot_with_delta
from tests.support.repository.contents import overwrite_object

START = 1_795_000_000_000


async def count_missing(monitor: RepositoryMonitor) -> dict[str, int]:
    return {name: len(inventory.missing) for name, inventory in (await monitor.load_inventories()).items()}


@pytest.fixture
def place(tmp_path: Path) -> str:
    """A repository with the snapshots s1 to s4."""
    place = str(tmp_path / "backups")
    repository = open_repository(place, create=True)
    for number in range(1, 5):
        repository.publish_manifest(decode_manifest(make_draft(place, f"s{number}", 2, 5)))
    return place


def test_missing_snapshot_is_reported_until_restored_or_force_deleted(place: str, tmp_path: Path) -> None:
    now = [START]
    cluster = InProcessCluster()
    copy = open_repository(str(shutil.copytree(place, tmp_path / "copy")))
    repository = open_repository(place)
    names = {"default": place, "unused": str(tmp_path / "unused")}
    watch = make_monitor(
        cluster, Repositories(cluster.async_client, names, list_authority_fingerprints=list), lambda: now[0]
    )

    def reported() -> list[str]:
        return [one.id for one in watch.list_missing(place, repository.list_snapshot_ids())]

    async def check() -> None:
        await watch.check_repository(place)
        assert reported() == []
        # Another process deletes s1 with Quiesce. The file of another snapshot is removed without it.
        remove_snapshot(repository, "s1", lambda _: None, now_ms=START)
        for gone in ("s2", "s3"):
            repository.objects.delete(storage.format_manifest_name(gone))
        await watch.check_repository(place)
        assert reported() == ["s2", "s3"]
        now[0] += 2 * ABANDONED_MS
        collect_garbage(repository, now[0])
        await watch.check_repository(place)
        # Another coordinator learns it from the cluster.
        other = make_monitor(
            cluster, Repositories(cluster.async_client, names, list_authority_fingerprints=list), lambda: now[0]
        )
        assert await count_missing(other) == {"default": 2, "unused": 0}
        assert "since 2026-11-18" in other.list_missing(place, ())[0].damage
        copy_snapshot(copy, repository, copy.read_manifest("s2"))
        assert reported() == ["s3"]
        remove_snapshot(repository, "s3", lambda _: None, now_ms=now[0])
        await watch.check_repository(place)
        assert await count_missing(other) == {"default": 0, "unused": 0}
        # A new repository in the same place has nothing to miss.
        shutil.rmtree(place)
        with pytest.raises(RepositoryMissing):
            await watch.check_repository(place)
        await Repositories(cluster.async_client, names, list_authority_fingerprints=list).known.store_protection(
            place, open_repository(place, create=True).protection, accept=True
        )
        await watch.check_repository(place)
        assert reported() == []

    asyncio.run(check())


async def test_last_snapshot_of_a_policy_is_lost_also_after_a_deletion(place: str) -> None:
    cluster = InProcessCluster()
    for snapshot_id, repository in (("s4", ""), ("elsewhere", "offsite"), ("", "")):
        spec = make_spec(name=f"p{snapshot_id}", every_ms=60_000, repository=repository)
        await PolicyStore(cluster.async_client).put(
            None, replace(BackupPolicy.from_spec(spec, 1), last_snapshot_id=snapshot_id)
        )
    watch = make_monitor(
        cluster, Repositories(cluster.async_client, {"default": place}, list_authority_fingerprints=list), lambda: START
    )
    for deleted_id, lost_ids in (("s3", set()), ("s4", {"s4"})):
        remove_snapshot(open_repository(place), deleted_id, lambda _: None, now_ms=START)
        await watch.check_repository(place)
        assert {*(await watch.load_inventories())["default"].lost} == lost_ids


@pytest.mark.promise("P32")
async def test_repeated_label_outlives_a_damaged_manifest(place: str) -> None:
    """Version 0.7.0 wrote no records of labels."""
    cluster = InProcessCluster()
    repository = open_repository(place)
    for index in (1, 2):
        publish_empty_snapshot(repository, "shop", index, label="before")
    repositories = Repositories(cluster.async_client, {"default": place}, list_authority_fingerprints=list)
    await make_monitor(cluster, repositories, lambda: START).check_repository(place)
    repository.objects.replace(storage.format_manifest_name("shop-1"), b"damaged")
    remove_snapshot(repository, "shop-1", lambda _: None, now_ms=START)
    with pytest.raises(AmbiguousLabel):
        find_snapshot_id(repository, "before")


async def test_forged_tombstone_does_not_hide_missing_snapshot(place: str) -> None:
    cluster = InProcessCluster()
    objects = open_repository(place).objects
    watch = make_monitor(
        cluster, Repositories(cluster.async_client, {"default": place}, list_authority_fingerprints=list), lambda: START
    )
    await watch.check_repository(place)
    objects.delete(storage.format_manifest_name("s4"))
    objects.put_if_absent(f"{storage.TOMBSTONES}/s4.0123456789abcdef.json", b"forged")
    await watch.check_repository(place)
    assert await count_missing(watch) == {"default": 1}


@pytest.mark.parametrize(("finder", "damage"), [("backup", "flipped"), ("backup", "missing"), ("check", "missing")])
async def test_damaged_snapshot_counts_until_it_is_repaired_or_deleted(
    tmp_path: Path, finder: str, damage: str
) -> None:
    cluster = InProcessCluster()
    location = str(tmp_path / "backups")
    store = build_sample_store(pages=1, per_page=3)
    repository = open_repository(location, create=True)
    watch = make_monitor(
        cluster,
        Repositories(cluster.async_client, {"default": location}, list_authority_fingerprints=list),
        lambda: START,
    )

    async def count_damaged() -> int:
        await watch.check_repository(location)
        return (await watch.load_inventories())["default"].damaged

    manifest = take_snapshot_with_delta(store, repository, "s1")
    copy = open_repository(str(shutil.copytree(location, tmp_path / "copy")))
    [signature] = (row.stored_frames[-1] for row in repository.read_table(manifest).rows if row.base)
    name = storage.format_pack_name(manifest.packs[signature.pack].digest)
    data = bytearray(repository.objects.get(name))
    data[signature.offset + signature.stored_length // 2] ^= 1
    overwrite_object(repository, name, None if damage == "missing" else bytes(data))
    assert await count_damaged() == (damage == "missing")
    if finder == "backup":
        store.put(1, 3, 0, b"{}")
        take_snapshot(store, repository, "s2")
        assert await count_damaged() == 1
    report_damage(repository, 0, START)
    assert await count_damaged() == 1, "a check that reads no other data must keep the note"
    if finder == "backup":
        remove_snapshot(repository, "s1", lambda _: None, now_ms=START)
    else:
        repair_repository(repository, copy, 0, START)
    assert await count_damaged() == 0


@pytest.mark.extended
async def test_failed_check_is_recorded_until_the_next_one_succeeds(place: str, tmp_path: Path) -> None:
    cluster = InProcessCluster()
    names = {"default": place, "unused": str(tmp_path / "unused")}
    context = make_context(
        cluster, Repositories(cluster.async_client, names, list_authority_fingerprints=list), clock_ms
    )
    queue = WorkQueue(context)
    running = asyncio.create_task(queue.run([RepositoryMonitor(context, queue, AsyncMock(), Throttle(0), 0).plan]))
    await asyncio.sleep(1)
    shutil.move(place, tmp_path / "away")
    await asyncio.sleep(CHECK_INTERVAL_S)
    assert [key for key, _ in (await queue.load_results()).failed] == [WorkKey(WorkKind.CHECK, place)]
    shutil.move(tmp_path / "away", place)
    await asyncio.sleep(30)
    assert not (await queue.load_results()).failed
    running.cancel()
    await asyncio.wait([running])
