"""Repeated labels and `keep_for`, from the request to the repositories, on an in-process cluster."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.client import AsyncCoordinator
from quiesce.text import DAY_MS
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_coordinator.jobs.backup import attempt
from quiesce_core.repository import open_repository
from quiesce_core.repository.removal import remove_for_operator
from quiesce_core.repository.snapshots.names import find_snapshot_id
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import new_repository
from tests.support.coordinator.policies import Coordinator, serving
from tests.support.nodes import entries

pytestmark = pytest.mark.promise("P32")

VIRTUAL_TIME = True


@pytest.fixture
def cluster(tmp_path: Path) -> BackupCluster:
    return BackupCluster(tmp_path)


@pytest.fixture
async def client(cluster: BackupCluster, tmp_path: Path) -> AsyncIterator[AsyncCoordinator]:
    async with serving(Coordinator(cluster, new_repository(tmp_path))) as client:
        yield client


async def back_up(client: AsyncCoordinator, **options: Any) -> Any:
    return await (await client.backups.create(**options)).wait()


def assert_ambiguous(*locations: str) -> None:
    for location in locations:
        with pytest.raises(errors.AmbiguousLabel):
            find_snapshot_id(open_repository(location), "before")


async def test_result_says_that_the_label_of_a_deleted_snapshot_is_ambiguous(client: AsyncCoordinator) -> None:
    first = await back_up(client, label="before")
    assert not first.backup.label_ambiguous
    assert find_snapshot_id(open_repository(first.repository), "before") == first.snapshot_id
    remove_for_operator(open_repository(first.repository), first.snapshot_id, force=True, now_ms=1)

    second = await back_up(client, label="before")
    assert second.backup.label_ambiguous
    assert_ambiguous(second.repository)


async def test_label_is_ambiguous_in_both_repositories(client: AsyncCoordinator) -> None:
    first = await back_up(client, label="before")
    second = await back_up(client, label="before", repository="offsite")
    assert second.backup.label_ambiguous
    assert_ambiguous(first.repository, second.repository)


async def test_label_is_ambiguous_although_its_first_repository_is_lost(client: AsyncCoordinator) -> None:
    first = await back_up(client, label="before")
    Path(first.repository).rename(f"{first.repository}-lost")  # noqa: ASYNC240
    second = await back_up(client, label="before", repository="offsite")
    assert second.backup.label_ambiguous
    assert_ambiguous(second.repository)


async def test_label_is_shared_although_the_coordinator_dies_after_publishing(
    cluster: BackupCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = new_repository(tmp_path)
    offsite = f"{repository}-offsite"
    coordinator = Coordinator(cluster, repository)
    async with serving(coordinator) as client:
        await back_up(client, label="before")
        with monkeypatch.context() as patch:
            # This step follows the publication.
            patch.setattr(attempt.cluster, "has_returned", lambda _: False)
            patch.setattr(attempt.cluster, "await_serving", lambda *_: has_published.set() or asyncio.Event().wait())
            has_published = asyncio.Event()
            job_id = (await client.backups.create(label="before", repository="offsite")).id
            await async_until(has_published.is_set)
            await coordinator.die()
    assert_ambiguous(offsite)

    coordinator = Coordinator(cluster, repository)
    async with serving(coordinator):
        assert (await coordinator.leading.wait_for_end(job_id)).backup.label_ambiguous
    assert_ambiguous(repository)


async def test_failed_backup_does_not_use_up_its_label(client: AsyncCoordinator) -> None:
    with pytest.raises(errors.UnknownNode):
        await back_up(client, label="before", node_id=99)
    job = await back_up(client, label="before")
    assert not job.backup.label_ambiguous


async def test_keep_for_reaches_the_manifest(client: AsyncCoordinator, cluster: BackupCluster) -> None:
    with pytest.raises(errors.LevelTooLow):
        await client.backups.create(keep_for=60)
    cluster.apply(entries.command(raise_level=ClusterLevel(level=6, version="test")))
    job = await back_up(client, keep_for=3 * 86_400)
    assert open_repository(job.repository).read_manifest(job.snapshot_id).keep_for_ms == 3 * DAY_MS
    assert job.backup.retention.startswith("deleted after 3 d")
    for keep_for in (0, -1, 1e15):
        with pytest.raises(errors.InvalidRequest, match="keep_for"):
            await client.backups.create(keep_for=keep_for)
