"""A copier with its repositories."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import msgspec

from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.upkeep.copier import Copier
from quiesce_coordinator.upkeep.queue import WorkQueue
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkResult
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import open_repository
from quiesce_core.snapshot.manifest import ManifestPosition, decode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import make_context, make_draft
from tests.support.coordinator.specs import make_spec

HOUR = 3_600_000
START = 1_795_000_000_000


class CopierFixture:
    """A policy whose snapshots are copied from one directory to another."""

    def __init__(self, directory: Path, source: str = "") -> None:
        self.time_ms = START
        self.here = source or directory / "here"
        self.there = directory / "there"
        cluster = self.cluster = InProcessCluster()
        self.repositories = Repositories(
            cluster.async_client,
            {"default": str(self.here), "offsite": str(self.there)},
            list_authority_fingerprints=list,
        )
        context = make_context(cluster, self.repositories, lambda: self.time_ms)
        self.policies = context.policies
        self.lineage_checker = context.lineage_checker
        self.queue = WorkQueue(context)
        self.copier = Copier(context, Throttle(0), Mock(RepositoryMonitor))

    async def run_due_copies(self) -> WorkResult:
        """Do what is due now, and return the stored result."""
        await self.queue.plan([self.copier.plan])
        await self.queue.wait_idle()
        return await self.result()

    async def result(self) -> WorkResult:
        return (await self.queue.load_results()).get_copy_result(await self.policy(), "offsite")

    async def has_alarm(self) -> bool:
        return (await self.queue.load_results()).has_alarm(await self.policy())

    async def backup(self, index: int, *, policy: str = "nightly", cluster_id: str = "c1") -> str:
        """Publish a snapshot with this log index. Its id is out of order, as if a clock jumped backwards."""
        while self.cluster.replica.state.applied[0] < index:
            self.cluster.log.append()
        snapshot_id = f"{policy or 'manual'}-{99 - index}"
        repository = open_repository(str(self.here), create=True)
        made = decode_manifest(make_draft(str(self.here), snapshot_id, 2, 5))
        position = ManifestPosition(1, index, index, 5)
        repository.publish_manifest(
            msgspec.structs.replace(
                made, policy=policy, cluster_id=cluster_id, cluster_name=cluster_id, log_position=position
            )
        )
        if policy:
            spec = make_spec("nightly", every_ms=HOUR, copy_to=["offsite"])
            if not await self.policies.load_all():
                await self.policies.put(None, BackupPolicy.from_spec(spec, START))
            await self.policies.update_policy("nightly", lambda now: replace(now, last_snapshot_id=snapshot_id))
        return snapshot_id

    async def copy(self) -> list[str]:
        """Do what is due now, and return which snapshots are at the other place."""
        await self.run_due_copies()
        return self.copied()

    def copied(self) -> list[str]:
        return sorted(one.snapshot_id for one in open_repository(str(self.there), create=True).list_snapshots())

    async def policy(self) -> BackupPolicy:
        return (await self.policies.find_policy("nightly")).value
