"""If the coordinator of a job dies, is suspended or is stopped, another coordinator continues the job."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from coordinator.jobs.backup.jobs import JOBS, MAX_ENDED_JOBS
from coordinator.jobs.backup.model import (
    BackupJob,
    BackupRequest,
    BackupStep,
    JobEvent,
    JobFailure,
    JobOutcome,
    JobTimeouts,
    find_recently_failed_nodes,
)
from coordinator.jobs.backup.runner import BackupRunner
from coordinator.repositories.access import Repositories, RepositoryHandle
from coordinator.repositories.threads import MAX_THREADS, BackgroundThreads
from coordinator.state.documents import StoredDocument
from coordinator.state.runs import RunRecorder, RunStore
from quiesce import errors
from quiesce.client.admin import AsyncAdmin
from quiesce.records import decode_document, encode_document
from quiesce.v1.backup_pb2 import CreateBackupRequest
from scripts.harness.waiting import async_until
from tests.support.cluster import InProcessCluster
from tests.support.cluster.backups import BackupCluster
from tests.support.cluster.faults import hang
from tests.support.coordinator.parts import AnyRepositories, LeadingJobs, make_draft, new_repository
from tests.support.virtual_time import ThreadGate

VIRTUAL_TIME = True


async def start_job(
    cluster: InProcessCluster, repository: str, step: str, name: str = "one"
) -> tuple[LeadingJobs, BackupRunner]:
    """Have a coordinator run a backup to a step, and hold it there."""
    one = LeadingJobs(cluster, name=name)
    one.start()
    await one.jobs.ready.wait()
    running = await one.jobs.start_backup(CreateBackupRequest(lease_ms=5_000), repository)
    await async_until(lambda: running.job.step == step)
    await running.recorder.wait_latest_state_written()
    return one, running


async def wait_for_job_end(jobs: LeadingJobs, job_id: str) -> BackupJob:
    async def find_ended_job() -> BackupJob | None:
        job = await jobs.jobs.find_job(job_id)
        return None if job.running else job

    ended: BackupJob = await async_until(find_ended_job, every_s=0.2)
    return ended


HOLD = {
    "check": (RepositoryHandle, "check_writable"),
    "choose": (AsyncAdmin, "statuses"),
    "acquire": (AsyncAdmin, "acquire_lease"),
    "propose": (AsyncAdmin, "checkpoint"),
    "snapshot": (AsyncAdmin, "take_snapshot"),
    "fence": (AsyncAdmin, "renew_lease"),
    "publish": (RepositoryHandle, "publish_snapshot"),
    "release": (AsyncAdmin, "release_lease"),
}


@pytest.mark.parametrize("step", HOLD)
async def test_another_coordinator_resumes_from_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    cluster, repository = BackupCluster(tmp_path), new_repository(tmp_path)

    owner, name = HOLD[step]
    with monkeypatch.context() as held:
        if step == "choose":
            # The check of the repository asks for the statuses too.
            held.setitem(cluster.hooks, name, lambda: cluster.calls["check_repository"] and hang())
        elif owner is AsyncAdmin:
            held.setitem(cluster.hooks, name, hang)
        else:
            held.setattr(owner, name, hang)
        one, running = await start_job(cluster, repository, step)
        await one.die()
    assert running.detach_error is not None
    two = LeadingJobs(cluster, name="two")
    two.start()
    record = await wait_for_job_end(two, running.job.id)
    assert record.state == "succeeded", record.failure
    assert len(await two.snapshots.list_snapshots(repository)) == 1
    assert len(cluster.drained) == 1, "the replica left rotation once"
    assert cluster.lease is None
    assert any("continues the job" in event.text for event in record.events)
    await two.stop()


async def test_paused_coordinator_is_fenced_after_takeover(tmp_path: Path) -> None:
    cluster, repository = BackupCluster(tmp_path), new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await start_job(cluster, repository, "snapshot")
    # It stands still, and with it its renewals; all that it will want is still to come.
    for task in one.tasks:
        task.cancel()
    await asyncio.gather(*one.tasks, return_exceptions=True)
    two = LeadingJobs(cluster, name="two")
    two.start()
    await two.jobs.ready.wait()
    await async_until(lambda: cluster.calls["take_snapshot"] == 2)
    fence = cluster.lease.fence if cluster.lease else 0
    running.cancel("it wakes up and gives its lease back")
    await async_until(lambda: not running.job.running or running.detach_error)
    assert cluster.lease is not None
    assert (cluster.lease.fence, fence > 0) == (fence, True)
    cluster.worker_may_end.set()
    record = await wait_for_job_end(two, running.job.id)
    assert record.state == "succeeded", record.failure
    assert len(await two.snapshots.list_snapshots(repository)) == 1
    await one.jobs.abandon_jobs()
    await two.stop()


async def test_a_publication_that_comes_late_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, repository = BackupCluster(tmp_path), new_repository(tmp_path)
    late: list[tuple[object, ...]] = []

    async def never(_: Repositories, *arguments: object) -> None:
        late.append(arguments)
        await asyncio.Event().wait()

    with monkeypatch.context() as held:
        held.setattr(RepositoryHandle, "publish_snapshot", never)
        one, running = await start_job(cluster, repository, "publish")
        await async_until(lambda: late)
        await one.die()
    two = LeadingJobs(cluster, name="two")
    two.start()
    assert (await wait_for_job_end(two, running.job.id)).state == "succeeded"
    [before] = await two.snapshots.list_snapshots(repository)
    with pytest.raises(errors.LeaseLost):
        await one.snapshots.publish_snapshot(*late[0])  # type: ignore[arg-type]
    assert await two.snapshots.list_snapshots(repository) == [before]
    await two.stop()


async def test_job_restarts_after_lease_expired(tmp_path: Path) -> None:
    cluster, repository = BackupCluster(tmp_path), new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await start_job(cluster, repository, "snapshot")
    await one.die()
    cluster.expire_lease()
    cluster.worker_may_end.set()
    two = LeadingJobs(cluster, name="two")
    two.start()
    assert (await wait_for_job_end(two, running.job.id)).state == "succeeded"
    assert len(cluster.drained) == 2
    await two.stop()


async def test_a_job_that_another_coordinator_took_for_a_moment_is_resumed(tmp_path: Path) -> None:
    cluster, repository = BackupCluster(tmp_path), new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await start_job(cluster, repository, "snapshot")
    # The other one wrote to the document and then lost the lead again.
    journal = RunStore(cluster.async_client, JOBS, max_ended=MAX_ENDED_JOBS)
    [entry] = await journal.list_newest_first()
    await journal.compare_and_set(entry, replace(entry.value, step=BackupStep.RESUME))
    cluster.worker_may_end.set()
    assert (await wait_for_job_end(one, running.job.id)).state == "succeeded"
    assert isinstance(running.detach_error, errors.JobTakenOver)
    assert len(await one.snapshots.list_snapshots(repository)) == 1
    await one.stop()


async def test_unresumable_job_ends(tmp_path: Path) -> None:
    cluster, repository = BackupCluster(tmp_path), new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await start_job(cluster, repository, "snapshot")
    await one.die()
    journal = RunStore(cluster.async_client, JOBS, max_ended=MAX_ENDED_JOBS)
    [document] = await journal.list_newest_first()
    await journal.compare_and_set(document, replace(document.value, step=BackupStep.UNKNOWN))
    two = LeadingJobs(cluster, name="two")
    two.start()
    found = await wait_for_job_end(two, running.job.id)
    assert found.state == "failed"
    assert "run it again" in str(found.build_error())
    await two.stop()


async def test_publication_is_reported_unknown_if_repository_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, repository = BackupCluster(tmp_path), new_repository(tmp_path)

    async def never(*_: object, **__: object) -> None:
        await asyncio.Event().wait()

    with monkeypatch.context() as held:
        held.setattr(RepositoryHandle, "publish_snapshot", never)
        one, running = await start_job(cluster, repository, "publish")
        await one.die()
    Path(repository).rename(tmp_path / "away")  # noqa: ASYNC240
    journal = RunStore(cluster.async_client, JOBS, max_ended=MAX_ENDED_JOBS)
    [document] = await journal.list_newest_first()
    timeouts = replace(document.value.timeouts, settle_ms=300)
    await journal.compare_and_set(document, replace(document.value, timeouts=timeouts))
    two = LeadingJobs(cluster, name="two")
    two.start()
    found = await wait_for_job_end(two, running.job.id)
    assert found.state == "failed"
    assert "quiesce snapshots" in str(found.build_error())
    assert cluster.lease is None
    await two.stop()


async def test_late_write_of_previous_coordinator_leaves_no_orphaned_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, repository = BackupCluster(tmp_path), new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await start_job(cluster, repository, "snapshot")
    await one.die()
    advance = RunStore.compare_and_set
    words = ["it writes", "and once more"]

    async def overtaken(self: RunStore[BackupJob], entry: StoredDocument[BackupJob], value: BackupJob) -> None:
        if words:
            # It was on its way when the next one read the journal.
            [stored] = await self.list_newest_first()
            await advance(self, stored, replace(stored.value, failed_step=words.pop()))
        await advance(self, entry, value)

    monkeypatch.setattr(RunStore, "compare_and_set", overtaken)
    monkeypatch.setattr("coordinator.jobs.backup.jobs.RECOVER_PAUSE_S", 0.01)
    cluster.worker_may_end.set()
    two = LeadingJobs(cluster, name="two")
    two.start()
    record = await wait_for_job_end(two, running.job.id)
    assert record.state == "succeeded", record.failure
    assert not words
    await two.jobs.ready.wait()
    # The end is in the journal a moment before the next job may begin.
    await async_until(lambda: two.jobs.find_runner(record.id) is None)
    assert (await two.jobs.start_backup(CreateBackupRequest(lease_ms=5_000), repository)).job.running


SNAPSHOT = "20261123T001203Z-00abcd"


def make_job(job_id: str = "job-1", **changes: object) -> BackupJob:
    found = BackupJob(
        BackupRequest(job_id, "/r"),
        JobTimeouts(),
        started_ms=1_795_000_000_000,
        step=BackupStep.SNAPSHOT,
        node_id=2,
        epoch=101,
        snapshot_id=SNAPSHOT,
        failure=JobFailure.from_error(errors.LeaseLost(epoch=7)),
        failed_step="propose",
        tried=frozenset({1, 3}),
        events=(JobEvent(1_795_000_000_001, "acquire", 'a "text"'),),
    )
    return replace(found, **changes)


def make_finished_job(verdict: JobOutcome = JobOutcome.SUCCEEDED, **changes: object) -> BackupJob:
    return make_job(step=BackupStep.DONE, verdict=verdict, **changes)


def history(cluster: InProcessCluster, kept: int = 10) -> RunStore[BackupJob]:
    return RunStore(cluster.async_client, JOBS, max_ended=kept)


def test_job_round_trips_through_document() -> None:
    assert JOBS.decode(decode_document(encode_document(JOBS.encode(make_job())))) == make_job()
    assert JOBS.decode(decode_document(encode_document(JOBS.encode(make_job(failure=None))))) == make_job(failure=None)


def test_a_record_of_another_version_can_be_read() -> None:
    known = JOBS.encode(make_job())
    fields = {**json.loads(known["job"]), "step": "levitate", "height_m": 3}
    del fields["events"], fields["node_id"]
    found = JOBS.decode({"id": "job-1", "job": json.dumps(fields)})
    assert found == make_job(step=BackupStep.UNKNOWN, events=(), node_id=0)


def test_failed_node_is_avoided_until_backup_succeeds_on_it() -> None:
    def backup(state: str, node: int, *failed: int) -> BackupJob:
        if state == "running":
            return make_job(node_id=node, tried=frozenset(failed))
        return make_finished_job(JobOutcome(state), node_id=node, tried=frozenset(failed))

    def found(*backups: BackupJob, later_ms: int = 1) -> set[int]:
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


async def test_prune_keeps_the_latest() -> None:
    cluster = InProcessCluster()
    journal = history(cluster, kept=3)
    await journal.ensure_class()
    await journal.create(make_job("old-but-running", started_ms=1))
    for number in range(6):
        await journal.create(make_finished_job(request=BackupRequest(f"job-{number}", "/r"), started_ms=10 + number))
    await journal.prune(await journal.list_newest_first())
    assert [e.value.id for e in await journal.list_newest_first()] == ["job-5", "job-4", "job-3", "old-but-running"]


def make_takeover_error(job: BackupJob, _: errors.QuiesceError) -> errors.QuiesceError:
    return errors.JobTakenOver(job_id=job.id)


async def test_recorder_writes_final_state_after_cluster_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RunRecorder, "RETRY_S", 0.01)
    cluster = InProcessCluster()
    journal = history(cluster)
    await journal.ensure_class()
    recorder = RunRecorder(
        journal, await journal.create(make_job()), build_conflict_error=make_takeover_error, give_up_s=0.05
    )
    recorder.start()
    cluster.fail["write"] = [errors.NoLeader() for _ in range(20)]
    recorder.record_state(make_job(step=BackupStep.FENCE))
    assert isinstance(await asyncio.wait_for(recorder.lost, 5), errors.NoLeader)
    recorder.record_state(make_finished_job(JobOutcome.FAILED))
    await asyncio.wait_for(recorder.wait_final_state_written(), 5)
    assert (await journal.list_newest_first())[0].value.state == "failed"


async def test_recorder_detects_job_ended_by_another_coordinator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RunRecorder, "RETRY_S", 0.01)
    cluster = InProcessCluster()
    journal = history(cluster)
    await journal.ensure_class()
    recorder = RunRecorder(
        journal, await journal.create(make_job()), build_conflict_error=make_takeover_error, give_up_s=5
    )
    recorder.start()
    await journal.compare_and_set((await journal.list_newest_first())[0], make_finished_job(JobOutcome.FAILED))
    recorder.record_state(make_job(step=BackupStep.FENCE))
    assert isinstance(await asyncio.wait_for(recorder.lost, 5), errors.JobTakenOver)
    await asyncio.wait_for(recorder.wait_final_state_written(), 5)


async def test_a_draft_of_another_epoch_is_not_published(tmp_path: Path) -> None:
    repository = new_repository(tmp_path)
    snapshots = AnyRepositories()
    with pytest.raises(errors.LeaseLost):
        await snapshots.publish_snapshot(repository, make_draft(repository, SNAPSHOT, 2, 101), 102, {}, {})
    assert await snapshots.list_snapshots(repository) == []


async def test_hanging_repositories_do_not_take_all_threads() -> None:
    threads, hang = BackgroundThreads(limit=3), asyncio.Event()
    release = ThreadGate()
    waiting = [asyncio.create_task(threads.run("r", release.wait)) for _ in range(2)]
    await async_until(lambda: threads.slots.used == 2)
    with pytest.raises(errors.RepositoryBusy, match="2 earlier calls"):
        await threads.run("r", hang.is_set)
    release.set()
    await asyncio.gather(*waiting)
    assert await threads.run("r", lambda: 5) == 5


async def test_slow_calls_of_clients_do_not_stop_a_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository, release = new_repository(tmp_path), ThreadGate()
    snapshots = AnyRepositories()

    waiting: list[object] = []

    def slow(*arguments: object) -> list[Any]:
        waiting.append(arguments)
        release.wait(30)
        return []

    monkeypatch.setattr("coordinator.repositories.access.summarise_all_snapshots", slow)
    listing = [asyncio.create_task(snapshots.list_snapshots(repository)) for _ in range(MAX_THREADS * 7 // 8)]
    await async_until(lambda: len(waiting) == len(listing))
    try:
        with pytest.raises(errors.RepositoryBusy) as refused:
            await snapshots.list_snapshots(repository)
        assert refused.value.retryable
        await snapshots.check_writable(repository)
        await snapshots.publish_snapshot(repository, make_draft(repository, SNAPSHOT, 2, 101), 101, {}, {})
        assert not await snapshots.withdraw_snapshot(repository, SNAPSHOT, "it is published")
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
        unreachable.setattr("coordinator.jobs.backup.jobs.FLUSH_TIMEOUT_S", 0)
        unreachable.setattr(RunStore, "compare_and_set", AsyncMock(side_effect=errors.NoLeader))
        running.cancel("enough")
        await async_until(lambda: not running.job.running)
        await one.die()
    cluster.worker_may_end.set()
    one.start()
    await asyncio.sleep(5)
    await wait_for_job_end(one, running.job.id)
    await one.stop()
    assert not (await history(cluster).find_run(running.job.id)).running


async def test_stopped_recorder_does_not_abort_the_shutdown(tmp_path: Path) -> None:
    cluster = BackupCluster(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await start_job(cluster, new_repository(tmp_path), "snapshot")
    running.recorder.stop()
    running.recorder.record_state(replace(running.job))
    await one.stop()
    assert not one.leadership.is_leader
