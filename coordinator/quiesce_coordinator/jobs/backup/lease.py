"""The lease of one attempt of a backup. It excludes other backups, keeps the checkpoint, and may drain the replica."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from quiesce.errors import DeadlineExceeded, LeaseInUse, LeaseLost, OutcomeUnknown, QuiesceError
from quiesce.text import format_duration
from quiesce.v1.jobs_pb2 import Job
from quiesce_coordinator.jobs.backup.cluster import fetch_active_lease
from quiesce_coordinator.jobs.backup.replicas import CurrentLease
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.server.daemon_client import DaemonAdmin

# Pause before the next try to release a lease, because the cluster may be electing a leader.
_RELEASE_PAUSE_S = 0.2


# A renewal may end a drain, so even a long lease retries soon.
_MAX_RENEWAL_PAUSE_S = 2.0


def build_lease_owner(job_id: str, attempt: int = 1) -> str:
    """Return the owner name in the lease of an attempt."""
    return f"backup {job_id} ({attempt})" if attempt > 1 else f"backup {job_id}"


def is_own_lease(lease: CurrentLease, job: Job) -> bool:
    """Return whether a lease is of the job's attempt or an earlier one. A later one belongs to the next coordinator."""
    return any(lease.owner == build_lease_owner(job.id, attempt + 1) for attempt in range(job.attempts))


async def release_own_lease(nodes: DaemonAdmin, job: Job, epoch: int = 0) -> None:
    """Release the lease of a job, if it has one. Without `epoch`, look it up. The caller limits the time."""
    node_id = job.backup.node_id
    while True:
        try:
            if not epoch:
                lease = await fetch_active_lease(nodes)
                if lease is None or not is_own_lease(lease, job):
                    return
                epoch = lease.epoch
                node_id = lease.node_id
            await nodes.release_lease(epoch)
            break
        except QuiesceError as error:
            if not error.retryable:
                raise
            await asyncio.sleep(_RELEASE_PAUSE_S)
    # The node removes its checkpoint when the lease ends. Ask for it too, in case the node has missed that.
    with warn_on_error("a checkpoint is not deleted yet", QuiesceError, TimeoutError):
        async with asyncio.timeout(2.0):
            await nodes.delete_checkpoint(node_id, epoch)


class BackupLease:
    """Acquires and renews a lease.

    Attributes:
        epoch: 0 until the lease is granted.
        keeps_serving: the replica was never drained, or is returning to service.
        lost: gets the error when the lease has ended.
    """

    def __init__(self, nodes: DaemonAdmin, runner: JobRunner) -> None:
        self._nodes = nodes
        self._runner = runner
        self._ttl_ms = runner.job.backup.request.lease_ms
        self._ttl_s = self._ttl_ms / 1000
        self._loop = asyncio.get_running_loop()
        # The time of the last request that succeeded, so the lease never ends later here than in the cluster.
        self._renewed_s = 0.0
        self._renew_now = asyncio.Event()
        self.epoch = 0
        self.keeps_serving = False
        self.lost: asyncio.Future[QuiesceError] = self._loop.create_future()

    async def acquire(self) -> None:
        """Acquire the lease on the job's replica. Raises LeaseInUse, ClusterDegraded, or an error of the cluster."""
        job = self._runner.job
        owner = build_lease_owner(job.id, job.attempts)
        self.keeps_serving = not job.backup.drained
        while not self.epoch:
            self._renewed_s = self._loop.time()
            try:
                granted = await self._nodes.acquire_lease(
                    job.backup.node_id,
                    owner,
                    f"snapshot {job.snapshot_id}",
                    self._ttl_ms / 1000,
                    keep_serving=self.keeps_serving,
                    soft=True,
                )
                self.epoch = granted.epoch
            except (LeaseInUse, OutcomeUnknown, DeadlineExceeded):
                lease = await fetch_active_lease(self._nodes)
                if lease is None or not is_own_lease(lease, job):
                    raise
                if (lease.owner, lease.keep_serving) == (owner, self.keeps_serving):
                    # Only the answer was lost.
                    self.epoch = lease.epoch
                else:
                    # An earlier attempt has requested this lease, and it was granted late.
                    await self._nodes.release_lease(lease.epoch)

    @contextlib.contextmanager
    def keep_alive(self) -> Iterator[None]:
        """Renew the lease while the block runs, and end the drain if the job makes no progress for the lease time."""
        tasks = [asyncio.create_task(self._renew_until_lost()), asyncio.create_task(self._end_stalled_drain())]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()

    def return_replica_to_service(self, reason: str) -> None:
        """End the drain at once. The job keeps the lease, and with it the checkpoint."""
        if not self.keeps_serving:
            self.keeps_serving = True
            self._runner.add_event(f"node {self._runner.job.backup.node_id} returns to service: {reason}")
            self._renew_now.set()

    async def renew(self) -> None:
        """Renew the lease. Try until it ends, because hours of work must not be lost to an election.

        Raises:
            LeaseLost: it has ended.
        """
        while (requested_s := self._loop.time()) < (expires_s := self._renewed_s + self._ttl_s):
            try:
                async with asyncio.timeout_at(min(requested_s + self._ttl_s / 3, expires_s)):
                    await self._nodes.renew_lease(self.epoch, self._ttl_ms / 1000, keep_serving=self.keeps_serving)
            except LeaseLost:
                raise
            except (QuiesceError, TimeoutError) as error:
                self._runner.add_event(f"the lease was not renewed yet: {str(error) or 'the cluster does not answer'}")
                await asyncio.sleep(min(self._ttl_s / 15, _MAX_RENEWAL_PAUSE_S))
            else:
                # Two renewals may overlap. The answer to the older one must not shorten the lease.
                self._renewed_s = max(self._renewed_s, requested_s)
                return
        raise LeaseLost(epoch=self.epoch)

    async def _renew_until_lost(self) -> None:
        try:
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(self._renewed_s + self._ttl_s / 3):
                        await self._renew_now.wait()
                self._renew_now.clear()
                await self.renew()
        except LeaseLost as error:
            self.lost.set_result(error)

    async def _end_stalled_drain(self) -> None:
        while (remaining_s := round(self._ttl_s - self._runner.idle_s, 3)) > 0:  # noqa: ASYNC110 - the deadline moves
            await asyncio.sleep(remaining_s)
        cause = "waited for the repository" if self._runner.is_waiting_for_repository else "made no progress"
        self.return_replica_to_service(f"the backup has {cause} for {format_duration(self._ttl_s)}")
