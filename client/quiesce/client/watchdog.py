"""Decides when an attempt leaves its server: only if that server fails a probe, and never because it is slow.

An attempt may use all of its call's remaining time, because a timeout cannot tell a frozen server from a large request
on a slow link, and restarting such a request only adds another copy to that link. Instead, the client probes the server
while an attempt is waiting. The daemons send the same probes before they forward a call (`Watchdog.probe_server`).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from quiesce import clocks
from quiesce.client.connections import Connection, ConnectionPool, ServerAffinity
from quiesce.client.retries import RetryState, SharedTimer
from quiesce.errors import DeadlineExceeded, QuiesceError, Unavailable
from quiesce.rpc.credentials import Metadata
from quiesce.rpc.method import Idempotency
from quiesce.tasks import cancel_tasks

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamCall, UnaryUnaryMultiCallable


# A server is probed when an attempt has waited this long for it, and again at this interval.
PROBE_INTERVAL_S = 1.0
# Calls with a shorter timeout than this probe sooner, so that they still have time for two more servers.
_SHORT_TIMEOUT_S = 6.0
# Each time a call leaves a server, it becomes more patient by this factor, because all servers may simply be busy.
_PATIENCE_GROWTH = 1.5
# With this many request bytes waiting for a response, a probe may be queued behind them.
_CONGESTION_BYTES = 64 << 10
# A probe may then take a third of the call's timeout, but no more than this.
_MAX_CONGESTED_PROBE_S = 6.0
NO_ANSWER_TO_PROBE = "it did not answer a health check"


@dataclass(frozen=True, slots=True)
class Probe[Status]:
    """A small request that shows whether a server is running."""

    select_method: Callable[[Connection], UnaryUnaryMultiCallable[Any, Status]]
    request: Any


# Any answer will do, so the messages of gRPC's health service need not be decoded.
HEALTH_CHECK: Probe[bytes] = Probe(
    lambda connection: connection.channel.unary_unary("/grpc.health.v1.Health/Check"), b""
)


@dataclass(frozen=True, slots=True)
class _SentProbe[Status]:
    answer: asyncio.Task[Status | QuiesceError]
    sent_s: float


@dataclass(eq=False, slots=True)
class _Attempt[Status]:
    """A request that is waiting for its response."""

    address: str
    # Behind a load balancer, a newer connection or routing key may lead to another server.
    connection: Connection
    affinity: ServerAffinity
    call: RetryState
    request: Any
    is_suitable: Callable[[Status], bool] | None
    # Ends the wait for the response.
    interruption: asyncio.Timeout
    # The gRPC call of a stream, until its first response has arrived.
    stream: UnaryStreamCall[Any, Any] | None = None

    def record_stream(self, stream: UnaryStreamCall[Any, Any]) -> None:
        self.stream = stream


class Watchdog[Status]:
    """Supervises the attempts that are sent through `connections`. Attempts on one server share their probes."""

    def __init__(self, connections: ConnectionPool, probe: Probe[Status]) -> None:
        self._connections = connections
        self._probe = probe
        # Connections that carry only probes. They are opened only if large messages may fill the ordinary ones.
        self._spare_connections: ConnectionPool | None = None
        self._latest_probes: dict[tuple[Connection, ServerAffinity], _SentProbe[Status]] = {}
        # The size of all requests that have been waiting for longer than the probe interval.
        self._overdue_bytes = 0
        # Most responses arrive long before the first probe is due, so they do not pay for a monitor task.
        self._first_probe_timer = SharedTimer(self._start_monitor)
        self._monitors: dict[_Attempt[Status], asyncio.Task[str]] = {}
        connections.call_before_disconnect(self._leave_loop)

    async def _leave_loop(self) -> None:
        self._first_probe_timer.clear()
        await cancel_tasks(*(probe.answer for probe in self._latest_probes.values()))
        self._latest_probes = {}
        if self._spare_connections is not None:
            await self._spare_connections.close()
            self._spare_connections = None

    async def call[Request, Response](
        self,
        address: str,
        attempts: RetryState,
        select_method: Callable[[Connection], UnaryUnaryMultiCallable[Request, Response]],
        request: Request,
        is_suitable: Callable[[Status], bool] | None = None,
        metadata: Metadata = (),
    ) -> Response:
        """Make one attempt of a unary call, and give it up if its server fails a probe.

        Args:
            address: the server.
            attempts: the state of the call, which provides the deadline.
            select_method: picks the gRPC method from the connection.
            request: the message to send.
            is_suitable: tells from the response to a probe whether the server can still finish this attempt.
            metadata: sent in addition to the metadata of the connection.

        Raises:
            Unavailable: the server failed a probe. `never_sent` is set if no connection had been established.
            QuiesceError: the attempt failed, or the call has no time left.
        """
        attempt = await self._open_attempt(address, attempts, request, is_suitable)
        timeout_s = attempts.start_attempt(clocks.monotonic())
        response = self._connections.send_unary(
            attempt.connection, select_method, request, attempts.operation, timeout_s, metadata=metadata
        )
        attempt.affinity.running_attempts += 1
        try:
            return await self._supervise(attempt, response)
        finally:
            attempt.affinity.running_attempts -= 1

    async def stream(
        self,
        address: str,
        attempts: RetryState,
        select_method: Callable[[Connection], Any],
        request: Any,
        is_suitable: Callable[[Status], bool] | None = None,
        metadata: Metadata = (),
    ) -> AsyncGenerator[Any]:
        """Like `call`, for a stream. It is supervised until its first response, because it cannot be retried later.

        From then on, the call's timeout limits the silence between two responses.
        """
        attempt = await self._open_attempt(address, attempts, request, is_suitable)
        responses = self._connections.read_stream(
            address,
            select_method,
            request,
            attempts.operation,
            first_timeout_s=attempts.start_attempt(clocks.monotonic()),
            idle_timeout_s=attempts.timeout_s,
            on_start=attempt.record_stream,
            metadata=metadata,
        )
        attempt.affinity.running_attempts += 1
        try:
            response = await self._supervise(attempt, anext(responses, None))
            while response is not None:
                yield response
                response = await anext(responses, None)
        finally:
            attempt.affinity.running_attempts -= 1
            await responses.aclose()

    async def probe_server(self, address: str, timeout_s: float) -> str:
        """Return "" if a server answers a probe within `timeout_s`, or else the reason why it is considered dead."""
        connection = self._connections.get_connection(address)
        probe = self._share_probe(connection, connection.affinity, timeout_s, max_age_s=0)
        await asyncio.wait([probe], timeout=timeout_s)
        if not probe.done() or probe.cancelled() or isinstance(probe.result(), DeadlineExceeded):
            return NO_ANSWER_TO_PROBE
        answer = probe.result()
        return answer.fields["detail"] if isinstance(answer, Unavailable) and not answer.is_remote else ""

    async def _open_attempt(
        self, address: str, attempts: RetryState, request: Any, is_suitable: Callable[[Status], bool] | None
    ) -> _Attempt[Status]:
        """Return a new attempt as soon as its request can be sent."""
        connection = self._connections.find_ready_connection(address) or await self._connect(address, attempts)
        attempts.routing_key = connection.affinity.key
        return _Attempt(address, connection, connection.affinity, attempts, request, is_suitable, asyncio.Timeout(None))

    async def _connect(self, address: str, attempts: RetryState) -> Connection:
        """Wait for the connection for as long as a probe may take."""
        timeout_s = attempts.start_attempt(clocks.monotonic())
        probe_s = PROBE_INTERVAL_S + self._connections.compute_probe_timeout_s(address)
        try:
            # The connection continues to be set up even if this attempt leaves, so no progress is lost.
            await self._connections.connect(address, min(probe_s * _compute_patience(attempts), timeout_s))
        except Unavailable:
            attempts.abandoned_count += 1
            raise
        return self._connections.get_connection(address)

    async def _supervise[Response](self, attempt: _Attempt[Status], response: Awaitable[Response]) -> Response:
        """Wait for a response, and probe the server while it is overdue."""
        attempts = attempt.call
        # A request that cannot be sent again stays, because its only chance is that this server responds.
        if attempts.idempotency is not Idempotency.NOT_IDEMPOTENT:
            interval_s = PROBE_INTERVAL_S * _compute_patience(attempts)
            self._first_probe_timer.add(attempt, asyncio.get_running_loop().time() + interval_s)
        try:
            async with attempt.interruption:
                return await response
        except TimeoutError:
            if not attempt.interruption.expired():
                raise
            detail = self._monitors[attempt].result()
        finally:
            self._first_probe_timer.discard(attempt)
            if attempt in self._monitors:
                self._monitors.pop(attempt).cancel()
            # An error's traceback must not keep the connection alive (see `ConnectionPool`).
            del attempt.connection
            attempt.stream = None
        attempts.abandoned_count += 1
        waited_s = clocks.monotonic() - attempts.started_s
        raise Unavailable(addresses=attempt.address, seconds=f"{waited_s:.3g}", detail=detail)

    def _start_monitor(self, attempt: _Attempt[Status]) -> None:
        self._monitors[attempt] = asyncio.create_task(self._interrupt_on_failure(attempt))

    async def _interrupt_on_failure(self, attempt: _Attempt[Status]) -> str:
        """Probe a server until it fails. Then interrupt the attempt, and return the cause."""
        request_bytes = attempt.request.ByteSize() if isinstance(attempt.request, Message) else _CONGESTION_BYTES
        self._overdue_bytes += request_bytes
        try:
            while True:
                if cause := await self._find_failure(attempt):
                    attempt.interruption.reschedule(0)
                    return cause
                # There is no backoff, because the interval decides how soon a frozen server is noticed.
                await asyncio.sleep(PROBE_INTERVAL_S * _compute_patience(attempt.call))
        finally:
            self._overdue_bytes -= request_bytes

    async def _find_failure(self, attempt: _Attempt[Status]) -> str:
        """Probe a server once. Return why the attempt should leave it, or an empty string if it should stay."""
        if self._connections.is_closed:
            # Closing the pool ends the attempt.
            return ""
        started_s = clocks.monotonic()
        timeout_s = self._connections.compute_probe_timeout_s(attempt.address) * _compute_patience(attempt.call)
        max_age_s = PROBE_INTERVAL_S * _compute_patience(attempt.call) / 2
        probes = {self._share_probe(attempt.connection, attempt.affinity, attempt.call.timeout_s, max_age_s)}
        # Nothing shows that a large unary response is arriving, so it looks like a frozen server. A read that has
        # already left one server therefore asks on a second connection too. The first attempt does not, because a load
        # balancer may lead that connection to a healthy server.
        is_repeated_read = attempt.call.abandoned_count > 0 and attempt.call.idempotency is Idempotency.READ_ONLY
        spare_probes = {self._share_spare_probe(attempt, max_age_s)} if is_repeated_read else set()
        await asyncio.wait(probes, timeout=timeout_s)
        if not any(probe.done() for probe in probes):
            probes |= spare_probes

        is_congested = self._overdue_bytes >= _CONGESTION_BYTES
        if is_congested and not self._connections.is_closed and not any(probe.done() for probe in probes):
            # The probe may be queued behind our own requests. Another connection has its own queue.
            probes.add(self._share_spare_probe(attempt, max_age_s))
            congested_timeout_s = min(attempt.call.timeout_s / 3, _MAX_CONGESTED_PROBE_S)
            await asyncio.wait(probes, timeout=congested_timeout_s, return_when=asyncio.FIRST_COMPLETED)

        for answer in [probe.result() for probe in probes if probe.done() and not probe.cancelled()]:
            if isinstance(answer, QuiesceError):
                # Even a refusal shows that the server is running.
                if answer.is_remote or not isinstance(answer, Unavailable | DeadlineExceeded):
                    return ""
            elif attempt.is_suitable is None or attempt.is_suitable(answer):
                return ""
            else:
                return "the server reports that it cannot serve the request now"
        if attempt.affinity.responded_s >= started_s:
            return ""
        if await _is_receiving_response(attempt):
            # The probe is queued behind that response. If the server freezes now, a keepalive ping ends the attempt.
            await self._connections.leave_to_download(attempt.connection)
            return ""
        return "timed out, and the server does not answer a health check"

    def _share_spare_probe(self, attempt: _Attempt[Status], max_age_s: float) -> asyncio.Task[Status | QuiesceError]:
        self._spare_connections = self._spare_connections or ConnectionPool(self._connections.credentials)
        connection = self._spare_connections.get_connection(attempt.address)
        return self._share_probe(connection, attempt.affinity, attempt.call.timeout_s, max_age_s)

    def _share_probe(
        self, connection: Connection, affinity: ServerAffinity, timeout_s: float, max_age_s: float
    ) -> asyncio.Task[Status | QuiesceError]:
        """Return the probe that is on its way or was sent less than `max_age_s` ago, or else start a new one."""
        now_s = clocks.monotonic()
        self._latest_probes = {
            probed: probe
            for probed, probe in self._latest_probes.items()
            if not probe.answer.done() or probe.sent_s > now_s - max_age_s
        }
        server = (connection, affinity)
        if server not in self._latest_probes:
            answer = asyncio.create_task(self._send_probe(connection, affinity, timeout_s))
            self._latest_probes[server] = _SentProbe(answer, now_s)
        return self._latest_probes[server].answer

    async def _send_probe(
        self, connection: Connection, affinity: ServerAffinity, timeout_s: float
    ) -> Status | QuiesceError:
        try:
            return await self._connections.send_unary(
                self._connections.get_connection(connection.address),
                lambda _: self._probe.select_method(connection),
                self._probe.request,
                "the probe",
                # A more patient caller may join this probe. Each decides for itself how long it waits.
                max(timeout_s, _SHORT_TIMEOUT_S),
                affinity=affinity,
            )
        except QuiesceError as error:
            return error


async def _is_receiving_response(attempt: _Attempt[Any]) -> bool:
    """Return whether a stream's headers have arrived. A server sends them together with its first response."""
    if attempt.stream is None:
        return False
    try:
        async with asyncio.timeout(0):
            await attempt.stream.initial_metadata()
    except TimeoutError:
        return False
    return True


def _compute_patience(attempts: RetryState) -> float:
    """Return the factor by which a call stretches or shortens the interval and the timeout of its probes."""
    return min(1.0, attempts.timeout_s / _SHORT_TIMEOUT_S) * _PATIENCE_GROWTH**attempts.abandoned_count
