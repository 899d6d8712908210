"""Builds a snapshot in the worker process: reads the changed pages, uploads new content, and drafts the manifest.

`SnapshotBuilder.run` is the entry point. `CheckpointWalk` reads and compresses the segments, possibly in several
threads. `SegmentPipeline` receives them in order, deduplicates them, and adds the new ones to packs, which
`PackUploader` uploads in threads. `TableBuilder` records the location of every segment in the page table.
"""

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from quiesce.errors import DamagedObject, TooManyPages
from quiesce.limits import SNAPSHOT_PAGES
from quiesce.v1.databases_pb2 import Database
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.maintenance.garbage import put_pack
from quiesce_core.repository.snapshots.users import put_user_table
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.link import get_link
from quiesce_core.snapshot.checksums import digest_tallies, tally_table
from quiesce_core.snapshot.containers import Compression, PackBuilder, compute_delta_id
from quiesce_core.snapshot.manifest import (
    FORMAT_VERSION,
    FORMAT_WITH_DELTAS,
    MAX_NAMED_INDEXES,
    Manifest,
    ManifestPosition,
    PackSummary,
    SourceState,
    TableSummary,
    Totals,
    UnbuiltIndex,
    summarise_databases,
)
from quiesce_core.snapshot.pages import PageTable, SegmentRow, TableDatabase, compute_table_content_id
from quiesce_node.store.table_reader import TableReader
from quiesce_node.worker.deltas import EncodedSegment, SignatureFetcher, SignedBase, encode_segment
from quiesce_node.worker.reuse import ReusableContent, SegmentLocation
from quiesce_node.worker.uploads import PackUploader
from quiesce_node.worker.walk import CheckpointWalk, SnapshotCounts, SnapshotSource


@dataclass(frozen=True, slots=True)
class SnapshotRequest:
    """The parameters of a snapshot. An empty `databases` selects all databases."""

    snapshot_id: str
    cluster_id: str
    node_id: int
    log_position: ManifestPosition
    databases: tuple[str, ...] = ()
    software: str = ""


class SnapshotBuilder:
    """Builds one snapshot. `progress` is called after every page, and may raise an error to cancel."""

    def __init__(
        self,
        source: SnapshotSource,
        repository: Repository,
        reusable: ReusableContent,
        throttle: Throttle,
        progress: Callable[[SnapshotCounts], None],
        cores: int = 1,
        tables: TableReader | None = None,
    ) -> None:
        self._source = source
        self._repository = repository
        self._reusable = reusable
        self._progress = progress
        self._walk = CheckpointWalk(source, reusable.base, throttle, progress, cores, tables)
        self._last_table: PageTable | None = None
        self._counts_lock = threading.Lock()
        self._pages_done_at_last_pack = 0
        self._uploaded_bytes_at_start = repository.uploaded_bytes

    @property
    def counts(self) -> SnapshotCounts:
        """The progress so far."""
        return self._walk.counts

    def run(self, request: SnapshotRequest, *, started_ms: int) -> Manifest:
        """Upload the packs, the page table and, for a snapshot of all databases, the users. Return the draft manifest.

        The snapshot does not exist until the coordinator publishes that manifest.

        Raises:
            UnknownDatabase: a requested database does not exist.
            DamagedStore: the checkpoint is not at the requested log position.
            TooManyPages: the page table could become too large. Nothing was uploaded.
            RepositoryFull, RepositoryUnusable: the repository does not accept more data.
            DamagedObject: a pack that the snapshot needs is incomplete or missing.
            TallyMismatch: the records do not match their checksums or counts.
        """
        databases = self._walk.begin(request.log_position, request.databases)
        self._check_page_count(databases)
        table = self._walk.build_checked_table(databases, partial(self._upload_pages, databases))
        table_digest, table_size = self._repository.put_table(table, self._reusable.excluded_names)
        user_table = None
        if not request.databases:
            user_table = put_user_table(self._repository, self._source.list_accounts(), self._reusable.excluded_names)
        self._update_uploaded_bytes()

        pack_sizes = self._repository.list_pack_sizes()
        self._record_damage(table, pack_sizes, started_ms)
        table_summary = TableSummary(table_digest, table_size, len(table.rows))
        manifest = self._build_manifest(request, databases, table, table_summary, pack_sizes, started_ms)
        return replace(manifest, user_table=user_table)

    def _update_uploaded_bytes(self) -> None:
        self.counts.bytes_uploaded = self._repository.uploaded_bytes - self._uploaded_bytes_at_start

    def _check_page_count(self, databases: Sequence[Database]) -> None:
        """Raise TooManyPages early, because `encode_table` would reject the page table only after hours of uploads."""
        if self.counts.pages_total <= SNAPSHOT_PAGES:
            return
        # That total includes pages whose records were all deleted. They get no row in the table, so count precisely.
        pages = 0
        for database in databases:
            for _ in self._source.iter_occupied_pages(database.id):
                pages += 1
                self._progress(self.counts)
        if pages > SNAPSHOT_PAGES:
            raise TooManyPages(pages=f"{pages:,}", limit=f"{SNAPSHOT_PAGES:,}")

    def _build_source_state(self, databases: Iterable[Database]) -> SourceState:
        unbuilt = [
            UnbuiltIndex(database.name, index.name, failed=bool(index.build.failure))
            for database in databases
            for index in database.indexes
            if index.HasField("build")
        ]
        return SourceState(self._source.level, self._source.next_database, unbuilt[:MAX_NAMED_INDEXES], len(unbuilt))

    def _upload_pages(self, databases: list[Database]) -> PageTable:
        """Visit all pages, upload the new content, and return the page table.

        A pass may discover that a pack of the base snapshot is damaged. If the resulting table references such a pack,
        another pass uploads the affected pages again, and reuses everything else from the previous pass.
        """
        parallel_uploads = get_link(self._repository.location).max_parallel_uploads
        while True:
            if self._last_table is not None:
                self._reusable.add_table(self._last_table)
            pipeline = SegmentPipeline(
                databases,
                self._reusable,
                self._plan_signatures(databases),
                PackUploader(self._store_pack, parallel_uploads),
                self._repository.compression,
            )
            try:
                self._walk.visit_pages(databases, pipeline)
                table = pipeline.finish()
                self._last_table = table
            finally:
                pipeline.close()

            self.counts.bytes_downloaded = pipeline.bytes_downloaded
            self._reusable.exclude_packs(pipeline.damaged_packs)
            if pipeline.damaged_packs.keys().isdisjoint(table.packs):
                return table
            self._walk.restart(databases)

    def _store_pack(self, builder: PackBuilder) -> bytes:
        """Upload a pack, update the progress counts, and return the pack's digest. Called from several threads."""
        with self._counts_lock:
            pages_done = self.counts.pages_done
            # The difference can be negative, because the count restarts with each pass.
            page_count = max(pages_done - self._pages_done_at_last_pack, 0)
            self._pages_done_at_last_pack = pages_done
            self.counts.pages_in_flight += page_count
        digest = put_pack(self._repository, builder, self._reusable.excluded_names)
        with self._counts_lock:
            self.counts.pages_in_flight -= page_count
            self._update_uploaded_bytes()
        return digest

    def _plan_signatures(self, databases: Sequence[Database]) -> SignatureFetcher | None:
        """Return a fetcher for the delta bases of all changed pages, or None if this pass must not create deltas."""
        base = self._reusable.base
        if base is None or not self._walk.trusts_stamps:
            return None
        outdated_rows = {}
        for database_number, database in enumerate(databases):
            for cluster, page, stamp in self._source.iter_page_stamps(database.id):
                if rows := base.find_outdated_rows(database.name, database.id, cluster, page, stamp):
                    outdated_rows[database_number, cluster, page] = rows
        return SignatureFetcher(base, outdated_rows)

    def _record_damage(self, table: PageTable, pack_sizes: Mapping[str, int], now_ms: int) -> None:
        """Write a marker that lists the damaged packs of older snapshots, for the coordinator and other writers."""
        # If the new table references such a pack, this worker has replaced it by uploading the same bytes again.
        packs = self._reusable.list_damaged_packs(pack_sizes) - {pack.hex() for pack in table.packs}
        markers.add_damaged_objects(self._repository.objects, set(map(storage.format_pack_name, packs)), now_ms)

    def _build_manifest(
        self,
        request: SnapshotRequest,
        databases: Iterable[Database],
        table: PageTable,
        summary: TableSummary,
        pack_sizes: Mapping[str, int],
        started_ms: int,
    ) -> Manifest:
        """Assemble the draft manifest from the page table and the counts. The end time and users are added later."""
        # The base is the earlier snapshot whose unchanged pages were reused. Omit it if all pages had to be read again.
        base = self._reusable.base if self._walk.trusts_stamps else None
        counts = self.counts
        return Manifest(
            snapshot_id=request.snapshot_id,
            cluster_id=request.cluster_id,
            # The coordinator sets the real name when it publishes the manifest.
            cluster_name=request.cluster_id,
            node_id=request.node_id,
            log_position=request.log_position,
            content_id=compute_table_content_id(table),
            records_checksum=digest_tallies(tally_table(table)),
            reread_reason=counts.reread_reason,
            complete=not request.databases,
            databases=summarise_databases(table),
            table=summary,
            packs=self._build_pack_summaries(table, pack_sizes),
            totals=Totals(
                records=counts.records,
                pages=len({(row.database, row.cluster, row.page) for row in table.rows}),
                pages_reused=counts.pages_reused,
                pages_matched=counts.pages_matched,
                pages_uploaded=counts.pages_uploaded,
                bytes_raw=sum(row.raw_length for row in table.rows),
                bytes_stored=sum(frame.stored_length for row in table.rows for frame in row.frames),
                bytes_read=counts.bytes_read,
                bytes_uploaded=counts.bytes_uploaded,
                bytes_downloaded=counts.bytes_downloaded,
                delta_pages=len({row.sort_key[:3] for row in table.rows if row.base}),
            ),
            base=base.manifest.snapshot_id if base else None,
            started_ms=started_ms,
            ended_ms=0,
            software=request.software,
            source=self._build_source_state(databases),
            format=FORMAT_WITH_DELTAS if table.has_deltas else FORMAT_VERSION,
        )

    def _build_pack_summaries(self, table: PageTable, sizes: Mapping[str, int]) -> list[PackSummary]:
        packs = [pack.hex() for pack in table.packs]
        for pack in packs:
            if pack not in sizes:
                raise self._repository.build_damage_error(
                    storage.format_pack_name(pack), "it vanished while the snapshot was being created"
                )
        return [PackSummary(pack, sizes[pack]) for pack in packs]


class SegmentPipeline:
    """Deduplicates segments, passes the new ones to the uploader, and builds the page table, with bounded memory.

    Segments must arrive in page table order. Any method may raise an error from `uploader`.
    """

    def __init__(
        self,
        databases: Sequence[Database],
        reusable: ReusableContent,
        signatures: SignatureFetcher | None,
        uploader: PackUploader,
        compression: Compression,
    ) -> None:
        self._databases = databases
        self._reusable = reusable
        self._compression = compression
        self._uploader = uploader
        self._signatures = signatures
        self._table_builder = TableBuilder()
        # The segments that this pass has stored, by digest.
        self._new_locations: dict[bytes, SegmentLocation] = {}

    @property
    def bytes_downloaded(self) -> int:
        """The number of bytes that this worker has downloaded from packs."""
        return self._reusable.bytes_downloaded

    @property
    def damaged_packs(self) -> Mapping[bytes, DamagedObject]:
        """Maps the digest of each pack with a damaged signature to the error. Complete only after `finish`."""
        return self._signatures.damaged_packs if self._signatures else {}

    def reuse_segment(self, database: int, row: SegmentRow, location: SegmentLocation) -> None:
        """Add a segment that is already in a pack to the page table."""
        self._table_builder.add_row(database, row, location)

    def fetch_bases(self, page: tuple[int, int, int]) -> dict[int, SignedBase]:
        """Return the delta bases for `page`, which is (database number, record cluster, page)."""
        return self._signatures.fetch_bases(page) if self._signatures else {}

    def encode_segment(self, row: SegmentRow, raw: bytes, base: SignedBase | None) -> EncodedSegment | None:
        """Compress a segment, or return None if the base snapshot already contains it."""
        if self._reusable.base and self._reusable.base.find_segment(row.digest):
            return None
        return encode_segment(raw, row.digest, row.records, self._compression, base)

    def add_segment(self, row: SegmentRow, encoded: EncodedSegment | None) -> bool:
        """Add a segment, given the result of `encode_segment`. Store it if its content is new, and then return True."""
        location = self._new_locations.get(row.digest) or self._reusable.find_segment(row.digest)
        is_new = location is None
        if location is None:
            if encoded is None:
                raise AssertionError("the base changed during a pass")
            location = self._store_frame(row.digest, row.raw_length, encoded)
            self._new_locations[row.digest] = location
        self.reuse_segment(row.database, row, location)
        return is_new

    def finish(self) -> PageTable:
        """Wait until all packs are uploaded, and return the page table."""
        return self._table_builder.build(self._databases, self._uploader.finish(), self._uploader.signatures)

    def close(self) -> None:
        """Stop the downloads and uploads. A pack that is being uploaded is stored either completely or not at all."""
        if self._signatures:
            self._signatures.close()
        self._uploader.close()

    def _store_frame(self, digest: bytes, raw_length: int, encoded: EncodedSegment) -> SegmentLocation:
        """Add a full frame or a delta to a pack, and return its location."""
        frame, base, signature = encoded
        if base is None:
            pack, offset = self._uploader.add_frame(digest, frame, raw_length, signature, is_delta=False)
            return SegmentLocation(pack, offset, len(frame))

        full = base.row.full_frame
        delta_id = compute_delta_id(full.digest, digest)
        # An interrupted attempt may already have uploaded this delta.
        if (location := self._reusable.find_segment(delta_id)) is None:
            pack, offset = self._uploader.add_frame(delta_id, frame, raw_length, is_delta=True)
            location = SegmentLocation(pack, offset, len(frame))
        # The total size of a base's deltas determines when the segment is stored in full again.
        full = replace(full, delta_bytes=full.delta_bytes + len(frame))
        return location._replace(base=full, base_pack=base.pack, signature=base.row.signature)


class TableBuilder:
    """Builds a page table from rows, which must be added in table order.

    Packs are numbered in order of first use, so the same content in the same packs always produces an identical table.
    """

    def __init__(self) -> None:
        self._packs: dict[bytes | int, int] = {}
        self._rows: list[SegmentRow] = []

    def add_row(self, database: int, row: SegmentRow, location: SegmentLocation) -> None:
        """Add a copy of `row`, with its database number and its location in the new snapshot."""
        base = location.base
        if base is not None:
            base = replace(base, pack=self._number_pack(location.base_pack))
        self._rows.append(
            replace(
                row,
                database=database,
                pack=self._number_pack(location.pack),
                offset=location.offset,
                stored_length=location.stored_length,
                base=base,
                signature=location.signature,
            )
        )

    def _number_pack(self, pack: bytes | int) -> int:
        return self._packs.setdefault(pack, len(self._packs))

    def build(
        self,
        databases: Iterable[Database],
        uploaded_digests: Mapping[int, bytes],
        signatures: Mapping[bytes | int, Mapping[int, tuple[int, int]]],
    ) -> PageTable:
        """Return the page table, filling in the details that are known only once the new packs are complete.

        Args:
            databases: the databases, in the order of their numbers in the rows.
            uploaded_digests: maps the sequence number of each new pack to its digest.
            signatures: for each new pack, maps a frame's offset to the (offset, length) of its signature.
        """
        signatures_by_pack = [signatures.get(pack, {}) for pack in self._packs]
        rows = [
            replace(row, signature=signatures_by_pack[row.pack].get(row.offset, row.signature)) for row in self._rows
        ]

        digests = [uploaded_digests[pack] if isinstance(pack, int) else pack for pack in self._packs]
        unique_digests = list(dict.fromkeys(digests))
        if len(unique_digests) < len(digests):
            # List each pack only once. A new pack can be identical to the pack that stores a delta's base, if another
            # page now has that base's content.
            number_by_digest = {digest: number for number, digest in enumerate(unique_digests)}
            new_numbers = [number_by_digest[digest] for digest in digests]
            rows = [_renumber_packs(row, new_numbers) for row in rows]
        return PageTable([TableDatabase(database.name, database.id) for database in databases], unique_digests, rows)


def _renumber_packs(row: SegmentRow, new_numbers: Sequence[int]) -> SegmentRow:
    base = None if row.base is None else replace(row.base, pack=new_numbers[row.base.pack])
    return replace(row, pack=new_numbers[row.pack], base=base)
