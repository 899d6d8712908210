"""A sample of the generated links of tests/robustness/slow_networks. The whole suite runs 200 seeds."""

from dataclasses import replace

import pytest

from dev.harness.s3_server import find_minio
from tests.robustness.jobs import run_in_jobs
from tests.robustness.slow_networks.plans import STALL_TIMEOUT_S, Operation, draw_plan
from tests.robustness.slow_networks.runner import run_plans

SEED = 7309
# Long enough for a very busy machine, and still shorter than the upload of the full backup.
SILENCE_S = 12


@pytest.mark.timeout(900)
@pytest.mark.promise("P23", fault="the link to the bucket is slow, throttled and interrupted")
@pytest.mark.parametrize("is_whole_plan", [False, pytest.param(True, marks=pytest.mark.long)], ids=["backup", "all"])
def test_long_work_finishes_over_a_slow_and_interrupted_link(is_whole_plan: bool) -> None:
    find_minio()
    plan = replace(draw_plan(SEED), silence_s=SILENCE_S)
    # If the generator changes, choose another quick seed with these properties.
    backup = next(step for step in plan.steps if step.operation is Operation.FULL_BACKUP)
    qualities = [backup.quality, *(change.quality for change in backup.changes)]
    assert all(plan.data_bytes / quality.bytes_per_s > max(STALL_TIMEOUT_S, SILENCE_S) for quality in qualities)
    assert plan.is_encrypted
    if not is_whole_plan:
        plan = replace(plan, steps=plan.steps[: plan.steps.index(backup) + 1])

    # In a job, the proxy and MinIO do not compete with the other tests for one share of the processors.
    [result] = run_in_jobs(run_plans, [plan], job_count=1)

    assert result.failure is None, result.failure
    assert result.counts["outages"]
