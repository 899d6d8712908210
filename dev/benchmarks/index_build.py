"""The build of a unique index in a running node, beside the time that this index adds to a restore."""

from __future__ import annotations

import asyncio
from pathlib import Path

from dev.benchmarks.measure import Findings, Plan, fresh_directory
from dev.benchmarks.scale import SCATTERED_BACKUP, ScaleRun

# Multiples of the records of the plan.
_SIZES = {"small": 3, "medium": 10, "large": 30}
# In a trial, the index adds less to a restore than the noise.
_MIN_INDEX_S = 0.001


async def measure(plan: Plan, directory: Path) -> Findings:
    """Run the steps of the case `scale` once for each size."""
    findings = Findings()
    for size, factor in _SIZES.items():
        with fresh_directory(directory) as size_directory:
            run = ScaleRun(size_directory, factor * plan.records)
            await asyncio.to_thread(run.run, skipped_steps=[SCATTERED_BACKUP])
        build = run.results["index build"]
        restore_s = run.results["restore"].seconds
        findings.add(
            size,
            build_s=build.seconds,
            record_us=build.seconds / run.records * 1e6,
            build_processor_s=build.processor_seconds,
            build_memory_bytes=max(build.peak_bytes.values()),
            restore_s=restore_s,
            restore_index_s=max(run.results["restore with the index"].seconds - restore_s, _MIN_INDEX_S),
        )
    return findings
