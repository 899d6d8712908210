"""What each read gets: a view, and a fair turn on the event loop or in a thread.

Clients keep views open, so that several reads see one state. See docs/decisions/0110.
A view exists as long as the call `OpenView`. So it needs no lease, and a client that dies leaves no view behind.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, Future
from typing import Any, NoReturn, TypeVar

from quiesce import reasons
from quiesce.errors import ClusterReplaced, DeadlineExceeded, QuiesceError
from quiesce.internal.v1.peer_pb2 import Outcome
from quiesce.limits import VIEW_S
from quiesce.records.changes import WatchToken
from quiesce.v1 import changes_pb2, databases_pb2, records_pb2
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER
from quiesce_core.server.admission import get_max_response_bytes
from quiesce_core.server.calls import Context
from quiesce_core.server.measurements import record_first_answer
from quiesce_core.server.shares import PRINCIPAL, Principal
from quiesce_node.api.validation import validate_database_name
from quiesce_node.raft import Consensus
from quiesce_node.serving.calls import ClientCalls, get_remaining_timeout_s
from quiesce_node.state import ReplicatedState
from quiesce_node.state.sessions import check_same_request
from quiesce_node.store import StoreView
from quiesce_node.store.engine import INDEXES, RECORDS

ReadRequest = (
    records_pb2.GetRequest
    | records_pb2.LookupRequest
    | records_pb2.ReadRangesRequest
    | records_pb2.ScanRequest
    | records_pb2.ScanIndexRequest
)
# The part of the store that a request scans. A view can run one scan of each at a time.
_SCANNED_FAMILIES = {
    records_pb2.ScanRequest: RECORDS,
    records_pb2.ScanIndexRequest: INDEXES,
    records_pb2.LookupRequest: INDEXES,
    records_pb2.ReadRangesRequest: INDEXES,
}
_STREAMING_REQUESTS = (records_pb2.ScanRequest, records_pb2.ScanIndexRequest)
Result = TypeVar("Result")

# More threads would only wait for the interpreter lock.
READ_THREADS = 4
# Only for calls without an earlier deadline.
_THREAD_TIMEOUT_S = 60.0
# The processor time for which the reads of one caller may keep the event loop, before others get as much.
_INLINE_S = 0.02
# Receiving a request takes about as long, so this much causes no delay.
_ORDINARY_READ_S = 0.0002
# One task checks for all readers. The entries that they wait for take longer than this to pass through the log.
_POLL_INTERVAL_S = 0.005


class ViewProvider:
    """Opens views that are recent enough for a read."""

    def __init__(self, consensus: Consensus, state: ReplicatedState) -> None:
        self._consensus = consensus
        # Keep the state, not its store, because a state transfer replaces the store.
        self._state = state
        self._applied = AppliedIndexWaiter(self._get_applied_index)

    async def open_view(
        self,
        consistency: records_pb2.ReadConsistency.ValueType,
        timeout_s: float,
        min_index: int = 0,
        *,
        for_user_data: bool = False,
    ) -> StoreView:
        """Return a view at log index `min_index` or later. The caller must close it (`with`).

        Raises:
            NoLeader, DeadlineExceeded: a majority did not confirm in time that this node is up to date.
            DeadlineExceeded: this node has not applied `min_index` in time.
            ClusterReplaced: the read is linearizable and `for_user_data`, and a successor may have newer writes. The
                cluster's own state stays readable, because its coordinator still archives, and reports its status.
        """
        deadline = time.monotonic() + timeout_s
        if consistency != records_pb2.READ_CONSISTENCY_STALE:
            await self._consensus.await_read_barrier(timeout_s=timeout_s)
            if for_user_data and (successor_id := self._state.store.state.replication.successor_id):
                raise ClusterReplaced(successor_id=successor_id)
        if min_index:
            await self._applied.wait(min_index, max(0.0, deadline - time.monotonic()))
        return self._state.store.open_view()

    async def wait_for_session(self, session_id: int, context: Context) -> None:
        """Wait until this node knows the owner of each session up to this id that was opened before the call.

        Raises:
            NoLeader, DeadlineExceeded, NodeOverloaded: this node could not catch up.
        """
        if CALLER.get() is not None and self._state.is_future_session(session_id):
            await self._consensus.await_read_barrier(timeout_s=get_remaining_timeout_s(context))

    def check_session_owner(self, request: records_pb2.WriteRequest) -> None:
        """Check that the caller has opened the session of a write, because anyone can guess the ids of sessions.

        Call `wait_for_session` first: a new leader may not have applied the opening yet.

        Raises:
            SessionExpired: another user has opened it, or may open it before the write is applied.
        """
        caller = CALLER.get()
        session_id = request.session_id
        state = self._state
        if caller is None or not session_id:
            return
        # In this order, because the applier's thread may open the session in between.
        if state.is_future_session(session_id) or state.get_session_owner(session_id) not in ("", caller.name):
            raise reasons.session_expired(session_id=session_id)

    def find_stored_outcome(self, request: records_pb2.WriteRequest) -> Outcome | None:
        """Return the outcome of a write that was applied before, or None if only the log can tell.

        This needs no read barrier, because the outcome of a sequence number never changes.

        Raises:
            SequenceReused: another request has used this sequence number.
        """
        try:
            outcome = self._state.read_outcome(request.session_id, request.sequence)
        except QuiesceError:
            # The applier reads the same key, and stops the node if the store is damaged.
            return None
        if outcome is not None:
            check_same_request(request, outcome.request_digest)
        return outcome

    def _get_applied_index(self) -> int:
        # Use the index of a view. An entry becomes visible in views shortly after it was applied.
        with self._state.store.open_view() as view:
            return view.applied[0]


class AppliedIndexWaiter:
    """Wakes each reader when its index is applied.

    Args:
        applied: returns the index that readers of this node see now.
    """

    def __init__(self, applied: Callable[[], int]) -> None:
        self._applied = applied
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._order = itertools.count()
        self._poll_task: asyncio.Task[None] | None = None

    async def wait(self, index: int, timeout_s: float) -> None:
        """Wait until `index` is applied.

        Raises:
            DeadlineExceeded: it was not applied in time. This node may be behind, or the index comes from another
                cluster.
        """
        if self._applied() >= index:
            return
        reader: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (index, next(self._order), reader))
        if self._poll_task is None:
            self._poll_task = asyncio.create_task(self._wake_waiting_readers())
        try:
            async with asyncio.timeout(timeout_s):
                await reader
        except TimeoutError as error:
            operation = f"waiting for log index {index}, at {self._applied()} now,"
            raise DeadlineExceeded(operation=operation, seconds=f"{timeout_s:g}") from error
        finally:
            # Remove readers that have given up, because their index may never be applied.
            if reader.cancelled():
                self._waiting = [entry for entry in self._waiting if entry[2] is not reader]
                heapq.heapify(self._waiting)

    async def _wake_waiting_readers(self) -> None:
        while self._waiting:
            await asyncio.sleep(_POLL_INTERVAL_S)
            applied = self._applied()
            while self._waiting and self._waiting[0][0] <= applied:
                reader = heapq.heappop(self._waiting)[2]
                if not reader.done():
                    reader.set_result(None)
        self._poll_task = None


class ReadScheduler:
    """Decides when a read of the current principal runs. `threads` has READ_THREADS threads."""

    def __init__(self, calls: ClientCalls, threads: Executor) -> None:
        self._threads = threads
        self._thread_slots = calls.create_pool("read_threads", READ_THREADS)
        # When each principal will have left the event loop to others for as long as it has used it.
        self._paid_at_s = defaultdict[Principal, float](float)
        self._turns = defaultdict[Principal, asyncio.Lock](asyncio.Lock)

    async def submit(self, work: Callable[[], Result]) -> Future[Result]:
        """Wait for a thread, and start `work` in it. The slot stays taken until the work ends.

        Raises:
            NodeOverloaded: the principal got no thread.
        """
        slot = await self._thread_slots.wait_and_acquire(PRINCIPAL.get(), _THREAD_TIMEOUT_S)
        loop = asyncio.get_running_loop()
        future = self._threads.submit(work)
        future.add_done_callback(lambda _: loop.call_soon_threadsafe(slot.release))
        return future

    @contextlib.asynccontextmanager
    async def run_inline(self, view: StoreView, requests: int = 1) -> AsyncIterator[None]:
        """Wait for the principal's turn on the event loop, and limit the time of the view. The block must not await."""
        principal = PRINCIPAL.get()
        clock = asyncio.get_running_loop().time
        if self._paid_at_s[principal] > clock() + _INLINE_S:
            async with self._turns[principal]:
                await asyncio.sleep(self._paid_at_s[principal] - clock())
        started_at_s = clock()
        thread_started_s = time.thread_time()
        view.limit_time(_INLINE_S)
        try:
            yield
        finally:
            if (excess_s := time.thread_time() - thread_started_s - requests * _ORDINARY_READ_S) > 0:
                self._paid_at_s[principal] = max(self._paid_at_s[principal], started_at_s) + 2 * excess_s


class OpenViews:
    """Provides the view for each read, and keeps the views that clients hold.

    Args:
        stall_s: a view ends if no read has used it for this many seconds.
    """

    def __init__(self, calls: ClientCalls, reads: ViewProvider, scheduler: ReadScheduler, *, stall_s: float) -> None:
        self._calls = calls
        self._reads = reads
        self._scheduler = scheduler
        self._stall_s = stall_s
        self._shared_views: dict[int, SharedView] = {}

    async def keep_view_open(self, request: records_pb2.OpenViewRequest, context: Context) -> None:
        """Keep a view open until the call ends. It counts as a running scan.

        Raises:
            ScanStalled: no read has used the view for `stall_s` seconds.
            DeadlineExceeded: the view was open for VIEW_S seconds.
            MaxResponseBytesExceeded: the definition of the database is too large for the caller.
        """
        validate_database_name(request.database)
        async with self._calls.admit_scan(context) as timeout_s:
            view = await self._open_view(request, timeout_s)
            shared_view = SharedView(view, request.database)
            # Random, so that an id from before a restart never names a new view.
            view_id = 1 + secrets.randbelow((1 << 63) - 1)
            try:
                async with self._scheduler.run_inline(view):
                    database = get_online_database(view, request.database)
                response = records_pb2.OpenViewResponse(
                    index=view.index,
                    view=view_id,
                    database=database,
                    watch_token=self.build_watch_token(view),
                    definition_digest=view.get_schema(request.database).digest,
                )
                if response.ByteSize() > (limit := get_max_response_bytes(request)):
                    raise reasons.max_response_bytes_exceeded(limit=limit)
                self._shared_views[view_id] = shared_view
                await send_stream_message(context, response, self._stall_s)
                await shared_view.wait_until_expired(self._stall_s)
            finally:
                self._shared_views.pop(view_id, None)
                shared_view.close()

    async def _open_view(self, request: ReadRequest | records_pb2.OpenViewRequest, timeout_s: float) -> StoreView:
        return await self._reads.open_view(
            request.consistency, timeout_s, request.min_index, for_user_data=request.database != SYSTEM
        )

    def build_watch_token(self, view: StoreView) -> changes_pb2.WatchToken | None:
        """Return the token from which a watch continues after a view, or None if the change log is off."""
        position = view.watch_position
        return None if position is None else WatchToken(self._calls.cluster_id, position).to_message()

    @contextlib.asynccontextmanager
    async def acquire_view(self, request: ReadRequest, context: Context) -> AsyncIterator[StoreView]:
        """Admit a read, and provide its view: the one that it names, or a new one. The caller must close the view.

        Raises:
            ViewClosed: the request names a view that is not open on this node, or belongs to another database.
        """
        if not request.view:
            admit = self._calls.admit_scan if isinstance(request, _STREAMING_REQUESTS) else self._calls.admit_read
            async with admit(context) as timeout_s:
                yield await self._open_view(request, timeout_s)
            return
        async with self._calls.admit_read_in_view(context):
            shared_view = self._shared_views.get(request.view)
            if shared_view is None or shared_view.database != request.database:
                raise reasons.view_closed(view=request.view, database=request.database)
            try:
                async with asyncio.timeout(None) as scope:
                    yield await shared_view.share(_SCANNED_FAMILIES.get(type(request)), scope)
            except TimeoutError:
                raise reasons.view_closed(view=request.view, database=request.database) from None


async def send_stream_message(context: Context, message: Any, stall_s: float) -> None:
    """Send one message of a stream.

    Raises:
        ScanStalled: the client read nothing for `stall_s` seconds.
    """
    record_first_answer()
    try:
        async with asyncio.timeout(stall_s):
            await context.write(message)
    except TimeoutError:
        raise reasons.scan_stalled(seconds=f"{stall_s:g}") from None


class SharedView:
    """A view that several reads use. It is closed when it has ended and the last read has returned it."""

    def __init__(self, view: StoreView, database: str) -> None:
        self.database = database
        self._view = view
        self._scan_locks = {RECORDS: asyncio.Lock(), INDEXES: asyncio.Lock()}
        # The running reads, by the timeout that can end them.
        self._reads: set[asyncio.Timeout] = set()
        self._ended = False
        self._loop = asyncio.get_running_loop()
        self._last_used_s = self._loop.time()

    async def share(self, scanned_family: str | None, scope: asyncio.Timeout) -> StoreView:
        """Return a view of the same state for one read, which must close it. If it scans, wait for its turn."""
        self._reads.add(scope)
        scan_lock = self._scan_locks.get(scanned_family or "")
        try:
            if scan_lock is not None:
                await scan_lock.acquire()
        except BaseException:
            self._release_read(scope, None)
            raise

        def release_on_loop() -> None:
            # A thread may close the view.
            self._loop.call_soon_threadsafe(self._release_read, scope, scan_lock)

        return self._view.share(release_on_loop)

    async def wait_until_expired(self, stall_s: float) -> NoReturn:
        """Wait until the view must end.

        Raises:
            ScanStalled: no read has used it for `stall_s` seconds.
            DeadlineExceeded: it was open for VIEW_S seconds.
        """
        deadline_s = self._last_used_s + VIEW_S
        while (now_s := self._loop.time()) < deadline_s:
            remaining_s = stall_s if self._reads else self._last_used_s + stall_s - now_s
            if remaining_s <= 0:
                raise reasons.scan_stalled(seconds=f"{stall_s:g}")
            await asyncio.sleep(min(remaining_s, deadline_s - now_s))
        raise DeadlineExceeded(operation="The query", seconds=VIEW_S)

    def close(self) -> None:
        """End the running reads. The last one closes the view."""
        self._ended = True
        for scope in self._reads:
            with contextlib.suppress(RuntimeError):
                # The read has finished, but its thread has not.
                scope.reschedule(self._loop.time())
        self._close_if_unused()

    def _release_read(self, scope: asyncio.Timeout, scan_lock: asyncio.Lock | None) -> None:
        self._reads.discard(scope)
        self._last_used_s = self._loop.time()
        if scan_lock is not None:
            scan_lock.release()
        self._close_if_unused()

    def _close_if_unused(self) -> None:
        if self._ended and not self._reads:
            self._view.close()


def get_online_database(view: StoreView, name: str) -> databases_pb2.Database:
    """Return a database that may be read, without the record clusters that a merge is filling.

    Raises:
        UnknownDatabase: no database has this name.
        DatabaseImporting: its import is not complete.
    """
    database = view.get_database(name)
    if database.state == databases_pb2.DATABASE_STATE_IMPORTING:
        raise reasons.database_importing(database=name)
    visible_clusters = [cluster for cluster in database.clusters if not cluster.importing]
    if len(visible_clusters) < len(database.clusters):
        del database.clusters[:]
        database.clusters.extend(visible_clusters)
    return database
