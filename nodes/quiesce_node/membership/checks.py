"""The leader's decisions on other nodes: which can be drained, get a vote, or be removed. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from quiesce import reasons
from quiesce.errors import ClusterDegraded, InvalidRequest, QuiesceError, build_lease_in_use_error
from quiesce.v1 import node_pb2
from quiesce_node.raft import PeerProgress

# A shorter lease could end during an election, before its owner knows of it.
MIN_TTL_MS = 1_000
MAX_TTL_MS = 24 * 3_600_000


def check_ttl(ttl_ms: int) -> None:
    """Check the length of a lease.

    Raises:
        InvalidRequest: it is too short or too long.
    """
    if not MIN_TTL_MS <= ttl_ms <= MAX_TTL_MS:
        raise InvalidRequest(detail=f"ttl_ms is {ttl_ms}, not between {MIN_TTL_MS} and {MAX_TTL_MS}")


def check_can_drain(
    node_id: int,
    *,
    voters: Mapping[int, PeerProgress],
    last_index: int,
    max_lag: int,
    lease: node_pb2.ReplicaLease | None,
    log_time_ms: int,
    calendar_ms: int = 0,
    keep_serving: bool = False,
    diverged: Collection[int] = (),
) -> None:
    """Check that a node can get the lease. Unless it keeps serving, also check that the cluster can spare it.

    `calendar_ms` is the time on the clocks of people, for the error; 0: the same as log time.

    Raises:
        UnknownNode: the node is not a voter.
        LeaseInUse: another lease exists.
        ClusterDegraded: a voter does not answer, is behind or has diverged, or no other node could serve.
    """
    if node_id not in voters:
        raise reasons.unknown_node(node_id=node_id, known=", ".join(map(str, sorted(voters))))
    if lease is not None and log_time_ms < lease.expires_ms:
        ends_ms = (calendar_ms or log_time_ms) + lease.expires_ms - log_time_ms
        raise build_lease_in_use_error(lease.node_id, lease.owner, lease.reason, ends_ms)
    if keep_serving:
        return
    if len(voters) == 1:
        raise ClusterDegraded(detail=f"node {node_id} is the only one, so no node would serve clients")
    for voter_id, voter in sorted(voters.items()):
        if voter_id != node_id and voter_id in diverged:
            raise ClusterDegraded(detail=f"node {voter_id} has diverged and serves no reads")
        if voter.repairing:
            raise ClusterDegraded(detail=f"node {voter_id} is repairing its store")
        if not voter.active:
            raise ClusterDegraded(detail=f"node {voter_id} does not answer")
        lag = last_index - voter.match
        if lag > max_lag:
            raise ClusterDegraded(detail=f"node {voter_id} is {lag} entries behind, more than {max_lag}")


# A learner may lack this many entries when it gets its vote. A busy log grows by more during the change itself.
MAX_LEARNER_LAG = 1_000


def check_learner_caught_up(node_id: int, learner: PeerProgress | None, last_index: int) -> None:
    """Check that a learner has caught up, so that its vote is useful at once.

    Raises:
        MembershipChangeRefused: it does not answer, or lacks too many entries.
    """
    match_index = learner.match if learner is not None else 0
    if learner is None or not learner.active:
        raise _build_temporary_refusal(
            match_index, last_index, f"node {node_id} does not answer; it gets its vote when it runs"
        )
    if not learner.match or learner.repairing:
        # Without a match index the node has no data. The lag says nothing then: the store may hold much more than the
        # log.
        raise _build_temporary_refusal(
            match_index, last_index, f"node {node_id} has still to get a copy of the store before it can vote"
        )
    lag = last_index - match_index
    if lag > MAX_LEARNER_LAG:
        raise _build_temporary_refusal(
            match_index, last_index, f"node {node_id} has still to get {lag} entries of the log before it can vote"
        )


def _build_temporary_refusal(match_index: int, last_index: int, detail: str) -> QuiesceError:
    """Return a temporary refusal. Only temporary refusals have the two index fields, which show the progress."""
    return reasons.membership_change_refused(detail=detail, match_index=match_index, last_index=last_index)


def check_voter_removal(
    node_id: int, voters_after: Iterable[int], progress: Mapping[int, PeerProgress], *, require_spare: bool
) -> None:
    """Check that a majority answers without this voter, and with `require_spare` one more node.

    Raises:
        MembershipChangeRefused: too few of the remaining voters answer.
    """
    voters = sorted(voters_after)
    unreachable = check_majority_reachable(voters, progress)
    if require_spare and len(voters) - len(unreachable) == len(voters) // 2 + 1:
        active = " or ".join(str(node) for node in voters if node not in unreachable)
        remedy = f"Start or remove node {' and '.join(map(str, unreachable))}" if unreachable else "Add another node"
        raise reasons.membership_change_refused(
            detail=f"node {node_id} runs, and the cluster needs it. Without it, a failure of node {active} would stop "
            f"all writes. {remedy} first, or pass --force"
        )


def check_majority_reachable(voters_after: Iterable[int], progress: Mapping[int, PeerProgress]) -> list[int]:
    """Check that a majority of the future voters answers. Return those that do not.

    Raises:
        MembershipChangeRefused: too few answer, so the cluster could not commit anything after the change.
    """
    voters = sorted(voters_after)
    unreachable = [node for node in voters if node not in progress or not progress[node].active]
    majority = len(voters) // 2 + 1
    if len(voters) - len(unreachable) < majority:
        raise reasons.membership_change_refused(
            detail=f"{len(voters)} nodes would vote. Nodes that do not answer: {', '.join(map(str, unreachable))}. "
            f"A majority needs {majority}. Start these nodes first, or remove a node that does not answer"
        )
    return unreachable
