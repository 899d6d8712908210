"""Restores a snapshot into all nodes of a new cluster in parallel, or finishes an interrupted restore.

Unlike a job, a restore has no state that the coordinator stores. Instead, every node records the new cluster id before
any node starts loading, and a node that finishes also records its restore request. The node statuses therefore show
which nodes still need the data, and which request to send them.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial

from quiesce.durations import FAST_POLL_S, NODE_STATUS_TIMEOUT_S
from quiesce.errors import (
    InvalidRequest,
    NodeNotPrepared,
    NotAwaitingRestore,
    QuiesceError,
    RestoreDiffers,
    RestoreIncomplete,
    RestoreRunning,
    Unavailable,
)
from quiesce.records.changes import ChangePosition
from quiesce.tasks import ask_all, cancel_tasks
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY, StandbySource
from quiesce.v1.node_pb2 import (
    SERVING_STATE_AWAITING_RESTORE,
    Member,
    NodeStatus,
    RestoreNodeRequest,
    RestoreProgress,
)
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce_coordinator.jobs.restore_texts import describe_partial_cluster, format_finish_command
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_core.base.waiting import retry
from quiesce_core.repository.snapshots.restore_plan import PlannedRestore
from quiesce_core.server.daemon_client import DaemonAdmin
from quiesce_core.snapshot.lineage import generate_cluster_id

# How long to wait for a node to come back as a cluster member after its connection broke.
CONFIRM_TIMEOUT_S = 15.0


def check_members(members: Sequence[Member]) -> None:
    """Check the list of members for the new cluster.

    Raises:
        InvalidRequest: the list is empty, or an id or address is missing or duplicated.
    """
    if not members:
        raise InvalidRequest(detail="a restore needs at least one member; specify the id and address of each new node")
    for field_name, values in (
        ("id", [member.node_id for member in members]),
        ("address", [member.address for member in members]),
    ):
        if len(set(values)) < len(values) or not all(values):
            raise InvalidRequest(detail=f"each member must have a unique {field_name}, but got {values}")


@dataclass(slots=True)
class NewMembers:
    """The state of a new cluster's members before a restore. The dictionaries are keyed by node id."""

    waiting: dict[int, NodeStatus] = field(default_factory=dict)
    # The request of an earlier restore that some members finished, or None if all members are waiting.
    earlier_request: RestoreNodeRequest | None = None
    finished_ids: set[int] = field(default_factory=set)
    # Whether the earlier restore created a standby, which has been promoted since.
    is_promoted: bool = False
    # The members that cannot finish the earlier restore now, with the reason. Empty without `earlier_request`.
    errors: dict[int, QuiesceError] = field(default_factory=dict)


async def survey_new_members(nodes: DaemonAdmin, members: Sequence[Member]) -> NewMembers:
    """Query the members of a new cluster, and sort them into waiting, already restored, and failed.

    A new restore requires every member to be waiting. To finish an earlier restore, one waiting member is enough.

    Raises:
        NotAwaitingRestore: a node holds unrelated data, or no node is waiting.
        NodeNotPrepared: none of the waiting nodes took part in the earlier restore.
        InvalidRequest: a node's id differs from the request, or the nodes have different cluster names or versions.
        Unavailable: a node is unreachable, and there is no earlier restore that another node could finish.
    """
    survey = NewMembers()
    restored: dict[str, NodeStatus] = {}

    async def fetch_status(address: str) -> NodeStatus:
        return (await nodes.status(address, timeout=NODE_STATUS_TIMEOUT_S)).proto

    statuses = await ask_all((member.address for member in members), fetch_status)
    for member in members:
        status = statuses[member.address]
        if isinstance(status, QuiesceError):
            survey.errors[member.node_id] = status
        elif status.node_id != member.node_id:
            detail = f"the node at {member.address} has the id {status.node_id}, not {member.node_id}"
            raise InvalidRequest(detail=detail)
        elif status.serving == SERVING_STATE_AWAITING_RESTORE:
            survey.waiting[member.node_id] = status
        else:
            restored[member.address] = status

    names = [status.cluster_name for status in survey.waiting.values()]
    if len(set(names)) > 1:
        raise InvalidRequest(detail=f"all nodes must be configured with the same cluster_id, but found {names}")
    # Each node chooses the level of its restored store, and all must choose the same.
    levels = {node_id: status.supported_level for node_id, status in survey.waiting.items()}
    if len(set(levels.values())) > 1:
        raise InvalidRequest(detail=f"all nodes must run the same version, but their highest levels are {levels}")

    if restored:
        # Raises unless all nodes that hold data come from one unfinished restore.
        _adopt_earlier_restore(survey, restored)
    can_finish_earlier_restore = bool(restored and survey.waiting)
    if survey.errors and not can_finish_earlier_restore:
        raise survey.errors[min(survey.errors)]
    return survey


def _adopt_earlier_restore(survey: NewMembers, restored: dict[str, NodeStatus]) -> None:
    """Update `survey` to continue an earlier restore. `restored` maps addresses to the nodes that already hold data.

    Raises:
        NotAwaitingRestore: these nodes do not all come from one restore, or that restore is already complete.
    """
    requests = (status.restored_by for status in restored.values() if status.HasField("restored_by"))
    earlier = next(requests, None)
    has_unfinished_members = bool(survey.waiting or survey.errors)
    for address, status in restored.items():
        if earlier is None or status.cluster_id != earlier.cluster_id or not has_unfinished_members:
            raise NotAwaitingRestore(node_id=status.node_id, address=address)
    assert earlier is not None  # noqa: S101 - checked in the loop above

    survey.earlier_request = earlier
    survey.finished_ids = {status.node_id for status in restored.values()}
    has_primary = any(status.replication.role == CLUSTER_ROLE_PRIMARY for status in restored.values())
    survey.is_promoted = earlier.HasField("standby") and has_primary
    # An empty node with no record of the restore may be a member that lost its disk, so it must not rejoin this way.
    for node_id, status in list(survey.waiting.items()):
        if earlier.cluster_id not in status.prepared_cluster_ids:
            del survey.waiting[node_id]
            survey.errors[node_id] = NodeNotPrepared(node_id=node_id, cluster_id=earlier.cluster_id)


def build_node_request(
    plan: PlannedRestore, repository: RepositoryHandle, request: RestoreSnapshotRequest
) -> RestoreNodeRequest:
    """Return the request that makes a node load the planned data. `choose_node_request` adds the cluster id."""
    snapshot = plan.snapshot
    node_request = RestoreNodeRequest(
        repository=repository.address_with_profile,
        repository_name=repository.name,
        protection=plan.repository.protection.to_message(),
        snapshot_id=snapshot.snapshot_id,
        content_id=snapshot.content_id,
        members=request.members,
        exclusions=plan.exclusions,
        with_users=plan.with_users,
        until=None if plan.until is None else plan.until.to_message(),
    )
    if request.standby:
        source = StandbySource(
            cluster_id=snapshot.cluster_id,
            timeline_id=snapshot.timeline_id,
            repository=repository.name,
            with_users=plan.with_users,
            staging=plan.exclusions.staging,
        )
        node_request.standby.CopyFrom(source)
    return node_request


def choose_node_request(new_request: RestoreNodeRequest, survey: NewMembers) -> RestoreNodeRequest:
    """Return the request to send to the waiting nodes.

    For a new restore, this is `new_request` with a new cluster id. To finish an earlier restore, it is the earlier
    request, but with the repository from `new_request`, so that the restore can continue from a copy of the snapshot.

    Raises:
        RestoreDiffers: `new_request` would restore different data than the finished nodes already hold.
    """
    request = RestoreNodeRequest()
    if (earlier := survey.earlier_request) is None:
        request.CopyFrom(new_request)
        request.cluster_id = generate_cluster_id()
        return request

    if _describe_restored_state(new_request) != _describe_restored_state(earlier):
        state = describe_partial_cluster(survey.finished_ids, len(earlier.members))
        raise RestoreDiffers(state=state, command=format_finish_command(earlier))
    request.CopyFrom(earlier)
    request.repository = new_request.repository
    request.repository_name = new_request.repository_name
    request.protection.CopyFrom(new_request.protection)
    return request


def _describe_restored_state(request: RestoreNodeRequest) -> dict[str, object]:
    """Return the request fields that determine the restored data, for comparing two requests."""
    return {
        "snapshot": (request.snapshot_id, request.content_id),
        "until": ChangePosition.from_until(request),
        "without_databases": set(request.exclusions.databases),
        "without_indexes": set(request.exclusions.indexes),
        "with_users": request.with_users,
        "without_revocations": request.exclusions.revocations,
        "staging": request.exclusions.staging,
        "standby": request.HasField("standby"),
    }


async def restore_waiting_nodes(
    nodes: DaemonAdmin, request: RestoreNodeRequest, survey: NewMembers, *, idle_s: float
) -> AsyncGenerator[RestoreProgress]:
    """Restore the snapshot into all waiting members in parallel, and yield their progress reports.

    The last report from each member has either `done` or `failure` set. A slow reader misses intermediate reports, but
    never the last one. If a member fails, the others continue, because a quorum can serve without it. Closing the
    generator stops all members.

    Raises:
        RestoreIncomplete: only some of the members finished.
        RestoreRunning: another restore is already running on a member.
        QuiesceError: the first failure, if no member finished.
    """
    members = [member for member in request.members if member.node_id in survey.waiting]
    members.sort(key=lambda member: member.node_id)
    if survey.earlier_request is None:
        # Record the new cluster id on every node before any node loads, so that an interrupted restore can be finished.
        for member in members:
            await nodes.prepare_restore(member.address, request.cluster_id, timeout_s=idle_s)

    loads = _NodeLoads(nodes, request, idle_s)
    async with contextlib.aclosing(loads):
        # Claim the nodes in id order, like locks. If two restores run concurrently, the later one then gets no node.
        for member in members:
            await loads.start(member)
        while progresses := await loads.wait_for_progress():
            for progress in progresses:
                yield progress

    if errors := loads.errors | survey.errors:
        raise _build_restore_error(request, survey.finished_ids | loads.finished_ids, errors)


class _NodeLoads:
    """Runs the concurrent Restore calls to the members.

    The failure of a single member is collected in `errors`. Errors that must stop all members are raised.
    """

    def __init__(self, nodes: DaemonAdmin, request: RestoreNodeRequest, idle_s: float) -> None:
        self._nodes = nodes
        self._request = request
        self._idle_s = idle_s
        self._tasks: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()
        # By node id: the latest progress that `wait_for_progress` has not returned yet.
        self._unread: dict[int, RestoreProgress] = {}
        self.finished_ids: set[int] = set()
        self.errors: dict[int, QuiesceError] = {}

    async def start(self, member: Member) -> None:
        """Start restoring a member, and wait until it has accepted the call or failed."""
        self._tasks.append(asyncio.create_task(self._load(member)))
        self._tasks[-1].add_done_callback(lambda _: self._changed.set())
        while member.node_id not in self._unread:
            await self._wait_for_change()

    async def wait_for_progress(self) -> list[RestoreProgress]:
        """Wait for new progress reports, and return them. Return an empty list once all calls have finished."""
        self._raise_task_errors()
        while not self._unread and not all(task.done() for task in self._tasks):
            await self._wait_for_change()
        return [self._unread.pop(node_id) for node_id in sorted(self._unread)]

    async def aclose(self) -> None:
        """Cancel the calls that are still running."""
        await cancel_tasks(*self._tasks)

    async def _wait_for_change(self) -> None:
        await self._changed.wait()
        self._changed.clear()
        self._raise_task_errors()

    def _raise_task_errors(self) -> None:
        for task in self._tasks:
            if task.done():
                task.result()

    async def _load(self, member: Member) -> None:
        try:
            async with contextlib.aclosing(_restore_node(self._nodes, member, self._request, self._idle_s)) as stream:
                async for progress in stream:
                    progress.node_id = member.node_id
                    self._unread[member.node_id] = progress
                    self._changed.set()
        except QuiesceError as error:
            if isinstance(error, RestoreRunning | NotAwaitingRestore):
                raise
            self.errors[member.node_id] = error
            self._unread[member.node_id] = RestoreProgress(node_id=member.node_id, failure=error.message())
        else:
            self.finished_ids.add(member.node_id)


def _build_restore_error(
    request: RestoreNodeRequest, finished_ids: Collection[int], errors: dict[int, QuiesceError]
) -> QuiesceError:
    if not finished_ids:
        return next(iter(errors.values()))
    causes = (f"Node {node_id} failed: {error.message().rstrip('.')}" for node_id, error in sorted(errors.items()))
    return RestoreIncomplete(
        state=describe_partial_cluster(finished_ids, len(request.members)),
        detail=". ".join(causes),
        command=format_finish_command(request),
    )


async def _restore_node(
    nodes: DaemonAdmin, member: Member, request: RestoreNodeRequest, idle_s: float
) -> AsyncGenerator[RestoreProgress]:
    """Restore the snapshot into one member, and yield its progress. The last report has `done` set."""
    progress = RestoreProgress()
    responses = nodes.restore_node(member.address, request, idle_s=idle_s)
    try:
        async with contextlib.aclosing(responses):  # type: ignore[type-var]
            async for progress in responses:
                yield progress
                if progress.done:
                    return
    except Unavailable:
        # A node closes its connections when it finishes, and gRPC may then drop the last messages. If the node is
        # running in the new cluster, the restore succeeded, so build the final report here.
        if await _fetch_restored_status(nodes, member, request.cluster_id) is None:
            raise
        final = RestoreProgress(done=True)
        final.MergeFrom(progress)
        final.exclusions.CopyFrom(request.exclusions)
        yield final
    else:
        raise QuiesceError(detail=f"node {member.node_id} closed the stream before the restore was complete")


async def _fetch_restored_status(nodes: DaemonAdmin, member: Member, cluster_id: str) -> NodeStatus | None:
    """Return a node's status if it is running in the new cluster, or None if it is not or stays unreachable.

    A matching cluster id proves success, because the id is unique to this restore, and a node stores it last.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CONFIRM_TIMEOUT_S):
            fetch_status = partial(nodes.status, member.address, timeout=NODE_STATUS_TIMEOUT_S)
            status = (await retry(fetch_status, QuiesceError, max_pause_s=FAST_POLL_S)).proto
            return status if status.cluster_id == cluster_id else None
    return None
