"""Holds back writes and reads after a full restart, until a coordinator has looked for a promotion.

An operator may have promoted a standby while the primary was down. Its nodes start faster than its coordinator finds
the marker. In between, they would acknowledge writes that never reach the new primary, and answer reads with old data.

Nothing is stored. Each node starts as unchecked, and adopts the state of any voter that is further along, so elections
and rolling restarts never wait. A voter that runs an earlier version counts as checked. See docs/decisions/0180.
"""

import asyncio
import contextlib
import secrets

import msgspec
import structlog

from quiesce.client.raw import unpack_records
from quiesce.durations import POLL_S, QUICK_TIMEOUT_S
from quiesce.errors import PromotionCheckPending, QuiesceError, UnknownClass, UnknownDatabase
from quiesce.records.decoding import decode_document
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY
from quiesce_core.base.waiting import subscribe
from quiesce_core.schema.system import STANDBYS, SYSTEM, DeclaredStandbys, parse_json_document
from quiesce_node.raft import Consensus
from quiesce_node.store.store import Store

# Counted from the first leader. A lost coordinator or repository must not stop the writes for longer.
MAX_HOLD_S = 30.0
# A held request is then refused, and its client retries, so that waiting requests cannot use up the node's calls.
_MAX_CALL_WAIT_S = 1.0
_log = structlog.get_logger("standby")


class PromotionCheck:
    """Tracks whether the check is still due. The state is part of what this node reports to its peers."""

    def __init__(self, consensus: Consensus, store: Store) -> None:
        self._consensus = consensus
        self._peers = consensus.peers
        self._store = store
        # A check that began before this node started cannot know this id, so it does not count.
        self._check_id = secrets.randbits(63) + 1
        self._released = asyncio.Event()
        self.is_holding = True

    @property
    def is_overdue(self) -> bool:
        """Whether writes proceed without the check."""
        return self._peers.disk_state.promotion_unchecked and not self.is_holding

    async def wait_to_write(self, timeout_s: float) -> None:
        """Wait until writes may proceed.

        Raises:
            NotLeader, NoLeader: writes are held, and this node is not the leader.
            PromotionCheckPending: writes are still held.
        """
        if self.is_holding:
            self._consensus.check_can_propose()
            await self._wait_for_release(timeout_s)

    async def wait_to_read(self, timeout_s: float) -> None:
        """Wait until reads may proceed. Only a read barrier that follows this call shows a demotion.

        Raises:
            NoLeader, DeadlineExceeded, NodeOverloaded: reads are held, and a read barrier has failed.
            PromotionCheckPending: reads are still held.
        """
        if self.is_holding:
            # Without a quorum, the check is not the obstacle that the caller needs to know about.
            await self._consensus.await_read_barrier(timeout_s=timeout_s)
            await self._wait_for_release(timeout_s)

    async def _wait_for_release(self, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(timeout_s / 2, _MAX_CALL_WAIT_S)):
                await self._released.wait()
        if self.is_holding:
            raise build_pending_error()

    def confirm(self, check_id: int) -> int:
        """Finish the check with this id. Return the id of the check that is still due, or 0.

        Raises:
            NotLeader, NoLeader: this node is not the leader.
        """
        if not self._consensus.is_leader:
            raise self._consensus.build_not_leader_error()
        if check_id == self._check_id:
            self._release(is_checked=True)
        return self._check_id if self._peers.disk_state.promotion_unchecked else 0

    async def run(self) -> None:
        """Release the writes when a peer has done so, when no check is needed, or after a timeout. Never returns."""
        clock = asyncio.get_running_loop().time
        deadline_s = None
        with subscribe(self._peers.disks_changed, self._consensus.leader_changed) as changes:
            while self._peers.disk_state.promotion_unchecked:
                if deadline_s is None and self._consensus.get_status().leader_id:
                    deadline_s = clock() + MAX_HOLD_S
                reports = self._peers.get_voter_disk_states().values()
                is_overdue = deadline_s is not None and clock() >= deadline_s
                if not all(report.promotion_unchecked for report in reports) or await self._is_check_needless():
                    self._release(is_checked=True)
                elif self.is_holding and (is_overdue or not all(report.holds_writes for report in reports)):
                    _log.error("accepting writes, although no coordinator has checked whether a standby was promoted")
                    self._release(is_checked=False)
                await changes.wait(POLL_S)
        # Wait forever, because the node stops when any background task returns.
        await asyncio.Event().wait()

    def _release(self, *, is_checked: bool) -> None:
        self.is_holding = False
        self._released.set()
        report = self._peers.disk_state
        is_unchecked = report.promotion_unchecked and not is_checked
        self._peers.report_disk_state(report._replace(holds_writes=False, promotion_unchecked=is_unchecked))
        self._peers.probe_all()

    async def _is_check_needless(self) -> bool:
        """Return whether this node leads a cluster that refuses writes anyway, or that has no declared standby."""
        if not self._consensus.is_leader:
            return False
        try:
            await self._consensus.await_read_barrier(timeout_s=QUICK_TIMEOUT_S)
            return self._store.state.replication.role != CLUSTER_ROLE_PRIMARY or not _expects_standby(self._store)
        except QuiesceError:
            return False


def build_pending_error() -> PromotionCheckPending:
    """Return the error for a request that is held back."""
    return PromotionCheckPending(seconds=f"{MAX_HOLD_S:g}")


def _expects_standby(store: Store) -> bool:
    """Return whether the coordinators' roster of standbys expects one."""
    with store.open_view() as view:
        try:
            clusters = view.list_class_clusters(SYSTEM, STANDBYS)
        except UnknownDatabase, UnknownClass:
            return False
        batches = [packed.wire for cluster in clusters for packed in view.scan_packed(SYSTEM, cluster)]
    documents = (decode_document(record.body) for batch in batches for record in unpack_records(batch))
    try:
        return any(parse_json_document(STANDBYS, document, DeclaredStandbys).expected for document in documents)
    except KeyError, msgspec.DecodeError:
        # An unreadable roster must not switch the protection off.
        return True
