"""Sends each call to the leading coordinator, and fails over to another coordinator when that is safe.

A cluster may have several coordinators, one of which is the leader. `CoordinatorDispatcher` follows redirects to it and
handles retries. `ServiceClient` adds the timeouts and file uploads that the individual services share.
"""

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

from quiesce.client.calls import LOST_ATTEMPT
from quiesce.client.connections import ConnectionPool
from quiesce.client.retries import is_outcome_ambiguous
from quiesce.errors import (
    CoordinatorNotLeader,
    DeadlineExceeded,
    FileUnusable,
    JobTakenOver,
    NoAnswer,
    QuiesceError,
    RepositoryUnreachable,
    ServerOverloaded,
    SnapshotReadTimeout,
    Unavailable,
    wrap_errors_after_change,
)
from quiesce.limits import WINDOW_BYTES
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc.conversion import Model
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.method import SILENCE_KEY, Idempotency, ResponseT, RpcCall
from quiesce.text import format_duration

ModelT = TypeVar("ModelT", bound=Model[Any])
_log = logging.getLogger(__name__)

# How long to wait for another coordinator to take over after the leader fails.
FAILOVER_S = 20.0
# The connect timeout when there is only one coordinator, in which case a failed connection is not retried. It fits
# within the 5 s call timeout of most commands.
_ONLY_COORDINATOR_CONNECT_MS = 4_000
_RETRY_PAUSE_S = 0.3
_OUTAGE_REPORT_INTERVAL_S = 30.0
_CHUNK_BYTES = 1 << 20
# These errors suggest that another coordinator may now be the leader.
COORDINATOR_LOST = (CoordinatorNotLeader, JobTakenOver, Unavailable, DeadlineExceeded)


class _RepositoryOutage:
    """Lets one call wait up to `limit_s` seconds for a repository. The coordinator itself only waits a few seconds."""

    def __init__(self, limit_s: float) -> None:
        self._deadline_s = time.monotonic() + limit_s
        self._reported_s = -math.inf

    async def wait_before_retry(self, error: QuiesceError) -> bool:
        """Pause before a retry and return True, or return False immediately if the deadline has passed."""
        now_s = time.monotonic()
        if now_s >= self._deadline_s:
            return False
        if now_s - self._reported_s >= _OUTAGE_REPORT_INTERVAL_S:
            self._reported_s = now_s
            _log.warning("%s Retrying for another %s.", error.message(), format_duration(self._deadline_s - now_s))
        await asyncio.sleep(_RETRY_PAUSE_S)
        return True


class CoordinatorDispatcher:
    """Holds the connections to a cluster's coordinators, and sends calls to the presumed leader."""

    def __init__(self, addresses: list[str], credentials: Credentials, repository_wait_s: float = 0.0) -> None:
        self._repository_wait_s = repository_wait_s
        connect_timeout_ms = _ONLY_COORDINATOR_CONNECT_MS if len(addresses) == 1 else None
        self.connections = ConnectionPool(credentials, connect_timeout_ms=connect_timeout_ms)
        self.addresses = addresses
        self._address = addresses[0]

    async def send(self, call: RpcCall[ResponseT], timeout_s: float) -> AsyncGenerator[ResponseT, None]:
        """Send a call to the leading coordinator and yield its responses, waiting at most `timeout_s` for each.

        Two kinds of failure are retried, each with its own time limit:

        * The backup repository is unreachable or slow: retry for the client's `repository_wait`.
        * The coordinator is down, overloaded or not the leader: retry for FAILOVER_S, so that another can take over.
          Even if that time has passed, a call gets as many attempts as there are coordinators.

        Nothing is retried after the first response, because the caller would receive responses twice.
        """
        # The failover period starts at the first failure. Otherwise, one attempt with a long timeout could use it up.
        failover_deadline_s: float | None = None
        failed_attempts = 0
        repository_outage = _RepositoryOutage(self._repository_wait_s)
        # Whether an earlier attempt may have taken effect even though it failed.
        maybe_applied = False
        has_response = False
        # Whether any coordinator has replied that it is not the leader. If so, a takeover may be under way, and
        # connection failures are worth retrying even if there is only one address.
        awaits_leader = False
        while True:
            address = self._address
            try:
                async with contextlib.aclosing(self._send_once(address, call, timeout_s)) as responses:
                    async for response in responses:
                        has_response = True
                        yield response
                return
            except QuiesceError as error:
                # Switch even if this call is not retried, so that the next call avoids the unresponsive coordinator.
                if isinstance(error, COORDINATOR_LOST):
                    self._switch_from(address, error)
                if has_response:
                    raise

                # The next two errors are safe to retry. A call that already made an unrepeatable change never fails
                # with RepositoryUnreachable. A snapshot read continues after its timeout, so the retry gets its result.
                awaits_repository = isinstance(error, RepositoryUnreachable | SnapshotReadTimeout)
                if awaits_repository and await repository_outage.wait_before_retry(error):
                    failover_deadline_s = None
                    continue

                if failover_deadline_s is None:
                    failover_deadline_s = time.monotonic() + FAILOVER_S
                if isinstance(error, CoordinatorNotLeader):
                    awaits_leader = True
                failed_attempts += 1
                is_exhausted = time.monotonic() >= failover_deadline_s and failed_attempts >= len(self.addresses)
                if is_exhausted or not self._can_retry(address, call, error, awaits_leader):
                    # If an attempt may have taken effect, the error must not claim that nothing was changed.
                    with wrap_errors_after_change(LOST_ATTEMPT, has_changed=maybe_applied):
                        raise
                if call.idempotency is not Idempotency.READ_ONLY and is_outcome_ambiguous(error):
                    maybe_applied = True
            await asyncio.sleep(_RETRY_PAUSE_S)

    async def _send_once(
        self, address: str, call: RpcCall[ResponseT], timeout_s: float
    ) -> AsyncGenerator[ResponseT, None]:
        if not call.method.is_stream:
            yield await self.connections.call(address, call, timeout_s)
            return
        call = replace(call, metadata=(*call.metadata, (SILENCE_KEY, str(math.ceil(timeout_s * 1000)))))
        try:
            async with contextlib.aclosing(self.connections.stream(address, call, timeout_s)) as responses:
                async for response in responses:
                    is_keepalive = not response.ByteSize()
                    if not is_keepalive:
                        yield response
        finally:
            if isinstance(call.request, FileUpload):
                call.request.end_call()

    def _can_retry(self, address: str, call: RpcCall[Any], error: QuiesceError, awaits_leader: bool) -> bool:
        """Return whether a retry is both safe and likely to help after the attempt at `address` failed."""
        if isinstance(error, ServerOverloaded):
            # Streams hold their share of a server's capacity for a long time, so a short wait would not help.
            return not call.method.is_stream
        if not isinstance(error, Unavailable | DeadlineExceeded):
            return isinstance(error, CoordinatorNotLeader)
        never_sent = isinstance(error, Unavailable) and error.never_sent
        is_safe = never_sent or call.idempotency is not Idempotency.NOT_IDEMPOTENT
        # A redirect may be stale, for example after all coordinators have restarted with new addresses.
        was_redirected = address not in self.addresses
        # `awaits_leader` covers a coordinator that briefly closes its port before it takes over a restored cluster.
        return is_safe and (awaits_leader or was_redirected or len(self.addresses) > 1)

    def _switch_from(self, address: str, error: QuiesceError) -> None:
        """Switch to the leader that `error` reports, or else to the coordinator that follows `address` in the list.

        The choice is relative to the failed address, so that concurrent calls that fail there all make the same choice.
        """
        index = self.addresses.index(address) if address in self.addresses else -1
        self._address = error.fields.get("leader_address") or self.addresses[(index + 1) % len(self.addresses)]


class ServiceClient:
    """The base class of AsyncCoordinator's services. Subclasses may override the default timeouts."""

    _timeout_s = 10.0
    _idle_s = 180.0

    def __init__(
        self, dispatcher: CoordinatorDispatcher, timeout: Duration | None, idle_timeout: Duration | None
    ) -> None:
        self._dispatcher = dispatcher
        self._timeout_s = self._timeout_s if timeout is None else arguments.to_seconds("timeout", timeout)
        self._idle_s = self._idle_s if idle_timeout is None else arguments.to_seconds("idle_timeout", idle_timeout)

    async def _call(self, call: RpcCall[ResponseT]) -> ResponseT:
        """Send a unary call and return its response."""
        try:
            [response] = [response async for response in self._dispatcher.send(call, self._timeout_s)]
        except DeadlineExceeded as error:
            if call.idempotency is not Idempotency.READ_ONLY or isinstance(error, NoAnswer):
                raise
            # A read changes nothing, so its outcome is not in doubt: the caller can simply try again.
            detail = "the coordinator did not finish the request. Run `quiesce status` to find the cause"
            addresses = ", ".join(self._dispatcher.addresses)
            raise NoAnswer(addresses=addresses, seconds=error.fields.get("seconds"), detail=detail) from None
        return response

    def _stream(self, call: RpcCall[ResponseT]) -> AsyncGenerator[ResponseT, None]:
        return self._dispatcher.send(call, self._idle_s)

    async def _stream_result(self, call: RpcCall[ResponseT]) -> ResponseT:
        """Send a call whose stream has keepalives and one result, and return the result, however long that takes."""
        results = [response async for response in self._stream(call)]
        # A result in which no field is set was taken for a keepalive.
        return results[0] if results else call.method.response_class()

    async def _upload(self, path: str | Path, call: RpcCall[Any]) -> AsyncGenerator[Any, None]:
        """Upload a file, with `call.request` as the header message, and yield the responses."""
        with _open_for_upload(Path(path)) as file:
            upload = FileUpload(file, call.request)
            async with contextlib.aclosing(self._stream(replace(call, request=upload))) as responses:
                async for response in responses:
                    if response.HasField("received"):
                        upload.acknowledge_bytes(response.received)
                    yield response


class FileUpload:
    """The request stream of a file upload: a header, followed by only as much data as the coordinator has allowed.

    This flow control ensures that no message is in flight when the coordinator rejects the upload (grpc/grpc#36066).
    If it rejects the header, the same object can be reused for a retry.
    """

    def __init__(self, file: BinaryIO, header: Any) -> None:
        self._file = file
        self._header = header
        self._limit_bytes = 0
        self._advanced = asyncio.Event()
        self._ended_calls = 0

    def acknowledge_bytes(self, received_bytes: int) -> None:
        """Advance the send window after the coordinator has confirmed `received_bytes`."""
        self._limit_bytes = received_bytes + WINDOW_BYTES
        self._advanced.set()

    def end_call(self) -> None:
        """Stop the iterator of a finished call. gRPC would otherwise keep reading, and consume the next call's data."""
        self._ended_calls += 1
        self._advanced.set()

    async def __aiter__(self) -> AsyncIterator[Any]:
        call_number = self._ended_calls
        yield self._header
        sent_bytes = 0
        request_type = type(self._header)
        while True:
            # The coordinator only acknowledges a full window, so the client must fill the window before it waits.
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
    """Open a local file for reading, or raise FileUnusable."""
    try:
        return path.open("rb")
    except OSError as error:
        raise FileUnusable(file=path, detail=error.strerror or error) from error


async def stream_models(stream: AsyncGenerator[Any, None], model_class: type[ModelT]) -> AsyncGenerator[ModelT, None]:
    """Convert each message of a stream to its model. Closing this generator also closes the call."""
    async with contextlib.aclosing(stream):
        async for message in stream:
            yield model_class.from_proto(message)
