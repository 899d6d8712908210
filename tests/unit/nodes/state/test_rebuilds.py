"""`ci` indexes that version 0.2.0 wrote with any versions of Python are right before and after their rebuild."""

import contextlib
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nodes.offline.check_content import IndexCheck
from nodes.store import keys
from nodes.store.checkpoint_reader import SnapshotReader
from nodes.store.engine import RECORDS
from quiesce.unicode import fold_case
from quiesce.v1 import database_pb2 as db
from quiesce.v1 import record_pb2
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.peer_pb2 import BuildIndex, Command
from tests.unit.nodes.state.entries import (
    Replica,
    alter,
    body,
    build,
    command,
    content,
    create,
    delete,
    in_steps,
    new_class,
    new_database,
    new_index,
    update,
    write,
)

# Unicode 16 folds the first letter to the second one. In Unicode 14 they are not related.
CAPITAL, SMALL = "\ua7cb", "\u0264"
CLUSTER = 6
INDEX = "U.name"
LEVEL_3 = command(raise_level=ClusterLevel(level=3, version="0.3.0"))


@contextlib.contextmanager
def version_0_2_0(*, python_3_14: bool) -> Iterator[None]:
    """Let writes use the keys of an interpreter, and correct nothing."""
    fold = (lambda text: text.casefold().replace(CAPITAL, SMALL)) if python_3_14 else fold_case
    with mock.patch("quiesce.indexing.fold_case", fold), mock.patch("nodes.state.writes.has_later_letters") as later:
        later.return_value = False
        yield


def ci_index(kind: str = "UNIQUE", by: db.IndexField.By.ValueType = db.IndexField.BY_VALUE) -> db.SchemaChange:
    return new_index(
        "U", "name", kind=kind, fields=[db.IndexField(name="name", key_type="STRING", collate="ci", by=by)]
    )


@contextlib.contextmanager
def replica_with(*indexes: db.SchemaChange) -> Iterator[Replica]:
    with tempfile.TemporaryDirectory() as directory:
        replica = Replica(Path(directory))
        try:
            replica.ok(new_database(), alter(new_class("U"), *indexes))
            yield replica
        finally:
            replica.state.close()


@pytest.fixture
def replica() -> Iterator[Replica]:
    with replica_with(ci_index()) as created:
        yield created


def step(records: int = 1) -> Command:
    return command(rebuild_index=BuildIndex(database_id=1, index_id=1, records=records, bytes=1 << 20))


def rebuild_of(replica: Replica) -> db.IndexBuild | None:
    with replica.state.store.view() as view:
        return view.database("people").rebuilds.get(INDEX)


def finish_rebuild(replica: Replica) -> None:
    for _ in range(3):
        replica.ok(step(1_000))
    assert rebuild_of(replica) is None


def look_up(replica: Replica, name: str) -> list[int]:
    with replica.state.store.view() as view:
        [match] = view.lookup("people", INDEX, [json.dumps([name]).encode()], 0)
    return sorted(record.position for record in match.records)


def check_problems(replica: Replica) -> list[str]:
    store, problems = replica.state.store, []
    schemas = {schema.id: schema for schema in store.state.databases.values()}
    check = IndexCheck(store.engine, schemas, store.state.level.level, lambda _, text: problems.append(text), print)
    for key, value in store.engine.scan(RECORDS, b"", keys.after(b"")):
        check.take(*keys.RECORD.unpack(key), keys.split_record(value)[2])
    check.compare({}, problems.append)
    return problems


NAMES = [CAPITAL, SMALL, CAPITAL + SMALL, SMALL + SMALL, "É", "a"]
VALUES = st.lists(st.sampled_from(NAMES), max_size=2)
POSITIONS = st.integers(0, 3)
OPERATIONS = st.one_of(
    VALUES.map(lambda names: create("U", name=names)),
    st.builds(lambda position, names: update(CLUSTER, position, body("U", name=names)), POSITIONS, VALUES),
    POSITIONS.map(lambda position: delete(CLUSTER, position)),
)
EXPECTATIONS = st.sampled_from(NAMES).map(
    lambda name: record_pb2.Operation(expect={"free_key": {"index_name": INDEX, "key": json.dumps([name]).encode()}})
)
WRITES = st.lists(OPERATIONS | EXPECTATIONS, min_size=1, max_size=2).map(lambda operations: write(*operations))


@pytest.mark.parametrize("kind", ["UNIQUE", "NOTUNIQUE"])
@settings(max_examples=25, deadline=None)
@given(
    history=st.lists(st.tuples(OPERATIONS, st.booleans()), min_size=4, max_size=10),
    commands=st.lists(WRITES | st.sampled_from([LEVEL_3, step(), step(2)]), min_size=4, max_size=12),
)
def test_replicas_agree_whichever_python_wrote_their_index(kind, history, commands):
    index = ci_index(kind, db.IndexField.BY_ITEM)
    with replica_with(index) as reference, replica_with(index) as moved:
        for operation, python_3_14 in history:
            outcome = reference.write(operation)
            with version_0_2_0(python_3_14=python_3_14):
                if moved.write(operation).HasField("failure") != outcome.HasField("failure"):
                    # The records differ now. No rebuild can correct that.
                    return
        if has_lost_entries(reference, moved):
            commands = []
        for next_command in commands:
            assert moved(next_command) == reference(next_command)
            assert [look_up(moved, name) for name in NAMES] == [look_up(reference, name) for name in NAMES]
            assert rebuild_of(moved) == rebuild_of(reference)
            assert not check_problems(moved)
        for replica in (reference, moved):
            replica.ok(LEVEL_3)
            finish_rebuild(replica)
        assert content(moved.state.store) == content(reference.state.store)


def has_lost_entries(reference: Replica, moved: Replica) -> bool:
    """A change of Python could delete the only entry for two items of a list. Only the rebuild brings it back."""
    return any(
        not {key, key.replace(CAPITAL.encode(), SMALL.encode())}
        & {entry[0] for entry in moved.index(INDEX) if entry[1:] == tuple(rid)}
        for key, *rid in reference.index(INDEX)
    )


def test_index_of_python_3_14_is_right_before_its_rebuild(replica):
    with version_0_2_0(python_3_14=True):
        replica.ok(write(create("U", name=CAPITAL), create("U", name=CAPITAL + "x")))
    replica.ok(LEVEL_3)
    assert (look_up(replica, CAPITAL + "X"), look_up(replica, SMALL + "x")) == ([1], [])
    assert replica.refused(write(create("U", name=CAPITAL + "X")))[0] == "DUPLICATE_KEY"
    replica.ok(write(create("U", name=SMALL), delete(CLUSTER, 1)))
    assert [look_up(replica, name) for name in (CAPITAL, SMALL, CAPITAL + "x")] == [[0], [2], []]
    assert len(replica.index(INDEX)) == 2


def test_rebuild_removes_stale_entries_of_python_3_14_and_survives_restarts(replica):
    with version_0_2_0(python_3_14=True):
        replica.ok(write(*(create("U", name=f"{CAPITAL}{number}") for number in range(3))))
    with version_0_2_0(python_3_14=False):
        replica.ok(write(delete(CLUSTER, 1)))
    assert look_up(replica, SMALL + "1") == []
    assert not check_problems(replica)
    before = SnapshotReader(replica.state.store.engine).databases()
    replica.ok(LEVEL_3)
    steps = 0
    while rebuild_of(replica) is not None:
        assert SnapshotReader(replica.state.store.engine).databases() == before
        replica.ok(step())
        replica.reopen()
        steps += 1
        assert steps < 10
    assert steps > 4
    assert [key for key, *_ in replica.index(INDEX)] == [f"\x02{CAPITAL}{number}\0\0".encode() for number in (0, 2)]


@pytest.mark.parametrize("deleted", [0, 1])
def test_rebuild_waits_at_a_duplicate_and_loses_no_record(replica, deleted):
    for python_3_14 in (False, True):
        with version_0_2_0(python_3_14=python_3_14):
            replica.ok(write(create("U", name=CAPITAL)))
    replica.ok(LEVEL_3, *[step(100)] * 3)
    status = rebuild_of(replica)
    assert (status.failure, status.fields["rid"], status.fields["other"]) == ("DUPLICATE_KEY", "#6:0", "#6:1")
    assert look_up(replica, CAPITAL) == [0, 1]
    assert replica.refused(write(create("U", name=CAPITAL)))[0] == "DUPLICATE_KEY"
    replica.ok(write(delete(CLUSTER, deleted)))
    assert replica.refused(write(create("U", name=CAPITAL)))[0] == "DUPLICATE_KEY"
    finish_rebuild(replica)
    assert [position for *_, position in replica.index(INDEX)] == look_up(replica, CAPITAL) == [1 - deleted]
    assert not check_problems(replica)


def test_rebuild_keeps_the_owners_of_a_dictionary():
    with replica_with(ci_index("DICTIONARY")) as replica:
        with version_0_2_0(python_3_14=True):
            replica.ok(*(write(create("U", name=name)) for name in ("x", CAPITAL, SMALL + "1", SMALL + "1")))
            replica.ok(write(update(CLUSTER, 0, body("U", name=CAPITAL)), delete(CLUSTER, 3)))
        replica.ok(LEVEL_3)
        finish_rebuild(replica)
        assert replica.index(INDEX) == [(f"\x02{CAPITAL}\0\0".encode(), CLUSTER, 0)]


def test_only_the_ci_fields_of_a_composite_key_have_later_letters():
    fields = [db.IndexField(name="exact", key_type="STRING"), db.IndexField(name="name", key_type="ANY", collate="ci")]
    with replica_with(new_index("U", "name", fields=fields)) as replica:
        with version_0_2_0(python_3_14=True):
            replica.ok(write(create("U", exact=CAPITAL, name=CAPITAL)))
        assert replica.refused(write(create("U", exact=CAPITAL, name=CAPITAL)))[0] == "DUPLICATE_KEY"


def test_rebuild_follows_an_unfinished_build():
    with replica_with() as replica:
        replica.ok(write(create("U", name=CAPITAL), create("U", name=CAPITAL + "x")), in_steps(ci_index()))
        with version_0_2_0(python_3_14=True):
            replica.ok(build())
        replica.ok(LEVEL_3, *[step(100)] * 3, build(records=100))
        finish_rebuild(replica)
        assert not check_problems(replica)


def test_rebuild_of_a_dropped_index_ends(replica):
    replica.ok(LEVEL_3, alter(db.SchemaChange(drop_index=INDEX)), step())
    with replica.state.store.view() as view:
        assert not view.rebuilds()
