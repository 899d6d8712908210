"""Short statements that would need any amount of memory or stack. Each ends with a result or a typed error."""

import pytest

from quiesce.errors import InvalidStatement, StatementTooLarge
from quiesce.records import RID
from quiesce.sql import rows
from quiesce.sql.expressions import link_cache
from quiesce.sql.expressions.link_cache import LinkCache, find_no_records
from quiesce.sql.parsing.parser import parse_script, parse_statement
from quiesce.sql.reads.queries import MemoryLimits, QueryExecutor
from quiesce.sql.scripts import run_script
from quiesce.sql.syntax import Select
from quiesce.sql.writes import changes
from tests.support.cluster.database import SqlDatabase, run_before_next_write

TEXT = f"'{'x' * 1_000}'"


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> SqlDatabase:
    for module in (rows, link_cache):
        monkeypatch.setattr(module, "COMPUTED_BYTES", 10_000)
    database = SqlDatabase()
    database.run("insert into V (k) values (0), (1), (2), (3)")
    database.run("create edge from (select from V) to (select from V)")
    database.run("update V set links = out()")
    return database


@pytest.mark.parametrize(
    "script",
    [
        "update V set a = 'x'" + ", a = a + a" * 15,
        "update V set a = [1]" + ", a = a || a" * 12,
        f"update V set a = {TEXT}" + ", b = a" * 12,
        f"select {TEXT}.replace('x', {TEXT}).length()",
        "select out()" + ".out()" * 6 + ".size() from V",
        "select links" + ".links" * 6 + ".size() from V",
        "select 1 from " + "(select [a, a] as a from " * 12 + "V" + ")" * 12,
        "select 1 from " + "(select {'b': a, 'c': a} as a from " * 12 + "V" + ")" * 12,
        f"let a = {TEXT}; return select " + ", ".join(f"$a as c{column}" for column in range(12)),
    ],
    ids=range(9),
)
def test_values_of_a_row_are_limited(memory: SqlDatabase, script: str) -> None:
    with pytest.raises(StatementTooLarge, match="values of one row"):
        run_script(memory, parse_script(script))


def test_each_row_has_its_own_limit(memory: SqlDatabase) -> None:
    assert [row["k"] for row in memory.run(f"select out.k as k, {TEXT} + 1 from E")] == sorted([0, 1, 2, 3] * 4)


@pytest.mark.usefixtures("memory")
def test_large_results_are_delivered_before_the_batch_is_complete() -> None:
    meter = rows.SizeMeter()
    links = LinkCache(find_no_records, meter)
    computed_items = []

    def compute_text(item: int) -> str:
        if item == 0:
            links.get(RID(6, 0))
        computed_items.append(item)
        return meter.count_value("x" * 6_000)

    next(links.compute_for_each([range(100)], compute_text))
    assert computed_items == [1, 2, 0]


@pytest.mark.parametrize(
    "text",
    [
        f"select {TEXT} from E order by out",
        f"select from E order by {TEXT} + @rid",
        f"select count(*) from E group by {TEXT} + @rid",
        "select 1 where " + " or ".join(f"(select {TEXT} as c{column}) = 1" for column in range(12)),
    ],
    ids=range(4),
)
def test_computed_values_count_for_the_memory_of_a_query(memory: SqlDatabase, text: str) -> None:
    select = parse_statement(text)
    assert isinstance(select, Select)
    with pytest.raises(StatementTooLarge, match="ordering, grouping"):
        list(QueryExecutor(memory.hold_view(), MemoryLimits(body_bytes=10_000)).execute_select(select))


@pytest.mark.parametrize(
    ("opening", "closing"), [("not ", ""), ("[", "]"), ("", " + 1"), ("coalesce(", ")"), ("(select ", " as a)")]
)
def test_deepest_statement_runs(opening: str, closing: str) -> None:
    def build_script(depth: int) -> str:
        return f"let a = true; return select {opening * depth}$a{closing * depth} as a order by a"

    depth = 160
    with pytest.raises(InvalidStatement, match="nested less deeply"):
        parse_script(build_script(depth))
    while True:
        try:
            statements = parse_script(build_script(depth))
            break
        except InvalidStatement:
            depth -= 10
    assert len(run_script(SqlDatabase(), statements).rows) == 1


def test_depth_of_a_value_is_limited() -> None:
    with pytest.raises(StatementTooLarge, match="levels"):
        SqlDatabase().run("insert into V set a = 1" + f", a = {'[' * 50}a{']' * 50}" * 5)


def test_update_that_enlarges_records_uses_more_batches(memory: SqlDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "BATCH_BYTES", 2_000)
    run_before_next_write(memory, lambda: memory.run("update V set k = 10 where k = 3"))
    result = run_script(memory, parse_script(f"update V set k += 1, a = {TEXT}"))
    assert (result.count, result.batches) == (4, 2)
    assert [row["k"] for row in memory.run("select k from V")] == [1, 2, 3, 11]
