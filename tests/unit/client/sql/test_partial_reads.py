"""Queries decode only the fields and follow only the links that they need. That never changes their results."""

import json
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from quiesce.errors import QuiesceError, UnfitValue
from quiesce.records import RID, Float, LinkBag, LinkList, LinkSet, Long, RawRecord, RecordKind, Short
from quiesce.records.encoding import encode_document
from quiesce.sql.expressions.conversion import is_collection, list_items
from quiesce.sql.expressions.evaluation import compile_expression
from quiesce.sql.expressions.link_cache import LinkCache
from quiesce.sql.expressions.operators import add_numbers, apply_arithmetic
from quiesce.sql.expressions.stored_values import RowDecoder
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.reads import paths, queries, scans, traversal
from quiesce.sql.reads.queries import QueryExecutor
from quiesce.sql.rows import RecordRow, SizeMeter
from tests.support.client.strategies import typed
from tests.support.cluster.database import SqlDatabase, row_to_dict
from tests.support.sampling import examples

HUB = RID(6, 0)
JSON_VALUES = (
    *("null", "true", "5", "-1", "5.0", "0.1", "2147483647", "1577836800000", "1e400", "1" + "0" * 30),
    *('"5"', '"ada"', '"Ada"', r'"\u0041da"', '"NaN"', '"#6:0"', '"2020-01-01 00:00:00"', '"2020-01-01 x"'),
    *("[]", '[5, "ada"]', '["#6:0","#6:1"]', '["#6:0",null]', '["#6:0","x"]', '[ "#06:1" ]', '{"a":5}'),
    '{"@type":"d","a":5,"@fieldTypes":"a=t"}',
)
TYPE_CODES = (*"lfdsbctaxnzzmggeu", "=[*l]", "=e[*x]")
FIELDS = ("a", "b", "name", "time", "tags", "a=")
OPERANDS = (*FIELDS[:-1] * 3, "`a=`", "a.a", "@this.a", "@class", "@rid", "@version", "$current.b", "absent")
CONSTANTS = ("5", "5.0", "'5'", "'ADA'", "'a%'", "null", "#6:0", "[5, 'ada']", "'2020-01-01 09:00:00'")
QUERIES = (
    "select from A where {condition}",
    "select {x} as x, {y} as y from A",
    "select {x} as x from A where {condition} or not ({other_condition}) order by {y} limit 9",
    "select {x} as x, count(*), list({y}) as y from A group by x",
    "select sum({x}), max({y}) from A where {condition} and {other_condition}",
    "select *, {x} as x from cluster:a where {y} is defined",
    "select distinct {x} as x from (select from A) where {y} is defined",
    "select $x as x, {y} as y from A let $x = {x}",
    "select expand({x}) from A",
    "traverse * from (select from A where {condition})",
)


def run_queries(database: SqlDatabase, texts: list[str]) -> list[Any]:
    view = database.hold_view()
    outcomes = []
    for text in texts:
        select = parse_statement(text)
        try:
            rows = list(map(row_to_dict, QueryExecutor(view).execute_select(select)))
            # Only the text shows the time zones.
            outcomes.append((typed(rows), repr(rows)) if rows else None)
        except QuiesceError as error:
            outcomes.append(type(error))
    return outcomes


def assert_same_as_full_evaluation(database: SqlDatabase, texts: list[str]) -> None:
    outcomes = run_queries(database, texts)
    # The reference decodes whole records and evaluates whole paths. The product has no setting for that.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RowDecoder, "build_lazy_row", lambda self, record: self.decode_row(RawRecord.from_proto(record)))
        patch.setattr(scans, "list_used_fields", lambda _: None)
        for module in (queries, traversal):
            patch.setattr(module, "PathReader", WholePathReader)
        expected_outcomes = run_queries(database, texts)
    for text, outcome, expected in zip(texts, outcomes, expected_outcomes, strict=True):
        assert outcome == expected, text
    assert sum(isinstance(outcome, tuple) for outcome in outcomes) > len(texts) / 3


class WholePathReader:
    def __init__(self, expression: Any, context: Any, _expected_rows: int) -> None:
        self._evaluate = compile_expression(expression, context)
        self._links = context.links

    def read_pieces(self, rows: Any) -> Any:
        for origin, (_, value) in enumerate(self._links.compute_for_each([rows], self._evaluate)):
            yield paths.PathPiece(origin, list_items(value) if is_collection(value) else value)


def load_bodies(database: SqlDatabase, bodies: dict[RID, bytes]) -> None:
    database.load_records({rid: RawRecord(rid, 1, RecordKind.DOCUMENT, body) for rid, body in bodies.items()})


def generate_body(random: Random, class_name: str) -> bytes:
    """Return a body whose values may contradict their type codes and properties."""
    names = random.sample(FIELDS, random.randrange(len(FIELDS) + 1))
    members = [f'"@class":"{class_name}"']
    for name in names:
        spelling = name.replace("a", r"\u0061") if random.random() < 0.1 else name
        members.append(f'"{spelling}": {random.choice(JSON_VALUES)}')
    if codes := [f"{name}={random.choice(TYPE_CODES)}" for name in names if random.random() < 0.5]:
        members.append(f'"@fieldTypes":{json.dumps(",".join(codes))}')
    return f"{{{','.join(members)}}}".encode()


def generate_condition(random: Random) -> str:
    operator = random.choice(("=", "=", "<>", "<", ">=", "like", "in", "contains", "between 0 and"))
    return f"{random.choice(OPERANDS)} {operator} {random.choice(CONSTANTS)}"


@pytest.mark.extended
@pytest.mark.parametrize("zone", ["UTC", "Asia/Tokyo"])
def test_generated_scans_equal_those_of_whole_records(zone: str) -> None:
    random = Random(zone)
    database = SqlDatabase()
    database.run("create class A", "create class B extends A")
    database.run("create property B.name STRING", "alter property B.name collate ci", "create property B.a DOUBLE")
    database.run("create property A.time DATETIME", "create property A.tags EMBEDDEDLIST STRING")
    database.set_time_zone(zone)
    clusters = {6: "A", 7: "B"}
    load_bodies(
        database,
        {RID(cluster, n): generate_body(random, name) for cluster, name in clusters.items() for n in range(50)},
    )
    texts = [
        template.format(
            x=random.choice(OPERANDS),
            y=random.choice(OPERANDS),
            condition=generate_condition(random),
            other_condition=generate_condition(random),
        )
        for template in QUERIES * examples(15)
    ]
    assert_same_as_full_evaluation(database, texts)


@pytest.mark.extended
def test_generated_paths_equal_those_that_are_evaluated_whole() -> None:
    random = Random(1)
    database = SqlDatabase()
    database.run("create class P extends V", "create class K extends E")
    vertices = [RID(6, position) for position in range(8)]
    edges = [RID(7, position) for position in range(12)]
    # Some edges are lightweight or dangling.
    targets = [*edges, *vertices[:3], RID(7, 99)]
    bodies = {
        rid: encode_document({"@class": "K", "out": random.choice(vertices), "in": random.choice(vertices), "n": n})
        for n, rid in enumerate(edges)
    }
    for n, rid in enumerate(vertices):
        fields = {"@class": "P", "n": n, "best": random.choice(vertices), "roles": {"boss": random.choice(vertices)}}
        for name in ("out_K", "in_K", "out_"):
            bag_type = random.choice((LinkBag, LinkBag, LinkList, LinkSet))
            fields[name] = bag_type(random.choices(targets, k=random.randrange(4)))
        bodies[rid] = encode_document(fields)
    bodies[RID(6, 8)] = b'{"@class":"P","out_K":["#7:0","x"],"in_K":[null,"#7:1"],"@fieldTypes":"out_K=g,in_K=g"}'
    load_bodies(database, bodies)
    starts = ("out()", "in('K')", "both()", "outE('K')", "bothE()", "out_K", "best", "roles")
    steps = (*(f".{start}" for start in starts), ".inV()", ".bothV()", ".in", ".n", "[n > 3]", "[0]", ".asSet()")

    def generate_path() -> str:
        return random.choice((*starts, "@this")) + "".join(random.choices(steps, k=random.randrange(3)))

    templates = ("select expand({}) from P", "select expand({}) from P skip 1 limit 2", "traverse {}, {} from #6:1")
    assert_same_as_full_evaluation(database, [text.format(generate_path(), generate_path()) for text in templates * 40])
    many_steps = database.run("traverse in(), absent, best, *, out(), * from #6:1")
    assert many_steps == database.run("traverse in(), best, *, out() from #6:1")


def test_fast_sum_equals_the_operator() -> None:
    integers = [sign * (2**bits - less) for bits in (0, 30, 31, 62, 63) for less in (0, 1) for sign in (1, -1)]
    numbers = [*integers, *map(Long, integers), Short(3), Float(0.1), 0.1, 1e308]
    for left in numbers:
        for right in numbers:
            try:
                expected = apply_arithmetic("+", left, right)
            except UnfitValue:
                with pytest.raises(UnfitValue):
                    add_numbers(left, right)
            else:
                total = add_numbers(left, right)
                assert (type(total), total) == (type(expected), expected)


def create_star() -> SqlDatabase:
    database = SqlDatabase()
    database.run("create class P extends V", "create class K extends E")
    numbers = range(1, 300)
    bodies = {HUB: encode_document({"@class": "P", "n": 0, "out_K": LinkBag(RID(7, n) for n in numbers)})}
    for n in numbers:
        bodies[RID(6, n)] = encode_document({"@class": "P", "n": n, "in_K": LinkBag([RID(7, n)])})
        bodies[RID(7, n)] = encode_document({"@class": "K", "out": HUB, "in": RID(6, n)})
    load_bodies(database, bodies)
    return database


def test_queries_read_and_decode_only_what_they_need(monkeypatch: pytest.MonkeyPatch) -> None:
    database = create_star()
    decoded_rids = []
    decode_record = RecordRow.from_record

    def observe_decoding(record: RawRecord, *arguments: Any) -> RecordRow:
        decoded_rids.append(record.rid)
        return decode_record(record, *arguments)

    monkeypatch.setattr(RecordRow, "from_record", observe_decoding)
    database.run("select from P where n = 5", "select n, count(*) from P group by n")
    assert decoded_rids == [RID(6, 5)]
    for text in (
        "select expand(out('K')) from #6:0",
        "select expand(outE().inV()) from #6:0",
        "select expand(out_K.in) from #6:0",
        "select expand(out()[n > 0]) from #6:0",
        "select n from (select expand(both()) from #6:0) where n > 0",
        "select expand(inV()) from (select expand(outE()) from #6:0)",
        "select from (traverse out(), in() from #6:0) skip 1",
    ):
        database.answers.clear()
        assert [row["n"] for row in database.run(f"{text} limit 5")] == [1, 2, 3, 4, 5], text
        assert database.answers["records"] < 20, text
        assert HUB not in decoded_rids, text


@pytest.mark.parametrize("cache_bytes", [1_000, 1 << 20])
def test_neighbors_are_fetched_in_full_batches(cache_bytes: int) -> None:
    database = create_star()
    view = database.hold_view()
    fetch_batch = view.fetch_batch = Mock(wraps=view.fetch_batch)
    executor = QueryExecutor(view)
    executor.links = LinkCache(view.get_batches, SizeMeter(), view.schema, cache_bytes=cache_bytes)
    rows = executor.execute_select(parse_statement(f"traverse out() from {HUB} maxdepth 1"))
    assert [row["n"] for row in rows] == list(range(300))
    # The hub, its edges and its neighbors.
    assert fetch_batch.call_count == 3
