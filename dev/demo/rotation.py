"""Each node's share of the reads before, during and after a backup.

The figures come from the Prometheus metrics of the nodes, which report both how many reads a node has answered and
whether it is drained. Nothing is taken from the clients, and nothing is assumed about how they choose a node.
"""

import contextlib
import threading
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from prometheus_client.parser import text_string_to_metric_families
from rich.table import Table

from dev.demo.backup import Backup
from dev.demo.report import Claims, print_table
from quiesce.text import format_duration

# Each sample costs each node about 6 ms of CPU time, so more frequent samples would show in the latencies.
SAMPLE_INTERVAL_S = 0.5
SCRAPE_TIMEOUT_S = 10
REQUESTS_METRIC = "quiesce_requests_total"
STATE_METRIC = "quiesce_node_state"
READ_METHODS = ("Records/Get", "Records/Lookup")
# It ignores proxies in the user's environment, because they could not reach the nodes.
HTTP_CLIENT = urllib.request.build_opener(urllib.request.ProxyHandler({}))

# One of three nodes normally answers 33 % of the reads, and a drained node none. The limits leave a margin on both
# sides, because on a busy machine the clients notice a little later that a drain has begun or ended.
MIN_SERVING_SHARE = 0.20
MAX_DRAINED_SHARE = 0.10
# A share of fewer reads would prove nothing.
MIN_READS = 20


@dataclass(frozen=True)
class NodeCounters:
    """How many reads a node has answered since its start, and whether it is drained now."""

    reads: int
    is_drained: bool


@dataclass(frozen=True)
class Sample:
    """The counters by node id, at a time in Unix seconds."""

    at: float
    nodes: Mapping[int, NodeCounters]


@dataclass(frozen=True)
class Phase:
    """The reads that each node has answered during some time."""

    seconds: float
    reads_by_node: Mapping[int, int]

    @property
    def reads(self) -> int:
        return sum(self.reads_by_node.values())

    def compute_share(self, node_id: int) -> float:
        return self.reads_by_node.get(node_id, 0) / max(self.reads, 1)


def scrape_node(address: str) -> NodeCounters:
    with HTTP_CLIENT.open(f"http://{address}/metrics", timeout=SCRAPE_TIMEOUT_S) as response:
        lines = response.read().decode().splitlines()
    # Parsing all metrics would take CPU time from the cluster.
    relevant_lines = [line for line in lines if line.startswith((REQUESTS_METRIC, STATE_METRIC))]
    reads = 0
    is_drained = False
    for family in text_string_to_metric_families("\n".join(relevant_lines)):
        for series in family.samples:
            if series.labels.get("method") in READ_METHODS and series.labels["code"] == "OK":
                reads += int(series.value)
            elif series.labels.get("state") == "drained":
                is_drained = bool(series.value)
    return NodeCounters(reads, is_drained)


@contextlib.contextmanager
def sample_counters(metrics_addresses: Mapping[int, str]) -> Iterator[list[Sample]]:
    """Read the counters of all nodes regularly while the block runs, and append them to the yielded list."""
    samples: list[Sample] = []
    stop = threading.Event()

    def sample_until_stopped() -> None:
        while not stop.is_set():
            nodes = {node_id: scrape_node(address) for node_id, address in metrics_addresses.items()}
            samples.append(Sample(time.time(), nodes))
            stop.wait(SAMPLE_INTERVAL_S)

    with ThreadPoolExecutor(max_workers=1) as executor:
        sampling = executor.submit(sample_until_stopped)
        try:
            yield samples
        finally:
            stop.set()
        sampling.result()


def measure_phase(samples: Sequence[Sample]) -> Phase:
    """Return the reads between the first and the last of some samples."""
    if not samples:
        return Phase(0, {})
    first = samples[0]
    last = samples[-1]
    reads_by_node = {node_id: node.reads - first.nodes[node_id].reads for node_id, node in last.nodes.items()}
    return Phase(last.at - first.at, reads_by_node)


def report_rotation(samples: Sequence[Sample], backup: Backup, claims: Claims) -> None:
    """Print each node's share of the reads. Check that the drained node lost its share, and got it back."""
    drained_id = backup.node_id
    before = measure_phase([sample for sample in samples if sample.at < backup.started])
    during = measure_phase([sample for sample in samples if sample.nodes[drained_id].is_drained])
    after = measure_phase([sample for sample in samples if sample.at > backup.ended])
    phases = {"before the backup": before, f"while node {drained_id} is drained": during, "after the backup": after}
    print_table(build_share_table(phases, sorted(samples[0].nodes)))

    share_before = before.compute_share(drained_id)
    share_during = during.compute_share(drained_id)
    share_after = after.compute_share(drained_id)
    has_enough_reads = min(before.reads, during.reads) >= MIN_READS
    claims.check(
        f"reads moved from node {drained_id} to the other nodes",
        has_enough_reads and share_before >= MIN_SERVING_SHARE and share_during <= MAX_DRAINED_SHARE,
        f"it served {during.reads_by_node.get(drained_id, 0):,} of {during.reads:,} reads while drained",
    )
    claims.check(
        f"reads returned to node {drained_id}",
        after.reads >= MIN_READS and share_after >= MIN_SERVING_SHARE,
        f"it served {after.reads_by_node.get(drained_id, 0):,} of {after.reads:,} reads after the backup",
    )


def build_share_table(phases: Mapping[str, Phase], node_ids: Sequence[int]) -> Table:
    table = Table("share of reads", box=None)
    for node_id in node_ids:
        table.add_column(f"node {node_id}", justify="right")
    table.add_column("reads", justify="right")
    table.add_column("duration", justify="right")
    for name, phase in phases.items():
        shares = [f"{phase.compute_share(node_id):.0%}" for node_id in node_ids]
        table.add_row(name, *shares, f"{phase.reads:,}", format_duration(phase.seconds))
    return table
