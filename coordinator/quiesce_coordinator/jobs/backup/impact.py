"""Measures a backup's impact on clients, by sampling their request latency before it and every second during it."""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import structlog

from quiesce.errors import QuiesceError
from quiesce.text import clock_ms, format_duration
from quiesce.v1.backup_job_pb2 import ClientImpact, ClientWait, LatencyPoint
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.node_pb2 import NodeStatus, ServingState
from quiesce_core.base.client_impact import impact_to_json
from quiesce_core.server.daemon_client import DaemonAdmin
from quiesce_core.server.measurements import Latencies

log = structlog.get_logger()

# Time between two samples.
PERIOD_S = 1.0
REQUEST_TIMEOUT_S = 0.8
# The timeline is stored with the job, so it is limited to what a chart needs. Must be even, as points merge in pairs.
TIMELINE_POINTS = 120


class LatencyTimeline:
    """The p99 latencies over time. When the timeline is full, adjacent points are merged, keeping the maximum."""

    def __init__(self) -> None:
        self.points: list[LatencyPoint] = []
        # How many samples a full point covers, and how many the last point covers so far.
        self._samples_per_point = 1
        self._last_point_samples = 1

    def add_sample(self, at_ms: int, reads: Latencies, writes: Latencies) -> None:
        """Merge a sample into the last point, or start a new point if the last one is full."""
        point = LatencyPoint(
            at_ms=at_ms, reads_p99_us=reads.compute_quantile_us(0.99), writes_p99_us=writes.compute_quantile_us(0.99)
        )
        if self._last_point_samples < self._samples_per_point:
            self.points[-1] = _merge_points(self.points[-1], point)
            self._last_point_samples += 1
            return
        if len(self.points) == TIMELINE_POINTS:
            self.points = [
                _merge_points(earlier, later)
                for earlier, later in zip(self.points[::2], self.points[1::2], strict=True)
            ]
            self._samples_per_point *= 2
        self.points.append(point)
        self._last_point_samples = 1


def _merge_points(earlier: LatencyPoint, later: LatencyPoint) -> LatencyPoint:
    return LatencyPoint(
        at_ms=later.at_ms,
        reads_p99_us=max(earlier.reads_p99_us, later.reads_p99_us),
        writes_p99_us=max(earlier.writes_p99_us, later.writes_p99_us),
    )


@dataclass(frozen=True, slots=True)
class ObservedLatency:
    """The latencies of client calls on all nodes, over `seconds`."""

    seconds: int = 0
    reads: Latencies = field(default_factory=Latencies)
    writes: Latencies = field(default_factory=Latencies)

    def __add__(self, later: ObservedLatency) -> ObservedLatency:
        return ObservedLatency(self.seconds + later.seconds, self.reads + later.reads, self.writes + later.writes)

    @property
    def summary(self) -> ClientWait | None:
        """The call counts and latency quantiles, or None if no node has reported a complete second."""
        if not self.seconds:
            return None
        return ClientWait(
            seconds=self.seconds,
            reads=self.reads.calls,
            reads_p50_us=self.reads.compute_quantile_us(0.5),
            reads_p99_us=self.reads.compute_quantile_us(0.99),
            writes=self.writes.calls,
            writes_p50_us=self.writes.compute_quantile_us(0.5),
            writes_p99_us=self.writes.compute_quantile_us(0.99),
        )


class LatencyMonitor:
    """Polls the nodes for client latencies. A cursor per node ensures that no second is counted twice."""

    def __init__(self, nodes: DaemonAdmin, members: Sequence[int]) -> None:
        self._nodes = nodes
        self._since = dict.fromkeys(members, 0)

    async def poll_latencies(self) -> ObservedLatency:
        """Return the latencies since the previous poll. The first poll covers the last ten seconds.

        This takes at most one second. If no node responds, the result covers 0 seconds.
        """
        reports = await asyncio.gather(*map(self._fetch_node_latency, self._since))
        # The nodes report on the same period, so take the maximum duration instead of the sum.
        seconds = max((report.seconds for report in reports), default=0)
        return replace(sum(reports, ObservedLatency()), seconds=seconds)

    async def _fetch_node_latency(self, node: int) -> ObservedLatency:
        try:
            response = await self._nodes.get_client_latency(node, since=self._since[node], timeout_s=REQUEST_TIMEOUT_S)
            reads = Latencies.from_proto(response.reads)
            writes = Latencies.from_proto(response.writes)
        except QuiesceError:
            # The next poll asks for the same seconds again.
            return ObservedLatency()
        except Exception:  # any error: a backup must not fail because of a measurement
            log.exception("could not read client latencies from a node", node=node)
            return ObservedLatency()
        self._since[node] = response.second
        return ObservedLatency(response.seconds, reads, writes)


class ImpactTracker:
    """Accumulates client latencies from the last poll of `monitor` onwards. `before` is the baseline, if known."""

    def __init__(self, monitor: LatencyMonitor, before: ClientWait | None) -> None:
        self._monitor = monitor
        self._before = copy.deepcopy(before)
        self._during = ObservedLatency()
        self._timeline = LatencyTimeline()

    @property
    def impact(self) -> ClientImpact:
        """The impact on clients so far."""
        return ClientImpact(before=self._before, during=self._during.summary, timeline=self._timeline.points)

    @contextlib.asynccontextmanager
    async def measure(self, on_impact: Callable[[ClientImpact], None]) -> AsyncIterator[None]:
        """Poll the nodes while the block runs, and call `on_impact` after each sample."""
        task = asyncio.create_task(self._collect_samples(on_impact))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _collect_samples(self, on_impact: Callable[[ClientImpact], None]) -> None:
        while True:
            await asyncio.sleep(PERIOD_S)
            observed = await self._monitor.poll_latencies()
            if observed.seconds:
                self._during += observed
                self._timeline.add_sample(clock_ms(), observed.reads, observed.writes)
                on_impact(self.impact)


def describe_impact(impact: ClientImpact) -> str:
    """Return a line for the job's event log, or an empty string if nothing was measured."""
    if not impact.HasField("during"):
        return ""
    text = f"clients {_describe_wait(impact.during)}"
    if impact.HasField("before"):
        text += f"; before the backup they {_describe_wait(impact.before)}"
    return text


def _describe_wait(wait: ClientWait) -> str:
    kinds = (("reads", wait.reads, wait.reads_p99_us), ("writes", wait.writes, wait.writes_p99_us))
    parts = [f"{format_duration(p99_us / 1e6)} for {name}" for name, calls, p99_us in kinds if calls]
    return f"waited {' and '.join(parts)} (p99)" if parts else "made no calls"


def build_manifest_impact(job: Job, replica: NodeStatus) -> dict[str, Any]:
    """Return the manifest's `impact` section: client latencies, the replica's serving states, and the job's events.

    `replica` is the status of the job's replica, which is empty if the replica is unreachable.
    """
    backup = job.backup
    return {
        "job_id": job.id,
        "node_id": backup.node_id,
        "epoch": backup.epoch,
        "attempt": job.attempts,
        "lease_ms": backup.request.lease_ms,
        "drained": backup.drained,
        "drained_why": backup.drain_reason,
        "replicas": backup.replicas,
        "confirmed": len(backup.confirmed_nodes),
        "started_ms": job.started_ms,
        "clients": impact_to_json(backup.clients),
        "states": _list_serving_states(replica, job.started_ms),
        "steps": [{"step": event.step, "at_ms": event.at_ms, "text": event.text} for event in job.events],
    }


def _list_serving_states(status: NodeStatus, since_ms: int) -> list[dict[str, Any]]:
    # Start with the state that the node was in when the job began.
    first_index = max((i for i, change in enumerate(status.state_changes) if change.at_ms <= since_ms), default=0)
    return [
        {
            "state": ServingState.Name(change.state).removeprefix("SERVING_STATE_"),
            "at_ms": change.at_ms,
            "reason": change.reason,
        }
        for change in status.state_changes[first_index:]
    ]
