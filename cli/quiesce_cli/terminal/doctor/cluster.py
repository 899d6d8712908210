"""Diagnoses a running cluster for `quiesce doctor`: its conditions, and problems that only this machine can see."""

from collections.abc import Iterator, Sequence

from quiesce import __version__
from quiesce.text import format_duration, format_protection
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY
from quiesce.v1.conditions_pb2 import HealthReport
from quiesce_cli.terminal.doctor import Diagnosis
from quiesce_coordinator.health.conditions import INCOMPLETE_REPORT_KINDS, Condition, ConditionKind, Severity, Topic
from quiesce_coordinator.health.rules import find_conditions
from quiesce_coordinator.health.state import HealthState

# Small clock corrections leave log time slightly ahead, which is not worth a warning.
_MAX_LOG_TIME_AHEAD_MS = 60_000
_HEALTHY_TEXTS = {
    Topic.MEMBERS: "All nodes are reachable, and the cluster has a leader.",
    Topic.CLOCKS: "All clocks agree within a second.",
    Topic.VERSIONS: "All daemons run the same version.",
    Topic.DISKS: "All reachable nodes have enough free space.",
    Topic.CERTIFICATES: "No certificate or certificate authority is about to expire.",
    Topic.COORDINATOR: "A coordinator is available to run backups.",
    Topic.BACKUPS: "There are no overdue or failed backups, copies or restore drills.",
    Topic.KIT: "The recovery kit is up to date.",
}
_TOPICS = {kind.value: kind.topic for kind in ConditionKind}


def diagnose_cluster(report: HealthReport) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each condition in the report, grouped by topic, and warn about missing settings.

    Healthy topics get an OK line, but only if the report is complete. Otherwise a topic may look healthy merely
    because it could not be checked.
    """
    conditions = list(map(Condition.from_message, report.conditions))
    is_complete = not any(condition.kind in INCOMPLETE_REPORT_KINDS for condition in conditions)
    for topic in Topic:
        # A newer coordinator may report unknown condition kinds. Those are listed under the coordinator topic.
        matching = [condition for condition in conditions if _TOPICS.get(condition.kind, Topic.COORDINATOR) is topic]
        yield from (_condition_to_diagnosis(topic, condition) for condition in matching)
        if is_complete:
            yield from (Diagnosis(topic, Severity.OK, text) for text in _list_healthy_texts(topic, matching, report))

    if is_complete:
        yield from _diagnose_lock_settings(report)

    # The health report has no condition for a missing alarm. It would be a false alert for operators who watch the
    # conditions through metrics or scripts, so only `quiesce doctor` warns about it.
    for coordinator in report.coordinators:
        if coordinator.answers and coordinator.lacks_alarm:
            yield Diagnosis(
                "alarms",
                Severity.WARNING,
                f"Coordinator {coordinator.address} has no webhook and no heartbeat",
                "Set `webhook` and `heartbeats` so that you are alerted if backups stop (see "
                "docs/guide/monitoring.md). If you use external monitoring such as Prometheus, set "
                "`external_alarms = true`.",
            )


def _list_healthy_texts(topic: Topic, conditions: Sequence[Condition], report: HealthReport) -> list[str]:
    """Return the OK lines for a topic, given its conditions. Each repository without errors gets its own line."""
    if topic is Topic.REPOSITORIES:
        failing_names = {condition.subject for condition in conditions if condition.severity is Severity.ERROR}
        lines = []
        for status in report.repositories:
            if status.name in failing_names:
                continue
            line = f"Repository {status.name} is {format_protection(status.actual.encrypted, status.actual.lock_days)}"
            if not status.actual.encrypted:
                line += ". It stores users only under `quiesce up`"
            lines.append(line)
        return lines

    if conditions:
        return []
    if topic is Topic.BACKUPS and report.replication.role == CLUSTER_ROLE_STANDBY:
        return ["The standby follows the archive and takes no backups of its own. Check backups on the primary."]
    if topic is Topic.KIT:
        return _list_healthy_kit_texts(report)
    return [_HEALTHY_TEXTS[topic]]


def _list_healthy_kit_texts(report: HealthReport) -> list[str]:
    """Return the OK line for a recovery kit without conditions. It claims only what the receipts prove."""
    if not any(status.actual.encrypted for status in report.repositories):
        return ["No repository is known to be encrypted, so no recovery kit is required."]
    if any(condition.kind == ConditionKind.REPOSITORY_UNUSABLE for condition in report.conditions):
        # The kit may refuse that repository too.
        return []
    if all(any(receipt.has_protection for receipt in status.kits.receipts) for status in report.repositories):
        return [_HEALTHY_TEXTS[Topic.KIT]]
    text = (
        "The recovery kit has the current keys, but its receipt does not record which locks it expects. "
        "To check them from now on, write the kit again: see `quiesce repository kit write --help`."
    )
    return [text]


def _diagnose_lock_settings(report: HealthReport) -> Iterator[Diagnosis]:
    """Yield a warning for each coordinator whose `min_lock_days` would allow shorter locks than a repository has."""
    lock_days = {status.name: status.actual.lock_days for status in report.repositories}
    for coordinator in report.coordinators:
        settings = [
            f"`min_lock_days.{name} = {lock_days[name]}`"
            for name, min_days in sorted(coordinator.min_lock_days.items())
            if min_days < lock_days.get(name, 0)
        ]
        if coordinator.answers and settings:
            yield Diagnosis(
                "locks",
                Severity.WARNING,
                f"Coordinator {coordinator.address} would let an intruder on a node shorten or remove the locks",
                f"Set {' and '.join(settings)} in its configuration file, and restart it. With Helm, set the value "
                "`minLockDays`. See docs/guide/repositories.md",
            )


def _condition_to_diagnosis(topic: Topic, condition: Condition) -> Diagnosis:
    text = f"{condition.summary.rstrip('.')}: {condition.detail}" if condition.detail else condition.summary
    remedy = f"{condition.remedy} `{condition.command}`" if condition.command else condition.remedy
    return Diagnosis(topic, condition.severity, text, remedy, condition.kind, condition.subject)


def diagnose_own_machine(report: HealthReport, state: HealthState) -> Iterator[Diagnosis]:
    """Yield the problems that the coordinator's health `report` does not cover.

    These are clock skew and unreachable nodes as seen from this machine, a version mismatch between this command and
    the nodes, and log timestamps that are ahead of the nodes' clocks. `state` contains the node
    statuses that this command fetched directly.
    """
    # Evaluate the health rules on this machine's view, and keep only what the coordinator did not report.
    reported_keys = {(condition.kind, condition.subject) for condition in report.conditions}
    for condition in find_conditions(state):
        # A key is (kind, subject). The empty subject refers to this machine's clock rather than a node's.
        is_own_clock = condition.key == (ConditionKind.CLOCK_SKEW, "")
        is_unreachable = condition.kind in (ConditionKind.CLUSTER_UNREACHABLE, ConditionKind.NODE_DOWN)
        if (is_own_clock or is_unreachable) and condition.key not in reported_keys:
            diagnosis = _condition_to_diagnosis(Topic.MEMBERS, condition)
            yield Diagnosis("this machine", diagnosis.severity, diagnosis.text, diagnosis.remedy)

    versions = {status.version for status in state.statuses.values()}
    if versions and __version__ not in versions:
        yield Diagnosis(
            "this machine",
            Severity.WARNING,
            f"This command is version {__version__}, but the nodes run {max(versions)}",
            "Use the same version as the nodes, because they reject requests that they do not recognize.",
        )

    # Log time, the timestamp on Raft entries, follows the majority's clocks but never goes back. The health report
    # omits this problem, because an operator cannot clear it. A `clock_ms` of 0 means that a node reported no clock.
    ahead_ms = min((status.log_time_ms - status.clock_ms for status in state.statuses.values()), default=0)
    is_ahead_on_every_node = ahead_ms > _MAX_LOG_TIME_AHEAD_MS
    if is_ahead_on_every_node and all(status.clock_ms for status in state.statuses.values()):
        yield Diagnosis(
            "log time",
            Severity.WARNING,
            f"Log time is {format_duration(ahead_ms / 1000)} ahead, because most nodes' clocks were wrong in the past",
            "Run `quiesce snapshots` and manually delete any snapshots dated in the future, because retention keeps "
            "them. New snapshots get correct timestamps. Log time cannot be rolled back, but the cluster still works.",
        )
