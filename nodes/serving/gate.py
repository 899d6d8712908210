"""Decides when this node serves clients: a state machine that only returns its effects. See `serving_control.py`.

    CATCHING_UP --caught up--> SERVING --lease taken--> DRAINING --nothing runs--> DRAINED --lease ended--> CATCHING_UP

A node that can no longer follow the log also changes from SERVING to CATCHING_UP. A node always returns to service
through CATCHING_UP, so it never serves before it has the entries that it missed. The names of the states are those of
`ServingState` in proto/quiesce/v1/node.proto.

The state says where clients should send new calls: health checks pass only in SERVING. `ServingGate.admits_reads` says
whether a read that arrives is answered. The two differ only because of a soft drain, the drain of a backup. It ends no
read and refuses none, so the node is DRAINED at once. See docs/decisions/0091-a-backup-drains-softly.md.

The leader's decisions on other nodes are here too: which node can be drained, and which can get a vote.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from quiesce.errors import (
    ClusterDegraded,
    InvalidRequest,
    MembershipChangeRefused,
    UnknownNode,
    build_lease_in_use_error,
)
from quiesce.limits import APPLY_STALL_S
from quiesce.v1 import node_pb2

_MAX_STATE_CHANGES = 64


class GateState(enum.IntEnum):
    """`quiesce.v1.ServingState`, with the same numbers."""

    SERVING = node_pb2.SERVING_STATE_SERVING
    DRAINING = node_pb2.SERVING_STATE_DRAINING
    DRAINED = node_pb2.SERVING_STATE_DRAINED
    CATCHING_UP = node_pb2.SERVING_STATE_CATCHING_UP
    AWAITING_RESTORE = node_pb2.SERVING_STATE_AWAITING_RESTORE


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


@dataclass(frozen=True, slots=True)
class GateTransition:
    """A change of state, for the list of state changes. `at_ms` is Unix milliseconds."""

    state: GateState
    at_ms: int
    reason: str


class ServingGate:
    """Counts running reads, and decides whether another read may begin.

    Args:
        clock_ms: returns Unix milliseconds, for the list of state changes.
        monotonic: returns seconds, for the grace period of running reads.
        grace_s: how long running reads may continue when the node is stopped, or drained but not softly.
        state: the initial state. CATCHING_UP starts catch-up number 1.
    """

    def __init__(
        self,
        *,
        clock_ms: Callable[[], int],
        monotonic: Callable[[], float],
        grace_s: float,
        state: GateState = GateState.CATCHING_UP,
        reason: str = "starting",
    ) -> None:
        self.state = state
        self.reason = reason
        self.running_reads = 0
        self.catch_up_attempt = 1
        self.epoch: int | None = None
        self.stopping = False
        # Whether a read may begin. Only a successful catch-up sets it.
        self.admits_reads = state is GateState.SERVING
        self._soft = False
        self.state_changes: deque[GateTransition] = deque(maxlen=_MAX_STATE_CHANGES)
        self._clock_ms = clock_ms
        self._monotonic = monotonic
        self._grace_s = grace_s
        self._grace_deadline: float | None = None
        self._enter_state(state, reason)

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
        self.epoch, self._soft = epoch, soft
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
        self.state, self.reason = state, reason
        self.state_changes.append(GateTransition(state, self._clock_ms(), reason))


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


# A shorter lease could end during an election, before its owner knows of it.
MIN_TTL_MS = 1_000
MAX_TTL_MS = 24 * 3_600_000


@dataclass(frozen=True, slots=True)
class MemberProgress:
    """A voter as the leader sees it: its last known log index, and whether it answers."""

    match_index: int
    active: bool


def check_ttl(ttl_ms: int) -> None:
    """Check the length of a lease.

    Raises:
        InvalidRequest: it is too short or too long.
    """
    if not MIN_TTL_MS <= ttl_ms <= MAX_TTL_MS:
        raise InvalidRequest(detail=f"ttl_ms is {ttl_ms}, not between {MIN_TTL_MS} and {MAX_TTL_MS}")


def check_can_drain(
    node_id: int,
    *,
    voters: Mapping[int, MemberProgress],
    last_index: int,
    max_lag: int,
    lease: node_pb2.ReplicaLease | None,
    log_time_ms: int,
    calendar_ms: int = 0,
    keep_serving: bool = False,
    diverged: Collection[int] = (),
) -> None:
    """Check that a node can get the lease. Unless it keeps serving, also check that the cluster can spare it.

    `calendar_ms` is the time on the clocks of people, for the error; 0: the same as log time.

    Raises:
        UnknownNode: the node is not a voter.
        LeaseInUse: another lease exists.
        ClusterDegraded: a voter does not answer, is behind or has diverged, or no other node could serve.
    """
    if node_id not in voters:
        raise UnknownNode(node_id=node_id, known=", ".join(map(str, sorted(voters))))
    if lease is not None and log_time_ms < lease.expires_ms:
        ends_ms = (calendar_ms or log_time_ms) + lease.expires_ms - log_time_ms
        raise build_lease_in_use_error(lease.node_id, lease.owner, lease.reason, ends_ms)
    if keep_serving:
        return
    if len(voters) == 1:
        raise ClusterDegraded(detail=f"node {node_id} is the only one, so no node would serve clients")
    for voter_id, voter in sorted(voters.items()):
        if voter_id != node_id and voter_id in diverged:
            raise ClusterDegraded(detail=f"node {voter_id} has diverged and serves no reads")
        if not voter.active:
            raise ClusterDegraded(detail=f"node {voter_id} does not answer")
        lag = last_index - voter.match_index
        if lag > max_lag:
            raise ClusterDegraded(detail=f"node {voter_id} is {lag} entries behind, more than {max_lag}")


# A learner may lack this many entries when it gets its vote. A busy log grows by more during the change itself.
MAX_LEARNER_LAG = 1_000


def check_learner_caught_up(node_id: int, learner: MemberProgress | None, last_index: int) -> None:
    """Check that a learner has caught up, so that its vote is useful at once.

    Raises:
        MembershipChangeRefused: it does not answer, or lacks too many entries.
    """
    match_index = learner.match_index if learner is not None else 0
    if learner is None or not learner.active:
        raise _build_temporary_refusal(
            match_index, last_index, f"node {node_id} does not answer; it gets its vote when it runs"
        )
    if not learner.match_index:
        # Without a match index the node has no data. The lag says nothing then: the store may hold much more than the
        # log.
        raise _build_temporary_refusal(
            match_index, last_index, f"node {node_id} has still to get a copy of the store before it can vote"
        )
    lag = last_index - match_index
    if lag > MAX_LEARNER_LAG:
        raise _build_temporary_refusal(
            match_index, last_index, f"node {node_id} has still to get {lag} entries of the log before it can vote"
        )


def _build_temporary_refusal(match_index: int, last_index: int, detail: str) -> MembershipChangeRefused:
    """Return a temporary refusal. Only temporary refusals have the two index fields, which show the progress."""
    return MembershipChangeRefused(detail=detail, match_index=match_index, last_index=last_index)


def check_voter_removal(
    node_id: int, voters_after: Iterable[int], progress: Mapping[int, MemberProgress], *, require_spare: bool
) -> None:
    """Check that a majority answers without this voter, and with `require_spare` one more node.

    Raises:
        MembershipChangeRefused: too few of the remaining voters answer.
    """
    voters = sorted(voters_after)
    unreachable = check_majority_reachable(voters, progress)
    if require_spare and len(voters) - len(unreachable) == len(voters) // 2 + 1:
        active = " or ".join(str(node) for node in voters if node not in unreachable)
        remedy = f"Start or remove node {' and '.join(map(str, unreachable))}" if unreachable else "Add another node"
        raise MembershipChangeRefused(
            detail=f"node {node_id} runs, and the cluster needs it. Without it, a failure of node {active} would stop "
            f"all writes. {remedy} first, or pass --force"
        )


def check_majority_reachable(voters_after: Iterable[int], progress: Mapping[int, MemberProgress]) -> list[int]:
    """Check that a majority of the future voters answers. Return those that do not.

    Raises:
        MembershipChangeRefused: too few answer, so the cluster could not commit anything after the change.
    """
    voters = sorted(voters_after)
    unreachable = [node for node in voters if node not in progress or not progress[node].active]
    majority = len(voters) // 2 + 1
    if len(voters) - len(unreachable) < majority:
        raise MembershipChangeRefused(
            detail=f"{len(voters)} nodes would vote. Nodes that do not answer: {', '.join(map(str, unreachable))}. "
            f"A majority needs {majority}. Start these nodes first, or remove a node that does not answer"
        )
    return unreachable
