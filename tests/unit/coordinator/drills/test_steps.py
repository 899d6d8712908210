"""The steps of a drill: it always ends and cleans up, and it verifies only a snapshot that passed every step."""

import asyncio
import os
import shutil
import stat
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import (
    DatabaseNotRestored,
    DirectoryInUse,
    DrillFailed,
    FileUnusable,
    IndexNotRestored,
    NoSpaceForDrill,
    QuiesceError,
)
from quiesce.v1.drill_job_pb2 import Assertion
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.jobs_pb2 import JOB_STATE_CANCELLED, JOB_STATE_FAILED, JOB_STATE_RUNNING, JOB_STATE_SUCCEEDED, Job
from quiesce.v1.node_pb2 import RestoreProgress
from quiesce_coordinator.cluster_state.documents import StoredDocument
from quiesce_coordinator.config import parse_coordinator_config
from quiesce_coordinator.jobs.drill.drill import (
    ARCHIVE_STEPS,
    DrillStep,
    DrillTimeouts,
    RunningDrill,
    find_check_mismatch,
)
from quiesce_coordinator.jobs.drill.drill_handler import build_drill_job
from quiesce_coordinator.jobs.drill.temporary_cluster import DrillCheckResult, TemporaryCluster
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_core.daemon.children import ChildFailed
from quiesce_core.repository import open_repository
from quiesce_core.repository.maintenance.summary import DrillRecord
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.storage.protection import Protection
from tests.support.coordinator.drills import RECORDS, FakeTemporaryCluster, put_snapshot, release_file_locks
from tests.support.coordinator.parts import new_repository
from tests.support.sampling import examples
from tests.support.virtual_time import in_virtual_time

STEPS = [step for step in DrillStep if step not in ARCHIVE_STEPS]
BROKEN = errors.QuiesceError(detail="it broke")
DAMAGED = errors.DamagedObject(object="packs/aa", repository="/r", detail="one bit")
SHORT_TIMEOUTS = DrillTimeouts(
    **{f"{step}_ms": 30 for step in ("choose", "start", "stall", "count", "assert", "stop", "record", "clean")}
)
Behaviour = Callable[["DrillHarness"], Any]


class FakeStore:
    """Keeps the states that a drill has stored."""

    def __init__(self) -> None:
        self.states: list[Job] = []

    async def compare_and_set(self, entry: StoredDocument[Job], job: Job) -> None:
        entry.value = job
        self.states.append(job)


class DrillHarness:
    """A drill whose steps do what a test wants: `behaviour[step]` runs in the place of the step."""

    def __init__(
        self, location: str, behaviour: dict[DrillStep, Behaviour], limits: DrillTimeouts = SHORT_TIMEOUTS
    ) -> None:
        self.behaviour = behaviour
        self.begun: list[DrillStep] = []
        self.cluster = FakeTemporaryCluster()
        self.cluster.run_step = lambda name: self.perform(DrillStep(name))
        self.records: list[DrillRecord] = []
        self.recorded = FakeStore()
        self.address_with_profile = location
        self.expected_protection = Protection()
        self.location = location
        self.name = "default"
        assertions = [Assertion(database="people", query=f"SELECT {name}") for name in "abc"]
        job = build_drill_job(RunDrillRequest(repository=location, snapshot_id="s1", assertions=assertions))
        job.state = JOB_STATE_RUNNING
        self.runner = JobRunner(self.recorded, StoredDocument(None, 1, job, b""))
        self.running = RunningDrill(self.runner, limits, self, self.cluster, AsyncMock(return_value=False))

    async def perform(self, step: DrillStep) -> None:
        self.begun.append(step)
        if step in self.behaviour:
            await self.behaviour[step](self)

    async def find_manifest(self, snapshot_id: str) -> Any:
        await self.perform(DrillStep.CHOOSE)
        return find_snapshot(open_repository(self.location), snapshot_id)

    async def has_archive(self, _cluster_id: str) -> bool:
        return DrillStep.PROVE in self.behaviour

    async def put_drill_record(self, record: DrillRecord) -> None:
        await self.perform(DrillStep.RECORD)
        self.records.append(record)

    async def run(self) -> Job:
        await self.runner.run(lambda _: self.running.run())
        return self.runner.job


async def fails(_: DrillHarness) -> None:
    raise BROKEN


async def is_damaged(_: DrillHarness) -> None:
    raise DAMAGED


async def ends_its_process(_: DrillHarness) -> None:
    raise ChildFailed("its process was ended by signal 9")


async def has_a_bug(_: DrillHarness) -> None:
    raise KeyError("bug")


async def hangs(_: DrillHarness) -> None:
    await asyncio.Event().wait()


async def is_interrupted(steps: DrillHarness) -> None:
    steps.runner.cancel("enough")
    await asyncio.sleep(0.002)


@pytest.fixture(scope="module")
def location(tmp_path_factory: pytest.TempPathFactory) -> str:
    made = new_repository(tmp_path_factory.mktemp("drills"))
    put_snapshot(made, "s1")
    return made


@pytest.mark.parametrize("how", [is_damaged, ends_its_process, hangs])
@in_virtual_time
async def test_bad_archive_fails_the_drill_but_not_the_snapshot(location: str, how: Behaviour) -> None:
    steps = DrillHarness(location, {DrillStep.PROVE: how})
    assert (await steps.run()).state == JOB_STATE_FAILED
    assert [record.verified for record in steps.records] == [True]
    assert steps.begun[-2:] == [DrillStep.PROVE, DrillStep.CLEAN]


@in_virtual_time
async def test_a_drill_performs_all_steps_in_order_and_measures_each(location: str) -> None:
    steps = DrillHarness(location, {}, DrillTimeouts())
    drill = await steps.run()
    assert steps.begun == STEPS
    assert (drill.state, drill.step, drill.error.reason) == (JOB_STATE_SUCCEEDED, "done", "")
    assert [part.step for part in drill.drill.parts] == STEPS
    assert (drill.drill.records, drill.drill.index_entries, drill.drill.links, drill.drill.dangling_links) == (
        10,
        3,
        4,
        1,
    )
    assert drill.ended_ms >= drill.started_ms
    [record] = steps.records
    assert (record.verified, list(record.parts)) == (True, STEPS[:7])
    assert len(steps.recorded.states) == 1, "quick steps share a write"


@in_virtual_time
async def test_each_slow_step_is_stored_and_the_outcome_stays_open_until_the_last(location: str) -> None:
    steps = DrillHarness(location, dict.fromkeys(STEPS, lambda _: asyncio.sleep(0.5)), DrillTimeouts())
    await steps.run()
    assert list(dict.fromkeys(state.step for state in steps.recorded.states)) == [*STEPS, "done"]
    assert all(map(is_unfinished, steps.recorded.states[:-1]))


@pytest.mark.parametrize("at", STEPS)
@pytest.mark.parametrize(
    ("how", "error"),
    [
        (fails, errors.QuiesceError),
        (hangs, errors.DeadlineExceeded),
        (is_damaged, errors.DamagedObject),
        (ends_its_process, DrillFailed),
        (has_a_bug, errors.QuiesceError),
    ],
)
@in_virtual_time
async def test_a_failure_at_any_step_ends_the_drill_and_cleans_up(
    location: str, at: DrillStep, how: Behaviour, error: type[QuiesceError]
) -> None:
    steps = DrillHarness(location, {at: how})
    drill = await steps.run()
    assert steps.begun[-1] is DrillStep.CLEAN
    assert steps.begun.count(DrillStep.CLEAN) == 1
    if at is DrillStep.CLEAN:
        # Leftover files prove nothing about the snapshot.
        assert drill.state == JOB_STATE_SUCCEEDED
        return
    assert drill.state == JOB_STATE_FAILED
    assert type(build_job_error(drill)) is error
    # Only damage that the restore has met is the fault of the snapshot, and is recorded beside it.
    rejected = at is DrillStep.RESTORE and how is is_damaged
    assert (DrillStep.RECORD in steps.begun) is (rejected or at is DrillStep.RECORD)


@pytest.mark.parametrize("at", STEPS)
@in_virtual_time
async def test_an_interruption_gives_no_verdict_on_the_snapshot(location: str, at: DrillStep) -> None:
    steps = DrillHarness(location, {at: is_interrupted}, DrillTimeouts())
    drill = await steps.run()
    decided = at in (DrillStep.RECORD, DrillStep.CLEAN)
    assert drill.state == (JOB_STATE_SUCCEEDED if decided else JOB_STATE_CANCELLED)
    assert steps.begun[-1] is DrillStep.CLEAN
    assert (DrillStep.RECORD in steps.begun) is decided


@pytest.mark.parametrize(
    ("counts", "check", "text"),
    [
        ({"people": 9}, {}, "database people has 9 records, but the snapshot has 10"),
        ({}, {}, "database people is missing"),
        ({"people": 10, "more": 0}, {}, "database more exists, but is not in the snapshot"),
        (RECORDS, {"content_id": "bad"}, "the content id is bad, but"),
        (RECORDS, {"records": {"people": 1}}, "database people has 1"),
        (RECORDS, {"first_finding": "index x: gone", "finding_count": 3}, "index x: gone, and 2 more"),
    ],
)
@in_virtual_time
async def test_mismatch_is_recorded_in_repository(
    location: str, counts: dict[str, int], check: dict[str, Any], text: str
) -> None:
    steps = DrillHarness(location, {}, DrillTimeouts())
    steps.cluster.counts = counts
    steps.cluster.check_result = replace(steps.cluster.check_result, **check)
    drill = await steps.run()
    assert (drill.state, [record.verified for record in steps.records]) == (JOB_STATE_FAILED, [False])
    error = build_job_error(drill)
    assert isinstance(error, DrillFailed)
    assert text in error.message()
    assert error.fields["step"] == (DrillStep.CHECK if check else DrillStep.COUNT)


@pytest.mark.parametrize("is_damaged", [False, True])
@in_virtual_time
async def test_a_failed_assertion_fails_the_drill_but_does_not_hide_damage(location: str, is_damaged: bool) -> None:
    steps = DrillHarness(location, {}, DrillTimeouts())
    steps.cluster.assertion_problems = {"SELECT b": "it is false", "SELECT c": "it returns no row"}
    if is_damaged:
        steps.cluster.check_result = replace(steps.cluster.check_result, content_id="bad")
    drill = await steps.run()
    assert (drill.state, [record.verified for record in steps.records]) == (JOB_STATE_FAILED, [False] * is_damaged)
    text = "step `assert`: assertion 2 on database `people`: it is false. 2 of 3 assertions failed"
    assert (text in str(build_job_error(drill))) is not is_damaged


@pytest.mark.parametrize("error", [IndexNotRestored(index="A.k"), DatabaseNotRestored(databases="a")])
async def test_a_part_that_cannot_be_restored_fails_the_drill(location: str, error: errors.QuiesceError) -> None:
    async def refuses(_: DrillHarness) -> None:
        raise error

    steps = DrillHarness(location, {DrillStep.RESTORE: refuses}, DrillTimeouts())
    drill = await steps.run()
    assert (drill.state, [record.verified for record in steps.records]) == (JOB_STATE_FAILED, [False])
    assert type(build_job_error(drill)) is type(error)


def test_dangling_links_are_no_failure() -> None:
    found = DrillCheckResult("c0ffee", {"people": 10}, links=3, dangling_links=1_000)
    assert find_check_mismatch("c0ffee", {"people": 10}, found) == ""


@in_virtual_time
async def test_a_step_may_take_any_time_while_it_makes_progress(location: str) -> None:
    async def moves(steps: DrillHarness) -> None:
        for done in range(10):
            steps.cluster.report_restore(RestoreProgress(pages_done=done, pages_total=10))
            await asyncio.sleep(0.05)

    limits = DrillTimeouts(stall_ms=200)
    assert (await DrillHarness(location, {DrillStep.RESTORE: moves}, limits).run()).state == JOB_STATE_SUCCEEDED


@in_virtual_time
async def test_a_cancelled_drill_removes_its_cluster(location: str) -> None:
    for at in (DrillStep.RESTORE, DrillStep.CLEAN):
        steps = DrillHarness(location, {at: hangs}, DrillTimeouts())
        task = asyncio.create_task(steps.run())
        await async_until(lambda at=at, steps=steps: at in steps.begun)
        del steps.behaviour[at]
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert steps.begun[-1] is DrillStep.CLEAN
        assert steps.cluster.alive == 0


@pytest.mark.extended
@settings(max_examples=examples(200))
@given(st.dictionaries(st.sampled_from(STEPS), st.sampled_from([fails, is_damaged, hangs, is_interrupted, has_a_bug])))
def test_a_drill_always_cleans_up_and_verifies_only_if_every_step_passed(
    location: str, behaviour: dict[DrillStep, Behaviour]
) -> None:
    async def run() -> None:
        steps = DrillHarness(location, behaviour)
        drill = await steps.run()
        assert not is_unfinished(drill)
        assert steps.begun[-1] is DrillStep.CLEAN
        assert len(steps.begun) == len(set(steps.begun))
        if drill.state == JOB_STATE_SUCCEEDED:
            assert steps.begun == STEPS
            assert all(how is is_interrupted for step, how in behaviour.items() if step is not DrillStep.CLEAN)
        else:
            assert drill.HasField("error")

    asyncio.run(run())


def test_only_leftover_drill_directories_are_removed(tmp_path: Path) -> None:
    scratch = ScratchDirectory(path := tmp_path / "drills", "drill")
    scratch.remove_leftovers()
    assert not path.exists(), "looking makes no directory"
    with scratch.allocate() as first, scratch.allocate():
        assert first.exists()
    assert stat.S_IMODE(path.stat().st_mode) == 0o700
    (first / "node").mkdir(parents=True)
    (first / "node" / "file").write_bytes(b"x")
    (path / "mine.txt").touch()
    (path / "drill-link").symlink_to(tmp_path)
    with scratch.allocate():
        assert not first.exists()
    assert sorted(entry.name for entry in path.iterdir()) == ["drill-link", "drill.lock", "mine.txt"]


def test_directory_locked_by_another_coordinator_is_untouched(tmp_path: Path) -> None:
    one = ScratchDirectory(tmp_path / "drills")
    other = ScratchDirectory(tmp_path / "drills")
    under_way = one.create()
    with pytest.raises(DirectoryInUse):
        other.remove_leftovers()
    with pytest.raises(DirectoryInUse):
        other.create()
    assert under_way.exists()
    release_file_locks(one.path)
    other.remove_leftovers()
    assert not under_way.exists()


def test_symlinked_scratch_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "drills").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(FileUnusable):
        ScratchDirectory(tmp_path / "drills").create()
    (tmp_path / "file").touch()
    with pytest.raises(FileUnusable):
        ScratchDirectory(tmp_path / "file").create()


def test_coordinators_on_one_machine_use_separate_directories() -> None:
    first = parse_coordinator_config({"listen": "[::1]:7100"}).spool_directory
    second = parse_coordinator_config({"listen": "[::1]:7200"}).spool_directory
    assert first != second
    assert str(os.geteuid()) in first.name


@in_virtual_time
async def test_insufficient_free_space_is_rejected_before_writing(tmp_path: Path) -> None:
    scratch = ScratchDirectory(tmp_path / "drills", "drill")
    cluster = TemporaryCluster(scratch, idle_s=1)
    location = new_repository(tmp_path)
    put_snapshot(location, "s1")
    manifest = open_repository(location).read_manifest("s1")
    totals = msgspec.structs.replace(manifest.totals, bytes_raw=shutil.disk_usage(tmp_path).free)
    with pytest.raises(NoSpaceForDrill) as refused:
        await cluster.start(msgspec.structs.replace(manifest, totals=totals))
    assert refused.value.fields["snapshot_id"] == "s1"
    await cluster.clean()
    assert list((tmp_path / "drills").glob("drill-*")) == []
