"""OrientDB's HTTP endpoints for whole databases: /listDatabases, /database, /export and /import.

Exports and imports are CPU-intensive, so each runs in a separate thread with its own event loop. An export writes to
the response through a pipe, so it blocks when the client reads slowly.
"""

import asyncio
import contextlib
import contextvars
import os
import platform
from collections.abc import AsyncGenerator, Awaitable, Callable
from http import HTTPStatus
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, cast
from urllib.parse import quote

import msgspec
from starlette.responses import Response, StreamingResponse

from quiesce.client import AsyncClient
from quiesce.client.sql.statements import StatementThread
from quiesce.errors import QuiesceError
from quiesce.limits import HTTP_WAIT_S
from quiesce.records.schema import Schema
from quiesce.rpc.credentials import uses_tls
from quiesce.text import format_amount
from quiesce.unicode import to_lower_case
from quiesce.v1.access_pb2 import RIGHT_SCHEMA
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition, PropertyDefinition
from quiesce.v1.orientdb_files_pb2 import ImportHeader
from quiesce_cli.web.requests import WebRequest, build_json_response
from quiesce_core.orientdb import ExportProgress, ImportOptions, ImportReport, export_database, import_database
from quiesce_core.server.access import Caller

# The OrientDB version whose interface we emulate. Clients check it.
ORIENTDB_VERSION = "3.2.27"


async def list_databases(request: WebRequest) -> Response:
    """GET /listDatabases."""
    names = [database.name for database in await request.session.client.raw.list_databases()]
    return build_json_response({"@type": "d", "@version": 0, "databases": names})


async def read_database(request: WebRequest) -> Response:
    """GET /database/DATABASE."""
    database = await request.session.client.raw.get_definition(request.get_path_argument(0))
    return build_json_response(describe_database(database, request.session.user))


async def create_database(request: WebRequest) -> Response:
    """POST /database/DATABASE/STORAGE/TYPE. STORAGE and TYPE are ignored, since there is only one kind of database."""
    database = await request.session.client.raw.create_database(request.get_path_argument(0))
    return build_json_response(describe_database(database, request.session.user))


async def drop_database(request: WebRequest) -> Response:
    """DELETE /database/DATABASE."""
    await request.session.client.drop_database(request.get_path_argument(0))
    return Response(None, HTTPStatus.NO_CONTENT)


def describe_database(database: Database, user: str) -> dict[str, Any]:
    """Return a database's schema and settings in the format of OrientDB's response to GET /database."""
    schema = Schema(database)
    # Clients expect all of these keys, and use the two patterns to format dates.
    values = {
        "dateFormat": "yyyy-MM-dd",
        "dateTimeFormat": "yyyy-MM-dd HH:mm:ss",
        "localeCountry": "",
        "localeLanguage": "en",
        "charSet": "UTF-8",
        "timezone": schema.time_zone_name,
        "clusterSelection": None,
        "minimumClusters": 1,
        "conflictStrategy": None,
    }
    return {
        "server": {
            "version": ORIENTDB_VERSION,
            "build": f"quiesce {version('quiesce')}",
            "osName": platform.system(),
            "osVersion": platform.release(),
            "osArch": platform.machine(),
            "conflictStrategies": ["version"],
            "clusterSelectionStrategies": ["round-robin", "default", "balanced"],
        },
        "classes": [_describe_class(definition, schema) for definition in database.classes],
        "clusters": [
            {"id": cluster.id, "name": cluster.name, "records": cluster.records, "conflictStrategy": None}
            | dict.fromkeys(("size", "filled", "maxSize", "files"), "-")
            for cluster in database.clusters
        ],
        "currentUser": user,
        "indexes": [
            {"name": index.name, "configuration": _describe_index(index, schema)} for index in database.indexes
        ],
        "config": {
            "values": [{"name": name, "value": value} for name, value in values.items()],
            "properties": [{"name": "strictSql", "value": "true"}],
        },
    }


def _describe_class(definition: ClassDefinition, schema: Schema) -> dict[str, Any]:
    """Return a class in OrientDB's JSON format, where cluster id -1 means "none", as for an abstract class.

    The `properties` and `indexes` keys are omitted when empty.
    """
    description: dict[str, Any] = {
        "name": definition.name,
        "superClass": definition.super_classes[0] if definition.super_classes else "",
        "superClasses": list(definition.super_classes),
        "alias": definition.short_name or None,
        "abstract": definition.abstract,
        "strictmode": definition.strict_mode,
        "clusters": list(definition.cluster_ids) or [-1],
        "defaultCluster": definition.default_cluster_id if definition.HasField("default_cluster_id") else -1,
        "clusterSelection": definition.cluster_selection or "round-robin",
        "records": schema.count_records(schema.list_cluster_ids(definition.name)),
    }
    if definition.properties:
        description["properties"] = list(map(_describe_property, definition.properties))
    indexes = [
        index
        for index in schema.definition.indexes
        if to_lower_case(index.class_name) == to_lower_case(definition.name)
    ]
    if indexes:
        description["indexes"] = [
            {"name": index.name, "type": index.type, "fields": [index_field.name for index_field in index.fields]}
            for index in indexes
        ]
    return description


def _describe_property(definition: PropertyDefinition) -> dict[str, Any]:
    linked = {"linkedClass": definition.linked_class, "linkedType": definition.linked_type}
    return {
        "name": definition.name,
        **{name: value for name, value in linked.items() if value},
        "type": definition.type,
        "mandatory": definition.mandatory,
        "readonly": definition.read_only,
        "notNull": definition.not_null,
        "min": definition.min if definition.HasField("min") else None,
        "max": definition.max if definition.HasField("max") else None,
        "regexp": definition.regexp if definition.HasField("regexp") else None,
        "collate": definition.collate or "default",
        "defaultValue": definition.default_value if definition.HasField("default_value") else None,
    }


def _describe_index(index: IndexDefinition, schema: Schema) -> dict[str, Any]:
    """Return an index configuration in OrientDB's JSON format. A composite index nests one definition per field."""
    field_descriptions = [
        {
            "className": index.class_name,
            "field": index_field.name,
            "keyType": index_field.key_type,
            "collate": index_field.collate or "default",
        }
        for index_field in index.fields
    ]
    definition: dict[str, Any]
    if len(field_descriptions) == 1:
        definition = field_descriptions[0]
    else:
        definition = {"className": index.class_name, "indexDefinitions": field_descriptions}

    indexed_class = schema.find_class(index.class_name)
    cluster_ids = [] if indexed_class is None else list(indexed_class.cluster_ids)
    return {
        "type": index.type,
        "name": index.name,
        "indexDefinition": definition,
        "clusters": [schema.get_cluster(str(cluster_id)).name for cluster_id in cluster_ids],
        "algorithm": index.algorithm,
        "metadata": msgspec.json.decode(index.metadata) if index.metadata else None,
    }


_CHUNK_BYTES = 64 << 10


class ExportClientProxy:
    """Lets an export thread use a client that belongs to the server's event loop."""

    def __init__(self, client: AsyncClient, thread: StatementThread) -> None:
        self._client = client
        self._thread = thread

    async def scan_packed(self, database: str) -> AsyncGenerator[bytes]:
        """Yield the messages of a scan. Blocking is fine here, because the export thread has no other work."""
        batches = self._client.raw.scan_packed(database)

        async def read_next_batch() -> bytes | None:
            return await anext(batches, None)

        try:
            while (batch := self._thread.run(read_next_batch())) is not None:
                yield batch
        finally:
            self._thread.start(batches.aclose())


class ImportClientProxy:
    """Lets an import thread use a client that belongs to the server's event loop."""

    def __init__(self, client: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._client = client
        self._loop = loop

    @property
    def raw(self) -> ImportClientProxy:
        """A proxy for `AsyncClient.raw`."""
        return ImportClientProxy(self._client.raw, self._loop)

    def database(self, name: str) -> ImportClientProxy:
        """Return a proxy for a database handle."""
        return ImportClientProxy(self._client.database(name), self._loop)

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        """Wrap a client method so that it runs in the server's event loop. Calls may run concurrently."""
        method = getattr(self._client, name)

        async def call_in_server_loop(*args: Any, **kwargs: Any) -> Any:
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(method(*args, **kwargs), self._loop))

        return call_in_server_loop


async def handle_import(request: WebRequest) -> Response:
    """POST /import/DATABASE: import an OrientDB export, optionally compressed, into an empty database.

    The request body is saved to a temporary file, which a thread then imports. The database is replaced only after
    the whole file has been imported and verified, so a failed import leaves it unchanged. The query parameter
    `timeZone` names the time zone of the exported database, and `allowRestricted=true` accepts restricted records.
    """
    session = request.session
    options = ImportOptions(
        replace_empty=True,
        time_zone=request.options.get("timeZone"),
        allow_restricted=to_lower_case(request.options.get("allowRestricted", "")) == "true",
    )
    if uses_tls(session.client.credentials):
        # Only clusters with TLS enforce rights. The nodes check this right too, but only after the whole upload.
        caller = Caller.from_user((await session.client.users.who_am_i()).proto)
        caller.authorize_request(ImportHeader(database=session.database), RIGHT_SCHEMA)

    # The proxy lets the import thread use the client, which belongs to this event loop.
    client = cast("AsyncClient", ImportClientProxy(session.client, asyncio.get_running_loop()))
    with contextlib.ExitStack() as upload:
        # Acquire the slot before the upload, or concurrent uploads could fill the disk.
        slot = upload.enter_context(
            await request.capacity.imports_exports.wait_and_acquire(session.principal, HTTP_WAIT_S)
        )
        file = upload.enter_context(TemporaryFile(prefix="quiesce-import-"))
        await request.save_body(file)
        # From here on, the thread owns the slot and the file.
        upload.pop_all()

    context = contextvars.copy_context()
    report = await slot.run_in_thread(lambda: context.run(_import_file, client, file, session.database, options))
    text = f"Database imported correctly: {format_amount(report.records, 'records')}."
    if report.dates_not_at_midnight:
        text += f" Found {format_amount(report.dates_not_at_midnight, 'DATE values')} with a time other than midnight."
    return build_json_response({"responseText": text})


def _import_file(client: AsyncClient, file: IO[bytes], database: str, options: ImportOptions) -> ImportReport:
    """Import a temporary file, and close it."""
    with file:
        path = Path(f"/proc/self/fd/{file.fileno()}")
        try:
            return asyncio.run(import_database(client, path, database, options))
        except QuiesceError as error:
            raise error.replace_in_fields(str(path), "The request body") from error


class _ExportHeaders(ExportProgress):
    """Collects the response headers of an export, which has no other way to report what it omits."""

    def __init__(self, database: str) -> None:
        self.headers = {"Content-Disposition": f"attachment; filename={quote(database)}.gz"}

    def on_classes_withheld(self, names: list[str]) -> None:
        self.headers["Quiesce-Omitted-Classes"] = ", ".join(map(quote, names))


async def handle_export(request: WebRequest) -> Response:
    """GET /export/DATABASE: stream a consistent, gzip-compressed export of the database.

    A thread writes the export into a pipe, and the response reads from that pipe. We wait for the first chunk before
    sending the headers, so that an early failure still produces a proper error response.
    """
    session = request.session
    slot = await request.capacity.imports_exports.wait_and_acquire(session.principal, HTTP_WAIT_S)
    # This starts no thread. It lets the export thread run the client's calls on this event loop.
    loop_bridge = StatementThread()
    context = contextvars.copy_context()
    try:
        read_fd, write_fd = os.pipe()
    except OSError:
        slot.release()
        raise
    # Closing the reader at the end of the request stops the export at its next write.
    reader = request.cleanup.enter_context(os.fdopen(read_fd, "rb", buffering=0))

    progress = _ExportHeaders(session.database)

    def run_export() -> None:
        client = ExportClientProxy(session.client, loop_bridge)
        try:
            # The pipe breaks if the client disconnects.
            with contextlib.suppress(BrokenPipeError):
                asyncio.run(export_database(client, session.database, write_fd, progress=progress))
        finally:
            os.close(write_fd)

    export_task = asyncio.create_task(slot.run_in_thread(lambda: context.run(run_export)))
    # Retrieve any exception, or asyncio would log it as "never retrieved" after the client disconnects.
    export_task.add_done_callback(lambda task: task.cancelled() or task.exception())

    content = asyncio.StreamReader()
    pipe, _ = await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(content), reader)
    request.cleanup.callback(pipe.close)
    first_chunk = await content.read(_CHUNK_BYTES)
    if not first_chunk:
        # The export failed before it wrote anything. This raises its error.
        await export_task

    async def stream_chunks() -> AsyncGenerator[bytes]:
        chunk = first_chunk
        while chunk:
            yield chunk
            chunk = await content.read(_CHUNK_BYTES)
        # An error here aborts the connection, so the client cannot mistake a truncated file for a complete one.
        await export_task

    return StreamingResponse(stream_chunks(), headers=progress.headers, media_type="application/x-gzip")
