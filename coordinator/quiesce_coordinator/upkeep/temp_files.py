"""Removes the temporary files that killed writers have left in directory repositories.

This is upkeep rather than a step of the backup, so that a failure raises a condition and does not stop the backups.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence
from functools import partial

from quiesce.errors import DamagedObject, RepositoryMissing, RepositoryUnusable
from quiesce_coordinator.policies.policies import BackupPolicy
from quiesce_coordinator.policies.timetable import RunRetry
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkItem, postpone_on_error
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.paths import is_bucket_address

# Only the third failure raises the condition, and only a success clears it, so retry soon.
_RETRY = RunRetry(first_ms=1_000, max_ms=30_000)
_REPOSITORY_ERRORS = (RepositoryUnusable, RepositoryMissing, DamagedObject)


def plan_temp_file_removal(
    context: UpkeepContext, _policies: Sequence[BackupPolicy], _decisions: LineageDecisions
) -> Iterator[WorkItem]:
    """Yield a work item for each directory repository. An interrupted upload to a bucket leaves nothing behind."""
    for location in set(context.repositories.configured.values()):
        if not is_bucket_address(location):
            remove = partial(_remove_temp_files, context.get_repository(location))
            yield WorkItem(WorkKey(WorkKind.TEMP_FILES, location), remove, retry=_RETRY)


async def _remove_temp_files(repository: RepositoryHandle) -> None:
    # A repository that does not exist yet has no such files. The repository check reports one that was lost.
    with contextlib.suppress(RepositoryMissing), postpone_on_error(unless=_REPOSITORY_ERRORS):
        await repository.run(lambda opened: opened.objects.remove_stale_temp_files(time.time()))
