"""Asks the coordinators what a repository name refers to. `repository_options.py` uses the answer."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from quiesce.client import AsyncCoordinator
from quiesce.client.connections import split_addresses
from quiesce.errors import NotAllowed, QuiesceError, UnknownRepository
from quiesce.rpc.credentials import Credentials
from quiesce.tasks import ask_all


@dataclass(frozen=True, slots=True)
class NamedRepository:
    """A repository in the coordinator's configuration.

    Attributes:
        address: empty if the user may not see it, or if the coordinator cannot reach its cluster.
    """

    address: str


async def look_up_repository(
    name: str, addresses: str, credentials: Credentials, *, timeout_s: float | None, quick_timeout_s: float | None
) -> NamedRepository | None:
    """Return the repository with this name, or None if the coordinator says that there is none.

    `timeout_s` is the timeout of the client. A command that can work without a cluster should not wait for a failover,
    and passes `quick_timeout_s` too.

    Raises:
        QuiesceError: no coordinator answered, or the user is not logged in.
        TimeoutError: no coordinator answered within `quick_timeout_s`.
    """
    if quick_timeout_s is None:
        return await _ask_coordinator(name, addresses, credentials, timeout_s, quick_timeout_s)

    async def ask_one_coordinator(address: str) -> NamedRepository | TimeoutError | None:
        try:
            return await _ask_coordinator(name, address, credentials, timeout_s, quick_timeout_s)
        except TimeoutError as error:
            return error

    # A client with several addresses would retry until one of them answers, so give each address its own client.
    answers = await ask_all(
        split_addresses(addresses), ask_one_coordinator, until=lambda answer: not isinstance(answer, Exception)
    )
    answer = min(answers.values(), key=lambda answer: isinstance(answer, Exception))
    if isinstance(answer, Exception):
        raise answer
    return answer


async def _ask_coordinator(
    name: str, addresses: str, credentials: Credentials, timeout_s: float | None, quick_timeout_s: float | None
) -> NamedRepository | None:
    async with AsyncCoordinator(addresses, timeout=timeout_s, **credentials) as coordinator:
        # Ask for the names first, because that call opens no repository. If it hangs, the coordinator is at fault.
        with suppress(NotAllowed):
            async with asyncio.timeout(quick_timeout_s):
                if name not in await coordinator.snapshot_records.list_repositories():
                    return None

        try:
            statuses = await coordinator.snapshots.list_repositories(name)
        except QuiesceError as error:
            # The coordinator is running, so assume that the name exists unless the coordinator denies it.
            return None if isinstance(error, UnknownRepository) else NamedRepository(address="")
        return NamedRepository(statuses[0].address_with_profile)
