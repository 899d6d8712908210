"""Records come back under their old ids, with versions that no client has seen."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.v1 import databases_pb2 as db
from quiesce_node.store import keys
from quiesce_node.store.engine import META
from tests.support.nodes import checksums
from tests.support.nodes.entries import (
    BLOB,
    PERSON,
    Replica,
    alter,
    body,
    command,
    create,
    delete,
    new_class,
    new_database,
    new_index,
    put,
    read_page_stamps,
    update,
    write,
)
from tests.support.nodes.restored import new_replica
from tests.support.sampling import examples

ADA = body("Person", name="Ada")
BOB = body("Person", name="Bob")


def open_people(directory: Path) -> Replica:
    """Return a replica in which Ada (#6:0) is deleted, and Bob (#6:1) exists."""
    replica = new_replica(directory)
    name = db.PropertyDefinition(name="name", type="STRING", mandatory=True)
    replica.apply_ok(
        new_database(),
        alter(new_class("Person", properties=[name]), new_index("Person", "name")),
    )
    replica.apply_ok(write(create("Person", name="Ada"), create("Person", name="Bob")), write(delete(PERSON, 0)))
    return replica


@pytest.fixture
def people(tmp_path: Path) -> Iterator[Replica]:
    replica = open_people(tmp_path)
    yield replica
    replica.state.close()


def test_put_keeps_index_count_stamp_and_checksum(people: Replica) -> None:
    [written] = people.write(put(PERSON, 0, ADA, min_version=7)).write.written
    assert (written.position, written.version) == (0, 7)
    assert people.read_bodies(PERSON) == [ADA, BOB]
    assert [position for _, _, position in people.read_index("Person.name")] == [0, 1]
    assert read_page_stamps(people)[PERSON, 0] == people.state.applied[0]
    with people.state.store.open_view() as view:
        cluster = view.get_database("people").clusters[PERSON]
    assert (cluster.records, cluster.next_position) == (2, 2)
    checksums.assert_checksums_match(people)


def test_put_takes_a_key_that_another_put_releases(people: Replica) -> None:
    people.apply_ok(write(put(PERSON, 0, BOB), put(PERSON, 1, ADA, 1)))
    assert people.read_bodies(PERSON) == [BOB, ADA]
    checksums.assert_checksums_match(people)


def test_put_is_refused_without_a_trace(people: Replica) -> None:
    for operation, reason in (
        (put(PERSON, 2, ADA), "INVALID_REQUEST"),
        (put(PERSON, 0, ADA, min_version=keys.MAX_VERSION + 1), "INVALID_REQUEST"),
        (put(PERSON, 0, ADA, kind=BLOB), "INVALID_REQUEST"),
        (put(PERSON, 0, ADA, kind=0), "INVALID_REQUEST"),
        (put(PERSON, 1, ADA), "STALE_VERSION"),
        (put(PERSON, 1, ADA, 2), "STALE_VERSION"),
        (put(PERSON, 0, ADA, 1), "UNKNOWN_RECORD"),
        (put(PERSON, 0, BOB), "DUPLICATE_KEY"),
        (put(PERSON, 0, body("Person")), "CONSTRAINT_VIOLATED"),
        (put(PERSON, 0, body("V", name="Ada")), "INVALID_DOCUMENT"),
        (put(PERSON, 0, b"{"), "INVALID_DOCUMENT"),
        (put(9, 0, ADA), "UNKNOWN_RECORD_CLUSTER"),
    ):
        assert people.apply_refused(write(operation))[0] == reason


@settings(max_examples=examples(50), deadline=None)
@given(st.lists(st.sampled_from(["update", "update", "delete", "drop", "restart"]), max_size=12))
def test_a_record_never_has_a_version_twice(actions: list[str]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        replica = open_people(Path(directory))
        version = 1
        for action in actions:
            if action == "restart":
                replica.reopen()
                continue
            if action == "delete":
                replica.apply_ok(write(delete(PERSON, 1)))
            elif action == "drop":
                cluster = db.SchemaChange(create_cluster=db.RecordCluster(id=PERSON, name="person"))
                replica.apply_ok(alter(db.SchemaChange(drop_class="Person")))
                replica.apply_ok(alter(cluster, new_class("Person", cluster_ids=[PERSON])))
            [written] = replica.write((update if action == "update" else put)(PERSON, 1, BOB)).write.written
            assert written.version > version
            version = written.version
        replica.state.close()


def test_highest_versions_end_with_their_database(tmp_path: Path) -> None:
    replica = open_people(tmp_path)
    replica.apply_ok(write(update(PERSON, 1, BOB)))
    assert len(list(replica.state.store.engine.scan(META, *keys.get_highest_versions_range(1)))) == 1
    replica.apply_ok(command(drop_database=db.DropDatabaseRequest(name="people")))
    assert not list(replica.state.store.engine.scan(META, *keys.get_highest_versions_range(1)))
    replica.state.close()
