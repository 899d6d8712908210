"""The paths for whole databases: /listDatabases and /database, and /export and /import for files in OrientDB's format.

An export or import runs in a thread with its own event loop, because it computes much. An export also blocks while its
client reads slowly: a pipe connects it to the answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import platform
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, cast

import msgspec
from starlette.responses import Response, StreamingResponse

from quiesce.client import AsyncClient
from quiesce.client.statements import StatementThread
from quiesce.limits import HTTP_TRANSFERS
from quiesce.orientdb import ImportOptions, ImportReport, export_database, import_export
from quiesce.orientdb.import_plan import ImportClient
from quiesce.sql.catalog import Catalog
from quiesce.text import amount
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import ClassDefinition, Database, IndexDefinition, PropertyDefinition
from quiesce.web.requests import WebRequest, json_response

# The version of OrientDB whose interface this is. Clients compare it.
ORIENTDB_VERSION = "3.2.27"


async def list_databases(request: WebRequest) -> Response:
    """GET /listDatabases."""
    names = [database.name for database in await request.session.client.list_databases()]
    return json_response({"@type": "d", "@version": 0, "databases": names})


async def read_database(request: WebRequest) -> Response:
    """GET /database/DATABASE."""
    database = await request.session.client.database(request.argument(0))
    return json_response(describe_database(database, request.session.user))


async def create_database(request: WebRequest) -> Response:
    """POST /database/DATABASE/STORAGE/TYPE. Storage and type have no effect: a cluster has one kind of database."""
    database = await request.session.client.create_database(request.argument(0))
    return json_response(describe_database(database, request.session.user))


async def drop_database(request: WebRequest) -> Response:
    """DELETE /database/DATABASE."""
    await request.session.client.drop_database(request.argument(0))
    return Response(None, HTTPStatus.NO_CONTENT)


def describe_database(database: Database, user: str) -> dict[str, Any]:
    """Return the description of a database with its schema, in OrientDB's form."""
    catalog = Catalog(database)
    # Clients format dates like this, and expect these names.
    values = {
        "dateFormat": "yyyy-MM-dd",
        "dateTimeFormat": "yyyy-MM-dd HH:mm:ss",
        "localeCountry": "",
        "localeLanguage": "en",
        "charSet": "UTF-8",
        "timezone": "UTC",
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
        "classes": [_class(definition, catalog) for definition in database.classes],
        "clusters": [
            {"id": one.id, "name": one.name, "records": one.records, "conflictStrategy": None}
            | dict.fromkeys(("size", "filled", "maxSize", "files"), "-")
            for one in database.clusters
        ],
        "currentUser": user,
        "indexes": [{"name": one.name, "configuration": _index(one, catalog)} for one in database.indexes],
        "config": {
            "values": [{"name": name, "value": value} for name, value in values.items()],
            "properties": [{"name": "strictSql", "value": "true"}],
        },
    }


def _class(definition: ClassDefinition, catalog: Catalog) -> dict[str, Any]:
    found: dict[str, Any] = {
        "name": definition.name,
        "superClass": definition.super_classes[0] if definition.super_classes else "",
        "superClasses": list(definition.super_classes),
        "alias": definition.short_name or None,
        "abstract": definition.abstract,
        "strictmode": definition.strict_mode,
        "clusters": list(definition.cluster_ids) or [-1],
        "defaultCluster": definition.default_cluster_id if definition.HasField("default_cluster_id") else -1,
        "clusterSelection": definition.cluster_selection or "round-robin",
        "records": catalog.records(catalog.class_clusters(definition.name)),
    }
    if definition.properties:
        found["properties"] = list(map(_property, definition.properties))
    indexes = [one for one in catalog.database.indexes if lower_case(one.class_name) == lower_case(definition.name)]
    if indexes:
        found["indexes"] = [
            {"name": one.name, "type": one.type, "fields": [part.name for part in one.fields]} for one in indexes
        ]
    return found


def _property(one: PropertyDefinition) -> dict[str, Any]:
    linked = {"linkedClass": one.linked_class, "linkedType": one.linked_type}
    return {
        "name": one.name,
        **{name: value for name, value in linked.items() if value},
        "type": one.type,
        "mandatory": one.mandatory,
        "readonly": one.read_only,
        "notNull": one.not_null,
        "min": one.min if one.HasField("min") else None,
        "max": one.max if one.HasField("max") else None,
        "regexp": one.regexp if one.HasField("regexp") else None,
        "collate": one.collate or "default",
        "defaultValue": one.default_value if one.HasField("default_value") else None,
    }


def _index(one: IndexDefinition, catalog: Catalog) -> dict[str, Any]:
    owner = catalog.find_class(one.class_name)
    parts = [
        {
            "className": one.class_name,
            "field": part.name,
            "keyType": part.key_type,
            "collate": part.collate or "default",
        }
        for part in one.fields
    ]
    return {
        "type": one.type,
        "name": one.name,
        "indexDefinition": parts[0] if len(parts) == 1 else {"className": one.class_name, "indexDefinitions": parts},
        "clusters": [] if owner is None else [catalog.cluster(str(number)).name for number in owner.cluster_ids],
        "algorithm": one.algorithm,
        "metadata": msgspec.json.decode(one.metadata) if one.metadata else None,
    }


_PART_BYTES = 64 << 10
_uploads = asyncio.Semaphore(HTTP_TRANSFERS)
_transfers = ThreadPoolExecutor(HTTP_TRANSFERS, "quiesce-transfer")


class ThreadSource:
    """The client of the server's event loop, as an export in another thread uses it."""

    def __init__(self, client: AsyncClient, thread: StatementThread) -> None:
        self._client = client
        self._thread = thread

    async def scan_packed(self, database: str) -> AsyncIterator[bytes]:
        """Yield the messages of a scan. This blocks the thread, which has nothing else to do."""
        batches = self._client.scan_packed(database)

        async def following() -> bytes | None:
            return await anext(batches, None)

        try:
            while (batch := self._thread.run(following())) is not None:
                yield batch
        finally:
            self._thread.start(batches.aclose())


class ThreadTarget:
    """The client of the server's event loop, as an import in another thread uses it."""

    def __init__(self, client: AsyncClient, loop: asyncio.AbstractEventLoop) -> None:
        self._client = client
        self._loop = loop

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        """Return a method that runs in the server's event loop. Several may run at once."""
        method = getattr(self._client, name)

        async def call(*values: Any, **named: Any) -> Any:
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(method(*values, **named), self._loop))

        return call


async def import_into(request: WebRequest) -> Response:
    """POST /import/DATABASE: fill a database that has no records. The body is an export, compressed or not.

    The database is replaced after the whole file is imported and checked. If the import fails, it stays as it is.
    """
    client = cast("ImportClient", ThreadTarget(request.session.client, asyncio.get_running_loop()))
    # Otherwise many uploads at once could fill the disk.
    async with _uploads:
        report = await _imported(request, client)
    return json_response({"responseText": f"Database imported correctly: {amount(report.records, 'records')}."})


async def _imported(request: WebRequest, client: ImportClient) -> ImportReport:
    with TemporaryFile(prefix="quiesce-import-") as file:
        await request.save(file)
        path, options = Path(f"/proc/self/fd/{file.fileno()}"), ImportOptions(replace_empty=True)

        def work() -> ImportReport:
            return asyncio.run(import_export(client, path, request.session.database, options))

        return await asyncio.get_running_loop().run_in_executor(_transfers, work)


async def export(request: WebRequest) -> Response:
    """GET /export/DATABASE: the state of the database at one moment."""
    session = request.session
    thread = StatementThread(_transfers)
    receiver, sender = os.pipe()

    def work() -> None:
        try:
            # The pipe breaks if the client leaves.
            with contextlib.suppress(BrokenPipeError):
                asyncio.run(export_database(ThreadSource(session.client, thread), session.database, sender))
        finally:
            os.close(sender)

    content = asyncio.StreamReader()
    pipe, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(content), os.fdopen(receiver, "rb", buffering=0)
    )
    # Without a reader, the next write ends the export.
    request.at_end(pipe.close)
    exporting = asyncio.create_task(thread.result(work))
    first = await content.read(_PART_BYTES)
    if not first:
        # It has failed, and the client gets the error.
        await exporting

    async def parts() -> AsyncGenerator[bytes, None]:
        part = first
        while part:
            yield part
            part = await content.read(_PART_BYTES)
        # If it fails now, the connection breaks, so that the client does not take the file for complete.
        await exporting

    headers = {"Content-Disposition": f"attachment; filename={session.database}.gz"}
    return StreamingResponse(parts(), headers=headers, media_type="application/x-gzip")
