"""Membership changes under load: no acknowledged write is lost, and a removed node cannot rejoin."""

import shutil
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.errors import NodeRemoved
from tests.support.e2e.people import check_all, contents, hammer, make_database


@pytest.mark.timeout(240)
@pytest.mark.long
def test_a_cluster_of_one_grows_to_three_under_writers(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, spare=2) as cluster, cluster.client(timeout_s=30) as client:
        make_database(client, people=2_000)
        writers = hammer(client)
        cluster.grow(2, client)
        cluster.grow(3, client)
        cluster.wait_until_serving()
        for writer in writers:
            writer.end()
        assert [writer.failures for writer in writers] == [[]] * len(writers)

        def list_voters() -> set[int]:
            return {member.node_id for member in client.admin.members().members if not member.learner}

        # The node that answers may not have applied the last promotion yet.
        until(lambda: list_voters() == {1, 2, 3}, 30, "all nodes vote")
        # Now it survives the loss of any node, even of the first one.
        cluster.nodes[1].kill()
        check_all(writers, contents(client))


@pytest.mark.long
@pytest.mark.timeout(300)
def test_every_node_is_replaced_one_by_one_under_writers(tmp_path: Path) -> None:
    """Replace a node with a dead disk, the leader and a follower. No client request fails."""
    with Cluster(tmp_path, spare=3) as cluster, cluster.client(timeout_s=30) as client:
        make_database(client, people=500)
        writers = hammer(client, count=2)
        lost = cluster.followers()[0]
        leader = cluster.leader()
        # A follower's machine is lost. A new node with a different id replaces it.
        cluster.nodes[lost].kill()
        shutil.rmtree(cluster.data(lost))
        cluster.grow(4, client)
        client.admin.remove_node(lost)
        del cluster.nodes[lost], cluster.members[lost]
        # The leader transfers leadership before it is removed, and cannot rejoin afterwards.
        cluster.grow(5, client)
        gone = cluster.nodes[leader]
        assert cluster.shrink(leader, client) is NodeRemoved
        gone.start()
        assert gone.wait_for_failure() is NodeRemoved
        assert "was removed from cluster" in gone.tail()
        last = next(node for node in (1, 2, 3) if node not in (lost, leader))
        cluster.grow(6, client)
        assert cluster.shrink(last, client) is NodeRemoved
        cluster.wait_until_serving()
        for writer in writers:
            writer.end()
        assert [writer.failures for writer in writers] == [[]] * len(writers)
        check_all(writers, contents(client))
        answer = client.admin.members()
        assert [member.node_id for member in answer.members] == [4, 5, 6]
        assert list(answer.removed_node_ids) == [1, 2, 3]
        # The coordinator knows only the first three addresses, and was idle meanwhile.
        with cluster.backups(timeout_s=30) as backups:
            done = backups.create().wait().proto
        assert done.backup.node_id in (4, 5, 6)
