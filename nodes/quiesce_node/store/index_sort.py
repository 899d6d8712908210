"""An external merge sort for index entries, which lets restores and index builds run in bounded memory.

If the entries were written in record order instead, RocksDB would rewrite each of them once per level, and a unique
index would need a lookup for every key. Both costs grow with the index. The inner loops are in
core/native/src/index_sort.rs.
"""

from __future__ import annotations

import contextlib
import functools
import zlib
from array import array
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile

from quiesce.errors import DiskFailed
from quiesce.indexing import IndexPlan
from quiesce_core._native import RunBuffer, RunMerger
from quiesce_node.store.index_entries import build_duplicate_key_error, build_key_extractor

# The size of a run, which is a group of entries that is sorted in memory.
RUN_BYTES = 32 << 20
# The merge holds one block of this size in memory for each run.
BLOCK_BYTES = 16 << 10
# About 8,000 entries with numeric keys. Client writes have to wait while a node applies a batch.
BATCH_BYTES = 224 << 10


class IndexSorter:
    """Sorts index entries. First call `add_segment` for all records, then read the entries with `iter_batches`.

    Runs are spilled to a temporary file in `directory`, which `close` deletes. One sorter can handle any number of
    indexes, because each key starts with its index's prefix.

    Raises:
        DiskFailed, OSError: the temporary file cannot be written or read. Any method may raise this.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._file = TemporaryFile(dir=directory)  # noqa: SIM115 - `close` closes it
        self._buffer = RunBuffer(RUN_BYTES, BLOCK_BYTES)
        self._runs: list[Iterator[bytes]] = []
        self._merger: RunMerger | None = None
        self._get_key_extractor = functools.cache(build_key_extractor)  # noqa: TID251 - one thread

    def add_segment(self, index: IndexPlan, key_prefix: bytes, page: int, raw: bytes) -> None:
        """Add the index entries of a well-formed segment. `key_prefix` identifies its database and record cluster.

        Raises:
            InvalidDocument: a value in a record does not match the index's key type.
        """
        self._buffer.add_segment(index, key_prefix, page, raw, self._get_key_extractor(index), self._write_run)

    def iter_batches(self, index: IndexPlan, batch_bytes: int = BATCH_BYTES) -> Iterator[dict[bytes, bytes]]:
        """Yield the entries of an index in key order. All indexes with a lower prefix must be read first.

        If several records share a key in a DICTIONARY index, the highest record id wins.

        Raises:
            DuplicateKey: two records have the same key in a unique index.
        """
        if self._merger is None:
            self._write_run(self._buffer.take_run())
            self._merger = RunMerger(self._runs)
        while batch := self._merger.take_entries(index, batch_bytes, partial(build_duplicate_key_error, index)):
            yield batch

    def close(self) -> None:
        """Remove the temporary file."""
        # Break the reference cycle through the native merger, which the garbage collector cannot see.
        self._merger = None
        # Flushing the file buffer fails on a full disk, but its contents are no longer needed.
        with contextlib.suppress(OSError):
            self._file.close()

    def _write_run(self, blocks: list[bytes]) -> None:
        lengths = array("I", map(len, blocks))
        crcs = array("I", map(zlib.crc32, blocks))
        self._runs.append(self._read_run(self._file.tell(), lengths, crcs))
        self._file.writelines(blocks)

    def _read_run(self, offset: int, lengths: Iterable[int], crcs: Iterable[int]) -> Iterator[bytes]:
        for length, crc in zip(lengths, crcs, strict=True):
            self._file.seek(offset)
            block = self._file.read(length)
            # Unlike records, index entries have no checksum that would reveal corruption later.
            if zlib.crc32(block) != crc:
                detail = "a temporary sort file was corrupted on disk"
                raise DiskFailed(operation="read", path=self._directory, detail=detail)
            yield block
            offset += length
