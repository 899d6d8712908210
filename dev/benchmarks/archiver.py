"""The archiver with an encrypted bucket that is 30 ms away: its lag, its memory, and the requests of an idle hour.

LOAD_S, IDLE_S and BACKLOG_MIB in the environment give a smaller trial.
"""

from __future__ import annotations

import os
import threading
import time
from bisect import bisect_left
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click

from dev.benchmarks.memory_use import read_peak_bytes
from dev.benchmarks.recovery import DATABASE, MEMORY_GOAL_MIB, Site, open_site
from dev.benchmarks.report import rows_table, write_json
from dev.harness.archiving import CONTINUOUS_POLICY, find_archiver, turn_on, wait_until_restorable
from dev.harness.waiting import until
from quiesce.client import Coordinator
from quiesce.records import create
from quiesce.records.changes import ChangePosition
from quiesce_core.server.daemon_certificate import get_daemon_credentials

LOAD_S = float(os.environ.get("LOAD_S", "60"))
IDLE_S = float(os.environ.get("IDLE_S", "300"))
BACKLOG_MIB = int(os.environ.get("BACKLOG_MIB", "600"))
WRITERS = 16
LAG_GOAL_S = 3.0
IDLE_REQUESTS_GOAL = 200
_POLL_S = 0.02
_CLASS = "Event"


def measure_lags(site: Site) -> list[float]:
    """Return for each write the seconds from its answer until the cluster knows that it is archived, in order."""
    deadline_s = time.monotonic() + LOAD_S
    ended = threading.Event()
    # Positions and the times at which they were first seen.
    archived: list[tuple[ChangePosition, float]] = []
    with site.cluster.client() as client, ThreadPoolExecutor(WRITERS + 1) as threads:
        leader = site.cluster.members[site.cluster.leader()]

        def write() -> list[tuple[int, float]]:
            answers = []
            while time.monotonic() < deadline_s:
                written = client.database(DATABASE).write([create({"text": "x" * 280}, class_name=_CLASS)])
                answers.append((written.log_index, time.monotonic()))
            return answers

        def follow_archive() -> None:
            while not ended.wait(_POLL_S):
                position = ChangePosition.from_message(client.admin.status(leader).proto.change_log.archived)
                archived.append((position, time.monotonic()))

        follower = threads.submit(follow_archive)
        try:
            answers = [
                answer for writer in [threads.submit(write) for _ in range(WRITERS)] for answer in writer.result()
            ]
            until(lambda: archived[-1][0] >= ChangePosition(max(answers)[0]), 120, "all writes are archived")
        finally:
            ended.set()
        follower.result()
    return sorted(archived[bisect_left(archived, (ChangePosition(index),))][1] - at_s for index, at_s in answers)


def catch_up(site: Site) -> float:
    """Let the archiver catch up with more changes than fit into its memory. Return its rate in MiB per second."""
    batch = [create({"text": os.urandom(500).hex()}, class_name=_CLASS) for _ in range(1000)]
    cluster = site.cluster
    with (
        cluster.client() as client,
        Coordinator(cluster.coordinator_address, **get_daemon_credentials()) as coordinator,
    ):
        coordinator.policies.update(CONTINUOUS_POLICY, paused=True)
        for _ in range(BACKLOG_MIB):
            client.database(DATABASE).write(batch)
        began_s = time.monotonic()
        coordinator.policies.update(CONTINUOUS_POLICY, paused=False)
    wait_until_restorable(cluster)
    return BACKLOG_MIB / (time.monotonic() - began_s)


def count_idle_requests(site: Site) -> Counter[str]:
    """Return all requests of an idle time that begins just after a write, by method and top folder."""
    # The last call of `quiesce status` has ended, and the first empty file is written.
    time.sleep(10)
    first = len(site.proxy.requests)
    time.sleep(IDLE_S)
    return Counter(f"{method} {'/'.join(path.split('/')[3:4])}" for method, path in site.proxy.requests[first:])


def run(directory: Path) -> None:
    """Measure, and compare with the goals."""
    with open_site(directory, 1_000) as site:
        with site.cluster.client() as client:
            client.database(DATABASE).create_class(_CLASS)
        turn_on(site.cluster)
        lags_s = measure_lags(site)
        peak_bytes = read_peak_bytes(find_archiver(site.cluster.coordinator) or 0)
        rate = catch_up(site)
        peak_bytes = max(peak_bytes, read_peak_bytes(find_archiver(site.cluster.coordinator) or 0))
        click.echo(f"  archiver: idle for {IDLE_S:g} s. Other work on this machine no longer matters.", err=True)
        requests = count_idle_requests(site)
    results = (
        (f"p99 of the lag in s, at {len(lags_s) / LOAD_S:,.0f} writes/s", lags_s[int(0.99 * len(lags_s))], LAG_GOAL_S),
        ("requests of an idle hour", requests.total() * 3600 / IDLE_S, IDLE_REQUESTS_GOAL),
        (f"memory in MiB, also while it catches up at {rate:.0f} MiB/s", peak_bytes / 2**20, MEMORY_GOAL_MIB),
    )
    goals = [
        {"goal": goal, "measured": value, "at most": limit, "met": "yes" if value <= limit else "NO"}
        for goal, value, limit in results
    ]
    click.echo(f"\n{rows_table('The archiver', goals)}\n\nIdle requests in {IDLE_S:g} s: {dict(requests)}\n")
    write_json(directory / "archiver.json", {"goals": goals, "idle_requests": requests})
