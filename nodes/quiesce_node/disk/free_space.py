"""Keeps a reserve of free space on the disk. Compactions, backups and elections need it while nothing else may grow.

A node with a full disk accepts no writes of clients, and leadership moves to a node with more free space.
`watermark.py` has the thresholds, and `compactor.py` frees the space of dropped data.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import structlog

from quiesce import reasons
from quiesce.errors import NotApplied, QuiesceError
from quiesce.text import format_node_ids, format_size
from quiesce_node.disk.compactor import Compactor
from quiesce_node.disk.watermark import Watermark
from quiesce_node.raft import Consensus
from quiesce_node.raft.peers import DiskState
from quiesce_node.serving.control import ServingControl
from quiesce_node.serving.leadership import NodeLeadership

_SLOW_INTERVAL_S = 1.0
_FAST_INTERVAL_S = 0.1
# Closer to its threshold than this, the disk is measured at the fast interval.
_NEAR_BYTES = 1 << 30
_CONSENSUS_TIMEOUT_S = 2.0
_RETRY_MS = 500
_log = structlog.get_logger("disk")


class FreeSpaceMonitor:
    """Measures the disk, and admits the commands that need space. `run` must run as long as the node.

    Args:
        count_dropped_databases: returns how many databases were ever dropped in the applied state.
        change_log_limit_bytes: reported to the other nodes with the state of the disk.
    """

    def __init__(
        self,
        *,
        path: Path,
        watermark: Watermark,
        compactor: Compactor,
        consensus: Consensus,
        leadership: NodeLeadership,
        serving_control: ServingControl,
        count_dropped_databases: Callable[[], int],
        change_log_limit_bytes: int = 0,
    ) -> None:
        self._path = path
        self._watermark = watermark
        self._compactor = compactor
        self._consensus = consensus
        self._leadership = leadership
        self._serving_control = serving_control
        self._count_dropped_databases = count_dropped_databases
        self._change_log_limit_bytes = change_log_limit_bytes
        # The voters whose full disks keep a majority from storing writes, as text. Empty: there are none.
        self._full_majority = ""
        # Likewise, for the commands that may use the reserve.
        self._exhausted_majority = ""

    async def run(self) -> None:
        """Check the disk regularly. Runs until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._monitor_disk())
            tasks.create_task(self._step_back_while_full())
            while True:
                self.exchange_disk_state()
                await asyncio.sleep(_FAST_INTERVAL_S)

    @contextlib.contextmanager
    def admit_command(self, size_bytes: int, may_use_reserve: bool) -> Iterator[None]:
        """Count a command against the free space while the block proposes it.

        Raises:
            NotLeader, NoLeader, NodeOverloaded: this node accepts no proposals anyway. Another leader may have free
                space.
            DiskFull: the disk of this node is full, or so many others are that the command cannot be committed.
        """
        watermark = self._watermark
        if not watermark.accepts_write(size_bytes, may_use_reserve=may_use_reserve):
            self._consensus.check_can_propose()
            raise self._build_disk_full_error(str(self._path), watermark.free)
        if full_disks := self._exhausted_majority if may_use_reserve else self._full_majority:
            self._consensus.check_can_propose()
            raise self._build_disk_full_error(full_disks, None)
        watermark.pending_bytes += size_bytes
        try:
            yield
        finally:
            watermark.pending_bytes -= size_bytes
            watermark.count_written_bytes(size_bytes)

    def refuses_writes(self) -> bool:
        """Return whether this node refuses the writes of clients, because its disk or those of a majority are full."""
        return self._watermark.full or bool(self._full_majority)

    def exchange_disk_state(self) -> None:
        """Report the state of this disk to the other nodes, and apply what they have reported."""
        watermark = self._watermark
        dropped_databases = self._count_dropped_databases()
        disks = self._consensus.peers.get_voter_disk_states()
        self._full_majority = self._describe_full_majority({node for node in disks if disks[node].disk_full})
        self._exhausted_majority = self._describe_full_majority(
            {node for node in disks if disks[node].reserve_exhausted}
        )
        is_exhausted = watermark.free < watermark.floor
        self._consensus.peers.report_disk_state(
            self._consensus.peers.disk_state._replace(
                disk_full=watermark.full,
                refuses_writes=self.refuses_writes(),
                dropped_databases=dropped_databases,
                reserve_exhausted=is_exhausted,
                change_log_limit=self._change_log_limit_bytes,
            )
        )
        # A follower spends its reserve only on a backlog that has stopped growing, or that leads to a drop.
        leader = disks.get(self._consensus.get_status().leader_id, DiskState())
        watermark.awaits_drop = leader.dropped_databases > dropped_databases
        watermark.may_use_reserve = leader.refuses_writes or watermark.awaits_drop

    async def _monitor_disk(self) -> None:
        watermark = self._watermark
        was_full = False
        while True:
            await asyncio.to_thread(self._measure_disk)
            if watermark.full != was_full:
                was_full = watermark.full
                # The priority follows from the reported state.
                self.exchange_disk_state()
                self._leadership.update_election_priority()
                self._log_disk_state()
            is_near = watermark.free < watermark.write_threshold + _NEAR_BYTES
            await asyncio.sleep(_FAST_INTERVAL_S if is_near else _SLOW_INTERVAL_S)

    def _measure_disk(self) -> None:
        self._watermark.measure_free_space()
        self._compactor.limit_compactions()
        self._compactor.adjust_ballast()

    async def _step_back_while_full(self) -> None:
        while True:
            if self._watermark.full and not await self._release_state_transfers():
                await self._leadership.step_down(_CONSENSUS_TIMEOUT_S)
                await self._stop_serving_if_behind()
            await asyncio.sleep(_SLOW_INTERVAL_S)

    async def _release_state_transfers(self) -> bool:
        """Free the old tables of state transfers, if that ends a full disk. Return whether there were any.

        A new leader would begin the transfer again, until its own disk is full.
        """
        released = False
        for checkpoint_id in self._compactor.list_blocking_state_transfers():
            released |= await self._consensus.state_transfers.release_checkpoint(checkpoint_id)
        return released

    def _describe_full_majority(self, full_peers: set[int]) -> str:
        """Name the full disks, if the voters that answer and have free space are no majority. Otherwise return "".

        If the answering voters are no majority even with free space, the disks are not the reason: then this node loses
        leadership within an election timeout.
        """
        if not full_peers:
            return ""
        voters = self._leadership.get_voter_progress()
        reachable = {node for node, voter in voters.items() if voter.active}
        full_voters = reachable & full_peers
        # They answer, but store no entries. If they counted, no full follower would use its reserve, and the log
        # would stand still for as long as the transfer lacks free space.
        transfers = self._consensus.state_transfers.pacer.list_transfers()
        receivers = {transfer.node_id for transfer in transfers} & (reachable - full_voters)
        majority = len(voters) // 2 + 1
        if not full_voters or not len(reachable - full_voters - receivers) < majority <= len(reachable):
            return ""
        location = f"{format_node_ids(full_voters)}, which a majority needs"
        if receivers:
            location += f" during the state transfer to {format_node_ids(receivers)}"
        if unreachable := voters.keys() - reachable:
            location += f" while {format_node_ids(unreachable)} cannot be reached"
        return f"{location},"

    def _build_disk_full_error(self, location: str, free_bytes: int | None) -> NotApplied:
        return reasons.disk_full(
            node_id=self._consensus.node_id,
            path=location,
            free="too little" if free_bytes is None else format_size(free_bytes),
            reserve=format_size(self._watermark.write_threshold),
            retry_ms=_RETRY_MS,
        )

    def _log_disk_state(self) -> None:
        watermark = self._watermark
        fields = {"path": str(self._path), "free": watermark.free, "reserve": watermark.write_threshold}
        if watermark.full:
            _log.warning("disk full: writes are refused", **fields)
        else:
            _log.info("enough free space: writes are accepted again", **fields)

    async def _stop_serving_if_behind(self) -> None:
        """Stop serving if this node can no longer follow the log. Until then it continues to serve reads."""
        try:
            await self._consensus.await_read_barrier(timeout_s=_CONSENSUS_TIMEOUT_S)
        except QuiesceError:
            self._serving_control.suspend_until_caught_up("the disk is full")
