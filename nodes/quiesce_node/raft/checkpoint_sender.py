"""The sending side of a state transfer: creates one checkpoint of the store, and sends it until it is installed.

Only a leader starts a transfer (transfer_planner.py), but the sender finishes it in any role. After an interruption,
the receiver reports which parts it already has, so the transfer resumes where it stopped. `CheckpointSender` runs on
the event loop, and each transfer does its file I/O on a thread of its own.
"""

import asyncio
import contextlib
import secrets
import shutil
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import structlog

from quiesce.errors import DamagedStore, DiskFull, NodeOverloaded, QuiesceError
from quiesce.internal.v1.peer_pb2 import PeerHello, ReceivedState, StateChunk, StateInstalled, StateOffer
from quiesce.tasks import cancel_tasks
from quiesce.v1.node_pb2 import StateTransferStatus
from quiesce_core.base.throttle import Throttle
from quiesce_node.raft.applier import CheckpointMetadata, StateMachine
from quiesce_node.raft.options import ConsensusOptions, StateTransferChecks
from quiesce_node.raft.transfer_planner import TransferOrder
from quiesce_node.raft.transport import call_peer, open_peer_call

_log = structlog.get_logger(__name__)
PAUSE_AFTER_FAILURE_S = 2.0
# A lack of space lasts until an operator acts, and each attempt creates a new checkpoint.
PAUSE_AFTER_DISK_FULL_S = 10.0
# A transfer is reported as failing after this many failed attempts that completed no file.
_MAX_FAILURES = 3
_READ_BYTES = 1 << 20


@dataclass(slots=True, eq=False)
class _OutgoingTransfer:
    """The transfer of one checkpoint to one node."""

    order: TransferOrder
    # Its name is the checkpoint's id.
    directory: Path
    # A single thread ensures that the checkpoint is removed only after the last operation on it.
    executor: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(1, "quiesce-checkpoint"))
    task: asyncio.Task[None] = field(init=False)
    # False during the pause that follows the transfer.
    is_running: bool = True
    # Whether the receiver has accepted the checkpoint.
    is_accepted: bool = False
    # The number of complete files that the receiver has last reported.
    received_files: int = 0
    # The monotonic time at which the last chunk was sent.
    progressed_at_s: float = 0.0
    verified_files: set[Path] = field(default_factory=set)

    async def run_in_thread[T](self, function: Callable[..., T], *args: object) -> T:
        """Run a blocking function on the transfer's thread."""
        return await asyncio.get_running_loop().run_in_executor(self.executor, function, *args)


@dataclass(slots=True)
class _Failures:
    """What has gone wrong for one receiver since it last completed a file."""

    count: int = 0
    last_error: str = ""


class _CheckpointRejected(Exception):
    """The receiver has all files of the checkpoint, but they do not form an intact store."""


class CheckpointSender:
    """Creates checkpoints under `directory` and sends them to other nodes. Used on the event loop.

    Args:
        hello: identifies this node to its peers.
        get_address: returns a node's internal address. Raises ConnectionError if the node is not a member.
        build_message: returns Raft's snapshot message for a receiver and a checkpoint.
        on_ended: called with the receiver's id at the end of a transfer, whatever its result.
    """

    def __init__(
        self,
        *,
        hello: PeerHello,
        directory: Path,
        state: StateMachine,
        get_address: Callable[[int], str],
        build_message: Callable[[int, CheckpointMetadata], Awaitable[bytes]],
        on_ended: Callable[[int], None],
        checks: StateTransferChecks,
        options: ConsensusOptions,
    ) -> None:
        """Set up the sending side of state transfers. Nothing runs until `start_transfer`."""
        self._hello = hello
        self._directory = directory
        self._state = state
        self._get_address = get_address
        self._build_message = build_message
        self._on_ended = on_ended
        self._checks = checks
        self._options = options
        # Shared by all transfers.
        self._throttle = Throttle(options.checkpoint_rate, options.monotonic)
        # These three use the receiver's id as the key.
        self._transfers: dict[int, _OutgoingTransfer] = {}
        self._failures: dict[int, _Failures] = {}
        self._withdrawals: dict[int, asyncio.Task[None]] = {}
        # Set if an earlier checkpoint had a damaged file with this name, or was rejected by its receiver. The next
        # checkpoint is then checked before it is offered.
        self._suspect_name = ""
        self._suspects_records = False
        # The number of checkpoints that receivers could not install since the last one that was installed.
        self._rejections = 0
        self._tasks: set[asyncio.Task[None]] = set()

    def start_transfer(self, order: TransferOrder) -> None:
        """Create a checkpoint and send it in the background. A running transfer to the same node is cancelled."""
        if (previous := self._transfers.get(order.receiver_id)) is not None:
            previous.task.cancel()
        transfer = _OutgoingTransfer(order, self._directory / secrets.token_hex(16))
        transfer.task = self._spawn_task(self._run_transfer_and_pause(transfer))
        self._transfers[order.receiver_id] = transfer
        # Use a callback, because a task that is cancelled before it starts never runs its `finally` clauses.
        transfer.task.add_done_callback(lambda _: self._end_transfer(transfer))

    async def release_checkpoint(self, checkpoint_id: str) -> bool:
        """Give up a transfer, to free the obsolete tables that its checkpoint pins. Return whether it was running."""
        for transfer in self._transfers.values():
            if transfer.directory.name == checkpoint_id and transfer.is_running:
                _log.warning("checkpoint released to free disk space", to=transfer.order.receiver_id)
                transfer.task.cancel()
                await asyncio.wait([transfer.task])
                return True
        return False

    def cancel_transfers(self) -> None:
        """Give up all transfers, because this node's store is faulty."""
        for transfer in self._transfers.values():
            transfer.task.cancel()

    def withdraw_if_lost(self, report: StateTransferStatus) -> None:
        """Tell a receiver if it is waiting for a checkpoint that this node no longer has, as after a restart."""
        receiver_id = report.node_id
        transfer = self._transfers.get(receiver_id)
        is_awaited = report.sender_id == self._hello.from_node_id and not report.installed
        is_sending = transfer is not None and transfer.is_running
        if is_awaited and not is_sending and receiver_id not in self._withdrawals:
            task = self._spawn_task(self._withdraw_checkpoint(receiver_id, report.checkpoint_id))
            self._withdrawals[receiver_id] = task
            task.add_done_callback(lambda _: self._withdrawals.pop(receiver_id))

    def list_obstacles(self) -> dict[int, str]:
        """Return why the transfer to each receiver keeps failing, or "" for a transfer that does not."""
        obstacles = {}
        for receiver_id, transfer in self._transfers.items():
            failures = self._failures.get(receiver_id, _Failures())
            if failures.count >= _MAX_FAILURES:
                obstacles[receiver_id] = f"each attempt fails: {failures.last_error}"
            elif transfer.is_running or failures.count:
                obstacles[receiver_id] = ""
        return obstacles

    async def stop(self) -> None:
        """Cancel all tasks, and remove the checkpoints."""
        await cancel_tasks(*self._tasks)

    def _spawn_task(self, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _end_transfer(self, transfer: _OutgoingTransfer) -> None:
        transfer.executor.shutdown(wait=False)
        receiver_id = transfer.order.receiver_id
        if self._transfers.get(receiver_id) is transfer:
            del self._transfers[receiver_id]
            self._on_ended(receiver_id)

    async def _run_transfer_and_pause(self, transfer: _OutgoingTransfer) -> None:
        """Run a transfer. If it fails, pause before it ends, because the leader then starts the next one at once."""
        receiver_id = transfer.order.receiver_id
        pause_s = PAUSE_AFTER_FAILURE_S
        try:
            is_installed = await self._run_transfer(transfer)
        except Exception as error:  # noqa: BLE001 - on any error, the receiver waits for the next transfer
            self._record_failure(transfer, error)
            if isinstance(error, _CheckpointRejected):
                # Each of these transfers costs a whole store, so repeat them ever more slowly.
                self._rejections += 1
                self._suspects_records = True
                pause_s = min(pause_s * 4**self._rejections, self._options.checkpoint_keep_s)
            elif isinstance(error, DiskFull):
                pause_s = PAUSE_AFTER_DISK_FULL_S
            if isinstance(error, DamagedStore | _CheckpointRejected):
                await self._check_own_store(transfer)
        else:
            self._failures.pop(receiver_id, None)
            if is_installed:
                self._rejections = 0
                return
        transfer.is_running = False
        await asyncio.sleep(pause_s)

    async def _run_transfer(self, transfer: _OutgoingTransfer) -> bool:
        """Create a checkpoint, and send it until it is installed. Return False if the receiver does not want it.

        Raises:
            QuiesceError, OSError, _CheckpointRejected: another attempt with this checkpoint would be pointless.
        """
        order = transfer.order
        self._checks.check_may_send_store()
        async with self._create_checkpoint(transfer) as metadata:
            offer = StateOffer(
                checkpoint_id=transfer.directory.name,
                total_bytes=await transfer.run_in_thread(sum_file_sizes, transfer.directory),
                sender_id=self._hello.from_node_id,
                index=metadata.index,
                replaced_checkpoint_id=order.replaced_checkpoint_id,
                is_repair=order.is_repair,
                history=self._state.term_history,
            )
            _log.info("checkpoint created", **_describe_offer(order.receiver_id, offer))
            header = StateChunk.Header(
                message=await self._build_message(order.receiver_id, metadata),
                total_bytes=offer.total_bytes,
                checkpoint_id=offer.checkpoint_id,
            )
            transfer.progressed_at_s = self._options.monotonic()
            while True:
                # This raises once the receiver has been removed from the cluster.
                address = self._get_address(order.receiver_id)
                try:
                    return await self._send_missing_parts(transfer, address, offer, header)
                except QuiesceError as error:
                    if transfer.is_accepted and isinstance(error, NodeOverloaded):
                        # The connection was lost after the last chunk, and the receiver is still installing.
                        transfer.progressed_at_s = self._options.monotonic()
                    elif self._can_resume(transfer, error):
                        self._record_failure(transfer, error)
                    else:
                        raise
                # There are no quick first retries, because each failure is counted and reported.
                await asyncio.sleep(PAUSE_AFTER_FAILURE_S)
                self._checks.check_may_send_store()

    def _can_resume(self, transfer: _OutgoingTransfer, error: QuiesceError) -> bool:
        """Return whether to keep the checkpoint for another attempt. It pins obsolete tables on this node's disk."""
        silence_s = self._options.monotonic() - transfer.progressed_at_s
        is_final = isinstance(error, (DamagedStore, DiskFull))
        return transfer.is_accepted and not is_final and silence_s < self._options.checkpoint_keep_s

    async def _send_missing_parts(
        self, transfer: _OutgoingTransfer, address: str, offer: StateOffer, header: StateChunk.Header
    ) -> bool:
        """Make one attempt: offer the checkpoint, send what the receiver lacks, and wait for the installation.

        Return False if the receiver declines the offer.
        """
        receiver_id = transfer.order.receiver_id
        stall_s = self._options.checkpoint_stall_s
        received = await self._send_offer(receiver_id, address, offer)
        if received.is_declined:
            _log.info("checkpoint declined", **_describe_offer(receiver_id, offer))
            return False
        transfer.is_accepted = True
        if len(received.files) > transfer.received_files:
            self._failures.pop(receiver_id, None)
        transfer.received_files = len(received.files)

        sent_bytes = 0
        async with open_peer_call(receiver_id, address, PeerHello.METHOD_TRANSFER_STATE, self._hello) as call:
            await call.send(StateChunk(header=header), timeout_s=stall_s)
            chunks = read_missing_chunks(
                transfer.directory,
                self._options.checkpoint_chunk_bytes,
                received,
                lambda path: self._verify_file_once(transfer, path),
            )
            while (chunk := await transfer.run_in_thread(next, chunks, None)) is not None:
                # Wait for earlier chunks before reserving this one, because a transfer that is cancelled while
                # waiting must use none of the bandwidth limit.
                await asyncio.sleep(self._throttle.reserve_bytes(0))
                self._throttle.reserve_bytes(len(chunk.data))
                await call.send(chunk, timeout_s=stall_s)
                sent_bytes += len(chunk.data)
                transfer.progressed_at_s = self._options.monotonic()
                if chunk.HasField("file_crc32") and sent_bytes > chunk.offset + len(chunk.data):
                    # The attempt has got past its first file, which is where a repeated failure would stop it.
                    self._failures.pop(receiver_id, None)

            # The time to verify and install a checkpoint grows with its size, so only silence ends this wait.
            await asyncio.wait([call.ended])
            response = await call.receive_response(StateInstalled, timeout_s=stall_s)
        if response.is_rejected:
            raise _CheckpointRejected(f"node {receiver_id} found the checkpoint damaged, or could not install it")
        _log.info("checkpoint sent", **_describe_offer(receiver_id, offer), sent=sent_bytes)
        return True

    async def _send_offer(self, receiver_id: int, address: str, offer: StateOffer) -> ReceivedState:
        timeout_s = self._options.checkpoint_stall_s
        return await call_peer(
            receiver_id, address, PeerHello.METHOD_OFFER_STATE, self._hello, offer, ReceivedState, timeout_s=timeout_s
        )

    async def _withdraw_checkpoint(self, receiver_id: int, checkpoint_id: str) -> None:
        offer = StateOffer(checkpoint_id=checkpoint_id, sender_id=self._hello.from_node_id, is_withdrawn=True)
        # The receiver repeats its report until this call succeeds.
        with contextlib.suppress(QuiesceError, ConnectionError):
            await self._send_offer(receiver_id, self._get_address(receiver_id), offer)
        await asyncio.sleep(PAUSE_AFTER_FAILURE_S)

    def _record_failure(self, transfer: _OutgoingTransfer, error: Exception) -> None:
        receiver_id = transfer.order.receiver_id
        is_unexpected = not isinstance(error, QuiesceError | OSError | _CheckpointRejected)
        _log.warning(
            "checkpoint not sent",
            to=receiver_id,
            checkpoint=transfer.directory.name,
            error=str(error),
            exc_info=is_unexpected,
        )
        failures = self._failures.setdefault(receiver_id, _Failures())
        failures.count += 1
        if isinstance(error, DamagedStore):
            # Any user can read the status, so leave out the details.
            failures.last_error = (
                f"the store of node {self._hello.from_node_id} is damaged. See docs/runbooks/node-damaged.md"
            )
        else:
            failures.last_error = str(error).rstrip(".")

    # --- checkpoints and their damage

    @contextlib.asynccontextmanager
    async def _create_checkpoint(self, transfer: _OutgoingTransfer) -> AsyncIterator[CheckpointMetadata]:
        """Create the checkpoint of a transfer, and remove it on exit. Raises DamagedStore if a check of it fails."""
        try:
            metadata = await transfer.run_in_thread(self._write_checkpoint, transfer.directory)
            await self._checks.trim_checkpoint(transfer.directory, metadata.index)
            # Check first, so that a damaged store is not sent again and again.
            if self._suspect_name and (suspect := transfer.directory / self._suspect_name).exists():
                await transfer.run_in_thread(self._checks.verify_file, suspect, suspect.name)
            self._suspect_name = ""
            if self._suspects_records:
                await self._checks.verify_records(transfer.directory)
            self._suspects_records = False
            yield metadata
        finally:
            await transfer.run_in_thread(lambda: shutil.rmtree(transfer.directory, ignore_errors=True))

    def _write_checkpoint(self, directory: Path) -> CheckpointMetadata:
        self._directory.mkdir(parents=True, exist_ok=True)
        try:
            return self._state.create_checkpoint(directory)
        except DamagedStore as error:
            self._options.on_fatal(error)
            raise

    def _verify_file_once(self, transfer: _OutgoingTransfer, path: Path) -> None:
        """Verify a file before its first chunk is sent. Runs on the transfer's thread."""
        if path not in transfer.verified_files:
            try:
                self._checks.verify_file(path, path.name)
            except DamagedStore:
                self._suspect_name = path.name
                raise
            transfer.verified_files.add(path)

    async def _check_own_store(self, transfer: _OutgoingTransfer) -> None:
        """After a transfer has met damage, find out from a new checkpoint whether the store has that damage too.

        The old checkpoint proves nothing, because the store may no longer use its files. Neither does the receiver's
        word, because a receiver with a bad disk could otherwise take every healthy node out of service.
        """
        try:
            async with self._create_checkpoint(transfer):
                _log.warning("a checkpoint was unusable, but the store does not have the same damage")
        except DamagedStore as error:
            _log.error("a state transfer found damage in this node's store", error=error.message())
            self._checks.on_damage_found()
        except (QuiesceError, OSError) as error:
            _log.warning("could not check the store after a failed state transfer", error=str(error))


def _describe_offer(receiver_id: int, offer: StateOffer) -> dict[str, object]:
    """Return the fields that describe a transfer in log messages."""
    return {"to": receiver_id, "index": offer.index, "checkpoint": offer.checkpoint_id, "bytes": offer.total_bytes}


def list_files(directory: Path) -> list[tuple[str, Path]]:
    """Return (name relative to `directory`, path) of every file in the tree, sorted by name."""
    paths = [path for path in directory.rglob("*") if path.is_file()]
    return sorted((path.relative_to(directory).as_posix(), path) for path in paths)


def sum_file_sizes(directory: Path) -> int:
    """Return the total size of all files in the tree, in bytes."""
    return sum(path.stat().st_size for _, path in list_files(directory))


def compute_file_crc(path: Path, size_bytes: int) -> int:
    """Return the CRC-32 of the first `size_bytes` bytes of a file, or of the whole file if it is shorter."""
    crc = 0
    with path.open("rb") as file:
        while size_bytes > 0 and (data := file.read(min(size_bytes, _READ_BYTES))):
            crc = zlib.crc32(data, crc)
            size_bytes -= len(data)
    return crc


def read_missing_chunks(
    directory: Path, chunk_bytes: int, received: ReceivedState, verify: Callable[[Path], None]
) -> Iterator[StateChunk]:
    """Read the checkpoint in `directory` in chunks, skipping the data that the follower has already `received`.

    Each file is first passed to `verify`. Its last chunk carries a checksum, which protects the file in transit. A
    final chunk marks the end of the checkpoint.
    """
    complete_files = frozenset(received.files)
    for name, path in list_files(directory):
        if name in complete_files:
            continue
        verify(path)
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
