"""Real nodes behind links that are slow or cut."""

from __future__ import annotations

from pathlib import Path

import pytest

from dev.harness.links import LinkedCluster
from dev.harness.waiting import until
from tests.support.e2e.people import make_database

pytestmark = pytest.mark.timeout(300)


def test_leader_that_cannot_send_is_replaced_and_returns(tmp_path: Path) -> None:
    with LinkedCluster(tmp_path) as cluster, cluster.client() as client:
        old_leader = cluster.leader()
        followers = cluster.followers()

        cluster.links.cut([old_leader], followers)

        address = cluster.members[followers[0]]
        until(lambda: client.admin.status(address).proto.leader_id in followers, 30, "a follower is elected")
        make_database(client, 10)
        cluster.links.heal()
        cluster.wait_until_serving()
