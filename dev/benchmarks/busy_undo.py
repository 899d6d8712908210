"""Undoes an UPDATE and the deletion of a vertex, while clients change another field of the same records.

The time is that of the whole command, with its dry run. WRITES_PER_S in the environment gives another load.
"""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

import click

from dev.benchmarks.measure import fresh_directory
from dev.benchmarks.report import rows_table, write_json
from dev.harness.archiving import turn_on
from dev.harness.cli import quiesce
from dev.harness.cluster import STABLE_LEADER, Cluster
from quiesce import RID, AsyncClient, Client, create
from quiesce.records.changes import format_statement_id
from quiesce.records.types import LinkBag

WRITES_PER_S = float(os.environ.get("WRITES_PER_S", "200"))
# A machine that is too slow then shows a lower rate, instead of an endless queue.
_MAX_OPEN_WRITES = 200


async def write_until(
    client: AsyncClient, database: str, rids: Sequence[RID], end: asyncio.Future[Any]
) -> Counter[RID]:
    """Increment `seen` of random records at random times, and return how often. A write that fails ends the case."""
    random, counts, slots, due_s = Random(1), Counter[RID](), asyncio.Semaphore(_MAX_OPEN_WRITES), time.monotonic()

    async def increment(rid: RID) -> None:
        await client.database(database).change(rid, lambda fields: {**fields, "seen": fields["seen"] + 1})
        counts[rid] += 1
        slots.release()

    async with asyncio.TaskGroup() as writes:
        while not end.done():
            await slots.acquire()
            writes.create_task(increment(random.choice(rids)))
            due_s += random.expovariate(WRITES_PER_S)
            await asyncio.sleep(due_s - time.monotonic())
    return counts


async def measure_undo(cluster: Cluster, record_count: int, *, deletes_vertex: bool) -> dict[str, object]:
    """Make one mistake, undo it beside the writers, and check all records and edges."""
    database = f"shop{record_count}"
    with cluster.client() as client:
        client.create_database(database)
        handle = client.database(database)
        handle.command("CREATE CLASS Person EXTENDS V")
        handle.command("CREATE CLASS Knows EXTENDS E")
        operations = [create({"price": 4, "seen": 0}, class_name="Person")] * record_count
        rids, mistake = [written.rid for written in handle.write(operations)], "UPDATE Person SET price = 0"
        if deletes_vertex:
            hub = handle.command("CREATE VERTEX V").records[0].rid
            for skip in range(0, record_count, 500):
                handle.command(f"CREATE EDGE Knows FROM {hub} TO (SELECT FROM Person SKIP {skip} LIMIT 500)")
            mistake = f"DELETE VERTEX {hub}"
        expected = _read_graph(client, database)
        statement = format_statement_id(handle.command(mistake).statement_ids[0])
        options = ("--allow-steps", "--yes", "--output=json", "--coordinator", cluster.coordinator_address)
        async with AsyncClient(cluster.addresses) as writer:
            began_s = time.monotonic()
            undo = asyncio.create_task(asyncio.to_thread(quiesce, "undo", statement, *options))
            counts = await write_until(writer, database, rids, undo)
            seconds = time.monotonic() - began_s
        if (answer := undo.result()).code:
            raise RuntimeError(f"quiesce undo failed:\n{answer.error[-2000:]}")
        for rid, count in counts.items():
            expected[rid]["seen"] = count
        assert _read_graph(client, database) == expected, "a write is lost, or the undo is incomplete"
    report = json.loads(answer.output.splitlines()[-1])["recovery"]["report"]
    return {
        "undone": f"a vertex with {record_count:,} edges" if deletes_vertex else f"an UPDATE of {record_count} records",
        "seconds": seconds,
        "way": "atomic" if report["part"]["atomic"] else "steps",
        "writes, none lost or failed": counts.total(),
        "writes/s": counts.total() / seconds,
    }


def run(directory: Path) -> None:
    """Measure both cases on three nodes."""
    with fresh_directory(directory) as fresh, Cluster(fresh, node_options=STABLE_LEADER) as cluster:
        turn_on(cluster)
        rows = [
            asyncio.run(measure_undo(cluster, 400, deletes_vertex=False)),
            asyncio.run(measure_undo(cluster, 1_000, deletes_vertex=True)),
        ]
    title = f"Undo beside {WRITES_PER_S:g} writes per second"
    click.echo(f"\n{rows_table(title, rows)}\n")
    write_json(directory / "busy-undo.json", {"title": title, "cases": rows})


def _read_graph(client: Client, database: str) -> dict[RID, dict[str, object]]:
    """Return the fields of all records. Bags are sorted, because an undo does not keep their order."""
    return {
        record.rid: {
            name: sorted(value, key=str) if isinstance(value, LinkBag) else value
            for name, value in record.document().items()
        }
        for record in client.database(database).scan()
    }
