"""Compares the store of a serving node with the other replicas, and decides when it must be repaired.

Each node sends its report to all the others, but only decides about its own store. The leader's only task is to propose
the comparisons (see comparison.py). The monitor runs on the event loop.
"""

import asyncio
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import structlog

from quiesce.durations import ELECTION_WAIT_S, POLL_S, SLOW_POLL_S
from quiesce.errors import NotTied, QuiesceError, StateTransferRefused
from quiesce.internal.v1.checkpoints_pb2 import RecordVerificationRequest
from quiesce.internal.v1.peer_pb2 import Command, CompareReplicas, ReplicaReport
from quiesce.text import format_node_ids
from quiesce.v1.node_pb2 import RepairStatus
from quiesce_core.base.waiting import Notifier, run_periodically, subscribe
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_node.data_directory import DataDirectory
from quiesce_node.raft import Consensus
from quiesce_node.repair.comparison import ReplicaReports
from quiesce_node.repair.history import RepairHistory, StoreDamage
from quiesce_node.repair.ties import record_comparisons, record_decision
from quiesce_node.scrub.scheduler import Scrubber
from quiesce_node.state import ReplicatedState
from quiesce_node.state.divergence import list_diverged_members

COMPARISON_INTERVAL_S = 60.0
_MAX_LOG_SCRUB_INTERVAL_S = 600.0
_OLD_STORE_POLL_INTERVAL_S = 5.0
_OUTVOTED = "its rolling checksums differ from the majority"
_OVERRULED = "it was in a tie, and an operator named another node as correct"
_FAILED_VERIFICATION = "a verification found that it differs from the majority"
_LOG_DAMAGED = "one of its Raft log files was damaged or missing"
_log = structlog.get_logger("repair")


@dataclass(kw_only=True, eq=False)
class ReplicaMonitor:
    """Monitors this node's store and Raft log for damage. `run` must keep running while the node serves.

    Args:
        list_addresses: returns the members' client addresses.
        refuse_reads: called with the reason why this node must not serve reads, or with "" if it may.
        begin_repair: called when the store is faulty and a healthy majority can replace it.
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
    # What is wrong with the store. Empty if it is healthy.
    _fault: str = ""
    # Why the repair of a faulty store has not started.
    _obstacle: str = ""
    # Notified after each judgement of the store, which follows every change of the reports.
    _judged: Notifier = field(default_factory=Notifier)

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

    def explain_copy_refusal(self) -> str:
        """Return why this node's store must not be copied to another node, or an empty string."""
        node_id = self.state.node_id
        replicas = self._collect_reports()
        if replicas.is_known_wrong(node_id):
            return f"the data on node {node_id} is known to be wrong. `quiesce status` shows its repair"
        # A state transfer finds any other damage by itself, but checking the indexes would make it many times slower.
        if self.scrubber.has_index_damage():
            return f"the store of node {node_id} is damaged: an index does not match its records"
        return self._describe_tie(replicas)

    def check_may_send_store(self) -> None:
        """Raise StateTransferRefused if this node's store must not be copied."""
        if refusal := self.explain_copy_refusal():
            raise StateTransferRefused(node_id=self.state.node_id, detail=refusal)

    def check_store_sender(self, sender: int) -> None:
        """Raise StateTransferRefused if a checkpoint from `sender` could overwrite the only correct store."""
        replicas = self._collect_reports()
        refusal = self._describe_tie(replicas)
        if replicas.is_overruled(sender):
            refusal = f"the data on node {sender} is known to be wrong"
        if refusal:
            raise StateTransferRefused(node_id=self.state.node_id, detail=refusal)

    def _describe_tie(self, replicas: ReplicaReports) -> str:
        tied_voters = replicas.list_tied_voters(self.state.node_id)
        if not tied_voters:
            return ""
        return (
            f"the data on node {self.state.node_id} differs from {format_node_ids(tied_voters)}, and there is no "
            "majority to decide which is correct. First name the correct node: see `quiesce nodes resolve-tie --help`"
        )

    async def resolve_tie(self) -> list[int]:
        """Durably record that this node is correct, and that the nodes tied with it are wrong. Return their ids.

        Raises:
            NotTied: this node is not a voter in a tie.
            DiskFailed: the decision could not be stored.
        """
        node_id = self.state.node_id
        replicas = self._collect_reports()
        if node_id not in replicas.voters:
            raise NotTied(node_id=node_id, detail="it is a learner. Promote it first")
        if fault := self._find_fault():
            raise NotTied(node_id=node_id, detail=f"its own store is faulty: {fault}")
        await asyncio.to_thread(self.state.provenance.update, partial(record_decision, replicas, node_id))
        ties = self.state.provenance.current.ties
        overruled_nodes = sorted(node for node, tie in ties.items() if tie.decision_index)
        if not overruled_nodes:
            raise NotTied(node_id=node_id, detail="it is not in a tie")
        _log.warning("an operator named this node as the correct one of a tie", overruled_nodes=overruled_nodes)
        return overruled_nodes

    async def run(self) -> None:
        """Watch the store and the Raft log until cancelled."""
        # Ask the leader for a fresh comparison.
        self._report.min_index = self.consensus.get_status().commit_index + 1
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._propose_comparisons())
            tasks.create_task(self._record_verdicts())
            tasks.create_task(self._maintain_provenance())
            tasks.create_task(self._scrub_log_periodically())
            tasks.create_task(self._remove_old_store_when_expendable())
            await self._judge_store_after_changes()

    async def _judge_store_after_changes(self) -> None:
        local_notifiers = (self.state.changed, self.state.provenance.changed, self.scrubber.changed)
        with subscribe(*local_notifiers, self.consensus.leader_changed, self.consensus.peers.changed) as changes:
            while True:
                self._judge_store()
                self._judged.notify()
                # A fault needs repeated action, and some obstacles to a repair expire with time.
                await changes.wait(POLL_S if self._collect_reports().has_fault() else None)

    def _judge_store(self) -> None:
        """Check the store's health, report it to the peers, and start a repair if one is needed and possible."""
        fault = self._find_fault()
        if fault and not self._fault:
            _log.error("this node's store is faulty", cause=fault)
        self._fault = fault
        if fault and not self.consensus.is_leader:
            # The leader will send its store instead. A faulty leader continues, because its quorum may depend on it.
            self.consensus.state_transfers.cancel_transfers()
        self._report = self._build_report()
        self.consensus.peers.report_replica(self._report)

        replicas = self._collect_reports()
        # Only a voter asks to be marked as diverged (see `_record_verdicts`), so a learner stops serving on its own.
        self.refuse_reads("" if self.state.node_id in replicas.voters else fault)
        self.scrubber.set_verification_wanted(replicas.has_fault())
        self._obstacle = self._find_obstacle(replicas) if fault else ""
        if fault and not self._obstacle:
            self.begin_repair(StoreDamage(cause=fault, detail=fault))

    def _find_fault(self) -> str:
        """Return what is wrong with this node's store, or an empty string."""
        node_id = self.state.node_id
        if damage := self.scrubber.get_status().damage:
            return damage
        replicas = self._collect_reports()
        if replicas.is_outvoted(node_id):
            return _OVERRULED if replicas.is_overruled(node_id) else _OUTVOTED
        # A finding from before the last repair refers to the old store.
        diverged_at_index = self.state.store.state.diverged.found_at.get(node_id, 0)
        if diverged_at_index > self.history.get_last_store_repair().store_index:
            return _FAILED_VERIFICATION
        return ""

    def _build_report(self) -> ReplicaReport:
        if self._fault:
            health = ReplicaReport.HEALTH_FAULTY
        elif self.scrubber.is_verified():
            health = ReplicaReport.HEALTH_VERIFIED
        else:
            health = ReplicaReport.HEALTH_SOUND
        digests, provenance = self.state.get_digests_with_provenance()
        decision_index = max((tie.decision_index for tie in provenance.ties.values()), default=0)
        return ReplicaReport(
            health=health,
            digests=digests,
            provenance=provenance,
            # A state transfer may have skipped the comparison that this node requested at startup. An operator's
            # decision needs a new comparison to take effect.
            min_index=max(self._report.min_index, self.state.installed_index + 1, decision_index),
            voters=sorted(self.consensus.peers.voters),
        )

    def _collect_reports(self) -> ReplicaReports:
        peers = self.consensus.peers
        reports = {node: report for node, report in peers.replica_reports.items() if node in peers.members}
        return ReplicaReports(reports | {self.state.node_id: self._build_report()}, peers.voters)

    def _find_obstacle(self, replicas: ReplicaReports) -> str:
        if refusal := self.history.explain_refusal(self.state.node_id, replicas.voters):
            return refusal
        sources = replicas.find_repair_sources(self._report.min_index)
        if not sources:
            return replicas.explain_missing_sources()
        # Without its store, this node could no longer lead. If the correct node were then missing some of its entries,
        # and no other voter were running, no leader could be elected.
        if replicas.is_overruled(self.state.node_id) and self.consensus.get_status().leader_id not in sources:
            return "the node that was named as correct is not the leader yet"
        return ""

    async def _maintain_provenance(self) -> None:
        """Durably record with which stores this store has agreed, and with which it is tied."""
        warning = "could not update the store's provenance"
        await run_periodically(self._update_provenance, wake_on=[self._judged], errors=QuiesceError, warning=warning)

    async def _update_provenance(self) -> None:
        replicas = self._collect_reports()
        provenance = replicas.reports[self.state.node_id].provenance
        if provenance.origins or provenance.ties or replicas.has_fault():
            change = partial(record_comparisons, replicas, self.state.node_id, set(self.consensus.peers.members))
            await asyncio.to_thread(self.state.provenance.update, change)

    async def _propose_comparisons(self) -> None:
        """As the leader, propose a comparison each minute, and whenever a node asks for one."""
        due_at_s = time.monotonic() + COMPARISON_INTERVAL_S
        with subscribe(self._judged) as judgements:
            while True:
                if not self.consensus.is_leader or len(self.consensus.peers.members) == 1:
                    await judgements.wait()
                    continue
                wanted_index = max(report.min_index for report in self._collect_reports().reports.values())
                remaining_s = due_at_s - time.monotonic()
                if max(self.state.digests, default=0) >= wanted_index and remaining_s > 0:
                    await judgements.wait(remaining_s)
                    continue
                comparison = Command(compare_replicas=CompareReplicas())
                try:
                    await self.consensus.propose(comparison, timeout_s=ELECTION_WAIT_S)
                    due_at_s = time.monotonic() + COMPARISON_INTERVAL_S
                except QuiesceError as error:
                    _log.info("could not compare the replicas", error=error.message())
                # Pause after each attempt, because a refusal or a faulty report could otherwise flood the log.
                await asyncio.sleep(SLOW_POLL_S)

    async def _record_verdicts(self) -> None:
        """Keep this node marked as diverged while its store is faulty, so that it neither serves reads nor leads."""
        with subscribe(self._judged) as judgements:
            while True:
                while (verdict := self._build_verdict()) is None:
                    await judgements.wait()
                try:
                    async with DaemonClient(self.list_addresses()) as client:
                        await client.admin.record_verification(verdict)
                except QuiesceError as error:
                    _log.warning("could not report this store's health to the cluster", error=error.message())
                # Pause after each attempt, because a refusal or a faulty report could otherwise flood the log.
                await asyncio.sleep(SLOW_POLL_S)

    def _build_verdict(self) -> RecordVerificationRequest | None:
        """Return a request that marks this node as diverged or clears that mark, or None if no change is needed.

        A marked node serves no reads. Each node judges only itself, from the reports that the replicas exchange:

        * A marked node clears its mark once it has no fault and its data matches the majority's.
        * A voter marks itself if its data differs from the majority's, or if its scrub (the background check of
          its store) found damage. The last voter still serving never does, so that reads remain possible.
        """
        node_id = self.state.node_id
        store_state = self.state.store.state
        applied_index, _ = store_state.applied
        diverged_nodes = list_diverged_members(store_state)
        replicas = self._collect_reports()
        if node_id in diverged_nodes:
            # Look for a fault now, because the monitor's cached result may predate the entry that marked this node.
            if self._find_fault() or not replicas.agrees_with_majority(node_id):
                return None
            return RecordVerificationRequest(index=applied_index, cleared_nodes=[node_id])

        is_last_serving_voter = set(replicas.voters) <= {node_id, *diverged_nodes}
        if node_id not in replicas.voters or is_last_serving_voter:
            return None
        mark_request = RecordVerificationRequest(index=applied_index, diverged_nodes=[node_id])
        if replicas.is_outvoted(node_id):
            return mark_request
        # Damage found by the scrub could be a bug that affects all nodes, so only the first voter leaves service.
        # `only_first` repeats that check when the request is applied, in case several nodes ask at the same time.
        mark_request.only_first = True
        is_first_voter = set(replicas.voters).isdisjoint(diverged_nodes)
        return mark_request if self.scrubber.get_status().damage and is_first_voter else None

    async def _scrub_log_periodically(self) -> None:
        store_scrub_period_s = self.scrubber.get_status().period_ms / 1000
        interval_s = min(store_scrub_period_s / 2, _MAX_LOG_SCRUB_INTERVAL_S)
        while True:
            await self._record_log_repair()
            # The pause comes before the scrub, because the node has just read its newest segments at startup.
            await asyncio.sleep(interval_s)
            await self.consensus.scrub_log()

    async def check_log_before_stop(self, timeout_s: float) -> None:
        """Scrub the segment that holds the term and vote. Shutdown is the last chance to rewrite it from memory."""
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
            _log.warning("could not record the Raft log repair", error=error.message())

    async def _remove_old_store_when_expendable(self) -> None:
        while await asyncio.to_thread(self.data.damaged_store.exists):
            # This polls, because the answer also depends on the free space and on the other nodes.
            await asyncio.sleep(_OLD_STORE_POLL_INTERVAL_S)
            if self._is_old_store_expendable():
                _log.info("removing the old store after a repair", path=str(self.data.damaged_store))
                await asyncio.to_thread(shutil.rmtree, self.data.damaged_store, ignore_errors=True)

    def _is_old_store_expendable(self) -> bool:
        """Return whether the store that a repair replaced can be deleted.

        The new store must agree with the majority. Unless disk space is low, it must also have passed a scrub and be
        24 hours old.
        """
        if self._fault or not self._collect_reports().agrees_with_majority(self.state.node_id):
            return False
        is_scrubbed = self.scrubber.get_status().completed_ms > 0
        return self.scrubber.lacks_space() or (is_scrubbed and not self.history.count_recent_stores())
