"""Who calls: a coordinator has no users of its own, so it asks the cluster."""

from __future__ import annotations

import time

from quiesce.client.access import AsyncUsers
from quiesce_core.server.access import Caller

# A revoked token works for up to this time.
_TOKEN_CACHE_TTL_S = 10.0
_MAX_CACHED_TOKENS = 1_000


class CallerCache:
    """Asks the cluster for the user of a token, and remembers the answer for some seconds."""

    def __init__(self, users: AsyncUsers) -> None:
        self._users = users
        self._cache: dict[tuple[str, bool], tuple[Caller, float]] = {}

    def find_cached_caller(self, token: str, confirmed: bool) -> Caller | None:
        """Return the user of a token, or None if the cluster must be asked."""
        caller, expires_s = self._cache.get((token, confirmed), (None, 0.0))
        return caller if expires_s >= time.monotonic() else None

    async def find_caller(self, token: str, confirmed: bool) -> Caller:
        """Return the user of a token. `confirmed`: do not accept the answer of a node that is cut off.

        Raises:
            NotAuthenticated: the token is unknown, revoked or expired, or its user is locked.
            NoAnswer, NoLeader: the cluster does not answer.
        """
        caller = self.find_cached_caller(token, confirmed)
        if caller is None:
            caller = Caller.from_user((await self._users.who_am_i(token, confirmed=confirmed)).proto)
            if len(self._cache) >= _MAX_CACHED_TOKENS:
                self._cache.clear()
            self._cache[token, confirmed] = caller, time.monotonic() + _TOKEN_CACHE_TTL_S
        return caller
