"""OrientDB's /command and /query endpoints, which run SQL and return the rows as JSON, a graph, or CSV.

Parsing the SQL, executing it and rendering the response all happen in a worker thread, off the event loop.
"""

import re
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote_plus

import msgspec
from starlette.responses import Response

from quiesce.client.sql.queries import execute_query
from quiesce.client.sql.statements import StatementThread, execute_command
from quiesce.errors import InvalidRequest, SecurityClassClosed, StatementNotSupported, UnknownClass
from quiesce.records import RID, RawRecord
from quiesce.records.schema import Schema
from quiesce.sql.database_access import fetch_records
from quiesce.sql.execution import StatementResult, WriteStatement
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.parsing.parser import is_script, parse_statement
from quiesce.sql.rows import RecordRow, SqlRow
from quiesce.sql.scripts import build_plan_row, build_result_rows
from quiesce.sql.syntax import (
    ClassTarget,
    Comparator,
    Comparison,
    Explain,
    Field,
    Literal,
    Projection,
    QueryTarget,
    Select,
)
from quiesce.unicode import to_lower_case
from quiesce_cli.web.record_json import convert_rid_strings, decode_submitted_json, graph_element_to_json, row_to_json
from quiesce_cli.web.requests import JSON, ResponseBuffer, WebRequest, encode_json

# OrientDB's default limit for /query. /command has none.
DEFAULT_QUERY_LIMIT = 20


@dataclass(frozen=True, slots=True)
class SubmittedStatement:
    """An SQL statement from a request, with its parameters and options."""

    text: str
    values: tuple[Any, ...] = ()
    named: dict[str, Any] = field(default_factory=dict)
    graph: bool = False
    # The row limit for a query without its own LIMIT clause. None means unlimited.
    limit: int | None = None


async def run_query(request: WebRequest) -> Response:
    """GET /query/DATABASE/sql/TEXT/LIMIT: run a read-only statement."""
    statement = _parse_statement_request(request, b"", DEFAULT_QUERY_LIMIT)
    return await _respond_to_statement(request, statement, read_only=True)


async def run_command(request: WebRequest) -> Response:
    """POST /command/DATABASE/sql/TEXT/LIMIT: run any statement. A request body takes precedence over TEXT."""
    statement = await request.parse_body(lambda body: _parse_statement_request(request, body, None))
    return await _respond_to_statement(request, statement, read_only=False)


def refuse_fetch_plan(fetch_plan: str) -> None:
    """Raise StatementNotSupported if a fetch plan requests linked records. OrientDB's default, `*:0`, does not."""
    if fetch_plan.strip() not in ("", "*:0"):
        raise StatementNotSupported(
            what=f"The fetch plan {fetch_plan[:50]}", instead=": select the linked fields, as in SELECT country.name"
        )


def _is_form_encoded(request: WebRequest, body: bytes) -> bool:
    """Return whether a statement is encoded like an HTML form, with `+` for a space.

    OrientDB goes by the content type alone. But `curl --data` sends that type with plain text, whose `+` must stay.
    """
    has_form_type = request.headers.get("content-type", "").startswith("application/x-www-form-urlencoded")
    return has_form_type and body.isascii() and len(body.split(maxsplit=1)) == 1


def _parse_statement_request(request: WebRequest, body: bytes, default_limit: int | None) -> SubmittedStatement:
    """Extract the statement from a request whose path arguments are DATABASE/LANGUAGE/TEXT/LIMIT/FETCH_PLAN.

    A non-empty body overrides TEXT. It is either plain SQL, or a JSON object with the SQL in `command`.
    `default_limit` applies if the path omits LIMIT, and a negative LIMIT means unlimited.
    """
    language = request.get_path_argument(1, "sql")
    if to_lower_case(language) != "sql":
        raise StatementNotSupported(what=f"The language {language[:50]}", instead=": use sql")
    refuse_fetch_plan(request.get_path_argument(4))

    text: Any = request.get_path_argument(2)
    parameters = mode = None
    if body.lstrip()[:1] == b"{":
        payload = decode_submitted_json(body, dict[str, Any])
        text = payload.get("command", "")
        parameters = payload.get("parameters")
        mode = payload.get("mode")
        refuse_fetch_plan(str(payload.get("fetchPlan") or ""))
    elif _is_form_encoded(request, body):
        text = unquote_plus(body.decode())
    elif body.strip():
        try:
            text = body.decode()
        except UnicodeDecodeError as error:
            raise InvalidRequest(detail=f"the statement is not valid UTF-8: {error}") from None
    if not isinstance(text, str) or not text.strip():
        raise InvalidRequest(detail="it contains no statement")

    limit = request.get_path_argument(3)
    if not re.fullmatch(r"(-?\d{1,9})?", limit):
        raise InvalidRequest(detail=f"the limit `{limit[:50]}` is not a number")
    max_rows = int(limit) if limit else default_limit

    values = convert_rid_strings(parameters)
    return SubmittedStatement(
        text=text.strip().rstrip("; \r\n\t"),
        values=tuple(values) if isinstance(values, list) else (),
        named=values if isinstance(values, dict) else {},
        graph=mode == "graph",
        limit=None if max_rows is None or max_rows < 0 else max_rows,
    )


async def _respond_to_statement(request: WebRequest, statement: SubmittedStatement, *, read_only: bool) -> Response:
    as_csv = "text/csv" in request.headers.get("accept", "") and not statement.graph

    def render_body(thread: StatementThread) -> bytes:
        execution = StatementExecution(request, thread, statement, read_only=read_only)
        if statement.graph:
            return execution.render_graph()
        return execution.render_csv() if as_csv else execution.render_json()

    body = await request.run_in_thread(render_body)
    if as_csv:
        headers = {"Content-Disposition": 'attachment; filename="data.csv"'}
        return Response(body, HTTPStatus.OK, headers, media_type="text/csv; charset=utf-8")
    return Response(body, HTTPStatus.OK, media_type=JSON)


class StatementExecution:
    """Executes one statement and renders its result. All methods run in the statement's worker thread."""

    def __init__(
        self, request: WebRequest, thread: StatementThread, submitted: SubmittedStatement, *, read_only: bool = False
    ) -> None:
        self._request = request
        self._session = request.session
        self._thread = thread
        self._submitted = submitted
        self._read_only = read_only
        # Set if the statement reads a backup.
        self.origin: dict[str, Any] | None = None
        self._started_s = time.monotonic()
        self._change = StatementResult()

    # --- response formats

    def render_json(self) -> bytes:
        """Run the statement, and return a JSON body with the rows in `result`."""
        body = ResponseBuffer()
        body.write(b'{"result":[')
        body.write_json_items(map(row_to_json, self.execute()))
        body.write(b"]" + self._format_json_trailer())
        return body.to_bytes()

    def render_csv(self) -> bytes:
        """Run the statement, and return CSV without the `@` attributes.

        All rows are buffered in memory, because the header must list every column that occurs in any row.
        """
        rows = []
        columns: dict[str, None] = {}
        for row in self.execute():
            cells = {name: _format_csv_cell(value) for name, value in row_to_json(row).items() if name[:1] != "@"}
            columns |= dict.fromkeys(cells)
            rows.append(cells)
        body = ResponseBuffer()
        header = ",".join(_quote_csv(name) if set(name) & set(',"\r\n') else name for name in columns)
        body.write(header.encode() + b"\r\n")
        for cells in rows:
            body.write(",".join(cells.get(name, "") for name in columns).encode() + b"\r\n")
        return body.to_bytes()

    def render_graph(self) -> bytes:
        """Run the statement, and return a JSON body with the vertices and edges from `collect_subgraph`."""
        vertices, edges = self.collect_subgraph()
        body = ResponseBuffer()
        body.write(b'{"graph":{"vertices":[')
        body.write_json_items(map(graph_element_to_json, vertices))
        body.write(b'],"edges":[')
        body.write_json_items(map(graph_element_to_json, edges))
        body.write(b"]}" + self._format_json_trailer())
        return body.to_bytes()

    def collect_subgraph(self) -> tuple[list[RecordRow], list[RecordRow]]:
        """Run the statement, and return the vertices and edges to draw.

        The result is extended with the endpoints of its edges, and then with all edges between its vertices.
        """
        schema = self._fetch_schema()
        records = [row for row in self.execute() if isinstance(row, RecordRow)]
        vertices = {row.rid: row for row in records if schema.is_subclass(row.class_name or "", "V")}
        edges = {row.rid: row for row in records if schema.is_subclass(row.class_name or "", "E")}
        endpoints = {
            end for edge in edges.values() for end in (edge.get("out"), edge.get("in")) if isinstance(end, RID)
        }
        vertices |= self._read_records(endpoints - vertices.keys(), schema)
        # An edge between two of the vertices is in the `out_` field of one and in the `in_` field of the other.
        inner_edge_rids = _collect_edge_rids(vertices.values(), "out_") & _collect_edge_rids(vertices.values(), "in_")
        inner_edges = self._read_records(inner_edge_rids - edges.keys() - vertices.keys(), schema)
        edges |= {rid: row for rid, row in inner_edges.items() if schema.is_subclass(row.class_name or "", "E")}
        return [*vertices.values()], [*edges.values()]

    def _format_json_trailer(self) -> bytes:
        elapsed_ms = (time.monotonic() - self._started_s) * 1_000
        origin = b"" if self.origin is None else b',"origin":' + msgspec.json.encode(self.origin)
        return format_change_details(self._change) + origin + b',"elapsedMs":%d}' % elapsed_ms

    def _read_records(self, rids: Iterable[RID], schema: Schema) -> dict[RID, RecordRow]:
        """Read the current version of the given records, skipping any that do not exist."""
        records = fetch_records(self._get_records, sorted(rids))
        return {record.rid: RecordRow.from_record(record, schema.time_zone) for record in records}

    def _get_records(self, rids: Sequence[RID]) -> Iterable[RawRecord]:
        response = self._thread.run(self._session.client.raw.get(self._session.database, rids))
        return map(RawRecord.from_proto, response.records)

    # --- execution

    def execute(self) -> Iterator[SqlRow]:
        """Parse and run the statement, and return its rows. A SELECT is evaluated lazily, as its rows are consumed."""
        submitted = self._submitted
        if is_script(submitted.text) and not self._read_only:
            result = self._run_change(submitted.text, submitted.values, submitted.named)
            return iter(result.rows)
        statement = parse_statement(submitted.text, parameters=Parameters(submitted.values, submitted.named))
        self._request.read_only = isinstance(statement, Select)
        if isinstance(statement, Select):
            if statement.limit is None:
                statement = replace(statement, limit=submitted.limit)
            return self._execute_select(statement)
        if isinstance(statement, Explain):
            return iter([build_plan_row(statement.select, self._fetch_schema())])
        if not isinstance(statement, WriteStatement):
            keyword = submitted.text.split()[0].upper()[:50]
            raise StatementNotSupported(what=f"{keyword} over HTTP", instead="")
        if self._read_only:
            raise InvalidRequest(detail=f"Cannot execute query on non idempotent statement: {submitted.text[:200]}")
        return iter(build_result_rows(statement, self._run_change(statement)))

    def _run_change(
        self, statement: str | WriteStatement, values: Sequence[Any] = (), named: dict[str, Any] | None = None
    ) -> StatementResult:
        result = execute_command(
            self._session.client.raw, self._thread, self._session.database, statement, values, named
        )
        self._request.changed |= result.has_changed
        self._change = result
        return result

    def _execute_select(self, select: Select) -> Iterator[SqlRow]:
        """Yield a query's rows. If a query on `OUser` finds nothing, rerun it on a synthetic row for this user."""
        client = self._session.client
        database = self._session.database
        selects_users = isinstance(select.target, ClassTarget) and to_lower_case(select.target.name) == "ouser"
        has_rows = False
        try:
            for row in execute_query(client.raw, self._thread, database, select):
                has_rows = True
                yield row
        except UnknownClass:
            if not selects_users:
                raise
        except SecurityClassClosed:
            if not (selects_users and _asks_for_name(select, self._session.user)):
                raise
        if selects_users and not has_rows:
            # Studio looks up its user in OUser, which is only populated in imported databases. Without this row,
            # Studio would store new settings every time it shows a graph.
            columns = {"name": self._session.user, "status": "ACTIVE"}
            user = Select(tuple(Projection(Literal(value), name) for name, value in columns.items()))
            yield from execute_query(client.raw, self._thread, database, replace(select, target=QueryTarget(user)))

    def _fetch_schema(self) -> Schema:
        return Schema(self._thread.run(self._session.client.raw.get_definition(self._session.database)))


def _asks_for_name(select: Select, user: str) -> bool:
    """Return whether a query has the only condition `name = USER`, as Studio's search for its own user does."""
    match select.where:
        case Comparison(Comparator.EQUAL, Field("name"), Literal(name)):
            return bool(name == user)
    return False


def format_change_details(result: StatementResult) -> bytes:
    """Return the field `batches` if the changes took several writes, and `warnings` if there are any."""
    fields = b',"batches":%d' % result.batches if result.batches > 1 else b""
    if result.violations:
        fields += b',"warnings":' + msgspec.json.encode(list(map(str, result.violations)))
    return fields


def _collect_edge_rids(vertices: Iterable[RecordRow], prefix: str) -> set[RID]:
    fields = (value for row in vertices for name, value in row.items() if name.startswith(prefix))
    return {link for value in fields if isinstance(value, list) for link in value if isinstance(link, RID)}


def _format_csv_cell(value: Any) -> str:
    """Format a CSV cell. As in OrientDB, everything except numbers is quoted."""
    if value is None:
        return ""
    text = value if isinstance(value, str) else encode_json(value).decode()
    return text if isinstance(value, int | float | Decimal) and not isinstance(value, bool) else _quote_csv(text)


def _quote_csv(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'
