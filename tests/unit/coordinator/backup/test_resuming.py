"""If the coordinator of a job dies, is suspended or is stopped, another coordinator continues the job."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from coordinator.backup.jobs import JOBS, KEPT
from coordinator.backup.model import (
    BackupJob,
    BackupRequest,
    BackupStep,
    Failure,
    JobEvent,
    JobTimeouts,
    Verdict,
    failed_last,
)
from coordinator.backup.runner import BackupRunner
from coordinator.documents import StoredDocument
from coordinator.repositories import LIMIT, BackgroundThreads, Repositories
from coordinator.runs import Recorder, RunHistory
from quiesce import errors
from quiesce.records import decode_document, encode_document
from quiesce.v1.backup_pb2 import CreateBackupRequest
from quiesce.v1.node_pb2 import SnapshotProgress
from tests.unit.coordinator.fakes import FakeCluster, LeadingJobs, draft, new_repository, new_threads
from tests.waiting import until


async def begun(
    cluster: FakeCluster, repository: str, step: str, name: str = "one"
) -> tuple[LeadingJobs, BackupRunner]:
    """Have a coordinator run a backup to a step, and hold it there."""
    one = LeadingJobs(cluster, name=name)
    one.start()
    await one.jobs.ready.wait()
    running = await one.jobs.start(CreateBackupRequest(lease_ms=5_000), repository)
    await until(lambda: running.job.step == step)
    await running.recorder.written()
    return one, running


async def ended(jobs: LeadingJobs, job_id: str) -> BackupJob:
    async with asyncio.timeout(20):
        while (record := await jobs.jobs.find(job_id)).running:  # noqa: ASYNC110 — no event reports it
            await asyncio.sleep(0.02)
    return record


HOLD = {
    "check": (Repositories, "check_writable"),
    "choose": (FakeCluster, "statuses"),
    "acquire": (FakeCluster, "drain"),
    "propose": (FakeCluster, "checkpoint"),
    "snapshot": (FakeCluster, "take_snapshot"),
    "fence": (FakeCluster, "renew_drain"),
    "publish": (Repositories, "publish"),
    "release": (FakeCluster, "undrain"),
}


@pytest.mark.parametrize("step", HOLD)
async def test_another_coordinator_goes_on_from_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    cluster, repository = FakeCluster(), new_repository(tmp_path)

    async def never(*_: object, **__: object) -> None:
        await asyncio.Event().wait()

    async def silence(*_: object, **__: object) -> AsyncIterator[SnapshotProgress]:
        await asyncio.Event().wait()
        yield SnapshotProgress()

    with monkeypatch.context() as held:
        held.setattr(*HOLD[step], silence if step == "snapshot" else never)
        if step == "choose":
            held.undo()
            held.setattr(BackupRunner, "_survey", never)
        one, running = await begun(cluster, repository, step)
        await one.die()
    assert running.gone is not None
    two = LeadingJobs(cluster, name="two")
    two.start()
    record = await ended(two, running.job.id)
    assert record.state == "succeeded", record.failure
    assert len(await two.snapshots.list(repository)) == 1
    assert len(cluster.drained) == 1, "the replica left rotation once"
    assert cluster.lease is None
    assert any("continues the job" in event.text for event in record.events)
    await two.stop()


async def test_one_that_wakes_after_it_was_taken_over_from_changes_nothing(tmp_path: Path) -> None:
    cluster, repository = FakeCluster(), new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await begun(cluster, repository, "snapshot")
    # It stands still, and with it its renewals; all that it will want is still to come.
    for task in one.tasks:
        task.cancel()
    await asyncio.gather(*one.tasks, return_exceptions=True)
    two = LeadingJobs(cluster, name="two")
    two.start()
    await two.jobs.ready.wait()
    await until(lambda: cluster.calls.count("take_snapshot") == 2)
    fence = cluster.lease.fence if cluster.lease else 0
    running.cancel("it wakes up and gives its lease back")
    await until(lambda: not running.job.running or running.gone)
    assert cluster.lease is not None
    assert (cluster.lease.fence, fence > 0) == (fence, True)
    cluster.worker_may_end.set()
    record = await ended(two, running.job.id)
    assert record.state == "succeeded", record.failure
    assert len(await two.snapshots.list(repository)) == 1
    await one.jobs.leave()
    await two.stop()


async def test_a_publication_that_comes_late_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, repository = FakeCluster(), new_repository(tmp_path)
    late: list[tuple[object, ...]] = []

    async def never(_: Repositories, *arguments: object) -> None:
        late.append(arguments)
        await asyncio.Event().wait()

    with monkeypatch.context() as held:
        held.setattr(Repositories, "publish", never)
        one, running = await begun(cluster, repository, "publish")
        await until(lambda: late)
        await one.die()
    two = LeadingJobs(cluster, name="two")
    two.start()
    assert (await ended(two, running.job.id)).state == "succeeded"
    [before] = await two.snapshots.list(repository)
    with pytest.raises(errors.LeaseLost):
        await one.snapshots.publish(*late[0])  # type: ignore[arg-type]
    assert await two.snapshots.list(repository) == [before]
    await two.stop()


async def test_a_job_whose_lease_has_ended_begins_again_elsewhere_or_there(tmp_path: Path) -> None:
    cluster, repository = FakeCluster(), new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await begun(cluster, repository, "snapshot")
    await one.die()
    cluster.lease = None
    cluster.worker_may_end.set()
    two = LeadingJobs(cluster, name="two")
    two.start()
    assert (await ended(two, running.job.id)).state == "succeeded"
    assert len(cluster.drained) == 2
    await two.stop()


async def test_a_job_that_another_coordinator_took_for_a_moment_is_resumed(tmp_path: Path) -> None:
    cluster, repository = FakeCluster(), new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await begun(cluster, repository, "snapshot")
    # The other one wrote to the document and then lost the lead again.
    journal = RunHistory(cluster, JOBS, kept=KEPT)
    [entry] = await journal.latest()
    await journal.advance(entry, replace(entry.value, step=BackupStep.RESUME))
    cluster.worker_may_end.set()
    assert (await ended(one, running.job.id)).state == "succeeded"
    assert isinstance(running.gone, errors.JobTakenOver)
    assert len(await one.snapshots.list(repository)) == 1
    await one.stop()


async def test_what_cannot_be_gone_on_with_ends(tmp_path: Path) -> None:
    cluster, repository = FakeCluster(), new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await begun(cluster, repository, "snapshot")
    await one.die()
    journal = RunHistory(cluster, JOBS, kept=KEPT)
    [document] = await journal.latest()
    await journal.advance(document, replace(document.value, step=BackupStep.UNKNOWN))
    two = LeadingJobs(cluster, name="two")
    two.start()
    found = await ended(two, running.job.id)
    assert found.state == "failed"
    assert "run it again" in str(found.error())
    await two.stop()


async def test_where_the_repository_is_gone_it_says_that_it_does_not_know(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, repository = FakeCluster(), new_repository(tmp_path)

    async def never(*_: object, **__: object) -> None:
        await asyncio.Event().wait()

    with monkeypatch.context() as held:
        held.setattr(Repositories, "publish", never)
        one, running = await begun(cluster, repository, "publish")
        await one.die()
    Path(repository).rename(tmp_path / "away")  # noqa: ASYNC240
    journal = RunHistory(cluster, JOBS, kept=KEPT)
    [document] = await journal.latest()
    timeouts = replace(document.value.timeouts, settle_ms=300)
    await journal.advance(document, replace(document.value, timeouts=timeouts))
    two = LeadingJobs(cluster, name="two")
    two.start()
    found = await ended(two, running.job.id)
    assert found.state == "failed"
    assert "quiesce snapshots" in str(found.error())
    assert cluster.lease is None
    await two.stop()


async def test_a_last_word_of_the_one_who_had_the_job_leaves_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, repository = FakeCluster(), new_repository(tmp_path)
    cluster.worker_may_end.clear()
    one, running = await begun(cluster, repository, "snapshot")
    last_word = running.recorder
    await one.die()
    advance = RunHistory.advance
    words = ["it writes", "and once more"]

    async def overtaken(self: RunHistory[BackupJob], entry: StoredDocument[BackupJob], value: BackupJob) -> None:
        if words:
            # It was on its way when the next one read the journal.
            said = replace(last_word._entry.value, failed_at=words.pop())
            await advance(self, last_word._entry, said)
        await advance(self, entry, value)

    monkeypatch.setattr(RunHistory, "advance", overtaken)
    monkeypatch.setattr("coordinator.backup.jobs.RECOVER_PAUSE_S", 0.01)
    cluster.worker_may_end.set()
    two = LeadingJobs(cluster, name="two")
    two.start()
    record = await ended(two, running.job.id)
    assert record.state == "succeeded", record.failure
    assert not words
    await two.jobs.ready.wait()
    # The end is in the journal a moment before the next job may begin.
    await until(lambda: two.jobs.running(record.id) is None)
    assert (await two.jobs.start(CreateBackupRequest(lease_ms=5_000), repository)).job.running


SNAPSHOT = "20261123T001203Z-00abcd"


def record(job_id: str = "job-1", **changes: object) -> BackupJob:
    found = BackupJob(
        BackupRequest(job_id, "/r"),
        JobTimeouts(),
        started_ms=1_795_000_000_000,
        step=BackupStep.SNAPSHOT,
        node_id=2,
        epoch=101,
        snapshot_id=SNAPSHOT,
        failure=Failure.of(errors.LeaseLost(epoch=7)),
        failed_at="propose",
        tried=frozenset({1, 3}),
        events=(JobEvent(1_795_000_000_001, "acquire", 'a "text"'),),
    )
    return replace(found, **changes)


def finished(verdict: Verdict = Verdict.SUCCEEDED, **changes: object) -> BackupJob:
    return record(step=BackupStep.DONE, verdict=verdict, **changes)


def history(cluster: FakeCluster, kept: int = 10) -> RunHistory[BackupJob]:
    return RunHistory(cluster, JOBS, kept=kept)


def test_a_record_survives_its_document() -> None:
    assert JOBS.decode(decode_document(encode_document(JOBS.encode(record())))) == record()
    assert JOBS.decode(decode_document(encode_document(JOBS.encode(record(failure=None))))) == record(failure=None)


def test_a_record_of_another_version_can_be_read() -> None:
    known = JOBS.encode(record())
    fields = {**json.loads(known["job"]), "step": "levitate", "height_m": 3}
    del fields["events"], fields["node_id"]
    found = JOBS.decode({"id": "job-1", "job": json.dumps(fields)})
    assert found == record(step=BackupStep.UNKNOWN, events=(), node_id=0)


def test_a_node_is_no_first_choice_until_a_backup_succeeds_on_it() -> None:
    def backup(state: str, node: int, *failed: int) -> BackupJob:
        if state == "running":
            return record(node_id=node, tried=frozenset(failed))
        return finished(Verdict(state), node_id=node, tried=frozenset(failed))

    def found(*backups: BackupJob, later_ms: int = 1) -> set[int]:
        return set(failed_last(backups, record().started_ms + later_ms))

    assert found() == set()
    assert found(backup("failed", 2, 2), backup("succeeded", 3)) == {2}
    # Failed on one, succeeded on another.
    assert found(backup("succeeded", 3, 2), backup("succeeded", 2)) == {2}
    assert found(backup("succeeded", 2), backup("failed", 2, 2, 3)) == {3}
    # Jobs that are running or were cancelled do not count.
    assert found(backup("failed", 2), backup("running", 3), backup("cancelled", 2), backup("failed", 3, 3)) == {3}
    assert found(backup("failed", 2, 2), later_ms=25 * 3_600_000) == set()


async def test_several_may_create_the_journal_at_once() -> None:
    cluster = FakeCluster()
    await asyncio.gather(*(history(cluster).ensure() for _ in range(5)))
    assert [c.name for c in cluster.databases["system"].classes] == ["Job"]


async def test_advance_is_compare_and_set() -> None:
    cluster = FakeCluster()
    journal = history(cluster)
    await journal.ensure()
    entry = await journal.create(record())
    await journal.advance(entry, record(step=BackupStep.FENCE))
    # The write took effect, its answer was lost.
    cluster.fail["write_answer"] = [errors.OutcomeUnknown(detail="x")]
    await journal.advance(entry, record(step=BackupStep.PUBLISH))
    other = (await journal.latest())[0]
    assert other.value.step == "publish"
    await journal.advance(other, finished())
    with pytest.raises(errors.StaleVersion):
        await journal.advance(entry, record(step=BackupStep.RELEASE))


async def test_a_state_whose_outcome_stayed_unknown_is_not_taken_for_that_of_another() -> None:
    cluster = FakeCluster()
    journal = history(cluster)
    await journal.ensure()
    entry = await journal.create(record())
    cluster.fail["write_answer"] = [errors.OutcomeUnknown(detail="x")]
    cluster.fail["get"] = [errors.NoLeader()]
    with pytest.raises(errors.FailedAfterChange):
        await journal.advance(entry, record(step=BackupStep.PUBLISH))
    await journal.advance(entry, record(step=BackupStep.RELEASE))
    assert [found.value.step for found in await journal.latest()] == ["release"]


async def test_a_job_whose_first_answer_was_lost_is_known_all_the_same() -> None:
    cluster = FakeCluster()
    journal = history(cluster)
    await journal.ensure()
    cluster.fail["write_answer"] = [errors.OutcomeUnknown(detail="the answer was lost")]
    entry = await journal.create(record())
    assert [found.rid for found in await journal.latest()] == [entry.rid]
    await journal.advance(entry, record(step=BackupStep.FENCE))
    # If the manifest was not written, the job must not report success.
    cluster.fail["write"] = [errors.OutcomeUnknown(detail="the answer was lost")]
    with pytest.raises(errors.OutcomeUnknown):
        await journal.create(record("job-2"))


async def test_prune_keeps_the_latest() -> None:
    cluster = FakeCluster()
    journal = history(cluster, kept=3)
    await journal.ensure()
    await journal.create(record("old-but-running", started_ms=1))
    for number in range(6):
        await journal.create(finished(request=BackupRequest(f"job-{number}", "/r"), started_ms=10 + number))
    await journal.prune(await journal.latest())
    assert [e.value.id for e in await journal.latest()] == ["job-5", "job-4", "job-3", "old-but-running"]


def taken_over(job: BackupJob, _: errors.QuiesceError) -> errors.QuiesceError:
    return errors.JobTakenOver(job_id=job.id)


async def test_a_recorder_writes_the_end_even_after_the_cluster_was_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Recorder, "RETRY_S", 0.01)
    cluster = FakeCluster()
    journal = history(cluster)
    await journal.ensure()
    recorder = Recorder(journal, await journal.create(record()), overtaken=taken_over, give_up_s=0.05)
    recorder.start()
    cluster.fail["write"] = [errors.NoLeader() for _ in range(20)]
    recorder.put(record(step=BackupStep.FENCE))
    assert isinstance(await asyncio.wait_for(recorder.lost, 5), errors.NoLeader)
    recorder.put(finished(Verdict.FAILED))
    await asyncio.wait_for(recorder.flushed(), 5)
    assert (await journal.latest())[0].value.state == "failed"


async def test_a_job_that_someone_else_ended_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Recorder, "RETRY_S", 0.01)
    cluster = FakeCluster()
    journal = history(cluster)
    await journal.ensure()
    recorder = Recorder(journal, await journal.create(record()), overtaken=taken_over, give_up_s=5)
    recorder.start()
    await journal.advance((await journal.latest())[0], finished(Verdict.FAILED))
    recorder.put(record(step=BackupStep.FENCE))
    assert isinstance(await asyncio.wait_for(recorder.lost, 5), errors.JobTakenOver)
    await asyncio.wait_for(recorder.flushed(), 5)


async def test_a_draft_of_another_epoch_is_not_published(tmp_path: Path) -> None:
    repository = new_repository(tmp_path)
    snapshots = Repositories(new_threads())
    with pytest.raises(errors.LeaseLost):
        await snapshots.publish(repository, draft(repository, SNAPSHOT, 2, 101), 102, {}, {})
    assert await snapshots.list(repository) == []


async def test_hanging_repositories_do_not_take_all_threads() -> None:
    threads, hang = BackgroundThreads(limit=2), asyncio.Event()
    release = threading.Event()
    waiting = [asyncio.create_task(threads.run("r", release.wait)) for _ in range(2)]
    await until(lambda: threads._running == 2)
    with pytest.raises(errors.RepositoryBusy, match="2 earlier calls"):
        await threads.run("r", hang.is_set)
    release.set()
    await asyncio.gather(*waiting)
    assert await threads.run("r", lambda: 5) == 5


async def test_slow_calls_of_clients_do_not_stop_a_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository, release = new_repository(tmp_path), threading.Event()
    snapshots = Repositories(new_threads())

    def slow(*_: object) -> list[Any]:
        release.wait(30)
        return []

    monkeypatch.setattr("coordinator.repositories.summarise_all", slow)
    listing = [asyncio.create_task(snapshots.list(repository)) for _ in range(LIMIT)]
    await until(lambda: snapshots._threads._running == LIMIT)
    try:
        with pytest.raises(errors.RepositoryBusy) as refused:
            await snapshots.list(repository)
        assert refused.value.retryable
        await snapshots.check_writable(repository)
        await snapshots.publish(repository, draft(repository, SNAPSHOT, 2, 101), 101, {}, {})
        assert not await snapshots.withdraw(repository, SNAPSHOT, "it is published")
    finally:
        release.set()
        await asyncio.gather(*listing)
