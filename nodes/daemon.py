"""A node daemon from start to stop: it acquires its resources, creates and connects its parts, and stops them in order.

`run_daemon` determines whose data directory this is. `RunningNode` is a node that has data.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import structlog
from prometheus_client import Metric

from nodes.config import NodeConfig
from nodes.data_directory import DataDirectory, Identity, read_identity, read_meeting
from nodes.levels import LEVEL
from nodes.membership.addresses import MembershipKeeper
from nodes.membership.join import become_voter, check_join, join, votes
from nodes.membership.new_cluster import bootstrap, check_new, confirm_identity, meet_initial_members
from nodes.raft import Consensus, ConsensusOptions
from nodes.raft.disk import end_and_mark
from nodes.raft.transport import PeerServer, check_own_name
from nodes.restore_mode import await_restore
from nodes.service.audit import AuditService
from nodes.service.databases import DatabasesService, build_indexes
from nodes.service.free_space import FreeSpaceWatch, Watermark, wait_for_free_space
from nodes.service.members import ClusterMembers
from nodes.service.node import NodeService, node_metrics
from nodes.service.records import RecordsService
from nodes.service.requests import CLIENT_SERVICES, NODE, RECORDS, ClientCalls, LogClock, Proposals, Reads, UserTokens
from nodes.service.serving import Serving, ServingGate
from nodes.service.serving_control import ServingControl
from nodes.service.snapshots import SnapshotRunner, VerificationWorker, WorkerRate
from nodes.service.users import UsersService
from nodes.state import ReplicatedState
from nodes.state.leases import LeaseId
from quiesce import __version__
from quiesce.addresses import client_address, format_members, internal_address
from quiesce.client import AsyncClient
from quiesce.daemon.metrics import metrics_served, request_metrics
from quiesce.daemon.process import FreeMemory, exit_soon, notify, ready
from quiesce.errors import NodeRemoved, PeersUnreachable, QuiesceError, disk_failed
from quiesce.paths import default_reserve, free_bytes
from quiesce.rpc import Server, open_server
from quiesce.rpc.measurements import ClientLatencies
from quiesce.text import clock_ms
from quiesce.v1 import access_pb2_grpc, audit_pb2_grpc, database_pb2_grpc, node_pb2_grpc, record_pb2_grpc

_LOOK_S = 0.1
_SAY_S = 10.0
# Threads for long reads. Short reads run on the event loop. More threads would only wait for the interpreter lock.
_READ_THREADS = 4
_CUT_S = 0.5
_log = structlog.get_logger("node")


async def run_daemon(config: NodeConfig) -> None:
    """Run a node until SIGTERM or SIGINT.

    Raises:
        InvalidConfiguration, AddressInUse, DirectoryInUse, DirectoryNotEmpty: it cannot start; nothing was written.
        DamagedLog, DamagedStore, DiskFailed: the disk is damaged or reports errors.
        PeersUnreachable: there was no leader within the configured time.
        NodeRemoved: the node was removed from its cluster, or its id was used by a removed node.
        NodeIdTaken, WrongCluster: it cannot join the configured cluster.
        NodeBelowLevel: the cluster needs a newer version of this program.
        WrongCertificate: it has the certificate of another node.
        DirectoryLost: the node is a member of the cluster, but its data directory is new.
    """
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, _stop, stop)
    check_own_name(config.node_id)
    data = DataDirectory(config.data)
    found = read_identity(config.data)
    if found is None:
        data.check_fillable()
        if config.join:
            check_join(config)
        elif not config.await_restore:
            check_new(config)
    elif found.removed:
        raise NodeRemoved(node_id=found.node_id, cluster_id=found.cluster_id)
    # Open both ports before the directory is locked: if an address is in use, nothing must be written.
    server, peer_server = _listening(config), PeerServer(internal_address(config.listen))
    await peer_server.start()
    try:
        data.lock()
        try:
            if await _has_free_space(config, data, stop):
                await _run(config, data, server, peer_server, stop)
        finally:
            data.unlock()
    finally:
        await peer_server.stop()


def _listening(config: NodeConfig) -> Server:
    """Return a server at the port for clients. Raises AddressInUse."""
    server = open_server(client_address(config.listen))
    server.listen()
    return server


async def _run(
    config: NodeConfig, data: DataDirectory, server: Server, peer_server: PeerServer, stop: asyncio.Event
) -> None:
    """Determine the identity of the node, and run it."""
    identity = read_identity(data.path)
    if identity is None and config.join:
        identity = await join(config, data, stop)
        if identity is None:
            return
    elif identity is None and config.await_restore:
        with ready():
            identity = await await_restore(config, data, server, stop)
        if identity is None:
            return
        server = _listening(config)
    elif identity is None:
        identity = bootstrap(config, data)
    else:
        identity = confirm_identity(config, data, identity)
    if read_meeting(data.path) is not None:
        with ready():
            identity = await meet_initial_members(config, identity, data, server, peer_server, stop)
        if identity is None:
            return
        server = _listening(config)
    await RunningNode(config, identity, data, server, peer_server).run(stop)


async def _has_free_space(config: NodeConfig, data: DataDirectory, stop: asyncio.Event) -> bool:
    """Wait for free space, so that a start does not fail halfway. Return False if the daemon is stopped first."""
    try:
        reserve = default_reserve(data.path) if config.disk_reserve is None else config.disk_reserve
        return await wait_for_free_space(data.path, reserve, stop, free_bytes)
    except OSError as error:
        raise disk_failed("statvfs", data.path, error) from error


def _stop(stop: asyncio.Event) -> None:
    if stop.is_set():
        _log.warning("second stop signal received: exiting immediately")
        os._exit(1)
    stop.set()


class RunningNode:
    """Serves until it is stopped, or until one of its parts fails."""

    def __init__(
        self, config: NodeConfig, identity: Identity, data: DataDirectory, server: Server, peer_server: PeerServer
    ) -> None:
        self._config = config
        self._identity = identity
        self._server = server
        self._peer_server = peer_server
        self._threads = ThreadPoolExecutor(_READ_THREADS, thread_name_prefix="read")
        self._state = ReplicatedState(data.path, identity.node_id)
        self._state.on_checkpoint = lambda _, log_position: data.record_log_position(log_position)
        self._removed: asyncio.Future[NodeRemoved] = asyncio.get_running_loop().create_future()
        self._damaged: asyncio.Future[QuiesceError] = asyncio.get_running_loop().create_future()
        self._keeper = MembershipKeeper(identity, config.members, data.path, self._state)
        reserve = default_reserve(data.path) if config.disk_reserve is None else config.disk_reserve
        watermark = Watermark(lambda: free_bytes(data.path), reserve)
        self._consensus = Consensus(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            cluster_name=identity.lineage.name,
            members=self._keeper.initial_members | {identity.node_id: self._keeper.own_address(config.advertise)},
            directory=data.raft,
            state=self._state,
            on_removed=self._on_removed,
            options=ConsensusOptions(
                tick_ms=config.tick,
                heartbeat_ticks=config.heartbeat_ticks,
                election_ticks=config.election_ticks,
                takes_append=watermark.takes_append,
                reserve_bytes=watermark.reserve,
                checkpoint_rate=config.checkpoint_rate,
                level=LEVEL,
                on_fatal=partial(end_and_mark, data.path),
            ),
        )
        gate = ServingGate(clock_ms=clock_ms, monotonic=time.monotonic, grace_s=config.drain_grace)
        self._calls = ClientCalls(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            others=lambda: ", ".join(
                address for node, address in self._consensus.addresses().items() if node != identity.node_id
            ),
            gate=gate,
            has_leader=lambda: self._consensus.status().leader_id != 0,
            on_damage=self._on_damage,
            max_scans=config.max_scans,
        )
        clock = LogClock(self._consensus.agreed_ms, time.monotonic)
        proposals = self._proposals = Proposals(self._consensus, clock, lambda: self._state.level)
        worker_rate = WorkerRate(self._held_anywhere)
        self._snapshots = SnapshotRunner(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            data=data,
            held=self._held,
            rate=worker_rate,
            on_damage=self._on_damage,
        )
        self._verification = VerificationWorker(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            data=data,
            lease=self._lease,
            rate=worker_rate,
            full=lambda: watermark.full,
            on_damage=self._on_damage,
        )
        self._state.may_verify = lambda: not watermark.full
        self._serving_control = ServingControl(
            node_id=identity.node_id,
            gate=gate,
            cut_reads=self._calls.cut_reads,
            consensus=self._consensus,
            state=self._state,
            proposals=proposals,
            clock=clock,
            set_health=self._set_health,
            on_lease=self._snapshots.lease_changed,
        )
        self._free_space = FreeSpaceWatch(
            node_id=identity.node_id,
            path=data.path,
            watermark=watermark,
            consensus=self._consensus,
            proposals=proposals,
            serving_control=self._serving_control,
        )
        reads = Reads(self._consensus, self._state)
        latencies = ClientLatencies(server.requests)
        self._node = NodeService(
            identity=identity,
            address=client_address(config.advertise),
            version=__version__,
            members=ClusterMembers(
                node_id=identity.node_id,
                lineage=identity.lineage,
                backup_priority=config.backup_priority,
                nobackup=config.nobackup,
                consensus=self._consensus,
                state=self._state,
                proposals=proposals,
                serving_control=self._serving_control,
            ),
            max_lag_entries=config.max_lag_entries,
            data=data,
            consensus=self._consensus,
            state=self._state,
            proposals=proposals,
            gate=gate,
            calls=self._calls,
            serving_control=self._serving_control,
            snapshots=self._snapshots,
            verification=self._verification,
            worker_rate=worker_rate,
            latencies=latencies,
            watermark=watermark,
        )
        records = RecordsService(
            self._calls, reads, proposals, self._threads, latencies, scan_stall_s=config.scan_stall
        )
        self._clients = server.intake(
            max_calls=config.max_requests,
            refusal=self._calls.overloaded,
            admit={f"/{RECORDS}/Write": records.admit_write},
            packed={f"/{RECORDS}/Scan"},
            latencies={
                f"/{RECORDS}/Get": latencies.reads,
                f"/{RECORDS}/Lookup": latencies.reads,
                f"/{RECORDS}/Write": latencies.writes,
            },
        )
        clients = self._clients.as_server
        record_pb2_grpc.add_RecordsServicer_to_server(records, clients)
        database_pb2_grpc.add_DatabasesServicer_to_server(DatabasesService(self._calls, reads, proposals), clients)
        tokens = UserTokens(reads, self._state)
        users = UsersService(self._calls, tokens, proposals, self._state)
        access_pb2_grpc.add_UsersServicer_to_server(users, clients)
        audit_pb2_grpc.add_AuditServicer_to_server(AuditService(self._calls, reads, proposals), clients)
        if server.guard is not None:
            server.guard.find = tokens.find
        # Not limited like the calls of clients: a node under load must still answer `Status`, and it must be possible
        # to drain it.
        node_pb2_grpc.add_NodeServicer_to_server(self._node, server.grpc)

    async def run(self, stop: asyncio.Event) -> None:
        """Serve until `stop` is set.

        Raises:
            DamagedLog, DamagedStore, DiskFailed: the disk is damaged or reports errors, at the start or during a read.
                Later errors of the log or of writes end the process.
            PeersUnreachable: there was no leader within the configured time.
            NodeRemoved: the node was removed from its cluster.
        """
        await self._set_health(False)
        await self._consensus.start()
        self._peer_server.serve(self._consensus.peer_handlers)
        await self._server.start([*CLIENT_SERVICES, "quiesce.v1.Users", "quiesce.v1.Audit", NODE])
        await self._server.set_serving("", True)
        _log.info(
            "listening",
            address=self._server.address,
            internal=self._peer_server.address,
            cluster_name=self._identity.lineage.name,
            cluster_id=self._identity.cluster_id,
        )
        try:
            with metrics_served(self._config.metrics, self._metrics, self._ready), ready(self._consensus.progress):
                await self._work(stop)
        finally:
            await self._stop()

    def _ready(self) -> bool:
        # Kubernetes stops the next node when this one is ready. The cluster may then need the vote of this node.
        has_vote = not self._config.promote or votes(self._identity.node_id, self._state)
        return has_vote and self._calls.gate.state is Serving.SERVING

    async def _metrics(self) -> list[Metric]:
        return [*node_metrics(self._node.status()), *request_metrics(self._server.requests)]

    async def _work(self, stop: asyncio.Event) -> None:
        await first_of(
            stop.wait(),
            self._removal(),
            self._damage(),
            self._serving_control.run(),
            FreeMemory().run(),
            self._free_space.run(),
            self._verification.run(),
            self._keeper.run(self._consensus, self._proposals),
            self._node.members.keep_level(),
            build_indexes(self._consensus, self._state, self._proposals),
            self._record_calls(),
            self._become_voter(),
            watch_leader(
                lambda: self._consensus.status().leader_id,
                members=lambda: format_members(self._consensus.members()),
                require_within_s=self._config.require_leader_within,
            ),
        )

    async def _record_calls(self) -> None:
        """Send the entries of this node for the audit log to the leader, until cancelled."""
        if self._server.guard is None:
            await asyncio.Event().wait()
            return
        async with AsyncClient(self._addresses()) as client:
            await self._server.guard.audit.run(client.audit.append)

    async def _become_voter(self) -> None:
        if self._config.promote:
            await become_voter(self._identity.node_id, self._state, self._addresses())
        await asyncio.Event().wait()

    def _addresses(self) -> list[str]:
        return [client_address(self._config.advertise), *self._consensus.addresses().values()]

    def _held(self) -> LeaseId | None:
        """Return the lease on this node, if there is one."""
        # Read the applied state now. The checkpoint is removed together with the lease, before the next regular look.
        self._serving_control.look()
        return self._serving_control.held

    def _held_anywhere(self) -> LeaseId | None:
        """Return the lease on any node."""
        self._serving_control.look()
        lease = self._serving_control.lease
        return None if lease is None else LeaseId.of(lease)

    def _lease(self) -> tuple[int | None, bool]:
        """Return the epoch of the lease on any node, and whether it is on this one. None: there is no lease."""
        self._serving_control.look()
        lease = self._serving_control.lease
        return (None, False) if lease is None else (lease.epoch, lease.node_id == self._identity.node_id)

    def _on_removed(self) -> None:
        if self._removed.done():
            return
        # Record the removal before anything else. However this process ends, the next one must know of it.
        try:
            self._removed.set_result(self._keeper.removed())
        except QuiesceError as error:
            self._removed.set_exception(error)

    async def _removal(self) -> None:
        raise await self._removed

    def _on_damage(self, error: QuiesceError) -> None:
        """Stop this node cleanly. Its other data could be damaged as well, and the other nodes have all of it."""
        if not self._damaged.done():
            _log.error("damaged data found during a read", error=str(error))
            self._serving_control.stop_serving()
            self._damaged.set_result(error)

    async def _damage(self) -> None:
        raise await self._damaged

    async def _stop(self) -> None:
        _log.info("stopping")
        notify("STOPPING=1")
        self._serving_control.stop_serving()
        await self._set_health(False)
        await self._snapshots.stop()
        await self._verification.stop()
        await self._serving_control.give_leadership_away(self._config.stop_grace)
        if not await self._clients.idle(self._config.stop_grace):
            _log.warning("cancelling calls that are still running", running=len(self._clients.open))
            self._calls.cut_reads()
        await self._server.stop(_CUT_S)
        await self._peer_server.stop()
        await self._consensus.stop()
        self._threads.shutdown()
        self._state.close()
        _log.info("stopped")
        exit_soon()

    async def _set_health(self, serving: bool) -> None:
        for service in CLIENT_SERVICES:
            await self._server.set_serving(service, serving)


async def first_of(*work: Coroutine[Any, Any, Any]) -> None:
    """Run all coroutines until the first one ends. Cancel the others, and raise its error, if any."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in work]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()


async def watch_leader(leader: Callable[[], int], *, members: Callable[[], str], require_within_s: float) -> None:
    """Log a warning every ten seconds while there is no leader. Runs until cancelled.

    Args:
        leader: returns the id of the known leader; 0: none.
        members: returns the members as text for the log.
        require_within_s: give up if there was no leader within this time after the start; 0: never.

    Raises:
        PeersUnreachable: there was no leader in time.
    """
    started = said = time.monotonic()
    known, seen = 0, False
    while True:
        now, current = time.monotonic(), leader()
        if current != known:
            known, said = current, now
        seen = seen or current != 0
        if not current and now - said >= _SAY_S:
            said = now
            _log.warning("no leader: no majority of the nodes can reach each other", members=members())
        if not seen and require_within_s and now - started >= require_within_s:
            raise PeersUnreachable(members=members(), seconds=f"{require_within_s:g}")
        await asyncio.sleep(_LOOK_S)
