"""The child process of a recovery. It runs one attempt, or one dry run.

The process sends `JobProgress` messages to the coordinator, and the last message contains the report or the error. To
cancel the process, the coordinator sends SIGKILL.
"""

import asyncio
from functools import partial
from itertools import chain
from pathlib import Path

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.durations import FAST_POLL_S
from quiesce.errors import (
    InvalidDocument,
    JobTakenOver,
    QuiesceError,
    RecoveryCancelled,
    RecoveryTooLarge,
    UnknownSnapshot,
)
from quiesce.limits import DEFAULT_WAIT_S, RECOVERY_MEMORY_BYTES
from quiesce.records import RID
from quiesce.records.changes import ChangePosition
from quiesce.text import format_size
from quiesce.v1.jobs_pb2 import JOB_KIND_RECOVERY, JOB_STATE_SUCCEEDED, Job, JobProgress, StepProgress
from quiesce.v1.node_pb2 import RepositoryWait
from quiesce.v1.records_pb2 import RECORD_KIND_BLOB
from quiesce.v1.recovery_job_pb2 import PartChanges, RecoverRequest, Recovery, RecoveryProgress, RecoveryReport
from quiesce_coordinator.cluster_state.job_store import JOB_CLASSES
from quiesce_coordinator.jobs.recovery.model import RecoverySource, RecoveryTask
from quiesce_coordinator.jobs.results import build_failure
from quiesce_core.base.paths import resolve_shared_repository
from quiesce_core.base.waiting import poll_until
from quiesce_core.daemon.child_memory import cap_at_own_limit
from quiesce_core.daemon.child_protocol import Parent
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.database import recover_database
from quiesce_core.recovery.latest.changes import ArchiveRepository
from quiesce_core.recovery.part import recover_part
from quiesce_core.recovery.undo import undo_statement
from quiesce_core.recovery.undo_selection import get_database_id
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.snapshots.names import find_snapshot_id
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.snapshots.snapshot_file import open_snapshot_file
from quiesce_core.repository.storage.link import report_bucket_waits
from quiesce_core.schema.bodies import validate_and_read_class
from quiesce_core.schema.grants import build_suspension_error
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST
from quiesce_core.snapshot.origin import build_origin


class _SupervisedAttempt(RecoveryAttempt):
    """An attempt that reports to the coordinator, and reads the stored job to check that it was not superseded."""

    def __init__(self, job: Job, task: RecoveryTask, client: DaemonClient, parent: Parent[JobProgress]) -> None:
        recovery = job.recovery
        super().__init__(job.id, job.attempts, recovery.version_floor, recovery.start_index, recovery.closes_security)
        self._document = task.document
        self._client = client
        self._parent = parent
        self._reported = RecoveryProgress()

    def report_progress(self, step: str, done: int = 0, total: int = 0) -> None:
        if self._parent.is_progress_due() or step != self._reported.step:
            self._reported = RecoveryProgress(step=step, done=done, total=total)
            self._parent.report(JobProgress(job=Job(recovery=Recovery(progress=self._reported))))

    def report_repository_wait(self, wait: RepositoryWait) -> None:
        """Resend the last progress, along with the repository request that delays it. Safe to call from any thread."""
        job = Job(recovery=Recovery(progress=self._reported), progress=StepProgress(repository_wait=wait))
        self._parent.report(JobProgress(job=job))

    def report_changes(self, changes: PartChanges) -> None:
        self._parent.report(JobProgress(changes=changes))

    async def save_start(self, version_floor: int, start_index: int) -> None:
        self._parent.report(
            JobProgress(job=Job(recovery=Recovery(version_floor=version_floor, start_index=start_index)))
        )

        # Only the coordinator writes the job, so wait until it has stored the values. The wait is bounded by the
        # coordinator's stall timeout, and a takeover aborts it.
        async def is_stored() -> bool:
            return (await self._read_own_job()).version_floor == version_floor

        await poll_until(is_stored, FAST_POLL_S)
        await super().save_start(version_floor, start_index)

    async def check_ownership(self) -> None:
        await self._read_own_job()
        self._parent.report(JobProgress(job=Job(recovery=Recovery(writing=True))))

    async def _read_own_job(self) -> Recovery:
        """Read the stored job. Raises JobTakenOver or RecoveryCancelled if this attempt must stop."""
        if self._document is None:
            raise AssertionError("a dry run must not change anything")
        rid = RID(*self._document)
        record = (await self._client.database(SYSTEM).get([rid])).get(rid)
        job = None if record is None else JOB_CLASSES[JOB_KIND_RECOVERY].decode(record.document())
        if job is None or not is_unfinished(job) or job.attempts != self.number:
            raise JobTakenOver(job_id=self.job_id)
        if job.cancelling:
            raise RecoveryCancelled(job_id=self.job_id)
        return job.recovery


def _open_repository(source: RecoverySource) -> Repository:
    return open_repository(resolve_shared_repository(source.repository), expected=source.protection)


def _list_other_repositories(task: RecoveryTask) -> list[ArchiveRepository]:
    return [
        ArchiveRepository(source.name, partial(_open_repository, source), source.name == task.continuous_name)
        for source in task.other_sources
    ]


def _open_point(source: RecoverySource, request: RecoverRequest, attempt: RecoveryAttempt) -> RecoveryPoint:
    """Open the recovery point to read from, which is either in an uploaded snapshot file or in a repository."""
    if source.file:
        point = open_snapshot_file(Path(source.file), source.passphrase, name=source.name)
        is_named = request.snapshot_id not in ("", LATEST)
        if is_named and find_snapshot_id(point.repository, request.snapshot_id) != point.manifest.snapshot_id:
            raise UnknownSnapshot(snapshot_id=request.snapshot_id, repository=source.name)
        _validate_documents(point, request.database, attempt)
    else:
        repository = _open_repository(source)
        point = RecoveryPoint(
            repository,
            repository.read_manifest(request.snapshot_id),
            until=ChangePosition.from_message(request.point.position) if request.HasField("point") else None,
            on_progress=lambda: attempt.report_progress("changes"),
        )
    return point


def _validate_documents(point: RecoveryPoint, name: str, attempt: RecoveryAttempt) -> None:
    """Raise DamagedObject if the database `name` contains a document that a node would have rejected.

    An uploaded file is untrusted input, because anyone can craft a file with valid checksums.
    """
    database = point.open_database(name)
    for record in chain.from_iterable(database.read_pages(database.list_pages())):
        attempt.report_progress("open")
        try:
            if record.kind != RECORD_KIND_BLOB:
                validate_and_read_class(record.body, name)
        except InvalidDocument as error:
            rid = RID(record.cluster, record.position)
            raise point.repository.build_damage_error(f"{rid} of database {name}", error.fields["detail"]) from None


async def _authorize_source(client: DaemonClient, point: RecoveryPoint, job: Job) -> int:
    """Return the id of the database to recover, or 0 if it has none in this cluster.

    Raises:
        NotAllowed: the requester's grant is for another database with that name.
    """
    request = job.recovery.request
    if request.HasField("undo"):
        # The search for the statements has considered only the requester's databases.
        return get_database_id(request.undo.resolved)
    source = next((database for database in point.manifest.databases if database.name == request.database), None)
    if source is None:
        return 0  # the engine reports this
    lineage = Lineage.from_member_list((await client.admin.members()).proto)
    source_id = source.id if lineage.includes(point.manifest) else 0
    # An uploaded file needs no grant, because the uploader can already read it.
    if job.recovery.HasField("grant") and not request.upload_id and source_id not in job.recovery.grant.database_ids:
        raise build_suspension_error(job.user, request.database)
    return source_id


async def _run_engine(task: RecoveryTask, job: Job, parent: Parent[JobProgress]) -> RecoveryReport:
    """Open the recovery point, and run the engine for an undo, a partial recovery or a whole database."""
    request = job.recovery.request
    async with DaemonClient(task.cluster, name="recovery", timeout=DEFAULT_WAIT_S) as client:
        attempt = _SupervisedAttempt(job, task, client, parent)
        attempt.report_progress("open")
        with report_bucket_waits(task.source.repository, attempt.report_repository_wait):
            point = await asyncio.to_thread(_open_point, task.source, request, attempt)
            # For an uploaded file, the coordinator could not resolve the snapshot id, because it never opens the file.
            request.snapshot_id = point.manifest.snapshot_id
            source_id = await _authorize_source(client, point, job)
            origin = build_origin(
                task.source.name, point.snapshot, request.point if request.HasField("point") else None
            )
            job.recovery.origin.CopyFrom(origin)
            if not request.dry_run:
                parent.report(JobProgress(job=Job(recovery=Recovery(source_database_id=source_id, origin=origin))))
            if request.HasField("undo"):
                return await undo_statement(client, point, request, attempt)
            recover = recover_part if request.HasField("selection") else recover_database
            return await recover(client, point, request, attempt, _list_other_repositories(task))


async def run_recovery(task: RecoveryTask, parent: Parent[JobProgress]) -> None:
    """Run the recovery and report its result. This is the entry point of the child process."""
    job = Job.FromString(task.job)
    try:
        report = await _run_engine(task, job, parent)
        result = Job(state=JOB_STATE_SUCCEEDED, recovery=Recovery(report=report, origin=job.recovery.origin))
    except MemoryError:
        error = RecoveryTooLarge(limit=f"{format_size(cap_at_own_limit(RECOVERY_MEMORY_BYTES))} of memory")
        result = build_failure(error)
    except QuiesceError as error:
        # With a WHERE condition, any error may quote the condition or a record value that it was evaluated on.
        result = build_failure(error, shows_records=bool(job.recovery.request.selection.where))
    result.recovery.request.snapshot_id = job.recovery.request.snapshot_id
    parent.report(JobProgress(job=result))
