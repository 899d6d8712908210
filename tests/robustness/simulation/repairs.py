"""Damage to the store or the log of a node, and its repair.

The Raft node without a store, the choice of the sources and the installation are the product's. This module does the
work of the daemon around them: it sends the reports, and proposes the comparisons. Every scrub passes at once.
"""

from __future__ import annotations

import random
from functools import partial
from typing import TYPE_CHECKING

from quiesce.internal.v1.peer_pb2 import Command, CompareReplicas, ReplicaReport
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER
from quiesce_node.repair.comparison import ReplicaReports
from quiesce_node.state.membership import list_voter_ids
from tests.robustness.simulation.engine import StoreImage
from tests.robustness.simulation.violation import require

if TYPE_CHECKING:
    from tests.robustness.simulation.node import SimulatedNode
    from tests.robustness.simulation.simulator import Simulator

_REPORT_TICKS = 10


class Repairs:
    """Damages one store at a time. `victim` is the node whose store has not been replaced yet."""

    def __init__(self, world: Simulator) -> None:
        self._world = world
        self._rng = random.Random(f"{world.plan.seed} repairs")
        self.victim: SimulatedNode | None = None
        self._reports: dict[int, ReplicaReport] = {}

    def damage_store(self, node: SimulatedNode) -> None:
        """Destroy the store of a node, if the other voters can repair it."""
        world = self._world
        membership = world.applied.membership
        # The removal of a voter may be on its way.
        min_voters = 4 if world.plan.members_us else 3
        if self.victim or not node.up or membership is None or len(list_voter_ids(membership)) < min_voters:
            return
        if len(node.peers.voters) < 3:
            # The node has not learned of the other voters yet, so it would refuse a repair.
            return
        self.victim = node
        self._reports = {}
        world.trace(node.id, "its store is damaged")
        image = node.disk.names[node.state.store.engine.directory]
        assert isinstance(image, StoreImage)
        image.damaged = True
        node.has_store = False
        node.crash(power=self._rng.random() < 0.5)
        self._exchange_reports()

    def damage_log(self, node: SimulatedNode) -> None:
        """Let a node remove a segment from its log, as it does when the scrub has found damage."""
        if not (node.up and node.has_store):
            return

        def rewrite_log(durable_index: int) -> None:
            self._world.faults.tempt(node)
            segments = node.replica.log.list_segments()
            damaged = self._rng.choice((segments[-1], self._rng.choice(segments)))
            node.replica.repair_log(damaged.path, durable_index)
            self._world.counts["logs rewritten"] += 1

        node.post(lambda: node.applier.request_sync(lambda index: node.post(partial(rewrite_log, index))))

    def finish_repair(self, node: SimulatedNode, index: int) -> None:
        """Start a node with its new store. Until then, it may acknowledge more entries, or crash and begin again."""

        def restart() -> None:
            self._world.trace(node.id, f"is repaired with the store at {index}")
            self._world.counts["repairs"] += 1
            node.has_store = True
            node.crash(power=self._rng.random() < 0.5)

        node.later(self._rng.randint(0, 5 * self._world.plan.tick_us), restart)

    def _exchange_reports(self) -> None:
        world = self._world
        victim = self.victim
        assert victim is not None
        peers = [node for node in world.nodes.values() if node.up and node is not victim]
        if victim.has_store or victim.gone:
            self.victim = None
            for peer in peers:
                _deliver_report(peer, victim, ReplicaReport(health=ReplicaReport.HEALTH_SOUND))
            return
        world.scheduler.after(_REPORT_TICKS * world.plan.tick_us, self._exchange_reports)
        if not victim.up:
            return
        request = self._build_request(victim)
        for peer in peers:
            if (victim.id, peer.id) not in world.network.cut:
                _deliver_report(peer, victim, request)
            if (peer.id, victim.id) not in world.network.cut:
                self._reports[peer.id] = ReplicaReport(
                    health=ReplicaReport.HEALTH_VERIFIED, digests=peer.state.digests, voters=peer.peers.voters
                )
            if peer.replica.status.role == NODE_ROLE_LEADER and peer.id not in request.repair_sources:
                peer.effects.propose(Command(compare_replicas=CompareReplicas()), lambda _: None)

    def _build_request(self, victim: SimulatedNode) -> ReplicaReport:
        leader_report = self._reports.get(victim.replica.status.leader, ReplicaReport())
        replicas = ReplicaReports(self._reports, leader_report.voters or victim.peers.voters)
        require(not replicas.has_fault(), "the digests of intact replicas differ")
        min_index = victim.commit_at_start + 1
        return ReplicaReport(
            health=ReplicaReport.HEALTH_REPAIRING,
            min_index=min_index,
            repair_sources=replicas.find_repair_sources(min_index),
        )


def _deliver_report(receiver: SimulatedNode, sender: SimulatedNode, report: ReplicaReport) -> None:
    receiver.post(lambda: receiver.replica.on_replica_report(sender.id, report))
