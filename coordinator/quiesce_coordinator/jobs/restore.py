"""Restores a snapshot into all nodes of a new cluster at once, or into those that an earlier restore did not finish.

The coordinator stores nothing about a restore. Before any node loads, each one records the id of the new cluster. A
node that has finished records its request. So the statuses of the nodes say what is left to do, and with which request.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Collection, Sequence
from dataclasses import dataclass, field

from quiesce import reasons
from quiesce.errors import InvalidRequest, QuiesceError, Unavailable, is_error
from quiesce.records.changes import ChangePosition
from quiesce.v1.node_pb2 import (
    SERVING_STATE_AWAITING_RESTORE,
    Member,
    NodeStatus,
    RestoreExclusions,
    RestoreNodeRequest,
    RestorePlan,
    RestoreProgress,
)
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce_coordinator.jobs.restore_texts import describe_partial_cluster, format_finish_command
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.server.daemon_client import DaemonAdmin
from quiesce_core.snapshot.lineage import generate_cluster_id
from quiesce_core.snapshot.manifest import Manifest

STATUS_TIMEOUT_S = 5.0
_PREPARE_TIMEOUT_S = 60.0
# How long a node may take to start as a member, after its connection broke.
CONFIRM_TIMEOUT_S = 15.0
_POLL_INTERVAL_S = 0.2


def check_members(members: Sequence[Member]) -> None:
    """Check the list of members for the new cluster.

    Raises:
        InvalidRequest: it is empty, or a member has no id or address, or the same one as another member.
    """
    if not members:
        raise InvalidRequest(detail="a restore needs at least one member: the id and the address of a new node")
    for field_name, values in (
        ("id", [member.node_id for member in members]),
        ("address", [member.address for member in members]),
    ):
        if len(set(values)) < len(values) or not all(values):
            raise InvalidRequest(detail=f"each member needs a different {field_name}, not {values}")


@dataclass(slots=True)
class NewMembers:
    """The members of a new cluster before a restore, by node id."""

    waiting: dict[int, NodeStatus] = field(default_factory=dict)
    # The request with which some members have finished an earlier restore. None: all members wait.
    earlier_request: RestoreNodeRequest | None = None
    finished_ids: set[int] = field(default_factory=set)
    # Only with `earlier_request`: why other members cannot finish now.
    errors: dict[int, QuiesceError] = field(default_factory=dict)


async def survey_new_members(nodes: DaemonAdmin, members: Sequence[Member]) -> NewMembers:
    """Check that every member waits for a restore, or that those which wait can finish an earlier one.

    Raises:
        NotAwaitingRestore: a node holds other data, or no node waits.
        NodeNotPrepared: the only nodes that wait are not part of the earlier restore.
        InvalidRequest: a node has a different id than the request says, or the nodes name different clusters.
        Unavailable: a node does not answer, and no node can finish an earlier restore.
    """
    survey = NewMembers()
    restored: dict[str, NodeStatus] = {}

    async def ask_member(member: Member) -> NodeStatus | QuiesceError:
        try:
            return (await nodes.status(member.address, timeout=STATUS_TIMEOUT_S)).proto
        except QuiesceError as error:
            return error

    for member, status in zip(members, await asyncio.gather(*map(ask_member, members)), strict=True):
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
        raise InvalidRequest(detail=f"all nodes need the same cluster_id in their configuration, not {names}")
    if restored:
        _adopt_earlier_restore(survey, restored)
    if survey.errors and not (restored and survey.waiting):
        raise survey.errors[min(survey.errors)]
    return survey


def _adopt_earlier_restore(survey: NewMembers, restored: dict[str, NodeStatus]) -> None:
    """Complete a survey with the nodes that have data, given by their addresses."""
    requests = (status.restored_by for status in restored.values() if status.HasField("restored_by"))
    earlier = next(requests, None)
    for address, status in restored.items():
        if earlier is None or status.cluster_id != earlier.cluster_id or not (survey.waiting or survey.errors):
            raise reasons.not_awaiting_restore(node_id=status.node_id, address=address)
    assert earlier is not None  # noqa: S101 - the loop has checked it
    survey.earlier_request = earlier
    survey.finished_ids = {status.node_id for status in restored.values()}
    for node_id, status in list(survey.waiting.items()):
        if earlier.cluster_id not in status.prepared_cluster_ids:
            del survey.waiting[node_id]
            survey.errors[node_id] = reasons.node_not_prepared(node_id=node_id, cluster_id=earlier.cluster_id)


def choose_node_request(wanted: RestoreNodeRequest, survey: NewMembers) -> RestoreNodeRequest:
    """Return the request for the waiting nodes: `wanted` with a new cluster id, or that of the earlier restore.

    The earlier restore may continue from another repository, if that has a copy of the snapshot.

    Raises:
        RestoreDiffers: `wanted` would give the waiting nodes other data than the finished nodes have.
    """
    request = RestoreNodeRequest()
    if (earlier := survey.earlier_request) is None:
        request.CopyFrom(wanted)
        request.cluster_id = generate_cluster_id()
        return request
    if _describe_restored_state(wanted) != _describe_restored_state(earlier):
        state = describe_partial_cluster(survey.finished_ids, len(earlier.members))
        raise reasons.restore_differs(state=state, command=format_finish_command(earlier))
    request.CopyFrom(earlier)
    request.repository = wanted.repository
    request.repository_name = wanted.repository_name
    request.protection.CopyFrom(wanted.protection)
    return request


def _describe_restored_state(request: RestoreNodeRequest) -> dict[str, object]:
    """Return all values of a request on which the restored data depends."""
    return {
        "snapshot": (request.snapshot_id, request.content_id),
        "until": ChangePosition.from_until(request),
        "without_databases": set(request.exclusions.databases),
        "without_indexes": set(request.exclusions.indexes),
        "with_users": request.with_users,
        "staging": request.exclusions.staging,
        "standby": request.HasField("standby"),
    }


def check_standby_base(repository: Repository, manifest: Manifest, exclusions: RestoreExclusions) -> None:
    """Check that a standby can begin with a snapshot.

    Raises:
        InvalidRequest: it would lack a database or an index, or there is no archive.
        ChangesNotArchived, ChangesDoNotFit: the archive does not continue the snapshot.
    """
    if exclusions.databases or exclusions.indexes or not manifest.complete:
        raise InvalidRequest(detail="a standby needs a snapshot of all databases, and leaves out no database or index")
    archive = Archive(repository, manifest.timeline_id)
    if archive.find_last_number() is None:
        raise InvalidRequest(
            detail=f"repository {repository.location} has no archive for a standby to follow. Turn on continuous "
            "backup on the primary: see `--continuous` in `quiesce policies update --help`"
        )
    archive.check_base(manifest)


def plan_restore(request: RestoreSnapshotRequest, manifest: Manifest, statuses: Collection[NodeStatus]) -> RestorePlan:
    """Decide whether the waiting nodes load the users. All of them do, or none: replicas must be equal.

    Raises:
        StagingSharesAuthority: certificates of the snapshot's cluster would be valid in a staging cluster.
    """
    staging = request.staging or any(status.staging for status in statuses)
    for status in statuses:
        if staging and not set(status.authority_fingerprints).isdisjoint(manifest.authority_fingerprints):
            raise reasons.staging_shares_authority(node_id=status.node_id, cluster=manifest.cluster_name)
    with_users = manifest.user_table is not None and not (staging or request.exclusions.users)
    return RestorePlan(with_users=with_users, staging=staging)


def build_node_exclusions(request: RestoreSnapshotRequest, plan: RestorePlan) -> RestoreExclusions:
    """Return what the nodes leave out. A damaged user table does not stop a restore that needs no users."""
    exclusions = request.exclusions
    return RestoreExclusions(
        databases=exclusions.databases,
        indexes=exclusions.indexes,
        users=exclusions.users or plan.staging,
        staging=plan.staging,
    )


async def restore_waiting_nodes(
    nodes: DaemonAdmin, request: RestoreNodeRequest, survey: NewMembers, *, idle_s: float
) -> AsyncGenerator[RestoreProgress, None]:
    """Load the snapshot into the waiting members, and yield the progress of each.

    The last item of each member is `done`, or has a `failure`. A slow reader misses intermediate items, but never the
    last one. If a member fails, the others continue, because a quorum of them can serve without it. All members stop
    if the caller leaves the iteration.

    Raises:
        RestoreIncomplete: some members have finished, and others have not.
        RestoreRunning: another command restores a member.
        QuiesceError: no member has finished. This is the first failure.
    """
    members = [member for member in request.members if member.node_id in survey.waiting]
    members.sort(key=lambda member: member.node_id)
    if survey.earlier_request is None:
        for member in members:
            await nodes.prepare_restore(member.address, request.cluster_id, timeout_s=_PREPARE_TIMEOUT_S)
    loads = _NodeLoads(nodes, request, idle_s)
    async with contextlib.aclosing(loads):
        # Take the nodes one after another, like locks. Of two commands at once, the later one then gets none.
        for member in members:
            await loads.start(member)
        while progresses := await loads.wait_for_progress():
            for progress in progresses:
                yield progress
    if errors := loads.errors | survey.errors:
        raise _build_restore_error(request, survey.finished_ids | loads.finished_ids, errors)


class _NodeLoads:
    """The calls of Restore to the members. Its methods raise the errors that must stop all members."""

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
        """Start the load of a member, and wait until the member has accepted it or has failed."""
        self._tasks.append(asyncio.create_task(self._load(member)))
        self._tasks[-1].add_done_callback(lambda _: self._changed.set())
        while member.node_id not in self._unread:
            await self._wait_for_change()

    async def wait_for_progress(self) -> list[RestoreProgress]:
        """Return the new progress of the members, or nothing when all loads have ended."""
        self._raise_task_errors()
        while not self._unread and not all(task.done() for task in self._tasks):
            await self._wait_for_change()
        return [self._unread.pop(node_id) for node_id in sorted(self._unread)]

    async def aclose(self) -> None:
        """Stop the loads that still run."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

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
            if is_error(error, reasons.restore_running, reasons.not_awaiting_restore):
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
    causes = (f"Node {node_id} has failed: {error.message().rstrip('.')}" for node_id, error in sorted(errors.items()))
    return reasons.restore_incomplete(
        state=describe_partial_cluster(finished_ids, len(request.members)),
        detail=". ".join(causes),
        command=format_finish_command(request),
    )


async def _restore_node(
    nodes: DaemonAdmin, member: Member, request: RestoreNodeRequest, idle_s: float
) -> AsyncGenerator[RestoreProgress, None]:
    """Load the snapshot into one member, and yield its progress. The last item is `done`."""
    progress = RestoreProgress()
    responses = nodes.restore_node(member.address, request, idle_s=idle_s)
    try:
        async with contextlib.aclosing(responses):  # type: ignore[type-var]
            async for progress in responses:
                yield progress
                if progress.done:
                    return
    except Unavailable:
        # A node that has finished closes its connections, and gRPC may then drop the last messages.
        if await _fetch_restored_status(nodes, member, request.cluster_id) is None:
            raise
        final = RestoreProgress(done=True)
        final.MergeFrom(progress)
        final.exclusions.CopyFrom(request.exclusions)
        yield final
    else:
        raise QuiesceError(detail=f"node {member.node_id} ended before the restore was complete")


async def _fetch_restored_status(nodes: DaemonAdmin, member: Member, cluster_id: str) -> NodeStatus | None:
    """Return the status of a node that runs in the new cluster. Return None if it does not, or does not answer.

    Only this restore has the cluster's random id, and a node stores the id after all data.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CONFIRM_TIMEOUT_S):
            while True:
                with contextlib.suppress(QuiesceError):
                    status = (await nodes.status(member.address, timeout=STATUS_TIMEOUT_S)).proto
                    return status if status.cluster_id == cluster_id else None
                await asyncio.sleep(_POLL_INTERVAL_S)
    return None
