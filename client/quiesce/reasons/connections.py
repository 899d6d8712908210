"""Errors about overloaded nodes and the sessions of clients."""

from quiesce.errors import EarlierWriteOpen, ExitCode, NotApplied, QuiesceError, Scope, ServerOverloaded, Status
from quiesce.reasons.declaration import row


@row(ServerOverloaded, message="Node {node_id} is overloaded: {detail}.", remedy="Try again after {retry_ms} ms.")
def node_overloaded(*, node_id: object, detail: object, retry_ms: object) -> None: ...


@row(
    ServerOverloaded,
    message="Your earlier writes and schema changes have used up your share of the cluster's time.",
    remedy="Try again after {retry_ms} ms, and send fewer at once.",
)
def user_throttled(*, retry_ms: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Session {session_id} does not exist or has expired.",
    remedy="Open a new session.",
)
def session_expired(*, session_id: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Sequence number {sequence} of session {session_id} was already used for a different request. This "
    "request was not applied.",
    remedy="Send it with a new sequence number.",
)
def sequence_reused(*, sequence: object, session_id: object) -> None: ...


@row(
    EarlierWriteOpen,
    Status.UNAVAILABLE,
    scope=Scope.CLUSTER,
    retryable=True,
    message="An earlier write of this client may still take effect: the cluster did not settle it within "
    "{seconds:duration} ({detail}). This request was not sent.",
    remedy="Try again, or read with `stale=True`, which does not wait for earlier writes.",
)
def earlier_write_open(*, seconds: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Sequence number {sequence} of session {session_id} is closed, and its result is no longer stored. The "
    "write may have been applied earlier. It will not be applied from now on.",
    remedy="Read the records before you repeat the write.",
)
def outcome_forgotten(*, sequence: object, session_id: object) -> None: ...


@row(
    QuiesceError,
    Status.UNAVAILABLE,
    exit_code=ExitCode.REFUSED,
    retryable=True,
    message="The health check of {service} at {address} failed: the status is `{detail}`.",
    remedy="`quiesce status` shows why.",
)
def not_serving(*, service: object, address: object, detail: object) -> None: ...
