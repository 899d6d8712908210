"""A replica that is cut off leaves the rotation. tests/e2e/cluster/test_lagging_nodes.py has the other faults."""

from pathlib import Path

import pytest

from dev.harness.links import LinkedCluster
from dev.harness.waiting import until
from tests.support.e2e.people import make_database
from tests.support.e2e.readiness import check_leaves_rotation, check_returns, receives_reads

pytestmark = pytest.mark.timeout(300)


@pytest.mark.promise("P27", fault="a follower is cut off from its peers")
def test_isolated_follower_leaves_the_rotation_and_returns(tmp_path: Path) -> None:
    with LinkedCluster(tmp_path, metrics=True, stable_leader=False) as cluster, cluster.client() as client:
        [rid] = make_database(client, 1)
        follower = cluster.followers()[0]
        # The client avoids a follower that was not ready yet when the cluster was new, until it has probed it again.
        until(lambda: receives_reads(cluster, client, follower, rid), 60, "the client reads from the follower")

        cluster.links.isolate(follower)

        assert check_leaves_rotation(cluster, client, follower, rid)["kind"] == "node-down"
        check_returns(cluster, client, follower, rid)
