"""If the coordinator of a job dies, is suspended or is stopped, another coordinator took over the job."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.v1.backup_job_pb2 import BackupReport, CreateBackupRequest
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JOB_STATE_FAILED, JOB_STATE_RUNNING, JOB_STATE_SUCCEEDED, Job
from quiesce_coordinator.cluster_state.documents import StoredDocument
from quiesce_coordinator.cluster_state.job_store import MAX_ENDED_JOBS, JobStore
from quiesce_coordinator.jobs.backup.history import find_recently_failed_nodes
from quiesce_coordinator.jobs.backup.steps import BackupStep
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.threads import MAX_THREADS, BackgroundThreads
from quiesce_core.server.daemon_client import DaemonAdmin
from tests.support.cluster import InProcessCluster
from tests.support.cluster.backups import BackupCluster
from tests.support.cluster.faults import hang
from tests.support.coordinator.parts import AnyRepositories, LeadingJobs, make_draft, new_repository, start_for_caller
from tests.support.virtual_time import ThreadGate

pytestmark = pytest.mark.extended

VIRTUAL_TIME = True


async def start_job(
    cluster: InProcessCluster, repository: str, step: str, name: str = "one"
) -> tuple[LeadingJobs, JobRunner]:
    """Have a coordinator run a backup to a step, and hold it there."""
    one = LeadingJobs(cluster, name=name)
    one.start()
    await one.jobs.ready.wait()
    running = await one.start_backup(CreateBackupRequest(lease_ms=5_000), repository)
    await async_until(lambda: running.job.step == step)
    await asyncio.sleep(0.1)
    await running.commit()
    return one, running


async def wait_for_job_end(jobs: LeadingJobs, job_id: str) -> Job:
    async def find_ended_job() -> Job | None:
        job = await jobs.jobs.find_job(job_id)
        return None if is_unfinished(job) else job

    ended: Job = await async_until(find_ended_job, 120, every_s=0.2)
    return ended


HOLD = {
    "check": (RepositoryHandle, "check_writable"),
    "choose": (DaemonAdmin, "statuses"),
    "acquire": (DaemonAdmin, "acquire_backup_lease"),
    "checkpoint": (DaemonAdmin, "checkpoint"),
    "snapshot": (DaemonAdmin, "take_snapshot"),
    "fence": (DaemonAdmin, "renew_backup_lease"),
    "publish": (RepositoryHandle, "publish_draft"),
    "release": (DaemonAdmin, "release_backup_lease"),
}


@pytest.mark.long
@pytest.mark.parametrize("step", HOLD)
async def test_another_coordinator_resumes_from_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    cluster = BackupCluster(tmp_path)
    repository = new_repository(tmp_path)

    owner, name = HOLD[step]
    with monkeypatch.context() as held:
        if step == "choose":
            held.setattr("quiesce_coordinator.jobs.backup.attempt.RECENT_READ_S", 0)
            # The repository check also requests the statuses, so hang only after it has written the job's marker.
            held.setitem(cluster.hooks, name, lambda: Path(repository, "writers").exists() and hang())
        elif owner is DaemonAdmin:
            held.setitem(cluster.hooks, name, hang)
        else:
            held.setattr(owner, name, hang)
        one, running = await start_job(cluster, repository, step)
        await one.die()
    assert is_unfinished(running.visible_job)
    two = LeadingJobs(cluster, name="two")
    two.start()
    record = await wait_for_job_end(two, running.job.id)
    assert record.state == JOB_STATE_SUCCEEDED, record
    assert len(await two.snapshots.get(repository).list_snapshots()) == 1
    assert len(cluster.drained) == (2 if step in ("checkpoint", "snapshot", "fence", "publish") else 1)
    assert cluster.lease is None
    assert any("took over the job" in event.text for event in record.events)
    await two.stop()


async def test_a_publication_that_comes_late_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = BackupCluster(tmp_path)
    repository = new_repository(tmp_path)
    late: list[tuple[object, ...]] = []

    async def never(_: RepositoryHandle, *arguments: object) -> None:
        late.append(arguments)
        await asyncio.Event().wait()

    with monkeypatch.context() as held:
        held.setattr(RepositoryHandle, "publish_draft", never)
        one, running = await start_job(cluster, repository, "publish")
        await async_until(lambda: late)
        await one.die()
    two = LeadingJobs(cluster, name="two")
    two.start()
    assert (await wait_for_job_end(two, running.job.id)).state == JOB_STATE_SUCCEEDED
    [before] = await two.snapshots.get(repository).list_snapshots()
    with pytest.raises(errors.LeaseLost):
        await one.snapshots.get(repository).publish_draft(*late[0])
    assert await two.snapshots.get(repository).list_snapshots() == [before]
    await two.stop()


async def test_job_restarts_after_lease_expired(tmp_path: Path) -> None:
    cluster = BackupCluster(tmp_path)
    repository = new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await start_job(cluster, repository, "snapshot")
    await one.die()
    cluster.expire_lease()
    cluster.worker_may_end.set()
    two = LeadingJobs(cluster, name="two")
    two.start()
    assert (await wait_for_job_end(two, running.job.id)).state == JOB_STATE_SUCCEEDED
    assert len(cluster.drained) == 2
    await two.stop()


async def test_a_job_that_another_coordinator_took_for_a_moment_is_resumed(tmp_path: Path) -> None:
    cluster = BackupCluster(tmp_path)
    repository = new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await start_job(cluster, repository, "snapshot")
    # Simulate another coordinator that updated the job and then lost leadership.
    journal = history(cluster)
    [entry] = await journal.list_newest_first()
    await journal.compare_and_set(entry, replace(entry.value, attempts=2))
    cluster.worker_may_end.set()
    assert (await wait_for_job_end(one, running.job.id)).state == JOB_STATE_SUCCEEDED
    assert is_unfinished(running.visible_job)
    assert len(await one.snapshots.get(repository).list_snapshots()) == 1
    await one.stop()


@pytest.mark.long
@pytest.mark.parametrize(("takeovers", "state"), [(20, JOB_STATE_SUCCEEDED), (21, JOB_STATE_FAILED)])
async def test_backup_survives_twenty_takeovers(tmp_path: Path, takeovers: int, state: int) -> None:
    cluster = BackupCluster(tmp_path)
    cluster.hooks["checkpoint"] = hang
    one, running = await start_job(cluster, new_repository(tmp_path), "checkpoint")
    for count in range(1, takeovers + 1):
        await async_until(lambda count=count: cluster.calls["checkpoint"] == count)
        await one.die()
        one.start()
    del cluster.hooks["checkpoint"]
    job = await wait_for_job_end(one, running.job.id)
    assert (job.state, job.backup.failed_attempts, cluster.lease) == (state, 0, None)
    await one.stop()


async def test_publication_is_reported_unknown_if_repository_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = BackupCluster(tmp_path)
    repository = new_repository(tmp_path)

    async def never(*_: object, **__: object) -> None:
        await asyncio.Event().wait()

    with monkeypatch.context() as held:
        held.setattr(RepositoryHandle, "publish_draft", never)
        one, running = await start_job(cluster, repository, "publish")
        await one.die()
    Path(repository).rename(tmp_path / "away")  # noqa: ASYNC240
    two = LeadingJobs(cluster, name="two")
    two.start()
    found = await wait_for_job_end(two, running.job.id)
    assert found.state == JOB_STATE_FAILED
    assert "quiesce snapshots" in str(build_job_error(found))
    assert cluster.lease is None
    await two.stop()


async def test_late_write_of_previous_coordinator_leaves_no_orphaned_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = BackupCluster(tmp_path)
    repository = new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await start_job(cluster, repository, "snapshot")
    await one.die()
    advance = JobStore.update_jointly
    words = ["it writes", "and once more"]

    async def overtaken(self: JobStore, entry: StoredDocument[Job], value: Job, renewal: Any) -> Any:
        if words:
            # The old coordinator's write was still in flight when its successor read the job.
            [stored] = await self.list_newest_first()
            await self.compare_and_set(stored, replace(stored.value, step=words.pop()))
        return await advance(self, entry, value, renewal)

    monkeypatch.setattr(JobStore, "update_jointly", overtaken)
    cluster.worker_may_end.set()
    two = LeadingJobs(cluster, name="two")
    two.start()
    record = await wait_for_job_end(two, running.job.id)
    assert record.state == JOB_STATE_SUCCEEDED, record
    assert not words
    await two.jobs.ready.wait()
    # The result is stored shortly before the next job is allowed to start.
    await async_until(lambda: two.jobs.find_runner(record.id) is None)
    assert (await two.start_backup(CreateBackupRequest(lease_ms=5_000), repository)).job.id != record.id


SNAPSHOT = "20261123T001203Z-00abcd"


def make_job(job_id: str = "job-1", **changes: Any) -> Job:
    return Job(**{"id": job_id, "state": JOB_STATE_RUNNING, "started_ms": 1_795_000_000_000, **changes})


def replace(job: Job, **changes: Any) -> Job:
    return Job.FromString(job.SerializeToString() + Job(**changes).SerializeToString())


def make_finished_job(**changes: Any) -> Job:
    return make_job(state=JOB_STATE_SUCCEEDED, **changes)


def history(cluster: InProcessCluster) -> JobStore:
    return JobStore(cluster.async_client, JOB_KIND_BACKUP)


async def test_unchanged_job_is_decoded_once() -> None:
    store = history(InProcessCluster())
    await store.put(None, make_finished_job())
    [first], [second] = await store.list_newest_first(), await store.list_newest_first()
    assert first.value == make_finished_job()
    assert first.value is second.value


def test_failed_node_is_avoided_until_backup_succeeds_on_it() -> None:
    def backup(state: str, node: int, *failed: int) -> Job:
        return make_job(state=f"JOB_STATE_{state.upper()}", backup=BackupReport(node_id=node, failed_nodes=failed))

    def found(*backups: Job, later_ms: int = 1) -> set[int]:
        return set(find_recently_failed_nodes(backups, make_job().started_ms + later_ms))

    assert found() == set()
    assert found(backup("failed", 2, 2), backup("succeeded", 3)) == {2}
    # Failed on one, succeeded on another.
    assert found(backup("succeeded", 3, 2), backup("succeeded", 2)) == {2}
    assert found(backup("succeeded", 2), backup("failed", 2, 2, 3)) == {3}
    # Jobs that are running or were cancelled do not count.
    assert found(backup("failed", 2), backup("running", 3), backup("cancelled", 2), backup("failed", 3, 3)) == {3}
    assert found(backup("failed", 2, 2), later_ms=25 * 3_600_000) == set()


async def test_job_class_can_be_created_concurrently() -> None:
    cluster = InProcessCluster()
    await asyncio.gather(*(history(cluster).ensure_class() for _ in range(5)))
    assert [class_.name for class_ in cluster.databases["system"].definition.classes].count("Job") == 1


async def test_compare_and_set_rejects_stale_version() -> None:
    cluster = InProcessCluster()
    journal = history(cluster)
    await journal.ensure_class()
    entry = await journal.create(make_job())
    await journal.compare_and_set(entry, make_job(step=BackupStep.FENCE))
    # The write took effect, its answer was lost.
    cluster.fail["write_answer"] = [errors.OutcomeUnknown(detail="x")]
    await journal.compare_and_set(entry, make_job(step=BackupStep.PUBLISH))
    other = (await journal.list_newest_first())[0]
    assert other.value.step == "publish"
    await journal.compare_and_set(other, make_finished_job())
    with pytest.raises(errors.StaleVersion):
        await journal.compare_and_set(entry, make_job(step=BackupStep.RELEASE))


async def test_own_unconfirmed_write_is_not_a_conflict() -> None:
    cluster = InProcessCluster()
    journal = history(cluster)
    await journal.ensure_class()
    entry = await journal.create(make_job())
    cluster.fail["write_answer"] = [errors.OutcomeUnknown(detail="x")]
    cluster.fail["get"] = [errors.NoLeader()]
    with pytest.raises(errors.FailedAfterChange):
        await journal.compare_and_set(entry, make_job(step=BackupStep.PUBLISH))
    await journal.compare_and_set(entry, make_job(step=BackupStep.RELEASE))
    assert [found.value.step for found in await journal.list_newest_first()] == ["release"]


async def test_job_is_found_after_lost_create_response() -> None:
    cluster = InProcessCluster()
    journal = history(cluster)
    await journal.ensure_class()
    cluster.fail["write_answer"] = [errors.OutcomeUnknown(detail="the answer was lost")]
    entry = await journal.create(make_job())
    assert [found.rid for found in await journal.list_newest_first()] == [entry.rid]
    await journal.compare_and_set(entry, make_job(step=BackupStep.FENCE))
    # If the manifest was not written, the job must not report success.
    cluster.fail["write"] = [errors.OutcomeUnknown(detail="the answer was lost")]
    with pytest.raises(errors.OutcomeUnknown):
        await journal.create(make_job("job-2"))


async def test_prune_keeps_the_latest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(MAX_ENDED_JOBS, JOB_KIND_BACKUP, 3)
    cluster = InProcessCluster()
    journal = history(cluster)
    await journal.ensure_class()
    await journal.create(make_job("old-but-running", started_ms=1))
    for number in range(6):
        await journal.create(make_finished_job(id=f"job-{number}", started_ms=10 + number))
    await journal.prune(await journal.list_newest_first())
    assert [e.value.id for e in await journal.list_newest_first()] == ["job-5", "job-4", "job-3", "old-but-running"]


async def test_a_draft_of_another_epoch_is_not_published(tmp_path: Path) -> None:
    repository = new_repository(tmp_path)
    snapshots = AnyRepositories()
    with pytest.raises(errors.LeaseLost):
        await snapshots.get(repository).publish_draft(make_draft(repository, SNAPSHOT, 2, 101), 102, {}, {})
    assert await snapshots.get(repository).list_snapshots() == []


async def test_hanging_repositories_do_not_take_all_threads() -> None:
    threads = BackgroundThreads(limit=3)
    hang = asyncio.Event()
    release = ThreadGate()
    waiting = [asyncio.create_task(threads.run("r", release.wait)) for _ in range(2)]
    await async_until(lambda: threads.slots.used == 2)
    with pytest.raises(errors.RepositoryBusy, match="2 pending"):
        await threads.run("r", hang.is_set)
    release.set()
    await asyncio.gather(*waiting)
    assert await threads.run("r", lambda: 5) == 5


async def test_slow_calls_of_clients_do_not_stop_a_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = new_repository(tmp_path)
    release = ThreadGate()
    snapshots = AnyRepositories()

    waiting: list[object] = []

    def slow(*arguments: object) -> list[Any]:
        waiting.append(arguments)
        release.wait(30)
        return []

    monkeypatch.setattr("quiesce_coordinator.repositories.access.summarise_all_snapshots", slow)
    listing = [start_for_caller(snapshots.get(repository).list_snapshots()) for _ in range(MAX_THREADS * 7 // 8)]
    await async_until(lambda: len(waiting) == len(listing))
    try:
        with pytest.raises(errors.RepositoryBusy) as refused:
            await start_for_caller(snapshots.get(repository).list_snapshots())
        assert refused.value.retryable
        await snapshots.get(repository).check_writable()
        await snapshots.get(repository).publish_draft(make_draft(repository, SNAPSHOT, 2, 101), 101, {}, {})
        assert not await snapshots.get(repository).withdraw_snapshot(SNAPSHOT, "it is published")
    finally:
        release.set()
        await asyncio.gather(*listing)


async def test_unrecorded_end_is_written_when_coordinator_leads_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = BackupCluster(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await start_job(cluster, new_repository(tmp_path), "snapshot")
    with monkeypatch.context() as unreachable:
        unreachable.setattr(JobStore, "compare_and_set", AsyncMock(side_effect=errors.NoLeader))
        running.cancel("enough")
        await async_until(lambda: not is_unfinished(running.job))
        await one.die()
    cluster.worker_may_end.set()
    one.start()
    await asyncio.sleep(5)
    await wait_for_job_end(one, running.job.id)
    await one.stop()
    assert not is_unfinished((await history(cluster).list_newest_first())[0].value)


async def test_hanging_release_does_not_abort_the_shutdown(tmp_path: Path) -> None:
    cluster = BackupCluster(tmp_path)
    cluster.worker_may_end.clear()
    one, _ = await start_job(cluster, new_repository(tmp_path), "snapshot")
    cluster.hooks["release_backup_lease"] = hang
    await one.stop()
    assert not one.leadership.is_leader
