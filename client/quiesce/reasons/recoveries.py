"""Errors about reading snapshots, recovering records from them, and undoing statements."""

from quiesce.errors import (
    DatabaseNotInSnapshot,
    ExitCode,
    IndexNotInSnapshot,
    NotApplied,
    NotInSnapshot,
    PartOfOtherDatabase,
    QuiesceError,
    RecordsConflict,
    RecoveryCancelled,
    RecoveryInterrupted,
    RecoveryRefused,
    RecoveryTargetExists,
    RecoveryUnfinished,
    SchemaChangeNotUndone,
    SnapshotReadOnly,
    Status,
    UndoConflict,
    UnknownDatabase,
)
from quiesce.reasons.declaration import row


@row(
    DatabaseNotInSnapshot,
    message="There is no database `{database}` in snapshot {snapshot_id}.",
    remedy="`quiesce snapshots list --readable` lists the databases of each snapshot. If the database was dropped, "
    "choose an older one.",
)
def database_not_in_snapshot(*, database: object, snapshot_id: object) -> None: ...


@row(
    UnknownDatabase,
    message="There was no database `{database}` at log position {position}.",
    remedy="If it was dropped, choose an earlier time, or use `--before` with the statement that has dropped it.",
)
def database_not_at_point(*, database: object, position: object) -> None: ...


@row(
    NotInSnapshot,
    Status.NOT_FOUND,
    message="Database `{database}` has no {item} in the snapshot. Nothing was changed.",
    remedy="Choose another snapshot, or look into this one: the console has the option `--snapshot`.",
)
def not_in_snapshot(*, database: object, item: object) -> None: ...


@row(
    PartOfOtherDatabase,
    Status.FAILED_PRECONDITION,
    message="A part of database `{database}` cannot be recovered, because its old record ids could name other "
    "records: {detail}. Nothing was changed.",
    remedy="Recover the whole database with `--as NAME`, without `--class` and `--record`. Then copy the records from "
    "there.",
)
def part_of_other_database(*, database: object, detail: object) -> None: ...


@row(
    RecordsConflict,
    Status.ABORTED,
    message="The recovery has conflicts in {records}, such as {rid}: {detail}. Nothing was changed.",
    remedy="`--dry-run` lists them. `--on-conflict skip` recovers the rest, and `--on-conflict overwrite` also "
    "replaces the records that differ.",
)
def records_conflict(*, records: object, rid: object, detail: object) -> None: ...


@row(
    UndoConflict,
    Status.ABORTED,
    message="The undo has conflicts in {records}, such as {rid}: {detail}. Nothing was changed.",
    remedy="`--dry-run` lists them. Undo the later statements, too. Or `--on-conflict skip` reverts the rest, and "
    "`--on-conflict overwrite` also replaces later values.",
)
def undo_conflict(*, records: object, rid: object, detail: object) -> None: ...


@row(
    SchemaChangeNotUndone,
    Status.FAILED_PRECONDITION,
    message="Statement {statement} has changed the schema of database `{database}`, and an undo changes only records. "
    "Nothing was changed.",
    remedy="{remedy}.",
)
def schema_change_not_undone(*, statement: object, database: object, remedy: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="The selected time contains statement {statement}, which is the undo of {undone}. Reverting it would "
    "bring the undone changes back. Nothing was changed.",
    remedy="To repeat or finish that undo, give an earlier `--since` that includes its statements. To undo only newer "
    "statements, give a later one. To revert the undo itself, give its id.",
)
def undo_in_selection(*, statement: object, undone: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="The writes since the promotion of this cluster are not archived yet, so an undo could overwrite them.",
    remedy="Resume the policy with continuous backup: `quiesce status` shows the command. Then repeat the undo.",
)
def promotion_not_archived() -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Statement {statement} still writes, so an undo would revert only a part of it. Nothing was changed.",
    remedy="Stop its client, or wait for its end. Then repeat the undo.",
)
def statement_running(*, statement: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Database `{database}` was dropped or replaced after statement {statement}. Nothing was changed.",
    remedy="To get it as it was before the statement: `quiesce recover --before {statement} --database {database} "
    "--as recovered`.",
)
def database_replaced_since(*, database: object, statement: object) -> None: ...


@row(
    NotApplied,
    Status.ABORTED,
    message="Other clients keep changing the records: {detail}.",
    remedy="Pause these clients, and run the command again.",
)
def recovery_contended(*, detail: object) -> None: ...


@row(
    IndexNotInSnapshot,
    Status.FAILED_PRECONDITION,
    message="Index `{index}` cannot be queried in a snapshot, which has only the definitions of indexes.",
    remedy="Query its class with WHERE.",
)
def index_not_in_snapshot(*, index: object) -> None: ...


@row(
    SnapshotReadOnly,
    Status.FAILED_PRECONDITION,
    message="Database `{database}` is open in a snapshot, and a snapshot cannot be changed.",
    remedy="Run the statement on the cluster.",
)
def snapshot_read_only(*, database: object) -> None: ...


@row(
    RecoveryTargetExists,
    message="Database `{database}` already exists. Nothing was changed.",
    remedy="Add `--as NAME` to recover the database beside it, or `--replace`, which keeps the present one under "
    "another name.",
)
def recovery_target_exists(*, database: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The coordinator no longer has the uploaded file: it has waited too long, or another coordinator has "
    "taken over.",
    remedy="Run the command again.",
)
def upload_gone() -> None: ...


@row(
    QuiesceError,
    Status.RESOURCE_EXHAUSTED,
    message="The recovery needs more than {limit}.",
    remedy="Recover less at a time, or restore the snapshot into a new cluster.",
)
def recovery_too_large(*, limit: object) -> None: ...


@row(
    NotApplied,
    Status.DATA_LOSS,
    message="The recovered database differs from the snapshot: {detail}. Nothing was changed.",
    remedy="Run the recovery again. If this error returns, choose another snapshot.",
)
def recovered_database_differs(*, detail: object) -> None: ...


@row(
    RecoveryRefused,
    Status.FAILED_PRECONDITION,
    message="The recovery cannot run now: {detail}. Nothing was changed.",
    remedy="Try again later.",
)
def recovery_refused(*, detail: object) -> None: ...


@row(
    RecoveryCancelled,
    Status.CANCELLED,
    message="Recovery {job_id} was cancelled. Nothing was changed.",
    remedy="To start again, repeat the command.",
)
def recovery_cancelled(*, job_id: object) -> None: ...


@row(
    RecoveryInterrupted,
    Status.ABORTED,
    message="The recovery was interrupted: {detail}. Nothing was changed.",
    remedy="Run it again.",
)
def recovery_interrupted(*, detail: object) -> None: ...


@row(
    RecoveryUnfinished,
    Status.ABORTED,
    exit_code=ExitCode.UNKNOWN_OUTCOME,
    message="Recovery {job_id} did not finish: {detail}. It may have written some or all of its records.",
    remedy="To do the rest, run it again with the same snapshot or statements, which `quiesce jobs show {job_id}` "
    "names.",
)
def recovery_unfinished(*, job_id: object, detail: object) -> None: ...
