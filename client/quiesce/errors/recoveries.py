"""Errors about reading snapshots, recovering records from them, and undoing statements."""

from collections.abc import Container

from quiesce.errors.base import ExitCode, QuiesceError, Status
from quiesce.errors.common import DatabaseExists, NotApplied, UnknownDatabase


class DatabaseNotInSnapshot(UnknownDatabase):
    """The snapshot does not contain the database."""

    template = (
        "There is no database `{database}` in snapshot {snapshot_id}. Run `quiesce snapshots list --readable` to see "
        "the databases in each snapshot. If the database was dropped, choose an older snapshot."
    )


class DatabaseNotAtPoint(UnknownDatabase):
    template = (
        "There was no database `{database}` at log position {position}. If it was dropped, choose an earlier time, or "
        "use `--before` with the id of the statement that dropped it."
    )


class NotInSnapshot(NotApplied, status=Status.NOT_FOUND):
    """The snapshot does not contain the requested part of the database."""

    template = (
        "The snapshot of database `{database}` contains no {item}. Nothing was changed. Choose another snapshot. To "
        "browse a snapshot, start the console with `--snapshot`."
    )


class PartOfOtherDatabase(NotApplied, status=Status.FAILED_PRECONDITION):
    """A partial recovery is impossible, because its record ids could now belong to other records."""

    template = (
        "Cannot recover individual classes or records into database `{database}`, because the record ids in the backup "
        "may now refer to different records: {detail}. Nothing was changed. Recover the whole database under a new "
        'name with `target_database="NAME"`, omitting `classes=` and `records=`. Then copy the records that you need.'
    )


def _build_latest_template(fields: Container[str]) -> str:
    """Return the message of LatestLosesWrites, with the suggestions that its fields allow."""
    # Only the command line knows which options have selected the cluster.
    connection = "{connection}" if "connection" in fields else ""

    def suggest_recovery(source: str) -> str:
        # A selection can exceed the size limit of an error, so the client adds `options` from the request.
        if "options" in fields:
            return f"run `quiesce recover {source} {{options}}{connection}`"
        return f"repeat the recovery with `{source}` in place of `latest`"

    refusal = (
        "`latest` means snapshot {snapshot_id} of {time}, and recovering from it would lose later writes: {detail}. "
        "Nothing was changed."
    )
    without_writes = f"To recover the snapshot without the later writes, {suggest_recovery('{snapshot}')}."
    if "undo" in fields:
        with_writes = f"To revert {{state}}, run `quiesce undo {{undo}}{connection}`."
    elif "later" in fields:
        with_writes = f"To recover {{state}}, {suggest_recovery('{later}')}."
    else:
        return f"{refusal} No recovery point is known to contain those writes. {without_writes}"
    history = f"quiesce history --database {{database:shell}}{connection}"
    return f"{refusal} {with_writes} {without_writes} If another statement was the mistake, find it with `{history}`."


class LatestLosesWrites(NotApplied, status=Status.FAILED_PRECONDITION):
    """A recovery from `latest` would lose writes that continuous backup has. The field `statement` is a suggestion."""

    template = _build_latest_template(["later"])

    def _choose_template(self) -> str:
        return _build_latest_template(self.fields)


class RecordsConflict(NotApplied, status=Status.ABORTED):
    """The records to recover conflict with the current data."""

    template = (
        "The recovery conflicts with the current data in {records}. The first conflict is at {rid}: {detail}. Nothing "
        'was changed. Use `dry_run=True` to list the conflicts, `on_conflict="skip"` to recover everything else, or '
        '`on_conflict="overwrite"` to also replace modified records with their backed-up versions.'
    )


class UndoConflict(NotApplied, status=Status.ABORTED):
    """The undo conflicts with later changes. The subclasses stand for conflicts with other causes or remedies."""

    template = (
        "The undo conflicts with later changes in {records}. The first conflict is at {rid}: {detail}. Nothing was "
        "changed. Use `dry_run=True` to list the conflicts, and undo the later statements first. Alternatively, use "
        '`on_conflict="skip"` to revert everything else, or `on_conflict="overwrite"` to also overwrite the newer '
        "values."
    )


class UndoWriteRejected(UndoConflict):
    """The old state of a record cannot be written, because it violates a constraint or exceeds a limit."""

    template = (
        "The undo cannot restore the old state of {rid}: {detail}. There are conflicts in {records}. Nothing was "
        'changed. Use `dry_run=True` to list the conflicts, or `on_conflict="skip"` to revert everything else.'
    )


class UndoSchemaConflict(UndoConflict):
    """The undo conflicts with later changes to the schema, or with later records that the old schema cannot hold."""

    template = (
        "The undo cannot {change}, because {detail}. Conflicts in the schema: {count}. Nothing was changed. Use "
        "`dry_run=True` to list the conflicts, and undo the later statements or correct their records first. "
        'Alternatively, use `on_conflict="skip"` to keep these parts as they are, a class with its current records, '
        "and revert everything else."
    )


class UndoBreaksGraph(UndoSchemaConflict):
    """The undo would move the records of a class into or out of the graph, which could leave dangling edges."""

    template = (
        "The undo cannot {change}, because {detail}. That could leave dangling edges, so ALTER CLASS refuses it too. "
        'Conflicts in the schema: {count}. Nothing was changed. Use `on_conflict="skip"` to keep the class as it is '
        "and revert everything else. To get the old class back, recover the whole database: see "
        "`quiesce recover --help`."
    )


class SchemaChangeNotUndone(NotApplied, status=Status.FAILED_PRECONDITION):
    """The statement imported data, or created, renamed or dropped the database."""

    template = (
        "Cannot undo statement {statement} in database `{database}`, because {reason}. Nothing was changed. {remedy}."
    )


class DefinitionOutdated(NotApplied, status=Status.ABORTED):
    """A schema change would have discarded later work. SQL and the undo then plan the change again."""

    template = "Database `{database}` is not in the expected state: {detail}. Nothing was changed. Try again."


class ClassClosedForUndo(NotApplied, status=Status.UNAVAILABLE, retryable=True):
    """An undo has closed the class to other writers. The client retries until its timeout expires."""

    template = (
        "Class `{class_name}` of database `{database}` is closed to writes until undo {job_id} has restored it. "
        "Nothing was changed. Try again later. If the undo has stopped, `quiesce status` shows how to finish or "
        "abandon it."
    )


class EarlierUndoUnfinished(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Database `{database}` has an unfinished undo of other statements, {job_id}. Nothing was changed. Finish or "
        "abandon that undo first. `quiesce status` shows how."
    )


class NoUnfinishedUndo(NotApplied, status=Status.NOT_FOUND):
    template = "Database `{database}` has no unfinished undo. Nothing was changed."


class UndoRunning(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Undo {job_id} is still running in database `{database}`. Nothing was changed. Wait for it, or first cancel it "
        "with `quiesce jobs cancel {job_id}`."
    )


class ChangesSinceNotArchived(NotApplied, status=Status.FAILED_PRECONDITION):
    """An undo needs every change after the restore point or snapshot, and the archive does not contain them all."""

    template = (
        "Cannot undo the changes since `{name}`, because {detail}. Nothing was changed. To go back to that state "
        "anyway, and lose all later writes, run `quiesce recover {name:shell} --database {database} --replace`."
    )


class UndoInSelection(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Cannot undo this time range, because it includes an earlier undo: statement {statement}, which reverted "
        "{undone}. Reverting that undo would reapply the original changes. Nothing was changed. To leave that undo in "
        "place, set `since=` to a time after it. If it was interrupted, finish it by setting `since=` to a time before "
        "the original statements. If you do want to revert it, specify its statement id."
    )


class PromotionNotArchived(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Cannot undo safely: writes made since this cluster was promoted have not been archived yet, so the undo could "
        "overwrite them. Resume continuous backup (`quiesce status` shows how), then retry the undo."
    )


class StatementRunning(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Statement {statement} is still running, so an undo would revert only part of it. Nothing was changed. Wait "
        "for the statement to finish or stop the client that is running it, then retry the undo."
    )


class StatementUnfinished(StatementRunning):
    """The statement's latest write announced another one, so the statement has either failed or stalled."""

    template = (
        "Statement {statement} has not finished. If it is only stalled, it would keep writing after the undo. Nothing "
        "was changed. If it has ended, or you have stopped its client, retry the undo with `force=True`."
    )


class RepeatedRecoveryUnsafe(NotApplied, status=Status.FAILED_PRECONDITION):
    """Finishing an interrupted recovery could revert what clients have changed since it began."""

    template = (
        "Finishing the interrupted recovery could revert what clients have changed since it began, because {detail}. "
        "Nothing was changed. Use `force=True` to finish it anyway, together with `dry_run=True` to list its changes."
    )


class DatabaseReplacedSince(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Cannot undo statement {statement}, because database `{database}` was dropped or replaced afterwards. Nothing "
        "was changed. To recover the database as it was before the statement, run `quiesce recover --before "
        "{statement} --database {database} --as recovered`."
    )


class RecoveryContended(NotApplied, status=Status.ABORTED):
    template = (
        "Cannot complete the recovery, because other clients keep changing the records: {detail}. Pause those clients "
        "and run the command again."
    )


class IndexNotInSnapshot(NotApplied, status=Status.FAILED_PRECONDITION):
    """An index cannot be queried in a snapshot."""

    template = (
        "Index `{index}` cannot be queried in a snapshot, because snapshots do not store index entries. Query the "
        "class with a WHERE clause instead."
    )


class SnapshotReadOnly(NotApplied, status=Status.FAILED_PRECONDITION):
    """A statement tried to change a snapshot."""

    template = (
        "Cannot modify database `{database}`, because it was opened from a read-only snapshot. Run the statement on "
        "the live cluster instead."
    )


class RecoveryTargetExists(DatabaseExists):
    """The database that the recovery would create already exists."""

    template = (
        'Database `{database}` already exists. Nothing was changed. Use `target_database="NAME"` to recover under a '
        "different name, or `replace=True` to replace the existing database, which is renamed, not deleted."
    )


class UploadGone(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "The uploaded file is no longer available, because the upload expired or another coordinator took over. Run "
        "the command again."
    )


class RecoveryTooLarge(QuiesceError, status=Status.RESOURCE_EXHAUSTED):
    template = (
        "The recovery exceeded the limit of {limit}. Recover less data at a time, or restore the snapshot into a new "
        "cluster."
    )


class RecoveredDatabaseDiffers(NotApplied, status=Status.DATA_LOSS):
    template = (
        "The recovered database differs from the snapshot: {detail}. Nothing was changed. Run the recovery again. If "
        "the error persists, choose another snapshot."
    )


class RecoveryRefused(NotApplied, status=Status.FAILED_PRECONDITION):
    """The recovery cannot run now."""

    template = "The recovery cannot run now: {detail}. Nothing was changed. Try again later."


class RecoveryCancelled(QuiesceError, status=Status.CANCELLED):
    """The recovery was cancelled before it changed anything."""

    template = "Recovery {job_id} was cancelled. Nothing was changed. To restart it, run the command again."


class RecoveryInterrupted(QuiesceError, status=Status.ABORTED):
    """The recovery was interrupted before it changed anything."""

    template = "The recovery was interrupted: {detail}. Nothing was changed. Run it again."


class RecoveryUnfinished(QuiesceError, status=Status.ABORTED, exit_code=ExitCode.UNKNOWN_OUTCOME):
    """The recovery did not finish, and may have written some or all of its records."""

    template = (
        "Recovery {job_id} did not finish: {detail}. It may have written some or all of its records. To finish the "
        "recovery, run it again with the same snapshot. To finish an undo, select the same statements again. If "
        "it has changed the schema, `quiesce status` shows how to finish or abandon it. You can look up the "
        "request with `quiesce jobs show {job_id}`."
    )
