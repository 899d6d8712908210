"""Without the right `purge`, no sequence of calls deletes a pinned snapshot or the last one."""

import asyncio
import contextlib
import inspect
import random
from pathlib import Path
from typing import Any

import pytest

from quiesce.errors import LastSnapshot, NotAllowed, QuiesceError
from quiesce.text import DAY_MS
from quiesce.v1.access_pb2 import ROLE_ADMIN, ROLE_BACKUP, ROLE_PURGER
from quiesce.v1.retention_pb2 import ApplyRetentionRequest, CollectGarbageRequest
from quiesce.v1.snapshots_pb2 import DeleteSnapshotRequest, PinSnapshotRequest, UnpinSnapshotRequest
from quiesce_coordinator.api.snapshots import RetentionService
from quiesce_core.repository import markers, open_repository
from quiesce_core.repository.removal import list_active_pins, pin_snapshot
from quiesce_core.repository.repository import list_snapshot_objects
from quiesce_core.repository.storage import storage
from quiesce_core.schema.accounts import ROLE_RIGHTS
from quiesce_core.server.access import CALLER, Caller, get_required_right
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import make_snapshots_service, new_repository
from tests.support.coordinator.retention import HOUR, START, Coordinator

ADMIN = Caller("admin", ROLE_RIGHTS[ROLE_ADMIN])
PURGER = Caller("purger", ROLE_RIGHTS[ROLE_ADMIN] | ROLE_RIGHTS[ROLE_PURGER])


@pytest.fixture
def coordinator(tmp_path: Path) -> Coordinator:
    return Coordinator(InProcessCluster(), new_repository(tmp_path))


async def call(coordinator: Coordinator, caller: Caller, method: str, request: Any) -> Any:
    """Call a handler as the guard of a server does."""
    caller.authorize_request(request, get_required_right(f"/quiesce.v1.{method}"))
    service, name = method.split("/")
    services = {
        "Snapshots": make_snapshots_service(coordinator.keeper, coordinator.repository, lambda: coordinator.time_ms),
        "Retention": RetentionService(pruner=coordinator.keeper, policies=coordinator.policies),
    }
    token = CALLER.set(caller)
    try:
        result = getattr(services[service], name)(request, None)
        return [response async for response in result] if inspect.isasyncgen(result) else await result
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
    (Path(coordinator.repository) / storage.format_manifest_name("unreadable")).write_bytes(b"?")
    markers.update_damaged_objects(
        repository.objects, list_snapshot_objects(repository.read_manifest("damaged")), (), START
    )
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
@pytest.mark.long
async def test_concurrent_calls_without_purge_leave_pinned_and_last_snapshots(
    coordinator: Coordinator, seed: int
) -> None:
    chance = random.Random(seed)
    snapshot_ids = [f"s{number}" for number in range(5)]
    for number, snapshot_id in enumerate(snapshot_ids):
        coordinator.snapshot(snapshot_id, START + number * HOUR, chance.choice(["", "nightly"]))
    coordinator.snapshot("pinned", START, complete=False)
    pin_snapshot(open_repository(coordinator.repository), "pinned", "legal hold", owner="admin", now_ms=START)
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


async def test_pin_has_the_name_of_the_user_who_calls(coordinator: Coordinator) -> None:
    coordinator.snapshot("last", START, "")
    request = PinSnapshotRequest(snapshot_id="last", reason="legal hold", by="admin")
    await call(coordinator, Caller("bob", ROLE_RIGHTS[ROLE_BACKUP]), "Snapshots/Pin", request)
    [pin] = list_active_pins(open_repository(coordinator.repository), START)
    assert pin.value.by == "bob"
