"""Health rules for the nodes' stores: damage, divergence, repairs and scrubs. `rules.find_conditions` calls them."""

from __future__ import annotations

from collections.abc import Iterator

from quiesce import reasons
from quiesce.errors import QuiesceError, is_error
from quiesce.text import format_duration, format_time
from quiesce.v1.node_pb2 import NodeStatus
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.state import HealthState

_RUNBOOK = "docs/runbooks/node-damaged.md"
_REPAIR_REMEDY = f"Check its disk. If the automatic repair is stuck, fix the cause or replace the node. See {_RUNBOOK}"
_TIE_REMEDY = (
    "Start any voter that is down and still has its data, because it may break the tie. Otherwise, compare each node's "
    "data with a snapshot, and name the correct node with `quiesce nodes resolve-tie ID`. "
    f"See {_RUNBOOK}"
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
        if is_error(state.cluster_error, reasons.node_repairing):
            yield _build_repairing_condition(state.cluster_error)
        return
    diverged_nodes = list_diverged_nodes(state)
    for member, answer in state.nodes:
        if isinstance(answer, NodeStatus):
            yield from _check_faults(answer, has_diverged=member.node_id in diverged_nodes)
            yield from _check_repairs(answer)
            yield from _check_scrub(answer)
        elif is_error(answer, reasons.node_repairing):
            yield _build_repairing_condition(answer)
        elif member.node_id in diverged_nodes:
            yield _build_diverged_condition(member.node_id, "")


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


def _check_faults(status: NodeStatus, *, has_diverged: bool) -> Iterator[Condition]:
    """Yield a condition if the node's store is damaged, or if its data differs from other replicas."""
    node = status.node_id
    obstacle = f"The repair has not started because {status.repair.obstacle}" if status.repair.obstacle else ""
    if status.scrub.damage:
        sentences = [f"The scrub found that {status.scrub.damage}"]
        if node in status.diverged_nodes:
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
            _TIE_REMEDY,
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
