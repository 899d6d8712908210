"""One request: what the functions for the paths get, the limits of its memory, and errors in OrientDB's form."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import IO, Any, TypeVar

import msgspec
from starlette.datastructures import Headers, QueryParams
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from quiesce import reasons
from quiesce.client import AsyncClient
from quiesce.client.sql.statements import StatementThread
from quiesce.errors import (
    ConstraintViolated,
    DatabaseExists,
    DeadlineExceeded,
    DuplicateKey,
    ErrorKind,
    FileUnusable,
    InvalidStatement,
    NotAllowed,
    NotAuthenticated,
    QuiesceError,
    StaleVersion,
    StatementNotSupported,
    UnknownDatabase,
    UnknownRecord,
    is_error,
)
from quiesce.limits import (
    HTTP_BODY_BYTES,
    HTTP_BODY_S,
    HTTP_IMPORT_BYTES,
    HTTP_RESPONSE_BYTES,
    HTTP_STATEMENT_S,
    HTTP_STRANGER_BYTES,
    MEBIBYTE,
)
from quiesce_cli.json_forms import encode_hook
from quiesce_cli.web.capacity import WebCapacity
from quiesce_core.server.shares import SOLE_USER, CallerClass, Principal, Slot

Result = TypeVar("Result")

JSON = "application/json; charset=utf-8"
TEXT = "text/plain; charset=utf-8"
# A body or an answer of this size is harmless, even on all connections together.
SMALL_BODY_BYTES = 64 << 10
# Bytes of memory for each byte of a body: a list of small values needs that much after it is decoded.
_DECODED_SIZE_FACTOR = 32
# Decimals keep their digits.
encode_json = msgspec.json.Encoder(decimal_format="number", enc_hook=encode_hook).encode


class HttpError(Exception):
    """An answer with an error status that is not about data: log-in, unknown path, foreign page."""

    def __init__(self, status: HTTPStatus, content: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(content)
        self.status = status
        self.content = content
        self.headers = headers


@dataclass(eq=False, slots=True)
class WebSession:
    """The log-in of one user to one database. `client` has the user's rights, and `principal` its shares."""

    user: str
    database: str
    client: AsyncClient
    principal: Principal = SOLE_USER
    expires_s: float = 0.0


class WebRequest:
    """A request of a client with its session.

    `arguments` are the parts of the path after its first name: `/document/shop/12:0` has `["shop", "12:0"]`.
    `cleanup` ends after the answer is sent, or cannot be sent.
    """

    def __init__(
        self,
        request: Request,
        arguments: list[str],
        session: WebSession,
        capacity: WebCapacity,
        cleanup: contextlib.ExitStack,
    ) -> None:
        self.method = request.method
        self.headers: Headers = request.headers
        self.options: QueryParams = request.query_params
        self.arguments = arguments
        # Set by a statement that changes nothing, so that it can be cancelled without harm.
        self.read_only = False
        # Whether the request has changed something. Its errors must then not say that nothing was changed.
        self.changed = False
        self.session = session
        self.capacity = capacity
        self.cleanup = cleanup
        self._request = request
        self._memory: Slot | None = None

    def get_path_argument(self, index: int, default: str = "") -> str:
        """Return a part of the path, or `default` if the path is shorter."""
        return self.arguments[index] if index < len(self.arguments) else default

    async def read_body(self) -> bytes:
        """Read the body.

        Raises:
            RequestTooLarge: it has more than HTTP_BODY_BYTES, or a stranger's more than HTTP_STRANGER_BYTES.
            DeadlineExceeded: it did not arrive in time.
            ServerOverloaded: the caller has used up its share of the memory.
        """
        is_stranger = self.session.principal.caller_class is CallerClass.STRANGER
        chunks = []
        async with _enforce_body_deadline():
            async for chunk in self._stream_body(HTTP_STRANGER_BYTES if is_stranger else HTTP_BODY_BYTES):
                self.reserve_memory(_DECODED_SIZE_FACTOR * len(chunk))
                chunks.append(chunk)
        return b"".join(chunks)

    async def parse_body(self, parse: Callable[[bytes], Result]) -> Result:
        """Read and parse the body. A large one is parsed in a thread, because all other requests would wait."""
        body = await self.read_body()
        return parse(body) if len(body) <= SMALL_BODY_BYTES else await self.run_in_thread(lambda _: parse(body))

    async def save_body(self, file: IO[bytes]) -> None:
        """Write the body to a file. It may be larger than memory.

        Raises:
            RequestTooLarge: it has more than HTTP_IMPORT_BYTES.
            DeadlineExceeded: nothing has arrived for HTTP_BODY_S seconds.
            FileUnusable: the disk is full.
        """
        try:
            async with _enforce_body_deadline() as deadline:
                async for chunk in self._stream_body(HTTP_IMPORT_BYTES):
                    file.write(chunk)
                    deadline.reschedule(asyncio.get_running_loop().time() + HTTP_BODY_S)
            file.flush()
        except OSError as error:
            raise FileUnusable(file="the body of the request", detail=error.strerror or error) from None

    async def _stream_body(self, max_bytes: int) -> AsyncIterator[bytes]:
        size_bytes = 0
        async for chunk in self._request.stream():
            size_bytes += len(chunk)
            if size_bytes > max_bytes:
                limit, unit = (max_bytes // MEBIBYTE, "MiB") if max_bytes >= MEBIBYTE else (max_bytes >> 10, "KiB")
                raise reasons.request_too_large(method=self._request.scope["path"][:100], limit=limit, unit=unit)
            yield chunk

    def reserve_memory(self, size_bytes: int) -> None:
        """Count bytes that this request keeps in memory until its answer is sent. Only the event loop may call this.

        Raises:
            ServerOverloaded: the caller has used up its share.
        """
        if self._memory is not None:
            self._memory.resize(self._memory.amount + size_bytes)
        elif size_bytes:
            self._memory = self.cleanup.enter_context(self.capacity.memory.acquire(self.session.principal, size_bytes))

    async def run_in_thread(self, work: Callable[[StatementThread], Result]) -> Result:
        """Run SQL in a worker thread. It waits for a slot, and its memory is limited.

        If the client closes the connection, a statement that only reads is cancelled. A change is completed.

        Raises:
            DeadlineExceeded: it took more than HTTP_STATEMENT_S seconds.
            StatementTooLarge, ServerOverloaded: it needs too much memory, or got no slot.
            ClientDisconnect: there is no client any more.
        """

        async def run_statement() -> Result:
            async with self.capacity.admit_statement(self.session.principal) as thread:
                return await thread.run_statement(lambda: work(thread))

        statement_task = asyncio.create_task(run_statement())
        disconnect_task = asyncio.create_task(self._wait_for_disconnect())
        disconnect_task.add_done_callback(lambda _: statement_task.cancel() if self.read_only else None)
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
        """Wait until the client has closed the connection. The body must have been read."""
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
    """Collects the text of an answer, and limits its size."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._size = 0

    def write(self, chunk: bytes) -> None:
        """Add bytes.

        Raises:
            StatementTooLarge: the answer would have more than HTTP_RESPONSE_BYTES.
        """
        self._size += len(chunk)
        if self._size > HTTP_RESPONSE_BYTES:
            raise reasons.statement_too_large(
                limit=HTTP_RESPONSE_BYTES // MEBIBYTE, unit="MiB", purpose="the answer", remedy="add a LIMIT"
            )
        self._parts.append(chunk)

    def write_json_items(self, values: Iterable[Any]) -> None:
        """Add values as the items of a JSON list, without its brackets."""
        separator = b""
        for value in values:
            self.write(separator + encode_json(value))
            separator = b", "

    def to_bytes(self) -> bytes:
        """Return all bytes."""
        return b"".join(self._parts)


def build_json_response(
    value: Any, status: HTTPStatus = HTTPStatus.OK, headers: Mapping[str, str] | None = None
) -> Response:
    """Return an answer with a JSON value."""
    return Response(encode_json(value), status, headers, media_type=JSON)


# The HTTP status of an error that is not retryable, and OrientDB's class for it. Clients read the class from the
# beginning of the text. The first match counts.
_CORE = "com.orientechnologies.orient.core"
_INVALID_EXPORT_ERRORS = (
    reasons.malformed_export,
    reasons.orient_db_backup_file,
    reasons.truncated_export,
    FileUnusable,
    reasons.duplicate_key_in_export,
    reasons.unfit_record_in_export,
)
_ERROR_MAPPINGS: list[tuple[tuple[ErrorKind, ...], HTTPStatus, str]] = [
    ((NotAuthenticated, NotAllowed), HTTPStatus.UNAUTHORIZED, f"{_CORE}.exception.OSecurityAccessException"),
    ((StaleVersion,), HTTPStatus.CONFLICT, f"{_CORE}.exception.OConcurrentModificationException"),
    ((UnknownRecord,), HTTPStatus.NOT_FOUND, f"{_CORE}.exception.ORecordNotFoundException"),
    ((InvalidStatement, StatementNotSupported), HTTPStatus.BAD_REQUEST, "Error parsing query"),
    (_INVALID_EXPORT_ERRORS, HTTPStatus.BAD_REQUEST, f"{_CORE}.db.tool.ODatabaseImportException"),
    ((DuplicateKey,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.storage.ORecordDuplicatedException"),
    ((ConstraintViolated,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.exception.OValidationException"),
    ((UnknownDatabase,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.exception.OStorageException"),
    ((DatabaseExists,), HTTPStatus.CONFLICT, f"{_CORE}.exception.ODatabaseException"),
    ((reasons.request_too_large,), HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"{_CORE}.exception.ODatabaseException"),
    ((QuiesceError,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.exception.OCommandExecutionException"),
]


def build_error_response(error: QuiesceError | HttpError) -> Response:
    """Return an error in OrientDB's form: `{"errors": [{"code": ..., "reason": ..., "content": ...}]}`."""
    if isinstance(error, HttpError):
        status = error.status
        content = error.content
        headers = error.headers
    else:
        status, name = next((status, name) for kinds, status, name in _ERROR_MAPPINGS if is_error(error, *kinds))
        if error.retryable:
            status = HTTPStatus.SERVICE_UNAVAILABLE
            name = f"{_CORE}.exception.ODatabaseException"
        content = f"{name}: {error.message()}"
        headers = None
    reason = status.phrase if status is HTTPStatus.UNAUTHORIZED else status
    description = {"code": status, "reason": reason, "content": content}
    return Response(msgspec.json.format(encode_json({"errors": [description]})), status, headers, media_type=JSON)
