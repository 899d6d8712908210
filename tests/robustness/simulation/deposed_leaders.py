"""Pauses a leader in the middle of a read barrier, and resumes it after another leader has acknowledged a write.

Independent random faults almost never produce this state. A node that is merely paused also processes all its waiting
messages in one batch, in the order of their arrival, so it learns of its successor before it starts any new read. A
real process finds its messages in separate sockets, and reads those and its clients' requests in any order.
"""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from quiesce.v1.node_pb2 import NODE_ROLE_LEADER
from tests.robustness.simulation.messages import READ_INDEX, read_message

if TYPE_CHECKING:
    from tests.robustness.simulation.effects import NodeEffects
    from tests.robustness.simulation.node import SimulatedNode
    from tests.robustness.simulation.simulator import Simulator

# The longest pause, in election timeouts.
_MAX_ELECTIONS = 6
# How many reads wait at the leader when it resumes.
_READS = 3
# The time between two deliveries, so that each is processed in a batch of its own.
_DELIVERY_US = 10


@dataclass(frozen=True, slots=True)
class _Delivery:
    """A message or a read that waits for the paused leader. The term of a read is 0."""

    term: int
    deliver: Callable[[], None]


class DeposedLeaders:
    """Injects the fault into one leader at a time."""

    def __init__(self, world: Simulator) -> None:
        self._world = world
        self._rng = random.Random(f"{world.plan.seed} deposed leaders")
        self._is_armed = False
        # The effects of the paused leader's life, because a restart ends the fault.
        self._paused: NodeEffects | None = None
        # By sender, and by whether it is the append connection. The clients have the sender 0.
        self._sockets: defaultdict[tuple[int, bool], deque[_Delivery]] = defaultdict(deque)

    def pause_at_next_barrier(self) -> None:
        """Pause the next leader that needs heartbeats to answer a forwarded read."""
        self._is_armed = self._paused is None

    def intercept(
        self, node: SimulatedNode, sender: int, group: list[bytes], clock_ms: int, *, is_append: bool
    ) -> bool:
        """Observe messages that arrive at a node. Return True if they must wait, because the node is paused."""
        if node.effects is self._paused:
            for message in group:
                deliver = partial(node.effects.accept_messages, sender, [message], clock_ms, is_append=is_append)
                self._sockets[sender, is_append].append(_Delivery(read_message(message).term, deliver))
            return True
        if self._is_armed and not self._world.healed and _starts_heartbeat_round(node, sender, group):
            self._is_armed = False
            self._paused = node.effects
            self._world.trace(node.id, "pauses during a read barrier")
            # This runs in the batch that sends the heartbeats, which the pause does not interrupt.
            node.post(partial(self._extend_pause, node))
            plan = self._world.plan
            ticks = _MAX_ELECTIONS * plan.election_ticks
            self._schedule(node, plan.tick_us, partial(self._await_successor, node, ticks))
        return False

    def _schedule(self, node: SimulatedNode, delay_us: int, step: Callable[[], None]) -> None:
        """Schedule the next step of the fault. If the node crashes before it, the waiting messages are lost."""
        life = node.life
        self._world.scheduler.after(delay_us, lambda: step() if node.life == life else self._end())

    def _extend_pause(self, node: SimulatedNode) -> None:
        """Pause the node until just after the next call of `_await_successor`."""
        node.paused_until = max(node.paused_until, self._world.scheduler.now + self._world.plan.tick_us + 1)

    def _await_successor(self, node: SimulatedNode, ticks_left: int) -> None:
        world = self._world
        is_deposed = world.history.acknowledged > node.replica.core.status().last_index
        if ticks_left and not is_deposed and not world.healed:
            self._extend_pause(node)
            self._schedule(node, world.plan.tick_us, partial(self._await_successor, node, ticks_left - 1))
            return
        world.trace(node.id, "resumes")
        world.counts["deposed leaders"] += is_deposed
        # `NodeEffects.release_readers` checks these reads.
        read = _Delivery(0, partial(node.effects.read, lambda _: None, stale=False))
        self._sockets[0, False].extend([read] * _READS)
        self._deliver_next(node, node.replica.status.term)

    def _deliver_next(self, node: SimulatedNode, term: int) -> None:
        """Deliver from a random socket. Messages of later terms come last, because they make the leader step down."""
        sockets = [socket for socket in self._sockets.values() if socket and socket[0].term <= term]
        if sockets and not self._world.healed:
            self._rng.choice(sockets).popleft().deliver()
            self._schedule(node, _DELIVERY_US, partial(self._deliver_next, node, term))
            return
        for socket in self._sockets.values():
            for delivery in socket:
                delivery.deliver()
        self._end()

    def _end(self) -> None:
        self._paused = None
        self._sockets.clear()


def _starts_heartbeat_round(node: SimulatedNode, sender: int, group: list[bytes]) -> bool:
    """Return whether the node is a leader that gets a read from a peer, and the two of them are no quorum."""
    voters = node.peers.voters
    return (
        node.replica.status.role == NODE_ROLE_LEADER
        and len(voters) >= 3
        and (len(voters) > 3 or sender not in voters)
        and any(read_message(message).type == READ_INDEX for message in group)
    )
