"""Finds, finishes and abandons undos that have stopped halfway. See `quiesce_core.recovery.marker`."""

import contextlib
from collections.abc import Sequence

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import DefinitionOutdated, NoUnfinishedUndo, UndoRunning, UnknownDatabase
from quiesce.internal.v1.database_recovery_pb2 import ReplaceDefinitionRequest
from quiesce.limits import RECOVERY_WRITE_ATTEMPTS
from quiesce.records.schema import Schema
from quiesce.records.undo_marker import list_closed_classes
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.jobs_pb2 import JOB_KIND_RECOVERY, Job
from quiesce.v1.recoveries_pb2 import AbandonUndoResponse
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_core.recovery.marker import LISTED_ITEMS, remove_counters
from quiesce_core.server.daemon_client import DaemonClient


async def clear_markers_of_running_undos(client: DaemonClient, databases: Sequence[Database]) -> None:
    """Edit definitions that were just read, so that only those with a stopped undo keep `unfinished_undo`."""
    marked = [database for database in databases if database.HasField("unfinished_undo")]
    running_ids = {job.id for job in await _list_running_jobs(client)} if marked else set()
    for database in marked:
        job_id = database.unfinished_undo.job_id
        is_stopped = False
        if job_id not in running_ids:
            # The job may have succeeded between the two reads.
            with contextlib.suppress(UnknownDatabase):
                is_stopped = (await client.raw.get_definition(database.name)).unfinished_undo.job_id == job_id
        if not is_stopped:
            database.ClearField("unfinished_undo")


async def select_unfinished_undo(client: DaemonClient, request: RecoverRequest) -> None:
    """Replace `undo.finish` with the statements and options of the database's unfinished undo.

    Raises:
        UnknownDatabase, NoUnfinishedUndo: there is nothing to finish.
    """
    definition = await _read_marked_definition(client, request.database)
    earlier = RecoverRequest.FromString(definition.unfinished_undo.request)
    request.undo.CopyFrom(earlier.undo)
    request.repository = request.repository or earlier.repository
    request.on_conflict = request.on_conflict or earlier.on_conflict
    request.allow_steps |= earlier.allow_steps
    request.force |= earlier.force


async def abandon_undo(client: DaemonClient, name: str, *, dry_run: bool) -> AbandonUndoResponse:
    """Remove the marker of a stopped undo, which reopens its classes, and describe the state that remains.

    Raises:
        UnknownDatabase, NoUnfinishedUndo, UndoRunning, DefinitionOutdated: nothing was changed.
    """
    for _ in range(RECOVERY_WRITE_ATTEMPTS - 1):
        with contextlib.suppress(DefinitionOutdated):
            return await _abandon_once(client, name, dry_run=dry_run)
    return await _abandon_once(client, name, dry_run=dry_run)


async def _abandon_once(client: DaemonClient, name: str, *, dry_run: bool) -> AbandonUndoResponse:
    definition = await _read_marked_definition(client, name)
    # A job that starts after this check replaces the marker before it writes, so only one of the two steps succeeds.
    for job in await _list_running_jobs(client):
        if job.recovery.request.HasField("undo") and job.recovery.request.database == name:
            raise UndoRunning(job_id=job.id, database=name)
    if not dry_run:
        step = ReplaceDefinitionRequest(database=name, expected_definition=remove_counters(definition))
        await client.admin.replace_definition(step)

    marker = definition.unfinished_undo
    # The marker counts an index as restored once its build has started.
    failed_builds = [f"restore index {index.name}" for index in definition.indexes if index.build.failure]
    failed_builds = [change for change in failed_builds if change not in marker.remaining_changes]
    closed_classes = list_closed_classes(Schema(definition))
    return AbandonUndoResponse(
        job_id=marker.job_id,
        reopened_classes=closed_classes[:LISTED_ITEMS],
        reopened_class_count=len(closed_classes),
        remaining_changes=[*failed_builds, *marker.remaining_changes][:LISTED_ITEMS],
        remaining_change_count=len(failed_builds) + marker.remaining_change_count,
    )


async def _read_marked_definition(client: DaemonClient, name: str) -> Database:
    definition = await client.raw.get_definition(name)
    if not definition.HasField("unfinished_undo"):
        raise NoUnfinishedUndo(database=name)
    return definition


async def _list_running_jobs(client: DaemonClient) -> list[Job]:
    entries = await JobStore(client, JOB_KIND_RECOVERY).list_newest_first()
    return [entry.value for entry in entries if is_unfinished(entry.value)]
