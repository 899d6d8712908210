"""A standby's background work: runs the archive follower, and periodically checks the archive that it follows.

The follower cannot tell an idle primary from a lost file, a file deleted by retention, or a replaced primary. Without
the separate check, the standby would stop silently, as in benbjohnson/litestream#1515.
"""

from collections.abc import Callable, Iterator, Sequence

from quiesce.errors import FollowerFailed, PromotionUnfinished, QuiesceError, StandbyObsolete, StandbyStopped
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY, Replication, StandbySource
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.timetable import RunRetry
from quiesce_coordinator.standby.follower import FOLLOWER, FollowerReport, FollowerTask
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkItem, WorkPostponed, WorkQueue, postpone_on_error
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.daemon.children import ChildFailed, run_child
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd
from quiesce_core.repository.archive.archive_format import get_group
from quiesce_core.repository.archive.promotions import PromotionMarkers
from quiesce_core.snapshot.lineage import Lineage

_FOLLOW_KEY = WorkKey(WorkKind.FOLLOW)
CHECK_SOURCE_KEY = WorkKey(WorkKind.CHECK_SOURCE)
_RETRY = RunRetry(first_ms=250, max_ms=8_000)
_CHECK_INTERVAL_MS = 30_000
# The follower reports while it waits for the repository, but not while it sends a large command to the nodes.
_SILENCE_S = 256.0
# A restored cluster's clocks may be this far behind the primary's.
_CLOCK_MARGIN_MS = 3_600_000


def read_source_end(repository: Repository, replication: Replication) -> ArchiveEnd:
    """Return the end of the archive that a standby follows, and verify that the standby can continue from its cursor.

    Raises:
        StandbyStopped: the archive ends before the cursor, differs from what was applied, or was pruned past it.
        DamagedObject, RepositoryUnusable: the next file is lost, or the end cannot be determined.
    """
    archive = Archive(repository, replication.source.timeline_id)
    cursor = replication.cursor
    end = archive.read_end()
    position = ChangePosition.from_message(cursor.position)
    if end is None or end.position < position:
        # A failover may have taken later changes from another repository.
        raise StandbyStopped(
            detail=f"its repository does not contain position {position}. If a failover was interrupted, just run "
            "`quiesce standby promote --force` again. Otherwise, the archive was deleted or rolled back"
        )
    if not cursor.file_digest or end.digest == cursor.file_digest:
        # The standby has either not completed its first file, or is fully caught up.
        return end

    if end.number <= cursor.file_number:
        raise StandbyStopped(detail=f"change file {end.number} differs from the file that the standby applied")
    if get_group(cursor.file_number + 1) < archive.read_first_group():
        raise StandbyStopped(detail=f"retention has deleted the changes after position {position}")
    # Raises if the next file is missing or damaged.
    archive.read_file_header(cursor.file_number + 1)
    return end


def check_not_obsolete(repository: Repository, source: StandbySource, own_id: str, last_alive_ms: int) -> None:
    """Check that no other cluster has replaced `source`, the primary of the standby `own_id`.

    `last_alive_ms` is the Unix time at which the primary's archive ends.

    This is stricter than `LineageRule`, where only a valid promotion ends a history. That rule must never hide
    restorable writes. This check must never allow two primaries, so it also counts restores and unconfirmed markers.

    Raises:
        StandbyObsolete: another standby was promoted, or the primary was restored, salvaged or rolled back.
    """
    for name, marker in PromotionMarkers(repository, source.cluster_id).read_promotions().items():
        if marker is None:
            raise StandbyObsolete(detail=f"its primary has a damaged promotion marker, {name}")
        if marker.successor_id != own_id:
            detail = f"cluster {marker.successor_id} was promoted to replace its primary"
            raise StandbyObsolete(detail=detail)

    # Skip damaged manifests, because the primary reports them.
    for manifest in repository.iter_manifests_newest_first(on_damage=lambda _: None):
        is_descendant = Lineage.from_manifest(manifest).descends_from(source.cluster_id)
        # If the primary kept archiving after the descendant's snapshot, the descendant was only a test restore.
        is_restored = is_descendant and manifest.log_position.time_ms > last_alive_ms
        if is_restored or source.timeline_id in manifest.earlier_timelines:
            detail = f"its primary was restored, salvaged or rolled back, as snapshot {manifest.snapshot_id} shows"
            raise StandbyObsolete(detail=detail)
        is_too_old = manifest.log_position.time_ms < last_alive_ms - _CLOCK_MARGIN_MS
        if manifest.cluster_id == source.cluster_id and is_too_old:
            # The remaining snapshots are even older, so they cannot come from a replacement.
            return


class StandbySupervisor:
    """Plans and runs a standby's background work. `cluster` lists the addresses of the standby's nodes."""

    def __init__(self, context: UpkeepContext, queue: WorkQueue, cluster: Sequence[str]) -> None:
        self._context = context
        self._queue = queue
        self._cluster = list(cluster)

    def plan(self, _policies: Sequence[BackupPolicy], _decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield the work items for the archive follower and the periodic archive check."""
        roles = (CLUSTER_ROLE_STANDBY,)
        yield WorkItem(_FOLLOW_KEY, self._run_follower, retry=_RETRY, is_endless=True, roles=roles)
        yield WorkItem(CHECK_SOURCE_KEY, self.check_source, period_ms=_CHECK_INTERVAL_MS, retry=_RETRY, roles=roles)

    async def _run_follower(self) -> None:
        with postpone_on_error():
            source = (await self._context.client.admin.get_replication()).source
            await self._context.repositories.known.load()
        await self.follow_archive(source.repository, on_report=self._record_report)
        # A clean exit is neither a success nor a failure. The queue starts a new follower.
        raise WorkPostponed

    def _record_report(self, report: FollowerReport) -> None:
        self._queue.record_outage(_FOLLOW_KEY, report.outage)
        if report.has_succeeded:
            self._queue.record_result(_FOLLOW_KEY)

    async def follow_archive(
        self,
        name: str,
        *,
        until: ChangePosition | None = None,
        on_report: Callable[[FollowerReport], None] = lambda _: None,
    ) -> None:
        """Run an archive follower on a repository. Raises FollowerFailed, or any error from `read_next_file`."""
        repository = self._context.repositories.get(name)
        stall_s = self._context.repositories.stall_s
        task = FollowerTask(
            self._cluster, repository.address_with_profile, repository.expected_protection, stall_s, until
        )
        try:
            async with run_child(FOLLOWER, task, silence_s=_SILENCE_S) as child:
                async for report in child:
                    on_report(report)
        except ChildFailed as failure:
            raise FollowerFailed(detail=failure) from failure

    async def check_source(self) -> None:
        """Check that the standby can keep following its archive, and that its primary was not replaced.

        Raises:
            PromotionUnfinished: this standby wrote its promotion marker, but the promotion was interrupted.
            QuiesceError: see `check_not_obsolete` and `read_source_end`.
        """
        with postpone_on_error():
            replication = await self._context.client.admin.get_replication()
            last_result = (await self._queue.load_results()).get_worst(CHECK_SOURCE_KEY)
        handle = self._context.repositories.get(replication.source.repository)
        try:
            await handle.run(lambda repository: self._check_repository(repository, replication))
        except QuiesceError as error:
            was_obsolete = last_result.reason == StandbyObsolete.reason
            if was_obsolete and not isinstance(error, StandbyObsolete):
                # A failover relies on the stored result if the repository is lost, so an outage must not replace it.
                raise WorkPostponed from None
            raise

    def _check_repository(self, repository: Repository, replication: Replication) -> None:
        own_id = self._context.client.cluster_id or ""
        end = read_source_end(repository, replication)
        check_not_obsolete(repository, replication.source, own_id, end.time_ms)
        if own_id in PromotionMarkers(repository, replication.source.cluster_id).list_successors():
            raise PromotionUnfinished
