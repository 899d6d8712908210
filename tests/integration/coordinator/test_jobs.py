"""What holds for every kind of job: takeover, repeated requests, and the rights to cancel and to read it."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.errors import RecoveryInterrupted, RequestIdReused, UnknownJob
from quiesce.v1.access_pb2 import ROLE_BACKUP, ROLE_MONITOR, ROLE_OPERATOR
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.drill_job_pb2 import Assertion
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.jobs_pb2 import JOB_STATE_CANCELLED, JOB_STATE_SUCCEEDED, Job, JobProgress, JobRequest, ListJobsRequest
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce.v1.users_pb2 import User
from quiesce_coordinator.api.jobs import JobsService
from quiesce_coordinator.cluster_state.leadership import run_while_leading
from quiesce_coordinator.jobs.backup.backup_handler import build_backup_job
from quiesce_coordinator.jobs.backup.steps import JobTimeouts
from quiesce_coordinator.jobs.drill.drill import DrillTimeouts
from quiesce_coordinator.jobs.drill.drill_handler import DrillHandler, build_drill_job
from quiesce_coordinator.jobs.recovery.recovery_handler import RecoveryHandler, build_recovery_job
from quiesce_core.server.access import CALLER, Caller, get_required_right
from quiesce_core.server.shares import AdmissionController
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.drills import FakeTemporaryCluster, put_snapshot
from tests.support.coordinator.parts import AnyRepositories, LeadingJobs, make_statement_search, new_repository

pytestmark = pytest.mark.extended

VIRTUAL_TIME = True
every_kind = pytest.mark.parametrize("kind", ["backup", "recovery", "undo", "drill"])


class GatedJobs:
    """A cluster whose jobs cannot end until `gate` is set."""

    def __init__(self, directory: Path) -> None:
        self.cluster = BackupCluster(directory)
        self.repository = new_repository(directory)
        self.drilled_repository = new_repository(directory / "drilled")
        put_snapshot(self.drilled_repository, "s1")
        self.temporary = FakeTemporaryCluster()
        self.gate = self.temporary.gate = self.cluster.worker_may_end
        self.gate.clear()
        self.ended: list[Job] = []

    async def run_recovery(self, _job: Job, _document: object, stop: asyncio.Future[str]) -> AsyncIterator[JobProgress]:
        await async_until(lambda: stop.done() or self.gate.is_set())
        if stop.done():
            raise RecoveryInterrupted(detail="killed")
        yield JobProgress(job=Job(state=JOB_STATE_SUCCEEDED))

    async def start_coordinator(self, **options: Any) -> LeadingJobs:
        client = self.cluster.async_client
        processes = Mock(run=self.run_recovery, choose_snapshot=AsyncMock())
        repositories = AnyRepositories(self.drilled_repository)
        handlers = [
            RecoveryHandler(client, processes, AdmissionController("")),
            DrillHandler(
                client,
                repositories,
                make_statement_search(self.cluster, repositories),
                lambda: self.temporary,
                DrillTimeouts(),
            ),
        ]
        coordinator = LeadingJobs(
            self.cluster, repository=self.repository, other_handlers=handlers, timeouts=JobTimeouts(), **options
        )
        coordinator.jobs.add_end_listener(self.ended.append)
        coordinator.start()
        await coordinator.jobs.ready.wait()
        return coordinator


def build_job(kind: str, **fields: Any) -> Job:
    fields["request_id"] = "mine"
    if kind == "backup":
        return build_backup_job(CreateBackupRequest(**fields))
    if kind == "drill":
        return build_drill_job(
            RunDrillRequest(snapshot_id="s1", assertions=[Assertion(database="shop", query="secret")], **fields)
        )
    fields |= {"undo": {"statement_ids": [1]}} if kind == "undo" else {"selection": {"where": "secret"}}
    return build_recovery_job(RecoverRequest(database="shop", **fields), "")


@every_kind
async def test_users_do_not_share_request_ids(tmp_path: Path, kind: str) -> None:
    site = GatedJobs(tmp_path)
    site.gate.set()
    coordinator = await site.start_coordinator()
    job_ids = []
    for user in ("ada", "bob", "ada"):
        job = build_job(kind)
        job.user = user
        job_ids.append(await coordinator.jobs.start(job))
        await coordinator.wait_for_end(job_ids[-1])
    assert job_ids[0] == job_ids[2] != job_ids[1]


@pytest.mark.long
@every_kind
@pytest.mark.parametrize("end", ["die", "stop", "goes on unaware"])
async def test_next_coordinator_takes_over(tmp_path: Path, kind: str, end: str) -> None:
    site = GatedJobs(tmp_path)
    # The lease never expires locally, so the coordinator learns of the takeover only from the cluster.
    old = await site.start_coordinator(ttl_ms=1 << 40)
    job_id = await old.jobs.start(build_job(kind))
    watcher = asyncio.create_task(old.wait_for_end(job_id))
    await asyncio.sleep(1)
    if end != "goes on unaware":
        await getattr(old, end)()
    new = await site.start_coordinator(name="two")
    assert await new.jobs.start(build_job(kind)) == job_id
    with pytest.raises(RequestIdReused):
        await new.jobs.start(build_job(kind, repository="other"))
    if runner := old.jobs.find_runner(job_id):
        runner.cancel("it must neither end the job nor take it back")
    with pytest.raises((errors.JobTakenOver, errors.CoordinatorNotLeader)):
        await watcher
    await asyncio.sleep(3)
    site.gate.set()
    job = await new.wait_for_end(job_id)
    assert (job.state, job.attempts, site.cluster.lease) == (JOB_STATE_SUCCEEDED, 2, None)
    assert site.ended == await new.jobs.list_jobs() == [job]
    assert not old.leadership.is_leader


@every_kind
@pytest.mark.parametrize(
    ("role", "databases", "cancels"),
    [
        (ROLE_MONITOR, [], ""),
        (ROLE_BACKUP, [], "backup"),
        (ROLE_OPERATOR, [], "backup recovery undo"),
        (ROLE_OPERATOR, ["shop"], "recovery undo"),
        (ROLE_OPERATOR, ["other"], ""),
    ],
)
async def test_each_kind_has_its_rights(
    tmp_path: Path, kind: str, role: Any, databases: list[str], cancels: str
) -> None:
    jobs = (await GatedJobs(tmp_path).start_coordinator()).jobs
    service = JobsService(jobs)
    request = JobRequest(job_id=await jobs.start(build_job(kind)))
    CALLER.set(caller := Caller.from_user(User(roles=[role], databases=databases)))
    listed = (await service.List(ListJobsRequest(), None)).jobs
    if kind in ("recovery", "undo") and databases == ["other"]:
        assert not listed
        for call in (service.Get(request, None), anext(service.Watch(request, None))):
            with pytest.raises(UnknownJob):
                await call
    else:
        for job in (listed[0], await service.Get(request, None), (await anext(service.Watch(request, None))).job):
            assert ("secret" in str(job), job.request_digest) == (False, b"")
    with contextlib.suppress(errors.NotAllowed, UnknownJob, errors.InvalidRequest):
        caller.authorize_request(request, get_required_right("/quiesce.v1.Jobs/Cancel"))
        assert (await service.Cancel(request, None)).state == JOB_STATE_CANCELLED
    assert (await jobs.find_job(request.job_id)).cancelling == (kind in cancels)


@pytest.mark.parametrize("requester", ["", "other"], ids=["schedule", "other user"])
async def test_backup_role_cannot_cancel_the_backups_of_others(tmp_path: Path, requester: str) -> None:
    jobs = (await GatedJobs(tmp_path).start_coordinator()).jobs
    job = build_job("backup")
    job.user = requester
    request = JobRequest(job_id=await jobs.start(job))
    CALLER.set(Caller.from_user(User(name="cron", roles=[ROLE_BACKUP])))
    with pytest.raises(errors.NotAllowed):
        await JobsService(jobs).Cancel(request, None)
    CALLER.set(Caller.from_user(User(name="olga", roles=[ROLE_OPERATOR])))
    cancelled = await JobsService(jobs).Cancel(request, None)
    assert cancelled.state == JOB_STATE_CANCELLED


async def test_leader_loop_that_returns_ends_the_daemon(tmp_path: Path) -> None:
    coordinator = await GatedJobs(tmp_path).start_coordinator()
    with pytest.raises(AssertionError, match="returned unexpectedly"):
        await run_while_leading(coordinator.leadership, [AsyncMock()])
