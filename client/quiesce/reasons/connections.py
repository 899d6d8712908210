"""Errors about overloaded nodes and client sessions."""

from quiesce.errors import (
    EarlierWriteOpen,
    ExitCode,
    InvalidRequest,
    NotApplied,
    QuiesceError,
    Scope,
    ServerOverloaded,
    Status,
)
from quiesce.reasons.declaration import define_error


@define_error(
    ServerOverloaded, message="Node {node_id} is overloaded: {detail}.", remedy="Try again after {retry_ms} ms."
)
def node_overloaded(*, node_id: object, detail: object, retry_ms: object) -> None: ...


@define_error(
    ServerOverloaded,
    message="The request was throttled, because your recent writes and schema changes exceeded your share of the "
    "cluster's capacity.",
    remedy="Try again after {retry_ms} ms, and send fewer concurrent requests.",
)
def user_throttled(*, retry_ms: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Session {session_id} does not exist or has expired.",
    remedy="Open a new session.",
)
def session_expired(*, session_id: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Sequence number {sequence} of session {session_id} was already used for a different request. This "
    "request was not applied.",
    remedy="Retry with a new sequence number.",
)
def sequence_reused(*, sequence: object, session_id: object) -> None: ...


@define_error(
    EarlierWriteOpen,
    Status.UNAVAILABLE,
    scope=Scope.CLUSTER,
    retryable=True,
    message="The request was not sent, because the outcome of an earlier write from this client is still unknown after "
    "{seconds:duration} ({detail}).",
    remedy="Reads wait for earlier writes so that they return up-to-date data. Try again, or pass `stale=True` to "
    "read without waiting.",
)
def earlier_write_open(*, seconds: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The result of the write with sequence number {sequence} in session {session_id} is no longer stored. This "
    "attempt was rejected, but an earlier attempt may have been applied.",
    remedy="Check the records before you retry with a new sequence number.",
)
def outcome_forgotten(*, sequence: object, session_id: object) -> None: ...


@define_error(
    QuiesceError,
    Status.UNAVAILABLE,
    exit_code=ExitCode.REFUSED,
    retryable=True,
    message="The health check of {service} at {address} failed: the status is `{detail}`.",
    remedy="Run `quiesce status` for details.",
)
def not_serving(*, service: object, address: object, detail: object) -> None: ...


@define_error(
    InvalidRequest,
    Status.UNIMPLEMENTED,
    message="This port does not offer the service {service}.",
    remedy="Check that node and coordinator addresses are not swapped. Coordinators (port 7100 by default) serve "
    "backups, snapshots, policies and jobs. Nodes (port 7101 by default) serve databases and records.",
)
def service_not_offered(*, service: object) -> None: ...
