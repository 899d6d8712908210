"""Finds out whether a backup's label was used before, and tells all of the cluster's repositories about its uses.

A label is resolved in one repository, possibly without a cluster. Each repository must therefore also know of the
snapshots that went to another one, or the label would change its meaning when a policy moves or a site is lost.
"""

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial

from quiesce.errors import QuiesceError
from quiesce.v1.backup_job_pb2 import PUBLICATION_DONE
from quiesce.v1.jobs_pb2 import Job
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_coordinator.repositories.name_search import list_used_repositories, try_read_uses, try_run
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.repository.name_uses import NameUse, record_name_uses
from quiesce_core.snapshot.lineage import Lineage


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
        handles = list_used_repositories(repositories)
        # In the job's own repository, a restore point takes precedence over a label, so its archives do not matter.
        reads = (
            try_read_uses(handle, label, () if handle.location == job.repository else lineage.cluster_ids)
            for handle in handles
        )
        readings = await asyncio.gather(*reads)
        uses: dict[str, NameUse] = {}
        targets = []
        for handle, reading in zip(handles, readings, strict=True):
            if reading is None:
                continue
            uses |= {use.id: use for use in reading.uses if use.is_of_lineage(lineage)}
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
            await asyncio.gather(*(try_run(handle, record) for handle in targets))


def _list_job_uses(jobs: Iterable[Job], label: str, lineage: Lineage) -> Iterator[NameUse]:
    for job in jobs:
        backup = job.backup
        if backup.request.label == label and backup.publication == PUBLICATION_DONE:
            yield NameUse(label, job.snapshot_id, lineage.cluster_id, lineage.name, job.started_ms, backup.requested_by)
