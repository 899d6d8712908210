"""Entries of indexes: the keys of lookups, and the changes that a new schema requires.

A small new index is filled directly in the store, in bounded batches, before the schema change is written. Its entries
are not visible until then. After a crash the fill is repeated, with the same result. A large index is built in steps:
see docs/decisions/0059.

Changes of an existing index are written in one batch with the schema change. Otherwise a failed change could damage a
DICTIONARY index: if another record had already taken over a key, the first record would lose it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation

import msgspec

from nodes.store import keys
from nodes.store.engine import INDEXES, RECORDS, Batch, Engine
from nodes.store.keys import BUILD_VALUE, ENTRY_RID, RECORD, format_rid, split_record
from quiesce.errors import DuplicateKey, InvalidDocument, InvalidRequest
from quiesce.indexing import (
    IndexPlan,
    InvalidKeyValue,
    build_index_entries,
    encode_key,
    is_updated_by_writes,
    plan_index,
)
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.unicode import to_lower_case
from quiesce.v1.record_pb2 import RecordKind
from quiesce_core._native import index_keys
from quiesce_core.schema.bodies import make_field_reader
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.snapshot.pages import KeyOwner

# The most records whose keys are computed at once, and their size with the keys: usually up to 10,000 entries. Native
# code holds the interpreter lock meanwhile, so the node does nothing else.
BATCH_RECORDS = 5_000
_BATCH_BYTES = 256 << 10
# The most entries of a step that are sorted at once. This also holds the lock.
_BATCH_ENTRIES = 10_000
# Indexes, each with the record clusters whose records are added to it or removed from it.
IndexClusters = list[tuple[IndexPlan, list[int]]]
# Keys and values of an index.
IndexEntries = list[tuple[bytes, bytes]]
_decode_json_array = msgspec.json.Decoder(list, float_hook=Decimal).decode


def plan_index_changes(
    old_schema: CompiledSchema, new_schema: CompiledSchema, filled_clusters: set[int], dropped_clusters: Iterable[int]
) -> tuple[IndexClusters, IndexClusters, IndexClusters]:
    """Return the record clusters that new indexes get, that existing indexes get, and that existing indexes lose.

    `filled_clusters` have records before the change. The entries of a dropped index are removed with its key range.
    """
    before = old_schema.group_clusters_by_indexed_class(filled_clusters)
    after = new_schema.group_clusters_by_indexed_class(filled_clusters.difference(dropped_clusters))
    old_ids = {index.id for index in old_schema.definition.indexes}
    indexes = sorted(filter(is_updated_by_writes, new_schema.definition.indexes), key=lambda index: index.id)

    def subtract(groups: dict[str, set[int]], excluded: dict[str, set[int]], *, existing: bool) -> IndexClusters:
        differences = {name: sorted(group.difference(excluded.get(name, ()))) for name, group in groups.items()}
        return [
            (plan_index(new_schema.id, index), clusters)
            for index in indexes
            if (index.id in old_ids) == existing and (clusters := differences.get(to_lower_case(index.class_name)))
        ]

    return (
        subtract(after, {}, existing=False),
        subtract(after, before, existing=True),
        subtract(before, after, existing=True),
    )


def fill_new_index(engine: Engine, database: int, index: IndexPlan, clusters: list[int]) -> None:
    """Add the records of record clusters to a new index.

    Raises:
        DuplicateKey: two records have the same key in a unique index.
        InvalidDocument: a value in a record does not fit the type of the key.
    """
    for computed in compute_entries(engine, database, index, clusters):
        entries = _select_entries_to_write(engine, index, computed, {})
        if entries:
            batch = engine.create_batch()
            engine.add_changes(batch, {INDEXES: entries})
            engine.write(batch)


def add_clusters_to_index(engine: Engine, batch: Batch, database: int, index: IndexPlan, clusters: list[int]) -> None:
    """Add the records of record clusters to an existing index, as part of a batch.

    Raises:
        DuplicateKey, InvalidDocument: as `fill_new_index`. The caller must discard the batch.
    """
    claimed: dict[bytes, bytes] = {}
    for computed in compute_entries(engine, database, index, clusters):
        engine.add_changes(batch, {INDEXES: _select_entries_to_write(engine, index, computed, claimed)})


def remove_clusters_from_index(
    engine: Engine, batch: Batch, database: int, index: IndexPlan, clusters: list[int]
) -> None:
    """Remove the records of record clusters from an index, as part of a batch."""
    for computed in compute_entries(engine, database, index, clusters):
        # In a DICTIONARY index, another record can have the key.
        stored = _read_stored_values(engine, dict(computed)) if index.unique else dict(computed)
        engine.add_changes(batch, {INDEXES: {key: None for key, value in computed if stored[key] == value}})


@dataclass(frozen=True, slots=True)
class IndexBuildStep:
    """The next part of an index that is being built: new entries, and the value of the key for its place."""

    entries: dict[bytes, bytes]
    # None: all records are in the index.
    cursor: bytes | None


def compute_build_step(
    engine: Engine, database: int, index: IndexPlan, clusters: list[int], *, max_records: int, max_bytes: int
) -> IndexBuildStep:
    """Return the entries of the next records, from the last record to the first. Nothing is written.

    So new records are never ahead of the build. Existing entries come from later records or from newer writes, and are
    not replaced.

    Args:
        engine: the store. It must contain all changes.
        database: the id of the database.
        index: the index.
        clusters: the record clusters of its class.
        max_records: the step ends after this many records,
        max_bytes: or after this many bytes of records and keys.

    Raises:
        DuplicateKey, InvalidDocument: as `fill_new_index`.
    """
    count, ranges = _read_build_progress(engine, database, index, clusters)
    compute_keys = build_key_extractor(index)
    entries: dict[bytes, bytes] = {}
    for begin, end in ranges:
        scan = engine.open_cursor_at_end(RECORDS, end)
        last_rid: bytes | None = begin
        while last_rid is not None:
            computed: IndexEntries = []
            try:
                with engine.translate_errors("reading"):
                    records_read, bytes_read, last_rid = index_keys(
                        index, scan.rows, begin, max_records, min(max_bytes, _BATCH_BYTES), compute_keys, computed
                    )
            finally:
                # If a record is refused, an earlier one can have a duplicate key. Every replica must name that error.
                _claim_keys(index, computed, entries)
            count, max_records, max_bytes = count + records_read, max_records - records_read, max_bytes - bytes_read
            if last_rid is not None and (max_records <= 0 or max_bytes <= 0):
                cursor = BUILD_VALUE.pack(*ENTRY_RID.unpack(last_rid), count)
                return IndexBuildStep(_select_missing_entries(engine, index, entries), cursor)
    return IndexBuildStep(_select_missing_entries(engine, index, entries), None)


def _read_build_progress(
    engine: Engine, database: int, index: IndexPlan, clusters: list[int]
) -> tuple[int, list[tuple[bytes, bytes]]]:
    """Return the number of records that a build has added, and the key ranges of the others, the last one first."""
    value = engine.get(INDEXES, index.prefix)
    cluster, position, count = (MAX_CLUSTER_ID + 1, 0, 0) if value is None else keys.unpack_value(BUILD_VALUE, value)
    ranges = []
    for cluster_id in sorted((cluster_id for cluster_id in clusters if cluster_id <= cluster), reverse=True):
        begin, end = keys.get_cluster_range(database, cluster_id)
        ranges.append((begin, RECORD.pack(database, cluster_id, position) if cluster_id == cluster else end))
    return count, ranges


def scan_unbuilt_records(
    engine: Engine, database: int, index: IndexPlan, clusters: list[int]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of the records that a new index does not have yet, in the order of its build."""
    for begin, end in _read_build_progress(engine, database, index, clusters)[1]:
        scan = engine.open_cursor_at_end(RECORDS, end)
        with engine.translate_errors("reading"):
            while scan.rows.valid() and (key := scan.rows.key()) >= begin:
                yield key, scan.rows.value()
                scan.rows.prev()
            scan.rows.status()


def _select_entries_to_write(
    engine: Engine, index: IndexPlan, computed: IndexEntries, claimed: dict[bytes, bytes]
) -> dict[bytes, bytes]:
    """Return the entries that the store should get. `claimed` are earlier ones that are not in the store yet.

    Raises:
        DuplicateKey: two records have the same key in a unique index. The error is about the first record whose key
            is in `claimed` or in the store, on every replica.
    """
    if index.replaces_duplicates:
        # The last record has the key.
        return dict(computed)
    if not index.unique:
        return _select_missing_entries(engine, index, dict(computed))
    stored = _read_stored_values(engine, dict(computed))
    for key, rid in computed:
        holder = claimed.setdefault(key, rid)
        if holder == rid:
            holder = stored[key] or rid
        if holder != rid:
            raise build_duplicate_key_error(index, key, holder, rid)
    return {key: claimed[key] for key, holder in stored.items() if holder is None}


def _claim_keys(index: IndexPlan, computed: IndexEntries, claimed: dict[bytes, bytes]) -> None:
    """Add entries to `claimed`, except for keys that are there.

    Raises:
        DuplicateKey: another record has the key in a unique index that is no DICTIONARY.
    """
    if not index.unique:
        claimed.update(computed)
        return
    for key, rid in computed:
        holder = claimed.setdefault(key, rid)
        if holder != rid and not index.replaces_duplicates:
            raise build_duplicate_key_error(index, key, holder, rid)


def _select_missing_entries(engine: Engine, index: IndexPlan, entries: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the entries whose keys are not in the store. Each batch is sorted: RocksDB writes it faster then.

    Raises:
        DuplicateKey: a key belongs to another record in the store, and the index is no DICTIONARY.
    """
    missing: dict[bytes, bytes] = {}
    entry_keys = list(entries)
    for start in range(0, len(entry_keys), _BATCH_ENTRIES):
        batch = entry_keys[start : start + _BATCH_ENTRIES]
        if not index.unique:
            missing.update(dict.fromkeys(sorted(batch), b""))
            continue
        stored = _read_stored_values(engine, batch)
        if not index.replaces_duplicates:
            for key in batch:
                rid = entries[key]
                if (stored[key] or rid) != rid:
                    raise build_duplicate_key_error(index, key, stored[key] or rid, rid)
        missing.update((key, entries[key]) for key, holder in stored.items() if holder is None)
    return missing


def _read_stored_values(engine: Engine, entry_keys: Iterable[bytes]) -> dict[bytes, bytes | None]:
    """Return the values of keys in the store, in the order of the keys. RocksDB finds them faster then."""
    ordered = sorted(entry_keys)
    return dict(zip(ordered, engine.get_many(INDEXES, ordered), strict=True))


def clear_index(engine: Engine, database: int, index: int) -> None:
    """Remove all entries of an index."""
    batch = engine.create_batch()
    engine.delete_range(batch, INDEXES, *keys.get_index_range(database, index))
    engine.write(batch)


def build_duplicate_key_error(index: IndexPlan, key: bytes, holder: bytes, other: bytes) -> DuplicateKey:
    """Return the error for a key that belongs to `holder` and that `other` needs too."""
    rid, other_rid = (format_rid(*ENTRY_RID.unpack(packed_rid)) for packed_rid in (holder, other))
    return DuplicateKey(key=index.format_entry_key(key), index=index.name, rid=rid, other=other_rid)


def compute_entries(
    engine: Engine,
    database: int,
    index: IndexPlan,
    clusters: list[int],
    on_read: Callable[[int], None] = lambda _: None,
) -> Iterator[IndexEntries]:
    """Yield the entries of the records in record clusters, in the order of the records."""
    compute_keys = build_key_extractor(index)
    for cluster in clusters:
        begin, end = keys.get_cluster_range(database, cluster)
        scan = engine.open_cursor(RECORDS, end)
        last_rid: bytes | None = begin
        with engine.translate_errors("reading"):
            scan.rows.seek(begin)
            while last_rid is not None:
                computed: IndexEntries = []
                try:
                    _, bytes_read, last_rid = index_keys(
                        index, scan.rows, None, BATCH_RECORDS, _BATCH_BYTES, compute_keys, computed
                    )
                finally:
                    # Also if a record is refused: an earlier one can have a duplicate key. Then this is the error.
                    yield computed
                on_read(bytes_read)


def find_irregular_key_owners(
    engine: Engine,
    database: int,
    index: IndexPlan,
    clusters: list[int],
    on_read: Callable[[int], None],
) -> Iterator[tuple[tuple[int, int], KeyOwner]]:
    """Yield the keys of a DICTIONARY index that a restore would give to another record, with their owners.

    A restore gives a key to the highest record id, but writes give it to the last writer. There is one item for
    each key of a record whose owner is a lower id, or none. It begins with the record cluster and the page of that
    record. The order is that of the records, and then of the keys. `on_read` gets the number of bytes of each batch.
    """
    # A record that does not fit the index must not stop the backup of all databases. The restore names it.
    with contextlib.suppress(InvalidDocument):
        for entries in compute_entries(engine, database, index, clusters, on_read):
            owners = _read_stored_values(engine, dict(entries))
            for rid, key in sorted((rid, key) for key, rid in entries if (owners[key] or b"") < rid):
                cluster, position = ENTRY_RID.unpack(rid)
                owner = owners[key]
                owner_rid = None if owner is None else ENTRY_RID.unpack(owner)
                yield (cluster, position >> keys.PAGE_SHIFT), (key[len(index.prefix) :], owner_rid)


def build_key_extractor(index: IndexPlan) -> Callable[[bytes, bytes], list[bytes]]:
    """Return a function that computes the keys of a row, for records that `index_keys` does not handle itself."""
    names = list(dict.fromkeys(index.names))
    field_positions = {name: field_position for field_position, name in enumerate(names)}
    read_fields = make_field_reader(names)

    def extract_keys(key: bytes, value: bytes) -> list[bytes]:
        _, kind, body = split_record(value)
        if kind != RecordKind.RECORD_KIND_DOCUMENT:
            return []
        _, cluster, position = RECORD.unpack(key)
        return build_index_entries(
            index,
            read_fields(body)[1],
            field_positions,
            ENTRY_RID.pack(cluster, position),
            format_rid(cluster, position),
        )

    return extract_keys


def parse_lookup_key(index: IndexPlan, key_json: bytes) -> bytes:
    """Return the entry key for a JSON array with one value per field.

    Raises:
        InvalidRequest: it is not such an array, or a value does not fit its field.
    """
    try:
        values = _decode_json_array(key_json)
    except (ValueError, msgspec.MsgspecError, InvalidOperation, RecursionError) as error:
        raise InvalidRequest(detail=f"the key is not a JSON array: {error}") from None
    if len(values) != len(index.fields):
        raise InvalidRequest(
            detail=f"index `{index.name}` has {len(index.fields)} fields, the key {len(values)} values"
        )
    try:
        return index.prefix + encode_key(index.fields, values)
    except InvalidKeyValue as error:
        raise InvalidRequest(detail=f"index `{index.name}`: {error}") from None
