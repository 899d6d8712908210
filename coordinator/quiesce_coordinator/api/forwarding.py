"""Forwards calls to the leading coordinator, so that a client configured with a single address survives a failover.

The rules are those of `quiesce_core.server.forwarding`. Many calls need no leader, and some, such as a restore, must
work while there is none. A handler that needs the leader raises CoordinatorNotLeader. In addition:

* **A call waits for a takeover** until its deadline. It is retried only if that is safe.
* **A stream follows its job** to the next leader, because the job itself continues there.
"""

import asyncio
import contextlib
import copy
import inspect
import math
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import partial
from typing import Any

import grpc.aio
import structlog

from quiesce.client.coordinator.calls import add_version_mark, remove_version_mark
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.client.retries import LOST_ATTEMPT
from quiesce.durations import POLL_S, QUICK_TIMEOUT_S
from quiesce.errors import (
    CoordinatorNotLeader,
    JobTakenOver,
    LeadingCoordinatorUnreachable,
    OutcomeUnknown,
    QuiesceError,
    Unavailable,
    wrap_errors_after_change,
)
from quiesce.limits import UPLOAD_S
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.method import SILENCE_KEY, Idempotency, RpcCall
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.jobs_pb2 import Job, JobProgress, ListJobsResponse
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce.v1.restore_points_pb2 import CreateRestorePointRequest
from quiesce_coordinator.api.jobs import stream_job
from quiesce_coordinator.cluster_state.leadership import CoordinatorLease, Leadership
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_core.base.waiting import run_until_first_completes
from quiesce_core.server.calls import Context, get_remaining_timeout_s, read_silence_limit_s
from quiesce_core.server.forwarding import LeaderConnections, build_forwarded_call, find_public_method, is_forwarded

log = structlog.get_logger("forwarding")

Handler = Callable[[Any, Context], Any]

# Once this many different renewal counters are seen, an unreachable leader must be alive, so no takeover will happen.
# A dead leader can show up to three: the cached counter, the result of an in-flight read, and its final counter.
_LEASE_STATES_OF_LIVE_LEADER = 4
# The idle timeout of a forwarded stream. It is sized for uploads, which stay idle the longest. The handlers on the
# leader enforce their own, shorter timeouts.
_SILENCE_S = 2 * UPLOAD_S
# The grace period in which a replaced leader can still respond. It may answer probes although it is cut off from the
# nodes, and the call would then spend its whole deadline there.
_LAST_RESPONSE_S = 3.0


class LeaderForwarder:
    """Wraps the handlers of a coordinator, so that calls which need the leader reach it.

    Args:
        leadership: tracks which coordinator is the leader.
        jobs: the local job manager, needed if this coordinator takes over a job whose stream it is forwarding.
        credentials: the daemon's credentials. Only the certificate authority is used, never the token.
    """

    def __init__(self, leadership: Leadership, jobs: JobManager, credentials: Credentials) -> None:
        self.leadership = leadership
        self.jobs = jobs
        self.connections = LeaderConnections(credentials, QUICK_TIMEOUT_S)

    def wrap_handler(self, path: str, handler: Handler) -> Handler:
        """Add forwarding to a handler. `path` has the form `/package.Service/Method`."""
        method = find_public_method(path)
        if method is None:
            return handler

        def answer_stream(request: Any, context: Context) -> AsyncGenerator[Any]:
            remove_version_mark(request)
            return _IncomingCall(self, method.with_request(request), handler, context).answer()

        async def answer_unary(request: Any, context: Context) -> Any:
            [response] = [response async for response in answer_stream(request, context)]
            return response

        return answer_stream if method.is_stream else answer_unary

    async def close(self) -> None:
        """Close the connections to other coordinators."""
        await self.connections.close()


class _ConnectionLost(Exception):
    """The leader was unreachable, or was replaced before it responded."""

    def __init__(self, leader: CoordinatorLease, cause: Unavailable) -> None:
        self.leader = leader
        self.cause = cause


class _IncomingCall:
    """A client call, with the state needed to retry it across a change of leader."""

    def __init__(self, forwarder: LeaderForwarder, call: RpcCall[Any], handler: Handler, context: Context) -> None:
        self._forwarder = forwarder
        self._leadership = forwarder.leadership
        self._call = call
        self._handler = handler
        self._context = context
        self._loop = asyncio.get_running_loop()
        # When to stop retrying. Infinite until an attempt fails.
        self._wait_until_s = math.inf
        # The term of the unreachable leader, and the lease renewal counters seen since it became unreachable.
        self._unreachable_term: int | None = None
        self._seen_beats: set[int] = set()
        # The running job whose progress this call streams, if any.
        self._running_job_id = ""
        # False once a response was sent or an upload was started, because a retry cannot replay either.
        self._can_start_again = True
        # True if an attempt whose connection was lost may have changed something.
        self._may_be_applied = False
        # Receives the error if the caller's upload breaks off.
        self._upload_failure: asyncio.Future[None] = self._loop.create_future()

    async def answer(self) -> AsyncGenerator[Any]:
        """Yield the responses to the call, from the local handler or from the leader.

        If the leader is missing, unreachable or replaced, retry until the deadline as long as that is safe. If the
        call already started a job, the retry watches that job instead of starting another one.

        Raises:
            CoordinatorNotLeader: no leader was reachable in time. The error includes the leader's address, if known.
            OutcomeUnknown: the leader failed during a call that is not idempotent.
            QuiesceError: the handler failed, either here or on the leader.
        """
        if is_forwarded(self._context):
            # Never forward a call twice, because that could create a loop.
            async with contextlib.aclosing(self._run_locally()) as responses:
                async for response in responses:
                    yield response
            return

        # With a request id, a retry finds the job that an earlier attempt started.
        _ensure_request_id(self._call.request)
        while True:
            try:
                async with contextlib.aclosing(self._attempt()) as responses:
                    async for response in responses:
                        self._record_response(response)
                        yield response
                return
            except _ConnectionLost as lost:
                # This raises OutcomeUnknown if the call may have reached the leader and is not safe to repeat.
                error = self._handle_lost_connection(lost)
            except (CoordinatorNotLeader, JobTakenOver) as refusal:
                error = refusal
            except QuiesceError:
                # Not retried. The caller must still learn whether an earlier, lost attempt may have taken effect.
                with wrap_errors_after_change(LOST_ATTEMPT, has_changed=self._may_be_applied):
                    raise

            if not self._should_retry():
                with wrap_errors_after_change(LOST_ATTEMPT, has_changed=self._may_be_applied):
                    raise error
            if self._running_job_id:
                self._switch_to_watching()
            # This cannot use `retry`, because it yields the responses of a stream.
            await asyncio.sleep(POLL_S)

    async def _attempt(self) -> AsyncGenerator[Any]:
        """Run the call locally, and forward it if the handler requires the leader and another coordinator leads."""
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

    async def _run_locally(self) -> AsyncGenerator[Any]:
        method = self._call.method
        # A handler may change its request, and the leader must get the original.
        request = self._call.request if method.is_upload else copy.deepcopy(self._call.request)
        result = self._handler(request, self._context)
        if inspect.isasyncgen(result):
            async with contextlib.aclosing(result):
                async for response in result:
                    yield response
        elif method.is_stream:
            # This handler writes its responses directly to the context.
            await result
        else:
            yield await result

    async def _add_live_progress(self, response: Any) -> Any:
        """Replace a response about a running job with the leader's response, because only the leader has its progress.

        Fall back to the stored state if the leader does not respond, so that monitoring never waits for a takeover.
        """
        leader = self._leadership.other_leader
        if leader is None or not _shows_running_job(response):
            return response
        try:
            return await self._forwarder.connections.call(leader.address, self._build_call(), QUICK_TIMEOUT_S)
        except QuiesceError as error:
            log.debug("answering with the stored state of a job", leader=leader.address, error=error.message())
            return response

    async def _forward(self, leader: CoordinatorLease) -> AsyncGenerator[Any]:
        """Forward the call and yield the leader's responses. Raises the leader's error, or _ConnectionLost."""
        log.debug("forwarding a call", call=self._call.method.operation, leader=leader.address)
        connections = self._forwarder.connections
        # A new leader at the same address does not count, because it may be the process that received the call.
        is_replaced = partial(self._leadership.has_successor, leader)
        try:
            if self._call.method.is_upload or self._call.idempotency is Idempotency.NOT_IDEMPOTENT:
                # The caller must learn before its deadline that a retry is safe.
                timeout_s = get_remaining_timeout_s(self._context) / 2
                await connections.check_leader_responds(leader.address, timeout_s, is_replaced)
            async with contextlib.aclosing(self._send(leader.address)) as responses:
                while True:
                    reading = run_until_first_completes(anext(responses, None), asyncio.shield(self._upload_failure))
                    response = await connections.wait_for_response(
                        reading, leader.address, is_replaced, grace_s=_LAST_RESPONSE_S
                    )
                    if response is None:
                        return
                    yield response
        except Unavailable as error:
            if error.is_from_server:
                # The connection is fine: the leader itself reported that it cannot reach the nodes.
                raise
            raise _ConnectionLost(leader, error) from None

    async def _send(self, address: str) -> AsyncGenerator[Any]:
        connections = self._forwarder.connections
        call = self._build_call()
        if not call.method.is_stream:
            yield await connections.call(address, call, get_remaining_timeout_s(self._context))
            return
        if call.method.is_upload:
            # The caller's messages can be read only once.
            self._can_start_again = False
            call.request = self._read_upload()
        silence_s = read_silence_limit_s(self._context)
        if silence_s is not None:
            # The leader takes its waits from this limit.
            call.metadata += ((SILENCE_KEY, str(round(silence_s * 1000))),)
        async with contextlib.aclosing(connections.stream(address, call, _SILENCE_S)) as responses:
            async for response in responses:
                # A keepalive is no response, so it must not prevent a retry. This coordinator sends its own.
                is_keepalive = silence_s is not None and not response.ByteSize()
                if not is_keepalive:
                    yield response

    async def _read_upload(self) -> AsyncIterator[Any]:
        try:
            while (message := await self._context.read()) is not grpc.aio.EOF:
                yield message
        except QuiesceError as error:
            self._upload_failure.set_exception(error)
            # Block until `_forward` cancels the call. Returning would close the stream normally, and the leader would
            # mistake the truncated upload for a complete file.
            await self._loop.create_future()

    def _build_call(self) -> RpcCall[Any]:
        # During an upgrade, the leader may be older than this coordinator.
        call = add_version_mark(self._call)
        return build_forwarded_call(call, self._context, self._forwarder.connections.credentials)

    def _record_response(self, response: Any) -> None:
        """Reset the retry state after a response, and remember the job if the response shows one that is running."""
        self._can_start_again = False
        self._may_be_applied = False
        self._wait_until_s = math.inf
        self._unreachable_term = None
        if isinstance(response, JobProgress) and response.HasField("job"):
            self._running_job_id = response.job_id if is_unfinished(response.job) else ""

    def _handle_lost_connection(self, lost: _ConnectionLost) -> QuiesceError:
        """Update the retry state after a lost connection, and return the error to raise if no retry follows."""
        detail = lost.cause.fields["detail"]
        if self._can_start_again and not lost.cause.never_sent:
            if self._call.idempotency is Idempotency.NOT_IDEMPOTENT:
                raise OutcomeUnknown(detail=f"the leading coordinator at {lost.leader.address} failed: {detail}")
            self._may_be_applied |= self._call.idempotency is not Idempotency.READ_ONLY
        if self._unreachable_term != lost.leader.term:
            log.info("a call is waiting for the leading coordinator", leader=lost.leader.address, error=detail)
            self._unreachable_term = lost.leader.term
            self._seen_beats.clear()
        return LeadingCoordinatorUnreachable(leader_address=lost.leader.address, detail=detail)

    def _should_retry(self) -> bool:
        if not (self._can_start_again or self._running_job_id):
            return False
        now_s = self._loop.time()
        if self._wait_until_s == math.inf:
            self._wait_until_s = now_s + get_remaining_timeout_s(self._context) - POLL_S
        return now_s < self._wait_until_s and not self._is_unreachable_leader_alive()

    def _is_unreachable_leader_alive(self) -> bool:
        """Return whether the unreachable leader keeps renewing its lease, in which case waiting is pointless."""
        leader = self._leadership.other_leader
        if leader is None or leader.term != self._unreachable_term:
            return False
        self._seen_beats.add(leader.beats)
        return len(self._seen_beats) >= _LEASE_STATES_OF_LIVE_LEADER

    def _switch_to_watching(self) -> None:
        """Replace the call that started a job with a `Jobs.Watch` call for that job."""
        job_id = self._running_job_id
        max_response_bytes = getattr(self._call.request, "max_response_bytes", 0)
        self._call = rpc.Jobs.Watch(job_id=job_id, max_response_bytes=max_response_bytes)
        self._handler = lambda _request, _context: stream_job(self._forwarder.jobs, job_id)


def _ensure_request_id(request: Any) -> None:
    """Add a request id to a request, so that a retry finds the job or restore point that an earlier attempt made."""
    has_request_id = isinstance(
        request, CreateBackupRequest | CreateRestorePointRequest | RecoverRequest | RunDrillRequest
    )
    if has_request_id and not request.request_id:
        request.request_id = uuid.uuid4().hex


def _shows_running_job(response: Any) -> bool:
    if isinstance(response, ListJobsResponse):
        return any(is_unfinished(job) for job in response.jobs)
    return isinstance(response, Job) and is_unfinished(response)
