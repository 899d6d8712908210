"""A node with a full disk hands over leadership and refuses writes. It serves reads unless it falls behind."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from nodes.config import node_config
from nodes.raft.consensus import successor
from nodes.raft.node import PeerProgress
from nodes.service.free_space import (
    SMALL_APPEND_BYTES,
    FreeSpaceWatch,
    Watermark,
    start_bytes,
    wait_for_free_space,
)
from nodes.service.requests import Proposals
from nodes.service.serving import Voter
from quiesce.errors import DeadlineExceeded, DiskFull, InvalidConfiguration, NotLeader
from quiesce.paths import default_reserve, free_bytes
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.peer_pb2 import Outcome
from tests.virtual_time import in_virtual_time

RESERVE = 1000


class Node:
    """Consensus and rotation of node 1."""

    def __init__(self) -> None:
        self.leads = True
        self.reluctant = False
        self.full: set[int] = set()
        self.behind = False
        self.fallen: list[str] = []
        self.transferred: list[int] = []
        self.proposed: list[str] = []
        self.members = [1, 2, 3]
        self.down: set[int] = set()
        self.drained: int | None = None

    def check_takes(self) -> None:
        if not self.leads:
            raise NotLeader(node_id=1, leader_address="n:2")

    def full_peers(self) -> set[int]:
        return self.full

    def voters(self) -> dict[int, Voter]:
        if not self.leads:
            return {}
        return {node: Voter(10 + node, node not in self.down) for node in self.members}

    def fell_behind(self, why: str) -> None:
        self.fallen.append(why)

    async def read_barrier(self, *, timeout_s: float) -> int:
        if self.behind:
            raise DeadlineExceeded(operation="the read barrier", seconds=timeout_s)
        return 5

    def report_disk(self, *, full: bool) -> None:
        pass

    async def transfer_leadership(self, *, without: tuple[int | None, ...], timeout_s: float) -> int:
        peers = {node: PeerProgress(10 + node, node not in self.down) for node in self.members}
        to = successor(peers, leader=1, without=without)
        self.transferred.append(to)
        self.leads = False
        return to

    async def propose(self, command, *, timeout_s: float) -> Outcome:
        self.proposed.append(command.WhichOneof("command"))
        return Outcome()

    async def propose_writes(self, writes, **_: object) -> list[Outcome]:
        self.proposed.append("write")
        return [Outcome()] * len(writes)


class Clock:
    def now_ms(self) -> int:
        return 1


def made(
    free: int, node: Node | None = None, proposals: Proposals | None = None
) -> tuple[Node, Watermark, FreeSpaceWatch]:
    node = node or Node()
    mark = Watermark(lambda: free, RESERVE)
    watch = FreeSpaceWatch(
        node_id=1,
        path=Path("/data"),
        watermark=mark,
        consensus=node,  # type: ignore[arg-type]
        proposals=proposals or Proposals(node, Clock(), lambda: ClusterLevel(level=1)),  # type: ignore[arg-type]
        serving_control=node,  # type: ignore[arg-type]
    )
    return node, mark, watch


async def looked(watch: FreeSpaceWatch) -> None:
    """Let it look once."""
    task = asyncio.create_task(watch.run())
    await asyncio.sleep(0.05)
    task.cancel()


@in_virtual_time
async def test_a_node_with_room_does_nothing() -> None:
    node, _, watch = made(5000)
    await looked(watch)
    assert (node.transferred, node.fallen, node.reluctant, watch.refusal()) == ([], [], False, None)


@in_virtual_time
async def test_a_full_leader_hands_leadership_to_who_has_room() -> None:
    node, _, watch = made(900)
    node.full = {3}
    await looked(watch)
    assert node.transferred == [2]
    assert node.reluctant
    assert node.fallen == []


@in_virtual_time
async def test_a_full_leader_among_full_nodes_stays_and_refuses_writes() -> None:
    node, _, watch = made(900)
    node.full = {2, 3}
    await looked(watch)
    assert node.transferred == []
    refusal = watch.refusal()
    assert isinstance(refusal, DiskFull)
    assert "/data has 900 B left" in str(refusal)
    assert int(refusal.fields["retry_ms"]) > 0


@in_virtual_time
async def test_the_node_out_of_rotation_is_not_made_to_lead() -> None:
    node, _, watch = made(900)
    node.full, node.drained = {3}, 2
    await looked(watch)
    assert node.transferred == []


@in_virtual_time
async def test_a_full_follower_that_cannot_follow_leaves_service() -> None:
    node, _, watch = made(100)
    node.leads, node.behind = False, True
    await looked(watch)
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
def test_a_leader_refuses_what_no_majority_can_store(
    members: int, down: set[int], full: set[int], refused: str
) -> None:
    node, _, watch = made(5000)
    node.members, node.down, node.full = [*range(1, members + 1)], down, full
    refusal = watch.refusal()
    assert (refusal is not None) is bool(refused)
    assert refused in str(refusal)
    # The refusal ends with its cause.
    node.full = set()
    assert watch.refusal() is None


async def test_what_needs_no_room_is_proposed_all_the_same() -> None:
    node = Node()
    proposals = Proposals(node, Clock(), lambda: ClusterLevel(level=1))  # type: ignore[arg-type]
    _, mark, watch = made(900, node, proposals)
    watch.update()
    with pytest.raises(DiskFull):
        await proposals.propose_writes([b"data"], timeout_s=1)
    for command, request in {"open_session": {}, "create_database": {}, "checkpoint": {}}.items():
        with pytest.raises(DiskFull):
            await proposals.propose(timeout_s=1, **{command: request})
    for command in ("drop_database", "undrain", "advance_clock", "change_membership"):
        await proposals.propose(timeout_s=1, **{command: {}})
    # It only settles a sequence number.
    await proposals.propose_writes([b"data"], growing=False, timeout_s=1)
    assert node.proposed == ["drop_database", "undrain", "advance_clock", "change_membership", "write"]
    # The leader elsewhere may have room.
    node.leads = False
    with pytest.raises(NotLeader):
        await proposals.propose_writes([b"data"], timeout_s=1)
    assert proposals.growth == 0
    node.leads, mark.full, mark.free = True, False, 5000
    watch.update()
    await proposals.propose_writes([b"data"], timeout_s=1)
    assert proposals.growth > 0


async def test_writes_since_the_last_look_at_the_disk_count() -> None:
    node = Node()
    proposals = Proposals(node, Clock(), lambda: ClusterLevel(level=1))  # type: ignore[arg-type]
    _, _, watch = made(1100, node, proposals)
    watch.update()
    proposals.check_write()
    proposals.growth = 50
    watch.update()
    with pytest.raises(DiskFull):
        proposals.check_write()


async def test_a_start_waits_for_room() -> None:
    stop = asyncio.Event()
    left = [10, 10, 400]
    assert await wait_for_free_space(Path("/"), 1000, stop, lambda _: left.pop(0)) is True
    assert left == []
    stop.set()
    assert await wait_for_free_space(Path("/"), 1000, stop, lambda _: 10) is False


MEBIBYTE = 1 << 20
LARGE_RESERVE = 160 * MEBIBYTE


class Disk:
    def __init__(self, free: int) -> None:
        self.free = free

    def __call__(self) -> int:
        if self.free < 0:
            raise OSError
        return self.free


def test_writes_are_taken_above_the_reserve_and_again_some_way_above_it() -> None:
    disk = Disk(LARGE_RESERVE)
    log_position = Watermark(disk, LARGE_RESERVE)
    assert (log_position.full, log_position.takes_writes) == (False, True)
    disk.free = LARGE_RESERVE - 1
    assert log_position.look() is True
    assert (log_position.full, log_position.takes_writes) == (True, False)
    disk.free = LARGE_RESERVE + 1
    assert log_position.look() is False
    assert not log_position.takes_writes
    disk.free = LARGE_RESERVE + LARGE_RESERVE // 5
    assert log_position.look() is True
    assert log_position.takes_writes


def test_what_is_under_way_counts_before_it_is_on_the_disk() -> None:
    disk = Disk(LARGE_RESERVE + 10 * MEBIBYTE)
    log_position = Watermark(disk, LARGE_RESERVE)
    log_position.spend(2 * MEBIBYTE)
    assert log_position.takes_writes
    log_position.spend(1 * MEBIBYTE)
    assert not log_position.takes_writes
    # A look says what has become of it.
    assert log_position.look() is False
    assert log_position.takes_writes


@pytest.mark.parametrize(
    ("free", "large", "small"),
    [
        (LARGE_RESERVE // 2, True, True),
        (LARGE_RESERVE // 2 - 1, False, True),
        (LARGE_RESERVE // 16, False, True),
        (1000, False, False),
    ],
)
def test_a_follower_takes_less_and_less(free: int, large: bool, small: bool) -> None:
    log_position = Watermark(Disk(free), LARGE_RESERVE)
    assert log_position.takes_append(SMALL_APPEND_BYTES + 1) is large
    assert log_position.takes_append(SMALL_APPEND_BYTES) is small


def test_a_disk_that_cannot_be_measured_is_as_it_was() -> None:
    disk = Disk(-1)
    log_position = Watermark(disk, LARGE_RESERVE)
    assert log_position.takes_writes
    disk.free = 5
    log_position.look()
    disk.free = -1
    log_position.look()
    assert (log_position.free, log_position.full) == (5, True)


def test_no_reserve_refuses_nothing() -> None:
    log_position = Watermark(Disk(0), 0)
    assert log_position.takes_writes
    assert log_position.takes_append(1 << 30)
    assert start_bytes(0) == 0


def test_the_reserve_of_a_disk(tmp_path: Path) -> None:
    assert 0 < default_reserve(tmp_path) <= 1 << 30
    assert free_bytes(tmp_path) > 0
    assert start_bytes(1 << 30) == 128 * MEBIBYTE
    assert start_bytes(64 * MEBIBYTE) == 16 * MEBIBYTE
    values = {"node_id": 1, "data": "d"}
    assert node_config(values).disk_reserve is None
    assert node_config({**values, "disk_reserve": "512MiB"}).disk_reserve == 512 * MEBIBYTE
    assert node_config({**values, "disk_reserve": 0}).disk_reserve == 0
    with pytest.raises(InvalidConfiguration, match="disk_reserve: `much`"):
        node_config({**values, "disk_reserve": "much"})
