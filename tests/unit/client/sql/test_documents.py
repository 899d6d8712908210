"""What INSERT and UPDATE store: paths, REMOVE, the types of properties, defaults, and the database's time zone."""

import uuid
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

import pytest

from quiesce.errors import StatementNotSupported, UnfitValue
from quiesce.records import RID, Document, Long
from quiesce.sql.expressions.conversion import to_text
from tests.support.cluster import StoredDatabase
from tests.support.cluster.database import NAME, SqlDatabase

# The two records of class A.
FIRST = RID(6, 0)
SECOND = RID(6, 1)


@pytest.fixture(scope="module")
def template() -> StoredDatabase:
    database = SqlDatabase()
    for text in (
        "create class A", "insert into A (k) values (1), (2)", "create class Address",
        "create property Address.zip long", "create property Address.city string (default 'Rome')", "create class W",
        "create property W.lk link", "create property W.i integer", "create property W.s string",
        "create property W.ads embeddedlist Address", "create property W.sizes embeddedmap long",
        "create property W.labels embeddedset string", "create property W.day date", "create property W.t datetime",
        "insert into W set tags = ['a', 'b', 'a'], items = [{'q': 1}, {'q': 5}], map = {'a': 1, 'b': 2}, i = 1",
        f"update W set links = [{FIRST}, {SECOND}], lk = {FIRST}, labels = ['a', 'b']",
    ):  # fmt: skip
        database.run(text)
    with database:
        return database.cluster.databases[NAME]


@pytest.fixture
def memory(template: StoredDatabase) -> SqlDatabase:
    database = SqlDatabase()
    database.cluster.drop_database(NAME)
    database.cluster.load_database(template.definition, template.records.values())
    return database


@pytest.mark.parametrize(
    ("change", "field", "expected"),
    [
        ("remove items[q = 5]", "items", [{"q": 1}]),
        ("remove items[q = 99]", "items", [{"q": 1}, {"q": 5}]),
        ("remove items[1].q", "items", [{"q": 1}, {}]),
        ("remove links[k = 2]", "links", [FIRST]),
        ("remove links = (select from A where k = 1)", "links", [SECOND]),
        ("remove tags = 'a'", "tags", ["b", "a"]),
        ("remove tags = ['a']", "tags", ["b"]),
        ("remove tags['b']", "tags", ["a", "a"]),
        ("remove tags[1]", "tags", ["a", "a"]),
        ("remove labels = 'a'", "labels", {"b"}),
        ("remove map = ['a', 'c']", "map", {"b": 2}),
        ("set tags = tags || 'c'", "tags", ["a", "b", "a", "c"]),
        ("set tags[4] = 'c'", "tags", ["a", "b", "a", None, "c"]),
        ("set copy = links, links[0] = null", "copy", [FIRST, SECOND]),
        ("set lk = (select from A where k = 2)", "lk", SECOND),
        ("set lk = (select from A where k = 3)", "lk", None),
        ("set labels = (select tags from W)", "labels", {"a", "b"}),
        ("set i = (select count(*) from A)", "i", 2),
        ("set ads = [{'zip': '12'}]", "ads", [Document({"@class": "Address", "city": "Rome", "zip": Long(12)})]),
        ("set ads[0] = {}, ads[0].zip = '3'", "ads", [Document({"@class": "Address", "city": "Rome", "zip": Long(3)})]),
        ("set sizes.a = '7'", "sizes", {"a": Long(7)}),
        ("set labels = 'x,y'", "labels", {"x", "y"}),
        ("set map = {'@rid': 'kept'}", "map", {"@rid": "kept"}),
    ],
)
def test_update_stores(memory: SqlDatabase, change: str, field: str, expected: Any) -> None:
    memory.run(f"update W {change}")
    assert memory.run("select from W")[0][field] == expected


@pytest.mark.parametrize(
    "change",
    [
        "set items[q = 5] = 1", "set items[q = 5].q = 1", "set items.q = 1", "set tags[true] = 1", "set tags[-1] = 1",
        "set tags[99999999] = 1", "set labels[0] = 'x'", "set lk.k = 5", "set missing.a = 1", "set tags += 'c'",
        "set s = (select k from A)", "set sizes.a = 'x'", "set ads = [1]", "remove lk.k", "remove items.q",
        "remove tags[true]", "remove tags[0-1]", "remove labels[0]", "remove map[a = 1]", "remove i = 1",
    ],
)  # fmt: skip
def test_update_that_cannot_take_effect_is_refused(memory: SqlDatabase, change: str) -> None:
    before = memory.read_all()
    with pytest.raises((UnfitValue, StatementNotSupported)):
        memory.run(f"update W {change}")
    assert memory.read_all() == before


def insert_with_default(memory: SqlDatabase, type_name: str, default: str) -> Any:
    memory.run(f'create property A.v {type_name} (default "{default}")')
    return memory.run("insert into A set k = 3")[0]["v"]


@pytest.mark.parametrize(
    "text", ["en-US", "N/A", "avatar.png", "Europe/Rome", "in-progress", "not set", "2 + 3", "007", "a (b)", "[x]", ""]
)
def test_text_default_is_stored_as_written(memory: SqlDatabase, text: str) -> None:
    assert insert_with_default(memory, "string", text) == text


@pytest.mark.parametrize(
    ("type_name", "default", "expected"),
    [
        ("string", "'quoted'", "quoted"),
        ("date", "2020-01-01", date(2020, 1, 1)),
        ("integer", "010", 10),
        ("double", "0.1", 0.1),
        ("decimal", "1234567890.123456789", Decimal("1234567890.123456789")),
        ("boolean", "FALSE", False),
        ("link", "#6:1", SECOND),
        ("embeddedlist", "[]", []),
        ("datetime", "date('2.1.2020', 'd.M.yyyy')", datetime(2020, 1, 2, tzinfo=UTC)),
    ],
)
def test_default_gets_the_type_of_its_property(
    memory: SqlDatabase, type_name: str, default: str, expected: Any
) -> None:
    assert insert_with_default(memory, type_name, default) == expected


def test_computed_defaults_work_on_edges(memory: SqlDatabase) -> None:
    for declaration in (
        "at datetime (default 'sysdate()')",
        "day date (default 'date()')",
        "id string (default 'uuid()')",
    ):
        memory.run(f"create property E.{declaration}")
    memory.run("insert into V (k) values (1), (2)")
    first, second, *_ = memory.run("create edge E from (select from V) to (select from V)")
    assert first["at"].date() == first["day"] >= date(2025, 1, 1)
    assert uuid.UUID(first["id"]) != uuid.UUID(second["id"])


@pytest.mark.parametrize("default", ["sequence('ids').next()", "(select 1)", "coalesce(k)", "sysdate('EEE')", "many"])
def test_unknown_default_names_its_property(memory: SqlDatabase, default: str) -> None:
    with pytest.raises(StatementNotSupported, match=r"property A\.v"):
        insert_with_default(memory, "long", default)
    assert memory.run("insert into A set v = 1")[0]["v"] == 1


def test_times_are_in_the_time_zone_of_the_database(memory: SqlDatabase) -> None:
    memory.set_time_zone("Europe/Rome")
    memory.run("update W set day = '1990-05-17', t = '2020-01-02 00:30:00', times = ['2020-01-02'.asDateTime()]")
    memory.run("update A set w = (select from W)")
    [row] = memory.run("select from W where day = '1990-05-17' and t >= '2020-01-02' and t + 1 < '2020-01-02 00:31'")
    assert row["day"] == datetime(1990, 5, 16, 22, tzinfo=UTC)
    assert to_text([row["day"], row["times"]]) == "[1990-05-17 00:00:00, [2020-01-02 00:00:00]]"
    assert len(memory.run("select from A where w[0].day = '1990-05-17'")) == 2
    assert memory.run("select sysdate('Z', 'Asia/Tokyo') as z") == [{"z": "+0900"}]
