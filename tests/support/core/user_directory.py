"""Lets a test decide how an `Authorizer` resolves the tokens of users."""

from collections.abc import Awaitable, Callable, Mapping

from quiesce_core.server.access import Caller, UserDirectory


class FakeUserDirectory(UserDirectory):
    """Finds the tokens in `cached` at once, and passes the others to `ask_cluster`."""

    def __init__(
        self, ask_cluster: Callable[[str, bool], Awaitable[Caller]], cached: Mapping[str, Caller] | None = None
    ) -> None:
        self._ask_cluster = ask_cluster
        self._cached = cached or {}

    def find_cached_caller(self, token: str, _confirmed: bool) -> Caller | None:
        return self._cached.get(token)

    async def authenticate(self, token: str, confirmed: bool) -> Caller:
        return self._cached.get(token) or await self._ask_cluster(token, confirmed)
