"""Keeps a restored cluster out of the original's repositories, until an operator declares that it is the successor.

A restore may be only a trial, whose backups must never compete with production's. So a restored cluster neither adds
nor deletes backups in such a repository until an operator resumes or creates a policy there, or confirms a backup.
Pins, drill reports and markers are exempt. See docs/decisions/0193.

The decision is not stored. It is derived from the policies, the jobs and the repository, so it also holds for a
cluster that an earlier version has restored.
"""

import contextlib

from quiesce.errors import RepositoryMissing, RepositoryOfOriginal
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.lineage import LineageChecker, read_manifests
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_core.snapshot.lineage import Lineage


class TrialGuard:
    """Decides which repositories are reserved for the original. Its methods propagate cluster and repository errors."""

    def __init__(self, policies: PolicyStore, repositories: Repositories, lineage_checker: LineageChecker) -> None:
        self._policies = policies
        self._repositories = repositories
        self._lineage_checker = lineage_checker

    async def refuse_reserved(self, name: str) -> None:
        """Raise RepositoryOfOriginal if this cluster must not change the backups in a repository."""
        if await self.is_reserved(name):
            raise RepositoryOfOriginal(repository=self._repositories.get(name).name)

    async def is_reserved(self, name: str) -> bool:
        """Return whether a repository is the original's, and no operator has let this cluster use it."""
        repository = self._repositories.get(name)
        lineage = await self._lineage_checker.fetch_lineage()
        original_ids = set(lineage.list_originals())
        # Ask the cluster first, so that a successor does not read the repository for each request.
        if not original_ids or await self._is_in_use(repository.location):
            return False

        own_ids = set(lineage.cluster_ids) - original_ids
        await self._repositories.known.load()
        lineages = []
        with contextlib.suppress(RepositoryMissing):
            lineages = [Lineage.from_manifest(manifest) for manifest in await read_manifests(repository)]
        if any(other.cluster_id in own_ids for other in lineages):
            return False
        # The contents identify a repository that has moved, and the inherited record one that is still empty.
        has_related_snapshots = any(original_ids.intersection(other.cluster_ids) for other in lineages)
        return has_related_snapshots or self._repositories.known.is_inherited(repository.location, own_ids)

    async def _is_in_use(self, location: str) -> bool:
        for policy in await self._policies.load_policies():
            locations = map(self._repositories.find_location, policy.repositories)
            if not policy.is_paused_since_restore and location in locations:
                return True
        return await self._lineage_checker.has_backed_up_to(location)
