"""Goes through a checkpoint: visits every page in the order of the page table, and reads those that have changed.

The result must match the rolling checksums of the checkpoint. If it does not, the base or a stamp may be wrong, so all
records are read again without them. So a record that has changed on the disk never reaches a snapshot.
`compute_content_id` and `compute_store_content_id` return the content id that a snapshot would have, and upload
nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from quiesce.errors import DamagedStore, UnknownDatabase
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.v1.databases_pb2 import Database
from quiesce_core._native import segment_checksum
from quiesce_core.base.throttle import Throttle
from quiesce_core.daemon.process_pool import ProcessPool
from quiesce_core.snapshot.checksums import (
    RecordTally,
    Tallies,
    describe_differences,
    digest_definitions,
    digest_tallies,
    tally_table,
)
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.manifest import ManifestPosition
from quiesce_core.snapshot.pages import (
    DATABASE_PAGE,
    PageTable,
    SegmentRow,
    TableDatabase,
    compute_table_content_id,
    encode_database_segments,
)
from quiesce_node.worker.deltas import EncodedSegment, SignedBase, VersionReused
from quiesce_node.worker.priority import yield_processor
from quiesce_node.worker.reuse import BaseSnapshot, SegmentLocation

# Each reader holds a segment in memory, and one process fills the packs for all of them.
_MAX_READERS = 8
# A reader is at most so many pages ahead of the throttle. For fewer pages, it is not worth its start.
PAGES_PER_READER = 16
# A row without its place in a pack, and the result of `SegmentSink.encode_segment`.
ReadSegment = tuple[SegmentRow, EncodedSegment | None]


class _PageTask(NamedTuple):
    # Database number, record cluster and page.
    page: tuple[int, int, int]
    stamp: int
    bases: dict[int, SignedBase]


class TallyMismatch(Exception):
    """All records were read, and they do not match the checksums or counts of their store. The text says how."""


@dataclass(slots=True)
class SnapshotCounts:
    """The progress of a snapshot. The names and meanings are those of SnapshotProgress and ContentIdProgress."""

    pages_total: int = 0
    pages_done: int = 0
    # The part of `pages_done` whose packs are being uploaded.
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
        """Count pages and records from 0, because the pages are visited again. The bytes keep adding up."""
        self.pages_done = self.pages_reused = self.pages_matched = self.pages_uploaded = self.records = 0


class CheckpointWalk:
    """One pass through a checkpoint. `progress` is called after every page, and may raise an error to stop.

    With several `cores` this process forks, so `source` must be read-only.
    """

    def __init__(
        self,
        source: SnapshotSource,
        base: BaseSnapshot | None,
        throttle: Throttle,
        progress: Callable[[SnapshotCounts], None],
        cores: int = 1,
    ) -> None:
        self._source = source
        self._cores = cores
        self._base = base
        self._throttle = throttle
        self._progress = progress
        self._expected_tallies: Tallies = {}
        self.counts = SnapshotCounts()
        # False: the records alone say which pages exist, and no page is taken from the base.
        self.trusts_stamps = True
        # False: the pages with records are left out.
        self.with_records = True

    def begin(self, log_position: ManifestPosition, database_names: tuple[str, ...]) -> list[Database]:
        """Check the log position of the checkpoint, and return the databases to read; without names, all of them.

        Raises:
            UnknownDatabase: a named database does not exist.
            DamagedStore: the checkpoint has another log position.
        """
        index, term = self._source.applied
        if (index, term) != (log_position.index, log_position.term):
            expected_position = f"the log position {log_position.index}, {log_position.term}"
            detail = f"it is at index {index}, term {term}, not at {expected_position}"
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
        """Return the result of `build_table` if it matches the store. Otherwise call it again, without base and stamps.

        Args:
            databases: the result of `begin`.
            build_table: calls `visit_pages`, and returns the table of the segments.

        Raises:
            TallyMismatch: the table does not match, although all records were read.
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
            self.counts.reread_reason = difference
            self.restart(databases)

    def restart(self, databases: Sequence[Database]) -> None:
        """Count pages and records from 0, before another call of `visit_pages`."""
        self.counts.reset_pages()
        self._count_pages(databases)

    def _count_pages(self, databases: Sequence[Database]) -> None:
        self.counts.pages_total = len(databases) + sum(1 for database in databases for _ in self._iter_pages(database))
        self._progress(self.counts)

    def _iter_pages(self, database: Database) -> Iterable[tuple[int, int, int]]:
        if not self.with_records:
            return ()
        return (
            self._source.iter_page_stamps(database.id)
            if self.trusts_stamps
            else self._source.iter_occupied_pages(database.id)
        )

    def visit_pages(self, databases: Sequence[Database], sink: SegmentSink) -> None:
        """Pass every segment to `sink`. Raises the errors of `sink`, DamagedStore and PoolProcessFailed."""

        def read_page(task: _PageTask) -> Iterator[ReadSegment]:
            database_number, cluster, page = task.page
            segments = self._source.iter_page_segments(databases[database_number].id, cluster, page)
            return _encode_page(task, segments, sink)

        cores = min(self._cores, _MAX_READERS, self.counts.pages_total // PAGES_PER_READER)
        reader_count = cores if cores > 1 else 0
        # A fork lacks the other threads of the worker, so `read_page` must not use what they lock: the repository, the
        # throttle and the daemon's pipes. Results are taken in order, so packs do not depend on the number of readers.
        with closing(ProcessPool(read_page, reader_count, "fork")) as readers:
            pending: deque[Callable[[], None]] = deque()
            for add_to_sink in self._submit_pages(databases, sink, readers):
                pending.append(add_to_sink)
                if len(pending) > reader_count * PAGES_PER_READER:
                    pending.popleft()()
            for add_to_sink in pending:
                add_to_sink()

    def _submit_pages(
        self, databases: Sequence[Database], sink: SegmentSink, readers: ProcessPool[_PageTask, ReadSegment]
    ) -> Iterator[Callable[[], None]]:
        """Give the changed pages to the readers. For each page, yield a function that passes it to `sink`."""
        for database_number, database in enumerate(databases):
            yield partial(self._add_definition, database_number, database, sink)
            # The owner pages come from these records on the disk. So their checksums must come from there, too.
            dictionary_clusters = self._source.list_dictionary_clusters(database)
            for cluster, page, stamp in self._iter_pages(database):
                unchanged_segments = self._find_unchanged_segments(database, cluster, page, stamp)
                if unchanged_segments is not None and cluster not in dictionary_clusters:
                    yield partial(self._reuse_page, database_number, unchanged_segments, sink)
                else:
                    key = database_number, cluster, page
                    yield partial(self._add_page, readers.submit(_PageTask(key, stamp, sink.fetch_bases(key))), sink)

    def _add_definition(self, database_number: int, database: Database, sink: SegmentSink) -> None:
        """Add the pages of a database that have no records."""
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
        self.counts.pages_reused += bool(unchanged_segments)
        self._report_page_done()

    def _add_page(self, segments: Iterable[ReadSegment], sink: SegmentSink) -> None:
        matched_segments = uploaded_segments = 0
        for row, encoded in segments:
            self._throttle.consume(row.raw_length)
            is_new = sink.add_segment(row, encoded)
            uploaded_segments += is_new
            matched_segments += not is_new
            self.counts.records += row.records
            self.counts.bytes_read += row.raw_length
        self.counts.bytes_downloaded = sink.bytes_downloaded
        self.counts.pages_uploaded += bool(uploaded_segments)
        self.counts.pages_matched += bool(matched_segments and not uploaded_segments)
        self._report_page_done()

    def _report_page_done(self) -> None:
        self.counts.pages_done += 1
        self._progress(self.counts)


def _encode_page(task: _PageTask, segments: Iterable[tuple[bytes, int]], sink: SegmentSink) -> Iterator[ReadSegment]:
    """Do all work that needs the raw bytes, so that these never leave a reader."""
    _, cluster, page = task.page
    for segment, (raw, records) in enumerate(segments):
        yield_processor(len(raw))
        checksum = b"" if cluster == DATABASE_PAGE else segment_checksum(page, raw)
        row = SegmentRow(*task.page, segment, compute_digest(raw), records, len(raw), 0, 0, 0, task.stamp, checksum)
        yield row, sink.encode_segment(row, raw, task.bases.get(segment))
        yield_processor(len(raw))


def select_databases(databases: list[Database], names: tuple[str, ...]) -> list[Database]:
    """Return the databases with these names, or all, sorted by name.

    Raises:
        UnknownDatabase: a database does not exist.
    """
    by_name = {database.name: database for database in databases}
    for name in names:
        if name not in by_name:
            raise UnknownDatabase(database=name)
    return [by_name[name] for name in sorted(set(names) or by_name)]


def compute_content_id(walk: CheckpointWalk, log_position: ManifestPosition, database_names: tuple[str, ...]) -> str:
    """Read all records of the named databases, or of all if there are no names. Return their content id.

    Raises:
        UnknownDatabase: a named database does not exist.
        DamagedStore: the checkpoint is damaged, or has another log position.
        TallyMismatch: the records do not match their checksums or counts.
    """
    walk.trusts_stamps = False
    databases = walk.begin(log_position, database_names)
    return compute_table_content_id(walk.build_checked_table(databases, partial(_build_digest_table, walk, databases)))


def compute_store_content_id(
    source: SnapshotSource, progress: Callable[[SnapshotCounts], None] = lambda _: None
) -> str:
    """Return the content id of the result of `compute_store_table`."""
    return compute_table_content_id(compute_store_table(source, progress))


def compute_store_table(
    source: SnapshotSource,
    progress: Callable[[SnapshotCounts], None],
    database_names: tuple[str, ...] = (),
    *,
    with_records: bool = True,
) -> PageTable:
    """Return the digests that a snapshot of the named databases, or of all, would have.

    Without `with_records`, the table has only the definitions and the owner pages.
    """
    walk = CheckpointWalk(source, None, Throttle(0), progress)
    walk.with_records = with_records
    return _build_digest_table(walk, select_databases(source.list_databases(), database_names))


def _build_digest_table(walk: CheckpointWalk, databases: Sequence[Database]) -> PageTable:
    sink = DigestSink()
    walk.visit_pages(databases, sink)
    return PageTable([TableDatabase(database.name, database.id) for database in databases], [], sink.rows)


class DigestSink:
    """Collects the data of each segment that the content id and the tallies depend on."""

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
        """Encode nothing."""

    def add_segment(self, row: SegmentRow, _encoded: EncodedSegment | None) -> bool:
        """Add a segment that was read."""
        self.rows.append(row)
        return False


class SnapshotSource(Protocol):
    """Implemented by `quiesce_node.store.CheckpointReader`."""

    @property
    def applied(self) -> tuple[int, int]:
        """The (index, term) of the last applied entry."""

    @property
    def level(self) -> int:
        """The level of the cluster."""

    @property
    def next_database(self) -> int:
        """The lowest id that no database has ever had."""

    def list_accounts(self) -> list[Account]:
        """Return the accounts of all users."""

    def list_databases(self) -> list[Database]:
        """Return the databases, without `system`."""

    def list_dictionary_clusters(self, database: Database) -> set[int]:
        """Return the record clusters from whose records the owner pages are computed."""

    def iter_owner_pages(self, database: Database, on_read: Callable[[int], None]) -> Iterable[tuple[int, bytes]]:
        """Yield (page number, bytes) of the owner pages. `on_read` gets numbers of bytes that were read for them."""

    def read_tallies(self, database: Database) -> dict[int, RecordTally]:
        """Return count and rolling checksum of each record cluster."""

    def iter_occupied_pages(self, database_id: int) -> Iterable[tuple[int, int, int]]:
        """Yield (cluster, page, stamp) of every page that has records, in order, even if it has no stamp."""

    def iter_page_stamps(self, database_id: int) -> Iterable[tuple[int, int, int]]:
        """Yield (cluster, page, stamp) of every page that was ever written, in order."""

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
        """Return the bases for the deltas of a page, by the number of their segment."""

    def encode_segment(self, row: SegmentRow, raw: bytes, base: SignedBase | None) -> EncodedSegment | None:
        """Return the second argument for `add_segment`. It may run in a reader, so it must only compute."""

    def add_segment(self, row: SegmentRow, encoded: EncodedSegment | None) -> bool:
        """Receive a segment that was read. Return whether its content is new."""
