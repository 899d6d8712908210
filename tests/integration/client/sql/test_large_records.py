"""Statements on records that exceed one answer. Data and limits are a hundredth of those in the scenario test."""

import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import pytest

from quiesce import RID
from quiesce.errors import BatchTooLarge, CheckFailed
from quiesce.limits import BATCH_BYTES, READ_RESPONSE_BYTES
from quiesce.records import RawRecord, RecordKind
from quiesce.records.schema import Schema
from quiesce.sql.execution import run_command, run_query
from quiesce.sql.expressions import link_cache
from quiesce.sql.expressions.stored_values import RowDecoder
from quiesce.sql.expressions.values import make_sort_key
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.reads import queries
from quiesce.sql.transactions import StagedTransaction
from quiesce.sql.writes import changes
from quiesce.v1.databases_pb2 import Database
from quiesce_cli.terminal.console.database_check import check_database
from quiesce_cli.web.statements import StatementExecution, SubmittedStatement
from tests.support.cluster.database import NAME, SqlDatabase
from tests.support.large_records import create_graph, list_changes, list_queries

COUNT = 100
RECORD_BYTES = 20_000
SCALE = 100


@pytest.fixture
def graph(monkeypatch: pytest.MonkeyPatch) -> SqlDatabase:
    database = SqlDatabase()
    create_graph(database.run, COUNT, RECORD_BYTES)
    limits = queries.MemoryLimits(body_bytes=queries.MemoryLimits().body_bytes // SCALE)
    monkeypatch.setattr(queries, "MemoryLimits", lambda: limits)
    monkeypatch.setattr("quiesce_node.api.records.READ_RESPONSE_BYTES", READ_RESPONSE_BYTES // SCALE)
    monkeypatch.setattr(changes, "BATCH_BYTES", changes.BATCH_BYTES // SCALE)
    for module in ("writes.staging", "transactions"):
        monkeypatch.setattr(f"quiesce.sql.{module}.BATCH_BYTES", BATCH_BYTES // SCALE)
    monkeypatch.setitem(link_cache.LinkCache.__init__.__kwdefaults__, "cache_bytes", link_cache.CACHE_BYTES // SCALE)
    return database


@pytest.mark.extended
def test_queries(graph: SqlDatabase) -> None:
    with closing(StagedTransaction(graph)) as transaction:
        run_command(transaction, parse_statement("UPDATE #6:5 SET m = 1"))
        for text, count in list_queries(COUNT):
            rows = graph.query(text)
            assert len(rows) == count, text
            assert list(map(dict, run_query(transaction, parse_statement(text)))) == rows, text


def test_variable_keeps_the_fields_that_brackets_read(graph: SqlDatabase) -> None:
    [row] = graph.query("SELECT $a[n = 1].next AS links LET $a = (SELECT FROM P)")
    assert row["links"] == [RID(6, 2)]


def test_long_texts_are_sorted_in_little_memory() -> None:
    texts = ["x" * RECORD_BYTES + end for end in ("", "a", "A", "a b", "B", "c")]
    tracemalloc.start()
    try:
        assert sorted(texts, key=make_sort_key, reverse=True) == texts[::-1]
        assert tracemalloc.get_traced_memory()[1] < 4 * RECORD_BYTES * len(texts)
    finally:
        tracemalloc.stop()


def test_decoded_record_does_not_also_keep_its_body() -> None:
    """The link cache counts each record once, so a second copy would double its real size."""
    text_bytes = 1 << 20
    decoder = RowDecoder(Schema(Database()))
    tracemalloc.start()
    try:
        row = decoder.build_lazy_row(
            RawRecord(RID(6, 0), 1, RecordKind.DOCUMENT, b'{"text":"%s"}' % (b"x" * text_bytes))
        )
        assert len(row.document["text"]) == text_bytes
        assert tracemalloc.get_traced_memory()[0] < 1.5 * text_bytes
    finally:
        tracemalloc.stop()


@pytest.mark.extended
def test_changes(graph: SqlDatabase) -> None:
    with closing(StagedTransaction(graph)) as transaction, pytest.raises(BatchTooLarge):
        run_command(transaction, parse_statement("CREATE EDGE Has FROM #7:0 TO (SELECT FROM P)"))
    for text, count in list_changes(COUNT):
        assert run_command(graph, parse_statement(text)).count == count, text
    assert graph.query("SELECT FROM Has") == []


@pytest.fixture
def session(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A session of the console and of `quiesce web`, whose answers have only a few records."""
    memory = SqlDatabase()
    create_graph(memory.run, 20, 1)
    monkeypatch.setattr("quiesce_node.api.records.READ_RESPONSE_BYTES", 600)
    with memory.cluster.client() as client:
        yield Mock(client=client, database=NAME, database_name=NAME, fetch_schema=lambda: memory.schema, memory=memory)


def test_check_database_prints_its_result_also_with_problems(session: Any) -> None:
    session.memory.run("DELETE FROM #6:0 UNSAFE")
    output = Mock()
    with pytest.raises(CheckFailed):
        check_database(session, output)
    assert output.print_result.call_args.args[0]["problems"] == 3


def test_graph_over_http_has_the_ends_of_all_edges(session: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    execution = StatementExecution(Mock(session=session), Mock(run=lambda result: result), SubmittedStatement(""))
    monkeypatch.setattr(execution, "execute", lambda: run_query(session.memory, parse_statement("SELECT FROM Has")))
    assert list(map(len, execution.collect_subgraph())) == [21, 20]
