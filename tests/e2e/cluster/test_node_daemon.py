"""Three real node daemons: which requests a serving or drained node answers, and the effects of a kill."""

import asyncio
import time

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from dev.harness.cluster import Cluster
from dev.harness.waiting import async_until
from quiesce.errors import (
    BatchTooLarge,
    ClusterDegraded,
    LeaseInUse,
    LeaseLost,
    NoCheckpoint,
    NotAwaitingRestore,
    OutOfService,
    RecordTooLarge,
    UnknownDatabase,
    UnknownNode,
    WrongCluster,
)
from quiesce.internal.v1 import checkpoints_pb2
from quiesce.rpc import open_channel
from quiesce.v1 import databases_pb2, node_pb2, records_pb2
from quiesce_core.repository import open_repository
from tests.support.e2e.raw import collected, leader_of, raw_nodes, read_to_end, refusal, typed, wait_until_all_serve

SERVING = node_pb2.SERVING_STATE_SERVING
DRAINED = node_pb2.SERVING_STATE_DRAINED
OUT = (node_pb2.SERVING_STATE_DRAINING, DRAINED)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("nodes"))
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
async def nodes(cluster):
    """All nodes, serving. Nodes that an earlier test has killed start again."""
    async with raw_nodes(cluster) as found:
        await wait_until_all_serve(found)
        yield found


async def database(nodes, name):
    leader = nodes[await leader_of(nodes)]
    return await typed(leader.databases.Create(databases_pb2.CreateDatabaseRequest(name=name), timeout=10))


def blob(body, cluster=3):
    create = records_pb2.Create(cluster=cluster, kind=records_pb2.RECORD_KIND_BLOB, body=body)
    return records_pb2.Operation(create=create)


async def put(node, name, *bodies):
    request = records_pb2.WriteRequest(database=name, operations=[blob(body) for body in bodies])
    written = (await typed(node.records.Write(request, timeout=10))).written
    return [records_pb2.RecordId(cluster=record.cluster, position=record.position) for record in written]


async def get(node, name, ids, **metadata):
    request = records_pb2.GetRequest(database=name, ids=ids)
    answer = await typed(node.records.Get(request, timeout=10, metadata=tuple(metadata.items())))
    return [record.body for record in answer.records]


def drain(node_id, ttl_ms=30_000):
    return node_pb2.AcquireLeaseRequest(node_id=node_id, owner="test", reason="a test", ttl_ms=ttl_ms)


async def give_back(nodes, epoch):
    leader = nodes[await leader_of(nodes)]
    await typed(leader.node.ReleaseLease(node_pb2.ReleaseLeaseRequest(epoch=epoch), timeout=10))


async def test_all_nodes_read_and_write(nodes):
    await database(nodes, "plain")
    leader = await leader_of(nodes)
    ids = await put(nodes[leader], "plain", b"one", b"two")
    for node in nodes.values():
        assert await get(node, "plain", ids) == [b"one", b"two"]
        messages = await collected(
            node.records.Scan(records_pb2.ScanRequest(database="plain", whole_database=True), timeout=10)
        )
        assert [record.body for message in messages for record in message.records] == [b"one", b"two"]
        assert messages[0].database.name == "plain"
    for node in nodes.values():
        assert await get(node, "plain", await put(node, "plain", b"three")) == [b"three"]


async def test_invalid_requests_get_typed_errors(nodes):
    await database(nodes, "edge")
    leader = nodes[await leader_of(nodes)]
    with pytest.raises(UnknownDatabase, match="nowhere"):
        await get(leader, "nowhere", [])
    with pytest.raises(WrongCluster):
        await get(leader, "edge", [], **{"quiesce-cluster-id": "another"})
    with pytest.raises(RecordTooLarge):
        await put(leader, "edge", bytes(9 << 20))
    with pytest.raises(BatchTooLarge):
        await put(leader, "edge", *[b"x"] * 10_001)
    with pytest.raises(NotAwaitingRestore):
        await collected(leader.restore.Restore(node_pb2.RestoreNodeRequest(), timeout=10))


async def test_drained_node_redirects_reads_and_catches_up(nodes):
    await database(nodes, "drained")
    leader_id = await leader_of(nodes)
    leader = nodes[leader_id]
    out_id = next(node_id for node_id in nodes if node_id != leader_id)
    out = nodes[out_id]
    lease = await typed(leader.node.AcquireLease(drain(out_id), timeout=10))
    status = await out.is_in(DRAINED)
    assert status.maintenance_lease.epoch == lease.epoch
    assert [change.state for change in status.state_changes][-2:] == [OUT[0], OUT[1]]

    with pytest.raises(OutOfService) as refused:
        await get(out, "drained", [])
    assert {node.address for node in nodes.values() if node is not out} == set(
        refused.value.fields["others"].split(", ")
    )
    async with open_channel(out.address) as channel:
        health = health_pb2_grpc.HealthStub(channel)
        for service, serving in (("quiesce.v1.Records", 2), ("quiesce.v1.Databases", 2), ("", 1)):
            answer = await health.Check(health_pb2.HealthCheckRequest(service=service), timeout=5)
            assert answer.status == serving, service

    other_id = next(node_id for node_id in nodes if node_id not in (leader_id, out_id))
    assert isinstance(await refusal(leader.node.AcquireLease(drain(other_id), timeout=10)), LeaseInUse)
    assert isinstance(await refusal(leader.node.AcquireLease(drain(9), timeout=10)), UnknownNode)
    # A drained node still forwards calls.
    assert isinstance(await refusal(out.node.AcquireLease(drain(other_id), timeout=10)), LeaseInUse)

    renewed = await typed(
        leader.node.RenewLease(node_pb2.RenewLeaseRequest(epoch=lease.epoch, ttl_ms=40_000), timeout=10)
    )
    assert renewed.expires_ms > lease.expires_ms
    ids = await put(leader, "drained", b"meanwhile")
    assert await get(nodes[other_id], "drained", ids) == [b"meanwhile"]

    await give_back(nodes, lease.epoch)
    await out.is_in(SERVING)
    assert await get(out, "drained", ids) == [b"meanwhile"]
    again = node_pb2.RenewLeaseRequest(epoch=lease.epoch, ttl_ms=40_000)
    assert isinstance(await refusal(leader.node.RenewLease(again, timeout=10)), LeaseLost)
    checkpoint = checkpoints_pb2.CheckpointRequest(epoch=lease.epoch)
    assert isinstance(await refusal(leader.checkpoints.Checkpoint(checkpoint, timeout=10)), LeaseLost)


async def test_snapshot_uses_only_checkpoint_of_lease(nodes, cluster):
    await database(nodes, "snap")
    leader_id = await leader_of(nodes)
    leader = nodes[leader_id]
    out_id = next(node_id for node_id in nodes if node_id != leader_id)
    out = nodes[out_id]
    open_repository(cluster.repository, create=True)
    await put(leader, "snap", *[b"before"] * 10)
    acquisition = checkpoints_pb2.AcquireBackupLeaseRequest(node_id=out_id, ttl_ms=30_000)
    lease = await typed(leader.checkpoints.AcquireBackupLease(acquisition, timeout=10))
    await out.is_in(DRAINED)
    request = checkpoints_pb2.TakeSnapshotRequest(
        epoch=lease.epoch, snapshot_id="s-1", repository=str(cluster.repository)
    )
    with pytest.raises(NoCheckpoint):
        await collected(out.checkpoints.TakeSnapshot(request, timeout=30))
    log_position = await typed(
        leader.checkpoints.Checkpoint(checkpoints_pb2.CheckpointRequest(epoch=lease.epoch), timeout=10)
    )
    assert log_position.epoch == lease.epoch
    request.log_index = log_position.index
    await put(leader, "snap", *[b"after"] * 5)
    reports = await collected(out.checkpoints.TakeSnapshot(request, timeout=30))
    assert reports[-1].phase == checkpoints_pb2.SnapshotProgress.PHASE_DONE
    assert reports[-1].records == await count(out_id, nodes, "snap", before=5)
    assert str(log_position.index).encode() in reports[-1].manifest_draft
    assert list((await out.status()).checkpoints) == [lease.epoch]

    wrong = checkpoints_pb2.TakeSnapshotRequest(
        epoch=lease.epoch - 1, snapshot_id="s-2", repository=str(cluster.repository)
    )
    with pytest.raises(LeaseLost):
        await collected(out.checkpoints.TakeSnapshot(wrong, timeout=30))
    await typed(leader.checkpoints.ReleaseBackupLease(node_pb2.ReleaseLeaseRequest(epoch=lease.epoch), timeout=10))
    await out.is_in(SERVING)
    assert not (await out.status()).checkpoints


async def count(out_id, nodes, name, *, before):
    """Count the records of all databases on a serving node, minus the last `before` records written to `name`."""
    node = next(node for node_id, node in nodes.items() if node_id != out_id)
    answer = await typed(node.databases.List(databases_pb2.ListDatabasesRequest(), timeout=10))
    assert name in {found.name for found in answer.databases}
    return sum(cluster.records for found in answer.databases for cluster in found.clusters) - before


async def test_drained_leader_transfers_leadership_and_writes_continue(nodes):
    await database(nodes, "handover")
    leader_id = await leader_of(nodes)
    lease = await typed(nodes[leader_id].node.AcquireLease(drain(leader_id), timeout=10))
    others = {node_id: node for node_id, node in nodes.items() if node_id != leader_id}
    successor = await leader_of(others)
    await put(nodes[successor], "handover", b"x")
    status = await nodes[leader_id].is_in(DRAINED)
    assert status.role == node_pb2.NODE_ROLE_FOLLOWER
    await give_back(others, lease.epoch)
    await nodes[leader_id].is_in(SERVING)


async def test_unrenewed_lease_expires_without_writes(nodes):
    leader_id = await leader_of(nodes)
    out = next(node for node_id, node in nodes.items() if node_id != leader_id)
    out_id = next(node_id for node_id in nodes if node_id != leader_id)
    began = time.monotonic()
    await typed(nodes[leader_id].node.AcquireLease(drain(out_id, ttl_ms=5_000), timeout=10))
    await out.is_in(*OUT)
    await out.is_in(SERVING)
    assert time.monotonic() - began > 4.5


@pytest.mark.long
async def test_long_scan_is_aborted_and_does_not_block_drain(nodes):
    await database(nodes, "long")
    leader_id = await leader_of(nodes)
    out_id = next(node_id for node_id in nodes if node_id != leader_id)
    for _ in range(8):
        await put(nodes[leader_id], "long", *[bytes(1 << 20)] * 8)
    scan = nodes[out_id].records.Scan(records_pb2.ScanRequest(database="long", whole_database=True), timeout=60)
    await scan.read()
    lease = await typed(nodes[leader_id].node.AcquireLease(drain(out_id), timeout=10))
    await nodes[out_id].is_in(node_pb2.SERVING_STATE_DRAINING)
    await nodes[out_id].is_in(DRAINED)
    with pytest.raises(OutOfService):
        await typed(read_to_end(scan))
    await give_back(nodes, lease.epoch)
    await nodes[out_id].is_in(SERVING)


@pytest.mark.long
async def test_writes_continue_with_one_node_drained_and_another_dead(nodes, cluster):
    """P4: a drained node still stores and votes."""
    await database(nodes, "weaker")
    leader_id = await leader_of(nodes)
    out_id, dead_id = (node_id for node_id in nodes if node_id != leader_id)
    lease = await typed(nodes[leader_id].node.AcquireLease(drain(out_id, ttl_ms=60_000), timeout=10))
    await nodes[out_id].is_in(DRAINED)
    cluster.nodes[dead_id].kill()
    ids = await put(nodes[leader_id], "weaker", *[b"y"] * 10)
    assert await get(nodes[leader_id], "weaker", ids) == [b"y"] * 10
    await give_back({leader_id: nodes[leader_id]}, lease.epoch)
    await nodes[out_id].is_in(SERVING)

    async def noticed():
        members = (await typed(nodes[leader_id].node.ListMembers(node_pb2.ListMembersRequest(), timeout=10))).members
        return True if [member.node_id for member in members if not member.active] == [dead_id] else None

    await async_until(noticed, 10, "the leader notices the dead node")
    for node_id in nodes:
        error = await refusal(nodes[leader_id].node.AcquireLease(drain(node_id), timeout=10))
        assert isinstance(error, ClusterDegraded)
        assert f"node {dead_id}" in str(error)


@pytest.mark.long
async def test_a_node_killed_while_it_is_drained_returns_to_service_by_itself(nodes, cluster):
    leader_id = await leader_of(nodes)
    out_id = next(node_id for node_id in nodes if node_id != leader_id)
    await typed(nodes[leader_id].node.AcquireLease(drain(out_id, ttl_ms=12_000), timeout=10))
    await nodes[out_id].is_in(DRAINED)
    cluster.nodes[out_id].kill()
    cluster.nodes[out_id].start()
    status = await nodes[out_id].is_in(*OUT, SERVING)
    assert status.serving in OUT
    status = await nodes[out_id].is_in(SERVING)
    assert SERVING not in [change.state for change in status.state_changes][:-1]


async def test_sigterm_transfers_leadership_and_exits_with_0(nodes, cluster):
    leader_id = await leader_of(nodes)
    stopping = asyncio.create_task(asyncio.to_thread(cluster.nodes[leader_id].stop))
    rest = {node_id: node for node_id, node in nodes.items() if node_id != leader_id}
    await leader_of(rest)
    assert await stopping == 0
    assert "stopped" in cluster.nodes[leader_id].tail()
    with pytest.raises(grpc.RpcError):
        await nodes[leader_id].node.GetStatus(node_pb2.GetStatusRequest(), timeout=1)
