"""The condition for upkeep that keeps failing. Pure.

Each kind of work gets this condition by default, so that new kinds cannot fail silently. It is left out only while a
more specific condition really reports the same failure.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.state import HealthState
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind

# Failures that the next attempts overcome need no operator.
MIN_FAILURES = 3


def check_upkeep(state: HealthState, other_conditions: Sequence[Condition]) -> Iterator[Condition]:
    """Yield a condition for all work that keeps failing, unless one of `other_conditions` reports it."""
    reported = {condition.key for condition in other_conditions}
    for key, result in state.upkeep.failed:
        if result.failures < MIN_FAILURES and not result.is_waiting:
            continue
        repository = _find_repository_name(state, key)
        if not reported.isdisjoint(_list_specific_conditions(state, key, repository)):
            continue
        work = f"The {key.kind}"
        if key.policy:
            work += f" of policy {key.policy}"
        if repository:
            work += f" in repository {repository}"
        yield Condition(
            Kind.UPKEEP_FAILED,
            "/".join(filter(None, (key.kind.label, key.policy, repository))),
            Severity.WARNING,
            f"{work} keeps failing.",
            "Correct the cause. The coordinator tries again by itself: docs/guide/monitoring.md",
            detail=result.error.rstrip("."),
        )


def _find_repository_name(state: HealthState, key: WorkKey) -> str:
    """Return the name of the repository of some work. The key may have its address instead."""
    names = (name for name, inventory in state.inventories.items() if inventory.location == key.repository)
    return next(names, key.repository)


def _list_specific_conditions(state: HealthState, key: WorkKey, repository: str) -> Iterator[tuple[str, str]]:
    """Yield the kind and the subject of each condition that would explain a failure of some work."""
    yield Kind.REPOSITORY_UNUSABLE, repository
    match key.kind:
        case WorkKind.ARCHIVE:
            yield Kind.ARCHIVE_DIVERGED, ""
            yield from ((Kind.ARCHIVE_BEHIND, policy.spec.name) for policy in state.policies or ())
        case WorkKind.COPY_SNAPSHOTS | WorkKind.COPY_CHANGES:
            yield Kind.COPY_BEHIND, f"{key.policy}/{repository}"
        case WorkKind.CHECK | WorkKind.SCRUB:
            yield Kind.CHECK_FAILED, repository
        case WorkKind.FOLLOW | WorkKind.CHECK_SOURCE | WorkKind.REPORT_PROGRESS:
            yield Kind.STANDBY_STOPPED, ""
        case WorkKind.FENCE:
            yield Kind.PROMOTION_UNTRUSTED, repository
