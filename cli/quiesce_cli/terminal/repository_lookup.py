"""Asks the coordinators what a repository name refers to. `options.resolve_repository` uses the answer."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from quiesce.client import AsyncCoordinator
from quiesce.client.connections import split_addresses
from quiesce.errors import NotAllowed, QuiesceError, UnknownRepository
from quiesce.rpc.credentials import Credentials

# A command that can work without a cluster must not wait for a failover, which takes up to 20 s.
_QUICK_TIMEOUT_S = 3.0
# The coordinator probes the repository before it returns the address, and the repository may be remote.
_ADDRESS_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class NamedRepository:
    """A repository in the coordinator's configuration.

    Attributes:
        address: empty if the user may not see it, or if the coordinator cannot reach its cluster.
    """

    address: str


async def look_up_repository(
    name: str, addresses: str, credentials: Credentials, *, wait_for_failover: bool
) -> NamedRepository | None:
    """Return the repository with this name, or None if the coordinator says that there is none.

    Raises:
        QuiesceError: no coordinator answered, or the user is not logged in.
        TimeoutError: no coordinator answered within a few seconds, and `wait_for_failover` is not set.
    """
    if wait_for_failover:
        return await _ask_coordinator(name, addresses, credentials, timeout_s=None)

    # A client with several addresses would retry until one of them answers, so give each address its own client.
    requests = [
        asyncio.create_task(_ask_coordinator(name, address, credentials, _QUICK_TIMEOUT_S))
        for address in split_addresses(addresses)
    ]
    try:
        for request in asyncio.as_completed(requests):
            with suppress(QuiesceError, TimeoutError):
                return await request
        # All requests have failed, so this raises the error of the first one.
        return requests[0].result()
    finally:
        for task in requests:
            task.cancel()
        await asyncio.gather(*requests, return_exceptions=True)


async def _ask_coordinator(
    name: str, addresses: str, credentials: Credentials, timeout_s: float | None
) -> NamedRepository | None:
    async with AsyncCoordinator(addresses, **credentials) as coordinator:
        # Ask for the names first, because that call opens no repository. If it hangs, the coordinator is at fault.
        with suppress(NotAllowed):
            async with asyncio.timeout(timeout_s):
                if name not in await coordinator.snapshot_records.list_repositories():
                    return None

        try:
            async with asyncio.timeout(_ADDRESS_TIMEOUT_S):
                statuses = await coordinator.snapshots.list_repositories(name)
        except (QuiesceError, TimeoutError) as error:
            # The coordinator is running, so assume that the name exists unless the coordinator denies it.
            return None if isinstance(error, UnknownRepository) else NamedRepository(address="")
        return NamedRepository(statuses[0].address_with_profile)
