"""The gRPC service for records.

Large answers and scans are limited: only a few are built at the same time, and a scan advances no faster than its
caller reads.
"""

# ruff: noqa: N802

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator
from concurrent.futures import Executor, Future
from typing import Any, TypeVar, cast

import structlog

from nodes.service.combined import CombinedCalls, cut_off
from nodes.service.databases import fitted
from nodes.service.requests import ClientCalls, Context, Proposals, Reads, succeeded, time_left
from nodes.service.validation import (
    check_database,
    check_get,
    check_index_keys,
    check_lookup,
    check_place,
    check_write,
    may_be_too_heavy,
)
from nodes.service.views import OpenViews, online, send
from nodes.store import StoreView
from nodes.store.view import Packed
from quiesce.errors import (
    AnswerTooLarge,
    InvalidRequest,
    MaxResponseBytesExceeded,
)
from quiesce.limits import ANSWER_BYTES, LARGE_ANSWERS
from quiesce.rpc import response_limit
from quiesce.rpc.access import CALLER
from quiesce.rpc.measurements import ClientLatencies
from quiesce.v1 import database_pb2, record_pb2, record_pb2_grpc

# Callers that read their answers slowly must not block others until their deadlines.
PATIENCE_S = 2.0
MESSAGE_RECORDS = 2_000
MESSAGE_BYTES = 512 << 10
Message = TypeVar("Message")
# A point read takes about a microsecond, and a thread costs about fifty. So up to this many records are read on the
# event loop, unless they are large, because the loop does nothing else in the meantime.
_INLINE_READS = 256
_INLINE_BYTES = 256 << 10
# The tag and the length of a field in a message.
_FIELD_BYTES = 6
_log = structlog.get_logger("records")
Request = TypeVar("Request", record_pb2.GetRequest, record_pb2.LookupRequest)
Answer = TypeVar("Answer")


class RecordsService(record_pb2_grpc.RecordsServicer):
    """Reads work on every node whose gate admits them; writes need the leader."""

    def __init__(
        self,
        calls: ClientCalls,
        reads: Reads,
        proposals: Proposals,
        threads: Executor,
        latencies: ClientLatencies,
        *,
        scan_stall_s: float,
    ) -> None:
        self._calls = calls
        self._reads = reads
        self._proposals = proposals
        self._threads = threads
        self._scan_stall_s = scan_stall_s
        self._views = OpenViews(calls, reads, stall_s=scan_stall_s)
        self._large = LargeAnswers(calls)
        self._combined = CombinedCalls(self, calls, reads, proposals, latencies)

    async def Get(self, request: record_pb2.GetRequest, context: Context) -> record_pb2.GetResponse:
        """Read records by id, all at the same log index."""
        check_get(request)
        async with self._views.view(request, context) as view:
            return await self._read(context, view, _get, request, inline=len(request.ids) <= _INLINE_READS)

    async def Lookup(self, request: record_pb2.LookupRequest, context: Context) -> record_pb2.LookupResponse:
        """Read records by the keys of an index."""
        check_lookup(request)
        async with self._views.view(request, context) as view:
            inline = len(request.keys) == 1 and 0 < request.limit <= _INLINE_READS
            return await self._read(context, view, _lookup, request, inline=inline)

    async def Scan(self, request: record_pb2.ScanRequest, context: Context) -> None:  # type: ignore[override]
        """Stream records from one view."""
        # Uses `context.write`, because a generator that waits in `yield` for a slow caller could not be cancelled.
        check_scan(request)
        async with self._views.view(request, context) as view:
            try:
                database = online(view, request.database)
            except BaseException:
                view.close()
                raise
            await stream(context, view, scan_messages(view, request, database), self._threads, self._scan_stall_s)

    async def ScanIndex(self, request: record_pb2.ScanIndexRequest, context: Context) -> None:  # type: ignore[override]
        """Stream the entries of an index from one view."""
        check_database(request.database)
        if not request.index_name:
            raise InvalidRequest(detail="the index name is missing")
        async with self._views.view(request, context) as view:
            try:
                online(view, request.database)
            except BaseException:
                view.close()
                raise
            await stream(context, view, index_messages(view, request), self._threads, self._scan_stall_s)

    async def OpenView(self, request: record_pb2.OpenViewRequest, context: Context) -> None:  # type: ignore[override]
        """Keep one state open, for several of the reads above."""
        await self._views.hold(request, context)

    async def Combine(
        self, request: record_pb2.CombineRequest, context: Context
    ) -> AsyncIterator[record_pb2.CombineResponse]:
        """Execute independent requests at the same time, and yield the answers as they come."""
        async for answer in self._combined.execute(request, context):
            yield answer

    def admit_write(self, context: Context) -> None:
        """Check a call of `Write` before its message is read, because a batch may be large.

        Raises:
            WrongCluster, NotLeader, NoLeader, Overloaded, DiskFull: it would be refused.
        """
        self._calls.check_cluster(context)
        self._proposals.check_write()

    async def Write(self, request: record_pb2.WriteRequest, context: Context) -> record_pb2.WriteResponse:
        """Propose a batch of operations. `admit_write` has already checked the call."""
        self._reads.check_session(request)
        encoded = check_write(request)
        timeout_s = time_left(context)
        schema = self._reads.schema(request.database)
        if schema is not None and schema.message.indexes and may_be_too_heavy(schema, request):
            # This may decode all documents.
            await asyncio.wrap_future(self._threads.submit(check_index_keys, schema, request))
        (outcome,) = await self._proposals.propose_writes(
            [encoded], growing=bool(request.operations), timeout_s=timeout_s
        )
        return succeeded(outcome).write

    async def OpenSession(
        self, request: record_pb2.OpenSessionRequest, context: Context
    ) -> record_pb2.OpenSessionResponse:
        """Propose a new session."""
        timeout_s = self._calls.change(context, request)
        if (caller := CALLER.get()) is not None:
            # `Sessions.owner` reads it.
            request.client = f"{caller.name}\n{request.client}"
        return (await self._proposals.propose(timeout_s=timeout_s, open_session=request)).open_session

    async def _read(
        self,
        context: Context,
        view: StoreView,
        read: Callable[[StoreView, Request, int], Answer],
        request: Request,
        *,
        inline: bool,
    ) -> Answer:
        """Read on the event loop if that is fast, otherwise in a thread.

        Close the view after the thread has finished.
        """
        future: Future[Answer] | None = None
        limit = _limit(request)
        try:
            if inline:
                try:
                    return read(view, request, min(_INLINE_BYTES, limit))
                except AnswerTooLarge:
                    if limit <= _INLINE_BYTES:
                        raise
            if limit > _INLINE_BYTES:
                await self._large.enter(context)
            future = self._threads.submit(read, view, request, limit)
            return await asyncio.wrap_future(future)
        except AnswerTooLarge:
            if limit == ANSWER_BYTES:
                raise
            raise MaxResponseBytesExceeded(limit=limit) from None
        finally:
            if future is None:
                view.close()
            else:
                # The callback also runs if the read was cancelled before it began.
                future.add_done_callback(lambda _: view.close())


def _limit(request: record_pb2.GetRequest | record_pb2.LookupRequest) -> int:
    return min(response_limit(request), ANSWER_BYTES)


def _get(view: StoreView, request: record_pb2.GetRequest, max_bytes: int) -> record_pb2.GetResponse:
    records, missing = view.get(request.database, request.ids, max_bytes)
    return record_pb2.GetResponse(index=view.index, records=records, missing=missing)


def _lookup(view: StoreView, request: record_pb2.LookupRequest, max_bytes: int) -> record_pb2.LookupResponse:
    matches = view.lookup(request.database, request.index_name, request.keys, request.limit, max_bytes)
    if max_bytes < _limit(request) and cut_off(request, matches):
        raise AnswerTooLarge(records=len(matches), limit=max_bytes)
    return record_pb2.LookupResponse(index=view.index, matches=matches)


class LargeAnswers:
    """Gives each large answer a place until the caller has read it or has gone."""

    def __init__(self, calls: ClientCalls) -> None:
        self._calls = calls
        self._places = asyncio.Semaphore(LARGE_ANSWERS)
        self.waiting = 0

    async def enter(self, context: Context) -> None:
        """Wait for a place. It is released at the end of the call.

        Raises:
            Overloaded: no place became free in time.
        """
        self.waiting += 1
        try:
            async with asyncio.timeout(PATIENCE_S):
                await self._places.acquire()
        except TimeoutError:
            raise self._calls.overloaded(self.waiting) from None
        finally:
            self.waiting -= 1
        context.add_done_callback(cast("Any", lambda _: self._places.release()))


def check_scan(request: record_pb2.ScanRequest) -> None:
    """Check the request for a scan.

    Raises:
        InvalidRequest: it names no database or no target, or a record id is out of range.
    """
    check_database(request.database)
    target = request.WhichOneof("target")
    if target is None or (target == "whole_database" and not request.whole_database):
        raise InvalidRequest(detail="it must select a record cluster, a class or the whole database")
    check_place("target", request.cluster, 0)
    check_place("after", request.after.cluster, request.after.position)


def target_clusters(view: StoreView, request: record_pb2.ScanRequest, database: database_pb2.Database) -> list[int]:
    """Return the ids of the record clusters to scan, ascending. Those of a class include its subclasses.

    Raises:
        UnknownClass: the class does not exist.
    """
    match request.WhichOneof("target"):
        case "cluster":
            return [request.cluster]
        case "class_name":
            return sorted(view.class_clusters(request.database, request.class_name))
        case _:
            return sorted(cluster.id for cluster in database.clusters)


def scan_messages(
    view: StoreView, request: record_pb2.ScanRequest, database: database_pb2.Database
) -> Generator[bytes]:
    """Yield the answers to a scan as encoded ScanResponse messages. There is at least one, even without records.

    Raises:
        MaxResponseBytesExceeded: a record does not fit into the largest message that the caller accepts.
    """
    limit = response_limit(request)
    head = record_pb2.ScanResponse(index=view.index).SerializeToString()
    shown = fitted(database, limit - len(head) - _FIELD_BYTES)
    parts = [record_pb2.ScanResponse(index=view.index, database=shown).SerializeToString()]
    first, count, size = True, 0, len(parts[0])
    if size > limit:
        raise MaxResponseBytesExceeded(limit=limit)
    for records, wire in _fitting(_packed(view, request, database), limit - len(head)):
        if size + len(wire) > limit:
            yield b"".join(parts)
            parts, first, count, size = [head], False, 0, len(head)
        parts.append(wire)
        count, size = count + records, size + len(wire)
        if count >= MESSAGE_RECORDS or size >= MESSAGE_BYTES:
            yield b"".join(parts)
            parts, first, count, size = [head], False, 0, len(head)
    if count or first:
        yield b"".join(parts)


def _fitting(packed: Iterable[Packed], limit: int) -> Iterator[Packed]:
    """Yield the same records, but one by one where several of them take more than `limit` bytes."""
    for one in packed:
        if len(one.wire) <= limit:
            yield one
            continue
        for record in record_pb2.ScanResponse.FromString(one.wire).records:
            wire = record_pb2.ScanResponse(records=[record]).SerializeToString()
            if len(wire) > limit:
                raise MaxResponseBytesExceeded(limit=limit)
            yield Packed(1, wire)


def _packed(view: StoreView, request: record_pb2.ScanRequest, database: database_pb2.Database) -> Iterator[Packed]:
    after = request.after if request.HasField("after") else None
    left = request.limit or None
    for cluster in target_clusters(view, request, database):
        if after is not None and cluster < after.cluster:
            continue
        position = after.position if after is not None and cluster == after.cluster else None
        for packed in view.scan_packed(request.database, cluster, position, left):
            yield packed
            if left is not None:
                left -= packed.records
        if left == 0:
            return


def index_messages(view: StoreView, request: record_pb2.ScanIndexRequest) -> Generator[record_pb2.ScanIndexResponse]:
    """Yield the answers to a scan of an index. There is at least one."""
    index = view.index
    message = record_pb2.ScanIndexResponse(index=index)
    size = 0
    for entry in _flat(view.scan_index(request.database, request.index_name)):
        message.entries.append(entry)
        size += len(entry.key) + 16
        if size >= MESSAGE_BYTES:
            yield message
            message, size = record_pb2.ScanIndexResponse(index=index), 0
    yield message


def _flat(batches: Iterable[list[record_pb2.IndexEntry]]) -> Iterator[record_pb2.IndexEntry]:
    for batch in batches:
        yield from batch


async def stream(
    context: Context, view: StoreView, messages: Generator[Message], threads: Executor, stall_s: float
) -> None:
    """Send the messages. A thread prepares the next message while one is sent.

    The messages and the view are closed at the end, after the thread has finished with them.

    Raises:
        ScanStalled: the caller read no message for `stall_s` seconds.
    """
    pending: Future[Message | None] | None = None

    def close(_: object) -> None:
        # An open scan keeps an iterator of the view, which the next scan of a shared view needs.
        messages.close()
        view.close()

    try:
        pending = threads.submit(next, messages, None)
        while (message := await asyncio.wrap_future(pending)) is not None:
            pending = threads.submit(next, messages, None)
            await send(context, message, stall_s)
    finally:
        if pending is None:
            close(None)
        else:
            pending.add_done_callback(close)
