"""Errors about databases, schemas and records."""

from quiesce.errors.base import ExitCode, QuiesceError, Status
from quiesce.errors.common import BatchTooLarge, NotApplied, ReadTooLarge


class UnexpectedFault(NotApplied, status=Status.INTERNAL):
    template = (
        "Internal error ({detail}). The request was not applied. Report this as a bug, and include the details from "
        "the node logs."
    )


class DatabaseReplaced(NotApplied, status=Status.ABORTED):
    """The database was replaced while it was in use."""

    template = (
        "Database `{database}` was replaced by another database of the same name while you were using it. Run the "
        "statement, script or transaction again. In the console, first select the database again with USE."
    )


class ValueRulesChanged(NotApplied, status=Status.FAILED_PRECONDITION):
    """A write was prepared for an outdated schema. The Python client then reads the schema, and sends it again."""

    template = (
        "The schema of database `{database}` has changed: its value rules now have the digest {digest}. Read the "
        "schema, and prepare the write again."
    )


class DatabaseImporting(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Database `{database}` is being imported, and is not available yet. Wait for the import to finish, then try "
        "again."
    )


class UnknownRecordCluster(NotApplied, status=Status.NOT_FOUND):
    """The database has no such record cluster."""

    template = (
        "There is no record cluster {cluster} in database `{database}`. Run LIST CLUSTERS in the console to see the "
        "record clusters."
    )


class UnknownIndex(NotApplied, status=Status.NOT_FOUND):
    """The database has no index with this name."""

    template = (
        "There is no index `{index}` in database `{database}`. Run LIST INDEXES in the console to see the indexes."
    )


class IndexNotBuilt(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Index `{index}` cannot be queried: {detail}. Until the index is built, query the class with a WHERE clause "
        "instead."
    )


class IndexNotMaintained(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Index `{index}` cannot be queried: Quiesce stores the definition of this {type} index, but does not build it. "
        "Query the class with a WHERE clause instead."
    )


class AtomicWriteContended(NotApplied, status=Status.ABORTED):
    """Concurrent writes keep a recovery from writing its records atomically."""

    template = (
        "Cannot write the records atomically, because other clients keep changing them: {detail}. Nothing was changed. "
        "Add `allow_steps=True` to write them in several transactions. Edges and vertices will stay consistent, but "
        "clients may see intermediate states."
    )


class RecordTooLarge(NotApplied, status=Status.INVALID_ARGUMENT, exit_code=ExitCode.LIMIT):
    """A record exceeds the size limit."""

    template = (
        "The record is too large: its size is {size} bytes, and the limit is {limit} bytes. Split the record, or store "
        "large content outside the database."
    )


class ChangeTooLarge(BatchTooLarge):
    template = (
        "The write is too large for continuous backup: it would add {size} {unit} to the change log, and the limit is "
        "{limit}. Split the batch. If a single record exceeds the limit, reduce the number of indexed values in it, or "
        "drop some DICTIONARY indexes on its class."
    )


class InvalidDatabaseName(NotApplied, status=Status.INVALID_ARGUMENT):
    template = (
        "`{database}` is not a valid database name. Use only letters, digits, `$`, `_` and `-`. The name `system` is "
        "reserved."
    )


class DatabaseNotImporting(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "This operation is only allowed during an import, and database `{database}` is not being imported. Run "
        "`quiesce databases` to check whether the import has already finished. To create records outside an import, "
        "let the database assign their positions and versions."
    )


class ReadTooCostly(ReadTooLarge):
    template = (
        "Reading {count} ids or keys exceeded the CPU time limit of {seconds} s. Request fewer at a time, or use a "
        "scan."
    )


class MaxResponseBytesExceeded(QuiesceError, status=Status.RESOURCE_EXHAUSTED):
    template = (
        "The response exceeds this request's size limit of {limit} bytes. Request less data, or raise both "
        "`max_response_bytes` in the request and the message size limit of your gRPC client (grpc.MaxCallRecvMsgSize "
        "in Go, maxInboundMessageSize in Java)."
    )


class ScanStalled(NotApplied, status=Status.ABORTED, retryable=True):
    template = (
        "The scan or query was closed because the client did not read any results for {seconds:duration}. Run it "
        "again. You can resume a scan after the last record that you received."
    )


class ViewClosed(NotApplied, status=Status.ABORTED):
    template = (
        "Read view {view} of database `{database}` is not open on this node. If the server closed the view, check the "
        "error from `OpenView` for the reason. Open a new view and repeat your reads. If `OpenView` is still running "
        "on another node, send the same `quiesce-routing-key` header with it and with its reads."
    )


class ViewMisrouted(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "A read of this query reached a node that does not have the query's view, because the proxy at {address} sends "
        "related calls to different nodes ({nodes}). Configure the proxy to hash on the `quiesce-routing-key` header: "
        "`hash $http_quiesce_routing_key consistent` in nginx, or `balance hdr(quiesce-routing-key)` in HAProxy."
    )


class ViewUnreachable(NotApplied, status=Status.ABORTED):
    template = (
        "The query lost its view, because {address} now leads to node {node_id}, and another node has the view. This "
        "happens when a node starts, stops or fails a health check. Run the query again."
    )


class ChangeLogOff(NotApplied, status=Status.FAILED_PRECONDITION):
    """A watch requires the change log, which is enabled only by a policy with continuous backup."""

    template = (
        "This operation requires the change log, which is disabled. To enable it, turn on continuous backup: see "
        "`--continuous` in `quiesce policies create --help`."
    )


class DefinitionTooLarge(NotApplied, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.LIMIT):
    template = (
        "Cannot create or alter database `{database}`: the change would result in {size} {unit}, and the limit is "
        "{limit}. Drop unused record clusters, classes, indexes or databases."
    )
