"""Reads and writes per second of Quiesce and etcd, from Go and from Python. Both systems are called in the same way.

Each round starts new servers, one system after the other. So the rounds are independent.
"""

from contextlib import AbstractContextManager
from pathlib import Path

from dev.benchmarks import python_load
from dev.benchmarks.load import Load, Target, measure_rate
from dev.benchmarks.measure import Findings, Plan, fresh_directory
from dev.benchmarks.profile import profiled
from dev.benchmarks.records import INDEXED_CLASS
from dev.benchmarks.systems import BATCH, BATCHES_IN_FLIGHT, EtcdSystem, QuiesceSystem

IN_FLIGHT = 128
# Reads come first, because writes leave compactions behind. For the same reason, "idle" comes before the full load.
SINGLE_LOADS = {
    "idle reads": Load("read", 1, 1),
    "idle writes": Load("write", 1, 1),
    "single reads": Load("read", 1, IN_FLIGHT),
    "sql lookups": Load("sql-lookup", 1, IN_FLIGHT),
    "single writes": Load("write", 1, IN_FLIGHT),
}
BATCH_LOADS = {
    "batch reads": Load("read", BATCH, BATCHES_IN_FLIGHT),
    "batch writes": Load("write", BATCH, BATCHES_IN_FLIGHT),
    "unique writes": Load("unique-write", BATCH, BATCHES_IN_FLIGHT),
}


async def measure_single_requests(plan: Plan, directory: Path, *, is_secure: bool) -> Findings:
    """Measure requests for one record. With `is_secure`, all connections use TLS, and each request has a token."""
    findings = Findings()
    records = range(plan.request_records)
    for _ in range(plan.rounds):
        with fresh_directory(directory) as fresh:
            async with QuiesceSystem(fresh / "quiesce", is_secure=is_secure) as quiesce:
                await quiesce.fill(records)
                await quiesce.fill_indexed_class(records)
                await _run_single_loads(plan, quiesce.build_target(), findings)
            if "etcd" in plan.peers:
                async with EtcdSystem(fresh / "etcd", is_secure=is_secure) as etcd:
                    await etcd.fill(records)
                    await _run_single_loads(plan, etcd.build_target(), findings)
    return findings


async def _run_single_loads(plan: Plan, target: Target, findings: Findings) -> None:
    async with python_load.connect(target) as operations:
        for name, load in SINGLE_LOADS.items():
            # A median needs fewer requests than a rate.
            seconds = plan.single_load_s / 3 if load.in_flight == 1 else plan.single_load_s
            # Only the Python client of Quiesce runs SQL.
            if load.operation != "sql-lookup":
                with _profile_leader(plan, target, name):
                    findings.add(f"{target.protocol} {name}", **measure_rate(target, load, seconds))
            if operation := operations.get(load.operation):
                facts = await python_load.measure_rate(target, operation, load.in_flight, seconds)
                findings.add(f"{target.protocol} python {name}", **facts)


async def measure_batches(plan: Plan, directory: Path) -> Findings:
    """Measure requests for many records, from Go."""
    findings = Findings()
    records = range(plan.small_records)
    for _ in range(plan.rounds):
        with fresh_directory(directory) as fresh:
            async with QuiesceSystem(fresh / "quiesce") as quiesce:
                await quiesce.fill(records)
                await quiesce.create_unique_index(INDEXED_CLASS)
                _run_batch_loads(plan, quiesce.build_target(), findings)
            if "etcd" in plan.peers:
                async with EtcdSystem(fresh / "etcd") as etcd:
                    await etcd.fill(records)
                    _run_batch_loads(plan, etcd.build_target(), findings)
    return findings


def _run_batch_loads(plan: Plan, target: Target, findings: Findings) -> None:
    for name, load in BATCH_LOADS.items():
        with _profile_leader(plan, target, name):
            findings.add(f"{target.protocol} {name}", **measure_rate(target, load, plan.load_s))


def _profile_leader(plan: Plan, target: Target, load_name: str) -> AbstractContextManager[None]:
    """Take a profile of Quiesce's leader during the block, if the plan asks for profiles."""
    path = None
    if plan.profiles and target.protocol == "quiesce":
        prefix = "secure-" if target.ca else ""
        path = plan.profiles / f"{prefix}{load_name.replace(' ', '-')}.profile"
    return profiled(target.pids[target.members.index(target.leader)], path)
