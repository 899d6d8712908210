"""The time of backups and restores, beside etcd and PostgreSQL.

The systems take turns in each round. While one of them works, the others are idle.
"""

import asyncio
import os
from collections.abc import Container, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random

from dev.benchmarks.measure import Findings, Plan
from dev.benchmarks.postgresql import PostgresSystem
from dev.benchmarks.records import choose_changes
from dev.benchmarks.systems import EtcdSystem, QuiesceSystem

System = QuiesceSystem | EtcdSystem | PostgresSystem
SYSTEMS: dict[str, type[System]] = {"quiesce": QuiesceSystem, "etcd": EtcdSystem, "postgresql": PostgresSystem}
# Lets replicas catch up, and ends the work that follows writes.
_SETTLE_S = 1.0


async def measure(plan: Plan, directory: Path) -> Findings:
    """Measure full backups, restores and incremental backups, and then restores with a unique index."""
    findings = Findings()
    random = Random(1)
    async with AsyncExitStack() as stack:
        systems = await _start_systems(stack, plan.peers, directory)
        for system in systems.values():
            await system.fill(range(plan.records))
        for _ in range(plan.rounds):
            await _back_up_and_restore(systems, plan.records, findings)
            await _back_up_changes(systems, choose_changes(plan.records, 0.01, random), findings)
        await _restore_with_index(systems, plan, findings)
    return findings


async def measure_full_backups(plan: Plan, directory: Path) -> Findings:
    """Measure only full backups, at three sizes."""
    findings = Findings()
    sizes = {"small": plan.small_records, "medium": plan.medium_records, "huge": plan.huge_records}
    async with AsyncExitStack() as stack:
        systems = await _start_systems(stack, {"etcd"}.intersection(plan.peers), directory)
        stored_records = 0
        for size, records in sizes.items():
            for system in systems.values():
                await system.fill(range(stored_records, records))
            stored_records = records
            for _ in range(plan.rounds):
                for name, system in systems.items():
                    await _settle()
                    findings.add(f"{name} {size}", full_s=(await system.back_up(full=True)).seconds)
    return findings


async def _start_systems(stack: AsyncExitStack, peers: Container[str], directory: Path) -> dict[str, System]:
    systems = {name: SYSTEMS[name](directory / name) for name in SYSTEMS if name == "quiesce" or name in peers}
    for system in systems.values():
        await stack.enter_async_context(system)
    return systems


async def _back_up_and_restore(systems: Mapping[str, System], records: int, findings: Findings) -> None:
    backups = {}
    for name, system in systems.items():
        await _settle()
        backups[name] = backup = await system.back_up(full=True)
        findings.add(f"{name} large", full_s=backup.seconds, full_bytes=backup.stored_bytes)
    for name, system in systems.items():
        await _settle()
        findings.add(f"{name} large", restore_s=await system.restore(backups[name], records - 1))


async def _back_up_changes(systems: Mapping[str, System], changes: Mapping[int, bytes], findings: Findings) -> None:
    for name, system in systems.items():
        # etcd has only full snapshots.
        if not isinstance(system, EtcdSystem):
            await system.change(changes)
            await _settle()
            backup = await system.back_up(full=False)
            findings.add(f"{name} large", changed_s=backup.seconds, changed_bytes=backup.stored_bytes)


async def _restore_with_index(systems: Mapping[str, System], plan: Plan, findings: Findings) -> None:
    """Quiesce builds the index during the restore. PostgreSQL copies it."""
    indexed = {name: system for name, system in systems.items() if not isinstance(system, EtcdSystem)}
    backups = {}
    for name, system in indexed.items():
        await system.create_unique_index()
        backups[name] = await system.back_up(full=True)
    for _ in range(plan.rounds):
        for name, system in indexed.items():
            await _settle()
            findings.add(f"{name} indexed", restore_s=await system.restore(backups[name], plan.records - 1))


async def _settle() -> None:
    # Otherwise the fsync of one system would wait for the files of another.
    os.sync()
    await asyncio.sleep(_SETTLE_S)
