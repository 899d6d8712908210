"""The decisions that a backup makes about replicas. This module does no I/O: `cluster.py` collects its inputs.

`choose_replica` selects the replica, decides whether to drain it, and explains why. `compare_replicas` compares the
checksums and content ids that the nodes have at one log position.
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

from quiesce.errors import (
    ClusterDegraded,
    LevelTooLow,
    QuiesceError,
    ReplicaDiverged,
    SnapshotNotConfirmed,
    UnknownNode,
)
from quiesce.internal.v1.provenance_pb2 import Provenance
from quiesce.text import format_node_ids
from quiesce.v1.backup_job_pb2 import DRAIN_ALWAYS, DRAIN_AUTO, DRAIN_NEVER, Drain
from quiesce.v1.node_pb2 import ReplicaLease
from quiesce_core.base.leases import LEARNER_BACKUP_LEVEL
from quiesce_core.snapshot.witnesses import can_overrule, list_tied_stores

# Lag is compared in steps of this many log entries. Smaller differences are noise, and must not cause the same replica
# to be chosen every time.
LAG_STEP = 1_024


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """A member of the cluster, as the coordinator sees it."""

    node_id: int
    # The node responded and is ready, and the leader has heard from it recently.
    healthy: bool
    # The node serves clients, or is a backup replica that is ready for a backup.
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
    # An earlier backup found that the node differs from the majority, so it does not serve reads.
    diverged: bool = False
    # The node's disk is full, slow or hanging.
    has_disk_problem: bool = False
    # The node is a learner that an operator has reserved for backups.
    is_backup_replica: bool = False


@dataclass(frozen=True, slots=True)
class ClusterSurvey:
    """The state of a cluster at one moment."""

    cluster_id: str
    leader_id: int
    # The voters. Only their health decides whether a replica can be drained.
    replicas: tuple[ReplicaStatus, ...]
    backup_lease: ReplicaLease | None = None
    maintenance_lease: ReplicaLease | None = None
    learners: tuple[ReplicaStatus, ...] = ()
    cluster_level: int = 0

    def is_in_maintenance(self, node_id: int) -> bool:
        """Return whether an operator has drained this node."""
        return self.maintenance_lease is not None and self.maintenance_lease.node_id == node_id

    @property
    def transient(self) -> bool:
        """Whether the cluster has problems, but all of them will probably resolve soon."""
        has_transient_problem = any(replica.transient for replica in self.replicas)
        return has_transient_problem and all(replica.healthy or replica.transient for replica in self.replicas)

    def list_usable_learners(self, requested_id: int) -> list[ReplicaStatus]:
        """Return the learners that a backup may read: the requested one or, if `requested_id` is 0, backup replicas."""
        if requested_id:
            return [learner for learner in self.learners if learner.node_id == requested_id]
        return [learner for learner in self.learners if learner.is_backup_replica]

    def compute_lag(self, replica: ReplicaStatus) -> int:
        """Return how many log entries a replica is behind the most advanced voter."""
        return max(0, max(other.match_index for other in self.replicas) - replica.match_index)


@dataclass(frozen=True, slots=True)
class ReplicaCriteria:
    """The inputs for choosing a replica, taken from the request and from earlier attempts and backups.

    Attributes:
        node_id: the only node to use, or 0 for any node.
        tried: nodes on which this job already failed.
        last_used: the node that the previous backup used, or 0 if there was none.
        failed: nodes whose last backup failed.
        unreachable: nodes that could not reach the repository when this job started.
        drain: whether to drain the replica.
        wait_for_spare: if the cluster cannot spare a replica, raise an error so that the caller can retry, instead of
            falling back to a serving replica.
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
    # Whether the replica is out of service while it is read, and why or why not.
    drain: bool = True
    drain_reason: str = ""
    # An operator has drained the replica.
    in_maintenance: bool = False
    # For a voter: why no backup replica can be used instead. Empty if the cluster has none, or if one can be used.
    fallback_reason: str = ""

    @property
    def needs_drain(self) -> bool:
        """Whether the backup must drain the replica itself."""
        return self.drain and not self.in_maintenance


def describe_maintenance(lease: ReplicaLease) -> str:
    """Return which node an operator has drained and why, for a job's events and its `drain_reason`."""
    return f"node {lease.node_id} is drained for {lease.owner}: {lease.reason}"


def explain_skipped_drain(maintenance_lease: ReplicaLease) -> str:
    """Return the `drain_reason` of a replica that keeps serving, because an operator has drained another one."""
    return f"only one node can be drained, and {describe_maintenance(maintenance_lease)}"


def choose_replica(survey: ClusterSurvey, criteria: ReplicaCriteria) -> ReplicaCandidate:
    """Return the replica to back up: the first of `rank_candidates`.

    Raises:
        UnknownNode: the requested node is not in the cluster.
        LevelTooLow: the requested node is a learner, and the cluster level does not allow a lease on it.
        ClusterDegraded: no replica can be backed up as requested.
    """
    return rank_candidates(survey, criteria)[0]


def rank_candidates(survey: ClusterSurvey, criteria: ReplicaCriteria) -> list[ReplicaCandidate]:
    """Return the replicas ordered from best to worst, with ineligible replicas last.

    A healthy backup replica comes before all voters. Any other learner is listed only if the request specifies it.

    Raises:
        UnknownNode, LevelTooLow, ClusterDegraded: see `choose_replica`.
    """
    node_ids = {replica.node_id for replica in (*survey.replicas, *survey.learners)}
    if criteria.node_id and criteria.node_id not in node_ids:
        known_ids = ", ".join(map(str, sorted(node_ids)))
        raise UnknownNode(node_id=criteria.node_id, known=known_ids or "none")

    learners = _rank_learners(survey, criteria)
    if not learners:
        return _rank_voters(survey, criteria)
    if survey.cluster_level < LEARNER_BACKUP_LEVEL:
        raise LevelTooLow(level=survey.cluster_level, needed=LEARNER_BACKUP_LEVEL)
    if criteria.node_id:
        if not learners[0].eligible:
            raise ClusterDegraded(detail=f"node {criteria.node_id} {learners[0].reason}")
        return learners

    try:
        voters = _rank_voters(survey, criteria)
    except ClusterDegraded:
        if not criteria.wait_for_spare:
            # No voter can take over, so a backup replica that has failed in this job gets another chance.
            learners = _rank_learners(survey, replace(criteria, tried=frozenset(), unreachable=frozenset()))
        if not learners[0].eligible:
            raise
        return learners
    if not learners[0].eligible:
        fallback_reason = "; ".join(f"node {learner.node_id} {learner.reason}" for learner in learners)
        voters = [replace(voter, fallback_reason=fallback_reason) for voter in voters]
    return sorted([*learners, *voters], key=lambda candidate: not candidate.eligible)


def _rank_learners(survey: ClusterSurvey, criteria: ReplicaCriteria) -> list[ReplicaCandidate]:
    """Rank the learners that this backup may read. A learner is never drained."""
    learners = survey.list_usable_learners(criteria.node_id)
    exclusions = {learner.node_id: _find_learner_exclusion(survey, learner, criteria) for learner in learners}
    if all(learner.is_backup_replica for learner in learners):
        drain_reason = "it is a backup replica, which serves no clients"
    else:
        drain_reason = "it is a learner, and keeps serving reads"
    return _sort_candidates(survey, criteria, exclusions, drain=False, drain_reason=drain_reason)


def _find_learner_exclusion(survey: ClusterSurvey, learner: ReplicaStatus, criteria: ReplicaCriteria) -> str:
    """Return why a learner cannot be used, or an empty string if it is eligible."""
    if reason := _find_exclusion_reason(survey, learner, criteria):
        return reason
    if criteria.drain == DRAIN_ALWAYS and not learner.is_backup_replica:
        return "is a learner that serves reads, and only voters can be drained"
    if criteria.node_id:
        return ""
    if learner.has_disk_problem:
        return "has a full or slow disk"
    return "cannot reach the repository" if learner.node_id in criteria.unreachable else ""


def _rank_voters(survey: ClusterSurvey, criteria: ReplicaCriteria) -> list[ReplicaCandidate]:
    """Rank the voters, and decide whether to drain one.

    Preferred replicas have not failed in this job, can reach the repository, are followers, and did not fail their last
    backup. Ties are broken by backup priority, number of long reads and lag, and then by avoiding the node that the
    previous backup used. A node with the priority `never` is used only if the request specifies it.

    If no replica can be drained, or the request forbids draining, the replica keeps serving during the backup. A
    replica that already failed in this job is then eligible again, because it may be the only one left.

    During maintenance, the backup drains no replica. It prefers the replica that the operator has drained.

    Raises:
        ClusterDegraded: no voter can be backed up as requested.
    """
    if survey.maintenance_lease is not None:
        return _rank_during_maintenance(survey, criteria, survey.maintenance_lease)
    if criteria.drain == DRAIN_NEVER:
        return _rank_without_drain(survey, criteria, "the request does not allow draining")
    try:
        return _rank_for_drain(survey, criteria)
    except ClusterDegraded as error:
        # There is no point in waiting for a diverged replica.
        wait_for_spare = criteria.wait_for_spare and not any(replica.diverged for replica in survey.replicas)
        if criteria.drain == DRAIN_ALWAYS or wait_for_spare:
            raise
        return _rank_without_drain(survey, criteria, f"no replica can be drained: {error.fields['detail']}")


def _rank_for_drain(survey: ClusterSurvey, criteria: ReplicaCriteria) -> list[ReplicaCandidate]:
    """Rank the replicas for a backup with a drain. Raises ClusterDegraded if the cluster cannot spare a replica."""
    if down := [replica for replica in survey.replicas if not replica.healthy or replica.diverged]:
        raise ClusterDegraded(detail="; ".join(f"node {replica.node_id} {replica.detail}" for replica in down))
    exclusions = {replica.node_id: _find_exclusion_reason(survey, replica, criteria) for replica in survey.replicas}
    _require_eligible_replica(exclusions, criteria)
    # One replica is drained, and at least one other must serve in the meantime.
    serving = [replica for replica in survey.replicas if replica.serving]
    if len(serving) < 2:
        raise ClusterDegraded(detail=f"node {serving[0].node_id} is the only node serving clients")
    return _sort_candidates(survey, criteria, exclusions, drain=True, drain_reason="the other replicas serve")


def _rank_without_drain(survey: ClusterSurvey, criteria: ReplicaCriteria, drain_reason: str) -> list[ReplicaCandidate]:
    exclusions = _find_exclusions_without_drain(survey, criteria)
    _require_eligible_replica(exclusions, criteria)
    return _sort_candidates(survey, criteria, exclusions, drain=False, drain_reason=drain_reason)


def _rank_during_maintenance(
    survey: ClusterSurvey, criteria: ReplicaCriteria, lease: ReplicaLease
) -> list[ReplicaCandidate]:
    """Rank the replicas while an operator has drained one of them. Only that replica satisfies DRAIN_ALWAYS."""
    maintenance = describe_maintenance(lease)
    exclusions = _find_exclusions_without_drain(survey, criteria)
    if criteria.drain == DRAIN_ALWAYS:
        for node_id in exclusions.keys() - {lease.node_id}:
            exclusions[node_id] = exclusions[node_id] or f"cannot be drained while node {lease.node_id} is drained"
    _require_eligible_replica(exclusions, criteria)

    drain_reason = explain_skipped_drain(lease)
    if exclusion := exclusions.get(lease.node_id):
        drain_reason += f"; node {lease.node_id} {exclusion}"
    return [
        replace(candidate, drain=True, drain_reason=maintenance, in_maintenance=True)
        if candidate.node_id == lease.node_id
        else candidate
        for candidate in _sort_candidates(survey, criteria, exclusions, drain=False, drain_reason=drain_reason)
    ]


def _find_exclusions_without_drain(survey: ClusterSurvey, criteria: ReplicaCriteria) -> dict[int, str]:
    retry_criteria = replace(criteria, tried=frozenset())
    exclusions = {}
    for replica in survey.replicas:
        if replica.healthy:
            exclusions[replica.node_id] = _find_exclusion_reason(survey, replica, retry_criteria)
        else:
            exclusions[replica.node_id] = replica.detail or "is down"
    return exclusions


def _require_eligible_replica(exclusions: Mapping[int, str], criteria: ReplicaCriteria) -> None:
    if all(exclusions.values()):
        refusals = [f"node {node} {reason}" for node, reason in exclusions.items() if criteria.node_id in (0, node)]
        raise ClusterDegraded(detail="; ".join(refusals) or "there is no node to choose from")


def _sort_candidates(
    survey: ClusterSurvey, criteria: ReplicaCriteria, exclusions: Mapping[int, str], *, drain: bool, drain_reason: str
) -> list[ReplicaCandidate]:
    """Return a candidate for each replica in `exclusions`, best first.

    `exclusions` maps each node id to the reason why it cannot be used, or to an empty string if it is eligible.
    """

    def build_sort_key(replica: ReplicaStatus) -> tuple[int, ...]:
        in_maintenance = survey.is_in_maintenance(replica.node_id)
        lag_steps = survey.compute_lag(replica) // LAG_STEP
        # A node in maintenance has no clients to disturb. After a restart, however, it may be far behind.
        is_idle = in_maintenance and not lag_steps
        # The most important criterion comes first. Lower is better, and False sorts before True.
        return (
            bool(exclusions[replica.node_id]),
            replica.node_id in criteria.tried,  # this job already failed on it
            replica.node_id in criteria.unreachable,  # it could not reach the repository
            replica.node_id == survey.leader_id and not in_maintenance,  # a drained leader is about to step down
            replica.node_id in criteria.failed,  # its last backup failed
            not is_idle,
            -replica.backup_priority,
            replica.long_reads,
            lag_steps,
            replica.node_id == criteria.last_used,
            replica.node_id,
        )

    replicas = [replica for replica in (*survey.replicas, *survey.learners) if replica.node_id in exclusions]
    return [
        ReplicaCandidate(
            node_id=replica.node_id,
            eligible=not exclusions[replica.node_id],
            is_leader=replica.node_id == survey.leader_id,
            reason=exclusions[replica.node_id] or _describe_candidate(survey, replica, criteria, drain=drain),
            drain=drain,
            drain_reason=drain_reason,
        )
        for replica in sorted(replicas, key=build_sort_key)
    ]


def _find_exclusion_reason(survey: ClusterSurvey, replica: ReplicaStatus, criteria: ReplicaCriteria) -> str:
    """Return why a replica cannot be used, or an empty string if it is eligible."""
    if survey.is_in_maintenance(replica.node_id) and not replica.diverged:
        # The drain hides whether the node would be fit to serve.
        if replica.has_disk_problem:
            return "has a full or slow disk"
    elif not replica.serving:
        return replica.detail or "is not serving clients"
    if criteria.node_id not in (0, replica.node_id):
        return f"is not the requested node {criteria.node_id}"
    if replica.node_id in criteria.tried:
        return "already failed in this backup"
    if replica.nobackup and criteria.node_id != replica.node_id:
        return "has backup_priority set to `never`"
    return ""


def _describe_candidate(
    survey: ClusterSurvey, replica: ReplicaStatus, criteria: ReplicaCriteria, *, drain: bool
) -> str:
    """Describe the factors that determined an eligible replica's rank, for the job's events and for previews."""
    if survey.is_in_maintenance(replica.node_id):
        remarks = ["is already drained for maintenance"]
    elif replica in survey.learners:
        remarks = ["is a backup replica" if replica.is_backup_replica else "is a learner"]
    elif replica.node_id != survey.leader_id:
        remarks = ["is a follower"]
    elif drain:
        remarks = ["is the leader; leadership would be transferred first"]
    else:
        remarks = ["is the leader"]

    if replica.node_id in criteria.failed:
        remarks.append("its last backup failed")
    if replica.backup_priority:
        remarks.append(f"backup_priority {replica.backup_priority}")
    if replica.long_reads:
        noun = "read" if replica.long_reads == 1 else "reads"
        remarks.append(f"{replica.long_reads} long {noun}")
    if lag := survey.compute_lag(replica):
        noun = "entry" if lag == 1 else "entries"
        remarks.append(f"{lag:,} log {noun} behind")
    if replica.node_id == criteria.last_used:
        remarks.append("was used for the previous backup")
    return ", ".join(remarks)


# Messages shorten content ids to this length, which is enough to tell them apart.
_SHORT_ID_CHARACTERS = 16


@dataclass(frozen=True, slots=True)
class ReplicaContentId:
    """The digests of a node's data at the snapshot's log position. `reason` explains a missing content id."""

    node_id: int
    # Either computed by the node, or copied from the snapshot because `checksum` and `definitions_digest` match it.
    content_id: str = ""
    reason: str = ""
    # The node has no content id because its store is damaged.
    damaged: bool = False
    # The node has no content id because its records do not match its own checksums.
    mismatched: bool = False
    # The digest of the node's rolling checksums, which is available without reading records. Empty if not reported.
    checksum: str = ""
    # The digest of the database definitions (the schema). It is reported together with `checksum`.
    definitions_digest: str = ""
    # An earlier backup found that the node had diverged, so it read all its records this time.
    was_diverged: bool = False
    provenance: Provenance = field(default_factory=Provenance)
    # The node is a learner. Its data is compared with the voters' data, but it has no vote.
    is_learner: bool = False


@dataclass(frozen=True, slots=True)
class ReplicaComparison:
    """The result of a verification.

    Attributes:
        refusal: why the snapshot must not be published, or None if it is accepted.
        diverged: the sorted ids of the nodes that differ from the majority or have a damaged store.
        agreeing: the sorted ids of the nodes whose content id matches the snapshot. Empty if the snapshot is refused.
        events: lines for the job's event log.
    """

    refusal: QuiesceError | None
    diverged: tuple[int, ...]
    agreeing: tuple[int, ...]
    events: tuple[str, ...]


def compare_replicas(
    snapshot: ReplicaContentId, others: Sequence[ReplicaContentId], *, voter_count: int
) -> ReplicaComparison:
    """Decide by majority vote whether a snapshot may be published, and which replicas have diverged.

    `snapshot` holds the digests from the node that uploaded it. The nodes that responded vote in three rounds: on their
    record checksums, on the schema, and on the content id (the hash of the snapshot's data). A node has no vote if it
    is known to be faulty, or was outvoted in an earlier round. The snapshot needs a majority in every round. A store
    and its copies have one vote against a node that has not agreed with them since they were copied.

    For example, if the snapshot has digest A, and the other nodes report:

    * A and B: it is accepted, and the node with B has diverged.
    * B and B: it is refused, and its own node has diverged.
    * only B: it is refused, because a tie does not show which node is right.
    * A from a copy of its own store, and B: it is refused, because that is a tie too.
    * nothing: it is accepted without verification, unless its node is known to be in a tie.

    A learner has no vote, so it can neither outvote a voter, nor cause or break a tie. Its snapshot is accepted, or
    the learner is found to have diverged, only by a majority of all `voter_count` voters.
    """
    node_id = snapshot.node_id
    results = [snapshot, *others]
    non_voting = {result.node_id for result in results if not _may_vote(result)}
    checksums = {result.node_id: result.checksum for result in results if result.checksum}
    schemas = {result.node_id: result.definitions_digest for result in results if result.definitions_digest}
    content_ids = {result.node_id: result.content_id for result in results if result.content_id}
    stores = {result.node_id: result.provenance for result in results}

    # How each outvoted node differs from the majority.
    outvoted: dict[int, str] = {}
    # For the error message: the votes of each round that the snapshot lost.
    lost_rounds = []
    for kind, digests in (("checksum", checksums), ("schema", schemas)):
        majority_digest = _find_majority_digest(digests, stores, excluded_nodes=non_voting | outvoted.keys())
        outvoted = _describe_differences(kind, digests, majority_digest) | outvoted
        if node_id in digests and digests[node_id] != majority_digest:
            lost_rounds.append(_format_digests_by_node(digests, majority_digest))

    majority_id = _find_majority_digest(content_ids, stores, excluded_nodes=non_voting | outvoted.keys())
    outvoted |= _describe_differences("content id", content_ids, majority_id)
    if snapshot.content_id != majority_id:
        lost_rounds.append(_format_digests_by_node(content_ids, majority_id))

    agreeing = {node for node in content_ids if content_ids[node] == majority_id} - outvoted.keys()
    refusal: QuiesceError | None = ReplicaDiverged(node_id=node_id, detail=lost_rounds[0]) if lost_rounds else None
    agreeing_voters = agreeing - non_voting
    if snapshot.is_learner and 2 * len(agreeing_voters) <= voter_count:
        confirmed_count = 0 if refusal else len(agreeing_voters)
        refusal = SnapshotNotConfirmed(node_id=node_id, confirmed=confirmed_count, voters=voter_count)
        outvoted.pop(node_id, None)

    diverged = _list_diverged_nodes(results, outvoted=outvoted.keys(), agreeing=agreeing)
    events = [event for result in others for event in _describe_replica_result(result)]
    events += [f"node {node} has diverged: {text}" for node, text in sorted(outvoted.items())]

    if refusal is not None:
        return ReplicaComparison(refusal=refusal, diverged=diverged, agreeing=(), events=tuple(events))
    if len(content_ids) > 1:
        events.append(f"{format_node_ids(agreeing)} confirm the content id {_shorten_digest(snapshot.content_id)}")
    return ReplicaComparison(refusal=None, diverged=diverged, agreeing=tuple(sorted(agreeing)), events=tuple(events))


def _may_vote(result: ReplicaContentId) -> bool:
    return not (result.is_learner or result.damaged or result.mismatched or result.was_diverged)


def _list_diverged_nodes(
    results: Sequence[ReplicaContentId], *, outvoted: Set[int], agreeing: Set[int]
) -> tuple[int, ...]:
    """Return the sorted ids of the nodes that must not serve reads after a vote."""
    damaged = {result.node_id for result in results if result.damaged}
    still_diverged = {result.node_id for result in results if result.was_diverged} - agreeing
    # If no replica matches its own checksums, they probably share a bug, and must not all be taken out of service.
    mismatched = {result.node_id for result in results if result.mismatched and agreeing}
    return tuple(sorted({*outvoted, *damaged, *still_diverged, *mismatched}))


def _find_majority_digest(
    digests: Mapping[int, str], stores: Mapping[int, Provenance], excluded_nodes: Set[int]
) -> str | None:
    """Return the digest that a majority of independent witnesses has, or None. `excluded_nodes` are not counted."""
    votes = {node: digest for node, digest in digests.items() if node not in excluded_nodes}
    voting_store_ids = {stores[node].store_id for node in votes}
    for digest in set(votes.values()):
        supporters = [stores[node] for node in votes if votes[node] == digest]
        opponents = [stores[node] for node in votes if votes[node] != digest]
        # A node that is known to disagree keeps its vote, even if it does not respond.
        absent_opponents = {
            store.store_id: store for store in list_tied_stores(supporters) if store.store_id not in voting_store_ids
        }
        if can_overrule(supporters, [*opponents, *absent_opponents.values()], len(votes) + len(absent_opponents)):
            return digest
    return None


def _describe_differences(kind: str, digests: Mapping[int, str], majority_digest: str | None) -> dict[int, str]:
    """Return a description for each node whose digest differs from the majority. Without a majority, return none."""
    return {
        node: f"its {kind} at the log position is {_shorten_digest(digest)}, "
        f"but the majority has {_shorten_digest(majority_digest)}"
        for node, digest in digests.items()
        if majority_digest is not None and digest != majority_digest
    }


def _describe_replica_result(result: ReplicaContentId) -> Iterator[str]:
    if result.damaged:
        yield f"node {result.node_id} has a damaged store: {result.reason}"
    elif not result.content_id:
        yield f"node {result.node_id} was not verified: {result.reason}"


def _format_digests_by_node(digests: dict[int, str], majority_digest: str | None) -> str:
    nodes_by_digest: dict[str, list[int]] = {}
    for node, digest in sorted(digests.items()):
        nodes_by_digest.setdefault(digest, []).append(node)
    text = ", ".join(f"{format_node_ids(nodes)} {_shorten_digest(digest)}" for digest, nodes in nodes_by_digest.items())
    return text if majority_digest is not None else f"{text}; there is no majority of independent replicas"


def _shorten_digest(content_id: str) -> str:
    return content_id[:_SHORT_ID_CHARACTERS]
