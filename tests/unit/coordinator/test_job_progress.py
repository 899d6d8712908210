"""The percentage and the remaining time of a job, and how many messages a stream needs for them."""

from quiesce.v1.jobs_pb2 import JOB_STATE_RUNNING, Job, StepProgress
from quiesce_coordinator.api.job_streams import HEARTBEAT_S, ProgressMessages
from quiesce_coordinator.jobs.progress import ProgressEstimator


def count_pages(done: int, total: int = 1_000) -> StepProgress:
    return StepProgress(done=done, total=total, unit="pages")


def test_remaining_time_follows_the_recent_rate() -> None:
    estimator = ProgressEstimator()
    assert not estimator.estimate("snapshot", count_pages(0), 0).HasField("remaining_ms")
    # The first half is unchanged, and is skipped within a second. Then the worker reads one page each second.
    for second in range(1, 102):
        progress = estimator.estimate("snapshot", count_pages(499 + second), second)
    assert (progress.done, progress.percent, progress.remaining_ms) == (600, 60, 400_000)


def test_estimate_starts_again_when_the_counter_goes_back_or_the_step_changes() -> None:
    estimator = ProgressEstimator()
    estimator.estimate("snapshot", count_pages(100), 0)
    assert estimator.estimate("snapshot", count_pages(900), 1).HasField("remaining_ms")
    assert not estimator.estimate("snapshot", count_pages(200), 2).HasField("remaining_ms")
    assert not estimator.estimate("check", count_pages(300), 3).HasField("remaining_ms")


def test_unknown_total_gives_no_percentage_and_no_remaining_time() -> None:
    estimator = ProgressEstimator()
    estimator.estimate("check", count_pages(0, total=0), 0)
    assert estimator.estimate("check", count_pages(5, total=0), 1) == count_pages(5, total=0)


def list_message_times(duration_s: int) -> list[float]:
    """Return when messages are sent for a step whose worker reports ten times each second."""
    messages = ProgressMessages()
    reports = 10 * duration_s
    times_s = []
    for report in range(reports):
        progress = StepProgress(done=report, total=reports, unit="pages", percent=100 * report // reports)
        job = Job(id="job", state=JOB_STATE_RUNNING, step="snapshot", progress=progress)
        if messages.build_message(job, report / 10):
            times_s.append(report / 10)
    return times_s


def test_short_step_gets_one_message_each_second() -> None:
    assert list_message_times(22) == list(range(22))


def test_long_step_gets_one_message_for_each_heartbeat() -> None:
    # One percent takes two heartbeats.
    assert len(list_message_times(round(200 * HEARTBEAT_S))) == 200
