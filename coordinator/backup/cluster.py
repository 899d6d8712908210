"""What a backup asks the nodes: the state of the cluster, and the content ids of the replicas."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median_low
from typing import Self

import structlog

from coordinator.backup.replicas import ClusterSurvey, CurrentLease, ReplicaContentId, ReplicaStatus
from quiesce.client import Admin
from quiesce.errors import (
    ChecksumMismatch,
    DamagedStore,
    NoCheckpoint,
    NodeCannotWrite,
    NodeRefusesRepository,
    NoLeader,
    QuiesceError,
    Scope,
    Unavailable,
)
from quiesce.facts import lease_end_ms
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
from quiesce.v1.verify_pb2 import ComputeContentIdRequest, ContentIdProgress

log = structlog.get_logger()

POLL_S = 0.1
# A node may be unreachable for a moment, for example while it restarts.
PATIENCE_S = 3.0


async def survey(nodes: Admin) -> ClusterSurvey:
    """Return the state of all voters, the leader and the lease.

    Raises:
        Unavailable: no node answers.
        NoLeader: none of the nodes that answer is the leader.
    """
    answers = await nodes.statuses()
    # The level of a new cluster rises within a moment, and decides how a replica is drained.
    deadline = time.monotonic() + PATIENCE_S
    while _level_will_rise(answers) and time.monotonic() < deadline:
        await asyncio.sleep(POLL_S)
        answers = await nodes.statuses()
    statuses = {member.node_id: answer for member, answer in answers}
    leader = leader_of(answers)
    # A learner is never drained, and its lag does not matter.
    voters = [member for member in leader.members if not member.learner]
    replicas = tuple(_replica(member, statuses.get(member.node_id), leader) for member in voters)
    return ClusterSurvey(leader.cluster_id, leader.node_id, replicas, held(leader), leader.allows_soft_drain)


def _level_will_rise(answers: list[tuple[Member, NodeStatus | QuiesceError]]) -> bool:
    """Return whether all members support a higher level than the cluster has, and no operator holds it."""
    present = leader_of(answers).cluster_level
    return not present.held and all(
        isinstance(answer, NodeStatus) and answer.supported_level > present.level for _, answer in answers
    )


async def majority_clock_ms(nodes: Admin) -> int:
    """Return the Unix milliseconds that the clocks of most nodes that answer have reached; 0: unknown.

    Raises:
        Unavailable: no node answers.
    """
    statuses = [status for _, status in await nodes.statuses() if isinstance(status, NodeStatus)]
    return median_low([status.clock_ms for status in statuses if status.clock_ms] or [0])


async def nodes_without_access(
    nodes: Admin, repository: str, protection: RepositoryProtection, node_id: int
) -> list[tuple[int, NodeCannotWrite]]:
    """Return the nodes that cannot write to a repository, each with its error.

    `node_id` is the only node to ask; 0: all that may upload. A node counts only if it says so.
    Other failures, such as a missing leader, concern later steps of the backup.

    Raises:
        NodeCannotWrite: no node can.
        NodeRefusesRepository: a node finds the repository unprotected. Another node must not write there instead.
    """

    async def ask(node: int) -> NodeCannotWrite | None:
        try:
            await nodes.check_repository(node, repository, protection=protection)
        except NodeCannotWrite as error:
            return error
        except QuiesceError as error:
            log.info("it is unknown whether a node can write to the repository", node=node, error=error.message())
        return None

    try:
        replicas = (await survey(nodes)).replicas
    except (NoLeader, Unavailable):
        return []
    asked = [r.node_id for r in replicas if r.healthy and (r.node_id == node_id or not (node_id or r.nobackup))]
    answers = await asyncio.gather(*map(ask, asked))
    refused = [(node, error) for node, error in zip(asked, answers, strict=True) if error is not None]
    for _, error in refused:
        if isinstance(error, NodeRefusesRepository):
            raise error
    if refused and len(refused) == len(asked):
        raise refused[0][1]
    return refused


def leader_of(answers: list[tuple[Member, NodeStatus | QuiesceError]]) -> NodeStatus:
    """Return the status of the leader. If two nodes claim to lead, the one with the later term is the leader."""
    found = [answer for _, answer in answers if isinstance(answer, NodeStatus) and answer.role == NODE_ROLE_LEADER]
    if found:
        return max(found, key=lambda status: status.term)
    errors = [answer for _, answer in answers if isinstance(answer, QuiesceError)]
    if errors and len(errors) == len(answers):
        raise errors[0]
    raise NoLeader


def _replica(member: Member, answer: NodeStatus | QuiesceError | None, leader: NodeStatus) -> ReplicaStatus:
    leads = member.node_id == leader.node_id
    healthy = serving = passing = False
    if not isinstance(answer, NodeStatus):
        detail = f"does not answer ({answer.fields.get('detail', answer.reason())})" if answer else "is not known yet"
    elif not leads and member.HasField("active") and not member.active:
        detail, passing = "answers, but the leader does not hear of it", True
    else:
        healthy, serving = True, answer.serving == SERVING_STATE_SERVING
        passing = answer.serving == SERVING_STATE_CATCHING_UP
        detail = f"is {ServingState.Name(answer.serving).removeprefix('SERVING_STATE_')}"
    diverged = member.node_id in leader.diverged_nodes
    if diverged:
        serving, detail = False, "has diverged and must be replaced (docs/guide/verification.md)"
    match_index = leader.commit_index if leads or not member.HasField("match_index") else member.match_index
    tags = _tags(answer)
    status = answer if isinstance(answer, NodeStatus) else NodeStatus()
    return ReplicaStatus(
        member.node_id, healthy, serving, match_index, tags.backup_priority, tags.nobackup, passing, detail,
        status.long_reads, diverged, status.applied_index, tuple(status.checkpoints),
    )  # fmt: skip


def _tags(answer: NodeStatus | QuiesceError | None) -> Member:
    # Each node reports only its own tags.
    members = answer.members if isinstance(answer, NodeStatus) else ()
    return next((m for m in members if isinstance(answer, NodeStatus) and m.node_id == answer.node_id), Member())


def held(status: NodeStatus) -> CurrentLease | None:
    """Return the lease in a node's status, or None if there is none or it has expired."""
    lease = status.lease
    if not status.HasField("lease") or lease.expires_ms <= status.log_time_ms:
        return None
    return CurrentLease(
        lease.node_id, lease.owner, lease.reason, lease_end_ms(status), lease.epoch, lease.fence, lease.keep_serving
    )


async def lease_held(nodes: Admin) -> CurrentLease | None:
    """Return the lease in the leader's status, or None."""
    return held(leader_of(await nodes.statuses()))


async def await_drained(nodes: Admin, node_id: int, epoch: int) -> NodeStatus:
    """Wait until a node is drained under the lease of `epoch`."""

    def drained(status: NodeStatus) -> bool:
        return status.serving == SERVING_STATE_DRAINED and status.lease.epoch == epoch

    return await _await_status(nodes, node_id, drained)


async def await_checkpoint(nodes: Admin, node_id: int, epoch: int, index: int) -> NodeStatus:
    """Wait until a node has the checkpoint of `epoch`, which it takes at log index `index`.

    Raises:
        NoCheckpoint: the node is past that index without a checkpoint. It was restarted, or a state transfer replaced
            its store.
    """

    def taken(status: NodeStatus) -> bool:
        if epoch in status.checkpoints:
            return True
        if status.applied_index >= index:
            raise NoCheckpoint(node_id=node_id, epoch=epoch)
        return False

    return await _await_status(nodes, node_id, taken)


async def await_serving(nodes: Admin, node_id: int) -> NodeStatus:
    """Wait until a node serves clients again."""
    return await _await_status(nodes, node_id, lambda status: status.serving == SERVING_STATE_SERVING)


async def _await_status(nodes: Admin, node_id: int, reached: Callable[[NodeStatus], bool]) -> NodeStatus:
    loop = asyncio.get_running_loop()
    answered_at = loop.time()
    # There is no deadline here: the caller cancels the wait. The caller also renews the lease, so it notices when the
    # lease is lost.
    while True:
        try:
            status = await nodes.status(node_id, timeout_s=PATIENCE_S)
        except QuiesceError as error:
            if not (error.retryable or error.scope is Scope.CLUSTER) or loop.time() - answered_at >= PATIENCE_S:
                raise
        else:
            answered_at = loop.time()
            if reached(status):
                return status
        await asyncio.sleep(POLL_S)


LOOK_S = 0.5
# Pause before the next request. A restarted node still has its checkpoint, so it can answer later.
AGAIN_S = 0.5
# A snapshot with more pages takes several seconds at least. Then there is time for one worker after the other.
MANY_PAGES = 1_000
APART_S = 2.0


class ReplicaVerification:
    """Requests content ids from several nodes. Leaving the context stops requests that have not finished.

    Args:
        nodes: the cluster.
        asked: ids of the nodes.
        request: what the nodes compute.
        stall_s: maximum seconds without progress. After that the node is ignored.
        read: called with a node's id and the bytes that it has read so far.
    """

    def __init__(
        self,
        nodes: Admin,
        asked: Sequence[int],
        request: ComputeContentIdRequest,
        *,
        stall_s: float,
        read: Callable[[int, int], None] = lambda _node, _total: None,
    ) -> None:
        self._nodes = nodes
        self._request = request
        self._stall_s = stall_s
        self._asked = asked
        self._tell_read = read
        self._tasks: dict[int, asyncio.Task[ReplicaContentId]] = {}
        self._snapshot_taken = asyncio.Event()
        self._seen: dict[int, ContentIdProgress] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def begin(self, pages: int) -> None:
        """Start the requests when the worker of the snapshot has counted its pages. Further calls change nothing.

        These workers run on nodes that serve clients. So they do not start together with that of the snapshot, and if
        the snapshot takes long, they start one after the other.
        """
        if not self._tasks:
            apart_s = APART_S if pages > MANY_PAGES else 0.0
            self._tasks = {
                node: asyncio.create_task(self._ask(node, number * apart_s))
                for number, node in enumerate(self._asked, start=1)
            }

    async def finish(self, within_s: float, alive: Callable[[], None]) -> tuple[ReplicaContentId, ...]:
        """Return the result of each node, after `within_s` seconds at most. Call this when the snapshot is taken.

        `alive` is called whenever a node makes progress.
        """
        deadline = time.monotonic() + within_s
        self._snapshot_taken.set()
        self.begin(0)
        pending, seen = set(self._tasks.values()), self._read()
        while pending and (left_s := deadline - time.monotonic()) > 0:
            _, pending = await asyncio.wait(pending, timeout=min(LOOK_S, left_s))
            if self._read() != seen:
                seen = self._read()
                alive()
        return tuple(self._outcome(node, task) for node, task in self._tasks.items())

    def _read(self) -> dict[int, bytes]:
        return {node: progress.SerializeToString() for node, progress in self._seen.items()}

    def _outcome(self, node_id: int, task: asyncio.Task[ReplicaContentId]) -> ReplicaContentId:
        seen = self._seen.get(node_id, ContentIdProgress())
        why = f"it had read {seen.pages_done} of {seen.pages_total} pages when it was not waited for any longer"
        answer = task.result() if task.done() else ReplicaContentId(node_id, why=why)
        # The first report has the checksum. So a node that does not finish still has a vote on it.
        return replace(answer, checksum=seen.checksum, reread_why=seen.reread_why, was_diverged=seen.diverged)

    async def _ask(self, node_id: int, after_s: float) -> ReplicaContentId:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(after_s):
                await self._snapshot_taken.wait()
        patience_s = self._stall_s / 2
        until = time.monotonic() + patience_s
        while True:
            try:
                return await self._read_answers(node_id)
            except DamagedStore as error:
                return ReplicaContentId(node_id, why=error.message(), damaged=True)
            except ChecksumMismatch as error:
                return ReplicaContentId(node_id, why=error.message(), mismatched=True)
            except QuiesceError as error:
                if not error.retryable or time.monotonic() >= until:
                    log.warning("verification of a replica failed", node=node_id, error=error.message())
                    return ReplicaContentId(node_id, why=error.message())
            except Exception as error:  # any error: a backup must not fail because of verification
                log.exception("verification of a replica failed", node=node_id)
                return ReplicaContentId(node_id, why=f"{type(error).__name__}: {error}")
            await asyncio.sleep(AGAIN_S)

    async def _read_answers(self, node_id: int) -> ReplicaContentId:
        answers = self._nodes.compute_content_id(node_id, self._request, idle_s=self._stall_s)
        last = ContentIdProgress()
        async with contextlib.aclosing(answers):  # type: ignore[type-var]
            async for last in answers:
                self._seen[node_id] = last
                self._tell_read(node_id, last.bytes_read)
        if not last.content_id:
            return ReplicaContentId(node_id, why="its worker ended without a result")
        return ReplicaContentId(node_id, last.content_id, trusted_base=last.pages_reused > 0 and not last.checksum)
