"""The catch-all health rule for upkeep, the coordinator's background work such as retention and copies.

Every kind of work raises `upkeep-failed` by default, so that a newly added kind cannot fail silently. The condition is
suppressed only while a more specific condition is actually reporting the same failure.
"""

from collections.abc import Iterator, Sequence

from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.state import HealthState
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind

# A transient failure that a retry overcomes does not need an operator.
MIN_FAILURES = 3


def check_upkeep(state: HealthState, other_conditions: Sequence[Condition]) -> Iterator[Condition]:
    """Yield a condition for each background task that keeps failing, unless `other_conditions` already covers it."""
    reported = {condition.key for condition in other_conditions}
    for key, result in state.upkeep.failed:
        # A task that is waiting out a repository outage does not fail, but must still be reported.
        if result.failures < MIN_FAILURES and not result.is_waiting:
            continue
        repository = _find_repository_name(state, key)
        if not reported.isdisjoint(_list_specific_conditions(state, key, repository)):
            continue

        work = f"The {key.kind.description}"
        if key.policy:
            work += f" of policy {key.policy}"
        if repository:
            work += f" in repository {repository}"
        yield Condition(
            Kind.UPKEEP_FAILED,
            "/".join(filter(None, (key.kind.label, key.policy, repository))),
            Severity.WARNING,
            f"{work} keeps failing.",
            "Fix the cause. The coordinator retries automatically. See docs/guide/monitoring.md",
            detail=result.error.rstrip("."),
        )


def _find_repository_name(state: HealthState, key: WorkKey) -> str:
    """Return the repository name for a work key, which may contain either the name or the address."""
    names = (name for name, inventory in state.inventories.items() if inventory.location == key.repository)
    return next(names, key.repository)


def _list_specific_conditions(state: HealthState, key: WorkKey, repository: str) -> Iterator[tuple[str, str]]:
    """Yield the keys (kind and subject) of the conditions that would already report a failure of this work."""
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
        case WorkKind.RENEW_LOCKS:
            yield Kind.LOCKS_OVERDUE, repository
        case WorkKind.FENCE:
            yield Kind.PROMOTION_UNTRUSTED, repository
