"""A coordinator's policies, scheduler and backups on an in-process cluster, with a fake clock for the schedules."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import nullcontext
from typing import Any

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.client import AsyncCoordinator
from quiesce.client.coordinator.calls import remove_version_mark
from quiesce.v1 import backups_pb2_grpc, jobs_pb2_grpc, policies_pb2_grpc
from quiesce.v1.jobs_pb2 import JobState
from quiesce_coordinator.api.jobs import BackupsService, JobsService
from quiesce_coordinator.api.policies import PoliciesService
from quiesce_coordinator.repositories.access import Repositories, RepositoryHandle
from quiesce_coordinator.scheduling.scheduler import Scheduler
from quiesce_coordinator.upkeep.queue import WorkQueue
from tests.support.cluster.backups import BackupCluster
from tests.support.cluster.network import MemoryServer
from tests.support.coordinator.parts import LeadingJobs, make_context

MINUTE = 60_000
HOUR = 60 * MINUTE
# A whole hour, Unix milliseconds.
START = 1_795_000_000_000 // HOUR * HOUR


class TwoSites(Repositories):
    """With `offsite_timeout`, the repository `offsite` hangs until that event is set."""

    offsite_timeout: asyncio.Event | None = None

    def get(self, name: str) -> RepositoryHandle:
        repository: Any = super().get(name)
        if repository.name == "offsite":
            repository.find_stall = self.find_stall
        return repository

    async def find_stall(self) -> errors.RepositoryStalled | None:
        if self.offsite_timeout is None:
            return None
        await self.offsite_timeout.wait()
        return errors.RepositoryStalled(repository="offsite", seconds=15)


class Coordinator:
    """The jobs, policies and scheduler of one coordinator; `time_ms` is its clock for schedules."""

    def __init__(self, cluster: BackupCluster, repository: str, name: str = "one", ttl_ms: int = 1_000) -> None:
        self.time_ms = START + 1
        self.cluster = cluster
        names = {"default": repository, "offsite": f"{repository}-offsite"}
        self.repositories = TwoSites(cluster.async_client, names, list_authority_fingerprints=list)
        self.leading = LeadingJobs(cluster, name=name, ttl_ms=ttl_ms, repositories=self.repositories)
        context = make_context(cluster, self.repositories, lambda: self.time_ms)
        self.jobs = self.leading.jobs
        self.policies = context.policies
        self.incidents = context.incidents
        self.published = list[str]()
        self.scheduler = Scheduler(
            context.policies,
            context.repositories,
            self.jobs,
            context.clock,
            lambda policy_name, _: self.published.append(policy_name),
        )
        self.service = PoliciesService(context, WorkQueue(context), self.scheduler, admit=nullcontext)
        self.dead = False

    async def start(self, *, leads: bool = True) -> None:
        self.leading.start(self.scheduler.run)
        if leads:
            await self.jobs.ready.wait()

    async def start_extra_run(self, policy_name: str) -> str:
        """Start a run of a policy now, as the repository monitor does, and return the id of its current run."""
        await self.scheduler.start_extra_backup(policy_name, "the test needs a snapshot")
        return (await self.policies.find_policy(policy_name)).value.backups.run_id

    def at(self, time_ms: int) -> None:
        self.time_ms = time_ms
        Scheduler.wake(self.scheduler)

    async def die(self) -> None:
        """Simulate a crash, which releases no leases."""
        self.dead = True
        await self.leading.die()


@contextlib.asynccontextmanager
async def serving(coordinator: Coordinator, *, leads: bool = True) -> AsyncIterator[AsyncCoordinator]:
    async def remove_mark(request: object) -> None:
        # In a daemon, the forwarder does this.
        remove_version_mark(request)

    server = MemoryServer(hook_builders=[lambda _: remove_mark])
    policies_pb2_grpc.add_PoliciesServicer_to_server(coordinator.service, server.grpc)
    backups_pb2_grpc.add_BackupsServicer_to_server(
        BackupsService(coordinator.jobs, coordinator.leading.backups, check_label=lambda _: None), server.grpc
    )
    jobs_pb2_grpc.add_JobsServicer_to_server(JobsService(coordinator.jobs), server.grpc)
    await coordinator.start(leads=leads)
    async with AsyncCoordinator(server.address) as client:
        try:
            yield client
        finally:
            if not coordinator.dead:
                await coordinator.leading.stop()
            server.close()


async def list_job_ids(coordinator: Coordinator, state: str = "succeeded") -> list[str]:
    return sorted(
        job.id
        for job in await coordinator.jobs.list_jobs()
        if job.state == JobState.Value(f"JOB_STATE_{state.upper()}")
    )


async def wait_for_jobs(coordinator: Coordinator, count: int, state: str = "succeeded") -> list[str]:
    """Wait until `count` jobs are in `state` and no policy is running."""

    async def are() -> bool:
        idle = not any(entry.value.backups.table.running for entry in await coordinator.policies.load_all())
        return idle and len(await list_job_ids(coordinator, state)) == count

    await async_until(are, every_s=0.2)
    return await list_job_ids(coordinator, state)
