"""One node's part in a snapshot and a restore: the worker lives as long as its caller, its lease and its daemon."""

import asyncio
import contextlib
import re
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import async_until
from quiesce.errors import AwaitingRestore, LeaseLost, NotAwaitingRestore, SnapshotWorkerFailed, Unavailable
from quiesce.internal.v1 import checkpoints_pb2
from quiesce.v1 import databases_pb2, node_pb2, records_pb2
from quiesce_core.repository import open_repository
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.manifest import decode_manifest
from tests.support.e2e.raw import collected, leader_of, raw_nodes, refusal, typed, wait_until_all_serve

SERVING = node_pb2.SERVING_STATE_SERVING
DRAINED = node_pb2.SERVING_STATE_DRAINED
BODIES = [b"%d" % number * 100 for number in range(3_000)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("snapshots"))
    open_repository(cluster.repository, create=True)
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
async def nodes(cluster):
    async with raw_nodes(cluster) as nodes:
        await wait_until_all_serve(nodes)
        yield nodes


async def create_filled_database(nodes, name):
    leader = nodes[await leader_of(nodes)]
    await typed(leader.databases.Create(databases_pb2.CreateDatabaseRequest(name=name), timeout=10))
    blobs = [records_pb2.Create(cluster=3, kind=records_pb2.RECORD_KIND_BLOB, body=body) for body in BODIES]
    operations = [records_pb2.Operation(create=create) for create in blobs]
    await typed(leader.records.Write(records_pb2.WriteRequest(database=name, operations=operations), timeout=10))


async def drain_and_checkpoint(nodes):
    """Drain a follower, and make a checkpoint there. Return the leader, the id of the follower, and the epoch."""
    leader = nodes[await leader_of(nodes)]
    out_id = next(node_id for node_id, node in nodes.items() if node is not leader)
    drain = checkpoints_pb2.AcquireBackupLeaseRequest(node_id=out_id, owner="test", reason="a test", ttl_ms=60_000)
    epoch = (await typed(leader.checkpoints.AcquireBackupLease(drain, timeout=10))).epoch
    await nodes[out_id].is_in(DRAINED)
    position = await typed(leader.checkpoints.Checkpoint(checkpoints_pb2.CheckpointRequest(epoch=epoch), timeout=10))

    async def has_applied_checkpoint():
        return (await nodes[out_id].status()).applied_index >= position.index or None

    await async_until(has_applied_checkpoint)
    return leader, out_id, epoch


def request(cluster, epoch, snapshot_id, **more):
    return checkpoints_pb2.TakeSnapshotRequest(
        epoch=epoch, snapshot_id=snapshot_id, repository=str(cluster.repository), **more
    )


def alive(pids):
    return [pid for pid in pids if Path(f"/proc/{pid}").exists()]


async def wait_for_exit(pids):
    async def gone():
        return None if alive(pids) else True

    await async_until(gone, 10, f"the end of {pids}")


async def start_slow_snapshot(cluster, nodes, out_id, epoch, snapshot_id):
    """Start a snapshot that would take hours; return the call and the worker's process ids."""

    def list_started_workers():
        return re.findall(r"snapshot worker started .*pid=(\d+)\s", cluster.nodes[out_id].log.read_text())

    # Any child is not enough: the next call could then overtake this one, and be the one that is replaced.
    earlier_count = len(list_started_workers())
    call = nodes[out_id].checkpoints.TakeSnapshot(request(cluster, epoch, snapshot_id, rate_limit=10), timeout=60)

    async def started():
        return list_started_workers()[earlier_count:] or None

    reading = asyncio.create_task(collected(call))
    return call, reading, await async_until(started, 20, "a worker")


async def test_a_worker_ends_with_its_caller_its_lease_and_its_daemon(cluster, nodes):
    await create_filled_database(nodes, "ends")
    leader, out_id, epoch = await drain_and_checkpoint(nodes)

    call, reading, workers = await start_slow_snapshot(cluster, nodes, out_id, epoch, "cancelled")
    call.cancel()
    await wait_for_exit(workers)
    await asyncio.wait([reading])

    _, reading, workers = await start_slow_snapshot(cluster, nodes, out_id, epoch, "superseded")
    _, second, others = await start_slow_snapshot(cluster, nodes, out_id, epoch, "superseding")
    with pytest.raises(SnapshotWorkerFailed, match="replaced this one"):
        await reading
    await wait_for_exit(workers)

    await typed(leader.checkpoints.ReleaseBackupLease(node_pb2.ReleaseLeaseRequest(epoch=epoch), timeout=10))
    with pytest.raises(LeaseLost):
        await second
    await wait_for_exit(others)
    await nodes[out_id].is_in(SERVING)

    leader, out_id, epoch = await drain_and_checkpoint(nodes)
    _, reading, workers = await start_slow_snapshot(cluster, nodes, out_id, epoch, "orphaned")
    cluster.nodes[out_id].kill()
    await wait_for_exit(workers)
    await asyncio.wait([reading])
    cluster.nodes[out_id].start()
    # The checkpoint and the lease still exist. So the backup can continue.
    await nodes[out_id].is_in(DRAINED)
    reports = await collected(nodes[out_id].checkpoints.TakeSnapshot(request(cluster, epoch, "resumed"), timeout=60))
    assert reports[-1].phase == checkpoints_pb2.SnapshotProgress.PHASE_DONE
    await typed(
        nodes[await leader_of(nodes)].checkpoints.ReleaseBackupLease(
            node_pb2.ReleaseLeaseRequest(epoch=epoch), timeout=10
        )
    )
    await nodes[out_id].is_in(SERVING)
    assert [entry.snapshot_id for entry in open_repository(cluster.repository).list_snapshots()] == []


async def restore_node(node, restore):
    # A node that has finished closes its connections, and gRPC may then drop the last messages. As the coordinator
    # does, the test then relies on the state of the node.
    with contextlib.suppress(Unavailable):
        *_, last = await collected(node.restore.Restore(restore, timeout=60))
        assert last.done
        assert last.records >= len(BODIES)


@pytest.mark.long
async def test_nodes_restored_from_snapshot_form_new_cluster(cluster, nodes, tmp_path):
    await create_filled_database(nodes, "moved")
    leader, out_id, epoch = await drain_and_checkpoint(nodes)
    reports = await collected(nodes[out_id].checkpoints.TakeSnapshot(request(cluster, epoch, "s-1"), timeout=60))
    manifest = decode_manifest(reports[-1].manifest_draft)
    open_repository(cluster.repository).publish_manifest(manifest)
    await typed(leader.checkpoints.ReleaseBackupLease(node_pb2.ReleaseLeaseRequest(epoch=epoch), timeout=10))

    restored = Cluster(tmp_path, await_restore=True)
    try:
        async with raw_nodes(restored) as new:
            for node in new.values():
                await node.is_in(node_pb2.SERVING_STATE_AWAITING_RESTORE)
                get = node.records.Get(records_pb2.GetRequest(database="moved"), timeout=10)
                assert isinstance(await refusal(get), AwaitingRestore)
            members = [node_pb2.Member(node_id=n, address=a) for n, a in restored.members.items()]
            restore = node_pb2.RestoreNodeRequest(
                repository=str(cluster.repository), snapshot_id="s-1", cluster_id="new", members=members
            )
            await asyncio.gather(*(restore_node(node, restore) for node in new.values()))
            for node in new.values():
                status = await node.is_in(SERVING, within_s=30)
                assert status.cluster_id == "new"
                assert status.term > manifest.log_position.term
                assert status.first_log_index > manifest.log_position.index
                scan = records_pb2.ScanRequest(database="moved", whole_database=True)
                messages = await collected(node.records.Scan(scan, timeout=30))
                assert [record.body for message in messages for record in message.records] == BODIES
                with pytest.raises(NotAwaitingRestore):
                    await collected(node.restore.Restore(restore, timeout=10))
            # After a restart with the same arguments, the node serves instead of awaiting another restore.
            restored.nodes[1].kill()
            restored.nodes[1].start()
            await new[1].is_in(SERVING)
    finally:
        restored.stop()


# Python runs this at its start. The thread that links the tables creates a file, and hangs until that file is removed.
_SLOW_LINKS = """
import pathlib, time
from quiesce_node.store.checkpoint import PendingCheckpoint

def link_tables(checkpoint, link_at_once=PendingCheckpoint.link_tables):
    flag = pathlib.Path({flag!r})
    flag.touch()
    while flag.exists():
        time.sleep(0.01)
    link_at_once(checkpoint)

PendingCheckpoint.link_tables = link_tables
"""


@pytest.mark.long
async def test_leader_waits_for_a_follower_that_is_still_linking(tmp_path: Path) -> None:
    flag = tmp_path / "linking"
    cluster = Cluster(tmp_path)
    cluster.nodes[2].add_startup_code(_SLOW_LINKS.format(flag=str(flag)), tmp_path / "startup")
    with cluster, cluster.client() as client:
        client.admin.transfer_leadership(1)
        async with DaemonClient(list(cluster.members.values())) as daemons:
            lease = await daemons.admin.acquire_backup_lease(1, "test", "backup", 60, keep_serving=True)
            await async_until(flag.exists, 30)
            # Node 2 keeps applying entries. Its replies tell the leader that it is still linking.
            client.create_database("meanwhile")
            index = client.admin.status(1).applied_index
            await async_until(lambda: client.admin.status(2).applied_index >= index, 30)

            request = asyncio.create_task(daemons.admin.checkpoint(lease.epoch, verify=True))
            await asyncio.wait([request], timeout=0.3)
            assert not request.done()
            flag.unlink()
            await request
        await async_until(lambda: list(client.admin.status(2).checkpoints) == [lease.epoch], 30)
