"""SQL on the cluster in one process, through the client's own `DatabaseAccess`."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Self

from quiesce.client import WriteResult
from quiesce.client.loop_thread import LoopThread
from quiesce.client.sql.statements import ClientDatabase, ClientView
from quiesce.errors import QuiesceError
from quiesce.records import RID, RawRecord
from quiesce.records.schema import TIME_ZONE_SECTION, Schema
from quiesce.sql.execution import run_command, run_query
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.rows import RecordRow, SqlRow
from quiesce.sql.syntax import Select
from quiesce.v1 import records_pb2
from quiesce.v1.databases_pb2 import Database, PreserveSection, SchemaChange
from quiesce.v1.records_pb2 import Operation
from tests.support.cleanup import call_after_test
from tests.support.cluster.in_process import InProcessCluster
from tests.support.nodes import entries

NAME = "people"


class SqlDatabase:
    """A new database, and a client of it. The end of the test closes both, with the cluster.

    Attributes:
        before_sql_write: runs before each write of a statement, and may run other statements.
        uses_indexes: whether the planner may use indexes.
        answers: counts the successful answers by their method, and under `records` all records in them.
    """

    def __init__(self, cluster: InProcessCluster | None = None) -> None:
        self.before_sql_write: Callable[[], object] = lambda: None
        self.uses_indexes = True
        self.answers: Counter[str] = Counter()
        self._resources = ExitStack()
        self._connect(cluster or InProcessCluster())
        self.cluster.apply(entries.new_database(NAME))
        call_after_test(self.close)

    def _connect(self, cluster: InProcessCluster) -> None:
        self.cluster = self._resources.enter_context(cluster)
        cluster.listeners[1].on_response = self._observe_response
        self._thread, self._client = LoopThread(), cluster.connect(has_faults=False)
        self._resources.callback(self._thread.close)
        self._resources.callback(lambda: self._thread.run(self._client.close()))
        self._accesses: dict[int, ClientDatabase] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._resources.close()

    def _observe_response(self, response: Any) -> None:
        self.answers[type(response).__name__.removesuffix("Response")] += 1
        for part in getattr(response, "matches", [response]):
            self.answers["records"] += len(getattr(part, "records", ()))

    def run(self, *statements: str) -> Any:
        """Run statements. Return the rows of the last one as dictionaries, or its count."""
        return [self._run_statement(parse_statement(text)) for text in statements][-1]

    def _run_statement(self, statement: Any) -> Any:
        if isinstance(statement, Select):
            return [row_to_dict(row) for row in run_query(self, statement)]
        result = run_command(self, statement)
        if result.database is not None:
            return None
        return [row_to_dict(row) for row in result.records] if result.records else result.count

    def query(self, text: str) -> list[dict[str, Any]]:
        """Return only the fields of the rows."""
        return [dict(row) for row in run_query(self, parse_statement(text))]

    def write(self, operations: Sequence[Operation], statement_id: int = 0) -> WriteResult:
        return self._thread.run(self._client.raw.write(NAME, operations, statement_id=statement_id))

    def hold_view(self) -> ClientView:
        """Return a view that stays open as long as the database."""
        return self._resources.enter_context(self.open_view())

    def set_time_zone(self, zone: str) -> None:
        self.alter_schema(
            [SchemaChange(preserve=PreserveSection(section=TIME_ZONE_SECTION, json=f'"{zone}"'.encode()))]
        )

    # --- direct access to the store

    @property
    def schema(self) -> Schema:
        with self.cluster.open_store() as view:
            return Schema(view.get_database(NAME))

    def read_all(self) -> dict[RID, RawRecord]:
        return {RID(*rid): RawRecord.from_proto(record) for rid, record in self.cluster.databases[NAME].records.items()}

    def load_records(self, records: Mapping[RID, RawRecord], definition: Database | None = None) -> None:
        """Replace all records, and optionally the definition. New records get ids far behind theirs."""
        renamed = Database()
        renamed.CopyFrom(definition or self.schema.definition)
        renamed.name = NAME
        messages = (
            records_pb2.Record(
                cluster=rid.cluster,
                position=rid.position,
                version=record.version,
                kind=records_pb2.RecordKind.ValueType(record.kind),
                body=record.body,
            )
            for rid, record in sorted(records.items())
        )
        self.cluster.drop_database(NAME)
        self.cluster.load_database(renamed, messages, {cluster.id: 1_000_000 for cluster in renamed.clusters})

    # --- DatabaseAccess

    @property
    def _access(self) -> ClientDatabase:
        # A ClientDatabase refuses a new database of the same name.
        database_id = self.cluster.replica.state.store.state.databases[NAME].id
        if database_id not in self._accesses:
            self._accesses = {database_id: ClientDatabase(self._client.raw, self._thread, NAME)}
        return self._accesses[database_id]

    @contextmanager
    def open_view(self) -> Iterator[ClientView]:
        with self._access.open_view() as view:
            if not self.uses_indexes:
                view.schema = Schema(view.schema.definition, has_index_entries=False)
            yield view

    def is_view_lost(self, error: QuiesceError) -> bool:
        return self._access.is_view_lost(error)

    def write_records(
        self,
        writes: Sequence[RecordWrite],
        statement_id: int,
        *,
        continues: bool = False,
        expectations: Sequence[Operation] = (),
    ) -> Sequence[tuple[RID, int]]:
        self.before_sql_write()
        return self._access.write_records(writes, statement_id, continues=continues, expectations=expectations)

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:
        return self._access.alter_schema(changes)


def row_to_dict(row: SqlRow) -> dict[str, Any]:
    """Return a row as a dictionary; of a record with `@rid` and `@version`."""
    record = {"@rid": row.rid, "@version": row.version} if isinstance(row, RecordRow) else {}
    return {**record, **row}


def run_before_next_write(database: SqlDatabase, action: Callable[[], object]) -> None:
    """Let another client write before the next transaction."""

    def act() -> None:
        database.before_sql_write = lambda: None
        action()

    database.before_sql_write = act
