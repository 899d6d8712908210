"""Checkpoints for followers whose log is too far behind: created, sent as a whole, installed and removed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from quiesce.errors import DiskFailed
from quiesce_core._native import describe_snapshot
from tests.robustness.simulation.engine import StoreImage
from tests.robustness.simulation.violation import require

if TYPE_CHECKING:
    from quiesce_node.raft.applier import StateMachine
    from tests.robustness.simulation.files import SimulatedFileSystem
    from tests.robustness.simulation.node import SimulatedNode

# Times in ticks: until an unused checkpoint is removed, until a transfer fails, before a retry, and for the transfer.
_UNUSED_AFTER = 200
_STALLED = 100
_PAUSE = 20
_TRAVELS = 10
# Probability that a checkpoint arrives a second time, late.
_LEFT_BEHIND = 0.2


class SimulatedStateTransfer:
    """Does the work of CheckpointSender and CheckpointReceiver, but sends whole files instead of chunks."""

    def __init__(self, node: SimulatedNode, state: StateMachine, files: SimulatedFileSystem) -> None:
        self._node = node
        self._state = state
        self._files = files
        self._made = 0
        # By index: the directory of each checkpoint, and the number of transfers that use it.
        self._there: dict[int, Path] = {}
        self._users: dict[int, int] = {}
        # By peer: the index of the checkpoint that is being sent, and the function that stops the transfer.
        self._sending: dict[int, tuple[int, Callable[[], None]]] = {}
        self._receiving = False
        self._received = 0

    def _later(self, ticks: int, event: Callable[[], None]) -> None:
        self._node.later(self._node.rng.randint(0, ticks * self._node.world.plan.tick_us), event)

    def _attempt(self, work: Callable[[], None]) -> Callable[[], None]:
        def attempted() -> None:
            self._node.attempt(work)

        return attempted

    # --- making and removing

    def start_checkpoint(self) -> None:
        """Create a checkpoint of the current state."""
        self._later(1, self._attempt(self._make))

    def _make(self) -> None:
        self._made += 1
        node = self._node
        node.world.faults.tempt(node)
        directory = node.root / "raft" / "outgoing" / str(self._made)
        try:
            self._files.make_directory(directory.parent)
            made = self._state.create_checkpoint(directory)
        except DiskFailed:
            self._files.remove_tree(directory)
            self._later(_PAUSE, lambda: node.post(lambda: node.replica.on_checkpoint_removed(None)))
            return
        node.world.trace(node.id, f"checkpoint of {made.index} made")
        node.world.counts["checkpoints"] += 1
        if made.index in self._there:
            self._files.remove_tree(directory)
        else:
            self._there[made.index] = directory
            self._expire(made.index, directory)
        node.post(lambda: node.replica.on_checkpoint_created(made))

    def _expire(self, index: int, directory: Path) -> None:
        def expired() -> None:
            if self._there.get(index) == directory:
                if self._users.get(index):
                    self._expire(index, directory)
                else:
                    self._attempt(lambda: self._forget(index))()

        self._later(_UNUSED_AFTER, expired)

    def _forget(self, index: int) -> None:
        if index in self._there:
            directory = self._there.pop(index)
            self._node.post(lambda: self._node.replica.on_checkpoint_removed(index))
            self._files.remove_tree(directory)

    def supersede_checkpoint(self, index: int) -> None:
        """Stop sending a checkpoint that is older than the beginning of the log, and remove it."""
        directory = self._there.pop(index, None)
        if directory is not None:
            for checkpoint, end in list(self._sending.values()):
                if checkpoint == index:
                    end()
            self._node.later(0, self._attempt(lambda: self._files.remove_tree(directory)))

    # --- sending

    def start_transfer(self, to: int, index: int, message: bytes) -> None:
        """Send the checkpoint of an index with its Raft message. An earlier transfer to the same peer is stopped."""
        node = self._node
        world = self._node.world
        # Stop the earlier transfer without a report to the replica.
        before = self._sending.pop(to, None)
        if before is not None:
            before[1]()
        if index not in self._there or to not in world.nodes:
            self._report(to, arrived=False)
            return
        image = node.disk.names[self._there[index]]
        assert isinstance(image, StoreImage)
        peer = world.nodes[to]
        life = node.life
        tables = image.newest
        self._users[index] = self._users.get(index, 0) + 1
        over = False

        def ended(arrived: bool) -> None:
            nonlocal over
            if over or node.life != life:
                return
            over = True
            self._users[index] -= 1
            if self._sending.get(to, (0, None))[1] is end:
                del self._sending[to]
                self._report(to, arrived=arrived)
            if arrived and not self._users[index]:
                node.attempt(lambda: self._forget(index))

        def end() -> None:
            ended(False)

        def answer(taken: bool) -> None:
            world.network.send(to, node.id, world.scheduler.now, lambda: ended(taken), lambda: None)

        def arrive() -> None:
            if peer.up and node.id not in peer.peers.removed:
                peer.checkpoints.receive(StoreImage(tables, synced=False), message, index, answer)

        self._sending[to] = index, end
        world.trace(node.id, f"-> {to} checkpoint of {index}")
        travels = node.rng.randint(0, _TRAVELS * world.plan.tick_us)
        world.network.send(node.id, to, world.scheduler.now + travels, arrive, lambda: None)
        if not world.healed and node.rng.random() < _LEFT_BEHIND:
            # A deposed leader can continue to send. Its checkpoint then arrives after those of newer leaders.
            node.world.scheduler.after(node.rng.randint(0, 2 * _STALLED * world.plan.tick_us), arrive)
        node.later(_STALLED * world.plan.tick_us, end)

    def cancel_transfers(self) -> None:
        """Stop all transfers, because this node is not the leader."""
        for _, end in list(self._sending.values()):
            end()

    def _report(self, to: int, *, arrived: bool) -> None:
        node = self._node
        self._later(0 if arrived else _PAUSE, lambda: node.post(lambda: node.replica.on_checkpoint_sent(to, arrived)))

    # --- receiving

    def receive(self, image: StoreImage, message: bytes, index: int, done: Callable[[bool], None]) -> None:
        """Write a checkpoint to the disk, and install it."""
        if self._receiving:
            done(False)
            return
        self._receiving = True
        self._received += 1
        node = self._node
        directory = node.root / "raft" / "incoming" / str(self._received)

        def ended(taken: bool) -> None:
            self._receiving = False
            done(taken)

        node.world.faults.tempt(node)

        def write() -> None:
            self._files.remove_tree(directory)
            self._files.make_directory(directory.parent)
            node.disk.operation("create", directory)
            node.disk.change(image, target=directory)
            self._files.sync_tree(directory)
            self._files.sync_directory(directory.parent)
            require(describe_snapshot(message)[1] == index, "the message is of another snapshot")
            node.world.counts["installs"] += 1
            node.world.trace(node.id, f"checkpoint of {index} received")
            node.post(lambda: node.replica.install_checkpoint(directory, message, index, ended))

        node.attempt(write)
