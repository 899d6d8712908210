"""Runs queries on the cluster: `execute_query` in the caller's thread, and `AsyncQuery` for an event loop.

A query normally opens a view, which holds a consistent state of the database on one node across several reads. If the
schema is cached and one read may be enough, the query first runs without a view (`single_reads`), which is cheaper. If
that does not work, it restarts with a view. For a lookup (`quiesce.sql.reads.lookups`) the read is known in advance, so
it needs no thread either.
"""

from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Mapping, Sequence, Sized
from functools import partial
from typing import Any

from quiesce.client.sql.options import DEFAULT_OPTIONS, StatementOptions
from quiesce.client.sql.single_reads import SingleRead, ViewNeeded, may_need_one_read, send_single_read
from quiesce.client.sql.statements import (
    ClientDatabase,
    ClientView,
    CoroutineRunner,
    StatementClient,
    StatementThread,
    build_get_request,
    build_lookup_request,
    parse_argument,
    split_parameters,
)
from quiesce.errors import QuiesceError, ReadTooLarge
from quiesce.records import Row
from quiesce.records.arguments import SqlParameters
from quiesce.sql.execution import run_query
from quiesce.sql.known_definitions import KnownDefinition
from quiesce.sql.parsing.tables import is_parser_loaded
from quiesce.sql.public_results import convert_row, convert_rows
from quiesce.sql.reads.lookups import Lookup
from quiesce.sql.reads.queries import QueryExecutor
from quiesce.sql.rows import SqlRow
from quiesce.sql.syntax import Select
from quiesce.v1.records_pb2 import Record

# A statement within these limits is parsed on the event loop. That takes up to 15 ms, but only the first time.
_MAX_SHORT_CHARACTERS = 1_000
_MAX_SHORT_VALUES = 256
# The most work that a lookup may do on the event loop. That takes about 5 ms, and 30 ms for the worst records found.
_MAX_LOOP_STEPS = 10_000


def execute_query(
    client: StatementClient,
    loop: CoroutineRunner,
    database: str,
    statement: str | Select,
    values: Sequence[Any] = (),
    named_values: Mapping[str, Any] | None = None,
    options: StatementOptions = DEFAULT_OPTIONS,
) -> Generator[SqlRow]:
    """Parse a query and return a generator of its rows. See AsyncDatabase.query for the arguments and errors."""
    access = ClientDatabase(client, loop, database, options)
    select = parse_argument(statement, values, named_values)
    # This generator is lazy: it opens a view only when it is iterated.
    rows_from_view = run_query(access, select)
    definition = client.definitions.get_for_query(database)
    if definition is None or not isinstance(select, Select):
        return rows_from_view

    def read_without_view() -> Iterable[SqlRow]:
        if (lookup := _bind_lookup(definition, select)) is not None:
            return lookup.compute_rows(loop.run(_fetch_records(client, definition, lookup, options)))
        if not may_need_one_read(select):
            raise ViewNeeded
        read = SingleRead(definition, partial(client.read_without_view, options=options))
        return read.collect_rows(
            lambda: QueryExecutor(ClientView(definition.schema, read, loop)).execute_select(select)
        )

    def read_rows() -> Generator[SqlRow]:
        try:
            rows = read_without_view()
        except ViewNeeded:
            rows = rows_from_view
        yield from rows

    return read_rows()


class AsyncQuery:
    """Runs a query for an asynchronous client, on the event loop for as long as its work is known to be short.

    A thread costs several times as much as a lookup. The statement, its expressions and the records are each measured
    before they are processed. If one of them is too large, a worker thread continues from there.
    """

    def __init__(
        self,
        client: StatementClient,
        database: str,
        statement: str | Select,
        parameters: SqlParameters | None,
        options: StatementOptions,
    ) -> None:
        self._client = client
        self._database = database
        self._statement = statement
        self._values, self._named_values = split_parameters(parameters)
        self._options = options
        # Runs the remaining steps, if the event loop has sent the read of a lookup.
        self._resume: Callable[[StatementThread], Iterable[SqlRow]] | None = None

    async def run_on_loop(self) -> list[Row] | None:
        """Return all rows, or None if the caller must continue with `run_in_thread`."""
        client = self._client
        definition = client.definitions.get_for_query(self._database)
        if definition is None or not is_parser_loaded() or not self._is_short():
            return None
        select = parse_argument(self._statement, self._values, self._named_values)
        if not isinstance(select, Select):
            return None
        if (lookup := _bind_lookup(definition, select)) is None:
            # Save the thread from parsing the statement again.
            self._statement = select
            return None
        try:
            batches = await _fetch_records(client, definition, lookup, self._options)
        except ViewNeeded:
            self._resume = lambda thread: run_query(
                ClientDatabase(client, thread, self._database, self._options), select
            )
            return None
        if not lookup.takes_at_most(_MAX_LOOP_STEPS, batches):
            self._resume = lambda _: lookup.compute_rows(batches)
            return None
        return list(map(convert_row, lookup.compute_rows(batches)))

    def run_in_thread(self) -> AsyncGenerator[Row]:
        """Run the remaining steps in a worker thread, and yield the rows."""
        thread = StatementThread()

        def read_rows() -> Generator[SqlRow]:
            if self._resume is not None:
                yield from self._resume(thread)
            else:
                statement = (self._statement, self._values, self._named_values)
                yield from execute_query(self._client, thread, self._database, *statement, self._options)

        return thread.stream_rows(lambda: convert_rows(read_rows()))

    def _is_short(self) -> bool:
        if not isinstance(self._statement, str) or len(self._statement) > _MAX_SHORT_CHARACTERS:
            return False
        values_left = _MAX_SHORT_VALUES
        for value in self._values or self._named_values.values():
            items = value if type(value) in (list, tuple) else (value,)
            values_left -= len(items)
            if values_left < 0 or any(map(_is_container, items)):
                return False
        return True


def _is_container(value: object) -> bool:
    return not isinstance(value, int | str | bytes) and isinstance(value, Sized)


def _bind_lookup(definition: KnownDefinition, select: Select) -> Lookup | None:
    try:
        return definition.plans.bind(select)
    except QuiesceError:
        # An outdated definition may have caused the error. If not, the query raises it again in a view.
        return None


async def _fetch_records(
    client: StatementClient, definition: KnownDefinition, lookup: Lookup, options: StatementOptions
) -> list[Sequence[Record]]:
    """Read the records of a lookup without a view, and return them in batches.

    Raises:
        ViewNeeded: the definition is outdated, or the records do not fit into one response.
    """
    send = partial(client.read_without_view, options=options)
    try:
        if lookup.index is None:
            request = build_get_request(lookup.rids)
            if not request.ids:
                raise ViewNeeded
            return [(await send_single_read(send, definition, request)).records]
        response = await send_single_read(send, definition, build_lookup_request(lookup.index, lookup.keys))
    except ReadTooLarge:
        raise ViewNeeded from None
    batches: list[Sequence[Record]] = []
    for match in response.matches:
        if match.truncated:
            raise ViewNeeded
        batches.append(match.records)
    return batches
