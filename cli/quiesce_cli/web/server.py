"""The HTTP server of `quiesce web`. `serve_web` runs it, and `WebServer` authenticates and routes each request.

It serves OrientDB's HTTP interface and the status page, which use separate session cookies and error formats.
"""

import asyncio
import base64
import contextlib
import logging
import re
import socket
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from urllib.parse import unquote, unquote_plus

from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from quiesce.client import AsyncClient
from quiesce.errors import (
    DeadlineExceeded,
    NotAuthenticated,
    QuiesceError,
    RequestTooLarge,
    TooManyLogIns,
    UnknownDatabase,
    wrap_errors_after_change,
)
from quiesce.rpc.credentials import FORWARDED_HOST, Credentials, uses_tls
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
from quiesce_cli.web.files import PageFiles, Studio, build_refusal_page
from quiesce_cli.web.login_codes import LoginCodes
from quiesce_cli.web.origins import OriginPolicy, PublicUrl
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
    StatusPage,
    build_login_required_response,
    build_page_error_response,
    parse_code_body,
    parse_login_body,
)
from quiesce_core.server.server import reserve_connection_limit

_log = logging.getLogger(__name__)
_COOKIE = "OSESSIONID"
_PAGE_COOKIE = "QUIESCE"
# The cookie value that marks a closed session.
_NO_SESSION = "-"
_HEADERS = {"Cache-Control": "no-cache, no-store, max-age=0, must-revalidate", "X-Content-Type-Options": "nosniff"}
# The daemons log the calls that they refuse, and `WebCapacity` logs overload. Neither logs these refusals.
_OWN_REFUSALS = (TooManyLogIns, RequestTooLarge)

Handler = Callable[[WebRequest], Awaitable[Response]]


async def _handle_connect(_: WebRequest) -> Response:
    return Response(None, HTTPStatus.NO_CONTENT)


# The route tables map an HTTP method and the first path segment to a handler.
# These routes take no arguments. They require no login if the cluster has no users, or if Studio is enabled, because
# Studio's login form lists the databases.
LOG_IN_FORM_ROUTES: dict[tuple[str, str], Handler] = {("GET", "listDatabases"): list_databases}
# Constant responses, keyed by the full path.
STATIC_RESPONSES: dict[str, Callable[[], Response]] = {
    "server/version": lambda: Response(ORIENTDB_VERSION, media_type=JSON),
    "isEE": lambda: build_json_response({"enterprise": False}),
    "sso": lambda: build_json_response({"enabled": False}),
    "ping": lambda: Response("pong", media_type=TEXT),
}
# These routes require a server-level login. The next path segment is a database name, which need not exist.
SERVER_ROUTES: dict[tuple[str, str], Handler] = {
    ("POST", "database"): create_database,
    ("DELETE", "database"): drop_database,
}
# These routes require a login to the database in the next path segment.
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
# The first segment of every path that this server answers.
ENDPOINTS = frozenset(
    {"status", "studio", "disconnect"}
    | {path.partition("/")[0] for path in STATIC_RESPONSES}
    | {endpoint for _, endpoint in LOG_IN_FORM_ROUTES | SERVER_ROUTES | DATABASE_ROUTES}
)


class WebServer:
    """The ASGI application that serves OrientDB's HTTP interface and the status page for one cluster.

    `names` lists the host names, besides `localhost`, that browsers may use to reach this server, and `public_url` is
    its address behind a reverse proxy. Without `codes`, users can log in only with a password.
    """

    def __init__(
        self,
        client: AsyncClient,
        cluster: str,
        address: str,
        *,
        names: frozenset[str] = frozenset(),
        public_url: PublicUrl | None = None,
        studio: Studio | None = None,
        coordinator: str = "",
        codes: LoginCodes | None = None,
    ) -> None:
        self._codes = codes
        self._has_users = uses_tls(client.credentials)
        self._origins = OriginPolicy(names, public_url)
        self._base_path = "/" if public_url is None else public_url.path
        self._has_https_proxy = public_url is not None and public_url.is_https
        self._studio = studio
        self._files = PageFiles()
        self._status = StatusPage(cluster, coordinator)
        self.sessions = WebSessions()
        self.capacity = WebCapacity(address)
        # Keyed by client address and port.
        self.connections: dict[tuple[str, int], HttpConnection] = {}
        self._authenticator = Authenticator(client, cluster, self.sessions, self.capacity)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request within its deadline. This is the ASGI entry point, which uvicorn calls.

        `_serve_request` does the work. This wrapper sends large response bodies in small parts, and turns a timeout
        into an error response if nothing has been sent yet.
        """
        if scope["type"] != "http":
            return
        response_started = False

        async def send_in_parts(message: Message) -> None:
            # uvicorn would copy a large body into the connection's buffer, where no memory limit or deadline applies.
            nonlocal response_started
            response_started = True
            body = message.get("body", b"")
            if len(body) <= SMALL_BODY_BYTES:
                await send(message)
                return
            *offsets, last_offset = range(0, len(body), SMALL_BODY_BYTES)
            for offset in offsets:
                await send({**message, "body": body[offset : offset + SMALL_BODY_BYTES], "more_body": True})
            await send({**message, "body": body[last_offset:]})

        connection = self.connections.get(scope.get("client") or ("", 0))
        exchange = Exchange(Request(_remove_base_path(scope, self._base_path), receive), connection)
        # Pass the client's address to the nodes, which record it and use it to count failed logins.
        FORWARDED_HOST.set(exchange.host)
        with contextlib.suppress(ClientDisconnect):
            try:
                async with exchange.deadline:
                    await self._serve_request(exchange, send_in_parts)
            except TimeoutError:
                # If the response has started, the client is reading too slowly, and uvicorn closes the connection.
                if not response_started:
                    error = DeadlineExceeded(operation="The request", seconds=exchange.timeout_s)
                    await build_error_response(error)(scope, receive, send)
            except QuiesceError as error:
                # An export failed in mid-stream. It is too late to send an error, so uvicorn closes the connection.
                _log.warning("The response to %r was aborted: %s", scope["path"][:200], error)

    async def _serve_request(self, exchange: Exchange, send: Send) -> None:
        """Route a request, convert any error to a response, add the standard headers, and send the response."""
        request = exchange.request
        with exchange.cleanup:
            if exchange.connection is not None:
                exchange.cleanup.enter_context(exchange.connection.serve_request())
            try:
                response = await self._route_request(exchange)
            except (QuiesceError, HttpError) as error:
                response = _report_error(exchange, error)
            except ClientDisconnect:
                raise
            except Exception:  # noqa: BLE001 - the client gets an error without details
                _log.exception("%s %r failed", request.method, request.scope["path"][:200])
                response = build_error_response(QuiesceError(detail="see the `quiesce web` log for details"))

            for name, value in _HEADERS.items():
                response.headers.setdefault(name, value)
            is_https = self._has_https_proxy or request.scope["scheme"] == "https"
            if is_https and (cookie := response.headers.get("Set-Cookie")):
                response.headers["Set-Cookie"] = f"{cookie}; Secure"
            await response(request.scope, request.receive, send)

    async def _route_request(self, exchange: Exchange) -> Response:
        """Reject cross-site requests, then dispatch to static content, the status page's API, or OrientDB's API."""
        request = exchange.request
        raw_path = request.scope["raw_path"].decode("ascii", "replace").strip("/")
        path = unquote(raw_path)
        self._origins.check_host(request.headers)

        # The page's files are public. If they were refused, the page could not show why its other requests are.
        is_read = request.method in ("GET", "HEAD")
        if is_read and (file := self._files.serve_file(path, request.headers)):
            return file
        # Other sites may link to Studio, whose files contain no data.
        in_studio = path.split("/")[0] == "studio"
        is_link_to_studio = is_read and in_studio and request.headers.get("sec-fetch-mode") == "navigate"
        if not is_link_to_studio:
            self._origins.check_origin(request.headers)

        if is_read and in_studio and self._studio is not None:
            name = path.removeprefix("studio").strip("/")
            if not name:
                return Response(None, HTTPStatus.FOUND, {"Location": f"{self._base_path}studio/index.html"})
            return self._studio.serve_file(name)
        if path == "disconnect":
            return self._disconnect(request)
        if request.method == "GET" and path in STATIC_RESPONSES:
            return STATIC_RESPONSES[path]()

        # Split before decoding, because an SQL statement in the path may contain escaped slashes.
        endpoint, *segments = raw_path.split("/")
        endpoint = unquote(endpoint)
        if endpoint == "status":
            return await self._serve_status_request(exchange, [unquote(segment) for segment in segments])
        # OrientDB decodes each segment with Java's URLDecoder, for which `+` means a space.
        return await self._serve_orientdb_request(exchange, endpoint, [unquote_plus(segment) for segment in segments])

    async def _serve_orientdb_request(self, exchange: Exchange, endpoint: str, arguments: list[str]) -> Response:
        """Authenticate a request to OrientDB's API as its route requires, and call the route's handler.

        `endpoint` is the first path segment, and `arguments` are the rest. Only database routes set a session cookie.
        """
        request = exchange.request
        cookie = ""
        route = request.method, endpoint
        database = arguments[0] if arguments else ""
        if not arguments and (handler := LOG_IN_FORM_ROUTES.get(route)):
            # Studio's login form lists the databases before the user has logged in.
            session = await self._find_session_for_log_in_form(exchange)
        elif database and (handler := SERVER_ROUTES.get(route)):
            # Creating or dropping a database requires a server-level login, because the database may not exist.
            session = await self._authenticate_basic(exchange, database)
        elif database and (handler := DATABASE_ROUTES.get(route)):
            session, cookie = await self._find_or_start_session(exchange, database)
        else:
            path = "/".join((endpoint, *arguments))
            message = f"Command not found: {path[:200]}"
            if endpoint not in ENDPOINTS and _wants_page(request):
                # The first segment may be a prefix that the proxy has added.
                message += f". {self._origins.describe_proxy_remedy()}"
            raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, message)

        web_request = WebRequest(request, arguments, session, self.capacity, exchange.cleanup)
        try:
            response = await _call_handler(web_request, handler)
        except (QuiesceError, HttpError) as error:
            if isinstance(error, NotAuthenticated):
                # The cluster rejected the cached token, so make the next request log in again.
                self.sessions.drop_login(session.client)
            response = _report_error(exchange, error)
        if cookie:
            response.headers["Set-Cookie"] = self._format_session_cookie(cookie)
        return response

    # --- sessions

    async def _authenticate_basic(self, exchange: Exchange, database: str) -> WebSession:
        credentials = _parse_basic_auth(exchange.request.headers)
        session = None if credentials is None else await self._authenticator.log_in(exchange, *credentials)
        if session is None:
            raise self._build_unauthorized_error(exchange.request.headers, database)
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
        """Return the request's session for `database`, and the session cookie.

        Reuse the cookie's session if its database and user match. Otherwise, start one with HTTP Basic authentication.
        """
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
            # As in OrientDB, do not reveal which databases exist.
            raise self._build_unauthorized_error(request.headers, database) from None
        except NotAuthenticated:
            self.sessions.drop_login(session.client)
            raise
        return session, self.sessions.add(session)

    async def _serve_status_request(self, exchange: Exchange, arguments: list[str]) -> Response:
        """Handle a request under /status/. If the cluster has users, it requires a login.

        Only the paths that the page uses to log in are exempt. The page has its own cookie, and does not accept
        sessions from OrientDB's API, which are recognizable because they belong to a database.
        """
        cookie = exchange.request.cookies.get(_PAGE_COOKIE, "")
        session = self.sessions.find(cookie)
        if session is not None and session.database:
            session = None

        user: str | None
        if session is not None:
            user = session.user
        elif self._has_users:
            user = None  # A login is required.
        else:
            user = ""  # The cluster has no users, so anonymous access is allowed.

        try:
            # Admission charges the request against the server's capacity limits. It does not grant access.
            if session is None:
                session = self._authenticator.admit_without_log_in(exchange)
            else:
                self._authenticator.admit(exchange, session)
            request = WebRequest(exchange.request, arguments, session, self.capacity, exchange.cleanup)
            return await self._route_status_request(exchange, request, cookie, user)
        except NotAuthenticated:
            # The cluster no longer accepts the session's token.
            if session is not None:
                self.sessions.drop_login(session.client)
            return _refuse_page_request(exchange, "Log in first.")
        except QuiesceError as error:
            response = build_page_error_response(error)
            if isinstance(error, _OWN_REFUSALS):
                exchange.log_refusal(response.status_code, error.message())
            return response

    async def _route_status_request(
        self, exchange: Exchange, request: WebRequest, cookie: str, user: str | None
    ) -> Response:
        """Dispatch an admitted request under /status/. `user` is None if the caller must log in first."""
        match request.method, request.arguments:
            case _, ["session"]:
                return await self._handle_page_session(exchange, request, cookie, user)
            case "POST", ["redeem-code"]:
                return await self._log_in_with_code(exchange, request, cookie)
            case "POST", ["print-code"] if self._codes is not None:
                self._codes.print_code()
                return Response(None, HTTPStatus.NO_CONTENT)
            case "GET", ["confirm-login"]:
                if user is None:
                    raise self._build_lost_cookie_error(has_cookie=bool(cookie))
                return Response(None, HTTPStatus.NO_CONTENT)
        if user is None:
            return _refuse_page_request(exchange, "Log in first.")
        return await _call_handler(request, self._status.respond)

    async def _handle_page_session(
        self, exchange: Exchange, request: WebRequest, cookie: str, user: str | None
    ) -> Response:
        """Handle /status/session: GET returns the current user, POST logs in, and any other method logs out."""
        if request.method == "GET":
            features = {"studio": self._studio is not None, "codes": self._codes is not None}
            return build_json_response({"user": user, **features})
        self.sessions.end_session(cookie)
        cookie = _NO_SESSION
        if request.method == "POST":
            session = await self._authenticator.log_in(exchange, *parse_login_body(await request.read_body()))
            if session is None:
                return _refuse_page_request(exchange, "Incorrect user name or password.")
            cookie = self.sessions.add(session)
        return _build_page_cookie_response(cookie)

    async def _log_in_with_code(self, exchange: Exchange, request: WebRequest, cookie: str) -> Response:
        """Exchange the secret of a login code for a session, which replaces the session of `cookie`.

        If the code is invalid, the old session continues, so that entering a code twice does not log its owner out.
        """
        secret = parse_code_body(await request.read_body())
        if self._codes is None or not self._codes.redeem_code(secret):
            return _refuse_page_request(exchange, "This login code is incorrect, has expired, or was already used.")
        try:
            session = await self._authenticator.log_in_with_token(exchange, self._codes.token)
        except NotAuthenticated:
            return _refuse_page_request(
                exchange,
                "The cluster rejects the token with which this server was started. Log in with a password, or run "
                "`quiesce users login` and restart the server.",
            )
        self.sessions.end_session(cookie)
        return _build_page_cookie_response(self.sessions.add(session))

    def _disconnect(self, request: Request) -> Response:
        """Log out. As in OrientDB, respond with 401 so that the browser discards its cached password."""
        self.sessions.end_session(request.cookies.get(_COOKIE, ""))
        headers = {"Set-Cookie": self._format_session_cookie(_NO_SESSION), "Connection": "close"}
        return build_error_response(HttpError(HTTPStatus.UNAUTHORIZED, "Logged out", headers))

    def _build_lost_cookie_error(self, *, has_cookie: bool) -> HttpError:
        """Explain why the request that follows a successful login has no session."""
        if has_cookie:
            cause = (
                "this server does not know the session. Sessions are kept in memory, so a proxy must send all requests "
                "of a browser to the same `quiesce web`."
            )
        else:
            cause = (
                "the session cookie did not come back. Check that the browser allows cookies, and that no proxy "
                f"removes them. {self._origins.describe_proxy_remedy()}"
            )
        return HttpError(HTTPStatus.UNAUTHORIZED, f"The login succeeded, but {cause}")

    def _build_unauthorized_error(self, headers: Headers, database: str) -> HttpError:
        response_headers = {"Set-Cookie": self._format_session_cookie(_NO_SESSION)}
        if headers.get("x-requested-with") != "XMLHttpRequest":
            # This header makes the browser prompt for a password. Scripts do not need it, as they show their own form.
            realm = re.sub(r"[^A-Za-z0-9_$-]", "", database)
            response_headers["WWW-Authenticate"] = f'Basic realm="OrientDB db-{realm}"'
        return HttpError(HTTPStatus.UNAUTHORIZED, "401 Unauthorized.", response_headers)

    def _format_session_cookie(self, value: str) -> str:
        return f"{_COOKIE}={value}; Path={self._base_path}; HttpOnly; SameSite=Strict"


async def _call_handler(request: WebRequest, handler: Handler) -> Response:
    """Call a handler, and charge the memory of a large response to the caller until it is sent."""
    try:
        response = await handler(request)
        # A streaming response has no `body` attribute.
        body = getattr(response, "body", b"")
        if len(body) > SMALL_BODY_BYTES:
            request.reserve_memory(len(body))
    except (QuiesceError, RecursionError) as error:
        with wrap_errors_after_change("The database was changed", has_changed=request.changed):
            raise error if isinstance(error, QuiesceError) else build_nesting_error() from None
    return response


def _remove_base_path(scope: Scope, base_path: str) -> Scope:
    """Return a request's scope with a path relative to this server, also if the proxy has kept its prefix."""
    # A proxy that removes `/quiesce` and adds `/` sends two slashes.
    raw_path = b"/" + scope["raw_path"].lstrip(b"/")
    if (raw_path + b"/").startswith(base_path.encode()):
        raw_path = b"/" + raw_path[len(base_path) :]
    return {**scope, "raw_path": raw_path, "path": unquote(raw_path)}


def _wants_page(request: Request) -> bool:
    """Return whether a browser will show the response to a person. Browsers send `Sec-Fetch-Mode` only over HTTPS."""
    return request.headers.get("accept", "").startswith("text/html,application/xhtml+xml")


def _report_error(exchange: Exchange, error: QuiesceError | HttpError) -> Response:
    """Return the response for an error, and log the error if it is a refusal by this server."""
    response = build_error_response(error)
    if isinstance(error, _OWN_REFUSALS):
        exchange.log_refusal(response.status_code, error.message())
    elif isinstance(error, HttpError):
        exchange.log_refusal(response.status_code, error.content)
        if _wants_page(exchange.request):
            return build_refusal_page(error)
    return response


def _refuse_page_request(exchange: Exchange, message: str) -> Response:
    exchange.log_refusal(HTTPStatus.UNAUTHORIZED, message)
    return build_login_required_response(message)


def _parse_basic_auth(headers: Headers) -> tuple[str, str] | None:
    """Return the user name and password from an HTTP Basic header, or None if it is missing or malformed."""
    scheme, _, encoded = headers.get("authorization", "").partition(" ")
    if scheme.lower() != "basic":
        return None
    try:
        name, colon, password = base64.b64decode(encoded, validate=True).decode().partition(":")
    except ValueError:
        return None
    return (name, password) if name and colon else None


def _build_page_cookie_response(cookie: str) -> Response:
    # Without `Path`, the browser uses the directory of the request as it sees it, such as /quiesce/status. That is
    # right both through a proxy and for direct requests.
    headers = {"Set-Cookie": f"{_PAGE_COOKIE}={cookie}; HttpOnly; SameSite=Strict"}
    return Response(None, HTTPStatus.NO_CONTENT, headers)


async def serve_web(
    cluster: str,
    address: str,
    listener: socket.socket,
    stop: asyncio.Event,
    *,
    credentials: Credentials,
    coordinator: str = "",
    codes: LoginCodes | None = None,
    names: frozenset[str] = frozenset(),
    public_url: PublicUrl | None = None,
    studio: Path | None = None,
    https: ssl.SSLContext | None = None,
    grpc: str = "",
    certificate: tuple[bytes, bytes] | None = None,
    ready: Callable[[], None] = lambda: None,
) -> None:
    """Run the web server until `stop` is set, then give open requests SHUTDOWN_GRACE_S seconds to finish.

    Args:
        cluster: the node addresses.
        address: the `host:port` of `listener`.
        listener: the listening socket, which the server takes over.
        stop: set by the caller to shut the server down.
        credentials: this process's credentials. Each user's client uses them with the user's own token.
        coordinator: the coordinator addresses. If empty, the status page shows no backups.
        codes: the login codes that the status page accepts, if any.
        names: host names that browsers may use.
        public_url: the address of the status page behind a reverse proxy, if there is one.
        studio: the ZIP archive of OrientDB Studio, or None to disable Studio.
        https: a context from `create_https_context`, or None for plain HTTP.
        grpc: `host:port` for gRPC clients. If empty, gRPC is disabled.
        certificate: the private key and certificate for the gRPC port, or None to disable TLS on it.
        ready: called once the server is listening.

    Raises:
        CannotListen, FileUnusable: the server cannot start.
    """
    files = None if studio is None else Studio(studio)
    async with AsyncClient(cluster, name=f"web {address}", **credentials) as client:
        # Raise the process's open file limit, which is often too low for the maximum number of connections.
        reserve_connection_limit()
        web = WebServer(
            client,
            cluster,
            address,
            names=names,
            public_url=public_url,
            studio=files,
            coordinator=coordinator,
            codes=codes,
        )
        grpc_server = None
        if grpc:
            query_service = QueryService(web.sessions, web.capacity, cluster, client)
            grpc_server = create_query_server(grpc, certificate, query_service)
            await grpc_server.start([QUERY_SERVICE])

        server = HttpServer(web, https)
        counting_listener = CountingListener(listener, web.capacity.connections, web.connections)
        serving = asyncio.create_task(server.serve([counting_listener]))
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
