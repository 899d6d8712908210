"""Every error that a user can meet: its message, its gRPC status and its exit code.

The docstring of a class is its message; names in braces are its fields. `docs/errors.md` is generated from this module.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import functools
import inspect
import shlex
import string
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC
from typing import Any, ClassVar

from quiesce.text import format_duration, format_time


class Status(enum.IntEnum):
    """The status codes of gRPC. They are not taken from `grpc`: its import takes longer than the start of a worker."""

    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class ExitCode(enum.IntEnum):
    """What a script or a service manager can do about an error. The exact error is `reason` in the JSON output."""

    SUCCESS = 0, "Success."
    UNEXPECTED = 1, "Unexpected error."
    INVALID = 2, "Wrong usage, or invalid input. Correct it."
    NOT_FOUND = 3, "The named thing does not exist."
    REFUSED = 4, "The present state does not allow the operation, or another change was faster."
    UNAVAILABLE = 5, "The cluster or coordinator cannot be reached, or is overloaded. Try again."
    UNKNOWN_OUTCOME = 6, "The change may have been applied, completely or in part. Check before you repeat it."
    LIMIT = 7, "There is not enough free space, or a limit is exceeded."
    DAMAGED = 8, "Damaged data was found."
    ATTENTION = 9, "The command succeeded, but the cluster needs attention."
    FINAL = 10, "Do not restart this daemon: an operator must act first."
    DIFFERENT = 11, "The compared things differ."

    meaning: str

    def __new__(cls, code: int, meaning: str) -> ExitCode:
        """Create a code with its meaning."""
        created = int.__new__(cls, code)
        created._value_ = code
        created.meaning = meaning
        return created


# An error class has the exit code of its status, unless it names another one.
_EXIT_CODES = {
    Status.INTERNAL: ExitCode.UNEXPECTED,
    Status.INVALID_ARGUMENT: ExitCode.INVALID,
    Status.UNIMPLEMENTED: ExitCode.INVALID,
    Status.NOT_FOUND: ExitCode.NOT_FOUND,
    Status.ALREADY_EXISTS: ExitCode.REFUSED,
    Status.FAILED_PRECONDITION: ExitCode.REFUSED,
    Status.ABORTED: ExitCode.REFUSED,
    Status.PERMISSION_DENIED: ExitCode.REFUSED,
    Status.UNAUTHENTICATED: ExitCode.REFUSED,
    Status.CANCELLED: ExitCode.REFUSED,
    Status.UNAVAILABLE: ExitCode.UNAVAILABLE,
    Status.UNKNOWN: ExitCode.UNKNOWN_OUTCOME,
    Status.DEADLINE_EXCEEDED: ExitCode.UNKNOWN_OUTCOME,
    Status.RESOURCE_EXHAUSTED: ExitCode.LIMIT,
    Status.DATA_LOSS: ExitCode.DAMAGED,
}


class Scope(enum.Enum):
    """What an error is about. Code decides by this field, never by exit codes or texts."""

    # The request, or the data that it names: every replica gets the same result.
    COMMAND = "command"
    # One node: its disk, its store, its start. A node that meets one while it applies the log stops.
    NODE = "node"
    # The connection to the cluster, or the cluster's ability to answer.
    CLUSTER = "cluster"


class QuiesceError(Exception):
    """Unexpected error: {detail}."""

    exit_code: ClassVar[ExitCode] = ExitCode.UNEXPECTED
    scope: ClassVar[Scope] = Scope.COMMAND
    status: ClassVar[Status] = Status.INTERNAL
    # True: nothing of the request has happened, and the same request may succeed on another node or later.
    retryable: bool = False

    def __init_subclass__(
        cls,
        *,
        status: Status | None = None,
        exit_code: ExitCode | None = None,
        scope: Scope | None = None,
        retryable: bool | None = None,
    ) -> None:
        """Set the attributes of an error from the arguments of its class statement. The others are inherited."""
        exit_code = exit_code or (_EXIT_CODES[status] if status else None)
        overrides = {"status": status, "exit_code": exit_code, "scope": scope, "retryable": retryable}
        for name, value in overrides.items():
            if value is not None:
                setattr(cls, name, value)

    def __init__(self, **fields: object) -> None:
        # A field whose value is None is unknown: it is absent, and the message says so.
        self.fields = {name: str(value) for name, value in fields.items() if value is not None}
        super().__init__(self.message())

    @classmethod
    def reason(cls) -> str:
        """Return the name of the class as it travels in google.rpc.ErrorInfo: `StaleVersion` is `STALE_VERSION`."""
        return "".join("_" + c if c.isupper() and i else c for i, c in enumerate(cls.__name__)).upper()

    @classmethod
    def template(cls) -> str:
        """Return the message with its fields still in braces."""
        return " ".join(inspect.cleandoc(cls.__doc__ or "").split())

    def message(self) -> str:
        """Return the message with the fields filled in."""
        return _Message().vformat(self.template(), (), self.fields)

    def describe_as_cause(self) -> str:
        """Return the message for an operation whose earlier steps have changed something, and so must not deny it."""
        return self.message().replace(" Nothing was changed.", "")

    def replace_in_fields(self, old: str, new: str) -> QuiesceError:
        """Return a copy with a text replaced, for example a temporary path that means nothing to the user."""
        return type(self)(**{name: text.replace(old, new) for name, text in self.fields.items()})


class _Message(string.Formatter):
    """Fills the fields into a message. `{seconds:duration}` becomes `3 min 20 s`; `{path:shell}` is quoted."""

    def get_value(self, key: int | str, _args: Sequence[object], fields: Mapping[str, Any]) -> object:
        return fields.get(str(key), "unknown")

    def format_field(self, value: object, form: str) -> str:
        if form == "duration":
            # Another program may have sent the error.
            with contextlib.suppress(ValueError, OverflowError):
                return format_duration(float(str(value)))
        return shlex.quote(str(value)) if form == "shell" else str(value)


class NotApplied(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Nothing of the request was applied, and it will not be applied later: {detail}."""


class UnexpectedFault(NotApplied, status=Status.INTERNAL):
    """The request has met an error in Quiesce itself ({detail}). Nothing of it was applied. The logs of the nodes have
    the details.
    """


# --- users and their rights


class NotAuthenticated(NotApplied, status=Status.UNAUTHENTICATED):
    """The cluster does not know who calls: {detail}. Log in with `quiesce login`, or set QUIESCE_TOKEN to a token."""


class SecretWithoutTls(NotApplied, status=Status.INVALID_ARGUMENT):
    """A {secret} is never sent without TLS. Give the certificate of the cluster's authority: `ca=` in a program, or
    QUIESCE_CA. A cluster without TLS has no users: then give no {secret}, and unset QUIESCE_TOKEN.
    """


class PlainTextRefused(NotApplied, status=Status.INVALID_ARGUMENT):
    """{address} may be another machine, and the connection would not be encrypted. Give the certificate of the
    cluster's authority: `ca=` in a program, QUIESCE_CA for a command, `certificates` for a daemon. If the cluster has
    no TLS: `insecure=True` in a program, QUIESCE_INSECURE=true for a command, `insecure` for a daemon.
    """


class NotAllowed(NotApplied, status=Status.PERMISSION_DENIED):
    """User `{user}` lacks the right {right}. An administrator can change the roles of the user: see
    `quiesce users update --help`.
    """


class LogInFailed(NotApplied, status=Status.UNAUTHENTICATED):
    """User `{user}` does not exist, is locked, or has another password."""


class TooManyLogIns(NotApplied, status=Status.RESOURCE_EXHAUSTED, retryable=True):
    """Too many attempts to log in, for this user or at the same time. Try again after {retry_ms} ms."""


class UnknownUser(NotApplied, status=Status.NOT_FOUND):
    """There is no user `{user}`. `quiesce users` lists them."""


class UnknownToken(NotApplied, status=Status.NOT_FOUND):
    """User `{user}` has no token `{token}`, or several that begin so. `quiesce tokens` lists them."""


class UnknownTokenId(NotApplied, status=Status.NOT_FOUND):
    """{count} tokens that you may revoke have an id that begins with `{token}`. `quiesce tokens` lists them."""


class UserExists(NotApplied, status=Status.ALREADY_EXISTS):
    """User `{user}` already exists. To change it, see `quiesce users update --help`."""


class AuditLogChanged(QuiesceError, status=Status.DATA_LOSS):
    """The audit log was changed: {detail}. Compare it with an earlier export, and with the logs of the daemons."""


class UserChanged(NotApplied, status=Status.ABORTED, retryable=True):
    """User `{user}` was changed by another request at the same time. Try again."""


# --- reaching a cluster


class Unavailable(QuiesceError, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """No answer from {addresses} within {seconds:duration}: {detail}. Check that the cluster is running and that the
    address is correct.
    """

    # True: there was no connection, so the request certainly did not reach a node.
    never_sent: bool = False


class DeadlineExceeded(QuiesceError, status=Status.DEADLINE_EXCEEDED, scope=Scope.CLUSTER):
    """{operation} did not finish within {seconds:duration}. The operation may or may not have taken effect."""


class NoAnswer(Unavailable, DeadlineExceeded, NotApplied):
    """No answer from {addresses} within {seconds:duration}: {detail}. Nothing was changed, and nothing will be
    changed later. Check that the cluster is running and that the address is correct.
    """


class NotLeader(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """Node {node_id} is not the leader. The leader is {leader_address}."""


class OutOfService(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """Node {node_id} is not serving clients ({detail}). Ask {others}."""


class NodeOverloaded(
    NotApplied, status=Status.RESOURCE_EXHAUSTED, exit_code=ExitCode.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True
):
    """Node {node_id} is overloaded: {detail}. Try again after {retry_ms} ms."""


class UserThrottled(NodeOverloaded):
    """Your earlier writes and schema changes have used up your share of the cluster's time. Try again after {retry_ms}
    ms, and send fewer at once.
    """


class NoLeader(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """The cluster has no leader. Check that a majority of its nodes is running and that these nodes can reach each
    other.
    """


class OutcomeUnknown(QuiesceError, status=Status.UNKNOWN, scope=Scope.CLUSTER):
    """The response was lost ({detail}). The change may or may not have been applied. Check the result before you repeat
    the request. After a write, read with the same client: the read waits until the write can no longer take effect.
    """


class FailedAfterChange(OutcomeUnknown):
    """{change}. A later step failed with this error: "{cause}" Check the result before you repeat the request."""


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


class SessionExpired(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Session {session_id} does not exist or has expired. Open a new session."""


class SequenceReused(NotApplied, status=Status.FAILED_PRECONDITION):
    """Sequence number {sequence} of session {session_id} was already used for a different request. This request was not
    applied. Send it with a new sequence number.
    """


class EarlierWriteOpen(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """An earlier write of this client may still take effect: the cluster did not settle it within {seconds:duration}
    ({detail}). This request was not sent. Try again, or read with `stale=True`, which does not wait for earlier writes.
    """


class OutcomeForgotten(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Sequence number {sequence} of session {session_id} is closed, and its result is no longer stored. The write may
    have been applied earlier. It will not be applied from now on.
    """


class WrongCluster(NotApplied, status=Status.FAILED_PRECONDITION, scope=Scope.CLUSTER):
    """This is cluster {actual}, not {expected}. The address belongs to another cluster, or the cluster was restored
    from a snapshot or installed again. To use this cluster, restart the coordinator or program that expects the
    other one.
    """


class InvalidRequest(NotApplied, status=Status.INVALID_ARGUMENT):
    """The request is not valid: {detail}."""

    # True: it stands for a bare gRPC status, which a proxy or gRPC itself may have sent.
    untyped: bool = False


class UnknownContext(QuiesceError, status=Status.NOT_FOUND):
    """There is no context `{context}`. The contexts are: {known}. To add one, see `quiesce context add --help`."""


class ContextOutdated(NotApplied, status=Status.FAILED_PRECONDITION):
    """Context `{context}` is for cluster {expected}, but cluster {actual} answers at {addresses}. Nothing was changed.
    If this cluster is the right one, for example after a restore, run `quiesce context add {context:shell}`.
    """


class ConfirmationRequired(NotApplied, status=Status.INVALID_ARGUMENT):
    """{loss} Nothing was changed, because there is no terminal to ask on. To confirm, add --yes."""


# --- data


class UnknownDatabase(NotApplied, status=Status.NOT_FOUND):
    """There is no database `{database}`. `quiesce databases` lists all databases."""


class DatabaseNotInSnapshot(UnknownDatabase):
    """There is no database `{database}` in snapshot {snapshot_id}. `quiesce snapshots list --readable` lists the
    databases of each snapshot. If the database was dropped, choose an older one.
    """


class DatabaseNotAtPoint(DatabaseNotInSnapshot):
    """There was no database `{database}` at log position {position}. If it was dropped, choose an earlier time, or use
    `--before` with the statement that has dropped it.
    """


class DatabaseExists(NotApplied, status=Status.ALREADY_EXISTS):
    """Database `{database}` already exists. Choose another name, or drop the database first."""


class DatabaseReplaced(NotApplied, status=Status.ABORTED):
    """Database `{database}` was replaced by another one of this name after it was read. Run the statement, script or
    transaction again. In the console, first select the database again with USE.
    """


class DatabaseImporting(NotApplied, status=Status.FAILED_PRECONDITION):
    """Database `{database}` is being imported. It can be used when the import has finished."""


class UnknownClass(NotApplied, status=Status.NOT_FOUND):
    """There is no class `{class_name}` in database `{database}`. `quiesce databases show {database:shell}` lists
    them.
    """


class UnknownRecordCluster(NotApplied, status=Status.NOT_FOUND):
    """There is no record cluster {cluster} in database `{database}`."""


class UnknownRecord(NotApplied, status=Status.NOT_FOUND):
    """There is no record {rid} in database `{database}`."""


class StaleVersion(NotApplied, status=Status.ABORTED):
    """Record {rid} is at version {actual}, not {expected}: another request changed it. Read the record again."""


class DuplicateKey(NotApplied, status=Status.ALREADY_EXISTS):
    """Key {key} of the unique index `{index}` belongs to record {rid}, so it cannot belong to {other}. Nothing of the
    batch was applied.
    """


class UnknownIndex(NotApplied, status=Status.NOT_FOUND):
    """There is no index `{index}` in database `{database}`."""


class IndexNotBuilt(NotApplied, status=Status.FAILED_PRECONDITION):
    """Index `{index}` cannot be queried: {detail}."""


class IndexNotMaintained(NotApplied, status=Status.FAILED_PRECONDITION):
    """Index `{index}` of type {type} cannot be queried: only its definition is stored."""


class NotInSnapshot(NotApplied, status=Status.NOT_FOUND):
    """Database `{database}` has no {item} in the snapshot. Nothing was changed. Choose another snapshot, or look into
    this one: the console has the option `--snapshot`.
    """


class PartOfOtherDatabase(NotApplied, status=Status.FAILED_PRECONDITION):
    """A part of database `{database}` cannot be recovered, because its old record ids could name other records:
    {detail}. Nothing was changed. Recover the whole database with `--as NAME`, without `--class` and `--record`. Then
    copy the records from there.
    """


class RecordsConflict(NotApplied, status=Status.ABORTED):
    """The recovery has conflicts in {records}, such as {rid}: {detail}. Nothing was changed. `--dry-run` lists them.
    `--on-conflict skip` recovers the rest, and `--on-conflict overwrite` also replaces the records that differ.
    """


class UndoConflict(RecordsConflict):
    """The undo has conflicts in {records}, such as {rid}: {detail}. Nothing was changed. `--dry-run` lists them. Undo
    the later statements, too. Or `--on-conflict skip` reverts the rest, and `--on-conflict overwrite` also replaces
    later values.
    """


class SchemaChangeNotUndone(NotApplied, status=Status.FAILED_PRECONDITION):
    """Statement {statement} has changed the schema of database `{database}`, and an undo changes only records. Nothing
    was changed. {remedy}.
    """


class StatementRunning(NotApplied, status=Status.FAILED_PRECONDITION):
    """Statement {statement} still writes, so an undo would revert only a part of it. Nothing was changed. Stop its
    client, or wait for its end. Then repeat the undo.
    """


class DatabaseReplacedSince(NotApplied, status=Status.FAILED_PRECONDITION):
    """Database `{database}` was dropped or replaced after statement {statement}. Nothing was changed. To get it as it
    was before the statement: `quiesce recover --before {statement} --database {database} --as recovered`.
    """


class RecoveryContended(NotApplied, status=Status.ABORTED):
    """Other clients keep changing the records: {detail}. Pause these clients, and run the command again."""


class AtomicWriteContended(RecoveryContended):
    """Other clients keep changing the records, so one atomic write cannot succeed: {detail}. Nothing was changed. Add
    `--allow-steps`: each step keeps the edges with their ends, but clients see the states between the steps.
    """


class IndexNotInSnapshot(NotApplied, status=Status.FAILED_PRECONDITION):
    """Index `{index}` cannot be queried in a snapshot, which has only the definitions of indexes. Query its class with
    WHERE.
    """


class SnapshotReadOnly(NotApplied, status=Status.FAILED_PRECONDITION):
    """Database `{database}` is open in a snapshot, and a snapshot cannot be changed. Run the statement on the
    cluster.
    """


class RecordTooLarge(NotApplied, status=Status.INVALID_ARGUMENT, exit_code=ExitCode.LIMIT):
    """The record has {size} bytes, and the limit is {limit} bytes. Split the record, or store large content outside the
    database.
    """


class BatchTooLarge(NotApplied, status=Status.INVALID_ARGUMENT, exit_code=ExitCode.LIMIT):
    """The batch has {size} {unit}, and the limit is {limit} {unit}. Split the batch or the transaction."""


class ChangeTooLarge(BatchTooLarge):
    """Continuous backup cannot archive this change: it has {size} {unit}, and the limit is {limit}. Split the batch. If
    one record causes this, index fewer items, or drop some DICTIONARY indexes of its class.
    """


class InvalidDocument(NotApplied, status=Status.INVALID_ARGUMENT):
    """The document for {where} is not valid: {detail}."""


class ConstraintViolated(NotApplied, status=Status.INVALID_ARGUMENT):
    """Property `{property}` of class `{class_name}`: {detail}. Nothing of the batch was applied."""


class InvalidSchemaChange(NotApplied, status=Status.FAILED_PRECONDITION):
    """The schema of database `{database}` cannot be changed: {detail}."""


class InvalidDatabaseName(NotApplied, status=Status.INVALID_ARGUMENT):
    """`{database}` is not a valid database name. Use letters, digits, `$`, `_` and `-`. `system` is reserved."""


class DatabaseNotImporting(NotApplied, status=Status.FAILED_PRECONDITION):
    """Database `{database}` is not being imported. Only an import can choose the positions and versions of records."""


class ReadTooLarge(NotApplied, status=Status.RESOURCE_EXHAUSTED):
    """The response with {records} records is larger than {limit} bytes. Request fewer records at once, or scan them."""


class ReadTooCostly(ReadTooLarge):
    """Reading {count} ids or keys takes more than {seconds} s of processor time. Ask for fewer at once, or scan."""


class MaxResponseBytesExceeded(QuiesceError, status=Status.RESOURCE_EXHAUSTED):
    """The response is larger than {limit} bytes, the limit of this request. Request less at once, or allow more: set
    `max_response_bytes` in the request, and the same limit in your gRPC client (in Go grpc.MaxCallRecvMsgSize, in Java
    maxInboundMessageSize).
    """


class ScanStalled(NotApplied, status=Status.ABORTED, retryable=True):
    """The scan or query was closed because the client read nothing for {seconds:duration}. Start it again. A scan can
    continue after the last record that you received.
    """


class ViewClosed(NotApplied, status=Status.ABORTED):
    """View {view} of database `{database}` is not open on this node. A view ends with its call `OpenView`, whose error
    has the reason. Open a new view, and read everything again.
    """


class ChangeLogOff(NotApplied, status=Status.FAILED_PRECONDITION):
    """The change log is off. A policy with continuous backup turns it on: see the option --continuous in
    `quiesce policies create --help`.
    """


class ChangesTrimmed(NotApplied, status=Status.OUT_OF_RANGE, exit_code=ExitCode.NOT_FOUND):
    """The changes after position {position} are no longer in the change log, which begins after {complete_after}. Scan
    the database again, and watch from the token of the scan.
    """


class DefinitionTooLarge(NotApplied, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.LIMIT):
    """The definition of database `{database}` is too large: there would be {size} {unit}, and the limit is {limit}.
    Drop record clusters, classes, indexes or databases that are not needed.
    """


# --- drained replicas, snapshots, repositories


class UnknownNode(QuiesceError, status=Status.NOT_FOUND):
    """There is no node {node_id} in this cluster. Its nodes are {known}."""


class LeaseInUse(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Node {node_id} is drained for {owner} ({reason}) until {expires}. Only one node can be drained at a time."""

    def message(self) -> str:
        """Return the message. If a running backup is the cause, name its job: it may not have drained any node."""
        if job_id := self.fields.get("job_id"):
            return f"Backup {job_id} is running. Only one can run at a time. See: quiesce jobs show --watch {job_id}"
        return super().message()


def build_lease_in_use_error(node_id: int, owner: str, reason: str, expires_ms: int) -> LeaseInUse:
    """Return the error that names the owner of a lease, and when the lease ends in Unix milliseconds."""
    expires = format_time(expires_ms, UTC)
    return LeaseInUse(node_id=node_id, owner=owner, reason=reason, expires=expires, expires_ms=expires_ms)


class RequestIdReused(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Request id {request_id} was already used for a different request, which started job {job_id}. This request was
    not executed. Send it with a new id.
    """


class ClusterDegraded(QuiesceError, status=Status.FAILED_PRECONDITION):
    """No node can be drained now: {detail}. Correct this first, then try again."""


class LeaseLost(QuiesceError, status=Status.ABORTED):
    """The lease with epoch {epoch} has ended. Work that was done under this lease is not valid."""


class UnknownSnapshot(QuiesceError, status=Status.NOT_FOUND):
    """There is no snapshot {snapshot_id} in repository {repository}. `quiesce snapshots` lists all snapshots."""


class SnapshotDeleted(UnknownSnapshot):
    """Snapshot {snapshot_id} is no longer in repository {repository}: it was deleted while you were reading it. Open
    another snapshot. To keep one for as long as you need it, pin it: see `quiesce snapshots pin --help`.
    """


class OutsideRecoveryWindow(QuiesceError, status=Status.NOT_FOUND):
    """Repository {repository} cannot restore {target}: {detail}."""


class LaterChangesExist(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Nothing was restored: the repository has changes after its newest snapshot, up to {time}. To restore
    them too, use `--at end` in place of `latest`. To leave them out, use the id of the snapshot: {snapshot_id}.
    """


class TooManyChanges(QuiesceError, status=Status.RESOURCE_EXHAUSTED):
    """More than {limit} of changes lie between snapshot {snapshot_id} and this time. That is the coordinator's limit
    for queries. Give the address of the repository with `--repository`, or recover the database under another name.
    """


class ChangesDoNotFit(QuiesceError, status=Status.DATA_LOSS):
    """The archived changes do not fit snapshot {snapshot_id}: {detail}. Use a snapshot without changes, or an earlier
    time. Make a backup, so that later times have a new base, and report this as a bug.
    """


class SnapshotReadTimeout(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE):
    """The coordinator could not read the snapshot from repository {repository} within {seconds:duration}. Try again.
    `quiesce status` shows whether the repository hangs.
    """


class DamagedObject(QuiesceError, status=Status.DATA_LOSS):
    """Object {object} in repository {repository} is damaged: {detail}. Restore another snapshot, or use another copy of
    this snapshot.
    """


class ObjectArchived(DamagedObject, status=Status.FAILED_PRECONDITION):
    """Object {object} in repository {repository} cannot be read now: {detail}."""


class ArchiveDamaged(DamagedObject, status=Status.DATA_LOSS):
    """Change file {object} in repository {repository} is damaged: {detail}. Use a copy of the repository, if there is
    one. Otherwise the last good position is {position}: `{command}`.
    """


class ArchiveAdvanced(QuiesceError, status=Status.ABORTED):
    """Another archiver has written change file {number} in repository {repository}. Continue after the last file."""


class ArchiveDiverged(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The archive in repository {repository} has changes that the cluster lacks, because the cluster was set back to an
    earlier state. Backups have stopped. To get those changes back, restore from that repository with `--at end`. To
    continue with the present data, run `quiesce snapshots new-lineage`. Both lineages stay restorable.
    """


class ArchiverFailed(QuiesceError, status=Status.ABORTED):
    """The archiver has failed: {detail}. The coordinator starts another one. If this repeats, report it."""


class ArchiveGap(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The archive in repository {repository} has a gap from {start} to {end}: {cause}. Choose a time before the gap, or
    after the first snapshot that follows it.
    """


class NoArchive(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Repository {repository} has no archived changes of this cluster. Turn continuous backup on: see the option
    --continuous in `quiesce policies update --help`. Or name the repository of that policy with `--repository`.
    """


class ArchiveBehind(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE):
    """The archive in repository {repository} ends at {time}, and has not got the later changes within
    {seconds:duration}. `quiesce status` shows why.
    """


class UnknownStatement(QuiesceError, status=Status.NOT_FOUND):
    """The archive of this cluster in repository {repository} has no statement {statement}. `quiesce history --help`
    shows how to find one.
    """


class AmbiguousStatement(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Several statements have the id {statement}, because clients can choose it: {choices}. For `undo`, add
    the database and the user. In place of `--before`, use `--at` with the position.
    """


class DatabaseNotInHistory(UnknownDatabase):
    """The archive in repository {repository} knows no database `{database}` at this time."""


class HistoryTimeout(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE):
    """The search in the archive has not ended within {seconds:duration}. Narrow it with `--since` and `--until`, or
    read the repository directly with `--repository ADDRESS`.
    """


class ChangesNotArchived(QuiesceError, status=Status.NOT_FOUND):
    """The archive in repository {repository} does not contain {target}: {detail}. `quiesce status` shows the recovery
    window.
    """


class RepositoryUnusable(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Repository {repository} cannot be used: {detail}."""


class RepositoryStalled(RepositoryUnusable, status=Status.FAILED_PRECONDITION):
    """Repository {repository} has not answered for {seconds:duration}. Repair its mount or its server. If it answers
    again and this error stays, restart the coordinator.
    """


class RepositoryMissing(RepositoryUnusable, status=Status.NOT_FOUND):
    """Repository {repository} does not exist: {detail}."""


class UnknownRepository(QuiesceError, status=Status.NOT_FOUND):
    """The coordinator has no repository named `{repository}`. It has: {known}. To add one, change `repositories` in the
    configuration of the coordinators. The address of a directory contains a slash, such as `./backups`.
    """


class RepositoryKeyRequired(RepositoryUnusable, status=Status.FAILED_PRECONDITION):
    """Repository {repository} is encrypted: {detail}. Set QUIESCE_KEY_FILE to a file that contains one of its keys, or
    to its recovery kit.
    """


class RepositoryNotEncrypted(RepositoryUnusable, status=Status.FAILED_PRECONDITION):
    """Repository {repository} is not encrypted, but QUIESCE_KEY_FILE is set. If it was encrypted before, it has been
    replaced: do not trust its snapshots. To use it without encryption, set QUIESCE_PLAIN_REPOSITORIES={address} for
    each process that has a key.
    """


class RepositoryChanged(RepositoryUnusable, status=Status.FAILED_PRECONDITION):
    """Repository {repository} has changed: it was {expected}, and is now {actual}. Find out who changed it. If the
    change is intended, an administrator runs `quiesce repository accept {address}`.
    """


class CopyLessProtected(RepositoryUnusable, status=Status.FAILED_PRECONDITION):
    """Repository {repository} locks snapshots for {actual} days, but the source of the copy for {expected} days. Copy
    to a bucket with the same locks, or {remedy}.
    """


class NodeCannotWrite(RepositoryUnusable, status=Status.FAILED_PRECONDITION):
    """Node {node_id} cannot write to the repository, but the coordinator can: {detail}."""


class NodeRefusesRepository(NodeCannotWrite, status=Status.FAILED_PRECONDITION):
    """Node {node_id} refuses the repository, although the coordinator accepts it. Check that all nodes and coordinators
    have the same QUIESCE_KEY_FILE and QUIESCE_PLAIN_REPOSITORIES. The node reports: {detail}.
    """


class SnapshotNotLocked(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Snapshot {snapshot_id} in repository {repository} can be deleted too early: the lock of object {object} ends
    {until}, not {promised}. Make a backup, and check the locks of the new snapshot.
    """


class RepositoryFull(QuiesceError, status=Status.RESOURCE_EXHAUSTED):
    """Repository {repository} is full: {detail}. Free some space, then try again. To delete backups, keep fewer
    snapshots or shorten the recovery window, and then prune and collect: docs/guide/retention.md.
    """


class RepositoryBusy(QuiesceError, status=Status.RESOURCE_EXHAUSTED, exit_code=ExitCode.UNAVAILABLE, retryable=True):
    """The coordinator cannot use repository {repository} now: {running} earlier calls to it have not ended.
    Try again after {retry_ms} ms. If the error stays, check whether its file system responds.
    """


class UnknownJob(QuiesceError, status=Status.NOT_FOUND):
    """There is no job `{job_id}`. `quiesce jobs` lists the latest jobs."""


class BackupFailed(QuiesceError, status=Status.ABORTED):
    """The backup failed at the step {step}: {detail}."""


class BackupCancelled(QuiesceError, status=Status.CANCELLED):
    """Backup {job_id} was cancelled."""


class NoCheckpoint(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Node {node_id} has no checkpoint of epoch {epoch}. The node may have been restarted. Run the backup again."""


class NotAwaitingRestore(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Node {node_id} at {address} already holds data. A snapshot can be restored into new nodes only."""


class StagingSharesAuthority(NotApplied, status=Status.FAILED_PRECONDITION):
    """Node {node_id} trusts the certificate authority of cluster {cluster}, so each cluster would accept the
    certificates of the other. Give staging its own: `quiesce init` with --from-kit and --staging creates one.
    """


class AwaitingRestore(NotApplied, status=Status.UNAVAILABLE, retryable=True):
    """Node {node_id} is waiting for a snapshot to be restored. It cannot answer this request."""


class ClusterAwaitsRestore(NotApplied, status=Status.FAILED_PRECONDITION):
    """The nodes have no data, and wait for a restore. Run `quiesce restore --at end`, or wait until the restore has
    ended: docs/guide/disaster.md.
    """


class SnapshotWorkerFailed(QuiesceError, status=Status.ABORTED):
    """The snapshot worker on node {node_id} has failed: {detail}."""


class RestoreWorkerFailed(QuiesceError, status=Status.ABORTED):
    """A worker process of the restore {detail}. Check the free memory, and repeat the restore with fewer workers."""


class SnapshotExists(QuiesceError, status=Status.ALREADY_EXISTS):
    """Snapshot `{snapshot_id}` already exists in repository {repository}. Snapshots are never overwritten."""


class NodeIdTaken(QuiesceError, status=Status.ALREADY_EXISTS):
    """Node id {node_id} cannot be used: {detail}. Node ids are never reused. Give the new node another id."""


class MembershipChangeRefused(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The members were not changed: {detail}."""


class MembershipChanging(NotApplied, status=Status.FAILED_PRECONDITION, retryable=True):
    """Another change of the members is in progress. Try again in a moment."""


# --- files in OrientDB's format


class MalformedExport(QuiesceError, status=Status.INVALID_ARGUMENT):
    """{file} is not a valid OrientDB export: {detail}, at byte {byte} in section {section}."""


class TruncatedExport(QuiesceError, status=Status.INVALID_ARGUMENT):
    """{file} ends too early, at byte {byte} in section {section}{record}. Copy the file again from its source."""


class FileUnusable(QuiesceError, status=Status.INVALID_ARGUMENT):
    """{file} cannot be used: {detail}."""


class FileExists(QuiesceError, status=Status.ALREADY_EXISTS):
    """{file} already exists. Choose another name, or pass --overwrite."""


class DamagedSnapshotFile(QuiesceError, status=Status.DATA_LOSS):
    """Snapshot file {file} is damaged: {detail}. Copy it again, or save the snapshot again."""


class SnapshotFileLocked(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Snapshot file {file} is encrypted, and {detail}. Pass --passphrase-file, or set QUIESCE_PASSPHRASE_FILE, with a
    file that contains the passphrase with which it was saved.
    """


class PassphraseRequired(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The repository is encrypted, so the file needs a passphrase of its own. Pass --passphrase-file, or set
    QUIESCE_PASSPHRASE_FILE. To write the records without encryption, pass --plain.
    """


class OrientDbBackupFile(MalformedExport, status=Status.INVALID_ARGUMENT):
    """{file} looks like a zip archive, such as OrientDB's BACKUP DATABASE writes. Only OrientDB can read it.
    Convert it in OrientDB's console, which needs no server for that: `CONNECT ENV embedded:/tmp/convert root root`,
    `CREATE DATABASE old plocal users (admin identified by 'admin' role admin)`, `OPEN old admin admin`,
    `RESTORE DATABASE {file}`, `OPEN old USER PASSWORD` with a user of the backup, and `EXPORT DATABASE old.json.gz`.
    Then run `quiesce import old.json.gz --database old`.
    """


class DuplicateKeyInExport(DuplicateKey, status=Status.ALREADY_EXISTS):
    """{file} cannot be imported: two records have key {key} in the unique index `{index}`, {rid} and {other} (at byte
    {byte}). Keys with two records: {count}. Nothing was imported. The option --dry-run lists them. With
    --on-error=skip, the import skips the later record.
    """


class UnfitRecordInExport(InvalidDocument, status=Status.INVALID_ARGUMENT):
    """{file} cannot be imported: record {rid} at byte {byte} is not valid: {detail}. Invalid records: {count}. Nothing
    was imported. The option --dry-run lists them. With --on-error=skip, the import skips them.
    """


class ImportIncomplete(QuiesceError, status=Status.INTERNAL):
    """Record cluster `{cluster}` of database `{database}` has {actual} records after the import, not {expected}. The
    database was not published.
    """


class ImportLeftBehind(QuiesceError, status=Status.ABORTED):
    """The import into `{database}` failed: {detail}. Its partial data could not be removed: {cleanup}. Clients cannot
    see this data. Import again with --discard-unfinished to remove it.
    """


class UnfinishedImport(QuiesceError, status=Status.ALREADY_EXISTS):
    """An import into `{database}` is running, or was interrupted. If no import is running, import again with
    --discard-unfinished: it removes the partial data. Clients cannot see this data.
    """


class DatabaseNotEmpty(NotApplied, status=Status.FAILED_PRECONDITION):
    """Database `{database}` holds records, and an import replaces only an empty database. Use -merge=true to add to the
    records, or import into a new database.
    """


class MergeConflict(QuiesceError, status=Status.FAILED_PRECONDITION):
    """{file} cannot be merged into database `{database}`, because their definitions differ: {detail}. Nothing was
    imported.
    """


class SpoolFull(QuiesceError, status=Status.RESOURCE_EXHAUSTED, exit_code=ExitCode.UNAVAILABLE):
    """The coordinator cannot accept another file now: {detail}."""


class ImportExportFailed(QuiesceError, status=Status.INTERNAL):
    """The import or export failed at the coordinator: {detail}."""


class ServerOverloaded(
    NotApplied, status=Status.RESOURCE_EXHAUSTED, exit_code=ExitCode.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True
):
    """The server at {address} is overloaded: {detail}. Try again after {retry_ms} ms."""


class RequestTooLarge(NotApplied, status=Status.INVALID_ARGUMENT, exit_code=ExitCode.LIMIT):
    """The request to {method} is too large: the limit is {limit} {unit}. Send less in one request."""


# --- a node's own disk and start


class AddressInUse(QuiesceError, status=Status.UNAVAILABLE, scope=Scope.NODE):
    """Cannot listen on {address}: {detail}. Check whether another process uses the port."""


class DamagedLog(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    """The Raft log is damaged in {file} at byte {byte}: {detail}. The data of this node cannot be trusted. Replace the
    node by one with a new id and an empty directory: see `quiesce nodes remove --help`, and docs/guide/membership.md.
    """


class DiskFailed(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    """{operation} on {path} failed: {detail}. The node stops, because its data may be incomplete. Check the disk before
    you start the node again.
    """


class DamagedStore(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    """The store in {path} is damaged: {detail}. Replace the node by one with a new id and an empty directory: see
    `quiesce nodes remove --help`, and docs/guide/membership.md.
    """


class InvalidConfiguration(QuiesceError, status=Status.INVALID_ARGUMENT, scope=Scope.NODE):
    """The configuration is not valid: {detail}."""


class DirectoryInUse(QuiesceError, status=Status.FAILED_PRECONDITION, scope=Scope.NODE):
    """{path} is in use by another process, which holds the lock {lock}. Stop that process first."""


class DirectoryNotEmpty(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.INVALID, scope=Scope.NODE):
    """{path} is not empty. Nothing was written. Choose a new directory."""


class WrongCertificate(QuiesceError, status=Status.PERMISSION_DENIED, scope=Scope.NODE):
    """Node {node_id} has the certificate of `{name}`. Issue its own: `quiesce certs issue node-{node_id}`."""


class WrongNode(QuiesceError, status=Status.FAILED_PRECONDITION, scope=Scope.NODE):
    """Node {actual} answers at {address}, not node {expected}. Compare `members` in the configurations of the nodes."""


class PeersUnreachable(QuiesceError, status=Status.UNAVAILABLE, scope=Scope.NODE):
    """The cluster has no leader: no majority of {members} was reached within {seconds:duration}. Start the other nodes,
    or check their addresses.
    """


class StoreClosed(NotApplied, status=Status.UNAVAILABLE, scope=Scope.NODE, retryable=True):
    """The store of this node was closed or replaced during the read. Try again, or ask another node."""


class NodeRemoved(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    """Node {node_id} was removed from cluster {cluster_id}. To use the machine again, add a node with a new id and an
    empty data directory: see `quiesce nodes add --help`.
    """


class DiskFull(NotApplied, status=Status.RESOURCE_EXHAUSTED, scope=Scope.NODE, retryable=True):
    """Node {node_id} accepts no writes: the disk of {path} has {free} left, and {reserve} must stay free. Drop a
    database, or enlarge the disk. The node accepts writes again when there is enough free space.
    """


class NoSpaceOnDevice(DiskFailed, status=Status.RESOURCE_EXHAUSTED, scope=Scope.NODE):
    """{operation} on {path} failed: {detail}. The node stops. At its next start, it removes its ballast file and its
    checkpoints. If that is too little, it waits until there is enough free space.
    """


class ClusterAlive(QuiesceError, status=Status.FAILED_PRECONDITION, scope=Scope.NODE):
    """Cluster {cluster_id} is running: node {node_id} at {address} has a leader, node {leader_id}. Salvage is not
    needed. Start this node again, or replace it: see docs/guide/membership.md.
    """


class DirectoryLost(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    """{path} has no data of node {node_id}, but node {witness} reports that this node was a member of cluster
    {cluster_id}. Without its data, the node cannot take part under this id again. Start it with its original directory,
    or replace it: `quiesce nodes remove {node_id}`, then add a node with a new id.
    """


def build_disk_error(operation: str, path: object, error: OSError) -> DiskFailed:
    """Return the error for an `operation` that failed on the disk."""
    error_class = NoSpaceOnDevice if error.errno in (errno.ENOSPC, errno.EDQUOT) else DiskFailed
    return error_class(operation=operation, path=path, detail=error.strerror or error)


class LogRolledBack(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    """The log of node {node_id} ends at entry {last}, but node {leader_id} reports that this node acknowledged entry
    {acknowledged}. The data directory was reset to an earlier state, or the disk lost synced data. The node cannot take
    part any more. Replace it: `quiesce nodes remove {node_id}`, then add a node with a new id.
    """


class EngineCluster(NotApplied, status=Status.FAILED_PRECONDITION):
    """Record cluster {cluster} (`{name}`) of database `{database}` is reserved for OrientDB's engine: exports and
    imports skip its records. Nothing was written. Use another record cluster, for example `default`.
    """


class UpgradeRequired(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    """Node {node_id} cannot apply entry {index} of the log, which a newer version of Quiesce wrote: {detail}. Nothing
    of the entry was applied. Upgrade Quiesce on this node and start it again.
    """


class DataDirectoryTooOld(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    """An older version of Quiesce wrote the data directory {path}, and this version cannot open it. Nothing was
    changed. Move the data through a snapshot: start the cluster with the older version, stop its clients, and run
    `quiesce backup`. Then run `quiesce restore latest --data restored` with this version, and give it the address of
    the repository with --repository. For nodes on several machines, see docs/guide/upgrades.md.
    """


class NodeBelowLevel(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    """This version of Quiesce supports levels up to {supported}, and the cluster has level {level}. Nothing was
    changed. Install version {version} or a newer one on this node, and start it again.
    """


class LevelTooLow(NotApplied, status=Status.FAILED_PRECONDITION):
    """The cluster has level {level}, and this request needs level {needed}. Nothing was changed. The level rises when
    all nodes run a version that supports it, unless it is held: see `quiesce nodes level`.
    """


# --- policies of the coordinator


class UnknownPolicy(QuiesceError, status=Status.NOT_FOUND):
    """There is no policy `{policy}`. `quiesce policies` lists all policies."""


class PolicyExists(QuiesceError, status=Status.ALREADY_EXISTS):
    """Policy `{policy}` already exists. To change it, see `quiesce policies update --help`."""


class ContinuousPolicyExists(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Policy `{policy}` already has continuous backup, and a cluster has only one such policy. To keep the changes in
    a second repository, give that policy --copy-to. To turn it off: `quiesce policies update {policy} --no-continuous`.
    """


# --- retention


class SnapshotPinned(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Snapshot `{snapshot_id}` in repository {repository} is pinned: {reason}. If it is no longer needed, run `quiesce
    snapshots unpin {snapshot_id} --repository {repository:shell}`, which needs the right `purge`. The pin of a restore
    or a check ends with it.
    """


class LastSnapshot(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Snapshot `{snapshot_id}` cannot be deleted: {owner} would have {left} complete snapshots of the same databases
    in this repository, and must keep {wanted}. To delete it anyway, add `--force`, which needs the right `purge`.
    """


class SnapshotObjectGone(QuiesceError, status=Status.ABORTED):
    """Snapshot `{snapshot_id}` was not published: its object {object} was removed from repository {repository} during
    the backup. Run the backup again. It uploads the missing objects.
    """


class SnapshotTooLarge(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.LIMIT):
    """The snapshot is too large: its {object} has {size} bytes, and the limit is {limit}. Back up each database
    separately.
    """


class SnapshotUnreadable(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The snapshot was not published, because a restore would refuse its {object}: {detail}. Report this as a bug. If
    it is about one database, back up the others with --database.
    """


class IndexNotRestored(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Index `{index}` of database `{database}` cannot be restored: {detail}. Nothing was restored. Add `{option}` to
    restore all records without this index.
    """


class DatabaseNotRestored(DamagedStore):
    """The restored store differs from the snapshot in database {databases}: {detail}. Nothing was restored. Restore
    another snapshot, or add `{option}` to restore the other databases.
    """


class DatabaseIncomplete(NotApplied, status=Status.FAILED_PRECONDITION):
    """Snapshot {snapshot_id} has only a part of database `{database}`, which was being imported. Choose a later
    snapshot.
    """


class RecoveryTargetExists(DatabaseExists):
    """Database `{database}` already exists. Nothing was changed. Add `--as NAME` to recover the database beside it, or
    `--replace`, which keeps the present one under another name.
    """


class UploadGone(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The coordinator no longer has the uploaded file: it has waited too long, or another coordinator has taken over.
    Run the command again.
    """


class RecoveryTooLarge(QuiesceError, status=Status.RESOURCE_EXHAUSTED):
    """The recovery needs more than {limit}. Recover less at a time, or restore the snapshot into a new cluster."""


class RecoveredDatabaseDiffers(NotApplied, status=Status.DATA_LOSS):
    """The recovered database differs from the snapshot: {detail}. Nothing was changed. Run the recovery again. If this
    error returns, choose another snapshot.
    """


class RecoveryRefused(NotApplied, status=Status.FAILED_PRECONDITION):
    """The recovery cannot run now: {detail}. Nothing was changed. Try again later."""


class RecoveryCancelled(QuiesceError, status=Status.CANCELLED):
    """Recovery {job_id} was cancelled. Nothing was changed."""


class RecoveryInterrupted(QuiesceError, status=Status.ABORTED):
    """The recovery was interrupted: {detail}. Nothing was changed. Run it again."""


class RecoveryUnfinished(QuiesceError, status=Status.ABORTED, exit_code=ExitCode.UNKNOWN_OUTCOME):
    """Recovery {job_id} did not finish: {detail}. It may have written some or all of its records. To do the rest, run
    it again with the same snapshot or statements, which `quiesce jobs show {job_id}` names.
    """


class SnapshotBeingRemoved(QuiesceError, status=Status.FAILED_PRECONDITION, retryable=True):
    """Snapshot `{snapshot_id}` in repository {repository} is being deleted by {by}. Choose another snapshot, or try
    again in a moment: if the deletion is abandoned, the snapshot stays.
    """


# --- verification of replicas


class ReplicaDiverged(QuiesceError, status=Status.DATA_LOSS):
    """Node {node_id} had different data from the other replicas at the same log position: {detail}. Its snapshot was
    rejected. docs/guide/verification.md explains how to repair the node.
    """


class ChecksumMismatch(QuiesceError, status=Status.DATA_LOSS):
    """Node {node_id} has read all its records, and they do not match its checksums: {detail}. It gives no snapshot. To
    find the cause, stop the node and run `quiesce check {path:shell}` on its machine. See docs/guide/verification.md.
    """


class NodesDiverged(QuiesceError, status=Status.DATA_LOSS, exit_code=ExitCode.ATTENTION):
    """Snapshot {snapshot_id} is complete and published, but node {nodes} had different data from the majority at its
    log position. Replace the node: add a new one, then remove this one. See docs/guide/verification.md.
    """


# --- restore drills


class DrillFailed(QuiesceError, status=Status.DATA_LOSS):
    """Restore drill {drill_id} of snapshot {snapshot_id} in {repository} failed at the step {step}: {detail}."""


class NoSpaceForDrill(QuiesceError, status=Status.RESOURCE_EXHAUSTED):
    """Not enough free space for a restore drill of snapshot {snapshot_id}: it needs {needed} in {path}, and {free} are
    free. Nothing was restored. Free some space, or set another `drill_directory` in the coordinator's configuration.
    """


class DrillRunning(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Restore drill {drill_id} of snapshot {snapshot_id} is running. Only one restore drill can run at a time. `quiesce
    drills list` shows it.
    """


# --- probes


class NotServing(QuiesceError, status=Status.UNAVAILABLE, exit_code=ExitCode.REFUSED, retryable=True):
    """The health check of {service} at {address} failed: the status is `{detail}`."""


# --- coordinators


class CoordinatorNotLeader(QuiesceError, status=Status.UNAVAILABLE, retryable=True):
    """The coordinator at {address} is not the leader. The leader is {leader_address}. Coordinators choose a leader only
    while a majority of the nodes runs: see `quiesce nodes`.
    """


class JobTakenOver(QuiesceError, status=Status.ABORTED):
    """Another coordinator has taken over job {job_id}. `quiesce jobs show {job_id}` shows its progress."""


class UnsupportedAddress(QuiesceError, status=Status.INVALID_ARGUMENT):
    """`{address}` is not a valid address: {detail}. Use a path or file:///path. A repository can also be in a bucket:
    s3://bucket/prefix.
    """


class SeveralClusters(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Repository {repository} holds snapshots of several lineages. Choose {clusters}."""


class LineageConflict(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Cluster {cluster_name} does not store snapshots in {repository}, because snapshot {snapshot_id} there {detail}.
    To get that data back, restore it: `quiesce restore {snapshot_id} {option} --data restored`. To continue with the
    present data, confirm a new beginning: `quiesce snapshots new-lineage {option}`.
    """


class InvalidOption(InvalidRequest, status=Status.INVALID_ARGUMENT):
    """`{option}` is not a valid option of an import or export: {detail}."""


class ExtraMissing(QuiesceError, status=Status.FAILED_PRECONDITION):
    """{what} needs the Python package {package}, which cannot be imported: {detail}. Install quiesce-server with its
    extra `{extra}`, or run `pip install {package}` in the same environment.
    """


# --- comparing exports


class ExportsDiffer(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.DIFFERENT):
    """{left} and {right} are different. Differences: {count}."""


class DatabasesDiffer(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.DIFFERENT):
    """The two states of database `{database}` are different. Differences: {count}."""


def list_error_classes() -> list[type[QuiesceError]]:
    """Return every error class, by name."""

    def collect_subclasses(cls: type[QuiesceError]) -> list[type[QuiesceError]]:
        return [cls, *(descendant for subclass in cls.__subclasses__() for descendant in collect_subclasses(subclass))]

    return sorted(set(collect_subclasses(QuiesceError)), key=lambda cls: cls.__name__)


@functools.cache
def _index_errors_by_reason() -> dict[str, type[QuiesceError]]:
    return {cls.reason(): cls for cls in list_error_classes()}


def build_error_from_reason(reason: str, fields: dict[str, str], *, retryable: bool = False) -> QuiesceError:
    """Rebuild an error that came over the wire.

    If the reason is unknown, because the server is newer, the result is a plain QuiesceError. Only then `retryable` is
    used.
    """
    if (cls := _index_errors_by_reason().get(reason)) is not None:
        return cls(**fields)
    error = QuiesceError(detail=f"{reason} {fields}")
    error.retryable = retryable
    return error


# --- statements


class InvalidStatement(NotApplied, status=Status.INVALID_ARGUMENT):
    """Line {line}, column {column}: found `{found}`; expected {expected}."""


class StatementNotSupported(NotApplied, status=Status.UNIMPLEMENTED):
    """{what} is not supported{instead}."""


class StatementTooLarge(NotApplied, status=Status.RESOURCE_EXHAUSTED):
    """The statement needs too much memory: the limit is {limit} {unit} for {purpose}. To stay below it, {remedy}."""


class InvalidTransaction(NotApplied, status=Status.INVALID_ARGUMENT):
    """Wrong use of a transaction or a script: {detail}."""


class TransactionAborted(NotApplied, status=Status.ABORTED):
    """The view of the transaction has ended: {cause}. Nothing of the transaction was applied. Roll it back, and begin
    again.
    """


class NoDatabaseChosen(QuiesceError, status=Status.FAILED_PRECONDITION):
    """No database is selected. Select one with USE name. LIST DATABASES shows all databases."""


class UnfitValue(NotApplied, status=Status.INVALID_ARGUMENT):
    """{detail}."""


class ServerDistributionMissing(NotApplied, status=Status.FAILED_PRECONDITION):
    """MATCHES needs the distribution quiesce-server, and only the client is installed. Install the wheel of
    quiesce-server into this environment, or use LIKE.
    """


class WrongParameters(NotApplied, status=Status.INVALID_ARGUMENT):
    """The parameters do not fit the statement: {detail}."""


class PartlyApplied(QuiesceError, status=Status.ABORTED, exit_code=ExitCode.UNKNOWN_OUTCOME):
    """The statement changed {applied} records and then stopped: {cause}. Each record is changed completely or not at
    all. Run the statement again only if it may be applied twice to a record.
    """


class CheckFailed(QuiesceError, status=Status.DATA_LOSS):
    """Database `{database}` is not consistent. Problems: {problems}."""


class PositionTaken(NotApplied, status=Status.ABORTED):
    """The next record in record cluster {cluster} gets position {actual}, not {expected}, because other clients write
    to it too. Read the definition of the database again, then try again.
    """


class UnreadableScript(QuiesceError, status=Status.INVALID_ARGUMENT):
    """{path} cannot be read: {detail}."""
