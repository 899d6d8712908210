"""Protects a backup's uploads from garbage collection for the lifetime of its job.

Until the manifest is written, nothing references the uploaded packs. The job therefore holds a writer lease, which is
stored as markers in the repository. It is unrelated to the lease that drains the replica.

The writer lease belongs to the job, not to a worker, an attempt or a coordinator. Each attempt writes a marker with the
same id, and the lease is released only when the job finishes, so no failure leaves the packs unprotected even briefly.
See "Writers" in docs/formats/repository.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Iterator

import structlog

from quiesce.errors import QuiesceError
from quiesce.text import clock_ms
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.maintenance.garbage import WriterLease, unlist_recent_garbage

log = structlog.get_logger("jobs")

# How often to check whether a renewal is due. The lease lasts for a day, and is renewed after three hours.
_RENEWAL_POLL_S = 600.0


class JobWriter:
    """The writer lease of one backup job. `id` is the same on all coordinators."""

    def __init__(self, runner: JobRunner, repository: RepositoryHandle, cluster_id: str) -> None:
        self._runner = runner
        self._repository = repository
        self._lease: WriterLease | None = None
        # Include the cluster id, because scheduled jobs have the same ids in every cluster. Use a hash, because job ids
        # can contain dots, which a marker's subject must not.
        self.id = "job-" + hashlib.sha256(f"{cluster_id} {runner.job.id}".encode()).hexdigest()[:24]

    async def announce(self) -> None:
        """Write the writer marker for the current attempt. Raises RepositoryUnusable or RepositoryFull."""
        job = self._runner.job
        is_first_attempt = job.attempts == 1

        def write_marker(repository: Repository) -> WriterLease:
            lease = WriterLease(repository, self.id, clock_ms)
            if not is_first_attempt:
                # If no coordinator ran for a day, the lease expired, and our packs may now be listed as garbage.
                unlist_recent_garbage(repository.objects, job.started_ms, clock_ms())
            return lease

        self._lease = await self._repository.run(write_marker, on_progress=self._runner.report_progress)

    @contextlib.contextmanager
    def keep_alive(self) -> Iterator[None]:
        """Renew the lease while the block runs, whatever the job is doing."""
        task = asyncio.create_task(self._renew_periodically())
        try:
            yield
        finally:
            task.cancel()

    async def _renew_periodically(self) -> None:
        job_id = self._runner.job.id
        while True:
            await asyncio.sleep(_RENEWAL_POLL_S)
            try:
                if self._lease is not None:
                    await self._repository.run_blocking(self._lease.renew_if_due)
            except QuiesceError as error:
                log.warning(
                    "could not renew the writer marker of a backup; will retry", job=job_id, error=error.message()
                )

    async def release(self, timeout_s: float) -> None:
        """Remove the markers of all attempts. A failure is only logged, because markers expire after a day."""
        if self._lease is None and self._runner.job.attempts == 1:
            return
        try:
            async with asyncio.timeout(timeout_s):
                # After a takeover this commit never returns, so a former leader cannot remove its successor's markers.
                await self._runner.commit()
                if self._lease is not None:
                    await self._repository.run_blocking(self._lease.release)
                else:
                    await self._repository.run(lambda opened: markers.open_writers(opened.objects).remove_all(self.id))
        except (QuiesceError, TimeoutError) as error:
            log.warning("could not remove the writer markers of a backup", job=self._runner.job.id, error=repr(error))
