"""Decides which node should lead. Every leadership transfer begins here.

A handicap is a reason why a node should not lead, such as a full disk or a drain. A leader only steps down in favor of
a node with a smaller handicap. All nodes rank handicaps the same way, so leadership cannot flap between two nodes.
"""

import enum

import structlog

from quiesce.errors import ClusterDegraded, InvalidRequest, NodeCannotLead, QuiesceError
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER
from quiesce_node.raft import Consensus, PeerProgress
from quiesce_node.state import ReplicatedState

# raft-rs: a voter rejects a candidate with a lower priority, unless the candidate's log is longer.
_PRIORITY = 0
_LOW_PRIORITY = -1
# A latency below _MIN_SLOW_MS, or less than _SLOW_FACTOR times another node's, is not worth a leader change.
_MIN_SLOW_MS = 25
_SLOW_FACTOR = 5
_log = structlog.get_logger("leadership")


class Handicap(enum.IntEnum):
    """Why a node should not lead, from the weakest reason to the strongest."""

    NONE = 0
    DISK_SLOW = 1
    DISK_FULL = 2
    DRAINED = 3
    DIVERGED = 4


def is_much_slower(fsync_ms: float, other_fsync_ms: float) -> bool:
    """Return whether a disk is so much slower than another one that the other node should do its work."""
    return fsync_ms >= max(_MIN_SLOW_MS, _SLOW_FACTOR * other_fsync_ms)


class NodeLeadership:
    """Provides the leader's view of the members, and chooses the target of a leadership transfer."""

    def __init__(self, consensus: Consensus, state: ReplicatedState) -> None:
        self._consensus = consensus
        self._state = state

    def get_member_progress(self) -> dict[int, PeerProgress]:
        """Return the voters and learners as this leader sees them, including itself; empty if it is not the leader."""
        status = self._consensus.get_status()
        if status.role != NODE_ROLE_LEADER:
            return {}
        return {**status.peers, self._consensus.node_id: PeerProgress(status.last_index, active=True)}

    def get_voter_progress(self) -> dict[int, PeerProgress]:
        """Return `get_member_progress` without the learners."""
        return {node_id: peer for node_id, peer in self.get_member_progress().items() if not peer.learner}

    def get_voters_as_leader(self) -> dict[int, PeerProgress]:
        """Check that this node is the leader, and return each voter's progress.

        Raises:
            NotLeader, NoLeader: this node is not the leader.
        """
        if voters := self.get_voter_progress():
            return voters
        raise self._consensus.build_not_leader_error()

    def update_election_priority(self) -> None:
        """Lower this node's election priority while it has a handicap. Call this whenever the handicap changes."""
        self._consensus.set_priority(_LOW_PRIORITY if self._get_handicap(self._consensus.node_id) else _PRIORITY)

    async def hand_over(self, timeout_s: float, *, below: Handicap = Handicap.DIVERGED, leaving: bool = False) -> int:
        """Transfer leadership to a reachable voter whose handicap is less than `below`. Return the new leader's id.

        A ready voter is preferred, then the smallest handicap, then the longest log, then the lowest id.

        Raises:
            ClusterDegraded: no other node can become the leader.
            The errors of `Consensus.transfer_leadership`, which also explains `leaving`.
        """
        voters = self.get_voters_as_leader()
        handicaps = {
            node_id: self._get_handicap(node_id)
            for node_id, voter in voters.items()
            if node_id != self._consensus.node_id and not self._find_obstacle(node_id, voter)
        }
        candidates = [node_id for node_id, handicap in handicaps.items() if handicap < below]
        if not candidates:
            raise ClusterDegraded(detail="no other node can take over as the leader")
        # A voter can have the whole log and still be far behind in applying it, which would stall all writes.
        unready = self._consensus.peers.find_unready_peers()
        target_id = min(
            candidates, key=lambda node_id: (node_id in unready, handicaps[node_id], -voters[node_id].match, node_id)
        )
        return await self._consensus.transfer_leadership(target_id, timeout_s=timeout_s, leaving=leaving)

    async def hand_over_to(self, target_id: int, timeout_s: float) -> int:
        """Transfer leadership to `target_id`, or to any serving node if it is 0. Return the new leader's id.

        Raises:
            InvalidRequest: the node is a learner, is drained, or has diverged.
            NodeCannotLead: the node is unreachable or far behind. Writes were not interrupted.
            The errors of `hand_over`.
        """
        if not target_id:
            return await self.hand_over(timeout_s, below=Handicap.DRAINED)
        # Check this first, because a follower may not know yet that a drain has ended.
        progress = self.get_voters_as_leader().get(target_id)
        if progress is None and target_id in self.get_member_progress():
            raise InvalidRequest(detail=f"node {target_id} is a learner, and only a voter can be the leader")
        if (handicap := self._get_handicap(target_id)) >= Handicap.DRAINED:
            reason = "is drained" if handicap is Handicap.DRAINED else "has diverged"
            raise InvalidRequest(detail=f"node {target_id} {reason} and cannot be the leader")
        if progress is not None and (obstacle := self._find_obstacle(target_id, progress)):
            raise NodeCannotLead(node_id=target_id, detail=obstacle)
        return await self._consensus.transfer_leadership(target_id, timeout_s=timeout_s)

    async def step_down(self, timeout_s: float, *, leaving: bool = False) -> None:
        """If this node leads, transfer leadership to a node with a smaller handicap. A failure is only logged.

        A node that is `leaving` (shutting down) accepts any successor that has not diverged.
        """
        if not self._consensus.is_leader:
            return
        below = Handicap.DIVERGED if leaving else self._get_handicap(self._consensus.node_id)
        try:
            await self.hand_over(timeout_s, below=below, leaving=leaving)
        except ClusterDegraded:
            return
        except QuiesceError as error:
            _log.warning("leadership transfer failed", error=str(error))

    def _find_obstacle(self, node_id: int, progress: PeerProgress) -> str:
        """Return why a leadership transfer to a voter would only block writes until it times out, or else ""."""
        if not progress.active:
            return "it does not respond to the leader"
        if self._is_receiving_store(node_id):
            return "its state transfer has not finished"
        lacks_entries = progress.match < self._consensus.get_status().commit_index
        if lacks_entries and node_id in self._consensus.peers.find_unready_peers():
            return "it is still catching up with the log"
        return ""

    def _is_receiving_store(self, node_id: int) -> bool:
        """Return whether a node is receiving or verifying a checkpoint, or lacks the disk space for one."""
        return any(
            transfer.received_bytes < transfer.total_bytes or transfer.installing or transfer.needed_free_bytes > 0
            for transfer in self._consensus.list_state_transfers()
            if transfer.node_id == node_id
        )

    def _get_handicap(self, node_id: int) -> Handicap:
        """Return the strongest known reason why a node should not lead."""
        applied = self._state.store.state
        peers = self._consensus.peers
        progress = self._consensus.get_status().peers.get(node_id)
        if node_id in applied.diverged.named_at or (progress is not None and progress.repairing):
            return Handicap.DIVERGED
        if node_id == applied.leases.drained_node_id:
            return Handicap.DRAINED

        disk = peers.disk_state if node_id == self._consensus.node_id else peers.get_voter_disk_states().get(node_id)
        if disk is None:
            return Handicap.NONE
        if disk.disk_full:
            return Handicap.DISK_FULL
        # A follower only compares itself with its leader, so it does not report a slow disk if both are slow.
        own_disk = peers.disk_state
        is_equally_slow = own_disk.disk_slow and not is_much_slower(own_disk.fsync_ms, disk.fsync_ms)
        return Handicap.DISK_SLOW if disk.disk_slow or is_equally_slow else Handicap.NONE
