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
from nodes.store.keys import BUILD_VALUE, ENTRY_RID, RECORD, rid_text, split_record
from nodes.store.schema import DatabaseSchema
from quiesce._native import index_keys
from quiesce.errors import DuplicateKey, InvalidDocument, InvalidRequest
from quiesce.indexing import IndexPlan, UnfitKey, encode_key, entries_of, is_updated, plan_index
from quiesce.records.body import reader
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.snapshot.pages import KeyOwner
from quiesce.v1.record_pb2 import RecordKind

# The most records whose keys are computed at once, and their size with the keys: usually up to 10,000 entries. Native
# code holds the interpreter lock meanwhile, so the node does nothing else.
BATCH_RECORDS = 5_000
_BATCH_BYTES = 256 << 10
# The most entries of a step that are sorted at once. This also holds the lock.
_BATCH_ENTRIES = 10_000
# Indexes, each with the record clusters whose records are added to it or removed from it.
Work = list[tuple[IndexPlan, list[int]]]
# Keys and values of an index.
Entries = list[tuple[bytes, bytes]]
_decode = msgspec.json.Decoder(list, float_hook=Decimal).decode


def index_work(before: DatabaseSchema, after: DatabaseSchema, surviving: Iterable[int]) -> tuple[Work, Work]:
    """Return the additions and the removals: which indexes get or lose the records of which record clusters.

    `surviving` are the record clusters that exist before and after the change, with the same records. An index whose
    build begins with this change needs no additions.
    """
    kept = {index.id: index for index in after.message.indexes if is_updated(index)}
    begun = {index.id for index in after.builds} - {index.id for index in before.builds}
    fills: dict[int, list[int]] = {}
    removals: dict[int, list[int]] = {}
    survivors = set(surviving)
    for cluster in sorted(before.clusters):
        were = _index_ids(before, cluster)
        are = _index_ids(after, cluster) if cluster in survivors else set()
        for index in are - were - begun:
            fills.setdefault(index, []).append(cluster)
        # The entries of a dropped index are removed with its key range.
        for index in (were - are) & kept.keys():
            removals.setdefault(index, []).append(cluster)

    def planned(work: dict[int, list[int]]) -> Work:
        return [(plan_index(after.id, kept[index]), clusters) for index, clusters in sorted(work.items())]

    return planned(fills), planned(removals)


def fill(
    engine: Engine,
    database: int,
    index: IndexPlan,
    clusters: list[int],
    *,
    wal: bool = True,
    written: Callable[[int], None] = lambda _: None,
) -> None:
    """Add the records of record clusters to a new index. `written` gets the number of entries of each batch.

    Raises:
        DuplicateKey: two records have the same key in a unique index.
        InvalidDocument: a value in a record does not fit the type of the key.
    """
    for found in _entries(engine, database, index, clusters):
        entries = _allowed(engine, index, found, {})
        if entries:
            batch = engine.new_batch()
            engine.add_changes(batch, {INDEXES: entries})
            engine.write(batch, wal=wal)
            written(len(entries))


def addition(engine: Engine, batch: Batch, database: int, index: IndexPlan, clusters: list[int]) -> None:
    """Add the records of record clusters to an existing index, as part of a batch.

    Raises:
        DuplicateKey, InvalidDocument: as `fill`. The caller must discard the batch.
    """
    taken: dict[bytes, bytes] = {}
    for found in _entries(engine, database, index, clusters):
        engine.add_changes(batch, {INDEXES: _allowed(engine, index, found, taken)})


def removal(engine: Engine, batch: Batch, database: int, index: IndexPlan, clusters: list[int]) -> None:
    """Remove the records of record clusters from an index, as part of a batch."""
    for found in _entries(engine, database, index, clusters):
        # In a DICTIONARY index, another record can have the key.
        stored = _stored(engine, dict(found)) if index.unique else dict(found)
        engine.add_changes(batch, {INDEXES: {key: None for key, value in found if stored[key] == value}})


@dataclass(frozen=True, slots=True)
class BuildStep:
    """The next part of an index that is being built: new entries, and the value of the key for its place."""

    entries: dict[bytes, bytes]
    # None: all records are in the index.
    place: bytes | None


def build_step(
    engine: Engine, database: int, index: IndexPlan, clusters: list[int], *, records: int, size: int
) -> BuildStep:
    """Return the entries of the next records, from the last record to the first. Nothing is written.

    So new records are never ahead of the build. Existing entries come from later records or from newer writes, and are
    not replaced.

    Args:
        engine: the store. It must contain all changes.
        database: the id of the database.
        index: the index.
        clusters: the record clusters of its class.
        records: the step ends after this many records,
        size: or after this many bytes of records and keys.

    Raises:
        DuplicateKey, InvalidDocument: as `fill`.
    """
    value = engine.get(INDEXES, index.prefix)
    cluster, position, count = (MAX_CLUSTER_ID + 1, 0, 0) if value is None else keys.unpacked(BUILD_VALUE, value)
    reference = reference_of(index)
    entries: dict[bytes, bytes] = {}
    for one in sorted((one for one in clusters if one <= cluster), reverse=True):
        begin, end = keys.cluster_range(database, one)
        rows = engine.rows_back(RECORDS, RECORD.pack(database, one, position) if one == cluster else end)
        last: bytes | None = begin
        while last is not None:
            found: Entries = []
            try:
                with engine.errors("reading"):
                    read, length, last = index_keys(
                        index, rows, begin, records, min(size, _BATCH_BYTES), reference, found
                    )
            finally:
                # If a record is refused, an earlier one can have a duplicate key. Every replica must name that error.
                _claim(index, found, entries)
            count, records, size = count + read, records - read, size - length
            if last is not None and (records <= 0 or size <= 0):
                place = BUILD_VALUE.pack(*ENTRY_RID.unpack(last), count)
                return BuildStep(_missing(engine, index, entries), place)
    return BuildStep(_missing(engine, index, entries), None)


def _allowed(engine: Engine, index: IndexPlan, found: Entries, taken: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the entries that the store should get. `taken` are earlier ones that are not in the store yet.

    Raises:
        DuplicateKey: two records have the same key in a unique index. The error is about the first record whose key
            is in `taken` or in the store, on every replica.
    """
    if index.takes_over:
        # The last record has the key.
        return dict(found)
    if not index.unique:
        return _missing(engine, index, dict(found))
    stored = _stored(engine, dict(found))
    for key, rid in found:
        holder = taken.setdefault(key, rid)
        if holder == rid:
            holder = stored[key] or rid
        if holder != rid:
            raise duplicate(index, key, holder, rid)
    return {key: taken[key] for key, holder in stored.items() if holder is None}


def _claim(index: IndexPlan, found: Entries, taken: dict[bytes, bytes]) -> None:
    """Add entries to `taken`, except for keys that are there.

    Raises:
        DuplicateKey: another record has the key in a unique index that is no DICTIONARY.
    """
    if not index.unique:
        taken.update(found)
        return
    for key, rid in found:
        holder = taken.setdefault(key, rid)
        if holder != rid and not index.takes_over:
            raise duplicate(index, key, holder, rid)


def _missing(engine: Engine, index: IndexPlan, entries: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the entries whose keys are not in the store. Each batch is sorted: RocksDB writes it faster then.

    Raises:
        DuplicateKey: a key belongs to another record in the store, and the index is no DICTIONARY.
    """
    missing: dict[bytes, bytes] = {}
    listed = list(entries)
    for start in range(0, len(listed), _BATCH_ENTRIES):
        batch = listed[start : start + _BATCH_ENTRIES]
        if not index.unique:
            missing.update(dict.fromkeys(sorted(batch), b""))
            continue
        stored = _stored(engine, batch)
        if not index.takes_over:
            for key in batch:
                rid = entries[key]
                if (stored[key] or rid) != rid:
                    raise duplicate(index, key, stored[key] or rid, rid)
        missing.update((key, entries[key]) for key, holder in stored.items() if holder is None)
    return missing


def _stored(engine: Engine, entries: Iterable[bytes]) -> dict[bytes, bytes | None]:
    """Return the values of keys in the store, in the order of the keys. RocksDB finds them faster then."""
    ordered = sorted(entries)
    return dict(zip(ordered, engine.get_many(INDEXES, ordered), strict=True))


def clear(engine: Engine, database: int, index: int) -> None:
    """Remove all entries of an index."""
    batch = engine.new_batch()
    engine.delete_range(batch, INDEXES, *keys.index_range(database, index))
    engine.write(batch)


def duplicate(index: IndexPlan, key: bytes, holder: bytes, other: bytes) -> DuplicateKey:
    """Return the error for a key that belongs to `holder` and that `other` needs too."""
    rid, wanted = (rid_text(*ENTRY_RID.unpack(each)) for each in (holder, other))
    return DuplicateKey(key=index.text(key), index=index.name, rid=rid, other=wanted)


def _entries(
    engine: Engine,
    database: int,
    index: IndexPlan,
    clusters: list[int],
    on_read: Callable[[int], None] = lambda _: None,
) -> Iterator[Entries]:
    """Yield the entries of the records in record clusters, in the order of the records."""
    reference = reference_of(index)
    for cluster in clusters:
        begin, end = keys.cluster_range(database, cluster)
        rows = engine.rows(RECORDS, end)
        last: bytes | None = begin
        with engine.errors("reading"):
            rows.seek(begin)
            while last is not None:
                found: Entries = []
                try:
                    _, length, last = index_keys(index, rows, None, BATCH_RECORDS, _BATCH_BYTES, reference, found)
                finally:
                    # Also if a record is refused: an earlier one can have a duplicate key. Then this is the error.
                    yield found
                on_read(length)


def irregular_owners(
    engine: Engine,
    database: int,
    index: IndexPlan,
    clusters: list[int],
    on_read: Callable[[int], None],
    corrections: Callable[[Iterable[bytes]], dict[bytes, bytes | None]],
) -> Iterator[tuple[tuple[int, int], KeyOwner]]:
    """Yield the keys of a DICTIONARY index that `fill` would give to another record, with their actual owners.

    `fill` gives a key to the highest record id, but writes give it to the last writer. There is one item for each key
    of a record whose owner is a lower id, or none. It begins with the record cluster and the page of that record. The
    order is that of the records, and then of the keys. `on_read` gets the number of bytes of each batch.
    `corrections` returns the changes that a rebuild would make for some keys: replicas may differ until then.
    """
    # A record that does not fit the index must not stop the backup of all databases. The restore names it.
    with contextlib.suppress(InvalidDocument):
        for entries in _entries(engine, database, index, clusters, on_read):
            owners = _stored(engine, dict(entries))
            owners |= corrections(owners)
            for rid, key in sorted((rid, key) for key, rid in entries if (owners[key] or b"") < rid):
                cluster, position = ENTRY_RID.unpack(rid)
                owner = owners[key]
                owner_rid = None if owner is None else ENTRY_RID.unpack(owner)
                yield (cluster, position >> keys.PAGE_SHIFT), (key[len(index.prefix) :], owner_rid)


def reference_of(index: IndexPlan) -> Callable[[bytes, bytes], list[bytes]]:
    """Return a function that computes the keys of a row, for records that `index_keys` does not handle itself."""
    names = list(dict.fromkeys(index.names))
    places = {name: place for place, name in enumerate(names)}
    read = reader(names)

    def keys_in(key: bytes, value: bytes) -> list[bytes]:
        _, kind, body = split_record(value)
        if kind != RecordKind.RECORD_KIND_DOCUMENT:
            return []
        _, cluster, position = RECORD.unpack(key)
        return entries_of(index, read(body)[1], places, ENTRY_RID.pack(cluster, position), rid_text(cluster, position))

    return keys_in


def _index_ids(schema: DatabaseSchema, cluster: int) -> set[int]:
    plan = schema.cluster_plan(cluster)
    return set() if plan is None else {index.id for index in plan.indexes}


def key_of(index: IndexPlan, text: bytes) -> bytes:
    """Return the entry key for a JSON array with one value per field.

    Raises:
        InvalidRequest: it is not such an array, or a value does not fit its field.
    """
    try:
        values = _decode(text)
    except (ValueError, msgspec.MsgspecError, InvalidOperation, RecursionError) as error:
        raise InvalidRequest(detail=f"the key is not a JSON array: {error}") from None
    if len(values) != len(index.fields):
        raise InvalidRequest(
            detail=f"index `{index.name}` has {len(index.fields)} fields, the key {len(values)} values"
        )
    try:
        return index.prefix + encode_key(index.fields, values)
    except UnfitKey as error:
        raise InvalidRequest(detail=f"index `{index.name}`: {error}") from None
