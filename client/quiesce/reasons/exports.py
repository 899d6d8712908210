"""Errors about importing, exporting and comparing OrientDB's files."""

from quiesce.errors import DuplicateKey, ExitCode, InvalidDocument, NotApplied, QuiesceError, SpoolFull, Status
from quiesce.reasons.declaration import row


@row(
    QuiesceError,
    Status.INVALID_ARGUMENT,
    message="{file} is not a valid OrientDB export: {detail}, at byte {byte} in section {section}.",
    remedy="Repeat the export.",
)
def malformed_export(*, file: object, detail: object, byte: object, section: object, record: object = None) -> None: ...


@row(
    QuiesceError,
    Status.INVALID_ARGUMENT,
    message="{file} ends too early, at byte {byte} in section {section}{record}.",
    remedy="Copy the file again from its source.",
)
def truncated_export(*, file: object, byte: object, section: object, record: object) -> None: ...


@row(
    QuiesceError,
    Status.ALREADY_EXISTS,
    message="{file} already exists.",
    remedy="Choose another name, or pass --overwrite.",
)
def file_exists(*, file: object) -> None: ...


@row(
    QuiesceError,
    Status.DATA_LOSS,
    message="Snapshot file {file} is damaged: {detail}.",
    remedy="Copy it again, or save the snapshot again.",
)
def damaged_snapshot_file(*, file: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Snapshot file {file} is encrypted, and {detail}.",
    remedy="Pass --passphrase-file, or set QUIESCE_PASSPHRASE_FILE, with a file that contains the passphrase with "
    "which it was saved.",
)
def snapshot_file_locked(*, file: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The repository is encrypted, so the file needs a passphrase of its own.",
    remedy="Pass --passphrase-file, or set QUIESCE_PASSPHRASE_FILE. To write the records without encryption, pass "
    "--plain.",
)
def passphrase_required() -> None: ...


@row(
    QuiesceError,
    Status.INVALID_ARGUMENT,
    message="{file} looks like a zip archive, such as OrientDB's BACKUP DATABASE writes. Only OrientDB can read it.",
    remedy="Convert it in OrientDB's console, which needs no server for that: `CONNECT ENV embedded:/tmp/convert root "
    "root`, `CREATE DATABASE old plocal users (admin identified by 'admin' role admin)`, `OPEN old admin "
    "admin`, `RESTORE DATABASE {file}`, `OPEN old USER PASSWORD` with a user of the backup, and `EXPORT "
    "DATABASE old.json.gz`. Then run `quiesce import old.json.gz --database old`.",
)
def orient_db_backup_file(*, file: object) -> None: ...


@row(
    DuplicateKey,
    message="{file} cannot be imported: two records have key {key} in the unique index `{index}`, {rid} and {other} "
    "(at byte {byte}). Keys with two records: {count}. Nothing was imported.",
    remedy="The option --dry-run lists them. With --on-error=skip, the import skips the later record.",
)
def duplicate_key_in_export(
    *, file: object, key: object, index: object, rid: object, other: object, byte: object, count: object
) -> None: ...


@row(
    InvalidDocument,
    message="{file} cannot be imported: record {rid} at byte {byte} is not valid: {detail}. Invalid records: {count}. "
    "Nothing was imported.",
    remedy="The option --dry-run lists them. With --on-error=skip, the import skips them.",
)
def unfit_record_in_export(*, file: object, rid: object, byte: object, detail: object, count: object) -> None: ...


@row(
    QuiesceError,
    Status.INTERNAL,
    message="Record cluster `{cluster}` of database `{database}` has {actual} records after the import, not "
    "{expected}. The database was not published.",
    remedy="Import again, and report this as a bug.",
)
def import_incomplete(*, cluster: object, database: object, actual: object, expected: object) -> None: ...


@row(
    QuiesceError,
    Status.ABORTED,
    message="The import into `{database}` failed: {detail}. Its partial data could not be removed: {cleanup}. Clients "
    "cannot see this data.",
    remedy="Import again with --discard-unfinished to remove it.",
)
def import_left_behind(*, database: object, detail: object, cleanup: object) -> None: ...


@row(
    QuiesceError,
    Status.ALREADY_EXISTS,
    message="An import into `{database}` is running, or was interrupted.",
    remedy="If no import is running, import again with --discard-unfinished: it removes the partial data. Clients "
    "cannot see this data.",
)
def unfinished_import(*, database: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Database `{database}` holds records, and an import replaces only an empty database.",
    remedy="Use -merge=true to add to the records, or import into a new database.",
)
def database_not_empty(*, database: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="{file} cannot be merged into database `{database}`, because their definitions differ: {detail}. Nothing "
    "was imported.",
    remedy="Make the definitions equal, or import into a new database.",
)
def merge_conflict(*, file: object, database: object, detail: object) -> None: ...


@row(
    SpoolFull,
    Status.RESOURCE_EXHAUSTED,
    exit_code=ExitCode.UNAVAILABLE,
    message="The coordinator cannot accept another file now: {detail}.",
    remedy="Try again when other imports and exports have ended.",
)
def spool_full(*, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.INTERNAL,
    message="The import or export failed at the coordinator: {detail}.",
    remedy="Check its log, and try again.",
)
def import_export_failed(*, detail: object) -> None: ...


@row(
    NotApplied,
    Status.INVALID_ARGUMENT,
    exit_code=ExitCode.LIMIT,
    message="The request to {method} is too large: the limit is {limit} {unit}.",
    remedy="Send less in one request.",
)
def request_too_large(*, method: object, limit: object, unit: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.DIFFERENT,
    message="{left} and {right} are different. Differences: {count}.",
    remedy="Review the differences in the output.",
)
def exports_differ(*, left: object, right: object, count: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.DIFFERENT,
    message="The two states of database `{database}` are different. Differences: {count}.",
    remedy="The options --records and --fields list them.",
)
def databases_differ(*, database: object, count: object) -> None: ...
