"""A backup under seeded faults: errors, lost, delayed and duplicated calls, cancellations, lost leases, and
coordinators that crash or pause while their requests are still in flight.
"""

from collections.abc import Iterator

import pytest

from quiesce.v1.jobs_pb2 import JOB_STATE_CANCELLED, JOB_STATE_FAILED, JOB_STATE_SUCCEEDED
from quiesce_coordinator.jobs.backup.lease import build_lease_owner
from quiesce_coordinator.jobs.backup.steps import BackupStep
from tests.support.coordinator.job_world import LEARNER, SimulatedBackup
from tests.support.sampling import EXHAUSTIVE

SEEDS = range(20_000 if EXHAUSTIVE else 500)


def outcomes(seeds: range) -> Iterator[SimulatedBackup]:
    for seed in seeds:
        world = SimulatedBackup(seed)
        try:
            world.run()
        except AssertionError as problem:
            raise AssertionError(f"seed {seed}: {problem}\n{[event.text for event in world.job.events]}") from problem
        yield world


@pytest.mark.extended
def test_every_order_of_events_keeps_the_invariants() -> None:
    verdicts: dict[int, int] = dict.fromkeys((JOB_STATE_SUCCEEDED, JOB_STATE_FAILED, JOB_STATE_CANCELLED), 0)
    elsewhere = late = survived = settled = suspended = on_learner = fallbacks = 0
    for world in outcomes(SEEDS):
        verdicts[world.job.state] += 1
        elsewhere += world.job.state == JOB_STATE_SUCCEEDED and bool(world.job.backup.failed_nodes)
        late += bool(world.granted.keys() - {world.job.backup.epoch})
        survived += len(world.coordinators) > 1 and world.job.state == JOB_STATE_SUCCEEDED
        settled += any(event.step == BackupStep.SETTLE for event in world.job.events)
        suspended += any("was suspended" in event.text for event in world.job.events)
        on_learner += world.job.state == JOB_STATE_SUCCEEDED and world.job.backup.node_id == LEARNER
        fallbacks += bool(world.job.backup.fallback_reason)
    # The injected faults must produce every possible outcome, or the simulation proves nothing.
    assert min(verdicts.values()) > 25
    assert elsewhere > 2
    assert late > 2
    assert survived > 50
    assert settled > 12
    assert suspended > 12
    assert on_learner > 12
    assert fallbacks > 2


@pytest.mark.extended
def test_small_sample_keeps_the_invariants() -> None:
    assert JOB_STATE_SUCCEEDED in {world.job.state for world in outcomes(range(30))}


def test_lease_owner_names_job() -> None:
    assert build_lease_owner("a") != build_lease_owner("b")
