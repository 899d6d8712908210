"""Sends each call to the coordinator that leads, and fails over to another one if that is safe."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO, TypeVar

from quiesce import reasons
from quiesce.client.calls import LOST_ATTEMPT, is_outcome_ambiguous
from quiesce.client.connections import ConnectionPool
from quiesce.errors import (
    CoordinatorNotLeader,
    DeadlineExceeded,
    FileUnusable,
    JobTakenOver,
    NoAnswer,
    QuiesceError,
    RepositoryUnreachable,
    ServerOverloaded,
    Unavailable,
    is_error,
    wrap_errors_after_change,
)
from quiesce.limits import WINDOW_BYTES
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc.conversion import Model
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.method import Idempotency, ResponseT, RpcCall
from quiesce.text import format_duration

ModelT = TypeVar("ModelT", bound=Model[Any])
_log = logging.getLogger(__name__)

# How long it may take until another coordinator leads after the leading one has failed.
FAILOVER_S = 20.0
# The time to connect to the only coordinator, because a call does not try it twice. Most commands wait 5 s for a call.
_ONLY_COORDINATOR_CONNECT_MS = 4_000
_RETRY_PAUSE_S = 0.3
_OUTAGE_REPORT_INTERVAL_S = 30.0
_CHUNK_BYTES = 1 << 20
# The errors after which another coordinator may lead.
COORDINATOR_LOST = (CoordinatorNotLeader, JobTakenOver, Unavailable, DeadlineExceeded)


class _RepositoryOutage:
    """Lets one call wait up to `limit_s` seconds for a repository. The coordinator itself waits only some seconds."""

    def __init__(self, limit_s: float) -> None:
        self._end_s = time.monotonic() + limit_s
        self._reported_s = -math.inf

    async def wait_before_retry(self, error: QuiesceError) -> bool:
        """Pause, and return True. Return False at once if no time is left."""
        now_s = time.monotonic()
        if now_s >= self._end_s:
            return False
        if now_s - self._reported_s >= _OUTAGE_REPORT_INTERVAL_S:
            self._reported_s = now_s
            _log.warning("%s Retrying for %s more.", error.message(), format_duration(self._end_s - now_s))
        await asyncio.sleep(_RETRY_PAUSE_S)
        return True


class CoordinatorDispatcher:
    """The connections to the coordinators of one cluster, and the address of the one that seems to lead."""

    def __init__(self, addresses: list[str], credentials: Credentials, repository_wait_s: float = 0.0) -> None:
        self._repository_wait_s = repository_wait_s
        connect_timeout_ms = _ONLY_COORDINATOR_CONNECT_MS if len(addresses) == 1 else None
        self.connections = ConnectionPool(credentials, connect_timeout_ms=connect_timeout_ms)
        self.addresses = addresses
        self._address = addresses[0]

    async def send(self, call: RpcCall[ResponseT], timeout_s: float) -> AsyncGenerator[ResponseT, None]:
        """Yield the responses to a call, each within `timeout_s`. Retry only before the first response."""
        deadline_s = time.monotonic() + FAILOVER_S
        outage = _RepositoryOutage(self._repository_wait_s)
        maybe_applied = has_response = awaits_leader = False
        while True:
            address = self._address
            try:
                async with contextlib.aclosing(self._send_once(address, call, timeout_s)) as responses:
                    async for response in responses:
                        has_response = True
                        yield response
                return
            except QuiesceError as error:
                # Switch even without a retry. Otherwise the next call would wait for the same silent process.
                if isinstance(error, COORDINATOR_LOST):
                    self._switch_from(address, error)
                if has_response:
                    raise
                # The coordinator raises another error if the call has changed something that it must not repeat.
                # After a timeout, it continues a read of a snapshot, and gives the result to the repeated call.
                is_waiting = is_error(error, RepositoryUnreachable, reasons.snapshot_read_timeout)
                if is_waiting and await outage.wait_before_retry(error):
                    deadline_s = time.monotonic() + FAILOVER_S
                    continue
                awaits_leader |= isinstance(error, CoordinatorNotLeader)
                if time.monotonic() >= deadline_s or not self._can_retry(address, call, error, awaits_leader):
                    with wrap_errors_after_change(LOST_ATTEMPT, has_changed=maybe_applied):
                        raise
                maybe_applied |= call.idempotency is not Idempotency.READ_ONLY and is_outcome_ambiguous(error)
            await asyncio.sleep(_RETRY_PAUSE_S)

    async def _send_once(
        self, address: str, call: RpcCall[ResponseT], timeout_s: float
    ) -> AsyncGenerator[ResponseT, None]:
        if not call.method.is_stream:
            yield await self.connections.call(address, call, timeout_s)
            return
        try:
            async with contextlib.aclosing(self.connections.stream(address, call, timeout_s)) as responses:
                async for response in responses:
                    yield response
        finally:
            if isinstance(call.request, FileUpload):
                call.request.end_call()

    def _can_retry(self, address: str, call: RpcCall[Any], error: QuiesceError, awaits_leader: bool) -> bool:
        if isinstance(error, ServerOverloaded):
            # Streams hold their share of a server for long, so a short wait would not help.
            return not call.method.is_stream
        if not isinstance(error, Unavailable | DeadlineExceeded):
            return isinstance(error, CoordinatorNotLeader)
        never_sent = isinstance(error, Unavailable) and error.never_sent
        is_safe = never_sent or call.idempotency is not Idempotency.NOT_IDEMPOTENT
        # Another coordinator has named this address. If all have restarted with new addresses, that leader is gone.
        was_redirected = address not in self.addresses
        # A coordinator closes its port for a moment before it leads a restored cluster.
        return is_safe and (awaits_leader or was_redirected or len(self.addresses) > 1)

    def _switch_from(self, address: str, error: QuiesceError) -> None:
        """Send the next call to the leader that `error` names, or else to the coordinator after `address`.

        It starts from `address`, because concurrent calls that fail there must agree on the next coordinator.
        """
        index = self.addresses.index(address) if address in self.addresses else -1
        self._address = error.fields.get("leader_address") or self.addresses[(index + 1) % len(self.addresses)]


class ServiceClient:
    """The base of the attributes of AsyncCoordinator. A subclass may have other default timeouts."""

    _timeout_s = 10.0
    _idle_s = 180.0

    def __init__(
        self, dispatcher: CoordinatorDispatcher, timeout: Duration | None, idle_timeout: Duration | None
    ) -> None:
        self._dispatcher = dispatcher
        self._timeout_s = self._timeout_s if timeout is None else arguments.to_seconds("timeout", timeout)
        self._idle_s = self._idle_s if idle_timeout is None else arguments.to_seconds("idle_timeout", idle_timeout)

    async def _call(self, call: RpcCall[ResponseT], extra_s: float = 0.0) -> ResponseT:
        try:
            [response] = [response async for response in self._dispatcher.send(call, self._timeout_s + extra_s)]
        except DeadlineExceeded as error:
            if call.idempotency is not Idempotency.READ_ONLY or isinstance(error, NoAnswer):
                raise
            # A read changes nothing, so its outcome is not in doubt: the caller can simply try again.
            detail = "the coordinator did not finish the request. `quiesce status` shows what is wrong"
            addresses = ", ".join(self._dispatcher.addresses)
            raise NoAnswer(addresses=addresses, seconds=error.fields.get("seconds"), detail=detail) from None
        return response

    def _stream(self, call: RpcCall[ResponseT]) -> AsyncGenerator[ResponseT, None]:
        return self._dispatcher.send(call, self._idle_s)

    async def _upload(self, path: str | Path, call: RpcCall[Any]) -> AsyncGenerator[Any, None]:
        """Send the request of `call` as the header, then a file, and yield the responses."""
        with _open_for_upload(Path(path)) as file:
            upload = FileUpload(file, call.request)
            async with contextlib.aclosing(self._stream(replace(call, request=upload))) as responses:
                async for response in responses:
                    if response.HasField("received"):
                        upload.acknowledge_bytes(response.received)
                    yield response


class FileUpload:
    """The requests that send a file: the header, and then only as many bytes as the coordinator has permitted.

    So no message is in flight when the coordinator refuses the upload (grpc/grpc#36066). If it refuses the header,
    another call can send the same object.
    """

    def __init__(self, file: BinaryIO, header: Any) -> None:
        self._file = file
        self._header = header
        self._limit_bytes = 0
        self._advanced = asyncio.Event()
        self._ended_calls = 0

    def acknowledge_bytes(self, received_bytes: int) -> None:
        """Permit the next window."""
        self._limit_bytes = received_bytes + WINDOW_BYTES
        self._advanced.set()

    def end_call(self) -> None:
        """End the requests of a call that is over. gRPC still reads them, and would take bytes from the next call."""
        self._ended_calls += 1
        self._advanced.set()

    async def __aiter__(self) -> AsyncIterator[Any]:
        call_number = self._ended_calls
        yield self._header
        sent_bytes = 0
        request_type = type(self._header)
        while True:
            # The coordinator confirms only a full window, so the client must not wait earlier.
            while sent_bytes >= self._limit_bytes and call_number == self._ended_calls:
                self._advanced.clear()
                await self._advanced.wait()
            if call_number != self._ended_calls:
                return
            size = min(_CHUNK_BYTES, self._limit_bytes - sent_bytes)
            if not (data := await asyncio.to_thread(self._file.read, size)):
                return
            sent_bytes += len(data)
            yield request_type(data=data)


def _open_for_upload(path: Path) -> BinaryIO:
    """Open a file of the caller. Raises FileUnusable."""
    try:
        return path.open("rb")
    except OSError as error:
        raise FileUnusable(file=path, detail=error.strerror or error) from error


async def stream_models(stream: AsyncGenerator[Any, None], model_class: type[ModelT]) -> AsyncGenerator[ModelT, None]:
    """Yield the model of each message. Closing this stream closes the call."""
    async with contextlib.aclosing(stream):
        async for message in stream:
            yield model_class.from_proto(message)
