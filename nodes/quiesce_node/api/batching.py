"""Executes batches of independent requests: the parts of a `Combine` call, or small calls that arrived together.

The small writes of a batch share one log entry, and its small reads share one read barrier and one view, so they have
very little overhead. Every other request is executed as if it were a separate call.

The Python client sends `Combine` calls because each gRPC call costs it about 400 microseconds. A bidirectional stream
would be cheaper, but gRPC buffers a complete message for each open stream before any limit applies. A follower executes
the reads of such a call itself, and forwards each group of writes to the leader in a `Combine` call of its own.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, overload

import structlog

from quiesce.errors import (
    DeadlineExceeded,
    InvalidRequest,
    MaxResponseBytesExceeded,
    NoLeader,
    NotLeader,
    QuiesceError,
    ReadTooLarge,
    Scope,
    build_error_from_reason,
)
from quiesce.limits import BATCHED_REQUESTS, BATCHED_RESPONSE_BYTES, OPEN_BATCHED_REQUESTS, is_truncated_by_size
from quiesce.rpc import methods_pb2 as rpc
from quiesce.v1.records_pb2 import (
    READ_CONSISTENCY_LINEARIZABLE,
    READ_CONSISTENCY_STALE,
    CombineRequest,
    CombineResponse,
    Error,
    GetRequest,
    GetResponse,
    LookupRequest,
    LookupResponse,
    WriteRequest,
    WriteResponse,
)
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.admission import get_max_response_bytes
from quiesce_core.server.calls import Context, get_remaining_timeout_s
from quiesce_core.server.measurements import OK, ClientTraffic, get_cancellation_code, is_client_request
from quiesce_core.server.shares import PRINCIPAL
from quiesce_node.api.concurrent_calls import CallBatcher
from quiesce_node.api.forwarding import NodeForwarder, should_forward
from quiesce_node.api.validation import validate_get_request, validate_lookup_request
from quiesce_node.api.views import (
    ReadScheduler,
    ViewProvider,
    authorize_view,
    get_records,
    look_up_keys,
)
from quiesce_node.api.writes import WriteHandler, is_control_write, may_use_reserve, needs_restore_right
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.proposals import Proposer, build_outcome_error
from quiesce_node.store import StoreView

Part = CombineResponse.Part
KeyedRead = GetRequest | LookupRequest
KeyedReadResponse = GetResponse | LookupResponse
# The protobuf tags and lengths around one part of a response.
_PART_BYTES = 16
# A larger request gets its own log entry or view, so that it does not delay the small requests.
_SMALL_REQUEST_BYTES = 8 << 10
# The batched reads of a call block the event loop, so their total number of record ids and index keys is limited.
_MAX_BATCHED_KEYS = 256
# A separate call with more record ids or index keys is not batched. It would save little, and if its response turned
# out to be too large for a batch, it would be read twice.
_MAX_BATCHED_CALL_KEYS = 16
_log = structlog.get_logger("records")


class BatchExecutor:
    """Executes batches of requests. Each request gets its own response or error.

    `get` and `lookup` handle the reads that cannot be batched.
    """

    def __init__(
        self,
        calls: ClientCalls,
        reads: ViewProvider,
        proposals: Proposer,
        traffic: ClientTraffic,
        *,
        scheduler: ReadScheduler,
        writes: WriteHandler,
        forwarder: NodeForwarder | None,
        get: Callable[[GetRequest, Context], Awaitable[GetResponse]],
        lookup: Callable[[LookupRequest, Context], Awaitable[LookupResponse]],
    ) -> None:
        """Set up the execution of batched requests. `get` and `lookup` handle the reads that must run individually."""
        self._scheduler = scheduler
        self._writes = writes
        self._forwarder = forwarder
        self._get = get
        self._lookup = lookup
        self._calls = calls
        self._reads = reads
        self._proposals = proposals
        self._traffic = traffic
        self._open_requests = calls.create_pool("combined_requests", OPEN_BATCHED_REQUESTS)
        # A read barrier costs as much as several reads, so reads wait for the previous batch, as in etcd. Writes
        # need not wait here, because the Raft thread already collects them while the previous entry is uncommitted.
        self._read_batcher = CallBatcher(self._execute_reads, self._open_requests, is_pipelined=False)
        self._write_batcher = CallBatcher(self._execute_writes, self._open_requests, is_pipelined=True)

    @overload
    async def try_read_in_batch(self, request: GetRequest, context: Context) -> GetResponse | None: ...
    @overload
    async def try_read_in_batch(self, request: LookupRequest, context: Context) -> LookupResponse | None: ...
    async def try_read_in_batch(self, request: KeyedRead, context: Context) -> KeyedReadResponse | None:
        """Execute a `Get` or `Lookup` call together with concurrent ones. Return None if it must run by itself."""
        if not _can_share_view(request, max_keys=_MAX_BATCHED_CALL_KEYS):
            return None
        self._calls.check_cluster_id(context)
        try:
            return await self._read_batcher.execute_in_batch(request, context)
        except MaxResponseBytesExceeded:
            return None

    async def try_write_in_batch(self, request: WriteRequest, context: Context) -> WriteResponse | None:
        """Execute an admitted `Write` call together with concurrent ones. Return None if it must run by itself."""
        # A write that is accepted on a full disk must not be refused because of the others.
        if not _is_small_write(request) or may_use_reserve(request):
            return None
        return await self._write_batcher.execute_in_batch(request, context)

    async def execute(self, request: CombineRequest, context: Context) -> AsyncIterator[CombineResponse]:
        """Execute the requests of a call concurrently, and yield their responses in order of completion.

        Each request gets an equal share of the maximum response size. Responses that are ready at the same time are
        merged into one message.

        Raises:
            InvalidRequest: the call contains no requests, or too many.
            NodeOverloaded: the caller has too many batched requests in flight.
        """
        count = len(request.parts)
        if not 0 < count <= BATCHED_REQUESTS:
            raise InvalidRequest(detail=f"the call has {count} parts; it must have 1 to {BATCHED_REQUESTS}")

        limit_bytes = max(1, get_max_response_bytes(request) // count - _PART_BYTES)
        slot = self._open_requests.acquire(PRINCIPAL.get(), count)
        running: set[asyncio.Future[CombineResponse]] = set()
        try:
            running.update(map(asyncio.ensure_future, self._split_into_groups(request.parts, limit_bytes, context)))
            while running:
                finished, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                response = finished.pop().result()
                for task in finished:
                    response.MergeFrom(task.result())
                yield response
        finally:
            slot.release()
            for task in running:
                task.cancel()

    def _split_into_groups(
        self, parts: Sequence[CombineRequest.Part], limit_bytes: int, context: Context
    ) -> Iterator[Awaitable[CombineResponse]]:
        """Yield one awaitable for each group of requests. It executes the group and returns its responses.

        The small writes form one group. So do the gets that can share a view, and the lookups that can. Every other
        request is a group by itself. `limit_bytes` is the maximum response size per request.
        """
        groups: dict[str, dict[int, Any]] = {"write": {}, "get": {}, "lookup": {}}
        key_count = 0
        for part_index, part in enumerate(parts):
            kind: str = part.WhichOneof("request") or ""
            request: Any = getattr(part, kind) if kind else None
            if kind == "write" and _is_small_write(request):
                groups[kind][part_index] = request
            elif kind in ("get", "lookup") and _can_share_view(request, max_keys=_MAX_BATCHED_KEYS - key_count):
                groups[kind][part_index] = request
                key_count += _count_keys(request)
            else:
                yield self._execute_group(kind, {part_index: part}, self._execute_single_request, limit_bytes, context)

        for kind, requests in groups.items():
            if requests:
                handler: Any = self._add_write_parts if kind == "write" else self._add_read_parts
                yield self._execute_group(kind, requests, handler, limit_bytes, context)

    async def _execute_group[Request](
        self,
        kind: str,
        requests: dict[int, Request],
        handler: Callable[[dict[int, Request], CombineResponse, int, Context], Awaitable[None]],
        limit_bytes: int,
        context: Context,
    ) -> CombineResponse:
        """Run `handler` on a group of requests, count them, and return the responses.

        Args:
            kind: `write`, `get` or `lookup`, or an empty string for a part that contains no request.
            requests: the requests by their index in the call.
            handler: adds one part per request to the response. If it raises an error, each request that has no
                response yet gets that error.
            limit_bytes: the maximum response size per request.
            context: the `Combine` call.
        """
        started_s = time.monotonic()
        is_served_here = True
        response = CombineResponse()
        try:
            try:
                await handler(requests, response, limit_bytes, context)
            except (NotLeader, NoLeader) as refusal:
                if kind != "write" or self._forwarder is None or not should_forward(refusal, context):
                    raise
                # The leader counts these writes.
                is_served_here = False
                await _forward_writes(self._forwarder, requests, response, limit_bytes, context)
        except Exception as error:  # noqa: BLE001  the other requests in the call still need their responses
            # Timeouts and cancellations count as traffic, but rejections do not.
            is_served_here &= isinstance(error, DeadlineExceeded)
            answered_indexes = {part.place for part in response.parts}
            for part_index in requests.keys() - answered_indexes:
                _add_error_part(response, part_index, error)
        finally:
            now = time.monotonic()
            seconds = now - started_s
            client_requests = _count_client_requests(kind, requests.values()) if is_served_here else 0
            if client_requests:
                recent_calls = self._traffic.writes if kind == "write" else self._traffic.reads
                recent_calls.record_calls(now, client_requests)
            if kind:
                self._record_metrics(kind, response, seconds, len(requests), context)
        return response

    def _record_metrics(
        self, kind: str, response: CombineResponse, seconds: float, request_count: int, context: Context
    ) -> None:
        """Count each request in the metrics as if it were a separate call."""
        counts = self._traffic.requests.get_method_counts(f"Records/{kind.capitalize()}")
        errors = [build_error_from_reason(part.error.reason, {}) for part in response.parts if part.HasField("error")]
        for error in errors:
            counts.count_requests(error.status.name, seconds)
        if succeeded_count := len(response.parts) - len(errors):
            counts.count_requests(OK, seconds, succeeded_count)
        if abandoned_count := request_count - len(response.parts):
            counts.count_requests(get_cancellation_code(context), seconds, abandoned_count)

    async def _add_write_parts(
        self, writes: dict[int, WriteRequest], response: CombineResponse, limit_bytes: int, context: Context
    ) -> None:
        outcomes = await self._execute_writes(list(writes.values()), context)
        for part_index, outcome in zip(writes, outcomes, strict=True):
            if isinstance(outcome, Exception):
                _add_error_part(response, part_index, outcome)
            elif outcome.ByteSize() > limit_bytes:
                _add_error_part(response, part_index, MaxResponseBytesExceeded(limit=limit_bytes))
            else:
                response.parts.add(place=part_index).write.CopyFrom(outcome)

    async def _add_read_parts(
        self, reads: dict[int, KeyedRead], response: CombineResponse, limit_bytes: int, context: Context
    ) -> None:
        """Execute reads on one shared view. If that takes too long for the event loop, execute the rest separately."""
        outcomes = await self._execute_reads(list(reads.values()), context, min(limit_bytes, BATCHED_RESPONSE_BYTES))
        for part_index, outcome in zip(reads, outcomes, strict=False):
            if isinstance(outcome, GetResponse):
                response.parts.add(place=part_index).get.CopyFrom(outcome)
            elif isinstance(outcome, LookupResponse):
                response.parts.add(place=part_index).lookup.CopyFrom(outcome)
            else:
                _add_error_part(response, part_index, outcome)

        for part_index in list(reads)[len(outcomes) :]:
            read = reads[part_index]
            part = CombineRequest.Part(get=read) if isinstance(read, GetRequest) else CombineRequest.Part(lookup=read)
            try:
                await self._execute_single_request({part_index: part}, response, limit_bytes, context)
            except QuiesceError as error:
                _add_error_part(response, part_index, error)

    async def _execute_writes(
        self, writes: Sequence[WriteRequest], context: Context
    ) -> Sequence[WriteResponse | Exception]:
        """Validate small writes, propose the valid ones as one log entry, and return the outcome of each write.

        The writes are independent, so an invalid or failed write gets an error without affecting the others.
        """
        self._writes.admit_call(context)
        # Validation checks who owns each session, so catch up with the log if the newest one is not applied here yet.
        await self._reads.wait_for_session(max(request.session_id for request in writes), context)

        outcomes: dict[int, WriteResponse | Exception] = {}
        encoded_writes: dict[int, bytes] = {}
        for index, request in enumerate(writes):
            try:
                encoded_writes[index] = self._writes.validate_and_encode(request)
            except Exception as error:  # noqa: BLE001  one bad write must not fail the others
                outcomes[index] = error

        if encoded_writes:
            applied = await self._proposals.propose_writes(
                list(encoded_writes.values()),
                # The entry is accepted on a full disk, or treated as a coordinator's, only if every write qualifies.
                may_use_reserve=all(map(may_use_reserve, writes)),
                is_control=all(map(is_control_write, writes)),
                zone_names=self._reads.list_local_zones(writes),
                timeout_s=get_remaining_timeout_s(context),
            )
            for index, outcome in zip(encoded_writes, applied, strict=True):
                outcomes[index] = build_outcome_error(outcome) if outcome.HasField("failure") else outcome.write
        return [outcomes[index] for index in range(len(writes))]

    async def _execute_reads(
        self, reads: Sequence[KeyedRead], context: Context, limit_bytes: int = BATCHED_RESPONSE_BYTES
    ) -> Sequence[KeyedReadResponse | Exception]:
        """Execute reads in order on one view, and return their outcomes. Stop early if the view reaches its time limit.

        The outcome of a read whose response would exceed `limit_bytes` is MaxResponseBytesExceeded.
        """
        async with self._calls.admit_read(context) as timeout_s:
            with await self._reads.open_view(READ_CONSISTENCY_LINEARIZABLE, timeout_s, for_user_data=True) as view:
                async with self._scheduler.run_inline(view, len(reads)):
                    return list(_generate_read_outcomes(view, reads, limit_bytes))

    async def _execute_single_request(
        self, parts: dict[int, CombineRequest.Part], response: CombineResponse, limit_bytes: int, context: Context
    ) -> None:
        """Execute the only request in `parts` as if it were a separate call, and add its result to `response`.

        The result may not exceed `limit_bytes`, not counting its protobuf framing (_PART_BYTES). Reads are also limited
        to BATCHED_RESPONSE_BYTES, so that the batch never waits for one of the slots that large responses need.
        """
        ((part_index, part),) = parts.items()
        response_part = Part(place=part_index)
        match part.WhichOneof("request"):
            case "write":
                self._writes.admit_call(context)
                response_part.write.CopyFrom(await self._writes.execute(part.write, context))
            case "get":
                part.get.max_response_bytes = min(get_max_response_bytes(part.get), limit_bytes, BATCHED_RESPONSE_BYTES)
                response_part.get.CopyFrom(await self._get(part.get, context))
            case "lookup":
                part.lookup.max_response_bytes = min(
                    get_max_response_bytes(part.lookup), limit_bytes, BATCHED_RESPONSE_BYTES
                )
                lookup_response = await self._lookup(part.lookup, context)
                response_part.lookup.CopyFrom(lookup_response)
                if is_truncated_by_size(part.lookup, lookup_response.matches):
                    # Batching must not change the result, and a separate call would return more records.
                    raise MaxResponseBytesExceeded(limit=part.lookup.max_response_bytes)
            case _:
                raise InvalidRequest(detail="a part of the call contains no request")

        if response_part.ByteSize() > limit_bytes + _PART_BYTES:
            raise MaxResponseBytesExceeded(limit=limit_bytes)
        response.parts.append(response_part)


async def _forward_writes(
    forwarder: NodeForwarder, writes: dict[int, Any], response: CombineResponse, limit_bytes: int, context: Context
) -> None:
    """Have the leader execute the writes that have no part in `response` yet, and add its results.

    `writes` contains WriteRequests, or the parts that wrap them, by their index in the call.
    """
    part_indexes = sorted(writes.keys() - {part.place for part in response.parts})
    # The leader divides this size equally, so each write keeps its limit.
    request = CombineRequest(max_response_bytes=(limit_bytes + _PART_BYTES) * len(part_indexes))
    for part_index in part_indexes:
        write = writes[part_index]
        request.parts.append(CombineRequest.Part(write=write) if isinstance(write, WriteRequest) else write)

    forwarded = await forwarder.forward(rpc.Records.Combine.with_request(request), context)
    for part in forwarded.parts:
        part.place = part_indexes[part.place]
    response.MergeFrom(forwarded)


def _is_small_write(request: WriteRequest) -> bool:
    """Return whether a write can share a log entry. Writes that need the `restore` right are handled separately."""
    return request.ByteSize() <= _SMALL_REQUEST_BYTES and not needs_restore_right(request)


def _count_keys(request: KeyedRead) -> int:
    """Return the number of record ids or index keys in a read."""
    return len(request.ids if isinstance(request, GetRequest) else request.keys)


def _can_share_view(request: KeyedRead, *, max_keys: int) -> bool:
    """Return whether a read is small, and asks for the current state of user data."""
    if request.database == SYSTEM or request.consistency == READ_CONSISTENCY_STALE or request.min_index or request.view:
        return False
    return _count_keys(request) <= max_keys and request.ByteSize() <= _SMALL_REQUEST_BYTES


def _generate_read_outcomes(
    view: StoreView, reads: Sequence[KeyedRead], limit_bytes: int
) -> Iterator[KeyedReadResponse | Exception]:
    for request in reads:
        outcome: KeyedReadResponse | Exception
        try:
            outcome = _read_records(view, request, limit_bytes)
        except Exception as error:
            if isinstance(error, QuiesceError) and error.scope is Scope.NODE:
                # The problem is with this node rather than the request, so it affects the whole group.
                raise
            outcome = error
        # A read that ran out of time has failed or is incomplete, although it might succeed by itself.
        if view.is_out_of_time():
            return
        yield outcome


def _read_records(view: StoreView, request: KeyedRead, limit_bytes: int) -> KeyedReadResponse:
    limit_bytes = min(limit_bytes, get_max_response_bytes(request))
    response: KeyedReadResponse
    try:
        if isinstance(request, GetRequest):
            validate_get_request(request)
            authorize_view(view, request.database)
            response = get_records(view, request, limit_bytes)
        else:
            validate_lookup_request(request)
            authorize_view(view, request.database)
            response = look_up_keys(view, request, limit_bytes)
    except ReadTooLarge:
        raise MaxResponseBytesExceeded(limit=limit_bytes) from None
    if response.ByteSize() > limit_bytes + _PART_BYTES:
        raise MaxResponseBytesExceeded(limit=limit_bytes)
    return response


def _add_error_part(response: CombineResponse, part_index: int, exception: Exception) -> None:
    """Add the error of one request to `response`. Log the error if it is unexpected."""
    if isinstance(exception, QuiesceError):
        error = exception
    else:
        error = QuiesceError(detail=repr(exception))
        _log.error("unexpected error", exc_info=exception)
    response.parts.add(place=part_index).error.CopyFrom(
        Error(reason=error.reason, metadata=error.fields, retryable=error.retryable, message=error.message())
    )


def _count_client_requests[Request](kind: str, requests: Iterable[Request]) -> int:
    """Count the requests in a group that come from clients. Empty parts are not counted."""
    if not kind:
        return 0
    return sum(
        is_client_request(getattr(request, kind) if isinstance(request, CombineRequest.Part) else request)
        for request in requests
    )
