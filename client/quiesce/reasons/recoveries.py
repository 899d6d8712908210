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
from quiesce.reasons.declaration import define_error


@define_error(
    DatabaseNotInSnapshot,
    message="There is no database `{database}` in snapshot {snapshot_id}.",
    remedy="Run `quiesce snapshots list --readable` to see the databases in each snapshot. If the database was "
    "dropped, choose an older snapshot.",
)
def database_not_in_snapshot(*, database: object, snapshot_id: object) -> None: ...


@define_error(
    UnknownDatabase,
    message="There was no database `{database}` at log position {position}.",
    remedy="If it was dropped, choose an earlier time, or use `--before` with the id of the statement that dropped it.",
)
def database_not_at_point(*, database: object, position: object) -> None: ...


@define_error(
    NotInSnapshot,
    Status.NOT_FOUND,
    message="The snapshot of database `{database}` contains no {item}. Nothing was changed.",
    remedy="Choose another snapshot. To browse a snapshot, start the console with `--snapshot`.",
)
def not_in_snapshot(*, database: object, item: object) -> None: ...


@define_error(
    PartOfOtherDatabase,
    Status.FAILED_PRECONDITION,
    message="Cannot recover individual classes or records into database `{database}`, because the record ids in the "
    "backup may now refer to different records: {detail}. Nothing was changed.",
    remedy="Recover the whole database under a new name with `--as NAME`, omitting `--class` and `--record`. Then copy "
    "the records that you need.",
)
def part_of_other_database(*, database: object, detail: object) -> None: ...


@define_error(
    RecordsConflict,
    Status.ABORTED,
    message="The recovery conflicts with the current data in {records}. The first conflict is at {rid}: "
    "{detail}. Nothing was changed.",
    remedy="Use `--dry-run` to list the conflicts, `--on-conflict skip` to recover everything else, or `--on-conflict "
    "overwrite` to also replace modified records with their backed-up versions.",
)
def records_conflict(*, records: object, rid: object, detail: object) -> None: ...


@define_error(
    UndoConflict,
    Status.ABORTED,
    message="The undo conflicts with later changes in {records}. The first conflict is at {rid}: "
    "{detail}. Nothing was changed.",
    remedy="Use `--dry-run` to list the conflicts, and undo the later statements first. Alternatively, use "
    "`--on-conflict skip` to revert everything else, or `--on-conflict overwrite` to also overwrite the newer values.",
)
def undo_conflict(*, records: object, rid: object, detail: object) -> None: ...


@define_error(
    SchemaChangeNotUndone,
    Status.FAILED_PRECONDITION,
    message="Cannot undo statement {statement}, because it changed the schema of database `{database}`. Only changes "
    "to records can be undone. Nothing was changed.",
    remedy="{remedy}.",
)
def schema_change_not_undone(*, statement: object, database: object, remedy: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Cannot undo this time range, because it includes an earlier undo: statement {statement}, which reverted "
    "{undone}. Reverting that undo would reapply the original changes. Nothing was changed.",
    remedy="To leave that undo in place, set `--since` to a time after it. If it was interrupted, finish it by "
    "setting `--since` to a time before the original statements. If you do want to revert it, specify its "
    "statement id.",
)
def undo_in_selection(*, statement: object, undone: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Cannot undo safely: writes made since this cluster was promoted have not been archived yet, so the undo "
    "could overwrite them.",
    remedy="Resume continuous backup (`quiesce status` shows how), then retry the undo.",
)
def promotion_not_archived() -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Statement {statement} is still running, so an undo would revert only part of it. Nothing was changed.",
    remedy="Wait for the statement to finish or stop the client that is running it, then retry the undo.",
)
def statement_running(*, statement: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Cannot undo statement {statement}, because database `{database}` was dropped or replaced afterwards. "
    "Nothing was changed.",
    remedy="To recover the database as it was before the statement, run `quiesce recover --before {statement} "
    "--database {database} --as recovered`.",
)
def database_replaced_since(*, database: object, statement: object) -> None: ...


@define_error(
    NotApplied,
    Status.ABORTED,
    message="Cannot complete the recovery, because other clients keep changing the records: {detail}.",
    remedy="Pause those clients and run the command again.",
)
def recovery_contended(*, detail: object) -> None: ...


@define_error(
    IndexNotInSnapshot,
    Status.FAILED_PRECONDITION,
    message="Index `{index}` cannot be queried in a snapshot, because snapshots do not store index entries.",
    remedy="Query the class with a WHERE clause instead.",
)
def index_not_in_snapshot(*, index: object) -> None: ...


@define_error(
    SnapshotReadOnly,
    Status.FAILED_PRECONDITION,
    message="Cannot modify database `{database}`, because it was opened from a read-only snapshot.",
    remedy="Run the statement on the live cluster instead.",
)
def snapshot_read_only(*, database: object) -> None: ...


@define_error(
    RecoveryTargetExists,
    message="Database `{database}` already exists. Nothing was changed.",
    remedy="Use `--as NAME` to recover under a different name, or `--replace` to replace the existing database, which "
    "is renamed, not deleted.",
)
def recovery_target_exists(*, database: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The uploaded file is no longer available, because the upload expired or another coordinator took over.",
    remedy="Run the command again.",
)
def upload_gone() -> None: ...


@define_error(
    QuiesceError,
    Status.RESOURCE_EXHAUSTED,
    message="The recovery exceeded the limit of {limit}.",
    remedy="Recover less data at a time, or restore the snapshot into a new cluster.",
)
def recovery_too_large(*, limit: object) -> None: ...


@define_error(
    NotApplied,
    Status.DATA_LOSS,
    message="The recovered database differs from the snapshot: {detail}. Nothing was changed.",
    remedy="Run the recovery again. If the error persists, choose another snapshot.",
)
def recovered_database_differs(*, detail: object) -> None: ...


@define_error(
    RecoveryRefused,
    Status.FAILED_PRECONDITION,
    message="The recovery cannot run now: {detail}. Nothing was changed.",
    remedy="Try again later.",
)
def recovery_refused(*, detail: object) -> None: ...


@define_error(
    RecoveryCancelled,
    Status.CANCELLED,
    message="Recovery {job_id} was cancelled. Nothing was changed.",
    remedy="To restart it, run the command again.",
)
def recovery_cancelled(*, job_id: object) -> None: ...


@define_error(
    RecoveryInterrupted,
    Status.ABORTED,
    message="The recovery was interrupted: {detail}. Nothing was changed.",
    remedy="Run it again.",
)
def recovery_interrupted(*, detail: object) -> None: ...


@define_error(
    RecoveryUnfinished,
    Status.ABORTED,
    exit_code=ExitCode.UNKNOWN_OUTCOME,
    message="Recovery {job_id} did not finish: {detail}. It may have written some or all of its records.",
    remedy="To finish the recovery, run it again with the same snapshot. To finish an undo, use the same statement "
    "ids. You can look these up with `quiesce jobs show {job_id}`.",
)
def recovery_unfinished(*, job_id: object, detail: object) -> None: ...
