"""All parts of a coordinator together, on the cluster in one process."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import pytest

from dev.harness.cluster import free_ports
from dev.harness.waiting import async_until
from quiesce.client import AsyncCoordinator
from quiesce.errors import Unavailable
from quiesce_coordinator import daemon
from quiesce_coordinator.config import parse_coordinator_config
from quiesce_coordinator.health.heartbeats import Heartbeats
from quiesce_coordinator.incidents import IncidentLog
from quiesce_coordinator.policies.watch import PolicyWatch
from quiesce_core.repository import open_repository
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import new_repository


async def test_backups_of_a_policy_are_copied_and_pruned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemon, "schedule_forced_exit", lambda: None)
    client = BackupCluster(tmp_path).async_client
    stop = asyncio.Event()
    here = new_repository(tmp_path / "here")
    there = new_repository(tmp_path / "there")
    settings = {
        "listen": f"127.0.0.1:{free_ports(1)[0]}",
        "cluster": (await client.admin.members()).members[0].address,
        "repository": here,
        "repositories": f"offsite={there}",
        "spool_directory": str(tmp_path / "spool"),
    }
    incidents = IncidentLog()
    coordinator = daemon.RunningCoordinator(
        parse_coordinator_config(settings), client, Heartbeats({}), incidents, PolicyWatch(incidents)
    )
    running = asyncio.create_task(coordinator.run(stop, None))
    try:
        async with AsyncCoordinator(settings["listen"]) as coordinator_client:

            async def is_listening() -> bool:
                with contextlib.suppress(Unavailable):
                    return await coordinator_client.policies.list() == []
                return False

            await async_until(is_listening)
            await coordinator_client.policies.create("nightly", cron="@yearly", copy_to=["offsite"], keep_last=1)

            async def count_events(word: str) -> int:
                return sum(word in event.text for event in (await coordinator_client.policies.get("nightly")).events)

            await coordinator_client.backups.create(policy="nightly")
            await async_until(lambda: count_events("copied"), 60)
            first_ids = open_repository(there).list_snapshot_ids()
            await coordinator_client.backups.create(policy="nightly")
            await async_until(
                lambda: not any(first_ids & open_repository(site).list_snapshot_ids() for site in (here, there)), 60
            )
            assert not await count_events("failed")
    finally:
        stop.set()
        await running
