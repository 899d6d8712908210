"""Keeps a reserve of free disk space, so that compactions, backups and elections still work on a full disk.

A disk is "full" when little more than this reserve is left. The node then rejects client writes, and transfers
leadership to a node with more free space. `watermark.py` defines the thresholds, and `compactor.py` reclaims the space
used by dropped data.

The monitor runs on the event loop, and measures the disk on a worker thread.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import structlog

from quiesce.durations import QUICK_TIMEOUT_S, RETRY_LATER_MS, SLOW_POLL_S
from quiesce.errors import DiskFull, NotApplied
from quiesce.text import format_node_ids, format_size
from quiesce_core.base.waiting import Notifier, subscribe
from quiesce_node.disk.compactor import Compactor
from quiesce_node.disk.watermark import Watermark
from quiesce_node.raft import Consensus
from quiesce_node.raft.peers import DiskState
from quiesce_node.serving.leadership import NodeLeadership

_FAST_INTERVAL_S = 0.1
# The fast interval applies when the free space is within this distance of the write threshold.
_NEAR_BYTES = 1 << 30
_log = structlog.get_logger("disk")


class FreeSpaceMonitor:
    """Monitors free space, and admits commands that need it. `run` must keep running for the lifetime of the node.

    Args:
        count_dropped_databases: returns how many databases were ever dropped in the applied state.
        state_changed: notified when that number may have changed.
        change_log_limit_bytes: reported to the other nodes along with the disk state.
    """

    def __init__(
        self,
        *,
        path: Path,
        watermark: Watermark,
        compactor: Compactor,
        consensus: Consensus,
        leadership: NodeLeadership,
        count_dropped_databases: Callable[[], int],
        state_changed: Notifier,
        change_log_limit_bytes: int = 0,
    ) -> None:
        """Set up the monitor that rejects writes when this node's disk is full, or too many other voters' disks are."""
        self._path = path
        self._watermark = watermark
        self._compactor = compactor
        self._consensus = consensus
        self._leadership = leadership
        self._count_dropped_databases = count_dropped_databases
        self._state_changed = state_changed
        # Notified after each measurement of a disk that is nearly full, or was at the previous measurement.
        self._space_low = Notifier()
        # Reported to the peers, because the lowest limit among the voters applies. 0 means that none is reported.
        self._change_log_limit_bytes = change_log_limit_bytes
        # Text for the DiskFull error that lists the voters whose full disks block a quorum. Empty if there are none.
        self._full_voters_text = ""
        # The same text, counting only voters that have also used up their reserve of free space.
        self._exhausted_voters_text = ""

    async def run(self) -> None:
        """Check the disk regularly. Runs until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._monitor_disk())
            tasks.create_task(self._step_down_while_full())
            await self._exchange_disk_state_after_changes()

    async def _exchange_disk_state_after_changes(self) -> None:
        peers = self._consensus.peers
        notifiers = (self._space_low, self._state_changed, self._consensus.leader_changed)
        with subscribe(*notifiers, peers.changed, peers.disks_changed) as changes:
            while True:
                self.exchange_disk_state()
                # Whether a full disk blocks writes also depends on who is reachable, which nothing announces.
                has_full_peer = any(
                    disk.disk_full or disk.reserve_exhausted for disk in peers.get_voter_disk_states().values()
                )
                await changes.wait(_FAST_INTERVAL_S if has_full_peer else None)

    @contextlib.contextmanager
    def admit_command(self, size_bytes: int, may_use_reserve: bool) -> Iterator[None]:
        """Check that a command fits on disk, and set its space aside while the `with` block proposes it.

        With `may_use_reserve`, the command is accepted even on a full disk, until the reserve is used up too.

        Raises:
            NotLeader, NoLeader, NodeOverloaded: this node would reject the proposal anyway. These errors take
                precedence over DiskFull, because the actual leader may have free space.
            DiskFull: this node's disk is full, or too few voters have the free space to commit the command.
        """
        watermark = self._watermark
        if not watermark.accepts_write(size_bytes, may_use_reserve=may_use_reserve):
            self._consensus.check_can_propose()
            raise self._build_disk_full_error(str(self._path), watermark.free)
        full_disks = self._exhausted_voters_text if may_use_reserve else self._full_voters_text
        if full_disks:
            self._consensus.check_can_propose()
            raise self._build_disk_full_error(full_disks, None)

        watermark.pending_bytes += size_bytes
        try:
            yield
        finally:
            watermark.pending_bytes -= size_bytes
            watermark.count_written_bytes(size_bytes)

    def refuses_writes(self) -> bool:
        """Return whether client writes are rejected, because this disk is full or no quorum has free space."""
        return self._watermark.full or bool(self._full_voters_text)

    def exchange_disk_state(self) -> None:
        """Report this node's disk state to its peers, and act on their latest reports.

        A disk is "full" when little more than its reserve of free space is left, and "exhausted" when that is used up
        too. The conclusions are stored for later writes to consult:

        * On the leader, each `_voters_text` lists the voters whose disks keep a quorum from storing writes. It goes
          into the DiskFull error, and is empty if writes can proceed.
        * On a follower, the flags of `watermark` determine whether it may use its reserve to catch up with the log.
        """
        watermark = self._watermark
        own_drop_count = self._count_dropped_databases()
        disks = self._consensus.peers.get_voter_disk_states()
        self._full_voters_text = self._describe_blocking_voters({node for node in disks if disks[node].disk_full})
        self._exhausted_voters_text = self._describe_blocking_voters(
            {node for node in disks if disks[node].reserve_exhausted}
        )

        is_exhausted = watermark.free < watermark.floor
        self._consensus.peers.report_disk_state(
            self._consensus.peers.disk_state._replace(
                disk_full=watermark.full,
                refuses_writes=self.refuses_writes(),
                dropped_databases=own_drop_count,
                reserve_exhausted=is_exhausted,
                change_log_limit=self._change_log_limit_bytes,
            )
        )

        # A follower uses its reserve only if its backlog has stopped growing (the leader refuses writes), or contains a
        # drop that will free space (the leader has dropped more databases than this node).
        leader_report = disks.get(self._consensus.get_status().leader_id, DiskState())
        watermark.awaits_drop = leader_report.dropped_databases > own_drop_count
        watermark.may_use_reserve = leader_report.refuses_writes or watermark.awaits_drop

    async def _monitor_disk(self) -> None:
        watermark = self._watermark
        was_full = False
        was_near = False
        while True:
            await asyncio.to_thread(self._measure_disk)
            if watermark.full != was_full:
                was_full = watermark.full
                # Report first, because the election priority is derived from the reported state.
                self.exchange_disk_state()
                self._leadership.update_election_priority()
                self._log_disk_state()
            is_near = watermark.free < watermark.write_threshold + _NEAR_BYTES
            if is_near or was_near or watermark.full:
                self._space_low.notify()
            was_near = is_near
            # This polls, because nothing announces that another program has filled the disk.
            await asyncio.sleep(_FAST_INTERVAL_S if is_near else SLOW_POLL_S)

    def _measure_disk(self) -> None:
        self._watermark.measure_free_space()
        self._compactor.limit_compactions()
        self._compactor.adjust_ballast()

    async def _step_down_while_full(self) -> None:
        with subscribe(self._space_low) as measurements:
            while True:
                while not self._watermark.full:
                    await measurements.wait()
                if not await self._release_state_transfers():
                    await self._leadership.step_down(QUICK_TIMEOUT_S)
                # A measurement does not end this pause, because each leadership transfer delays writes.
                await asyncio.sleep(SLOW_POLL_S)

    async def _release_state_transfers(self) -> bool:
        """Release outgoing checkpoints, if that frees enough space to resume writes. Return whether any were released.

        Stepping down would not help here, because a node finishes its state transfers even after losing leadership.
        """
        released = False
        for checkpoint_id in self._compactor.list_blocking_state_transfers():
            released |= await self._consensus.state_transfers.release_checkpoint(checkpoint_id)
        return released

    def _describe_blocking_voters(self, full_peers: set[int]) -> str:
        """Describe the full disks that prevent a quorum from storing writes, or return "" if they do not.

        For example, with three voters, one full follower is harmless, but blocks writes if the other one is down.
        The result takes the place of the path in the middle of the DiskFull message, hence its trailing comma.

        If too few voters are reachable in the first place, the disks are not the cause, and this node will lose
        leadership within an election timeout.
        """
        if not full_peers:
            return ""

        voters = self._leadership.get_voter_progress()
        reachable = {node for node, voter in voters.items() if voter.active}
        full_voters = reachable & full_peers
        # Nodes that are receiving a state transfer respond, but store no entries. If they counted toward the quorum,
        # no full follower would use its reserve, and the log would stall while the transfer waits for free space.
        transfers = self._consensus.list_state_transfers()
        receivers = {transfer.node_id for transfer in transfers} & (reachable - full_voters)
        majority = len(voters) // 2 + 1
        writable_voters = reachable - full_voters - receivers
        if not full_voters or len(writable_voters) >= majority or len(reachable) < majority:
            return ""

        location = f"{format_node_ids(full_voters)}, which is needed for a quorum"
        if receivers:
            location += f" during the state transfer to {format_node_ids(receivers)}"
        if unreachable := voters.keys() - reachable:
            location += f" while {format_node_ids(unreachable)} cannot be reached"
        return f"{location},"

    def _build_disk_full_error(self, location: str, free_bytes: int | None) -> NotApplied:
        return DiskFull(
            node_id=self._consensus.node_id,
            path=location,
            free="too little" if free_bytes is None else format_size(free_bytes),
            reserve=format_size(self._watermark.write_threshold),
            retry_ms=RETRY_LATER_MS,
        )

    def _log_disk_state(self) -> None:
        watermark = self._watermark
        fields = {"path": str(self._path), "free": watermark.free, "reserve": watermark.write_threshold}
        if watermark.full:
            _log.warning("disk full: writes are refused", **fields)
        else:
            _log.info("enough free space: writes are accepted again", **fields)
