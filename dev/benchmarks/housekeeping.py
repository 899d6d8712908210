"""How long clients wait when a node takes a checkpoint: for a backup of a large store, and for a state transfer."""

import asyncio
import itertools
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from dev.benchmarks.measure import Findings, Plan
from dev.benchmarks.way_back.preloaded import create_nodes, load_store
from dev.harness.cluster import Cluster, set_variables
from dev.harness.sync_monitor import Sync, SyncMonitor
from dev.harness.waiting import until
from quiesce import Client
from quiesce.records import create
from quiesce.v1.node_pb2 import SERVING_STATE_SERVING
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_node.store import keys
from quiesce_node.store.engine import RECORDS, Engine, open_table_writer

SYNC_MS = 50
_DATABASE_ID = 1
_APPLY_SECONDS = "quiesce_raft_apply_duration_seconds_sum"
_TIMEOUT_S = 60


def measure(plan: Plan, directory: Path) -> Findings:
    """Measure the applier's pauses for a backup, and then the gaps between writes during state transfers."""
    findings = Findings()
    _measure_backup_pauses(plan, directory, findings)
    _measure_transfer_gaps(plan, directory, findings)
    return findings


# --- the checkpoint of a backup


def _measure_backup_pauses(plan: Plan, directory: Path, findings: Findings) -> None:
    store = _create_store_with_tables(directory, plan.table_files)
    cluster = Cluster(directory / "quiesce", metrics=True, stable_leader=False)
    create_nodes(cluster, store)
    with cluster:
        for _ in range(plan.rounds):
            findings.add("quiesce", pause_ms=1000 * _measure_longest_pause_s(cluster))


def _create_store_with_tables(directory: Path, table_count: int) -> Path:
    """Return a store with this number of tiny tables. Its metadata does not count their records, and none is read."""
    store, record_cluster = load_store(directory / "loaded", records=1)
    paths = [directory / f"{number}.sst" for number in range(table_count)]
    for position, path in enumerate(paths, 1):
        key = keys.RECORD.pack(_DATABASE_ID, record_cluster, position)
        with open_table_writer(path) as add_entries:
            add_entries([(key, keys.RECORD_HEADER.pack(1, 1))])
    with closing(Engine(store)) as engine:
        engine.ingest_tables(RECORDS, paths)
    return store


def _measure_longest_pause_s(cluster: Cluster) -> float:
    """Take and remove a checkpoint on all nodes. Return the most time that one of them has spent applying entries."""
    seconds_before = _read_apply_seconds(cluster)
    asyncio.run(_take_and_remove_checkpoint(cluster))
    seconds_after = _read_apply_seconds(cluster)
    return max(seconds_after[node] - seconds_before[node] for node in cluster.nodes)


async def _take_and_remove_checkpoint(cluster: Cluster) -> None:
    """Make the calls that a backup makes before and after its upload."""
    async with DaemonClient(list(cluster.members.values())) as client:
        lease = await client.admin.acquire_backup_lease(
            1, owner="benchmark", reason="backup", ttl_s=_TIMEOUT_S, keep_serving=True
        )
        await client.admin.checkpoint(lease.epoch, verify=True)
        await asyncio.to_thread(_wait_for_checkpoints, cluster, [str(lease.epoch)])
        await client.admin.release_backup_lease(lease.epoch)
    await asyncio.to_thread(_wait_for_checkpoints, cluster, [])


def _wait_for_checkpoints(cluster: Cluster, names: list[str]) -> None:
    """Wait until the checkpoint directory of each node has exactly these entries, and its applier is idle again."""

    def is_done() -> bool:
        directories = [cluster.data(node) / "checkpoints" for node in cluster.nodes]
        return all([path.name for path in directory.glob("*")] == names for directory in directories)

    until(is_done, _TIMEOUT_S, f"each node has the checkpoints {names}")
    with cluster.client() as client:
        index = client.admin.status(cluster.leader()).commit_index
        until(lambda: all(client.admin.status(node).applied_index >= index for node in cluster.nodes), _TIMEOUT_S)


def _read_apply_seconds(cluster: Cluster) -> dict[int, float]:
    seconds = {}
    for node, address in cluster.members.items():
        with urllib.request.urlopen(f"http://{cluster.metrics[address]}/metrics", timeout=_TIMEOUT_S) as response:
            families = text_string_to_metric_families(response.read().decode())
        samples = (sample for family in families for sample in family.samples)
        seconds[node] = next(sample.value for sample in samples if sample.name == _APPLY_SECONDS)
    return seconds


# --- the checkpoint of a state transfer


def _measure_transfer_gaps(plan: Plan, directory: Path, findings: Findings) -> None:
    cluster = Cluster(directory / "transfers", spare=plan.rounds, stable_leader=False)
    voter_directories = [cluster.data(node) for node in cluster.nodes]

    def delay_sync(sync: Sync) -> None:
        if any(sync.path.is_relative_to(path) for path in voter_directories):
            time.sleep(SYNC_MS / 1000)

    with (
        closing(SyncMonitor(directory / "sync_hook.so")) as monitor,
        set_variables(LD_PRELOAD=str(monitor.library)),
        cluster,
        cluster.client() as client,
    ):
        client.create_database("items")
        first_term = client.admin.status(cluster.leader()).term
        with monitor.observe(delay_sync):
            for learner in range(4, 4 + plan.rounds):
                cluster.joiner(learner)
                client.admin.add_node(learner, cluster.members[learner])
                # The membership change has syncs of its own, for which this write waits.
                _write_record(client)
                with _time_writes(client) as transfer_times_s:
                    _start_learner(cluster, client, learner)
                cluster.shrink(learner, client)
                with _time_writes(client) as control_times_s:
                    time.sleep(transfer_times_s[-1] - transfer_times_s[0])
                findings.add("transfer", gap_ms=_find_longest_gap_ms(transfer_times_s))
                findings.add("control", gap_ms=_find_longest_gap_ms(control_times_s))
        elections = client.admin.status(cluster.leader()).term - first_term
    findings.notes.append(f"{elections} elections in {plan.rounds} state transfers")


def _start_learner(cluster: Cluster, client: Client, node: int) -> None:
    """Start a new node, and wait until it has received a store."""
    cluster.nodes[node].start()

    def is_serving() -> bool:
        status = cluster.status(node, client)
        return status is not None and status.serving == SERVING_STATE_SERVING

    until(is_serving, _TIMEOUT_S, f"node {node} serves")


def _write_record(client: Client) -> None:
    client.database("items").write([create({}, class_name="V")])


@contextmanager
def _time_writes(client: Client) -> Iterator[list[float]]:
    """Write one record after another during the block. The yielded list gets the start, and the end of each write."""
    times_s = [time.monotonic()]
    has_ended = threading.Event()

    def write() -> None:
        while not has_ended.is_set():
            _write_record(client)
            times_s.append(time.monotonic())

    with ThreadPoolExecutor(1) as executor:
        writer = executor.submit(write)
        try:
            yield times_s
        finally:
            has_ended.set()
        writer.result()


def _find_longest_gap_ms(times_s: list[float]) -> float:
    return 1000 * max(later - earlier for earlier, later in itertools.pairwise(times_s))
