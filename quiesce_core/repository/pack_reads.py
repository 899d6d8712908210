"""Fetches the compressed segments of a snapshot from its packs, with few requests and ahead of the consumer.

After many backups, successive pages lie in many packs. One request for each page would be slow, and whole packs would
not fit into memory. So the rows are cut into windows. In a window, neighbouring ranges of a pack are one request. The
requests of two windows run in parallel: docs/decisions/0111-one-reader-plans-its-reads.md.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from itertools import chain, groupby

from quiesce.errors import DamagedObject, RepositoryUnusable
from quiesce_core.repository import storage
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.request_pool import REQUEST_TIMEOUT_S, RequestPool
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.pages import PageTable, SegmentRow

# Each window is twice as large as the one before, so that a query that ends early has not fetched much.
FIRST_WINDOW_BYTES, MAX_WINDOW_BYTES = 1 << 20, 16 << 20
# The memory for a row in a window, besides its frame.
_ROW_BYTES = 1 << 10
# Unused bytes between two ranges are fetched with them, if that is faster than another request.
MAX_GAP_BYTES = 128 << 10
# A request is longer only if it has one segment, or a whole pack.
MAX_REQUEST_BYTES = 4 << 20
PARALLEL_REQUESTS = 8


@dataclass(slots=True)
class PackRead:
    """One request: the bytes of a pack from `start` to `end`, and the rows in them by their index in the window."""

    pack: int
    start: int
    end: int
    rows: dict[int, SegmentRow]


def split_into_windows(rows: Iterable[SegmentRow]) -> Iterator[list[SegmentRow]]:
    """Yield successive rows whose frames may be in memory together."""
    window: list[SegmentRow] = []
    window_bytes, limit_bytes = 0, FIRST_WINDOW_BYTES
    for row in rows:
        row_bytes = row.stored_length + _ROW_BYTES
        if window and window_bytes + row_bytes > limit_bytes:
            yield window
            window, window_bytes, limit_bytes = [], 0, min(2 * limit_bytes, MAX_WINDOW_BYTES)
        window.append(row)
        window_bytes += row_bytes
    if window:
        yield window


def plan_reads(window: list[SegmentRow]) -> list[PackRead]:
    """Return the requests for the rows of a window, in the order in which the consumer needs them."""
    reads: list[PackRead] = []
    for index, row in sorted(enumerate(window), key=lambda entry: (entry[1].pack, entry[1].offset)):
        end = row.offset + row.stored_length
        if not (
            reads
            and reads[-1].pack == row.pack
            and row.offset - reads[-1].end <= MAX_GAP_BYTES
            and end - reads[-1].start <= MAX_REQUEST_BYTES
        ):
            reads.append(PackRead(row.pack, row.offset, end, {}))
        reads[-1].end = max(reads[-1].end, end)
        reads[-1].rows[index] = row
    return sorted(reads, key=lambda read: min(read.rows))


# The frames of a request, by the index of their row in the window.
_Frames = dict[int, bytes]


class PackFetcher:
    """Fetches frames from the packs of one snapshot. Several threads may use it at the same time.

    `bytes_read` counts the bytes that it has fetched.
    """

    def __init__(self, repository: Repository, manifest: Manifest, table: PageTable) -> None:
        self._repository = repository
        self._table = table
        self._pack_sizes = {bytes.fromhex(pack.digest): pack.size for pack in manifest.packs}
        self._lock = threading.Lock()
        self.bytes_read = 0

    def fetch_frames(self, rows: Iterable[SegmentRow]) -> Generator[tuple[SegmentRow, bytes]]:
        """Yield each row with its frame, which is not checked. Damage in other parts of a pack does not matter.

        Raises:
            DamagedObject: a pack is missing, or cannot be decrypted.
            RepositoryUnusable: the storage fails, or does not answer.
        """
        return self._run_ahead(map(plan_reads, split_into_windows(rows)), self._fetch_range, self._fetch_alone)

    def fetch_whole_packs(self) -> Generator[tuple[SegmentRow, bytes]]:
        """Yield all rows with their frames, pack by pack. Each pack is compared with its digest first.

        Raises:
            DamagedObject: a pack is missing, or any byte of it was changed.
            RepositoryUnusable: the storage fails, or does not answer.
        """
        return self._run_ahead(self._plan_whole_packs(), self._fetch_pack, None)

    def _plan_whole_packs(self) -> Iterator[list[PackRead]]:
        reads: list[PackRead] = []
        window_bytes = 0
        rows = sorted(self._table.rows, key=lambda row: (row.pack, row.offset))
        for pack, entries in groupby(enumerate(rows), key=lambda entry: entry[1].pack):
            size = self._pack_sizes[self._table.packs[pack]]
            if reads and window_bytes + size > MAX_WINDOW_BYTES:
                yield reads
                reads, window_bytes = [], 0
            reads.append(PackRead(pack, 0, size, dict(entries)))
            window_bytes += size
        yield reads

    def _run_ahead(
        self,
        windows: Iterable[list[PackRead]],
        fetch: Callable[[PackRead], _Frames],
        fetch_after_damage: Callable[[SegmentRow], bytes] | None,
    ) -> Generator[tuple[SegmentRow, bytes]]:
        """Yield the frames of each window, while those of the next one are fetched."""
        pool = RequestPool(fetch, PARALLEL_REQUESTS, "pack-reads")
        try:
            current: list[tuple[int, SegmentRow, Future[_Frames]]] = []
            for reads in chain(windows, [[]]):
                futures = [pool.submit(read) for read in reads]
                for index, row, future in current:
                    try:
                        frame = self._wait_for(future, row).pop(index)
                    except DamagedObject:
                        if fetch_after_damage is None:
                            raise
                        frame = fetch_after_damage(row)
                    yield row, frame
                current = sorted(
                    (index, row, future)
                    for read, future in zip(reads, futures, strict=True)
                    for index, row in read.rows.items()
                )
        finally:
            pool.close()

    def _wait_for(self, future: Future[_Frames], row: SegmentRow) -> _Frames:
        try:
            return future.result(REQUEST_TIMEOUT_S)
        except TimeoutError:
            name = self._repository.objects.to_stored_name(self.get_pack_name(row.pack))
            detail = f"reading {name}: no answer within {REQUEST_TIMEOUT_S:.0f} s. Check the mount or the server"
            raise RepositoryUnusable(repository=self._repository.location, detail=detail) from None

    def _fetch_range(self, read: PackRead) -> _Frames:
        name = self.get_pack_name(read.pack)
        try:
            data = self._repository.objects.get_range(name, read.start, read.end - read.start)
        except FileNotFoundError:
            raise self._repository.build_damage_error(name, "it is missing") from None
        return self._cut_frames(read, data)

    def _fetch_alone(self, row: SegmentRow) -> bytes:
        """Fetch one frame without its neighbours: one damaged chunk of an encrypted pack fails the whole request."""
        return self._fetch_range(plan_reads([row])[0])[0]

    def _fetch_pack(self, read: PackRead) -> _Frames:
        digest = self._table.packs[read.pack].hex()
        return self._cut_frames(read, self._repository.get_verified(self.get_pack_name(read.pack), digest, read.end))

    def _cut_frames(self, read: PackRead, data: bytes) -> _Frames:
        with self._lock:
            self.bytes_read += len(data)
        # Pages with equal content share a frame. It is copied once, however many rows name it.
        frames = {(row.offset - read.start, row.stored_length): b"" for row in read.rows.values()}
        if sum(length for _, length in frames) > read.end - read.start:
            raise self._repository.build_damage_error(self.get_pack_name(read.pack), "its segments overlap")
        frames = {(start, length): data[start : start + length] for start, length in frames}
        return {index: frames[row.offset - read.start, row.stored_length] for index, row in read.rows.items()}

    def get_pack_name(self, pack: int) -> str:
        """Return the name of the object of a pack, given its number in the page table."""
        return storage.format_pack_name(self._table.packs[pack].hex())
