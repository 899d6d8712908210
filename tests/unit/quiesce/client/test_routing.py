"""Which node a call goes to: scripted events."""

import asyncio
import random
import time
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.client.calls import Attempts, Repetition
from quiesce.client.routing import (
    BLOCK_S,
    DrainSeen,
    Event,
    MembersSeen,
    NodeAnswered,
    NodeFailed,
    NodeNotLeading,
    NodeNotServing,
    Routing,
    To,
)
from quiesce.client.writes import Session
from quiesce.errors import (
    DeadlineExceeded,
    NoAnswer,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    OutOfService,
    Overloaded,
    QuiesceError,
    StaleVersion,
    Unavailable,
)

A, B, C = "a:1", "b:1", "c:1"
MEMBERS = ((1, A), (2, B), (3, C))


@pytest.fixture
def routing() -> Routing:
    routing = Routing([A], Random(1))
    routing.step(MembersSeen(MEMBERS, 1), 0.0)
    return routing


def chosen(routing: Routing, to: To, now_s: float = 0.0, rounds: int = 30) -> set[str | None]:
    return {routing.choose(to, now_s) for _ in range(rounds)}


def test_seeds_are_used_until_members_are_known() -> None:
    routing = Routing([A, B], Random(1))
    assert chosen(routing, To.SERVING) == {A, B}
    routing.step(MembersSeen(((3, C),), 0), 0.0)
    assert chosen(routing, To.SERVING) == {C}
    assert routing.members == {3: C}


def test_an_answer_without_members_leaves_them() -> None:
    routing = Routing([A, B], Random(1))
    routing.step(MembersSeen(((1, ""),), 1), 0.0)
    assert routing.addresses == [A, B]


def test_reads_are_spread_evenly(routing: Routing) -> None:
    asked = [routing.choose(To.SERVING, 0.0) for _ in range(30)]
    assert {asked.count(address) for address in (A, B, C)} == {10}


def test_writes_go_to_the_leader(routing: Routing) -> None:
    assert chosen(routing, To.LEADER) == {A}


def test_without_a_known_leader_each_is_asked_once(routing: Routing) -> None:
    routing.step(NodeNotLeading(A, ""), 0.0)
    tried: set[str] = set()
    while (address := routing.choose(To.LEADER, 0.0, tried)) is not None:
        assert address not in tried
        tried.add(address)
    assert tried == {A, B, C}


def test_a_refusal_that_names_the_leader_is_followed(routing: Routing) -> None:
    routing.step(NodeNotLeading(A, C), 0.0)
    assert routing.choose(To.LEADER, 0.0, {A}) == C


def test_two_that_name_each_other_are_not_asked_for_ever(routing: Routing) -> None:
    routing.step(NodeNotLeading(A, B), 0.0)
    routing.step(NodeNotLeading(B, A), 0.0)
    assert routing.choose(To.LEADER, 0.0, {A, B}) is None


def test_a_leader_that_is_no_member_is_not_believed(routing: Routing) -> None:
    routing.step(NodeNotLeading(A, "elsewhere:1"), 0.0)
    assert chosen(routing, To.LEADER) == {A, B, C}
    # But it may have joined since, so the members are to be asked for.
    assert routing.doubtful
    routing.step(MembersSeen((*MEMBERS, (4, "elsewhere:1")), 4), 0.0)
    assert not routing.doubtful
    assert chosen(routing, To.LEADER) == {"elsewhere:1"}


def test_a_refusal_without_a_name_says_nothing_of_the_members(routing: Routing) -> None:
    routing.step(NodeNotLeading(A, ""), 0.0)
    routing.step(NodeNotLeading(B, C), 0.0)
    assert not routing.doubtful


def test_who_knows_less_of_the_removed_is_behind_and_not_believed(routing: Routing) -> None:
    now = ((2, B), (4, "d:1"))
    routing.step(MembersSeen(now, 4, frozenset({1, 3})), 0.0)
    for behind in (frozenset({1}), frozenset[int]()):
        routing.step(MembersSeen(MEMBERS, 1, behind), 0.0)
        assert routing.members == dict(now)
        assert chosen(routing, To.LEADER) == {"d:1"}


@pytest.mark.parametrize("event", [NodeFailed(B), NodeNotServing(B)])
def test_reads_leave_a_node_that_failed_or_is_out_of_rotation(routing: Routing, event: Event) -> None:
    routing.step(event, 0.0)
    assert chosen(routing, To.SERVING) == {A, C}
    assert routing.blocked(0.0) == [B]
    assert chosen(routing, To.SERVING, BLOCK_S) == {A, B, C}


def test_a_probe_puts_it_back(routing: Routing) -> None:
    routing.step(NodeNotServing(B), 0.0)
    routing.step(NodeFailed(B), 0.0)
    routing.serves(B)
    assert chosen(routing, To.SERVING) == {A, B, C}


def test_an_answer_ends_a_failure_but_not_being_out_of_rotation(routing: Routing) -> None:
    routing.step(NodeFailed(A), 0.0)
    routing.step(NodeNotServing(B), 0.0)
    routing.step(NodeAnswered(A), 0.0)
    routing.step(NodeAnswered(B), 0.0)
    assert chosen(routing, To.SERVING) == {A, C}


def test_a_failed_leader_is_forgotten_and_not_asked_though_others_name_it(routing: Routing) -> None:
    routing.step(NodeFailed(A), 0.0)
    routing.step(NodeNotLeading(B, A), 0.0)
    assert chosen(routing, To.LEADER) == {B, C}


def test_a_leader_out_of_rotation_still_takes_writes(routing: Routing) -> None:
    routing.step(NodeNotServing(A), 0.0)
    assert chosen(routing, To.LEADER) == {A}
    assert chosen(routing, To.SERVING) == {B, C}


def test_when_all_have_failed_the_one_that_did_so_first_is_asked(routing: Routing) -> None:
    for moment, address in enumerate((C, A, B)):
        routing.step(NodeFailed(address), float(moment))
    assert routing.choose(To.SERVING, 3.0) == C
    assert routing.choose(To.SERVING, 3.0, {C}) == A
    assert routing.choose(To.SERVING, 3.0, {A, B, C}) is None


def test_what_is_known_of_a_node_survives_news_of_the_members(routing: Routing) -> None:
    routing.step(NodeFailed(B), 0.0)
    routing.step(MembersSeen(((2, B), (3, C)), 3), 0.0)
    assert chosen(routing, To.SERVING) == {C}
    assert chosen(routing, To.LEADER) == {C}
    routing.step(NodeFailed(A), 0.0)
    assert routing.addresses == [B, C]


REFUSED = Unavailable(addresses="a", seconds="1", detail="failed to connect to all addresses; last error: refused")
REFUSED.never_sent = True
BROKEN = Unavailable(addresses="a", seconds="1", detail="recvmsg: connection reset")
SLOW = DeadlineExceeded(operation="x", seconds="1")


def attempts(effect: Repetition = Repetition.NONE, timeout_s: float = 10.0) -> Attempts:
    return Attempts("the test", effect, 100.0, timeout_s, 2.0, Random(1))


def learn(these: Attempts, error: QuiesceError) -> bool:
    return these.learn(Routing(["a:1", "b:1"], Random(1)), "a:1", error, 100.0)


def test_an_attempt_is_shorter_than_the_call_and_grows_when_it_was_too_short() -> None:
    these = attempts()
    assert these.start(100.0) == 2.0
    learn(these, NoLeader())
    assert these.start(100.0) == 2.0
    learn(these, SLOW)
    assert these.start(102.0) == 3.0
    assert attempts(timeout_s=1.5).start(100.0) == 0.5


def test_the_last_attempt_gets_what_is_left() -> None:
    assert attempts().start(107.9) == pytest.approx(2.1)
    with pytest.raises(DeadlineExceeded):
        attempts().start(110.0)


@pytest.mark.parametrize(
    ("effect", "error", "again"),
    [
        (Repetition.NONE, BROKEN, True),
        (Repetition.SAME, SLOW, True),
        (Repetition.TWICE, REFUSED, True),
        (Repetition.TWICE, NotLeader(node_id=1, leader_address=""), True),
        (Repetition.TWICE, BROKEN, False),
        (Repetition.TWICE, SLOW, False),
        (Repetition.TWICE, OutcomeUnknown(detail=""), False),
        (Repetition.NONE, StaleVersion(rid="#1:1", actual=1, expected=2), False),
    ],
)
def test_another_attempt_only_where_it_does_no_harm(effect: Repetition, error: QuiesceError, again: bool) -> None:
    assert learn(attempts(effect), error) is again


@pytest.mark.parametrize(
    ("effect", "errors", "raised"),
    [
        (Repetition.NONE, [BROKEN, SLOW], NoAnswer),
        (Repetition.SAME, [NoLeader(), REFUSED], NoAnswer),
        (Repetition.SAME, [REFUSED, NoLeader()], NoLeader),
        (Repetition.SAME, [BROKEN, NoLeader()], OutcomeUnknown),
        (Repetition.TWICE, [SLOW], OutcomeUnknown),
        (Repetition.NONE, [], NoAnswer),
    ],
)
def test_what_is_raised_at_the_end(effect: Repetition, errors: list[QuiesceError], raised: type[QuiesceError]) -> None:
    these = attempts(effect)
    for error in errors:
        learn(these, error)
    assert type(these.given_up()) is raised


@pytest.mark.parametrize("effect", [Repetition.NONE, Repetition.SAME])
def test_the_error_names_the_time_and_nodes_of_the_whole_call(effect: Repetition) -> None:
    whole = attempts(effect)
    part = whole.part(0.5)
    routing = Routing(["a:1", "b:1"], Random(1))
    part.learn(routing, "a:1", SLOW, 100.0)
    part.learn(routing, "b:1", BROKEN, 100.0)
    assert "a:1, b:1 within 10 s: connection reset" in part.given_up().message()


def test_a_leader_that_cannot_be_reached_is_named() -> None:
    redirected = NotLeader(node_id=2, leader_address="a:1")
    these = attempts(Repetition.SAME)
    learn(these, redirected)
    assert "No answer from a:1 within 10 s: it is the leader" in these.given_up().message()
    # The reason for the lost answer is more useful than the place of the leader.
    learn(these, BROKEN)
    learn(these, redirected)
    assert "connection reset" in these.given_up().message()


def test_routing_learns_from_errors() -> None:
    routing = Routing(["a:1", "b:1"], Random(1))
    these = attempts()
    these.learn(routing, "a:1", OutOfService(node_id=1, why="", others=""), 100.0)
    assert routing.choose(To.SERVING, 100.0) == "b:1"
    these.learn(routing, "a:1", NotLeader(node_id=1, leader_address="b:1"), 100.0)
    assert routing.leader == "b:1"
    these.learn(routing, "b:1", NoLeader(), 100.0)
    assert routing.leader == ""


async def paused(monkeypatch: pytest.MonkeyPatch, seed: int, *, timeout_s: float = 60.0) -> float:
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    these = Attempts("the test", Repetition.SAME, time.monotonic(), timeout_s, 2.0, Random(seed))
    learn(these, Overloaded(node_id=1, waiting=9, retry_ms=1000))
    await these.pause()
    [seconds] = slept
    return seconds


async def test_the_delay_asked_for_is_kept_and_spread(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = {await paused(monkeypatch, seed) for seed in range(20)}
    assert len(pauses) == 20
    assert all(1.0 <= pause <= 1.5 for pause in pauses)


async def test_the_delay_asked_for_ends_within_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await paused(monkeypatch, 1, timeout_s=0.5) < 0.5


def test_numbers_count_from_one() -> None:
    session = Session(7)
    assert [session.begin() for _ in range(3)] == [1, 2, 3]
    assert session.acknowledged_through == 0
    for number in (3, 1, 2):
        session.settle(number)
    assert session.acknowledged_through == 3


def test_one_slow_write_holds_the_window_however_many_others_end() -> None:
    session = Session(7, window=8)
    slow = session.begin()
    for _ in range(7):
        session.settle(session.begin())
    assert session.room == 0
    with pytest.raises(AssertionError):
        session.begin()
    session.settle(slow)
    assert session.room == 8
    assert session.acknowledged_through == 8


@given(st.integers(0, 1 << 32), st.integers(1, 20))
def test_invariants(seed: int, window: int) -> None:
    chance = random.Random(seed)
    session, open_, settled = Session(1, window), set[int](), set[int]()
    for _ in range(100):
        if open_ and (chance.random() < 0.5 or session.room == 0):
            number = chance.choice(sorted(open_))
            session.settle(number)
            open_.remove(number)
            settled.add(number)
        else:
            number = session.begin()
            assert number == len(open_) + len(settled) + 1
            open_.add(number)
        through = session.acknowledged_through
        # All up to it are settled, and it is the greatest such number.
        assert set(range(1, through + 1)) <= settled
        assert through + 1 not in settled
        # The cluster keeps what lies above it.
        assert len([n for n in settled | open_ if n > through]) <= window
        assert 0 <= session.room <= window


def test_drained_node_is_avoided_until_a_newer_report_or_until_no_other_node_is_left() -> None:
    routing = Routing([A], Random(1))
    routing.step(MembersSeen(MEMBERS, 1), 0.0)

    def readers(now_s: float = 0.0) -> set[str | None]:
        return {routing.choose(To.SERVING, now_s) for _ in range(6)}

    routing.step(DrainSeen(2, log_index=10), 0.0)
    routing.step(DrainSeen(0, log_index=9), 0.0)
    assert readers() == {A, C}
    assert readers(BLOCK_S) == {A, B, C}
    routing.step(DrainSeen(3, log_index=11), 0.0)
    assert readers() == {A, B}
    routing.step(NodeFailed(A), 0.0)
    routing.step(NodeFailed(B), 0.0)
    assert readers() == {C}
