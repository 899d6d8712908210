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
from quiesce.reasons.declaration import row


@row(
    NotApplied,
    Status.INTERNAL,
    message="The request has met an error in Quiesce itself ({detail}). Nothing of it was applied. The logs of the "
    "nodes have the details.",
    remedy="Report this as a bug.",
)
def unexpected_fault(*, detail: object) -> None: ...


@row(
    DatabaseReplaced,
    Status.ABORTED,
    message="Database `{database}` was replaced by another one of this name after it was read.",
    remedy="Run the statement, script or transaction again. In the console, first select the database again with USE.",
)
def database_replaced(*, database: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Database `{database}` is being imported. It can be used when the import has finished.",
    remedy="Wait for the import, then try again.",
)
def database_importing(*, database: object) -> None: ...


@row(
    UnknownRecordCluster,
    Status.NOT_FOUND,
    message="There is no record cluster {cluster} in database `{database}`.",
    remedy="In the console, LIST CLUSTERS shows them.",
)
def unknown_record_cluster(*, cluster: object, database: object) -> None: ...


@row(
    UnknownIndex,
    Status.NOT_FOUND,
    message="There is no index `{index}` in database `{database}`.",
    remedy="In the console, LIST INDEXES shows them.",
)
def unknown_index(*, index: object, database: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Index `{index}` cannot be queried: {detail}.",
    remedy="Query its class with WHERE until the index is built.",
)
def index_not_built(*, index: object, detail: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Index `{index}` of type {type} cannot be queried: only its definition is stored.",
    remedy="Query its class with WHERE.",
)
def index_not_maintained(*, index: object, type: object) -> None: ...


@row(
    AtomicWriteContended,
    Status.ABORTED,
    message="Other clients keep changing the records, so one atomic write cannot succeed: {detail}. Nothing was "
    "changed.",
    remedy="Add `--allow-steps`: each step keeps the edges with their ends, but clients see the states between the "
    "steps.",
)
def atomic_write_contended(*, detail: object) -> None: ...


@row(
    RecordTooLarge,
    Status.INVALID_ARGUMENT,
    exit_code=ExitCode.LIMIT,
    message="The record has {size} bytes, and the limit is {limit} bytes.",
    remedy="Split the record, or store large content outside the database.",
)
def record_too_large(*, size: object, limit: object) -> None: ...


@row(
    BatchTooLarge,
    message="Continuous backup cannot archive this change: it has {size} {unit}, and the limit is {limit}.",
    remedy="Split the batch. If one record causes this, index fewer items, or drop some DICTIONARY indexes of its "
    "class.",
)
def change_too_large(*, size: object, unit: object, limit: object) -> None: ...


@row(
    NotApplied,
    Status.INVALID_ARGUMENT,
    message="`{database}` is not a valid database name.",
    remedy="Use letters, digits, `$`, `_` and `-`. `system` is reserved.",
)
def invalid_database_name(*, database: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Database `{database}` is not being imported. Only an import can choose the positions and versions of "
    "records.",
    remedy="`quiesce databases` shows its state.",
)
def database_not_importing(*, database: object) -> None: ...


@row(
    ReadTooLarge,
    message="Reading {count} ids or keys takes more than {seconds} s of processor time.",
    remedy="Ask for fewer at once, or scan.",
)
def read_too_costly(*, count: object, seconds: object) -> None: ...


@row(
    QuiesceError,
    Status.RESOURCE_EXHAUSTED,
    message="The response is larger than {limit} bytes, the limit of this request.",
    remedy="Request less at once, or allow more: set `max_response_bytes` in the request, and the same limit in your "
    "gRPC client (in Go grpc.MaxCallRecvMsgSize, in Java maxInboundMessageSize).",
)
def max_response_bytes_exceeded(*, limit: object) -> None: ...


@row(
    NotApplied,
    Status.ABORTED,
    retryable=True,
    message="The scan or query was closed because the client read nothing for {seconds:duration}.",
    remedy="Start it again. A scan can continue after the last record that you received.",
)
def scan_stalled(*, seconds: object) -> None: ...


@row(
    NotApplied,
    Status.ABORTED,
    message="View {view} of database `{database}` is not open on this node. A view ends with its call `OpenView`, "
    "whose error has the reason.",
    remedy="Open a new view, and read everything again.",
)
def view_closed(*, view: object, database: object) -> None: ...


@row(
    ChangeLogOff,
    Status.FAILED_PRECONDITION,
    message="The change log is off.",
    remedy="A policy with continuous backup turns it on: see the option --continuous in `quiesce policies create "
    "--help`.",
)
def change_log_off() -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.LIMIT,
    message="The definition of database `{database}` is too large: there would be {size} {unit}, and the limit is "
    "{limit}.",
    remedy="Drop record clusters, classes, indexes or databases that are not needed.",
)
def definition_too_large(*, database: object, size: object, unit: object, limit: object) -> None: ...
