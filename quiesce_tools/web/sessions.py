"""The sessions of `quiesce web`, and the log-ins behind them."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import secrets
import time
from collections import Counter, OrderedDict
from collections.abc import Callable

from quiesce.client import AsyncClient
from quiesce.errors import NotAuthenticated, QuiesceError
from quiesce.limits import HTTP_SESSION_S, HTTP_SESSIONS
from quiesce_tools.web.requests import WebSession

_EXPIRY_INTERVAL_S = 10.0
_log = logging.getLogger(__name__)


class WebSessions:
    """The sessions by the value of their cookie. The one that was unused for longest is dropped first.

    A log-in has a token, and serves all sessions with the same name and password. After the last session and the last
    open request the token is revoked, because otherwise it would be valid for a week.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._secret = secrets.token_bytes(32)
        self._sessions: OrderedDict[str, WebSession] = OrderedDict()
        # The clients of log-ins, by a secret value that stands for name and password.
        self._login_clients: dict[str, AsyncClient] = {}
        # The clients to close at the end, and whether to revoke their tokens.
        self._revoke_on_close: dict[AsyncClient, bool] = {}
        # The number of sessions and open requests of each log-in.
        self._reference_counts: Counter[AsyncClient] = Counter()
        self._closing_tasks: set[asyncio.Task[None]] = set()

    def find(self, cookie: str) -> WebSession | None:
        """Return a session and extend it, or None if it has ended."""
        self.expire_sessions()
        if session := self._sessions.get(cookie):
            session.expires_s = self._clock() + HTTP_SESSION_S
            self._sessions.move_to_end(cookie)
        return session

    def add(self, session: WebSession, cookie: str = "") -> str:
        """Keep a session, and return the value of its cookie."""
        cookie = cookie or f"OS{secrets.token_hex(16)}"
        session.expires_s = self._clock() + HTTP_SESSION_S
        self._sessions[cookie] = session
        self._reference_counts[session.client] += 1
        while len(self._sessions) > HTTP_SESSIONS:
            self.end_session(next(iter(self._sessions)))
        return cookie

    def end_session(self, cookie: str) -> None:
        """Drop a session."""
        if session := self._sessions.pop(cookie, None):
            self._release_client(session.client)

    def expire_sessions(self) -> None:
        """Drop all sessions that were unused for HTTP_SESSION_S seconds."""
        while self._sessions and next(iter(self._sessions.values())).expires_s < self._clock():
            self.end_session(next(iter(self._sessions)))

    def find_login(self, secret: str) -> AsyncClient | None:
        """Return the client of a log-in that has a session or an open request."""
        return self._login_clients.get(secret)

    def add_login(self, secret: str, client: AsyncClient) -> None:
        """Keep a log-in until it is unused, and then revoke its token. The caller must use it next."""
        self._login_clients[secret] = client
        self._revoke_on_close[client] = True

    def drop_login(self, client: AsyncClient) -> None:
        """Drop a log-in whose token is refused, with all its sessions. The next request has to log in again."""
        self._login_clients = {
            secret: login_client for secret, login_client in self._login_clients.items() if login_client is not client
        }
        for cookie in [cookie for cookie, session in self._sessions.items() if session.client is client]:
            self.end_session(cookie)

    def get_client_for_token(
        self, token: str, connect: Callable[[str], AsyncClient], cleanup: contextlib.ExitStack
    ) -> AsyncClient:
        """Return the client for a request with a token, which stays valid after its session."""
        # Not a plain hash, because the hash of a token is no secret, and this name would also work as a cookie.
        session_key = hmac.digest(self._secret, token.encode(), "sha256").hex()
        session = self.find(session_key)
        if session is None:
            session = WebSession("", "", connect(token))
            self._revoke_on_close[session.client] = False
            self.add(session, session_key)
        self.retain_client(session.client, cleanup)
        return session.client

    def retain_client(self, client: AsyncClient, cleanup: contextlib.ExitStack) -> None:
        """Keep a log-in at least until the end of a request."""
        self._reference_counts[client] += 1
        cleanup.callback(self._release_client, client)

    def _release_client(self, client: AsyncClient) -> None:
        self._reference_counts[client] -= 1
        if self._reference_counts[client]:
            return
        del self._reference_counts[client]
        if (revoke := self._revoke_on_close.pop(client, None)) is not None:
            self.drop_login(client)
            task = asyncio.create_task(_log_out(client) if revoke else client.close())
            self._closing_tasks.add(task)
            task.add_done_callback(self._closing_tasks.discard)

    async def run(self) -> None:
        """Drop sessions when their time is over, until this is cancelled."""
        while True:
            await asyncio.sleep(_EXPIRY_INTERVAL_S)
            self.expire_sessions()

    async def close(self, timeout_s: float) -> None:
        """End all sessions, and wait until their tokens are revoked."""
        while self._sessions:
            self.end_session(next(iter(self._sessions)))
        if self._closing_tasks:
            await asyncio.wait(self._closing_tasks, timeout=timeout_s)


async def _log_out(client: AsyncClient) -> None:
    try:
        await client.users.revoke_tokens()
    except NotAuthenticated:
        # The user has revoked it, or it has expired.
        pass
    except QuiesceError as error:
        _log.warning("a token was not revoked, and stays valid for up to a week: %s", error)
    finally:
        await client.close()
