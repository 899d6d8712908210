"""Protects a backup's uploads from garbage collection for the lifetime of its job.

Until the manifest is written, nothing references the uploaded packs. The job therefore registers as a writer, which
stores markers in the repository.

The registration belongs to the job, not to a worker, an attempt or a coordinator. Each attempt writes a marker with the
same id, and the markers are removed only when the job finishes, so no failure leaves the packs unprotected even
briefly. See "Writers" in docs/formats/repository.md.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Iterator

import structlog

from quiesce.errors import QuiesceError
from quiesce.text import clock_ms
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.waiting import run_periodically
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.maintenance.garbage import WriterRegistration, unlist_recent_garbage

log = structlog.get_logger("jobs")

# How often to check whether a renewal is due. The registration lasts for a day, and is renewed after three hours.
_RENEWAL_POLL_S = 600.0


class JobWriter:
    """The writer registration of one backup job. `id` is the same on all coordinators."""

    def __init__(self, runner: JobRunner, repository: RepositoryHandle, cluster_id: str) -> None:
        self._runner = runner
        self._repository = repository
        self._registration: WriterRegistration | None = None
        # Include the cluster id, because scheduled jobs have the same ids in every cluster. Use a hash, because job ids
        # can contain dots, which a marker's subject must not.
        self.id = "job-" + hashlib.sha256(f"{cluster_id} {runner.job.id}".encode()).hexdigest()[:24]

    async def announce(self) -> None:
        """Write the writer marker for the current attempt. Raises RepositoryUnusable or RepositoryFull."""
        job = self._runner.job
        is_first_attempt = job.attempts == 1

        def write_marker(repository: Repository) -> WriterRegistration:
            registration = WriterRegistration(repository, self.id, clock_ms)
            if not is_first_attempt:
                # If no coordinator ran for a day, the registration expired, and our packs may now be listed as garbage.
                unlist_recent_garbage(repository.objects, job.started_ms, clock_ms())
            return registration

        self._registration = await self._repository.run(write_marker, on_progress=self._runner.report_progress)

    @contextlib.contextmanager
    def keep_alive(self) -> Iterator[None]:
        """Renew the registration while the block runs, whatever the job is doing."""
        task = asyncio.create_task(run_periodically(self._renew_if_due, _RENEWAL_POLL_S))
        try:
            yield
        finally:
            task.cancel()

    async def _renew_if_due(self) -> None:
        if self._registration is not None:
            with warn_on_error("could not renew the writer marker of a backup", QuiesceError, job=self._runner.job.id):
                await self._repository.run_blocking(self._registration.renew_if_due)

    async def release(self, timeout_s: float) -> None:
        """Remove the markers of all attempts. A failure is only logged, because markers expire after a day."""
        if self._registration is None and self._runner.job.attempts == 1:
            return
        try:
            async with asyncio.timeout(timeout_s):
                # After a takeover this commit never returns, so a former leader cannot remove its successor's markers.
                await self._runner.commit()
                if self._registration is not None:
                    await self._repository.run_blocking(self._registration.release)
                else:
                    await self._repository.run(lambda opened: markers.open_writers(opened.objects).remove_all(self.id))
        except (QuiesceError, TimeoutError) as error:
            log.warning("could not remove the writer markers of a backup", job=self._runner.job.id, error=repr(error))
