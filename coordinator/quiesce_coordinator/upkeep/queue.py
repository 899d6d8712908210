"""The one work queue for upkeep, as in the controllers of Kubernetes. It runs in the leading coordinator.

Planners turn the policies into work items. The queue runs one task for each key, so a repository that hangs delays no
other. An item runs when it is new, when its inputs have changed, on request, and after its period or its back-off.
A new leader runs every item once, so each item derives what remains to be done from the repository and the cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import structlog

from quiesce.errors import QuiesceError
from quiesce.text import DAY_MS
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_DEMOTED, CLUSTER_ROLE_PRIMARY, ClusterRole
from quiesce_coordinator.cluster_state.documents import DocumentStore, define_json_class
from quiesce_coordinator.policies.policies import BackupPolicy
from quiesce_coordinator.policies.store import PolicyStore
from quiesce_coordinator.policies.timetable import RunRetry
from quiesce_coordinator.repositories.access import Lane, Repositories, RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageChecker, LineageDecisions
from quiesce_coordinator.upkeep.results import UpkeepResults, WorkKey, WorkKind, WorkResult
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.repository.storage.waiting import describe_outage
from quiesce_core.server.daemon_client import DaemonClient

log = structlog.get_logger("upkeep")

# A coordinator that does not lead may have changed a policy, or the clock may have been set.
PLAN_INTERVAL_S = 5.0
_RETRY_S = 2.0
# Work that errors have postponed for this long, although the cluster answers, counts as failed.
MAX_POSTPONED_MS = 600_000
# A demoted cluster must still bring its last changes to the standby.
ARCHIVING_ROLES = (CLUSTER_ROLE_PRIMARY, CLUSTER_ROLE_DEMOTED)
UPKEEP_RESULTS = define_json_class("Upkeep", UpkeepResults, get_key=lambda _: "results")


class UpkeepContext(NamedTuple):
    """What all upkeep works with. `clock` returns Unix milliseconds."""

    client: DaemonClient
    policies: PolicyStore
    repositories: Repositories
    lineage_checker: LineageChecker
    clock: Callable[[], int]

    def get_repository(self, name: str) -> RepositoryHandle:
        """Return a repository with the threads of upkeep. Raises UnknownRepository."""
        return self.repositories.get(name, Lane.UPKEEP)


class WorkItem(NamedTuple):
    """A piece of upkeep."""

    key: WorkKey
    run: Callable[[], Awaitable[object]]
    # What the work depends on. A change makes it due, also during its back-off.
    inputs: object = None
    # The pause after a success, and the pauses after failures.
    period_ms: float = DAY_MS
    retry: RunRetry = RunRetry()
    # The work does not end by itself, so new inputs cancel it.
    is_endless: bool = False
    # Its name in the event log of its policy, which gets its failures.
    title: str = ""
    # It runs only while the cluster has one of these roles. A standby must not change the repositories of its primary.
    roles: tuple[ClusterRole.ValueType, ...] = (CLUSTER_ROLE_PRIMARY,)
    # The name of a repository that it reads, besides the repository in its key.
    source: str | None = None
    # Work that must resume quickly is also tried at this interval during its back-off. These extra attempts do not
    # count as failures, so `retry` still decides when an outage becomes an error.
    probe_ms: float = math.inf


Planner = Callable[[Sequence[BackupPolicy], LineageDecisions], Iterable[WorkItem]]


class WorkPostponed(Exception):
    """The work has neither succeeded nor failed. It keeps its last result, and is tried again.

    If it is raised from another error, that error counts as a failure after MAX_POSTPONED_MS.
    """


@contextlib.contextmanager
def postpone_on_error(*, unless: tuple[type[QuiesceError], ...] = ()) -> Iterator[None]:
    """Turn errors into WorkPostponed, so that an outage of the cluster raises no alarm about a repository."""
    try:
        yield
    except unless:
        raise
    except QuiesceError as error:
        log.warning("upkeep is postponed", error=error.message())
        raise WorkPostponed from error


@dataclass(slots=True)
class _QueueEntry:
    item: WorkItem
    is_requested: bool = True
    # The attempts since the last success, the end of the last one in Unix milliseconds, and the pause after it.
    attempts: int = 0
    ended_ms: int = 0
    pause_ms: float = 0
    timer: asyncio.TimerHandle | None = None
    # The end of the last attempt that has counted as a success or a failure.
    counted_ms: int = 0
    # Since when errors have postponed each attempt.
    postponed_since_ms: int | None = None
    # While an attempt runs: its start on the monotonic clock, and the outage for whose end it waits.
    started_s: float = 0.0
    outage: str = ""


class WorkQueue:
    """Runs the upkeep."""

    def __init__(self, context: UpkeepContext) -> None:
        self._store = DocumentStore(context.client, UPKEEP_RESULTS)
        self._store_lock = asyncio.Lock()
        self._admin = context.client.admin
        self._policies = context.policies
        self._lineage_checker = context.lineage_checker
        self._repositories = context.repositories
        self._clock = context.clock
        self._entries: dict[WorkKey, _QueueEntry] = {}
        self._tasks: dict[WorkKey, asyncio.Task[None]] = {}
        self._failed: dict[WorkKey, WorkResult] = {}

    async def run(self, planners: Sequence[Planner]) -> None:
        """Follow the policies until cancelled. All tasks have ended afterwards."""
        try:
            await run_periodically(partial(self.plan, planners), self._policies.changed, _RETRY_S, "upkeep")
        finally:
            self._entries.clear()
            for key in self._tasks:
                self._cancel_task(key)
            await self.wait_idle()

    async def plan(self, planners: Sequence[Planner]) -> float:
        """Start the work that is due, and cancel the work that no policy needs. Return the seconds to the next plan."""
        try:
            await self._plan(planners)
        except QuiesceError:
            # An outage of the cluster has its own conditions, and explains why work is postponed.
            for entry in self._entries.values():
                entry.postponed_since_ms = None
            raise
        return PLAN_INTERVAL_S

    async def _plan(self, planners: Sequence[Planner]) -> None:
        if not self._entries:
            # A takeover must not end an alarm.
            results = await self.load_results()
            self._failed = {key: result._replace(is_waiting=False) for key, result in results.failed if result.failures}
        decisions = await self._lineage_checker.load_decisions()
        policies = await self._policies.load_policies()
        role = (await self._admin.get_replication()).role
        items = {item.key: item for planner in planners for item in planner(policies, decisions) if role in item.roles}
        for key in self._entries.keys() - items.keys():
            log.debug("upkeep is no longer needed", **key._asdict())
            del self._entries[key]
            self._cancel_task(key)
        for key, item in items.items():
            entry = self._entries.setdefault(key, _QueueEntry(item))
            if item.inputs != entry.item.inputs:
                log.debug("upkeep is due, because its inputs have changed", **key._asdict())
                entry.is_requested = True
                if item.is_endless:
                    self._cancel_task(key)
            entry.item = item
            if key in self._tasks and not item.is_endless:
                self.record_outage(key, self._find_outage(entry))
            self._start_if_due(key)
        # A pause must not end an alarm either.
        paused = {policy.spec.name for policy in policies if policy.paused}
        self._failed = {key: result for key, result in self._failed.items() if key in items or key.policy in paused}
        await self._store_results()

    def request(self, kind: WorkKind, repository: str | None = None) -> None:
        """Run the work of a kind now, or once more if it is running. Only the leader has any work."""
        for key, entry in self._entries.items():
            if key.kind is kind and repository in (None, key.repository):
                entry.is_requested = True
                self._start_if_due(key)

    def is_running(self, key: WorkKey) -> bool:
        """Return whether the work of a key is running."""
        return key in self._tasks

    async def wait_idle(self, keys: Sequence[WorkKey] | None = None) -> None:
        """Wait until the work of these keys, or all work, has ended. It continues after a cancellation."""
        while tasks := [task for key, task in self._tasks.items() if keys is None or key in keys]:
            await asyncio.wait(tasks)

    async def load_results(self) -> UpkeepResults:
        """Return the results that the leading coordinator has stored."""
        return await self._store.load_single() or UpkeepResults()

    def record_result(self, key: WorkKey, error: str = "", reason: str = "") -> None:
        """Record a failure, or a success without `error`. Endless work calls this while it runs."""
        before = self._failed.pop(key, WorkResult())
        if error:
            self._failed[key] = WorkResult(before.failures + 1, error, reason)
        elif key in self._entries:
            self._entries[key].attempts = 0
        if error != before.error:
            if error:
                log.warning("upkeep failed", **key._asdict(), error=error)
            else:
                log.info("upkeep works again", **key._asdict())
                self._retry_failed_work(key.repository)
            # The next plan stores the result.
            self._policies.changed.set()

    def record_outage(self, key: WorkKey, outage: str) -> None:
        """Record why running work waits for a repository, or "" if it does not. Endless work calls this itself.

        A request is repeated for many minutes before it fails, and the status must name the cause much earlier.
        """
        if (entry := self._entries.get(key)) is not None and outage != entry.outage:
            log.debug("upkeep waits" if outage else "upkeep waits no longer", **key._asdict(), cause=outage)
            entry.outage = outage
            self._policies.changed.set()

    def _find_outage(self, entry: _QueueEntry) -> str:
        names = (name for name in (entry.item.key.repository or None, entry.item.source) if name is not None)
        outages = (describe_outage(self._repositories.find_location(name), entry.started_s) for name in names)
        return next(filter(None, outages), "")

    def _retry_failed_work(self, repository: str) -> None:
        """End the back-off of the work in a repository that may just have been repaired."""
        for key in list(self._failed):
            if repository and key.repository == repository and not self.is_running(key):
                self.request(key.kind, repository)

    def _cancel_task(self, key: WorkKey) -> None:
        # A second cancellation would interrupt the cleanup, such as the wait for the death of the archiver.
        if (task := self._tasks.get(key)) and not task.cancelling():
            task.cancel()

    def _start_if_due(self, key: WorkKey) -> None:
        if (entry := self._entries.get(key)) is None or key in self._tasks:
            return
        if entry.timer is not None:
            entry.timer.cancel()
        # The work is also due if the clock was set back.
        if not entry.is_requested and 0 <= (idle_ms := self._clock() - entry.ended_ms) < entry.pause_ms:
            wait_s = (entry.pause_ms - idle_ms) / 1000
            entry.timer = asyncio.get_running_loop().call_later(wait_s, self._start_if_due, key)
            return

        def start_next(_ended: object) -> None:
            del self._tasks[key]
            self._start_if_due(key)

        log.debug("upkeep starts", **key._asdict(), is_requested=entry.is_requested, attempts=entry.attempts)
        entry.is_requested = False
        entry.started_s = time.monotonic()
        # Any caller may request work. It must not run with that caller's rights, or in its share of the threads.
        self._tasks[key] = asyncio.create_task(self._run_item(entry), context=contextvars.Context())
        self._tasks[key].add_done_callback(start_next)

    async def _run_item(self, entry: _QueueEntry) -> None:
        item = entry.item
        failure = await self._attempt_item(entry)
        entry.attempts += 1
        entry.ended_ms = self._clock()
        backoff_ms = item.retry.compute_backoff_ms(entry.attempts)
        if isinstance(failure, WorkPostponed):
            entry.pause_ms = min(backoff_ms, item.period_ms, item.probe_ms)
            log.debug("upkeep is postponed", **item.key._asdict(), pause_ms=entry.pause_ms)
            return
        error, reason = _describe_failure(failure)
        entry.pause_ms = min(backoff_ms, item.probe_ms) if error else item.period_ms
        log.debug("upkeep has ended", **item.key._asdict(), error=error, pause_ms=entry.pause_ms)
        if error and self._is_probe(entry):
            self._failed[item.key] = self._failed[item.key]._replace(error=error, reason=reason)
            return
        entry.counted_ms = entry.ended_ms
        had_failed = item.key in self._failed
        self.record_result(item.key, error, reason)
        # The next plan stores the result in any case.
        with warn_on_error("the result of upkeep is not stored yet", QuiesceError, **item.key._asdict()):
            if error or had_failed:
                await self._store_results()
            if error and item.title:
                await self._policies.add_events(item.key.policy, entry.ended_ms, [f"{item.title} failed: {error}"])

    def _is_probe(self, entry: _QueueEntry) -> bool:
        """Return whether the last attempt was an extra one during a back-off: see `WorkItem.probe_ms`."""
        item = entry.item
        if item.probe_ms == math.inf or item.key not in self._failed:
            return False
        return 0 <= entry.ended_ms - entry.counted_ms < item.retry.compute_backoff_ms(self._failed[item.key].failures)

    async def _attempt_item(self, entry: _QueueEntry) -> BaseException | None:
        """Run the work once, and return its error. No error may end the coordinator, which makes the backups."""
        failure: BaseException | None = None
        try:
            await entry.item.run()
        except (QuiesceError, WorkPostponed) as error:
            failure = error
        except Exception as bug:
            log.exception("upkeep failed unexpectedly", **entry.item.key._asdict())
            failure = bug
        finally:
            self.record_outage(entry.item.key, "")
        if not isinstance(failure, WorkPostponed) or failure.__cause__ is None:
            entry.postponed_since_ms = None
        elif entry.postponed_since_ms is None:
            entry.postponed_since_ms = self._clock()
        elif self._clock() - entry.postponed_since_ms >= MAX_POSTPONED_MS:
            return failure.__cause__
        return failure

    async def _store_results(self) -> None:
        async with self._store_lock:
            # Compare with the cluster, so that a late write of an earlier leader does not stay.
            if (results := self._build_results()) != await self.load_results():
                await self._store.store_single(results)

    def _build_results(self) -> UpkeepResults:
        results = dict(self._failed)
        for key, entry in self._entries.items():
            if entry.outage:
                results[key] = results.get(key, WorkResult())._replace(error=entry.outage, is_waiting=True)
        return UpkeepResults(tuple(sorted(results.items())))


def _describe_failure(failure: BaseException | None) -> tuple[str, str]:
    """Return the message and the reason of an error. Both are empty for a success."""
    if isinstance(failure, QuiesceError):
        return failure.message(), failure.reason
    return ("" if failure is None else repr(failure)), ""


async def run_periodically(
    check: Callable[[], Awaitable[float]], wake_event: asyncio.Event, retry_s: float, name: str
) -> None:
    """Call `check` until cancelled. It returns the seconds until the next call, and `wake_event` ends the pause early.

    A QuiesceError is logged with `name`, and the next call follows after `retry_s` seconds.
    """
    while True:
        wake_event.clear()
        try:
            wait_s = await check()
        except QuiesceError as error:
            log.warning("the cluster cannot be used", by=name, error=error.message())
            wait_s = retry_s
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await wake_event.wait()
