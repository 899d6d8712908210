"""Entries of indexes: the keys of lookups, and the changes that a new schema requires.

A small new index is filled directly in the store, in bounded batches, before the schema change is written. Its entries
are not visible until then. After a crash the fill is repeated, with the same result. A large index is built in steps.
Meanwhile, a write that removes a key leaves a tombstone, so that no step adds the key again from its older checkpoint.

Changes of an existing index are written in one batch with the schema change. Otherwise a failed change could damage a
DICTIONARY index: if another record had already taken over a key, the first record would lose it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator
from decimal import Decimal, InvalidOperation
from itertools import islice, starmap

import msgspec

from quiesce.errors import DuplicateKey, InvalidDocument, InvalidRequest
from quiesce.indexing import (
    IndexPlan,
    InvalidKeyValue,
    build_index_entries,
    encode_key,
    is_updated_by_writes,
    plan_index,
)
from quiesce.unicode import to_lower_case
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core._native import index_keys
from quiesce_core.schema.bodies import MAX_NESTING, is_nested_too_deeply, make_field_reader
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.write_budget import ClassPrices, WriteBudget
from quiesce_core.snapshot.pages import KeyOwner
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, RECORDS, Batch, Engine
from quiesce_node.store.keys import ENTRY_RID, RECORD, format_rid, split_record

# The most records whose keys are computed at once, and their size with the keys: usually up to 10,000 entries. Native
# code holds the interpreter lock meanwhile, so the node does nothing else.
BATCH_RECORDS = 5_000
_BATCH_BYTES = 256 << 10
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
        if index.is_building:
            engine.add_changes(batch, {INDEXES: dict.fromkeys(starmap(keys.tombstone_key, computed), b"")})


def reconcile_with_writes(engine: Engine, index: IndexPlan, entries: dict[bytes, bytes]) -> dict[bytes, bytes | None]:
    """Return what the store gets for some neighbouring entries from a checkpoint, at least one.

    Writes have precedence: an entry with a tombstone is left out, and an entry in the store is never replaced.

    Raises:
        DuplicateKey: a write has given a key to another record, and the index is no DICTIONARY.
        InvalidRequest: a key belongs to another index.
    """
    first = min(entries)
    last = max(entries)
    if not all(key.startswith(index.prefix) and keys.is_index_entry(key) for key in (first, last)):
        raise InvalidRequest(detail=f"a step of the build has keys that do not belong to index `{index.name}`")
    changes: dict[bytes, bytes | None] = dict(entries)
    bounds = keys.tombstone_key(first, entries[first]), keys.tombstone_key(last, entries[last])
    for tombstone in _read_neighbours(engine, starmap(keys.tombstone_key, entries.items()), len(entries), *bounds):
        key, value = keys.parse_tombstone_key(tombstone, unique=index.unique)
        if entries.get(key) == value:
            # Through this deletion, the change log learns that no record has the key of a DICTIONARY index.
            changes[key] = None
    for key, holder in _read_neighbours(engine, entries, len(entries), first, last).items():
        rid = changes.pop(key, None)
        if rid is not None and rid != holder and not index.replaces_duplicates:
            raise build_duplicate_key_error(index, key, holder, rid)
    return changes


def _read_neighbours(
    engine: Engine, entry_keys: Iterable[bytes], count: int, first: bytes, last: bytes
) -> dict[bytes, bytes]:
    """Return the stored values of `count` keys from `first` to `last` in order, and perhaps of other keys between them.

    The range is usually almost empty, so one scan replaces all lookups. But writes may have put millions of keys there.
    """
    rows = dict(islice(engine.scan(INDEXES, first, last + b"\x00"), count + 1))
    if len(rows) <= count:
        return rows
    return {key: value for key, value in _read_stored_values(engine, entry_keys).items() if value is not None}


def check_key_work(schema: CompiledSchema, index: IndexPlan, rows: Iterable[tuple[bytes, bytes]]) -> None:
    """Raise InvalidDocument if a write would refuse a stored record, because it has too many keys with a new index."""
    for _ in pay_for_entries(schema, index, rows, WriteBudget(enforced=True), checks_keys=True):
        pass


def _needs_key_check(schema: CompiledSchema, index: IndexPlan) -> bool:
    """Other indexes add one key to a record. And a recovery must bring back all that has existed."""
    return bool(index.list_fields) and not schema.importing


def pay_for_entries(
    schema: CompiledSchema,
    index: IndexPlan,
    rows: Iterable[tuple[bytes, bytes]],
    budget: WriteBudget,
    *,
    checks_keys: bool,
) -> Iterator[None]:
    """Pay for the entries of stored records in an index, and yield after each record.

    With `checks_keys`, a write must accept the keys of each record. Otherwise the index would prevent its updates.

    Raises:
        InvalidDocument: a record has too many keys in this index, or in all indexes of its class.
    """
    field_positions = {name: position for position, name in enumerate(dict.fromkeys(index.names))}
    read_fields = make_field_reader(list(field_positions))
    prices = ClassPrices(0, [index], (), field_positions)
    checks_keys = checks_keys and _needs_key_check(schema, index)
    for key, value in rows:
        _, cluster, position = keys.RECORD.unpack(key)
        _, kind, body = keys.split_record(value)
        if checks_keys and (plan := schema.get_cluster_plan(cluster)) and plan.read_fields:
            read_fields = plan.read_fields
            prices = plan.prices
        budget.pay_for_class(prices)
        budget.pay_for_stored_record(len(value))
        if kind == RecordKind.RECORD_KIND_DOCUMENT:
            budget.pay_for_document(body)
            location = keys.format_rid(cluster, position)
            budget.pay_for_keys(prices, read_fields(body)[1], location, stored_before=not checks_keys)
        yield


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
        # RocksDB writes sorted keys faster.
        return dict(sorted(computed))
    stored = _read_stored_values(engine, dict(computed))
    for key, rid in computed:
        holder = claimed.setdefault(key, rid)
        if holder == rid:
            holder = stored[key] or rid
        if holder != rid:
            raise build_duplicate_key_error(index, key, holder, rid)
    return {key: claimed[key] for key, holder in stored.items() if holder is None}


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
                        index, scan.rows, BATCH_RECORDS, _BATCH_BYTES, compute_keys, computed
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
    """Return the entry key for a JSON array with one value per field. Raises the errors of `parse_lookup_keys`."""
    return parse_lookup_keys(index, [key_json])[0]


def parse_lookup_keys(index: IndexPlan, json_keys: Collection[bytes]) -> list[bytes]:
    """Return the entry keys for JSON arrays with one value per field.

    Raises:
        InvalidRequest: a key is not such an array, or a value does not fit its field.
    """
    # Replicas store the outcome of a write, so it must not depend on where their interpreter stops a recursion.
    if any(is_nested_too_deeply(key_json) for key_json in json_keys if len(key_json) > MAX_NESTING):
        raise InvalidRequest(detail=f"the key is not a JSON array of at most {MAX_NESTING} levels")
    try:
        rows = list(map(_decode_json_array, json_keys))
    except (ValueError, msgspec.MsgspecError, InvalidOperation, RecursionError) as error:
        raise InvalidRequest(detail=f"the key is not a JSON array: {error}") from None
    if wrong_counts := set(map(len, rows)) - {len(index.fields)}:
        raise InvalidRequest(
            detail=f"index `{index.name}` has {len(index.fields)} fields, the key {min(wrong_counts)} values"
        )
    prefix = index.prefix
    try:
        if encode_single := index.encode_single:
            return [prefix + encode_single(value) for [value] in rows]
        return [prefix + encode_key(index.fields, values) for values in rows]
    except InvalidKeyValue as error:
        raise InvalidRequest(detail=f"index `{index.name}`: {error}") from None
