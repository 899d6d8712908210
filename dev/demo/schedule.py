"""A backup that the coordinator's scheduler starts by itself, while the demo does other things."""

import time

from dev.demo.backup import print_snapshot
from dev.demo.report import Claims, print_line
from dev.demo.running import UpResult, run
from dev.harness.waiting import until
from quiesce.client import Coordinator
from quiesce.rpc.conversion import to_protos
from quiesce.text import format_duration, format_time
from quiesce.v1.backup_job_pb2 import TRIGGER_SCHEDULE
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job, JobState

POLICY = "frequent"
# A policy cannot run more often than once a minute.
INTERVALS_S = range(60, 120)
# The time that `quiesce policies create` may take. If it takes longer, the demo waits for the following run.
HEAD_START_S = 5


def choose_interval_s(now: float) -> int:
    """Return the interval whose next run is due soonest, but not before the policy can be created.

    Runs are due at the multiples of the interval in Unix time. With `--every 1m`, the demo would have to wait for up to
    a minute. It could not create the policy earlier either, because a run might then disturb the measured backup.
    """
    waits_s = {interval_s: interval_s - now % interval_s for interval_s in INTERVALS_S}
    candidates = [interval_s for interval_s in INTERVALS_S if waits_s[interval_s] >= HEAD_START_S]
    return min(candidates, key=lambda interval_s: waits_s[interval_s])


def create_schedule() -> None:
    run("policies", "create", POLICY, "--every", f"{choose_interval_s(time.time())}s", "--keep-last", "10")
    print_line("Any interval of one minute or more works. This one was chosen so that the first run starts in seconds.")


def report_scheduled_backup(cluster: UpResult, claims: Claims) -> None:
    """Wait until the first backup of the policy has ended, and check that its schedule started it."""
    with Coordinator(cluster.coordinator) as coordinator:

        def find_finished_job() -> Job | None:
            jobs = [job for job in to_protos(coordinator.backups.list()) if job.policy == POLICY and job.ended_ms]
            return min(jobs, key=lambda job: job.started_ms, default=None)

        job = until(find_finished_job, 2 * max(INTERVALS_S), "the scheduled backup")
    assert job is not None
    run("policies", "list")
    succeeded = job.state == JOB_STATE_SUCCEEDED
    if succeeded:
        print_snapshot(cluster, job.snapshot_id)
        duration = format_duration((job.ended_ms - job.started_ms) / 1000)
        evidence = f"at {format_time(job.started_ms)}, from node {job.backup.node_id}, in {duration}"
    else:
        evidence = f"{JobState.Name(job.state)}: {job.error.message}"
    claims.check(
        "the scheduler took a backup automatically", succeeded and job.backup.trigger == TRIGGER_SCHEDULE, evidence
    )
