"""Health rules for a standby, and for a primary that has standbys. `rules.find_conditions` calls them."""

from collections.abc import Iterator

from quiesce.errors import PromotionNotTrusted
from quiesce.text import format_duration, format_time
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_DEMOTED, CLUSTER_ROLE_PRIMARY
from quiesce.v1.conditions_pb2 import StandbyStatus
from quiesce_coordinator.cluster_state.standbys import MAX_SILENCE_MS
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.state import HealthState, build_standby_statuses
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.repository.archive.archive_format import MAX_QUIET_MS

_ERROR = Severity.ERROR
_GUIDE = "docs/guide/standby.md"


def check_standby(state: HealthState) -> Iterator[Condition]:
    """On a standby, yield conditions if it has stopped following the archive, is lagging, or failed an index build."""
    if not state.is_standby:
        return
    reached = format_time(state.replication.cursor.time_ms)
    result = state.upkeep.get_worst(WorkKey(WorkKind.FOLLOW), WorkKey(WorkKind.CHECK_SOURCE))
    if result.error:
        # The first failure is only a warning, because it is retried immediately.
        severity = _ERROR if result.failures > 1 else Severity.WARNING
        yield Condition(
            Kind.STANDBY_STOPPED,
            "",
            severity,
            f"The standby has stopped following the archive, and has data up to {reached}.",
            f"The standby resumes automatically once you fix the cause. If it does not, recreate it. See {_GUIDE}",
            detail=result.error.rstrip("."),
        )
    elif (lag_ms := state.standby_lag_ms) > MAX_QUIET_MS:
        yield Condition(
            Kind.STANDBY_BEHIND,
            "",
            _ERROR,
            f"The standby is {format_duration(lag_ms // 1000)} behind: it has data up to {reached}.",
            "Check the status of the primary and its repository copies. If the primary is lost, promote the standby. "
            f"See {_GUIDE}",
        )

    for database in state.databases:
        for index in database.indexes:
            # With `on_primary`, the failure was replicated from the primary, and is not the standby's own.
            if index.build.failure and not index.build.on_primary:
                name = f"{database.name}/{index.name}"
                yield Condition(
                    Kind.STANDBY_STOPPED,
                    name,
                    _ERROR,
                    f"The standby could not build index {name}.",
                    "Check the standby's free space. Then recreate the index on the primary, or recreate the standby.",
                    detail=index.build.failure,
                )


def check_expected_standbys(state: HealthState) -> Iterator[Condition]:
    """On a primary, yield a condition for each expected standby that is not ready to take over."""
    # Standby reports cannot be stored while the cluster has no leader, which `no-leader` already reports.
    if state.standbys is None or not state.expected_standbys or not state.has_leader:
        return
    is_newly_declared = abs(state.now_ms - state.standbys.since_ms) <= MAX_SILENCE_MS
    severity = Severity.WARNING if is_newly_declared else _ERROR
    standbys = build_standby_statuses(state)
    for standby in standbys:
        yield from _check_reported_standby(standby, severity)
    if len(standbys) < state.expected_standbys:
        yield Condition(
            Kind.STANDBY_SILENT,
            "",
            severity,
            "An expected standby has not reported yet.",
            "The first report can take a minute. Check that the standby is running and can write to its repository. "
            "If the standby has read-only access, is a staging cluster, or was removed, "
            f"run `quiesce standby expect --count {len(standbys)}`.",
            detail=f"Expected: {state.expected_standbys}. Known: {len(standbys)}",
        )


def _check_reported_standby(standby: StandbyStatus, silence_severity: Severity) -> Iterator[Condition]:
    """Yield at most one condition for a standby: it was promoted, stopped reporting, failed, or is lagging."""
    cluster_id = standby.cluster_id
    if standby.role == CLUSTER_ROLE_PRIMARY:
        yield Condition(
            Kind.STANDBY_STOPPED,
            cluster_id,
            _ERROR,
            f"Standby {cluster_id} reports that it was promoted.",
            "If it is the new primary, point your clients at it and run `quiesce standby demote --force` on this "
            f"cluster. Otherwise, recreate the standby. See {_GUIDE}",
        )
    elif standby.silent:
        yield Condition(
            Kind.STANDBY_SILENT,
            cluster_id,
            silence_severity,
            f"Standby {cluster_id} has not reported for {format_duration(standby.age_ms // 1000)}.",
            f"Start its nodes and coordinators, and check that both sites can use repository {standby.repository}. If "
            "you removed the standby, lower the expected count (see `quiesce standby expect --help`).",
        )
    elif standby.error:
        yield Condition(
            Kind.STANDBY_STOPPED,
            cluster_id,
            _ERROR,
            f"Standby {cluster_id} has stopped following the archive.",
            f"Run `quiesce status` on the standby and fix the cause. See {_GUIDE}",
            detail=standby.error.rstrip("."),
        )
    elif standby.lag_ms > MAX_QUIET_MS:
        yield Condition(
            Kind.STANDBY_BEHIND,
            cluster_id,
            _ERROR,
            f"Standby {cluster_id} is {format_duration(standby.lag_ms // 1000)} behind.",
            f"Check the lag of repository {standby.repository} on this cluster, and run `quiesce status` on the "
            "standby.",
        )


def check_demotion(state: HealthState) -> Iterator[Condition]:
    """Yield conditions if this cluster was demoted or replaced, or if fencing has a problem.

    A promoted standby fences its old primary by writing a signed promotion marker to the repositories. Fencing fails
    if the standby cannot write the marker, or if the old primary cannot read or verify it.
    """
    if successor_id := state.replication.successor_id:
        yield Condition(
            Kind.CLUSTER_DEMOTED,
            "",
            _ERROR,
            f"The cluster rejects writes because cluster {successor_id} replaced it.",
            f"Point your clients at the new primary, and rebuild this site as its standby. See {_GUIDE}",
        )
    elif state.replication.role == CLUSTER_ROLE_DEMOTED:
        yield Condition(
            Kind.CLUSTER_DEMOTED,
            "",
            _ERROR,
            "The cluster is demoted, so it rejects writes.",
            "Promote the standby, or cancel the demotion.",
            command="quiesce standby cancel-demotion",
        )
    elif any(status.promotion_check_overdue for status in state.statuses.values()):
        yield Condition(
            Kind.PROMOTION_UNCHECKED,
            "",
            _ERROR,
            "The cluster accepts writes after a restart, although it could not check whether a standby was promoted.",
            "If a standby was promoted, stop this cluster now. Otherwise, make sure that a coordinator is running and "
            f"can read all repositories of the continuous backup. See {_GUIDE}",
        )

    # Unreadable repositories are reported by another rule.
    readable = {status.name for status in state.repositories if not status.error_reason}
    for key, result in state.upkeep.failed:
        if key.kind is WorkKind.ANNOUNCE_PROMOTION and key.repository in readable and result.failures:
            yield Condition(
                Kind.REPOSITORY_UNUSABLE,
                key.repository,
                _ERROR,
                f"Could not write the promotion marker to repository {key.repository}.",
                "Stop the old primary, because it may still be accepting writes. Then make sure that this cluster "
                "can write to the repository.",
                detail=result.error.rstrip("."),
            )
        elif key.kind is WorkKind.FENCE and result.reason == PromotionNotTrusted.reason:
            yield Condition(
                Kind.PROMOTION_UNTRUSTED,
                key.repository,
                _ERROR,
                f"Repository {key.repository} contains a promotion marker without a valid signature.",
                "If a standby really was promoted, run `quiesce standby demote --force` now. Otherwise, check who has "
                "write access to the repository, and remove the marker with `quiesce standby cancel-demotion --force`.",
                detail=result.error.rstrip("."),
            )
