"""One request: what the functions for the paths get, the limits of its memory, and errors in OrientDB's form."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http import HTTPStatus
from typing import IO, Any, TypeVar

import msgspec
from starlette.datastructures import Headers, QueryParams
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from quiesce.client import AsyncClient
from quiesce.client.statements import StatementThread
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
    NotAuthenticated,
    QuiesceError,
    RequestTooLarge,
    ServerOverloaded,
    StaleVersion,
    StatementNotSupported,
    StatementTooLarge,
    TruncatedExport,
    UnfitRecordInExport,
    UnknownDatabase,
    UnknownRecord,
)
from quiesce.limits import (
    HTTP_BODY_BYTES,
    HTTP_BODY_S,
    HTTP_IMPORT_BYTES,
    HTTP_MEMORY_BYTES,
    HTTP_RESPONSE_BYTES,
    HTTP_STATEMENT_S,
    MEBIBYTE,
)

Result = TypeVar("Result")

JSON = "application/json; charset=utf-8"
TEXT = "text/plain; charset=utf-8"
# Bytes of memory for each byte of a body: a list of small values needs that much after it is decoded.
_DECODED_SIZE_FACTOR = 32
_encode = msgspec.json.Encoder(decimal_format="number").encode


class HttpError(Exception):
    """An answer with an error status that is not about data: log-in, unknown path, foreign page."""

    def __init__(self, status: HTTPStatus, content: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(content)
        self.status = status
        self.content = content
        self.headers = headers


@dataclass(eq=False, slots=True)
class WebSession:
    """The log-in of one user to one database. `client` has the user's rights."""

    user: str
    database: str
    client: AsyncClient
    expires_s: float = 0.0


class MemoryBudget:
    """Counts the bytes of bodies and answers that all open requests hold together."""

    def __init__(self, address: str, limit: int = HTTP_MEMORY_BYTES) -> None:
        self._address = address
        self._limit = limit
        self._used_bytes = 0
        self._lock = threading.Lock()

    def adjust_usage(self, delta_bytes: int) -> None:
        """Add `delta_bytes` bytes. A negative number releases them.

        Raises:
            ServerOverloaded: other requests need the memory.
        """
        with self._lock:
            if delta_bytes > 0 and self._used_bytes + delta_bytes > self._limit:
                detail = f"its requests and answers need more than {self._limit // MEBIBYTE} MiB of memory"
                raise ServerOverloaded(address=self._address, detail=detail, retry_ms=1_000)
            self._used_bytes += delta_bytes


class WebRequest:
    """A request of a client with its session.

    `arguments` are the parts of the path after its first name: `/document/shop/12:0` has `["shop", "12:0"]`.
    """

    def __init__(
        self,
        request: Request,
        arguments: list[str],
        session: WebSession,
        budget: MemoryBudget,
        pool: ThreadPoolExecutor,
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
        self._request = request
        self._budget = budget
        self._pool = pool
        self._reserved_bytes = 0
        self._cleanups: list[Callable[[], None]] = []
        self._ended = False
        self._lock = threading.Lock()

    def get_path_argument(self, index: int, default: str = "") -> str:
        """Return a part of the path, or `default` if the path is shorter."""
        return self.arguments[index] if index < len(self.arguments) else default

    async def read_body(self) -> bytes:
        """Read the body.

        Raises:
            RequestTooLarge: it has more than HTTP_BODY_BYTES.
            DeadlineExceeded: it did not arrive in time.
        """
        chunks = []
        size_bytes = 0
        try:
            async with asyncio.timeout(HTTP_BODY_S):
                async for chunk in self._request.stream():
                    size_bytes += len(chunk)
                    if size_bytes > HTTP_BODY_BYTES:
                        raise RequestTooLarge(
                            method=self._request.url.path[:100], limit=HTTP_BODY_BYTES // MEBIBYTE, unit="MiB"
                        )
                    self.reserve_memory(_DECODED_SIZE_FACTOR * len(chunk))
                    chunks.append(chunk)
        except TimeoutError:
            raise DeadlineExceeded(operation="Receiving the request", seconds=HTTP_BODY_S) from None
        return b"".join(chunks)

    async def save_body(self, file: IO[bytes]) -> None:
        """Write the body to a file. It may be larger than memory.

        Raises:
            RequestTooLarge: it has more than HTTP_IMPORT_BYTES.
            FileUnusable: the disk is full.
        """
        size_bytes = 0
        try:
            async for chunk in self._request.stream():
                size_bytes += len(chunk)
                if size_bytes > HTTP_IMPORT_BYTES:
                    raise RequestTooLarge(method="/import", limit=HTTP_IMPORT_BYTES // MEBIBYTE, unit="MiB")
                file.write(chunk)
            file.flush()
        except OSError as error:
            raise FileUnusable(file="the body of the request", detail=error.strerror or error) from None

    def reserve_memory(self, size_bytes: int) -> None:
        """Count bytes that this request keeps in memory until its answer is sent. Any thread may call this.

        Raises:
            ServerOverloaded: other requests need the memory.
            HttpError: the request has ended.
        """
        with self._lock:
            if self._ended:
                # The time of the request is over, and only its statement still runs.
                raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, "The request has ended.")
            self._budget.adjust_usage(size_bytes)
            self._reserved_bytes += size_bytes

    def add_cleanup(self, cleanup: Callable[[], None]) -> None:
        """Call a function after the answer is sent, or cannot be sent."""
        self._cleanups.append(cleanup)

    def close(self) -> None:
        """Release everything that the request holds. A statement that still runs for it stops at its next row."""
        for cleanup in self._cleanups:
            cleanup()
        with self._lock:
            self._budget.adjust_usage(-self._reserved_bytes)
            self._reserved_bytes, self._ended = 0, True

    async def run_in_thread(self, work: Callable[[StatementThread], Result]) -> Result:
        """Run SQL in a worker thread. At most HTTP_STATEMENTS run at the same time; others wait.

        If the client closes the connection, a statement that only reads is cancelled. A change is completed.

        Raises:
            DeadlineExceeded: it took more than HTTP_STATEMENT_S seconds.
            ClientDisconnect: there is no client any more.
        """
        thread = StatementThread(self._pool)
        statement_task = asyncio.create_task(thread.run_statement(lambda: work(thread)))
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


class ResponseBuffer:
    """Collects the text of an answer, and counts its memory."""

    def __init__(self, request: WebRequest) -> None:
        self._request = request
        self._parts: list[bytes] = []
        self._size = 0

    def write(self, chunk: bytes) -> None:
        """Add bytes.

        Raises:
            StatementTooLarge: the answer would have more than HTTP_RESPONSE_BYTES.
        """
        self._size += len(chunk)
        if self._size > HTTP_RESPONSE_BYTES:
            raise StatementTooLarge(
                limit=HTTP_RESPONSE_BYTES // MEBIBYTE, unit="MiB", purpose="the answer", remedy="add a LIMIT"
            )
        self._request.reserve_memory(len(chunk))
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


def encode_json(value: Any) -> bytes:
    """Return a value as JSON. Decimals keep their digits."""
    return _encode(value)


def build_json_response(
    value: Any, status: HTTPStatus = HTTPStatus.OK, headers: Mapping[str, str] | None = None
) -> Response:
    """Return an answer with a JSON value."""
    return Response(encode_json(value), status, headers, media_type=JSON)


# The HTTP status of an error that is not retryable, and OrientDB's class for it. Clients read the class from the
# beginning of the text. The first match counts.
_CORE = "com.orientechnologies.orient.core"
_INVALID_EXPORT_ERRORS = (MalformedExport, TruncatedExport, FileUnusable, DuplicateKeyInExport, UnfitRecordInExport)
_ERROR_MAPPINGS: list[tuple[tuple[type[QuiesceError], ...], HTTPStatus, str]] = [
    ((NotAuthenticated, NotAllowed), HTTPStatus.UNAUTHORIZED, f"{_CORE}.exception.OSecurityAccessException"),
    ((StaleVersion,), HTTPStatus.CONFLICT, f"{_CORE}.exception.OConcurrentModificationException"),
    ((UnknownRecord,), HTTPStatus.NOT_FOUND, f"{_CORE}.exception.ORecordNotFoundException"),
    ((InvalidStatement, StatementNotSupported), HTTPStatus.BAD_REQUEST, "Error parsing query"),
    (_INVALID_EXPORT_ERRORS, HTTPStatus.BAD_REQUEST, f"{_CORE}.db.tool.ODatabaseImportException"),
    ((DuplicateKey,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.storage.ORecordDuplicatedException"),
    ((ConstraintViolated,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.exception.OValidationException"),
    ((UnknownDatabase,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.exception.OStorageException"),
    ((DatabaseExists,), HTTPStatus.CONFLICT, f"{_CORE}.exception.ODatabaseException"),
    ((RequestTooLarge,), HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"{_CORE}.exception.ODatabaseException"),
    ((QuiesceError,), HTTPStatus.INTERNAL_SERVER_ERROR, f"{_CORE}.exception.OCommandExecutionException"),
]


def build_error_response(error: QuiesceError | HttpError) -> Response:
    """Return an error in OrientDB's form: `{"errors": [{"code": ..., "reason": ..., "content": ...}]}`."""
    if isinstance(error, HttpError):
        status, content, headers = error.status, error.content, error.headers
    else:
        status, name = next(
            (status, name) for error_types, status, name in _ERROR_MAPPINGS if isinstance(error, error_types)
        )
        if error.retryable:
            status, name = HTTPStatus.SERVICE_UNAVAILABLE, f"{_CORE}.exception.ODatabaseException"
        content, headers = f"{name}: {error.message()}", None
    reason = status.phrase if status is HTTPStatus.UNAUTHORIZED else status
    description = {"code": status, "reason": reason, "content": content}
    return Response(msgspec.json.format(encode_json({"errors": [description]})), status, headers, media_type=JSON)
