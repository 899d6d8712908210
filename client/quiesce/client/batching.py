"""Sends small requests together in one call, because a call costs more than they do."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from quiesce import reasons
from quiesce.errors import DeadlineExceeded, OutcomeUnknown, QuiesceError, is_error
from quiesce.limits import MESSAGE_BYTES
from quiesce.v1 import records_pb2

if TYPE_CHECKING:
    from quiesce.v1.records_pb2_grpc import RecordsAsyncStub

    Metadata = tuple[tuple[str, str], ...]
# Larger requests are sent alone.
_MAX_BATCHED_REQUEST_BYTES = 4 << 10
# With several calls on their way, the node works on one while this process handles the answers to another.
_MAX_BATCH_REQUESTS = 32
# A request waits this long at most for the answers to others.
LINGER_S = 0.005


class Batcher:
    """Decides when the small requests of a client leave. Its reads have one such object, and its writes another.

    A request leaves at once if the last departure has all its answers. Otherwise it waits for them, and then leaves
    together with all that were made in the meantime.
    """

    def __init__(self) -> None:
        # The number of departures, and of the last one's calls without an answer. Earlier calls delay no request.
        self._flush_count = self._calls_in_flight = 0
        self._flush_callbacks: list[Callable[[], None]] = []
        self._scheduled_flush: asyncio.Handle | None = None

    @property
    def has_pending(self) -> bool:
        """Whether requests wait, which the next ones can join."""
        return bool(self._flush_callbacks)

    def schedule_flush(self, on_flush: Callable[[], None]) -> None:
        """Call `on_flush` when the next requests leave."""
        self._flush_callbacks.append(on_flush)
        if self._scheduled_flush is None:
            loop = asyncio.get_running_loop()
            self._scheduled_flush = (
                loop.call_later(LINGER_S, self.flush) if self._calls_in_flight else loop.call_soon(self.flush)
            )

    def flush(self) -> None:
        """Let the waiting requests leave now."""
        if self._scheduled_flush is not None:
            self._scheduled_flush.cancel()
            self._scheduled_flush = None
        self._flush_count = self._flush_count + 1
        self._calls_in_flight = 0
        callbacks = self._flush_callbacks
        self._flush_callbacks = []
        for on_flush in callbacks:
            on_flush()

    @contextmanager
    def track_call(self) -> Iterator[None]:
        """Count a call of the last departure until it has its answer, or has failed."""
        flush_number = self._flush_count
        self._calls_in_flight += 1
        try:
            yield
        finally:
            if flush_number == self._flush_count:
                self._calls_in_flight -= 1
                if self._scheduled_flush is not None and not self._calls_in_flight:
                    # The callers that got the answer run first, because they may have further requests.
                    self._scheduled_flush.cancel()
                    self._scheduled_flush = asyncio.get_running_loop().call_soon(self.flush)


class _PendingRequest(NamedTuple):
    request: Any
    response: asyncio.Future[Any]
    timeout_s: float


class BatchedMethod:
    """A method of the service `Records`. It is called like the method itself, and raises the same errors.

    Requests that leave at the same time share a call.
    """

    def __init__(self, records: RecordsAsyncStub, kind: Literal["get", "lookup", "write"], batcher: Batcher) -> None:
        self._records = records
        self._batcher = batcher
        self._kind = kind
        self._method: Any = getattr(records, kind.capitalize())
        self._pending: list[_PendingRequest] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def __call__(self, request: Any, *, timeout: float, metadata: Metadata) -> Any:
        """Send a request and return the answer.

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
            self._pending.append(_PendingRequest(request, future, timeout))
            if len(self._pending) == _MAX_BATCH_REQUESTS:
                self._batcher.flush()
            try:
                async with asyncio.timeout(timeout):
                    if (response := await future) is not None:
                        return response
                with self._batcher.track_call():
                    return await self._method(request, timeout=max(0.0, deadline_s - loop.time()), metadata=metadata)
            except TimeoutError:
                raise DeadlineExceeded(operation="the call", seconds=f"{timeout:g}") from None
            except QuiesceError as error:
                if not is_error(error, reasons.max_response_bytes_exceeded):
                    raise
                # The answer is too large for a combined answer.
        return await self._method(request, timeout=max(0.0, deadline_s - loop.time()), metadata=metadata)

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
        with self._batcher.track_call():
            request = records_pb2.CombineRequest(max_response_bytes=MESSAGE_BYTES)
            for pending in batch:
                getattr(request.parts.add(), self._kind).CopyFrom(pending.request)
            timeout_s = max(pending.timeout_s for pending in batch)
            remaining_error: BaseException = OutcomeUnknown(detail="the node ended the call without an answer")
            try:
                async for response in self._records.Combine(request, timeout=timeout_s, metadata=metadata):
                    for part in response.parts:
                        _resolve_future(batch[part.place].response, self._unpack_part(part))
            except BaseException as error:  # noqa: BLE001  the callers get it
                remaining_error = error
            for pending in batch:
                _resolve_future(pending.response, remaining_error)

    def _unpack_part(self, part: records_pb2.CombineResponse.Part) -> Any:
        if not part.HasField("error"):
            return getattr(part, self._kind)
        return reasons.build_error_from_reason(
            part.error.reason, dict(part.error.metadata), retryable=part.error.retryable
        )


def _resolve_future(future: asyncio.Future[Any], result: Any) -> None:
    """Give a caller its answer or error."""
    if future.done():
        return
    if isinstance(result, BaseException):
        future.set_exception(result)
    else:
        future.set_result(result)
