"""The state machine that decides when this node serves clients. It only returns effects, which `control.py` executes.

    CATCHING_UP --caught up--> SERVING --lease granted--> DRAINING --reads done--> DRAINED --lease ended--> CATCHING_UP

A node with a faulty disk or store also goes from SERVING to CATCHING_UP. It always returns to service through
CATCHING_UP, so it never serves before it has applied the entries that it missed. While a node cannot answer reads in
time (readiness.py), NOT_READY replaces SERVING. On a backup replica, which admits no reads in any state, BACKUPS_ONLY
replaces SERVING. The states match `ServingState` in proto/quiesce/v1/node.proto.

The state determines where clients should send new calls: health checks only pass in SERVING. `ServingGate.admits_reads`
determines whether a read that does arrive is served. The two differ in NOT_READY, and in the soft drain of a backup.
Neither cancels or rejects reads, so a softly drained node is DRAINED immediately. A hard drain rejects new reads, and
cancels running reads after a grace period. See docs/decisions/0091-a-backup-drains-softly.md.
"""

import enum
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from quiesce.v1 import node_pb2

MAX_STATE_CHANGES = 64
BACKUP_REPLICA_REASON = "it is a backup replica"


class GateState(enum.IntEnum):
    """The `quiesce.v1.ServingState` of a node that has data, with the same numbers."""

    SERVING = node_pb2.SERVING_STATE_SERVING
    DRAINING = node_pb2.SERVING_STATE_DRAINING
    DRAINED = node_pb2.SERVING_STATE_DRAINED
    CATCHING_UP = node_pb2.SERVING_STATE_CATCHING_UP
    NOT_READY = node_pb2.SERVING_STATE_NOT_READY
    BACKUPS_ONLY = node_pb2.SERVING_STATE_BACKUPS_ONLY


@dataclass(frozen=True, slots=True)
class LeaseGranted:
    """The lease with this `epoch` now drains this node. A `soft` drain does not reject reads."""

    epoch: int
    reason: str
    soft: bool = False


@dataclass(frozen=True, slots=True)
class LeaseEnded:
    """This node is no longer drained in the applied state."""


@dataclass(frozen=True, slots=True)
class CaughtUp:
    """The read barrier for catch-up number `attempt` succeeded."""

    attempt: int


@dataclass(frozen=True, slots=True)
class FellBehind:
    """This node cannot follow the log at the moment."""

    reason: str


@dataclass(frozen=True, slots=True)
class ReadinessChanged:
    """`problem` is why this node cannot answer reads in time, or an empty string if it can again."""

    problem: str


@dataclass(frozen=True, slots=True)
class BackupMarkReported:
    """Whether the applied membership marks this node as a backup replica."""

    is_backup_replica: bool


@dataclass(frozen=True, slots=True)
class Withdrawn:
    """This node has stopped following the log. It admits reads in any case, because it may have the last copy."""

    reason: str


@dataclass(frozen=True, slots=True)
class Stopping:
    """The daemon is stopping. The gate never opens again."""


@dataclass(frozen=True, slots=True)
class ServingTick:
    """A periodic event that lets the gate check its grace period."""


ServingEvent = (
    LeaseGranted
    | LeaseEnded
    | CaughtUp
    | FellBehind
    | ReadinessChanged
    | BackupMarkReported
    | Withdrawn
    | Stopping
    | ServingTick
)


class ServingEffect(enum.Enum):
    """What the daemon must do after a step."""

    STOP_SERVING = enum.auto()
    START_SERVING = enum.auto()
    # The grace period has expired: cancel the running reads with a retryable error.
    CANCEL_READS = enum.auto()
    # Retry a read barrier until it succeeds. Then send CaughtUp(gate.catch_up_attempt) to the gate.
    CATCH_UP = enum.auto()


class ServingGate:
    """Counts running reads, and decides whether a new read may begin. It starts in CATCHING_UP, with attempt 1.

    Args:
        clock_ms: returns Unix milliseconds, for the list of state changes.
        monotonic: returns seconds, for the grace period of running reads.
        grace_s: how long running reads may continue during a shutdown or a hard drain.
    """

    def __init__(self, *, clock_ms: Callable[[], int], monotonic: Callable[[], float], grace_s: float) -> None:
        self.state = GateState.CATCHING_UP
        self.reason = "starting"
        self.running_reads = 0
        self.catch_up_attempt = 1
        self.epoch: int | None = None
        self.stopping = False
        # Whether a read may begin, unless this is a backup replica. Only a successful catch-up sets it.
        self.admits_reads = False
        self.is_backup_replica = False
        self._soft = False
        self._readiness_problem = ""
        self.state_changes: deque[node_pb2.StateChange] = deque(maxlen=MAX_STATE_CHANGES)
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
        if not self.admits_reads or self.is_backup_replica:
            return False
        self.running_reads += 1
        return True

    def end_read(self) -> None:
        """Record that a read has finished, which may complete a drain."""
        self.running_reads -= 1
        if self.state is GateState.DRAINING:
            self._finish_drain_if_idle()

    def step(self, event: ServingEvent) -> list[ServingEffect]:
        """Process an event, and return the effects that the daemon must execute, in order."""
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
            case ReadinessChanged(problem):
                return self._handle_readiness_changed(problem)
            case BackupMarkReported(is_backup_replica):
                return self._handle_backup_mark(is_backup_replica=is_backup_replica)
            case Withdrawn(reason):
                return self._handle_withdrawal(reason)
            case ServingTick():
                return self._handle_tick()

    def _handle_lease_granted(self, epoch: int, reason: str, *, soft: bool) -> list[ServingEffect]:
        # A backup lease and a maintenance lease have the same epoch if one log entry granted both.
        if self.stopping or (self.epoch == epoch and self._soft == soft):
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
        # Ignore a stale attempt. The node was drained or fell behind after it began, so it may have missed entries.
        if attempt != self.catch_up_attempt:
            return []
        is_hard_drained = self.epoch is not None and not self._soft
        if self.stopping or is_hard_drained:
            return []
        self.admits_reads = True
        if self.state is not GateState.CATCHING_UP:
            return []
        return self._resume_serving_if_ready()

    def _handle_readiness_changed(self, problem: str) -> list[ServingEffect]:
        if problem == self._readiness_problem:
            return []
        self._readiness_problem = problem
        if self.state in (GateState.NOT_READY, GateState.BACKUPS_ONLY):
            return self._resume_serving_if_ready()
        if self.state is GateState.SERVING:
            self._enter_state(GateState.NOT_READY, problem)
            return [ServingEffect.STOP_SERVING]
        return []

    def _handle_backup_mark(self, *, is_backup_replica: bool) -> list[ServingEffect]:
        if is_backup_replica == self.is_backup_replica:
            return []
        self.is_backup_replica = is_backup_replica
        if self.state is GateState.BACKUPS_ONLY:
            return self._resume_serving_if_ready()
        if self.state is GateState.SERVING:
            # Running reads continue, because their views are complete.
            self._enter_state(GateState.BACKUPS_ONLY, BACKUP_REPLICA_REASON)
            return [ServingEffect.STOP_SERVING]
        return []

    def _resume_serving_if_ready(self) -> list[ServingEffect]:
        if not self._readiness_problem and self.is_backup_replica:
            self._enter_state(GateState.BACKUPS_ONLY, BACKUP_REPLICA_REASON)
            return []
        if not self._readiness_problem:
            self._enter_state(GateState.SERVING, "caught up")
            return [ServingEffect.START_SERVING]
        # The problem's description can change often, and must not push older states out of `state_changes`.
        if self.state is not GateState.NOT_READY:
            self._enter_state(GateState.NOT_READY, self._readiness_problem)
        return []

    def _handle_fell_behind(self, reason: str) -> list[ServingEffect]:
        if not self.admits_reads:
            return []
        was_open = self.is_open
        self.catch_up_attempt += 1
        # Running reads continue, because their views are complete.
        self.admits_reads = False
        self._enter_state(GateState.CATCHING_UP if self.epoch is None else GateState.DRAINED, reason)
        return [ServingEffect.STOP_SERVING, ServingEffect.CATCH_UP] if was_open else [ServingEffect.CATCH_UP]

    def _handle_withdrawal(self, reason: str) -> list[ServingEffect]:
        self.admits_reads = True
        self.is_backup_replica = False
        self._grace_deadline = None
        self._enter_state(GateState.NOT_READY, reason)
        return [ServingEffect.STOP_SERVING]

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
