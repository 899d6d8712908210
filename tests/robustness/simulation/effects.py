"""The effects of a node outside of its Raft thread and applier: messages to peers, and answers to clients."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from quiesce.errors import NoLeader, NotLeader, QuiesceError, Unavailable
from quiesce.internal.v1.peer_pb2 import (
    Command,
    GetAcknowledgedResponse,
    LogEntry,
    Membership,
    MembershipChange,
    Outcome,
)
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER, StateTransferStatus
from quiesce_node.raft.applier import Outcomes
from quiesce_node.raft.membership import parse_membership_change
from quiesce_node.raft.node import PeerMessages, Proposal, WaitingReader
from quiesce_node.raft.peer_link import needs_append_connection
from quiesce_node.raft.transfer_planner import TransferOrder
from quiesce_node.store import StoreView
from tests.robustness.simulation.messages import read_message
from tests.robustness.simulation.violation import require

if TYPE_CHECKING:
    from tests.robustness.simulation.node import SimulatedNode

# The answer to a client's request.
Answer = Outcome | QuiesceError
# Delay from one thread to another, in microseconds.
_HOP_US = 20


@dataclass(frozen=True, slots=True)
class PendingRead:
    """A read that waits for its barrier. `index` had been acknowledged to a client before the read began."""

    index: int
    answer: Callable[[StoreView | QuiesceError], None]


class NodeEffects:
    """The effects of one life of a node: those of its replica (`RaftEffects`), and the requests of clients."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node
        self._world = node.world
        self._waiting: dict[int, Callable[[Answer], None]] = {}
        self._transfer_reports: dict[int, StateTransferStatus | None] = {}
        self._ids = itertools.count(node.rng.getrandbits(63))

    # --- messages to peers

    def send(self, messages: list[tuple[int, bytes]]) -> None:
        # By receiver, and by whether the messages use the append connection.
        groups: dict[tuple[int, bool], list[bytes]] = {}
        node = self._node
        world = self._world
        for to, message in messages:
            read = read_message(message)
            world.invariants.check_sent(node, read)
            if world.trace.on:
                world.trace(node.id, f"-> {to} {read}")
            groups.setdefault((to, needs_append_connection(message)), []).append(message)
        left_at = world.scheduler.now + node.disk.elapsed
        clock_ms = node.clock.wall_ms()
        for (to, is_append), group in groups.items():
            life = node.life

            def lost(to: int = to, life: int = life) -> None:
                if node.life == life:
                    node.post(lambda: node.replica.core.report_unreachable(to))

            if to not in world.nodes or not node.peers.reaches(to):
                lost()
                continue
            peer = world.nodes[to]

            def arrive(peer: SimulatedNode = peer, group: list[bytes] = group, is_append: bool = is_append) -> None:
                if peer.up:
                    peer.effects.receive_messages(node.id, group, clock_ms, is_append=is_append)

            world.network.send(node.id, to, left_at, arrive, lost, is_append=is_append)

    def receive_messages(self, sender: int, group: list[bytes], clock_ms: int, *, is_append: bool = False) -> None:
        """Receive messages from a peer, unless they must wait in their socket."""
        if not self._world.deposed_leaders.intercept(self._node, sender, group, clock_ms, is_append=is_append):
            self.accept_messages(sender, group, clock_ms, is_append=is_append)

    def accept_messages(self, sender: int, group: list[bytes], clock_ms: int, *, is_append: bool) -> None:
        """Pass messages to the Raft thread. If the peer was removed from the cluster, refuse them."""
        node = self._node
        world = self._world
        if world.trace.on:
            for message in group:
                world.trace(node.id, f"<- {sender} {read_message(message)}")
        if not node.peers.admits(sender, clock_ms):
            world.network.send(
                node.id,
                sender,
                world.scheduler.now,
                lambda: world.nodes[sender].peers.record_refusal(node.id),
                _nothing,
            )
            return
        if is_append:
            node.post(PeerMessages(sender, group, sum(map(len, group))))
            return
        peer = world.nodes[sender]
        report = peer.incoming_transfer
        if report is not self._transfer_reports.get(sender):
            self._transfer_reports[sender] = report
            node.post(lambda: node.replica.transfers.record_report(sender, report))
        if group:
            first_log_index = peer.replica.status.first_index if peer.up else 0
            node.post(PeerMessages(sender, group, sum(map(len, group)), first_log_index))

    def start_transfer(self, order: TransferOrder) -> None:
        self._node.checkpoints.start_transfer(order)

    def probe_peers(self) -> None:
        self._hop(self._node.peers.probe)

    def discard_checkpoint(self, directory: Path) -> None:
        node = self._node

        def remove() -> None:
            node.attempt(lambda: node.disk.remove_tree(directory))

        node.later(0, remove)

    def run_in_background(self, work: Callable[[], None]) -> None:
        """Run the work late enough that compactions, truncations and state transfers can overtake it."""
        node = self._node
        self._world.counts["background tasks"] += 1

        def run() -> None:
            node.attempt(work)

        tick_us = self._world.plan.tick_us
        node.later(node.rng.randint(0, node.rng.choice((_HOP_US, _HOP_US, tick_us, 5 * tick_us))), run)

    def query_acknowledged_index(self, leader: int) -> None:
        """Ask the leader directly. A deposed leader can cause this call, even if no disk has lost any data."""
        node = self._node
        asked = self._world.nodes.get(leader)
        if asked is not None and asked.up and asked.has_store:
            term, index = asked.replica.get_acknowledged_position(node.id)
            response = GetAcknowledgedResponse(term=term, index=index, history=asked.state.term_history)
            node.post(lambda: node.replica.lost_entries.check_leader_response(leader, response))

    # --- answers to waiting clients

    def resolve(self, outcomes: Outcomes) -> None:
        found = [(self._waiting.pop(one), outcome) for one, outcome in outcomes if one in self._waiting]
        for answer, outcome in found:
            self._hop(partial(answer, outcome))

    def on_membership_applied(self, index: int, membership: Membership | None, outcomes: Outcomes) -> None:
        """Forward a membership change from the applier, in the same order as `Consensus`."""
        node = self._node

        def spread() -> None:
            node.replica.on_membership_applied(index, membership)
            if membership is not None:
                self._hop(lambda: node.peers.update_membership(membership))
            self.resolve(outcomes)

        node.post(spread)

    def refuse_proposals(self, proposal_ids: list[int]) -> None:
        self._world.applied.refuse(proposal_ids)
        self._fail(proposal_ids, self.build_not_leader_error())

    def fail_proposals(self, proposal_ids: list[int], error: QuiesceError) -> None:
        self._fail(proposal_ids, error)

    def _fail(self, proposal_ids: Iterable[int], error: QuiesceError) -> None:
        for one in proposal_ids:
            if (answer := self._waiting.pop(one, None)) is not None:
                self._hop(partial(answer, error))

    def release_readers(self, readers: Sequence[object], index: int) -> None:
        for reader in cast("Sequence[PendingRead]", readers):
            self._check_read(reader, index)
            self._count_read()
            self._hop(partial(self._read, reader))

    def _count_read(self) -> None:
        voters = self._node.peers.voters
        self._world.counts["reads on learners"] += self._node.id not in voters
        self._world.counts["reads with five voters"] += len(voters) >= 5

    def _read(self, reader: PendingRead) -> None:
        with self._node.state.store.open_view() as view:
            self._check_read(reader, view.applied[0])
            reader.answer(view)

    def _check_read(self, reader: PendingRead, index: int) -> None:
        require(
            index >= reader.index,
            f"node {self._node.id} lets a reader see {index}, who came after {reader.index} was acknowledged",
        )

    def on_leader_changed(self) -> None:
        node = self._node
        status = self._node.replica.status
        self._world.trace(node.id, f"role {status.role} in term {status.term}, leader {status.leader}")

    def _hop(self, call: Callable[[], None]) -> None:
        self._node.later(self._node.disk.elapsed + _HOP_US, call)

    # --- requests of clients

    def build_not_leader_error(self) -> QuiesceError:
        """Return NotLeader if this node knows another leader, otherwise NoLeader."""
        node = self._node
        leader = node.replica.status.leader
        if leader in (0, node.id) or leader in node.peers.removed:
            return NoLeader()
        return NotLeader(node_id=node.id, leader_address=leader)

    def propose(self, command: Command, answer: Callable[[Answer], None]) -> None:
        """Propose a command. `answer` may never be called."""
        data = self._accepted(command, answer)
        if data is not None:
            self._node.post(Proposal(command.proposal_id, data))

    def change_membership(self, change: MembershipChange, answer: Callable[[Answer], None]) -> None:
        """Propose a change of the membership. `answer` may never be called."""
        command = Command(change_membership=change)
        data = self._accepted(command, answer)
        if data is not None:
            kind, node_id = parse_membership_change(change)
            replica = self._node.replica
            self._node.post(lambda: replica.change_membership(command.proposal_id, kind, node_id, data))

    def _accepted(self, command: Command, answer: Callable[[Answer], None]) -> bytes | None:
        node = self._node
        if node.replica.status.role != NODE_ROLE_LEADER:
            answer(self.build_not_leader_error())
            return None
        node.log_clock.observe(node.state.store.state.log_time_ms)
        command.time_ms = node.log_clock.now_ms()
        if command.HasField("write"):
            command.work_limit = node.state.compute_work_limit(command.user)
        command.proposal_id = next(self._ids)
        self._waiting[command.proposal_id] = answer
        return LogEntry(commands=[command]).SerializeToString()

    def read(self, answer: Callable[[StoreView | QuiesceError], None], *, stale: bool) -> None:
        """Call `answer` with a view: at once for a stale read, otherwise after a barrier."""
        if stale:
            with self._node.state.store.open_view() as view:
                answer(view)
        else:
            self._node.post(WaitingReader(PendingRead(self._world.history.acknowledged, answer)))


def ask(node: SimulatedNode, call: Callable[[NodeEffects], None], answer: Callable[[QuiesceError], None]) -> None:
    """Call a node. If the node is down or has no store, the answer is Unavailable, as for a refused connection."""
    if node.up and node.has_store:
        call(node.effects)
    else:
        answer(Unavailable(addresses=node.id, seconds=0, detail="down"))


def _nothing() -> None:
    """Ignore the loss of a message."""
