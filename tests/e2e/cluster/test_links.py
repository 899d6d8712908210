"""Real nodes behind links that are slow or cut."""

from pathlib import Path

import pytest

from dev.harness.links import LinkedCluster
from dev.harness.waiting import until
from quiesce.errors import MembershipChangeRefused, NodeCannotLead
from quiesce.limits import MEBIBYTE
from tests.support.e2e.large_writes import create_pages, wait_until_replicated, write_pages

pytestmark = pytest.mark.timeout(600)


def wait_until_missed(cluster, client):
    """Messages that have already crossed a link still arrive after it is cut."""
    leader = cluster.leader()
    until(lambda: not all(member.active for member in client.admin.status(leader).members), 30, "a node is missed")


@pytest.mark.long
def test_leader_whose_entries_reach_no_follower_is_replaced_and_catches_up(tmp_path: Path) -> None:
    with LinkedCluster(tmp_path, stable_leader=False) as cluster, cluster.client(timeout_s=300) as client:
        create_pages(client)
        old_leader = cluster.leader()
        cluster.links.drop_large_packets([old_leader], cluster.followers())

        write_pages(client, MEBIBYTE)

        assert cluster.leader() != old_leader
        wait_until_replicated(cluster, client)


@pytest.mark.long
def test_leader_that_cannot_send_is_replaced_and_returns(tmp_path: Path) -> None:
    with LinkedCluster(tmp_path, stable_leader=False) as cluster, cluster.client() as client:
        old_leader = cluster.leader()
        followers = cluster.followers()

        cluster.links.cut([old_leader], followers)

        address = cluster.members[followers[0]]
        until(lambda: client.admin.status(address).proto.leader_id in followers, 30, "a follower is elected")
        create_pages(client)
        cluster.links.heal()
        wait_until_replicated(cluster, client)


@pytest.mark.extended
def test_node_that_is_cut_off_is_not_removed_as_dead(tmp_path: Path) -> None:
    with LinkedCluster(tmp_path) as cluster, cluster.client() as client:
        follower = cluster.followers()[0]
        cluster.links.isolate(follower)
        wait_until_missed(cluster, client)

        with pytest.raises(MembershipChangeRefused, match="may still be running"):
            client.admin.remove_node(follower)
        with pytest.raises(MembershipChangeRefused, match="may still be running"):
            client.admin.replace_node(follower)

        cluster.nodes[follower].kill()
        cluster.links.heal()
        assert follower in client.admin.remove_node(follower).removed_node_ids


@pytest.mark.long
def test_leadership_transfer_to_a_node_that_is_cut_off_names_that_node(tmp_path: Path) -> None:
    with LinkedCluster(tmp_path) as cluster, cluster.client(timeout_s=10) as client:
        follower = cluster.followers()[0]
        cluster.links.isolate(follower)
        wait_until_missed(cluster, client)

        with pytest.raises(NodeCannotLead, match=f"Node {follower} .* does not respond to the leader"):
            client.admin.transfer_leadership(follower)
