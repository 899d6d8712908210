"""A backup policy: its settings, with the schedule of drills and the retention rules, and its results. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from enum import StrEnum
from functools import partial
from zoneinfo import ZoneInfo

from coordinator.jobs.backup.model import is_policy_name
from coordinator.jobs.backup.replicas import DrainMode
from coordinator.jobs.drill.assertions import DrillAssertion
from coordinator.policies.timetable import (
    CancelRun,
    MissedRunMode,
    OverlapMode,
    RaiseAlarm,
    RunRetry,
    Schedule,
    ScheduleDecision,
    SkipRuns,
    StartRun,
    Timetable,
)
from coordinator.policies.timing import Cron, FixedInterval, check_zone
from quiesce.errors import InvalidRequest
from quiesce.text import DAY_MS, format_exact_duration, format_time

EVENT_LIMIT = 50
_PERIOD_MS = {
    "hourly": 3_600_000, "daily": DAY_MS, "weekly": 7 * DAY_MS, "monthly": 31 * DAY_MS, "yearly": 366 * DAY_MS
}  # fmt: skip
# Over this many runs, the mean interval of a schedule is computed.
_SAMPLED_RUNS = 12
SUGGESTED_NAME = "nightly"
_MAX_RETRIES = 20
_MAX_REPOSITORIES = 8
# For a policy whose drills only run on request. No drill is ever due, and the first failure raises an alarm.
_ON_REQUEST = Schedule(name="", timing=FixedInterval(DAY_MS), retry=RunRetry(attempts=0))


class RunKind(StrEnum):
    """The two kinds of runs that a policy has."""

    BACKUP = "backup"
    DRILL = "restore drill"


@dataclass(frozen=True, slots=True)
class RetentionSettings:
    """How many snapshots to keep. A rule with value 0 is not used.

    `hourly`, `daily` and so on count periods with a snapshot, from the newest back, and keep the last snapshot of each.
    They use the clock and calendar of `zone`. If all rules are 0, nothing is ever removed.
    """

    last: int = 0
    hourly: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    yearly: int = 0
    within_ms: int = 0
    # At least this many snapshots are kept, whatever the other rules say.
    minimum: int = 1
    zone: str = "UTC"

    def __post_init__(self) -> None:
        for name in ("last", "hourly", "daily", "weekly", "monthly", "yearly", "within_ms", "minimum"):
            if getattr(self, name) < 0:
                raise InvalidRequest(detail=f"retention: {name} is {getattr(self, name)}, and cannot be negative")
        if self.minimum < 1:
            raise InvalidRequest(detail="retention: minimum is 0; the newest snapshot is always kept")

    @property
    def keeps_all(self) -> bool:
        """Whether no rule is set, so that all snapshots are kept."""
        return not any((self.last, self.within_ms, *(count for _, count, _ in self.list_period_rules())))

    def list_period_rules(self) -> tuple[tuple[str, int, Callable[[datetime], tuple[int, ...]]], ...]:
        """Return for each periodic rule its name, its count, and a function that returns the period of a local time."""
        return (
            ("hourly", self.hourly, _get_hour_period),
            ("daily", self.daily, lambda local_time: (local_time.year, local_time.month, local_time.day)),
            ("weekly", self.weekly, lambda local_time: local_time.isocalendar()[:2]),
            ("monthly", self.monthly, lambda local_time: (local_time.year, local_time.month)),
            ("yearly", self.yearly, lambda local_time: (local_time.year,)),
        )

    def to_local_time(self, unix_ms: int) -> datetime:
        """Return the local time in `zone`."""
        return datetime.fromtimestamp(unix_ms / 1000, ZoneInfo(self.zone))


def _get_hour_period(local_time: datetime) -> tuple[int, ...]:
    # When the clock is set back, the repeated hour counts as two periods.
    return (int(local_time.timestamp()) // 3600,)


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleSpec:
    """The settings of a schedule. Either `cron` or `every_ms` is set.

    Raises:
        InvalidRequest: a value is invalid. The error names it.
    """

    cron: str = ""
    zone: str = "UTC"
    every_ms: int = 0
    jitter_ms: int = 0
    overlap: OverlapMode = OverlapMode.SKIP
    missed: MissedRunMode = MissedRunMode.RUN_ONCE
    retries: int = 3
    retry_pause_ms: int = 60_000

    def __post_init__(self) -> None:
        if bool(self.cron) == bool(self.every_ms):
            raise InvalidRequest(detail="a schedule needs either a cron expression or an interval")
        if self.retries > _MAX_RETRIES:
            raise InvalidRequest(detail=f"{self.retries} retries are more than {_MAX_RETRIES}")
        if not 1_000 <= self.retry_pause_ms <= DAY_MS:
            pause = format_exact_duration(self.retry_pause_ms)
            raise InvalidRequest(detail=f"a pause of {pause} is not between 1 s and a day")
        if self.jitter_ms > DAY_MS:
            raise InvalidRequest(detail=f"a jitter of {format_exact_duration(self.jitter_ms)} is longer than a day")
        # Retention rules and messages use the time zone, also with an interval.
        check_zone(self.zone)
        # Raises InvalidRequest if the expression or the interval is invalid.
        self.build_schedule("")

    def build_schedule(self, policy_name: str) -> Schedule:
        """Return the schedule for a policy with this name."""
        return Schedule(
            name=policy_name,
            timing=Cron(self.cron, self.zone) if self.cron else FixedInterval(self.every_ms),
            jitter_ms=self.jitter_ms,
            overlap=self.overlap,
            missed=self.missed,
            retry=RunRetry(attempts=self.retries, first_ms=self.retry_pause_ms),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillSpec(ScheduleSpec):
    """The schedule of the drills, which test the newest snapshot of the policy."""

    # A damaged snapshot is still damaged a minute later, so the first failure should raise an alarm at once.
    retries: int = 0


@dataclass(frozen=True, slots=True)
class BackupPolicySpec(ScheduleSpec):
    """The settings of a policy, with the schedule of its backups.

    Raises:
        InvalidRequest: a value is invalid. The error names it.
    """

    name: str
    databases: tuple[str, ...] = ()
    # The first one gets the snapshots of the backups, the others get copies of them. Empty: the coordinator's default.
    repositories: tuple[str, ...] = ("",)
    rate_limit: int = 0
    lease_ms: int = 0
    drill: DrillSpec | None = None
    drain: DrainMode = DrainMode.AUTO
    # Its zone is always UTC. `rules` sets the zone of the policy.
    retention: RetentionSettings = field(default_factory=RetentionSettings)
    assertions: tuple[DrillAssertion, ...] = ()
    # The length of the recovery window that retention keeps. 0: no continuous backup.
    continuous_ms: int = 0

    def __post_init__(self) -> None:
        if not is_policy_name(self.name):
            detail = f"`{self.name}` is not a valid policy name; use 1 to 64 letters, digits, `_` and `-`"
            raise InvalidRequest(detail=detail)
        if len(self.repositories) > _MAX_REPOSITORIES:
            raise InvalidRequest(detail=f"a policy has {_MAX_REPOSITORIES} repositories at most")
        if len(set(self.repositories)) < len(self.repositories):
            raise InvalidRequest(detail="a repository is named twice. The copies need another one than the backups")
        for assertion in self.assertions:
            if self.databases and assertion.database not in self.databases:
                raise InvalidRequest(
                    detail=f"the policy has an assertion on `{assertion.database}`, but does not back it up"
                )
        if self.continuous_ms and self.databases:
            raise InvalidRequest(
                detail="continuous backup archives the changes of all databases, so its policy cannot select some. "
                "Use another policy for those"
            )
        ScheduleSpec.__post_init__(self)

    @property
    def repository_names(self) -> tuple[str, ...]:
        """The repositories as requests name them. Backups and drills use the first one."""
        # A policy from an old snapshot has no repository for the default.
        return self.repositories or ("",)

    def estimate_retention_ms(self, now_ms: int) -> float:
        """Return for how long the retention rules can keep a snapshot. Without rules, this is infinite."""
        if self.retention.keeps_all:
            return math.inf
        schedule = self.build_schedule(self.name)
        first_ms = at_ms = schedule.find_next_ms(now_ms)
        for _ in range(_SAMPLED_RUNS):
            at_ms = schedule.find_next_ms(at_ms)
        interval_ms = (at_ms - first_ms) / _SAMPLED_RUNS
        count_rules = [(self.retention.last, 0), (self.retention.minimum, 0)]
        count_rules += [(count, _PERIOD_MS[name]) for name, count, _ in self.retention.list_period_rules()]
        # A rule counts only periods with a snapshot. So 24 hourly snapshots of a nightly policy last for 24 days.
        periods_ms = [count * max(period_ms, interval_ms) for count, period_ms in count_rules]
        # The recovery window needs a snapshot from before its beginning.
        return max(self.retention.within_ms, self.continuous_ms and self.continuous_ms + interval_ms, *periods_ms)

    @property
    def rules(self) -> RetentionSettings:
        """The retention rules, with the policy's time zone."""
        return replace(self.retention, zone=self.zone)


@dataclass(frozen=True, slots=True)
class PolicyRuns:
    """The backups of a policy, or its drills: their timetable, the latest run, and the latest results."""

    table: Timetable
    # The running job or drill, or the last one.
    run_id: str = ""
    last_success_ms: int = 0
    last_error: str = ""
    # Runs are due from this time on: when the policy was created, resumed, or got another schedule.
    since_ms: int = 0

    def restart_schedule(self, now_ms: int) -> PolicyRuns:
        """Return the state under a new schedule, or after a pause. Earlier times do not count as missed."""
        return replace(self, table=replace(self.table, decided_ms=max(self.table.decided_ms, now_ms)), since_ms=now_ms)


@dataclass(frozen=True, slots=True)
class CopyState:
    """How far the snapshots of a policy are copied to one repository."""

    repository: str
    # The newest snapshot when the repository last had all of them, and its log index. Only later snapshots are copied.
    # Otherwise copies that retention has deleted would be made again.
    snapshot_id: str = ""
    index: int = 0
    last_success_ms: int = 0
    # Failures since then.
    failures: int = 0
    last_error: str = ""
    # The id of the repository that got the copies. Empty: unknown.
    repository_id: str = ""

    def is_for_other_repository(self, repository_id: str) -> bool:
        """Return whether the copies went to another repository than this one, which has none of them."""
        return bool(self.repository_id and repository_id) and self.repository_id != repository_id


@dataclass(frozen=True, slots=True)
class PolicyEvent:
    """A line of a policy's event log."""

    at_ms: int
    text: str


@dataclass(frozen=True, slots=True)
class BackupPolicy:
    """A policy as it is stored: its settings, its backups and its drills."""

    spec: BackupPolicySpec
    backups: PolicyRuns
    # None: the policy has never had drills.
    drills: PolicyRuns | None = None
    events: tuple[PolicyEvent, ...] = ()
    # The latest snapshot that a backup has put into the first repository.
    last_snapshot_id: str = ""
    copies: tuple[CopyState, ...] = ()
    # When the retention rules were last applied.
    retained_ms: int = 0

    @classmethod
    def from_spec(cls, spec: BackupPolicySpec, now_ms: int) -> BackupPolicy:
        """Return a new policy. Its first runs are the next ones that are due."""
        runs = PolicyRuns(Timetable(decided_ms=now_ms), since_ms=now_ms)
        return cls(spec, runs, drills=runs if spec.drill is not None else None)

    @property
    def paused(self) -> bool:
        """Whether no run starts by itself."""
        return self.backups.table.paused

    @property
    def is_paused_since_restore(self) -> bool:
        """Whether the policy came back with a restore, and was never resumed."""
        return self.paused and not self.backups.since_ms

    @property
    def alarm(self) -> bool:
        """Whether all attempts of a backup, a drill or a copy have failed, with no success since."""
        runs = [(self.get_runs(kind), self.get_schedule(kind).retry.attempts) for kind in RunKind]
        attempts = self.get_schedule(RunKind.BACKUP).retry.attempts
        return any(
            kind_runs is not None and kind_runs.table.failures > max_retries for kind_runs, max_retries in runs
        ) or any(self.get_copy_state(repository).failures > attempts for repository in self.spec.repository_names[1:])

    def get_copy_state(self, repository: str) -> CopyState:
        """Return how far the snapshots are copied to a repository."""
        return next((state for state in self.copies if state.repository == repository), CopyState(repository))

    def with_copy_state(self, state: CopyState) -> BackupPolicy:
        """Return the policy with a new state of one repository."""
        return replace(
            self,
            copies=(*(other_state for other_state in self.copies if other_state.repository != state.repository), state),
        )

    @property
    def retention_repositories(self) -> tuple[str, ...]:
        """The repositories to which the retention rules apply. Not those that do not have all snapshots yet."""
        primary, *copy_targets = self.spec.repository_names
        return primary, *(repository for repository in copy_targets if self.get_copy_state(repository).snapshot_id)

    def is_copy_behind(self, repository: str) -> bool:
        """Return whether the newest snapshot must still be copied to a repository."""
        return bool(self.last_snapshot_id) and self.get_copy_state(repository).snapshot_id != self.last_snapshot_id

    def get_runs(self, kind: RunKind) -> PolicyRuns | None:
        """Return the backups or the drills."""
        return self.backups if kind is RunKind.BACKUP else self.drills

    def with_runs(self, kind: RunKind, **changes: object) -> BackupPolicy:
        """Return the policy after a change of `PolicyRuns`."""
        runs = replace(self.get_runs(kind) or PolicyRuns(Timetable(decided_ms=0)), **changes)  # type: ignore[arg-type]
        return replace(self, backups=runs) if kind is RunKind.BACKUP else replace(self, drills=runs)

    def is_scheduled(self, kind: RunKind) -> bool:
        """Whether runs start by themselves."""
        return (
            not self.paused
            and self.get_runs(kind) is not None
            and (kind is RunKind.BACKUP or self.spec.drill is not None)
        )

    def get_schedule(self, kind: RunKind) -> Schedule:
        """Return the schedule, which also determines when failures raise an alarm."""
        spec = self.spec if kind is RunKind.BACKUP else self.spec.drill
        return spec.build_schedule(self.spec.name) if spec is not None else _ON_REQUEST

    def compute_next_run_ms(self, kind: RunKind, now_ms: int) -> int:
        """Return when the next run is due; 0: never."""
        runs = self.get_runs(kind)
        if runs is None or not self.is_scheduled(kind):
            return 0
        return self.get_schedule(kind).find_next_ms(max(now_ms, runs.table.decided_ms))

    def compute_backup_due_ms(self, since_ms: int, now_ms: int) -> int:
        """Return when the first backup after `since_ms` was due, or will be."""
        if since_ms >= now_ms:
            return self.compute_next_run_ms(RunKind.BACKUP, now_ms)
        return self.get_schedule(RunKind.BACKUP).find_next_ms(max(since_ms, self.backups.since_ms))

    def compute_overdue_ms(self, kind: RunKind, now_ms: int) -> int:
        """Return how long a run has been due without a success. 0 if none is due, or if the policy is paused."""
        runs = self.get_runs(kind)
        if runs is None or not self.is_scheduled(kind):
            return 0
        return max(0, now_ms - self.get_schedule(kind).find_next_ms(max(runs.last_success_ms, runs.since_ms)))

    def is_retention_due(self, now_ms: int) -> bool:
        """Return whether to apply the retention rules: after each success and once a day, but never while paused."""
        if (self.spec.retention.keeps_all and not self.spec.continuous_ms) or self.paused:
            return False
        # This is also true if the clock was set back.
        return self.retained_ms < self.backups.last_success_ms or not 0 <= now_ms - self.retained_ms < DAY_MS

    def with_spec(self, spec: BackupPolicySpec, now_ms: int, changed_fields: str) -> BackupPolicy:
        """Return the policy with other settings. Its event log and a running job stay.

        Times before the change do not count as missed under the new schedule.
        """
        backups, drills = self.backups, self.drills
        is_rescheduled = (spec.cron, spec.zone, spec.every_ms) != (self.spec.cron, self.spec.zone, self.spec.every_ms)
        # The schedule of a restored policy starts only with `resume`.
        if is_rescheduled and not self.is_paused_since_restore:
            backups = backups.restart_schedule(now_ms)
        if spec.drill is not None and spec.drill != self.spec.drill:
            drills = (drills or PolicyRuns(Timetable(decided_ms=now_ms))).restart_schedule(now_ms)
        # Drills use the newest snapshot in the first repository. A new first repository has none yet.
        last_snapshot_id = self.last_snapshot_id if spec.repository_names[0] == self.spec.repository_names[0] else ""
        policy = replace(self, spec=spec, backups=backups, drills=drills, last_snapshot_id=last_snapshot_id)
        return policy.with_event(now_ms, f"changed: {changed_fields}")

    def resume(self, now_ms: int) -> BackupPolicy:
        """Return the policy after a pause. Runs that became due during the pause do not count as missed."""
        policy = replace(self, drills=self.drills and self.drills.restart_schedule(now_ms))
        if self.paused:
            backups = replace(self.backups, table=self.backups.table.resume(now_ms), since_ms=now_ms)
            policy = replace(policy, backups=backups)
        return policy.with_event(now_ms, "resumed")

    def reset_for_restored_cluster(self) -> BackupPolicy:
        """Return the policy for a cluster that is restored from a snapshot: paused, without runs.

        Otherwise the restored cluster would write to the repositories of the original cluster, and delete from them.
        """
        text = "restored with the cluster, and paused. Check its repositories, and resume it"
        return BackupPolicy(
            self.spec,
            PolicyRuns(Timetable(decided_ms=0, paused=True)),
            drills=PolicyRuns(Timetable(decided_ms=0)) if self.spec.drill else None,
            events=(PolicyEvent(0, text),),
        )

    def with_event(self, now_ms: int, text: str) -> BackupPolicy:
        """Return the policy with another line in its event log, unless the last line is the same."""
        if self.events and self.events[-1].text == text:
            return self
        return replace(self, events=(*self.events, PolicyEvent(now_ms, text))[-EVENT_LIMIT:])

    def apply_decisions(
        self, kind: RunKind, table: Timetable, decisions: list[ScheduleDecision], now_ms: int
    ) -> BackupPolicy:
        """Return the policy with these decisions about its runs. A run that starts gets its id before it exists."""
        policy = self.with_runs(kind, table=table)
        format_local_time = partial(format_time, zone=ZoneInfo(self.spec.zone))
        for decision in decisions:
            match decision:
                case StartRun(moment_ms, attempt):
                    name = self.spec.name if kind is RunKind.BACKUP else f"{self.spec.name}-drill"
                    policy = policy.with_runs(kind, run_id=build_run_id(name, moment_ms, attempt))
                    text = f"{kind} of {format_local_time(moment_ms)} starts" + (
                        f", attempt {attempt + 1}" if attempt else ""
                    )
                case SkipRuns(first_ms, last_ms, reason):
                    span = (
                        format_local_time(first_ms)
                        if first_ms == last_ms
                        else f"{format_local_time(first_ms)} to {format_local_time(last_ms)}"
                    )
                    text = f"no {kind} for {span}: {reason}"
                case CancelRun(reason):
                    text = f"the current {kind} is cancelled: {reason}"
                case RaiseAlarm(moment_ms, failures):
                    text = (
                        f"ALARM: {failures} failed in a row, "
                        f"the last one is the {kind} of {format_local_time(moment_ms)}"
                    )
            policy = policy.with_event(now_ms, text)
        return policy


def find_continuous_policy(policies: Iterable[BackupPolicy]) -> BackupPolicy | None:
    """Return the policy with continuous backup. A cluster has one at most."""
    return next((policy for policy in policies if policy.spec.continuous_ms), None)


def format_suggested_policy(name: str = SUGGESTED_NAME, *, continuous: bool = True) -> str:
    """Return the command that creates the recommended policy. The guides and the Helm chart have the same command."""
    window = "--continuous 7d" if continuous else "--keep-within 48h"
    retention = f"{window} --keep-daily 14 --keep-monthly 12"
    return f'quiesce policies create {name} --cron "30 2 * * *" {retention} --drill-cron "0 5 * * 0"'


def build_run_id(policy_name: str, due_ms: int, attempt: int) -> str:
    """Return the id of a run. Every coordinator computes the same id, so a run cannot start twice."""
    due_time = datetime.fromtimestamp(due_ms / 1000, UTC)
    return f"{policy_name}-{due_time:%Y%m%dT%H%M%S}.{due_ms % 1000:03}Z-{attempt}"
