"""Client-side transactions with snapshot isolation.

A transaction reads one view of the database. Its writes are *staged*: they exist only in this process, and are
overlaid on the view so that the transaction reads its own writes. The commit sends them as one atomic request with
version checks. See docs/decisions/0110-transactions.md.
"""

import contextlib
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from quiesce import indexing
from quiesce.errors import (
    BatchTooLarge,
    InvalidTransaction,
    NotApplied,
    QuiesceError,
    StatementNotSupported,
    UnfitValue,
)
from quiesce.limits import BATCH_BYTES, BATCH_OPERATIONS
from quiesce.records import RID, RawRecord, encode_key
from quiesce.records.schema import Schema
from quiesce.records.temporary_ids import NO_TARGET, find_embedded_ids, replace_temporary_ids
from quiesce.sql.database_access import UNORDERED_KEY, DatabaseAccess, DatabaseView, IndexPage, ScannedRecord
from quiesce.sql.expressions.stored_values import RowDecoder
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.rows import ComputedRow, RecordRow
from quiesce.sql.writes.staging import ANY_KEY, StagedRecord, WriteStager, decode_exact_json
from quiesce.v1.databases_pb2 import Database, IndexDefinition, SchemaChange
from quiesce.v1.records_pb2 import Operation


class _StagedIndex:
    """An in-memory counterpart of one index, which maps its keys to the ids of staged records."""

    def __init__(self, plan: indexing.IndexPlan, cluster_ids: Iterable[int]) -> None:
        self.plan = plan
        self.cluster_ids = frozenset(cluster_ids)
        self.rids_by_key: dict[bytes, set[RID]] = {}

    def replace_record(self, rid: RID, old: StagedRecord | None, new: StagedRecord) -> None:
        if rid.cluster not in self.cluster_ids:
            return
        for key in old.compute_index_keys(self.plan) if old else ():
            self.rids_by_key[key].remove(rid)
            if not self.rids_by_key[key]:
                del self.rids_by_key[key]
        for key in new.compute_index_keys(self.plan):
            self.rids_by_key.setdefault(key, set()).add(rid)


# The previous state of each record that was staged since the log was opened. None if it was not staged before.
type _UndoLog = dict[RID, StagedRecord | None]


class _StagedChanges:
    """A transaction's staged records, indexed so that a write or lookup touches only the relevant ones.

    The records are updated in place. Views and savepoints use undo logs to keep an earlier state.
    """

    def __init__(self, schema: Schema) -> None:
        # The schema's record counts include the staged inserts and deletes.
        self.schema = schema
        self.size_bytes = 0
        # The number of records that the commit will send.
        self.written_count = 0
        self.records: dict[RID, StagedRecord] = {}
        self.rids_by_cluster: defaultdict[int, set[RID]] = defaultdict(set)
        # Built on first use, and keyed by index name.
        self._indexes: dict[str, _StagedIndex] = {}
        self._undo_logs: dict[object, _UndoLog] = {}

    def put(self, rid: RID, staged: StagedRecord) -> None:
        old = self.records.get(rid)
        for undo_log in self._undo_logs.values():
            undo_log.setdefault(rid, old)
        self.records[rid] = staged
        self.rids_by_cluster[rid.cluster].add(rid)
        for index in self._indexes.values():
            index.replace_record(rid, old, staged)

    def get_or_build_index(self, definition: IndexDefinition) -> _StagedIndex:
        if definition.name not in self._indexes:
            index = _StagedIndex(
                indexing.plan_index(0, definition), self.schema.list_cluster_ids(definition.class_name)
            )
            for rid, staged in self.records.items():
                index.replace_record(rid, None, staged)
            self._indexes[definition.name] = index
        return self._indexes[definition.name]

    @contextlib.contextmanager
    def open_undo_log(self) -> Iterator[_UndoLog]:
        handle = object()
        try:
            yield self._undo_logs.setdefault(handle, {})
        finally:
            del self._undo_logs[handle]

    @contextlib.contextmanager
    def savepoint(self) -> Iterator[None]:
        """Roll back the changes that the block stages in this transaction, if it raises an exception.

        The undo log maps each record that the block changes to its previous staged state, or to None if it had none.
        """
        schema = self.schema
        size_bytes = self.size_bytes
        written_count = self.written_count
        with self.open_undo_log() as undo_log:
            try:
                yield
            except BaseException:
                self.schema = schema
                self.size_bytes = size_bytes
                self.written_count = written_count
                for rid, old in undo_log.items():
                    if old is None:
                        self.records.pop(rid, None)
                        self.rids_by_cluster[rid.cluster].discard(rid)
                    else:
                        self.records[rid] = old
                if undo_log:
                    # Ctrl-C may have interrupted an index update, so let the next lookup rebuild the indexes.
                    self._indexes.clear()
                raise


class StagedTransaction:
    """An open transaction, which statements use as their `DatabaseAccess`. The caller must close it."""

    def __init__(self, database: DatabaseAccess) -> None:
        self._database = database
        self._cleanup = contextlib.ExitStack()
        self._view = self._cleanup.enter_context(database.open_view())
        self._changes = _StagedChanges(self._view.schema)
        self.expectations: list[Operation] = []
        # After the commit, maps each new record's temporary id to its permanent id.
        self.final_ids: dict[RID, RID] = {}
        self._final_ids_by_text: dict[str, RID] = {}
        # The new version of each record that the commit sent. None before the commit.
        self._final_versions: dict[RID, int] | None = None

    def close(self) -> None:
        """Close the view. Uncommitted changes are discarded."""
        self._cleanup.close()

    def savepoint(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that rolls back the block's changes if it fails."""
        return self._changes.savepoint()

    def check_view_open(self) -> None:
        """Probe the view with a read, which raises an error if the view was lost."""
        list(self._view.get([RID(0, 0)]))

    # --- DatabaseAccess

    @contextlib.contextmanager
    def open_view(self) -> Iterator[DatabaseView]:
        """Open a view that includes the changes staged so far."""
        with contextlib.ExitStack() as cleanup:
            yield _OverlayView(self._view, self._changes, cleanup)

    def write_records(
        self,
        writes: Sequence[RecordWrite],
        statement_id: int,  # noqa: ARG002
        *,
        continues: bool = False,  # noqa: ARG002
        expectations: Sequence[Operation] = (),
    ) -> list[tuple[RID, int]]:
        """Stage the writes, all or none, until the commit. Return each record's unchanged id and version.

        `expectations` are preconditions that the commit will send. Only records with `is_written` count toward the
        operation limit: a vertex that merely gains or loses edges is staged too, but the node updates it itself.

        Raises:
            BatchTooLarge: the transaction would exceed the limits of a single write request.
            UnknownRecord, InvalidEdge, EdgeFieldChanged, VertexHasEdges: the writes would break the graph.
        """
        changes = self._changes
        count_deltas: Counter[int] = Counter()
        with changes.savepoint():
            for rid, staged in WriteStager(self._view, changes.records).stage_writes(writes).items():
                previous = changes.records.get(rid)
                # The new state replaces the previous one in the totals.
                if previous is not None:
                    changes.size_bytes -= len(previous.base.body)
                    if previous.is_written:
                        changes.written_count -= 1
                changes.size_bytes += len(staged.base.body)
                if staged.is_written:
                    changes.written_count += 1

                is_new = previous is None and rid.position < 0
                if staged.deleted:
                    count_deltas[rid.cluster] -= 1
                elif is_new:
                    count_deltas[rid.cluster] += 1
                changes.put(rid, staged)

            operation_count = changes.written_count + len(self.expectations) + len(expectations)
            if operation_count > BATCH_OPERATIONS:
                raise BatchTooLarge(size=operation_count, limit=BATCH_OPERATIONS, unit="records in one transaction")
            if changes.size_bytes > BATCH_BYTES:
                raise BatchTooLarge(size=changes.size_bytes, limit=BATCH_BYTES, unit="bytes in one transaction")
            changes.schema = changes.schema.adjust_record_counts(count_deltas)
        self.expectations += expectations
        return [(write.rid, write.version) for write in writes]

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:  # noqa: ARG002
        """Raise InvalidTransaction, because a transaction cannot change the schema."""
        raise build_schema_statement_error()

    def is_view_lost(self, error: QuiesceError) -> bool:
        """Return whether the error means that the transaction's view was lost."""
        return self._database.is_view_lost(error)

    # --- the commit

    def commit(self, statement_id: int) -> bool:
        """Send all staged changes as one atomic write, and return whether there were any.

        New records have temporary ids, with negative positions, until the node assigns permanent ones. The assigned
        ids and versions are saved, so that `refresh_value` can update rows that were returned before the commit.

        Raises:
            StaleVersion, UnknownRecord: another client modified or deleted a record that this transaction changed.
            UnfitValue, DatabaseReplaced, DuplicateKey, ConstraintViolated, ...: nothing was changed.
            OutcomeUnknown: all changes may have been applied, or none.
        """
        records = self._changes.records
        # A record that was created and then deleted never gets an id. Links to it are replaced with NO_TARGET.
        discarded_ids = {rid: NO_TARGET for rid, staged in records.items() if staged.deleted and rid.position < 0}
        discarded_ids_by_text = {str(rid): NO_TARGET for rid in discarded_ids}
        writes = []
        for rid, staged in records.items():
            is_stored = rid.position >= 0
            if staged.unlinked and is_stored:
                writes.append(RecordWrite.unlink(rid, staged.unlinked))
            if staged.is_written and rid not in discarded_ids:
                body = None if staged.deleted else replace_temporary_ids(staged.base.body, discarded_ids_by_text)
                if embedded_ids := find_embedded_ids(body or b"") & records.keys():
                    raise UnfitValue(
                        detail=f"the temporary id {min(embedded_ids)} is inside a longer string, where COMMIT cannot "
                        "replace it. Store it as a link, or build the string after the commit"
                    )
                writes.append(RecordWrite(rid, staged.base.version, body, unsafe=staged.unsafe))

        results: Sequence[tuple[RID, int]] = ()
        if writes or self.expectations:
            results = self._database.write_records(writes, statement_id, expectations=self.expectations)
            # Drop the results of the expectations, which come last.
            results = results[: len(writes)]

        written = {write.rid: result for write, result in zip(writes, results, strict=True)}
        self.final_ids = discarded_ids | {rid: final_id for rid, (final_id, _) in written.items() if rid.position < 0}
        self._final_ids_by_text = {str(rid): final_id for rid, final_id in self.final_ids.items()}
        self._final_versions = {rid: version for rid, (_, version) in written.items()}
        return bool(writes)

    def _build_current_record(self, staged: StagedRecord) -> RawRecord:
        record = staged.record
        if self._final_versions is None:
            return record
        # If other clients also changed links, the real version is higher. A write that expects this version then
        # fails, which is correct, because this body is missing their links.
        has_link_changes = record is not staged.base
        version_after_links = record.version + 1 if has_link_changes else record.version
        return RawRecord(
            self.final_ids.get(record.rid, record.rid),
            self._final_versions.get(record.rid, version_after_links),
            record.kind,
            replace_temporary_ids(record.body, self._final_ids_by_text),
        )

    def refresh_value(self, value: Any) -> Any:
        """Return a value updated with this transaction's changes and, after the commit, with the permanent ids.

        The argument is not modified, because ROLLBACK and RETRY need it. A deleted record's row keeps its fields.
        """
        if isinstance(value, RecordRow):
            staged = self._changes.records.get(value.rid)
            if staged is None or staged.deleted:
                return value
            return RowDecoder(self._changes.schema).decode_row(self._build_current_record(staged))
        if isinstance(value, ComputedRow):
            return replace(value, columns=self.refresh_value(value.columns))
        if isinstance(value, RID):
            return self.final_ids.get(value, value)
        if isinstance(value, dict):
            return type(value)((key, self.refresh_value(item)) for key, item in value.items())
        return type(value)(map(self.refresh_value, value)) if isinstance(value, list | set) else value


def build_schema_statement_error() -> NotApplied:
    """Return the error for a schema statement inside a transaction."""
    return InvalidTransaction(
        detail="a transaction cannot change the schema. Run schema statements before you begin the transaction"
    )


class _OverlayView(DatabaseView):
    """A view overlaid with the changes that were staged when it was opened. Exiting `cleanup` closes it."""

    def __init__(self, view: DatabaseView, changes: _StagedChanges, cleanup: contextlib.ExitStack) -> None:
        self.schema = changes.schema
        self._view = view
        self._changes = changes
        self._undo_log = cleanup.enter_context(changes.open_undo_log())
        self._cleanup = cleanup

    def _get_staged(self, rid: RID) -> StagedRecord | None:
        return self._undo_log.get(rid, self._changes.records.get(rid))

    def _list_staged(self, cluster_ids: Iterable[int]) -> list[StagedRecord]:
        rids = (rid for cluster_id in cluster_ids for rid in self._changes.rids_by_cluster[cluster_id])
        return list(filter(None, map(self._get_staged, rids)))

    def scan(
        self, *, class_name: str | None = None, cluster: int | None = None, limit: int = 0
    ) -> Iterator[Sequence[ScannedRecord]]:
        """Scan the underlying view with the staged updates and deletes applied, then yield the new records."""
        if class_name is not None:
            staged_records = self._list_staged(self.schema.list_cluster_ids(class_name))
        else:
            staged_records = self._list_staged(() if cluster is None else [cluster])
        new_records = [
            staged.record for staged in staged_records if not staged.deleted and staged.base.rid.position < 0
        ]
        # Temporary ids ascend, so this is the order of creation.
        new_records.sort(key=lambda record: record.rid.position)
        if limit:
            # Read extra records to make up for those that the transaction deleted.
            limit += sum(staged.deleted for staged in staged_records)
        batches = self._view.scan(class_name=class_name, cluster=cluster, limit=limit)
        overlaid = self._overlay_batches(batches, new_records, has_changes=bool(staged_records))
        # Always close the scan. A view runs one at a time, so one left open by a failed statement would block the next.
        return self._cleanup.enter_context(contextlib.closing(overlaid))

    def _overlay_batches(
        self, batches: Iterator[Sequence[ScannedRecord]], new_records: list[RawRecord], *, has_changes: bool
    ) -> Generator[Sequence[ScannedRecord]]:
        try:
            for batch in batches:
                yield self._overlay_records(list(map(RawRecord.from_proto, batch))) if has_changes else batch
        finally:
            if isinstance(batches, Generator):
                batches.close()
        if new_records:
            yield new_records

    def _overlay_records(self, records: list[RawRecord]) -> list[RawRecord]:
        staged_records = ((record, self._get_staged(record.rid)) for record in records)
        return [
            staged.record if staged else record for record, staged in staged_records if not (staged and staged.deleted)
        ]

    def fetch_batch(self, rids: Sequence[RID]) -> list[RawRecord]:
        stored = self._view.fetch_batch([rid for rid in rids if not self._get_staged(rid)])
        staged_records = filter(None, map(self._get_staged, rids))
        return [*stored, *(staged.record for staged in staged_records if not staged.deleted)]

    def look_up(self, index: str, keys: Sequence[Sequence[Any]]) -> list[RawRecord] | None:
        """Look up index keys: return the stored matches that are unchanged, plus the staged records that match.

        None means that the caller must read the records another way: a key is invalid, or matches too many records.
        """
        staged_index = self._changes.get_or_build_index(self.schema.get_index(index))
        plan = staged_index.plan
        try:
            encoded_keys = {
                plan.prefix + indexing.encode_key(plan.fields, decode_exact_json(encode_key(key))) for key in keys
            }
        except indexing.InvalidKeyValue:
            # For example, the key is a temporary id.
            return None
        stored_matches = self._view.look_up(index, keys)
        if stored_matches is None:
            return None

        # Staged records whose keys are unknown until the commit match every lookup.
        encoded_keys.add(ANY_KEY)
        # This view must not see writes staged after it was opened, but `staged_index` already reflects them. So also
        # consider the records that they changed (`_undo_log`), for which `_get_staged` returns the earlier state.
        candidates = {rid for rid in self._undo_log if rid.cluster in staged_index.cluster_ids}
        candidates.update(rid for key in encoded_keys for rid in staged_index.rids_by_key.get(key, ()))
        staged_matches = [
            staged.record
            for staged in map(self._get_staged, candidates)
            if staged and not encoded_keys.isdisjoint(staged.compute_index_keys(plan))
        ]
        return [*(record for record in stored_matches if not self._get_staged(record.rid)), *staged_matches]

    def read_ranges(
        self, index: str, ranges: Sequence[indexing.KeyInterval], *, descending: bool = False, first_records: int = 0
    ) -> Iterator[IndexPage]:
        """Yield pages of the index entries in `ranges`, including this transaction's uncommitted (staged) changes.

        The stored entries of staged records are dropped. Staged records that match are not merged into key order:
        they come first in the first page, with UNORDERED_KEY. If `first_records` is 0, the pages contain only entries.
        Otherwise they contain the records too, and it is the approximate size of the first page.
        """
        staged_index = self._changes.get_or_build_index(self.schema.get_index(index))
        plan = staged_index.plan
        bounds = [plan.prefix + bound for key_range in ranges for bound in key_range]

        def is_in_ranges(key: bytes) -> bool:
            # `bounds` alternates between range starts and ends, so an odd position is inside a range.
            # ANY_KEY stands for a key that is unknown until the commit, and may therefore be in any range.
            return key == ANY_KEY or bisect_right(bounds, key) % 2 == 1

        # This view must not see writes staged after it was opened, but `staged_index` already reflects them. So also
        # consider the records that they changed (`_undo_log`), for which `_get_staged` returns the earlier state.
        candidates = {rid for rid in self._undo_log if rid.cluster in staged_index.cluster_ids}
        candidates.update(rid for key, rids in staged_index.rids_by_key.items() if is_in_ranges(key) for rid in rids)
        staged_matches = [
            staged.record
            for staged in map(self._get_staged, candidates)
            if staged and any(map(is_in_ranges, staged.compute_index_keys(plan)))
        ]

        for page in self._view.read_ranges(index, ranges, descending=descending, first_records=first_records):
            entries = [(UNORDERED_KEY, record.rid) for record in staged_matches]
            entries += [entry for entry in page.entries if not self._get_staged(entry[1])]
            records = [*staged_matches, *(record for record in page.records if not self._get_staged(record.rid))]
            yield IndexPage(entries, records if first_records else [], page.is_last)
            staged_matches = []

    def scan_index(self, index: str) -> Iterator[list[tuple[bytes, RID]]]:
        class_name = self.schema.get_index(index).class_name
        if self._list_staged(self.schema.list_cluster_ids(class_name)):
            raise StatementNotSupported(
                what=f"Reading index:{index} after changing its records in the same transaction",
                instead=f": select from class {class_name} instead",
            )
        entries = self._view.scan_index(index)
        if isinstance(entries, Generator):
            self._cleanup.callback(entries.close)
        return entries
