"""The upkeep of a standby: it runs the archive follower, and checks that a quiet archive is really at its end.

To the follower, a lost file, retention and a replaced primary all look like an idle primary. So without the check, the
standby would stop silently, as in benbjohnson/litestream#1515.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

from coordinator.policies.policies import BackupPolicy
from coordinator.policies.timetable import RunRetry
from coordinator.repositories.lineage import LineageDecisions
from coordinator.standby.follower import FOLLOWER, FollowerTask
from coordinator.upkeep.queue import UpkeepContext, WorkItem, WorkPostponed, WorkQueue, postpone_on_error
from coordinator.upkeep.results import WorkKey, WorkKind
from quiesce import reasons
from quiesce.errors import DamagedObject, UnknownSnapshot
from quiesce.records.changes import ChangePosition
from quiesce.v1.change_pb2 import CLUSTER_ROLE_STANDBY, Replication
from quiesce_core.daemon.children import ChildFailed, run_child
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd
from quiesce_core.repository.archive.archive_format import get_group
from quiesce_core.repository.archive.promotions import PromotionMarkers
from quiesce_core.snapshot.lineage import Lineage

_FOLLOW_KEY = WorkKey(WorkKind.FOLLOW)
_RETRY = RunRetry(first_ms=250, max_ms=8_000)
_CHECK_INTERVAL_MS = 30_000
# The follower reports while it waits for the repository, but not while it sends a large command to the nodes.
_SILENCE_S = 256.0


def read_source_end(repository: Repository, replication: Replication) -> ArchiveEnd:
    """Return the end of the archive that a standby follows.

    Raises:
        StandbyStopped: the archive does not continue after the cursor.
        DamagedObject, RepositoryUnusable: the next file is lost, or the end is not known.
    """
    archive, cursor = Archive(repository, replication.source.timeline_id), replication.cursor
    end, position = archive.read_end(), ChangePosition.from_message(cursor.position)
    if end is None or end.position < position:
        raise reasons.standby_stopped(detail=f"the archive was deleted or set back: it lacks position {position}")
    if not cursor.file_digest or end.digest == cursor.file_digest:
        return end
    if end.number <= cursor.file_number:
        raise reasons.standby_stopped(detail=f"change file {end.number} is not the file that it has applied")
    if get_group(cursor.file_number + 1) < archive.read_first_group():
        raise reasons.standby_stopped(detail=f"retention has deleted the changes after position {position}")
    archive.read_file_header(cursor.file_number + 1)
    return end


class StandbySupervisor:
    """Plans and runs the work of a standby. `cluster` has the addresses of its nodes."""

    def __init__(self, context: UpkeepContext, queue: WorkQueue, cluster: Sequence[str]) -> None:
        self._context = context
        self._queue = queue
        self._cluster = list(cluster)
        # Snapshots that show no replacement of the primary. So each manifest is read once.
        self._harmless_ids: set[str] = set()

    def plan(self, _policies: Sequence[BackupPolicy], _decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield the follower and the check."""
        roles = (CLUSTER_ROLE_STANDBY,)
        yield WorkItem(_FOLLOW_KEY, self._run_follower, retry=_RETRY, is_endless=True, roles=roles)
        key = WorkKey(WorkKind.CHECK_SOURCE)
        yield WorkItem(key, self.check_source, period_ms=_CHECK_INTERVAL_MS, retry=_RETRY, roles=roles)

    async def _run_follower(self) -> None:
        with postpone_on_error():
            source = (await self._context.client.admin.get_replication()).source
            await self._context.repositories.known.load()
        repository = self._context.get_repository(source.repository)
        task = FollowerTask(self._cluster, repository.address_with_profile, repository.expected_protection)
        try:
            async with run_child(FOLLOWER, task, silence_s=_SILENCE_S) as child:
                async for report in child:
                    self._queue.record_outage(_FOLLOW_KEY, report.outage)
                    if report.has_succeeded:
                        self._queue.record_result(_FOLLOW_KEY)
        except ChildFailed as failure:
            raise reasons.follower_failed(detail=failure) from failure
        raise WorkPostponed

    async def check_source(self) -> None:
        """Raise the errors of `read_source_end`, or StandbyStopped if another cluster has replaced the primary."""
        with postpone_on_error():
            replication = await self._context.client.admin.get_replication()
        handle = self._context.get_repository(replication.source.repository)
        await handle.run(lambda repository: self._check_repository(repository, replication))

    def _check_repository(self, repository: Repository, replication: Replication) -> None:
        end, source = read_source_end(repository, replication), replication.source
        successors = PromotionMarkers(repository, source.cluster_id).list_successors()
        if others := successors - {self._context.client.cluster_id}:
            raise reasons.standby_stopped(detail=f"cluster {min(others)} was promoted in the place of its primary")
        for snapshot_id in repository.list_snapshot_ids() - self._harmless_ids:
            # The primary reports damaged manifests.
            with contextlib.suppress(DamagedObject, UnknownSnapshot):
                manifest = repository.read_manifest(snapshot_id)
                is_descendant = Lineage.from_manifest(manifest).descends_from(source.cluster_id)
                # After a trial restore, the archive goes on.
                is_restored = is_descendant and manifest.log_position.time_ms > end.time_ms
                if is_restored or source.timeline_id in manifest.earlier_timelines:
                    detail = f"its primary was restored, salvaged or set back, as snapshot {snapshot_id} shows"
                    raise reasons.standby_stopped(detail=detail)
                self._harmless_ids.add(snapshot_id)
