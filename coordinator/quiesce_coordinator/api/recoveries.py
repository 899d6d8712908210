"""The gRPC service `quiesce.v1.Recoveries`. The guard has checked the rights for a request: see `Caller`."""

# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

from __future__ import annotations

import asyncio
import contextlib
import copy
import time
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path

from quiesce.errors import InvalidRequest
from quiesce.limits import REQUEST_TEXT, UNDO_STATEMENTS, UPLOAD_S
from quiesce.records.changes import ChangePosition, format_statement_id, format_statement_ids
from quiesce.text import clock_ms
from quiesce.v1 import recoveries_pb2, recoveries_pb2_grpc
from quiesce.v1.access_pb2 import RIGHT_WRITE
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_CALLS, AuditEntry
from quiesce.v1.jobs_pb2 import Job, JobProgress
from quiesce.v1.recoveries_pb2 import UploadRequest, UploadResponse
from quiesce.v1.recovery_job_pb2 import ON_CONFLICT_UNSPECIFIED, OnConflict, RecoverRequest
from quiesce_coordinator.api.job_streams import ProgressMessages
from quiesce_coordinator.api.jobs import may_read_records, redact_job, stream_job
from quiesce_coordinator.api.streams import FileCall
from quiesce_coordinator.cluster_state.job_store import is_running
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_coordinator.jobs.progress import ProgressEstimator, count_recovered_records, get_current_step
from quiesce_coordinator.jobs.recovery.recovery_handler import RecoveryHandler, build_recovery_job
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_core.recovery.hidden import get_target_database, is_whole_database
from quiesce_core.schema.changes import check_database_name
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER, require_right
from quiesce_core.server.calls import Context

RECOVERIES_SERVICE = recoveries_pb2.DESCRIPTOR.services_by_name["Recoveries"].full_name


class RecoveriesService(recoveries_pb2_grpc.RecoveriesServicer):
    """Implements `Recoveries` of recoveries.proto."""

    def __init__(self, jobs: JobManager, handler: RecoveryHandler) -> None:
        self._jobs = jobs
        self._handler = handler
        self._processes = handler.processes

    async def Run(self, request: RecoverRequest, context: Context) -> AsyncIterator[JobProgress]:
        """Start a recovery and follow it to its end, or make a dry run."""
        _validate_request(request)
        job = build_recovery_job(request, _get_user_name())
        events = self._run_dry(job) if request.dry_run else stream_job(self._jobs, await self._jobs.start(job))
        async with contextlib.aclosing(events):
            async for event in events:
                yield event

    async def Upload(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]
        """Receive a snapshot file, and keep it until a job takes it or the call ends."""
        require_right(RIGHT_WRITE)
        self._jobs.check_is_leader()
        call = FileCall(context, self._processes.stall_s)
        header: UploadRequest.Header = await call.read_header()
        if header.ByteSize() > REQUEST_TEXT:
            raise InvalidRequest(detail=f"the name and the passphrase of the file have more than {REQUEST_TEXT} bytes")
        with self._processes.uploads.create(
            _get_user_name(), header.file_name or "the file", header.passphrase
        ) as upload:
            await call.receive_file(upload.directory, Path(upload.source.file), UploadResponse)
            await call.send(UploadResponse(upload_id=upload.id))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(UPLOAD_S):
                    await upload.taken_by_job.wait()

    async def _run_dry(self, first_state: Job) -> AsyncGenerator[JobProgress, None]:
        """Yield the events of a dry run. Its process waits while the caller does not read."""
        self._jobs.check_is_leader()
        messages = ProgressMessages()
        estimator = ProgressEstimator()
        async with self._handler.admit_dry_run(first_state):
            events = self._processes.run(first_state, None, asyncio.Future())
            async with contextlib.aclosing(events):
                async for event in events:
                    if event.HasField("changes"):
                        if may_read_records():
                            yield event
                        continue
                    job = copy.deepcopy(first_state)
                    job.MergeFrom(event.job)
                    job.ended_ms = 0 if is_running(job) else clock_ms()
                    job = redact_job(job)
                    now_s = time.monotonic()
                    if counters := count_recovered_records(job):
                        job.progress.MergeFrom(estimator.estimate(get_current_step(job), counters, now_s))
                    if message := messages.build_message(job, now_s):
                        yield message
                    if job.HasField("error"):
                        raise build_job_error(job)


def build_audit_entry(job: Job) -> AuditEntry:
    """Return the entry for the end of a job. Its call has one, too, but may end earlier or die with its coordinator."""
    recovery = job.recovery
    request = job.recovery.request
    subject = {
        "job_id": job.id,
        "snapshot_id": request.snapshot_id,
        "position": str(ChangePosition.from_message(request.point.position)) if request.HasField("point") else "",
        "undo": format_statement_ids(request.undo.resolved.ids),
        "statement": format_statement_id(statement_id) if (statement_id := recovery.report.statement_id) else "",
        "database": request.database,
        "target_database": get_target_database(request),
        "records": str(recovery.report.records or ""),
        "replaced": recovery.report.whole_database.replaced_database,
    }
    return AuditEntry(
        chain=AUDIT_CHAIN_CALLS,
        time_ms=job.ended_ms,
        user=job.user,
        call="Recoveries/Job",
        subject={name: value for name, value in subject.items() if value},
        result=job.error.reason or "OK",
        count=1,
    )


def _validate_request(request: RecoverRequest) -> None:
    """Check the form of a request. The engines check it against the snapshot and the cluster."""
    if request.HasField("undo"):
        _validate_undo(request)
    elif not request.database:
        raise InvalidRequest(detail="the database name is missing")
    else:
        check_database_name(get_target_database(request))
    if SYSTEM in (request.database, request.target_database):
        raise InvalidRequest(detail=f"database `{SYSTEM}` belongs to the coordinators, and cannot be recovered")
    if request.upload_id and (request.repository or request.source_cluster or request.HasField("at")):
        raise InvalidRequest(detail="a file has one snapshot, so it takes no repository, no cluster id and no target")
    if request.on_conflict not in OnConflict.values():
        raise InvalidRequest(detail=f"on_conflict has the unknown value {request.on_conflict}")
    if request.HasField("selection") and request.replace:
        raise InvalidRequest(detail="`replace` is for a whole database. For a part, use `on_conflict`")
    if is_whole_database(request) and request.on_conflict != ON_CONFLICT_UNSPECIFIED:
        raise InvalidRequest(detail="`on_conflict` is for a part of a database. For a whole one, use `replace`")
    # A newer client may mean something else, such as another time, by a field that this version does not know.
    size = request.ByteSize()
    request.DiscardUnknownFields()
    if request.ByteSize() != size:
        raise InvalidRequest(detail="the request has an unknown field: the client is newer than this coordinator")


def _validate_undo(request: RecoverRequest) -> None:
    undo = request.undo
    if bool(undo.statement_ids) == bool(undo.since_ms) or (undo.until_ms and not undo.since_ms):
        raise InvalidRequest(detail="an undo needs either statement ids, or --since and perhaps --until")
    # Without an end, a repeated command would also undo all that the application has written meanwhile.
    if undo.since_ms and not (undo.user or (request.database and undo.until_ms)):
        raise InvalidRequest(detail="--since needs --user. For the statements of all users, add --database and --until")
    if 0 < undo.until_ms < undo.since_ms:
        raise InvalidRequest(detail="--since is later than --until")
    if (count := len(undo.statement_ids)) > UNDO_STATEMENTS:
        raise InvalidRequest(detail=f"the undo has {count:,} statements, and the limit is {UNDO_STATEMENTS:,}")
    undo.ClearField("resolved")
    for field, _ in request.ListFields():
        if field.name in (
            "snapshot_id",
            "target_database",
            "replace",
            "selection",
            "source_cluster",
            "upload_id",
            "at",
        ):
            raise InvalidRequest(detail=f"an undo takes no `{field.name}`")


def _get_user_name() -> str:
    caller = CALLER.get()
    return "" if caller is None else caller.name
