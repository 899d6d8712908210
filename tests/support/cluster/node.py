"""Connects the services of a node as `RunningNode` does, but without authentication and the upkeep of the disk."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import Executor, Future
from dataclasses import replace
from typing import Any, NoReturn

from dev.harness.waiting import async_until
from quiesce.errors import QuiesceError
from quiesce.internal.v1 import (
    change_log_pb2_grpc,
    checkpoints_pb2_grpc,
    database_recovery_pb2_grpc,
    node_restore_pb2_grpc,
)
from quiesce.limits import CHANGE_LOG_BYTES
from quiesce.text import clock_ms
from quiesce.v1 import changes_pb2_grpc, databases_pb2_grpc, node_pb2_grpc, records_pb2_grpc, users_pb2_grpc
from quiesce.v1.node_pb2 import CheckpointPosition, DiskLatency, ScrubStatus
from quiesce_core.base.waiting import run_until_first_completes
from quiesce_core.server.measurements import ClientTraffic
from quiesce_core.snapshot.lineage import Lineage
from quiesce_node.api.changes import ChangesService
from quiesce_node.api.databases import DatabasesService
from quiesce_node.api.node import NodeService
from quiesce_node.api.records import RecordsService
from quiesce_node.api.users import UsersService, UserTokens
from quiesce_node.api.views import ReadScheduler, ViewProvider
from quiesce_node.data_directory import DataDirectory, NodeIdentity
from quiesce_node.disk.ballast import Ballast
from quiesce_node.disk.compactor import Compactor
from quiesce_node.disk.watermark import Watermark
from quiesce_node.membership.members import ClusterMembers
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.control import ServingControl
from quiesce_node.serving.gate import CaughtUp, GateState, ServingGate
from quiesce_node.serving.leadership import NodeLeadership
from quiesce_node.serving.proposals import LogClock
from quiesce_node.serving.readiness import ReadinessMonitor
from quiesce_node.store.index_sort import BATCH_BYTES
from quiesce_node.worker.runner import CheckpointWorkers
from tests.support.cluster.network import Services
from tests.support.nodes.entries import Replica, sort_index
from tests.support.nodes.unguarded import build_proposer

_PACKED_METHODS = {"/quiesce.v1.Records/Scan", "/quiesce.v1.Changes/Watch", "/quiesce.internal.v1.ChangeLog/WatchAll"}
_STALL_S = 600.0


class _InlineExecutor(Executor):
    """Runs reads without a thread, because virtual time would not wait for one."""

    def submit(self, function: Any, /, *arguments: Any, **options: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(function(*arguments, **options))
        except Exception as error:  # noqa: BLE001 - the future raises it
            future.set_exception(error)
        return future


def _raise(error: Exception) -> NoReturn:
    raise error


class NodeServices(Services):
    """The services of one node in one event loop.

    The background tasks of a node poll. They run only while they have work, so that idle virtual time costs nothing.
    """

    def __init__(self, replica: Replica, lineage: Lineage, consensus: Any) -> None:
        super().__init__(packed=_PACKED_METHODS)
        state = self._state = replica.state
        self._consensus = consensus
        self._data = DataDirectory(replica.directory)
        self._tasks: dict[object, asyncio.Task[None]] = {}
        self._shutdown_hook = self._cancel_tasks_when_closed()
        self._gate = ServingGate(clock_ms=clock_ms, monotonic=time.monotonic, grace_s=5.0)
        self._gate.step(CaughtUp(self._gate.catch_up_attempt))
        calls = ClientCalls(
            node_id=state.node_id,
            cluster_id=lineage.cluster_id,
            other_addresses=lambda: "",
            gate=self._gate,
            has_leader=lambda: True,
            on_damage=_raise,
            admission=self.admission,
            max_scans=64,
        )
        clock = LogClock(consensus.peers.get_quorum_time_ms, time.monotonic)
        traffic = ClientTraffic()
        # Otherwise the clock starts at 0 if no virtual time passes before the first command.
        clock.observe(clock_ms())
        proposals = self._proposals = build_proposer(consensus, clock, lambda: state.level)
        reads = ViewProvider(consensus, state, proposals.promotion_check)
        scheduler = ReadScheduler(calls, _InlineExecutor())
        records = RecordsService(calls, reads, proposals, scheduler, traffic, scan_stall_s=_STALL_S, authorizer=None)
        databases = DatabasesService(calls, reads, proposals, scheduler)
        changes = ChangesService(
            calls, consensus, state, proposals, scheduler, get_limit_bytes=lambda: CHANGE_LOG_BYTES, stall_s=_STALL_S
        )
        records_pb2_grpc.add_RecordsServicer_to_server(records, self.grpc)
        databases_pb2_grpc.add_DatabasesServicer_to_server(databases, self.grpc)
        database_recovery_pb2_grpc.add_DatabaseRecoveryServicer_to_server(databases, self.grpc)
        changes_pb2_grpc.add_ChangesServicer_to_server(changes, self.grpc)
        change_log_pb2_grpc.add_ChangeLogServicer_to_server(changes, self.grpc)
        users = UsersService(calls, UserTokens(reads, state, consensus.barrier_timer), proposals, state)
        users_pb2_grpc.add_UsersServicer_to_server(users, self.grpc)
        node = self._build_node_service(lineage, calls, traffic)
        node_pb2_grpc.add_NodeServicer_to_server(node, self.grpc)
        checkpoints_pb2_grpc.add_CheckpointsServicer_to_server(node, self.grpc)
        node_restore_pb2_grpc.add_NodeRestoreServicer_to_server(node, self.grpc)

    def _build_node_service(self, lineage: Lineage, calls: ClientCalls, traffic: ClientTraffic) -> NodeService:
        state = self._state
        data = self._data
        node_id = self._state.node_id
        self._workers = CheckpointWorkers(
            node_id=node_id,
            cluster_id=lineage.cluster_id,
            data=data,
            get_leases=lambda: state.store.state.leases,
            is_disk_full=lambda: False,
            has_clients=lambda: False,
            is_backup_replica=lambda: False,
            on_damage=_raise,
        )
        shared: Any = {"consensus": self._consensus, "state": state, "proposals": self._proposals}
        shared["leadership"] = NodeLeadership(self._consensus, state)
        self._control = ServingControl(
            calls=calls,
            readiness=ReadinessMonitor(self._consensus, election_timeout_s=1.0),
            set_health=lambda _: asyncio.sleep(0),
            **shared,
        )
        addresses = self._consensus.peers.addresses
        watermark = Watermark(lambda: 1 << 40, 1 << 30)
        return NodeService(
            identity=NodeIdentity.from_lineage(node_id, lineage, addresses),
            address=addresses[node_id],
            members=ClusterMembers(
                lineage=lineage,
                backup_priority=0,
                nobackup=False,
                explain_copy_refusal=lambda: "",
                record_growth=lambda *_: asyncio.sleep(0),
                **shared,
            ),
            max_lag_entries=10_000,
            data=data,
            serving_control=self._control,
            calls=calls,
            workers=self._workers,
            traffic=traffic,
            watermark=watermark,
            compactor=Compactor(state.store, data, watermark, Ballast(data.ballast, 0), calls.scans),
            get_scrub_status=ScrubStatus,
            get_disk_latency=DiskLatency,
            resolve_tie=lambda: asyncio.sleep(0, list[int]()),
            **shared,
        )

    def follow_lease(self) -> None:
        """Run the serving control until there is no lease, and the node serves."""

        def is_idle() -> bool:
            return (
                not any((*self._state.store.state.leases, *self._control.leases))
                and self._gate.state is GateState.SERVING
            )

        self._run_until(self._control_serving, is_idle)

    async def _control_serving(self) -> None:
        self._state.hooks = replace(self._state.hooks, on_checkpoint=self._record_checkpoint)
        await self._control.run()

    def _record_checkpoint(self, epoch: int, position: CheckpointPosition) -> None:
        self._data.record_log_position(position)
        self._workers.capture_digests(epoch, self._state.store, _InlineExecutor())

    def build_indexes(self) -> None:
        """Fill the indexes that are too large for one command."""
        self._run_until(
            self._run_index_builds,
            lambda: not any(schema.building_indexes for schema in self._state.store.state.databases.values()),
        )

    async def _run_index_builds(self) -> None:
        """Sort without a child process, because virtual time would not wait for one."""
        try:
            for step in sort_index(self._state.store, BATCH_BYTES):
                await self._proposals.propose(timeout_s=10, build_index=step.build_index)
        except QuiesceError:
            await asyncio.sleep(1)

    def _run_until(self, work: Callable[[], Coroutine[Any, Any, None]], is_idle: Callable[[], bool]) -> None:
        async def run() -> None:
            await anext(self._shutdown_hook)
            # New work may arrive while the task is being cancelled.
            while not is_idle():
                await run_until_first_completes(work(), async_until(is_idle, math.inf, every_s=0.5))

        if not is_idle() and (work not in self._tasks or self._tasks[work].done()):
            self._tasks[work] = asyncio.create_task(run())

    async def _cancel_tasks_when_closed(self) -> AsyncIterator[None]:
        """The loop of a blocking client cancels no tasks at its end, but it closes asynchronous generators."""
        try:
            while True:
                yield
        finally:
            running = [task for task in self._tasks.values() if task.cancel()]
            if running:
                await asyncio.wait(running)
