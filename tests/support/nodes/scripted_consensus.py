"""The consensus of node 1 without a log, for tests of what a leader decides. The test sets what the leader sees."""

from types import SimpleNamespace
from typing import Any

from quiesce.errors import NoLeader, NotLeader, QuiesceError
from quiesce.internal.v1.peer_pb2 import DivergedNodes
from quiesce.v1.node_pb2 import NODE_ROLE_FOLLOWER, NODE_ROLE_LEADER, ReplicaLease, StateTransferStatus
from quiesce_core.base.waiting import Notifier
from quiesce_node.raft import ConsensusStatus, PeerProgress
from quiesce_node.raft.peers import DiskState, Peers
from quiesce_node.serving.leadership import NodeLeadership
from quiesce_node.store.metadata import Leases, StoreState
from tests.support.nodes.unguarded import build_consensus_options


class ScriptedConsensus:
    """Also stands for the replicated state. At first node 1 leads, and a node with a higher id has a longer log."""

    node_id = 1

    def __init__(self, voters: int = 3) -> None:
        self.leader_id = 1
        self.leader_changed = Notifier()
        self.priority = 0
        self.commit_index = 0
        self.transfers: list[StateTransferStatus] = []
        self.progress = {node: PeerProgress(10 + node, active=True) for node in range(1, voters + 1)}
        self.peers = Peers(
            node_id=1,
            cluster_id="c",
            members={node: f"h:{node}" for node in self.progress},
            options=build_consensus_options(),
            on_unreachable=lambda _: None,
            on_refused=lambda _: None,
        )
        self.store = SimpleNamespace(state=StoreState())
        stand_in: Any = self
        self.leadership = NodeLeadership(stand_in, stand_in)

    def set_state(self, *, drained: int = 0, diverged: tuple[int, ...] = ()) -> None:
        self.store.state = StoreState(
            leases=Leases(ReplicaLease(node_id=drained) if drained else None),
            diverged=DivergedNodes(named_at=dict.fromkeys(diverged, 1)),
        )

    def report_disks(self, disk_state: DiskState, *node_ids: int) -> None:
        for node_id in node_ids:
            if node_id == self.node_id:
                self.peers.report_disk_state(disk_state)
            else:
                self.peers.record_contact(node_id, "", disk_state=disk_state)

    @property
    def is_leader(self) -> bool:
        return self.leader_id == self.node_id

    def get_status(self) -> ConsensusStatus:
        role = NODE_ROLE_LEADER if self.is_leader else NODE_ROLE_FOLLOWER
        return ConsensusStatus(
            role=role,
            leader_id=self.leader_id,
            commit_index=self.commit_index,
            peers=self.progress if self.is_leader else {},
        )

    def build_not_leader_error(self) -> QuiesceError:
        return NotLeader(node_id=1, leader_address=f"h:{self.leader_id}") if self.leader_id else NoLeader()

    def list_state_transfers(self) -> list[StateTransferStatus]:
        return self.transfers

    def set_priority(self, priority: int) -> None:
        self.priority = priority

    async def transfer_leadership(self, target: int, **_: object) -> int:
        self.leader_id = target
        self.leader_changed.notify()
        return target
