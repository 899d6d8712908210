"""State transfers between the nodes of a cluster in one process, while clients write."""

import asyncio
import contextlib
import math
import os
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog

from dev.harness.waiting import async_until
from quiesce import reasons
from quiesce.errors import DamagedStore, is_error, suppress_errors
from quiesce.internal.v1.peer_pb2 import StateChunk
from quiesce_node.raft.applier import CheckpointMetadata
from quiesce_node.raft.checkpoint_receiver import CheckpointWriter
from quiesce_node.serving.pacing import ProposalPacer
from tests.support.nodes.raft_group import DictStateMachine, RaftGroup, command

pytestmark = pytest.mark.extended

KIB = 1024
# The id of the node that starts late.
LATE = 3
TABLE = 100 * KIB
TABLES = 15
OPTIONS = {
    # A long election timeout keeps the same leader throughout a test, even on a busy machine.
    "election_ticks": 100,
    "segment_bytes": 4 * KIB,
    "compact_bytes": 16 * KIB,
    "keep_bytes": 4 * KIB,
    "hold_bytes": 8 << 20,
    # No log is kept for a node that is down, so it needs a state transfer.
    "is_space_low": lambda: True,
    "checkpoint_chunk_bytes": 10 * KIB,
    "checkpoint_rate": 1 << 20,
}


class TableStateMachine(DictStateMachine):
    """A dictionary plus immutable table files, like a real store. Checkpoints hard-link the tables."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        (directory / "tables").mkdir(exist_ok=True)

    def fill(self) -> None:
        for number in range(TABLES):
            (self.directory / "tables" / f"{number:06d}.sst").write_bytes(os.urandom(TABLE))

    def tables(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in (self.directory / "tables").iterdir()}

    def create_checkpoint(self, directory: Path) -> CheckpointMetadata:
        made = super().create_checkpoint(directory)
        for path in (self.directory / "tables").iterdir():
            os.link(path, directory / path.name)
        return made

    def install_checkpoint(self, directory: Path) -> None:
        super().install_checkpoint(directory)
        for path in directory.glob("*.sst"):
            path.rename(self.directory / "tables" / path.name)


class LogCapture:
    """The log events about checkpoints."""

    def __init__(self) -> None:
        self.entries: list[dict[str, Any]] = []

    def __call__(self, logger: object, method: str, entry: dict[str, object]) -> dict[str, object]:
        self.entries.append(entry)
        raise structlog.DropEvent

    def of(self, event: str) -> list[dict[str, Any]]:
        return [entry for entry in self.entries if entry["event"] == event]


@pytest.fixture
def logged() -> Iterator[LogCapture]:
    found = LogCapture()
    before = structlog.get_config()
    # The tests wait for log events, so all levels are logged.
    structlog.configure(processors=[found], wrapper_class=structlog.make_filtering_bound_logger(0))
    yield found
    structlog.configure(**before)


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_node.raft.checkpoint_sender.PAUSE_AFTER_DISK_FULL_S", 0)
    monkeypatch.setattr("quiesce_node.raft.checkpoint_sender.PAUSE_AFTER_FAILURE_S", 0.1)


@contextlib.asynccontextmanager
async def write_continuously(group: RaftGroup, pause_s: float, padding: int) -> AsyncIterator[list[int]]:
    """Write continuously, and record the sizes of the leader's log. Any failed write fails the test."""
    sizes: list[int] = []
    ended = asyncio.Event()
    leader = await group.leader()

    pacer = ProposalPacer({}, leader.consensus.get_write_limit)

    async def propose(_: float) -> None:
        await group.nodes[leader.id].consensus.propose(command(f"k{len(sizes) % 20}", padding), timeout_s=20)

    async def write() -> None:
        while not ended.is_set():
            with suppress_errors(reasons.user_throttled):
                await pacer.propose("", propose, size=padding, timeout_s=30, alone=False)
            sizes.append(leader.consensus.get_status().log_bytes)
            await asyncio.sleep(pause_s)

    task = asyncio.create_task(write())
    yield sizes
    ended.set()
    await task


async def fill_and_compact_leader(group: RaftGroup) -> int:
    """Write to the leader until it compacts its log. Return its id."""
    leader = await group.leader()
    leader.state.fill()
    while leader.consensus.get_status().first_index < 40:
        await group.write("k0", padding=500)
    return leader.id


def count_complete_tables(group: RaftGroup, node: int) -> int:
    return len(list((group.root / str(node) / "raft" / "incoming").glob("*/*.sst")))


async def test_transfer_resumes_after_receiver_restart_and_disconnect(tmp_path, logged):
    async with RaftGroup(tmp_path, state=TableStateMachine, late=[LATE], **OPTIONS) as group:
        leader = await fill_and_compact_leader(group)
        async with write_continuously(group, 0.01, 100):
            await group.start(LATE)
            await async_until(lambda: count_complete_tables(group, LATE) >= 4)
            await group.stop(LATE)
            node = await group.start(LATE)
            await async_until(lambda: count_complete_tables(group, LATE) >= 8)
            await node.server.stop()
            await node.server.start()
            node.server.set_handlers(node.consensus.peer_handlers)
            await async_until(lambda: logged.of("checkpoint sent"))
        await group.wait_until_settled()
        assert node.state.tables() == group.nodes[leader].state.tables()
        assert node.state.values == group.nodes[leader].state.values
        assert len(logged.of("checkpoint created")) == 1
        offers = logged.of("checkpoint offered")
        assert [offer["files"] >= minimum for offer, minimum in zip(offers, (0, 4, 8), strict=True)] == [True] * 3
        # Data that was already received was not sent again.
        sent = logged.of("checkpoint sent")[0]
        assert sent["sent"] == sent["bytes"] - offers[-1]["received_bytes"]
        # Nothing is left of it on either side.
        await async_until(lambda: not [*tmp_path.glob("*/raft/incoming/*"), *tmp_path.glob("*/raft/outgoing/*")])


class StallingThrottle:
    """Stalls each of the first two transfers after five tables' worth of bytes, so that the log overtakes it."""

    def __init__(self, logged: LogCapture) -> None:
        self.logged = logged
        self.left = 0
        self.rounds = 0

    def reserve_bytes(self, size_bytes: int) -> float:
        rounds = len(self.logged.of("checkpoint superseded")) + 1
        if rounds > self.rounds:
            self.rounds = rounds
            self.left = 5 * TABLE
        self.left -= size_bytes
        return 0.0 if self.left > 0 or rounds > 2 else 60.0


@pytest.fixture
def stalling_throttle(logged: LogCapture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_node.raft.checkpoint_sender.Throttle", lambda *_: StallingThrottle(logged))


@pytest.mark.usefixtures("stalling_throttle")
async def test_follower_catches_up_during_writes_despite_superseded_checkpoints(tmp_path, logged):
    options = {**OPTIONS, "hold_bytes": 192 * KIB, "memory_bytes": 1024 * KIB}
    async with RaftGroup(tmp_path, state=TableStateMachine, late=[LATE], **options) as group:
        leader = await fill_and_compact_leader(group)
        async with write_continuously(group, 0.002, 3000) as sizes:
            node = await group.start(LATE)
            await async_until(lambda: logged.of("checkpoint sent"))
            await async_until(lambda: node.state.applied[0] + 50 > group.nodes[leader].state.applied[0])
            assert max(sizes) < options["memory_bytes"]
        await group.wait_until_settled()
        assert node.state.tables() == group.nodes[leader].state.tables()
        # Each attempt reused the tables that were already received.
        offers = logged.of("checkpoint offered")
        assert [offer["files"] >= minimum for offer, minimum in zip(offers, (0, 4, 9), strict=False)] == [True] * 3


class RewritingStateMachine(TableStateMachine):
    """The worst case for a transfer: consecutive checkpoints share no tables."""

    def create_checkpoint(self, directory: Path) -> CheckpointMetadata:
        made = DictStateMachine.create_checkpoint(self, directory)
        for name, data in self.tables().items():
            (directory / name).write_bytes(data)
        return made


async def test_outpaced_transfer_is_reported_and_finishes_when_writes_stop(tmp_path):
    options = {**OPTIONS, "hold_bytes": 192 * KIB, "memory_bytes": 1024 * KIB, "checkpoint_chunk_bytes": 50 * KIB}
    async with RaftGroup(tmp_path, state=RewritingStateMachine, late=[LATE], **options) as group:
        leader = group.nodes[await fill_and_compact_leader(group)]
        # Four writes fill the log. So they are faster than the transfer even if each fsync takes 0.3 s.
        async with write_continuously(group, 0.01, 48 * KIB) as sizes:
            node = await group.start(LATE)
            list_transfers = leader.consensus.state_transfers.pacer.list_transfers
            await async_until(
                lambda: node.state.applied[0] or any("outpace" in transfer.obstacle for transfer in list_transfers()),
                120,
            )
            assert max(sizes) < options["memory_bytes"]
        await group.wait_until_settled()
        assert node.state.values == leader.state.values


@pytest.mark.long
async def test_follower_whose_disk_fills_in_each_attempt_slows_no_write(tmp_path, logged, monkeypatch):
    write_chunk = CheckpointWriter.write

    def refuse_last_chunk(writer: CheckpointWriter, chunk: StateChunk) -> None:
        if chunk.last:
            raise reasons.disk_full(node_id=LATE, path="p", free=1, reserve=2)
        write_chunk(writer, chunk)

    monkeypatch.setattr(CheckpointWriter, "write", refuse_last_chunk)
    async with RaftGroup(tmp_path, state=TableStateMachine, late=[LATE], **OPTIONS) as group:
        leader = group.nodes[await fill_and_compact_leader(group)]
        await group.start(LATE)
        await async_until(lambda: len(logged.of("checkpoint not sent")) >= 3)
        assert leader.consensus.get_write_limit() == math.inf


@pytest.mark.long
async def test_leader_names_the_obstacle_of_a_transfer_until_it_ends(tmp_path):
    reserve_bytes = [1 << 60]
    options = {**OPTIONS, "get_reserve_bytes": lambda: reserve_bytes[0]}
    async with RaftGroup(tmp_path, late=[LATE], **options) as group:
        leader = await group.leader()
        while leader.consensus.get_status().first_index < 40:
            await group.write("k0", padding=500)
        await group.start(LATE)
        await async_until(
            lambda: any(transfer.obstacle for transfer in leader.consensus.state_transfers.pacer.list_transfers())
        )
        [transfer] = leader.consensus.state_transfers.pacer.list_transfers()
        assert (transfer.node_id, transfer.write_limit, "free" in transfer.obstacle) == (LATE, 0, True)
        reserve_bytes[0] = 0
        await group.wait_until_settled()
        await async_until(lambda: not leader.consensus.state_transfers.pacer.list_transfers())


@pytest.mark.usefixtures("stalling_throttle")
async def test_released_checkpoint_is_replaced_and_follower_keeps_its_files(tmp_path, logged):
    async with RaftGroup(tmp_path, state=TableStateMachine, late=[LATE], **OPTIONS) as group:
        leader = group.nodes[await fill_and_compact_leader(group)]
        node = await group.start(LATE)
        for number, tables in enumerate((4, 9)):
            await async_until(lambda tables=tables: count_complete_tables(group, LATE) >= tables)
            checkpoint_id = logged.of("checkpoint created")[number]["checkpoint"]
            assert await leader.consensus.state_transfers.release_checkpoint(checkpoint_id)
            await async_until(lambda name=checkpoint_id: not list(tmp_path.glob(f"*/raft/outgoing/{name}")))
        await group.wait_until_settled()
        assert node.state.tables() == leader.state.tables()
        assert logged.of("checkpoint offered")[-1]["files"] >= 9


async def test_absent_node_catches_up_from_the_log_of_a_restarted_new_leader(tmp_path, logged):
    async with RaftGroup(tmp_path, **{**OPTIONS, "is_space_low": lambda: False}) as group:

        async def write_more_than_a_compaction_keeps() -> None:
            for number in range(30):
                await group.write(f"k{number}", padding=2 * KIB)

        await group.wait_until_settled()
        leader = await group.leader()
        absent, successor = (node for node in group.nodes if node != leader.id)
        await group.stop(absent)
        await async_until(lambda: not leader.consensus.get_status().peers[absent].active)
        await write_more_than_a_compaction_keeps()
        await group.stop(successor)
        await group.start(successor)
        await write_more_than_a_compaction_keeps()
        await (await group.leader()).consensus.transfer_leadership(successor, timeout_s=20)
        await write_more_than_a_compaction_keeps()
        await group.start(absent)
        await group.wait_until_settled()
        assert not logged.of("checkpoint created")
        # Now that no node needs the log, both nodes drop it.
        holders = (leader, group.nodes[successor])
        await async_until(lambda: all(node.consensus.get_status().log_bytes < 32 * KIB for node in holders))


async def test_nearly_full_disk_keeps_no_log_for_follower_that_is_down(tmp_path):
    async with RaftGroup(tmp_path, late=[LATE], **OPTIONS) as group:
        leader = await group.leader()
        sizes = []
        for number in range(150):
            await group.write(f"k{number % 20}", padding=500)
            sizes.append(leader.consensus.get_status().log_bytes)
        assert sum(sizes) / len(sizes) > OPTIONS["keep_bytes"]
        assert max(sizes) < OPTIONS["compact_bytes"] + 4 * OPTIONS["segment_bytes"]


async def test_log_is_retained_for_slow_follower_up_to_limit(tmp_path):
    options = {**OPTIONS, "hold_bytes": 48 * KIB, "memory_bytes": 96 * KIB}
    async with RaftGroup(tmp_path, state=TableStateMachine, **options) as group:
        await group.wait_until_settled()
        leader = await group.leader()
        slow = next(node for node in group.nodes.values() if node is not leader)
        released = threading.Event()
        slow.state.gate = released.wait
        sizes = []
        behind = []
        for number in range(250):
            await leader.consensus.propose(command(f"k{number % 20}", 1000), timeout_s=20)
            sizes.append(leader.consensus.get_status().log_bytes)
            behind.append(slow.consensus.get_status().log_bytes)
        # Both the slow follower's log and the leader's log stay within their limits.
        assert 80 * KIB < max(behind) < options["memory_bytes"] + 8 * KIB
        assert 40 * KIB < max(sizes) < options["hold_bytes"] + 4 * options["segment_bytes"]
        released.set()
        await group.wait_until_settled()
        assert slow.state.values == leader.state.values


async def test_leader_with_stalled_store_respects_log_limit(tmp_path):
    # On a busy machine, a follower may need a checkpoint. It pins the log, so let it expire quickly.
    options = {**OPTIONS, "memory_bytes": 96 * KIB, "apply_bytes": 8 * KIB, "checkpoint_keep_s": 3.0}
    async with RaftGroup(tmp_path, state=TableStateMachine, **options) as group:
        await group.wait_until_settled()
        leader = await group.leader()
        released = threading.Event()
        leader.state.gate = released.wait
        tasks = []
        sizes = []
        for number in range(250):
            propose = leader.consensus.propose(command(f"k{number % 20}", 1000), timeout_s=30)
            tasks.append(asyncio.create_task(propose))
            await asyncio.sleep(0.001)
            sizes.append(leader.consensus.get_status().log_bytes)
        # Proposals that already wait at the limit are still appended.
        assert options["memory_bytes"] - 8 * KIB < max(sizes) < options["memory_bytes"] + 64 * KIB
        released.set()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        refused = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
        assert any(is_error(outcome, reasons.node_overloaded) for outcome in refused)
        # Then the log shrinks again without further help.
        await async_until(
            lambda: leader.consensus.get_status().log_bytes < options["compact_bytes"] + 4 * options["segment_bytes"]
        )
        await group.write("k0")
        await group.wait_until_settled()


async def test_damaged_checkpoint_is_rejected_and_a_new_one_is_made(tmp_path, logged):
    rejected_directories: list[Path] = []

    class RejectingStateMachine(TableStateMachine):
        def install_checkpoint(self, directory: Path) -> None:
            if not rejected_directories:
                rejected_directories.append(directory)
                raise DamagedStore(path=directory, detail="block checksum mismatch")
            assert directory not in rejected_directories
            super().install_checkpoint(directory)

    async with RaftGroup(tmp_path, state=RejectingStateMachine, late=[LATE], **OPTIONS) as group:
        leader = await fill_and_compact_leader(group)
        node = await group.start(LATE)
        await async_until(lambda: logged.of("checkpoint sent"))
        await group.wait_until_settled()
        assert node.state.tables() == group.nodes[leader].state.tables()
