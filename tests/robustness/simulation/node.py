"""A simulated node: the product's log, replica, applier and state, with threads replaced by events of the scheduler."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from quiesce.errors import DiskFailed
from quiesce.v1.node_pb2 import StateTransferStatus
from quiesce_node.data_directory import DataDirectory
from quiesce_node.raft.applier import Applier, StateMachine
from quiesce_node.raft.log import initialise_log
from quiesce_node.raft.membership import read_logged_membership
from quiesce_node.raft.node import RaftEffects, RaftEvent, RaftNode
from quiesce_node.raft.startup import recover_raft_state
from quiesce_node.repair.repairing_node import MissingStore
from quiesce_node.serving.proposals import LogClock
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from tests.robustness.simulation.checkpoints import SimulatedStateTransfer
from tests.robustness.simulation.clock import NodeClock
from tests.robustness.simulation.disk import PowerLoss, SimulatedDisk
from tests.robustness.simulation.durable import DurableState
from tests.robustness.simulation.effects import NodeEffects
from tests.robustness.simulation.engine import StoreImage, Tables
from tests.robustness.simulation.files import SimulatedFileSystem
from tests.robustness.simulation.observed import ObservedState
from tests.robustness.simulation.peers import SimulatedPeers
from tests.support.nodes.unguarded import build_consensus_options

if TYPE_CHECKING:
    from tests.robustness.simulation.simulator import Simulator

_MAX_EVENTS = 4096


class SimulatedNode:
    """A node as described in the module. Events for a node that is down are lost.

    `members` are the members that it knows at first. If `is_initial` is False, the node starts with an empty log.
    """

    def __init__(self, node_id: int, world: Simulator, members: list[int], *, is_initial: bool) -> None:
        self.id = node_id
        self.world = world
        plan = world.plan
        self.rng = random.Random(f"{plan.seed} node {node_id}")
        self.root = Path(f"/{node_id}")
        self.slow_us = 0
        self.disk = SimulatedDisk(self.root, self.rng, self._sync_cost)
        self.durable = DurableState(self.disk, self.root / "raft", self.root / "store")
        self.clock = NodeClock(world.scheduler, plan.rates[node_id % len(plan.rates)])
        self.options = build_consensus_options(
            tick_ms=max(1, plan.tick_us // 1000),
            election_ticks=plan.election_ticks,
            heartbeat_ticks=plan.heartbeat_ticks,
            entry_commands=plan.entry_commands,
            entry_bytes=plan.entry_bytes,
            message_bytes=plan.message_bytes,
            inflight_messages=plan.inflight,
            inflight_bytes=4 * plan.message_bytes,
            apply_bytes=plan.apply_bytes,
            cache_bytes=plan.cache_bytes,
            memory_bytes=plan.memory_bytes,
            segment_bytes=plan.segment_bytes,
            compact_bytes=plan.compact_bytes,
            keep_bytes=plan.keep_bytes,
            hold_bytes=plan.hold_bytes,
            orphan_grace_s=10 * plan.tick_us / 1e6,
            vote_delay_s=100 * plan.tick_us / 1e6,
            disk=self.disk,
            on_fatal=_fatal,
            accepts_append=lambda _: not self.low,
            is_space_low=lambda: self.low,
            new_salt=lambda: self.rng.getrandbits(32),
        )
        self.known_members = members
        # Number of starts and ends. An event that was planned for an earlier life does not happen.
        self.life = 0
        self.up = False
        # The node was removed from the cluster, and has ended permanently.
        self.gone = False
        # False from the damage of its store to the end of its repair.
        self.has_store = True
        # The state transfer that this node has accepted, and reports to its peers. It survives a restart.
        self.incoming_transfer: StateTransferStatus | None = None
        self.paused_until = 0
        # The disk has too little free space for appends.
        self.low: bool = False
        self.dies_by_kill = False
        # A joining node starts at index 0, before all entries that the cluster's log still contains.
        where = {"voters": members} if is_initial else {"voters": (), "index": 0, "term": 0}
        initialise_log(self.root / "raft", disk=self.disk, new_salt=self.options.new_salt, **where)

    def _sync_cost(self) -> int:
        return self.rng.randint(*self.world.plan.sync_us) + (self.rng.randint(0, self.slow_us) if self.slow_us else 0)

    # --- life

    def start(self) -> None:
        """Start the node. If its disk or the power fails during the start, the node goes down again."""
        self.life += 1
        self.up = True
        self._inbox: list[RaftEvent] = []
        self._driver_planned = self._applier_planned = False
        self._driver_busy = self._applier_busy = self.world.scheduler.now
        self.effects = NodeEffects(self)
        self.world.faults.tempt(self)
        self.attempt(self._recover)
        if self.up:
            self.world.trace(self.id, "started")
            self._plan_tick(self.clock.tick_us(self.world.plan.tick_us))

    def _recover(self) -> None:
        files = SimulatedFileSystem(self.disk)
        rng = self.rng
        self.options = replace(self.options, has_store=self.has_store)
        observed: StateMachine
        if self.has_store:
            hooks = replace(OFFLINE_HOOKS, run_in_background=self.effects.run_in_background)
            self.state = ReplicatedState(self.root, self.id, files, hooks=hooks)
            observed = ObservedState(self, self.state, self.world.applied)
        else:
            observed = MissingStore(DataDirectory(self.root), files, partial(self.world.repairs.finish_repair, self))
        self.peers = SimulatedPeers(self, self.known_members)
        core, log, applied = recover_raft_state(self.id, self.root / "raft", observed, self.options, priority=0)
        self.commit_at_start = core.status().commit
        membership = observed.membership if self.has_store else read_logged_membership(log)
        if membership is not None:
            # If this node was removed, it waits again until the others know about the removal.
            self.peers.update_membership(membership)
        self.world.invariants.check_recovered(self, core)
        self.applier = Applier(
            observed,
            applied,
            max_bytes=self.options.apply_bytes,
            on_outcomes=self.effects.resolve,
            on_membership=self.effects.on_membership_applied,
            wake=self._plan_driver,
            on_fatal=_fatal,
            run_in_background=self.effects.run_in_background,
        )
        life = rng.getrandbits(64)
        counter = itertools.count()
        self.replica = RaftNode(
            node_id=self.id,
            core=core,
            log=log,
            applier=self.applier,
            effects=RaftEffects(**{field.name: getattr(self.effects, field.name) for field in fields(RaftEffects)}),
            post=self.post,
            options=self.options,
            new_read_context=lambda: f"{self.id}.{life}.{next(counter)}".encode(),
        )
        self.checkpoints = SimulatedStateTransfer(self, observed, files)
        self.log_clock = LogClock(self.peers.get_quorum_time_ms, self.clock.monotonic)

    def attempt(self, work: Callable[[], None]) -> int:
        """Execute some work of this node, which can crash it.

        Return the duration of its disk operations in microseconds.
        """
        disk = self.disk
        try:
            work()
        except PowerLoss:
            self.crash(power=not self.dies_by_kill)
        except DiskFailed as error:
            self.world.trace(self.id, f"ends: {error}")
            self.world.counts["disk errors"] += 1
            self.crash(power=False, pages=True)
        elapsed = disk.elapsed
        disk.elapsed = 0
        if self.up:
            self._steer()
        return elapsed

    def _steer(self) -> None:
        """Set the election timeout from the seed, and check the invariants.

        raft-rs draws a new random timeout at each change of term or role, which would make runs irreproducible.
        """
        core = self.replica.core
        ticks = self.options.election_ticks
        status = core.status()
        spread = (self.world.plan.seed * 31 + self.id * 7_919 + status.term * 104_729 + status.role) * 2_654_435_761
        core.set_randomized_election_timeout(ticks + (spread >> 7) % ticks)
        self.world.invariants.check(self, status)

    def crash(self, *, power: bool, pages: bool = False) -> None:
        """End this life, and schedule the next start."""
        world = self.world
        world.trace(self.id, "loses power" if power else "is killed")
        world.counts["crashes"] += 1
        self._end(power=power, pages=pages)
        world.scheduler.after(0 if world.healed else self.rng.randint(1, world.plan.down_us), self._restart)

    def leave(self) -> None:
        """End permanently, because the cluster has removed this node."""
        self.world.trace(self.id, "has left")
        self.world.counts["left"] += 1
        self.gone = True
        self._end(power=False, pages=False)

    def _end(self, *, power: bool, pages: bool) -> None:
        self.up = False
        self.life += 1
        self.disk.crash(power=power, pages=pages)
        self.world.invariants.crashed(self)

    def _restart(self) -> None:
        if not self.up and not self.gone:
            self.start()

    def tables(self) -> Tables:
        """Return the current content of the store."""
        image = self.disk.names[self.state.store.engine.directory]
        assert isinstance(image, StoreImage)
        return image.newest

    def later(self, delay: int, event: Callable[[], None]) -> None:
        """Schedule an event that happens only during this life."""
        life = self.life
        self.world.scheduler.after(delay, lambda: event() if self.life == life else None)

    # --- the Raft thread

    def post(self, event: RaftEvent) -> None:
        """Add an event to the inbox of the Raft thread."""
        self._inbox.append(event)
        self._plan_driver()

    def _plan_driver(self) -> None:
        if not self._driver_planned:
            self._driver_planned = True
            self.later(self._driver_delay(), self._drive)

    def _driver_delay(self) -> int:
        return max(self._driver_busy, self.paused_until) - self.world.scheduler.now

    def _drive(self) -> None:
        if self._driver_delay() > 0:
            self.later(self._driver_delay(), self._drive)
            return
        self._driver_planned = False
        events = self._inbox[:_MAX_EVENTS]
        self._inbox = self._inbox[_MAX_EVENTS:]
        self._work(lambda: self.replica.process_events(events))

    def _work(self, work: Callable[[], None]) -> None:
        self._driver_busy = self.world.scheduler.now + self.attempt(work)
        if self.up and not self.applier.idle:
            self._plan_applier()

    def _plan_tick(self, delay: int) -> None:
        self.later(delay, self._tick)

    def _tick(self) -> None:
        if self._driver_delay() > 0:
            # Missed ticks are not repeated, as in the daemon.
            self._plan_tick(self._driver_delay())
            return
        self._plan_tick(self.clock.tick_us(self.world.plan.tick_us))
        self.peers.tick()
        if self.up:
            self._work(self.replica.tick)

    # --- the applier's thread

    def _plan_applier(self) -> None:
        if not self._applier_planned:
            self._applier_planned = True
            delay = self.rng.randint(*self.world.plan.apply_us)
            self.later(max(self._applier_busy, self.paused_until) - self.world.scheduler.now + delay, self._apply)

    def _apply(self) -> None:
        if self.paused_until > self.world.scheduler.now:
            self.later(self.paused_until - self.world.scheduler.now, self._apply)
            return
        self._applier_planned = False
        self._applier_busy = self.world.scheduler.now + self.attempt(self._step_applier)
        if self.up and not self.applier.idle:
            self._plan_applier()

    def _step_applier(self) -> None:
        self.applier.process_next_item()


def _fatal(error: BaseException) -> None:
    raise error
