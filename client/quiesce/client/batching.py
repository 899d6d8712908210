"""Combines small concurrent requests into one gRPC call, because the per-call overhead exceeds their own cost.

Gets, lookups and writes go through a `BatchedMethod`, which queues them. A `Batcher` decides when to flush the
queues. A flush sends each queue as one `Records.Combine` call, and every caller receives its own response or error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from quiesce.client.retries import SharedTimer
from quiesce.clocks import GrpcTimeout
from quiesce.errors import (
    DeadlineExceeded,
    MaxResponseBytesExceeded,
    OutcomeUnknown,
    QuiesceError,
    build_error_from_reason,
)
from quiesce.limits import MESSAGE_BYTES
from quiesce.rpc.leader_hints import LeaderCallback, report_leader, send_request
from quiesce.v1 import records_pb2

if TYPE_CHECKING:
    from quiesce.v1.records_pb2_grpc import RecordsAsyncStub

    Metadata = tuple[tuple[str, str], ...]
# Larger requests bypass batching.
_MAX_BATCHED_REQUEST_BYTES = 4 << 10
# Limiting the batch size keeps several calls in flight: the node works on one batch while this process handles the
# responses to another.
_MAX_BATCH_REQUESTS = 64
# The longest time that a request waits for the previous batch to complete.
LINGER_S = 0.005


class Batcher:
    """Decides when to flush queued requests. A client has one batcher for reads and another for writes.

    A request is sent without delay if all calls of the previous flush have completed. Otherwise it waits for them,
    for at most LINGER_S, and is then sent together with the requests that were queued in the meantime.
    """

    def __init__(self) -> None:
        self._flush_count = 0
        # Counts only the calls of the latest flush. Older calls never delay a request.
        self._calls_in_flight = 0
        self._flush_callbacks: list[Callable[[], None]] = []
        self._scheduled_flush: asyncio.Handle | None = None

    @property
    def has_pending(self) -> bool:
        """Whether requests are queued, so that new requests can join their batch."""
        return bool(self._flush_callbacks)

    def schedule_flush(self, on_flush: Callable[[], None]) -> None:
        """Call `on_flush` at the next flush, and schedule that flush if necessary."""
        self._flush_callbacks.append(on_flush)
        if self._scheduled_flush is None:
            loop = asyncio.get_running_loop()
            if self._calls_in_flight:
                self._scheduled_flush = loop.call_later(LINGER_S, self.flush)
            else:
                self._scheduled_flush = loop.call_soon(self.flush)

    def flush(self) -> None:
        """Send the queued requests now."""
        if self._scheduled_flush is not None:
            self._scheduled_flush.cancel()
            self._scheduled_flush = None
        self._flush_count += 1
        self._calls_in_flight = 0
        callbacks = self._flush_callbacks
        self._flush_callbacks = []
        for on_flush in callbacks:
            on_flush()

    @contextmanager
    def track_call(self) -> Iterator[None]:
        """Count a call as in flight during the block. When the last call completes, bring the next flush forward."""
        flush_number = self._flush_count
        self._calls_in_flight += 1
        try:
            yield
        finally:
            if flush_number == self._flush_count:
                self._calls_in_flight -= 1
                if self._scheduled_flush is not None and not self._calls_in_flight:
                    # `call_soon` lets the callers that just got a response run first and queue more requests.
                    self._scheduled_flush.cancel()
                    self._scheduled_flush = asyncio.get_running_loop().call_soon(self.flush)


@dataclass(eq=False, slots=True)
class _PendingRequest:
    request: Any
    # Resolves to None if the request is alone in its batch. The caller then sends it directly.
    response: asyncio.Future[Any]
    timeout_s: float
    # On the clock of the event loop.
    deadline_s: float

    def expire(self) -> None:
        """Fail the request at its own deadline. Its batch may continue for requests that have more time."""
        _resolve_future(self.response, DeadlineExceeded(operation="the call", seconds=f"{self.timeout_s:g}"))


class BatchedMethod:
    """A batching wrapper for one method of the `Records` service.

    It is called like the gRPC method and raises the same errors, but requests that are flushed together share a call.
    """

    def __init__(
        self,
        records: RecordsAsyncStub,
        kind: Literal["get", "lookup", "write"],
        batcher: Batcher,
        on_leader: LeaderCallback | None = None,
    ) -> None:
        self._records = records
        self._on_leader = on_leader
        self._batcher = batcher
        self._kind = kind
        self._method: Any = getattr(records, kind.capitalize())
        self._pending: list[_PendingRequest] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def __call__(self, request: Any, *, timeout: float, metadata: Metadata) -> Any:
        """Send a request and return its response. Concurrent requests are batched, so that they share one gRPC call.

        The request is queued until the batcher flushes the queue, which resolves its future. In three cases it is
        sent directly instead: it is too large to queue, it was alone in the queue, or its response does not fit into
        the batch's response.

        Raises:
            grpc.aio.AioRpcError: the call failed.
            QuiesceError: the node refused this request.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout
        if request.ByteSize() <= _MAX_BATCHED_REQUEST_BYTES:
            if not self._pending:
                self._batcher.schedule_flush(lambda: self._flush_pending(metadata))
            future: asyncio.Future[Any] = loop.create_future()
            self._pending.append(_PendingRequest(request, future, timeout, deadline_s))
            if len(self._pending) == _MAX_BATCH_REQUESTS:
                self._batcher.flush()
            try:
                if (response := await future) is not None:
                    return response
                # None means that no other request joined the batch, so send this one directly. Track the call,
                # because the batcher flushes the next batch early once no calls are in flight.
                with self._batcher.track_call():
                    return await self._send_alone(request, deadline_s - loop.time(), metadata)
            except QuiesceError as error:
                if not isinstance(error, MaxResponseBytesExceeded):
                    raise
                # The response is too large for a batch, so repeat the request on its own.
        return await self._send_alone(request, deadline_s - loop.time(), metadata)

    def _send_alone(self, request: Any, timeout_s: float, metadata: Metadata) -> Awaitable[Any]:
        return send_request(self._method, request, max(0.0, timeout_s), metadata, self._on_leader)

    def _flush_pending(self, metadata: Metadata) -> None:
        batch = [pending for pending in self._pending if not pending.response.done()]
        self._pending = []
        if len(batch) == 1:
            batch[0].response.set_result(None)
        elif batch:
            task = asyncio.create_task(self._send_batch(batch, metadata))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _send_batch(self, batch: Sequence[_PendingRequest], metadata: Metadata) -> None:
        """Send the requests in one Combine call, and resolve each caller's future with a response or an error."""
        with self._batcher.track_call():
            request = records_pb2.CombineRequest(max_response_bytes=MESSAGE_BYTES)
            # A request needs no timer before this point, because it is queued for at most LINGER_S.
            deadline_timer = SharedTimer(_PendingRequest.expire)
            for pending in batch:
                getattr(request.parts.add(), self._kind).CopyFrom(pending.request)
                deadline_timer.add(pending, pending.deadline_s)
            timeout_s = GrpcTimeout(max(pending.timeout_s for pending in batch))
            # The error for any request that is still unresolved when the call finishes.
            remaining_error: BaseException = OutcomeUnknown(detail="the node closed the call without responding")
            try:
                await self._receive_parts(self._records.Combine(request, timeout=timeout_s, metadata=metadata), batch)
            except BaseException as error:  # noqa: BLE001  passed on to the callers
                remaining_error = error
            deadline_timer.clear()
            for pending in batch:
                _resolve_future(pending.response, remaining_error)

    async def _receive_parts(self, call: Any, batch: Sequence[_PendingRequest]) -> None:
        async for response in call:
            for part in response.parts:
                _resolve_future(batch[part.place].response, self._unpack_part(part))
        if self._on_leader is not None:
            await report_leader(call, self._on_leader)

    def _unpack_part(self, part: records_pb2.CombineResponse.Part) -> Any:
        if not part.HasField("error"):
            return getattr(part, self._kind)
        return build_error_from_reason(
            part.error.reason, part.error.metadata, message=part.error.message, retryable=part.error.retryable
        )


def _resolve_future(future: asyncio.Future[Any], result: Any) -> None:
    """Complete a future with a response or an exception, unless it is already done."""
    if future.done():
        return
    if isinstance(result, BaseException):
        future.set_exception(result)
    else:
        future.set_result(result)
