"""Keeps a node alive, but out of the cluster, after its data directory was deleted or moved while it was running.

The node's open files remain readable and writable until the process ends. So the node must acknowledge nothing more,
because it would not survive a restart. But it must not exit either, because the other nodes may have lost their
directories too. `quiesce export --rescue` then reads the last copy of the data from it.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog

from quiesce.client.connections import ConnectionPool
from quiesce.durations import SLOW_POLL_S
from quiesce.errors import NoLeader, OutOfService, QuiesceError
from quiesce_core.base.waiting import run_until_first_completes, subscribe
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_node.data_directory import DataDirectory
from quiesce_node.membership.join import fetch_member_lists
from quiesce_node.raft import Consensus
from quiesce_node.serving.control import ServingControl
from quiesce_node.state import ReplicatedState

_REASON = "its data directory was deleted or moved. Do not restart it before you have run `quiesce status`"
_log = structlog.get_logger("disk")


@dataclass(kw_only=True, eq=False)
class DeletionGuard:
    """Notices that the Raft log was deleted, and withdraws the node from its cluster."""

    data: DataDirectory
    consensus: Consensus
    serving_control: ServingControl
    state: ReplicatedState
    _noticed: asyncio.Event = field(default_factory=asyncio.Event)
    _loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)

    def check(self) -> bool:
        """Return whether the log was deleted, and if so, end `wait_for_deletion`. Any thread may call it.

        Call this before a disk error ends the node, because the deletion may be the cause of that error.
        """
        if self._noticed.is_set():
            return True
        is_deleted = self.consensus.is_log_deleted()
        if is_deleted:
            self._loop.call_soon_threadsafe(self._noticed.set)
        return is_deleted

    async def wait_for_deletion(self) -> None:
        """Return once the log was deleted."""
        await run_until_first_completes(self._noticed.wait(), self._poll_log(), self._keep_tables_open())

    async def _keep_tables_open(self) -> None:
        """Open the tables of the store, and of each store that a state transfer installs. Runs until cancelled."""
        cancelled = threading.Event()
        try:
            with subscribe(self.state.changed) as changes:
                while True:
                    engine = self.state.store.engine
                    with contextlib.suppress(QuiesceError):
                        await asyncio.to_thread(engine.open_record_tables, cancelled.is_set)
                    while engine is self.state.store.engine:
                        await changes.wait()
        finally:
            cancelled.set()

    async def _poll_log(self) -> None:
        while not await asyncio.to_thread(self.check):  # noqa: ASYNC110
            # Every write checks the log too. This polls, because an idle node writes nothing.
            await asyncio.sleep(SLOW_POLL_S)

    async def withdraw(self) -> None:
        """Stop taking part in the cluster. The node's background tasks must have ended."""
        if self.consensus.is_withdrawn:
            return
        _log.error(
            "the data directory was deleted or moved, so this node has stopped taking part in the cluster. Do not "
            "stop it, because it may have the last copy of the data. See docs/runbooks/node-lost.md",
            path=str(self.data.path),
        )
        others = ", ".join(self._list_other_addresses())
        await self.consensus.withdraw(OutOfService(node_id=self.consensus.node_id, detail=_REASON, others=others))
        await self.serving_control.withdraw(_REASON)

    async def wait_until_directory_returns(self, trust_administrators: Callable[[bool], None]) -> None:
        """Return if the directory is moved back, or if it turns out that only the log's last file was deleted.

        Meanwhile, no quorum can confirm a token for this node. `trust_administrators` is called with whether no member
        has a leader, because a cluster that has continued without this node may have revoked a token.
        """
        async with ConnectionPool(get_daemon_credentials()) as connections:
            while True:
                member_lists, _ = await fetch_member_lists(connections, self._list_other_addresses())
                trust_administrators(not any(member_list.leader_id for member_list in member_lists))
                # Pause before the check, because `rm -r` may not have reached the other files yet.
                await asyncio.sleep(SLOW_POLL_S)
                if await asyncio.to_thread(self.data.is_in_place):
                    _log.warning("the data directory is in place, so this node rejoins the cluster")
                    return

    async def restore_log_before_stop(self) -> None:
        """If only the log's last file was deleted, write it back before it is closed. Raises DiskFailed."""
        if self.consensus.is_log_deleted() and self.data.is_in_place():
            await self.consensus.withdraw(NoLeader())
            await self.consensus.restore_deleted_log()

    def _list_other_addresses(self) -> list[str]:
        return [address for node, address in self.consensus.peers.addresses.items() if node != self.consensus.node_id]
