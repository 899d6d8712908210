"""Decides when this node serves clients: a state machine that only returns its effects. See `control.py`.

    CATCHING_UP --caught up--> SERVING --lease taken--> DRAINING --nothing runs--> DRAINED --lease ended--> CATCHING_UP

A node that can no longer follow the log also changes from SERVING to CATCHING_UP. A node always returns to service
through CATCHING_UP, so it never serves before it has the entries that it missed. The names of the states are those of
`ServingState` in proto/quiesce/v1/node.proto.

The state says where clients should send new calls: health checks pass only in SERVING. `ServingGate.admits_reads` says
whether a read that arrives is answered. The two differ only because of a soft drain, the drain of a backup. It ends no
read and refuses none, so the node is DRAINED at once. See docs/decisions/0091-a-backup-drains-softly.md.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from quiesce.limits import APPLY_STALL_S
from quiesce.v1 import node_pb2

_MAX_STATE_CHANGES = 64


class GateState(enum.IntEnum):
    """The `quiesce.v1.ServingState` of a node that has data, with the same numbers."""

    SERVING = node_pb2.SERVING_STATE_SERVING
    DRAINING = node_pb2.SERVING_STATE_DRAINING
    DRAINED = node_pb2.SERVING_STATE_DRAINED
    CATCHING_UP = node_pb2.SERVING_STATE_CATCHING_UP


@dataclass(frozen=True, slots=True)
class LeaseGranted:
    """This node is drained in the applied state, under the lease of `epoch`. A `soft` drain refuses no read."""

    epoch: int
    reason: str
    soft: bool = False


@dataclass(frozen=True, slots=True)
class LeaseEnded:
    """This node is no longer drained in the applied state."""


@dataclass(frozen=True, slots=True)
class CaughtUp:
    """A read barrier of catch-up number `attempt` has succeeded."""

    attempt: int


@dataclass(frozen=True, slots=True)
class FellBehind:
    """This node cannot follow the log at the moment."""

    reason: str


@dataclass(frozen=True, slots=True)
class Stopping:
    """The daemon is stopping. The gate never opens again."""


@dataclass(frozen=True, slots=True)
class ServingTick:
    """Time has passed."""


ServingEvent = LeaseGranted | LeaseEnded | CaughtUp | FellBehind | Stopping | ServingTick


class ServingEffect(enum.Enum):
    """What the daemon must do after a step."""

    STOP_SERVING = enum.auto()
    START_SERVING = enum.auto()
    # The grace period of running reads is over: end them with a retryable error.
    CANCEL_READS = enum.auto()
    # Repeat a read barrier until it succeeds. Then send CaughtUp(gate.attempt) to the gate.
    CATCH_UP = enum.auto()


class ServingGate:
    """Counts running reads, and decides whether another read may begin. It starts in catch-up number 1.

    Args:
        clock_ms: returns Unix milliseconds, for the list of state changes.
        monotonic: returns seconds, for the grace period of running reads.
        grace_s: how long running reads may continue when the node is stopped, or drained but not softly.
    """

    def __init__(self, *, clock_ms: Callable[[], int], monotonic: Callable[[], float], grace_s: float) -> None:
        self.state = GateState.CATCHING_UP
        self.reason = "starting"
        self.running_reads = 0
        self.catch_up_attempt = 1
        self.epoch: int | None = None
        self.stopping = False
        # Whether a read may begin. Only a successful catch-up sets it.
        self.admits_reads = False
        self._soft = False
        self.state_changes: deque[node_pb2.StateChange] = deque(maxlen=_MAX_STATE_CHANGES)
        self._clock_ms = clock_ms
        self._monotonic = monotonic
        self._grace_s = grace_s
        self._grace_deadline: float | None = None
        self._enter_state(self.state, self.reason)

    @property
    def is_open(self) -> bool:
        """Whether clients should send new calls to this node."""
        return self.state is GateState.SERVING

    def try_begin_read(self) -> bool:
        """Count a new read. Return False if it must not begin."""
        if not self.admits_reads:
            return False
        self.running_reads += 1
        return True

    def end_read(self) -> None:
        """Count the end of a read."""
        self.running_reads -= 1
        if self.state is GateState.DRAINING:
            self._finish_drain_if_idle()

    def step(self, event: ServingEvent) -> list[ServingEffect]:
        """Process an event. Return what the daemon must do, in this order."""
        match event:
            case Stopping():
                return self._handle_stopping()
            case LeaseGranted(epoch, reason, soft):
                return self._handle_lease_granted(epoch, reason, soft=soft)
            case LeaseEnded():
                return self._handle_lease_ended()
            case CaughtUp(attempt):
                return self._handle_caught_up(attempt)
            case FellBehind(reason):
                return self._handle_fell_behind(reason)
            case ServingTick():
                return self._handle_tick()

    def _handle_lease_granted(self, epoch: int, reason: str, *, soft: bool) -> list[ServingEffect]:
        if self.stopping or self.epoch == epoch:
            return []
        self.epoch = epoch
        self._soft = soft
        return self._start_soft_drain(reason) if soft else self._start_hard_drain(reason)

    def _start_soft_drain(self, reason: str) -> list[ServingEffect]:
        effects = [ServingEffect.STOP_SERVING] if self.is_open else []
        self._grace_deadline = None
        self._enter_state(GateState.DRAINING, reason)
        self._enter_state(GateState.DRAINED, reason)
        if not self.admits_reads:
            # The node has just started, is behind, or had a hard drain until now.
            self.catch_up_attempt += 1
            effects.append(ServingEffect.CATCH_UP)
        return effects

    def _handle_lease_ended(self) -> list[ServingEffect]:
        if self.stopping or self.epoch is None:
            return []
        self.epoch = None
        self.catch_up_attempt += 1
        self._grace_deadline = None
        self._enter_state(GateState.CATCHING_UP, "the lease ended")
        return [ServingEffect.CATCH_UP]

    def _handle_caught_up(self, attempt: int) -> list[ServingEffect]:
        # This is the answer to an earlier catch-up. The node has been drained since, so it may have missed entries
        # again.
        if attempt != self.catch_up_attempt:
            return []
        if self.stopping or (self.epoch is not None and not self._soft):
            return []
        self.admits_reads = True
        if self.state is not GateState.CATCHING_UP:
            return []
        self._enter_state(GateState.SERVING, "caught up")
        return [ServingEffect.START_SERVING]

    def _handle_fell_behind(self, reason: str) -> list[ServingEffect]:
        if not self.admits_reads:
            return []
        was_open = self.is_open
        self.catch_up_attempt += 1
        # Running reads continue, because their views are complete.
        self.admits_reads = False
        self._enter_state(GateState.CATCHING_UP if self.epoch is None else GateState.DRAINED, reason)
        return [ServingEffect.STOP_SERVING, ServingEffect.CATCH_UP] if was_open else [ServingEffect.CATCH_UP]

    def _handle_stopping(self) -> list[ServingEffect]:
        if self.stopping:
            return []
        self.stopping = True
        return self._start_hard_drain("the node is being stopped")

    def _start_hard_drain(self, reason: str) -> list[ServingEffect]:
        was_open = self.is_open
        self.admits_reads = False
        self._grace_deadline = self._monotonic() + self._grace_s
        self._enter_state(GateState.DRAINING, reason)
        self._finish_drain_if_idle()
        return [ServingEffect.STOP_SERVING] if was_open else []

    def _handle_tick(self) -> list[ServingEffect]:
        if (
            self.state is not GateState.DRAINING
            or self._grace_deadline is None
            or self._monotonic() < self._grace_deadline
        ):
            return []
        self._grace_deadline = None
        return [ServingEffect.CANCEL_READS]

    def _finish_drain_if_idle(self) -> None:
        if self.state is GateState.DRAINING and self.running_reads == 0:
            self._grace_deadline = None
            self._enter_state(GateState.DRAINED, self.reason)

    def _enter_state(self, state: GateState, reason: str) -> None:
        self.state = state
        self.reason = reason
        self.state_changes.append(node_pb2.StateChange(state=state.value, at_ms=self._clock_ms(), reason=reason))


class ApplyStallDetector:
    """Notices that the apply makes no progress, although there are committed entries."""

    def __init__(self) -> None:
        # The applied index at which entries were waiting, and since when. None: nothing waited at the last look.
        self._waiting: tuple[int, float] | None = None

    def is_stalled(self, *, applied_index: int, commit_index: int, now_s: float) -> bool:
        """Take a look, and return whether entries have waited at the same index for APPLY_STALL_S."""
        if applied_index >= commit_index:
            self._waiting = None
            return False
        if self._waiting is None or self._waiting[0] != applied_index:
            self._waiting = applied_index, now_s
        return now_s - self._waiting[1] >= APPLY_STALL_S
