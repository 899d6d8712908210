"""The safety checks that the leader runs before it drains, promotes or removes a node. They do no I/O."""

from collections.abc import Collection, Iterable, Mapping

from quiesce.errors import (
    ClusterDegraded,
    InvalidRequest,
    MembershipChangeRefused,
    QuiesceError,
    UnknownNode,
    build_lease_in_use_error,
)
from quiesce.limits import PEER_DOWN_S
from quiesce.v1 import node_pb2
from quiesce_core.base.leases import MAX_LEASE_MS
from quiesce_node.raft import PeerProgress

# A shorter lease could expire during an election, before its owner learns that it was granted.
MIN_TTL_MS = 1_000


def check_ttl(ttl_ms: int) -> None:
    """Check the requested duration of a lease.

    Raises:
        InvalidRequest: the duration is too short or too long.
    """
    if not MIN_TTL_MS <= ttl_ms <= MAX_LEASE_MS:
        raise InvalidRequest(detail=f"ttl_ms is {ttl_ms}, but must be between {MIN_TTL_MS} and {MAX_LEASE_MS}")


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
    learner_ids: Collection[int] = (),
    diverged: Collection[int] = (),
    unready: Collection[int] = (),
) -> None:
    """Check that the requested kind of lease is free, and that the cluster can spare the node to be drained.

    Args:
        node_id: the node to drain.
        voters: the replication progress of each voter, as the leader sees it.
        last_index: the index of the leader's last log entry.
        max_lag: how many entries a voter may be behind the leader.
        lease: the cluster's current lease of the requested kind, if any.
        log_time_ms: the replicated clock, which determines when a lease expires.
        calendar_ms: the wall-clock time, used to show the expiry in the error. 0 means that it equals log time.
        keep_serving: the node will not be drained, so the health of the voters is not checked.
        learner_ids: the learners, which can have a lease only with `keep_serving`.
        diverged: the nodes whose stores differ from the majority.
        unready: the members that cannot answer reads in time.

    Raises:
        UnknownNode: the node cannot have such a lease.
        LeaseInUse: another lease of that kind exists.
        ClusterDegraded: a voter is unreachable, lagging, not ready, repairing or diverged, or no other could serve.
    """
    known_ids = [*voters, *learner_ids] if keep_serving else list(voters)
    if node_id not in known_ids:
        raise UnknownNode(node_id=node_id, known=", ".join(map(str, sorted(known_ids))))
    if lease is not None and log_time_ms < lease.expires_ms:
        ends_ms = (calendar_ms or log_time_ms) + lease.expires_ms - log_time_ms
        raise build_lease_in_use_error(lease.node_id, lease.owner, lease.reason, ends_ms)
    if keep_serving:
        return

    if len(voters) == 1:
        raise ClusterDegraded(detail=f"node {node_id} is the only voter, so no node would be left to serve clients")
    for voter_id, voter in sorted(voters.items()):
        # A diverged node already serves no reads, so it may be drained itself.
        if voter_id != node_id and voter_id in diverged:
            raise ClusterDegraded(detail=f"node {voter_id} has diverged and is not serving reads")
        if voter.repairing:
            raise ClusterDegraded(detail=f"node {voter_id} is repairing its store")
        if not voter.active:
            raise ClusterDegraded(detail=f"node {voter_id} is not responding")
        if voter_id != node_id and voter_id in unready:
            raise ClusterDegraded(detail=f"node {voter_id} is not ready")
        lag = last_index - voter.match
        if lag > max_lag:
            raise ClusterDegraded(detail=f"node {voter_id} is {lag} entries behind the leader (the limit is {max_lag})")


# How many entries a learner may be behind when it is promoted. A busy log grows by more during the promotion itself.
MAX_LEARNER_LAG = 1_000


def check_learner_caught_up(node_id: int, learner: PeerProgress | None, last_index: int) -> None:
    """Check that a learner has caught up with the leader's `last_index`, so that it is useful as a voter right away.

    Raises:
        MembershipChangeRefused: the learner is unreachable, has no store yet, or is too far behind.
    """
    match_index = learner.match if learner is not None else 0
    if learner is None or not learner.active:
        raise _build_temporary_refusal(
            match_index, last_index, f"node {node_id} is not responding; it must be running to become a voter"
        )
    if not learner.match or learner.repairing:
        # Without a match index the node has no data. Its lag is then meaningless, because the store may be much
        # larger than the log.
        raise _build_temporary_refusal(
            match_index, last_index, f"node {node_id} must receive a copy of the store before it can vote"
        )
    lag = last_index - match_index
    if lag > MAX_LEARNER_LAG:
        raise _build_temporary_refusal(
            match_index, last_index, f"node {node_id} must catch up on {lag} log entries before it can vote"
        )


def _build_temporary_refusal(match_index: int, last_index: int, detail: str) -> QuiesceError:
    """Return a temporary refusal. Only temporary refusals have the two index fields, which show the progress."""
    return MembershipChangeRefused(detail=detail, match_index=match_index, last_index=last_index)


SILENCE_ADVICE = f"If its machine is down, retry once it has been unreachable for {PEER_DOWN_S} s"


def is_active(node_id: int, progress: Mapping[int, PeerProgress]) -> bool:
    """Return whether the leader hears from a node."""
    return node_id in progress and progress[node_id].active


def check_voter_removal(
    node_id: int, voters_after: Iterable[int], progress: Mapping[int, PeerProgress], *, require_spare: bool
) -> None:
    """Check that a quorum is reachable without this voter. With `require_spare`, it must survive one more failure.

    Raises:
        MembershipChangeRefused: too few of the remaining voters are reachable.
    """
    voters = sorted(voters_after)
    unreachable = check_majority_reachable(voters, progress)
    majority = len(voters) // 2 + 1
    if require_spare and len(voters) - len(unreachable) == majority:
        active_ids = " or ".join(str(node) for node in voters if node not in unreachable)
        unreachable_ids = " and ".join(map(str, unreachable))
        remedy = f"Start or remove node {unreachable_ids}" if unreachable else "Add another node"
        need = (
            f"the cluster needs it. Without it, a failure of node {active_ids} would stop all writes. "
            f"{remedy} first, or pass `force=True`"
        )
        if is_active(node_id, progress):
            raise MembershipChangeRefused(detail=f"node {node_id} is running, and {need}")
        raise MembershipChangeRefused(detail=f"node {node_id} may still be running, and {need}. {SILENCE_ADVICE}")


def check_majority_reachable(voters_after: Iterable[int], progress: Mapping[int, PeerProgress]) -> list[int]:
    """Check that a quorum will be reachable after a membership change. Return the ids of the unreachable voters.

    Raises:
        MembershipChangeRefused: too few voters are reachable to commit anything after the change.
    """
    voters = sorted(voters_after)
    unreachable = [node for node in voters if not is_active(node, progress)]
    majority = len(voters) // 2 + 1
    if len(voters) - len(unreachable) < majority:
        unreachable_ids = ", ".join(map(str, unreachable))
        raise MembershipChangeRefused(
            detail=f"a quorum would need {majority} of {len(voters)} voters, but these nodes are not responding: "
            f"{unreachable_ids}. Start these nodes first, or remove an unreachable node"
        )
    return unreachable
