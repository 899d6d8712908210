"""The gRPC service `RestorePoints`, which names log positions in the archive. See docs/decisions/0220.

A name never enters the Raft log. The leading coordinator checks it against the recovery window, and orders its archiver
to write it into the next change file. If another archiver has written that file first, ours exits, and the name is
checked again. So two calls cannot both get a name, even if two coordinators believe that they lead.

The cost of a call must not grow with the data, so it uses the window that `RepositoryMonitor` keeps in memory. It only
lists the snapshots and the newest group of change files, to notice what has changed there since the monitor's check,
and the earlier uses of the name, which may be in any of the cluster's repositories.
"""
# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

import asyncio
import contextlib
import contextvars
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import (
    ClusterAwaitsRestore,
    ContinuousBackupPaused,
    InvalidRequest,
    NameInUse,
    NoContinuousBackup,
    NotArchivedInTime,
    PositionNotRestorable,
    RepositoryBusy,
    RepositoryUnusable,
    RestorePointRequestReused,
    RestorePointUncertain,
    TooManyRestorePoints,
)
from quiesce.limits import REQUEST_ID_CHARACTERS, RESTORE_POINTS, RESTORE_POINTS_PER_MINUTE
from quiesce.records.changes import ChangePosition
from quiesce.text import format_exact_duration, format_time
from quiesce.v1 import restore_points_pb2, restore_points_pb2_grpc
from quiesce.v1.backup_job_pb2 import PUBLICATION_DONE
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, Job
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce.v1.recovery_target_pb2 import RestorePoint
from quiesce.v1.restore_points_pb2 import (
    CreateRestorePointRequest,
    ListRestorePointsRequest,
    ListRestorePointsResponse,
    WaitForArchiveRequest,
)
from quiesce_coordinator.api.jobs import get_caller_name
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_coordinator.repositories.archiver_link import ArchiverLink, RunningArchiver
from quiesce_coordinator.repositories.name_search import (
    REPOSITORY_WAIT_S,
    list_used_repositories,
    try_read_uses,
)
from quiesce_coordinator.scheduling.policies import find_continuous_policy
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkQueue
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.cluster_role import build_read_only_error
from quiesce_core.base.rates import RateLimit
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import (
    FLUSH_INTERVAL_S,
    ArchivedRestorePoint,
    get_group,
    list_group_numbers,
)
from quiesce_core.repository.archive.window import Timeline, get_snapshot_position
from quiesce_core.repository.name_uses import NameUse, list_archived_uses, list_name_uses
from quiesce_core.repository.snapshots.names import check_name, list_restore_points
from quiesce_core.repository.storage.gateway import limit_retries
from quiesce_core.server.admission import paginate
from quiesce_core.server.calls import Context, get_caller_timeout_s
from quiesce_core.server.system_cache import RECENT_READ_S, share_validation
from quiesce_core.snapshot.lineage import is_timeline_of
from quiesce_core.snapshot.manifest import Manifest

RESTORE_POINTS_SERVICE = restore_points_pb2.DESCRIPTOR.services_by_name["RestorePoints"].full_name
# The share of the caller's time that another repository may take, so that its outage does not make the call fail.
_OTHER_REPOSITORY_SHARE = 0.25


class _SharedRead[Result]:
    """Lets concurrent callers share a read. Each gets the result of a read that began after its call.

    A caller never joins a running read, as it would with `SharedLoads`, because that read may miss the caller's write.
    """

    def __init__(self, read: Callable[[], Awaitable[Result]]) -> None:
        self._read = read
        self._lock = asyncio.Lock()
        self._next_read: asyncio.Task[Result] | None = None

    async def read(self) -> Result:
        if self._next_read is None:
            # An empty context keeps the deadline and the quota of the first caller from applying to the others.
            self._next_read = asyncio.create_task(self._read_in_turn(), context=contextvars.Context())
            # Retrieve the error, which asyncio would log if all callers have left.
            self._next_read.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(self._next_read)

    async def _read_in_turn(self) -> Result:
        async with self._lock:
            self._next_read = None
            return await self._read()


class _ArchiveAddress(NamedTuple):
    location: str
    timeline_id: str


class _LogEnd(NamedTuple):
    """The end of the cluster's log, which follows all acknowledged writes, and the archive that will receive them."""

    archive: _ArchiveAddress
    policy: PolicySpec
    position: ChangePosition
    time_ms: int
    # The log also advances without changes, but the archiver is in no hurry to record that.
    last_change: ChangePosition


@dataclass(frozen=True, slots=True)
class _Window:
    """What a repository could restore when `archiver` had reported the file `last_number`."""

    archiver: RunningArchiver
    last_number: int
    # The cluster's current timeline, followed by the earlier ones.
    history: Sequence[Timeline]
    # The snapshots of these timelines. Partial snapshots are included, because their labels are names in use too.
    manifests: Sequence[Manifest]
    # The recorded uses of each name that a call was waiting for.
    name_uses: Mapping[str, Sequence[NameUse]]
    # When the listing of the repository began, on the monotonic clock.
    listed_s: float

    @property
    def timeline(self) -> Timeline:
        return self.history[0]

    def find_restorable_end(self, position: ChangePosition) -> RestorePoint | None:
        """Return the newest point that a snapshot and the archive can restore, unless it is before `position`."""
        base = next((base for base in reversed(self.timeline.bases) if base.span), None)
        if base is None or base.end < position:
            return None
        return RestorePoint(cluster_id=base.snapshot.cluster_id, position=base.end.to_message(), time_ms=base.end_ms)


class RestorePointsService(restore_points_pb2_grpc.RestorePointsServicer):
    """Implements `RestorePoints` of restore_points.proto."""

    def __init__(
        self, context: UpkeepContext, jobs: JobManager, queue: WorkQueue, monitor: RepositoryMonitor, link: ArchiverLink
    ) -> None:
        self._context = context
        self._jobs = jobs
        self._queue = queue
        self._monitor = monitor
        self._link = link
        self._rate_limit = RateLimit(RESTORE_POINTS_PER_MINUTE, period_s=60)
        self._log_end = _SharedRead(self._fetch_log_end)
        self._window_reads: dict[_ArchiveAddress, _SharedRead[_Window | None]] = {}
        self._last_window: _Window | None = None
        # The name of each running call of `Create`.
        self._requested_names: list[str] = []
        # Why the last attempt to list the repository failed, or an empty string.
        self._listing_error = ""

    async def Create(self, request: CreateRestorePointRequest, context: Context) -> RestorePoint:
        """Name the current log position, and wait until the archive contains the position and the name."""
        check_name(request.name, "restore point name")
        if len(request.request_id) > REQUEST_ID_CHARACTERS:
            raise InvalidRequest(detail=f"request_id is longer than {REQUEST_ID_CHARACTERS} characters")
        log_end = await self._read_log_end(request.name)
        point = ArchivedRestorePoint(
            request.name, log_end.position, log_end.time_ms, get_caller_name(), request.request_id
        )
        self._requested_names.append(point.name)
        try:
            async with self._limit_to_deadline(log_end.archive, point.position):
                created = await self._archive_point(log_end, point)
        except NotArchivedInTime as timeout:
            # The archiver keeps trying to write a name that this call, or an earlier attempt, has passed to it.
            raise RestorePointUncertain(**timeout.fields, name=point.name, request_id=point.request_id) from None
        finally:
            self._requested_names.remove(point.name)
        return _add_retention(created, log_end)

    async def Wait(self, request: WaitForArchiveRequest, context: Context) -> RestorePoint:
        """Wait until the regular upload has made all acknowledged writes restorable."""
        log_end = await self._read_log_end("NAME")
        position = log_end.last_change
        async with self._limit_to_deadline(log_end.archive, position):
            archiver = await self._wait_for_archiver(log_end.archive, lambda running: running.has_reached(position))
            window = self._last_window
            if not (window and _is_reusable(window, archiver) and window.find_restorable_end(position)):
                window = await self._read_window(log_end.archive)
        if (end := window.find_restorable_end(position)) is None:
            raise _build_unrestorable_error(log_end, window, position)
        return _add_retention(end, log_end)

    async def List(self, request: ListRestorePointsRequest, context: Context) -> ListRestorePointsResponse:
        """List the restore points that a repository can restore."""
        repository = self._context.repositories.get(request.repository)
        lineage = None
        if not request.source_cluster:
            # Empty nodes have no lineage yet. The list then contains the names that a restore would find.
            with contextlib.suppress(ClusterAwaitsRestore):
                lineage = await self._context.lineage_checker.fetch_lineage()
        points = await repository.run(lambda opened: list_restore_points(opened, request.source_cluster, lineage))
        page, token = paginate(request, points, lambda point: f"{point.cluster_id}/{point.name}")
        return ListRestorePointsResponse(restore_points=page, next_page_token=token)

    def check_label(self, label: str) -> None:
        """Raise NameInUse if a known restore point has this name, because the label would not name its snapshot."""
        if not label:
            return
        for location in self._context.repositories.configured.values():
            for timeline in self._monitor.get_history(location):
                for point in timeline.list_archived_points():
                    if point.name == label:
                        raise _build_name_error(point)

    async def _list_uses_elsewhere(self, name: str, archive: _ArchiveAddress) -> list[NameUse]:
        """Return the cluster's uses of a name in those of its other repositories that respond in time."""
        used = list_used_repositories(self._context.repositories)
        handles = [handle for handle in used if handle.location != archive.location]
        if not handles:
            return []
        lineage = await self._context.lineage_checker.fetch_lineage()
        wait_s = min(REPOSITORY_WAIT_S, get_caller_timeout_s(_OTHER_REPOSITORY_SHARE))
        uses = []
        reads = []
        for handle in handles:
            # The archive of a copy target is in memory, so only other archives must be read.
            history = self._monitor.get_history(handle.location)
            uses += list_archived_uses(history, name, lineage.cluster_ids)
            reads.append(try_read_uses(handle, name, () if history else lineage.cluster_ids, wait_s))
        for reading in filter(None, await asyncio.gather(*reads)):
            uses += [use for use in reading.uses if use.is_of_lineage(lineage)]
        return uses

    # --- the cluster

    async def _read_log_end(self, name: str) -> _LogEnd:
        """Return the end of the log. `name` is the label that an error recommends instead of a restore point."""
        await self._jobs.wait_ready()
        try:
            return await self._log_end.read()
        except NoContinuousBackup as error:
            raise error.with_fields(name=name) from None

    async def _fetch_log_end(self) -> _LogEnd:
        client = self._context.client
        with share_validation():
            if (await client.system.read_state()).role != CLUSTER_ROLE_PRIMARY:
                raise build_read_only_error(await client.admin.get_replication())
            policy = find_continuous_policy(await self._context.policies.load_policies())
            if policy is None:
                raise NoContinuousBackup(name="NAME")
            if policy.paused:
                raise ContinuousBackupPaused(name="NAME", policy=policy.spec.name)
            timeline_id = await self._context.lineage_checker.fetch_timeline_id()
        change_log = await client.admin.get_change_log()
        position = ChangePosition.from_message(change_log.log_end.position)
        status = change_log.status
        return _LogEnd(
            _ArchiveAddress(self._context.repositories.get(policy.spec.repository).location, timeline_id),
            policy.spec,
            position,
            status.time_ms,
            # While the change log is off, it does not show the last change.
            last_change=ChangePosition.from_message(status.last) if status.enabled else position,
        )

    # --- waiting for the archiver

    @contextlib.asynccontextmanager
    async def _limit_to_deadline(self, archive: _ArchiveAddress, position: ChangePosition) -> AsyncIterator[None]:
        timeout_s = get_caller_timeout_s()
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except TimeoutError:
            obstacle = self._listing_error or self._queue.describe_obstacle(WorkKey(WorkKind.ARCHIVE))
            cause = obstacle.removesuffix(".") or "The repository is slow or not responding"
            raise NotArchivedInTime(
                repository=archive.location, position=position, seconds=timeout_s, cause=f"{cause}."
            ) from None

    async def _wait_for_archiver(
        self, archive: _ArchiveAddress, is_done: Callable[[RunningArchiver], bool]
    ) -> RunningArchiver:
        """Wait until an archiver has written a file, which fences its predecessors, and satisfies `is_done`."""
        while True:
            self._jobs.check_is_leader()
            archiver = self._link.find_archiver(*archive)
            if archiver is not None and archiver.position is not None and is_done(archiver):
                return archiver
            await self._link.wait_for_progress()

    async def _archive_point(self, log_end: _LogEnd, point: ArchivedRestorePoint) -> RestorePoint:
        """Repeat the next step until the window contains the restore point, which an earlier call may have created."""
        archive = log_end.archive
        uses_elsewhere = await self._list_uses_elsewhere(point.name, archive)
        while True:
            # Whether a pending name is taken depends on whether its archiver manages to write it.
            await self._wait_for_archiver(archive, lambda running: point.name not in running.pending_points)
            # Read the jobs before the manifests, so that the label of a backup that finishes in between is not missed.
            with share_validation(max_age_s=RECENT_READ_S):
                backups = await self._jobs.list_jobs(JOB_KIND_BACKUP)
            window = await self._read_window(archive)
            archiver = window.archiver
            # There is no `await` between these checks and the order, so no other call can take the name in between.
            if archiver.last_number != window.last_number or point.name in archiver.pending_points:
                continue
            if (created := _find_created_point(window, point)) is not None:
                return created

            if window.timeline.find_base(min(point.position, window.timeline.coverage.spans[-1].until)) is not None:
                _check_never_used(point.name, window, uses_elsewhere)
                _check_backup_labels(point.name, backups)
                self._check_limits(window, point)
                archiver.request_restore_point(point)
            elif archiver.has_reached(point.position):
                raise _build_unrestorable_error(log_end, window, point.position)
            else:
                # The archive may not have reached the first snapshot yet.
                archiver.request_flush(point.position)
            await self._link.wait_for_progress()

    def _check_limits(self, window: _Window, point: ArchivedRestorePoint) -> None:
        if len(window.timeline.list_restore_points()) + len(window.archiver.pending_points) >= RESTORE_POINTS:
            raise TooManyRestorePoints(name=point.name, limit=f"{RESTORE_POINTS:,} in its recovery window")
        if not self._rate_limit.try_acquire():
            raise TooManyRestorePoints(name=point.name, limit=f"{RESTORE_POINTS_PER_MINUTE} per minute")

    # --- the recovery window

    async def _read_window(self, archive: _ArchiveAddress) -> _Window:
        """Return the current window. This waits for a running archiver and a usable repository."""
        shared = self._window_reads.setdefault(archive, _SharedRead(partial(self._try_read_window, archive)))
        while True:
            await self._wait_for_archiver(archive, lambda _: True)
            if (window := await shared.read()) is not None:
                return window
            # There is no backoff, because requests to a bucket cost money. Retry at the pace of the regular upload.
            await asyncio.sleep(FLUSH_INTERVAL_S)

    async def _try_read_window(self, archive: _ArchiveAddress) -> _Window | None:
        archiver = self._link.find_archiver(*archive)
        if archiver is None:
            return None
        listed_s = time.monotonic()
        repository = self._context.repositories.get(archive.location)
        list_repository = partial(_list_repository, archive.timeline_id, archiver.last_number, {*self._requested_names})
        try:
            # The callers share this read, and their error must name the cause of an outage.
            with limit_retries(get_caller_timeout_s()):
                listing = await repository.run(list_repository)
        except (RepositoryUnusable, RepositoryBusy) as error:
            self._listing_error = error.message()
            return None
        self._listing_error = ""

        if not _is_up_to_date(self._monitor.get_history(archive.location), archiver, listing):
            await self._monitor.wait_for_check(archive.location)
        history = self._monitor.get_history(archive.location)
        if not _is_up_to_date(history, archiver, listing):
            return None

        timeline_ids = {timeline.id for timeline in history}
        manifests = [manifest for manifest in listing.manifests if manifest.timeline_id in timeline_ids]
        snapshots = [
            manifest for manifest in manifests if manifest.complete and manifest.timeline_id == archive.timeline_id
        ]
        history[0] = replace(history[0], snapshots=sorted(snapshots, key=get_snapshot_position))
        self._last_window = _Window(archiver, archiver.last_number, history, manifests, listing.name_uses, listed_s)
        return self._last_window


class _Listing(NamedTuple):
    """The readable manifests, the uses of some names, and the files missing from the newest group of the archive."""

    manifests: list[Manifest]
    name_uses: dict[str, list[NameUse]]
    missing_numbers: set[int]


def _list_repository(timeline_id: str, last_number: int, names: Iterable[str], repository: Repository) -> _Listing:
    group = get_group(last_number)
    expected_numbers = set(range(list_group_numbers(group).start, last_number + 1))
    missing_numbers = expected_numbers - Archive(repository, timeline_id).list_files(group).keys()
    manifests = repository.list_snapshots(on_damage=lambda _: None)
    return _Listing(manifests, {name: list_name_uses(repository, name) for name in names}, missing_numbers)


def _is_up_to_date(history: Sequence[Timeline], archiver: RunningArchiver, listing: _Listing) -> bool:
    """Return whether the monitor knows of all files that the archiver has written, and of all that are missing."""
    if not history or history[0].id != archiver.timeline_id:
        return False
    coverage = history[0].coverage
    known_losses = (any(number in lost for lost in coverage.lost_numbers) for number in listing.missing_numbers)
    return archiver.last_number in coverage.numbers and all(known_losses)


def _is_reusable(window: _Window, archiver: RunningArchiver) -> bool:
    """Return whether a call without a name may use this window. Such calls cause one listing per regular upload."""
    return window.archiver is archiver and time.monotonic() - window.listed_s < FLUSH_INTERVAL_S


def _find_created_point(window: _Window, point: ArchivedRestorePoint) -> RestorePoint | None:
    """Return the restore point that this request has created, or None if neither its name nor its id is in use.

    Raises:
        NameInUse, RestorePointRequestReused: a different request has used the name, or the request id.
    """
    for timeline in window.history:
        for existing in timeline.list_restore_points():
            is_same_request = (existing.user, existing.request_id) == (point.user, point.request_id)
            if is_same_request and existing.name == point.name:
                return timeline.describe_restore_point(existing)
            if is_same_request:
                raise RestorePointRequestReused(request_id=point.request_id, name=existing.name)
            if existing.name == point.name:
                raise _build_name_error(existing)
    return None


def _check_never_used(name: str, window: _Window, uses_elsewhere: Sequence[NameUse]) -> None:
    """Raise NameInUse if a restore point with this name would hide a label, or give an old name a new meaning."""
    for timeline in window.history:
        for point in timeline.list_archived_points():
            if point.name == name:
                raise _build_name_error(point)
    for manifest in window.manifests:
        if manifest.label == name:
            raise NameInUse(name=name, owner=f"snapshot {manifest.snapshot_id}, as its label")
    for use in window.name_uses[name]:
        if not use.cluster_id or any(is_timeline_of(timeline.id, use.cluster_id) for timeline in window.history):
            raise _build_use_error(use)
    if uses_elsewhere:
        raise _build_use_error(uses_elsewhere[0])


def _check_backup_labels(name: str, backups: Iterable[Job]) -> None:
    """Raise NameInUse if a backup that has not failed has this label."""
    for job in backups:
        if job.backup.request.label != name:
            continue
        if is_unfinished(job):
            raise NameInUse(name=name, owner=f"the unfinished backup {job.id}, as its label")
        # The job history also covers a repository that is unreachable now.
        if job.backup.publication == PUBLICATION_DONE:
            raise NameInUse(name=name, owner=f"snapshot {job.snapshot_id}, as its label")


def _build_use_error(use: NameUse) -> NameInUse:
    owner = "an earlier restore point" if use.is_restore_point else f"snapshot {use.id}, as its label"
    return NameInUse(name=use.name, owner=owner)


def _build_name_error(point: ArchivedRestorePoint) -> NameInUse:
    creator = f" by {point.user}" if point.user else ""
    owner = f"the restore point that was created at {format_time(point.time_ms)}{creator}"
    return NameInUse(name=point.name, owner=owner)


def _build_unrestorable_error(log_end: _LogEnd, window: _Window, position: ChangePosition) -> PositionNotRestorable:
    cause = window.timeline.explain_lost_end() or "it has no base snapshot"
    return PositionNotRestorable(
        repository=log_end.archive.location, position=position, cause=cause, policy=log_end.policy.name
    )


def _add_retention(point: RestorePoint, log_end: _LogEnd) -> RestorePoint:
    policy = log_end.policy
    point.repository = log_end.archive.location
    window_length = format_exact_duration(policy.continuous_ms)
    point.retention = f"kept as long as the recovery window covers it ({window_length} in policy {policy.name})"
    if policy.copy_to:
        point.retention += f". It may not have been copied to {', '.join(policy.copy_to)} yet"
    return point
