"""The workers of a restore. Each task loads a range of pages (`load_pages`), or reads one back (`digest_pages`).

A worker plans its own requests for packs, but sends them through its parent's open repository. All workers therefore
share one limit on parallel requests, one measurement of the link, one download cache and one report of outages, and
they need neither keys nor credentials. See docs/decisions/0240-each-restore-worker-owns-a-range.md.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from operator import methodcaller
from pathlib import Path
from typing import NamedTuple, cast

from quiesce.errors import ChangesDoNotFit, DamagedObject, RestoreWorkerFailed
from quiesce.v1.databases_pb2 import Database
from quiesce_core.daemon.process_pool import PoolProcessFailed, ProcessPool, TaskParent
from quiesce_core.repository import ObjectStore, RecoveryPoint, Repository
from quiesce_core.repository.snapshots.pack_reads import PARALLEL_REQUESTS, PackFetcher, Segment
from quiesce_core.repository.snapshots.point_pages import PointPage
from quiesce_core.repository.storage.gateway import HangDetector
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.pages import (
    DATABASE_PAGE,
    PageTable,
    SegmentRow,
    describe_segment,
    encode_database_segments,
    get_position_range,
)
from quiesce_node.store import CheckpointReader
from quiesce_node.store.table_writers import LoadTarget, WrittenRecords, open_record_writer


@contextmanager
def start_restore_workers(point: RecoveryPoint, count: int, on_wait: Callable[[], None]) -> Iterator[ProcessPool]:
    """Start `count` workers that can read `point`. With fewer than two, the caller's thread does their work.

    See `ProcessPool` for `on_wait`.

    Raises:
        RestoreWorkerFailed: a worker process exited or stopped responding.
        RepositoryUnreachable: the repository is a directory that hangs.
    """
    hang_detector = HangDetector([point.repository.location], time.monotonic())

    def check_while_waiting() -> None:
        if (hang := hang_detector.find_hang()) is not None:
            raise hang
        on_wait()

    has_processes = count > 1
    workers = ProcessPool(
        __name__,
        count if has_processes else 0,
        serve=lambda call_method: call_method(point.repository.objects),
        parallel_requests=PARALLEL_REQUESTS,
        inherited_files=[point.share_changes()] if has_processes else [],
        on_wait=check_while_waiting,
    )
    with closing(workers):
        try:
            yield workers
        except PoolProcessFailed as failure:
            raise RestoreWorkerFailed(detail=failure.detail) from failure


class _ParentStore:
    """The part of an `ObjectStore` that a `PackFetcher` needs to fetch segments. The parent's store does the work."""

    def __init__(self, parent: TaskParent, location: str) -> None:
        self._parent = parent
        self.location = location

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        data: bytes = self._parent.request(methodcaller("get_range", name, offset, length))
        return data

    def to_stored_name(self, name: str) -> str:
        stored_name: str = self._parent.request(methodcaller("to_stored_name", name))
        return stored_name


class PackSource(NamedTuple):
    """The packs of a snapshot. Unlike a `RecoveryPoint`, this can be sent to a worker."""

    location: str
    snapshot: Manifest
    # The digests from the page table.
    packs: list[bytes]

    def open_fetcher(self, parent: TaskParent) -> PackFetcher:
        """Return a fetcher that reads through the parent."""
        repository = Repository(cast("ObjectStore", _ParentStore(parent, self.location)), repository_id="")
        return PackFetcher(repository, self.snapshot, PageTable([], self.packs, []))


class LoadProgress(NamedTuple):
    """What `load_pages` has done since its previous report."""

    # In the unit of `count_progress_rows`.
    rows: int = 0
    records: int = 0
    bytes_read: int = 0


def count_progress_rows(page: PointPage) -> int:
    """Return how much a page adds to the progress: its rows in the snapshot, or 1 if it was created later."""
    return len(page.rows) or 1


class LoadedPages(NamedTuple):
    """The result of `load_pages`."""

    written: WrittenRecords
    # The new rows of the pages that had archived changes, by database id.
    merged_rows: dict[int, list[SegmentRow]]


class DatabaseUnreadable(Exception):
    """A page of a database is damaged, or its changes do not fit. The parent adds the remedy to `error`."""

    def __init__(self, database_id: int, error: DamagedObject | ChangesDoNotFit) -> None:
        super().__init__(database_id, error)
        self.database_id = database_id
        self.error = error


def load_pages(source: PackSource, pages: Sequence[PointPage], target: LoadTarget, parent: TaskParent) -> LoadedPages:
    """Fetch and verify consecutive pages, merge their archived changes, and write them to table files.

    The progress items are of type `LoadProgress`.

    Raises:
        DatabaseUnreadable: a segment is missing or damaged, or a change cannot be applied.
        The errors of `RecordWriter`, and of the repository's storage.
    """
    fetcher = source.open_fetcher(parent)
    merged_rows: dict[int, list[SegmentRow]] = {}
    reported_bytes = 0

    def write_segment(page: PointPage, row: SegmentRow, raw: bytes) -> None:
        nonlocal reported_bytes
        # The checksum was verified when the segment was read, so the writer need not hash the records again.
        writer.add_segment((page.database_id, page.cluster), page.number, raw, row.checksum)
        if page.changes is not None:
            merged_rows.setdefault(page.database_id, []).append(row)
        new_bytes = fetcher.bytes_read - reported_bytes
        reported_bytes += new_bytes
        parent.report(LoadProgress(records=row.records, bytes_read=new_bytes))

    # One pass fetches all pages, so that small record clusters and databases share their requests.
    fetched = fetcher.fetch_segments(row for page in pages for row in page.rows)
    with closing(fetched), open_record_writer(target) as writer:
        segments = _check_order(fetched, fetcher)
        for page in pages:
            try:
                page.visit_segments(segments, partial(write_segment, page), source.snapshot.snapshot_id)
            except (DamagedObject, ChangesDoNotFit) as error:
                raise DatabaseUnreadable(page.database_id, error) from error
            parent.report(LoadProgress(rows=count_progress_rows(page)))
    return LoadedPages(writer.written, merged_rows)


def _check_order(segments: Iterable[Segment], fetcher: PackFetcher) -> Iterator[Segment]:
    """Pass segments on. Raise DamagedObject if the records of a record cluster are out of order."""
    # Where the previous segment ends: its database, record cluster and next position.
    previous_end = (0, 0, 0)
    for segment in segments:
        row = segment.row
        positions = get_position_range(row.page, segment.raw)
        if (row.database, row.cluster) == previous_end[:2] and positions.start < previous_end[2]:
            raise fetcher.build_frame_error(row, "its records are out of order relative to an earlier segment")
        previous_end = row.database, row.cluster, positions.stop
        yield segment


class StoredPage(NamedTuple):
    """A page of the restored store. In the record cluster DATABASE_PAGE, it stands for all metadata pages."""

    # The position of the database in `CheckpointReader.list_databases`.
    database: int
    cluster: int
    number: int


def digest_pages(
    directory: Path, pages: Sequence[StoredPage], parent: TaskParent, *, use_table_reader: bool
) -> list[SegmentRow]:
    """Read pages of a store as a backup would, and return their page table rows, without checksums and locations.

    The progress items are numbers of records. Raises the errors of `CheckpointReader`.
    """
    rows: list[SegmentRow] = []
    with CheckpointReader(directory) as reader:
        databases = reader.list_databases()
        tables = reader.open_table_reader() if use_table_reader else None
        for page in pages:
            database = databases[page.database]
            if page.cluster == DATABASE_PAGE:
                rows += _digest_metadata(reader, database, page.database, parent)
                continue
            address = database.id, page.cluster, page.number
            segments: Iterable[tuple[bytes, int]] | None = tables.read_page(*address) if tables else None
            if segments is None:
                segments = reader.iter_page_segments(*address)
            for number, (raw, records) in enumerate(segments):
                rows.append(describe_segment(page.cluster, page.number, number, raw, database=page.database))
                parent.report(records)
    return rows


def _digest_metadata(
    reader: CheckpointReader, database: Database, database_number: int, parent: TaskParent
) -> Iterator[SegmentRow]:
    for number, (raw, _) in enumerate(encode_database_segments(database)):
        yield describe_segment(DATABASE_PAGE, 0, number, raw, database=database_number)
    # Finding the owners of DICTIONARY keys reads many records, during which the parent must get signs of life.
    for page, raw in reader.iter_owner_pages(database, on_read=lambda _: parent.report(0)):
        yield describe_segment(DATABASE_PAGE, page, 0, raw, database=database_number)
