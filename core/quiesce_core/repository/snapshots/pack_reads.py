"""Fetches the compressed segments of a snapshot from its packs, with few requests and ahead of the consumer.

After many backups, successive pages lie in many packs. One request for each page would be slow, and whole packs would
not fit into memory. So the frames are cut into windows. In a window, neighbouring ranges of a pack are one request. The
requests of two windows run in parallel. So the memory depends on neither the size nor the age of a snapshot.

A delta has two frames: its base, and the difference. `PackFetcher` returns the segment, however it is stored.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass
from itertools import chain, tee
from typing import NamedTuple

from quiesce.errors import DamagedObject
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.request_pool import RequestPool
from quiesce_core.snapshot.containers import MalformedObject, compress, unpack_segment
from quiesce_core.snapshot.manifest import SnapshotContent
from quiesce_core.snapshot.pages import PageTable, SegmentRow, StoredFrame

# Each window is twice as large as the one before, so that a query that ends early has not fetched much.
FIRST_WINDOW_BYTES = 1 << 20
MAX_WINDOW_BYTES = 16 << 20
# The memory for a frame in a window, besides its bytes.
_FRAME_BYTES = 1 << 10
# Unused bytes between two ranges are fetched with them, if that is faster than another request.
MAX_GAP_BYTES = 128 << 10
# A request is longer only if it has one segment, or a whole pack.
MAX_REQUEST_BYTES = 4 << 20
PARALLEL_REQUESTS = 8


class Segment(NamedTuple):
    """A segment that matches its digest: its row in the page table, its bytes in the pack, and its content."""

    row: SegmentRow
    stored: bytes
    raw: bytes

    def build_full_frame(self) -> bytes:
        """Return a frame that needs no base. A base must not be passed on: it has records that were deleted since."""
        return compress(self.raw) if self.row.base else self.stored


@dataclass(slots=True)
class PackRead:
    """One request: the bytes of a pack from `start` to `end`, and the frames in them by their index in the window."""

    pack: int
    start: int
    end: int
    frames: dict[int, StoredFrame]


def split_into_windows(frames: Iterable[StoredFrame]) -> Iterator[list[StoredFrame]]:
    """Yield successive frames that may be in memory together."""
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
    """Return the requests for the frames of a window, in the order in which the consumer needs them."""
    reads: list[PackRead] = []
    for index, frame in sorted(enumerate(window), key=lambda entry: (entry[1].pack, entry[1].offset)):
        end = frame.offset + frame.stored_length
        if not (
            reads
            and reads[-1].pack == frame.pack
            and frame.offset - reads[-1].end <= MAX_GAP_BYTES
            and end - reads[-1].start <= MAX_REQUEST_BYTES
        ):
            reads.append(PackRead(frame.pack, frame.offset, end, {}))
        reads[-1].end = max(reads[-1].end, end)
        reads[-1].frames[index] = frame
    return sorted(reads, key=lambda read: min(read.frames))


# The bytes of the frames of a request, by their index in the window.
_Frames = dict[int, bytes]


class PackFetcher:
    """Fetches segments from the packs of one snapshot. Several threads may use it at the same time.

    `bytes_read` counts the bytes that it has fetched. All methods raise RepositoryUnusable if the storage fails, or
    does not answer.
    """

    def __init__(self, repository: Repository, manifest: SnapshotContent, table: PageTable) -> None:
        self._repository = repository
        self._table = table
        self._pack_sizes = {bytes.fromhex(pack.digest): pack.size for pack in manifest.packs}
        self._lock = threading.Lock()
        self.bytes_read = 0

    def fetch_segments(self, rows: Iterable[SegmentRow]) -> Generator[Segment]:
        """Yield the segments of rows, in the given order. Damage in other parts of a pack does not matter.

        Raises:
            DamagedObject: a pack is missing, or a frame is damaged.
        """
        rows, rows_ahead = tee(rows)
        with closing(self.fetch_frames(frame for row in rows_ahead for frame in row.frames)) as frames:
            for row in rows:
                yield self._unpack_segment(row, next(frames), frames)

    def fetch_whole_packs(self) -> Generator[Segment]:
        """Yield all segments, pack by pack. Each pack is compared with its digest.

        Raises:
            DamagedObject: a pack is missing, or any byte of it was changed.
        """
        rows = sorted(self._table.rows, key=lambda row: (row.frames[0].pack, row.frames[0].offset))
        windows = self._plan_whole_packs(row.frames[0] for row in rows)
        # Deltas are fetched a second time, together with their bases. Otherwise they would all have to stay in memory.
        with (
            closing(self._run_ahead(windows, self._fetch_pack, None)) as full_frames,
            closing(self.fetch_frames(row for row in rows if row.base)) as deltas,
        ):
            for row, full_frame in zip(rows, full_frames, strict=True):
                yield self._unpack_segment(row, full_frame, deltas)

    def fetch_frames(self, frames: Iterable[StoredFrame]) -> Generator[bytes]:
        """Yield the bytes of frames for `unpack_frame`, in the given order.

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
        """Return the error for a damaged frame. It names the pack."""
        return self._repository.build_damage_error(self._get_pack_name(frame.pack), f"at byte {frame.offset}: {detail}")

    def _unpack_segment(self, row: SegmentRow, full_frame: bytes, deltas: Iterator[bytes]) -> Segment:
        if row.base is None:
            return Segment(row, full_frame, self.unpack_frame(row, full_frame))
        # The base is checked by itself, so that an error names the right pack.
        base = self.unpack_frame(row.base, full_frame)
        delta = next(deltas)
        return Segment(row, delta, self.unpack_frame(row, delta, base))

    def _plan_whole_packs(self, frames: Iterable[StoredFrame]) -> Iterator[list[PackRead]]:
        """Yield windows with a request for each pack of the table. `frames` are sorted by pack."""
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
        """Yield the frames of each window, while those of the next one are fetched."""
        pool = RequestPool(fetch, PARALLEL_REQUESTS, "pack-reads")
        try:
            current: list[tuple[PackRead, Future[_Frames]]] = []
            for reads in chain(windows, [[]]):
                following = [(read, pool.submit(read)) for read in reads]
                for read, future in current:
                    if not read.frames:
                        # A whole pack with only deltas. It is compared with its digest.
                        pool.wait_for_result(future, self._repository.location)
                in_order = sorted((index, read, future) for read, future in current for index in read.frames)
                for index, read, future in in_order:
                    try:
                        stored = pool.wait_for_result(future, self._repository.location).pop(index)
                    except DamagedObject:
                        if fetch_after_damage is None:
                            raise
                        stored = fetch_after_damage(read.frames[index])
                    yield stored
                current = following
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
        return self._fetch_range(plan_reads([frame])[0])[0]

    def _fetch_pack(self, read: PackRead) -> _Frames:
        digest = self._table.packs[read.pack].hex()
        return self._cut_frames(read, self._repository.get_verified(self._get_pack_name(read.pack), digest, read.end))

    def _cut_frames(self, read: PackRead, data: bytes) -> _Frames:
        with self._lock:
            self.bytes_read += len(data)
        ranges = {index: (frame.offset - read.start, frame.stored_length) for index, frame in read.frames.items()}
        # Pages with equal content share a frame. It is copied once, however many rows name it.
        distinct_ranges = set(ranges.values())
        if sum(length for _, length in distinct_ranges) > read.end - read.start:
            raise self._repository.build_damage_error(self._get_pack_name(read.pack), "its segments overlap")
        stored = {(start, length): data[start : start + length] for start, length in distinct_ranges}
        return {index: stored[frame_range] for index, frame_range in ranges.items()}

    def _get_pack_name(self, pack: int) -> str:
        return storage.format_pack_name(self._table.packs[pack].hex())
