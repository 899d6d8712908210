"""An external merge sort for index entries, which lets restores and index builds run in bounded memory.

If the entries were written in record order instead, RocksDB would rewrite each of them once per level, and a unique
index would need a lookup for every key. Both costs grow with the index.

An `IndexSorter` writes sorted runs, and an `IndexMerger` merges a range of keys from the runs of any number of sorters,
so both halves can be spread over processes. The inner loops and the format of a run are in
core/native/src/index_sort.rs.
"""

import functools
import struct
import zlib
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from quiesce.errors import DiskFailed
from quiesce.indexing import IndexPlan
from quiesce_core._native import RunBuffer, RunMerger
from quiesce_node.store.index_entries import build_duplicate_key_error, build_key_extractor
from quiesce_node.store.keys import ENTRY_RID, get_prefix_end

# The size of a run, which is a group of entries that is sorted in memory.
RUN_BYTES = 32 << 20
# The merge holds one block of this size in memory for each run.
BLOCK_BYTES = 16 << 10
# About 8,000 entries with numeric keys. Client writes have to wait while a node applies a batch.
BATCH_BYTES = 224 << 10
# A run has one split key for about this many bytes of entries.
BYTES_PER_SPLIT_KEY = 256 << 10
# Split keys stay in memory, so long keys are truncated.
_MAX_SPLIT_KEY_BYTES = 256
# Greater than all entries.
END_OF_ENTRIES = get_prefix_end(b"")
_ENTRY_LENGTH = struct.Struct(">I")


class SortedRun(NamedTuple):
    """The location of a run, which is not empty, in a temporary file."""

    path: Path
    # Where each block begins, and where the last one ends.
    offsets: array[int]
    crcs: array[int]
    # A sample of the keys. A range of keys that begins or ends at one of them never separates duplicates.
    split_keys: list[bytes]

    def read_range(self, begin: bytes, end: bytes) -> Iterator[bytes]:
        """Yield blocks with the entries from `begin` up to, but not including, `end`."""
        first_block, start = self._find_entry(begin)
        last_block, stop = self._find_entry(end)
        for number in range(first_block, last_block + 1):
            block = self._read_block(number)
            if number == last_block:
                block = block[:stop]
            if number == first_block:
                block = block[start:]
            if block:
                yield block

    def _find_entry(self, key: bytes) -> tuple[int, int]:
        """Return the block number and the offset at which the entries below `key` end."""
        block_numbers = range(len(self.crcs))
        lower_blocks = bisect_left(block_numbers, key, key=lambda number: _read_entry(self._read_block(number), 0))
        number = max(lower_blocks - 1, 0)
        block = self._read_block(number)
        offset = 0
        while offset < len(block) and (entry := _read_entry(block, offset)) < key:
            offset += _ENTRY_LENGTH.size + len(entry)
        return number, offset

    def _read_block(self, number: int) -> bytes:
        # The file does not stay open, because a merge may read from more files than a process can have open.
        with self.path.open("rb", buffering=0) as file:
            file.seek(self.offsets[number])
            block = file.read(self.offsets[number + 1] - self.offsets[number])
        # Unlike records, index entries have no checksum that would reveal corruption later.
        if zlib.crc32(block) != self.crcs[number]:
            detail = "a temporary sort file was corrupted on disk"
            raise DiskFailed(operation="read", path=self.path.parent, detail=detail)
        return block


def _read_entry(block: bytes, offset: int) -> bytes:
    [length] = _ENTRY_LENGTH.unpack_from(block, offset)
    start = offset + _ENTRY_LENGTH.size
    return block[start : start + length]


class IndexSorter:
    """Sorts index entries into runs. First call `add_segment` for all records, and then `finish`.

    The runs are appended to the file `path`, which the caller must delete after the merge. One sorter can handle any
    number of indexes, because each key starts with its index's prefix.

    Raises:
        OSError: the file cannot be written. Any method may raise this.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._buffer = RunBuffer(RUN_BYTES, BLOCK_BYTES)
        self._runs: list[SortedRun] = []
        self._unique_prefixes: set[bytes] = set()
        self._get_key_extractor = functools.cache(build_key_extractor)  # noqa: TID251 - one thread

    def add_segment(self, index: IndexPlan, key_prefix: bytes, page: int, raw: bytes) -> None:
        """Add the index entries of a well-formed segment. `key_prefix` identifies its database and record cluster.

        Raises:
            InvalidDocument: a value in a record does not match the index's key type.
        """
        if index.unique:
            self._unique_prefixes.add(index.prefix)
        self._buffer.add_segment(index, key_prefix, page, raw, self._get_key_extractor(index), self._write_run)

    def finish(self) -> list[SortedRun]:
        """Write the remaining entries, and return all runs."""
        self._write_run(self._buffer.take_run())
        return self._runs

    def _write_run(self, blocks: list[bytes]) -> None:
        if not blocks:
            return
        with self._path.open("ab") as file:
            offsets = array("Q", accumulate(map(len, blocks), initial=file.tell()))
            file.writelines(blocks)
        crcs = array("I", map(zlib.crc32, blocks))
        sampled_blocks = blocks[:: BYTES_PER_SPLIT_KEY // BLOCK_BYTES]
        self._runs.append(SortedRun(self._path, offsets, crcs, list(map(self._choose_split_key, sampled_blocks))))

    def _choose_split_key(self, block: bytes) -> bytes:
        entry = _read_entry(block, 0)
        # Duplicates in a unique index differ only in their record ids, which a split key must therefore not include.
        is_unique = entry.startswith(tuple(self._unique_prefixes))
        key = entry[: -ENTRY_RID.size] if is_unique else entry
        return key[:_MAX_SPLIT_KEY_BYTES]


class IndexMerger:
    """Merges the entries of sorted runs from `begin` up to, but not including, `end`. Both must be split keys, if set.

    Raises:
        DiskFailed, OSError: a run cannot be read. Any method may raise this.
    """

    def __init__(self, runs: Iterable[SortedRun], begin: bytes = b"", end: bytes = END_OF_ENTRIES) -> None:
        self._merger = RunMerger([run.read_range(begin, end) for run in runs])

    def iter_batches(self, index: IndexPlan, batch_bytes: int = BATCH_BYTES) -> Iterator[dict[bytes, bytes]]:
        """Yield the entries of an index in key order. All indexes with a lower prefix must be read first.

        If several records share a key in a DICTIONARY index, the highest record id wins.

        Raises:
            DuplicateKey: two records have the same key in a unique index.
        """
        while batch := self._merger.take_entries(index, batch_bytes, partial(build_duplicate_key_error, index)):
            yield batch
