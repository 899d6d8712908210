"""A week of ten policies in virtual time: what the coordinator keeps, on disk and in memory, must not grow with time.

All of the coordinator is real but its server; the cluster is in this process, and the event loop's clock jumps to
whatever is waited for next.
"""

import asyncio
import gc
import json
import logging
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import structlog

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.v1 import policies_pb2
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JobState
from quiesce_coordinator.cluster_state.job_store import MAX_ENDED_JOBS
from quiesce_coordinator.jobs.backup.steps import JobTimeouts
from quiesce_coordinator.scheduling import scheduler as scheduler_module
from quiesce_coordinator.scheduling.policies import EVENT_LIMIT, BackupPolicy, PolicyEvent
from quiesce_coordinator.scheduling.scheduler import Scheduler
from quiesce_coordinator.upkeep.results import UpkeepResults
from quiesce_core.repository import open_repository
from quiesce_core.repository.storage.storage import format_manifest_name
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import LeadingJobs, make_context, new_repository
from tests.support.coordinator.specs import make_spec

VIRTUAL_TIME = True
MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
START = 1_795_000_000_000 // DAY * DAY
# Lower than the production limit, so that old jobs are pruned after two days.
KEPT = 40
DEADLINES = JobTimeouts(
    lease_ms=30 * MINUTE,
    stall_ms=20 * MINUTE,
    recover_ms=MINUTE,
    return_ms=MINUTE,
)
SPECS = [
    make_spec("usual", every_ms=6 * HOUR, jitter_ms=10 * MINUTE),
    make_spec("often", cron="7 */3 * * *", zone="America/New_York", retries=1),
    make_spec("patient", every_ms=6 * HOUR, overlap=policies_pb2.OVERLAP_WAIT),
    make_spec("impatient", cron="40,41 */4 * * *", overlap=policies_pb2.OVERLAP_CANCEL),
    make_spec("nightly", cron="30 2 * * *", zone="Europe/Berlin"),
    make_spec("at-midnight", cron="0 0 * * *", zone="America/Santiago", jitter_ms=30 * MINUTE),
    make_spec("lord-howe", cron="15 2 * * *", zone="Australia/Lord_Howe"),
    make_spec("workdays", cron="0 6 * * 1-5", zone="Asia/Kolkata", missed=policies_pb2.MISSED_SKIP),
    make_spec("one-database", cron="0 12 * * *", databases=("shop",)),
    make_spec("never-works", cron="0 3,15 * * *", databases=("nowhere",), retries=2),
]


class WeekCluster(BackupCluster):
    """Some snapshots fail, and some take longer than the minute between two runs of the impatient policy."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.hooks = {"worker": self._disturb_worker}

    async def _disturb_worker(self) -> None:
        number = self.calls["worker"]
        await asyncio.sleep(70 if number % 11 == 0 else 1)
        if number % 7 == 0:
            raise errors.DamagedObject(object=f"packs/{number}", repository="r", detail="its bytes do not fit")

    def by_class(self) -> dict[str, list[int]]:
        sizes: dict[str, list[int]] = {}
        for document in self.databases["system"].records.values():
            sizes.setdefault(json.loads(document.body)["@class"], []).append(len(document.body))
        return sizes


def unix_ms() -> int:
    return START + int(asyncio.get_running_loop().time() * 1000)


@dataclass(frozen=True)
class ResourceUsage:
    """Resource usage at the end of a simulated day."""

    jobs: int
    policies: int
    bytes: int
    largest: int
    # The number of memory blocks that the interpreter has allocated.
    blocks: int
    objects: Counter[str]


def measure_usage(cluster: WeekCluster) -> ResourceUsage:
    gc.collect()
    blocks = sys.getallocatedblocks()
    objects = Counter(
        f"{type(one).__module__}.{type(one).__qualname__}"
        for one in gc.get_objects()
        if str(type(one).__module__).partition(".")[0]
        in ("quiesce_coordinator", "quiesce", "quiesce_core", "asyncio", "_asyncio")
        # The event loop keeps a cancelled timer until its time, which is ten minutes at most.
        and not (isinstance(one, asyncio.TimerHandle) and one.cancelled())
    )
    sizes = cluster.by_class()
    documents = [*sizes["Job"], *sizes["Policy"], *sizes["Lease"]]
    assert set(sizes) == {"Job", "Policy", "Lease"}
    return ResourceUsage(len(sizes["Job"]), len(sizes["Policy"]), sum(documents), max(documents), blocks, objects)


async def simulate_week(
    cluster: WeekCluster, location: str
) -> tuple[list[ResourceUsage], list[BackupPolicy], Counter[str], int]:
    repository = open_repository(location)
    published = 0
    # Use a long lease, because a week of renewals every few seconds would dominate the test's run time.
    leading = LeadingJobs(cluster, timeouts=DEADLINES, ttl_ms=2 * HOUR, repository=location)
    context = make_context(cluster, leading.snapshots, unix_ms)
    leadership = leading.leadership
    jobs = leading.jobs
    policies = context.policies
    scheduler = Scheduler(context.policies, context.repositories, jobs, context.clock, lambda *_: None)
    await cluster.async_client.create_database("shop")
    works = [asyncio.create_task(leadership.run()), asyncio.create_task(jobs.run_as_leader())]
    await jobs.ready.wait()
    for spec in SPECS:
        await policies.put(None, BackupPolicy.from_spec(spec, unix_ms()))
    ended: Counter[str] = Counter()
    seen: set[str] = set()

    async def count() -> None:
        for job in await jobs.list_jobs():
            if not is_unfinished(job) and job.id not in seen:
                seen.add(job.id)
                ended[JobState.Name(job.state).removeprefix("JOB_STATE_").lower()] += 1

    async def is_idle() -> bool:
        return not any(is_unfinished(job) or jobs.find_runner(job.id) for job in await jobs.list_jobs())

    running = asyncio.create_task(scheduler.run())
    daily_usage = []
    for day in range(1, 8):
        while unix_ms() < START + day * DAY:
            await asyncio.sleep(3_600)
            await count()
        await async_until(is_idle, 3_600, every_s=10)
        await count()
        # In place of retention.
        for snapshot_id in repository.list_snapshot_ids():
            repository.objects.delete(format_manifest_name(snapshot_id))
            published += 1
        daily_usage.append(measure_usage(cluster))
    assert published == ended["succeeded"]
    left = [entry.value for entry in await policies.list_policies()]
    assert not running.done()
    await jobs.stop(4.0)
    for work in (running, *works):
        work.cancel()
    await asyncio.gather(running, *works, return_exceptions=True)
    await cluster.async_client.close()
    await asyncio.sleep(60)
    return daily_usage, left, ended, len(asyncio.all_tasks())


@pytest.fixture
def quickly(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setitem(MAX_ENDED_JOBS, JOB_KIND_BACKUP, KEPT)
    # Polling can be rare, because policies do not change here and the scheduler still wakes when a run is due.
    monkeypatch.setattr(scheduler_module, "MAX_PAUSE_S", 1_800.0)
    monkeypatch.setattr(scheduler_module, "RETRY_PAUSE_S", 600.0)
    # The nodes share this process, and their lists of state changes would need more than a week to reach their limit.
    monkeypatch.setattr("quiesce_node.serving.gate.MAX_STATE_CHANGES", 8)
    logs = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    yield
    structlog.configure(**logs)


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("quickly")
@pytest.mark.long
async def test_resource_usage_stops_growing_with_ten_policies(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("time.time_ns", lambda: START * 10**6 + int(loop.time() * 1e9))
        daily_usage, policies, ended, tasks = await simulate_week(WeekCluster(tmp_path), new_repository(tmp_path))
    # The week must be realistic: runs succeed, fail and are cancelled, and every policy runs.
    assert ended["succeeded"] > 100
    assert ended["failed"] > 10
    assert ended["cancelled"] > 1
    assert [policy.spec.name for policy in policies if UpkeepResults().has_alarm(policy)] == ["never-works"]
    late = [policy.spec.name for policy in policies if policy.backups.last_success_ms < START + 4 * DAY]
    assert late == ["never-works"]
    # A job is recorded before it starts, so the count may exceed the limit by one.
    assert all(KEPT - 5 <= one.jobs <= KEPT + 1 for one in daily_usage[2:])
    assert all(one.policies == len(SPECS) for one in daily_usage)
    assert all(len(policy.events) <= EVENT_LIMIT for policy in policies)
    # The histories of the policies are not full before the fifth day.
    third = daily_usage[2]
    fifth = daily_usage[4]
    later = daily_usage[3:]
    assert max(one.bytes for one in later) < 1.15 * third.bytes
    assert max(one.largest for one in daily_usage) < 16 << 10
    assert max(one.blocks for one in later) < third.blocks + 2_500, [one.blocks for one in daily_usage]
    # About 50 jobs run between these days, so a leak of 30 blocks per job is detected. The margin is needed
    # because background work left by earlier tests sometimes allocates hundreds of blocks.
    assert daily_usage[6].blocks < fifth.blocks + 1_500, [one.blocks for one in daily_usage]
    # Events may still grow, until the histories are full.
    event_type = f"{PolicyEvent.__module__}.{PolicyEvent.__qualname__}"
    for one in later:
        grown = {name: count for name, count in (one.objects - third.objects).items() if count > 20}
        assert grown.keys() <= {event_type}
        assert one.objects[event_type] <= EVENT_LIMIT * len(SPECS)
    # Only the cancelled scheduler task and the test's own task may remain.
    assert tasks <= 2
