"""Applying policies, and the confirmation of changes that give up backups, on an in-process cluster."""

from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from quiesce import errors
from quiesce.client import AsyncCoordinator
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_core.repository import open_repository
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import new_repository
from tests.support.coordinator.policies import HOUR, START, Coordinator, serving, wait_for_jobs
from tests.support.coordinator.specs import make_spec

pytestmark = pytest.mark.extended

VIRTUAL_TIME = True
Running = tuple[Coordinator, AsyncCoordinator]
DAY = timedelta(days=1)
RULES: dict[str, Any] = {"every": DAY, "keep_last": 30, "keep_daily": 7, "keep_within": 2 * DAY, "keep_at_least": 2}


@pytest.fixture
def cluster(tmp_path: Path) -> BackupCluster:
    return BackupCluster(tmp_path)


@pytest.fixture
async def running(cluster: BackupCluster, tmp_path: Path) -> AsyncIterator[Running]:
    coordinator = Coordinator(cluster, new_repository(tmp_path))
    async with serving(coordinator) as client:
        yield coordinator, client


async def take_scheduled_snapshots(coordinator: Coordinator, count: int) -> list[str]:
    """Let the hourly policy run `count` times, and return the snapshot ids, oldest first."""
    # The snapshots have the times of the cluster's clock, which must not be in the coordinator's future.
    for hour in range(1, count + 1):
        coordinator.at(START + hour * HOUR)
        await wait_for_jobs(coordinator, hour)
    manifests = open_repository(coordinator.repositories.get("").location).list_snapshots()
    coordinator.time_ms = max(coordinator.time_ms, *(manifest.log_position.time_ms + 1 for manifest in manifests))
    return [manifest.snapshot_id for manifest in sorted(manifests, key=lambda manifest: manifest.log_position.index)]


async def test_apply_can_be_repeated_and_leaves_other_policies_and_pauses_alone(running: Running) -> None:
    _, client = running
    await client.policies.create("other", every=DAY)
    policies = [{"name": "a", "every": DAY, "rate_limit": 5_000}, {"name": "b", "cron": "@daily"}]

    async def apply(**options: bool) -> list[str]:
        return [change.action for change in await client.policies.apply(policies, **options)]

    assert await apply(dry_run=True) == ["created", "created"]
    assert len(await client.policies.list()) == 1
    assert await apply() == ["created", "created"]
    await client.policies.update("a", paused=True)
    assert await apply() == ["unchanged", "unchanged"]
    del policies[0]["rate_limit"]
    assert await apply() == ["changed", "unchanged"]
    stored = {policy.name: (policy.paused, policy.rate_limit) for policy in await client.policies.list()}
    assert stored == {"a": (True, 0), "b": (False, 0), "other": (False, 0)}


@pytest.mark.parametrize(
    "mistake",
    [
        {"name": "b"},
        {"name": "a", "every": DAY},
        {"name": "b", "every": DAY, "lease": 2 * DAY},
        {"name": "b", "every": DAY, "databases": ["missing"]},
        {"name": "b", "every": DAY, "copy_to": ["missing"]},
        {"name": "b", "every": DAY, "continuous": DAY},
    ],
)
async def test_one_invalid_policy_is_named_and_changes_nothing(running: Running, mistake: dict[str, Any]) -> None:
    _, client = running
    with pytest.raises(errors.InvalidRequest, match=f"Policy `{mistake['name']}` is not valid"):
        await client.policies.apply([{"name": "a", "every": DAY, "continuous": DAY}, mistake])
    assert await client.policies.list() == []


async def test_only_one_policy_is_continuous_but_apply_can_move_the_setting(running: Running) -> None:
    _, client = running
    await client.policies.create("a", every=DAY, continuous=DAY)
    continuous_b = {"name": "b", "every": DAY, "continuous": DAY}
    with pytest.raises(errors.ContinuousPolicyExists):
        await client.policies.create("b", every=DAY, continuous=DAY)
    with pytest.raises(errors.ContinuousPolicyExists):
        await client.policies.apply([continuous_b])
    await client.policies.apply([continuous_b, {"name": "a", "every": DAY}], confirm=True)
    assert [policy.name for policy in await client.policies.list() if policy.continuous] == ["b"]


@pytest.mark.parametrize(
    ("before", "change", "needs_confirmation"),
    [
        *((RULES, {rule: None}, True) for rule in RULES if rule != "every"),
        *((RULES, {rule: 2 * value}, rule == "every") for rule, value in RULES.items()),
        (RULES, dict.fromkeys(RULES.keys() - {"every"}), False),
        (RULES, {"keep_yearly": 1}, False),
        (RULES, {"every": None, "cron": "30 2 * * *", "zone": "Europe/Berlin"}, False),
        (RULES, {"every": timedelta(minutes=1)}, True),
        ({"every": DAY, "keep_daily": 7}, {"every": timedelta(minutes=1)}, False),
        ({"every": DAY, "keep_last": 30, "keep_monthly": 12}, {"every": timedelta(minutes=1)}, True),
        ({"every": DAY, "keep_last": 3, "keep_daily": 7}, {"every": timedelta(minutes=1)}, False),
        ({"every": DAY, "keep_hourly": 24}, {"every": timedelta(hours=1)}, True),
        ({"every": DAY}, {"keep_last": 1_000}, True),
        ({"every": DAY, "keep_last": 30}, {"every": 0.99 * DAY}, True),
        ({"cron": "0 * * * 1-5", "keep_daily": 5}, {"cron": "0 * * * *"}, True),
        ({"every": DAY}, {"every": None, "cron": "0 * * 1-11 *"}, True),
        ({"every": DAY, "copy_to": ["offsite"]}, {"copy_to": None}, True),
        ({"every": DAY}, {"copy_to": ["offsite"]}, False),
        ({"every": DAY, "drill_every": DAY}, {"drill_every": None}, True),
        ({"every": DAY, "continuous": 7 * DAY}, {"continuous": timedelta(minutes=3)}, True),
        ({"every": DAY, "continuous": 7 * DAY}, {"continuous": None}, True),
        ({"every": DAY, "continuous": 7 * DAY}, {"continuous": 8 * DAY}, False),
    ],
)
async def test_update_and_apply_need_confirmation_exactly_if_they_keep_less(
    running: Running, before: dict[str, Any], change: dict[str, Any], needs_confirmation: bool
) -> None:
    _, client = running
    stored = await client.policies.create("p", **before)
    after = [{"name": "p", **before, **change}]
    [preview] = await client.policies.apply(after, dry_run=True)
    assert bool(preview.loss) == needs_confirmation
    if needs_confirmation:
        with pytest.raises(errors.RetentionNotConfirmed):
            await client.policies.update("p", **change)
        with pytest.raises(errors.RetentionNotConfirmed):
            await client.policies.apply(after)
        assert (await client.policies.get("p")).proto.spec == stored.proto.spec
    changed = await client.policies.update("p", confirm=needs_confirmation, **change)
    assert changed.proto.spec != stored.proto.spec


async def test_refusal_lists_the_snapshots_and_a_new_policy_is_no_way_around_it(running: Running) -> None:
    coordinator, client = running
    await client.policies.create("p", every=3_600, keep_last=10)
    oldest, middle, newest = await take_scheduled_snapshots(coordinator, 3)
    with pytest.raises(errors.RetentionNotConfirmed, match=f"2 snapshots.*{oldest}") as refusal:
        await client.policies.update("p", keep_last=2)
    assert middle in refusal.value.message()
    assert newest not in refusal.value.message()

    await client.policies.delete("p")
    with pytest.raises(errors.RetentionNotConfirmed, match=oldest):
        await client.policies.create("p", every=3_600, keep_last=2)
    await client.policies.create("unrelated", every=3_600, keep_last=2)
    await client.policies.create("p", every=3_600, keep_last=4)


async def test_deleting_the_continuous_policy_needs_confirmation(running: Running) -> None:
    _, client = running
    await client.policies.create("p", every=DAY, continuous=7 * DAY)
    with pytest.raises(errors.RetentionNotConfirmed):
        await client.policies.delete("p")
    await client.policies.delete("p", confirm=True)
    assert not await client.policies.list()


async def test_confirmation_is_needed_although_the_repository_is_unreachable(running: Running) -> None:
    coordinator, client = running
    await client.policies.create("p", every=3_600, keep_last=10)
    await take_scheduled_snapshots(coordinator, 1)
    repository = Path(coordinator.repositories.get("").location)
    repository.rename(repository.with_name("unmounted"))  # noqa: ASYNC240 - no other task is waiting

    with pytest.raises(errors.RetentionNotConfirmed, match="from 10 to 2"):
        await client.policies.update("p", keep_last=2)
    await client.policies.update("p", keep_last=20)
    await client.policies.delete("p")
    with pytest.raises(errors.RetentionNotConfirmed, match="It is unknown which snapshots"):
        await client.policies.create("p", every=3_600, keep_last=2)


async def test_stored_policy_that_breaks_a_newer_rule_can_be_listed_paused_and_corrected(running: Running) -> None:
    coordinator, client = running
    spec = make_spec("old", every_ms=HOUR, lease_ms=48 * HOUR, retention={"minimum": 3})
    await coordinator.policies.put(None, BackupPolicy.from_spec(spec, START))
    assert (await client.policies.update("old", paused=True)).paused
    assert [change.action for change in await client.policies.apply([spec])] == ["unchanged"]
    await client.policies.update("old", lease=None, keep_at_least=None)
