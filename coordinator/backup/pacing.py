"""Keeps a backup within the latency budget: measures the calls of clients, and limits what workers read.

`RateController` gets one sample per second, and returns the new rate. The rate starts low, rises in small steps and
falls in large ones, as in TCP congestion control based on delay:

* Latency over the budget: reduce the rate in proportion, by 20 % at least and 50 % at most.
* Latency up to 75 % of the budget: increase the rate. It doubles until the budget is exceeded for the first time.
  After that, each step needs three good seconds. Steps are smaller near the budget, because near saturation a small
  increase has a large effect.
* Latency in between: keep the rate, so that it settles there.
* Hardly any calls: increase the rate slowly, up to `MAX_IDLE_RATE`. The first clients to arrive then find a backup that
  can slow down sufficiently within one or two seconds.
* Some calls, but too few for a p99 latency: keep the rate.
* A node does not report its latencies: do not increase the rate. If the node is reachable but too slow to answer,
  reduce the rate, because clients wait as well.

The rate never falls below `MIN_RATE`: a backup must end under any load, even if clients exceed the budget without it.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

import structlog

from coordinator.backup.model import CallLatency, ClientImpact, ClientLatency, LatencyPoint
from quiesce.client import AsyncAdmin
from quiesce.errors import DeadlineExceeded, InvalidRequest, QuiesceError
from quiesce.limits import MEBIBYTE
from quiesce.text import clock_ms
from quiesce.v1.latency_pb2 import GetClientLatencyResponse
from quiesce_core.server.measurements import Latencies

log = structlog.get_logger()

# At this rate a worker needs a few hundredths of a core. The largest segment takes 8 s, so the worker does not seem
# stuck.
MIN_RATE = 1 * MEBIBYTE
INITIAL_RATE = 8 * MEBIBYTE
# More than any worker can read.
MAX_RATE = 512 * MEBIBYTE
MAX_IDLE_RATE = 32 * MEBIBYTE
# Calls per second, averaged over `IDLE_WINDOW_S`, that still count as no load. The coordinator itself makes some calls.
IDLE_CALLS_PER_S = 2.0
IDLE_WINDOW_S = 10
MIN_IDLE_S = 3
NEAR_BUDGET_RATIO = 0.75
# The p99 latency of a single second is random. Increase the rate only after this many good seconds in a row.
STABLE_S = 3
_IDLE_INCREASE, _MIN_INCREASE, _MAX_INCREASE = 0.1, 0.02, 0.3
_MILDEST_DECREASE, _STRONGEST_DECREASE = 0.8, 0.5
# Workers read pages in bursts, so their speed is the maximum of this many samples.
_READ_RATE_SAMPLES = 5
# With fewer calls, the p99 latency would be little more than that of the slowest call.
ENOUGH_CALLS = 100
# After this time, `MIN_CALLS` calls are sufficient.
MAX_WINDOW_S = 10.0
MIN_CALLS = 20
# An even number. A job is stored with its points, and a chart needs no more.
TIMELINE_POINTS = 120


@dataclass(frozen=True, slots=True)
class MeasuredLatency:
    """The p99 latency of client calls over some seconds."""

    p99_us: int
    seconds: float


class LatencyWindow:
    """Collects the calls of one kind until they are sufficient. Then it starts again, so that no call counts twice."""

    def __init__(self) -> None:
        self._calls = Latencies()
        self._seconds = 0.0

    def add_calls(self, calls: Latencies, seconds: float) -> MeasuredLatency | None:
        """Add the calls of some seconds. Return the p99 latency, or None if there are too few calls."""
        self._calls, self._seconds = self._calls + calls, self._seconds + seconds
        window_expired = self._seconds >= MAX_WINDOW_S
        enough = self._calls.calls >= (MIN_CALLS if window_expired else ENOUGH_CALLS)
        measurement = MeasuredLatency(self._calls.compute_quantile_us(0.99), self._seconds) if enough else None
        if enough or window_expired:
            self.clear()
        return measurement

    def clear(self) -> None:
        """Remove the collected calls."""
        self._calls, self._seconds = Latencies(), 0.0


class LatencyTimeline:
    """The p99 latencies over time. With too many points, two neighbours become one with the higher latencies."""

    def __init__(self) -> None:
        self.points: list[LatencyPoint] = []
        # The number of samples that a point has, and that the last point has.
        self._samples_per_point, self._last_point_samples = 1, 1

    def add_sample(self, at_ms: int, reads: Latencies, writes: Latencies) -> None:
        """Add a sample."""
        point = LatencyPoint(at_ms, reads.compute_quantile_us(0.99), writes.compute_quantile_us(0.99))
        if self._last_point_samples < self._samples_per_point:
            self.points[-1] = self.points[-1].merge(point)
            self._last_point_samples += 1
            return
        if len(self.points) == TIMELINE_POINTS:
            self.points = [
                earlier.merge(later) for earlier, later in zip(self.points[::2], self.points[1::2], strict=True)
            ]
            self._samples_per_point *= 2
        self.points.append(point)
        self._last_point_samples = 1


class ImpactTracker:
    """The latencies since the lease was requested, and how long they exceeded the budget.

    Args:
        budget_ms: maximum p99 latency; 0: no budget.
        before: latencies before the backup; None: unknown.
    """

    def __init__(self, budget_ms: int, before: ClientLatency | None) -> None:
        self._budget_ms = budget_ms
        self._before = before
        self._calls = {"reads": Latencies(), "writes": Latencies()}
        self._windows = {name: LatencyWindow() for name in self._calls}
        self._over_budget_s = dict.fromkeys(self._calls, 0.0)
        self._seconds = 0.0
        self._rates: tuple[int, int, int] | None = None

    def add_calls(self, reads: Latencies, writes: Latencies, seconds: float) -> None:
        """Add the calls of some seconds."""
        self._seconds += seconds
        for name, calls in (("reads", reads), ("writes", writes)):
            self._calls[name] += calls
            measurement = self._windows[name].add_calls(calls, seconds)
            if measurement is not None and measurement.p99_us > self._budget_ms * 1000 > 0:
                self._over_budget_s[name] += measurement.seconds

    def record_rate(self, rate: int) -> None:
        """Record a rate that was sent to the workers."""
        minimum, maximum, _ = self._rates or (rate, rate, rate)
        self._rates = min(minimum, rate), max(maximum, rate), rate

    def compute_impact(self) -> ClientImpact:
        """Return the total impact."""
        minimum, maximum, last = self._rates or (0, 0, 0)
        reads, writes = (CallLatency.from_histogram(calls) for calls in self._calls.values())
        return ClientImpact(
            budget_ms=self._budget_ms,
            before=self._before,
            during=ClientLatency(round(self._seconds), reads, writes) if self._seconds else None,
            over_budget_ms=round(max(self._over_budget_s.values()) * 1000),
            min_rate=minimum,
            max_rate=maximum,
            last_rate=last,
        )


@dataclass(frozen=True, slots=True)
class LatencySample:
    """Latencies of client calls in the last `seconds`.

    Args:
        incomplete: whether a node that may serve clients did not report.
        late_us: how long a node has not answered; 0: all nodes answered in time.
        read_rate: bytes per second that the fastest worker has read; None: unknown.
    """

    seconds: float
    reads: Latencies = field(default_factory=Latencies)
    writes: Latencies = field(default_factory=Latencies)
    incomplete: bool = False
    late_us: int = 0
    read_rate: int | None = None


class _CallKindState:
    """The state for one kind of call, reads or writes."""

    def __init__(self) -> None:
        self.window = LatencyWindow()
        # The last p99 latency divided by the budget; None: not measured yet.
        self.budget_ratio: float | None = None
        self.fresh = False

    def add_calls(self, calls: Latencies, seconds: float, budget_us: int) -> None:
        measurement = self.window.add_calls(calls, seconds)
        self.fresh = measurement is not None
        if measurement is not None:
            self.budget_ratio = measurement.p99_us / budget_us


class RateController:
    """Computes the rate in bytes per second.

    Args:
        budget_ms: maximum p99 latency, for reads and for writes.
        ceiling: maximum bytes per second; 0: `MAX_RATE`.
    """

    def __init__(self, budget_ms: int, ceiling: int = 0) -> None:
        self._budget_us = budget_ms * 1000
        self._ceiling = ceiling or MAX_RATE
        self._floor = min(MIN_RATE, self._ceiling)
        self.rate = min(INITIAL_RATE, self._ceiling)
        self._slow_start = True
        self._kinds = (_CallKindState(), _CallKindState())
        # Ignore the next sample, because it was partly measured at the previous rate.
        self._skip_next_sample = False
        self._stable_s = 0.0
        self._recent: deque[tuple[float, int]] = deque(maxlen=IDLE_WINDOW_S)
        self._read_rates: deque[int] = deque(maxlen=_READ_RATE_SAMPLES)

    def observe(self, sample: LatencySample) -> int:
        """Add a sample, and return the new rate."""
        if sample.read_rate is not None:
            self._read_rates.append(sample.read_rate)
        self._recent.append((sample.seconds, sample.reads.calls + sample.writes.calls))
        if self._skip_next_sample:
            self._skip_next_sample = False
            return self.rate
        for kind, calls in zip(self._kinds, (sample.reads, sample.writes), strict=True):
            kind.add_calls(calls, sample.seconds, self._budget_us)
        fresh_ratios = [kind.budget_ratio for kind in self._kinds if kind.fresh and kind.budget_ratio is not None]
        if sample.late_us:
            fresh_ratios.append(sample.late_us / self._budget_us)
        latest_ratios = [kind.budget_ratio for kind in self._kinds if kind.budget_ratio is not None]
        near_budget = not latest_ratios or max(latest_ratios) > NEAR_BUDGET_RATIO
        incomplete = sample.incomplete or sample.late_us > 0
        self._stable_s = 0.0 if near_budget or incomplete else self._stable_s + sample.seconds
        if fresh_ratios and max(fresh_ratios) > 1:
            self._decrease_rate(max(fresh_ratios))
        elif incomplete:
            pass
        elif self._is_idle():
            # The clients whose latencies were measured last are gone.
            for kind in self._kinds:
                kind.budget_ratio = None
            self._increase_rate(_IDLE_INCREASE, maximum=MAX_IDLE_RATE)
        elif fresh_ratios and (self._stable_s if self._slow_start else self._stable_s >= STABLE_S):
            step = max(_MIN_INCREASE, _MAX_INCREASE * (1 - max(latest_ratios) / NEAR_BUDGET_RATIO))
            self._increase_rate(1.0 if self._slow_start else step, maximum=self._ceiling)
        return self.rate

    def _decrease_rate(self, budget_ratio: float) -> None:
        factor = min(_MILDEST_DECREASE, max(_STRONGEST_DECREASE, 1 / budget_ratio))
        # If the workers read much more slowly than allowed, half the allowed rate would change nothing.
        base_rate = min(self.rate, max(2 * max(self._read_rates), self._floor)) if self._read_rates else self.rate
        self._set_rate(base_rate * factor)
        self._slow_start = False
        self._skip_next_sample = True
        for kind in self._kinds:
            kind.window.clear()

    def _increase_rate(self, step: float, *, maximum: int) -> None:
        if self._read_rates and max(self._read_rates) < self.rate / 2:
            # The workers do not reach the current rate, so a higher one would show nothing about clients.
            return
        increment = max(self.rate * step, self._floor / 16)
        self._set_rate(max(self.rate, min(self.rate + increment, maximum)))

    def _set_rate(self, rate: float) -> None:
        self._stable_s = 0.0
        self.rate = round(min(max(rate, self._floor), self._ceiling))

    def _is_idle(self) -> bool:
        seconds = sum(seconds for seconds, _ in self._recent)
        return seconds >= MIN_IDLE_S and sum(calls for _, calls in self._recent) < IDLE_CALLS_PER_S * seconds


REQUEST_TIMEOUT_S = 0.8


@dataclass(frozen=True, slots=True)
class ObservedLatency:
    """Latencies on all nodes since the previous look. `seconds` is the longest period that a node reported."""

    seconds: int = 0
    reads: Latencies = field(default_factory=Latencies)
    writes: Latencies = field(default_factory=Latencies)
    responded: frozenset[int] = frozenset()
    # Nodes that could not be reached, and nodes that were too slow to answer.
    unreachable: frozenset[int] = frozenset()
    timed_out: frozenset[int] = frozenset()

    @property
    def unresponsive(self) -> frozenset[int]:
        """Nodes that should have answered."""
        return self.unreachable | self.timed_out

    @property
    def summary(self) -> ClientLatency | None:
        """The summary, or None if no node has answered."""
        if not self.responded:
            return None
        return ClientLatency(
            self.seconds, CallLatency.from_histogram(self.reads), CallLatency.from_histogram(self.writes)
        )


class LatencyMonitor:
    """Asks nodes for their latencies repeatedly, and counts each second of each node once.

    A node that is too old to report latencies is asked once. After that it counts neither as answering nor as silent.
    """

    def __init__(self, nodes: AsyncAdmin, members: Sequence[int]) -> None:
        self._nodes = nodes
        self._since = dict.fromkeys(members, 0)

    async def poll_latencies(self) -> ObservedLatency:
        """Return the latencies since the last look.

        The first look covers the last seconds. Takes one second at most.
        """
        node_ids = list(self._since)
        responses = await asyncio.gather(*map(self._fetch_node_latency, node_ids))
        seconds, reads, writes = 0, Latencies(), Latencies()
        responded, unreachable, timed_out = set[int](), set[int](), set[int]()
        for node, response in zip(node_ids, responses, strict=True):
            if isinstance(response, GetClientLatencyResponse):
                self._since[node] = response.second
                seconds = max(seconds, response.seconds)
                reads, writes = (
                    reads + Latencies.from_proto(response.reads),
                    writes + Latencies.from_proto(response.writes),
                )
                responded.add(node)
            elif isinstance(response, InvalidRequest):
                del self._since[node]
            elif isinstance(response, DeadlineExceeded):
                timed_out.add(node)
            else:
                unreachable.add(node)
        return ObservedLatency(
            seconds, reads, writes, frozenset(responded), frozenset(unreachable), frozenset(timed_out)
        )

    async def _fetch_node_latency(self, node: int) -> GetClientLatencyResponse | QuiesceError:
        try:
            return await self._nodes.get_client_latency(node, since=self._since[node], timeout_s=REQUEST_TIMEOUT_S)
        except QuiesceError as error:
            return error
        except Exception as error:  # noqa: BLE001 — whatever it is, a backup does not fail for it
            # Without a traceback, because the error may return every second.
            wrapped_error = QuiesceError(detail=f"{type(error).__name__}: {error}")
            log.warning("a node does not report the latency of clients", node=node, error=wrapped_error.message())
            return wrapped_error


# Time between two samples.
PERIOD_S = 1.0
# A node that has not answered for this long serves no clients either, so the rate no longer depends on it.
UNREACHABLE_S = 10.0


class Pacer:
    """Adjusts the rate while its context lasts. After an error the backup continues at its current rate.

    Args:
        nodes: the cluster.
        monitor: measures the latencies of client calls.
        on_impact: called with the impact on clients, once per second.
        epoch, fence: the lease of the backup.
        workers: nodes with workers: the replica and the nodes that verify it.
        budget_ms: maximum p99 latency of client calls; 0: measure only.
        rate_limit: maximum bytes read per second; 0: no limit.
        before: latencies before the backup; None: unknown.
    """

    def __init__(
        self,
        nodes: AsyncAdmin,
        monitor: LatencyMonitor,
        on_impact: Callable[[ClientImpact], None],
        *,
        epoch: int,
        fence: int,
        workers: Sequence[int],
        budget_ms: int = 0,
        rate_limit: int = 0,
        before: ClientLatency | None = None,
    ) -> None:
        self._nodes = nodes
        self._monitor = monitor
        self._epoch = epoch
        self._fence = fence
        self._workers = workers
        self._rate_limit = rate_limit
        self._on_impact = on_impact
        self._controller = RateController(budget_ms, rate_limit) if budget_ms else None
        self._impact_tracker = ImpactTracker(budget_ms, before)
        self._timeline = LatencyTimeline()
        self._bytes_read: dict[int, int] = {}
        self._previous_bytes_read: dict[int, int] = {}
        self._sampled_at = 0.0
        self._responded_at: dict[int, float] = {}
        self._outdated_nodes: set[int] = set()
        self._task: asyncio.Task[None] | None = None
        if self._controller is not None:
            self._impact_tracker.record_rate(self._controller.rate)

    @property
    def rate(self) -> int:
        """The maximum bytes per second for each worker; 0: no limit."""
        return self._controller.rate if self._controller is not None else self._rate_limit

    @property
    def impact(self) -> ClientImpact:
        """The impact on clients so far."""
        return replace(self._impact_tracker.compute_impact(), timeline=tuple(self._timeline.points))

    def record_bytes_read(self, node_id: int, total_bytes: int) -> None:
        """Record the total bytes that a worker has read."""
        self._bytes_read[node_id] = total_bytes

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._run_control_loop())
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run_control_loop(self) -> None:
        next_step = self._measure_baseline
        while True:
            try:
                await next_step()
            except Exception as error:  # noqa: BLE001 — whatever it is, a backup does not fail for it
                # Without a traceback, because the error may return every second.
                log.warning("the rate of the backup was not adjusted", error=f"{type(error).__name__}: {error}")
            next_step = self._adjust_rate
            await asyncio.sleep(PERIOD_S)

    async def _measure_baseline(self) -> None:
        # The time since the lease was requested counts for the impact, but no worker was running yet.
        self._measure_read_rate()
        self._record_latencies(await self._monitor.poll_latencies())

    async def _adjust_rate(self) -> None:
        observed = await self._monitor.poll_latencies()
        self._record_latencies(observed)
        read_rate = self._measure_read_rate()
        if self._controller is not None:
            previous_rate = self._controller.rate
            if observed.seconds or observed.unresponsive:
                sample = LatencySample(
                    float(observed.seconds or PERIOD_S),
                    observed.reads,
                    observed.writes,
                    incomplete=self._is_sample_incomplete(observed),
                    late_us=round(REQUEST_TIMEOUT_S * 1e6) if observed.timed_out else 0,
                    read_rate=read_rate,
                )
                self._controller.observe(sample)
            if self._controller.rate != previous_rate:
                log.debug("rate of the backup", rate=self._controller.rate)
            self._impact_tracker.record_rate(self._controller.rate)
            await self._broadcast_rate(self._controller.rate)
        self._on_impact(self.impact)

    def _record_latencies(self, observed: ObservedLatency) -> None:
        if observed.responded:
            self._impact_tracker.add_calls(observed.reads, observed.writes, float(observed.seconds))
            self._timeline.add_sample(clock_ms(), observed.reads, observed.writes)

    def _is_sample_incomplete(self, observed: ObservedLatency) -> bool:
        """Return whether clients may be waiting at a node that does not report."""
        now = time.monotonic()
        for node in observed.responded:
            self._responded_at[node] = now
        responded_recently = any(
            now - self._responded_at.setdefault(node, now) < UNREACHABLE_S for node in observed.unreachable
        )
        return responded_recently or not observed.responded

    def _measure_read_rate(self) -> int | None:
        """Return the bytes per second that the fastest worker has read since the last call; None: unknown."""
        now = time.monotonic()
        seconds, self._sampled_at = now - self._sampled_at, now
        byte_deltas = [total - self._previous_bytes_read.get(node, 0) for node, total in self._bytes_read.items()]
        self._previous_bytes_read = dict(self._bytes_read)
        # A restarted worker counts from 0 again.
        return round(max([0, *byte_deltas]) / seconds) if byte_deltas and seconds > 0 else None

    async def _broadcast_rate(self, rate: int) -> None:
        """Send the rate to every worker, even if it has not changed: a worker may have started or restarted since."""
        await asyncio.gather(
            *(self._send_rate(node, rate) for node in self._workers if node not in self._outdated_nodes)
        )

    async def _send_rate(self, node: int, rate: int) -> None:
        try:
            await self._nodes.set_worker_rate(node, self._epoch, rate, fence=self._fence, timeout_s=REQUEST_TIMEOUT_S)
        except InvalidRequest:
            # The worker keeps the rate that it was started with.
            log.warning("a node with an older version cannot change the rate of a backup", node=node)
            self._outdated_nodes.add(node)
        except QuiesceError as error:
            # The node has no lease, or is unreachable for a moment. If that matters, the job fails in another place.
            log.debug("a node did not receive the new rate of the backup", node=node, error=error.message())
