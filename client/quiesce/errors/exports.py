"""Errors about importing, exporting and comparing OrientDB's files."""

from quiesce.errors.base import ExitCode, QuiesceError, Status
from quiesce.errors.common import DuplicateKey, InvalidDocument, NotApplied


class MalformedExport(QuiesceError, status=Status.INVALID_ARGUMENT):
    template = (
        "{file} is not a valid OrientDB export: {detail}, at byte {byte} in section {section}. Export the database "
        "again."
    )


class NotAnExport(QuiesceError, status=Status.INVALID_ARGUMENT):
    template = (
        "{file} is not an OrientDB export, because it starts with {start} instead of an opening brace. Only the JSON "
        "files that EXPORT DATABASE writes can be imported. To load CSV or other data, write a program with the Python "
        "client. To load a snapshot file, see `quiesce recover --help`."
    )


class UnknownExportVersion(QuiesceError, status=Status.INVALID_ARGUMENT):
    template = (
        "{file} has export format version {version}, but Quiesce knows only versions {oldest} to {newest}, and might "
        "misread the file. Export the database with OrientDB 3.2. To import the file anyway, pass "
        "`allow_unknown_version=True`, and check the result."
    )


class TimeZoneRequired(QuiesceError, status=Status.INVALID_ARGUMENT):
    """The DATE values of an export are not midnight in UTC, so without its time zone they could shift by a day."""

    template = (
        "{file} contains DATE values that are not midnight in UTC ({count} in total, such as {example}). Among the "
        "offsets from UTC, {offsets}. Nothing was imported. Specify the time zone of the OrientDB database, such as "
        '`time_zone="Europe/Rome"`. If it did use UTC, specify UTC. In the console and over HTTP, the option is '
        "named timeZone."
    )


class RestrictedRecords(QuiesceError, status=Status.INVALID_ARGUMENT):
    """An export contains records that OrientDB shows only to certain users, which Quiesce does not enforce."""

    template = (
        "{file} contains {records} that OrientDB shows only to certain users (ORestricted), in {classes}. In Quiesce, "
        "every user of the database could read them, and every writer could change them. Nothing was imported. To "
        "accept this, pass `allow_restricted=True`, or else exclude these classes. In the console and over HTTP, the "
        "option is named allowRestricted."
    )


class TruncatedExport(QuiesceError, status=Status.INVALID_ARGUMENT):
    template = (
        "{file} is truncated: unexpected end of file at byte {byte} in section {section}{record}. Copy the file again "
        "from its source."
    )


class FileExists(QuiesceError, status=Status.ALREADY_EXISTS):
    template = "{file} already exists. Choose another name, or pass `--overwrite`."


class DamagedSnapshotFile(QuiesceError, status=Status.DATA_LOSS):
    template = (
        "Snapshot file {file} is damaged: {detail}. Copy the file again from its source, or create a new one: see "
        "`quiesce snapshots save --help`."
    )


class SnapshotFileLocked(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Snapshot file {file} is encrypted, and {detail}. Put the snapshot's passphrase in a file, and specify that "
        "file with `--passphrase-file` or QUIESCE_PASSPHRASE_FILE."
    )


class PassphraseRequired(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "A passphrase is required for the output file, because the data comes from an encrypted repository. Pass "
        "`--passphrase-file`, or set QUIESCE_PASSPHRASE_FILE. To write the records without encryption, pass `--plain`."
    )


class OrientDbBackupFile(QuiesceError, status=Status.INVALID_ARGUMENT):
    template = (
        "{file} looks like a zip archive created by OrientDB's BACKUP DATABASE command. Only OrientDB can read this "
        "format. To convert it, run these commands in the OrientDB console (no server is needed): `CONNECT ENV "
        "embedded:/tmp/convert root root`, `CREATE DATABASE old plocal users (admin identified by 'admin' role "
        "admin)`, `OPEN old admin admin`, `RESTORE DATABASE {file}`, `OPEN old USER PASSWORD` (with an account from "
        "the backup), and `EXPORT DATABASE old.json.gz`. Then run `quiesce import old.json.gz --database old`."
    )


class DuplicateKeyInExport(DuplicateKey):
    template = (
        "{file} cannot be imported: records {rid} and {other} (at byte {byte}) have the same key {key} in unique index "
        "`{index}`. Duplicate keys: {count}. Nothing was imported. Use `dry_run=True` to list the duplicates, or "
        '`on_error="skip"` to keep only the first record for each key.'
    )


class UnfitRecordInExport(InvalidDocument):
    template = (
        "{file} cannot be imported: record {rid} at byte {byte} is not valid: {detail}. Invalid records: {count}. "
        'Nothing was imported. Use `dry_run=True` to list the invalid records, or `on_error="skip"` to skip them.'
    )


class ImportIncomplete(QuiesceError, status=Status.INTERNAL):
    template = (
        "Import verification failed: record cluster `{cluster}` of database `{database}` contains {actual} records, "
        "but {expected} were expected. The database was not brought online. Run the import again, and report this as a "
        "bug."
    )


class ImportLeftBehind(QuiesceError, status=Status.ABORTED):
    template = (
        "The import into `{database}` failed: {detail}. The partially imported data is not visible to clients, but "
        "could not be removed: {cleanup}. To remove it, run the import again with `discard_unfinished=True`."
    )


class UnfinishedImport(QuiesceError, status=Status.ALREADY_EXISTS):
    template = (
        "Another import into `{database}` is still running or was interrupted. If it was interrupted, retry with "
        "`discard_unfinished=True` to remove the partially imported data, which is not visible to clients."
    )


class DatabaseNotEmpty(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Cannot import into database `{database}`, because it already contains records. Import into a new database, or "
        "add to the existing records with `merge=True` (console: `-merge=true`)."
    )


class MergeConflict(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "{file} cannot be merged into database `{database}`, because their schemas conflict: {detail}. Nothing was "
        "imported. Change the database schema to match the file, or import into a new database."
    )


class SpoolFull(QuiesceError, status=Status.RESOURCE_EXHAUSTED, exit_code=ExitCode.UNAVAILABLE):
    """The coordinator has no capacity for another import or export file."""

    template = (
        "The coordinator cannot accept another file now: {detail}. Try again after other imports and exports have "
        "finished."
    )


class ImportExportFailed(QuiesceError, status=Status.INTERNAL):
    template = "The import or export failed on the coordinator: {detail}. Check the coordinator's log and try again."


class RequestTooLarge(NotApplied, status=Status.INVALID_ARGUMENT, exit_code=ExitCode.LIMIT):
    template = "The request to {method} is too large: the limit is {limit} {unit}. Split it into smaller requests."


class ExportsDiffer(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.DIFFERENT):
    template = "{left} and {right} are different (differences found: {count}). See the output for details."


class DatabasesDiffer(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.DIFFERENT):
    template = (
        "The compared versions of database `{database}` are different (differences found: {count}). Use `--records` or "
        "`--fields` to list them."
    )
