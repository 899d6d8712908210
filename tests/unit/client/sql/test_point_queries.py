"""SQL on a snapshot reads without indexes, and refuses every change."""

from collections.abc import Iterator

import pytest

from quiesce.errors import DatabaseImporting, IndexNotInSnapshot, SnapshotReadOnly, UnknownRecordCluster
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.point_queries import PointScriptSession, query_point_database
from quiesce.v1.databases_pb2 import DATABASE_STATE_IMPORTING
from tests.support.client.memory_point import MemoryPointDatabase
from tests.support.cluster.database import SqlDatabase, row_to_dict


@pytest.fixture(scope="module")
def live() -> Iterator[SqlDatabase]:
    database = SqlDatabase()
    for text in (
        "CREATE CLASS City",
        "CREATE CLASS Capital EXTENDS City",
        "CREATE PROPERTY City.n INTEGER",
        "CREATE INDEX City.n UNIQUE",
        *(f"INSERT INTO City SET n = {number}" for number in range(12)),
        "INSERT INTO Capital SET n = 100, twin = (SELECT FROM City WHERE n = 7)",
    ):
        database.run(text)
    with database:
        yield database


@pytest.fixture
def point(live: SqlDatabase) -> MemoryPointDatabase:
    return MemoryPointDatabase(live.schema.definition, live.read_all().values())


@pytest.mark.parametrize(
    "text",
    [
        "SELECT FROM City",
        "SELECT FROM City WHERE n IN [3, 100]",
        "SELECT FROM City SKIP 3 LIMIT 2",
        "SELECT FROM cluster:capital",
        "SELECT count(*) FROM City",
        "SELECT twin.n FROM Capital",
        "SELECT FROM [#-1:-1, #999:0]",
        "SELECT n, $a.n AS v FROM Capital LET $a = (SELECT FROM City WHERE n = $parent.$current.twin.n) UNWIND v",
        "SELECT set(name) FROM (SELECT expand(classes) FROM metadata:schema)",
    ],
)
def test_query_gives_the_rows_of_the_live_database(live: SqlDatabase, point: MemoryPointDatabase, text: str) -> None:
    assert list(map(row_to_dict, query_point_database(point, text))) == live.run(text)


def test_limit_reads_only_the_pages_that_it_needs(point: MemoryPointDatabase) -> None:
    assert len(list(query_point_database(point, "SELECT FROM City LIMIT 5"))) == 5
    assert len(point.pages_read) == 2


@pytest.mark.parametrize(
    "text",
    [
        "INSERT INTO City SET n = 50",
        "UPDATE City SET n = 1 WHERE n = -1",
        "DELETE FROM City WHERE n = -1",
        "CREATE CLASS City IF NOT EXISTS",
        "DROP INDEX City.n",
        "LET a = INSERT INTO City SET n = 50",
    ],
)
def test_change_is_refused_even_without_an_effect(point: MemoryPointDatabase, text: str) -> None:
    with pytest.raises(SnapshotReadOnly):
        query_point_database(point, text)
    session = PointScriptSession(point)
    session.execute(parse_statement("BEGIN"))
    with pytest.raises(SnapshotReadOnly):
        session.execute(parse_statement(text))


@pytest.mark.parametrize("text", ["SELECT FROM index:City.n", "SELECT FROM (SELECT FROM index:City.n) LIMIT 0"])
def test_index_target_is_refused(point: MemoryPointDatabase, text: str) -> None:
    with pytest.raises(IndexNotInSnapshot):
        list(query_point_database(point, text))


def test_explain_shows_a_scan_and_says_why(point: MemoryPointDatabase) -> None:
    [row] = PointScriptSession(point).execute(parse_statement("EXPLAIN SELECT FROM City WHERE n = 3")).rows
    assert row["executionPlanAsString"].startswith("+ FETCH FROM CLASS City")
    assert "A snapshot has no indexes" in row["executionPlanAsString"]


def test_records_of_unfinished_imports_are_hidden(point: MemoryPointDatabase) -> None:
    [cluster] = [cluster for cluster in point.definition.clusters if cluster.name == "capital"]
    cluster.importing = True
    assert not list(query_point_database(point, f"SELECT FROM #{cluster.id}:0"))
    with pytest.raises(UnknownRecordCluster):
        list(query_point_database(point, "SELECT FROM cluster:capital"))
    point.definition.state = DATABASE_STATE_IMPORTING
    with pytest.raises(DatabaseImporting):
        query_point_database(point, "SELECT FROM City")
