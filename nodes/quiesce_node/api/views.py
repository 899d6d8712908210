"""Provides each read with a view, a consistent state of the store, and schedules reads fairly among users.

A read normally gets a new view. A client can also keep a shared view open, so that several reads see the same state
(docs/decisions/0110). A shared view lives exactly as long as its `OpenView` call, so it needs no lease, and a client
that crashes cannot leak it.
"""

import asyncio
import contextlib
import heapq
import itertools
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import Executor, Future
from typing import Any, NoReturn

from quiesce.durations import LOCAL_POLL_S
from quiesce.errors import (
    ClusterReplaced,
    DatabaseImporting,
    DeadlineExceeded,
    MaxResponseBytesExceeded,
    QuiesceError,
    ReadTooLarge,
    ScanStalled,
    SessionExpired,
    ValueRulesChanged,
    ViewClosed,
)
from quiesce.internal.v1.peer_pb2 import Outcome
from quiesce.limits import READ_RESPONSE_BYTES, VIEW_S, is_truncated_by_size
from quiesce.records.changes import WatchToken
from quiesce.v1 import changes_pb2, databases_pb2, records_pb2
from quiesce_core.base.cluster_role import build_read_only_error
from quiesce_core.schema.security import NOTHING_CLOSED
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER, check_not_revoked, select_closed
from quiesce_core.server.admission import get_max_response_bytes
from quiesce_core.server.calls import Context, get_caller_timeout_s, get_remaining_timeout_s
from quiesce_core.server.measurements import record_first_answer
from quiesce_core.server.role_guard import check_token_is_current, has_user_token
from quiesce_core.server.shares import PRINCIPAL, Principal
from quiesce_node.api.validation import validate_database_name
from quiesce_node.raft import Consensus
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.promotion_check import PromotionCheck, build_pending_error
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
# The column family that each request type scans. A view supports only one scan per column family at a time.
_SCANNED_FAMILIES = {
    records_pb2.ScanRequest: RECORDS,
    records_pb2.ScanIndexRequest: INDEXES,
    records_pb2.LookupRequest: INDEXES,
    records_pb2.ReadRangesRequest: INDEXES,
}
_STREAMING_REQUESTS = (records_pb2.ScanRequest, records_pb2.ScanIndexRequest)

# More threads would only wait for the interpreter lock.
READ_THREADS = 4
# The CPU time for which one caller's reads may occupy the event loop before they must yield equal time to others.
_INLINE_S = 0.02
# This much CPU time per read is not charged to the caller, because receiving the request takes about as long.
_ORDINARY_READ_S = 0.0002


class ViewProvider:
    """Opens views that are recent enough for a read."""

    def __init__(self, consensus: Consensus, state: ReplicatedState, promotion_check: PromotionCheck) -> None:
        self._consensus = consensus
        self._promotion_check = promotion_check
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
        """Return a view at log index `min_index` or later. The caller must close it.

        Unless `consistency` allows stale reads, first wait for a read barrier, so that the view contains every
        acknowledged write.

        Raises:
            NoLeader, DeadlineExceeded: a quorum did not confirm in time that this node is up to date.
            DeadlineExceeded: this node did not apply `min_index` in time.
            ClusterReplaced: the read is `for_user_data`, and a successor cluster may have newer writes, or may have
                revoked the token of a stale read. Internal state stays readable, because the coordinator still archives
                and reports status.
            PromotionCheckPending: for such a read, it is not known yet whether a successor exists.
        """
        deadline = time.monotonic() + timeout_s
        if consistency != records_pb2.READ_CONSISTENCY_STALE:
            if for_user_data and self._promotion_check.is_holding:
                await self._promotion_check.wait_to_read(timeout_s)
            await self._consensus.await_read_barrier(timeout_s=timeout_s)
            if for_user_data and (successor_id := self._state.store.state.replication.successor_id):
                raise ClusterReplaced(successor_id=successor_id)
        elif for_user_data:
            if self._promotion_check.is_holding and has_user_token():
                await self._promotion_check.wait_to_read(timeout_s)
                await self._consensus.await_read_barrier(timeout_s=timeout_s)
            self.check_token_is_current()
        if min_index:
            await self._applied.wait(min_index, max(0.0, deadline - time.monotonic()))
        return self._state.store.open_view()

    def check_token_is_current(self) -> None:
        """Raise ClusterReplaced if the caller is a user, whose token a successor cluster may have revoked."""
        check_token_is_current(self._state.store.state.replication)

    async def wait_for_session(self, session_id: int, context: Context) -> None:
        """Catch up with the log if `session_id` is newer than the applied state, so that its owner can be checked.

        Raises:
            NoLeader, DeadlineExceeded, NodeOverloaded: this node could not catch up.
        """
        if CALLER.get() is not None and self._state.is_future_session(session_id):
            await self._consensus.await_read_barrier(timeout_s=get_remaining_timeout_s(context))

    def check_session_owner(self, request: records_pb2.WriteRequest) -> None:
        """Check that the caller owns the session of a write. This is necessary because session ids are guessable.

        Call `wait_for_session` first, because a new leader may not have applied the command that opened the session.

        Raises:
            SessionExpired: another user opened the session, or could open it before the write is applied.
        """
        caller = CALLER.get()
        session_id = request.session_id
        state = self._state
        if caller is None or not session_id:
            return
        # The order matters, because the applier thread may open the session between the two checks.
        if state.is_future_session(session_id) or state.get_session_owner(session_id) not in ("", caller.name):
            raise SessionExpired(session_id=session_id)

    def check_value_rules(self, request: records_pb2.WriteRequest) -> None:
        """Check that a client has completed a write with the current schema. Raises ValueRulesChanged otherwise."""
        state = self._state.store.state
        schema = state.databases.get(request.database)
        if schema is not None and not schema.importing and schema.value_rules_digest != request.value_rules_digest:
            # In these two cases the client could not read the schema, so it gets the refusal that its write would meet.
            if state.replication.successor_id and schema.name != SYSTEM:
                raise build_read_only_error(state.replication)
            if self._promotion_check.is_holding and schema.name != SYSTEM:
                raise build_pending_error()
            raise ValueRulesChanged(database=schema.name, digest=schema.value_rules_digest.hex())

    def list_local_zones(self, writes: Iterable[records_pb2.WriteRequest]) -> set[str]:
        """Return the time zones, other than UTC, of the databases that the writes go to."""
        databases = self._state.store.state.databases
        return {schema.time_zone_name for write in writes if (schema := databases.get(write.database))} - {"UTC"}

    def find_stored_outcome(self, request: records_pb2.WriteRequest) -> Outcome | None:
        """Return the stored outcome of an already applied write, or None if the write must go through the log.

        This needs no read barrier, because the outcome of a sequence number never changes.

        Raises:
            SequenceReused: a different request already used this sequence number.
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
        # Ask a view rather than the applier, because an entry becomes visible only shortly after it is applied.
        with self._state.store.open_view() as view:
            return view.applied[0]


class AppliedIndexWaiter:
    """Lets readers wait until a log index has been applied.

    Args:
        applied: returns the log index that is currently visible to readers on this node.
    """

    def __init__(self, applied: Callable[[], int]) -> None:
        self._applied = applied
        # A min-heap of (log index, tie-breaker, reader's future).
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._order = itertools.count()
        self._poll_task: asyncio.Task[None] | None = None

    async def wait(self, index: int, timeout_s: float) -> None:
        """Wait until `index` is applied. A single background task polls on behalf of all waiting readers.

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
            operation = f"Waiting for log index {index} (currently at {self._applied()})"
            raise DeadlineExceeded(operation=operation, seconds=f"{timeout_s:g}") from error
        finally:
            # Remove readers that have given up, because their index may never be applied.
            if reader.cancelled():
                self._waiting = [entry for entry in self._waiting if entry[2] is not reader]
                heapq.heapify(self._waiting)

    async def _wake_waiting_readers(self) -> None:
        while self._waiting:
            # This polls, because a notification for each applied entry would cost the applier more.
            await asyncio.sleep(LOCAL_POLL_S)
            applied = self._applied()
            while self._waiting and self._waiting[0][0] <= applied:
                _, _, reader = heapq.heappop(self._waiting)
                if not reader.done():
                    reader.set_result(None)
        self._poll_task = None


class ReadScheduler:
    """Shares the event loop and the read threads fairly among principals. `threads` must have READ_THREADS workers."""

    def __init__(self, calls: ClientCalls, threads: Executor) -> None:
        self._threads = threads
        self._thread_slots = calls.create_pool("read_threads", READ_THREADS)
        # A principal pays for its time on the event loop by yielding the loop for equally long. This is the time at
        # which each principal's debt is paid off.
        self._paid_at_s = defaultdict[Principal, float](float)
        self._turns = defaultdict[Principal, asyncio.Lock](asyncio.Lock)

    async def submit[Result](self, work: Callable[[], Result]) -> Future[Result]:
        """Wait for a free thread, and start `work` in it. The thread's slot is held until the work finishes.

        Raises:
            NodeOverloaded: no thread became available for the principal.
        """
        slot = await self._thread_slots.wait_and_acquire(PRINCIPAL.get(), get_caller_timeout_s())
        loop = asyncio.get_running_loop()
        future = self._threads.submit(work)
        future.add_done_callback(lambda _: loop.call_soon_threadsafe(slot.release))
        return future

    @contextlib.asynccontextmanager
    async def run_inline(self, view: StoreView, requests: int = 1) -> AsyncIterator[None]:
        """Run a block of reads on the event loop, throttling principals that use too much CPU time there.

        The block must not await. It gets a time limit on `view`, and the current principal is charged for the CPU time
        beyond the normal cost of `requests` reads. A principal with too much debt must first wait until it is paid off.
        """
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
            cpu_s = time.thread_time() - thread_started_s
            excess_s = cpu_s - requests * _ORDINARY_READ_S
            if excess_s > 0:
                # The time counts twice: once for the read itself, and once for the pause that it owes to others.
                self._paid_at_s[principal] = max(self._paid_at_s[principal], started_at_s) + 2 * excess_s


class OpenViews:
    """Provides the view for each read, and tracks the shared views that clients keep open.

    Args:
        stall_s: a shared view expires after being idle for this many seconds.
    """

    def __init__(self, calls: ClientCalls, reads: ViewProvider, scheduler: ReadScheduler, *, stall_s: float) -> None:
        self._calls = calls
        self._reads = reads
        self._scheduler = scheduler
        self._stall_s = stall_s
        self._shared_views: dict[int, SharedView] = {}

    async def keep_view_open(self, request: records_pb2.OpenViewRequest, context: Context) -> None:
        """Open a shared view, send its id to the client, and keep it open until the call is cancelled or it expires.

        Reads that specify this id all see the same state. The view counts towards the limit on running scans.

        Raises:
            ScanStalled: the view was idle for `stall_s` seconds.
            DeadlineExceeded: the view was open for VIEW_S seconds.
            MaxResponseBytesExceeded: the database definition is too large for the caller.
        """
        validate_database_name(request.database)
        async with self._calls.admit_scan(context) as timeout_s:
            view = await self._open_view(request, timeout_s)
            shared_view = SharedView(view, request.database)
            # The id is random, so that an id from before a restart does not match a new view. 0 means no view.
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
                limit = get_max_response_bytes(request)
                if response.ByteSize() > limit:
                    raise MaxResponseBytesExceeded(limit=limit)

                self._shared_views[view_id] = shared_view
                await send_stream_message(context, response, self._stall_s)
                await shared_view.wait_until_expired(self._stall_s)
            finally:
                self._shared_views.pop(view_id, None)
                shared_view.close()

    async def _open_view(self, request: ReadRequest | records_pb2.OpenViewRequest, timeout_s: float) -> StoreView:
        view = await self._reads.open_view(
            request.consistency, timeout_s, request.min_index, for_user_data=request.database != SYSTEM
        )
        return authorize_view(view, request.database)

    def build_watch_token(self, view: StoreView) -> changes_pb2.WatchToken | None:
        """Return the token for watching all changes made after a view, or None if the change log is disabled."""
        position = view.watch_position
        return None if position is None else WatchToken(self._calls.cluster_id, position).to_message()

    @contextlib.asynccontextmanager
    async def acquire_view(self, request: ReadRequest, context: Context) -> AsyncIterator[StoreView]:
        """Admit a read, and yield the shared view that it specifies or else a new view. The caller must close the view.

        Raises:
            ViewClosed: the specified view is not open on this node, or belongs to another database.
            ClusterReplaced: see `ViewProvider.open_view`. This also applies to a view that was opened earlier.
        """
        if not request.view:
            admit = self._calls.admit_scan if isinstance(request, _STREAMING_REQUESTS) else self._calls.admit_read
            async with admit(context) as timeout_s:
                yield await self._open_view(request, timeout_s)
            return

        async with self._calls.admit_read_in_view(context):
            self._reads.check_token_is_current()
            shared_view = self._shared_views.get(request.view)
            if shared_view is None or shared_view.database != request.database:
                raise ViewClosed(view=request.view, database=request.database)
            try:
                # This timeout has no deadline. `SharedView.close` triggers it to cancel the read.
                async with asyncio.timeout(None) as scope:
                    view = await shared_view.share(_SCANNED_FAMILIES.get(type(request)), scope)
                    yield authorize_view(view, request.database)
            except TimeoutError:
                raise ViewClosed(view=request.view, database=request.database) from None


def authorize_view(view: StoreView, database: str) -> StoreView:
    """Limit a view to what the current caller may read in a database, and return it. This never raises."""
    schema = view.databases.get(database)
    security = NOTHING_CLOSED if schema is None else schema.security
    view.closed_classes = security if security is NOTHING_CLOSED else select_closed(security)
    return view


async def send_stream_message(context: Context, message: Any, stall_s: float) -> None:
    """Send one message of a stream.

    Raises:
        ScanStalled: the client read nothing for `stall_s` seconds.
        NotAuthenticated, NotAllowed: the caller has lost access.
    """
    check_not_revoked()
    record_first_answer()
    try:
        async with asyncio.timeout(stall_s):
            await context.write(message)
    except TimeoutError:
        raise ScanStalled(seconds=f"{stall_s:g}") from None


class SharedView:
    """A view that several reads share. The underlying view stays open after `close` until the last read releases it."""

    def __init__(self, view: StoreView, database: str) -> None:
        self.database = database
        self._view = view
        self._scan_locks = {RECORDS: asyncio.Lock(), INDEXES: asyncio.Lock()}
        # One timeout scope for each running read. Triggering it cancels the read.
        self._reads: set[asyncio.Timeout] = set()
        self._ended = False
        self._loop = asyncio.get_running_loop()
        self._last_used_s = self._loop.time()

    async def share(self, scanned_family: str | None, scope: asyncio.Timeout) -> StoreView:
        """Return a handle on this view for one read, which must close it.

        If the read scans a column family, first wait until no other read is scanning that family.
        """
        self._reads.add(scope)
        scan_lock = self._scan_locks.get(scanned_family or "")
        try:
            if scan_lock is not None:
                await scan_lock.acquire()
        except BaseException:
            self._release_read(scope, None)
            raise

        def release_on_loop() -> None:
            # The handle may be closed from a read thread.
            self._loop.call_soon_threadsafe(self._release_read, scope, scan_lock)

        return self._view.share(release_on_loop)

    async def wait_until_expired(self, stall_s: float) -> NoReturn:
        """Wait until the view expires, and raise the reason.

        Raises:
            ScanStalled: the view was idle for `stall_s` seconds.
            DeadlineExceeded: the view was open for VIEW_S seconds.
        """
        deadline_s = self._last_used_s + VIEW_S
        while (now_s := self._loop.time()) < deadline_s:
            remaining_s = stall_s if self._reads else self._last_used_s + stall_s - now_s
            if remaining_s <= 0:
                raise ScanStalled(seconds=f"{stall_s:g}")
            # This is a loop, because each read postpones the expiry.
            await asyncio.sleep(min(remaining_s, deadline_s - now_s))
        raise DeadlineExceeded(operation="The query", seconds=VIEW_S)

    def close(self) -> None:
        """Cancel the running reads. The last read to finish closes the underlying view."""
        self._ended = True
        for scope in self._reads:
            # Rescheduling fails if the read has left its scope while its thread is still running.
            with contextlib.suppress(RuntimeError):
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


def has_other_definition(
    view: StoreView, request: records_pb2.GetRequest | records_pb2.LookupRequest | records_pb2.ReadRangesRequest
) -> bool:
    """Return whether the request expects a different database definition from the one in the view."""
    return bool(request.definition_digest) and request.definition_digest != view.get_schema(request.database).digest


def get_records(view: StoreView, request: records_pb2.GetRequest, max_bytes: int) -> records_pb2.GetResponse:
    """Execute a get request on a view. Nothing is read if the request expects another definition."""
    if has_other_definition(view, request):
        return records_pb2.GetResponse(index=view.index)
    response = view.get(request.database, request.ids, max_bytes)
    if request.definition_digest:
        response.has_same_definition = True
    if digest := _find_local_rules_digest(view, request.database):
        response.value_rules_digest = digest
    return response


def _find_local_rules_digest(view: StoreView, database: str) -> bytes:
    """Return the digest that tells a client to convert DATEs, or nothing if the database's time zone is UTC."""
    schema = view.get_schema(database)
    return b"" if schema.time_zone_name == "UTC" else schema.value_rules_digest


def get_response_limit(request: ReadRequest) -> int:
    """Return the size in bytes up to which a read may return records."""
    return min(get_max_response_bytes(request), READ_RESPONSE_BYTES)


def look_up_keys(view: StoreView, request: records_pb2.LookupRequest, max_bytes: int) -> records_pb2.LookupResponse:
    """Execute a lookup request on a view. Nothing is read if the request expects another definition.

    Raises:
        ReadTooLarge: the result exceeds `max_bytes`, but the request itself allows more.
    """
    if has_other_definition(view, request):
        return records_pb2.LookupResponse(index=view.index)
    matches = view.lookup(request.database, request.index_name, request.keys, request.limit, max_bytes)
    if max_bytes < get_response_limit(request) and is_truncated_by_size(request, matches):
        raise ReadTooLarge(records=len(matches), limit=max_bytes)
    return records_pb2.LookupResponse(
        index=view.index,
        matches=matches,
        has_same_definition=bool(request.definition_digest),
        value_rules_digest=_find_local_rules_digest(view, request.database),
    )


def get_online_database(view: StoreView, name: str) -> databases_pb2.Database:
    """Return a database as readers see it, without the record clusters that a merge is still importing.

    Raises:
        UnknownDatabase: the database does not exist.
        DatabaseImporting: the database is still being imported.
    """
    database = view.get_database(name)
    if database.state == databases_pb2.DATABASE_STATE_IMPORTING:
        raise DatabaseImporting(database=name)
    visible_clusters = [cluster for cluster in database.clusters if not cluster.importing]
    if len(visible_clusters) < len(database.clusters):
        del database.clusters[:]
        database.clusters.extend(visible_clusters)
    return database
