"""The archiver as an item of the work queue. A queue of reports stands in for its process."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from quiesce.errors import ArchiverFailed
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS, clock_ms
from quiesce_coordinator.cluster_state.change_log import fetch_change_log
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.archiver_link import ArchiverLink
from quiesce_coordinator.scheduling.policies import BackupPolicy, RunKind
from quiesce_coordinator.upkeep import supervisor
from quiesce_coordinator.upkeep.archive_state import ArchiveProgress, ArchiverReport, ArchiverTask, ArchiveStateStore
from quiesce_coordinator.upkeep.queue import WorkQueue
from quiesce_core.repository.archive.archive import ArchiveEnd
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import make_context, new_repository
from tests.support.coordinator.specs import make_rules


async def test_archiver_follows_its_policy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reports = asyncio.Queue[Any]()
    alive = list[ArchiverTask]()

    async def read_reports() -> AsyncIterator[ArchiverReport]:
        while report := await reports.get():
            if isinstance(report, Exception):
                raise report
            yield report

    @contextlib.asynccontextmanager
    async def run_child(_program: object, task: ArchiverTask, **_: object) -> AsyncIterator[object]:
        alive.append(task)
        try:
            yield Mock(__aiter__=lambda _: read_reports())
        finally:
            alive.remove(task)

    async def observe(*new_reports: object) -> tuple[int, bool, bool]:
        """Return the number of archivers, whether a failure is stored, and whether the change log is on."""
        for report in new_reports:
            reports.put_nowait(report)
        await asyncio.sleep(10)
        return len(alive), bool((await queue.load_results()).failed), (await fetch_change_log(client)).enabled

    monkeypatch.setattr(supervisor, "run_child", run_child)
    cluster = InProcessCluster()
    spec = make_rules(continuous_ms=DAY_MS)
    client = cluster.async_client
    settings = supervisor.ArchiverSettings([], tmp_path / "archiver", 1)
    context = make_context(
        cluster, Repositories(client, {"default": new_repository(tmp_path)}, list_authority_fingerprints=list), clock_ms
    )
    queue = WorkQueue(context)
    policies = context.policies
    archive = supervisor.ArchiveSupervisor(context, queue, Mock(), Mock(), ArchiverLink(), settings)
    running = asyncio.create_task(queue.run([archive.plan]))
    async with archive.admit_policy(spec):
        assert (await fetch_change_log(client)).enabled
    assert await observe() == (0, False, False), "the policy was not stored"
    async with archive.admit_policy(spec):
        await policies.put(None, BackupPolicy.from_spec(spec, clock_ms()))
    assert await observe() == (1, False, True)

    position = ChangePosition(cluster.replica.state.applied[0])
    progress = ArchiveProgress(ArchiveEnd(1, position, 0, 0, ""), clock_ms())
    assert await observe(ArchiverReport(progress), ArchiverFailed(detail="it was killed")) == (1, True, True)
    assert alive[0].last_end == progress.end
    assert await observe(ArchiverReport(), None) == (1, True, True), "only a new file ends the error"
    assert await observe(ArchiverReport(progress)) == (1, False, True)
    assert [entry.value.progress for entry in await ArchiveStateStore(client).load_all()] == [progress]
    assert ChangePosition.from_message((await fetch_change_log(client)).archived) == position

    await policies.update_policy(spec.name, lambda old: old.with_runs(RunKind.BACKUP, table=old.backups.table.pause()))
    assert await observe() == (0, False, True)
    await policies.update_policy(spec.name, lambda old: old.resume(clock_ms()))
    assert await observe() == (1, False, True)
    await policies.remove(await policies.find_policy(spec.name))
    assert await observe() == (0, False, False)
    running.cancel()
    await asyncio.wait([running])
