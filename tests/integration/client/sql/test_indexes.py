"""Indexes answer queries with few reads, and never change an answer.

`EXHAUSTIVE=1` generates far more statements. `SEED=7` gives others.
"""

import os
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, date, datetime
from pathlib import Path
from random import Random
from typing import Any

import pytest

from quiesce.client.sql import statements as client_statements
from quiesce.errors import (
    BatchTooLarge,
    InvalidDocument,
    InvalidRequest,
    ReadTooLarge,
    StatementNotSupported,
    UnfitValue,
)
from quiesce.indexing import KeyField, encode_key
from quiesce.records import RID, Float, encode_document
from quiesce.sql.database_access import DatabaseAccess
from quiesce.sql.execution import run_command, run_query
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.reads import index_reads
from quiesce.sql.reads.key_ranges import build_prefix_range
from quiesce.sql.scripts import build_plan_row
from quiesce.sql.transactions import StagedTransaction
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField, SchemaChange
from quiesce.v1.records_pb2 import IndexRange, ReadRangesRequest
from quiesce_node.api.validation import validate_ranges_request
from quiesce_node.store.engine import Cursor
from tests.compat.interop.index_generator import IndexQueryGenerator
from tests.compat.interop.sql_generator import INDEXES, SCHEMA
from tests.support.cluster import InProcessCluster
from tests.support.cluster.database import NAME, SqlDatabase
from tests.support.nodes import entries
from tests.support.sampling import EXHAUSTIVE

FIRST_SEED = int(os.environ.get("SEED") or 0)
SEEDS = range(FIRST_SEED, FIRST_SEED + (40 if EXHAUSTIVE else 1))
QUERY_COUNT = 400 if EXHAUSTIVE else 48
# Values that SQL would convert, but that other clients may store in these properties.
UNCONVERTED_VALUES: dict[str, list[Any]] = {
    "f": [0.1, 0.1000000001, 1, 19.99],
    "d": [Float(0.1), 0.1000000001, 0.1, 1, 12, 16777217, "NaN", "-Infinity"],
    "m": [0.1, Float(19.99), 1],
    "t": [1577941200000, 5, date(2020, 1, 2)],
    "day": [date(2020, 1, 2), date(2020, 1, 1), datetime(2020, 1, 2, 5, tzinfo=UTC)],
    "l": [16777217, 16777216, datetime(2020, 1, 2, 5, tzinfo=UTC)],
    "s": ["\uffff", "😀", "😀b", "a\0", RID(6, 1), RID(6, 10)],
    "ci": ["ẞ", "SS", "st"],
    "lk": ["#6:1", "#6:10"],
    "tags": [[2, "a"], [12, 1], [True], [RID(6, 1)]],
    "map": [{"@a": 1}, {"@a": 2, "b": 3}],
}


def run_or_refuse(database: DatabaseAccess, text: str, *values: Any) -> str | None:
    try:
        return repr([dict(row) for row in run_query(database, parse_statement(text, parameters=Parameters(values)))])
    except StatementNotSupported, UnfitValue:
        return None


def load_generated_records(database: SqlDatabase, seed: int) -> IndexQueryGenerator:
    """Even seeds have indexes with nulls, in UTC. Odd seeds have some indexes without nulls, and another time zone."""
    random = Random(seed)
    generator = IndexQueryGenerator(random, [RID(6, position) for position in (0, 1, 2, 9, 10)])
    database.run(*(statement.partition(" CLUSTERS")[0] for statement in SCHEMA))
    if seed % 2:
        zone = random.choice(("Asia/Tokyo", "America/Denver"))
        database.set_time_zone(zone)
    without_nulls = ' METADATA {"ignoreNullValues": true}'
    database.run(*(text + without_nulls * (seed % 2 * random.randrange(2)) for text in INDEXES))
    for k in random.sample(range(24), 24):
        with suppress(UnfitValue, InvalidDocument):
            database.run(f"CREATE VERTEX {random.choice('TTU')} SET k = {k}, {generator.assignments()}")
    for k in range(24, 34):
        fields = {name: random.choice(values) for name, values in UNCONVERTED_VALUES.items()}
        database.cluster.apply(entries.write(entries.create_in(6, encode_document({"@class": "T", "k": k, **fields}))))
    return generator


@pytest.fixture
def database(tmp_path: Path) -> SqlDatabase:
    return SqlDatabase(InProcessCluster(tmp_path))


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
def test_generated_statements_give_equal_rows_with_and_without_indexes(
    database: SqlDatabase, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    generator = load_generated_records(database, seed)
    random = Random(seed)
    monkeypatch.setattr(client_statements, "INDEX_RANGES", 2)
    monkeypatch.setattr(client_statements, "INDEX_PAGE_ENTRIES", 5)
    monkeypatch.setattr(index_reads, "FIRST_PAGE_ENTRIES", 4)
    monkeypatch.setattr(index_reads, "MAX_CANDIDATES_TO_SORT", 8)
    monkeypatch.setattr(index_reads, "INDEX_CANDIDATES", 30)

    def compare_queries(plain: DatabaseAccess, indexed: DatabaseAccess, count: int) -> None:
        for _ in range(count):
            text = generator.index_query(has_ties=True)
            database.uses_indexes = False
            expected = run_or_refuse(plain, text)
            database.uses_indexes = True
            # An index may skip the record whose value makes a scan fail.
            assert expected is None or run_or_refuse(indexed, text) == expected, text

    compare_queries(database, database, QUERY_COUNT)
    assert database.answers["ReadRanges"] > QUERY_COUNT / 3

    # Two transactions make the same changes, also of the keys that they are reading.
    database.uses_indexes = False
    with closing(StagedTransaction(database)) as plain:
        database.uses_indexes = True
        with closing(StagedTransaction(database)) as indexed:
            for k in range(40, 40 + QUERY_COUNT // 16):
                condition = generator.index_condition()
                assignments = generator.assignments()
                text = random.choice(
                    (
                        f"CREATE VERTEX T SET k = {k}, {assignments}",
                        f"UPDATE T SET {assignments} WHERE {condition} LIMIT 3",
                        f"UPDATE T SET i = i + 1, k = k + 100, t = day WHERE {condition}",
                        f"DELETE FROM T WHERE {condition} LIMIT 1 UNSAFE",
                    )
                )
                with suppress(StatementNotSupported, UnfitValue), plain.savepoint():
                    expected = run_command(plain, parse_statement(text)).count
                    assert run_command(indexed, parse_statement(text)).count == expected, text
                compare_queries(plain, indexed, 4)


def test_boundary_values_give_equal_rows_with_and_without_indexes(database: SqlDatabase) -> None:
    """Each case needs one rule for wide ranges, which generated queries seldom meet."""
    database.run("CREATE CLASS T", *(f"CREATE PROPERTY T.{name}" for name in ("d DOUBLE", "l LONG", "t DATETIME")))
    database.run("CREATE PROPERTY T.s STRING", "CREATE PROPERTY T.tags EMBEDDEDLIST STRING")
    database.run(*(f"CREATE INDEX T.{name} NOTUNIQUE" for name in ("d", "l", "t", "s", "tags")))
    database.set_time_zone("Asia/Tokyo")
    for fields in (
        {"d": Float(0.1), "l": 16777217, "t": date(2020, 1, 2), "s": "😀", "tags": [None]},
        {"d": 0.1000000001, "l": 1, "t": 1 << 41, "s": "05"},
        {"d": 1, "l": (1 << 63) - 1, "t": datetime(2020, 1, 5, tzinfo=UTC), "s": "\uffff"},
    ):
        database.cluster.apply(entries.write(entries.create_in(6, encode_document({"@class": "T", **fields}))))
    for clause, *values in (
        ["ORDER BY d LIMIT 1"], ["ORDER BY t LIMIT 1"], ["WHERE d BETWEEN 0.5 AND 1.5"],
        ["WHERE l BETWEEN 0.5 AND 1.5"],
        ["WHERE l = 16777216f"], ["WHERE l < ?", 1 << 70], ["WHERE l > ?", -1 << 70], ["WHERE t = '2020-01-02'"],
        ["WHERE s < '\uffff'"], ["WHERE 5 = s"], ["WHERE tags CONTAINS null"], ["WHERE d < ?", float("nan")],
        ["WHERE s < ?", "z" * 20_000], ["WHERE s > ?", "\ud800"],
    ):  # fmt: skip
        answers = []
        for database.uses_indexes in (False, True):
            answers.append(run_or_refuse(database, f"SELECT FROM T {clause}", *values))
        assert answers[0] == answers[1], clause
        assert answers[0] not in (None, "[]"), clause


def test_a_day_from_a_client_and_from_sql_is_one_group(database: SqlDatabase) -> None:
    database.run("CREATE CLASS T", "CREATE PROPERTY T.day DATE")
    database.set_time_zone("Asia/Tokyo")
    database.run("INSERT INTO T SET day = '2020-03-04'")
    database.cluster.apply(
        entries.write(entries.create_in(6, encode_document({"@class": "T", "day": date(2020, 3, 4)})))
    )
    assert database.query("SELECT count(*) AS n FROM T GROUP BY day") == [{"n": 2}]
    assert len(database.query("SELECT DISTINCT day FROM T")) == 1


def test_a_value_that_contradicts_its_property_is_read_as_its_key(database: SqlDatabase) -> None:
    types = {"s": "STRING", "d": "DOUBLE", "tags": "EMBEDDEDLIST STRING", "map": "EMBEDDEDMAP INTEGER"}
    database.run("CREATE CLASS T", *(f"CREATE PROPERTY T.{name} {declared}" for name, declared in types.items()))
    database.run(*(f"CREATE INDEX T.{name} NOTUNIQUE" for name in ("s", "d", "tags")))
    database.run("CREATE INDEX by_value ON T (map BY VALUE) NOTUNIQUE")
    fields = {"s": RID(6, 10), "d": "-Infinity", "tags": [2, True], "map": {"@a": 1}}
    database.cluster.apply(entries.write(entries.create_in(6, encode_document({"@class": "T", **fields}))))
    expected = {"s": "#6:10", "d": float("-inf"), "tags": ["2", "true"], "map": {"@a": 1}}
    for database.uses_indexes in (False, True):
        for condition in ("s < '#6:9'", "d < 0", "tags CONTAINS '2'", "map CONTAINSVALUE 1"):
            assert database.query(f"SELECT FROM T WHERE {condition}") == [expected], condition
        assert database.query("SELECT FROM T WHERE tags CONTAINS '02'") == []
    database.run("UPDATE T SET other = 1")
    with database.open_view() as view:
        assert next(view.get([RID(6, 0)])).document() == {"@class": "T", **fields, "other": 1}


@pytest.mark.parametrize("order", ["ASC", "DESC"])
def test_the_ranges_of_one_request_step_over_deleted_entries_once(
    database: SqlDatabase, monkeypatch: pytest.MonkeyPatch, order: str
) -> None:
    database.run("CREATE CLASS T", "CREATE PROPERTY T.a INTEGER", "CREATE INDEX T.a NOTUNIQUE")
    database.run(f"INSERT INTO T (a) VALUES {', '.join(f'({a})' for a in range(40))}")
    database.run("DELETE FROM T WHERE a > 1 AND a < 38")
    calls: list[str] = []

    class RecordingIterator:
        def __init__(self, rows: Any) -> None:
            self._rows = rows

        def __getattr__(self, name: str) -> Any:
            calls.append(name)
            return getattr(self._rows, name)

    ranges = [build_prefix_range(encode_key([KeyField("INTEGER")], [a])) for a in range(1, 39)]
    with database.open_view() as view:
        monkeypatch.setattr("quiesce_node.store.view.Cursor", lambda rows: Cursor(RecordingIterator(rows)))
        (page,) = view.read_ranges("T.a", ranges, descending=order == "DESC")
    assert [rid.position for _, rid in page.entries] == sorted([1, 38], reverse=order == "DESC")
    assert sum(name.startswith("seek") for name in calls) == 1


@pytest.fixture(scope="module")
def people() -> Iterator[SqlDatabase]:
    database = SqlDatabase()
    properties = ("id INTEGER", "a INTEGER", "b INTEGER", "t DATETIME", "name STRING", "rank INTEGER", "new INTEGER")
    database.run("CREATE CLASS P", *(f"CREATE PROPERTY P.{declaration}" for declaration in properties))
    database.run(*(f"CREATE INDEX P.{name} UNIQUE" for name in ("id", "t", "name")))
    database.run(
        "CREATE INDEX ab ON P (a, b) NOTUNIQUE", 'CREATE INDEX P.rank UNIQUE METADATA {"ignoreNullValues": true}'
    )
    fields = (
        {"id": n, "a": n % 100, "b": n // 100, "t": datetime.fromtimestamp(n, UTC), "name": f"p{n:03}", "rank": n}
        for n in range(600)
    )
    database.cluster.apply(
        entries.write(*(entries.create_in(6, encode_document({"@class": "P", **one})) for one in fields))
    )
    unbuilt = IndexDefinition(name="P.new", type="NOTUNIQUE", class_name="P", fields=[IndexField(name="new")])
    database.cluster.apply(entries.alter_in_steps(SchemaChange(create_index=unbuilt)))
    with database:
        yield database


def explain(database: SqlDatabase, clauses: str) -> str:
    select: Any = parse_statement(f"SELECT FROM P {clauses}")
    with database.open_view() as view:
        return str(build_plan_row(select, view.schema)["executionPlanAsString"])


@pytest.mark.parametrize(
    ("clauses", "ids", "record_count", "plan"),
    [
        ("WHERE id > 597", [598, 599], 2, "P.id\n  1 range of id"),
        ("WHERE id BETWEEN -1 AND 1", [0, 1], 2, "P.id\n  1 range of id"),
        ("WHERE a = 7", range(7, 600, 100), 6, "ab\n  1 range of a\n"),
        ("WHERE a IN [7, 8] AND b > 4", [507, 508], 2, "ab\n  2 ranges of a, b"),
        ("WHERE id = 7 OR id = 1", [1, 7], 2, "P.id\n  2 keys of id"),
        ("WHERE id = 7 OR name >= 'p599'", [7, 599], 2, "+ AND FETCH FROM INDEX P.name"),
        ("WHERE id IN (SELECT b FROM P WHERE a = 1)", range(6), 12, "P.id\n  keys of id"),
        ("WHERE t < '1970-01-01 00:00:02'", [0, 1], 2, "P.t\n  1 range of t"),
        ("WHERE t > sysdate() - 1000", [], 0, "P.t\n  1 range of t"),
        ("ORDER BY t LIMIT 2", [0, 1], 7, "P.t\n  all keys, ascending"),
        ("ORDER BY rank DESC LIMIT 2", [599, 598], 7, "P.rank\n  1 range of rank, descending"),
        ("WHERE a = 7 ORDER BY b DESC SKIP 1 LIMIT 1", [407], 6, "ab\n  1 range of a, descending"),
        ("WHERE a = 7 ORDER BY id DESC LIMIT 1", [507], 6, "MANY RECORDS, FETCH FROM INDEX P.id"),
    ],
)
def test_an_index_reads_only_the_records_that_a_query_needs(
    people: SqlDatabase, clauses: str, ids: list[int], record_count: int, plan: str
) -> None:
    people.answers.clear()
    assert [row["id"] for row in people.query(f"SELECT id FROM P {clauses}")] == list(ids)
    assert (people.answers["Scan"], people.answers["records"]) == (0, record_count)
    assert plan in explain(people, clauses)


def test_a_wide_range_with_a_limit_stops_like_a_scan(people: SqlDatabase) -> None:
    people.answers.clear()
    assert people.query("SELECT id FROM P WHERE id > 5 LIMIT 1") == [{"id": 6}]
    assert (people.answers["ReadRanges"], people.answers["Get"]) == (1, 0)


@pytest.mark.parametrize(
    ("clauses", "reason"),
    [
        ("ORDER BY name LIMIT 1", "P.name is not used: its keys sort by code point"),
        ("ORDER BY id", "P.id is not used: it can sort only by the first ORDER BY field"),
        ("ORDER BY rank LIMIT 1", "P.rank is not used: it omits records whose rank is null"),
        ("WHERE b = 1", "ab is not used: the condition does not limit its first field, a,"),
        ("WHERE id = 1 OR other = 2", "P.id is not used: no index covers `other = 2`"),
        ("WHERE id = 'one'", "P.id is not used: `one` is not a key of type INTEGER"),
        ("WHERE id = a", "P.id is not used: the value may differ"),
        ("WHERE new = 1", "P.new is not used: it is still being built"),
    ],
)
def test_explain_says_why_a_query_scans(people: SqlDatabase, clauses: str, reason: str) -> None:
    plan = explain(people, clauses)
    assert plan.startswith("+ FETCH FROM CLASS P\n")
    assert reason in plan


def test_a_request_for_ranges_is_bounded(people: SqlDatabase) -> None:
    everything = IndexRange(end=b"\xff")
    request = ReadRangesRequest(database=NAME, index_name="ab", ranges=[everything], descending=True)
    with people.cluster.open_store() as view:
        page = view.read_ranges(request, 2_000)
        assert page.continue_after
        assert 0 < page.ByteSize() <= 2_000
        with pytest.raises(ReadTooLarge):
            view.read_ranges(request, 100)
    for count, error in ((2, InvalidRequest), (1_001, BatchTooLarge)):
        with pytest.raises(error):
            validate_ranges_request(ReadRangesRequest(database=NAME, index_name="ab", ranges=[everything] * count))


def test_index_names_that_differ_in_case() -> None:
    people = SqlDatabase()
    people.run("CREATE CLASS Q")
    for name in ("Q.ID", "Q.id"):
        people.run(f"CREATE PROPERTY {name} INTEGER", f"CREATE INDEX {name} IF NOT EXISTS UNIQUE")
    people.run("DROP INDEX Q.id", "DROP INDEX Q.id IF EXISTS")
    with people.open_view() as view:
        assert [index.name for index in view.schema.definition.indexes if index.class_name == "Q"] == ["Q.ID"]


@pytest.mark.parametrize("is_indexed", [False, True])
def test_membership_tests_use_the_collation(*, is_indexed: bool) -> None:
    people = SqlDatabase()
    people.run("CREATE CLASS Name", "CREATE PROPERTY Name.exact STRING")
    for declaration in ("c STRING", "tags EMBEDDEDSET STRING", "map EMBEDDEDMAP STRING"):
        people.run(f"CREATE PROPERTY Name.{declaration} (COLLATE ci)")
    if is_indexed:
        people.run("CREATE INDEX Name.c UNIQUE", "CREATE INDEX Name.tags NOTUNIQUE")
        people.run("CREATE INDEX Name.map ON Name (map BY KEY) NOTUNIQUE")
    for name in ("Äda", "Bob"):
        people.run(f"INSERT INTO Name SET c = '{name}', exact = '{name}', tags = ['{name}'], map = {{'{name}': 'X'}}")

    def find(condition: str) -> list[str]:
        return [row["c"] for row in people.query(f"SELECT c FROM Name WHERE {condition}")]

    for condition in (
        "c IN ['äDA', 'ÄDA', 'Cy']",
        "c IN ['äDA'.trim()]",
        "c IN (SELECT exact.toUpperCase() FROM Name WHERE exact = 'Äda')",
        "c NOT IN ['BOB']",
        "NOT (c IN ['BOB'])",
        "['äDA'] CONTAINS c",
        "'äDA' IN tags",
        "tags IN ['äDA']",
        "tags CONTAINS 'äDA'",
        "tags CONTAINSALL ['äDA']",
        "tags CONTAINSANY ['äDA', 'Cy']",
        "map CONTAINSKEY 'äDA'",
        "map CONTAINSVALUE 'x' AND exact <> 'Bob'",
    ):
        assert find(condition) == ["Äda"], condition
    assert find("exact IN ['äDA', 'Bob']") == ["Bob"]
    with people.cluster.client() as client:
        for text, values in (("c IN ?", [["äDA", "ÄDA"]]), ("c IN [?, ?]", ["äDA", "ÄDA"])):
            # The second run is a lookup, because the client then knows the schema.
            for _ in range(2):
                rows = client.database(NAME).query(f"SELECT c FROM Name WHERE {text}", values)
                assert [row["c"] for row in rows] == ["Äda"]


def test_between_uses_the_collation() -> None:
    people = SqlDatabase()
    people.run("CREATE CLASS Name", "CREATE PROPERTY Name.c STRING (COLLATE ci)", "CREATE INDEX Name.c NOTUNIQUE")
    people.run("INSERT INTO Name (c) VALUES ('ada'), ('ADA'), ('Bob'), ('Cy')")
    for condition in ("c BETWEEN 'ada' AND 'Bob'", "c >= 'ada' AND c <= 'Bob'", "'BOB' BETWEEN c AND 'z'"):
        assert [row["c"] for row in people.query(f"SELECT c FROM Name WHERE {condition}")] == ["ada", "ADA", "Bob"]
