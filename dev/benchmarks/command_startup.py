"""The processor time of short commands, beside that of a Python program which only imports grpcio."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from dev.benchmarks.measure import Findings, Plan
from dev.benchmarks.records import CLASS, DATABASE
from dev.benchmarks.systems import BATCH, TIMEOUT_S, QuiesceSystem

# A round takes about two seconds, so more rounds are a cheap way to narrow intervals.
_ROUNDS_FACTOR = 3
_QUIESCE = str(Path(sys.executable).with_name("quiesce"))
# Without a policy, `quiesce status` reports an error.
_CREATE_POLICY = [_QUIESCE, "policies", "create", "daily", "--cron", "30 2 * * *", "--keep-daily", "7"]
_COMMANDS = {
    "grpc": [sys.executable, "-c", "import grpc"],
    "status": [_QUIESCE, "status"],
    "console": [_QUIESCE, "console", "--database", DATABASE, "-c", f"SELECT FROM {CLASS} LIMIT 1"],
}


async def measure(plan: Plan, directory: Path) -> Findings:
    """Run the commands in turn, against a cluster that has a snapshot."""
    findings = Findings()
    async with QuiesceSystem(directory / "quiesce") as quiesce:
        await quiesce.fill(range(BATCH))
        await quiesce.back_up(full=True)
        environment = os.environ | {
            "QUIESCE_CLUSTER": quiesce.cluster.addresses,
            "QUIESCE_COORDINATOR": quiesce.cluster.coordinator_address,
            # An installation has the bytecode of all libraries. Here the first run of each command writes it.
            "PYTHONDONTWRITEBYTECODE": "",
        }
        for command in (_CREATE_POLICY, *_COMMANDS.values()):
            _measure_processor_s(command, environment)
        for _ in range(_ROUNDS_FACTOR * plan.rounds):
            for name, command in _COMMANDS.items():
                findings.add(name, processor_ms=1e3 * _measure_processor_s(command, environment))
    return findings


def _measure_processor_s(command: Sequence[str], environment: Mapping[str, str]) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=True, timeout=TIMEOUT_S)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (after.ru_utime - before.ru_utime) + (after.ru_stime - before.ru_stime)
