"""A leader's appends to a follower that answers heartbeats, while the entries are slow or lost."""

import pytest

from quiesce.limits import MEBIBYTE
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER
from quiesce_core._native import RaftCore
from quiesce_node.raft.peer_link import needs_append_connection

ELECTION_TICKS = 10
WINDOW_BYTES = 4 * MEBIBYTE
WINDOW_APPENDS = 16


class Cores:
    """Three cores, led by node 1. Appends wait in `queued` until the test delivers them. Other messages never wait."""

    def __init__(self) -> None:
        self.cores = {node: create_core(node) for node in (1, 2, 3)}
        self.leader = self.cores[1]
        self.queued: dict[int, list[bytes]] = {2: [], 3: []}
        self.leader.campaign()
        self.exchange_messages()
        self.deliver_appends(2)
        self.deliver_appends(3)

    def exchange_messages(self) -> None:
        has_moved = True
        while has_moved:
            has_moved = False
            for sender, core in self.cores.items():
                while (ready := core.ready()) is not None:
                    has_moved = True
                    for receiver, message in [*ready.messages, *ready.persisted_messages, *core.advance().messages]:
                        if needs_append_connection(message):
                            self.queued[receiver].append(message)
                        else:
                            self.cores[receiver].step(sender, [message])

    def deliver_appends(self, follower: int) -> int:
        """Deliver appends one by one until the leader sends no more. Return their total size."""
        delivered_bytes = 0
        while self.queued[follower]:
            message = self.queued[follower].pop(0)
            delivered_bytes += len(message)
            self.cores[follower].step(1, [message])
            self.exchange_messages()
        return delivered_bytes

    def propose(self, count: int, size: int) -> None:
        for _ in range(count):
            self.leader.propose([bytes(size)])
            self.exchange_messages()

    def send_heartbeats(self, count: int) -> None:
        for _ in range(count):
            self.leader.tick()
            self.exchange_messages()

    def lose_appends(self, follower: int) -> None:
        self.queued[follower].clear()
        self.leader.report_unreachable(follower)
        self.exchange_messages()

    def has_whole_log(self, follower: int) -> bool:
        return self.cores[follower].status().last_index == self.leader.status().last_index


def create_core(node: int) -> RaftCore:
    return RaftCore(
        node_id=node,
        applied=5,
        hard_state=(1, 0, 5),
        voters=[1, 2, 3],
        learners=[],
        base=(5, 1),
        entries=[],
        election_tick=ELECTION_TICKS,
        heartbeat_tick=1,
        max_size_per_msg=MEBIBYTE,
        max_inflight_msgs=WINDOW_APPENDS,
        max_inflight_bytes=WINDOW_BYTES,
    )


@pytest.fixture
def cluster() -> Cores:
    return Cores()


@pytest.mark.parametrize(("entry_bytes", "entries_in_flight"), [(MEBIBYTE, 4), (3 * MEBIBYTE, 2), (1000, 16)])
def test_heartbeats_do_not_widen_the_window(cluster: Cores, entry_bytes: int, entries_in_flight: int) -> None:
    entry_count = entries_in_flight + 3
    cluster.propose(entry_count, entry_bytes)

    cluster.send_heartbeats(10)

    assert sum(map(len, cluster.queued[2])) // entry_bytes == entries_in_flight
    assert cluster.deliver_appends(2) // entry_bytes in (entry_count, entry_count + 1)
    assert cluster.has_whole_log(2)


def test_slow_probe_is_sent_once(cluster: Cores) -> None:
    cluster.propose(1, MEBIBYTE)
    cluster.lose_appends(2)

    cluster.send_heartbeats(30)

    assert cluster.deliver_appends(2) // MEBIBYTE == 1
    assert cluster.has_whole_log(2)


@pytest.mark.parametrize("is_probing", [False, True])
@pytest.mark.parametrize("entry_count", [1, 6])
def test_appends_that_are_lost_silently_are_sent_again(cluster: Cores, entry_count: int, *, is_probing: bool) -> None:
    cluster.propose(entry_count, MEBIBYTE)
    if is_probing:
        cluster.lose_appends(2)
        cluster.send_heartbeats(1)
    cluster.queued[2].clear()

    cluster.send_heartbeats(5)

    assert cluster.deliver_appends(2) // MEBIBYTE == entry_count
    assert cluster.has_whole_log(2)


@pytest.mark.parametrize(
    ("failing_followers", "failures", "entry_count", "steps_down"),
    [
        pytest.param((2, 3), 2, 1, True, id="no quorum gets entries"),
        pytest.param((2, 3), 1, 1, False, id="the connections fail only once"),
        pytest.param((2,), 3, 1, False, id="the other follower is only slow"),
        pytest.param((2, 3), 3, 0, False, id="nothing waits for a commit"),
    ],
)
def test_leader_steps_down_if_only_its_heartbeats_arrive(
    cluster: Cores, failing_followers: tuple[int, ...], failures: int, entry_count: int, *, steps_down: bool
) -> None:
    cluster.propose(entry_count, 1000)

    for _ in range(failures):
        cluster.send_heartbeats(2 * ELECTION_TICKS)
        for follower in failing_followers:
            cluster.lose_appends(follower)

    assert (cluster.leader.status().role != NODE_ROLE_LEADER) == steps_down
