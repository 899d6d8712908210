"""The lease that a backup attempt holds in the cluster.

The lease excludes other backups, keeps the checkpoint from being deleted, and optionally drains the replica. It is
identified by its epoch, the log index at which it was granted. It expires unless it is renewed, so a dead coordinator
cannot keep a replica out of service.

An operator's maintenance lease is separate. It ends the backup's drain, but never the backup's lease.
"""

import asyncio
import contextlib
from collections.abc import Iterator

from quiesce.durations import POLL_S, SLOW_POLL_S
from quiesce.errors import DeadlineExceeded, LeaseInUse, LeaseLost, OutcomeUnknown, QuiesceError
from quiesce.internal.v1.checkpoints_pb2 import SnapshotProgress
from quiesce.text import format_duration
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.node_pb2 import ReplicaLease
from quiesce_coordinator.jobs.backup.cluster import fetch_backup_lease
from quiesce_coordinator.jobs.backup.replicas import describe_maintenance, explain_skipped_drain
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_core.base.waiting import retry
from quiesce_core.server.daemon_client import DaemonAdmin


def build_lease_owner(job_id: str, attempt: int = 1) -> str:
    """Return the owner name that an attempt uses for its lease."""
    return f"backup {job_id} ({attempt})" if attempt > 1 else f"backup {job_id}"


def is_own_lease(lease: ReplicaLease, job: Job) -> bool:
    """Return whether the job's current or an earlier attempt owns a lease. Later attempts belong to a successor."""
    return any(lease.owner == build_lease_owner(job.id, attempt) for attempt in range(1, job.attempts + 1))


async def release_own_lease(nodes: DaemonAdmin, job: Job, epoch: int = 0) -> None:
    """Release the job's backup lease, if it holds one. The nodes then delete their checkpoints.

    `epoch` identifies the lease. Pass 0 if it is unknown, and the lease is looked up first. Transient errors are
    retried forever, so the caller must set a timeout.
    """

    async def release() -> None:
        if epoch:
            await nodes.release_backup_lease(epoch)
        elif (lease := await fetch_backup_lease(nodes)) is not None and is_own_lease(lease, job):
            await nodes.release_backup_lease(lease.epoch)

    await retry(release, QuiesceError, when=lambda error: error.retryable, max_pause_s=POLL_S)


class BackupLease:
    """Acquires and renews a lease.

    Attributes:
        epoch: 0 until the lease is granted.
        keeps_serving: this lease never drained the replica, or its drain is ending.
        lost: a future that resolves to the error when the lease is lost.
    """

    def __init__(self, nodes: DaemonAdmin, runner: JobRunner) -> None:
        self._nodes = nodes
        self._runner = runner
        self._ttl_ms = runner.job.backup.request.lease_ms
        self._ttl_s = self._ttl_ms / 1000
        self._loop = asyncio.get_running_loop()
        # When the last successful request was sent. Counting from there, the lease never expires later here than in
        # the cluster.
        self._renewed_s = 0.0
        self._renew_now = asyncio.Event()
        self._delayed_renewal: asyncio.TimerHandle | None = None
        # Why the job ended its own drain, or an empty string if it has not.
        self._return_reason = ""
        self.epoch = 0
        self.keeps_serving = False
        self.lost: asyncio.Future[QuiesceError] = self._loop.create_future()

    async def acquire(self, *, drain: bool) -> None:
        """Acquire the backup lease on the job's replica, and set `epoch`, which is 0 until the lease is granted.

        Any drain is soft: the replica fails its health checks, but still serves the calls that reach it.

        Raises:
            LeaseInUse: another backup holds the lease.
            ClusterDegraded: the cluster cannot spare the replica.
            QuiesceError: the cluster is unavailable.
        """
        job = self._runner.job
        owner = build_lease_owner(job.id, job.attempts)
        self.keeps_serving = not drain
        while not self.epoch:
            self._renewed_s = self._loop.time()
            try:
                granted = await self._nodes.acquire_backup_lease(
                    job.backup.node_id,
                    owner,
                    f"snapshot {job.snapshot_id}",
                    self._ttl_s,
                    keep_serving=self.keeps_serving,
                )
                self.epoch = granted.epoch
            except LeaseInUse, OutcomeUnknown, DeadlineExceeded:
                # This job may hold the lease despite the error, so check its owner.
                lease = await fetch_backup_lease(self._nodes)
                if lease is None or not is_own_lease(lease, job):
                    raise
                if (lease.owner, lease.keep_serving) == (owner, self.keeps_serving):
                    # The lease was granted, and only the response was lost.
                    self.epoch = lease.epoch
                else:
                    # An earlier request was granted late. Release that lease and try again.
                    await self._nodes.release_backup_lease(lease.epoch)

    @contextlib.contextmanager
    def keep_alive(self) -> Iterator[None]:
        """Renew the lease while the block runs. Stop draining if the job makes no progress for a full lease TTL."""
        tasks = [asyncio.create_task(self._renew_until_lost()), asyncio.create_task(self._end_stalled_drain())]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()

    def return_replica_to_service(self, reason: str, delay_s: float = 0.0) -> None:
        """Stop draining the replica with the next renewal, which is sent after `delay_s` at the latest.

        The job keeps the lease, and therefore the checkpoint.
        """
        if not self.keeps_serving:
            self.keeps_serving = True
            self._return_reason = reason
            self._runner.add_event(f"node {self._runner.job.backup.node_id} returns to service: {reason}")
            self._delayed_renewal = self._loop.call_later(delay_s, self._renew_now.set)

    def follow_drain(self, progress: SnapshotProgress) -> None:
        """Update the job's `drained` and `drain_reason` if the replica reports that its drain has begun or ended."""
        backup = self._runner.job.backup
        in_maintenance = progress.HasField("maintenance_lease")
        # Maintenance ends this lease's drain, even if the replica stays drained.
        has_lost_drain = not self.keeps_serving and (in_maintenance or not progress.drained)
        if progress.drained == backup.drained and not has_lost_drain:
            return

        if not in_maintenance:
            reason = (
                self._return_reason
                or "its drain expired, or was ended by an operator or because another node was not ready"
            )
        elif progress.drained:
            reason = describe_maintenance(progress.maintenance_lease)
        else:
            reason = explain_skipped_drain(progress.maintenance_lease)
        self.keeps_serving = True
        backup.drained = progress.drained
        backup.drain_reason = reason
        priority = "at full speed" if progress.drained else f"at low priority while node {backup.node_id} serves"
        self._runner.add_event(f"the backup continues {priority}: {reason}")

    async def renew(self) -> None:
        """Renew the backup lease, retrying until it expires, so that an election does not waste hours of work.

        Raises:
            LeaseLost: the lease expired or was released.
        """
        if self._delayed_renewal is not None:
            self._delayed_renewal.cancel()
        # Retry soon even if the lease is long, because a renewal is also how a replica returns to service.
        await retry(
            self._request_renewal,
            (QuiesceError, TimeoutError),
            when=lambda error: not isinstance(error, LeaseLost),
            max_pause_s=min(self._ttl_s / 15, SLOW_POLL_S),
        )

    async def _request_renewal(self) -> None:
        requested_s = self._loop.time()
        expires_s = self._renewed_s + self._ttl_s
        if requested_s >= expires_s:
            raise LeaseLost(epoch=self.epoch)

        try:
            # Limit each request to a third of the TTL, so that one that hangs leaves time for a retry.
            async with asyncio.timeout_at(min(requested_s + self._ttl_s / 3, expires_s)):
                await self._nodes.renew_backup_lease(self.epoch, self._ttl_s, keep_serving=self.keeps_serving)
        except (QuiesceError, TimeoutError) as error:
            if not isinstance(error, LeaseLost):
                cause = str(error) or "the cluster is not responding"
                self._runner.add_event(f"could not renew the lease yet: {cause}")
            raise
        # Two renewals can overlap, and a late response to the older one must not shorten the lease.
        self._renewed_s = max(self._renewed_s, requested_s)

    async def _renew_until_lost(self) -> None:
        """Renew the lease after each third of its TTL, or sooner if `_renew_now` is set."""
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
        while (remaining_s := round(self._ttl_s - self._runner.idle_s, 3)) > 0:  # noqa: ASYNC110
            # This is a loop, because any progress postpones the end of the drain.
            await asyncio.sleep(remaining_s)
        cause = "waited for the repository" if self._runner.is_waiting_for_repository else "made no progress"
        self.return_replica_to_service(f"the backup has {cause} for {format_duration(self._ttl_s)}")
