"""Chooses the replica for a backup, and compares the content ids of the replicas. Pure.

`choose_replica` selects the replica, decides whether to drain it, and explains why. `compare_replicas` compares the
checksums and content ids that the nodes have at one log position.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace

from quiesce import reasons
from quiesce.errors import ClusterDegraded, QuiesceError, build_lease_in_use_error
from quiesce.text import format_node_ids
from quiesce.v1.backup_job_pb2 import DRAIN_ALWAYS, DRAIN_AUTO, DRAIN_NEVER, Drain

# Lags are compared in steps of this many log entries. Smaller differences change all the time, and must not always lead
# to the same replica.
LAG_STEP = 1_024


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """A voter of the cluster, as the coordinator sees it."""

    node_id: int
    # The node answered, and the leader has heard from it recently.
    healthy: bool
    serving: bool
    match_index: int = 0
    backup_priority: int = 0
    # The node's configuration excludes it from backups.
    nobackup: bool = False
    # The node is not ready, but probably will be soon: it is catching up, or a new leader has not heard from it yet.
    transient: bool = False
    # Why the node is not healthy or not serving, for messages.
    detail: str = ""
    # Scans and views that have been open for a while. They would compete with the backup.
    long_reads: int = 0
    # A backup has found that it differs from the majority. It serves no reads.
    diverged: bool = False


@dataclass(frozen=True, slots=True)
class CurrentLease:
    """The lease that the cluster has granted. `expires_ms` is calendar time, for messages."""

    node_id: int
    owner: str
    reason: str
    expires_ms: int
    epoch: int
    # The node has the lease without being drained.
    keep_serving: bool = False


@dataclass(frozen=True, slots=True)
class ClusterSurvey:
    """The state of a cluster at one moment."""

    cluster_id: str
    leader_id: int
    replicas: tuple[ReplicaStatus, ...]
    lease: CurrentLease | None = None

    @property
    def transient(self) -> bool:
        """Whether all problems of the cluster will probably be over soon."""
        return any(replica.transient for replica in self.replicas) and all(
            replica.healthy or replica.transient for replica in self.replicas
        )

    def compute_lag(self, replica: ReplicaStatus) -> int:
        """Return how many log entries a replica is behind the most advanced one."""
        return max(0, max(other.match_index for other in self.replicas) - replica.match_index)


@dataclass(frozen=True, slots=True)
class ReplicaCriteria:
    """What the request asks for, and what earlier attempts and backups have shown.

    Attributes:
        node_id: the only node to use; 0: any.
        tried: nodes on which this job has failed.
        last_used: the node of the previous backup; 0: none.
        failed: nodes whose last backup failed.
        unreachable: nodes that the repository did not answer when this job began.
        drain: whether to drain the replica.
        wait_for_spare: if the cluster cannot spare a replica, fail instead of reading a serving one: the caller asks
            again.
    """

    node_id: int = 0
    tried: Set[int] = frozenset()
    last_used: int = 0
    failed: Set[int] = frozenset()
    drain: Drain.ValueType = DRAIN_AUTO
    wait_for_spare: bool = False
    unreachable: Set[int] = frozenset()


@dataclass(frozen=True, slots=True)
class ReplicaCandidate:
    """A replica, and why it can or cannot be used. Before a leader is drained, another node must become the leader."""

    node_id: int
    eligible: bool
    is_leader: bool
    reason: str
    drain: bool = True
    # Why the replica is drained or not. The reason is the same for all candidates.
    drain_reason: str = ""


def choose_replica(survey: ClusterSurvey, criteria: ReplicaCriteria) -> ReplicaCandidate:
    """Return the replica to back up: the first of `rank_candidates`.

    Raises:
        UnknownNode: the requested node is not in the cluster.
        LeaseInUse: another lease exists.
        ClusterDegraded: no replica can be backed up as requested.
    """
    return rank_candidates(survey, criteria)[0]


def rank_candidates(survey: ClusterSurvey, criteria: ReplicaCriteria) -> list[ReplicaCandidate]:
    """Return all replicas, the best one first. Replicas that cannot be used come last.

    A good replica has not failed in this job, is not the leader, and its last backup did not fail. Among those the
    order is by backup priority, then by the number of long reads, then by lag, and the node of the previous backup
    comes last. A node with the priority `never` is used only if the request names it.

    If no replica can be drained, or the request forbids it, the replica keeps serving. A replica that has failed in
    this job may then be used again, because it may be the only one left.

    Raises:
        UnknownNode, LeaseInUse, ClusterDegraded: see `choose_replica`.
    """
    node_ids = {replica.node_id for replica in survey.replicas}
    if criteria.node_id and criteria.node_id not in node_ids:
        raise reasons.unknown_node(node_id=criteria.node_id, known=", ".join(map(str, sorted(node_ids))) or "none")
    if survey.lease is not None:
        raise build_lease_in_use_error(
            survey.lease.node_id, survey.lease.owner, survey.lease.reason, survey.lease.expires_ms
        )
    if criteria.drain == DRAIN_NEVER:
        return _rank_without_drain(survey, criteria, "the request does not allow draining")
    try:
        return _rank_for_drain(survey, criteria)
    except ClusterDegraded as error:
        # It is useless to wait for a diverged replica.
        wait_for_spare = criteria.wait_for_spare and not any(replica.diverged for replica in survey.replicas)
        if criteria.drain == DRAIN_ALWAYS or wait_for_spare:
            raise
        return _rank_without_drain(survey, criteria, f"no replica can be drained: {error.fields['detail']}")


def _rank_for_drain(survey: ClusterSurvey, criteria: ReplicaCriteria) -> list[ReplicaCandidate]:
    if down := [replica for replica in survey.replicas if not replica.healthy or replica.diverged]:
        raise ClusterDegraded(detail="; ".join(f"node {replica.node_id} {replica.detail}" for replica in down))
    exclusions = {replica.node_id: _find_exclusion_reason(replica, criteria) for replica in survey.replicas}
    _require_eligible_replica(exclusions, criteria)
    # One replica is drained, and at least one other must serve in the meantime.
    serving = [replica for replica in survey.replicas if replica.serving]
    if len(serving) < 2:
        raise ClusterDegraded(detail=f"node {serving[0].node_id} is the only one that serves clients")
    return _sort_candidates(survey, criteria, exclusions, drain=True, drain_reason="the other replicas serve")


def _rank_without_drain(survey: ClusterSurvey, criteria: ReplicaCriteria, drain_reason: str) -> list[ReplicaCandidate]:
    retry_criteria = replace(criteria, tried=frozenset())
    exclusions = {
        replica.node_id: _find_exclusion_reason(replica, retry_criteria)
        if replica.healthy
        else replica.detail or "is down"
        for replica in survey.replicas
    }
    _require_eligible_replica(exclusions, criteria)
    return _sort_candidates(survey, criteria, exclusions, drain=False, drain_reason=drain_reason)


def _require_eligible_replica(exclusions: Mapping[int, str], criteria: ReplicaCriteria) -> None:
    if all(exclusions.values()):
        refusals = [f"node {node} {reason}" for node, reason in exclusions.items() if criteria.node_id in (0, node)]
        raise ClusterDegraded(detail="; ".join(refusals) or "there is no node to choose from")


def _sort_candidates(
    survey: ClusterSurvey, criteria: ReplicaCriteria, exclusions: Mapping[int, str], *, drain: bool, drain_reason: str
) -> list[ReplicaCandidate]:
    def build_sort_key(replica: ReplicaStatus) -> tuple[int, ...]:
        return (
            bool(exclusions[replica.node_id]),
            replica.node_id in criteria.tried,
            replica.node_id in criteria.unreachable,
            replica.node_id == survey.leader_id,
            replica.node_id in criteria.failed,
            -replica.backup_priority,
            replica.long_reads,
            survey.compute_lag(replica) // LAG_STEP,
            replica.node_id == criteria.last_used,
            replica.node_id,
        )

    return [
        ReplicaCandidate(
            node_id=replica.node_id,
            eligible=not exclusions[replica.node_id],
            is_leader=replica.node_id == survey.leader_id,
            reason=exclusions[replica.node_id] or _describe_candidate(survey, replica, criteria, drain=drain),
            drain=drain,
            drain_reason=drain_reason,
        )
        for replica in sorted(survey.replicas, key=build_sort_key)
    ]


def _find_exclusion_reason(replica: ReplicaStatus, criteria: ReplicaCriteria) -> str:
    """Return why a healthy replica cannot be used, or an empty text."""
    if not replica.serving:
        return replica.detail or "serves no clients"
    if criteria.node_id not in (0, replica.node_id):
        return f"is not node {criteria.node_id}, which the request names"
    if replica.node_id in criteria.tried:
        return "has failed in this backup"
    if replica.nobackup and criteria.node_id != replica.node_id:
        return "has the backup_priority `never`"
    return ""


def _describe_candidate(
    survey: ClusterSurvey, replica: ReplicaStatus, criteria: ReplicaCriteria, *, drain: bool
) -> str:
    lag = survey.compute_lag(replica)
    leader_text = "leads; another node would become the leader first" if drain else "leads"
    remarks = [
        leader_text if replica.node_id == survey.leader_id else "does not lead",
        "its last backup failed" if replica.node_id in criteria.failed else "",
        f"backup_priority {replica.backup_priority}" if replica.backup_priority else "",
        f"{replica.long_reads} long {'read' if replica.long_reads == 1 else 'reads'}" if replica.long_reads else "",
        f"{lag:,} log {'entry' if lag == 1 else 'entries'} behind" if lag else "",
        "was the last one used" if replica.node_id == criteria.last_used else "",
    ]
    return ", ".join(remark for remark in remarks if remark)


# How many characters of a content id messages show. They are enough to tell two ids apart.
_SHORT_ID_CHARACTERS = 16


@dataclass(frozen=True, slots=True)
class ReplicaContentId:
    """What a node has at the log position, or the reason why that is not known."""

    node_id: int
    # The node has computed it, or has confirmed that of the snapshot by `checksum` and `definitions_digest`.
    content_id: str = ""
    reason: str = ""
    # The node has no content id because its store is damaged.
    damaged: bool = False
    # The node has no content id because its records do not match its own checksums.
    mismatched: bool = False
    # The digest of its rolling checksums, which is known before any record is read. Empty: not reported.
    checksum: str = ""
    # Known together with `checksum`.
    definitions_digest: str = ""
    # An earlier backup has found it to differ, so it read all records.
    was_diverged: bool = False


@dataclass(frozen=True, slots=True)
class ReplicaComparison:
    """The result of a verification.

    Attributes:
        refusal: why the snapshot must not be published; None if it may be.
        diverged: nodes that differ from the majority or have a damaged store, ascending.
        agreeing: nodes whose content id equals that of the snapshot, ascending; empty if it is refused.
        notes: lines for the job's event log.
    """

    refusal: QuiesceError | None
    diverged: tuple[int, ...]
    agreeing: tuple[int, ...]
    notes: tuple[str, ...]


def compare_replicas(snapshot: ReplicaContentId, others: Sequence[ReplicaContentId]) -> ReplicaComparison:
    """Compare a replica's snapshot with the other replicas: first checksums and definitions, then the content ids.

    The majority of the nodes that answered is right. Without a majority it is unknown which replica is right, so the
    snapshot is refused. If no other node answered, the snapshot is accepted without verification. A node that is known
    to be faulty has no vote.
    """
    node_id = snapshot.node_id
    content_id = snapshot.content_id
    results = [snapshot, *others]
    faulty = {result.node_id for result in results if result.damaged or result.mismatched or result.was_diverged}
    differences: dict[int, str] = {}
    disputes = []
    for kind, digests in (
        ("checksum", {result.node_id: result.checksum for result in results if result.checksum}),
        ("schema", {result.node_id: result.definitions_digest for result in results if result.definitions_digest}),
    ):
        majority_digest = _find_majority_digest(digests, excluded_nodes=faulty | differences.keys())
        differences = _describe_differences(kind, digests, majority_digest) | differences
        if digests.get(node_id, majority_digest) != majority_digest:
            disputes.append(_format_digests_by_node(digests, majority_digest))
    content_ids = {result.node_id: result.content_id for result in results if result.content_id}
    majority_id = _find_majority_digest(content_ids, excluded_nodes=faulty | differences.keys())
    differences |= _describe_differences("content id", content_ids, majority_id)
    agreeing = {node for node in content_ids if content_ids[node] == majority_id} - differences.keys()
    diverged = differences.keys() | {result.node_id for result in results if result.damaged}
    diverged |= {result.node_id for result in results if result.was_diverged} - agreeing
    # If no replica matches its checksums, the cause is a bug in all of them. They must not all stop serving.
    diverged |= {result.node_id for result in results if result.mismatched and agreeing}
    notes = [note for result in others for note in _describe_replica_result(result)]
    notes += [f"node {node} has diverged: {text}" for node, text in sorted(differences.items())]
    refusal = None
    if disputes:
        refusal = reasons.replica_diverged(node_id=node_id, detail=disputes[0])
    elif content_id != majority_id:
        refusal = reasons.replica_diverged(node_id=node_id, detail=_format_digests_by_node(content_ids, majority_id))
    elif len(content_ids) > 1:
        notes.append(f"{format_node_ids(agreeing)} confirm the content id {_shorten_digest(content_id)}")
    return ReplicaComparison(refusal, tuple(sorted(diverged)), () if refusal else tuple(sorted(agreeing)), tuple(notes))


def _find_majority_digest(digests: Mapping[int, str], excluded_nodes: Set[int]) -> str | None:
    """Return the digest that more than half of the nodes have, or None. `excluded_nodes` are not counted."""
    votes = Counter(digest for node, digest in digests.items() if node not in excluded_nodes)
    return next((digest for digest, count in votes.items() if 2 * count > votes.total()), None)


def _describe_differences(kind: str, digests: Mapping[int, str], majority_digest: str | None) -> dict[int, str]:
    """Return a text for each node whose digest is not the right one."""
    return {
        node: f"its {kind} at the log position is {_shorten_digest(digest)}, "
        f"and that of the majority {_shorten_digest(majority_digest)}"
        for node, digest in digests.items()
        if majority_digest is not None and digest != majority_digest
    }


def _describe_replica_result(result: ReplicaContentId) -> Iterator[str]:
    if result.damaged:
        yield f"node {result.node_id} has a damaged store: {result.reason}"
    elif not result.content_id:
        yield f"node {result.node_id} was not verified: {result.reason}"


def _format_digests_by_node(digests: dict[int, str], majority_digest: str | None) -> str:
    groups = sorted(
        (sorted(node for node in digests if digests[node] == digest), digest) for digest in set(digests.values())
    )
    text = ", ".join(f"{format_node_ids(nodes)} {_shorten_digest(digest)}" for nodes, digest in groups)
    return text if majority_digest is not None else f"{text}; there is no majority"


def _shorten_digest(content_id: str) -> str:
    return content_id[:_SHORT_ID_CHARACTERS]
