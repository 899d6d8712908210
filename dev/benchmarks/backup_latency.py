"""Full backups under light load, with all processes on the same cores: how long they take, and what clients notice.

`drain.py` measures the same with limits for each node, and beside etcd.
"""

import asyncio
import os
from functools import partial
from pathlib import Path

from dev.benchmarks.cycles import SETTLE_S, Cycles, Rates, add_p99_ratios
from dev.benchmarks.measure import Findings, Plan
from dev.benchmarks.systems import QuiesceSystem

RATES = Rates(reads=100, writes=100)


async def measure(plan: Plan, directory: Path) -> Findings:
    """Run cycles, each after a backup without clients. Then add a backup replica, and run cycles that read it."""
    findings = Findings()
    async with QuiesceSystem(directory / "quiesce") as quiesce:
        await quiesce.fill(range(plan.records))
        target = quiesce.build_target()
        backups = {
            "backup": partial(quiesce.back_up, full=True),
            "undrained": partial(quiesce.back_up, full=True, drain="never"),
        }
        cycles = Cycles(RATES, backups)
        os.sync()
        await cycles.warm_up()
        for _ in range(plan.cycles):
            await asyncio.sleep(SETTLE_S)
            findings.add("quiesce", idle_s=(await quiesce.back_up(full=True)).seconds)
            await cycles.run_cycle(target)
            cycles.add_durations(findings, "quiesce")

        # The fourth node takes processor time even between backups, so these cycles have baselines of their own.
        await quiesce.add_backup_replica()
        learner_cycles = Cycles(RATES, {"backup": backups["backup"]})
        os.sync()
        await learner_cycles.warm_up()
        for _ in range(plan.cycles):
            await learner_cycles.run_cycle(target)
            learner_cycles.add_durations(findings, "learner")
    add_p99_ratios(findings, "quiesce", cycles.recording)
    add_p99_ratios(findings, "learner", learner_cycles.recording)
    return findings
