"""Estimates the space that RocksDB's compactions need, and finds dropped data in its tables. Pure.

A compaction writes its output before it deletes its input, and rocksdict cannot limit the space that it takes. So the
node computes the worst case from the tables. A fixed reserve is not enough, because one compaction can exceed it.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable, Mapping, Sequence

from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_node.store import keys
from quiesce_node.store.change_log import CHANGE_KEY, KEYS_END, ChangeLogState, get_key_after
from quiesce_node.store.engine import CHANGES, INDEXES, PAGES, RECORDS, KeyRange, Table
from quiesce_node.store.write_stamps import ANCHOR_KEY


def estimate_compaction_bytes(tables: Iterable[Table], base_level: int, dropped: Sequence[KeyRange] = ()) -> int:
    """Return the most that one compaction of a column family writes.

    Level 0 is merged with `base_level` as a whole. A table of another level is merged with those that it overlaps in
    the next level. With `dropped`, only the compaction of these ranges counts, and tables inside them give no output.
    """
    levels: dict[int, list[Table]] = {}
    for table in tables:
        if not any(key_range.contains(table.first_key) and key_range.contains(table.last_key) for key_range in dropped):
            levels.setdefault(table.level, []).append(table)
    largest_bytes = sum(table.size_bytes for level in (0, base_level) for table in levels.get(level, ()))
    for level, upper_tables in levels.items():
        if level == 0:
            continue
        lower_tables = sorted(levels.get(level + 1, ()), key=lambda table: table.first_key)
        offsets = [0, *itertools.accumulate(table.size_bytes for table in lower_tables)]
        for upper in upper_tables:
            if dropped and not any(key_range.overlaps(upper) for key_range in dropped):
                continue
            begin = bisect.bisect_left(lower_tables, upper.first_key, key=lambda table: table.last_key)
            end = bisect.bisect_right(lower_tables, upper.last_key, key=lambda table: table.first_key)
            largest_bytes = max(largest_bytes, upper.size_bytes + offsets[end] - offsets[begin])
    return largest_bytes


def estimate_dropped_bytes(tables: Iterable[Table], dropped: Sequence[KeyRange]) -> int:
    """Return about how many bytes of a column family are in `dropped`. A table that is partly inside counts half."""
    dropped_bytes = 0
    for table in tables:
        ranges = [key_range for key_range in dropped if key_range.overlaps(table)]
        if any(key_range.contains(table.first_key) and key_range.contains(table.last_key) for key_range in ranges):
            dropped_bytes += table.size_bytes
        elif ranges:
            dropped_bytes += table.size_bytes // 2
    return dropped_bytes


def find_trimmed_ranges(tables: Iterable[Table], change_log: ChangeLogState | None) -> set[KeyRange]:
    """Return the trimmed range of the change log, if one of its tables begins in it."""
    end = KEYS_END if change_log is None else get_key_after(change_log.complete_after)
    # A key of another length is the bound of a range deletion.
    has_trimmed = any(len(table.first_key) == CHANGE_KEY.size and table.first_key < end for table in tables)
    return {KeyRange(CHANGES, b"", end)} if has_trimmed else set()


def find_dropped_ranges(family: str, tables: Iterable[Table], databases: Mapping[str, CompiledSchema]) -> set[KeyRange]:
    """Return the ranges of dropped databases, record clusters and indexes in which a table begins or ends."""
    if family not in (RECORDS, INDEXES, PAGES):
        return set()
    layout, get_range = (
        (keys.INDEX, keys.get_index_range) if family == INDEXES else (keys.CLUSTER, keys.get_cluster_range)
    )
    live_ids = {
        schema.id: {index.id for index in schema.definition.indexes} if family == INDEXES else set(schema.clusters)
        for schema in databases.values()
    }
    dropped = set()
    for table in tables:
        for key in (table.first_key, table.last_key):
            # A shorter key is the bound of a range deletion.
            if len(key) <= layout.size or key >= ANCHOR_KEY:
                continue
            database_id, part_id = layout.unpack_from(key)
            if database_id not in live_ids:
                dropped.add(KeyRange(family, *keys.get_database_range(database_id)))
            elif part_id not in live_ids[database_id]:
                dropped.add(KeyRange(family, *get_range(database_id, part_id)))
    return dropped
