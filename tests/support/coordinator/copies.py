"""A copier with its repositories."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from coordinator.policies.policies import BackupPolicy, BackupPolicySpec
from coordinator.policies.scheduler import PolicyStore
from coordinator.repositories.access import Repositories, resolve_repository
from coordinator.upkeep.copier import Copier
from quiesce_core.repository import open_repository
from quiesce_core.snapshot import ManifestPosition, decode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import make_draft, make_lineage_checker, run_with_started_tasks

HOUR = 3_600_000
START = 1_795_000_000_000


class CopierFixture:
    """A policy whose snapshots are copied from one directory to another."""

    def __init__(self, directory: Path, source: str = "") -> None:
        self.time_ms = START
        self.here, self.there = source or directory / "here", directory / "there"
        cluster = self.cluster = InProcessCluster()
        self.policies = PolicyStore(cluster.async_client)
        self.lineage_checker = make_lineage_checker(cluster)
        names = {"default": str(self.here), "offsite": str(self.there)}
        self.known = Repositories(cluster.async_client, names)
        self.locate = partial(resolve_repository, repositories=names)
        self.copier = Copier(
            repositories=self.known,
            policies=self.policies,
            cluster_id=lambda: "c1",
            lineage_checker=self.lineage_checker,
            clock=lambda: self.time_ms,
            locate=self.locate,
        )

    async def backup(self, index: int, *, policy: str = "nightly", cluster_id: str = "c1") -> str:
        """Publish a snapshot with this log index. Its id is not in the order of time, as if a clock was set back."""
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
            spec = BackupPolicySpec("nightly", every_ms=HOUR, repositories=("", "offsite"))
            if not await self.policies.load_all():
                await self.policies.add_policy(BackupPolicy.from_spec(spec, START))
            await self.policies.update_policy("nightly", lambda now: replace(now, last_snapshot_id=snapshot_id))
        return snapshot_id

    async def copy(self) -> list[str]:
        """Do what is due now, and return which snapshots are at the other place."""
        await run_with_started_tasks(self.copier.start_due_copies())
        return self.copied()

    def copied(self) -> list[str]:
        return sorted(one.snapshot_id for one in open_repository(str(self.there), create=True).list_snapshots())

    async def policy(self) -> BackupPolicy:
        return (await self.policies.find_policy("nightly")).value
