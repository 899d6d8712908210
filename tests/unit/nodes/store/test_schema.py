"""Schema changes: atomicity, error messages, and their effect on existing records and indexes."""

from pathlib import Path
from typing import Any

import pytest

from quiesce.internal.v1 import peer_pb2 as peer
from quiesce.v1 import databases_pb2 as db
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS, SCHEMA
from quiesce_node.store.keys import FORMER_DATABASES
from tests.support.nodes.entries import (
    BLOB,
    Replica,
    alter,
    command,
    create,
    create_in,
    dump_store,
    new_class,
    new_database,
    new_index,
    scan_cluster,
    write,
)

Change = db.SchemaChange
FIELD = db.IndexField(name="k")


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    replica = Replica(tmp_path)
    replica.apply_ok(new_database())
    return replica


def detail(replica: Replica, *changes: db.SchemaChange) -> str:
    reason, fields = replica.apply_refused(alter(*changes))
    assert reason == "INVALID_SCHEMA_CHANGE"
    return fields["detail"]


def database(replica: Replica, name: str = "people") -> db.Database:
    with replica.state.store.open_view() as view:
        return view.get_database(name)


def test_new_database(replica: Replica) -> None:
    found = database(replica)
    assert [(c.id, c.name) for c in found.clusters] == list(
        enumerate(("internal", "index", "manindex", "default", "v", "e"))
    )
    assert [(c.name, list(c.cluster_ids), c.default_cluster_id) for c in found.classes] == [
        ("E", [5], 5),
        ("V", [4], 4),
    ]
    assert (found.id, found.state, found.changed_at) == (1, db.DATABASE_STATE_ONLINE, 1)
    assert not database_of_import(replica).clusters


def database_of_import(replica: Replica) -> db.Database:
    return replica.apply_ok(new_database("importing", importing=True))[0].database


def test_database_names_and_ids(replica: Replica) -> None:
    assert replica.apply_refused(new_database())[0] == "DATABASE_EXISTS"
    assert replica.apply_refused(new_database("a b"))[0] == "INVALID_DATABASE_NAME"
    assert replica.apply_refused(new_database(""))[0] == "INVALID_DATABASE_NAME"
    replica.apply_ok(command(drop_database=db.DropDatabaseRequest(name="people")))
    assert replica.apply_ok(new_database())[0].database.id == 2
    assert replica.apply_refused(command(drop_database=db.DropDatabaseRequest(name="none")))[0] == "UNKNOWN_DATABASE"
    publish = command(publish_database=db.PublishDatabaseRequest(name="people"))
    assert replica.apply_refused(publish)[0] == "DATABASE_NOT_IMPORTING"


@pytest.mark.long
@pytest.mark.timeout(90)
def test_large_schema_request_takes_linear_time(replica: Replica) -> None:
    # The request blocks every replica while it is applied. Searching or sorting for each change would take minutes.
    properties = [db.CreateProperty(class_name="C0", property={"name": f"p{n}", "type": "LONG"}) for n in range(9_000)]
    replica.apply_ok(
        alter(*(new_class(f"C{n}") for n in range(9_000)), *(Change(create_property=one) for one in properties))
    )
    found = database(replica)
    # The new classes, plus V and E.
    assert len(found.classes) == 9_002
    assert [one.id for one in found.clusters] == sorted(one.id for one in found.clusters)
    assert [one.name for one in found.classes] == sorted(one.name for one in found.classes)


def test_a_class_gets_a_cluster_of_its_own(replica: Replica) -> None:
    replica.apply_ok(
        alter(new_class("Person"), Change(create_cluster=db.RecordCluster(name="robot")), new_class("Robot"))
    )
    found = database(replica)
    assert [(c.id, c.name) for c in found.clusters][6:] == [(6, "person"), (7, "robot"), (8, "robot_1")]
    assert {c.name: list(c.cluster_ids) for c in found.classes} == {"E": [5], "V": [4], "Person": [6], "Robot": [8]}
    assert found.changed_at == 2


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ([new_class("v")], "class `v` already exists"),
        ([new_class("")], "not a valid class name"),
        ([new_class("A", super_classes=["Nothing"])], "extends `Nothing`, which does not exist"),
        ([new_class("A", super_classes=["B"]), new_class("B", super_classes=["a"])], "its own superclass"),
        ([new_class("A", super_classes=["A"])], "its own superclass"),
        ([new_class("A", cluster_ids=[99])], "cluster 99, which does not exist"),
        ([new_class("A", cluster_ids=[4])], "belongs to class `V`"),
        ([new_class("A", cluster_ids=[3, 3])], "twice"),
        ([new_class("A", cluster_ids=[3], default_cluster_id=2)], "default cluster 2"),
        ([new_class("A", cluster_ids=[3], abstract=True)], "abstract"),
        ([Change(create_cluster=db.RecordCluster(id=3, name="x"))], "already a record cluster with id 3"),
        ([Change(create_cluster=db.RecordCluster(id=40_000, name="x"))], "limit of 32767"),
        ([Change(create_cluster=db.RecordCluster(name="DEFAULT"))], "cluster `DEFAULT` already"),
        ([Change(drop_cluster="v")], "drop the class"),
        ([Change(drop_cluster="none")], "no record cluster `none`"),
        ([new_class("A", super_classes=["V"]), Change(drop_class="V")], "subclasses: A"),
        ([new_class("A", properties=[db.PropertyDefinition(name="p", type="TEXT")])], "unknown type `TEXT`"),
        ([new_class("A", properties=[db.PropertyDefinition(name="@p", type="LONG")])], "reserved for OrientDB"),
        ([new_class("A", properties=[db.PropertyDefinition(name="p", type="LONG", min="x")])], "min `x`"),
        (
            [new_class("A", properties=[db.PropertyDefinition(name="p", type="STRING", regexp="(?=a)a")])],
            "look-ahead is not supported",
        ),
        ([new_index("V", "a"), new_index("V", "a")], "index `V.a` already"),
        ([new_index("V", "a", kind="FULLTEXT")], "`FULLTEXT` is not supported"),
        ([Change(drop_index="none")], "no index"),
        ([Change()], "empty"),
        ([Change(drop_property=db.DropProperty(class_name="V", name="x"))], "no property `x`"),
    ],
)
def test_invalid_schema_changes_are_refused_atomically(
    replica: Replica, changes: list[db.SchemaChange], reason: str
) -> None:
    # The first change is possible and must be undone with the others.
    assert reason in detail(replica, new_class("First"), *changes)


def test_an_unknown_class_is_named(replica: Replica) -> None:
    assert replica.apply_refused(alter(new_index("Nobody", "x"))) == (
        "UNKNOWN_CLASS",
        {"class_name": "Nobody", "database": "people"},
    )


def test_super_classes_may_come_later_and_in_any_case(replica: Replica) -> None:
    replica.apply_ok(alter(new_class("A", super_classes=["zed", "v"]), new_class("Zed", super_classes=["V"])))
    with replica.state.store.open_view() as view:
        schema = view.get_schema("people")
        assert schema.get_class("a").super_classes == ["Zed", "V"]
        assert [c.name for c in schema.list_class_and_superclasses("A")] == ["A", "Zed", "V"]
        assert view.list_class_clusters("people", "V") == [4, 6, 7]


def test_indexed_property_cannot_be_dropped(replica: Replica) -> None:
    prop = db.PropertyDefinition(name="tags", type="EMBEDDEDLIST", linked_type="STRING", collate="ci")
    replica.apply_ok(alter(new_class("A", properties=[prop])))
    replica.apply_ok(
        alter(
            Change(
                create_index=db.IndexDefinition(name="i", type="NOTUNIQUE", class_name="a", fields=[{"name": "tags"}])
            )
        )
    )
    [field] = database(replica).indexes[0].fields
    assert (field.by, field.key_type, field.collate) == (db.IndexField.BY_ITEM, "STRING", "ci")
    dropped = Change(drop_property=db.DropProperty(class_name="A", name="tags"))
    assert "used by the indexes i" in detail(replica, dropped)
    replica.apply_ok(alter(Change(drop_index="i"), dropped))


def test_new_index_is_filled(replica: Replica) -> None:
    replica.apply_ok(alter(new_class("A"), new_class("B", super_classes=["A"])))
    replica.write(create("A", n="x"), create("B", n="y"), create("A"))
    stamps = dump_store(replica.state.store)[PAGES]
    replica.apply_ok(alter(new_index("A", "n", kind="NOTUNIQUE", nulls_ignored=True)))
    assert [entry[1:] for entry in replica.read_index("A.n")] == [(6, 0), (7, 0)]
    assert dump_store(replica.state.store)[PAGES] == stamps


def test_new_unique_index_over_equal_keys_is_refused(replica: Replica) -> None:
    replica.apply_ok(alter(new_class("A")))
    replica.write(create("A", n="x", m="1"), create("A", n="x", m="2"))
    reason, fields = replica.apply_refused(alter(new_index("A", "m"), new_index("A", "n")))
    assert (reason, fields["rid"], fields["index"]) == ("DUPLICATE_KEY", "#6:0", "A.n")
    reason, fields = replica.apply_refused(
        alter(new_index("A", "m", fields=[db.IndexField(name="m", key_type="LONG")]))
    )
    assert (reason, fields["where"]) == ("INVALID_DOCUMENT", "#6:0")
    replica.apply_ok(alter(new_index("A", "m")))


def test_dropped_class_leaves_the_indexes_of_its_superclass(replica: Replica) -> None:
    replica.apply_ok(
        alter(new_class("A"), new_class("B", super_classes=["A"]), new_index("A", "n"), new_index("B", "b"))
    )
    replica.write(create("A", n="x"), create("B", n="y", b="z"))
    replica.apply_ok(alter(Change(drop_class="B")))
    assert [entry[1:] for entry in replica.read_index("A.n")] == [(6, 0)]
    found = dump_store(replica.state.store)
    assert (len(found[RECORDS]), len(found[INDEXES]), len(found[PAGES])) == (1, 1, 1)
    assert replica.write(create("A", n="y")).HasField("write")


def test_existing_records_of_a_new_class_come_into_inherited_indexes(replica: Replica) -> None:
    replica.apply_ok(alter(Change(create_cluster=db.RecordCluster(name="old")), new_class("A"), new_index("A", "n")))
    replica.write(create_in(6, b'{"n":"x"}'))
    replica.apply_ok(alter(new_class("B", super_classes=["A"], cluster_ids=[6])))
    assert [entry[1:] for entry in replica.read_index("A.n")] == [(6, 0)]


def test_reused_cluster_id_does_not_reuse_positions(replica: Replica) -> None:
    replica.apply_ok(alter(Change(create_cluster=db.RecordCluster(id=20, name="x"))))
    replica.write(create_in(20, b"{}"), create_in(20, b"{}"))
    replica.apply_ok(alter(Change(drop_cluster="x")))
    assert replica.apply_refused(write(create_in(20, b"{}")))[0] == "UNKNOWN_RECORD_CLUSTER"
    assert dump_store(replica.state.store)[RECORDS] == dump_store(replica.state.store)[PAGES] == []
    replica.apply_ok(alter(Change(create_cluster=db.RecordCluster(name="y"))))
    replica.apply_ok(alter(Change(create_cluster=db.RecordCluster(id=20, name="x"))))
    assert [c.id for c in database(replica).clusters][-2:] == [20, 21]
    assert replica.write(create_in(20, b"{}")).write.written[0].position == 2
    # In one step as well.
    replica.apply_ok(alter(Change(drop_cluster="x"), Change(create_cluster=db.RecordCluster(id=20, name="x"))))
    assert replica.read_bodies(20) == []
    assert replica.write(create_in(20, b"{}")).write.written[0].position == 3


def test_dropped_database_leaves_nothing(replica: Replica) -> None:
    replica.apply_ok(new_database("kept"))
    replica.write(create_in(3, b"{}"), database="kept")
    before = dump_store(replica.state.store)
    replica.apply_ok(new_database("gone"))
    replica.apply_ok(alter(new_class("A"), new_index("A", "n"), database="gone"))
    # The drop shares its entry with writes before it and after it.
    replica.apply_ok(
        write(create("A", n="x"), database="gone"),
        command(drop_database=db.DropDatabaseRequest(name="gone")),
        write(create_in(3, b"{}"), database="kept"),
    )
    after = dump_store(replica.state.store)
    for family in (SCHEMA, INDEXES):
        assert after[family] == before[family]
    assert dict(after[META]).keys() == {*dict(before[META]), FORMER_DATABASES}
    assert len(after[RECORDS]) == 2
    replica.reopen()
    with replica.state.store.open_view() as view:
        assert [found.name for found in view.list_databases()] == ["kept", "people"]


def test_reserved_positions_leave_the_cluster_writable(replica: Replica) -> None:
    reserve = db.ReserveIds(cluster=3, next_position=(1 << 62) + 1)
    reason, fields = replica.apply_refused(alter(Change(reserve_ids=reserve)))
    assert reason == "INVALID_SCHEMA_CHANGE"
    assert str(reserve.next_position) in fields["detail"]
    reserve.next_position = 1 << 62
    replica.apply_ok(alter(Change(reserve_ids=reserve)), alter(Change(reserve_ids=db.ReserveIds(cluster=32_767))))
    [created] = replica.apply_ok(write(create_in(3, b"{}")))
    assert created.write.written[0].position == 1 << 62
    replica.apply_ok(alter(Change(create_cluster=db.RecordCluster(name="next"))))


@pytest.mark.parametrize("name", ["internal", "index", "manindex", "orids"])
def test_engine_clusters_refuse_records(replica: Replica, name: str) -> None:
    if name == "orids":
        replica.apply_ok(alter(Change(create_cluster=db.RecordCluster(name="ORIDs"))))
    number = next(one.id for one in database(replica).clusters if one.name.lower() == name)
    for operation in (create_in(number, b"x", BLOB), create_in(number, b"{}")):
        reason, fields = replica.apply_refused(write(operation))
        assert (reason, fields["name"].lower()) == ("ENGINE_CLUSTER", name)
    for names in ((name, "mine"), ("default", name)):
        change = Change(alter_cluster=db.AlterRecordCluster(name=names[0], new_name=names[1]))
        assert replica.apply_refused(alter(change))[0] == "INVALID_SCHEMA_CHANGE"


def test_preserved_sections(replica: Replica) -> None:
    replica.apply_ok(alter(Change(preserve=db.PreserveSection(section="manualIndexes", json=b"[]"))))
    assert dict(database(replica).preserved) == {"manualIndexes": b"[]"}
    replica.apply_ok(alter(Change(preserve=db.PreserveSection(section="manualIndexes"))))
    assert not database(replica).preserved


def test_import_keeps_unmaintained_definitions(replica: Replica) -> None:
    database_of_import(replica)
    odd = db.PropertyDefinition(name="p", type="STRING", regexp="(?=x)", min="odd")
    fulltext = Change(create_index=db.IndexDefinition(name="f", type="FULLTEXT", class_name="A", metadata=b"{}"))
    replica.apply_ok(
        alter(
            Change(create_cluster=db.RecordCluster(id=0, name="internal")),
            Change(create_cluster=db.RecordCluster(id=9, name="a")),
            new_class("A", cluster_ids=[9], properties=[odd]),
            fulltext,
            database="importing",
        )
    )
    replica.apply_ok(command(publish_database=db.PublishDatabaseRequest(name="importing")))
    found = database(replica, "importing")
    assert [(i.maintained, i.metadata) for i in found.indexes] == [(False, b"{}")]
    assert found.classes[0].properties[0] == odd
    assert replica.write(create("A", p="anything"), database="importing").HasField("write")


def test_imported_pattern_does_not_block_schema_change(replica: Replica) -> None:
    database_of_import(replica)
    odd = db.PropertyDefinition(name="p", type="STRING", regexp="(?=x)", min="odd")
    replica.apply_ok(
        alter(
            Change(create_cluster=db.RecordCluster(id=9, name="a")),
            new_class("A", cluster_ids=[9], properties=[odd]),
            database="importing",
        )
    )
    replica.apply_ok(command(publish_database=db.PublishDatabaseRequest(name="importing")))

    def change(**fields: Any) -> peer.Command:
        given = db.PropertyDefinition(name="p", type="STRING", **fields)
        return alter(Change(alter_property=db.AlterProperty(class_name="A", property=given)), database="importing")

    replica.apply_ok(change(regexp="(?=x)", min="odd", mandatory=True))
    assert "look-ahead" in replica.apply_refused(change(regexp="(?=y)", min="odd"))[1]["detail"]
    assert "min `new`" in replica.apply_refused(change(regexp="(?=x)", min="new"))[1]["detail"]


def test_patterns_count_for_the_size_of_a_definition(replica: Replica) -> None:
    """Compiling a pattern costs memory and time, and a small entry could otherwise contain 100,000 patterns."""
    # Each pattern counts as 8 KiB towards the 8 MiB limit, so just over 1,000 fit.
    properties = [db.PropertyDefinition(name=f"p{n}", type="STRING", regexp=f"a{n}") for n in range(1_100)]
    assert replica.apply_refused(alter(new_class("A", properties=properties)))[0] == "DEFINITION_TOO_LARGE"
    replica.apply_ok(alter(new_class("A", properties=properties[:1_000])))


def test_the_super_classes_of_a_class_are_bounded(replica: Replica) -> None:
    """A write visits every superclass, so one batch over a long inheritance chain would take minutes."""

    def chain(first: int, last: int) -> list[db.SchemaChange]:
        return [new_class(f"C{n}", super_classes=[f"C{n - 1}"] if n else [], abstract=True) for n in range(first, last)]

    replica.apply_ok(alter(*chain(0, 201)))
    assert "more than 200 superclasses" in detail(replica, *chain(201, 202))


def test_a_write_does_not_rewrite_the_schema(replica: Replica) -> None:
    schema = dump_store(replica.state.store)[SCHEMA]
    replica.write(create_in(3, b"{}"))
    assert dump_store(replica.state.store)[SCHEMA] == schema
    assert b"" not in [key for key, _ in schema]
    assert keys.DATABASE.unpack(schema[0][0]) == (1,)


REFUSED = "INVALID_SCHEMA_CHANGE"


@pytest.fixture
def people(tmp_path: Path) -> Replica:
    people = Replica(tmp_path)
    people.apply_ok(new_database())
    people.apply_ok(alter(new_class("Named"), new_class("Person"), new_index("Named", "name", kind="NOTUNIQUE")))
    return people


def definition(people: Replica, name: str) -> db.ClassDefinition:
    with people.state.store.open_view() as view:
        found = next(one for one in view.get_database("people").classes if one.name == name)
    copy = db.ClassDefinition()
    copy.CopyFrom(found)
    return copy


def alter_class(people: Replica, name: str, **fields: Any) -> Any:
    given = definition(people, name)
    for field in fields:
        given.ClearField(field)
    given.MergeFrom(db.ClassDefinition(**fields))
    return alter(db.SchemaChange(alter_class=db.AlterClass(definition=given)))


def look_up_key(people: Replica, key: bytes) -> int:
    with people.state.store.open_view() as view:
        index = view.get_database("people").indexes[0].name
        return len(view.lookup("people", index, [key], 10)[0].records)


def test_records_enter_and_leave_the_indexes_of_a_super_class(people: Replica) -> None:
    people.write(create("Person", name="Ada"))
    assert look_up_key(people, b'["Ada"]') == 0
    people.apply_ok(alter_class(people, "Person", super_classes=["Named"]))
    assert look_up_key(people, b'["Ada"]') == 1
    people.write(create("Person", name="Bob"))
    assert look_up_key(people, b'["Bob"]') == 1
    people.apply_ok(alter_class(people, "Person", super_classes=[]))
    assert look_up_key(people, b'["Ada"]') == look_up_key(people, b'["Bob"]') == 0


def test_a_super_class_whose_unique_index_cannot_hold_them_is_refused(tmp_path: Path) -> None:
    people = Replica(tmp_path)
    people.apply_ok(new_database())
    people.apply_ok(alter(new_class("Named"), new_class("Person"), new_index("Named", "name")))
    people.write(create("Person", name="Ada"), create("Person", name="Ada"))
    assert people.apply_refused(alter_class(people, "Person", super_classes=["Named"]))[0] == "DUPLICATE_KEY"
    assert list(definition(people, "Person").super_classes) == []


def test_invalid_class_changes_are_refused(people: Replica) -> None:
    other = definition(people, "Named").cluster_ids[0]
    own = definition(people, "Person").cluster_ids[0]
    for fields in (
        {"super_classes": ["Ghost"]},
        {"super_classes": ["Person"]},
        {"abstract": True},
        {"cluster_ids": [own, other]},
        {"cluster_ids": [own, 999]},
        {"default_cluster_id": other},
    ):
        before = definition(people, "Person")
        assert people.apply_refused(alter_class(people, "Person", **fields))[0] == REFUSED, fields
        assert definition(people, "Person") == before
    people.apply_ok(alter_class(people, "Person", strict_mode=True, custom_fields={"a": "b"}))
    assert definition(people, "Person").strict_mode
    # `alter_class` ignores properties, which have their own schema changes.
    people.apply_ok(alter_class(people, "Person", properties=[db.PropertyDefinition(name="x", type="LINK")]))
    assert list(definition(people, "Person").properties) == []


def test_properties(people: Replica) -> None:
    add = db.CreateProperty(class_name="Person", property=db.PropertyDefinition(name="name", type="STRING"))
    people.apply_ok(alter(db.SchemaChange(create_property=add)))

    def change(**fields: Any) -> Any:
        declared = db.PropertyDefinition(**{"name": "name", "type": "STRING", **fields})
        given = db.AlterProperty(class_name="person", property=declared)
        return alter(db.SchemaChange(alter_property=given))

    people.apply_ok(change(mandatory=True, max="3"))
    assert people.apply_refused(write(create("Person", name="Adele")))[0] == "CONSTRAINT_VIOLATED"
    people.write(create("Person", name="Ada"))
    for fields in ({"name": "ghost"}, {"type": "TEXT"}, {"min": "x"}):
        assert people.apply_refused(change(**fields))[0] == REFUSED, fields
    people.apply_ok(alter(new_index("Person", "name", kind="NOTUNIQUE")))
    # Index keys depend on these attributes, even if the index is on a superclass or subclass.
    assert people.apply_refused(change(type="INTEGER"))[0] == REFUSED
    assert people.apply_refused(change(collate="ci"))[0] == REFUSED
    people.apply_ok(change(not_null=True))


def test_record_cluster_is_renamed(people: Replica) -> None:
    def rename(name: str, to: str) -> Any:
        return alter(db.SchemaChange(alter_cluster=db.AlterRecordCluster(name=name, new_name=to)))

    people.write(create("Person", name="Ada"))
    number = definition(people, "Person").cluster_ids[0]
    people.apply_ok(rename("PERSON", "people"))
    with people.state.store.open_view() as view:
        assert [one.name for one in view.get_database("people").clusters if one.id == number] == ["people"]
        assert sum(len(batch) for batch in scan_cluster(view, "people", number)) == 1
    people.apply_ok(rename("people", "People"))
    for name, to in (("ghost", "x"), ("People", "named"), ("People", "")):
        assert people.apply_refused(rename(name, to))[0] == REFUSED
