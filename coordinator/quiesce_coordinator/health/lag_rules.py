"""Health rules for nodes that lag, and for the cluster's fault tolerance. `rules.find_conditions` calls them.

A node is judged by its progress, never by its heartbeats. There are two sources: the node's own readiness, and the time
that it takes to store entries as measured by the leader. Either one is enough.
"""

from collections.abc import Iterator

from quiesce.errors import AwaitingReplacement, NodeRepairing, QuiesceError
from quiesce.limits import LATE_READ_S
from quiesce.text import format_duration, format_size
from quiesce.v1.node_pb2 import SERVING_STATE_CATCHING_UP, Member, NodeStatus
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.state import HealthState
from quiesce_coordinator.health.store_rules import list_diverged_nodes

_GUIDE = "docs/guide/membership.md"


def find_lag(state: HealthState, member: Member, status: NodeStatus) -> Condition | None:
    """Return a condition if the node is not ready, or if the leader reports that it lags. Otherwise, return None."""
    node = member.node_id
    leader = state.leader
    lag_ms = _find_member(leader, node).lag_ms
    # Without a leader, no node is ready, and `no-leader` explains why.
    if not state.has_leader or not (status.readiness.problem or lag_ms):
        return None

    apply_rate = status.readiness.apply_rate
    write_rate = leader.readiness.apply_rate
    is_recovering = not lag_ms and status.readiness.read_delay_ms < LATE_READ_S * 1000
    is_falling_behind = bool(status.leader_id) and not is_recovering and 0 < apply_rate < write_rate
    # It is routine for a new learner to be behind, as long as it will catch up.
    if member.learner and status.serving == SERVING_STATE_CATCHING_UP and not is_falling_behind:
        return None

    if is_falling_behind:
        summary = f"Node {node} cannot apply entries as fast as clients write them."
    elif status.readiness.problem:
        summary = f"Node {node} is not ready, because {status.readiness.problem}."
    else:
        summary = f"Node {node} takes too long to store the leader's entries."

    if is_recovering:
        remedy = "The node has caught up, and returns to service within seconds."
    elif apply_rate > write_rate:
        remedy = "Wait for the node to catch up."
    else:
        remedy = _suggest_remedy(status, leader)
    severity = Severity.WARNING if member.learner and not is_falling_behind else Severity.ERROR
    detail = _describe_progress(status, leader, lag_ms)
    return Condition(Kind.NODE_LAGGING, str(node), severity, summary, f"{remedy} See {_GUIDE}", detail=detail)


def _find_member(leader: NodeStatus, node: int) -> Member:
    """Return the leader's view of a member. It is empty if the leader did not respond."""
    return next((member for member in leader.members if member.node_id == node), Member())


def _suggest_remedy(status: NodeStatus, leader: NodeStatus) -> str:
    """Blame the node's own resources if most of the entries that it has yet to apply have already arrived."""
    if not status.leader_id:
        return "Make sure that the other nodes can reach the node's internal port."
    unapplied_entries = status.commit_index - status.applied_index
    missing_entries = leader.commit_index - status.commit_index
    if unapplied_entries > max(missing_entries, 0):
        return "Check the node's processor and disk, or reduce the write load."
    if status.leader_id == status.node_id:
        return (
            "The leader cannot commit writes until a majority of the voters has stored its entries. Start the voters "
            "that are down, wait for any state transfer to finish, and check the disks and the network."
        )
    return "Check the network between the node and the leader in both directions, or reduce the write load."


def _describe_progress(status: NodeStatus, leader: NodeStatus, lag_ms: int) -> str:
    behind_ms = max(lag_ms, status.readiness.read_delay_ms)
    entries_behind = max(leader.commit_index, status.commit_index) - status.applied_index
    detail = f"It is {format_duration(behind_ms / 1000)} and {entries_behind:,} committed entries behind"
    if status.leader_id and leader.node_id not in (0, status.node_id):
        detail += (
            f". It applies {format_size(status.readiness.apply_rate)} per second, "
            f"and clients write {format_size(leader.readiness.apply_rate)} per second"
        )
    return detail


def check_fault_tolerance(state: HealthState) -> Iterator[Condition]:
    """Yield a warning if the failure of one more voter would leave the cluster without a working majority.

    If that majority is already lost, although the cluster still has a leader, the condition is an error.
    A drained node counts as working, because it still stores entries and votes. A cluster with a single voter is
    exempt, because its operator has chosen to run without fault tolerance.
    """
    voters = [(member, answer) for member, answer in state.nodes if not member.learner]
    if state.cluster_error is not None or not state.has_leader or len(voters) <= 1:
        return
    faults = [
        f"node {member.node_id} {fault}"
        for member, answer in voters
        if (fault := _describe_fault(state, member.node_id, answer))
    ]
    working_count = len(voters) - len(faults)
    majority = len(voters) // 2 + 1
    if working_count > majority:
        return

    learners = [member.node_id for member, _ in state.nodes if member.learner]
    if faults:
        remedy = "Do not stop or restart a working node until the other voters have recovered or have been replaced."
    elif any(member.learner and not member.backup_replica for member, _ in state.nodes):
        remedy = "Do not stop or restart a voter until a learner has caught up and has been promoted."
    else:
        remedy = "Add a third voter."
    facts = [f"{working_count} of {len(voters)} voters are working, and a quorum needs {majority}", *faults]
    facts += [f"node {node} is a learner and does not vote" for node in learners]
    if working_count < majority:
        severity = Severity.ERROR
        summary = "The cluster has no working quorum, so writes fail or are slow."
        remedy = "Start the voters that are down, and do not stop or restart the others."
    else:
        severity = Severity.WARNING
        summary = "The cluster cannot tolerate the failure of another node."
    yield Condition(Kind.NO_FAULT_TOLERANCE, "", severity, summary, f"{remedy} See {_GUIDE}", detail="; ".join(facts))


def _describe_fault(state: HealthState, node: int, answer: NodeStatus | QuiesceError) -> str:
    """Return why the cluster could not rely on a voter after another one has failed, or an empty string."""
    leaders_view = _find_member(state.leader, node)
    if isinstance(answer, QuiesceError):
        if isinstance(answer, NodeRepairing):
            return "is repairing its store"
        if isinstance(answer, AwaitingReplacement):
            return "is waiting to be replaced"
        # The leader may be able to reach a node that the observer cannot.
        if not leaders_view.active:
            return "is unreachable"
    elif leaders_view.HasField("active") and not leaders_view.active:
        return "does not respond to the leader"
    elif answer.disk.full:
        return "has a full disk"
    elif answer.readiness.problem:
        return "is not ready"
    if node in list_diverged_nodes(state):
        return "has diverged"
    return "is lagging" if leaders_view.lag_ms else ""
