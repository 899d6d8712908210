"""When a node leaves the rotation and returns, and when the leader reports that a member lags."""

import math
import time
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from quiesce.limits import NOT_READY_AFTER_S, READY_AFTER_S
from quiesce_node.raft import ConsensusStatus, PeerProgress
from quiesce_node.raft.peers import DiskState
from quiesce_node.raft.timing import BarrierTimer
from quiesce_node.serving.readiness import ReadinessMonitor

STEP_S = 0.1
PROMPT = 0.0
NEVER = math.inf


class IdleNode:
    """A node without clients, which stands for its consensus. The test decides how long read barriers take."""

    node_id = 1
    applied_bytes = 0

    def __init__(self, election_timeout_s: float = 1.0) -> None:
        self.now_s = 1000.0
        self.status = ConsensusStatus(leader_id=2)
        self.peers = SimpleNamespace(disk_state=DiskState())
        self.barrier_timer = BarrierTimer()
        self.barrier_count = 0
        self.check_count = 0
        self._check_due_s = 0.0
        self._barrier_started_s: float | None = None
        consensus: Any = self
        self.monitor = ReadinessMonitor(consensus, election_timeout_s)

    def get_status(self) -> ConsensusStatus:
        return self.status

    def start_read_barrier(self) -> None:
        self.barrier_count += 1
        self._barrier_started_s = self.now_s
        self.barrier_timer.record_start()

    def run(self, duration_s: float, barrier_s: float) -> set[bool]:
        """Let time pass, and return the values that the node's readiness had."""
        readiness = set()
        for _ in range(round(duration_s / STEP_S)):
            self.now_s += STEP_S
            if self._barrier_started_s is not None and self.now_s - self._barrier_started_s >= barrier_s:
                self._barrier_started_s = None
                self.barrier_timer.record_completion()
            if self.now_s + STEP_S / 2 >= self._check_due_s:
                self.check_count += 1
                self._check_due_s = self.now_s + self.monitor.check()
            readiness.add(not self.monitor.problem)
        return readiness


def start_node(monkeypatch: pytest.MonkeyPatch, election_timeout_s: float = 1.0) -> IdleNode:
    node = IdleNode(election_timeout_s)
    monkeypatch.setattr(time, "monotonic", lambda: node.now_s)
    return node


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> IdleNode:
    node = start_node(monkeypatch)
    node.run(1, PROMPT)
    return node


def test_idle_node_is_ready_and_starts_few_barriers(node: IdleNode) -> None:
    assert node.run(60, PROMPT) == {True}
    assert 25 <= node.barrier_count <= 31
    assert node.check_count <= 100


@pytest.mark.parametrize("barrier_s", [1.5, 4, NEVER])
def test_node_whose_barriers_are_all_late_is_not_ready(node: IdleNode, barrier_s: float) -> None:
    node.run(NOT_READY_AFTER_S + 2, barrier_s)
    assert node.run(60, barrier_s) == {False}


def test_repeated_large_writes_take_no_node_out(node: IdleNode) -> None:
    for _ in range(10):
        assert node.run(8, NEVER) == {True}
        assert node.run(0.5, PROMPT) == {True}


@pytest.mark.parametrize("election_timeout_s", [1, 4])
def test_node_outlasts_an_election_with_a_split_vote(
    monkeypatch: pytest.MonkeyPatch, election_timeout_s: float
) -> None:
    node = start_node(monkeypatch, election_timeout_s)
    node.status = ConsensusStatus(leader_id=0)
    assert node.run(4.5 * election_timeout_s, NEVER) == {True}

    node.run(election_timeout_s, NEVER)
    assert node.monitor.problem == "it has no contact with a leader"


def test_node_returns_only_after_its_barriers_have_stayed_on_time(node: IdleNode) -> None:
    node.run(2 * NOT_READY_AFTER_S, NEVER)
    for _ in range(10):
        assert node.run(1, PROMPT) == {False}
        assert node.run(2, NEVER) == {False}

    node.run(READY_AFTER_S + 1, PROMPT)
    assert node.run(60, PROMPT) == {True}


def test_node_that_waited_for_its_cluster_to_start_is_ready_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    node = start_node(monkeypatch)
    node.run(60, NEVER)
    node.run(0.5, PROMPT)
    assert not node.monitor.problem


def test_leader_names_a_member_that_responds_but_stores_nothing(node: IdleNode) -> None:
    for last_index in range(100, 120):
        peers = {2: PeerProgress(last_index - 1, active=True), 3: PeerProgress(100, active=True)}
        node.status = ConsensusStatus(leader_id=1, last_index=last_index, peers=peers)
        node.run(1, PROMPT)
    assert [*node.monitor.find_lagging_members()] == [3]

    node.status = replace(node.status, peers=dict.fromkeys((2, 3), PeerProgress(119, active=True)))
    node.run(1, PROMPT)
    assert not node.monitor.find_lagging_members()


@pytest.mark.parametrize("idle_s", [0.1, 0.5, 0.9])
def test_lag_is_timed_from_the_write_although_checks_are_rare(node: IdleNode, idle_s: float) -> None:
    node.status = ConsensusStatus(leader_id=1, last_index=100, peers={2: PeerProgress(100, active=True)})
    node.run(2 + idle_s, PROMPT)
    node.status = replace(node.status, last_index=101)
    node.run(NOT_READY_AFTER_S - 1.1, PROMPT)
    assert not node.monitor.find_lagging_members()
    node.run(1.2, PROMPT)
    assert [*node.monitor.find_lagging_members()] == [2]


def test_leader_that_cannot_commit_waits_for_a_majority(node: IdleNode) -> None:
    node.status = ConsensusStatus(leader_id=node.node_id)
    node.run(2 * NOT_READY_AFTER_S, NEVER)
    assert "waiting for a majority" in node.monitor.problem
