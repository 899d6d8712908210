"""The steps of a drill: it always ends and cleans up, and it verifies only a snapshot that passed every step."""

from __future__ import annotations

import asyncio
import os
import socket
import stat
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.backup.model import Moment
from coordinator.child import free_port
from coordinator.config import default_drill_directory
from coordinator.drills import drill as drill_module
from coordinator.drills.drill import Drill, DrillStep, Outcome, RunningDrill, TimeLimits, compare_check
from coordinator.drills.temporary_cluster import CheckResult, ProcessFailed, Scratch, TemporaryCluster
from quiesce import errors
from quiesce.errors import DirectoryInUse, FileUnusable, NoSpaceForDrill
from quiesce.repository import open_repository
from quiesce.repository.summary import DrillRecord
from tests.unit.coordinator.drills.fakes import RECORDS, FakeTemporaryCluster, put_snapshot
from tests.unit.coordinator.fakes import new_repository, new_threads
from tests.virtual_time import in_virtual_time

STEPS = [step for step in DrillStep if step is not DrillStep.DONE]
BROKEN = errors.QuiesceError(detail="it broke")
DAMAGED = errors.DamagedObject(object="packs/aa", repository="/r", detail="one bit")
SOON = TimeLimits(**{f"{step}_ms": 30 for step in ("choose", "start", "stall", "count", "stop", "record", "clean")})
Behaviour = Callable[["Steps"], Any]


class Recorded:
    """Keeps the states that a drill wanted to store."""

    def __init__(self) -> None:
        self.states: list[Drill] = []

    def put(self, drill: Drill) -> None:
        self.states.append(drill)


class Steps:
    """A drill whose steps do what a test wants: `behaviour[step]` runs in the place of the step."""

    def __init__(self, location: str, behaviour: dict[DrillStep, Behaviour], limits: TimeLimits = SOON) -> None:
        self.behaviour = behaviour
        self.begun: list[DrillStep] = []
        self.cluster = FakeTemporaryCluster()
        self.cluster._called = lambda name: self.perform(DrillStep(name))  # type: ignore[method-assign]
        self.records: list[DrillRecord] = []
        self.recorded = Recorded()
        self.known = new_threads().known
        loop = asyncio.get_running_loop()
        self.running = RunningDrill(
            Drill(id="d1", repository=location, snapshot_id="s1", started_ms=1_700_000_000_000),
            limits,
            repositories=self,  # type: ignore[arg-type]
            cluster=self.cluster,  # type: ignore[arg-type]
            # The wall clock runs backwards: nothing may depend on it.
            clock=lambda: Moment(int(loop.time() * 1000), 1_700_000_000_000 - int(loop.time())),
            recorder=self.recorded,  # type: ignore[arg-type]
        )

    async def perform(self, step: DrillStep) -> None:
        self.begun.append(step)
        if step in self.behaviour:
            await self.behaviour[step](self)

    async def manifest(self, location: str, snapshot_id: str) -> Any:
        await self.perform(DrillStep.CHOOSE)
        return open_repository(location).find(snapshot_id)

    async def put_drill(self, _location: str, record: DrillRecord) -> None:
        await self.perform(DrillStep.RECORD)
        self.records.append(record)

    async def run(self) -> Drill:
        await self.running.run()
        return self.running.drill


async def fails(_: Steps) -> None:
    raise BROKEN


async def is_damaged(_: Steps) -> None:
    raise DAMAGED


async def ends_its_process(_: Steps) -> None:
    raise ProcessFailed("its process was ended by signal 9")


async def has_a_bug(_: Steps) -> None:
    raise KeyError("bug")


async def hangs(_: Steps) -> None:
    await asyncio.Event().wait()


async def is_interrupted(steps: Steps) -> None:
    steps.running.interrupt(BROKEN)
    await asyncio.sleep(0.002)


@pytest.fixture(scope="module")
def location(tmp_path_factory: pytest.TempPathFactory) -> str:
    made = new_repository(tmp_path_factory.mktemp("drills"))
    put_snapshot(made, "s1")
    return made


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drill_module, "_GRACE_S", 0.01)


@in_virtual_time
async def test_a_drill_performs_all_steps_in_order_and_measures_each(location: str) -> None:
    steps = Steps(location, {}, TimeLimits())
    drill = await steps.run()
    assert steps.begun == STEPS
    assert (drill.outcome, drill.step, drill.failure) == (Outcome.VERIFIED, DrillStep.DONE, None)
    assert [step for step, _ in drill.parts] == STEPS
    assert (drill.records, drill.index_entries, drill.links, drill.dangling_links) == (10, 3, 4, 1)
    assert drill.ended_ms >= drill.started_ms
    [record] = steps.records
    assert (record.verified, list(record.parts)) == (True, STEPS[:6])
    # Every step is stored when it begins. The outcome stays open until the cluster is removed.
    assert [state.step for state in steps.recorded.states] == STEPS
    assert all(state.running for state in steps.recorded.states)


@pytest.mark.parametrize("at", STEPS)
@pytest.mark.parametrize(
    ("how", "error"),
    [
        (fails, errors.QuiesceError),
        (hangs, errors.DeadlineExceeded),
        (is_damaged, errors.DamagedObject),
        (ends_its_process, errors.DrillFailed),
        (has_a_bug, errors.QuiesceError),
    ],
)
@in_virtual_time
async def test_a_failure_at_any_step_ends_the_drill_and_cleans_up(
    location: str, at: DrillStep, how: Behaviour, error: type[errors.QuiesceError]
) -> None:
    steps = Steps(location, {at: how})
    drill = await steps.run()
    assert steps.begun[-1] is DrillStep.CLEAN
    assert steps.begun.count(DrillStep.CLEAN) == 1
    if at is DrillStep.CLEAN:
        # Leftover files prove nothing about the snapshot.
        assert drill.outcome is Outcome.VERIFIED
        return
    assert drill.outcome is Outcome.FAILED
    assert type(drill.error()) is error
    # Only damage that the restore has met is the fault of the snapshot, and is recorded beside it.
    rejected = at is DrillStep.RESTORE and how is is_damaged
    assert (DrillStep.RECORD in steps.begun) is (rejected or at is DrillStep.RECORD)


@pytest.mark.parametrize("at", STEPS)
@in_virtual_time
async def test_an_interruption_gives_no_verdict_on_the_snapshot(location: str, at: DrillStep) -> None:
    steps = Steps(location, {at: is_interrupted}, TimeLimits())
    drill = await steps.run()
    decided = at in (DrillStep.RECORD, DrillStep.CLEAN)
    assert drill.outcome is (Outcome.VERIFIED if decided else Outcome.INTERRUPTED)
    assert steps.begun[-1] is DrillStep.CLEAN
    assert (DrillStep.RECORD in steps.begun) is decided


@pytest.mark.parametrize(
    ("counts", "check", "text"),
    [
        ({"people": 9}, {}, "database people has 9 records, and 10 in the snapshot"),
        ({}, {}, "database people is not there"),
        ({"people": 10, "more": 0}, {}, "there is a database more"),
        (RECORDS, {"content_id": "bad"}, "the content id is bad, and"),
        (RECORDS, {"records": {"people": 1}}, "database people has 1"),
        (RECORDS, {"finding": "index x: gone", "findings": 3}, "index x: gone, and 2 more"),
    ],
)
@in_virtual_time
async def test_a_difference_from_the_snapshot_is_recorded_beside_it(
    location: str, counts: dict[str, int], check: dict[str, Any], text: str
) -> None:
    steps = Steps(location, {}, TimeLimits())
    steps.cluster.counts = counts
    steps.cluster.check_result = replace(steps.cluster.check_result, **check)
    drill = await steps.run()
    assert (drill.outcome, [record.verified for record in steps.records]) == (Outcome.FAILED, [False])
    error = drill.error()
    assert isinstance(error, errors.DrillFailed)
    assert text in error.message()
    assert error.fields["step"] == (DrillStep.CHECK if check else DrillStep.COUNT)


@pytest.mark.parametrize("error", [errors.IndexNotRestored(index="A.k"), errors.DatabaseNotRestored(databases="a")])
async def test_a_part_that_cannot_be_restored_fails_the_drill(location: str, error: errors.QuiesceError) -> None:
    async def refuses(_: Steps) -> None:
        raise error

    steps = Steps(location, {DrillStep.RESTORE: refuses}, TimeLimits())
    drill = await steps.run()
    assert (drill.outcome, [record.verified for record in steps.records]) == (Outcome.FAILED, [False])
    assert type(drill.error()) is type(error)


def test_dangling_links_are_no_failure() -> None:
    found = CheckResult("c0ffee", {"people": 10}, links=3, dangling_links=1_000)
    assert compare_check("c0ffee", {"people": 10}, found) == ""


@in_virtual_time
async def test_a_step_may_take_any_time_while_it_makes_progress(location: str) -> None:
    async def moves(steps: Steps) -> None:
        for done in range(10):
            steps.running._advance(done, 10)
            await asyncio.sleep(0.05)

    limits = TimeLimits(stall_ms=200)
    assert (await Steps(location, {DrillStep.RESTORE: moves}, limits).run()).outcome is Outcome.VERIFIED


@in_virtual_time
async def test_a_cancelled_drill_removes_its_cluster(location: str) -> None:
    for at in (DrillStep.RESTORE, DrillStep.CLEAN):
        steps = Steps(location, {at: hangs}, TimeLimits())
        task = asyncio.create_task(steps.run())
        while at not in steps.begun:  # noqa: ASYNC110 - nothing signals it
            await asyncio.sleep(0.01)
        del steps.behaviour[at]
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert steps.begun[-1] is DrillStep.CLEAN
        assert steps.cluster.alive == 0


@given(st.dictionaries(st.sampled_from(STEPS), st.sampled_from([fails, is_damaged, hangs, is_interrupted, has_a_bug])))
def test_a_drill_always_cleans_up_and_verifies_only_if_every_step_passed(
    location: str, behaviour: dict[DrillStep, Behaviour]
) -> None:
    async def run() -> None:
        steps = Steps(location, behaviour)
        drill = await steps.run()
        assert not drill.running
        assert steps.begun[-1] is DrillStep.CLEAN
        assert len(steps.begun) == len(set(steps.begun))
        if drill.outcome is Outcome.VERIFIED:
            assert steps.begun == STEPS
            assert all(how is is_interrupted for step, how in behaviour.items() if step is not DrillStep.CLEAN)
        else:
            assert drill.failure is not None

    asyncio.run(run())


def test_what_is_left_is_removed_and_nothing_else(tmp_path: Path) -> None:
    path = tmp_path / "drills"
    assert Scratch(path).clean() == []
    assert not path.exists(), "looking makes no directory"
    scratch = Scratch(path)
    first = scratch.new()
    assert stat.S_IMODE(path.stat().st_mode) == 0o700
    (first / "node").mkdir()
    (first / "node" / "file").write_bytes(b"x")
    (path / "mine.txt").touch()
    (path / "drill-link").symlink_to(tmp_path)
    second = scratch.new()
    assert not first.exists()
    scratch.remove(second)
    scratch.remove(second)
    assert sorted(entry.name for entry in path.iterdir()) == ["drill-link", "drills.lock", "mine.txt"]


def test_a_directory_of_another_coordinator_is_left_alone(tmp_path: Path) -> None:
    one, other = Scratch(tmp_path / "drills"), Scratch(tmp_path / "drills")
    under_way = one.new()
    with pytest.raises(DirectoryInUse):
        other.clean()
    with pytest.raises(DirectoryInUse):
        other.new()
    assert under_way.exists()
    # As when its process ends.
    assert one._lock is not None
    one._lock.close()
    assert other.clean() == [under_way.name]


def test_a_path_that_leads_elsewhere_is_refused(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "drills").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(FileUnusable):
        Scratch(tmp_path / "drills").new()
    (tmp_path / "file").touch()
    with pytest.raises(FileUnusable):
        Scratch(tmp_path / "file").new()


def test_coordinators_on_one_machine_have_directories_of_their_own() -> None:
    assert default_drill_directory("127.0.0.1:7100") != default_drill_directory("127.0.0.1:7200")
    assert str(os.geteuid()) in default_drill_directory("[::1]:7100").name


@in_virtual_time
async def test_what_does_not_fit_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    scratch = Scratch(tmp_path / "drills")
    cluster = TemporaryCluster(scratch, idle_s=1)
    location = new_repository(tmp_path)
    put_snapshot(location, "s1")
    manifest = open_repository(location).read_manifest("s1")
    totals = msgspec.structs.replace(manifest.totals, bytes_raw=scratch.free())
    with pytest.raises(NoSpaceForDrill) as refused:
        await cluster.start(msgspec.structs.replace(manifest, totals=totals))
    assert refused.value.fields["snapshot_id"] == "s1"
    await cluster.clean()
    assert list((tmp_path / "drills").glob("drill-*")) == []


def test_a_free_port_can_be_listened_on() -> None:
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", free_port()))
