"""The gRPC service for records.

Large answers and scans are limited: only a few are built at the same time, and a scan advances no faster than its
caller reads.
"""

# ruff: noqa: N802

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from itertools import chain
from typing import Any, TypeVar, cast

import structlog

from quiesce import reasons
from quiesce.errors import InvalidRequest, ReadTooLarge, is_error
from quiesce.limits import LARGE_RESPONSES, READ_PROCESSOR_S, READ_RESPONSE_BYTES
from quiesce.v1 import databases_pb2, records_pb2, records_pb2_grpc
from quiesce.v1.changes_pb2 import WatchToken
from quiesce_core.server.access import CALLER, Authorizer
from quiesce_core.server.admission import get_max_response_bytes
from quiesce_core.server.calls import Context
from quiesce_core.server.measurements import ClientLatencies
from quiesce_core.server.shares import PRINCIPAL, Slot
from quiesce_node.api.batching import BatchExecutor, is_truncated_by_size
from quiesce_node.api.call_groups import CallGrouper
from quiesce_node.api.databases import strip_definition_if_too_large
from quiesce_node.api.validation import (
    validate_database_name,
    validate_get_request,
    validate_lookup_request,
    validate_ranges_request,
    validate_rid,
)
from quiesce_node.api.views import OpenViews, ReadScheduler, ViewProvider, get_online_database, send_stream_message
from quiesce_node.api.writes import WriteHandler
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.proposals import Proposer
from quiesce_node.store import StoreView
from quiesce_node.store.engine import close_on_error
from quiesce_node.store.view import PackedRecords

# Callers that read their answers slowly must not block others until their deadlines.
SLOT_TIMEOUT_S = 2.0
SCAN_RESPONSE_RECORDS = 2_000
SCAN_RESPONSE_BYTES = 512 << 10
Message = TypeVar("Message")
# A point read takes about a microsecond, and a thread costs about fifty. So up to this many records are read on the
# event loop, unless they are large, because the loop does nothing else in the meantime.
_INLINE_READS = 256
_INLINE_BYTES = 256 << 10
# The tag and the length of a field in a message.
_FIELD_BYTES = 6
_log = structlog.get_logger("records")
Request = TypeVar("Request", records_pb2.GetRequest, records_pb2.LookupRequest, records_pb2.ReadRangesRequest)
Response = TypeVar("Response")


class RecordsService(records_pb2_grpc.RecordsServicer):
    """Reads work on every node whose gate admits them; writes need the leader."""

    def __init__(
        self,
        calls: ClientCalls,
        reads: ViewProvider,
        proposals: Proposer,
        scheduler: ReadScheduler,
        latencies: ClientLatencies,
        *,
        scan_stall_s: float,
        authorizer: Authorizer | None = None,
    ) -> None:
        self._calls = calls
        self._proposals = proposals
        self._scheduler = scheduler
        self._scan_stall_s = scan_stall_s
        self._views = OpenViews(calls, reads, scheduler, stall_s=scan_stall_s)
        self._large_slots = calls.create_pool("large_responses", LARGE_RESPONSES)
        self._grouper = CallGrouper()
        self.writes = WriteHandler(calls, reads, proposals, authorizer)
        self._batch_executor = BatchExecutor(
            calls,
            reads,
            proposals,
            latencies,
            scheduler=scheduler,
            writes=self.writes,
            get=self.execute_get,
            lookup=self.execute_lookup,
        )

    async def Get(self, request: records_pb2.GetRequest, context: Context) -> records_pb2.GetResponse:
        """Read records by id, all at the same log index."""
        with await self._grouper.wait_for_group(request):
            return await self.execute_get(request, context)

    async def Lookup(self, request: records_pb2.LookupRequest, context: Context) -> records_pb2.LookupResponse:
        """Read records by the keys of an index."""
        with await self._grouper.wait_for_group(request):
            return await self.execute_lookup(request, context)

    async def ReadRanges(
        self, request: records_pb2.ReadRangesRequest, context: Context
    ) -> records_pb2.ReadRangesResponse:
        """Read one page of the entries in ranges of an index."""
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
            await stream_messages(context, view, responses, self._scheduler, self._scan_stall_s)

    async def ScanIndex(self, request: records_pb2.ScanIndexRequest, context: Context) -> None:  # type: ignore[override]
        """Stream the entries of an index from one view."""
        validate_database_name(request.database)
        if not request.index_name:
            raise InvalidRequest(detail="the index name is missing")
        async with self._views.acquire_view(request, context) as view:
            await self._read_scanned_database(view, request.database)
            await stream_messages(
                context, view, generate_index_scan_responses(view, request), self._scheduler, self._scan_stall_s
            )

    async def OpenView(self, request: records_pb2.OpenViewRequest, context: Context) -> None:  # type: ignore[override]
        """Keep one state open, for several of the reads above."""
        await self._views.keep_view_open(request, context)

    async def Combine(
        self, request: records_pb2.CombineRequest, context: Context
    ) -> AsyncIterator[records_pb2.CombineResponse]:
        """Execute independent requests at the same time, and yield the answers as they come."""
        with await self._grouper.wait_for_group(request):
            async for response in self._batch_executor.execute(request, context):
                yield response

    async def Write(self, request: records_pb2.WriteRequest, context: Context) -> records_pb2.WriteResponse:
        """Propose a batch of operations. `writes.admit_call` has already checked the call."""
        with await self._grouper.wait_for_group(request):
            return await self.writes.execute(request, context)

    async def OpenSession(
        self, request: records_pb2.OpenSessionRequest, context: Context
    ) -> records_pb2.OpenSessionResponse:
        """Propose a new session."""
        timeout_s = self._calls.admit_change(context, request)
        caller = CALLER.get()
        owner = "" if caller is None else caller.name
        return (
            await self._proposals.propose(timeout_s=timeout_s, open_session=request, session_owner=owner)
        ).open_session

    async def execute_get(self, request: records_pb2.GetRequest, context: Context) -> records_pb2.GetResponse:
        """Execute a call of `Get`, or such a part of `Combine`."""
        validate_get_request(request)
        async with self._views.acquire_view(request, context) as view:
            return await self._run_read(context, view, _get_records, request, inline=len(request.ids) <= _INLINE_READS)

    async def execute_lookup(self, request: records_pb2.LookupRequest, context: Context) -> records_pb2.LookupResponse:
        """Execute a call of `Lookup`, or such a part of `Combine`."""
        validate_lookup_request(request)
        async with self._views.acquire_view(request, context) as view:
            inline = 0 < len(request.keys) * request.limit <= _INLINE_READS and request.ByteSize() <= _INLINE_BYTES
            return await self._run_read(context, view, _look_up_keys, request, inline=inline)

    async def _read_scanned_database(self, view: StoreView, name: str) -> databases_pb2.Database:
        with close_on_error(view.close):
            async with self._scheduler.run_inline(view):
                return get_online_database(view, name)

    async def _run_read(
        self,
        context: Context,
        view: StoreView,
        read: Callable[[StoreView, Request, int], Response],
        request: Request,
        *,
        inline: bool,
    ) -> Response:
        """Read on the event loop if that is fast, otherwise in a thread.

        The work of the thread ends with the call. Close the view after the thread has finished.
        """
        future: Future[Response] | None = None
        slot: Slot | None = None
        limit = _get_response_limit(request)

        def read_in_thread() -> Response:
            view.limit_time(READ_PROCESSOR_S)
            return read(view, request, limit)

        try:
            if inline:
                try:
                    async with self._scheduler.run_inline(view):
                        response = read(view, request, min(_INLINE_BYTES, limit))
                    if not view.is_out_of_time():
                        return response
                except ReadTooLarge:
                    if limit <= _INLINE_BYTES and not view.is_out_of_time():
                        raise
            if limit > _INLINE_BYTES:
                slot = await self._large_slots.wait_and_acquire(PRINCIPAL.get(), SLOT_TIMEOUT_S)
            future = await self._scheduler.submit(read_in_thread)
            return await asyncio.wrap_future(future)
        except ReadTooLarge as error:
            if limit == READ_RESPONSE_BYTES or is_error(error, reasons.read_too_costly):
                raise
            raise reasons.max_response_bytes_exceeded(limit=limit) from None
        finally:
            if future is None:
                view.close()
            else:
                view.cancel()
                # The callback also runs if the read was cancelled before it began.
                future.add_done_callback(lambda _: view.close())
            if slot is not None:
                _release_after_call_and_thread(slot, context, future)


def _get_response_limit(request: Request) -> int:
    return min(get_max_response_bytes(request), READ_RESPONSE_BYTES)


def _get_records(view: StoreView, request: records_pb2.GetRequest, max_bytes: int) -> records_pb2.GetResponse:
    return view.get(request.database, request.ids, max_bytes)


def _look_up_keys(view: StoreView, request: records_pb2.LookupRequest, max_bytes: int) -> records_pb2.LookupResponse:
    if _has_other_definition(view, request):
        return records_pb2.LookupResponse(index=view.index)
    matches = view.lookup(request.database, request.index_name, request.keys, request.limit, max_bytes)
    if max_bytes < _get_response_limit(request) and is_truncated_by_size(request, matches):
        raise ReadTooLarge(records=len(matches), limit=max_bytes)
    return records_pb2.LookupResponse(
        index=view.index, matches=matches, has_same_definition=bool(request.definition_digest)
    )


def _read_ranges(
    view: StoreView, request: records_pb2.ReadRangesRequest, max_bytes: int
) -> records_pb2.ReadRangesResponse:
    if _has_other_definition(view, request):
        return records_pb2.ReadRangesResponse(index=view.index)
    response = view.read_ranges(request, max_bytes)
    response.has_same_definition = bool(request.definition_digest)
    return response


def _has_other_definition(view: StoreView, request: records_pb2.LookupRequest | records_pb2.ReadRangesRequest) -> bool:
    return bool(request.definition_digest) and request.definition_digest != view.get_schema(request.database).digest


def _release_after_call_and_thread(slot: Slot, context: Context, thread: Future[Any] | None) -> None:
    """Keep the slot of a large answer until the caller has read it. If the caller has gone, wait for the thread."""
    if thread is None or thread.done():
        context.add_done_callback(cast("Any", slot.release))
    else:
        loop = asyncio.get_running_loop()
        thread.add_done_callback(lambda _: loop.call_soon_threadsafe(slot.release))


def validate_scan_request(request: records_pb2.ScanRequest) -> None:
    """Check the request for a scan.

    Raises:
        InvalidRequest: it names no database or no target, or a record id is out of range.
    """
    validate_database_name(request.database)
    target = request.WhichOneof("target")
    if target is None or (target == "whole_database" and not request.whole_database):
        raise InvalidRequest(detail="it must select a record cluster, a class or the whole database")
    validate_rid("target", request.cluster, 0)
    validate_rid("after", request.after.cluster, request.after.position)


def select_clusters_to_scan(
    view: StoreView, request: records_pb2.ScanRequest, database: databases_pb2.Database
) -> list[int]:
    """Return the ids of the record clusters to scan, ascending. Those of a class include its subclasses.

    Raises:
        UnknownClass: the class does not exist.
    """
    # The seek of each empty record cluster would step over the same tombstones of the later ones.
    filled_clusters = {cluster.id for cluster in database.clusters if cluster.records}
    match request.WhichOneof("target"):
        case "cluster":
            return [request.cluster]
        case "class_name":
            return sorted(filled_clusters.intersection(view.list_class_clusters(request.database, request.class_name)))
        case _:
            return sorted(filled_clusters)


def generate_scan_responses(
    view: StoreView,
    request: records_pb2.ScanRequest,
    database: databases_pb2.Database,
    watch_token: WatchToken | None = None,
) -> Generator[bytes]:
    """Yield the answers to a scan as encoded ScanResponse messages. There is at least one, even without records.

    Raises:
        MaxResponseBytesExceeded: a record does not fit into the largest message that the caller accepts.
    """
    limit = get_max_response_bytes(request)
    header = records_pb2.ScanResponse(index=view.index).SerializeToString()
    opening = records_pb2.ScanResponse(index=view.index, watch_token=watch_token)
    opening.database.CopyFrom(strip_definition_if_too_large(database, limit - opening.ByteSize() - _FIELD_BYTES))
    parts = [opening.SerializeToString()]
    first = True
    count = 0
    size = len(parts[0])
    if size > limit:
        raise reasons.max_response_bytes_exceeded(limit=limit)
    for records, encoded in _split_oversized_batches(
        _scan_packed_records(view, request, database), limit - len(header)
    ):
        if size + len(encoded) > limit:
            yield b"".join(parts)
            parts = [header]
            first = False
            count = 0
            size = len(header)
        parts.append(encoded)
        count = count + records
        size = size + len(encoded)
        if count >= SCAN_RESPONSE_RECORDS or size >= SCAN_RESPONSE_BYTES:
            yield b"".join(parts)
            parts = [header]
            first = False
            count = 0
            size = len(header)
    if count or first:
        yield b"".join(parts)


def _split_oversized_batches(batches: Iterable[PackedRecords], limit_bytes: int) -> Iterator[PackedRecords]:
    """Yield the same records, but one by one where several of them take more than `limit_bytes` bytes."""
    for batch in batches:
        if len(batch.wire) <= limit_bytes:
            yield batch
            continue
        for record in records_pb2.ScanResponse.FromString(batch.wire).records:
            wire = records_pb2.ScanResponse(records=[record]).SerializeToString()
            if len(wire) > limit_bytes:
                raise reasons.max_response_bytes_exceeded(limit=limit_bytes)
            yield PackedRecords(1, wire)


def _scan_packed_records(
    view: StoreView, request: records_pb2.ScanRequest, database: databases_pb2.Database
) -> Iterator[PackedRecords]:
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
    """Yield the answers to a scan of an index. There is at least one."""
    index = view.index
    message = records_pb2.ScanIndexResponse(index=index)
    size = 0
    for entry in chain.from_iterable(view.scan_index(request.database, request.index_name)):
        message.entries.append(entry)
        size += len(entry.key) + 16
        if size >= SCAN_RESPONSE_BYTES:
            yield message
            message = records_pb2.ScanIndexResponse(index=index)
            size = 0
    yield message


async def stream_messages(
    context: Context, view: StoreView, messages: Generator[Message], scheduler: ReadScheduler, stall_s: float
) -> None:
    """Send the messages. A thread prepares the next message while one is sent.

    The messages and the view are closed at the end, after the thread has finished with them.

    Raises:
        ScanStalled: the caller read no message for `stall_s` seconds.
    """
    pending: Future[Message | None] | None = None

    def close_scan(_: object) -> None:
        # An open scan keeps an iterator of the view, which the next scan of a shared view needs.
        messages.close()
        view.close()

    try:
        pending = await scheduler.submit(lambda: next(messages, None))
        while (message := await asyncio.wrap_future(pending)) is not None:
            pending = await scheduler.submit(lambda: next(messages, None))
            await send_stream_message(context, message, stall_s)
    finally:
        if pending is None:
            close_scan(None)
        else:
            pending.add_done_callback(close_scan)
