"""LET, UNWIND, the collection functions and the metadata targets. `make test-interop` compares more with OrientDB."""

from collections.abc import Iterator
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from quiesce.client.sql.statements import ClientView
from quiesce.errors import (
    InvalidRequest,
    InvalidStatement,
    QuiesceError,
    StatementNotSupported,
    StatementTooLarge,
    UnfitValue,
)
from quiesce.sql.expressions import evaluation
from quiesce.sql.formatting import format_select
from quiesce.sql.parsing.parser import parse_script, parse_statement, split_script
from quiesce.sql.reads.queries import MemoryLimits, QueryExecutor
from quiesce.sql.scripts import build_plan_row, check_script, run_script
from quiesce.sql.syntax import Select
from tests.support.cluster.database import SqlDatabase

LATER = "(select from P where k > $parent.$current.k)"
COUNT_LATER = "(select count(*) from P where k > $parent.$current.k)"


@pytest.fixture(scope="module")
def memory() -> Iterator[SqlDatabase]:
    database = SqlDatabase()
    for text in (
        "create class P",
        "create property P.k integer",
        "create index P.k unique",
        "insert into P (k, a, b) values (1, [1, 2, 2], [2, 3]), (2, [], [3]), (3, 5, null)",
    ):
        database.run(text)
    with database:
        yield database


def parse_select(text: str) -> Select:
    select = parse_statement(text)
    assert isinstance(select, Select)
    return select


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("select $b from P let $a = k + 1, $b = $a * 2 where $a > 2 order by $b desc", [8, 6]),
        ("select k from P let $a = (select max(k) from P) where k = $a", [3]),
        ("select sum($a) from P let $a = k % 2 group by $a", [2, 0]),
        (f"select $a.k from P let $a = {LATER}", [[2, 3], [3], []]),
        (f"select k from P let $a = {LATER} where $a.size() < 2 limit 1", [2]),
        (f"select {LATER}.size() from P order by k desc skip 1 limit 1", [1]),
        (f"select k from P order by {LATER}.size() limit 1", [3]),
        (f"select $a as k from P let $a = {LATER}.size() order by k limit 1", [0]),
        ("select k from P where k + 1 = (select max(k) from P where k <= $parent.$current.b[0])", [1, 2]),
        ("select $a[0].k from P let $a = (select k from $current)", [1, 2, 3]),
        ("select $b.k from P let $a = k + 1, $b = (select from P where k = $parent.$current.$a)", [[2], [3], []]),
        (f"select $a.n from P let $a = (select {LATER}.size() as n from P where k = 2)", [[1]] * 3),
        ("select $a.n from P let $a = (select (select $parent.$parent.$current.k as k)[0].k as n)", [[1], [2], [3]]),
        ("select k from (select expand($c) let $a = (select from P where k = 3), $c = unionAll($a, $a))", [3, 3]),
        ("select $b.n from P let $a = 1 + 1, $b = (select $parent.$current.$a as n) limit 1", [[2]]),
        ("select $w + 1 let $v = (select max(k) from P), $w = $v", [4]),
        ("select $w.k let $v = (select from P), $w = $v", [[1, 2, 3]]),
        (f"select $x + $current.$v from P let $v = {COUNT_LATER}, $w = $v, $x = $current.$w", [4, 2, 0]),
        (f"select $b[0].n from P let $v = {COUNT_LATER}, $b = (select $parent.$current.$v + 1 as n)", [3, 2, 1]),
        (f"select $b + 1 from P let $v = {COUNT_LATER}, $b = (select -$w let $w = $parent.$current.$v)", [-1, 0, 1]),
        (f"select $b[0].k from P let $v = {LATER}, $b = (select from P where @rid in $parent.$current.$v)",
         [2, 3, None]),
        (f"select k from P order by {COUNT_LATER} limit 2", [3, 2]),
        (f"select max(k) from P let $v = {COUNT_LATER} group by k order by $v", [3, 2, 1]),
        ("select k, $a from P let $a = 1 group by $a", [1, 1]),
        ("select a from P unwind a", [1, 2, 2, None, 5]),
        ("select a from P order by a desc unwind a skip 1 limit 3", [2, 2, 1]),
        ("select count(*) from (select from P unwind a, b)", [8]),
        ("select set(a) from P", [[1, 2, 5]]),
        ("select list(a) from P group by k % 2", [[1, 2, 2, 5], []]),
        ("select intersect(b) from P", [[3]]),
        ("select map(k.asString(), b) from P", [{"1": [2, 3], "2": [3]}]),
        ("select expand(set(b)) from P", [2, 3]),
        ("select unionAll(a, b), intersect(a, b), difference(a, b) from P limit 1", [[1, 2, 2, 2, 3], [2], [1]]),
        ("select date(-3000000000000).format('Z XXX', 'Europe/Rome')", ["+0049 +00:49"]),
        ("select format('%03d|%-3s|%.2f', k, 'x', 0.125) from P limit 1", ["001|x  |0.13"]),
        ("select date('2020-01-02 15:04:05').asDate().format('EEE d MMM yy, HH', 'Asia/Tokyo')", ["Thu 2 Jan 20, 09"]),
        ("select properties.type from (select expand(classes) from metadata:schema) where name = 'P'", [[1]]),
        ("select indexDefinition.field from (select expand(indexes) from metadata:indexmanager)", ["k"]),
    ],
)  # fmt: skip
def test_query_gives_its_values(memory: SqlDatabase, text: str, values: list[Any]) -> None:
    assert [value for row in memory.run(text) for value in row.values()] == values
    select = parse_select(text)
    assert parse_statement(format_select(select)) == select
    assert build_plan_row(select, memory.schema)["executionPlanAsString"]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("select from P let a = 1", InvalidStatement),
        ("select from P let $a = k, $a = 2", InvalidRequest),
        ("select from P let $a = 1, $b = (select from P let $a = 2)", InvalidRequest),
        ("select from P let $a = $b, $b = k", StatementNotSupported),
        ("select from P let $a = k, $b = (select from P where k = $a)", StatementNotSupported),
        ("select from P let $a = k where b contains (x = $a)", StatementNotSupported),
        ("select from P let $a = (select from P where k = $parent.k)", StatementNotSupported),
        ("select $parent.$current from P", StatementNotSupported),
        (f"update P set x = {LATER}", StatementNotSupported),
        ("select distinct a from P unwind a", StatementNotSupported),
        ("select a from P order by k desc unwind a", StatementNotSupported),
        ("select from P unwind " + ", ".join(["a"] * 100), StatementTooLarge),
        ("select from metadata:storage", StatementNotSupported),
        ("update metadata:schema set x = 1", InvalidRequest),
        ("select format('%x', 1)", StatementNotSupported),
        ("select format('%d', 'a')", UnfitValue),
        ("select map(k, a) from P", UnfitValue),
        ("select from P order by (select k from P)", UnfitValue),
        (f"select from P order by {LATER}", UnfitValue),
        (f"select max(k) from P let $v = {LATER} group by k order by $v", UnfitValue),
    ],
)
def test_statement_is_refused(memory: SqlDatabase, text: str, error: type[QuiesceError]) -> None:
    with pytest.raises(error):
        memory.run(text)


def test_variables_and_rows_of_the_outer_query_are_index_keys(
    memory: SqlDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(ClientView, "scan")
    text = "select $b.k as v from P let $a = 1 + 1, $b = (select from P where k = $parent.$current.b[0]) where k = $a"
    assert memory.run(text) == [{"v": [3]}]
    assert "FROM INDEX P.k" in build_plan_row(parse_select(text), memory.schema)["executionPlanAsString"]


@pytest.mark.parametrize(
    ("text", "limits"),
    [
        ("select list(a) from P", MemoryLimits(body_bytes=500)),
        (f"select k from P let $a = {LATER}", MemoryLimits(rows=2)),
        ("select a from P order by a unwind a", MemoryLimits(rows=4)),
        ("select $a let $a = format('%900s', 1)", MemoryLimits(body_bytes=500)),
    ],
)
def test_memory_is_bounded(memory: SqlDatabase, text: str, limits: MemoryLimits) -> None:
    with pytest.raises(StatementTooLarge):
        list(QueryExecutor(memory.hold_view(), limits).execute_select(parse_select(text)))


def test_largest_query_stays_below_the_limit_of_recursion(memory: SqlDatabase) -> None:
    lets = ", ".join(f"$v{number} = k" for number in range(62))
    nested = "(select $parent.$current.k as k, " * 35 + "1" + " as a)" * 35
    assert len(memory.run(f"select $v0 from P let $a = {nested}, {lets} where k = 1")) == 1


def test_let_on_a_new_line_continues_a_query_but_not_a_let(memory: SqlDatabase) -> None:
    script = "let $low = select from P\nlet $n = 1\nselect k, $a + $n from P\nlet $a = k * 2\nwhere k = 3"
    assert len(list(split_script(script))) == 3
    check_script(statements := parse_script(script))
    assert [dict(row) for row in run_script(memory, statements).rows] == [{"k": 3, "$a + $n": 7}]


def test_subquery_of_a_script_stays_a_single_value_in_other_variables(memory: SqlDatabase) -> None:
    script = parse_script("let v = select max(k) from P; let w = $v; select $x + 1 as n let $x = $w")
    assert [dict(row) for row in run_script(memory, script).rows] == [{"n": 4}]


def test_variable_that_is_passed_on_keeps_deleted_records() -> None:
    script = parse_script(
        "insert into V set k = 1; let v = delete vertex V return before; select $w.k as k let $w = $v"
    )
    assert [dict(row) for row in run_script(SqlDatabase(), script).rows] == [{"k": [1]}]


@pytest.mark.parametrize(
    "text",
    [
        "select sysdate() as a, $b as b, (select sysdate() as t)[0].t as c let $b = sysdate()",
        "insert into V set a = sysdate(), b = (select sysdate() as t)[0].t return a, b, sysdate() as c",
        "update V set a = sysdate(), b = (select sysdate() as t)[0].t return after a, b, sysdate() as c",
    ],
)
def test_sysdate_is_constant_within_a_statement(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    memory = SqlDatabase()
    memory.run("insert into V set a = 1")
    monkeypatch.setattr(evaluation, "time", SimpleNamespace(time_ns=count(10**18, 10**9).__next__))
    [row] = run_script(memory, parse_script(text)).rows
    assert row["a"] == row["b"] == row["c"] is not None


def test_query_cannot_hide_a_variable_of_its_script(memory: SqlDatabase) -> None:
    with pytest.raises(InvalidRequest, match=r"defines \$a twice"):
        run_script(memory, parse_script("let a = 1; select $a from P let $a = k"))


def test_results_of_collection_functions_can_be_stored() -> None:
    memory = SqlDatabase()
    [row] = memory.run("insert into V set links = set(#1:2, #1:2), a = list(1, [2]), m = map('k', set('x'))")
    [stored] = memory.run("select links.size() as n, links[0] as link, a, m.k[0] as x from V")
    assert stored == {"n": 1, "link": row["links"][0], "a": [1, 2], "x": "x"}
