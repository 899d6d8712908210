"""Write requests: all or nothing, versions, unique keys within and across batches, page stamps, constraints."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.records import RID, expect, expect_free_key
from quiesce.v1 import databases_pb2 as db
from quiesce.v1 import records_pb2
from quiesce.v1.records_pb2 import LookupResponse
from quiesce_node.store import keys
from quiesce_node.store.engine import RECORDS
from tests.support.nodes.entries import (
    BLOB,
    PERSON,
    Replica,
    alter,
    body,
    create,
    create_in,
    delete,
    dump_store,
    extract_field,
    new_class,
    new_database,
    new_index,
    read_page_stamps,
    scan_cluster,
    update,
    write,
)
from tests.support.sampling import examples


@pytest.fixture
def people(tmp_path: Path) -> Replica:
    """A database with the class Person (cluster 6), unique by name."""
    replica = Replica(tmp_path)
    replica.apply_ok(new_database(), alter(new_class("Person"), new_index("Person", "name")))
    return replica


def test_create_update_delete(people: Replica) -> None:
    written = people.write(create("Person", name="Ada"), create("Person", name="Bob")).write
    assert [(r.cluster, r.position, r.version, r.body) for r in written.written] == [(6, 0, 1, b""), (6, 1, 1, b"")]
    assert written.index == people.state.applied[0]
    changed = people.write(update(6, 0, body("Person", name="Ann"), 1), delete(6, 1, 1)).write
    assert [(r.position, r.version) for r in changed.written] == [(0, 2), (1, 1)]
    assert people.read_bodies(PERSON) == [body("Person", name="Ann")]
    with people.state.store.open_view() as view:
        cluster = view.get_database("people").clusters[PERSON]
        assert (cluster.records, cluster.next_position) == (1, 2)
        [match] = view.lookup("people", "Person.name", [b'["Ann"]'], 10)
        assert [(r.position, r.version) for r in match.records] == [(0, 2)]
        assert not view.lookup("people", "Person.name", [b'["Bob"]'], 10)[0].records


def test_body_is_kept_byte_by_byte(people: Replica) -> None:
    raw = '{ "@class" : "person","name":"Zoë", "n": 1.10E+2,"@fieldTypes":"n=c"}'.encode()
    people.write(create_in(PERSON, raw))
    assert people.read_bodies(PERSON) == [raw]


def create_with_id(temporary_id: str, **fields: Any) -> records_pb2.Operation:
    operation = create("Person", **fields)
    operation.create.temporary_id = temporary_id
    return operation


def test_temporary_ids_are_replaced_in_all_documents_of_a_write(people: Replica) -> None:
    people.write(create("Person", name="Ada"))
    texts = ['"#6:-2', "see #6:-2", "#6:-22", "#-1:-1"]
    blob = records_pb2.Operation(create=records_pb2.Create(cluster=3, kind=BLOB, body=b'"#6:-2"'))
    people.write(
        update(6, 0, body("Person", name="Ada", friends=["#6:-2", "#-1:-3"], texts=texts), 1),
        create("Person", name="Bob"),
        create_with_id("#6:-2", name="#-1:-3"),
        create_with_id("#-1:-3", name="Dan", me="#-1:-3"),
        blob,
    )
    assert people.read_bodies(PERSON) == [
        body("Person", name="Ada", friends=["#6:2", "#6:3"], texts=texts),
        body("Person", name="Bob"),
        body("Person", name="#6:3"),
        body("Person", name="Dan", me="#6:3"),
    ]
    assert people.read_bodies(3) == [b'"#6:-2"']
    with people.state.store.open_view() as view:
        assert view.lookup("people", "Person.name", [b'["#6:3"]'], 10)[0].records


def test_a_temporary_id_names_one_record(people: Replica) -> None:
    outcome = people.write(create_with_id("#6:-2", name="Ada"), create_with_id("#6:-2", name="Bob"))
    assert (outcome.failure.reason, people.read_bodies(PERSON)) == ("INVALID_REQUEST", [])


@pytest.mark.parametrize("class_name", ["Person", "V"], ids=["indexed", "native"])
def test_a_write_for_another_database_of_the_name_is_refused(people: Replica, class_name: str) -> None:
    assert people.apply_refused(write(create(class_name), database_id=2))[0] == "DATABASE_REPLACED"
    people.apply_ok(write(create(class_name), database_id=1))


def test_positions_are_never_used_again(people: Replica) -> None:
    people.write(create("Person", name="Ada"))
    people.write(delete(PERSON, 0))
    assert people.write(create("Person", name="Ada")).write.written[0].position == 1


def test_batch_sees_its_own_writes(people: Replica) -> None:
    people.write(create("Person", name="Ada"), update(PERSON, 0, body("Person", name="Bob")), delete(PERSON, 0))
    assert people.read_bodies(PERSON) == []
    assert people.read_index("Person.name") == []


def test_failed_batch_leaves_no_trace(people: Replica) -> None:
    people.write(create("Person", name="Ada"))
    reason, fields = people.apply_refused(write(create("Person", name="Bob"), create("Person", name="Ada")))
    assert (reason, fields) == (
        "DUPLICATE_KEY",
        {"key": '"Ada"', "index": "Person.name", "rid": "#6:0", "other": "#6:2"},
    )
    # The failed batch left nothing in memory either: the next batch can use its position and its key.
    assert people.write(create("Person", name="Bob")).write.written[0].position == 1


def test_failure_within_an_entry_does_not_touch_its_neighbours(people: Replica) -> None:
    outcomes = people(
        write(create("Person", name="Ada")),
        write(create("Person", name="Bob"), create("Person", name="Ada")),
        write(create("Person", name="Bob")),
    )
    assert [outcome.WhichOneof("outcome") for outcome in outcomes] == ["write", "failure", "write"]
    assert extract_field(people.read_bodies(PERSON), "name") == ["Ada", "Bob"]


def test_unique_keys_within_a_batch(people: Replica) -> None:
    people.write(create("Person", name="Ada"), create("Person", name="Bob"))
    # In either order: a key that a batch frees is available to the entire batch.
    assert people.write(delete(PERSON, 0), create("Person", name="Ada")).HasField("write")
    assert people.write(create("Person", name="Bob"), delete(PERSON, 1)).HasField("write")
    swap = (update(PERSON, 2, body("Person", name="Bob")), update(PERSON, 3, body("Person", name="Ada")))
    assert people.write(*swap).HasField("write")
    assert [rid[1:] for rid in people.read_index("Person.name")] == [(PERSON, 3), (PERSON, 2)]
    assert people.apply_refused(write(create("Person", name="x"), create("Person", name="x")))[0] == "DUPLICATE_KEY"


def test_null_is_a_key_unless_ignored(people: Replica) -> None:
    people.write(create("Person"))
    assert people.apply_refused(write(create("Person", name=None)))[1]["key"] == "null"
    people.apply_ok(alter(new_index("Person", "mail", nulls_ignored=True)))
    assert people.read_index("Person.mail") == []


def test_dictionary_key_goes_to_last_writer(people: Replica) -> None:
    people.apply_ok(alter(new_class("Word"), new_index("Word", "w", kind="DICTIONARY")))
    people.write(create("Word", w="a"), create("Word", w="a"))
    [(_, cluster, position)] = people.read_index("Word.w")
    assert position == 1
    # The previous owner of the key must not remove the new owner's entry.
    people.write(delete(cluster, 0))
    assert [rid[2] for rid in people.read_index("Word.w")] == [1]


def test_stale_version_and_unknown_records(people: Replica) -> None:
    people.write(create("Person", name="Ada"))
    assert people.apply_refused(write(update(PERSON, 0, body("Person"), 7))) == (
        "STALE_VERSION",
        {"rid": "#6:0", "actual": "1", "expected": "7"},
    )
    assert people.apply_refused(write(delete(PERSON, 0, 2)))[0] == "STALE_VERSION"
    assert people.apply_refused(write(delete(PERSON, 9)))[0] == "UNKNOWN_RECORD"
    assert people.apply_refused(write(delete(99, 0)))[0] == "UNKNOWN_RECORD_CLUSTER"
    assert people.apply_refused(write(delete(1 << 31, 0)))[0] == "UNKNOWN_RECORD_CLUSTER"
    assert people.apply_refused(write(create("Nobody")))[0] == "UNKNOWN_CLASS"
    assert people.apply_refused(write(create("Person"), database="none"))[0] == "UNKNOWN_DATABASE"


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"[]",
        b'{"@class":"Person"',
        b'{"@class":"Person","a":\xff}',
        b'{"@class":"Person","a":"\xff"}',
        b'{"@class":"Person","a":NaN}',
        b'{"@class":7}',
        # MAX_NESTING is 200.
        b'{"@class":"Person","a":' + b"[" * 201 + b"]" * 201 + b"}",
        b'{"@class":"Person","a":' + b"[" * 9000 + b"]" * 9000 + b"}",
        b'{"name":"no class"}',
        b'{"@class":"V"}',
    ],
)
def test_body_that_is_no_document_of_cluster_class_is_refused(people: Replica, raw: bytes) -> None:
    assert people.apply_refused(write(create_in(PERSON, raw)))[0] == "INVALID_DOCUMENT"


def test_brackets_in_strings_are_no_nesting(people: Replica) -> None:
    assert people.write(create_in(PERSON, body("Person", name='[{"' * 300))).HasField("write")


def test_blobs_and_documents_without_class(people: Replica) -> None:
    people.write(create_in(3, b"\x00\xff", BLOB), create_in(3, b'{"a":1}'))
    assert people.read_bodies(3) == [b"\x00\xff", b'{"a":1}']
    people.write(update(3, 0, b"\x01"))
    assert people.read_bodies(3)[0] == b"\x01"
    assert people.apply_refused(write(create_in(PERSON, b"\x00", BLOB)))[0] == "INVALID_REQUEST"
    assert people.apply_refused(write(create_in(3, body("Person"))))[0] == "INVALID_DOCUMENT"


def test_abstract_class_holds_no_records(people: Replica) -> None:
    people.apply_ok(alter(new_class("Shape", abstract=True)))
    assert people.apply_refused(write(create("Shape")))[0] == "INVALID_REQUEST"


def test_pages_are_stamped_with_the_last_entry_that_touched_them(people: Replica) -> None:
    # A page holds 1,024 positions, so the last record starts page 1.
    people.write(*[create_in(3, b"{}") for _ in range(1025)])
    first = people.state.applied[0]
    assert read_page_stamps(people) == {(3, 0): first, (3, 1): first}
    people.write(delete(3, 1024))
    second = people.state.applied[0]
    assert read_page_stamps(people) == {(3, 0): first, (3, 1): second}
    people.write(update(3, 1023, b"{}"))
    assert read_page_stamps(people) == {(3, 0): second + 1, (3, 1): second}
    people(write(update(3, 0, b"{}"), delete(3, 77_777)))
    assert read_page_stamps(people) == {(3, 0): second + 1, (3, 1): second}


def test_subclass_records_are_in_the_indexes_of_the_superclass(people: Replica) -> None:
    people.apply_ok(
        alter(new_class("Employee", super_classes=["person"]), new_index("Person", "city", kind="NOTUNIQUE"))
    )
    people.write(create("Person", name="Ada", city="Rome"), create("Employee", name="Bob", city="Rome"))
    assert [rid[1:] for rid in people.read_index("Person.city")] == [(6, 0), (7, 0)]
    assert people.apply_refused(write(create("Employee", name="Ada")))[1]["rid"] == "#6:0"
    with people.state.store.open_view() as view:
        assert view.list_class_clusters("people", "PERSON") == [6, 7]
        [match] = view.lookup("people", "Person.city", [b'["Rome"]'], 1)
        assert len(match.records) == 1
        assert match.truncated


def test_a_lookup_stops_at_its_size_but_returns_a_single_larger_record(people: Replica) -> None:
    people.apply_ok(alter(new_index("Person", "city", kind="NOTUNIQUE")))
    people.write(*[create("Person", name=f"{number:0500}", city=f"{number % 2}") for number in range(6)])
    with people.state.store.open_view() as view:
        for size, found in ((1, [1, 0]), (1_500, [2, 0]), (2_500, [3, 1]), (10_000, [3, 3])):
            matches = view.lookup("people", "Person.city", [b'["0"]', b'["1"]'], 0, size)
            assert [len(match.records) for match in matches] == found
            assert [match.truncated for match in matches] == [count < 3 for count in found]
            assert size == 1 or LookupResponse(matches=matches).ByteSize() <= size


def test_indexes_by_item_and_by_map_key(people: Replica) -> None:
    tags = db.IndexField(name="tags", key_type="STRING", by=db.IndexField.BY_ITEM)
    names = db.IndexField(name="names", key_type="STRING", by=db.IndexField.BY_MAP_KEY)
    people.apply_ok(
        alter(
            new_class("Tagged"),
            new_index("Tagged", "tags", kind="NOTUNIQUE", fields=[tags]),
            new_index("Tagged", "names", kind="UNIQUE", fields=[names], nulls_ignored=True),
        )
    )
    people.write(create("Tagged", tags=["a", "b", "a"], names={"x": 1, "@type": "d"}), create("Tagged", tags=[]))
    assert [key for key, _, _ in people.read_index("Tagged.tags")] == [b"\x02a\0\0", b"\x02b\0\0"]
    assert [key for key, _, _ in people.read_index("Tagged.names")] == [b"\x02x\0\0"]
    people.write(update(7, 0, body("Tagged", tags=["b", "c"], names={"y": 1})))
    assert [key for key, _, _ in people.read_index("Tagged.tags")] == [b"\x02b\0\0", b"\x02c\0\0"]
    assert people.apply_refused(write(create("Tagged", tags="text")))[0] == "INVALID_DOCUMENT"


def test_composite_unique_key(people: Replica) -> None:
    people.apply_ok(alter(new_class("Seat"), new_index("Seat", "row", "place")))
    people.write(create("Seat", row="a", place="1"), create("Seat", row="a", place="2"))
    assert people.apply_refused(write(create("Seat", row="a", place="2")))[1]["key"] == '["a", "2"]'


def test_decimal_keys_are_exact(people: Replica) -> None:
    price = db.IndexField(name="price", key_type="DECIMAL")
    people.apply_ok(alter(new_class("Item"), new_index("Item", "price", fields=[price])))
    near = b'{"@class":"Item","price":0.1000000000000000000001}'
    assert people.write(create("Item", price=0.1), create_in(7, near)).HasField("write")
    assert people.apply_refused(write(create_in(7, near)))[1]["key"].strip('"') == "0.1000000000000000000001"


CONSTRAINTS = [
    (db.PropertyDefinition(name="p", type="STRING", mandatory=True), {}, "mandatory"),
    (db.PropertyDefinition(name="p", type="STRING", not_null=True), {"p": None}, "null"),
    (db.PropertyDefinition(name="p", type="INTEGER"), {"p": "1"}, "type INTEGER"),
    (db.PropertyDefinition(name="p", type="SHORT"), {"p": 70_000}, "fit type SHORT"),
    (db.PropertyDefinition(name="p", type="LINK"), {"p": "12:3"}, "type LINK"),
    (db.PropertyDefinition(name="p", type="LINKSET"), {"p": {}}, "type LINKSET"),
    (db.PropertyDefinition(name="p", type="INTEGER", min="3"), {"p": 2}, "minimum"),
    (db.PropertyDefinition(name="p", type="DOUBLE", max="3.5"), {"p": 3.6}, "maximum"),
    (db.PropertyDefinition(name="p", type="DOUBLE", max="3.5"), {"p": "Infinity"}, "maximum"),
    (db.PropertyDefinition(name="p", type="DOUBLE"), {"p": "nan"}, "type DOUBLE"),
    (db.PropertyDefinition(name="p", type="DECIMAL"), {"p": "NaN"}, "type DECIMAL"),
    (db.PropertyDefinition(name="p", type="STRING", max="3"), {"p": "four"}, "length 4"),
    (db.PropertyDefinition(name="p", type="EMBEDDEDLIST", min="1"), {"p": []}, "size 0"),
    (db.PropertyDefinition(name="p", type="DATE", min="2020-01-01"), {"p": 0}, "minimum"),
    (db.PropertyDefinition(name="p", type="STRING", regexp="[A-Z]+"), {"p": "Ab"}, "regexp"),
]


@pytest.mark.parametrize(("declared", "fields", "detail"), CONSTRAINTS)
def test_constraints(people: Replica, declared: db.PropertyDefinition, fields: dict[str, object], detail: str) -> None:
    people.apply_ok(
        alter(new_class("Base", abstract=True, properties=[declared]), new_class("C", super_classes=["Base"]))
    )
    reason, given = people.apply_refused(write(create("C", **fields)))
    assert (reason, given["property"], given["class_name"]) == ("CONSTRAINT_VIOLATED", "p", "Base")
    assert detail in given["detail"]


def test_nan_is_a_double(people: Replica) -> None:
    bounded = db.PropertyDefinition(name="p", type="DOUBLE", min="1", max="2")
    people.apply_ok(alter(new_class("C", properties=[bounded]), new_index("C", "p")))
    assert people.write(create("C", p="NaN")).HasField("write")


def test_read_only(people: Replica) -> None:
    people.apply_ok(alter(new_class("C", properties=[db.PropertyDefinition(name="p", type="LONG", read_only=True)])))
    people.write(create("C", p=1, q=1))
    assert people.write(update(7, 0, body("C", p=1, q=2))).HasField("write")
    assert people.apply_refused(write(update(7, 0, body("C", p=2))))[0] == "CONSTRAINT_VIOLATED"


def test_a_record_may_expect_its_position(people: Replica) -> None:
    name = body("Person", name="Ada")
    link = b'{"link":"#3:1"}'
    first = people.write(create_in(3, b"{}", position=0)).write.written[0]
    assert (first.position, first.version) == (0, 1)
    # If another write took the position first, the entire batch is refused.
    before = dump_store(people.state.store)
    assert (
        people.apply_refused(write(create_in(3, link, position=1), create_in(3, b"{}", position=1)))[0]
        == "POSITION_TAKEN"
    )
    assert people.apply_refused(write(create_in(3, name, position=0)))[0] != ""
    assert people.apply_refused(write(create_in(3, b"{}", position=5)))[0] == "POSITION_TAKEN"
    assert dump_store(people.state.store) == before
    both = people.write(create_in(3, b'{"next":"#3:2"}', position=1), create_in(3, b"{}", position=2))
    assert [record.position for record in both.write.written] == [1, 2]


def test_records_of_equal_prefix_databases_do_not_mix(people: Replica) -> None:
    people.apply_ok(new_database("other"))
    people.write(create_in(3, b'{"a":1}'))
    people.write(create_in(3, b'{"b":1}'), database="other")
    assert people.read_bodies(3) == [b'{"a":1}']
    assert people.read_bodies(3, "other") == [b'{"b":1}']
    assert len(list(people.state.store.engine.scan(RECORDS, b"", keys.get_prefix_end(b"")))) == 2


# The clusters of the two classes; names are unique over both, through their super-class.
CLUSTERS = {"Cat": 6, "Dog": 7}
INDEX = "Animal.name"


def animals(directory: Path) -> Replica:
    replica = Replica(directory)
    classes = [new_class(name, super_classes=["Animal"]) for name in CLUSTERS]
    replica.apply_ok(new_database(), alter(new_class("Animal", abstract=True), *classes, new_index("Animal", "name")))
    with replica.state.store.open_view() as view:
        found = {each.name: each.default_cluster_id for each in view.get_database("people").classes}
    assert {name: found[name] for name in CLUSTERS} == CLUSTERS
    return replica


@dataclass
class Model:
    """Record id → (version, name). Positions that were given are never given again."""

    records: dict[tuple[int, int], tuple[int, str]] = field(default_factory=dict)
    next: dict[int, int] = field(default_factory=lambda: dict.fromkeys(CLUSTERS.values(), 0))

    def copy(self) -> Model:
        return Model(dict(self.records), dict(self.next))

    def after(self, operations: list[tuple[Any, ...]]) -> Model | str:
        """Return the state after a batch, or the reason why it is refused."""
        state = self.copy()
        for kind, *what in operations:
            if kind == "create":
                cluster = CLUSTERS[what[0]]
                name = what[1]
                state.records[cluster, state.next[cluster]] = (1, name)
                state.next[cluster] += 1
            elif kind == "free":
                if what[0] in self.names():
                    return "DUPLICATE_KEY"
            else:
                rid = what[0]
                version = what[1]
                found = (self if kind == "expect" else state).records.get(rid)
                if found is None:
                    return "UNKNOWN_RECORD"
                if version is not None and version != found[0]:
                    return "STALE_VERSION"
                if kind == "update":
                    state.records[rid] = (found[0] + 1, what[2])
                elif kind == "delete":
                    del state.records[rid]
        # Uniqueness is checked at the end of the batch, so two records may share a key in between.
        return state if len(set(state.names())) == len(state.records) else "DUPLICATE_KEY"

    def names(self) -> list[str]:
        return [name for _, name in self.records.values()]


NAMES = st.sampled_from("abcd")
RIDS = st.tuples(st.sampled_from(sorted(CLUSTERS.values())), st.integers(0, 4))
VERSIONS = st.none() | st.integers(1, 3)
OPERATIONS = st.one_of(
    st.tuples(st.just("create"), st.sampled_from(sorted(CLUSTERS)), NAMES),
    st.tuples(st.just("update"), RIDS, VERSIONS, NAMES),
    st.tuples(st.just("delete"), RIDS, VERSIONS),
    st.tuples(st.just("expect"), RIDS, VERSIONS),
    st.tuples(st.just("free"), NAMES),
)


def operation(kind: str, *what: Any) -> records_pb2.Operation:
    if kind == "create":
        return create(what[0], name=what[1])
    if kind == "free":
        return expect_free_key(INDEX, [what[0]])
    cluster, position = what[0]
    if kind == "update":
        class_name = next(name for name, each in CLUSTERS.items() if each == cluster)
        return update(cluster, position, body(class_name, name=what[2]), what[1])
    return delete(cluster, position, what[1]) if kind == "delete" else expect(RID(cluster, position), version=what[1])


def read_state(replica: Replica) -> tuple[dict[tuple[int, int], tuple[int, str]], dict[str, tuple[int, int]]]:
    """Return the records, and what the index says."""
    with replica.state.store.open_view() as view:
        records = {
            (cluster, record.position): (record.version, json.loads(record.body)["name"])
            for cluster in CLUSTERS.values()
            for batch in scan_cluster(view, "people", cluster)
            for record in batch
        }
        matches = {}
        for name in "abcd":
            [match] = view.lookup("people", INDEX, [json.dumps([name]).encode()], 10)
            for record in match.records:
                matches[name] = (record.cluster, record.position)
    return records, matches


@pytest.mark.extended
@settings(max_examples=examples(100), deadline=None)
@given(batches=st.lists(st.lists(OPERATIONS, min_size=1, max_size=6), min_size=1, max_size=8))
def test_batches_match_the_model(
    tmp_path_factory: pytest.TempPathFactory, batches: list[list[tuple[Any, ...]]]
) -> None:
    replica = animals(tmp_path_factory.mktemp("animals"))
    model = Model()
    for batch in batches:
        before = dump_store(replica.state.store)
        outcome = replica.write(*(operation(*each) for each in batch))
        after = model.after(batch)
        if isinstance(after, str):
            assert outcome.failure.reason == after
            assert dump_store(replica.state.store) == before
        else:
            assert outcome.HasField("write"), outcome
            assert len(outcome.write.written) == len(batch)
            model = after
        records, index = read_state(replica)
        assert records == model.records
        assert index == {name: rid for rid, (_, name) in model.records.items()}
    replica.state.close()


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    return animals(tmp_path)


def test_a_duplicate_key_names_the_index_the_key_and_both_records(replica: Replica) -> None:
    replica.write(create("Cat", name="a"))
    reason, fields = replica.apply_refused(write(create("Dog", name="b"), create("Dog", name="a")))
    assert reason == "DUPLICATE_KEY"
    assert fields["index"] == INDEX
    assert "a" in fields["key"]
    assert (fields["rid"], fields["other"]) == ("#6:0", "#7:1")
    # Inside of one batch, where neither is there yet.
    _, fields = replica.apply_refused(write(create("Cat", name="z"), create("Dog", name="z")))
    assert (fields["rid"], fields["other"]) == ("#6:1", "#7:0")


def test_failed_index_creation_names_both_records(replica: Replica) -> None:
    replica.apply_ok(alter(new_class("Fish")))
    replica.write(create("Fish", name="a"), create("Fish", name="a"))
    _, fields = replica.apply_refused(alter(new_index("Fish", "name")))
    assert (fields["rid"], fields["other"]) == ("#8:0", "#8:1")


def test_record_precondition_uses_state_before_batch(replica: Replica) -> None:
    replica.write(create("Cat", name="a"))
    changed = replica.write(update(6, 0, body("Cat", name="b")), expect(RID(6, 0), version=1))
    assert [record.version for record in changed.write.written] == [2, 1]
    assert replica.apply_refused(write(create("Cat", name="c"), expect(RID(6, 1))))[0] == "UNKNOWN_RECORD"
    assert replica.write(delete(6, 0), expect(RID(6, 0))).HasField("write")


def test_free_key_precondition_uses_state_before_batch(replica: Replica) -> None:
    replica.write(create("Cat", name="a"))
    # The precondition fails even though the batch frees the key.
    reason, fields = replica.apply_refused(write(delete(6, 0), expect_free_key(INDEX, ["a"])))
    assert (reason, fields["rid"], fields["other"]) == ("DUPLICATE_KEY", "#6:0", "another record")
    # The precondition holds even though the batch takes the key.
    assert replica.write(create("Cat", name="b"), expect_free_key(INDEX, ["b"])).HasField("write")


def test_invalid_preconditions_are_refused(replica: Replica) -> None:
    replica.apply_ok(alter(new_class("Fish"), new_index("Fish", "name", kind="NOTUNIQUE")))
    empty = records_pb2.Operation(expect=records_pb2.Expect())
    for operation_, reason in (
        (expect_free_key("Fish.name", ["a"]), "INVALID_REQUEST"),
        (expect_free_key("none", ["a"]), "UNKNOWN_INDEX"),
        (expect_free_key(INDEX, ["a", "b"]), "INVALID_REQUEST"),
        (expect(RID(900, 0)), "UNKNOWN_RECORD_CLUSTER"),
        (empty, "INVALID_REQUEST"),
    ):
        assert replica.apply_refused(write(operation_))[0] == reason


def test_preconditions_on_importing_database_are_refused(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(
        new_database(importing=True), alter(db.SchemaChange(create_cluster=db.RecordCluster(id=9, name="nine")))
    )
    for each in (expect(RID(9, 0)), expect_free_key("none", ["a"])):
        assert replica.apply_refused(write(each))[0] == "DATABASE_IMPORTING"
