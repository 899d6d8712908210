"""Background tasks sleep until a notification, and the state machine sends one for each change that they depend on."""

import asyncio
from pathlib import Path

import pytest

from quiesce.internal.v1.peer_pb2 import Command, CompareReplicas
from quiesce_core.base.waiting import Notifier, Subscription, subscribe
from tests.support.nodes.entries import (
    Replica,
    acquire_backup_lease,
    alter,
    command,
    create,
    new_class,
    new_database,
    tick,
)
from tests.support.virtual_time import in_virtual_time


async def was_notified(subscription: Subscription) -> bool:
    clock = asyncio.get_running_loop().time
    started_s = clock()
    await subscription.wait(10)
    return clock() - started_s < 10 / 2


@in_virtual_time
async def test_notifications_before_a_wait_end_it_once() -> None:
    first = Notifier()
    second = Notifier()
    with subscribe(first, second) as subscription, subscribe(second) as other_subscription:
        assert not await was_notified(subscription)
        first.notify()
        second.notify()
        assert await was_notified(subscription)
        assert not await was_notified(subscription)
        assert await was_notified(other_subscription)

        asyncio.get_running_loop().call_later(1, first.notify)
        assert await was_notified(subscription)

    first.notify()
    assert not await was_notified(subscription)


@pytest.mark.parametrize(
    "commands",
    [
        [tick(1_000_000)],
        [alter(new_class("Other"))],
        [command(compare_replicas=CompareReplicas())],
        [new_database("brief"), command(drop_database={"name": "brief"})],
    ],
    ids=["expired lease", "schema", "comparison", "drop"],
)
@in_virtual_time
async def test_state_announces_changes_of_metadata_but_no_writes(tmp_path: Path, commands: list[Command]) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(new_database(), alter(new_class("Person")), acquire_backup_lease(1, ttl_ms=1000, time_ms=5000))
    with subscribe(replica.state.changed) as changes:
        replica.write(create("Person"))
        assert not await was_notified(changes)
        replica.apply_ok(*commands)
        assert await was_notified(changes)


@in_virtual_time
async def test_state_announces_a_state_transfer(tmp_path: Path) -> None:
    leader = Replica(tmp_path / "leader")
    leader.apply_ok(tick(1))
    leader.state.create_checkpoint(tmp_path / "sent")
    follower = Replica(tmp_path / "follower", node_id=2)
    with subscribe(follower.state.changed) as changes:
        follower.state.install_checkpoint(tmp_path / "sent")
        assert await was_notified(changes)
