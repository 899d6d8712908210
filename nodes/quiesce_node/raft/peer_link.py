"""The two connections on which a node sends Raft messages to one peer. Runs on the event loop.

The append connection carries log entries. The heartbeat connection carries all other messages, and this node's reports
about itself, so that none of them waits behind a large entry. See section 1 of decision 0204.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import NoReturn

import structlog

from quiesce.addresses import to_internal_address
from quiesce.durations import FAST_POLL_S, POLL_S, SLOW_POLL_S, WARNING_INTERVAL_S, choose_pause_s
from quiesce.errors import NodeRemoved, QuiesceError
from quiesce.internal.v1.peer_pb2 import PeerHello, RaftBatch, ReplicaReport
from quiesce.limits import MEBIBYTE, PEER_DOWN_S
from quiesce.tasks import cancel_tasks
from quiesce_node.raft.node import APPEND_MESSAGE
from quiesce_node.raft.options import ConsensusOptions
from quiesce_node.raft.transport import PeerCall, open_peer_call

# The longest pause between two attempts to connect. It is the same in version 0.7.0.
MAX_RECONNECT_PAUSE_S = FAST_POLL_S + SLOW_POLL_S
_log = structlog.get_logger(__name__)
_BATCH_BYTES = MEBIBYTE
# A larger message contains log entries, whatever its type.
_MAX_SMALL_MESSAGE_BYTES = 4 << 10
# The first bytes of an encoded eraftpb.Message of type MsgHeartbeat, and of type MsgHeartbeatResponse.
_HEARTBEAT_MESSAGES = (b"\x08\x08", b"\x08\x09")


def needs_append_connection(message: bytes) -> bool:
    """Return whether an encoded Raft message travels on the append connection.

    An empty append does too, because a follower would reject it if it overtook the entries before it.
    """
    return message.startswith(APPEND_MESSAGE) or len(message) > _MAX_SMALL_MESSAGE_BYTES


class PeerLink:
    """The queues and connections for the messages to one peer.

    Raft retransmits lost messages, so messages for an unreachable peer are dropped.

    Args:
        hello: identifies this node to the peer.
        address: the peer's address, as listed in the membership.
        build_batch: returns a batch without messages, which contains what this node currently reports about itself.
        on_unreachable: called with `peer_id` when appends may have been lost.
        on_refused: called with `peer_id` when the peer responds that this node was removed from the cluster.
    """

    def __init__(
        self,
        *,
        hello: PeerHello,
        peer_id: int,
        address: str,
        options: ConsensusOptions,
        build_batch: Callable[[], RaftBatch],
        on_unreachable: Callable[[int], None],
        on_refused: Callable[[int], None],
    ) -> None:
        self._hello = hello
        self.peer_id = peer_id
        self.address = address
        # The address that the peer reports. After each failure the link switches between the two addresses.
        self.alternative_address = address
        self._silence_s = options.peer_silence_s
        self._build_batch = build_batch
        self._on_unreachable = on_unreachable
        self._on_refused = on_refused
        self._replica_report = ReplicaReport()
        self._is_report_pending = False
        self._heartbeats = _Outbox(options.peer_outbox_bytes)
        self._appends = _Outbox(options.peer_outbox_bytes)
        self._task: asyncio.Task[None] | None = None
        self._clock = asyncio.get_running_loop().time
        # The latest heartbeat or heartbeat response, and when it was queued.
        self._last_heartbeat = b""
        self._last_heartbeat_at = -math.inf
        # The open heartbeat connection, and when the peer last sent a keepalive on an earlier one.
        self._call: PeerCall | None = None
        self._answered_at = self._clock()
        # Whether the peer's host has rejected the latest attempt to connect.
        self._was_rejected = False

    def start(self) -> None:
        """Start sending."""
        self._task = asyncio.create_task(self._maintain_heartbeat_connection(), name=f"raft-to-{self.peer_id}")

    async def stop(self) -> None:
        """Stop sending, and close the connections."""
        await cancel_tasks(self._task)

    def enqueue(self, message: bytes) -> None:
        """Queue a message, or drop it if its queue is full. The leader notices a gap at its next append."""
        outbox = self._appends if needs_append_connection(message) else self._heartbeats
        outbox.put(message)
        if message.startswith(_HEARTBEAT_MESSAGES):
            self._last_heartbeat = message
            self._last_heartbeat_at = self._clock()

    def repeat_heartbeat(self) -> None:
        """Send the latest heartbeat or heartbeat response again, unless it is from an earlier role of this node."""
        if self._clock() - self._last_heartbeat_at < self._silence_s:
            self._heartbeats.put(self._last_heartbeat)

    def is_peer_down(self) -> bool:
        """Return whether the peer's host rejects connections, or the peer has been silent for `PEER_DOWN_S`.

        A shorter silence proves nothing, because the network may only be interrupted.
        """
        if self._call is not None and self._call.answered_at is not None:
            return False
        return self._was_rejected or self._clock() - self._answered_at >= PEER_DOWN_S

    def send_probe(self) -> None:
        """Send a batch even if it is empty, so that the peer can respond if this node was removed."""
        self._heartbeats.request_batch()

    def send_replica_report(self, report: ReplicaReport) -> None:
        """Send a report now, and again on each new connection. An empty report is not sent."""
        self._replica_report = report
        if report.health:
            self._is_report_pending = True
            self.send_probe()

    async def _maintain_heartbeat_connection(self) -> NoReturn:
        """Keep the heartbeat connection open, alternating between the peer's two known addresses after failures.

        The append connection exists only while this one does. So it uses the address that works, and after a partition
        it does not wait for a retransmission timer of TCP that has grown to many seconds.
        """
        backoff = _Backoff(self.peer_id, "a node cannot be reached at its internal port")
        while True:
            started_at = self._clock()
            try:
                async with self._connect(PeerHello.METHOD_SEND_MESSAGES) as call:
                    self._call = call
                    backoff.record_connection()
                    # Repeat this node's store health report, because the peer may have restarted or missed it.
                    self.send_replica_report(self._replica_report)
                    appends = asyncio.create_task(self._maintain_append_connection())
                    try:
                        await self._send_batches(call, self._heartbeats, self._build_heartbeat_batch)
                    finally:
                        await cancel_tasks(appends)
            except Exception as error:  # noqa: BLE001 - if this task died, the peer would be cut off forever
                backoff.record_failure(error)
                self._record_end_of_attempt(error, started_at)
                if isinstance(error, NodeRemoved) and error.fields["node_id"] == str(self._hello.from_node_id):
                    self._on_refused(self.peer_id)
            self._heartbeats.clear()
            self._drop_appends()
            # A peer that restarts without its data listens only briefly (sole_member.py), so call it several times.
            await backoff.sleep(POLL_S if self._was_rejected else SLOW_POLL_S)
            self.address, self.alternative_address = self.alternative_address, self.address

    def _record_end_of_attempt(self, error: Exception, started_at: float) -> None:
        """Record what a failed heartbeat connection shows about the peer."""
        answered_at = None if self._call is None else self._call.answered_at
        if answered_at is not None:
            self._answered_at = answered_at
            self._was_rejected = False
        elif self._call is not None:
            # Unless the call has timed out, it was closed or refused, for example by a node that has lost its data.
            self._was_rejected = self._clock() - started_at < self._silence_s
        else:
            # A timeout, a missing route or an unknown name says nothing about the host.
            self._was_rejected = isinstance(error.__cause__, ConnectionError)
        self._call = None

    async def _maintain_append_connection(self) -> NoReturn:
        """Keep the append connection open. It can fail alone, for example if the network drops large packets."""
        backoff = _Backoff(self.peer_id, "heartbeats reach a node, but log entries do not")
        while True:
            try:
                async with self._connect(PeerHello.METHOD_SEND_APPENDS) as call:
                    backoff.record_connection()
                    await self._send_batches(call, self._appends, RaftBatch)
            except Exception as error:  # noqa: BLE001 - if this task died, the peer would get no more entries
                backoff.record_failure(error)
            self._drop_appends()
            await backoff.sleep()

    def _connect(self, method: PeerHello.Method.ValueType) -> AbstractAsyncContextManager[PeerCall]:
        address = to_internal_address(self.address)
        return open_peer_call(self.peer_id, address, method, self._hello, silence_s=self._silence_s)

    async def _send_batches(self, call: PeerCall, outbox: _Outbox, build_batch: Callable[[], RaftBatch]) -> NoReturn:
        """Send the messages of `outbox` until the connection fails, and raise the reason."""
        # If the connection has ended, the next `send` raises the reason.
        call.ended.add_done_callback(lambda _: outbox.request_batch())
        while True:
            await outbox.has_work.wait()
            batch = build_batch()
            batch.messages.extend(outbox.take_messages())
            await call.send(batch, timeout_s=self._silence_s)

    def _build_heartbeat_batch(self) -> RaftBatch:
        batch = self._build_batch()
        if self._is_report_pending:
            self._is_report_pending = False
            batch.replica.CopyFrom(self._replica_report)
        return batch

    def _drop_appends(self) -> None:
        self._appends.clear()
        self._on_unreachable(self.peer_id)


class _Outbox:
    """The messages that wait for one connection, up to `max_bytes`. A single message may be larger."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._messages: deque[bytes] = deque()
        self._bytes = 0
        # Set while a batch should be sent.
        self.has_work = asyncio.Event()

    def put(self, message: bytes) -> None:
        if self._bytes + len(message) <= self._max_bytes or not self._messages:
            self._bytes += len(message)
            self._messages.append(message)
            self.has_work.set()

    def request_batch(self) -> None:
        """Have a batch sent even if no message is waiting."""
        self.has_work.set()

    def take_messages(self) -> list[bytes]:
        """Remove and return up to `_BATCH_BYTES` of messages. A larger message is returned alone."""
        messages: list[bytes] = []
        size = 0
        while self._messages and (not messages or size + len(self._messages[0]) <= _BATCH_BYTES):
            messages.append(self._messages.popleft())
            size += len(messages[-1])
        self._bytes -= size
        if not self._messages:
            self.has_work.clear()
        return messages

    def clear(self) -> None:
        self._messages.clear()
        self._bytes = 0


class _Backoff:
    """Paces the attempts to open one connection, and logs `warning` once during a long outage."""

    def __init__(self, peer_id: int, warning: str) -> None:
        self._peer_id = peer_id
        self._warning = warning
        self._clock = asyncio.get_running_loop().time
        self._pauses = 0
        self._connected_at: float | None = None
        self._healthy_at = self._clock()
        self._has_warned = False

    def record_connection(self) -> None:
        self._connected_at = self._clock()
        self._pauses = 0

    def record_failure(self, error: Exception) -> None:
        if not isinstance(error, QuiesceError):
            _log.exception("sending to a node failed unexpectedly", peer=self._peer_id)
        _log.debug("peer lost", peer=self._peer_id, error=str(error))
        now = self._clock()
        # A connection that failed soon does not end an outage.
        if self._connected_at is not None and now - self._connected_at > WARNING_INTERVAL_S:
            self._healthy_at = now
            self._has_warned = False
        elif now - self._healthy_at > WARNING_INTERVAL_S and not self._has_warned:
            self._has_warned = True
            _log.warning(self._warning, peer=self._peer_id, error=str(error))
        self._connected_at = None

    async def sleep(self, max_pause_s: float = SLOW_POLL_S) -> None:
        # A peer may accept a connection and then refuse it, so the pauses have a minimum.
        await asyncio.sleep(FAST_POLL_S + choose_pause_s(self._pauses, max_pause_s))
        self._pauses += 1
