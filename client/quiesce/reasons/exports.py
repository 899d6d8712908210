"""Errors about importing, exporting and comparing OrientDB's files."""

from quiesce.errors import DuplicateKey, ExitCode, InvalidDocument, NotApplied, QuiesceError, SpoolFull, Status
from quiesce.reasons.declaration import define_error


@define_error(
    QuiesceError,
    Status.INVALID_ARGUMENT,
    message="{file} is not a valid OrientDB export: {detail}, at byte {byte} in section {section}.",
    remedy="Export the database again.",
)
def malformed_export(*, file: object, detail: object, byte: object, section: object, record: object = None) -> None: ...


@define_error(
    QuiesceError,
    Status.INVALID_ARGUMENT,
    message="{file} is not an OrientDB export, because it starts with {start} instead of an opening brace.",
    remedy="Only the JSON files that EXPORT DATABASE writes can be imported. To load CSV or other data, write a "
    "program with the Python client. To load a snapshot file, see `quiesce recover --help`.",
)
def not_an_export(*, file: object, start: object) -> None: ...


@define_error(
    QuiesceError,
    Status.INVALID_ARGUMENT,
    message="{file} is truncated: unexpected end of file at byte {byte} in section {section}{record}.",
    remedy="Copy the file again from its source.",
)
def truncated_export(*, file: object, byte: object, section: object, record: object) -> None: ...


@define_error(
    QuiesceError,
    Status.ALREADY_EXISTS,
    message="{file} already exists.",
    remedy="Choose another name, or pass `--overwrite`.",
)
def file_exists(*, file: object) -> None: ...


@define_error(
    QuiesceError,
    Status.DATA_LOSS,
    message="Snapshot file {file} is damaged: {detail}.",
    remedy="Copy the file again from its source, or create a new one: see `quiesce snapshots save --help`.",
)
def damaged_snapshot_file(*, file: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Snapshot file {file} is encrypted, and {detail}.",
    remedy="Put the snapshot's passphrase in a file, and specify that file with `--passphrase-file` or "
    "QUIESCE_PASSPHRASE_FILE.",
)
def snapshot_file_locked(*, file: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="A passphrase is required for the output file, because the data comes from an encrypted repository.",
    remedy="Pass `--passphrase-file`, or set QUIESCE_PASSPHRASE_FILE. To write the records without encryption, pass "
    "`--plain`.",
)
def passphrase_required() -> None: ...


@define_error(
    QuiesceError,
    Status.INVALID_ARGUMENT,
    message="{file} looks like a zip archive created by OrientDB's BACKUP DATABASE command. Only OrientDB can read "
    "this format.",
    remedy="To convert it, run these commands in the OrientDB console (no server is needed): `CONNECT ENV "
    "embedded:/tmp/convert root root`, `CREATE DATABASE old plocal users (admin identified by 'admin' role admin)`, "
    "`OPEN old admin admin`, `RESTORE DATABASE {file}`, `OPEN old USER PASSWORD` (with an account from the backup), "
    "and `EXPORT DATABASE old.json.gz`. Then run `quiesce import old.json.gz --database old`.",
)
def orient_db_backup_file(*, file: object) -> None: ...


@define_error(
    DuplicateKey,
    message="{file} cannot be imported: records {rid} and {other} (at byte {byte}) have the same key {key} in unique "
    "index `{index}`. Duplicate keys: {count}. Nothing was imported.",
    remedy="Use `--dry-run` to list the duplicates, or `--on-error=skip` to keep only the first record for each key.",
)
def duplicate_key_in_export(
    *, file: object, key: object, index: object, rid: object, other: object, byte: object, count: object
) -> None: ...


@define_error(
    InvalidDocument,
    message="{file} cannot be imported: record {rid} at byte {byte} is not valid: {detail}. Invalid records: {count}. "
    "Nothing was imported.",
    remedy="Use `--dry-run` to list the invalid records, or `--on-error=skip` to skip them.",
)
def unfit_record_in_export(*, file: object, rid: object, byte: object, detail: object, count: object) -> None: ...


@define_error(
    QuiesceError,
    Status.INTERNAL,
    message="Import verification failed: record cluster `{cluster}` of database `{database}` contains {actual} "
    "records, but {expected} were expected. The database was not brought online.",
    remedy="Run the import again, and report this as a bug.",
)
def import_incomplete(*, cluster: object, database: object, actual: object, expected: object) -> None: ...


@define_error(
    QuiesceError,
    Status.ABORTED,
    message="The import into `{database}` failed: {detail}. The partially imported data is not visible to clients, but "
    "could not be removed: {cleanup}.",
    remedy="To remove it, run the import again with `--discard-unfinished`.",
)
def import_left_behind(*, database: object, detail: object, cleanup: object) -> None: ...


@define_error(
    QuiesceError,
    Status.ALREADY_EXISTS,
    message="Another import into `{database}` is still running or was interrupted.",
    remedy="If it was interrupted, retry with `--discard-unfinished` to remove the partially imported data, which is "
    "not visible to clients.",
)
def unfinished_import(*, database: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Cannot import into database `{database}`, because it already contains records.",
    remedy="Import into a new database, or add to the existing records with `--merge` (console: `-merge=true`).",
)
def database_not_empty(*, database: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="{file} cannot be merged into database `{database}`, because their schemas conflict: {detail}. Nothing was "
    "imported.",
    remedy="Change the database schema to match the file, or import into a new database.",
)
def merge_conflict(*, file: object, database: object, detail: object) -> None: ...


@define_error(
    SpoolFull,
    Status.RESOURCE_EXHAUSTED,
    exit_code=ExitCode.UNAVAILABLE,
    message="The coordinator cannot accept another file now: {detail}.",
    remedy="Try again after other imports and exports have finished.",
)
def spool_full(*, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.INTERNAL,
    message="The import or export failed on the coordinator: {detail}.",
    remedy="Check the coordinator's log and try again.",
)
def import_export_failed(*, detail: object) -> None: ...


@define_error(
    NotApplied,
    Status.INVALID_ARGUMENT,
    exit_code=ExitCode.LIMIT,
    message="The request to {method} is too large: the limit is {limit} {unit}.",
    remedy="Split it into smaller requests.",
)
def request_too_large(*, method: object, limit: object, unit: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.DIFFERENT,
    message="{left} and {right} are different (differences found: {count}).",
    remedy="See the output for details.",
)
def exports_differ(*, left: object, right: object, count: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.DIFFERENT,
    message="The compared versions of database `{database}` are different (differences found: {count}).",
    remedy="Use `--records` or `--fields` to list them.",
)
def databases_differ(*, database: object, count: object) -> None: ...
