"""Communication with the other nodes (peers). Runs on the event loop.

`Peers` maintains one outgoing `PeerLink` per peer, and opens and closes links as the membership changes. `PeerService`
handles incoming calls, and queues their Raft messages for the Raft thread. Each batch on a heartbeat connection
also carries the sender's clock and disk state. transport.py implements the wire protocol.
"""

import asyncio
import secrets
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Any, NamedTuple

import structlog

from quiesce.addresses import is_same_or_successor, to_client_address, to_internal_address
from quiesce.durations import LOCAL_POLL_S, NODE_STATUS_TIMEOUT_S, SLOW_POLL_S
from quiesce.errors import InvalidRequest, NodeRemoved, QuiesceError, WrongCluster
from quiesce.internal.v1.peer_pb2 import (
    GetAcknowledgedRequest,
    GetAcknowledgedResponse,
    MeetRequest,
    MeetResponse,
    Membership,
    PeerHello,
    RaftBatch,
    ReceivedState,
    ReplicaReport,
    StateChunk,
    StateInstalled,
    StateOffer,
)
from quiesce.tasks import cancel_tasks
from quiesce.v1.node_pb2 import StateTransferStatus
from quiesce_core.base.waiting import Notifier, subscribe
from quiesce_core.server.daemon_certificate import list_retired_node_ids
from quiesce_node.raft.checkpoint_receiver import CheckpointReceiver
from quiesce_node.raft.node import PeerMessages, RaftThread
from quiesce_node.raft.options import ConsensusOptions
from quiesce_node.raft.peer_link import PeerLink
from quiesce_node.raft.transport import IncomingCall, PeerHandlers, call_peer

_log = structlog.get_logger(__name__)
# The link to a removed node stays open for this long, because the queue may still contain the entry that removes it.
REMOVED_LINK_GRACE_S = 10.0
# Maximum number of links to nodes that are not known as members. The oldest is closed first.
_MAX_NON_MEMBERS = 8


class DiskState(NamedTuple):
    """The disk state and readiness that a node sends with its Raft messages. `RaftBatch` documents the fields."""

    disk_full: bool = False
    refuses_writes: bool = False
    dropped_databases: int = 0
    reserve_exhausted: bool = False
    change_log_limit: int = 0
    fsync_ms: int = 0
    disk_slow: bool = False
    not_ready: bool = False
    preparing_checkpoint: bool = False
    promotion_unchecked: bool = False
    holds_writes: bool = False


_get_disk_fields = attrgetter(*DiskState._fields)


class Peers:
    """The links to the other nodes, and the latest clock, disk and store reports received from them.

    Args:
        members: the address of each node, including this one. `update_membership` replaces these addresses, but
            this node keeps advertising its own address as given here.
        on_unreachable: called with a peer's id when messages to it may have been lost.
        on_refused: called with the id of a peer that reports that this node was removed.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        members: Mapping[int, str],
        options: ConsensusOptions,
        on_unreachable: Callable[[int], None],
        on_refused: Callable[[int], None],
        get_first_log_index: Callable[[], int] = lambda: 0,
        get_transfer_report: Callable[[], StateTransferStatus | None] = lambda: None,
    ) -> None:
        """Set up the tracking of the other nodes. `members` maps node ids to addresses, and all dicts use these ids.

        `on_unreachable` receives the id of a peer to which messages could not be sent. `on_refused` receives the id
        of a peer that reports that this node was removed from the cluster.
        """
        self._node_id = node_id
        self._members = dict(members)
        self._get_first_log_index = get_first_log_index
        self._get_transfer_report = get_transfer_report
        # Identifies this node at the start of each outgoing connection.
        self.hello = PeerHello(
            cluster_id=cluster_id,
            from_node_id=node_id,
            from_address=self._members.get(node_id, ""),
            level=options.level,
        )
        # The hello message of each peer that is currently connected to this node.
        self.callers: dict[int, PeerHello] = {}
        self._options = options
        self._on_unreachable = on_unreachable
        self._on_refused = on_refused
        # Notified when the membership changes, a peer connects, or a peer sends a report about its store.
        self.changed = Notifier()
        # Notified when a member reports a different disk state.
        self.disks_changed = Notifier()
        # What this node reports about its disk.
        self.disk_state = DiskState()
        # The same as an encoded RaftBatch. Decoding it for each heartbeat is faster than setting its fields.
        self._encoded_disk_state = b""
        # From the first message on, because a peer would otherwise take this node for checked. See `PromotionCheck`.
        self.report_disk_state(DiskState(promotion_unchecked=True, holds_writes=True))
        # What the members have reported about their disks.
        self._disk_states: dict[int, DiskState] = {}
        # What this node reports about its store.
        self.replica_report = ReplicaReport()
        # The latest store report from each peer.
        self.replica_reports: dict[int, ReplicaReport] = {}
        self._clocks = PeerClocks(options.monotonic)
        self._links: dict[int, PeerLink] = {}
        # Nodes that contacted this node and have a link, but are not known to be members. Oldest first.
        self._non_members: list[int] = []
        self._running = False
        self._tasks: set[asyncio.Task[None]] = set()
        # The kinds of queries to other members that are running.
        self._running_queries: set[object] = set()
        # Ids of removed members. They are never used again.
        self.removed: frozenset[int] = frozenset()
        # The removed members that have no successor. Their certificates are refused.
        self.retired: frozenset[int] = frozenset()
        # The voting members. All members count as voters until a membership is known.
        self.voters: frozenset[int] = frozenset(members)

    @property
    def members(self) -> Mapping[int, str]:
        """The address of each member with its internal port, including this node."""
        return self._members

    @property
    def addresses(self) -> Mapping[int, str]:
        """The client address of each member, including this node."""
        return {node: to_client_address(address) for node, address in self._members.items()}

    def start(self, thread: RaftThread) -> None:
        """Open the links, which carry the messages of `thread`."""
        self._running = True
        self._open_missing_links()
        self._spawn_task(self._repeat_heartbeats_during_large_writes(thread))

    async def stop(self) -> None:
        """Close all links."""
        self._running = False
        await cancel_tasks(*self._tasks)
        await asyncio.gather(*(link.stop() for link in self._links.values()))
        self._links.clear()

    def send(self, messages: Iterable[tuple[int, bytes]]) -> None:
        """Send Raft messages: (node, message). Messages to unknown nodes are dropped."""
        for node, message in messages:
            if (link := self._links.get(node)) is not None:
                link.enqueue(message)

    async def _repeat_heartbeats_during_large_writes(self, thread: RaftThread) -> None:
        """Stand in for the Raft thread, which sends nothing while it copies and syncs large entries.

        Raft tolerates duplicates. The repetitions end once the write is overdue, so a leader whose disk hangs is still
        replaced.
        """
        with subscribe(thread.large_write_started) as large_writes:
            while True:
                # There is no backoff, because the followers expect a heartbeat at this interval.
                await asyncio.sleep(self._options.heartbeat_ticks * self._options.tick_ms / 1000)
                if self._options.monotonic() < thread.busy_until_s:
                    for link in self._links.values():
                        link.repeat_heartbeat()
                else:
                    await large_writes.wait()

    def is_down(self, node: int) -> bool:
        """Return whether a peer has stopped running, as opposed to being unreachable for a moment."""
        return node in self._links and self._links[node].is_peer_down()

    def get_internal_address(self, node: int) -> str:
        """Return the internal address that the link to a node uses. Raises ConnectionError if there is no link."""
        if (link := self._links.get(node)) is None:
            raise ConnectionError(f"node {node} is not a member")
        return to_internal_address(link.address)

    def update_membership(self, membership: Membership) -> None:
        """Adopt an applied membership: connect to new and moved members, and disconnect from removed ones."""
        previous_members = self._members
        previously_removed = self.removed
        self._members = {node.node_id: node.address for node in membership.nodes}
        self.removed = frozenset(membership.removed)
        self.retired = list_retired_node_ids(self._members, self.removed, membership.replacements)
        self.voters = frozenset(node.node_id for node in membership.nodes if not node.learner)
        if self._members != previous_members:
            _log.info("members changed", members=self._members, removed=sorted(self.removed))
        self._non_members = [node for node in self._non_members if node not in self._members]
        for node, link in [*self._links.items()]:
            if node in self.removed - previously_removed:
                self._spawn_task(self._close_link_after_grace(node))
            elif self._members.get(node) not in (None, previous_members.get(node), link.address):
                # The member has moved to an address that the link is not using yet. The link is reopened below.
                self._close_link(node)
        self._open_missing_links()
        self.changed.notify()

    def report_disk_state(self, disk_state: DiskState) -> None:
        """Send this state with all further messages to the peers."""
        if disk_state != self.disk_state:
            self.disk_state = disk_state
            self._encoded_disk_state = RaftBatch(**disk_state._asdict()).SerializeToString()

    def report_replica(self, report: ReplicaReport) -> None:
        """Send a report to all peers, unless it equals the last one."""
        if report != self.replica_report:
            self.replica_report = report
            for link in self._links.values():
                link.send_replica_report(report)

    def get_voter_disk_states(self) -> dict[int, DiskState]:
        """Return the latest disk state reported by each of the other current voters."""
        return {node: state for node, state in self._disk_states.items() if node in self.voters}

    def find_unready_peers(self) -> set[int]:
        """Return the other members whose latest report says that they are not ready."""
        return {node for node, state in self._disk_states.items() if state.not_ready and node in self._members}

    def get_supported_levels(self) -> Mapping[int, int]:
        """Return the highest cluster level supported by this node and by each connected peer."""
        return {hello.from_node_id: hello.level for hello in (*self.callers.values(), self.hello)}

    def get_quorum_time_ms(self) -> int:
        """Return the latest time that the clocks of a majority of the voters have reached, or 0 if it is unknown."""
        return self._clocks.get_quorum_time_ms(self.voters, self._node_id, int(self._options.clock() * 1000))

    def record_contact(self, node: int, address: str, clock_ms: int = 0, disk_state: DiskState | None = None) -> None:
        """Record the address, clock and disk state that a peer sent. The peer must not be a removed member.

        This node's membership may be outdated. So a link is opened even to an unknown sender, and for a known member,
        `address` becomes the fallback in case the known address fails.
        """
        if node in self.voters:
            self._clocks.record_peer_time(node, clock_ms)
        if disk_state is not None and node in self._members and disk_state != self._disk_states.get(node):
            self._disk_states[node] = disk_state
            self.disks_changed.notify()
        if not address or node == self._node_id:
            return
        link = self._links.get(node)
        if link is None:
            self._non_members.append(node)
            if len(self._non_members) > _MAX_NON_MEMBERS:
                self._close_link(self._non_members.pop(0))
            self._open_link(node, address)
        elif address not in (link.address, link.alternative_address):
            link.alternative_address = address

    def probe_all(self) -> None:
        """Send a batch to every peer now. It carries this node's reports, and is refused if this node was removed."""
        for link in self._links.values():
            link.send_probe()

    def query_acknowledged_index(self, leader: int, on_response: Callable[[GetAcknowledgedResponse], None]) -> None:
        """Ask a leader what this node has acknowledged, and what the leader has committed.

        The leader is called at its address in the membership. A failed query is not retried, because the leader will
        repeat its claim and trigger a new one. Only one query runs at a time.
        """
        self._start_query(self._fetch_acknowledged_index, leader, on_response)

    def query_successor(self, node: int) -> None:
        """Ask a member whether `node` has joined. If so, accept the certificate of the node that it has replaced.

        A removed node can get a successor while this node is down. If that successor then leads, this node could not
        learn of it from the log.
        """
        self._start_query(self._fetch_successor, node)

    def _start_query(self, query: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> None:
        if self._running and query not in self._running_queries:
            self._running_queries.add(query)
            self._spawn_task(query(*arguments)).add_done_callback(lambda _: self._running_queries.discard(query))

    async def _fetch_successor(self, node: int) -> None:
        """Failures are ignored, because the node calls again. The final pause limits the rate of queries."""
        with suppress(QuiesceError):
            response = await self._ask_any_member()
            if response is not None and node in response.member_ids and node not in self.removed:
                self.retired = frozenset(old for old in self.retired if not is_same_or_successor(node, old))
        await asyncio.sleep(SLOW_POLL_S)

    async def _fetch_acknowledged_index(
        self, leader: int, on_response: Callable[[GetAcknowledgedResponse], None]
    ) -> None:
        """Ask `leader` to confirm a message that contradicts this node's log.

        Failures are only logged. The final pause limits the rate of queries.
        """
        try:
            if leader in self._members:
                response = await self._call_get_acknowledged(leader)
                _log.warning(
                    "asked the leader which entries this node acknowledged",
                    leader=leader,
                    term=response.term,
                    index=response.index,
                )
                on_response(response)
            else:
                _log.warning(
                    "a node that is not a member claims to be the leader, and contradicts this log", node=leader
                )
                # The leader may have joined while this node was down. Any member knows what the cluster has committed.
                if (members_response := await self._ask_any_member()) is not None:
                    on_response(GetAcknowledgedResponse(history=members_response.history))
        except QuiesceError as error:
            _log.warning(
                "the leader contradicts this log, but could not be asked to confirm it", leader=leader, error=str(error)
            )
        await asyncio.sleep(SLOW_POLL_S)

    async def _ask_any_member(self) -> GetAcknowledgedResponse | None:
        """Query a random other member, if there is one."""
        others = [node for node in self._members if node != self._node_id]
        return await self._call_get_acknowledged(secrets.choice(others)) if others else None

    async def _call_get_acknowledged(self, member: int) -> GetAcknowledgedResponse:
        return await call_peer(
            member,
            to_internal_address(self._members[member]),
            PeerHello.METHOD_GET_ACKNOWLEDGED,
            self.hello,
            GetAcknowledgedRequest(),
            GetAcknowledgedResponse,
            timeout_s=NODE_STATUS_TIMEOUT_S,
        )

    def _open_missing_links(self) -> None:
        if self._running:
            for node, address in self._members.items():
                if node != self._node_id and node not in self._links:
                    self._open_link(node, address)

    def _open_link(self, node: int, address: str) -> None:
        link = PeerLink(
            hello=self.hello,
            peer_id=node,
            address=address,
            options=self._options,
            build_batch=self._build_batch,
            on_unreachable=self._on_unreachable,
            on_refused=self._on_refused,
        )
        self._links[node] = link
        link.send_replica_report(self.replica_report)
        link.start()

    def _build_batch(self) -> RaftBatch:
        """Return a batch without messages, which contains what this node currently reports about itself."""
        batch = RaftBatch.FromString(self._encoded_disk_state)
        batch.clock_ms = int(self._options.clock() * 1000)
        batch.first_log_index = self._get_first_log_index()
        if (transfer := self._get_transfer_report()) is not None:
            batch.incoming_transfer.CopyFrom(transfer)
        return batch

    def _close_link(self, node: int) -> None:
        if (link := self._links.pop(node, None)) is not None:
            self._spawn_task(link.stop())

    async def _close_link_after_grace(self, node: int) -> None:
        await asyncio.sleep(REMOVED_LINK_GRACE_S)
        if (link := self._links.pop(node, None)) is not None:
            await link.stop()

    def _spawn_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


class PeerClocks:
    """The clocks of the peers, as reported in their messages.

    A delayed message makes the sender's clock appear to be behind, never ahead.

    Args:
        monotonic: the local monotonic clock, in seconds.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        # How many milliseconds each peer's clock is ahead of the local monotonic clock.
        self._offsets_ms: dict[int, int] = {}

    def record_peer_time(self, node_id: int, clock_ms: int) -> None:
        """Record the time at which a peer sent a message. A `clock_ms` of 0 means that it was not reported."""
        if clock_ms:
            self._offsets_ms[node_id] = clock_ms - int(self._monotonic() * 1000)

    def get_quorum_time_ms(self, voters: Collection[int], own_id: int, own_ms: int) -> int:
        """Return the latest time that the clocks of a majority of `voters` have reached, or 0 if too few are known."""
        now_ms = int(self._monotonic() * 1000)
        times_ms = []
        for node in voters:
            if node == own_id:
                times_ms.append(own_ms)
            elif node in self._offsets_ms:
                times_ms.append(now_ms + self._offsets_ms[node])
        majority = len(voters) // 2 + 1
        if len(times_ms) < majority:
            return 0
        latest_first = sorted(times_ms, reverse=True)
        return max(0, latest_first[majority - 1])


class PeerService:
    """Handles calls from other nodes, and passes their messages and checkpoints to the Raft node."""

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        cluster_name: str,
        peers: Peers,
        thread: RaftThread,
        checkpoints: CheckpointReceiver,
        options: ConsensusOptions,
        describe_acknowledged: Callable[[int], GetAcknowledgedResponse],
        on_replica_report: Callable[[int, ReplicaReport], None],
        on_transfer_report: Callable[[int, StateTransferStatus | None], None],
    ) -> None:
        """Set up the handlers for incoming calls from other nodes.

        Each callback takes a node id. `describe_acknowledged` answers that node's query about its log.
        """
        self._on_replica_report = on_replica_report
        self._on_transfer_report = on_transfer_report
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._cluster_name = cluster_name
        self._peers = peers
        self._thread = thread
        self.checkpoints = checkpoints
        self._options = options
        self._describe_acknowledged = describe_acknowledged
        # The total size of the messages queued in the Raft thread's inbox since startup.
        self._received_bytes = 0
        self.handlers: PeerHandlers = {
            PeerHello.METHOD_SEND_MESSAGES: self._receive_messages,
            PeerHello.METHOD_SEND_APPENDS: self._receive_appends,
            PeerHello.METHOD_OFFER_STATE: self._receive_offer,
            PeerHello.METHOD_TRANSFER_STATE: self._receive_checkpoint,
            PeerHello.METHOD_MEET: self._handle_bootstrap_request,
            PeerHello.METHOD_GET_ACKNOWLEDGED: self._handle_acknowledged_query,
        }

    async def _receive_messages(self, call: IncomingCall) -> None:
        """Queue the messages of a heartbeat connection for the Raft thread, until the peer closes it (EOFError).

        The clock, disk state and store report in each batch are recorded too.
        """
        caller = call.caller
        # Appends stop at half of this size, so only a Raft thread that hangs can stop the heartbeats.
        max_bytes = 2 * self._options.peer_inbox_bytes
        sender = caller.from_node_id
        address = caller.from_address
        self._check_caller(call)
        self._peers.callers[sender] = caller
        self._peers.changed.notify()
        try:
            while True:
                batch = await call.read_request(RaftBatch)
                # The sender may have been removed since its last message.
                self._check_caller(call)
                disk_state = DiskState._make(_get_disk_fields(batch))
                self._peers.record_contact(sender, address, batch.clock_ms, disk_state)
                if batch.HasField("replica"):
                    self._peers.replica_reports[sender] = batch.replica
                    self._peers.changed.notify()
                    self._on_replica_report(sender, batch.replica)
                transfer = batch.incoming_transfer if batch.HasField("incoming_transfer") else None
                self._on_transfer_report(sender, transfer)

                messages = list(batch.messages)
                event = PeerMessages(sender, messages, sum(map(len, messages)), batch.first_log_index)
                await self._queue_messages(event, max_bytes)
        finally:
            # The peer may have reconnected already.
            if self._peers.callers.get(sender) is caller:
                del self._peers.callers[sender]

    async def _receive_appends(self, call: IncomingCall) -> None:
        """Queue the messages of an append connection for the Raft thread, until the peer closes it (EOFError)."""
        self._check_caller(call)
        while True:
            messages = list((await call.read_request(RaftBatch)).messages)
            # The sender may have been removed since its last message.
            self._check_caller(call)
            event = PeerMessages(call.caller.from_node_id, messages, sum(map(len, messages)))
            await self._queue_messages(event, self._options.peer_inbox_bytes)

    async def _queue_messages(self, event: PeerMessages, max_bytes: int) -> None:
        """Put messages into the Raft thread's inbox. Wait while it exceeds `max_bytes`, which slows the sender down."""
        self._received_bytes += event.size
        self._thread.inbox.put(event)
        while self._received_bytes - self._thread.peer_bytes_dequeued > max_bytes:  # noqa: ASYNC110
            # Poll, because the limit is rarely reached: a notification from the Raft thread would cost more.
            await asyncio.sleep(LOCAL_POLL_S)

    async def _receive_offer(self, call: IncomingCall) -> ReceivedState:
        """Return the parts of the offered checkpoint that this node has already received."""
        self._check_caller(call)
        return await self.checkpoints.accept_offer(call.caller.from_node_id, await call.read_request(StateOffer))

    async def _receive_checkpoint(self, call: IncomingCall) -> StateInstalled:
        """Receive a checkpoint, and respond once it is installed."""
        self._check_caller(call)
        return await self.checkpoints.receive(call.caller.from_node_id, call.read_requests(StateChunk))

    async def _handle_bootstrap_request(self, call: IncomingCall) -> MeetResponse:
        """Tell a bootstrapping node that this node has finished bootstrapping and is running Raft.

        This node may already rely on a vote or an acknowledgement from the caller.
        """
        await call.read_request(MeetRequest)
        if call.caller.cluster_id not in (self._cluster_name, self._cluster_id):
            raise WrongCluster(actual=self._cluster_name, expected=call.caller.cluster_id)
        return MeetResponse(has_met_all=True, cluster_id=self._cluster_id)

    async def _handle_acknowledged_query(self, call: IncomingCall) -> GetAcknowledgedResponse:
        """Return which entries the calling node has acknowledged to this leader."""
        self._check_caller(call)
        await call.read_request(GetAcknowledgedRequest)
        response = self._describe_acknowledged(call.caller.from_node_id)
        response.member_ids.extend(self._peers.members)
        return response

    def _check_caller(self, call: IncomingCall) -> None:
        caller = call.caller
        sender = caller.from_node_id
        if caller.cluster_id != self._cluster_id:
            raise WrongCluster(actual=self._cluster_id, expected=caller.cluster_id)
        if sender in (0, self._node_id):
            raise InvalidRequest(detail=f"node {sender} is not a peer of node {self._node_id}")
        # Unknown senders are accepted: this node may not have applied their addition yet.
        if sender in self._peers.removed:
            raise NodeRemoved(node_id=sender, cluster_id=caller.cluster_id)
        # Otherwise, the key of a removed node could still send messages under the id of a successor.
        if (owner_id := call.certificate_owner_id) in self._peers.retired:
            self._peers.query_successor(sender)
            raise call.build_refusal_error(f"the certificate belongs to node {owner_id}, which was removed")
