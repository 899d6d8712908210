"""Checks whether a name is already in use, before a backup or a restore point takes it.

The search covers all of the cluster's repositories, because a policy can move from one to another. A repository that
does not respond in time is skipped. See docs/decisions/0221.
"""

from collections.abc import Callable, Collection
from typing import NamedTuple

from quiesce.errors import QuiesceError
from quiesce_coordinator.repositories.access import Repositories, RepositoryHandle
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive, list_archived_timelines
from quiesce_core.repository.archive.window import Timeline
from quiesce_core.repository.name_uses import NameUse, list_archived_uses, list_name_uses
from quiesce_core.repository.storage.waiting import limit_repository_wait

# Another site that is down must not hold up backups and restore points for long.
REPOSITORY_WAIT_S = 5.0


class NameReading(NamedTuple):
    """The uses of a name that a repository knows of, and the clusters whose snapshots it contains."""

    uses: list[NameUse]
    cluster_ids: set[str]


def list_used_repositories(repositories: Repositories) -> list[RepositoryHandle]:
    """Return the configured repositories that the cluster has ever opened, each one once."""
    handles = map(repositories.get, sorted(set(repositories.configured.values())))
    return [handle for handle in handles if handle.expected_protection.id]


async def try_read_uses(
    handle: RepositoryHandle, name: str, archive_owner_ids: Collection[str], wait_s: float = REPOSITORY_WAIT_S
) -> NameReading | None:
    """Search the manifests, the records of names, and the archives of the clusters in `archive_owner_ids`."""

    def read(repository: Repository) -> NameReading:
        # The records come last, because a deletion writes its record first.
        manifests = repository.list_snapshots(on_damage=lambda _: None)
        timeline_ids = list_archived_timelines(repository) if archive_owner_ids else []
        timelines = [Timeline(Archive(repository, timeline_id), []) for timeline_id in timeline_ids]
        points = list_archived_uses(timelines, name, archive_owner_ids, manifests)
        uses = [*points, *list_name_uses(repository, name, manifests)]
        return NameReading(uses, {manifest.cluster_id for manifest in manifests})

    return await try_run(handle, read, wait_s)


async def try_run[Result](
    handle: RepositoryHandle, call: Callable[[Repository], Result], wait_s: float = REPOSITORY_WAIT_S
) -> Result | None:
    """Return the result of a call, or None if the repository fails or is slow."""
    result = None
    with warn_on_error("could not compare the uses of a name", QuiesceError, repository=handle.location):
        async with limit_repository_wait(handle.location, wait_s):
            result = await handle.run(call)
    return result
