"""A node with a full disk hands over leadership and refuses writes. It serves reads unless it falls behind."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from nodes.config import parse_node_config
from nodes.raft.consensus import choose_next_leader
from nodes.raft.node import PeerProgress
from nodes.service.free_space import (
    SMALL_APPEND_BYTES,
    FreeSpaceMonitor,
    Watermark,
    compute_bytes_needed_to_start,
    wait_for_free_space,
)
from nodes.service.requests import Proposer
from nodes.service.serving import MemberProgress
from quiesce.errors import DeadlineExceeded, DiskFull, InvalidConfiguration, NotLeader
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.peer_pb2 import Outcome
from quiesce_core.base.paths import compute_default_reserve_bytes, read_free_bytes
from tests.virtual_time import in_virtual_time

RESERVE = 1000


class FakeNode:
    """Consensus and rotation of node 1."""

    def __init__(self) -> None:
        self.is_leader = True
        self.avoids_leadership = False
        self.full: set[int] = set()
        self.behind = False
        self.fallen: list[str] = []
        self.transferred: list[int] = []
        self.proposed: list[str] = []
        self.members = [1, 2, 3]
        self.down: set[int] = set()
        self.drained_node_id: int | None = None

    def check_can_propose(self) -> None:
        if not self.is_leader:
            raise NotLeader(node_id=1, leader_address="n:2")

    def get_peers_with_full_disk(self) -> set[int]:
        return self.full

    def get_voter_progress(self) -> dict[int, MemberProgress]:
        if not self.is_leader:
            return {}
        return {node: MemberProgress(10 + node, node not in self.down) for node in self.members}

    def suspend_until_caught_up(self, reason: str) -> None:
        self.fallen.append(reason)

    async def await_read_barrier(self, *, timeout_s: float) -> int:
        if self.behind:
            raise DeadlineExceeded(operation="the read barrier", seconds=timeout_s)
        return 5

    def report_disk_full(self, *, full: bool) -> None:
        pass

    async def transfer_leadership(self, *, without: tuple[int | None, ...], timeout_s: float) -> int:
        peers = {node: PeerProgress(10 + node, node not in self.down) for node in self.members}
        to = choose_next_leader(peers, leader=1, without=without)
        self.transferred.append(to)
        self.is_leader = False
        return to

    async def propose(self, command, *, timeout_s: float) -> Outcome:
        self.proposed.append(command.WhichOneof("command"))
        return Outcome()

    async def propose_writes(self, writes, **_: object) -> list[Outcome]:
        self.proposed.append("write")
        return [Outcome()] * len(writes)


class FakeLogClock:
    def now_ms(self) -> int:
        return 1


def make_monitor(
    free: int, node: FakeNode | None = None, proposals: Proposer | None = None
) -> tuple[FakeNode, Watermark, FreeSpaceMonitor]:
    node = node or FakeNode()
    mark = Watermark(lambda: free, RESERVE)
    watch = FreeSpaceMonitor(
        node_id=1,
        path=Path("/data"),
        watermark=mark,
        consensus=node,  # type: ignore[arg-type]
        proposals=proposals or Proposer(node, FakeLogClock(), lambda: ClusterLevel(level=1)),  # type: ignore[arg-type]
        serving_control=node,  # type: ignore[arg-type]
    )
    return node, mark, watch


async def run_monitor_once(watch: FreeSpaceMonitor) -> None:
    """Let it look once."""
    task = asyncio.create_task(watch.run())
    await asyncio.sleep(0.05)
    task.cancel()


@in_virtual_time
async def test_monitor_does_nothing_with_enough_free_space() -> None:
    node, _, watch = make_monitor(5000)
    await run_monitor_once(watch)
    assert (node.transferred, node.fallen, node.avoids_leadership, watch.find_disk_full_error()) == (
        [],
        [],
        False,
        None,
    )


@in_virtual_time
async def test_full_leader_transfers_leadership_to_node_with_free_space() -> None:
    node, _, watch = make_monitor(900)
    node.full = {3}
    await run_monitor_once(watch)
    assert node.transferred == [2]
    assert node.avoids_leadership
    assert node.fallen == []


@in_virtual_time
async def test_a_full_leader_among_full_nodes_stays_and_refuses_writes() -> None:
    node, _, watch = make_monitor(900)
    node.full = {2, 3}
    await run_monitor_once(watch)
    assert node.transferred == []
    refusal = watch.find_disk_full_error()
    assert isinstance(refusal, DiskFull)
    assert "/data has 900 B left" in str(refusal)
    assert int(refusal.fields["retry_ms"]) > 0


@in_virtual_time
async def test_leadership_is_not_transferred_to_drained_node() -> None:
    node, _, watch = make_monitor(900)
    node.full, node.drained_node_id = {3}, 2
    await run_monitor_once(watch)
    assert node.transferred == []


@in_virtual_time
async def test_full_follower_that_falls_behind_stops_serving() -> None:
    node, _, watch = make_monitor(100)
    node.is_leader, node.behind = False, True
    await run_monitor_once(watch)
    assert node.fallen == ["the disk is full"]


@pytest.mark.parametrize(
    ("members", "down", "full", "refused"),
    [
        (3, set(), set(), ""),
        (3, set(), {3}, ""),
        (3, set(), {2, 3}, "nodes 2, 3, which a majority needs, has"),
        (3, {3}, set(), ""),
        (3, {3}, {2}, "node 2, which a majority needs while node 3 cannot be reached, has"),
        # A node that is full and down is only one of the two.
        (3, {3}, {3}, ""),
        # Without a majority that answers, the disks are not the reason.
        (3, {2, 3}, {2, 3}, ""),
        (5, {5}, {4}, ""),
        (5, {4, 5}, {3}, "node 3, which a majority needs while nodes 4, 5 cannot be reached, has"),
        # A node that was removed, or has no vote, does not count.
        (2, set(), {3}, ""),
        (2, set(), {2, 3}, "node 2, which a majority needs, has"),
    ],
)
def test_leader_refuses_writes_that_no_majority_can_store(
    members: int, down: set[int], full: set[int], refused: str
) -> None:
    node, _, watch = make_monitor(5000)
    node.members, node.down, node.full = [*range(1, members + 1)], down, full
    refusal = watch.find_disk_full_error()
    assert (refusal is not None) is bool(refused)
    assert refused in str(refusal)
    # The refusal ends with its cause.
    node.full = set()
    assert watch.find_disk_full_error() is None


async def test_commands_that_need_no_space_are_proposed_on_full_disk() -> None:
    node = FakeNode()
    proposals = Proposer(node, FakeLogClock(), lambda: ClusterLevel(level=1))  # type: ignore[arg-type]
    _, mark, watch = make_monitor(900, node, proposals)
    watch.publish_disk_state()
    with pytest.raises(DiskFull):
        await proposals.propose_writes([b"data"], timeout_s=1)
    for command, request in {"open_session": {}, "create_database": {}, "checkpoint": {}}.items():
        with pytest.raises(DiskFull):
            await proposals.propose(timeout_s=1, **{command: request})
    for command in ("drop_database", "undrain", "advance_clock", "change_membership"):
        await proposals.propose(timeout_s=1, **{command: {}})
    # It only settles a sequence number.
    await proposals.propose_writes([b"data"], needs_space=False, timeout_s=1)
    assert node.proposed == ["drop_database", "undrain", "advance_clock", "change_membership", "write"]
    # The leader elsewhere may have room.
    node.is_leader = False
    with pytest.raises(NotLeader):
        await proposals.propose_writes([b"data"], timeout_s=1)
    assert proposals.growth_bytes == 0
    node.is_leader, mark.full, mark.free = True, False, 5000
    watch.publish_disk_state()
    await proposals.propose_writes([b"data"], timeout_s=1)
    assert proposals.growth_bytes > 0


async def test_writes_since_last_measurement_are_counted() -> None:
    node = FakeNode()
    proposals = Proposer(node, FakeLogClock(), lambda: ClusterLevel(level=1))  # type: ignore[arg-type]
    _, _, watch = make_monitor(1100, node, proposals)
    watch.publish_disk_state()
    proposals.check_accepts_writes()
    proposals.growth_bytes = 50
    watch.publish_disk_state()
    with pytest.raises(DiskFull):
        proposals.check_accepts_writes()


async def test_start_waits_for_free_space() -> None:
    stop = asyncio.Event()
    left = [10, 10, 400]
    assert await wait_for_free_space(Path("/"), 1000, stop, lambda _: left.pop(0)) is True
    assert left == []
    stop.set()
    assert await wait_for_free_space(Path("/"), 1000, stop, lambda _: 10) is False


MEBIBYTE = 1 << 20
LARGE_RESERVE = 160 * MEBIBYTE


class FakeDisk:
    def __init__(self, free: int) -> None:
        self.free = free

    def __call__(self) -> int:
        if self.free < 0:
            raise OSError
        return self.free


def test_watermark_has_hysteresis_above_reserve() -> None:
    disk = FakeDisk(LARGE_RESERVE)
    log_position = Watermark(disk, LARGE_RESERVE)
    assert (log_position.full, log_position.accepts_writes) == (False, True)
    disk.free = LARGE_RESERVE - 1
    assert log_position.measure_free_space() is True
    assert (log_position.full, log_position.accepts_writes) == (True, False)
    disk.free = LARGE_RESERVE + 1
    assert log_position.measure_free_space() is False
    assert not log_position.accepts_writes
    disk.free = LARGE_RESERVE + LARGE_RESERVE // 5
    assert log_position.measure_free_space() is True
    assert log_position.accepts_writes


def test_in_flight_writes_count_against_free_space() -> None:
    disk = FakeDisk(LARGE_RESERVE + 10 * MEBIBYTE)
    log_position = Watermark(disk, LARGE_RESERVE)
    log_position.count_written_bytes(2 * MEBIBYTE)
    assert log_position.accepts_writes
    log_position.count_written_bytes(1 * MEBIBYTE)
    assert not log_position.accepts_writes
    # A look says what has become of it.
    assert log_position.measure_free_space() is False
    assert log_position.accepts_writes


@pytest.mark.parametrize(
    ("free", "large", "small"),
    [
        (LARGE_RESERVE // 2, True, True),
        (LARGE_RESERVE // 2 - 1, False, True),
        (LARGE_RESERVE // 16, False, True),
        (1000, False, False),
    ],
)
def test_follower_accepts_smaller_appends_as_disk_fills(free: int, large: bool, small: bool) -> None:
    log_position = Watermark(FakeDisk(free), LARGE_RESERVE)
    assert log_position.accepts_append(SMALL_APPEND_BYTES + 1) is large
    assert log_position.accepts_append(SMALL_APPEND_BYTES) is small


def test_failed_measurement_keeps_previous_state() -> None:
    disk = FakeDisk(-1)
    log_position = Watermark(disk, LARGE_RESERVE)
    assert log_position.accepts_writes
    disk.free = 5
    log_position.measure_free_space()
    disk.free = -1
    log_position.measure_free_space()
    assert (log_position.free, log_position.full) == (5, True)


def test_zero_reserve_refuses_nothing() -> None:
    log_position = Watermark(FakeDisk(0), 0)
    assert log_position.accepts_writes
    assert log_position.accepts_append(1 << 30)
    assert compute_bytes_needed_to_start(0) == 0


def test_disk_reserve_configuration(tmp_path: Path) -> None:
    assert 0 < compute_default_reserve_bytes(tmp_path) <= 1 << 30
    assert read_free_bytes(tmp_path) > 0
    assert compute_bytes_needed_to_start(1 << 30) == 128 * MEBIBYTE
    assert compute_bytes_needed_to_start(64 * MEBIBYTE) == 16 * MEBIBYTE
    values = {"node_id": 1, "data": "d"}
    assert parse_node_config(values).disk_reserve is None
    assert parse_node_config({**values, "disk_reserve": "512MiB"}).disk_reserve == 512 * MEBIBYTE
    assert parse_node_config({**values, "disk_reserve": 0}).disk_reserve == 0
    with pytest.raises(InvalidConfiguration, match="disk_reserve: `much`"):
        parse_node_config({**values, "disk_reserve": "much"})
