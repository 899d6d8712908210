"""Sorts the entries of indexes in bounded memory, for a restore or an index build: an external merge sort.

In the order of the records, RocksDB would rewrite each entry once per level, and a unique index would need a lookup for
each key. Both grow with the index. The loops are in core/native/src/index_sort.rs.
"""

from __future__ import annotations

import contextlib
import zlib
from array import array
from collections.abc import Iterable, Iterator
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryFile

from quiesce.errors import DiskFailed
from quiesce.indexing import IndexPlan
from quiesce_core._native import RunBuffer, RunMerger
from quiesce_node.store.index_entries import build_duplicate_key_error, build_key_extractor

# The memory for the entries that are sorted at once, which form a run, and for a block of each run during the merge.
RUN_BYTES = 32 << 20
BLOCK_BYTES = 16 << 10
# About 8,000 entries with numbers as keys. A node applies a batch without interruption, and writes wait meanwhile.
BATCH_BYTES = 224 << 10


class IndexSorter:
    """Takes segments first, and then yields their entries. `directory` gets a temporary file until `close`.

    Any number of indexes share the memory, because each key begins with the prefix of its index.

    Raises:
        DiskFailed, OSError: the temporary file cannot be written or read. Any method may raise this.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._file = TemporaryFile(dir=directory)  # noqa: SIM115 - `close` closes it
        self._buffer = RunBuffer(RUN_BYTES, BLOCK_BYTES)
        self._runs: list[Iterator[bytes]] = []
        self._merger: RunMerger | None = None
        self._get_key_extractor = cache(build_key_extractor)

    def add_segment(self, index: IndexPlan, key_prefix: bytes, page: int, raw: bytes) -> None:
        """Add the records of a well-formed segment to an index. `key_prefix` has their database and record cluster.

        Raises:
            InvalidDocument: a value in a record does not fit the type of the key.
        """
        self._buffer.add_segment(index, key_prefix, page, raw, self._get_key_extractor(index), self._write_run)

    def iter_batches(self, index: IndexPlan, batch_bytes: int = BATCH_BYTES) -> Iterator[dict[bytes, bytes]]:
        """Yield the entries of an index in the order of their keys. All indexes with a lower prefix must be read first.

        In a DICTIONARY index, the highest record id gets a key.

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
        # The garbage collector cannot see the references of the merger to this object.
        self._merger = None
        # On a full disk, the flush of the buffer fails. Its content is not needed any more.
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
            # Records are compared with their checksums later, but there is nothing to compare an index with.
            if zlib.crc32(block := self._file.read(length)) != crc:
                detail = "a temporary file has changed on the disk"
                raise DiskFailed(operation="read", path=self._directory, detail=detail)
            yield block
            offset += length
