"""Reads the records of snapshots through a coordinator, without the credentials of the repository.

`AsyncSnapshotRecords.open` returns a database as it was in one snapshot. SQL on it runs in this process.
"""

from __future__ import annotations

import builtins
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Generator, Iterable, Iterator, Sequence
from datetime import datetime
from itertools import islice
from typing import TYPE_CHECKING

from quiesce import models
from quiesce.client.calls import fetch_pages
from quiesce.client.coordinator.calls import ServiceClient
from quiesce.errors import InvalidRequest, QuiesceError, ReadTooLarge
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import RID, Row, arguments
from quiesce.records.arguments import SqlParameters
from quiesce.records.point_database import PageSummary
from quiesce.records.recovery_target import to_target, to_time_ms
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import ResponseT, RpcCall
from quiesce.v1 import records_pb2
from quiesce.v1 import snapshot_records_pb2 as messages

if TYPE_CHECKING:
    from quiesce.client.sql.statements import CoroutineRunner
    from quiesce.sql.syntax import Select
    from quiesce.v1.databases_pb2 import Database
    from quiesce.v1.recovery_target_pb2 import RecoveryTarget

# Each call asks for twice as many pages as the one before, so that a query that ends early has not fetched much.
_FIRST_PAGES = 4
_MAX_PAGES = 1_024
# The coordinator may still find this too many. The call is then split.
_IDS_PER_CALL = 1_000


class AsyncSnapshotRecords(ServiceClient):
    """A client for the records in snapshots. An empty `repository` is the main repository."""

    _timeout_s = 120.0

    async def list_repositories(self) -> builtins.list[str]:
        """Return the names of the coordinator's repositories.

        Returns:
            The names that the argument `repository` accepts.

        Raises:
            NotAllowed: the caller lacks the right `read`.

        Example:
            >>> coordinator.snapshot_records.list_repositories()
            ['default']
        """
        return [*(await self._call(rpc.SnapshotRecords.ListRepositories())).names]

    async def list(self, repository: str = "") -> builtins.list[models.ReadableSnapshot]:
        """Return the snapshots of this cluster, newest first, with the databases that the user may read.

        Args:
            repository: the name of the repository; empty: the main repository.

        Returns:
            The snapshots, each with `id`, `databases` and `log_position`.

        Raises:
            RepositoryUnreachable: the repository does not answer.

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
            snapshot_id: the id, or `latest` for the newest snapshot of all databases. Later backups change nothing.
            database: the name of the database in the snapshot.
            repository: the name of the repository in the coordinator's configuration.
            source_cluster: the name or the id of the snapshot's cluster; empty: this cluster, if `latest` is given.
            at: with `latest`, open this state, which needs continuous backup. It is a `datetime` with a time zone, or a
                string such as `"10 minutes ago"`.

        Returns:
            A read-only database, whose method `query` runs SQL.

        Raises:
            OutsideRecoveryWindow: the archive does not have the target.
            UnknownSnapshot, UnknownDatabase: there is no such snapshot, or it lacks the database.
            NotAllowed: the user lacks `read` in the database, or `restore` for a snapshot of another cluster.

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

    async def get_history(
        self,
        database: str,
        *,
        record: RID | str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        user: str = "",
        class_name: str = "",
        min_records: int = 0,
        limit: int = 0,
        repository: str = "",
    ) -> models.GetHistoryResponse:
        """Return the statements that have changed a database, newest first. It needs continuous backup.

        Args:
            database: the name that the database had at the time.
            record: return the versions of this record, and no statements.
            since: only from this time on.
            until: only up to this time.
            user: only what this user has written.
            class_name: only statements that have changed records of this class.
            min_records: only statements that have changed at least so many records.
            limit: return at most this many (default: 20). `more` in the result says whether there are earlier ones.
            repository: the name of the repository in the coordinator's configuration.

        Returns:
            The history. Each of its `statements` has `id`, `user`, `first_time`, `description`, and the numbers of
            `created`, `updated` and `deleted` records. With `record`, it has `versions` instead.

        Raises:
            ChangeLogOff, NoArchive: continuous backup is off, or uses another repository.
            HistoryTimeout: the search takes too long.

        Example:
            >>> history = coordinator.snapshot_records.get_history("shop", since=datetime.now(UTC) - timedelta(hours=1))
            >>> history.statements
            [...]
        """
        call = rpc.SnapshotRecords.GetHistory(
            database=arguments.check_database_name(database),
            record=None if record is None else arguments.check_record_id("record", record).to_proto(),
            since_ms=to_time_ms("since", since),
            until_ms=to_time_ms("until", until),
            user=user,
            class_name=class_name,
            min_records=min_records,
            limit=limit,
            repository=repository,
            max_response_bytes=MESSAGE_BYTES,
        )
        return models.GetHistoryResponse.from_proto(await self._call(call))


class AsyncServedDatabase:
    """A database as it was in one snapshot. Its reads raise SnapshotDeleted after the snapshot was deleted.

    Attributes:
        snapshot: the id, the log position with its time, and the cluster of the snapshot.
        point: the position and the time that `at` means; None without `at`.
        definition: the schema, with the numbers of records.
        manifest: the snapshot's manifest, reduced to this database.
        from_encrypted_repository: whether the snapshot is stored with encryption.
    """

    def __init__(
        self, client: AsyncSnapshotRecords, repository: str, response: messages.OpenSnapshotDatabaseResponse
    ) -> None:
        self.snapshot = models.ReadableSnapshot.from_proto(response.snapshot)
        self.point = models.ResolvedTarget.from_proto(response.point) if response.HasField("point") else None
        self.definition = response.database
        self.manifest = response.manifest
        self.from_encrypted_repository = response.from_encrypted_repository
        self._client = client
        self._repository = repository

    async def query(
        self, statement: str | Select, parameters: SqlParameters | None = None
    ) -> AsyncGenerator[Row, None]:
        """Run a SELECT as `AsyncDatabase.query` does. A snapshot has no indexes, so a condition scans its class.

        Args:
            statement: the SELECT.
            parameters: a list of values for `?`, or a dict for `:name`.

        Yields:
            The rows.

        Raises:
            SnapshotReadOnly, IndexNotInSnapshot: the statement changes something, or its target is an index.

        Example:
            >>> earlier = coordinator.snapshot_records.open("latest", "shop")
            >>> [row["born"] for row in earlier.query("SELECT born FROM Person WHERE name = ?", ["Ada"])]
            [1815]
        """
        # The SQL engine takes long to import.
        from quiesce.client.sql.statements import StatementThread

        thread = StatementThread()
        blocking = ServedDatabase(self, thread)
        async with contextlib.aclosing(thread.stream_rows(lambda: blocking.query(statement, parameters))) as rows:
            async for row in rows:
                yield row

    async def _call(self, call: RpcCall[ResponseT]) -> ResponseT:
        """Send a request about this database."""
        request = call.request
        request.repository = self._repository
        request.snapshot_id = self.snapshot.id
        request.database = self.definition.name
        request.max_response_bytes = MESSAGE_BYTES
        if self.point is not None:
            request.until.CopyFrom(self.point.proto.position)
        return await self._client._call(call)  # noqa: SLF001  one library


class ServedDatabase:
    """The blocking form of AsyncServedDatabase. It is also a `PointDatabase`, for comparisons and snapshot files."""

    def __init__(self, database: AsyncServedDatabase, loop: CoroutineRunner) -> None:
        self.snapshot = database.snapshot
        self.point = database.point
        self.definition: Database = database.definition
        self.manifest = database.manifest
        self.from_encrypted_repository = database.from_encrypted_repository
        self._database = database
        self._loop = loop
        self._pages: list[PageSummary] | None = None

    def query(self, statement: str | Select, parameters: SqlParameters | None = None) -> Generator[Row]:
        """Run a SELECT, and yield its rows. A snapshot has no indexes, so a condition scans its class.

        Args:
            statement: the SELECT.
            parameters: a list of values for `?`, or a dict for `:name`.

        Yields:
            The rows.

        Raises:
            SnapshotReadOnly, IndexNotInSnapshot: the statement changes something, or its target is an index.

        Example:
            >>> earlier = coordinator.snapshot_records.open("latest", "shop")
            >>> [row["born"] for row in earlier.query("SELECT born FROM Person WHERE name = ?", ["Ada"])]
            [1815]
        """
        from quiesce.client.sql.statements import parse_argument, split_parameters
        from quiesce.sql.point_queries import query_point_database
        from quiesce.sql.public_results import convert_rows

        return convert_rows(query_point_database(self, parse_argument(statement, *split_parameters(parameters))))

    def list_pages(self) -> Sequence[PageSummary]:
        """Return the pages that have records, in the order of their record ids."""
        pages: list[PageSummary] = []
        while self._pages is None:
            response = self._call(rpc.SnapshotRecords.ListPages(skip=len(pages)))
            pages += (PageSummary(page.cluster, page.page, page.digest, page.records) for page in response.pages)
            if len(pages) >= response.total:
                self._pages = pages
        return self._pages

    def read_pages(self, pages: Iterable[PageSummary]) -> Iterator[list[records_pb2.Record]]:
        """Yield the records of pages. `PointDatabase.read_pages` has the details."""
        unrequested = iter(pages)
        pending = deque[PageSummary]()
        # The number of records of the first pending page that were already yielded.
        done = 0
        page_count = _FIRST_PAGES
        while True:
            pending += islice(unrequested, page_count - len(pending))
            if not pending:
                return
            requested = [messages.SnapshotPage(cluster=page.cluster, page=page.page) for page in pending]
            call = rpc.SnapshotRecords.ReadPages(pages=requested, skip=done)
            records = self._call(call).records
            if not records:
                raise QuiesceError(detail=f"the coordinator has sent no record of page {pending[0][:2]}")
            start = 0
            while start < len(records):
                batch = records[start : start + pending[0].records - done]
                start = start + len(batch)
                done = done + len(batch)
                if done == pending[0].records:
                    pending.popleft()
                    done = 0
                yield batch
            page_count = min(2 * page_count, _MAX_PAGES)

    def get_records(self, ids: Iterable[tuple[int, int]]) -> list[records_pb2.Record]:
        """Return the records that exist, in the given order. `PointDatabase.get_records` has the details."""
        valid_ids = [
            (cluster, position) for cluster, position in ids if 0 <= cluster < 1 << 32 and 0 <= position < 1 << 64
        ]
        # In this order, the ids of a page are in the same call.
        distinct = sorted(set(valid_ids))
        records = {
            (record.cluster, record.position): record
            for start in range(0, len(distinct), _IDS_PER_CALL)
            for record in self._fetch_records(distinct[start : start + _IDS_PER_CALL])
        }
        return [records[rid] for rid in valid_ids if rid in records]

    def _fetch_records(self, ids: Sequence[tuple[int, int]]) -> Sequence[records_pb2.Record]:
        record_ids = [records_pb2.RecordId(cluster=cluster, position=position) for cluster, position in ids]
        try:
            return self._call(rpc.SnapshotRecords.Get(ids=record_ids)).records
        except ReadTooLarge:
            if len(ids) == 1:
                raise
        return [*self._fetch_records(ids[: len(ids) // 2]), *self._fetch_records(ids[len(ids) // 2 :])]

    def read_segments(self) -> Iterator[messages.SnapshotSegment]:
        """Yield everything that the snapshot has of this database, as it is stored, in the order of the page table."""
        if self.point is not None:
            raise InvalidRequest(detail="only a snapshot has stored segments, so open it without `at`")
        done = 0
        while True:
            response = self._call(rpc.SnapshotRecords.ReadSegments(skip=done))
            yield from response.segments
            done += len(response.segments)
            if done >= response.total:
                return

    def _call(self, call: RpcCall[ResponseT]) -> ResponseT:
        return self._loop.run(self._database._call(call))  # noqa: SLF001  one library
