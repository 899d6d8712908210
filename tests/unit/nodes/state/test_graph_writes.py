"""Ordinary writes keep a graph consistent: the node lists each edge in both of its vertices."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from quiesce.limits import RECORD_BYTES
from quiesce.records import RID, LinkBag, LinkList, LinkSet, create, create_edge, decode_document, delete, update
from quiesce.v1.databases_pb2 import IndexField, PropertyDefinition, SchemaChange
from quiesce.v1.records_pb2 import Operation, Record, RecordId, Unlink, VertexKey
from quiesce_node.state import replicated_state
from quiesce_node.state.writes import applier
from tests.support.nodes.entries import (
    Replica,
    alter,
    dump_store,
    new_class,
    new_database,
    new_index,
    put,
    read_page_stamps,
    scan_cluster,
    write,
)

ADA, BOB, EVE, NEW_PERSON = (RID(6, position) for position in range(4))
EDGE = RID(7, 0)
SECOND_EDGE = RID(7, 1)
# The first record of a class that a test adds.
OTHER = RID(8, 0)


def build_graph(directory: Path) -> Replica:
    replica = Replica(directory)
    classes = new_class("Person", super_classes=["V"]), new_class("Knows", super_classes=["E"])
    people = [create(person(name=name)) for name in ("Ada", "Bob", "Eve")]
    replica.apply_ok(
        new_database(), alter(*classes, new_index("Person", "name")), write(*people), write(knows(ADA, BOB))
    )
    return replica


@pytest.fixture
def graph(tmp_path: Path) -> Iterator[Replica]:
    """Three people, of whom Ada knows Bob."""
    replica = build_graph(tmp_path)
    yield replica
    replica.state.close()


def person(**fields: Any) -> dict[str, Any]:
    return {"@class": "Person", **fields}


def knows(source: object, target: object) -> Operation:
    return create({"out": source, "in": target}, class_name="Knows")


def knows_by_name(source: str, target: str, **fields: Any) -> Operation:
    operation = create(fields, class_name=fields.get("@class", "Knows"))
    for key, name in ((operation.create.out_key, source), (operation.create.in_key, target)):
        key.CopyFrom(VertexKey(index_name="Person.name", key=f'["{name}"]'.encode()))
    return operation


def unsafe(operation: Operation) -> Operation:
    getattr(operation, operation.WhichOneof("operation")).unsafe = True
    return operation


def unlink(vertex: RID, *links: RID) -> Operation:
    ids = [RecordId(cluster=link.cluster, position=link.position) for link in links]
    return Operation(unlink=Unlink(cluster=vertex.cluster, position=vertex.position, links=ids))


def read_record(graph: Replica, rid: RID) -> Record:
    with graph.state.store.open_view() as view:
        return {record.position: record for batch in scan_cluster(view, "people", rid.cluster) for record in batch}[
            rid.position
        ]


def read(graph: Replica, rid: RID) -> dict[str, Any]:
    return decode_document(read_record(graph, rid).body)


def add_vertex_class(graph: Replica, **out_knows: Any) -> None:
    declared = PropertyDefinition(name="out_Knows", **out_knows)
    graph.apply_ok(alter(new_class("Other", super_classes=["V"], properties=[declared])))


def test_edges_are_stored_in_the_form_of_an_export(graph: Replica) -> None:
    graph.apply_ok(write(create({"out": "#6:0", "in": "#6:0"}, class_name="E"), knows(ADA, EVE)))
    assert read_record(graph, ADA).body == (
        b'{"@class":"Person","name":"Ada","out_Knows":["#7:0","#7:1"],"out_":["#5:0"],"in_":["#5:0"],'
        b'"@fieldTypes":"out_Knows=g,out_=g,in_=g"}'
    )
    assert graph.read_bodies(5) == [b'{"@class":"E","out":"#6:0","in":"#6:0","@fieldTypes":"out=x,in=x"}']
    assert read_record(graph, ADA).version == 3


REFUSED = {
    "missing end": ([create({"out": ADA}, class_name="Knows")], "INVALID_EDGE"),
    "unresolved temporary id": ([knows(ADA, RID(6, -2))], "INVALID_EDGE"),
    "end is no vertex": ([knows(ADA, EDGE)], "INVALID_EDGE"),
    "absent vertex": ([knows(ADA, NEW_PERSON)], "UNKNOWN_RECORD"),
    "absent record cluster": ([knows(ADA, RID(99, 0))], "UNKNOWN_RECORD"),
    "end set to null": ([update(EDGE, {"@class": "Knows", "in": None})], "INVALID_EDGE"),
    "occupied field": ([update(EVE, person(in_Knows=5)), knows(ADA, EVE)], "EDGE_FIELD_OCCUPIED"),
    "copied vertex": ([create({"out_Knows": LinkBag([EDGE])}, class_name="V")], "EDGE_FIELD_CHANGED"),
    "too many fields": ([create({f"in_{n}": 0 for n in range(10_001)}, class_name="V")], "INVALID_DOCUMENT"),
    "dropped link": ([update(ADA, person(out_Knows=LinkBag()))], "EDGE_FIELD_CHANGED"),
    "overwritten field": ([update(ADA, person(out_Knows="x"))], "EDGE_FIELD_CHANGED"),
    "invented link": ([update(EVE, person(out_Knows=[EDGE]))], "EDGE_FIELD_CHANGED"),
    "read before the edge": ([update(ADA, person(), expected_version=1)], "STALE_VERSION"),
    "vertex with an edge": ([delete(BOB)], "VERTEX_HAS_EDGES"),
    "edge to a deleted vertex": ([delete(EVE), knows(ADA, EVE)], "VERTEX_HAS_EDGES"),
    "unlink of an edge": ([unlink(ADA, EDGE)], "INVALID_REQUEST"),
    "unknown key": ([knows_by_name("Ada", "Zoe")], "UNKNOWN_VERTEX_KEY"),
    "released key": ([update(EVE, person(name="Zoe")), knows_by_name("Ada", "Eve")], "UNKNOWN_VERTEX_KEY"),
    "key and field": ([knows_by_name("Ada", "Bob", out=EVE)], "INVALID_EDGE"),
    "key without an edge": ([knows_by_name("Ada", "Bob", **person())], "NOT_AN_EDGE_CLASS"),
    "edge in a vertex class": ([create_edge(ADA, BOB, class_name="V")], "NOT_AN_EDGE_CLASS"),
    "edge in an indexed class": ([create_edge(ADA, BOB, class_name="Person")], "NOT_AN_EDGE_CLASS"),
}


def test_writes_that_would_break_the_graph_change_nothing(graph: Replica) -> None:
    for case, (operations, reason) in REFUSED.items():
        assert graph.apply_refused(write(*operations))[0] == reason, case


@pytest.mark.parametrize("fields", [{}, {"out_Knows": LinkBag([EDGE])}, {"out_Knows": ["#7:0"]}])
def test_update_keeps_old_and_new_edges(graph: Replica, fields: dict[str, Any]) -> None:
    [outcome] = graph.apply_ok(write(knows(ADA, EVE), update(ADA, person(born=1815, **fields), expected_version=2)))
    assert read(graph, ADA) == person(born=1815, out_Knows=[EDGE, SECOND_EDGE])
    assert type(read(graph, ADA)["out_Knows"]) is LinkBag
    assert outcome.write.written[1].version == read_record(graph, ADA).version == 3


def test_fields_that_only_look_like_edge_fields_are_ordinary(graph: Replica) -> None:
    fields = {"in_stock": 3, "out_of_office": ["#1:2"], "in_lists": [], "in_reply_to": ADA}
    graph.apply_ok(write(create(person(name="Zoe", **fields)), update(EVE, person(**fields))))
    graph.apply_ok(write(delete(NEW_PERSON), update(EVE, person())))
    assert read(graph, EVE) == person()


def test_update_moves_one_end_of_an_edge(graph: Replica) -> None:
    graph.apply_ok(write(update(EDGE, {"@class": "Knows", "in": EVE})))
    assert read(graph, EDGE) == {"@class": "Knows", "out": ADA, "in": EVE}
    assert (read(graph, BOB)["in_Knows"], read(graph, EVE)["in_Knows"]) == ([], [EDGE])
    assert read_record(graph, ADA).version == 2


def test_order_of_operations_does_not_matter(graph: Replica) -> None:
    zoe = RID(6, -2)
    graph.apply_ok(write(delete(BOB), knows(ADA, zoe), create(person(name="Zoe"), temporary_id=zoe), delete(EDGE)))
    assert read(graph, ADA)["out_Knows"] == read(graph, NEW_PERSON)["in_Knows"] == [SECOND_EDGE]


def test_edge_that_is_deleted_at_once_changes_no_vertex(graph: Replica) -> None:
    before = read_record(graph, EVE)
    graph.apply_ok(write(knows(EVE, EVE), delete(SECOND_EDGE)))
    assert read_record(graph, EVE) == before


def test_keys_find_stored_and_new_vertices(graph: Replica) -> None:
    graph.apply_ok(write(create(person(name="Zoe")), knows_by_name("Eve", "Zoe")))
    assert read(graph, SECOND_EDGE) == {"@class": "Knows", "out": EVE, "in": NEW_PERSON}
    assert read(graph, EVE)["out_Knows"] == [SECOND_EDGE]


def test_unsafe_operations_and_puts_touch_no_other_record(graph: Replica) -> None:
    people = graph.read_bodies(6)
    graph.apply_ok(write(unsafe(delete(EDGE)), unsafe(knows(EVE, None))))
    graph.apply_ok(
        write(put(*EDGE.parts, knows(EVE, EVE).create.body), put(*SECOND_EDGE.parts, b'{"@class":"Knows"}', 1))
    )
    assert graph.read_bodies(6) == people
    assert read(graph, SECOND_EDGE) == {"@class": "Knows"}


def test_broken_edge_can_be_updated_and_deleted(graph: Replica) -> None:
    graph.apply_ok(write(unsafe(delete(BOB))), write(update(EDGE, {"@class": "Knows", "n": 1})), write(delete(EDGE)))
    assert read(graph, ADA)["out_Knows"] == []


def test_unlink_removes_lightweight_edges_and_dangling_links(graph: Replica) -> None:
    dangling = RID(99, 1)
    eve = person(name="Eve", out_=LinkBag([BOB, dangling, None, RID(-1, -1)]))
    graph.apply_ok(write(unsafe(update(EVE, eve)), unsafe(update(BOB, {**read(graph, BOB), "in_": EVE}))))
    [outcome] = graph.apply_ok(write(unlink(EVE, BOB)))
    assert outcome.write.written[0].version == 3
    assert read(graph, BOB) == person(name="Bob", in_Knows=[EDGE], in_=[])
    graph.apply_ok(write(unlink(EVE, dangling), delete(EVE)))


@pytest.mark.parametrize(("type_name", "python_type"), [("LINK", RID), ("LINKLIST", LinkList), ("LINKSET", LinkSet)])
def test_edge_field_gets_its_declared_type(graph: Replica, type_name: str, python_type: type) -> None:
    add_vertex_class(graph, type=type_name)
    graph.apply_ok(write(create({}, class_name="Other")), write(knows(OTHER, ADA)))
    assert type(read(graph, OTHER)["out_Knows"]) is python_type
    graph.apply_ok(write(delete(SECOND_EDGE)))
    assert not read(graph, OTHER)["out_Knows"]


@pytest.mark.parametrize(
    "exactly_one", [{"type": "LINK", "not_null": True}, {"type": "LINKBAG", "min": "1", "max": "1"}]
)
def test_constraints_of_edge_fields_apply_after_the_write(graph: Replica, exactly_one: dict[str, Any]) -> None:
    add_vertex_class(graph, mandatory=True, **exactly_one)
    graph.apply_ok(write(create({}, class_name="Other"), knows(OTHER, ADA)))
    for operation in (create({}, class_name="Other"), knows(OTHER, BOB), delete(SECOND_EDGE)):
        assert graph.apply_refused(write(operation))[0] == "CONSTRAINT_VIOLATED"


def test_index_of_an_edge_field_follows_the_links(graph: Replica) -> None:
    add_vertex_class(graph, type="LINKLIST")
    graph.apply_ok(alter(new_index("Other", "out_Knows", kind="NOTUNIQUE", fields=[IndexField(name="out_Knows")])))
    graph.apply_ok(write(create({}, class_name="Other"), knows(OTHER, ADA), knows(OTHER, BOB)))
    entries = graph.read_index("Other.out_Knows")
    graph.apply_ok(write(delete(SECOND_EDGE)))
    assert len(entries) == 2
    assert graph.read_index("Other.out_Knows") == entries[1:]


def test_schema_change_cannot_take_records_out_of_the_graph(graph: Replica) -> None:
    def alter_class(name: str, cluster: int, *super_classes: str) -> SchemaChange:
        return SchemaChange(
            alter_class={"definition": {"name": name, "cluster_ids": [cluster], "super_classes": super_classes}}
        )

    graph.apply_ok(alter(SchemaChange(add_cluster={"class_name": "Knows", "cluster": "default"})))
    removals = [alter_class("Person", 6), SchemaChange(drop_cluster="knows"), alter_class("Knows", 3, "E")]
    for change in (*removals, alter_class("Knows", 7), alter_class("Person", 6, "V", "E")):
        assert "dangling edges" in graph.apply_refused(alter(change))[1]["detail"]
    graph.apply_ok(write(delete(EDGE)), alter(*removals))


@pytest.mark.parametrize(("class_name", "elements"), [("Person", "vertices"), ("knows", "edges")])
def test_class_with_vertices_or_edges_is_dropped_only_if_unsafe(graph: Replica, class_name: str, elements: str) -> None:
    assert f"contains {elements}" in graph.apply_refused(alter(SchemaChange(drop_class=class_name)))[1]["detail"]
    graph.apply_ok(alter(SchemaChange(drop_class=class_name, unsafe=True)))


def test_edge_just_before_the_drop_of_its_empty_class_prevents_the_drop(graph: Replica) -> None:
    graph.apply_ok(write(delete(EDGE)))

    created, dropped = graph(write(knows(ADA, EVE)), alter(SchemaChange(drop_class="Knows")))

    assert created.HasField("write")
    assert "contains edges" in dropped.failure.fields["detail"]


def test_edges_cannot_leave_the_graph_before_their_class_is_dropped(graph: Replica) -> None:
    release_edges = SchemaChange(alter_class={"definition": {"name": "Knows", "super_classes": ["E"]}})
    for unsafe in (False, True):
        changes = alter(release_edges, SchemaChange(drop_class="Knows", unsafe=unsafe))
        assert "dangling edges" in graph.apply_refused(changes)[1]["detail"]


@pytest.mark.extended
def test_full_vertex_refuses_new_edges_but_loses_old_ones(graph: Replica) -> None:
    free_bytes = RECORD_BYTES - len(read_record(graph, ADA).body) - len('"text":"",')
    graph.apply_ok(write(update(ADA, person(name="Ada", text="x" * free_bytes))))
    assert graph.apply_refused(write(knows(ADA, EVE)))[0] == "VERTEX_FULL"
    graph.apply_ok(write(delete(EDGE)), write(knows(ADA, EVE)))


@pytest.mark.parametrize(("vertices", "store_writes"), [([ADA] * 3, 1), ([ADA, BOB, EVE], 2)])
def test_pending_vertices_are_bounded_and_written_once(
    graph: Replica, monkeypatch: pytest.MonkeyPatch, vertices: list[RID], store_writes: int
) -> None:
    graph.apply_ok(write(*(update(rid, person(name=str(rid), text="x" * 10_000)) for rid in (ADA, BOB, EVE))))
    monkeypatch.setattr(replicated_state, "FLUSH_REWRITTEN_BYTES", 15_000)
    with mock.patch.object(graph.state.store, "commit", wraps=graph.state.store.commit) as commit:
        graph.apply_ok(*(write(knows(vertex, vertex)) for vertex in vertices))
    assert commit.call_count == store_writes


def test_new_link_stamps_the_page_and_outdates_earlier_versions(graph: Replica) -> None:
    [outcome] = graph.apply_ok(write(knows(ADA, ADA)))
    assert read_page_stamps(graph)[ADA.cluster, 0] == outcome.write.index
    graph.apply_ok(write(delete(EVE)), write(put(*EVE.parts, b'{"@class":"Person"}')))
    assert read_record(graph, EVE).version > read_record(graph, ADA).version


def test_refusal_is_the_same_after_a_restart(graph: Replica) -> None:
    two_faults = write(knows(ADA, None), knows_by_name("Ada", "Nobody"))
    [before] = graph(two_faults)
    graph.reopen()
    [after] = graph(two_faults)
    assert before.HasField("failure")
    assert after.failure == before.failure


def test_native_creates_match_the_reference(
    graph: Replica, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = [write(create({"in_stock": 1}, class_name="V")), write(knows(EVE, "#6:2"), knows(BOB, ADA))]
    commands += [write(knows_by_name("Eve", "Bob"), knows(ADA, EVE), knows_by_name("Bob", "Bob", since=1))]
    commands += [write(*operations) for operations, _ in REFUSED.values()]
    outcomes = graph(*commands)
    monkeypatch.setattr(applier, "created_records", lambda *_: None)
    reference = build_graph(tmp_path_factory.mktemp("reference"))
    assert reference(*commands) == outcomes
    assert dump_store(reference.state.store) == dump_store(graph.state.store)
    reference.state.close()
