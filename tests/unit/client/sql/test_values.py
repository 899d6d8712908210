"""Conversions and comparisons of all pairs of types, and the places where the answer of OrientDB is no guide."""

import cProfile
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import product
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from dev.harness.paths import ROOT
from quiesce.client.sql.statements import ClientView
from quiesce.errors import InvalidRequest, InvalidStatement, ReadTooLarge, StatementNotSupported, UnfitValue
from quiesce.records import RID, Byte, Document, EmbeddedSet, Float, Instant, LinkBag, Long, Short
from quiesce.sql.expressions.aggregates import Aggregate
from quiesce.sql.expressions.conversion import ValueType, convert, get_type
from quiesce.sql.expressions.functions import FUNCTIONS, METHODS
from quiesce.sql.expressions.operators import COMPARISONS, apply_arithmetic, compile_membership_test, is_between
from quiesce.sql.expressions.values import are_equal, compare_values, make_sort_key
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.parsing.tables import get_parser
from quiesce.sql.syntax import Comparator
from tests.compat.interop.change_differences import CHANGE_DIFFERENCES
from tests.compat.interop.sql_differences import ALL_DIFFERENCES
from tests.support.cluster.database import SqlDatabase

MORNING = datetime(2020, 1, 2, 5, tzinfo=UTC)
SAMPLES = (
    None, True, Byte(1), Short(300), 1, -(1 << 31), Long(1 << 62), Long(1 << 200), Float(0.1), Float(math.nan), 1e300,
    math.inf, 0.0, Decimal("19.99"), Decimal("1e9999"), "", "1", "a", "2020-01-02", "2020-02-30", "#1:2",
    date(2020, 1, 2), MORNING, Instant(1 << 60), b"a", RID(1, 2), [], [1], [None, "a"], {1, "a"}, EmbeddedSet([[1]]),
    LinkBag([RID(1, 2)]), {"a": 1}, Document(a=1),
)  # fmt: skip


def test_conversion_gives_its_target_type_or_fails() -> None:
    assert set(map(get_type, SAMPLES)) == set(ValueType)
    for value, target in product(SAMPLES[1:], ValueType):
        with suppress(ValueError):
            converted = convert(value, target)
            assert get_type(converted) is target or isinstance(converted, Instant), (value, target)


@pytest.mark.extended
def test_no_pair_of_types_causes_an_internal_error() -> None:
    builtins = [(1, method) for method in METHODS.values()] + [(0, function) for function in FUNCTIONS.values()]
    now = datetime(2020, 1, 2, tzinfo=UTC)
    for left, right in product(SAMPLES, repeat=2):
        calls = [
            *((test, (left, right)) for test in COMPARISONS.values()),
            *((apply_arithmetic, (operator, left, right)) for operator in (*"+-*/%", "||")),
            *((is_between, (left, right, right)), (sorted, ([make_sort_key(left), make_sort_key(right)],))),
            *((compute_aggregate, (name, left, right)) for name in ("min", "sum", "avg")),
            *(
                (builtin.call, (now,) * builtin.takes_now + (left, right, right)[: base + count])
                for base, builtin in builtins
                for count in builtin.arity[: 1 + 2 * builtin.takes_now]
            ),
        ]
        for function, arguments in calls:
            with suppress(UnfitValue, StatementNotSupported, InvalidRequest):
                function(*arguments)


def compute_aggregate(name: str, *values: Any) -> Any:
    aggregate = Aggregate(name)
    for value in values:
        aggregate.add(value)
    return aggregate.compute_result()


def test_equality_agrees_with_order() -> None:
    for left, right in product(SAMPLES, repeat=2):
        with suppress(UnfitValue):
            order = compare_values(left, right)
            assert order is None or (order == 0) is are_equal(left, right), (left, right)


@pytest.fixture(scope="module")
def samples() -> Iterator[SqlDatabase]:
    memory = SqlDatabase()
    memory.run("create class T extends V")
    for declaration in ("m decimal", "d double", "t datetime", "day date", "lk link", "y byte", "n integer"):
        memory.run(f"create property T.{declaration}")
    memory.run("insert into T set k = 1, m = 19.99, d = 0.1, t = '2020-01-02 05:00:00.250', tags = ['a', 'c'], y = 100")
    memory.run('insert into T content {"k": 2, "m": 1234567.89, "d": 48.858370123, "day": "2020-01-01", "s": "ada"}')
    memory.run("update T set lk = (select from T where k = 1), n = (select count(*) from T) where k = 2")
    memory.run("update T set t = '2020-01-02T07:00+02:00', emb = {'@type': 'd', 'a': 1, 'b': 2} where k = 2")
    memory.run("create edge from (select from T where k = 1) to (select from T where k = 2)")
    with memory:
        yield memory


def test_literals_and_subqueries_are_stored_exactly(samples: SqlDatabase) -> None:
    assert samples.run("select m, d, t, n, lk.k as linked from T") == [
        {"m": Decimal("19.99"), "d": 0.1, "t": MORNING.replace(microsecond=250_000), "n": None, "linked": None},
        {"m": Decimal("1234567.89"), "d": 48.858370123, "t": MORNING, "n": 2, "linked": 1},
    ]


@pytest.mark.parametrize(
    ("condition", "keys"),
    [
        ("m = 19.99 and d = 0.1", [1]),
        ("m = 1234567.89 and d = 48.858370123", [2]),
        ("k = (select max(k) from T)", [2]),
        ("k <> (select max(k) from T)", [1]),
        ("t = (select max(t) from T)", [1]),
        ("lk = (select from T where k = 1)", [2]),
        ("s < (select s from T where k = 9)", []),
        ("k + (select min(k) from T) = 3", [2]),
        ("@rid in (select out() from T)", [2]),
        ("tags in ['a', 'b']", [1]),
        ("tags not in ['a', 'b']", [2]),
        ("tags containsany 'c'", [1]),
        ("s in ('ada')", [2]),
        ("[1L] containsall [k]", [1]),
        ("t > '2020-01-02 05:00:00.000'", [1]),
        ("t = '2020-01-02T05:00:00' and t = '2020-01-02 05:00'", [2]),
        ("day < t", [2]),
        ("t.asLong() = 1577941200250", [1]),
        ("y between 0 and 200", [1]),
        ("(tags || 'd') = ['a', 'c', 'd']", [1]),
        ("emb = emb and emb['a'] = 1 and emb.c is not defined", [2]),
        ("lk instanceof T and lk['k'] = 1", [2]),
        ("-0.0 = 0.0 and '😀'.length() = 1 and s.replace('a', 'b') is null", [1]),
    ],
)
def test_conditions(samples: SqlDatabase, condition: str, keys: list[int]) -> None:
    assert [row["k"] for row in samples.run(f"select k from T where {condition}")] == keys


def test_rows_keep_their_record(samples: SqlDatabase) -> None:
    assert samples.run("select @this from T") == samples.run("select from T")
    assert samples.run("select out().k as k from (select *, 1 as z from T)") == [{"k": [2]}, {"k": []}]
    assert samples.run("select sum([k, 10]) as total, avg(y) as mean from T") == [{"total": 23, "mean": 100}]
    assert len(samples.run("select from T limit +1")) == 1


@pytest.mark.parametrize(
    "text",
    [
        "select @size from T",
        "select lk.@type from T",
        "select tags[0-1] from T",
        "select from T where tags containsall (a = 1)",
        "select from T group by k",
        "select from T fetchplan *:1",
        "select from T where t > '2020-02-30'",
        "select from T where s matches '\\d'",
        "select s.left('x') from T",
        "select 3000000000.asInteger()",
        "select 1e300.asDateTime()",
    ],
)
def test_form_without_a_meaning_is_refused(samples: SqlDatabase, text: str) -> None:
    with pytest.raises((InvalidStatement, StatementNotSupported, UnfitValue)):
        samples.run(text)


def test_limits_of_properties_keep_their_digits() -> None:
    assert parse_statement("alter property T.d min -0.1").value == "-0.1"


def test_keywords_are_names() -> None:
    keywords = {terminal.pattern.value for terminal in get_parser().terminals if terminal.pattern.value.isalpha()}
    forms = ("select {0} from {0} where {0} = 1", "update {0} set {0} = 1", "create property {0}.{0} link {0}")
    for keyword, form in product(keywords - {"FROM", "NOT", "NULL", "TRUE", "FALSE", "METADATA"}, forms):
        parse_statement(form.format(keyword))
    for text in ("alter class Z abstract true", "alter property W.lang collate ci", "delete edge where k = 77"):
        parse_statement(text)


def test_index_changes_neither_rows_nor_order(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = SqlDatabase()
    for text in ("create class T", "create property T.s string", "insert into T (s) values ('a'), ('b'), ('a')"):
        memory.run(text)
    queries = [f"select from T where s in {keys}" for keys in ("['b', 'a']", "['a']", f"['{'x' * 20_000}']")]
    expected = [memory.run(query) for query in queries]
    look_up = ClientView.look_up
    monkeypatch.setattr(ClientView, "look_up", lambda *arguments: look_up(*arguments)[::-1])
    for index_type, lookups in (("dictionary", 0), ("notunique", 2)):
        memory.run(f"create index {index_type} on T (s) {index_type}")
        assert [memory.run(query) for query in queries] == expected
        assert memory.answers["Lookup"] == lookups

    def refuse_lookup(*_: object) -> None:
        raise ReadTooLarge(records=3, limit=1)

    monkeypatch.setattr(ClientView, "look_up", refuse_lookup)
    assert [memory.run(query) for query in queries] == expected


@pytest.mark.extended
def test_compiled_in_gives_the_answers_of_the_loop() -> None:
    def answer(test: Callable[..., bool], *arguments: Any) -> bool | None:
        with suppress(UnfitValue):
            return test(*arguments)
        return None

    midnight = datetime(2020, 1, 2, tzinfo=ZoneInfo("Asia/Tokyo"))
    values = (*SAMPLES, 0.1, -0.0, Decimal("0.1"), Long(1), 16777217, Float(16777216), "true", midnight, 1577941200000)
    for first, second in product(values, (None, 1.5, "b", MORNING)):
        for items in ([first, second], [Document(a=first), Document(a=second)]):
            is_member = compile_membership_test(items)
            for value in values:
                assert answer(is_member, value) == answer(COMPARISONS[Comparator.IN], value, items), (value, items)


@pytest.mark.parametrize(("value", "item"), [(0.5, 1.5), (1, Long(2)), (Decimal(1), 2), (date(2020, 1, 2), MORNING)])
def test_compiled_in_does_not_scan_its_items(value: Any, item: Any) -> None:
    def count_calls(item_count: int) -> int:
        is_member = compile_membership_test([Document(a=item)] * item_count)
        assert not is_member(value)
        with cProfile.Profile() as profile:
            is_member(value)
        return sum(entry.callcount for entry in profile.getstats())

    assert count_calls(1_000) < 500


def test_a_set_with_nan_and_a_decimal_has_an_order() -> None:
    assert convert({math.nan, Decimal(1)}, ValueType.LIST) == [Decimal(1), math.nan]


def test_each_excused_difference_is_documented() -> None:
    page = (ROOT / "docs" / "sql.md").read_text(encoding="utf-8")
    assert [name for name in (*ALL_DIFFERENCES, *CHANGE_DIFFERENCES) if f"\n| {name} |" not in page] == []
