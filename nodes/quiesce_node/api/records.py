"""The `Records` gRPC service: the entry point for reading and writing records.

A write arrives either as a `Write` call or as part of a `Combine` call, in which a client batches independent
requests (`batching.py`). In both cases `writes.py` validates it, and `Proposer` proposes it to the Raft log. The
handler waits on the event loop until the write has been applied, and then returns its outcome.

A read gets a consistent view of the store from `views.py`. Small reads run directly on the event loop ("inline"), and
larger ones in a thread. To bound memory use, only a few large responses are built at a time, and a scan advances no
faster than its client reads.
"""

# ruff: noqa: N802

import asyncio
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from itertools import chain
from typing import Any, cast

import structlog

from quiesce.errors import InvalidRequest, MaxResponseBytesExceeded, ReadTooCostly, ReadTooLarge
from quiesce.limits import LARGE_RESPONSES, READ_CPU_S, READ_RESPONSE_BYTES
from quiesce.v1 import databases_pb2, records_pb2, records_pb2_grpc
from quiesce.v1.changes_pb2 import WatchToken
from quiesce_core.server.access import CALLER, Authorizer
from quiesce_core.server.admission import get_max_response_bytes
from quiesce_core.server.calls import Context
from quiesce_core.server.measurements import ClientTraffic
from quiesce_core.server.shares import PRINCIPAL, Slot
from quiesce_node.api.batching import BatchExecutor
from quiesce_node.api.databases import strip_definition_if_too_large
from quiesce_node.api.forwarding import NodeForwarder
from quiesce_node.api.validation import (
    validate_database_name,
    validate_get_request,
    validate_lookup_request,
    validate_ranges_request,
    validate_rid,
)
from quiesce_node.api.views import (
    OpenViews,
    ReadScheduler,
    ViewProvider,
    get_online_database,
    get_records,
    get_response_limit,
    has_other_definition,
    look_up_keys,
    send_stream_message,
)
from quiesce_node.api.writes import WriteHandler
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.proposals import Proposer
from quiesce_node.store import StoreView
from quiesce_node.store.engine import close_on_error
from quiesce_node.store.view import PackedRecords

# How long a read waits for a large-response slot. Slow clients must not block other clients until their deadlines.
SLOT_TIMEOUT_S = 2.0
SCAN_RESPONSE_RECORDS = 2_000
SCAN_RESPONSE_BYTES = 512 << 10
# A point read takes about a microsecond, while switching to a thread costs about fifty. Small reads therefore run on
# the event loop. They block the loop, so both their record count and their size are limited.
_INLINE_READS = 256
_INLINE_BYTES = 256 << 10
# The protobuf tag and length of one field.
_FIELD_BYTES = 6
# The estimated encoded size of an index entry without its key.
_INDEX_ENTRY_OVERHEAD_BYTES = 16
_log = structlog.get_logger("records")


class RecordsService(records_pb2_grpc.RecordsServicer):
    """Implements `Records`. Any node whose serving gate is open accepts reads, but writes run only on the leader."""

    def __init__(
        self,
        calls: ClientCalls,
        reads: ViewProvider,
        proposals: Proposer,
        scheduler: ReadScheduler,
        traffic: ClientTraffic,
        *,
        scan_stall_s: float,
        authorizer: Authorizer | None,
        forwarder: NodeForwarder | None = None,
    ) -> None:
        """Set up the handlers for record reads, writes and batches of both.

        A scan or shared view is closed once its client has been idle for `scan_stall_s` seconds. Without a
        `forwarder`, a follower refuses the writes in a batch.
        """
        self._calls = calls
        self._proposals = proposals
        self._scheduler = scheduler
        self._scan_stall_s = scan_stall_s
        self._reads = reads
        self._views = OpenViews(calls, reads, scheduler, stall_s=scan_stall_s)
        self._large_slots = calls.create_pool("large_responses", LARGE_RESPONSES)
        self.writes = WriteHandler(calls, reads, proposals, authorizer)
        self._batch_executor = BatchExecutor(
            calls,
            reads,
            proposals,
            traffic,
            scheduler=scheduler,
            writes=self.writes,
            forwarder=forwarder,
            get=self.execute_get,
            lookup=self.execute_lookup,
        )

    async def Get(self, request: records_pb2.GetRequest, context: Context) -> records_pb2.GetResponse:
        """Read records by id, all at the same log index."""
        response = await self._batch_executor.try_read_in_batch(request, context)
        return response or await self.execute_get(request, context)

    async def Lookup(self, request: records_pb2.LookupRequest, context: Context) -> records_pb2.LookupResponse:
        """Look up records by index key."""
        response = await self._batch_executor.try_read_in_batch(request, context)
        return response or await self.execute_lookup(request, context)

    async def ReadRanges(
        self, request: records_pb2.ReadRangesRequest, context: Context
    ) -> records_pb2.ReadRangesResponse:
        """Read one page of index entries from the given key ranges."""
        validate_ranges_request(request)
        async with self._views.acquire_view(request, context) as view:
            inline = 0 < request.limit <= _INLINE_READS and len(request.ranges) <= _INLINE_READS
            return await self._run_read(context, view, _read_ranges, request, inline=inline)

    async def Scan(self, request: records_pb2.ScanRequest, context: Context) -> None:  # type: ignore[override]
        """Stream records from one view."""
        # Uses `context.write`, because a generator that waits in `yield` for a slow caller could not be cancelled.
        validate_scan_request(request)
        async with self._views.acquire_view(request, context) as view:
            database = await self._read_scanned_database(view, request.database)
            responses = generate_scan_responses(view, request, database, self._views.build_watch_token(view))
            await self._stream_scan(context, view, responses)

    async def ScanIndex(self, request: records_pb2.ScanIndexRequest, context: Context) -> None:  # type: ignore[override]
        """Stream the entries of an index from one view."""
        validate_database_name(request.database)
        if not request.index_name:
            raise InvalidRequest(detail="the index name is missing")
        async with self._views.acquire_view(request, context) as view:
            await self._read_scanned_database(view, request.database)
            await self._stream_scan(context, view, generate_index_scan_responses(view, request))

    async def _stream_scan(self, context: Context, view: StoreView, responses: Generator[object]) -> None:
        check_caller = self._reads.check_token_is_current
        await stream_messages(context, view, responses, self._scheduler, self._scan_stall_s, check_caller=check_caller)

    async def OpenView(self, request: records_pb2.OpenViewRequest, context: Context) -> None:  # type: ignore[override]
        """Keep a view open, so that several reads can see the same state."""
        await self._views.keep_view_open(request, context)

    async def Combine(
        self, request: records_pb2.CombineRequest, context: Context
    ) -> AsyncIterator[records_pb2.CombineResponse]:
        """Execute independent requests concurrently, and stream their responses in order of completion."""
        async for response in self._batch_executor.execute(request, context):
            yield response

    async def Write(self, request: records_pb2.WriteRequest, context: Context) -> records_pb2.WriteResponse:
        """Execute a batch of operations."""
        # A follower admits the call in order to forward it.
        self._proposals.check_accepts_writes()
        response = await self._batch_executor.try_write_in_batch(request, context)
        return response or await self.writes.execute(request, context)

    async def OpenSession(
        self, request: records_pb2.OpenSessionRequest, context: Context
    ) -> records_pb2.OpenSessionResponse:
        """Open a session, whose sequence numbers let a client retry writes safely."""
        timeout_s = self._calls.admit_change(context, request)
        caller = CALLER.get()
        owner = "" if caller is None else caller.name
        outcome = await self._proposals.propose(timeout_s=timeout_s, open_session=request, session_owner=owner)
        return outcome.open_session

    async def execute_get(self, request: records_pb2.GetRequest, context: Context) -> records_pb2.GetResponse:
        """Execute a get request, which is either a separate call or part of a `Combine` call."""
        validate_get_request(request)
        async with self._views.acquire_view(request, context) as view:
            return await self._run_read(context, view, get_records, request, inline=len(request.ids) <= _INLINE_READS)

    async def execute_lookup(self, request: records_pb2.LookupRequest, context: Context) -> records_pb2.LookupResponse:
        """Execute a lookup request, which is either a separate call or part of a `Combine` call."""
        validate_lookup_request(request)
        async with self._views.acquire_view(request, context) as view:
            inline = 0 < len(request.keys) * request.limit <= _INLINE_READS and request.ByteSize() <= _INLINE_BYTES
            return await self._run_read(context, view, look_up_keys, request, inline=inline)

    async def _read_scanned_database(self, view: StoreView, name: str) -> databases_pb2.Database:
        with close_on_error(view.close):
            async with self._scheduler.run_inline(view):
                return get_online_database(view, name)

    async def _run_read[
        Request: (records_pb2.GetRequest, records_pb2.LookupRequest, records_pb2.ReadRangesRequest),
        Response,
    ](
        self,
        context: Context,
        view: StoreView,
        read: Callable[[StoreView, Request, int], Response],
        request: Request,
        *,
        inline: bool,
    ) -> Response:
        """Return the result of `read(view, request, max_bytes)`, and close the view.

        1. With `inline`, try the read on the event loop, which saves a small read the handoff to a thread. It blocks
           all other calls meanwhile, so it gets tight size and time limits.
        2. If it exceeds them, or without `inline`, run it in a thread with the full limits. If the response may be
           large, first acquire a slot, which bounds the memory used for responses.

        Cancelling the call also cancels the read. The view and the slot are kept until the thread has finished.
        """
        thread_read: Future[Response] | None = None
        slot: Slot | None = None
        limit = get_response_limit(request)

        def read_in_thread() -> Response:
            view.limit_time(READ_CPU_S)
            return read(view, request, limit)

        try:
            if inline:
                try:
                    async with self._scheduler.run_inline(view):
                        response = read(view, request, min(_INLINE_BYTES, limit))
                    # A read that ran out of time may have stopped early, so it is repeated in a thread.
                    if not view.is_out_of_time():
                        return response
                except ReadTooLarge:
                    thread_may_succeed = limit > _INLINE_BYTES or view.is_out_of_time()
                    if not thread_may_succeed:
                        raise

            if limit > _INLINE_BYTES:
                slot = await self._large_slots.wait_and_acquire(PRINCIPAL.get(), SLOT_TIMEOUT_S)
            thread_read = await self._scheduler.submit(read_in_thread)
            return await asyncio.wrap_future(thread_read)
        except ReadTooLarge as error:
            is_server_limit = limit == READ_RESPONSE_BYTES or isinstance(error, ReadTooCostly)
            if is_server_limit:
                raise
            raise MaxResponseBytesExceeded(limit=limit) from None
        finally:
            if thread_read is None:
                view.close()
            else:
                view.cancel()
                # The thread may still be using the view. The callback also runs if the read never started.
                thread_read.add_done_callback(lambda _: view.close())
            if slot is not None:
                _release_after_call_and_thread(slot, context, thread_read)


def _read_ranges(
    view: StoreView, request: records_pb2.ReadRangesRequest, max_bytes: int
) -> records_pb2.ReadRangesResponse:
    if has_other_definition(view, request):
        return records_pb2.ReadRangesResponse(index=view.index)
    response = view.read_ranges(request, max_bytes)
    response.has_same_definition = bool(request.definition_digest)
    return response


def _release_after_call_and_thread(slot: Slot, context: Context, thread: Future[Any] | None) -> None:
    """Release a large-response slot when the call completes or, if the client left early, when the thread finishes."""
    if thread is None or thread.done():
        context.add_done_callback(cast("Any", slot.release))
    else:
        loop = asyncio.get_running_loop()
        thread.add_done_callback(lambda _: loop.call_soon_threadsafe(slot.release))


def validate_scan_request(request: records_pb2.ScanRequest) -> None:
    """Validate a scan request.

    Raises:
        InvalidRequest: the database or the target is missing, or a record id is out of range.
    """
    validate_database_name(request.database)
    target = request.WhichOneof("target")
    if target is None or (target == "whole_database" and not request.whole_database):
        raise InvalidRequest(detail="a scan must select a record cluster, a class or the whole database")
    validate_rid("target", request.cluster, 0)
    validate_rid("after", request.after.cluster, request.after.position)


def select_clusters_to_scan(
    view: StoreView, request: records_pb2.ScanRequest, database: databases_pb2.Database
) -> list[int]:
    """Return the ids of the record clusters to scan, in ascending order. A class scan includes subclasses.

    Raises:
        UnknownClass: the class does not exist.
        SecurityClassClosed: the class includes records that the caller may not read.
    """
    # Skip empty record clusters, because each seek into one would step over the same tombstones that follow it.
    filled_clusters = {cluster.id for cluster in database.clusters if cluster.records}
    match request.WhichOneof("target"):
        case "cluster":
            return [request.cluster]
        case "class_name":
            clusters = sorted(
                filled_clusters.intersection(view.list_class_clusters(request.database, request.class_name))
            )
            # Refuse a superclass of a security class before any records are sent.
            view.closed_classes.check_clusters(clusters)
            return clusters
        case _:
            return sorted(filled_clusters - view.closed_classes.clusters.keys())


def generate_scan_responses(
    view: StoreView,
    request: records_pb2.ScanRequest,
    database: databases_pb2.Database,
    watch_token: WatchToken | None = None,
) -> Generator[bytes]:
    """Yield the records of a scan as encoded ScanResponse messages.

    The first message also carries the database definition and `watch_token`, and is sent even if there are no
    records. Concatenating protobuf messages merges them, so each message is simply a header followed by batches of
    already encoded records.

    Raises:
        MaxResponseBytesExceeded: a record does not fit into the largest message that the caller accepts.
    """
    limit = get_max_response_bytes(request)
    header = records_pb2.ScanResponse(index=view.index).SerializeToString()
    opening = records_pb2.ScanResponse(index=view.index, watch_token=watch_token)
    opening.database.CopyFrom(strip_definition_if_too_large(database, limit - opening.ByteSize() - _FIELD_BYTES))
    parts = [opening.SerializeToString()]
    is_first_message = True
    record_count = 0
    size_bytes = len(parts[0])
    if size_bytes > limit:
        raise MaxResponseBytesExceeded(limit=limit)

    batches = _scan_packed_records(view, request, database)
    for batch_record_count, encoded in _split_oversized_batches(batches, limit - len(header)):
        # The client's limit is strict, so flush before exceeding it.
        if size_bytes + len(encoded) > limit:
            yield b"".join(parts)
            parts = [header]
            is_first_message = False
            record_count = 0
            size_bytes = len(header)

        parts.append(encoded)
        record_count += batch_record_count
        size_bytes += len(encoded)
        if record_count >= SCAN_RESPONSE_RECORDS or size_bytes >= SCAN_RESPONSE_BYTES:
            yield b"".join(parts)
            parts = [header]
            is_first_message = False
            record_count = 0
            size_bytes = len(header)

    if record_count or is_first_message:
        yield b"".join(parts)


def _split_oversized_batches(batches: Iterable[PackedRecords], limit_bytes: int) -> Iterator[PackedRecords]:
    """Yield the batches, splitting any batch larger than `limit_bytes` into single records."""
    for batch in batches:
        if len(batch.wire) <= limit_bytes:
            yield batch
            continue
        for record in records_pb2.ScanResponse.FromString(batch.wire).records:
            wire = records_pb2.ScanResponse(records=[record]).SerializeToString()
            if len(wire) > limit_bytes:
                raise MaxResponseBytesExceeded(limit=limit_bytes)
            yield PackedRecords(1, wire)


def _scan_packed_records(
    view: StoreView, request: records_pb2.ScanRequest, database: databases_pb2.Database
) -> Iterator[PackedRecords]:
    """Yield batches of encoded records in record id order, honouring the request's `after` and `limit`."""
    after = request.after if request.HasField("after") else None
    records_left = request.limit or None
    for cluster in select_clusters_to_scan(view, request, database):
        if after is not None and cluster < after.cluster:
            continue
        position = after.position if after is not None and cluster == after.cluster else None
        for packed in view.scan_packed(request.database, cluster, position, records_left):
            yield packed
            if records_left is not None:
                records_left -= packed.records
        if records_left == 0:
            return


def generate_index_scan_responses(
    view: StoreView, request: records_pb2.ScanIndexRequest
) -> Generator[records_pb2.ScanIndexResponse]:
    """Yield the responses of an index scan. Even an empty index produces one response."""
    index = view.index
    message = records_pb2.ScanIndexResponse(index=index)
    size = 0
    for entry in chain.from_iterable(view.scan_index(request.database, request.index_name)):
        message.entries.append(entry)
        size += len(entry.key) + _INDEX_ENTRY_OVERHEAD_BYTES
        if size >= SCAN_RESPONSE_BYTES:
            yield message
            message = records_pb2.ScanIndexResponse(index=index)
            size = 0
    yield message


async def stream_messages[Message](
    context: Context,
    view: StoreView,
    messages: Generator[Message],
    scheduler: ReadScheduler,
    stall_s: float,
    *,
    check_caller: Callable[[], None],
) -> None:
    """Stream `messages` to the client. While one message is being sent, a thread prepares the next.

    The generator and the view are always closed, but only after the thread has finished using them.

    Raises:
        ScanStalled: the caller read no message for `stall_s` seconds.
        QuiesceError: `check_caller`, which runs before each message, has refused the caller.
    """
    pending: Future[Message | None] | None = None

    def close_scan(_: object) -> None:
        # An unfinished generator holds the view's iterator, which the next scan of a shared view needs.
        messages.close()
        view.close()

    try:
        pending = await scheduler.submit(lambda: next(messages, None))
        while (message := await asyncio.wrap_future(pending)) is not None:
            pending = await scheduler.submit(lambda: next(messages, None))
            check_caller()
            await send_stream_message(context, message, stall_s)
    finally:
        if pending is None:
            close_scan(None)
        else:
            pending.add_done_callback(close_scan)
