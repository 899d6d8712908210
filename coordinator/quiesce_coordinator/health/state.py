"""The facts from which conditions follow, and how to ask the nodes for their part."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from quiesce import reasons
from quiesce.client.admin import AsyncAdmin
from quiesce.errors import NoAnswer, NotAuthenticated, QuiesceError, Unavailable, WrongCluster
from quiesce.records.changes import ChangePosition
from quiesce.text import clock_ms
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY, CLUSTER_ROLE_STANDBY, Replication
from quiesce.v1.conditions_pb2 import ArchiveStatus, CoordinatorStatus, StandbyStatus
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.node_pb2 import SERVING_STATE_AWAITING_RESTORE, ClusterLevel, Member, NodeStatus
from quiesce.v1.snapshots_pb2 import RepositoryStatus
from quiesce_coordinator.policies.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.upkeep.results import UpkeepResults

# These import most of the coordinator, which `quiesce status` does not need.
if TYPE_CHECKING:
    from quiesce_coordinator.cluster_state.standbys import StandbyRoster
    from quiesce_coordinator.upkeep.archive_state import ArchiveState
    from quiesce_coordinator.upkeep.repository_monitor import RepositoryInventory
    from quiesce_coordinator.upkeep.window import WindowState

Result = TypeVar("Result")
NodeStatuses = Sequence[tuple[Member, NodeStatus | QuiesceError]]
# Stands for the observer among node ids.
OBSERVER = 0
# A node that takes longer counts as down. `etcdctl endpoint health` has the same limit.
NODE_STATUS_TIMEOUT_S = 5.0
# A connection that fails sooner was refused. Otherwise the attempt has timed out, which happens after a second.
_MAX_REFUSAL_S = 0.5
_RECONNECT_PAUSE_S = 0.1


class ClockOffset(NamedTuple):
    """How far a clock is ahead of another one, and by how much this value may be wrong."""

    offset_ms: float
    error_ms: float


class RepositorySpace(NamedTuple):
    """The bytes on the file system of a repository."""

    free: int
    total: int


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthState:
    """What an observer knows about a cluster. The observer is a coordinator, or a command that reaches none."""

    now_ms: int
    # The address of the coordinator. Empty: a command.
    observer: str = ""

    # Each member with its state or its error.
    nodes: NodeStatuses = ()
    # Why no node of the cluster answers.
    cluster_error: QuiesceError | None = None
    # Instead, a node answers that it waits for a restore.
    awaits_restore: bool = False
    # The role of the cluster, from the last node that answered.
    replication: Replication = field(default_factory=Replication)
    # By node id, compared with the clock of the observer.
    clocks: Mapping[int, ClockOffset] = field(default_factory=dict)
    # As backups have found them. The nodes do not know this if the backup could not record it in the log.
    diverged_nodes: Collection[int] = ()

    coordinators: Sequence[CoordinatorStatus] = ()
    # Why no coordinator runs the backups. None: one does.
    leadership_error: QuiesceError | None = None

    # Why the following facts could not be read. They are then the last known ones.
    read_error: QuiesceError | None = None
    # None: they were never read.
    policies: Sequence[BackupPolicy] | None = None
    # The names of the policies that have a heartbeat in the configuration.
    expected_policies: Collection[str] = ()
    # The setting of this name: databases that need no policy.
    databases_without_backup: Collection[str] = ()
    # The cluster was restored for staging.
    staging: bool = False
    # None: continuous backup is off, or has not begun.
    archive: ArchiveState | None = None
    # None: it was never read.
    standbys: StandbyRoster | None = None
    # Newest first.
    backups: Sequence[Job] = ()
    upkeep: UpkeepResults = field(default_factory=UpkeepResults)
    # By the name of the policy: why this coordinator cannot decode it.
    unreadable_policies: Mapping[str, str] = field(default_factory=dict)
    # The address of the repository whose archive has changes that the cluster lacks.
    diverged_archive: str = ""
    databases: Sequence[Database] = ()
    repositories: Sequence[RepositoryStatus] = ()
    # By the name of the repository: its free space, and the results of its last check.
    spaces: Mapping[str, RepositorySpace] = field(default_factory=dict)
    inventories: Mapping[str, RepositoryInventory] = field(default_factory=dict)
    windows: Mapping[str, WindowState] = field(default_factory=dict)
    # By the name of a copy: when this coordinator last saw that it had all changes.
    copies_complete_ms: Mapping[str, int] = field(default_factory=dict)

    @property
    def statuses(self) -> dict[int, NodeStatus]:
        """The states of the nodes that answered, by node id."""
        return {member.node_id: status for member, status in self.nodes if isinstance(status, NodeStatus)}

    @property
    def is_standby(self) -> bool:
        """Whether the cluster follows the archive of another one."""
        return self.replication.role == CLUSTER_ROLE_STANDBY

    @property
    def standby_lag_ms(self) -> int:
        """The age of a standby's state, and 0 for another cluster."""
        return max(self.now_ms - self.replication.cursor.time_ms, 0) if self.is_standby else 0

    @property
    def expected_standbys(self) -> int:
        """The number of standbys that must report. A cluster that was replaced needs none."""
        return self.standbys.expected if self.standbys and not self.replication.successor_id else 0

    @property
    def last_change(self) -> ChangePosition | None:
        """The position of the newest change, or None if no node with a change log has answered."""
        change_logs = (status.change_log for status in self.statuses.values() if status.change_log.enabled)
        return max((ChangePosition.from_message(change_log.last) for change_log in change_logs), default=None)

    @property
    def has_leader(self) -> bool:
        """Whether a node that answered knows a leader."""
        return any(status.leader_id for status in self.statuses.values())


def build_archive_status(state: HealthState) -> ArchiveStatus | None:
    """Return the window and the lag of continuous backup in each repository, or None if no policy has it."""
    if state.is_standby or (policy := find_continuous_policy(state.policies or ())) is None:
        return None
    last_change = state.last_change
    statuses: list[ArchiveStatus] = []
    for name in policy.repositories:
        status = ArchiveStatus.FromString(state.windows[name].status if name in state.windows else b"")
        status.policy = policy.spec.name
        status.repository = name
        is_complete = last_change is not None and last_change <= ChangePosition.from_message(status.archived)
        if state.archive is not None and (state.diverged_archive or not is_complete):
            status.lag_ms = max(state.archive.compute_delay_ms(state.now_ms), 1)
            if statuses:
                ends_ms = (period.end_ms for period in status.periods if not period.gap)
                complete_ms = max(state.archive.since_ms, state.copies_complete_ms.get(name, 0), *ends_ms)
                status.lag_ms = max(status.lag_ms, state.now_ms - complete_ms)
        statuses.append(status)
    statuses[0].copies.extend(statuses[1:])
    return statuses[0]


def build_standby_statuses(state: HealthState) -> list[StandbyStatus]:
    """Return the role and the lag of each standby of a primary."""
    statuses = []
    for standby in state.standbys.list_current(state.now_ms) if state.standbys else ():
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


async def fetch_node_state(admin: AsyncAdmin, addresses: Sequence[str], cluster_id: str | None) -> HealthState:
    """Return a state with only the facts of the nodes. Each node has NODE_STATUS_TIMEOUT_S to answer.

    All `addresses` are asked at once, so that a node that hangs does not hide the others. Their answers name the other
    members. Only nodes of `cluster_id` count. None: those of the first cluster that answers.
    """
    answers: dict[str, NodeStatus | QuiesceError] = {}
    clocks: dict[int, ClockOffset] = {}
    statuses: dict[int, NodeStatus] = {}
    asked_addresses: set[str] = set()

    def start_asking(new_addresses: Iterable[str]) -> None:
        for address in {*new_addresses} - asked_addresses:
            asked_addresses.add(address)
            tasks.create_task(ask_node(address))

    async def ask_node(address: str) -> None:
        nonlocal cluster_id
        began_ms = clock_ms()
        status = await await_result_or_error(_fetch_status(admin, address), address, NODE_STATUS_TIMEOUT_S)
        ended_ms = clock_ms()
        if isinstance(status, NodeStatus):
            cluster_id = cluster_id or status.cluster_id
            if status.cluster_id and status.cluster_id == cluster_id:
                statuses[status.node_id] = status
                start_asking(member.address for member in status.members if member.node_id not in statuses)
                if status.clock_ms:
                    offset_ms = status.clock_ms - (began_ms + ended_ms) / 2
                    clocks[status.node_id] = ClockOffset(offset_ms, (ended_ms - began_ms) / 2)
        answers[address] = status

    def explain_absence(address: str) -> QuiesceError:
        return _explain_absence(address, answers[address], cluster_id, has_members=bool(statuses))

    async with asyncio.TaskGroup() as tasks:
        start_asking(addresses)
    if not statuses:
        errors = [explain_absence(address) for address in addresses]
        # A refusal says more than the silence of another node.
        return HealthState(
            now_ms=clock_ms(),
            cluster_error=max(errors, key=lambda error: isinstance(error, NotAuthenticated | WrongCluster)),
            awaits_restore=any(map(_awaits_restore, answers.values())),
        )
    newest_status = max(statuses.values(), key=lambda status: status.applied_index)
    members = sorted(newest_status.members, key=lambda member: member.node_id)
    nodes = [(member, statuses.get(member.node_id) or explain_absence(member.address)) for member in members]
    return HealthState(now_ms=clock_ms(), nodes=nodes, clocks=clocks, replication=newest_status.replication)


def _explain_absence(
    address: str, answer: NodeStatus | QuiesceError, cluster_id: str | None, *, has_members: bool
) -> QuiesceError:
    """Return why an answer is not that of a member. `has_members`: other nodes of the cluster have answered."""
    if isinstance(answer, QuiesceError):
        return answer
    if answer.cluster_id and cluster_id and not has_members:
        return WrongCluster(actual=answer.cluster_id, expected=cluster_id)
    if has_members and cluster_id in answer.prepared_cluster_ids:
        return reasons.awaiting_restore(node_id=answer.node_id)
    if answer.cluster_id:
        detail = f"{address} is node {answer.node_id} of cluster {answer.cluster_id}"
    else:
        detail = f"{address} waits for {'a restore' if _awaits_restore(answer) else 'the other initial members'}"
    return NoAnswer(addresses=address, seconds=NODE_STATUS_TIMEOUT_S, detail=detail)


async def _fetch_status(admin: AsyncAdmin, address: str) -> NodeStatus:
    """Return the state of a node. If the node is slow to accept the connection, try again until cancelled."""
    began_s = time.monotonic()
    while True:
        try:
            return (await admin.status(address)).proto
        except Unavailable:
            if time.monotonic() - began_s < _MAX_REFUSAL_S:
                raise
        await asyncio.sleep(_RECONNECT_PAUSE_S)


def _awaits_restore(answer: NodeStatus | QuiesceError) -> bool:
    return isinstance(answer, NodeStatus) and answer.serving == SERVING_STATE_AWAITING_RESTORE


def compute_clock_skews(clocks: Mapping[int, ClockOffset]) -> dict[int, ClockOffset]:
    """Compare the clock of each node, and that of `OBSERVER`, with their median.

    The observer takes part, because two clocks have no majority.
    """
    clocks = {**clocks, OBSERVER: ClockOffset(0, 0)}
    median_offset_ms = median(clock.offset_ms for clock in clocks.values())
    # A slow answer makes the median uncertain, too.
    median_error_ms = median(clock.error_ms for clock in clocks.values())
    return {
        node: ClockOffset(clock.offset_ms - median_offset_ms, clock.error_ms + median_error_ms)
        for node, clock in clocks.items()
    }


async def await_result_or_error(call: Awaitable[Result], addresses: str, timeout_s: float) -> Result | QuiesceError:
    """Return the result of a call or its error, after `timeout_s` at most."""
    try:
        async with asyncio.timeout(timeout_s):
            return await call
    except TimeoutError:
        return NoAnswer(addresses=addresses, seconds=timeout_s, detail=f"no answer within {timeout_s:g} s")
    except QuiesceError as error:
        return error


def get_cluster_levels(nodes: NodeStatuses) -> tuple[ClusterLevel, dict[int, int]]:
    """Return the level of the cluster, and the level that each node supports."""
    statuses = [status for _, status in nodes if isinstance(status, NodeStatus)]
    newest = max(statuses, key=lambda status: status.applied_index, default=NodeStatus())
    return newest.cluster_level, {status.node_id: status.supported_level for status in statuses}
