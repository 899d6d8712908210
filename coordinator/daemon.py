"""The coordinator daemon: its server, its client for the cluster, and its life from start to SIGTERM."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable

import structlog
from prometheus_client import Metric

from coordinator.backup.cluster import majority_clock_ms
from coordinator.backup.jobs import Jobs
from coordinator.backup.model import Moment
from coordinator.backup.service import BACKUPS_SERVICE, BackupsService
from coordinator.config import CoordinatorConfig
from coordinator.copies import Copier
from coordinator.drills.drill import TimeLimits
from coordinator.drills.drills import RestoreDrills
from coordinator.drills.temporary_cluster import Scratch, TemporaryCluster
from coordinator.following import follow_cluster
from coordinator.known_repositories import KnownRepositories
from coordinator.leadership import Leadership, run_while_leading
from coordinator.metrics import CoordinatorMetrics, RepositorySpaces, Seen
from coordinator.missing import MissingSnapshots
from coordinator.repositories import Repositories, RepositoryThreads, locate
from coordinator.retention.keeper import Keeper
from coordinator.schedule.scheduler import PolicyStore, Scheduler
from coordinator.schedule.service import DRILLS_SERVICE, POLICIES_SERVICE, DrillsService, PoliciesService
from coordinator.snapshots import RETENTION_SERVICE, SNAPSHOTS_SERVICE, RetentionService, SnapshotsService
from coordinator.transfer.process import Spool
from coordinator.transfer.service import TRANSFER_SERVICE, TransferService
from coordinator.webhook import Webhook
from quiesce.client import Admin, AsyncClient, Users
from quiesce.daemon.metrics import metrics_served, request_metrics
from quiesce.daemon.process import exit_soon, notify, ready
from quiesce.paths import DEFAULT_REPOSITORY
from quiesce.rpc import Server, open_server
from quiesce.rpc.access import Caller
from quiesce.snapshot import new_snapshot_id
from quiesce.text import clock_ms
from quiesce.v1 import (
    backup_pb2_grpc,
    drill_pb2_grpc,
    policy_pb2_grpc,
    retention_pb2_grpc,
    snapshot_pb2_grpc,
    transfer_pb2_grpc,
)

log = structlog.get_logger()

SERVICES = [BACKUPS_SERVICE, SNAPSHOTS_SERVICE, POLICIES_SERVICE, DRILLS_SERVICE, RETENTION_SERVICE]
# The daemon ends within five seconds of SIGTERM. Most of that time is for jobs, which the next coordinator continues.
STOP_JOBS_S = 4.0
STOP_CALLS_S = 0.5
# If a transfer cannot roll back within this time, its unfinished data stays in the cluster, hidden from clients.
STOP_TRANSFERS_S = 2.0
# `quiesce import` reports nothing while it puts a merged import into service. That step may take ten minutes.
TRANSFER_IDLE_S = 660.0
READY_LOOK_S = 0.1
DIVERGED_LOOK_S = 10.0
# A service name that exists for health checks only.
VERIFICATION = "quiesce.verification"


def now() -> Moment:
    """Return the current time."""
    return Moment(time.monotonic_ns() // 1_000_000, clock_ms())


def new_id() -> str:
    """Return a new id. Ids sort by time."""
    return new_snapshot_id(clock_ms(), secrets.randbits(24))


def make_drills(
    config: CoordinatorConfig, client: AsyncClient, repositories: Repositories, check_leads: Callable[[], None]
) -> RestoreDrills:
    """Return the drills of this coordinator."""
    scratch, stall_ms = Scratch(config.drill_directory), config.timeouts.stall_ms
    return RestoreDrills(
        client=client,
        repositories=repositories,
        scratch=scratch,
        make_cluster=lambda: TemporaryCluster(scratch, idle_s=stall_ms / 1000),
        limits=TimeLimits(stall_ms=stall_ms),
        clock=now,
        new_id=lambda: f"drill-{new_id()}",
        # The name includes the directory, because the next coordinator on this machine uses the same one.
        owner=f"{socket.gethostname()}:{config.drill_directory}",
        check_leads=check_leads,
    )


def make_transfers(config: CoordinatorConfig) -> TransferService:
    """Return the service for imports and exports."""
    spool = Spool(config.transfer_directory, limit=config.transfer_limit, maximum=config.transfers)
    stall_s = config.timeouts.stall_ms / 1000
    return TransferService(spool=spool, cluster=config.cluster, stall_s=stall_s, idle_s=TRANSFER_IDLE_S)


@contextlib.asynccontextmanager
async def _new_nodes(addresses: list[str]) -> AsyncIterator[Admin]:
    # A separate client, because the new nodes are not members of the coordinator's cluster.
    async with AsyncClient(addresses) as client:
        yield client.admin


async def serve(config: CoordinatorConfig) -> None:
    """Run until SIGTERM or SIGINT.

    Raises:
        AddressInUse: another process listens on `listen`.
    """
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    while not stop.is_set():
        await _serve_cluster(config, stop)


async def _serve_cluster(config: CoordinatorConfig, stop: asyncio.Event) -> None:
    """Serve one life of the cluster: until `stop` is set, or until a new cluster has taken its name and addresses."""

    def place(repository: str) -> str:
        return locate(repository, config.repositories)

    async with AsyncClient(config.cluster, name="coordinator") as client:
        known_repositories = KnownRepositories(client, config.repositories)
        threads = RepositoryThreads(known_repositories)
        policies = PolicyStore(client)
        repositories = Repositories(threads, policies.for_restored_cluster)
        leadership = Leadership(
            client,
            # The name stays the same after a restart, so that the coordinator need not wait until its own lease ends.
            holder=f"{socket.gethostname()} {config.advertise or config.listen}",
            address=config.advertise or config.listen,
            clock_ms=lambda: now().mono_ms,
        )
        jobs = Jobs(
            client=client,
            repositories=repositories,
            timeouts=config.timeouts,
            clock=now,
            new_snapshot_id=new_id,
            addresses=", ".join(config.cluster),
            leadership=leadership,
        )
        server = open_server(config.listen)
        if server.guard is not None:
            server.guard.find = Callers(client.users).find
        backup_pb2_grpc.add_BackupsServicer_to_server(BackupsService(jobs=jobs, locate=place), server.grpc)
        drills = make_drills(config, client, repositories, leadership.check)
        scheduler = Scheduler(jobs=jobs, drills=drills, policies=policies, clock=clock_ms, locate=place)
        policy_pb2_grpc.add_PoliciesServicer_to_server(
            PoliciesService(
                policies=policies,
                scheduler=scheduler,
                clock=clock_ms,
                locate=place,
                lock_days=repositories.lock_days,
            ),
            server.grpc,
        )
        drill_pb2_grpc.add_DrillsServicer_to_server(
            DrillsService(drills=drills, scheduler=scheduler, locate=place), server.grpc
        )
        keeper = Keeper(
            policies=policies,
            cluster_id=lambda: client.cluster_id,
            decisions=jobs.histories.decisions,
            threads=threads,
            clock=clock_ms,
            cluster_clock=lambda: majority_clock_ms(client.admin),
            locate=place,
            default=config.repositories.get(DEFAULT_REPOSITORY, ""),
            grace_ms=config.garbage_grace_ms,
        )
        copier = Copier(
            known=known_repositories,
            policies=policies,
            cluster_id=lambda: client.cluster_id,
            histories=jobs.histories,
            clock=clock_ms,
            locate=place,
            rate_limit=config.copy_rate_limit,
        )
        repositories.on_accepted = copier.retry
        missing = MissingSnapshots(client, known_repositories, clock_ms)
        jobs.on_ended.append(missing.wake)

        def succeeded() -> None:
            keeper.wake()
            copier.wake()

        scheduler.on_success = succeeded
        retention_pb2_grpc.add_RetentionServicer_to_server(RetentionService(keeper=keeper, locate=place), server.grpc)
        snapshots = SnapshotsService(
            repositories=repositories,
            keeper=keeper,
            missing=missing,
            histories=jobs.histories,
            locate=place,
            clock=clock_ms,
            connect=_new_nodes,
            idle_s=config.timeouts.stall_ms / 1000,
        )
        snapshot_pb2_grpc.add_SnapshotsServicer_to_server(snapshots, server.grpc)

        spaces = RepositorySpaces(config.repositories)

        async def ask() -> Seen:
            known = [entry.value for entry in await policies.by_name()]
            return Seen(known, await jobs.list(0), await spaces.look(), await missing.refresh())

        metrics = CoordinatorMetrics(ask=ask, leads=jobs.ready.is_set, clock=clock_ms)
        transfers = make_transfers(config)
        transfer_pb2_grpc.add_TransfersServicer_to_server(transfers, server.grpc)
        await server.set_serving("", True)
        for name in SERVICES:
            await server.set_serving(name, False)
        # Transfers work on every coordinator, not only on the leader.
        await server.set_serving(TRANSFER_SERVICE, True)
        port = await server.start([*SERVICES, TRANSFER_SERVICE])
        log.info("listening", address=config.listen, port=port, cluster=", ".join(config.cluster))

        async def collect() -> list[Metric]:
            return [*await metrics.collect(), *request_metrics(server.requests)]

        endpoint = metrics_served(config.metrics, collect, jobs.ready.is_set)
        works_of_leader = [
            jobs.lead, scheduler.run,
            lambda: keeper.run(jobs.ready), lambda: copier.run(jobs.ready), lambda: missing.run(jobs.ready),
        ]  # fmt: skip
        if config.webhook:
            webhook = Webhook(config.webhook, policies=policies, cluster_id=lambda: client.cluster_id, clock=clock_ms)
            works_of_leader.append(lambda: webhook.run(jobs.ready))
        audit = asyncio.create_task(server.guard.audit.run(client.audit.append)) if server.guard is not None else None
        held = asyncio.create_task(leadership.run())
        works = asyncio.create_task(run_while_leading(leadership, works_of_leader, jobs.leave))
        health = asyncio.create_task(_show_ready(jobs, server))
        members = asyncio.create_task(follow_cluster(client, config.cluster, lambda: snapshots.restores > 0))
        divergence = asyncio.create_task(_show_divergence(metrics, server))
        drills_ready = asyncio.create_task(drills.make_ready())
        is_replaced = False
        try:
            with endpoint, ready():
                await _until(stop, members, held, works, drills_ready)
            is_replaced = not stop.is_set()
        finally:
            log.info("stopping")
            if not is_replaced:
                notify("STOPPING=1")
            await asyncio.gather(jobs.stop(STOP_JOBS_S), drills.stop(STOP_JOBS_S))
            await leadership.give_back()
            for task in (works, held, health, members, divergence, drills_ready):
                task.cancel()
            await server.stop(STOP_CALLS_S)
            await transfers.stop(STOP_TRANSFERS_S)
            if audit is not None:
                audit.cancel()
                await asyncio.wait([audit])
            if not is_replaced or stop.is_set():
                exit_soon()


async def _until(stop: asyncio.Event, members: asyncio.Task[None], *works: asyncio.Task[None]) -> None:
    """Wait for `stop`, or for the end of `members`.

    If a task fails, raise its error: the daemon must end instead of running without that task.
    """
    stopping = asyncio.create_task(stop.wait())
    left = {stopping, members, *works}
    try:
        while not (stopping.done() or members.done()):
            done, left = await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
    finally:
        stopping.cancel()


async def _show_divergence(metrics: CoordinatorMetrics, server: Server) -> None:
    """Keep the health status `VERIFICATION` up to date: not serving if a node differs from the majority."""
    while True:
        await metrics.look()
        await server.set_serving(VERIFICATION, not metrics.diverged)
        await asyncio.sleep(DIVERGED_LOOK_S)


async def _show_ready(jobs: Jobs, server: Server) -> None:
    """Keep the health status of the services up to date: serving if this coordinator runs the jobs."""
    shown = False
    while True:
        if jobs.ready.is_set() is not shown:
            shown = jobs.ready.is_set()
            for name in SERVICES:
                await server.set_serving(name, shown)
        await asyncio.sleep(READY_LOOK_S)


# A revoked token works for up to this time.
_VALID_S = 10.0
_KEPT = 1_000


class Callers:
    """Asks the cluster for the user of a token, and remembers the answer for some seconds."""

    def __init__(self, users: Users) -> None:
        self._users = users
        self._known: dict[str, tuple[Caller, float]] = {}

    async def find(self, token: str) -> Caller:
        """Return the user of a token.

        Raises:
            NotAuthenticated: the token is unknown, revoked or expired, or its user is locked.
            NoAnswer, NoLeader: the cluster does not answer.
        """
        caller, until_s = self._known.get(token, (None, 0.0))
        if caller is None or until_s < time.monotonic():
            caller = Caller.of(await self._users.who_am_i(token))
            if len(self._known) >= _KEPT:
                self._known.clear()
            self._known[token] = caller, time.monotonic() + _VALID_S
        return caller
