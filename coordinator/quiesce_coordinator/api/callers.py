"""Authenticates callers. A coordinator has no user table of its own, so it asks the cluster to look up each token."""

import time

from quiesce.caching import load_in_task
from quiesce.client.access import AsyncUsers
from quiesce.limits import TOKEN_TRUST_S
from quiesce.v1.node_pb2 import MemberList
from quiesce_core.server.access import Caller, UserDirectory
from quiesce_core.server.daemon_certificate import list_retired_node_ids

_MAX_CACHED_TOKENS = 1_000


class CallerCache(UserDirectory):
    """Resolves tokens to users through the cluster, and caches each result for a few seconds."""

    def __init__(self, users: AsyncUsers) -> None:
        self._users = users
        # Maps (token, confirmed) to the caller and the monotonic time at which the entry expires.
        self._cache: dict[tuple[str, bool], tuple[Caller, float]] = {}
        self._retired_ids: frozenset[int] = frozenset()

    def update_members(self, member_list: MemberList) -> None:
        """Remember which nodes were removed. Daemons must be able to call while the cluster is unavailable."""
        member_ids = (member.node_id for member in member_list.members)
        self._retired_ids = list_retired_node_ids(member_ids, member_list.removed_node_ids, member_list.replacements)

    def is_node_retired(self, node_id: int) -> bool:
        """Return whether the latest member list shows a node as removed without a successor."""
        return node_id in self._retired_ids

    def find_cached_caller(self, token: str, confirmed: bool) -> Caller | None:
        """Return the cached user for a token, or None on a cache miss."""
        caller, expires_s = self._cache.get((token, confirmed), (None, 0.0))
        return caller if expires_s >= time.monotonic() else None

    async def authenticate(self, token: str, confirmed: bool) -> Caller:
        """Return the user that a token belongs to.

        With `confirmed`, a response from a node that is partitioned from the cluster is not accepted.

        Raises:
            NotAuthenticated: the token is unknown, revoked or expired, or its user is locked.
            NoAnswer, NoLeader: the cluster is unavailable.
        """
        return await load_in_task((self, token, confirmed), lambda: self._get_or_fetch_caller(token, confirmed))

    async def reauthenticate(self, token: str, confirmed: bool) -> Caller:
        """Like `authenticate`, but with `confirmed`, the result reflects every revocation before this call."""
        if not confirmed:
            return await self.authenticate(token, confirmed)
        # A lookup that is already running cannot be shared, because it may have begun before the revocation.
        return await self._fetch_caller(token, confirmed)

    async def _get_or_fetch_caller(self, token: str, confirmed: bool) -> Caller:
        return self.find_cached_caller(token, confirmed) or await self._fetch_caller(token, confirmed)

    async def _fetch_caller(self, token: str, confirmed: bool) -> Caller:
        user = await self._users.who_am_i(token, confirmed=confirmed)
        caller = Caller.from_user(user.proto)
        if len(self._cache) >= _MAX_CACHED_TOKENS:
            self._cache.clear()
        # Until the entry expires, a revoked token can call the methods that need no confirmed token.
        self._cache[token, confirmed] = caller, time.monotonic() + TOKEN_TRUST_S
        return caller
