"""Health rules for the nodes' stores: damage, divergence, repairs and scrubs. `rules.find_conditions` calls them."""

from collections.abc import Iterator

from quiesce.errors import NodeRepairing, QuiesceError
from quiesce.text import format_duration, format_time
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.state import HealthState

_RUNBOOK = "docs/runbooks/node-damaged.md"
_REPAIR_REMEDY = f"Check its disk. If the automatic repair is stuck, fix the cause or replace the node. See {_RUNBOOK}"

_DELETION_RUNBOOK = "docs/runbooks/node-lost.md#a-data-directory-was-deleted"
_RESCUE_REMEDY = (
    "A running node may have the last copy of the data, which is lost when it stops. First export each database with "
    f"the option --rescue. See {_DELETION_RUNBOOK}"
)


def has_tie(state: HealthState) -> bool:
    """Return whether voters differ without a majority. No node can be replaced until the tie is resolved."""
    learners = {member.node_id for member, _ in state.nodes if member.learner}
    return any(status.repair.tied_nodes for node, status in state.statuses.items() if node not in learners)


def list_diverged_nodes(state: HealthState) -> set[int]:
    """Return the nodes that have diverged according to a backup job or the Raft log."""
    nodes = set(state.diverged_nodes)
    for status in state.statuses.values():
        nodes.update(status.diverged_nodes)
    return nodes


def check_stores(state: HealthState) -> Iterator[Condition]:
    """Yield the conditions of each node's store."""
    if state.cluster_error is not None:
        if isinstance(state.cluster_error, NodeRepairing):
            yield _build_repairing_condition(state.cluster_error)
        return
    diverged_nodes = list_diverged_nodes(state)
    for member, answer in state.nodes:
        if isinstance(answer, NodeStatus) and answer.data_deleted:
            yield _build_deleted_condition(member.node_id, has_leader=state.has_leader)
        elif isinstance(answer, NodeStatus):
            yield from _check_faults(answer, has_diverged=member.node_id in diverged_nodes, is_learner=member.learner)
            yield from _check_repairs(answer)
            yield from _check_scrub(answer)
        elif isinstance(answer, NodeRepairing):
            yield _build_repairing_condition(answer)
        elif member.node_id in diverged_nodes:
            yield _build_diverged_condition(member.node_id, "")


def build_lost_writes_condition(node: int, lost_entries: str) -> Condition:
    """Return the condition of a node that has stopped with WritesLost. `lost_entries` is a range of log indexes."""
    return Condition(
        Kind.NODE_DOWN,
        str(node),
        Severity.ERROR,
        f"The cluster has lost acknowledged writes, and node {node} has stopped because it still has them.",
        "To read the lost writes, stop the node and salvage its data directory. Then replace the node. "
        f"See {_RUNBOOK}#writes-were-lost",
        detail=f"The other nodes elected a leader without log entries {lost_entries}",
    )


def explain_vote_delay(state: HealthState) -> Condition | None:
    """Return the condition of a cluster without a leader, if a node with a cut log is withholding its vote."""
    repairing_nodes = {member.node_id for member, answer in state.nodes if isinstance(answer, NodeRepairing)}
    voters = {member.node_id for member, _ in state.nodes if not member.learner}
    running_voters = voters & {*state.statuses, *repairing_nodes}
    for node, status in state.statuses.items():
        cause = f"Node {node} may have lost the end of its log"
        longest_log_node = status.vote_delay.longest_log_node_id
        # Stopping that node is a way out only if the remaining voters can elect a leader.
        has_quorum_without_it = 2 * len(running_voters - {longest_log_node}) > len(voters)
        if status.vote_delay.awaited_node_ids:
            awaited_nodes = " and ".join(f"node {voter}" for voter in status.vote_delay.awaited_node_ids)
            detail = f"{cause}, so it delays its vote until it hears from {awaited_nodes}"
            remedy = f"Start {awaited_nodes} now. Otherwise, the latest writes may be lost when the delay expires."
        elif longest_log_node and has_quorum_without_it:
            detail = f"{cause}, so it votes only for a log as up to date as the log of node {longest_log_node}"
            if longest_log_node in repairing_nodes:
                detail += ", which cannot lead during its repair"
            remedy = (
                f"Make sure that node {longest_log_node} and the other nodes can reach each other. If there is still "
                f"no leader after a minute, you can accept the loss of the writes that only node {longest_log_node} "
                "has: stop it, copy its data directory, and start it again once the others have elected a leader."
            )
        else:
            continue
        summary = "The cluster has no leader, because an election could lose acknowledged writes."
        return Condition(
            Kind.NO_LEADER, "", Severity.ERROR, summary, f"{remedy} See {_RUNBOOK}#a-cut-log", detail=detail
        )
    return None


def explain_deleted_data(state: HealthState) -> Condition | None:
    """Return the condition of a cluster without a leader, if restarting a node could destroy the last copy."""
    if not any(status.data_deleted for status in state.statuses.values()):
        return None
    summary = "The cluster has no leader, and data directories were deleted. Do not stop or restart any node."
    return Condition(Kind.NO_LEADER, "", Severity.ERROR, summary, _RESCUE_REMEDY)


def _build_deleted_condition(node: int, *, has_leader: bool) -> Condition:
    summary = f"The data directory of node {node} was deleted or moved, so the node has stopped storing writes."
    if not has_leader:
        return Condition(Kind.NODE_DAMAGED, str(node), Severity.ERROR, summary, _RESCUE_REMEDY)
    remedy = (
        "If the directory was moved, move it back. Otherwise, restart the node and replace it, because the other "
        f"nodes have all data. See {_DELETION_RUNBOOK}"
    )
    return Condition(Kind.NODE_DAMAGED, str(node), Severity.ERROR, summary, remedy, f"quiesce nodes replace {node}")


def _build_repairing_condition(refusal: QuiesceError) -> Condition:
    node = refusal.fields["node_id"]
    return Condition(
        Kind.NODE_DAMAGED,
        node,
        Severity.ERROR,
        f"Node {node} is repairing its store and is not serving clients.",
        _REPAIR_REMEDY,
        detail=f"Cause: {refusal.fields['cause']}. At the moment, {refusal.fields['step']}",
    )


def _build_diverged_condition(node: int, detail: str) -> Condition:
    summary = f"The data on node {node} differs from the majority of replicas."
    return Condition(Kind.NODE_DIVERGED, str(node), Severity.ERROR, summary, _REPAIR_REMEDY, detail=detail)


def _check_faults(status: NodeStatus, *, has_diverged: bool, is_learner: bool) -> Iterator[Condition]:
    """Yield a condition if the node's store is damaged, or if its data differs from other replicas."""
    node = status.node_id
    obstacle = f"The repair has not started because {status.repair.obstacle}" if status.repair.obstacle else ""
    if status.scrub.damage:
        sentences = [f"The scrub found that {status.scrub.damage}"]
        # A damaged learner stops serving by itself, without being marked as diverged.
        if is_learner or node in status.diverged_nodes:
            sentences.append("The node has stopped serving reads")
        else:
            sentences.append("The node is still serving clients and may return wrong results")
        if obstacle:
            sentences.append(obstacle)
        yield Condition(
            Kind.NODE_DAMAGED,
            str(node),
            Severity.ERROR,
            f"The store of node {node} is damaged.",
            _REPAIR_REMEDY,
            detail=". ".join(sentences),
        )
    elif has_diverged or obstacle:
        yield _build_diverged_condition(node, obstacle)
    elif status.repair.tied_nodes:
        others = " and ".join(f"node {other}" for other in status.repair.tied_nodes)
        yield Condition(
            Kind.NODE_DIVERGED,
            str(node),
            Severity.ERROR,
            f"The data on node {node} differs from {others}, and there is no majority to decide which is correct.",
            "Start any voter that is down and still has its data, because it may break the tie. Otherwise, compare "
            f"each node's data with a snapshot. If node {node} is the correct one, run "
            f"`quiesce nodes resolve-tie {node}`. See {_RUNBOOK}",
            detail="Until the tie is resolved, backups fail, and no node can be added, replaced, "
            "or sent a store. A node that was copied from one side cannot break the tie",
        )


def _check_repairs(status: NodeStatus) -> Iterator[Condition]:
    if repairs := status.repair.repairs:
        yield Condition(
            Kind.NODE_REPAIRED,
            str(status.node_id),
            Severity.WARNING,
            f"Node {status.node_id} has repaired itself.",
            f"Check its disk, because damage often recurs. This warning clears after 24 hours. See {_RUNBOOK}",
            detail="; ".join(f"{format_time(repair.finished_ms)}: {repair.cause}" for repair in repairs),
        )


def _check_scrub(status: NodeStatus) -> Iterator[Condition]:
    scrub = status.scrub
    if not scrub.damage and 0 < scrub.deadline_ms < status.clock_ms:
        yield Condition(
            Kind.SCRUB_OVERDUE,
            str(status.node_id),
            Severity.WARNING,
            f"Node {status.node_id} has not fully checked its store within {format_duration(scrub.period_ms / 1000)}.",
            "If a cause is shown, fix it. Otherwise, wait or raise `scrub_period`. See docs/how-backups-work.md",
            detail=f"Cause: {scrub.obstacle}" if scrub.obstacle else "",
        )
