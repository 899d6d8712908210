"""Protects the uploads of a backup from garbage collection for as long as its job lives.

The writer lease in the repository belongs to the job, and not to a worker, an attempt or a coordinator. Each attempt
announces the job again under the same id, and only the end of the job releases the lease. So no failure leaves the
packs unprotected, not even for a moment. docs/formats/repository.md, "Writers", has the rules.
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

# How often a renewal is tried if it is due. It is due after three hours, and the lease lasts for a day.
_RENEWAL_POLL_S = 600.0


class JobWriter:
    """The writer lease of one backup job. `id` is the same on all coordinators."""

    def __init__(self, runner: JobRunner, repository: RepositoryHandle, cluster_id: str) -> None:
        self._runner = runner
        self._repository = repository
        self._lease: WriterLease | None = None
        # The runs of policies have the same ids in all clusters, and the subject of a note must have no dot.
        self.id = "job-" + hashlib.sha256(f"{cluster_id} {runner.job.id}".encode()).hexdigest()[:24]

    async def announce(self) -> None:
        """Write a note for the current attempt. Raises RepositoryUnusable or RepositoryFull if that fails."""
        job = self._runner.job
        is_first_attempt = job.attempts == 1

        def write_note(repository: Repository) -> WriterLease:
            lease = WriterLease(repository, self.id, clock_ms)
            if not is_first_attempt:
                # If no coordinator ran for a day, the lease has expired, and a collector may have listed the packs.
                unlist_recent_garbage(repository.objects, job.started_ms, clock_ms())
            return lease

        self._lease = await self._repository.run(write_note, on_progress=self._runner.report_progress)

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
                log.warning("the writer note of a backup was not renewed yet", job=job_id, error=error.message())

    async def release(self, timeout_s: float) -> None:
        """Remove the notes of all attempts, because the job ends. A failure is only logged: they expire in a day."""
        if self._lease is None and self._runner.job.attempts == 1:
            return
        try:
            async with asyncio.timeout(timeout_s):
                # If another coordinator has taken over the job, this one stops here.
                await self._runner.commit()
                if self._lease is not None:
                    await self._repository.run_blocking(self._lease.release)
                else:
                    await self._repository.run(lambda opened: markers.open_writers(opened.objects).remove_all(self.id))
        except (QuiesceError, TimeoutError) as error:
            log.warning("the writer notes of a backup were not removed", job=self._runner.job.id, error=repr(error))
