"""Raises LatestLosesWrites if a recovery would lose later writes, or if unreadable changes may contain such writes."""

import asyncio
import shlex
from collections.abc import Callable, Sequence
from typing import NoReturn

from quiesce.errors import LatestLosesWrites
from quiesce.limits import GET_IDS
from quiesce.records import RID
from quiesce.records.point_database import PointDatabase
from quiesce.text import format_time
from quiesce.v1.changes_pb2 import Change
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.latest.advice import Adviser, format_repository_option
from quiesce_core.recovery.latest.changes import ArchiveRepository, Gap, LaterChanges
from quiesce_core.recovery.latest.losses import DatabaseLosses, Harm, PartLosses, Suspect
from quiesce_core.recovery.latest.unread import UnreadWrites
from quiesce_core.recovery.vertices import GraphSchema
from quiesce_core.recovery.worksheet import Worksheet, batch_items
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage


class LatestGuard:
    """Checks one recovery. Its methods raise LatestLosesWrites, and do nothing unless the request means `latest`."""

    def __init__(
        self,
        client: DaemonClient,
        point: RecoveryPoint,
        request: RecoverRequest,
        attempt: RecoveryAttempt,
        lineage: Lineage,
        other_repositories: Sequence[ArchiveRepository],
    ) -> None:
        self._client = client
        self._snapshot = point.snapshot
        self._request = request
        self._attempt = attempt
        self._lineage = lineage
        self._repositories = [ArchiveRepository(request.repository, lambda: point.repository), *other_repositories]
        self._gaps: list[Gap] = []
        # Another cluster keeps its own writes. A run that has begun to write must be able to finish.
        self._applies = request.protects_later_writes and lineage.includes(point.snapshot) and not attempt.start_index

    async def check_database(self, source: PointDatabase, existing: Database | None) -> None:
        """Refuse to recover a whole database that was written after the snapshot."""
        if not self._applies:
            return
        losses = DatabaseLosses(source.definition)
        unread = await self._read_changes(source, losses.visit)
        if losses.has_writes:
            suspect = losses.suspects.chosen
            is_known = self._reaches_present or (suspect is not None and suspect.harm is Harm.DROPPED)
            await self._refuse("records were inserted or updated after it", suspect if is_known else None)
        if unread.cause:
            live = None if existing is None else LiveDatabase(self._client, CompiledSchema(existing), statement_id=0)
            if await unread.may_affect_database(live):
                await self._refuse(_describe_unread(unread))

    async def check_part(self, source: PointDatabase, live: LiveDatabase, sheet: Worksheet, graph: GraphSchema) -> None:
        """Refuse a partial recovery if a selected record was written, and is deleted or would be overwritten."""
        if not self._applies:
            return
        losses = PartLosses(source, self._request)
        for rid in sheet.read_task_ids():
            losses.tasks.add(rid.cluster, [rid.position])
        unread = await self._read_changes(source, losses.visit, with_bodies=bool(self._request.selection.where))

        suspect = losses.suspects.chosen
        if self._gaps:
            # Records may also have been deleted by changes that were not read.
            for ids in batch_items(losses.list_remaining(), max_count=GET_IDS):
                self._report_progress()
                if missing := await live.find_missing(ids):
                    await self._refuse(_describe_record(min(missing), "is now deleted"))
        for rid in losses.deleted:
            await self._refuse(_describe_record(rid, "is now deleted"), suspect)
        for ids in batch_items(losses.list_overwritable(has_unread=bool(unread.cause)), max_count=GET_IDS):
            self._report_progress()
            async for records in live.read_records(ids):
                for rid, current in records.items():
                    task = sheet.find_task(rid)
                    if task is not None and task.selected and graph.list_differences(current, task.record):
                        detail = _describe_record(rid, "would be overwritten")
                        await self._refuse(detail, suspect if self._reaches_present else None)
        if unread.cause and await unread.may_affect_part(live, losses.list_class_clusters(live.schema), losses.tasks):
            await self._refuse(_describe_unread(unread))

    @property
    def _reaches_present(self) -> bool:
        return all(gap.until is not None for gap in self._gaps)

    def _report_progress(self) -> None:
        self._attempt.report_progress("changes")

    async def _read_changes(
        self, source: PointDatabase, visit_change: Callable[[Change], None], *, with_bodies: bool = False
    ) -> UnreadWrites:
        unread = UnreadWrites(source, self._snapshot.log_position.index, self._report_progress)

        def visit(item: Change | Gap) -> None:
            self._report_progress()
            if isinstance(item, Gap):
                self._gaps.append(item)
                if item.cause:
                    unread.add_gap(item.cause)
            else:
                visit_change(item)
                unread.visit(item)

        changes = LaterChanges(self._snapshot, self._repositories, visit, with_bodies=with_bodies)
        await changes.read(self._client, self._lineage)
        return unread

    async def _refuse(self, detail: str, suspect: Suspect | None = None) -> NoReturn:
        snapshot = self._snapshot
        adviser = Adviser(snapshot, self._lineage, self._repositories, self._request.source_cluster)
        raise LatestLosesWrites(
            snapshot_id=snapshot.snapshot_id,
            time=format_time(snapshot.log_position.time_ms),
            database=self._request.database,
            detail=detail,
            snapshot=shlex.join([snapshot.snapshot_id, *format_repository_option(self._repositories[0])]),
            **await asyncio.to_thread(adviser.suggest, suspect, self._gaps),
        )


def _describe_record(rid: RID, fate: str) -> str:
    return f"record {rid} was inserted or updated after it, and {fate}"


def _describe_unread(unread: UnreadWrites) -> str:
    return f"the selected data has changed, and some changes after it cannot be checked, because {unread.cause}"
