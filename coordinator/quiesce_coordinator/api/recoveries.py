"""The gRPC service `Recoveries`, which brings data from a backup into the running cluster, or undoes statements.

The server checks the rights that a request needs before its handler runs. See `Caller`.
"""

# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

import asyncio
import contextlib
import copy
import time
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import InvalidRequest
from quiesce.limits import REQUEST_TEXT, UNDO_STATEMENTS, UPLOAD_S
from quiesce.records.changes import ChangePosition, format_statement_id, format_undone_statements
from quiesce.text import clock_ms
from quiesce.v1 import recoveries_pb2, recoveries_pb2_grpc
from quiesce.v1.access_pb2 import RIGHT_READ, RIGHT_SECURITY, RIGHT_WRITE
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_CALLS, AuditEntry
from quiesce.v1.jobs_pb2 import Job, JobProgress
from quiesce.v1.recoveries_pb2 import AbandonUndoRequest, AbandonUndoResponse, UploadRequest, UploadResponse
from quiesce.v1.recovery_job_pb2 import ON_CONFLICT_UNSPECIFIED, OnConflict, RecoverRequest, UndoSelection
from quiesce_coordinator.api.job_streams import ProgressMessages
from quiesce_coordinator.api.jobs import get_caller_name, redact_job, stream_job
from quiesce_coordinator.api.streams import FileCall
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_coordinator.jobs.progress import ProgressEstimator, count_recovered_records, get_current_step
from quiesce_coordinator.jobs.recovery.recovery_handler import RecoveryHandler, build_recovery_job
from quiesce_coordinator.jobs.recovery.unfinished import abandon_undo
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_core.recovery.hidden import get_target_database, is_whole_database
from quiesce_core.recovery.periods import check_period, check_undo_scope
from quiesce_core.schema.changes import check_database_name
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import has_right, require_right
from quiesce_core.server.calls import Context
from quiesce_core.server.daemon_client import DaemonClient

RECOVERIES_SERVICE = recoveries_pb2.DESCRIPTOR.services_by_name["Recoveries"].full_name
_FIELDS_NOT_ALLOWED_IN_UNDO = frozenset(
    ("snapshot_id", "target_database", "replace", "selection", "source_cluster", "policy", "upload_id", "at")
)


class RecoveriesService(recoveries_pb2_grpc.RecoveriesServicer):
    """Implements `Recoveries` of recoveries.proto."""

    def __init__(self, client: DaemonClient, jobs: JobManager, handler: RecoveryHandler) -> None:
        self._client = client
        self._jobs = jobs
        self._handler = handler
        self._processes = handler.processes

    async def Run(self, request: RecoverRequest, context: Context) -> AsyncIterator[JobProgress]:
        """Start a recovery or a dry run, and stream its progress until it finishes."""
        _validate_request(request)
        job = build_recovery_job(request, get_caller_name())
        # The copy of a whole database is as closed as the original, so operators may recover it.
        job.recovery.closes_security = not is_whole_database(request) and not has_right(RIGHT_SECURITY)
        if request.dry_run:
            events = self._stream_dry_run(job)
        else:
            job_id = await self._jobs.start(job)
            events = stream_job(self._jobs, job_id)
        async with contextlib.aclosing(events):
            async for event in events:
                yield event

    async def AbandonUndo(self, request: AbandonUndoRequest, context: Context) -> AbandonUndoResponse:
        """Give up an undo that has stopped halfway."""
        check_database_name(request.database)
        return await abandon_undo(self._client, request.database, dry_run=request.dry_run)

    async def Upload(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]
        """Receive a snapshot file, and keep the call open until a job claims the file. An unclaimed file is deleted."""
        require_right(RIGHT_WRITE)
        self._jobs.check_is_leader()
        call = FileCall(context, self._processes.stall_s)
        header: UploadRequest.Header = await call.read_header()
        if header.ByteSize() > REQUEST_TEXT:
            raise InvalidRequest(detail=f"the file name and passphrase together exceed {REQUEST_TEXT} bytes")

        file_name = header.file_name or "the file"
        with self._processes.uploads.create(get_caller_name(), file_name, header.passphrase) as upload:
            await call.receive_file(upload.directory, Path(upload.source.file), UploadResponse)
            await call.send(UploadResponse(upload_id=upload.id))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(UPLOAD_S):
                    await upload.taken_by_job.wait()

    async def _stream_dry_run(self, first_state: Job) -> AsyncGenerator[JobProgress]:
        """Perform a dry run in a child process, and yield its progress and the changes that it would make.

        A dry run is not stored as a job, so this method builds the job states itself. The child process blocks while
        the caller is not reading.
        """
        self._jobs.check_is_leader()
        messages = ProgressMessages()
        estimator = ProgressEstimator()
        async with self._handler.admit_dry_run(first_state):
            events = self._processes.run(first_state, document=None, stop=asyncio.Future())
            async with contextlib.aclosing(events):
                async for event in events:
                    if event.HasField("changes"):
                        # The changes contain record values, so they require the `read` right.
                        if has_right(RIGHT_READ):
                            yield event
                        continue

                    # The child reports only a few fields, so merge them into the initial state.
                    job = copy.deepcopy(first_state)
                    job.MergeFrom(event.job)
                    job.ended_ms = 0 if is_unfinished(job) else clock_ms()
                    job = redact_job(job)

                    now_s = time.monotonic()
                    if counters := count_recovered_records(job):
                        job.progress.MergeFrom(estimator.estimate(get_current_step(job), counters, now_s))
                    if message := messages.build_message(job, now_s):
                        yield message
                    if job.HasField("error"):
                        raise build_job_error(job)


def build_audit_entry(job: Job) -> AuditEntry:
    """Return the audit log entry for a finished recovery job.

    The call that started the job is audited too, but it can be disconnected before the job's result is known.
    """
    recovery = job.recovery
    request = recovery.request
    statement_id = recovery.report.statement_id
    subject = {
        "job_id": job.id,
        "snapshot_id": request.snapshot_id,
        "position": str(ChangePosition.from_message(request.point.position)) if request.HasField("point") else "",
        "undo": format_undone_statements(request.undo.resolved),
        "statement": format_statement_id(statement_id) if statement_id else "",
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
    """Raise InvalidRequest if a recovery request has missing, conflicting or unknown fields.

    The recovery engines later validate the request against the snapshot and the cluster.
    """
    if request.HasField("undo"):
        _validate_undo(request)
    elif not request.database:
        raise InvalidRequest(detail="the database name is missing")
    else:
        check_database_name(get_target_database(request))

    if SYSTEM in (request.database, request.target_database):
        raise InvalidRequest(detail=f"database `{SYSTEM}` is reserved for the coordinators and cannot be recovered")
    if request.upload_id and (request.repository or request.policy or request.source_cluster or request.HasField("at")):
        raise InvalidRequest(
            detail="a snapshot file contains a single snapshot, so it cannot be combined with a repository, "
            "a policy, a source cluster or a recovery target"
        )
    if request.on_conflict not in OnConflict.values():
        raise InvalidRequest(detail=f"unknown `on_conflict` value {request.on_conflict}")
    if request.HasField("selection") and request.replace:
        raise InvalidRequest(
            detail="`replace=` applies only to a whole database. To recover part of a database, use `on_conflict=`"
        )
    if is_whole_database(request) and request.on_conflict != ON_CONFLICT_UNSPECIFIED:
        raise InvalidRequest(
            detail="`on_conflict=` applies only to part of a database. To recover a whole database, use `replace=`"
        )

    # Ignoring a field from a newer client could recover the wrong data, for example from a different point in time.
    size = request.ByteSize()
    request.DiscardUnknownFields()
    if request.ByteSize() != size:
        raise InvalidRequest(detail="it contains an unknown field, because the client is newer than this coordinator")


def _validate_undo(request: RecoverRequest) -> None:
    """Check that an undo selects its statements by id, by a period, or with `finish`. Raises InvalidRequest."""
    undo = request.undo
    has_one_selector = bool(undo.statement_ids) != bool(undo.since_ms or undo.since_name)
    has_end = undo.until_ms or undo.until_name
    if undo.finish:
        if undo != UndoSelection(finish=True) or not request.database:
            raise InvalidRequest(detail="`finish=True` requires `database=`, and cannot be combined with a selection")
    elif not has_one_selector or (undo.statement_ids and (has_end or undo.HasField("period"))):
        raise InvalidRequest(detail="an undo needs either statement ids, or `since=` with an optional `until=`")
    check_undo_scope(request)
    check_period(undo)
    if (count := len(undo.statement_ids)) > UNDO_STATEMENTS:
        raise InvalidRequest(
            detail=f"cannot undo {count:,} statements in one request; the limit is {UNDO_STATEMENTS:,}"
        )

    # `resolved` lists the statements that the coordinator finds for the undo, so discard any value from the client.
    undo.ClearField("resolved")
    for field, _ in request.ListFields():
        if field.name in _FIELDS_NOT_ALLOWED_IN_UNDO:
            raise InvalidRequest(detail=f"`{field.name}` cannot be used with an undo")
