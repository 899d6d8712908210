"""Opens a consistent view on one node, sends reads to it, and explains why it was lost."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncGenerator, Callable
from typing import TYPE_CHECKING, Any, cast

from quiesce import clocks
from quiesce.client.calls import CallDispatcher
from quiesce.client.connections import Connection, build_selector, is_large
from quiesce.client.discovery import PROBES_PER_PROXY
from quiesce.client.retries import RetryState, is_outcome_ambiguous
from quiesce.client.sql.options import StatementOptions
from quiesce.errors import QuiesceError, ServerOverloaded, StatementTimeout, ViewClosed, ViewMisrouted, ViewUnreachable
from quiesce.limits import READ_AHEAD_BYTES
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import Idempotency
from quiesce.tasks import ask_all, cancel_tasks
from quiesce.v1 import records_pb2

if TYPE_CHECKING:
    from google.protobuf.message import Message
    from grpc.aio import UnaryStreamMultiCallable, UnaryUnaryMultiCallable

_OPERATION = "the query"
# A view can scan records and an index at the same time.
_MAX_BACKLOG_BYTES = 2 * READ_AHEAD_BYTES


class _PinnedRoute:
    """The connection and the routing key that opened a view. Behind a load balancer, newer ones lead to any node."""

    def __init__(self, connection: Connection) -> None:
        self.address = connection.address
        self.affinity = connection.affinity
        # A weak reference, because a traceback must not keep gRPC objects alive (see `ConnectionPool`).
        self._connection = weakref.ref(connection)

    def pin[Method](self, select_method: Callable[[Connection], Method]) -> Callable[[Connection], Method]:
        """Make a call use the connection that opened the view."""
        return lambda newest: select_method(self._connection() or newest)


class NodeView:
    """A consistent view of a database that one node holds open for this client.

    The view is lost if the node fails, stops or is drained by an operator, or if the view is idle for a minute. Reads
    then raise the cause, which is also stored in `end_error`. The view survives backups. It also survives a switch to a
    new primary, because its reads carry no cluster id: the random view id is enough to identify it.
    """

    @classmethod
    async def open(
        cls,
        calls: CallDispatcher,
        request: records_pb2.OpenViewRequest,
        attempts: RetryState,
        options: StatementOptions,
    ) -> NodeView:
        """Open a view on any serving node. The view stays open for as long as its OpenView stream does."""
        tried_routes: list[_PinnedRoute] = []

        def select_open_view(connection: Connection) -> Any:
            tried_routes.append(_PinnedRoute(connection))
            return connection.records.OpenView

        open_stream = calls.stream_with_retries(select_open_view, request, attempts)
        response = await anext(open_stream)
        return cls(calls, attempts.cluster_id, tried_routes[-1], open_stream, response, options)

    def __init__(
        self,
        calls: CallDispatcher,
        cluster_id: str,
        route: _PinnedRoute,
        open_stream: AsyncGenerator[records_pb2.OpenViewResponse],
        response: records_pb2.OpenViewResponse,
        options: StatementOptions,
    ) -> None:
        self._options = options
        self.cluster_id = cluster_id
        self.database = response.database
        self.definition_digest = response.definition_digest
        self.end_error: QuiesceError | None = None
        self._calls = calls
        self._route = route
        self._open_stream = open_stream
        self._id = response.view
        # Why a read did not find the view. Later reads report it too, because it can be determined only once.
        self._missing_cause: QuiesceError | None = None
        # How long a response may wait behind what the view's scans read ahead. It cannot take another connection,
        # because a load balancer would lead that one to any node.
        self._backlog_s = 0.0

    async def close(self) -> None:
        """Release the view on the node."""
        await self._open_stream.aclose()

    async def call_unary[Request, Response](
        self, select_method: Callable[[Connection], UnaryUnaryMultiCallable[Request, Response]], request: Request
    ) -> Response:
        """Send a read request to this view. It is retried only if the node is overloaded."""
        attempts = self._bind_request_to_view(request)
        while True:
            timeout_s = attempts.check_remaining_s(clocks.monotonic())
            try:
                return await self._send_unary(select_method, request, timeout_s)
            except ServerOverloaded as error:
                attempts.last_error = error
                await attempts.back_off()
            except QuiesceError as error:
                raise await self._handle_read_error(attempts, error) from None

    async def call_stream[Request, Response](
        self, select_method: Callable[[Connection], UnaryStreamMultiCallable[Request, Response]], request: Request
    ) -> AsyncGenerator[Response]:
        """Send a streaming read to this view and yield its responses, subject to the statement's deadline.

        Failures are not retried on other nodes, because the view exists only on this node.
        """
        attempts = self._bind_request_to_view(request)
        timeout_s = attempts.timeout_s
        responses = self._calls.connections.read_stream(
            self._route.address,
            self._route.pin(select_method),
            request,
            _OPERATION,
            first_timeout_s=timeout_s,
            idle_timeout_s=timeout_s,
            any_cluster=True,
            affinity=self._route.affinity,
        )
        try:
            while True:
                response = await self._options.run_before_deadline(lambda: anext(responses, None))
                if response is None:
                    return
                if is_large(message := cast("Message", response)):
                    waited_s = clocks.monotonic() - attempts.started_s
                    self._backlog_s = max(self._backlog_s, waited_s * _MAX_BACKLOG_BYTES / message.ByteSize())
                yield response
                attempts.started_s = clocks.monotonic()
        except StatementTimeout:
            # The statement ran out of time, which must not be handled as a node failure below.
            raise
        except QuiesceError as error:
            raise await self._handle_read_error(attempts, error) from None
        finally:
            await responses.aclose()

    async def _send_unary[Request, Response](
        self,
        select_method: Callable[[Connection], UnaryUnaryMultiCallable[Request, Response]],
        request: Request,
        timeout_s: float,
    ) -> Response:
        return await self._calls.connections.send_unary(
            self._calls.connections.get_connection(self._route.address),
            self._route.pin(select_method),
            request,
            _OPERATION,
            timeout_s,
            any_cluster=True,
            affinity=self._route.affinity,
        )

    def _bind_request_to_view(self, request: Any) -> RetryState:
        request.database = self.database.name
        request.view = self._id
        timeout_s = self._options.check_remaining_s() or self._calls.timeout_s + self._backlog_s
        return self._calls.new_retry_state(_OPERATION, Idempotency.READ_ONLY, timeout_s)

    async def _handle_read_error(self, attempts: RetryState, error: QuiesceError) -> QuiesceError:
        """Return the error to raise for a failed read. If the view was lost, store the cause in `end_error`."""
        # Raise StatementTimeout if the statement's own deadline stopped the read, because the node is not at fault.
        self._options.check_remaining_s()
        if isinstance(error, ViewClosed):
            self._missing_cause = self._missing_cause or await self._explain_missing_view(attempts, error)
            # A new view would be misrouted as well.
            if not isinstance(self._missing_cause, ViewMisrouted):
                self.end_error = self._missing_cause
            return self._missing_cause

        view_ended = error.retryable or is_outcome_ambiguous(error)
        attempts.routing_key = self._route.affinity.key
        try:
            self._calls.handle_failed_attempt(attempts, self._route.address, error, final=True)
        except QuiesceError as reason:
            error = reason
        if view_ended:
            self.end_error = error
        return error

    async def _explain_missing_view(self, attempts: RetryState, refusal: ViewClosed) -> QuiesceError:
        """Find out why the node that got a read does not have the view, and close the view.

        If the view's node has closed it or has failed, the OpenView stream ended before the read was refused, and
        raises the cause. So if the stream outlasts a further round trip, the view is intact and the read reached
        another node. The probes that make this round trip also show whether their routing key has any effect.
        """
        address = self._route.address
        probe_timeout_s = self._calls.connections.compute_probe_timeout_s(address)
        timeout_s = max(0.0, min(probe_timeout_s, attempts.compute_remaining_s(clocks.monotonic())))
        stream_end = asyncio.create_task(self._wait_for_stream_end())
        probes = asyncio.create_task(self._probe_node_ids(timeout_s))
        try:
            await asyncio.wait([stream_end, probes], return_when=asyncio.FIRST_COMPLETED)
            if stream_end.done():
                return stream_end.result() or refusal
            node_ids = probes.result()
        finally:
            await cancel_tasks(stream_end, probes)

        if len(node_ids) > 1:
            return ViewMisrouted(address=address, nodes=", ".join(map(str, sorted(node_ids))))
        if node_ids:
            return ViewUnreachable(address=address, node_id=node_ids.pop())
        return refusal

    async def _wait_for_stream_end(self) -> QuiesceError | None:
        try:
            await anext(self._open_stream, None)
        except QuiesceError as error:
            return error
        return None

    async def _probe_node_ids(self, timeout_s: float) -> set[int]:
        """Send several probes on the route of the reads, and return the ids of the nodes that answer."""
        call = rpc.Node.GetStatus()
        statuses = await ask_all(
            range(PROBES_PER_PROXY), lambda _: self._send_unary(build_selector(call), call.request, timeout_s)
        )
        return {status.node_id for status in statuses.values() if not isinstance(status, QuiesceError)}
