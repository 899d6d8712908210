"""Removes the temporary files that killed writers have left in directory repositories.

This is upkeep rather than a step of the backup, so that a failure raises a condition and does not stop the backups.
"""

import time
from collections.abc import Iterator, Sequence
from functools import partial

from quiesce.errors import QuiesceError
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.timetable import RunRetry
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkItem
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.paths import is_bucket_address

# Only the third failure raises the condition, and only a success clears it, so retry soon.
_RETRY = RunRetry(first_ms=1_000, max_ms=30_000)


def plan_temp_file_removal(
    context: UpkeepContext, _policies: Sequence[BackupPolicy], _decisions: LineageDecisions
) -> Iterator[WorkItem]:
    """Yield a work item for each directory repository. An interrupted upload to a bucket leaves nothing behind."""
    for location in set(context.repositories.configured.values()):
        if not is_bucket_address(location):
            remove = partial(_remove_temp_files, context.repositories.get(location))
            yield WorkItem(WorkKey(WorkKind.TEMP_FILES, location), remove, retry=_RETRY)


async def _remove_temp_files(repository: RepositoryHandle) -> None:
    try:
        opened = await repository.run(lambda opened: opened)
    except QuiesceError:
        # The repository may not exist yet. The repository check reports all other causes.
        return
    await repository.run_blocking(lambda: opened.objects.remove_stale_temp_files(time.time()))
