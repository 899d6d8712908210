"""Errors about overloaded nodes and client sessions."""

from quiesce.errors.base import ExitCode, QuiesceError, Scope, Status
from quiesce.errors.common import InvalidRequest, NotApplied, ServerOverloaded


class NodeOverloaded(ServerOverloaded):
    template = "Node {node_id} is overloaded: {detail}. Try again after {retry_ms} ms."


class UserThrottled(ServerOverloaded):
    template = (
        "The request was throttled, because your recent writes and schema changes exceeded your share of the cluster's "
        "capacity. Try again after {retry_ms} ms, and send fewer concurrent requests."
    )


class SessionExpired(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = "Session {session_id} does not exist or has expired. Open a new session."


class SequenceReused(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Sequence number {sequence} of session {session_id} was already used for a different request. This request was "
        "not applied. Retry with a new sequence number."
    )


class EarlierWriteOpen(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """A read timed out while it waited for the outcome of an earlier write of the same client."""

    template = (
        "The request was not sent, because the outcome of an earlier write from this client is still unknown after "
        "{seconds:duration} ({detail}). Reads wait for earlier writes so that they return up-to-date data. Try again, "
        "or pass `stale=True` to read without waiting."
    )


class OutcomeForgotten(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "The result of the write with sequence number {sequence} in session {session_id} is no longer stored. This "
        "attempt was rejected, but an earlier attempt may have been applied. Check the records before you retry with a "
        "new sequence number."
    )


class NotServing(QuiesceError, status=Status.UNAVAILABLE, exit_code=ExitCode.REFUSED, retryable=True):
    template = (
        "The health check of {service} at {address} failed: the status is `{detail}`. Run `quiesce status` for details."
    )


class ServiceNotOffered(InvalidRequest, status=Status.UNIMPLEMENTED):
    template = (
        "This port does not offer the service {service}. Check that node and coordinator addresses are not swapped. "
        "Coordinators (port 7100 by default) serve backups, snapshots, policies and jobs. Nodes (port 7101 by default) "
        "serve databases and records. If the address is right, the daemon is older than this client; upgrade it."
    )
