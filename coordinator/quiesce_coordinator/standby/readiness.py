"""The check before a demotion: writes stop only if a standby can take over soon (cloudnative-pg/cloudnative-pg#11110).

The check notes the newest write, and waits until a standby has it. The cluster accepts writes meanwhile.
"""

from __future__ import annotations

import asyncio
import time

from quiesce import reasons
from quiesce.errors import QuiesceError
from quiesce.records.changes import ChangePosition
from quiesce.text import format_age
from quiesce_coordinator.cluster_state.standbys import KnownStandby, StandbyRosterStore
from quiesce_coordinator.policies.policies import BackupPolicy
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkQueue
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.repository.archive.archive import Archive

_POLL_S = 0.5
_UNDECLARED_WARNING = (
    "No standby is declared with `quiesce standby expect`, so only the repositories were checked. If the standby "
    "does not run, use `quiesce standby demote --cancel`."
)


class SwitchoverCheck:
    """One check, in the leading coordinator. `policy` has continuous backup, and `position` is the newest write."""

    def __init__(
        self, context: UpkeepContext, queue: WorkQueue, policy: BackupPolicy, position: ChangePosition
    ) -> None:
        self._context = context
        self._queue = queue
        self._policy = policy
        self._position = position
        self._rosters = StandbyRosterStore(context.client)
        self._began_ms = context.clock()

    async def wait_until_ready(self, wait_s: float) -> list[str]:
        """Wait until a switchover can begin, and return warnings. Raises SwitchoverNotReady after `wait_s`."""
        if (await self._rosters.load_roster()).expected:
            return await self._wait_for_standbys(wait_s)
        # An undeclared standby may follow any of the repositories.
        waits = (self._wait_for_repository(name, wait_s) for name in self._policy.repositories)
        if obstacles := list(filter(None, await asyncio.gather(*waits))):
            raise reasons.switchover_not_ready(detail=" ".join(obstacles).rstrip("."))
        return [_UNDECLARED_WARNING]

    async def _wait_for_standbys(self, wait_s: float) -> list[str]:
        """Wait for all standbys that work. One is enough, and the result names those that must not be promoted."""
        deadline_s = time.monotonic() + wait_s
        while True:
            self._queue.request(WorkKind.WATCH_STANDBYS)
            await asyncio.sleep(_POLL_S)
            roster = await self._rosters.load_roster()
            now_ms = self._context.clock()
            standbys = roster.list_current(now_ms)
            obstacles = {standby: text for standby in standbys if (text := await self._check_standby(standby))}
            texts = list(obstacles.values())
            if len(standbys) < roster.expected:
                texts.append("An expected standby has never reported.")
            is_any_ready = len(obstacles) < len(standbys)
            are_others_down = all(standby.is_silent(now_ms) or standby.report.error for standby in obstacles)
            is_overdue = time.monotonic() >= deadline_s
            if is_any_ready and (are_others_down or is_overdue):
                return texts
            if is_overdue:
                raise reasons.switchover_not_ready(detail=" ".join(texts).rstrip("."))

    async def _check_standby(self, standby: KnownStandby) -> str:
        """Return why a standby is not ready, or an empty string."""
        report = standby.report
        name = f"Standby {report.cluster_id}"
        if report.is_promoted:
            return f"{name} was promoted already."
        if report.error:
            return f"{name} has stopped: {report.error}"
        if failure := await self._check_delivery(standby.repository):
            return f"{name} gets no changes. {failure}"
        # An earlier report does not prove that it still runs.
        if not self._began_ms <= standby.written_after_ms <= self._context.clock():
            age = format_age(self._context.clock() - standby.seen_ms)
            return f"{name} has sent no new report. The last one arrived {age}."
        if report.position < self._position:
            return f"{name} has reached position {report.position} of {self._position}."
        return ""

    async def _wait_for_repository(self, name: str, wait_s: float) -> str:
        """Return an empty string as soon as a repository has the position, or else the last obstacle."""
        obstacle = f"Repository {name} does not answer."
        try:
            async with asyncio.timeout(wait_s):
                while obstacle := await self._check_repository(name):  # noqa: ASYNC110 - a repository sends no events
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            return obstacle
        return ""

    async def _check_repository(self, name: str) -> str:
        timeline_id = await self._context.lineage_checker.fetch_timeline_id()
        try:
            end = await self._context.repositories.get(name).run(lambda opened: Archive(opened, timeline_id).read_end())
        except QuiesceError as error:
            return f"Repository {name} cannot be read: {error.message()}"
        if failure := await self._check_delivery(name):
            return failure
        if end is None or end.position < self._position:
            return f"Repository {name} lacks changes up to position {self._position}."
        return ""

    async def _check_delivery(self, name: str) -> str:
        """Return why the demotion would not reach a repository. On an idle cluster, positions do not show that."""
        keys = WorkKey(WorkKind.ARCHIVE), WorkKey(WorkKind.COPY_CHANGES, name, self._policy.spec.name)
        error = (await self._queue.load_results()).get_worst(*keys).error
        return f"Changes do not reach repository {name}: {error}" if error else ""
