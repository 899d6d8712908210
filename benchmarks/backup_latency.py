"""What clients notice of a full backup: the p99 during many backups, beside a control without backups.

Clients send far fewer requests than the cluster can serve. Each cycle has one window for each kind of backup, and two
windows without one: the baseline and the control. Their order is random. Each kind is divided by the baseline. The
control is divided by it, too, so its distance from 1 is pure noise.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from random import Random

import click

from benchmarks.estimates import compute_pooled_p99, estimate_p99_ratio
from benchmarks.load import Request, Target, send_at_rate
from benchmarks.measure import Backup, Findings, Plan
from benchmarks.systems import EtcdSystem, QuiesceSystem
from quiesce.v1.backup_pb2 import DRAIN_NEVER

# Requests per second, of reads and of writes.
RATE = 100
# After a backup, so that its last effects are not in the next window.
_SETTLE_S = 1.0
# A shorter window could be without any request.
_MIN_QUIET_S = 0.5

# Start and end, in Unix seconds.
Window = tuple[float, float]
Backups = Mapping[str, Callable[[], Awaitable[Backup]]]


async def measure(plan: Plan, directory: Path) -> Findings:
    """Measure one system after the other."""
    findings = Findings()
    async with QuiesceSystem(directory / "quiesce") as quiesce:
        await quiesce.fill(range(plan.records))
        back_up = partial(quiesce.back_up, full=True)
        backups = {"backup": back_up, "undrained": partial(back_up, drain=DRAIN_NEVER)}
        await _measure_system("quiesce", quiesce.build_target(), backups, plan.cycles, findings)
    if "etcd" in plan.peers:
        async with EtcdSystem(directory / "etcd") as etcd:
            await etcd.fill(range(plan.records))
            await _measure_system(
                "etcd", etcd.build_target(), {"backup": partial(etcd.back_up, full=True)}, plan.cycles, findings
            )
    return findings


async def _measure_system(system: str, target: Target, backups: Backups, cycles: int, findings: Findings) -> None:
    os.sync()
    with send_at_rate(target, "write", RATE) as writes, send_at_rate(target, "read", RATE) as reads:
        windows = await _run_cycles(backups, cycles)
    for operation, requests in (("writes", writes), ("reads", reads)):
        add_p99_ratios(findings, f"{system} {operation}", requests, windows)


async def _run_cycles(backups: Backups, cycles: int) -> dict[str, list[Window]]:
    """Return the windows of each kind, one for each cycle."""
    # The first backup warms up. Quiet windows are as long as the second, because a p99 depends on the sample's size.
    await backups["backup"]()
    quiet_s = max(_MIN_QUIET_S, (await backups["backup"]()).seconds)
    await asyncio.sleep(_SETTLE_S)
    kinds, random = ["baseline", "control", *backups], Random(1)
    windows = defaultdict(list)
    for cycle in range(cycles):
        for kind in random.sample(kinds, len(kinds)):
            if kind in backups:
                backup = await backups[kind]()
                windows[kind].append((backup.began_s, backup.began_s + backup.seconds))
                await asyncio.sleep(_SETTLE_S)
            else:
                began_s = time.time()
                await asyncio.sleep(quiet_s)
                windows[kind].append((began_s, time.time()))
        click.echo(f"  cycle {cycle + 1} of {cycles}", err=True)
    return windows


def add_p99_ratios(
    findings: Findings, name: str, requests: Sequence[Request], windows: Mapping[str, Sequence[Window]]
) -> None:
    """Add the pooled p99 of each kind of window, and its ratio to the baseline.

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
        if kind != "baseline":
            ratio = estimate_p99_ratio(latencies_ms[kind], latencies_ms["baseline"])
            findings.ratios[f"{name} {kind} p99_ms / {name} baseline p99_ms"] = ratio
