"""The HTTP server: checks requests, finds their sessions, and calls the functions for their paths."""

from __future__ import annotations

import asyncio
import base64
import binascii
import contextlib
import hmac
import logging
import mimetypes
import secrets
import signal
import ssl
import zipfile
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import unquote, urlsplit

import uvicorn
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from coordinator.health.rules import check_web_certificate
from quiesce.client import AsyncClient
from quiesce.errors import (
    DeadlineExceeded,
    FailedAfterChange,
    FileUnusable,
    LogInFailed,
    NotAuthenticated,
    QuiesceError,
    UnknownDatabase,
    denies_change,
)
from quiesce.limits import (
    HTTP_CONNECTIONS,
    HTTP_HEADER_BYTES,
    HTTP_HEADER_S,
    HTTP_REQUEST_S,
    HTTP_STATEMENTS,
    HTTP_TRANSFER_S,
)
from quiesce.rpc.credentials import Credentials
from quiesce.text import DAY_MS, clock_ms
from quiesce_core.server.expiry import CertificateExpiry
from quiesce_core.server.server import open_listening_socket
from quiesce_tools.web.databases import (
    ORIENTDB_VERSION,
    create_database,
    drop_database,
    handle_export,
    handle_import,
    list_databases,
    read_database,
)
from quiesce_tools.web.documents import create_document, delete_document, read_document, run_batch, update_document
from quiesce_tools.web.query import QUERY_SERVICE, QueryService, create_query_server
from quiesce_tools.web.requests import (
    JSON,
    TEXT,
    HttpError,
    MemoryBudget,
    WebRequest,
    WebSession,
    build_error_response,
    build_json_response,
)
from quiesce_tools.web.sessions import WebSessions
from quiesce_tools.web.statements import run_command, run_query
from quiesce_tools.web.status import (
    PageFiles,
    StatusPage,
    build_login_required_response,
    build_page_error_response,
    parse_login_body,
)

# Seconds for open requests when the server stops.
SHUTDOWN_GRACE_S = 5
_log = logging.getLogger(__name__)
_TRANSFER_PATHS = ("/export/", "/import/")
_COOKIE = "OSESSIONID"
_PAGE_COOKIE = "QUIESCE"
# The value of the cookie after the end of a session.
_NO_SESSION = "-"
_HEADERS = {"Cache-Control": "no-cache, no-store, max-age=0, must-revalidate", "X-Content-Type-Options": "nosniff"}

Handler = Callable[[WebRequest], Awaitable[Response]]


async def _handle_connect(_: WebRequest) -> Response:
    return Response(None, HTTPStatus.NO_CONTENT)


# The functions by method and path. These need no log-in, and the path is exactly this.
_PUBLIC_ROUTES: dict[tuple[str, str], Handler] = {("GET", "listDatabases"): list_databases}
# Answers that never change.
_STATIC_RESPONSES: dict[str, Callable[[], Response]] = {
    "server/version": lambda: Response(ORIENTDB_VERSION, media_type=JSON),
    "isEE": lambda: build_json_response({"enterprise": False}),
    "sso": lambda: build_json_response({"enabled": False}),
    "ping": lambda: Response("pong", media_type=TEXT),
}
# These need a log-in to the server. The path continues with the name of a database, which need not exist.
_SERVER_ROUTES: dict[tuple[str, str], Handler] = {
    ("POST", "database"): create_database,
    ("DELETE", "database"): drop_database,
}
# These need a log-in to the database whose name comes next in the path.
_DATABASE_ROUTES: dict[tuple[str, str], Handler] = {
    ("GET", "connect"): _handle_connect,
    ("GET", "database"): read_database,
    ("GET", "query"): run_query,
    ("POST", "command"): run_command,
    ("POST", "batch"): run_batch,
    ("GET", "export"): handle_export,
    ("POST", "import"): handle_import,
    ("GET", "document"): read_document,
    ("HEAD", "document"): read_document,
    ("POST", "document"): create_document,
    ("PUT", "document"): update_document,
    ("PATCH", "document"): update_document,
    ("DELETE", "document"): delete_document,
}


class Studio:
    """The files of OrientDB Studio, from its official archive."""

    def __init__(self, archive: Path) -> None:
        """Read the archive.

        Raises:
            FileUnusable: it is not the archive of Studio.
        """
        try:
            with zipfile.ZipFile(archive) as files:
                names = [
                    name for name in files.namelist() if name.startswith("www/") and not name.endswith(("/", ".map"))
                ]
                self._files = {name.removeprefix("www/"): files.read(name) for name in names}
        except (OSError, zipfile.BadZipFile) as error:
            raise FileUnusable(file=archive, detail=error) from None
        if "index.html" not in self._files:
            raise FileUnusable(file=archive, detail="it has no www/index.html, so it is not OrientDB Studio")

    def serve_file(self, name: str) -> Response:
        """Return a file."""
        content = self._files.get(name)
        if content is None:
            raise HttpError(HTTPStatus.NOT_FOUND, f"Studio has no file {name[:200]}")
        media_type = mimetypes.guess_type(name)[0] or "application/octet-stream"
        # Another site could show Studio in a frame and guide the clicks of its user.
        return Response(content, HTTPStatus.OK, {"X-Frame-Options": "DENY"}, media_type=media_type)


class WebServer:
    """OrientDB's HTTP interface as an ASGI application.

    It is a client of one cluster. `names` are the host names, besides `localhost`, that browsers may use for it.
    """

    def __init__(
        self,
        client: AsyncClient,
        cluster: str,
        address: str,
        *,
        names: frozenset[str] = frozenset(),
        studio: Studio | None = None,
        coordinator: str = "",
        expiry: CertificateExpiry = CertificateExpiry(),  # noqa: B008 - it is immutable
    ) -> None:
        # It has the rights of this process, and is only used to list the databases and to check passwords.
        self._client = client
        self._cluster = cluster
        self._has_users = bool(client.credentials["ca"])
        self._secret = secrets.token_bytes(32)
        self._host_names = {"localhost", *(name.lower() for name in names)}
        self._studio = studio
        self._files = PageFiles()
        self._status = StatusPage(cluster, coordinator, expiry)
        self.sessions = WebSessions()
        self._budget = MemoryBudget(address)
        self._pool = ThreadPoolExecutor(HTTP_STATEMENTS, "quiesce-statement")

    async def log_in(self, user: str, password: str, cleanup: contextlib.ExitStack) -> AsyncClient | None:
        """Return the client of a user, or None if the password is wrong. `_route_request` explains `cleanup`.

        A cluster without certificates has no users. Then every name is accepted, and all sessions share one client.
        """
        if not self._has_users:
            return self._client
        # The cluster takes 0.35 s to check a password. So it is remembered as long as a session.
        secret = hmac.digest(self._secret, f"{user}:{password}".encode(), "sha256").hex()
        client = self.sessions.find_login(secret)
        if client is None:
            try:
                token = await self._client.users.log_in(user, password)
            except LogInFailed:
                return None
            client = AsyncClient(
                self._cluster, name=f"web, {user}", **self._client.credentials | {"token": token.token}
            )
            self.sessions.add_login(secret, client)
        self.sessions.retain_client(client, cleanup)
        return client

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        if scope["type"] != "http":
            return
        started = False

        async def send_and_track(message: Message) -> None:
            nonlocal started
            started = True
            await send(message)

        request = Request(scope, receive)
        with contextlib.suppress(ClientDisconnect):
            try:
                async with asyncio.timeout(
                    HTTP_TRANSFER_S if scope["path"].startswith(_TRANSFER_PATHS) else HTTP_REQUEST_S
                ):
                    await self._serve_request(request, send_and_track)
            except TimeoutError:
                # Otherwise the client reads too slowly. The server closes the connection.
                if not started:
                    error = DeadlineExceeded(operation="The request", seconds=HTTP_REQUEST_S)
                    await build_error_response(error)(scope, receive, send)

    async def _serve_request(self, request: Request, send: Send) -> None:
        with contextlib.ExitStack() as cleanup:
            try:
                response = await self._route_request(request, cleanup)
            except (QuiesceError, HttpError) as error:
                response = build_error_response(error)
            except ClientDisconnect:
                raise
            except Exception:  # noqa: BLE001 - the client gets an error without details
                _log.exception("%s %r failed", request.method, request.url.path[:200])
                response = build_error_response(QuiesceError(detail="the log of `quiesce web` has the details"))
            for name, value in _HEADERS.items():
                response.headers.setdefault(name, value)
            if request.url.scheme == "https" and (cookie := response.headers.get("Set-Cookie")):
                response.headers["Set-Cookie"] = f"{cookie}; Secure"
            await response(request.scope, request.receive, send)

    async def _route_request(self, request: Request, cleanup: contextlib.ExitStack) -> Response:
        """Return the answer. `cleanup` releases what the request uses after it is sent."""
        # Only the raw path shows which slashes belong to the text of a statement.
        raw = request.scope["raw_path"].decode("ascii", "replace").strip("/")
        path = unquote(raw)
        in_studio = path.split("/")[0] == "studio"
        _check_origin(request.headers, self._host_names, allow_navigation=in_studio or path == "")
        is_read = request.method in ("GET", "HEAD")
        if is_read and (file := self._files.serve_file(path, request.headers)):
            return file
        if in_studio and self._studio is not None and request.method in ("GET", "HEAD"):
            name = path.removeprefix("studio").strip("/")
            if not name:
                return Response(None, HTTPStatus.FOUND, {"Location": "/studio/index.html"})
            return self._studio.serve_file(name)
        if path == "disconnect":
            return self._disconnect(request)
        if request.method == "GET" and path in _STATIC_RESPONSES:
            return _STATIC_RESPONSES[path]()

        endpoint, *arguments = map(unquote, raw.split("/"))
        if endpoint == "status":
            return await self._serve_status_request(request, arguments, cleanup)
        route = request.method, endpoint
        cookie = ""
        if handler := _PUBLIC_ROUTES.get((request.method, path)):
            session = WebSession("", "", self._client)
        elif arguments and arguments[0] and (handler := _SERVER_ROUTES.get(route)):
            session = await self._authenticate_basic(request.headers, arguments[0], cleanup)
        elif arguments and arguments[0] and (handler := _DATABASE_ROUTES.get(route)):
            session, cookie = await self._find_or_start_session(request, arguments[0], cleanup)
        else:
            raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, f"Command not found: {path[:200]}")
        web_request = WebRequest(request, arguments, session, self._budget, self._pool)
        cleanup.callback(web_request.close)
        response = await self._call_handler(web_request, handler)
        if cookie:
            response.headers["Set-Cookie"] = _format_session_cookie(cookie)
        return response

    async def _call_handler(self, request: WebRequest, handler: Handler) -> Response:
        try:
            return await handler(request)
        except (QuiesceError, HttpError) as error:
            if isinstance(error, NotAuthenticated):
                self.sessions.drop_login(request.session.client)
            if request.changed and isinstance(error, QuiesceError) and denies_change(error):
                return build_error_response(FailedAfterChange(change="The database was changed", cause=error.message()))
            return build_error_response(error)

    async def _serve_status_request(
        self, request: Request, arguments: list[str], cleanup: contextlib.ExitStack
    ) -> Response:
        """Answer the status page. Its session belongs to no database, and has a cookie of its own."""
        cookie = request.cookies.get(_PAGE_COOKIE, "")
        session = self.sessions.find(cookie)
        if not self._has_users:
            # A cluster without certificates has no users.
            session = WebSession("", "", self._client)
        elif session is not None and session.database:
            session = None
        if session is not None:
            self.sessions.retain_client(session.client, cleanup)
        web_request = WebRequest(
            request, arguments, session or WebSession("", "", self._client), self._budget, self._pool
        )
        cleanup.callback(web_request.close)
        try:
            if arguments == ["session"]:
                return await self._handle_page_session(
                    web_request, cookie, None if session is None else session.user, cleanup
                )
            return build_login_required_response() if session is None else await self._status.respond(web_request)
        except NotAuthenticated:
            self.sessions.drop_login(web_request.session.client)
            return build_login_required_response()
        except QuiesceError as error:
            return build_page_error_response(error)

    async def _handle_page_session(
        self, request: WebRequest, cookie: str, user: str | None, cleanup: contextlib.ExitStack
    ) -> Response:
        """Show, begin or end the session of the status page."""
        if request.method == "GET":
            return build_json_response({"user": user, "studio": self._studio is not None})
        self.sessions.end_session(cookie)
        cookie = _NO_SESSION
        if request.method == "POST":
            user, password = parse_login_body(await request.read_body())
            client = await self.log_in(user, password, cleanup)
            if client is None:
                return build_login_required_response("The name or the password is wrong.")
            cookie = self.sessions.add(WebSession(user, "", client))
        headers = {"Set-Cookie": f"{_PAGE_COOKIE}={cookie}; Path=/status/; HttpOnly; SameSite=Strict"}
        return Response(None, HTTPStatus.NO_CONTENT, headers)

    async def _find_or_start_session(
        self, request: Request, database: str, cleanup: contextlib.ExitStack
    ) -> tuple[WebSession, str]:
        """Return the session of a request and its cookie. Without a cookie, the name and the password start one."""
        cookie = request.cookies.get(_COOKIE, "")
        session = self.sessions.find(cookie)
        if session is not None and session.database == database:
            credentials = _parse_basic_auth(request.headers)
            if credentials is None or credentials[0] == session.user:
                self.sessions.retain_client(session.client, cleanup)
                return session, cookie
        session = await self._authenticate_basic(request.headers, database, cleanup)
        try:
            await session.client.database(database)
        except UnknownDatabase:
            # As in OrientDB, the answer does not tell which databases exist.
            raise _build_unauthorized_error(request.headers, database) from None
        return session, self.sessions.add(session)

    async def _authenticate_basic(self, headers: Headers, database: str, cleanup: contextlib.ExitStack) -> WebSession:
        credentials = _parse_basic_auth(headers)
        client = None if credentials is None else await self.log_in(*credentials, cleanup)
        if credentials is None or client is None:
            raise _build_unauthorized_error(headers, database)
        return WebSession(credentials[0], database, client)

    def _disconnect(self, request: Request) -> Response:
        """End the session. As in OrientDB, the status is 401, so that a browser forgets the password."""
        self.sessions.end_session(request.cookies.get(_COOKIE, ""))
        headers = {"Set-Cookie": _format_session_cookie(_NO_SESSION), "Connection": "close"}
        return build_error_response(HttpError(HTTPStatus.UNAUTHORIZED, "Logged out", headers))


def _check_origin(headers: Headers, host_names: set[str], *, allow_navigation: bool) -> None:
    """Refuse requests of foreign pages.

    A page of any site can send requests to this server through the browser of a user who can reach it. Such a request
    has a foreign `Origin` or `Sec-Fetch-Site`; or, if the site's own name leads to this address, a foreign `Host`.

    Args:
        headers: the headers of the request.
        host_names: the host names of this server. A site cannot pretend to be an IP address.
        allow_navigation: the path has no data. So a link of another site may lead to it.

    Raises:
        HttpError: the request is refused.
    """
    host = headers.get("host", "")
    try:
        name = urlsplit(f"//{host}").hostname or ""
        is_allowed = name in host_names or bool(ip_address(name))
    except ValueError:
        is_allowed = False
    if not is_allowed:
        detail = f"`{host[:200]}` is not a name of this server. Start it with `--name` to allow it."
        raise HttpError(HTTPStatus.FORBIDDEN, detail)
    origin = headers.get("origin")
    is_allowed = origin is None or origin.partition("://")[2] == host
    follows_link = allow_navigation and headers.get("sec-fetch-mode") == "navigate"
    if not is_allowed or (headers.get("sec-fetch-site", "none") not in ("none", "same-origin") and not follows_link):
        raise HttpError(HTTPStatus.FORBIDDEN, "Requests of pages from other sites are refused.")


def _parse_basic_auth(headers: Headers) -> tuple[str, str] | None:
    """Return the name and the password of HTTP Basic, or None."""
    scheme, _, encoded = headers.get("authorization", "").partition(" ")
    if scheme.lower() != "basic":
        return None
    try:
        name, colon, password = base64.b64decode(encoded, validate=True).decode().partition(":")
    except (binascii.Error, UnicodeDecodeError):
        return None
    return (name, password) if name and colon else None


def _build_unauthorized_error(headers: Headers, database: str) -> HttpError:
    response_headers = {"Set-Cookie": _format_session_cookie(_NO_SESSION)}
    if headers.get("x-requested-with") != "XMLHttpRequest":
        # With this header, a browser asks for the password itself. Scripts in a page have their own form.
        realm = "".join(
            character for character in database if character.isascii() and (character.isalnum() or character in "_-$")
        )
        response_headers["WWW-Authenticate"] = f'Basic realm="OrientDB db-{realm}"'
    return HttpError(HTTPStatus.UNAUTHORIZED, "401 Unauthorized.", response_headers)


def _format_session_cookie(value: str) -> str:
    return f"{_COOKIE}={value}; Path=/; HttpOnly; SameSite=Strict"


class _HeaderTimeoutProtocol(H11Protocol):
    """Closes connections whose next request does not arrive in time. uvicorn limits only the pause before it."""

    _header_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._start_header_timer()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self.cycle is not None and not self.cycle.response_complete:
            self._cancel_header_timer()
        elif self._header_timer is None:
            self._start_header_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_header_timer()
        super().connection_lost(exc)

    def _start_header_timer(self) -> None:
        self._header_timer = self.loop.call_later(HTTP_HEADER_S, self.transport.close)

    def _cancel_header_timer(self) -> None:
        if self._header_timer is not None:
            self._header_timer.cancel()
            self._header_timer = None


class _HttpServer(uvicorn.Server):
    """Leaves signals to `serve_web`."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


def create_https_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """Return the settings of a server with a certificate.

    Raises:
        FileUnusable: a file cannot be read, or they do not belong together.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificate, key)
    except (OSError, ssl.SSLError) as error:
        raise FileUnusable(file=certificate, detail=f"it does not work with the key {key}: {error}") from None
    return context


def _read_expiry(chain: bytes) -> CertificateExpiry:
    """Return when a certificate expires, and the authorities in its file."""
    # Imported here, because it takes 100 ms.
    from quiesce_core.server.signed_tokens import compute_expiry

    try:
        return compute_expiry(chain, chain)
    except ValueError:
        # OpenSSL accepts more formats.
        _log.warning("The end of the certificate cannot be read, so there will be no warning before it.")
        return CertificateExpiry()


async def _log_expiry_daily(expiry: CertificateExpiry) -> None:
    while True:
        for condition in check_web_certificate(expiry, clock_ms()):
            _log.warning("%s %s", condition.summary, condition.remedy)
        await asyncio.sleep(DAY_MS / 1000)


async def serve_web(
    cluster: str,
    address: str,
    *,
    credentials: Credentials,
    coordinator: str = "",
    names: frozenset[str],
    studio: Path | None,
    https: ssl.SSLContext | None,
    grpc: str = "",
    certificate: tuple[bytes, bytes] | None = None,
    ready: Callable[[], None],
) -> None:
    """Serve until SIGINT or SIGTERM. Requests that are open then have SHUTDOWN_GRACE_S seconds to end.

    Args:
        cluster: addresses of the cluster's nodes.
        address: `host:port` to listen on.
        credentials: those of this process. The clients of users differ only in their tokens.
        coordinator: addresses of the coordinators, for the status page. Empty: it shows no backups.
        names: host names that browsers may use.
        studio: the archive of OrientDB Studio.
        https: the settings of `create_https_context`. None: connections are plain text.
        grpc: `host:port` for gRPC clients. Empty: none.
        certificate: the key and the certificate for gRPC clients. None: their connections are plain text.
        ready: called when the server listens.

    Raises:
        AddressInUse, FileUnusable: the server cannot start.
    """
    files = None if studio is None else Studio(studio)
    expiry = CertificateExpiry() if certificate is None else _read_expiry(certificate[1])
    stop = asyncio.Event()
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signal_number, stop.set)
    async with AsyncClient(cluster, name=f"web {address}", **credentials) as client:
        listener = open_listening_socket(address)
        web = WebServer(client, cluster, address, names=names, studio=files, coordinator=coordinator, expiry=expiry)
        config = uvicorn.Config(
            web,
            http=_HeaderTimeoutProtocol,
            ws="none",
            lifespan="off",
            log_config=None,
            ssl_context_factory=None if https is None else lambda _config, _default: https,
            # Anyone can cause warnings.
            log_level="error",
            access_log=False,
            proxy_headers=False,
            server_header=False,
            limit_concurrency=HTTP_CONNECTIONS,
            h11_max_incomplete_event_size=HTTP_HEADER_BYTES,
            timeout_graceful_shutdown=SHUTDOWN_GRACE_S,
        )
        grpc_server = (
            create_query_server(grpc, certificate, QueryService(web.sessions, cluster, client)) if grpc else None
        )
        if grpc_server is not None:
            await grpc_server.start([QUERY_SERVICE])
        server = _HttpServer(config)
        serving = asyncio.create_task(server.serve([listener]))
        expiring = asyncio.create_task(web.sessions.run())
        warning = asyncio.create_task(_log_expiry_daily(expiry))
        ready()
        stopping = asyncio.create_task(stop.wait())
        await asyncio.wait({serving, stopping}, return_when=asyncio.FIRST_COMPLETED)
        server.should_exit = True
        if grpc_server is not None:
            await grpc_server.stop(SHUTDOWN_GRACE_S)
        await serving
        expiring.cancel()
        warning.cancel()
        await web.sessions.close(SHUTDOWN_GRACE_S)
