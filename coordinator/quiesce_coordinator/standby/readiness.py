"""Checks before a demotion that a standby can take over soon (cloudnative-pg/cloudnative-pg#11110).

A demotion stops all writes until a standby is promoted. The check therefore records the position of the latest write,
and waits until a standby reaches it. The cluster keeps accepting writes in the meantime.
"""

import asyncio
import contextlib
import time
from functools import partial

from quiesce.durations import POLL_S, SLOW_POLL_S
from quiesce.errors import QuiesceError, RoleChangeRefused, SwitchoverNotReady
from quiesce.records.changes import ChangePosition
from quiesce.text import format_age
from quiesce_coordinator.cluster_state.standbys import KnownStandby, StandbyRosterStore
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.standby.resumption import decode_policies, find_newest_policies
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkQueue
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.waiting import poll_until
from quiesce_core.repository.archive.archive import Archive

_UNDECLARED_WARNING = (
    "No standby is declared with `quiesce standby expect`, so only the repositories were checked. If the standby "
    "is not running, undo the demotion with `quiesce standby cancel-demotion`."
)


class SwitchoverCheck:
    """Waits for a standby to reach `position`. Runs in the leader. `policy` is the continuous backup policy."""

    def __init__(
        self, context: UpkeepContext, queue: WorkQueue, policy: BackupPolicy, position: ChangePosition
    ) -> None:
        self._context = context
        self._queue = queue
        self._policy = policy
        self._position = position
        self._rosters = StandbyRosterStore(context.client)
        self._began_ms = context.clock()

    async def wait_until_ready(self, wait_s: float, *, allow_undeclared: bool) -> list[str]:
        """Wait until a switchover can begin, and return warnings.

        Raises:
            RoleChangeRefused: no standby is declared, and `allow_undeclared` is not set.
            SwitchoverNotReady: no standby or repository caught up within `wait_s`.
        """
        if (await self._rosters.load_roster()).expected:
            return await self._wait_for_standbys(wait_s)
        if not allow_undeclared:
            detail = (
                "no standby is declared, so there may be no cluster that can take over the writes. Declare the "
                "standby with `quiesce standby expect`. If it cannot write reports, use `allow_undeclared=True`"
            )
            raise RoleChangeRefused(detail=detail)
        # An undeclared standby may follow any of the repositories.
        waits = (self._wait_for_repository(name, wait_s) for name in self._policy.repositories)
        if obstacles := list(filter(None, await asyncio.gather(*waits))):
            raise SwitchoverNotReady(detail=" ".join(obstacles).rstrip("."))
        return [_UNDECLARED_WARNING]

    async def _wait_for_standbys(self, wait_s: float) -> list[str]:
        """Poll the standbys' reports until all healthy standbys are ready. After `wait_s`, one is enough.

        Return a warning for each standby that is not ready and must not be promoted.

        Raises:
            SwitchoverNotReady: no standby became ready within `wait_s`.
        """
        deadline_s = time.monotonic() + wait_s
        while True:
            self._queue.request(WorkKind.WATCH_STANDBYS)
            # The pause comes first, because the work queue needs a moment to read the reports.
            await asyncio.sleep(POLL_S)
            roster = await self._rosters.load_roster()
            now_ms = self._context.clock()
            standbys = roster.list_current(now_ms)

            obstacles: dict[KnownStandby, str] = {}
            for standby in standbys:
                if obstacle := await self._check_standby(standby):
                    obstacles[standby] = obstacle
            warnings = list(obstacles.values())
            if len(standbys) < roster.expected:
                warnings.append("An expected standby has never reported.")

            is_any_ready = len(obstacles) < len(standbys)
            are_others_down = all(standby.is_silent(now_ms) or standby.report.error for standby in obstacles)
            is_overdue = time.monotonic() >= deadline_s
            if is_any_ready and (are_others_down or is_overdue):
                return warnings
            if is_overdue:
                raise SwitchoverNotReady(detail=" ".join(warnings).rstrip("."))

    async def _check_standby(self, standby: KnownStandby) -> str:
        """Return why a standby is not ready, or an empty string."""
        report = standby.report
        name = f"Standby {report.cluster_id}"
        if report.is_promoted:
            return f"{name} was already promoted."
        if report.error:
            return f"{name} has stopped: {report.error}"
        if failure := await self._check_delivery(standby.repository):
            return f"{name} is not receiving changes. {failure}"
        # Only a report written after this check began proves that the standby is still running.
        if not self._began_ms <= standby.written_after_ms <= self._context.clock():
            age = format_age(self._context.clock() - standby.seen_ms)
            return f"{name} has not sent a new report. The last one arrived {age}."
        if report.position < self._position:
            return f"{name} has reached position {report.position} of {self._position}."
        return await self._check_policies(standby.repository)

    async def _wait_for_repository(self, name: str, wait_s: float) -> str:
        """Wait until a repository reaches the position, and return "". On a timeout, return the reason instead."""
        obstacle = f"Repository {name} is not responding."

        async def has_reached_position() -> bool:
            nonlocal obstacle
            obstacle = await self._check_repository(name)
            return not obstacle

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await poll_until(has_reached_position, SLOW_POLL_S)
        return obstacle

    async def _check_repository(self, name: str) -> str:
        timeline_id = await self._context.lineage_checker.fetch_timeline_id()
        try:
            end = await self._context.repositories.get(name).run(lambda opened: Archive(opened, timeline_id).read_end())
        except QuiesceError as error:
            return f"Repository {name} cannot be read: {error.message()}"
        if failure := await self._check_delivery(name):
            return failure
        if end is None or end.position < self._position:
            return f"Repository {name} has not yet received the changes up to position {self._position}."
        return await self._check_policies(name)

    async def _check_policies(self, name: str) -> str:
        """Return why a promotion would find outdated policies in a repository, or ""."""
        timeline_id = await self._context.lineage_checker.fetch_timeline_id()
        try:
            repository = self._context.repositories.get(name)
            manifest = await repository.run(partial(find_newest_policies, timeline_id=timeline_id))
        except QuiesceError as error:
            return f"Repository {name} cannot be read: {error.message()}"
        current = [(policy.spec, policy.paused) for policy in await self._context.policies.load_policies()]
        if manifest is None or current == [(policy.spec, policy.was_paused) for policy in decode_policies(manifest)]:
            return ""
        return (
            f"The policies have changed since the last snapshot in repository {name}, from which a standby takes them. "
            f"Run `quiesce backup --policy {self._policy.spec.name}`."
        )

    async def _check_delivery(self, name: str) -> str:
        """Return why new changes cannot reach a repository, or "". On an idle cluster, positions do not reveal this."""
        keys = WorkKey(WorkKind.ARCHIVE), WorkKey(WorkKind.COPY_CHANGES, name, self._policy.spec.name)
        error = (await self._queue.load_results()).get_worst(*keys).error
        return f"Changes are not reaching repository {name}: {error}" if error else ""
