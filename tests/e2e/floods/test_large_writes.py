"""Large writes that fill the links between the nodes do not cause an election.

With the shipped timeout, the other clusters of a busy machine would cause one. So this runs among the floods, alone.
"""

from pathlib import Path

import pytest

from dev.harness.links import LinkedCluster
from quiesce import Client
from quiesce.limits import BATCH_BYTES, MEBIBYTE
from tests.support.e2e.large_writes import create_pages, wait_until_replicated, write_pages

pytestmark = [pytest.mark.xdist_group("floods"), pytest.mark.timeout(600)]


def list_terms(cluster: LinkedCluster, client: Client) -> list[int]:
    return [client.admin.status(address).proto.term for address in cluster.members.values()]


@pytest.mark.long
@pytest.mark.promise("P13", fault="a write needs longer than an election timeout to reach the followers")
@pytest.mark.parametrize(
    ("stable_leader", "megabits_per_s", "write_bytes", "write_count"),
    [
        # The write needs 9 s, so it outlasts even the election timeout that a busy machine needs.
        pytest.param(True, 1.8, MEBIBYTE, 1, id="sample"),
        pytest.param(False, 50, BATCH_BYTES, 10, id="largest"),
    ],
)
def test_large_writes_on_slow_links_cause_no_election(
    tmp_path: Path, stable_leader: bool, megabits_per_s: float, write_bytes: int, write_count: int
) -> None:
    with LinkedCluster(tmp_path, stable_leader=stable_leader) as cluster, cluster.client(timeout_s=60) as client:
        create_pages(client)
        terms = list_terms(cluster, client)
        cluster.links.limit(*cluster.nodes, megabits_per_s=megabits_per_s)

        for _ in range(write_count):
            write_pages(client, write_bytes)

        wait_until_replicated(cluster, client)
        assert list_terms(cluster, client) == terms
        for follower in cluster.followers():
            assert cluster.links.count_received_bytes(follower) < 1.2 * write_count * write_bytes, "it was sent twice"
