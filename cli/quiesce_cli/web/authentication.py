"""Authenticates HTTP requests, and charges each one to its sender's share of the request pool.

Every request starts out unauthenticated, with a short deadline. Once its user is known, it gets a longer deadline and
its connection can no longer be evicted.
"""

import asyncio
import contextlib
import time
from dataclasses import replace

import structlog
from starlette.requests import Request

from quiesce.client import AsyncClient
from quiesce.errors import LogInFailed, NotApplied
from quiesce.limits import HTTP_IMPORT_EXPORT_S, HTTP_REQUEST_S, HTTP_UNAUTHENTICATED_S, HTTP_WAIT_S
from quiesce.rpc.credentials import uses_tls
from quiesce_cli.web.capacity import WebCapacity
from quiesce_cli.web.connections import HttpConnection
from quiesce_cli.web.requests import WebSession
from quiesce_cli.web.sessions import WebSessions
from quiesce_core.server.access import Caller
from quiesce_core.server.log_in_delays import LogInDelays, LogInSource
from quiesce_core.server.shares import SOLE_USER, CallerClass, Principal, Slot

_IMPORT_EXPORT_PATHS = ("/export/", "/import/")


class Exchange:
    """The state of a request until its response is sent. `connection` is None if the connection is already closed."""

    def __init__(self, request: Request, connection: HttpConnection | None) -> None:
        self.request = request
        self.connection = connection
        # A socket that accepts both IP versions reports IPv4 clients as `::ffff:192.0.2.1`.
        self.host: str = request.client.host.removeprefix("::ffff:") if request.client else ""
        # Releases the request's resources when it finishes.
        self.cleanup = contextlib.ExitStack()
        # A slot in the request pool. Requests that never wait for the cluster do not need one.
        self.slot: Slot | None = None
        self.timeout_s = HTTP_UNAUTHENTICATED_S
        self.deadline = asyncio.timeout(self.timeout_s)

    def set_timeout(self, timeout_s: int) -> None:
        """Reset the request's deadline to `timeout_s` seconds from now."""
        self.timeout_s = timeout_s
        self.deadline.reschedule(asyncio.get_running_loop().time() + timeout_s)

    def log_refusal(self, status: int, reason: str) -> None:
        """Log that this server has refused the request. `reason` is the message that the caller gets."""
        # Log lines are rate-limited by event, so a flood of one kind of refusal does not hide the other kinds.
        structlog.get_logger().warning(
            f"request refused with status {status}",
            method=self.request.method,
            # Later segments may contain a statement, with its values.
            path="/".join(self.request.scope["path"].split("/")[:3])[:200],
            source=self.host,
            reason=reason,
        )


class Authenticator:
    """Checks passwords and admits requests on behalf of their users.

    `client` uses this process's own credentials, so it only serves logins and requests that need no login. Each user
    who logs in gets a separate client, which connects to the node addresses in `cluster`.
    """

    def __init__(self, client: AsyncClient, cluster: str, sessions: WebSessions, capacity: WebCapacity) -> None:
        self._client = client
        self._cluster = cluster
        self._has_users = uses_tls(client.credentials)
        self._sessions = sessions
        self._capacity = capacity
        self._delays = LogInDelays(time.monotonic)

    def admit(self, exchange: Exchange, session: WebSession) -> None:
        """Charge a request to the session's owner. If authenticated, extend its deadline and protect its connection.

        Raises:
            ServerOverloaded: the owner has too many open requests.
        """
        self._sessions.retain_client(session.client, exchange.cleanup)
        if exchange.slot is not None:
            exchange.slot.release()
        exchange.slot = exchange.cleanup.enter_context(self._capacity.requests.acquire(session.principal))
        if session.principal.caller_class is not CallerClass.UNAUTHENTICATED:
            if exchange.connection is not None:
                exchange.connection.protect()
            is_import_or_export = exchange.request.scope["path"].startswith(_IMPORT_EXPORT_PATHS)
            exchange.set_timeout(HTTP_IMPORT_EXPORT_S if is_import_or_export else HTTP_REQUEST_S)

    def admit_without_log_in(self, exchange: Exchange) -> WebSession:
        """Admit a request that has no login, and return a temporary session for it.

        The request is charged to its source address, or to `SOLE_USER` if the cluster has no users.
        """
        principal = Principal.from_address(exchange.host) if self._has_users else SOLE_USER
        session = WebSession(user="", database="", client=self._client, principal=principal)
        self.admit(exchange, session)
        return session

    async def log_in(self, exchange: Exchange, user: str, password: str) -> WebSession | None:
        """Check a password and admit the request. Return a session with no database, or None if the login failed.

        A cluster without certificates has no users, so any name is accepted and all sessions share one client.

        Raises:
            TooManyLogIns: this address must wait because of its earlier failed logins.
        """
        if not self._has_users:
            return replace(self.admit_without_log_in(exchange), user=user)
        source = LogInSource(user, exchange.host)
        self._delays.check(source)
        # The cluster needs 0.35 s to check a password, so a login is cached for as long as a session uses it.
        login = self._sessions.find_login(user, password)
        if login is None:
            login = await self._log_in_at_cluster(exchange, source, password)
        if login is None:
            return None
        self.admit(exchange, login)
        # Return a copy, because each session has its own expiry time.
        return replace(login)

    async def log_in_with_token(self, exchange: Exchange, token: str) -> WebSession:
        """Admit the request as the owner of a user's token, and return a session with no database.

        The token stays valid when the session ends, because its owner also uses it for commands.

        Raises:
            NotAuthenticated: the cluster rejects the token.
        """
        client = AsyncClient(self._cluster, name="web, login code", **(self._client.credentials | {"token": token}))
        self._sessions.adopt_client(client)
        self._sessions.retain_client(client, exchange.cleanup)
        caller = Caller.from_user((await client.users.who_am_i()).proto)
        session = WebSession(user=caller.name, database="", client=client, principal=caller.principal)
        self.admit(exchange, session)
        return session

    async def _log_in_at_cluster(self, exchange: Exchange, source: LogInSource, password: str) -> WebSession | None:
        """Ask the cluster to check a password that is not in the cache. Return the login, or None if it failed.

        A successful login gets its own client with the user's token, and is cached. To slow down password guessing,
        `self._delays` counts the failed attempts from each `source`, and rejects further attempts for a while.
        Each wrong password is counted once: up front if the user has a cached login, and otherwise when the cluster
        rejects it. A successful login clears the count.
        """
        # If the user has a cached login, the right password would have been accepted immediately. An attacker can
        # therefore recognize a wrong guess without waiting for the cluster, so count the failure up front.
        is_counted_up_front = self._sessions.has_login(source.name)
        if is_counted_up_front:
            self._delays.count_failure(source)

        # The user is not authenticated yet, so charge the request and its login slot to the source address.
        principal = self.admit_without_log_in(exchange).principal
        with await self._capacity.log_ins.wait_and_acquire(principal, HTTP_WAIT_S):
            if not is_counted_up_front:
                # Other attempts may have failed or succeeded while this one waited for a slot.
                self._delays.check(source)
                if (login := self._sessions.find_login(source.name, password)) is not None:
                    return login
            try:
                token = await self._client.users.log_in(source.name, password)
            except NotApplied as error:
                if not isinstance(error, LogInFailed):
                    raise
                # The leader also delays logins after a failure. Start or restart our delay now, so that it expires
                # after the leader's. Otherwise the leader could reject the next attempt that we let through.
                self._delays.count_failure(source, is_counted=is_counted_up_front)
                return None
        self._delays.forget_failures(source)

        credentials = self._client.credentials | {"token": token.token}
        client = AsyncClient(self._cluster, name=f"web, {source.name}", **credentials)
        login = WebSession(user=source.name, database="", client=client)
        # The principal determines whose share of the server's capacity a request uses. Assume an ordinary user
        # until `who_am_i` returns the roles.
        login.principal = Principal(CallerClass.USER, source.name)
        self._sessions.add_login(login, password)
        # Keep the client open for this request, even if the login is evicted from the cache.
        self._sessions.retain_client(login.client, exchange.cleanup)
        login.principal = Caller.from_user((await login.client.users.who_am_i()).proto).principal
        return login
