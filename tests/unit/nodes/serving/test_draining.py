from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.errors import ClusterDegraded, InvalidRequest, LeaseInUse, UnknownNode
from quiesce.v1 import node_pb2
from quiesce_core.base.leases import MAX_LEASE_MS
from quiesce_node.membership.checks import check_can_drain, check_ttl
from quiesce_node.raft import PeerProgress
from quiesce_node.serving.gate import (
    BackupMarkReported,
    CaughtUp,
    FellBehind,
    GateState,
    LeaseEnded,
    LeaseGranted,
    ReadinessChanged,
    ServingEffect,
    ServingGate,
    ServingTick,
    Stopping,
)
from quiesce_node.serving.proposals import LogClock


class FakeClock:
    def __init__(self):
        self.now = 0.0

    def __call__(self):
        return self.now


def make_gate(grace_s=5.0):
    time = FakeClock()
    return ServingGate(clock_ms=lambda: int(time.now * 1000), monotonic=time, grace_s=grace_s), time


def make_serving_gate():
    gate, time = make_gate()
    assert gate.step(CaughtUp(1)) == [ServingEffect.START_SERVING]
    return gate, time


def test_backup_replica_admits_no_reads_in_any_state():
    gate, _ = make_serving_gate()
    assert gate.step(BackupMarkReported(is_backup_replica=True)) == [ServingEffect.STOP_SERVING]
    for event, state in [
        (ReadinessChanged("it lags"), GateState.NOT_READY),
        (ReadinessChanged(""), GateState.BACKUPS_ONLY),
        (FellBehind("its disk hangs"), GateState.CATCHING_UP),
        (CaughtUp(2), GateState.BACKUPS_ONLY),
    ]:
        assert ServingEffect.START_SERVING not in gate.step(event)
        assert (gate.state, gate.try_begin_read()) == (state, False)

    assert gate.step(BackupMarkReported(is_backup_replica=False)) == [ServingEffect.START_SERVING]
    assert gate.try_begin_read()


def test_gate_starts_closed_and_opens_when_caught_up():
    gate, _ = make_gate()
    assert gate.state is GateState.CATCHING_UP
    assert not gate.try_begin_read()
    gate.step(CaughtUp(1))
    assert gate.try_begin_read()


def test_a_drain_waits_for_running_reads_and_refuses_new_ones():
    gate, _ = make_serving_gate()
    assert gate.try_begin_read()
    assert gate.step(LeaseGranted(7, "backup")) == [ServingEffect.STOP_SERVING]
    assert gate.state is GateState.DRAINING
    assert not gate.try_begin_read()
    gate.end_read()
    assert gate.state is GateState.DRAINED
    assert [change.state for change in gate.state_changes] == [
        GateState.CATCHING_UP,
        GateState.SERVING,
        GateState.DRAINING,
        GateState.DRAINED,
    ]


def test_running_reads_are_cancelled_once_after_grace_period():
    gate, time = make_serving_gate()
    gate.try_begin_read()
    gate.step(LeaseGranted(7, "backup"))
    time.now = 4.9
    assert gate.step(ServingTick()) == []
    time.now = 5.0
    assert gate.step(ServingTick()) == [ServingEffect.CANCEL_READS]
    assert gate.step(ServingTick()) == []
    gate.end_read()
    assert gate.state is GateState.DRAINED


def test_gate_reopens_only_after_new_catch_up():
    gate, _ = make_serving_gate()
    gate.step(LeaseGranted(7, "backup"))
    assert gate.step(CaughtUp(1)) == []
    assert gate.step(LeaseEnded()) == [ServingEffect.CATCH_UP]
    assert gate.state is GateState.CATCHING_UP
    assert gate.step(CaughtUp(1)) == [], "an answer from before the drain proves nothing"
    assert gate.step(CaughtUp(gate.catch_up_attempt)) == [ServingEffect.START_SERVING]
    assert gate.try_begin_read()


def test_lease_at_start_keeps_gate_closed():
    gate, _ = make_gate()
    assert gate.step(LeaseGranted(7, "backup")) == []
    assert gate.state is GateState.DRAINED
    assert gate.step(CaughtUp(1)) == []
    assert not gate.try_begin_read()


def test_repeated_lease_is_ignored_and_new_lease_drains_again():
    gate, _ = make_serving_gate()
    gate.step(LeaseGranted(7, "backup"))
    before = len(gate.state_changes)
    assert gate.step(LeaseGranted(7, "backup")) == []
    assert len(gate.state_changes) == before
    gate.step(LeaseGranted(9, "another"))
    assert gate.state is GateState.DRAINED
    assert gate.state_changes[-1].reason == "another"


def test_soft_drain_neither_waits_for_reads_nor_refuses_them():
    gate, time = make_serving_gate()
    gate.try_begin_read()
    assert gate.step(LeaseGranted(7, "backup", soft=True)) == [ServingEffect.STOP_SERVING]
    assert (gate.state, gate.is_open, gate.try_begin_read()) == (GateState.DRAINED, False, True)
    time.now = 3_600
    assert gate.step(ServingTick()) == []
    assert gate.step(LeaseEnded()) == [ServingEffect.CATCH_UP]
    assert (gate.state, gate.is_open, gate.try_begin_read()) == (GateState.CATCHING_UP, False, True)
    assert gate.step(CaughtUp(gate.catch_up_attempt)) == [ServingEffect.START_SERVING]


def test_softly_drained_node_admits_reads_only_after_it_has_caught_up():
    gate, _ = make_gate()
    for event in (LeaseGranted(7, "backup", soft=True), FellBehind("the disk is full")):
        assert gate.step(event) == [ServingEffect.CATCH_UP]
        assert not gate.try_begin_read()
        assert gate.step(CaughtUp(gate.catch_up_attempt)) == []
        assert (gate.state, gate.try_begin_read()) == (GateState.DRAINED, True)


@pytest.mark.parametrize("event", [Stopping(), LeaseGranted(8, "new disk")])
def test_stop_or_hard_drain_after_soft_drain_refuses_and_cancels_reads(event):
    gate, time = make_serving_gate()
    gate.step(LeaseGranted(7, "backup", soft=True))
    gate.try_begin_read()
    gate.step(event)
    gate.step(CaughtUp(gate.catch_up_attempt))
    assert not gate.try_begin_read()
    time.now = 5.0
    assert gate.step(ServingTick()) == [ServingEffect.CANCEL_READS]


def test_node_that_is_not_ready_fails_health_checks_but_admits_reads():
    gate, _ = make_serving_gate()
    assert gate.step(ReadinessChanged("no leader")) == [ServingEffect.STOP_SERVING]
    assert gate.state is GateState.NOT_READY
    assert gate.try_begin_read()
    assert gate.step(ReadinessChanged("no entries")) == []
    assert gate.step(ReadinessChanged("")) == [ServingEffect.START_SERVING]


def test_end_of_a_drain_does_not_open_the_gate_of_a_node_that_is_not_ready():
    gate, _ = make_serving_gate()
    gate.step(LeaseGranted(7, "backup", soft=True))
    gate.step(ReadinessChanged("no leader"))
    gate.step(LeaseEnded())
    assert gate.step(CaughtUp(gate.catch_up_attempt)) == []
    assert gate.state is GateState.NOT_READY


def test_readiness_does_not_end_a_drain():
    gate, _ = make_serving_gate()
    gate.step(ReadinessChanged("no leader"))
    gate.step(LeaseGranted(7, "new disk"))
    assert gate.step(ReadinessChanged("")) == []
    assert not gate.try_begin_read()


def test_lease_end_without_lease_is_ignored():
    gate, _ = make_serving_gate()
    assert gate.step(LeaseEnded()) == []
    assert gate.is_open


def test_stopping_is_permanent():
    gate, _ = make_serving_gate()
    gate.try_begin_read()
    assert gate.step(Stopping()) == [ServingEffect.STOP_SERVING]
    assert gate.step(LeaseGranted(7, "backup")) == []
    assert gate.step(LeaseEnded()) == []
    gate.end_read()
    assert gate.state is GateState.DRAINED
    assert gate.step(CaughtUp(gate.catch_up_attempt)) == []


EVENTS = st.one_of(
    st.builds(LeaseGranted, st.integers(1, 4), st.just("why")),
    st.just(LeaseEnded()),
    st.just(ServingTick()),
    st.builds(CaughtUp, st.integers(1, 6)),
    st.sampled_from(["enter", "leave", "wait"]),
)


@given(st.lists(EVENTS, max_size=60))
def test_no_event_sequence_admits_reads_under_hard_drain(events):
    gate, time = make_gate()
    leased = False
    caught_up = set()
    stop = 0
    start = 0
    for event in events:
        if event == "enter":
            assert gate.try_begin_read() == (gate.state is GateState.SERVING)
        elif event == "leave":
            if gate.running_reads:
                gate.end_read()
        elif event == "wait":
            time.now += 6
        else:
            effects = gate.step(event)
            start += effects.count(ServingEffect.START_SERVING)
            stop += effects.count(ServingEffect.STOP_SERVING)
            if isinstance(event, LeaseGranted):
                leased = True
            if isinstance(event, LeaseEnded):
                leased = False
            if isinstance(event, CaughtUp) and event.attempt == gate.catch_up_attempt and not leased:
                caught_up.add(gate.catch_up_attempt)
        assert gate.is_open == (start - stop == 1)
        assert not (gate.is_open and leased)
        assert not gate.is_open or gate.catch_up_attempt in caught_up
        assert gate.state is not GateState.DRAINED or gate.running_reads == 0


@given(st.lists(EVENTS.filter(lambda event: not isinstance(event, str)), max_size=60))
def test_soft_drains_never_refuse_or_cancel_reads(events):
    gate, time = make_serving_gate()
    for event in events:
        time.now += 6
        effects = gate.step(replace(event, soft=True) if isinstance(event, LeaseGranted) else event)
        assert ServingEffect.CANCEL_READS not in effects
        assert gate.try_begin_read()
        assert (gate.state is GateState.DRAINED) == (gate.epoch is not None)


HEALTHY = {1: PeerProgress(100, True), 2: PeerProgress(100, True), 3: PeerProgress(95, True)}


def check(node_id=2, voters=HEALTHY, lease=None, last_index=100, keep_serving=False, unready=()):
    check_can_drain(
        node_id,
        voters=voters,
        last_index=last_index,
        max_lag=10,
        lease=lease,
        log_time_ms=1_000,
        keep_serving=keep_serving,
        unready=unready,
    )


def test_any_node_of_healthy_cluster_can_be_drained():
    for node_id in HEALTHY:
        check(node_id)


def test_drain_is_refused_while_another_voter_is_not_ready():
    with pytest.raises(ClusterDegraded, match="node 3 is not ready"):
        check(2, unready=[3])
    check(3, unready=[3])


def test_drain_of_unknown_node_is_refused():
    with pytest.raises(UnknownNode, match="1, 2, 3"):
        check(9)


def test_a_node_that_keeps_serving_needs_no_healthy_cluster():
    check(1, voters={1: PeerProgress(100, True)}, keep_serving=True)
    check(2, voters={**HEALTHY, 3: PeerProgress(0, False)}, keep_serving=True)
    with pytest.raises(UnknownNode):
        check(9, keep_serving=True)


def test_second_lease_is_refused():
    lease = node_pb2.ReplicaLease(node_id=3, owner="coordinator", reason="backup", expires_ms=1_001, epoch=5)
    with pytest.raises(LeaseInUse, match="coordinator"):
        check(lease=lease)
    lease.expires_ms = 1_000
    check(lease=lease)


@pytest.mark.parametrize("bad", [PeerProgress(100, False), PeerProgress(89, True)])
@pytest.mark.parametrize("node_id", [1, 2, 3])
def test_drain_is_refused_if_voter_is_down_or_behind(bad, node_id):
    """Index 89 is 11 entries behind the leader, one more than `max_lag`."""
    with pytest.raises(ClusterDegraded, match="node 3"):
        check(node_id, {**HEALTHY, 3: bad})


def test_only_node_cannot_be_drained():
    with pytest.raises(ClusterDegraded, match="the only voter"):
        check(1, {1: PeerProgress(100, True)})


@pytest.mark.parametrize("ttl_ms", [0, 999, MAX_LEASE_MS + 1])
def test_lease_ttl_is_bounded(ttl_ms):
    with pytest.raises(InvalidRequest):
        check_ttl(ttl_ms)


def test_log_clock_advances_when_wall_clock_is_set_back():
    wall = [10_000]
    steady = [0.0]
    clock = LogClock(lambda: wall[0], lambda: steady[0])
    assert clock.now_ms() == 10_000
    wall[0] = 2_000
    steady[0] = 1.5
    assert clock.now_ms() == 11_500
    for _ in range(10):  # steps below a millisecond are not lost
        steady[0] += 0.00045
        clock.now_ms()
    assert clock.now_ms() == 11_504
    clock.observe(50_000)
    steady[0] += 1
    assert clock.now_ms() == 51_000
    # The log clock synchronizes with the majority's clocks only every 50 ms.
    wall[0] = 60_000
    assert clock.now_ms() == 51_000
    steady[0] += 0.06
    assert clock.now_ms() == 60_000
    # Without answers of a majority, the clock still advances.
    wall[0] = 0
    steady[0] += 1
    assert clock.now_ms() == 61_000
