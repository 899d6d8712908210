"""State transfers between the nodes of a cluster in one process, while clients write."""

import asyncio
import contextlib
import os
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import structlog

from dev.harness.waiting import async_until
from quiesce.errors import DamagedStore, NodeOverloaded
from quiesce_node.raft.applier import CheckpointMetadata
from tests.support.nodes.raft_group import FILE_CHECKS, DictStateMachine, RaftGroup, command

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
            (self.directory / "tables" / f"{number:06d}.dat").write_bytes(os.urandom(TABLE))

    def tables(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in (self.directory / "tables").iterdir()}

    def create_checkpoint(self, directory: Path) -> CheckpointMetadata:
        made = super().create_checkpoint(directory)
        for path in (self.directory / "tables").iterdir():
            os.link(path, directory / path.name)
        return made

    def install_checkpoint(self, directory: Path) -> None:
        super().install_checkpoint(directory)
        for path in directory.glob("*.dat"):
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
    monkeypatch.setattr("quiesce_node.raft.checkpoint_sender.PAUSE_AFTER_DISK_FULL_S", 0.1)
    monkeypatch.setattr("quiesce_node.raft.checkpoint_sender.PAUSE_AFTER_FAILURE_S", 0.1)


@contextlib.asynccontextmanager
async def write_continuously(group: RaftGroup, pause_s: float, padding: int) -> AsyncIterator[list[int]]:
    """Write continuously, and record the sizes of the leader's log. Any failed write fails the test."""
    sizes: list[int] = []
    ended = asyncio.Event()
    leader = await group.leader()

    async def write() -> None:
        while not ended.is_set():
            await leader.consensus.propose(command(f"k{len(sizes) % 20}", padding), timeout_s=20)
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
    return len(list((group.root / str(node) / "raft" / "incoming").glob("*/*.dat")))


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


async def test_former_leader_finishes_its_transfer_while_the_new_leader_restarts(tmp_path, logged):
    options = {**OPTIONS, "checkpoint_rate": 400 * KIB}
    async with RaftGroup(tmp_path, state=TableStateMachine, late=[LATE], **options) as group:
        sender = group.nodes[await fill_and_compact_leader(group)]
        [successor] = {1, 2} - {sender.id}
        node = await group.start(LATE)
        await async_until(lambda: count_complete_tables(group, LATE) >= 1)
        await group.stop(successor)
        await group.start(successor)
        await group.write("k0")
        await sender.consensus.transfer_leadership(successor, timeout_s=20)
        # The new leader would compact its log many times over, if the receiver did not need it.
        for number in range(30):
            await group.write(f"k{number}", padding=2 * KIB)
        await group.wait_until_settled()
        assert node.state.tables() == sender.state.tables()
        assert len(logged.of("checkpoint created")) == 1


async def test_transfer_that_the_log_outruns_is_reported_and_finishes_when_writes_stop(tmp_path):
    options = {**OPTIONS, "hold_bytes": 192 * KIB, "memory_bytes": 1024 * KIB, "checkpoint_chunk_bytes": 50 * KIB}
    async with RaftGroup(tmp_path, state=TableStateMachine, late=[LATE], **options) as group:
        leader = group.nodes[await fill_and_compact_leader(group)]
        # Four writes fill the log. So they are faster than the transfer even if each fsync takes 0.3 s.
        async with write_continuously(group, 0.05, 48 * KIB) as sizes:
            node = await group.start(LATE)
            list_transfers = leader.consensus.list_state_transfers
            await async_until(
                lambda: (
                    node.state.applied[0] or any("no longer reached" in known.obstacle for known in list_transfers())
                )
            )
            assert max(sizes) < options["memory_bytes"]
        await group.wait_until_settled()
        assert node.state.values == leader.state.values


async def test_leader_shows_the_missing_disk_space_until_the_transfer_ends(tmp_path):
    reserve_bytes = [1 << 60]
    options = {**OPTIONS, "get_reserve_bytes": lambda: reserve_bytes[0]}
    async with RaftGroup(tmp_path, late=[LATE], **options) as group:
        leader = await group.leader()
        while leader.consensus.get_status().first_index < 40:
            await group.write("k0", padding=500)
        await group.start(LATE)
        list_transfers = leader.consensus.list_state_transfers
        await async_until(lambda: any(transfer.needed_free_bytes > 1 << 60 for transfer in list_transfers()))
        reserve_bytes[0] = 0
        await group.wait_until_settled()
        await async_until(lambda: not list_transfers())


async def test_released_checkpoint_is_removed_and_the_transfer_restarts(tmp_path, logged):
    # The receiver must not have to wait for a timeout.
    options = {**OPTIONS, "checkpoint_stall_s": 600.0}
    async with RaftGroup(tmp_path, state=TableStateMachine, late=[LATE], **options) as group:
        leader = group.nodes[await fill_and_compact_leader(group)]
        node = await group.start(LATE)
        await async_until(lambda: count_complete_tables(group, LATE) >= 1)
        checkpoint_id = logged.of("checkpoint created")[0]["checkpoint"]
        assert await leader.consensus.state_transfers.release_checkpoint(checkpoint_id)
        assert not list(tmp_path.glob(f"*/raft/outgoing/{checkpoint_id}"))
        await group.wait_until_settled()
        assert node.state.tables() == leader.state.tables()


async def test_damaged_store_is_not_sent_again_and_again(tmp_path, logged):
    findings = []
    options = {
        **OPTIONS,
        "checkpoint_rate": 0,
        "checks": replace(FILE_CHECKS, on_damage_found=lambda: findings.append(True)),
    }
    async with RaftGroup(tmp_path, state=TableStateMachine, late=[LATE], **options) as group:
        leader = group.nodes[await fill_and_compact_leader(group)]
        # This table is sent after all others.
        table = leader.state.directory / "tables" / "999999.sst"
        table.write_bytes(b"damaged")
        await group.start(LATE)
        await async_until(lambda: len(findings) >= 3)
        assert len(logged.of("checkpoint offered")) == 1
        [transfer] = leader.consensus.list_state_transfers()
        assert f"the store of node {leader.id} is damaged" in transfer.obstacle
        table.unlink()
        await group.wait_until_settled()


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
        limit_bytes = options["hold_bytes"] + 4 * options["segment_bytes"]
        for number in range(250):
            await leader.consensus.propose(command(f"k{number % 20}", 1000), timeout_s=20)
            # Writes continue while the store is synced for a compaction, so the log may exceed its limit for that long.
            await async_until(lambda: leader.consensus.get_status().log_bytes < limit_bytes)
            sizes.append(leader.consensus.get_status().log_bytes)
            behind.append(slow.consensus.get_status().log_bytes)
        # Both the slow follower's log and the leader's log stay within their limits.
        assert 80 * KIB < max(behind) < options["memory_bytes"] + 8 * KIB
        assert 40 * KIB < max(sizes) < limit_bytes
        released.set()
        await group.wait_until_settled()
        assert slow.state.values == leader.state.values


async def test_leader_with_stalled_store_respects_log_limit(tmp_path):
    options = {**OPTIONS, "memory_bytes": 96 * KIB, "apply_bytes": 8 * KIB}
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
        assert any(isinstance(outcome, NodeOverloaded) for outcome in refused)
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

    findings = []
    options = {**OPTIONS, "checks": replace(FILE_CHECKS, on_damage_found=lambda: findings.append(True))}
    async with RaftGroup(tmp_path, state=RejectingStateMachine, late=[LATE], **options) as group:
        leader = await fill_and_compact_leader(group)
        node = await group.start(LATE)
        await async_until(lambda: logged.of("checkpoint sent"))
        await group.wait_until_settled()
        assert node.state.tables() == group.nodes[leader].state.tables()
        # The sender has checked its own store, instead of taking the receiver's word.
        assert not findings
