"""Raw gRPC calls to real nodes: exactly-once writes despite failures, reads at a log index, and overload errors."""

import asyncio
import contextlib

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from dev.harness.cluster import Cluster
from dev.harness.waiting import async_until
from quiesce.client.connections import CLUSTER_ID_KEY
from quiesce.errors import (
    DatabaseExists,
    DeadlineExceeded,
    NodeOverloaded,
    NotLeader,
    ScanStalled,
    UserThrottled,
    WrongCluster,
)
from quiesce.rpc import from_rpc_error
from quiesce.v1 import databases_pb2, node_pb2, records_pb2
from quiesce_core.server.forwarding import FORWARDED_KEY
from tests.support.e2e.raw import collected, leader_of, raw_nodes, read_to_end, refusal, typed, wait_until_all_serve

SERVING = node_pb2.SERVING_STATE_SERVING
STALE = records_pb2.READ_CONSISTENCY_STALE
# One caller may use two of the node's three scan slots.
SCANS = 2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    # The unread scans must outlast the 2 s for which a further scan waits for a slot.
    options = {"max-scans": str(SCANS + 1), "scan-stall": "8s"}
    cluster = Cluster(tmp_path_factory.mktemp("limits"), node_options=options)
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
async def nodes(cluster):
    async with raw_nodes(cluster) as found:
        await wait_until_all_serve(found)
        with contextlib.suppress(DatabaseExists):
            leader = found[await leader_of(found)]
            await typed(leader.databases.Create(databases_pb2.CreateDatabaseRequest(name="d"), timeout=30))
        yield found


def write_request(body, **session):
    create = records_pb2.Create(cluster=3, kind=records_pb2.RECORD_KIND_BLOB, body=body)
    return records_pb2.WriteRequest(database="d", operations=[records_pb2.Operation(create=create)], **session)


async def write(nodes, request):
    """Write through the leader. The request has a session, so it can be repeated until there is an answer."""

    async def answer():
        leader = nodes[await leader_of(nodes)]
        with contextlib.suppress(grpc.RpcError):
            return await leader.records.Write(request, timeout=10)
        return None

    return await async_until(answer, 60, "an answer to the write")


async def records(nodes):
    leader = nodes[await leader_of(nodes)]
    found = await typed(leader.databases.Get(databases_pb2.GetDatabaseRequest(name="d"), timeout=30))
    return next(each.records for each in found.clusters if each.id == 3)


async def test_write_is_applied_once_across_leader_change_and_full_restart(nodes, cluster):
    leader = nodes[await leader_of(nodes)]
    opened = await typed(leader.records.OpenSession(records_pb2.OpenSessionRequest(client="test"), timeout=10))
    request = write_request(b"once", session_id=opened.session_id, sequence=1)
    before = await records(nodes)
    first = await write(nodes, request)
    assert await write(nodes, request) == first

    await typed(leader.node.TransferLeadership(node_pb2.TransferLeadershipRequest(), timeout=20))
    assert await write(nodes, request) == first

    cluster.kill()
    for daemon in cluster.nodes.values():
        daemon.start()
    assert await write(nodes, request) == first
    for node in nodes.values():
        await node.is_in(SERVING, within_s=60)
    # Once the client acknowledges the result, the cluster discards it, but still does not apply the write again.
    acknowledged = write_request(b"twice", session_id=opened.session_id, sequence=2, acknowledged_through=1)
    await write(nodes, acknowledged)
    error = await refusal(nodes[await leader_of(nodes)].records.Write(request, timeout=10))
    assert error.reason == "OUTCOME_FORGOTTEN"
    assert await records(nodes) == before + 2


async def test_stale_read_with_log_index_sees_that_write_on_every_node(nodes):
    leader = nodes[await leader_of(nodes)]
    for number in range(30):
        written = await typed(leader.records.Write(write_request(b"%d" % number), timeout=10))
        place = written.written[0]
        request = records_pb2.GetRequest(
            database="d",
            ids=[records_pb2.RecordId(cluster=place.cluster, position=place.position)],
            consistency=STALE,
            min_index=written.index,
        )
        for answer in await asyncio.gather(*(typed(node.records.Get(request, timeout=20)) for node in nodes.values())):
            assert answer.index >= written.index
            assert [record.body for record in answer.records] == [b"%d" % number]
    request.min_index = written.index + 1_000_000
    for node in nodes.values():
        error = await refusal(node.records.Get(request, timeout=0.5))
        assert isinstance(error, DeadlineExceeded)


async def test_reads_on_any_node_see_writes_across_leader_change(nodes):
    for number in range(3):
        leader = nodes[await leader_of(nodes)]
        written = await typed(leader.records.Write(write_request(b"%d" % number), timeout=10))
        handing_over = asyncio.create_task(
            typed(leader.node.TransferLeadership(node_pb2.TransferLeadershipRequest(), timeout=20))
        )
        place = written.written[0]
        request = records_pb2.GetRequest(
            database="d", ids=[records_pb2.RecordId(cluster=place.cluster, position=place.position)]
        )
        for answer in await asyncio.gather(*(typed(node.records.Get(request, timeout=30)) for node in nodes.values())):
            assert answer.index >= written.index
            assert len(answer.records) == 1
        await handing_over


async def test_follower_rejects_batch_unread_unless_it_can_forward_it(nodes):
    leader = nodes[await leader_of(nodes)]
    follower = next(node for node in nodes.values() if node is not leader)
    forwarded = ((FORWARDED_KEY, "1"),)
    error = await refusal(follower.begins("/quiesce.v1.Records/Write", timeout=10, metadata=forwarded))
    assert isinstance(error, NotLeader)
    assert error.fields["leader_address"] == leader.address
    elsewhere = ((CLUSTER_ID_KEY, "another"),)
    error = await refusal(follower.begins("/quiesce.v1.Records/Write", timeout=10, metadata=elsewhere))
    assert isinstance(error, WrongCluster)


@pytest.mark.long
@pytest.mark.usefixtures("fixed_window")
async def test_excess_scan_is_rejected_and_idle_scans_expire(nodes):
    leader = nodes[await leader_of(nodes)]
    for _ in range(8):
        await typed(leader.records.Write(write_request(bytes(2 << 20)), timeout=30))
    request = records_pb2.ScanRequest(database="d", cluster=3)
    unread = [leader.records.Scan(request, timeout=60) for _ in range(SCANS)]
    for scan in unread:
        await scan.read()
    one_more = leader.records.Scan(request, timeout=30)
    with pytest.raises(grpc.aio.AioRpcError) as failed:
        await one_more.read()
    assert failed.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert isinstance(from_rpc_error(failed.value, addresses="-"), NodeOverloaded | UserThrottled)
    retry = error_details_pb2.RetryInfo()
    assert any(detail.Unpack(retry) for detail in rpc_status.from_call(failed.value).details)
    assert retry.retry_delay.ToMilliseconds() > 0

    # Scans that their clients do not read end long before their deadlines. Then new scans are accepted.
    async def room():
        with contextlib.suppress(NodeOverloaded, UserThrottled):
            return await collected(leader.records.Scan(request, timeout=30))
        return None

    assert sum(len(message.records) for message in await async_until(room, 30, "room for a scan")) >= 8
    for scan in unread:
        assert isinstance(await refusal(read_to_end(scan)), ScanStalled)
