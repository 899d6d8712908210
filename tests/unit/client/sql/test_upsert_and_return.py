"""UPSERT and RETURN of a change on the cluster in one process."""

from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from quiesce.errors import (
    DuplicateKey,
    InvalidRequest,
    PartlyApplied,
    QuiesceError,
    StatementNotSupported,
    StatementTooLarge,
    UnfitValue,
)
from quiesce.sql.execution import run_command
from quiesce.sql.parsing.parser import parse_script, parse_statement
from quiesce.sql.reads.queries import MemoryLimits
from quiesce.sql.scripts import run_script
from quiesce.sql.writes import changes, returning
from tests.support.cluster.database import SqlDatabase, run_before_next_write

COUNT_HIT = "update Page set hits = hits + 1 upsert return after hits where url = 'a'"


@pytest.fixture
def memory() -> SqlDatabase:
    database = SqlDatabase()
    for text in (
        "create class Page extends V",
        "create property Page.url string",
        "create property Page.hits long (default 0)",
        "create index Page.url unique",
        "create index Page.hits notunique",
    ):
        database.run(text)
    return database


def read_returned(memory: SqlDatabase, text: str) -> list[dict[str, Any]]:
    return [dict(row) for row in run_command(memory, parse_statement(text)).rows]


def test_upsert_creates_the_record_from_its_condition_and_then_changes_it(memory: SqlDatabase) -> None:
    upsert = parse_statement("update Page set hits = hits + 1 upsert where url = 'a' and lang = 'en' and hits < 9")
    first = run_command(memory, upsert)
    second = run_command(memory, upsert)
    assert (first.count, len(first.records), second.count, len(second.records)) == (1, 1, 1, 0)
    assert memory.run("select url, lang, hits from Page") == [{"url": "a", "lang": "en", "hits": 2}]


def test_record_that_upsert_creates_has_no_id_yet(memory: SqlDatabase) -> None:
    text = "update Page set me = @rid, copy = @this.url upsert return after me, copy where url = 'a'"
    assert read_returned(memory, text) == [{"me": None, "copy": "a"}]


def test_upsert_changes_the_record_that_another_client_has_just_created(memory: SqlDatabase) -> None:
    run_before_next_write(memory, lambda: memory.run(COUNT_HIT))
    assert read_returned(memory, COUNT_HIT) == [{"hits": 2}]
    assert len(memory.read_all()) == 1


def test_upsert_creates_the_record_that_another_client_has_just_deleted(memory: SqlDatabase) -> None:
    memory.run("insert into Page set url = 'a', hits = 7")
    run_before_next_write(memory, lambda: memory.run("delete vertex Page"))
    assert read_returned(memory, COUNT_HIT) == [{"hits": 1}]


@pytest.mark.parametrize("script", ["{}", "begin; {}; commit retry 1000"])
def test_upsert_reports_a_duplicate_that_is_no_race_after_two_writes(memory: SqlDatabase, script: str) -> None:
    memory.run(COUNT_HIT)
    memory.before_sql_write = attempts = Mock()
    with pytest.raises(DuplicateKey):
        run_script(memory, parse_script(script.format("update Page set x = 1 upsert where url = 'a' and hits > 5")))
    assert attempts.call_count == 2


def test_transaction_sees_its_own_upsert_and_retries_a_lost_race(memory: SqlDatabase) -> None:
    script = f"begin; {COUNT_HIT}; let page = {COUNT_HIT}; commit retry {{}}; return $page"
    run_before_next_write(memory, lambda: memory.run(COUNT_HIT))
    with pytest.raises(DuplicateKey):
        run_script(memory, parse_script(script.format(0)))
    memory.run("delete vertex Page")
    run_before_next_write(memory, lambda: memory.run(COUNT_HIT))
    assert [dict(row) for row in run_script(memory, parse_script(script.format(1))).rows] == [{"hits": 3}]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("update Page set x = 1 upsert", InvalidRequest),
        ("update Page set x = 1 upsert where hits = 1", InvalidRequest),
        ("update Page set x = 1 upsert where url = x", InvalidRequest),
        ("update V set x = 1 upsert where url = 'a'", InvalidRequest),
        ("update Page set x = 1 upsert where url = null", UnfitValue),
        ("update Page set x = 1 upsert where url = 'a' and (x = 1 or hits = 1)", StatementNotSupported),
        ("update E set x = 1 upsert where url = 'a'", StatementNotSupported),
        ("update Page set x = 1 return after count(*)", StatementNotSupported),
        ("update Page set x = 1 return after $missing", StatementNotSupported),
        ("update Page content {'hits': 1} upsert where url = 'b'", UnfitValue),
        ("insert into Page set url = 'b' return (select from Page)", StatementNotSupported),
    ],
)
def test_refused_statement_changes_nothing(memory: SqlDatabase, text: str, error: type[QuiesceError]) -> None:
    memory.run(COUNT_HIT)
    with pytest.raises(error):
        memory.run(text)
    assert memory.answers["Write"] == 1


def test_return_shows_the_state_before_or_after_the_change(memory: SqlDatabase) -> None:
    [created] = read_returned(memory, "insert into Page set url = 'a' return @rid, @version, hits")
    rid = created["@rid"]
    assert (created, list(memory.read_all())) == ({"@rid": rid, "@version": 1, "hits": 0}, [rid])
    assert read_returned(memory, "update Page set hits = 5 return before") == [
        {"@rid": rid, "@version": 1, "@class": "Page", "hits": 0, "url": "a"}
    ]
    assert read_returned(memory, f"update Page set me = {rid}, hits = 6 return after @version, me.hits") == [
        {"@version": 3, "me.hits": 6}
    ]
    assert read_returned(memory, "delete vertex Page return before") == [{"hits": 6, "url": "a", "me": rid}]


def test_return_shows_only_the_write_that_was_applied(memory: SqlDatabase) -> None:
    memory.run("insert into Page (url) values ('a'), ('b')")
    run_before_next_write(memory, lambda: memory.run("update Page set hits = if(url = 'a', 3, 10)"))
    assert read_returned(memory, "update Page set hits += 1 return before url, hits where hits < 5") == [
        {"url": "a", "hits": 3}
    ]


def test_deleted_vertices_are_returned_once_without_their_neighbors(
    memory: SqlDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "MAX_DETACHED_EDGES", 1)
    memory.run("insert into Page (url) values ('a'), ('b'), ('c')")
    memory.run("create edge from (select from Page where url = 'a') to (select from Page)")
    assert [row["url"] for row in read_returned(memory, "delete vertex Page return before where url = 'a'")] == ["a"]


def test_return_stops_before_the_write_that_its_answer_cannot_hold(
    memory: SqlDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory.run("insert into Page (url) values ('a'), ('b'), ('c')")
    monkeypatch.setattr(returning, "MemoryLimits", partial(MemoryLimits, rows=2))
    with pytest.raises(StatementTooLarge, match="RETURN"):
        memory.run("update Page set hits = 1 return after")
    monkeypatch.setattr(changes, "BATCH_RECORDS", 2)
    with pytest.raises(PartlyApplied, match="records changed: 2"):
        memory.run("update Page set hits = 1 return after")
    assert memory.run("select sum(hits) as n from Page") == [{"n": 2}]
