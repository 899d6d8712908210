"""Full backups under light load: how long they take, and what clients notice of them.

Each cycle has a backup without clients. Then clients start, and there is one window of each kind, in random order.
Two of the kinds are equal, so the distance of their ratio from 1 is pure noise.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import permutations
from pathlib import Path
from random import Random

from benchmarks.estimates import compute_pooled_p99, estimate_p99_ratio
from benchmarks.load import Request, Target, send_at_rate
from benchmarks.measure import Backup, Findings, Plan
from benchmarks.systems import EtcdSystem, QuiesceSystem
from quiesce.v1.backup_pb2 import DRAIN_NEVER

# Requests per second, of reads and of writes. In the pinned layout, two nodes and the clients may have only one core.
RATE, PINNED_RATE = 100, 60
# After a backup, so that its last effects are not in the next window. A node notices after 1 s that it has no clients.
_SETTLE_S = 1.2
# A shorter window could be without any request.
_MIN_QUIET_S = 0.5
# The kinds of windows by which the others are divided.
_REFERENCES = ("baseline", "loop", "undrained")

# Start and end, in Unix seconds.
Window = tuple[float, float]
Backups = Mapping[str, Callable[[], Awaitable[Backup]]]
# Kinds of windows without a backup. Each function takes the seconds.
Controls = Mapping[str, Callable[[float], Awaitable[None]]]


async def measure(plan: Plan, directory: Path) -> Findings:
    """Measure one system after the other. All processes share all cores."""
    findings = Findings()
    async with QuiesceSystem(directory / "quiesce") as quiesce:
        await quiesce.fill(range(plan.records))
        backups = {"backup": partial(quiesce.back_up, full=True)}
        controls: Controls = {"baseline": asyncio.sleep, "control": asyncio.sleep}
        await _run_cycles(quiesce.build_target(), RATE, backups, controls, plan.cycles, findings)
    if "etcd" in plan.peers:
        async with EtcdSystem(directory / "etcd") as etcd:
            await etcd.fill(range(plan.records))
            backups = {"backup": partial(etcd.back_up, full=True)}
            await _run_cycles(etcd.build_target(), RATE, backups, {}, plan.rounds, findings)
    return findings


async def measure_pinned(plan: Plan, directory: Path) -> Findings:
    """Give one follower and the coordinator a core of their own, in place of the machine that they would have."""
    findings = Findings()
    *other_cores, own_core = sorted(os.sched_getaffinity(0))
    if not other_cores:
        return findings
    async with QuiesceSystem(directory / "quiesce") as quiesce:
        await quiesce.fill(range(plan.records))
        cluster, node_id = quiesce.cluster, quiesce.cluster.followers()[0]
        back_up = partial(quiesce.back_up, full=True, node_id=node_id)
        backups = {"backup": back_up, "undrained": partial(back_up, drain=DRAIN_NEVER)}
        run_loop = partial(_run_idle_loop, own_core)
        controls: Controls = {"baseline": asyncio.sleep, "loop": run_loop, "control": run_loop}
        with (
            _pin_processes([os.getpid(), *quiesce.server_pids()], other_cores),
            _pin_processes([cluster.nodes[node_id].pid, cluster.coordinator.pid], [own_core]),
        ):
            await _run_cycles(quiesce.build_target(), PINNED_RATE, backups, controls, plan.cycles, findings)
    return findings


@contextlib.contextmanager
def _pin_processes(pids: Sequence[int], cores: Sequence[int]) -> Iterator[None]:
    """Keep processes on some cores during the block. Their new threads and children inherit that."""

    def set_cores(allowed_cores: Sequence[int]) -> None:
        for pid in pids:
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), allowed_cores)

    previous_cores = list(os.sched_getaffinity(0))
    try:
        set_cores(cores)
        yield
    finally:
        set_cores(previous_cores)


async def _run_idle_loop(core: int, seconds: float) -> None:
    """Keep a core busy at idle priority. In a virtual machine, that alone can delay the other cores."""
    process = await asyncio.create_subprocess_exec("sha256sum", "/dev/zero")
    try:
        os.sched_setaffinity(process.pid, [core])
        os.sched_setscheduler(process.pid, os.SCHED_IDLE, os.sched_param(0))
        await asyncio.sleep(seconds)
    finally:
        process.kill()
        await process.wait()


async def _run_cycles(
    target: Target, rate: int, backups: Backups, controls: Controls, cycles: int, findings: Findings
) -> None:
    kinds, random = [*backups, *controls], Random(1)
    windows: dict[str, list[Window]] = defaultdict(list)
    requests: dict[str, list[Request]] = defaultdict(list)
    os.sync()
    # This backup warms up. Quiet windows are as long as the last backup, because a p99 depends on the sample's size.
    seconds = {"backup": (await backups["backup"]()).seconds}
    for _ in range(cycles):
        await asyncio.sleep(_SETTLE_S)
        seconds["idle"] = (await backups["backup"]()).seconds
        with send_at_rate(target, "write", rate) as writes, send_at_rate(target, "read", rate) as reads:
            await asyncio.sleep(_SETTLE_S)
            for kind in random.sample(kinds, len(kinds)):
                if kind in backups:
                    backup = await backups[kind]()
                    seconds[kind] = backup.seconds
                    windows[kind].append((backup.began_s, backup.began_s + backup.seconds))
                    await asyncio.sleep(_SETTLE_S)
                else:
                    began_s = time.time()
                    await controls[kind](max(_MIN_QUIET_S, seconds["backup"]))
                    windows[kind].append((began_s, time.time()))
        requests["writes"] += writes
        requests["reads"] += reads
        findings.add(target.protocol, **{f"{kind}_s": duration_s for kind, duration_s in seconds.items()})
    for operation, sent_requests in requests.items():
        add_p99_ratios(findings, f"{target.protocol} {operation}", sent_requests, windows)


def add_p99_ratios(
    findings: Findings, name: str, requests: Sequence[Request], windows: Mapping[str, Sequence[Window]]
) -> None:
    """Add the pooled p99 of each kind of window, and its ratios to the references.

    A request belongs to the window in which it was due, even if its answer came later.
    """
    blocks = {
        kind: [[request for request in requests if start <= request.due_s < end] for start, end in spans]
        for kind, spans in windows.items()
    }
    latencies_ms = {kind: [[request.latency_s * 1e3 for request in block] for block in blocks[kind]] for kind in blocks}
    for kind, spans in windows.items():
        findings.add(
            f"{name} {kind}",
            p99_ms=compute_pooled_p99(latencies_ms[kind]),
            longest_ms=max(max(block, default=0) for block in latencies_ms[kind]),
            windows=len(spans),
            window_s=sum(end - start for start, end in spans) / len(spans),
            requests=sum(map(len, blocks[kind])),
            failed=sum(not request.succeeded for block in blocks[kind] for request in block),
        )
    for kind, reference in permutations(windows, 2):
        if reference in _REFERENCES and kind != "baseline":
            ratio = estimate_p99_ratio(latencies_ms[kind], latencies_ms[reference])
            findings.ratios[f"{name} {kind} p99_ms / {name} {reference} p99_ms"] = ratio
