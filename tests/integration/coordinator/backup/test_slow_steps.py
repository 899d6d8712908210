"""A step of a backup that grows with the data fails only for lack of progress."""

import asyncio
import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.jobs_pb2 import JOB_STATE_FAILED, JOB_STATE_SUCCEEDED, Job
from quiesce_core.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_node.raft.node import ConsensusStatus
from tests.support.cluster.backups import BackupCluster
from tests.support.cluster.log import InstantConsensus
from tests.support.coordinator.parts import POLICY, LeadingJobs, new_repository
from tests.support.virtual_time import ThreadGate

VIRTUAL_TIME = True
TIMEOUTS = replace(POLICY, check_ms=2_000, stall_ms=2_000, attempts=1)
STEP_S = 8

pytestmark = [pytest.mark.extended, pytest.mark.parametrize("makes_progress", [True, False])]


async def run_backup(cluster: BackupCluster, directory: Path) -> Job:
    leading = LeadingJobs(cluster, timeouts=TIMEOUTS)
    leading.start()
    await leading.jobs.ready.wait()
    runner = await leading.start_backup(CreateBackupRequest(), new_repository(directory))
    async for _ in runner.feed.subscribe():
        pass
    await leading.stop()
    return runner.job


def check_outcome(job: Job, step: str, *, makes_progress: bool) -> None:
    assert job.state == (JOB_STATE_SUCCEEDED if makes_progress else JOB_STATE_FAILED)
    assert (job.ended_ms - job.started_ms >= STEP_S * 1000) is makes_progress
    assert makes_progress or any(event.step == step and "2 s" in event.text for event in job.events), job.events


async def test_replica_with_a_backlog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, makes_progress: bool) -> None:
    cluster = BackupCluster(tmp_path)
    loop = asyncio.get_running_loop()
    for number in range(STEP_S):
        await cluster.async_client.create_database(f"backlog{number}")
    started_s = loop.time()

    get_status = InstantConsensus.get_status

    def report_backlog(consensus: InstantConsensus) -> ConsensusStatus:
        status = get_status(consensus)
        if cluster.list_checkpoints() and (elapsed_s := int(loop.time() - started_s)) <= STEP_S:
            return dataclasses.replace(status, applied_index=elapsed_s if makes_progress else 1)
        return status

    monkeypatch.setattr(InstantConsensus, "get_status", report_backlog)
    check_outcome(await run_backup(cluster, tmp_path), "snapshot", makes_progress=makes_progress)


def read_object(repository: Repository, *_: object, **__: object) -> None:
    repository.objects.get_size(storage.FORMAT)


def lock_object(*_: object, on_locked: Callable[[], None]) -> None:
    on_locked()


@pytest.mark.parametrize(
    ("step", "method", "work"),
    [
        ("check", "list_snapshots", read_object),
        ("publish", "publish_manifest", read_object),
        ("publish", "publish_manifest", lock_object),
    ],
)
async def test_repository_with_many_objects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str, method: str, work: Any, makes_progress: bool
) -> None:
    loop = asyncio.get_running_loop()
    real_method = getattr(Repository, method)

    def work_slowly(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(Repository, method, real_method)
        for _ in range(STEP_S + 1):
            gate = ThreadGate()
            loop.call_soon_threadsafe(loop.call_later, 1, gate.set)
            gate.wait()
            if makes_progress:
                work(*arguments, **options)
        return real_method(*arguments, **options)

    monkeypatch.setattr(Repository, method, work_slowly)
    job = await run_backup(BackupCluster(tmp_path), tmp_path)
    # The thread of a failed step must end before the event loop does.
    await asyncio.sleep(2 * STEP_S)
    check_outcome(job, step, makes_progress=makes_progress)
