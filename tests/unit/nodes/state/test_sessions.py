"""Exactly once: a write that is sent again gets its first answer, and is not applied a second time."""

from pathlib import Path

import pytest

from quiesce.v1 import records_pb2
from quiesce_node.state import sessions
from quiesce_node.store import keys
from quiesce_node.store.engine import META
from tests.support.nodes.changes import LoggingReplica
from tests.support.nodes.entries import (
    BLOB,
    Replica,
    body,
    command,
    create,
    create_in,
    delete,
    dump_store,
    fill,
    new_class,
    new_database,
    update,
    write,
)
from tests.support.nodes.entries import alter as alter_schema

HOUR = 3_600_000


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    replica = Replica(tmp_path)
    replica.apply_ok(new_database(), alter_schema(new_class("Person")))
    return replica


def open_session(replica: Replica, time_ms: int = 0) -> int:
    [outcome] = replica.apply_ok(command(time_ms, open_session=records_pb2.OpenSessionRequest(client="test")))
    return outcome.open_session.session_id


def count_outcomes(replica: Replica) -> int:
    return sum(1 for _ in replica.state.store.engine.scan(META, b"o", b"p"))


def test_retry_gets_the_first_outcome(replica: Replica) -> None:
    session = open_session(replica)
    ada = write(create("Person", name="Ada"), session_id=session, sequence=1)
    [first] = replica.apply_ok(ada)
    [again] = replica.apply_ok(ada)
    assert again == first
    # Within one entry, and after a restart.
    assert replica.apply_ok(ada, ada) == [first, first]
    replica.reopen()
    assert replica.apply_ok(ada) == [first]
    assert len(replica.read_bodies(6)) == 1


def test_retry_gets_the_stored_failure(replica: Replica) -> None:
    session = open_session(replica)
    bad = write(create("Robot"), session_id=session, sequence=1)
    [first] = replica(bad)
    assert first.failure.reason == "UNKNOWN_CLASS"
    replica.apply_ok(alter_schema(new_class("Robot")))
    assert replica(bad) == [first]


def test_a_different_request_under_a_used_number_is_refused(replica: Replica) -> None:
    session = open_session(replica)
    replica.apply_ok(write(create("Person", name="Ada"), session_id=session, sequence=1))
    different = (
        write(create("Person", name="Bob"), session_id=session, sequence=1),
        write(create("Person", name="Ada"), create("Person", name="Ada"), session_id=session, sequence=1),
        write(create("Person", name="Ada"), database="other", session_id=session, sequence=1),
    )
    for request in different:
        assert replica.apply_refused(request) == ("SEQUENCE_REUSED", {"session_id": str(session), "sequence": "1"})
        replica.reopen()
    assert len(replica.read_bodies(6)) == 1


def test_failed_write_consumes_its_sequence(replica: Replica) -> None:
    session = open_session(replica)
    replica.apply_ok(write(create("Person", name="Ada")))
    stale = write(update(6, 0, body("Person"), version=7), session_id=session, sequence=1)
    corrected = update(6, 0, body("Person"), version=1)
    assert replica(stale)[0].failure.reason == "STALE_VERSION"
    assert replica.apply_refused(write(corrected, session_id=session, sequence=1))[0] == "SEQUENCE_REUSED"
    assert replica.write(corrected, session_id=session, sequence=2).HasField("write")


def test_the_same_request_may_acknowledge_more(replica: Replica) -> None:
    session = open_session(replica)
    first = replica.apply_ok(write(create("Person"), session_id=session, sequence=5))
    assert replica.apply_ok(write(create("Person"), session_id=session, sequence=5, acknowledged_through=4)) == first


def test_empty_request_finalizes_its_sequence_number(replica: Replica) -> None:
    session = open_session(replica)
    replica.apply_ok(write(create("Person")))
    [applied] = replica.apply_ok(write(create("Person"), session_id=session, sequence=1))
    [failed] = replica(write(delete(6, 0, version=7), session_id=session, sequence=2))
    assert replica(write(session_id=session, sequence=1)) == [applied]
    [settled] = replica(write(session_id=session, sequence=2))
    assert settled.failure.reason == failed.failure.reason
    assert dict(settled.failure.fields) == {**failed.failure.fields, "final_outcome": "true"}
    [expired] = replica(write(session_id=session + 1, sequence=2))
    assert expired.failure.reason == "SESSION_EXPIRED"
    assert "final_outcome" not in expired.failure.fields
    # The sequence number was unused, so a delayed write with this number is not applied.
    [closed] = replica.apply_ok(write(session_id=session, sequence=3))
    assert not closed.write.written
    assert replica.apply_ok(write(session_id=session, sequence=3)) == [closed]
    late = write(create("Person"), session_id=session, sequence=3)
    assert replica.apply_refused(late)[0] == "SEQUENCE_REUSED"
    assert len(replica.read_bodies(6)) == 2


def test_the_digest_of_a_request_never_changes() -> None:
    """A different digest would make nodes reject retries during a rolling upgrade. See `encode_canonical`."""
    operations = [
        create("Person", name="Ada"),
        create_in(7, b"\x00\xff", BLOB, position=0),
        update(6, 2**63 - 1, b"{}", version=0),
        delete(6, 1, version=3),
        fill(8, (1, 1, b"{}"), (300, 2, b"[]")),
        records_pb2.Operation(expect=records_pb2.Expect(record=records_pb2.ExpectRecord(cluster=6, version=0))),
        records_pb2.Operation(
            expect=records_pb2.Expect(free_key=records_pb2.ExpectFreeKey(index_name="Person.name", key=b'["Ada"]'))
        ),
    ]
    request = records_pb2.WriteRequest(
        database="people", operations=operations, session_id=1 << 40, sequence=300, acknowledged_through=299
    )
    assert (
        sessions.compute_request_digest(sessions.encode_canonical(request)).hex() == "4ee18749db8b9f24bcafb724e1ef01a6"
    )
    assert request.acknowledged_through == 299


def test_sequence_numbers_may_arrive_out_of_order(replica: Replica) -> None:
    session = open_session(replica)
    for sequence in (3, 1, 2, 3, 1):
        replica.apply_ok(write(create("Person", n=sequence), session_id=session, sequence=sequence))
    assert len(replica.read_bodies(6)) == 3


def test_acknowledged_outcomes_are_forgotten_but_never_applied_again(replica: Replica) -> None:
    session = open_session(replica)
    first = write(create("Person"), session_id=session, sequence=1)
    replica.apply_ok(first)
    replica.apply_ok(write(create("Person"), session_id=session, sequence=2, acknowledged_through=1))
    assert count_outcomes(replica) == 1
    for _ in range(2):
        assert replica(first)[0].failure.reason == "OUTCOME_FORGOTTEN"
        replica.reopen()
    assert len(replica.read_bodies(6)) == 2


def test_an_acknowledgement_does_not_reach_beyond_its_own_write(replica: Replica) -> None:
    session = open_session(replica)
    one = write(create("Person"), session_id=session, sequence=5, acknowledged_through=1 << 62)
    assert replica.apply_ok(one) == replica.apply_ok(one)
    assert replica(write(create("Person"), session_id=session, sequence=4))[0].HasField("failure")


def test_stored_outcomes_are_bounded(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "MAX_OUTCOMES", 3)
    session = open_session(replica)
    writes = [write(create("Person"), session_id=session, sequence=n) for n in (1, 2, 3, 4)]
    replica.apply_ok(*writes)
    assert count_outcomes(replica) == 3
    assert replica(writes[0])[0].failure.reason == "OUTCOME_FORGOTTEN"
    assert replica(writes[1])[0].HasField("write")


def test_sessions_expire_in_log_time(replica: Replica) -> None:
    idle = open_session(replica, 1000)
    used = open_session(replica, 1000)
    replica.apply_ok(write(create("Person"), session_id=idle, sequence=1))
    replica.apply_ok(write(create("Person"), session_id=used, sequence=1, time_ms=2000))
    before = write(create("Person"), session_id=idle, sequence=2, time_ms=1000 + HOUR)
    assert replica(before)[0].failure.reason == "SESSION_EXPIRED"
    assert replica.write(create("Person"), session_id=used, sequence=2).HasField("write")
    replica.reopen()
    assert replica.write(create("Person"), session_id=idle, sequence=1).failure.reason == "SESSION_EXPIRED"
    assert count_outcomes(replica) == 2


def test_sessions_of_one_entry_differ(replica: Replica) -> None:
    request = command(open_session=records_pb2.OpenSessionRequest())
    outcomes = replica.apply_ok(request, request, request)
    assert len({outcome.open_session.session_id for outcome in outcomes}) == 3


def test_sessions_are_bounded(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 2)
    opened = [open_session(replica) for _ in range(3)]
    found = [keys.parse_session_key(key) for key, _ in replica.state.store.engine.scan(META, b"s", b"t")]
    assert found == opened[1:]


def test_evicted_session_is_the_same_after_restart(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    # All commands share one log time. The order of use is kept only in memory, so it must not affect eviction.
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 2)
    first = open_session(replica)
    second = open_session(replica)
    replica.write(create("Person"), session_id=first, sequence=1)
    third = open_session(replica)
    found = [keys.parse_session_key(key) for key, _ in replica.state.store.engine.scan(META, b"s", b"t")]
    assert found == [second, third]


@pytest.mark.parametrize(("name", "bound"), [("OUTCOMES", 5), ("OUTCOMES_BYTES", 170)])
def test_outcomes_of_all_sessions_are_bounded(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, name: str, bound: int
) -> None:
    monkeypatch.setattr(sessions, name, bound)
    opened = [open_session(replica, 1000 + n) for n in range(4)]
    for sequence in (1, 2):
        for n, session in enumerate(opened):
            if sequence == 1 or n:
                replica.write(create("Person"), session_id=session, sequence=sequence, time_ms=2000 + 10 * sequence + n)
        replica.reopen()
    # The least recently used session was evicted completely.
    held = [len(value) for _, value in replica.state.store.engine.scan(META, b"o", b"p")]
    assert 0 < (len(held) if name == "OUTCOMES" else sum(held)) <= bound
    found = [keys.parse_session_key(key) for key, _ in replica.state.store.engine.scan(META, b"s", b"t")]
    assert opened[0] not in found
    assert found == opened[-len(found) :]
    again = write(create("Person"), session_id=opened[3], sequence=2)
    assert replica(again)[0].HasField("write")
    assert len(replica.read_bodies(6)) == 7


@pytest.mark.parametrize(("name", "bound"), [("MAX_SESSIONS", 4), ("OUTCOMES", 5), ("OUTCOMES_BYTES", 200)])
def test_user_who_holds_most_loses_sessions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, bound: int
) -> None:
    monkeypatch.setattr(sessions, name, bound)
    replica = LoggingReplica(tmp_path)
    replica.apply_ok(new_database(), alter_schema(new_class("Person")))
    writes = []
    for number, owner in enumerate(["ada"] + ["flooder"] * 10):
        [opened] = replica.apply_ok(command(1000 + number, open_session={}, session_owner=owner))
        writes.append(write(create("Person"), session_id=opened.open_session.session_id, sequence=1))
        replica.apply_ok(writes[-1])
        if number == 5:
            replica.reopen()
    assert [outcome.failure.reason for outcome in replica(*writes[:2])] == ["", "SESSION_EXPIRED"]
    assert len(replica.read_bodies(6)) == 11


def test_single_session_obeys_global_outcome_limit(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "OUTCOMES", 3)
    session = open_session(replica)
    writes = [write(create("Person"), session_id=session, sequence=n) for n in (1, 2, 3, 4, 5)]
    replica.apply_ok(*writes)
    replica.reopen()
    assert count_outcomes(replica) == 3
    assert [outcome.failure.reason for outcome in replica(*writes)] == ["OUTCOME_FORGOTTEN"] * 2 + [""] * 3
    assert len(replica.read_bodies(6)) == 5


def test_sessions_survive_state_transfer(replica: Replica, tmp_path: Path) -> None:
    session = open_session(replica)
    ada = write(create("Person", name="Ada"), session_id=session, sequence=1)
    first = replica.apply_ok(ada)
    replica.state.create_checkpoint(tmp_path / "sent")
    behind = Replica(tmp_path / "behind", node_id=2)
    behind.state.install_checkpoint(tmp_path / "sent")
    assert behind.apply_ok(ada) == first
    assert len(behind.read_bodies(6)) == 1


def test_session_write_requires_a_sequence_number(replica: Replica) -> None:
    session = open_session(replica)
    before = dump_store(replica.state.store)
    assert replica.write(create("Person"), session_id=session).failure.reason == "INVALID_REQUEST"
    assert replica.write(create("Person"), session_id=12345, sequence=1).failure.reason == "SESSION_EXPIRED"
    assert dump_store(replica.state.store) == before
