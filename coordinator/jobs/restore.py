"""Restores a snapshot into all nodes of a new cluster at once."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Sequence

from quiesce import reasons
from quiesce.errors import InvalidRequest, QuiesceError, Unavailable
from quiesce.v1.node_pb2 import (
    SERVING_STATE_AWAITING_RESTORE,
    Member,
    NodeStatus,
    RestoreExclusions,
    RestoreNodeRequest,
    RestorePlan,
    RestoreProgress,
)
from quiesce.v1.snapshot_pb2 import RestoreSnapshotRequest
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.server.daemon_client import DaemonAdmin
from quiesce_core.snapshot.manifest import Manifest

STATUS_TIMEOUT_S = 5.0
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


async def check_awaiting_restore(nodes: DaemonAdmin, members: Sequence[Member]) -> list[NodeStatus]:
    """Check that every member waits for a restore, before any of them is changed. Return their statuses.

    Raises:
        NotAwaitingRestore: a node holds data.
        InvalidRequest: a node has a different id than the request says, or the nodes name different clusters.
        Unavailable: a node does not answer.
    """

    async def check_member(member: Member) -> NodeStatus:
        status = await nodes.status(member.address, timeout_s=STATUS_TIMEOUT_S)
        if status.serving != SERVING_STATE_AWAITING_RESTORE:
            raise reasons.not_awaiting_restore(node_id=status.node_id, address=member.address)
        if status.node_id != member.node_id:
            detail = f"the node at {member.address} has the id {status.node_id}, not {member.node_id}"
            raise InvalidRequest(detail=detail)
        return status

    statuses = await asyncio.gather(*(check_member(member) for member in members))
    names = [status.cluster_name for status in statuses]
    if len(set(names)) > 1:
        raise InvalidRequest(detail=f"all nodes need the same cluster_id in their configuration, not {names}")
    return statuses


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


def plan_restore(request: RestoreSnapshotRequest, manifest: Manifest, statuses: Sequence[NodeStatus]) -> RestorePlan:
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


async def restore_cluster(
    nodes: DaemonAdmin, request: RestoreNodeRequest, *, idle_s: float
) -> AsyncIterator[RestoreProgress]:
    """Load the snapshot into all members, and yield the progress of each. The last item of each member is `done`.

    A slow reader misses intermediate items, but never the last one. All members stop if the caller leaves the
    iteration, or if one member fails. The first failure is raised.
    """
    latest: dict[int, RestoreProgress] = {}
    changed = asyncio.Event()

    async def restore_member(member: Member) -> None:
        async with contextlib.aclosing(_restore_node(nodes, member, request, idle_s)) as progresses:
            async for progress in progresses:
                progress.node_id = member.node_id
                latest[member.node_id] = progress
                changed.set()

    tasks = [asyncio.create_task(restore_member(member)) for member in request.members]
    for task in tasks:
        task.add_done_callback(lambda _: changed.set())
    try:
        while True:
            # Clear the event before reading the state, so that a later change starts another round.
            changed.clear()
            running = [task for task in tasks if not task.done()]
            for task in tasks:
                if task.done():
                    task.result()
            for node_id in sorted(latest):
                yield latest.pop(node_id)
            if not running:
                return
            await changed.wait()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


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
                    status = await nodes.status(member.address, timeout_s=STATUS_TIMEOUT_S)
                    return status if status.cluster_id == cluster_id else None
                await asyncio.sleep(_POLL_INTERVAL_S)
    return None
