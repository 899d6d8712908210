"""Raises LatestLosesWrites, with the commands that recover either the later writes or the snapshot alone."""

import shlex
from collections.abc import Callable

from quiesce.errors import DamagedObject, LatestLosesWrites
from quiesce.limits import GET_IDS
from quiesce.records import RID
from quiesce.records.changes import format_statement_id
from quiesce.records.point_database import PointDatabase
from quiesce.text import format_time
from quiesce.v1.changes_pb2 import Change
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.recovery_job_pb2 import ON_CONFLICT_OVERWRITE, ON_CONFLICT_SKIP, RecoverRequest
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.latest.changes import ArchiveRepository, LaterChanges
from quiesce_core.recovery.latest.losses import DatabaseLosses, Harm, PartLosses, Suspect
from quiesce_core.recovery.vertices import GraphSchema
from quiesce_core.recovery.worksheet import Worksheet, batch_items
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage

_CONFLICT_WORDS = {ON_CONFLICT_SKIP: "skip", ON_CONFLICT_OVERWRITE: "overwrite"}
# gRPC truncates longer fields of an error, and a truncated command might select other records.
_MAX_OPTIONS_BYTES = 450


class LatestGuard:
    """Checks one recovery. Its methods raise LatestLosesWrites, and do nothing unless the request means `latest`."""

    def __init__(
        self,
        client: DaemonClient,
        point: RecoveryPoint,
        request: RecoverRequest,
        attempt: RecoveryAttempt,
        lineage: Lineage,
        continuous: ArchiveRepository | None,
    ) -> None:
        self._snapshot = point.snapshot
        self._request = request
        self._attempt = attempt
        self._changes = LaterChanges(client, point, lineage, continuous)
        self._continuous = continuous
        # Another cluster keeps its own writes. A run that has begun to write must be able to finish.
        self._applies = request.protects_later_writes and lineage.includes(point.snapshot) and not attempt.start_index

    async def check_database(self, definition: Database) -> None:
        """Refuse to recover a whole database that was written after the snapshot."""
        if not self._applies:
            return
        losses = DatabaseLosses(definition)
        await self._read_changes(losses.visit)
        if losses.has_writes:
            suspect = losses.suspects.chosen
            is_known = self._changes.reaches_present or (suspect is not None and suspect.harm is Harm.DROPPED)
            raise self._build_error("records were inserted or updated after it", suspect if is_known else None)
        self._refuse_unread()

    async def check_part(self, source: PointDatabase, live: LiveDatabase, sheet: Worksheet, graph: GraphSchema) -> None:
        """Refuse a partial recovery if a selected record was written, and is deleted or would be overwritten."""
        if not self._applies:
            return
        losses = PartLosses(source, self._request)
        for rid in sheet.read_task_ids():
            losses.tasks.add(rid.cluster, [rid.position])
        await self._read_changes(losses.visit, with_bodies=bool(self._request.selection.where))

        suspect = losses.suspects.chosen
        if not self._changes.is_complete:
            # Records may also have been deleted by changes that were not read.
            for ids in batch_items(losses.list_remaining(), max_count=GET_IDS):
                self._attempt.report_progress("changes")
                if missing := await live.find_missing(ids):
                    raise self._build_error(_describe_record(min(missing), "is now deleted"), None)
        for rid in losses.deleted:
            raise self._build_error(_describe_record(rid, "is now deleted"), suspect)
        for ids in batch_items(losses.list_overwritable(), max_count=GET_IDS):
            self._attempt.report_progress("changes")
            async for records in live.read_records(ids):
                for rid, current in records.items():
                    task = sheet.find_task(rid)
                    if task is not None and task.selected and graph.list_differences(current, task.record):
                        detail = _describe_record(rid, "would be overwritten")
                        raise self._build_error(detail, suspect if self._changes.reaches_present else None)
        self._refuse_unread()

    def _refuse_unread(self) -> None:
        if self._changes.has_unread:
            detail = "some changes after it cannot be checked, because no archive continues from it without a gap"
            raise self._build_error(detail, None)

    async def _read_changes(self, visit: Callable[[Change], None], *, with_bodies: bool = False) -> None:
        def visit_and_report(change: Change) -> None:
            self._attempt.report_progress("changes")
            visit(change)

        try:
            await self._changes.read(visit_and_report, with_bodies=with_bodies)
        except DamagedObject as damage:
            detail = f"the changes after it cannot be checked, because {damage.fields['object']} is damaged"
            raise self._build_error(detail, None) from None

    def _build_error(self, detail: str, suspect: Suspect | None) -> LatestLosesWrites:
        """Suggest the state before `suspect`, or else the last state that the archive has."""
        request = self._request
        snapshot_id = self._snapshot.snapshot_id
        archived_until = self._changes.archived_until
        repository = ["--repository", request.repository] if request.repository else []
        continuous = ["--repository", self._continuous.name] if self._continuous else []
        is_elsewhere = self._continuous is not None and self._continuous.open is not None
        if suspect is not None and self._changes.is_beyond_gap(suspect.position):
            suspect = None
        statement = None if suspect is None else format_statement_id(suspect.statement_id)
        if suspect is None:
            state = "the last archived state"
            # A policy's snapshot may contain only some databases, and then cannot be the base of a point in time.
            base = [snapshot_id] if self._snapshot.complete else []
            later = [*base, "--at", str(archived_until), *repository]
            if is_elsewhere and (self._changes.continued_until or self._changes.has_unread):
                later = ["--at", str(self._changes.continued_until or "end"), *continuous]
        elif not self._changes.can_replay(suspect.position):
            # The error suggests an undo instead.
            state = f"statement {statement} of {format_time(suspect.time_ms)}"
            later = []
        else:
            state = f"the state before statement {statement} of {format_time(suspect.time_ms)}"
            later = ["--before", str(statement)]
            # A newer statement reaches the repository of continuous backup first.
            later += repository if suspect.position <= archived_until else continuous
            if request.source_cluster:
                later += ["--source-cluster", request.source_cluster]
        return LatestLosesWrites(
            snapshot_id=snapshot_id,
            time=format_time(self._snapshot.log_position.time_ms),
            database=request.database,
            detail=detail,
            statement=statement,
            state=state,
            later=shlex.join(later),
            snapshot=shlex.join([snapshot_id, *repository]),
            options=_format_options(request),
        )


def _describe_record(rid: RID, fate: str) -> str:
    return f"record {rid} was inserted or updated after it, and {fate}"


def _format_options(request: RecoverRequest) -> str:
    """Return the options of `quiesce recover` that follow `--database`, each preceded by a space."""
    selection = request.selection
    words: list[str] = []
    for name in selection.classes:
        words += ["--class", name]
    if selection.where:
        words += ["--where", selection.where]
    for rid in map(RID.from_proto, selection.records):
        words += ["--record", str(rid)]
    if selection.with_links:
        words += ["--with-links", str(selection.with_links)]
    if request.on_conflict in _CONFLICT_WORDS:
        words += ["--on-conflict", _CONFLICT_WORDS[request.on_conflict]]
    if request.allow_steps:
        words.append("--allow-steps")
    if request.replace:
        words.append("--replace")
    text = "".join(f" {shlex.quote(word)}" for word in words)
    return text if len(text.encode()) <= _MAX_OPTIONS_BYTES else " YOUR_OTHER_OPTIONS"
