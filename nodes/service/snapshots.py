"""Runs the snapshot worker for requests: to make a snapshot, or to verify the snapshot of another replica.

A snapshot needs a lease on this node, and the checkpoint of that lease. A verification computes the content id of the
checkpoint that this node kept at the same log position; the lease may be on any node. Of each kind, one request runs at
a time. The owner of the lease sets the read rate of the workers.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from typing import Any, Generic

import structlog

from nodes.data_directory import DataDirectory
from nodes.state.leases import LeaseId
from nodes.worker.process import (
    SNAPSHOT,
    VERIFICATION,
    Report,
    WorkerProcess,
    checkpoint_arguments,
    protection_arguments,
    repository_arguments,
)
from quiesce.daemon.traces import traced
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
)
from quiesce.failpoints import reach
from quiesce.paths import shared_repository
from quiesce.repository import open_repository
from quiesce.repository.protection import ANY_PROTECTION, Protection
from quiesce.v1 import node_pb2
from quiesce.v1.latency_pb2 import SetWorkerRateRequest
from quiesce.v1.verify_pb2 import ComputeContentIdRequest, ContentIdProgress

_LOOK_S = 0.2
_DISK_LOOK_S = 1.0
_log = structlog.get_logger("verification")


class CheckpointWorker(Generic[Report]):
    """One worker process at a time, which reads a checkpoint of this node. A new request replaces the running one.

    Args:
        rate: sets the read rate of workers.
        on_damage: called if the checkpoint is damaged. The store uses the same table files.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        data: DataDirectory,
        rate: WorkerRate,
        on_damage: Callable[[QuiesceError], None],
    ) -> None:
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._data = data
        self._rate = rate
        self._on_damage = on_damage
        # The epoch of the checkpoint that the worker reads, and the worker.
        self._running: tuple[int, WorkerProcess[Report]] | None = None
        self._starting = asyncio.Lock()

    async def stop(self) -> None:
        """Stop the worker, because the daemon is stopping."""
        await self._end(self._failed("the node was stopped"))

    async def remove_checkpoint(self, epoch: int) -> None:
        """Remove a checkpoint, and stop the worker that reads it."""
        if self._running is not None and self._running[0] == epoch:
            await self._end(NoCheckpoint(node_id=self._node_id, epoch=epoch))
        await asyncio.to_thread(self._data.remove_checkpoint, epoch)

    def _checkpoint_arguments(self, epoch: int) -> list[str]:
        found = self._data.checkpoint(epoch)
        if found is None:
            raise NoCheckpoint(node_id=self._node_id, epoch=epoch)
        return checkpoint_arguments(*found, node_id=self._node_id, cluster_id=self._cluster_id)

    def _failed(self, detail: str) -> SnapshotWorkerFailed:
        return SnapshotWorkerFailed(node_id=self._node_id, code=-1, detail=detail)

    async def _end(self, reason: QuiesceError) -> None:
        if self._running is not None:
            worker = self._running[1]
            worker.kill(reason)
            await worker.ended()

    def _caller_left(self, epoch: int, worker: WorkerProcess[Report]) -> None:
        worker.kill(LeaseLost(epoch=epoch))
        if self._running is not None and self._running[1] is worker:
            self._running = None


class SnapshotRunner(CheckpointWorker[node_pb2.SnapshotProgress]):
    """Makes snapshots. Stops the worker if the caller leaves, the lease ends or the daemon stops.

    Args:
        held: returns the lease on this node and its owner, or None. For the others see `CheckpointWorker`.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        data: DataDirectory,
        held: Callable[[], LeaseId | None],
        rate: WorkerRate,
        on_damage: Callable[[QuiesceError], None],
    ) -> None:
        super().__init__(node_id=node_id, cluster_id=cluster_id, data=data, rate=rate, on_damage=on_damage)
        self._held = held
        # The lease of the running worker.
        self._used: LeaseId | None = None
        self._checking = False

    async def check_repository(self, repository: str, expected: Protection = ANY_PROTECTION) -> None:
        """Check that this node can write to a repository.

        Raises:
            NodeCannotWrite: it cannot, or an earlier check has not ended. A file system may hang for ever.
            NodeRefusesRepository: the repository lacks the expected protection, or the encryption that this node needs.
        """
        if self._checking:
            detail = "an earlier check has not ended. Find out whether the file systems of this node respond"
            raise NodeCannotWrite(node_id=self._node_id, repository=repository, detail=detail)
        loop = asyncio.get_running_loop()
        result: asyncio.Future[QuiesceError | None] = loop.create_future()

        def end(error: QuiesceError | None) -> None:
            self._checking = False
            if not result.done():
                result.set_result(error)

        def check() -> None:
            error = _trial_write(repository, expected)
            with contextlib.suppress(RuntimeError):  # the daemon has ended meanwhile
                loop.call_soon_threadsafe(end, error)

        self._checking = True
        threading.Thread(target=check, name="repository", daemon=True).start()
        if (error := await result) is not None:
            refused = isinstance(error, RepositoryChanged | RepositoryNotEncrypted)
            raise (NodeRefusesRepository if refused else NodeCannotWrite)(
                node_id=self._node_id, repository=repository, detail=error.message().removesuffix(".")
            ) from error

    async def take(self, request: node_pb2.TakeSnapshotRequest) -> AsyncGenerator[node_pb2.SnapshotProgress]:
        """Yield the progress of a snapshot. A later request for the same lease replaces this one.

        Raises:
            InvalidRequest: the request names no snapshot or no repository.
            LeaseLost: the lease is not on this node, has another owner, or has ended.
            NoCheckpoint: this node has no checkpoint of that epoch.
            QuiesceError: the worker ended with this error.
        """
        if not request.snapshot_id or not request.repository:
            raise InvalidRequest(detail="the snapshot id or the repository is missing")
        self._check(request)
        arguments = [
            *self._checkpoint_arguments(request.epoch),
            f"--snapshot-id={request.snapshot_id}",
            *protection_arguments(request.protection),
            *repository_arguments(request.repository, request.databases, request.rate_limit),
        ]
        async with self._starting:
            await self._end(self._failed("another request for a snapshot replaced this one"))
            held = self._check(request)
            worker = await WorkerProcess.start(self._node_id, arguments, SNAPSHOT)
            self._running, self._used = (request.epoch, worker), held
        trace = traced("quiesce-node", request.snapshot_id, f"node {self._node_id}: snapshot")
        try:
            with trace as steps:
                steps.enter("starting")
                async with self._rate.passed_to(request.epoch, worker), aclosing(worker.progress()) as reports:
                    async for progress in reports:
                        phase = node_pb2.SnapshotProgress.Phase.Name(progress.phase).lower()
                        reach(f"node.snapshot.{phase}")
                        steps.enter(phase.removeprefix("phase_"))
                        yield progress
        except QuiesceError as error:
            # The checkpoint is removed when the lease ends, and the worker may notice that first.
            if self._held() != held:
                raise LeaseLost(epoch=request.epoch) from error
            if isinstance(error, DamagedStore):
                self._on_damage(error)
            raise
        finally:
            self._caller_left(request.epoch, worker)

    def _check(self, request: node_pb2.TakeSnapshotRequest | node_pb2.DeleteCheckpointRequest) -> LeaseId:
        held = LeaseId(request.epoch, request.fence or request.epoch)
        if self._held() != held:
            raise LeaseLost(epoch=request.epoch)
        return held

    async def lease_changed(self, held: LeaseId | None) -> None:
        """Stop a worker whose lease has ended or was taken over."""
        if self._running is not None and self._used != held:
            await self._end(LeaseLost(epoch=self._running[0]))

    async def delete(self, request: node_pb2.DeleteCheckpointRequest) -> None:
        """Remove a checkpoint, and stop the worker that reads it.

        Raises:
            LeaseLost: another owner has taken over the lease.
        """
        held = self._held()
        if held is not None and held.epoch == request.epoch:
            self._check(request)
        await self.remove_checkpoint(request.epoch)


class VerificationWorker(CheckpointWorker[ContentIdProgress]):
    """Computes content ids. Stops the worker if the caller leaves, the lease ends, the disk is full or the node stops.

    Args:
        lease: returns the epoch of the lease in the applied state, and whether it is on this node.
        full: returns whether the disk is full. For the others see `CheckpointWorker`.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        data: DataDirectory,
        lease: Callable[[], tuple[int | None, bool]],
        full: Callable[[], bool],
        rate: WorkerRate,
        on_damage: Callable[[QuiesceError], None],
    ) -> None:
        super().__init__(node_id=node_id, cluster_id=cluster_id, data=data, rate=rate, on_damage=on_damage)
        self._lease = lease
        self._full = full

    async def run(self) -> None:
        """Remove the checkpoint for verification if the disk is full. Runs until cancelled."""
        while True:
            await asyncio.sleep(_DISK_LOOK_S)
            epoch, own = self._lease()
            if epoch is not None and not own and self._full() and epoch in self._data.checkpoint_epochs():
                _log.warning("disk full: the checkpoint for the verification of replicas is deleted", epoch=epoch)
                await self.remove_checkpoint(epoch)

    async def compute_content_id(self, request: ComputeContentIdRequest) -> AsyncGenerator[ContentIdProgress]:
        """Yield the progress. The last item has the content id. A later request replaces this one.

        Raises:
            InvalidRequest: the request names no repository.
            LeaseLost: the lease of that epoch has ended.
            NoCheckpoint: this node has no checkpoint of that epoch.
            QuiesceError: the worker ended with this error.
        """
        if not request.repository:
            raise InvalidRequest(detail="the repository is missing")
        self._check_lease(request.epoch)
        arguments = [
            "--content-id-only",
            *self._checkpoint_arguments(request.epoch),
            *repository_arguments(request.repository, request.databases, request.rate_limit),
        ]
        async with self._starting:
            await self._end(self._failed("another request for verification replaced this one"))
            worker = await WorkerProcess.start(self._node_id, arguments, VERIFICATION)
            self._running = request.epoch, worker
        watch = asyncio.create_task(self._watch(request.epoch, worker))
        try:
            async with self._rate.passed_to(request.epoch, worker), aclosing(worker.progress()) as reports:
                async for progress in reports:
                    yield progress
        except QuiesceError as error:
            # The checkpoint is removed when the lease ends, and the worker may notice that first.
            self._check_lease(request.epoch)
            if isinstance(error, DamagedStore):
                if self._data.checkpoint(request.epoch) is None:
                    raise NoCheckpoint(node_id=self._node_id, epoch=request.epoch) from error
                self._on_damage(error)
            raise
        finally:
            watch.cancel()
            self._caller_left(request.epoch, worker)

    def _check_lease(self, epoch: int) -> None:
        if self._lease()[0] != epoch:
            raise LeaseLost(epoch=epoch)

    async def _watch(self, epoch: int, worker: WorkerProcess[ContentIdProgress]) -> None:
        while self._lease()[0] == epoch:  # noqa: ASYNC110 — the lease also ends by time
            await asyncio.sleep(_LOOK_S)
        worker.kill(LeaseLost(epoch=epoch))


class WorkerRate:
    """Passes the rate on to running workers, and to workers that start later under the same lease.

    Args:
        lease: returns the lease in the applied state, whichever node it is on.
    """

    def __init__(self, lease: Callable[[], LeaseId | None]) -> None:
        self._lease = lease
        self._said: tuple[LeaseId, int] | None = None
        self._workers: dict[WorkerProcess[Any], int] = {}

    def change(self, request: SetWorkerRateRequest) -> int:
        """Set the rate, and return how many workers received it. Setting the same rate twice does no harm.

        A worker that hangs does not receive the rate. It gets the next one.

        Raises:
            LeaseLost: the lease has ended, or the caller is not its owner.
        """
        held = LeaseId(request.epoch, request.fence or request.epoch)
        if self._lease() != held:
            raise LeaseLost(epoch=request.epoch)
        self._said = held, request.rate_limit
        return sum(
            worker.change_rate(request.rate_limit) for worker, epoch in self._workers.items() if epoch == held.epoch
        )

    @contextlib.asynccontextmanager
    async def passed_to(self, epoch: int, worker: WorkerProcess[Any]) -> AsyncIterator[None]:
        """Pass rates on to a worker while the block runs.

        The worker was started with the rate in its request. If another rate was set since, it gets that one now. This
        happens, for example, if a worker is requested again after a restart of its node.
        """
        self._workers[worker] = epoch
        if self._said is not None and self._said[0].epoch == epoch and self._said[0] == self._lease():
            worker.change_rate(self._said[1])
        try:
            yield
        finally:
            del self._workers[worker]


def _trial_write(repository: str, expected: Protection) -> QuiesceError | None:
    """Write something to a repository and remove it. Return the error if that fails."""
    try:
        open_repository(shared_repository(repository), expected=expected).objects.check_writable()
    except RepositoryMissing:
        detail = "this machine has no repository there. Mount the same file system as on the coordinator's machine"
        return RepositoryMissing(repository=repository, detail=detail)
    except QuiesceError as error:
        return error
    except Exception as error:  # noqa: BLE001 - the caller must get an answer
        return QuiesceError(detail=f"{type(error).__name__}: {error}")
    return None
