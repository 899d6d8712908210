"""Runs one attempt of a recovery, or one dry run, in a child process that is bounded in memory and time."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from pathlib import Path

from quiesce import reasons
from quiesce.limits import RECOVERY_MEMORY_BYTES, RECOVERY_S
from quiesce.records import RID
from quiesce.text import format_duration
from quiesce.v1.jobs_pb2 import JOB_STATE_UNSPECIFIED, Job, JobProgress
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce_coordinator.jobs.recovery.model import RecoverySource, RecoveryTask
from quiesce_coordinator.jobs.recovery.uploads import SnapshotUploads
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_coordinator.jobs.spool import Spool
from quiesce_coordinator.repositories.access import Lane, Repositories, RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_coordinator.repositories.statements import StatementSearch
from quiesce_core.daemon.children import Child, ChildFailed, ChildProgram, run_child
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.server.shares import AdmissionController
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST, Manifest

RECOVERY = ChildProgram(
    "recovery",
    "quiesce_coordinator.jobs.recovery.child:run_recovery",
    JobProgress,
    RECOVERY_MEMORY_BYTES,
    may_quote_records=True,
)
_MAX_UPLOADS = 6


class RecoveryProcesses:
    """Finds the snapshots of recoveries, and starts their processes.

    Args:
        cluster: the addresses of the nodes.
        repositories: the repositories.
        lineage_checker: knows which snapshots are no earlier states of the cluster.
        statements: finds the statement of an undo.
        directory: gets a directory for each process, and the uploaded files.
        max_bytes: the maximum size of all uploaded files.
        stall_s: the maximum time without progress.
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
        """Put the id of its snapshot into a request. `latest` means this cluster, if the repository has its snapshots.

        A request with a target or an undo also gets `point`, so that all attempts recover the same state.

        Raises:
            OutsideRecoveryWindow: the archive does not have the target.
            UnknownRepository, UnknownSnapshot, SeveralClusters, UploadGone: there is nothing to recover.
            PartOfOtherDatabase: the request is for a part, and the cluster was set back to before the snapshot.
        """
        request.ClearField("point")
        if request.upload_id:
            # Only the child process reads a file, because it may be hostile.
            self.uploads.find_source(request.upload_id, user)
            return
        repository = self._repositories.get(request.repository)
        snapshot_id = request.snapshot_id or LATEST
        if request.HasField("undo"):
            await self._statements.resolve_undo(repository, request)
            return
        manifest, point = await self._statements.find_point(repository, request, lineage)
        is_own_latest = snapshot_id == LATEST and not request.source_cluster
        if point is not None:
            request.point.CopyFrom(point)
        elif is_own_latest and manifest.cluster_id != lineage.cluster_id and not request.HasField("selection"):
            manifest = await self._choose_latest_of_ancestor(repository, lineage, manifest)
        if request.HasField("selection") and await self._lineage_checker.is_abandoned(
            manifest, with_changes=request.HasField("at")
        ):
            detail = "the cluster was set back to a state before the snapshot"
            raise reasons.part_of_other_database(database=request.database, detail=detail)
        request.snapshot_id = manifest.snapshot_id

    async def _choose_latest_of_ancestor(
        self, repository: RepositoryHandle, lineage: Lineage, restored: Manifest
    ) -> Manifest:
        """Return what `latest` means if this cluster comes from `restored`, and its source may have continued since."""
        if any(takeover.cluster_id == restored.cluster_id for takeover in lineage.list_takeovers()):
            return restored
        source_name = restored.cluster_name
        newest = await repository.find_manifest(LATEST, source_name)
        # A copy, such as staging, wants the newest data. But a cluster may have been restored to get rid of them.
        if newest.snapshot_id != restored.snapshot_id and source_name == lineage.name:
            choices = (
                f"snapshot {restored.snapshot_id} (the last before the restore of this cluster), "
                f"or snapshot {newest.snapshot_id} (the newest of the old cluster)"
            )
            raise reasons.several_clusters(repository=repository.location, clusters=choices)
        return newest

    async def run(self, job: Job, document: RID | None, stop: asyncio.Future[str]) -> AsyncGenerator[JobProgress, None]:
        """Run a process, and yield its events. The last one has a final state. The process is dead afterwards.

        Args:
            job: the state of the job or the dry run.
            document: the record of the job. None: a dry run.
            stop: kills the process. The events that it has written until then still arrive.

        Raises:
            RecoveryInterrupted: the process has ended without a result, or has made no progress.
            RecoveryTooLarge: it has run for too long.
            QuiesceError: the snapshot cannot be pinned, or the directory cannot be created.
        """
        async with self._hold_source(job) as source, contextlib.AsyncExitStack() as resources:
            task = RecoveryTask(
                self._cluster, source, job.SerializeToString(), None if document is None else document.parts
            )
            directory = resources.enter_context(self._scratch.allocate())
            deadline_s = time.monotonic() + RECOVERY_S
            try:
                child = await resources.enter_async_context(
                    run_child(RECOVERY, task, silence_s=self.stall_s, directory=directory, user=job.user)
                )
                resources.callback(asyncio.create_task(_kill_when_set(child, stop)).cancel)
                async for event in child:
                    yield event
                    if event.job.state != JOB_STATE_UNSPECIFIED:
                        return
                    if time.monotonic() >= deadline_s:
                        raise reasons.recovery_too_large(limit=format_duration(RECOVERY_S))
            except ChildFailed as failure:
                raise reasons.recovery_interrupted(detail=failure) from failure

    @contextlib.asynccontextmanager
    async def _hold_source(self, job: Job) -> AsyncIterator[RecoverySource]:
        """Keep the snapshot from being deleted while the block runs."""
        request = job.recovery.request
        if request.upload_id:
            yield self.uploads.find_source(request.upload_id, job.user)
            return
        repository = self._repositories.get(request.repository, Lane.JOBS)
        if request.HasField("undo") and job.attempts > 1:
            # Only the archive tells the writes of the earlier attempts from conflicts.
            await self._statements.wait_after_takeover(repository)
        protection = Protection.from_message(await repository.read_protection())
        reason = f"recovery {job.id} reads it" if job.id else "the dry run of a recovery reads it"
        async with repository.pin_temporarily(request.snapshot_id, reason):
            yield RecoverySource(repository.address_with_profile, protection)


async def _kill_when_set(child: Child[JobProgress], stop: asyncio.Future[str]) -> None:
    await asyncio.wait([stop])
    child.send_signal(signal.SIGKILL)
