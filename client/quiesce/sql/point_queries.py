"""Runs read-only SQL on a database at a recovery point, without restoring it. Indexes are not available.

`query_point_database` runs one query. `PointScriptSession` runs several statements with variables, as the console does.
"""

import contextlib
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence
from typing import Any, NoReturn

from quiesce.errors import DatabaseImporting, IndexNotInSnapshot, QuiesceError, SnapshotReadOnly
from quiesce.indexing import KeyInterval
from quiesce.records import RID, RawRecord
from quiesce.records.point_database import PageSummary, PointDatabase
from quiesce.records.schema import Schema
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.execution import StatementResult, WriteStatement, run_query
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.rows import SqlRow
from quiesce.sql.scripts import ScriptSession, ScriptStep
from quiesce.sql.variables import walk_syntax_tree
from quiesce.v1.databases_pb2 import DATABASE_STATE_IMPORTING, Database, SchemaChange
from quiesce.v1.records_pb2 import Operation


def query_point_database(database: PointDatabase, statement: object) -> Generator[SqlRow]:
    """Yield the rows of a SELECT, given as text or syntax tree. A restored cluster would return the same rows.

    Raises:
        SnapshotReadOnly: the statement is a write statement.
        IndexNotInSnapshot: the target is an index.
        DatabaseImporting: the database was being imported at the recovery point.
        InvalidStatement, UnknownClass, StatementTooLarge, ...: as for a query on a cluster.
    """
    parsed = parse_statement(statement) if isinstance(statement, str) else statement
    check_read_only(parsed, database.definition.name)
    return run_query(PointView(database), parsed)


def check_read_only(statement: object, database_name: str) -> None:
    """Raise SnapshotReadOnly for any write statement, even if it would match no records."""
    if any(isinstance(node, WriteStatement) for node in walk_syntax_tree(statement)):
        raise SnapshotReadOnly(database=database_name)


def build_visible_definition(database: PointDatabase) -> Database:
    """Return the database definition as clients saw it, without record clusters that were still being imported.

    Raises:
        DatabaseImporting: the whole database was being imported.
    """
    stored = database.definition
    if stored.state == DATABASE_STATE_IMPORTING:
        raise DatabaseImporting(database=stored.name)
    visible = Database()
    visible.CopyFrom(stored)
    visible.ClearField("allocation")
    del visible.clusters[:]
    visible.clusters.extend(cluster for cluster in stored.clusters if not cluster.importing)
    return visible


class PointScriptSession(ScriptSession):
    """A script session on a database at a recovery point."""

    def __init__(self, database: PointDatabase) -> None:
        super().__init__(PointView(database))
        self._database_name = database.definition.name

    def execute(self, step: ScriptStep) -> StatementResult:
        """Run a statement. Raises SnapshotReadOnly for a write, even inside a transaction."""
        check_read_only(step, self._database_name)
        return super().execute(step)


class PointView(DatabaseView):
    """A view of a database at a recovery point. Its state never changes, so it also serves as the `DatabaseAccess`.

    `on_read` is called with the number of records read so far and the total, so that a long query without matches is
    not mistaken for a stall. The constructor raises DatabaseImporting if the database was being imported.
    """

    def __init__(self, database: PointDatabase, on_read: Callable[[int, int], None] = lambda *_: None) -> None:
        self._on_read = on_read
        self._database = database
        self.schema = Schema(build_visible_definition(database), has_index_entries=False)

    def list_pages(self) -> list[PageSummary]:
        """Return the pages that contain visible records, ordered by record id."""
        return [page for page in self._database.list_pages() if page.cluster in self.schema.clusters]

    def read_pages(self, pages: Iterable[PageSummary]) -> Iterator[list[RawRecord]]:
        """Yield the records in the given pages, and report progress. See `PointDatabase.read_pages`."""
        pages = list(pages)
        done = 0
        total = sum(page.records for page in pages)
        for batch in self._database.read_pages(pages):
            done += len(batch)
            self._on_read(done, total)
            yield list(map(RawRecord.from_proto, batch))

    # --- DatabaseView

    def scan_clusters(self, cluster_ids: Container[int]) -> Iterator[list[RawRecord]]:
        """Yield the records in the given record clusters, reading ahead across their boundaries."""
        return self.read_pages(page for page in self.list_pages() if page.cluster in cluster_ids)

    def scan(
        self, *, class_name: str | None = None, cluster: int | None = None, limit: int = 0
    ) -> Iterator[list[RawRecord]]:
        """Yield records as described in DatabaseView.scan. With a limit, only the pages that it needs are read."""
        cluster_ids = set(self.schema.clusters)
        if class_name is not None:
            cluster_ids = set(self.schema.list_cluster_ids(class_name))
        elif cluster is not None:
            cluster_ids = cluster_ids & {cluster}
        pages = _limit_pages((page for page in self._database.list_pages() if page.cluster in cluster_ids), limit)
        count = 0
        for batch in self.read_pages(pages):
            yield batch[: limit - count] if limit else batch
            count += len(batch)
            if limit and count >= limit:
                return

    def fetch_batch(self, rids: Sequence[RID]) -> list[RawRecord]:
        """Return the records that exist at the recovery point, with one read."""
        self._on_read(0, 0)
        ids = [rid for rid in rids if rid.cluster in self.schema.clusters]
        if not ids:
            return []
        return list(map(RawRecord.from_proto, self._database.get_records([rid.parts for rid in ids])))

    def look_up(self, index: str, keys: Sequence[Sequence[Any]]) -> NoReturn:  # noqa: ARG002
        """Raise IndexNotInSnapshot. The planner never chooses an index here."""
        self.scan_index(index)

    def read_ranges(self, index: str, ranges: Sequence[KeyInterval], **_: int) -> NoReturn:  # noqa: ARG002
        """Raise IndexNotInSnapshot. The planner never chooses an index here."""
        self.scan_index(index)

    def scan_index(self, index: str) -> NoReturn:
        """Raise IndexNotInSnapshot."""
        raise IndexNotInSnapshot(index=index)

    # --- DatabaseAccess

    def open_view(self) -> contextlib.nullcontext[PointView]:
        """Return a context manager that yields this view."""
        return contextlib.nullcontext(self)

    def write_records(
        self,
        writes: Sequence[RecordWrite],  # noqa: ARG002
        statement_id: int,  # noqa: ARG002
        *,
        continues: bool = False,  # noqa: ARG002
        expectations: Sequence[Operation] = (),  # noqa: ARG002
    ) -> NoReturn:
        """Raise SnapshotReadOnly."""
        raise SnapshotReadOnly(database=self.schema.name)

    def alter_schema(self, changes: Sequence[SchemaChange]) -> NoReturn:  # noqa: ARG002
        """Raise SnapshotReadOnly."""
        raise SnapshotReadOnly(database=self.schema.name)

    def is_view_lost(self, error: QuiesceError) -> bool:  # noqa: ARG002
        """Return False, because this view cannot be lost."""
        return False


def _limit_pages(pages: Iterable[PageSummary], limit: int) -> list[PageSummary]:
    """Return enough leading pages to cover `limit` records, or all pages if `limit` is 0."""
    selected = []
    count = 0
    for page in pages:
        if limit and count >= limit:
            break
        selected.append(page)
        count += page.records
    return selected
