"""A seeded simulation of Raft cores whose disks lose the end of their logs. See section 5 of decision 0204.

The main simulation compares every node with one history, so it cannot model a cluster that loses writes. This one
allows the history to fork, and checks that no node serves, or stays on, a branch that the cluster has abandoned.
"""

import itertools
import random
from collections import Counter
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from quiesce.errors import QuiesceError
from quiesce.internal.v1.peer_pb2 import GetAcknowledgedResponse, TermHistory
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER
from quiesce_core._native import RaftCore
from quiesce_node.raft.lost_entries import LostEntryGuard
from quiesce_node.raft.read_barriers import ReadBarriers
from tests.support.nodes.raft_messages import read_committed_entries
from tests.support.nodes.unguarded import build_consensus_options

pytestmark = pytest.mark.promise("P24")
_BASE_INDEX = 5
_ELECTION_TICKS = 10
_OPTIONS = build_consensus_options(election_ticks=_ELECTION_TICKS, vote_delay_s=2.0)
_SKIPPED_TERMS = 1000
_FAULTY_TICKS = 500
_HEALED_TICKS = 200


class DiskImage(NamedTuple):
    """A node's durable state after one write to its log."""

    hard_state: tuple[int, int, int]
    entries: tuple[bytes, ...]


class Node:
    """A core that applies each entry as soon as it is committed."""

    def __init__(self, node_id: int, cluster: LossyCluster) -> None:
        self.id = node_id
        self._cluster = cluster
        self._images = [DiskImage((1, 0, _BASE_INDEX), ())]
        self._is_tail_lost = False
        self.is_stopped = False
        self.restart(lost_writes=0, may_campaign=True)

    def restart(self, *, lost_writes: int, may_campaign: bool) -> None:
        del self._images[max(1, len(self._images) - lost_writes) :]
        self._is_tail_lost |= lost_writes > 0
        image = self._images[-1]
        self.core = RaftCore(
            node_id=self.id, applied=_BASE_INDEX, hard_state=image.hard_state, voters=self._cluster.voters, learners=[],
            base=(_BASE_INDEX, 1), entries=list(image.entries), election_tick=_ELECTION_TICKS, heartbeat_tick=1,
            max_size_per_msg=self._cluster.rng.choice((1, 1000)), max_inflight_msgs=4,
        )  # fmt: skip
        if not may_campaign:
            self.core.forbid_campaigns()
        log = Mock(
            is_tail_lost=lambda: self._is_tail_lost, clear_tail_lost=lambda: setattr(self, "_is_tail_lost", False)
        )
        self._guard = LostEntryGuard(self.id, self.core, log, _OPTIONS, self._query_leader)
        self._barriers = ReadBarriers(lambda: b"%d" % next(self._cluster.numbers), retry_ticks=1)

    def tick(self) -> None:
        self.core.set_randomized_election_timeout(_ELECTION_TICKS + self._cluster.rng.randrange(_ELECTION_TICKS))
        self.core.tick()
        if not self._cluster.is_healed and self._cluster.rng.random() < 0.2:
            self.core.propose([b"%d" % next(self._cluster.numbers)])
        if self._cluster.rng.random() < 0.2:
            self.core.read_index([self._barriers.begin_round(self._cluster.latest_term_read, 0)])
        self._advance_core()
        self._guard.track_vote_delay()

    def receive(self, sender: int, message: bytes) -> None:
        self.core.step(sender, [message])
        self._advance_core()
        self._guard.query_claim()

    def _advance_core(self) -> None:
        while (ready := self.core.ready()) is not None:
            hard_state, entries = self._images[-1]
            for index, _, entry in ready.entries:
                entries = (*entries[: index - _BASE_INDEX - 1], entry)
            if ready.hard_state and ready.hard_state[0] > hard_state[0] + _SKIPPED_TERMS // 2:
                # A second loss that also erases the skipped terms is a remaining risk of the decision.
                self._images.clear()
            if ready.hard_state or ready.entries:
                self._images.append(DiskImage(ready.hard_state or hard_state, entries))
            for index, context in ready.read_states:
                self._barriers.record_read_index(context, index, self._images[-1].hard_state[0])
            for receiver, message in [*ready.messages, *ready.persisted_messages, *self.core.advance().messages]:
                self._cluster.messages.append((self.id, receiver, message))
        commit_index = self.core.status().commit
        term = self.core.term_at(commit_index) or 0
        for term_at_start in self._barriers.pop_ready_readers(commit_index, term):
            assert isinstance(term_at_start, int)
            assert term >= term_at_start, f"node {self.id} answers a read from an abandoned history"
            self._cluster.latest_term_read = max(self._cluster.latest_term_read, term)

    def _query_leader(self, leader: int) -> None:
        core = self._cluster.nodes[leader].core
        status = core.status()
        if status.role != NODE_ROLE_LEADER or self._cluster.is_cut(self.id, leader):
            return
        starts = {term: index for index, term, _, _ in reversed(read_committed_entries(core))}
        history = TermHistory(
            starts=[TermHistory.Start(index=index, term=term) for term, index in sorted(starts.items())],
            last_index=status.commit,
        )
        match_index = next(match for node, match, _ in status.progress if node == self.id)
        try:
            response = GetAcknowledgedResponse(term=status.term, index=match_index, history=history)
            self._guard.check_leader_response(leader, response)
        except QuiesceError as error:
            self.is_stopped = True
            self._cluster.stops[error.name] += 1


class LossyCluster:
    """The nodes and the network of one run."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.voters = list(range(1, self.rng.choice((3, 3, 5)) + 1))
        self.numbers = itertools.count()
        # The messages on their way, each with its sender and its receiver.
        self.messages: list[tuple[int, int, bytes]] = []
        self.is_healed = False
        # The latest term of an entry that any read has seen.
        self.latest_term_read = 0
        self.stops: Counter[str] = Counter()
        self._isolated: set[int] = set()
        self.nodes = {node: Node(node, self) for node in self.voters}

    def is_cut(self, sender: int, receiver: int) -> bool:
        return not self.is_healed and bool(self._isolated & {sender, receiver})

    def list_running_nodes(self) -> list[Node]:
        return [node for node in self.nodes.values() if not node.is_stopped]

    def inject_faults(self, *, loses_tails: bool) -> None:
        if self.rng.random() < 0.02:
            self._isolated = set(self.rng.sample(self.voters, self.rng.randint(0, len(self.voters) // 2)))
        if self.rng.random() < 0.02:
            self.rng.choice(self.list_running_nodes()).restart(lost_writes=0, may_campaign=self.rng.random() < 0.7)
        leaders = [node.id for node in self.list_running_nodes() if node.core.status().role == NODE_ROLE_LEADER]
        if loses_tails and leaders and self.rng.random() < 0.01:
            # The worst case: the leader becomes unreachable just when its followers lose their last writes.
            self._isolated = {leaders[0]}
            for node in self.list_running_nodes():
                if node.id != leaders[0] and self.rng.random() < 0.8:
                    node.restart(lost_writes=self.rng.randint(1, 30), may_campaign=True)

    def tick(self) -> None:
        for node in self.list_running_nodes():
            node.tick()
        messages = self.messages
        self.messages = []
        self.rng.shuffle(messages)
        for sender, receiver, message in messages:
            if not self.is_healed and self.rng.random() < 0.1:
                # The message arrives once more, later.
                self.messages.append((sender, receiver, message))
            if not self.is_cut(sender, receiver) and not self.nodes[receiver].is_stopped:
                self.nodes[receiver].receive(sender, message)


def simulate(seed: int, *, loses_tails: bool) -> Counter[str]:
    """Run a seed, check that the running nodes end with one history, and return why the other nodes stopped."""
    cluster = LossyCluster(seed)
    for _ in range(_FAULTY_TICKS):
        cluster.inject_faults(loses_tails=loses_tails)
        cluster.tick()
    cluster.is_healed = True
    for _ in range(_HEALED_TICKS):
        cluster.tick()
    statuses = [node.core.status() for node in cluster.list_running_nodes()]
    # Without a leader that can commit, too many nodes have stopped or are under repair.
    if any(status.role == NODE_ROLE_LEADER and status.commit == status.last_index for status in statuses):
        # The leader may only just have been elected.
        for _ in range(_HEALED_TICKS):
            cluster.tick()
        histories = [read_committed_entries(node.core) for node in cluster.list_running_nodes()]
        assert all(history == histories[0] for history in histories), f"seed {seed}: the histories differ"
    return cluster.stops


@pytest.mark.extended
@pytest.mark.parametrize("seed_count", [20, pytest.param(1000, marks=pytest.mark.long)])
def test_nodes_on_an_abandoned_history_stop(seed_count: int) -> None:
    stops = sum((simulate(seed, loses_tails=True) for seed in range(seed_count)), Counter[str]())
    assert stops["WritesLost"], "no run has lost a write"


@pytest.mark.parametrize("seed_count", [5, pytest.param(300, marks=pytest.mark.long)])
def test_no_node_stops_unless_a_disk_loses_data(seed_count: int) -> None:
    for seed in range(seed_count):
        assert not simulate(seed, loses_tails=False), f"seed {seed}"
