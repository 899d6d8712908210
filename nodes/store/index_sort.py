"""Sorts the entries of an index for a restore, in bounded memory: an external merge sort.

Sorted entries go straight into table files. Through the memtables, RocksDB would rewrite each entry once per level, and
a unique index would need a lookup for each key. Both grow with the index.
"""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections.abc import Generator, Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

import msgspec

from nodes.store.index_entries import IndexEntries, build_duplicate_key_error
from nodes.store.keys import ENTRY_RID
from quiesce.errors import DiskFailed
from quiesce.indexing import IndexPlan

# The memory for the entries that are sorted at once, which form a run, and for a block of each run during the merge.
RUN_BYTES, BLOCK_BYTES = 64 << 20, 64 << 10
# The memory for an entry, besides its bytes.
_ENTRY_BYTES = 56
_decode_block = msgspec.msgpack.Decoder(list[bytes]).decode


def sort_entries(index: IndexPlan, batches: Iterable[IndexEntries], directory: Path) -> Generator[IndexEntries]:
    """Yield the entries in the order of their keys, each key once. `directory` gets a temporary file.

    In a DICTIONARY index, the highest record id gets a key.

    Raises:
        DuplicateKey: two records have the same key in a unique index.
        DiskFailed, OSError: the temporary file cannot be written or read.
    """
    # No key is the beginning of another key. So key and value can be sorted as one string, which is much faster.
    joined = ([key + value for key, value in batch] for batch in batches)
    with TemporaryFile(dir=directory) as file:
        merged = _merge_runs([_read_run(file, blocks, directory) for blocks in _write_runs(file, joined)])
        if index.unique:
            yield from _select_owners(index, merged)
        else:
            # Equal entries are in the same run, and a run has each entry once.
            yield from ([(key, b"") for key in entries] for entries in merged)


# Offset, length and CRC-32 of each block of a run.
_Blocks = list[tuple[int, int, int]]


def _write_runs(file: IO[bytes], batches: Iterable[list[bytes]]) -> list[_Blocks]:
    runs: list[_Blocks] = []
    entries: list[bytes] = []
    size_bytes = 0
    for batch in batches:
        # A record may have a key twice. All keys of a record are in one batch.
        entries += dict.fromkeys(batch)
        size_bytes += sum(map(len, batch)) + len(batch) * _ENTRY_BYTES
        if size_bytes >= RUN_BYTES:
            runs.append(_write_run(file, entries, size_bytes))
            entries, size_bytes = [], 0
    return [*runs, _write_run(file, entries, size_bytes)] if entries else runs


def _write_run(file: IO[bytes], entries: list[bytes], size_bytes: int) -> _Blocks:
    entries.sort()
    blocks, step = [], max(1, len(entries) * BLOCK_BYTES // size_bytes)
    for start in range(0, len(entries), step):
        block = msgspec.msgpack.encode(entries[start : start + step])
        blocks.append((file.tell(), len(block), zlib.crc32(block)))
        file.write(block)
    return blocks


def _read_run(file: IO[bytes], blocks: _Blocks, directory: Path) -> Iterator[list[bytes]]:
    for offset, length, crc in blocks:
        file.seek(offset)
        # A restore compares the records with the snapshot, but it has nothing to compare an index with.
        if zlib.crc32(block := file.read(length)) != crc:
            raise DiskFailed(operation="read", path=directory, detail="a temporary file has changed on the disk")
        yield _decode_block(block)


def _merge_runs(runs: list[Iterator[list[bytes]]]) -> Iterator[list[bytes]]:
    """Yield all entries of the runs, sorted. `list.sort` merges blocks several times faster than a heap would."""
    # Each run, its entries that were read and not yielded, and the length of its last block.
    sources = [(run, list[bytes](), 1) for run in runs]
    while True:
        # With at least a block of each run, a step takes about a block of each.
        for number, (run, entries, block_length) in enumerate(sources):
            if len(entries) < block_length:
                entries.extend(block := next(run, ()))
                sources[number] = run, entries, len(block)
        if not (sources := [source for source in sources if source[1]]):
            return
        # All entries that are not read yet come after this one.
        last_entry = min(entries[-1] for _, entries, _ in sources)
        merged: list[bytes] = []
        for _, entries, _ in sources:
            count = bisect_right(entries, last_entry)
            merged += entries[:count]
            del entries[:count]
        merged.sort()
        yield merged


def _select_owners(index: IndexPlan, parts: Iterable[list[bytes]]) -> Iterator[IndexEntries]:
    """Split sorted entries of a unique index into key and record id, and keep the last entry of each key."""
    split = -ENTRY_RID.size
    # The next part may continue with the same key.
    held: IndexEntries = []
    for part in parts:
        entries = held + [(entry[:split], entry[split:]) for entry in part]
        owners = dict(entries)
        if len(owners) < len(entries) and not index.replaces_duplicates:
            (key, holder), (_, other) = next(pair for pair in pairwise(entries) if pair[0][0] == pair[1][0])
            raise build_duplicate_key_error(index, key, holder, other)
        held = [owners.popitem()]
        yield list(owners.items())
    yield held
