"""Serves the records of snapshots to users who may read them, and have no credentials for the repository.

Each call is complete in itself, and reads a bounded part. So there are no sessions, and any coordinator can answer.
The coordinator runs no SQL, because a query can compute without end.
Readers do not pin, because the role `reader` could then block retention.
"""

# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from operator import attrgetter
from typing import Any, NamedTuple, Protocol, TypeVar, cast

import msgspec
from google.protobuf.message import Message

from quiesce import models, reasons
from quiesce.errors import (
    DamagedObject,
    InvalidRequest,
    NotAllowed,
    QuiesceError,
    ReadTooLarge,
    RepositoryUnusable,
    ServerOverloaded,
    UnknownSnapshot,
)
from quiesce.limits import (
    GET_IDS,
    OPEN_SNAPSHOT_DATABASES,
    READ_RESPONSE_BYTES,
    SERVED_CHANGES_BYTES,
    SNAPSHOT_READ_BYTES,
    SNAPSHOT_READ_S,
    SNAPSHOT_READS,
)
from quiesce.records.changes import ChangePosition
from quiesce.v1 import snapshot_records_pb2 as messages
from quiesce.v1.access_pb2 import RIGHT_MONITOR, RIGHT_RESTORE
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse
from quiesce.v1.snapshot_records_pb2_grpc import SnapshotRecordsServicer
from quiesce_coordinator.repositories.access import Lane, Repositories, RepositoryHandle, require_snapshot_id
from quiesce_coordinator.repositories.statements import StatementSearch
from quiesce_core.repository import Repository
from quiesce_core.repository.maintenance.summary import summarise_for_reader
from quiesce_core.repository.snapshots.pack_reads import Segment
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint, SnapshotDatabase
from quiesce_core.server.access import CALLER, Caller, format_roles_with_right
from quiesce_core.server.admission import get_max_response_bytes, paginate
from quiesce_core.server.calls import Context
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Pool, Principal, interleave_by_owner
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST, Manifest, encode_manifest, reduce_manifest
from quiesce_core.snapshot.pages import PAGE_POSITIONS, SegmentRow

SNAPSHOT_RECORDS_SERVICE = messages.DESCRIPTOR.services_by_name["SnapshotRecords"].full_name
# A call that has waited this long for its turn is refused, and the client repeats it.
QUEUE_S = 5.0
# A database that no call has used for this time is closed.
_IDLE_S = 60.0
# The result of a read that has outlasted its call waits this long for the repetition of the call.
_SLOW_READ_KEPT_S = 10.0
# The tag and the length of an item in a list, and the other fields of an answer.
_ITEM_BYTES = 5
_RESPONSE_BYTES = 16
# A small segment counts as this much, because it may need a request of its own.
_MIN_ROW_BYTES = 8 << 10
# The pages that one call of Get may read. The records of its answer are in memory before their size is known.
GET_PAGES_BYTES = 2 * READ_RESPONSE_BYTES
_get_page = attrgetter("cluster", "page")

Result = TypeVar("Result")
Item = TypeVar("Item", bound=Message)


class _DatabaseRequest(Protocol):
    repository: str
    snapshot_id: str
    database: str

    def SerializeToString(self, *, deterministic: bool) -> bytes: ...


class _DatabaseKey(NamedTuple):
    location: str
    snapshot_id: str
    until: ChangePosition | None
    name: str


@dataclass(slots=True)
class _OpenDatabase:
    point: RecoveryPoint
    database: SnapshotDatabase
    idle_timer: asyncio.TimerHandle | None = None
    last_reader: Principal | None = None


class SnapshotRecordsService(SnapshotRecordsServicer):
    """Implements `SnapshotRecords` of snapshot_records.proto.

    Args:
        repositories: opens the repositories.
        fetch_members: asks the cluster for its members, name and ancestors.
        statements: searches the archive.
        admission: gets a pool for each repository.
    """

    def __init__(
        self,
        repositories: Repositories,
        fetch_members: Callable[[], Awaitable[models.MemberList]],
        statements: StatementSearch,
        admission: AdmissionController,
    ) -> None:
        self._repositories = repositories
        self._fetch_members = fetch_members
        self._statements = statements
        # A service lives no longer than its cluster, so this never changes.
        self._lineage: Lineage | None = None
        self._slots = defaultdict[str, Pool](lambda: admission.create_pool("snapshot_reads", SNAPSHOT_READS))
        # The database that was used last comes last.
        self._open_databases: dict[_DatabaseKey, _OpenDatabase] = {}
        self._openings: dict[_DatabaseKey, asyncio.Future[_OpenDatabase]] = {}
        # The reads that took longer than their calls. A repetition of such a call gets its result.
        self._slow_reads: dict[Hashable, asyncio.Future[Any]] = {}

    async def ListRepositories(
        self, request: messages.ListRepositoryNamesRequest, context: Context
    ) -> messages.ListRepositoryNamesResponse:
        """Return the names of the repositories."""
        return messages.ListRepositoryNamesResponse(names=list(self._repositories.configured))

    async def List(
        self, request: messages.ListReadableSnapshotsRequest, context: Context
    ) -> messages.ListReadableSnapshotsResponse:
        """List the snapshots of this cluster, with the databases that the caller may read."""
        repository = self._repositories.get(request.repository, Lane.READERS)
        lineage = await self._fetch_lineage()
        caller = CALLER.get()

        def list_readable(repository: Repository) -> messages.ListReadableSnapshotsResponse:
            # A snapshot with a damaged manifest cannot be read. `Snapshots.List` reports it.
            manifests = reversed(repository.list_snapshots(lambda _: None))
            snapshots = (
                _describe_snapshot(manifest, caller) for manifest in manifests if is_own_snapshot(lineage, manifest)
            )
            readable = (snapshot for snapshot in snapshots if snapshot.databases)
            page_items, token = paginate(request, readable, lambda snapshot: snapshot.id)
            return messages.ListReadableSnapshotsResponse(snapshots=page_items, next_page_token=token)

        return await self._run_for_caller(repository, lambda: repository.run(list_readable))

    async def Open(
        self, request: messages.OpenSnapshotDatabaseRequest, context: Context
    ) -> messages.OpenSnapshotDatabaseResponse:
        """Find a snapshot, and return the definition of a database."""
        repository = self._repositories.get(request.repository, Lane.READERS)
        lineage = await self._fetch_lineage()
        require_snapshot_id(request.snapshot_id)
        find_point = partial(self._statements.find_point, repository, request, lineage)
        manifest, point = await self._run_for_caller(repository, find_point)
        request.snapshot_id, caller = manifest.snapshot_id, CALLER.get()
        return await self._read(
            request,
            lambda opened: messages.OpenSnapshotDatabaseResponse(
                snapshot=_describe_snapshot(opened.point.manifest, caller),
                point=point,
                database=opened.database.definition,
                manifest=encode_manifest(reduce_manifest(opened.point.manifest, request.database)),
                from_encrypted_repository=opened.point.repository.protection.encrypted,
            ),
            point and ChangePosition.from_message(point.position),
        )

    async def ListPages(
        self, request: messages.ListSnapshotPagesRequest, context: Context
    ) -> messages.ListSnapshotPagesResponse:
        """Return the next pages of a database."""

        def list_pages(opened: _OpenDatabase) -> messages.ListSnapshotPagesResponse:
            pages = opened.database.list_pages()
            remaining = islice(pages, min(request.skip, len(pages)), None)
            summaries = (messages.SnapshotPage(**page._asdict()) for page in remaining)
            return messages.ListSnapshotPagesResponse(pages=_fill_response(request, summaries), total=len(pages))

        return await self._read(request, list_pages, ChangePosition.from_until(request))

    async def ReadPages(
        self, request: messages.ReadSnapshotPagesRequest, context: Context
    ) -> messages.SnapshotRecordList:
        """Return the next records of some pages."""

        def read_pages(opened: _OpenDatabase) -> messages.SnapshotRecordList:
            rows = opened.database.find_rows(map(_get_page, request.pages))
            skip = request.skip
            # A page can have gigabytes, so the segments of earlier answers are not read again.
            while (first_row := next(rows, None)) is not None and skip >= first_row.records:
                skip -= first_row.records
            if first_row is None:
                return messages.SnapshotRecordList()
            records = islice(opened.point.read_records(_take_rows(request, chain([first_row], rows))), skip, None)
            return messages.SnapshotRecordList(records=_fill_response(request, records))

        return await self._read(request, read_pages, ChangePosition.from_until(request))

    async def Get(self, request: messages.GetSnapshotRecordsRequest, context: Context) -> messages.SnapshotRecordList:
        """Return records by their ids."""
        if len(request.ids) > GET_IDS:
            raise InvalidRequest(detail=f"it has {len(request.ids):,} record ids, and the limit is {GET_IDS:,}")

        def get_records(opened: _OpenDatabase) -> messages.SnapshotRecordList:
            ids = dict.fromkeys((rid.cluster, rid.position) for rid in request.ids)
            pages = {(cluster, position // PAGE_POSITIONS) for cluster, position in ids}
            sizes = filter(None, map(opened.database.estimate_page_bytes, pages))
            if len(ids) <= 1 or sum(max(size, _MIN_ROW_BYTES) for size in sizes) <= GET_PAGES_BYTES:
                response = messages.SnapshotRecordList(records=opened.database.get_records(ids))
                if response.ByteSize() <= READ_RESPONSE_BYTES:
                    return response
            raise ReadTooLarge(records=len(ids), limit=READ_RESPONSE_BYTES)

        return await self._read(request, get_records, ChangePosition.from_until(request))

    async def ReadSegments(
        self, request: messages.ReadSnapshotSegmentsRequest, context: Context
    ) -> messages.ReadSnapshotSegmentsResponse:
        """Return the next segments of a database."""

        def read_segments(opened: _OpenDatabase) -> messages.ReadSnapshotSegmentsResponse:
            rows = opened.database.rows
            selected = _take_rows(request, islice(rows, min(request.skip, len(rows)), None))
            segments = map(_segment_to_message, opened.point.read_segments(selected))
            return messages.ReadSnapshotSegmentsResponse(segments=_fill_response(request, segments), total=len(rows))

        return await self._read(request, read_segments)

    async def GetHistory(self, request: GetHistoryRequest, context: Context) -> GetHistoryResponse:
        """Return the newest statements of a database, or the newest versions of a record."""
        repository = self._repositories.get(request.repository, Lane.READERS)
        history = await self._run_for_caller(repository, lambda: self._statements.read_history(repository, request))
        entries = history.versions or history.statements
        while len(entries) > 1 and history.ByteSize() > get_max_response_bytes(request):
            del entries[len(entries) * 3 // 4 :]
            history.more = True
        return history

    async def _read(
        self, request: _DatabaseRequest, read: Callable[[_OpenDatabase], Result], until: ChangePosition | None = None
    ) -> Result:
        """Check the caller's right to the snapshot, and call `read` in a thread.

        The guard of the server has checked the right to the database, by its name.

        Raises:
            SnapshotDeleted: the snapshot does not exist after the read.
        """
        repository = self._repositories.get(request.repository, Lane.READERS)
        snapshot_id = require_snapshot_id(request.snapshot_id)
        if snapshot_id == LATEST:
            raise InvalidRequest(detail="`latest` can change between two calls; use the snapshot id that Open returns")
        if not request.database:
            raise InvalidRequest(detail="the database name is missing")

        def read_and_check(opened: _OpenDatabase) -> Result:
            result = read(opened)
            # The packs of a deleted snapshot stay for a day, and pages may be in the cache.
            opened.point.check_not_deleted()
            return result

        async def open_and_read() -> Result:
            try:
                opened = await self._open_database(
                    repository, _DatabaseKey(repository.location, snapshot_id, until, request.database)
                )
            except UnknownSnapshot:
                raise reasons.snapshot_deleted(snapshot_id=snapshot_id, repository=repository.location) from None
            return await repository.run_blocking(lambda: read_and_check(opened))

        request_bytes = request.SerializeToString(deterministic=True)
        read_key = (PRINCIPAL.get(), type(request), request_bytes, until)
        return await self._run_for_caller(repository, open_and_read, read_key)

    async def _open_database(self, repository: RepositoryHandle, key: _DatabaseKey) -> _OpenDatabase:
        """Return an open database, if the caller may read its recovery point. Raises NotAllowed."""
        # The points of one snapshot share its page table. But each database has its own changes and its own limit for
        # them, so that the writers of one database cannot block the readers of another.
        points = (other.point for other_key, other in self._open_databases.items() if other_key[:2] == key[:2])
        sibling = next(points, None)
        manifest = sibling.snapshot if sibling else await repository.find_manifest(key.snapshot_id)
        _authorize_snapshot(await self._fetch_lineage(), manifest, key.until)

        def open_in_repository(repository: Repository) -> _OpenDatabase:
            point = RecoveryPoint(
                repository,
                manifest,
                until=key.until,
                is_pinned=False,
                max_change_bytes=SERVED_CHANGES_BYTES,
                only_database=key.name,
                table=sibling.table if sibling else None,
            )
            return _OpenDatabase(point, point.open_database(key.name))

        if (opened := self._open_databases.get(key)) is None:
            # Reading the changes may take longer than a call. Its repetition must not begin again.
            if key not in self._openings:
                opening = repository.run(open_in_repository)
                self._openings[key] = asyncio.ensure_future(opening)
                self._openings[key].add_done_callback(lambda _: self._openings.pop(key))
            opened = await self._openings[key]
        self._close_database(key)
        self._open_databases[key] = opened
        opened.idle_timer = asyncio.get_running_loop().call_later(_IDLE_S, self._close_database, key)
        opened.last_reader = PRINCIPAL.get()
        ranked = interleave_by_owner(reversed(self._open_databases.items()), lambda item: item[1].last_reader)
        for surplus_key, _ in ranked[OPEN_SNAPSHOT_DATABASES:]:
            self._close_database(surplus_key)
        return opened

    def _close_database(self, key: _DatabaseKey) -> None:
        opened = self._open_databases.pop(key, None)
        if opened is not None and opened.idle_timer is not None:
            opened.idle_timer.cancel()

    async def _run_for_caller(
        self, repository: RepositoryHandle, work: Callable[[], Awaitable[Result]], read_key: Hashable = None
    ) -> Result:
        """Run `work` in a slot. Its errors have the repository's address only if the caller may list the addresses."""
        try:
            return await self._run_in_slot(repository, work, read_key)
        except QuiesceError as error:
            if (caller := CALLER.get()) is None or RIGHT_MONITOR in caller.rights:
                raise
            raise _hide_address(error, repository.location, repository.name) from None

    async def _run_in_slot(
        self, repository: RepositoryHandle, work: Callable[[], Awaitable[Result]], read_key: Hashable
    ) -> Result:
        """Wait for one of the repository's slots, and return the result of `work`.

        On a slow link, one segment may take longer than a call. So work with a `read_key` continues after the timeout,
        and the next call with the same key waits for that work instead of starting again.

        Raises:
            ServerOverloaded: no slot became free.
            SnapshotReadTimeout: the work takes too long.
        """
        task = self._slow_reads.pop(read_key, None) or await self._start_in_slot(repository, work)
        if (await asyncio.wait([task], timeout=SNAPSHOT_READ_S))[0]:
            return cast("Result", task.result())
        if read_key is not None:
            self._slow_reads[read_key] = task
            forget = partial(self._forget_slow_read, read_key, task)
            task.add_done_callback(lambda _: asyncio.get_running_loop().call_later(_SLOW_READ_KEPT_S, forget))
        raise reasons.snapshot_read_timeout(repository=repository.location, seconds=SNAPSHOT_READ_S)

    def _forget_slow_read(self, read_key: Hashable, task: asyncio.Future[Any]) -> None:
        if self._slow_reads.get(read_key) is task:
            del self._slow_reads[read_key]

    async def _start_in_slot(
        self, repository: RepositoryHandle, work: Callable[[], Awaitable[Result]]
    ) -> asyncio.Future[Result]:
        try:
            slot = await self._slots[repository.location].wait_and_acquire(PRINCIPAL.get(), QUEUE_S)
        except ServerOverloaded:
            repository.check_not_stalled()
            raise

        def release_slot(ended: asyncio.Future[Result]) -> None:
            slot.release()
            with contextlib.suppress(asyncio.CancelledError):
                # The caller may have gone. Without this, asyncio would log the error.
                ended.exception()

        # A thread cannot be cancelled. It keeps its slot, so that callers who give up cannot use more memory.
        task = asyncio.ensure_future(work())
        task.add_done_callback(release_slot)
        return task

    async def _fetch_lineage(self) -> Lineage:
        if self._lineage is None:
            members = (await self._fetch_members()).proto
            if members.standby:
                # Not cached, because the lineage of a standby advances with each change.
                return Lineage.from_member_list(members)
            self._lineage = Lineage.from_member_list(members)
        return self._lineage


def _hide_address(error: QuiesceError, location: str, name: str) -> QuiesceError:
    """Return an error with the name of a repository in place of its address."""
    if isinstance(error, RepositoryUnusable | DamagedObject):
        # The texts of a file system or an S3 server have parts of the address in any form.
        hidden = {"address": name, "detail": "only users with the right `monitor` see the cause"}
        error = error.kind(**error.fields | hidden)
    # A store may spell its address in another way than the configuration.
    return error.replace_in_fields(location, name).replace_in_fields(error.fields.get("repository", location), name)


def is_own_snapshot(lineage: Lineage, manifest: Manifest) -> bool:
    """Return whether the rights of a cluster's users apply to a snapshot.

    Production is an ancestor of its staging cluster, but has another name. Its snapshots may have databases that the
    restore has left out.
    """
    has_own_name = manifest.cluster_id == lineage.cluster_id or manifest.cluster_name == lineage.name
    return has_own_name and lineage.includes(manifest)


def _authorize_snapshot(lineage: Lineage, manifest: Manifest, until: ChangePosition | None) -> None:
    """Raise NotAllowed for a point of another cluster, unless the caller could also recover it into this one."""
    caller = CALLER.get()
    if until is not None:
        # An ancestor may have continued after this cluster was restored from it.
        position = msgspec.structs.replace(manifest.log_position, index=until.log_index)
        manifest = msgspec.structs.replace(manifest, log_position=position)
    if caller is not None and RIGHT_RESTORE not in caller.rights and not is_own_snapshot(lineage, manifest):
        roles = format_roles_with_right(RIGHT_RESTORE)
        raise NotAllowed(
            user=caller.name, right=f"restore (roles with it: {roles}), to read a snapshot of another cluster"
        )


def _describe_snapshot(manifest: Manifest, caller: Caller | None) -> messages.ReadableSnapshot:
    return summarise_for_reader(manifest, caller.can_use_database if caller else None)


def _segment_to_message(segment: Segment) -> messages.SnapshotSegment:
    row = segment.row
    return messages.SnapshotSegment(
        cluster=row.cluster,
        page=row.page,
        segment=row.segment,
        digest=row.digest,
        records=row.records,
        raw_length=row.raw_length,
        stamp=row.stamp,
        checksum=row.checksum,
        frame=segment.build_full_frame(),
    )


def _take_rows(request: object, rows: Iterable[SegmentRow]) -> Iterator[SegmentRow]:
    """Yield the rows whose segments are enough for one answer."""
    return _take_within_budget(request, rows, lambda row: max(row.raw_length, _MIN_ROW_BYTES))


def _fill_response(request: object, items: Iterable[Item]) -> Iterator[Item]:
    """Yield the items that fit into one answer."""
    return _take_within_budget(request, items, lambda item: item.ByteSize() + _ITEM_BYTES)


def _take_within_budget(
    request: object, items: Iterable[Result], get_bytes: Callable[[Result], int]
) -> Iterator[Result]:
    """Yield the first item, and the next ones until they exceed the size of an answer."""
    free_bytes = min(get_max_response_bytes(request), SNAPSHOT_READ_BYTES) - _RESPONSE_BYTES
    for number, item in enumerate(items):
        free_bytes -= get_bytes(item)
        if number and free_bytes < 0:
            return
        yield item
