"""A healthy state, from which tests derive faults."""

from dataclasses import replace
from typing import Any

from quiesce.text import DAY_MS
from quiesce.v1.node_pb2 import SERVING_STATE_SERVING, Member, NodeStatus
from quiesce_coordinator.health.conditions import Condition
from quiesce_coordinator.health.rules import find_conditions
from quiesce_coordinator.health.state import HealthState
from quiesce_coordinator.scheduling.policies import BackupPolicy, RunKind
from tests.support.coordinator.specs import make_spec

NOW_MS = 20_000 * DAY_MS


def make_policy(success_ms: int = NOW_MS, **settings: Any) -> BackupPolicy:
    """Return a policy whose backup and drill have both succeeded at `success_ms`."""
    spec = make_spec(name="p", **{"every_ms": DAY_MS} | settings)
    policy = replace(BackupPolicy.from_spec(spec, success_ms), last_snapshot_id="s")
    for kind in RunKind:
        policy = policy.with_runs(kind, last_success_ms=success_ms)
    return policy


def find_problems(status: dict[str, Any] | None = None, **facts: Any) -> dict[str, Condition]:
    """Return the conditions of a healthy cluster with these changes, by kind."""
    node = NodeStatus(**{"node_id": 1, "leader_id": 1, "serving": SERVING_STATE_SERVING} | (status or {}))
    state = HealthState(now_ms=NOW_MS, observer="c", nodes=[(Member(node_id=1), node)], policies=[make_policy()])
    return {condition.kind: condition for condition in find_conditions(replace(state, **facts))}
