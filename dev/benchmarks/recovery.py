"""Restores and recoveries from an encrypted bucket that is 30 ms away, each compared with its goal.

The commands run as a user runs them, so the start of their processes is included. RECORDS and ROUNDS in
the environment give a smaller trial. A restore that misses its goal runs again, and leaves a profile in the directory.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from unittest import mock

import click

from dev.benchmarks import graph_export
from dev.benchmarks.graph_export import EDGES, VERTICES
from dev.benchmarks.measure import cpu_seconds
from dev.benchmarks.memory_use import list_descendants, read_peak_bytes
from dev.benchmarks.report import rows_table, write_json
from dev.harness import archiving
from dev.harness.cluster import STABLE_LEADER, Cluster
from dev.harness.s3_proxy import Proxy, running_proxy
from dev.harness.s3_server import running_s3
from quiesce import RID, Client
from quiesce.records import update
from quiesce.text import clock_ms
from quiesce_core.base.durable_files import remove_tree
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.snapshots.targets import find_snapshot

RECORDS = int(os.environ.get("RECORDS", "1000000"))
ROUNDS = int(os.environ.get("ROUNDS", "3"))
DATABASE = "graph"
DELAY_S = 0.030
CHANGED_RECORDS = 100
# The records in each of successive writes: single ones, small transactions, and the batch of an UPDATE.
WRITE_SIZES = (*[1] * 10, *[10] * 9, 400, 500)
MEMORY_GOAL_MIB = 450


@dataclass(frozen=True, slots=True)
class Cost:
    """What a command has cost. Memory is that of its largest process, which may be a child of the coordinator."""

    seconds: float
    processor_s: float
    # Of all nodes together.
    nodes_processor_s: float
    memory_mib: float
    requests: int
    fetched_mb: float


@dataclass
class Site:
    """Three nodes and a coordinator, with one database and a distant bucket."""

    directory: Path
    records: int
    cluster: Cluster
    proxy: Proxy
    repository: str
    random: Random

    def run(self, *arguments: str, python_options: Sequence[str] = (), expected: str = "") -> Cost:
        """Run `quiesce`, and return its cost. Its output must contain `expected`."""
        variables = {"QUIESCE_CLUSTER": self.cluster.addresses, "QUIESCE_COORDINATOR": self.cluster.coordinator_address}
        requests = len(self.proxy.requests)
        sent_bytes = sum(self.proxy.answer_bytes)
        began = time.perf_counter()
        node_pids = [node.pid for node in self.cluster.nodes.values() if node.running]
        nodes_processor_s = cpu_seconds(node_pids)
        command = [sys.executable, *python_options, "-m", "quiesce_cli", *arguments]
        with tempfile.TemporaryFile() as log:
            process = subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log)
            # The peak in `usage` would be at least that of this process.
            with _watch_memory(process.pid, self.cluster.coordinator.pid) as peak_bytes:
                _, status, usage = os.wait4(process.pid, 0)
            seconds = time.perf_counter() - began
            log.seek(0)
            output = log.read().decode()
        if status or expected not in output:
            raise RuntimeError(f"quiesce {arguments[0]} failed:\n{output[-2000:]}")
        return Cost(
            seconds,
            usage.ru_utime + usage.ru_stime,
            cpu_seconds(node_pids) - nodes_processor_s,
            max(peak_bytes) / 2**20,
            len(self.proxy.requests) - requests,
            (sum(self.proxy.answer_bytes) - sent_bytes) / 1e6,
        )

    def import_database(self, name: str) -> Cost:
        return self.run("import", str(self.directory / "graph.json.gz"), "--database", name)

    def back_up(self) -> str:
        self.run("backup")
        return find_snapshot(open_repository(self.repository), "latest").snapshot_id

    def change_scattered_records(self) -> list[RID]:
        with self.cluster.client() as client:
            return self.update_scattered_records(client, CHANGED_RECORDS)

    def update_scattered_records(self, client: Client, count: int) -> list[RID]:
        vertices = self.records * 3 // 10
        numbers = self.random.sample(range(self.records - 1), count)
        rids = [RID(VERTICES, number) if number < vertices else RID(EDGES, number - vertices) for number in numbers]
        records = client.database(DATABASE).get(rids).values()
        client.database(DATABASE).write([update(record.rid, {**record, "mark": clock_ms()}) for record in records])
        return rids

    def restore(self, snapshot_id: str, python_options: Sequence[str] = ()) -> Cost:
        data = self.directory / "restored"
        remove_tree(data)
        options = ("--repository", self.repository, "--data", str(data), "--nodes", "1")
        return self.run("restore", snapshot_id, *options, python_options=python_options)

    def recover_scattered_records(self, snapshot_id: str) -> Cost:
        records = [f"--record={rid}" for rid in self.change_scattered_records()]
        return self.run("recover", snapshot_id, "--database", DATABASE, *records, "--on-conflict=overwrite", "--yes")

    def drop_database(self, name: str) -> None:
        with self.cluster.client() as client:
            client.drop_database(name)


@contextmanager
def _watch_memory(command_pid: int, coordinator_pid: int) -> Iterator[list[int]]:
    """Yield a list that gets samples of the peak memory of a command, and of the coordinator's children."""
    samples = [0]
    ended = threading.Event()

    def take_samples() -> None:
        while not ended.wait(0.05):
            children = (pid for pid, _ in list_descendants(coordinator_pid))
            samples.extend(map(read_peak_bytes, (command_pid, *children)))

    thread = threading.Thread(target=take_samples)
    thread.start()
    try:
        yield samples
    finally:
        ended.set()
        thread.join()


@contextmanager
def open_bucket(directory: Path) -> Iterator[tuple[Proxy, str]]:
    """Yield a proxy in front of a bucket, and the address of an empty, encrypted repository behind it."""
    with running_s3(directory / "s3") as server, running_proxy(server.endpoint) as proxy:
        repository = server.address("bench", proxy.endpoint)
        key = generate_key()
        (directory / "key").write_text(key)
        with mock.patch.dict(os.environ, QUIESCE_KEY_FILE=str(directory / "key")):
            create_repository(repository, {"cluster": key}, clock_ms())
            yield proxy, repository


@contextmanager
def open_site(parent: Path, records: int) -> Iterator[Site]:
    """Yield a site whose database has this many records, and whose repository is empty."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=parent.absolute())))
        proxy, repository = stack.enter_context(open_bucket(directory))
        proxy.delay_s = DELAY_S
        graph_export.write(directory / "graph.json.gz", records)
        options = {"repository": repository}
        cluster = Cluster(directory / "cluster", node_options=STABLE_LEADER, coordinator_options=options)
        site = Site(directory, records, stack.enter_context(cluster), proxy, repository, Random(1))
        site.import_database(DATABASE)
        yield site


class Results:
    """The costs of each command, and the comparisons with the goals."""

    def __init__(self) -> None:
        self._costs: dict[str, list[Cost]] = {}
        self._goals: list[dict[str, object]] = []

    def add(self, name: str, cost: Cost) -> None:
        self._costs.setdefault(name, []).append(cost)
        click.echo(f"  {name}: {', '.join(f'{key} {value:.4g}' for key, value in asdict(cost).items())}", err=True)

    def compute_median(self, name: str, field: str = "seconds") -> float:
        return float(statistics.median(getattr(cost, field) for cost in self._costs[name]))

    def compare(self, goal: str, value: float, limit: float) -> bool:
        """Record a goal, and return whether it is met."""
        self._goals.append(
            {"goal": goal, "measured": value, "at most": limit, "met": "yes" if value <= limit else "NO"}
        )
        return value <= limit

    def compare_times(self, name: str, other: str, limit: float) -> bool:
        return self.compare(f"{name} / {other}", self.compute_median(name) / self.compute_median(other), limit)

    def report(self, title: str, path: Path) -> None:
        memory_mib = max(cost.memory_mib for costs in self._costs.values() for cost in costs)
        self.compare("memory in MiB", memory_mib, MEMORY_GOAL_MIB)
        rows = [
            {"command": name} | {field: self.compute_median(name, field) for field in asdict(costs[0])}
            for name, costs in self._costs.items()
        ]
        click.echo(f"\n{rows_table(title, rows)}\n\n{rows_table('Goals', self._goals)}\n")
        write_json(path, {"title": title, "commands": rows, "goals": self._goals})


def run_replay(directory: Path) -> None:
    """Compare the restore of a snapshot with that of the snapshot and as many changed records."""
    results = Results()
    name = f"restore with {RECORDS:,} changes"
    with open_site(directory, RECORDS) as site:
        archiving.turn_on(site.cluster)
        snapshot_id = find_snapshot(open_repository(site.repository), "latest").snapshot_id
        with site.cluster.client() as client:
            for size in WRITE_SIZES * (RECORDS // sum(WRITE_SIZES)):
                site.update_scattered_records(client, size)
        archiving.wait_until_restorable(site.cluster)
        site.cluster.coordinator.stop()
        for _ in range(ROUNDS):
            results.add("restore", site.restore(snapshot_id))
            results.add(name, site.restore("--at=end"))
        if not results.compare_times(name, "restore", 3.0):
            site.restore("--at=end", ("-m", "cProfile", "-o", str(directory / "replay.profile")))
    results.report(f"Restoring {RECORDS:,} records and their changes from a distant bucket", directory / "replay.json")


def run_recoveries(directory: Path) -> None:
    """Compare the recovery of a database with its import, and recover scattered records."""
    results = Results()
    with open_site(directory, RECORDS) as site:
        snapshot_id = site.back_up()
        for _ in range(ROUNDS):
            results.add("import", site.import_database("copy"))
            site.drop_database("copy")
            results.add("recover", site.run("recover", snapshot_id, "--database", DATABASE, "--as=copy", "--yes"))
            site.drop_database("copy")
            results.add(f"recover {CHANGED_RECORDS} records", site.recover_scattered_records(snapshot_id))
        results.compare_times("recover", "import", 1.0)
    results.report(f"Recovering from {RECORDS:,} records in a distant bucket", directory / "recover.json")
