"""The receiving side of a state transfer, with interruptions, rival senders and disk faults."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dev.harness.waiting import async_until
from quiesce.errors import (
    DamagedStore,
    DiskFailed,
    DiskFull,
    InvalidRequest,
    NodeOverloaded,
    NoSpaceOnDevice,
    UserThrottled,
)
from quiesce.internal.v1.peer_pb2 import ReceivedState, StateChunk, StateInstalled, StateOffer
from quiesce_node.raft import checkpoint_receiver
from quiesce_node.raft.checkpoint_receiver import CheckpointReceiver, ReceiverPosition
from quiesce_node.raft.checkpoint_sender import list_files, read_missing_chunks, sum_file_sizes
from quiesce_node.raft.checkpoint_staging import CheckpointStagingArea
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.options import StateTransferChecks
from quiesce_node.store.verification import verify_store_file
from tests.support.nodes.raft_group import FILE_CHECKS
from tests.support.nodes.unguarded import build_consensus_options

# The index of every checkpoint.
INDEX = 9


def snapshot_message(sender: int) -> bytes:
    """Return an eraftpb.Message of type MsgSnapshot: term 1, index 9, the voters 1 and 2."""
    return b"\x08\x07\x18" + bytes([sender]) + b"\x20\x01\x4a\x0c\x12\x0a\x0a\x04\x0a\x02\x01\x02\x10\x09\x18\x01"


def skip_verification(path: Path) -> None:
    pass


class FakeSender:
    """The leader's side of a transfer. It sends chunks only when the test calls `send`."""

    def __init__(self, directory: Path, node_id: int = 2) -> None:
        self.directory = directory
        self.node_id = node_id
        self.checkpoint_id = str(node_id) * 32
        self.queue: asyncio.Queue[StateChunk] = asyncio.Queue()

    def offer(self, **fields: Any) -> StateOffer:
        size = sum_file_sizes(self.directory)
        return StateOffer(
            checkpoint_id=self.checkpoint_id, total_bytes=size, sender_id=self.node_id, index=INDEX, **fields
        )

    def send(self, there: ReceivedState, maximum: int = 1000) -> None:
        size = sum_file_sizes(self.directory)
        header = StateChunk.Header(
            message=snapshot_message(self.node_id), checkpoint_id=self.checkpoint_id, total_bytes=size
        )
        self.queue.put_nowait(StateChunk(header=header))
        for number, chunk in enumerate(read_missing_chunks(self.directory, 1000, there, skip_verification)):
            if number < maximum:
                self.queue.put_nowait(chunk)

    async def chunks(self) -> AsyncIterator[StateChunk]:
        while True:
            yield await self.queue.get()


class ReceiverHarness:
    def __init__(self, root: Path, checks: StateTransferChecks = FILE_CHECKS, **options: object) -> None:
        """Create a checkpoint of five 2,500-byte files.

        Each file takes three chunks of up to 1,000 bytes, so 4 chunks carry 3,500 bytes and 7 chunks carry 6,000.
        """
        self.root = root
        self.leader = 2
        self.commit_index = 0
        self.is_leader_waiting = False
        self.down_nodes: set[int] = set()
        self.installed: list[Path] = []
        self.install_result: asyncio.Future[bool] | None = None
        (root / "raft").mkdir()
        (root / "source").mkdir()
        for number in range(5):
            (root / "source" / f"{number}.dat").write_bytes(bytes([number]) * 2500)
        self.checks = checks
        self.options = build_consensus_options(**options)
        self.receiver: CheckpointReceiver

    async def start(self) -> None:
        self.receiver = CheckpointReceiver(
            node_id=1,
            directory=self.root / "raft" / "incoming",
            get_position=lambda: ReceiverPosition(self.leader, 0, self.commit_index, self.is_leader_waiting),
            check_history=lambda _: asyncio.sleep(0, result=True),
            install=self.install,
            send_report=lambda: None,
            is_peer_down=self.down_nodes.__contains__,
            checks=self.checks,
            options=self.options,
        )
        await self.receiver.start()

    async def restart(self) -> None:
        await self.receiver.stop()
        await self.start()

    async def interrupt_transfer(self, sender: FakeSender) -> None:
        """Receive 3,500 bytes from a sender, whose connection is then lost."""
        sender.send(await self.send_offer(sender), maximum=4)
        receiving = self.receive(sender)
        await self.wait_for_bytes(3500)
        receiving.cancel()

    async def install(self, directory: Path, message: bytes, index: int) -> bool:
        self.installed.append(directory)
        assert {path.read_bytes() for _, path in list_files(directory)} == {bytes([n]) * 2500 for n in range(5)}
        return True if self.install_result is None else await self.install_result

    def sender(self, node_id: int = 2) -> FakeSender:
        return FakeSender(self.root / "source", node_id)

    def receive(self, sender: FakeSender) -> asyncio.Task[StateInstalled]:
        return asyncio.create_task(self.receiver.receive(sender.node_id, sender.chunks()))

    async def send_offer(self, sender: FakeSender, **fields: Any) -> ReceivedState:
        return await self.receiver.accept_offer(sender.node_id, sender.offer(**fields))

    def count_received_bytes(self) -> int:
        while True:
            try:
                return sum_file_sizes(self.root / "raft" / "incoming")
            except FileNotFoundError:
                # It is being removed at this moment.
                continue

    async def wait_for_bytes(self, size: int) -> None:
        await async_until(lambda: self.count_received_bytes() >= size)


async def start_receiver(root: Path, checks: StateTransferChecks = FILE_CHECKS, **options: object) -> ReceiverHarness:
    harness = ReceiverHarness(root, checks, **options)
    await harness.start()
    return harness


async def test_complete_checkpoint_is_installed_and_cleaned_up(tmp_path):
    world = await start_receiver(tmp_path)
    sender = world.sender()
    sender.send(await world.send_offer(sender))
    await world.receive(sender)
    assert [path.name for path in world.installed] == [sender.checkpoint_id]
    assert world.count_received_bytes() == 0


async def test_only_the_leader_may_begin_a_transfer(tmp_path):
    world = await start_receiver(tmp_path)
    sender = world.sender(3)
    assert (await world.send_offer(sender)).is_declined
    sender.send(ReceivedState())
    with pytest.raises(InvalidRequest, match="has not accepted"):
        await world.receive(sender)
    assert world.count_received_bytes() == 0
    # If no leader is known, any sender is accepted as the leader.
    world.leader = 0
    assert not (await world.send_offer(sender)).is_declined


async def test_leader_retry_preempts_hanging_transfer(tmp_path):
    world = await start_receiver(tmp_path)
    first = world.sender()
    second = world.sender()
    first.send(await world.send_offer(first), maximum=7)
    hanging = world.receive(first)
    await world.wait_for_bytes(5500)
    there = await world.send_offer(second)
    with pytest.raises(NodeOverloaded):
        await hanging
    assert (list(there.files), there.file_name, there.offset) == (["0.dat", "1.dat"], "2.dat", 1000)
    second.send(there)
    await world.receive(second)
    assert len(world.installed) == 1


async def test_receiver_keeps_its_sender_across_an_election_and_a_restart(tmp_path):
    world = await start_receiver(tmp_path)
    await world.interrupt_transfer(world.sender(2))
    world.leader = 3
    await world.restart()
    report = world.receiver.report
    assert (report.sender_id, report.checkpoint_index, report.received_bytes) == (2, INDEX, 3500)
    assert (await world.send_offer(world.sender(3))).is_declined

    sender = world.sender(2)
    received = await world.send_offer(sender)
    assert list(received.files) == ["0.dat"]
    sender.send(received)
    await world.receive(sender)
    assert len(world.installed) == 1


async def test_leader_replaces_a_checkpoint_that_it_names(tmp_path):
    world = await start_receiver(tmp_path)
    old = world.sender(2)
    new = world.sender(3)
    old.send(await world.send_offer(old), maximum=7)
    hanging = world.receive(old)
    await world.wait_for_bytes(5500)
    world.leader = 3
    new.send(await world.send_offer(new, replaced_checkpoint_id=old.checkpoint_id))
    await world.receive(new)
    with pytest.raises(NodeOverloaded):
        await hanging
    assert (await world.send_offer(old)).is_declined


async def test_report_outlasts_the_installation_until_replication_resumes(tmp_path):
    world = await start_receiver(tmp_path, checkpoint_stall_s=0.2)
    sender = world.sender()
    sender.send(await world.send_offer(sender))
    await world.receive(sender)
    world.commit_index = INDEX
    await world.restart()
    assert world.receiver.report.installed
    world.commit_index = INDEX + 1
    await async_until(lambda: world.receiver.report is None)
    assert (await world.send_offer(sender)).is_declined


async def test_only_a_node_under_repair_accepts_a_checkpoint_below_its_commit_index(tmp_path):
    world = await start_receiver(tmp_path)
    assert (await world.send_offer(world.sender(), is_repair=True)).is_declined
    world.commit_index = INDEX + 100
    assert (await world.send_offer(world.sender())).is_declined
    world.options = build_consensus_options(has_store=False)
    await world.restart()
    assert not (await world.send_offer(world.sender(), is_repair=True)).is_declined


async def test_withdrawn_checkpoints_are_given_up_and_repeated_restarts_are_reported(tmp_path):
    world = await start_receiver(tmp_path)
    for _ in range(2):
        await world.interrupt_transfer(world.sender())
        await world.send_offer(world.sender(), is_withdrawn=True)
        assert world.receiver.report is None
    assert not (await world.send_offer(world.sender())).files
    assert "restarted 2 times" in world.receiver.report.obstacle


async def test_silent_sender_is_given_up_only_while_there_is_a_leader(tmp_path):
    world = await start_receiver(tmp_path, checkpoint_stall_s=0.1)
    world.leader = 0
    sender = world.sender()
    sender.send(await world.send_offer(sender), maximum=4)
    with pytest.raises(InvalidRequest, match="too early"):
        await world.receive(sender)
    await asyncio.sleep(0.2)
    assert world.count_received_bytes() == 3500
    world.leader = 3
    await async_until(lambda: world.receiver.report is None and not world.count_received_bytes())


@pytest.mark.parametrize("first_fault", ["sender", "quorum"])
async def test_sender_that_is_down_is_given_up_only_while_the_quorum_waits(tmp_path, monkeypatch, first_fault):
    monkeypatch.setattr(checkpoint_receiver, "WATCH_INTERVAL_S", 0.01)
    world = await start_receiver(tmp_path, checkpoint_stall_s=600)
    await world.interrupt_transfer(world.sender(2))
    world.leader = 3
    if first_fault == "sender":
        world.down_nodes.add(2)
    else:
        world.is_leader_waiting = True
    await asyncio.sleep(0.1)
    assert world.receiver.report.sender_id == 2

    world.down_nodes.add(2)
    world.is_leader_waiting = True
    await async_until(lambda: world.receiver.report is None)
    assert not (await world.send_offer(world.sender(3))).is_declined


async def test_file_that_was_damaged_during_a_restart_is_sent_again(tmp_path):
    def verify_file(path: Path, name: str) -> None:
        if path.read_bytes() != (tmp_path / "source" / name).read_bytes():
            raise DamagedStore(path=path, detail="a block is damaged")

    world = await start_receiver(tmp_path, replace(FILE_CHECKS, verify_file=verify_file))
    sender = world.sender()
    await world.interrupt_transfer(sender)
    (tmp_path / "raft" / "incoming" / sender.checkpoint_id / "0.dat").write_bytes(b"x" * 2500)
    await world.restart()

    sender.send(await world.send_offer(sender))
    with pytest.raises(InvalidRequest, match=r"0\.dat"):
        await world.receive(sender)
    assert not world.installed

    received = await world.send_offer(sender)
    assert list(received.files) == ["1.dat", "2.dat", "3.dat", "4.dat"]
    sender.send(received)
    await world.receive(sender)
    assert len(world.installed) == 1


async def test_checkpoint_with_wrong_records_is_not_installed(tmp_path):
    async def find_damage(directory: Path) -> None:
        raise DamagedStore(path=directory, detail="its records do not match their checksums")

    world = await start_receiver(tmp_path, replace(FILE_CHECKS, verify_records=find_damage))
    sender = world.sender()
    sender.send(await world.send_offer(sender))
    assert (await world.receive(sender)).is_rejected
    assert not world.installed


async def test_checkpoint_respects_disk_reserve(tmp_path, monkeypatch):
    world = await start_receiver(tmp_path, get_reserve_bytes=lambda: 2048)
    sender = world.sender()
    with monkeypatch.context() as patch:
        patch.setattr("os.statvfs", lambda _: SimpleNamespace(f_bavail=1, f_frsize=4096))
        with pytest.raises(DiskFull) as caught:
            await world.send_offer(sender)
    assert caught.value.fields["free"] == "4.0 KiB"
    # The reserve plus the checkpoint's 12,500 bytes.
    assert caught.value.fields["reserve"] == "14.2 KiB"
    assert (world.receiver.report.free_bytes, world.receiver.report.needed_free_bytes) == (4096, 14_548)
    await world.send_offer(sender)
    assert not world.receiver.report.needed_free_bytes


class FaultyDisk(Disk):
    error: type[DiskFailed] | None = None

    def write(self, descriptor: int, data: bytes, path: Path) -> None:
        if self.error is not None:
            raise self.error(operation="write", path=path, detail="why")
        super().write(descriptor, data, path)


@pytest.mark.parametrize("error", [NoSpaceOnDevice, DiskFailed])
async def test_a_full_disk_ends_the_transfer_and_a_failing_disk_ends_the_node(tmp_path, error):
    disk = FaultyDisk()
    fatal = []
    world = await start_receiver(tmp_path, disk=disk, on_fatal=fatal.append)
    sender = world.sender()
    sender.send(await world.send_offer(sender), maximum=4)
    receiving = world.receive(sender)
    await world.wait_for_bytes(3500)
    disk.error = error
    sender.queue.put_nowait(StateChunk(file_name="1.dat", offset=1000, data=b"x"))
    with pytest.raises(error):
        await receiving
    assert world.count_received_bytes() == 0
    assert [type(one) for one in fatal] == ([DiskFailed] if error is DiskFailed else [])
    disk.error = None
    again = world.sender()
    again.send(await world.send_offer(again))
    await world.receive(again)
    assert len(world.installed) == 1


async def test_installation_continues_after_caller_is_cancelled(tmp_path):
    world = await start_receiver(tmp_path)
    world.install_result = asyncio.get_running_loop().create_future()
    sender = world.sender()
    sender.send(await world.send_offer(sender))
    receiving = world.receive(sender)
    await async_until(lambda: world.installed)
    receiving.cancel()
    await asyncio.wait([receiving])
    with pytest.raises(NodeOverloaded):
        await world.send_offer(sender)
    assert world.count_received_bytes() == 12_500
    world.install_result.set_result(True)

    async def accepts_offer() -> bool:
        with contextlib.suppress(NodeOverloaded, UserThrottled):
            await world.send_offer(sender)
            return True
        return False

    await async_until(accepts_offer)
    assert world.count_received_bytes() == 0
    assert len(world.installed) == 1


ONE = "1" * 32
TWO = "2" * 32
CHUNK = 1000
# File sizes in bytes. The first 7 chunks carry 6,500 bytes: all of the first table, and 2,000 bytes of the second.
FILES = {"000007.dat": 4500, "000009.dat": 3000, "CURRENT": 16, "deep/empty": 0, "deep/full": 2001}


class PowerLossDisk(Disk):
    """A disk that loses data without a sync: the file keeps its length, and the bytes are zeros."""

    def __init__(self) -> None:
        self.synced: dict[Path, int] = {}

    def sync(self, descriptor: int, path: Path) -> None:
        super().sync(descriptor, path)
        self.synced[path] = path.stat().st_size

    def rename(self, source: Path, target: Path) -> None:
        super().rename(source, target)
        if source in self.synced:
            self.synced[target] = self.synced.pop(source)

    def lose(self, below: Path) -> None:
        for _, path in list_files(below):
            size = path.stat().st_size
            kept = self.synced.get(path, 0)
            with path.open("r+b") as file:
                file.seek(kept)
                file.write(bytes(size - kept))


class FailingSyncDisk(Disk):
    def sync(self, descriptor: int, path: Path) -> None:
        raise DiskFailed(operation="fdatasync", path=path, detail="Input/output error")


@pytest.fixture
def source(tmp_path: Path) -> Path:
    rng = random.Random(1)
    for name, size in FILES.items():
        path = tmp_path / "source" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(size))
    return tmp_path / "source"


def ignore_free_space(size: int) -> None:
    pass


def receiver(tmp_path: Path, disk: Disk | None = None) -> CheckpointStagingArea:
    return CheckpointStagingArea(tmp_path / "incoming", disk or Disk(), ignore_free_space, verify_store_file)


def offer(source: Path, checkpoint_id: str = ONE) -> StateOffer:
    return StateOffer(checkpoint_id=checkpoint_id, total_bytes=sum_file_sizes(source))


def content(directory: Path) -> dict[str, bytes]:
    return {name: path.read_bytes() for name, path in list_files(directory)}


def send(
    incoming: CheckpointStagingArea, source: Path, *, maximum: int | None = None, checkpoint_id: str = ONE
) -> tuple[int, bool]:
    """Send up to `maximum` missing chunks, as if both nodes had restarted. Return (bytes sent, complete)."""
    there, _ = incoming.prepare_for_offer(offer(source, checkpoint_id))
    writer = incoming.open_writer(checkpoint_id, sum_file_sizes(source))
    sent = 0
    for number, chunk in enumerate(read_missing_chunks(source, CHUNK, there, skip_verification)):
        if number == maximum:
            break
        writer.write(StateChunk.FromString(chunk.SerializeToString()))
        sent += len(chunk.data)
    writer.abort()
    return sent, writer.complete


def test_transfer_resumes_from_any_chunk(tmp_path, source):
    chunks = len(list(read_missing_chunks(source, CHUNK, ReceivedState(), skip_verification)))
    for cut in range(chunks):
        incoming = receiver(tmp_path)
        before, complete = send(incoming, source, maximum=cut)
        assert not complete
        after, complete = send(receiver(tmp_path), source)
        assert complete
        assert before + after == sum_file_sizes(source)
        assert content(tmp_path / "incoming" / ONE) == content(source)
        incoming.clear()


def test_a_checkpoint_survives_the_loss_of_power_at_any_chunk(tmp_path, source):
    chunks = len(list(read_missing_chunks(source, CHUNK, ReceivedState(), skip_verification)))
    for cut in range(chunks):
        disk = PowerLossDisk()
        send(receiver(tmp_path, disk), source, maximum=cut)
        disk.lose(tmp_path / "incoming")
        complete = False
        for _ in range(2):
            # The first attempt may find a file that the power failure damaged. The second one starts it again.
            with contextlib.suppress(InvalidRequest):
                _, complete = send(receiver(tmp_path, disk), source)
        assert complete
        assert content(tmp_path / "incoming" / ONE) == content(source)
        receiver(tmp_path).clear()


def test_only_damaged_file_is_resent(tmp_path, source):
    send(receiver(tmp_path), source, maximum=7)
    part = tmp_path / "incoming" / ONE / "000009.dat.part"
    assert part.stat().st_size == 2000
    part.write_bytes(b"x" + part.read_bytes()[1:])
    with pytest.raises(InvalidRequest, match=r"000009.dat was damaged"):
        send(receiver(tmp_path), source)
    sent, complete = send(receiver(tmp_path), source)
    assert complete
    assert sent == sum_file_sizes(source) - 4500
    assert content(tmp_path / "incoming" / ONE) == content(source)


def test_files_of_another_checkpoint_are_removed(tmp_path, source):
    send(receiver(tmp_path), source, maximum=7)
    there, _ = receiver(tmp_path).prepare_for_offer(offer(source, TWO))
    assert (list(there.files), there.file_name) == ([], "")
    assert not list((tmp_path / "incoming").iterdir())


def test_table_with_a_bad_block_is_refused_although_it_matches_the_senders_checksum(tmp_path, source):
    (source / "000011.sst").write_bytes(b"this is no table")
    with pytest.raises(InvalidRequest, match=r"000011.sst was damaged"):
        send(receiver(tmp_path), source)
    assert sorted(content(tmp_path / "incoming" / ONE)) == ["000007.dat", "000009.dat"]


@pytest.mark.parametrize("name", ["", "/etc/passwd", "../1", "deep/../../x", "x.part"])
def test_file_name_cannot_escape_checkpoint(tmp_path, name):
    writer = receiver(tmp_path).open_writer(ONE, 1)
    with pytest.raises(InvalidRequest):
        writer.write(StateChunk(file_name=name, data=b"x"))


@pytest.mark.parametrize("checkpoint_id", ["", ".", "../" + "1" * 29, "g" * 32, "1" * 31])
def test_malformed_checkpoint_id_is_refused(tmp_path, source, checkpoint_id):
    with pytest.raises(InvalidRequest):
        receiver(tmp_path).prepare_for_offer(offer(source, checkpoint_id))
    with pytest.raises(InvalidRequest):
        receiver(tmp_path).open_writer(checkpoint_id, 1)


def test_out_of_order_chunks_are_refused_and_earlier_data_stays(tmp_path, source):
    send(receiver(tmp_path), source, maximum=2)
    writer = receiver(tmp_path).open_writer(ONE, sum_file_sizes(source))
    with pytest.raises(InvalidRequest, match="out of order"):
        writer.write(StateChunk(file_name="000007.dat", offset=3000, data=b"x"))
    with pytest.raises(InvalidRequest, match="the checkpoint is incomplete"):
        receiver(tmp_path).open_writer(ONE, sum_file_sizes(source)).write(StateChunk(last=True))
    assert receiver(tmp_path).prepare_for_offer(offer(source))[0].offset == 2000


def test_unsynced_file_never_gets_final_name(tmp_path, source):
    with pytest.raises(DiskFailed):
        send(receiver(tmp_path, FailingSyncDisk()), source)
    assert [name for name, _ in list_files(tmp_path / "incoming")] == [f"{ONE}/000007.dat.part"]


def test_free_space_check_covers_only_missing_bytes(tmp_path, source):
    asked: list[int] = []

    def room(size: int) -> None:
        asked.append(size)
        if size > 5000:
            raise DiskFull(node_id=1, path="p", free=1, reserve=2)

    incoming = CheckpointStagingArea(tmp_path / "incoming", Disk(), room, verify_store_file)
    with pytest.raises(DiskFull):
        incoming.prepare_for_offer(offer(source))
    assert asked == [sum_file_sizes(source)]
    send(receiver(tmp_path), source, maximum=7)
    incoming.prepare_for_offer(offer(source))
    assert asked[1] == sum_file_sizes(source) - 6500
