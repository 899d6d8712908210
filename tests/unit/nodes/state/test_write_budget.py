"""The budget of work for a write, and the limit for the work of a user that is in the log."""

import gc
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.limits import RECORD_BYTES, WRITE_WORK
from quiesce.v1.databases_pb2 import IndexField
from quiesce.v1.records_pb2 import Expect, Operation
from quiesce_core.schema import write_budget
from quiesce_core.schema.write_budget import WriteBudget
from quiesce_node.state import commands, databases, user_work
from quiesce_node.state.pending import PendingChanges
from quiesce_node.state.writes import applier
from tests.robustness.costly_requests.cases import Case
from tests.support.nodes import entries
from tests.support.nodes.entries import Replica, alter, command, create, new_class, new_database, new_index, write
from tests.support.nodes.restored import new_replica

EXPECT = Operation(expect=Expect(record={"cluster": 6, "position": 0}))


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    replica = new_replica(tmp_path)
    yield replica
    replica.state.close()


def store_record(replica: Replica, size: int) -> None:
    replica.apply_ok(new_database(), alter(new_class("A")), write(create("A", text="x" * size)))


def measure_work(replica: Replica, measured: Command) -> int:
    budget = WriteBudget(enforced=True)
    with mock.patch.object(commands, "WriteBudget", return_value=budget):
        replica.apply_ok(measured)
    return budget.spent


@pytest.mark.extended
def test_expectations_on_a_large_record_stop_at_the_budget(replica: Replica) -> None:
    store_record(replica, RECORD_BYTES - 100)
    with mock.patch.object(PendingChanges, "get_record", autospec=True, side_effect=PendingChanges.get_record) as read:
        failure = replica.write(*[EXPECT] * 10_000).failure
    assert (failure.reason, failure.fields["unit"]) == ("BATCH_TOO_LARGE", "units of work")
    assert read.call_count < 20


@pytest.mark.parametrize(
    "case",
    [
        Case("expect", "text", 100_000),
        Case("update", "text", 100_000, constraint="read only"),
        Case("delete", "fractions", 10_000, "other", indexes=1),
        Case("delete", "texts", 1_000, indexes=1, by_item=True),
        Case("put", indexes=100),
        Case("fill", indexes=100),
        Case("fill", "lists", 10_000, "other", indexes=1),
        Case("create", "text", 50_000, constraint="pattern"),
        Case("create", "temporary links", 10_000),
        Case("create", "long number", 4_000, indexes=1, key_type="DECIMAL"),
        Case("create", "padding", 10_000, indexes=10, key_type="BINARY"),
        Case("create", "nulls", 1_000, indexes=10, by_item=True, ignores_nulls=True),
        Case("create", classes=8, properties=100),
        Case("free key", "text", 4_000, indexes=1, index_type="UNIQUE"),
    ],
    ids=str,
)
def test_each_kind_of_work_counts_and_one_operation_passes(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, case: Case
) -> None:
    case = replace(case, operations=8, records=8).fit()
    replica.apply_ok(*case.prepare())
    costly = case.build_command()
    # Enough for the request itself and for one small class.
    free_work = WriteBudget(enforced=False)
    free_work.pay_for_request(8, costly.ByteSize())
    monkeypatch.setattr(write_budget, "WRITE_WORK", free_work.spent + 2_000_000)
    assert replica.apply_refused(costly)[0] == "BATCH_TOO_LARGE"
    monkeypatch.setattr(write_budget, "WRITE_WORK", 0)
    replica.apply_ok(replace(case, operations=1).build_command())


def test_each_record_of_a_fill_is_an_operation(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    replica.apply_ok(*Case("fill", records=0).prepare())
    monkeypatch.setattr(write_budget, "WRITE_WORK", 0)
    records = [(position, 1, entries.body("C0")) for position in range(2)]
    assert replica.apply_refused(write(entries.fill(6, *records)))[0] == "BATCH_TOO_LARGE"


@pytest.mark.parametrize("operations", [100, pytest.param(10_000, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", ["create", "update", "delete"])
def test_ten_thousand_records_of_1_kib_with_three_indexes_pass(replica: Replica, kind: str, operations: int) -> None:
    case = Case(kind, "fractions", 980, "other", operations, operations, indexes=3, properties=20).fit()
    replica.apply_ok(*case.prepare())
    assert measure_work(replica, case.build_command()) * 10_000 // operations <= WRITE_WORK


def test_work_does_not_depend_on_caches_or_native_code(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    replica.apply_ok(new_database(), alter(new_class("A")))
    creates = [create("A", number=number) for number in range(5)]
    cold, warm = (measure_work(replica, write(*creates)) for _ in range(2))
    monkeypatch.setattr(applier, "created_records", lambda *_: None)
    assert cold == warm == measure_work(replica, write(*creates))
    update = entries.update(6, 1, entries.body("A", number=1))
    assert measure_work(replica, write(update)) == measure_work(replica, write(update))
    # The record is among the pending changes, and then in the store.
    monkeypatch.setattr(write_budget, "WRITE_WORK", 0)
    *_, pending = replica(write(entries.update(6, 0, entries.body("A", number=1))), write(EXPECT, EXPECT))
    replica.reopen()
    assert replica.write(EXPECT, EXPECT) == pending


def test_one_record_has_a_limit_for_its_keys_but_can_be_deleted(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    case = Case("update", "integers", 1_000, operations=1, indexes=2, by_item=True, late_indexes=True).fit()
    replica.apply_ok(*case.prepare())
    monkeypatch.setattr(write_budget, "RECORD_KEYS_WORK", 1_000_000)
    assert "Index fewer items" in replica.apply_refused(case.build_command())[1]["detail"]
    with monkeypatch.context() as patch:
        patch.setattr(write_budget, "STORED_KEYS_WORK", 1_000_000)
        assert "Drop some indexes" in replica.apply_refused(write(entries.delete(6, 0)))[1]["detail"]
    replica.apply_ok(write(entries.delete(6, 0)))


def test_record_with_too_many_keys_uses_up_the_credit(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    case = Case("delete", "integers", 1_000, operations=1, indexes=2, by_item=True, late_indexes=True).fit()
    replica.apply_ok(*case.prepare())
    monkeypatch.setattr(write_budget, "STORED_KEYS_WORK", 1_000_000)
    deletion = case.build_command()
    limit = replica.state.compute_work_limit("user")
    deletion.user = "user"
    deletion.work_limit = limit
    assert replica(deletion)[0].failure.reason == "INVALID_DOCUMENT"
    assert replica.state.compute_work_limit("user") > limit + 1_000_000


def test_fill_accepts_as_many_keys_as_a_stored_record_may_have(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    case = Case("fill", "integers", 1_000, operations=1, indexes=2, by_item=True).fit()
    replica.apply_ok(*case.prepare())
    monkeypatch.setattr(write_budget, "RECORD_KEYS_WORK", 1_000_000)
    replica.apply_ok(case.build_command())


def test_put_brings_back_a_record_with_as_many_keys_as_it_had(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    case = Case("put", "integers", 1_000, operations=1, indexes=2, by_item=True).fit()
    replica.apply_ok(*case.prepare())
    monkeypatch.setattr(write_budget, "RECORD_KEYS_WORK", 1_000_000)
    [outcome] = replica.apply_ok(case.build_command())
    replica.apply_ok(write(entries.put(6, 0, case.build_body(1, 0), outcome.write.written[0].version)))
    assert replica.apply_refused(write(entries.update(6, 0, case.build_body(2, 0))))[0] == "INVALID_DOCUMENT"


@pytest.mark.parametrize("in_steps", [False, True])
def test_new_index_must_leave_each_record_writable(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, in_steps: bool
) -> None:
    by_item = [IndexField(name="items", key_type="LONG", by=IndexField.BY_ITEM)]
    first, second = (new_index("A", name, kind="NOTUNIQUE", fields=by_item) for name in "ab")
    records = [create("A", items=list(range(count))) for count in (1, 150, 1, 1, 1)]
    monkeypatch.setattr(write_budget, "RECORD_KEYS_WORK", 1_000_000)
    replica.apply_ok(new_database(), alter(new_class("A")), write(*records), alter(first))
    if in_steps:
        replica.apply_ok(entries.alter_in_steps(second))
        replica.build_index()
        failure = replica.state.store.state.databases["people"].indexes["A.b"].build
        reason = failure.failure
        fields = dict(failure.fields)
    else:
        reason, fields = replica.apply_refused(alter(second))
    assert (reason, fields["where"]) == ("INVALID_DOCUMENT", "#6:1")
    replica.apply_ok(write(entries.update(6, 1, entries.body("A", items=list(range(150))))))


def test_garbage_collector_pauses_only_during_a_write(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    store_record(replica, 1)
    during_write = []
    monkeypatch.setattr(WriteBudget, "pay_for_request", lambda *_: during_write.append(gc.isenabled()))
    assert list_reasons(replica(write(EXPECT), write(create("Unknown")))) == ["", "UNKNOWN_CLASS"]
    assert (during_write, gc.isenabled()) == ([False, False], True)


def test_indexes_over_few_but_costly_records_are_built_in_steps(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(databases, "SCHEMA_CHANGE_WORK", 10_000_000)
    case = Case("add indexes", "integers", 2_000, records=1, indexes=1, by_item=True)
    replica.apply_ok(*case.prepare())
    [index] = replica.apply_ok(case.build_command())[0].database.indexes
    assert index.maintained
    many = replace(case, indexes=10).build_command()
    del many.alter_schema.changes[0]
    assert [index.HasField("build") for index in replica.apply_ok(many)[0].database.indexes] == [False] + [True] * 9


# --- the work of a user


def propose_as(replica: Replica, user: str, *operations: Operation, **session: Any) -> Command:
    proposed: Command = write(*operations, **session)
    proposed.user, proposed.work_limit = user, replica.state.compute_work_limit(user)
    return proposed


def list_reasons(outcomes: list[Outcome]) -> list[str]:
    return [outcome.failure.reason for outcome in outcomes]


def test_burst_of_one_user_is_cut_off_in_the_log(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_budget, "WRITE_WORK", 1_000_000)
    monkeypatch.setattr(user_work, "UNAPPLIED_WORK", 3_000_000)
    store_record(replica, 100_000)
    burst = [propose_as(replica, "flooder", EXPECT, EXPECT)] * 4
    # Failed writes count, too.
    assert list_reasons(replica(*burst, propose_as(replica, "other", EXPECT))) == [
        *["BATCH_TOO_LARGE"] * 2,
        *["USER_THROTTLED"] * 2,
        "",
    ]
    replica.reopen()
    assert list_reasons(replica(burst[0], propose_as(replica, "flooder", EXPECT))) == ["USER_THROTTLED", ""]


def test_small_writes_are_not_counted(replica: Replica) -> None:
    replica.apply_ok(new_database(), alter(new_class("A"), new_index("A", "k")))
    limit = replica.state.compute_work_limit("user")
    replica.apply_ok(propose_as(replica, "user", create("A", k="a")))
    assert replica.state.compute_work_limit("user") == limit


def test_throttled_write_can_be_sent_again_and_is_applied_once(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(user_work, "UNAPPLIED_WORK", 1)
    store_record(replica, 100_000)
    session_id = replica.apply_ok(command(open_session={}))[0].open_session.session_id
    late = propose_as(replica, "user", create("A"), session_id=session_id, sequence=1)
    assert list_reasons(replica(propose_as(replica, "user", EXPECT), late)) == ["", "USER_THROTTLED"]
    first, copy = replica.apply_ok(*[propose_as(replica, "user", create("A"), session_id=session_id, sequence=1)] * 2)
    assert first == copy
    assert len(replica.read_bodies(6)) == 2


@pytest.mark.parametrize(("operations", "reason"), [([], ""), ([EXPECT], "SEQUENCE_REUSED")])
def test_repeated_requests_for_a_large_outcome_use_up_the_credit(
    replica: Replica, operations: list[Operation], reason: str
) -> None:
    store_record(replica, 1)
    session = {"session_id": replica.apply_ok(command(open_session={}))[0].open_session.session_id, "sequence": 1}
    [first] = replica.apply_ok(write(*[create("A")] * 10_000, **session))
    reasons = list_reasons(replica(*[propose_as(replica, "user", *operations, **session)] * 60))
    # Each repeat costs 2,000 units for each of the 10,000 records, so 45 repeats use up UNAPPLIED_WORK.
    assert reasons == [reason] * 45 + ["USER_THROTTLED"] * 15
    assert replica(propose_as(replica, "user", **session)) == [first]


def test_only_awaited_outcomes_are_kept(replica: Replica) -> None:
    repeated = [new_database(request_id="same") for _ in range(3)]
    for proposal_id, creation in enumerate(repeated):
        creation.proposal_id = proposal_id
    [(proposal_id, outcome)] = replica.state.apply([entries.entry(replica.state.applied[0] + 1, *repeated)], {1})
    assert (proposal_id, outcome.database.name) == (1, "people")
