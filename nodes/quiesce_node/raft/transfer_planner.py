"""Decides when a leader starts a state transfer, and which entries every node keeps for the running transfers.

The receiver is the authority on its transfer, and reports it to all its peers. So a node that becomes the leader
already knows which transfers are running, whoever sends them. `TransferPlanner` runs on the Raft thread, and does no
I/O. See docs/formats/state-transfer.md.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from quiesce.internal.v1.peer_pb2 import ReplicaReport
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER, StateTransferStatus
from quiesce_core._native import Status


class TransferOrder(NamedTuple):
    """An order to create a checkpoint, and to send it to node `receiver_id`."""

    receiver_id: int
    # The useless checkpoint that the receiver has reported, or "". It gives up no other checkpoint for the new one.
    replaced_checkpoint_id: str
    # The receiver has asked for the store, because its own is damaged.
    is_repair: bool


class TransferPlanner:
    """Tracks the cluster's state transfers. `is_peer_active` returns whether a node has been heard from recently."""

    def __init__(self, node_id: int, is_peer_active: Callable[[int], bool]) -> None:
        self._node_id = node_id
        self._is_peer_active = is_peer_active
        # What each receiver has last reported about its checkpoint.
        self._reports: dict[int, StateTransferStatus] = {}
        # For each node to which this node is sending, the applied index just before the checkpoint was created.
        self._outgoing: dict[int, int] = {}

    def record_report(self, peer: int, report: StateTransferStatus | None) -> None:
        """Record which checkpoint a peer is receiving, or that it is receiving none."""
        if report is not None and report.checkpoint_id:
            self._reports[peer] = report
        else:
            self._reports.pop(peer, None)

    def record_transfer_ended(self, peer: int) -> None:
        """Record that this node has stopped sending to a peer, whether or not the peer has installed the checkpoint."""
        self._outgoing.pop(peer, None)

    def list_needed_indexes(self, status: Status) -> dict[int, int]:
        """Return the index after which each receiver will need the log. Receivers that it cannot serve are omitted."""
        members = {*status.voters, *status.learners}
        reported = {peer: report.checkpoint_index for peer, report in self._reports.items()}
        needed_indexes: dict[int, int] = {}
        for peer, index in [*reported.items(), *self._outgoing.items()]:
            if peer in members and index >= status.first_index - 1:
                needed_indexes[peer] = min(index, needed_indexes.get(peer, index))
        return needed_indexes

    def plan_transfers(
        self, status: Status, applied_index: int, repair_requests: Mapping[int, ReplicaReport]
    ) -> list[TransferOrder]:
        """Return the transfers that this node must start now. `record_transfer_ended` must follow for each.

        A follower needs a checkpoint if the log no longer contains its next entry, or if it is waiting for a repair.
        """
        if status.role != NODE_ROLE_LEADER:
            return []
        orders = []
        for peer, _, next_index in status.progress:
            is_behind_log = next_index < status.first_index
            repair = repair_requests.get(peer)
            if repair is None:
                wants_checkpoint = is_behind_log
            else:
                wants_checkpoint = self._node_id in repair.repair_sources and repair.min_index <= applied_index
            # A node under repair normally has a complete log of its own, so this log need not reach its checkpoint.
            min_index = status.first_index - 1 if is_behind_log else 0
            if wants_checkpoint and self._is_peer_active(peer) and not self._is_served(peer, min_index, status):
                self._outgoing[peer] = applied_index
                replaced_id = self._reports[peer].checkpoint_id if peer in self._reports else ""
                orders.append(TransferOrder(peer, replaced_id, is_repair=repair is not None))
        return orders

    def _is_served(self, peer: int, min_index: int, status: Status) -> bool:
        """Return whether a member is already sending a checkpoint at `min_index` or later to `peer`."""
        if self._outgoing.get(peer, -1) >= min_index:
            return True
        report = self._reports.get(peer)
        if report is None or report.checkpoint_index < min_index:
            return False
        return report.installed or report.sender_id in (*status.voters, *status.learners)
