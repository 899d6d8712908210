"""A node daemon from start to stop: it acquires its resources, creates and connects its parts, and stops them in order.

`run_daemon` determines whose data directory this is. `RunningNode` is a node that has data. `_serve_and_repair`
alternates between it and a `RepairingNode` if the store is damaged.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import structlog
from prometheus_client import Metric

from quiesce import reasons
from quiesce.addresses import format_members, to_client_address, to_internal_address
from quiesce.errors import DamagedStore, QuiesceError, is_error
from quiesce.internal.v1 import (
    audit_log_pb2_grpc,
    change_log_pb2_grpc,
    checkpoints_pb2_grpc,
    database_recovery_pb2_grpc,
    node_restore_pb2_grpc,
)
from quiesce.limits import CHANGE_LOG_BYTES
from quiesce.text import clock_ms
from quiesce.v1 import (
    audit_pb2_grpc,
    changes_pb2_grpc,
    databases_pb2_grpc,
    node_pb2_grpc,
    records_pb2_grpc,
    users_pb2_grpc,
)
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY, Replication
from quiesce.v1.node_pb2 import CheckpointPosition
from quiesce_core.base.paths import compute_default_reserve_bytes, read_free_bytes
from quiesce_core.daemon.metrics import build_request_metrics, serve_metrics
from quiesce_core.daemon.process import (
    HeapTrimmer,
    notify_systemd,
    report_ready_to_systemd,
    restart_process,
    schedule_forced_exit,
)
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.measurements import ClientLatencies
from quiesce_core.server.role_guard import build_role_check
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import Pool
from quiesce_node.api.audit import AuditService
from quiesce_node.api.changes import ChangeLogTrimmer, ChangesService
from quiesce_node.api.databases import DatabasesService
from quiesce_node.api.node import NodeService, build_node_metrics
from quiesce_node.api.records import RecordsService
from quiesce_node.api.users import UsersService, UserTokens
from quiesce_node.api.views import READ_THREADS, ReadScheduler, ViewProvider
from quiesce_node.config import NodeConfig
from quiesce_node.data_directory import (
    DataDirectory,
    NodeIdentity,
    read_bootstrap_record,
    read_identity,
    require_identity,
)
from quiesce_node.disk.ballast import Ballast, free_space_for_start, wait_for_free_space
from quiesce_node.disk.compactor import Compactor
from quiesce_node.disk.free_space import FreeSpaceMonitor
from quiesce_node.disk.latency import DiskLatencyMonitor
from quiesce_node.disk.watermark import Watermark
from quiesce_node.index_build.builder import IndexBuilder
from quiesce_node.levels import LEVEL
from quiesce_node.membership.addresses import AddressReconciler
from quiesce_node.membership.bootstrap import (
    agree_on_cluster_id,
    check_bootstrap_config,
    confirm_identity,
    create_initial_member,
)
from quiesce_node.membership.join import become_voter, check_join_config, is_voter, join_cluster
from quiesce_node.membership.members import ClusterMembers
from quiesce_node.membership.replacement import (
    can_await_replacement,
    is_replaced,
    restart_after_fatal_error,
    restart_to_await_replacement,
    serve_until_replaced,
    take_replacement_cause,
)
from quiesce_node.raft import Consensus, ConsensusOptions
from quiesce_node.raft.disk import mark_rollback_and_exit
from quiesce_node.raft.options import HOLD_BYTES
from quiesce_node.raft.timing import build_timing_metrics
from quiesce_node.raft.transport import PeerServer, check_own_certificate
from quiesce_node.repair.history import RepairHistory, StoreDamage, mark_store_damaged, read_store_damage
from quiesce_node.repair.monitor import ReplicaMonitor
from quiesce_node.repair.repairing_node import RepairingNode
from quiesce_node.restore_mode import needs_restore, serve_until_restored
from quiesce_node.scrub.progress import DAMAGED_FILE
from quiesce_node.scrub.scheduler import Scrubber
from quiesce_node.serving.calls import CLIENT_SERVICES, NODE, RECORDS, ClientCalls
from quiesce_node.serving.control import ServingControl
from quiesce_node.serving.gate import GateState, ServingGate
from quiesce_node.serving.leadership import NodeLeadership
from quiesce_node.serving.proposals import LogClock, Proposer
from quiesce_node.state import ReplicatedState
from quiesce_node.store.engine import FULL_WORKSPACE_BYTES, close_on_error
from quiesce_node.store.store import StoreFileSystem
from quiesce_node.worker.runner import CheckpointWorkers

_POLL_INTERVAL_S = 0.1
_WARNING_INTERVAL_S = 10.0
# After this time without a call of a client, workers make no more pauses.
_CLIENTS_GONE_S = 1.0
_READ_METHODS = ("Get", "Lookup", "ReadRanges", "Scan", "ScanIndex", "OpenView")
_CHANGES = "quiesce.v1.Changes"
_CANCEL_GRACE_S = 0.5
# A node that stops waits this long for its leadership transfer, and for the last check of its log.
_STOP_STEP_TIMEOUT_S = 5.0
_MIN_WORKSPACE_BYTES = 4 << 20
_log = structlog.get_logger("node")


async def run_daemon(config: NodeConfig) -> None:
    """Run a node until SIGTERM or SIGINT.

    If its data is lost or damaged, and it knows other members, it waits for `quiesce nodes replace` instead of failing.

    Raises:
        InvalidConfiguration, AddressInUse, DirectoryInUse, DirectoryNotEmpty: it cannot start; nothing was written.
        DamagedLog, DamagedStore, DiskFailed: the disk is damaged or reports errors.
        PeersUnreachable: there was no leader within the configured time.
        NodeRemoved: the node was removed from its cluster, or its id was used by a removed node.
        NodeIdTaken, WrongCluster: it cannot join the configured cluster.
        DataDirectoryTooOld: an older version wrote the data directory; nothing was written.
        NodeBelowLevel: the cluster needs a newer version of this program.
        WrongCertificate: it has the certificate of another node.
        DirectoryLost: the node is a member of the cluster, but its data directory is new.
        RepositoryUnusable, RepositoryKeyRequired, RepositoryMissing: a new node cannot look for its snapshots.
    """
    stop = asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, _handle_stop_signal, stop)
    check_own_certificate(config.node_id)
    data = DataDirectory(config.data)
    if (cause := take_replacement_cause()) is not None:
        await _await_replacement(config, data, cause, stop)
        return
    try:
        await _acquire_resources_and_run_node(config, data, stop)
    except QuiesceError as error:
        has_successor = is_error(error, reasons.node_removed) and await is_replaced(config)
        if (has_successor or can_await_replacement(config, error)) and not stop.is_set():
            restart_to_await_replacement(error)
        raise


async def _await_replacement(config: NodeConfig, data: DataDirectory, cause: QuiesceError, stop: asyncio.Event) -> None:
    """Wait for `quiesce nodes replace`, and restart as the successor. Return if the daemon is stopped first."""
    server = _open_client_server(config)
    monitor = NodeMonitor()
    data.lock()
    try:
        metrics = serve_metrics(config.metrics, monitor.collect_metrics, monitor.is_ready, monitor.list_pools)
        with metrics, report_ready_to_systemd():
            await run_until_first_completes(stop.wait(), serve_until_replaced(config, data, server, cause))
    finally:
        data.unlock()
    if not stop.is_set():
        restart_process()


async def _acquire_resources_and_run_node(config: NodeConfig, data: DataDirectory, stop: asyncio.Event) -> None:
    if data.restore_identity():
        _log.error("the identity file was damaged or missing, and was restored from its copy. Check the disk")
        RepairHistory(data, is_enabled=config.self_repair).add("its identity file was damaged or missing")
    identity = read_identity(config.data)
    if identity is None:
        data.check_identity_not_lost()
        data.check_empty_or_unfinished()
        if config.join:
            check_join_config(config)
        elif not config.await_restore:
            check_bootstrap_config(config)
    elif identity.removed:
        raise reasons.node_removed(node_id=identity.node_id, cluster_id=identity.cluster_id)
    # Open both ports before the directory is locked: if an address is in use, nothing must be written.
    server = _open_client_server(config)
    peer_server = PeerServer(config.node_id, to_internal_address(config.listen))
    await peer_server.start()
    try:
        data.lock()
        try:
            # A restore may take hours. Without an answer to its probe, Kubernetes would end it.
            monitor = NodeMonitor()
            with serve_metrics(config.metrics, monitor.collect_metrics, monitor.is_ready, monitor.list_pools):
                if await _wait_for_disk_reserve(config, data, stop):
                    await _identify_and_run_node(config, data, server, peer_server, monitor, stop)
        finally:
            data.unlock()
    finally:
        await peer_server.stop()
        if server.is_stopped:
            schedule_forced_exit()


def _open_client_server(config: NodeConfig) -> RpcServer:
    """Return a server at the port for clients. Raises AddressInUse."""
    server = RpcServer(to_client_address(config.listen))
    server.listen()
    return server


async def _identify_and_run_node(
    config: NodeConfig,
    data: DataDirectory,
    server: RpcServer,
    peer_server: PeerServer,
    monitor: NodeMonitor,
    stop: asyncio.Event,
) -> None:
    """Determine the identity of the node, and run it."""
    identity = read_identity(data.path)
    if identity is None and config.join:
        identity = await join_cluster(config, data, stop)
        if identity is None:
            return
    elif identity is None and await needs_restore(config, data):
        with report_ready_to_systemd():
            identity = await serve_until_restored(config, data, server, stop)
        if identity is None:
            return
        server = _open_client_server(config)
    elif identity is None:
        identity = create_initial_member(config, data)
    else:
        identity = confirm_identity(config, data, identity)
    await asyncio.to_thread(data.remove_restore_files)
    if read_bootstrap_record(data.path) is not None:
        with report_ready_to_systemd():
            identity = await agree_on_cluster_id(config, identity, data, server, peer_server, stop)
        if identity is None:
            return
        server = _open_client_server(config)
    await _serve_and_repair(config, data, server, peer_server, monitor, stop)


async def _serve_and_repair(
    config: NodeConfig,
    data: DataDirectory,
    server: RpcServer,
    peer_server: PeerServer,
    monitor: NodeMonitor,
    stop: asyncio.Event,
) -> None:
    """Serve until `stop` is set. Whenever the store is damaged, get a new one from the other nodes, and serve again.

    Raises:
        DamagedStore: the store is damaged, and the node must not repair it.
        The other errors of `RunningNode.run` and `RepairingNode.run`.
    """
    while True:
        data.restore_identity()
        identity = require_identity(data.path)
        data.save_identity_copy(identity)
        if (damage := read_store_damage(data)) is not None:
            await _create_repairing_node(config, identity, data, damage).run(server, peer_server, stop)
        else:
            try:
                await RunningNode(config, identity, data, server, peer_server).run(monitor, stop)
            except* DamagedStore as errors:
                mark_store_damaged(data, _describe_damage(errors))
        if stop.is_set():
            return
        if server.is_stopped:
            server = _open_client_server(config)
            await peer_server.start()


def _create_repairing_node(
    config: NodeConfig, identity: NodeIdentity, data: DataDirectory, damage: StoreDamage
) -> RepairingNode:
    watermark = Watermark(lambda: read_free_bytes(data.path), _get_reserve_bytes(config))
    return RepairingNode(
        identity,
        data,
        damage,
        RepairHistory(data, is_enabled=config.self_repair),
        address=config.members.get(identity.node_id, config.advertise),
        options=_build_consensus_options(config, data, watermark),
        watermark=watermark,
    )


def _describe_damage(error: DamagedStore | ExceptionGroup[DamagedStore]) -> StoreDamage:
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return StoreDamage(DAMAGED_FILE, f"{error.fields['detail']} (in {error.fields['path']})")


def _build_consensus_options(config: NodeConfig, data: DataDirectory, watermark: Watermark) -> ConsensusOptions:
    restart = partial(restart_after_fatal_error, config, asyncio.get_running_loop())
    options = ConsensusOptions(
        accepts_append=watermark.admit_append,
        is_space_low=watermark.is_space_low,
        get_reserve_bytes=watermark.get_state_transfer_threshold,
        checkpoint_rate=config.checkpoint_rate,
        level=LEVEL,
        on_fatal=partial(mark_rollback_and_exit, data.path, before_exit=restart),
    )
    log_bytes = config.log_retention or HOLD_BYTES * _compute_workspace_bytes(config) // FULL_WORKSPACE_BYTES
    return options.with_election_timeout(config.election_timeout).resize_log(log_bytes)


async def _wait_for_disk_reserve(config: NodeConfig, data: DataDirectory, stop: asyncio.Event) -> bool:
    """Free the space that a start needs, or wait for it. Return False if the daemon is stopped first."""
    try:
        needed_bytes = await asyncio.to_thread(free_space_for_start, data, _get_reserve_bytes(config))
        return await wait_for_free_space(data.path, needed_bytes, stop, read_free_bytes)
    except OSError as error:
        raise reasons.build_disk_error("freeing space", data.path, error) from error


def _get_reserve_bytes(config: NodeConfig) -> int:
    return compute_default_reserve_bytes(config.data) if config.disk_reserve is None else config.disk_reserve


def _compute_default_change_log_limit(data: Path) -> int:
    return min(CHANGE_LOG_BYTES, shutil.disk_usage(data).total // 10) or CHANGE_LOG_BYTES


def _compute_workspace_bytes(config: NodeConfig) -> int:
    """Return the free space to which the sizes of the log and the store are fitted. It is less only on a small disk."""
    reserve_bytes = max(_get_reserve_bytes(config), compute_default_reserve_bytes(config.data))
    return min(max(reserve_bytes, _MIN_WORKSPACE_BYTES), FULL_WORKSPACE_BYTES)


def _handle_stop_signal(stop: asyncio.Event) -> None:
    if stop.is_set():
        _log.warning("second stop signal received: exiting immediately")
        os._exit(1)
    # Only here, because systemd kills a daemon that reports this and then continues, as it does after damage.
    notify_systemd("STOPPING=1")
    stop.set()


class NodeMonitor:
    """Answers Prometheus and probes. Until `node` is set, the daemon is alive, is not ready, and has no metrics."""

    def __init__(self) -> None:
        self.node: RunningNode | None = None

    def is_ready(self) -> bool:
        """Return whether the node serves clients. Any thread."""
        node = self.node
        return node is not None and node.is_ready()

    async def collect_metrics(self) -> list[Metric]:
        """Return the metrics of the node."""
        return [] if self.node is None else self.node.collect_metrics()

    def list_pools(self) -> list[Pool]:
        """Return the pools of the node."""
        return [] if self.node is None else self.node.list_pools()


class RunningNode:
    """Serves until it is stopped, or until one of its parts fails."""

    def __init__(
        self,
        config: NodeConfig,
        identity: NodeIdentity,
        data: DataDirectory,
        server: RpcServer,
        peer_server: PeerServer,
    ) -> None:
        self._config = config
        self._identity = identity
        self._data = data
        self._server = server
        self._peer_server = peer_server
        self._read_executor = ThreadPoolExecutor(READ_THREADS, thread_name_prefix="read")
        watermark = self._watermark = Watermark(lambda: read_free_bytes(data.path), _get_reserve_bytes(config))
        workspace_bytes = _compute_workspace_bytes(config)
        # On a nearly full disk, no compaction may begin before the compactor has seen the tables.
        files = StoreFileSystem(
            workspace_bytes, compactions_paused=watermark.free < 2 * watermark.reserve, cache_bytes=config.cache_size
        )
        self._state = ReplicatedState(data.path, identity.node_id, files)
        self._state.on_checkpoint = partial(self._on_checkpoint, data)
        # The first reason why this node cannot continue: its removal, or damage.
        self._failure: asyncio.Future[QuiesceError] = asyncio.get_running_loop().create_future()
        self._address_reconciler = AddressReconciler(identity, config.members, data.path, self._state)
        self._consensus = self._create_consensus()
        self._leadership = NodeLeadership(self._consensus, self._state)
        self._calls = ClientCalls(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            other_addresses=lambda: ", ".join(
                address for node, address in self._consensus.peers.addresses.items() if node != identity.node_id
            ),
            gate=ServingGate(clock_ms=clock_ms, monotonic=time.monotonic, grace_s=config.drain_grace),
            has_leader=lambda: self._consensus.get_status().leader_id != 0,
            on_damage=self._on_damage,
            admission=server.admission,
            max_scans=config.max_scans,
        )
        clock = LogClock(self._consensus.peers.get_quorum_time_ms, time.monotonic)
        self._proposals = Proposer(self._consensus, clock, lambda: self._state.level, self._state.stopwatch.seconds)
        self._proposals.compute_work_limit = self._state.compute_work_limit
        self._latencies = ClientLatencies(server.requests)
        self._create_workers()
        self._serving_control = ServingControl(
            calls=self._calls,
            consensus=self._consensus,
            state=self._state,
            proposals=self._proposals,
            leadership=self._leadership,
            set_health=self._set_health,
            on_soft_drain=self._workers.start_snapshot_worker_early,
        )
        self._create_disk_upkeep()
        self._node_service = self._create_node_service()

    def _create_consensus(self) -> Consensus:
        config = self._config
        identity = self._identity
        options = _build_consensus_options(config, self._data, self._watermark)
        return Consensus(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            cluster_name=identity.lineage.name,
            members=self._address_reconciler.initial_members
            | {identity.node_id: self._address_reconciler.choose_own_address(config.advertise)},
            directory=self._data.raft,
            state=self._state,
            on_removed=self._on_removed,
            options=replace(options, on_fatal=partial(self._on_fatal, options.on_fatal)),
        )

    def _create_workers(self) -> None:
        """Create the parts that read checkpoints in other processes."""
        identity = self._identity
        data = self._data
        watermark = self._watermark
        self._scrubber = Scrubber(
            identity,
            data,
            self._state,
            watermark,
            period_ms=self._config.scrub_period,
            has_clients=self._has_clients,
        )
        self._replica_monitor = ReplicaMonitor(
            data=data,
            consensus=self._consensus,
            state=self._state,
            scrubber=self._scrubber,
            history=RepairHistory(data, is_enabled=self._config.self_repair),
            list_addresses=self._list_client_addresses,
            refuse_reads=lambda fault: self._serving_control.set_obstacle("store", fault),
            begin_repair=self._set_store_aside,
        )
        self._workers = CheckpointWorkers(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            data=data,
            get_lease=lambda: self._state.store.state.lease,
            has_clients=self._has_clients,
            is_disk_full=lambda: watermark.nearly_exhausted,
            on_damage=self._on_damage,
        )
        self._index_builder = IndexBuilder(
            self._consensus,
            self._state,
            self._proposals,
            data.index_build,
            has_clients=self._has_clients,
            on_damage=self._on_damage,
        )
        self._state.may_verify = lambda: not watermark.nearly_exhausted

    def _create_disk_upkeep(self) -> None:
        """Create the parts that keep free space on the disk, and watch its speed."""
        config = self._config
        data = self._data
        watermark = self._watermark
        ballast_bytes = min(watermark.reserve, FULL_WORKSPACE_BYTES) // 2
        ballast = Ballast(data.ballast, ballast_bytes if config.disk_ballast is None else config.disk_ballast)
        self._compactor = Compactor(self._state.store, data, watermark, ballast, self._calls.scans)
        change_log_limit_bytes = config.change_log_limit or _compute_default_change_log_limit(data.path)
        self._free_space = FreeSpaceMonitor(
            path=data.path,
            watermark=watermark,
            compactor=self._compactor,
            consensus=self._consensus,
            leadership=self._leadership,
            serving_control=self._serving_control,
            count_dropped_databases=lambda: self._state.store.state.dropped_databases,
            change_log_limit_bytes=change_log_limit_bytes,
        )
        self._trimmer = ChangeLogTrimmer(
            self._consensus,
            self._state.store,
            self._proposals,
            limit_bytes=change_log_limit_bytes,
            refuses_writes=self._free_space.refuses_writes,
        )
        self._proposals.admit_command = self._free_space.admit_command
        self._state.before_write = data.wait_while_frozen
        self._disk_latency = DiskLatencyMonitor(
            path=data.path,
            consensus=self._consensus,
            leadership=self._leadership,
            serving_control=self._serving_control,
            election_timeout_s=config.election_timeout / 1000,
        )

    def _create_node_service(self) -> NodeService:
        config = self._config
        return NodeService(
            identity=self._identity,
            address=to_client_address(config.advertise),
            members=ClusterMembers(
                lineage=self._identity.lineage,
                backup_priority=config.backup_priority or 0,
                nobackup=config.backup_priority is None,
                consensus=self._consensus,
                state=self._state,
                proposals=self._proposals,
                leadership=self._leadership,
            ),
            max_lag_entries=config.max_lag_entries,
            data=self._data,
            consensus=self._consensus,
            state=self._state,
            proposals=self._proposals,
            leadership=self._leadership,
            calls=self._calls,
            serving_control=self._serving_control,
            workers=self._workers,
            latencies=self._latencies,
            watermark=self._watermark,
            compactor=self._compactor,
            get_disk_latency=self._disk_latency.get_status,
            get_scrub_status=self._scrubber.get_status,
            get_repair_status=self._replica_monitor.get_status,
        )

    def _register_services(self) -> None:
        """Create the services for clients, and add all services to the server."""
        server = self._server
        calls = self._calls
        proposals = self._proposals
        latencies = self._latencies
        reads = ViewProvider(self._consensus, self._state)
        scheduler = ReadScheduler(calls, self._read_executor)
        records = RecordsService(
            calls,
            reads,
            proposals,
            scheduler,
            latencies,
            scan_stall_s=self._config.scan_stall,
            authorizer=server.authorizer,
        )
        self._intake = server.create_intake(
            calls.create_pool("data_calls", self._config.max_requests),
            admit={f"/{RECORDS}/Write": records.writes.admit_call},
            packed={f"/{RECORDS}/Scan", f"/{_CHANGES}/Watch", "/quiesce.internal.v1.ChangeLog/WatchAll"},
            latencies={
                **{f"/{RECORDS}/{method}": latencies.reads for method in _READ_METHODS},
                f"/{RECORDS}/Write": latencies.writes,
            },
        )
        self._intake.hook_builders.append(partial(build_role_check, self._read_replication))
        clients = self._intake.as_server
        records_pb2_grpc.add_RecordsServicer_to_server(records, clients)
        databases = DatabasesService(calls, reads, proposals, scheduler)
        databases_pb2_grpc.add_DatabasesServicer_to_server(databases, clients)
        database_recovery_pb2_grpc.add_DatabaseRecoveryServicer_to_server(databases, clients)
        self._tokens = UserTokens(reads, self._state)
        users = UsersService(calls, self._tokens, proposals, self._state)
        users_pb2_grpc.add_UsersServicer_to_server(users, clients)
        audit = AuditService(calls, reads, proposals)
        audit_pb2_grpc.add_AuditServicer_to_server(audit, clients)
        audit_log_pb2_grpc.add_AuditLogServicer_to_server(audit, clients)
        changes = ChangesService(
            calls,
            self._consensus,
            self._state,
            proposals,
            scheduler,
            get_limit_bytes=self._trimmer.get_limit_bytes,
            stall_s=self._config.scan_stall,
        )
        changes_pb2_grpc.add_ChangesServicer_to_server(changes, clients)
        change_log_pb2_grpc.add_ChangeLogServicer_to_server(changes, clients)
        if server.authorizer is not None:
            server.authorizer.authenticate_user = self._tokens.authenticate
            server.authorizer.find_cached_user = self._tokens.find_cached_caller
        # Its calls have another pool, because a client with too many reads and writes must still learn the members.
        node_pb2_grpc.add_NodeServicer_to_server(self._node_service, server.grpc)
        checkpoints_pb2_grpc.add_CheckpointsServicer_to_server(self._node_service, server.grpc)
        node_restore_pb2_grpc.add_NodeRestoreServicer_to_server(self._node_service, server.grpc)

    async def _read_replication(self) -> Replication:
        replication = self._state.store.state.replication
        if replication.role != CLUSTER_ROLE_PRIMARY:
            # Only the leader refuses a call, because a follower may not have applied the promotion yet.
            self._proposals.check_accepts_writes()
        return replication

    async def run(self, monitor: NodeMonitor, stop: asyncio.Event) -> None:
        """Serve until `stop` is set.

        Raises:
            DamagedLog, DamagedStore, DiskFailed: the disk is damaged or reports errors, at the start or later.
                A failed write to the disk ends the process instead.
            PeersUnreachable: there was no leader within the configured time.
            NodeRemoved: the node was removed from its cluster.
        """
        await self._set_health(False)
        with close_on_error(self._state.close):
            await self._consensus.start()
        # Until now the server is unused, so a repair can take it over.
        self._register_services()
        self._peer_server.set_handlers(self._consensus.peer_handlers)
        # Reflection lists only the public services.
        await self._server.start([*CLIENT_SERVICES, "quiesce.v1.Users", "quiesce.v1.Audit", _CHANGES, NODE])
        await self._server.set_serving("", True)
        _log.info(
            "listening",
            address=self._server.address,
            internal=self._peer_server.address,
            cluster_name=self._identity.lineage.name,
            cluster_id=self._identity.cluster_id,
        )
        monitor.node = self
        try:
            with report_ready_to_systemd(self._consensus.await_progress):
                await self._run_background_tasks(stop)
        finally:
            monitor.node = None
            await self._shut_down()

    def is_ready(self) -> bool:
        """Return whether the node serves clients, and has the vote that it asks for."""
        # Kubernetes stops the next node when this one is ready. The cluster may then need the vote of this node.
        has_vote = not self._config.promote or is_voter(self._identity.node_id, self._state)
        return has_vote and self._calls.gate.state is GateState.SERVING

    def collect_metrics(self) -> list[Metric]:
        """Return the metrics of the node and of its requests."""
        return [
            *build_node_metrics(self._node_service.get_status()),
            *build_request_metrics(self._server.requests),
            *self._proposals.pacer.build_metrics(),
            *build_timing_metrics(self._consensus.fsync_timer, self._consensus.apply_timer),
        ]

    def list_pools(self) -> list[Pool]:
        """Return the pools of both ports, and of the log."""
        return [*self._server.admission, self._peer_server.connections, self._consensus.proposal_bytes]

    async def _run_background_tasks(self, stop: asyncio.Event) -> None:
        await run_until_first_completes(
            stop.wait(),
            self._raise_on_failure(),
            self._serving_control.run(),
            HeapTrimmer().run(),
            self._free_space.run(),
            self._disk_latency.run(),
            self._compactor.run(),
            self._trimmer.run(),
            self._workers.run(),
            self._scrubber.run(),
            self._replica_monitor.run(),
            self._address_reconciler.run(self._consensus, self._proposals),
            self._node_service.members.raise_level_when_supported(),
            self._index_builder.run(),
            self._tokens.confirm_periodically(),
            self._forward_audit_entries(),
            self._become_voter(),
            warn_while_leaderless(
                lambda: self._consensus.get_status().leader_id,
                describe_members=lambda: format_members(self._consensus.peers.members),
                require_within_s=self._config.require_leader_within,
            ),
        )

    async def _forward_audit_entries(self) -> None:
        """Send the entries of this node for the audit log to the leader, until cancelled."""
        if self._server.authorizer is None:
            await asyncio.Event().wait()
            return
        async with DaemonClient(self._list_client_addresses()) as client:
            await self._server.authorizer.audit.run(client.admin.append_audit_entries)

    async def _become_voter(self) -> None:
        if self._config.promote:
            await become_voter(self._identity.node_id, self._state, self._list_client_addresses())
        await asyncio.Event().wait()

    def _list_client_addresses(self) -> list[str]:
        return [to_client_address(self._config.advertise), *self._consensus.peers.addresses.values()]

    def _has_clients(self) -> bool:
        """Return whether clients read from this node, or write to the cluster."""
        last_call_s = max(self._latencies.reads.last_call_s, self._state.last_client_write_s)
        return bool(self._calls.scans) or time.monotonic() < last_call_s + _CLIENTS_GONE_S

    def _on_checkpoint(self, data: DataDirectory, epoch: int, log_position: CheckpointPosition) -> None:
        data.record_log_position(log_position)
        self._workers.capture_digests(epoch, self._state.store, self._read_executor)

    def _on_removed(self) -> None:
        # Record the removal before anything else. However this process ends, the next one must know of it.
        try:
            failure: QuiesceError = self._address_reconciler.record_removal()
        except QuiesceError as error:
            failure = error
        if not self._failure.done():
            self._failure.set_result(failure)

    def _on_fatal(self, end_process: Callable[[BaseException], None], error: BaseException) -> None:
        """End the process, unless only the store is damaged. The thread that has failed calls this."""
        if isinstance(error, DamagedStore):
            self._failure.get_loop().call_soon_threadsafe(self._on_damage, error)
        else:
            end_process(error)

    def _on_damage(self, error: QuiesceError) -> None:
        """Stop serving. The other data of this node could be damaged as well, and the other nodes have all of it."""
        if isinstance(error, DamagedStore):
            self._set_store_aside(_describe_damage(error))
        else:
            _log.error("the disk has failed during a read", error=str(error))
            self._stop_with_error(error)

    def _set_store_aside(self, damage: StoreDamage) -> None:
        if self._failure.done():
            return
        # Record the damage first. However this process ends, the next one must know of it.
        try:
            mark_store_damaged(self._data, damage)
        except QuiesceError as error:
            self._stop_with_error(error)
        else:
            self._stop_with_error(DamagedStore(path=self._data.store, detail=damage.detail))

    def _stop_with_error(self, error: QuiesceError) -> None:
        if not self._failure.done():
            self._serving_control.stop_serving()
            self._failure.set_result(error)

    async def _raise_on_failure(self) -> None:
        raise await self._failure

    async def _shut_down(self) -> None:
        _log.info("stopping")
        self._serving_control.stop_serving()
        await self._set_health(False)
        await self._workers.stop()
        await self._leadership.step_down(_STOP_STEP_TIMEOUT_S, leaving=True)
        # After damage, the apply may have ended, so that waiting calls would never finish.
        grace_s = _CANCEL_GRACE_S if self._data.damage_marker.exists() else self._config.drain_grace
        if not await self._intake.wait_until_idle(grace_s):
            _log.warning("cancelling calls that are still running", running=self._intake.calls.used)
            self._calls.cancel_reads()
        await self._server.stop(_CANCEL_GRACE_S)
        await self._peer_server.stop()
        await self._replica_monitor.check_log_before_stop(_STOP_STEP_TIMEOUT_S)
        await self._consensus.stop()
        self._read_executor.shutdown()
        self._state.close()
        _log.info("stopped")

    async def _set_health(self, serving: bool) -> None:
        for service in CLIENT_SERVICES:
            await self._server.set_serving(service, serving)


async def run_until_first_completes(*coroutines: Coroutine[Any, Any, Any]) -> None:
    """Run all coroutines until the first one ends. Cancel the others, and raise its error, if any."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()


async def warn_while_leaderless(
    get_leader_id: Callable[[], int], *, describe_members: Callable[[], str], require_within_s: float
) -> None:
    """Log a warning every ten seconds while there is no leader. Runs until cancelled.

    Args:
        get_leader_id: returns the id of the known leader; 0: none.
        describe_members: returns the members as text for the log.
        require_within_s: give up if there was no leader within this time after the start; 0: never.

    Raises:
        PeersUnreachable: there was no leader in time.
    """
    started_at = warned_at = time.monotonic()
    known_leader = 0
    had_leader = False
    while True:
        now = time.monotonic()
        current_leader = get_leader_id()
        if current_leader != known_leader:
            known_leader = current_leader
            warned_at = now
        had_leader = had_leader or current_leader != 0
        if not current_leader and now - warned_at >= _WARNING_INTERVAL_S:
            warned_at = now
            _log.warning("no leader: too many nodes are unreachable or under repair", members=describe_members())
        if not had_leader and require_within_s and now - started_at >= require_within_s:
            raise reasons.peers_unreachable(members=describe_members(), seconds=f"{require_within_s:g}")
        await asyncio.sleep(_POLL_INTERVAL_S)
