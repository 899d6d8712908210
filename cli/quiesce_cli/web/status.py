"""The status page at `/`: its files, and the paths below `/status/` from which it reads JSON.

Each request has the rights of the user who has logged in. The page changes no data; it can only start and cancel
backups.
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import hashlib
import mimetypes
from collections.abc import Awaitable, Callable
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeVar
from weakref import WeakKeyDictionary
from zoneinfo import ZoneInfo

from starlette.datastructures import Headers
from starlette.responses import Response

from quiesce import reasons
from quiesce.client import AsyncClient, AsyncCoordinator
from quiesce.client.admin import to_status_protos
from quiesce.client.coordinator.snapshot_records import AsyncServedDatabase, AsyncSnapshotRecords
from quiesce.errors import ErrorKind, InvalidDocument, InvalidRequest, NotAllowed, QuiesceError, is_error
from quiesce.limits import STATUS_REQUEST_S, STATUS_ROWS, STATUS_VERTICES
from quiesce.records.schema import Schema
from quiesce.records.types import EDGE_FIELD_PREFIXES
from quiesce.sql.rows import RecordRow
from quiesce.v1.conditions_pb2 import HealthReport
from quiesce.v1.databases_pb2 import Database
from quiesce_cli.node_report import build_node_reports
from quiesce_cli.web.backups import BackupReader
from quiesce_cli.web.databases import describe_database
from quiesce_cli.web.headlines import Headline, Urgency, build_database_headline, build_nodes_headline
from quiesce_cli.web.history import fetch_history
from quiesce_cli.web.jobs import cancel_backup, fetch_jobs, start_backup
from quiesce_cli.web.record_json import decode_submitted_json, graph_element_to_json
from quiesce_cli.web.requests import JSON, WebRequest, build_json_response
from quiesce_cli.web.snapshots import SnapshotExecution, SnapshotPath, compare_with_now, list_readable_snapshots
from quiesce_cli.web.statements import StatementExecution, SubmittedStatement
from quiesce_cli.web.traffic import fetch_traffic
from quiesce_coordinator.health.conditions import ConditionKind
from quiesce_coordinator.health.report import fetch_health
from quiesce_coordinator.health.state import NODE_STATUS_TIMEOUT_S
from quiesce_core.snapshot.lineage import Lineage

# Nothing may be loaded from another host, and no other page may show this one in a frame.
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_PAGE_DIRECTORY = Path(__file__).with_name("page")
# What the page gets if `quiesce web` has no address of a coordinator.
_NO_COORDINATOR_HEADLINE = Headline(Urgency.NOTE, ("Unknown: `quiesce web` was started without --coordinator.",))
_NO_BACKUPS: dict[str, dict[str, Any]] = {
    "backups": {"policies": [], "snapshots": []},
    "jobs": {"schedules": [], "jobs": []},
    "repositories": {"repositories": []},
    "job": {"job": None},
    "history": {},
    "retention": {"decisions": {}},
    "readable-snapshots": {"snapshots": [], "unreadable": []},
}
Result = TypeVar("Result")


class PageFiles:
    """The files of the page by their paths, compressed. The page itself has the empty path."""

    def __init__(self, directory: Path = _PAGE_DIRECTORY) -> None:
        self._files = {}
        for path in directory.rglob("*.*"):
            content = path.read_bytes()
            media_type = mimetypes.guess_type(path.name)[0] or "application/octet-stream"
            etag = f'"{hashlib.sha256(content).hexdigest()[:32]}"'
            name = path.relative_to(directory).as_posix()
            self._files["" if name == "index.html" else f"status/{name}"] = (
                gzip.compress(content, mtime=0),
                media_type,
                etag,
            )

    def serve_file(self, path: str, headers: Headers) -> Response | None:
        """Return a file, or None if there is no such file."""
        if path not in self._files:
            return None
        content, media_type, etag = self._files[path]
        # The browser asks each time whether its copy is current, so a new version is used at once.
        response_headers = {
            "ETag": etag,
            "Cache-Control": "no-cache",
            "Content-Security-Policy": _CONTENT_SECURITY_POLICY,
            "Vary": "Accept-Encoding",
        }
        if headers.get("if-none-match") == etag:
            return Response(None, HTTPStatus.NOT_MODIFIED, response_headers)
        if "gzip" in headers.get("accept-encoding", ""):
            return Response(
                content, HTTPStatus.OK, response_headers | {"Content-Encoding": "gzip"}, media_type=media_type
            )
        return Response(gzip.decompress(content), HTTPStatus.OK, response_headers, media_type=media_type)


class StatusPage:
    """The JSON that the page reads.

    Args:
        cluster: the addresses of the nodes.
        coordinator: the addresses of the coordinators. Empty: unknown.
    """

    def __init__(self, cluster: str, coordinator: str) -> None:
        self._cluster = cluster
        self._coordinator = coordinator
        # A user's clients end with the client for the nodes, which belongs to the log-in.
        self._readers: WeakKeyDictionary[AsyncClient, BackupReader] = WeakKeyDictionary()
        self._lineage: Lineage | None = None
        self.routes: dict[tuple[str, str], Callable[[WebRequest], Awaitable[Any]]] = {
            ("GET", "health"): self._fetch_report,
            ("GET", "nodes"): self._read_nodes,
            ("GET", "backups"): self._read_backups,
            ("GET", "repositories"): self._read_repositories,
            ("GET", "jobs"): self._read_jobs,
            ("GET", "job"): self._read_job,
            ("GET", "traffic"): self._read_traffic,
            ("POST", "start-backup"): self._start_backup,
            ("POST", "cancel-backup"): self._cancel_backup,
            ("GET", "retention"): self._read_retention,
            ("GET", "snapshot"): self._read_snapshot,
            ("GET", "history"): self._read_history,
            ("GET", "databases"): list_databases,
            ("GET", "readable-snapshots"): self._list_readable_snapshots,
            ("GET", "database"): self._show_database,
            ("POST", "query"): self._run_query,
            ("POST", "graph"): self._read_graph,
            ("POST", "diff"): self._compare_with_now,
        }

    async def respond(self, request: WebRequest) -> Response:
        """Answer a request for JSON. The first argument of the path says what. Raises QuiesceError."""
        name = request.get_path_argument(0)
        if name in _NO_BACKUPS and not self._coordinator:
            return build_json_response({"answer": _NO_COORDINATOR_HEADLINE, **_NO_BACKUPS[name]})
        handler = self.routes.get((request.method, name))
        if handler is None:
            return _build_error_response(HTTPStatus.NOT_FOUND, "NOT_FOUND", "The status page has no such path.")
        try:
            # Statements and the buttons have limits of their own.
            async with asyncio.timeout(STATUS_REQUEST_S if request.method == "GET" else None):
                result = await handler(request)
            return result if isinstance(result, Response) else build_json_response(result)
        except TimeoutError:
            detail = f"No answer within {STATUS_REQUEST_S} s."
            return _build_error_response(HTTPStatus.GATEWAY_TIMEOUT, "DEADLINE_EXCEEDED", detail)

    async def _fetch_report(self, request: WebRequest) -> HealthReport:
        client = request.session.client
        report, state = await fetch_health(client, self._cluster, self._coordinator, client.credentials, refresh=False)
        if isinstance(state.read_error, NotAllowed):
            # A user who may only read data has come for the data. Nothing is wrong with the cluster.
            conditions = [known for known in report.conditions if known.kind != ConditionKind.STATE_UNKNOWN]
            del report.conditions[:]
            report.conditions.extend(conditions)
        return report

    async def _read_nodes(self, request: WebRequest) -> dict[str, Any]:
        statuses = to_status_protos(await request.session.client.admin.statuses(timeout=NODE_STATUS_TIMEOUT_S))
        return {"answer": build_nodes_headline(statuses), "nodes": build_node_reports(statuses)}

    async def _read_backups(self, request: WebRequest) -> dict[str, Any]:
        """`zone` is the time zone of the calendar."""
        try:
            zone = ZoneInfo(request.options.get("zone", "UTC"))
        except (KeyError, ValueError, OSError):
            zone = ZoneInfo("UTC")
        return await self._get_backup_reader(request).read_overview(
            await self._fetch_lineage(request), zone, lambda: self._fetch_report(request)
        )

    async def _read_repositories(self, request: WebRequest) -> dict[str, Any]:
        return await self._get_backup_reader(request).read_repositories(await self._fetch_lineage(request))

    async def _fetch_lineage(self, request: WebRequest) -> Lineage | None:
        """Return the lineage of the cluster, because clusters may share a repository. None: no node has answered."""
        client = request.session.client
        if self._lineage is None or self._lineage.cluster_id != client.cluster_id:
            with contextlib.suppress(QuiesceError):
                members = (await client.admin.members()).proto
                if members.standby:
                    # Not cached, because the lineage of a standby advances with each change.
                    return Lineage.from_member_list(members)
                self._lineage = Lineage.from_member_list(members)
        return self._lineage

    async def _read_jobs(self, request: WebRequest) -> dict[str, Any]:
        return await fetch_jobs(request.session.client, self._get_coordinator(request))

    async def _read_traffic(self, request: WebRequest) -> dict[str, Any]:
        return await fetch_traffic(request.session.client, request.options)

    async def _start_backup(self, request: WebRequest) -> dict[str, Any]:
        return await start_backup(request, self._get_coordinator(request))

    async def _cancel_backup(self, request: WebRequest) -> dict[str, Any]:
        return await cancel_backup(request, self._get_coordinator(request))

    async def _read_job(self, request: WebRequest) -> dict[str, Any]:
        return await self._get_backup_reader(request).read_job(request.get_path_argument(1))

    async def _read_retention(self, request: WebRequest) -> dict[str, Any]:
        return await self._get_backup_reader(request).read_retention_plans()

    async def _read_snapshot(self, request: WebRequest) -> dict[str, Any]:
        return await self._get_backup_reader(request).read_snapshot_details(
            request.get_path_argument(1), request.options.get("repository", "")
        )

    async def _read_history(self, request: WebRequest) -> dict[str, Any]:
        return await fetch_history(self._get_snapshot_client(request), request.get_path_argument(1), request.options)

    def _get_backup_reader(self, request: WebRequest) -> BackupReader:
        if not self._coordinator:
            raise InvalidRequest(detail="`quiesce web` was started without --coordinator, so it has no backups")
        client = request.session.client
        if client not in self._readers:
            self._readers[client] = BackupReader(AsyncCoordinator(self._coordinator, **client.credentials))
        return self._readers[client]

    def _get_coordinator(self, request: WebRequest) -> AsyncCoordinator:
        """Return the client for the coordinator that has the token of the request's user."""
        return self._get_backup_reader(request).coordinator

    # --- the views Data and Query. The second argument of a path is a live database, or a `SnapshotPath`.

    async def _list_readable_snapshots(self, request: WebRequest) -> dict[str, Any]:
        return await list_readable_snapshots(self._get_snapshot_client(request))

    async def _show_database(self, request: WebRequest) -> dict[str, Any]:
        """Return the classes of a database, with their properties, indexes and numbers of records."""
        name = request.get_path_argument(1)
        session = request.session
        path = SnapshotPath.parse(name)
        if path is None:
            return _database_to_json(await session.client.raw.get_definition(name), session.user)
        opened = await self._open_snapshot(request, path)
        return _database_to_json(opened.definition, session.user) | {"point": opened.point and opened.point.proto}

    async def _run_query(self, request: WebRequest) -> Response:
        """Run a statement that only reads, and return at most STATUS_ROWS rows."""
        statement = SubmittedStatement(await _read_statement_text(request), limit=STATUS_ROWS)
        body = await self._execute(request, statement, StatementExecution.render_json)
        return Response(body, HTTPStatus.OK, media_type=JSON)

    async def _read_graph(self, request: WebRequest) -> dict[str, Any]:
        """Run a query, and return its vertices and edges. A vertex has the numbers of its edges, not their ids."""
        statement = SubmittedStatement(await _read_statement_text(request), graph=True, limit=STATUS_VERTICES)
        return await self._execute(request, statement, _build_graph_json)

    async def _execute(
        self, request: WebRequest, statement: SubmittedStatement, render: Callable[[StatementExecution], Result]
    ) -> Result:
        name = request.get_path_argument(1)
        if (path := SnapshotPath.parse(name)) is not None:
            opened = await self._open_snapshot(request, path)
            return await request.run_in_thread(
                lambda thread: render(SnapshotExecution(request, thread, statement, opened))
            )
        request.session = replace(request.session, database=name)
        return await request.run_in_thread(
            lambda thread: render(StatementExecution(request, thread, statement, read_only=True))
        )

    async def _compare_with_now(self, request: WebRequest) -> dict[str, Any]:
        """Compare a snapshot with the live database. A third argument is a class whose records are wanted."""
        await request.read_body()
        if (path := SnapshotPath.parse(request.get_path_argument(1))) is None:
            raise InvalidRequest(detail="a comparison needs a snapshot")
        opened = await self._open_snapshot(request, path)
        lineage = await self._fetch_lineage(request)
        return await compare_with_now(request, path, opened, lineage, request.get_path_argument(2))

    async def _open_snapshot(self, request: WebRequest, path: SnapshotPath) -> AsyncServedDatabase:
        return await self._get_snapshot_client(request).open(
            path.snapshot_id, path.database, repository=path.repository, at=path.at or None
        )

    def _get_snapshot_client(self, request: WebRequest) -> AsyncSnapshotRecords:
        return self._get_coordinator(request).snapshot_records


def _build_error_response(status: HTTPStatus, reason: str, message: str) -> Response:
    return build_json_response({"reason": reason, "message": message}, status)


def build_page_error_response(error: QuiesceError) -> Response:
    """Return an error in the form that the page reads."""
    statuses: dict[ErrorKind, HTTPStatus] = {
        NotAllowed: HTTPStatus.FORBIDDEN,
        reasons.request_too_large: HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    }
    status = next((status for kind, status in statuses.items() if is_error(error, kind)), HTTPStatus.BAD_REQUEST)
    return _build_error_response(
        HTTPStatus.SERVICE_UNAVAILABLE if error.retryable else status, error.reason, error.message()
    )


def build_login_required_response(message: str = "Log in first.") -> Response:
    """Return the answer to a request without a session."""
    return _build_error_response(HTTPStatus.UNAUTHORIZED, "NOT_AUTHENTICATED", message)


def parse_login_body(body: bytes) -> tuple[str, str]:
    """Return the name and the password in a request.

    Raises:
        InvalidRequest: there are none.
    """
    try:
        payload = decode_submitted_json(body, dict[str, str])
        return payload["user"], payload["password"]
    except (InvalidDocument, KeyError):
        # Without the cause, which may quote the password.
        raise InvalidRequest(detail="a log-in needs `user` and `password`") from None


async def list_databases(request: WebRequest) -> dict[str, Any]:
    """Return the names of the databases."""
    return {"databases": [database.name for database in await request.session.client.raw.list_databases()]}


def _database_to_json(database: Database, user: str) -> dict[str, Any]:
    description = describe_database(database, user)
    schema = Schema(database)
    kinds = {
        definition.name: "vertex"
        if schema.is_subclass(definition.name, "V")
        else "edge"
        if schema.is_subclass(definition.name, "E")
        else ""
        for definition in database.classes
    }
    classes = [{**class_json, "kind": kinds[class_json["name"]]} for class_json in description["classes"]]
    records = sum(cluster.records for cluster in database.clusters)
    return {"answer": build_database_headline(database), "classes": classes, "records": records}


def _build_graph_json(execution: StatementExecution) -> dict[str, Any]:
    vertices, edges = execution.collect_subgraph()
    visible_rids = {str(vertex.rid) for vertex in vertices[:STATUS_VERTICES]}
    edge_objects = [graph_element_to_json(edge) for edge in edges]
    return {
        "vertices": [_vertex_to_json(vertex) for vertex in vertices[:STATUS_VERTICES]],
        "edges": [edge for edge in edge_objects if {str(edge.get("out")), str(edge.get("in"))} <= visible_rids],
        "hidden": len(vertices) - len(visible_rids),
    }


async def _read_statement_text(request: WebRequest) -> str:
    try:
        return str((await request.parse_body(lambda body: decode_submitted_json(body, dict[str, str])))["command"])
    except (InvalidDocument, KeyError):
        raise InvalidRequest(detail="the request has no `command`") from None


def _vertex_to_json(row: RecordRow) -> dict[str, Any]:
    fields = graph_element_to_json(row)
    links = {
        name: value
        for name, value in fields.items()
        if name.startswith(EDGE_FIELD_PREFIXES) and isinstance(value, list)
    }
    return {name: value for name, value in fields.items() if name not in links} | {
        "@edges": {name: len(value) for name, value in links.items() if value}
    }
