"""Selects the conditions for a user who is restricted to some databases. See `quiesce_coordinator.visibility`."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Topic
from quiesce_coordinator.visibility import is_selection_visible
from quiesce_core.server.access import HIDDEN_FROM_RESTRICTED, get_caller_databases

# The kinds whose subject may contain the name of a policy.
_POLICY_KINDS = {kind for kind in ConditionKind if kind.topic is Topic.BACKUPS} | {ConditionKind.UPKEEP_FAILED}


def restrict_conditions(conditions: Sequence[Condition], specs: Iterable[PolicySpec]) -> Sequence[Condition]:
    """Return the conditions that the caller may see. `specs` are the settings of all policies."""
    own_names = get_caller_databases()
    if not own_names:
        return conditions
    other_policies = {spec.name for spec in specs if not is_selection_visible(spec.databases)}
    visible = []
    for condition in conditions:
        kind = condition.kind
        parts = condition.subject.split("/")
        if kind in (ConditionKind.DATABASE_WITHOUT_POLICY, ConditionKind.RECORDS_LOST, ConditionKind.UNDO_UNFINISHED):
            is_visible = parts[-1] in own_names
        elif kind == ConditionKind.STANDBY_STOPPED and len(parts) > 1:
            is_visible = parts[0] in own_names
        else:
            is_visible = kind not in _POLICY_KINDS or other_policies.isdisjoint(parts)
        if is_visible:
            visible.append(replace(condition, detail=condition.detail and HIDDEN_FROM_RESTRICTED))
    return visible
