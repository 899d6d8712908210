"""Statements that change records, the graph and the schema on the cluster in one process."""

import cProfile
from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal
from typing import Any
from unittest.mock import Mock

import pytest

from quiesce.errors import (
    BatchTooLarge,
    DuplicateKey,
    InvalidEdge,
    InvalidSchemaChange,
    PartlyApplied,
    StaleVersion,
    StatementNotSupported,
    Unavailable,
    UnfitValue,
    UnknownClass,
    UnknownRecord,
)
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.records import RID, Document, LinkBag, LinkSet, Long, update
from quiesce.sql.execution import run_command
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.parsing.parser import parse_script, parse_statement
from quiesce.sql.scripts import run_script
from quiesce.sql.writes import changes
from tests.support.cluster.database import SqlDatabase, run_before_next_write


@pytest.fixture
def memory() -> SqlDatabase:
    found = SqlDatabase()
    for text in (
        "create class Person extends V",
        "create property Person.age integer",
        "create property Person.size long",
        "create property Person.tags embeddedset string",
        "create property Person.at embedded",
        "create property Person.friends linkset Person",
        "create class Knows extends E",
    ):
        found.run(text)
    return found


def create_person(memory: SqlDatabase, name: str, **more: Any) -> RID:
    fields = "".join(f", {key} = {value}" for key, value in more.items())
    rid: RID = memory.run(f"create vertex Person set name = '{name}'{fields}")[0]["@rid"]
    return rid


def read_person(memory: SqlDatabase, name: str) -> dict[str, Any]:
    row: dict[str, Any] = memory.run(f"select from Person where name = '{name}'")[0]
    return row


def test_values_get_the_types_of_the_schema(memory: SqlDatabase) -> None:
    memory.run(
        "insert into Person set name = 'Ada', age = '36', size = 7, tags = ['a', 'b', 'a'], at = {'x': 1},"
        " friends = ['#6:0']"
    )
    found = read_person(memory, "Ada")
    assert (found["age"], type(found["size"]), found["tags"]) == (36, Long, {"a", "b"})
    assert (type(found["at"]), found["friends"], type(found["friends"])) == (Document, {RID(6, 0)}, LinkSet)
    memory.run("insert into Person (name, age) values ('Bob', 1.0), ('Cleo', null)")
    assert (read_person(memory, "Bob")["age"], read_person(memory, "Cleo")["age"]) == (1, None)
    with pytest.raises(UnfitValue):
        memory.run("insert into Person set age = 'old'")
    with pytest.raises(UnfitValue):
        memory.run("insert into Person set age = 3000000000")
    with pytest.raises(UnknownClass):
        memory.run("insert into Nobody set a = 1")


def test_update(memory: SqlDatabase) -> None:
    create_person(memory, "Ada", age=36, list="[1, 2]", map="{'a': {'b': 1}}", tags="['x', 'y']")
    create_person(memory, "Bob", age=7)
    assert memory.run("update Person set age = age + 1, double = age * 2 where age > 10") == 1
    assert memory.run("update Person set list[0] = 9, map.a.b = 5, map['c'] = 6 where name = 'Ada'") == 1
    found = read_person(memory, "Ada")
    # Each assignment sees what those before it did.
    assert (found["age"], found["double"], found["list"], found["map"]) == (37, 74, [9, 2], {"a": {"b": 5}, "c": 6})
    memory.run("update Person set age += 3 remove double, tags = 'x' merge {'extra': [1]} where name = 'Ada'")
    found = read_person(memory, "Ada")
    assert ("double" in found, found["age"], found["tags"], found["extra"]) == (False, 40, {"y"}, [1])
    memory.run("update Person increment age = 2 where name = 'Ada'")
    assert read_person(memory, "Ada")["age"] == 42
    memory.run("update Person content {'name': 'Adele'} where name = 'Ada'")
    assert {key for key in read_person(memory, "Adele") if key[0] != "@"} == {"name"}
    assert memory.run("update Person set seen = true limit 1") == 1
    assert memory.run("update #6:1 set seen = 'yes'") == 1
    with pytest.raises(StatementNotSupported):
        # That would be a change of another record.
        memory.run("update Person set link = #6:0, link.name = 'x'")


def test_edge_is_listed_in_both_vertices(memory: SqlDatabase) -> None:
    ada = create_person(memory, "Ada")
    bob = create_person(memory, "Bob")
    writes = memory.answers["Write"]
    edge = memory.run(f"create edge Knows from {ada} to {bob} set since = 1999")[0]
    assert memory.answers["Write"] == writes + 1
    assert (edge["out"], edge["in"], edge["since"]) == (ada, bob, 1999)
    assert read_person(memory, "Ada")["out_Knows"] == [edge["@rid"]] == read_person(memory, "Bob")["in_Knows"]
    assert memory.run("select out('Knows').name as n, in().name as b from Person order by name") == [
        {"n": ["Bob"], "b": []},
        {"n": [], "b": ["Ada"]},
    ]
    assert memory.run(f"delete edge Knows from {ada} to {bob}") == 1
    assert read_person(memory, "Ada")["out_Knows"] == [] == read_person(memory, "Bob")["in_Knows"]
    assert memory.run("select count(*) from Knows") == [{"count(*)": 0}]


def test_deleting_a_vertex_deletes_its_edges(memory: SqlDatabase) -> None:
    ada = create_person(memory, "Ada")
    bob = create_person(memory, "Bob")
    memory.run("create edge Knows from (select from Person) to (select from Person)")
    assert memory.run("select count(*) from Knows") == [{"count(*)": 4}]
    with pytest.raises(UnfitValue):
        memory.run("delete from Person")
    assert memory.run("delete vertex Person where name = 'Ada'") == 1
    assert memory.run("select count(*) from Knows") == [{"count(*)": 1}]
    left = read_person(memory, "Bob")
    assert left["out_Knows"] == left["in_Knows"] != []
    assert type(left["out_Knows"]) is LinkBag
    assert memory.run(f"delete vertex {bob}") == 1
    assert memory.read_all() == {}
    assert memory.run(f"delete vertex {ada}") == 0


def test_set_of_links_is_used_in_the_order_of_its_ids(memory: SqlDatabase) -> None:
    people = [create_person(memory, f"person {number}") for number in range(12)]
    script = f"let people = :people; create edge Knows from {people[0]} to :people; select from $people"
    result = run_script(memory, parse_script(script, Parameters((), {"people": LinkSet(people)})))
    assert [edge["in"] for edge in result.records] == people
    assert [row.rid for row in result.rows] == people


def test_legacy_edge_sets_are_supported(memory: SqlDatabase) -> None:
    ada = create_person(memory, "Ada")
    bob = create_person(memory, "Bob")
    memory.run(f"create edge Knows from {ada} to {bob}")
    for vertex, name in ((ada, "out_Knows"), (bob, "in_Knows")):
        record = memory.read_all()[vertex]
        document = record.document()
        document[name] = LinkSet(document[name])
        memory.write([update(vertex, document)])
    memory.run(f"create edge Knows from {ada} to {bob}")
    assert memory.run("select out('Knows').name as names from Person where name = 'Ada'") == [{"names": ["Bob", "Bob"]}]
    assert memory.run("delete vertex Person where name = 'Ada'") == 1
    assert memory.run("select count(*) as edges from Knows") == [{"edges": 0}]
    assert read_person(memory, "Bob")["in_Knows"] == set()


@pytest.mark.parametrize("class_name", ["Person", "Goods"])
def test_a_field_named_like_an_edge_field_is_an_ordinary_field(memory: SqlDatabase, class_name: str) -> None:
    """Vertices (Person) and other records (Goods) can have fields such as `in_stock`."""
    memory.run("create class Goods")
    memory.run(f"insert into {class_name} set name = 'x', in_stock = 3, out_date = '2020', in_tags = [], out_size = 1")
    memory.run(f"update {class_name} content {{'name': 'x', 'in_stock': 5, 'in_tags': ['a']}}")
    [row] = memory.run(f"select from {class_name}")
    assert {name: value for name, value in row.items() if name[:1] != "@"} == {
        "name": "x", "in_stock": 5, "in_tags": ["a"],
    }  # fmt: skip
    assert memory.run(f"select both().size() as n, bothE().size() as m from {class_name}") == [{"n": 0, "m": 0}]


def test_a_link_of_a_record_that_is_not_a_vertex_is_not_an_edge(memory: SqlDatabase) -> None:
    ada = create_person(memory, "Ada")
    memory.run("create class Goods")
    [goods] = memory.run(f"insert into Goods set out_owner = {ada}")
    assert memory.run("select out().size() as n from Goods") == [{"n": 0}]
    memory.run(f"update Person set out_thing = {goods['@rid']}")
    assert memory.run(f"delete vertex {ada}") == 1
    [after] = memory.run("select from Goods")
    assert (after["out_owner"], after["@version"]) == (ada, 1)


def test_content_keeps_the_graph_and_defaults(memory: SqlDatabase) -> None:
    ada = create_person(memory, "Ada")
    bob = create_person(memory, "Bob")
    memory.run("create property Person.level integer (default 1)")
    [edge] = memory.run(f"create edge Knows from {ada} to {bob} set since = 1")
    memory.run("update Person set level = 7 where name = 'Ada'")
    assert memory.run("update Person content {'name': 'Ada', 'out_Knows': 5} where name = 'Ada'") == 1
    assert memory.run("update Knows content {'since': 2, 'in': 5}") == 1
    assert (read_person(memory, "Ada")["out_Knows"], read_person(memory, "Ada")["level"]) == ([edge["@rid"]], 7)
    assert memory.run("select since, out, in from Knows") == [{"since": 2, "out": ada, "in": bob}]
    assert memory.run("delete vertex Person where name = 'Ada'") == 1
    assert read_person(memory, "Bob")["in_Knows"] == []


@pytest.mark.parametrize("value", ["5", "0", "['a']", "''"])
def test_an_edge_does_not_overwrite_an_ordinary_field(memory: SqlDatabase, value: str) -> None:
    memory.run("create class stock extends E")
    ada = create_person(memory, "Ada")
    bob = create_person(memory, "Bob", in_stock=value)
    before = read_person(memory, "Bob")
    with pytest.raises(InvalidEdge, match="in_stock"):
        memory.run(f"create edge stock from {ada} to {bob}")
    assert (read_person(memory, "Bob"), read_person(memory, "Ada").get("out_stock")) == (before, None)


def test_an_edge_needs_vertices(memory: SqlDatabase) -> None:
    ada = create_person(memory, "Ada")
    with pytest.raises(UnknownRecord):
        memory.run(f"create edge Knows from {ada} to #6:99")
    with pytest.raises(UnfitValue):
        memory.run(f"create edge Person from {ada} to {ada}")
    edge = memory.run(f"create edge Knows from {ada} to {ada}")[0]["@rid"]
    with pytest.raises(InvalidEdge):
        memory.run(f"create edge Knows from {ada} to {edge}")
    with pytest.raises(UnfitValue):
        memory.run(f"delete vertex {edge}")


def test_condition_is_rechecked_after_a_concurrent_change(memory: SqlDatabase) -> None:
    ada = create_person(memory, "Ada", age=1)
    bob = create_person(memory, "Bob", age=1)

    def others() -> None:
        memory.write([update(ada, {"@class": "Person", "name": "Ada", "age": 5})])
        memory.write([update(bob, {"@class": "Person", "name": "Bob", "age": 100})])

    run_before_next_write(memory, others)
    assert memory.run("update Person set age = age + 1 where age < 50") == 1
    # Ada still matches, so her new age is incremented. Bob no longer matches.
    assert (read_person(memory, "Ada")["age"], read_person(memory, "Bob")["age"]) == (6, 100)


def test_truncate_keeps_a_record_that_is_added_to_a_subclass_after_its_check(
    memory: SqlDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory.run("create class Note", "create class Memo extends Note", "insert into Note set number = 1")
    open_view = memory.open_view

    @contextmanager
    def open_view_then_insert() -> Iterator[object]:
        monkeypatch.undo()
        with open_view() as view:
            yield view
        memory.run("insert into Memo set number = 2")

    monkeypatch.setattr(memory, "open_view", open_view_then_insert)
    assert memory.run("truncate class Note") == 1
    assert memory.query("select number from Note") == [{"number": 2}]


def test_create_edge_retries_if_its_vertices_have_changed(memory: SqlDatabase) -> None:
    ada = create_person(memory, "Ada")
    bob = create_person(memory, "Bob")
    run_before_next_write(memory, lambda: memory.run(f"create edge Knows from {bob} to {ada}"))
    memory.run(f"create edge Knows from {ada} to {bob}")
    assert memory.run("select count(*) from Knows") == [{"count(*)": 2}]
    assert len(read_person(memory, "Ada")["in_Knows"]) == len(read_person(memory, "Ada")["out_Knows"]) == 1


def test_unrelated_edges_do_not_conflict(memory: SqlDatabase) -> None:
    ada, bob, cy, dan = (create_person(memory, name) for name in ("Ada", "Bob", "Cy", "Dan"))
    memory.cluster.log.before_apply = proposed = Mock()
    run_before_next_write(memory, lambda: memory.run(f"create edge Knows from {cy} to {dan}"))
    [edge] = memory.run(f"create edge Knows from {ada} to {bob}")
    assert proposed.call_count == 2
    assert read_person(memory, "Ada")["out_Knows"] == read_person(memory, "Bob")["in_Knows"] == [edge["@rid"]]
    assert memory.read_all()[edge["@rid"]]["out"] == ada


@pytest.mark.parametrize(
    "statement",
    [
        "delete vertex Person where state = 'old'",
        "delete vertex Person where state is not null and @version = 3",
        "delete vertex (select from Person where state = 'old')",
        "delete edge Knows where state = 'old'",
        "delete edge Knows from (select from Person) where state = 'old'",
        "delete from Person where state = 'old' unsafe",
        "update (select from Person where state = 'old') set state = 'lost'",
    ],
)
def test_a_record_that_no_longer_matches_is_left_alone(memory: SqlDatabase, statement: str) -> None:
    ada = create_person(memory, "Ada")
    bob = create_person(memory, "Bob")
    [edge] = memory.run(f"create edge Knows from {ada} to {bob} set state = 'old'")
    memory.run(f"update {ada} set state = 'old'")
    run_before_next_write(memory, lambda: memory.run(f"update [{ada}, {edge['@rid']}] set state = 'keep'"))
    assert memory.run(statement) == 0
    assert [record.get("state") for record in memory.read_all().values()] == ["keep", None, "keep"]


def test_own_batches_do_not_change_what_delete_vertex_matches(
    memory: SqlDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory.run("insert into Person (age) values (1), (2), (3)")
    memory.run("create edge Knows from (select from Person) to (select from Person)")
    monkeypatch.setattr(changes, "BATCH_RECORDS", 1)
    assert memory.run("delete vertex Person where out().size() = 3") == 3
    assert memory.read_all() == {}


def test_a_vertex_with_too_many_edges_for_one_write_is_deleted(
    memory: SqlDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "MAX_DETACHED_EDGES", 2)
    hub = create_person(memory, "Hub")
    memory.run("insert into Person (age) values (1), (2), (3), (4)")
    memory.run(f"create edge Knows from {hub} to (select from Person)")
    result = run_command(memory, parse_statement(f"delete vertex {hub} where @version = 2"))
    assert (result.count, result.batches) == (1, 3)
    assert [record["in_Knows"] for record in memory.read_all().values()] == [[]] * 4


def test_statements_halve_writes_that_the_cluster_refuses(memory: SqlDatabase) -> None:
    hub = create_person(memory, "Hub")
    memory.run(f"insert into Person (age) values {', '.join(['(1)'] * 11)}")
    memory.run(f"create edge Knows from {hub} to (select from Person where age = 1)")
    limit = 3

    def check_budget(command: Command) -> None:
        if (size := len(command.write.operations)) > limit:
            raise BatchTooLarge(size=size, unit="units of work", limit=limit)

    memory.cluster.log.before_apply = check_budget
    assert memory.run("update Person set age = age + 1 where age > 0") == 11
    assert memory.run(f"delete vertex {hub}") == 1
    assert [(record["age"], record["in_Knows"]) for record in memory.read_all().values()] == [(2, [])] * 11
    limit = 0
    for statement in ("update Person set age = 3", "delete vertex Person"):
        with pytest.raises(BatchTooLarge):
            memory.run(statement)


def test_delete_vertex_is_linear_in_its_edges(memory: SqlDatabase) -> None:
    def count_calls(edges: int) -> int:
        hub = create_person(memory, "Hub")
        memory.run(f"insert into Person (age) values {', '.join([f'({edges})'] * edges)}")
        memory.run(f"create edge Knows from {hub} to (select from Person where age = {edges})")
        with cProfile.Profile() as profile:
            assert memory.run(f"delete vertex {hub}") == 1
        return sum(entry.callcount for entry in profile.getstats())

    assert count_calls(200) < 5 * count_calls(50)


def test_limit_of_delete_edge_counts_only_edges_between_the_vertices(memory: SqlDatabase) -> None:
    ada, bob, cy = (create_person(memory, name) for name in ("Ada", "Bob", "Cy"))
    memory.run(f"create edge Knows from {ada} to [{bob}, {cy}, {cy}]")
    assert memory.run(f"delete edge Knows from {ada} to {cy} limit 1") == 1
    assert memory.run(f"select out() as ends from {ada}") == [{"ends": [bob, cy]}]


def test_only_from_and_to_give_the_ends_of_a_new_edge(memory: SqlDatabase) -> None:
    ada = create_person(memory, "Ada")
    bob = create_person(memory, "Bob")
    [edge] = memory.run(f"create edge Knows from {ada} to {bob} content {{'out': '{bob}', 'in': 5, 'since': 1}}")
    assert (edge["out"], edge["in"], edge["since"]) == (ada, bob, 1)
    with pytest.raises(UnfitValue, match="FROM and TO"):
        memory.run(f"create edge Knows from {ada} to {bob} set out = {bob}")


def test_a_record_that_a_target_repeats_is_changed_once(memory: SqlDatabase) -> None:
    ada = create_person(memory, "Ada", age=1)
    assert memory.run(f"update [{ada}, {ada}] set age = age + 1") == 1
    assert read_person(memory, "Ada")["age"] == 2


def test_conflict_retries_are_limited(memory: SqlDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "MAX_CONFLICT_RETRIES", 2)
    ada = create_person(memory, "Ada")
    quiet: list[int] = []

    def other() -> None:
        if not quiet:
            quiet.append(1)
            memory.run("update Person set seen = ifnull(seen, 0) + 1")
            quiet.clear()

    memory.before_sql_write = other
    with pytest.raises(StaleVersion):
        memory.run(f"update {ada} set age = 1")


def test_failure_between_batches_reports_partly_applied(memory: SqlDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "BATCH_RECORDS", 2)
    memory.run(f"insert into Person (age) values {', '.join(f'({n})' for n in range(5))}")
    memory.answers["Write"] = 0
    result = run_command(memory, parse_statement("update Person set age = age + 1"))
    assert (result.count, result.batches, memory.answers["Write"]) == (5, 3, 3)
    left = [2]

    def fail() -> None:
        left[0] -= 1
        if left[0] < 0:
            raise Unavailable(addresses="x", seconds=1, detail="gone")

    memory.before_sql_write = fail
    with pytest.raises(PartlyApplied) as caught:
        memory.run("update Person set age = 0")
    assert caught.value.fields["applied"] == "4"
    left[0] = 1

    def interrupt() -> None:
        left[0] -= 1
        if left[0] < 0:
            raise KeyboardInterrupt

    memory.before_sql_write = interrupt
    with pytest.raises(KeyboardInterrupt, match=r"records changed: 2\), and one more batch may"):
        memory.run("update Person set age = 0")
    memory.before_sql_write = fail
    # If no batch was applied yet, the original error is raised.
    with pytest.raises(Unavailable):
        memory.run("update Person set age = 0")


def test_a_record_of_the_wrong_kind_after_deletions_is_reported_as_partly_applied(
    memory: SqlDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "BATCH_RECORDS", 1)
    vertex = create_person(memory, "Ada")
    memory.run("create class Note")
    [note] = memory.run("insert into Note set text = 'no vertex'")
    with pytest.raises(PartlyApplied):
        memory.run(f"delete vertex [{vertex}, {note['@rid']}]")


def test_creating_too_many_edges_is_refused(memory: SqlDatabase) -> None:
    memory.run(f"insert into Person (age) values {', '.join(['(1)'] * 30)}")
    with pytest.raises(BatchTooLarge):
        memory.run("create edge Knows from (select from Person) to (select from Person)")


def test_schema(memory: SqlDatabase) -> None:
    memory.run("create index Person.age UNIQUE")
    memory.run("insert into Person set age = 1")
    with pytest.raises(DuplicateKey):
        memory.run("insert into Person set age = 1")
    memory.run("alter property Person.age mandatory true")
    memory.run("alter property Person.age max '10'")
    memory.run("alter class Person custom colour = 'red'")
    memory.run("create class Named abstract")
    memory.run("alter class Person superclass +Named")
    definition = memory.schema.get_class("person")
    declared = memory.schema.find_property("Person", "age")
    assert declared is not None
    assert (declared.mandatory, declared.max, list(definition.super_classes)) == (True, "10", ["V", "Named"])
    assert dict(definition.custom_fields) == {"colour": "red"}
    for text in (
        "alter property Person.age type string",
        "drop property Person.age",
        "alter class V superclass +Person",
    ):
        with pytest.raises(InvalidSchemaChange):
            memory.run(text)
    memory.run("drop property Person.age force")
    assert memory.schema.indexes.get("Person.age") is None
    memory.run("create cluster extra")
    memory.run("alter cluster extra name more")
    memory.run("alter class Person addcluster more")
    assert len(memory.schema.get_class("Person").cluster_ids) == 2
    memory.run("alter class Person removecluster more")
    memory.run("drop cluster more")
    with pytest.raises(StatementNotSupported):
        memory.run("alter class Person name Human")
    with pytest.raises(UnfitValue):
        memory.run("drop class Person")
    assert memory.run("truncate class Person unsafe") == 1
    memory.run("drop class Person")
    memory.run("drop class Person if exists")
    memory.run("create class V if not exists")


def test_attributes_that_are_keywords_elsewhere_can_be_altered(memory):
    memory.run("create class Tag abstract")
    memory.run("alter class Tag abstract false")
    memory.run("create property Tag.name string")
    memory.run("insert into Tag set name = 'Red'")
    memory.run("ALTER PROPERTY Tag.name COLLATE ci")
    assert len(memory.run("select from Tag where name = 'RED'")) == 1
    memory.run("alter property Tag.name collate default")
    assert not memory.run("select from Tag where name = 'RED'")


@pytest.mark.parametrize("digits", ["12345678901234567890.123456", "-99999999999999.99", "0.10000000000000000001"])
def test_decimal_keeps_digits_that_a_double_cannot_hold(memory: SqlDatabase, digits: str) -> None:
    memory.run("create property Person.exact decimal")
    memory.run(f"insert into Person set exact = {digits}, plain = {digits}")
    [row] = memory.run(f"select exact, plain from Person where exact = {digits}")
    assert row == {"exact": Decimal(digits), "plain": float(digits)}


def test_literals_of_different_types_make_different_aggregates_and_subqueries(memory: SqlDatabase) -> None:
    memory.run("insert into Person (name, age) values ('1', 1), ('2', 2)")
    assert memory.run("select avg(age * 1) as a, avg(age * 1.0) as b from Person") == [{"a": 1, "b": 1.5}]
    counts = [f"(select from Person where name = {literal}).size()" for literal in ("1", "true")]
    assert memory.run(f"select {counts[0]} as a, {counts[1]} as b") == [{"a": 1, "b": 0}]


@pytest.mark.parametrize(
    "text",
    [
        "update Person set labels = labels + 'c'",
        "delete vertex Person where not name",
        "traverse out() from (select @rid from Person)",
    ],
)
def test_form_that_would_lose_data_or_rows_is_refused(memory: SqlDatabase, text: str) -> None:
    memory.run("insert into Person set name = 'Ada', labels = ['a', 'b']")
    with pytest.raises((UnfitValue, StatementNotSupported)):
        memory.run(text)
