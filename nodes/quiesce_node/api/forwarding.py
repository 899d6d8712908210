"""Forwards calls to the leader, so that a client needs the address of only one node.

The rules are those of `quiesce_core.server.forwarding`. A handler that needs the leader raises NotLeader or NoLeader,
which both guarantee that it has changed nothing. It must do so before it modifies its request, does expensive work, or
rejects the request because of state that only the leader is sure to have.

The only stream that needs the leader is `Combine`. Its writes are forwarded by batching.py, and its reads stay here.

A call about a particular node names that node in its metadata, and is relayed to it by the same rules.
"""

import asyncio
import math
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any

from google.protobuf.message import Message

from quiesce.client.connections import NODE_ID_KEY, Connection
from quiesce.client.retries import LOST_ATTEMPT, describe_failure, is_outcome_ambiguous
from quiesce.durations import FAST_POLL_S
from quiesce.errors import (
    DeadlineExceeded,
    InvalidRequest,
    LeaderUnreachable,
    NodeUnreachable,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    QuiesceError,
    Unavailable,
    UnknownNode,
    WrongCluster,
    WrongNode,
    wrap_errors_after_change,
)
from quiesce.limits import CONNECTION_CALLS
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials, Metadata
from quiesce.rpc.leader_hints import LEADER_KEY, REQUIRE_LEADER_KEY
from quiesce.rpc.method import Idempotency, RpcCall, RpcMethod
from quiesce.v1.records_pb2 import CombineRequest, CombineResponse, WriteRequest
from quiesce_core.server.calls import Context, get_header, get_remaining_timeout_s
from quiesce_core.server.forwarding import (
    LeaderConnections,
    build_forwarded_call,
    build_unsent_error,
    find_public_method,
    is_forwarded,
)
from quiesce_core.server.measurements import IS_CLIENT_CALL
from quiesce_core.server.shares import PRINCIPAL
from quiesce_node.serving.calls import ClientCalls

Handler = Callable[[Any, Context], Any]

# The methods whose effect or response depends on the node that receives them.
_NODE_METHODS = (
    rpc.Node.GetStatus,
    rpc.Node.GetRequestRate,
    rpc.Node.ReleaseSpace,
    rpc.Node.ResolveTie,
    rpc.Audit.List,
)


class NodeForwarder:
    """Sends the calls that need the leader there, and waits for an election if necessary.

    Args:
        calls: provides the cluster id, and tells whether this node is stopping.
        credentials: the daemon's credentials. Only the certificate authority is used, never the token.
        node_id: identifies this node in errors.
        find_leader: returns the client address of the leader, which may be this node, or "" if none is known.
        get_addresses: returns the client address of each member, by node id.
        election_timeout_s: a leader that is silent for this long is considered dead, as it is by Raft.
    """

    def __init__(
        self,
        calls: ClientCalls,
        credentials: Credentials,
        *,
        node_id: int,
        find_leader: Callable[[], str],
        get_addresses: Callable[[], Mapping[int, str]],
        election_timeout_s: float,
    ) -> None:
        self._calls = calls
        self._node_id = node_id
        self._find_leader = find_leader
        self._get_addresses = get_addresses
        self._connections = LeaderConnections(credentials, election_timeout_s, cluster_id=calls.cluster_id)
        # All callers share one connection to the leader. If one of them could fill it, gRPC would queue the others.
        self._slots = calls.create_pool("forwarded_calls", CONNECTION_CALLS)

    async def close(self) -> None:
        """Close the connections to other nodes."""
        await self._connections.close()

    def wrap_handler(self, path: str, handler: Handler) -> Handler:
        """Add forwarding to a handler. `path` has the form `/package.Service/Method`."""
        method = find_public_method(path)
        if method is None or method.is_stream:
            return handler
        if method in _NODE_METHODS:
            return self._wrap_with_relay(method, handler)
        # A read that raises NoLeader has already waited for one, or has reached a node that is cut off.
        refusals = (NotLeader,) if method.idempotency is Idempotency.READ_ONLY else (NotLeader, NoLeader)

        async def answer_or_forward(request: Any, context: Context) -> Any:
            try:
                return await handler(request, context)
            except refusals as refusal:
                if not should_forward(refusal, context):
                    raise
            # The leader measures this call. It would otherwise count twice in the cluster's request rate.
            IS_CLIENT_CALL.set(False)
            return await self.forward(method.with_request(request), context)

        return answer_or_forward

    def _wrap_with_relay(self, method: RpcMethod[..., Any, Any], handler: Handler) -> Handler:
        async def answer_or_relay(request: Any, context: Context) -> Any:
            named_id = get_header(context, NODE_ID_KEY)
            if named_id is None or named_id == str(self._node_id):
                return await handler(request, context)
            self._calls.check_cluster_id(context)
            if not re.fullmatch(r"[1-9][0-9]{0,19}", named_id):
                raise InvalidRequest(detail=f"the metadata `{NODE_ID_KEY}` must be a node id, such as 2")
            if is_forwarded(context):
                own_address = self._get_addresses().get(self._node_id, "this address")
                raise WrongNode(expected=named_id, actual=self._node_id, address=own_address)
            return await self._relay(method.with_request(request), context, int(named_id))

        return answer_or_relay

    async def _relay[ResponseT: Message](self, call: RpcCall[ResponseT], context: Context, node_id: int) -> ResponseT:
        """Send a call once to another node on behalf of the current caller, and return the response.

        Raises:
            UnknownNode: this node knows no such member.
            NodeUnreachable: the node did not answer, and the call has changed nothing.
            OutcomeUnknown: the node did not answer, but may have received the call.
            QuiesceError: the node's own error, or the caller has used up its share.
        """
        addresses = self._get_addresses()
        if node_id not in addresses:
            raise UnknownNode(node_id=node_id, known=", ".join(map(str, sorted(addresses))))
        address = addresses[node_id]
        call = build_forwarded_call(call, context, self._connections.credentials)
        call = replace(call, metadata=(*call.metadata, (NODE_ID_KEY, str(node_id))))

        with await self._slots.wait_and_acquire(PRINCIPAL.get(), get_remaining_timeout_s(context)):
            timeout_s = get_remaining_timeout_s(context)
            try:
                return await self._connections.call(address, call, timeout_s)
            except WrongCluster:
                detail = "a node of another cluster has this address"
            except WrongNode as error:
                detail = f"node {error.fields['actual']} has this address"
            except (Unavailable, DeadlineExceeded) as error:
                detail = describe_failure(error)
                if call.idempotency is not Idempotency.READ_ONLY and is_outcome_ambiguous(error):
                    raise OutcomeUnknown(detail=f"node {node_id} at {address} did not answer: {detail}") from None
        raise NodeUnreachable(
            node_id=node_id, addresses=address, relay_id=self._node_id, detail=detail, seconds=f"{timeout_s:g}"
        )

    async def forward[ResponseT: Message](self, call: RpcCall[ResponseT], context: Context) -> ResponseT:
        """Send a call to the leader on behalf of the current caller, and return the response.

        If this node wins the election that the call is waiting for, it sends the call to itself. The caller's token is
        then checked again, and no handler has to be able to start over.

        Raises:
            NoLeader, NotLeader, LeaderUnreachable: no leader has accepted the call in time, so it was not applied.
            OutcomeUnknown: a leader that may have received the call has failed.
            QuiesceError: the leader's own error, or the caller has used up its share.
        """
        # The leader sees only this node's cluster id.
        self._calls.check_cluster_id(context)
        call = build_forwarded_call(call, context, self._connections.credentials)
        if isinstance(call.request, WriteRequest) and call.request.session_id:
            call.idempotency = Idempotency.IDEMPOTENT
        wait_s = get_remaining_timeout_s(context)
        wait_until_s = asyncio.get_running_loop().time() + wait_s
        with await self._slots.wait_and_acquire(PRINCIPAL.get(), wait_s):
            return await self._send_with_retries(call, context, wait_until_s)

    async def _send_with_retries[ResponseT: Message](
        self, call: RpcCall[ResponseT], context: Context, wait_until_s: float
    ) -> ResponseT:
        """Send a call until a leader answers it, as long as that is safe and `wait_until_s` has not passed."""
        # Set once an attempt that may have taken effect has been lost.
        lost_attempt: OutcomeUnknown | None = None
        while True:
            address = self._find_leader()
            try:
                return await self._attempt(call, context, address, wait_until_s)
            except (NotLeader, NoLeader) as error:
                refusal: QuiesceError = error
            except Unavailable as error:
                detail = error.fields["detail"]
                refusal = LeaderUnreachable(node_id=self._node_id, leader_address=address, detail=detail)
                if not error.never_sent and call.idempotency is not Idempotency.READ_ONLY:
                    lost_attempt = OutcomeUnknown(detail=f"the leader at {address} failed: {detail}")
            except QuiesceError:
                with wrap_errors_after_change(LOST_ATTEMPT, has_changed=lost_attempt is not None):
                    raise

            is_safe = lost_attempt is None or call.idempotency is Idempotency.IDEMPOTENT
            has_time = asyncio.get_running_loop().time() + FAST_POLL_S < wait_until_s
            if not (is_safe and has_time and _wants_to_wait(context)) or self._calls.gate.stopping:
                raise lost_attempt or refusal
            # There is no backoff, because a client is waiting, and looking up the leader costs nothing.
            await asyncio.sleep(FAST_POLL_S)

    async def _attempt[ResponseT: Message](
        self, call: RpcCall[ResponseT], context: Context, address: str, wait_until_s: float
    ) -> ResponseT:
        """Send a call once. Raises the leader's error, Unavailable if it fails, or NoLeader if `address` is empty."""
        if not address:
            raise NoLeader

        def is_replaced() -> bool:
            return self._find_leader() != address

        # A call that is still waiting for its connection cannot be told from one that was sent.
        if call.idempotency is Idempotency.NOT_IDEMPOTENT or not self._connections.find_ready_connection(address):
            timeout_s = wait_until_s - asyncio.get_running_loop().time()
            await self._connections.check_leader_responds(address, timeout_s, is_replaced)

        context.set_trailing_metadata(((LEADER_KEY, address),))
        response = self._send(call, address, get_remaining_timeout_s(context))
        # A former leader may have committed the call before its handover, and can take long to apply it.
        return await self._connections.wait_for_response(response, address, is_replaced, grace_s=math.inf)

    async def _send[ResponseT: Message](self, call: RpcCall[ResponseT], address: str, timeout_s: float) -> ResponseT:
        def select_method(connection: Connection) -> Any:
            method = call.method.bind(connection.channel)
            return _collect_parts(method) if isinstance(call.request, CombineRequest) else method

        try:
            response: ResponseT = await self._connections.send_unary(
                self._connections.get_connection(address),
                select_method,
                call.request,
                call.method.operation,
                timeout_s,
                metadata=call.metadata,
            )
        except WrongCluster:
            # Passing this on would tell the caller that this node belongs to another cluster.
            raise build_unsent_error(address, "a node of another cluster has this address") from None
        return response


def admit_for_forwarding(admit: Callable[[Context], None], context: Context) -> None:
    """Run a check that precedes the reading of a request, but let a call pass if its request has to be forwarded."""
    try:
        admit(context)
    except (NotLeader, NoLeader) as refusal:
        if not should_forward(refusal, context):
            raise


def should_forward(refusal: QuiesceError, context: Context) -> bool:
    """Return whether a call that has failed with NotLeader or NoLeader should be passed to `NodeForwarder.forward`."""
    return not is_forwarded(context) and (isinstance(refusal, NotLeader) or _wants_to_wait(context))


def _wants_to_wait(context: Context) -> bool:
    """Return whether the caller relies on this node to wait for a leader, instead of trying other nodes itself."""
    return get_header(context, REQUIRE_LEADER_KEY) is None


def _collect_parts(combine: Any) -> Callable[..., Awaitable[CombineResponse]]:
    """Make `Records.Combine` behave like a unary method, which returns all parts in one response."""

    async def call_combine(request: CombineRequest, *, timeout: float, metadata: Metadata) -> CombineResponse:
        merged = CombineResponse()
        async for response in combine(request, timeout=timeout, metadata=metadata):
            merged.MergeFrom(response)
        # A node that has stopped leading refuses each part instead of the call.
        refused_parts = [part for part in merged.parts if part.error.reason in (NotLeader.reason, NoLeader.reason)]
        if len(refused_parts) == len(request.parts):
            raise NoLeader
        return merged

    return call_combine
