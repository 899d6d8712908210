"""Collects the latest change to each record, grouped by page, so that it can be merged into a snapshot's pages.

Archived changes arrive in log order, but readers need them in record id order. They are therefore buffered by
page, and spilled to a temporary file to bound memory use. Each spill writes one "chunk" per page.

A link change is a difference to the previous body of a vertex, which may be in the snapshot. Link changes are
therefore only accumulated at first, and applied when the vertex is read.
"""

import contextlib
import os
import secrets
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from quiesce.errors import build_disk_error
from quiesce.records.changes import LINK_CHANGE_KIND, apply_link_change, get_link_change
from quiesce.v1.changes_pb2 import ClusterChange, LinkChange
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT
from quiesce_core._native import merge_segments
from quiesce_core.snapshot.pages import PAGE_POSITIONS, SEGMENT_BYTES, STORED_HEADER

# How much memory changed records may use before they are spilled.
BUFFER_BYTES = 64 << 20
# The estimated memory use of a buffered record, excluding its body.
_RECORD_OVERHEAD_BYTES = 160
# Larger values are stored outside their chunk, so that the changes to one page always fit in memory.
MAX_INLINE_BYTES = 16 << 10
# The equivalent limit for a vertex's link changes. It is lower, because link changes accumulate across chunks.
_MAX_INLINE_LINK_BYTES = 256
# The temporary file stays in memory up to this size.
_SPOOLED_BYTES = 8 << 20

# The (offset, length) of data in a SpillFile.
Extent = tuple[int, int]


class RelinkedVertex(msgspec.Struct):
    """A vertex whose latest changes are link changes."""

    # The last full value, or None if it is in an earlier chunk or in the snapshot.
    base: bytes | Extent | None
    # The version after the last change.
    version: int = 0
    # In order. Each item is an encoded LinkChange, or the extent of a list of them.
    changes: list[bytes | Extent] = []


# Maps a position to the record in the node's storage format, or to its extent. Empty bytes mean a deleted record.
PageChanges = dict[int, bytes | Extent | RelinkedVertex]
# Each chunk links to the page's previous chunk, so only one extent per page has to stay in memory.
_CHUNK = msgspec.msgpack.Decoder(tuple[Extent | None, PageChanges])
_LINK_CHANGES = msgspec.msgpack.Decoder(list[bytes])


class SpillFile:
    """An anonymous, thread-safe temporary file that disappears with this object or the process.

    It holds records from all databases, so it is encrypted with a key that exists only in memory. A child
    process that has inherited the descriptor from `share` can unpickle the file, and then read it.

    Raises:
        DiskFailed: the directory is full, or cannot be used.
    """

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._file = tempfile.SpooledTemporaryFile(_SPOOLED_BYTES, dir=str(directory) if directory else None)  # noqa: SIM115
        weakref.finalize(self, self._file.close)
        self._lock = threading.Lock()
        self._size = 0
        self._key = secrets.token_bytes(32)

    def __reduce__(self) -> tuple[type[_InheritedSpillFile], tuple[int, bytes]]:
        return _InheritedSpillFile, (self.share(), self._key)

    def share(self) -> int:
        """Move the contents to disk if they are still in memory, and return the file descriptor."""
        with self._open_at(None):
            descriptor = self._file.fileno()
            self._file.flush()
            return descriptor

    def close(self) -> None:
        """Delete the file now. It must not be used afterwards."""
        # Closing flushes the buffer, which fails on a full disk, but the contents are no longer needed.
        with contextlib.suppress(OSError):
            self._file.close()

    def append(self, data: bytes) -> Extent:
        """Append data to the file, and return its extent."""
        with self._open_at(None):
            offset = self._size
            self._file.write(_apply_key_stream(self._key, offset, data))
            self._file.flush()
            self._size += len(data)
            return offset, len(data)

    def read(self, extent: Extent) -> bytes:
        """Return the data that `append` stored at this extent."""
        offset, length = extent
        with self._open_at(offset):
            return _apply_key_stream(self._key, offset, self._file.read(length))

    @contextlib.contextmanager
    def _open_at(self, offset: int | None) -> Iterator[None]:
        """Lock the file, and seek to `offset`, or to the end if it is None."""
        try:
            with self._lock:
                self._file.seek(self._size if offset is None else offset)
                yield
        except OSError as error:
            directory = self._directory or tempfile.tempdir or "TMPDIR"
            raise build_disk_error("sorting archived changes", directory, error) from error


class _InheritedSpillFile(NamedTuple):
    """The parent's `SpillFile` in a child process."""

    descriptor: int
    key: bytes

    def read(self, extent: Extent) -> bytes:
        offset, length = extent
        # All processes share the descriptor's file position, so they must not seek.
        return _apply_key_stream(self.key, offset, os.pread(self.descriptor, length, offset))


def _apply_key_stream(key: bytes, offset: int, data: bytes) -> bytes:
    """Encrypt or decrypt an extent with AES-CTR, using its byte offset as the initial counter.

    No counter value is reused, because an extent never has more cipher blocks than bytes.
    """
    return Cipher(algorithms.AES(key), modes.CTR(offset.to_bytes(16))).encryptor().update(data)


class ChangedPages:
    """The changed records of one record cluster. After the last `add` and `spill`, any thread may read them."""

    def __init__(self, file: SpillFile) -> None:
        self._file = file
        self._buffered: dict[int, PageChanges] = {}
        # By page number.
        self.spilled: dict[int, ChangedPage] = {}

    def add(self, change: ClusterChange) -> int:
        """Buffer the records of a change, and return their estimated memory use in bytes."""
        buffered = self._buffered
        pack_header = STORED_HEADER.pack
        size_bytes = 0
        columns = change.positions[:], change.versions[:], change.kinds[:], change.bodies[:]
        for row, (position, version, kind, body) in enumerate(zip(*columns, strict=True)):
            if (page := buffered.get(position // PAGE_POSITIONS)) is None:
                page = buffered[position // PAGE_POSITIONS] = {}
            if kind == LINK_CHANGE_KIND:
                size_bytes += _add_link_change(page, position, version, get_link_change(change, row))
            else:
                page[position] = pack_header(version, kind) + body if kind else b""
            size_bytes += _RECORD_OVERHEAD_BYTES + len(body)
        return size_bytes

    def spill(self) -> None:
        """Move the records from memory to the file."""
        while self._buffered:
            page, changes = self._buffered.popitem()
            size_bytes = 0
            for position, value in changes.items():
                if isinstance(value, bytes):
                    size_bytes += len(value)
                    if len(value) > MAX_INLINE_BYTES:
                        changes[position] = self._file.append(value)
                elif isinstance(value, RelinkedVertex):
                    size_bytes += self._spill_vertex(value)
            previous_chunk = None
            if (earlier := self.spilled.get(page)) is not None:
                previous_chunk = earlier.last_chunk
                size_bytes += earlier.size_bytes
            chunk = self._file.append(msgspec.msgpack.encode((previous_chunk, changes)))
            self.spilled[page] = ChangedPage(self._file, chunk, size_bytes)

    def _spill_vertex(self, vertex: RelinkedVertex) -> int:
        """Move the large parts of a vertex to the file. Return the size of all its parts."""
        encoded_changes = msgspec.msgpack.encode(vertex.changes)
        if len(encoded_changes) > _MAX_INLINE_LINK_BYTES:
            vertex.changes = [self._file.append(encoded_changes)]
        base = vertex.base if isinstance(vertex.base, bytes) else b""
        if len(base) > MAX_INLINE_BYTES:
            vertex.base = self._file.append(base)
        return len(base) + len(encoded_changes)


class ChangedPage(msgspec.Struct, frozen=True, gc=False):
    """The spilled changes to one page."""

    file: SpillFile | _InheritedSpillFile
    last_chunk: Extent
    # The size of the changes, including values that later changes superseded.
    size_bytes: int

    def read(self) -> PageChanges:
        """Return the latest change to each record, by walking the chunks from newest to oldest."""
        changes: PageChanges = {}
        extent: Extent | None = self.last_chunk
        while extent is not None:
            extent, older = _CHUNK.decode(self.file.read(extent))
            for position in older.keys() & changes.keys():
                vertex = changes[position]
                if isinstance(vertex, RelinkedVertex) and vertex.base is None:
                    _prepend_change(vertex, older[position])
            older.update(changes)
            changes = older
        return changes

    def load_value(self, value: bytes | Extent | RelinkedVertex, snapshot_value: bytes) -> bytes:
        """Turn a value from `read` into a stored record. `snapshot_value` is used only if `needs_snapshot`.

        Raises:
            ValueError: a link change cannot be applied to its vertex.
        """
        if not isinstance(value, RelinkedVertex):
            return self._load_bytes(value)
        base = snapshot_value if value.base is None else self._load_bytes(value.base)
        body = bytearray(base[STORED_HEADER.size :])
        for item in value.changes:
            link_changes = [item] if isinstance(item, bytes) else _LINK_CHANGES.decode(self.file.read(item))
            for encoded in link_changes:
                apply_link_change(body, LinkChange.FromString(encoded))
        return STORED_HEADER.pack(value.version, RECORD_KIND_DOCUMENT) + body

    def _load_bytes(self, value: bytes | Extent) -> bytes:
        return value if isinstance(value, bytes) else self.file.read(value)

    def merge(self, page: int, segments: Iterable[bytes], store_segment: Callable[[bytes], None]) -> None:
        """Apply the changes to the page's `segments` from the snapshot. `store_segment` receives each new segment.

        Raises:
            ValueError: a segment is malformed, or a link change cannot be applied to its vertex.
        """
        merge_segments(page, segments, self.read(), self.load_value, SEGMENT_BYTES, store_segment)


def needs_snapshot(value: bytes | Extent | RelinkedVertex | None) -> bool:
    """Return whether a record depends on the snapshot, given its value from `ChangedPage.read`, if it has one."""
    return value is None or (isinstance(value, RelinkedVertex) and value.base is None)


def _add_link_change(page: PageChanges, position: int, version: int, change: LinkChange) -> int:
    """Add a link change to the changes of its page, and return its size."""
    vertex = page.get(position)
    if not isinstance(vertex, RelinkedVertex):
        vertex = RelinkedVertex(base=vertex)
        page[position] = vertex
    encoded = change.SerializeToString()
    vertex.version = version
    vertex.changes.append(encoded)
    return len(encoded)


def _prepend_change(vertex: RelinkedVertex, earlier: bytes | Extent | RelinkedVertex) -> None:
    if isinstance(earlier, RelinkedVertex):
        vertex.base = earlier.base
        vertex.changes[:0] = earlier.changes
    else:
        vertex.base = earlier
