"""Sends each call to the leading coordinator, and fails over to another coordinator when that is safe.

A cluster may have several coordinators, one of which is the leader. `CoordinatorDispatcher` chooses an address, and
handles retries. `ServiceClient` adds the file uploads that the individual services share.
"""

import asyncio
import contextlib
import copy
import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, BinaryIO

from google.protobuf.message import Message

from quiesce import clocks
from quiesce.client.connections import ConnectionPool, build_selector
from quiesce.client.retries import LOST_ATTEMPT, RetryState, is_server_lost
from quiesce.client.watchdog import HEALTH_CHECK, Watchdog
from quiesce.durations import OUTAGE_REPORT_INTERVAL_S, POLL_S
from quiesce.errors import (
    CoordinatorNotLeader,
    DeadlineExceeded,
    FileUnusable,
    JobTakenOver,
    QuiesceError,
    RepositoryUnreachable,
    ServerOverloaded,
    SnapshotReadTimeout,
    Unavailable,
    UntrustedCertificate,
    wrap_errors_after_change,
)
from quiesce.limits import WINDOW_BYTES
from quiesce.rpc.conversion import Model
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.method import SILENCE_KEY, RpcCall
from quiesce.text import format_duration
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.snapshots_pb2 import ListSnapshotsRequest, RestoreSnapshotRequest

_log = logging.getLogger(__name__)

_CHUNK_BYTES = 1 << 20
# These errors suggest that another coordinator may now be the leader.
COORDINATOR_LOST = (CoordinatorNotLeader, JobTakenOver, Unavailable, DeadlineExceeded)

# The fields that a coordinator of 0.7.0 would ignore, with a wrong result. It refuses those of a recovery itself.
_NEW_FIELDS = {
    CreateBackupRequest: "keep_for_ms",
    ListSnapshotsRequest: "policy",
    RestoreSnapshotRequest: "policy",
    RunDrillRequest: "at",
}
# No repository has such a name, so that coordinator refuses the request, and shows these words in its error.
_VERSION_MARK = "(needs a coordinator of version 0.8.0)"


def add_version_mark[ResponseT: Message](call: RpcCall[ResponseT]) -> RpcCall[ResponseT]:
    """Return a call that an older coordinator refuses if it would ignore a field. Apply this to each outgoing call."""
    new_field = _NEW_FIELDS.get(type(call.request))
    if new_field is None or all(field.name != new_field for field, _ in call.request.ListFields()):
        return call
    request = copy.deepcopy(call.request)
    request.repository += _VERSION_MARK
    return replace(call, request=request)


def remove_version_mark(request: Any) -> None:
    """Undo `add_version_mark` in a request that a coordinator has received."""
    if type(request) in _NEW_FIELDS:
        request.repository = request.repository.removesuffix(_VERSION_MARK)


class _RepositoryOutage:
    """Lets one call wait up to `limit_s` seconds for a repository. The coordinator itself only waits a few seconds."""

    def __init__(self, limit_s: float) -> None:
        self._deadline_s = clocks.monotonic() + limit_s
        self._reported_s = -math.inf

    async def wait_before_retry(self, error: QuiesceError) -> bool:
        """Pause before a retry and return True, or return False immediately if the deadline has passed."""
        now_s = clocks.monotonic()
        if now_s >= self._deadline_s:
            return False
        if now_s - self._reported_s >= OUTAGE_REPORT_INTERVAL_S:
            self._reported_s = now_s
            _log.warning("%s Retrying for another %s.", error.message(), format_duration(self._deadline_s - now_s))
        await asyncio.sleep(POLL_S)
        return True


class CoordinatorDispatcher:
    """Holds the connections to a cluster's coordinators, and sends calls to the presumed leader."""

    def __init__(
        self, addresses: list[str], credentials: Credentials, timeout_s: float, repository_wait_s: float = 0.0
    ) -> None:
        self.timeout_s = timeout_s
        self._repository_wait_s = repository_wait_s
        self._random = Random()  # noqa: S311  for jitter, not for security
        self.connections = ConnectionPool(credentials)
        self._watchdog = Watchdog(self.connections, HEALTH_CHECK)
        self.addresses = addresses
        self._address = addresses[0]
        self._has_connected = False

    async def send[ResponseT: Message](
        self, call: RpcCall[ResponseT], deadline_s: float | None = None, on_keepalive: Callable[[], None] = lambda: None
    ) -> AsyncGenerator[ResponseT]:
        """Send a call to the leading coordinator and yield its responses.

        While the coordinator is down, overloaded or not the leader, the call is retried, so that another one can take
        over. The timeout covers all attempts until the first response. In a stream, it then limits the silence.
        Nothing is retried after the first response, because the caller would receive responses twice. A caller
        that reopens a broken stream passes the `deadline_s` for its next response, on the monotonic clock.
        `on_keepalive` tells that caller that a stream which has responded is still intact.

        Only if the client has a `repository_wait` does the timeout start again, each time that the coordinator reports
        that it is still waiting for its repository.
        """
        self.connections.check_usable()
        call = add_version_mark(call)
        started_s = clocks.monotonic() if deadline_s is None else deadline_s - self.timeout_s
        attempts = RetryState(call.method.operation, call.idempotency, started_s, self.timeout_s, self._random)
        repository_outage = _RepositoryOutage(self._repository_wait_s)
        has_response = False
        # Whether any coordinator has replied that it is not the leader. If so, a takeover may be under way, and
        # connection failures are worth retrying even if there is only one address.
        awaits_leader = False
        untrusted_addresses: set[str] = set()
        first_loss_s = math.inf
        while True:
            address = self._address
            try:
                async with contextlib.aclosing(self._send_once(address, call, attempts, on_keepalive)) as responses:
                    async for response in responses:
                        has_response = True
                        self._has_connected = True
                        yield response
                return
            except QuiesceError as error:
                # Switch even if this call is not retried, so that the next call avoids the unresponsive coordinator.
                if isinstance(error, COORDINATOR_LOST):
                    self._switch_from(address, attempts.routing_key, error)
                if is_server_lost(error):
                    first_loss_s = min(first_loss_s, clocks.monotonic())
                    # The address may be a load balancer.
                    await self.connections.reconnect(address)
                if has_response:
                    raise
                # Waiting does not fix a wrong name or CA. If they have worked before, a rotation may be under way.
                if isinstance(error, UntrustedCertificate) and not (self._has_connected or error.is_from_server):
                    untrusted_addresses.add(address)
                    if untrusted_addresses.issuperset(self.addresses):
                        raise

                # The next two errors are safe to retry. A call that already made an unrepeatable change never fails
                # with RepositoryUnreachable. A snapshot read is paused at its timeout, and the retry resumes it.
                awaits_repository = isinstance(error, RepositoryUnreachable | SnapshotReadTimeout)
                if awaits_repository and await repository_outage.wait_before_retry(error):
                    attempts.started_s = clocks.monotonic()
                    continue

                awaits_leader = awaits_leader or isinstance(error, CoordinatorNotLeader)
                abandoned = attempts.abandoned_count > 0
                # A load balancer may have another coordinator, which would answer within the time of a probe. Retrying
                # until the deadline would only delay the proxy's error if none is running.
                search_end_s = first_loss_s + self.connections.compute_probe_timeout_s(address)
                may_reach_another = is_server_lost(error) and clocks.monotonic() < search_end_s
                is_safe = attempts.record_failure(address, error)
                if not is_safe or not self._may_retry_help(
                    call, error, awaits_leader or abandoned or may_reach_another
                ):
                    # If an attempt may have taken effect, the error must not claim that nothing was changed.
                    with wrap_errors_after_change(LOST_ATTEMPT, has_changed=attempts.maybe_changed):
                        raise attempts.choose_final_error(error, clocks.monotonic()) from None
            await attempts.back_off()
            attempts.check_remaining_s(clocks.monotonic())

    async def _send_once[ResponseT: Message](
        self, address: str, call: RpcCall[ResponseT], attempts: RetryState, on_keepalive: Callable[[], None]
    ) -> AsyncGenerator[ResponseT]:
        select_method = build_selector(call)
        if not call.method.is_stream:
            yield await self._watchdog.call(address, attempts, select_method, call.request, metadata=call.metadata)
            return
        silence_ms = math.ceil(min(attempts.timeout_s, clocks.MAX_TIMEOUT_S) * 1000)
        metadata = (*call.metadata, (SILENCE_KEY, str(silence_ms)))
        stream = self._watchdog.stream(address, attempts, select_method, call.request, metadata=metadata)
        has_response = False
        try:
            async with contextlib.aclosing(stream) as responses:
                async for response in responses:
                    is_keepalive = not response.ByteSize()
                    if not is_keepalive:
                        has_response = True
                        yield response
                    elif has_response:
                        on_keepalive()
        finally:
            if isinstance(call.request, FileUpload):
                call.request.end_call()

    def _may_retry_help(self, call: RpcCall[Any], error: QuiesceError, may_recover: bool) -> bool:
        """Return whether a retry is likely to help after an attempt failed.

        If the only address refuses connections, the call fails at once. `may_recover` is set if its coordinator is
        slow or waiting for a takeover, or if the address may be a load balancer with further coordinators behind it.
        """
        if isinstance(error, ServerOverloaded):
            # Streams hold their share of a server's capacity for a long time, so a short wait would not help.
            return not call.method.is_stream
        if not isinstance(error, Unavailable | DeadlineExceeded):
            return isinstance(error, CoordinatorNotLeader)
        return may_recover or len(self.addresses) > 1

    def _switch_from(self, address: str, routing_key: str, error: QuiesceError) -> None:
        """Switch to the leader that `error` reports, or else to the coordinator that follows `address` in the list.

        The choice is relative to the failed address, so that concurrent calls that fail there all make the same choice.
        Only configured addresses are used. From another network, the leader's own address may lead nowhere or to an
        unrelated server, and every coordinator forwards calls anyway.

        The routing key changes only here, because a coordinator caches the snapshots that it has read, and resumes a
        read that has timed out. The first key that works therefore stays, and the retry itself tests the new key. The
        node client probes for a key instead, because its member list tells it which addresses may be load balancers.
        """
        self.connections.abandon_routing_key(address, routing_key)
        leader_address = error.fields.get("leader_address")
        if leader_address in self.addresses and leader_address != address:
            self._address = leader_address
        else:
            self._address = self.addresses[(self.addresses.index(address) + 1) % len(self.addresses)]


class ServiceClient:
    """The base class of AsyncCoordinator's services."""

    def __init__(self, dispatcher: CoordinatorDispatcher) -> None:
        self._dispatcher = dispatcher

    async def _call[ResponseT: Message](self, call: RpcCall[ResponseT]) -> ResponseT:
        """Send a unary call and return its response."""
        [response] = [response async for response in self._dispatcher.send(call)]
        return response

    def _stream[ResponseT: Message](self, call: RpcCall[ResponseT]) -> AsyncGenerator[ResponseT]:
        return self._dispatcher.send(call)

    async def _stream_result[ResponseT: Message](self, call: RpcCall[ResponseT]) -> ResponseT:
        """Send a call whose stream has keepalives and one result, and return the result, however long that takes."""
        results = [response async for response in self._stream(call)]
        # A result in which no field is set was taken for a keepalive.
        return results[0] if results else call.method.response_class()

    async def _upload(self, path: str | Path, call: RpcCall[Any]) -> AsyncGenerator[Any]:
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


async def stream_models[ModelT: Model[Any]](
    stream: AsyncGenerator[Any], model_class: type[ModelT]
) -> AsyncGenerator[ModelT]:
    """Convert each message of a stream to its model. Closing this generator also closes the call."""
    async with contextlib.aclosing(stream):
        async for message in stream:
            yield model_class.from_proto(message)
