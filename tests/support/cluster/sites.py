"""Whole sites in one process and in virtual time: a node, and a coordinator with all its services and upkeep.

A test uses them through the Python client, as an operator would. The code that decides anything is the product's. Only
sockets, Raft, threads and child processes are replaced. The coordinator does not monitor its health, and its copies,
retention and checks wait for `Site.upkeep`, so that the test decides how far they lag.
"""

import asyncio
import contextlib
import contextvars
import io
import pkgutil
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self
from unittest import mock

from quiesce import clocks
from quiesce.client import AsyncCoordinator
from quiesce.errors import RepositoryUnreachable
from quiesce.tasks import cancel_tasks
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_coordinator import daemon
from quiesce_coordinator.config import parse_coordinator_config
from quiesce_coordinator.health.heartbeats import Heartbeats
from quiesce_coordinator.health.monitor import HealthMonitor
from quiesce_coordinator.incidents import IncidentLog
from quiesce_coordinator.jobs.recovery import process as recovery_process
from quiesce_coordinator.repositories import access
from quiesce_coordinator.scheduling.watch import PolicyWatch
from quiesce_coordinator.standby import supervisor as standby_supervisor
from quiesce_coordinator.standby.fencing import Fencing
from quiesce_coordinator.upkeep import supervisor as archive_supervisor
from quiesce_coordinator.upkeep.archive_state import ARCHIVER
from quiesce_coordinator.upkeep.archiver import Archiver
from quiesce_coordinator.upkeep.queue import Planner, WorkItem, WorkQueue
from quiesce_coordinator.upkeep.results import WorkKey
from quiesce_coordinator.upkeep.tamper_watch import TamperWatch
from quiesce_core.daemon.child_protocol import Parent, decode_value, encode_value
from quiesce_core.daemon.children import ChildProgram
from quiesce_core.daemon.process import HeapTrimmer
from quiesce_core.repository import Repository, open_repository
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage
from quiesce_node.config import parse_node_config
from quiesce_node.data_directory import DataDirectory
from quiesce_node.levels import LEVEL
from quiesce_node.restore_mode import serve_until_restored
from tests.support.cleanup import call_after_test, scope_cleanup
from tests.support.cluster.backups import BackupCluster
from tests.support.cluster.faults import hang
from tests.support.cluster.network import MemoryRpcServer
from tests.support.nodes import entries
from tests.support.repository.request_pools import run_requests_without_threads
from tests.support.virtual_time import VirtualClocksLoop

# Retention depends on the date and the hour, so all runs start at the same time.
_START_MS = 1_900_000_000_000
_CONTINUOUS_UPKEEP = (archive_supervisor.ArchiveSupervisor, standby_supervisor.StandbySupervisor, Fencing)
_current_site = contextvars.ContextVar["Site"]("site")


def run_sites[Result](work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
    """Run a coroutine that uses sites. It must stop them before it ends."""
    start_thread = threading.Thread.start
    run_queue = WorkQueue.run

    def start_or_run(thread: threading.Thread) -> None:
        # Repository calls run at once, so that a seed determines their order. The other threads only wait.
        if thread.name in ("background", "survey"):
            thread.run()
        else:
            start_thread(thread)

    async def run_gated_queue(queue: WorkQueue, planners: Sequence[Planner]) -> None:
        gate = _current_site.get().upkeep = _UpkeepGate(queue, planners)
        await run_queue(queue, [gate.plan])

    async def run() -> Result:
        with mock.patch.object(threading.Thread, "start", start_or_run):
            return await work()

    with scope_cleanup(), contextlib.ExitStack() as stack:
        stack.enter_context(run_requests_without_threads())
        stack.enter_context(mock.patch.object(WorkQueue, "run", run_gated_queue))
        for monitor in (HealthMonitor, TamperWatch, HeapTrimmer):
            stack.enter_context(mock.patch.object(monitor, "run", hang))
        stack.enter_context(mock.patch.object(daemon, "watch_cluster_members", hang))
        # It reads a replaced clock a hundred times for each call.
        stack.enter_context(mock.patch.object(clocks, "check_timers_run", id))
        stack.enter_context(mock.patch.object(daemon, "schedule_forced_exit"))
        for module in (archive_supervisor, recovery_process, standby_supervisor):
            stack.enter_context(mock.patch.object(module, "run_child", _run_child_as_task))
        return stack.enter_context(asyncio.Runner(loop_factory=lambda: VirtualClocksLoop(_START_MS))).run(run())


def cut_off_repository(address: str) -> contextlib.AbstractContextManager[object]:
    """Make a repository unreachable for the coordinators during the block."""

    def open_reachable(opened_address: str, **options: Any) -> Repository:
        if opened_address == address:
            raise RepositoryUnreachable(repository=address, detail="the test has cut it off")
        return open_repository(opened_address, **options)

    return mock.patch.object(access, "open_repository", open_reachable)


class _UpkeepGate:
    """Shows the work queue only the work of continuous backup and of standbys, unless it is open."""

    def __init__(self, queue: WorkQueue, planners: Sequence[Planner]) -> None:
        self._queue = queue
        self._planners = planners
        self._requested_parts: tuple[type, ...] = ()
        self._requested_keys: list[WorkKey] = []

    def plan(self, *state: Any) -> Iterator[WorkItem]:
        for planner in self._planners:
            part = getattr(planner, "__self__", None)
            if isinstance(part, _CONTINUOUS_UPKEEP):
                yield from planner(*state)
            elif isinstance(part, self._requested_parts):
                for item in planner(*state):
                    self._requested_keys.append(item.key)
                    yield item

    @contextlib.asynccontextmanager
    async def open(self, *parts: type) -> AsyncIterator[None]:
        """Run the work of these parts of the coordinator, such as `Copier`, and let it continue during the block."""
        self._requested_parts = parts
        self._requested_keys = []
        # Some work depends on the result of the first round. For example, changes are copied after a snapshot.
        for _ in range(2):
            await self._queue.plan([self.plan])
            await self._queue.wait_idle(self._requested_keys)
        try:
            yield
        finally:
            await self._queue.wait_idle(self._requested_keys)
            self._requested_parts = ()
            await self._queue.plan([self.plan])

    async def run(self, *parts: type) -> None:
        async with self.open(*parts):
            pass


class _ChildTask:
    """Stands in for `Child`. The function of the child process runs as a task."""

    def __init__(self, program: ChildProgram[Any], task: Any) -> None:
        self._program = program
        self._reports: asyncio.Queue[Any] = asyncio.Queue()
        self._loop = asyncio.get_running_loop()
        self._archiver: Archiver | None = None
        self.task = asyncio.create_task(self._run(task), context=contextvars.Context())
        self.task.add_done_callback(lambda _: self._reports.shutdown())

    async def _run(self, task: Any) -> None:
        if self._program is ARCHIVER:
            # Its entry point would block a thread to wait for orders.
            async with DaemonClient(task.cluster) as client:
                self._archiver = Archiver(task, client, self._report)
                await self._archiver.run()
        else:
            parent = Parent[Any](io.BytesIO(), io.BytesIO())
            parent.report = self._report
            await pkgutil.resolve_name(self._program.entry)(task, parent)

    def _report(self, report: object) -> None:
        self._loop.call_soon_threadsafe(self._reports.put_nowait, encode_value(report))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        try:
            return decode_value(await self._reports.get(), self._program.report_type)
        except asyncio.QueueShutDown:
            self.task.result()
            raise StopAsyncIteration from None

    def send_order(self, order: Any) -> bool:
        if self._archiver is not None:
            self._archiver.accept_order(order)
        return self._archiver is not None

    def send_signal(self, _number: int) -> None:
        self.task.cancel()


@contextlib.asynccontextmanager
async def _run_child_as_task(program: ChildProgram[Any], task: object, **_: object) -> AsyncIterator[_ChildTask]:
    child = _ChildTask(program, task)
    try:
        yield child
    finally:
        await cancel_tasks(child.task)


class Site:
    """One node and its coordinator. `repositories` has their addresses by name, and must include `default`.

    Call `found` for a new cluster, or `await_restore` for an empty node. `coordinator` is then a client of the site.
    """

    coordinator: AsyncCoordinator
    # These exist once the site has a cluster.
    cluster: BackupCluster
    client: DaemonClient
    upkeep: _UpkeepGate

    def __init__(self, directory: Path, repositories: Mapping[str, str]) -> None:
        self._directory = directory
        self._data = DataDirectory(directory / "node")
        self._data.path.mkdir(parents=True)
        self._repositories = repositories
        self._running = contextlib.AsyncExitStack()
        self.members: dict[int, str] = {}

    async def found(self, lineage: Lineage) -> None:
        await self._open_cluster(lineage)

    async def await_restore(self) -> None:
        server: Any = MemoryRpcServer()
        self.members = {1: server.address}
        config = parse_node_config({"node_id": 1, "data": self._data.path, "members": f"1={server.address}"})
        self._restore = asyncio.create_task(serve_until_restored(config, self._data, server, asyncio.Event()))
        self._running.push_async_callback(cancel_tasks, self._restore)
        await self.start()

    async def finish_restore(self) -> None:
        """Restart the site as the cluster that `snapshots.restore` has created."""
        identity = await self._restore
        await self.stop()
        await self._open_cluster(identity.lineage)

    async def _open_cluster(self, lineage: Lineage) -> None:
        replica = entries.Replica(self._data.path)
        call_after_test(replica.state.close)
        self.cluster = BackupCluster(replica, size=1)
        self.cluster.lineage = lineage
        self.members = self.cluster.members
        self.cluster.apply(
            entries.command(adopt_membership={"nodes": [{"node_id": 1, "address": self.members[1]}]}),
            entries.command(raise_level=ClusterLevel(level=LEVEL, version="test")),
        )
        await self.start()

    async def start(self) -> None:
        """Start the coordinator."""
        server = MemoryRpcServer()
        others = dict(self._repositories)
        config = parse_coordinator_config(
            {
                "listen": server.address,
                "cluster": self.members[1],
                "repository": others.pop("default"),
                "repositories": ",".join(f"{name}={address}" for name, address in others.items()),
                "spool_directory": self._directory / "spool",
                "scrub_period": "off",
                "insecure": True,
            }
        )
        own_client = await self._running.enter_async_context(DaemonClient(config.cluster))
        self.client = await self._running.enter_async_context(DaemonClient(config.cluster))
        self.coordinator = await self._running.enter_async_context(AsyncCoordinator(server.address, insecure=True))
        incidents = IncidentLog()
        with mock.patch.object(daemon, "RpcServer", return_value=server):
            running = daemon.RunningCoordinator(
                config, own_client, Heartbeats({}, ""), incidents, PolicyWatch(incidents)
            )
        stop = asyncio.Event()
        with _current_site.set(self):
            task = asyncio.create_task(running.run(stop, None))

        async def stop_coordinator() -> None:
            stop.set()
            await task

        self._running.push_async_callback(stop_coordinator)

    async def stop(self) -> None:
        """Stop the coordinator. The archiver does not upload its last changes."""
        await self._running.aclose()
