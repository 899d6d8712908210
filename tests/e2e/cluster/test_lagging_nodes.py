"""Followers behind slow or cut links: their readiness, and what clients, the status and backups make of it."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.links import LinkedCluster
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.errors import ClusterDegraded
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED
from quiesce_core.server.daemon_client import DaemonClient
from tests.support.e2e.people import DATABASE, make_database
from tests.support.e2e.readiness import (
    check_leaves_rotation,
    check_returns,
    is_ready,
    read_conditions,
    receives_reads,
)
from tests.support.e2e.small_disks import BLOB_BYTES, create_blob_database, write_blobs

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LinkedCluster]:
    with LinkedCluster(tmp_path, metrics=True, stable_leader=False) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: LinkedCluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


@pytest.fixture
def rid(client: Client) -> RID:
    [rid] = make_database(client, 1)
    return rid


@contextlib.contextmanager
def keep_writing(cluster: LinkedCluster) -> Iterator[None]:
    """Write up to 1 MB per second during the block."""
    stop = threading.Event()

    def write_until_stopped(client: Client) -> None:
        while not stop.wait(0.1):
            write_blobs(client, "blobs", BLOB_BYTES, batch_size=1)

    with cluster.client() as client:
        create_blob_database(client, "blobs")
        writer = threading.Thread(target=write_until_stopped, args=(client,))
        writer.start()
        try:
            yield
        finally:
            stop.set()
            writer.join()


@pytest.mark.long
@pytest.mark.promise("P27", fault="a follower's link is slower than the clients' writes")
def test_slow_follower_is_named_with_both_rates_and_is_not_backed_up(
    cluster: LinkedCluster, client: Client, rid: RID
) -> None:
    follower = cluster.followers()[0]
    cluster.links.limit(follower, megabits_per_s=1)

    with keep_writing(cluster):
        condition = check_leaves_rotation(cluster, client, follower, rid)
        assert condition["summary"] == f"Node {follower} cannot apply entries as fast as clients write them."
        assert "and clients write" in condition["detail"]
        assert "not ready" in quiesce("nodes", "--cluster", cluster.addresses).output
        with cluster.client() as new_client:
            until(
                lambda: not receives_reads(cluster, new_client, follower, rid, stale=True),
                30,
                "even stale reads avoid the node",
            )

        with cluster.backups() as backups:
            job = backups.create().wait().proto
        assert job.state == JOB_STATE_SUCCEEDED
        assert not job.backup.drained
        assert follower not in (job.backup.node_id, *job.backup.confirmed_nodes)
        check_returns(cluster, client, follower, rid)


@pytest.mark.long
@pytest.mark.promise("P27", fault="a follower cannot send, cannot receive, or gets only heartbeats")
@pytest.mark.parametrize("fault", ["cannot send", "cannot receive", "gets only heartbeats"])
def test_follower_behind_a_broken_link_leaves_the_rotation(
    cluster: LinkedCluster, client: Client, rid: RID, fault: str
) -> None:
    follower = cluster.followers()[0]
    others = [node for node in cluster.members if node != follower]
    if fault == "cannot send":
        cluster.links.cut([follower], others)
    elif fault == "cannot receive":
        cluster.links.cut(others, [follower])
    else:
        cluster.links.drop_large_packets(others, [follower])

    with keep_writing(cluster):
        check_leaves_rotation(cluster, client, follower, rid)
    check_returns(cluster, client, follower, rid)


@pytest.mark.long
def test_without_a_quorum_no_node_is_ready_but_status_and_stale_reads_work(
    cluster: LinkedCluster, client: Client, rid: RID
) -> None:
    def read_applied_indexes() -> list[int]:
        return [client.admin.status(address).proto.applied_index for address in cluster.members.values()]

    # A write is acknowledged before the followers learn that it is committed, so their stale reads could miss it.
    written_index = max(read_applied_indexes())
    until(lambda: min(read_applied_indexes()) >= written_index, description="all nodes have applied the record")
    for node in cluster.members:
        cluster.links.isolate(node)
    until(lambda: not any(is_ready(cluster, node) for node in cluster.members), 60, "no node is ready")

    # The client has a daemon's token, which a node can check without a quorum.
    with cluster.client() as new_client:
        for reader in (client, new_client):
            assert reader.database(DATABASE).get_one(rid, stale=True)
    assert ("no-leader", "") in read_conditions(cluster)
    cluster.links.heal()
    cluster.wait_until_serving()


@pytest.mark.long
def test_election_takes_no_node_out(cluster: LinkedCluster, client: Client, rid: RID) -> None:
    followers = cluster.followers()
    cluster.nodes[cluster.leader()].kill()
    client.database(DATABASE).get_one(rid)

    for node in followers:
        states = [change.state for change in client.admin.status(cluster.members[node]).state_changes]
        assert "not ready" not in states


@pytest.mark.long
async def test_drain_for_a_backup_ends_when_another_node_falls_behind(cluster: LinkedCluster) -> None:
    drained, lagging = await asyncio.to_thread(cluster.followers)
    async with DaemonClient(list(cluster.members.values())) as client:
        lease = await client.admin.acquire_backup_lease(drained, "test", "test", 120)
        await asyncio.to_thread(until, lambda: not is_ready(cluster, drained), 30, "the node is drained")

        cluster.links.limit(lagging, megabits_per_s=1)
        with keep_writing(cluster):
            await asyncio.to_thread(until, lambda: is_ready(cluster, drained), 60, "the drained node serves again")
            # The backup still has its lease.
            await client.admin.renew_backup_lease(lease.epoch, 120, keep_serving=True)
            await client.admin.release_backup_lease(lease.epoch)
            with pytest.raises(ClusterDegraded, match=f"node {lagging} is not ready"):
                await client.admin.acquire_backup_lease(drained, "test", "test", 120)
