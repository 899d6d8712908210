"""A database in memory, to which statements are put without a cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NoReturn

from quiesce.client import WriteResult, WrittenRecord
from quiesce.errors import (
    DuplicateKey,
    IndexNotBuilt,
    LevelTooLow,
    PositionTaken,
    QuiesceError,
    StaleVersion,
    UnknownRecord,
)
from quiesce.records import RID, Record, RecordKind, encode_key
from quiesce.records.temporary_ids import replace_temporary_ids
from quiesce.sql.catalog import Catalog
from quiesce.sql.execution import run_command, run_query
from quiesce.sql.parser import parse_statement
from quiesce.sql.record_writes import RecordWrite, send_record_writes
from quiesce.sql.rows import RecordRow, Row
from quiesce.sql.syntax import Select
from quiesce.v1.database_pb2 import Database, SchemaChange
from quiesce.v1.record_pb2 import Operation
from quiesce_core.schema.changes import build_new_database, change_schema


class MemoryDatabase:
    """Keeps records in a dictionary. `before_write` runs before each transaction."""

    def __init__(self) -> None:
        result = build_new_database("memory", 1, importing=False)
        self.message = result.message
        self._next = result.next_cluster, result.next_index
        self.records: dict[RID, Record] = {}
        self._following: dict[int, int] = {}
        self.level = 3
        self.fetches = 0
        self.lookups = 0
        self.writes = 0
        self.before_write = lambda: None

    # --- statements

    def run(self, text: str) -> Any:
        """Carry out a statement; return rows as dictionaries, or a count."""
        statement = parse_statement(text)
        if isinstance(statement, Select):
            return [row_to_dict(row) for row in run_query(self, statement)]
        result = run_command(self, statement)
        if result.database is not None:
            return None
        return [row_to_dict(row) for row in result.records] if result.records else result.count

    def load_records(self, records: dict[RID, Record]) -> None:
        """Replace all records. New ones get ids far behind theirs."""
        self.records = records
        self._following = {cluster.id: 1_000_000 for cluster in self.message.clusters}

    # --- DatabaseAccess

    @contextmanager
    def open_view(self) -> Iterator[MemoryView]:
        yield MemoryView(self)

    def is_view_lost(self, error: QuiesceError) -> bool:
        return False

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:
        result = change_schema(self.message, changes, next_cluster=self._next[0], next_index=self._next[1])
        self.message, self._next = result.message, (result.next_cluster, result.next_index)
        return self.message

    def catalog(self) -> Catalog:
        for cluster in self.message.clusters:
            cluster.records = sum(rid.cluster == cluster.id for rid in self.records)
            cluster.next_position = self._following.get(cluster.id, 0)
        return Catalog(self.message)

    def write_records(self, writes: Sequence[RecordWrite], statement_id: int) -> Sequence[tuple[RID, int]]:
        return send_record_writes(self.write, writes, self.catalog())

    def write(self, operations: Sequence[Operation]) -> WriteResult:
        if self.level < 3 and any(operation.create.temporary_id for operation in operations):
            raise LevelTooLow(level=self.level, needed=3)
        self.before_write()
        self.writes += 1
        final_ids: dict[str, RID] = {}
        draft, following = dict(self.records), dict(self._following)
        written: list[WrittenRecord] = []
        for operation in operations:
            kind = operation.WhichOneof("operation")
            if kind == "create":
                created = operation.create
                cluster = created.cluster
                if created.WhichOneof("place") == "class_name":
                    cluster = self.catalog().get_class(created.class_name).default_cluster_id
                position = following.get(cluster, 0)
                if created.HasField("position") and created.position != position:
                    raise PositionTaken(cluster=cluster, expected=created.position, actual=position)
                following[cluster] = position + 1
                draft[RID(cluster, position)] = Record(RID(cluster, position), 1, RecordKind.DOCUMENT, created.body)
                written.append(WrittenRecord(RID(cluster, position), 1))
                final_ids[created.temporary_id] = RID(cluster, position)
                continue
            change = operation.update if kind == "update" else operation.delete
            rid = RID(change.cluster, change.position)
            if rid not in draft:
                raise UnknownRecord(rid=rid, database="memory")
            if change.HasField("expected_version") and change.expected_version != draft[rid].version:
                raise StaleVersion(rid=rid, actual=draft[rid].version, expected=change.expected_version)
            written.append(WrittenRecord(rid, draft[rid].version + (kind == "update")))
            if kind == "delete":
                del draft[rid]
            else:
                draft[rid] = Record(rid, draft[rid].version + 1, RecordKind.DOCUMENT, operation.update.body)
        for rid, _ in written:
            if rid in draft:
                draft[rid] = replace(draft[rid], body=replace_temporary_ids(draft[rid].body, final_ids))
        self._check_unique(draft)
        self.records, self._following = draft, following
        return WriteResult(self.writes, written)

    def _check_unique(self, draft: dict[RID, Record]) -> None:
        for index in self.message.indexes:
            if index.type == "UNIQUE":
                seen: dict[bytes, RID] = {}
                for rid, key in build_index_entries(index.name, draft, self.catalog()):
                    if key in seen:
                        raise DuplicateKey(key=key, index=index.name, rid=seen[key], other=rid)
                    seen[key] = rid


def build_index_entries(name: str, records: dict[RID, Record], catalog: Catalog) -> Iterator[tuple[RID, bytes]]:
    index = catalog.get_index(name)
    clusters = catalog.list_cluster_ids(index.class_name)
    for rid, record in records.items():
        if rid.cluster in clusters:
            document = record.document()
            yield rid, encode_key([document.get(part.name) for part in index.fields])


class MemoryView:
    """The state of a Memory when the view was opened."""

    def __init__(self, memory: MemoryDatabase) -> None:
        self._memory = memory
        # Each write makes a new dictionary.
        self._records = memory.records
        message = Database()
        message.CopyFrom(memory.catalog().database)
        self.catalog = Catalog(message)

    def scan(
        self, *, class_name: str | None = None, cluster: int | None = None, limit: int = 0
    ) -> Iterator[list[Record]]:
        clusters = [cluster] if class_name is None else self.catalog.list_cluster_ids(class_name)
        found = [record for rid, record in sorted(self._records.items()) if rid.cluster in clusters]
        found = found[:limit] if limit else found
        for first in range(0, len(found), 3):
            yield found[first : first + 3]

    def get(self, rids: Sequence[RID]) -> list[Record]:
        self._memory.fetches += 1
        return [self._records[rid] for rid in rids if rid in self._records]

    def look_up(self, index: str, keys: Sequence[Sequence[Any]]) -> list[Record] | None:
        self._memory.lookups += 1
        wanted = {encode_key(key) for key in keys}
        return [
            self._records[rid] for rid, key in build_index_entries(index, self._records, self.catalog) if key in wanted
        ]

    def read_ranges(self, index: str, *_: object, **__: object) -> NoReturn:
        """As a node of version 0.2.0. test_indexes.py reads ranges from a real store."""
        raise IndexNotBuilt(index=index, detail="it has no ranges")

    def scan_index(self, index: str) -> Iterator[list[tuple[bytes, RID]]]:
        yield []


def row_to_dict(row: Row) -> dict[str, Any]:
    """Return a row as a dictionary; of a record with `@rid` and `@version`."""
    record = {"@rid": row.rid, "@version": row.version} if isinstance(row, RecordRow) else {}
    return {**record, **row}


def run_before_next_write(memory: MemoryDatabase, action: Callable[[], None]) -> None:
    """Let another client write before the next transaction."""

    def act() -> None:
        memory.before_write = lambda: None
        action()

    memory.before_write = act
