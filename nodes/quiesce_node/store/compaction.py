"""Estimates the disk space that RocksDB compactions need, and finds dropped data in table files. Does no I/O.

A compaction writes its output before it deletes its input, and rocksdict cannot limit the space that it uses. A fixed
reserve is not enough, because a single compaction can exceed it, so the node computes the worst case from the tables.
"""

import bisect
import itertools
from collections.abc import Iterable, Mapping, Sequence

from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_node.store import keys
from quiesce_node.store.change_log import CHANGE_KEY, KEYS_END, ChangeLogState, get_key_after
from quiesce_node.store.engine import CHANGES, INDEXES, PAGES, RECORDS, KeyRange, Table
from quiesce_node.store.write_stamps import ANCHOR_KEY


def estimate_compaction_bytes(tables: Iterable[Table], base_level: int, dropped: Sequence[KeyRange] = ()) -> int:
    """Return the worst-case number of bytes that a single compaction of a column family's tables could write.

    RocksDB merges all of level 0 with all of `base_level`. At any other level, it merges one table with the tables that
    overlap it in the next level.

    `dropped` lists key ranges whose data was deleted. If it is given, the estimate is for compacting those ranges:
    tables entirely within them produce no output, and merges that do not touch them are ignored. The merge of level 0
    is always counted.
    """
    levels: dict[int, list[Table]] = {}
    for table in tables:
        if not _is_within_any_range(table, dropped):
            levels.setdefault(table.level, []).append(table)

    largest_bytes = sum(table.size_bytes for level in (0, base_level) for table in levels.get(level, ()))
    for level, upper_tables in levels.items():
        if level == 0:
            continue
        lower_tables = sorted(levels.get(level + 1, ()), key=lambda table: table.first_key)
        cumulative_bytes = [0, *itertools.accumulate(table.size_bytes for table in lower_tables)]
        for upper in upper_tables:
            if dropped and not any(key_range.overlaps(upper) for key_range in dropped):
                continue
            # `lower_tables[begin:end]` are the tables that overlap `upper`.
            begin = bisect.bisect_left(lower_tables, upper.first_key, key=lambda table: table.last_key)
            end = bisect.bisect_right(lower_tables, upper.last_key, key=lambda table: table.first_key)
            overlapping_bytes = cumulative_bytes[end] - cumulative_bytes[begin]
            largest_bytes = max(largest_bytes, upper.size_bytes + overlapping_bytes)
    return largest_bytes


def _is_within_any_range(table: Table, ranges: Iterable[KeyRange]) -> bool:
    return any(key_range.contains(table.first_key) and key_range.contains(table.last_key) for key_range in ranges)


def estimate_dropped_bytes(tables: Iterable[Table], dropped: Sequence[KeyRange]) -> int:
    """Estimate how many bytes of these tables are in the `dropped` ranges. A partly covered table counts as half."""
    dropped_bytes = 0
    for table in tables:
        ranges = [key_range for key_range in dropped if key_range.overlaps(table)]
        if _is_within_any_range(table, ranges):
            dropped_bytes += table.size_bytes
        elif ranges:
            dropped_bytes += table.size_bytes // 2
    return dropped_bytes


def find_trimmed_ranges(tables: Iterable[Table], change_log: ChangeLogState | None) -> set[KeyRange]:
    """Return the trimmed key range of the change log if any table still starts within it, or else an empty set."""
    end = KEYS_END if change_log is None else get_key_after(change_log.complete_after)
    # A key of any other length is the bound of a range deletion, not a change.
    has_trimmed = any(len(table.first_key) == CHANGE_KEY.size and table.first_key < end for table in tables)
    return {KeyRange(CHANGES, b"", end)} if has_trimmed else set()


def find_dropped_ranges(family: str, tables: Iterable[Table], databases: Mapping[str, CompiledSchema]) -> set[KeyRange]:
    """Return the key ranges of dropped databases, record clusters and indexes that still occupy table files.

    Only the first and last key of each table are inspected, by comparing the ids in them with the current schemas.
    """
    if family not in (RECORDS, INDEXES, PAGES):
        return set()
    # Each key starts with a database id, followed by an index id or a record cluster id.
    if family == INDEXES:
        layout = keys.INDEX
        live_ids = {schema.id: {index.id for index in schema.definition.indexes} for schema in databases.values()}
    else:
        layout = keys.CLUSTER
        live_ids = {schema.id: set(schema.clusters) for schema in databases.values()}
    get_range = keys.get_index_range if family == INDEXES else keys.get_cluster_range

    dropped = set()
    for table in tables:
        for key in (table.first_key, table.last_key):
            # Skip keys that are not data: the bounds of range deletions, which are shorter, and the engine's own
            # bookkeeping keys, which start at ANCHOR_KEY.
            if len(key) <= layout.size or key >= ANCHOR_KEY:
                continue
            database_id, part_id = layout.unpack_from(key)
            if database_id not in live_ids:
                dropped.add(KeyRange(family, *keys.get_database_range(database_id)))
            elif part_id not in live_ids[database_id]:
                dropped.add(KeyRange(family, *get_range(database_id, part_id)))
    return dropped
