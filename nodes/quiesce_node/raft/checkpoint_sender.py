"""The leader's side of a state transfer: creates checkpoints of the store, and sends them to followers.

A follower needs a checkpoint if it is new, is repairing its store, or needs entries that the log no longer contains.
It first reports which parts it already has, so an interrupted transfer resumes where it stopped.

A checkpoint is "superseded" once the log has been compacted past it, because a follower could then no longer catch up
from it. `CheckpointSender` runs on the event loop, and does its file I/O on worker threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shutil
import zlib
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import structlog

from quiesce import reasons
from quiesce.errors import DamagedStore, QuiesceError, is_error
from quiesce.internal.v1.peer_pb2 import PeerHello, ReceivedState, StateChunk, StateInstalled, StateOffer
from quiesce_core.base.throttle import Throttle
from quiesce_node.raft.applier import CheckpointMetadata, StateMachine
from quiesce_node.raft.options import ConsensusOptions
from quiesce_node.raft.transfer_pacing import StateTransferPacer
from quiesce_node.raft.transport import call_peer, open_peer_call

_log = structlog.get_logger(__name__)
PAUSE_AFTER_FAILURE_S = 2.0
# Retry less often if the follower's disk is full, because each attempt creates a new checkpoint.
PAUSE_AFTER_DISK_FULL_S = 8.0
# Maximum number of earlier checkpoints that a follower may resume from.
_MAX_EARLIER_CHECKPOINTS = 8
# RocksDB writes these files once and never changes them.
_IMMUTABLE_SUFFIXES = (".sst", ".blob")
_READ_BYTES = 1 << 20


class _OutgoingTransfer(NamedTuple):
    checkpoint_index: int
    task: asyncio.Task[None]


class CheckpointSender:
    """Creates checkpoints under `directory` and sends them to followers. Used on the event loop.

    A checkpoint is deleted once it is installed, superseded, or unused for `checkpoint_keep_s`. Until then, an
    interrupted transfer can be resumed.

    Args:
        hello: identifies this node to its peers.
        get_address: returns a node's internal address. Raises ConnectionError if the node is unknown.
        get_match_index: returns the last index that a node has acknowledged, or that the leader itself has stored.
        on_removed: called with the index of a deleted checkpoint, or with None if a checkpoint could not be created.
        on_delivered: called with the id of a follower that has received all files and is installing them.
        on_sent: called at the end of a transfer, with the follower's id and whether it installed the checkpoint.
    """

    def __init__(
        self,
        *,
        hello: PeerHello,
        directory: Path,
        state: StateMachine,
        get_address: Callable[[int], str],
        get_match_index: Callable[[int], int],
        options: ConsensusOptions,
        on_created: Callable[[CheckpointMetadata], None],
        on_removed: Callable[[int | None], None],
        on_delivered: Callable[[int], None],
        on_sent: Callable[[int, bool], None],
    ) -> None:
        """Set up the leader's side of state transfers. The `on_*` callbacks report their progress to Raft."""
        self._hello = hello
        self._get_address = get_address
        self._get_match_index = get_match_index
        self._options = options
        self._on_created = on_created
        self._on_removed = on_removed
        self._on_delivered = on_delivered
        self._on_sent = on_sent
        self.pacer = StateTransferPacer(options, get_match_index)
        self._directory = directory
        self._state = state
        # Shared by all transfers.
        self._throttle = Throttle(options.checkpoint_rate, options.monotonic)
        self._slots = asyncio.Semaphore(options.max_state_transfers)
        # The checkpoints that are available for sending, by log index.
        self._checkpoints: dict[int, OutgoingCheckpoint] = {}
        # The newest superseded checkpoint. It is kept until the next one is created, to find the files they share.
        self._superseded: OutgoingCheckpoint | None = None
        # The transfer to each follower, by node id.
        self._transfers: dict[int, _OutgoingTransfer] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def start_checkpoint(self) -> None:
        """Start creating a checkpoint of the current state in the background."""
        self._spawn_task(self._create_checkpoint())

    def start_transfer(self, peer_id: int, index: int, message: bytes) -> None:
        """Start sending the checkpoint at `index`, together with its Raft snapshot message.

        A running transfer to `peer_id` is cancelled.
        """
        if (previous := self._transfers.pop(peer_id, None)) is not None:
            previous.task.cancel()
        task = self._spawn_task(self._send_and_report(peer_id, index, message))
        self._transfers[peer_id] = _OutgoingTransfer(index, task)
        # Use a callback, because a task that is cancelled before it starts never runs its `finally` clauses.
        task.add_done_callback(lambda _: self._report_result(peer_id, task, installed=False))

    def supersede_checkpoint(self, index: int) -> None:
        """Stop sending a checkpoint, because the log has been compacted past it."""
        checkpoint = self._checkpoints.pop(index, None)
        if checkpoint is None:
            return
        _log.info("checkpoint superseded", index=index, checkpoint=checkpoint.checkpoint_id)
        self._replace_superseded(checkpoint)
        for transfer in self._transfers.values():
            if transfer.checkpoint_index == index:
                transfer.task.cancel()

    async def release_checkpoint(self, checkpoint_id: str) -> bool:
        """Release a checkpoint to free the obsolete tables that it pins. Return whether the checkpoint exists.

        A checkpoint that is being sent is superseded first, so that followers can reuse the files they have received.
        """
        for checkpoint in [*self._checkpoints.values(), self._superseded]:
            if checkpoint is not None and checkpoint.checkpoint_id == checkpoint_id:
                if checkpoint.active_transfers and checkpoint is not self._superseded:
                    self._on_removed(checkpoint.index)
                    self.supersede_checkpoint(checkpoint.index)
                else:
                    await self._remove_checkpoint(checkpoint)
                return True
        return False

    async def remove_checkpoint(self, checkpoint_id: str) -> None:
        """Remove a checkpoint, if it exists, and cancel its transfers. The followers then get a newer one."""
        for checkpoint in [*self._checkpoints.values(), self._superseded]:
            if checkpoint is not None and checkpoint.checkpoint_id == checkpoint_id:
                for transfer in self._transfers.values():
                    if transfer.checkpoint_index == checkpoint.index:
                        transfer.task.cancel()
                await self._remove_checkpoint(checkpoint)

    def cancel_transfers(self) -> None:
        """Cancel all transfers, because this node is not the leader."""
        self.pacer.clear()
        for transfer in self._transfers.values():
            transfer.task.cancel()

    async def stop(self) -> None:
        """Cancel all tasks."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _spawn_task(self, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _create_checkpoint(self) -> None:
        """Create a checkpoint on a worker thread, and register it for sending.

        Success is reported through `on_created`, and failure through `on_removed(None)`.
        """
        # The newest earlier checkpoint, if any, is used to find the files that the two have in common.
        previous = max(self._checkpoints.values(), key=lambda candidate: candidate.index, default=self._superseded)
        started_at = self._options.monotonic()
        try:
            checkpoint = await asyncio.to_thread(create_outgoing_checkpoint, self._state, self._directory, previous)
        except Exception as error:  # noqa: BLE001 - on any error of the store, the follower waits
            if isinstance(error, DamagedStore):
                self._options.on_fatal(error)
            is_unexpected = not isinstance(error, QuiesceError | OSError)
            _log.error("could not create a checkpoint for a follower", error=str(error), exc_info=is_unexpected)
            # Pause before allowing a retry, because the follower asks again with every heartbeat.
            await asyncio.sleep(PAUSE_AFTER_FAILURE_S)
            self._on_removed(None)
            return

        _log.info(
            "checkpoint created",
            **checkpoint.log_fields,
            milliseconds=round((self._options.monotonic() - started_at) * 1000),
        )
        if checkpoint.index in self._checkpoints:
            # No entry was applied since the existing checkpoint was created, so discard the duplicate.
            self._spawn_task(asyncio.to_thread(checkpoint.remove))
        else:
            self._checkpoints[checkpoint.index] = checkpoint
            # A superseded checkpoint was kept only to serve as `previous`, so it can be deleted now.
            self._replace_superseded(None)
            self._spawn_task(self._remove_when_unused(checkpoint))
        self._on_created(checkpoint.metadata)

    async def _send_and_report(self, peer_id: int, index: int, message: bytes) -> None:
        checkpoint = self._checkpoints.get(index)
        if checkpoint is not None and await self._try_transfer(peer_id, checkpoint, message):
            self._report_result(peer_id, asyncio.current_task(), installed=True)
            if not checkpoint.active_transfers:
                await self._remove_checkpoint(checkpoint)

    def _report_result(self, peer_id: int, task: asyncio.Task[None] | None, *, installed: bool) -> None:
        """Report the end of a transfer, unless it was reported already, or a newer attempt has replaced it."""
        if peer_id in self._transfers and self._transfers[peer_id].task is task:
            del self._transfers[peer_id]
            self._on_sent(peer_id, installed)

    async def _try_transfer(self, peer_id: int, checkpoint: OutgoingCheckpoint, message: bytes) -> bool:
        """Send a checkpoint, and return whether the follower has installed it."""
        checkpoint.active_transfers += 1
        try:
            async with self._slots:
                installed = await self._stream_checkpoint(peer_id, checkpoint, message)
            if not installed:
                await asyncio.sleep(PAUSE_AFTER_FAILURE_S)
            return installed
        finally:
            checkpoint.active_transfers -= 1
            checkpoint.used_at = self._options.monotonic()

    async def _stream_checkpoint(self, peer_id: int, checkpoint: OutgoingCheckpoint, message: bytes) -> bool:
        """Send a checkpoint (a copy of the store) to a follower. Return whether the follower installed it.

        1. Offer the checkpoint. The follower replies with the parts that it has, so a failed transfer can resume.
        2. Send `message`, Raft's snapshot message, and then the missing parts, within the bandwidth limit.
        3. Wait for the follower to install it.

        Each step is reported to `pacer`, which throttles client writes if they outpace the transfer. Errors are logged
        instead of raised, and the checkpoint is normally kept for the next attempt.
        """
        stall_s = self._options.checkpoint_stall_s
        sent_bytes = 0
        all_chunks_sent = False
        try:
            address = self._get_address(peer_id)
            already_received = await call_peer(
                peer_id,
                address,
                PeerHello.METHOD_OFFER_STATE,
                self._hello,
                checkpoint.build_offer(),
                ReceivedState,
                timeout_s=stall_s,
            )
            missing_bytes = await asyncio.to_thread(count_missing_bytes, checkpoint.directory, already_received)
            self.pacer.begin_attempt(
                peer_id, checkpoint.checkpoint_id, store_bytes=checkpoint.total_bytes, missing_bytes=missing_bytes
            )

            async with open_peer_call(peer_id, address, PeerHello.METHOD_TRANSFER_STATE, self._hello) as call:
                header = StateChunk.Header(
                    message=message, total_bytes=checkpoint.total_bytes, checkpoint_id=checkpoint.checkpoint_id
                )
                await call.send(StateChunk(header=header), timeout_s=stall_s)
                chunks = read_missing_chunks(
                    checkpoint.directory, self._options.checkpoint_chunk_bytes, already_received
                )
                while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
                    # Wait for earlier chunks before reserving this one, so that a transfer that is cancelled while
                    # waiting uses none of the bandwidth limit.
                    earlier_chunks_delay_s = self._throttle.reserve_bytes(0)
                    await asyncio.sleep(earlier_chunks_delay_s)
                    self._throttle.reserve_bytes(len(chunk.data))
                    await call.send(chunk, timeout_s=stall_s)
                    sent_bytes += len(chunk.data)
                    self.pacer.record_sent(peer_id, len(chunk.data))

                all_chunks_sent = True
                self._on_delivered(peer_id)
                self.pacer.begin_installation(peer_id)
                try:
                    await call.receive_response(StateInstalled, timeout_s=self._options.checkpoint_install_s)
                finally:
                    self.pacer.end_installation(peer_id)
        except (QuiesceError, OSError) as error:
            _log.warning("checkpoint not sent", to=peer_id, **checkpoint.log_fields, sent=sent_bytes, error=str(error))
            self.pacer.record_failure(peer_id, error)
            if is_error(error, reasons.disk_full):
                # While the follower has no space, the checkpoint would pin obsolete tables on this node indefinitely.
                # A later checkpoint may also be small enough to fit, if data is dropped in the meantime.
                await self._remove_checkpoint(checkpoint)
                await asyncio.sleep(PAUSE_AFTER_DISK_FULL_S)
            elif all_chunks_sent and is_error(error, reasons.node_overloaded) and checkpoint.active_transfers == 1:
                # At this stage, the error means that the follower did not install the complete checkpoint. It may be
                # damaged, and no other transfer is using it, so make the next attempt create a new one.
                await self._remove_checkpoint(checkpoint)
            return False

        leader_last_index = self._get_match_index(self._hello.from_node_id)
        self.pacer.record_installed(peer_id, leader_last_index)
        _log.info("checkpoint sent", to=peer_id, **checkpoint.log_fields, sent=sent_bytes)
        return True

    async def _remove_when_unused(self, checkpoint: OutgoingCheckpoint) -> None:
        """Remove a checkpoint after no follower has used it for `checkpoint_keep_s`."""
        checkpoint.used_at = self._options.monotonic()
        keep_s = self._options.checkpoint_keep_s
        remaining_s = keep_s
        while remaining_s > 0 or checkpoint.active_transfers:
            await asyncio.sleep(max(remaining_s, 1.0))
            remaining_s = checkpoint.used_at + keep_s - self._options.monotonic()
        await self._remove_checkpoint(checkpoint)

    async def _remove_checkpoint(self, checkpoint: OutgoingCheckpoint) -> None:
        if self._checkpoints.get(checkpoint.index) is checkpoint:
            del self._checkpoints[checkpoint.index]
            self._on_removed(checkpoint.index)
        if self._superseded is checkpoint:
            self._superseded = None
        await asyncio.to_thread(checkpoint.remove)

    def _replace_superseded(self, replacement: OutgoingCheckpoint | None) -> None:
        previous = self._superseded
        self._superseded = replacement
        if previous is not None:
            self._spawn_task(asyncio.to_thread(previous.remove))


@dataclass(slots=True, eq=False)
class OutgoingCheckpoint:
    """A checkpoint that can be sent. `checkpoint_id` is unique, even among checkpoints of the same index."""

    checkpoint_id: str
    directory: Path
    metadata: CheckpointMetadata
    total_bytes: int
    # The files that it shares with earlier checkpoints, by checkpoint id, the newest first.
    shared_files: dict[str, frozenset[str]] = field(default_factory=dict)
    active_transfers: int = 0
    # The monotonic time at which the last transfer ended.
    used_at: float = 0.0

    @property
    def index(self) -> int:
        """The index of the last entry that the checkpoint contains."""
        return self.metadata.index

    @property
    def log_fields(self) -> dict[str, object]:
        """The fields that describe this checkpoint in log messages."""
        return {"index": self.index, "checkpoint": self.checkpoint_id, "bytes": self.total_bytes}

    def build_offer(self) -> StateOffer:
        """Return the offer that is sent to a follower before any data."""
        return StateOffer(
            checkpoint_id=self.checkpoint_id,
            total_bytes=self.total_bytes,
            earlier=[
                StateOffer.Earlier(checkpoint_id=earlier_id, same_files=sorted(names))
                for earlier_id, names in self.shared_files.items()
            ],
        )

    def remove(self) -> None:
        """Remove its files. Blocking."""
        shutil.rmtree(self.directory, ignore_errors=True)


def create_outgoing_checkpoint(
    state: StateMachine, directory: Path, previous: OutgoingCheckpoint | None
) -> OutgoingCheckpoint:
    """Create a checkpoint under `directory`, and find the files that it shares with `previous`. Blocking.

    Raises:
        Exception: any error from the state machine. No files are left behind.
    """
    checkpoint_id = secrets.token_hex(16)
    path = directory / checkpoint_id
    directory.mkdir(parents=True, exist_ok=True)
    try:
        checkpoint = OutgoingCheckpoint(checkpoint_id, path, state.create_checkpoint(path), sum_file_sizes(path))
        if previous is not None:
            checkpoint.shared_files = _collect_shared_files(find_shared_files(path, previous.directory), previous)
    except BaseException:
        shutil.rmtree(path, ignore_errors=True)
        raise
    return checkpoint


def _collect_shared_files(shared_names: frozenset[str], previous: OutgoingCheckpoint) -> dict[str, frozenset[str]]:
    """Map each earlier checkpoint to the files that it shares with the new one.

    Sharing is transitive, so the result follows from `shared_names`, the files shared with `previous`.
    """
    shared_by_id = {previous.checkpoint_id: shared_names}
    for checkpoint_id, names in previous.shared_files.items():
        if len(shared_by_id) < _MAX_EARLIER_CHECKPOINTS:
            shared_by_id[checkpoint_id] = names & shared_names
    return shared_by_id


def list_files(directory: Path) -> list[tuple[str, Path]]:
    """Return (name relative to `directory`, path) of every file in the tree, sorted by name."""
    paths = [path for path in directory.rglob("*") if path.is_file()]
    return sorted((path.relative_to(directory).as_posix(), path) for path in paths)


def sum_file_sizes(directory: Path) -> int:
    """Return the total size of all files in the tree, in bytes."""
    return sum(path.stat().st_size for _, path in list_files(directory))


def find_shared_files(directory: Path, other_directory: Path) -> frozenset[str]:
    """Return the names of the tables that two checkpoints of one store share as hard links."""
    shared_names = set()
    for name, path in list_files(directory):
        # The other checkpoint may be deleted concurrently.
        with contextlib.suppress(FileNotFoundError):
            if path.suffix in _IMMUTABLE_SUFFIXES and path.samefile(other_directory / name):
                shared_names.add(name)
    return frozenset(shared_names)


def compute_file_crc(path: Path, size_bytes: int) -> int:
    """Return the CRC-32 of the first `size_bytes` bytes of a file, or of the whole file if it is shorter."""
    crc = 0
    with path.open("rb") as file:
        while size_bytes > 0 and (data := file.read(min(size_bytes, _READ_BYTES))):
            crc = zlib.crc32(data, crc)
            size_bytes -= len(data)
    return crc


def count_missing_bytes(directory: Path, received: ReceivedState) -> int:
    """Return how many bytes `read_missing_chunks` yields."""
    complete_files = frozenset(received.files)
    size_bytes = sum(path.stat().st_size for name, path in list_files(directory) if name not in complete_files)
    return max(0, size_bytes - received.offset)


def read_missing_chunks(directory: Path, chunk_bytes: int, received: ReceivedState) -> Iterator[StateChunk]:
    """Read the checkpoint in `directory` in chunks, skipping the data that the follower has already `received`.

    The last chunk of each file carries the file's checksum. A final chunk marks the end of the checkpoint.
    """
    complete_files = frozenset(received.files)
    for name, path in list_files(directory):
        if name in complete_files:
            continue
        size = path.stat().st_size
        offset = min(received.offset, size) if name == received.file_name else 0
        # The checksum covers the whole file, including the part that the receiver has already.
        crc = compute_file_crc(path, offset)
        with path.open("rb") as file:
            file.seek(offset)
            while True:
                data = file.read(chunk_bytes)
                crc = zlib.crc32(data, crc)
                chunk = StateChunk(file_name=name, offset=offset, data=data)
                offset += len(data)
                if offset >= size or not data:
                    chunk.file_crc32 = crc
                    yield chunk
                    break
                yield chunk
    yield StateChunk(last=True)
