"""The paths /command and /query: run SQL, and return the rows as JSON, as a graph, or as CSV.

Everything here except for the two path functions runs in a worker thread, from the parser to the text of the answer.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from decimal import Decimal
from http import HTTPStatus
from typing import Any

import msgspec
from starlette.responses import Response

from quiesce.client.statements import StatementThread, command, query
from quiesce.errors import InvalidRequest, StatementNotSupported, UnknownClass
from quiesce.records import RID
from quiesce.sql.catalog import Catalog
from quiesce.sql.execution import ChangingStatement, CommandResult
from quiesce.sql.parameters import Parameters
from quiesce.sql.parser import parse
from quiesce.sql.planner import SORT_ROWS, explain_plan, plan_query
from quiesce.sql.queries import chunks
from quiesce.sql.rows import ComputedRow, RecordRow, Row
from quiesce.sql.schema_statements import (
    AlterCluster,
    AlterProperty,
    CreateCluster,
    CreateIndex,
    CreateProperty,
    DropCluster,
    DropIndex,
    DropProperty,
    SchemaStatement,
)
from quiesce.sql.syntax import (
    ClassTarget,
    CreateEdge,
    CreateVertex,
    Explain,
    Insert,
    Literal,
    Projection,
    QueryTarget,
    Select,
    Truncate,
)
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import Database
from quiesce.web.record_json import element_object, row_object, sent_parameters
from quiesce.web.requests import JSON, AnswerText, WebRequest, encoded

# OrientDB's default limit for /query. /command has none.
QUERY_ROWS = 20
_WORDS = re.compile(r"(?<!^)(?=[A-Z])")


@dataclass(frozen=True, slots=True)
class SentStatement:
    """A statement with its parameters, as a request contains them."""

    text: str
    values: tuple[Any, ...] = ()
    named: dict[str, Any] = field(default_factory=dict)
    graph: bool = False
    # The maximum number of rows, unless the statement has a LIMIT; None: no limit.
    limit: int | None = None


async def run_query(request: WebRequest) -> Response:
    """GET /query/DATABASE/sql/TEXT/LIMIT: run a statement that only reads."""
    return await _answer(request, _sent(request, b"", QUERY_ROWS), reads_only=True)


async def run_command(request: WebRequest) -> Response:
    """POST /command/DATABASE/sql/TEXT/LIMIT: run any statement. A body replaces the text in the path."""
    return await _answer(request, _sent(request, await request.body(), None), reads_only=False)


def _sent(request: WebRequest, body: bytes, default_limit: int | None) -> SentStatement:
    language = request.argument(1, "sql")
    if lower_case(language) != "sql":
        raise StatementNotSupported(what=f"the language {language[:50]}", instead=": use sql")
    text: Any = request.argument(2)
    parameters = mode = None
    if body.lstrip()[:1] == b"{":
        try:
            sent = msgspec.json.decode(body, type=dict[str, Any])
        except (msgspec.MsgspecError, RecursionError) as error:
            raise InvalidRequest(detail=f"the body is not a JSON object: {error}") from None
        text, parameters, mode = sent.get("command", ""), sent.get("parameters"), sent.get("mode")
    elif body.strip():
        try:
            text = body.decode()
        except UnicodeDecodeError as error:
            raise InvalidRequest(detail=f"the statement is not UTF-8: {error}") from None
    if not isinstance(text, str) or not text.strip():
        raise InvalidRequest(detail="it contains no statement")
    limit = request.argument(3)
    if not re.fullmatch(r"(-?\d{1,9})?", limit):
        raise InvalidRequest(detail=f"the limit `{limit[:50]}` is not a number")
    rows = int(limit) if limit else default_limit
    given = sent_parameters(parameters)
    return SentStatement(
        text.strip().rstrip("; \r\n\t"),
        tuple(given) if isinstance(given, list) else (),
        given if isinstance(given, dict) else {},
        mode == "graph",
        None if rows is None or rows < 0 else rows,
    )


async def _answer(request: WebRequest, sent: SentStatement, *, reads_only: bool) -> Response:
    as_csv = "text/csv" in request.headers.get("accept", "") and not sent.graph

    def work(thread: StatementThread) -> bytes:
        run = StatementRun(request, thread, sent, reads_only=reads_only)
        return run.graph() if sent.graph else run.csv() if as_csv else run.json()

    body = await request.run(work)
    if as_csv:
        headers = {"Content-Disposition": 'attachment; filename="data.csv"'}
        return Response(body, HTTPStatus.OK, headers, media_type="text/csv; charset=utf-8")
    return Response(body, HTTPStatus.OK, media_type=JSON)


class StatementRun:
    """One run of a statement in its thread."""

    def __init__(
        self, request: WebRequest, thread: StatementThread, sent: SentStatement, *, reads_only: bool = False
    ) -> None:
        self._request = request
        self._session = request.session
        self._thread = thread
        self._sent = sent
        self._reads_only = reads_only
        self._began = time.monotonic()

    # --- the forms of the answer

    def json(self) -> bytes:
        """Return the rows as a list."""
        text = AnswerText(self._request)
        text.add(b'{"result":[')
        text.add_list(map(row_object, self.rows()))
        text.add(b"]" + self._end())
        return text.whole()

    def csv(self) -> bytes:
        """Return the fields without attributes. The columns are those of all rows, so the rows stay in memory."""
        rows = []
        columns: dict[str, None] = {}
        for row in self.rows():
            found = {name: _cell(value) for name, value in row_object(row).items() if name[0] != "@"}
            self._request.hold(sum(map(len, found.values())))
            columns |= dict.fromkeys(found)
            rows.append(found)
        text = AnswerText(self._request)
        text.add(",".join(_quoted(name) if set(name) & set(',"\r\n') else name for name in columns).encode() + b"\r\n")
        for found in rows:
            text.add(",".join(found.get(name, "") for name in columns).encode() + b"\r\n")
        return text.whole()

    def graph(self) -> bytes:
        """Return the vertices and the edges of `elements` as two lists."""
        vertices, edges = self.elements()
        text = AnswerText(self._request)
        text.add(b'{"graph":{"vertices":[')
        text.add_list(map(element_object, vertices))
        text.add(b'],"edges":[')
        text.add_list(map(element_object, edges))
        text.add(b"]}" + self._end())
        return text.whole()

    def elements(self) -> tuple[list[RecordRow], list[RecordRow]]:
        """Return the vertices and edges of the result, the ends of the edges, and the edges between the vertices."""
        catalog = self._catalog()
        found = list(self._elements(self.rows()))
        vertices = {row.rid: row for row in found if catalog.is_a(row.class_name or "", "V")}
        edges = {row.rid: row for row in found if catalog.is_a(row.class_name or "", "E")}
        ends = {end for edge in edges.values() for end in (edge.get("out"), edge.get("in")) if isinstance(end, RID)}
        vertices |= self._read(ends - vertices.keys())
        # An edge between two of the vertices is in the `out_` field of one and in the `in_` field of the other.
        between = _edge_links(vertices.values(), "out_") & _edge_links(vertices.values(), "in_")
        more = self._read(between - edges.keys() - vertices.keys())
        edges |= {rid: row for rid, row in more.items() if catalog.is_a(row.class_name or "", "E")}
        return [*vertices.values()], [*edges.values()]

    def _end(self) -> bytes:
        return b',"elapsedMs":%d}' % ((time.monotonic() - self._began) * 1_000)

    def _elements(self, rows: Iterable[Row]) -> Iterator[RecordRow]:
        for row in rows:
            if isinstance(row, RecordRow):
                self._request.hold(row.size)
                yield row

    def _read(self, rids: Iterable[RID]) -> dict[RID, RecordRow]:
        """Read records, in their current state. Records that do not exist are left out."""
        found = {}
        for some in chunks(sorted(rids)):
            records = self._thread.run(self._session.client.get(self._session.database, some))
            found.update({row.rid: row for row in self._elements(map(RecordRow.of, records.values()))})
        return found

    # --- the rows

    def rows(self) -> Iterator[Row]:
        """Run the statement. The rows of a query are computed when they are read."""
        sent = self._sent
        statement = parse(sent.text, parameters=Parameters(sent.values, sent.named))
        self._request.only_reads = isinstance(statement, Select)
        if isinstance(statement, Select):
            return self._select(statement if statement.limit is not None else replace(statement, limit=sent.limit))
        if isinstance(statement, Explain):
            lines = explain_plan(plan_query(statement.select, self._catalog()), sort_rows=SORT_ROWS)
            plan = {"type": "QueryExecutionPlan", "prettyPrint": "\n".join(lines)}
            return iter([ComputedRow({"executionPlan": plan, "executionPlanAsString": plan["prettyPrint"]})])
        if not isinstance(statement, ChangingStatement):
            raise StatementNotSupported(what=f"{sent.text.split()[0].upper()[:50]} over HTTP", instead="")
        if self._reads_only:
            raise InvalidRequest(detail=f"Cannot execute query on non idempotent statement: {sent.text[:200]}")
        result = command(self._session.client, self._thread, self._session.database, statement)
        self._request.changed |= bool(result.count) or result.database is not None
        return iter(_outcome(statement, result))

    def _select(self, select: Select) -> Iterator[Row]:
        client, database = self._session.client, self._session.database
        asks_for_users = isinstance(select.target, ClassTarget) and lower_case(select.target.name) == "ouser"
        found = False
        try:
            for row in query(client, self._thread, database, select):
                found = True
                yield row
        except UnknownClass:
            if not asks_for_users:
                raise
        if asks_for_users and not found:
            # Studio looks for its user in the class OUser, where only imported databases have users. Without this row
            # it would store new settings each time that it shows a graph.
            columns = {"name": self._session.user, "status": "ACTIVE"}
            user = Select(tuple(Projection(Literal(value), name) for name, value in columns.items()))
            yield from query(client, self._thread, database, replace(select, target=QueryTarget(user)))

    def _catalog(self) -> Catalog:
        return Catalog(self._thread.run(self._session.client.database(self._session.database)))


def _outcome(statement: ChangingStatement, result: CommandResult) -> list[Row]:
    """Return the rows that OrientDB answers to a statement that changes something."""
    if isinstance(statement, SchemaStatement):
        return [] if result.database is None else [ComputedRow(_operation(statement, result.database))]
    if isinstance(statement, Truncate) and isinstance(statement.target, ClassTarget):
        name = statement.target.name
        return [ComputedRow({"operation": "truncate class", "className": name, "count": result.count})]
    if result.records or isinstance(statement, Insert | CreateVertex | CreateEdge):
        return list(result.records)
    return [ComputedRow({"count": result.count})]


def _operation(statement: SchemaStatement, database: Database) -> dict[str, Any]:
    found: dict[str, Any] = {"operation": lower_case(_WORDS.sub(" ", type(statement).__name__))}
    match statement:
        case CreateProperty(class_name, name) | AlterProperty(class_name, name) | DropProperty(class_name, name):
            return found | {"className": class_name, "propertyName": name}
        case CreateCluster(name):
            return found | {"clusterName": name, "finalId": Catalog(database).cluster(name).id}
        case AlterCluster(name) | DropCluster(name):
            return found | {"clusterName": name}
        case CreateIndex(name):
            return found | {"name": name}
        case DropIndex(name):
            return found | {"indexName": name}
    return found | {"className": statement.name}


def _edge_links(vertices: Iterable[RecordRow], prefix: str) -> set[RID]:
    fields = (value for row in vertices for name, value in row.items() if name.startswith(prefix))
    return {link for value in fields if isinstance(value, list) for link in value if isinstance(link, RID)}


def _cell(value: Any) -> str:
    """Return a value for CSV. As in OrientDB, everything except for numbers is in quotes."""
    if value is None:
        return ""
    text = value if isinstance(value, str) else encoded(value).decode()
    return text if isinstance(value, int | float | Decimal) and not isinstance(value, bool) else _quoted(text)


def _quoted(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'
