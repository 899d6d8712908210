"""The queries that a backup sends to the nodes.

They survey the cluster, wait for a replica to reach a state, and collect the digests that verify a snapshot.
`replicas.py` makes the decisions based on the results.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import median_low
from typing import cast

import structlog

from quiesce.client.admin import to_status_protos
from quiesce.durations import NODE_STATUS_TIMEOUT_S, POLL_S
from quiesce.errors import (
    ChecksumMismatch,
    DamagedStore,
    NoLeader,
    QuiesceError,
    Scope,
)
from quiesce.internal.v1.checkpoints_pb2 import ComputeContentIdRequest, ContentIdProgress
from quiesce.limits import LATE_READ_S
from quiesce.tasks import cancel_tasks
from quiesce.text import format_duration
from quiesce.v1.node_pb2 import (
    NODE_ROLE_LEADER,
    SERVING_STATE_CATCHING_UP,
    Member,
    NodeStatus,
    ReplicaLease,
    ServingState,
)
from quiesce_coordinator.jobs.backup.replicas import ClusterSurvey, ReplicaContentId, ReplicaStatus
from quiesce_core.base.leases import find_drain_lease, is_in_service
from quiesce_core.base.waiting import poll_until, retry
from quiesce_core.server.daemon_client import DaemonAdmin
from quiesce_core.snapshot.witnesses import count_witnesses

log = structlog.get_logger()

# A node may be unreachable for a moment, for example while it restarts.
UNREACHABLE_GRACE_S = 3.0


async def survey_cluster(nodes: DaemonAdmin) -> ClusterSurvey:
    """Return the state of all members, the leader and the leases.

    Raises:
        Unavailable: no node is reachable.
        NoLeader: none of the reachable nodes is the leader.
    """
    responses = to_status_protos(await nodes.statuses())
    statuses = {member.node_id: response for member, response in responses}
    leader = find_leader(responses)
    voters: list[ReplicaStatus] = []
    learners: list[ReplicaStatus] = []
    for member in leader.members:
        group = learners if member.learner else voters
        group.append(_build_replica_status(member, statuses.get(member.node_id), leader))
    return ClusterSurvey(
        leader.cluster_id,
        leader.node_id,
        tuple(voters),
        backup_lease=_get_active_lease(leader, leader.backup_lease),
        maintenance_lease=_get_active_lease(leader, leader.maintenance_lease),
        learners=tuple(learners),
        cluster_level=leader.cluster_level.level,
    )


async def read_majority_clock_ms(nodes: DaemonAdmin) -> int:
    """Return the median clock time of the reachable nodes in Unix milliseconds, or 0 if it is unknown.

    Raises:
        Unavailable: no node is reachable.
    """
    statuses = [status for _, status in to_status_protos(await nodes.statuses()) if isinstance(status, NodeStatus)]
    return median_low([status.clock_ms for status in statuses if status.clock_ms] or [0])


def find_leader(responses: list[tuple[Member, NodeStatus | QuiesceError]]) -> NodeStatus:
    """Return the leader's status. If several nodes claim to be the leader, the highest term wins."""
    leaders = [
        response for _, response in responses if isinstance(response, NodeStatus) and response.role == NODE_ROLE_LEADER
    ]
    if leaders:
        return max(leaders, key=lambda status: status.term)
    errors = [response for _, response in responses if isinstance(response, QuiesceError)]
    if errors and len(errors) == len(responses):
        raise errors[0]
    raise NoLeader


def _build_replica_status(
    member: Member, response: NodeStatus | QuiesceError | None, leader: NodeStatus
) -> ReplicaStatus:
    """Combine a node's own status with the leader's view of it.

    `member` is the node's entry in the leader's member list. `response` is the node's status, the error of the status
    call, or None if the node was not asked.

    In the result, `transient` means that the node is not ready but probably will be soon. `detail` describes its state
    for use in messages.
    """
    is_leader = member.node_id == leader.node_id
    healthy = serving = transient = False
    if response is None:
        detail = "has not reported its status yet"
    elif not isinstance(response, NodeStatus):
        cause = response.fields.get("detail", response.reason)
        detail = f"does not answer ({cause})"
    elif not is_leader and member.HasField("active") and not member.active:
        detail = "is reachable, but has no contact with the leader"
        transient = True
    elif response.readiness.problem:
        detail = f"is not ready: {response.readiness.problem}"
        # A node whose reads are on time again returns within seconds. So do all nodes, once the leader has recovered.
        transient = response.readiness.read_delay_ms < LATE_READ_S * 1000 or bool(leader.readiness.problem)
    elif member.lag_ms:
        detail = f"is {format_duration(member.lag_ms / 1000)} behind the leader"
    else:
        healthy = True
        serving = is_in_service(response)
        # A follower learns of the end of its drain slightly later than the leader.
        is_drain_ending = find_drain_lease(response, member.node_id) and not find_drain_lease(leader, member.node_id)
        transient = response.serving == SERVING_STATE_CATCHING_UP or bool(is_drain_ending)
        state_name = ServingState.Name(response.serving).removeprefix("SERVING_STATE_").lower().replace("_", " ")
        detail = f"is {state_name}"

    diverged = member.node_id in leader.diverged_nodes
    if diverged:
        serving = False
        detail = "has diverged"

    status = response if isinstance(response, NodeStatus) else NodeStatus()
    if is_leader or not member.HasField("match_index"):
        match_index = leader.commit_index
    else:
        # A new leader reports 0 until the node has acknowledged an entry of the new term.
        match_index = member.match_index or status.commit_index
    # Each node reports only its own backup settings, so the leader's member list does not contain them.
    backup_settings = _find_own_member(status)
    return ReplicaStatus(
        node_id=member.node_id,
        healthy=healthy,
        serving=serving,
        match_index=match_index,
        backup_priority=backup_settings.backup_priority,
        nobackup=backup_settings.nobackup,
        transient=transient,
        detail=detail,
        long_reads=status.long_reads,
        diverged=diverged,
        has_disk_problem=status.disk.full or status.disk_latency.slow or status.disk_latency.hanging,
        is_backup_replica=member.backup_replica,
    )


def _find_own_member(status: NodeStatus) -> Member:
    """Return a node's entry in its own member list. Each node reports only its own backup settings."""
    return next((member for member in status.members if member.node_id == status.node_id), Member())


def _get_active_lease(status: NodeStatus, lease: ReplicaLease) -> ReplicaLease | None:
    """Return one of the leases in a node's status, or None if it is unset or has expired."""
    return lease if lease.expires_ms > status.log_time_ms else None


async def fetch_backup_lease(nodes: DaemonAdmin) -> ReplicaLease | None:
    """Return the active backup lease according to the leader, or None."""
    leader = find_leader(to_status_protos(await nodes.statuses()))
    return _get_active_lease(leader, leader.backup_lease)


def is_in_maintenance(status: NodeStatus) -> bool:
    """Return whether an operator has drained the node that reports this status."""
    return status.HasField("maintenance_lease") and status.maintenance_lease.node_id == status.node_id


def has_returned(status: NodeStatus) -> bool:
    """Return whether a replica is back in service, as far as the backup is concerned."""
    has_other_obstacle = status.disk_latency.slow or bool(status.readiness.problem) or is_in_maintenance(status)
    return is_in_service(status) or has_other_obstacle


async def await_serving(nodes: DaemonAdmin, node_id: int) -> NodeStatus:
    """Poll a node until it serves clients again, or has another reason not to. Return its status.

    Transient errors are tolerated for `UNREACHABLE_GRACE_S`. There is no other deadline, because the caller cancels
    the wait when the step times out or the lease is lost.
    """

    async def fetch_status_if_returned() -> NodeStatus | None:
        status = await retry(
            lambda: nodes.status(node_id, timeout=UNREACHABLE_GRACE_S),
            QuiesceError,
            when=lambda error: error.retryable or error.scope is Scope.CLUSTER,
            max_pause_s=POLL_S,
            timeout_s=UNREACHABLE_GRACE_S,
        )
        return status.proto if has_returned(status.proto) else None

    return cast("NodeStatus", await poll_until(fetch_status_if_returned, POLL_S))


class ReplicaVerification:
    """Collects the digests and content ids that the other replicas have at a snapshot's log position.

    The fast path asks only for each node's stored digests, which is enough if they all match the snapshot. Otherwise
    every node reads all its records. Only a full read shows which digests are correct, because a state transfer copies
    wrong digests, so they can be in the majority.

    Args:
        nodes: the admin client for the cluster.
        node_ids: the nodes to ask.
        request: selects the checkpoint and the databases.
        majority: the number of voters that form a majority of the cluster.
        stall_s: a node is ignored after this many seconds without progress.
        on_progress: called whenever a node makes progress.
    """

    def __init__(
        self,
        nodes: DaemonAdmin,
        node_ids: Sequence[int],
        request: ComputeContentIdRequest,
        *,
        majority: int,
        stall_s: float,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self._nodes = nodes
        self._request = request
        self._majority = majority
        self._stall_s = stall_s
        self._node_ids = node_ids
        self._on_progress = on_progress
        self._progress: dict[int, ContentIdProgress] = {}

    async def collect_results(self, snapshot: ReplicaContentId, timeout_s: float) -> tuple[ReplicaContentId, ...]:
        """Return one result per node. `timeout_s` applies only to the fast path.

        A full read continues as long as the nodes make progress, because partial results could blame the wrong replica.
        """
        if not snapshot.mismatched:
            self._request.digests_suffice = True
            results = await self._ask_nodes(snapshot, timeout_s)
            if not any(_contradicts(result, snapshot) for result in results):
                # Matching digests count as a confirmation of the snapshot's content id.
                return tuple(
                    replace(result, content_id=snapshot.content_id, reason="") if _has_vote(result) else result
                    for result in results
                )
        self._request.digests_suffice = False
        return await self._ask_nodes(snapshot, math.inf)

    async def _ask_nodes(self, snapshot: ReplicaContentId, timeout_s: float) -> tuple[ReplicaContentId, ...]:
        """Query all nodes concurrently. Nodes that do not finish within `timeout_s` get a partial result.

        Nodes that have not responded at all get only NODE_STATUS_TIMEOUT_S once a majority has confirmed `snapshot`.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        last_progress = dict(self._progress)
        tasks = {node: asyncio.create_task(self._request_content_id(node)) for node in self._node_ids}
        pending = set(tasks.values())
        grace_deadline = math.inf
        try:
            while pending and (remaining_s := deadline - loop.time()) > 0:
                _, pending = await asyncio.wait(pending, timeout=min(POLL_S, remaining_s))
                if self._progress != last_progress:
                    last_progress = dict(self._progress)
                    self._on_progress()
                if not self._is_confirmed_by_majority(snapshot, tasks):
                    continue
                grace_deadline = min(grace_deadline, loop.time() + NODE_STATUS_TIMEOUT_S)
                is_any_working = any(node in self._progress for node, task in tasks.items() if task in pending)
                if loop.time() >= grace_deadline and not is_any_working:
                    break
            return tuple(self._build_result(node, task) for node, task in tasks.items())
        finally:
            await cancel_tasks(*pending)

    def _is_confirmed_by_majority(
        self, snapshot: ReplicaContentId, tasks: Mapping[int, asyncio.Task[ReplicaContentId]]
    ) -> bool:
        """Return whether the snapshot's own node and the nodes that have confirmed it so far form a majority.

        A store and its copy count once, because the silent node may be the only one that can contradict them. A learner
        does not count.
        """
        results = [self._build_result(node, task) for node, task in tasks.items() if task.done()]
        if self._request.digests_suffice:
            matching = [result for result in results if not _contradicts(result, snapshot)]
        else:
            matching = [result for result in results if result.content_id == snapshot.content_id]
        stores = [result.provenance for result in matching if _has_vote(result)]
        if not snapshot.is_learner:
            stores.append(snapshot.provenance)
        return not snapshot.mismatched and count_witnesses(stores, against="") >= self._majority

    def _build_result(self, node_id: int, task: asyncio.Task[ReplicaContentId]) -> ReplicaContentId:
        progress = self._progress.get(node_id, ContentIdProgress())
        if task.done():
            result = task.result()
        elif node_id not in self._progress:
            result = ReplicaContentId(node_id, reason="it did not respond in time")
        else:
            reason = f"it timed out after reading {progress.pages_done} of {progress.pages_total} pages"
            result = ReplicaContentId(node_id, reason=reason)
        # The digests arrive with the first report, so a node that does not finish still has a vote on them.
        return replace(
            result,
            checksum=progress.checksum,
            definitions_digest=progress.definitions_digest,
            was_diverged=progress.diverged,
            provenance=progress.provenance,
        )

    async def _request_content_id(self, node_id: int) -> ReplicaContentId:
        """Query one node, retrying transient errors. A failure is described in the result, and never raised."""
        try:
            return await retry(
                lambda: self._read_content_id_stream(node_id),
                QuiesceError,
                # A node keeps its checkpoint across a restart.
                when=lambda error: error.retryable and not isinstance(error, DamagedStore | ChecksumMismatch),
                timeout_s=self._stall_s / 2,
            )
        except DamagedStore as error:
            return ReplicaContentId(node_id, reason=error.message(), damaged=True)
        except QuiesceError as error:
            if isinstance(error, ChecksumMismatch):
                return ReplicaContentId(node_id, reason=error.message(), mismatched=True)
            log.warning("verification of a replica failed", node=node_id, error=error.message())
            return ReplicaContentId(node_id, reason=error.message())
        except Exception as error:  # any error: a backup must not fail because of verification
            log.exception("verification of a replica failed", node=node_id)
            return ReplicaContentId(node_id, reason=f"{type(error).__name__}: {error}")

    async def _read_content_id_stream(self, node_id: int) -> ReplicaContentId:
        responses = self._nodes.compute_content_id(node_id, self._request, idle_s=self._stall_s)
        progress = ContentIdProgress()
        async with contextlib.aclosing(responses):  # type: ignore[type-var]
            async for progress in responses:
                self._progress[node_id] = progress
                if self._request.digests_suffice and progress.definitions_digest and not progress.diverged:
                    # A restarted node runs a worker to get its digests. Closing the stream stops that worker.
                    return ReplicaContentId(node_id, reason="it reported only its digests")
        if not progress.content_id:
            return ReplicaContentId(node_id, reason="its worker exited without a result")
        return ReplicaContentId(node_id, progress.content_id)


def _has_vote(result: ReplicaContentId) -> bool:
    return bool(result.definitions_digest) and not result.was_diverged


def _contradicts(result: ReplicaContentId, snapshot: ReplicaContentId) -> bool:
    digests = result.checksum, result.definitions_digest
    return _has_vote(result) and digests != (snapshot.checksum, snapshot.definitions_digest)
