"""What clients gain from the drain if each node has limits of its own, as with pods and cloud volumes.

Each node is in a container of cgroups. The coordinator, etcdctl and the clients have no limits. In each layout, Quiesce
has the windows `baseline`, `control`, `backup` (with the drain) and `undrained`. etcd has `baseline` and `backup`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dev.benchmarks.cgroups import Container, Limits, create_container, find_disk
from dev.benchmarks.cycles import SETTLE_S, Cycles, Rates, Recording, Window, add_p99_ratios
from dev.benchmarks.estimates import compute_pooled_p99, estimate_p99_ratio
from dev.benchmarks.measure import Backup, Findings, Plan, Timeline, cpu_seconds
from dev.benchmarks.page_cache import evict_files
from dev.benchmarks.records import build_random_body
from dev.benchmarks.systems import EtcdSystem, QuiesceSystem

# The leader then uses about half of its CPU limit. At twice these rates, it is throttled even without a backup.
RATES = Rates(reads=50, writes=20)
_NODES = 3
# The nodes are idle if they use fewer cores than this together, during one sample.
_IDLE_CORES = 0.2
_IDLE_SAMPLE_S = 2.0
_IDLE_TIMEOUT_S = 300.0
# A timeline has one value for each step. A step is as long as the period of a CPU limit.
_TIMELINE_STEP_S = 0.1

BackUp = Callable[[], Awaitable[Backup]]


@dataclass(frozen=True, slots=True)
class Layout:
    """The limits of each node. If its reads are limited, its files are also kept out of the page cache."""

    name: str
    description: str
    limits: Limits


CPU_LAYOUT = Layout("cpu", "0.4 cores", Limits(cores=0.4))
LAYOUTS = (CPU_LAYOUT, Layout("disk", "20 MB/s of disk reads", Limits(read_bytes_per_s=20_000_000)))


async def measure(plan: Plan, directory: Path) -> Findings:
    """Measure one system after the other, each in all layouts.

    Raises:
        LimitsUnavailable: this machine cannot limit a process.
    """
    disk = find_disk(directory)
    with contextlib.ExitStack() as cleanup:
        containers = [cleanup.enter_context(create_container(f"node{number}", disk)) for number in range(_NODES)]
        experiment = _Experiment(plan, containers, LAYOUTS)
        async with QuiesceSystem(directory / "quiesce") as quiesce:
            await experiment.load_system(quiesce)
            ours = await experiment.measure_quiesce(quiesce)
        if "etcd" in plan.peers:
            async with EtcdSystem(directory / "etcd") as etcd:
                await experiment.load_system(etcd)
                backups = {"backup": partial(etcd.back_up, full=True)}
                theirs = await experiment.measure_system(etcd, backups, ["baseline"])
            for layout in LAYOUTS:
                _add_ratios_to_etcd(experiment.findings, layout, ours[layout], theirs[layout])
    experiment.findings.notes.append(f"cgroups version {containers[0].cpu.version}")
    return experiment.findings


async def measure_isolated(plan: Plan, directory: Path) -> Findings:
    """Measure the CPU limit again, but keep the backup from taking a core away from the serving nodes or the clients.

    A limit does not reserve a core. To approximate separate machines, the backup's replica and the coordinator get only
    idle cores. That applies to all windows, so the baseline and the undrained backup have the same conditions.

    Raises:
        LimitsUnavailable: this machine cannot limit a process.
    """
    disk = find_disk(directory)
    with contextlib.ExitStack() as cleanup:
        containers = [cleanup.enter_context(create_container(f"node{number}", disk)) for number in range(_NODES)]
        coordinator_container = cleanup.enter_context(create_container("coordinator", disk))
        experiment = _Experiment(plan, containers, [CPU_LAYOUT])
        async with QuiesceSystem(directory) as quiesce:
            node_id = quiesce.cluster.followers()[0]
            containers_by_node = dict(zip(quiesce.cluster.nodes, containers, strict=True))
            coordinator_container.add_process(quiesce.cluster.coordinator.pid)
            await experiment.load_system(quiesce)
            containers_by_node[node_id].yield_cpu()
            coordinator_container.yield_cpu()
            await experiment.measure_quiesce(quiesce, node_id)
    return experiment.findings


class _Experiment:
    """Measures systems in the same containers, and collects the findings."""

    def __init__(self, plan: Plan, containers: Sequence[Container], layouts: Sequence[Layout]) -> None:
        self.findings = Findings()
        self._plan = plan
        self._containers = containers
        self._layouts = layouts

    async def load_system(self, system: QuiesceSystem | EtcdSystem) -> None:
        """Move the nodes into the containers, and fill them with records before any limit applies."""
        for container, pid in zip(self._containers, system.list_data_directories(), strict=True):
            container.add_process(pid)
        # Our usual records compress so well that a backup would hardly reach the limit of the disk.
        await system.fill(range(self._plan.drain_records), build_random_body)
        await _wait_until_idle(system)

    async def measure_quiesce(self, quiesce: QuiesceSystem, node_id: int = 0) -> dict[Layout, Recording]:
        """Measure backups with and without the drain. By default, the coordinator chooses the replica."""
        back_up = partial(quiesce.back_up, full=True, node_id=node_id)
        backups = {"backup": back_up, "undrained": partial(back_up, drain="never")}
        return await self.measure_system(quiesce, backups, ["baseline", "control"])

    async def measure_system(
        self, system: QuiesceSystem | EtcdSystem, backups: Mapping[str, BackUp], quiet_kinds: Sequence[str]
    ) -> dict[Layout, Recording]:
        """Run the cycles of a loaded system in each layout."""
        recordings = {}
        for layout in self._layouts:
            # Modified pages cannot be evicted, and writing them later would disturb a window.
            os.sync()
            layout_backups = backups
            if layout.limits.read_bytes_per_s:
                _evict_data(system)
                layout_backups = {kind: partial(_back_up_and_evict, system, run) for kind, run in backups.items()}
            self._set_limits(layout.limits)
            recordings[layout] = await self._run_cycles(system, layout, Cycles(RATES, layout_backups, quiet_kinds))
            self._set_limits(Limits())
        return recordings

    def _set_limits(self, limits: Limits) -> None:
        for container in self._containers:
            container.set_limits(limits)

    async def _run_cycles(self, system: QuiesceSystem | EtcdSystem, layout: Layout, cycles: Cycles) -> Recording:
        target = system.build_target()
        subject = f"{layout.name} {target.protocol}"
        await cycles.warm_up()
        for _ in range(self._plan.cycles):
            await cycles.run_cycle(target)
            cycles.add_durations(self.findings, subject)
        add_p99_ratios(self.findings, subject, cycles.recording)
        for kind in cycles.backups:
            self.findings.timelines[f"{subject} {kind}"] = build_timeline(cycles.recording, kind)
        return cycles.recording


async def _wait_until_idle(system: QuiesceSystem | EtcdSystem) -> None:
    """Wait for the compactions that follow the fill. Under a CPU limit, they would delay the first cycles."""
    pids = list(system.list_data_directories())
    async with asyncio.timeout(_IDLE_TIMEOUT_S):
        while True:
            before_s = cpu_seconds(pids)
            await asyncio.sleep(_IDLE_SAMPLE_S)
            if cpu_seconds(pids) - before_s < _IDLE_CORES * _IDLE_SAMPLE_S:
                return


def _evict_data(system: QuiesceSystem | EtcdSystem) -> None:
    for pid, directory in system.list_data_directories().items():
        evict_files(directory, pid)


async def _back_up_and_evict(system: QuiesceSystem | EtcdSystem, back_up: BackUp) -> Backup:
    """Only a backup reads enough to warm the cache. So every window begins with a cold cache."""
    backup = await back_up()
    await asyncio.to_thread(_evict_data, system)
    return backup


def _add_ratios_to_etcd(findings: Findings, layout: Layout, quiesce: Recording, etcd: Recording) -> None:
    for operation in etcd.requests:
        for kind in etcd.windows:
            ours, theirs = (f"{layout.name} {system} {operation} {kind} p99_ms" for system in ("quiesce", "etcd"))
            findings.ratios[f"{ours} / {theirs}"] = estimate_p99_ratio(
                quiesce.list_latencies_ms(operation, kind), etcd.list_latencies_ms(operation, kind)
            )


def build_timeline(recording: Recording, kind: str) -> Timeline:
    """Return the latencies around a typical backup of a kind: the median one, by the p99 of its reads."""
    p99s_ms = [compute_pooled_p99([block or [0]]) for block in recording.list_latencies_ms("reads", kind)]
    ranked = sorted(zip(p99s_ms, recording.windows[kind], strict=True))
    _, backup = ranked[len(ranked) // 2]
    # Outside of this margin, another backup may run.
    margin_steps = math.floor(SETTLE_S / _TIMELINE_STEP_S) - 1
    backup_s = backup.end_s - backup.start_s
    steps = range(-margin_steps, math.floor(backup_s / _TIMELINE_STEP_S) + margin_steps)
    slowest_ms: dict[str, list[float | None]] = {operation: [] for operation in recording.requests}
    for step in steps:
        start_s = backup.start_s + step * _TIMELINE_STEP_S
        for operation, values in slowest_ms.items():
            requests = recording.select_requests(operation, Window(start_s, start_s + _TIMELINE_STEP_S))
            values.append(max((request.latency_s * 1e3 for request in requests), default=None))
    return Timeline(steps.start * _TIMELINE_STEP_S, _TIMELINE_STEP_S, backup_s, slowest_ms)
