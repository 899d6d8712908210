"""The interface between Raft and the rest of the daemon.

A proposal is a request to append commands to the log, and an outcome is the result of applying one command.
A proposal passes through these threads:

1. Event loop: `Consensus.propose` or `propose_writes` registers a future under a new proposal id, and queues the
   proposal in the Raft thread's inbox.
2. Raft thread: `RaftNode` (node.py) packs the waiting proposals into an entry, and writes it to the log. The event
   loop sends the entry to the followers, and queues their acknowledgements in the inbox.
3. Applier thread: once a quorum has stored the entry, `Applier` (applier.py) applies it and calls `_on_outcomes`.
4. Event loop: `_resolve_proposals` looks up the future by proposal id, and completes it with the outcomes.

In this file, `_post` passes work to the Raft thread, and `_call_on_loop` passes work back to the event loop.
"""

import asyncio
import functools
import itertools
import secrets
import shutil
import struct
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import cast

import structlog

from quiesce.durations import RETRY_SOON_MS
from quiesce.errors import (
    BatchTooLarge,
    DeadlineExceeded,
    DiskFailed,
    NodeOverloaded,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    QuiesceError,
    Unavailable,
    UnknownNode,
)
from quiesce.internal.v1.peer_pb2 import Command, GetAcknowledgedResponse, LogEntry, Membership, Outcome, TermHistory
from quiesce.limits import MEBIBYTE, MESSAGE_BYTES
from quiesce.v1.node_pb2 import NODE_ROLE_FOLLOWER, NODE_ROLE_LEADER, NodeRole, StateTransferStatus
from quiesce_core.base.waiting import Notifier, subscribe
from quiesce_core.server.shares import PRINCIPAL, SOLE_USER, CallerClass, Pool, Principal, Slot
from quiesce_node.raft.applier import Applier, Outcomes, StateMachine
from quiesce_node.raft.checkpoint_receiver import CheckpointReceiver, ReceiverPosition
from quiesce_node.raft.checkpoint_sender import CheckpointSender
from quiesce_node.raft.log import SECTOR_BYTES
from quiesce_node.raft.log_cache import is_segment_intact
from quiesce_node.raft.membership import RemovalWatcher, parse_membership_change, read_logged_membership
from quiesce_node.raft.node import (
    ConsensusStatus,
    Proposal,
    RaftEffects,
    RaftEvent,
    RaftNode,
    RaftThread,
    WaitingReader,
)
from quiesce_node.raft.options import ConsensusOptions, StateTransferChecks
from quiesce_node.raft.peers import Peers, PeerService
from quiesce_node.raft.startup import recover_raft_state
from quiesce_node.raft.timing import BarrierTimer, OperationTimer
from quiesce_node.raft.transport import PeerHandlers

_log = structlog.get_logger(__name__)
_PROPOSAL_ID_MODULUS = 1 << 64
# An entry that is too large for a message would block every follower forever.
_MAX_COMMAND_BYTES = MESSAGE_BYTES - 2 * MEBIBYTE
# Uniquely identifies a read barrier: node id, a random number chosen at startup, and a counter.
_READ_CONTEXT = struct.Struct("<QQQ")
# The maximum number of concurrent read barriers. Each is a round of messages that costs up to 2 ms of CPU time. With
# eight instead of two, fewer readers share each barrier, and throughput drops by half.
_MAX_BARRIERS = 2
# A caller's first pending proposal is charged at most the pool's capacity divided by this number: 4 MiB by default.
_FIRST_PROPOSAL_DIVISOR = 16
# Each log scrub verifies this many of the newest segments, which a restart may need, and this many older ones.
_SCRUBBED_NEWEST_SEGMENTS = 8
_SCRUBBED_OLDER_SEGMENTS = 32
# Without certificates, all callers are the same user. Commands other than writes use this separate principal, so that
# heavy writes cannot starve a backup.
_SOLE_ADMINISTRATOR = Principal(CallerClass.ADMINISTRATOR, SOLE_USER.name)


class Consensus:
    """Replicates commands to a state machine. All public methods must be called on the event loop.

    The constructor only wires the components together; `start` recovers the log and starts the threads. `peers` tracks
    the other nodes, `state_transfers` sends checkpoints to them, and `state_receiver` receives checkpoints.

    Args:
        members: the address of each node, used until the state contains a Membership. This node's own address
            is always used, because it is advertised to the peers.
        directory: contains a log created by `initialise_log`.
        on_removed: called on the event loop when this node was removed from the cluster and its vote is no longer
            needed.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        members: Mapping[int, str],
        directory: Path,
        state: StateMachine,
        on_removed: Callable[[], None],
        transfer_checks: StateTransferChecks,
        options: ConsensusOptions,
        cluster_name: str = "",
    ) -> None:
        """Connect the Raft thread, the peer links and the state transfer components. Nothing runs until `start`.

        `members` maps node ids to addresses. `on_removed` is called when this node is removed from the cluster.
        """
        self.node_id = node_id
        self._directory = directory
        self._state = state
        self._options = options
        self._priority = self._options.priority
        self._thread = RaftThread(self._options)
        # Puts an event into the inbox of the Raft thread. Any thread may call it.
        self._post = self._thread.inbox.put

        # Start at a random id, so that entries from other nodes or earlier runs do not match a waiting caller.
        self._proposal_ids = itertools.count(secrets.randbits(64))
        # The future on which each caller awaits its outcomes, by proposal id.
        self._outcome_futures: dict[int, asyncio.Future[Sequence[Outcome]]] = {}
        # This pool limits both the size and the number of pending commands, because each is charged a minimum size.
        self.proposal_bytes = Pool(
            "proposal_bytes",
            self._options.waiting_bytes,
            lambda _, detail: NodeOverloaded(node_id=node_id, detail=detail, retry_ms=RETRY_SOON_MS),
        )
        self._min_command_bytes = self._options.waiting_bytes // self._options.waiting_proposals
        # Pool slots whose callers timed out or were cancelled, each with `_enqueued_commands` at that moment.
        self._abandoned_slots: deque[tuple[int, Slot]] = deque()
        # The proposals collected during the current event loop iteration.
        self._next_proposals: list[RaftEvent] = []
        # The total number of commands that have been queued for the Raft thread.
        self._enqueued_commands = 0

        # All readers that are waiting for a read barrier.
        self._readers: set[asyncio.Future[int]] = set()
        # The readers whose barrier has not started yet.
        self._next_readers: set[asyncio.Future[int]] = set()
        self._active_barriers = 0
        self.barrier_timer = BarrierTimer()

        # Notified when this node's role, its term or the leader has changed.
        self.leader_changed = Notifier()
        # The event loop time at which the link to each peer last failed.
        self._unreachable_at_s: dict[int, float] = {}
        # What each peer has last reported about the state transfer that it is receiving.
        self._transfer_reports: dict[int, StateTransferStatus] = {}
        self.peers = Peers(
            node_id=node_id,
            cluster_id=cluster_id,
            members=members,
            options=self._options,
            on_unreachable=self._on_unreachable,
            on_refused=lambda peer: self._removal_watcher.record_refusal(peer),  # noqa: PLW0108 - it is created below
            get_first_log_index=lambda: self._node.status.first_index,
            get_transfer_report=lambda: self.state_receiver.report,
        )
        self._removal_watcher = RemovalWatcher(
            get_other_voters=lambda: self.peers.voters - {node_id},
            probe=self.peers.probe_all,
            on_removed=on_removed,
            timeout_s=self._options.removal_timeout_s,
        )
        self.state_transfers = CheckpointSender(
            hello=self.peers.hello,
            directory=directory / "outgoing",
            state=state,
            get_address=self.peers.get_internal_address,
            build_message=lambda peer, metadata: self._run_on_raft_thread(
                partial(self._node.build_checkpoint_message, peer, metadata)
            ),
            on_ended=lambda peer: self._post(lambda: self._node.transfers.record_transfer_ended(peer)),
            checks=transfer_checks,
            options=self._options,
        )
        self.state_receiver: CheckpointReceiver = CheckpointReceiver(
            node_id=node_id,
            directory=directory / "incoming",
            get_position=self._get_receiver_position,
            send_report=self.peers.probe_all,
            is_peer_down=self.peers.is_down,
            check_history=self._check_history,
            install=self._install_checkpoint,
            checks=transfer_checks,
            options=self._options,
        )
        self._service = PeerService(
            node_id=node_id,
            cluster_id=cluster_id,
            cluster_name=cluster_name or cluster_id,
            peers=self.peers,
            thread=self._thread,
            checkpoints=self.state_receiver,
            on_replica_report=lambda peer, report: self._post(lambda: self._node.on_replica_report(peer, report)),
            on_transfer_report=self._on_transfer_report,
            options=self._options,
            describe_acknowledged=self._describe_acknowledged,
        )

        # The number of the last older segment that `scrub_log` has verified.
        self._scrubbed_segment = 0
        self._started = False
        self._running = False
        # The error for all proposals and barriers after `withdraw`.
        self._withdrawal: QuiesceError | None = None
        # Whether the Raft thread is stuck in a write. Set by `DiskLatencyMonitor`.
        self.is_disk_hanging = False
        # Set by `start`.
        self._loop: asyncio.AbstractEventLoop
        self._node: RaftNode
        self._applier: Applier

    # --- start and stop

    async def start(self) -> None:
        """Recover the log, start the Raft and applier threads, and connect to the peers.

        Raises:
            DamagedLog: the log is damaged, or belongs to another store.
            DamagedStore: the store is so old that the log no longer contains the entries it needs next.
            DiskFailed: a disk operation failed.
        """
        self._loop = asyncio.get_running_loop()
        await asyncio.to_thread(self._recover_node)
        await self.state_receiver.start()
        self._applier.start()
        self._thread.start(self._node)
        self._started = True
        membership = self._state.membership if self._options.has_store else read_logged_membership(self._node.log)
        if membership is not None:
            self._update_membership(membership)
        self.peers.start(self._thread)
        self._running = True

    def _recover_node(self) -> None:
        """Recover the log from disk, and create the applier and the Raft node. Runs on a worker thread.

        The node will run on the Raft thread, so each of its effects is wrapped to run on the event loop.
        """
        core, log, applied = recover_raft_state(
            self.node_id, self._directory, self._state, self._options, priority=self._priority
        )
        run_in_background = partial(self._call_on_loop, self._run_in_background)
        self._applier = Applier(
            self._state,
            applied,
            max_bytes=self._options.apply_bytes,
            on_outcomes=self._on_outcomes,
            on_membership=self._on_membership_applied,
            wake=self._thread.wake,
            on_fatal=self._options.on_fatal,
            run_in_background=run_in_background,
            awaited_ids=self._outcome_futures,
        )

        # Distinguishes this process's read barriers from any that were started before a restart.
        incarnation = secrets.randbits(64)
        counter = itertools.count()
        self._node = RaftNode(
            node_id=self.node_id,
            core=core,
            log=log,
            applier=self._applier,
            effects=RaftEffects(
                send=partial(self._call_on_loop, self.peers.send),
                start_transfer=partial(self._call_on_loop, self.state_transfers.start_transfer),
                discard_checkpoint=partial(self._call_on_loop, self._discard_checkpoint),
                refuse_proposals=partial(
                    self._call_on_loop, lambda ids: self._fail_proposals(ids, self.build_not_leader_error())
                ),
                fail_proposals=partial(self._call_on_loop, self._fail_proposals),
                release_readers=partial(self._call_on_loop, self._release_readers),
                on_leader_changed=partial(self._call_on_loop, self._on_leader_changed),
                probe_peers=partial(self._call_on_loop, self.peers.probe_all),
                query_acknowledged_index=partial(self._call_on_loop, self._query_acknowledged_index),
                run_in_background=run_in_background,
            ),
            post=self._post,
            options=self._options,
            new_read_context=lambda: _READ_CONTEXT.pack(self.node_id, incarnation, next(counter)),
        )

    async def stop(self) -> None:
        """Disconnect from the peers and stop the threads. Pending proposals fail with OutcomeUnknown."""
        if self._running or self.is_withdrawn:
            await self._stop_participating()
            self._withdrawal = None
            self._node.log.close()

    async def withdraw(self, refusal: QuiesceError) -> None:
        """Stop leading, voting and storing entries, and fail all further proposals and barriers with `refusal`.

        The log stays open until `stop`, so that `restore_deleted_log` can still read it.
        """
        self._withdrawal = refusal
        await self._stop_participating()

    @property
    def is_withdrawn(self) -> bool:
        """Whether `withdraw` was called."""
        return self._withdrawal is not None

    def is_log_deleted(self) -> bool:
        """Return whether the log was deleted or moved. Blocking. Any thread may call it."""
        try:
            return self._started and self._node.log.is_deleted()
        except DiskFailed:
            # The next write reports this error.
            return False

    async def restore_deleted_log(self) -> None:
        """After `withdraw`, write the deleted end of the log back to its directory. Raises DiskFailed."""
        await asyncio.to_thread(self._node.log.restore_deleted_segment)

    async def _stop_participating(self) -> None:
        if not self._running:
            return
        self._running = False
        await self.state_receiver.stop()
        await self.state_transfers.stop()
        await self._removal_watcher.stop()
        await self.peers.stop()
        await asyncio.to_thread(self._thread.stop)
        await asyncio.to_thread(self._applier.stop)
        self._fail_proposals(self._outcome_futures, OutcomeUnknown(detail="the node was stopped"))
        for reader in self._readers:
            if not reader.done():
                reader.set_exception(self._build_stopped_error())

    def _build_stopped_error(self) -> QuiesceError:
        return NoLeader() if self._withdrawal is None else self._withdrawal.with_fields()

    @property
    def peer_handlers(self) -> PeerHandlers:
        """The handlers for calls from other nodes. They must not be used before `start`."""
        return self._service.handlers

    # --- proposals

    async def propose(self, command: Command, *, timeout_s: float) -> Outcome:
        """Apply `command` on every node and return its outcome. A Failure is returned, not raised.

        Sets the command's `proposal_id`, and its `time_ms` if that is 0.

        Raises:
            NotLeader, NoLeader, NodeOverloaded: the command was not applied and never will be.
            MembershipChanging: another membership change is still in progress, so this one was not proposed.
            BatchTooLarge: the command does not fit into a message.
            OutcomeUnknown, DeadlineExceeded: the command may have been applied, or may still be applied.
        """
        proposal_id = command.proposal_id = next(self._proposal_ids) % _PROPOSAL_ID_MODULUS
        if not command.time_ms:
            command.time_ms = self.peers.get_quorum_time_ms()
        proposal = Proposal(proposal_id, LogEntry(commands=[command]).SerializeToString())
        change = self._build_membership_event(proposal, command) if command.HasField("change_membership") else None
        principal = _SOLE_ADMINISTRATOR if PRINCIPAL.get() == SOLE_USER else PRINCIPAL.get()
        return (await self._submit_and_await_outcomes(proposal, principal, timeout_s, change))[0]

    async def propose_writes(self, writes: Sequence[bytes], header: Command, *, timeout_s: float) -> Sequence[Outcome]:
        """Apply independent writes, given as encoded WriteRequests. Return their outcomes in the same order.

        The writes share a log entry, so any error (see `propose`) applies to all of them. `header` supplies the
        other fields of each command. Its `proposal_id` is set by this method.
        """
        proposal_id = header.proposal_id = next(self._proposal_ids) % _PROPOSAL_ID_MODULUS
        # Encoded protobuf fields can be concatenated, so the writes do not have to be decoded to build the entry.
        command_prefix = header.SerializeToString()
        commands = [
            encode_protobuf_field(
                LogEntry.COMMANDS_FIELD_NUMBER,
                command_prefix + encode_protobuf_field(Command.WRITE_FIELD_NUMBER, write),
            )
            for write in writes
        ]
        proposal = Proposal(proposal_id, b"".join(commands), len(writes))
        return await self._submit_and_await_outcomes(proposal, PRINCIPAL.get(), timeout_s)

    async def _submit_and_await_outcomes(
        self,
        proposal: Proposal,
        principal: Principal,
        timeout_s: float,
        membership_event: Callable[[], None] | None = None,
    ) -> Sequence[Outcome]:
        """Admit a proposal, queue it for the Raft thread, and wait until it is applied. Return one outcome per command.

        Admission bounds the backlog: each pending proposal holds a slot in the `proposal_bytes` pool, which raises
        NodeOverloaded if the caller (`principal`) exceeds its fair share. Once the proposal is applied, its outcomes
        arrive through the future in `_outcome_futures`. For a membership change, `membership_event` is queued instead
        of the proposal itself.
        """
        if not self._running or self.is_disk_hanging or self._node.status.role != NODE_ROLE_LEADER:
            raise self.build_not_leader_error()
        proposal_id, data, command_count = proposal
        size = len(data)
        if size > _MAX_COMMAND_BYTES:
            raise BatchTooLarge(size=size, unit="bytes", limit=_MAX_COMMAND_BYTES)

        if self._abandoned_slots:
            self._release_abandoned_slots()
        # The minimum charge per command makes the byte limit also bound the number of pending commands.
        charged_bytes = max(size, command_count * self._min_command_bytes)
        if not self.proposal_bytes.get_held(principal):
            # Cap the charge for a first proposal, so that the largest write fits while another user holds a full share.
            charged_bytes = min(charged_bytes, self.proposal_bytes.capacity // _FIRST_PROPOSAL_DIVISOR)
        slot = self.proposal_bytes.acquire(principal, charged_bytes)

        # This count is compared with the Raft thread's `processed_commands`, which excludes membership changes.
        if membership_event is None:
            self._enqueued_commands += command_count
        outcomes_future: asyncio.Future[Sequence[Outcome]] = self._loop.create_future()
        self._outcome_futures[proposal_id] = outcomes_future
        self._next_proposals.append(membership_event or proposal)
        if len(self._next_proposals) == 1:
            # Defer to the next event loop iteration, so that concurrent proposals share a log entry.
            self._loop.call_soon(self._post_proposals)

        try:
            async with asyncio.timeout(timeout_s):
                return await outcomes_future
        except TimeoutError as error:
            raise DeadlineExceeded(operation="The proposal", seconds=f"{timeout_s:g}") from error
        finally:
            del self._outcome_futures[proposal_id]
            if outcomes_future.cancelled():
                # The caller gave up, but the proposal may still be queued. Keep its slot until the Raft thread has
                # processed all the commands that have been enqueued so far.
                self._abandoned_slots.append((self._enqueued_commands, slot))
            else:
                slot.release()

    def _release_abandoned_slots(self) -> None:
        """Release the slots of abandoned proposals that the Raft thread has processed.

        Until then a proposal stays charged, because it still has to be written to disk.
        """
        while self._abandoned_slots:
            enqueued_commands, slot = self._abandoned_slots[0]
            if enqueued_commands > self._node.processed_commands:
                break
            self._abandoned_slots.popleft()
            slot.release()

    def _post_proposals(self) -> None:
        for proposal in self._next_proposals:
            self._post(proposal)
        self._next_proposals.clear()

    def check_can_propose(self) -> None:
        """Check that this node would accept a small write from the current caller right now.

        Raises:
            NotLeader, NoLeader, NodeOverloaded: the write would be rejected.
        """
        if not self._running or self.is_disk_hanging or self._node.status.role != NODE_ROLE_LEADER:
            raise self.build_not_leader_error()
        pool = self.proposal_bytes
        # While the pool is at most half full, every user has a share left. So nearly all writes skip the exact check.
        if pool.used > pool.capacity // 2:
            self._release_abandoned_slots()
            if not pool.has_share(PRINCIPAL.get(), self._min_command_bytes):
                raise pool.refuse(PRINCIPAL.get())

    def is_new_leader(self) -> bool:
        """Return whether this node leads, but may not have applied everything that earlier leaders acknowledged."""
        status = self._node.status
        _, applied_term = self._state.applied
        return status.role == NODE_ROLE_LEADER and applied_term < status.term

    def _build_membership_event(self, proposal: Proposal, command: Command) -> Callable[[], None]:
        """Return a callback that proposes a membership change when it is run on the Raft thread."""
        kind, node = parse_membership_change(command.change_membership)
        return lambda: self._node.change_membership(proposal.proposal_id, kind, node, proposal.data)

    def _on_outcomes(self, outcomes: Outcomes) -> None:
        """Forward outcomes from the applier thread to the event loop, unless no caller is waiting, as on a follower."""
        if self._outcome_futures:
            self._call_on_loop(self._resolve_proposals, outcomes)

    def _resolve_proposals(self, outcomes: Outcomes) -> None:
        """Complete the futures of the callers that are waiting for these outcomes. Runs on the event loop."""
        # The commands of a proposal share an entry, so their outcomes are adjacent.
        for proposal_id, group in itertools.groupby(outcomes, key=itemgetter(0)):
            future = self._outcome_futures.get(proposal_id)
            if future is not None and not future.done():
                future.set_result([outcome for _, outcome in group])

    def _fail_proposals(self, proposal_ids: Iterable[int], error: QuiesceError) -> None:
        """Fail the given proposals. Each caller gets its own copy of `error`."""
        for proposal_id in proposal_ids:
            future = self._outcome_futures.get(proposal_id)
            if future is not None and not future.done():
                future.set_exception(error.with_fields())

    def build_not_leader_error(self) -> QuiesceError:
        """Return the error that redirects a caller to the leader, or NoLeader if no other leader is known."""
        leader = self._get_leader_id()
        if leader in (0, self.node_id):
            return self._build_stopped_error()
        return NotLeader(node_id=self.node_id, leader_address=self.peers.addresses.get(leader, "unknown"))

    def find_leader_address(self) -> str:
        """Return the client address of the leader, which may be this node, or "" if it is not known."""
        return self.peers.addresses.get(self._get_leader_id(), "")

    def _get_leader_id(self) -> int:
        leader = self._node.status.leader if self._running else 0
        return 0 if leader in self.peers.removed else leader

    # --- reads

    async def await_read_barrier(self, *, timeout_s: float) -> int:
        """Wait until this node has applied every write acknowledged before the call, and return the applied index.

        A read that follows is linearizable. Concurrent readers share one barrier (a round of Raft's ReadIndex).

        Raises:
            NoLeader: there was no leader when the timeout expired.
            DeadlineExceeded: there is a leader, but no quorum confirmed it in time, or this node is lagging.
            NodeOverloaded: too many readers are waiting.
        """
        if not self._running:
            raise self._build_stopped_error()
        if len(self._readers) >= self._options.waiting_readers:
            raise NodeOverloaded(
                node_id=self.node_id, detail=f"{len(self._readers)} reads are waiting", retry_ms=RETRY_SOON_MS
            )

        reader: asyncio.Future[int] = self._loop.create_future()
        self._readers.add(reader)
        self._next_readers.add(reader)
        if len(self._next_readers) == 1:
            # Defer to the next event loop iteration, so that concurrent readers share the barrier.
            self._loop.call_soon(self._begin_barrier)
        try:
            async with asyncio.timeout(timeout_s):
                return await reader
        except TimeoutError as error:
            if not self._node.status.leader:
                raise NoLeader from error
            raise DeadlineExceeded(operation="The read barrier", seconds=f"{timeout_s:g}") from error
        finally:
            self._readers.discard(reader)
            self._next_readers.discard(reader)

    def _begin_barrier(self) -> None:
        """Start a barrier for newly arrived readers. They cannot join a running one, which may miss recent writes."""
        if self._next_readers and self._active_barriers < _MAX_BARRIERS:
            readers = self._next_readers
            self._next_readers = set()
            self._post_barrier(readers)

    def start_read_barrier(self) -> None:
        """Start a barrier that no reader waits for, so that `barrier_timer` gets a new measurement."""
        if self._running and self._active_barriers < _MAX_BARRIERS:
            self._post_barrier(set())

    def _post_barrier(self, readers: set[asyncio.Future[int]]) -> None:
        self._active_barriers += 1
        self.barrier_timer.record_start()
        self._post(WaitingReader(readers))

    def _release_readers(self, barriers: Sequence[object], index: int) -> None:
        """Wake the readers of the completed `barriers` with the applied `index`, and start the next barrier."""
        for readers in cast("Sequence[set[asyncio.Future[int]]]", barriers):
            self._active_barriers -= 1
            self.barrier_timer.record_completion()
            for reader in readers:
                if not reader.done():
                    reader.set_result(index)
        self._begin_barrier()

    # --- leadership

    async def transfer_leadership(self, target: int, *, timeout_s: float, leaving: bool = False) -> int:
        """Transfer leadership to node `target`, and return the id of the new leader.

        This posts the request to the Raft thread, then polls the Raft status until the transfer succeeds or fails.

        `leaving` means that this node is shutting down. If all nodes are stopping, no successor will ever be elected,
        so the call does not wait for one. It returns `target` as soon as this node has stepped down, and gives up if
        the link to `target` fails during the call.

        Raises:
            NotLeader, NoLeader: this node is not the leader, or it lost leadership and there is no new leader.
            UnknownNode: `target` is not a voter.
            DeadlineExceeded: this node is still the leader. Nothing has changed.
            Unavailable: `leaving` is set, and the link to `target` failed.
        """
        node = self._node
        started_at = self._loop.time()
        if not self.is_leader:
            raise self.build_not_leader_error()
        if target not in node.status.voters:
            raise UnknownNode(node_id=target, known=", ".join(map(str, node.status.voters)))
        if target == self.node_id:
            return target

        initial_term = node.status.term
        requested = False

        def request_transfer() -> None:
            nonlocal requested
            node.core.transfer_leader(target)
            node.update_status()
            requested = True

        self._post(request_transfer)
        while True:
            # Read `requested` first: if it is set, the status already reflects the request.
            was_requested = requested
            status = node.status
            has_new_leader = status.leader not in (0, self.node_id)  # 0 means that no leader is known
            if has_new_leader:
                return status.leader
            is_leader = status.role == NODE_ROLE_LEADER
            if leaving and not is_leader:
                return target
            if not is_leader and status.term == initial_term:
                # No other node has started a term. This node stepped down because it lost contact with the majority.
                raise NoLeader

            # raft-rs aborts the transfer after an election timeout if the target is lagging or down.
            aborted = was_requested and is_leader and not status.transferee
            elapsed_s = self._loop.time() - started_at
            if leaving and self._unreachable_at_s.get(target, 0.0) > started_at:
                raise Unavailable(addresses=f"node {target}", seconds=elapsed_s, detail="the connection failed")
            if aborted or elapsed_s >= timeout_s:
                raise DeadlineExceeded(operation="The leadership transfer", seconds=f"{elapsed_s:.3g}")
            with subscribe(self.leader_changed) as changes:
                await changes.wait(self._options.tick_ms / 1000)

    def set_priority(self, priority: int) -> None:
        """Set the election priority. If their logs are equal, a node does not vote for a lower-priority candidate."""
        self._priority = priority
        if self._running:
            self._post(lambda: self._node.core.set_priority(priority))

    def _on_unreachable(self, peer: int) -> None:
        self._unreachable_at_s[peer] = self._loop.time()
        self._post(lambda: self._node.core.report_unreachable(peer))

    def _on_leader_changed(self) -> None:
        status = self._node.status
        role = NodeRole.Name(cast("NodeRole.ValueType", status.role)).removeprefix("NODE_ROLE_").lower()
        _log.info("leader changed", leader=status.leader, term=status.term, role=role)
        self.leader_changed.notify()

    # --- state transfers

    def list_state_transfers(self) -> list[StateTransferStatus]:
        """Return the running state transfers to this node and to the members that it hears from."""
        reports = {peer: report for peer, report in self._transfer_reports.items() if peer in self.peers.callers}
        if self.state_receiver.report is not None:
            reports[self.node_id] = self.state_receiver.report
        for peer, obstacle in self.state_transfers.list_obstacles().items():
            # The receiver reports nothing until it has accepted a checkpoint, and cannot know why a sender fails.
            outgoing = StateTransferStatus(node_id=peer, sender_id=self.node_id, obstacle=obstacle)
            outgoing.MergeFrom(reports.get(peer, StateTransferStatus()))
            reports[peer] = outgoing
        members = self.peers.members
        return [report for peer, report in sorted(reports.items()) if peer in members and not report.installed]

    def _on_transfer_report(self, peer: int, report: StateTransferStatus | None) -> None:
        """Record what a peer's batch says about its state transfer, before the Raft thread gets its messages."""
        if report != self._transfer_reports.get(peer):
            self._post(lambda: self._node.transfers.record_report(peer, report))
        if report is None:
            self._transfer_reports.pop(peer, None)
        else:
            self._transfer_reports[peer] = report
            self.state_transfers.withdraw_if_lost(report)

    def _get_receiver_position(self) -> ReceiverPosition:
        status = self._node.status
        leader_id = status.leader if self._node.is_peer_active(status.leader) else 0
        is_leader_waiting = leader_id in self.peers.find_unready_peers()
        return ReceiverPosition(leader_id, status.first_index - 1, status.commit, is_leader_waiting)

    # --- damage in the log

    async def scrub_log(self, *, only_last_segment: bool = False, is_store_damaged: bool = False) -> None:
        """Verify the newest log segments on disk, and the next of the older ones. Remove damaged ones from the log.

        The work of one call is bounded, so a long log is verified in the course of many calls.
        """
        if not self._running:
            return
        segments = await self._run_on_raft_thread(self._node.log.list_segments)
        newest_count = 1 if only_last_segment else _SCRUBBED_NEWEST_SEGMENTS
        older = [] if only_last_segment else segments[:-newest_count]
        remaining = [segment for segment in older if segment.number > self._scrubbed_segment] or older
        for segment in [*reversed(segments[-newest_count:]), *remaining[:_SCRUBBED_OLDER_SEGMENTS]]:
            try:
                is_intact = await asyncio.to_thread(is_segment_intact, segment, self._options.disk)
            except DiskFailed as error:
                _log.warning("could not verify a Raft log file", error=str(error))
                continue
            if not is_intact:
                # A damaged store may have stopped the applier, so do not wait for it.
                durable_index = None if is_store_damaged else await self.await_progress()
                await self._run_on_raft_thread(partial(self._node.repair_log, segment.path, durable_index))
        if remaining:
            self._scrubbed_segment = remaining[:_SCRUBBED_OLDER_SEGMENTS][-1].number

    def take_log_repair(self) -> bool:
        """Return whether the log lost a damaged segment (at startup, in a read or in a scrub) since the last call."""
        was_repaired = self._node.log.was_repaired
        self._node.log.was_repaired = False
        return was_repaired

    # --- status

    async def await_progress(self) -> int:
        """Wait for the work queued on the Raft and applier threads, sync the store, and return its durable index."""
        index: asyncio.Future[int] = self._loop.create_future()
        self._post(lambda: self._applier.request_sync(partial(self._call_on_loop, _resolve_future, index)))
        return await index

    def get_status(self) -> ConsensusStatus:
        """Return the node's status. The numbers are up to one tick old."""
        if not self._started:
            return ConsensusStatus()
        status = self._node.build_status(removed=self.peers.removed)
        if self.is_withdrawn or (self.is_disk_hanging and status.role == NODE_ROLE_LEADER):
            # A blocked or stopped Raft thread cannot notice a new leader. Its stale role would attract clients.
            return replace(status, role=NODE_ROLE_FOLLOWER, leader_id=0, peers={})
        return status

    @property
    def fsync_timer(self) -> OperationTimer:
        """The timer for log writes."""
        return self._node.log.timer

    @property
    def apply_timer(self) -> OperationTimer:
        """The timer for applying entries."""
        return self._applier.timer

    @property
    def applied_bytes(self) -> int:
        """The total size of the entries that this node has applied since it started."""
        return self._applier.applied_bytes

    def probe_disk(self) -> None:
        """Append a no-op record to the log, so that `fsync_timer` gets a new measurement."""
        if self._options.accepts_append(SECTOR_BYTES):
            self._post(lambda: self._node.log.append(self._node.log.state.hard_state, []))

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader, as far as it knows."""
        return self._started and not self.is_withdrawn and self._node.status.role == NODE_ROLE_LEADER

    # --- between threads

    def _call_on_loop(self, callback: Callable[..., object], *args: object) -> None:
        """Schedule a call on the event loop, unless the loop is closed. Any thread may call it."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(callback, *args)

    def _run_in_background(self, work: Callable[[], None]) -> None:
        def run_work() -> None:
            try:
                work()
            except BaseException as error:  # noqa: BLE001 - the Raft thread would wait for the result forever
                self._options.on_fatal(error)

        if self._running:
            self._loop.run_in_executor(None, run_work)

    async def _run_on_raft_thread[Result](self, function: Callable[[], Result]) -> Result:
        result: asyncio.Future[Result] = self._loop.create_future()
        self._post(lambda: self._call_on_loop(_resolve_future, result, function()))
        return await result

    def _on_membership_applied(self, index: int, membership: Membership | None, outcomes: Outcomes) -> None:
        """Forward an applied membership from the applier thread to the Raft thread, and from there to the event loop.

        The Raft thread goes first, because it must persist the commit index before anything else acts on the change.
        """

        def propagate_membership() -> None:
            self._node.on_membership_applied(index, membership)
            if membership is not None:
                self._call_on_loop(self._update_membership, membership)
            self._call_on_loop(self._resolve_proposals, outcomes)

        self._post(propagate_membership)

    def _update_membership(self, membership: Membership) -> None:
        self.peers.update_membership(membership)
        if self.node_id in membership.removed:
            self._removal_watcher.start()

    def _query_acknowledged_index(self, leader: int) -> None:
        self.peers.query_acknowledged_index(
            leader,
            lambda response: self._post(lambda: self._node.lost_entries.check_leader_response(leader, response)),
        )

    async def _check_history(self, history: TermHistory) -> bool:
        return await self._run_on_raft_thread(lambda: self._node.lost_entries.check_history(history))

    def _describe_acknowledged(self, node: int) -> GetAcknowledgedResponse:
        term, index = self._node.get_acknowledged_position(node)
        return GetAcknowledgedResponse(term=term, index=index, history=self._state.term_history)

    async def _install_checkpoint(self, directory: Path, message: bytes, index: int) -> bool:
        """Have the Raft thread install a received checkpoint. Return whether it was accepted."""
        result: asyncio.Future[bool] = self._loop.create_future()
        on_done = partial(self._call_on_loop, _resolve_future, result)
        self._post(lambda: self._node.install_checkpoint(directory, message, index, on_done))
        return await result

    def _discard_checkpoint(self, directory: Path) -> None:
        """Remove the remaining files of a received checkpoint."""
        self._loop.run_in_executor(None, partial(shutil.rmtree, directory, ignore_errors=True))


def _resolve_future[Result](future: asyncio.Future[Result], result: Result) -> None:
    """Set the result, unless the caller has stopped waiting."""
    if not future.done():
        future.set_result(result)


def encode_protobuf_field(field_number: int, data: bytes) -> bytes:
    """Encode `data` as a length-delimited protobuf field. `field_number` must be below 16, to fit a one-byte tag."""
    return _encode_field_header(field_number, len(data)) + data


@functools.lru_cache(maxsize=4096)  # noqa: TID251 - cheap
def _encode_field_header(field_number: int, length: int) -> bytes:
    # The tag with wire type 2 (length-delimited) is followed by the length as a varint.
    header = bytearray((field_number << 3 | 2,))
    while length > 0x7F:
        header.append(length & 0x7F | 0x80)
        length >>= 7
    header.append(length)
    return bytes(header)
