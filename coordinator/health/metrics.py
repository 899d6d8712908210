"""The metrics of a coordinator: conditions, policies, jobs, repositories, and nodes that differ from the majority."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from prometheus_client import Metric

from coordinator.health.conditions import Condition, Severity
from coordinator.health.state import RepositorySpace
from coordinator.jobs.backup.model import BackupJob, JobOutcome, find_diverged_nodes
from coordinator.policies.policies import BackupPolicy, RunKind
from coordinator.repositories.threads import BackgroundThreads
from quiesce import __version__
from quiesce.errors import QuiesceError, RepositoryBusy
from quiesce.v1.health_pb2 import ArchiveStatus
from quiesce_core.base.paths import DEFAULT_REPOSITORY, parse_repository_address
from quiesce_core.daemon.metrics import build_gauge, build_unlabeled_gauge

# Minimum time between two requests to the cluster, however often the metrics are read.
REFRESH_INTERVAL_S = 5.0
REFRESH_TIMEOUT_S = 5.0
_STATVFS_TIMEOUT_S = 1.0


@dataclass(frozen=True, slots=True)
class MetricsState:
    """The last answers of the cluster."""

    policies: Sequence[BackupPolicy] = ()
    # Newest first.
    jobs: Sequence[BackupJob] = ()
    # By the name of the repository.
    spaces: Mapping[str, RepositorySpace] = field(default_factory=dict)
    # The number of snapshots that have disappeared, by the name of their repository.
    missing: Mapping[str, int] = field(default_factory=dict)


_COPY_METRICS: Sequence[tuple[str, str, Callable[[BackupPolicy, str], float]]] = (
    ("behind", "1 if the newest snapshot is not copied to the repository yet.", BackupPolicy.is_copy_behind),
    (
        "failures",
        "Copies that failed since the last successful one.",
        lambda policy, repository: policy.get_copy_state(repository).failures,
    ),
)


def build_condition_metrics(conditions: Sequence[Condition]) -> list[Metric]:
    """Return a series for each present condition, and their numbers."""
    series = [((condition.kind, condition.subject, condition.severity), 1) for condition in conditions]
    counts = [
        ((severity,), sum(condition.severity is severity for condition in conditions))
        for severity in (Severity.ERROR, Severity.WARNING)
    ]
    return [
        build_gauge("condition", "1 for each condition of `quiesce status`.", series, ["kind", "subject", "severity"]),
        build_gauge("conditions", "Number of conditions by severity.", counts, ["severity"]),
    ]


def build_archive_metrics(status: ArchiveStatus | None) -> list[Metric]:
    """Return the lag and the window of continuous backup. Without it, the metrics have no series."""
    if status is None:
        return []
    values: dict[tuple[str, ...], list[list[float]]] = {}
    for copy in (status, *status.copies):
        ranges = [period for period in copy.periods if not period.gap]
        values[copy.policy, copy.repository] = [
            [copy.lag_ms / 1000],
            [len(copy.periods) - len(ranges)],
            [period.start_ms / 1000 for period in ranges[-1:]],
            [period.end_ms / 1000 for period in ranges[-1:]],
        ]
    gauges = [
        ("archive_lag_seconds", "Time since the archive last had all changes."),
        ("archive_gaps", "Number of gaps in the recovery window."),
        ("recovery_window_start_timestamp_seconds", "The start of the newest unbroken part of the recovery window."),
        ("recovery_window_end_timestamp_seconds", "The latest time that can be restored."),
    ]
    return [
        build_gauge(
            *gauge,
            [(labels, value) for labels, row in values.items() for value in row[number]],
            ["policy", "repository"],
        )
        for number, gauge in enumerate(gauges)
    ]


def build_policy_metrics(policies: Sequence[BackupPolicy], now_ms: int) -> list[Metric]:
    """Return the metrics of policies."""

    def build_policy_gauge(
        name: str,
        help_text: str,
        get_value: Callable[[BackupPolicy], float],
        selected_policies: Sequence[BackupPolicy] = policies,
    ) -> Metric:
        return build_gauge(
            f"policy_{name}",
            help_text,
            [((policy.spec.name,), get_value(policy)) for policy in selected_policies],
            ["policy"],
        )

    def compute_age_s(at_ms: int) -> float:
        # The policies of a restored cluster have no times until they are resumed.
        return max(0, now_ms - at_ms) / 1000 if at_ms else 0

    def compute_success_age_s(policy: BackupPolicy) -> float:
        return compute_age_s(policy.backups.last_success_ms or policy.backups.since_ms)

    def compute_verified_age_s(policy: BackupPolicy) -> float:
        drills = policy.drills
        return compute_age_s(drills.last_success_ms or drills.since_ms) if drills else 0

    # A policy without drills must not raise an alert.
    policies_with_drills = [policy for policy in policies if policy.drills is not None]
    return [
        build_policy_gauge(
            "success_age_seconds",
            "Time since the last successful run, or since the policy was created.",
            compute_success_age_s,
        ),
        build_policy_gauge(
            "overdue_seconds",
            "Time since a run was due. 0 if a run has succeeded since.",
            lambda policy: policy.compute_overdue_ms(RunKind.BACKUP, now_ms) / 1000,
        ),
        build_policy_gauge(
            "verified_age_seconds",
            "Time since a drill last verified a snapshot, or since drills were scheduled.",
            compute_verified_age_s,
            policies_with_drills,
        ),
        build_policy_gauge(
            "drill_overdue_seconds",
            "Time since a drill was due. 0 if a drill has succeeded since.",
            lambda policy: policy.compute_overdue_ms(RunKind.DRILL, now_ms) / 1000,
            policies_with_drills,
        ),
        build_policy_gauge(
            "drill_failures",
            "Drills that failed since the last successful one.",
            lambda policy: policy.drills.table.failures if policy.drills else 0,
            policies_with_drills,
        ),
        build_policy_gauge(
            "failures", "Runs that failed since the last successful one.", lambda policy: policy.backups.table.failures
        ),
        build_policy_gauge("alarm", "1 if all attempts of a run or a drill have failed.", lambda policy: policy.alarm),
        *(
            build_gauge(
                f"policy_copy_{name}",
                help_text,
                [
                    ((policy.spec.name, repository or DEFAULT_REPOSITORY), get_value(policy, repository))
                    for policy in policies
                    for repository in policy.spec.repository_names[1:]
                ],
                ["policy", "repository"],
            )
            for name, help_text, get_value in _COPY_METRICS
        ),
        build_policy_gauge(
            "running", "1 if a run has started, or waits to start.", lambda policy: policy.backups.table.running
        ),
        build_policy_gauge("paused", "1 if the policy is paused.", lambda policy: policy.paused),
    ]


def build_job_metrics(jobs: Sequence[BackupJob]) -> list[Metric]:
    """Return the metrics of the recorded jobs."""
    states = ("running", "succeeded", "failed", "cancelled")
    counts = [((state,), sum(job.state == state for job in jobs)) for state in states]
    diverged = find_diverged_nodes(jobs)
    compared_nodes = {node for job in jobs for node in (*job.diverged, *job.agreeing)}
    divergence = [((str(node),), node in diverged) for node in sorted(compared_nodes)]
    return [
        build_gauge("jobs", "Stored backup jobs by state.", counts, ["state"]),
        build_gauge(
            "node_diverged",
            "1 if the node had other records than the majority in the last verification.",
            divergence,
            ["node"],
        ),
    ]


def build_last_backup_metrics(policies: Sequence[BackupPolicy], jobs: Sequence[BackupJob]) -> list[Metric]:
    """Return the duration and size of the last successful backup of each policy, and its impact on clients."""
    names = {policy.spec.name for policy in policies}
    last_jobs: dict[str, BackupJob] = {}
    for job in jobs:
        if job.verdict is JobOutcome.SUCCEEDED and not job.running and job.request.policy in names:
            last_jobs.setdefault(job.request.policy, job)
    latency_samples = [
        ((name, kind, phase), latency.p99_us / 1e6)
        for name, job in last_jobs.items()
        if job.clients is not None
        for phase, client_latency in (("before", job.clients.before), ("during", job.clients.during))
        if client_latency is not None
        for kind, latency in (("read", client_latency.reads), ("write", client_latency.writes))
        if latency.calls
    ]
    sizes = {name: job.size for name, job in last_jobs.items() if job.size is not None}
    return [
        build_gauge(
            "backup_duration_seconds",
            "Duration of the last successful backup.",
            [((name,), (job.ended_ms - job.started_ms) / 1000) for name, job in last_jobs.items()],
            ["policy"],
        ),
        build_gauge(
            "backup_data_bytes",
            "Size of the databases in the last successful backup.",
            [((name,), size.data_bytes) for name, size in sizes.items()],
            ["policy"],
        ),
        build_gauge(
            "backup_uploaded_bytes",
            "Bytes that the last successful backup added to its repository.",
            [((name,), size.uploaded_bytes) for name, size in sizes.items()],
            ["policy"],
        ),
        build_gauge(
            "backup_client_p99_seconds",
            "99th percentile of the latency of client calls, before the last successful backup and during it.",
            latency_samples,
            ["policy", "call", "when"],
        ),
    ]


def build_space_metrics(spaces: Mapping[str, RepositorySpace]) -> list[Metric]:
    """Return the metrics of repositories on file systems. Buckets do not report their free space."""
    free = [((name,), space.free) for name, space in spaces.items()]
    total = [((name,), space.total) for name, space in spaces.items()]
    return [
        build_gauge("repository_free_bytes", "Free space on the file system of the repository.", free, ["repository"]),
        build_gauge("repository_size_bytes", "Size of the file system of the repository.", total, ["repository"]),
    ]


class FreeSpaceReader:
    """Reads the free space of the repositories in directories. `repositories` has their addresses by name."""

    def __init__(self, repositories: Mapping[str, str]) -> None:
        locations = {name: parse_repository_address(address) for name, address in repositories.items()}
        # One thread for each: a file system that hangs must not hide the others, and gets no second thread.
        self._directories = {
            name: (location, BackgroundThreads(1)) for name, location in locations.items() if isinstance(location, Path)
        }

    async def read_free_space(self) -> dict[str, RepositorySpace]:
        """Return the free space by the name of the repository, without those that do not answer within a second."""
        spaces = await asyncio.gather(*(self._stat_file_system(*directory) for directory in self._directories.values()))
        return {name: space for name, space in zip(self._directories, spaces, strict=True) if space is not None}

    async def _stat_file_system(self, path: Path, threads: BackgroundThreads) -> RepositorySpace | None:
        try:
            async with asyncio.timeout(_STATVFS_TIMEOUT_S):
                disk = await threads.run(str(path), lambda: os.statvfs(path))
        except (OSError, RepositoryBusy):
            return None
        return RepositorySpace(disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize)


class CoordinatorMetrics:
    """Collects the metrics. The cluster is asked every five seconds at most.

    Args:
        fetch_state: returns the policies and jobs of the cluster.
        is_leader: returns whether this coordinator runs the jobs.
        clock: returns Unix milliseconds.
    """

    def __init__(
        self,
        *,
        fetch_state: Callable[[], Awaitable[MetricsState]],
        is_leader: Callable[[], bool],
        clock: Callable[[], int],
    ) -> None:
        self._fetch_state = fetch_state
        self._is_leader = is_leader
        self._clock = clock
        self._state = MetricsState()
        self._refreshed_at = -math.inf
        self._reachable = False
        self._refresh_lock = asyncio.Lock()

    async def collect(self) -> list[Metric]:
        """Return all metrics. If the cluster does not answer, use its last answers."""
        await self.refresh_state()
        return [
            build_gauge("build_info", "Always 1. The label is the version.", [((__version__,), 1)], ["version"]),
            build_unlabeled_gauge("coordinator_leads", "1 if this coordinator runs the jobs.", self._is_leader()),
            build_unlabeled_gauge("cluster_reachable", "1 if the cluster answers.", self._reachable),
            *build_policy_metrics(self._state.policies, self._clock()),
            *build_job_metrics(self._state.jobs),
            *build_last_backup_metrics(self._state.policies, self._state.jobs),
            *build_space_metrics(self._state.spaces),
            build_gauge(
                "snapshots_missing",
                "Snapshots that have disappeared from the repository without being deleted.",
                [((name,), count) for name, count in self._state.missing.items()],
                ["repository"],
            ),
        ]

    @property
    def diverged_nodes(self) -> frozenset[int]:
        """Nodes that differed from the majority when a backup last compared them."""
        return find_diverged_nodes(self._state.jobs)

    async def refresh_state(self) -> None:
        """Ask the cluster for its state, unless the last request was a moment ago."""
        async with self._refresh_lock:
            if time.monotonic() - self._refreshed_at < REFRESH_INTERVAL_S:
                return
            try:
                async with asyncio.timeout(REFRESH_TIMEOUT_S):
                    self._state = await self._fetch_state()
                self._reachable = True
            except (QuiesceError, TimeoutError):
                self._reachable = False
            self._refreshed_at = time.monotonic()
