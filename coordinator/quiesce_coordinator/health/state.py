"""Defines `HealthState`, the input to the health rules, and collects the part of it that comes from the nodes.

The process that collects the state is called the observer. It is a coordinator, or a command such as `quiesce status`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import TYPE_CHECKING, NamedTuple

from quiesce.client.admin import AsyncAdmin
from quiesce.client.discovery import HEAD_START_S
from quiesce.durations import NODE_STATUS_TIMEOUT_S, POLL_S
from quiesce.errors import (
    AwaitingRestore,
    ClusterAwaitsRestore,
    NoAnswer,
    NotAuthenticated,
    QuiesceError,
    Unavailable,
    WrongCluster,
)
from quiesce.records.changes import ChangePosition
from quiesce.text import clock_ms
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY, CLUSTER_ROLE_STANDBY, Replication
from quiesce.v1.conditions_pb2 import ArchiveStatus, CoordinatorStatus, StandbyStatus
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.node_pb2 import SERVING_STATE_AWAITING_RESTORE, ClusterLevel, Member, NodeStatus
from quiesce.v1.snapshots_pb2 import RepositoryStatus
from quiesce_coordinator.scheduling.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.upkeep.results import UpkeepResults
from quiesce_core.base.waiting import retry

# These import most of the coordinator, which `quiesce status` does not need.
if TYPE_CHECKING:
    from quiesce_coordinator.cluster_state.standbys import StandbyRoster
    from quiesce_coordinator.incidents import Incident
    from quiesce_coordinator.upkeep.archive_state import ArchiveState
    from quiesce_coordinator.upkeep.repository_monitor import RepositoryInventory
    from quiesce_coordinator.upkeep.window import WindowState

NodeStatuses = Sequence[tuple[Member, NodeStatus | QuiesceError]]
# A pseudo node id for the observer's own clock.
OBSERVER = 0
# A connection that fails within this time was refused. A slower failure is the one-second connect timeout.
_MAX_REFUSAL_S = 0.5


class ClockOffset(NamedTuple):
    """How far a clock is ahead of a reference clock, and the uncertainty of that measurement."""

    offset_ms: float
    error_ms: float


class RepositorySpace(NamedTuple):
    """The free and total bytes of a repository's file system."""

    free: int
    total: int


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthState:
    """Everything that an observer knows about a cluster and its backups."""

    now_ms: int
    # The address of the observing coordinator. Empty if the observer is a command.
    observer: str = ""

    # Each member with its status, or with the error from the status request.
    nodes: NodeStatuses = ()
    # Set if no node of the cluster returned a status.
    cluster_error: QuiesceError | None = None
    # Only with `cluster_error`: a node responded that it is waiting for a restore.
    awaits_restore: bool = False
    # The nodes that are loading a snapshot right now.
    restoring_node_ids: frozenset[int] = frozenset()
    # The last known role of the cluster.
    replication: Replication = field(default_factory=Replication)
    # The offsets from the observer's clock, by node id.
    clocks: Mapping[int, ClockOffset] = field(default_factory=dict)
    # According to the backup jobs. The nodes are unaware of a divergence that a backup could not record in the log.
    diverged_nodes: Collection[int] = ()

    coordinators: Sequence[CoordinatorStatus] = ()
    # Why there is no leading coordinator to run backups. None if there is one.
    leadership_error: QuiesceError | None = None
    # The events that this coordinator saw, oldest first.
    incidents: Sequence[Incident] = ()

    # Set if any of the following fields could not be read. Such a field keeps its last known value.
    read_error: QuiesceError | None = None
    # None until the first successful read.
    policies: Sequence[BackupPolicy] | None = None
    # The names of the policies for which a heartbeat is configured.
    expected_policies: Collection[str] = ()
    # The databases that the configuration exempts from needing a policy.
    databases_without_backup: Collection[str] = ()
    # Whether the cluster was restored as a staging cluster.
    staging: bool = False
    # None if continuous backup is off or has not started.
    archive: ArchiveState | None = None
    # None until the first successful read.
    standbys: StandbyRoster | None = None
    # Newest first.
    backups: Sequence[Job] = ()
    upkeep: UpkeepResults = field(default_factory=UpkeepResults)
    # The error for each policy that this coordinator cannot decode, by policy name.
    unreadable_policies: Mapping[str, str] = field(default_factory=dict)
    # The address of a repository whose archive contains changes that are missing from the cluster, if any.
    diverged_archive: str = ""
    # They contain `unfinished_undo` only if its job has stopped.
    databases: Sequence[Database] = ()
    repositories: Sequence[RepositoryStatus] = ()
    # The free space and the latest check results, by repository name.
    spaces: Mapping[str, RepositorySpace] = field(default_factory=dict)
    inventories: Mapping[str, RepositoryInventory] = field(default_factory=dict)
    windows: Mapping[str, WindowState] = field(default_factory=dict)
    # When this coordinator last saw each copy fully up to date, by repository name.
    copies_complete_ms: Mapping[str, int] = field(default_factory=dict)

    @property
    def statuses(self) -> dict[int, NodeStatus]:
        """The status of each node that responded, by node id."""
        return {member.node_id: status for member, status in self.nodes if isinstance(status, NodeStatus)}

    @property
    def unchecked_policies(self) -> set[str]:
        """The policies whose first repository has never been checked at its present address."""
        checked_names = {name for name, inventory in self.inventories.items() if inventory.repository_id}
        return {policy.spec.name for policy in self.policies or () if policy.repositories[0] not in checked_names}

    @property
    def is_standby(self) -> bool:
        """Whether the cluster follows another cluster's archive."""
        return self.replication.role == CLUSTER_ROLE_STANDBY

    @property
    def standby_lag_ms(self) -> int:
        """The replication lag, or 0 if the cluster is not a standby."""
        return max(self.now_ms - self.replication.cursor.time_ms, 0) if self.is_standby else 0

    @property
    def expected_standbys(self) -> int:
        """The number of standbys that must report. A cluster that was replaced needs none."""
        return self.standbys.expected if self.standbys and not self.replication.successor_id else 0

    @property
    def last_change(self) -> ChangePosition | None:
        """The position of the newest change, or None if no node with a change log responded."""
        change_logs = (status.change_log for status in self.statuses.values() if status.change_log.enabled)
        return max((ChangePosition.from_message(change_log.last) for change_log in change_logs), default=None)

    @property
    def leader(self) -> NodeStatus:
        """The status of the Raft leader. It is empty if no leader responded."""
        # A deposed leader may not know that it was replaced, so use the one with the highest term.
        leaders = [status for node, status in self.statuses.items() if status.leader_id == node]
        return max(leaders, key=lambda status: status.term, default=NodeStatus())

    @property
    def has_leader(self) -> bool:
        """Whether any node reported a Raft leader."""
        return any(status.leader_id for status in self.statuses.values())


def build_archive_status(state: HealthState) -> ArchiveStatus | None:
    """Return the recovery window and the archive lag of the policy with continuous backup.

    The result describes the policy's first repository, and its `copies` field describes the copy targets. Returns None
    on a standby, or if continuous backup is off.

    The lag shows how much recent work a restore would lose. It is 0 if the repository contains the cluster's last
    change, however old that is. Otherwise, it is the time since the repository was last known to be up to date.
    """
    if state.is_standby:
        return None
    policy = find_continuous_policy(state.policies or ())
    if policy is None:
        return None

    last_change = state.last_change
    statuses: list[ArchiveStatus] = []
    for index, name in enumerate(policy.repositories):
        window = state.windows.get(name)
        status = ArchiveStatus() if window is None else ArchiveStatus.FromString(window.status)
        status.policy = policy.spec.name
        status.repository = name
        has_last_change = last_change is not None and last_change <= ChangePosition.from_message(status.archived)
        # A diverged archive contains changes that the cluster does not, so its position does not prove completeness.
        if state.archive is not None and (state.diverged_archive or not has_last_change):
            # At least 1, because 0 would mean that no change is missing.
            status.lag_ms = max(state.archive.compute_delay_ms(state.now_ms), 1)
            is_copy_target = index > 0
            if is_copy_target:
                # A copy can be further behind than the archiver. Measure from the latest of: when archiving began,
                # when the copy was last complete, and the end of its restorable periods.
                period_ends_ms = (period.end_ms for period in status.periods if not period.gap)
                complete_ms = max(state.archive.since_ms, state.copies_complete_ms.get(name, 0), *period_ends_ms)
                status.lag_ms = max(status.lag_ms, state.now_ms - complete_ms)
        statuses.append(status)

    first, *copies = statuses
    first.copies.extend(copies)
    return first


def build_standby_statuses(state: HealthState) -> list[StandbyStatus]:
    """Return the role and lag of each standby that has reported to this primary. A lag of 0 means caught up."""
    if not state.standbys:
        return []
    statuses = []
    for standby in state.standbys.list_current(state.now_ms):
        report = standby.report
        is_promoted = report.is_promoted or report.cluster_id == state.replication.successor_id
        is_complete = state.last_change is not None and report.position >= state.last_change
        statuses.append(
            StandbyStatus(
                cluster_id=report.cluster_id,
                repository=standby.repository,
                role=CLUSTER_ROLE_PRIMARY if is_promoted else CLUSTER_ROLE_STANDBY,
                lag_ms=0 if is_complete or is_promoted else max(state.now_ms - standby.complete_ms, 1),
                age_ms=max(state.now_ms - standby.seen_ms, 0),
                silent=standby.is_silent(state.now_ms),
                error=report.error,
            )
        )
    return statuses


async def fetch_node_state(
    admin: AsyncAdmin, addresses: Sequence[str], cluster_id: str | None, *, may_relay: bool = False
) -> HealthState:
    """Query all nodes, and return a HealthState with only their statuses, their clock offsets and the cluster role.

    All `addresses` are queried concurrently, each with a timeout, so that a hung node does not hide the others.
    Additional members listed in a response are queried too. Only nodes of `cluster_id` are accepted. If it is None,
    the first response determines the cluster. If no member responds, the result has `cluster_error` set.

    With `may_relay`, a member that does not answer at its own address is asked through another node. A command may be
    behind a tunnel, whereas a daemon needs a direct route to every node.
    """
    async with asyncio.TaskGroup() as tasks:
        survey = _NodeSurvey(admin, tasks, cluster_id, may_relay=may_relay)
        for address in addresses:
            survey.start_asking(address)
    statuses = survey.statuses
    restoring_node_ids = frozenset(
        answer.node_id for answer in survey.answers.values() if isinstance(answer, NodeStatus) and answer.restoring
    )

    def explain_absence(address: str) -> QuiesceError:
        return _explain_absence(address, survey.answers[address], survey.cluster_id, has_members=bool(statuses))

    if not statuses:
        errors = [explain_absence(address) for address in addresses]
        # Prefer a rejection, because it is more informative than a timeout.
        return HealthState(
            now_ms=clock_ms(),
            cluster_error=max(errors, key=lambda error: isinstance(error, NotAuthenticated | WrongCluster)),
            awaits_restore=any(map(_awaits_restore, survey.answers.values())),
            restoring_node_ids=restoring_node_ids,
        )

    newest_status = max(statuses.values(), key=lambda status: status.applied_index)
    members = sorted(newest_status.members, key=lambda member: member.node_id)
    nodes = [(member, statuses.get(member.node_id) or explain_absence(member.address)) for member in members]
    return HealthState(
        now_ms=clock_ms(),
        nodes=nodes,
        clocks=survey.clocks,
        replication=newest_status.replication,
        restoring_node_ids=restoring_node_ids,
    )


class _NodeSurvey:
    """Collects the status of nodes, and of the members that they list. It is complete when `tasks` has finished.

    This is not `ask_all`, because each answer can add nodes to ask, and a relayed answer cancels a direct call.
    """

    def __init__(self, admin: AsyncAdmin, tasks: asyncio.TaskGroup, cluster_id: str | None, *, may_relay: bool) -> None:
        self.cluster_id = cluster_id
        # By address. An answer may come from another cluster.
        self.answers: dict[str, NodeStatus | QuiesceError] = {}
        # By node id, for the nodes of this cluster.
        self.statuses: dict[int, NodeStatus] = {}
        self.clocks: dict[int, ClockOffset] = {}
        self._admin = admin
        self._tasks = tasks
        self._may_relay = may_relay
        self._direct_tasks: dict[str, asyncio.Task[None]] = {}
        self._relayed_ids: set[int] = set()

    def start_asking(self, address: str) -> asyncio.Task[None]:
        """Ask an address directly, unless it was already asked."""
        if address not in self._direct_tasks:
            self._direct_tasks[address] = self._tasks.create_task(self._ask_directly(address))
        return self._direct_tasks[address]

    async def _ask_directly(self, address: str) -> None:
        self.answers[address] = await self._record_status(_fetch_status(self._admin, address), address)

    async def _ask_through_relay(self, member: Member) -> None:
        """Ask for a member's status by its id, unless its own address answers promptly."""
        direct_task = self.start_asking(member.address)
        await asyncio.wait([direct_task], timeout=HEAD_START_S)
        if member.node_id in self.statuses:
            return
        relayed = await self._record_status(_fetch_member_status(self._admin, member.node_id), member.address)
        if isinstance(relayed, Unavailable):
            await asyncio.wait([direct_task])
            # Whatever answers at the member's address explains more than silence does.
            if not isinstance(self.answers[member.address], Unavailable):
                return
        direct_task.cancel()
        self.answers[member.address] = relayed

    async def _record_status(self, request: Awaitable[NodeStatus], address: str) -> NodeStatus | QuiesceError:
        began_ms = clock_ms()
        status = await await_result_or_error(request, address, NODE_STATUS_TIMEOUT_S)
        ended_ms = clock_ms()
        if not isinstance(status, NodeStatus):
            return status
        self.cluster_id = self.cluster_id or status.cluster_id
        if not status.cluster_id or status.cluster_id != self.cluster_id:
            return status

        self.statuses[status.node_id] = status
        if status.clock_ms:
            # Assume that the node read its clock halfway through the round trip.
            offset_ms = status.clock_ms - (began_ms + ended_ms) / 2
            self.clocks[status.node_id] = ClockOffset(offset_ms, error_ms=(ended_ms - began_ms) / 2)
        for member in status.members:
            if member.node_id in self.statuses:
                continue
            self.start_asking(member.address)
            if self._may_relay and member.node_id not in self._relayed_ids:
                self._relayed_ids.add(member.node_id)
                self._tasks.create_task(self._ask_through_relay(member))
        return status


def _explain_absence(
    address: str, answer: NodeStatus | QuiesceError, cluster_id: str | None, *, has_members: bool
) -> QuiesceError:
    """Return an error that explains why `answer` is not a status from the expected cluster member.

    `has_members` is True if other nodes of the cluster responded.
    """
    if isinstance(answer, QuiesceError):
        return answer
    if answer.cluster_id and cluster_id and not has_members:
        return WrongCluster(actual=answer.cluster_id, expected=cluster_id)
    if has_members and cluster_id in answer.prepared_cluster_ids:
        return AwaitingRestore(node_id=answer.node_id)
    if answer.cluster_id:
        detail = f"{address} is node {answer.node_id} of cluster {answer.cluster_id}"
    elif _awaits_restore(answer):
        detail = f"{address} is waiting for a restore"
    else:
        detail = f"{address} is waiting for the other initial members"
    return NoAnswer(addresses=address, seconds=NODE_STATUS_TIMEOUT_S, detail=detail)


async def _fetch_status(admin: AsyncAdmin, address: str) -> NodeStatus:
    """Fetch a node's status. A refused connection fails immediately. Connect timeouts are retried until cancelled."""
    began_s = time.monotonic()
    status = await retry(
        lambda: admin.status(address),
        Unavailable,
        when=lambda _: time.monotonic() - began_s >= _MAX_REFUSAL_S,
        max_pause_s=POLL_S,
    )
    return status.proto


async def _fetch_member_status(admin: AsyncAdmin, node_id: int) -> NodeStatus:
    return (await admin.status(node_id, timeout=NODE_STATUS_TIMEOUT_S)).proto


def _awaits_restore(answer: NodeStatus | QuiesceError) -> bool:
    if isinstance(answer, NodeStatus):
        return answer.serving == SERVING_STATE_AWAITING_RESTORE
    # A waiting node has no users, so it answers a user's token with an error instead of its status.
    return isinstance(answer, AwaitingRestore | ClusterAwaitsRestore)


def compute_clock_skews(clocks: Mapping[int, ClockOffset]) -> dict[int, ClockOffset]:
    """Return each clock's offset from the median, by node id. The key `OBSERVER` is the observer's own clock.

    The observer is included to break the tie between two nodes.
    """
    clocks = {**clocks, OBSERVER: ClockOffset(0, 0)}
    median_offset_ms = median(clock.offset_ms for clock in clocks.values())
    # Slow responses also make the median itself uncertain.
    median_error_ms = median(clock.error_ms for clock in clocks.values())
    return {
        node: ClockOffset(clock.offset_ms - median_offset_ms, clock.error_ms + median_error_ms)
        for node, clock in clocks.items()
    }


async def await_result_or_error[Result](
    call: Awaitable[Result], addresses: str, timeout_s: float
) -> Result | QuiesceError:
    """Await a call, and return its QuiesceError instead of raising it. A timeout returns NoAnswer for `addresses`."""
    try:
        async with asyncio.timeout(timeout_s):
            return await call
    except TimeoutError:
        return NoAnswer(addresses=addresses, seconds=timeout_s, detail=f"no answer within {timeout_s:g} s")
    except QuiesceError as error:
        return error


def get_cluster_levels(nodes: NodeStatuses) -> tuple[ClusterLevel, dict[int, int]]:
    """Return the current cluster level, and the highest level that each node supports."""
    statuses = [status for _, status in nodes if isinstance(status, NodeStatus)]
    newest = max(statuses, key=lambda status: status.applied_index, default=NodeStatus())
    return newest.cluster_level, {status.node_id: status.supported_level for status in statuses}
