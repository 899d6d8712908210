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
from tests.support.nodes.entries import (
    Replica,
    alter,
    alter_in_steps,
    body,
    build_index_step,
    command,
    create,
    delete,
    dump_store,
    new_class,
    new_database,
    new_index,
    update,
    write,
)
from tests.support.sampling import examples

# Unicode 16 folds the first letter to the second one. In Unicode 14 they are not related.
CAPITAL, SMALL = "\ua7cb", "\u0264"
CLUSTER = 6
INDEX = "U.name"
LEVEL_3 = command(raise_level=ClusterLevel(level=3, version="0.3.0"))


@contextlib.contextmanager
def version_0_2_0(*, python_3_14: bool) -> Iterator[None]:
    """Let writes use the keys of an interpreter, and correct nothing."""
    fold = (lambda text: text.casefold().replace(CAPITAL, SMALL)) if python_3_14 else fold_case
    with (
        mock.patch("quiesce.indexing.fold_case", fold),
        mock.patch("nodes.state.rebuilds.needs_rebuild", return_value=False),
    ):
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
            replica.apply_ok(new_database(), alter(new_class("U"), *indexes))
            yield replica
        finally:
            replica.state.close()


@pytest.fixture
def replica() -> Iterator[Replica]:
    with replica_with(ci_index()) as created:
        yield created


def step(records: int = 1) -> Command:
    return command(rebuild_index=BuildIndex(database_id=1, index_id=1, records=records, bytes=1 << 20))


def find_rebuild(replica: Replica) -> db.IndexBuild | None:
    with replica.state.store.open_view() as view:
        return view.get_database("people").rebuilds.get(INDEX)


def finish_rebuild(replica: Replica) -> None:
    for _ in range(3):
        replica.apply_ok(step(1_000))
    assert find_rebuild(replica) is None


def look_up(replica: Replica, name: str) -> list[int]:
    with replica.state.store.open_view() as view:
        [match] = view.lookup("people", INDEX, [json.dumps([name]).encode()], 0)
    return sorted(record.position for record in match.records)


def check_problems(replica: Replica) -> list[str]:
    store, problems = replica.state.store, []
    schemas = {schema.id: schema for schema in store.state.databases.values()}
    check = IndexCheck(store.engine, schemas, store.state.level.level, lambda _, text: problems.append(text), print)
    for key, value in store.engine.scan(RECORDS, b"", keys.get_prefix_end(b"")):
        check.add_expected_entries(*keys.RECORD.unpack(key), keys.split_record(value)[2])
    check.compare_entries({}, problems.append)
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
@settings(max_examples=examples(60), deadline=None)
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
            assert find_rebuild(moved) == find_rebuild(reference)
            assert not check_problems(moved)
        for replica in (reference, moved):
            replica.apply_ok(LEVEL_3)
            finish_rebuild(replica)
        assert dump_store(moved.state.store) == dump_store(reference.state.store)


def has_lost_entries(reference: Replica, moved: Replica) -> bool:
    """A change of Python could delete the only entry for two items of a list. Only the rebuild brings it back."""
    return any(
        not {key, key.replace(CAPITAL.encode(), SMALL.encode())}
        & {entry[0] for entry in moved.read_index(INDEX) if entry[1:] == tuple(rid)}
        for key, *rid in reference.read_index(INDEX)
    )


def test_index_of_python_3_14_is_right_before_its_rebuild(replica):
    with version_0_2_0(python_3_14=True):
        replica.apply_ok(write(create("U", name=CAPITAL), create("U", name=CAPITAL + "x")))
    replica.apply_ok(LEVEL_3)
    assert (look_up(replica, CAPITAL + "X"), look_up(replica, SMALL + "x")) == ([1], [])
    assert replica.apply_refused(write(create("U", name=CAPITAL + "X")))[0] == "DUPLICATE_KEY"
    replica.apply_ok(write(create("U", name=SMALL), delete(CLUSTER, 1)))
    assert [look_up(replica, name) for name in (CAPITAL, SMALL, CAPITAL + "x")] == [[0], [2], []]
    assert len(replica.read_index(INDEX)) == 2


def test_rebuild_removes_stale_entries_of_python_3_14_and_survives_restarts(replica):
    with version_0_2_0(python_3_14=True):
        replica.apply_ok(write(*(create("U", name=f"{CAPITAL}{number}") for number in range(3))))
    with version_0_2_0(python_3_14=False):
        replica.apply_ok(write(delete(CLUSTER, 1)))
    assert len(replica.read_index(INDEX)) == 3, "the entry of the deleted record has stayed"
    assert look_up(replica, SMALL + "1") == []
    assert not check_problems(replica)
    before = SnapshotReader(replica.state.store.engine).list_databases()
    replica.apply_ok(LEVEL_3)
    steps = 0
    while find_rebuild(replica) is not None:
        assert SnapshotReader(replica.state.store.engine).list_databases() == before
        replica.apply_ok(step())
        replica.reopen()
        steps += 1
        assert steps < 10
    assert steps > 4
    assert [key for key, *_ in replica.read_index(INDEX)] == [
        f"\x02{CAPITAL}{number}\0\0".encode() for number in (0, 2)
    ]


@pytest.mark.parametrize("deleted", [0, 1])
def test_rebuild_waits_at_a_duplicate_and_loses_no_record(replica, deleted):
    for python_3_14 in (False, True):
        with version_0_2_0(python_3_14=python_3_14):
            replica.apply_ok(write(create("U", name=CAPITAL)))
    replica.apply_ok(LEVEL_3, *[step(100)] * 3)
    status = find_rebuild(replica)
    assert (status.failure, status.fields["rid"], status.fields["other"]) == ("DUPLICATE_KEY", "#6:0", "#6:1")
    assert look_up(replica, CAPITAL) == [0, 1]
    assert replica.apply_refused(write(create("U", name=CAPITAL)))[0] == "DUPLICATE_KEY"
    replica.apply_ok(write(delete(CLUSTER, deleted)))
    assert replica.apply_refused(write(create("U", name=CAPITAL)))[0] == "DUPLICATE_KEY"
    finish_rebuild(replica)
    assert [position for *_, position in replica.read_index(INDEX)] == look_up(replica, CAPITAL) == [1 - deleted]
    assert not check_problems(replica)


def test_rebuild_keeps_the_owners_of_a_dictionary():
    with replica_with(ci_index("DICTIONARY")) as replica:
        with version_0_2_0(python_3_14=True):
            replica.apply_ok(*(write(create("U", name=name)) for name in ("x", CAPITAL, SMALL + "1", SMALL + "1")))
            replica.apply_ok(write(update(CLUSTER, 0, body("U", name=CAPITAL)), delete(CLUSTER, 3)))
        replica.apply_ok(LEVEL_3)
        finish_rebuild(replica)
        assert replica.read_index(INDEX) == [(f"\x02{CAPITAL}\0\0".encode(), CLUSTER, 0)]


def test_only_the_ci_fields_of_a_composite_key_have_later_letters():
    fields = [db.IndexField(name="exact", key_type="STRING"), db.IndexField(name="name", key_type="ANY", collate="ci")]
    with replica_with(new_index("U", "name", fields=fields)) as replica:
        with version_0_2_0(python_3_14=True):
            replica.apply_ok(write(create("U", exact=CAPITAL, name=CAPITAL)))
        assert replica.apply_refused(write(create("U", exact=CAPITAL, name=CAPITAL)))[0] == "DUPLICATE_KEY"


def test_rebuild_follows_an_unfinished_build():
    with replica_with() as replica:
        replica.apply_ok(write(create("U", name=CAPITAL), create("U", name=CAPITAL + "x")), alter_in_steps(ci_index()))
        with version_0_2_0(python_3_14=True):
            replica.apply_ok(build_index_step())
        replica.apply_ok(LEVEL_3, *[step(100)] * 3, build_index_step(records=100))
        finish_rebuild(replica)
        assert not check_problems(replica)


def test_rebuild_of_a_dropped_index_ends(replica):
    replica.apply_ok(LEVEL_3, alter(db.SchemaChange(drop_index=INDEX)), step())
    with replica.state.store.open_view() as view:
        assert not view.read_unfinished_rebuilds()
