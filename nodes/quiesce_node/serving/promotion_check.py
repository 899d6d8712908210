"""Holds back writes after a restart of the whole cluster, until a coordinator has looked for a promotion marker.

An operator may have promoted a standby while the primary was down. Its nodes start faster than its coordinator finds
the marker, and the writes that they acknowledged in between would never reach the new primary.

Nothing is stored. Each node starts as unchecked, and adopts the state of any voter that is further along, so elections
and rolling restarts never wait. A voter that runs an earlier version counts as checked. See docs/decisions/0180.
"""

import asyncio
import contextlib
import json
import secrets

import structlog

from quiesce.client.raw import unpack_records
from quiesce.durations import POLL_S, QUICK_TIMEOUT_S, RETRY_SOON_MS
from quiesce.errors import NodeOverloaded, QuiesceError, UnknownClass, UnknownDatabase
from quiesce.records.decoding import decode_document
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY
from quiesce_core.base.waiting import subscribe
from quiesce_core.schema.system import STANDBYS, SYSTEM
from quiesce_node.raft import Consensus
from quiesce_node.store.store import Store

# Counted from the first leader. A lost coordinator or repository must not stop the writes for longer.
MAX_HOLD_S = 30.0
# A held write is then refused, and its client retries, so that waiting writes cannot use up the node's calls.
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
        self.holds_writes = True

    @property
    def is_overdue(self) -> bool:
        """Whether writes proceed without the check."""
        return self._peers.disk_state.promotion_unchecked and not self.holds_writes

    async def wait(self, timeout_s: float) -> None:
        """Wait until writes may proceed.

        Raises:
            NotLeader, NoLeader: writes are held, and this node is not the leader.
            NodeOverloaded: writes are still held.
        """
        if not self.holds_writes:
            return
        self._consensus.check_can_propose()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(timeout_s / 2, _MAX_CALL_WAIT_S)):
                await self._released.wait()
        if self.holds_writes:
            detail = (
                f"the cluster has restarted, so writes wait up to {MAX_HOLD_S:g} s for a coordinator to check that no "
                "standby was promoted"
            )
            raise NodeOverloaded(node_id=self._consensus.node_id, detail=detail, retry_ms=RETRY_SOON_MS)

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
                elif self.holds_writes and (is_overdue or not all(report.holds_writes for report in reports)):
                    _log.error("accepting writes, although no coordinator has checked whether a standby was promoted")
                    self._release(is_checked=False)
                await changes.wait(POLL_S)
        # Wait forever, because the node stops when any background task returns.
        await asyncio.Event().wait()

    def _release(self, *, is_checked: bool) -> None:
        self.holds_writes = False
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
        return any(json.loads(str(document[STANDBYS.lower()]))["expected"] for document in documents)
    except KeyError, TypeError, ValueError:
        # An unreadable roster must not switch the protection off.
        return True
