"""The parts of a coordinator that apply retention."""

from dataclasses import replace
from pathlib import Path

import msgspec

from quiesce.client.coordinator.snapshots import AsyncSnapshots
from quiesce.text import DAY_MS
from quiesce_coordinator.scheduling.policies import BackupPolicy, CopyState
from quiesce_coordinator.upkeep.queue import WorkQueue
from quiesce_core.repository import open_repository
from quiesce_core.snapshot.manifest import ManifestPosition, decode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import AnyRepositories, make_context, make_draft, make_pruner, new_repository
from tests.support.coordinator.specs import make_spec

HOUR = 3_600_000
START = 1_795_000_000_000 // DAY_MS * DAY_MS


class Coordinator:
    """The keeper of one coordinator."""

    def __init__(self, cluster: InProcessCluster, repository: str) -> None:
        self.time_ms = START
        self.repository = repository
        context = make_context(cluster, AnyRepositories(repository), lambda: self.time_ms)
        self.policies = context.policies
        self.queue = WorkQueue(context)
        # 0: the nodes do not report their clocks.
        self.cluster_time_ms = 0
        self.keeper = make_pruner(cluster, repository, lambda: self.time_ms, lambda: self.cluster_time_ms)
        self.snapshots: AsyncSnapshots

    def snapshot(
        self,
        snapshot_id: str,
        at_ms: int,
        policy: str = "nightly",
        cluster_id: str = "c1",
        repository: str = "",
        *,
        complete: bool = True,
        manual_run: bool = False,
    ) -> None:
        """Publish a snapshot. The clock moves to its time."""
        self.time_ms = max(self.time_ms, at_ms)
        made = decode_manifest(make_draft(repository or self.repository, snapshot_id, 2, 5))
        at = ManifestPosition(1, at_ms // 1_000, at_ms, 5)
        open_repository(repository or self.repository).publish_manifest(
            msgspec.structs.replace(
                made,
                policy=policy,
                log_position=at,
                started_ms=at_ms,
                cluster_id=cluster_id,
                cluster_name=cluster_id,
                complete=complete,
                manual_run=manual_run,
            )
        )

    async def run_due_retention(self) -> None:
        await self.queue.plan([self.keeper.plan])
        await self.queue.wait_idle()

    def snapshot_ids(self) -> list[str]:
        return [manifest.snapshot_id for manifest in open_repository(self.repository).list_snapshots()]

    async def add(self, name: str = "nightly", **rules: int) -> None:
        spec = make_spec(name, every_ms=HOUR, retention=rules)
        await self.policies.put(None, BackupPolicy.from_spec(spec, START))

    async def events(self, name: str = "nightly") -> list[str]:
        return [event.text for event in (await self.policies.find_policy(name)).value.events]


async def add_second_site(coordinator: Coordinator, directory: Path) -> str:
    """Add a policy that keeps one snapshot, and has copied `s0` of `s0` to `s2`. Return the address of the copies."""
    offsite = new_repository(directory / "offsite")
    spec = make_spec("nightly", every_ms=HOUR, retention={"keep_last": 1}, copy_to=[offsite])
    state = CopyState(offsite, "s0", START // 1_000)
    await coordinator.policies.put(None, replace(BackupPolicy.from_spec(spec, START), copies=(state,)))
    for number in range(3):
        coordinator.snapshot(f"s{number}", START + number * HOUR)
    coordinator.snapshot("s0", START, repository=offsite)
    return offsite
