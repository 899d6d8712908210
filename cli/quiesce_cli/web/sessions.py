"""Tracks the sessions and logins of `quiesce web`.

A session is identified by a cookie. A login is a cluster client that holds a user's token, and is shared by all
sessions with the same user name and password.
"""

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
from quiesce_core.base.waiting import run_periodically

_EXPIRY_INTERVAL_S = 10.0
_log = logging.getLogger(__name__)


class WebSessions:
    """The open sessions, keyed by cookie. On overflow, the user with the most sessions loses the least recently used.

    Logins are reference-counted. When no session or open request uses a login any more, its token is revoked, because
    it would otherwise stay valid for a week.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._secret = secrets.token_bytes(32)
        self._sessions: OrderedDict[str, WebSession] = OrderedDict()
        # Each user's cookies, as an ordered set. As in `_sessions`, the least recently used comes first.
        self._cookies_by_user: dict[str, dict[str, None]] = {}
        # Keyed by user name, then by an HMAC of the password.
        self._logins: dict[str, dict[str, WebSession]] = {}
        # The clients to close once they are unused, and whether to revoke their tokens too.
        self._revoke_on_close: dict[AsyncClient, bool] = {}
        # How many sessions and open requests use each client.
        self._reference_counts: Counter[AsyncClient] = Counter()
        self._closing_tasks: set[asyncio.Task[None]] = set()

    def find(self, cookie: str) -> WebSession | None:
        """Return a cookie's session and extend its lifetime, or return None if it is unknown or expired."""
        self.expire_sessions()
        if session := self._sessions.get(cookie):
            session.expires_s = self._clock() + HTTP_SESSION_S
            self._sessions.move_to_end(cookie)
            cookies = self._cookies_by_user[session.user]
            cookies[cookie] = cookies.pop(cookie)
        return session

    def add(self, session: WebSession, cookie: str = "") -> str:
        """Register a session and return its cookie, which is generated if not given."""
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
        """Remove a session if it exists, and release its login."""
        if session := self._sessions.pop(cookie, None):
            del self._cookies_by_user[session.user][cookie]
            if not self._cookies_by_user[session.user]:
                del self._cookies_by_user[session.user]
            self._release_client(session.client)

    def expire_sessions(self) -> None:
        """Remove all sessions that have been idle for HTTP_SESSION_S seconds."""
        while self._sessions and next(iter(self._sessions.values())).expires_s < self._clock():
            self.end_session(next(iter(self._sessions)))

    def has_login(self, user: str) -> bool:
        """Return whether a login is cached for this user, regardless of the password."""
        return user in self._logins

    def find_login(self, user: str, password: str) -> WebSession | None:
        """Return the cached login for these credentials, or None. Its `database` is empty."""
        return self._logins.get(user, {}).get(self._hash_secret(password))

    def add_login(self, login: WebSession, password: str) -> None:
        """Cache a login until its last reference is released. The caller must take a reference immediately."""
        self._logins.setdefault(login.user, {})[self._hash_secret(password)] = login
        self._revoke_on_close[login.client] = True

    def _hash_secret(self, secret: str) -> str:
        # Use a keyed hash, because the result also works as a cookie, and a token's plain hash is not secret.
        return hmac.digest(self._secret, secret.encode(), "sha256").hex()

    def drop_login(self, client: AsyncClient) -> None:
        """Remove a login whose token was rejected, and all its sessions. The next request has to log in again."""
        for user, logins in list(self._logins.items()):
            remaining_logins = {secret: login for secret, login in logins.items() if login.client is not client}
            if remaining_logins:
                self._logins[user] = remaining_logins
            else:
                del self._logins[user]
        for cookie in [cookie for cookie, session in self._sessions.items() if session.client is client]:
            self.end_session(cookie)

    def get_client_for_token(
        self, token: str, connect: Callable[[str], AsyncClient], cleanup: contextlib.ExitStack
    ) -> AsyncClient:
        """Return the cached client for a caller's own token, or create one. Such a token is never revoked here."""
        session_key = self._hash_secret(token)
        session = self.find(session_key)
        if session is None:
            session = WebSession(user="", database="", client=connect(token))
            self.adopt_client(session.client)
            self.add(session, session_key)
        self.retain_client(session.client, cleanup)
        return session.client

    def adopt_client(self, client: AsyncClient) -> None:
        """Close a client once it is unused, but leave its token valid. The caller must take a reference immediately."""
        self._revoke_on_close[client] = False

    def retain_client(self, client: AsyncClient, cleanup: contextlib.ExitStack) -> None:
        """Hold a reference to a login's client until the request's `cleanup` stack closes."""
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
        """Remove expired sessions periodically, until cancelled."""
        await run_periodically(self.expire_sessions, _EXPIRY_INTERVAL_S)

    async def close(self, timeout_s: float) -> None:
        """Close all sessions, and wait up to `timeout_s` for their tokens to be revoked."""
        while self._sessions:
            self.end_session(next(iter(self._sessions)))
        if self._closing_tasks:
            await asyncio.wait(self._closing_tasks, timeout=timeout_s)


async def _log_out(client: AsyncClient) -> None:
    try:
        await client.users.revoke_tokens()
    except NotAuthenticated:
        # The token has already expired or been revoked.
        pass
    except QuiesceError as error:
        _log.warning("Could not revoke a session's token, so it stays valid for up to a week: %s", error)
    finally:
        await client.close()
