"""Indexes over existing records that are built in steps, while clients write."""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.errors import IndexNotBuilt
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.v1 import databases_pb2 as db
from quiesce_node.offline.check_content import ContentCheck
from quiesce_node.offline.check_files import Finding, Findings
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS
from tests.support.nodes.entries import (
    Replica,
    alter,
    alter_in_steps,
    body,
    command,
    create,
    delete,
    new_class,
    new_database,
    new_index,
    sort_index,
    update,
    write,
)
from tests.support.sampling import examples

PERSON = 6


@pytest.fixture
def people(tmp_path: Path) -> Replica:
    """A database with five records in the class Person (cluster 6)."""
    replica = Replica(tmp_path)
    replica.apply_ok(
        new_database(), alter(new_class("Person")), write(*(create("Person", name=name) for name in "abcde"))
    )
    return replica


def definition(replica: Replica, name: str = "Person.name") -> db.IndexDefinition:
    with replica.state.store.open_view() as view:
        return next(index for index in view.get_database("people").indexes if index.name == name)


def entries(replica: Replica, index: int = 1) -> int:
    return len(list(replica.state.store.engine.scan(INDEXES, *keys.get_index_range(1, index))))


def holders(replica: Replica, name: str = "Person.name") -> list[int]:
    """Return the positions of the records in an index, in the order of their keys."""
    return [position for _, _, position in replica.read_index(name)]


def problems(replica: Replica) -> list[Finding]:
    """Return what `quiesce nodes check` finds in the store."""
    findings = Findings()
    store = replica.state.store
    check = ContentCheck(store.engine, store.state, "store", findings, lambda _: None)
    for family in (META, PAGES, RECORDS, INDEXES):
        check.check_family(family)
    return findings.listed


def begin_build(replica: Replica, kind: str = "UNIQUE", *, applied_steps: int = 2) -> list[Command]:
    """Create an index of the names, and add its first entries. Return the remaining steps."""
    replica.apply_ok(alter_in_steps(new_index("Person", "name", kind=kind)))
    steps = sort_index(replica.state.store)
    replica.apply_ok(*steps[:applied_steps])
    return steps[applied_steps:]


def test_an_index_is_used_only_after_its_last_step(people: Replica) -> None:
    steps = begin_build(people, applied_steps=0)
    for count, step in enumerate(steps):
        assert (definition(people).maintained, definition(people).build.entries) == (False, count)
        with pytest.raises(IndexNotBuilt, match="still being built"):
            people.read_index("Person.name")
        people.apply_ok(step)
        people.reopen()
    assert holders(people) == [0, 1, 2, 3, 4]
    assert definition(people).maintained
    assert not definition(people).HasField("build")
    assert entries(people) == 5
    # Steps that were proposed twice.
    people.apply_ok(write(delete(PERSON, 0)), *steps)
    assert entries(people) == 4


def test_records_of_other_classes_and_databases_are_not_in_the_index(people: Replica) -> None:
    people.apply_ok(new_database("other"), alter(new_class("A"), new_class("B"), new_class("C"), database="other"))
    people.apply_ok(write(*(create(name, name=name) for name in "ABC"), database="other"))
    people.apply_ok(alter_in_steps(new_index("B", "name"), database="other"))
    people.build_index()
    assert [position for _, *position in people.read_index("B.name", "other")] == [[7, 0]]


@pytest.mark.parametrize("other_keys", [0, 20])
def test_key_may_move_to_another_record_during_a_build(people: Replica, other_keys: int) -> None:
    """With many other keys and tombstones in its range, a step uses lookups instead of a scan."""
    people.apply_ok(alter_in_steps(new_index("Person", "name")))
    steps = sort_index(people.state.store, 1_000)
    people.apply_ok(write(delete(PERSON, 3), delete(PERSON, 4), create("Person", name="e")))
    for number in range(other_keys):
        people.apply_ok(write(create("Person", name=f"a{number}")))
        people.apply_ok(write(update(PERSON, 6 + number, body("Person", name=f"b{number}"))))
    people.apply_ok(*steps)
    assert [position for position in holders(people) if position < 6] == [0, 1, 2, 5]
    assert entries(people) == 4 + other_keys


def test_writes_during_a_build(people: Replica) -> None:
    steps = begin_build(people)
    changes = [
        create("Person", name="f"),
        update(PERSON, 0, body("Person", name="z")),
        update(PERSON, 3, body("Person", name="y")),
        delete(PERSON, 1),
        delete(PERSON, 4),
    ]
    people.apply_ok(write(*changes), *steps)
    assert holders(people) == [2, 5, 3, 0]


def test_key_of_already_indexed_record_is_a_duplicate(people: Replica) -> None:
    begin_build(people)
    assert people.apply_refused(write(create("Person", name="a")))[0] == "DUPLICATE_KEY"


def test_a_duplicate_key_ends_the_build_and_is_named(people: Replica) -> None:
    steps = begin_build(people, applied_steps=0)
    # The record `a` is not in the index yet.
    people.apply_ok(write(create("Person", name="a")), *steps)
    found = definition(people)
    assert (found.maintained, found.build.failure) == (False, "DUPLICATE_KEY")
    assert {found.build.fields["rid"], found.build.fields["other"]} == {"#6:5", "#6:0"}
    assert found.build.fields["key"] == '"a"'
    assert entries(people) == 0
    with pytest.raises(IndexNotBuilt, match=r'build failed\. Duplicate key "a" in unique index'):
        people.read_index("Person.name")
    # It affects no write, and can be created again.
    people.apply_ok(write(create("Person", name="a")), *steps)
    assert entries(people) == 0
    people.apply_ok(
        write(delete(PERSON, 5), delete(PERSON, 6)),
        alter_in_steps(new_index("Person", "name")),
    )
    people.build_index()
    assert holders(people) == [0, 1, 2, 3, 4]


def test_duplicate_keys_within_the_checkpoint(people: Replica) -> None:
    people.apply_ok(write(create("Person", name="e")))
    people.apply_ok(*begin_build(people))
    assert definition(people).build.fields == {"index": "Person.name", "key": '"e"', "rid": "#6:4", "other": "#6:5"}
    assert entries(people) == 0


@pytest.mark.parametrize("kind", ["UNIQUE", "NOTUNIQUE"])
def test_a_class_that_leaves_during_a_build(people: Replica, kind: str) -> None:
    people.apply_ok(alter(new_class("Robot", super_classes=["Person"])), write(create("Robot", name="r")))
    steps = begin_build(people, kind)
    people.apply_ok(alter(db.SchemaChange(drop_class="Robot")), *steps)
    assert entries(people) == 5


@pytest.mark.parametrize(
    ("names", "duplicate"),
    [("azz", {"key": '"a"', "rid": "#6:0", "other": "#7:0"}), ("zza", {"key": '"z"', "rid": "#7:0", "other": "#7:1"})],
)
def test_the_first_error_refuses_a_schema_change(people: Replica, names: str, duplicate: dict[str, str]) -> None:
    """The other record can be in the store or in the same batch. Nodes of an older version look record by record."""
    people.apply_ok(alter(new_class("Robot"), new_index("Person", "name")))
    people.apply_ok(write(*(create("Robot", name=name) for name in [*names, []])))
    joined = db.ClassDefinition(name="Robot", cluster_ids=[7], super_classes=["Person"])
    join = alter(db.SchemaChange(alter_class=db.AlterClass(definition=joined)))
    expected = ("DUPLICATE_KEY", {**duplicate, "index": "Person.name"})
    assert people.apply_refused(join) == expected
    people.apply_ok(alter(db.SchemaChange(drop_index="Person.name")), join)
    assert people.apply_refused(alter(new_index("Person", "name"))) == expected


def test_unindexable_value_fails_the_build(people: Replica) -> None:
    fields: Any = [db.IndexField(name="name", key_type="INTEGER")]
    people.apply_ok(alter_in_steps(new_index("Person", "name", fields=fields)))
    people.build_index()
    assert definition(people).build.failure == "INVALID_DOCUMENT"


def test_a_dictionary_gives_a_key_to_the_newest_write_then_to_the_last_record(people: Replica) -> None:
    people.apply_ok(write(*(create("Person", name=name) for name in "abx")))
    steps = begin_build(people, "DICTIONARY", applied_steps=1)
    people.apply_ok(write(update(PERSON, 0, body("Person", name="b"))), *steps)
    # The records 1 and 6 have the key `b` too, and 0 was written last.
    assert holders(people) == [5, 0, 2, 3, 4, 7]


@pytest.mark.parametrize("change", [db.SchemaChange(drop_index="Person.name"), db.SchemaChange(drop_class="Person")])
def test_an_index_that_is_dropped_during_its_build(people: Replica, change: db.SchemaChange) -> None:
    people.apply_ok(alter(change), *begin_build(people))
    assert entries(people) == 0


def test_a_database_that_is_dropped_during_a_build(people: Replica) -> None:
    steps = begin_build(people)
    people.apply_ok(command(drop_database=db.DropDatabaseRequest(name="people")), *steps)
    assert entries(people) == 0


def test_a_class_that_joins_during_a_build(people: Replica) -> None:
    people.apply_ok(alter(new_class("Robot")), write(create("Robot", name="r"), create("Robot", name="s")))
    steps = begin_build(people)
    joined = db.ClassDefinition(name="Robot", cluster_ids=[7], super_classes=["Person"])
    people.apply_ok(alter(db.SchemaChange(alter_class=db.AlterClass(definition=joined))), *steps)
    assert [(cluster, position) for _, cluster, position in people.read_index("Person.name")] == [
        *((PERSON, position) for position in range(5)), (7, 0), (7, 1),
    ]  # fmt: skip


def test_the_type_of_a_field_cannot_change_during_a_build(people: Replica) -> None:
    name = db.PropertyDefinition(name="name", type="STRING")
    declared = db.SchemaChange(create_property=db.CreateProperty(class_name="Person", property=name))
    people.apply_ok(alter_in_steps(declared, new_index("Person", "name")))
    name.type = "INTEGER"
    changed = db.SchemaChange(alter_property=db.AlterProperty(class_name="Person", property=name))
    assert people.apply_refused(alter(changed))[0] == "INVALID_SCHEMA_CHANGE"


NAMES = st.lists(st.sampled_from("abcdefgh"), max_size=2)
POSITIONS = st.integers(0, 11)
WORK = st.one_of(
    NAMES.map(lambda names: write(create("Person", name=names))),
    st.tuples(POSITIONS, NAMES).map(lambda one: write(update(PERSON, one[0], body("Person", name=one[1])))),
    POSITIONS.map(lambda position: write(delete(PERSON, position))),
    st.sampled_from(("step", "step", "new leader", "restart")),
)


@pytest.mark.extended
@settings(max_examples=examples(100))
@given(
    st.sampled_from(("UNIQUE", "NOTUNIQUE", "DICTIONARY")),
    st.lists(NAMES, max_size=9),
    st.lists(WORK, max_size=12),
    st.sampled_from((1, 50, 1_000)),
)
def test_stepwise_build_matches_single_entry_build(
    kind: str, before: list[list[str]], work: list[Any], step_bytes: int
) -> None:
    fields: Any = [db.IndexField(name="name", key_type="STRING", by=db.IndexField.BY_ITEM)]
    index = new_index("Person", "name", kind=kind, fields=fields)
    with TemporaryDirectory() as directory:
        replica = Replica(Path(directory))
        replica.apply_ok(new_database(), alter(new_class("Person")))
        for names in before:
            replica(write(create("Person", name=names)))
        replica.apply_ok(alter_in_steps(index))
        first_steps = steps = sort_index(replica.state.store, step_bytes)
        for action in work:
            match action:
                case "restart":
                    replica.reopen()
                case "new leader":
                    steps = sort_index(replica.state.store, step_bytes)
                case "step":
                    replica.apply_ok(*steps[:1])
                    steps = steps[1:]
                case _:
                    replica(action)
            assert problems(replica) == []
        # Late steps of an earlier leader do no harm.
        replica.apply_ok(*first_steps[:1], *steps)
        assert problems(replica) == []
        if definition(replica).build.failure:
            assert entries(replica) == 0
        elif kind != "DICTIONARY":
            index.create_index.name = "twin"
            replica.apply_ok(alter(index))
            assert replica.read_index("twin") == replica.read_index("Person.name")
        replica.state.close()
