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
from quiesce_cli.web.requests import WebSession

_EXPIRY_INTERVAL_S = 10.0
_log = logging.getLogger(__name__)


class WebSessions:
    """The sessions by the value of their cookie. If there are too many, the user with the most loses the oldest.

    A log-in has a token, and serves all sessions with the same name and password. After the last session and the last
    open request the token is revoked, because otherwise it would be valid for a week.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._secret = secrets.token_bytes(32)
        self._sessions: OrderedDict[str, WebSession] = OrderedDict()
        # The cookies of each user, in the same order.
        self._cookies_by_user: dict[str, dict[str, None]] = {}
        # The log-ins by the name of the user, and then by a secret value that stands for the password.
        self._logins: dict[str, dict[str, WebSession]] = {}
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
            cookies = self._cookies_by_user[session.user]
            cookies[cookie] = cookies.pop(cookie)
        return session

    def add(self, session: WebSession, cookie: str = "") -> str:
        """Keep a session, and return the value of its cookie."""
        cookie = cookie or f"OS{secrets.token_hex(16)}"
        session.expires_s = self._clock() + HTTP_SESSION_S
        self._sessions[cookie] = session
        self._reference_counts[session.client] += 1
        self._cookies_by_user.setdefault(session.user, {})[cookie] = None
        if len(self._sessions) > HTTP_SESSIONS:
            most_cookies = max(self._cookies_by_user.values(), key=len)
            self.end_session(next(iter(most_cookies)))
        return cookie

    def end_session(self, cookie: str) -> None:
        """Drop a session."""
        if session := self._sessions.pop(cookie, None):
            del self._cookies_by_user[session.user][cookie]
            if not self._cookies_by_user[session.user]:
                del self._cookies_by_user[session.user]
            self._release_client(session.client)

    def expire_sessions(self) -> None:
        """Drop all sessions that were unused for HTTP_SESSION_S seconds."""
        while self._sessions and next(iter(self._sessions.values())).expires_s < self._clock():
            self.end_session(next(iter(self._sessions)))

    def has_login(self, user: str) -> bool:
        """Return whether `find_login` would accept any password for a user."""
        return user in self._logins

    def find_login(self, user: str, password: str) -> WebSession | None:
        """Return a log-in that has a session or an open request. It has no database."""
        return self._logins.get(user, {}).get(self._hash_secret(password))

    def add_login(self, login: WebSession, password: str) -> None:
        """Keep a log-in until it is unused, and then revoke its token. The caller must use it next."""
        self._logins.setdefault(login.user, {})[self._hash_secret(password)] = login
        self._revoke_on_close[login.client] = True

    def _hash_secret(self, secret: str) -> str:
        # Not a plain hash, because the hash of a token is no secret, and the result would also work as a cookie.
        return hmac.digest(self._secret, secret.encode(), "sha256").hex()

    def drop_login(self, client: AsyncClient) -> None:
        """Drop a log-in whose token is refused, with all its sessions. The next request has to log in again."""
        self._logins = {
            user: remaining_logins
            for user, logins in self._logins.items()
            if (remaining_logins := {secret: login for secret, login in logins.items() if login.client is not client})
        }
        for cookie in [cookie for cookie, session in self._sessions.items() if session.client is client]:
            self.end_session(cookie)

    def get_client_for_token(
        self, token: str, connect: Callable[[str], AsyncClient], cleanup: contextlib.ExitStack
    ) -> AsyncClient:
        """Return the client for a request with a token, which stays valid after its session."""
        session_key = self._hash_secret(token)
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
