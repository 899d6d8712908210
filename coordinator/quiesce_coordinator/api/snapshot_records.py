"""Serves records from snapshots to users who have the `read` right but no credentials for the repository.

Each call is self-contained and reads a bounded amount of data, so there are no sessions and any coordinator can
respond. SQL runs in the client, because a query can use unlimited CPU time. Reads do not pin their snapshot, because
a user with the `reader` role could then block retention.
"""

# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from operator import attrgetter
from typing import NamedTuple, Protocol

import msgspec
from google.protobuf.message import Message

from quiesce import models
from quiesce.errors import (
    ArchiveNotCurrent,
    DamagedObject,
    InvalidRequest,
    NotAllowed,
    QuiesceError,
    ReadTooLarge,
    RepositoryUnreachable,
    RepositoryUnusable,
    SnapshotDeleted,
    UnknownSnapshot,
)
from quiesce.limits import (
    GET_IDS,
    OPEN_SNAPSHOT_DATABASES,
    READ_RESPONSE_BYTES,
    SERVED_CHANGES_BYTES,
    SNAPSHOT_READ_BYTES,
)
from quiesce.records.changes import ChangePosition
from quiesce.records.schema import Schema
from quiesce.v1 import snapshot_records_pb2 as messages
from quiesce.v1.access_pb2 import RIGHT_MONITOR, RIGHT_RESTORE
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse
from quiesce.v1.snapshot_records_pb2_grpc import SnapshotRecordsServicer
from quiesce_coordinator.api.read_slots import ReadSlots, SharedLoads
from quiesce_coordinator.repositories.access import Repositories, RepositoryHandle, require_snapshot_id
from quiesce_coordinator.repositories.statements import StatementSearch
from quiesce_coordinator.scheduling.policies import find_continuous_policy
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_core.repository import Repository
from quiesce_core.repository.maintenance.summary import summarise_for_reader
from quiesce_core.repository.snapshots.choice import PointRequest
from quiesce_core.repository.snapshots.names import SnapshotFilter, accept_any_snapshot
from quiesce_core.repository.snapshots.pack_reads import Segment
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint, SnapshotDatabase
from quiesce_core.schema.grants import build_suspension_error
from quiesce_core.schema.security import SecurityClasses, find_security_classes
from quiesce_core.server.access import CALLER, Caller, format_roles_with_right, select_closed
from quiesce_core.server.admission import get_max_response_bytes, paginate
from quiesce_core.server.calls import Context
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Principal, interleave_by_owner
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST, Manifest, encode_manifest, reduce_manifest
from quiesce_core.snapshot.origin import build_origin
from quiesce_core.snapshot.pages import PAGE_POSITIONS, SegmentRow

SNAPSHOT_RECORDS_SERVICE = messages.DESCRIPTOR.services_by_name["SnapshotRecords"].full_name
# An open database is closed after being idle for this long.
_IDLE_S = 60.0
# The protobuf overhead of each item in a repeated field: its tag and length.
_ITEM_BYTES = 5
# Space reserved for the other fields of a response.
_RESPONSE_BYTES = 16
# The minimum size charged for a segment, because even a small one may need its own request to the repository.
_MIN_ROW_BYTES = 8 << 10
# Limits the pages that one Get call reads, because its records are already in memory when their size becomes known.
GET_PAGES_BYTES = 2 * READ_RESPONSE_BYTES
_get_page = attrgetter("cluster", "page")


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
    security: SecurityClasses
    idle_timer: asyncio.TimerHandle | None = None
    last_reader: Principal | None = None


class SnapshotRecordsService(SnapshotRecordsServicer):
    """Implements `SnapshotRecords` of snapshot_records.proto.

    Args:
        repositories: opens the repositories.
        fetch_members: fetches the cluster's members, name and ancestors.
        statements: searches the archive.
        policies: tell which repository continuous backup writes to.
        admission: used to create one pool of read slots per repository.
    """

    def __init__(
        self,
        repositories: Repositories,
        fetch_members: Callable[[], Awaitable[models.MemberList]],
        statements: StatementSearch,
        policies: PolicyStore,
        admission: AdmissionController,
    ) -> None:
        self._repositories = repositories
        self._fetch_members = fetch_members
        self._statements = statements
        self._policies = policies
        # Safe to cache, because the service never outlives its cluster.
        self._lineage: Lineage | None = None
        self._slots = ReadSlots(admission)
        # Ordered from least to most recently used.
        self._open_databases: dict[_DatabaseKey, _OpenDatabase] = {}
        self._openings = SharedLoads[_OpenDatabase]()

    async def ListRepositories(
        self, request: messages.ListRepositoryNamesRequest, context: Context
    ) -> messages.ListRepositoryNamesResponse:
        """Return the names of the repositories."""
        return messages.ListRepositoryNamesResponse(names=list(self._repositories.configured))

    async def List(
        self, request: messages.ListReadableSnapshotsRequest, context: Context
    ) -> messages.ListReadableSnapshotsResponse:
        """List the snapshots of this cluster, with the databases that the caller may read."""
        repository = self._repositories.get(request.repository)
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
        """Resolve the requested snapshot or point in time, and return it with the definition of one database.

        `point` is the position in the archive that `request.at` resolves to, or None for a plain snapshot. The
        returned manifest is reduced to this database, because the caller may not have access to the others.
        """
        lineage = await self._fetch_lineage()
        require_snapshot_id(request.snapshot_id)
        point_request = PointRequest(
            request.snapshot_id,
            request.at if request.HasField("at") else None,
            request.source_cluster,
            repository=request.repository,
            database=request.database,
            lineage=lineage,
            is_visible=_build_visibility_filter(lineage),
        )
        repository = await self._statements.find_repository(point_request)
        choose = partial(self._statements.choose_point, repository, point_request)
        chosen = await self._run_for_caller(repository, choose)
        point = chosen.point
        # The request may specify `latest` or a label, which must be resolved only once.
        request.snapshot_id = chosen.snapshot.snapshot_id
        request.repository = repository.name
        caller = CALLER.get()

        def build_response(opened: _OpenDatabase, closed: SecurityClasses) -> messages.OpenSnapshotDatabaseResponse:
            return messages.OpenSnapshotDatabaseResponse(
                snapshot=_describe_snapshot(opened.point.manifest, caller),
                point=point,
                origin=build_origin(repository.name, chosen.snapshot, point),
                database=closed.close_definition(copy.deepcopy(opened.database.definition)),
                manifest=encode_manifest(reduce_manifest(opened.point.manifest, request.database)),
                from_encrypted_repository=opened.point.repository.protection.encrypted,
            )

        until = None if point is None else ChangePosition.from_message(point.position)
        return await self._read(request, build_response, until)

    async def FindArchiveEnd(
        self, request: messages.FindArchiveEndRequest, context: Context
    ) -> AsyncIterator[messages.FindArchiveEndResponse]:
        """Yield the recovery point that contains all acknowledged writes, in the repository of continuous backup."""
        if request.cluster_id != (await self._fetch_lineage()).cluster_id:
            raise ArchiveNotCurrent(detail="the earlier state belongs to another cluster")
        policy = find_continuous_policy(await self._policies.load_policies())
        if policy is None or policy.paused:
            raise ArchiveNotCurrent(detail=f"continuous backup is {'paused' if policy else 'off'}")

        repository = self._repositories.get(policy.spec.repository)
        find_end = partial(self._statements.find_archive_end, repository, ChangePosition(request.since_index))
        try:
            point = await self._run_for_caller(repository, find_end, has_deadline=False)
        except RepositoryUnreachable:
            # The client would wait for the outage to end, although it can read the live database instead.
            raise ArchiveNotCurrent(detail=f"repository {repository.name} is unreachable") from None
        yield messages.FindArchiveEndResponse(repository=repository.name, point=point)

    async def ListPages(
        self, request: messages.ListSnapshotPagesRequest, context: Context
    ) -> messages.ListSnapshotPagesResponse:
        """List as many pages of a database as fit into one response, after skipping `request.skip` pages."""

        def list_pages(opened: _OpenDatabase, closed: SecurityClasses) -> messages.ListSnapshotPagesResponse:
            pages = opened.database.list_pages()
            remaining = islice(pages, min(request.skip, len(pages)), None)
            # A digest would let the caller confirm a guessed password.
            visible = (page._replace(digest=b"") if page.cluster in closed.clusters else page for page in remaining)
            summaries = (messages.SnapshotPage(**page._asdict()) for page in visible)
            return messages.ListSnapshotPagesResponse(pages=_fill_response(request, summaries), total=len(pages))

        return await self._read(request, list_pages, ChangePosition.from_until(request))

    async def ReadPages(
        self, request: messages.ReadSnapshotPagesRequest, context: Context
    ) -> messages.SnapshotRecordList:
        """Return the next batch of records from the requested pages, after skipping `request.skip` records."""

        def read_pages(opened: _OpenDatabase, closed: SecurityClasses) -> messages.SnapshotRecordList:
            closed.check_clusters(page.cluster for page in request.pages)
            rows = opened.database.find_rows(map(_get_page, request.pages))
            skip = request.skip
            # Each row describes a segment. Skip whole segments without reading them, because a page can hold gigabytes.
            first_row = next(rows, None)
            while first_row is not None and skip >= first_row.records:
                skip -= first_row.records
                first_row = next(rows, None)
            if first_row is None:
                return messages.SnapshotRecordList()

            rows_to_read = _take_rows(request, chain([first_row], rows))
            records = islice(opened.point.read_records(rows_to_read), skip, None)
            return messages.SnapshotRecordList(records=_fill_response(request, records))

        return await self._read(request, read_pages, ChangePosition.from_until(request))

    async def Get(self, request: messages.GetSnapshotRecordsRequest, context: Context) -> messages.SnapshotRecordList:
        """Return records by id. Raises ReadTooLarge if their pages or the response exceed the size limits."""
        if len(request.ids) > GET_IDS:
            raise InvalidRequest(detail=f"it contains {len(request.ids):,} record ids, but the limit is {GET_IDS:,}")

        def get_records(opened: _OpenDatabase, closed: SecurityClasses) -> messages.SnapshotRecordList:
            closed.check_clusters(rid.cluster for rid in request.ids)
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
        """Return the next batch of a database's segments, after skipping `request.skip` segments."""

        def read_segments(opened: _OpenDatabase, closed: SecurityClasses) -> messages.ReadSnapshotSegmentsResponse:
            rows = opened.database.rows
            # The segments only make sense as a whole, so none can be left out.
            closed.check_clusters(row.cluster for row in rows)
            selected = _take_rows(request, islice(rows, min(request.skip, len(rows)), None))
            segments = map(_segment_to_message, opened.point.read_segments(selected))
            return messages.ReadSnapshotSegmentsResponse(segments=_fill_response(request, segments), total=len(rows))

        return await self._read(request, read_segments)

    async def GetHistory(self, request: GetHistoryRequest, context: Context) -> AsyncIterator[GetHistoryResponse]:
        """Yield the newest statements of a database, or the newest versions of a record."""
        repository = self._repositories.get(request.repository)
        is_visible = _build_visibility_filter(await self._fetch_lineage())
        search = partial(self._statements.read_history, repository, request, is_visible)
        history = await self._run_for_caller(repository, search, has_deadline=False)
        entries = history.versions or history.statements
        # Drop the oldest quarter of the entries until the response fits.
        while len(entries) > 1 and history.ByteSize() > get_max_response_bytes(request):
            del entries[len(entries) * 3 // 4 :]
            history.more = True
        yield history

    async def _read[Result](
        self,
        request: _DatabaseRequest,
        read: Callable[[_OpenDatabase, SecurityClasses], Result],
        until: ChangePosition | None = None,
    ) -> Result:
        """Open the requested database of a snapshot, call `read` on it in a thread, and return the result.

        With `until`, the database includes the archived changes up to that position. The server has already
        authorized access to the database name, and `_open_database` authorizes access to the snapshot. `read` also
        receives the security classes that it must withhold from the caller.

        Raises:
            SnapshotDeleted: the snapshot was deleted before or during the read.
        """
        repository = self._repositories.get(request.repository)
        snapshot_id = require_snapshot_id(request.snapshot_id)
        if snapshot_id == LATEST:
            raise InvalidRequest(detail="`latest` can change between two calls; use the snapshot id that Open returns")
        if not request.database:
            raise InvalidRequest(detail="the database name is missing")

        def read_and_check(opened: _OpenDatabase, closed: SecurityClasses) -> Result:
            result = read(opened, closed)
            # Reading a deleted snapshot can succeed, because its packs remain for a day and its pages may be cached.
            opened.point.check_not_deleted()
            return result

        async def open_and_read() -> Result:
            is_visible = _build_visibility_filter(await self._fetch_lineage())
            try:
                # The cache needs the full id, because a short id or a label can become ambiguous.
                full_id = await repository.find_snapshot_id(snapshot_id, is_visible=is_visible)
                key = _DatabaseKey(repository.location, full_id, until, request.database)
                opened = await self._open_database(repository, key)
            except UnknownSnapshot:
                raise SnapshotDeleted(snapshot_id=snapshot_id, repository=repository.location) from None
            closed = select_closed(opened.security)
            return await repository.run_blocking(lambda: read_and_check(opened, closed))

        # The key identifies a retry of this call, which can then resume a slow read.
        request_bytes = request.SerializeToString(deterministic=True)
        retry_key = (PRINCIPAL.get(), type(request), request_bytes, until)
        return await self._run_for_caller(repository, open_and_read, retry_key=retry_key)

    async def _open_database(self, repository: RepositoryHandle, key: _DatabaseKey) -> _OpenDatabase:
        """Authorize the caller for a recovery point, and return its database from the cache or the repository.

        A recovery point is a snapshot plus the archived changes up to `key.until`, if that is set. Clients read it in
        many calls, so the open database is cached. All callers share the cache, so even a cache hit is authorized.

        Raises:
            NotAllowed: the recovery point belongs to another cluster, or the name belonged to another database then.
        """
        # If another recovery point with the same base snapshot is open, reuse its manifest and page table. Its changes
        # are not shared: each database has its own size limit, so that a busy one cannot block the readers of another.
        reusable_point = self._find_point_of_same_snapshot(key)
        manifest = reusable_point.snapshot if reusable_point else await repository.find_manifest(key.snapshot_id)
        lineage = await self._fetch_lineage()
        _authorize_snapshot(lineage, manifest, key.until)

        def open_in_repository(repository: Repository) -> _OpenDatabase:
            point = RecoveryPoint(
                repository,
                manifest,
                until=key.until,
                is_pinned=False,
                max_change_bytes=SERVED_CHANGES_BYTES,
                only_database=key.name,
                table=reusable_point.table if reusable_point else None,
            )
            database = point.open_database(key.name)
            return _OpenDatabase(point, database, find_security_classes(Schema(database.definition)))

        if (opened := self._open_databases.get(key)) is None:
            # Loading the changes is slow, so a call joins the load in progress instead of starting another.
            opened = await self._openings.run(key, lambda: repository.run(open_in_repository))
        self._cache_database(key, opened)
        # The ids of another cluster mean nothing here.
        database_id = opened.database.definition.id if lineage.includes(opened.point.manifest) else 0
        if (caller := CALLER.get()) is not None and not caller.can_use_past_database(key.name, database_id):
            raise build_suspension_error(caller.name, key.name)
        return opened

    def _find_point_of_same_snapshot(self, key: _DatabaseKey) -> RecoveryPoint | None:
        for other_key, other in self._open_databases.items():
            if other_key.location == key.location and other_key.snapshot_id == key.snapshot_id:
                return other.point
        return None

    def _cache_database(self, key: _DatabaseKey, opened: _OpenDatabase) -> None:
        """Mark a database as the most recently used, restart its idle timer, and evict entries beyond the limit."""
        self._close_database(key)
        self._open_databases[key] = opened
        opened.idle_timer = asyncio.get_running_loop().call_later(_IDLE_S, self._close_database, key)
        opened.last_reader = PRINCIPAL.get()

        # For fairness, evict the least recently used databases of the user who has the most open.
        ranked = interleave_by_owner(reversed(self._open_databases.items()), lambda item: item[1].last_reader)
        for surplus_key, _ in ranked[OPEN_SNAPSHOT_DATABASES:]:
            self._close_database(surplus_key)

    def _close_database(self, key: _DatabaseKey) -> None:
        opened = self._open_databases.pop(key, None)
        if opened is not None and opened.idle_timer is not None:
            opened.idle_timer.cancel()

    async def _run_for_caller[Result](
        self,
        repository: RepositoryHandle,
        work: Callable[[], Awaitable[Result]],
        *,
        retry_key: Hashable = None,
        has_deadline: bool = True,
    ) -> Result:
        """Run `work` in a read slot. Errors reveal the repository address only to callers with the `monitor` right."""
        try:
            return await self._slots.run(repository, work, retry_key=retry_key, has_deadline=has_deadline)
        except QuiesceError as error:
            if (caller := CALLER.get()) is None or RIGHT_MONITOR in caller.rights:
                raise
            raise _hide_address(error, repository.location, repository.name) from None

    async def _fetch_lineage(self) -> Lineage:
        if self._lineage is None:
            members = (await self._fetch_members()).proto
            if members.standby:
                # Not cached, because the lineage of a standby advances with each change.
                return Lineage.from_member_list(members)
            self._lineage = Lineage.from_member_list(members)
        return self._lineage


def _hide_address(error: QuiesceError, location: str, name: str) -> QuiesceError:
    """Return a copy of an error in which the repository name replaces the repository address."""
    if isinstance(error, RepositoryUnusable | DamagedObject):
        # Messages from a file system or an S3 server can contain parts of the address in any format.
        hidden = {"address": name, "detail": "the cause is shown only to users with the `monitor` right"}
        error = error.with_fields(**hidden)
    # The object store may format its address differently from the configuration, so replace both spellings.
    return error.replace_in_fields(location, name).replace_in_fields(error.fields.get("repository", location), name)


def is_own_snapshot(lineage: Lineage, manifest: Manifest) -> bool:
    """Return whether a snapshot belongs to this cluster, so that the rights of the cluster's users apply to it.

    Ancestry alone is not enough. Production is an ancestor of its staging cluster, but its snapshots may contain
    databases that were excluded from the restore. The two clusters are distinguished by their names.
    """
    has_own_name = manifest.cluster_id == lineage.cluster_id or manifest.cluster_name == lineage.name
    return has_own_name and lineage.includes(manifest)


def _build_visibility_filter(lineage: Lineage) -> SnapshotFilter:
    """Return a filter for the snapshots that the caller can list, with `Snapshots.List` or `SnapshotRecords.List`."""
    caller = CALLER.get()
    if caller is None or RIGHT_MONITOR in caller.rights:
        return accept_any_snapshot
    return lambda manifest: is_own_snapshot(lineage, manifest) and bool(_describe_snapshot(manifest, caller).databases)


def _authorize_snapshot(lineage: Lineage, manifest: Manifest, until: ChangePosition | None) -> None:
    """Raise NotAllowed for another cluster's recovery point, unless the caller could recover it here anyway."""
    caller = CALLER.get()
    if until is not None:
        # Check the position of the recovery point, because an ancestor may have accepted more writes after this
        # cluster was restored from it.
        position = msgspec.structs.replace(manifest.log_position, index=until.log_index)
        manifest = msgspec.structs.replace(manifest, log_position=position)
    if caller is not None and RIGHT_RESTORE not in caller.rights and not is_own_snapshot(lineage, manifest):
        roles = format_roles_with_right(RIGHT_RESTORE)
        raise NotAllowed(
            user=caller.name, right=f"`restore` (roles that grant it: {roles}), to read a snapshot of another cluster"
        )


def _describe_snapshot(manifest: Manifest, caller: Caller | None) -> messages.ReadableSnapshot:
    return summarise_for_reader(manifest, caller.can_use_past_database if caller else None)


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
    """Yield the rows of as many segments as one response needs."""
    return _take_within_budget(request, rows, lambda row: max(row.raw_length, _MIN_ROW_BYTES))


def _fill_response[Item: Message](request: object, items: Iterable[Item]) -> Iterator[Item]:
    """Yield the items that fit into one response."""
    return _take_within_budget(request, items, lambda item: item.ByteSize() + _ITEM_BYTES)


def _take_within_budget[Result](
    request: object, items: Iterable[Result], get_bytes: Callable[[Result], int]
) -> Iterator[Result]:
    """Yield items until the response size limit is reached. The first item is always included, however large it is."""
    free_bytes = min(get_max_response_bytes(request), SNAPSHOT_READ_BYTES) - _RESPONSE_BYTES
    for number, item in enumerate(items):
        free_bytes -= get_bytes(item)
        if number > 0 and free_bytes < 0:
            return
        yield item
