"""Chooses the replica for a backup, and compares the content ids of the replicas. Pure.

`choose` selects the replica, decides whether to drain it, and explains why. `judge` compares the checksums and
content ids that the nodes have at one log position.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from enum import StrEnum

from quiesce.errors import ClusterDegraded, InvalidRequest, ReplicaDiverged, UnknownNode, lease_in_use
from quiesce.text import nodes_text
from quiesce.v1 import backup_pb2

# Lags are compared in steps of this many log entries. Smaller differences change all the time, and must not always lead
# to the same replica.
LAG_STEP = 1_024


class Drain(StrEnum):
    """Whether to drain the replica for its backup."""

    # Drain it if the cluster can spare a replica. Otherwise read a serving replica.
    AUTO = "auto"
    # Fail if the cluster cannot spare a replica.
    ALWAYS = "always"
    NEVER = "never"


_DRAIN = {
    backup_pb2.DRAIN_UNSPECIFIED: Drain.AUTO,
    backup_pb2.DRAIN_AUTO: Drain.AUTO,
    backup_pb2.DRAIN_ALWAYS: Drain.ALWAYS,
    backup_pb2.DRAIN_NEVER: Drain.NEVER,
}


def drain_of(message: backup_pb2.Drain.ValueType) -> Drain:
    """Return the drain mode in a request.

    Raises:
        InvalidRequest: this coordinator does not know the value.
    """
    if message not in _DRAIN:
        raise InvalidRequest(detail=f"drain is {message}, a value that this coordinator does not know")
    return _DRAIN[message]


def drain_message(drain: Drain) -> backup_pb2.Drain.ValueType:
    """Return the value for the protocol message."""
    return backup_pb2.Drain.Value(f"DRAIN_{drain.name}")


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
    passing: bool = False
    # Why the node is not healthy or not serving, for messages.
    detail: str = ""
    # Scans and views that have been open for a while. They would compete with the backup.
    long_reads: int = 0
    # A backup has found that it differs from the majority. It serves no reads.
    diverged: bool = False
    applied_index: int = 0
    # The epochs whose checkpoints it has.
    checkpoints: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class CurrentLease:
    """The lease that the cluster has granted. `expires_ms` is calendar time, for messages."""

    node_id: int
    owner: str
    reason: str
    expires_ms: int
    epoch: int
    # 0: no coordinator has taken the lease over.
    fence: int = 0
    # The node has the lease without being drained.
    keep_serving: bool = False


@dataclass(frozen=True, slots=True)
class ClusterSurvey:
    """The state of a cluster at one moment."""

    cluster_id: str
    leader_id: int
    replicas: tuple[ReplicaStatus, ...]
    lease: CurrentLease | None = None
    # False at a low cluster level. A drain then ends running reads, and refuses new ones.
    allows_soft_drain: bool = True

    @property
    def passing(self) -> bool:
        """Whether all problems of the cluster will probably be over soon."""
        return any(r.passing for r in self.replicas) and all(r.healthy or r.passing for r in self.replicas)

    def lag(self, replica: ReplicaStatus) -> int:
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
        drain: whether to drain the replica.
        patient: if the cluster cannot spare a replica, fail instead of reading a serving one: the caller asks again.
        checkpoint: epoch and log index of a checkpoint that the replica must have; None: it takes a new one.
    """

    node_id: int = 0
    tried: Set[int] = frozenset()
    last_used: int = 0
    failed: Set[int] = frozenset()
    drain: Drain = Drain.AUTO
    patient: bool = False
    checkpoint: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True)
class ReplicaCandidate:
    """A replica, and why it can or cannot be used. Before a leader is drained, another node must become the leader."""

    node_id: int
    eligible: bool
    leads: bool
    why: str
    drain: bool = True
    # Why the replica is drained or not. The reason is the same for all candidates.
    drain_why: str = ""


def choose(survey: ClusterSurvey, criteria: ReplicaCriteria) -> ReplicaCandidate:
    """Return the replica to back up: the first of `candidates`.

    Raises:
        UnknownNode: the requested node is not in the cluster.
        LeaseInUse: another lease exists.
        ClusterDegraded: no replica can be backed up as requested.
    """
    return candidates(survey, criteria)[0]


def candidates(survey: ClusterSurvey, criteria: ReplicaCriteria) -> list[ReplicaCandidate]:
    """Return all replicas, the best one first. Replicas that cannot be used come last.

    A good replica has not failed in this job, is not the leader, and its last backup did not fail. Among those the
    order is by backup priority, then by the number of long reads, then by lag, and the node of the previous backup
    comes last. A node with `nobackup` is used only if the request names it.

    If no replica can be drained, or the request forbids it, the replica keeps serving. A replica that has failed in
    this job may then be used again, because it may be the only one left.

    Raises:
        UnknownNode, LeaseInUse, ClusterDegraded: see `choose`.
    """
    known = {replica.node_id for replica in survey.replicas}
    if criteria.node_id and criteria.node_id not in known:
        raise UnknownNode(node_id=criteria.node_id, known=", ".join(map(str, sorted(known))) or "none")
    if survey.lease is not None:
        raise lease_in_use(survey.lease.node_id, survey.lease.owner, survey.lease.reason, survey.lease.expires_ms)
    if criteria.drain is Drain.NEVER:
        return _serving(survey, criteria, "the request does not allow draining")
    if criteria.drain is Drain.AUTO and not survey.allows_soft_drain:
        return _serving(survey, criteria, "at the present level of the cluster, a drain would break requests")
    try:
        return _drained(survey, criteria)
    except ClusterDegraded as error:
        # It is useless to wait for a diverged replica.
        patient = criteria.patient and not any(replica.diverged for replica in survey.replicas)
        if criteria.drain is Drain.ALWAYS or patient:
            raise
        return _serving(survey, criteria, f"no replica can be drained: {error.fields['detail']}")


def _drained(survey: ClusterSurvey, criteria: ReplicaCriteria) -> list[ReplicaCandidate]:
    if down := [replica for replica in survey.replicas if not replica.healthy or replica.diverged]:
        raise ClusterDegraded(detail="; ".join(f"node {replica.node_id} {replica.detail}" for replica in down))
    against = {replica.node_id: _against(replica, criteria) for replica in survey.replicas}
    _check_any(against, criteria)
    # One replica is drained, and at least one other must serve in the meantime.
    serving = [replica for replica in survey.replicas if replica.serving]
    if len(serving) < 2:
        raise ClusterDegraded(detail=f"node {serving[0].node_id} is the only one that serves clients")
    return _sorted(survey, criteria, against, drain=True, why="the other replicas serve")


def _serving(survey: ClusterSurvey, criteria: ReplicaCriteria, why: str) -> list[ReplicaCandidate]:
    anew = replace(criteria, tried=frozenset())
    against = {r.node_id: _against(r, anew) if r.healthy else r.detail or "is down" for r in survey.replicas}
    _check_any(against, criteria)
    return _sorted(survey, criteria, against, drain=False, why=why)


def _check_any(against: Mapping[int, str], criteria: ReplicaCriteria) -> None:
    if all(against.values()):
        refusals = [f"node {node} {why}" for node, why in against.items() if criteria.node_id in (0, node)]
        raise ClusterDegraded(detail="; ".join(refusals) or "there is no node to choose from")


def _sorted(
    survey: ClusterSurvey, criteria: ReplicaCriteria, against: Mapping[int, str], *, drain: bool, why: str
) -> list[ReplicaCandidate]:
    def preference(replica: ReplicaStatus) -> tuple[bool, bool, bool, bool, int, int, int, bool, int]:
        return (
            bool(against[replica.node_id]),
            replica.node_id in criteria.tried,
            replica.node_id == survey.leader_id,
            replica.node_id in criteria.failed,
            -replica.backup_priority,
            replica.long_reads,
            survey.lag(replica) // LAG_STEP,
            replica.node_id == criteria.last_used,
            replica.node_id,
        )

    return [
        ReplicaCandidate(
            node_id=replica.node_id,
            eligible=not against[replica.node_id],
            leads=replica.node_id == survey.leader_id,
            why=against[replica.node_id] or _facts(survey, replica, criteria, drain=drain),
            drain=drain,
            drain_why=why,
        )
        for replica in sorted(survey.replicas, key=preference)
    ]


def _against(replica: ReplicaStatus, criteria: ReplicaCriteria) -> str:
    """Return why a healthy replica cannot be used, or an empty text."""
    if not replica.serving:
        return replica.detail or "serves no clients"
    if criteria.node_id not in (0, replica.node_id):
        return f"is not node {criteria.node_id}, which the request names"
    if replica.node_id in criteria.tried:
        return "has failed in this backup"
    if criteria.checkpoint is not None:
        epoch, index = criteria.checkpoint
        # A node that is behind still takes it. A node that joined later, or got a state transfer, never will.
        if replica.applied_index >= index and epoch not in replica.checkpoints:
            return "has no checkpoint at the log position"
    if replica.nobackup and criteria.node_id != replica.node_id:
        return "has `nobackup` in its configuration"
    return ""


def _facts(survey: ClusterSurvey, replica: ReplicaStatus, criteria: ReplicaCriteria, *, drain: bool) -> str:
    lag, leads = survey.lag(replica), "leads; another node would become the leader first" if drain else "leads"
    facts = [
        leads if replica.node_id == survey.leader_id else "does not lead",
        "its last backup failed" if replica.node_id in criteria.failed else "",
        f"backup_priority {replica.backup_priority}" if replica.backup_priority else "",
        f"{replica.long_reads} long {'read' if replica.long_reads == 1 else 'reads'}" if replica.long_reads else "",
        f"{lag:,} log {'entry' if lag == 1 else 'entries'} behind" if lag else "",
        "was the last one used" if replica.node_id == criteria.last_used else "",
    ]
    return ", ".join(fact for fact in facts if fact)


# How many characters of a content id messages show. They are enough to tell two ids apart.
_SHOWN = 16


@dataclass(frozen=True, slots=True)
class ReplicaContentId:
    """The content id that a node computed at the log position, or the reason why it has none."""

    node_id: int
    content_id: str = ""
    why: str = ""
    # The node has no content id because its store is damaged.
    damaged: bool = False
    # The node has no content id because its records do not match its own checksums.
    mismatched: bool = False
    # The digest of its rolling checksums, which is known before any record is read. Empty: it has none.
    checksum: str = ""
    # Why it read all records again; empty if it did not.
    reread_why: str = ""
    # An earlier backup has found it to differ, so it read all records.
    was_diverged: bool = False
    # It took pages from the base without a check, as version 0.2.0 does.
    trusted_base: bool = False


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result of a verification.

    Attributes:
        refusal: why the snapshot must not be published; None if it may be.
        diverged: nodes that differ from the majority or have a damaged store, ascending.
        agreeing: nodes whose content id equals that of the snapshot, ascending; empty if it is refused.
        notes: lines for the job's history.
    """

    refusal: ReplicaDiverged | None
    diverged: tuple[int, ...]
    agreeing: tuple[int, ...]
    notes: tuple[str, ...]


def judge(
    node_id: int, content_id: str, others: Sequence[ReplicaContentId], checksum: str = "", *, trusted_base: bool = False
) -> Judgement:
    """Compare a replica's snapshot with the other replicas: first the checksums, and then the content ids.

    The majority of the nodes that answered is right. Without a majority it is unknown which replica is right, so the
    snapshot is refused. If no other node answered, the snapshot is accepted without verification. A node that is known
    to be faulty has no vote.

    Args:
        node_id: the replica of the snapshot.
        content_id: that of the snapshot. Empty: there is none, because the records did not match their checksums.
        others: the answers of the other replicas.
        checksum: that of the snapshot's records. Empty: its worker has an older version.
        trusted_base: the snapshot has pages from the base, and nothing has checked them.
    """
    answers = [
        ReplicaContentId(node_id, content_id, checksum=checksum, mismatched=not content_id, trusted_base=trusted_base),
        *others,
    ]
    faulty = {answer.node_id for answer in answers if answer.damaged or answer.mismatched or answer.was_diverged}
    checksums = {answer.node_id: answer.checksum for answer in answers if answer.checksum}
    right_checksum = _majority(checksums, without=faulty)
    differences = _differences("checksum", checksums, right_checksum)
    said = {answer.node_id: answer.content_id for answer in answers if answer.content_id}
    right = _majority(said, without=faulty | differences.keys())
    checked = {answer.content_id for answer in answers if answer.content_id and not answer.trusted_base}
    only_base_agrees = right is not None and bool(checked) and right not in checked
    if only_base_agrees:
        # The majority may share a wrong base. It must not outvote a node that has read its records.
        right = None
    differences |= _differences("content id", said, right)
    equal = {node for node in said if said[node] == right} - differences.keys()
    diverged = differences.keys() | {answer.node_id for answer in answers if answer.damaged}
    diverged |= {answer.node_id for answer in answers if answer.was_diverged} - equal
    # If no replica matches its checksums, the cause is a bug in all of them. They must not all stop serving.
    diverged |= {answer.node_id for answer in answers if answer.mismatched and equal}
    notes = [note for answer in others for note in _answer_notes(answer)]
    notes += [f"node {node} has diverged: {text}" for node, text in sorted(differences.items())]
    refusal = None
    if checksum and checksum != right_checksum:
        refusal = ReplicaDiverged(node_id=node_id, detail=_who_held_what(checksums, right_checksum))
    elif only_base_agrees:
        detail = f"{_who_held_what(said, content_id)}; nodes of version 0.2.0 may share a wrong base, so upgrade them"
        refusal = ReplicaDiverged(node_id=node_id, detail=detail)
    elif content_id != right:
        refusal = ReplicaDiverged(node_id=node_id, detail=_who_held_what(said, right))
    elif len(said) > 1:
        notes.append(f"{nodes_text(equal)} have the same content id at the log position: {_short(content_id)}")
    return Judgement(refusal, tuple(sorted(diverged)), () if refusal else tuple(sorted(equal)), tuple(notes))


def _majority(digests: Mapping[int, str], without: Set[int]) -> str | None:
    """Return the digest that more than half of the nodes have, or None. The nodes in `without` are not counted."""
    votes = Counter(digest for node, digest in digests.items() if node not in without)
    return next((digest for digest, count in votes.items() if 2 * count > votes.total()), None)


def _differences(kind: str, digests: Mapping[int, str], right: str | None) -> dict[int, str]:
    """Return a text for each node whose digest is not the right one."""
    return {
        node: f"its {kind} at the log position is {_short(digest)}, and that of the majority {_short(right)}"
        for node, digest in digests.items()
        if right is not None and digest != right
    }


def _answer_notes(answer: ReplicaContentId) -> Iterator[str]:
    if answer.reread_why:
        yield reread_note(answer.node_id, answer.reread_why)
    if answer.damaged:
        yield f"node {answer.node_id} has a damaged store: {answer.why}"
    elif not answer.content_id:
        yield f"node {answer.node_id} was not verified: {answer.why}"


def reread_note(node_id: int, why: str) -> str:
    """Return the line for the job's history that reports a second pass."""
    return f"node {node_id} read all records again, because the base or a page stamp was wrong: {why}"


def _who_held_what(said: dict[int, str], right: str | None) -> str:
    groups = sorted((sorted(node for node in said if said[node] == found), found) for found in set(said.values()))
    text = ", ".join(f"{nodes_text(nodes)} {_short(found)}" for nodes, found in groups)
    return text if right is not None else f"{text}; there is no majority"


def _short(content_id: str) -> str:
    return content_id[:_SHOWN]
