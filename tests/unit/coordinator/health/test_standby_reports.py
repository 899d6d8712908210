"""What a primary concludes from the reports of its standbys: real directories, and a clock that the test moves."""

import asyncio
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from quiesce.errors import SwitchoverNotReady
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY, ArchiveCursor, ChangeLogStatus, Replication, StandbySource
from quiesce.v1.node_pb2 import Member, NodeStatus
from quiesce_coordinator.cluster_state.standbys import MAX_SILENCE_MS, REPORT_INTERVAL_MS, StandbyRosterStore
from quiesce_coordinator.health.standby_rules import check_expected_standbys
from quiesce_coordinator.health.state import HealthState
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.standby import reporting
from quiesce_coordinator.standby.readiness import SwitchoverCheck
from quiesce_coordinator.upkeep.queue import WorkQueue
from quiesce_coordinator.upkeep.results import UpkeepResults, WorkKey, WorkKind, WorkResult
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.standby_reports import StandbyReport, StandbyReports
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.copies import HOUR, START
from tests.support.coordinator.parts import make_context
from tests.support.coordinator.specs import make_spec

LAST_CHANGE = ChangePosition(50)
CHANGE_LOG = ChangeLogStatus(enabled=True, last=LAST_CHANGE.to_message())
POLICY = BackupPolicy.from_spec(make_spec(every_ms=HOUR, continuous_ms=HOUR), START)


class WatchingPrimary:
    """The watcher of a primary. The test writes the reports."""

    def __init__(self, directory: Path) -> None:
        self.time_ms = START
        self.directory = directory
        self.reports = StandbyReports(open_repository(directory, create=True), "c1")
        cluster = InProcessCluster()
        repositories = Repositories(cluster.async_client, {"default": str(directory)}, list_authority_fingerprints=list)
        self.context = make_context(cluster, repositories, lambda: self.time_ms)
        self.queue = WorkQueue(self.context)
        self.rosters = StandbyRosterStore(cluster.async_client)
        self.watcher = reporting.StandbyWatcher(self.context)

    async def expect(self, count: int) -> list[str]:
        await self.rosters.update_roster(lambda roster: roster.with_expected(count, self.time_ms))
        return await self.advance()

    def report(self, cluster_id: str, **fields: Any) -> None:
        defaults: dict[str, Any] = {"position": LAST_CHANGE, "time_ms": START, "written_ms": self.time_ms}
        self.reports.put_if_requested(StandbyReport(cluster_id, **defaults | fields))

    async def advance(self, duration_ms: int = REPORT_INTERVAL_MS) -> list[str]:
        """Let time pass, read the reports, and return the conditions."""
        self.time_ms += duration_ms
        await self.queue.plan([self.watcher.plan])
        await self.queue.wait_idle()
        nodes = [(Member(node_id=1), NodeStatus(leader_id=1, change_log=CHANGE_LOG))]
        state = HealthState(now_ms=self.time_ms, nodes=nodes, standbys=await self.rosters.load_roster())
        return [f"{found.severity} {found.kind} {found.subject}".strip() for found in check_expected_standbys(state)]


@pytest.fixture
async def primary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WatchingPrimary:
    monkeypatch.setattr(reporting, "fetch_change_log", AsyncMock(return_value=CHANGE_LOG))
    site = WatchingPrimary(tmp_path / "repository")
    await site.context.policies.put(None, POLICY)
    return site


async def test_standbys_write_only_while_they_are_expected(primary: WatchingPrimary) -> None:
    assert await primary.advance() == []
    primary.report("a")
    assert await primary.expect(1) == ["warning standby-silent"]
    assert await primary.advance(MAX_SILENCE_MS) == ["error standby-silent"]
    assert await primary.expect(0) == []
    primary.report("a")
    assert not list(primary.directory.glob("standbys/*/*"))


@pytest.mark.parametrize("skew_ms", [-100 * HOUR, 100 * HOUR])
async def test_silence_does_not_depend_on_the_clock_of_the_standby(primary: WatchingPrimary, skew_ms: int) -> None:
    await primary.expect(1)
    for _ in range(3):
        primary.report("a", written_ms=primary.time_ms + skew_ms)
        assert await primary.advance(HOUR) == []
    assert len(list(primary.directory.glob("standbys/*/*.json"))) == 1
    # Another coordinator takes over, and reads the last report for its first time.
    primary.watcher = reporting.StandbyWatcher(primary.context)
    assert await primary.advance(MAX_SILENCE_MS + 1) == ["error standby-silent a"]


async def test_each_of_two_standbys_is_watched_and_can_be_replaced(primary: WatchingPrimary) -> None:
    await primary.expect(2)
    (primary.directory / "standbys/c1/damaged.1.json").write_text("{")
    primary.report("a", position=ChangePosition(49))
    primary.report("b", error="a gap")
    assert await primary.advance(HOUR) == ["error standby-behind a", "error standby-stopped b"]
    primary.report("a")
    assert await primary.advance(HOUR) == ["error standby-silent b"]
    primary.report("c")
    assert await primary.advance() == []
    primary.report("c", is_promoted=True)
    assert await primary.advance() == ["error standby-stopped c"]


async def test_lost_mount_gets_no_request_and_no_report(primary: WatchingPrimary) -> None:
    await primary.expect(1)
    primary.watcher = reporting.StandbyWatcher(primary.context)
    await primary.advance()
    shutil.rmtree(primary.directory)
    await primary.advance()
    primary.report("a")
    assert not primary.directory.exists()


async def test_demotion_needs_a_new_report_from_one_standby_that_has_caught_up(primary: WatchingPrimary) -> None:
    await primary.expect(2)
    primary.report("a")
    primary.report("b", error="A gap.")
    primary.time_ms += 1
    check = SwitchoverCheck(primary.context, primary.queue, POLICY, LAST_CHANGE)
    await primary.advance()
    with pytest.raises(SwitchoverNotReady, match="a has not sent a new report"):
        await check.wait_until_ready(0, allow_undeclared=False)
    primary.report("a", position=ChangePosition(49))
    await primary.advance()
    with pytest.raises(SwitchoverNotReady, match="position 49 of 50"):
        await check.wait_until_ready(0, allow_undeclared=False)
    primary.report("a")
    assert await check.wait_until_ready(60, allow_undeclared=False) == ["Standby b has stopped: A gap."]


@pytest.mark.parametrize(
    ("fault", "has_report", "has_heartbeat"),
    [("", True, True), ("staging", False, True), ("unwritable", False, True), ("stopped", True, False),
     ("behind", True, False)],
)  # fmt: skip
async def test_report_and_heartbeat_of_a_standby(
    primary: WatchingPrimary, fault: str, has_report: bool, has_heartbeat: bool
) -> None:
    await primary.expect(1)
    source = StandbySource(cluster_id="c1", repository="default", staging=fault == "staging")
    cursor = ArchiveCursor(time_ms=START - HOUR if fault == "behind" else START)
    client = AsyncMock(cluster_id="a")
    client.admin.get_replication.return_value = Replication(role=CLUSTER_ROLE_STANDBY, source=source, cursor=cursor)
    result = WorkResult(2, "a gap") if fault == "stopped" else WorkResult()
    queue = AsyncMock()
    queue.load_results.return_value = UpkeepResults(((WorkKey(WorkKind.FOLLOW), result),))
    if fault == "unwritable":
        (primary.directory / f"standbys/c1/a.{primary.time_ms // HOUR}.json").mkdir()
    send_heartbeat = Mock()
    reporter = reporting.StandbyReporter(primary.context._replace(client=client), queue, send_heartbeat)
    await asyncio.gather(*(item.run() for item in reporter.plan([], LineageDecisions())))
    assert [report.error for report in primary.reports.request_and_read()] == ([result.error] if has_report else [])
    assert send_heartbeat.called == has_heartbeat
