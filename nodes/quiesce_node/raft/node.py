"""The Raft thread, which drives the Raft core and writes the log.

The core (raft-rs) implements the algorithm but does no I/O. `RaftNode` feeds it proposals, peer messages and clock
ticks. The core responds with a `Ready`: a batch of entries to persist and messages to send. `RaftNode` writes the log
itself, passes committed entries to the applier thread, and delegates everything else to the event loop through
`RaftEffects`. What raft-rs calls a snapshot is a checkpoint here, and sending one is a state transfer.

`RaftNode` has no threads, network or clock of its own, so that a simulation can drive it. In the daemon, `RaftThread`
drives it. A vote or an acknowledgement is sent only after the state that it reports is on disk.
"""

import bisect
import queue
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, cast

import structlog
from msgspec.structs import replace

from quiesce.durations import STOP_TIMEOUT_S
from quiesce.errors import MembershipChanging, NodeOverloaded, OutcomeUnknown, QuiesceError
from quiesce.internal.v1.peer_pb2 import Membership, ReplicaReport
from quiesce.limits import MEBIBYTE
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER, NODE_ROLE_UNSPECIFIED, NodeRole, VoteDelay
from quiesce_core._native import LightReady, RaftCore, Ready, Status, snapshot_members
from quiesce_core.base.waiting import Notifier
from quiesce_node.raft.applier import Applier, CheckpointMetadata, CommittedEntry
from quiesce_node.raft.log import DurableLog, HardState, LogPosition, LogState, StoredEntry
from quiesce_node.raft.log_cache import LogCache
from quiesce_node.raft.lost_entries import LostEntryGuard, describe_vote_delay
from quiesce_node.raft.membership import CoreMembership
from quiesce_node.raft.options import ConsensusOptions
from quiesce_node.raft.read_barriers import READ_INDEX_MESSAGE, ReadBarriers, unstamp_responses
from quiesce_node.raft.retention import LogRetention
from quiesce_node.raft.transfer_planner import TransferOrder, TransferPlanner

_log = structlog.get_logger(__name__)


class Proposal(NamedTuple):
    """One or more commands that must be appended in the same entry. `data` is an encoded LogEntry."""

    proposal_id: int
    data: bytes
    commands: int = 1


class PeerMessages(NamedTuple):
    """Raft messages from one peer, in order. `size` is their total size in bytes."""

    sender: int
    messages: list[bytes]
    size: int
    # The first index in the sender's log. None on the append connection, which carries no reports.
    first_log_index: int | None = None


class WaitingReader(NamedTuple):
    """A request for a read barrier. `reader` is opaque, and is passed back to `RaftEffects.release_readers`."""

    reader: object


# An item in the Raft thread's inbox. A callable is simply run on that thread.
RaftEvent = Proposal | PeerMessages | WaitingReader | Callable[[], None]


@dataclass(frozen=True, slots=True)
class RaftEffects:
    """The work that a Raft node delegates to the event loop. These are called on the Raft thread and must not block."""

    # Send messages: (node, message). Any message may be lost, and others may overtake the appends.
    send: Callable[[list[tuple[int, bytes]]], None]
    # Start a state transfer. `TransferPlanner.record_transfer_ended` must follow.
    start_transfer: Callable[[TransferOrder], None]
    # Remove the directory of a received checkpoint.
    discard_checkpoint: Callable[[Path], None]
    # Reject proposals that were not applied and never will be. The error redirects the callers to the leader.
    refuse_proposals: Callable[[list[int]], None]
    # Fail proposals with an error.
    fail_proposals: Callable[[list[int], QuiesceError], None]
    # Wake readers whose barrier has completed: (readers, applied index).
    release_readers: Callable[[Sequence[object], int], None]
    # Report that the role, the term or the leader has changed.
    on_leader_changed: Callable[[], None]
    # Probe every peer, to find out whether this node was removed from the cluster.
    probe_peers: Callable[[], None]
    # Ask a leader how much of the log this node has acknowledged. `LostEntryGuard` gets the answer.
    query_acknowledged_index: Callable[[int], None]
    # Run a function that uses the disk on a worker thread. An exception from it is fatal.
    run_in_background: Callable[[Callable[[], None]], None]


@dataclass(frozen=True, slots=True)
class PeerProgress:
    """A node as the leader sees it. `match` is the last index known to be on the node's disk."""

    match: int
    active: bool
    # A learner receives the log but has no vote.
    learner: bool = False
    # The tick of the last message from the node, or -1 if there was none.
    last_contact_tick: int = -1
    # The node has no store, so it can neither serve nor lead.
    repairing: bool = False


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """A node's Raft status. Every field is zero or empty until Raft has started."""

    role: NodeRole.ValueType = NODE_ROLE_UNSPECIFIED
    term: int = 0
    # 0 if the leader is unknown.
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
    # None unless this node delays its vote.
    vote_delay: VoteDelay | None = None


# The first bytes of an encoded eraftpb.Message of type MsgAppend.
APPEND_MESSAGE = b"\x08\x03"


class RaftNode:
    """Connects the Raft core to the log, the applier and the peers.

    Methods run on the Raft thread unless they say otherwise. Other threads may read `status`.

    Args:
        post: schedules a call on the Raft thread. The applier thread uses it to report back.
        new_read_context: returns a unique id for a read barrier.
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
        """Set up the driver that connects the Raft algorithm (`core`) to the durable log and the applier.

        The node runs on the Raft thread, and acts on the rest of the process through `effects`. `post` queues a
        function to run on the Raft thread. `new_read_context` returns a unique id for a read barrier.
        """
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
        self._cache = LogCache(
            core=core,
            log=log,
            applier=applier,
            options=options,
            run_in_background=effects.run_in_background,
            post=post,
            repair_log=self.repair_log,
        )

        # Proposals that are not in the log yet. They accumulate while earlier entries are being replicated.
        self._waiting: list[Proposal] = []
        self._waiting_commands = 0
        self._waiting_bytes = 0
        # The number of commands that `_append_waiting_proposals` has processed. `Consensus` then releases their slots.
        self.processed_commands = 0
        # The tick of the last leader change, or None if this node is the leader or there was no change.
        self._leadership_lost_tick: int | None = None
        self._barriers = ReadBarriers(new_read_context, retry_ticks=2 * options.heartbeat_ticks)
        self._committed = applier.applied
        # The last index that was submitted to the applier.
        self._delivered = applier.applied

        # Whether a received checkpoint is being installed.
        self._installing = False
        self.transfers = TransferPlanner(node_id, self.is_peer_active)
        self._retention = LogRetention(options)
        # A node without a store asks for a store that has applied more than this.
        self._commit_at_start = self._hard_state.commit
        # Whether a log compaction is waiting for the store to be synced.
        self._sync_requested = False
        # Above this size the log is checked at the next tick.
        self._size_check_threshold = options.compact_bytes

        # The tick of the last message from each node.
        self._last_contact_ticks: dict[int, int] = {}
        # The first entry in the log of each node, according to its last message.
        self._first_log_indexes: dict[int, int] = {}
        # The last report from each node that is waiting for a new store.
        self._repair_requests: dict[int, ReplicaReport] = {}

        self.lost_entries = LostEntryGuard(node_id, core, log, options, effects.query_acknowledged_index)
        if not options.has_store:
            # A node that is waiting for a replacement store cannot apply entries, so it must not become the leader.
            core.forbid_campaigns()
        # A copy of the core's status for other threads. It is replaced atomically, never modified.
        self.status: Status = core.status()

    def process_events(self, events: Sequence[RaftEvent]) -> None:
        """Feed a batch of inbox events to the Raft core, and carry out the resulting work.

        This writes and sends new entries, passes committed entries to the applier, and releases readers whose barrier
        has completed.
        """
        barriers: list[bytes] = []
        for event in events:
            match event:
                case Proposal():
                    self._waiting.append(event)
                    self._waiting_commands += event.commands
                    self._waiting_bytes += len(event.data)
                case PeerMessages():
                    self._last_contact_ticks[event.sender] = self._ticks
                    if event.first_log_index is not None:
                        self._first_log_indexes[event.sender] = event.first_log_index
                    self._step_peer_messages(event.sender, event.messages)
                case WaitingReader():
                    barriers.append(self._barriers.begin_round(event.reader, self._ticks))
                case _:
                    # Any other event is a function that was posted to run on the Raft thread.
                    event()
        if barriers:
            self.core.read_index(barriers)

        # Advance first, because a commit may end the wait of the proposals that were held back for batching.
        self._advance_core()
        if self._waiting and not self._should_batch_proposals():
            self._append_waiting_proposals()
            self._advance_core()

        self._cache.fetch_missing_entries(self._delivered + 1 if self._options.has_store else 0)
        if self._barriers.ready:
            self._release_readers()

    def tick(self) -> None:
        """Advance the Raft clock, which drives heartbeats and elections, and run the periodic checks."""
        self._ticks += 1
        # While the core considers a membership change unapplied, it starts no election and accepts no further change.
        self._report_applied_index()
        self.core.tick()
        if self._ticks % self._options.heartbeat_ticks == 0 and self._should_start_first_election():
            self.core.campaign()
        if overdue := self._barriers.renew_overdue_rounds(self._ticks):
            self.core.read_index(overdue)
        self.process_events(())

        self.lost_entries.track_vote_delay()
        self._fail_orphaned_proposals()
        self._cache.tick()
        if self._ticks % self._options.election_ticks == 0 or self.log.size > self._size_check_threshold:
            self._check_log_size()
        if self._ticks % self._options.election_ticks == 0:
            self._probe_if_silent()
        self.update_status()
        for order in self.transfers.plan_transfers(self.status, self._applier.applied, self._repair_requests):
            self._effects.start_transfer(order)

    # --- from a proposal to the applier

    def _should_batch_proposals(self) -> bool:
        """Return whether to hold the waiting proposals back, so that more can join them (group commit).

        Every entry costs each node a message and an fsync, regardless of its size. So proposals accumulate while one
        of this leader's entries is uncommitted, unless they already fill an entry. On an idle leader they never wait.
        """
        return (
            self._appended.get_last_index_in_term(self.status.term) > self._committed
            and self.status.role == NODE_ROLE_LEADER
            and self._waiting_bytes < self._options.entry_bytes
            and self._waiting_commands < self._options.entry_commands
        )

    def _append_waiting_proposals(self) -> None:
        """Pack the waiting proposals into entries and pass them to the core. `_handle_ready` then persists them.

        The proposals are rejected if the log is full or this node is not the leader. During a leadership transfer,
        they stay queued.
        """
        proposals = self._waiting
        if self._cache.is_full():
            error = NodeOverloaded(node_id=self.node_id, detail="its Raft log is full", retry_ms=500)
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
                # Try again later. The leadership transfer succeeds or is aborted within an election timeout.
                return
            else:
                self._effects.refuse_proposals([proposal.proposal_id for proposal in proposals])

        self.processed_commands += self._waiting_commands
        self._waiting = []
        self._waiting_commands = 0
        self._waiting_bytes = 0

    def _advance_core(self) -> None:
        """Handle every pending `Ready` from the core, then pass newly committed entries to the applier."""
        leader_changed = False
        while (ready := self.core.ready()) is not None:
            leader_changed |= ready.soft_state is not None
            self._handle_ready(ready)
        if leader_changed:
            self._on_leader_changed()
        if self._delivered < self._committed and self._options.has_store:
            self._deliver_committed_entries()

    def _handle_ready(self, ready: Ready) -> None:
        """Carry out one batch of work from the Raft core, which does no I/O: write to the log, and send messages.

        This follows raft-rs's cycle: handle `ready`, call `advance`, and handle the follow-up work (`light_ready`).
        A leader's messages are normally sent before the fsync, so that the followers write in parallel. The fsync
        comes first in two cases:

        * `commit_first`: the messages announce a committed membership change. A node shuts down when it learns of
          its removal, so this node must not forget the commit in a crash.
        * A new term: a single voter becomes the leader as soon as it campaigns. If it crashed before persisting the
          term, it could lead that term twice, and send a learner different entries with the same index and term.
        """
        # `ready.hard_state` is (term, vote, commit), or None if unchanged.
        new_term = ready.hard_state is not None and ready.hard_state[0] != self._hard_state.term
        if ready.commit_first or new_term:
            self._persist_ready(ready)
            self._send_messages(ready)
        else:
            # This is safe because the leader only counts its own copy toward the quorum after `advance`.
            self._send_messages(ready)
            self._persist_ready(ready)
        # Votes and acknowledgements always wait for the fsync.
        if ready.persisted_messages:
            self._effects.send(unstamp_responses(ready.persisted_messages))
        for index, context in ready.read_states:
            self._barriers.record_read_index(context, index, self._hard_state.term)

        # Tell the core that the batch is durable. This may commit entries and produce more messages.
        light_ready = self.core.advance()
        if light_ready.commit is not None:
            self._hard_state = self._hard_state._replace(commit=light_ready.commit)
            if light_ready.commit_first:
                self.log.append(self._hard_state, [])
        self._send_messages(light_ready)
        self._committed = max(self._committed, ready.committed, light_ready.committed)
        if ready.snapshot is not None:
            checkpoint_index = ready.snapshot[0]
            self._membership.reconfigure_after_state_transfer(checkpoint_index, self._hard_state)

    def _persist_ready(self, ready: Ready) -> None:
        """Write the new entries and hard state to the log. After a state transfer, reset the log first."""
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
            self._effects.send(unstamp_responses(ready.messages))

    def _deliver_committed_entries(self) -> None:
        """Pass committed entries to the applier, as far as its queue allows."""
        while self._delivered < self._committed and self._applier.can_accept_entries():
            raw_entries = self.core.entries(self._delivered + 1, self._committed + 1, MEBIBYTE)
            if not raw_entries:
                # `LogCache` must read them from disk first.
                return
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
        """Release the readers whose index is applied, and ask the applier for a wake-up when the next one is."""
        # Request the wake-up for the lowest awaited index before reading `applied`, so that it cannot be missed.
        self._applier.wake_when_applied(self._barriers.ready[0][0])
        applied = self._applier.applied
        if readers := self._barriers.pop_ready_readers(applied, self.core.term_at(applied) or 0):
            self._effects.release_readers(readers, applied)
        self._applier.wake_when_applied(self._barriers.ready[0][0] if self._barriers.ready else None)

    # --- other events

    def _step_peer_messages(self, sender: int, messages: list[bytes]) -> None:
        """Pass a peer's messages to the core. Appends are dropped while the log or the disk is full."""
        log_is_full = self._cache.is_full() and self._will_log_shrink()
        accepted = []
        for message in messages:
            # Dropping is safe, because the leader retransmits.
            if message.startswith(APPEND_MESSAGE) and (log_is_full or not self._options.accepts_append(len(message))):
                continue
            is_read_index = message.startswith(READ_INDEX_MESSAGE)
            accepted.append(self._barriers.stamp_forwarded_request(message) if is_read_index else message)
        self.core.step(sender, accepted)
        self.lost_entries.query_claim()

    def _will_log_shrink(self) -> bool:
        """Return whether the log in memory will shrink without new entries, once the store has caught up with it.

        If not, the rest of the log is uncommitted. The node must then accept appends even though the log is full,
        because only appends can commit or replace those entries.
        """
        return self._options.has_store and self._applier.applied < self._committed

    def change_membership(self, proposal_id: int, kind: str, node: int, data: bytes) -> None:
        """Append an entry that changes the membership.

        `kind` is the kind of change, as `RaftCore.propose_membership` expects it. `data` is a single-command LogEntry.
        """
        status = self.core.status()
        if status.role == NODE_ROLE_LEADER and status.changing:
            self._fail_proposals([proposal_id], MembershipChanging())
            return
        appended = self.core.propose_membership(kind, node, data)
        if appended is None:
            self._effects.refuse_proposals([proposal_id])
            return
        index, term = appended
        self._appended.add(index, term, [proposal_id])

    def build_checkpoint_message(self, peer: int, metadata: CheckpointMetadata) -> bytes:
        """Return Raft's snapshot message, which describes a checkpoint to the peer that will install it."""
        voters, learners = self._membership.get_checkpoint_configuration(metadata.membership)
        return self.core.build_snapshot_message(peer, (metadata.index, metadata.term), voters, learners)

    def install_checkpoint(self, directory: Path, message: bytes, index: int, on_done: Callable[[bool], None]) -> None:
        """Have the applier replace the store with a received checkpoint, then restart the log at its `index`.

        A crash between the two steps leaves the store ahead of the log, which `startup.align_log_with_store` handles.

        `message` is the sender's Raft snapshot message, which is passed to the core after the installation.
        `on_done` is called on the Raft thread, with True if the checkpoint was installed or is no longer needed.
        """
        if self._installing or self.node_id not in snapshot_members(message):
            # The core rejects a checkpoint whose members do not include this node, so the store must reject it too.
            self._effects.discard_checkpoint(directory)
            on_done(False)
            return
        if not self._options.has_store:
            # This node is replacing a damaged store. It restarts afterwards, and aligns its log then.
            self._install_replacement_store(directory, index, on_done)
            return
        if index <= max(self._committed, self._applier.applied):
            # This node has caught up in the meantime, so it does not need the checkpoint.
            self._effects.discard_checkpoint(directory)
            on_done(True)
            return
        self._installing = True

        def finish_installation(is_installed: bool) -> None:
            """Bring Raft in line with the new store. The entries up to `index` will never be applied here."""
            self._installing = False
            if is_installed:
                self._delivered = max(self._delivered, index)
                self._fail_proposals(
                    self._appended.pop_proposals_through(index),
                    OutcomeUnknown(detail="a state transfer replaced the node's store before the result was known"),
                )
                self.core.restore(message)
            self._effects.discard_checkpoint(directory)
            on_done(is_installed)

        self._submit_checkpoint(directory, finish_installation)

    def _submit_checkpoint(self, directory: Path, finish: Callable[[bool], None]) -> None:
        """Let the applier install a checkpoint, and then call `finish` on the Raft thread."""
        self._applier.install_checkpoint(directory, lambda is_installed: self._post(lambda: finish(is_installed)))

    def on_membership_applied(self, index: int, membership: Membership | None) -> None:
        """Update the core with the membership as of the applied `index`.

        Called whenever the membership changes, and after every membership entry, even a rejected one.
        """
        self._membership.apply_membership(index, membership, self._hard_state)
        self._report_applied_index()
        self.update_status()

    # --- damaged disks: see docs/decisions/0190-a-node-repairs-its-store.md

    def on_replica_report(self, peer: int, report: ReplicaReport) -> None:
        """Record whether a peer is waiting for a new store."""
        if report.health == ReplicaReport.HEALTH_REPAIRING:
            self._repair_requests[peer] = report
        else:
            self._repair_requests.pop(peer, None)

    def _install_replacement_store(self, directory: Path, index: int, on_done: Callable[[bool], None]) -> None:
        """Install a checkpoint on a node without a store. The log is left unchanged until the next startup."""
        if index < self.log.state.base.index:
            self._effects.discard_checkpoint(directory)
            on_done(False)
            return
        self._installing = True

        def finish_installation(is_installed: bool) -> None:
            # On success the node will restart, and must not accept another store before then.
            self._installing = is_installed
            on_done(is_installed)

        self._submit_checkpoint(directory, finish_installation)

    def repair_log(self, damaged_path: Path, durable_index: int | None) -> None:
        """Remove a damaged segment from the log. See `LogCache.repair_segment`."""
        self._advance_core()
        self._report_applied_index()
        self._cache.repair_segment(damaged_path, durable_index)

    # --- periodic checks

    def _on_leader_changed(self) -> None:
        self.update_status()
        is_leader = self.status.role == NODE_ROLE_LEADER
        self._leadership_lost_tick = None if is_leader else self._ticks
        self._effects.on_leader_changed()

    def _fail_orphaned_proposals(self) -> None:
        """After losing leadership, fail the proposals whose outcome is still unknown after `orphan_grace_s`."""
        if self._leadership_lost_tick is None or not self._appended:
            return
        elapsed_ms = (self._ticks - self._leadership_lost_tick) * self._options.tick_ms
        if elapsed_ms >= self._options.orphan_grace_s * 1000:
            detail = f"node {self.node_id} lost leadership before a majority stored the write"
            self._fail_proposals(self._appended.clear(), OutcomeUnknown(detail=detail))

    def _should_start_first_election(self) -> bool:
        """Return whether this node should start the first election of a new cluster, without waiting for a timeout.

        A node with an empty log that has never voted could also be joining an existing cluster. That is harmless,
        because the other nodes have a leader and reject its pre-vote.
        """
        status = self.core.status()
        is_new = not status.vote and status.last_index < status.first_index
        return is_new and not status.leader and self.node_id == min(status.voters, default=0)

    def _report_applied_index(self) -> None:
        self.core.advance_apply_to(self._membership.limit_applied_index(self._applier.applied))

    def _check_log_size(self) -> None:
        """Start a log compaction if one is due. A worker thread first syncs the store, then `_compact_log` runs."""
        self._size_check_threshold = max(self._size_check_threshold, self.log.size + self._options.segment_bytes)
        is_due = self.log.size > self._options.compact_bytes and not self._sync_requested
        # The log may be retained for days, so only sync the store if that would allow a compaction.
        if is_due and self._find_compaction_index(self._committed):
            self._sync_requested = True
            self._applier.request_sync(lambda index: self._post(lambda: self._compact_log(index)))

    def _probe_if_silent(self) -> None:
        """If this node is not a voter and hears from no peer, probe the peers to find out whether it was removed.

        The leader that removed it may have died before reporting the removal. A voter would find out by starting an
        election, but other nodes cannot do that.
        """
        if self.node_id in self.status.voters:
            return
        if not any(self.is_peer_active(node) for node in self._last_contact_ticks):
            self._effects.probe_peers()

    def _find_compaction_index(self, durable_index: int) -> int:
        """Return the index up to which the log can be dropped if the store is durable up to `durable_index`, or 0."""
        status = self.core.status()
        limit_bytes = self._retention.compute_limit_bytes(self.log.size + self.log.obsolete_bytes)
        if not self._options.has_store:
            # The old store still needs these entries if the repair fails, so drop them only to make space for it.
            return self.log.find_compaction_index(self._commit_at_start, limit_bytes) if status.leader else 0
        unneeded_index = self._retention.find_unneeded_index(
            base_index=status.first_index - 1,
            is_base_in_own_term=self.log.state.base.term == status.term,
            match_indexes={node: match for node, match, _ in status.progress},
            pins=self.transfers.list_needed_indexes(status),
            reachable=[node for node in self._last_contact_ticks if self.is_peer_active(node)],
            leader_base_index=max(0, self._first_log_indexes.get(status.leader, 0) - 1),
        )
        max_index = durable_index if unneeded_index is None else min(durable_index, unneeded_index)
        return max(
            self.log.find_compaction_index(max_index, self._options.keep_bytes),
            self.log.find_compaction_index(durable_index, limit_bytes),
        )

    def _compact_log(self, durable_index: int) -> None:
        """Drop unneeded entries from disk and memory, now that the store is synced up to `durable_index`."""
        self._sync_requested = False
        self._report_applied_index()
        index = self._find_compaction_index(min(durable_index, self.core.status().applied))
        term = self.core.term_at(index) if index else None
        if term is not None:
            self.log.compact(LogPosition(index, term))
            # This only has an effect on a node without a store, which never applies these entries.
            self.core.advance_apply_to(index)
            self.core.compact(index)
        self._size_check_threshold = max(self._options.compact_bytes, self.log.size) + self._options.segment_bytes

    def _fail_proposals(self, proposal_ids: list[int], error: QuiesceError) -> None:
        if proposal_ids:
            self._effects.fail_proposals(proposal_ids, error)

    def is_peer_active(self, node: int) -> bool:
        """Return whether another node has sent anything within an election timeout."""
        last_contact_tick = self._last_contact_ticks.get(node)
        return last_contact_tick is not None and self._ticks - last_contact_tick <= self._options.election_ticks

    def update_status(self) -> None:
        """Update `status`, which other threads read."""
        self.status = self.core.status()

    # --- for other threads

    def build_status(self, *, removed: Collection[int] = ()) -> ConsensusStatus:
        """Return the status, which may be up to one tick old. May be called from any thread.

        If the leader is one of the `removed` node ids, it is reported as unknown.
        """
        status = self.status
        # A voter forgets a silent leader when it starts an election, but a learner would remember it for ever.
        is_leader_lost = self.node_id not in status.voters and not self.is_peer_active(status.leader)
        peers = {
            node: PeerProgress(
                match=match,
                active=node == self.node_id or self.is_peer_active(node),
                learner=node in status.learners,
                last_contact_tick=self._last_contact_ticks.get(node, -1),
                repairing=node in self._repair_requests,
            )
            for node, match, _ in status.progress
        }
        return ConsensusStatus(
            role=cast("NodeRole.ValueType", status.role),
            term=status.term,
            leader_id=0 if is_leader_lost or status.leader in removed else status.leader,
            commit_index=status.commit,
            applied_index=self._applier.applied,
            first_index=status.first_index,
            last_index=status.last_index,
            log_bytes=self.log.size,
            tick=self._ticks,
            voters=status.voters,
            learners=status.learners,
            peers=peers,
            vote_delay=describe_vote_delay(status),
        )

    def get_acknowledged_position(self, node: int) -> tuple[int, int]:
        """Return this leader's term, and the last index that `node` acknowledged. May be called from any thread.

        Return (0, 0) if this node is not the leader.
        """
        status = self.status
        if status.role != NODE_ROLE_LEADER:
            return 0, 0
        return status.term, next((match for peer_id, match, _ in status.progress if peer_id == node), 0)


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
    command_count = 0
    entry_bytes = 0
    for proposal in proposals:
        proposal_bytes = len(proposal.data)
        overflows = command_count + proposal.commands > max_commands or entry_bytes + proposal_bytes > max_bytes
        if ids and overflows:
            packed.append(PackedEntry(b"".join(parts), ids))
            parts = []
            ids = []
            command_count = 0
            entry_bytes = 0
        # Concatenating encoded LogEntry messages yields one LogEntry that contains all their commands.
        parts.append(proposal.data)
        ids.append(proposal.proposal_id)
        command_count += proposal.commands
        entry_bytes += proposal_bytes
    if ids:
        packed.append(PackedEntry(b"".join(parts), ids))
    return packed


class AppendedProposals:
    """Tracks the uncommitted entries that this node appended as the leader, to detect proposals that were lost.

    An index and a term identify an entry forever. A proposal is only certain to be lost once a different entry is
    committed at its index, or an entry from a later term is committed before it. An entry that was merely overwritten
    in this log may still exist on another node, and a later leader may commit it.
    """

    def __init__(self) -> None:
        # (index, term, proposal ids), sorted by index. These are plain tuples because they are on the write path.
        self._entries: list[tuple[int, int, list[int]]] = []

    def __bool__(self) -> bool:
        return bool(self._entries)

    def get_last_index_in_term(self, term: int) -> int:
        """Return the last entry's index if it is from `term`, or else 0, as older entries may never be committed."""
        if not self._entries:
            return 0
        last_index, last_term, _ = self._entries[-1]
        return last_index if last_term == term else 0

    def add(self, index: int, term: int, proposal_ids: list[int]) -> None:
        """Start tracking a newly appended entry."""
        bisect.insort(self._entries, (index, term, proposal_ids))

    def pop_lost_proposals(self, committed_entries: Sequence[CommittedEntry]) -> list[int]:
        """Stop tracking the entries whose fate is now decided. Return the ids of the proposals that were lost."""
        first_index = committed_entries[0].index
        lost_ids: list[int] = []
        for index, term, proposal_ids in self._pop_entries_through(committed_entries[-1].index):
            if index < first_index or committed_entries[index - first_index].term != term:
                lost_ids += proposal_ids

        # Terms never decrease along a log, so any remaining entries from older terms are lost too. A re-elected leader
        # cannot wait to reach their indexes, because its pacer may hold back all new proposals until they are resolved.
        last_term = committed_entries[-1].term
        lost_ids += [lost_id for _, term, proposal_ids in self._entries if term < last_term for lost_id in proposal_ids]
        self._entries = [(index, term, ids) for index, term, ids in self._entries if term >= last_term]
        return lost_ids

    def pop_proposals_through(self, index: int) -> list[int]:
        """Stop tracking the entries up to `index`, which a state transfer skipped. Return their proposal ids."""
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


# The maximum number of events per batch, so that ticks are not delayed.
_MAX_EVENTS = 4096
# A healthy node copies and syncs entries at least this fast, even on a busy machine.
_MIN_ENTRY_BYTES_PER_S = 4 * MEBIBYTE


class RaftThread:
    """Drives a Raft node on a dedicated thread, which is only ever held up by disk I/O."""

    def __init__(self, options: ConsensusOptions) -> None:
        self._options = options
        # Any thread may put events into it.
        self.inbox: queue.SimpleQueue[RaftEvent] = queue.SimpleQueue()
        # The total size of the peer messages taken from the inbox. `PeerService` uses it for backpressure.
        self.peer_bytes_dequeued = 0
        # While the thread processes events: the monotonic time by which it should have written their entries.
        self.busy_until_s = 0.0
        # Notified when that may take longer than a tick.
        self.large_write_started = Notifier()
        self._stopping = False
        self._thread: threading.Thread | None = None

    def start(self, node: RaftNode) -> None:
        """Start the thread."""
        self._thread = threading.Thread(target=self._run_raft_loop, args=(node,), name="quiesce-raft", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, dropping any queued events. Gives up after a timeout if the disk hangs."""
        self._stopping = True
        self.wake()
        if self._thread is not None:
            self._thread.join(STOP_TIMEOUT_S)

    def wake(self) -> None:
        """Make the node run once, even without an event. Any thread may call it."""
        self.inbox.put(_do_nothing)

    def _run_raft_loop(self, node: RaftNode) -> None:
        """The Raft thread's main loop: pass inbox events to `node` in batches, and tick it every `tick_ms`."""
        clock = self._options.monotonic
        tick_s = self._options.tick_ms / 1000
        max_busy_s = self._options.peer_silence_s
        try:
            next_tick = clock() + tick_s
            while not self._stopping:
                # Wait for an event until the next tick is due, then drain the inbox without blocking.
                events: list[RaftEvent] = []
                size = 0
                wait_s = next_tick - clock()
                try:
                    event = self.inbox.get(timeout=wait_s) if wait_s > 0 else self.inbox.get_nowait()
                    while True:
                        events.append(event)
                        if isinstance(event, PeerMessages):
                            self.peer_bytes_dequeued += event.size
                            size += event.size
                        elif isinstance(event, Proposal):
                            size += len(event.data)
                        if len(events) >= _MAX_EVENTS:
                            break
                        event = self.inbox.get_nowait()
                except queue.Empty:
                    pass
                if events:
                    busy_s = min(size / _MIN_ENTRY_BYTES_PER_S, max_busy_s)
                    self.busy_until_s = clock() + busy_s
                    if busy_s > tick_s:
                        self.large_write_started.notify()
                    node.process_events(events)
                    self.busy_until_s = 0.0

                now = clock()
                if now >= next_tick:
                    node.tick()
                    # Skip missed ticks, so that a process that was paused hears from its peers before it starts an
                    # election.
                    next_tick = max(next_tick + tick_s, now)
        except BaseException as error:  # noqa: BLE001 - the core may be inconsistent, so the process must exit
            self._options.on_fatal(error)


def _do_nothing() -> None:
    """Do nothing. Used as an event that wakes the thread."""
