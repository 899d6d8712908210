"""A node stops before a command that it does not know, and continues after an upgrade."""

from pathlib import Path

import pytest

from quiesce.errors import InvalidRequest, Scope, UpgradeRequired
from quiesce.internal.v1 import peer_pb2
from quiesce.limits import DEFINITION_BYTES, DEFINITIONS_BYTES, MESSAGE_BYTES
from quiesce.v1 import databases_pb2 as db
from quiesce.v1 import records_pb2
from quiesce_core.schema import changes
from quiesce_node import levels
from quiesce_node.api.validation import validate_alter_request
from quiesce_node.raft.applier import CommittedEntry
from quiesce_node.state import commands, databases
from tests.support.nodes.entries import (
    Replica,
    command,
    create,
    dump_store,
    new_class,
    new_database,
    tick,
    write,
)
from tests.support.nodes.entries import alter as alter_schema

# Field 99 with the value 1.
UNKNOWN = b"\x98\x06\x01"


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    replica = Replica(tmp_path)
    replica.apply_ok(new_database(), alter_schema(new_class("Person")))
    return replica


def nested(message: bytes) -> peer_pb2.Command:
    """A write whose record has an unknown field."""
    found = records_pb2.Create.FromString(message + UNKNOWN)
    return write(records_pb2.Operation(create=found))


def newer_commands() -> dict[str, peer_pb2.Command]:
    record = create("Person", name="Ada").create.SerializeToString()
    level = write(create("Person", name="Ada"))
    level.level = levels.LEVEL + 1
    return {f"level {level.level}": level, "unknown kind": command(), "number 99": nested(record)}


@pytest.mark.parametrize("problem", newer_commands())
def test_a_node_stops_before_an_entry_of_a_newer_version(
    replica: Replica, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = dump_store(replica.state.store, progress=True)
    index = replica.state.applied[0] + 1
    known = write(create("Person", name="Bob"))
    entry = CommittedEntry(index, 1, peer_pb2.LogEntry(commands=[known, newer_commands()[problem]]).SerializeToString())
    for _ in range(2):
        with pytest.raises(UpgradeRequired, match=problem) as raised:
            replica.state.apply([entry])
        assert raised.value.scope is Scope.NODE
        replica.reopen()
        assert dump_store(replica.state.store, progress=True) == before
    # After an upgrade the node continues with the same entry.
    monkeypatch.setattr(levels, "LEVEL", levels.LEVEL + 1)
    if problem == f"level {levels.LEVEL}":
        assert len(replica.state.apply([entry])) == 2
        assert len(replica.read_bodies(6)) == 2


def test_entries_before_it_are_applied_after_a_restart(replica: Replica) -> None:
    index = replica.state.applied[0] + 1
    entries = [
        CommittedEntry(index, 1, peer_pb2.LogEntry(commands=[write(create("Person"))]).SerializeToString()),
        CommittedEntry(index + 1, 1, peer_pb2.LogEntry(commands=[command()]).SerializeToString()),
    ]
    with pytest.raises(UpgradeRequired):
        replica.state.apply(entries)
    replica.reopen()
    replica.state.apply(entries[:1])
    assert len(replica.read_bodies(6)) == 1


def test_an_entry_that_another_library_encoded_is_applied(replica: Replica) -> None:
    # Field 2 with the value 1, encoded as a non-minimal two-byte varint.
    time = tick(0).SerializeToString() + b"\x10\x81\x00"
    entry = CommittedEntry(replica.state.applied[0] + 1, 1, b"\x0a" + bytes([len(time)]) + time)
    assert len(replica.state.apply([entry])) == 1


def test_requests_with_unknown_fields_are_refused() -> None:
    request = nested(b"").write
    with pytest.raises(InvalidRequest, match=r"WriteRequest\.operations\.create has an unknown field with number 99"):
        commands.encode_rejecting_unknown_fields(request)
    commands.encode_rejecting_unknown_fields(write(create("Person")).write)
    definition = db.ClassDefinition(name="A", custom_fields={"a": "b"})
    commands.encode_rejecting_unknown_fields(db.AlterSchemaRequest(changes=[db.SchemaChange(create_class=definition)]))


def test_many_empty_elements_do_not_make_the_search_long() -> None:
    request = records_pb2.WriteRequest.FromString(b"\x12\x00" * 100_000 + UNKNOWN + b"\x12\x03" + UNKNOWN)
    with pytest.raises(InvalidRequest, match="WriteRequest has an unknown field"):
        commands.encode_rejecting_unknown_fields(request)


def test_an_unknown_enum_value_is_refused_before_the_log() -> None:
    index = db.IndexDefinition(name="i", fields=[db.IndexField(name="k", by=7)])
    with pytest.raises(InvalidRequest, match="by=7"):
        validate_alter_request(db.AlterSchemaRequest(database="d", changes=[db.SchemaChange(create_index=index)]))


TOO_LARGE = "DEFINITION_TOO_LARGE"


@pytest.fixture
def empty(tmp_path: Path) -> Replica:
    empty = Replica(tmp_path)
    empty.apply_ok(new_database())
    return empty


def preserve(size: int, section: str = "functions", database: str = "people") -> object:
    change = db.SchemaChange(preserve=db.PreserveSection(section=section, json=bytes(size)))
    return alter_schema(change, database=database)


@pytest.mark.extended
def test_definition_larger_than_message_is_refused(empty: Replica) -> None:
    empty.apply_ok(preserve(DEFINITION_BYTES - 10_000))
    reason, fields = empty.apply_refused(preserve(20_000, "more"))
    assert reason == TOO_LARGE
    assert (fields["database"], fields["limit"]) == ("people", str(DEFINITION_BYTES))
    assert empty.apply_refused(alter_schema(new_class("Person", custom_fields={"x": "y" * 20_000})))[0] == TOO_LARGE
    # Small changes are still accepted, and the definition can shrink.
    empty.apply_ok(alter_schema(new_class("Person")))
    empty.apply_ok(preserve(10))


@pytest.mark.extended
def test_a_definition_grows_in_many_steps(empty: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "DEFINITION_BYTES", 5_000)
    outcomes = [empty(alter_schema(new_class(f"Class{number}")))[0] for number in range(200)]
    failed = [outcome.failure.reason for outcome in outcomes if outcome.HasField("failure")]
    assert set(failed) == {TOO_LARGE}
    [found] = empty.state.store.state.databases.values()
    assert 4_800 < found.size <= 5_000


@pytest.mark.extended
def test_all_definitions_fit_one_response(empty: Replica) -> None:
    for name in ("one", "two"):
        empty.apply_ok(new_database(name))
    empty.apply_ok(preserve(DEFINITION_BYTES - 10_000))
    empty.apply_ok(preserve(DEFINITION_BYTES - 10_000, database="one"))
    reason, fields = empty.apply_refused(preserve(30_000, database="two"))
    assert (reason, fields["limit"]) == (TOO_LARGE, str(DEFINITIONS_BYTES))
    with empty.state.store.open_view() as view:
        assert sum(found.ByteSize() for found in view.list_databases()) < MESSAGE_BYTES
    # Dropping a database frees capacity.
    empty.apply_ok(command(drop_database=db.DropDatabaseRequest(name="one")))
    empty.apply_ok(preserve(30_000, database="two"))


def test_databases_are_bounded(empty: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(databases, "DATABASES", 3)
    empty.apply_ok(new_database("one"), new_database("two"))
    reason, fields = empty.apply_refused(new_database("three"))
    assert (reason, fields["unit"], fields["limit"]) == (TOO_LARGE, "databases", "3")


def test_retried_create_returns_existing_database(tmp_path: Path) -> None:
    empty = Replica(tmp_path)
    [created] = empty.apply_ok(new_database("d", request_id="mine"))
    empty.reopen()
    [again] = empty.apply_ok(new_database("d", request_id="mine"))
    assert again.database == created.database
    for other in ("", "another"):
        assert empty.apply_refused(new_database("d", request_id=other))[0] == "DATABASE_EXISTS"
    empty.apply_ok(new_database("e"))
    assert empty.apply_refused(new_database("e"))[0] == "DATABASE_EXISTS", "without an id"
