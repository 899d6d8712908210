from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodes.service.requests import LogClock
from nodes.service.serving import (
    MAX_TTL_MS,
    CaughtUp,
    FellBehind,
    LeaseEnded,
    LeaseTaken,
    Serving,
    ServingEffect,
    ServingGate,
    ServingTick,
    Stopping,
    Voter,
    check_drain,
    check_ttl,
)
from quiesce.errors import ClusterDegraded, InvalidRequest, LeaseInUse, UnknownNode
from quiesce.v1 import node_pb2


class Time:
    def __init__(self):
        self.now = 0.0

    def __call__(self):
        return self.now


def make(grace_s=5.0):
    time = Time()
    return ServingGate(clock_ms=lambda: int(time.now * 1000), monotonic=time, grace_s=grace_s), time


def serving():
    gate, time = make()
    assert gate.step(CaughtUp(1)) == [ServingEffect.START_SERVING]
    return gate, time


def test_it_begins_closed_and_opens_when_caught_up():
    gate, _ = make()
    assert gate.state is Serving.CATCHING_UP
    assert not gate.enter()
    gate.step(CaughtUp(1))
    assert gate.enter()


def test_a_drain_waits_for_running_reads_and_refuses_new_ones():
    gate, _ = serving()
    assert gate.enter()
    assert gate.step(LeaseTaken(7, "backup")) == [ServingEffect.STOP_SERVING]
    assert gate.state is Serving.DRAINING
    assert not gate.enter()
    gate.leave()
    assert gate.state is Serving.DRAINED
    assert [change.state for change in gate.history] == [
        Serving.CATCHING_UP,
        Serving.SERVING,
        Serving.DRAINING,
        Serving.DRAINED,
    ]


def test_running_reads_are_cut_once_after_the_grace():
    gate, time = serving()
    gate.enter()
    gate.step(LeaseTaken(7, "backup"))
    time.now = 4.9
    assert gate.step(ServingTick()) == []
    time.now = 5.0
    assert gate.step(ServingTick()) == [ServingEffect.CUT_READS]
    assert gate.step(ServingTick()) == []
    gate.leave()
    assert gate.state is Serving.DRAINED


def test_back_only_by_way_of_a_new_catch_up():
    gate, _ = serving()
    gate.step(LeaseTaken(7, "backup"))
    assert gate.step(CaughtUp(1)) == []
    assert gate.step(LeaseEnded()) == [ServingEffect.CATCH_UP]
    assert gate.state is Serving.CATCHING_UP
    assert gate.step(CaughtUp(1)) == [], "an answer from before the drain proves nothing"
    assert gate.step(CaughtUp(gate.attempt)) == [ServingEffect.START_SERVING]
    assert gate.enter()


def test_a_lease_at_the_start_keeps_it_out():
    gate, _ = make()
    assert gate.step(LeaseTaken(7, "backup")) == []
    assert gate.state is Serving.DRAINED
    assert gate.step(CaughtUp(1)) == []
    assert not gate.enter()


def test_the_same_lease_twice_changes_nothing_and_a_new_one_is_a_new_drain():
    gate, _ = serving()
    gate.step(LeaseTaken(7, "backup"))
    before = len(gate.history)
    assert gate.step(LeaseTaken(7, "backup")) == []
    assert len(gate.history) == before
    gate.step(LeaseTaken(9, "another"))
    assert gate.state is Serving.DRAINED
    assert gate.history[-1].reason == "another"


def test_soft_drain_neither_waits_for_reads_nor_refuses_them():
    gate, time = serving()
    gate.enter()
    assert gate.step(LeaseTaken(7, "backup", soft=True)) == [ServingEffect.STOP_SERVING]
    assert (gate.state, gate.open, gate.enter()) == (Serving.DRAINED, False, True)
    time.now = 3_600
    assert gate.step(ServingTick()) == []
    assert gate.step(LeaseEnded()) == [ServingEffect.CATCH_UP]
    assert (gate.state, gate.open, gate.enter()) == (Serving.CATCHING_UP, False, True)
    assert gate.step(CaughtUp(gate.attempt)) == [ServingEffect.START_SERVING]


def test_softly_drained_node_admits_reads_only_after_it_has_caught_up():
    gate, _ = make()
    for event in (LeaseTaken(7, "backup", soft=True), FellBehind("the disk is full")):
        assert gate.step(event) == [ServingEffect.CATCH_UP]
        assert not gate.enter()
        assert gate.step(CaughtUp(gate.attempt)) == []
        assert (gate.state, gate.enter()) == (Serving.DRAINED, True)


@pytest.mark.parametrize("event", [Stopping(), LeaseTaken(8, "new disk")])
def test_stop_or_hard_drain_after_a_soft_drain_refuses_and_cuts_reads(event):
    gate, time = serving()
    gate.step(LeaseTaken(7, "backup", soft=True))
    gate.enter()
    gate.step(event)
    gate.step(CaughtUp(gate.attempt))
    assert not gate.enter()
    time.now = 5.0
    assert gate.step(ServingTick()) == [ServingEffect.CUT_READS]


def test_no_lease_to_end_is_no_event():
    gate, _ = serving()
    assert gate.step(LeaseEnded()) == []
    assert gate.open


def test_stopping_is_for_good():
    gate, _ = serving()
    gate.enter()
    assert gate.step(Stopping()) == [ServingEffect.STOP_SERVING]
    assert gate.step(LeaseTaken(7, "backup")) == []
    assert gate.step(LeaseEnded()) == []
    gate.leave()
    assert gate.state is Serving.DRAINED
    assert gate.step(CaughtUp(gate.attempt)) == []


EVENTS = st.one_of(
    st.builds(LeaseTaken, st.integers(1, 4), st.just("why")),
    st.just(LeaseEnded()),
    st.just(ServingTick()),
    st.builds(CaughtUp, st.integers(1, 6)),
    st.sampled_from(["enter", "leave", "wait"]),
)


@given(st.lists(EVENTS, max_size=60))
def test_whatever_comes_it_never_reads_under_a_lease(events):
    gate, time = make()
    leased, caught_up, stop, start = False, set(), 0, 0
    for event in events:
        if event == "enter":
            assert gate.enter() == (gate.state is Serving.SERVING)
        elif event == "leave":
            if gate.running:
                gate.leave()
        elif event == "wait":
            time.now += 6
        else:
            effects = gate.step(event)
            start += effects.count(ServingEffect.START_SERVING)
            stop += effects.count(ServingEffect.STOP_SERVING)
            if isinstance(event, LeaseTaken):
                leased = True
            if isinstance(event, LeaseEnded):
                leased = False
            if isinstance(event, CaughtUp) and event.attempt == gate.attempt and not leased:
                caught_up.add(gate.attempt)
        assert gate.open == (start - stop == 1)
        assert not (gate.open and leased)
        assert not gate.open or gate.attempt in caught_up
        assert gate.state is not Serving.DRAINED or gate.running == 0


@given(st.lists(EVENTS.filter(lambda event: not isinstance(event, str)), max_size=60))
def test_soft_drains_never_refuse_or_cut_a_read(events):
    gate, time = serving()
    for event in events:
        time.now += 6
        effects = gate.step(replace(event, soft=True) if isinstance(event, LeaseTaken) else event)
        assert ServingEffect.CUT_READS not in effects
        assert gate.enter()
        assert (gate.state is Serving.DRAINED) == (gate.epoch is not None)


HEALTHY = {1: Voter(100, True), 2: Voter(100, True), 3: Voter(95, True)}


def check(node_id=2, voters=HEALTHY, lease=None, last_index=100, keep_serving=False):
    check_drain(
        node_id,
        voters=voters,
        last_index=last_index,
        max_lag=10,
        lease=lease,
        log_time_ms=1_000,
        keep_serving=keep_serving,
    )


def test_a_healthy_cluster_may_spare_any_node():
    for node_id in HEALTHY:
        check(node_id)


def test_an_unknown_node():
    with pytest.raises(UnknownNode, match="1, 2, 3"):
        check(9)


def test_a_node_that_keeps_serving_needs_no_healthy_cluster():
    check(1, voters={1: Voter(100, True)}, keep_serving=True)
    check(2, voters={**HEALTHY, 3: Voter(0, False)}, keep_serving=True)
    with pytest.raises(UnknownNode):
        check(9, keep_serving=True)


def test_one_at_a_time():
    lease = node_pb2.ReplicaLease(node_id=3, owner="coordinator", reason="backup", expires_ms=1_001, epoch=5)
    with pytest.raises(LeaseInUse, match="coordinator"):
        check(lease=lease)
    lease.expires_ms = 1_000
    check(lease=lease)


@pytest.mark.parametrize("bad", [Voter(100, False), Voter(89, True)])
@pytest.mark.parametrize("node_id", [1, 2, 3])
def test_not_where_a_voter_is_away_or_behind(bad, node_id):
    with pytest.raises(ClusterDegraded, match="node 3"):
        check(node_id, {**HEALTHY, 3: bad})


def test_not_the_only_one():
    with pytest.raises(ClusterDegraded, match="the only one"):
        check(1, {1: Voter(100, True)})


@pytest.mark.parametrize("ttl_ms", [0, 999, MAX_TTL_MS + 1])
def test_length_of_a_lease(ttl_ms):
    with pytest.raises(InvalidRequest):
        check_ttl(ttl_ms)


def test_the_log_clock_goes_on_when_the_wall_clock_is_set_back():
    wall, steady = [10_000], [0.0]
    clock = LogClock(lambda: wall[0], lambda: steady[0])
    assert clock.now_ms() == 10_000
    wall[0], steady[0] = 2_000, 1.5
    assert clock.now_ms() == 11_500
    for _ in range(10):  # steps below a millisecond are not lost
        steady[0] += 0.00045
        clock.now_ms()
    assert clock.now_ms() == 11_504
    clock.observe(50_000)
    steady[0] += 1
    assert clock.now_ms() == 51_000
    # The clocks of the others are asked at intervals.
    wall[0] = 60_000
    assert clock.now_ms() == 51_000
    steady[0] += 0.06
    assert clock.now_ms() == 60_000
    # Without answers of a majority, the clock still advances.
    wall[0] = 0
    steady[0] += 1
    assert clock.now_ms() == 61_000
