"""Runs the snapshot worker for requests: to make a snapshot, or to verify the snapshot of another replica.

A snapshot needs a lease on this node, and the checkpoint of that lease. A verification concerns the same log position,
and the lease may be on any node. It usually needs only `CheckpointDigests`, and no worker. Of each kind, one worker
runs at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncGenerator, Callable, Sequence
from concurrent.futures import Executor, Future
from contextlib import aclosing
from typing import Generic

import structlog

from nodes.data_directory import DataDirectory
from nodes.state.leases import LeaseId
from nodes.store import Store, StoreState, StoreView
from nodes.store.checkpoint_reader import read_cluster_tallies, read_snapshot_databases
from nodes.worker.process import (
    SNAPSHOT,
    VERIFICATION,
    Report,
    ReportFormat,
    WorkerProcess,
    build_checkpoint_arguments,
    build_protection_arguments,
    build_read_arguments,
    build_repository_arguments,
)
from nodes.worker.walk import select_databases
from quiesce.errors import (
    DamagedStore,
    InvalidRequest,
    LeaseLost,
    NoCheckpoint,
    NodeCannotWrite,
    NodeRefusesRepository,
    QuiesceError,
    RepositoryChanged,
    RepositoryMissing,
    RepositoryNotEncrypted,
    SnapshotWorkerFailed,
    Unavailable,
)
from quiesce.v1 import node_pb2
from quiesce.v1.database_pb2 import Database
from quiesce.v1.verify_pb2 import ComputeContentIdRequest, ContentIdProgress
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.paths import resolve_shared_repository
from quiesce_core.repository import open_repository
from quiesce_core.repository.protection import ANY_PROTECTION, Protection
from quiesce_core.snapshot.checksums import digest_definitions, digest_tallies

_LEASE_POLL_INTERVAL_S = 0.2
_DISK_POLL_INTERVAL_S = 1.0
# Each check that hangs keeps a thread.
_MAX_REPOSITORY_CHECKS = 64
_log = structlog.get_logger("verification")


class CheckpointWorker(Generic[Report]):
    """One worker process at a time, which reads a checkpoint of this node. A new request replaces the running one.

    Args:
        has_clients: returns whether workers must pause for clients.
        on_damage: called if the checkpoint is damaged. The store uses the same table files.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        data: DataDirectory,
        has_clients: Callable[[], bool],
        on_damage: Callable[[QuiesceError], None],
    ) -> None:
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._data = data
        self._has_clients = has_clients
        self._on_damage = on_damage
        # The epoch of the checkpoint that the worker reads, and the worker.
        self._running: tuple[int, WorkerProcess[Report]] | None = None
        self._start_lock = asyncio.Lock()
        self._stopping = False

    async def stop(self) -> None:
        """Stop the worker, and start no other one, because the daemon is stopping."""
        self._stopping = True
        async with self._start_lock:
            await self._kill_worker(self._build_stopping_error())

    def _build_stopping_error(self) -> Unavailable:
        # The same error as for a node that was killed. The coordinator then waits for the restart of a named replica.
        return Unavailable(addresses=f"node {self._node_id}", seconds=0, detail="the node is being stopped")

    async def _start_worker(self, arguments: list[str], report_format: ReportFormat[Report]) -> WorkerProcess[Report]:
        if self._stopping:
            raise self._build_stopping_error()
        return await WorkerProcess.start(self._node_id, arguments, report_format, self._has_clients)

    async def remove_checkpoint(self, epoch: int) -> None:
        """Remove a checkpoint, and stop the worker that reads it."""
        if self._running is not None and self._running[0] == epoch:
            await self._kill_worker(NoCheckpoint(node_id=self._node_id, epoch=epoch))
        await asyncio.to_thread(self._data.remove_checkpoint, epoch)

    def _build_checkpoint_arguments(self, epoch: int) -> list[str]:
        checkpoint = self._data.find_checkpoint(epoch)
        if checkpoint is None:
            raise NoCheckpoint(node_id=self._node_id, epoch=epoch)
        return build_checkpoint_arguments(*checkpoint, node_id=self._node_id, cluster_id=self._cluster_id)

    def _build_worker_error(self, detail: str) -> SnapshotWorkerFailed:
        return SnapshotWorkerFailed(node_id=self._node_id, code=-1, detail=detail)

    async def _kill_worker(self, reason: QuiesceError) -> None:
        if self._running is not None:
            worker = self._running[1]
            worker.kill(reason)
            await worker.wait_terminated()

    def _release_worker(self, epoch: int, worker: WorkerProcess[Report]) -> None:
        worker.kill(LeaseLost(epoch=epoch))
        if self._running is not None and self._running[1] is worker:
            self._running = None


class SnapshotRunner(CheckpointWorker[node_pb2.SnapshotProgress]):
    """Makes snapshots. Stops the worker if the caller leaves, the lease ends or the daemon stops.

    Args:
        own_lease: returns the lease on this node and its owner, or None. For the others see `CheckpointWorker`.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        data: DataDirectory,
        own_lease: Callable[[], LeaseId | None],
        has_clients: Callable[[], bool],
        on_damage: Callable[[QuiesceError], None],
    ) -> None:
        super().__init__(
            node_id=node_id, cluster_id=cluster_id, data=data, has_clients=has_clients, on_damage=on_damage
        )
        self._own_lease = own_lease
        # The lease of the running worker.
        self._worker_lease: LeaseId | None = None
        # The repositories whose check has not ended. One that hangs must not keep backups from the others.
        self._checking: set[str] = set()

    async def check_repository(self, repository: str, expected_protection: Protection = ANY_PROTECTION) -> None:
        """Check that this node can write to a repository.

        Raises:
            NodeCannotWrite: it cannot, or an earlier check has not ended. A file system may hang for ever.
            NodeRefusesRepository: the repository lacks the expected protection, or the encryption that this node needs.
        """
        if repository in self._checking or len(self._checking) >= _MAX_REPOSITORY_CHECKS:
            detail = "an earlier check has not ended. Find out whether the file systems of this node respond"
            raise NodeCannotWrite(node_id=self._node_id, repository=repository, detail=detail)
        loop = asyncio.get_running_loop()
        result: asyncio.Future[QuiesceError | None] = loop.create_future()

        def set_result(error: QuiesceError | None) -> None:
            self._checking.discard(repository)
            if not result.done():
                result.set_result(error)

        def probe_repository() -> None:
            error = _try_repository_write(repository, expected_protection)
            with contextlib.suppress(RuntimeError):  # the daemon has ended meanwhile
                loop.call_soon_threadsafe(set_result, error)

        self._checking.add(repository)
        threading.Thread(target=probe_repository, name="repository", daemon=True).start()
        if (error := await result) is not None:
            refused = isinstance(error, RepositoryChanged | RepositoryNotEncrypted)
            raise (NodeRefusesRepository if refused else NodeCannotWrite)(
                node_id=self._node_id, repository=repository, detail=error.message().removesuffix(".")
            ) from error

    async def create_snapshot(self, request: node_pb2.TakeSnapshotRequest) -> AsyncGenerator[node_pb2.SnapshotProgress]:
        """Yield the progress of a snapshot. A later request for the same lease replaces this one.

        Raises:
            InvalidRequest: the request names no snapshot or no repository.
            LeaseLost: the lease is not on this node, has another owner, or has ended.
            NoCheckpoint: this node has no checkpoint of that epoch.
            QuiesceError: the worker ended with this error.
        """
        if not request.snapshot_id or not request.repository:
            raise InvalidRequest(detail="the snapshot id or the repository is missing")
        self._check_lease_owner(request)
        arguments = [
            *self._build_checkpoint_arguments(request.epoch),
            f"--snapshot-id={request.snapshot_id}",
            *(["--full"] if request.full else []),
            *build_protection_arguments(request.protection),
            *build_repository_arguments(request.repository, request.databases, request.rate_limit),
        ]
        async with self._start_lock:
            await self._kill_worker(self._build_worker_error("another request for a snapshot replaced this one"))
            lease_id = self._check_lease_owner(request)
            worker = await self._start_worker(arguments, SNAPSHOT)
            self._running, self._worker_lease = (request.epoch, worker), lease_id
        try:
            async with aclosing(worker.iter_reports()) as reports:
                async for progress in reports:
                    hit_failpoint(f"node.snapshot.{node_pb2.SnapshotProgress.Phase.Name(progress.phase).lower()}")
                    yield progress
        except QuiesceError as error:
            # The checkpoint is removed when the lease ends, and the worker may notice that first.
            if self._own_lease() != lease_id:
                raise LeaseLost(epoch=request.epoch) from error
            if isinstance(error, DamagedStore):
                self._on_damage(error)
            raise
        finally:
            self._release_worker(request.epoch, worker)

    def _check_lease_owner(self, request: node_pb2.TakeSnapshotRequest | node_pb2.DeleteCheckpointRequest) -> LeaseId:
        lease_id = LeaseId(request.epoch, request.fence or request.epoch)
        if self._own_lease() != lease_id:
            raise LeaseLost(epoch=request.epoch)
        return lease_id

    async def handle_lease_change(self, lease_id: LeaseId | None) -> None:
        """Stop a worker whose lease has ended or was taken over."""
        if self._running is not None and self._worker_lease != lease_id:
            await self._kill_worker(LeaseLost(epoch=self._running[0]))

    async def delete_checkpoint(self, request: node_pb2.DeleteCheckpointRequest) -> None:
        """Remove a checkpoint, and stop the worker that reads it.

        Raises:
            LeaseLost: another owner has taken over the lease.
        """
        lease_id = self._own_lease()
        if lease_id is not None and lease_id.epoch == request.epoch:
            self._check_lease_owner(request)
        await self.remove_checkpoint(request.epoch)


class CheckpointDigests:
    """The definitions and rolling checksums of one state of a store. No record is read."""

    def __init__(self, state: StoreState, view: StoreView) -> None:
        with view:
            definitions = (schema.message for schema in state.databases.values())
            self._databases: list[Database] = read_snapshot_databases(definitions, view.scan_meta)
            self._tallies = {
                database.name: read_cluster_tallies(database, view.scan_meta) for database in self._databases
            }

    def build_report(self, database_names: Sequence[str]) -> ContentIdProgress:
        """Return the digests of the named databases, or of all. Raises UnknownDatabase."""
        databases = select_databases(self._databases, tuple(database_names))
        tallies = {
            (database.name, cluster): tally
            for database in databases
            for cluster, tally in self._tallies[database.name].items()
        }
        return ContentIdProgress(checksum=digest_tallies(tallies), definitions_digest=digest_definitions(databases))


class VerificationWorker(CheckpointWorker[ContentIdProgress]):
    """Verifies snapshots. Stops the worker if the caller leaves, the lease ends, the disk is full or the node stops.

    Args:
        lease: returns the epoch of the lease in the applied state, and whether it is on this node.
        is_disk_full: returns whether the disk is full. For the others see `CheckpointWorker`.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        data: DataDirectory,
        lease: Callable[[], tuple[int | None, bool]],
        is_disk_full: Callable[[], bool],
        has_clients: Callable[[], bool],
        on_damage: Callable[[QuiesceError], None],
    ) -> None:
        super().__init__(
            node_id=node_id, cluster_id=cluster_id, data=data, has_clients=has_clients, on_damage=on_damage
        )
        self._lease = lease
        self._is_disk_full = is_disk_full
        # The epoch of the latest checkpoint, and its digests. After a restart, a worker reads them from the checkpoint.
        self._digests: tuple[int, Future[CheckpointDigests]] | None = None

    def capture_digests(self, epoch: int, store: Store, executor: Executor) -> None:
        """Keep the digests of the current state. The applier calls this at a checkpoint, so `executor` reads them."""
        state, self._digests = store.state, None
        if self._node_id not in state.diverged.named_at:
            self._digests = epoch, executor.submit(CheckpointDigests, state, store.open_view())

    async def run(self) -> None:
        """Remove the checkpoint for verification if the disk is full. Runs until cancelled."""
        while True:
            await asyncio.sleep(_DISK_POLL_INTERVAL_S)
            epoch, is_own_lease = self._lease()
            if (
                epoch is not None
                and not is_own_lease
                and self._is_disk_full()
                and epoch in self._data.list_checkpoint_epochs()
            ):
                _log.warning("disk full: the checkpoint for the verification of replicas is deleted", epoch=epoch)
                await self.remove_checkpoint(epoch)

    async def compute_content_id(self, request: ComputeContentIdRequest) -> AsyncGenerator[ContentIdProgress]:
        """Yield the digests, if they suffice. Otherwise yield the progress of a worker, and at last the content id.

        A later request replaces this one.

        Raises:
            InvalidRequest: the request names no repository.
            LeaseLost: the lease of that epoch has ended.
            NoCheckpoint: this node has no checkpoint of that epoch.
            QuiesceError: the worker ended with this error.
        """
        self._check_lease(request.epoch)
        if request.digests_suffice and (captured := self._digests) is not None and captured[0] == request.epoch:
            digests = await asyncio.shield(asyncio.wrap_future(captured[1]))
            yield await asyncio.to_thread(digests.build_report, request.databases)
            return
        arguments = [
            "--content-id-only",
            *self._build_checkpoint_arguments(request.epoch),
            *build_read_arguments(request.databases, request.rate_limit),
        ]
        async with self._start_lock:
            await self._kill_worker(self._build_worker_error("another request for verification replaced this one"))
            worker = await self._start_worker(arguments, VERIFICATION)
            self._running = request.epoch, worker
        watch = asyncio.create_task(self._kill_when_lease_ends(request.epoch, worker))
        try:
            async with aclosing(worker.iter_reports()) as reports:
                async for progress in reports:
                    yield progress
        except QuiesceError as error:
            # The checkpoint is removed when the lease ends, and the worker may notice that first.
            self._check_lease(request.epoch)
            if isinstance(error, DamagedStore):
                if self._data.find_checkpoint(request.epoch) is None:
                    raise NoCheckpoint(node_id=self._node_id, epoch=request.epoch) from error
                self._on_damage(error)
            raise
        finally:
            watch.cancel()
            self._release_worker(request.epoch, worker)

    def _check_lease(self, epoch: int) -> None:
        if self._lease()[0] != epoch:
            raise LeaseLost(epoch=epoch)

    async def _kill_when_lease_ends(self, epoch: int, worker: WorkerProcess[ContentIdProgress]) -> None:
        while self._lease()[0] == epoch:  # noqa: ASYNC110 — the lease also ends by time
            await asyncio.sleep(_LEASE_POLL_INTERVAL_S)
        worker.kill(LeaseLost(epoch=epoch))


def _try_repository_write(repository: str, expected_protection: Protection) -> QuiesceError | None:
    """Write something to a repository and remove it. Return the error if that fails."""
    try:
        open_repository(resolve_shared_repository(repository), expected=expected_protection).objects.check_writable()
    except RepositoryMissing:
        detail = "this machine has no repository there. Mount the same file system as on the coordinator's machine"
        return RepositoryMissing(repository=repository, detail=detail)
    except QuiesceError as error:
        return error
    except Exception as error:  # noqa: BLE001 - the caller must get an answer
        return QuiesceError(detail=f"{type(error).__name__}: {error}")
    return None
