"""Computes index entries from stored records, for schema changes, index builds and snapshots, and parses lookup keys.

A small new index is filled directly in the store, in bounded batches, and stays invisible until the schema change is
written. After a crash, the fill is repeated with the same result. A large index is built in steps from a checkpoint.
During such a build, a write that removes a key leaves a tombstone, so that a later step does not add the key back.

Changes to an existing index are written in the same batch as the schema change. Otherwise, a failed schema change could
corrupt a DICTIONARY index, because a key that had already moved to another record could not be given back.
"""

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from decimal import Decimal, InvalidOperation
from itertools import islice, starmap
from typing import NamedTuple

import msgspec

from quiesce.date_keys import ZoneOffsets, list_twins
from quiesce.errors import DuplicateKey, InvalidDocument, InvalidRequest
from quiesce.indexing import (
    IndexPlan,
    InvalidKeyValue,
    build_index_entries,
    encode_key,
    plan_index,
)
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import IndexDefinition
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core._native import index_keys
from quiesce_core.schema.bodies import MAX_NESTING, is_nested_too_deeply, make_field_reader
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.write_budget import ClassPrices, WriteBudget
from quiesce_core.snapshot.pages import KeyOwner
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, RECORDS, Batch, Engine
from quiesce_node.store.keys import ENTRY_RID, RECORD, format_rid, split_record

# Limits on one batch of key computation: the number of records, and their size including the keys. That is usually at
# most 10,000 entries. Batches must be small, because the native code holds the GIL and blocks the entire node.
BATCH_RECORDS = 5_000
_BATCH_BYTES = 256 << 10
# Indexes, each with the record clusters whose records are added to it or removed from it.
IndexClusters = list[tuple[IndexPlan, list[int]]]
# Keys and values of an index.
IndexEntries = list[tuple[bytes, bytes]]
_decode_json_array = msgspec.json.Decoder(list, float_hook=Decimal).decode


class IndexMigration(NamedTuple):
    """The index updates that a schema change requires."""

    # New indexes, each with the record clusters to fill it from.
    fills: IndexClusters
    # Existing indexes, each with the record clusters that it starts to cover.
    additions: IndexClusters
    # Existing indexes, each with the record clusters that it no longer covers.
    removals: IndexClusters
    # By index id: the time zone, if the index must refuse two forms of one DATE. See `quiesce.date_keys`.
    zones: Mapping[int, ZoneOffsets] = {}


def plan_index_changes(
    old_schema: CompiledSchema, new_schema: CompiledSchema, filled_clusters: set[int], dropped_clusters: Iterable[int]
) -> IndexMigration:
    """Work out which record clusters must be added to or removed from each index after a schema change.

    Only `filled_clusters`, which contain records before the change, are considered. Dropped indexes are not included,
    because their entire key range is deleted instead.
    """
    dropped = set(dropped_clusters)
    affected = old_schema.find_affected_clusters(new_schema) | new_schema.find_affected_clusters(old_schema)
    clusters = filled_clusters & (affected | dropped)
    before = old_schema.group_clusters_by_indexed_class(clusters)
    after = new_schema.group_clusters_by_indexed_class(clusters - dropped)
    class_names = before.keys() | after.keys()
    indexes = [
        new_schema.definition.indexes[i]
        for i, part in enumerate(new_schema.parts.indexes)
        if part.lower_class_name in class_names and part.is_updated_by_writes
    ]
    indexes.sort(key=lambda index: index.id)
    old_ids = {part.id for part in old_schema.parts.indexes}
    new_indexes = [index for index in indexes if index.id not in old_ids]
    existing_indexes = [index for index in indexes if index.id in old_ids]

    return IndexMigration(
        fills=_pair_with_clusters(new_schema.id, new_indexes, after, excluded={}),
        additions=_pair_with_clusters(new_schema.id, existing_indexes, after, excluded=before),
        removals=_pair_with_clusters(new_schema.id, existing_indexes, before, excluded=after),
    )


def _pair_with_clusters(
    database: int, indexes: list[IndexDefinition], included: dict[str, set[int]], *, excluded: dict[str, set[int]]
) -> IndexClusters:
    """Pair each index with its class's record clusters that are `included` but not `excluded`, if there are any.

    Both mappings are keyed by lowercase class name.
    """
    clusters_by_class = {name: sorted(group.difference(excluded.get(name, ()))) for name, group in included.items()}
    pairs = []
    for index in indexes:
        clusters = clusters_by_class.get(to_lower_case(index.class_name))
        if clusters:
            pairs.append((plan_index(database, index), clusters))
    return pairs


def fill_new_index(
    engine: Engine, database: int, index: IndexPlan, clusters: list[int], zone: ZoneOffsets | None
) -> None:
    """Add the records in `clusters` to a new index, writing directly to the store.

    Raises:
        DuplicateKey: two records have the same key in a unique index.
        InvalidDocument: a value in a record does not match the index's key type.
    """
    for computed in compute_entries(engine, database, index, clusters):
        entries = _select_entries_to_write(engine, index, computed, {}, zone)
        if entries:
            batch = engine.create_batch()
            engine.add_changes(batch, {INDEXES: entries})
            engine.write(batch)


def add_clusters_to_index(
    engine: Engine, batch: Batch, database: int, index: IndexPlan, clusters: list[int], zone: ZoneOffsets | None
) -> None:
    """Add the records in `clusters` to an existing index, as part of `batch`.

    Raises:
        DuplicateKey, InvalidDocument: see `fill_new_index`. The caller must discard the batch.
    """
    claimed: dict[bytes, bytes] = {}
    for computed in compute_entries(engine, database, index, clusters):
        engine.add_changes(batch, {INDEXES: _select_entries_to_write(engine, index, computed, claimed, zone)})


def remove_clusters_from_index(
    engine: Engine, batch: Batch, database: int, index: IndexPlan, clusters: list[int]
) -> None:
    """Remove the records in `clusters` from an index, as part of `batch`."""
    for computed in compute_entries(engine, database, index, clusters):
        # Check the stored owner first, because in a DICTIONARY index the key may belong to another record.
        stored = _read_stored_values(engine, dict(computed)) if index.unique else dict(computed)
        engine.add_changes(batch, {INDEXES: {key: None for key, value in computed if stored[key] == value}})
        if index.is_building:
            engine.add_changes(batch, {INDEXES: dict.fromkeys(starmap(keys.tombstone_key, computed), b"")})


def reconcile_with_writes(
    engine: Engine, index: IndexPlan, entries: dict[bytes, bytes], zone: ZoneOffsets | None
) -> dict[bytes, bytes | None]:
    """Reconcile one batch of an online index build with the writes since its checkpoint. Return the changes to store.

    The build computes `entries` (a non-empty run of consecutive keys) from an old checkpoint, while writes keep
    updating the same index. The writes are newer, so they take precedence:

    1. A write that removed an entry left a marker key (a tombstone). The entry becomes a deletion (None).
    2. A key that is already in the index is left as it is, and omitted from the result.

    Raises:
        DuplicateKey: a write assigned a unique key to a different record, and this is not a DICTIONARY index.
        InvalidRequest: a key belongs to another index.
    """
    first = min(entries)
    last = max(entries)
    if not all(key.startswith(index.prefix) and keys.is_index_entry(key) for key in (first, last)):
        # This text is stored in the definition, which replicas compare, so it must not differ between versions.
        raise InvalidRequest(detail=f"a step of the build has keys that do not belong to index `{index.name}`")
    changes: dict[bytes, bytes | None] = dict(entries)

    possible_tombstones = starmap(keys.tombstone_key, entries.items())
    first_tombstone = keys.tombstone_key(first, entries[first])
    last_tombstone = keys.tombstone_key(last, entries[last])
    for tombstone in _read_adjacent_keys(engine, possible_tombstones, len(entries), first_tombstone, last_tombstone):
        key, value = keys.parse_tombstone_key(tombstone, unique=index.unique)
        if entries.get(key) == value:
            # Use an explicit deletion, so that the change log records that a DICTIONARY key has no owner.
            changes[key] = None

    for key, holder in _read_adjacent_keys(engine, entries, len(entries), first, last).items():
        rid = changes.pop(key, None)
        if rid is not None and rid != holder and not index.replaces_duplicates:
            raise build_duplicate_key_error(index, key, holder, rid)
    if zone is not None:
        added = {key: rid for key, rid in changes.items() if rid is not None}
        _check_twin_keys(engine, index, added.items(), added, zone)
    return changes


def _check_twin_keys(
    engine: Engine,
    index: IndexPlan,
    added: Iterable[tuple[bytes, bytes]],
    claimed: dict[bytes, bytes],
    zone: ZoneOffsets,
) -> None:
    """Raise DuplicateKey if another record has a twin of an added key, in the store or among the `claimed` keys."""
    claims = [(key, rid, twin) for key, rid in added for twin in list_twins(index, key, zone.list_forms)]
    stored = _read_stored_values(engine, {twin for _, _, twin in claims})
    for key, rid, twin in claims:
        holder = claimed.get(twin) or stored[twin] or rid
        if holder != rid:
            raise build_duplicate_key_error(index, key, holder, rid)


def _read_adjacent_keys(
    engine: Engine, entry_keys: Iterable[bytes], count: int, first: bytes, last: bytes
) -> dict[bytes, bytes]:
    """Look up `count` keys between `first` and `last`. The result is sorted, and may include other keys in that range.

    The range is usually almost empty, so a single scan can replace all the lookups. Writes may have put millions of
    keys there, however, so this falls back to lookups if the scan finds more than `count` entries.
    """
    rows = dict(islice(engine.scan(INDEXES, first, last + b"\x00"), count + 1))
    if len(rows) <= count:
        return rows
    return {key: value for key, value in _read_stored_values(engine, entry_keys).items() if value is not None}


def check_key_work(schema: CompiledSchema, index: IndexPlan, rows: Iterable[tuple[bytes, bytes]]) -> None:
    """Raise InvalidDocument if a new index would give any of these records more keys than a write allows."""
    for _ in pay_for_entries(schema, index, rows, WriteBudget(enforced=True), checks_keys=True):
        pass


def _needs_key_check(schema: CompiledSchema, index: IndexPlan) -> bool:
    """Only indexes on lists can add many keys per record. Hidden databases are exempt, so a recovery loses nothing."""
    return bool(index.list_fields) and not schema.importing


def pay_for_entries(
    schema: CompiledSchema,
    index: IndexPlan,
    rows: Iterable[tuple[bytes, bytes]],
    budget: WriteBudget,
    *,
    checks_keys: bool,
) -> Iterator[None]:
    """Price the indexing of existing records (`rows`, as keys and values) by charging `budget`. Nothing is written.

    A schema change uses this dry run to find out whether it can afford to update `index`. It yields after each record,
    so that the caller can stop when the budget is exhausted.

    A write allows fewer index keys per record than a stored record may have. `checks_keys` enforces that lower limit,
    because the index would otherwise make a record impossible to update.

    Raises:
        InvalidDocument: a record has too many keys in this index, or in all indexes of its class.
    """
    field_positions = {name: position for position, name in enumerate(dict.fromkeys(index.names))}
    read_fields = make_field_reader(list(field_positions))
    prices = ClassPrices(0, [index], (), field_positions)
    # Only an index on a list can add many keys. Hidden databases are exempt, so that a recovery loses no records.
    checks_keys = checks_keys and _needs_key_check(schema, index)

    for key, value in rows:
        _, cluster, position = keys.RECORD.unpack(key)
        _, kind, body = keys.split_record(value)
        plan = schema.get_cluster_plan(cluster) if checks_keys else None
        if plan is not None and plan.read_fields is not None:
            # The limit applies to all indexes of the record's class together.
            read_fields = plan.read_fields
            prices = plan.prices
        budget.pay_for_class(prices)
        budget.pay_for_stored_record(len(value))
        if kind == RecordKind.RECORD_KIND_DOCUMENT:
            location = keys.format_rid(cluster, position)
            values = budget.read_values(read_fields, body)
            budget.pay_for_keys(prices, values, location, stored_before=not checks_keys)
        yield


def _select_entries_to_write(
    engine: Engine, index: IndexPlan, computed: IndexEntries, claimed: dict[bytes, bytes], zone: ZoneOffsets | None
) -> dict[bytes, bytes]:
    """Check a batch of computed index entries for duplicates, and return the entries that need to be written.

    `claimed` holds the unique keys from earlier batches that are not in the store yet. This batch's keys are added.

    Raises:
        DuplicateKey: two records have the same key in a unique index. The first conflicting record is reported, so
            that the error is the same on every replica.
    """
    if index.replaces_duplicates:
        # In a DICTIONARY index, the last record wins.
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
    if zone is not None:
        _check_twin_keys(engine, index, computed, claimed, zone)
    return {key: claimed[key] for key, holder in stored.items() if holder is None}


def _read_stored_values(engine: Engine, entry_keys: Iterable[bytes]) -> dict[bytes, bytes | None]:
    """Look up index keys in the store. They are sorted first, because RocksDB finds sorted keys faster."""
    ordered = sorted(entry_keys)
    return dict(zip(ordered, engine.get_many(INDEXES, ordered), strict=True))


def clear_index(engine: Engine, database: int, index: int) -> None:
    """Remove all entries of an index."""
    batch = engine.create_batch()
    engine.delete_range(batch, INDEXES, *keys.get_index_range(database, index))
    engine.write(batch)


def build_duplicate_key_error(index: IndexPlan, key: bytes, holder: bytes, other: bytes) -> DuplicateKey:
    """Return the error for record `other` claiming a unique key that belongs to record `holder`."""
    rid = format_rid(*ENTRY_RID.unpack(holder))
    other_rid = format_rid(*ENTRY_RID.unpack(other))
    return DuplicateKey(key=index.format_entry_key(key), index=index.name, rid=rid, other=other_rid)


def compute_entries(
    engine: Engine,
    database: int,
    index: IndexPlan,
    clusters: list[int],
    on_read: Callable[[int], None] = lambda _: None,
) -> Iterator[IndexEntries]:
    """Scan the records in `clusters`, and yield their index entries in batches, in record order.

    `on_read` receives the number of bytes read for each batch.

    Raises:
        InvalidDocument: a record cannot be indexed. The entries of the preceding records are yielded first.
    """
    compute_keys = build_key_extractor(index)
    for cluster in clusters:
        begin, end = keys.get_cluster_range(database, cluster)
        scan = engine.open_cursor(RECORDS, end)
        with engine.translate_errors("reading"):
            scan.rows.seek(begin)
            has_more = True
            while has_more:
                computed: IndexEntries = []
                try:
                    _, bytes_read, last_rid = index_keys(
                        index, scan.rows, BATCH_RECORDS, _BATCH_BYTES, compute_keys, computed
                    )
                finally:
                    # Yield even on an error. If an earlier record has a duplicate key, the caller reports that instead.
                    yield computed
                on_read(bytes_read)
                has_more = last_rid is not None


def find_irregular_key_owners(
    engine: Engine,
    database: int,
    index: IndexPlan,
    clusters: list[int],
    on_read: Callable[[int], None],
) -> Iterator[tuple[tuple[int, int], KeyOwner]]:
    """Yield the keys of a DICTIONARY index whose actual owner differs from the owner that a rebuild would choose.

    When a restore rebuilds the index, the highest record id wins a shared key, whereas in normal operation the last
    writer wins. A snapshot must therefore list each key of a record that is owned by a lower id, or by no record.

    Each item is ((record cluster, page) of that record, (key, actual owner or None)), ordered by record and then by
    key. `on_read` receives the number of bytes read for each batch.
    """
    # One record that cannot be indexed must not prevent the backup of all databases. The restore will report it.
    with contextlib.suppress(InvalidDocument):
        for entries in compute_entries(engine, database, index, clusters, on_read):
            owners = _read_stored_values(engine, dict(entries))
            irregular = [(rid, key) for key, rid in entries if (owners[key] or b"") < rid]
            for rid, key in sorted(irregular):
                cluster, position = ENTRY_RID.unpack(rid)
                owner = owners[key]
                owner_rid = None if owner is None else ENTRY_RID.unpack(owner)
                page = position >> keys.PAGE_SHIFT
                key_without_prefix = key[len(index.prefix) :]
                yield (cluster, page), (key_without_prefix, owner_rid)


def build_key_extractor(index: IndexPlan) -> Callable[[bytes, bytes], list[bytes]]:
    """Return a function that computes a stored record's index keys, as a fallback for the native `index_keys`."""
    names = list(dict.fromkeys(index.names))
    field_positions = {name: field_position for field_position, name in enumerate(names)}
    read_fields = make_field_reader(names)

    def extract_keys(key: bytes, value: bytes) -> list[bytes]:
        _, kind, body = split_record(value)
        if kind != RecordKind.RECORD_KIND_DOCUMENT:
            return []
        _, cluster, position = RECORD.unpack(key)
        _, values = read_fields(body)
        rid = ENTRY_RID.pack(cluster, position)
        return build_index_entries(index, values, field_positions, rid, format_rid(cluster, position))

    return extract_keys


def parse_lookup_key(index: IndexPlan, key_json: bytes) -> bytes:
    """Return the entry key for a JSON array with one value per field. Raises the errors of `parse_lookup_keys`."""
    return parse_lookup_keys(index, [key_json])[0]


def parse_lookup_keys(index: IndexPlan, json_keys: Collection[bytes]) -> list[bytes]:
    """Convert lookup keys from a client to stored index keys. Each is a JSON array with one value per indexed field.

    Raises:
        InvalidRequest: a key is not such an array, or a value does not match its field's type.
    """
    # Check the depth explicitly. Replicas store a write's outcome, so it must not depend on Python's recursion limit.
    if any(is_nested_too_deeply(key_json) for key_json in json_keys if len(key_json) > MAX_NESTING):
        raise InvalidRequest(detail=f"the key is nested more than {MAX_NESTING} levels deep")
    try:
        rows = list(map(_decode_json_array, json_keys))
    except (ValueError, msgspec.MsgspecError, InvalidOperation, RecursionError) as error:
        raise InvalidRequest(detail=f"the key is not a JSON array: {error}") from None
    wrong_counts = set(map(len, rows)) - {len(index.fields)}
    if wrong_counts:
        raise InvalidRequest(
            detail=f"index `{index.name}` has {len(index.fields)} fields, but the key has {min(wrong_counts)} values"
        )

    prefix = index.prefix
    try:
        if encode_single := index.encode_single:
            return [prefix + encode_single(value) for [value] in rows]
        return [prefix + encode_key(index.fields, values) for values in rows]
    except InvalidKeyValue as error:
        raise InvalidRequest(detail=f"index `{index.name}`: {error}") from None
