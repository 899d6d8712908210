"""Runs the reads of `SnapshotRecords` in a limited number of slots, and only while a caller waits for them.

A read holds its slot until its thread has ended, because abandoned calls could otherwise exceed the memory limit. It
therefore runs in a task of its own, which the handler's cancellation does not reach. A read guard stops it instead.

On a slow link, one read can take longer than any deadline. If its caller times out, such a read is paused before its
next repository request, and a retry of the call resumes it. Nothing is downloaded twice, or without a caller.
"""

import asyncio
import threading
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable
from contextvars import ContextVar
from enum import Enum, auto
from typing import Any, cast

from quiesce.errors import ServerOverloaded, SnapshotReadTimeout
from quiesce.limits import SNAPSHOT_READS
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_core.repository.storage.gateway import ReadAbandoned, guard_reads
from quiesce_core.server.calls import detach_from_call, get_caller_timeout_s
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Pool

# How long a paused read waits for a retry. It keeps its slot meanwhile.
_PAUSE_S = 5.0
# Wakes the threads of paused reads. One condition is enough, because few reads are paused at a time.
_DEMAND_CHANGED = threading.Condition()


class _Demand(Enum):
    """Whether anybody wants the result of a read."""

    AWAITED = auto()
    # The caller has timed out, but may retry.
    PAUSED = auto()
    ABANDONED = auto()


class _SnapshotRead:
    """A task whose threads send repository requests only while there is demand for its result."""

    def __init__(self, work: Callable[[], Awaitable[Any]], demand: _Demand = _Demand.AWAITED) -> None:
        self.demand = demand
        # The reads that wait for this one. Their demand counts too.
        self._dependents: list[_SnapshotRead] = []
        self.pause_timer: asyncio.TimerHandle | None = None
        self.task = asyncio.create_task(self._run(work))
        # Retrieve the exception, because asyncio would log it if the caller has left.
        self.task.add_done_callback(lambda task: task.cancelled() or task.exception())

    def set_demand(self, demand: _Demand) -> None:
        with _DEMAND_CHANGED:
            self.demand = demand
            _DEMAND_CHANGED.notify_all()

    def add_dependent(self, read: _SnapshotRead) -> None:
        with _DEMAND_CHANGED:
            self._dependents.append(read)
            _DEMAND_CHANGED.notify_all()

    async def _run(self, work: Callable[[], Awaitable[Any]]) -> Any:
        detach_from_call()
        _CURRENT_READ.set(self)
        with guard_reads(self._wait_for_demand):
            return await work()

    def _wait_for_demand(self) -> None:
        with _DEMAND_CHANGED:
            while _Demand.AWAITED not in (demands := {read.demand for read in (self, *self._dependents)}):
                if _Demand.PAUSED not in demands:
                    raise ReadAbandoned
                _DEMAND_CHANGED.wait()


_CURRENT_READ = ContextVar[_SnapshotRead]("current_read")


class SharedLoads[Result]:
    """Lets the reads in `ReadSlots` share a slow step. The step continues as long as any of them is wanted.

    `load_in_task` would run the step as part of the first read. Pausing that read would then stall the other reads,
    and abandoning it would fail them, and discard what has been downloaded.
    """

    def __init__(self) -> None:
        self._loads: dict[Hashable, _SnapshotRead] = {}

    async def run(self, key: Hashable, work: Callable[[], Awaitable[Result]]) -> Result:
        """Return the result of `work`, or of the work with the same key that is already running."""
        read = _CURRENT_READ.get()
        while True:
            if (load := self._loads.get(key)) is None:
                # The load has no caller of its own.
                load = self._loads[key] = _SnapshotRead(work, _Demand.ABANDONED)
                load.task.add_done_callback(lambda _: self._loads.pop(key))
            load.add_dependent(read)
            # Unlike `await`, this always lets the callback above run first.
            await asyncio.wait([load.task])
            # The load may have been stopping already when this read joined it.
            is_stopped_early = isinstance(load.task.exception(), ReadAbandoned) and read.demand is not _Demand.ABANDONED
            if not is_stopped_early:
                return cast("Result", load.task.result())


class ReadSlots:
    """The read slots of all repositories. Each repository has its own pool."""

    def __init__(self, admission: AdmissionController) -> None:
        self._pools = defaultdict[str, Pool](lambda: admission.create_pool("snapshot_reads", SNAPSHOT_READS))
        self._paused: dict[Hashable, _SnapshotRead] = {}

    async def run[Result](
        self,
        repository: RepositoryHandle,
        work: Callable[[], Awaitable[Result]],
        *,
        retry_key: Hashable = None,
        has_deadline: bool = True,
    ) -> Result:
        """Wait for one of the repository's slots, and return the result of `work`.

        Args:
            repository: the repository that `work` reads.
            work: the read. It stops if this call is cancelled or times out.
            retry_key: identifies a retry of this call. If it is set, a timeout only pauses the read.
            has_deadline: False for a stream, whose caller waits as long as it receives keepalives.

        Raises:
            ServerOverloaded: no slot became free.
            SnapshotReadTimeout: the caller's deadline is near.
        """
        loop = asyncio.get_running_loop()
        timeout_s = get_caller_timeout_s()
        deadline_s = loop.time() + timeout_s
        read = self._resume(retry_key) or await self._start_in_slot(repository, work)
        try:
            await asyncio.wait([read.task], timeout=deadline_s - loop.time() if has_deadline else None)
        except asyncio.CancelledError:
            read.set_demand(_Demand.ABANDONED)
            raise
        if read.task.done():
            return cast("Result", read.task.result())

        # Concurrent calls can have the same key, but a retry resumes only one read.
        if retry_key is None or retry_key in self._paused:
            read.set_demand(_Demand.ABANDONED)
        else:
            read.set_demand(_Demand.PAUSED)
            read.pause_timer = loop.call_later(_PAUSE_S, self._abandon, retry_key)
            self._paused[retry_key] = read
        raise SnapshotReadTimeout(repository=repository.location, seconds=f"{timeout_s:g}")

    def _resume(self, retry_key: Hashable) -> _SnapshotRead | None:
        read = self._paused.pop(retry_key, None)
        if read is not None and read.pause_timer is not None:
            read.pause_timer.cancel()
            read.set_demand(_Demand.AWAITED)
        return read

    def _abandon(self, retry_key: Hashable) -> None:
        self._paused.pop(retry_key).set_demand(_Demand.ABANDONED)

    async def _start_in_slot(self, repository: RepositoryHandle, work: Callable[[], Awaitable[Any]]) -> _SnapshotRead:
        pool = self._pools[repository.location]
        try:
            slot = await pool.wait_and_acquire(PRINCIPAL.get(), get_caller_timeout_s())
        except ServerOverloaded:
            repository.check_not_stalled()
            raise
        read = _SnapshotRead(work)
        read.task.add_done_callback(slot.release)
        return read
