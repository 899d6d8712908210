"""The errors that have no class of their own, by feature: `raise reasons.unknown_user(user=name)`.

A row names the class that it raises, and what differs from that class. Its name in capitals is the reason on the wire.
Its parameters are the fields, so that mypy checks each use. Its docstring is the message: the first paragraph says
what has happened, and the second is the remedy.

The rows of all packages are here, because only the reason and the fields travel: the receiver builds the message.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from quiesce.errors import (
    ERROR_KINDS,
    EXIT_CODES,
    BatchTooLarge,
    CoordinatorNotLeader,
    DamagedObject,
    DamagedStore,
    DatabaseExists,
    DiskFailed,
    DuplicateKey,
    ErrorKind,
    ExitCode,
    InvalidDocument,
    InvalidRequest,
    NotApplied,
    OutOfService,
    QuiesceError,
    ReadTooLarge,
    Reason,
    RepositoryUnusable,
    Scope,
    ServerOverloaded,
    Status,
    UnknownDatabase,
    UnknownSnapshot,
)

_Fields = ParamSpec("_Fields")
_Error = TypeVar("_Error", bound=QuiesceError)


def build_error_from_reason(reason: str, fields: dict[str, str], *, retryable: bool = False) -> QuiesceError:
    """Rebuild an error that came over the wire.

    If the reason is unknown, because the server is newer, the result is a plain QuiesceError. Only then `retryable` is
    used.
    """
    if reason in ERROR_KINDS:
        return ERROR_KINDS[reason](**fields)
    error = QuiesceError(detail=f"{reason} {fields}")
    error.retryable = retryable
    return error


def list_error_kinds() -> list[ErrorKind]:
    """Return every error class and every row, by name."""
    return sorted(ERROR_KINDS.values(), key=lambda kind: kind.name)


def build_disk_error(operation: str, path: object, error: OSError) -> DiskFailed:
    """Return the error for an `operation` that failed on the disk."""
    kind = no_space_on_device if error.errno in (errno.ENOSPC, errno.EDQUOT) else DiskFailed
    return kind(operation=operation, path=path, detail=error.strerror or error)


def _row(
    error_class: type[_Error],
    status: Status | None = None,
    *,
    exit_code: ExitCode | None = None,
    scope: Scope | None = None,
    retryable: bool = False,
) -> Callable[[Callable[_Fields, None]], Reason[_Fields, _Error]]:
    def register(declaration: Callable[_Fields, None]) -> Reason[_Fields, _Error]:
        paragraphs = [" ".join(text.split()) for text in (declaration.__doc__ or "").split("\n\n")]
        row: Reason[_Fields, _Error] = Reason(
            error_class,
            name=declaration.__name__.title().replace("_", ""),
            reason=declaration.__name__.upper(),
            template=" ".join(paragraphs),
            remedy=" ".join(paragraphs[1:]),
            status=status or error_class.status,
            exit_code=exit_code or (EXIT_CODES[status] if status else error_class.exit_code),
            scope=scope or error_class.scope,
            retryable=retryable or error_class.retryable,
        )
        ERROR_KINDS[row.reason] = row
        return row

    return register


@_row(NotApplied, Status.INTERNAL)
def unexpected_fault(*, detail: object) -> None:
    """The request has met an error in Quiesce itself ({detail}). Nothing of it was applied. The logs of the nodes have
    the details.

    Report this as a bug.
    """


# --- users and their rights


@_row(NotApplied, Status.INVALID_ARGUMENT)
def secret_without_tls(*, secret: object) -> None:
    """A {secret} is never sent without TLS.

    Give the certificate of the cluster's authority: `ca=` in a program, or QUIESCE_CA. A cluster without TLS has no
    users: then give no {secret}, and unset QUIESCE_TOKEN.
    """


@_row(NotApplied, Status.INVALID_ARGUMENT)
def plain_text_refused(*, address: object) -> None:
    """{address} may be another machine, and the connection would not be encrypted.

    Give the certificate of the cluster's authority: `ca=` in a program, QUIESCE_CA for a command, `certificates` for a
    daemon. If the cluster has no TLS: `insecure=True` in a program, QUIESCE_INSECURE=true for a command, `insecure` for
    a daemon.
    """


@_row(NotApplied, Status.UNAUTHENTICATED)
def log_in_failed(*, user: object) -> None:
    """User `{user}` does not exist, is locked, or has another password.

    Check the name and the password, or ask an administrator.
    """


@_row(NotApplied, Status.RESOURCE_EXHAUSTED, retryable=True)
def too_many_log_ins(*, retry_ms: object) -> None:
    """Too many attempts to log in, for this user or at the same time.

    Try again after {retry_ms} ms.
    """


@_row(NotApplied, Status.NOT_FOUND)
def unknown_user(*, user: object) -> None:
    """There is no user `{user}`.

    `quiesce users` lists them.
    """


@_row(NotApplied, Status.NOT_FOUND)
def unknown_token(*, user: object, token: object) -> None:
    """User `{user}` has no token `{token}`, or several that begin so.

    `quiesce users tokens` lists them.
    """


@_row(NotApplied, Status.NOT_FOUND)
def unknown_token_id(*, count: object, token: object) -> None:
    """{count} tokens that you may revoke have an id that begins with `{token}`.

    `quiesce users tokens` lists them.
    """


@_row(NotApplied, Status.ALREADY_EXISTS)
def user_exists(*, user: object) -> None:
    """User `{user}` already exists.

    To change it, see `quiesce users update --help`.
    """


@_row(QuiesceError, Status.DATA_LOSS)
def audit_log_changed(*, detail: object) -> None:
    """The audit log was changed: {detail}.

    Compare it with an earlier export, and with the logs of the daemons.
    """


@_row(NotApplied, Status.ABORTED, retryable=True)
def user_changed(*, user: object) -> None:
    """User `{user}` was changed by another request at the same time.

    Try again.
    """


# --- reaching a cluster


@_row(ServerOverloaded)
def node_overloaded(*, node_id: object, detail: object, retry_ms: object) -> None:
    """Node {node_id} is overloaded: {detail}.

    Try again after {retry_ms} ms.
    """


@_row(ServerOverloaded)
def user_throttled(*, retry_ms: object) -> None:
    """Your earlier writes and schema changes have used up your share of the cluster's time.

    Try again after {retry_ms} ms, and send fewer at once.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def session_expired(*, session_id: object) -> None:
    """Session {session_id} does not exist or has expired.

    Open a new session.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def sequence_reused(*, sequence: object, session_id: object) -> None:
    """Sequence number {sequence} of session {session_id} was already used for a different request. This request was not
    applied.

    Send it with a new sequence number.
    """


@_row(NotApplied, Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True)
def earlier_write_open(*, seconds: object, detail: object) -> None:
    """An earlier write of this client may still take effect: the cluster did not settle it within {seconds:duration}
    ({detail}). This request was not sent.

    Try again, or read with `stale=True`, which does not wait for earlier writes.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def outcome_forgotten(*, sequence: object, session_id: object) -> None:
    """Sequence number {sequence} of session {session_id} is closed, and its result is no longer stored. The write may
    have been applied earlier. It will not be applied from now on.

    Read the records before you repeat the write.
    """


@_row(QuiesceError, Status.NOT_FOUND)
def unknown_context(*, context: object, known: object) -> None:
    """There is no context `{context}`. The contexts are: {known}.

    To add one, see `quiesce context add --help`.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def context_outdated(*, context: object, expected: object, actual: object, addresses: object) -> None:
    """Context `{context}` is for cluster {expected}, but cluster {actual} answers at {addresses}. Nothing was changed.

    If this cluster is the right one, for example after a restore, run `quiesce context add {context:shell}`.
    """


@_row(NotApplied, Status.INVALID_ARGUMENT)
def confirmation_required(*, loss: object) -> None:
    """{loss} Nothing was changed, because there is no terminal to ask on.

    To confirm, add --yes.
    """


# --- data


@_row(UnknownDatabase)
def database_not_in_snapshot(*, database: object, snapshot_id: object) -> None:
    """There is no database `{database}` in snapshot {snapshot_id}.

    `quiesce snapshots list --readable` lists the databases of each snapshot. If the database was dropped, choose an
    older one.
    """


@_row(UnknownDatabase)
def database_not_at_point(*, database: object, position: object) -> None:
    """There was no database `{database}` at log position {position}.

    If it was dropped, choose an earlier time, or use `--before` with the statement that has dropped it.
    """


@_row(NotApplied, Status.ABORTED)
def database_replaced(*, database: object) -> None:
    """Database `{database}` was replaced by another one of this name after it was read.

    Run the statement, script or transaction again. In the console, first select the database again with USE.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def database_importing(*, database: object) -> None:
    """Database `{database}` is being imported. It can be used when the import has finished.

    Wait for the import, then try again.
    """


@_row(NotApplied, Status.NOT_FOUND)
def unknown_record_cluster(*, cluster: object, database: object) -> None:
    """There is no record cluster {cluster} in database `{database}`.

    In the console, LIST CLUSTERS shows them.
    """


@_row(NotApplied, Status.NOT_FOUND)
def unknown_index(*, index: object, database: object) -> None:
    """There is no index `{index}` in database `{database}`.

    In the console, LIST INDEXES shows them.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def index_not_built(*, index: object, detail: object) -> None:
    """Index `{index}` cannot be queried: {detail}.

    Query its class with WHERE until the index is built.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def index_not_maintained(*, index: object, type: object) -> None:
    """Index `{index}` of type {type} cannot be queried: only its definition is stored.

    Query its class with WHERE.
    """


@_row(NotApplied, Status.NOT_FOUND)
def not_in_snapshot(*, database: object, item: object) -> None:
    """Database `{database}` has no {item} in the snapshot. Nothing was changed.

    Choose another snapshot, or look into this one: the console has the option `--snapshot`.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def part_of_other_database(*, database: object, detail: object) -> None:
    """A part of database `{database}` cannot be recovered, because its old record ids could name other records:
    {detail}. Nothing was changed.

    Recover the whole database with `--as NAME`, without `--class` and `--record`. Then copy the records from there.
    """


@_row(NotApplied, Status.ABORTED)
def records_conflict(*, records: object, rid: object, detail: object) -> None:
    """The recovery has conflicts in {records}, such as {rid}: {detail}. Nothing was changed.

    `--dry-run` lists them. `--on-conflict skip` recovers the rest, and `--on-conflict overwrite` also replaces the
    records that differ.
    """


@_row(NotApplied, Status.ABORTED)
def undo_conflict(*, records: object, rid: object, detail: object) -> None:
    """The undo has conflicts in {records}, such as {rid}: {detail}. Nothing was changed.

    `--dry-run` lists them. Undo the later statements, too. Or `--on-conflict skip` reverts the rest, and `--on-conflict
    overwrite` also replaces later values.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def schema_change_not_undone(*, statement: object, database: object, remedy: object) -> None:
    """Statement {statement} has changed the schema of database `{database}`, and an undo changes only records. Nothing
    was changed.

    {remedy}.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def undo_in_selection(*, statement: object, undone: object) -> None:
    """The selected time contains statement {statement}, which is the undo of {undone}. Reverting it would bring the
    undone changes back. Nothing was changed.

    To repeat or finish that undo, give an earlier `--since` that includes its statements. To undo only newer
    statements, give a later one. To revert the undo itself, give its id.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def promotion_not_archived() -> None:
    """The writes since the promotion of this cluster are not archived yet, so an undo could overwrite them.

    Resume the policy with continuous backup: `quiesce status` shows the command. Then repeat the undo.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def statement_running(*, statement: object) -> None:
    """Statement {statement} still writes, so an undo would revert only a part of it. Nothing was changed.

    Stop its client, or wait for its end. Then repeat the undo.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def database_replaced_since(*, database: object, statement: object) -> None:
    """Database `{database}` was dropped or replaced after statement {statement}. Nothing was changed.

    To get it as it was before the statement: `quiesce recover --before {statement} --database {database} --as
    recovered`.
    """


@_row(NotApplied, Status.ABORTED)
def recovery_contended(*, detail: object) -> None:
    """Other clients keep changing the records: {detail}.

    Pause these clients, and run the command again.
    """


@_row(NotApplied, Status.ABORTED)
def atomic_write_contended(*, detail: object) -> None:
    """Other clients keep changing the records, so one atomic write cannot succeed: {detail}. Nothing was changed.

    Add `--allow-steps`: each step keeps the edges with their ends, but clients see the states between the steps.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def index_not_in_snapshot(*, index: object) -> None:
    """Index `{index}` cannot be queried in a snapshot, which has only the definitions of indexes.

    Query its class with WHERE.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def snapshot_read_only(*, database: object) -> None:
    """Database `{database}` is open in a snapshot, and a snapshot cannot be changed.

    Run the statement on the cluster.
    """


@_row(NotApplied, Status.INVALID_ARGUMENT, exit_code=ExitCode.LIMIT)
def record_too_large(*, size: object, limit: object) -> None:
    """The record has {size} bytes, and the limit is {limit} bytes.

    Split the record, or store large content outside the database.
    """


@_row(BatchTooLarge)
def change_too_large(*, size: object, unit: object, limit: object) -> None:
    """Continuous backup cannot archive this change: it has {size} {unit}, and the limit is {limit}.

    Split the batch. If one record causes this, index fewer items, or drop some DICTIONARY indexes of its class.
    """


@_row(NotApplied, Status.INVALID_ARGUMENT)
def invalid_database_name(*, database: object) -> None:
    """`{database}` is not a valid database name.

    Use letters, digits, `$`, `_` and `-`. `system` is reserved.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def database_not_importing(*, database: object) -> None:
    """Database `{database}` is not being imported. Only an import can choose the positions and versions of records.

    `quiesce databases` shows its state.
    """


@_row(ReadTooLarge)
def read_too_costly(*, count: object, seconds: object) -> None:
    """Reading {count} ids or keys takes more than {seconds} s of processor time.

    Ask for fewer at once, or scan.
    """


@_row(QuiesceError, Status.RESOURCE_EXHAUSTED)
def max_response_bytes_exceeded(*, limit: object) -> None:
    """The response is larger than {limit} bytes, the limit of this request.

    Request less at once, or allow more: set `max_response_bytes` in the request, and the same limit in your gRPC client
    (in Go grpc.MaxCallRecvMsgSize, in Java maxInboundMessageSize).
    """


@_row(NotApplied, Status.ABORTED, retryable=True)
def scan_stalled(*, seconds: object) -> None:
    """The scan or query was closed because the client read nothing for {seconds:duration}.

    Start it again. A scan can continue after the last record that you received.
    """


@_row(NotApplied, Status.ABORTED)
def view_closed(*, view: object, database: object) -> None:
    """View {view} of database `{database}` is not open on this node. A view ends with its call `OpenView`, whose error
    has the reason.

    Open a new view, and read everything again.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def change_log_off() -> None:
    """The change log is off.

    A policy with continuous backup turns it on: see the option --continuous in `quiesce policies create --help`.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION, exit_code=ExitCode.LIMIT)
def definition_too_large(*, database: object, size: object, unit: object, limit: object) -> None:
    """The definition of database `{database}` is too large: there would be {size} {unit}, and the limit is {limit}.

    Drop record clusters, classes, indexes or databases that are not needed.
    """


# --- drained replicas, snapshots, repositories


@_row(QuiesceError, Status.NOT_FOUND)
def unknown_node(*, node_id: object, known: object) -> None:
    """There is no node {node_id} in this cluster. Its nodes are {known}.

    Choose one of them.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def request_id_reused(*, request_id: object, job_id: object) -> None:
    """Request id {request_id} was already used for a different request, which started job {job_id}. This request was
    not executed.

    Send it with a new id.
    """


@_row(UnknownSnapshot)
def snapshot_deleted(*, snapshot_id: object, repository: object) -> None:
    """Snapshot {snapshot_id} is no longer in repository {repository}: it was deleted while you were reading it.

    Open another snapshot. To keep one for as long as you need it, pin it: see `quiesce snapshots pin --help`.
    """


@_row(QuiesceError, Status.NOT_FOUND)
def outside_recovery_window(*, repository: object, target: object, detail: object) -> None:
    """Repository {repository} cannot restore {target}: {detail}.

    To find the recovery window, see docs/guide/restore.md.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def later_changes_exist(*, time: object, snapshot_id: object) -> None:
    """Nothing was restored: the repository has changes after its newest snapshot, up to {time}.

    To restore them too, use `--at end` in place of `latest`. To leave them out, use the id of the snapshot:
    {snapshot_id}.
    """


@_row(QuiesceError, Status.RESOURCE_EXHAUSTED)
def too_many_changes(*, limit: object, snapshot_id: object) -> None:
    """The database has more than {limit} of changes between snapshot {snapshot_id} and this time. That is the
    coordinator's limit for queries.

    Give the address of the repository with `--repository`, or recover the database under another name.
    """


@_row(QuiesceError, Status.DATA_LOSS)
def changes_do_not_fit(*, snapshot_id: object, detail: object) -> None:
    """The archived changes do not fit snapshot {snapshot_id}: {detail}.

    Use a snapshot without changes, or an earlier time. Make a backup, so that later times have a new base, and report
    this as a bug.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE)
def snapshot_read_timeout(*, repository: object, seconds: object) -> None:
    """The coordinator could not read the snapshot from repository {repository} within {seconds:duration}.

    Try again. `quiesce status` shows whether the repository hangs.
    """


@_row(DamagedObject)
def archive_object_damaged(*, object: object, repository: object, detail: object) -> None:
    """Object {object} of the archive in repository {repository} is damaged: {detail}.

    Repair it from a copy of the repository. Without a copy, `quiesce status` shows which times can still be
    restored, and `quiesce snapshots accept-loss` ends the alarm.
    """


@_row(DamagedObject)
def archive_damaged(*, object: object, repository: object, detail: object, position: object, command: object) -> None:
    """Change file {object} in repository {repository} is damaged: {detail}.

    Use a copy of the repository, if there is one. Otherwise the last good position is {position}: `{command}`.
    """


@_row(QuiesceError, Status.ABORTED)
def archive_advanced(*, number: object, repository: object) -> None:
    """Another archiver has written change file {number} in repository {repository}.

    Continue after the last file.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def no_majority_agrees(*, subject: object) -> None:
    """No majority of the replicas agrees on {subject}, so one of them is probably damaged.

    Start the nodes that are down, so that they can outvote it. `quiesce status` names them.
    """


@_row(QuiesceError, Status.ABORTED)
def archiver_failed(*, detail: object) -> None:
    """The archiver has failed: {detail}. The coordinator starts another one.

    If this repeats, report it.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def archive_gap(*, repository: object, start: object, end: object, cause: object) -> None:
    """The archive in repository {repository} has a gap from {start} to {end}: {cause}.

    Choose a time before the gap, or after the first snapshot that follows it.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def no_archive(*, repository: object) -> None:
    """Repository {repository} has no archived changes of this cluster.

    Turn continuous backup on: see the option --continuous in `quiesce policies update --help`. Or name the repository
    of that policy with `--repository`.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE)
def archive_behind(*, repository: object, time: object, seconds: object) -> None:
    """The archive in repository {repository} ends at {time}, and has not got the later changes within
    {seconds:duration}.

    `quiesce status` shows why.
    """


@_row(QuiesceError, Status.NOT_FOUND)
def unknown_statement(*, repository: object, statement: object) -> None:
    """The archive of this cluster in repository {repository} has no statement {statement}.

    `quiesce history --help` shows how to find one.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def ambiguous_statement(*, statement: object, choices: object) -> None:
    """Several statements have the id {statement}, because clients can choose it: {choices}.

    For `undo`, add the database and the user. In place of `--before`, use `--at` with the position.
    """


@_row(UnknownDatabase)
def database_not_in_history(*, repository: object, database: object) -> None:
    """The archive in repository {repository} knows no database `{database}` at this time.

    Check the name, or choose another time.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE)
def history_timeout(*, seconds: object) -> None:
    """The search in the archive has not ended within {seconds:duration}.

    Narrow it with `--since` and `--until`, or read the repository directly with `--repository ADDRESS`.
    """


@_row(QuiesceError, Status.NOT_FOUND)
def changes_not_archived(*, repository: object, target: object, detail: object) -> None:
    """The archive in repository {repository} does not contain {target}: {detail}.

    `quiesce status` shows the recovery window.
    """


@_row(QuiesceError, Status.NOT_FOUND)
def unknown_repository(*, repository: object, known: object) -> None:
    """The coordinator has no repository named `{repository}`. It has: {known}.

    To add one, change `repositories` in the configuration of the coordinators. The address of a directory contains a
    slash, such as `./backups`.
    """


@_row(RepositoryUnusable)
def object_not_copied(*, object: object, repository: object, detail: object) -> None:
    """Object {object} could not be copied, because repository {repository} refuses it: {detail}.

    The snapshots that do not need this object are still copied.
    """


@_row(RepositoryUnusable)
def objects_not_deleted(*, repository: object, count: object, detail: object) -> None:
    """Some objects in repository {repository} could not be deleted ({count} in all). The first failure was: {detail}.

    The deletion has continued with the other objects. Remove the lock or correct the permissions, and try again.
    """


@_row(RepositoryUnusable)
def repository_key_required(*, repository: object, detail: object) -> None:
    """Repository {repository} is encrypted: {detail}.

    Set QUIESCE_KEY_FILE to a file that contains one of its keys, or to its recovery kit.
    """


@_row(RepositoryUnusable)
def repository_not_encrypted(*, repository: object, address: object) -> None:
    """Repository {repository} is not encrypted, but QUIESCE_KEY_FILE is set.

    If it was encrypted before, it has been replaced: do not trust its snapshots. To use it without encryption, set
    QUIESCE_PLAIN_REPOSITORIES={address} for each process that has a key.
    """


@_row(RepositoryUnusable)
def repository_changed(*, repository: object, expected: object, actual: object, address: object) -> None:
    """Repository {repository} has changed: it was {expected}, and is now {actual}.

    Find out who changed it. If the change is intended, an administrator runs `quiesce repository accept {address}`.
    """


@_row(RepositoryUnusable)
def copy_less_protected(*, repository: object, actual: object, expected: object, remedy: object) -> None:
    """Repository {repository} locks snapshots for {actual} days, but the source of the copy for {expected} days.

    Copy to a bucket with the same locks, or {remedy}.
    """


@_row(RepositoryUnusable)
def node_cannot_write(*, node_id: object, detail: object, repository: object) -> None:
    """Node {node_id} cannot write to the repository, but the coordinator can: {detail}.

    Give the node the same access to the repository as the coordinator.
    """


@_row(RepositoryUnusable)
def node_refuses_repository(*, node_id: object, detail: object, repository: object) -> None:
    """Node {node_id} refuses the repository, although the coordinator accepts it.

    Check that all nodes and coordinators have the same QUIESCE_KEY_FILE and QUIESCE_PLAIN_REPOSITORIES. The node
    reports: {detail}.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def snapshot_not_locked(
    *, snapshot_id: object, repository: object, object: object, until: object, promised: object
) -> None:
    """Snapshot {snapshot_id} in repository {repository} can be deleted too early: the lock of object {object} ends
    {until}, not {promised}.

    Make a backup, and check the locks of the new snapshot.
    """


@_row(QuiesceError, Status.NOT_FOUND)
def unknown_job(*, job_id: object) -> None:
    """There is no job `{job_id}`.

    `quiesce jobs` lists the latest jobs.
    """


@_row(CoordinatorNotLeader)
def leading_coordinator_unreachable(*, leader_address: object, detail: object) -> None:
    """This coordinator cannot forward the call to the leading coordinator at {leader_address}: {detail}.

    If the leader has failed, another coordinator takes over within about 10 seconds. If it is running, check its
    setting `advertise`, and the network between the coordinators. A job that has started continues, so repeat a
    request for a job with the same request id.
    """


@_row(QuiesceError, Status.DEADLINE_EXCEEDED)
def job_still_running(*, job_id: object, seconds: object) -> None:
    """Job `{job_id}` has not ended within {seconds:duration}, and continues.

    Wait for it again, or cancel it.
    """


@_row(QuiesceError, Status.ABORTED)
def backup_failed(*, step: object, detail: object) -> None:
    """The backup failed at the step {step}: {detail}.

    Correct the cause, and run the backup again.
    """


@_row(QuiesceError, Status.CANCELLED)
def backup_cancelled(*, job_id: object) -> None:
    """Backup {job_id} was cancelled.

    To start another one, run `quiesce backup`.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def no_checkpoint(*, node_id: object, epoch: object) -> None:
    """Node {node_id} has no checkpoint of epoch {epoch}. The node may have been restarted.

    Run the backup again.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def not_awaiting_restore(*, node_id: object, address: object) -> None:
    """Node {node_id} at {address} already holds data. A snapshot can be restored into new nodes only.

    If an earlier restore has loaded this node, it may have accepted writes since, so keep its data: `quiesce status`
    shows whether its cluster serves. For another restore, start other nodes with empty data directories.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def restore_running(*, node_id: object) -> None:
    """Node {node_id} is being restored by another command.

    Wait until that command has ended, or stop it and repeat this one.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE)
def restore_node_unreachable(*, address: object, detail: object) -> None:
    """The coordinator cannot reach the node at {address}: {detail}.

    Start the node or open its port, and repeat the restore.
    """


@_row(QuiesceError, Status.ABORTED, exit_code=ExitCode.UNAVAILABLE)
def restore_incomplete(*, state: object, detail: object, command: object) -> None:
    """The restore is incomplete. {state}. {detail}.

    Do not empty any node. Correct the cause, and finish the restore with the same command, or with `{command}`.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def restore_differs(*, state: object, command: object) -> None:
    """An earlier restore is incomplete, and had another recovery point or other options. {state}.

    All nodes of a cluster must start with the same data. Finish the earlier restore with `{command}`.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def node_not_prepared(*, node_id: object, cluster_id: object) -> None:
    """Node {node_id} has no data, and no record of an unfinished restore of cluster {cluster_id}. It may have been a
    member that has lost its disk, so it cannot take part under this id again.

    Start it with its original directory, or replace it: see docs/runbooks/node-lost.md.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def staging_shares_authority(*, node_id: object, cluster: object) -> None:
    """Node {node_id} trusts the certificate authority of cluster {cluster}, so each cluster would accept the
    certificates of the other.

    Give staging its own: `quiesce init` with --from-kit and --staging creates one.
    """


@_row(OutOfService)
def node_abstains(*, node_id: object) -> None:
    """Node {node_id} has diverged from the other replicas, so it cannot confirm their answers.

    Ask another node. See docs/runbooks/node-damaged.md.
    """


@_row(OutOfService)
def node_repairing(*, node_id: object, cause: object, step: object) -> None:
    """Node {node_id} is repairing its store, because {cause}. At the moment, {step}.

    Ask another node. See docs/runbooks/node-damaged.md.
    """


@_row(OutOfService, scope=Scope.COMMAND)
def awaiting_replacement(*, address: object, cause: object) -> None:
    """The node at {address} has stopped with {cause}, and waits for its replacement.

    Ask another node. To replace this one, see `quiesce nodes replace --help`, and docs/runbooks/node-lost.md.
    """


@_row(OutOfService, scope=Scope.COMMAND)
def awaiting_restore(*, node_id: object) -> None:
    """Node {node_id} is waiting for a snapshot to be restored. It cannot answer this request.

    Try again after the restore.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def cluster_awaits_restore() -> None:
    """The nodes have no data, and wait for a restore.

    Run `quiesce restore --at end`, or wait until the restore has ended: docs/runbooks/site-lost.md.
    """


@_row(QuiesceError, Status.ABORTED)
def snapshot_worker_failed(*, node_id: object, detail: object) -> None:
    """The snapshot worker on node {node_id} has failed: {detail}.

    Check its log, and run the backup again.
    """


@_row(QuiesceError, Status.ABORTED)
def restore_worker_failed(*, detail: object) -> None:
    """A worker process of the restore {detail}.

    Check the free memory, and repeat the restore with fewer workers.
    """


@_row(QuiesceError, Status.ALREADY_EXISTS)
def snapshot_exists(*, snapshot_id: object, repository: object) -> None:
    """Snapshot `{snapshot_id}` already exists in repository {repository}. Snapshots are never overwritten.

    Make a new backup, which gets a new id.
    """


@_row(QuiesceError, Status.ALREADY_EXISTS)
def node_id_taken(*, node_id: object, detail: object) -> None:
    """Node id {node_id} cannot be used: {detail}. Node ids are never reused.

    Give the new node another id.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def membership_change_refused(*, detail: object, match_index: object = None, last_index: object = None) -> None:
    """The members were not changed: {detail}.

    See docs/guide/membership.md for the steps and their conditions.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION, retryable=True)
def membership_changing() -> None:
    """Another change of the members is in progress.

    Try again in a moment.
    """


# --- files in OrientDB's format


@_row(QuiesceError, Status.INVALID_ARGUMENT)
def malformed_export(*, file: object, detail: object, byte: object, section: object, record: object = None) -> None:
    """{file} is not a valid OrientDB export: {detail}, at byte {byte} in section {section}.

    Repeat the export.
    """


@_row(QuiesceError, Status.INVALID_ARGUMENT)
def truncated_export(*, file: object, byte: object, section: object, record: object) -> None:
    """{file} ends too early, at byte {byte} in section {section}{record}.

    Copy the file again from its source.
    """


@_row(QuiesceError, Status.ALREADY_EXISTS)
def file_exists(*, file: object) -> None:
    """{file} already exists.

    Choose another name, or pass --overwrite.
    """


@_row(QuiesceError, Status.DATA_LOSS)
def damaged_snapshot_file(*, file: object, detail: object) -> None:
    """Snapshot file {file} is damaged: {detail}.

    Copy it again, or save the snapshot again.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def snapshot_file_locked(*, file: object, detail: object) -> None:
    """Snapshot file {file} is encrypted, and {detail}.

    Pass --passphrase-file, or set QUIESCE_PASSPHRASE_FILE, with a file that contains the passphrase with which it was
    saved.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def passphrase_required() -> None:
    """The repository is encrypted, so the file needs a passphrase of its own.

    Pass --passphrase-file, or set QUIESCE_PASSPHRASE_FILE. To write the records without encryption, pass --plain.
    """


@_row(QuiesceError, Status.INVALID_ARGUMENT)
def orient_db_backup_file(*, file: object) -> None:
    """{file} looks like a zip archive, such as OrientDB's BACKUP DATABASE writes. Only OrientDB can read it.

    Convert it in OrientDB's console, which needs no server for that: `CONNECT ENV embedded:/tmp/convert root root`,
    `CREATE DATABASE old plocal users (admin identified by 'admin' role admin)`, `OPEN old admin admin`, `RESTORE
    DATABASE {file}`, `OPEN old USER PASSWORD` with a user of the backup, and `EXPORT DATABASE old.json.gz`. Then run
    `quiesce import old.json.gz --database old`.
    """


@_row(DuplicateKey)
def duplicate_key_in_export(
    *, file: object, key: object, index: object, rid: object, other: object, byte: object, count: object
) -> None:
    """{file} cannot be imported: two records have key {key} in the unique index `{index}`, {rid} and {other} (at byte
    {byte}). Keys with two records: {count}. Nothing was imported.

    The option --dry-run lists them. With --on-error=skip, the import skips the later record.
    """


@_row(InvalidDocument)
def unfit_record_in_export(*, file: object, rid: object, byte: object, detail: object, count: object) -> None:
    """{file} cannot be imported: record {rid} at byte {byte} is not valid: {detail}. Invalid records: {count}. Nothing
    was imported.

    The option --dry-run lists them. With --on-error=skip, the import skips them.
    """


@_row(QuiesceError, Status.INTERNAL)
def import_incomplete(*, cluster: object, database: object, actual: object, expected: object) -> None:
    """Record cluster `{cluster}` of database `{database}` has {actual} records after the import, not {expected}. The
    database was not published.

    Import again, and report this as a bug.
    """


@_row(QuiesceError, Status.ABORTED)
def import_left_behind(*, database: object, detail: object, cleanup: object) -> None:
    """The import into `{database}` failed: {detail}. Its partial data could not be removed: {cleanup}. Clients cannot
    see this data.

    Import again with --discard-unfinished to remove it.
    """


@_row(QuiesceError, Status.ALREADY_EXISTS)
def unfinished_import(*, database: object) -> None:
    """An import into `{database}` is running, or was interrupted.

    If no import is running, import again with --discard-unfinished: it removes the partial data. Clients cannot see
    this data.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def database_not_empty(*, database: object) -> None:
    """Database `{database}` holds records, and an import replaces only an empty database.

    Use -merge=true to add to the records, or import into a new database.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def merge_conflict(*, file: object, database: object, detail: object) -> None:
    """{file} cannot be merged into database `{database}`, because their definitions differ: {detail}. Nothing was
    imported.

    Make the definitions equal, or import into a new database.
    """


@_row(QuiesceError, Status.RESOURCE_EXHAUSTED, exit_code=ExitCode.UNAVAILABLE)
def spool_full(*, detail: object) -> None:
    """The coordinator cannot accept another file now: {detail}.

    Try again when other imports and exports have ended.
    """


@_row(QuiesceError, Status.INTERNAL)
def import_export_failed(*, detail: object) -> None:
    """The import or export failed at the coordinator: {detail}.

    Check its log, and try again.
    """


@_row(NotApplied, Status.INVALID_ARGUMENT, exit_code=ExitCode.LIMIT)
def request_too_large(*, method: object, limit: object, unit: object) -> None:
    """The request to {method} is too large: the limit is {limit} {unit}.

    Send less in one request.
    """


# --- a node's own disk and start


@_row(QuiesceError, Status.UNAVAILABLE, scope=Scope.NODE)
def address_in_use(*, address: object, detail: object) -> None:
    """Cannot listen on {address}: {detail}.

    Check whether another process uses the port.
    """


@_row(QuiesceError, Status.DATA_LOSS, scope=Scope.NODE)
def damaged_log(*, file: object, byte: object, detail: object) -> None:
    """The Raft log is damaged in {file} at byte {byte}: {detail}. The data of this node cannot be trusted.

    Replace the node: see `quiesce nodes replace --help`, and docs/runbooks/node-lost.md.
    In a container, see docs/guide/kubernetes.md#a-volume-is-lost instead.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, scope=Scope.NODE)
def directory_in_use(*, path: object, lock: object) -> None:
    """{path} is in use by another process, which holds the lock {lock}.

    Stop that process first.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.INVALID, scope=Scope.NODE)
def directory_not_empty(*, path: object) -> None:
    """{path} is not empty. Nothing was written.

    Choose a new directory.
    """


@_row(QuiesceError, Status.PERMISSION_DENIED, scope=Scope.NODE)
def wrong_certificate(*, node_id: object, name: object) -> None:
    """Node {node_id} has the certificate of `{name}`.

    Issue its own: `quiesce certs issue node-{node_id}`.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, scope=Scope.NODE)
def wrong_node(*, actual: object, address: object, expected: object) -> None:
    """Node {actual} answers at {address}, not node {expected}.

    Compare `members` in the configurations of the nodes.
    """


@_row(QuiesceError, Status.UNAVAILABLE, scope=Scope.NODE)
def peers_unreachable(*, members: object, seconds: object) -> None:
    """The cluster has no leader: no majority of {members} was reached within {seconds:duration}.

    Start the other nodes, or check their addresses.
    """


@_row(NotApplied, Status.UNAVAILABLE, scope=Scope.NODE, retryable=True)
def store_closed() -> None:
    """The store of this node was closed or replaced during the read.

    Try again, or ask another node.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE)
def node_removed(*, node_id: object, cluster_id: object) -> None:
    """Node {node_id} was removed from cluster {cluster_id}.

    To use the machine again, add a node with a new id and an empty data directory: see `quiesce nodes add --help`.
    In a container, see docs/guide/kubernetes.md#a-volume-is-lost instead.
    """


@_row(NotApplied, Status.RESOURCE_EXHAUSTED, scope=Scope.NODE, retryable=True)
def disk_full(*, node_id: object, path: object, free: object, reserve: object, retry_ms: object = None) -> None:
    """Node {node_id} accepts no writes: the disk of {path} has {free} left, and {reserve} must stay free.

    Drop a database, or enlarge the disk. The node accepts writes again when there is enough free space.
    """


@_row(DiskFailed, Status.RESOURCE_EXHAUSTED)
def no_space_on_device(*, operation: object, path: object, detail: object) -> None:
    """{operation} on {path} failed: {detail}. The node stops. At its next start, it removes its ballast file and its
    checkpoints. If that is too little, it waits until there is enough free space.

    Free some space, or enlarge the disk.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, scope=Scope.NODE)
def cluster_alive(*, cluster_id: object, node_id: object, address: object, leader_id: object) -> None:
    """Cluster {cluster_id} is running: node {node_id} at {address} has a leader, node {leader_id}. Salvage is not
    needed.

    Start this node again, or replace it: see docs/runbooks/node-lost.md.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE)
def directory_lost(*, path: object, node_id: object, witness: object, cluster_id: object) -> None:
    """{path} has no data of node {node_id}, but node {witness} reports that this node was a member of cluster
    {cluster_id}. Without its data, the node cannot take part under this id again.

    Start it with its original directory, or replace it: `quiesce nodes replace {node_id}`
    (docs/runbooks/node-lost.md). In a container, see docs/guide/kubernetes.md#a-volume-is-lost instead.
    """


@_row(QuiesceError, Status.DATA_LOSS, scope=Scope.NODE)
def log_rolled_back(*, node_id: object, last: object, leader_id: object, acknowledged: object) -> None:
    """The log of node {node_id} ends at entry {last}, but node {leader_id} reports that this node acknowledged entry
    {acknowledged}. The data directory was reset to an earlier state, or the disk lost synced data. The node cannot take
    part any more.

    Replace it: `quiesce nodes replace {node_id}` (docs/runbooks/node-lost.md).
    In a container, see docs/guide/kubernetes.md#a-volume-is-lost instead.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def engine_cluster(*, cluster: object, name: object, database: object) -> None:
    """Record cluster {cluster} (`{name}`) of database `{database}` is reserved for OrientDB's engine: exports and
    imports skip its records. Nothing was written.

    Use another record cluster, for example `default`.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE)
def upgrade_required(*, node_id: object, index: object, detail: object) -> None:
    """Node {node_id} cannot apply entry {index} of the log, which a newer version of Quiesce wrote: {detail}. Nothing
    of the entry was applied.

    Upgrade Quiesce on this node and start it again.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE)
def data_directory_too_old(*, path: object) -> None:
    """An older version of Quiesce wrote the data directory {path}, and this version cannot open it. Nothing was
    changed.

    Move the data through a snapshot: start the cluster with the older version, stop its clients, and run `quiesce
    backup`. Then run `quiesce restore latest --data restored` with this version, and give it the address of the
    repository with --repository. For nodes on several machines, see docs/guide/upgrades.md.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE)
def node_below_level(*, supported: object, level: object, version: object) -> None:
    """This version of Quiesce supports levels up to {supported}, and the cluster has level {level}. Nothing was
    changed.

    Install version {version} or a newer one on this node, and start it again.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def level_too_low(*, level: object, needed: object) -> None:
    """The cluster has level {level}, and this request needs level {needed}. Nothing was changed.

    The level rises when all nodes run a version that supports it, unless it is held: see `quiesce nodes level`.
    """


# --- policies of the coordinator


@_row(QuiesceError, Status.NOT_FOUND)
def unknown_policy(*, policy: object) -> None:
    """There is no policy `{policy}`.

    `quiesce policies` lists all policies.
    """


@_row(QuiesceError, Status.ALREADY_EXISTS)
def policy_exists(*, policy: object) -> None:
    """Policy `{policy}` already exists.

    To change it, see `quiesce policies update --help`.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def continuous_policy_exists(*, policy: object) -> None:
    """Policy `{policy}` already has continuous backup, and a cluster has only one such policy.

    To keep the changes in a second repository, give that policy --copy-to. To turn it off: `quiesce policies update
    {policy} --no-continuous`.
    """


# --- retention


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def snapshot_pinned(*, snapshot_id: object, repository: object, reason: object) -> None:
    """Snapshot `{snapshot_id}` in repository {repository} is pinned: {reason}.

    If it is no longer needed, run `quiesce snapshots unpin {snapshot_id} --repository {repository:shell}`, which needs
    the right `purge`. The pin of a restore or a check ends with it.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def last_snapshot(*, snapshot_id: object, owner: object, left: object, wanted: object) -> None:
    """Snapshot `{snapshot_id}` cannot be deleted: {owner} would have {left} complete snapshots of the same databases in
    this repository, and must keep {wanted}.

    To delete it anyway, add `--force`, which needs the right `purge`.
    """


@_row(QuiesceError, Status.ABORTED)
def snapshot_object_gone(*, snapshot_id: object, object: object, repository: object) -> None:
    """Snapshot `{snapshot_id}` was not published: its object {object} was removed from repository {repository} during
    the backup.

    Run the backup again. It uploads the missing objects.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.LIMIT)
def snapshot_too_large(*, object: object, size: object, limit: object) -> None:
    """The snapshot is too large: its {object} has {size} bytes, and the limit is {limit}.

    Back up each database separately.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.LIMIT)
def too_many_pages(*, pages: object, limit: object) -> None:
    """The databases have {pages} pages, and a snapshot can have {limit}. Nothing was uploaded.

    Back up each database separately, or move some databases to another cluster.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def snapshot_unreadable(*, object: object, detail: object) -> None:
    """The snapshot was not published, because a restore would refuse its {object}: {detail}.

    Report this as a bug. If it is about one database, back up the others with --database.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def index_not_restored(*, index: object, database: object, detail: object, option: object) -> None:
    """Index `{index}` of database `{database}` cannot be restored: {detail}. Nothing was restored.

    Add `{option}` to restore all records without this index.
    """


@_row(DamagedStore)
def database_not_restored(*, databases: object, detail: object, option: object) -> None:
    """The restored store differs from the snapshot in database {databases}: {detail}. Nothing was restored.

    Restore another snapshot, or add `{option}` to restore the other databases.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def database_incomplete(*, snapshot_id: object, database: object) -> None:
    """Snapshot {snapshot_id} has only a part of database `{database}`, which was being imported.

    Choose a later snapshot.
    """


@_row(DatabaseExists)
def recovery_target_exists(*, database: object) -> None:
    """Database `{database}` already exists. Nothing was changed.

    Add `--as NAME` to recover the database beside it, or `--replace`, which keeps the present one under another name.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def upload_gone() -> None:
    """The coordinator no longer has the uploaded file: it has waited too long, or another coordinator has taken over.

    Run the command again.
    """


@_row(QuiesceError, Status.RESOURCE_EXHAUSTED)
def recovery_too_large(*, limit: object) -> None:
    """The recovery needs more than {limit}.

    Recover less at a time, or restore the snapshot into a new cluster.
    """


@_row(NotApplied, Status.DATA_LOSS)
def recovered_database_differs(*, detail: object) -> None:
    """The recovered database differs from the snapshot: {detail}. Nothing was changed.

    Run the recovery again. If this error returns, choose another snapshot.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def recovery_refused(*, detail: object) -> None:
    """The recovery cannot run now: {detail}. Nothing was changed.

    Try again later.
    """


@_row(QuiesceError, Status.CANCELLED)
def recovery_cancelled(*, job_id: object) -> None:
    """Recovery {job_id} was cancelled. Nothing was changed.

    To start again, repeat the command.
    """


@_row(QuiesceError, Status.ABORTED)
def recovery_interrupted(*, detail: object) -> None:
    """The recovery was interrupted: {detail}. Nothing was changed.

    Run it again.
    """


@_row(QuiesceError, Status.ABORTED, exit_code=ExitCode.UNKNOWN_OUTCOME)
def recovery_unfinished(*, job_id: object, detail: object) -> None:
    """Recovery {job_id} did not finish: {detail}. It may have written some or all of its records.

    To do the rest, run it again with the same snapshot or statements, which `quiesce jobs show {job_id}` names.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, retryable=True)
def snapshot_being_removed(*, snapshot_id: object, repository: object, by: object) -> None:
    """Snapshot `{snapshot_id}` in repository {repository} is being deleted by {by}.

    Choose another snapshot, or try again in a moment: if the deletion is abandoned, the snapshot stays.
    """


# --- standby


@_row(NotApplied, Status.FAILED_PRECONDITION)
def read_only_cluster(*, role: object) -> None:
    """This cluster is {role}, so it accepts no changes and makes no backups.

    Use the context or the addresses of the primary. To change the roles, see `quiesce standby --help`.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def standby_stopped(*, detail: object) -> None:
    """The standby cannot follow: {detail}.

    Make a backup of the primary, and create the standby again: docs/guide/standby.md.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE)
def standby_outdated() -> None:
    """The archive has a change that a newer version of Quiesce wrote. It was not applied.

    Upgrade the nodes and the coordinators of the standby.
    """


@_row(QuiesceError, Status.ABORTED)
def follower_failed(*, detail: object) -> None:
    """The archive follower has failed: {detail}. The coordinator starts another one.

    If this repeats, check the repository.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def switchover_not_ready(*, detail: object) -> None:
    """The cluster still accepts writes, because a standby may not be able to take over. {detail}.

    Correct the cause, and repeat the command, perhaps with a longer `--wait`. To stop the writes anyway, use `--force`.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def promotion_unfinished() -> None:
    """The promotion of this standby was interrupted after it had replaced its primary, so no cluster accepts writes.

    Repeat the promotion with the same token.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def standby_obsolete(*, detail: object) -> None:
    """This standby is obsolete: {detail}. Promoting it could leave two clusters that accept writes.

    Use the other cluster, or restore its backup if it is lost too. If it is only a trial, or to give up its writes,
    promote this standby with `--force --allow-obsolete`.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def standby_not_ready(*, detail: object) -> None:
    """The standby was not promoted, because it has not caught up: {detail}.

    Repeat the command. To give up what the standby may lack, use `--force --without-catch-up`. In a planned
    switchover, you can also cancel the demotion of the primary.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def role_change_refused(*, detail: object) -> None:
    """The role of the cluster was not changed: {detail}.

    See docs/guide/standby.md.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def standby_was_promoted(*, cluster_id: object) -> None:
    """Cluster {cluster_id} has taken over from the primary, so this cluster must not accept writes.

    Use that cluster, and repeat its promotion if that was interrupted. If it is stopped for good, use --force;
    a standby also needs --allow-obsolete.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def promotion_not_trusted(*, marker: object, repository: object) -> None:
    """The marker {marker} in repository {repository} is not signed under the certificate authority of this cluster.

    Check whether a standby was promoted.
    """


# --- verification of replicas


@_row(QuiesceError, Status.DATA_LOSS)
def replica_diverged(*, node_id: object, detail: object) -> None:
    """Node {node_id} had different data from the other replicas at the same log position: {detail}. Its snapshot was
    rejected.

    docs/runbooks/node-damaged.md explains how the node is repaired.
    """


@_row(QuiesceError, Status.DATA_LOSS)
def checksum_mismatch(*, node_id: object, detail: object, path: object) -> None:
    """Node {node_id} has read all its records, and they do not match its checksums: {detail}. It gives no snapshot.

    To find the cause, stop the node and run `quiesce nodes check {path:shell}` on its machine. See
    docs/how-backups-work.md.
    """


@_row(QuiesceError, Status.DATA_LOSS, exit_code=ExitCode.ATTENTION)
def nodes_diverged(*, snapshot_id: object, nodes: object) -> None:
    """Snapshot {snapshot_id} is complete and published, but node {nodes} had different data from the majority at its
    log position, or a damaged store.

    `quiesce status` shows whether the node is repairing itself. See docs/runbooks/node-damaged.md.
    """


# --- restore drills


@_row(QuiesceError, Status.DATA_LOSS)
def drill_failed(*, drill_id: object, snapshot_id: object, repository: object, step: object, detail: object) -> None:
    """Restore drill {drill_id} of snapshot {snapshot_id} in {repository} failed at the step {step}: {detail}.

    See docs/guide/backups.md.
    """


@_row(QuiesceError, Status.RESOURCE_EXHAUSTED)
def no_space_for_drill(*, snapshot_id: object, needed: object, path: object, free: object) -> None:
    """Not enough free space for a restore drill of snapshot {snapshot_id}: it needs {needed} in {path}, and {free} are
    free. Nothing was restored.

    Free some space, or set another `drill_directory` in the coordinator's configuration.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def drill_running(*, drill_id: object, snapshot_id: object) -> None:
    """Restore drill {drill_id} of snapshot {snapshot_id} is running. Only one restore drill can run at a time.

    `quiesce drills list` shows it.
    """


# --- probes


@_row(QuiesceError, Status.UNAVAILABLE, exit_code=ExitCode.REFUSED, retryable=True)
def not_serving(*, service: object, address: object, detail: object) -> None:
    """The health check of {service} at {address} failed: the status is `{detail}`.

    `quiesce status` shows why.
    """


# --- coordinators


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def several_clusters(*, repository: object, clusters: object) -> None:
    """Repository {repository} holds snapshots of several lineages.

    Choose {clusters}.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def lineage_conflict(
    *, cluster_name: object, repository: object, snapshot_id: object, detail: object, option: object
) -> None:
    """Cluster {cluster_name} does not store snapshots in {repository}, because snapshot {snapshot_id} there {detail}.

    To get that data back, restore it: `quiesce restore {snapshot_id} {option} --data restored`. To continue with the
    present data, accept the loss: `quiesce snapshots accept-loss {option}`.
    """


@_row(InvalidRequest)
def invalid_option(*, option: object, detail: object) -> None:
    """`{option}` is not a valid option of an import or export: {detail}.

    Correct the option, or leave it out.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def extra_missing(*, what: object, package: object, detail: object, extra: object) -> None:
    """{what} needs the Python package {package}, which cannot be imported: {detail}.

    Install quiesce-server with its extra `{extra}`, or run `pip install {package}` in the same environment.
    """


# --- comparing exports


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.DIFFERENT)
def exports_differ(*, left: object, right: object, count: object) -> None:
    """{left} and {right} are different. Differences: {count}.

    Review the differences in the output.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION, exit_code=ExitCode.DIFFERENT)
def databases_differ(*, database: object, count: object) -> None:
    """The two states of database `{database}` are different. Differences: {count}.

    The options --records and --fields list them.
    """


# --- statements


@_row(NotApplied, Status.RESOURCE_EXHAUSTED)
def statement_too_large(*, limit: object, unit: object, purpose: object, remedy: object) -> None:
    """The statement needs too much memory: the limit is {limit} {unit} for {purpose}.

    To stay below it, {remedy}.
    """


@_row(NotApplied, Status.INVALID_ARGUMENT)
def invalid_transaction(*, detail: object) -> None:
    """Wrong use of a transaction or a script: {detail}.

    See docs/sql.md.
    """


@_row(QuiesceError, Status.FAILED_PRECONDITION)
def no_database_chosen() -> None:
    """No database is selected.

    Select one with USE name. LIST DATABASES shows all databases.
    """


@_row(NotApplied, Status.FAILED_PRECONDITION)
def server_distribution_missing() -> None:
    """MATCHES needs the distribution quiesce-server, and only the client is installed.

    Install the wheel of quiesce-server into this environment, or use LIKE.
    """


@_row(NotApplied, Status.INVALID_ARGUMENT)
def wrong_parameters(*, detail: object) -> None:
    """The parameters do not fit the statement: {detail}.

    See docs/guide/client.md.
    """


@_row(QuiesceError, Status.DATA_LOSS)
def check_failed(*, database: object, problems: object) -> None:
    """Database `{database}` is not consistent. Problems: {problems}.

    Correct the listed records, or recover them from a snapshot.
    """


@_row(NotApplied, Status.ABORTED)
def position_taken(*, cluster: object, actual: object, expected: object) -> None:
    """The next record in record cluster {cluster} gets position {actual}, not {expected}, because other clients write
    to it too.

    Read the definition of the database again, then try again.
    """


@_row(QuiesceError, Status.INVALID_ARGUMENT)
def unreadable_script(*, path: object, detail: object) -> None:
    """{path} cannot be read: {detail}.

    Give a readable file in UTF-8.
    """
