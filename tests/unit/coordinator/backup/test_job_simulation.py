"""The job's step machine under seeded disorder: failures, lost and late and doubled answers, cancels, lost leases,
coordinators that die or stand still while what they have asked for still arrives.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordinator.backup import machine, transitions
from coordinator.backup.model import BackupStep, JobFailure, JobOutcome, build_lease_owner
from coordinator.backup.transitions import Transition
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


def _publish_without_fence(turn: Transition, text: str) -> None:
    turn.add_event(text)
    turn.publish_snapshot()


def _fail_without_release(turn: Transition, verdict: JobOutcome, failure: JobFailure | None) -> None:
    turn.update_job(verdict=verdict, failure=failure)
    turn.finish_job("")


def _never_give_up(turn: Transition) -> None:
    turn.extend_deadline(1_000)


def _forget_stray(turn: Transition, epoch: int) -> None:
    del turn, epoch


@pytest.mark.parametrize(
    ("where", "name", "bug"),
    [
        (Transition, "enter_fence_step", _publish_without_fence),
        (machine, "end_job", _fail_without_release),
        (machine, "_handle_step_timeout", _never_give_up),
        (Transition, "release_stray_lease", _forget_stray),
        (machine, "_handle_lease_lost", lambda turn: turn.update_job(lease=None)),
        (transitions, "_settle_if_maybe_published", lambda turn, failure: False),
        (transitions, "_end_if_decided", lambda turn: False),
        (machine, "_is_replica_drained", lambda job: False),
    ],
)
@pytest.mark.long
def test_a_planted_bug_is_found(where: object, name: str, bug: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(where, name, bug)
    with pytest.raises(AssertionError, match="seed"):
        for _ in outcomes(range(1_500)):
            pass


def test_lease_owner_names_job() -> None:
    assert build_lease_owner("a") != build_lease_owner("b")
