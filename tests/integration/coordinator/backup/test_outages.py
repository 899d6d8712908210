"""The steps in which the coordinator uses a bucket outlast an outage that is longer than their timeouts."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from dev.harness.s3_proxy import Fault, Outage, Proxy
from dev.harness.s3_server import S3Server
from dev.harness.waiting import async_until
from quiesce.errors import RepositoryUnreachable
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.jobs_pb2 import JOB_STATE_FAILED, JOB_STATE_SUCCEEDED
from quiesce_coordinator.jobs.runner import JobRunner
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import POLICY, AnyRepositories, LeadingJobs
from tests.support.repository.timeouts import set_store_timeouts

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("s3")]
STEP_MS = 5_000
TIMEOUTS = replace(POLICY, lease_ms=30_000, check_ms=STEP_MS, stall_ms=STEP_MS, settle_ms=STEP_MS)


@pytest.fixture
def bucket(s3: S3Server, proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> str:
    set_store_timeouts(monkeypatch, outage_s=60, short_outage_s=0.1, max_pause_s=0.2)
    return s3.address(os.urandom(8).hex(), proxy.endpoint)


@pytest.fixture
async def leading(tmp_path: Path) -> AsyncIterator[LeadingJobs]:
    jobs = LeadingJobs(BackupCluster(tmp_path), timeouts=TIMEOUTS, ttl_ms=30_000)
    jobs.start()
    await jobs.jobs.ready.wait()
    yield jobs
    await jobs.stop()


async def outlast_step_timeout(runner: JobRunner, step: str) -> None:
    await async_until(lambda: runner.visible_job.progress.repository_wait.elapsed_ms > STEP_MS or runner.job.ended_ms)
    assert runner.job.step == step, runner.job


@pytest.mark.long
@pytest.mark.parametrize(("step", "path"), [("check", "/writers/"), ("publish", "/snapshots/")])
async def test_step_waits_for_the_bucket(leading: LeadingJobs, bucket: str, proxy: Proxy, step: str, path: str) -> None:
    with proxy.failing(Fault.UNAVAILABLE, "PUT", path):
        runner = await leading.start_backup(CreateBackupRequest(), bucket)
        await outlast_step_timeout(runner, step)
    job = await leading.wait_for_end(runner.job.id)
    assert (job.state, job.attempts) == (JOB_STATE_SUCCEEDED, 1)


async def test_wrong_address_of_a_new_bucket_is_not_waited_for(leading: LeadingJobs, bucket: str, proxy: Proxy) -> None:
    with proxy.interrupted(Outage.REFUSED):
        runner = await leading.start_backup(CreateBackupRequest(), bucket)
        job = await asyncio.wait_for(leading.wait_for_end(runner.job.id), 30)
    assert (job.state, job.error.reason) == (JOB_STATE_FAILED, RepositoryUnreachable.reason)


async def test_policy_waits_for_an_outage_before_it_starts_a_job(
    bucket: str, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = AnyRepositories().get(bucket)
    await repository.check_writable()
    with proxy.interrupted(Outage.UNAVAILABLE):
        probe = asyncio.create_task(repository.find_stall())
        assert not (await asyncio.wait([probe], timeout=0.5))[0]
    assert await probe is None
    set_store_timeouts(monkeypatch, outage_s=0.3)
    with proxy.interrupted(Outage.UNAVAILABLE):
        assert isinstance(await repository.find_stall(), RepositoryUnreachable)
