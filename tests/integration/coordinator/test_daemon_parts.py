"""All parts of a coordinator together, on the cluster in one process."""

import asyncio
import contextlib
import random
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import pytest

from dev.harness.cluster import free_ports
from dev.harness.waiting import async_until
from quiesce.client import AsyncCoordinator
from quiesce.errors import QuiesceError, Unavailable
from quiesce.v1.conditions_pb2 import GetHealthRequest, HealthReport
from quiesce_coordinator import daemon
from quiesce_coordinator.config import parse_coordinator_config
from quiesce_coordinator.health.heartbeats import Heartbeats
from quiesce_coordinator.health.report import ask_coordinators
from quiesce_coordinator.incidents import IncidentLog
from quiesce_coordinator.scheduling.watch import PolicyWatch
from quiesce_core.repository import open_repository
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import new_repository
from tests.support.repository.verification import verify_snapshot
from tests.support.sampling import choose_seeds


class CopyingCoordinator(NamedTuple):
    """A running coordinator with the policy `nightly`, which backs up to `here` and copies to `there`."""

    address: str
    client: AsyncCoordinator
    here: str
    there: str

    async def count_events(self, word: str) -> int:
        return sum(word in event.text for event in (await self.client.policies.get("nightly")).events)

    async def read_conditions(self) -> set[tuple[str, str]]:
        report = await ask_coordinators(self.address, get_daemon_credentials(), GetHealthRequest(refresh=True))
        assert isinstance(report, HealthReport), report
        return {(condition.kind, condition.subject) for condition in report.conditions}


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[CopyingCoordinator]:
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
            yield CopyingCoordinator(settings["listen"], coordinator_client, here, there)
    finally:
        stop.set()
        await running


@pytest.mark.extended
async def test_backups_of_a_policy_are_copied_and_pruned(site: CopyingCoordinator) -> None:
    await site.client.backups.create(policy="nightly")
    await async_until(lambda: site.count_events("copied"), 60)
    first_ids = open_repository(site.there).list_snapshot_ids()
    await site.client.backups.create(policy="nightly")
    locations = (site.here, site.there)
    await async_until(
        lambda: not any(first_ids & open_repository(location).list_snapshot_ids() for location in locations), 60
    )
    assert not await site.count_events("failed")


def list_restorable_snapshots(location: str) -> set[str]:
    """Return the ids of the snapshots whose data can all be read."""
    restorable_ids = set()
    with contextlib.suppress(QuiesceError):
        repository = open_repository(location)
        for snapshot_id in repository.list_snapshot_ids():
            with contextlib.suppress(QuiesceError):
                verify_snapshot(repository, snapshot_id)
                restorable_ids.add(snapshot_id)
    return restorable_ids


def change_repository(location: str, generator: random.Random) -> str:
    """Remove a random file or directory, overwrite a file, or replace the whole repository. Return what was done."""
    root = Path(location)
    if generator.random() < 0.1:
        shutil.rmtree(root)
        open_repository(location, create=True)
        return f"{root} was replaced"
    path = generator.choice([root, *sorted(root.rglob("*"))])
    if path.is_dir():
        shutil.rmtree(path)
    elif generator.random() < 0.5:
        path.unlink()
    else:
        # The size changes, because other content of the same size in a pack is found only by the periodic scrub.
        path.write_bytes(generator.randbytes(path.stat().st_size // 2))
        return f"{path} was overwritten"
    return f"{path} was removed"


@pytest.mark.long
@pytest.mark.promise("P30", fault="random changes of a repository or its copy")
@pytest.mark.parametrize("seed", choose_seeds(16))
async def test_random_loss_in_a_repository_is_reported_or_repaired(site: CopyingCoordinator, seed: int) -> None:
    generator = random.Random(seed)
    await site.client.policies.update("nightly", keep_last=10)
    await site.client.backups.create(policy="nightly")
    await async_until(lambda: site.count_events("copied"), 60)
    name, location = generator.choice([("default", site.here), ("offsite", site.there)])
    earlier_conditions = await site.read_conditions()

    restorable_ids = list_restorable_snapshots(location)
    assert restorable_ids
    changes = []
    while list_restorable_snapshots(location) == restorable_ids:
        changes.append(change_repository(location, generator))

    async def is_reported_or_repaired() -> bool:
        if any(subject == name for _, subject in await site.read_conditions() - earlier_conditions):
            return True
        # A new backup or copy can upload a missing object again before the status has shown the damage.
        return restorable_ids <= list_restorable_snapshots(location)

    await async_until(is_reported_or_repaired, 10, f"a condition reports that {changes}")
