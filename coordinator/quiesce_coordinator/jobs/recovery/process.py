"""Runs each recovery attempt or dry run in a child process, with limits on its memory and running time."""

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from pathlib import Path

from quiesce.errors import PartOfOtherDatabase, RecoveryInterrupted, RecoveryTooLarge
from quiesce.limits import RECOVERY_MEMORY_BYTES, RECOVERY_S
from quiesce.records import RID
from quiesce.text import format_duration
from quiesce.v1.jobs_pb2 import JOB_STATE_UNSPECIFIED, Job, JobProgress
from quiesce.v1.recovery_job_pb2 import RecoverRequest, Recovery
from quiesce_coordinator.jobs.recovery.model import RecoverySource, RecoveryTask
from quiesce_coordinator.jobs.recovery.uploads import SnapshotUploads
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_coordinator.jobs.spool import Spool
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_coordinator.repositories.statements import StatementSearch
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.daemon.children import Child, ChildFailed, ChildProgram, run_child
from quiesce_core.repository.snapshots.choice import PointRequest
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.server.shares import AdmissionController
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST

RECOVERY = ChildProgram(
    "recovery",
    "quiesce_coordinator.jobs.recovery.child:run_recovery",
    JobProgress,
    RECOVERY_MEMORY_BYTES,
    may_quote_records=True,
)
_MAX_UPLOADS = 6


class RecoveryProcesses:
    """Resolves the snapshot for a recovery, and runs its child process.

    Args:
        cluster: the node addresses.
        repositories: opens the configured repositories.
        lineage_checker: identifies snapshots that were abandoned by a rollback of the cluster.
        statements: searches the archive for recovery targets, and for the statements to undo.
        directory: holds the uploaded files, and a scratch directory for each process.
        max_bytes: the maximum total size of the uploaded files.
        stall_s: how long a process may run without progress.
    """

    def __init__(
        self,
        *,
        cluster: Sequence[str],
        repositories: Repositories,
        lineage_checker: LineageChecker,
        statements: StatementSearch,
        directory: Path,
        admission: AdmissionController,
        max_bytes: int,
        stall_s: float,
    ) -> None:
        """Store the dependencies of recovery child processes, and set up their scratch and upload directories.

        `cluster` lists the node addresses, `max_bytes` limits the total size of uploaded snapshot files, and `stall_s`
        is how long a process may run without progress.
        """
        self._cluster = list(cluster)
        self._repositories = repositories
        self._lineage_checker = lineage_checker
        self._statements = statements
        self._scratch = ScratchDirectory(directory / "processes")
        self.uploads = SnapshotUploads(
            Spool(directory / "uploads", admission, "upload", max_bytes=max_bytes, max_directories=_MAX_UPLOADS)
        )
        self.stall_s = stall_s

    async def choose_snapshot(self, request: RecoverRequest, lineage: Lineage, user: str) -> None:
        """Resolve the request's snapshot in place, so that all attempts recover the same state.

        The result depends on the kind of request:

        * An uploaded snapshot file needs no resolving.
        * An undo, or a recovery target (`at`), gets a base `snapshot_id` and a `point` in the archive.
        * Any other request gets only `snapshot_id`. `latest` prefers the snapshots in `lineage`, which covers this
          cluster and the clusters that it was restored from.

        A partial recovery writes selected records into an existing database, so its snapshot must also be part of that
        database's history.

        Raises:
            OutsideRecoveryWindow: the archive does not cover the target.
            UnknownRepository, UnknownSnapshot, SeveralClusters, UploadGone: there is nothing to recover.
            PartOfOtherDatabase: this is a partial recovery, and the cluster was rolled back to before the snapshot.
        """
        request.ClearField("point")
        if request.upload_id:
            # Only check that the upload exists. The file may be malicious, so only the child process opens it.
            self.uploads.find_source(request.upload_id, user)
            return

        snapshot_id = request.snapshot_id or LATEST
        if request.HasField("undo"):
            await self._statements.resolve_undo(self._repositories.get(request.repository), request)
            return

        is_partial = request.HasField("selection")
        point_request = PointRequest(
            snapshot_id,
            request.at if request.HasField("at") else None,
            request.source_cluster,
            request.policy,
            request.repository,
            database=request.database,
            lineage=lineage,
            follows_source=not is_partial,
        )
        repository = await self._statements.find_repository(point_request)
        chosen = await self._statements.choose_point(repository, point_request)
        if repository.name != DEFAULT_REPOSITORY:
            request.repository = repository.name
        manifest = chosen.snapshot
        point = chosen.point
        if point is not None:
            request.point.CopyFrom(point)
            if chosen.target is not None:
                request.at.CopyFrom(chosen.target)
            else:
                # The name is a restore point. Keep it, because `snapshot_id` becomes the id of its base snapshot.
                request.at.name = snapshot_id

        if is_partial and await self._lineage_checker.is_abandoned(manifest, with_changes=point is not None):
            detail = "the cluster was rolled back to a state before the snapshot"
            raise PartOfOtherDatabase(database=request.database, detail=detail)
        request.snapshot_id = manifest.snapshot_id

    async def run(self, job: Job, document: RID | None, stop: asyncio.Future[str]) -> AsyncGenerator[JobProgress]:
        """Run one attempt in a child process, and yield its events. The last event contains the final job state.

        The process is no longer running once the generator is closed.

        Args:
            job: the state of the job or the dry run.
            document: the record id of the stored job, or None for a dry run.
            stop: when this future completes, the process is killed. Events that it already sent are still yielded.

        Raises:
            RecoveryInterrupted: the process exited without a result, or stopped making progress.
            RecoveryTooLarge: the process exceeded its time limit.
            QuiesceError: the snapshot cannot be pinned, or the directory cannot be created.
        """
        async with self._hold_source(job) as source, contextlib.AsyncExitStack() as resources:
            task = RecoveryTask(
                cluster=self._cluster,
                source=source,
                job=job.SerializeToString(),
                document=None if document is None else document.parts,
                other_sources=self._list_other_sources(job.recovery.request, source),
                continuous_name=await self._find_continuous_name(job.recovery.request),
            )
            directory = resources.enter_context(self._scratch.allocate())
            deadline_s = time.monotonic() + RECOVERY_S
            try:
                child = await resources.enter_async_context(
                    run_child(RECOVERY, task, silence_s=self.stall_s, directory=directory, user=job.user)
                )
                kill_task = asyncio.create_task(_kill_when_set(child, stop))
                resources.callback(kill_task.cancel)
                async for event in child:
                    if event.job.recovery.report.whole_database.can_undo_instead:
                        await self._check_undo_is_covered(job.recovery.request, event.job.recovery)
                    yield event
                    if event.job.state != JOB_STATE_UNSPECIFIED:
                        return
                    if time.monotonic() >= deadline_s:
                        raise RecoveryTooLarge(limit=format_duration(RECOVERY_S))
            except ChildFailed as failure:
                raise RecoveryInterrupted(detail=failure) from failure

    def _list_other_sources(self, request: RecoverRequest, source: RecoverySource) -> list[RecoverySource]:
        """Return where else to look for the writes after `latest`. Only the child opens them, and only if it must."""
        names = self._repositories.configured if request.protects_later_writes else ()
        return [
            RecoverySource(repository.address_with_profile, repository.expected_protection, name=repository.name)
            for repository in map(self._repositories.get, names)
            if repository.name != source.name
        ]

    async def _find_continuous_name(self, request: RecoverRequest) -> str:
        repository = await self._statements.find_archive_repository() if request.protects_later_writes else None
        return "" if repository is None else repository.name

    async def _check_undo_is_covered(self, request: RecoverRequest, result: Recovery) -> None:
        """Clear `can_undo_instead` in the result of a dry run, unless the archive has all changes since its point."""
        repository = self._repositories.get(request.repository)
        # The archive is unbroken between a recovery point and its base snapshot, so it is enough to check the snapshot.
        is_covered = await self._statements.can_undo_since(repository, result.request.snapshot_id)
        result.report.whole_database.can_undo_instead = is_covered

    @contextlib.asynccontextmanager
    async def _hold_source(self, job: Job) -> AsyncIterator[RecoverySource]:
        """Yield the location of the snapshot, and keep the snapshot from being deleted while the block runs."""
        request = job.recovery.request
        if request.upload_id:
            yield self.uploads.find_source(request.upload_id, job.user)
            return
        repository = self._repositories.get(request.repository)
        if request.HasField("undo") and job.attempts > 1:
            # Wait for the archive to catch up, because it is needed to tell earlier attempts' writes from conflicts.
            await self._statements.wait_after_takeover(repository)
        protection = Protection.from_message(await repository.read_protection())
        reason = f"recovery {job.id} is reading it" if job.id else "a recovery dry run is reading it"
        async with repository.pin_temporarily(request.snapshot_id, reason):
            yield RecoverySource(repository.address_with_profile, protection, name=repository.name)


async def _kill_when_set(child: Child[JobProgress], stop: asyncio.Future[str]) -> None:
    await asyncio.wait([stop])
    child.send_signal(signal.SIGKILL)
