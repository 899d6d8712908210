"""The Raft node: decides what to do at each event and each tick, and owns the log and the Raft core.

`RaftNode` has no threads, no network and no clock, so that a simulation can drive it. In the daemon, `RaftThread` does.
A message that promises something is sent only after the promise is on disk.
"""

from __future__ import annotations

import bisect
import queue
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, cast

import structlog
from msgspec.structs import replace

from quiesce import reasons
from quiesce.errors import OutcomeUnknown, QuiesceError
from quiesce.internal.v1.peer_pb2 import Membership, ReplicaReport
from quiesce.limits import MEBIBYTE
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER, NODE_ROLE_UNSPECIFIED, NodeRole
from quiesce_core._native import LightReady, RaftCore, Ready, Status, snapshot_members
from quiesce_node.raft.applier import Applier, CheckpointMetadata, CommittedEntry
from quiesce_node.raft.log import DurableLog, HardState, LogPosition, LogRetention, LogState, StoredEntry
from quiesce_node.raft.membership import CoreMembership
from quiesce_node.raft.options import ConsensusOptions
from quiesce_node.raft.read_barriers import ReadBarriers
from quiesce_node.raft.startup import rewrite_log

_log = structlog.get_logger(__name__)


class Proposal(NamedTuple):
    """Commands that wait to be appended, in one entry. `data` is an encoded LogEntry with them."""

    proposal_id: int
    data: bytes
    commands: int = 1


class PeerMessages(NamedTuple):
    """Messages of one peer, in order. `size` is their total size in bytes."""

    sender: int
    messages: list[bytes]
    size: int
    # The first entry in the sender's log. 0: unknown.
    first_log_index: int = 0


class WaitingReader(NamedTuple):
    """A reader that waits for a read barrier. `RaftEffects.release_readers` gets it back."""

    reader: object


RaftEvent = Proposal | PeerMessages | WaitingReader | Callable[[], None]


@dataclass(frozen=True, slots=True)
class RaftEffects:
    """What a Raft node requests outside its thread. No function may block."""

    # Send messages: (node, message), in order for each node. Any message may be lost.
    send: Callable[[list[tuple[int, bytes]]], None]
    # Send a node the checkpoint of an index, with the Raft message that belongs to it. `on_checkpoint_sent` must
    # follow.
    send_checkpoint: Callable[[int, int, bytes], None]
    # Make a checkpoint. `on_checkpoint_created` or `on_checkpoint_removed` must follow.
    create_checkpoint: Callable[[], None]
    # Stop sending the checkpoint of an index and release it: the log no longer has the entries that follow it.
    supersede_checkpoint: Callable[[int], None]
    # Remove the directory of a received checkpoint.
    discard_checkpoint: Callable[[Path], None]
    # Reject proposals that were not applied and never will be. The error names the leader.
    refuse_proposals: Callable[[list[int]], None]
    # Fail proposals with an error.
    fail_proposals: Callable[[list[int], QuiesceError], None]
    # Release readers, because an index is applied.
    release_readers: Callable[[Sequence[object], int], None]
    # Report that the role, the term or the leader has changed.
    on_leader_changed: Callable[[], None]
    # Send something to every peer, to learn whether it refuses this node.
    probe_peers: Callable[[], None]
    # Ask a leader how much of the log this node has acknowledged. `check_log_has_acknowledged_entries` gets the answer.
    query_acknowledged_index: Callable[[int], None]


@dataclass(frozen=True, slots=True)
class PeerProgress:
    """A node as the leader sees it. `match` is the last index known to be on the node's disk."""

    match: int
    active: bool
    # A learner receives the log but has no vote.
    learner: bool = False
    # The tick of the last message from the node. -1: none.
    last_contact_tick: int = -1
    # The node has no store, so it can neither serve nor lead.
    repairing: bool = False


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """The status of a node's consensus. Every field is zero or empty before the start."""

    role: NodeRole.ValueType = NODE_ROLE_UNSPECIFIED
    term: int = 0
    # 0: unknown.
    leader_id: int = 0
    commit_index: int = 0
    applied_index: int = 0
    first_index: int = 0
    last_index: int = 0
    log_bytes: int = 0
    # Number of clock ticks since the start.
    tick: int = 0
    # The configuration of the Raft core. The membership in the state may be slightly newer.
    voters: Sequence[int] = ()
    learners: Sequence[int] = ()
    # Only on the leader. Includes the leader itself and the learners.
    peers: Mapping[int, PeerProgress] = field(default_factory=dict)


# The first bytes of an encoded eraftpb.Message of type MsgAppend.
_APPEND_MESSAGE = b"\x08\x03"


class RaftNode:
    """Connects the Raft core with the log, the applier and the peers.

    `post` schedules a call on the thread that drives the node.
    """

    def __init__(
        self,
        *,
        node_id: int,
        core: RaftCore,
        log: DurableLog,
        applier: Applier,
        effects: RaftEffects,
        post: Callable[[Callable[[], None]], None],
        options: ConsensusOptions,
        new_read_context: Callable[[], bytes],
    ) -> None:
        self.node_id = node_id
        self.core = core
        self.log = log
        self._applier = applier
        self._effects = effects
        self._post = post
        self._options = options
        self._ticks = 0
        self._hard_state = log.state.hard_state
        self._appended = AppendedProposals()
        self._membership = CoreMembership(core, log)
        # Proposals that are not in the log yet. They gather while earlier ones are replicated.
        self._waiting: list[Proposal] = []
        self._waiting_commands = self._waiting_bytes = 0
        # The number of commands that `_append_waiting_proposals` has processed. `Consensus` then releases their slots.
        self.processed_commands = 0
        # The tick of the last change of leader. None: this node leads, or there was no change.
        self._leadership_lost_tick: int | None = None
        self._barriers = ReadBarriers(new_read_context, retry_ticks=2 * options.heartbeat_ticks)
        # The last index that is committed, and the last one that the applier has received.
        self._committed = applier.applied
        self._delivered = applier.applied
        self._installing = False
        self._checkpointing = False
        self._retention = LogRetention(options)
        self._sync_requested = False
        # What a leader claims that this node has acknowledged, and the last index of the log at that time.
        self._claimed = [0, 0]
        # Above this size the log is checked at the next tick.
        self._size_check_threshold = options.compact_bytes
        # The tick of the last message from each node.
        self._last_contact_ticks: dict[int, int] = {}
        # The first entry in the log of each node, according to its last message.
        self._first_log_indexes: dict[int, int] = {}
        # The last report of each node that waits for a new store.
        self._repair_requests: dict[int, ReplicaReport] = {}
        # The nodes to which a checkpoint is being sent.
        self._checkpoint_receivers: set[int] = set()
        self._is_vote_delayed = log.is_tail_lost()
        if self._is_vote_delayed:
            _log.warning("this node delays its vote, because its log may lack entries", max_s=options.vote_delay_s)
            core.set_vote_delayed(True)
        if not options.has_store:
            core.forbid_campaigns()
        # The status of the core for other threads. It is replaced as a whole.
        self.status: Status = core.status()

    def process_events(self, events: Sequence[RaftEvent]) -> None:
        """Process the events since the last call, and carry out all their effects."""
        barriers: list[bytes] = []
        for event in events:
            match event:
                case Proposal():
                    self._waiting.append(event)
                    self._waiting_commands += event.commands
                    self._waiting_bytes += len(event.data)
                case PeerMessages():
                    self._last_contact_ticks[event.sender] = self._ticks
                    self._first_log_indexes[event.sender] = event.first_log_index
                    self._step_peer_messages(event.sender, event.messages)
                case WaitingReader():
                    barriers.append(self._barriers.begin_round(event.reader, self._ticks))
                case _:
                    event()
        if barriers:
            self.core.read_index(barriers)
        self._advance_core()
        if self._waiting and not self._should_batch_proposals():
            self._append_waiting_proposals()
            self._advance_core()
        if self._barriers.ready:
            self._release_readers()
        if not self._checkpointing and self.core.snapshot_wanted() is not None:
            self._checkpointing = True
            self._effects.create_checkpoint()

    def tick(self) -> None:
        """Advance the clock by one tick."""
        self._ticks += 1
        # While the core considers a membership change unapplied, it starts no election and accepts no further change.
        self._report_applied_index()
        self.core.tick()
        if self._ticks % self._options.heartbeat_ticks == 0 and self._should_start_first_election():
            self.core.campaign()
        if overdue := self._barriers.renew_overdue_rounds(self._ticks):
            self.core.read_index(overdue)
        self.process_events(())
        self._end_vote_delay_if_due()
        self._send_requested_stores()
        self._fail_orphaned_proposals()
        if self._ticks % self._options.election_ticks == 0 or self.log.size > self._size_check_threshold:
            self._check_log_size()
        if self._ticks % self._options.election_ticks == 0:
            self._probe_if_silent()
        self.update_status()

    # --- from a proposal to the applier

    def _should_batch_proposals(self) -> bool:
        """Return whether the waiting proposals wait for more (group commit).

        An entry costs each node a message and an fsync, whatever it contains. So proposals gather while an entry of
        this leader is on its way to a majority, unless they would fill an entry. A lone proposal never waits.
        """
        return (
            self._appended.get_last_index_in_term(self.status.term) > self._committed
            and self.status.role == NODE_ROLE_LEADER
            and self._waiting_bytes < self._options.entry_bytes
            and self._waiting_commands < self._options.entry_commands
        )

    def _append_waiting_proposals(self) -> None:
        """Append the waiting proposals to the log of the core, or refuse them. `_handle_ready` writes them to disk."""
        proposals = self._waiting
        if self.log.size > self._options.memory_bytes:
            error = reasons.node_overloaded(node_id=self.node_id, detail="its log is full", retry_ms=500)
            self._fail_proposals([proposal.proposal_id for proposal in proposals], error)
        else:
            packed = pack_proposals(
                proposals, max_commands=self._options.entry_commands, max_bytes=self._options.entry_bytes
            )
            appended = self.core.propose([entry.data for entry in packed])
            if appended is not None:
                first_index, term = appended
                for index, entry in enumerate(packed, first_index):
                    self._appended.add(index, term, entry.proposal_ids)
            elif (status := self.core.status()).role == NODE_ROLE_LEADER and status.transferee:
                # The transfer ends within an election timeout, whether it succeeds or not.
                return
            else:
                self._effects.refuse_proposals([proposal.proposal_id for proposal in proposals])
        self.processed_commands += self._waiting_commands
        self._waiting = []
        self._waiting_commands = 0
        self._waiting_bytes = 0

    def _advance_core(self) -> None:
        """Carry out what the core wants, and pass committed entries on."""
        leader_changed = False
        while (ready := self.core.ready()) is not None:
            leader_changed |= ready.soft_state is not None
            self._handle_ready(ready)
        if leader_changed:
            self._on_leader_changed()
        if self._delivered < self._committed and self._options.has_store:
            self._deliver_committed_entries()

    def _handle_ready(self, ready: Ready) -> None:
        """Write what the core wants to be durable, and send its messages."""
        # A single voter becomes leader at the moment it starts an election. If it sent messages before the new term is
        # on disk, it could lead the same term again after a crash. Then a learner could get two different entries with
        # the same index and term.
        new_term = ready.hard_state is not None and ready.hard_state[0] != self._hard_state.term
        if ready.commit_first or new_term:
            self._persist_ready(ready)
            self._send_messages(ready)
        else:
            # A leader may send its appends before its own write ends: it acknowledges its own entries only after
            # `advance`.
            self._send_messages(ready)
            self._persist_ready(ready)
        if ready.persisted_messages:
            self._effects.send(ready.persisted_messages)
        for index, context in ready.read_states:
            self._barriers.record_read_index(context, index)
        light_ready = self.core.advance()
        if light_ready.commit is not None:
            self._hard_state = self._hard_state._replace(commit=light_ready.commit)
            if light_ready.commit_first:
                self.log.append(self._hard_state, [])
        if light_ready.messages or light_ready.snapshots:
            self._send_messages(light_ready)
        self._committed = max(self._committed, ready.committed, light_ready.committed)
        if ready.snapshot is not None:
            self._membership.reconfigure_after_state_transfer(ready.snapshot[0], self._hard_state)

    def _persist_ready(self, ready: Ready) -> None:
        if ready.hard_state is not None:
            self._hard_state = HardState(*ready.hard_state)
        if ready.snapshot is not None:
            index, term, _, voters, learners = ready.snapshot
            state = LogState(self._hard_state, LogPosition(index, term), tuple(voters), tuple(learners))
            self.log.reset(replace(state, membership=self.log.state.membership))
        if ready.entries or ((ready.must_sync or ready.commit_first) and ready.snapshot is None):
            self.log.append(self._hard_state, [StoredEntry(*entry) for entry in ready.entries])

    def _send_messages(self, ready: Ready | LightReady) -> None:
        if ready.messages:
            self._effects.send(ready.messages)
        for peer_id, index, message in ready.snapshots:
            self._send_checkpoint(peer_id, index, message)

    def _send_checkpoint(self, peer_id: int, index: int, message: bytes) -> None:
        self._checkpoint_receivers.add(peer_id)
        self._retention.record_checkpoint_sent(peer_id, index)
        self._effects.send_checkpoint(peer_id, index, message)

    def _deliver_committed_entries(self) -> None:
        """Pass committed entries to the applier, as far as its queue allows."""
        while self._delivered < self._committed and self._applier.can_accept_entries():
            raw_entries = self.core.entries(self._delivered + 1, self._committed + 1, MEBIBYTE)
            entries = [CommittedEntry(*entry) for entry in raw_entries]
            if lost_ids := self._appended.pop_lost_proposals(entries):
                self._effects.refuse_proposals(lost_ids)
            size = 0
            for entry in entries:
                size += len(entry.data)
                if entry.changes_members:
                    self._membership.record_pending_change(entry.index)
            self._applier.submit(entries, size)
            self._delivered = entries[-1].index

    def _release_readers(self) -> None:
        """Release the readers whose index is applied."""
        self._applier.wake_when_applied(self._barriers.ready[0][0])
        applied = self._applier.applied
        if readers := self._barriers.pop_ready_readers(applied):
            self._effects.release_readers(readers, applied)
        self._applier.wake_when_applied(self._barriers.ready[0][0] if self._barriers.ready else None)

    # --- other events

    def _step_peer_messages(self, sender: int, messages: list[bytes]) -> None:
        log_is_full = self.log.size > self._options.memory_bytes and self._will_log_shrink()
        accepted = []
        for message in messages:
            # The leader sends dropped messages again.
            if message.startswith(_APPEND_MESSAGE) and (log_is_full or not self._options.accepts_append(len(message))):
                continue
            accepted.append(message)
        self.core.step(sender, accepted)
        if (claim := self.core.claim()) is not None:
            leader, *self._claimed = claim
            self._effects.query_acknowledged_index(leader)

    def _will_log_shrink(self) -> bool:
        """Return whether the log will shrink without new entries, because the store still has to catch up with it.

        Otherwise the rest of the log is not committed. Then the node must accept appends, although the log is full:
        only they can shorten it, by committing or replacing entries.
        """
        return self._sync_requested or self._applier.applied < self._committed

    def change_membership(self, proposal_id: int, kind: str, node: int, data: bytes) -> None:
        """Append an entry that changes the membership.

        `kind` is the kind of change, as `RaftCore.propose_membership` names it. `data` is a LogEntry with one command.
        """
        status = self.core.status()
        if status.role == NODE_ROLE_LEADER and status.changing:
            self._fail_proposals([proposal_id], reasons.membership_changing())
            return
        appended = self.core.propose_membership(kind, node, data)
        if appended is None:
            self._effects.refuse_proposals([proposal_id])
            return
        self._appended.add(*appended, [proposal_id])

    def on_checkpoint_delivered(self, peer: int) -> None:
        """Keep the whole log for a follower that begins to install a checkpoint. A later one could reuse no files."""
        self._retention.record_checkpoint_installed(peer)

    def on_checkpoint_sent(self, peer: int, installed: bool) -> None:
        """Process the result of sending a checkpoint."""
        self._checkpoint_receivers.discard(peer)
        if installed:
            self._repair_requests.pop(peer, None)
            self._retention.record_checkpoint_installed(peer)
        self.core.report_snapshot(peer, installed)

    def on_checkpoint_created(self, metadata: CheckpointMetadata) -> None:
        """Process the report that a checkpoint is ready to be sent."""
        self._checkpointing = False
        self._retention.add_checkpoint(metadata.index)
        voters, learners = self._membership.get_checkpoint_configuration(metadata.membership)
        self.core.set_snapshot(metadata.index, metadata.term, b"", voters, learners)

    def on_checkpoint_removed(self, index: int | None) -> None:
        """Process the report that a checkpoint was removed. None: it could not be made."""
        if index is None:
            self._checkpointing = False
            return
        self._retention.remove_checkpoint(index)
        self.core.clear_snapshot()

    def install_checkpoint(self, directory: Path, message: bytes, index: int, on_done: Callable[[bool], None]) -> None:
        """Replace the state with a complete checkpoint that was received, then inform the core.

        The store comes first, the log second. After a crash in between, the store is ahead of its log. The next start
        handles that (`startup.align_log_with_store`).
        """
        if self._installing or self.node_id not in snapshot_members(message):
            # The core refuses a checkpoint whose members do not include this node. So the state must not be replaced
            # either.
            self._effects.discard_checkpoint(directory)
            on_done(False)
            return
        if not self._options.has_store:
            self._install_replacement_store(directory, index, on_done)
            return
        if index <= max(self._committed, self._applier.applied):
            self.core.restore(message)
            self._effects.discard_checkpoint(directory)
            on_done(True)
            return
        self._installing = True

        def finish_installation(is_installed: bool) -> None:
            self._installing = False
            if is_installed:
                self._delivered = max(self._delivered, index)
                self._fail_proposals(
                    self._appended.pop_proposals_through(index),
                    OutcomeUnknown(detail="the node received a newer state before it saw the result"),
                )
                self.core.restore(message)
            self._effects.discard_checkpoint(directory)
            on_done(is_installed)

        self._submit_checkpoint(directory, finish_installation)

    def _submit_checkpoint(self, directory: Path, finish: Callable[[bool], None]) -> None:
        """Let the applier install a checkpoint, and then call `finish` on the Raft thread."""
        self._applier.install_checkpoint(directory, lambda is_installed: self._post(lambda: finish(is_installed)))

    def on_membership_applied(self, index: int, membership: Membership | None) -> None:
        """Process the membership as of the applied `index`.

        Called after every entry that was meant to change the membership, even if it was refused, and after any other
        change of the membership.
        """
        self._membership.apply_membership(index, membership, self._hard_state)
        self._report_applied_index()
        self.update_status()

    def check_log_has_acknowledged_entries(self, leader: int, term: int, index: int) -> None:
        """Check that this log has the entries that this node has acknowledged, according to `leader`.

        A log becomes shorter only if a later leader replaces entries. So the answer proves nothing if `term` is older
        than the term of this node.

        Raises:
            LogRolledBack: entries are missing.
        """
        status = self.core.status()
        # Since the claim, the leader may have sent missing entries again. So use the end of the log at that time.
        claimed_index, last_index = self._claimed
        if not last_index < claimed_index <= index:
            last_index = status.last_index
        if term >= status.term and index > last_index:
            raise reasons.log_rolled_back(node_id=self.node_id, last=last_index, acknowledged=index, leader_id=leader)
        self._claimed = [0, 0]

    # --- damaged disks: see docs/decisions/0190-a-node-repairs-its-store.md

    def on_replica_report(self, peer: int, report: ReplicaReport) -> None:
        """Process what another node reports about its store."""
        if report.health == ReplicaReport.HEALTH_REPAIRING:
            self._repair_requests[peer] = report
        else:
            self._repair_requests.pop(peer, None)

    def _send_requested_stores(self) -> None:
        """As the leader, send a checkpoint to each member that asks this node for one, even if its log is complete."""
        for peer, request in self._repair_requests.items():
            if (
                self.node_id in request.repair_sources
                and self.status.role == NODE_ROLE_LEADER
                and peer in (*self.status.voters, *self.status.learners)
                and self._is_peer_active(peer)
                and peer not in self._checkpoint_receivers
                and request.min_index <= self._applier.applied
                and (snapshot := self.core.build_snapshot_message(peer, request.min_index)) is not None
            ):
                self._send_checkpoint(peer, *snapshot)

    def _install_replacement_store(self, directory: Path, index: int, on_done: Callable[[bool], None]) -> None:
        """Install a checkpoint on a node without a store. The log stays as it is, and the next start aligns the two."""
        if index < self.log.state.base.index:
            self._effects.discard_checkpoint(directory)
            on_done(False)
            return
        self._installing = True

        def finish_installation(is_installed: bool) -> None:
            # After a success the node restarts, and must accept no second store until then.
            self._installing = is_installed
            on_done(is_installed)

        self._submit_checkpoint(directory, finish_installation)

    def repair_log(self, damaged_path: Path, durable_index: int) -> None:
        """Rewrite the log from memory, unless a compaction has removed the damaged segment meanwhile."""
        self._advance_core()
        if any(segment.path == damaged_path for segment in self.log.list_segments()):
            _log.error("a file of the Raft log is damaged or missing", file=str(damaged_path))
            self._report_applied_index()
            rewrite_log(self.core, self.log, durable_index, self._options)

    def _end_vote_delay_if_due(self) -> None:
        is_overdue = self._ticks * self._options.tick_ms >= self._options.vote_delay_s * 1000
        if not self._is_vote_delayed or not (self.status.leader or is_overdue):
            return
        if not self.status.leader:
            _log.warning("this node votes although a voter is missing. Writes that only that voter has may be lost")
        self._is_vote_delayed = False
        self.core.set_vote_delayed(False)
        self.log.clear_tail_lost()

    # --- regular checks

    def _on_leader_changed(self) -> None:
        self.update_status()
        is_leader = self.status.role == NODE_ROLE_LEADER
        self._leadership_lost_tick = None if is_leader else self._ticks
        self._effects.on_leader_changed()

    def _fail_orphaned_proposals(self) -> None:
        """Fail proposals from a lost leadership if their outcome stays unknown for too long."""
        if self._leadership_lost_tick is None or not self._appended:
            return
        if (self._ticks - self._leadership_lost_tick) * self._options.tick_ms >= self._options.orphan_grace_s * 1000:
            detail = f"node {self.node_id} lost leadership before a majority stored the write"
            self._fail_proposals(self._appended.clear(), OutcomeUnknown(detail=detail))

    def _should_start_first_election(self) -> bool:
        """Return whether this node should start the first election of a new cluster, without waiting for a timeout.

        A node that has never voted, with an empty log, may also be new in an existing cluster. Then the other nodes
        refuse the pre-vote, because they have a leader.
        """
        status = self.core.status()
        is_new = not status.vote and status.last_index < status.first_index
        return is_new and not status.leader and self.node_id == min(status.voters, default=0)

    def _report_applied_index(self) -> None:
        self.core.advance_apply_to(self._membership.limit_applied_index(self._applier.applied))

    def _check_log_size(self) -> None:
        self._size_check_threshold = max(self._size_check_threshold, self.log.size + self._options.segment_bytes)
        is_due = self.log.size > self._options.compact_bytes and not self._sync_requested
        # A log may be retained for days. The store is synced only if that allows a compaction.
        if is_due and self._find_compaction_index(self._committed):
            self._sync_requested = True
            self._applier.request_sync(lambda index: self._post(lambda: self._compact_log(index)))

    def _probe_if_silent(self) -> None:
        """Send something to the peers if none of them sends anything.

        A voter would start an election and get answers, but a node without a vote cannot do that. The leader that
        removed it may have died before it could report the removal.
        """
        if self.node_id not in self.status.voters and not any(
            self._is_peer_active(node) for node in self._last_contact_ticks
        ):
            self._effects.probe_peers()

    def _find_compaction_index(self, durable_index: int) -> int:
        """Return the index up to which the log can be dropped if the store is durable up to `durable_index`, or 0."""
        status = self.core.status()
        match_indexes = {node: match for node, match, _, _ in status.progress}
        if status.role == NODE_ROLE_LEADER:
            resume_indexes = self._retention.list_resume_indexes(status.first_index, match_indexes)
        else:
            # Only the leader knows what the members need. A follower keeps the same entries, because it may lead next.
            resume_indexes = [self._first_log_indexes.get(status.leader, 0) - 1]
        limits = self._retention.compute_compaction_limits(
            durable_index=durable_index,
            first_index=status.first_index,
            match_indexes={node: match for node, match in match_indexes.items() if self._is_peer_active(node)},
            resume_indexes=resume_indexes,
        )
        return max(self.log.find_compaction_index(max_index, keep_bytes) for max_index, keep_bytes in limits)

    def _compact_log(self, durable_index: int) -> None:
        self._sync_requested = False
        self._report_applied_index()
        index = self._find_compaction_index(min(durable_index, self.core.status().applied))
        term = self.core.term_at(index) if index else None
        if term is not None:
            self.log.compact(LogPosition(index, term))
            self.core.compact(index)
            for checkpoint in self._retention.find_obsolete_checkpoints(index):
                self.on_checkpoint_removed(checkpoint)
                self._effects.supersede_checkpoint(checkpoint)
        self._size_check_threshold = max(self._options.compact_bytes, self.log.size) + self._options.segment_bytes

    def _fail_proposals(self, proposal_ids: list[int], error: QuiesceError) -> None:
        if proposal_ids:
            self._effects.fail_proposals(proposal_ids, error)

    def _is_peer_active(self, node: int) -> bool:
        """Return whether another node has sent anything within an election timeout."""
        last_contact_tick = self._last_contact_ticks.get(node)
        return last_contact_tick is not None and self._ticks - last_contact_tick <= self._options.election_ticks

    def update_status(self) -> None:
        """Update `status`, which other threads read."""
        self.status = self.core.status()

    # --- for other threads

    def build_status(self, *, removed: Collection[int] = ()) -> ConsensusStatus:
        """Return the status, which is up to one tick old. `removed` are the ids of removed nodes."""
        status = self.status
        peers = {
            node: PeerProgress(
                match=match,
                active=node == self.node_id or self._is_peer_active(node),
                learner=node in status.learners,
                last_contact_tick=self._last_contact_ticks.get(node, -1),
                repairing=node in self._repair_requests,
            )
            for node, match, _, _ in status.progress
        }
        return ConsensusStatus(
            role=cast("NodeRole.ValueType", status.role),
            term=status.term,
            leader_id=0 if status.leader in removed else status.leader,
            commit_index=status.commit,
            applied_index=self._applier.applied,
            first_index=status.first_index,
            last_index=status.last_index,
            log_bytes=self.log.size,
            tick=self._ticks,
            voters=status.voters,
            learners=status.learners,
            peers=peers,
        )

    def get_acknowledged_position(self, node: int) -> tuple[int, int]:
        """Return the term in which this node leads, and the last index that `node` acknowledged. Any thread.

        Returns (0, 0) if this node is not the leader.
        """
        status = self.status
        if status.role != NODE_ROLE_LEADER:
            return 0, 0
        return status.term, next((match for peer_id, match, _, _ in status.progress if peer_id == node), 0)


class PackedEntry(NamedTuple):
    """An encoded LogEntry, and the ids of the proposals in it."""

    data: bytes
    proposal_ids: list[int]


def pack_proposals(proposals: Iterable[Proposal], *, max_commands: int, max_bytes: int) -> list[PackedEntry]:
    """Pack proposals into entries of at most `max_commands` commands and `max_bytes` bytes.

    A larger proposal gets its own entry.
    """
    packed: list[PackedEntry] = []
    parts: list[bytes] = []
    ids: list[int] = []
    command_count = entry_bytes = 0
    for proposal in proposals:
        if ids and (command_count + proposal.commands > max_commands or entry_bytes + len(proposal.data) > max_bytes):
            packed.append(PackedEntry(b"".join(parts), ids))
            parts = []
            ids = []
            command_count = 0
            entry_bytes = 0
        # Encoded messages can be concatenated: the result has the commands of both.
        parts.append(proposal.data)
        ids.append(proposal.proposal_id)
        command_count += proposal.commands
        entry_bytes += len(proposal.data)
    if ids:
        packed.append(PackedEntry(b"".join(parts), ids))
    return packed


class AppendedProposals:
    """The entries that this node appended as leader and that are not committed yet, by index.

    (index, term) identifies an entry forever. A proposal has certainly failed only if another entry is committed at its
    index, or one of a later term before it. An entry that was only overwritten in this log may exist on another node,
    and a later leader may commit it.
    """

    def __init__(self) -> None:
        # (index, term, proposal ids)
        self._entries: list[tuple[int, int, list[int]]] = []

    def __bool__(self) -> bool:
        return bool(self._entries)

    def get_last_index_in_term(self, term: int) -> int:
        """Return the index of the last entry if it is of `term`, or 0. Others may never be committed."""
        return self._entries[-1][0] if self._entries and self._entries[-1][1] == term else 0

    def add(self, index: int, term: int, proposal_ids: list[int]) -> None:
        """Add an appended entry."""
        bisect.insort(self._entries, (index, term, proposal_ids))

    def pop_lost_proposals(self, committed_entries: Sequence[CommittedEntry]) -> list[int]:
        """Remove the entries that were committed. Return the ids of proposals that were replaced by other entries."""
        first_index = committed_entries[0].index
        lost_ids: list[int] = []
        for index, term, proposal_ids in self._pop_entries_through(committed_entries[-1].index):
            if index < first_index or committed_entries[index - first_index].term != term:
                lost_ids += proposal_ids
        # Terms never decrease along a log, so no entry of an older term can follow. A leader that was elected again
        # must not wait for those indexes: its pacer may hold back all further proposals until these have an outcome.
        last_term = committed_entries[-1].term
        lost_ids += [lost_id for _, term, proposal_ids in self._entries if term < last_term for lost_id in proposal_ids]
        self._entries = [(index, term, ids) for index, term, ids in self._entries if term >= last_term]
        return lost_ids

    def pop_proposals_through(self, index: int) -> list[int]:
        """Remove the entries up to `index` after a state transfer hid their outcomes. Return their proposal ids."""
        return [proposal_id for _, _, proposal_ids in self._pop_entries_through(index) for proposal_id in proposal_ids]

    def clear(self) -> list[int]:
        """Remove all entries. Return their proposal ids."""
        return self.pop_proposals_through(self._entries[-1][0]) if self._entries else []

    def _pop_entries_through(self, last_index: int) -> list[tuple[int, int, list[int]]]:
        count = 0
        while count < len(self._entries) and self._entries[count][0] <= last_index:
            count += 1
        popped = self._entries[:count]
        del self._entries[:count]
        return popped


# Limit of the events processed at once, so that ticks are not delayed.
_MAX_EVENTS = 4096
_STOP_TIMEOUT_S = 10.0


class RaftThread:
    """Drives a Raft node on its own thread. Only the disk can block it."""

    def __init__(self, options: ConsensusOptions) -> None:
        self._options = options
        # Any thread may put events into it.
        self.inbox: queue.SimpleQueue[RaftEvent] = queue.SimpleQueue()
        # Total size of the peers' messages that were taken out of the inbox. `PeerService` limits those inside.
        self.peer_bytes_dequeued = 0
        self._stopping = False
        self._thread: threading.Thread | None = None

    def start(self, node: RaftNode) -> None:
        """Start the thread."""
        self._thread = threading.Thread(target=self._run_event_loop, args=(node,), name="quiesce-raft", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the thread. Waiting events are dropped. Gives up after a timeout if the disk hangs."""
        self._stopping = True
        self.wake()
        if self._thread is not None:
            self._thread.join(_STOP_TIMEOUT_S)

    def wake(self) -> None:
        """Make the node run once, even without an event. Any thread may call it."""
        self.inbox.put(_do_nothing)

    def _run_event_loop(self, node: RaftNode) -> None:
        clock = self._options.monotonic
        tick_s = self._options.tick_ms / 1000
        try:
            next_tick = clock() + tick_s
            while not self._stopping:
                events: list[RaftEvent] = []
                wait_s = next_tick - clock()
                try:
                    event = self.inbox.get(timeout=wait_s) if wait_s > 0 else self.inbox.get_nowait()
                    while True:
                        events.append(event)
                        if isinstance(event, PeerMessages):
                            self.peer_bytes_dequeued += event.size
                        if len(events) >= _MAX_EVENTS:
                            break
                        event = self.inbox.get_nowait()
                except queue.Empty:
                    pass
                if events:
                    node.process_events(events)
                now = clock()
                if now >= next_tick:
                    node.tick()
                    # Missed ticks are not made up for: after a pause, a process must hear its peers before it starts an
                    # election.
                    next_tick = max(next_tick + tick_s, now)
        except BaseException as error:  # noqa: BLE001 - the core may be inconsistent, so the process must end
            self._options.on_fatal(error)


def _do_nothing() -> None:
    """Do nothing. Used as an event that wakes the thread."""
