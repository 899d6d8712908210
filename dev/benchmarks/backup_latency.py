"""Full backups under light load, with all processes on the same cores: how long they take, and what clients notice.

`drain.py` measures the same with limits for each node.
"""

from __future__ import annotations

import asyncio
import os
from functools import partial
from pathlib import Path

from dev.benchmarks.cycles import SETTLE_S, Cycles, Rates, add_p99_ratios
from dev.benchmarks.measure import Findings, Plan
from dev.benchmarks.systems import EtcdSystem, QuiesceSystem

RATES = Rates(reads=100, writes=100)


async def measure(plan: Plan, directory: Path) -> Findings:
    """Measure one system after the other."""
    findings = Findings()
    async with QuiesceSystem(directory / "quiesce") as quiesce:
        await quiesce.fill(range(plan.records))
        await _run_cycles(quiesce, ["baseline", "control"], plan.cycles, findings)
    if "etcd" in plan.peers:
        async with EtcdSystem(directory / "etcd") as etcd:
            await etcd.fill(range(plan.records))
            await _run_cycles(etcd, [], plan.rounds, findings)
    return findings


async def _run_cycles(
    system: QuiesceSystem | EtcdSystem, quiet_kinds: list[str], count: int, findings: Findings
) -> None:
    """Run cycles, each after a backup without clients."""
    target = system.build_target()
    backups = {"backup": partial(system.back_up, full=True)}
    if isinstance(system, QuiesceSystem):
        backups["undrained"] = partial(system.back_up, full=True, drain="never")
    cycles = Cycles(RATES, backups, quiet_kinds)
    os.sync()
    await cycles.warm_up()
    for _ in range(count):
        await asyncio.sleep(SETTLE_S)
        findings.add(target.protocol, idle_s=(await system.back_up(full=True)).seconds)
        await cycles.run_cycle(target)
        cycles.add_durations(findings, target.protocol)
    add_p99_ratios(findings, target.protocol, cycles.recording)
