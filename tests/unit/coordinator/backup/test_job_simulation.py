"""The job's step machine under seeded disorder: failures, lost and late and doubled answers, cancels, lost leases,
coordinators that die or stand still while what they have asked for still arrives.
"""

from __future__ import annotations

from collections.abc import Iterator

from coordinator.jobs.backup.model import BackupStep, JobOutcome, build_lease_owner
from tests.support.coordinator.job_world import World
from tests.support.sampling import EXHAUSTIVE

SEEDS = range(20_000 if EXHAUSTIVE else 1_000)


def outcomes(seeds: range) -> Iterator[World]:
    for seed in seeds:
        world = World(seed)
        try:
            world.run()
        except AssertionError as problem:
            raise AssertionError(f"seed {seed}: {problem}") from problem
        yield world


def test_every_order_of_events_keeps_the_invariants() -> None:
    verdicts: dict[JobOutcome, int] = dict.fromkeys(JobOutcome, 0)
    elsewhere = late = survived = settled = moved = 0
    for world in outcomes(SEEDS):
        assert world.job.verdict is not None
        verdicts[world.job.verdict] += 1
        elsewhere += world.job.verdict is JobOutcome.SUCCEEDED and world.job.attempt > 1
        late += bool(world.granted - {world.job.epoch})
        survived += world.deaths > 0 and world.job.verdict is JobOutcome.SUCCEEDED
        settled += any(event.step == BackupStep.SETTLE for event in world.job.events)
        moved += any("continues at the same log position" in event.text for event in world.job.events)
    # The disorder must reach every way a job can end, or it proves nothing.
    assert min(verdicts.values()) > 25
    assert elsewhere > 2
    assert late > 2
    assert survived > 50
    assert settled > 12
    assert moved > 12


def test_lease_owner_names_job() -> None:
    assert build_lease_owner("a") != build_lease_owner("b")
