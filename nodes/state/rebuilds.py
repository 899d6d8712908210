"""Rebuilds the `ci` indexes that exist when the cluster reaches level 3, in steps and in place.

The first pass reads the records, and adds missing entries. The second pass reads the entries, and removes wrong ones.
Both go backwards, so they end however much is written. The index stays in use and its definition does not change, so
snapshots contain it as always. See docs/decisions/0088.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

from nodes.state.pending import PendingChanges
from nodes.state.working import WorkingState
from nodes.store import keys
from nodes.store.case_folding_repair import (
    IndexRepair,
    compute_index_corrections,
    has_unicode_16_letters,
    needs_rebuild,
)
from nodes.store.engine import INDEXES, META, RECORDS, Engine
from nodes.store.index_entries import build_duplicate_key_error
from quiesce.indexing import IndexPlan, is_updated_by_writes, plan_index
from quiesce.v1.peer_pb2 import BuildIndex, RebuildProgress
from quiesce_core.schema.database_schema import DatabaseSchema


def begin_index_rebuilds(working: WorkingState) -> None:
    """Mark all `ci` indexes for a rebuild."""
    for schema in working.state.databases.values():
        progress = RebuildProgress(records_end=keys.get_database_range(schema.id)[1])
        for index in schema.ci_indexes:
            working.pending.put(META, keys.REBUILD_PREFIX + index.prefix, progress.SerializeToString())


def compute_entry_corrections(
    pending: PendingChanges, schema: DatabaseSchema, index: IndexPlan, index_keys: Iterable[bytes], level: int
) -> dict[bytes, bytes | None]:
    """Return the changes of entries that a write needs before it uses these keys with later letters."""
    if not needs_rebuild(index, level, partial(pending.get, META)):
        return {}
    return compute_index_corrections(schema, index, pending.get_record, partial(pending.get, INDEXES), index_keys)


def rebuild_index_step(working: WorkingState, request: BuildIndex) -> None:
    """Continue the rebuild of an index. All earlier changes must be in the store.

    At a duplicate key, the rebuild records the error and stays where it is. The next step tries again.
    """
    pending = working.pending
    progress_key = keys.REBUILD_PREFIX + keys.INDEX.pack(request.database_id, request.index_id)
    encoded = pending.get(META, progress_key)
    if encoded is None:
        return
    matches = [
        (schema, definition)
        for schema in working.state.databases.values()
        if schema.id == request.database_id
        for definition in schema.message.indexes
        if definition.id == request.index_id and is_updated_by_writes(definition)
    ]
    if not matches:
        # The index was dropped, or its first build has failed.
        pending.put(META, progress_key, None)
        return
    [(schema, definition)] = matches
    if not definition.maintained:
        # Its first build must end before. The leader proposes those steps first.
        return
    index, progress = plan_index(schema.id, definition), RebuildProgress.FromString(encoded)
    repair = IndexRepair(schema, index, pending.get_record, partial(pending.get, INDEXES))
    step = _RebuildStep(working.store.engine, index, repair, progress, request)
    if progress.records_end:
        clusters = working.list_filled_clusters(schema.id, schema.list_class_clusters(definition.class_name))
        step.add_missing_entries(schema.id, clusters)
    else:
        step.remove_wrong_entries()
    for key, value in repair.changes.items():
        pending.put(INDEXES, key, value)
    finished = not progress.records_end and not progress.entries_end
    pending.put(META, progress_key, None if finished else progress.SerializeToString(deterministic=True))


class _RebuildStep:
    """One step of a rebuild. It changes `progress`, and leaves the changes of the entries in `repair`."""

    def __init__(
        self, engine: Engine, index: IndexPlan, repair: IndexRepair, progress: RebuildProgress, request: BuildIndex
    ) -> None:
        self._engine = engine
        self._index = index
        self._repair = repair
        self._progress = progress
        self._rows_left = request.records
        self._bytes_left = request.bytes

    def add_missing_entries(self, database_id: int, clusters: list[int]) -> None:
        progress = self._progress
        progress.status.ClearField("failure")
        progress.status.ClearField("fields")
        for cluster in reversed(clusters):
            begin, end = keys.get_cluster_range(database_id, cluster)
            for record_key, value in self._scan_backwards(RECORDS, begin, min(end, progress.records_end)):
                body = keys.split_record(value)[2]
                if (not body.isascii() or b"\\u" in body) and not self._index_record(record_key[keys.DATABASE.size :]):
                    return
                progress.records_end = record_key
                progress.status.records += 1
                if self._consume_budget(len(value)):
                    return
        progress.records_end, progress.entries_end = b"", keys.get_prefix_end(self._index.prefix)

    def remove_wrong_entries(self) -> None:
        progress, repair = self._progress, self._repair
        for key, _ in self._scan_backwards(INDEXES, self._index.prefix, progress.entries_end):
            size = len(key)
            if has_unicode_16_letters(self._index, key):
                rid = repair.get_owner_rid(key)
                if rid is None or not repair.has_key(rid, key):
                    # Replicas differ in their wrong entries. These do not count, so the step ends at the same key.
                    repair.changes[key] = None
                    continue
                size += len(self._engine.get(RECORDS, key[: keys.DATABASE.size] + rid) or b"")
            progress.entries_end = key
            if self._consume_budget(size):
                return
        progress.entries_end = b""

    def _index_record(self, rid: bytes) -> bool:
        """Give a record its entries. Return False, and record the error, if another record has one of its keys."""
        index, repair = self._index, self._repair
        for key in [key for key in repair.get_keys_by_variant(rid) if repair.has_key(rid, key)]:
            self._consume_budget(len(key))
            repair.correct_key(key)
            owner = repair.get_owner_rid(key)
            # In a DICTIONARY, a key may belong to another record, or to none.
            if owner == rid or index.replaces_duplicates:
                continue
            if owner is not None:
                error = build_duplicate_key_error(index, key, *sorted((owner, rid)))
                self._progress.status.failure = error.reason()
                self._progress.status.fields.update(error.fields)
                return False
            repair.assign_key(key, rid)
        return True

    def _consume_budget(self, size_bytes: int) -> bool:
        """Count a row of `size_bytes` bytes. Return whether the step must end."""
        self._rows_left -= 1
        self._bytes_left -= size_bytes
        return self._rows_left <= 0 or self._bytes_left <= 0

    def _scan_backwards(self, family: str, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        cursor = self._engine.open_cursor_at_end(family, end)
        with self._engine.translate_errors("reading"):
            while cursor.rows.valid() and cursor.rows.key() >= begin:
                yield cursor.rows.key(), cursor.rows.value()
                cursor.rows.prev()
            cursor.rows.status()
