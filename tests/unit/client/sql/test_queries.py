"""Queries on the cluster in one process."""

import contextlib
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pytest

from quiesce.errors import InvalidStatement, StatementNotSupported, StatementTooLarge, UnfitValue, UnknownClass
from quiesce.records import RID, Float, Long, create
from quiesce.sql.expressions.link_cache import LinkCache
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.reads.planner import CountRecords, ReadRecords, plan_query
from quiesce.sql.reads.queries import MemoryLimits, QueryExecutor
from quiesce.sql.rows import SizeMeter
from tests.support.cluster.database import SqlDatabase


def create_people() -> SqlDatabase:
    memory = SqlDatabase()
    for text in (
        "create class Person extends V",
        "create property Person.name string",
        "create property Person.age integer",
        "create property Person.team string",
        "create property Person.nick string (collate ci)",
        "create class Boss extends Person",
        "create index Person.name unique",
        "create index Person.age_team on Person (age, team) notunique",
        "insert into Person set name = 'Ada', age = 36, nick = 'ADA', tags = ['a', 'b'], map = {'k': 1}",
        "insert into Person set name = 'Bob', age = 7, team = 'x'",
        "insert into Boss set name = 'Cleo', age = 50, team = 'x', friend = #6:0",
        "insert into Person set name = 'Dan'",
        "insert into Boss set name = 'Eve', age = 36, friend = #7:0",
    ):
        memory.run(text)
    return memory


@pytest.fixture(scope="module")
def people() -> Iterator[SqlDatabase]:
    """For the tests that only read."""
    with create_people() as database:
        before = database.cluster.databases
        yield database
        assert database.cluster.databases == before


def select_names(memory: SqlDatabase, where: str) -> list[str]:
    return [row["name"] for row in memory.run(f"select name from Person where {where} order by name")]


@pytest.mark.parametrize(
    ("where", "expected"),
    [
        ("age = 36", "Ada Eve"),
        ("age <> 36", "Bob Cleo Dan"),
        ("not age = 36", "Bob Cleo Dan"),
        ("age > 7 and age < 50", "Ada Eve"),
        ("age >= '36'", "Ada Cleo Eve"),
        ("age = null", ""),
        ("age is null", "Dan"),
        ("age is not null and team is null", "Ada Eve"),
        ("age is defined", "Ada Bob Cleo Eve"),
        ("age between 7 and 36", "Ada Bob Eve"),
        ("name like 'A%' or name like '_o%'", "Ada"),
        ("name like '?O?'", "Bob"),
        ("nick = 'ada'", "Ada"),
        ("name = 'ada'", ""),
        ("name in ['Ada', 'Bob', 'Zoe']", "Ada Bob"),
        ("name not in ['Ada', 'Bob']", "Cleo Dan Eve"),
        ("name in (select name from Boss)", "Cleo Eve"),
        ("@rid in (select friend from Boss)", "Ada Cleo"),
        ("tags contains 'a'", "Ada"),
        ("tags containsall ['a', 'b']", "Ada"),
        ("tags containsany ['b', 'z']", "Ada"),
        ("map containskey 'k'", "Ada"),
        ("map containsvalue 1", "Ada"),
        ("map.k = 1 and map['k'] = 1 and tags[1] = 'b'", "Ada"),
        ("name containstext 'e' and name containstext 'C'", "Cleo"),
        ("name matches '[A-C].*'", "Ada Bob Cleo"),
        ("friend.name = 'Ada'", "Cleo"),
        ("friend.friend.name = 'Ada'", "Eve"),
        ("@class = 'Boss' and @this instanceof 'Person'", "Cleo Eve"),
        ("friend = #6:0", "Cleo"),
        ("age + 1 = 37 and age % 2 = 0", "Ada Eve"),
    ],
)
def test_conditions(people: SqlDatabase, where: str, expected: str) -> None:
    assert " ".join(select_names(people, where)) == expected


def test_order_skip_limit_and_nulls_first(people: SqlDatabase) -> None:
    assert [row["name"] for row in people.run("select name from Person order by age desc, name skip 1 limit 3")] == [
        "Ada",
        "Eve",
        "Bob",
    ]
    assert people.run("select name from Person order by age limit 1") == [{"name": "Dan"}]
    assert people.run("select from Person limit 0") == []


def test_aggregates(people: SqlDatabase) -> None:
    assert people.run("select count(*), min(age), max(age), sum(age), avg(age), count(age) as n from Person") == [
        {"count(*)": 5, "min(age)": 7, "max(age)": 50, "sum(age)": 129, "avg(age)": 32, "n": 4}
    ]
    assert people.run("select team, count(*) as c from Person group by team order by c desc, team") == [
        {"team": None, "c": 3},
        {"team": "x", "c": 2},
    ]
    assert people.run("select count(*) from Person where age = 1000") == [{"count(*)": 0}]
    assert people.run("select max(age) from Person where age = 1000") == []


def test_distinct_subquery_expand(people: SqlDatabase) -> None:
    assert people.run("select distinct team from Person order by team") == [{"team": None}, {"team": "x"}]
    assert people.run("select n from (select name as n from Boss) where n like 'E%'") == [{"n": "Eve"}]
    assert [row["name"] for row in people.run("select expand(friend) from Boss order by name")] == ["Ada", "Cleo"]


def test_links_are_fetched_for_many_rows_at_once() -> None:
    memory = SqlDatabase()
    memory.run("create class A")
    memory.run("insert into A set name = 'target'")
    memory.write([create({"link": RID(6, 0)}, class_name="A")] * 5_000)
    memory.answers["Get"] = 0
    # The scan has several batches: later batches reuse the link that the first one fetched.
    assert memory.run("select count(*) as n from A where link.name = 'target'") == [{"n": 5_000}]
    assert memory.answers["Get"] == 1


def test_different_links_of_a_batch_are_one_fetch() -> None:
    memory = SqlDatabase()
    memory.run("create class A")
    memory.run("insert into A (n) values (1), (2), (3)")
    memory.run("insert into A (link) values (#6:0), (#6:1), (#6:2)")
    memory.answers["Get"] = 0
    assert memory.run("select link.n as n from A where link.n > 0 order by n") == [{"n": 1}, {"n": 2}, {"n": 3}]
    assert memory.answers["Get"] == 1


def test_order_by_with_a_limit_keeps_the_right_rows() -> None:
    memory = SqlDatabase()
    memory.run("create class A")
    numbers = [n * 7919 % 1501 for n in range(1500)]
    memory.write([create({"n": n}, class_name="A") for n in numbers])
    bounds = MemoryLimits(rows=1100)
    queries = QueryExecutor(memory.hold_view(), bounds)
    found = queries.execute_select(parse_statement("select n from A order by n desc skip 1 limit 3"))
    assert [row.get("n") for row in found] == sorted(numbers, reverse=True)[1:4]


def test_row_whose_links_exceed_the_cache_reads_through() -> None:
    memory = SqlDatabase()
    memory.run("create class A")
    rows = ", ".join(f"('{'x' * 2000}')" for _ in range(50))
    memory.run(f"insert into A (text) values {rows}")
    links = LinkCache(memory.hold_view().get_batches, SizeMeter(), cache_bytes=1000)
    rids = [RID(6, position) for position in (*range(50), 99, 0)]
    records = links.compute_with_links(lambda: list(map(links.get, links.prefetch(rids))))
    assert [record and record.rid for record in records] == [*rids[:50], None, rids[0]]
    memory.answers.clear()
    links.compute_with_links(lambda: links.get(rids[47]))
    assert memory.answers["Get"], "the cache has not kept the record"


def test_planner_reads_counts_and_ids_without_a_scan(people: SqlDatabase) -> None:
    def source(text: str) -> Any:
        return plan_query(parse_statement(text), people.schema).source

    assert source("select count(*) from Person") == CountRecords((6, 7), "count(*)")
    for where in ("@rid = #6:0", "#6:0 = @rid", "age > 1 and @rid in [#6:0, #6:1]"):
        assert isinstance(source(f"select from Person where {where}"), ReadRecords)


def test_index_lookup_and_scan_return_the_same_rows(people: SqlDatabase) -> None:
    people.answers["Lookup"] = 0
    assert select_names(people, "name = 'Eve'") == ["Eve"]
    assert [row["name"] for row in people.run("select from Boss where name in ['Ada', 'Eve']")] == ["Eve"]
    assert people.answers["Lookup"] == 2


def test_memory_is_bounded(people: SqlDatabase) -> None:
    queries = QueryExecutor(people.hold_view(), MemoryLimits(rows=3))
    for text in (
        "select from Person order by name",
        "select distinct name from Person",
        "select name, count(*) from Person group by name",
        "select from Person where name in (select name from Person)",
    ):
        with pytest.raises(StatementTooLarge):
            list(queries.execute_select(parse_statement(text)))
    limited = list(
        QueryExecutor(people.hold_view(), MemoryLimits(rows=2000)).execute_select(
            parse_statement("select from Person order by name limit 2")
        )
    )
    assert len(limited) == 2


def test_a_limit_ends_the_scan() -> None:
    memory = build_database_from_bodies(*[b'{"@class":"K","n":1}'] * 5_000)
    assert len(memory.run("select from K where n > 0 limit 1")) == 1
    assert memory.answers["records"] < 5_000


def test_errors_name_the_unknown_identifier(people: SqlDatabase) -> None:
    for text, name in (
        ("select shortestPath(1, 2) from Person", "shortestPath()"),
        ("select name.frobnicate() from Person", ".frobnicate()"),
        ("select $depth from Person", "$depth"),
        ("traverse out() from Person strategy depth_first", "STRATEGY"),
        ("select from Person fetchplan *:1", "FETCHPLAN"),
        ("rebuild index x", "REBUILD INDEX"),
        ("grant read on x to y", "GRANT"),
    ):
        with pytest.raises(StatementNotSupported) as caught:
            people.run(text)
        assert name in str(caught.value)
    with pytest.raises(UnknownClass):
        people.run("select from Nobody")
    with pytest.raises(UnfitValue):
        people.run("select 1 / 0 from Person")
    with pytest.raises(UnfitValue):
        people.run("select sum(name) from Person")


def test_syntax_error_reports_line_and_column() -> None:
    for text, line, column, found in (
        ("select from", 1, 12, "<end of statement>"),
        ("select a\nfrom b\nwhere c ==", 3, 11, "<end of statement>"),
        ("selec a", 1, 1, "selec"),
        ("select a b", 1, 10, "b"),
        ("select 'abc", 1, 8, "'"),
    ):
        with pytest.raises(InvalidStatement) as caught:
            parse_statement(text)
        fields = caught.value.fields
        assert (fields["line"], fields["column"], fields["found"]) == (str(line), str(column), found)
    with pytest.raises(InvalidStatement) as caught:
        parse_statement("select from x\n  were", line=10, column=5)
    assert caught.value.fields["line"] == "11"


@pytest.mark.parametrize(
    "text",
    [
        "select from P let a = 1",
        "select from P where name = '\\d'",
        "insert into P (a, b)\nvalues (1)",
        "connect remote:host",
    ],
)
def test_invalid_clause_is_reported_with_the_line_of_its_statement(text: str) -> None:
    with pytest.raises(InvalidStatement, match="in the statement that starts at line 10: found"):
        parse_statement(text, line=10)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("select from Person where", "an expression"),
        ("select from Person order name", "BY"),
        ("select a b", "FROM, WHERE, a comma, an operator or the end of the statement (among others)"),
        ("select from Person where (a = 1", "`)`"),
        ("frobnicate", "SELECT, INSERT, UPDATE, DELETE or CREATE (among others)"),
    ],
)
def test_syntax_error_lists_a_few_useful_alternatives(text: str, expected: str) -> None:
    with pytest.raises(InvalidStatement) as caught:
        parse_statement(text)
    assert caught.value.fields["expected"] == expected


@pytest.mark.parametrize(("text", "keyword"), [("rolback", "ROLLBACK"), ("select from Person gruop by a", "GROUP BY")])
def test_syntax_error_lists_a_misspelled_keyword_first(text: str, keyword: str) -> None:
    with pytest.raises(InvalidStatement, match=f"expected {keyword},"):
        parse_statement(text)


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("46340 * 46340", 2147395600),
        ("50000 * 50000", Long(2_500_000_000)),
        ("-2000000000 + -2000000000", Long(-4_000_000_000)),
        ("2000000000 - -2000000000", Long(4_000_000_000)),
        ("(-2147483647 - 1) / -1", Long(1 << 31)),
        ("2L * 3", Long(6)),
        ("(4000000000).asDecimal() * 4000000000", Decimal(16 * 10**18)),
    ],
)
def test_integers_never_wrap_around(expression: str, expected: object) -> None:
    [row] = create_people().run(f"select {expression} as n")
    assert (row["n"], type(row["n"])) == (expected, type(expected))


@pytest.mark.parametrize(("low", "high"), [("1.5", "2"), ("-3", "-1.5"), ("'0.5'.asDecimal()", "2.5d")])
def test_between_keeps_the_fractions_of_its_bounds(low: str, high: str) -> None:
    people = create_people()
    numbers = "select n from (select [-2, -1, 0, 1, 2, 3] as n unwind n)"
    expected = [row["n"] for row in people.run(f"{numbers} where n >= {low} and n <= {high}")]
    assert [row["n"] for row in people.run(f"{numbers} where n between {low} and {high}")] == expected != []


def test_as_long_drops_the_fraction_of_a_bound():
    assert create_people().run("select n from (select 1 as n) where n between (1.5).asLong() and 2") == [{"n": 1}]


def test_a_fraction_keeps_its_digits_in_a_wider_type() -> None:
    people = create_people()
    for expression, expected in (
        ("'10.00'.asDecimal() + 0.1", Decimal("10.10")),
        ("'10.00'.asDecimal() - 0.1d", Decimal("9.90")),
        ("'10.00'.asDecimal() * 1.19", Decimal("11.9")),
        ("0.1 / '4'.asDecimal()", Decimal("0.025")),
        ("100d * 0.1", 10.0),
    ):
        [row] = people.run(f"select {expression} as n")
        assert (row["n"], type(row["n"])) == (expected, type(expected)), expression


@pytest.mark.parametrize(
    "expression", ["4000000000 * 4000000000", "9223372036854775807 + 1", "sum(9223372036854775807)"]
)
def test_result_beyond_a_long_is_refused(expression: str) -> None:
    with pytest.raises(UnfitValue, match=r"too large for a LONG.*asDecimal"):
        create_people().run(f"select {expression} from Person")


def test_types_of_results() -> None:
    people = create_people()
    row = people.run(
        "select 7 / 2 as a, 8 / 2 as b, 2147483647 + 1 as c, 2147483647 * 2 as d, 1.5 + 1 as e, -7 % 3 as f"
    )[0]
    assert row == {"a": 3.5, "b": 4, "c": 2147483648, "d": 4294967294, "e": 2.5, "f": -1}
    assert (type(row["c"]), type(row["e"])) == (Long, Float)
    people.run("insert into Person set name = 'Pi', exact = 1")
    people.run("create property Person.exact decimal")
    people.run("update Person set exact = '301230.50' where name = 'Pi'")
    assert people.run("select exact / 8 as q from Person where exact = 301230.5") == [{"q": Decimal("37653.8125")}]


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("'10'.asDecimal() / 4", "2.5"),
        ("'10.00'.asDecimal() / 4", "2.50"),
        ("'100'.asDecimal() / 0.5", "200"),
        ("'-20.00'.asDecimal() / 3", "-6." + "6" * 32 + "7"),
        (f"'{10**40}'.asDecimal() / 3", "3" * 40),
        ("avg(['1'.asDecimal(), '2'.asDecimal()])", "1.5"),
        ("('20.00'.asDecimal() / 3).format('%.2f').asDecimal()", "6.67"),
    ],
)
def test_decimal_quotient_is_rounded_only_on_request(expression, expected):
    [row] = create_people().run(f"select {expression} as n from Person limit 1")
    assert Decimal(row["n"]).as_tuple() == Decimal(expected).as_tuple()


def build_database_from_bodies(*bodies: bytes) -> SqlDatabase:
    """Return a database with a class K whose records a foreign client has written."""
    memory = SqlDatabase()
    memory.run("create class K")
    memory.write([create(body, class_name="K") for body in bodies])
    return memory


def test_a_value_that_does_not_fit_its_type_does_not_make_the_class_unreadable() -> None:
    memory = build_database_from_bodies(
        b'{"@class":"K","k":"abc","@fieldTypes":"k=l"}',
        b'{"@class":"K","k":"1e999999999","@fieldTypes":"k=c"}',
        b'{"@class":"K","k":2,"@fieldTypes":"k=l"}',
    )
    assert memory.run("select k, k * 2 as double from K") == [
        {"k": "abc", "double": None},
        {"k": "1e999999999", "double": None},
        {"k": 2, "double": 4},
    ]
    with pytest.raises(UnfitValue, match="not a number"):
        memory.run("select sum(k) from K")
    assert memory.run("update K set other = 1") == 3
    assert [row["k"] for row in memory.run("select k from K")] == ["abc", "1e999999999", 2]
    assert memory.run("delete from #6:1") == 1
    assert memory.run("delete from K") == 2


def test_numbers_of_any_stored_size_never_make_an_internal_error() -> None:
    integer = b"9" * 4_000
    memory = build_database_from_bodies(
        b'{"@class":"K","n":%b}' % integer,
        b'{"@class":"K","n":%b,"@fieldTypes":"n=l"}' % integer,
        b'{"@class":"K","n":1e9999,"@fieldTypes":"n=c"}',
        b'{"@class":"K","n":1e-9999,"@fieldTypes":"n=c"}',
        b'{"@class":"K","n":1.5}',
    )
    for expression in ("n", "sum(n)", "avg(n)", "max(n)", "n * n", "n / 3", "n % 7", "n + 0.5", "0.5 / n", "-n"):
        with contextlib.suppress(UnfitValue):
            memory.run(f"select {expression} as x from K")
        for place in range(5):
            with contextlib.suppress(UnfitValue):
                memory.run(f"select {expression} as x from #6:{place}")
    assert len(memory.run("select from K where n > 0.5")) == 4
    assert len(memory.run("select from K where n = 1.5 or n < 1 order by n")) == 2


@pytest.fixture
def roads() -> SqlDatabase:
    """Four towns: a leads to b, b to c, and c to a and d."""
    memory = SqlDatabase()
    memory.run("create class Town extends V")
    memory.run("create class Road extends E")
    memory.run("insert into Town (name) values ('a'), ('b'), ('c'), ('d')")
    for start, end in ("ab", "bc", "ca", "cd"):
        ends = [f"(select from Town where name = '{name}')" for name in (start, end)]
        memory.run(f"create edge Road from {ends[0]} to {ends[1]}")
    return memory


@pytest.mark.parametrize(
    ("bounds", "found"),
    [
        ("", "abcd"),
        ("maxdepth 0", "a"),
        ("maxdepth 2", "abc"),
        ("while $depth < 2", "ab"),
        ("maxdepth 1 while $depth < 5", "ab"),
        ("while name <> 'c'", "ab"),
        ("limit 3", "abc"),
    ],
)
def test_traverse_follows_links_and_finds_each_record_once(roads: SqlDatabase, bounds: str, found: str) -> None:
    rows = roads.run(f"traverse out() from (select from Town where name = 'a') {bounds}")
    assert "".join(row["name"] for row in rows) == found


def test_traverse_of_all_links_includes_the_edges(roads: SqlDatabase) -> None:
    found = "select @class as kind, name from (traverse * from (select from Town where name = 'd')) order by kind, name"
    assert [row["name"] for row in roads.run(found)] == [None] * 4 + ["a", "b", "c", "d"]


def test_traverse_reads_no_record_beyond_its_depth(roads: SqlDatabase) -> None:
    for bound in ("maxdepth 0", "while $depth < 1"):
        before = roads.answers["Get"]
        assert len(roads.run(f"traverse out() from Town {bound}")) == 4
        assert roads.answers["Get"] == before


def test_traverse_keeps_a_limited_number_of_records(roads: SqlDatabase) -> None:
    queries = QueryExecutor(roads.hold_view(), MemoryLimits(rows=3))
    with pytest.raises(StatementTooLarge):
        list(queries.execute_select(parse_statement("traverse out() from Town")))


@pytest.mark.parametrize("value", ["friend.keys()", "[friend].values()", "@this.keys()"])
def test_fields_of_a_link_are_refused_and_not_empty(people: SqlDatabase, value: str) -> None:
    with pytest.raises(StatementNotSupported):
        people.run(f"select {value} from Boss")


@pytest.mark.parametrize(
    ("value", "expected"),
    [("{'a': @rid}.out().name", ["Bob"]), ("bothV()", None), ("{'@type': 'd', 'i': 1}.asDateTime()", None)],
)
def test_methods_on_unusual_values_answer_as_orientdb(value: str, expected: Any) -> None:
    people = create_people()
    people.run("create edge from #6:0 to #6:1")
    assert people.run(f"select {value} as v from #6:0") == [{"v": expected}]


def test_a_link_is_not_a_string() -> None:
    """A RID is a `str` in Python, which must not change the meaning of SQL."""
    database = SqlDatabase()
    database.run("insert into V set link = #6:10, text = '#6:10'")
    [row] = database.run("select link.asString() as text, set(link, text).size() as size from V where link > #6:9")
    assert (type(row["text"]), row["size"]) == (str, 2)
    assert not database.run("select from V where link containstext '6' or text > '#6:9'")
