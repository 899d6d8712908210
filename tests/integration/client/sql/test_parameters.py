"""The values of parameters are never parsed as SQL."""

from collections import defaultdict
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.errors import UnfitValue, WrongParameters
from quiesce.records import RID, Document, LinkList, Record, RecordKind, create
from quiesce.records.decoding import decode_document
from quiesce.sql.execution import StatementResult, run_command, run_query
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.rows import SqlRow
from tests.support.client import strategies
from tests.support.client.strategies import typed
from tests.support.cluster.database import SqlDatabase
from tests.support.sampling import examples

HOSTILE = "x' OR '1' = '1"


@pytest.fixture
def memory() -> SqlDatabase:
    found = SqlDatabase()
    found.run("create class Person extends V")
    found.run("create class Knows extends E")
    found.run("create property Person.name string")
    found.run("create index Person.name unique")
    return found


def query(memory: SqlDatabase, text: str, *values: Any, **named: Any) -> list[SqlRow]:
    return list(run_query(memory, parse_statement(text, parameters=Parameters(values, named))))


def command(memory: SqlDatabase, text: str, *values: Any, **named: Any) -> StatementResult:
    return run_command(memory, parse_statement(text, parameters=Parameters(values, named)))


def test_parameter_value_round_trips_unchanged(memory: SqlDatabase) -> None:
    moment = datetime(2026, 12, 18, tzinfo=UTC)
    content = {"name": HOSTILE, "at": moment, "tags": ["a", "b"], "home": Document({"@class": "Place", "no": 1})}
    [ada] = command(memory, "insert into Person content :content", content=content).records
    command(memory, "insert into Person set name = ?", "Bob")
    [found] = query(memory, "select from Person where name = :name and at <= ?", moment, name=HOSTILE)
    assert dict(found) == content
    assert (found.rid, found.version, found.class_name) == (ada.rid, 1, "Person")


# Everything that could terminate a string, a comment or a statement.
FRAGMENTS = (
    "'", '"', "`", "\\", "--", "/*", "*/", ";", ":b", "?", "%", " or 1 = 1", "#6:0", " delete from Person ", "\n", "a",
)  # fmt: skip


@pytest.mark.extended
@settings(max_examples=examples(200))
@given(name=st.lists(st.sampled_from(FRAGMENTS), max_size=6).map("".join) | strategies.text.filter("other".__ne__))
def test_parameter_text_is_never_parsed_as_sql(name: str) -> None:
    with SqlDatabase() as memory:
        memory.run("create class Person")
        memory.run("insert into Person (name, mark) values ('other', 'old'), (null, 'old')")
        [hostile] = command(memory, "insert into Person set name = ?, mark = 'old'", name).records
        assert (
            command(memory, "update Person set mark = :mark where name = :name", mark=name + "!", name=name).count == 1
        )
        found = query(memory, "select name, mark, :name as same, @rid as rid from Person where name = :name", name=name)
        assert [dict(row) for row in found] == [{"name": name, "mark": name + "!", "same": name, "rid": hostile.rid}]
        assert len(query(memory, "select from Person where mark = 'old'")) == 2
        assert command(memory, "delete from Person where name = ?", name).count == 1
        assert len(memory.read_all()) == 2


@pytest.mark.extended
@settings(max_examples=examples(200))
@given(
    value=strategies.scalars | strategies.links | strategies.collections(strategies.documents) | strategies.documents
)
def test_a_value_of_any_type_is_stored_and_returned(value: Any) -> None:
    with SqlDatabase() as memory:
        memory.run("create class Thing")
        [thing] = command(memory, "insert into Thing set first = ?", value).records
        command(memory, "update ? set second = :value", thing, value=value)
        [row] = query(memory, "select first, second, ? as third from Thing", value)
        direct = create({"value": value}, class_name="Thing").create
        written = typed(decode_document(direct.body)["value"])
        assert typed(row["first"]) == typed(row["second"]) == written
        assert typed(row["third"]) == typed(value)


class Colour(StrEnum):
    RED = "red"


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (Colour.RED, "red"),
        (defaultdict(list, a=1), {"a": 1}),
        (NamedTuple("Pair", [("x", int), ("y", int)])(1, 2), [1, 2]),
        (Record.from_body(RID(7, 1), 1, RecordKind.DOCUMENT, b"{}"), RID(7, 1)),
        ([Record.from_body(RID(7, 1), 1, RecordKind.DOCUMENT, b"{}")], [RID(7, 1)]),
    ],
)
def test_other_python_types_convert_to_the_closest_type(memory: SqlDatabase, value: Any, stored: Any) -> None:
    command(memory, "insert into Person set value = ?", value)
    assert query(memory, "select from Person where value = ?", value)[0]["value"] == stored


def test_an_index_finds_the_values_of_parameters(memory: SqlDatabase) -> None:
    for name in ("Ada", "Bob", "Cleo"):
        command(memory, "insert into Person set name = ?", name)
    memory.answers["Lookup"] = 0
    assert len(query(memory, "select from Person where name = ?", "Bob")) == 1
    assert len(query(memory, "select from Person where name in :names", names=("Ada", "Cleo"))) == 2
    assert memory.answers["Lookup"] == 2


def test_records_can_be_targets_edge_endpoints_and_values(memory: SqlDatabase) -> None:
    ada, bob = command(memory, "insert into Person content ?", [{"name": "Ada"}, {"name": "Bob"}]).records
    assert command(memory, "create edge Knows from :ada to :bob", ada=ada, bob=bob.rid).count == 1
    assert command(memory, "update :both set friend = :ada", both=[ada, bob], ada=ada).count == 2
    assert [row["friend"] for row in query(memory, "select from ? limit ?", [ada, bob], 1)] == [ada.rid]
    assert len(query(memory, "select from :name skip :skip", name="Person", skip=1)) == 1
    assert query(memory, "select friends from ?", ada)[0]["friends"] is None
    command(memory, "update ? merge :more", ada, more={"friends": LinkList([RID(1, 2)])})
    assert query(memory, "select :x from ?", ada, x=5)[0][":x"] == 5


@pytest.mark.parametrize(
    ("text", "values", "named", "message"),
    [
        ("select from Person where name = :name", [], {}, "`:name` has no value"),
        ("select from Person where name = :name", [], {"name": 1, "nmae": 2}, "does not contain `:nmae`"),
        ("select from Person where name = ':name'", [], {"name": 1}, "does not contain `:name`"),
        ("select from Person where name in [?, ?]", ["a"], {}, "`\\?` number 2 has no value"),
        ("select from Person where name = ?", ["a", "b"], {}, "2 values were given for 1"),
        ("select from Person where name = ?", [object()], {}, "of type object"),
        ("select from Person where at < :now", [], {"now": datetime(2026, 1, 1)}, "`:now` is a datetime without"),  # noqa: DTZ001
        ("select :n", [], {"n": [10**4_000]}, "`:n` has more than 4,000 digits"),
        ("select from ?", [5], {}, "the target of a statement"),
        ("select from Person limit ?", ["1"], {}, "must be integers"),
    ],
)
def test_errors_name_the_parameter(text: str, values: list[Any], named: dict[str, Any], message: str) -> None:
    with pytest.raises(WrongParameters, match=message):
        parse_statement(text, parameters=Parameters(values, named))


def test_content_must_be_a_map(memory: SqlDatabase) -> None:
    with pytest.raises(UnfitValue):
        command(memory, "insert into Person content ?", "text")


def test_a_row_reads_like_a_dict(memory: SqlDatabase) -> None:
    command(memory, "insert into Person set name = 'Ada', age = null")
    [record] = query(memory, "select from Person")
    [computed] = query(memory, "select name, 1 + 1 as two from Person")
    assert (list(record), dict(record), len(record)) == (["name", "age"], {"name": "Ada", "age": None}, 2)
    assert (dict(computed), computed.rid, computed.version) == ({"name": "Ada", "two": 2}, None, None)
    assert ("age" in record, "born" in record, record.get("born", 1815)) == (True, False, 1815)
    with pytest.raises(KeyError):
        record["born"]
