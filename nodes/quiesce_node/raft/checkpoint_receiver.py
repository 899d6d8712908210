"""The follower's side of a state transfer: receives a checkpoint of the leader's store, and has it installed.

The leader first offers a checkpoint, and the follower reports the files that it already has, so that an interrupted
transfer can resume. `CheckpointReceiver` runs on the event loop. `CheckpointStagingArea` and `CheckpointWriter` do the
file I/O on a dedicated checkpoint thread.

Each file is written as `<directory>/<checkpoint id>/NAME.part`, and renamed to NAME once it is complete, verified and
synced. So a file called NAME is always complete. A crash may tear a `.part` file, but the file's checksum detects
that, and only that file is transferred again.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath
from typing import TypeVar

import structlog

from quiesce import reasons
from quiesce.errors import DiskFailed, InvalidRequest, NotLeader, is_error
from quiesce.internal.v1.peer_pb2 import ReceivedState, StateChunk, StateOffer
from quiesce.text import format_size
from quiesce_core._native import describe_snapshot
from quiesce_node.raft.checkpoint_sender import compute_file_crc, list_files, sum_file_sizes
from quiesce_node.raft.disk import Disk, call_with_disk_errors
from quiesce_node.raft.options import ConsensusOptions

_log = structlog.get_logger(__name__)
_BUSY = "it is busy with another state transfer"
_SPACE_CHECK_TTL_S = 300.0
_RETRY_MS = 1000
_PART_SUFFIX = ".part"
_CHECKPOINT_ID = re.compile(r"[0-9a-f]{32}")
# Sync after this many bytes. A larger sync would delay the log, which is on the same disk.
_SYNC_BYTES = 8 << 20
T = TypeVar("T")
# Called with (directory, message, index) of a complete checkpoint. Returns whether it was installed.
InstallCheckpoint = Callable[[Path, bytes, int], Awaitable[bool]]
# Raises DiskFull unless the given number of additional bytes fits on the disk.
CheckFreeSpace = Callable[[int], None]


class CheckpointReceiver:
    """Receives checkpoints from the leader and passes them to the Raft node.

    `leader` returns the id of the current leader, or 0 if it is unknown.
    """

    def __init__(
        self,
        *,
        node_id: int,
        directory: Path,
        leader: Callable[[], int],
        install: InstallCheckpoint,
        options: ConsensusOptions,
    ) -> None:
        """Set up the follower's side of state transfers, staging files in `directory`. `leader` returns a node id."""
        self._node_id = node_id
        self._directory = directory
        self._leader = leader
        self._install = install
        self._options = options
        self._staging = CheckpointStagingArea(directory, options.disk, self._check_free_space)
        # A single thread ensures that the last writes of a cancelled transfer finish before the next one starts.
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="quiesce-checkpoint")
        self._receiving: asyncio.Task[None] | None = None
        self._installing: asyncio.Task[bool] | None = None
        # The timer that deletes the files of an abandoned transfer.
        self._expiry: asyncio.TimerHandle | None = None
        self._running = False
        # The free space that a transfer requires, if the last check found too little. Otherwise 0.
        self._needed_free_bytes = 0
        self._space_checked_at_s = 0.0

    @property
    def needed_free_bytes(self) -> int:
        """The free space, including the reserve, needed for a checkpoint that recently did not fit. Otherwise 0.

        The value expires, because the next checkpoint will be smaller if an operator has dropped a database.
        """
        is_recent = self._options.monotonic() - self._space_checked_at_s < _SPACE_CHECK_TTL_S
        return self._needed_free_bytes if is_recent else 0

    def start(self) -> None:
        """Accept checkpoints. Files from before a restart are kept as long as the sender may resume."""
        self._running = True
        self._schedule_staging_cleanup()

    async def stop(self) -> None:
        """Cancel the running transfer, but keep the files received so far."""
        self._running = False
        if self._expiry is not None:
            self._expiry.cancel()
        if tasks := [task for task in (self._receiving, self._installing) if task is not None]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        self._executor.shutdown(wait=False)

    async def wait_for_installation(self) -> None:
        """Wait until a running installation finishes, for at most `checkpoint_stall_s`."""
        if self._installing is not None:
            await asyncio.wait([self._installing], timeout=self._options.checkpoint_stall_s)

    async def accept_offer(self, sender: int, offer: StateOffer) -> ReceivedState:
        """Prepare to receive a checkpoint from node `sender`, and return the parts that this node already has.

        Any running transfer is cancelled.

        Raises:
            NotLeader: another node is the leader.
            NodeOverloaded: another checkpoint is being installed.
            DiskFull: the checkpoint does not fit on the disk.
            InvalidRequest, DiskFailed: the offer is malformed, or a disk operation failed.
        """
        await self._check_sender_and_preempt(sender)
        received = await self._run_in_disk_thread(self._staging.prepare_for_offer, offer)
        self._schedule_staging_cleanup()
        _log.info(
            "checkpoint offered",
            sender=sender,
            checkpoint=offer.checkpoint_id,
            bytes=offer.total_bytes,
            received_bytes=await self._run_in_disk_thread(sum_file_sizes, self._directory / offer.checkpoint_id),
            files=len(received.files),
        )
        return received

    async def receive(self, sender: int, chunks: AsyncIterator[StateChunk]) -> None:
        """Receive the missing parts of a checkpoint from node `sender`, and return once it is installed.

        This is how a follower catches up when the leader's log no longer has the entries it needs. The first chunk is
        a header with Raft's snapshot message. The rest are staged on disk, where they stay for a while after a failure,
        so that the sender can resume. A new transfer cancels one that is still receiving, but not an installation.

        Raises:
            NotLeader: another node is the leader.
            NodeOverloaded: another checkpoint is being installed, or the sender has started a new attempt.
            DiskFull: the checkpoint does not fit on the disk.
            InvalidRequest, DiskFailed: the chunks are invalid or incomplete, or a disk operation failed.
        """
        header = (await self._read_next_chunk(chunks)).header
        try:
            author, index, _ = describe_snapshot(header.message)
        except ValueError as error:
            raise InvalidRequest(detail=str(error)) from error
        if author != sender:
            raise InvalidRequest(detail=f"node {sender} sent a checkpoint that was created by node {author}")

        await self._check_sender_and_preempt(sender)
        # Use a separate task, so that a newer transfer can cancel this one.
        receiving = asyncio.create_task(self._receive_chunks(header, chunks))
        self._receiving = receiving
        try:
            await asyncio.wait([receiving])
        finally:
            receiving.cancel()
            is_latest_transfer = self._receiving is receiving
            if is_latest_transfer:
                self._receiving = None
            self._schedule_staging_cleanup()
        if receiving.cancelled():
            raise reasons.node_overloaded(node_id=self._node_id, detail=_BUSY, retry_ms=_RETRY_MS)
        receiving.result()  # raises if the transfer failed
        _log.info("checkpoint received", sender=sender, index=index, bytes=header.total_bytes)

        # Refuse the checkpoint if its sender is no longer trusted: it may have found damage during the transfer.
        self._options.check_store_sender(sender)
        # The installation continues even if this call is cancelled.
        self._installing = asyncio.create_task(self._install_and_clean_up(header, index))
        is_installed = await asyncio.shield(self._installing)
        if not is_installed:
            raise reasons.node_overloaded(node_id=self._node_id, detail=_BUSY, retry_ms=_RETRY_MS)

    async def _receive_chunks(self, header: StateChunk.Header, chunks: AsyncIterator[StateChunk]) -> None:
        writer: CheckpointWriter | None = None
        try:
            writer = await self._run_in_disk_thread(self._staging.open_writer, header.checkpoint_id, header.total_bytes)
            while not writer.complete:
                await self._run_in_disk_thread(writer.write, await self._read_next_chunk(chunks))
        finally:
            if writer is not None:
                self._executor.submit(writer.abort)

    async def _install_and_clean_up(self, header: StateChunk.Header, index: int) -> bool:
        try:
            installed = await self._install(self._directory / header.checkpoint_id, header.message, index)
            await self._run_in_disk_thread(self._staging.clear)
            return installed
        finally:
            self._installing = None

    async def _check_sender_and_preempt(self, sender: int) -> None:
        """Check that `sender` may start a transfer, and cancel any earlier one from it or from a former leader.

        The cancelled transfer may still have work queued on the checkpoint thread, which runs before any new work.
        """
        leader = self._leader()
        if leader not in (0, sender):
            raise NotLeader(node_id=sender, leader_address=f"node {leader}")
        self._options.check_store_sender(sender)
        if self._installing is not None:
            raise reasons.node_overloaded(node_id=self._node_id, detail=_BUSY, retry_ms=_RETRY_MS)
        if self._receiving is not None:
            self._receiving.cancel()
            self._receiving = None

    async def _read_next_chunk(self, chunks: AsyncIterator[StateChunk]) -> StateChunk:
        try:
            async with asyncio.timeout(self._options.checkpoint_stall_s):
                return await anext(chunks)
        except (StopAsyncIteration, TimeoutError) as error:
            raise InvalidRequest(detail="the checkpoint is incomplete: the transfer ended too early") from error

    async def _run_in_disk_thread(self, function: Callable[..., T], *args: object) -> T:
        """Run `function` on the checkpoint thread. After a disk error, discard all received files."""

        def call_with_cleanup() -> T:
            try:
                return function(*args)
            except DiskFailed as error:
                # Files that the disk failed to write cannot be trusted, and the log needs the free space.
                self._staging.clear()
                if not is_error(error, reasons.no_space_on_device):
                    # Any other disk error is fatal, because the Raft log is on the same disk.
                    self._options.on_fatal(error)
                raise

        return await asyncio.get_running_loop().run_in_executor(self._executor, call_with_cleanup)

    def _check_free_space(self, needed_bytes: int) -> None:
        """Raise DiskFull if `needed_bytes` more bytes would use the disk's reserve. Runs on the checkpoint thread."""
        stat = os.statvfs(self._directory.parent)
        free = stat.f_bavail * stat.f_frsize
        reserve = self._options.get_reserve_bytes()
        self._needed_free_bytes = 0
        self._space_checked_at_s = self._options.monotonic()
        if free - needed_bytes < reserve:
            self._needed_free_bytes = reserve + needed_bytes
            _log.warning("not enough free space for a checkpoint", free=free, needed=reserve + needed_bytes)
            raise reasons.disk_full(
                node_id=self._node_id,
                path=self._directory,
                free=format_size(free),
                reserve=format_size(reserve + needed_bytes),
            )

    def _schedule_staging_cleanup(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        if not self._running:
            return
        # The sender deletes its checkpoint earlier than this, so the transfer cannot be resumed afterwards.
        delay_s = 2 * self._options.checkpoint_keep_s
        self._expiry = asyncio.get_running_loop().call_later(delay_s, self._remove_expired_files)

    def _remove_expired_files(self) -> None:
        if self._receiving is None and self._installing is None:
            self._executor.submit(self._staging.clear)


class CheckpointStagingArea:
    """The directory in which incoming checkpoints are assembled, one at a time. Used on the checkpoint thread.

    Every method may raise DiskFailed. Then the received files cannot be trusted, and the caller must remove them
    (`clear`).
    """

    def __init__(self, directory: Path, disk: Disk, check_free_space: CheckFreeSpace) -> None:
        self._directory = directory
        self._disk = disk
        self._check_free_space = check_free_space

    def prepare_for_offer(self, offer: StateOffer) -> ReceivedState:
        """Return the parts of the offered checkpoint that were already received, and delete all other files.

        Raises:
            InvalidRequest: the checkpoint id is malformed.
            DiskFull: there is not enough free space for the rest.
        """
        directory = self._get_checkpoint_path(offer.checkpoint_id)
        if not directory.exists():
            self._reuse_earlier_files(offer, directory)
        self._remove_other_checkpoints(directory)
        received = self._scan_received_files(directory)
        received_bytes = sum_file_sizes(directory) if directory.exists() else 0
        self._check_free_space(offer.total_bytes - received_bytes)
        return received

    def open_writer(self, checkpoint_id: str, size_bytes: int) -> CheckpointWriter:
        """Return a writer for the missing parts of a checkpoint that was offered.

        Raises:
            InvalidRequest: the checkpoint id is malformed.
        """
        return CheckpointWriter(
            self._get_checkpoint_path(checkpoint_id), size_bytes, self._disk, self._check_free_space
        )

    def clear(self) -> None:
        """Delete all received files."""
        shutil.rmtree(self._directory, ignore_errors=True)

    def _get_checkpoint_path(self, checkpoint_id: str) -> Path:
        if not _CHECKPOINT_ID.fullmatch(checkpoint_id):
            raise InvalidRequest(detail=f"`{checkpoint_id}` is not a valid checkpoint id")
        return self._directory / checkpoint_id

    def _reuse_earlier_files(self, offer: StateOffer, directory: Path) -> None:
        """Reuse the received files of an earlier checkpoint, if the new checkpoint contains the same files."""
        for earlier in offer.earlier:
            earlier_directory = self._get_checkpoint_path(earlier.checkpoint_id)
            if not earlier_directory.is_dir():
                continue
            shared_names = frozenset(earlier.same_files)
            for name, path in list_files(earlier_directory):
                if name.removesuffix(_PART_SUFFIX) not in shared_names:
                    self._disk.remove(path)
            # Sync the removals first: after a crash, a removed file must not reappear under a name that marks it
            # complete.
            _sync_tree(earlier_directory, self._disk)
            self._disk.rename(earlier_directory, directory)
            return

    def _remove_other_checkpoints(self, directory: Path) -> None:
        if self._directory.exists():
            for entry in self._directory.iterdir():
                if entry != directory:
                    shutil.rmtree(entry, ignore_errors=True)

    def _scan_received_files(self, directory: Path) -> ReceivedState:
        """List the complete files, and one partial file to resume. Any other partial files are deleted."""
        received = ReceivedState()
        for name, path in list_files(directory):
            if not name.endswith(_PART_SUFFIX):
                received.files.append(name)
            elif not received.file_name:
                received.file_name = name.removesuffix(_PART_SUFFIX)
                received.offset = path.stat().st_size
            else:
                self._disk.remove(path)
        return received


class CheckpointWriter:
    """Writes the files of a checkpoint as their chunks arrive.

    Raises:
        InvalidRequest: the chunks are damaged, out of order, or have the wrong total size. Complete files are kept.
        DiskFull: there is not enough free space.
        DiskFailed: a disk operation failed.
    """

    def __init__(self, directory: Path, size_bytes: int, disk: Disk, check_free_space: CheckFreeSpace) -> None:
        self.directory = directory
        self.complete = False
        self._total_bytes = size_bytes
        self._disk = disk
        self._check_free_space = check_free_space
        self._descriptor: int | None = None
        self._name = ""
        self._offset = 0
        self._unsynced_bytes = 0
        self._crc = 0
        disk.make_directory(directory)

    def write(self, chunk: StateChunk) -> None:
        """Write the next chunk. After the last chunk the whole checkpoint is durable."""
        if chunk.last:
            self._finish_checkpoint()
            return
        if self._descriptor is None:
            self._open_file(chunk.file_name)
        if chunk.file_name != self._name or chunk.offset != self._offset:
            raise InvalidRequest(detail=f"the chunk of {chunk.file_name} at offset {chunk.offset} is out of order")
        assert self._descriptor is not None  # noqa: S101 - opened above
        self._disk.write(self._descriptor, chunk.data, self._part_path)
        self._crc = zlib.crc32(chunk.data, self._crc)
        self._offset += len(chunk.data)
        self._unsynced_bytes += len(chunk.data)
        if chunk.HasField("file_crc32"):
            self._verify_and_close_file(chunk.file_crc32)
        elif self._unsynced_bytes >= _SYNC_BYTES:
            self._sync_file()
            self._check_free_space(0)

    def abort(self) -> None:
        """Close the open file, if any, without deleting it."""
        if self._descriptor is not None:
            self._disk.close(self._descriptor)
            self._descriptor = None

    @property
    def _part_path(self) -> Path:
        return self.directory / (self._name + _PART_SUFFIX)

    def _open_file(self, name: str) -> None:
        """Open the `.part` file for `name`. If an earlier attempt left one, continue at its end."""
        parts = PurePosixPath(name).parts
        if not parts or name.startswith("/") or ".." in parts or name.endswith(_PART_SUFFIX):
            raise InvalidRequest(detail=f"`{name}` is not a valid checkpoint file name")
        if (self.directory / name).exists():
            raise InvalidRequest(detail=f"{name} was already received")

        self._name = name
        self._offset = 0
        self._crc = 0
        self._unsynced_bytes = 0
        part = self._part_path
        self._disk.make_directory(part.parent)
        if part.exists():
            self._offset = call_with_disk_errors("read", part, part.stat).st_size
            self._crc = call_with_disk_errors("read", part, compute_file_crc, part, self._offset)
            self._descriptor = self._disk.open(part)
        else:
            self._descriptor = self._disk.create(part)

    def _sync_file(self) -> None:
        assert self._descriptor is not None  # noqa: S101 - a file is open while its chunks arrive
        self._disk.sync(self._descriptor, self._part_path)
        self._unsynced_bytes = 0

    def _verify_and_close_file(self, crc: int) -> None:
        if crc != self._crc:
            self.abort()
            self._disk.remove(self._part_path)
            raise InvalidRequest(detail=f"{self._name} was damaged and will be transferred again")
        # This also syncs data that an earlier process wrote to the file.
        self._sync_file()
        self.abort()
        self._disk.rename(self._part_path, self.directory / self._name)

    def _finish_checkpoint(self) -> None:
        files = list_files(self.directory)
        size = sum(path.stat().st_size for _, path in files)
        has_partial_file = self._descriptor is not None or any(name.endswith(_PART_SUFFIX) for name, _ in files)
        if has_partial_file or size != self._total_bytes:
            raise InvalidRequest(detail=f"the checkpoint is incomplete: received {size} of {self._total_bytes} bytes")
        _sync_tree(self.directory, self._disk)
        self._disk.sync_directory(self.directory.parent)
        self.complete = True


def _sync_tree(directory: Path, disk: Disk) -> None:
    for path in directory.rglob("*"):
        if path.is_dir():
            disk.sync_directory(path)
    disk.sync_directory(directory)
