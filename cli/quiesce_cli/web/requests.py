"""Building blocks for HTTP handlers: the request object with its memory and time limits, and OrientDB-style errors."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import IO, Any, NamedTuple

import msgspec
from starlette.datastructures import Headers, QueryParams
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from quiesce.client import AsyncClient
from quiesce.client.sql.statements import StatementThread
from quiesce.errors import (
    ConstraintViolated,
    DatabaseExists,
    DeadlineExceeded,
    DuplicateKey,
    DuplicateKeyInExport,
    FileUnusable,
    InvalidStatement,
    MalformedExport,
    NotAllowed,
    NotAnExport,
    NotAuthenticated,
    OrientDbBackupFile,
    QuiesceError,
    RequestTooLarge,
    RestrictedRecords,
    StaleVersion,
    StatementNotSupported,
    StatementTooLarge,
    TimeZoneRequired,
    TruncatedExport,
    UnfitRecordInExport,
    UnknownDatabase,
    UnknownExportVersion,
    UnknownRecord,
)
from quiesce.limits import (
    HTTP_BODY_BYTES,
    HTTP_BODY_S,
    HTTP_IMPORT_BYTES,
    HTTP_RESPONSE_BYTES,
    HTTP_STATEMENT_S,
    HTTP_UNAUTHENTICATED_BYTES,
    MEBIBYTE,
)
from quiesce_cli.json_forms import encode_hook
from quiesce_cli.web.capacity import WebCapacity
from quiesce_core.server.shares import SOLE_USER, CallerClass, Principal, Slot

JSON = "application/json; charset=utf-8"
TEXT = "text/plain; charset=utf-8"
# Request and response bodies up to this size are harmless, even if every connection holds one.
SMALL_BODY_BYTES = 64 << 10
# A decoded body can take this many times its size in memory, as a list of small values does.
_DECODED_SIZE_FACTOR = 32
# Decimals are encoded without loss of precision.
encode_json = msgspec.json.Encoder(decimal_format="number", enc_hook=encode_hook).encode


class HttpError(Exception):
    """An HTTP-level error, such as a failed login, an unknown path or a cross-site request."""

    def __init__(self, status: HTTPStatus, content: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(content)
        self.status = status
        self.content = content
        self.headers = headers


@dataclass(eq=False, slots=True)
class WebSession:
    """A user's session for one database. `client` uses the user's token, and resources are charged to `principal`."""

    user: str
    database: str
    client: AsyncClient
    principal: Principal = SOLE_USER
    expires_s: float = 0.0


class WebRequest:
    """An admitted HTTP request and its session, as passed to a handler.

    `arguments` are the path segments after the endpoint name, such as `["shop", "12:0"]` for `/document/shop/12:0`.
    `cleanup` is closed once the response has been sent, or sending has failed.
    """

    def __init__(
        self,
        request: Request,
        arguments: list[str],
        session: WebSession,
        capacity: WebCapacity,
        cleanup: contextlib.ExitStack,
    ) -> None:
        """Bundle an HTTP request with the session and resources that its handler needs."""
        self.method = request.method
        self.headers: Headers = request.headers
        self.options: QueryParams = request.query_params
        # The path segments after the endpoint name.
        self.arguments = arguments
        # Set once the statement is known to be read-only, and therefore safe to cancel.
        self.read_only = False
        # Set after a write, so that a later error does not claim that nothing was changed.
        self.changed = False
        self.session = session
        # The server's shared limits on memory and concurrent work.
        self.capacity = capacity
        # Releases this request's resources after the response.
        self.cleanup = cleanup
        self._request = request
        # This request's memory reservation, if it has one.
        self._memory: Slot | None = None

    def get_path_argument(self, index: int, default: str = "") -> str:
        """Return a path segment, or `default` if the path is too short."""
        return self.arguments[index] if index < len(self.arguments) else default

    async def read_body(self) -> bytes:
        """Read the whole body, and reserve the memory needed to decode it.

        Raises:
            RequestTooLarge: the body exceeds HTTP_BODY_BYTES, or HTTP_UNAUTHENTICATED_BYTES without a login.
            DeadlineExceeded: the body did not arrive in time.
            ServerOverloaded: the caller has used up its share of memory.
        """
        is_unauthenticated = self.session.principal.caller_class is CallerClass.UNAUTHENTICATED
        max_bytes = HTTP_UNAUTHENTICATED_BYTES if is_unauthenticated else HTTP_BODY_BYTES
        chunks = []
        async with _enforce_body_deadline():
            async for chunk in self._stream_body(max_bytes):
                self.reserve_memory(_DECODED_SIZE_FACTOR * len(chunk))
                chunks.append(chunk)
        return b"".join(chunks)

    async def parse_body[Result](self, parse: Callable[[bytes], Result]) -> Result:
        """Read and parse the body. A large body is parsed in a thread, to avoid blocking the event loop."""
        body = await self.read_body()
        return parse(body) if len(body) <= SMALL_BODY_BYTES else await self.run_in_thread(lambda _: parse(body))

    async def save_body(self, file: IO[bytes]) -> None:
        """Stream the body to a file without holding it in memory.

        Raises:
            RequestTooLarge: the body exceeds HTTP_IMPORT_BYTES.
            DeadlineExceeded: no data arrived for HTTP_BODY_S seconds.
            FileUnusable: the disk is full.
        """
        try:
            async with _enforce_body_deadline() as deadline:
                async for chunk in self._stream_body(HTTP_IMPORT_BYTES):
                    file.write(chunk)
                    deadline.reschedule(asyncio.get_running_loop().time() + HTTP_BODY_S)
            file.flush()
        except OSError as error:
            raise FileUnusable(file="The request body", detail=error.strerror or error) from None

    async def _stream_body(self, max_bytes: int) -> AsyncIterator[bytes]:
        size_bytes = 0
        async for chunk in self._request.stream():
            size_bytes += len(chunk)
            if size_bytes > max_bytes:
                path = self._request.scope["path"][:100]
                if max_bytes >= MEBIBYTE:
                    raise RequestTooLarge(method=path, limit=max_bytes // MEBIBYTE, unit="MiB")
                raise RequestTooLarge(method=path, limit=max_bytes // 1024, unit="KiB")
            yield chunk

    def reserve_memory(self, size_bytes: int) -> None:
        """Charge memory to the caller until the response is sent. Call this only from the event loop.

        Raises:
            ServerOverloaded: the caller has used up its share.
        """
        if self._memory is not None:
            self._memory.resize(self._memory.amount + size_bytes)
        elif size_bytes:
            self._memory = self.cleanup.enter_context(self.capacity.memory.acquire(self.session.principal, size_bytes))

    async def run_in_thread[Result](self, work: Callable[[StatementThread], Result]) -> Result:
        """Wait for a statement slot, then run `work` in a worker thread with limits on memory and time.

        If the client disconnects, a read-only statement is cancelled, but a write runs to completion.

        Raises:
            DeadlineExceeded: the statement took longer than HTTP_STATEMENT_S seconds.
            StatementTooLarge: the statement needs too much memory.
            ServerOverloaded: no slot became available in time.
            ClientDisconnect: the client closed the connection.
        """

        async def run_statement() -> Result:
            async with self.capacity.admit_statement(self.session.principal) as thread:
                return await thread.run_statement(lambda: work(thread))

        def cancel_if_read_only(_: object) -> None:
            if self.read_only:
                statement_task.cancel()

        statement_task = asyncio.create_task(run_statement())
        disconnect_task = asyncio.create_task(self._wait_for_disconnect())
        disconnect_task.add_done_callback(cancel_if_read_only)
        try:
            async with asyncio.timeout(HTTP_STATEMENT_S):
                return await statement_task
        except TimeoutError:
            raise DeadlineExceeded(operation="The statement", seconds=HTTP_STATEMENT_S) from None
        except asyncio.CancelledError:
            if disconnect_task.done() and not disconnect_task.cancelled():
                raise ClientDisconnect from None
            raise
        finally:
            disconnect_task.cancel()

    async def _wait_for_disconnect(self) -> None:
        """Wait until the client disconnects. Read the body first, because this discards any remaining data."""
        while (await self._request.receive())["type"] != "http.disconnect":
            pass


@contextlib.asynccontextmanager
async def _enforce_body_deadline() -> AsyncGenerator[asyncio.Timeout]:
    try:
        async with asyncio.timeout(HTTP_BODY_S) as deadline:
            yield deadline
    except TimeoutError:
        raise DeadlineExceeded(operation="Receiving the request", seconds=HTTP_BODY_S) from None


class ResponseBuffer:
    """Accumulates a response body and enforces its size limit."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._size = 0

    def write(self, chunk: bytes) -> None:
        """Append bytes to the body.

        Raises:
            StatementTooLarge: the response would exceed HTTP_RESPONSE_BYTES.
        """
        self._size += len(chunk)
        if self._size > HTTP_RESPONSE_BYTES:
            raise StatementTooLarge(
                limit=HTTP_RESPONSE_BYTES // MEBIBYTE, unit="MiB", purpose="the response", remedy="add a LIMIT"
            )
        self._parts.append(chunk)

    def write_json_items(self, values: Iterable[Any]) -> None:
        """Append comma-separated JSON values. The caller writes the enclosing brackets."""
        separator = b""
        for value in values:
            self.write(separator + encode_json(value))
            separator = b", "

    def to_bytes(self) -> bytes:
        """Return the complete body."""
        return b"".join(self._parts)


def build_json_response(
    value: Any, status: HTTPStatus = HTTPStatus.OK, headers: Mapping[str, str] | None = None
) -> Response:
    """Return a response with `value` encoded as JSON."""
    return Response(encode_json(value), status, headers, media_type=JSON)


class _ErrorMapping(NamedTuple):
    """How to report some kinds of non-retryable error to OrientDB clients."""

    kinds: tuple[type[QuiesceError], ...]
    status: HTTPStatus
    # Clients read OrientDB's exception class from the start of the message.
    prefix: str


_CORE = "com.orientechnologies.orient.core"
_INVALID_EXPORT_ERRORS = (
    MalformedExport,
    NotAnExport,
    RestrictedRecords,
    UnknownExportVersion,
    OrientDbBackupFile,
    TruncatedExport,
    TimeZoneRequired,
    FileUnusable,
    DuplicateKeyInExport,
    UnfitRecordInExport,
)
# The first matching entry is used.
_ERROR_MAPPINGS = [
    _ErrorMapping(
        (NotAuthenticated, NotAllowed), HTTPStatus.UNAUTHORIZED, f"{_CORE}.exception.OSecurityAccessException"
    ),
    _ErrorMapping((StaleVersion,), HTTPStatus.CONFLICT, f"{_CORE}.exception.OConcurrentModificationException"),
    _ErrorMapping((UnknownRecord,), HTTPStatus.NOT_FOUND, f"{_CORE}.exception.ORecordNotFoundException"),
    _ErrorMapping((InvalidStatement, StatementNotSupported), HTTPStatus.BAD_REQUEST, "Error parsing query"),
    _ErrorMapping(_INVALID_EXPORT_ERRORS, HTTPStatus.BAD_REQUEST, f"{_CORE}.db.tool.ODatabaseImportException"),
    _ErrorMapping((DuplicateKey,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.storage.ORecordDuplicatedException"),
    _ErrorMapping((ConstraintViolated,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.exception.OValidationException"),
    _ErrorMapping((UnknownDatabase,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.exception.OStorageException"),
    _ErrorMapping((DatabaseExists,), HTTPStatus.CONFLICT, f"{_CORE}.exception.ODatabaseException"),
    _ErrorMapping((RequestTooLarge,), HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"{_CORE}.exception.ODatabaseException"),
    _ErrorMapping((QuiesceError,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.exception.OCommandExecutionException"),
]


def build_error_response(error: QuiesceError | HttpError) -> Response:
    """Return an error response in OrientDB's format: `{"errors": [{"code": ..., "reason": ..., "content": ...}]}`."""
    if isinstance(error, HttpError):
        status = error.status
        content = error.content
        headers = error.headers
    elif error.retryable:
        status = HTTPStatus.SERVICE_UNAVAILABLE
        content = f"{_CORE}.exception.ODatabaseException: {error.message()}"
        headers = None
    else:
        mapping = next(mapping for mapping in _ERROR_MAPPINGS if isinstance(error, mapping.kinds))
        status = mapping.status
        content = f"{mapping.prefix}: {error.message()}"
        headers = None
    reason = status.phrase if status is HTTPStatus.UNAUTHORIZED else status
    description = {"code": status, "reason": reason, "content": content}
    return Response(msgspec.json.format(encode_json({"errors": [description]})), status, headers, media_type=JSON)
