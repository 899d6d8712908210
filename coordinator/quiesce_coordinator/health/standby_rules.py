"""The conditions of a standby, and of a primary that has one. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from quiesce import reasons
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
    """Yield why a standby lacks a part of what its primary has."""
    if not state.is_standby:
        return
    reached = format_time(state.replication.cursor.time_ms)
    result = state.upkeep.get_worst(WorkKey(WorkKind.FOLLOW), WorkKey(WorkKind.CHECK_SOURCE))
    if result.error:
        # A single failure is retried at once.
        yield Condition(
            Kind.STANDBY_STOPPED, "", _ERROR if result.failures > 1 else Severity.WARNING,
            f"The standby has stopped at the state of {reached}.",
            f"It continues by itself after the cause is corrected. Otherwise create the standby again: {_GUIDE}",
            detail=result.error.rstrip("."),
        )  # fmt: skip
    elif (lag_ms := state.standby_lag_ms) > MAX_QUIET_MS:
        yield Condition(
            Kind.STANDBY_BEHIND, "", _ERROR,
            f"The standby is {format_duration(lag_ms // 1000)} behind: it has the state of {reached}.",
            f"Check the status of the primary, and its copies. If the primary is lost, promote the standby: {_GUIDE}",
        )  # fmt: skip
    for database in state.databases:
        for index in database.indexes:
            if index.build.failure and not index.build.on_primary:
                name = f"{database.name}/{index.name}"
                yield Condition(
                    Kind.STANDBY_STOPPED, name, _ERROR, f"The standby could not build index {name}.",
                    "Check its free space. Then create the index again on the primary, or create the standby again.",
                    detail=index.build.failure,
                )  # fmt: skip


def check_expected_standbys(state: HealthState) -> Iterator[Condition]:
    """Yield why a standby that the primary expects could not take over."""
    # Without a leader, no report is stored. That cause has its own condition.
    if state.standbys is None or not state.expected_standbys or not state.has_leader:
        return
    is_newly_declared = abs(state.now_ms - state.standbys.since_ms) <= MAX_SILENCE_MS
    severity = Severity.WARNING if is_newly_declared else _ERROR
    standbys = build_standby_statuses(state)
    for standby in standbys:
        yield from _check_reported_standby(standby, severity)
    if len(standbys) < state.expected_standbys:
        yield Condition(
            Kind.STANDBY_SILENT, "", severity, "An expected standby has not reported yet.",
            "The first report takes up to a minute. Check that the standby runs, and may write to its repository. If "
            f"it is read-only or staging, or was removed, run `quiesce standby expect --count {len(standbys)}`.",
            detail=f"Expected: {state.expected_standbys}. Known: {len(standbys)}",
        )  # fmt: skip


def _check_reported_standby(standby: StandbyStatus, silence_severity: Severity) -> Iterator[Condition]:
    cluster_id = standby.cluster_id
    if standby.role == CLUSTER_ROLE_PRIMARY:
        yield Condition(
            Kind.STANDBY_STOPPED, cluster_id, _ERROR, f"Standby {cluster_id} reports that it was promoted.",
            "If it is the new primary, send the clients there, and run `quiesce standby demote --force` here. "
            f"Otherwise create the standby again: {_GUIDE}",
        )  # fmt: skip
    elif standby.silent:
        yield Condition(
            Kind.STANDBY_SILENT, cluster_id, silence_severity,
            f"Standby {cluster_id} has not reported for {format_duration(standby.age_ms // 1000)}.",
            f"Start its nodes and coordinators, and check that both sites can use repository {standby.repository}. If "
            "you have removed the standby, lower the expected number: see `quiesce standby expect --help`.",
        )  # fmt: skip
    elif standby.error:
        yield Condition(
            Kind.STANDBY_STOPPED, cluster_id, _ERROR, f"Standby {cluster_id} has stopped following the archive.",
            f"Run `quiesce status` on the standby, and correct the cause: {_GUIDE}", detail=standby.error.rstrip("."),
        )  # fmt: skip
    elif standby.lag_ms > MAX_QUIET_MS:
        yield Condition(
            Kind.STANDBY_BEHIND, cluster_id, _ERROR,
            f"Standby {cluster_id} is {format_duration(standby.lag_ms // 1000)} behind.",
            f"Check the lag of repository {standby.repository} here, and run `quiesce status` on the standby.",
        )  # fmt: skip


def check_demotion(state: HealthState) -> Iterator[Condition]:
    """Yield that the cluster refuses writes, ignores a promotion marker, or cannot store its own marker."""
    if successor_id := state.replication.successor_id:
        yield Condition(
            Kind.CLUSTER_DEMOTED, "", _ERROR, f"The cluster refuses writes: cluster {successor_id} has replaced it.",
            f"Send the clients to the new primary, and make this site its standby: {_GUIDE}",
        )  # fmt: skip
    elif state.replication.role == CLUSTER_ROLE_DEMOTED:
        yield Condition(
            Kind.CLUSTER_DEMOTED, "", _ERROR, "The cluster is demoted, so it refuses writes.",
            "Promote the standby, or cancel the demotion.", "quiesce standby demote --cancel",
        )  # fmt: skip
    # Another rule reports a repository that cannot be read.
    readable = {status.name for status in state.repositories if not status.error_reason}
    for key, result in state.upkeep.failed:
        if key.kind is WorkKind.ANNOUNCE_PROMOTION and key.repository in readable and result.failures:
            yield Condition(
                Kind.REPOSITORY_UNUSABLE, key.repository, _ERROR,
                f"The promotion marker cannot be stored in repository {key.repository}.",
                "Stop the old primary, which may still accept writes. Then let this cluster write to the repository.",
                detail=result.error.rstrip("."),
            )  # fmt: skip
        elif key.kind is WorkKind.FENCE and result.reason == reasons.promotion_not_trusted.reason:
            yield Condition(
                Kind.PROMOTION_UNTRUSTED, key.repository, _ERROR,
                f"Repository {key.repository} says that a standby was promoted, without a valid signature.",
                "If that is true, run `quiesce standby demote --force` now. Otherwise find out who can write to the "
                "repository, and remove the marker with `quiesce standby demote --cancel --force`.",
                detail=result.error.rstrip("."),
            )  # fmt: skip
