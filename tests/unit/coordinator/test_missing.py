"""Snapshots that disappear from a repository: a real directory, and the coordinator's documents in memory."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from coordinator.known_repositories import KnownRepositories
from coordinator.missing import MissingSnapshots
from quiesce.repository import open_repository, storage
from quiesce.repository.copying import copy_snapshot
from quiesce.repository.garbage import ABANDONED_MS, collect
from quiesce.repository.removal import remove_snapshot
from quiesce.snapshot import decode_manifest
from tests.unit.coordinator.fakes import FakeCluster, draft

START = 1_795_000_000_000


@pytest.fixture
def place(tmp_path: Path) -> str:
    """A repository with the snapshots s1 to s4."""
    place = str(tmp_path / "backups")
    repository = open_repository(place, create=True)
    for number in range(1, 5):
        repository.publish_manifest(decode_manifest(draft(place, f"s{number}", 2, 5)))
    return place


def test_a_snapshot_that_nobody_deleted_is_reported_until_it_is_back_or_given_up(place: str, tmp_path: Path) -> None:
    now = [START]
    cluster, copy = FakeCluster(), open_repository(str(shutil.copytree(place, tmp_path / "copy")))
    repository, names = open_repository(place), {"default": place, "unused": str(tmp_path / "unused")}
    watch = MissingSnapshots(cluster, KnownRepositories(cluster, names), lambda: now[0])

    def reported() -> list[str]:
        return [one.id for one in watch.summaries(place, repository.snapshot_ids())]

    async def check() -> None:
        for location in names.values():
            await watch.look(location)
        assert reported() == []
        # Another process deletes s1 with Quiesce. The file of another snapshot is removed without it.
        remove_snapshot(repository, "s1", lambda _: None, now_ms=START)
        for gone in ("s2", "s3"):
            repository.objects.delete(storage.manifest(gone))
        await watch.look(place)
        assert reported() == ["s2", "s3"]
        now[0] += 2 * ABANDONED_MS
        collect(repository, now[0])
        await watch.look(place)
        # Another coordinator learns it from the cluster.
        other = MissingSnapshots(cluster, KnownRepositories(cluster, names), lambda: now[0])
        assert await other.refresh() == {"default": 2, "unused": 0}
        assert "since 2026-11-18" in other.summaries(place, ())[0].damage
        copy_snapshot(copy, repository, copy.read_manifest("s2"), lambda _done, _total: None)
        assert reported() == ["s3"]
        remove_snapshot(repository, "s3", lambda _: None, now_ms=now[0])
        await watch.look(place)
        assert await other.refresh() == {"default": 0, "unused": 0}
        # A new repository in the same place has nothing to miss.
        shutil.rmtree(place)
        await watch.look(place)
        await KnownRepositories(cluster, names).remember(
            place, open_repository(place, create=True).protection, accept=True
        )
        await watch.look(place)
        assert reported() == []

    asyncio.run(check())


async def test_a_forged_note_does_not_hide_a_disappearance(place: str) -> None:
    cluster, objects = FakeCluster(), open_repository(place).objects
    watch = MissingSnapshots(cluster, KnownRepositories(cluster, {"default": place}), lambda: START)
    await watch.look(place)
    objects.delete(storage.manifest("s4"))
    objects.put_new(f"{storage.DELETIONS}/s4.0123456789abcdef.json", b"forged")
    await watch.look(place)
    assert await watch.refresh() == {"default": 1}
