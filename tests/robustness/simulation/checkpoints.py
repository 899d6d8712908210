"""State transfers: a leader starts one, finishes it in any role, and the receiver reports it to its peers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from quiesce.errors import DiskFailed
from quiesce.internal.v1.peer_pb2 import TermHistory
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER, StateTransferStatus
from quiesce_node.raft.transfer_planner import TransferOrder
from tests.robustness.simulation.engine import StoreImage, Tables
from tests.robustness.simulation.violation import require

if TYPE_CHECKING:
    from quiesce_node.raft.applier import StateMachine
    from tests.robustness.simulation.files import SimulatedFileSystem
    from tests.robustness.simulation.node import SimulatedNode

# Times in ticks: until both sides give up a transfer, between attempts, between reports, and the longest transfer.
_PATIENCE = 100
_PAUSE = 20
_REPORT = 10
_TRAVELS = 30
# Probability that a checkpoint arrives a second time, late, without an offer.
_LEFT_BEHIND = 0.2


@dataclass(frozen=True, eq=False)
class _Checkpoint:
    """A checkpoint on its way, together with its offer."""

    checkpoint_id: str
    sender_id: int
    order: TransferOrder
    index: int
    message: bytes
    tables: Tables
    history: TermHistory


class SimulatedStateTransfer:
    """Does the work of CheckpointSender and CheckpointReceiver, but sends whole stores instead of chunks."""

    def __init__(self, node: SimulatedNode, state: StateMachine, files: SimulatedFileSystem) -> None:
        self._node = node
        self._state = state
        self._files = files
        self._made = 0
        # The running transfer to each peer.
        self._orders: dict[int, TransferOrder] = {}
        self._installing = False
        self._received = 0
        self._silent_ticks = 0
        self._after(_REPORT, self._watch_transfer)

    def _after(self, ticks: int, event: Callable[[], None]) -> None:
        self._node.later(ticks * self._node.world.plan.tick_us, event)

    def send(self, to: int, arrive: Callable[[SimulatedNode], None], ticks: int = 0) -> None:
        """Call `arrive` with node `to` after `ticks`, unless the network loses the message."""
        node = self._node
        world = node.world
        peer = world.nodes.get(to)

        def arrive_if_admitted() -> None:
            if peer is not None and peer.up and node.id not in peer.peers.removed:
                arrive(peer)

        if peer is not None:
            world.network.send(node.id, to, world.scheduler.now + ticks * world.plan.tick_us, arrive_if_admitted, _drop)

    # --- sending

    def start_transfer(self, order: TransferOrder) -> None:
        """Create a checkpoint and send it. An earlier transfer to the same peer stops."""
        node = self._node
        self._orders[order.receiver_id] = order

        def create() -> None:
            node.attempt(lambda: self._create(order))

        node.later(node.rng.randint(0, node.world.plan.tick_us), create)
        self._after(_PATIENCE, lambda: self._end(order))

    def _is_running(self, order: TransferOrder) -> bool:
        return self._orders.get(order.receiver_id) is order

    def _end(self, order: TransferOrder) -> None:
        node = self._node
        if self._is_running(order):
            del self._orders[order.receiver_id]
            node.post(lambda: node.replica.transfers.record_transfer_ended(order.receiver_id))

    def _create(self, order: TransferOrder) -> None:
        self._made += 1
        node = self._node
        node.world.faults.tempt(node)
        directory = node.root / "raft" / "outgoing" / str(self._made)
        try:
            self._files.make_directory(directory.parent)
            metadata = self._state.create_checkpoint(directory)
        except DiskFailed:
            self._files.remove_tree(directory)
            self._after(_PAUSE, lambda: self._end(order))
            return
        image = node.disk.names[directory]
        assert isinstance(image, StoreImage)
        message = node.replica.build_checkpoint_message(order.receiver_id, metadata)
        checkpoint_id = f"{node.id}.{node.life}.{self._made}"
        checkpoint = _Checkpoint(
            checkpoint_id, node.id, order, metadata.index, message, image.newest, self._state.term_history
        )
        self._files.remove_tree(directory)
        node.world.trace(node.id, f"checkpoint of {metadata.index} made for {order.receiver_id}")
        node.world.counts["checkpoints"] += 1
        self._attempt_transfer(checkpoint)
        if not node.world.healed and node.rng.random() < _LEFT_BEHIND:
            # The real receiver would refuse this checkpoint, but safety must not depend on that.
            delay = node.rng.randint(0, 2 * _PATIENCE)
            self.send(order.receiver_id, lambda peer: peer.checkpoints.install(checkpoint, _drop), delay)

    def _attempt_transfer(self, checkpoint: _Checkpoint) -> None:
        """Offer a checkpoint and send it. Repeat this until the transfer ends, whether or not this node still leads."""
        node = self._node
        order = checkpoint.order
        if not self._is_running(order):
            return
        travels = node.rng.randint(0, _TRAVELS)

        def answer(peer: SimulatedNode, event: Callable[[], None]) -> None:
            peer.checkpoints.send(node.id, lambda sender: event() if sender.checkpoints is self else None)

        def offer(peer: SimulatedNode) -> None:
            if peer.checkpoints.accept_offer(checkpoint):
                answer(peer, lambda: self._after(travels, send_last_chunk))
            else:
                answer(peer, lambda: self._after(_PAUSE, lambda: self._end(order)))

        def send_last_chunk() -> None:
            if self._is_running(order):
                node.world.counts["transfers by former leaders"] += node.replica.status.role != NODE_ROLE_LEADER
                self.send(order.receiver_id, receive)

        def receive(peer: SimulatedNode) -> None:
            if peer.incoming_transfer is not None and peer.incoming_transfer.checkpoint_id == checkpoint.checkpoint_id:
                peer.checkpoints.install(checkpoint, lambda: answer(peer, lambda: self._end(order)))

        self.send(order.receiver_id, offer)
        self._after(travels + _PAUSE, lambda: self._attempt_transfer(checkpoint))

    # --- receiving

    def accept_offer(self, checkpoint: _Checkpoint) -> bool:
        """Return whether this node wants a checkpoint. If so, it reports the transfer from now on."""
        node = self._node
        status = node.replica.status
        current = node.incoming_transfer
        require(node.replica.lost_entries.check_history(checkpoint.history), "a checkpoint is from another history")
        if node.has_store and (checkpoint.order.is_repair or checkpoint.index <= status.commit):
            return False
        if current is None or current.checkpoint_id != checkpoint.checkpoint_id:
            may_replace = current is None or current.checkpoint_id == checkpoint.order.replaced_checkpoint_id
            if not may_replace or status.leader not in (0, checkpoint.sender_id):
                return False
            node.incoming_transfer = StateTransferStatus(
                sender_id=checkpoint.sender_id,
                checkpoint_id=checkpoint.checkpoint_id,
                checkpoint_index=checkpoint.index,
            )
        self._silent_ticks = 0
        return True

    def _watch_transfer(self) -> None:
        node = self._node
        self._after(_REPORT, self._watch_transfer)
        if (transfer := node.incoming_transfer) is None:
            return
        self._silent_ticks += _REPORT
        has_caught_up = node.has_store and node.replica.status.commit > transfer.checkpoint_index
        if has_caught_up or self._silent_ticks > _PATIENCE // 2:
            node.incoming_transfer = None
        node.peers.probe()

    def install(self, checkpoint: _Checkpoint, on_done: Callable[[], None]) -> None:
        """Write a checkpoint to the disk, and install it."""
        if self._installing:
            return
        self._installing = True
        self._received += 1
        node = self._node
        directory = node.root / "raft" / "incoming" / str(self._received)

        def finish(is_installed: bool) -> None:
            self._installing = False
            if not is_installed:
                node.incoming_transfer = None
            on_done()

        node.world.faults.tempt(node)

        def write() -> None:
            self._files.remove_tree(directory)
            self._files.make_directory(directory.parent)
            node.disk.operation("create", directory)
            node.disk.change(StoreImage(checkpoint.tables, synced=False), target=directory)
            self._files.sync_tree(directory)
            self._files.sync_directory(directory.parent)
            node.world.counts["installs"] += 1
            node.world.trace(node.id, f"checkpoint of {checkpoint.index} received")
            node.post(lambda: node.replica.install_checkpoint(directory, checkpoint.message, checkpoint.index, finish))

        node.attempt(write)


def _drop() -> None:
    """Ignore the loss of a message, or an answer that nobody awaits."""
