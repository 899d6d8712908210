"""The paths /document and /batch: read, create, change and delete records.

/document changes a single record. It does this by SQL statements, so the rules of SQL apply: values get the types of
their properties, and a vertex keeps its edges when it is changed, and loses them when it is deleted.

/batch changes several records, and runs statements. The answer is the result of the last operation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, tzinfo
from http import HTTPStatus
from typing import Any

import msgspec
from starlette.responses import Response

from quiesce.client.sql.statements import ClientDatabase, StatementThread, execute_command
from quiesce.errors import InvalidRequest, StaleVersion, StatementNotSupported, UnknownClass, UnknownRecord
from quiesce.records import RID, Document, RawRecord
from quiesce.records.schema import Schema
from quiesce.records.temporary_ids import find_temporary_links
from quiesce.sql.database_access import DatabaseAccess
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.parsing.parser import Statement, parse_script, parse_statement
from quiesce.sql.rows import RecordRow
from quiesce.sql.scripts import ScriptStep, check_script, run_as_transaction, run_script
from quiesce.sql.syntax import (
    Begin,
    Commit,
    Delete,
    Field,
    Insert,
    Let,
    Literal,
    RecordTarget,
    ReplaceContent,
    Return,
    Select,
    Update,
)
from quiesce.sql.times import contains_time
from quiesce.unicode import to_lower_case
from quiesce_cli.web.record_json import (
    SubmittedDocument,
    convert_rid_strings,
    decode_submitted_json,
    parse_version,
    row_to_json,
)
from quiesce_cli.web.requests import JSON, ResponseBuffer, WebRequest, build_json_response
from quiesce_cli.web.statements import format_batch_count, refuse_fetch_plan


async def read_document(request: WebRequest) -> Response:
    """GET or HEAD /document/DATABASE/RID."""
    refuse_fetch_plan(request.get_path_argument(2))
    rid = _parse_path_rid(request)
    try:
        row = await _read_record(request, rid)
    except UnknownRecord:
        text = f"Record with id '{str(rid)[1:]}' was not found."
        return Response(text, HTTPStatus.NOT_FOUND, media_type=JSON)
    if request.method == "HEAD":
        return Response(None, HTTPStatus.NO_CONTENT, {"ETag": str(row.version)})
    return _build_record_response(row)


async def create_document(request: WebRequest) -> Response:
    """POST /document/DATABASE: create a record of the class in `@class`, and this class if it does not exist."""
    submitted = await request.parse_body(SubmittedDocument)
    if not submitted.class_name:
        raise InvalidRequest(detail="a new record needs a class: add `@class`")
    session = request.session
    submitted.set_time_zone(await _fetch_time_zone(request, submitted.document))

    def insert_record(thread: StatementThread) -> RecordRow:
        text = f"INSERT INTO `{submitted.class_name}` CONTENT :document"
        result = execute_command(
            session.client.raw, thread, session.database, text, named_values={"document": submitted.document}
        )
        return result.records[0]  # type: ignore[return-value]

    try:
        row = await request.run_in_thread(insert_record)
    except UnknownClass:
        await session.client.database(session.database).create_class(submitted.class_name)
        row = await request.run_in_thread(insert_record)
    return _build_record_response(row, HTTPStatus.CREATED)


async def update_document(request: WebRequest) -> Response:
    """PUT or PATCH /document/DATABASE/RID: replace all fields. PATCH and `updateMode=partial` keep the others."""
    rid = _parse_path_rid(request)
    submitted = await request.parse_body(SubmittedDocument)
    submitted.set_time_zone(await _fetch_time_zone(request, submitted.document))
    expected_version = _get_expected_version(request, submitted.version)
    if expected_version is None and request.method == "PATCH":
        expected_version = 0
    partial = request.method == "PATCH" or request.options.get("updateMode") == "partial"
    while True:
        stored = await _read_record(request, rid, expected_version)
        _check_same_class(submitted, stored)
        submitted.restore_unchanged_fields(stored)
        # If another client changes the record now, it is read again.
        if await _run_if_unchanged(
            request, f"UPDATE {rid} {'MERGE' if partial else 'CONTENT'} :document", stored.version, submitted.document
        ):
            return _build_record_response(await _read_record(request, rid))


def _check_same_class(submitted: SubmittedDocument, stored: RecordRow) -> None:
    if submitted.class_name and to_lower_case(submitted.class_name) != to_lower_case(stored.class_name or ""):
        raise InvalidRequest(
            detail=f"record {stored.rid} is of class {stored.class_name}, and cannot become one of class "
            f"{submitted.class_name}"
        )


async def delete_document(request: WebRequest) -> Response:
    """DELETE /document/DATABASE/RID: delete a record. The edges of a vertex are deleted too."""
    rid = _parse_path_rid(request)
    expected_version = _get_expected_version(request, None)
    schema = Schema(await request.session.client.raw.get_definition(request.session.database))
    while True:
        stored = await _read_record(request, rid, expected_version)
        if await _run_if_unchanged(
            request, f"DELETE {_get_graph_kind(stored, schema) or 'FROM'} {rid}", expected_version
        ):
            return Response(None, HTTPStatus.NO_CONTENT)


async def _read_record(request: WebRequest, rid: RID, expected_version: int | None = None) -> RecordRow:
    """Return a record.

    Raises:
        UnknownRecord: it does not exist.
        StaleVersion: it does not have the expected version.
    """
    session = request.session
    response = await session.client.raw.get(session.database, [rid])
    record = next(map(RawRecord.from_proto, response.records), None)
    if record is None:
        raise UnknownRecord(rid=rid, database=session.database)
    if expected_version is not None and record.version != expected_version:
        raise StaleVersion(rid=rid, actual=record.version, expected=expected_version)
    request.reserve_memory(len(record.body))
    row = RecordRow.from_record(record, UTC)
    zone = await _fetch_time_zone(request, row.document)
    return row if zone is UTC else RecordRow.from_record(record, zone)


async def _fetch_time_zone(request: WebRequest, document: Document) -> tzinfo:
    """Return the time zone for a document: that of the database. A document without times saves this call."""
    session = request.session
    return (
        Schema(await session.client.raw.get_definition(session.database)).time_zone if contains_time(document) else UTC
    )


async def _run_if_unchanged(
    request: WebRequest, statement: str, version: int | None, document: Document | None = None
) -> bool:
    """Run a statement if its record exists, and has `version` if one is given. Return whether it has run."""
    session = request.session
    named: dict[str, Any] = {} if document is None else {"document": document}
    if version is not None:
        statement += " WHERE @version = :version"
        named["version"] = version

    def run_statement(thread: StatementThread) -> int:
        return execute_command(session.client.raw, thread, session.database, statement, named_values=named).count

    request.changed = await request.run_in_thread(run_statement) > 0
    return request.changed


def _parse_path_rid(request: WebRequest) -> RID:
    return RID("#" + request.get_path_argument(1).removeprefix("#"))


def _get_expected_version(request: WebRequest, body_version: int | None) -> int | None:
    """Return the version that the record must have: `If-Match`, or `@version` of the body."""
    version = parse_version(request.headers.get("if-match", "").strip('" '))
    return body_version if version is None else version


def _build_record_response(row: RecordRow, status: HTTPStatus = HTTPStatus.OK) -> Response:
    return build_json_response(row_to_json(row), status, {"ETag": str(row.version)})


_EMPTY_OBJECT = msgspec.Raw(b"{}")
# Holds the record that an operation has replaced. No script can use this name.
_RECORD_VARIABLE = "$`record`"


class _BatchOperation(msgspec.Struct):
    """An operation as clients send it."""

    type: str
    record: msgspec.Raw = _EMPTY_OBJECT
    language: str = "sql"
    command: str = ""
    script: str | list[str] = ""
    parameters: list[Any] | dict[str, Any] | None = None


class _BatchBody(msgspec.Struct):
    operations: list[_BatchOperation] = []
    transaction: bool = False


async def run_batch(request: WebRequest) -> Response:
    """POST /batch/DATABASE. With `transaction`, all changes are applied, or none. All operations are parsed first."""
    batch: _BatchBody = await request.parse_body(lambda body: decode_submitted_json(body, _BatchBody))
    session = request.session

    def run_steps(thread: StatementThread) -> bytes:
        _check_no_temporary_links(batch.operations)
        steps = [step for operation in batch.operations for step in _parse_operation(operation)]
        if not steps:
            raise InvalidRequest(detail="the batch has no operations")
        run = run_as_transaction if batch.transaction else run_script
        result = run(ClientDatabase(session.client.raw, thread, session.database), steps)
        request.changed = result.has_changed
        body = ResponseBuffer()
        body.write(b'{"result":[')
        body.write_json_items(map(row_to_json, result.rows))
        body.write(b"]%b}" % format_batch_count(result.batches))
        return body.to_bytes()

    return Response(await request.run_in_thread(run_steps), HTTPStatus.OK, media_type=JSON)


def _check_no_temporary_links(operations: Sequence[_BatchOperation]) -> None:
    """Refuse links between the records of a batch by ids such as `#-1:-2`. They would be stored as they are."""
    record_counts = Counter(
        rid for operation in operations for rid in find_temporary_links(bytes(operation.record)) if rid.position < -1
    )
    for rid, record_count in record_counts.items():
        if record_count > 1:
            raise StatementNotSupported(
                what=f"The temporary id {rid} in several records of a batch", instead=": use a script with LET"
            )


def _parse_operation(operation: _BatchOperation) -> Sequence[ScriptStep]:
    match operation.type:
        case "c" | "u" | "d":
            return _plan_record_operation(operation.type, SubmittedDocument(bytes(operation.record)))
        case "cmd" | "script" if to_lower_case(operation.language) != "sql":
            raise StatementNotSupported(what=f"The language {operation.language[:50]}", instead=": use sql")
        case "cmd" | "script":
            values = convert_rid_strings(operation.parameters)
            parameters = Parameters(values) if isinstance(values, list) else Parameters(named=values)
            script = operation.script if isinstance(operation.script, str) else "\n".join(operation.script)
            statements = (
                parse_script(script, parameters)
                if operation.type == "script"
                else [parse_statement(operation.command.strip().rstrip(";"), parameters=parameters)]
            )
            check_script(statements)
            return statements
        case other:
            raise InvalidRequest(detail=f"an operation is of the unknown type `{other[:50]}`")


def _plan_record_operation(kind: str, submitted: SubmittedDocument) -> list[ScriptStep]:
    """Return the steps that create, replace or delete a record: `kind` is c, u or d. The last one gives the record."""

    def build_insert(database: DatabaseAccess) -> Statement:
        if contains_time(submitted.document):
            with database.open_view() as view:
                submitted.set_time_zone(view.schema.time_zone)
        return Insert(submitted.class_name or "", content=(Literal(submitted.document),))

    if kind == "c":
        return [build_insert]
    rid = submitted.rid
    if rid is None:
        raise InvalidRequest(detail="a record to replace or delete needs its id: add `@rid`")
    target = RecordTarget((rid,))

    def build_statement(database: DatabaseAccess) -> Statement:
        with database.open_view() as view:
            schema = view.schema
            records = list(view.get([rid]))
        if not records:
            raise UnknownRecord(rid=rid, database=schema.name)
        stored = RecordRow.from_record(records[0], schema.time_zone)
        if submitted.version is not None and submitted.version != stored.version:
            raise StaleVersion(rid=rid, actual=stored.version, expected=submitted.version)
        if kind == "d":
            return Delete(_get_graph_kind(stored, schema), target)
        _check_same_class(submitted, stored)
        submitted.set_time_zone(schema.time_zone)
        submitted.restore_unchanged_fields(stored)
        return Update(target, (ReplaceContent(Literal(submitted.document)),))

    # In one transaction, so that the change depends on the version that was checked.
    read_record = Let(_RECORD_VARIABLE, Select(target=target))
    return [Begin(), build_statement, read_record, Commit(), Return(Field(_RECORD_VARIABLE))]


def _get_graph_kind(record: RecordRow, schema: Schema) -> str:
    """Return the word after DELETE for a record: VERTEX, EDGE, or an empty text."""
    kinds = (("VERTEX", "V"), ("EDGE", "E"))
    return next((kind for kind, name in kinds if schema.is_subclass(record.class_name or "", name)), "")
