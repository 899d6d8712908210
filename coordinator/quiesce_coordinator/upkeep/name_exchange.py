"""Tells each of the cluster's repositories the names that the others know, after each repository check.

A repository misses the labels and restore points that are created while it is unreachable. A restore may later have
only this repository, and must not take a repeated name for a unique one. Nothing is stored in the cluster: after a
restart, the first checks compare the repositories again. See docs/decisions/0221.
"""

from collections import defaultdict
from dataclasses import dataclass
from functools import partial

import structlog

from quiesce.errors import QuiesceError
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.name_search import REPOSITORY_WAIT_S
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.window import RecoveryWindow
from quiesce_core.repository.name_uses import NameUse, index_name_uses, read_name_record, record_name_uses
from quiesce_core.repository.storage.waiting import limit_repository_wait
from quiesce_core.snapshot.lineage import Lineage

log = structlog.get_logger("check")


@dataclass(frozen=True, slots=True)
class _Listing:
    """What the last check found in a repository. `uses` is the result of `index_name_uses`."""

    handle: RepositoryHandle
    repository_id: str
    uses: dict[str, NameUse | None]
    has_own_snapshots: bool


class NameExchange:
    """Compares the names in memory, so it costs one listing for each check while the repositories agree."""

    def __init__(self) -> None:
        self._listings: dict[str, _Listing] = {}
        # The records that were already passed to a repository, or that it does not need, by its address and id.
        self._settled = defaultdict[tuple[str, str], set[str]](set)

    async def observe(self, window: RecoveryWindow, handle: RepositoryHandle, lineage: Lineage) -> None:
        """Exchange names between a repository that was just checked and the others. Errors are only logged."""
        if not handle.list_others():
            return
        with warn_on_error("could not list the names in a repository", QuiesceError, repository=handle.location):
            uses = await handle.run_blocking(partial(index_name_uses, window))
            has_own_snapshots = any(manifest.cluster_id == lineage.cluster_id for manifest in window.manifests)
            checked = _Listing(handle, window.repository.id, uses, has_own_snapshots)
            others = [listing for listing in self._listings.values() if listing.handle.location != handle.location]
            self._listings[handle.location] = checked
            for other in others:
                await self._exchange(checked, other, lineage)

    async def _exchange(self, checked: _Listing, other: _Listing, lineage: Lineage) -> None:
        location = other.handle.location
        try:
            async with limit_repository_wait(location, REPOSITORY_WAIT_S):
                await self._pass_on_uses(other, checked, lineage)
                await self._pass_on_uses(checked, other, lineage)
        except QuiesceError as error:
            log.warning("could not exchange names with a repository", repository=location, error=error.message())
            # It must not hold up the checks of the others. Its own next check continues the exchange.
            self._listings.pop(location, None)

    async def _pass_on_uses(self, source: _Listing, target: _Listing, lineage: Lineage) -> None:
        settled = self._settled[target.handle.location, target.repository_id]
        missing = source.uses.keys() - target.uses.keys() - settled

        def record_missing(opened_source: Repository, opened_target: Repository) -> None:
            for record_name in sorted(missing):
                use = source.uses[record_name] or read_name_record(opened_source, record_name)
                if use is not None and use.is_of_lineage(lineage):
                    record_name_uses(opened_target, use.name, [use])
                settled.add(record_name)

        # A trial must not make a label ambiguous in production's repositories.
        if missing and target.has_own_snapshots:
            await target.handle.run_copy(source.handle, record_missing)
