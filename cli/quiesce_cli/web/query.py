"""The `quiesce.v1.Query` service, which runs SQL for gRPC clients. It shares the HTTP server's sessions and limits."""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Generator, Iterator
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import grpc.aio

from quiesce.caching import load_in_task
from quiesce.client import AsyncClient
from quiesce.client.sql.queries import execute_query
from quiesce.client.sql.statements import StatementThread, execute_command
from quiesce.errors import DeadlineExceeded, MaxResponseBytesExceeded, NotAuthenticated, wrap_errors_after_change
from quiesce.limits import HTTP_REQUESTS, HTTP_STATEMENT_S, TOKEN_TRUST_S
from quiesce.records import Document, RecordKind, encode_columns, encode_document
from quiesce.rpc.credentials import AUTHORIZATION, BEARER, FORWARDED_HOST, uses_tls
from quiesce.rpc.tls import TrustedAuthorities
from quiesce.sql.rows import RecordRow, SqlRow
from quiesce.v1 import query_pb2, query_pb2_grpc, records_pb2
from quiesce_cli.web.capacity import WebCapacity
from quiesce_cli.web.record_json import convert_rid_strings, decode_submitted_document
from quiesce_cli.web.sessions import WebSessions
from quiesce_core.server.access import CALLER, Authorizer, Caller, UserDirectory
from quiesce_core.server.admission import get_max_response_bytes
from quiesce_core.server.calls import Context, get_peer_host
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import SOLE_USER

QUERY_SERVICE = "quiesce.v1.Query"
# Rows are sent in messages of about this size, so that the client receives the first rows early.
_BATCH_BYTES = 256 << 10
# A protobuf field tag, plus a length prefix of up to 5 bytes.
_ROW_OVERHEAD_BYTES = 6


class QueryService(query_pb2_grpc.QueryServicer, UserDirectory):
    """Executes statements in this process, using the caller's token to access the cluster.

    Args:
        sessions: caches one client per token.
        capacity: limits the number of concurrent statements.
        cluster: the node addresses.
        shared: the client that all callers share if the cluster has no users.
    """

    def __init__(self, sessions: WebSessions, capacity: WebCapacity, cluster: str, shared: AsyncClient) -> None:
        self._sessions = sessions
        self._capacity = capacity
        self._cluster = cluster
        self._shared = None if uses_tls(shared.credentials) else shared
        self._credentials = shared.credentials
        # Caches each client's user, together with the entry's expiry on the monotonic clock.
        self._callers: WeakKeyDictionary[AsyncClient, tuple[Caller, float]] = WeakKeyDictionary()

    def create_authorizer(self) -> Authorizer | None:
        """Return an authorizer that identifies callers before their requests are read. The nodes check rights again."""
        if self._shared is not None:
            return None
        ca = self._credentials["ca"]
        # The system's authorities vouch for the ingress, and must never make a caller a daemon.
        authorizer = Authorizer(TrustedAuthorities(Path(ca)).load_certificates if ca else lambda: b"")
        authorizer.users = self
        return authorizer

    async def authenticate(self, token: str, confirmed: bool) -> Caller:  # noqa: ARG002
        """Return the user that a token belongs to. Raises NotAuthenticated."""
        # `confirmed` can be ignored, because the nodes confirm the token on each of the statement's reads and writes.
        with self._use_client(token) as client:
            return await load_in_task((self, client), lambda: self._get_or_fetch_caller(client))

    async def _get_or_fetch_caller(self, client: AsyncClient) -> Caller:
        caller, expires_s = self._callers.get(client, (None, 0.0))
        if caller is None or expires_s < time.monotonic():
            caller = Caller.from_user((await client.users.who_am_i()).proto)
            self._callers[client] = caller, time.monotonic() + TOKEN_TRUST_S
        return caller

    @contextlib.contextmanager
    def _use_client(self, token: str) -> Iterator[AsyncClient]:
        """Yield the client for a token, and drop it from the cache if the block raises NotAuthenticated."""
        if self._shared is not None:
            yield self._shared
            return
        # A client without a token would have the rights of this process.
        if not token.strip():
            raise NotAuthenticated(detail="no token was provided")
        with contextlib.ExitStack() as cleanup:
            client = self._sessions.get_client_for_token(token, self._create_client, cleanup)
            try:
                yield client
            except NotAuthenticated:
                self._sessions.drop_login(client)
                raise

    def _create_client(self, token: str) -> AsyncClient:
        return AsyncClient(self._cluster, name="web, gRPC", **self._credentials | {"token": token})

    async def Select(  # noqa: N802
        self, request: query_pb2.SelectRequest, context: Context
    ) -> AsyncGenerator[query_pb2.SelectResponse]:
        """Run a SELECT in a worker thread and stream its rows in batches. One deadline covers the whole stream."""
        deadline_s = _compute_deadline_s()
        max_bytes = min(_BATCH_BYTES, get_max_response_bytes(request))

        def compute_batches() -> Generator[query_pb2.SelectResponse]:
            values, named = _decode_parameters(request.parameters)
            rows = execute_query(client.raw, thread, request.database, request.statement, values, named)
            with contextlib.closing(rows):
                yield from _batch_rows(rows, max_bytes)

        async with (
            self._admit_call(context, streams=True) as (client, thread),
            contextlib.aclosing(thread.stream_rows(compute_batches)) as batches,
        ):
            while True:
                async with _enforce_deadline(deadline_s):
                    batch = await anext(batches, None)
                if batch is None:
                    return
                yield batch

    async def Command(self, request: query_pb2.CommandRequest, context: Context) -> query_pb2.CommandResponse:  # noqa: N802
        """Run a write statement or a script. Once started, it continues even if the caller disconnects."""

        async def run_statement(admitted: asyncio.Event) -> query_pb2.CommandResponse:
            deadline_s = _compute_deadline_s()
            async with self._admit_call(context, streams=False) as (client, thread), _enforce_deadline(deadline_s):
                admitted.set()
                return await thread.run_statement(lambda: _run_command(client, thread, request))

        admitted = asyncio.Event()
        running = asyncio.create_task(run_statement(admitted))
        # Retrieve any exception, or asyncio would log it as "never retrieved" after the caller disconnects.
        running.add_done_callback(lambda task: task.cancelled() or task.exception())
        try:
            return await asyncio.shield(running)
        finally:
            # A statement that is still queued must not outlive its call, whose slot is what bounds the queue.
            if not admitted.is_set():
                running.cancel()

    @contextlib.asynccontextmanager
    async def _admit_call(
        self, context: Context, *, streams: bool
    ) -> AsyncGenerator[tuple[AsyncClient, StatementThread]]:
        """Wait for a statement slot, then yield the caller's client and a thread to run the statement.

        Raises:
            NotAuthenticated: the token is missing or invalid.
            ServerOverloaded: no slot became available in time.
        """
        authorization = dict(context.invocation_metadata() or ()).get(AUTHORIZATION, "")
        caller = CALLER.get()
        has_token = isinstance(authorization, str) and authorization.startswith(BEARER)
        token = str(authorization).removeprefix(BEARER) if has_token else ""
        with self._use_client(token) as client:
            FORWARDED_HOST.set(get_peer_host(context))
            principal = SOLE_USER if caller is None else caller.principal
            async with self._capacity.admit_statement(principal, streams=streams) as thread:
                yield client, thread


def _run_command(
    client: AsyncClient, thread: StatementThread, request: query_pb2.CommandRequest
) -> query_pb2.CommandResponse:
    """Execute a write statement or script in the worker thread, and build the gRPC response.

    If the response exceeds the caller's size limit, raise an error that also reports any change to the database.
    """
    values, named = _decode_parameters(request.parameters)
    result = execute_command(client.raw, thread, request.database, request.statement, values, named)
    created = [
        records_pb2.Record(cluster=row.rid.cluster, position=row.rid.position, version=row.version)
        for row in result.records
        if isinstance(row, RecordRow)
    ]
    with wrap_errors_after_change("The database was changed", has_changed=result.has_changed):
        response = query_pb2.CommandResponse(count=result.count, created=created, batches=result.batches)
        response.warnings.extend(map(str, result.violations))
        size_bytes = response.ByteSize()
        limit = get_max_response_bytes(request)
        # Check the size after each row. Protobuf allocates outside Python, so the statement's memory limit misses it.
        for message in map(row_to_message, result.rows):
            if size_bytes > limit:
                break
            response.rows.append(message)
            size_bytes += message.ByteSize()
        if response.ByteSize() > limit:
            raise MaxResponseBytesExceeded(limit=limit)
    return response


def _compute_deadline_s() -> float:
    return asyncio.get_running_loop().time() + HTTP_STATEMENT_S


@contextlib.asynccontextmanager
async def _enforce_deadline(deadline_s: float) -> AsyncGenerator[None]:
    """Raise DeadlineExceeded if the block is still running at `deadline_s` on the event loop's clock."""
    try:
        async with asyncio.timeout_at(deadline_s):
            yield
    except TimeoutError:
        raise DeadlineExceeded(operation="The statement", seconds=HTTP_STATEMENT_S) from None


def _batch_rows(rows: Iterator[SqlRow], max_bytes: int) -> Iterator[query_pb2.SelectResponse]:
    """Yield messages of at most `max_bytes` bytes, unless a single row is larger."""
    batch = query_pb2.SelectResponse()
    size_bytes = 0
    for row in rows:
        message = row_to_message(row)
        row_bytes = message.ByteSize() + _ROW_OVERHEAD_BYTES
        if batch.rows and size_bytes + row_bytes > max_bytes:
            yield batch
            batch = query_pb2.SelectResponse()
            size_bytes = 0
        batch.rows.append(message)
        size_bytes += row_bytes
    if batch.rows:
        yield batch


def create_query_server(address: str, certificate: tuple[bytes, bytes] | None, service: QueryService) -> RpcServer:
    """Create the gRPC server. `certificate` is a (private key, certificate) pair, or None to disable TLS."""
    credentials = None if certificate is None else grpc.ssl_server_credentials([certificate])
    server = RpcServer(address, credentials=lambda: credentials, make_authorizer=service.create_authorizer)
    intake = server.create_intake(server.admission.create_pool("query_calls", HTTP_REQUESTS))
    query_pb2_grpc.add_QueryServicer_to_server(service, intake.as_server)
    return server


def _decode_parameters(text: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Decode a JSON array into values for `?`, or a JSON object into values for `:name`. Raises InvalidDocument."""
    if not text:
        return [], {}
    if text.lstrip().startswith(b"["):
        # Wrap the array, because the decoder only accepts an object.
        wrapper = decode_submitted_document(b'{"?":%b}' % text, where="`parameters`")
        return convert_rid_strings(wrapper["?"]), {}
    return [], dict(convert_rid_strings(decode_submitted_document(text, where="`parameters`")))


def row_to_message(row: SqlRow) -> query_pb2.Row:
    """Convert a result row to its protobuf message."""
    if not isinstance(row, RecordRow):
        return query_pb2.Row(body=encode_columns(_replace_rows_with_links(dict(row.items())), where="the row"))
    body = row.document["value"] if row.kind is RecordKind.BLOB else encode_document(row.document)
    if row.rid.position < 0:
        # The transaction did not store this new record, so it has no permanent id.
        return query_pb2.Row(body=body)
    return query_pb2.Row(id=row.rid.to_proto(), version=row.version, kind=row.kind.value, body=body)


def _replace_rows_with_links(value: Any) -> Any:
    """Make a computed value encodable: nested records become links, and rows without an id become documents."""
    if isinstance(value, SqlRow):
        return value.rid or Document((name, _replace_rows_with_links(item)) for name, item in value.items())
    if type(value) in (dict, Document):
        return type(value)((name, _replace_rows_with_links(item)) for name, item in value.items())
    return [_replace_rows_with_links(item) for item in value] if type(value) in (list, tuple) else value
