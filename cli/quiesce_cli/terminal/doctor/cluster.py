"""The doctor's lines about a running cluster: its conditions, and what is wrong between it and this machine."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from quiesce import __version__
from quiesce.rpc.credentials import Credentials
from quiesce.text import format_duration, format_protection, format_time
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY
from quiesce.v1.conditions_pb2 import HealthReport
from quiesce_cli.terminal.doctor import Diagnosis
from quiesce_coordinator.health.conditions import BLINDING_KINDS, Condition, ConditionKind, Severity, Topic
from quiesce_coordinator.health.rules import find_conditions
from quiesce_coordinator.health.state import HealthState
from quiesce_core.server.expiry import EXPIRY_WARNING_MS
from quiesce_core.server.signed_tokens import read_token_expiry_ms

# Small corrections of the clocks leave log time a little ahead. That is not worth a warning.
_MAX_LOG_TIME_AHEAD_MS = 60_000
_HEALTHY_TEXTS = {
    Topic.MEMBERS: "All nodes answer, and one is the leader.",
    Topic.CLOCKS: "All clocks agree within a second.",
    Topic.VERSIONS: "All daemons have the same version.",
    Topic.DISKS: "All nodes that answer have enough free space.",
    Topic.CERTIFICATES: "No certificate and no authority expires within 30 days.",
    Topic.COORDINATOR: "A coordinator runs the backups.",
    Topic.BACKUPS: "No backup, copy or test restore is late or has failed.",
    Topic.KIT: "The recovery kit is current.",
}
_TOPICS = {kind.value: kind.topic for kind in ConditionKind}


def diagnose_cluster(report: HealthReport) -> Iterator[Diagnosis]:
    """Yield a line for each condition. If the whole state is known, also yield one for each topic without any."""
    conditions = list(map(Condition.from_message, report.conditions))
    is_known = not any(condition.kind in {*BLINDING_KINDS, ConditionKind.NO_COORDINATOR} for condition in conditions)
    for topic in Topic:
        # A newer coordinator may know more kinds.
        matching = [condition for condition in conditions if _TOPICS.get(condition.kind, Topic.COORDINATOR) is topic]
        yield from (_condition_to_diagnosis(topic, condition) for condition in matching)
        if is_known:
            yield from (Diagnosis(topic, Severity.OK, text) for text in _list_healthy_texts(topic, matching, report))
    # This is no condition: whoever reads conditions from the metrics or a script has an alarm already.
    for coordinator in report.coordinators:
        if coordinator.answers and coordinator.lacks_alarm:
            yield Diagnosis(
                "alarms", Severity.WARNING, f"Coordinator {coordinator.address} has no webhook and no heartbeat",
                "Set `webhook` and `heartbeats`, so that backups cannot stop unnoticed: docs/guide/monitoring.md. If "
                "this is intended, for example with Prometheus, set `external_alarms = true`.",
            )  # fmt: skip


def _list_healthy_texts(topic: Topic, conditions: Sequence[Condition], report: HealthReport) -> list[str]:
    if topic is Topic.REPOSITORIES:
        return [
            f"Repository {status.name} is {format_protection(status.actual.encrypted, status.actual.lock_days)}"
            + ("" if status.actual.encrypted else ". Its snapshots contain no users")
            for status in report.repositories
            if not any(
                condition.subject == status.name and condition.severity is Severity.ERROR for condition in conditions
            )
        ]
    if conditions:
        return []
    if topic is Topic.BACKUPS and report.replication.role == CLUSTER_ROLE_STANDBY:
        return ["The standby follows the archive. It makes no backups: check them on the primary."]
    if topic is Topic.KIT and not any(status.actual.encrypted for status in report.repositories):
        return ["No repository is known to be encrypted, so no recovery kit is required."]
    return [_HEALTHY_TEXTS[topic]]


def _condition_to_diagnosis(topic: Topic, condition: Condition) -> Diagnosis:
    text = f"{condition.summary.rstrip('.')}: {condition.detail}" if condition.detail else condition.summary
    remedy = f"{condition.remedy} `{condition.command}`" if condition.command else condition.remedy
    return Diagnosis(topic, condition.severity, text, remedy, condition.kind, condition.subject)


def diagnose_own_machine(report: HealthReport, state: HealthState, credentials: Credentials) -> Iterator[Diagnosis]:
    """Yield what no coordinator can see. `state` is what the nodes have answered this command."""
    reported_keys = {(condition.kind, condition.subject) for condition in report.conditions}
    for condition in find_conditions(state):
        is_own_clock = condition.key == (ConditionKind.CLOCK_SKEW, "")
        is_unreachable = condition.kind in (ConditionKind.CLUSTER_UNREACHABLE, ConditionKind.NODE_DOWN)
        if (is_own_clock or is_unreachable) and condition.key not in reported_keys:
            diagnosis = _condition_to_diagnosis(Topic.MEMBERS, condition)
            yield Diagnosis("this machine", diagnosis.severity, diagnosis.text, diagnosis.remedy)
    versions = {status.version for status in state.statuses.values()}
    if versions and __version__ not in versions:
        yield Diagnosis(
            "this machine", Severity.WARNING, f"This command has version {__version__}, and the nodes {max(versions)}",
            "Use the version of the nodes. A node refuses requests that it does not know.",
        )  # fmt: skip
    # A daemon's certificate gives a function that signs new tokens.
    expires_ms = read_token_expiry_ms(token) if isinstance(token := credentials["token"], str) else 0
    if 0 < expires_ms < state.now_ms + EXPIRY_WARNING_MS:
        yield Diagnosis(
            "this machine", Severity.WARNING, f"The token of this command is valid until {format_time(expires_ms)}",
            "Create an administrator, and log in with it: docs/guide/security.md",
        )  # fmt: skip
    # This is no condition, because nothing can end it.
    ahead_ms = min((status.log_time_ms - status.clock_ms for status in state.statuses.values()), default=0)
    if ahead_ms > _MAX_LOG_TIME_AHEAD_MS and all(status.clock_ms for status in state.statuses.values()):
        yield Diagnosis(
            "log time", Severity.WARNING,
            f"Log time is {format_duration(ahead_ms / 1000)} ahead, so most clocks were wrong in the past",
            "Look for snapshots with times in the future: quiesce snapshots. Retention keeps them, so delete them by "
            "hand. New snapshots have the right time. Log time cannot go back, and the cluster works with it.",
        )  # fmt: skip
