"""A coordinator asks the cluster once for each token, however many calls carry it."""

import asyncio
from types import SimpleNamespace

from quiesce.v1.users_pb2 import User
from quiesce_coordinator.api.callers import CallerCache


async def test_concurrent_calls_share_the_lookup_of_their_own_token() -> None:
    lookups = []

    async def who_am_i(token: str, *, confirmed: bool) -> SimpleNamespace:
        lookups.append((token, confirmed))
        await asyncio.sleep(0)
        return SimpleNamespace(proto=User(name=f"owner of {token}"))

    cache = CallerCache(SimpleNamespace(who_am_i=who_am_i))
    distinct_calls = [("a", False), ("a", True), ("b", False)]
    calls = distinct_calls * 10
    callers = await asyncio.gather(*(cache.authenticate(token, confirmed) for token, confirmed in calls))
    assert [caller.name for caller in callers] == [f"owner of {token}" for token, _ in calls]
    assert lookups == distinct_calls
