"""OrientDB's /document and /batch endpoints, which read, create, update and delete records.

/document works on a single record. Writes are translated to SQL, so SQL's rules apply: values are converted to their
property types, updating a vertex keeps its edges, and deleting a vertex deletes its edges.

/batch runs a list of record operations and statements, and returns the result of the last one.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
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
    Comparator,
    Comparison,
    Delete,
    Field,
    Insert,
    Let,
    Literal,
    MergeContent,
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
from quiesce_cli.web.statements import format_change_details, refuse_fetch_plan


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
    """POST /document/DATABASE: create a record of the class given in `@class`, creating the class if necessary."""
    submitted = await request.parse_body(SubmittedDocument)
    if not submitted.class_name:
        raise InvalidRequest(detail="a new record needs a class; specify it in the `@class` field")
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
    """PUT or PATCH /document/DATABASE/RID: update a record, and return its new state.

    PUT replaces all fields. PATCH, or PUT with `updateMode=partial`, keeps the fields that the body omits.
    """
    rid = _parse_path_rid(request)
    submitted = await request.parse_body(SubmittedDocument)
    submitted.set_time_zone(await _fetch_time_zone(request, submitted.document))
    expected_version = _get_expected_version(request, submitted.version)
    if expected_version is None and request.method == "PATCH":
        expected_version = 0
    is_partial = request.method == "PATCH" or request.options.get("updateMode") == "partial"

    # Start over if another client changes the record between our read and our update.
    while True:
        stored = await _read_record(request, rid, expected_version)
        if await _run_if_unchanged(request, _build_update(submitted, stored, is_partial=is_partial), stored.version):
            return _build_record_response(await _read_record(request, rid))


def _build_update(submitted: SubmittedDocument, stored: RecordRow, *, is_partial: bool) -> Update:
    """Return the statement that assigns the submitted fields, except those that the client sent back unchanged."""
    _check_same_class(submitted, stored)
    unchanged_names = submitted.restore_unchanged_fields(stored)
    target = RecordTarget((stored.rid,))
    if not is_partial:
        return Update(target, (ReplaceContent(Literal(submitted.document), unchanged_names),))
    changed_fields = {name: value for name, value in submitted.document.items() if name not in unchanged_names}
    return Update(target, (MergeContent(Literal(changed_fields)),))


def _check_same_class(submitted: SubmittedDocument, stored: RecordRow) -> None:
    if submitted.class_name and to_lower_case(submitted.class_name) != to_lower_case(stored.class_name or ""):
        raise InvalidRequest(
            detail=f"cannot change the class of record {stored.rid} from {stored.class_name} to {submitted.class_name}"
        )


async def delete_document(request: WebRequest) -> Response:
    """DELETE /document/DATABASE/RID: delete a record. Deleting a vertex also deletes its edges."""
    rid = _parse_path_rid(request)
    expected_version = _get_expected_version(request, None)
    schema = Schema(await request.session.client.raw.get_definition(request.session.database))
    while True:
        stored = await _read_record(request, rid, expected_version)
        deletion = Delete(_get_graph_kind(stored, schema), RecordTarget((rid,)))
        if await _run_if_unchanged(request, deletion, expected_version):
            return Response(None, HTTPStatus.NO_CONTENT)


async def _read_record(request: WebRequest, rid: RID, expected_version: int | None = None) -> RecordRow:
    """Read a record, with its times in the database's time zone, and charge its memory to the request.

    Raises:
        UnknownRecord: the record does not exist.
        StaleVersion: its version differs from `expected_version`.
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
    """Return the database's time zone. If the document contains no times, skip the lookup and return UTC."""
    if not contains_time(document):
        return UTC
    session = request.session
    return Schema(await session.client.raw.get_definition(session.database)).time_zone


async def _run_if_unchanged(request: WebRequest, statement: Update | Delete, version: int | None) -> bool:
    """Run a statement on one record, conditional on `version` if given. Return whether the record was changed."""
    session = request.session
    if version is not None:
        statement = replace(statement, where=Comparison(Comparator.EQUAL, Field("@version"), Literal(version)))

    def run_statement(thread: StatementThread) -> int:
        return execute_command(session.client.raw, thread, session.database, statement).count

    request.changed = await request.run_in_thread(run_statement) > 0
    return request.changed


def _parse_path_rid(request: WebRequest) -> RID:
    return RID("#" + request.get_path_argument(1).removeprefix("#"))


def _get_expected_version(request: WebRequest, body_version: int | None) -> int | None:
    """Return the expected record version. The `If-Match` header takes precedence over `@version` in the body."""
    version = parse_version(request.headers.get("if-match", "").strip('" '))
    return body_version if version is None else version


def _build_record_response(row: RecordRow, status: HTTPStatus = HTTPStatus.OK) -> Response:
    return build_json_response(row_to_json(row), status, {"ETag": str(row.version)})


_EMPTY_OBJECT = msgspec.Raw(b"{}")
# The script variable that holds the record after an update. User scripts cannot use this name.
_RECORD_VARIABLE = "$`record`"


class _BatchOperation(msgspec.Struct):
    """One entry in the `operations` list of a /batch request."""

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
    """POST /batch/DATABASE: run a list of operations, and return the result of the last one.

    All operations are parsed before any of them runs. If the body sets `transaction`, the batch is atomic.
    """
    batch: _BatchBody = await request.parse_body(lambda body: decode_submitted_json(body, _BatchBody))
    session = request.session

    def run_steps(thread: StatementThread) -> bytes:
        _check_no_temporary_links(batch.operations)
        steps = [step for operation in batch.operations for step in _parse_operation(operation)]
        if not steps:
            raise InvalidRequest(detail="the batch contains no operations")
        run = run_as_transaction if batch.transaction else run_script
        result = run(ClientDatabase(session.client.raw, thread, session.database), steps)
        request.changed = result.has_changed
        body = ResponseBuffer()
        body.write(b'{"result":[')
        body.write_json_items(map(row_to_json, result.rows))
        body.write(b"]%b}" % format_change_details(result))
        return body.to_bytes()

    return Response(await request.run_in_thread(run_steps), HTTPStatus.OK, media_type=JSON)


def _check_no_temporary_links(operations: Sequence[_BatchOperation]) -> None:
    """Reject a batch whose records link to each other by temporary ids like `#-1:-2`, which would stay unresolved."""
    record_counts = Counter(
        rid for operation in operations for rid in find_temporary_links(bytes(operation.record)) if rid.position < -1
    )
    for rid, record_count in record_counts.items():
        if record_count > 1:
            raise StatementNotSupported(
                what=f"Using the temporary id {rid} in several records of a batch", instead=": use a script with LET"
            )


def _parse_operation(operation: _BatchOperation) -> Sequence[ScriptStep]:
    """Translate a batch operation into script steps. The types `c`, `u` and `d` mean create, update and delete."""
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
            raise InvalidRequest(detail=f"unknown operation type `{other[:50]}`; expected c, u, d, cmd or script")


def _plan_record_operation(kind: str, submitted: SubmittedDocument) -> list[ScriptStep]:
    """Return the script steps that create (`kind` is "c"), update ("u") or delete ("d") a record.

    Creating is a single INSERT. Updating or deleting is the script `BEGIN; UPDATE or DELETE; LET record = SELECT;
    COMMIT; RETURN record`, which fails if the submitted version differs from the stored one.

    The write step is a function that builds its statement when the script reaches it, because the statement depends
    on the stored record and the database's time zone. That function adjusts `submitted.document` in place.
    """

    def build_insert(database: DatabaseAccess) -> Statement:
        if contains_time(submitted.document):
            with database.open_view() as view:
                submitted.set_time_zone(view.schema.time_zone)
        return Insert(submitted.class_name or "", content=(Literal(submitted.document),))

    if kind == "c":
        return [build_insert]
    rid = submitted.rid
    if rid is None:
        raise InvalidRequest(detail="updating or deleting a record requires its id; specify it in the `@rid` field")
    target = RecordTarget((rid,))

    def build_update_or_delete(database: DatabaseAccess) -> Statement:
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
        submitted.set_time_zone(schema.time_zone)
        return _build_update(submitted, stored, is_partial=False)

    read_record = Let(_RECORD_VARIABLE, Select(target=target))
    # The transaction makes the version check and the write atomic.
    return [Begin(), build_update_or_delete, read_record, Commit(), Return(Field(_RECORD_VARIABLE))]


def _get_graph_kind(record: RecordRow, schema: Schema) -> str:
    """Return the keyword that DELETE needs for a record: VERTEX, EDGE, or "" for any other record."""
    class_name = record.class_name or ""
    if schema.is_subclass(class_name, "V"):
        return "VERTEX"
    if schema.is_subclass(class_name, "E"):
        return "EDGE"
    return ""
