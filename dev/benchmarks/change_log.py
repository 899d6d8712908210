"""The rate of writes with continuous backup, as a share of the rate without it.

SCALE in the environment, such as 0.1, gives a smaller trial.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import click

from dev.benchmarks.measure import Run, closed_loop, cpu_seconds
from dev.benchmarks.records import DATABASE
from dev.benchmarks.report import rows_table, spread_text, write_json
from dev.benchmarks.request_rates import IN_FLIGHT
from dev.benchmarks.systems import BATCH, BATCHES_IN_FLIGHT, QuiesceSystem
from dev.harness.archiving import find_archiver, turn_on
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import ChangeLogStatus

SCALE = float(os.environ.get("SCALE", "1"))
ROUNDS = 5
# The first two loads last for several change files.
SINGLES = 30_000
BATCHES = 3_000
EDGES = 500
_ARCHIVE_TIMEOUT_S = 120.0


async def _write_singles(system: QuiesceSystem) -> Run:
    return await closed_loop(system.write, count=int(SINGLES * SCALE), in_flight=IN_FLIGHT)


async def _write_batches(system: QuiesceSystem) -> Run:
    return await closed_loop(
        lambda number: system.write_batch(range(number * BATCH, (number + 1) * BATCH)),
        count=int(BATCHES * SCALE),
        in_flight=BATCHES_IN_FLIGHT,
        amount_each=BATCH,
    )


async def _add_edges_to_one_vertex(system: QuiesceSystem) -> Run:
    hub, other = [(await system.client.database(DATABASE).command("CREATE VERTEX V")).records[0].rid for _ in range(2)]
    statement = f"CREATE EDGE E FROM {hub} TO {other}"
    return await closed_loop(
        lambda _: system.client.database(DATABASE).command(statement), count=int(EDGES * SCALE), in_flight=1
    )


# The load, and the share of its rate that it should keep.
_LOADS: dict[str, tuple[Callable[[QuiesceSystem], Awaitable[Run]], float | None]] = {
    "single writes": (_write_singles, 0.9),
    "batches": (_write_batches, 0.8),
    "edges of one vertex": (_add_edges_to_one_vertex, None),
}


def _is_archived(change_log: ChangeLogStatus) -> bool:
    return ChangePosition.from_message(change_log.archived) >= ChangePosition.from_message(change_log.last)


async def _measure_load(system: QuiesceSystem, load: Callable[[QuiesceSystem], Awaitable[Run]]) -> dict[str, float]:
    """Return the rate, and for each unit the processor time of all processes and the bytes in the change log."""
    archiver = find_archiver(system.cluster.coordinator)
    pids = [os.getpid(), *system.server_pids(), *([archiver] if archiver else [])]
    leader = system.cluster.leader()
    before_s = cpu_seconds(pids)
    before_bytes = (await system.client.admin.status(leader)).proto.change_log.bytes
    result = await load(system)
    # Otherwise the rest of the archiver's work would slow down the other cluster.
    async with asyncio.timeout(_ARCHIVE_TIMEOUT_S):
        while not _is_archived(change_log := (await system.client.admin.status(leader)).proto.change_log):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    used_s = cpu_seconds(pids) - before_s
    after_bytes = change_log.bytes
    return {
        "rate": result.rate,
        "cpu_us": used_s * 1e6 / result.amount,
        "bytes": (after_bytes - before_bytes) / result.amount,
    }


async def _measure_rounds(directory: Path) -> dict[str, list[list[dict[str, float]]]]:
    """Return the results without and with continuous backup, for each load and round. Two clusters take turns."""
    async with QuiesceSystem(directory / "off") as plain, QuiesceSystem(directory / "on") as archived:
        await asyncio.to_thread(turn_on, archived.cluster)
        return {
            name: [[await _measure_load(system, load) for system in (plain, archived)] for _ in range(ROUNDS)]
            for name, (load, _) in _LOADS.items()
        }


def run(directory: Path) -> None:
    """Measure, print a table, and write `change-log.json`."""
    work = (directory / "change-log").absolute()
    try:
        results = asyncio.run(_measure_rounds(work))
    finally:
        shutil.rmtree(work, ignore_errors=True)
    rows = [
        {
            "load": name,
            "per second, off": spread_text([off["rate"] for off, _ in rounds]),
            "share of the rate": spread_text([on["rate"] / off["rate"] for off, on in rounds]),
            "goal": _LOADS[name][1] or "",
            "processor µs, off": spread_text([off["cpu_us"] for off, _ in rounds]),
            "processor µs, on": spread_text([on["cpu_us"] for _, on in rounds]),
            "bytes in the change log": spread_text([on["bytes"] for _, on in rounds]),
        }
        for name, rounds in results.items()
    ]
    click.echo(rows_table("Writes with continuous backup", rows))
    write_json(directory / "change-log.json", results)
