"""A database in a real store, which SQL reads through the client's own view. It lacks only network and log."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from nodes.service import records as service
from nodes.service.validation import validate_ranges_request
from nodes.store import StoreView
from quiesce.client.statements import ClientView
from quiesce.errors import build_error_from_reason
from quiesce.limits import READ_RESPONSE_BYTES
from quiesce.records import RID
from quiesce.sql.catalog import Catalog
from quiesce.sql.execution import run_command, run_query
from quiesce.sql.parser import parse_statement
from quiesce.sql.record_writes import RecordWrite, send_record_writes
from quiesce.v1 import record_pb2
from quiesce.v1.database_pb2 import Database, SchemaChange
from tests.unit.nodes.state import entries, test_checksums

NAME = "people"


def run_without_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the coroutine waits")


class StoreDatabase:
    """The `DatabaseAccess` of a replica. `reads` counts the calls by their method, and all records that they return."""

    def __init__(self, directory: Path) -> None:
        self.replica = entries.Replica(directory)
        self.replica.apply_ok(test_checksums.step(), entries.new_database())
        self.uses_indexes = True
        self.can_read_ranges = True
        self.reads: Counter[str] = Counter()

    def run(self, *statements: str) -> None:
        for statement in statements:
            run_command(self, parse_statement(statement))

    def query(self, text: str) -> list[dict[str, Any]]:
        return [dict(row) for row in run_query(self, parse_statement(text))]

    def apply(self, command: Any) -> Any:
        outcome = self.replica(command)[0]
        if outcome.HasField("failure"):
            raise build_error_from_reason(outcome.failure.reason, dict(outcome.failure.fields))
        return outcome

    @contextmanager
    def open_view(self) -> Iterator[ClientView]:
        with self.replica.state.store.open_view() as store_view:
            node_view: Any = _DirectNodeView(store_view, self)
            catalog = Catalog(node_view.database, has_index_entries=self.uses_indexes)
            yield ClientView(catalog, node_view, SimpleNamespace(run=run_without_loop, start=run_without_loop))

    def write_records(self, writes: Sequence[RecordWrite], statement_id: int) -> Sequence[tuple[RID, int]]:
        def send(operations: Sequence[record_pb2.Operation]) -> Any:
            written = self.apply(entries.write(*operations)).write.written
            return [(RID.from_proto(record), record.version) for record in written]

        with self.open_view() as view:
            catalog = view.catalog
        return send_record_writes(send, writes, catalog)

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:
        database: Database = self.apply(entries.alter(*changes)).database
        return database

    def is_view_lost(self, error: object) -> bool:
        return False


class _DirectNodeView:
    """Stands for NodeView, and calls the functions of the node's service."""

    def __init__(self, view: StoreView, owner: StoreDatabase) -> None:
        self.database = view.get_database(NAME)
        self.can_read_ranges = owner.can_read_ranges
        self._view = view
        self._reads = owner.reads

    async def call_unary(self, _: object, request: Any) -> Any:
        request.database = NAME
        self._reads[type(request).__name__.removesuffix("Request")] += 1
        if isinstance(request, record_pb2.LookupRequest):
            found = service._look_up_keys(self._view, request, READ_RESPONSE_BYTES)
            self._reads["records"] += sum(len(match.records) for match in found.matches)
            return found
        response: Any
        if isinstance(request, record_pb2.GetRequest):
            response = service._get_records(self._view, request, READ_RESPONSE_BYTES)
        else:
            validate_ranges_request(request)
            response = self._view.read_ranges(request, READ_RESPONSE_BYTES)
        self._reads["records"] += len(response.records)
        return response

    async def call_stream(self, _: object, request: record_pb2.ScanRequest) -> AsyncIterator[record_pb2.ScanResponse]:
        request.database = NAME
        self._reads["Scan"] += 1
        for message in list(service.generate_scan_responses(self._view, request, self.database)):
            response = record_pb2.ScanResponse.FromString(message)
            self._reads["records"] += len(response.records)
            yield response
