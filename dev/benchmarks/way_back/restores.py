"""The case `restore`: compares the time to restore one node with the restore time of pgBackRest.

A restore is timed from the start of the daemons until a lookup through the index has returned the right record.
"""

import asyncio
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

from dev.benchmarks.measure import Findings, Plan, cpu_seconds
from dev.benchmarks.postgresql import PostgresSystem
from dev.benchmarks.records import CLASS, DATABASE
from dev.benchmarks.way_back.preloaded import TIMEOUT_S, scatter, start_preloaded_cluster
from dev.harness import archiving
from dev.harness.cluster import Cluster
from quiesce import RID
from quiesce.client import Coordinator
from quiesce.records import create_edge
from quiesce_core.repository import open_repository
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.snapshot.pages import PAGE_POSITIONS

_CHANGED_SHARE = 0.01
_RECORDS_PER_WRITE = 1_000


@dataclass(frozen=True)
class _Source:
    """What to restore, and how many records the result must have."""

    repository: Path
    snapshot_id: str
    at: str | None
    records: int


async def measure(plan: Plan, directory: Path) -> Findings:
    """Restore snapshots of three sizes, the large one also with archived updates, and once with archived edges."""
    findings = Findings()

    async def restore(kind: str, source: _Source, workers: int = 0) -> None:
        facts = await asyncio.to_thread(_restore, source, directory / "restored", workers)
        findings.add(f"quiesce {kind}", **facts)

    # The medium size is just large enough to start workers, which is where they gain least.
    for kind, records in (("small", plan.undo_records), ("medium", plan.medium_records)):
        source = await asyncio.to_thread(_prepare_snapshot, directory / kind, records)
        for _ in range(plan.rounds):
            await restore(kind, source)

    sources = await asyncio.to_thread(_prepare_archives, directory / "large", plan.preloaded_records)
    async with AsyncExitStack() as stack:
        postgres = None
        if "postgresql" in plan.peers:
            postgres = await stack.enter_async_context(PostgresSystem(directory / "postgresql", plan.preloaded_records))
            backup = await postgres.back_up(full=True)
        for _ in range(plan.long_rounds):
            await restore("snapshot", sources["snapshot"])
            if postgres is not None:
                os.sync()
                findings.add("postgresql snapshot", restore_s=await postgres.restore(backup, 0))
            await restore("updates", sources["updates"])
    await restore("edges", sources["edges"])
    await restore("eight workers", sources["edges"], workers=8)
    return findings


def _prepare_snapshot(directory: Path, records: int) -> _Source:
    with start_preloaded_cluster(directory / "cluster", records) as cluster:
        snapshot_id = cluster.take_snapshot()
        return _Source(_link_repository(cluster.daemons, directory / "snapshot"), snapshot_id, None, records)


def _prepare_archives(directory: Path, records: int) -> dict[str, _Source]:
    """Return a snapshot, the same with updates of 1 % of its records, and with edges at a further 1 % of them."""
    random = Random(1)
    changed_count = round(records * _CHANGED_SHARE)
    with start_preloaded_cluster(directory / "cluster", records, as_vertices=True) as cluster:
        archiving.turn_on(cluster.daemons)
        snapshot_id = find_snapshot(open_repository(cluster.daemons.repository), "latest").snapshot_id
        for first in range(0, changed_count, _RECORDS_PER_WRITE):
            cluster.change_records(min(_RECORDS_PER_WRITE, changed_count - first), random)
        archiving.wait_until_restorable(cluster.daemons)
        with_updates = _link_repository(cluster.daemons, directory / "updates")

        ends = [RID(cluster.record_cluster, position) for position in random.sample(range(records), changed_count)]
        edges = [
            create_edge(source, target, class_name="E") for source, target in zip(ends[::2], ends[1::2], strict=False)
        ]
        for first in range(0, len(edges), _RECORDS_PER_WRITE):
            cluster.client.database(DATABASE).write(edges[first : first + _RECORDS_PER_WRITE])
        archiving.wait_until_restorable(cluster.daemons)
        with_edges = _link_repository(cluster.daemons, directory / "edges")
    return {
        "snapshot": _Source(with_updates, snapshot_id, None, records),
        "updates": _Source(with_updates, snapshot_id, "end", records),
        "edges": _Source(with_edges, snapshot_id, "end", records + len(edges)),
    }


def _link_repository(daemons: Cluster, target: Path) -> Path:
    """Preserve the current state of a cluster's repository. Hard links suffice, because objects never change."""
    # Otherwise the archiver's temporary files could disappear during the copy.
    daemons.coordinator.stop()
    shutil.copytree(daemons.repository, target, copy_function=os.link)
    daemons.coordinator.start()
    daemons.wait_for_coordinators()
    return target


def _restore(source: _Source, directory: Path, workers: int) -> dict[str, float]:
    """Restore into one new node, and return what that has cost."""
    new = Cluster(
        directory,
        size=1,
        await_restore=True,
        stable_leader=False,
        node_options={"restore-workers": str(workers)},
        coordinator_options={"repository": str(source.repository)},
    )
    node = new.nodes[1]
    peaks: list[int] = []
    os.sync()
    began_s = time.perf_counter()
    with new, Coordinator(new.coordinator_address, timeout=TIMEOUT_S) as control:
        new.wait_for_coordinators()
        new.wait_until_awaiting_restore()
        startup_s = cpu_seconds([node.pid])
        control.snapshots.restore(
            source.snapshot_id,
            new.members,
            at=source.at,
            on_progress=lambda _: peaks.extend(_read_peak_memory(node.pid)),
        )
        # All threads of the node count, because they share the interpreter lock. Its workers have exited.
        parent_s = cpu_seconds([node.pid]) - startup_s
        processor_s = cpu_seconds([node.pid], with_exited_children=True) - startup_s
        written_bytes = _read_written_bytes(node.pid)

        new.wait_until_serving()
        with new.client() as client:
            [[record]] = client.database(DATABASE).lookup(f"{CLASS}.number", [[scatter(1)]])
            restore_s = time.perf_counter() - began_s
            assert record.rid.position == 1
            assert client.database(DATABASE).describe().record_count == source.records
    store_bytes = sum(path.stat().st_size for path in (new.data(1) / "store").rglob("*"))
    shutil.rmtree(directory)
    return {
        "restore_s": restore_s,
        "parent_s": parent_s,
        "processor_s": processor_s,
        "written_bytes": written_bytes,
        "store_bytes": store_bytes,
        "memory_bytes": max(peaks),
        # From docs/limits.md.
        "memory_limit_bytes": (450 << 20) + (2 << 10) * source.records / PAGE_POSITIONS,
    }


def _read_peak_memory(pid: int) -> Iterator[int]:
    """Yield the highest resident size so far of a process and of each of its children, in bytes."""
    # Threads and children may exit at any moment.
    with suppress(FileNotFoundError, ProcessLookupError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("VmHWM:"):
                yield int(line.split()[1]) << 10
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in children.read_text().split():
                yield from _read_peak_memory(int(child))


def _read_written_bytes(pid: int) -> int:
    """Return how many bytes a process and its exited children have written to files. `send` does not count."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["wchar"])
