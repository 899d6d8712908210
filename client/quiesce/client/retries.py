"""One deadline for each call. It covers all attempts, and both the node and the coordinator client use it.

`RetryState` gives each attempt the time that is left, decides whether a failed attempt is retried, and chooses the
error that ends the call. `quiesce.client.watchdog` decides when an attempt leaves a server that does not respond.
Many concurrent attempts wait for their deadlines and probes on one `SharedTimer`.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from quiesce import clocks
from quiesce.client.routing import (
    NodeFailed,
    NodeLeaderless,
    NodeNotLeading,
    NodeNotServing,
    NodeResponded,
    RoutingEvent,
)
from quiesce.durations import SLOW_POLL_S, choose_pause_s
from quiesce.errors import (
    DeadlineExceeded,
    NoAnswer,
    NoLeader,
    NotApplied,
    NotLeader,
    OutcomeUnknown,
    OutOfService,
    QuiesceError,
    Unavailable,
    UntrustedCertificate,
)
from quiesce.rpc.connect_errors import extract_cause
from quiesce.rpc.method import Idempotency

# Added to the error of a rejected retry, because the rejection does not prove that earlier attempts had no effect.
LOST_ATTEMPT = "An earlier attempt received no response and may have been applied"
# If less time than this is left, no further attempt is started.
MIN_ATTEMPT_S = 0.05
# A `SharedTimer` looks at all of its items each time that it fires, so it pauses at least this long in between.
_TIMER_RESOLUTION_S = 0.005


def is_unanswered(error: QuiesceError) -> bool:
    """Whether the error only means that no response was received."""
    return isinstance(error, Unavailable | DeadlineExceeded | OutcomeUnknown)


def is_server_lost(error: QuiesceError) -> bool:
    """Whether the server at the other end of an established connection has stopped responding."""
    return isinstance(error, Unavailable) and not (error.never_sent or error.is_remote)


def is_outcome_ambiguous(error: QuiesceError) -> bool:
    """Whether the call may have taken effect although it failed."""
    if isinstance(error, NotApplied) or (isinstance(error, Unavailable) and error.never_sent):
        return False
    return is_unanswered(error)


def describe_failure(error: QuiesceError | None) -> str:
    """Return the cause of a failed attempt, without the duration and the addresses."""
    if error is None or type(error) is DeadlineExceeded:
        return "timed out"
    return extract_cause(error.fields["detail"]) if "detail" in error.fields else error.message()


def _hides_handshake_failure(error: QuiesceError, earlier: QuiesceError) -> bool:
    """Whether `error` is a failure to connect that says less about the handshake than an `earlier` error does.

    If a host has several IP addresses, gRPC reports the failure of only one. One attempt may report a wrong
    certificate, and the next a refused connection to the host's IPv6 address.
    """
    if not (isinstance(error, Unavailable) and error.never_sent):
        return False
    if isinstance(earlier, UntrustedCertificate):
        return not isinstance(error, UntrustedCertificate)
    return isinstance(earlier, Unavailable) and earlier.failed_handshake and not error.failed_handshake


def to_routing_event(address: str, error: QuiesceError) -> RoutingEvent:
    """Convert the error of an attempt into an event that updates the router's state for that node."""
    match error:
        case NotLeader():
            return NodeNotLeading(address, error.fields.get("leader_address", ""))
        case NoLeader():
            return NodeLeaderless(address)
        case OutcomeUnknown():
            return NodeNotLeading(address, "")
        case OutOfService():
            return NodeNotServing(address)
        case Unavailable() | DeadlineExceeded():
            return NodeFailed(address)
        case _:
            return NodeResponded(address)


@dataclass(slots=True)
class RetryState:
    """Tracks the attempts of one call. Times are in seconds on the monotonic clock."""

    operation: str
    idempotency: Idempotency
    started_s: float
    # The timeout of the whole call, including retries.
    timeout_s: float
    random: Random
    # The node of the latest attempt.
    address: str = ""
    # The routing key of the latest attempt that had a connection.
    routing_key: str = ""
    # A round tries each node at most once. `back_off` starts a new round.
    tried_in_round: set[str] = field(default_factory=set)
    # The nodes that reported that they are waiting for a restore.
    awaiting_restore: frozenset[str] = frozenset()
    # How often the call has left a server that failed a probe.
    abandoned_count: int = 0
    backoff_count: int = 0
    # Whether any failed attempt may have taken effect.
    maybe_applied: bool = False
    last_error: QuiesceError | None = None
    # Whether the call's deadline leaves the current attempt so little time that its timeout proves nothing.
    attempt_shortened: bool = False
    # For error messages: the ordered set of nodes that were tried in any round.
    contacted: dict[str, None] = field(default_factory=dict)
    # For error messages: the timeout of the enclosing call, if this state covers only one of its steps.
    reported_timeout_s: float = 0.0
    # The cluster of the latest attempt.
    cluster_id: str = ""
    # Whether the call may be retried on a new primary that has replaced that cluster.
    may_move: bool = True

    @property
    def maybe_changed(self) -> bool:
        """Whether a failed attempt may have changed something."""
        return self.maybe_applied and self.idempotency is not Idempotency.READ_ONLY

    def pin_to_cluster(self, cluster_id: str) -> None:
        """Pin the call to the cluster that issued its session or log position. An empty id allows any cluster."""
        self.cluster_id = cluster_id
        self.may_move = not cluster_id

    def derive_with_timeout(self, timeout_s: float) -> RetryState:
        """Create the retry state for one step of this call. Its errors report the whole call's timeout and nodes."""
        return RetryState(
            operation=self.operation,
            idempotency=self.idempotency,
            started_s=clocks.monotonic(),
            timeout_s=round(max(0.0, timeout_s), 2),
            random=self.random,
            last_error=self.last_error,
            contacted=self.contacted,
            reported_timeout_s=self.reported_timeout_s or self.timeout_s,
        )

    def compute_remaining_s(self, now_s: float) -> float:
        """Return the seconds left for the call. They are negative after its deadline."""
        return self.started_s + self.timeout_s - now_s

    def check_remaining_s(self, now_s: float) -> float:
        """Return the seconds left for the call.

        Raises:
            QuiesceError: no time is left.
        """
        remaining_s = self.compute_remaining_s(now_s)
        if remaining_s < MIN_ATTEMPT_S:
            raise self.build_timeout_error()
        return remaining_s

    def start_attempt(self, now_s: float) -> float:
        """Start an attempt and return its timeout in seconds, which is all of the time that the call has left."""
        remaining_s = self.compute_remaining_s(now_s)
        self.attempt_shortened = remaining_s < self.timeout_s / 5
        return remaining_s

    def keep_best_error(self, error: QuiesceError) -> None:
        """Store `error` in `last_error` for the final message, unless the stored error explains the failure better."""
        # A redirect does not explain why the leader failed to respond, and neither does the timeout of a last attempt
        # that only had a few milliseconds.
        timed_out = isinstance(error, DeadlineExceeded | Unavailable) and not error.is_remote
        is_uninformative = isinstance(error, NotLeader) or (self.attempt_shortened and timed_out)
        if self.last_error is None or not (is_uninformative or _hides_handshake_failure(error, self.last_error)):
            self.last_error = error

    def record_failure(self, address: str, error: QuiesceError) -> bool:
        """Record why an attempt failed, and return whether the call can be retried."""
        self.contacted[address] = None
        self.keep_best_error(error)
        if is_outcome_ambiguous(error):
            self.maybe_applied = True
            return self.idempotency is not Idempotency.NOT_IDEMPOTENT
        return error.retryable

    def choose_final_error(self, error: QuiesceError, now_s: float) -> QuiesceError:
        """Return the error to raise when the call is not retried any further."""
        is_explained = error.is_remote and isinstance(error, OutcomeUnknown) and self.maybe_changed
        if is_explained or not is_outcome_ambiguous(error):
            return error
        self.last_error = error
        return self.build_timeout_error(max(now_s - self.started_s, 0.1))

    def build_timeout_error(self, waited_s: float | None = None) -> QuiesceError:
        """Build the error for a call that timed out, or that gave up after `waited_s` seconds.

        The error is OutcomeUnknown if an attempt may have changed something, and otherwise a NotApplied. It reports
        the duration and the nodes of the whole call.
        """
        addresses = ", ".join(self.contacted) or "any node"
        seconds = f"{round(waited_s or self.reported_timeout_s or self.timeout_s, 1):g}"
        if isinstance(self.last_error, Unavailable) and self.last_error.is_remote:
            # The server has responded. It is the one that got no answer, from the addresses that its error names.
            cause = self.last_error
            detail = f"the server got no response from {cause.fields.get('addresses')}: {describe_failure(cause)}"
            return OutcomeUnknown(detail=detail) if self.maybe_changed else cause
        if self.maybe_changed:
            return OutcomeUnknown(
                detail=f"no response from {addresses} within {seconds} s: {describe_failure(self.last_error)}"
            )
        if isinstance(self.last_error, UntrustedCertificate):
            return self.last_error
        if self.last_error is None or is_unanswered(self.last_error):
            no_answer = NoAnswer(addresses=addresses, seconds=seconds, detail=describe_failure(self.last_error))
            no_answer.never_sent = isinstance(self.last_error, Unavailable) and self.last_error.never_sent
            return no_answer
        if type(self.last_error) is NotLeader and (leader := self.last_error.fields.get("leader_address")):
            return NoAnswer(
                addresses=leader, seconds=seconds, detail="this node is the leader, but the client cannot reach it"
            )
        return self.last_error

    async def back_off(self) -> None:
        """Sleep before the next round of attempts, using exponential backoff with jitter.

        Raises:
            QuiesceError: no time is left.
        """
        backoff_s = choose_pause_s(self.backoff_count, SLOW_POLL_S, self.random.uniform)
        if self.last_error is not None and "retry_ms" in self.last_error.fields:
            # Wait at least as long as the server asked. Jitter spreads out clients that were rejected at the same time.
            retry_after_s = float(self.last_error.fields["retry_ms"]) / 1000
            backoff_s = max(backoff_s, retry_after_s * self.random.uniform(1.0, 1.5))
        self.backoff_count += 1
        self.tried_in_round.clear()
        # Half of the remaining time is kept for a last attempt.
        await asyncio.sleep(min(backoff_s, self.check_remaining_s(clocks.monotonic()) / 2))


class SharedTimer[Item]:
    """Calls `on_due` with each item whose time has come, unless the item was discarded before.

    Almost all requests are answered long before their time. Setting and cancelling a timer of the event loop for each
    would be a large part of their cost, so only the earliest item has one.
    """

    def __init__(self, on_due: Callable[[Item], None]) -> None:
        self._on_due = on_due
        # All times are on the clock of the event loop.
        self._due_s: dict[Item, float] = {}
        self._fires_s = math.inf
        self._handle: asyncio.TimerHandle | None = None

    def add(self, item: Item, due_s: float) -> None:
        """Schedule an item for a time on the clock of the running loop."""
        self._due_s[item] = due_s
        if due_s < self._fires_s:
            self._set_timer(due_s)

    def discard(self, item: Item) -> None:
        """Remove an item, if it is still waiting."""
        self._due_s.pop(item, None)

    def clear(self) -> None:
        """Remove all items. The object can then be used in another event loop."""
        self._due_s.clear()
        self._set_timer(math.inf)

    def _set_timer(self, fires_s: float) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._fires_s = fires_s
        self._handle = asyncio.get_running_loop().call_at(fires_s, self._fire) if fires_s < math.inf else None

    def _fire(self) -> None:
        now_s = asyncio.get_running_loop().time()
        due_items = [item for item, due_s in self._due_s.items() if due_s <= now_s]
        for item in due_items:
            del self._due_s[item]
        next_due_s = min(self._due_s.values(), default=math.inf)
        self._set_timer(max(next_due_s, now_s + _TIMER_RESOLUTION_S))
        for item in due_items:
            self._on_due(item)
