"""The change log: what each command records, and that its replay gives the store."""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from rocksdict import Rdict

from quiesce.errors import ChangeLogOff, ChangesTrimmed, ChangeTooLarge, DamagedStore, InvalidRequest
from quiesce.internal.v1 import database_recovery_pb2
from quiesce.internal.v1.peer_pb2 import Command, Membership
from quiesce.records.changes import (
    ChangePosition,
    WatchToken,
    derive_statement_id,
    format_statement_id,
    parse_statement_id,
)
from quiesce.v1 import databases_pb2 as db
from quiesce.v1.records_pb2 import OpenSessionRequest
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState, change_log, replicated_state
from quiesce_node.store import SnapshotReader
from quiesce_node.store.engine import CHANGES, Engine
from tests.support.nodes.changes import ChangeReplay, LoggingReplica, read_changes, set_change_log, trim
from tests.support.nodes.entries import (
    BLOB,
    Replica,
    alter,
    alter_in_steps,
    body,
    command,
    copy_open_store,
    create,
    delete,
    dump_store,
    fill,
    new_class,
    new_database,
    new_index,
    put,
    sort_index,
    tick,
    update,
    write,
)
from tests.support.nodes.hostile_commands import COMMANDS, prelude

PERSON = 6


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[LoggingReplica]:
    replica = LoggingReplica(tmp_path / "1")
    replica.apply_ok(new_database(), alter(new_class("Person")))
    yield replica
    replica.state.close()


def check_replay(replica: LoggingReplica) -> None:
    """Check that all changes give the records, the checksums and the definitions of a snapshot."""
    replay = ChangeReplay()
    changes = replica.read_changes()
    # Native code must write the bytes that the library would.
    stored = [value for _, value in dump_store(replica.state.store)["changes"]]
    assert stored == [change.SerializeToString(deterministic=True) for change in changes]
    replay.apply(changes)
    assert replay.records == dict(dump_store(replica.state.store)["records"])
    definitions = SnapshotReader(replica.state.store.engine).list_databases()
    assert replay.definitions == {definition.id: definition for definition in definitions}


def hidden_cluster(cluster: int, name: str) -> db.SchemaChange:
    return db.SchemaChange(create_cluster=db.RecordCluster(id=cluster, name=name, importing=True))


def test_write_records_the_last_state_of_each_record(replica: LoggingReplica) -> None:
    replica.apply_ok(write(create("Person"), create("Person")), write(update(PERSON, 1, body("Person"))))
    edit = body("Person", name="Ada")
    (change,) = replica.apply_and_read(
        write(
            create("Person"), create("Person"), update(PERSON, 3, edit), delete(PERSON, 2), delete(PERSON, 1),
            update(PERSON, 0, edit),
        )
    )  # fmt: skip
    (columns,) = change.clusters
    rows = zip(columns.positions, columns.versions, columns.kinds, columns.created, columns.bodies, strict=True)
    assert list(rows) == [(0, 2, 1, False, edit), (1, 2, 0, False, b""), (3, 2, 1, True, edit)]
    assert (columns.class_name, columns.next_position, columns.records) == ("Person", 4, 2)
    assert change.statement_id == derive_statement_id(replica.position.log_index, 0, change.time_ms)
    (change,) = replica.apply_and_read(write(put(PERSON, 1, edit)))
    assert list(change.clusters[0].created) == [True]
    check_replay(replica)


def test_failures_retries_and_the_system_database_leave_no_change(replica: LoggingReplica) -> None:
    (opened,) = replica.apply_ok(command(open_session=OpenSessionRequest()))
    session = {"session_id": opened.open_session.session_id, "sequence": 1}
    assert len(replica.apply_and_read(write(create("Person"), **session))) == 1
    before = replica.position
    replica.apply_ok(write(create("Person"), statement_id=7, **session))
    replica.apply_refused(write(create("Person"), delete(PERSON, 9)))
    replica.apply_refused(alter(new_class("City"), db.SchemaChange(drop_class="Missing")))
    replica.apply_ok(new_database("system"), alter(new_class("Job"), database="system"))
    replica.apply_ok(write(create("Job"), database="system"))
    assert replica.read_changes(before) == []


def test_time_is_calendar_time_and_never_decreases(replica: LoggingReplica) -> None:
    ahead = write(create("Person"), time_ms=1_000_000)
    ahead.clock_lead_ms = 990_000
    changes = replica.apply_and_read(
        ahead, write(create("Person"), time_ms=5_000), tick(20_000), write(create("Person"))
    )
    assert [change.time_ms for change in changes if change.clusters] == [10_000, 10_000, 20_000]
    assert (changes[2].event.clock_before_ms, changes[2].event.clock_after_ms) == (10_000, 20_000)


def test_clock_jump_at_a_trim_stays_in_the_change_log(replica: LoggingReplica) -> None:
    replica.apply_ok(write(create("Person"), time_ms=1_000))
    late_trim = trim(replica.position)
    late_trim.time_ms = 100_000
    replica.apply_ok(late_trim)
    assert [change.event.clock_after_ms for change in replica.read_changes()] == [100_000]


def test_record_cluster_that_is_dropped_and_created_again(replica: LoggingReplica) -> None:
    replica.apply_ok(write(create("Person")))
    again = db.SchemaChange(create_cluster=db.RecordCluster(id=PERSON, name="person"))
    (change,) = replica.apply_and_read(
        alter(db.SchemaChange(drop_class="Person"), again, new_class("Person", cluster_ids=[PERSON]))
    )
    assert (list(change.schema.dropped_clusters), change.hidden) == ([PERSON], False)
    check_replay(replica)
    (change,) = replica.apply_and_read(alter(db.SchemaChange(drop_class="Person")))
    assert change.schema.definition.allocation.dropped_clusters == {PERSON: 1}
    check_replay(replica)


def test_merge_is_hidden_until_its_publication(replica: LoggingReplica) -> None:
    """cockroach#88042: the rows of a cancelled import came back."""
    changes = replica.apply_and_read(
        alter(hidden_cluster(20, "kept"), hidden_cluster(21, "discarded")),
        write(fill(20, (5, 3, b"a"), kind=BLOB), fill(21, (0, 1, b"b"), kind=BLOB)),
        write(fill(20, (5, 3, b"a"), (6, 1, b"c"), kind=BLOB)),
        alter(db.SchemaChange(discard_cluster="discarded")),
        alter(db.SchemaChange(publish_cluster="kept")),
    )
    assert [change.hidden for change in changes] == [True, True, True, True, False]
    assert list(changes[2].clusters[0].positions) == [6]
    assert list(changes[4].schema.published_clusters) == [20]
    check_replay(replica)


def test_replacement_gives_two_changes_that_stay_together(replica: LoggingReplica) -> None:
    replica.apply_ok(new_database("first", importing=True), new_database("second", importing=True))
    before = replica.position
    dropped, published = replica.apply_and_read(
        command(publish_database=db.PublishDatabaseRequest(name="second", replaces="people"))
    )
    assert (dropped.database_id, dropped.schema.dropped, published.schema.former_name) == (1, True, "second")
    request = database_recovery_pb2.PublishRecoveredRequest(database="first", new_name="people", replaced_name="old")
    request.source.next_positions[40] = 5
    renamed, recovered = replica.apply_and_read(command(publish_recovered=request))
    assert (renamed.database, renamed.schema.former_name, renamed.schema.published) == ("old", "people", False)
    assert (recovered.database, recovered.schema.published, recovered.position) == ("people", True, renamed.position)
    with replica.state.store.open_change_log() as log:
        assert len(log.read_changes(before, 1).values) == 2
    check_replay(replica)


def test_owners_of_dictionary_keys_are_recorded(replica: LoggingReplica) -> None:
    """tidb#41668: index builds were missing from restores."""
    replica.apply_ok(
        write(*(create("Person", name=name) for name in "abb")),
        alter_in_steps(new_index("Person", "name", kind="DICTIONARY"), new_index("Person", "age", kind="NOTUNIQUE")),
    )
    # After the first deletion, no record has the key `b`. Without a change, a restore would give it to record 1.
    changes = replica.apply_and_read(
        write(delete(PERSON, 2)),
        *sort_index(replica.state.store),
        write(create("Person", name="a")),
        write(delete(PERSON, 3)),
    )
    owners = [
        [owner.position if owner.HasField("cluster") else None for owner in change.key_owners] for change in changes
    ]
    assert owners == [[], [0], [None], [], [3], [None]]
    assert [change.hidden for change in changes[2:4]] == [True, False]
    check_replay(replica)


def test_change_is_stored_in_the_batch_of_its_effect(replica: LoggingReplica, monkeypatch: pytest.MonkeyPatch) -> None:
    """A crash may come after any batch. A drop and a large write end one in the middle of an entry."""
    store = replica.state.store
    positions = []
    commit = store.commit

    def commit_and_check(*arguments: object) -> None:
        commit(*arguments)
        check_replay(replica)
        with store.open_view() as view:
            assert view.watch_position is not None
            assert replica.read_changes(view.watch_position) == []
            positions.append(view.watch_position)

    monkeypatch.setattr(replicated_state, "FLUSH_INDEX_BYTES", 1)
    monkeypatch.setattr(store, "commit", commit_and_check)
    replica.apply_ok(
        alter(new_index("Person", "name")),
        write(create("Person", name="a")),
        write(create("Person", name="b")),
        alter(db.SchemaChange(drop_class="Person")),
        command(drop_database=db.DropDatabaseRequest(name="people")),
    )
    # A watch from the token of a scan in the middle of the entry gets the rest of the entry.
    assert len(replica.read_changes(next(position for position in positions if position.number == 1))) == 3


def test_trim_is_exact_and_survives_a_failed_command(replica: LoggingReplica) -> None:
    first, second = replica.apply_and_read(write(create("Person")), write(create("Person")))
    through = ChangePosition.from_message(first.position)
    replica(trim(through), new_database(), trim(ChangePosition(1)))
    replica.reopen()
    ((key, value),) = dump_store(replica.state.store)[CHANGES]
    with replica.state.store.open_change_log() as log:
        assert (log.state.complete_after, log.state.size_bytes) == (through, len(key) + len(value))
    assert replica.read_changes() == [second]
    with pytest.raises(ChangesTrimmed):
        replica.read_changes(through.previous())


def test_archived_position_only_advances_within_the_log(replica: LoggingReplica) -> None:
    end = replica.position
    replica.apply_ok(command(record_archived=end.to_message()), command(record_archived=ChangePosition(1).to_message()))
    with replica.state.store.open_change_log() as log:
        assert log.state.archived == end
    assert replica.apply_refused(command(record_archived=ChangePosition(99).to_message()))[0] == "INVALID_REQUEST"
    replica.apply_ok(set_change_log(enabled=False))
    assert replica.apply_refused(command(record_archived=end.to_message()))[0] == "CHANGE_LOG_OFF"


def test_lost_change_is_damage(replica: LoggingReplica) -> None:
    replica.apply_ok(write(create("Person")), write(create("Person")))
    engine = replica.state.store.engine
    rows = dump_store(replica.state.store)[CHANGES]
    for key, value in (rows[-2], rows[-1]):
        for stored in (None, value):
            batch = engine.create_batch()
            engine.add_changes(batch, {CHANGES: {key: stored}})
            engine.write(batch)
            with contextlib.nullcontext() if stored else pytest.raises(DamagedStore, match="is missing a change"):
                replica.read_changes()


def test_column_family_exists_only_after_the_log_was_on(tmp_path: Path) -> None:
    """Copies of the store have the changes."""
    replica = Replica(tmp_path / "1")
    replica.apply_ok(new_database(), alter(new_class("Person")), write(create("Person")))
    replica.reopen()
    store = replica.state.store
    assert CHANGES not in Rdict.list_cf(str(store.engine.directory))
    replica.apply_ok(set_change_log(), write(create("Person")))
    store.create_checkpoint(tmp_path / "backup")
    copy_open_store(store.directory, tmp_path / "killed" / "store")
    replica.state.create_checkpoint(tmp_path / "transfer")
    with contextlib.closing(Engine(tmp_path / "backup", read_only=True, strict_wal=True)) as engine:
        assert len(list(engine.scan(CHANGES, b"", b"\xff"))) == 1
    for name in ("killed", "follower"):
        with contextlib.closing(ReplicatedState(tmp_path / name, 2, hooks=OFFLINE_HOOKS)) as other:
            if name == "follower":
                other.install_checkpoint(tmp_path / "transfer")
            assert read_changes(other.store) == read_changes(store) != []
    replica.state.close()


def test_salvage_deletes_the_change_log(replica: LoggingReplica) -> None:
    replica.state.start_new_cluster(100, 2, Membership(nodes=[Membership.Node(node_id=1, address="n:1")]))
    replica.reopen()
    assert dump_store(replica.state.store)[CHANGES] == []
    with pytest.raises(ChangeLogOff):
        replica.read_changes()


@pytest.mark.long
@settings(deadline=None, max_examples=100, suppress_health_check=list(HealthCheck))
@given(st.lists(COMMANDS, min_size=4, max_size=12))
def test_replay_of_any_commands_gives_the_store(sent: list[Command]) -> None:
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "quiesce_node.state.commands.UnexpectedFault", lambda detail: pytest.fail(f"a command raised {detail}")
        )
        replica = LoggingReplica(Path(directory))
        with contextlib.closing(replica.state):
            replica.apply_ok(*prelude())
            replica(*(sent_command for sent_command in sent if sent_command.create_database.name != "system"))
            check_replay(replica)


@given(st.integers(0, 2**64 - 1), st.integers(0, 2**32 - 1))
@settings(max_examples=20)
def test_positions_tokens_and_ids_survive_their_text_form(log_index: int, number: int) -> None:
    token = WatchToken("a:b", ChangePosition(log_index, number))
    assert WatchToken(str(token)) == WatchToken.from_message(token.to_message()) == token
    statement_id = derive_statement_id(log_index, number)
    assert parse_statement_id(format_statement_id(statement_id)) == statement_id > 0


@pytest.mark.parametrize("text", ["", "1.", "-1", "1.2.3", "١", "1.4294967296", "9" * 20])
def test_wrong_position_is_refused(text: str) -> None:
    with pytest.raises(InvalidRequest):
        ChangePosition.parse(text)


def test_changes_above_the_limits_are_refused_without_effect(
    replica: LoggingReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "x" * 2_000
    index = new_index("Person", "name", kind="DICTIONARY")
    replica.apply_ok(alter(index), write(create("Person", name=text, other=text)))
    replica.apply_ok(new_database("imported", importing=True))
    cluster = db.SchemaChange(create_cluster=db.RecordCluster(id=9, name="p"))
    replica.apply_ok(
        alter(cluster, new_class("Person", cluster_ids=[9], default_cluster_id=9), index, database="imported")
    )
    before = dump_store(replica.state.store)
    monkeypatch.setattr(change_log, "CHANGE_KEYS_BYTES", 1_000)
    monkeypatch.setattr(change_log, "CHANGE_BYTES", 20_000)
    for refused in (
        write(create("Person", name=text)),
        write(update(PERSON, 0, body("Person"))),
        write(delete(PERSON, 0)),
        write(fill(9, (0, 1, body("Person", name=text))), database="imported"),
        write(create("Person", unindexed=text * 10)),
        alter(new_class("Large", custom_fields={"x": text * 10})),
    ):
        assert replica.apply_refused(refused)[0] == ChangeTooLarge.reason
    replica.apply_ok(alter_in_steps(new_index("Person", "other", kind="DICTIONARY")))
    replica.build_index()
    assert replica.state.store.state.databases["people"].definition.indexes[1].build.failure == ChangeTooLarge.reason
    after = dump_store(replica.state.store)
    assert (after["records"], after["indexes"]) == (before["records"], before["indexes"])
    check_replay(replica)
