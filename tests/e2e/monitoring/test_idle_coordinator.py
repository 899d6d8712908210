"""An idle coordinator hardly calls the nodes, whose processor time belongs to the clients."""

import time
from collections import Counter
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from tests.support.e2e.metrics import scrape

# The coordinator makes 2.25 calls a second, and made more than eight before it cached its documents. The nodes count
# some more on a busy machine: a third node for each hedged validation (up to 0.4 a second), and the calls of a node
# that delivers its audit entries late, and then watches for drains for half a minute (0.2 a second).
MAX_CALLS_PER_S = 3.5


def count_calls(cluster: Cluster) -> Counter[str]:
    counts = (scrape(cluster.metrics[address])["requests_total"] for address in cluster.members.values())
    return sum(map(Counter, counts), Counter[str]())


@pytest.mark.long
def test_calls_of_an_idle_minute(tmp_path: Path) -> None:
    with Cluster(tmp_path, metrics=True) as cluster:
        with cluster.backups() as backups:
            backups.create().wait()
        started_s = time.monotonic()
        earlier_calls = count_calls(cluster)
        time.sleep(60)
        calls = count_calls(cluster) - earlier_calls
        assert 0 < calls.total() <= MAX_CALLS_PER_S * (time.monotonic() - started_s), calls
