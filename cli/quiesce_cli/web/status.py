"""Serves the JSON API under `/status/` that the status page calls.

Each request runs with the logged-in user's rights. The page can start and cancel backups, but cannot change any data.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import replace
from http import HTTPStatus
from typing import Any
from weakref import WeakKeyDictionary
from zoneinfo import ZoneInfo

from starlette.responses import Response

from quiesce.client import AsyncClient, AsyncCoordinator
from quiesce.client.admin import to_status_protos
from quiesce.client.coordinator.snapshot_records import AsyncServedDatabase, AsyncSnapshotRecords
from quiesce.durations import NODE_STATUS_TIMEOUT_S
from quiesce.errors import InvalidDocument, InvalidRequest, NotAllowed, QuiesceError, RequestTooLarge
from quiesce.limits import STATUS_REQUEST_S, STATUS_ROWS, STATUS_VERTICES
from quiesce.records.schema import Schema, load_time_zone
from quiesce.records.types import EDGE_FIELD_PREFIXES
from quiesce.sql.rows import RecordRow
from quiesce.time_parser import parse_time_ms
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
from quiesce_cli.web.snapshots import (
    SnapshotExecution,
    SnapshotPath,
    compare_with_now,
    describe_origin,
    list_readable_snapshots,
)
from quiesce_cli.web.statements import StatementExecution, SubmittedStatement
from quiesce_cli.web.traffic import fetch_traffic
from quiesce_coordinator.health.conditions import ConditionKind
from quiesce_coordinator.health.report import fetch_health
from quiesce_core.snapshot.lineage import Lineage

# Placeholder responses for when no coordinator address is configured.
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


class StatusPage:
    """The status page's JSON API.

    Args:
        cluster: the node addresses.
        coordinator: the coordinator addresses, or empty if none are configured.
    """

    def __init__(self, cluster: str, coordinator: str) -> None:
        """Set up the status page's API for the given node and coordinator addresses."""
        self._cluster = cluster
        self._coordinator = coordinator
        # Keyed weakly by the login's node client, so that a user's coordinator client goes away with the login.
        self._readers: WeakKeyDictionary[AsyncClient, BackupReader] = WeakKeyDictionary()
        # The cluster's cached ancestry, which identifies its snapshots in a shared repository.
        self._lineage: Lineage | None = None
        # Maps (HTTP method, endpoint under /status/) to the handler.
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
            ("GET", "time"): _parse_time,
            ("GET", "databases"): list_databases,
            ("GET", "readable-snapshots"): self._list_readable_snapshots,
            ("GET", "database"): self._show_database,
            ("POST", "query"): self._run_query,
            ("POST", "graph"): self._read_graph,
            ("POST", "diff"): self._compare_with_now,
        }

    async def respond(self, request: WebRequest) -> Response:
        """Dispatch an API request by its first path argument. Raises QuiesceError."""
        name = request.get_path_argument(0)
        if name in _NO_BACKUPS and not self._coordinator:
            return build_json_response({"answer": _NO_COORDINATOR_HEADLINE, **_NO_BACKUPS[name]})
        handler = self.routes.get((request.method, name))
        if handler is None:
            return _build_error_response(HTTPStatus.NOT_FOUND, "NOT_FOUND", "Unknown status page endpoint.")
        try:
            # POST requests (statements and backup buttons) enforce their own timeouts.
            async with asyncio.timeout(STATUS_REQUEST_S if request.method == "GET" else None):
                result = await handler(request)
            return result if isinstance(result, Response) else build_json_response(result)
        except TimeoutError:
            detail = f"The request timed out after {STATUS_REQUEST_S} s."
            return _build_error_response(HTTPStatus.GATEWAY_TIMEOUT, "DEADLINE_EXCEEDED", detail)

    async def _fetch_report(self, request: WebRequest) -> HealthReport:
        client = request.session.client
        report, state = await fetch_health(client, self._cluster, self._coordinator, client.credentials, refresh=False)
        if isinstance(state.read_error, NotAllowed):
            # The state is unknown only because this user may not read it, so do not report a problem with the cluster.
            conditions = [known for known in report.conditions if known.kind != ConditionKind.STATE_UNKNOWN]
            del report.conditions[:]
            report.conditions.extend(conditions)
        return report

    async def _read_nodes(self, request: WebRequest) -> dict[str, Any]:
        statuses = to_status_protos(await request.session.client.admin.statuses(timeout=NODE_STATUS_TIMEOUT_S))
        return {"answer": build_nodes_headline(statuses), "nodes": build_node_reports(statuses)}

    async def _read_backups(self, request: WebRequest) -> dict[str, Any]:
        """Return the backup overview. The `zone` query parameter sets the calendar's time zone."""
        try:
            zone = ZoneInfo(request.options.get("zone", "UTC"))
        except KeyError, ValueError, OSError:
            zone = ZoneInfo("UTC")
        return await self._get_backup_reader(request).read_overview(
            await self._fetch_lineage(request), zone, lambda: self._fetch_report(request)
        )

    async def _read_repositories(self, request: WebRequest) -> dict[str, Any]:
        return await self._get_backup_reader(request).read_repositories(await self._fetch_lineage(request))

    async def _fetch_lineage(self, request: WebRequest) -> Lineage | None:
        """Return the cluster's lineage, which identifies its snapshots in a shared repository, or None if unknown."""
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
            raise InvalidRequest(
                detail="backups are unavailable because `quiesce web` was started without --coordinator"
            )
        client = request.session.client
        if client not in self._readers:
            self._readers[client] = BackupReader(AsyncCoordinator(self._coordinator, **client.credentials))
        return self._readers[client]

    def _get_coordinator(self, request: WebRequest) -> AsyncCoordinator:
        """Return a coordinator client that uses the requesting user's token."""
        return self._get_backup_reader(request).coordinator

    # --- The Data and Query views. The second path argument is a live database's name or a `SnapshotPath`.

    async def _list_readable_snapshots(self, request: WebRequest) -> dict[str, Any]:
        return await list_readable_snapshots(self._get_snapshot_client(request))

    async def _show_database(self, request: WebRequest) -> dict[str, Any]:
        """Return a database's classes, with their properties, indexes and record counts."""
        name = request.get_path_argument(1)
        session = request.session
        path = SnapshotPath.parse(name)
        if path is None:
            return _database_to_json(await session.client.raw.get_definition(name), session.user)
        opened = await self._open_snapshot(request, path)
        point = opened.point.proto if opened.point else None
        return _database_to_json(opened.definition, session.user) | {"point": point, "origin": describe_origin(opened)}

    async def _run_query(self, request: WebRequest) -> Response:
        """Run a read-only statement, with a default limit of STATUS_ROWS rows."""
        statement = SubmittedStatement(await _read_statement_text(request), limit=STATUS_ROWS)
        body = await self._execute(request, statement, StatementExecution.render_json)
        return Response(body, HTTPStatus.OK, media_type=JSON)

    async def _read_graph(self, request: WebRequest) -> dict[str, Any]:
        """Run a query, and return its vertices and edges. Vertices carry edge counts instead of edge ids."""
        statement = SubmittedStatement(await _read_statement_text(request), graph=True, limit=STATUS_VERTICES)
        return await self._execute(request, statement, _build_graph_json)

    async def _execute[Result](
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
        """Compare a snapshot with the live database. An optional third path argument selects one class's records."""
        await request.read_body()
        if (path := SnapshotPath.parse(request.get_path_argument(1))) is None:
            raise InvalidRequest(detail="specify the snapshot to compare as DATABASE@SNAPSHOT@REPOSITORY")
        opened = await self._open_snapshot(request, path)
        lineage = await self._fetch_lineage(request)
        records = self._get_snapshot_client(request)
        return await compare_with_now(request, records, path, opened, lineage, request.get_path_argument(2))

    async def _open_snapshot(self, request: WebRequest, path: SnapshotPath) -> AsyncServedDatabase:
        return await self._get_snapshot_client(request).open(
            path.snapshot_id, path.database, repository=path.repository, at=path.at or None
        )

    def _get_snapshot_client(self, request: WebRequest) -> AsyncSnapshotRecords:
        return self._get_coordinator(request).snapshot_records


async def _parse_time(request: WebRequest) -> dict[str, Any]:
    """Parse the `text` of a time field in the browser's time `zone`, so that the page accepts what `--at` accepts."""
    zone = load_time_zone(request.options.get("zone", "UTC"))
    try:
        return {"time_ms": parse_time_ms(request.options.get("text", ""), zone)}
    except ValueError as error:
        raise InvalidRequest(detail=str(error)) from None


def _build_error_response(status: HTTPStatus, reason: str, message: str) -> Response:
    return build_json_response({"reason": reason, "message": message}, status)


def build_page_error_response(error: QuiesceError) -> Response:
    """Return an error response in the status page's format."""
    statuses: dict[type[QuiesceError], HTTPStatus] = {
        NotAllowed: HTTPStatus.FORBIDDEN,
        RequestTooLarge: HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    }
    status = next((status for kind, status in statuses.items() if isinstance(error, kind)), HTTPStatus.BAD_REQUEST)
    return _build_error_response(
        HTTPStatus.SERVICE_UNAVAILABLE if error.retryable else status, error.reason, error.message()
    )


def build_login_required_response(message: str) -> Response:
    """Return the 401 response for a request without a valid session."""
    return _build_error_response(HTTPStatus.UNAUTHORIZED, "NOT_AUTHENTICATED", message)


def parse_login_body(body: bytes) -> tuple[str, str]:
    """Return the user name and password from a login request. Raises InvalidRequest if either is missing."""
    try:
        payload = decode_submitted_json(body, dict[str, str])
        return payload["user"], payload["password"]
    except InvalidDocument, KeyError:
        # Suppress the cause, because it may contain the password.
        raise InvalidRequest(detail="a login requires the `user` and `password` fields") from None


def parse_code_body(body: bytes) -> str:
    """Return the secret from a request to redeem a login code. Raises InvalidRequest if it is missing."""
    try:
        payload: dict[str, str] = decode_submitted_json(body, dict[str, str])
        # A pasted code often includes the indentation or the end of its line.
        return payload["secret"].strip()
    except InvalidDocument, KeyError:
        # Suppress the cause, because it may contain the secret.
        raise InvalidRequest(detail="a login with a code requires the `secret` field") from None


async def list_databases(request: WebRequest) -> dict[str, Any]:
    """Return the names of the databases."""
    return {"databases": [database.name for database in await request.session.client.raw.list_databases()]}


def _database_to_json(database: Database, user: str) -> dict[str, Any]:
    description = describe_database(database, user)
    schema = Schema(database)
    classes = [
        {**class_json, "kind": _get_class_kind(class_json["name"], schema)} for class_json in description["classes"]
    ]
    records = sum(cluster.records for cluster in database.clusters)
    return {"answer": build_database_headline(database), "classes": classes, "records": records}


def _get_class_kind(class_name: str, schema: Schema) -> str:
    if schema.is_subclass(class_name, "V"):
        return "vertex"
    if schema.is_subclass(class_name, "E"):
        return "edge"
    return ""


def _build_graph_json(execution: StatementExecution) -> dict[str, Any]:
    vertices, edges = execution.collect_subgraph()
    visible_rids = {str(vertex.rid) for vertex in vertices[:STATUS_VERTICES]}
    edge_objects = [graph_element_to_json(edge) for edge in edges]
    return {
        "vertices": [_vertex_to_json(vertex) for vertex in vertices[:STATUS_VERTICES]],
        "edges": [edge for edge in edge_objects if {str(edge.get("out")), str(edge.get("in"))} <= visible_rids],
        "hidden": len(vertices) - len(visible_rids),
        "origin": execution.origin,
    }


async def _read_statement_text(request: WebRequest) -> str:
    try:
        payload = await request.parse_body(lambda body: decode_submitted_json(body, dict[str, str]))
        return str(payload["command"])
    except InvalidDocument, KeyError:
        raise InvalidRequest(detail="the body must be a JSON object with a `command` field") from None


def _vertex_to_json(row: RecordRow) -> dict[str, Any]:
    """Convert a vertex to JSON, replacing its edge lists with counts under `@edges`."""
    fields = graph_element_to_json(row)
    links = {
        name: value
        for name, value in fields.items()
        if name.startswith(EDGE_FIELD_PREFIXES) and isinstance(value, list)
    }
    other_fields = {name: value for name, value in fields.items() if name not in links}
    edge_counts = {name: len(value) for name, value in links.items() if value}
    return other_fields | {"@edges": edge_counts}
