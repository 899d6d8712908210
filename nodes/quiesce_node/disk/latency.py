"""Detects a slow or hanging disk, and keeps leadership and clients away from it.

All nodes write the same entries to their Raft logs, so their write latencies are comparable. Each node reports its
mean latency along with its Raft messages. A leader compares itself with its fastest follower, and a follower with its
leader. A slow node only yields to a much faster one, so nothing changes if all disks are slow.

The monitor runs on the event loop and does no disk I/O, so it keeps working while the Raft thread is stuck in a write.
"""

import asyncio
from pathlib import Path

import structlog

from quiesce.durations import ELECTION_WAIT_S
from quiesce.v1.node_pb2 import DiskLatency
from quiesce_core.base.waiting import subscribe
from quiesce_node.raft import Consensus
from quiesce_node.raft.timing import MovingAverage
from quiesce_node.serving.control import ServingControl
from quiesce_node.serving.leadership import NodeLeadership, is_much_slower

_CHECK_INTERVAL_S = 0.25
# At or above this latency, a follower that is much slower than its leader stops serving reads.
_READ_DELAY_MS = 100
# At or above this latency, a disk is reported as slow even if no other disk is faster.
_VERY_SLOW_MS = 500
# How long each condition must last before the node reacts. A single stall drops out of the moving average sooner.
_SLOWER_FOR_S = 10.0
_VERY_SLOW_FOR_S = 30.0
_RECOVERED_FOR_S = 5.0
# A write is considered hung after this time, or after an election timeout if that is longer.
_MIN_HANG_S = 3.0
# On a busy node, a write also waits for the CPU and the GIL, just as the event loop does. To avoid blaming the disk
# for that, this multiple of the event loop lag is subtracted from the latency.
_LAG_FACTOR = 3
_PROBE_INTERVAL_S = 1.0
# A leadership transfer delays writes, so a failed one is not retried immediately.
_STEP_DOWN_PAUSE_S = 5.0
_log = structlog.get_logger("disk")


class _DebouncedFlag:
    """A flag that changes only after the opposite value has been observed continuously for some time."""

    def __init__(self, set_after_s: float, clear_after_s: float = _RECOVERED_FOR_S) -> None:
        self.is_set = False
        self._set_after_s = set_after_s
        self._clear_after_s = clear_after_s
        self._differs_for_s = 0.0

    @property
    def is_clear(self) -> bool:
        """Whether the flag is neither set nor about to be set."""
        return not self.is_set and not self._differs_for_s

    def observe(self, value: bool) -> None:
        """Record a check result. Time is measured in checks, so it does not advance while the process is suspended."""
        self._differs_for_s = 0.0 if value == self.is_set else self._differs_for_s + _CHECK_INTERVAL_S
        required_s = self._clear_after_s if self.is_set else self._set_after_s
        if self._differs_for_s > required_s:
            self.is_set = value
            self._differs_for_s = 0.0


class DiskLatencyMonitor:
    """Monitors Raft log writes in the data directory `path`. `run` must keep running for the lifetime of the node."""

    def __init__(
        self,
        *,
        path: Path,
        consensus: Consensus,
        leadership: NodeLeadership,
        serving_control: ServingControl,
        election_timeout_s: float,
    ) -> None:
        self._path = str(path.absolute())
        self._consensus = consensus
        self._leadership = leadership
        self._serving_control = serving_control
        self._hang_s = max(_MIN_HANG_S, election_timeout_s)
        self._loop_lag = MovingAverage()
        self._slower_than_peer = _DebouncedFlag(_SLOWER_FOR_S)
        self._delays_reads = _DebouncedFlag(_SLOWER_FOR_S)
        self._very_slow = _DebouncedFlag(_VERY_SLOW_FOR_S)
        self._hanging = _DebouncedFlag(_CHECK_INTERVAL_S, clear_after_s=0)

    async def run(self) -> None:
        """Check the disk regularly while it is used or suspect. Runs until cancelled."""
        clock = asyncio.get_running_loop().time
        stepping_down: asyncio.Task[None] | None = None
        async with asyncio.TaskGroup() as tasks:
            with subscribe(self._consensus.fsync_timer.started, self._consensus.peers.disks_changed) as changes:
                while True:
                    due_at_s = clock() + _CHECK_INTERVAL_S
                    # This is a plain sleep, because its delay measures the lag of the event loop.
                    await asyncio.sleep(_CHECK_INTERVAL_S)
                    self._loop_lag.add_sample(clock() - due_at_s, clock())
                    self._check_disk()
                    if self._slower_than_peer.is_set and (stepping_down is None or stepping_down.done()):
                        stepping_down = tasks.create_task(self._step_down())
                    if self._is_at_rest():
                        await changes.wait()

    def _is_at_rest(self) -> bool:
        """Return whether further checks can find nothing, until this node writes or a peer reports a new latency."""
        peers = self._consensus.peers
        slowest_ms = max(disk.fsync_ms for disk in (peers.disk_state, *peers.get_voter_disk_states().values()))
        flags = (self._slower_than_peer, self._delays_reads, self._very_slow, self._hanging)
        is_suspect = is_much_slower(slowest_ms, 0) or not all(flag.is_clear for flag in flags)
        return not is_suspect and self._consensus.fsync_timer.idle_s > 0

    def get_status(self) -> DiskLatency:
        """Return the latest measurements and whether the disk is slow or hanging. Does no disk I/O."""
        timer = self._consensus.fsync_timer
        return DiskLatency(
            path=self._path,
            fsync_ms=round(timer.latency.compute_mean() * 1000),
            pending_ms=round(timer.pending_s * 1000),
            slow=self._slower_than_peer.is_set or self._very_slow.is_set,
            hanging=self._hanging.is_set,
        )

    def _check_disk(self) -> None:
        """Evaluate the latest write latency, and pass the result to the peers, Raft and the serving gate."""
        status = self.get_status()
        peer_latencies_ms = self._list_peer_latencies_ms()
        disk_ms = status.fsync_ms - _LAG_FACTOR * self._loop_lag.compute_mean() * 1000
        is_slower = any(is_much_slower(disk_ms, peer_ms) for peer_ms in peer_latencies_ms)
        is_very_slow = disk_ms >= _VERY_SLOW_MS
        self._slower_than_peer.observe(is_slower)
        self._delays_reads.observe(disk_ms >= _READ_DELAY_MS)
        self._very_slow.observe(is_very_slow)
        self._hanging.observe(status.pending_ms >= self._hang_s * 1000)

        # On an idle cluster, stale measurements would never be replaced. Both nodes of a comparison need fresh ones.
        has_slower_peer = any(is_much_slower(peer_ms, status.fsync_ms) for peer_ms in peer_latencies_ms)
        if (is_slower or is_very_slow or has_slower_peer) and self._consensus.fsync_timer.idle_s >= _PROBE_INTERVAL_S:
            self._consensus.probe_disk()

        self._report_to_peers(status.fsync_ms)
        self._consensus.is_disk_hanging = self._hanging.is_set
        self._serving_control.set_obstacle("disk", self._describe_serving_obstacle())
        _log_change(status, self.get_status())

    def _list_peer_latencies_ms(self) -> list[int]:
        """Return the latencies of the voters that this node hears from. Followers hear only from the leader."""
        peers = {node for node, voter in self._leadership.get_voter_progress().items() if voter.active}
        peers.add(self._consensus.get_status().leader_id)
        disks = self._consensus.peers.get_voter_disk_states()
        return [disk.fsync_ms for node, disk in disks.items() if node in peers]

    def _report_to_peers(self, fsync_ms: int) -> None:
        peers = self._consensus.peers
        was_slow = peers.disk_state.disk_slow
        peers.report_disk_state(peers.disk_state._replace(fsync_ms=fsync_ms, disk_slow=self._slower_than_peer.is_set))
        if peers.disk_state.disk_slow != was_slow:
            self._leadership.update_election_priority()

    def _describe_serving_obstacle(self) -> str:
        """Return why clients should read from other nodes, or an empty string."""
        if self._hanging.is_set:
            return "its disk is not responding"
        # A backup may slow the disk of the node that it has drained, and no read may fail because of a backup.
        is_drained = self._serving_control.leases.drained_node_id == self._consensus.node_id
        # Redirecting reads away from the leader gains nothing, because reads on other nodes wait for it anyway.
        has_faster_leader = self._slower_than_peer.is_set and not self._consensus.is_leader
        if self._delays_reads.is_set and has_faster_leader and not is_drained:
            return "its disk is slow"
        return ""

    async def _step_down(self) -> None:
        await self._leadership.step_down(ELECTION_WAIT_S)
        await asyncio.sleep(_STEP_DOWN_PAUSE_S)


def _log_change(previous: DiskLatency, current: DiskLatency) -> None:
    if (current.slow, current.hanging) == (previous.slow, previous.hanging):
        return
    if current.hanging:
        _log.warning("disk hangs: a write has not completed", path=current.path, pending_ms=current.pending_ms)
    elif current.slow:
        _log.warning("disk is slow", path=current.path, fsync_ms=current.fsync_ms)
    else:
        _log.info("disk has recovered", path=current.path)
