"""Keeps the last change of each record, by page, in bounded memory. `merge_page` lays them over a page of a snapshot.

Changes arrive in the order of the log, but readers need the order of record ids. So they are collected by page, and
moved to a temporary file when the memory is full.
"""

from __future__ import annotations

import contextlib
import secrets
import tempfile
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from quiesce import reasons
from quiesce.v1.change_pb2 import ClusterChange
from quiesce_core._native import merge_segments
from quiesce_core.snapshot.pages import PAGE_POSITIONS, SEGMENT_BYTES, STORED_HEADER

# The memory for changed records, and what one record needs besides its body.
BUFFER_BYTES = 64 << 20
_RECORD_OVERHEAD_BYTES = 160
# A larger value is stored by itself, so that the changes of one page always fit into memory.
MAX_INLINE_BYTES = 16 << 10
# A smaller temporary file stays in memory.
_SPOOLED_BYTES = 8 << 20

# The offset and the length of bytes in a SpillFile.
Extent = tuple[int, int]
# By position: the record as a node stores it, or the place of that. Empty bytes: the record is deleted.
PageChanges = dict[int, bytes | Extent]
# Each chunk of a page names the one before it. So the memory for a page does not grow with its changes.
_CHUNK = msgspec.msgpack.Decoder(tuple[Extent | None, PageChanges])


class SpillFile:
    """A temporary file without a name. It is gone when this object is, or the process. Any thread may use it.

    It has records of all databases, so it is encrypted with a key that exists only in memory.

    Raises:
        DiskFailed: the directory is full, or cannot be used.
    """

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._file = tempfile.SpooledTemporaryFile(_SPOOLED_BYTES, dir=str(directory) if directory else None)  # noqa: SIM115
        weakref.finalize(self, self._file.close)
        self._lock = threading.Lock()
        self._size = 0
        self._key = algorithms.AES(secrets.token_bytes(32))

    def append(self, data: bytes) -> Extent:
        """Store bytes, and return their place."""
        with self._open_at(None):
            self._file.write(self._apply_key_stream(self._size, data))
            self._file.flush()
            self._size += len(data)
            return self._size - len(data), len(data)

    def read(self, extent: Extent) -> bytes:
        """Return the bytes that `append` has stored."""
        with self._open_at(extent[0]):
            return self._apply_key_stream(extent[0], self._file.read(extent[1]))

    def _apply_key_stream(self, offset: int, data: bytes) -> bytes:
        """Encrypt or decrypt an extent. It has no more blocks than bytes, so no two extents share a counter."""
        return Cipher(self._key, modes.CTR(offset.to_bytes(16))).encryptor().update(data)

    @contextlib.contextmanager
    def _open_at(self, offset: int | None) -> Iterator[None]:
        try:
            with self._lock:
                self._file.seek(self._size if offset is None else offset)
                yield
        except OSError as error:
            directory = self._directory or tempfile.tempdir or "TMPDIR"
            raise reasons.build_disk_error("sorting archived changes", directory, error) from error


class ChangedPages:
    """The changed records of one record cluster. After the last `add` and `spill`, any thread may read them."""

    def __init__(self, file: SpillFile) -> None:
        self._file = file
        self._buffered: dict[int, PageChanges] = {}
        self._last_chunks: dict[int, Extent] = {}
        # By page: the size of its changes in the file. It includes values that later changes have replaced.
        self.spilled_bytes: Counter[int] = Counter()

    def add(self, change: ClusterChange) -> int:
        """Note the records of a change. Return the bytes of memory that they take."""
        buffered, pack_header, size_bytes = self._buffered, STORED_HEADER.pack, 0
        columns = change.positions[:], change.versions[:], change.kinds[:], change.bodies[:]
        for position, version, kind, body in zip(*columns, strict=True):
            if (page := buffered.get(position // PAGE_POSITIONS)) is None:
                page = buffered[position // PAGE_POSITIONS] = {}
            page[position] = pack_header(version, kind) + body if kind else b""
            size_bytes += _RECORD_OVERHEAD_BYTES + len(body)
        return size_bytes

    def spill(self) -> None:
        """Move the records from memory to the file."""
        while self._buffered:
            page, changes = self._buffered.popitem()
            sizes = list(map(len, changes.values()))
            self.spilled_bytes[page] += sum(sizes)
            if max(sizes) > MAX_INLINE_BYTES:
                for position, value in changes.items():
                    if isinstance(value, bytes) and len(value) > MAX_INLINE_BYTES:
                        changes[position] = self._file.append(value)
            self._last_chunks[page] = self._file.append(msgspec.msgpack.encode((self._last_chunks.get(page), changes)))

    def list_pages(self) -> list[int]:
        """Return the numbers of the pages with changes, in order."""
        return sorted(self._last_chunks)

    def read_page(self, page: int) -> PageChanges:
        """Return the last change of each record of a page."""
        changes: PageChanges = {}
        extent = self._last_chunks.get(page)
        while extent is not None:
            extent, older = _CHUNK.decode(self._file.read(extent))
            older.update(changes)
            changes = older
        return changes

    def load_value(self, value: bytes | Extent) -> bytes:
        """Return the bytes of a value of `read_page`."""
        return value if isinstance(value, bytes) else self._file.read(value)

    def merge_page(self, page: int, segments: Iterable[bytes], store_segment: Callable[[bytes], None]) -> None:
        """Pass on the segments of a page after its changes, given those before them.

        Raises:
            ValueError: a segment is malformed.
        """
        merge_segments(page, segments, self.read_page(page), self._file.read, SEGMENT_BYTES, store_segment)
