"""Who sends an HTTP request: its log-in, and its slot among the open requests.

Each request begins as that of a stranger, with a short deadline.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import replace

from starlette.requests import Request

from quiesce import reasons
from quiesce.client import AsyncClient
from quiesce.errors import NotApplied, is_error
from quiesce.limits import HTTP_IMPORT_EXPORT_S, HTTP_REQUEST_S, HTTP_STRANGER_S, HTTP_WAIT_S
from quiesce_cli.web.capacity import WebCapacity
from quiesce_cli.web.connections import HttpConnection
from quiesce_cli.web.requests import WebSession
from quiesce_cli.web.sessions import WebSessions
from quiesce_core.server.access import Caller
from quiesce_core.server.log_in_delays import LogInDelays, LogInSource
from quiesce_core.server.shares import SOLE_USER, CallerClass, Principal, Slot

_IMPORT_EXPORT_PATHS = ("/export/", "/import/")


class Exchange:
    """A request from its arrival until its answer is sent. `connection` is None if it has ended already."""

    def __init__(self, request: Request, connection: HttpConnection | None) -> None:
        self.request = request
        self.connection = connection
        self.host: str = request.client.host if request.client else ""
        # Releases what the request uses.
        self.cleanup = contextlib.ExitStack()
        # In the pool of requests. Answers that never wait for the cluster need none.
        self.slot: Slot | None = None
        self.timeout_s = HTTP_STRANGER_S
        self.deadline = asyncio.timeout(self.timeout_s)

    def set_timeout(self, timeout_s: int) -> None:
        """Give the request this many seconds from now on."""
        self.timeout_s = timeout_s
        self.deadline.reschedule(asyncio.get_running_loop().time() + timeout_s)


class Authenticator:
    """Checks passwords, and counts each request for its user.

    Args:
        client: has the rights of this process. Only strangers and their log-ins use it.
        cluster: addresses of the cluster's nodes.
        sessions: keeps the log-ins.
        capacity: has the slots.
    """

    def __init__(self, client: AsyncClient, cluster: str, sessions: WebSessions, capacity: WebCapacity) -> None:
        self._client = client
        self._cluster = cluster
        self._has_users = bool(client.credentials["ca"])
        self._sessions = sessions
        self._capacity = capacity
        self._delays = LogInDelays(time.monotonic)

    def admit(self, exchange: Exchange, session: WebSession) -> None:
        """Count a request for the owner of a session. A user's request gets more time, and keeps its connection.

        Raises:
            ServerOverloaded: the owner has used up its share.
        """
        self._sessions.retain_client(session.client, exchange.cleanup)
        if exchange.slot is not None:
            exchange.slot.release()
        exchange.slot = exchange.cleanup.enter_context(self._capacity.requests.acquire(session.principal))
        if session.principal.caller_class is not CallerClass.STRANGER:
            if exchange.connection is not None:
                exchange.connection.protect()
            is_import_or_export = exchange.request.scope["path"].startswith(_IMPORT_EXPORT_PATHS)
            exchange.set_timeout(HTTP_IMPORT_EXPORT_S if is_import_or_export else HTTP_REQUEST_S)

    def admit_without_log_in(self, exchange: Exchange) -> WebSession:
        """Count a request of a stranger, or of the only user of a cluster without certificates. Return its session."""
        session = WebSession(
            "", "", self._client, Principal.from_address(exchange.host) if self._has_users else SOLE_USER
        )
        self.admit(exchange, session)
        return session

    async def log_in(self, exchange: Exchange, user: str, password: str) -> WebSession | None:
        """Admit a request for a user. Return a session without a database, or None if the password is wrong.

        A cluster without certificates has no users. Then every name is accepted, and all sessions share one client.

        Raises:
            TooManyLogIns: it is too early after wrong passwords from this address.
        """
        if not self._has_users:
            return replace(self.admit_without_log_in(exchange), user=user)
        source = LogInSource(user, exchange.host)
        self._delays.check(source)
        # The cluster takes 0.35 s to check a password. So it is remembered as long as a session.
        login = self._sessions.find_login(user, password)
        if login is None:
            login = await self._log_in_at_cluster(exchange, source, password)
        if login is not None:
            self.admit(exchange, login)
        return login and replace(login)

    async def _log_in_at_cluster(self, exchange: Exchange, source: LogInSource, password: str) -> WebSession | None:
        # Without a fast answer, a guesser knows already that the password is wrong, and need not wait for the cluster.
        is_counted = self._sessions.has_login(source.name)
        if is_counted:
            self._delays.count_failure(source)
        stranger = self.admit_without_log_in(exchange).principal
        with await self._capacity.log_ins.wait_and_acquire(stranger, HTTP_WAIT_S):
            if not is_counted:
                # Other requests may have failed meanwhile, or logged in.
                self._delays.check(source)
                if (login := self._sessions.find_login(source.name, password)) is not None:
                    return login
            try:
                token = await self._client.users.log_in(source.name, password)
            except NotApplied as error:
                if not is_error(error, reasons.log_in_failed):
                    raise
                # This delay must not end before that of the leader, or the next attempt would wait there.
                self._delays.count_failure(source, is_counted=is_counted)
                return None
        self._delays.forget_failures(source)
        credentials = self._client.credentials | {"token": token.token}
        login = WebSession(source.name, "", AsyncClient(self._cluster, name=f"web, {source.name}", **credentials))
        # Until its roles are known, the user is an ordinary one.
        login.principal = Principal(CallerClass.USER, source.name)
        self._sessions.add_login(login, password)
        self._sessions.retain_client(login.client, exchange.cleanup)
        login.principal = Caller.from_user((await login.client.users.who_am_i()).proto).principal
        return login
