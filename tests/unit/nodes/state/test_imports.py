"""An import stores records unchanged."""

from pathlib import Path
from typing import Any

import pytest

from quiesce.errors import UnknownRecordCluster
from quiesce.internal.v1 import peer_pb2
from quiesce.v1 import databases_pb2 as db
from quiesce.v1 import records_pb2
from quiesce.v1.records_pb2 import RecordId
from quiesce_node.store.engine import PAGES
from tests.support.nodes.entries import (
    BLOB,
    Replica,
    alter,
    body,
    command,
    create,
    create_in,
    delete,
    dump_store,
    fill,
    new_class,
    new_database,
    new_index,
    scan_cluster,
    update,
    write,
)

PERSON = 14
BYTES = 15
PUBLISH = command(publish_database=db.PublishDatabaseRequest(name="people"))


def person(position: int, name: str, version: int = 1) -> tuple[int, int, bytes]:
    return position, version, body("Person", name=name)


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    replica = Replica(tmp_path)
    clusters = [db.RecordCluster(id=PERSON, name="person"), db.RecordCluster(id=BYTES, name="bytes")]
    replica.apply_ok(new_database(importing=True), alter(*(db.SchemaChange(create_cluster=one) for one in clusters)))
    replica.apply_ok(alter(new_class("Person", cluster_ids=[PERSON]), new_index("Person", "name")))
    return replica


def records(replica: Replica, cluster: int) -> list[tuple[int, int, bytes]]:
    with replica.state.store.open_view() as view:
        return [(r.position, r.version, r.body) for batch in scan_cluster(view, "people", cluster) for r in batch]


def test_bulk_load_keeps_positions_and_versions(replica: Replica) -> None:
    # 2**30 - 1 is MAX_IMPORTED_VERSION.
    given = [person(5, "Ada", 4), person(9, "Bob"), person(2_000, "Eve", 2**30 - 1)]
    [written] = replica.write(fill(PERSON, *given)).write.written
    assert (written.cluster, written.position, written.version) == (PERSON, 2_000, 2**30 - 1)
    replica.write(fill(BYTES, (0, 1, b"\xff"), kind=BLOB))
    assert len(dump_store(replica.state.store)[PAGES]) == 3
    replica.apply_ok(PUBLISH)
    assert records(replica, PERSON) == given
    assert records(replica, BYTES) == [(0, 1, b"\xff")]
    with replica.state.store.open_view() as view:
        found = {one.id: (one.records, one.next_position) for one in view.get_database("people").clusters}
        [match] = view.lookup("people", "Person.name", [b'["Bob"]'], 0)
    assert found == {PERSON: (3, 2_001), BYTES: (1, 1)}
    assert [one.position for one in match.records] == [9]
    assert replica.write(create("Person", name="Joe")).write.written[0].position == 2_001


def test_bulk_loads_may_be_reordered_and_repeated(replica: Replica) -> None:
    replica.write(fill(PERSON, person(8, "Ada"), person(9, "Bob")))
    replica.write(fill(PERSON, person(1, "Eve"), person(8, "Ada"), person(12, "Joe")))
    before = dump_store(replica.state.store)
    replica.write(fill(PERSON, person(8, "Ada"), person(9, "Bob")), fill(PERSON, person(9, "Bob")))
    assert dump_store(replica.state.store) == before
    replica.apply_ok(PUBLISH)
    assert [position for position, _, _ in records(replica, PERSON)] == [1, 8, 9, 12]
    with replica.state.store.open_view() as view:
        assert next(one.records for one in view.get_database("people").clusters if one.id == PERSON) == 4


def test_bulk_loads_in_one_batch_see_each_other(replica: Replica) -> None:
    both = fill(PERSON, person(8, "Ada")), fill(PERSON, person(3, "Bob"), person(8, "Ada"))
    replica.write(*both)
    replica.apply_ok(PUBLISH)
    assert [position for position, _, _ in records(replica, PERSON)] == [3, 8]


def test_refused_bulk_load_changes_nothing(replica: Replica) -> None:
    replica.write(fill(PERSON, person(9, "Ada")))
    before = dump_store(replica.state.store)
    uneven = fill(PERSON, person(3, "Bob"))
    uneven.fill.versions.append(1)

    def refused(*operations: records_pb2.Operation) -> Any:
        reason = replica.apply_refused(write(*operations))[0]
        assert dump_store(replica.state.store) == before
        return reason

    assert refused(fill(PERSON, person(3, "Bob"), (9, 1, b'{"other":1}'))) == "INVALID_REQUEST"
    assert refused(fill(PERSON, person(3, "Bob"), person(4, "Ada"))) == "DUPLICATE_KEY"
    assert refused(fill(PERSON, person(3, "Bob"), person(4, "Bob"))) == "DUPLICATE_KEY"
    assert refused(fill(PERSON, person(3, "Bob"), (4, 1, b"[]"))) == "INVALID_DOCUMENT"
    assert refused(fill(PERSON, person(3, "Bob")), fill(PERSON, (4, 1, b"{"))) == "INVALID_DOCUMENT"
    # Documents are validated even if no index needs to parse them.
    assert refused(fill(BYTES, (3, 1, b"{}"), (4, 1, b'{"a":1,}'))) == "INVALID_DOCUMENT"
    assert refused(fill(PERSON, person(4, "Bob"), person(3, "Eve"))) == "INVALID_REQUEST"
    assert refused(fill(PERSON, person(3, "Bob"), person(3, "Bob"))) == "INVALID_REQUEST"
    assert refused(fill(PERSON, person(2**62, "Bob"))) == "INVALID_REQUEST"
    assert refused(fill(PERSON, person(3, "Bob", 2**30))) == "INVALID_REQUEST"
    assert refused(uneven) == refused(fill(PERSON)) == "INVALID_REQUEST"
    assert refused(fill(PERSON, person(3, "Bob"), kind=0)) == "INVALID_REQUEST"
    assert refused(fill(99, person(3, "Bob"))) == "UNKNOWN_RECORD_CLUSTER"


@pytest.mark.parametrize(
    ("record", "value"),
    [
        # The error reports the highest allowed position, 2**62 - 1.
        ((2**62, 1, b"{}"), "4611686018427387903"),
        ((7, 2**30, b"{}"), "1073741824"),
        ((7, 1, b'{"a":1e99999}'), "1e99999"),
    ],
)
def test_an_error_names_the_record_and_the_value(replica: Replica, record: tuple[int, int, bytes], value: str) -> None:
    _, fields = replica.apply_refused(write(fill(BYTES, (3, 1, b"{}"), record)))
    text = " ".join(fields.values())
    assert f"#{BYTES}:{record[0]}" in text
    assert value in text


def test_only_bulk_loads_during_import_and_none_after(replica: Replica) -> None:
    replica.write(fill(PERSON, person(9, "Ada")))
    for one in (create_in(PERSON, body("Person", name="Bob")), create("Person", name="Bob"), delete(PERSON, 9)):
        assert replica.apply_refused(write(one))[0] == "DATABASE_IMPORTING"
    replica.apply_ok(PUBLISH)
    assert replica.apply_refused(write(fill(PERSON, person(10, "Bob"))))[0] == "DATABASE_NOT_IMPORTING"


def replace(name: str) -> peer_pb2.Command:
    return command(publish_database=db.PublishDatabaseRequest(name="people", replaces=name))


def test_import_replaces_empty_database(replica: Replica) -> None:
    replica.write(fill(PERSON, person(9, "Ada")))
    replica.apply_ok(new_database("shop"), alter(new_class("Goods"), new_index("Goods", "name"), database="shop"))
    imported = replica.apply_ok(replace("shop"))[0].database
    assert (imported.name, imported.state) == ("shop", db.DATABASE_STATE_ONLINE)
    assert [one.name for one in imported.classes] == ["Person"]
    for _ in range(2):
        assert list(replica.state.store.state.databases) == ["shop"]
        assert replica.read_bodies(PERSON, "shop") == [person(9, "Ada")[2]]
        replica.reopen()


def test_an_import_does_not_replace_records_or_another_import(replica: Replica) -> None:
    replica.apply_ok(
        new_database("shop"), alter(new_class("Goods"), database="shop"), new_database("other", importing=True)
    )
    replica.apply_ok(write(create("Goods", name="x"), database="shop"))
    before = dump_store(replica.state.store)
    assert replica.apply_refused(replace("shop"))[0] == "DATABASE_NOT_EMPTY"
    assert replica.apply_refused(replace("other"))[0] == "DATABASE_IMPORTING"
    assert replica.apply_refused(replace("people"))[0] == "DATABASE_IMPORTING"
    assert replica.apply_refused(replace("nothing"))[0] == "UNKNOWN_DATABASE"
    assert dump_store(replica.state.store) == before


# Record cluster ids. In a new database, V and E use 4 and 5, so Person gets 6.
EXISTING = 6
FILLED = 14


def new_cluster(name: str, criteria: int = 0) -> db.SchemaChange:
    return db.SchemaChange(create_cluster=db.RecordCluster(name=name, id=criteria, importing=True))


def publish(name: str) -> db.SchemaChange:
    return db.SchemaChange(publish_cluster=name)


def assign_cluster(class_name: str, cluster: str) -> db.SchemaChange:
    return db.SchemaChange(add_cluster=db.AddRecordCluster(class_name=class_name, cluster=cluster))


def bulk_load_person(position: int, version: int = 7, **fields: Any) -> Any:
    return write(fill(FILLED, (position, version, body("Person", **fields))))


@pytest.fixture
def merging(tmp_path: Path) -> Replica:
    merging = Replica(tmp_path)
    merging.apply_ok(new_database(), alter(new_class("Person"), new_index("Person", "name")))
    merging.apply_ok(write(create("Person", name="Ada")), alter(new_cluster("more", FILLED)))
    return merging


def test_importing_cluster_is_invisible(merging: Replica) -> None:
    merging.apply_ok(bulk_load_person(3, name="Bob"), bulk_load_person(9, name="Ada"))
    with merging.state.store.open_view() as view:
        assert view.get("people", [RecordId(cluster=FILLED, position=3)]).records == []
        with pytest.raises(UnknownRecordCluster):
            scan_cluster(view, "people", FILLED)
        assert view.list_class_clusters("people", "Person") == [EXISTING]
    changes = update(FILLED, 3, body("Person")), delete(FILLED, 3), create_in(FILLED, body("Person"))
    for change in changes:
        assert merging.apply_refused(write(change))[0] == "UNKNOWN_RECORD_CLUSTER"
    assert merging.apply_refused(alter(assign_cluster("Person", "more")))[0] == "INVALID_SCHEMA_CHANGE"
    assert merging.apply_refused(alter(new_class("Other", cluster_ids=[FILLED])))[0] == "INVALID_SCHEMA_CHANGE"


def test_cluster_is_published_atomically_with_its_index(merging: Replica) -> None:
    merging.apply_ok(bulk_load_person(3, name="Bob"), alter(publish("more"), assign_cluster("Person", "more")))
    with merging.state.store.open_view() as view:
        [match] = view.lookup("people", "Person.name", [b'["Bob"]'], 0)
        assert [(one.cluster, one.position, one.version) for one in match.records] == [(FILLED, 3, 7)]
        assert view.list_class_clusters("people", "Person") == [EXISTING, FILLED]
    # Once published, it is an ordinary record cluster.
    merging.apply_ok(write(update(FILLED, 3, body("Person", name="Bobby"))))
    assert merging.apply_refused(bulk_load_person(10, name="Eve"))[0] == "DATABASE_NOT_IMPORTING"
    assert merging.apply_refused(alter(publish("more"), assign_cluster("Person", "more")))[0] == "INVALID_SCHEMA_CHANGE"


def test_exported_definitions_are_published_with_cluster(merging: Replica) -> None:
    """Definitions that only OrientDB uses are preserved, as they are in a full import."""
    regexp = db.PropertyDefinition(name="name", type="STRING", regexp="(?=.*[0-9]).*")
    definitions = [new_class("Odd", properties=[regexp]), new_index("Odd", "name", kind="FULLTEXT")]
    assert merging.apply_refused(alter(*definitions))[0] == "INVALID_SCHEMA_CHANGE"
    merging.apply_ok(alter(publish("more"), *definitions))


def test_duplicate_key_on_publish_changes_nothing(merging: Replica) -> None:
    merging.apply_ok(bulk_load_person(3, name="Bob"), bulk_load_person(4, name="Ada"))
    reason, fields = merging.apply_refused(alter(publish("more"), new_class("Added"), assign_cluster("Person", "more")))
    assert reason == "DUPLICATE_KEY"
    assert {fields["rid"], fields["other"]} == {f"#{EXISTING}:0", f"#{FILLED}:4"}
    with merging.state.store.open_view() as view:
        assert [one.name for one in view.get_database("people").clusters if one.importing] == ["more"]
        assert view.lookup("people", "Person.name", [b'["Bob"]'], 0)[0].records == []
    merging.apply_ok(alter(db.SchemaChange(drop_cluster="more")))


def test_importing_cluster_gets_unused_id(merging: Replica) -> None:
    merging.apply_ok(alter(db.SchemaChange(drop_cluster="more")), alter(new_cluster("again", FILLED)))
    merging.apply_ok(alter(new_cluster("wished", 40)), alter(new_cluster("any")))
    with merging.state.store.open_view() as view:
        found = {one.name: one.id for one in view.get_database("people").clusters if one.importing}
    assert found == {"again": FILLED + 1, "wished": 40, "any": 41}


def test_reserved_ids_are_not_used(merging: Replica) -> None:
    def reserve(cluster: int, following: int) -> db.SchemaChange:
        return db.SchemaChange(reserve_ids=db.ReserveIds(cluster=cluster, next_position=following))

    merging.apply_ok(alter(reserve(EXISTING, 100), reserve(EXISTING, 50), reserve(60, 7)))
    merging.apply_ok(write(create("Person", name="Bob")), alter(new_class("Later")))
    with merging.state.store.open_view() as view:
        assert view.get("people", [RecordId(cluster=EXISTING, position=100)]).records
        assert view.list_class_clusters("people", "Later") == [61]
    assert merging.apply_refused(alter(reserve(40_000, 1)))[0] == "INVALID_SCHEMA_CHANGE"
