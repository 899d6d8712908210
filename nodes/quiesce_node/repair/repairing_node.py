"""Runs a node whose store was set aside as damaged, until it receives a new store from the leader.

The node rejects all client calls and applies no entries. It still stores entries and votes, so it continues to count
toward the quorum.
"""

import asyncio
from collections.abc import Callable, Container, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

import structlog

from quiesce.durations import FAST_POLL_S
from quiesce.errors import DamagedStore, NodeRemoved, NodeRepairing, QuiesceError
from quiesce.internal.v1.peer_pb2 import ReplicaReport, TermHistory
from quiesce.text import format_size
from quiesce.v1.node_pb2 import StateTransferStatus
from quiesce_core.daemon.process import report_ready_to_systemd
from quiesce_core.server.server import RpcServer
from quiesce_node.data_directory import DataDirectory, NodeIdentity, write_identity
from quiesce_node.disk.watermark import Watermark
from quiesce_node.raft import CommittedEntry, Consensus, ConsensusOptions, StateTransferChecks
from quiesce_node.raft.transport import PeerServer
from quiesce_node.repair.comparison import ReplicaReports
from quiesce_node.repair.history import RepairHistory, StoreDamage
from quiesce_node.scrub.scheduler import verify_checkpoint_records
from quiesce_node.serving.calls import start_rejecting_server
from quiesce_node.store.store import StoreFileSystem, replace_damaged_store
from quiesce_node.store.verification import verify_store_file
from quiesce_node.worker.trimming import trim_checkpoint

_log = structlog.get_logger("repair")


class MissingStore:
    """The state machine of a node without a store. It can only install a checkpoint.

    Args:
        on_installed: called with the new store's log index, once that store is durable.
    """

    applied = (0, 0)
    membership = None
    term_history = TermHistory()

    def __init__(self, data: DataDirectory, files: StoreFileSystem, on_installed: Callable[[int], None]) -> None:
        self._data = data
        self._files = files
        self._on_installed = on_installed

    def install_checkpoint(self, directory: Path) -> None:
        """Install a checkpoint as this node's store. Raises DamagedStore, NodeBelowLevel or DiskFailed."""
        # The backup checkpoints are copies of the damaged store. A backup that still holds a lease must not read them.
        self._files.remove_tree(self._data.checkpoints)
        self._on_installed(replace_damaged_store(self._data.store, directory, self._data.damaged_store, self._files))

    def sync_applied_entries(self) -> int:
        """Return 0, so that the log keeps all entries."""
        return 0

    def apply(self, _entries: Sequence[CommittedEntry], _awaited_ids: Container[int] | None, /) -> NoReturn:
        """Fail, because the Raft node delivers no entries without a store."""
        raise AssertionError("entries were delivered to a node without a store")

    def create_checkpoint(self, directory: Path) -> NoReturn:
        """Fail, because a node without a store never leads."""
        raise AssertionError(f"a node without a store was asked for the checkpoint {directory}")


class RepairingNode:
    """Runs on the event loop in place of the normal node, until a new store is installed.

    Args:
        address: the address that this node advertises to its peers.
        options: the node's normal Raft options.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        data: DataDirectory,
        damage: StoreDamage,
        history: RepairHistory,
        *,
        address: str,
        options: ConsensusOptions,
        watermark: Watermark,
    ) -> None:
        """Set up a node that takes part in Raft without a store, until a peer's copy replaces its damaged store."""
        self._identity = identity
        self._data = data
        self._damage = damage
        self._history = history
        self._watermark = watermark
        self._disk = options.disk
        self._removed = asyncio.Event()
        self._is_installed = False
        # The nodes that were part of a verified majority, and may therefore send their store. They are remembered in
        # case another member restarts during a long transfer.
        self._sources: set[int] = set()
        # The current repair step, as shown in the error that clients receive.
        self._step = "it is starting"
        self._consensus = Consensus(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            cluster_name=identity.lineage.name,
            members={**identity.members, identity.node_id: address},
            directory=data.raft,
            state=MissingStore(data, StoreFileSystem(compactions_paused=True), self._finish_repair),
            on_removed=self._removed.set,
            options=replace(options, has_store=False, get_spare_bytes=self._get_spare_log_bytes),
            transfer_checks=StateTransferChecks(
                trim_checkpoint=partial(trim_checkpoint, identity.node_id),
                verify_file=verify_store_file,
                verify_records=partial(verify_checkpoint_records, identity.node_id),
                check_store_sender=self._check_store_sender,
                check_may_send_store=self._refuse_to_send_store,
                # The store is already known to be damaged.
                on_damage_found=lambda: None,
            ),
        )

    async def run(self, server: RpcServer, peer_server: PeerServer, stop: asyncio.Event) -> None:
        """Run Raft without a store, rejecting client calls, until a new store is installed or `stop` is set.

        Raises:
            DamagedStore: the node must not repair itself. The error gives the reason.
            DamagedLog: the node has also lost its term, vote, membership or log tail.
            NodeRemoved: the node was removed from its cluster.
            DiskFailed: a disk operation failed.
        """
        await self._consensus.start()
        try:
            if refusal := self._history.explain_refusal(self._identity.node_id, self._consensus.peers.voters):
                detail = f"{self._damage.detail}. The node will not repair it, because {refusal}"
                raise DamagedStore(path=self._data.store, detail=detail)
            peer_server.set_handlers(self._consensus.peer_handlers)
            await start_rejecting_server(server, self._build_refusal)
            try:
                with report_ready_to_systemd(self._consensus.await_progress):
                    await self._wait_for_store(stop)
            finally:
                await server.stop()
                await peer_server.stop()
        finally:
            await self._consensus.stop()

    async def _wait_for_store(self, stop: asyncio.Event) -> None:
        min_index = self._consensus.get_status().commit_index + 1
        while not (self._is_installed or stop.is_set()):
            if self._removed.is_set():
                write_identity(self._data.path, replace(self._identity, removed=True))
                raise NodeRemoved(node_id=self._identity.node_id, cluster_id=self._identity.cluster_id)
            await asyncio.to_thread(self._watermark.measure_free_space)
            self._request_store(min_index)
            # There is no backoff, because the request must reach a new leader quickly.
            await asyncio.sleep(FAST_POLL_S)
        # Let the sender receive the response to its state transfer before the port closes.
        await self._consensus.state_receiver.wait_for_installation()

    def _request_store(self, min_index: int) -> None:
        """Tell the peers which of them may send this node a store, and update the repair status."""
        replicas = self._collect_reports()
        self._sources.update(replicas.find_repair_sources(min_index))
        self._sources -= {node for node in self._sources if replicas.is_in_doubt(node)}
        obstacle = self._find_obstacle(replicas)
        self._consensus.peers.report_replica(
            ReplicaReport(
                health=ReplicaReport.HEALTH_REPAIRING,
                min_index=min_index,
                repair_sources=() if obstacle else sorted(self._sources),
            )
        )
        step = f"it is waiting, because {obstacle}" if obstacle else "it is receiving a new store from the leader"
        if step != self._step:
            self._step = step
            _log.warning("repairing the store", step=step)

    def _get_spare_log_bytes(self) -> float:
        """Return by how much the log may grow. If the new store does not fit, the log must make space for it."""
        transfer = self._consensus.state_receiver.report or StateTransferStatus()
        return min(self._watermark.get_spare_log_bytes(), self._watermark.free - transfer.needed_free_bytes)

    def _collect_reports(self) -> ReplicaReports:
        peers = self._consensus.peers
        # This node does not apply membership changes, so the leader's list of voters may be newer.
        leader_report = peers.replica_reports.get(self._consensus.get_status().leader_id, ReplicaReport())
        return ReplicaReports(peers.replica_reports, leader_report.voters or peers.voters)

    def _find_obstacle(self, replicas: ReplicaReports) -> str:
        """Return why this node cannot receive a store yet, or an empty string."""
        if not self._sources:
            return replicas.explain_missing_sources()
        transfer = self._consensus.state_receiver.report or StateTransferStatus()
        # Only a leader starts a transfer, but the sender finishes it even after losing leadership.
        if self._sources.isdisjoint([self._consensus.get_status().leader_id, transfer.sender_id]):
            return "there is no leader with a verified store"
        needed_bytes = transfer.needed_free_bytes
        if needed_bytes > self._watermark.free:
            return f"its disk needs {format_size(needed_bytes)} of free space for a second store"
        peers = self._consensus.peers
        for node, report in replicas.reports.items():
            # If two nodes ask at the same moment, the lower id goes first.
            goes_first = node < self._identity.node_id or not peers.replica_report.repair_sources
            if report.repair_sources and node in peers.callers and goes_first:
                return f"node {node} is being repaired first"
        return ""

    def _check_store_sender(self, sender: int) -> None:
        if sender not in self._consensus.peers.replica_report.repair_sources or self._is_installed:
            raise self._build_refusal()

    def _refuse_to_send_store(self) -> NoReturn:
        raise self._build_refusal()

    def _finish_repair(self, store_index: int) -> None:
        """Record the repair, and allow the store to be opened. Runs on the applier thread."""
        self._history.add(self._damage.cause, store_index=store_index)
        self._disk.remove(self._data.damage_marker)
        self._disk.sync_directory(self._data.path)
        _log.warning("the store is repaired", index=store_index, old_store=str(self._data.damaged_store))
        self._is_installed = True

    def _build_refusal(self) -> QuiesceError:
        return NodeRepairing(node_id=self._identity.node_id, cause=self._damage.cause, step=self._step)
