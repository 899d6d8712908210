"""The receiving side of a state transfer: chooses a sender, receives its checkpoint, and has it installed.

The receiver is the authority on its transfer. It reports the transfer to all its peers, which keep the log after the
checkpoint, and start no second transfer (transfer_planner.py). It stays with its sender across elections and across
its own restarts. `CheckpointReceiver` runs on the event loop, and does its file I/O (checkpoint_staging.py) on a
dedicated checkpoint thread.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import structlog

from quiesce.durations import RETRY_LATER_MS
from quiesce.errors import (
    DamagedStore,
    DiskFailed,
    DiskFull,
    InvalidRequest,
    NodeOverloaded,
    NoSpaceOnDevice,
    QuiesceError,
)
from quiesce.internal.v1.peer_pb2 import ReceivedState, StateChunk, StateInstalled, StateOffer, TermHistory
from quiesce.text import format_duration, format_size
from quiesce.v1.node_pb2 import StateTransferStatus
from quiesce_core._native import describe_snapshot
from quiesce_core.base.waiting import Notifier, subscribe
from quiesce_node.raft.checkpoint_staging import CheckpointStagingArea, CheckpointWriter
from quiesce_node.raft.options import DEFAULT_CHECKPOINT_RATE, ConsensusOptions, StateTransferChecks

_log = structlog.get_logger(__name__)
_BUSY = "it is busy with another state transfer"
_SPACE_CHECK_TTL_S = 300.0
WATCH_INTERVAL_S = 1.0
# The weight of the last interval in the average rate, which therefore covers about ten intervals.
_RATE_WEIGHT = 0.1
# One restart is normal after the loss of a sender. From this number on, the transfer may never finish.
_MAX_RESTARTS = 2
# Called with (directory, message, index) of a complete checkpoint. Returns whether it was installed.
InstallCheckpoint = Callable[[Path, bytes, int], Awaitable[bool]]


class ReceiverPosition(NamedTuple):
    """What the receiver needs to know about its own node."""

    # 0 if there is no leader, or if this node has not heard from it for an election timeout.
    leader_id: int
    # The last index that the log no longer contains.
    base_index: int
    commit_index: int
    # The leader reports that it is not ready, as it does while it waits for this node to complete its quorum.
    is_leader_waiting: bool


class _SpaceShortage(NamedTuple):
    """A checkpoint did not fit on the disk. `needed_bytes` includes the reserve."""

    needed_bytes: int
    free_bytes: int
    found_at_s: float
    commit_index: int


@dataclass(slots=True)
class _IncomingTransfer:
    """The checkpoint that this node has accepted."""

    offer: StateOffer
    received_bytes: int = 0
    # The bytes that have arrived since the last watch interval.
    new_bytes: int = 0
    bytes_per_s: float = 0.0
    # For how long no data has arrived, although this node was in contact with a leader.
    silence_s: float = 0.0
    is_installed: bool = False


class CheckpointReceiver:
    """Receives checkpoints, and passes them to the Raft node.

    Args:
        directory: where the files are staged.
        check_history: see `LostEntryGuard.check_history`.
        send_report: sends `report` to all peers.
        is_peer_down: returns whether a node is known to have stopped.
    """

    def __init__(
        self,
        *,
        node_id: int,
        directory: Path,
        get_position: Callable[[], ReceiverPosition],
        check_history: Callable[[TermHistory], Awaitable[bool]],
        install: InstallCheckpoint,
        send_report: Callable[[], None],
        is_peer_down: Callable[[int], bool],
        checks: StateTransferChecks,
        options: ConsensusOptions,
    ) -> None:
        """Set up the receiving side of state transfers. Nothing runs until `start`."""
        self._node_id = node_id
        self._directory = directory
        self._get_position = get_position
        self._check_history = check_history
        self._install = install
        self._send_report = send_report
        self._is_peer_down = is_peer_down
        self._checks = checks
        self._options = options
        self._staging = CheckpointStagingArea(directory, options.disk, self._check_free_space, checks.verify_file)
        # A single thread ensures that the last writes of a cancelled attempt finish before the next one starts.
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="quiesce-checkpoint")
        self._transfer: _IncomingTransfer | None = None
        self._watching: asyncio.Task[None] | None = None
        self._offer_accepted = Notifier()
        self._receiving: asyncio.Task[None] | None = None
        self._installing: asyncio.Task[bool] | None = None
        self._shortage: _SpaceShortage | None = None
        # How many checkpoints were given up since this node last caught up, and why the last one was.
        self._restarts = 0
        self._restart_cause = ""
        # What this node tells its peers about its transfer, or None. It is replaced, never modified.
        self.report: StateTransferStatus | None = None

    async def start(self) -> None:
        """Accept checkpoints, and continue a transfer from before a restart. Call this before any message is sent."""
        if (saved := await self._run_in_disk_thread(self._staging.load_offer)) is not None:
            offer, received_bytes = saved
            self._transfer = _IncomingTransfer(offer, received_bytes, is_installed=self._has_state_of(offer))
        self._update_report()
        self._watching = asyncio.create_task(self._watch_transfer())

    async def stop(self) -> None:
        """Cancel the running transfer, but keep the files received so far."""
        if tasks := [task for task in (self._watching, self._receiving, self._installing) if task is not None]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        self._executor.shutdown(wait=False)

    async def wait_for_installation(self) -> None:
        """Wait until a running installation finishes, for at most `checkpoint_stall_s`."""
        if self._installing is not None:
            await asyncio.wait([self._installing], timeout=self._options.checkpoint_stall_s)

    # --- calls from senders

    async def accept_offer(self, sender: int, offer: StateOffer) -> ReceivedState:
        """Answer an offer from node `sender`: decline it, or return the parts that this node already has.

        Raises:
            NodeOverloaded: a checkpoint is being installed.
            NodeRepairing: this node does not trust the sender's store, or not yet.
            DiskFull: the checkpoint does not fit on the disk.
            InvalidRequest, DiskFailed: the offer is malformed, or a disk operation failed.
        """
        if offer.sender_id != sender:
            raise InvalidRequest(detail=f"node {sender} offered a checkpoint of node {offer.sender_id}")
        # If this node has writes that the cluster has lost, it stops here, before the checkpoint can overwrite them.
        if not await self._check_history(offer.history):
            return ReceivedState(is_declined=True)
        self._check_not_installing()
        transfer = self._find_transfer(sender, offer.checkpoint_id)
        if offer.is_withdrawn and transfer is not None:
            self._restart_transfer(f"node {sender} restarted, ran out of disk space, or found damage in its store")
        if offer.is_withdrawn or not self._is_useful(offer) or not (transfer or self._may_begin(offer)):
            return ReceivedState(is_declined=True)

        self._checks.check_store_sender(sender)
        self._cancel_receiving()
        if transfer is None:
            if self._transfer is not None:
                self._restart_transfer("the leader's log no longer reached the checkpoint, or its sender was removed")
            transfer = _IncomingTransfer(offer)
            self._transfer = transfer
            self._offer_accepted.notify()
        # The saved copy of the offer has no checksum, so prefer the sender's.
        transfer.offer = offer
        try:
            received, transfer.received_bytes = await self._run_in_disk_thread(self._staging.prepare_for_offer, offer)
        except QuiesceError:
            if self._transfer is transfer:
                self._forget_transfer()
            raise
        self._update_report()
        _log.info(
            "checkpoint offered",
            sender=sender,
            checkpoint=offer.checkpoint_id,
            bytes=offer.total_bytes,
            received_bytes=transfer.received_bytes,
            files=len(received.files),
        )
        return received

    async def receive(self, sender: int, chunks: AsyncIterator[StateChunk]) -> StateInstalled:
        """Receive the missing parts of the accepted checkpoint from node `sender`, and return once it is installed.

        The first chunk is a header with Raft's snapshot message. The rest are staged on disk, where they stay after a
        failure, so that the sender can resume. A new attempt cancels one that is still receiving.

        Raises:
            NodeOverloaded: a checkpoint is being installed, or the attempt was cancelled.
            NodeRepairing: this node does not trust the sender's store.
            DiskFull: the checkpoint does not fit on the disk.
            InvalidRequest, DiskFailed: the chunks are invalid or incomplete, or a disk operation failed.
        """
        header = (await self._read_next_chunk(chunks)).header
        try:
            author, index, _ = describe_snapshot(header.message)
        except ValueError as error:
            raise InvalidRequest(detail=str(error)) from error
        self._check_not_installing()
        transfer = self._find_transfer(sender, header.checkpoint_id)
        if transfer is None or (author, index) != (sender, transfer.offer.index):
            raise InvalidRequest(detail=f"node {self._node_id} has not accepted this checkpoint from node {sender}")

        self._cancel_receiving()
        # Use a separate task, so that a newer attempt can cancel this one.
        receiving = asyncio.create_task(self._receive_chunks(transfer, header, chunks))
        self._receiving = receiving
        try:
            await asyncio.wait([receiving])
        finally:
            receiving.cancel()
        if self._receiving is not receiving or receiving.cancelled():
            raise NodeOverloaded(node_id=self._node_id, detail=_BUSY, retry_ms=RETRY_LATER_MS)
        self._receiving = None
        try:
            receiving.result()
        except QuiesceError as error:
            if isinstance(error, (DiskFailed, DiskFull)):
                self._restart_transfer(f"node {self._node_id} could not store the checkpoint")
            raise
        _log.info("checkpoint received", sender=sender, index=index, bytes=header.total_bytes)

        # The installation continues even if this call is cancelled.
        self._installing = asyncio.create_task(self._install_and_clean_up(transfer, header))
        return StateInstalled(is_rejected=not await asyncio.shield(self._installing))

    def _find_transfer(self, sender: int, checkpoint_id: str) -> _IncomingTransfer | None:
        """Return the accepted transfer, if it is this one and still needs data."""
        transfer = self._transfer
        if transfer is None or transfer.is_installed:
            return None
        return transfer if (transfer.offer.sender_id, transfer.offer.checkpoint_id) == (sender, checkpoint_id) else None

    def _may_begin(self, offer: StateOffer) -> bool:
        """Return whether a new checkpoint comes from the leader, which knows of any checkpoint that it replaces."""
        if self._get_position().leader_id not in (0, offer.sender_id):
            return False
        return self._transfer is None or self._transfer.offer.checkpoint_id == offer.replaced_checkpoint_id

    def _has_state_of(self, offer: StateOffer) -> bool:
        """Return whether this node has a store, and has no need for the offered checkpoint."""
        return self._options.has_store and (offer.is_repair or offer.index <= self._get_position().commit_index)

    def _is_useful(self, offer: StateOffer) -> bool:
        # A node under repair keeps acknowledging entries, so its commit index says nothing about its store.
        return offer.index >= self._get_position().base_index and not self._has_state_of(offer)

    def _check_not_installing(self) -> None:
        if self._installing is not None:
            raise NodeOverloaded(node_id=self._node_id, detail=_BUSY, retry_ms=RETRY_LATER_MS)

    def _cancel_receiving(self) -> None:
        """Cancel the running attempt. Its work on the checkpoint thread still runs before any new work."""
        if self._receiving is not None:
            self._receiving.cancel()
            self._receiving = None

    async def _receive_chunks(
        self, transfer: _IncomingTransfer, header: StateChunk.Header, chunks: AsyncIterator[StateChunk]
    ) -> None:
        writer: CheckpointWriter | None = None
        try:
            writer = await self._run_in_disk_thread(self._staging.open_writer, header.checkpoint_id, header.total_bytes)
            while not writer.complete:
                chunk = await self._read_next_chunk(chunks)
                await self._run_in_disk_thread(writer.write, chunk)
                transfer.received_bytes += len(chunk.data)
                transfer.new_bytes += len(chunk.data)
        finally:
            if writer is not None:
                self._executor.submit(writer.abort)

    async def _read_next_chunk(self, chunks: AsyncIterator[StateChunk]) -> StateChunk:
        try:
            async with asyncio.timeout(self._options.checkpoint_stall_s):
                return await anext(chunks)
        except (StopAsyncIteration, TimeoutError) as error:
            raise InvalidRequest(detail="the checkpoint is incomplete: the transfer ended too early") from error

    async def _install_and_clean_up(self, transfer: _IncomingTransfer, header: StateChunk.Header) -> bool:
        transfer.silence_s = 0.0
        try:
            directory = self._directory / header.checkpoint_id
            await self._run_in_disk_thread(self._staging.verify_earlier_files)
            if await self._has_intact_records(directory):
                # Refuse the checkpoint if its sender is no longer trusted: it may have found damage in the meantime.
                self._checks.check_store_sender(transfer.offer.sender_id)
                transfer.is_installed = await self._install(directory, header.message, transfer.offer.index)
            if transfer.is_installed:
                self._update_report()
                await self._run_in_disk_thread(self._staging.remove_files)
            else:
                self._restart_transfer(f"the checkpoint of node {transfer.offer.sender_id} was damaged or unusable")
            return transfer.is_installed
        finally:
            self._installing = None

    async def _has_intact_records(self, directory: Path) -> bool:
        """Check what block checksums cannot show: whether a record was already wrong when its block was written."""
        try:
            await self._checks.verify_records(directory)
        except DamagedStore as error:
            _log.error("a received checkpoint is damaged, and was not installed", detail=error.fields["detail"])
            return False
        return True

    # --- the report, and the end of a transfer

    async def _watch_transfer(self) -> None:
        """Measure and report the progress, and end a transfer that is over or hopeless. Runs until cancelled."""
        interval_s = min(WATCH_INTERVAL_S, self._options.checkpoint_stall_s / 4)
        with subscribe(self._offer_accepted) as offers:
            while True:
                # The interval is fixed, because the rate and the silence are computed from it.
                await asyncio.sleep(interval_s)
                if self._transfer is not None and self._installing is None:
                    self._measure_progress(self._transfer, interval_s)
                    self._end_transfer_if_due(self._transfer)
                self._expire_shortage()
                self._update_report()
                if self.report is None:
                    await offers.wait()

    def _measure_progress(self, transfer: _IncomingTransfer, interval_s: float) -> None:
        rate = transfer.new_bytes / interval_s
        weight = _RATE_WEIGHT if transfer.bytes_per_s else 1.0
        transfer.bytes_per_s += weight * (rate - transfer.bytes_per_s)
        if transfer.new_bytes:
            transfer.silence_s = 0.0
        elif self._get_position().leader_id:
            # Count intervals instead of reading a clock, so that the sender is not blamed while this node is suspended
            # or cut off. Without a leader, no other node could start a transfer anyway.
            transfer.silence_s += interval_s
        transfer.new_bytes = 0

    def _end_transfer_if_due(self, transfer: _IncomingTransfer) -> None:
        offer = transfer.offer
        if transfer.is_installed or self._has_state_of(offer):
            # The report outlasts the installation until a leader has replicated a later entry. That leader would
            # otherwise start another transfer, because it does not know yet that it can use its log.
            if self._options.has_store and self._get_position().commit_index > offer.index:
                self._restarts = 0
                self._forget_transfer()
        elif not self._is_useful(offer):
            self._restart_transfer(f"the log of node {self._node_id} no longer reached the checkpoint")
        elif transfer.silence_s and self._get_position().is_leader_waiting and self._is_peer_down(offer.sender_id):
            # Waiting could only save bandwidth, and meanwhile the cluster accepts no writes.
            self._restart_transfer(f"node {offer.sender_id} was down, and the leader had no working quorum")
        elif transfer.silence_s > self._compute_patience_s(transfer):
            self._restart_transfer(f"node {offer.sender_id} sent no data for {format_duration(transfer.silence_s)}")

    def _compute_patience_s(self, transfer: _IncomingTransfer) -> float:
        """Return how long to wait for a silent sender: about as long as it would take to receive its data again."""
        options = self._options
        repeat_s = transfer.received_bytes / (options.checkpoint_rate or DEFAULT_CHECKPOINT_RATE)
        return min(max(repeat_s, options.checkpoint_stall_s), options.checkpoint_keep_s)

    def _restart_transfer(self, cause: str) -> None:
        """Give up the accepted checkpoint, so that the leader sends a new one."""
        _log.warning("the state transfer must start again", cause=cause)
        self._restarts += 1
        self._restart_cause = cause
        self._forget_transfer()

    def _forget_transfer(self) -> None:
        self._cancel_receiving()
        self._transfer = None
        self._executor.submit(self._staging.clear)
        self._update_report()

    def _update_report(self) -> None:
        report = None
        if (transfer := self._transfer) is not None:
            report = StateTransferStatus(
                node_id=self._node_id,
                obstacle=self._describe_obstacle(transfer),
                sender_id=transfer.offer.sender_id,
                checkpoint_id=transfer.offer.checkpoint_id,
                checkpoint_index=transfer.offer.index,
                total_bytes=transfer.offer.total_bytes,
                received_bytes=transfer.received_bytes,
                bytes_per_second=round(transfer.bytes_per_s),
                installing=self._installing is not None,
                installed=transfer.is_installed or self._has_state_of(transfer.offer),
            )
        elif (shortage := self._shortage) is not None:
            report = StateTransferStatus(
                node_id=self._node_id, needed_free_bytes=shortage.needed_bytes, free_bytes=shortage.free_bytes
            )
        # A follower sends nothing else to the other followers, so repeat the report even if it has not changed.
        if report is not None or self.report is not None:
            self.report = report
            self._send_report()

    def _describe_obstacle(self, transfer: _IncomingTransfer) -> str:
        if transfer.silence_s > self._options.checkpoint_stall_s:
            return f"node {transfer.offer.sender_id} has sent no data for {format_duration(transfer.silence_s)}"
        if self._restarts >= _MAX_RESTARTS:
            return f"it has restarted {self._restarts} times, most recently because {self._restart_cause}"
        return ""

    # --- the disk

    async def _run_in_disk_thread[T](self, function: Callable[..., T], *args: object) -> T:
        """Run `function` on the checkpoint thread. After a disk error, discard all received files."""

        def call_with_cleanup() -> T:
            try:
                return function(*args)
            except DiskFailed as error:
                # Files that the disk failed to write cannot be trusted, and the log needs the free space.
                self._staging.clear()
                if not isinstance(error, NoSpaceOnDevice):
                    # Any other disk error is fatal, because the Raft log is on the same disk.
                    self._options.on_fatal(error)
                raise

        return await asyncio.get_running_loop().run_in_executor(self._executor, call_with_cleanup)

    def _check_free_space(self, missing_bytes: int) -> None:
        """Raise DiskFull if `missing_bytes` more bytes would use the disk's reserve. Runs on the checkpoint thread."""
        stat = os.statvfs(self._directory.parent)
        free_bytes = stat.f_bavail * stat.f_frsize
        needed_bytes = self._options.get_reserve_bytes() + missing_bytes
        if free_bytes >= needed_bytes:
            self._shortage = None
            return
        self._shortage = _SpaceShortage(
            needed_bytes, free_bytes, self._options.monotonic(), self._get_position().commit_index
        )
        _log.warning("not enough free space for a checkpoint", free=free_bytes, needed=needed_bytes)
        raise DiskFull(
            node_id=self._node_id, path=self._directory, free=format_size(free_bytes), reserve=format_size(needed_bytes)
        )

    def _expire_shortage(self) -> None:
        """Forget a lack of space once it no longer matters, or is old: the next checkpoint may be smaller."""
        if (shortage := self._shortage) is None:
            return
        is_old = self._options.monotonic() - shortage.found_at_s > _SPACE_CHECK_TTL_S
        follows_log = self._options.has_store and self._get_position().commit_index > shortage.commit_index
        if is_old or follows_log:
            self._shortage = None
