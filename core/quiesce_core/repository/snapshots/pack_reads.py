"""Fetches a snapshot's frames (compressed segments) from its packs, with coalesced requests and read-ahead.

After many incremental backups, consecutive pages are scattered over many packs. One request per page would be
slow, and whole packs would not fit in memory. The wanted frames are therefore split into windows of bounded size.
Within a window, nearby ranges of the same pack are merged into one request. Only two windows are in flight at a
time, so memory use does not depend on the size or age of the snapshot.

A segment that is stored as a delta needs two frames: the base and the difference. `PackFetcher` combines them.
"""

import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass
from itertools import chain, tee
from typing import NamedTuple

from quiesce.errors import DamagedObject
from quiesce_core._native import segment_checksum
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.request_pool import RequestPool
from quiesce_core.snapshot.containers import MalformedObject, compress, unpack_segment
from quiesce_core.snapshot.manifest import SnapshotContent
from quiesce_core.snapshot.pages import DATABASE_PAGE, PageTable, SegmentRow, StoredFrame, parse_record_count

# Windows start small and double in size, so that a query that stops early does not fetch much.
FIRST_WINDOW_BYTES = 1 << 20
MAX_WINDOW_BYTES = 16 << 20
# The estimated memory overhead of each frame in a window.
_FRAME_BYTES = 1 << 10
# Fetching up to this many unused bytes between two ranges is faster than sending another request.
MAX_GAP_BYTES = 128 << 10
# Only a request for a single segment or a whole pack may be larger.
MAX_REQUEST_BYTES = 4 << 20
PARALLEL_REQUESTS = 8


class Segment(NamedTuple):
    """A segment that matches its row in the page table: that row, its bytes in the pack, and its content."""

    row: SegmentRow
    stored: bytes
    raw: bytes

    def build_full_frame(self) -> bytes:
        """Return a self-contained frame. A delta's base must not be handed out, as it may contain deleted records."""
        return compress(self.raw) if self.row.base else self.stored


@dataclass(slots=True)
class PackRead:
    """A request for bytes `start` to `end` of a pack, and the frames in that range by their index in the window."""

    pack: int
    start: int
    end: int
    frames: dict[int, StoredFrame]


def split_into_windows(frames: Iterable[StoredFrame]) -> Iterator[list[StoredFrame]]:
    """Group consecutive frames into windows that are small enough to hold in memory."""
    window: list[StoredFrame] = []
    window_bytes = 0
    limit_bytes = FIRST_WINDOW_BYTES
    for frame in frames:
        frame_bytes = frame.stored_length + _FRAME_BYTES
        if window and window_bytes + frame_bytes > limit_bytes:
            yield window
            window = []
            window_bytes = 0
            limit_bytes = min(2 * limit_bytes, MAX_WINDOW_BYTES)
        window.append(frame)
        window_bytes += frame_bytes
    if window:
        yield window


def plan_reads(window: Iterable[StoredFrame]) -> list[PackRead]:
    """Coalesce a window's frames into range requests, sorted in the order in which the consumer needs them."""
    reads: list[PackRead] = []
    for index, frame in sorted(enumerate(window), key=lambda entry: (entry[1].pack, entry[1].offset)):
        end = frame.offset + frame.stored_length
        extends_last_read = (
            reads
            and reads[-1].pack == frame.pack
            and frame.offset - reads[-1].end <= MAX_GAP_BYTES
            and end - reads[-1].start <= MAX_REQUEST_BYTES
        )
        if not extends_last_read:
            reads.append(PackRead(frame.pack, frame.offset, end, {}))
        reads[-1].end = max(reads[-1].end, end)
        reads[-1].frames[index] = frame
    return sorted(reads, key=lambda read: min(read.frames))


# The frames that one request fetched, by their index in the window.
_Frames = dict[int, bytes]


class PackFetcher:
    """Fetches segments from the packs of one snapshot. Instances are thread-safe.

    `bytes_read` is the total fetched so far. All methods raise RepositoryUnusable if the storage fails or hangs.
    """

    def __init__(self, repository: Repository, manifest: SnapshotContent, table: PageTable) -> None:
        self._repository = repository
        self._table = table
        self._table_name = storage.format_table_name(manifest.table.digest)
        self._pack_sizes = {bytes.fromhex(pack.digest): pack.size for pack in manifest.packs}
        self._lock = threading.Lock()
        self.bytes_read = 0

    def fetch_segments(self, rows: Iterable[SegmentRow]) -> Generator[Segment]:
        """Yield the segments for these page table rows, in order. Damage elsewhere in a pack is ignored.

        Raises:
            DamagedObject: a pack is missing, or a segment does not match its row.
        """
        rows, rows_ahead = tee(rows)
        with closing(self.fetch_frames(frame for row in rows_ahead for frame in row.frames)) as frames:
            for row in rows:
                yield self._check_records(self._unpack_segment(row, next(frames), frames))

    def fetch_whole_packs(self) -> Generator[Segment]:
        """Yield all segments, pack by pack, verifying the digest of each whole pack.

        Raises:
            DamagedObject: a pack is missing, or any byte of it was changed.
        """
        rows = sorted(self._table.rows, key=lambda row: (row.frames[0].pack, row.frames[0].offset))
        windows = self._plan_whole_packs(row.frames[0] for row in rows)
        # Each delta is fetched again when its base arrives. Otherwise all deltas would have to be kept in memory.
        with (
            closing(self._run_ahead(windows, self._fetch_pack, fetch_after_damage=None)) as full_frames,
            closing(self.fetch_frames(row for row in rows if row.base)) as deltas,
        ):
            for row, full_frame in zip(rows, full_frames, strict=True):
                yield self._check_records(self._unpack_segment(row, full_frame, deltas))

    def fetch_frames(self, frames: Iterable[StoredFrame]) -> Generator[bytes]:
        """Yield the stored bytes of these frames in order, to be passed to `unpack_frame`.

        Raises:
            DamagedObject: the pack of the next frame is missing, or cannot be decrypted.
        """
        return self._run_ahead(map(plan_reads, split_into_windows(frames)), self._fetch_range, self._fetch_alone)

    def unpack_frame(self, frame: StoredFrame, stored: bytes, base: bytes = b"") -> bytes:
        """Return the content of a frame. Raises DamagedObject if it does not match its digest."""
        try:
            return unpack_segment(stored, frame.raw_length, frame.digest, base)
        except MalformedObject as error:
            raise self.build_frame_error(frame, error) from error

    def build_frame_error(self, frame: StoredFrame, detail: object) -> DamagedObject:
        """Return a DamagedObject error that identifies a frame by its pack and offset."""
        return self._repository.build_damage_error(self._get_pack_name(frame.pack), f"at byte {frame.offset}: {detail}")

    def build_table_error(self, detail: str) -> DamagedObject:
        """Return a DamagedObject error for a page table that does not match its segments."""
        return self._repository.build_damage_error(self._table_name, detail)

    def _check_records(self, segment: Segment) -> Segment:
        row, _, raw = segment
        try:
            if row.cluster != DATABASE_PAGE and (record_count := parse_record_count(raw)) != row.records:
                raise MalformedObject(f"the segment holds {record_count} records, not {row.records}")
            # This also checks the structure of the segment.
            checksum = b"" if row.cluster == DATABASE_PAGE else segment_checksum(row.page, raw)
        except ValueError as error:
            raise self.build_frame_error(row, error) from error
        if row.checksum and checksum != row.checksum:
            detail = f"the records of page {row.page} in record cluster {row.cluster} do not match their checksum"
            raise self.build_table_error(detail)
        return segment

    def _unpack_segment(self, row: SegmentRow, full_frame: bytes, deltas: Iterator[bytes]) -> Segment:
        if row.base is None:
            return Segment(row, full_frame, self.unpack_frame(row, full_frame))
        # Verify the base separately, so that an error blames the right pack.
        base = self.unpack_frame(row.base, full_frame)
        delta = next(deltas)
        return Segment(row, delta, self.unpack_frame(row, delta, base))

    def _plan_whole_packs(self, frames: Iterable[StoredFrame]) -> Iterator[list[PackRead]]:
        """Yield windows with one request for each pack in the table. `frames` must be sorted by pack."""
        reads = [PackRead(pack, 0, self._pack_sizes[digest], {}) for pack, digest in enumerate(self._table.packs)]
        for index, frame in enumerate(frames):
            reads[frame.pack].frames[index] = frame
        window: list[PackRead] = []
        window_bytes = 0
        for read in reads:
            if window and window_bytes + read.end > MAX_WINDOW_BYTES:
                yield window
                window = []
                window_bytes = 0
            window.append(read)
            window_bytes += read.end
        yield window

    def _run_ahead(
        self,
        windows: Iterable[list[PackRead]],
        fetch: Callable[[PackRead], _Frames],
        fetch_after_damage: Callable[[StoredFrame], bytes] | None,
    ) -> Generator[bytes]:
        """Yield the frames of each window in order, while a thread pool prefetches the next window.

        A frame is one compressed segment in a pack. A window is a batch of requests whose total size is bounded, so
        holding only two at a time bounds memory use. `read.frames` is keyed by each frame's index in the output.

        `fetch` performs one request, which covers several frames. If it raises DamagedObject, each of those frames
        is retried individually with `fetch_after_damage`, unless that is None.
        """
        pool = RequestPool(fetch, PARALLEL_REQUESTS, "pack-reads")
        try:
            current_window: list[tuple[PackRead, Future[_Frames]]] = []
            # Each iteration submits one window and consumes the previous one, hence the empty window at the end.
            for reads in chain(windows, [[]]):
                next_window = [(read, pool.submit(read)) for read in reads]

                for read, future in current_window:
                    if not read.frames:
                        # This pack contains only deltas, which are not yielded as frames, so the loop below never
                        # waits for it. Wait here, so that a failed digest check is still raised.
                        pool.wait_for_result(future, self._repository.location)

                # Requests group the frames by pack, so restore the caller's order. `pop` frees each yielded frame.
                in_order = sorted((index, read, future) for read, future in current_window for index in read.frames)
                for index, read, future in in_order:
                    try:
                        frame_bytes = pool.wait_for_result(future, self._repository.location).pop(index)
                    except DamagedObject:
                        if fetch_after_damage is None:
                            raise
                        frame_bytes = fetch_after_damage(read.frames[index])
                    yield frame_bytes
                current_window = next_window
        finally:
            pool.close()

    def _fetch_range(self, read: PackRead) -> _Frames:
        name = self._get_pack_name(read.pack)
        try:
            data = self._repository.objects.get_range(name, read.start, read.end - read.start)
        except FileNotFoundError:
            raise self._repository.build_damage_error(name, "it is missing") from None
        return self._cut_frames(read, data)

    def _fetch_alone(self, frame: StoredFrame) -> bytes:
        """Fetch one frame without its neighbours: one damaged chunk of an encrypted pack fails the whole request."""
        [read] = plan_reads([frame])
        return self._fetch_range(read)[0]

    def _fetch_pack(self, read: PackRead) -> _Frames:
        digest = self._table.packs[read.pack].hex()
        return self._cut_frames(read, self._repository.get_verified(self._get_pack_name(read.pack), digest, read.end))

    def _cut_frames(self, read: PackRead, data: bytes) -> _Frames:
        """Slice the response to a request into its frames."""
        with self._lock:
            self.bytes_read += len(data)
        ranges = {index: (frame.offset - read.start, frame.stored_length) for index, frame in read.frames.items()}
        # Identical pages share a frame. Copy it only once, no matter how many rows reference it.
        distinct_ranges = set(ranges.values())
        if sum(length for _, length in distinct_ranges) > read.end - read.start:
            raise self._repository.build_damage_error(self._get_pack_name(read.pack), "its segments overlap")
        stored = {(start, length): data[start : start + length] for start, length in distinct_ranges}
        return {index: stored[frame_range] for index, frame_range in ranges.items()}

    def _get_pack_name(self, pack: int) -> str:
        return storage.format_pack_name(self._table.packs[pack].hex())
