"""The life cycle of the node daemon: startup, the wiring of its components, and orderly shutdown.

`run_daemon` opens the ports, locks the data directory, and determines the node's identity. A node without data first
joins a cluster, waits for a restore, or bootstraps a new cluster. `RunningNode` then serves clients. If the store
turns out to be damaged, `_serve_and_repair` runs a `RepairingNode` to fetch a new store, and then resumes serving.
"""

import asyncio
import os
import shutil
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog
from prometheus_client import Metric

from quiesce.addresses import format_members, to_client_address, to_internal_address
from quiesce.durations import ELECTION_WAIT_S, FAST_POLL_S, WARNING_INTERVAL_S
from quiesce.errors import DamagedStore, NodeRemoved, PeersUnreachable, QuiesceError, build_disk_error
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
from quiesce_core.base.waiting import run_until_first_completes, subscribe
from quiesce_core.daemon.log_stream import flush_logs
from quiesce_core.daemon.metrics import build_completion_queue_metrics, build_request_metrics, serve_metrics
from quiesce_core.daemon.process import (
    HeapTrimmer,
    notify_systemd,
    report_ready_to_systemd,
    restart_process,
    schedule_forced_exit,
)
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.measurements import ClientTraffic
from quiesce_core.server.role_guard import build_role_check
from quiesce_core.server.server import CALL_GRACE_S, RpcServer
from quiesce_core.server.shares import Pool
from quiesce_node.api.audit import AuditService
from quiesce_node.api.changes import ChangeLogTrimmer, ChangesService
from quiesce_node.api.databases import DatabasesService
from quiesce_node.api.first_admin import create_first_admin
from quiesce_node.api.forwarding import NodeForwarder, admit_for_forwarding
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
from quiesce_node.membership.deleted_directory import DeletionGuard
from quiesce_node.membership.join import become_voter, check_join_config, is_voter, join_cluster, should_vote
from quiesce_node.membership.members import ClusterMembers
from quiesce_node.membership.replacement import (
    can_await_replacement,
    is_replaced,
    restart_after_fatal_error,
    restart_to_await_replacement,
    serve_until_replaced,
    take_replacement_cause,
)
from quiesce_node.membership.sole_member import (
    check_no_member_calls,
    check_no_members_recorded,
    is_sole_initial_member,
    record_added_members,
    record_first_member,
)
from quiesce_node.raft import Consensus, ConsensusOptions, StateTransferChecks
from quiesce_node.raft.disk import mark_rollback_and_exit
from quiesce_node.raft.options import HOLD_BYTES
from quiesce_node.raft.timing import build_timing_metrics
from quiesce_node.raft.transport import PeerServer, check_own_certificate
from quiesce_node.repair.history import RepairHistory, StoreDamage, mark_store_damaged, read_store_damage
from quiesce_node.repair.monitor import ReplicaMonitor
from quiesce_node.repair.repairing_node import RepairingNode
from quiesce_node.restore_mode import needs_restore, serve_until_restored
from quiesce_node.scrub.progress import DAMAGED_FILE
from quiesce_node.scrub.scheduler import Scrubber, verify_checkpoint_records
from quiesce_node.serving.calls import CLIENT_SERVICES, NODE, RECORDS, ClientCalls
from quiesce_node.serving.control import ServingControl
from quiesce_node.serving.gate import GateState, ServingGate
from quiesce_node.serving.leadership import NodeLeadership
from quiesce_node.serving.promotion_check import PromotionCheck
from quiesce_node.serving.proposals import LogClock, Proposer
from quiesce_node.serving.readiness import ReadinessMonitor
from quiesce_node.state import ReplicatedState, StateHooks
from quiesce_node.store.engine import FULL_WORKSPACE_BYTES, close_on_error
from quiesce_node.store.store import StoreFileSystem
from quiesce_node.store.verification import verify_store_file
from quiesce_node.worker.runner import CheckpointWorkers
from quiesce_node.worker.trimming import trim_checkpoint

# Workers stop throttling themselves after this long without a client request.
_CLIENTS_GONE_S = 1.0
# Concurrent calls of these methods share a log entry or a read barrier.
_BATCHED_METHODS = tuple(f"/{RECORDS}/{method}" for method in ("Get", "Lookup", "Write", "Combine"))
_READ_METHODS = ("Get", "Lookup", "ReadRanges", "Scan", "ScanIndex", "OpenView")
_CHANGES = "quiesce.v1.Changes"
_MIN_WORKSPACE_BYTES = 4 << 20
_log = structlog.get_logger("node")


async def run_daemon(config: NodeConfig) -> None:
    """Run a node until SIGTERM or SIGINT.

    If the node's data is lost or damaged and other members are known, the daemon does not fail. It restarts its
    process and waits for `quiesce nodes replace`.

    Raises:
        InvalidConfiguration, CannotListen, DirectoryInUse, DirectoryNotEmpty: startup failed; nothing was written.
        DamagedLog, DamagedStore, DiskFailed: the disk is damaged or reports errors.
        WrongUser, FileAccessDenied: this user must not, or cannot, use the data directory.
        PeersUnreachable: there was no leader within the configured time.
        LogRolledBack, WritesLost: this node, or the rest of the cluster, has lost acknowledged entries.
        NodeRemoved: the node was removed from its cluster, or its id was used by a removed node.
        NodeIdTaken, WrongCluster: the node cannot join the configured cluster.
        DataDirectoryTooOld: an older version wrote the data directory; nothing was written.
        NodeBelowLevel: the cluster needs a newer version of this program.
        WrongCertificate: the certificate belongs to another node.
        DirectoryLost, ClusterAlreadyExists: the node is a member of the cluster, but its data directory is new.
        RepositoryUnusable, RepositoryKeyRequired, RepositoryMissing: a new node cannot check for existing snapshots.
    """
    stop = asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, _handle_stop_signal, stop, config.drain_grace)
    check_own_certificate(config.node_id)
    data = DataDirectory(config.data)

    # There is a cause if this process was started by `restart_to_await_replacement` below.
    if (cause := take_replacement_cause()) is not None:
        await _await_replacement(config, data, cause, stop)
        return

    try:
        await _acquire_resources_and_run_node(config, data, stop)
    except QuiesceError as error:
        has_successor = isinstance(error, NodeRemoved) and await is_replaced(config)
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
        with metrics, report_ready_to_systemd(check_progress=None):
            await run_until_first_completes(stop.wait(), serve_until_replaced(config, data, server, cause))
    finally:
        data.unlock()
    if not stop.is_set():
        restart_process()


async def _acquire_resources_and_run_node(config: NodeConfig, data: DataDirectory, stop: asyncio.Event) -> None:
    """Check the data directory, acquire the ports and the directory lock, and run the node until `stop` is set."""
    if data.restore_identity():
        _log.error("the identity file was damaged or missing, and was restored from its copy. Check the disk")
        RepairHistory(data, is_enabled=config.self_repair).add("its identity file was damaged or missing")
    identity = read_identity(config.data)
    if identity is None:
        # This looks like a new node. Refuse to start if the directory shows that it already contains other data.
        data.check_identity_not_lost()
        data.check_empty_or_unfinished()
        if config.join:
            check_join_config(config)
        elif not config.await_restore:
            check_bootstrap_config(config)
    elif identity.removed:
        raise NodeRemoved(node_id=identity.node_id, cluster_id=identity.cluster_id)

    # Open both ports before locking the directory, so that nothing is written if an address is in use.
    server = _open_client_server(config)
    peer_server = PeerServer(config.node_id, to_internal_address(config.listen))
    await peer_server.start()
    try:
        data.lock()
        try:
            # Serve probes from the start. A restore may take hours, and Kubernetes kills a pod that does not respond.
            monitor = NodeMonitor()
            with serve_metrics(config.metrics, monitor.collect_metrics, monitor.is_ready, monitor.list_pools):
                if await _wait_for_disk_reserve(config, data, stop):
                    await _identify_and_run_node(config, data, server, peer_server, monitor, stop)
        finally:
            data.unlock()
    finally:
        await peer_server.stop()
        if server.is_stopped and not stop.is_set():
            schedule_forced_exit()


def _open_client_server(config: NodeConfig) -> RpcServer:
    """Return a server that listens on the client port. Raises CannotListen."""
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
    """Load or create the node's identity, and then serve until `stop` is set.

    The identity is the file that records which node of which cluster this is. A node without one gets it by joining
    a cluster, by being restored, or as an initial member of a new cluster. The steps that wait return None if the
    daemon is stopped. A step that serves calls stops `server` when it is done, and a gRPC server cannot be restarted,
    so a new one is opened.
    """
    identity = read_identity(data.path)
    if identity is None and is_sole_initial_member(config):
        await check_no_member_calls(config, peer_server)
    if identity is None and config.join:
        identity = await join_cluster(config, data, stop)
        if identity is None:
            return
    elif identity is None and await needs_restore(config, data):
        with report_ready_to_systemd(check_progress=None):
            identity = await serve_until_restored(config, data, server, stop)
        if identity is None:
            return
        server = _open_client_server(config)
    elif identity is None:
        if is_sole_initial_member(config):
            await check_no_members_recorded(config)
        identity = create_initial_member(config, data)
    else:
        identity = confirm_identity(config, data, identity)
    await asyncio.to_thread(data.remove_restore_files)

    # The record exists until the initial members of a new cluster have agreed on its id, even across restarts.
    if read_bootstrap_record(data.path) is not None:
        with report_ready_to_systemd(check_progress=None):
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
    """Serve until `stop` is set. Whenever the store is damaged, fetch a new one from the other nodes and resume.

    Damage is recorded in the data directory, so the next iteration, or the next process, starts with the repair.

    Raises:
        DamagedStore: the store is damaged, and the node is not allowed to repair it.
        QuiesceError: see `RunningNode.run` and `RepairingNode.run`.
    """
    while True:
        # Whatever damaged the store may also have hit the identity file or its copy, so repair each from the other.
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
            # A stopped gRPC server cannot be started again.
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
        get_spare_bytes=watermark.get_spare_log_bytes,
        get_reserve_bytes=watermark.get_state_transfer_threshold,
        checkpoint_rate=config.checkpoint_rate,
        level=LEVEL,
        on_fatal=partial(mark_rollback_and_exit, data.path, before_exit=restart),
    )
    options = options.with_election_timeout(config.election_timeout)
    if config.log_retention:
        return options.resize_log(config.log_retention)
    options = options.resize_log(HOLD_BYTES * _compute_workspace_bytes(config) // FULL_WORKSPACE_BYTES)
    return replace(options, hold_bytes=max(options.hold_bytes, shutil.disk_usage(config.data).total // 4))


async def _wait_for_disk_reserve(config: NodeConfig, data: DataDirectory, stop: asyncio.Event) -> bool:
    """Free the disk space needed for startup, or wait for it. Return False if the daemon is stopped first."""
    try:
        needed_bytes = await asyncio.to_thread(free_space_for_start, data, _get_reserve_bytes(config))
        return await wait_for_free_space(data.path, needed_bytes, stop, read_free_bytes)
    except OSError as error:
        raise build_disk_error("freeing space", data.path, error) from error


def _get_reserve_bytes(config: NodeConfig) -> int:
    return compute_default_reserve_bytes(config.data) if config.disk_reserve is None else config.disk_reserve


def _compute_default_change_log_limit(data: Path) -> int:
    return min(CHANGE_LOG_BYTES, shutil.disk_usage(data).total // 10) or CHANGE_LOG_BYTES


def _compute_workspace_bytes(config: NodeConfig) -> int:
    """Return the working space from which the log and the store derive their sizes. It shrinks only on small disks."""
    reserve_bytes = max(_get_reserve_bytes(config), compute_default_reserve_bytes(config.data))
    return min(max(reserve_bytes, _MIN_WORKSPACE_BYTES), FULL_WORKSPACE_BYTES)


def _handle_stop_signal(stop: asyncio.Event, drain_grace_s: float) -> None:
    if stop.is_set():
        _log.warning("second stop signal received: exiting immediately")
        flush_logs()
        os._exit(1)
    # Do not report this in `_shut_down`, which also runs before a repair. systemd kills a daemon that reports
    # STOPPING and then keeps running.
    notify_systemd("STOPPING=1")
    schedule_forced_exit(drain_grace_s)
    stop.set()


class NodeMonitor:
    """Supplies metrics and readiness. While `node` is None, the daemon is alive but not ready, and has no metrics."""

    def __init__(self) -> None:
        self.node: RunningNode | None = None

    def is_ready(self) -> bool:
        """Return whether the node is serving clients. Safe to call from any thread."""
        node = self.node
        return node is not None and node.is_ready()

    async def collect_metrics(self) -> list[Metric]:
        """Return the metrics of the node."""
        return [] if self.node is None else self.node.collect_metrics()

    def list_pools(self) -> list[Pool]:
        """Return the node's admission control pools."""
        return [] if self.node is None else self.node.list_pools()


class RunningNode:
    """A node with a usable store. It serves until it is stopped or one of its components fails."""

    def __init__(
        self,
        config: NodeConfig,
        identity: NodeIdentity,
        data: DataDirectory,
        server: RpcServer,
        peer_server: PeerServer,
    ) -> None:
        """Create and connect the node's components, in dependency order. `run` starts them."""
        self._config = config
        self._identity = identity
        self._data = data
        self._server = server
        self._peer_server = peer_server
        self._read_executor = ThreadPoolExecutor(READ_THREADS, thread_name_prefix="read")
        self._checkpoint_executor = ThreadPoolExecutor(1, thread_name_prefix="checkpoints")

        # The watermark tracks free disk space, and decides which writes still fit.
        watermark = Watermark(lambda: read_free_bytes(data.path), _get_reserve_bytes(config))
        self._watermark = watermark
        workspace_bytes = _compute_workspace_bytes(config)
        # Compactions need temporary space. On a nearly full disk, they stay paused until the compactor has inspected
        # the RocksDB table files.
        files = StoreFileSystem(
            workspace_bytes, compactions_paused=watermark.free < 2 * watermark.reserve, cache_bytes=config.cache_size
        )
        hooks = StateHooks(
            # RocksDB holds the GIL while it writes, so a write to a frozen file system would hang the whole process.
            before_write=data.wait_while_frozen,
            # A checkpoint pins disk space, so on a nearly full disk, take none just to verify another node's snapshot.
            may_verify=lambda: not watermark.nearly_exhausted,
            on_checkpoint=partial(self._on_checkpoint, data),
            run_in_background=self._run_on_checkpoint_thread,
        )
        self._state = ReplicatedState(data.path, identity.node_id, files, hooks=hooks)

        # Resolves to the first error that stops this node, such as its removal or a damaged store.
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
        change_log_limit_bytes = config.change_log_limit or _compute_default_change_log_limit(data.path)
        self._create_space_upkeep(change_log_limit_bytes)
        self._proposals = Proposer(
            self._consensus,
            LogClock(self._consensus.peers.get_quorum_time_ms, time.monotonic),
            lambda: self._state.level,
            apply_seconds=self._state.stopwatch.seconds,
            admit_command=self._free_space.admit_command,
            compute_work_limit=self._state.compute_work_limit,
            promotion_check=PromotionCheck(self._consensus, self._state.store),
        )
        self._trimmer = ChangeLogTrimmer(
            self._consensus,
            self._state.store,
            self._proposals,
            limit_bytes=change_log_limit_bytes,
            refuses_writes=self._free_space.refuses_writes,
        )
        self._traffic = ClientTraffic(server.requests)

        self._create_workers()
        self._serving_control = ServingControl(
            calls=self._calls,
            consensus=self._consensus,
            state=self._state,
            proposals=self._proposals,
            leadership=self._leadership,
            readiness=ReadinessMonitor(self._consensus, config.election_timeout / 1000),
            set_health=self._set_health,
        )
        self._deletion = DeletionGuard(
            data=data, consensus=self._consensus, serving_control=self._serving_control, state=self._state
        )
        self._disk_latency = DiskLatencyMonitor(
            path=data.path,
            consensus=self._consensus,
            leadership=self._leadership,
            serving_control=self._serving_control,
            election_timeout_s=config.election_timeout / 1000,
        )
        self._node_service = self._create_node_service()

    def _create_consensus(self) -> Consensus:
        config = self._config
        identity = self._identity
        options = _build_consensus_options(config, self._data, self._watermark)
        initial_members = self._address_reconciler.initial_members
        own_address = self._address_reconciler.choose_own_address(config.advertise)
        return Consensus(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            cluster_name=identity.lineage.name,
            members=initial_members | {identity.node_id: own_address},
            directory=self._data.raft,
            state=self._state,
            on_removed=self._on_removed,
            options=replace(options, on_fatal=partial(self._on_fatal, options.on_fatal)),
            transfer_checks=StateTransferChecks(
                trim_checkpoint=partial(trim_checkpoint, identity.node_id),
                verify_file=verify_store_file,
                verify_records=partial(verify_checkpoint_records, identity.node_id),
                on_damage_found=lambda: self._scrubber.record_damage(),  # noqa: PLW0108 - it is created later
                check_store_sender=lambda sender: self._replica_monitor.check_store_sender(sender),  # noqa: PLW0108 - it is created later
                check_may_send_store=lambda: self._replica_monitor.check_may_send_store(),  # noqa: PLW0108
            ),
        )

    def _create_workers(self) -> None:
        """Create the components that read checkpoints in child processes: for scrubs, snapshots and index builds.

        Also create the replica monitor, which starts a repair when the store is found to be damaged.
        """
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
            get_leases=lambda: self._state.store.state.leases,
            has_clients=self._has_clients,
            is_backup_replica=lambda: self._calls.gate.is_backup_replica,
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

    def _create_space_upkeep(self, change_log_limit_bytes: int) -> None:
        """Create the components that keep disk space free, and that reject commands if there is too little."""
        config = self._config
        data = self._data
        watermark = self._watermark
        # The ballast is a placeholder file that can be deleted to free space on a full disk.
        ballast_bytes = min(watermark.reserve, FULL_WORKSPACE_BYTES) // 2
        ballast = Ballast(data.ballast, ballast_bytes if config.disk_ballast is None else config.disk_ballast)
        self._compactor = Compactor(self._state.store, data, watermark, ballast, self._calls.scans)
        self._free_space = FreeSpaceMonitor(
            path=data.path,
            watermark=watermark,
            compactor=self._compactor,
            consensus=self._consensus,
            leadership=self._leadership,
            count_dropped_databases=lambda: self._state.store.state.dropped_databases,
            state_changed=self._state.changed,
            change_log_limit_bytes=change_log_limit_bytes,
        )

    def _create_node_service(self) -> NodeService:
        """Create the administrative gRPC service, which reports status and manages members, leases and snapshots."""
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
                explain_copy_refusal=self._replica_monitor.explain_copy_refusal,
                record_growth=partial(record_first_member, config, self._state),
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
            traffic=self._traffic,
            watermark=self._watermark,
            compactor=self._compactor,
            get_disk_latency=self._disk_latency.get_status,
            get_scrub_status=self._scrubber.get_status,
            get_repair_status=self._replica_monitor.get_status,
            resolve_tie=self._replica_monitor.resolve_tie,
        )

    def _register_services(self) -> None:
        """Create the client-facing gRPC services, and register all services with the server.

        Client-facing services are registered through an `Intake`, which applies admission control to their calls.
        """
        server = self._server
        calls = self._calls
        proposals = self._proposals
        traffic = self._traffic
        self._forwarder = NodeForwarder(
            calls,
            get_daemon_credentials(),
            node_id=self._identity.node_id,
            find_leader=self._consensus.find_leader_address,
            get_addresses=lambda: self._consensus.peers.addresses,
            election_timeout_s=self._config.election_timeout / 1000,
        )
        reads = ViewProvider(self._consensus, self._state, proposals.promotion_check)
        scheduler = ReadScheduler(calls, self._read_executor)
        records = RecordsService(
            calls,
            reads,
            proposals,
            scheduler,
            traffic,
            scan_stall_s=self._config.scan_stall,
            authorizer=server.authorizer,
            forwarder=self._forwarder,
        )

        self._intake = server.create_intake(
            calls.create_pool("data_calls", self._config.max_requests),
            admit={f"/{RECORDS}/Write": partial(admit_for_forwarding, records.writes.admit_call)},
            packed={f"/{RECORDS}/Scan", f"/{_CHANGES}/Watch", "/quiesce.internal.v1.ChangeLog/WatchAll"},
            traffic={
                **{f"/{RECORDS}/{method}": traffic.reads for method in _READ_METHODS},
                f"/{RECORDS}/Write": traffic.writes,
            },
            wrap_handler=self._forwarder.wrap_handler,
            # This hook rejects the methods that are not allowed while the cluster is read-only, as a standby is.
            hook_builders=[partial(build_role_check, self._read_replication)],
        )
        clients = self._intake.as_server

        records_pb2_grpc.add_RecordsServicer_to_server(records, clients)
        databases = DatabasesService(calls, reads, proposals, scheduler)
        databases_pb2_grpc.add_DatabasesServicer_to_server(databases, clients)
        database_recovery_pb2_grpc.add_DatabaseRecoveryServicer_to_server(databases, clients)
        tokens = UserTokens(reads, self._state, self._consensus.barrier_timer, self._config.first_admin_token_hash)
        self._tokens = tokens
        users = UsersService(calls, tokens, proposals, self._state)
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
            server.authorizer.users = tokens

        # These calls use a separate pool, so that a client at its request limit can still discover the members.
        node_intake = server.create_intake(server.intake.calls, wrap_handler=self._forwarder.wrap_handler)
        node_pb2_grpc.add_NodeServicer_to_server(self._node_service, node_intake.as_server)
        checkpoints_pb2_grpc.add_CheckpointsServicer_to_server(self._node_service, server.grpc)
        node_restore_pb2_grpc.add_NodeRestoreServicer_to_server(self._node_service, server.grpc)

    async def _read_replication(self) -> Replication:
        # Changes to users would be lost after a promotion too.
        await self._proposals.promotion_check.wait_to_write(ELECTION_WAIT_S)
        replication = self._state.store.state.replication
        if replication.role != CLUSTER_ROLE_PRIMARY:
            # Leave the rejection to the leader, because a follower may not have applied a promotion yet.
            self._proposals.check_accepts_writes()
        return replication

    async def run(self, monitor: NodeMonitor, stop: asyncio.Event) -> None:
        """Start Raft, the gRPC server and the background tasks. Serve until `stop` is set, and then shut down.

        Raises:
            DamagedLog, DamagedStore, DiskFailed: the disk is damaged or reports errors, at startup or later.
                A failed disk write terminates the process instead.
            PeersUnreachable: there was no leader within the configured time.
            NodeRemoved: the node was removed from its cluster.
        """
        await self._set_health(False)
        with close_on_error(self._state.close):
            await self._consensus.start()

        # Register the services only now, so that a repair can reuse the server if the start above finds damage.
        self._register_services()
        self._peer_server.set_handlers(self._consensus.peer_handlers)
        # Reflection lists only the public services.
        public_services = [*CLIENT_SERVICES, "quiesce.v1.Users", "quiesce.v1.Audit", _CHANGES, NODE]
        await self._server.start(public_services, batched_methods=_BATCHED_METHODS)
        # In gRPC health checks, the empty service name stands for the server as a whole.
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
            try:
                with report_ready_to_systemd(self._consensus.await_progress):
                    await self._run_background_tasks(stop)
            except Exception:
                # Any task that uses the disk may be the first to fail when the data directory is deleted.
                if not self._deletion.check():
                    raise
            if not stop.is_set() and self._deletion.check():
                await self._serve_rescue_exports(stop)
        finally:
            monitor.node = None
            await self._shut_down()

    async def _serve_rescue_exports(self, stop: asyncio.Event) -> None:
        """Leave the cluster, and answer only stale reads until `stop` is set or the data directory is back."""

        def trust_administrators(is_trusted: bool) -> None:
            self._tokens.trusts_administrators = is_trusted

        with report_ready_to_systemd(check_progress=None):
            await self._deletion.withdraw()
            # With a closed port, the other nodes see that this node is down, and allow its replacement.
            await self._peer_server.stop()
            await self._workers.stop()
            await run_until_first_completes(
                stop.wait(), self._deletion.wait_until_directory_returns(trust_administrators)
            )

    def is_ready(self) -> bool:
        """Return whether the node is serving clients and, if it should vote, has become a voter."""
        # In a rolling update, Kubernetes stops the next node once this one is ready. The quorum may then need its vote.
        has_vote = not should_vote(self._config, self._state) or is_voter(self._identity.node_id, self._state)
        return has_vote and self._calls.gate.state is GateState.SERVING

    def collect_metrics(self) -> list[Metric]:
        """Return the metrics of the node and of its requests."""
        return [
            *build_node_metrics(self._node_service.get_status()),
            *build_request_metrics(self._server.requests),
            *build_completion_queue_metrics(self._server.queue_server),
            *self._proposals.pacer.build_metrics(),
            *build_timing_metrics(self._consensus.fsync_timer, self._consensus.apply_timer),
        ]

    def list_pools(self) -> list[Pool]:
        """Return the admission control pools for the client port, the peer port and the Raft log."""
        return [*self._server.admission, self._peer_server.connections, self._consensus.proposal_bytes]

    async def _run_background_tasks(self, stop: asyncio.Event) -> None:
        """Run all background tasks until `stop` is set or the node fails. If any task exits, the rest are cancelled."""
        await run_until_first_completes(
            stop.wait(),
            self._raise_on_failure(),
            self._deletion.wait_for_deletion(),
            self._serving_control.run(),
            self._proposals.promotion_check.run(),
            HeapTrimmer().run(),
            self._free_space.run(),
            self._disk_latency.run(),
            self._compactor.run(),
            self._trimmer.run(self._state.changed),
            self._workers.run(self._state.changed),
            self._scrubber.run(),
            self._replica_monitor.run(),
            self._address_reconciler.run(self._consensus, self._proposals),
            self._node_service.members.raise_level_when_supported(),
            self._index_builder.run(),
            self._forward_audit_entries(),
            self._create_first_admin(),
            self._become_voter(),
            record_added_members(self._config, self._state),
            warn_while_leaderless(
                self._consensus,
                describe_members=lambda: format_members(self._consensus.peers.members),
                require_within_s=self._config.require_leader_within,
            ),
        )

    async def _forward_audit_entries(self) -> None:
        """Send this node's audit entries to the leader until cancelled."""
        if self._server.authorizer is None:
            await asyncio.Event().wait()
            return
        async with DaemonClient(self._list_client_addresses()) as client:
            await self._server.authorizer.audit.run(client.admin.append_audit_entries)

    async def _create_first_admin(self) -> None:
        if token_hash := self._config.first_admin_token_hash:
            await create_first_admin(token_hash, self._consensus, self._state, self._proposals)
        # Wait forever, because the node stops when any background task returns.
        await asyncio.Event().wait()

    async def _become_voter(self) -> None:
        await become_voter(self._config, self._state, self._list_client_addresses())
        # Wait forever, because the node stops when any background task returns.
        await asyncio.Event().wait()

    def _list_client_addresses(self) -> list[str]:
        return [to_client_address(self._config.advertise), *self._consensus.peers.addresses.values()]

    def _has_clients(self) -> bool:
        """Return whether clients are currently reading from this node or writing to the cluster."""
        last_call_s = max(self._traffic.reads.last_call_s, self._state.last_client_write_s)
        return bool(self._calls.scans) or time.monotonic() < last_call_s + _CLIENTS_GONE_S

    def _on_checkpoint(self, data: DataDirectory, epoch: int, log_position: CheckpointPosition) -> None:
        data.record_log_position(log_position)
        self._workers.capture_digests(epoch, self._state.store, self._read_executor)

    def _run_on_checkpoint_thread(self, work: Callable[[], None]) -> None:
        def run_work() -> None:
            try:
                work()
            except QuiesceError as error:
                self._failure.get_loop().call_soon_threadsafe(self._stop_with_error, error)

        self._checkpoint_executor.submit(run_work)

    def _on_removed(self) -> None:
        # Persist the removal first, so that it survives a crash.
        try:
            failure: QuiesceError = self._address_reconciler.record_removal()
        except QuiesceError as error:
            failure = error
        if not self._failure.done():
            self._failure.set_result(failure)

    def _on_fatal(self, end_process: Callable[[BaseException], None], error: BaseException) -> None:
        """Terminate the process, unless the store is damaged or the log was deleted. Called by the failed thread."""
        if self._deletion.check():
            return
        if isinstance(error, DamagedStore):
            self._failure.get_loop().call_soon_threadsafe(self._on_damage, error)
        else:
            end_process(error)

    def _on_damage(self, error: QuiesceError) -> None:
        """Stop serving after a failed read. More local data could be damaged, and the other nodes have full copies."""
        if isinstance(error, DamagedStore):
            self._set_store_aside(_describe_damage(error))
        else:
            _log.error("a read from the store failed", error=str(error))
            self._stop_with_error(error)

    def _set_store_aside(self, damage: StoreDamage) -> None:
        """Mark the store as damaged and stop serving, so that `_serve_and_repair` replaces it."""
        if self._failure.done() or self._deletion.check():
            return
        # Persist the marker first, so that it survives a crash.
        try:
            mark_store_damaged(self._data, damage)
        except QuiesceError as error:
            self._stop_with_error(error)
        else:
            self._stop_with_error(DamagedStore(path=self._data.store, detail=damage.detail))

    def _stop_with_error(self, error: QuiesceError) -> None:
        if not self._failure.done() and not self._deletion.check():
            self._serving_control.stop_serving()
            self._failure.set_result(error)

    async def _raise_on_failure(self) -> None:
        raise await self._failure

    async def _shut_down(self) -> None:
        """Stop accepting calls, give up leadership, let running calls finish, and then close all components."""
        _log.info("stopping")
        self._serving_control.stop_serving()
        await self._set_health(False)
        await self._workers.stop()
        await self._leadership.step_down(ELECTION_WAIT_S, leaving=True)

        # If the store is damaged, the applier may have stopped, and pending calls would never finish.
        grace_s = CALL_GRACE_S if self._data.damage_marker.exists() else self._config.drain_grace
        if not await self._intake.wait_until_idle(grace_s):
            _log.warning("cancelling calls that are still running", running=self._intake.calls.used)
            self._calls.cancel_reads()

        await self._server.stop()
        await self._forwarder.close()
        await self._peer_server.stop()
        await self._deletion.restore_log_before_stop()
        await self._replica_monitor.check_log_before_stop(ELECTION_WAIT_S)
        await self._consensus.stop()
        self._read_executor.shutdown()
        self._checkpoint_executor.shutdown()
        self._state.close()
        _log.info("stopped")

    async def _set_health(self, serving: bool) -> None:
        for service in CLIENT_SERVICES:
            await self._server.set_serving(service, serving)


async def warn_while_leaderless(
    consensus: Consensus, *, describe_members: Callable[[], str], require_within_s: float
) -> None:
    """Log a warning every ten seconds while there is no leader. Run until cancelled.

    Args:
        consensus: knows the leader.
        describe_members: formats the member list for messages.
        require_within_s: fail if no leader was ever seen within this time after startup. 0 disables the timeout.

    Raises:
        PeersUnreachable: there was no leader in time.
    """
    started_at = warned_at = time.monotonic()
    known_leader = 0
    had_leader = False
    with subscribe(consensus.leader_changed, consensus.peers.changed) as changes:
        while True:
            now = time.monotonic()
            status = consensus.get_status()
            current_leader = status.leader_id
            if current_leader != known_leader:
                known_leader = current_leader
                warned_at = now
            had_leader = had_leader or current_leader != 0
            if not current_leader and now - warned_at >= WARNING_INTERVAL_S:
                warned_at = now
                _log.warning("no leader: too many nodes are unreachable or under repair", members=describe_members())
            if not had_leader and require_within_s and now - started_at >= require_within_s:
                raise PeersUnreachable(members=describe_members(), seconds=f"{require_within_s:g}")
            # Only a voter is notified when it loses its leader, because a learner starts no election.
            is_settled = current_leader and consensus.node_id in status.voters
            await changes.wait(None if is_settled else FAST_POLL_S)
