"""Finds out whether a backup's label was used before, and tells all of the cluster's repositories about its uses.

A label is resolved in one repository, possibly without a cluster. Each repository must therefore also know of the
snapshots that went to another one, or the label would change its meaning when a policy moves or a site is lost.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from quiesce.errors import QuiesceError
from quiesce.v1.backup_job_pb2 import PUBLICATION_DONE
from quiesce.v1.jobs_pb2 import Job
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.repositories.access import Repositories, RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.repository import Repository
from quiesce_core.repository.name_uses import NameUse, list_name_uses, record_name_uses
from quiesce_core.repository.storage.waiting import limit_repository_wait
from quiesce_core.snapshot.lineage import Lineage

# Another site that is down must not hold up the backups for long.
_REPOSITORY_WAIT_S = 5.0


class _Reading(NamedTuple):
    """The uses of a label that a repository knows of, and the clusters whose snapshots it contains."""

    uses: list[NameUse]
    cluster_ids: set[str]


async def share_label(job: Job, repositories: Repositories, lineage_checker: LineageChecker, store: JobStore) -> None:
    """Record all known uses of a job's label in the cluster's repositories, and set the job's `label_ambiguous`.

    Call this before the snapshot is published, so that it never looks like the first with its label, and again
    afterwards. Errors are only logged, because a label must not stop a backup.
    """
    label = job.backup.request.label
    if not label:
        return
    with warn_on_error("could not look for other uses of a label", QuiesceError, label=label):
        lineage = await lineage_checker.fetch_lineage()
        locations = {job.repository, *repositories.configured.values()}
        handles = [handle for handle in map(repositories.get, locations) if handle.expected_protection.id]
        readings = await asyncio.gather(*(_try_run(handle, partial(_read_uses, label)) for handle in handles))
        uses: dict[str, NameUse] = {}
        targets = []
        for handle, reading in zip(handles, readings, strict=True):
            if reading is None:
                continue
            uses |= {use.id: use for use in reading.uses if _is_of_lineage(use, lineage)}
            if handle.location == job.repository:
                # Here the snapshots of unrelated clusters count too.
                job.backup.label_ambiguous |= any(use.id != job.snapshot_id for use in reading.uses)
            # A trial must not make a label ambiguous in production's repositories.
            if handle.location == job.repository or lineage.cluster_id in reading.cluster_ids:
                targets.append(handle)
        if len(uses) < 2:
            # The job history also covers a repository that is unreachable now, but tells less about each snapshot.
            jobs = [entry.value for entry in await store.list_newest_first()]
            uses = {use.id: use for use in _list_job_uses([*jobs, job], label, lineage)} | uses
        job.backup.label_ambiguous |= bool(uses.keys() - {job.snapshot_id})

        if uses:
            record = partial(record_name_uses, name=label, uses=sorted(uses.values(), key=lambda use: use.time_ms))
            await asyncio.gather(*(_try_run(handle, record) for handle in targets))


def _list_job_uses(jobs: Iterable[Job], label: str, lineage: Lineage) -> Iterator[NameUse]:
    for job in jobs:
        backup = job.backup
        if backup.request.label == label and backup.publication == PUBLICATION_DONE:
            yield NameUse(label, job.snapshot_id, lineage.cluster_id, lineage.name, job.started_ms, backup.requested_by)


def _is_of_lineage(use: NameUse, lineage: Lineage) -> bool:
    """Return whether this cluster or a predecessor used the name. A staging cluster has labels of its own."""
    return use.cluster_id == lineage.cluster_id or (
        lineage.descends_from(use.cluster_id) and use.cluster_name == lineage.name
    )


def _read_uses(label: str, repository: Repository) -> _Reading:
    manifests = repository.list_snapshots(on_damage=lambda _: None)
    return _Reading(list_name_uses(repository, label, manifests), {manifest.cluster_id for manifest in manifests})


async def _try_run[Result](repository: RepositoryHandle, call: Callable[[Repository], Result]) -> Result | None:
    """Return the result of a call, or None if the repository fails or is slow."""
    result = None
    with warn_on_error("could not compare the uses of a label", QuiesceError, repository=repository.location):
        async with limit_repository_wait(repository.location, _REPOSITORY_WAIT_S):
            result = await repository.run(call)
    return result
