import itertools
import random

import pytest

from quiesce.records import RID, Record, encode_document
from quiesce.records.record import RecordKind
from tests.robustness.chaos.faults.schedule import FAULTS, steps
from tests.robustness.chaos.observations import VersionObservation, contradictions
from tests.robustness.chaos.recorder import Recorder
from tests.robustness.chaos.workload_context import HistoryCut
from tests.robustness.chaos.workloads.bank import BALANCE, Bank, Transfer
from tests.robustness.chaos.workloads.key_pool import RegisterKey
from tests.robustness.chaos.workloads.ledger import ACCOUNTS, Ledger

A = RID(5, 0)
B = RID(5, 1)


@pytest.fixture
def bank(tmp_path):
    recorder = Recorder(tmp_path / "log")
    bank = Bank("bank", recorder, accounts=[A, B], opened=10)
    bank.transfers = {
        0: Transfer(0, A, B, 100, "ok", index=12),
        1: Transfer(1, B, A, 30, "unknown"),
        2: Transfer(2, A, B, 7, "failed"),
    }
    return bank


def account(rid, balance):
    return record(rid, {"@class": "Account", "balance": balance})


def record(rid, document):
    return Record.from_body(rid, 1, RecordKind.DOCUMENT, encode_document(document))


def done(bank, number, position=0):
    return record(RID(6, position), {"@class": "Transfer", **bank.transfers[number].document()})


def test_bank_checker_accepts_valid_states(bank):
    at_first = [account(A, BALANCE), account(B, BALANCE)]
    first_done = [account(A, BALANCE - 100), account(B, BALANCE + 100), done(bank, 0)]
    both_done = [account(A, BALANCE - 70), account(B, BALANCE + 70), done(bank, 0), done(bank, 1, 1)]
    bank.check("before it was opened", [], 9)
    bank.check("before", at_first, 11)
    bank.check("after", first_done, 12)
    bank.check("with an unknown one", both_done, 20)
    assert bank.recorder.violations == []


@pytest.mark.parametrize(
    ("index", "what", "says"),
    [
        (13, lambda bank: [account(A, BALANCE), account(B, BALANCE)], "are lost"),
        (11, lambda bank: [account(A, BALANCE - 100), account(B, BALANCE + 100), done(bank, 0)], "there already"),
        (12, lambda bank: [account(A, BALANCE - 100), account(B, BALANCE), done(bank, 0)], "the balances are"),
        (12, lambda bank: [account(A, BALANCE - 100), done(bank, 0)], "the balances are"),
        (
            12,
            lambda bank: [account(A, BALANCE - 200), account(B, BALANCE + 200), done(bank, 0), done(bank, 0, 1)],
            "happened twice",
        ),
        (
            12,
            lambda bank: [account(A, BALANCE - 107), account(B, BALANCE + 107), done(bank, 0), done(bank, 2, 1)],
            "though the answer was that it would not",
        ),
        (11, lambda bank: [record(RID(6, 9), {"@class": "Transfer", "number": 77})], "nobody asked for"),
    ],
)
def test_bank_checker_rejects_invalid_states(bank, index, what, says):
    bank.check("somebody", what(bank), index)
    assert says in bank.recorder.violations[0]


def change(index, version, value="x"):
    return VersionObservation(index, version, value, True, "writer")


def seen(index, version, value="x"):
    return VersionObservation(index, version, value, False, "reader")


def test_consistent_observations_have_no_contradictions():
    # Several writes may share a log entry, and with it the index.
    story = [seen(9, 4, "c"), change(5, 1, "a"), seen(5, 1, "a"), change(7, 2, "b"), change(7, 3, "c"), seen(7, 3, "c")]
    assert contradictions(story) == []
    assert contradictions([*story, change(12, 5, "e"), seen(11, 4, "c")]) == []


def test_write_without_an_answer_may_follow_in_the_same_entry():
    story = [change(7, 2, "b"), seen(7, 3, "c")]
    assert contradictions(story) == []
    assert contradictions([*story, change(8, 3, "c")])


def test_read_may_see_a_partly_applied_entry():
    assert contradictions([change(5, 1, "a"), seen(7, 1, "a"), change(7, 2, "b"), seen(7, 2, "b")]) == []
    assert contradictions([change(5, 1, "a"), change(6, 2, "b"), seen(7, 1, "a"), change(7, 3, "c")])


@pytest.mark.parametrize(
    "story",
    [
        [change(5, 2), seen(6, 1)],
        [seen(5, 2), seen(6, 1)],
        [change(5, 2, "a"), seen(6, 2, "b")],
        [change(5, 2), change(6, 2)],
        [change(5, 3), change(6, 2)],
        [seen(5, 2), change(6, 2)],
        [seen(5, 1), seen(5, 2)],
        [change(5, 2), seen(4, 2)],
        [change(5, 2), seen(4, 3, "y")],
    ],
    ids=[
        "an acknowledged change is not there",
        "a sighting goes back",
        "a version has two values",
        "a version is made twice",
        "changes go back",
        "a version is seen before it is made",
        "one index, two versions",
        "a change is seen at an index before it",
        "what comes later is seen at an index before it",
    ],
)
def test_contradictions(story):
    assert contradictions(story)
    assert contradictions(story[::-1])


def test_each_fault_runs_alone_once_before_any_repeats():
    first = list(itertools.islice(steps(random.Random(3)), len(FAULTS)))
    assert sorted(name for step in first for name in step.faults) == sorted(FAULTS)


def test_later_steps_combine_two_different_faults():
    many = list(itertools.islice(steps(random.Random(3)), 400))
    pairs = [step.faults for step in many if len(step.faults) == 2]
    assert 40 < len(pairs) < 200
    assert all(one != other for one, other in pairs)


def test_schedule_adds_one_node_at_a_time():
    many = [step.faults for step in itertools.islice(steps(random.Random(3)), 20_000)]
    assert not any(sum(name.startswith("replace") for name in faults) > 1 for faults in many)
    assert sum(faults[0].startswith("replace") and len(faults) == 2 for faults in many) > 100


def test_seed_determines_the_schedule():
    def drawn(seed):
        return list(itertools.islice(steps(random.Random(seed)), 100))

    assert drawn(5) == drawn(5)
    assert drawn(5) != drawn(6)


def test_schedule_has_only_the_selected_faults():
    some = ["kill one", "partition"]
    assert {name for step in itertools.islice(steps(random.Random(1), some), 50) for name in step.faults} == set(some)


@pytest.mark.parametrize(
    ("changes", "outcome", "complaint"),
    [
        ({}, "ok", None),
        ({B: {"balance": BALANCE}}, "ok", "the total is"),
        ({A: {"out_Payment": []}}, "ok", "does not list exactly its edges"),
        ({RID(6, 0): {"amount": 6}}, "ok", "its edges give"),
        ({RID(6, 0): {"number": 1}}, "ok", "are lost"),
        ({}, "failed", "its outcome was failed"),
    ],
)
def test_ledger_checker_finds_each_contradiction(tmp_path, changes, outcome, complaint):
    ledger = Ledger("ledger", Recorder(tmp_path / "log"), [outcome, "unknown"])
    edge = RID(6, 0)
    state = {RID(5, position): {"balance": BALANCE} for position in range(ACCOUNTS)} | {
        A: {"balance": BALANCE - 5, "out_Payment": [edge]},
        B: {"balance": BALANCE + 5, "in_Payment": [edge]},
        edge: {"out": A, "in": B, "amount": 5, "number": 0},
    }
    ledger.check(
        "test", {rid: fields | changes.get(rid, {}) for rid, fields in state.items()}, ledger.list_acknowledged()
    )
    assert [complaint in text for text in ledger.recorder.violations] == [True] * (complaint is not None)


@pytest.mark.parametrize(
    ("cut", "has_transfer", "says"),
    [
        (HistoryCut("point", 11, 11), False, ""),
        (HistoryCut("point", 11, 12), False, ""),
        (HistoryCut("point", 11, 12), True, ""),
        (HistoryCut("point", 12, 12), False, "it lacks"),
        (HistoryCut("point", 11, 11), True, "there already"),
        (HistoryCut("point", 11, 11, time_ms=9000), False, "it lacks"),
        (HistoryCut("point", 12, 12, time_ms=1000), True, "ms later"),
    ],
)
def test_a_cut_has_exactly_the_transfers_before_it(bank, cut, has_transfer, says):
    bank.transfers[0].sent_ms = 5000
    bank.transfers[0].acknowledged_ms = 6000
    final = [account(A, BALANCE - 100), account(B, BALANCE + 100), done(bank, 0)]
    records = final if has_transfer else [account(A, BALANCE), account(B, BALANCE)]
    bank.check_cut(cut, {one.rid: one for one in records}, {one.rid: one for one in final})
    assert says in bank.recorder.violations[0] if says else not bank.recorder.violations


@pytest.mark.parametrize(
    ("index", "version", "value", "is_valid"),
    [
        (4, 0, "", True),
        (5, 0, "", False),
        (8, 1, "a", True),
        (8, 2, "b", False),
        (9, 1, "a", False),
        (9, 2, "a", False),
    ],
)
def test_a_cut_has_the_version_of_a_register_at_its_index(tmp_path, index, version, value, is_valid):
    key = RegisterKey(A, "a", 5, recorder := Recorder(tmp_path / "log"))
    key.changed(9, 2, "b", "writer")
    stored = Record.from_body(A, version, RecordKind.DOCUMENT, encode_document({"value": value})) if version else None
    key.judge_cut(HistoryCut("point", index, index), stored)
    assert bool(recorder.violations) is not is_valid
