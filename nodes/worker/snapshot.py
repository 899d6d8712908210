"""Makes a snapshot: reads changed pages, uploads new content, and drafts the manifest.

Reading, compressing and uploading run in separate threads. Compressing and uploading do not hold the interpreter lock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from nodes.worker.messages import SnapshotCounts
from nodes.worker.reuse import ReusableContent, SegmentLocation
from nodes.worker.walk import CheckpointWalk, PageSample, SnapshotSource
from quiesce.repository import Repository, storage
from quiesce.repository.garbage import StoredPack, put_pack
from quiesce.snapshot import (
    DatabaseSummary,
    Manifest,
    ManifestPosition,
    PackBuilder,
    PackSummary,
    PageTable,
    SegmentRow,
    TableDatabase,
    TableSummary,
    Totals,
    compress,
    content_id,
    digest,
)
from quiesce.snapshot.checksums import digest_tallies, tally_table
from quiesce.snapshot.manifest import NAMED_INDEXES, SourceState, UnbuiltIndex
from quiesce.throttle import Throttle
from quiesce.v1.database_pb2 import Database

# Maximum number of segments that wait for compression or packing. A segment has 4 MiB, or one record.
_MAX_WAITING = 4
# Digest, number of records, raw length and checksum of a segment.
_Content = tuple[bytes, int, int, bytes]


@dataclass(frozen=True, slots=True)
class SnapshotRequest:
    """The parameters of a snapshot. `databases` is empty for all databases."""

    snapshot_id: str
    cluster_id: str
    node_id: int
    log_position: ManifestPosition
    databases: tuple[str, ...] = ()
    software: str = ""


class SnapshotMaker:
    """Makes one snapshot. `progress` is called after every page, and may raise an error to stop."""

    def __init__(
        self,
        source: SnapshotSource,
        repository: Repository,
        known: ReusableContent,
        limit: Throttle,
        progress: Callable[[SnapshotCounts], None],
        sample: PageSample | None = None,
    ) -> None:
        self._source = source
        self._repository = repository
        self._known = known
        self._walk = CheckpointWalk(source, known.base, limit, progress, sample)
        self._last_table: PageTable | None = None

    @property
    def counts(self) -> SnapshotCounts:
        """The progress so far."""
        return self._walk.counts

    def run(self, request: SnapshotRequest, *, started_ms: int) -> Manifest:
        """Upload everything except the manifest, and return its draft.

        Raises:
            UnknownDatabase: a requested database does not exist.
            DamagedStore: the checkpoint has another log position.
            RepositoryFull, RepositoryUnusable: the repository does not accept more data.
            DamagedObject: a pack that the snapshot needs is incomplete or missing.
            TallyMismatch: the records do not match their checksums or counts.
        """
        databases = self._walk.begin(request.log_position, request.databases)
        table = self._walk.build_checked_table(databases, partial(self._upload_pages, databases))
        table_digest, table_size = self._repository.put_table(table, self._known.avoid)
        draft = self._draft(request, table, TableSummary(table_digest, table_size, len(table.rows)), started_ms)
        return replace(draft, source=self._source_state(databases))

    def _source_state(self, databases: Iterable[Database]) -> SourceState:
        unbuilt = [
            UnbuiltIndex(database.name, index.name, failed=bool(index.build.failure))
            for database in databases
            for index in database.indexes
            if index.HasField("build")
        ]
        return SourceState(self._source.level, self._source.next_database, unbuilt[:NAMED_INDEXES], len(unbuilt))

    def _upload_pages(self, databases: list[Database]) -> PageTable:
        if self._last_table is not None:
            self._known.add(self._last_table)
        put = partial(put_pack, self._repository, avoid=self._known.avoid)
        pipeline = SegmentPipeline(self._known, put, self.counts.bytes_uploaded)
        try:
            self._walk.go(databases, pipeline)
            self._last_table = pipeline.finish(databases)
        finally:
            pipeline.close()
        self.counts.bytes_uploaded = pipeline.bytes_uploaded
        return self._last_table

    def _draft(self, request: SnapshotRequest, table: PageTable, summary: TableSummary, started_ms: int) -> Manifest:
        base = self._known.base if self._walk.trusts_stamps else None
        counts = self.counts
        return Manifest(
            snapshot_id=request.snapshot_id,
            cluster_id=request.cluster_id,
            node_id=request.node_id,
            log_position=request.log_position,
            content_id=content_id(table),
            records_checksum=digest_tallies(tally_table(table)),
            reread_why=counts.reread_why,
            complete=not request.databases,
            databases=database_summaries(table),
            table=summary,
            packs=self._packs(table),
            totals=Totals(
                records=counts.records,
                pages=len({(row.database, row.cluster, row.page) for row in table.rows}),
                pages_reused=counts.pages_reused,
                pages_matched=counts.pages_matched,
                pages_uploaded=counts.pages_uploaded,
                bytes_raw=sum(row.raw_length for row in table.rows),
                bytes_stored=sum(row.stored_length for row in table.rows),
                bytes_read=counts.bytes_read,
                bytes_uploaded=counts.bytes_uploaded,
            ),
            base=base.manifest.snapshot_id if base else None,
            started_ms=started_ms,
            ended_ms=0,
            software=request.software,
        )

    def _packs(self, table: PageTable) -> list[PackSummary]:
        sizes = self._repository.pack_sizes()
        packs = [pack.hex() for pack in table.packs]
        for pack in packs:
            if pack not in sizes:
                raise self._repository.damaged(storage.pack(pack), "it vanished while the snapshot was made")
        return [PackSummary(pack, sizes[pack]) for pack in packs]


class SegmentPipeline:
    """Takes segments in the order of the page table. Memory use is bounded.

    `put` stores a pack and returns its digest. All methods may raise the errors of `put`. `bytes_uploaded` is the
    result of an earlier pass.
    """

    def __init__(
        self, known: ReusableContent, put: Callable[[PackBuilder], StoredPack], bytes_uploaded: int = 0
    ) -> None:
        self._known = known
        self._uploader = PackUploader(put)
        self._uploader.bytes_uploaded = bytes_uploaded
        self._compressor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="compress")
        self._rows = TableBuilder()
        self._waiting: deque[_Waiting] = deque()
        # New content of this run. None: it has no place in a pack yet.
        self._added: dict[bytes, SegmentLocation | None] = {}

    @property
    def bytes_uploaded(self) -> int:
        """Total bytes of the packs that this run has added to the repository."""
        return self._uploader.bytes_uploaded

    def take_over(self, database: int, row: SegmentRow, place: SegmentLocation) -> None:
        """Add an unchanged segment of the base."""
        content = (row.digest, row.records, row.raw_length, row.checksum)
        self._wait(_Waiting((database, row.cluster, row.page), row.segment, content, row.stamp, place, None))

    def add(
        self, page: tuple[int, int, int], segment: int, raw: bytes, records: int, stamp: int, checksum: bytes
    ) -> bool:
        """Add a segment of `page`, which is (database number, cluster, page). Return whether its content is new."""
        raw_digest = digest(raw)
        content = (raw_digest, records, len(raw), checksum)
        place = frame = None
        if raw_digest not in self._added:
            place = self._known.find(raw_digest)
            if place is None:
                self._added[raw_digest] = None
                frame = self._compressor.submit(compress, raw)
        self._wait(_Waiting(page, segment, content, stamp, place, frame))
        return frame is not None

    def finish(self, databases: Iterable[Database]) -> PageTable:
        """Return the page table after every pack that it refers to is stored."""
        while self._waiting:
            self._pack()
        return self._rows.build(databases, self._uploader.finish())

    def close(self) -> None:
        """Stop. A pack that is being uploaded is either stored completely or not at all."""
        self._compressor.shutdown(wait=True, cancel_futures=True)
        self._uploader.close()

    def _wait(self, waiting: _Waiting) -> None:
        self._waiting.append(waiting)
        if len(self._waiting) > _MAX_WAITING:
            self._pack()

    def _pack(self) -> None:
        page, segment, content, stamp, place, frame = self._waiting.popleft()
        if frame is not None:
            compressed = frame.result()
            place = SegmentLocation(*self._uploader.add(content[0], compressed, content[2]), len(compressed))
            self._added[content[0]] = place
        elif place is None:
            place = self._added[content[0]]
        if place is None:
            raise AssertionError("a segment before its content")
        self._rows.add(page, segment, content, stamp, place)


class _Waiting(NamedTuple):
    page: tuple[int, int, int]
    segment: int
    content: _Content
    stamp: int
    # At most one of them is set. Without either, an earlier segment in the queue has the same content.
    place: SegmentLocation | None
    frame: Future[bytes] | None


class PackUploader:
    """Keeps at most three packs in memory: one being filled, one waiting, one being uploaded.

    `put` stores a pack and returns its digest.
    """

    def __init__(self, put: Callable[[PackBuilder], StoredPack]) -> None:
        self._put = put
        self._builder = PackBuilder()
        self._digests: list[Future[bytes]] = []
        self._sizes: list[int] = []
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="upload")
        # Only the upload thread changes this.
        self.bytes_uploaded = 0

    def add(self, digest: bytes, frame: bytes, raw_length: int) -> tuple[int, int]:
        """Add a compressed segment to a pack. Return the number of the pack, from 0, and the offset in it.

        Raises:
            RepositoryFull, RepositoryUnusable, DamagedObject: an earlier pack could not be stored.
        """
        if not self._builder.fits(frame):
            self._send()
        offset = self._builder.add(digest, frame, raw_length)
        return len(self._digests), offset

    def finish(self) -> list[bytes]:
        """Return the digests of all packs, by number, after they are stored. Raises the errors of `add`."""
        if len(self._builder):
            self._send()
        return [future.result() for future in self._digests]

    def close(self) -> None:
        """Stop. A pack that is being uploaded is either stored completely or not at all."""
        self._thread.shutdown(wait=True, cancel_futures=True)

    def _send(self) -> None:
        if len(self._digests) >= 2:
            self._digests[-2].result()
        self._digests.append(self._thread.submit(self._store, self._builder))
        self._builder = PackBuilder()

    def _store(self, builder: PackBuilder) -> bytes:
        stored = self._put(builder)
        self.bytes_uploaded += stored.uploaded
        return stored.digest


class TableBuilder:
    """Rows must be added in the order of the table. Packs are numbered in the order of their first row.

    So equal content in equal packs results in identical tables.
    """

    def __init__(self) -> None:
        self._packs: dict[bytes | int, int] = {}
        self._rows: list[SegmentRow] = []

    def add(
        self,
        page: tuple[int, int, int],
        segment: int,
        content: _Content,
        stamp: int,
        place: SegmentLocation,
    ) -> None:
        """Add a segment. `page` is (database number, cluster, page)."""
        pack = self._packs.setdefault(place.pack, len(self._packs))
        location = pack, place.offset, place.stored_length
        self._rows.append(SegmentRow(*page, segment, *content[:3], *location, stamp, content[3]))

    def build(self, databases: Iterable[Database], uploaded: list[bytes]) -> PageTable:
        """Return the table. `uploaded` has the digests of the packs of this run, by number."""
        packs = [uploaded[pack] if isinstance(pack, int) else pack for pack in self._packs]
        return PageTable([TableDatabase(database.name, database.id) for database in databases], packs, self._rows)


def database_summaries(table: PageTable) -> list[DatabaseSummary]:
    """Return the totals of each database in a table."""
    sums = [[0, 0, 0] for _ in table.databases]
    for row in table.rows:
        counted = sums[row.database]
        counted[0] += row.records
        counted[1] += 1
        counted[2] += row.raw_length
    return [
        DatabaseSummary(database.name, database.id, *counted)
        for database, counted in zip(table.databases, sums, strict=True)
    ]
