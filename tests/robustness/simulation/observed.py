"""Wraps the replicated state of a node, and compares it with the reference state after each step."""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from quiesce.internal.v1.peer_pb2 import Membership, Outcome, TermHistory
from quiesce.v1.node_pb2 import CheckpointPosition
from quiesce_node.raft.applier import CheckpointMetadata, CommittedEntry
from quiesce_node.state import ReplicatedState
from tests.robustness.simulation.engine import StoreImage, applied_of, is_between_entries
from tests.robustness.simulation.reference import ReferenceState
from tests.robustness.simulation.violation import require

if TYPE_CHECKING:
    from tests.robustness.simulation.node import SimulatedNode


class ObservedState:
    """The state machine for the applier of a simulated node."""

    def __init__(self, node: SimulatedNode, state: ReplicatedState, applied: ReferenceState) -> None:
        self._node = node
        self._state = state
        self._all = applied
        state.hooks = replace(state.hooks, on_checkpoint=self._checkpoint_taken)
        self._check_state()

    @property
    def applied(self) -> tuple[int, int]:
        return self._state.applied

    def apply(self, entries: Sequence[CommittedEntry], awaited_ids: Container[int] | None) -> list[tuple[int, Outcome]]:
        for entry in entries:
            self._all.entry(self._node.id, entry)
        outcomes = self._state.apply(entries, awaited_ids)
        for proposal_id, outcome in outcomes:
            self._all.outcome(self._node.id, proposal_id, outcome)
        require(self._state.applied[0] == entries[-1].index, "the state does not say that the last entry is applied")
        self._check_state()
        return outcomes

    @property
    def membership(self) -> Membership | None:
        return self._state.membership

    @property
    def term_history(self) -> TermHistory:
        return self._state.term_history

    def create_checkpoint(self, directory: Path) -> CheckpointMetadata:
        made = self._state.create_checkpoint(directory)
        self._check_image(self._node.disk.names.get(directory), (made.index, made.term))
        return made

    def install_checkpoint(self, directory: Path) -> None:
        self._state.install_checkpoint(directory)
        self._check_state()

    def sync_applied_entries(self) -> int:
        index = self._state.sync_applied_entries()
        certain = self._node.durable.store_applied()[0]
        require(certain >= index, f"index {index} is said to be durable, and the disk is sure of {certain}")
        return index

    def _checkpoint_taken(self, epoch: int, position: CheckpointPosition) -> None:
        self._node.world.counts["checkpoints"] += 1
        # It need not survive a power failure.
        directory = self._state.checkpoints.get_path(epoch)
        image = self._check_image(self._node.disk.names.get(directory), (position.index, position.term))
        require(
            is_between_entries(image.certain),
            f"the checkpoint at index {position.index} has a part of the next entry",
        )

    def _check_image(self, image: object, applied: tuple[int, int]) -> StoreImage:
        require(isinstance(image, StoreImage), f"the checkpoint at {applied} is not on the disk")
        assert isinstance(image, StoreImage)
        found = applied_of(image.certain)
        require(found == applied, f"a checkpoint says {applied} and holds the state at {found}")
        self._all.state(self._node.id, image.certain)
        return image

    def _check_state(self) -> None:
        image = self._node.disk.names[self._state.store.engine.directory]
        assert isinstance(image, StoreImage)
        require(applied_of(image.newest) == self._state.applied, "the state says another index than its store")
        self._all.state(self._node.id, image.newest)
