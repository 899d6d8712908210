"""The errors that are raised in many places, or that several rows of `quiesce.reasons` share."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from datetime import UTC

from quiesce.errors.base import ExitCode, QuiesceError, Scope, Status
from quiesce.text import format_time


class NotApplied(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The base class of errors which guarantee that the request changed nothing, and will change nothing later."""

    template = "Nothing of the request was applied, and it will not be applied later: {detail}."


# --- users and their rights


class NotAuthenticated(NotApplied, status=Status.UNAUTHENTICATED):
    """Authentication failed: the token is missing, invalid, expired or revoked."""

    template = (
        "The cluster does not know who calls: {detail}. Log in with `quiesce users login`, or set QUIESCE_TOKEN to a "
        "token."
    )


class NotAllowed(NotApplied, status=Status.PERMISSION_DENIED):
    """Permission denied: the roles of the user do not include the necessary right."""

    template = (
        "User `{user}` lacks the right {right}. An administrator can change the roles of the user: see `quiesce users "
        "update --help`."
    )


# --- reaching a cluster


class Unavailable(QuiesceError, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """No server could be reached."""

    template = (
        "No answer from {addresses} within {seconds:duration}: {detail}. Check that the cluster is running and that "
        "the address is correct."
    )

    # True: there was no connection, so the request certainly did not reach a node.
    never_sent: bool = False


class DeadlineExceeded(QuiesceError, status=Status.DEADLINE_EXCEEDED, scope=Scope.CLUSTER):
    """The timeout expired before the operation finished."""

    template = "{operation} did not finish within {seconds:duration}. The operation may or may not have taken effect."


class NoAnswer(Unavailable, DeadlineExceeded, NotApplied):
    """No server answered within the timeout, and the request certainly changed nothing."""

    template = (
        "No answer from {addresses} within {seconds:duration}: {detail}. Nothing was changed, and nothing will be "
        "changed later. Check that the cluster is running and that the address is correct."
    )


class NotLeader(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """A request that needs the leader reached a follower. The client retries it on the leader."""

    template = "Node {node_id} is not the leader. The leader is {leader_address}."


class OutOfService(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """A node does not serve clients, for example because it is drained. The client retries on another node."""

    template = "Node {node_id} is not serving clients ({detail}). Ask {others}."


class NoLeader(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """The cluster is electing a leader, or has lost its quorum."""

    template = (
        "The cluster has no leader. Check that a majority of its nodes is running and that these nodes can reach each "
        "other."
    )


class OutcomeUnknown(QuiesceError, status=Status.UNKNOWN, scope=Scope.CLUSTER):
    """The client could not find out whether a change was applied. Check the result before you retry."""

    template = (
        "The response was lost ({detail}). The change may or may not have been applied. Check the result before you "
        "repeat the request. After a write, read with the same client: the read waits until the write can no longer "
        "take effect."
    )


class FailedAfterChange(OutcomeUnknown):
    """An operation of several steps failed after one of them had changed something."""

    template = (
        '{change}. A later step failed with this error: "{cause}" Check the result before you repeat the request.'
    )


def denies_change(error: QuiesceError) -> bool:
    """Return whether an error tells the caller that nothing was changed, or that it may repeat the request."""
    return isinstance(error, NotApplied) or error.retryable


@contextlib.contextmanager
def wrap_errors_after_change(change: str, *, has_changed: bool = True) -> Iterator[None]:
    """Run the steps that follow a change. Their errors must not tell the caller that nothing was changed.

    Args:
        change: a sentence that says what was, or may have been, changed.
        has_changed: False: there was no such change, and errors pass.

    Raises:
        FailedAfterChange: a step raised an error that denies any change. This error is the `__cause__`.
    """
    try:
        yield
    except QuiesceError as error:
        if has_changed and denies_change(error):
            raise FailedAfterChange(change=change, cause=error.describe_as_cause()) from error
        raise


class WrongCluster(NotApplied, status=Status.FAILED_PRECONDITION, scope=Scope.CLUSTER):
    """The server belongs to a different cluster than the one that this client has used before."""

    template = (
        "This is cluster {actual}, not {expected}. The address belongs to another cluster, or the cluster was "
        "restored from a snapshot or installed again. To use this cluster, restart the coordinator or program that "
        "expects the other one."
    )


class ClusterReplaced(NotApplied, status=Status.FAILED_PRECONDITION, scope=Scope.CLUSTER):
    """The cluster is no longer the primary, because its standby was promoted."""

    template = (
        "This cluster is out of date, because cluster {successor_id} is the primary now. Repeat the request there, "
        "and begin a watch again with a scan. A client that has the addresses of both sites finds the new primary by "
        "itself."
    )


class InvalidRequest(NotApplied, status=Status.INVALID_ARGUMENT):
    """An argument of the call is not valid."""

    template = "The request is not valid: {detail}."


class ClientClosed(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The client was closed before or during the call."""

    template = (
        "The client is closed. Create a new client. A change that was in progress during `close()` may have been "
        "applied, and a job that has started continues."
    )


class UnsafeFork(NotApplied, status=Status.FAILED_PRECONDITION):
    """No client works in this process, because it was forked while gRPC was busy."""

    template = (
        "This process cannot use gRPC, because it was forked while process {parent_pid} was using it. Before the fork, "
        "finish all calls, iterators, transactions and jobs, and close asynchronous clients and other gRPC channels. "
        'Or start workers with `multiprocessing.get_context("spawn")`, or run the web server without `--preload`.'
    )


# --- data


class UnknownDatabase(NotApplied, status=Status.NOT_FOUND):
    """The database does not exist."""

    template = "There is no database `{database}`. `quiesce databases` lists all databases."


class DatabaseExists(NotApplied, status=Status.ALREADY_EXISTS):
    """A database with this name already exists."""

    template = "Database `{database}` already exists. Choose another name, or drop the database first."


class UnknownClass(NotApplied, status=Status.NOT_FOUND):
    """The database has no class with this name."""

    template = (
        "There is no class `{class_name}` in database `{database}`. `quiesce databases show {database:shell}` lists "
        "them."
    )


class UnknownRecord(NotApplied, status=Status.NOT_FOUND):
    """The record does not exist, or has been deleted."""

    template = "There is no record {rid} in database `{database}`."


class StaleVersion(NotApplied, status=Status.ABORTED):
    """A record was modified concurrently. Read it again, and retry."""

    template = "Record {rid} is at version {actual}, not {expected}: another request changed it. Read the record again."


class DuplicateKey(NotApplied, status=Status.ALREADY_EXISTS):
    """A write would violate a unique index. `fields["rid"]` is the id of the record that has the key."""

    template = (
        "Key {key} of the unique index `{index}` belongs to record {rid}, so it cannot belong to {other}. Nothing of "
        "the batch was applied."
    )


class BatchTooLarge(NotApplied, status=Status.INVALID_ARGUMENT, exit_code=ExitCode.LIMIT):
    """A write or a transaction has too many operations or bytes."""

    template = "The batch has {size} {unit}, and the limit is {limit} {unit}. Split the batch or the transaction."


class InvalidDocument(NotApplied, status=Status.INVALID_ARGUMENT):
    """A document contains a field name or a value that cannot be stored."""

    template = "The document for {where} is not valid: {detail}."


class ConstraintViolated(NotApplied, status=Status.INVALID_ARGUMENT):
    """A value violates the type or a constraint of its property."""

    template = "Property `{property}` of class `{class_name}`: {detail}. Nothing of the batch was applied."


class InvalidSchemaChange(NotApplied, status=Status.FAILED_PRECONDITION):
    """A schema change conflicts with the existing schema or records."""

    template = "The schema of database `{database}` cannot be changed: {detail}."


class ReadTooLarge(NotApplied, status=Status.RESOURCE_EXHAUSTED):
    """The requested records do not fit into one response."""

    template = (
        "The response with {records} records is larger than {limit} bytes. Request fewer records at once, or scan them."
    )


class ChangesTrimmed(NotApplied, status=Status.OUT_OF_RANGE, exit_code=ExitCode.NOT_FOUND):
    """A watch cannot resume, because the change log no longer reaches back to its position."""

    template = (
        "The changes after position {position} are no longer in the change log, which begins after {complete_after}. "
        "Scan the database again, and watch from the token of the scan."
    )


# --- drained replicas, snapshots, repositories


class LeaseInUse(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Another backup is running, or another node is already drained."""

    template = (
        "Node {node_id} is drained for {owner} ({reason}) until {expires}. Only one node can be drained at a time."
    )

    def message(self) -> str:
        """Return the message. If a running backup is the cause, name its job: it may not have drained any node."""
        if job_id := self.fields.get("job_id"):
            return f"Backup {job_id} is running. Only one can run at a time. See: quiesce jobs show --watch {job_id}"
        return super().message()


def build_lease_in_use_error(node_id: int, owner: str, reason: str, expires_ms: int) -> LeaseInUse:
    """Return the error that names the owner of a lease, and when the lease ends in Unix milliseconds."""
    expires = format_time(expires_ms, UTC)
    return LeaseInUse(node_id=node_id, owner=owner, reason=reason, expires=expires, expires_ms=expires_ms)


class ClusterDegraded(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The cluster cannot spare a node for draining."""

    template = "No node can be drained now: {detail}. Correct this first, then try again."


class LeaseLost(QuiesceError, status=Status.ABORTED):
    """The lease of a drained node has expired, or was released."""

    template = "The lease with epoch {epoch} has ended. Work that was done under this lease is not valid."


class UnknownSnapshot(QuiesceError, status=Status.NOT_FOUND):
    """The repository has no snapshot with this id."""

    template = "There is no snapshot {snapshot_id} in repository {repository}. `quiesce snapshots` lists all snapshots."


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
        "The archive in repository {repository} has changes that the cluster lacks, because the cluster was set back "
        "to an earlier state. Backups have stopped. To get those changes back, restore from that repository with "
        "`--at end`. To continue with the present data, run `quiesce snapshots accept-loss`. Both lineages stay "
        "restorable."
    )


class RepositoryUnusable(QuiesceError, status=Status.FAILED_PRECONDITION):
    """A repository cannot be read or written."""

    template = "Repository {repository} cannot be used: {detail}."


class RepositoryStalled(RepositoryUnusable, status=Status.FAILED_PRECONDITION):
    """Calls to a repository hang."""

    template = (
        "Repository {repository} has not answered for {seconds:duration}. Repair its mount or its server. If it "
        "answers again and this error stays, restart the coordinator."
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
        "Repository {repository} is full: {detail}. Free some space, then try again. To delete backups, keep fewer "
        "snapshots or shorten the recovery window, and then forget and prune: see `quiesce snapshots --help`."
    )


class RepositoryBusy(QuiesceError, status=Status.RESOURCE_EXHAUSTED, exit_code=ExitCode.UNAVAILABLE, retryable=True):
    """Too many calls to a repository are still running."""

    template = (
        "The coordinator cannot use repository {repository} now: {running} earlier calls to it have not ended. Try "
        "again after {retry_ms} ms. If the error stays, check whether its file system responds."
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


# --- a node's own disk and start


class DiskFailed(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    """A node got an I/O error from its disk."""

    template = (
        "{operation} on {path} failed: {detail}. The node stops, because its data may be incomplete. Check the disk "
        "before you start the node again."
    )


class DamagedStore(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    """The data on the disk of a node is corrupt."""

    template = (
        "The store in {path} is damaged: {detail}. A node with a healthy majority repairs its store by itself. If it "
        "cannot, replace the node: see `quiesce nodes replace --help`. In a container, check that `quiesce nodes` "
        "shows a leader, and then start the container with an empty volume instead."
    )


class InvalidConfiguration(QuiesceError, status=Status.INVALID_ARGUMENT, scope=Scope.NODE):
    """A setting is missing or not valid."""

    template = "The configuration is not valid: {detail}."


# --- coordinators


class CoordinatorNotLeader(QuiesceError, status=Status.UNAVAILABLE, retryable=True):
    """A request reached a coordinator that is not the leader. The client retries it."""

    template = (
        "The coordinator at {address} is not the leader. The leader is {leader_address}. Coordinators choose a leader "
        "only while a majority of the nodes runs: see `quiesce nodes`."
    )


class JobTakenOver(QuiesceError, status=Status.ABORTED):
    """A job continues on another coordinator after a failover."""

    template = "Another coordinator has taken over job {job_id}. `quiesce jobs show {job_id}` shows its progress."


class UnsupportedAddress(QuiesceError, status=Status.INVALID_ARGUMENT):
    """The address of a repository or a file is not valid."""

    template = (
        "`{address}` is not a valid address: {detail}. Use a path or file:///path. A repository can also be in a "
        "bucket: s3://bucket/prefix, gs://bucket/prefix or az://container/prefix?account=name."
    )


# --- statements


class InvalidStatement(NotApplied, status=Status.INVALID_ARGUMENT):
    """An SQL statement has a syntax error."""

    template = "Line {line}, column {column}: found `{found}`; expected {expected}."


class StatementNotSupported(NotApplied, status=Status.UNIMPLEMENTED):
    """A statement uses a feature of OrientDB's SQL that Quiesce does not support."""

    template = "{what} is not supported{instead}."


class StatementTimeout(DeadlineExceeded, NotApplied):
    """A query or a command has reached its `timeout` before it changed anything."""

    template = "The statement did not finish within its timeout of {seconds:duration}. Increase `timeout`."


class TransactionAborted(NotApplied, status=Status.ABORTED):
    """A transaction has lost its consistent view, and must be run again from its beginning."""

    template = (
        "The view of the transaction has ended: {cause}. Nothing of the transaction was applied. Roll it back, and "
        "begin again."
    )


class UnfitValue(NotApplied, status=Status.INVALID_ARGUMENT):
    """A value in an SQL statement has the wrong type, or is out of range."""

    template = "{detail}."


class PartlyApplied(QuiesceError, status=Status.ABORTED, exit_code=ExitCode.UNKNOWN_OUTCOME):
    """A statement that runs in several batches failed after some of them were applied."""

    template = (
        "The statement changed {applied} records and then stopped: {cause}. Each record is changed completely or not "
        "at all. Run the statement again only if it may be applied twice to a record."
    )
