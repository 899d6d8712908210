"""A standby: its lag, how fast it catches up, and the time from `standby promote` to the first write.

Each site has three nodes, and the repositories are directories. A standby can be promoted only once, so
that time has no interval.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from dev.benchmarks.measure import Findings, Plan, fresh_directory
from dev.benchmarks.records import CLASS, DATABASE, body
from dev.harness.archiving import CONTINUOUS_POLICY, turn_on, wait_for_report, wait_until_restorable
from dev.harness.cli import quiesce
from dev.harness.cluster import STABLE_LEADER, Cluster
from dev.harness.standby import open_standby, read_newest_status
from dev.harness.waiting import until
from quiesce import Client
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Create, Operation

# The goals, which the table shows in the place of another system.
_LAG_S = 6
_COPY_LAG_S = 20
_PROMOTION_S = 10
# A round must span several copies of the archive.
_LOADS_PER_ROUND = 12
_BATCH_RECORDS = 1_000
_WRITERS = 8
_POLL_S = 0.05


def build_batch(count: int) -> list[Operation]:
    return [Operation(create=Create(class_name=CLASS, kind=RECORD_KIND_DOCUMENT, body=body(n))) for n in range(count)]


def write_batches(primary: Cluster, records: int) -> float:
    """Write at full speed, and return the seconds."""
    batch = build_batch(_BATCH_RECORDS)
    began_s = time.monotonic()
    with primary.client() as client, ThreadPoolExecutor(_WRITERS) as threads:
        list(threads.map(lambda _: client.database(DATABASE).write(batch).log_index, range(records // _BATCH_RECORDS)))
    return time.monotonic() - began_s


def run_command(cluster: Cluster, *words: str) -> None:
    answer = quiesce(*words, "--coordinator", cluster.coordinator_address)
    if answer.code:
        raise RuntimeError(answer.error)


@contextmanager
def open_sites(parent: Path, records: int, *, through_copy: bool) -> Iterator[tuple[Cluster, Cluster]]:
    with (
        fresh_directory(parent) as directory,
        Cluster(directory / "primary", node_options=STABLE_LEADER, repositories=["copy"]) as primary,
    ):
        with primary.client() as client:
            client.create_database(DATABASE)
            client.database(DATABASE).create_class(CLASS)
        write_batches(primary, records)
        turn_on(primary)
        repository = primary.directory / "copy" if through_copy else primary.repository
        if through_copy:
            run_command(primary, "policies", "update", CONTINUOUS_POLICY, "--copy-to", "copy")
            wait_for_report(
                primary,
                lambda report: report.archive.copies and report.archive.copies[0].periods,
                "the copy has changes",
            )
        with open_standby(directory / "standby", str(repository), node_options=STABLE_LEADER) as standby:
            until(lambda: read_newest_status(standby).replication.cursor.file_digest, 120, "the follower runs")
            yield primary, standby


def read_followed_index(client: Client, address: str) -> int:
    return client.admin.status(address).proto.replication.cursor.position.index


def measure_lag_s(primary: Cluster, standby: Cluster, load_s: float) -> float:
    """Return the p99 of the time from the answer to a write until the standby has it, at up to 200 records/s."""
    deadline_s = time.monotonic() + load_s
    batch = build_batch(10)
    lags_s = []
    waiting: deque[tuple[int, float]] = deque()
    with primary.client() as writer, standby.client() as reader:
        while time.monotonic() < deadline_s + (120 if waiting else 0):
            if time.monotonic() < deadline_s:
                waiting.append((writer.database(DATABASE).write(batch).log_index, time.monotonic()))
            index = read_followed_index(reader, standby.members[1])
            while waiting and waiting[0][0] <= index:
                lags_s.append(time.monotonic() - waiting.popleft()[1])
            time.sleep(_POLL_S)
    if waiting:
        raise RuntimeError("the standby has stopped")
    return sorted(lags_s)[int(0.99 * len(lags_s))]


def measure_catch_up(primary: Cluster, standby: Cluster, records: int) -> tuple[float, float]:
    """Return the seconds to write a backlog, and to apply it. The sites take turns, because they share processors."""
    standby.coordinator.stop()
    first = read_newest_status(primary).applied_index
    write_s = write_batches(primary, records)
    wait_until_restorable(primary)
    last = read_newest_status(primary).change_log.last.index
    leader = standby.members[standby.leader()]
    standby.coordinator.start()
    with standby.client() as client:
        until(lambda: read_followed_index(client, leader) > first, 120, "the follower runs", every_s=_POLL_S)
        began_s = time.monotonic()
        until(lambda: read_followed_index(client, leader) >= last, 1_800, "it has caught up", every_s=_POLL_S)
    return write_s, time.monotonic() - began_s


def measure_promotion_s(primary: Cluster, standby: Cluster) -> float:
    primary.kill()
    began_s = time.monotonic()
    run_command(standby, "standby", "promote", "--force", "--yes")
    with standby.client() as client:
        client.database(DATABASE).write(build_batch(1))
    return time.monotonic() - began_s


def _measure_sites(plan: Plan, directory: Path) -> Findings:
    findings = Findings()
    load_s = _LOADS_PER_ROUND * plan.load_s
    with open_sites(directory, plan.small_records, through_copy=True) as sites:
        for _ in range(plan.long_rounds):
            findings.add("copy", lag_s=measure_lag_s(*sites, load_s), goal_s=_COPY_LAG_S)
        findings.add("small", promotion_s=measure_promotion_s(*sites))
    # The backlogs bring it to ten times the records.
    with open_sites(directory, max(10 - plan.long_rounds, 0) * plan.records, through_copy=False) as sites:
        for _ in range(plan.long_rounds):
            write_s, apply_s = measure_catch_up(*sites, plan.records)
            findings.add("backlog", write_rate=plan.records / write_s, apply_rate=plan.records / apply_s)
            findings.add("direct", lag_s=measure_lag_s(*sites, load_s), goal_s=_LAG_S)
        findings.add("large", promotion_s=measure_promotion_s(*sites), goal_s=_PROMOTION_S)
    return findings


async def measure(plan: Plan, directory: Path) -> Findings:
    """Measure in a thread, because the helpers of the tests run event loops of their own."""
    return await asyncio.to_thread(_measure_sites, plan, directory)
