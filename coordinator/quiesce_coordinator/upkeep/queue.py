"""The work queue that runs all upkeep in the leading coordinator. It is modeled on Kubernetes controllers.

Every few seconds, planner functions turn the policies into work items. The queue runs at most one task per item key,
and different keys run concurrently, so a hung repository does not delay the others. An item runs when it is new, when
its inputs change, on request, and when its period or backoff expires.

A new leader runs every item once, so an item must derive the remaining work from the repository and the cluster.
"""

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
from quiesce_coordinator.cluster_state.documents import CachedDocumentStore
from quiesce_coordinator.incidents import IncidentLog
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.lineage import LineageChecker, LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_coordinator.scheduling.timetable import RunRetry
from quiesce_coordinator.scheduling.trial_guard import TrialGuard
from quiesce_coordinator.upkeep.results import UPKEEP_RESULTS, UpkeepResults, WorkKey, WorkKind, WorkResult
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.waiting import run_periodically
from quiesce_core.repository.storage.waiting import describe_outage
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.system_cache import share_validation

log = structlog.get_logger("upkeep")

# Plan periodically, because another coordinator may have changed a policy, or the clock may have been adjusted.
PLAN_INTERVAL_S = 5.0
# Work counts as failed if errors keep postponing it for this long while the cluster is reachable.
MAX_POSTPONED_MS = 600_000
# A demoted cluster keeps archiving, because its last changes must still reach the standby.
ARCHIVING_ROLES = (CLUSTER_ROLE_PRIMARY, CLUSTER_ROLE_DEMOTED)


class UpkeepContext(NamedTuple):
    """The dependencies that all upkeep shares. `clock` returns Unix milliseconds."""

    client: DaemonClient
    policies: PolicyStore
    repositories: Repositories
    lineage_checker: LineageChecker
    clock: Callable[[], int]
    incidents: IncidentLog

    @property
    def trial_guard(self) -> TrialGuard:
        """Tells in which repositories a restored cluster must not change any backups."""
        return TrialGuard(self.policies, self.repositories, self.lineage_checker)


class WorkItem(NamedTuple):
    """A background task, and the rules for when to run it."""

    key: WorkKey
    run: Callable[[], Awaitable[object]]
    # Any value that the work depends on. When it changes, the work runs immediately, even during a backoff.
    inputs: object = None
    # The pause after a success.
    period_ms: float = DAY_MS
    # The backoff after failures.
    retry: RunRetry = RunRetry()
    # Set for work that runs indefinitely. It is cancelled and restarted when its inputs change.
    is_endless: bool = False
    # If set, failures are recorded under this name in the policy's event log.
    title: str = ""
    # The cluster roles in which the work runs. A standby must not modify its primary's repositories.
    roles: tuple[ClusterRole.ValueType, ...] = (CLUSTER_ROLE_PRIMARY,)
    # The name of a repository that the work reads from, in addition to the one in its key.
    source: str | None = None
    # Work that must resume quickly is also attempted at this interval during its backoff. These probes do not count
    # as failures, so `retry` still determines when an outage becomes an error.
    probe_ms: float = math.inf


Planner = Callable[[Sequence[BackupPolicy], LineageDecisions], Iterable[WorkItem]]


class WorkPostponed(Exception):
    """Raised by work that neither succeeded nor failed. The queue keeps the previous result and retries.

    If it is chained to another error with `raise ... from`, that error counts as a failure after MAX_POSTPONED_MS.
    """


@contextlib.contextmanager
def postpone_on_error(*, unless: tuple[type[QuiesceError], ...] = ()) -> Iterator[None]:
    """Convert errors to WorkPostponed, so that a cluster outage is not reported as a repository problem."""
    try:
        yield
    except unless:
        raise
    except QuiesceError as error:
        log.warning("upkeep postponed", error=error.message())
        raise WorkPostponed from error


@dataclass(slots=True)
class _QueueEntry:
    """The scheduling state of a work item. Times in milliseconds are Unix times."""

    item: WorkItem
    is_requested: bool = True
    # The number of attempts since the last success.
    attempts: int = 0
    # When the last attempt finished, and how long to wait before the next one.
    ended_ms: int = 0
    pause_ms: float = 0
    timer: asyncio.TimerHandle | None = None
    # Like `ended_ms`, but ignoring postponed attempts and failed probes.
    counted_ms: int = 0
    # When the current series of postponements caused by errors began.
    postponed_since_ms: int | None = None
    # When the running attempt started, on the monotonic clock.
    started_s: float = 0.0
    # The repository outage that is blocking the running attempt, if any.
    outage: str = ""


class WorkQueue:
    """Schedules and runs work items, and stores their failures in the cluster for the health rules."""

    def __init__(self, context: UpkeepContext) -> None:
        self._store = CachedDocumentStore(context.client, UPKEEP_RESULTS)
        self._store_lock = asyncio.Lock()
        self._system = context.client.system
        self._policies = context.policies
        self._lineage_checker = context.lineage_checker
        self._repositories = context.repositories
        self._clock = context.clock
        self._entries: dict[WorkKey, _QueueEntry] = {}
        self._tasks: dict[WorkKey, asyncio.Task[None]] = {}
        self._failed: dict[WorkKey, WorkResult] = {}

    async def run(self, planners: Sequence[Planner]) -> None:
        """Plan and run work until cancelled, then cancel all tasks and wait for them."""
        plan = partial(self.plan, planners)
        try:
            await run_periodically(
                plan, wake_on=[self._policies.changed], errors=QuiesceError, warning="could not plan upkeep"
            )
        finally:
            self._entries.clear()
            for key in self._tasks:
                self._cancel_task(key)
            await self.wait_idle()

    async def plan(self, planners: Sequence[Planner]) -> float:
        """Start work that is due, and cancel work that is no longer needed. Return the seconds until the next call."""
        try:
            with share_validation():
                await self._plan(planners)
        except QuiesceError:
            # A cluster outage is reported separately, so it does not count toward MAX_POSTPONED_MS.
            for entry in self._entries.values():
                entry.postponed_since_ms = None
            raise
        return PLAN_INTERVAL_S

    async def _plan(self, planners: Sequence[Planner]) -> None:
        """Reconcile the queue with the items that the planners currently return, and store the failures."""
        if not self._entries:
            # The queue is empty, as it is when this coordinator has just become the leader.
            # Inherit the previous leader's failures, so that a coordinator failover does not clear an alarm.
            results = await self.load_results()
            self._failed = {key: result._replace(is_waiting=False) for key, result in results.failed if result.failures}

        decisions = await self._lineage_checker.load_decisions()
        policies = await self._policies.load_policies()
        role = (await self._system.read_state()).role
        items: dict[WorkKey, WorkItem] = {}
        for planner in planners:
            items |= {item.key: item for item in planner(policies, decisions) if role in item.roles}

        for key in self._entries.keys() - items.keys():
            log.debug("upkeep is no longer needed", **key._asdict())
            del self._entries[key]
            self._cancel_task(key)
        for item in items.values():
            self._add_or_update_item(item)

        # Forget the failures of removed items, except that pausing a policy must not clear its alarms.
        paused = {policy.spec.name for policy in policies if policy.paused}
        self._failed = {key: result for key, result in self._failed.items() if key in items or key.policy in paused}
        await self._store_results()

    def _add_or_update_item(self, item: WorkItem) -> None:
        key = item.key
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

    def request(self, kind: WorkKind, repository: str | None = None) -> None:
        """Run the matching items now, or again after their current run. This does nothing except on the leader."""
        for key, entry in self._entries.items():
            if key.kind is kind and repository in (None, key.repository):
                entry.is_requested = True
                self._start_if_due(key)

    def is_running(self, key: WorkKey) -> bool:
        """Return whether the item with this key is running."""
        return key in self._tasks

    async def wait_idle(self, keys: Sequence[WorkKey] | None = None) -> None:
        """Wait until the given items, or all items, have finished. Cancelling the wait does not cancel them."""
        while tasks := [task for key, task in self._tasks.items() if keys is None or key in keys]:
            await asyncio.wait(tasks)

    async def load_results(self) -> UpkeepResults:
        """Return the results that the leading coordinator has stored."""
        return await self._store.load_single() or UpkeepResults()

    def record_result(self, key: WorkKey, error: str = "", reason: str = "") -> None:
        """Record a failure, or a success if `error` is empty. Endless work calls this while it is running."""
        before = self._failed.pop(key, WorkResult())
        if error:
            self._failed[key] = WorkResult(before.failures + 1, error, reason)
        elif key in self._entries:
            self._entries[key].attempts = 0
        if error != before.error:
            if error:
                log.warning("upkeep failed", **key._asdict(), error=error)
            else:
                log.info("upkeep recovered", **key._asdict())
                self._retry_failed_work(key.repository)
            # Trigger a planning round, which stores the result.
            self._policies.changed.notify()

    def describe_obstacle(self, key: WorkKey) -> str:
        """Return the outage that blocks an item, or else its last error. The result is empty if it has neither."""
        entry = self._entries.get(key)
        return (entry and entry.outage) or self._failed.get(key, WorkResult()).error

    def record_outage(self, key: WorkKey, outage: str) -> None:
        """Record why running work is blocked on a repository, or "" if it is not. Endless work calls this itself.

        Requests are retried for many minutes before they fail, but the status must show the cause much sooner.
        """
        if (entry := self._entries.get(key)) is not None and outage != entry.outage:
            log.debug("upkeep blocked" if outage else "upkeep unblocked", **key._asdict(), cause=outage)
            entry.outage = outage
            self._policies.changed.notify()

    def _find_outage(self, entry: _QueueEntry) -> str:
        names = []
        if entry.item.key.repository:
            names.append(entry.item.key.repository)
        # An empty source is the default repository.
        if entry.item.source is not None:
            names.append(entry.item.source)
        outages = (describe_outage(self._repositories.find_location(name), entry.started_s) for name in names)
        return next(filter(None, outages), "")

    def _retry_failed_work(self, repository: str) -> None:
        """Retry all failed work on a repository immediately, because it may just have been repaired."""
        for key in list(self._failed):
            if repository and key.repository == repository and not self.is_running(key):
                self.request(key.kind, repository)

    def _cancel_task(self, key: WorkKey) -> None:
        # A second cancellation would interrupt the task's cleanup, such as waiting for the archiver to exit.
        if (task := self._tasks.get(key)) and not task.cancelling():
            task.cancel()

    def _start_if_due(self, key: WorkKey) -> None:
        """Start an item if it was requested or its pause is over. Otherwise, set a timer for the end of the pause.

        Does nothing if the item is already running. When its task finishes, this method is called again.
        """
        entry = self._entries.get(key)
        if entry is None or key in self._tasks:
            return
        if entry.timer is not None:
            entry.timer.cancel()
        if not entry.is_requested:
            idle_ms = self._clock() - entry.ended_ms
            # A negative value means that the clock jumped backwards. Run the work in that case too.
            if 0 <= idle_ms < entry.pause_ms:
                wait_s = (entry.pause_ms - idle_ms) / 1000
                entry.timer = asyncio.get_running_loop().call_later(wait_s, self._start_if_due, key)
                return

        def start_next(_ended: object) -> None:
            del self._tasks[key]
            self._start_if_due(key)

        log.debug("upkeep started", **key._asdict(), is_requested=entry.is_requested, attempts=entry.attempts)
        entry.is_requested = False
        entry.started_s = time.monotonic()
        # Use an empty context, so that work requested during an RPC does not inherit the caller's rights or quota.
        self._tasks[key] = asyncio.create_task(self._run_item(entry), context=contextvars.Context())
        self._tasks[key].add_done_callback(start_next)

    async def _run_item(self, entry: _QueueEntry) -> None:
        """Run a background work item once, set the pause before its next run, and record the outcome.

        * Success: wait for the item's regular period, and clear its failures.
        * Failure: back off, and increase the failure count, which determines when an outage becomes an error.
        * Failed probe: update only the error message. Work that must resume quickly is also tried every `probe_ms`
          during its backoff, and counting these probes would turn an outage into an error too early.
        * Postponed: try again soon, and keep the previous result.
        """
        item = entry.item
        failure = await self._attempt_item(entry)
        entry.attempts += 1
        entry.ended_ms = self._clock()
        backoff_ms = item.retry.compute_backoff_ms(entry.attempts)
        if isinstance(failure, WorkPostponed):
            entry.pause_ms = min(backoff_ms, item.period_ms, item.probe_ms)
            log.debug("upkeep postponed", **item.key._asdict(), pause_ms=entry.pause_ms)
            return

        error, reason = _describe_failure(failure)
        entry.pause_ms = min(backoff_ms, item.probe_ms) if error else item.period_ms
        log.debug("upkeep finished", **item.key._asdict(), error=error, pause_ms=entry.pause_ms)
        if error and self._is_probe(entry):
            self._failed[item.key] = self._failed[item.key]._replace(error=error, reason=reason)
            return

        entry.counted_ms = entry.ended_ms  # `_is_probe` measures the backoff from here
        had_failed = item.key in self._failed
        self.record_result(item.key, error, reason)
        # If this fails, the next planning round stores the result.
        with warn_on_error("could not store the upkeep result yet", QuiesceError, **item.key._asdict()):
            if error or had_failed:
                await self._store_results()
            if error and item.title:
                await self._policies.add_events(item.key.policy, entry.ended_ms, [f"{item.title} failed: {error}"])

    def _is_probe(self, entry: _QueueEntry) -> bool:
        """Return whether the last attempt was an extra one during a backoff; see `WorkItem.probe_ms`."""
        item = entry.item
        if item.probe_ms == math.inf or item.key not in self._failed:
            return False
        backoff_ms = item.retry.compute_backoff_ms(self._failed[item.key].failures)
        return 0 <= entry.ended_ms - entry.counted_ms < backoff_ms

    async def _attempt_item(self, entry: _QueueEntry) -> BaseException | None:
        """Run an item once, and return its exception, or None on success.

        Even bugs are caught, because upkeep must not crash the coordinator and stop the backups. If errors have kept
        postponing the work for MAX_POSTPONED_MS, the underlying error is returned instead of WorkPostponed.
        """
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
            # Compare with the stored value instead of a cache, to correct a late write from a previous leader.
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
    if failure is None:
        return "", ""
    return repr(failure), ""
