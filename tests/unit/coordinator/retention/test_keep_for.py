"""How long labels and `keep_for` keep a snapshot, with a policy and without one."""

from pathlib import Path

import pytest

from dev.harness.archives import START_MS, make_change, publish_empty_snapshot
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.upkeep.expiry import Expirer, explain_expiry
from quiesce_coordinator.upkeep.pruner import CopyConstraints, Pruner, SnapshotOwner, plan_repository_retention
from quiesce_coordinator.upkeep.tamper_watch import TamperWatch
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.removal import pin_snapshot
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import AnyRepositories, make_context
from tests.support.coordinator.specs import make_spec

VIRTUAL_TIME = True
pytestmark = pytest.mark.usefixtures("no_power_is_lost")


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return open_repository(tmp_path / "repository", create=True)


@pytest.mark.parametrize(("label", "keep_for_days", "kept_days"), [("before", 0, 14), ("before", 2, 2), ("", 30, 30)])
def test_later_requests_do_not_displace_a_snapshot(
    repository: Repository, label: str, keep_for_days: int, kept_days: int
) -> None:
    request = {"policy": "nightly", "manual_run": True}
    publish_empty_snapshot(repository, "shop", 0, label=label, keep_for_ms=keep_for_days * DAY_MS, **request)
    for index in range(1, 5):
        publish_empty_snapshot(repository, "shop", index, **request)
    spec = PolicySpec(name="nightly", schedule={"zone": "UTC"}, retention={"keep_last": 2, "minimum": 1})

    def list_kept(now_ms: int) -> list[str]:
        decisions = plan_repository_retention(repository, SnapshotOwner("shop", spec), CopyConstraints(), now_ms)
        return [decision.snapshot_id for decision in decisions if decision.keep]

    assert list_kept(START_MS + kept_days * DAY_MS - 1) == ["shop-4", "shop-3", "shop-0"]
    assert list_kept(START_MS + kept_days * DAY_MS) == ["shop-4", "shop-3"]


class Upkeep:
    """The parts of a coordinator that let snapshots expire, with separate clocks for it and the nodes."""

    def __init__(self, repository: Repository) -> None:
        self.repository = repository
        self.now_ms = self.nodes_ms = START_MS
        self.context = make_context(InProcessCluster(), AnyRepositories(repository.location), lambda: self.now_ms)
        self.watch = TamperWatch(self.context, interval_s=60)
        self.expirer = Expirer(self.context, Pruner(self.context, self.ask_nodes, DAY_MS, lambda: None), lambda: None)
        self.watch.listeners.append(self.expirer.observe)

    async def ask_nodes(self) -> int:
        return self.nodes_ms

    async def publish(self, index: int, **fields: object) -> None:
        cluster_id = (await self.context.lineage_checker.fetch_lineage()).cluster_id
        publish_empty_snapshot(self.repository, cluster_id, index, snapshot_id=f"s{index}", **fields)

    async def run(self, days: int, nodes_days: int | None = None) -> set[str]:
        """Do the work that is due after some days, and return the snapshots that remain."""
        self.now_ms = START_MS + days * DAY_MS
        self.nodes_ms = START_MS + (nodes_days or days) * DAY_MS
        await self.watch.read_and_compare(self.repository.location)
        for item in self.expirer.plan([], LineageDecisions()):
            await item.run()
        await self.watch.read_and_compare(self.repository.location)
        return self.repository.list_snapshot_ids()


async def test_snapshot_without_a_policy_expires_only_with_keep_for(repository: Repository) -> None:
    upkeep = Upkeep(repository)
    await upkeep.publish(1, keep_for_ms=2 * DAY_MS)
    await upkeep.publish(2, keep_for_ms=2 * DAY_MS)
    await upkeep.publish(3, label="before")
    await upkeep.publish(4, keep_for_ms=2 * DAY_MS, policy="deleted")
    publish_empty_snapshot(repository, "other", 5, keep_for_ms=DAY_MS)
    publish_empty_snapshot(repository, "other", 6)
    pin_snapshot(repository, "s2", "audit", owner="ada", now_ms=START_MS)
    all_ids = repository.list_snapshot_ids()

    assert await upkeep.run(days=1) == all_ids
    assert await upkeep.run(days=100, nodes_days=1) == all_ids, "one wrong clock must not delete anything"
    assert await upkeep.run(days=100) == all_ids - {"s1"}
    assert not upkeep.context.incidents.list_shown()


async def test_last_snapshot_expires_only_when_it_is_replaced(repository: Repository) -> None:
    upkeep = Upkeep(repository)
    await upkeep.publish(1, keep_for_ms=DAY_MS)
    await upkeep.publish(2, keep_for_ms=DAY_MS)
    assert await upkeep.run(days=2) == {"s2"}
    decision = await explain_expiry(upkeep.context, upkeep.context.repositories.get(""), repository.read_manifest("s2"))
    assert decision.keep
    assert "no other snapshot" in decision.reasons[0]

    await upkeep.publish(3)
    assert await upkeep.run(days=2) == {"s3"}


async def test_only_base_of_a_period_stays_while_the_window_covers_it(repository: Repository) -> None:
    upkeep = Upkeep(repository)
    spec = make_spec(name="nightly", every_ms=DAY_MS, continuous_ms=5_000)
    await upkeep.context.policies.put(None, BackupPolicy.from_spec(spec, 1))
    await upkeep.publish(1, keep_for_ms=DAY_MS)
    await upkeep.publish(3, policy="nightly")
    await upkeep.publish(4, keep_for_ms=DAY_MS)
    archive = Archive(repository, repository.read_manifest("s1").timeline_id, lambda: START_MS + 20_000)
    end = archive.start(ChangePosition(0), START_MS)

    end = archive.append(end, [make_change(6)], ChangePosition(6), make_change(6).time_ms)
    assert await upkeep.run(days=2) == {"s1", "s3"}
    decision = await explain_expiry(upkeep.context, upkeep.context.repositories.get(""), repository.read_manifest("s1"))
    assert "recovery window" in decision.reasons[0]

    archive.append(end, [make_change(9)], ChangePosition(9), make_change(9).time_ms)
    assert await upkeep.run(days=2) == {"s3"}
