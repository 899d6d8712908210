"""The HTTP server: checks requests, finds their sessions, and calls the functions for their paths."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import logging
import mimetypes
import signal
import ssl
import zipfile
from collections.abc import Awaitable, Callable
from dataclasses import replace
from http import HTTPStatus
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import unquote, urlsplit

from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from quiesce.client import AsyncClient
from quiesce.errors import (
    DeadlineExceeded,
    FileUnusable,
    NotAuthenticated,
    QuiesceError,
    UnknownDatabase,
    wrap_errors_after_change,
)
from quiesce.rpc.credentials import FORWARDED_HOST, Credentials
from quiesce_cli.web.authentication import Authenticator, Exchange
from quiesce_cli.web.capacity import WebCapacity, build_nesting_error
from quiesce_cli.web.connections import SHUTDOWN_GRACE_S, CountingListener, HttpConnection, HttpServer
from quiesce_cli.web.databases import (
    ORIENTDB_VERSION,
    create_database,
    drop_database,
    handle_export,
    handle_import,
    list_databases,
    read_database,
)
from quiesce_cli.web.documents import create_document, delete_document, read_document, run_batch, update_document
from quiesce_cli.web.query import QUERY_SERVICE, QueryService, create_query_server
from quiesce_cli.web.requests import (
    JSON,
    SMALL_BODY_BYTES,
    TEXT,
    HttpError,
    WebRequest,
    WebSession,
    build_error_response,
    build_json_response,
)
from quiesce_cli.web.sessions import WebSessions
from quiesce_cli.web.statements import run_command, run_query
from quiesce_cli.web.status import (
    PageFiles,
    StatusPage,
    build_login_required_response,
    build_page_error_response,
    parse_login_body,
)
from quiesce_core.server.server import open_listening_socket, reserve_connection_limit

_log = logging.getLogger(__name__)
_COOKIE = "OSESSIONID"
_PAGE_COOKIE = "QUIESCE"
# The value of the cookie after the end of a session.
_NO_SESSION = "-"
_HEADERS = {"Cache-Control": "no-cache, no-store, max-age=0, must-revalidate", "X-Content-Type-Options": "nosniff"}

Handler = Callable[[WebRequest], Awaitable[Response]]


async def _handle_connect(_: WebRequest) -> Response:
    return Response(None, HTTPStatus.NO_CONTENT)


# The functions by method and path. These need no log-in if the cluster has no users, or if Studio is served: its form
# for the log-in offers the databases. The path is exactly this.
LOG_IN_FORM_ROUTES: dict[tuple[str, str], Handler] = {("GET", "listDatabases"): list_databases}
# Answers that never change.
STATIC_RESPONSES: dict[str, Callable[[], Response]] = {
    "server/version": lambda: Response(ORIENTDB_VERSION, media_type=JSON),
    "isEE": lambda: build_json_response({"enterprise": False}),
    "sso": lambda: build_json_response({"enabled": False}),
    "ping": lambda: Response("pong", media_type=TEXT),
}
# These need a log-in to the server. The path continues with the name of a database, which need not exist.
SERVER_ROUTES: dict[tuple[str, str], Handler] = {
    ("POST", "database"): create_database,
    ("DELETE", "database"): drop_database,
}
# These need a log-in to the database whose name comes next in the path.
DATABASE_ROUTES: dict[tuple[str, str], Handler] = {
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
    ) -> None:
        self._has_users = bool(client.credentials["ca"])
        self._host_names = {"localhost", *(name.lower() for name in names)}
        self._studio = studio
        self._files = PageFiles()
        self._status = StatusPage(cluster, coordinator)
        self.sessions = WebSessions()
        self.capacity = WebCapacity(address)
        # By the address and the port of the client.
        self.connections: dict[tuple[str, int], HttpConnection] = {}
        self._authenticator = Authenticator(client, cluster, self.sessions, self.capacity)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        if scope["type"] != "http":
            return
        started = False

        async def send_in_parts(message: Message) -> None:
            nonlocal started
            started, body = True, message.get("body", b"")
            # uvicorn would copy a whole body into the buffer of the connection, which no pool and no deadline limits.
            offsets = range(0, len(body), SMALL_BODY_BYTES)
            for offset in offsets[:-1]:
                await send({**message, "body": body[offset : offset + SMALL_BODY_BYTES], "more_body": True})
            await send({**message, "body": body[offsets[-1] :]} if len(offsets) > 1 else message)

        exchange = Exchange(Request(scope, receive), self.connections.get(scope.get("client") or ("", 0)))
        # The nodes record it, and count failed log-ins by it.
        FORWARDED_HOST.set(exchange.host)
        with contextlib.suppress(ClientDisconnect):
            try:
                async with exchange.deadline:
                    await self._serve_request(exchange, send_in_parts)
            except TimeoutError:
                # Otherwise the client reads too slowly. The server closes the connection.
                if not started:
                    error = DeadlineExceeded(operation="The request", seconds=exchange.timeout_s)
                    await build_error_response(error)(scope, receive, send)
            except QuiesceError as error:
                # An export has failed after its first bytes. The server closes the connection.
                _log.warning("%r ended early: %s", scope["path"][:200], error)

    async def _serve_request(self, exchange: Exchange, send: Send) -> None:
        request = exchange.request
        with exchange.cleanup:
            if exchange.connection is not None:
                exchange.cleanup.enter_context(exchange.connection.serve_request())
            try:
                response = await self._route_request(exchange)
            except (QuiesceError, HttpError) as error:
                response = build_error_response(error)
            except ClientDisconnect:
                raise
            except Exception:  # noqa: BLE001 - the client gets an error without details
                _log.exception("%s %r failed", request.method, request.scope["path"][:200])
                response = build_error_response(QuiesceError(detail="the log of `quiesce web` has the details"))
            for name, value in _HEADERS.items():
                response.headers.setdefault(name, value)
            if request.scope["scheme"] == "https" and (cookie := response.headers.get("Set-Cookie")):
                response.headers["Set-Cookie"] = f"{cookie}; Secure"
            await response(request.scope, request.receive, send)

    async def _route_request(self, exchange: Exchange) -> Response:
        request = exchange.request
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
        if request.method == "GET" and path in STATIC_RESPONSES:
            return STATIC_RESPONSES[path]()

        endpoint, *arguments = map(unquote, raw.split("/"))
        if endpoint == "status":
            return await self._serve_status_request(exchange, arguments)
        return await self._serve_orientdb_request(exchange, endpoint, arguments)

    async def _serve_orientdb_request(self, exchange: Exchange, endpoint: str, arguments: list[str]) -> Response:
        request = exchange.request
        cookie = ""
        route = request.method, endpoint
        if not arguments and (handler := LOG_IN_FORM_ROUTES.get(route)):
            session = await self._find_session_for_log_in_form(exchange)
        elif arguments and arguments[0] and (handler := SERVER_ROUTES.get(route)):
            session = await self._authenticate_basic(exchange, arguments[0])
        elif arguments and arguments[0] and (handler := DATABASE_ROUTES.get(route)):
            session, cookie = await self._find_or_start_session(exchange, arguments[0])
        else:
            path = "/".join((endpoint, *arguments))
            raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, f"Command not found: {path[:200]}")
        web_request = WebRequest(request, arguments, session, self.capacity, exchange.cleanup)
        try:
            response = await _call_handler(web_request, handler)
        except (QuiesceError, HttpError) as error:
            if isinstance(error, NotAuthenticated):
                self.sessions.drop_login(session.client)
            response = build_error_response(error)
        if cookie:
            response.headers["Set-Cookie"] = _format_session_cookie(cookie)
        return response

    # --- sessions

    async def _authenticate_basic(self, exchange: Exchange, database: str) -> WebSession:
        credentials = _parse_basic_auth(exchange.request.headers)
        session = None if credentials is None else await self._authenticator.log_in(exchange, *credentials)
        if session is None:
            raise _build_unauthorized_error(exchange.request.headers, database)
        return replace(session, database=database)

    async def _find_session_for_log_in_form(self, exchange: Exchange) -> WebSession:
        if "authorization" not in exchange.request.headers:
            if (session := self.sessions.find(exchange.request.cookies.get(_COOKIE, ""))) is not None:
                self._authenticator.admit(exchange, session)
                return session
            if self._studio is not None or not self._has_users:
                return self._authenticator.admit_without_log_in(exchange)
        return await self._authenticate_basic(exchange, "")

    async def _find_or_start_session(self, exchange: Exchange, database: str) -> tuple[WebSession, str]:
        """Return the session of a request and its cookie. Without a cookie, the name and the password start one."""
        request = exchange.request
        cookie = request.cookies.get(_COOKIE, "")
        session = self.sessions.find(cookie)
        if session is not None and session.database == database:
            credentials = _parse_basic_auth(request.headers)
            if credentials is None or credentials[0] == session.user:
                self._authenticator.admit(exchange, session)
                return session, cookie
        session = await self._authenticate_basic(exchange, database)
        try:
            await session.client.raw.get_definition(database)
        except UnknownDatabase:
            # As in OrientDB, the answer does not tell which databases exist.
            raise _build_unauthorized_error(request.headers, database) from None
        except NotAuthenticated:
            self.sessions.drop_login(session.client)
            raise
        return session, self.sessions.add(session)

    async def _serve_status_request(self, exchange: Exchange, arguments: list[str]) -> Response:
        """Answer the status page. Its session belongs to no database, and has a cookie of its own."""
        cookie = exchange.request.cookies.get(_PAGE_COOKIE, "")
        session = self.sessions.find(cookie)
        if session is not None and session.database:
            session = None
        user = None if session is None and self._has_users else "" if session is None else session.user
        try:
            if session is None:
                session = self._authenticator.admit_without_log_in(exchange)
            else:
                self._authenticator.admit(exchange, session)
            request = WebRequest(exchange.request, arguments, session, self.capacity, exchange.cleanup)
            if arguments == ["session"]:
                return await self._handle_page_session(exchange, request, cookie, user)
            return (
                build_login_required_response() if user is None else await _call_handler(request, self._status.respond)
            )
        except NotAuthenticated:
            if session is not None:
                self.sessions.drop_login(session.client)
            return build_login_required_response()
        except QuiesceError as error:
            return build_page_error_response(error)

    async def _handle_page_session(
        self, exchange: Exchange, request: WebRequest, cookie: str, user: str | None
    ) -> Response:
        """Show, begin or end the session of the status page."""
        if request.method == "GET":
            return build_json_response({"user": user, "studio": self._studio is not None})
        self.sessions.end_session(cookie)
        cookie = _NO_SESSION
        if request.method == "POST":
            session = await self._authenticator.log_in(exchange, *parse_login_body(await request.read_body()))
            if session is None:
                return build_login_required_response("The name or the password is wrong.")
            cookie = self.sessions.add(session)
        headers = {"Set-Cookie": f"{_PAGE_COOKIE}={cookie}; Path=/status/; HttpOnly; SameSite=Strict"}
        return Response(None, HTTPStatus.NO_CONTENT, headers)

    def _disconnect(self, request: Request) -> Response:
        """End the session. As in OrientDB, the status is 401, so that a browser forgets the password."""
        self.sessions.end_session(request.cookies.get(_COOKIE, ""))
        headers = {"Set-Cookie": _format_session_cookie(_NO_SESSION), "Connection": "close"}
        return build_error_response(HttpError(HTTPStatus.UNAUTHORIZED, "Logged out", headers))


async def _call_handler(request: WebRequest, handler: Handler) -> Response:
    """Return the answer of a handler, and count its memory until it is sent."""
    try:
        response = await handler(request)
        # A stream has no body.
        if len(body := getattr(response, "body", b"")) > SMALL_BODY_BYTES:
            request.reserve_memory(len(body))
    except (QuiesceError, RecursionError) as error:
        with wrap_errors_after_change("The database was changed", has_changed=request.changed):
            raise error if isinstance(error, QuiesceError) else build_nesting_error() from None
    return response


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
    except ValueError:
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
    stop = asyncio.Event()
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signal_number, stop.set)
    async with AsyncClient(cluster, name=f"web {address}", **credentials) as client:
        reserve_connection_limit()
        listener = open_listening_socket(address)
        web = WebServer(client, cluster, address, names=names, studio=files, coordinator=coordinator)
        grpc_server = None
        if grpc:
            grpc_server = create_query_server(
                grpc, certificate, QueryService(web.sessions, web.capacity, cluster, client)
            )
            await grpc_server.start([QUERY_SERVICE])
        server = HttpServer(web, https)
        serving = asyncio.create_task(
            server.serve([CountingListener(listener, web.capacity.connections, web.connections)])
        )
        upkeep = asyncio.gather(web.sessions.run(), web.capacity.log_refusals())
        ready()
        stopping = asyncio.create_task(stop.wait())
        await asyncio.wait({serving, stopping}, return_when=asyncio.FIRST_COMPLETED)
        server.should_exit = True
        if grpc_server is not None:
            await grpc_server.stop(SHUTDOWN_GRACE_S)
        await serving
        upkeep.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await upkeep
        await web.sessions.close(SHUTDOWN_GRACE_S)
