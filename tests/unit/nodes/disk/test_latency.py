"""What node 1 does about a slow disk, in virtual time."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from quiesce.v1.node_pb2 import ReplicaLease
from quiesce_node.disk.latency import DiskLatencyMonitor
from quiesce_node.raft.peers import DiskState
from quiesce_node.raft.timing import OperationTimer
from quiesce_node.store.metadata import Leases
from tests.support.nodes.scripted_consensus import ScriptedConsensus
from tests.support.virtual_time import in_virtual_time


class MonitoredNode(ScriptedConsensus):
    """Also stands for the serving control. The cluster is idle: after one write, only probes use the disk."""

    def __init__(self, fsync_ms: int, *peer_fsync_ms: int) -> None:
        super().__init__()
        for node, latency_ms in enumerate(peer_fsync_ms, start=2):
            self.report_disks(DiskState(fsync_ms=latency_ms), node)
        self.fsync_ms = fsync_ms
        self.fsync_timer = OperationTimer(asyncio.get_running_loop().time)
        self.leases = Leases()
        self.obstacle = ""
        stand_in: Any = self
        self.monitor = DiskLatencyMonitor(
            path=Path("/data"),
            consensus=stand_in,
            leadership=self.leadership,
            serving_control=stand_in,
            election_timeout_s=1,
        )
        self.probe_disk()

    def probe_disk(self) -> None:
        self.write = asyncio.create_task(self._write(self.fsync_ms))

    async def _write(self, fsync_ms: int) -> None:
        with self.fsync_timer.measure():
            await asyncio.sleep(fsync_ms / 1000)

    def set_obstacle(self, _component: str, obstacle: str) -> None:
        self.obstacle = obstacle

    async def run_for(self, seconds: float) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(self.monitor.run(), seconds)


@pytest.mark.parametrize(
    ("latencies_ms", "leader", "is_slow", "serves"),
    [
        ((700, 1, 1), 3, True, False),
        ((700, 1, 600), 2, True, False),
        ((50, 1, 1), 3, True, True),
        ((700, 300, 600), 1, True, True),
        ((300, 100, 100), 1, False, True),
        ((15, 0, 0), 1, False, True),
    ],
)
@in_virtual_time
async def test_slow_leader_gives_way_only_to_a_much_faster_node(
    latencies_ms: tuple[int, ...], leader: int, is_slow: bool, serves: bool
) -> None:
    """`latencies_ms` lists the fsync times of nodes 1 to 3.

    A node that is much slower than its leader stops serving at 100 ms. From 500 ms, a disk is always reported as slow.
    """
    node = MonitoredNode(*latencies_ms)
    await node.run_for(40)
    assert (node.leader_id, node.monitor.get_status().slow, not node.obstacle) == (leader, is_slow, serves)
    node.fsync_ms = 1
    await node.run_for(15)
    assert (node.monitor.get_status().slow, node.obstacle, node.priority) == (False, "", 0)


@in_virtual_time
async def test_single_stall_is_a_hang_but_no_slow_disk() -> None:
    node = MonitoredNode(20_000, 1, 1)
    node.fsync_ms = 1
    await node.run_for(5)
    assert node.obstacle == "its disk is not responding"
    await node.run_for(60)
    assert (node.leader_id, node.obstacle) == (1, "")


@in_virtual_time
async def test_hang_is_found_on_a_disk_that_was_idle() -> None:
    node = MonitoredNode(1, 1, 1)
    node.fsync_ms = 60_000
    asyncio.get_running_loop().call_later(30, node.probe_disk)
    await node.run_for(34)
    assert node.obstacle == "its disk is not responding"


@in_virtual_time
async def test_node_that_a_backup_slows_refuses_no_read() -> None:
    node = MonitoredNode(700, 1, 1)
    node.leases = Leases(backup=ReplicaLease(node_id=1))
    await node.run_for(60)
    assert not node.obstacle
