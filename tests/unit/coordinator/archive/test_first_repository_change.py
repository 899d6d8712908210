"""A continuous policy swaps its first repository with a copy that lags. The archiver runs in the test's process."""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from dev.harness.archives import make_change
from dev.harness.waiting import async_until
from quiesce.errors import ArchiveDiverged, RepositoryUnusable
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS, clock_ms
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.archiver_link import ArchiverLink
from quiesce_coordinator.scheduling.policies import BackupPolicy, CopyState
from quiesce_coordinator.upkeep import archiver, supervisor
from quiesce_coordinator.upkeep.archive_state import ArchiverReport, ArchiverTask
from quiesce_coordinator.upkeep.copier import Copier
from quiesce_coordinator.upkeep.queue import WorkQueue
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.coverage import compute_coverage
from tests.support.cluster import CLUSTER_ID, InProcessCluster
from tests.support.coordinator.parts import make_context, new_repository
from tests.support.coordinator.specs import make_spec
from tests.support.nodes import entries
from tests.support.nodes.changes import trim


class TwoRepositories:
    """A cluster with the repositories `default` and `offsite`."""

    def __init__(self, directory: Path) -> None:
        self.cluster = InProcessCluster()
        self.cluster.apply(entries.new_database())
        self.addresses = {name: new_repository(directory / name) for name in ("default", "offsite")}
        repositories = Repositories(self.cluster.async_client, self.addresses, list_authority_fingerprints=list)
        self.context = make_context(self.cluster, repositories, clock_ms)
        self._settings = supervisor.ArchiverSettings([], directory / "archiver", 60)

    @property
    def position(self) -> ChangePosition:
        return ChangePosition(self.cluster.replica.state.applied[0])

    def open_archive(self, name: str) -> Archive:
        return Archive(open_repository(self.addresses[name]), CLUSTER_ID)

    @contextlib.asynccontextmanager
    async def run_child(self, _program: object, task: ArchiverTask, **_: object) -> AsyncIterator[object]:
        reports = asyncio.Queue[ArchiverReport]()

        async def read_reports() -> AsyncIterator[ArchiverReport]:
            while True:
                yield await reports.get()

        running = asyncio.create_task(archiver.Archiver(task, self.cluster.async_client, reports.put_nowait).run())
        try:
            yield Mock(__aiter__=lambda _: read_reports())
        finally:
            running.cancel()
            await asyncio.wait([running])

    async def archive_writes(self, first: str, copy: str, count: int) -> None:
        """Change the policy's repositories, start a coordinator, and stop it when it has archived `count` writes."""
        spec = make_spec(every_ms=DAY_MS, continuous_ms=DAY_MS, repository=first, copy_to=[copy])
        self.policy = replace(BackupPolicy.from_spec(spec, clock_ms()), copies=(CopyState(copy, "s1"),))
        stored = await self.context.policies.load_all()
        await self.context.policies.put(stored[0] if stored else None, self.policy)
        queue = WorkQueue(self.context)
        archive = supervisor.ArchiveSupervisor(self.context, queue, Mock(), Mock(), ArchiverLink(), self._settings)
        running = asyncio.create_task(queue.run([archive.plan]))
        try:
            await asyncio.sleep(1)
            for _ in range(count):
                self.cluster.apply(entries.write(entries.create("V")))
                await self._wait_for_archive(first, self.position)
            # Let the coordinator report the archived position to the cluster.
            await asyncio.sleep(1)
        finally:
            running.cancel()
            await asyncio.wait([running])

    async def _wait_for_archive(self, name: str, position: ChangePosition) -> None:
        archive = self.open_archive(name)
        await async_until(lambda: (end := archive.read_end()) and end.position >= position, every_s=0.1)

    async def copy_changes(self) -> None:
        decisions = await self.context.lineage_checker.load_decisions()
        _, copy_changes = Copier(self.context, Throttle(0), Mock()).plan([self.policy], decisions)
        await copy_changes.run()

    async def swap_while_default_is_down(self) -> None:
        address = self.addresses["default"]
        shutil.move(address, f"{address}.unmounted")
        await self.archive_writes("offsite", "default", 2)
        shutil.move(f"{address}.unmounted", address)


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TwoRepositories:
    """The last three writes have not been copied from `default` to `offsite`."""
    site = TwoRepositories(tmp_path)
    monkeypatch.setattr(supervisor, "run_child", site.run_child)
    monkeypatch.setattr(archiver, "FLUSH_INTERVAL_S", 0.0)
    monkeypatch.setattr(archiver, "IDLE_PAUSES_S", (1e6,))
    await site.archive_writes("default", "offsite", 2)
    await site.copy_changes()
    await site.archive_writes("default", "offsite", 3)
    return site


async def test_new_first_repository_catches_up_before_the_archiver_appends(site: TwoRepositories) -> None:
    for first, copy in (("offsite", "default"), ("default", "offsite")):
        end = site.open_archive(copy).read_end()
        assert end is not None
        site.cluster.apply(trim(end.position))
        await site.archive_writes(first, copy, 2)
    await site.copy_changes()
    assert site.open_archive("offsite").read_end() == site.open_archive("default").read_end()
    assert compute_coverage(site.open_archive("offsite")).gaps == []


@pytest.mark.extended
@pytest.mark.parametrize("is_trimmed", [False, True])
async def test_swap_during_an_outage_is_no_rollback_and_a_new_timeline_resolves_it(
    site: TwoRepositories, is_trimmed: bool
) -> None:
    if is_trimmed:
        site.cluster.apply(trim(site.position))
    await site.swap_while_default_is_down()
    with pytest.raises(RepositoryUnusable, match="policy changed its first repository"):
        await site.copy_changes()

    checker = site.context.lineage_checker
    repository = site.context.repositories.get("default")
    await checker.check_lineage_conflicts(repository)
    assert await checker.has_forked()
    assert await checker.confirm_new_lineage(repository, dry_run=False) == ([], False)
    assert await checker.fetch_timeline_id() != CLUSTER_ID
    assert not await checker.has_forked()


async def test_swap_during_an_outage_does_not_hide_a_rollback(site: TwoRepositories) -> None:
    archive = site.open_archive("default")
    end = archive.read_end()
    assert end is not None
    lost_write = make_change(end.position.log_index + 1)
    archive.append(end, [lost_write], ChangePosition(end.position.log_index + 1), end.time_ms)
    await site.swap_while_default_is_down()
    with pytest.raises(ArchiveDiverged):
        await site.copy_changes()
    assert await site.context.lineage_checker.load_diverged_location() == site.addresses["default"]
