"""Real nodes behind links that are slow or cut."""

from pathlib import Path

import pytest

from dev.harness.links import LinkedCluster
from dev.harness.waiting import until
from quiesce import Client, create
from quiesce.errors import MembershipChangeRefused, NodeCannotLead
from quiesce.limits import BATCH_BYTES, MEBIBYTE
from quiesce.records import encode_document

pytestmark = pytest.mark.timeout(600)
RECORD_BYTES = 64 << 10
# The JSON syntax and the field names take the rest of the record.
BODY = encode_document({"@class": "Page", "text": "x" * (RECORD_BYTES - 64)})


def create_pages(client: Client) -> None:
    client.create_database("pages")
    client.database("pages").create_class("Page")


def write_pages(client: Client, size: int) -> None:
    """Write `size` bytes in one transaction, which becomes one log entry."""
    client.database("pages").write([create(BODY, class_name="Page")] * (size // RECORD_BYTES))


def wait_until_replicated(cluster: LinkedCluster, client: Client) -> None:
    index = client.admin.status(cluster.members[cluster.leader()]).proto.commit_index
    for address in cluster.members.values():
        until(lambda: client.admin.status(address).proto.applied_index >= index, 60, address)  # noqa: B023


def list_terms(cluster: LinkedCluster, client: Client) -> list[int]:
    return [client.admin.status(address).proto.term for address in cluster.members.values()]


@pytest.mark.long
@pytest.mark.promise("P13", fault="a write needs longer than an election timeout to reach the followers")
@pytest.mark.parametrize(
    ("stable_leader", "megabits_per_s", "write_bytes", "write_count"),
    [
        # The write needs 9 s, so it outlasts even the election timeout that a busy machine needs.
        pytest.param(True, 1.8, MEBIBYTE, 1, id="sample", marks=pytest.mark.extended),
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
        leader = cluster.leader()
        follower = cluster.followers()[0]
        cluster.links.isolate(follower)
        until(lambda: not all(member.active for member in client.admin.status(leader).members), 30, "it is missed")

        with pytest.raises(NodeCannotLead, match=f"Node {follower} .* does not respond to the leader"):
            client.admin.transfer_leadership(follower)
