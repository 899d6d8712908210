"""Lookups run on the event loop, share calls and use cached plans, but return the same rows as any other query."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import product
from typing import Any
from unittest import mock

import pytest

from quiesce import RID, create
from quiesce.client.sql.statements import StatementThread
from quiesce.errors import DeadlineExceeded, QuiesceError, UnknownClass, UnknownDatabase
from tests.support.client.strategies import typed
from tests.support.cluster.in_process import InProcessCluster

SCHEMA = (
    "CREATE CLASS Item",
    "CREATE CLASS Part EXTENDS Item",
    "CREATE PROPERTY Item.id INTEGER",
    "CREATE PROPERTY Item.name STRING (COLLATE ci)",
    "CREATE PROPERTY Item.shelf STRING",
    "CREATE PROPERTY Item.added DATETIME",
    "CREATE PROPERTY Item.price DECIMAL",
    "CREATE INDEX Item.id UNIQUE",
    "CREATE INDEX Item.name NOTUNIQUE",
    "CREATE INDEX Item.added NOTUNIQUE",
    "CREATE INDEX Item.price NOTUNIQUE",
    "CREATE INDEX Item.place ON Item (shelf, id) NOTUNIQUE",
)
ITEMS = 20
BY_ID = "SELECT name FROM Item WHERE id = ?"


class Shop:
    """A database with two clients. `responses` counts the responses of the node by their method."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self.cluster = cluster
        self.client = cluster.connect()
        self.other_client = cluster.connect()
        self.database = self.client.database("shop")
        self.rids: list[RID] = []
        self.responses: Counter[str] = Counter()
        cluster.listeners[1].on_response = self._count_response

    def _count_response(self, response: Any) -> None:
        self.responses[type(response).__name__.removesuffix("Response")] += 1

    async def create(self) -> None:
        await self.other_client.create_database("shop")
        await self.change(*SCHEMA)
        operations = [
            create(
                {
                    "id": number,
                    "name": f"Name{number % 5}",
                    "shelf": "ab"[number % 2],
                    "added": datetime(2026, 1, 1 + number % 3, tzinfo=UTC),
                    "price": Decimal(number % 4),
                },
                class_name="Item" if number % 3 else "Part",
            )
            for number in range(ITEMS)
        ]
        self.rids = [record.rid for record in await self.other_client.database("shop").write(operations)]

    async def change(self, *statements: str) -> None:
        """Run statements in the other client."""
        for statement in statements:
            await self.other_client.database("shop").command(statement)

    async def query(self, statement: str, *values: Any) -> list[Any]:
        return [row async for row in self.database.query(statement, values)]


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    shop = Shop(InProcessCluster())
    async with shop.client, shop.other_client:
        await shop.create()
        # The first query of a client fetches the schema.
        await shop.query(BY_ID, 0)
        shop.responses.clear()
        yield shop


@pytest.fixture
def threads(shop: Shop) -> Iterator[mock.Mock]:
    """Counts the queries that use a worker thread."""
    with mock.patch.object(
        StatementThread, "stream_rows", autospec=True, side_effect=StatementThread.stream_rows
    ) as spy:
        yield spy


async def read_outcome(database: Any, statement: str, values: list[Any]) -> object:
    """Return the rows of a query with their types, or the class of its error."""
    try:
        return [typed(dict(row)) async for row in database.query(statement, values)]
    except QuiesceError as error:
        return type(error)


async def test_concurrent_lookups_share_calls_and_need_no_thread(shop: Shop, threads: mock.Mock) -> None:
    async def check_lookups(number: int) -> None:
        expected = [{"name": f"Name{number % 5}"}]
        assert await shop.query(BY_ID, number) == expected
        assert await shop.query(f"SELECT name FROM Item WHERE id = {number} AND price >= 0 LIMIT 1") == expected
        assert await shop.query("SELECT name FROM Item WHERE id IN ?", [number, -1]) == expected
        assert await shop.query(f"SELECT name FROM {shop.rids[number]}") == expected
        assert await shop.query("SELECT name FROM Item WHERE @rid = ?", shop.rids[number]) == expected
        assert await shop.query(f"SELECT count(*) AS n FROM Item WHERE name = 'NAME{number % 5}'") == [{"n": 4}]

    await asyncio.gather(*map(check_lookups, range(ITEMS)))
    assert not threads.called
    assert shop.responses["Combine"]
    assert not shop.responses["OpenView"]
    assert shop.responses["Lookup"] + shop.responses["Get"] < ITEMS


@pytest.mark.long
async def test_cached_plan_gives_the_rows_of_the_general_executor_for_any_value(shop: Shop) -> None:
    values = [
        3, "3", 3.0, 3.5, None, True, 1 << 40, "name3", "NAME3", "b", Decimal(3), date(2026, 1, 2), "2026-01-02",
        datetime(2026, 1, 2, tzinfo=UTC), [], [4, 3, 3], [3, None], ["name1", "Name2"], [[3]], shop.rids[3],
        [shop.rids[4], shop.rids[3], shop.rids[4], RID(6, 999)], RID(-1, -1), "x" * 20_000, 6,
        "näme3", "\ud800", "\0", -(1 << 31), 1 << 31,
    ]  # fmt: skip
    statements = [
        "SELECT FROM Item WHERE id = ?",
        "SELECT id FROM Part WHERE id IN ?",
        "SELECT id FROM Item WHERE name = ? ORDER BY id DESC SKIP 1 LIMIT 2",
        "SELECT shelf, max(id) FROM Item WHERE name IN ? AND id <> 1 GROUP BY shelf",
        "SELECT id FROM Item WHERE added = ?",
        "SELECT id FROM Item WHERE price = ?",
        "SELECT DISTINCT name FROM Item WHERE shelf IN ['a', 'b'] AND id IN ?",
        "SELECT @rid FROM Part WHERE @rid IN ?",
        "SELECT id, $current FROM ?",
        "SELECT ? AS value FROM Item WHERE id = -1 + 2",
        "SELECT ? AS value FROM Item WHERE id = 1",
    ]
    # A transaction reads from a view, and never uses a cached plan.
    async with shop.database.transaction() as transaction:
        for statement, value in product(statements, values):
            expected = await read_outcome(transaction, statement, [value])
            assert await read_outcome(shop.database, statement, [value]) == expected, (statement, value)


@pytest.mark.extended
@pytest.mark.promise("P18")
@pytest.mark.parametrize(
    "changes",
    [
        ["DROP INDEX Item.name"],
        ["DROP INDEX Item.name", "CREATE INDEX Item.name ON Item (shelf) NOTUNIQUE"],
        ["DROP INDEX Item.name", "ALTER PROPERTY Item.name COLLATE default", "CREATE INDEX Item.name NOTUNIQUE"],
        ["DROP INDEX Item.id", "UPDATE Item SET id = 3 WHERE id = 4", "CREATE INDEX Item.id NOTUNIQUE"],
        [
            "DROP PROPERTY Item.id FORCE",
            "UPDATE Item SET id = 'no' WHERE id = 3",
            "CREATE PROPERTY Item.id STRING UNSAFE",
        ],
        ["CREATE CLASS Tool EXTENDS Item", "INSERT INTO Tool SET id = 100, name = 'name3'"],
        ["DROP CLASS Part"],
        ["DROP CLASS Part", "DROP CLASS Item", *SCHEMA, "INSERT INTO Item SET id = 3, name = 'NAME3'"],
    ],
    ids=["no index", "other field", "collation", "not unique", "type", "new subclass", "no subclass", "new class"],
)
async def test_schema_change_by_another_client_invalidates_plans(shop: Shop, changes: list[str]) -> None:
    queries = [
        ("SELECT FROM Item WHERE id = ?", [3]),
        ("SELECT FROM Item WHERE name = ?", ["name3"]),
        ("SELECT FROM ? WHERE name = 'name3'", [shop.rids[8]]),
        ("SELECT FROM Part WHERE @rid = ?", [shop.rids[3]]),
    ]
    async with AsyncExitStack() as stack:
        # Each query has its own client, because the first query that notices a change drops all plans of its client.
        databases = [(await stack.enter_async_context(shop.cluster.connect())).database("shop") for _ in queries]
        for _, (database, query) in product(range(2), zip(databases, queries, strict=True)):
            assert await read_outcome(database, *query)

        await shop.change(*changes)

        async with shop.database.transaction() as transaction:
            for _, (database, query) in product(range(2), zip(databases, queries, strict=True)):
                assert await read_outcome(database, *query) == await read_outcome(transaction, *query), query


async def test_plan_does_not_outlive_its_class_or_database(shop: Shop, threads: mock.Mock) -> None:
    assert await shop.query(BY_ID, 1)
    await shop.change("DROP CLASS Part", "DROP CLASS Item")
    with pytest.raises(UnknownClass):
        await shop.query(BY_ID, 1)
    await shop.other_client.drop_database("shop")
    with pytest.raises(UnknownDatabase):
        await shop.query(BY_ID, 1)

    await shop.create()
    assert await shop.query(BY_ID, 1) == [{"name": "Name1"}]
    threads.reset_mock()
    assert await shop.query(BY_ID, 2) == [{"name": "Name2"}]
    assert not threads.called


@pytest.mark.extended
@pytest.mark.parametrize(
    ("statement", "values"),
    [
        (BY_ID + " " * 2_000, [1]),
        ("SELECT FROM Item WHERE id IN ?", [list(range(500))]),
        ("SELECT ? FROM Item WHERE id = 1", [{"any": "size"}]),
        ("SELECT name.replace('a', name) FROM Item WHERE id = 1", []),
        ("SELECT FROM Item WHERE id = 1 AND name MATCHES '.*'", []),
        ("SELECT FROM Item WHERE id = 1 AND name IN name", []),
        ("SELECT FROM Item WHERE id = 100", []),
        ("SELECT FROM Item WHERE name = 'many'", []),
    ],
    ids=["text", "list", "map", "function", "regex", "two fields", "large record", "many records"],
)
async def test_lookup_that_may_take_long_runs_in_a_thread_but_needs_no_view(
    shop: Shop, threads: mock.Mock, statement: str, values: list[Any]
) -> None:
    many = [create({"id": 200 + number, "name": "many"}, class_name="Item") for number in range(400)]
    await shop.database.write([create({"id": 100, "numbers": [0] * 20_000}, class_name="Item"), *many])
    assert await shop.query(statement, *values)
    assert threads.call_count == 1
    assert not shop.responses["OpenView"]


async def test_key_with_more_records_than_one_response_holds_is_read_from_a_view(shop: Shop) -> None:
    await shop.database.write([create({"id": 100 + number, "name": "many"}, class_name="Item") for number in range(9)])
    with mock.patch("quiesce.client.sql.statements.MAX_LOOKUP_RECORDS", 5):
        assert len(await shop.query("SELECT FROM Item WHERE name = 'many'")) == 9
    assert shop.responses["OpenView"] == 1


async def test_lookup_ends_at_its_timeout(shop: Shop, threads: mock.Mock) -> None:
    with pytest.raises(DeadlineExceeded):
        # The node waits for a log index that it never reaches.
        await anext(shop.database.query(BY_ID, [1], stale=True, min_index=1 << 40, timeout=0.2))
    assert not threads.called


async def test_cancelled_lookups_do_not_affect_the_others_in_their_call(shop: Shop) -> None:
    lookups = [asyncio.create_task(shop.query(BY_ID, number)) for number in range(10)]
    for lookup in lookups[:5]:
        await asyncio.sleep(0)
        lookup.cancel()
    assert await asyncio.gather(*lookups[5:]) == [[{"name": f"Name{number}"}] for number in range(5)]
    await asyncio.wait(lookups)
    assert lookups[0].cancelled()
