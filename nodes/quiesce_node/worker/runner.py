"""Manages the worker processes that read a checkpoint, to create a snapshot or to verify another replica's snapshot.

This module runs in the daemon, and serves the coordinator's `TakeSnapshot` and `ComputeContentId` calls. Each request
specifies an epoch, which identifies both the backup's lease and the checkpoint taken under it.

A snapshot requires the lease to be on this node. A verification reads this node's checkpoint at the same log position,
wherever the lease is. It usually needs only `CheckpointDigests`, and no worker. At most one worker of each type runs at
a time.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from concurrent.futures import Executor, Future
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

import structlog

from quiesce import __version__
from quiesce.durations import SLOW_POLL_S
from quiesce.errors import (
    DamagedStore,
    InvalidRequest,
    LeaseLost,
    NoCheckpoint,
    QuiesceError,
    SnapshotWorkerFailed,
    Unavailable,
)
from quiesce.internal.v1.checkpoints_pb2 import (
    ComputeContentIdRequest,
    ContentIdProgress,
    SnapshotProgress,
    TakeSnapshotRequest,
)
from quiesce.v1.databases_pb2 import Database
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.paths import is_bucket_address, resolve_shared_repository
from quiesce_core.base.waiting import Notifier, run_periodically
from quiesce_core.daemon.children import BACKUP_NICE
from quiesce_core.snapshot.checksums import digest_definitions, digest_tallies
from quiesce_core.snapshot.manifest import ManifestPosition
from quiesce_node.data_directory import DataDirectory
from quiesce_node.store import Store, StoreState, StoreView
from quiesce_node.store.checkpoint_reader import read_cluster_tallies, read_snapshot_databases
from quiesce_node.store.metadata import Leases
from quiesce_node.worker.orders import WorkerOrder
from quiesce_node.worker.process import WorkerProgram, run_worker
from quiesce_node.worker.programs import CheckpointTask
from quiesce_node.worker.walk import select_databases

SNAPSHOT = WorkerProgram(
    "snapshot worker",
    "quiesce_node.worker.programs:create_snapshot",
    SnapshotProgress,
    nice=BACKUP_NICE,
    is_result=lambda report: bool(report.manifest_draft),
)
VERIFICATION = WorkerProgram(
    "verification worker",
    "quiesce_node.worker.programs:verify_checkpoint",
    ContentIdProgress,
    nice=BACKUP_NICE,
    is_result=lambda report: bool(report.content_id),
)
_Request = TakeSnapshotRequest | ComputeContentIdRequest
_BUCKET_MODULE = "quiesce_core.repository.storage.bucket"
# If the caller falls behind, the oldest reports are dropped. That is harmless, because reports contain running totals.
_MAX_UNREAD_REPORTS = 16
_log = structlog.get_logger("worker")


class CheckpointDigests:
    """The database definitions and rolling checksums at a checkpoint. Collecting them does not read any records."""

    def __init__(self, state: StoreState, view: StoreView) -> None:
        with view:
            definitions = (schema.definition for schema in state.databases.values())
            self._databases: list[Database] = read_snapshot_databases(definitions, view.scan_meta)
            self._tallies = {
                database.name: read_cluster_tallies(database, view.scan_meta) for database in self._databases
            }

    def build_report(self, database_names: Sequence[str]) -> ContentIdProgress:
        """Return the digests of the given databases, or of all databases if none are given. Raises UnknownDatabase."""
        databases = select_databases(self._databases, tuple(database_names))
        tallies = {
            (database.name, cluster): tally
            for database in databases
            for cluster, tally in self._tallies[database.name].items()
        }
        return ContentIdProgress(checksum=digest_tallies(tallies), definitions_digest=digest_definitions(databases))


@dataclass(slots=True)
class _RunningWorker:
    epoch: int
    task: asyncio.Task[Any]
    stop_reason: QuiesceError | None = None

    async def stop(self, reason: QuiesceError) -> None:
        """Ask the worker to stop, and wait until it has exited. Cancelling the task could cut its cleanup short."""
        self.stop_reason = self.stop_reason or reason
        await asyncio.wait([self.task])


@dataclass(kw_only=True, eq=False)
class CheckpointWorkers:
    """Starts and stops a node's snapshot and verification workers.

    A worker is stopped when its caller disconnects, its lease is lost, its checkpoint is removed, or the node stops.

    Args:
        get_leases: returns the current leases from the applied state, whichever nodes they are on.
        has_clients: returns whether workers must yield to clients.
        is_backup_replica: returns whether this node serves no clients, even without a drain.
        on_damage: called if a checkpoint is damaged, because the store shares its table files.
    """

    node_id: int
    cluster_id: str
    data: DataDirectory
    get_leases: Callable[[], Leases]
    is_disk_full: Callable[[], bool]
    has_clients: Callable[[], bool]
    is_backup_replica: Callable[[], bool]
    on_damage: Callable[[QuiesceError], None]
    _running: dict[WorkerProgram[Any], _RunningWorker] = field(default_factory=dict, init=False)
    _shutdown_error: Unavailable | None = field(default=None, init=False)
    # The epoch of the latest checkpoint, and its digests. After a restart, a worker reads them from the checkpoint.
    _digests: tuple[int, Future[CheckpointDigests]] | None = field(default=None, init=False)

    async def create_snapshot(self, request: TakeSnapshotRequest) -> AsyncGenerator[SnapshotProgress]:
        """Run the snapshot worker and yield its progress. A later request replaces this one, and reuses its uploads.

        Raises:
            InvalidRequest: the snapshot id or the repository is missing.
            LeaseLost: the lease is on another node, or is no longer valid.
            NoCheckpoint: this node has no checkpoint for the epoch.
            QuiesceError: the worker failed with this error.
        """
        if not request.snapshot_id or not request.repository:
            raise InvalidRequest(detail="the snapshot id or the repository is missing")
        # Validate the address first, so that an invalid request does not stop a running worker.
        resolve_shared_repository(request.repository)
        async with aclosing(self._stream_reports(SNAPSHOT, request)) as reports:
            async for progress in reports:
                hit_failpoint(f"node.snapshot.{SnapshotProgress.Phase.Name(progress.phase).lower()}")
                leases = self.get_leases()
                is_drained = leases.drained_node_id == self.node_id
                progress.MergeFrom(SnapshotProgress(drained=is_drained, maintenance_lease=leases.maintenance))
                yield progress

    async def compute_content_id(self, request: ComputeContentIdRequest) -> AsyncGenerator[ContentIdProgress]:
        """Yield the values with which the coordinator compares this replica's checkpoint to the snapshot.

        If the request accepts digests and they were captured at the checkpoint, yield only those. Otherwise, run a
        worker that reads all records, and yield its progress, ending with the content id. A later request replaces
        this one.

        Raises:
            LeaseLost: the lease with this epoch is no longer valid.
            NoCheckpoint: this node has no checkpoint for the epoch.
            QuiesceError: the worker failed with this error.
        """
        self._check_lease(request)
        # Read the attribute only once, because the applier thread may replace it.
        captured = self._digests
        if request.digests_suffice and captured is not None:
            captured_epoch, pending_digests = captured
            if captured_epoch == request.epoch:
                digests = await asyncio.shield(asyncio.wrap_future(pending_digests))
                yield await asyncio.to_thread(digests.build_report, request.databases)
                return

        async with aclosing(self._stream_reports(VERIFICATION, request)) as reports:
            async for progress in reports:
                yield progress

    def capture_digests(self, epoch: int, store: Store, executor: Executor) -> None:
        """Capture the digests of the current state. They are read in `executor`, so as not to block the applier."""
        state = store.state
        self._digests = None
        if self.node_id not in state.diverged.named_at:
            self._digests = epoch, executor.submit(CheckpointDigests, state, store.open_view())

    async def run(self, leases_changed: Notifier) -> None:
        """Whenever the disk is full, delete a checkpoint that only verifies another replica's snapshot."""
        await run_periodically(self._remove_checkpoint_if_disk_full, wake_on=[leases_changed])

    async def _remove_checkpoint_if_disk_full(self) -> float | None:
        """Return the seconds until the next check, or None if this node keeps no checkpoint for another replica."""
        lease = self.get_leases().backup
        if lease is None or lease.node_id == self.node_id:
            return None
        if self.is_disk_full() and lease.epoch in self.data.list_checkpoint_epochs():
            _log.warning("disk full: deleting the checkpoint kept for replica verification", epoch=lease.epoch)
            await self.remove_checkpoint(lease.epoch)
        return SLOW_POLL_S

    async def remove_checkpoint(self, epoch: int) -> None:
        """Stop any workers that are reading a checkpoint, and then remove it."""
        reason = NoCheckpoint(node_id=self.node_id, epoch=epoch)
        await asyncio.gather(*(worker.stop(reason) for worker in self._running.values() if worker.epoch == epoch))
        await asyncio.to_thread(self.data.remove_checkpoint, epoch)

    async def stop(self) -> None:
        """Stop all workers and reject new ones, because the daemon is shutting down."""
        # Use the same error as for a killed node, so that the coordinator waits for an explicitly requested replica
        # to restart.
        reason = Unavailable(addresses=f"node {self.node_id}", seconds=0, detail="the node is being stopped")
        self._shutdown_error = reason
        await asyncio.gather(*(worker.stop(reason) for worker in self._running.values()))

    def _is_drained(self) -> bool:
        return self.get_leases().drained_node_id == self.node_id

    async def _stream_reports[Report](
        self, program: WorkerProgram[Report], request: _Request
    ) -> AsyncGenerator[Report]:
        """Start a worker, replacing any running worker of the same type, and yield its reports.

        A separate asyncio task (`run_to_end`) supervises the worker process and queues its reports, so that supervision
        continues while the caller is not reading. This generator only drains that queue. Closing it stops the worker.
        If the worker fails, its error is raised after its last report.
        """
        worker_input = self._build_task(request)
        while program in self._running:
            replaced = SnapshotWorkerFailed(node_id=self.node_id, detail="another request replaced this one")
            await self._running[program].stop(replaced)
            # This request's backup lease may have ended during the wait.
            self._check_lease(request)
        if self._shutdown_error is not None:
            raise self._shutdown_error

        # None marks the end of the reports.
        reports: asyncio.Queue[Report | None] = asyncio.Queue(_MAX_UNREAD_REPORTS)

        def add_report(report: Report | None) -> None:
            if reports.full():
                # Drop the oldest report. Nothing is lost, because reports contain running totals.
                reports.get_nowait()
            reports.put_nowait(report)

        async def run_to_end() -> QuiesceError | None:
            try:
                await self._run_worker(program, worker_input, add_report)
            except QuiesceError as error:
                # Return the error instead of raising it, because the caller may no longer be there to retrieve it.
                return error
            finally:
                del self._running[program]
                add_report(None)
            return None

        worker = _RunningWorker(request.epoch, asyncio.create_task(run_to_end()))
        self._running[program] = worker
        try:
            while (report := await reports.get()) is not None:
                yield report
        finally:
            # The supervising task polls `stop_reason`, so this stops the worker if the caller left early.
            worker.stop_reason = worker.stop_reason or LeaseLost(epoch=request.epoch)
        if (error := worker.task.result()) is not None:
            raise error

    async def _run_worker[Report](
        self, program: WorkerProgram[Report], task: CheckpointTask[_Request], on_report: Callable[[Report], None]
    ) -> None:
        """Run a worker on a checkpoint until it finishes, its job loses the backup lease, or it is asked to stop.

        If the worker finds damage, `on_damage` is called, because a checkpoint shares its files with the store.
        """
        request = task.request
        worker = self._running[program]

        def get_limits_or_abort() -> WorkerOrder:
            self._check_lease(request)
            if worker.stop_reason is not None:
                raise worker.stop_reason
            return WorkerOrder(request.rate_limit, self.has_clients(), self._is_drained() or self.is_backup_replica())

        uses_bucket = isinstance(request, TakeSnapshotRequest) and is_bucket_address(request.repository)
        try:
            await run_worker(
                program,
                task,
                node_id=self.node_id,
                choose_order=get_limits_or_abort,
                on_report=on_report,
                preloaded_modules=[_BUCKET_MODULE] if uses_bucket else [],
            )
        except QuiesceError as error:
            # Losing the lease removes the checkpoint, which may be why the worker failed. If so, raise the real cause.
            get_limits_or_abort()
            if isinstance(error, DamagedStore):
                # A checkpoint that was deleted while being read is not evidence of a damaged store.
                if self.data.find_checkpoint(request.epoch) is None:
                    raise NoCheckpoint(node_id=self.node_id, epoch=request.epoch) from error
                self.on_damage(error)
            raise

    def _build_task(self, request: _Request) -> CheckpointTask[_Request]:
        self._check_lease(request)
        if (checkpoint := self.data.find_checkpoint(request.epoch)) is None:
            raise NoCheckpoint(node_id=self.node_id, epoch=request.epoch)
        path, position = checkpoint
        log_position = ManifestPosition(position.term, position.index, position.time_ms, position.epoch)
        return CheckpointTask(request, path, log_position, self.node_id, self.cluster_id, f"quiesce {__version__}")

    def _check_lease(self, request: _Request) -> None:
        lease = self.get_leases().backup
        needs_own_lease = isinstance(request, TakeSnapshotRequest)
        if lease is None or lease.epoch != request.epoch or (needs_own_lease and lease.node_id != self.node_id):
            raise LeaseLost(epoch=request.epoch)
