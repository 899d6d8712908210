"""Follows the lease that may drain this node, and carries out what the serving gate decides.

It also advances log time while a lease exists, and keeps leadership away from a drained node. A node that has
diverged is drained without a lease.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import structlog

from nodes.raft import Consensus
from nodes.service.requests import LogClock, Proposals
from nodes.service.serving import (
    CaughtUp,
    Event,
    FellBehind,
    LeaseEnded,
    LeaseTaken,
    ServingEffect,
    ServingGate,
    ServingTick,
    Stopping,
    Voter,
)
from nodes.state import ReplicatedState
from nodes.state.divergence import diverged_members
from nodes.state.leases import LeaseId, drained_node
from quiesce.errors import QuiesceError
from quiesce.failpoints import reach
from quiesce.v1 import node_pb2, peer_pb2

# raft-rs: a voter rejects a candidate with a lower priority, unless the candidate's log is longer.
_PRIORITY, _LOW_PRIORITY = 0, -1
_LOOK_S = 0.1
# While the node does not serve, clients or a restore may wait for it.
_LOOK_CLOSED_S = 0.02
_ADVANCE_S = 1.0
_MIN_ADVANCE_S = 0.02
_HAND_OVER_S = 0.5
_PATIENCE_S = 2.0
# Stands for the epoch of a lease while this node is drained because it has diverged.
_DIVERGED = -1
_DIVERGED_WHY = "it has diverged from the other replicas: see docs/guide/verification.md"
_log = structlog.get_logger("serving")


class ServingControl:
    """Follows the lease in the applied state. `run` must run as long as the node.

    Args:
        cut_reads: ends all running reads with an error that sends them to another node.
        set_health: called with whether clients may use this node.
        on_lease: called with `held` whenever it changes.
    """

    def __init__(
        self,
        *,
        node_id: int,
        gate: ServingGate,
        cut_reads: Callable[[], None],
        consensus: Consensus,
        state: ReplicatedState,
        proposals: Proposals,
        clock: LogClock,
        set_health: Callable[[bool], Awaitable[None]],
        on_lease: Callable[[LeaseId | None], Awaitable[None]],
    ) -> None:
        self.lease: node_pb2.ReplicaLease | None = None
        self._node_id = node_id
        self._gate = gate
        self._cut_reads = cut_reads
        self._consensus = consensus
        self._state = state
        self._proposals = proposals
        self._clock = clock
        self._set_health = set_health
        self._on_lease = on_lease
        self._wake = asyncio.Event()
        # Pulsed when another node is drained than before, and when this node stops.
        self._drain_changed = asyncio.Event()
        self._tasks: asyncio.TaskGroup
        self._catching_up: asyncio.Task[None] | None = None
        self._epoch: int | None = None
        self._reluctant = False

    async def run(self) -> None:
        """Follow the lease, advance log time and hand over leadership when necessary.

        Ends only by cancellation or a bug.
        """
        loop = asyncio.get_running_loop()

        def wake(_: node_pb2.ReplicaLease | None) -> None:
            loop.call_soon_threadsafe(self._wake.set)

        self._state.on_lease_changed = wake
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            self.look()
            self._carry_out([ServingEffect.CATCH_UP])
            tasks.create_task(self._watch())
            tasks.create_task(self._keep_log_time())
            tasks.create_task(self._keep_leadership_away())

    @property
    def held(self) -> LeaseId | None:
        """The lease on this node and its owner, or None. The node may serve under a lease."""
        lease = self.lease
        return LeaseId.of(lease) if lease is not None and lease.node_id == self._node_id else None

    @property
    def drained(self) -> int | None:
        """The node that is drained under a lease, or None."""
        return drained_node(self.lease) or None

    async def wait_for_drain_change(self, drained_node_id: int, timeout_s: float) -> None:
        """Wait until the drained node is not `drained_node_id` (0: none), this node stops, or `timeout_s` is over."""
        self.look()
        if drained_node(self.lease) == drained_node_id and not self._gate.stopping:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._drain_changed.wait()

    def _wake_drain_watchers(self) -> None:
        self._drain_changed.set()
        self._drain_changed.clear()

    @property
    def diverged(self) -> list[int]:
        """The members that a backup has found to differ from the majority."""
        return diverged_members(self._state.store.state)

    @property
    def reluctant(self) -> bool:
        """Whether this node should lead only if no other node can, because its disk is full."""
        return self._reluctant

    @reluctant.setter
    def reluctant(self, reluctant: bool) -> None:
        if reluctant is not self._reluctant:
            self._reluctant = reluctant
            self._set_priority()

    def fell_behind(self, why: str) -> None:
        """Serve no reads until this node has caught up again."""
        self._step(FellBehind(why))

    def _set_priority(self) -> None:
        low = self._reluctant or self._epoch is not None
        self._consensus.set_priority(_LOW_PRIORITY if low else _PRIORITY)

    def stop_serving(self) -> None:
        """Refuse new reads for good, because the daemon is stopping."""
        self._step(Stopping())
        self._wake_drain_watchers()
        self._wake.set()

    async def give_leadership_away(self, timeout_s: float) -> None:
        """Hand over leadership if this node is the leader and another can take it.

        Prefer a node that is not drained. Never choose one that has diverged.
        """
        if self._consensus.leads:
            try:
                await self._consensus.transfer_leadership(
                    avoid=(self.drained,), without=self.diverged, timeout_s=timeout_s, leaving=True
                )
            except QuiesceError as error:
                _log.warning("leadership transfer failed", error=str(error))

    def voters(self) -> dict[int, Voter]:
        """Return the voters as this leader sees them, including itself; empty if it is not the leader."""
        return self._seen(learners=False)

    def nodes(self) -> dict[int, Voter]:
        """Return the voters and learners as this leader sees them; empty if it is not the leader."""
        return self._seen(learners=True)

    def heard_since(self, tick: int) -> dict[int, Voter]:
        """Return the voters and learners. Only nodes that have sent a message since `tick` count as active."""
        peers = self._consensus.status().peers
        return {
            n: voter if n == self._node_id else Voter(voter.match_index, n in peers and peers[n].heard_tick > tick)
            for n, voter in self.nodes().items()
        }

    def _seen(self, *, learners: bool) -> dict[int, Voter]:
        status = self._consensus.status()
        if status.role != node_pb2.NODE_ROLE_LEADER:
            return {}
        seen = {n: Voter(peer.match, peer.active) for n, peer in status.peers.items() if learners or not peer.learner}
        return seen | {self._node_id: Voter(status.last_index, True)}

    async def _watch(self) -> None:
        served: bool | None = None
        told = self.held
        while True:
            self.look()
            self._step(ServingTick())
            if self._gate.open is not served:
                served = self._gate.open
                await self._set_health(served)
            if self.held != told:
                told = self.held
                await self._on_lease(told)
            try:
                await asyncio.wait_for(self._wake.wait(), _LOOK_S if served else _LOOK_CLOSED_S)
            except TimeoutError:
                continue
            self._wake.clear()

    def look(self) -> None:
        """Read the lease from the applied state."""
        applied = self._state.store.state
        if drained_node(applied.lease) != drained_node(self.lease):
            self._wake_drain_watchers()
        self.lease = applied.lease
        self._clock.observe(applied.log_time_ms)
        mine = self.lease if self.drained == self._node_id else None
        epoch = mine.epoch if mine is not None else None
        if self._node_id in applied.diverged.named_at:
            epoch = _DIVERGED
        if epoch == self._epoch:
            return
        self._epoch = epoch
        if epoch == _DIVERGED:
            self._set_priority()
            _log.error("this node serves no reads", why=_DIVERGED_WHY)
            self._step(LeaseTaken(_DIVERGED, _DIVERGED_WHY))
        elif mine is None:
            self._set_priority()
            reach("node.lease.ended")
            _log.info("back in service")
            self._step(LeaseEnded())
        else:
            self._set_priority()
            reach("node.lease.taken")
            _log.info("drained", epoch=mine.epoch, owner=mine.owner, reason=mine.reason, soft=mine.soft)
            self._step(LeaseTaken(mine.epoch, f"{mine.reason}, for {mine.owner}", mine.soft))

    def _step(self, event: Event) -> None:
        before = self._gate.state
        effects = self._gate.step(event)
        if self._gate.state is not before:
            reach(f"node.serving.{self._gate.state.name.lower()}")
            _log.info("serving state", state=self._gate.state.name.lower(), why=self._gate.why)
        self._carry_out(effects)

    def _carry_out(self, effects: list[ServingEffect]) -> None:
        for effect in effects:
            match effect:
                case ServingEffect.START_SERVING | ServingEffect.STOP_SERVING:
                    self._wake.set()
                case ServingEffect.CUT_READS:
                    _log.info("cancelling reads that are still running", running=self._gate.running)
                    self._cut_reads()
                case ServingEffect.CATCH_UP:
                    if self._catching_up is not None:
                        self._catching_up.cancel()
                    self._catching_up = self._tasks.create_task(self._catch_up(self._gate.attempt))

    async def _catch_up(self, attempt: int) -> None:
        while True:
            try:
                await self._consensus.read_barrier(timeout_s=_PATIENCE_S)
            except QuiesceError as error:
                _log.debug("not caught up yet", error=str(error))
                await asyncio.sleep(_LOOK_CLOSED_S)
            else:
                # The entries that the node has caught up with may contain a lease.
                self.look()
                self._step(CaughtUp(attempt))
                return

    async def _keep_log_time(self) -> None:
        """Advance log time while a lease exists, because the lease must end even if there are no writes."""
        while True:
            if self.lease is not None and self.voters():
                try:
                    await self._proposals.propose(timeout_s=_PATIENCE_S, advance_clock=peer_pb2.AdvanceClock())
                except QuiesceError as error:
                    _log.info("log time was not advanced", error=str(error))
            await asyncio.sleep(self._until_next_advance_s())

    def _until_next_advance_s(self) -> float:
        """Return the seconds until the next advance. A lease must end on time, not at the next regular advance."""
        if self.lease is None:
            return _ADVANCE_S
        left_s = (self.lease.expires_ms - self._clock.now_ms()) / 1000
        return min(_ADVANCE_S, max(_MIN_ADVANCE_S, left_s))

    async def _keep_leadership_away(self) -> None:
        """If this node is drained and leads, hand over leadership as soon as another node can take it."""
        while True:
            if self._epoch is not None and self.voters():
                await self.give_leadership_away(_PATIENCE_S)
            await asyncio.sleep(_HAND_OVER_S)
