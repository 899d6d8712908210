"""The coordinator's Prometheus metrics. They are computed without I/O, from the same state as the conditions."""

from collections.abc import Iterator, Mapping, Sequence

from prometheus_client import Metric

from quiesce import __version__
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY, ClusterRole
from quiesce.v1.conditions_pb2 import ArchiveStatus
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job, JobState
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.state import HealthState, build_archive_status, build_standby_statuses
from quiesce_coordinator.scheduling.policies import BackupPolicy, PolicyRuns, RunKind
from quiesce_coordinator.upkeep.results import WorkKind
from quiesce_core.daemon.metrics import build_gauge

# Maps label names to the gauges that use those labels, each with its name and help text.
_GAUGES: Mapping[tuple[str, ...], Mapping[str, str]] = {
    (): {
        "coordinator_leads": "1 if this coordinator is the leader and runs the jobs.",
        "cluster_reachable": "1 if the cluster is reachable.",
        "standby_lag_seconds": "Replication lag of this standby. 0 if the cluster is not a standby.",
        "standbys_expected": "Number of standbys that are expected to report to this primary.",
        "standbys_reporting": "Number of standbys that have reported in the last minute.",
    },
    ("standby", "repository", "role"): {
        "standby_reported_lag_seconds": "Time since the standby was last known to be caught up. Primary only.",
        "standby_report_age_seconds": "Time since the standby's last report. Primary only.",
    },
    ("role",): {"cluster_role": "1 for the cluster's current role: primary, standby or demoted."},
    ("version",): {"build_info": "Always 1. The label is the version."},
    ("kind", "subject", "severity"): {"condition": "1 for each condition that `quiesce status` reports."},
    ("severity",): {"conditions": "Number of conditions by severity."},
    ("state",): {"jobs": "Number of stored backup jobs by state."},
    ("work",): {"upkeep_failures": "Consecutive failures of each kind of upkeep (the maximum across repositories)."},
    ("node",): {"node_diverged": "1 if the node's data differed from the majority in the last verification."},
    ("policy",): {
        "policy_success_age_seconds": "Time since the last successful backup, or since the policy was created.",
        "policy_overdue_seconds": "How long a backup has been overdue, or 0 if none is overdue.",
        "policy_verified_age_seconds": "Time since a drill last verified a snapshot, or since drills were scheduled.",
        "policy_drill_overdue_seconds": "How long a restore drill has been overdue, or 0 if none is overdue.",
        "policy_drill_failures": "Number of failed restore drills since the last success.",
        "policy_failures": "Number of failed backups since the last success.",
        "policy_alarm": "1 if a backup, drill or copy failed after all retries.",
        "policy_running": "1 if a backup is running or waiting to start.",
        "policy_paused": "1 if the policy is paused.",
        "backup_duration_seconds": "Duration of the last successful backup.",
        "backup_data_bytes": "Size of the databases in the last successful backup.",
        "backup_uploaded_bytes": "Bytes that the last successful backup added to its repository.",
    },
    ("policy", "call", "when"): {},
    ("policy", "repository"): {
        "policy_copy_behind": "1 if the latest snapshot has not been copied to the repository yet.",
        "policy_copy_failures": "Number of failed copies since the last success.",
        "archive_lag_seconds": "Time since the archive was last up to date. This is the current RPO.",
        "archive_gaps": "Number of gaps in the recovery window.",
        "recovery_window_start_timestamp_seconds": "The start of the latest contiguous part of the recovery window.",
        "recovery_window_end_timestamp_seconds": "The latest time that can be restored.",
    },
    ("repository",): {
        "repository_free_bytes": "Free space on the repository's file system. Not reported for buckets.",
        "repository_size_bytes": "Size of the repository's file system. Not reported for buckets.",
        "snapshots_missing": "Number of snapshots that disappeared without being deleted by Quiesce.",
    },
}
# Each sample consists of the gauge name, the label values and the value.
Samples = Iterator[tuple[str, Sequence[str], float]]


def build_metrics(state: HealthState, conditions: Sequence[Condition], now_ms: int, *, leads: bool) -> list[Metric]:
    """Return all metrics. If the cluster is unreachable, they show the last known `state`, and ages keep growing."""
    gauges = {}
    for label_names, help_texts in _GAUGES.items():
        for name, help_text in help_texts.items():
            gauges[name] = build_gauge(name, help_text, (), label_names)

    gauges["coordinator_leads"].add_metric((), leads)
    for name, label_values, value in (*_sample_state(state, now_ms), *_sample_conditions(conditions)):
        gauges[name].add_metric(label_values, value)
    return list(gauges.values())


def _sample_conditions(conditions: Sequence[Condition]) -> Samples:
    for condition in conditions:
        yield "condition", [condition.kind, condition.subject, condition.severity], 1
    for severity in (Severity.ERROR, Severity.WARNING):
        yield "conditions", [severity], sum(condition.severity is severity for condition in conditions)


def _sample_standbys(state: HealthState) -> Samples:
    standbys = build_standby_statuses(state)
    yield "standbys_expected", [], state.expected_standbys
    yield "standbys_reporting", [], sum(not standby.silent for standby in standbys)
    for standby in standbys:
        role = "primary" if standby.role == CLUSTER_ROLE_PRIMARY else "standby"
        labels = [standby.cluster_id, standby.repository, role]
        yield "standby_reported_lag_seconds", labels, standby.lag_ms / 1000
        yield "standby_report_age_seconds", labels, standby.age_ms / 1000


def _sample_state(state: HealthState, now_ms: int) -> Samples:
    """Yield the metric samples for the cluster, its backup jobs, its policies and its repositories."""
    yield "build_info", [__version__], 1
    yield "cluster_reachable", [], state.policies is not None and state.read_error is None
    yield "standby_lag_seconds", [], state.standby_lag_ms / 1000
    yield from _sample_standbys(state)
    for name in ("primary", "standby", "demoted"):
        yield "cluster_role", [name], state.replication.role == ClusterRole.Value(f"CLUSTER_ROLE_{name.upper()}")

    job_states = [job.state for job in state.backups]
    for name in ("running", "succeeded", "failed", "cancelled"):
        yield "jobs", [name], job_states.count(JobState.Value(f"JOB_STATE_{name.upper()}"))
    compared_nodes: set[int] = set()
    for stored_job in state.backups:
        compared_nodes.update(stored_job.backup.diverged_nodes, stored_job.backup.confirmed_nodes)
    for node in compared_nodes:
        yield "node_diverged", [str(node)], node in state.diverged_nodes
    for kind in WorkKind:
        failures = (result.failures for key, result in state.upkeep.failed if key.kind is kind)
        yield "upkeep_failures", [kind.label], max(failures, default=0)

    # The jobs are sorted newest first, so reversing them keeps the newest job of each policy.
    last_backups = {job.policy: job for job in reversed(state.backups) if job.state == JOB_STATE_SUCCEEDED}
    for policy in state.policies or ():
        yield from _sample_policy(policy, state, now_ms)
        if job := last_backups.get(policy.spec.name):
            yield from _sample_backup(job)
    if archive := build_archive_status(state):
        for copy in (archive, *archive.copies):
            yield from _sample_archive(copy)

    # Buckets do not report their free space.
    for name, space in state.spaces.items():
        yield "repository_free_bytes", [name], space.free
        yield "repository_size_bytes", [name], space.total
    for name, inventory in state.inventories.items():
        yield "snapshots_missing", [name], len(inventory.missing)


def _sample_policy(policy: BackupPolicy, state: HealthState, now_ms: int) -> Samples:
    """Yield the metric samples for one policy's backups, restore drills and copies."""

    def compute_success_age_s(runs: PolicyRuns) -> float:
        # After a restore, a policy has neither timestamp until it is resumed.
        return max(0, now_ms - (runs.last_success_ms or runs.since_ms or now_ms)) / 1000

    name = policy.spec.name
    yield "policy_success_age_seconds", [name], compute_success_age_s(policy.backups)
    yield "policy_overdue_seconds", [name], policy.compute_overdue_ms(RunKind.BACKUP, now_ms) / 1000
    yield "policy_failures", [name], policy.backups.table.failures
    yield "policy_alarm", [name], state.upkeep.has_alarm(policy)
    yield "policy_running", [name], policy.backups.table.running
    yield "policy_paused", [name], policy.paused
    # A policy without drills must not raise an alert.
    if policy.drills is not None:
        yield "policy_verified_age_seconds", [name], compute_success_age_s(policy.drills)
        yield "policy_drill_overdue_seconds", [name], policy.compute_overdue_ms(RunKind.DRILL, now_ms) / 1000
        yield "policy_drill_failures", [name], policy.drills.table.failures
    for target in policy.spec.copy_to:
        yield "policy_copy_behind", [name, target], policy.is_copy_behind(target)
        yield "policy_copy_failures", [name, target], state.upkeep.get_copy_result(policy, target).failures


def _sample_backup(job: Job) -> Samples:
    yield "backup_duration_seconds", [job.policy], (job.ended_ms - job.started_ms) / 1000
    yield "backup_data_bytes", [job.policy], job.backup.data_bytes
    yield "backup_uploaded_bytes", [job.policy], job.backup.uploaded_bytes


def _sample_archive(status: ArchiveStatus) -> Samples:
    labels = [status.policy, status.repository]
    ranges = [period for period in status.periods if not period.gap]
    yield "archive_lag_seconds", labels, status.lag_ms / 1000
    yield "archive_gaps", labels, len(status.periods) - len(ranges)
    if ranges:
        yield "recovery_window_start_timestamp_seconds", labels, ranges[-1].start_ms / 1000
        yield "recovery_window_end_timestamp_seconds", labels, ranges[-1].end_ms / 1000
