"""Polls the cluster and the repositories, and keeps the coordinator's `HealthState` and conditions up to date.

The monitor runs in every coordinator, not only in the leader. The `Conditions` service, the webhook and the metrics
all report its cached results.
"""

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import structlog

from quiesce.durations import POLL_S, PROBE_TIMEOUT_S
from quiesce.errors import ClusterReplaced, QuiesceError, RepositoryBusy, UnknownDatabase
from quiesce.text import clock_ms
from quiesce.v1 import conditions_pb2
from quiesce.v1.conditions_pb2_grpc import ConditionsServicer
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.node_pb2 import NodeStatus
from quiesce.v1.snapshots_pb2 import RepositoryStatus
from quiesce_coordinator.cluster_state.leadership import Leadership
from quiesce_coordinator.cluster_state.standbys import StandbyRosterStore
from quiesce_coordinator.config import CoordinatorConfig
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from quiesce_coordinator.health.coordinators import CoordinatorRegistry
from quiesce_coordinator.health.report import build_report
from quiesce_coordinator.health.restriction import restrict_conditions
from quiesce_coordinator.health.rules import find_conditions
from quiesce_coordinator.health.state import (
    OBSERVER,
    HealthState,
    RepositorySpace,
    await_result_or_error,
    build_archive_status,
    compute_clock_skews,
    fetch_node_state,
)
from quiesce_coordinator.jobs.backup.history import find_diverged_nodes
from quiesce_coordinator.jobs.recovery.unfinished import clear_markers_of_running_undos
from quiesce_coordinator.repositories.threads import BackgroundThreads
from quiesce_coordinator.scheduling.policies import find_continuous_policy, list_copy_routes
from quiesce_coordinator.upkeep.archive_state import ArchiveStateStore
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkQueue
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_coordinator.visibility import hide_texts
from quiesce_core.base.paths import is_bucket_address, parse_repository_address
from quiesce_core.schema.system import STAGING, SYSTEM
from quiesce_core.server.admission import get_max_response_bytes
from quiesce_core.server.calls import Context, get_caller_timeout_s
from quiesce_core.server.system_cache import share_validation

log = structlog.get_logger("health")

CONDITIONS_SERVICE = conditions_pb2.DESCRIPTOR.services_by_name["Conditions"].full_name
REFRESH_INTERVAL_S = 5.0
# The interval for expensive reads: bucket requests cost money, and the database schemas may be large.
FULL_REFRESH_INTERVAL_S = 30.0
# Buckets that receive change files are probed less often, because the uploads already prove that they work.
ARCHIVE_PROBE_INTERVAL_S = 1_800.0
_READ_TIMEOUT_S = 6.0
# The share of the caller's time for repository checks. The result of a slower check appears in a later report.
_CHECK_SHARE = 0.1
# While one of these conditions is present, change files may not be arriving, so all buckets are probed.
_KINDS_REQUIRING_PROBES = frozenset(
    (
        ConditionKind.ARCHIVE_BEHIND,
        ConditionKind.COPY_BEHIND,
        ConditionKind.POLICY_PAUSED,
        ConditionKind.REPOSITORY_UNUSABLE,
    )
)
_NOT_READ_YET = Condition(
    ConditionKind.STATE_UNKNOWN, "", Severity.ERROR, "The coordinator has just started.", "Try again in a few seconds."
)


class HealthMonitor(ConditionsServicer):
    """Collects the health state periodically, and implements the `Conditions` service in conditions.proto.

    Args:
        config: the settings of this coordinator.
        context: the cluster and its repositories.
        leadership: the state of the coordinators' leader election.
        queue: provides the upkeep results.
        checks: provides the results of the repository checks.
        list_backups: returns the backup jobs, newest first.

    Attributes:
        state: the most recently collected state.
        conditions: the conditions derived from `state`.
        refreshed: set after the first refresh.
    """

    def __init__(
        self,
        config: CoordinatorConfig,
        context: UpkeepContext,
        leadership: Leadership,
        queue: WorkQueue,
        checks: RepositoryMonitor,
        list_backups: Callable[[], Awaitable[Sequence[Job]]],
    ) -> None:
        """Set up the functions that read each part of the health state. Nothing is read until `run` is called."""
        client = context.client
        self._client = client
        self._addresses = config.cluster
        self._policies = context.policies
        self._repositories = context.repositories
        self._incidents = context.incidents
        self._leadership = leadership
        self._checks = checks
        # The last status of each member, so that a node's repair is still known while the node is down.
        self._last_statuses: dict[int, NodeStatus] = {}
        self.registry = CoordinatorRegistry(
            client,
            holder=config.own_name,
            address=config.own_address,
            is_leader=lambda: leadership.is_leader,
            lacks_alarm=not (config.webhook or config.heartbeats or config.external_alarms),
            min_lock_days=config.min_lock_days,
        )

        # Each key is the name of the HealthState field that the reader fills.
        self._readers: dict[str, Callable[[], Awaitable[Any]]] = {
            "policies": context.policies.load_policies,
            "backups": list_backups,
            "upkeep": queue.load_results,
            "archive": ArchiveStateStore(client).load_state,
            "standbys": StandbyRosterStore(client).load_roster,
            "inventories": checks.load_inventories,
            "windows": checks.load_windows,
            "diverged_archive": context.lineage_checker.load_diverged_location,
            "spaces": FreeSpaceReader(config.repositories).read_free_space,
        }
        # These run only during a full refresh, which is less frequent.
        self._costly_readers: dict[str, Callable[[], Awaitable[Any]]] = {
            "repositories": self._read_repositories,
            "databases": self._read_databases,
            "staging": self._read_is_staging,
        }

        # Both times are on the monotonic clock. -inf means due immediately.
        self._next_full_refresh_s = -math.inf
        self._next_bucket_probe_s = -math.inf
        self._wake_event = asyncio.Event()
        # Set when the next refresh finishes. A refresh that is already running does not set it.
        self._next_refresh_ended = asyncio.Event()
        self.state = HealthState(
            now_ms=clock_ms(),
            observer=config.own_address,
            expected_policies=list(config.heartbeats),
            databases_without_backup=config.databases_without_backup,
        )
        self.conditions: Sequence[Condition] = (_NOT_READ_YET,)
        self.refreshed = asyncio.Event()

    async def run(self) -> None:
        """Refresh the conditions and renew this coordinator's document until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.registry.run())
            group.create_task(self._refresh_regularly())

    async def _refresh_regularly(self) -> None:
        while True:
            # A periodic refresh can reuse the validation of other periodic work, but a requested one must be current.
            max_age_s = 0.0 if self._wake_event.is_set() else REFRESH_INTERVAL_S
            self._wake_event.clear()
            refresh_ended = self._next_refresh_ended
            self._next_refresh_ended = asyncio.Event()
            with share_validation(max_age_s):
                self._set_state(await self._read_state())
            refresh_ended.set()
            # A request does not end this pause, because many clients may ask for a refresh.
            await asyncio.sleep(POLL_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REFRESH_INTERVAL_S - POLL_S):
                    await self._wake_event.wait()

    async def refresh(self) -> None:
        """Trigger a full refresh and wait for it. Concurrent callers share one refresh."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(get_caller_timeout_s(_CHECK_SHARE)):
                await self._checks.refresh()
        self._next_full_refresh_s = -math.inf
        self._next_bucket_probe_s = -math.inf
        self._wake_event.set()
        await self._next_refresh_ended.wait()

    async def GetHealth(  # noqa: N802
        self, request: conditions_pb2.GetHealthRequest, _context: Context
    ) -> conditions_pb2.HealthReport:
        """Return the health report, truncated to fit the caller's response size limit."""
        # If the refresh is too slow, the caller gets the previous conditions.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(get_caller_timeout_s()):
                if request.refresh:
                    await self.refresh()
                else:
                    await self.refreshed.wait()
        conditions = restrict_conditions(self.conditions, (policy.spec for policy in self.state.policies or ()))
        report = build_report(self.state, conditions, leads=self._leadership.is_leader)
        for standby in report.standbys:
            hide_texts(standby, "error")
        # Keep at least one condition, because an empty list would mean that the cluster is healthy.
        while len(report.conditions) > 1 and report.ByteSize() > get_max_response_bytes(request):
            del report.conditions[len(report.conditions) // 2 :]
        return report

    async def _read_databases(self) -> Sequence[Database]:
        try:
            databases = await self._client.raw.list_databases()
        except ClusterReplaced:
            # A replaced cluster needs no further backups, and the `cluster-demoted` condition already reports it.
            return ()
        await clear_markers_of_running_undos(self._client, databases)
        return databases

    async def _read_state(self) -> HealthState:
        """Query the nodes and run the readers concurrently, and return the updated health state.

        Each reader fills one field of HealthState. If a reader fails, its field keeps the previous value and the
        error is stored in `read_error`. The costly readers run only when a full refresh is due.
        """
        began_ms = clock_ms()
        readers = self._readers
        if time.monotonic() >= self._next_full_refresh_s:
            self._next_full_refresh_s = time.monotonic() + FULL_REFRESH_INTERVAL_S
            readers = readers | self._costly_readers

        # Include the last known members, because all configured nodes may have been replaced since startup.
        addresses = [*self._addresses, *(member.address for member, _ in self.state.nodes)]
        cluster = ", ".join(self._addresses)
        reads = (await_result_or_error(read(), cluster, _READ_TIMEOUT_S) for read in readers.values())
        node_state, results = await asyncio.gather(
            fetch_node_state(self._client.admin, addresses, self._client.cluster_id), asyncio.gather(*reads)
        )

        fields = {
            name: value for name, value in zip(readers, results, strict=True) if not isinstance(value, QuiesceError)
        }
        read_error = next((error for error in results if isinstance(error, QuiesceError)), None)
        if read_error is not None:
            # Make the next refresh a full one, so that a failed costly reader is retried too.
            self._next_full_refresh_s = -math.inf
        if "repositories" in fields:
            # A receipt records that a recovery kit covers a repository. Keep the last known receipts of an unreadable
            # repository, so that an outage does not clear the warning about an outdated kit.
            _carry_over_kit_receipts(fields["repositories"], self.state.repositories)
        # Give the registry this coordinator's own clock skew, which is listed under the key OBSERVER.
        self.registry.clock_skew = compute_clock_skews(node_state.clocks)[OBSERVER]

        cluster_error = node_state.cluster_error
        if cluster_error is None:
            nodes = node_state.nodes
            replication = node_state.replication
        else:
            # No node returned its status. Keep the last known members and role, and mark every member as failed.
            nodes = [(member, cluster_error) for member, _ in self.state.nodes]
            replication = self.state.replication
        known_statuses = self._last_statuses | node_state.statuses
        member_ids = {member.node_id for member, _ in nodes}
        self._last_statuses = {node: status for node, status in known_statuses.items() if node in member_ids}
        return replace(
            self.state,
            # Use the start time, so that a backup that succeeds during a slow read does not appear overdue.
            now_ms=began_ms,
            nodes=nodes,
            cluster_error=cluster_error,
            awaits_restore=node_state.awaits_restore,
            restoring_node_ids=node_state.restoring_node_ids,
            clocks=node_state.clocks,
            replication=replication,
            diverged_nodes=find_diverged_nodes(fields.get("backups", self.state.backups), known_statuses.values()),
            coordinators=self.registry.list_coordinators(),
            leadership_error=self._find_leadership_error(),
            incidents=self._incidents.list_shown(),
            read_error=read_error,
            unreadable_policies=self._policies.unreadable,
            **fields,
        )

    async def _read_repositories(self) -> list[RepositoryStatus]:
        """Return the status of each repository. Buckets that are receiving change files are probed only rarely."""
        skipped: Collection[str] = ()
        if time.monotonic() >= self._next_bucket_probe_s:
            self._next_bucket_probe_s = time.monotonic() + ARCHIVE_PROBE_INTERVAL_S
        else:
            skipped = find_working_buckets(self.state, self.conditions)
        routes = list_copy_routes(await self._policies.load_policies(), self._repositories.find_location)
        statuses = await self._repositories.list_statuses(self._repositories.configured.keys() - skipped, routes)
        statuses += (status for status in self.state.repositories if status.name in skipped)
        return sorted(statuses, key=lambda status: status.name)

    async def _read_is_staging(self) -> bool:
        try:
            system = await self._client.raw.get_definition(SYSTEM)
        except UnknownDatabase:
            return False
        return any(definition.name == STAGING for definition in system.classes)

    def _find_leadership_error(self) -> QuiesceError | None:
        leadership = self._leadership
        if leadership.is_leader or (leadership.is_follower and leadership.error is None):
            return None
        return leadership.error or leadership.build_not_leading_error()

    def _set_state(self, state: HealthState) -> None:
        """Publish a new state and its conditions, and log the conditions that appeared or cleared."""
        archive = build_archive_status(state)
        copies = archive.copies if archive else ()
        complete_ms = {copy.repository: state.now_ms for copy in copies if not copy.lag_ms}
        state = replace(state, copies_complete_ms={**state.copies_complete_ms, **complete_ms})

        previous = {condition.key: condition for condition in self.conditions if condition is not _NOT_READ_YET}
        conditions = []
        for condition in find_conditions(state):
            earlier = previous.pop(condition.key, None)
            if earlier is None:
                log.info("condition raised", kind=condition.kind, subject=condition.subject, summary=condition.summary)
            conditions.append(replace(condition, since_ms=earlier.since_ms if earlier else state.now_ms))
        for kind, subject in previous:
            log.info("condition cleared", kind=kind, subject=subject)

        self.state = state
        self.conditions = conditions
        self.refreshed.set()


def find_working_buckets(state: HealthState, conditions: Sequence[Condition]) -> set[str]:
    """Return the names of the buckets that need no probe, because they are receiving change files without errors."""
    policy = find_continuous_policy(state.policies or ())
    if policy is None or state.archive is None:
        return set()
    if any(condition.kind in _KINDS_REQUIRING_PROBES for condition in conditions):
        return set()
    names = policy.repositories
    return {status.name for status in state.repositories if status.name in names and is_bucket_address(status.address)}


def _carry_over_kit_receipts(
    statuses: Sequence[RepositoryStatus], previous_statuses: Sequence[RepositoryStatus]
) -> None:
    """Keep the previous kit receipts of unreadable repositories, so that an outdated kit does not appear current."""
    readable_statuses = {status.name: status for status in previous_statuses if status.HasField("kits")}
    for status in statuses:
        if not status.HasField("kits") and (previous := readable_statuses.get(status.name)) is not None:
            status.kits.CopyFrom(previous.kits)
            status.actual.CopyFrom(previous.actual)


class FreeSpaceReader:
    """Reads the free space of directory repositories. `repositories` maps names to addresses."""

    def __init__(self, repositories: Mapping[str, str]) -> None:
        locations = {name: parse_repository_address(address) for name, address in repositories.items()}
        # One thread per repository, so that a hung file system neither blocks the others nor piles up threads.
        self._directories = {
            name: (location, BackgroundThreads(1)) for name, location in locations.items() if isinstance(location, Path)
        }

    async def read_free_space(self) -> dict[str, RepositorySpace]:
        """Return the free space by repository name. Omit repositories that do not respond within a second."""
        spaces = await asyncio.gather(*(self._stat_file_system(*directory) for directory in self._directories.values()))
        return {name: space for name, space in zip(self._directories, spaces, strict=True) if space is not None}

    async def _stat_file_system(self, path: Path, threads: BackgroundThreads) -> RepositorySpace | None:
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                disk = await threads.run(str(path), lambda: os.statvfs(path))
        except OSError, RepositoryBusy:
            return None
        return RepositorySpace(free=disk.f_bavail * disk.f_frsize, total=disk.f_blocks * disk.f_frsize)
