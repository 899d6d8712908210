"""The paths /document and /batch: read, create, change and delete records.

/document changes a single record. It does this by SQL statements, so the rules of SQL apply: values get the types of
their properties, and a vertex keeps its edges when it is changed, and loses them when it is deleted.

/batch changes several records, and runs statements. The answer is the result of the last operation.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from http import HTTPStatus

import msgspec
from starlette.responses import Response

from quiesce.client.statements import ClientDatabase, StatementThread, command
from quiesce.errors import InvalidRequest, StaleVersion, StatementNotSupported, UnknownClass, UnknownRecord
from quiesce.records import RID, Document, create, delete, update
from quiesce.sql.catalog import Catalog
from quiesce.sql.documents import new_document, updated_document
from quiesce.sql.graph import GraphChange
from quiesce.sql.parser import statements
from quiesce.sql.queries import Queries
from quiesce.sql.rows import RecordRow, Row
from quiesce.sql.syntax import Literal, ReplaceContent
from quiesce.unicode import lower_case
from quiesce.web.record_json import SentDocument, row_object
from quiesce.web.requests import JSON, AnswerText, WebRequest, json_response
from quiesce.web.statements import SentStatement, StatementRun


async def read_document(request: WebRequest) -> Response:
    """GET or HEAD /document/DATABASE/RID."""
    rid = _rid(request)
    try:
        row = await _read(request, rid)
    except UnknownRecord:
        text = f"Record with id '{str(rid)[1:]}' was not found."
        return Response(text, HTTPStatus.NOT_FOUND, media_type=JSON)
    if request.method == "HEAD":
        return Response(None, HTTPStatus.NO_CONTENT, {"ETag": str(row.version)})
    return _served(row)


async def create_document(request: WebRequest) -> Response:
    """POST /document/DATABASE: create a record of the class in `@class`, and this class if it does not exist."""
    sent = SentDocument(await request.body())
    if not sent.class_name:
        raise InvalidRequest(detail="a new record needs a class: add `@class`")
    session = request.session

    def create(thread: StatementThread) -> RecordRow:
        text = f"INSERT INTO `{sent.class_name}` CONTENT :document"
        result = command(session.client, thread, session.database, text, named={"document": sent.document})
        return result.records[0]  # type: ignore[return-value]

    try:
        row = await request.run(create)
    except UnknownClass:
        await session.client.create_class(session.database, sent.class_name)
        row = await request.run(create)
    return _served(row, HTTPStatus.CREATED)


async def update_document(request: WebRequest) -> Response:
    """PUT or PATCH /document/DATABASE/RID: replace all fields. PATCH and `updateMode=partial` keep the others."""
    rid, sent = _rid(request), SentDocument(await request.body())
    expected = _expected_version(request, sent.version)
    if expected is None and request.method == "PATCH":
        expected = 0
    partial = request.method == "PATCH" or request.options.get("updateMode") == "partial"
    while True:
        stored = await _read(request, rid, expected)
        if sent.class_name and lower_case(sent.class_name) != lower_case(stored.class_name or ""):
            detail = f"record {rid} is of class {stored.class_name}, and cannot become one of class {sent.class_name}"
            raise InvalidRequest(detail=detail)
        sent.keep_unchanged(stored)
        # If another client changes the record now, it is read again.
        if await _change(request, f"UPDATE {rid} {'MERGE' if partial else 'CONTENT'} :document", stored, sent.document):
            return _served(await _read(request, rid))


async def delete_document(request: WebRequest) -> Response:
    """DELETE /document/DATABASE/RID: delete a record. The edges of a vertex are deleted too."""
    rid, expected = _rid(request), _expected_version(request, None)
    catalog = Catalog(await request.session.client.database(request.session.database))
    while True:
        stored = await _read(request, rid, expected)
        kinds = [kind for kind, name in (("VERTEX", "V"), ("EDGE", "E")) if catalog.is_a(stored.class_name or "", name)]
        if await _change(request, f"DELETE {kinds[0] if kinds else 'FROM'} {rid}", stored):
            return Response(None, HTTPStatus.NO_CONTENT)


async def _read(request: WebRequest, rid: RID, expected: int | None = None) -> RecordRow:
    """Return a record.

    Raises:
        UnknownRecord: it does not exist.
        StaleVersion: it does not have the expected version.
    """
    session = request.session
    found = (await session.client.get(session.database, [rid])).get(rid)
    if found is None:
        raise UnknownRecord(rid=rid, database=session.database)
    if expected is not None and found.version != expected:
        raise StaleVersion(rid=rid, actual=found.version, expected=expected)
    request.hold(len(found.body))
    return RecordRow.of(found)


async def _change(request: WebRequest, text: str, stored: RecordRow, document: Document | None = None) -> bool:
    """Run a statement if the record still has the version that was read. Return whether it has."""
    session = request.session
    named = {"version": stored.version} | ({} if document is None else {"document": document})

    def change(thread: StatementThread) -> int:
        return command(session.client, thread, session.database, f"{text} WHERE @version = :version", named=named).count

    request.changed = await request.run(change) > 0
    return request.changed


def _rid(request: WebRequest) -> RID:
    return RID.parse("#" + request.argument(1).removeprefix("#"))


def _expected_version(request: WebRequest, sent: int | None) -> int | None:
    """Return the version that the record must have: `If-Match`, or `@version` of the body."""
    header = request.headers.get("if-match", "").strip('" ')
    return int(header) if header.isdecimal() else sent


def _served(row: RecordRow, status: HTTPStatus = HTTPStatus.OK) -> Response:
    return json_response(row_object(row), status, {"ETag": str(row.version)})


_NOTHING = msgspec.Raw(b"{}")


class _Step(msgspec.Struct):
    """An operation as clients send it."""

    type: str
    record: msgspec.Raw = _NOTHING
    language: str = "sql"
    command: str = ""
    script: str | list[str] = ""


class _Batch(msgspec.Struct):
    operations: list[_Step] = []
    transaction: bool = False


@dataclass(frozen=True, slots=True)
class RecordStep:
    """A record to create, replace or delete: `kind` is c, u or d."""

    kind: str
    sent: SentDocument


async def run_batch(request: WebRequest) -> Response:
    """POST /batch/DATABASE. With `transaction`, all changes of records are applied, or none."""
    try:
        batch = msgspec.json.decode(await request.body(), type=_Batch)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise InvalidRequest(detail=f"the body is not a batch: {error}") from None
    steps = [one for step in batch.operations for one in _parsed(step)]
    changes = [step for step in steps if isinstance(step, RecordStep)]
    if not steps:
        raise InvalidRequest(detail="the batch has no operations")
    if batch.transaction and len(steps) > 1 and len(changes) < len(steps):
        remedy = ": each statement is a transaction of its own. Send only records, or no `transaction`"
        raise StatementNotSupported(what="A transaction with statements", instead=remedy)

    def work(thread: StatementThread) -> bytes:
        rows: Iterable[Row] = ()
        if batch.transaction and changes:
            rows = _apply(request, thread, changes)
        else:
            for step in steps:
                # The rows of a query are computed when they are read.
                for _ in rows:
                    pass
                if isinstance(step, SentStatement):
                    rows = StatementRun(request, thread, step).rows()
                else:
                    rows = _apply(request, thread, [step])
        text = AnswerText(request)
        text.add(b'{"result":[')
        text.add_list(map(row_object, rows))
        text.add(b"]}")
        return text.whole()

    return Response(await request.run(work), HTTPStatus.OK, media_type=JSON)


def _parsed(step: _Step) -> Iterator[RecordStep | SentStatement]:
    match step.type:
        case "c" | "u" | "d":
            yield RecordStep(step.type, SentDocument(bytes(step.record)))
        case "cmd" | "script" if lower_case(step.language) != "sql":
            raise StatementNotSupported(what=f"The language {step.language[:50]}", instead=": use sql")
        case "cmd":
            yield SentStatement(step.command.strip().rstrip(";"))
        case "script":
            script = step.script if isinstance(step.script, str) else "\n".join(step.script)
            yield from (SentStatement(piece.text) for piece in statements(script))
        case other:
            raise InvalidRequest(detail=f"an operation is of the unknown type `{other[:50]}`")


def _apply(request: WebRequest, thread: StatementThread, steps: Sequence[RecordStep]) -> list[RecordRow]:
    """Apply changes of records as one transaction. Return the record of the last one, if it still exists.

    Raises:
        UnknownRecord, StaleVersion: nothing was changed.
    """
    session = request.session
    database = ClientDatabase(session.client, thread, session.database)
    operations = []
    last = None
    with database.view() as view:
        catalog, context = view.catalog, Queries(view).context(())
        graph = GraphChange(view.get, catalog)
        for step in steps:
            sent, last = step.sent, None
            if step.kind == "c":
                class_name = catalog.definition(sent.class_name or "").name
                last = new_document(class_name, (), Literal(sent.document), context)
                operations.append(create(last, class_name=class_name))
                continue
            if sent.rid is None:
                raise InvalidRequest(detail="a record to replace or delete needs its id: add `@rid`")
            found = next(iter(graph.read([sent.rid])), None)
            if found is None:
                raise UnknownRecord(rid=sent.rid, database=session.database)
            if sent.version is not None and sent.version != found.version:
                raise StaleVersion(rid=found.rid, actual=found.version, expected=sent.version)
            if step.kind == "u":
                sent.keep_unchanged(found)
                last = updated_document(found, (ReplaceContent(Literal(sent.document)),), context)
                operations.append(update(found.rid, last, expected_version=found.version))
            elif catalog.is_a(found.class_name or "", "V"):
                graph.delete_vertex(found)
            elif catalog.is_a(found.class_name or "", "E"):
                graph.delete_edges([found])
            else:
                operations.append(delete(found.rid, expected_version=found.version))
    written = database.write([*operations, *graph.operations()])
    request.changed = True
    return [] if last is None else [RecordRow(*written[len(operations) - 1], last)]
