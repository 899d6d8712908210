"""Keeps a reserve of free space on the disk. Compaction, flushes and elections need it while nothing else may grow.

* Below the reserve, no client write is accepted, and leadership moves to a node with more free space.
* Below half of the reserve, a follower accepts only the smallest entries. Without them no new leader could begin its
  term, and then reads would fail too.
* Below a sixteenth of the reserve, a follower accepts no entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import structlog

from nodes.raft import Consensus
from nodes.service.requests import Proposer
from nodes.service.serving_control import ServingControl
from quiesce.errors import ClusterDegraded, DiskFull, QuiesceError
from quiesce.limits import MEBIBYTE
from quiesce.text import format_node_ids, format_size

# The size of a message with an entry that begins a term or advances log time, including the fields that raft-rs adds.
SMALL_APPEND_BYTES = 512
# Disk space for each byte of a command, before compaction: Raft log, write-ahead log, table, and a second table during
# a merge.
_WRITE_AMPLIFICATION = 4
# A full disk counts as full until the free space exceeds the reserve by this factor.
_HYSTERESIS_FACTOR = 1.1
# The most that a start needs, because it writes the contents of the write-ahead log to tables.
_START_BYTES = 128 * MEBIBYTE
_MEASURE_INTERVAL_S = 1.0
_UPDATE_INTERVAL_S = 0.1
_LOG_INTERVAL_S = 10.0
_CONSENSUS_TIMEOUT_S = 2.0
_RETRY_MS = 500
_log = structlog.get_logger("disk")


def compute_bytes_needed_to_start(reserve_bytes: int) -> int:
    """Return the free space that a node needs to start."""
    return min(reserve_bytes // 4, _START_BYTES)


class Watermark:
    """The free space of one disk at the last `measure_free_space`, and the bytes written since.

    `free` returns the free bytes and may raise OSError. One thread calls `measure_free_space`; all other methods may
    run on any thread.
    """

    def __init__(self, measure_free: Callable[[], int], reserve_bytes: int) -> None:
        self._measure_free = measure_free
        self.reserve = reserve_bytes
        self._written_bytes = 0
        self.full = False
        # Whether writes of clients are accepted.
        self.accepts_writes = True
        # If the free space cannot be measured, the disk does not count as full.
        self.free = self._try_measure_free(2 * reserve_bytes)
        self.measure_free_space()

    def measure_free_space(self) -> bool:
        """Measure the free space. Return whether `full` has changed."""
        was_full = self.full
        self.free, self._written_bytes = self._try_measure_free(self.free), 0
        self.full = self.free < (self.reserve * _HYSTERESIS_FACTOR if was_full else self.reserve)
        self.accepts_writes = not self.full
        return self.full is not was_full

    def count_written_bytes(self, size_bytes: int) -> None:
        """Count a command of `size_bytes` bytes that will be written to the disk."""
        self._written_bytes += size_bytes * _WRITE_AMPLIFICATION
        self.accepts_writes = not self.full and self.free - self._written_bytes >= self.reserve

    def accepts_append(self, size_bytes: int) -> bool:
        """Return whether a follower accepts a message of `size_bytes` bytes with entries."""
        if self.free >= self.reserve // 2:
            return True
        return size_bytes <= SMALL_APPEND_BYTES and self.free >= self.reserve // 16

    def _try_measure_free(self, default_bytes: int) -> int:
        try:
            return self._measure_free()
        except OSError:
            return default_bytes


class FreeSpaceMonitor:
    """Checks the disk every second, and whether this leader accepts writes ten times as often.

    `run` must run as long as the node.
    """

    def __init__(
        self,
        *,
        node_id: int,
        path: Path,
        watermark: Watermark,
        consensus: Consensus,
        proposals: Proposer,
        serving_control: ServingControl,
    ) -> None:
        self._node_id = node_id
        self._path = path
        self._watermark = watermark
        self._consensus = consensus
        self._proposals = proposals
        self._serving_control = serving_control

    async def run(self) -> None:
        """Check the disk regularly. Runs until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._monitor_disk())
            while True:
                self.publish_disk_state()
                await asyncio.sleep(_UPDATE_INTERVAL_S)

    def publish_disk_state(self) -> None:
        """Pass the state of the disks to the proposals and to the other nodes, so that a write need not ask for it."""
        proposals = self._proposals
        growth_bytes, proposals.growth_bytes = proposals.growth_bytes, 0
        self._watermark.count_written_bytes(growth_bytes)
        proposals.disk_full_error = self.find_disk_full_error()
        self._consensus.report_disk_full(full=not self._watermark.accepts_writes)

    async def _monitor_disk(self) -> None:
        while True:
            if await asyncio.to_thread(self._watermark.measure_free_space):
                self._log_disk_state()
            self._serving_control.avoids_leadership = self._watermark.full
            if self._watermark.full:
                await self._transfer_leadership()
                await self._stop_serving_if_behind()
            await asyncio.sleep(_MEASURE_INTERVAL_S)

    def find_disk_full_error(self) -> DiskFull | None:
        """Return the error for a write that this leader must refuse, or None.

        It must refuse what cannot be committed: its own disk is full, or the voters that answer and have free space are
        no majority. If the answering voters are no majority even with free space, the disks are not the reason: then
        this node loses leadership within an election timeout.
        """
        watermark = self._watermark
        if not watermark.accepts_writes:
            return self._build_disk_full_error(str(self._path), watermark.free)
        if not (full_peers := self._consensus.get_peers_with_full_disk()):
            return None
        voters = self._serving_control.get_voter_progress()
        reachable = {node for node, voter in voters.items() if voter.active}
        full_voters = reachable & set(full_peers)
        majority = len(voters) // 2 + 1
        if not len(reachable) - len(full_voters) < majority <= len(reachable):
            return None
        location = f"{format_node_ids(full_voters)}, which a majority needs"
        if unreachable := voters.keys() - reachable:
            location += f" while {format_node_ids(unreachable)} cannot be reached"
        return self._build_disk_full_error(f"{location},", None)

    def _build_disk_full_error(self, location: str, free_bytes: int | None) -> DiskFull:
        return DiskFull(
            node_id=self._node_id,
            path=location,
            free="too little" if free_bytes is None else format_size(free_bytes),
            reserve=format_size(self._watermark.reserve),
            retry_ms=_RETRY_MS,
        )

    def _log_disk_state(self) -> None:
        watermark = self._watermark
        fields = {"path": str(self._path), "free": watermark.free, "reserve": watermark.reserve}
        if watermark.full:
            _log.warning("disk full: writes are refused", **fields)
        else:
            _log.info("enough free space: writes are accepted again", **fields)

    async def _transfer_leadership(self) -> None:
        """Hand leadership to a node with free space, if this one is the leader and such a node exists."""
        if not self._consensus.is_leader:
            return
        excluded = (self._serving_control.drained_node_id, *self._consensus.get_peers_with_full_disk())
        try:
            leader = await self._consensus.transfer_leadership(without=excluded, timeout_s=_CONSENSUS_TIMEOUT_S)
            _log.info("leadership moved to a node with free space", to=leader)
        except ClusterDegraded:
            return
        except QuiesceError as error:
            _log.info("leadership transfer failed", error=str(error))

    async def _stop_serving_if_behind(self) -> None:
        """Stop serving if this node can no longer follow the log. Until then it continues to serve reads."""
        try:
            await self._consensus.await_read_barrier(timeout_s=_CONSENSUS_TIMEOUT_S)
        except QuiesceError:
            self._serving_control.suspend_until_caught_up("the disk is full")


async def wait_for_free_space(
    path: Path, reserve_bytes: int, stop: asyncio.Event, measure_free: Callable[[Path], int]
) -> bool:
    """Wait until the disk of `path` has enough free space for a start. Return False if `stop` is set first."""
    min_bytes = compute_bytes_needed_to_start(reserve_bytes)
    loop = asyncio.get_running_loop()
    logged_at_s = -_LOG_INTERVAL_S
    while (free_bytes := await asyncio.to_thread(measure_free, path)) < min_bytes:
        if loop.time() - logged_at_s >= _LOG_INTERVAL_S:
            logged_at_s = loop.time()
            _log.warning("waiting for free space on the disk", path=str(path), free=free_bytes, needed=min_bytes)
        try:
            await asyncio.wait_for(stop.wait(), _MEASURE_INTERVAL_S)
        except TimeoutError:
            continue
        return False
    return True
