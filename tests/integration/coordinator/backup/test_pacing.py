"""A backup under a latency budget, on the cluster in one process: measured nodes, their rates, and the impact."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from coordinator.backup import effects as h
from coordinator.backup import pacing
from coordinator.backup.jobs import JOBS
from coordinator.backup.machine import begin_job, step_job
from coordinator.backup.model import (
    BackupRequest,
    BackupStep,
    CallLatency,
    ClientImpact,
    ClientLatency,
    ClockReading,
    job_to_message,
)
from coordinator.backup.pacing import (
    ENOUGH_CALLS,
    INITIAL_RATE,
    MAX_IDLE_RATE,
    MAX_RATE,
    MAX_WINDOW_S,
    MIN_CALLS,
    MIN_RATE,
    TIMELINE_POINTS,
    ImpactTracker,
    LatencyMonitor,
    LatencySample,
    LatencyTimeline,
    LatencyWindow,
    Pacer,
    RateController,
)
from quiesce import errors
from quiesce.limits import MEBIBYTE
from quiesce.v1.backup_pb2 import CreateBackupRequest
from quiesce.v1.latency_pb2 import GetClientLatencyResponse
from quiesce_core.repository import open_repository
from quiesce_core.server.measurements import Latencies
from scripts.harness.waiting import async_until
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import POLICY, LeadingJobs, new_repository
from tests.support.sampling import sample

VIRTUAL_TIME = True
QUICK, SLOW = 1_000, 200_000


@pytest.fixture(autouse=True)
def _quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "PERIOD_S", 0.01)


class LoadedCluster(BackupCluster):
    """Reports `writes` writes of `write_us` in each second, and records the rates that workers get."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.write_us, self.writes = 1_000, 0
        self.rates: dict[int, list[int]] = {node: [] for node in self.members}
        self.hooks["get_client_latency_answer"] = self._report_load
        self.hooks["set_worker_rate"] = lambda node, _epoch, rate: self.rates[node].append(rate)
        for method in ("take_snapshot", "compute_content_id"):
            self.hooks[method] = lambda node, request: self.rates[node].append(request.rate_limit)

    def _report_load(self, response: GetClientLatencyResponse) -> None:
        response.seconds = 1
        response.writes.CopyFrom(Latencies({self.write_us: self.writes} if self.writes else {}).to_proto())


@pytest.fixture
async def jobs(tmp_path: Path) -> AsyncIterator[tuple[LoadedCluster, LeadingJobs, str]]:
    cluster, repository = LoadedCluster(tmp_path), new_repository(tmp_path)
    leading = LeadingJobs(cluster)
    leading.start()
    await leading.jobs.ready.wait()
    yield cluster, leading, repository
    await leading.stop()


async def test_all_workers_slow_down_over_budget(
    jobs: tuple[LoadedCluster, LeadingJobs, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, leading, repository = jobs
    cluster.writes, cluster.write_us = 500, QUICK
    cluster.worker_may_end.clear()
    # The waiting worker reads nothing, which alone would keep the rate from rising.
    monkeypatch.setattr(Pacer, "record_bytes_read", lambda *_: None)
    running = await leading.jobs.start_backup(CreateBackupRequest(latency_budget_ms=50), repository)
    await async_until(lambda: all(max(rates, default=0) > INITIAL_RATE for rates in cluster.rates.values()))
    cluster.write_us = SLOW
    await async_until(lambda: all(rates[-1] == MIN_RATE for rates in cluster.rates.values()))
    [slows] = [event for event in running.job.events if "more slowly" in event.text]
    assert slows.step == BackupStep.SNAPSHOT
    cluster.worker_may_end.set()
    async for _ in running.feed.subscribe():
        pass
    record = running.job
    assert record.state == "succeeded"
    assert cluster.rates[record.node_id][0] == INITIAL_RATE
    clients = record.clients
    assert clients is not None
    assert (clients.budget_ms, clients.min_rate, clients.last_rate) == (50, MIN_RATE, MIN_RATE)
    assert clients.max_rate > INITIAL_RATE
    assert clients.over_budget_ms >= 1_000
    assert clients.before is not None
    assert clients.before.writes.p99_us == QUICK
    assert sum("over the budget" in event.text for event in record.events) == 1
    assert sum("slowly" in event.text for event in record.events) == 1
    impact = open_repository(repository).read_manifest(record.snapshot_id).impact
    assert impact is not None
    # The manifest has the totals only.
    assert clients.timeline
    assert msgspec.convert(impact["clients"], ClientImpact) == dataclasses.replace(clients, timeline=())
    assert len(record.events) < 25, "a note, not one a second"


async def test_without_budget_latency_is_measured_and_no_rate_is_sent(
    jobs: tuple[LoadedCluster, LeadingJobs, str],
) -> None:
    cluster, leading, repository = jobs
    cluster.writes, cluster.write_us = 500, SLOW
    cluster.worker_may_end.clear()
    running = await leading.jobs.start_backup(CreateBackupRequest(rate_limit=77_000), repository)
    await async_until(lambda: running.job.clients is not None and running.job.clients.during is not None)
    cluster.worker_may_end.set()
    async for _ in running.feed.subscribe():
        pass
    assert running.job.state == "succeeded"
    assert cluster.rates == {1: [77_000], 2: [77_000], 3: [77_000]}
    assert running.job.clients is not None
    assert running.job.clients.during is not None
    assert running.job.clients.during.writes.p99_us == SLOW
    assert running.job.clients.over_budget_ms == running.job.clients.max_rate == 0


async def test_latency_over_budget_before_backup_is_reported(jobs: tuple[LoadedCluster, LeadingJobs, str]) -> None:
    cluster, leading, repository = jobs
    cluster.writes, cluster.write_us = 500, SLOW
    running = await leading.jobs.start_backup(CreateBackupRequest(latency_budget_ms=50), repository)
    async for _ in running.feed.subscribe():
        pass
    [note] = [event.text for event in running.job.events if event.text.startswith("before the backup, ")]
    assert note == "before the backup, clients already waited 200 ms for writes (p99), more than the budget of 50 ms"


async def test_takeover_starts_at_low_rate_and_keeps_baseline(tmp_path: Path) -> None:
    cluster, repository = LoadedCluster(tmp_path), new_repository(tmp_path)
    cluster.writes, cluster.write_us = 500, SLOW
    cluster.worker_may_end.clear()
    one = LeadingJobs(cluster)
    one.start()
    await one.jobs.ready.wait()
    running = await one.jobs.start_backup(CreateBackupRequest(latency_budget_ms=50), repository)
    await async_until(lambda: all(rates[-1:] == [MIN_RATE] for rates in cluster.rates.values()))
    await running.recorder.wait_latest_state_written()
    await one.die()
    for rates in cluster.rates.values():
        rates.clear()
    cluster.write_us, accepted_rates = QUICK, cluster.calls["set_worker_rate_answer"]
    two = LeadingJobs(cluster, name="two")
    two.start()
    await two.jobs.ready.wait()
    await async_until(lambda: all(len(rates) > 2 for rates in cluster.rates.values()))
    assert {rates[0] for rates in cluster.rates.values()} == {INITIAL_RATE}
    assert cluster.calls["set_worker_rate_answer"] > accepted_rates, "the nodes accept the new fence"
    cluster.worker_may_end.set()
    await async_until(lambda: two.jobs.find_runner(running.job.id) is None)
    record = await two.jobs.find_job(running.job.id)
    assert record.state == "succeeded"
    assert record.clients is not None
    assert record.clients.before is not None
    assert record.clients.before.writes.p99_us == SLOW
    await two.stop()


@pytest.mark.parametrize("fault", ["get_client_latency", "set_worker_rate"])
@pytest.mark.parametrize(
    "error",
    [
        errors.Unavailable(addresses="n", seconds=1, detail="down"),
        errors.DeadlineExceeded(operation="it", seconds=1),
        errors.InvalidRequest(detail="does not know it"),
        errors.LeaseLost(epoch=1),
        RuntimeError("a mistake"),
    ],
)
async def test_pacing_errors_never_fail_backup(tmp_path: Path, fault: str, error: Exception) -> None:
    failed_calls = []

    async def fails(*arguments: object, **_: object) -> None:
        failed_calls.append(arguments)
        raise error

    cluster = LoadedCluster(tmp_path)
    cluster.hooks[fault] = fails
    cluster.writes, cluster.write_us = 500, QUICK
    cluster.worker_may_end.clear()
    leading = LeadingJobs(cluster)
    leading.start()
    await leading.jobs.ready.wait()
    running = await leading.jobs.start_backup(CreateBackupRequest(latency_budget_ms=50), new_repository(tmp_path))
    await async_until(lambda: running.job.step is BackupStep.SNAPSHOT)
    await async_until(lambda: failed_calls)
    if fault == "get_client_latency":
        # Late answers lower the rate. After other errors, only the first rate is sent.
        limit = INITIAL_RATE if isinstance(error, errors.DeadlineExceeded) else INITIAL_RATE + 1
        await async_until(lambda: any(rate < limit for rates in cluster.rates.values() for rate in rates))
    cluster.worker_may_end.set()
    async for _ in running.feed.subscribe():
        pass
    await leading.stop()
    assert running.job.state == "succeeded"
    if fault == "get_client_latency" and isinstance(error, errors.DeadlineExceeded):
        assert min(map(min, cluster.rates.values())) < INITIAL_RATE
    elif fault == "get_client_latency":
        # The latency of clients is unknown, so the rate does not rise.
        assert {rate for rates in cluster.rates.values() for rate in rates} == {INITIAL_RATE}
        assert running.job.clients == ClientImpact(
            50, min_rate=INITIAL_RATE, max_rate=INITIAL_RATE, last_rate=INITIAL_RATE
        )


@dataclass
class FakeLatencyNodes:
    """Nodes by what they answer: what a write took, or an error."""

    answers: dict[int, int | errors.QuiesceError]
    asked: list[tuple[int, int]] = field(default_factory=list)
    rates: list[int] = field(default_factory=list)

    async def get_client_latency(
        self, node_id: int, *, since: int = 0, timeout_s: float = 2.0
    ) -> GetClientLatencyResponse:
        self.asked.append((node_id, since))
        answer = self.answers[node_id]
        if isinstance(answer, errors.QuiesceError):
            raise answer
        writes = Latencies({answer: 500}).to_proto()
        return GetClientLatencyResponse(second=since + 7, seconds=1, writes=writes)

    async def set_worker_rate(
        self, node_id: int, epoch: int, rate_limit: int, *, fence: int = 0, timeout_s: float = 2.0
    ) -> int:
        self.rates.append(rate_limit)
        return 1


DOWN = errors.Unavailable(addresses="n", seconds=1, detail="down")
LATE = errors.DeadlineExceeded(operation="it", seconds=1)
OLD = errors.InvalidRequest(detail="does not know it")


async def test_poll_sums_latencies_and_lists_unresponsive_nodes() -> None:
    nodes = FakeLatencyNodes({1: QUICK, 2: SLOW, 3: DOWN, 4: LATE, 5: OLD})
    watch = LatencyMonitor(nodes, tuple(nodes.answers))
    look = await watch.poll_latencies()
    assert (look.responded, look.unreachable, look.timed_out) == ({1, 2}, {3}, {4})
    assert look.writes.counts == {QUICK: 500, SLOW: 500}
    assert look.summary == ClientLatency(1, CallLatency(), CallLatency(1_000, QUICK, SLOW))
    nodes.asked.clear()
    await watch.poll_latencies()
    # From where each has told; one that is too old is not asked again.
    assert nodes.asked == [(1, 7), (2, 7), (3, 0), (4, 0)]
    assert (await LatencyMonitor(FakeLatencyNodes({1: DOWN}), (1,)).poll_latencies()).summary is None


def make_pacer(nodes: FakeLatencyNodes) -> Pacer:
    monitor = LatencyMonitor(nodes, tuple(nodes.answers))
    return Pacer(nodes, monitor, lambda _: None, epoch=1, fence=1, workers=(1,), budget_ms=50)


@pytest.mark.parametrize(("other", "up"), [(QUICK, True), (OLD, True), (DOWN, False), (LATE, False)])
async def test_unresponsive_node_blocks_rate_increase(other: int | errors.QuiesceError, up: bool) -> None:
    nodes = FakeLatencyNodes({1: QUICK, 2: other})
    async with make_pacer(nodes):
        await async_until(lambda: len(nodes.rates) > 5)
    assert (nodes.rates[-1] > INITIAL_RATE) is up


async def test_unreachable_node_is_ignored_later_and_slow_node_lowers_rate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pacing, "UNREACHABLE_S", 0.05)
    nodes = FakeLatencyNodes({1: QUICK, 2: DOWN})
    async with make_pacer(nodes):
        await async_until(lambda: nodes.rates and nodes.rates[-1] > INITIAL_RATE)
    nodes = FakeLatencyNodes({1: QUICK, 2: LATE})
    async with make_pacer(nodes):
        await async_until(lambda: nodes.rates and nodes.rates[-1] == MIN_RATE)
    nodes = FakeLatencyNodes({1: DOWN, 2: DOWN})
    async with make_pacer(nodes):
        await async_until(lambda: nodes.rates)
        await asyncio.sleep(0.3)
    assert set(nodes.rates) == {INITIAL_RATE}, "who hears of nobody does not know that nobody waits"


def test_impact_report_is_not_progress_and_survives_job_failure() -> None:
    job, _ = begin_job(BackupRequest("job", "r"), replace(POLICY, latency_budget_ms=50), ClockReading(0, 0))
    job = replace(job, step=BackupStep.SNAPSHOT, effect_id=5, deadline=1_000, lease_requested=True)
    clients = ClientImpact(50, None, ClientLatency(3, CallLatency(5, 1, 2), CallLatency()), over_budget_ms=1_000)
    paced, wanted = step_job(job, h.ImpactReported(5, clients), ClockReading(900, 900))
    assert (paced.deadline, paced.clients, wanted) == (1_000, clients, [])
    again, _ = step_job(paced, h.ImpactReported(5, clients), ClockReading(950, 950))
    assert again.events == paced.events
    late, _ = step_job(again, h.ImpactReported(4, ClientImpact()), ClockReading(950, 950))
    assert late.clients == clients
    assert JOBS.decode(JOBS.encode(late)).clients == clients
    message = job_to_message(late).clients
    assert (message.budget_ms, message.over_budget_ms, message.during.reads_p99_us) == (50, 1_000, 2)
    assert not message.HasField("before")


async def test_excessive_latency_budget_is_rejected(jobs: tuple[LoadedCluster, LeadingJobs, str]) -> None:
    cluster, leading, repository = jobs
    with pytest.raises(errors.InvalidRequest, match="1 min 1 ms is longer than 1 min"):
        await leading.jobs.start_backup(CreateBackupRequest(latency_budget_ms=60_001), repository)
    assert "drain" not in cluster.calls


SEEDS = sample(range(30), one_in=30)


def calls(number: int, us: int) -> Latencies:
    return Latencies({us: number} if number else {})


@dataclass
class LatencyModel:
    """A serving node. Clients and the worker share its capacity. The more they use, the longer each call takes."""

    random: random.Random
    # The bytes per second that a worker could read on an idle node.
    capacity: float
    # The latency of a call on an idle node.
    service_us: float = 1_000.0
    # The share of the node that clients use, and the number of their calls per second.
    load: float = 0.3
    seen: int = 150

    def mean_us(self, rate: float) -> float:
        return self.service_us / max(0.02, 1 - self.load - min(rate, self.capacity) / self.capacity)

    def p99_us(self, rate: float) -> float:
        return 4.6 * self.mean_us(rate)

    def bearable(self, budget_ms: int) -> float:
        """The rate at which the p99 is the budget."""
        return self.capacity * (1 - self.load - 4.6 * self.service_us / (budget_ms * 1000))

    def second(self, rate: float) -> LatencySample:
        counts: dict[int, int] = {}
        for _ in range(self.seen):
            # To about six in a hundred, as nodes tell.
            us = int(self.random.expovariate(1 / self.mean_us(rate)) * 0.06) * 16 + 15
            counts[us] = counts.get(us, 0) + 1
        used = round(min(rate, self.capacity) * self.random.uniform(0.9, 1.0))
        return LatencySample(1.0, writes=Latencies(counts), read_rate=used)


def run(
    pace: RateController, plant: LatencyModel, seconds: int, check: Callable[[int], None] = lambda _: None
) -> list[int]:
    """Return the rate in each second; what a rate does is seen in the second after."""
    rates = []
    for _ in range(seconds):
        rates.append(pace.rate)
        check(pace.observe(plant.second(rates[-2] if len(rates) > 1 else rates[-1])))
    return rates


def make_random_model(seed: int) -> tuple[LatencyModel, int]:
    """A plant, and a budget that it can keep to with room for a backup."""
    chance = random.Random(seed)
    plant = LatencyModel(chance, capacity=chance.uniform(20, 400) * MEBIBYTE, service_us=chance.uniform(200, 3_000))
    plant.load = chance.uniform(0.05, 0.6)
    ready_ms = plant.p99_us(0) / 1000
    return plant, round(ready_ms * chance.uniform(1.8, 6)) + 1


@pytest.mark.parametrize("seed", SEEDS)
def test_rate_converges_near_budget(seed: int) -> None:
    plant, budget_ms = make_random_model(seed)
    pace = RateController(budget_ms)
    run(pace, plant, 120)
    rates = run(pace, plant, 300)
    bearable = plant.bearable(budget_ms)
    waits = [plant.p99_us(rate) / (budget_ms * 1000) for rate in rates]
    # Seldom over it, and then by little: what a second's calls show is a matter of luck.
    assert sum(wait > 1 for wait in waits) < 0.2 * len(waits)
    assert sum(wait > 1.25 for wait in waits) < 0.03 * len(waits)
    mean = sum(rates) / len(rates)
    assert mean > 0.6 * bearable
    # It does not swing from one end to the other.
    assert min(rates) > 0.4 * mean
    assert max(rates) < 1.3 * bearable


@pytest.mark.parametrize("seed", SEEDS)
def test_rate_stays_within_bounds(seed: int) -> None:
    chance = random.Random(seed)
    ceiling = chance.choice([0, 100_000, 3 * MEBIBYTE, 50 * MEBIBYTE])
    pace = RateController(chance.randint(1, 200), ceiling)
    maximum, floor = ceiling or MAX_RATE, min(MIN_RATE, ceiling or MIN_RATE)
    for _ in range(1_000):
        sample = LatencySample(
            chance.choice([0.5, 1.0, 3.0]),
            calls(chance.choice([0, 0, 1, 30, 500]), chance.choice([50, 5_000, 10**6])),
            calls(chance.choice([0, 0, 1, 30, 500]), chance.choice([50, 5_000, 10**6])),
            incomplete=chance.random() < 0.1,
            late_us=chance.choice([0] * 9 + [800_000]),
            read_rate=chance.choice([None, 0, 10**6, 10**9]),
        )
        before = pace.rate
        assert floor <= pace.observe(sample) <= maximum
        assert pace.rate <= max(2 * before, floor)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("left", ["nobody", "some"])
def test_rate_recovers_from_floor_after_load_ends(seed: int, left: str) -> None:
    plant, budget_ms = make_random_model(seed)
    plant.load = 1.2
    pace = RateController(budget_ms)
    run(pace, plant, 60)
    rates = run(pace, plant, 120)
    assert set(rates) == {MIN_RATE}, "no rate helps: the backup goes on at the least"
    plant.load = 0.05
    if left == "nobody":
        plant.seen, wanted = 0, min(MAX_IDLE_RATE, plant.capacity / 2)
    else:
        wanted = 0.5 * plant.bearable(budget_ms)
    rates = run(pace, plant, 240)
    assert max(rates) >= wanted


@pytest.mark.parametrize("seed", SEEDS)
def test_rate_drops_within_seconds_under_new_load(seed: int) -> None:
    plant, budget_ms = make_random_model(seed)
    plant.load = 0.05
    pace = RateController(budget_ms)
    run(pace, plant, 200)
    plant.load = 0.5
    bearable = plant.bearable(budget_ms)
    rates = run(pace, plant, 40)
    assert min(rates[:20]) <= max(bearable, MIN_RATE)


def test_idle_rate_is_capped() -> None:
    for number in (0, 1):
        pace = RateController(50)
        assert pace.rate == INITIAL_RATE
        for _ in range(500):
            pace.observe(LatencySample(1.0, writes=calls(number, 1_000_000), read_rate=pace.rate))
        assert pace.rate == MAX_IDLE_RATE


def test_rate_does_not_rise_if_workers_read_far_below_it() -> None:
    pace = RateController(50)
    for _ in range(100):
        pace.observe(LatencySample(1.0, writes=calls(500, 1_000), read_rate=min(pace.rate, 10 * MEBIBYTE)))
    assert 10 * MEBIBYTE <= pace.rate <= 40 * MEBIBYTE
    # And what halves is what they use.
    assert pace.observe(LatencySample(1.0, writes=calls(500, 10**6), read_rate=10 * MEBIBYTE)) <= 10 * MEBIBYTE


def test_incomplete_sample_blocks_increase_but_not_decrease() -> None:
    pace = RateController(50)
    for _ in range(30):
        assert pace.observe(LatencySample(1.0, writes=calls(500, 1_000), incomplete=True)) == INITIAL_RATE
        assert pace.observe(LatencySample(1.0, incomplete=True)) == INITIAL_RATE
    assert pace.observe(LatencySample(1.0, writes=calls(500, 80_000), incomplete=True)) == round(INITIAL_RATE * 50 / 80)


def test_node_timeout_counts_as_client_latency() -> None:
    pace = RateController(50)
    assert pace.observe(LatencySample(1.0, writes=calls(500, 1_000), late_us=800_000)) == INITIAL_RATE // 2
    for _ in range(20):
        pace.observe(LatencySample(1.0, writes=calls(500, 1_000), late_us=800_000))
    assert pace.rate == MIN_RATE
    # A wait of 800 ms does not show that a budget of one second is exceeded.
    pace = RateController(1_000)
    for _ in range(20):
        assert pace.observe(LatencySample(1.0, writes=calls(500, 1_000), late_us=800_000)) == INITIAL_RATE


def test_rate_holds_near_budget_and_falls_proportionally_over_it() -> None:
    pace = RateController(50)
    assert pace.observe(LatencySample(1.0, writes=calls(500, 45_000))) == INITIAL_RATE
    assert pace.observe(LatencySample(1.0, writes=calls(500, 51_000))) == round(0.8 * INITIAL_RATE)
    # Measured in part before the fall.
    assert pace.observe(LatencySample(1.0, writes=calls(500, 10**6))) == round(0.8 * INITIAL_RATE)
    assert pace.observe(LatencySample(1.0, writes=calls(500, 10**6))) == round(0.4 * INITIAL_RATE)
    for _ in range(3):
        assert pace.observe(LatencySample(1.0, writes=calls(500, 30_000))) == round(0.4 * INITIAL_RATE)
    assert pace.observe(LatencySample(1.0, writes=calls(500, 30_000))) == pytest.approx(
        0.4 * INITIAL_RATE * (1 + 0.3 * 0.2)
    )


def test_read_and_write_latencies_are_judged_separately() -> None:
    pace = RateController(50)
    assert pace.observe(LatencySample(1.0, calls(5_000, 1_000), calls(ENOUGH_CALLS, 100_000))) == INITIAL_RATE // 2
    # Ten writes a second, slow: it takes ten seconds to be sure, and until then quick reads speed nothing up again.
    pace = RateController(50)
    pace.observe(LatencySample(1.0, calls(5_000, 1_000), calls(ENOUGH_CALLS, 45_000)))
    rates = {pace.observe(LatencySample(1.0, calls(5_000, 1_000), calls(10, 100_000))) for _ in range(9)}
    assert rates == {INITIAL_RATE}
    assert pace.observe(LatencySample(1.0, calls(5_000, 1_000), calls(10, 100_000))) == INITIAL_RATE // 2


def test_latency_window_waits_for_enough_calls_and_counts_them_once() -> None:
    evidence = LatencyWindow()
    assert evidence.add_calls(calls(ENOUGH_CALLS - 1, 500), 1.0) is None
    found = evidence.add_calls(calls(1, 900), 1.0)
    assert found is not None
    assert (found.p99_us, found.seconds) == (500, 2.0)
    assert evidence.add_calls(calls(0, 1), 1.0) is None
    # After the patience fewer have to do; still fewer say nothing.
    found = evidence.add_calls(calls(MIN_CALLS, 700), MAX_WINDOW_S)
    assert found is not None
    assert found.p99_us == 700
    assert evidence.add_calls(calls(MIN_CALLS - 1, 700), MAX_WINDOW_S) is None
    assert evidence.add_calls(calls(1, 700), 0.0) is None


def test_a_long_timeline_gets_coarser_but_keeps_its_peaks() -> None:
    timeline = LatencyTimeline()
    for second in range(5 * TIMELINE_POINTS):
        timeline.add_sample(second, calls(1, 500), calls(1, 90_000 if second == 77 else 1_000))
    points = timeline.points
    assert TIMELINE_POINTS / 2 <= len(points) <= TIMELINE_POINTS
    assert (points[-1].at_ms, points[0].reads_p99_us) == (5 * TIMELINE_POINTS - 1, 500)
    assert [point.at_ms >= 77 for point in points if point.writes_p99_us == 90_000] == [True]
    assert [point.at_ms for point in points] == sorted(point.at_ms for point in points)


def test_impact_tracker_sums_latencies_and_rates() -> None:
    tally = ImpactTracker(50, None)
    assert tally.compute_impact().during is None
    for us in (10_000, 80_000, 90_000):
        tally.add_calls(calls(500, 1_000), calls(500, us), 1.0)
        tally.record_rate(us)
    impact = tally.compute_impact()
    assert impact.over_budget_ms == 2_000
    assert impact.during is not None
    assert (impact.during.seconds, impact.during.writes.calls, impact.during.writes.p50_us) == (3, 1_500, 80_000)
    assert (impact.min_rate, impact.max_rate, impact.last_rate) == (10_000, 90_000, 90_000)
    assert "over the budget of 50 ms for 2 s" in impact.to_text()
    free = ImpactTracker(0, None)
    free.add_calls(calls(500, 10**6), calls(0, 1), 1.0)
    assert free.compute_impact().over_budget_ms == 0
    assert free.compute_impact().to_text() == "clients waited 1 s for reads (p99)"
