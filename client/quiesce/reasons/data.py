"""Errors about databases, schemas and records."""

from quiesce.errors import (
    AtomicWriteContended,
    BatchTooLarge,
    ChangeLogOff,
    DatabaseReplaced,
    ExitCode,
    NotApplied,
    QuiesceError,
    ReadTooLarge,
    RecordTooLarge,
    Status,
    UnknownIndex,
    UnknownRecordCluster,
)
from quiesce.reasons.declaration import define_error


@define_error(
    NotApplied,
    Status.INTERNAL,
    message="Internal error ({detail}). The request was not applied.",
    remedy="Report this as a bug, and include the details from the node logs.",
)
def unexpected_fault(*, detail: object) -> None: ...


@define_error(
    DatabaseReplaced,
    Status.ABORTED,
    message="Database `{database}` was replaced by another database of the same name while you were using it.",
    remedy="Run the statement, script or transaction again. In the console, first select the database again with USE.",
)
def database_replaced(*, database: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Database `{database}` is being imported, and is not available yet.",
    remedy="Wait for the import to finish, then try again.",
)
def database_importing(*, database: object) -> None: ...


@define_error(
    UnknownRecordCluster,
    Status.NOT_FOUND,
    message="There is no record cluster {cluster} in database `{database}`.",
    remedy="Run LIST CLUSTERS in the console to see the record clusters.",
)
def unknown_record_cluster(*, cluster: object, database: object) -> None: ...


@define_error(
    UnknownIndex,
    Status.NOT_FOUND,
    message="There is no index `{index}` in database `{database}`.",
    remedy="Run LIST INDEXES in the console to see the indexes.",
)
def unknown_index(*, index: object, database: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Index `{index}` cannot be queried: {detail}.",
    remedy="Until the index is built, query the class with a WHERE clause instead.",
)
def index_not_built(*, index: object, detail: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Index `{index}` cannot be queried: Quiesce stores the definition of this {type} index, but does not build "
    "it.",
    remedy="Query the class with a WHERE clause instead.",
)
def index_not_maintained(*, index: object, type: object) -> None: ...


@define_error(
    AtomicWriteContended,
    Status.ABORTED,
    message="Cannot write the records atomically, because other clients keep changing them: {detail}. Nothing was "
    "changed.",
    remedy="Add `--allow-steps` to write them in several transactions. Edges and vertices will stay consistent, but "
    "clients may see intermediate states.",
)
def atomic_write_contended(*, detail: object) -> None: ...


@define_error(
    RecordTooLarge,
    Status.INVALID_ARGUMENT,
    exit_code=ExitCode.LIMIT,
    message="The record is too large: its size is {size} bytes, and the limit is {limit} bytes.",
    remedy="Split the record, or store large content outside the database.",
)
def record_too_large(*, size: object, limit: object) -> None: ...


@define_error(
    BatchTooLarge,
    message="The write is too large for continuous backup: it would add {size} {unit} to the change log, and the "
    "limit is {limit}.",
    remedy="Split the batch. If a single record exceeds the limit, reduce the number of indexed values in it, or drop "
    "some DICTIONARY indexes on its class.",
)
def change_too_large(*, size: object, unit: object, limit: object) -> None: ...


@define_error(
    NotApplied,
    Status.INVALID_ARGUMENT,
    message="`{database}` is not a valid database name.",
    remedy="Use only letters, digits, `$`, `_` and `-`. The name `system` is reserved.",
)
def invalid_database_name(*, database: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="This operation is only allowed during an import, and database `{database}` is not being imported.",
    remedy="Run `quiesce databases` to check whether the import has already finished. To create records outside an "
    "import, let the database assign their positions and versions.",
)
def database_not_importing(*, database: object) -> None: ...


@define_error(
    ReadTooLarge,
    message="Reading {count} ids or keys exceeded the CPU time limit of {seconds} s.",
    remedy="Request fewer at a time, or use a scan.",
)
def read_too_costly(*, count: object, seconds: object) -> None: ...


@define_error(
    QuiesceError,
    Status.RESOURCE_EXHAUSTED,
    message="The response exceeds this request's size limit of {limit} bytes.",
    remedy="Request less data, or raise both `max_response_bytes` in the request and the message size limit of your "
    "gRPC client (grpc.MaxCallRecvMsgSize in Go, maxInboundMessageSize in Java).",
)
def max_response_bytes_exceeded(*, limit: object) -> None: ...


@define_error(
    NotApplied,
    Status.ABORTED,
    retryable=True,
    message="The scan or query was closed because the client did not read any results for {seconds:duration}.",
    remedy="Run it again. You can resume a scan after the last record that you received.",
)
def scan_stalled(*, seconds: object) -> None: ...


@define_error(
    NotApplied,
    Status.ABORTED,
    message="Read view {view} of database `{database}` is not open on this node. If the server closed the view, "
    "check the error from `OpenView` for the reason.",
    remedy="Open a new view and repeat your reads.",
)
def view_closed(*, view: object, database: object) -> None: ...


@define_error(
    ChangeLogOff,
    Status.FAILED_PRECONDITION,
    message="This operation requires the change log, which is disabled.",
    remedy="To enable it, turn on continuous backup: see `--continuous` in `quiesce policies create --help`.",
)
def change_log_off() -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.LIMIT,
    message="Cannot create or alter database `{database}`: the change would result in {size} {unit}, and the limit is "
    "{limit}.",
    remedy="Drop unused record clusters, classes, indexes or databases.",
)
def definition_too_large(*, database: object, size: object, unit: object, limit: object) -> None: ...
