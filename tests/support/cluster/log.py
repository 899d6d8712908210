"""Replaces Raft: a proposal is committed at once, and all replicas apply it before the proposer continues."""

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from quiesce.errors import NotLeader
from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.text import clock_ms
from quiesce.v1.node_pb2 import NODE_ROLE_FOLLOWER, NODE_ROLE_LEADER
from quiesce.v1.records_pb2 import WriteRequest
from quiesce_core.base.waiting import Notifier
from quiesce_node.raft.node import ConsensusStatus, PeerProgress
from quiesce_node.raft.peers import DiskState
from quiesce_node.raft.timing import BarrierTimer
from tests.support.cluster.network import Listener
from tests.support.nodes.entries import Replica, entry
from tests.support.virtual_time import JumpingLoop

_COMMIT_S = 0.002


class InstantLog:
    """`before_apply` sees each command that a node proposes. It may change the command, or raise an error."""

    def __init__(self, replicas: dict[int, Replica], listeners: Mapping[int, Listener]) -> None:
        self.replicas = replicas
        self.listeners = listeners
        self.leader_id = 1
        self.before_apply: Callable[[Command], object] = lambda _: None
        self._lock = threading.Lock()

    def append(self, *commands: Command, diverged: Mapping[int, Sequence[Command]] | None = None) -> list[Outcome]:
        """Apply one entry on all replicas, and return its outcomes. The `diverged` replicas apply other commands."""
        with self._lock:
            index, term = self.replicas[self.leader_id].state.applied
            outcomes = {}
            for node_id, replica in self.replicas.items():
                entries: list[Any] = [entry(index + 1, *(diverged or {}).get(node_id, commands), term=max(term, 1))]
                outcomes[node_id] = replica.state.apply(entries)
        return [outcome for _, outcome in outcomes[self.leader_id]]


class InstantPeers:
    """The methods of `Peers` that the services use. No disk is full, and all clocks agree."""

    disk_state = DiskState()
    disks_changed = Notifier()

    def __init__(self, log: InstantLog) -> None:
        self._log = log

    @property
    def addresses(self) -> dict[int, str]:
        return {node_id: listener.address for node_id, listener in self._log.listeners.items()}

    members = addresses

    def get_quorum_time_ms(self) -> int:
        return clock_ms()

    def get_voter_disk_states(self) -> dict[int, DiskState]:
        return {}

    def find_unready_peers(self) -> set[int]:
        return set()


class InstantConsensus:
    """The methods of `Consensus` that the services of one node use."""

    def __init__(self, log: InstantLog, node_id: int, on_applied: Callable[[Command], None]) -> None:
        self._log = log
        self.node_id = node_id
        self._on_applied = on_applied
        self.peers = InstantPeers(log)
        self.barrier_timer = BarrierTimer()
        self.leader_changed = Notifier()
        self.applied_bytes = 0
        self.is_withdrawn = False
        self.list_state_transfers = list

    @property
    def is_leader(self) -> bool:
        return self._log.leader_id == self.node_id

    def is_new_leader(self) -> bool:
        return False

    def check_can_propose(self) -> None:
        if not self.is_leader:
            raise self.build_not_leader_error()

    def build_not_leader_error(self) -> NotLeader:
        return NotLeader(node_id=self.node_id, leader_address=self.peers.addresses[self._log.leader_id])

    async def propose(self, command: Command, *, timeout_s: float) -> Outcome:
        return (await self._commit([command]))[0]

    async def propose_writes(self, writes: Sequence[bytes], header: Command, *, timeout_s: float) -> list[Outcome]:
        commands = [Command(write=WriteRequest.FromString(write)) for write in writes]
        for command in commands:
            command.MergeFrom(header)
        return await self._commit(commands)

    async def _commit(self, commands: list[Command]) -> list[Outcome]:
        self.check_can_propose()
        for command in commands:
            self._log.before_apply(command)
        outcomes = self._log.append(*commands)
        self._on_applied(commands[-1])
        # Otherwise all events would have the same virtual time, and no order.
        await asyncio.sleep(_COMMIT_S if isinstance(asyncio.get_running_loop(), JumpingLoop) else 0)
        return outcomes

    async def await_read_barrier(self, *, timeout_s: float) -> int:
        return self._log.replicas[self.node_id].state.applied[0]

    def start_read_barrier(self) -> None:
        """Do nothing, because barriers take no time."""

    async def transfer_leadership(self, target: int, **_: object) -> int:
        self.check_can_propose()
        self._log.leader_id = target
        return target

    def get_status(self) -> ConsensusStatus:
        index, term = self._log.replicas[self.node_id].state.applied
        peers = {node: PeerProgress(index, listener.is_reachable) for node, listener in self._log.listeners.items()}
        return ConsensusStatus(
            role=NODE_ROLE_LEADER if self.is_leader else NODE_ROLE_FOLLOWER,
            term=term,
            leader_id=self._log.leader_id,
            commit_index=index,
            applied_index=index,
            last_index=index,
            voters=list(peers),
            peers=peers if self.is_leader else {},
        )

    def set_priority(self, priority: int) -> None:
        """Do nothing, because there are no elections."""
