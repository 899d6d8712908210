"""Walks a checkpoint in page table order, reads the pages that changed, and passes all segments to a `SegmentSink`.

A page counts as unchanged if its stamp, the log index of its last change, matches the base snapshot. The result is
verified against the checkpoint's "tallies": the record count and rolling checksum of each record cluster. A mismatch
may be caused by a wrong stamp, base or table reader, so the walk then reads all records again without them. If the
mismatch persists, the walk fails, so a record that was corrupted on disk never ends up in a snapshot.

`compute_content_id` and `compute_store_content_id` use the same walk to compute a content id without uploading.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from quiesce.errors import DamagedStore, UnknownDatabase
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.v1.databases_pb2 import Database
from quiesce_core._native import segment_checksum, segment_digest
from quiesce_core.base.throttle import Throttle
from quiesce_core.snapshot.checksums import (
    RecordTally,
    Tallies,
    describe_differences,
    digest_definitions,
    digest_tallies,
    tally_table,
)
from quiesce_core.snapshot.manifest import ManifestPosition
from quiesce_core.snapshot.pages import (
    DATABASE_PAGE,
    PageTable,
    SegmentRow,
    TableDatabase,
    compute_table_content_id,
    encode_database_segments,
)
from quiesce_node.store.table_reader import TableReader
from quiesce_node.worker.deltas import EncodedSegment, SignedBase, VersionReused
from quiesce_node.worker.reuse import BaseSnapshot, SegmentLocation

# One thread fills the packs for all others, and each thread holds a few segments in memory.
_MAX_THREADS = 8
_SEGMENTS_PER_THREAD = 2
# Bounds the unchanged pages that wait behind a page that is still being read.
_MAX_PENDING_PAGES = 1024
# A page table row that has no pack location yet, and the result of `SegmentSink.encode_segment`.
ReadSegment = tuple[SegmentRow, EncodedSegment | None]


class _PageTask(NamedTuple):
    # Database number, record cluster and page.
    page: tuple[int, int, int]
    stamp: int
    bases: dict[int, SignedBase]


class _PendingPage(NamedTuple):
    add_to_sink: Callable[[], None]
    # Whether the page is being read, and will hold a segment in memory until it is added.
    is_read: bool = False


class _SegmentThreads:
    """The threads that read and encode segments. With one core there are none, and the consumer does the work."""

    def __init__(self, cores: int) -> None:
        self._count = min(cores, _MAX_THREADS) if cores > 1 else 0
        self._executor = ThreadPoolExecutor(self._count, "segments") if self._count else None
        self.read_ahead = self._count * _SEGMENTS_PER_THREAD

    def submit[Result](self, work: Callable[[], Result]) -> Callable[[], Result]:
        """Start `work`, and return a function that waits for its result."""
        return self._executor.submit(work).result if self._executor else work

    def run_in_order[Result](self, tasks: Iterable[Callable[[], Result]]) -> Iterator[Result]:
        """Yield the results of the tasks, and keep one further task running in each thread."""
        pending: deque[Callable[[], Result]] = deque()
        for task in tasks:
            pending.append(self.submit(task))
            if len(pending) > self._count:
                wait_for_result = pending.popleft()
                yield wait_for_result()
        for wait_for_result in pending:
            yield wait_for_result()

    def close(self) -> None:
        if self._executor:
            self._executor.shutdown(cancel_futures=True)


class TallyMismatch(Exception):
    """The records do not match the store's checksums or counts, even after reading all of them."""


@dataclass(slots=True)
class SnapshotCounts:
    """The progress of a snapshot. See the fields with the same names in SnapshotProgress and ContentIdProgress."""

    pages_total: int = 0
    pages_done: int = 0
    # The pages in `pages_done` whose packs are still being uploaded.
    pages_in_flight: int = 0
    pages_reused: int = 0
    pages_matched: int = 0
    pages_uploaded: int = 0
    bytes_read: int = 0
    bytes_uploaded: int = 0
    bytes_downloaded: int = 0
    records: int = 0
    checksum: str = ""
    definitions_digest: str = ""
    reread_reason: str = ""
    diverged: bool = False

    def reset_pages(self) -> None:
        """Reset the page and record counts for another pass. The byte counts keep accumulating."""
        self.pages_done = 0
        self.pages_reused = 0
        self.pages_matched = 0
        self.pages_uploaded = 0
        self.records = 0


class CheckpointWalk:
    """Visits the pages of a checkpoint. `progress` is called after every page, and may raise an error to cancel.

    `tables` is a faster way to read the records of `source`. It is not used again after a mismatch.
    """

    def __init__(
        self,
        source: SnapshotSource,
        base: BaseSnapshot | None,
        throttle: Throttle,
        progress: Callable[[SnapshotCounts], None],
        cores: int = 1,
        tables: TableReader | None = None,
    ) -> None:
        self._source = source
        self._cores = cores
        self._tables = tables
        self._base = base
        self._throttle = throttle
        self._progress = progress
        self._expected_tallies: Tallies = {}
        self.counts = SnapshotCounts()
        # If False, pages are found by scanning the records, and every page is read instead of taken from the base.
        self.trusts_stamps = True

    def begin(self, log_position: ManifestPosition, database_names: tuple[str, ...]) -> list[Database]:
        """Prepare the walk, and return the databases to read. An empty `database_names` selects all databases.

        This checks the checkpoint's log position, loads the record counts and checksums ("tallies") that the result
        must match, and counts the pages for progress reports.

        Raises:
            UnknownDatabase: a requested database does not exist.
            DamagedStore: the checkpoint is not at `log_position`.
        """
        index, term = self._source.applied
        if (index, term) != (log_position.index, log_position.term):
            expected_position = f"index {log_position.index}, term {log_position.term}"
            detail = f"it is at index {index}, term {term}, but should be at {expected_position}"
            raise DamagedStore(path="the checkpoint", detail=detail)

        databases = select_databases(self._source.list_databases(), database_names)
        self._expected_tallies = {
            (database.name, cluster): tally
            for database in databases
            for cluster, tally in self._source.read_tallies(database).items()
        }
        self.counts.checksum = digest_tallies(self._expected_tallies)
        self.counts.definitions_digest = digest_definitions(databases)
        self._count_pages(databases)
        return databases

    def build_checked_table(self, databases: Sequence[Database], build_table: Callable[[], PageTable]) -> PageTable:
        """Build a page table, and verify it against the store's record counts and rolling checksums.

        The first pass relies on the page stamps, the base snapshot and the table reader, which may be wrong. After a
        mismatch, the table is therefore built once more, this time by reading every record through RocksDB.

        Args:
            databases: the result of `begin`.
            build_table: calls `visit_pages`, and returns the resulting page table.

        Raises:
            TallyMismatch: the table does not match, even though all records were read.
        """
        while True:
            try:
                table = build_table()
                difference = next(describe_differences(tally_table(table), self._expected_tallies), None)
            except VersionReused as error:
                difference = str(error)
            if difference is None:
                return table
            if not self.trusts_stamps:
                raise TallyMismatch(difference)
            self.trusts_stamps = False
            self._tables = None
            self.counts.reread_reason = difference
            self.restart(databases)

    def restart(self, databases: Sequence[Database]) -> None:
        """Reset the progress counts before another call to `visit_pages`."""
        self.counts.reset_pages()
        self._count_pages(databases)

    def _count_pages(self, databases: Sequence[Database]) -> None:
        record_pages = sum(1 for database in databases for _ in self._iter_pages(database))
        # Each database also has one page for its definition.
        self.counts.pages_total = len(databases) + record_pages
        self._progress(self.counts)

    def _iter_pages(self, database: Database) -> Iterable[tuple[int, int, int]]:
        """Return (record cluster, page, stamp) for each page of records that this pass must visit."""
        if self.trusts_stamps:
            return self._source.iter_page_stamps(database.id)
        return self._source.iter_occupied_pages(database.id)

    def visit_pages(self, databases: Sequence[Database], sink: SegmentSink) -> None:
        """Pass every segment of the databases to `sink`, in page table order.

        Threads read and encode the changed pages a bounded distance ahead. Their results are consumed in order, so the
        packs do not depend on the number of threads. Raises DamagedStore, and any error from `sink`.
        """
        with closing(_SegmentThreads(self._cores)) as threads:
            pending: deque[_PendingPage] = deque()
            read_count = 0
            for page in self._submit_pages(databases, sink, threads):
                pending.append(page)
                read_count += page.is_read
                # An unchanged page waits only if an earlier page is still being read.
                while pending and (
                    not pending[0].is_read or read_count > threads.read_ahead or len(pending) > _MAX_PENDING_PAGES
                ):
                    oldest = pending.popleft()
                    read_count -= oldest.is_read
                    oldest.add_to_sink()
            for page in pending:
                page.add_to_sink()

    def _submit_pages(
        self, databases: Sequence[Database], sink: SegmentSink, threads: _SegmentThreads
    ) -> Iterator[_PendingPage]:
        """Yield every page in order, and start reading those that have changed."""
        for database_number, database in enumerate(databases):
            yield _PendingPage(partial(self._add_definition, database_number, database, sink))
            # The owner pages of dictionary indexes are computed from the records on disk. Always read those record
            # clusters, so that the checksums verify the same data.
            dictionary_clusters = self._source.list_dictionary_clusters(database)
            for cluster, page, stamp in self._iter_pages(database):
                unchanged_segments = self._find_unchanged_segments(database, cluster, page, stamp)
                if unchanged_segments is not None and cluster not in dictionary_clusters:
                    yield _PendingPage(partial(self._reuse_page, database_number, unchanged_segments, sink))
                else:
                    key = database_number, cluster, page
                    task = _PageTask(key, stamp, sink.fetch_bases(key))
                    segments = self._start_reading(database.id, task, sink, threads)
                    yield _PendingPage(partial(self._add_page, segments, sink), is_read=True)

    def _start_reading(
        self, database_id: int, task: _PageTask, sink: SegmentSink, threads: _SegmentThreads
    ) -> Iterator[ReadSegment]:
        """Let a thread read a page with the table reader. If it cannot, the returned iterator reads through RocksDB."""
        _, cluster, page = task.page

        def read_from_tables() -> list[ReadSegment] | None:
            segments = self._tables.read_page(database_id, cluster, page) if self._tables else None
            return None if segments is None else list(_encode_page(task, segments, sink))

        def iter_segments() -> Iterator[ReadSegment]:
            if (encoded_segments := wait_for_tables()) is not None:
                yield from encoded_segments
                return
            # A page of large records can hold gigabytes, so it is streamed.
            segments = enumerate(self._source.iter_page_segments(database_id, cluster, page))
            yield from threads.run_in_order(
                partial(_encode_segment, task, number, raw, records, sink) for number, (raw, records) in segments
            )

        wait_for_tables = threads.submit(read_from_tables)
        return iter_segments()

    def _add_definition(self, database_number: int, database: Database, sink: SegmentSink) -> None:
        """Add a database's metadata pages: its definition, and the owner pages of its dictionary indexes."""
        task = _PageTask((database_number, DATABASE_PAGE, 0), stamp=0, bases={})
        self._add_page(_encode_page(task, encode_database_segments(database), sink), sink)
        for page, raw in self._source.iter_owner_pages(database, self._count_bytes_read):
            self.counts.pages_total += 1
            task = _PageTask((database_number, DATABASE_PAGE, page), stamp=0, bases={})
            self._add_page(_encode_page(task, [(raw, 0)], sink), sink)

    def _count_bytes_read(self, length: int) -> None:
        self._throttle.consume(length)
        self.counts.bytes_read += length
        self._progress(self.counts)

    def _find_unchanged_segments(
        self, database: Database, cluster: int, page: int, stamp: int
    ) -> list[tuple[SegmentRow, SegmentLocation]] | None:
        if self._base is None or not self.trusts_stamps:
            return None
        return self._base.find_unchanged_segments(database.name, database.id, cluster, page, stamp)

    def _reuse_page(
        self, database_number: int, unchanged_segments: list[tuple[SegmentRow, SegmentLocation]], sink: SegmentSink
    ) -> None:
        for row, location in unchanged_segments:
            sink.reuse_segment(database_number, row, location)
            self.counts.records += row.records
        if unchanged_segments:
            self.counts.pages_reused += 1
        self._report_page_done()

    def _add_page(self, segments: Iterable[ReadSegment], sink: SegmentSink) -> None:
        """Pass a page that was read to `sink`. It counts as uploaded if any segment is new, and else as matched."""
        has_segments = False
        has_new_segments = False
        for row, encoded in segments:
            self._throttle.consume(row.raw_length)
            has_segments = True
            if sink.add_segment(row, encoded):
                has_new_segments = True
            self.counts.records += row.records
            self.counts.bytes_read += row.raw_length

        self.counts.bytes_downloaded = sink.bytes_downloaded
        if has_new_segments:
            self.counts.pages_uploaded += 1
        elif has_segments:
            self.counts.pages_matched += 1
        self._report_page_done()

    def _report_page_done(self) -> None:
        self.counts.pages_done += 1
        self._progress(self.counts)


def _encode_page(task: _PageTask, segments: Iterable[tuple[bytes, int]], sink: SegmentSink) -> Iterator[ReadSegment]:
    """Encode a page's segments, given as (raw bytes, record count), one after another."""
    return (_encode_segment(task, number, raw, records, sink) for number, (raw, records) in enumerate(segments))


def _encode_segment(task: _PageTask, segment: int, raw: bytes, records: int, sink: SegmentSink) -> ReadSegment:
    """Hash and compress a segment, and return it with its page table row. The sink fills in the pack location later."""
    database_number, cluster, page = task.page
    # DATABASE_PAGE is a pseudo record cluster for database metadata, so it has no records to checksum.
    checksum = b"" if cluster == DATABASE_PAGE else segment_checksum(page, raw)
    row = SegmentRow(
        database=database_number,
        cluster=cluster,
        page=page,
        segment=segment,
        digest=segment_digest(raw),
        records=records,
        raw_length=len(raw),
        pack=0,
        offset=0,
        stored_length=0,
        stamp=task.stamp,
        checksum=checksum,
    )
    return row, sink.encode_segment(row, raw, task.bases.get(segment))


def select_databases(databases: list[Database], names: tuple[str, ...]) -> list[Database]:
    """Return the databases with the given names, sorted by name. An empty `names` selects all databases.

    Raises:
        UnknownDatabase: a database does not exist.
    """
    by_name = {database.name: database for database in databases}
    for name in names:
        if name not in by_name:
            raise UnknownDatabase(database=name)
    return [by_name[name] for name in sorted(set(names) or by_name)]


def compute_content_id(walk: CheckpointWalk, log_position: ManifestPosition, database_names: tuple[str, ...]) -> str:
    """Read all records in the given databases, or in all databases if none are given, and return their content id.

    Raises:
        UnknownDatabase: a requested database does not exist.
        DamagedStore: the checkpoint is damaged, or is not at `log_position`.
        TallyMismatch: the records do not match their checksums or counts.
    """
    walk.trusts_stamps = False
    databases = walk.begin(log_position, database_names)
    return compute_table_content_id(walk.build_checked_table(databases, partial(_build_digest_table, walk, databases)))


def compute_store_content_id(
    source: SnapshotSource, progress: Callable[[SnapshotCounts], None] = lambda _: None
) -> str:
    """Return the content id that a snapshot of all databases in a store would have."""
    return compute_table_content_id(compute_store_table(source, progress))


def compute_store_table(source: SnapshotSource, progress: Callable[[SnapshotCounts], None]) -> PageTable:
    """Return the page table, without pack locations, that a snapshot of all databases would have."""
    walk = CheckpointWalk(source, None, Throttle(0), progress)
    return _build_digest_table(walk, select_databases(source.list_databases(), ()))


def _build_digest_table(walk: CheckpointWalk, databases: Sequence[Database]) -> PageTable:
    sink = DigestSink()
    walk.visit_pages(databases, sink)
    return PageTable([TableDatabase(database.name, database.id) for database in databases], [], sink.rows)


class DigestSink:
    """A `SegmentSink` that stores nothing. It only collects the rows needed for the content id and the tallies."""

    bytes_downloaded = 0

    def __init__(self) -> None:
        self.rows: list[SegmentRow] = []

    def reuse_segment(self, database: int, row: SegmentRow, _location: SegmentLocation) -> None:
        """Add an unchanged segment of the base."""
        self.rows.append(replace(row, database=database))

    def fetch_bases(self, _page: tuple[int, int, int]) -> dict[int, SignedBase]:
        """Return no bases, because nothing is stored."""
        return {}

    def encode_segment(self, _row: SegmentRow, _raw: bytes, _base: SignedBase | None) -> None:
        """Skip compression, because nothing is stored."""

    def add_segment(self, row: SegmentRow, _encoded: EncodedSegment | None) -> bool:
        """Add a segment that was read."""
        self.rows.append(row)
        return False


class SnapshotSource(Protocol):
    """Read access to the store that is being walked. Implemented by `quiesce_node.store.CheckpointReader`."""

    @property
    def applied(self) -> tuple[int, int]:
        """The (index, term) of the last applied entry."""

    @property
    def level(self) -> int:
        """The cluster level."""

    @property
    def next_database(self) -> int:
        """The next database id to be allocated."""

    def list_accounts(self) -> list[Account]:
        """Return the accounts of all users."""

    def list_databases(self) -> list[Database]:
        """Return all databases except `system`."""

    def list_dictionary_clusters(self, database: Database) -> set[int]:
        """Return the record clusters from whose records the owner pages are computed."""

    def iter_owner_pages(self, database: Database, on_read: Callable[[int], None]) -> Iterable[tuple[int, bytes]]:
        """Yield (page number, bytes) for each owner page. `on_read` receives the size of each read in bytes."""

    def read_tallies(self, database: Database) -> dict[int, RecordTally]:
        """Return the record count and rolling checksum of each record cluster."""

    def iter_occupied_pages(self, database_id: int) -> Iterable[tuple[int, int, int]]:
        """Yield (cluster, page, stamp) for every non-empty page, in order, even if its stamp is missing."""

    def iter_page_stamps(self, database_id: int) -> Iterable[tuple[int, int, int]]:
        """Yield (cluster, page, stamp) for every page that was ever written, in order."""

    def iter_page_segments(self, database_id: int, cluster: int, page: int) -> Iterable[tuple[bytes, int]]:
        """Yield the segments of a page as (bytes, number of records)."""


class SegmentSink(Protocol):
    """Receives the segments of a checkpoint."""

    @property
    def bytes_downloaded(self) -> int:
        """Total bytes that were downloaded for these segments."""

    def reuse_segment(self, database: int, row: SegmentRow, location: SegmentLocation) -> None:
        """Receive an unchanged segment of the base."""

    def fetch_bases(self, page: tuple[int, int, int]) -> dict[int, SignedBase]:
        """Return a page's delta bases by segment number."""

    def encode_segment(self, row: SegmentRow, raw: bytes, base: SignedBase | None) -> EncodedSegment | None:
        """Encode a segment for `add_segment`. This may run in any thread, so it must have no side effects."""

    def add_segment(self, row: SegmentRow, encoded: EncodedSegment | None) -> bool:
        """Receive a segment that was read. Return whether its content is new."""
