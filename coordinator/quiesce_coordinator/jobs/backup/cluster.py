"""What a backup asks the nodes: the state of the cluster, and the content ids of the replicas."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_low

import structlog

from quiesce import reasons
from quiesce.client.admin import to_status_protos
from quiesce.errors import (
    DamagedStore,
    DeadlineExceeded,
    NoLeader,
    QuiesceError,
    RepositoryUnreachable,
    Scope,
    Unavailable,
    is_error,
)
from quiesce.internal.v1.checkpoints_pb2 import ComputeContentIdRequest, ContentIdProgress
from quiesce.v1.node_pb2 import (
    NODE_ROLE_LEADER,
    SERVING_STATE_CATCHING_UP,
    SERVING_STATE_DRAINED,
    SERVING_STATE_SERVING,
    Member,
    NodeStatus,
    RepositoryProtection,
    ServingState,
)
from quiesce_coordinator.jobs.backup.replicas import ClusterSurvey, CurrentLease, ReplicaContentId, ReplicaStatus
from quiesce_core.base.log_time import compute_lease_end_ms
from quiesce_core.server.daemon_client import DaemonAdmin

log = structlog.get_logger()

POLL_S = 0.1
# A node usually reaches the awaited state within milliseconds. So the pauses begin with this one, and then double.
_FIRST_POLL_S = 0.005
# A node may be unreachable for a moment, for example while it restarts.
UNREACHABLE_GRACE_S = 3.0


async def survey_cluster(nodes: DaemonAdmin) -> ClusterSurvey:
    """Return the state of all voters, the leader and the lease.

    Raises:
        Unavailable: no node answers.
        NoLeader: none of the nodes that answer is the leader.
    """
    responses = to_status_protos(await nodes.statuses())
    statuses = {member.node_id: response for member, response in responses}
    leader = find_leader(responses)
    # A learner is never drained, and its lag does not matter.
    voters = [member for member in leader.members if not member.learner]
    replicas = tuple(_build_replica_status(member, statuses.get(member.node_id), leader) for member in voters)
    return ClusterSurvey(leader.cluster_id, leader.node_id, replicas, get_active_lease(leader))


async def read_majority_clock_ms(nodes: DaemonAdmin) -> int:
    """Return the Unix milliseconds that the clocks of most nodes that answer have reached; 0: unknown.

    Raises:
        Unavailable: no node answers.
    """
    statuses = [status for _, status in to_status_protos(await nodes.statuses()) if isinstance(status, NodeStatus)]
    return median_low([status.clock_ms for status in statuses if status.clock_ms] or [0])


@dataclass(slots=True)
class RepositoryAccess:
    """Which of the nodes that may upload can use a repository. The errors are by node id."""

    asked_count: int = 0
    # These nodes cannot write to the repository.
    refused: dict[int, QuiesceError] = field(default_factory=dict)
    # The repository does not answer these nodes now, or their check has timed out.
    unreachable: dict[int, QuiesceError] = field(default_factory=dict)

    def find_total_outage(self) -> QuiesceError | None:
        """Return NodeCannotWrite if each node has said that it cannot use the repository, and one sees an outage."""
        outages = {node: error for node, error in self.unreachable.items() if isinstance(error, RepositoryUnreachable)}
        if not outages or len(outages) + len(self.refused) < self.asked_count:
            return None
        node_id, error = next(iter(outages.items()))
        detail = error.message().removesuffix(".")
        return reasons.node_cannot_write(node_id=node_id, repository=error.fields["repository"], detail=detail)


async def survey_repository_access(
    nodes: DaemonAdmin, repository: str, protection: RepositoryProtection, node_id: int
) -> RepositoryAccess:
    """Ask the nodes whether they can write to a repository.

    `node_id` is the only node to ask; 0: all that may upload. Failures that do not concern the repository, such as a
    missing leader, are left to the later steps of the backup.

    Raises:
        NodeCannotWrite: no node can.
        NodeRefusesRepository: a node finds the repository unprotected. Another node must not write there instead.
    """

    async def check_node_access(node: int) -> QuiesceError | None:
        try:
            await nodes.check_repository(node, repository, protection=protection)
        except QuiesceError as error:
            return error
        return None

    try:
        replicas = (await survey_cluster(nodes)).replicas
    except (NoLeader, Unavailable):
        return RepositoryAccess()
    node_ids = [
        replica.node_id
        for replica in replicas
        if replica.healthy and (replica.node_id == node_id or not (node_id or replica.nobackup))
    ]
    access = RepositoryAccess(len(node_ids))
    for node, error in zip(node_ids, await asyncio.gather(*map(check_node_access, node_ids)), strict=True):
        if error is None:
            continue
        if is_error(error, reasons.node_refuses_repository):
            raise error
        if is_error(error, reasons.node_cannot_write):
            access.refused[node] = error
        elif isinstance(error, RepositoryUnreachable | DeadlineExceeded):
            access.unreachable[node] = error
        else:
            log.info("it is unknown whether a node can write to the repository", node=node, error=error.message())
    if access.refused and len(access.refused) == len(node_ids):
        raise next(iter(access.refused.values()))
    return access


def find_leader(responses: list[tuple[Member, NodeStatus | QuiesceError]]) -> NodeStatus:
    """Return the status of the leader. If two nodes claim to lead, the one with the later term is the leader."""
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
    is_leader = member.node_id == leader.node_id
    healthy = serving = transient = False
    if not isinstance(response, NodeStatus):
        detail = (
            f"does not answer ({response.fields.get('detail', response.reason)})" if response else "is not known yet"
        )
    elif not is_leader and member.HasField("active") and not member.active:
        detail = "answers, but the leader does not hear of it"
        transient = True
    else:
        healthy = True
        serving = response.serving == SERVING_STATE_SERVING
        transient = response.serving == SERVING_STATE_CATCHING_UP
        detail = f"is {ServingState.Name(response.serving).removeprefix('SERVING_STATE_')}"
    diverged = member.node_id in leader.diverged_nodes
    if diverged:
        serving = False
        detail = "has diverged"
    match_index = leader.commit_index if is_leader or not member.HasField("match_index") else member.match_index
    tags = _find_own_member(response)
    status = response if isinstance(response, NodeStatus) else NodeStatus()
    return ReplicaStatus(
        member.node_id, healthy, serving, match_index, tags.backup_priority, tags.nobackup, transient, detail,
        status.long_reads, diverged,
    )  # fmt: skip


def _find_own_member(response: NodeStatus | QuiesceError | None) -> Member:
    # Each node reports only its own tags.
    members = response.members if isinstance(response, NodeStatus) else ()
    return next(
        (member for member in members if isinstance(response, NodeStatus) and member.node_id == response.node_id),
        Member(),
    )


def get_active_lease(status: NodeStatus) -> CurrentLease | None:
    """Return the lease in a node's status, or None if there is none or it has expired."""
    lease = status.lease
    if not status.HasField("lease") or lease.expires_ms <= status.log_time_ms:
        return None
    return CurrentLease(
        lease.node_id,
        lease.owner,
        lease.reason,
        compute_lease_end_ms(status),
        lease.epoch,
        lease.keep_serving,
    )


async def fetch_active_lease(nodes: DaemonAdmin) -> CurrentLease | None:
    """Return the lease in the leader's status, or None."""
    return get_active_lease(find_leader(to_status_protos(await nodes.statuses())))


async def await_drained(nodes: DaemonAdmin, node_id: int, epoch: int, is_given_up: Callable[[], bool]) -> NodeStatus:
    """Wait until a node is drained under the lease of `epoch`, or until the drain is given up."""

    def is_drained(status: NodeStatus) -> bool:
        return is_given_up() or (status.serving == SERVING_STATE_DRAINED and status.lease.epoch == epoch)

    return await _await_status(nodes, node_id, is_drained)


async def await_checkpoint(
    nodes: DaemonAdmin, node_id: int, epoch: int, index: int, on_progress: Callable[[], None]
) -> NodeStatus:
    """Wait until a node has the checkpoint of `epoch`, which it takes at log index `index`.

    `on_progress` is called whenever the node has applied more of the log.

    Raises:
        NoCheckpoint: the node is past that index without a checkpoint. It was restarted, or a state transfer replaced
            its store.
    """
    applied_index = 0

    def has_checkpoint(status: NodeStatus) -> bool:
        nonlocal applied_index
        if epoch in status.checkpoints:
            return True
        if status.applied_index >= index:
            raise reasons.no_checkpoint(node_id=node_id, epoch=epoch)
        if status.applied_index > applied_index:
            applied_index = status.applied_index
            on_progress()
        return False

    return await _await_status(nodes, node_id, has_checkpoint)


async def await_serving(nodes: DaemonAdmin, node_id: int) -> NodeStatus:
    """Wait until a node serves clients again, unless its slow disk keeps it out of service."""
    return await _await_status(
        nodes, node_id, lambda status: status.serving == SERVING_STATE_SERVING or status.disk_latency.slow
    )


async def _await_status(nodes: DaemonAdmin, node_id: int, predicate: Callable[[NodeStatus], bool]) -> NodeStatus:
    loop = asyncio.get_running_loop()
    responded_at = loop.time()
    pause_s = _FIRST_POLL_S
    # There is no deadline here: the caller cancels the wait. The caller also renews the lease, so it notices when the
    # lease is lost.
    while True:
        try:
            status = (await nodes.status(node_id, timeout=UNREACHABLE_GRACE_S)).proto
        except QuiesceError as error:
            if (
                not (error.retryable or error.scope is Scope.CLUSTER)
                or loop.time() - responded_at >= UNREACHABLE_GRACE_S
            ):
                raise
        else:
            responded_at = loop.time()
            if predicate(status):
                return status
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, POLL_S)


PROGRESS_POLL_S = 0.5
# Pause before the next request. A restarted node still has its checkpoint, so it can answer later.
RETRY_PAUSE_S = 0.5


class ReplicaVerification:
    """Asks the other replicas whether they confirm a snapshot.

    Their digests suffice if all of them equal those of the snapshot. Otherwise each node reads all its records. Only
    that shows which digests are right: a state transfer copies wrong ones, so they may be the majority.

    Args:
        nodes: the cluster.
        node_ids: ids of the nodes.
        request: what the nodes compute.
        stall_s: maximum seconds without progress. After that the node is ignored.
        on_progress: called whenever a node makes progress.
    """

    def __init__(
        self,
        nodes: DaemonAdmin,
        node_ids: Sequence[int],
        request: ComputeContentIdRequest,
        *,
        stall_s: float,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self._nodes = nodes
        self._request = request
        self._stall_s = stall_s
        self._node_ids = node_ids
        self._on_progress = on_progress
        self._progress: dict[int, ContentIdProgress] = {}

    async def collect_results(self, snapshot: ReplicaContentId, timeout_s: float) -> tuple[ReplicaContentId, ...]:
        """Return the result of each node, after `timeout_s` seconds at most.

        If a replica is in doubt, the nodes get as long as they make progress. A hasty verdict could name the wrong one.
        """
        if not snapshot.mismatched:
            self._request.digests_suffice = True
            results = await self._ask_nodes(timeout_s)
            if not any(_contradicts(result, snapshot) for result in results):
                return tuple(
                    replace(result, content_id=snapshot.content_id, reason="") if _has_vote(result) else result
                    for result in results
                )
        self._request.digests_suffice = False
        return await self._ask_nodes(math.inf)

    async def _ask_nodes(self, timeout_s: float) -> tuple[ReplicaContentId, ...]:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        last_progress = dict(self._progress)
        tasks = {node: asyncio.create_task(self._request_content_id(node)) for node in self._node_ids}
        pending = set(tasks.values())
        try:
            while pending and (remaining_s := deadline - loop.time()) > 0:
                _, pending = await asyncio.wait(pending, timeout=min(PROGRESS_POLL_S, remaining_s))
                if self._progress != last_progress:
                    last_progress = dict(self._progress)
                    self._on_progress()
            return tuple(self._build_result(node, task) for node, task in tasks.items())
        finally:
            for task in pending:
                task.cancel()
            await asyncio.gather(*pending, return_exceptions=True)

    def _build_result(self, node_id: int, task: asyncio.Task[ReplicaContentId]) -> ReplicaContentId:
        progress = self._progress.get(node_id, ContentIdProgress())
        reason = (
            f"it had read {progress.pages_done} of {progress.pages_total} pages when it was not waited for any longer"
        )
        result = task.result() if task.done() else ReplicaContentId(node_id, reason=reason)
        # The first report has the digests. So a node that does not finish still has a vote on them.
        return replace(
            result,
            checksum=progress.checksum,
            definitions_digest=progress.definitions_digest,
            was_diverged=progress.diverged,
        )

    async def _request_content_id(self, node_id: int) -> ReplicaContentId:
        loop = asyncio.get_running_loop()
        retry_window_s = self._stall_s / 2
        deadline = loop.time() + retry_window_s
        while True:
            try:
                return await self._read_content_id_stream(node_id)
            except DamagedStore as error:
                return ReplicaContentId(node_id, reason=error.message(), damaged=True)
            except QuiesceError as error:
                if is_error(error, reasons.checksum_mismatch):
                    return ReplicaContentId(node_id, reason=error.message(), mismatched=True)
                if not error.retryable or loop.time() >= deadline:
                    log.warning("verification of a replica failed", node=node_id, error=error.message())
                    return ReplicaContentId(node_id, reason=error.message())
            except Exception as error:  # any error: a backup must not fail because of verification
                log.exception("verification of a replica failed", node=node_id)
                return ReplicaContentId(node_id, reason=f"{type(error).__name__}: {error}")
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _read_content_id_stream(self, node_id: int) -> ReplicaContentId:
        responses = self._nodes.compute_content_id(node_id, self._request, idle_s=self._stall_s)
        progress = ContentIdProgress()
        async with contextlib.aclosing(responses):  # type: ignore[type-var]
            async for progress in responses:
                self._progress[node_id] = progress
                if self._request.digests_suffice and progress.definitions_digest and not progress.diverged:
                    # A restarted node needs a worker for its digests. That worker stops now.
                    return ReplicaContentId(node_id, reason="it has only reported its digests")
        if not progress.content_id:
            return ReplicaContentId(node_id, reason="its worker ended without a result")
        return ReplicaContentId(node_id, progress.content_id)


def _has_vote(result: ReplicaContentId) -> bool:
    return bool(result.definitions_digest) and not result.was_diverged


def _contradicts(result: ReplicaContentId, snapshot: ReplicaContentId) -> bool:
    digests = result.checksum, result.definitions_digest
    return _has_vote(result) and digests != (snapshot.checksum, snapshot.definitions_digest)
