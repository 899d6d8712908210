"""A restored cluster changes no backups in the original's repositories, until an operator lets it."""

from collections.abc import AsyncIterator, Callable
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from dev.harness.archives import publish_empty_snapshot
from quiesce.client import AsyncCoordinator
from quiesce.errors import PolicyNotResumed, RepositoryOfOriginal
from quiesce.rpc.conversion import to_model
from quiesce.text import DAY_MS
from quiesce.v1.node_pb2 import ClusterAncestor, ClusterTakeover
from quiesce.v1.snapshots_pb2 import DeleteSnapshotRequest
from quiesce_coordinator.api.snapshots import SnapshotsService
from quiesce_coordinator.cluster_state.documents import ConfirmedDocumentStore
from quiesce_coordinator.repositories.known_repositories import KNOWN_REPOSITORIES, KnownRepository
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.upkeep.expiry import Expirer
from quiesce_coordinator.upkeep.pruner import Pruner
from quiesce_coordinator.upkeep.queue import WorkPostponed, WorkQueue
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.window import compute_window
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import make_context, make_monitor
from tests.support.coordinator.policies import Coordinator, serving

pytestmark = pytest.mark.promise("P17")

VIRTUAL_TIME = True
DAY = timedelta(days=1)
RESTORED = ClusterAncestor(cluster_id="production", index=1, end_index=1)
SALVAGED = ClusterAncestor(cluster_id="production", index=1)
PROMOTED = ClusterAncestor(cluster_id="production", index=1, end_index=1, takeover=ClusterTakeover(time_ms=1))
SALVAGED_TRIAL = ClusterAncestor(cluster_id="trial", index=2)


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    repository = open_repository(tmp_path / "repository", create=True)
    for index in (0, 1):
        publish_empty_snapshot(repository, "production", index)
    return repository


@pytest.fixture
def coordinator(tmp_path: Path, repository: Repository) -> Coordinator:
    return Coordinator(BackupCluster(tmp_path), repository.location)


@pytest.fixture
async def set_ancestors(coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    admin = coordinator.cluster.async_client.admin
    members = (await admin.members()).proto

    def set_ancestors(*ancestors: ClusterAncestor) -> None:
        members.ClearField("ancestors")
        members.ancestors.extend(ancestors)
        monkeypatch.setattr(admin, "members", mock.AsyncMock(return_value=to_model(members)))

    set_ancestors(RESTORED)
    return set_ancestors


@pytest.fixture
async def client(coordinator: Coordinator, set_ancestors: object) -> AsyncIterator[AsyncCoordinator]:
    async with serving(coordinator) as client:
        yield client


async def back_up(client: AsyncCoordinator, **options: Any) -> None:
    await (await client.backups.create(**options)).wait()


async def apply(client: AsyncCoordinator, name: str, repository: str) -> bool:
    """Apply a policy as a deployment tool does, and return whether it is paused."""
    [change] = await client.policies.apply([{"name": name, "every": DAY, "repository": repository}], confirm=True)
    return change.proto.policy.paused


async def test_backup_needs_one_confirmation(client: AsyncCoordinator, repository: Repository) -> None:
    await back_up(client, repository="offsite")
    for call in (client.backups.create, client.backups.preview):
        with pytest.raises(RepositoryOfOriginal, match="--repository default --replaces-original"):
            await call()
    assert len(repository.list_snapshot_ids()) == 2
    await back_up(client, replaces_original=True)
    await back_up(client)


async def test_empty_repository_of_the_original_is_reserved_too(
    client: AsyncCoordinator, coordinator: Coordinator
) -> None:
    offsite = open_repository(coordinator.repositories.get("offsite").location, create=True)
    store = ConfirmedDocumentStore(coordinator.cluster.async_client, KNOWN_REPOSITORIES)
    await store.ensure_class()
    await store.create(KnownRepository(offsite.location, *offsite.protection, cluster_id="production"))
    with pytest.raises(RepositoryOfOriginal):
        await back_up(client, repository="offsite")


async def test_cluster_that_already_has_snapshots_there_needs_no_confirmation(
    client: AsyncCoordinator, coordinator: Coordinator, repository: Repository
) -> None:
    """As after the upgrade of a cluster that 0.7.0 restored."""
    publish_empty_snapshot(repository, coordinator.cluster.async_client.cluster_id or "", 2)
    assert await client.backups.preview()


async def test_successors_need_no_confirmation_but_a_salvaged_trial_does(
    client: AsyncCoordinator, set_ancestors: Callable[..., None]
) -> None:
    for ancestor in (SALVAGED, PROMOTED):
        set_ancestors(ancestor)
        assert await client.backups.preview()
    set_ancestors(SALVAGED_TRIAL, RESTORED)
    with pytest.raises(RepositoryOfOriginal):
        await client.backups.preview()


async def test_created_policy_confirms(client: AsyncCoordinator) -> None:
    await client.policies.create("nightly", every=DAY)
    assert await client.backups.preview()


async def test_policy_file_never_confirms(client: AsyncCoordinator) -> None:
    assert await apply(client, "a", "default")
    with pytest.raises(PolicyNotResumed):
        await back_up(client, policy="a", replaces_original=True)
    assert await apply(client, "b", "offsite")
    await client.policies.update("b", paused=False)
    assert await apply(client, "c", "default"), "a trial's own repository must not release production's"
    with pytest.raises(RepositoryOfOriginal):
        await apply(client, "b", "default")
    await client.policies.update("a", paused=False)
    assert not await apply(client, "d", "default")


async def test_nothing_is_deleted_until_a_policy_is_resumed(
    client: AsyncCoordinator, coordinator: Coordinator, repository: Repository
) -> None:
    context = make_context(coordinator.cluster, coordinator.repositories, lambda: coordinator.time_ms)
    pruner = Pruner(context, mock.AsyncMock(return_value=0), DAY_MS, lambda: None)
    monitor = make_monitor(coordinator.cluster, context.repositories, context.clock)
    snapshots = SnapshotsService(context, WorkQueue(context), pruner, monitor, idle_s=1.0)
    deletions = (
        lambda: snapshots.Delete(DeleteSnapshotRequest(snapshot_id="production-0"), mock.Mock()),
        lambda: pruner.apply_retention("nightly"),
        lambda: pruner.collect_garbage("default"),
    )
    await apply(client, "nightly", "default")
    for delete in deletions:
        with pytest.raises(RepositoryOfOriginal):
            await delete()
    await client.policies.update("nightly", paused=False)
    for delete in deletions:
        await delete()
    assert [manifest.snapshot_id for manifest in repository.list_snapshots()] == ["production-1"]


async def test_repository_is_neither_scrubbed_nor_healed_until_a_policy_is_resumed(
    client: AsyncCoordinator, coordinator: Coordinator, repository: Repository
) -> None:
    monitor = make_monitor(coordinator.cluster, coordinator.repositories, lambda: coordinator.time_ms)
    key = WorkKey(WorkKind.SCRUB, repository.location)
    [scrub] = (item for item in monitor.plan([], LineageDecisions()) if item.key == key)
    await apply(client, "nightly", "default")
    await monitor.check_repository(repository.location)
    with pytest.raises(WorkPostponed):
        await scrub.run()
    await client.policies.update("nightly", paused=False)
    await monitor.check_repository(repository.location)
    await scrub.run()


async def test_handed_over_snapshot_does_not_expire_in_a_trial(
    client: AsyncCoordinator, coordinator: Coordinator, repository: Repository
) -> None:
    expiring = publish_empty_snapshot(repository, "production", 2, keep_for_ms=1)
    newest = publish_empty_snapshot(repository, "production", 3)
    context = make_context(coordinator.cluster, coordinator.repositories, lambda: expiring.keep_until_ms + DAY_MS)
    expirer = Expirer(context, Pruner(context, mock.AsyncMock(return_value=0), DAY_MS, lambda: None), lambda: None)
    await context.lineage_checker.adopt_snapshots([newest])
    await expirer.observe(compute_window(repository), context.repositories.get("default"), [])
    [expiry] = expirer.plan([], await context.lineage_checker.load_decisions())
    await expiry.run()
    assert expiring in repository.list_snapshots()
    await client.policies.create("nightly", every=DAY)
    await expiry.run()
    assert expiring not in repository.list_snapshots()
