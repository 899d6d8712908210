"""Takes this node out of service and back in, by driving the serving gate (gate.py). Runs on the event loop.

A node is drained while the replicated state contains a lease that drains it: hard for maintenance, or softly for a
backup. This module turns lease changes into gate events, and executes the resulting effects. It also moves leadership
away from a drained node, and advances log time so that leases expire. A diverged node is drained without a lease. A
node that is not ready (readiness.py) fails its health checks, and the leader then ends a backup's drain of any other.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Literal

import structlog

from quiesce.durations import FAST_POLL_S, POLL_S, QUICK_TIMEOUT_S
from quiesce.errors import QuiesceError
from quiesce.internal.v1 import peer_pb2
from quiesce.v1.node_pb2 import ReleaseLeaseRequest
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.waiting import Notifier, retry, subscribe
from quiesce_node.raft import Consensus
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.gate import (
    BackupMarkReported,
    CaughtUp,
    FellBehind,
    GateState,
    LeaseEnded,
    LeaseGranted,
    ReadinessChanged,
    ServingEffect,
    ServingEvent,
    ServingTick,
    Stopping,
    Withdrawn,
)
from quiesce_node.serving.leadership import NodeLeadership
from quiesce_node.serving.proposals import Proposer
from quiesce_node.serving.readiness import ReadinessMonitor
from quiesce_node.state import ReplicatedState
from quiesce_node.state.membership import is_backup_replica
from quiesce_node.store.metadata import NO_LEASES

_ADVANCE_S = 1.0
_MIN_ADVANCE_S = 0.02
# A placeholder lease epoch, used while this node is drained because it has diverged.
_DIVERGED_EPOCH = -1
_DIVERGED_REASON = "it has diverged from the other replicas: see `quiesce status`"
_log = structlog.get_logger("serving")


class ServingControl:
    """Keeps the serving gate in sync with the applied leases. `run` must keep running for the lifetime of the node.

    Args:
        set_health: updates the health status, which tells clients whether to use this node.
    """

    def __init__(
        self,
        *,
        calls: ClientCalls,
        consensus: Consensus,
        state: ReplicatedState,
        proposals: Proposer,
        leadership: NodeLeadership,
        readiness: ReadinessMonitor,
        set_health: Callable[[bool], Awaitable[None]],
    ) -> None:
        """Set up the controller that takes this node out of service, for example during a drain, and brings it back."""
        # The cluster's leases as of the last refresh. They may be on other nodes.
        self.leases = NO_LEASES
        self.readiness = readiness
        self._node_id = consensus.node_id
        self._gate = calls.gate
        self._cancel_reads = calls.cancel_reads
        self._consensus = consensus
        self._state = state
        self._proposals = proposals
        self._leadership = leadership
        self._set_health = set_health
        # Notified when the gate has opened or closed, and when this node's drain has changed.
        self._changed = Notifier()
        # Briefly set when the drained node changes, and when this node stops.
        self._drain_changed = asyncio.Event()
        self._tasks: asyncio.TaskGroup
        self._catch_up_task: asyncio.Task[None] | None = None
        # What drains this node, or None if the node is not drained.
        self._drain: LeaseGranted | None = None
        # The reason why each component is blocking reads, or "" if it is not.
        self._obstacles: dict[str, str] = {}
        self._obstacles_changed = Notifier()
        self._is_withdrawn = False

    async def run(self) -> None:
        """Watch the lease, advance log time and transfer leadership when necessary. Runs until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            self.refresh_lease()
            self._execute_effects([ServingEffect.CATCH_UP])
            tasks.create_task(self._watch_lease())
            tasks.create_task(self._advance_log_time_periodically())
            tasks.create_task(self._step_down_while_drained())
            tasks.create_task(self._report_checkpoint_preparation())

    async def wait_for_drain_change(self, drained_node_id: int, timeout_s: float) -> None:
        """Wait until the drained node differs from `drained_node_id` (0 for none), this node stops, or a timeout."""
        self.refresh_lease()
        if self.leases.drained_node_id == drained_node_id and not self._gate.stopping:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._drain_changed.wait()

    async def wait_for_checkpoint_preparation(self, timeout_s: float) -> None:
        """Wait until this node and the reachable voters have linked their tables for a backup, or until a timeout.

        A node that receives the checkpoint command earlier applies nothing until it has linked the rest.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                with subscribe(self._state.checkpoints.changed, self._consensus.peers.disks_changed) as changes:
                    while self._state.checkpoints.is_preparing or self._is_other_voter_preparing():
                        # Nothing announces that a voter has become unreachable.
                        await changes.wait(FAST_POLL_S)

    def _is_other_voter_preparing(self) -> bool:
        disks = self._consensus.peers.get_voter_disk_states()
        voters = self._leadership.get_voter_progress()
        return any(node in disks and disks[node].preparing_checkpoint for node in voters if voters[node].active)

    async def _report_checkpoint_preparation(self) -> None:
        peers = self._consensus.peers
        checkpoints = self._state.checkpoints
        with subscribe(checkpoints.changed) as changes:
            while True:
                is_preparing = checkpoints.is_preparing
                if is_preparing != peers.disk_state.preparing_checkpoint:
                    peers.report_disk_state(peers.disk_state._replace(preparing_checkpoint=is_preparing))
                    # The backup would otherwise wait for the next heartbeat.
                    peers.probe_all()
                await changes.wait()

    def _wake_drain_watchers(self) -> None:
        self._drain_changed.set()
        self._drain_changed.clear()

    def set_obstacle(self, component: Literal["disk", "store"], obstacle: str) -> None:
        """Stop serving reads, even after catching up, until this is called again with an empty `obstacle`."""
        self._obstacles[component] = obstacle
        self._obstacles_changed.notify()
        if obstacle:
            self._step_gate(FellBehind(obstacle))

    async def withdraw(self, reason: str) -> None:
        """Fail health checks from now on, and admit only reads that need no leader. `run` must have ended.

        A store that is known to be wrong admits no reads at all.
        """
        self._is_withdrawn = True
        self.readiness.problem = reason
        if self._obstacles.get("store") or self._node_id in self._state.store.state.diverged.named_at:
            self._step_gate(LeaseGranted(_DIVERGED_EPOCH, _DIVERGED_REASON))
        else:
            self._step_gate(Withdrawn(reason))
        await self._set_health(False)

    def stop_serving(self) -> None:
        """Permanently reject new reads, because the daemon is stopping."""
        self._step_gate(Stopping())
        self._wake_drain_watchers()
        self._changed.notify()

    async def _watch_lease(self) -> None:
        """Update the gate and the health status, both periodically and after each change."""
        reported_serving: bool | None = None
        with subscribe(self._changed, self._state.changed, self._consensus.leader_changed) as changes:
            while True:
                self.refresh_lease()
                next_check_s = self._check_readiness()
                self._step_gate(ServingTick())
                if self._gate.is_open is not reported_serving:
                    reported_serving = self._gate.is_open
                    await self._set_health(reported_serving)
                # During a drain, the gate needs ticks to notice the end of its grace period.
                await changes.wait(FAST_POLL_S if self._gate.state is GateState.DRAINING else next_check_s)

    def _check_readiness(self) -> float:
        """Pass this node's readiness to the gate and to the other nodes. Return the seconds until the next check."""
        next_check_s = self.readiness.check()
        problem = self.readiness.problem
        self._step_gate(ReadinessChanged(problem))
        peers = self._consensus.peers
        if peers.disk_state.not_ready != bool(problem):
            peers.report_disk_state(peers.disk_state._replace(not_ready=bool(problem)))
        return next_check_s

    def refresh_lease(self) -> None:
        """Stop or resume serving client reads, to match the replicated state.

        This node is out of service (drained) while a lease drains it, or while it is marked as diverged from the other
        replicas. `_drain` remembers the current cause. Only a change of cause is sent to the gate that admits reads.
        The gate also learns here whether this node is a backup replica.
        """
        if self._is_withdrawn:
            return
        applied = self._state.store.state
        if applied.leases.drained_node_id != self.leases.drained_node_id:
            self._wake_drain_watchers()
        self.leases = applied.leases
        # Leases expire by log time, so keep this node's clock for new commands in step with it.
        self._proposals.clock.observe(applied.log_time_ms)
        self._step_gate(BackupMarkReported(is_backup_replica(applied.membership, self._node_id)))

        lease = self.leases.draining
        is_diverged = self._node_id in applied.diverged.named_at
        drain = None
        if is_diverged:
            drain = LeaseGranted(_DIVERGED_EPOCH, _DIVERGED_REASON)
        elif lease is not None and lease.node_id == self._node_id:
            drain = LeaseGranted(lease.epoch, f"{lease.reason}, for {lease.owner}", soft=lease is self.leases.backup)
        if drain == self._drain:
            return

        self._drain = drain
        self._changed.notify()
        self._leadership.update_election_priority()
        if drain is None:
            hit_failpoint("node.lease.ended")
            _log.info("back in service")
        elif is_diverged:
            _log.error("this node is not serving reads", reason=drain.reason)
        else:
            hit_failpoint("node.lease.taken")
            _log.info("drained", epoch=drain.epoch, reason=drain.reason, soft=drain.soft)
        self._step_gate(drain or LeaseEnded())

    def _step_gate(self, event: ServingEvent) -> None:
        old_state = self._gate.state
        effects = self._gate.step(event)
        if self._gate.state is not old_state:
            hit_failpoint(f"node.serving.{self._gate.state.name.lower()}")
            _log.info("serving state", state=self._gate.state.name.lower(), reason=self._gate.reason)
        self._execute_effects(effects)

    def _execute_effects(self, effects: list[ServingEffect]) -> None:
        for effect in effects:
            match effect:
                case ServingEffect.START_SERVING | ServingEffect.STOP_SERVING:
                    self._changed.notify()
                case ServingEffect.CANCEL_READS:
                    _log.info("cancelling reads that are still running", running=self._gate.running_reads)
                    self._cancel_reads()
                case ServingEffect.CATCH_UP:
                    if self._catch_up_task is not None:
                        self._catch_up_task.cancel()
                    self._catch_up_task = self._tasks.create_task(self._catch_up(self._gate.catch_up_attempt))

    async def _catch_up(self, attempt: int) -> None:
        """Wait until no obstacle remains and a read barrier succeeds, then report `CaughtUp` to the gate."""
        pass_barrier = partial(self._consensus.await_read_barrier, timeout_s=QUICK_TIMEOUT_S)
        with subscribe(self._obstacles_changed) as changes:
            while True:
                if any(self._obstacles.values()):
                    await changes.wait()
                    continue
                # The pauses are short, because clients or a restore may be waiting for the node to start serving.
                await retry(pass_barrier, QuiesceError, max_pause_s=FAST_POLL_S)
                # An obstacle may have appeared during the barrier. The gate ignored it, because it was still closed.
                if not any(self._obstacles.values()):
                    # The newly applied entries may contain a lease.
                    self.refresh_lease()
                    self._check_readiness()
                    self._step_gate(CaughtUp(attempt))
                    return

    async def _advance_log_time_periodically(self) -> None:
        """Advance log time while a lease exists, because the lease must expire even if there are no writes.

        Also check each time that the cluster can still spare a node that a backup has drained.
        """
        with subscribe(self._state.changed) as changes:
            while True:
                while not any(self._state.store.state.leases):
                    await changes.wait()
                # A change does not end this pause, because advancing the log time is a change itself.
                await asyncio.sleep(self._compute_next_advance_delay_s())
                if any(self.leases) and self._consensus.is_leader:
                    await self._advance_log_time()

    async def _advance_log_time(self) -> None:
        try:
            await self._proposals.propose(timeout_s=QUICK_TIMEOUT_S, advance_clock=peer_pb2.AdvanceClock())
            await self._end_backup_drain_if_degraded()
        except QuiesceError as error:
            _log.info("could not update the leases", error=str(error))

    async def _end_backup_drain_if_degraded(self) -> None:
        """Return the node that a backup has drained to service if another voter is not ready. The backup continues."""
        lease = self.leases.backup
        if lease is None or lease.keep_serving:
            return
        other_voters = set(self._consensus.get_status().voters) - {lease.node_id}
        if unready := self.readiness.find_unready_members() & other_voters:
            _log.warning("ending the drain for a backup, because other nodes are not ready", nodes=sorted(unready))
            release = ReleaseLeaseRequest(epoch=lease.epoch)
            await self._proposals.propose(timeout_s=QUICK_TIMEOUT_S, release_lease=release)

    def _compute_next_advance_delay_s(self) -> float:
        """Return the seconds until the next advance, shortened if necessary so that a lease expires on time."""
        expiries_ms = [lease.expires_ms for lease in self._state.store.state.leases if lease is not None]
        if not expiries_ms:
            return _ADVANCE_S
        remaining_s = (min(expiries_ms) - self._proposals.clock.now_ms()) / 1000
        return min(_ADVANCE_S, max(_MIN_ADVANCE_S, remaining_s))

    async def _step_down_while_drained(self) -> None:
        """While this node is a drained leader, transfer leadership as soon as another node can take over."""
        with subscribe(self._changed) as changes:
            while True:
                while self._drain is None:
                    await changes.wait()
                await self._leadership.step_down(QUICK_TIMEOUT_S)
                # Pause, because `step_down` returns at once if no other node can take over.
                await asyncio.sleep(POLL_S)
