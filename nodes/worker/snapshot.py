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
from nodes.worker.walk import CheckpointWalk, SnapshotSource
from quiesce.v1.database_pb2 import Database
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository, storage
from quiesce_core.repository.garbage import StoredPack, put_pack
from quiesce_core.repository.users import put_user_table
from quiesce_core.snapshot import (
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
    compute_digest,
    compute_table_content_id,
)
from quiesce_core.snapshot.checksums import digest_tallies, tally_table
from quiesce_core.snapshot.manifest import MAX_NAMED_INDEXES, SourceState, UnbuiltIndex, summarise_databases

# Maximum number of segments that wait for compression or packing. A segment has 4 MiB, or one record.
_MAX_PENDING = 4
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


class SnapshotBuilder:
    """Makes one snapshot. `progress` is called after every page, and may raise an error to stop."""

    def __init__(
        self,
        source: SnapshotSource,
        repository: Repository,
        reusable: ReusableContent,
        throttle: Throttle,
        progress: Callable[[SnapshotCounts], None],
    ) -> None:
        self._source = source
        self._repository = repository
        self._reusable = reusable
        self._walk = CheckpointWalk(source, reusable.base, throttle, progress)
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
        table_digest, table_size = self._repository.put_table(table, self._reusable.excluded_names)
        manifest = self._build_manifest(
            request, table, TableSummary(table_digest, table_size, len(table.rows)), started_ms
        )
        user_table = None
        if manifest.complete:
            user_table = put_user_table(self._repository, self._source.list_accounts(), self._reusable.excluded_names)
        return replace(manifest, source=self._build_source_state(databases), user_table=user_table)

    def _build_source_state(self, databases: Iterable[Database]) -> SourceState:
        unbuilt = [
            UnbuiltIndex(database.name, index.name, failed=bool(index.build.failure))
            for database in databases
            for index in database.indexes
            if index.HasField("build")
        ]
        return SourceState(self._source.level, self._source.next_database, unbuilt[:MAX_NAMED_INDEXES], len(unbuilt))

    def _upload_pages(self, databases: list[Database]) -> PageTable:
        if self._last_table is not None:
            self._reusable.add_table(self._last_table)
        store_pack = partial(put_pack, self._repository, excluded_names=self._reusable.excluded_names)
        pipeline = SegmentPipeline(self._reusable, store_pack, self.counts.bytes_uploaded)
        try:
            self._walk.visit_pages(databases, pipeline)
            self._last_table = pipeline.finish(databases)
        finally:
            pipeline.close()
        self.counts.bytes_uploaded = pipeline.bytes_uploaded
        return self._last_table

    def _build_manifest(
        self, request: SnapshotRequest, table: PageTable, summary: TableSummary, started_ms: int
    ) -> Manifest:
        base = self._reusable.base if self._walk.trusts_stamps else None
        counts = self.counts
        return Manifest(
            snapshot_id=request.snapshot_id,
            cluster_id=request.cluster_id,
            node_id=request.node_id,
            log_position=request.log_position,
            content_id=compute_table_content_id(table),
            records_checksum=digest_tallies(tally_table(table)),
            reread_why=counts.reread_why,
            complete=not request.databases,
            databases=summarise_databases(table),
            table=summary,
            packs=self._build_pack_summaries(table),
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

    def _build_pack_summaries(self, table: PageTable) -> list[PackSummary]:
        sizes = self._repository.list_pack_sizes()
        packs = [pack.hex() for pack in table.packs]
        for pack in packs:
            if pack not in sizes:
                raise self._repository.build_damage_error(
                    storage.format_pack_name(pack), "it vanished while the snapshot was made"
                )
        return [PackSummary(pack, sizes[pack]) for pack in packs]


class SegmentPipeline:
    """Takes segments in the order of the page table. Memory use is bounded.

    `store_pack` stores a pack and returns its digest. All methods may raise the errors of `store_pack`.
    `bytes_uploaded` is the result of an earlier pass.
    """

    def __init__(
        self, reusable: ReusableContent, store_pack: Callable[[PackBuilder], StoredPack], bytes_uploaded: int = 0
    ) -> None:
        self._reusable = reusable
        self._uploader = PackUploader(store_pack)
        self._uploader.bytes_uploaded = bytes_uploaded
        self._compressor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="compress")
        self._table_builder = TableBuilder()
        self._pending: deque[_PendingSegment] = deque()
        # New content of this run. None: it has no place in a pack yet.
        self._new_locations: dict[bytes, SegmentLocation | None] = {}

    @property
    def bytes_uploaded(self) -> int:
        """Total bytes of the packs that this run has added to the repository."""
        return self._uploader.bytes_uploaded

    def reuse_segment(self, database: int, row: SegmentRow, location: SegmentLocation) -> None:
        """Add an unchanged segment of the base."""
        content = (row.digest, row.records, row.raw_length, row.checksum)
        self._enqueue_segment(
            _PendingSegment((database, row.cluster, row.page), row.segment, content, row.stamp, location, None)
        )

    def add_segment(
        self, page: tuple[int, int, int], segment: int, raw: bytes, records: int, stamp: int, checksum: bytes
    ) -> bool:
        """Add a segment of `page`, which is (database number, cluster, page). Return whether its content is new."""
        raw_digest = compute_digest(raw)
        content = (raw_digest, records, len(raw), checksum)
        location = frame = None
        if raw_digest not in self._new_locations:
            location = self._reusable.find_segment(raw_digest)
            if location is None:
                self._new_locations[raw_digest] = None
                frame = self._compressor.submit(compress, raw)
        self._enqueue_segment(_PendingSegment(page, segment, content, stamp, location, frame))
        return frame is not None

    def finish(self, databases: Iterable[Database]) -> PageTable:
        """Return the page table after every pack that it refers to is stored."""
        while self._pending:
            self._pack_next_segment()
        return self._table_builder.build(databases, self._uploader.finish())

    def close(self) -> None:
        """Stop. A pack that is being uploaded is either stored completely or not at all."""
        self._compressor.shutdown(wait=True, cancel_futures=True)
        self._uploader.close()

    def _enqueue_segment(self, pending: _PendingSegment) -> None:
        self._pending.append(pending)
        if len(self._pending) > _MAX_PENDING:
            self._pack_next_segment()

    def _pack_next_segment(self) -> None:
        page, segment, content, stamp, location, frame = self._pending.popleft()
        if frame is not None:
            compressed = frame.result()
            location = SegmentLocation(*self._uploader.add_frame(content[0], compressed, content[2]), len(compressed))
            self._new_locations[content[0]] = location
        elif location is None:
            location = self._new_locations[content[0]]
        if location is None:
            raise AssertionError("a segment before its content")
        self._table_builder.add_row(page, segment, content, stamp, location)


class _PendingSegment(NamedTuple):
    page: tuple[int, int, int]
    segment: int
    content: _Content
    stamp: int
    # At most one of them is set. Without either, an earlier segment in the queue has the same content.
    location: SegmentLocation | None
    frame: Future[bytes] | None


class PackUploader:
    """Keeps at most three packs in memory: one being filled, one waiting, one being uploaded.

    `store_pack` stores a pack and returns its digest.
    """

    def __init__(self, store_pack: Callable[[PackBuilder], StoredPack]) -> None:
        self._store_pack = store_pack
        self._builder = PackBuilder()
        self._digests: list[Future[bytes]] = []
        self._sizes: list[int] = []
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="upload")
        # Only the upload thread changes this.
        self.bytes_uploaded = 0

    def add_frame(self, digest: bytes, frame: bytes, raw_length: int) -> tuple[int, int]:
        """Add a compressed segment to a pack. Return the number of the pack, from 0, and the offset in it.

        Raises:
            RepositoryFull, RepositoryUnusable, DamagedObject: an earlier pack could not be stored.
        """
        if not self._builder.has_space_for(frame):
            self._submit_pack()
        offset = self._builder.add(digest, frame, raw_length)
        return len(self._digests), offset

    def finish(self) -> list[bytes]:
        """Return the digests of all packs, by number, after they are stored. Raises the errors of `add_frame`."""
        if len(self._builder):
            self._submit_pack()
        return [future.result() for future in self._digests]

    def close(self) -> None:
        """Stop. A pack that is being uploaded is either stored completely or not at all."""
        self._executor.shutdown(wait=True, cancel_futures=True)

    def _submit_pack(self) -> None:
        if len(self._digests) >= 2:
            self._digests[-2].result()
        self._digests.append(self._executor.submit(self._upload_pack, self._builder))
        self._builder = PackBuilder()

    def _upload_pack(self, builder: PackBuilder) -> bytes:
        stored_pack = self._store_pack(builder)
        self.bytes_uploaded += stored_pack.uploaded_bytes
        return stored_pack.digest


class TableBuilder:
    """Rows must be added in the order of the table. Packs are numbered in the order of their first row.

    So equal content in equal packs results in identical tables.
    """

    def __init__(self) -> None:
        self._packs: dict[bytes | int, int] = {}
        self._rows: list[SegmentRow] = []

    def add_row(
        self,
        page: tuple[int, int, int],
        segment: int,
        content: _Content,
        stamp: int,
        location: SegmentLocation,
    ) -> None:
        """Add a segment. `page` is (database number, cluster, page)."""
        pack = self._packs.setdefault(location.pack, len(self._packs))
        location_fields = pack, location.offset, location.stored_length
        self._rows.append(SegmentRow(*page, segment, *content[:3], *location_fields, stamp, content[3]))

    def build(self, databases: Iterable[Database], uploaded_digests: list[bytes]) -> PageTable:
        """Return the table. `uploaded_digests` has the digests of the packs of this run, by number."""
        packs = [uploaded_digests[pack] if isinstance(pack, int) else pack for pack in self._packs]
        return PageTable([TableDatabase(database.name, database.id) for database in databases], packs, self._rows)
