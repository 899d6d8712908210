"""The consensus of a node, as the rest of the daemon uses it. Runs on the event loop.

The path of a proposal: `Consensus.propose` puts it into the inbox of the Raft thread and waits. `RaftNode` (node.py)
writes it to the log and sends it to the other nodes. When a majority has it, `Applier` (applier.py) applies it and
reports the outcome to the caller.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
import shutil
import struct
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import cast

import structlog

from nodes.raft.applier import Applier, Outcomes, StateMachine
from nodes.raft.checkpoint_receiver import CheckpointReceiver
from nodes.raft.checkpoint_sender import CheckpointSender
from nodes.raft.membership import Departure, kind_and_node
from nodes.raft.node import ConsensusStatus, Effects, PeerProgress, Proposal, RaftNode, RaftThread, WaitingReader
from nodes.raft.options import ConsensusOptions
from nodes.raft.peers import Peers, PeerService
from nodes.raft.recovery import recover
from nodes.raft.transport import Handlers
from quiesce.errors import (
    BatchTooLarge,
    ClusterDegraded,
    DeadlineExceeded,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    QuiesceError,
    UnknownNode,
)
from quiesce.limits import MEBIBYTE, MESSAGE_BYTES
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER, NodeRole
from quiesce.v1.peer_pb2 import Command, LogEntry, Membership, Outcome

_log = structlog.get_logger(__name__)
_IDS = 1 << 64
_RETRY_MS = 100
# An entry that is too large for a message would block every follower forever.
_COMMAND_BYTES = MESSAGE_BYTES - 2 * MEBIBYTE
_CONTEXT = struct.Struct("<QQQ")
# A barrier is a round of messages, and costs up to 2 ms of processor time. With eight at a time, each serves fewer
# readers, and throughput is half of that with two.
_MAX_BARRIERS = 2
# For _CROWD_S after more than _CROWD proposals were open, small ones wait for each other, so that they share an entry:
# docs/decisions/0079-single-writes-wait-for-each-other.md.
_CROWD, _CROWD_S = 8, 1.0
_GATHER_S = 0.01
_SMALL_BYTES = 8 << 10


class Consensus:
    """Replicates commands to a state machine. All methods except the constructor must run on the event loop.

    Args:
        members: address of each node id. Used until the state contains a Membership. This node's own address is
            always used: it is sent to the peers.
        directory: contains a log, made by `initialise_log`.
        on_removed: called on the event loop when this node was removed from the cluster and its vote is no longer
            needed.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        members: Mapping[int, str],
        directory: Path,
        state: StateMachine,
        on_removed: Callable[[], None],
        options: ConsensusOptions | None = None,
        cluster_name: str = "",
    ) -> None:
        self._node_id = node_id
        self._directory = directory
        self._state = state
        self._options = options or ConsensusOptions()
        self._priority = self._options.priority
        self._thread = RaftThread(self._options)
        # Puts an event into the inbox of the Raft thread. Any thread may call it.
        self._post = self._thread.inbox.put
        # A random start: an entry from another node, or from before a restart, must not match a waiting caller.
        self._ids = itertools.count(secrets.randbits(64))
        # The callers that wait for the outcomes of a proposal, by its id, and number and size of their commands.
        self._proposers: dict[int, asyncio.Future[Sequence[Outcome]]] = {}
        self._proposed = self._proposed_bytes = 0
        # The small proposals that wait for each other, and until when further ones do so.
        self._gathered: list[Proposal] = []
        self._crowded_until_s = 0.0
        # Number and size of the commands that were put into the inbox, or wait for that.
        self._put = self._put_bytes = 0
        # All readers that wait, those of them whose barrier has not begun, and the number of barriers that have begun.
        self._readers: set[asyncio.Future[int]] = set()
        self._next_readers: set[asyncio.Future[int]] = set()
        self._barriers = 0
        self._leader_news = asyncio.Event()
        self._peers = Peers(
            node_id=node_id,
            cluster_id=cluster_id,
            members=members,
            options=self._options,
            on_lost=lambda peer: self._post(lambda: self._node.core.report_unreachable(peer)),
            on_refused=lambda peer: self._departure.refused_by(peer),  # noqa: PLW0108 - it is created below
        )
        self._departure = Departure(
            others=lambda: self._peers.voters - {node_id},
            probe=self._peers.probe,
            on_removed=on_removed,
            patience_s=self._options.departure_s,
        )
        self._checkpoints = CheckpointSender(
            hello=self._peers.hello,
            directory=directory / "outgoing",
            state=state,
            address_of=self._peers.internal_address_of,
            options=self._options,
            on_made=lambda made: self._post(lambda: self._node.checkpoint_made(made)),
            on_gone=lambda index: self._post(lambda: self._node.checkpoint_gone(index)),
            on_sent=lambda peer, arrived: self._post(lambda: self._node.checkpoint_sent(peer, arrived)),
        )
        self._service = PeerService(
            node_id=node_id,
            cluster_id=cluster_id,
            cluster_name=cluster_name or cluster_id,
            peers=self._peers,
            thread=self._thread,
            checkpoints=CheckpointReceiver(
                node_id=node_id,
                directory=directory / "incoming",
                leader=lambda: self._node.status.leader,
                install=self._install,
                options=self._options,
            ),
            options=self._options,
            acknowledged_by=lambda node: self._node.acknowledged_by(node),  # noqa: PLW0108 - created by `start`
        )
        self._started = self._running = False
        # Set by `start`.
        self._loop: asyncio.AbstractEventLoop
        self._node: RaftNode
        self._applier: Applier

    # --- start and stop

    async def start(self) -> None:
        """Recover the log and join the consensus.

        Raises:
            DamagedLog: the log is damaged, or belongs to another store.
            DamagedStore: the store is too old, and the log no longer has the entries that it needs next.
            DiskFailed: a disk operation failed.
        """
        self._loop = asyncio.get_running_loop()
        await asyncio.to_thread(self._recover)
        self._applier.start()
        self._thread.start(self._node)
        self._started = True
        if (membership := self._state.membership) is not None:
            self._follow(membership)
        self._peers.start()
        self._service.checkpoints.start()
        self._running = True

    def _recover(self) -> None:
        core, log, applied = recover(
            self._node_id, self._directory, self._state, self._options, priority=self._priority
        )
        self._applier = Applier(
            self._state,
            applied,
            max_bytes=self._options.apply_bytes,
            on_outcomes=self._outcomes_known,
            on_membership=self._membership_applied,
            wake=self._thread.wake,
            on_fatal=self._options.on_fatal,
        )
        life, counter = secrets.randbits(64), itertools.count()
        self._node = RaftNode(
            node_id=self._node_id,
            core=core,
            log=log,
            applier=self._applier,
            effects=Effects(
                send=partial(self._on_loop, self._peers.send),
                send_checkpoint=partial(self._on_loop, self._checkpoints.send),
                make_checkpoint=partial(self._on_loop, self._checkpoints.make),
                supersede_checkpoint=partial(self._on_loop, self._checkpoints.supersede),
                discard=partial(self._on_loop, self._discard),
                refuse=partial(self._on_loop, lambda ids: self._fail(ids, self._elsewhere())),
                fail=partial(self._on_loop, self._fail),
                release=partial(self._on_loop, self._release),
                leader_changed=partial(self._on_loop, self._leader_changed),
                probe=partial(self._on_loop, self._peers.probe),
                ask_acknowledged=partial(self._on_loop, self._ask_acknowledged),
            ),
            post=self._post,
            options=self._options,
            context=lambda: _CONTEXT.pack(self._node_id, life, next(counter)),
        )

    async def stop(self) -> None:
        """Leave the consensus. Waiting proposals fail with OutcomeUnknown."""
        if not self._running:
            return
        self._running = False
        await self._service.checkpoints.stop()
        await self._checkpoints.stop()
        await self._departure.stop()
        await self._peers.stop()
        await asyncio.to_thread(self._thread.stop)
        await asyncio.to_thread(self._applier.stop)
        self._fail(self._proposers, OutcomeUnknown(detail="the node was stopped"))
        for reader in self._readers:
            if not reader.done():
                reader.set_exception(NoLeader())
        self._node.log.close()

    @property
    def peer_handlers(self) -> Handlers:
        """The answers to the calls of other nodes. They need a running consensus."""
        return self._service.handlers

    # --- proposals

    async def propose(self, command: Command, *, timeout_s: float) -> Outcome:
        """Apply `command` on every node and return its outcome. A Failure is returned, not raised.

        Sets the command's `proposal_id`, and its `time_ms` if that is 0.

        Raises:
            NotLeader, NoLeader, Overloaded: the command was not applied and never will be.
            MembershipChanging: it changes the members, and another change is in progress. Nothing has changed.
            BatchTooLarge: the command does not fit into a message.
            OutcomeUnknown, DeadlineExceeded: the command may have been applied, or may still be applied.
        """
        proposal_id = command.proposal_id = next(self._ids) % _IDS
        if not command.time_ms:
            command.time_ms = self.agreed_ms()
        proposal = Proposal(proposal_id, LogEntry(commands=[command]).SerializeToString())
        change = self._membership_change(proposal, command) if command.HasField("change_membership") else None
        return (await self._outcomes(proposal, timeout_s, change))[0]

    async def propose_writes(self, writes: Sequence[bytes], *, time_ms: int, timeout_s: float) -> Sequence[Outcome]:
        """Apply independent writes, given as encoded WriteRequests. Return their outcomes in the same order.

        They share a log entry. So an error, as of `propose`, is the same for all.
        """
        proposal_id = next(self._ids) % _IDS
        head = Command(proposal_id=proposal_id, time_ms=time_ms).SerializeToString()
        commands = [
            encoded_field(LogEntry.COMMANDS_FIELD_NUMBER, head + encoded_field(Command.WRITE_FIELD_NUMBER, write))
            for write in writes
        ]
        return await self._outcomes(Proposal(proposal_id, b"".join(commands), len(writes)), timeout_s)

    async def _outcomes(
        self, proposal: Proposal, timeout_s: float, change: Callable[[], None] | None = None
    ) -> Sequence[Outcome]:
        """Pass a proposal to the Raft thread, or the event that changes the members, and wait for the outcomes."""
        self.check_takes()
        proposal_id, data, commands = proposal
        size = len(data)
        if size > _COMMAND_BYTES:
            raise BatchTooLarge(size=size, unit="bytes", limit=_COMMAND_BYTES)
        if change is None:
            self._put += commands
            self._put_bytes += size
        outcomes: asyncio.Future[Sequence[Outcome]] = self._loop.create_future()
        self._proposers[proposal_id] = outcomes
        self._proposed += commands
        self._proposed_bytes += size
        now_s = self._loop.time()
        if len(self._proposers) > _CROWD:
            self._crowded_until_s = now_s + _CROWD_S
        if now_s < self._crowded_until_s and size <= _SMALL_BYTES and change is None:
            self._gathered.append(proposal)
            if len(self._gathered) == 1:
                self._loop.call_later(_GATHER_S, self._post_gathered)
        else:
            self._post(change or proposal)
        try:
            async with asyncio.timeout(timeout_s):
                return await outcomes
        except TimeoutError as error:
            raise DeadlineExceeded(operation="The proposal", seconds=f"{timeout_s:g}") from error
        finally:
            del self._proposers[proposal_id]
            self._proposed -= commands
            self._proposed_bytes -= size

    def _post_gathered(self) -> None:
        gathered, self._gathered = self._gathered, []
        if len(gathered) == 1:
            # It waited in vain.
            self._crowded_until_s = 0.0
        for proposal in gathered:
            self._post(proposal)

    def check_takes(self) -> None:
        """Check that this node would accept a proposal now.

        Raises:
            NotLeader, NoLeader, Overloaded: it would not.
        """
        if not self._running or self._node.status.role != NODE_ROLE_LEADER:
            raise self._elsewhere()
        # A proposal counts until the Raft thread has processed it, even if its caller has given up: it still needs the
        # disk.
        waiting = max(self._proposed, self._put - self._node.taken)
        size = max(self._proposed_bytes, self._put_bytes - self._node.taken_bytes)
        if waiting >= self._options.waiting_proposals or (waiting and size >= self._options.waiting_bytes):
            raise Overloaded(node_id=self._node_id, waiting=waiting, retry_ms=_RETRY_MS)

    def _membership_change(self, proposal: Proposal, command: Command) -> Callable[[], None]:
        """Return the event that proposes a change of the members."""
        kind, node = kind_and_node(command.change_membership)
        return lambda: self._node.change_membership(proposal.proposal_id, kind, node, proposal.data)

    def _outcomes_known(self, outcomes: Outcomes) -> None:
        """Report outcomes to their callers. Called on the applier's thread. Followers have no callers."""
        if self._proposers:
            self._on_loop(self._resolve, outcomes)

    def _resolve(self, outcomes: Outcomes) -> None:
        """Pass outcomes to the callers that wait for them."""
        # The commands of a proposal share an entry, so their outcomes come together.
        for proposal_id, those in itertools.groupby(outcomes, key=itemgetter(0)):
            proposer = self._proposers.get(proposal_id)
            if proposer is not None and not proposer.done():
                proposer.set_result([outcome for _, outcome in those])

    def _fail(self, proposal_ids: Iterable[int], error: QuiesceError) -> None:
        """Fail some callers. Each gets a new copy of `error`."""
        for proposal_id in proposal_ids:
            proposer = self._proposers.get(proposal_id)
            if proposer is not None and not proposer.done():
                proposer.set_exception(type(error)(**error.fields))

    def _elsewhere(self) -> QuiesceError:
        """Return the error that sends a caller to the leader."""
        leader = self._node.status.leader if self._running else 0
        if leader in (0, self._node_id) or leader in self._peers.removed:
            return NoLeader()
        return NotLeader(node_id=self._node_id, leader_address=self._peers.addresses.get(leader, "unknown"))

    # --- reads

    async def read_barrier(self, *, timeout_s: float) -> int:
        """Return an index that is applied here and that covers every write acknowledged before the call.

        Raises:
            NoLeader: there was no leader until the timeout.
            DeadlineExceeded: there is a leader, but no majority confirmed it in time, or this node lags.
            Overloaded: too many readers are waiting.
        """
        if not self._running:
            raise NoLeader
        if len(self._readers) >= self._options.waiting_readers:
            raise Overloaded(node_id=self._node_id, waiting=len(self._readers), retry_ms=_RETRY_MS)
        reader: asyncio.Future[int] = self._loop.create_future()
        self._readers.add(reader)
        self._next_readers.add(reader)
        if len(self._next_readers) == 1:
            # Wait for the end of this turn of the event loop, so that all readers of this turn share the barrier.
            self._loop.call_soon(self._begin_barrier)
        try:
            async with asyncio.timeout(timeout_s):
                return await reader
        except TimeoutError as error:
            if not self._node.status.leader:
                raise NoLeader from error
            raise DeadlineExceeded(operation="The read barrier", seconds=f"{timeout_s:g}") from error
        finally:
            self._readers.discard(reader)
            self._next_readers.discard(reader)

    def _begin_barrier(self) -> None:
        """Begin a barrier for the readers that came since the last one began. They never join an earlier one."""
        if self._next_readers and self._barriers < _MAX_BARRIERS:
            readers, self._next_readers = self._next_readers, set()
            self._barriers += 1
            self._post(WaitingReader(readers))

    def _release(self, barriers: Sequence[object], index: int) -> None:
        """Release the readers of some barriers, because `index` is applied."""
        for readers in cast("Sequence[set[asyncio.Future[int]]]", barriers):
            self._barriers -= 1
            for reader in readers:
                if not reader.done():
                    reader.set_result(index)
        self._begin_barrier()

    # --- leadership

    async def transfer_leadership(
        self,
        to: int = 0,
        *,
        timeout_s: float,
        avoid: Collection[int | None] = (),
        without: Collection[int | None] = (),
        leaving: bool = False,
    ) -> int:
        """Transfer leadership to node `to`, and return the new leader.

        If `to` is 0, the voter with the longest log is chosen among those that answer. A node in `avoid` is chosen only
        if there is no other, and a node in `without` never.

        With `leaving`, do not wait until the other node is elected. If all nodes of a cluster stop, it never is.

        Raises:
            NotLeader, NoLeader: this node is not the leader, or it lost leadership and there is no new leader.
            UnknownNode: `to` is not a voter.
            ClusterDegraded: no other node can become the leader.
            DeadlineExceeded: this node is still the leader. Nothing has changed.
        """
        node, began = self._node, self._loop.time()
        if not self.leads:
            raise self._elsewhere()
        to = to or successor(self.status().peers, leader=self._node_id, avoid=avoid, without=without)
        if to not in node.status.voters:
            raise UnknownNode(node_id=to, known=", ".join(map(str, node.status.voters)))
        if to == self._node_id:
            return to
        term, asked = node.status.term, False

        def ask() -> None:
            nonlocal asked
            node.core.transfer_leader(to)
            node.update_status()
            asked = True

        self._post(ask)
        while True:
            self._leader_news.clear()
            # Read `asked` first: if it is set, the status already reflects the request.
            was_asked, status = asked, node.status
            if status.leader not in (0, self._node_id):
                return status.leader
            leads = status.role == NODE_ROLE_LEADER
            if leaving and not leads:
                return to
            if not leads and status.term == term:
                # No other node has started a term. This node stepped down because it lost contact with the majority.
                raise NoLeader
            # raft-rs gives up after an election timeout if the other node lags or is down.
            gave_up = was_asked and leads and not status.transferee
            seconds = self._loop.time() - began
            if gave_up or seconds >= timeout_s:
                raise DeadlineExceeded(operation="The transfer of leadership", seconds=f"{seconds:.3g}")
            with suppress(TimeoutError):
                async with asyncio.timeout(self._options.tick_ms / 1000):
                    await self._leader_news.wait()

    def set_priority(self, priority: int) -> None:
        """Set the election priority. With equal logs, a node refuses its vote to a candidate of lower priority."""
        self._priority = priority
        if self._running:
            self._post(lambda: self._node.core.set_priority(priority))

    def _leader_changed(self) -> None:
        status = self._node.status
        role = NodeRole.Name(cast("NodeRole.ValueType", status.role)).removeprefix("NODE_ROLE_").lower()
        _log.info("leader changed", leader=status.leader, term=status.term, role=role)
        self._leader_news.set()
        if status.role != NODE_ROLE_LEADER:
            self._checkpoints.break_off()

    # --- the state of the cluster

    async def progress(self) -> None:
        """Return when the Raft thread and the applier have processed what is waiting, and the state is durable."""
        done = asyncio.Event()
        self._post(lambda: self._applier.ask_durable(lambda _: self._on_loop(done.set)))
        await done.wait()

    def status(self) -> ConsensusStatus:
        """Return the node's status. The numbers are up to one tick old."""
        return self._node.describe(removed=self._peers.removed) if self._started else ConsensusStatus()

    @property
    def leads(self) -> bool:
        """Whether this node is the leader, as far as it knows."""
        return self._started and self._node.status.role == NODE_ROLE_LEADER

    def agreed_ms(self) -> int:
        """Return the latest time that the clocks of a majority of the voters have reached, or 0 if it is unknown."""
        return self._peers.agreed_ms()

    def report_disk(self, *, full: bool) -> None:
        """Report to the other nodes from now on whether the disk of this node is full."""
        self._peers.report_disk(full=full)

    def full_peers(self) -> Collection[int]:
        """Return the other voters that have reported a full disk."""
        return self._peers.full & self._peers.voters

    def supported_levels(self) -> Mapping[int, int]:
        """Return the highest level that each connected node supports, and this one. 0: the node does not report it."""
        peers = {node: hello.level for node, hello in self._peers.callers.items()}
        return peers | {self._node_id: self._options.level}

    def addresses(self) -> Mapping[int, str]:
        """Return the address of each member for clients, as far as this node knows."""
        return self._peers.addresses

    def members(self) -> Mapping[int, str]:
        """Return the address of each member with its internal port, as far as this node knows."""
        return dict(self._peers.members)

    def hear_of(self, node: int, address: str) -> None:
        """Note an alternative address of a node. It is used if the address in the membership fails."""
        self._peers.heard_from(node, address)

    # --- between threads

    def _on_loop(self, call: Callable[..., object], *args: object) -> None:
        """Schedule a call on the event loop, unless the loop is closed. Any thread may call it."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(call, *args)

    def _membership_applied(self, index: int, membership: Membership | None, outcomes: Outcomes) -> None:
        """Pass on the membership that the applier reports.

        The Raft node processes it first, because it writes the commit index to disk. Only then may other parts act on
        the change.
        """

        def spread() -> None:
            self._node.membership_applied(index, membership)
            if membership is not None:
                self._on_loop(self._follow, membership)
            self._on_loop(self._resolve, outcomes)

        self._post(spread)

    def _follow(self, membership: Membership) -> None:
        self._peers.follow(membership)
        if self._node_id in membership.removed:
            self._departure.begin()

    def _ask_acknowledged(self, leader: int) -> None:
        self._peers.ask_acknowledged(
            leader, lambda term, index: self._post(lambda: self._node.check_acknowledged(leader, term, index))
        )

    async def _install(self, directory: Path, message: bytes, index: int) -> bool:
        """Install a received checkpoint. Return whether the node took it."""
        taken: asyncio.Future[bool] = self._loop.create_future()

        def answer(took: bool) -> None:
            if not taken.done():
                taken.set_result(took)

        self._post(lambda: self._node.install(directory, message, index, partial(self._on_loop, answer)))
        return await taken

    def _discard(self, directory: Path) -> None:
        """Remove the remaining files of a received checkpoint."""
        self._loop.run_in_executor(None, partial(shutil.rmtree, directory, ignore_errors=True))


def encoded_field(number: int, data: bytes) -> bytes:
    """Encode `data` as a field of a protobuf message. `number` is below 16."""
    length = len(data)
    head = bytearray((number << 3 | 2,))
    while length > 0x7F:
        head.append(length & 0x7F | 0x80)
        length >>= 7
    head.append(length)
    return bytes(head) + data


def successor(
    peers: Mapping[int, PeerProgress],
    *,
    leader: int,
    avoid: Collection[int | None] = (),
    without: Collection[int | None] = (),
) -> int:
    """Return the voter that should lead next. The arguments are those of `Consensus.transfer_leadership`.

    Raises:
        ClusterDegraded: no other node can become the leader.
    """
    candidates = [
        (node not in avoid, peer.match, -node)
        for node, peer in peers.items()
        if peer.active and not peer.learner and node != leader and node not in without
    ]
    if not candidates:
        raise ClusterDegraded(detail="no other node is available as the leader")
    return -max(candidates)[2]
