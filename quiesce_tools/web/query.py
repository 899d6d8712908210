"""The service `quiesce.v1.Query`: SQL for gRPC clients, with the sessions and the limits of the HTTP interface."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Any

import grpc.aio

from quiesce.client import AsyncClient
from quiesce.errors import (
    DeadlineExceeded,
    FailedAfterChange,
    MaxResponseBytesExceeded,
    NotAuthenticated,
    wrap_errors_after_change,
)
from quiesce.limits import HTTP_CONNECTIONS, HTTP_STATEMENT_S, HTTP_STATEMENTS
from quiesce.records import Document, RecordKind, encode_columns, encode_document
from quiesce.rpc.credentials import AUTHORIZATION, BEARER
from quiesce.sql.rows import RecordRow, Row
from quiesce.v1 import query_pb2, query_pb2_grpc, record_pb2
from quiesce_core.server.admission import get_max_response_bytes
from quiesce_core.server.calls import Context
from quiesce_core.server.server import RpcServer
from quiesce_tools.web.record_json import convert_json_parameters, decode_submitted_document
from quiesce_tools.web.sessions import WebSessions

QUERY_SERVICE = "quiesce.v1.Query"
# Rows travel in messages of about this size, so that the first ones arrive early.
_BATCH_BYTES = 256 << 10


class QueryService(query_pb2_grpc.QueryServicer):
    """Runs statements in this process, as a client of the cluster with the token of the caller.

    Args:
        sessions: keeps the clients for the tokens.
        cluster: addresses of the cluster's nodes.
        shared: the client for all callers, if the cluster has no users.
    """

    def __init__(self, sessions: WebSessions, cluster: str, shared: AsyncClient) -> None:
        self._sessions = sessions
        self._cluster = cluster
        self._shared = None if shared.credentials["ca"] else shared
        self._credentials = shared.credentials
        self._statement_slots = asyncio.Semaphore(HTTP_STATEMENTS)

    def _create_client(self, token: str) -> AsyncClient:
        return AsyncClient(self._cluster, name="web, gRPC", **self._credentials | {"token": token})

    async def Select(  # noqa: N802
        self, request: query_pb2.SelectRequest, context: Context
    ) -> AsyncGenerator[query_pb2.SelectResponse, None]:
        """Yield the rows of a SELECT in batches."""
        deadline_s = _compute_deadline_s()
        async with (
            self._admit_call(context, deadline_s) as client,
            contextlib.aclosing(_run_select(client, request)) as rows,
            contextlib.aclosing(_batch_rows(rows, min(_BATCH_BYTES, get_max_response_bytes(request)))) as batches,
        ):
            while True:
                async with _enforce_deadline(deadline_s):
                    batch = await anext(batches, None)
                if batch is None:
                    return
                yield batch

    async def Command(self, request: query_pb2.CommandRequest, context: Context) -> query_pb2.CommandResponse:  # noqa: N802
        """Run a statement that changes something, or a script."""

        async def run_statement() -> query_pb2.CommandResponse:
            deadline_s = _compute_deadline_s()
            async with self._admit_call(context, deadline_s) as client, _enforce_deadline(deadline_s):
                values, named = _decode_parameters(request.parameters)
                result = await client.command(request.database, request.statement, *values, **named)
            created = [
                record_pb2.Record(cluster=row.rid.cluster, position=row.rid.position, version=row.version)
                for row in result.records
                if isinstance(row, RecordRow)
            ]
            with wrap_errors_after_change("The database was changed", happened=result.has_changed):
                response = query_pb2.CommandResponse(
                    count=result.count, created=created, batches=result.batches, rows=map(row_to_message, result.rows)
                )
            if result.has_changed and response.ByteSize() > (limit := get_max_response_bytes(request)):
                cause = MaxResponseBytesExceeded(limit=limit).message()
                raise FailedAfterChange(change="The database was changed", cause=cause)
            return response

        running = asyncio.create_task(run_statement())
        # If the caller has disconnected, asyncio would log an error that was never read.
        running.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(running)

    @contextlib.asynccontextmanager
    async def _admit_call(self, context: Context, deadline_s: float) -> AsyncGenerator[AsyncClient, None]:
        """Wait for a place, and provide the client of the caller.

        Raises:
            NotAuthenticated: the call has no valid token.
            DeadlineExceeded: there was no place in time.
        """
        with contextlib.ExitStack() as cleanup:
            client = self._shared
            if client is None:
                authorization = dict(context.invocation_metadata() or ()).get(AUTHORIZATION, "")
                token = (
                    authorization.removeprefix(BEARER).strip()
                    if isinstance(authorization, str) and authorization.startswith(BEARER)
                    else ""
                )
                # A client without a token would have the rights of this process.
                if not token:
                    raise NotAuthenticated(detail="the call has no token")
                client = self._sessions.get_client_for_token(token, self._create_client, cleanup)
            async with _enforce_deadline(deadline_s):
                await self._statement_slots.acquire()
            cleanup.callback(self._statement_slots.release)
            try:
                yield client
            except NotAuthenticated:
                self._sessions.drop_login(client)
                raise


def _compute_deadline_s() -> float:
    return asyncio.get_running_loop().time() + HTTP_STATEMENT_S


@contextlib.asynccontextmanager
async def _enforce_deadline(deadline_s: float) -> AsyncGenerator[None, None]:
    """Raise DeadlineExceeded at this time of the event loop."""
    try:
        async with asyncio.timeout_at(deadline_s):
            yield
    except TimeoutError:
        raise DeadlineExceeded(operation="The statement", seconds=HTTP_STATEMENT_S) from None


def _run_select(client: AsyncClient, request: query_pb2.SelectRequest) -> AsyncGenerator[Row, None]:
    values, named = _decode_parameters(request.parameters)
    return client.query(request.database, request.statement, *values, **named)


async def _batch_rows(
    rows: AsyncGenerator[Row, None], max_bytes: int
) -> AsyncGenerator[query_pb2.SelectResponse, None]:
    """Yield messages of at most `max_bytes` bytes, unless a single row is larger."""
    batch, size_bytes = query_pb2.SelectResponse(), 0
    async for row in rows:
        message = row_to_message(row)
        # Each row has a tag and a length of up to 5 bytes.
        row_bytes = message.ByteSize() + 6
        if batch.rows and size_bytes + row_bytes > max_bytes:
            yield batch
            batch, size_bytes = query_pb2.SelectResponse(), 0
        batch.rows.append(message)
        size_bytes += row_bytes
    if batch.rows:
        yield batch


def create_query_server(
    address: str, certificate: tuple[bytes, bytes] | None, service: query_pb2_grpc.QueryServicer
) -> RpcServer:
    """Return the server for gRPC clients. `certificate` is the key and the certificate; None: plain text."""
    credentials = None if certificate is None else grpc.ssl_server_credentials([certificate])
    # The nodes check the token, because every call of this process presents it.
    server = RpcServer(address, credentials=lambda: credentials, make_authorizer=lambda: None)
    intake = server.create_intake(server.admission.create_pool("query_calls", HTTP_CONNECTIONS))
    query_pb2_grpc.add_QueryServicer_to_server(service, intake.as_server)
    return server


def _decode_parameters(text: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Return the values for `?` and for `:name`. Raises InvalidDocument."""
    if not text:
        return [], {}
    if text.lstrip().startswith(b"["):
        return convert_json_parameters(decode_submitted_document(b'{"?":%b}' % text, where="`parameters`")["?"]), {}
    return [], dict(convert_json_parameters(decode_submitted_document(text, where="`parameters`")))


def row_to_message(row: Row) -> query_pb2.Row:
    """Return a row as clients get it."""
    if not isinstance(row, RecordRow):
        return query_pb2.Row(body=encode_columns(_replace_rows_with_links(dict(row.items())), where="the row"))
    blob = row.kind is RecordKind.BLOB
    body = row.document["value"] if blob else encode_document(row.document)
    if row.rid.position < 0:
        # The transaction has not kept this new record, so it has no id.
        return query_pb2.Row(body=body)
    return query_pb2.Row(id=row.rid.to_proto(), version=row.version, kind=row.kind.value, body=body)


def _replace_rows_with_links(value: Any) -> Any:
    """Return a computed value as a record could hold it: a record in it becomes a link."""
    if isinstance(value, Row):
        return value.rid or Document((name, _replace_rows_with_links(item)) for name, item in value.items())
    if type(value) in (dict, Document):
        return type(value)((name, _replace_rows_with_links(item)) for name, item in value.items())
    return [_replace_rows_with_links(item) for item in value] if type(value) in (list, tuple) else value
