"""Lets every coordinator accept every call, so that a client with one address survives a failover.

Each call first runs on the coordinator that received it. Many calls need no leader, and some, such as a restore, must
work while there is none. A handler that needs the leader raises CoordinatorNotLeader, and only then is the call
forwarded. These rules apply:

* **One hop.** A forwarded call is never forwarded again, so two coordinators with outdated views cannot form a loop.
* **The caller's own token.** Both coordinators authorize the call. The daemon's token is never sent with it.
* **A takeover is awaited** until the deadline of the call. The call is repeated only if that is safe.
* **A stream follows its job** to the next leader, because the job itself continues there.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import inspect
import math
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import replace
from typing import Any

import grpc.aio
import structlog
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub

from quiesce import reasons
from quiesce.client.calls import LOST_ATTEMPT
from quiesce.client.connections import ConnectionPool
from quiesce.errors import (
    CoordinatorNotLeader,
    DeadlineExceeded,
    JobTakenOver,
    OutcomeUnknown,
    QuiesceError,
    ServerOverloaded,
    Unavailable,
    wrap_errors_after_change,
)
from quiesce.limits import UPLOAD_S
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import AUTHORIZATION, FORWARDED_FOR, Credentials, Metadata
from quiesce.rpc.method import Idempotency, RpcCall, RpcMethod
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.jobs_pb2 import Job, JobProgress, ListJobsResponse
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce_coordinator.api.jobs import stream_job
from quiesce_coordinator.cluster_state.job_store import is_running
from quiesce_coordinator.cluster_state.leadership import TTL_MS, LeaderLease, Leadership
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_core.server.calls import Context, build_forwarded_for

log = structlog.get_logger("forwarding")

Handler = Callable[[Any, Context], Any]

# The metadata that marks a forwarded call. Any caller may set it, because it only turns forwarding off.
FORWARDED_KEY = "quiesce-forwarded"
# How long a call without a deadline waits for a leader. A takeover takes a little more than one lease time.
LEADER_WAIT_S = 3 * TTL_MS / 1000
# The wait ends this much before the deadline, so that the caller gets the cause instead of a bare DEADLINE_EXCEEDED.
_DEADLINE_MARGIN_S = 0.5
_POLL_S = 0.2
# A leader whose lease is seen in this many states while it is unreachable is alive, so no takeover will come. The
# lease of a dead leader can be seen in three: as last read, in the answer to a read that was under way, and at its end.
_LEASE_STATES_OF_LIVE_LEADER = 4
# The handlers on the leader have their own, shorter time limits. An upload is silent for the longest time.
_SILENCE_S = 2 * UPLOAD_S
_PROBE_TIMEOUT_S = 2.0
_PROGRESS_TIMEOUT_S = 2.0
# A replaced leader that is alive answers within this time. Without its answer, the outcome of the call is unknown.
_LAST_RESPONSE_S = 3.0
_PACKAGE = "/quiesce.v1."


class LeaderForwarder:
    """Wraps the handlers of a coordinator, so that calls which need the leader reach it.

    Args:
        leadership: knows the leader.
        jobs: the jobs of this coordinator, in case it takes over a job whose stream it forwards.
        credentials: those of the daemon. Only their certificate authority is used, and never their token.
    """

    def __init__(self, leadership: Leadership, jobs: JobManager, credentials: Credentials) -> None:
        self.leadership = leadership
        self.jobs = jobs
        self.connections = ConnectionPool(Credentials(ca=credentials["ca"], token="", insecure=credentials["insecure"]))

    def wrap_handler(self, path: str, handler: Handler) -> Handler:
        """Return the handler that forwards if necessary. `path` has the form `/package.Service/Method`."""
        if not path.startswith(_PACKAGE):
            # Health checks and reflection are about this process.
            return handler
        service_name, method_name = path.removeprefix(_PACKAGE).split("/")
        method: RpcMethod[..., Any, Any] = getattr(getattr(rpc, service_name), method_name)

        def answer_stream(request: Any, context: Context) -> AsyncGenerator[Any, None]:
            return _IncomingCall(self, method.with_request(request), handler, context).answer()

        async def answer_unary(request: Any, context: Context) -> Any:
            [response] = [response async for response in answer_stream(request, context)]
            return response

        return answer_stream if method.is_stream else answer_unary

    async def close(self) -> None:
        """Close the connections to other coordinators."""
        await self.connections.close()


class _ConnectionLost(Exception):
    """The leader could not be reached, or was replaced before it answered."""

    def __init__(self, leader: LeaderLease, cause: Unavailable) -> None:
        self.leader = leader
        self.cause = cause


class _IncomingCall:
    """One call of a client, through all of its attempts."""

    def __init__(self, forwarder: LeaderForwarder, call: RpcCall[Any], handler: Handler, context: Context) -> None:
        self._forwarder = forwarder
        self._leadership = forwarder.leadership
        self._call = call
        self._handler = handler
        self._context = context
        self._metadata = dict(context.invocation_metadata() or ())
        self._loop = asyncio.get_running_loop()
        self._wait_until_s = math.inf
        # The term of the leader that cannot be reached, and the renewal counters of its lease that were seen since.
        self._unreachable_term: int | None = None
        self._seen_beats: set[int] = set()
        self._running_job_id = ""
        # False once a part of the call was exchanged that another attempt could not replace.
        self._can_start_again = True
        self._may_be_applied = False
        self._upload_error: QuiesceError | None = None

    async def answer(self) -> AsyncGenerator[Any, None]:
        """Yield the responses, from whichever coordinator can give them.

        Raises:
            CoordinatorNotLeader: no leader could be reached in time. It names the leader if there is one.
            OutcomeUnknown: the leader failed during a call that must not be repeated.
            QuiesceError: the error of the handler, here or on the leader.
        """
        if FORWARDED_KEY in self._metadata:
            async with contextlib.aclosing(self._run_locally()) as responses:
                async for response in responses:
                    yield response
            return
        _ensure_request_id(self._call.request)
        while True:
            try:
                async with contextlib.aclosing(self._attempt()) as responses:
                    async for response in responses:
                        self._record_response(response)
                        yield response
                return
            except _ConnectionLost as lost:
                error = self._handle_lost_connection(lost)
            except (CoordinatorNotLeader, JobTakenOver) as refusal:
                error = refusal
            except QuiesceError:
                with wrap_errors_after_change(LOST_ATTEMPT, has_changed=self._may_be_applied):
                    raise
            if not self._should_retry():
                with wrap_errors_after_change(LOST_ATTEMPT, has_changed=self._may_be_applied):
                    raise error
            if self._running_job_id:
                self._switch_to_watching()
            await asyncio.sleep(_POLL_S)

    async def _attempt(self) -> AsyncGenerator[Any, None]:
        """Run the call here. If it needs the leader, and another coordinator leads, forward it."""
        has_answered = False
        try:
            async with contextlib.aclosing(self._run_locally()) as responses:
                async for response in responses:
                    has_answered = True
                    yield await self._add_live_progress(response)
            return
        except CoordinatorNotLeader:
            leader = self._leadership.other_leader
            if leader is None or has_answered:
                raise
        async with contextlib.aclosing(self._forward(leader)) as responses:
            async for response in responses:
                yield response

    async def _run_locally(self) -> AsyncGenerator[Any, None]:
        method = self._call.method
        # A handler may change its request, and the leader must get the original.
        request = self._call.request if method.is_upload else copy.deepcopy(self._call.request)
        result = self._handler(request, self._context)
        if inspect.isasyncgen(result):
            async with contextlib.aclosing(result):
                async for response in result:
                    yield response
        elif method.is_stream:
            # Such a handler sends its responses itself.
            await result
        else:
            yield await result

    async def _add_live_progress(self, response: Any) -> Any:
        """Prefer the leader's view of a running job, because its percentage is not stored in the cluster.

        The stored state is a correct answer too. So monitoring never waits for a takeover.
        """
        leader = self._leadership.other_leader
        if leader is None or not _shows_running_job(response):
            return response
        try:
            return await self._forwarder.connections.call(leader.address, self._build_call(), _PROGRESS_TIMEOUT_S)
        except QuiesceError as error:
            log.debug("answering with the stored state of a job", leader=leader.address, error=error.message())
            return response

    async def _forward(self, leader: LeaderLease) -> AsyncGenerator[Any, None]:
        """Yield the responses of the leader. Raises its error, or _ConnectionLost."""
        log.debug("forwarding a call", call=self._call.method.operation, leader=leader.address)
        try:
            async with contextlib.aclosing(self._send(leader.address)) as responses:
                while (response := await self._read_response(responses, leader)) is not None:
                    yield response
        except Unavailable as error:
            if error.fields.get("addresses") != leader.address:
                # The leader has answered, and says that it cannot reach the nodes.
                raise
            raise _ConnectionLost(leader, error) from None

    async def _send(self, address: str) -> AsyncGenerator[Any, None]:
        connections = self._forwarder.connections
        call = self._build_call()
        if call.method.is_upload or call.idempotency is Idempotency.NOT_IDEMPOTENT:
            await self._probe_leader(address)
        if not call.method.is_stream:
            yield await connections.call(address, call, _SILENCE_S)
            return
        if call.method.is_upload:
            # The caller's messages can be read only once.
            self._can_start_again = False
            call.request = self._read_upload()
        async with contextlib.aclosing(connections.stream(address, call, _SILENCE_S)) as responses:
            async for response in responses:
                yield response

    async def _probe_leader(self, address: str) -> None:
        """Check that the leader answers, before sending a call that cannot be repeated.

        After a power cut on the leader's machine, an open connection looks healthy for up to 10 s. A call sent during
        that time would have an unknown outcome, whereas a call that was never sent can wait for the takeover.
        """
        remaining_s = self._context.time_remaining()
        # The caller must learn before its deadline that a retry is safe.
        timeout_s = _PROBE_TIMEOUT_S if remaining_s is None else min(_PROBE_TIMEOUT_S, remaining_s / 2)
        try:
            await self._forwarder.connections.call_unary(
                address,
                lambda connection: HealthStub(connection.channel).Check,
                HealthCheckRequest(),
                "health check",
                timeout_s,
            )
        except ServerOverloaded:
            # The leader is alive. The limits for anonymous health checks do not apply to the real call.
            return
        except (Unavailable, DeadlineExceeded) as failure:
            detail = failure.fields.get("detail") or "it did not answer a health check"
            error = Unavailable(addresses=address, seconds=f"{timeout_s:g}", detail=detail)
            error.never_sent = True
            raise error from None

    async def _read_upload(self) -> AsyncIterator[Any]:
        try:
            while (message := await self._context.read()) is not grpc.aio.EOF:
                yield message
        except QuiesceError as error:
            self._upload_error = error
            # The leader would take the end of the messages for the end of the file. `_read_response` cancels the call.
            await self._loop.create_future()

    async def _read_response(self, responses: AsyncIterator[Any], leader: LeaderLease) -> Any:
        """Return the next response, or None after the last one.

        A suspended leader keeps its connections open. So the wait also ends when another coordinator has taken over.
        A new leader at the same address does not count, because that process may be the one that has got the call.
        """
        reading = asyncio.ensure_future(anext(responses, None))
        try:
            while True:
                await asyncio.wait([reading], timeout=_POLL_S)
                if reading.done():
                    return reading.result()
                if self._upload_error is not None:
                    raise self._upload_error
                if self._leadership.has_successor(leader):
                    if (await asyncio.wait([reading], timeout=_LAST_RESPONSE_S))[0]:
                        return reading.result()
                    detail = "another coordinator has taken over"
                    raise Unavailable(addresses=leader.address, seconds=f"{TTL_MS / 1000:g}", detail=detail)
        finally:
            if reading.cancel():
                await asyncio.wait([reading])

    def _build_call(self) -> RpcCall[Any]:
        metadata: Metadata = ((FORWARDED_KEY, "1"), (FORWARDED_FOR, build_forwarded_for(self._context)))
        token = self._metadata.get(AUTHORIZATION)
        # A token is never sent in plain text. Without TLS, the leader would not check it anyway.
        if isinstance(token, str) and self._forwarder.connections.credentials["ca"]:
            metadata += ((AUTHORIZATION, token),)
        return replace(self._call, metadata=metadata)

    def _record_response(self, response: Any) -> None:
        self._can_start_again = False
        self._may_be_applied = False
        self._wait_until_s = math.inf
        self._unreachable_term = None
        if isinstance(response, JobProgress) and response.HasField("job"):
            self._running_job_id = response.job_id if is_running(response.job) else ""

    def _handle_lost_connection(self, lost: _ConnectionLost) -> QuiesceError:
        """Record what a lost connection means for the next attempt, and return the error for the case of giving up."""
        detail = lost.cause.fields["detail"]
        if self._can_start_again and not lost.cause.never_sent:
            if self._call.idempotency is Idempotency.NOT_IDEMPOTENT:
                raise OutcomeUnknown(detail=f"the leading coordinator at {lost.leader.address} failed: {detail}")
            self._may_be_applied |= self._call.idempotency is not Idempotency.READ_ONLY
        if self._unreachable_term != lost.leader.term:
            log.info("a call waits for the leading coordinator", leader=lost.leader.address, error=detail)
            self._unreachable_term = lost.leader.term
            self._seen_beats.clear()
        return reasons.leading_coordinator_unreachable(leader_address=lost.leader.address, detail=detail)

    def _should_retry(self) -> bool:
        if not (self._can_start_again or self._running_job_id):
            return False
        now_s = self._loop.time()
        if self._wait_until_s == math.inf:
            remaining_s = self._context.time_remaining()
            self._wait_until_s = now_s + (LEADER_WAIT_S if remaining_s is None else remaining_s - _DEADLINE_MARGIN_S)
        return now_s < self._wait_until_s and not self._is_unreachable_leader_alive()

    def _is_unreachable_leader_alive(self) -> bool:
        leader = self._leadership.other_leader
        if leader is None or leader.term != self._unreachable_term:
            return False
        self._seen_beats.add(leader.beats)
        return len(self._seen_beats) >= _LEASE_STATES_OF_LIVE_LEADER

    def _switch_to_watching(self) -> None:
        """Replace the call that has started a job by one that follows the job."""
        job_id = self._running_job_id
        max_response_bytes = getattr(self._call.request, "max_response_bytes", 0)
        self._call = rpc.Jobs.Watch(job_id=job_id, max_response_bytes=max_response_bytes)
        self._handler = lambda _request, _context: stream_job(self._forwarder.jobs, job_id)


def _ensure_request_id(request: Any) -> None:
    """Give a request for a job an id, so that a second attempt finds the job of the first instead of starting one."""
    if isinstance(request, CreateBackupRequest | RecoverRequest | RunDrillRequest) and not request.request_id:
        request.request_id = uuid.uuid4().hex


def _shows_running_job(response: Any) -> bool:
    if isinstance(response, ListJobsResponse):
        return any(is_running(job) for job in response.jobs)
    return isinstance(response, Job) and is_running(response)
