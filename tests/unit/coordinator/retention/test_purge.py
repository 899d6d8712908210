"""Without the right `purge`, no sequence of calls deletes a pinned snapshot or the last one."""

from __future__ import annotations

import asyncio
import contextlib
import random
from pathlib import Path
from typing import Any

import pytest

from coordinator.snapshots import RetentionService
from quiesce.errors import LastSnapshot, NotAllowed, QuiesceError
from quiesce.repository import notes, open_repository, storage
from quiesce.repository.removal import pin
from quiesce.repository.repository import objects_of
from quiesce.rpc.access import CALLER, ROLES, Caller, needed_right
from quiesce.text import DAY_MS
from quiesce.v1.access_pb2 import ROLE_ADMIN, ROLE_PURGER
from quiesce.v1.retention_pb2 import ApplyRetentionRequest, CollectGarbageRequest
from quiesce.v1.snapshot_pb2 import DeleteSnapshotRequest, UnpinSnapshotRequest
from tests.unit.coordinator.fakes import FakeCluster, make_snapshots_service, new_repository
from tests.unit.coordinator.retention.test_retention import HOUR, START, Coordinator

ADMIN = Caller("admin", ROLES[ROLE_ADMIN])
PURGER = Caller("purger", ROLES[ROLE_ADMIN] | ROLES[ROLE_PURGER])


@pytest.fixture
def coordinator(tmp_path: Path) -> Coordinator:
    return Coordinator(FakeCluster(), new_repository(tmp_path))


async def call(coordinator: Coordinator, caller: Caller, method: str, request: Any) -> Any:
    """Call a handler as the guard of a server does."""
    caller.check(request, needed_right(f"/quiesce.v1.{method}"))
    service, name = method.split("/")
    services = {
        "Snapshots": make_snapshots_service(coordinator.keeper, coordinator.repository, lambda: coordinator.time_ms),
        "Retention": RetentionService(keeper=coordinator.keeper, locate=lambda _: coordinator.repository),
    }
    token = CALLER.set(caller)
    try:
        return await getattr(services[service], name)(request, None)
    finally:
        CALLER.reset(token)


async def delete(coordinator: Coordinator, caller: Caller, snapshot_id: str, *, force: bool = False) -> None:
    await call(coordinator, caller, "Snapshots/Delete", DeleteSnapshotRequest(snapshot_id=snapshot_id, force=force))


@pytest.mark.parametrize("policy", ["", "nightly"])
async def test_the_last_snapshot_needs_force_and_purge(coordinator: Coordinator, policy: str) -> None:
    coordinator.snapshot("old", START, policy)
    coordinator.snapshot("last", START + 1, policy)
    coordinator.snapshot("one-database", START + 2, policy, complete=False)
    coordinator.snapshot("other-cluster", START + 3, policy, cluster_id="other")
    # The flag alone needs no right.
    await delete(coordinator, ADMIN, "old", force=True)
    for caller in (ADMIN, PURGER):
        with pytest.raises(LastSnapshot):
            await delete(coordinator, caller, "last")
    with pytest.raises(NotAllowed, match="purge"):
        await delete(coordinator, ADMIN, "last", force=True)
    await delete(coordinator, PURGER, "last", force=True)
    assert sorted(coordinator.snapshot_ids()) == ["one-database", "other-cluster"]


async def test_a_snapshot_that_may_be_the_last_needs_purge(coordinator: Coordinator) -> None:
    for snapshot_id in ("good", "damaged", "unreadable"):
        coordinator.snapshot(snapshot_id, START, policy="")
    repository = open_repository(coordinator.repository)
    (Path(coordinator.repository) / storage.manifest("unreadable")).write_bytes(b"?")
    notes.set_damaged(repository.objects, objects_of(repository.read_manifest("damaged")), (), START)
    for snapshot_id in ("good", "unreadable"):
        with pytest.raises(NotAllowed, match="purge"):
            await delete(coordinator, ADMIN, snapshot_id, force=True)


async def test_a_short_grace_needs_purge_unless_nothing_is_deleted(coordinator: Coordinator) -> None:
    coordinator.keeper.grace_ms = 7 * DAY_MS
    with pytest.raises(NotAllowed, match="purge"):
        await call(coordinator, ADMIN, "Retention/Collect", CollectGarbageRequest(grace_ms=DAY_MS))
    await call(coordinator, ADMIN, "Retention/Collect", CollectGarbageRequest(grace_ms=0, dry_run=True))
    await call(coordinator, PURGER, "Retention/Collect", CollectGarbageRequest(grace_ms=0))


@pytest.mark.parametrize("seed", range(6))
async def test_concurrent_calls_without_purge_leave_pinned_and_last_snapshots(
    coordinator: Coordinator, seed: int
) -> None:
    chance, snapshot_ids = random.Random(seed), [f"s{number}" for number in range(5)]
    for number, snapshot_id in enumerate(snapshot_ids):
        coordinator.snapshot(snapshot_id, START + number * HOUR, chance.choice(["", "nightly"]))
    coordinator.snapshot("pinned", START, complete=False)
    pin(open_repository(coordinator.repository), "pinned", "legal hold", by="admin", now_ms=START)
    await coordinator.add(within_ms=1)
    coordinator.time_ms += DAY_MS
    calls: list[tuple[str, Any]] = [("Retention/Apply", ApplyRetentionRequest(policy="nightly"))]
    for snapshot_id in (*snapshot_ids, "pinned"):
        calls.append(("Snapshots/Unpin", UnpinSnapshotRequest(snapshot_id=snapshot_id)))
        calls.append(("Snapshots/Delete", DeleteSnapshotRequest(snapshot_id=snapshot_id, force=chance.random() < 0.5)))

    async def attempt(method: str, request: Any) -> None:
        with contextlib.suppress(QuiesceError):
            await call(coordinator, ADMIN, method, request)

    await asyncio.gather(*(attempt(*arguments) for arguments in chance.sample(calls, len(calls))))
    for arguments in calls:
        await attempt(*arguments)
    left = coordinator.snapshot_ids()
    assert "pinned" in left
    assert len(left) == 2
