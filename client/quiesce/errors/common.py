"""Error classes that are raised in many places, or that are the base classes of more specific errors."""

import contextlib
from collections.abc import Iterator
from datetime import UTC
from typing import TypeGuard

from quiesce.errors.base import ExitCode, QuiesceError, Scope, Status
from quiesce.text import format_time


class NotApplied(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The base class of errors which guarantee that the request changed nothing, and will change nothing later."""

    template = "The request was not applied, and will not be applied later: {detail}."


# --- users and their rights


class NotAuthenticated(NotApplied, status=Status.UNAUTHENTICATED):
    """Authentication failed: the token is missing, invalid, expired or revoked."""

    template = (
        "Authentication failed: {detail}. Log in with `quiesce users login`, or set QUIESCE_TOKEN to a valid token. "
        "If the cluster has no users, use its keys: set QUIESCE_CERTIFICATES to a daemon's certificate directory."
    )


class CertificateRejected(NotAuthenticated):
    """Authentication failed: the caller signed its token with a certificate that the server does not accept."""

    template = "The server rejected the caller's certificate: {detail}. Run `quiesce doctor` on both hosts."


class NotAllowed(NotApplied, status=Status.PERMISSION_DENIED):
    """Permission denied: the roles of the user do not include the necessary right."""

    template = (
        "Permission denied: user `{user}` needs the access right {right}. Ask an administrator to grant it: see "
        "`quiesce users update --help`."
    )


# --- reaching a cluster


class Unavailable(QuiesceError, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """No server could be reached. If a connection failed before any timeout, `connect_error` contains the cause."""

    template = (
        "No response from {addresses} within {seconds:duration}: {detail}. Check that the cluster is running and that "
        "the address is correct."
    )

    # If true, no connection was established, so the request cannot have reached a node.
    never_sent: bool = False
    # If true, a server accepted the connection, but the handshake of TLS or HTTP/2 failed.
    failed_handshake: bool = False
    # If true, a server sent this error because it cannot reach other servers. The connection to that server is intact.
    is_from_server: bool = False

    def _choose_template(self) -> str:
        if "connect_error" not in self.fields:
            return self.template
        # A duration would suggest that a timeout was too short.
        return (
            "Cannot connect to {addresses}: {connect_error}. Check that the server is running and that the address is "
            "correct."
        )


class UntrustedCertificate(Unavailable, NotApplied):
    """A server's certificate could not be verified. The client tries the others, which may have valid ones."""

    template = "Cannot verify the identity of {addresses}: {cause}."


class ProxyRefused(NotApplied, status=Status.FAILED_PRECONDITION, scope=Scope.CLUSTER):
    """A proxy in front of the cluster answered the request itself, and did not pass it on."""

    template = "The proxy at {address} refused the request with {answer}. {remedy}."


class ProxyLimitExceeded(ProxyRefused, status=Status.RESOURCE_EXHAUSTED):
    """The request is larger than a proxy in front of the cluster allows."""

    template = "The request exceeds a limit of the proxy at {address}, which refused it with {answer}. {remedy}."


class DeadlineExceeded(QuiesceError, status=Status.DEADLINE_EXCEEDED, scope=Scope.CLUSTER):
    """The timeout expired before the operation finished."""

    template = (
        "{operation} did not finish within {seconds:duration}. The operation may or may not have taken effect, so "
        "check the result before you retry."
    )


class NoAnswer(Unavailable, DeadlineExceeded, NotApplied):
    """No server responded within the timeout, and the request is guaranteed to have had no effect."""

    template = (
        "No response from {addresses} within {seconds:duration}: {detail}. The request was not applied, and will not "
        "be applied later. Check that the cluster is running and that the address is correct."
    )


class NotLeader(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """A request that needs the leader reached a follower that did not forward it. The client retries it."""

    template = "Node {node_id} is not the leader. Send the request to the current leader ({leader_address})."


class LeaderUnreachable(NotLeader, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """A follower could not forward a request to the leader. The client retries it."""

    template = (
        "Node {node_id} could not forward the request to the leader at {leader_address}: {detail}. Retry, and check "
        "that the nodes can reach each other's client ports."
    )


class OutOfService(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """A node does not serve clients, for example because it is drained. The client retries on another node."""

    template = "Node {node_id} is not serving clients ({detail}). Send the request to {others}."


class NoLeader(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """The cluster is electing a leader, or has lost its quorum."""

    template = "The cluster has no leader. Check that a majority of the nodes are running and can reach each other."


class OutcomeUnknown(QuiesceError, status=Status.UNKNOWN, scope=Scope.CLUSTER):
    """The client could not find out whether a change was applied. Check the result before you retry."""

    template = (
        "The response was lost ({detail}). The change may or may not have been applied, so check the result before you "
        "retry. In a program, use the same client for the check, because another client might read the data before a "
        "delayed write is applied."
    )


class FailedAfterChange(OutcomeUnknown):
    """An operation of several steps failed after one of them had changed something."""

    template = '{change}. A later step failed with this error: "{cause}" Check the result before you retry.'


def denies_change(error: QuiesceError) -> bool:
    """Return whether an error guarantees that nothing was changed, or that the request is safe to retry."""
    return isinstance(error, NotApplied) or error.retryable


UNCERTAIN_WRITE = "The write may or may not have been applied"


def is_interrupt(error: BaseException | None) -> TypeGuard[BaseException]:
    """Return whether an exception asks the program to stop: KeyboardInterrupt, SystemExit or CancelledError."""
    return error is not None and not isinstance(error, Exception | GeneratorExit)


@contextlib.contextmanager
def note_interrupt(change: str) -> Iterator[None]:
    """If the block is interrupted, add a note to the exception. `change` is a sentence about what was applied.

    An interrupt is never converted to an error, because a program that retries after errors would not stop.
    """
    try:
        yield
    except BaseException as error:
        if is_interrupt(error):
            error.add_note(f"{change}.")
        raise


@contextlib.contextmanager
def wrap_errors_after_change(change: str, *, has_changed: bool = True) -> Iterator[None]:
    """Wrap the steps that follow a change, so that their errors do not falsely claim that nothing was changed.

    An interrupt gets `change` as a note.

    Args:
        change: a sentence that describes what was, or may have been, changed.
        has_changed: if false, no change was made, and errors propagate as they are.

    Raises:
        FailedAfterChange: a step raised an error that claims that nothing was changed. That error is the `__cause__`.
    """
    try:
        with note_interrupt(change) if has_changed else contextlib.nullcontext():
            yield
    except QuiesceError as error:
        if has_changed and denies_change(error):
            raise FailedAfterChange(change=change, cause=error.describe_as_cause()) from error
        raise


class WrongCluster(NotApplied, status=Status.FAILED_PRECONDITION, scope=Scope.CLUSTER):
    """The server belongs to a different cluster than the one that this client has used before."""

    template = (
        "Connected to cluster {actual}, but expected cluster {expected}. Either the address is wrong, or the cluster "
        "got a new id because it was restored or reinstalled. If this is the correct cluster, restart the application "
        "or coordinator that still expects the old id."
    )


class ClusterReplaced(NotApplied, status=Status.FAILED_PRECONDITION, scope=Scope.CLUSTER):
    """The cluster is no longer the primary, because its standby was promoted."""

    template = (
        "This cluster is no longer the primary: cluster {successor_id} has taken over. Retry the request on the new "
        "primary. If you were watching for changes, scan the data again and start a new watch. To make clients switch "
        "over automatically, configure them with the addresses of both clusters."
    )


class InvalidRequest(NotApplied, status=Status.INVALID_ARGUMENT):
    """An argument of the call is not valid."""

    template = "The request is not valid: {detail}."


class ClientClosed(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The client was closed before or during the call."""

    template = (
        "The client is closed. Create a new client. A write that was in progress during `close()` may have been "
        "applied, and jobs that were already started keep running."
    )


class UnsafeFork(NotApplied, status=Status.FAILED_PRECONDITION):
    """No client works in this process, because it was forked while gRPC was busy."""

    template = (
        "This process cannot use gRPC, because it was forked while process {parent_pid} was using gRPC. Before "
        "forking, finish all calls, iterators, transactions and jobs, and close asynchronous clients and other gRPC "
        'channels. Alternatively, start workers with `multiprocessing.get_context("spawn")`, or run your web server '
        "without `--preload`."
    )


class MonkeyPatched(NotApplied, status=Status.FAILED_PRECONDITION):
    """No client works in this process, because gevent or eventlet has patched the standard library."""

    template = (
        "The Quiesce client cannot run in this process, because {library} has monkey-patched the module `{module}`, "
        "so calls would hang. Use real threads, for example with `gunicorn --worker-class gthread` or "
        "`celery worker --pool threads`, or call the HTTP API of `quiesce web` instead."
    )


class FrozenClock(NotApplied, status=Status.FAILED_PRECONDITION):
    """A test tool has frozen the clock that the client needs for its timeouts."""

    template = "The clock of {clock} is frozen, so the timeouts of the Quiesce client would never expire. {remedy}."


# --- data


class UnknownDatabase(NotApplied, status=Status.NOT_FOUND):
    """The database does not exist."""

    template = "There is no database `{database}`. Run `quiesce databases` to list the databases."


class DatabaseExists(NotApplied, status=Status.ALREADY_EXISTS):
    """A database with this name already exists."""

    template = "Database `{database}` already exists. Choose another name, or drop the database first."


class UnknownClass(NotApplied, status=Status.NOT_FOUND):
    """The database has no class with this name."""

    template = (
        "There is no class `{class_name}` in database `{database}`. Run `quiesce databases show {database:shell}` to "
        "list the classes."
    )


class UnknownRecord(NotApplied, status=Status.NOT_FOUND):
    """The record does not exist, or has been deleted."""

    template = "There is no record {rid} in database `{database}`."


class StaleVersion(NotApplied, status=Status.ABORTED):
    """A record was modified concurrently. Read it again, and retry."""

    template = (
        "Record {rid} was modified concurrently: it is at version {actual}, not {expected}. Read the record again and "
        "retry."
    )


class DuplicateKey(NotApplied, status=Status.ALREADY_EXISTS):
    """A write would violate a unique index. `fields["rid"]` is the id of the record that has the key."""

    template = (
        "Duplicate key {key} in unique index `{index}`: {other} conflicts with record {rid}, which already uses this "
        "key. The batch was not applied."
    )


class BatchTooLarge(NotApplied, status=Status.INVALID_ARGUMENT, exit_code=ExitCode.LIMIT):
    """A write or a transaction exceeds the limit on operations or bytes."""

    template = (
        "The batch is too large: it contains {size} {unit}, and the limit is {limit}. Split it into smaller batches or "
        "transactions."
    )


class InvalidDocument(NotApplied, status=Status.INVALID_ARGUMENT):
    """A document contains a field name or a value that cannot be stored."""

    template = "The document for {where} is not valid: {detail}."


class ConstraintViolated(NotApplied, status=Status.INVALID_ARGUMENT):
    """A value violates the type or a constraint of its property."""

    template = (
        "Constraint violation on property `{property}` of class `{class_name}`: {detail}. The batch was not applied."
    )


class InvalidSchemaChange(NotApplied, status=Status.FAILED_PRECONDITION):
    """A schema change conflicts with the existing schema or records."""

    template = "The schema of database `{database}` cannot be changed: {detail}."


class ReadTooLarge(NotApplied, status=Status.RESOURCE_EXHAUSTED):
    """The requested records do not fit into one response."""

    template = (
        "The response for {records} records exceeds the limit of {limit} bytes. Request fewer records at a time, or "
        "use a scan."
    )


class ChangesTrimmed(NotApplied, status=Status.OUT_OF_RANGE, exit_code=ExitCode.NOT_FOUND):
    """A watch cannot resume, because the changes after its position were removed from the change log."""

    template = (
        "Cannot resume the watch from position {position}, because only changes after position {complete_after} are "
        "still stored. To catch up, read the current data with a scan, then start a new watch with the token "
        "that the scan returns."
    )


# --- drained replicas, snapshots, repositories


class LeaseInUse(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Another backup is running, or another node is already drained for maintenance."""

    template = (
        "Node {node_id} is already drained by {owner} ({reason}) until {expires}. Only one node can be drained (taken "
        "out of service) at a time, so try again later."
    )


def build_lease_in_use_error(node_id: int, owner: str, reason: str, expires_ms: int) -> LeaseInUse:
    """Return a LeaseInUse error for an existing lease. `expires_ms` is in Unix milliseconds."""
    expires = format_time(expires_ms, UTC)
    return LeaseInUse(node_id=node_id, owner=owner, reason=reason, expires=expires, expires_ms=expires_ms)


class ClusterDegraded(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The cluster has too few healthy nodes to drain a node, transfer leadership, or mark a node as diverged."""

    template = (
        "The cluster cannot do this right now: {detail}. Check the nodes with `quiesce nodes`, and try again when they "
        "are all healthy."
    )


class LeaseLost(QuiesceError, status=Status.ABORTED):
    """The lease of a drained node has expired, or was released."""

    template = (
        "The operation cannot continue, because the node is no longer reserved for it: lease {epoch} expired or "
        "was released. "
        "Start the operation again."
    )


class UnknownSnapshot(QuiesceError, status=Status.NOT_FOUND):
    """The repository has no snapshot with this id or label."""

    template = (
        "There is no snapshot {snapshot_id} in repository {repository}. To list the names, run `quiesce snapshots` or "
        "`quiesce restore-points list`."
    )


class DamagedObject(QuiesceError, status=Status.DATA_LOSS):
    """An object in a repository is missing or corrupt."""

    template = (
        "Object {object} in repository {repository} is damaged: {detail}. Restore another snapshot, or use another "
        "copy of this snapshot."
    )


class ObjectArchived(DamagedObject, status=Status.FAILED_PRECONDITION):
    """An object is in an archive storage class, and must be retrieved before it can be read."""

    template = "Object {object} in repository {repository} cannot be read now: {detail}."


class ArchiveDiverged(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The cluster was rolled back, so its archive contains changes that the cluster has lost."""

    template = (
        "Backups have stopped because the cluster was rolled back to an earlier state. Repository {repository} "
        "contains changes that are missing from the cluster. To get these changes back, restore from the repository "
        "with `--at end`. To keep the current data and resume backups, run `quiesce snapshots accept-loss`. Neither "
        "choice deletes any backups."
    )


class RepositoryUnusable(QuiesceError, status=Status.FAILED_PRECONDITION):
    """A repository cannot be read or written."""

    template = "Repository {repository} cannot be used: {detail}."


class RepositoryStalled(RepositoryUnusable, status=Status.FAILED_PRECONDITION):
    """Calls to a repository hang."""

    template = (
        "Repository {repository} has not responded for {seconds:duration}. Check the mount or the storage server. If "
        "this error persists after the repository is back, restart the coordinator."
    )


class RepositoryUnreachable(RepositoryUnusable, status=Status.FAILED_PRECONDITION):
    """The server or the mount of a repository is unreachable."""

    template = "Repository {repository} is not available: {detail}."


class RepositoryMissing(RepositoryUnusable, status=Status.NOT_FOUND):
    """There is no repository at this address."""

    template = "Repository {repository} does not exist: {detail}."


class RepositoryFull(QuiesceError, status=Status.RESOURCE_EXHAUSTED):
    """A repository has run out of free space."""

    template = (
        "Repository {repository} is full: {detail}. Free up space and try again. To remove old backups, keep fewer "
        "snapshots or shorten the recovery window, then run the `forget` and `prune` commands: see `quiesce snapshots "
        "--help`."
    )


class RepositoryBusy(QuiesceError, status=Status.RESOURCE_EXHAUSTED, exit_code=ExitCode.UNAVAILABLE, retryable=True):
    """Too many calls to a repository are still running."""

    template = (
        "Repository {repository} is busy: the coordinator is still waiting for earlier requests to finish ({running} "
        "pending). Try again after {retry_ms} ms. If the error persists, check whether the repository's file system "
        "is responding."
    )


# --- files in OrientDB's format


class FileUnusable(QuiesceError, status=Status.INVALID_ARGUMENT):
    """A file cannot be read or written."""

    template = "{file} cannot be used: {detail}."


class ServerOverloaded(
    NotApplied, status=Status.RESOURCE_EXHAUSTED, exit_code=ExitCode.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True
):
    """A server refused the request to protect itself. The client retries until its timeout expires."""

    template = "The server at {address} is overloaded: {detail}. Try again after {retry_ms} ms."


# --- a node's disk and startup


class DiskFailed(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    """A node got an I/O error from its disk."""

    template = (
        "{operation} on {path} failed: {detail}. The node is shutting down because its data may be incomplete. Check "
        "the disk before you restart the node."
    )


class DamagedStore(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    """The data on the disk of a node is corrupt."""

    template = (
        "The store in {path} is damaged: {detail}. The node repairs itself automatically if a majority of the nodes "
        "are healthy. If it does not, see `quiesce nodes replace --help`."
    )


class InvalidConfiguration(QuiesceError, status=Status.INVALID_ARGUMENT, scope=Scope.NODE):
    """A setting is missing or not valid."""

    template = "The configuration is not valid: {detail}."


# --- coordinators


class CoordinatorNotLeader(QuiesceError, status=Status.UNAVAILABLE, retryable=True):
    """A request reached a coordinator that is not the leader. The client retries it."""

    template = (
        "The coordinator at {address} is not the leader. The leader is {leader_address}. If this error persists, check "
        "with `quiesce nodes` that a majority of the nodes are running, because the coordinators need them to elect a "
        "leader."
    )


class JobTakenOver(QuiesceError, status=Status.ABORTED):
    """A job continues on another coordinator after a failover."""

    template = "Another coordinator has taken over job {job_id}. Run `quiesce jobs show {job_id}` to see its progress."


class UnsupportedAddress(QuiesceError, status=Status.INVALID_ARGUMENT):
    """The address of a repository or a file is not valid."""

    template = (
        "`{address}` is not a valid address: {detail}. Use a path or file:///path. A repository can also be in a "
        "bucket: s3://bucket/prefix, gs://bucket/prefix or az://container/prefix?account=name."
    )


# --- statements


class InvalidStatement(NotApplied, status=Status.INVALID_ARGUMENT):
    """An SQL statement has a syntax error. If it has no `column` field, `line` is where the statement starts."""

    template = "Syntax error at line {line}, column {column}: found `{found}`; expected {expected}."

    def _choose_template(self) -> str:
        if "column" in self.fields:
            return self.template
        return "Syntax error in the statement that starts at line {line}: found `{found}`; expected {expected}."


class StatementNotSupported(NotApplied, status=Status.UNIMPLEMENTED):
    """A statement uses a feature of OrientDB's SQL that Quiesce does not support."""

    template = "{what} is not supported{instead}."


class StatementTimeout(DeadlineExceeded, NotApplied):
    """A query or a command timed out before it changed anything."""

    template = "The statement did not finish within its timeout of {seconds:duration}. Retry with a longer `timeout`."


class TransactionAborted(NotApplied, status=Status.ABORTED):
    """A transaction lost its consistent view, and must be retried from the beginning."""

    template = (
        "The transaction was aborted because it lost its consistent view of the data: {cause}. None of its changes "
        "were applied. Roll back the transaction and retry it."
    )


class UnfitValue(NotApplied, status=Status.INVALID_ARGUMENT):
    """A value in an SQL statement has the wrong type, or is out of range."""

    template = "{detail}."


class PartlyApplied(QuiesceError, status=Status.ABORTED, exit_code=ExitCode.UNKNOWN_OUTCOME):
    """A statement that runs in several batches failed after some of them were applied."""

    template = (
        "The statement stopped partway (records changed: {applied}): {cause}. The changes were not rolled back, but "
        "no record is partially updated. Rerun the statement only if it is safe to apply it twice to the same record."
    )
