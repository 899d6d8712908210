"""A transaction: it reads one view and its own changes, and commits the changes as one write with version checks.

The level is snapshot isolation. Until the commit, the changes exist only in this process. See
docs/decisions/0110-transactions.md.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import Any

import msgspec

from quiesce import indexing
from quiesce.errors import (
    BatchTooLarge,
    InvalidDocument,
    InvalidTransaction,
    QuiesceError,
    StatementNotSupported,
)
from quiesce.limits import BATCH_BYTES, BATCH_OPERATIONS
from quiesce.records import RID, Record, RecordKind, encode_key
from quiesce.records.temporary_ids import NO_TARGET, replace_temporary_ids
from quiesce.sql.catalog import Catalog
from quiesce.sql.database_access import DatabaseAccess, DatabaseView
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.rows import ComputedRow, RecordRow
from quiesce.v1.database_pb2 import Database, SchemaChange

# Decodes values as the nodes do for the keys of an index.
_decode_exact_json = msgspec.json.Decoder(float_hook=Decimal).decode


@dataclass(slots=True)
class _StagedRecord:
    """A record after the changes of a transaction. Its version is still the one in the view, or 0 if it is new."""

    record: Record
    deleted: bool = False
    # By the id of the index. None: the keys cannot be computed before the commit.
    _index_keys: dict[int, frozenset[bytes] | None] = field(default_factory=dict)

    def may_have_key(self, index: indexing.IndexPlan, keys: set[bytes]) -> bool:
        if index.id not in self._index_keys:
            fields = _decode_exact_json(self.record.body)
            values = tuple(fields.get(name) for name in index.names)
            positions = {name: position for position, name in enumerate(index.names)}
            try:
                self._index_keys[index.id] = frozenset(indexing.build_index_entries(index, values, positions, b"", ""))
            except InvalidDocument:
                # For example, the key is a temporary id.
                self._index_keys[index.id] = None
        own_keys = self._index_keys[index.id]
        return own_keys is None or not own_keys.isdisjoint(keys)


@dataclass(frozen=True, slots=True)
class _StagedChanges:
    """All changes of a transaction. They are replaced and never modified, so a view or a savepoint can keep them."""

    # It counts the new records, and not the deleted ones.
    catalog: Catalog
    records: Mapping[RID, _StagedRecord] = field(default_factory=dict)
    size_bytes: int = 0


class StagedTransaction:
    """An open transaction. Statements use it in place of the database (`DatabaseAccess`). The caller must close it."""

    def __init__(self, database: DatabaseAccess) -> None:
        self._database = database
        self._cleanup = contextlib.ExitStack()
        self._view = self._cleanup.enter_context(database.open_view())
        self._changes = _StagedChanges(self._view.catalog)
        # The id of each new record by its temporary id, after the commit.
        self.final_ids: dict[RID, RID] = {}

    def close(self) -> None:
        """End the view. Changes that were not committed are lost."""
        self._cleanup.close()

    @contextlib.contextmanager
    def savepoint(self) -> Iterator[None]:
        """Discard the changes of the block if it fails."""
        changes = self._changes
        try:
            yield
        except BaseException:
            self._changes = changes
            raise

    def check_view_open(self) -> None:
        """Raise the error with which the view has ended, if it has."""
        self._view.get([RID(0, 0)])

    # --- DatabaseAccess

    @contextlib.contextmanager
    def open_view(self) -> Iterator[DatabaseView]:
        """Provide the view of the transaction, with its changes so far."""
        with contextlib.ExitStack() as cleanup:
            yield _OverlayView(self._view, self._changes, cleanup)

    def write_records(self, writes: Sequence[RecordWrite]) -> list[tuple[RID, int]]:
        """Stage writes until the commit. The records keep their ids and versions.

        Raises:
            BatchTooLarge: the changes of the transaction would not fit into one write.
        """
        records, size_bytes = dict(self._changes.records), self._changes.size_bytes
        count_changes: Counter[int] = Counter()
        for rid, version, body, _ in writes:
            previous = records.get(rid)
            size_bytes += len(body or b"") - (len(previous.record.body) if previous else 0)
            count_changes[rid.cluster] += -1 if body is None else previous is None and rid.position < 0
            records[rid] = _StagedRecord(Record(rid, version, RecordKind.DOCUMENT, body or b""), deleted=body is None)
        if len(records) > BATCH_OPERATIONS:
            raise BatchTooLarge(size=len(records), limit=BATCH_OPERATIONS, unit="records in one transaction")
        if size_bytes > BATCH_BYTES:
            raise BatchTooLarge(size=size_bytes, limit=BATCH_BYTES, unit="bytes in one transaction")
        self._changes = _StagedChanges(self._changes.catalog.adjust_record_counts(count_changes), records, size_bytes)
        return [(write.rid, write.version) for write in writes]

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:  # noqa: ARG002
        """Refuse the changes."""
        raise build_schema_statement_error()

    def is_view_lost(self, error: QuiesceError) -> bool:
        """Return whether the view of the transaction has ended with this error."""
        return self._database.is_view_lost(error)

    # --- the commit

    def commit(self) -> bool:
        """Write all changes, and return whether there were any.

        Raises:
            StaleVersion, UnknownRecord: another client has changed or deleted one of the changed records.
            DatabaseReplaced, DuplicateKey, ConstraintViolated, ...: nothing was changed.
            OutcomeUnknown: all changes may have been applied, or none.
        """
        records = self._changes.records
        # Records that were created and deleted again never get an id.
        final_ids = {rid: NO_TARGET for rid, staged in records.items() if staged.deleted and rid.position < 0}
        discarded_ids = {str(rid): NO_TARGET for rid in final_ids}
        writes = [
            RecordWrite(
                rid,
                staged.record.version,
                None if staged.deleted else replace_temporary_ids(staged.record.body, discarded_ids),
            )
            for rid, staged in records.items()
            if rid not in final_ids
        ]
        results = self._database.write_records(writes) if writes else ()
        written = {write.rid: result for write, result in zip(writes, results, strict=True)}
        self.final_ids = final_ids | {rid: final_id for rid, (final_id, _) in written.items() if rid.position < 0}
        final_ids_by_text = {str(rid): final_id for rid, final_id in self.final_ids.items()}
        committed = {}
        for rid, (final_id, version) in written.items():
            staged = records[rid]
            body = replace_temporary_ids(staged.record.body, final_ids_by_text)
            committed[rid] = _StagedRecord(Record(final_id, version, RecordKind.DOCUMENT, body), staged.deleted)
        self._changes = replace(self._changes, records=committed)
        return bool(writes)

    def refresh_value(self, value: Any) -> Any:
        """Return a value with the changes of this transaction, and after the commit with the final ids.

        The argument does not change, because ROLLBACK and RETRY need it. The row of a deleted record keeps its fields.
        """
        if isinstance(value, RecordRow):
            staged = self._changes.records.get(value.rid)
            if staged is None or staged.deleted:
                return value
            return RecordRow.from_record(staged.record, self._changes.catalog.time_zone)
        if isinstance(value, ComputedRow):
            return replace(value, columns=self.refresh_value(value.columns))
        if isinstance(value, RID):
            return self.final_ids.get(value, value)
        if isinstance(value, dict):
            return type(value)((key, self.refresh_value(item)) for key, item in value.items())
        return type(value)(map(self.refresh_value, value)) if isinstance(value, list | set) else value


def build_schema_statement_error() -> InvalidTransaction:
    """Return the error for a statement on the schema inside a transaction."""
    return InvalidTransaction(
        detail="a transaction cannot change the schema. Run such statements before the transaction"
    )


class _OverlayView:
    """A view with the changes of a transaction (`DatabaseView`). `cleanup` ends its scans."""

    def __init__(self, view: DatabaseView, changes: _StagedChanges, cleanup: contextlib.ExitStack) -> None:
        self.catalog = changes.catalog
        self._view = view
        self._staged = changes.records
        self._cleanup = cleanup

    def scan(
        self, *, class_name: str | None = None, cluster: int | None = None, limit: int = 0
    ) -> Iterator[list[Record]]:
        cluster_ids = {cluster} if class_name is None else set(self.catalog.list_cluster_ids(class_name))
        staged_records = [staged for rid, staged in self._staged.items() if rid.cluster in cluster_ids]
        new_records = [
            staged.record for staged in staged_records if not staged.deleted and staged.record.rid.position < 0
        ]
        deleted_count = sum(staged.deleted for staged in staged_records)
        batches = self._view.scan(class_name=class_name, cluster=cluster, limit=limit and limit + deleted_count)
        # The view runs one scan at a time, so a scan that a failed statement has left would block the next statement.
        return self._cleanup.enter_context(contextlib.closing(self._overlay_batches(batches, new_records)))

    def _overlay_batches(self, batches: Iterator[list[Record]], new_records: list[Record]) -> Generator[list[Record]]:
        try:
            for batch in batches:
                yield self._overlay_records(batch)
        finally:
            if isinstance(batches, Generator):
                batches.close()
        if new_records:
            yield new_records

    def _overlay_records(self, records: list[Record]) -> list[Record]:
        staged_records = ((record, self._staged.get(record.rid)) for record in records)
        return [
            staged.record if staged else record for record, staged in staged_records if not (staged and staged.deleted)
        ]

    def get(self, rids: Sequence[RID]) -> list[Record]:
        stored = self._view.get([rid for rid in rids if rid not in self._staged])
        return [*stored, *(staged.record for rid in rids if (staged := self._staged.get(rid)) and not staged.deleted)]

    def look_up(self, index: str, keys: Sequence[Sequence[Any]]) -> list[Record] | None:
        definition = self.catalog.get_index(index)
        plan = indexing.plan_index(0, definition)
        try:
            entries = {
                plan.prefix + indexing.encode_key(plan.fields, _decode_exact_json(encode_key(key))) for key in keys
            }
        except indexing.InvalidKeyValue:
            # For example, the key is a temporary id.
            return None
        stored = self._view.look_up(index, keys)
        if stored is None:
            return None
        cluster_ids = set(self.catalog.list_cluster_ids(definition.class_name))
        changed = [
            staged.record
            for rid, staged in self._staged.items()
            if rid.cluster in cluster_ids and not staged.deleted and staged.may_have_key(plan, entries)
        ]
        return [*(record for record in stored if record.rid not in self._staged), *changed]

    def scan_index(self, index: str) -> Iterator[list[tuple[bytes, RID]]]:
        class_name = self.catalog.get_index(index).class_name
        if not {rid.cluster for rid in self._staged}.isdisjoint(self.catalog.list_cluster_ids(class_name)):
            raise StatementNotSupported(
                what=f"Reading index:{index} in a transaction that has changed its records",
                instead=f": select from the class {class_name}",
            )
        entries = self._view.scan_index(index)
        if isinstance(entries, Generator):
            self._cleanup.callback(entries.close)
        return entries
