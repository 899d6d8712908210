"""No command may crash a replica. The entry stays in the log, so it would crash every replica on every restart."""

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quiesce.errors import QuiesceError, Scope
from quiesce.internal.v1 import peer_pb2
from quiesce.v1 import databases_pb2 as db
from quiesce_node.raft.applier import CommittedEntry
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState, commands, replicated_state
from quiesce_node.store import index_entries
from tests.support.nodes.entries import (
    Replica,
    alter,
    command,
    create,
    create_in,
    delete,
    dump_store,
    entry,
    fill,
    new_class,
    new_database,
    new_index,
    scan_cluster,
    update,
    write,
)
from tests.support.nodes.hostile_commands import COMMANDS, LOOKUP_KEYS, prelude
from tests.support.sampling import examples, sample

pytestmark = pytest.mark.extended


def apply_all(state: ReplicatedState, entries: list[CommittedEntry]) -> list[peer_pb2.Outcome]:
    return [outcome for _, outcome in state.apply(entries)]


def read_all(state: ReplicatedState, keys: list[bytes]) -> None:
    """Run every kind of read. Only typed errors are allowed."""
    with state.store.open_view() as view:
        for database in view.list_databases():
            for cluster in database.clusters:
                try_read(lambda c=cluster, d=database: list(scan_cluster(view, d.name, c.id)))
            for index in database.indexes:
                try_read(lambda i=index, d=database: list(view.scan_index(d.name, i.name)))
                for key in keys:
                    try_read(lambda i=index, d=database, k=key: view.lookup(d.name, i.name, [k], 0))


def try_read(read: Any) -> None:
    try:
        read()
    except QuiesceError as error:
        assert error.scope is Scope.COMMAND, error  # noqa: PT017 most reads succeed


@settings(deadline=None, max_examples=examples(75), suppress_health_check=list(HealthCheck))
@given(st.lists(COMMANDS, min_size=4, max_size=8), st.lists(LOOKUP_KEYS, max_size=2), st.data())
def test_no_command_crashes_a_replica(sent: list[peer_pb2.Command], keys: list[bytes], data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        # Force index entries to be written in several batches.
        patch.setattr(index_entries, "BATCH_RECORDS", 1)
        patch.setattr(replicated_state, "FLUSH_INDEX_BYTES", 1)
        # The catch-all for unexpected exceptions would hide gaps in validation, so make it fail the test.
        patch.setattr(
            "quiesce_node.state.commands.UnexpectedFault", lambda detail: pytest.fail(f"a command raised {detail}")
        )
        single = ReplicatedState(Path(directory, "single"), 1, hooks=OFFLINE_HOOKS)
        everything = [*prelude(), *sent]
        outcomes: list[peer_pb2.Outcome] = []
        for index, it in enumerate(everything, 1):
            before = dump_store(single.store)
            # State that expires as log time advances is not an effect of the command.
            moves = it.time_ms > single.store.state.log_time_ms
            [outcome] = apply_all(single, [entry(index, it)])
            assert outcome.WhichOneof("outcome")
            if outcome.HasField("failure") and not moves and not it.write.session_id:
                assert dump_store(single.store) == before, outcome
            if index == len(prelude()):
                assert not any(was.HasField("failure") for was in outcomes), outcomes
            outcomes.append(outcome)
        read_all(single, keys)
        expected = dump_store(single.store, progress=True)
        single.close()
        again = ReplicatedState(Path(directory, "single"), 1, hooks=OFFLINE_HOOKS)
        assert dump_store(again.store, progress=True) == expected
        again.close()
        # The same entries, handed over in other groups, and with a restart between.
        grouped = ReplicatedState(Path(directory, "grouped"), 2, hooks=OFFLINE_HOOKS)
        entries = [entry(index, it) for index, it in enumerate(everything, 1)]
        cut = data.draw(st.integers(0, len(entries)))
        found = apply_all(grouped, entries[:cut])
        grouped.close()
        grouped = ReplicatedState(Path(directory, "grouped"), 2, hooks=OFFLINE_HOOKS)
        found += apply_all(grouped, entries[cut:])
        assert dump_store(grouped.store, progress=True) == expected
        assert found == outcomes
        grouped.close()


# --- regression tests


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    made = Replica(tmp_path)
    made.apply_ok(new_database(), alter(new_class("A")))
    yield made
    made.state.close()


@pytest.mark.parametrize("name", ["@class", 'a"b', "a\\b", "a\0b", "a\nb"])
def test_index_on_field_name_invalid_for_struct(replica: Replica, name: str) -> None:
    replica.apply_ok(write(create("A", **{name: "A"}), create("A")))
    index = db.IndexDefinition(name="i", type="NOTUNIQUE", class_name="A", fields=[db.IndexField(name=name)])
    replica.apply_ok(alter(db.SchemaChange(create_index=index)))
    replica.apply_ok(write(create("A", **{name: "A"}), create("A")))
    assert len(replica.read_index("i")) == 4
    with replica.state.store.open_view() as view:
        [match] = view.lookup("people", "i", [b'["A"]'], 0)
    assert len(match.records) == (4 if name == "@class" else 2)


def test_property_with_name_invalid_for_struct(replica: Replica) -> None:
    declared = db.PropertyDefinition(name='a"b', type="STRING", mandatory=True)
    replica.apply_ok(alter(db.SchemaChange(create_property=db.CreateProperty(class_name="A", property=declared))))
    assert replica.apply_refused(write(create("A", k=1)))[0] == "CONSTRAINT_VIOLATED"
    replica.apply_ok(write(create("A", **{'a"b': "x"})))


def test_pattern_is_bounded(replica: Replica) -> None:
    # The limits are 100 nested groups and 4,096 characters.
    for pattern in ("(|" * 101 + ")" * 101, "a" * 5000):
        declared = db.PropertyDefinition(name="k", type="STRING", regexp=pattern)
        change = db.SchemaChange(create_property=db.CreateProperty(class_name="A", property=declared))
        assert replica.apply_refused(alter(change))[0] == "INVALID_SCHEMA_CHANGE"


def test_failed_change_restores_dictionary_key(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index_entries, "BATCH_RECORDS", 1)
    replica.apply_ok(alter(new_index("A", "k", kind="DICTIONARY"), new_index("A", "u")))
    replica.apply_ok(alter(db.SchemaChange(create_cluster=db.RecordCluster(id=20, name="loose"))))
    replica.apply_ok(write(create("A", k="x", u="1"), create_in(20, b'{"k":"x","u":"1"}')))
    before = replica.read_index("A.k")
    # The class would bring its records into both indexes, and the unique one has their key.
    taking = new_class("D", super_classes=["A"], cluster_ids=[20])
    assert replica.apply_refused(alter(taking))[0] == "DUPLICATE_KEY"
    assert replica.read_index("A.k") == before
    replica.apply_ok(alter(db.SchemaChange(drop_index="A.u")))
    replica.apply_ok(alter(taking))
    assert [cluster for _, cluster, _ in replica.read_index("A.k")] == [20]


def test_unindexable_records_leave_no_index_entries(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index_entries, "BATCH_RECORDS", 1)
    replica.apply_ok(alter(new_index("A", "k", kind="NOTUNIQUE")))
    replica.apply_ok(alter(db.SchemaChange(create_cluster=db.RecordCluster(id=20, name="loose"))))
    replica.apply_ok(write(create_in(20, b'{"k":"x"}'), create_in(20, b'{"k":[1]}')))
    taking = alter(new_class("D", super_classes=["A"], cluster_ids=[20]))
    assert replica.apply_refused(taking)[0] == "INVALID_DOCUMENT"


def test_small_records_with_many_long_keys(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    by_item = db.IndexField.BY_ITEM
    parts = [
        db.IndexField(name="k", key_type="STRING", by=by_item),
        db.IndexField(name="n", key_type="LONG", by=by_item),
    ]
    replica.apply_ok(alter(new_index("A", "k", "n", kind="NOTUNIQUE", fields=parts)))
    one = create("A", k=["x" * 4_000], n=list(range(3_000)))
    assert replica.apply_refused(write(create("A", k=["x" * 4_000], n=list(range(5_000)))))[0] == "INVALID_DOCUMENT"
    assert replica.apply_refused(write(*[one] * 10))[0] == "BATCH_TOO_LARGE"
    monkeypatch.setattr(replicated_state, "FLUSH_INDEX_BYTES", 1 << 20)
    replica.apply_ok(write(one), write(create("A")), write(one))
    before = dump_store(replica.state.store, progress=True)
    # 3,000 keys for each of the two large records, and a null key for the empty one.
    assert len(before["indexes"]) == 6_001
    replica.reopen()
    assert dump_store(replica.state.store, progress=True) == before
    replica.apply_ok(write(delete(replica_cluster(replica), 0)))
    assert len(dump_store(replica.state.store)["indexes"]) == 3_001


def test_scan_after_last_position_ends(replica: Replica) -> None:
    replica.apply_ok(new_database("filling", importing=True))
    replica.apply_ok(alter(db.SchemaChange(create_cluster=db.RecordCluster(id=3, name="default")), database="filling"))
    replica.apply_ok(write(fill(3, (2**62 - 1, 1, b"{}")), database="filling"))
    replica.apply_ok(command(publish_database=db.PublishDatabaseRequest(name="filling")))
    with replica.state.store.open_view() as view:
        for after, count in ((2**62 - 2, 1), (2**62 - 1, 0), (2**63 - 1, 0), (2**64 - 1, 0)):
            assert sum(map(len, scan_cluster(view, "filling", 3, after))) == count
    # The greatest position that an import may choose leaves the cluster writable.
    replica.apply_ok(write(create_in(3, b"{}"), database="filling"))


# --- the catch-all for unexpected exceptions


FAULTS = (ValueError, KeyError, TypeError, OverflowError, RecursionError, AttributeError)


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_in_write_fails_only_that_write(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, fault: type[Exception]
) -> None:
    from quiesce_node.state.index_changes import IndexChanges

    replica.apply_ok(alter(new_index("A", "k")))
    replica.apply_ok(write(create("A", k="a")))
    real = IndexChanges.apply_to

    def settle(self: Any, draft: Any) -> None:
        real(self, draft)
        if any(b"poison" in (value or b"") for value in draft.records.values()):
            raise fault("at 0x7f00")

    monkeypatch.setattr(IndexChanges, "apply_to", settle)
    poison = write(update(replica_cluster(replica), 0, b'{"@class":"A","k":"poison"}'), create("A", k="c"))
    reason, fields = replica.apply_refused(poison)
    assert reason == "UNEXPECTED_FAULT"
    assert fault.__name__ in fields["detail"]
    assert "0x" not in fields["detail"]
    before, after = replica(write(create("A", k="b")), poison, write(create("A", k="c")))[::2]
    assert before.write.written
    assert after.write.written
    assert [key for key, _, _ in replica.read_index("A.k")] == sorted(b"\x02" + k + b"\0\0" for k in (b"a", b"b", b"c"))
    replica.apply_ok(write(delete(replica_cluster(replica), 0)))


def replica_cluster(replica: Replica) -> int:
    with replica.state.store.open_view() as view:
        return view.list_class_clusters("people", "A")[0]


@pytest.mark.parametrize("fault", sample(FAULTS, one_in=3))
@pytest.mark.parametrize("place", ["set_database", "get_definition_with_counters", "set_next_ids"])
def test_fault_in_a_change_of_schema_leaves_no_trace(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, fault: type[Exception], place: str
) -> None:
    from quiesce_node.state.working import WorkingState

    replica.apply_ok(write(create("A", k="a")))
    real = getattr(WorkingState, place)

    def then_fail(self: Any, *given: Any) -> Any:
        real(self, *given)
        raise fault("poison")

    dropping = alter(db.SchemaChange(drop_class="A"), new_class("Z"), new_index("Z", "k"))
    with monkeypatch.context() as patch:
        patch.setattr(WorkingState, place, then_fail)
        for poison in (alter(new_class("Y")), new_database("other"), dropping):
            assert replica.apply_refused(poison)[0] == "UNEXPECTED_FAULT"
    replica.apply_ok(dropping, new_database("other"))
    replica.reopen()
    with replica.state.store.open_view() as view:
        assert [found.name for found in view.list_databases()] == ["other", "people"]
        assert view.get_database("other").id == 2


def test_fault_in_writing_to_the_store_ends_the_process(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    def commit(*_: Any) -> None:
        raise TypeError

    with monkeypatch.context() as patch:
        patch.setattr(replica.state.store, "commit", commit)
        with pytest.raises(TypeError):
            replica(command(drop_database=db.DropDatabaseRequest(name="people")))
    replica.reopen()
    replica.log.pop()
    replica.apply_ok(command(drop_database=db.DropDatabaseRequest(name="people")))


@pytest.mark.parametrize("error", [MemoryError, OSError, RuntimeError])
def test_node_local_error_stops_the_node(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    def write_or_die(*_: Any, **__: Any) -> None:
        raise error

    monkeypatch.setattr(commands, "apply_write_request", write_or_die)
    with pytest.raises(error):
        replica(write(create("A")))
