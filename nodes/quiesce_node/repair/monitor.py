"""Compares the store of a serving node with the other replicas, and decides when it must be repaired.

Each node sends its report to all others, and judges only itself. The leader's only task is to propose the comparisons.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

import structlog

from quiesce.errors import QuiesceError
from quiesce.internal.v1.checkpoints_pb2 import RecordVerificationRequest
from quiesce.internal.v1.peer_pb2 import Command, CompareReplicas, ReplicaReport
from quiesce.v1.node_pb2 import RepairStatus
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_node.data_directory import DataDirectory
from quiesce_node.raft import Consensus
from quiesce_node.repair.comparison import ReplicaReports
from quiesce_node.repair.history import RepairHistory, StoreDamage
from quiesce_node.scrub.scheduler import Scrubber
from quiesce_node.state import ReplicatedState
from quiesce_node.state.divergence import list_diverged_members

COMPARISON_INTERVAL_S = 60.0
_MAX_LOG_SCRUB_INTERVAL_S = 600.0
_POLL_INTERVAL_S = 0.2
_OLD_STORE_POLL_INTERVAL_S = 5.0
# The pause after each proposal, so that a refusal or a faulty report cannot flood the log.
_PROPOSAL_PAUSE_S = 1.0
_PROPOSAL_TIMEOUT_S = 5.0
_OUTVOTED = "its rolling checksums differ from the majority"
_NAMED = "a verification has found that it differs from the majority"
_LOG_DAMAGED = "a file of its Raft log was damaged or missing"
_log = structlog.get_logger("repair")


@dataclass(kw_only=True, eq=False)
class ReplicaMonitor:
    """`run` must run as long as the node serves.

    Args:
        list_addresses: returns the addresses of the members, for clients.
        refuse_reads: is called with the reason why this node must serve no reads, or with an empty string.
        begin_repair: is called when the store is faulty, and a healthy majority can replace it.
    """

    data: DataDirectory
    consensus: Consensus
    state: ReplicatedState
    scrubber: Scrubber
    history: RepairHistory
    list_addresses: Callable[[], list[str]]
    refuse_reads: Callable[[str], None]
    begin_repair: Callable[[StoreDamage], None]
    _report: ReplicaReport = field(default_factory=ReplicaReport)
    # What is wrong with the store, and why its repair has not begun.
    _fault: str = ""
    _obstacle: str = ""

    def get_status(self) -> RepairStatus:
        """Return the result of the comparisons, and the recent repairs."""
        return RepairStatus(
            repairs=[
                RepairStatus.Repair(finished_ms=repair.finished_ms, cause=repair.cause)
                for repair in self.history.list_recent()
            ],
            compared_index=max(self.state.digests, default=0),
            tied_nodes=self._collect_reports().list_tied_voters(self.state.node_id),
            obstacle=self._obstacle,
            store_replaced_ms=self.history.get_last_store_repair().finished_ms,
        )

    async def run(self) -> None:
        """Watch the store and the Raft log until cancelled."""
        self._report.min_index = self.consensus.get_status().commit_index + 1
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._propose_comparisons())
            tasks.create_task(self._record_verdicts())
            tasks.create_task(self._scrub_log_periodically())
            tasks.create_task(self._remove_old_store_when_expendable())
            while True:
                self._judge_store()
                await asyncio.sleep(_POLL_INTERVAL_S)

    def _judge_store(self) -> None:
        fault = self._find_fault()
        if fault and not self._fault:
            _log.error("the store of this node is faulty", cause=fault)
        self._fault = fault
        self._report = self._build_report()
        self.consensus.peers.report_replica(self._report)
        replicas = self._collect_reports()
        # The cluster records only voters as diverged (see `_record_verdicts`), so a learner withdraws by itself.
        self.refuse_reads("" if self.state.node_id in replicas.voters else fault)
        self.scrubber.set_verification_wanted(replicas.has_fault())
        self._obstacle = self._find_obstacle(replicas) if fault else ""
        if fault and not self._obstacle:
            self.begin_repair(StoreDamage(fault, fault))

    def _find_fault(self) -> str:
        node_id = self.state.node_id
        if damage := self.scrubber.get_status().damage:
            return damage
        if self._collect_reports().is_outvoted(node_id):
            return _OUTVOTED
        if self.state.store.state.diverged.found_at.get(node_id, 0) > self.history.get_last_store_repair().store_index:
            return _NAMED
        return ""

    def _build_report(self) -> ReplicaReport:
        if self._fault:
            health = ReplicaReport.HEALTH_FAULTY
        elif self.scrubber.is_verified():
            health = ReplicaReport.HEALTH_VERIFIED
        else:
            health = ReplicaReport.HEALTH_SOUND
        return ReplicaReport(
            health=health,
            digests=self.state.digests,
            # A state transfer may have skipped the comparison that this node asked for at its start.
            min_index=max(self._report.min_index, self.state.installed_index + 1),
            voters=sorted(self.consensus.peers.voters),
        )

    def _collect_reports(self) -> ReplicaReports:
        peers = self.consensus.peers
        reports = {node: report for node, report in peers.replica_reports.items() if node in peers.members}
        return ReplicaReports(reports | {self.state.node_id: self._report}, peers.voters)

    def _find_obstacle(self, replicas: ReplicaReports) -> str:
        if refusal := self.history.explain_refusal(self.state.node_id, replicas.voters):
            return refusal
        if not replicas.find_repair_sources(self._report.min_index):
            return replicas.explain_missing_sources()
        return ""

    async def _propose_comparisons(self) -> None:
        """As the leader, propose a comparison each minute, and whenever a node asks for one."""
        due_at_s = time.monotonic() + COMPARISON_INTERVAL_S
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            if not self.consensus.is_leader or len(self.consensus.peers.members) == 1:
                continue
            wanted_index = max(report.min_index for report in self._collect_reports().reports.values())
            if max(self.state.digests, default=0) >= wanted_index and time.monotonic() < due_at_s:
                continue
            try:
                await self.consensus.propose(Command(compare_replicas=CompareReplicas()), timeout_s=_PROPOSAL_TIMEOUT_S)
                due_at_s = time.monotonic() + COMPARISON_INTERVAL_S
            except QuiesceError as error:
                _log.info("the replicas were not compared", error=error.message())
            await asyncio.sleep(_PROPOSAL_PAUSE_S)

    async def _record_verdicts(self) -> None:
        """Have this node recorded as diverged while its store is faulty. It then serves no reads, and does not lead."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            if (verdict := self._build_verdict()) is None:
                continue
            try:
                async with DaemonClient(self.list_addresses()) as client:
                    await client.admin.record_verification(verdict)
            except QuiesceError as error:
                _log.warning("the cluster has not recorded the health of this store", error=error.message())
            await asyncio.sleep(_PROPOSAL_PAUSE_S)

    def _build_verdict(self) -> RecordVerificationRequest | None:
        """Return the request that takes this node out of service or returns it, or None if nothing must change."""
        node_id = self.state.node_id
        applied = self.state.store.state
        diverged_nodes = list_diverged_members(applied)
        replicas = self._collect_reports()
        if node_id in diverged_nodes:
            # `_fault` may be older than the entry that has named this node.
            if self._find_fault() or not replicas.agrees_with_majority(node_id):
                return None
            return RecordVerificationRequest(index=applied.applied[0], cleared_nodes=[node_id])
        if node_id not in replicas.voters or set(replicas.voters) <= {node_id, *diverged_nodes}:
            return None
        request = RecordVerificationRequest(index=applied.applied[0], diverged_nodes=[node_id])
        if replicas.is_outvoted(node_id):
            return request
        # A finding of the scrub may come from a bug that all nodes have. So only the first node leaves service.
        request.only_first = True
        return request if self.scrubber.get_status().damage and not diverged_nodes else None

    async def _scrub_log_periodically(self) -> None:
        interval_s = min(self.scrubber.get_status().period_ms / 2000, _MAX_LOG_SCRUB_INTERVAL_S)
        while True:
            await self._record_log_repair()
            await asyncio.sleep(interval_s)
            await self.consensus.scrub_log()

    async def check_log_before_stop(self, timeout_s: float) -> None:
        """Scrub the segment that has the term and the vote. This is the last chance to rewrite it from memory."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.consensus.scrub_log(
                    only_last_segment=True, is_store_damaged=self.data.damage_marker.exists()
                )
                await self._record_log_repair()

    async def _record_log_repair(self) -> None:
        try:
            if self.consensus.take_log_repair():
                await asyncio.to_thread(self.history.add, _LOG_DAMAGED)
        except QuiesceError as error:
            _log.warning("the repair of the Raft log was not recorded", error=error.message())

    async def _remove_old_store_when_expendable(self) -> None:
        while await asyncio.to_thread(self.data.damaged_store.exists):
            await asyncio.sleep(_OLD_STORE_POLL_INTERVAL_S)
            if self._is_old_store_expendable():
                _log.info("removing the store that a repair has replaced", path=str(self.data.damaged_store))
                await asyncio.to_thread(shutil.rmtree, self.data.damaged_store, ignore_errors=True)

    def _is_old_store_expendable(self) -> bool:
        if self._fault or not self._collect_reports().agrees_with_majority(self.state.node_id):
            return False
        is_scrubbed = self.scrubber.get_status().completed_ms > 0
        return self.scrubber.lacks_space() or (is_scrubbed and not self.history.count_recent_stores())
