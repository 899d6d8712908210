"""Reads records from snapshots through a coordinator, so that the caller needs no repository credentials.

`AsyncSnapshotRecords.open` returns a read-only database as of one snapshot. The coordinator serves its records, and
SQL queries on them run in the client process.
"""

from __future__ import annotations

import builtins
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Generator, Iterable, Iterator, Sequence
from datetime import datetime
from itertools import islice
from typing import TYPE_CHECKING

from google.protobuf.message import Message

from quiesce import models
from quiesce.client.calls import fetch_pages
from quiesce.client.coordinator.calls import ServiceClient
from quiesce.errors import InvalidRequest, QuiesceError, ReadTooLarge
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import RID, Row, arguments
from quiesce.records.arguments import SqlParameters
from quiesce.records.point_database import PageSummary
from quiesce.records.recovery_target import to_period_fields, to_target
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import RpcCall
from quiesce.v1 import records_pb2
from quiesce.v1 import snapshot_records_pb2 as messages
from quiesce.v1.recovery_target_pb2 import RecoveryTarget

if TYPE_CHECKING:
    from quiesce.client.sql.statements import CoroutineRunner
    from quiesce.sql.syntax import Select
    from quiesce.v1.databases_pb2 import Database

# The number of pages per call starts small and doubles, so that a query that stops early fetches little data.
_FIRST_PAGES = 4
_MAX_PAGES = 1_024
# If the coordinator still rejects a call as too large, the call is split in half.
_IDS_PER_CALL = 1_000


class AsyncSnapshotRecords(ServiceClient):
    """Queries snapshots and the history of changes. Available as `AsyncCoordinator.snapshot_records`."""

    async def list_repositories(self) -> builtins.list[str]:
        """Return the names of the coordinator's repositories.

        Returns:
            The valid values for `repository` arguments.

        Raises:
            NotAllowed: the caller does not have the `read` right.

        Example:
            >>> coordinator.snapshot_records.list_repositories()
            ['default']
        """
        return [*(await self._call(rpc.SnapshotRecords.ListRepositories())).names]

    async def list(self, repository: str = "") -> builtins.list[models.ReadableSnapshot]:
        """Return the snapshots of this cluster, newest first, with the databases that the user may read.

        Args:
            repository: the repository name (default: the main repository).

        Returns:
            The snapshots, each with `id`, `databases` and `log_position`.

        Raises:
            RepositoryUnreachable: the repository cannot be reached.

        Example:
            >>> coordinator.snapshot_records.list()[0].databases
            ['shop']
        """
        pages = await fetch_pages(self._call, rpc.SnapshotRecords.List(repository=repository))
        return [models.ReadableSnapshot.from_proto(snapshot) for page in pages for snapshot in page.snapshots]

    async def open(
        self,
        snapshot_id: str,
        database: str,
        *,
        repository: str = "",
        source_cluster: str = "",
        at: datetime | str | RecoveryTarget | None = None,
    ) -> AsyncServedDatabase:
        """Return a database as it was in a snapshot. It can be used until this client is closed.

        Args:
            snapshot_id: the snapshot id, a label, or `latest` for the newest snapshot that contains all databases. It
                is resolved once, so later backups do not affect the result.
            database: the name of the database in the snapshot.
            repository: the name of the repository in the coordinator's configuration.
            source_cluster: the name or id of the snapshot's cluster. With `latest`, it defaults to this cluster.
            at: with `latest`, the point in time to open: a timezone-aware `datetime`, or a string such as
                `"10 minutes ago"`. Requires continuous backup.

        Returns:
            A read-only database. Use its `query` method to run SQL.

        Raises:
            OutsideRecoveryWindow: the archive does not cover the requested point in time.
            UnknownSnapshot, UnknownDatabase: the snapshot does not exist, or does not contain the database.
            NotAllowed: the user needs the `read` right on the database, or the `restore` right to open a snapshot of
                another cluster.

        Example:
            >>> earlier = coordinator.snapshot_records.open("latest", "shop")
            >>> [row["name"] for row in earlier.query("SELECT name FROM Person ORDER BY name")]
            ['Ada', 'Grace']
        """
        call = rpc.SnapshotRecords.Open(
            repository=repository,
            snapshot_id=snapshot_id,
            database=arguments.check_database_name(database),
            source_cluster=source_cluster,
            max_response_bytes=MESSAGE_BYTES,
            at=to_target(at),
        )
        return AsyncServedDatabase(self, repository, await self._call(call))

    async def open_current(self, database: str, since: models.ReadableSnapshot) -> AsyncServedDatabase:
        """Wait until all acknowledged writes are archived, and return a database as of the end of the archive.

        Use it to find what has changed since an earlier state. Unchanged pages have the same digest in both states,
        so you need not read them. Requires continuous backup.

        Args:
            database: the current name of the database.
            since: the `snapshot` attribute of the earlier state.

        Returns:
            A read-only database, as from `open`.

        Raises:
            ArchiveNotCurrent, ArchiveBehind: continuous backup does not cover the time since the earlier state.
            UnknownDatabase: the database does not exist.

        Example:
            >>> earlier = coordinator.snapshot_records.open("latest", "shop")
            >>> current = coordinator.snapshot_records.open_current("shop", earlier.snapshot)
            >>> current.definition.name
            'shop'
        """
        call = rpc.SnapshotRecords.FindArchiveEnd(
            database=arguments.check_database_name(database),
            cluster_id=since.cluster_id,
            since_index=since.proto.log_position.index,
        )
        end = await self._stream_result(call)
        target = RecoveryTarget(position=end.point.position)
        return await self.open(end.point.snapshot_id, database, repository=end.repository, at=target)

    async def get_history(
        self,
        database: str,
        *,
        record: RID | str | None = None,
        since: datetime | str | None = None,
        until: datetime | str | None = None,
        user: str = "",
        class_name: str = "",
        min_records: int = 0,
        limit: int = 0,
        repository: str = "",
    ) -> models.GetHistoryResponse:
        """Return the statements that changed a database, newest first. Requires continuous backup.

        Args:
            database: the name that the database had at the time.
            record: return the versions of this record instead of statements.
            since: include only changes since this time. A string is a time such as `"2 hours ago"`, the name of a
                restore point, or the label or id of a snapshot.
            until: include only changes up to this time or name.
            user: include only changes made by this user.
            class_name: include only statements that changed records of this class or its subclasses.
            min_records: include only statements that changed at least this many records.
            limit: the maximum number of results (default: 20). The result's `more` field is true if older ones exist.
            repository: the name of the repository in the coordinator's configuration.

        Returns:
            The history. Each of its `statements` contains `id`, `user`, `first_time`, `description`, and counts of
            `created`, `updated` and `deleted` records. Its `restore_points` are from the same period. With `record`,
            the history contains `versions` instead.

        Raises:
            ChangeLogOff, NoArchive: continuous backup is off, or uses another repository.

        Example:
            >>> history = coordinator.snapshot_records.get_history("shop", since=datetime.now(UTC) - timedelta(hours=1))
            >>> history.statements
            [...]
        """
        call = rpc.SnapshotRecords.GetHistory(
            database=arguments.check_database_name(database),
            record=None if record is None else arguments.check_record_id("record", record).to_proto(),
            **to_period_fields(since, until),
            user=user,
            class_name=class_name,
            min_records=min_records,
            limit=limit,
            repository=repository,
            max_response_bytes=MESSAGE_BYTES,
        )
        return models.GetHistoryResponse.from_proto(await self._stream_result(call))


class AsyncServedDatabase:
    """A read-only database as of one snapshot. If the snapshot is deleted, further reads raise SnapshotDeleted.

    Attributes:
        snapshot: the snapshot's id, log position, time and cluster.
        point: the log position and time that `at` resolved to, or None if `at` was not given.
        origin: the repository, the cluster and the time of the data.
        definition: the schema, including record counts.
        manifest: the snapshot's manifest, restricted to this database.
        from_encrypted_repository: whether the snapshot is encrypted in its repository.
    """

    def __init__(
        self, client: AsyncSnapshotRecords, repository: str, response: messages.OpenSnapshotDatabaseResponse
    ) -> None:
        self.snapshot = models.ReadableSnapshot.from_proto(response.snapshot)
        self.point = models.ResolvedTarget.from_proto(response.point) if response.HasField("point") else None
        self.origin = models.DataOrigin.from_proto(response.origin)
        self.definition = response.database
        self.manifest = response.manifest
        self.from_encrypted_repository = response.from_encrypted_repository
        self._client = client
        # For `end`, the coordinator may have chosen another repository than the main one.
        self._repository = repository or response.origin.repository

    async def query(self, statement: str | Select, parameters: SqlParameters | None = None) -> AsyncGenerator[Row]:
        """Run a SELECT, like `AsyncDatabase.query`. Snapshots have no indexes, so a WHERE clause scans the class.

        Args:
            statement: the SQL query.
            parameters: a list of values for `?` placeholders, or a dict for `:name` placeholders.

        Yields:
            The rows.

        Raises:
            SnapshotReadOnly, IndexNotInSnapshot: the statement tries to write, or selects from an index.

        Example:
            >>> earlier = coordinator.snapshot_records.open("latest", "shop")
            >>> [row["born"] for row in earlier.query("SELECT born FROM Person WHERE name = ?", ["Ada"])]
            [1815]
        """
        # Deferred, because the SQL engine is slow to import.
        from quiesce.client.sql.statements import StatementThread

        thread = StatementThread()
        blocking = ServedDatabase(self, thread)
        async with contextlib.aclosing(thread.stream_rows(lambda: blocking.query(statement, parameters))) as rows:
            async for row in rows:
                yield row

    async def _call[ResponseT: Message](self, call: RpcCall[ResponseT]) -> ResponseT:
        """Fill in the request fields that identify this database and recovery point, and send the call."""
        request = call.request
        request.repository = self._repository
        request.snapshot_id = self.snapshot.id
        request.database = self.definition.name
        request.max_response_bytes = MESSAGE_BYTES
        if self.point is not None:
            request.until.CopyFrom(self.point.proto.position)
        return await self._client._call(call)  # noqa: SLF001  internal to this library


class ServedDatabase:
    """The blocking version of AsyncServedDatabase. It also implements `PointDatabase`, for diffs and snapshot files."""

    def __init__(self, database: AsyncServedDatabase, loop: CoroutineRunner) -> None:
        self.snapshot = database.snapshot
        self.point = database.point
        self.origin = database.origin
        self.definition: Database = database.definition
        self.manifest = database.manifest
        self.from_encrypted_repository = database.from_encrypted_repository
        self._database = database
        self._loop = loop
        self._pages: list[PageSummary] | None = None

    def query(self, statement: str | Select, parameters: SqlParameters | None = None) -> Generator[Row]:
        """Run a SELECT and yield its rows. Snapshots have no indexes, so a WHERE clause scans the class.

        Args:
            statement: the SQL query.
            parameters: a list of values for `?` placeholders, or a dict for `:name` placeholders.

        Yields:
            The rows.

        Raises:
            SnapshotReadOnly, IndexNotInSnapshot: the statement tries to write, or selects from an index.

        Example:
            >>> earlier = coordinator.snapshot_records.open("latest", "shop")
            >>> [row["born"] for row in earlier.query("SELECT born FROM Person WHERE name = ?", ["Ada"])]
            [1815]
        """
        from quiesce.client.sql.statements import parse_argument, split_parameters
        from quiesce.sql.point_queries import query_point_database
        from quiesce.sql.public_results import convert_rows

        values, named = split_parameters(parameters)
        return convert_rows(query_point_database(self, parse_argument(statement, values, named)))

    def list_pages(self) -> Sequence[PageSummary]:
        """Return the non-empty pages in record id order. The list is fetched once and then cached."""
        pages: list[PageSummary] = []
        while self._pages is None:
            response = self._call(rpc.SnapshotRecords.ListPages(skip=len(pages)))
            pages += (PageSummary(page.cluster, page.page, page.digest, page.records) for page in response.pages)
            if len(pages) >= response.total:
                self._pages = pages
        return self._pages

    def read_pages(self, pages: Iterable[PageSummary]) -> Iterator[list[records_pb2.Record]]:
        """Fetch snapshot pages from the coordinator, and yield their records in batches that never span two pages.

        Each request asks for several pages, but the response may stop in the middle of one. For example, if pages A
        and B have 100 records each and 130 arrive, this yields batches of 100 and 30, and the next request starts
        at B with `skip=30`. See also `PointDatabase.read_pages`.
        """
        unrequested = iter(pages)
        unfinished_pages = deque[PageSummary]()
        # The number of records of the first pending page that were already yielded.
        page_offset = 0
        # Start small and double with each request, so that a query that stops early fetches little data.
        pages_per_request = _FIRST_PAGES
        while True:
            unfinished_pages += islice(unrequested, pages_per_request - len(unfinished_pages))
            if not unfinished_pages:
                return
            requested = [messages.SnapshotPage(cluster=page.cluster, page=page.page) for page in unfinished_pages]
            call = rpc.SnapshotRecords.ReadPages(pages=requested, skip=page_offset)
            records = self._call(call).records
            if not records:
                page_id = (unfinished_pages[0].cluster, unfinished_pages[0].page)
                raise QuiesceError(detail=f"the coordinator returned no records for page {page_id}")

            # The response is a flat list. Split it at the page boundaries, using each page's record count.
            start = 0
            while start < len(records):
                remaining_in_page = unfinished_pages[0].records - page_offset
                batch = records[start : start + remaining_in_page]
                start += len(batch)
                page_offset += len(batch)
                if page_offset == unfinished_pages[0].records:
                    unfinished_pages.popleft()
                    page_offset = 0
                yield batch
            pages_per_request = min(2 * pages_per_request, _MAX_PAGES)

    def get_records(self, ids: Iterable[tuple[int, int]]) -> list[records_pb2.Record]:
        """Return the records in the given order, omitting any that do not exist. See `PointDatabase.get_records`."""
        valid_ids = [
            (cluster, position) for cluster, position in ids if 0 <= cluster < 1 << 32 and 0 <= position < 1 << 64
        ]
        # Sorting keeps the ids of a page together in the same call.
        distinct_ids = sorted(set(valid_ids))
        records: dict[tuple[int, int], records_pb2.Record] = {}
        for start in range(0, len(distinct_ids), _IDS_PER_CALL):
            for record in self._fetch_records(distinct_ids[start : start + _IDS_PER_CALL]):
                records[record.cluster, record.position] = record
        return [records[rid] for rid in valid_ids if rid in records]

    def _fetch_records(self, ids: Sequence[tuple[int, int]]) -> Sequence[records_pb2.Record]:
        """Fetch records by id, splitting the request in half whenever it is too large."""
        record_ids = [records_pb2.RecordId(cluster=cluster, position=position) for cluster, position in ids]
        try:
            return self._call(rpc.SnapshotRecords.Get(ids=record_ids)).records
        except ReadTooLarge:
            if len(ids) == 1:
                raise
        middle = len(ids) // 2
        return [*self._fetch_records(ids[:middle]), *self._fetch_records(ids[middle:])]

    def read_segments(self) -> Iterator[messages.SnapshotSegment]:
        """Yield all of this database's segments exactly as the snapshot stores them, in page table order."""
        if self.point is not None:
            raise InvalidRequest(detail="segments can only be read from a snapshot. Open the database without `at`")
        received_count = 0
        while True:
            response = self._call(rpc.SnapshotRecords.ReadSegments(skip=received_count))
            yield from response.segments
            received_count += len(response.segments)
            if received_count >= response.total:
                return

    def _call[ResponseT: Message](self, call: RpcCall[ResponseT]) -> ResponseT:
        return self._loop.run(self._database._call(call))  # noqa: SLF001  internal to this library
