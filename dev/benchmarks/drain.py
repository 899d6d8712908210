"""What clients gain from the drain if each node has limits of its own, as with pods and cloud volumes.

Each node is in a container of cgroups. The coordinator, etcdctl and the clients have no limits. In each layout, both
systems have the windows `baseline`, `control` and `backup`. Quiesce's `backup` drains, and its `undrained` does not.

A CPU limit does not reserve a core, so a worker still competes with the other nodes for the cores of this machine. The
CPU layout therefore also has the window `isolated`, in which the worker gets only cores that nothing else needs.
"""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dev.benchmarks.cgroups import Container, Limits, create_container, find_disk, keep_cores_awake
from dev.benchmarks.cycles import Cycles, Rates, Recording, add_p99_ratios
from dev.benchmarks.estimates import estimate_p99_ratio, estimate_ratio
from dev.benchmarks.measure import Backup, Findings, Plan, cpu_seconds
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

BackUp = Callable[[], Awaitable[Backup]]


@dataclass(frozen=True, slots=True)
class Layout:
    """The limits of each node. If its reads are limited, its files are also kept out of the page cache."""

    name: str
    description: str
    limits: Limits
    # Each system runs this many times the cycles of the plan.
    cycle_factor: int = 1


# The goals for latency were set for this layout, and a p99 needs thousands of requests to decide them.
CPU_LAYOUT = Layout("cpu", "0.4 cores", Limits(cores=0.4), cycle_factor=2)
# What a follower leaves of its limit under our load.
_ISOLATED_WORKER_LIMITS = Limits(cores=0.3)
LAYOUTS = (CPU_LAYOUT, Layout("disk", "20 MB/s of disk reads", Limits(read_bytes_per_s=20_000_000)))


async def measure(plan: Plan, directory: Path) -> Findings:
    """Measure one system after the other, each in all layouts.

    Raises:
        LimitsUnavailable: this machine cannot limit a process.
    """
    disk = find_disk(directory)
    with contextlib.ExitStack() as cleanup:
        containers = [cleanup.enter_context(create_container(f"node{number}", disk)) for number in range(_NODES)]
        idle_container = cleanup.enter_context(create_container("worker", disk))
        idle_container.yield_cpu()
        idle_container.set_limits(_ISOLATED_WORKER_LIMITS)
        cleanup.enter_context(keep_cores_awake(disk))
        experiment = _Experiment(plan, containers)
        async with QuiesceSystem(directory / "quiesce") as quiesce:
            await experiment.load_system(quiesce)
            ours = await experiment.measure_quiesce(quiesce, idle_container)
        if "etcd" in plan.peers:
            async with EtcdSystem(directory / "etcd") as etcd:
                await experiment.load_system(etcd)
                theirs = await experiment.measure_etcd(etcd)
            for layout in LAYOUTS:
                _add_ratios_to_etcd(experiment.findings, layout, ours[layout], theirs[layout])
    experiment.findings.notes.append(f"cgroups version {containers[0].cpu.version}")
    return experiment.findings


class _Experiment:
    """Measures systems in the same containers, and collects the findings."""

    def __init__(self, plan: Plan, containers: Sequence[Container]) -> None:
        self.findings = Findings()
        self._plan = plan
        self._containers = containers

    async def load_system(self, system: QuiesceSystem | EtcdSystem) -> None:
        """Move the nodes into the containers, and fill them with records before any limit applies."""
        self._move_nodes_into_containers(system)
        # Our usual records compress so well that a backup would hardly reach the limit of the disk.
        await system.fill(range(self._plan.drain_records), build_random_body)
        await _wait_until_idle(system)

    async def measure_quiesce(self, quiesce: QuiesceSystem, idle_container: Container) -> dict[Layout, Recording]:
        """Measure backups with and without the drain in each layout. `idle_container` is for the isolated worker."""
        recordings = {}
        for layout in LAYOUTS:
            backups: dict[str, BackUp] = {
                "backup": partial(quiesce.back_up, full=True),
                "undrained": partial(quiesce.back_up, full=True, drain="never"),
            }
            if layout is CPU_LAYOUT:
                backups["isolated"] = partial(self._back_up_with_isolated_worker, quiesce, idle_container)
            recordings[layout] = await self._measure_layout(quiesce, layout, backups)
        return recordings

    async def measure_etcd(self, etcd: EtcdSystem) -> dict[Layout, Recording]:
        """Measure `etcdctl snapshot save` in each layout."""
        backups = {"backup": partial(etcd.back_up, full=True)}
        return {layout: await self._measure_layout(etcd, layout, backups) for layout in LAYOUTS}

    async def _back_up_with_isolated_worker(self, quiesce: QuiesceSystem, idle_container: Container) -> Backup:
        # A worker starts in the container of its fork server.
        for node in quiesce.cluster.nodes.values():
            (fork_server_pid,) = node.find_children("fork server")
            idle_container.add_process(fork_server_pid)
        backup = await quiesce.back_up(full=True)
        self._move_nodes_into_containers(quiesce)
        return backup

    async def _measure_layout(
        self, system: QuiesceSystem | EtcdSystem, layout: Layout, backups: Mapping[str, BackUp]
    ) -> Recording:
        # Modified pages cannot be evicted, and writing them later would disturb a window.
        os.sync()
        if layout.limits.read_bytes_per_s:
            _evict_data(system)
            backups = {kind: partial(_back_up_and_evict, system, back_up) for kind, back_up in backups.items()}
        cycles = Cycles(RATES, backups)
        target = system.build_target()
        subject = f"{layout.name} {target.protocol}"

        self._set_limits(layout.limits)
        await cycles.warm_up()
        for _ in range(self._plan.cycles * layout.cycle_factor):
            await cycles.run_cycle(target)
            cycles.add_durations(self.findings, subject)
        self._set_limits(Limits())

        add_p99_ratios(self.findings, subject, cycles.recording)
        return cycles.recording

    def _move_nodes_into_containers(self, system: QuiesceSystem | EtcdSystem) -> None:
        for container, pid in zip(self._containers, system.list_data_directories(), strict=True):
            container.add_process(pid)

    def _set_limits(self, limits: Limits) -> None:
        for container in self._containers:
            container.set_limits(limits)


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
    """Compare the durations of the backups, and the p99 latencies in each kind of window that etcd has."""
    ours, theirs = (f"{layout.name} {system} backup_s" for system in ("quiesce", "etcd"))
    duration_ratio = estimate_ratio(findings.samples[ours], findings.samples[theirs])
    findings.ratios[f"{ours} / {theirs}"] = duration_ratio
    for operation in etcd.requests:
        for kind in etcd.windows:
            ours, theirs = (f"{layout.name} {system} {operation} {kind} p99_ms" for system in ("quiesce", "etcd"))
            findings.ratios[f"{ours} / {theirs}"] = estimate_p99_ratio(
                quiesce.list_latencies_ms(operation, kind), etcd.list_latencies_ms(operation, kind)
            )
