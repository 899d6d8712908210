"""A node with a full disk hands over leadership and refuses writes. It serves reads unless it falls behind."""

import asyncio
import contextlib
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quiesce.errors import DiskFull, InvalidConfiguration, NotApplied, NotLeader
from quiesce.internal.v1.peer_pb2 import Outcome
from quiesce.records import create_blob
from quiesce.v1.node_pb2 import ClusterLevel, StateTransferStatus
from quiesce.v1.records_pb2 import WriteRequest
from quiesce_core.base.paths import compute_default_reserve_bytes, read_free_bytes
from quiesce_core.base.waiting import Notifier
from quiesce_node.api.writes import may_use_reserve
from quiesce_node.config import parse_node_config
from quiesce_node.disk.ballast import wait_for_free_space
from quiesce_node.disk.free_space import FreeSpaceMonitor
from quiesce_node.disk.watermark import SMALL_APPEND_BYTES, Watermark
from quiesce_node.raft import PeerProgress
from quiesce_node.raft.peers import DiskState
from tests.support.nodes.scripted_consensus import ScriptedConsensus
from tests.support.nodes.unguarded import build_proposer
from tests.support.virtual_time import in_virtual_time

RESERVE = 1000
FULL = DiskState(disk_full=True)


class FakeNode(ScriptedConsensus):
    """Also stands for the state transfers of node 1."""

    def __init__(self, voters: int = 3, down: Iterable[int] = ()) -> None:
        super().__init__(voters)
        self.progress |= dict.fromkeys(down, PeerProgress(0, active=False))
        self.state_transfers = self
        self.receivers: list[int] = []
        self.proposed: list[str] = []
        self.transfers: list[str] = []

    def check_can_propose(self) -> None:
        if not self.is_leader:
            raise self.build_not_leader_error()

    async def propose(self, command, *, timeout_s: float) -> Outcome:
        self.proposed.append(command.WhichOneof("command"))
        return Outcome()

    def list_state_transfers(self) -> list[StateTransferStatus]:
        return [StateTransferStatus(node_id=node) for node in self.receivers]

    async def release_checkpoint(self, checkpoint_id: str) -> bool:
        self.transfers.remove(checkpoint_id)
        return True

    async def propose_writes(self, writes, **_: object) -> list[Outcome]:
        self.proposed.append("write")
        return [Outcome()] * len(writes)


class FakeLogClock:
    def now_ms(self) -> int:
        return 1


def make_monitor(
    free: int, node: FakeNode | None = None, watermark: Watermark | None = None
) -> tuple[FakeNode, Watermark, FreeSpaceMonitor]:
    node = node or FakeNode()
    mark = watermark or Watermark(lambda: free, RESERVE)
    watch = FreeSpaceMonitor(
        leadership=node.leadership,
        path=Path("/data"),
        watermark=mark,
        consensus=node,
        compactor=Mock(list_blocking_state_transfers=lambda: list(node.transfers)),
        count_dropped_databases=lambda: 1,
        state_changed=Notifier(),
    )
    return node, mark, watch


def find_refusal(monitor: FreeSpaceMonitor) -> NotApplied | None:
    """Return the error for the write of a client, or None."""
    monitor.exchange_disk_state()
    try:
        with monitor.admit_command(1, False):
            return None
    except NotApplied as error:
        if not isinstance(error, DiskFull):
            raise
        return error


async def run_monitor_once(watch: FreeSpaceMonitor) -> None:
    """Run one check of the monitor."""
    task = asyncio.create_task(watch.run())
    await asyncio.sleep(0.05)
    task.cancel()


@in_virtual_time
async def test_monitor_does_nothing_with_enough_free_space() -> None:
    node, _, watch = make_monitor(5000)
    await run_monitor_once(watch)
    assert (node.leader_id, node.priority, find_refusal(watch)) == (1, 0, None)


@in_virtual_time
async def test_full_leader_transfers_leadership_to_node_with_free_space() -> None:
    node, _, watch = make_monitor(900)
    node.report_disks(FULL, 3)
    await run_monitor_once(watch)
    assert node.leader_id == 2
    assert node.priority < 0


@in_virtual_time
async def test_full_leader_releases_transfer_checkpoint_and_keeps_leadership() -> None:
    node, _, watch = make_monitor(900)
    node.transfers = ["c1"]
    await run_monitor_once(watch)
    assert (node.transfers, node.leader_id) == ([], 1)


@in_virtual_time
async def test_a_full_leader_among_full_nodes_stays_and_refuses_writes() -> None:
    node, _, watch = make_monitor(900)
    node.report_disks(FULL, 2, 3)
    await run_monitor_once(watch)
    assert node.leader_id == 1
    refusal = find_refusal(watch)
    assert isinstance(refusal, DiskFull)
    assert "/data has 900 B left" in str(refusal)
    assert int(refusal.fields["retry_ms"]) > 0


@in_virtual_time
async def test_leadership_is_not_transferred_to_drained_node() -> None:
    node, _, watch = make_monitor(900)
    node.report_disks(FULL, 3)
    node.set_state(drained=2)
    await run_monitor_once(watch)
    assert node.leader_id == 1


@pytest.mark.parametrize(
    ("members", "down", "full", "refused"),
    [
        (3, set(), set(), ""),
        (3, set(), {3}, ""),
        (3, set(), {2, 3}, "nodes 2, 3, which is needed for a quorum, has"),
        (3, {3}, set(), ""),
        (3, {3}, {2}, "node 2, which is needed for a quorum while node 3 cannot be reached, has"),
        # A node that is both full and down is counted only once.
        (3, {3}, {3}, ""),
        # Without a majority that answers, the disks are not the reason.
        (3, {2, 3}, {2, 3}, ""),
        (5, {5}, {4}, ""),
        (5, {4, 5}, {3}, "node 3, which is needed for a quorum while nodes 4, 5 cannot be reached, has"),
        # A node that was removed, or has no vote, does not count.
        (2, set(), {3}, ""),
        (2, set(), {2, 3}, "node 2, which is needed for a quorum, has"),
    ],
)
def test_leader_refuses_writes_that_no_majority_can_store(
    members: int, down: set[int], full: set[int], refused: str
) -> None:
    node, _, watch = make_monitor(5000, FakeNode(members, down))
    node.report_disks(FULL, *full)
    refusal = find_refusal(watch)
    assert (refusal is not None) is bool(refused)
    assert refused in str(refusal)
    # The refusal ends with its cause.
    node.report_disks(DiskState(), *full)
    assert find_refusal(watch) is None


def test_follower_that_awaits_a_state_transfer_does_not_replace_a_full_one() -> None:
    node, _, watch = make_monitor(5000)
    node.receivers = [2]
    assert find_refusal(watch) is None
    node.report_disks(FULL, 3)
    assert "node 3, which is needed for a quorum during the state transfer to node 2" in str(find_refusal(watch))
    # Only then does node 3 use its reserve, so that a drop can be committed.
    assert node.peers.disk_state.refuses_writes


def test_leader_refuses_a_session_only_if_a_majority_has_no_reserve() -> None:
    node, _, watch = make_monitor(5000, FakeNode(down={3}))
    node.report_disks(FULL, 2)
    watch.exchange_disk_state()
    with watch.admit_command(10, may_use_reserve=True):
        pass
    node.report_disks(DiskState(disk_full=True, reserve_exhausted=True), 2)
    watch.exchange_disk_state()
    with pytest.raises(DiskFull, match="node 2"), watch.admit_command(10, may_use_reserve=True):
        pass


@pytest.mark.parametrize("free", [900, 100])
async def test_full_disk_refuses_growth_first_and_backups_last(free: int) -> None:
    """Both values are below the reserve. 100 is also below the floor, which is 1/8 of the reserve."""
    node = FakeNode()
    proposals = build_proposer(
        node, FakeLogClock(), ClusterLevel, admit_command=make_monitor(free, node)[2].admit_command
    )
    with pytest.raises(DiskFull):
        await proposals.propose_writes([b"data"], timeout_s=1)
    with pytest.raises(DiskFull):
        await proposals.propose(timeout_s=1, create_database={"name": "shop"})
    # A login starts with this check, so it must still pass.
    proposals.check_accepts_writes()
    for command in ("drop_database", "release_backup_lease", "advance_clock", "change_membership"):
        await proposals.propose(timeout_s=1, **{command: {}})
    system = {"create_database": {"name": "system"}, "alter_schema": {"database": "system"}}
    for command, request in {"open_session": {}, "acquire_backup_lease": {}, "checkpoint": {}, **system}.items():
        with pytest.raises(DiskFull) if free < RESERVE // 8 else contextlib.nullcontext():
            await proposals.propose(timeout_s=1, **{command: request})
    with pytest.raises(DiskFull) if free < RESERVE // 8 else contextlib.nullcontext():
        await proposals.propose(timeout_s=1, frees_space=True, alter_schema={"database": "shop"})
    # The leader elsewhere may have free space.
    node.leader_id = 2
    with pytest.raises(NotLeader):
        await proposals.propose_writes([b"data"], timeout_s=1)


def test_only_small_writes_of_coordinators_may_use_reserve() -> None:
    small, large = ([create_blob(bytes(size), cluster=1)] for size in (100, MEBIBYTE))
    assert may_use_reserve(WriteRequest(database="system", operations=small))
    assert may_use_reserve(WriteRequest(database="shop"))
    assert not may_use_reserve(WriteRequest(database="system", operations=large))
    assert not may_use_reserve(WriteRequest(database="shop", operations=small))


def test_commands_count_until_they_are_applied_and_measured() -> None:
    _, watermark, monitor = make_monitor(1100)
    with monitor.admit_command(50, False):
        watermark.measure_free_space()
        assert not watermark.accepts_write(1)
    assert not watermark.accepts_write(1)
    watermark.measure_free_space()
    assert watermark.accepts_write(1)
    assert not watermark.accepts_write(200)


@pytest.mark.parametrize(
    ("leader", "accepted"),
    [
        (DiskState(dropped_databases=1), False),
        (DiskState(dropped_databases=2), True),
        (DiskState(refuses_writes=True), True),
    ],
)
def test_follower_uses_reserve_only_if_that_helps(leader: DiskState, accepted: bool) -> None:
    watermark = Watermark(lambda: LARGE_RESERVE // 4, LARGE_RESERVE)
    node, _, monitor = make_monitor(0, watermark=watermark)
    node.leader_id = 2
    node.report_disks(leader, 2)
    monitor.exchange_disk_state()
    assert watermark.admit_append(MEBIBYTE) is accepted
    assert (watermark.get_state_transfer_threshold() < watermark.free) is accepted


@in_virtual_time
async def test_start_waits_for_free_space() -> None:
    stop = asyncio.Event()
    left = [10, 10, 400]
    assert await wait_for_free_space(Path("/"), 250, stop, lambda _: left.pop(0)) is True
    assert left == []
    stop.set()
    assert await wait_for_free_space(Path("/"), 250, stop, lambda _: 10) is False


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
    watermark = Watermark(disk, LARGE_RESERVE)
    for extra_bytes, full in ((0, False), (-1, True), (1, True), (LARGE_RESERVE // 5, False)):
        disk.free = LARGE_RESERVE + extra_bytes
        watermark.measure_free_space()
        assert (watermark.full, watermark.accepts_write(1)) == (full, not full)


def test_writes_and_appends_leave_space_for_largest_compaction() -> None:
    watermark = Watermark(FakeDisk(3 * LARGE_RESERVE), LARGE_RESERVE)
    watermark.compaction_bytes = 3 * LARGE_RESERVE
    assert not watermark.accepts_write(1)
    assert not watermark.admit_append(MEBIBYTE)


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
    watermark = Watermark(FakeDisk(free), LARGE_RESERVE)
    assert watermark.admit_append(SMALL_APPEND_BYTES + 1) is large
    assert watermark.admit_append(SMALL_APPEND_BYTES) is small


@given(free=st.integers(0, 4 * LARGE_RESERVE), size=st.integers(SMALL_APPEND_BYTES + 1, LARGE_RESERVE))
@example(free=LARGE_RESERVE + MEBIBYTE, size=LARGE_RESERVE // 4)
def test_follower_that_refuses_an_append_reports_a_full_disk(free: int, size: int) -> None:
    disk = FakeDisk(free)
    watermark = Watermark(disk, LARGE_RESERVE)
    if watermark.admit_append(size):
        return
    assert watermark.admit_append(SMALL_APPEND_BYTES) or free < LARGE_RESERVE // 8
    watermark.measure_free_space()
    assert watermark.full
    watermark.may_use_reserve = True
    assert watermark.admit_append(size) or watermark.needs_ballast
    disk.free = 5 * LARGE_RESERVE
    watermark.measure_free_space()
    assert (watermark.full, watermark.write_threshold) == (False, LARGE_RESERVE)


def test_failed_measurement_keeps_previous_state() -> None:
    disk = FakeDisk(-1)
    watermark = Watermark(disk, LARGE_RESERVE)
    assert watermark.accepts_write(1)
    disk.free = 5
    watermark.measure_free_space()
    disk.free = -1
    watermark.measure_free_space()
    assert (watermark.free, watermark.full) == (5, True)


def test_zero_reserve_refuses_nothing() -> None:
    watermark = Watermark(FakeDisk(0), 0)
    assert watermark.accepts_write(1)
    assert watermark.admit_append(1 << 30)


def test_disk_reserve_configuration(tmp_path: Path) -> None:
    assert 0 < compute_default_reserve_bytes(tmp_path) <= 1 << 30
    assert read_free_bytes(tmp_path) > 0
    values = {"node_id": 1, "data": "d"}
    assert parse_node_config(values).disk_reserve is None
    assert parse_node_config({**values, "disk_reserve": "512MiB"}).disk_reserve == 512 * MEBIBYTE
    assert parse_node_config({**values, "disk_reserve": 0}).disk_reserve == 0
    with pytest.raises(InvalidConfiguration, match="disk_reserve: `much`"):
        parse_node_config({**values, "disk_reserve": "much"})


@in_virtual_time
async def test_full_leader_never_chooses_a_diverged_node() -> None:
    node, _, monitor = make_monitor(0)
    node.set_state(diverged=(3,))
    await run_monitor_once(monitor)
    assert node.leader_id == 2
