"""A backup policy: its settings, and the state of its backups, drills and copies. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from enum import StrEnum
from functools import partial
from zoneinfo import ZoneInfo

from quiesce.text import DAY_MS, format_time
from quiesce.v1.changes_pb2 import Replication
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.policies.spec import build_schedule, list_repository_names
from quiesce_coordinator.policies.timetable import (
    CancelRun,
    RaiseAlarm,
    RunRetry,
    Schedule,
    ScheduleDecision,
    SkipRuns,
    StartRun,
    Timetable,
)
from quiesce_coordinator.policies.timing import FixedInterval
from quiesce_core.base.paths import DEFAULT_REPOSITORY

EVENT_LIMIT = 50
SUGGESTED_NAME = "nightly"
# For a policy whose drills only run on request. No drill is ever due, and the first failure raises an alarm.
_ON_REQUEST = Schedule(name="", timing=FixedInterval(DAY_MS), retry=RunRetry(attempts=0))


class RunKind(StrEnum):
    """The two kinds of runs that a policy has."""

    BACKUP = "backup"
    DRILL = "restore drill"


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

    spec: PolicySpec
    backups: PolicyRuns
    # None: the policy has never had drills.
    drills: PolicyRuns | None = None
    events: tuple[PolicyEvent, ...] = ()
    # The latest snapshot that a backup has put into the first repository.
    last_snapshot_id: str = ""
    copies: tuple[CopyState, ...] = ()

    @classmethod
    def from_spec(cls, spec: PolicySpec, now_ms: int) -> BackupPolicy:
        """Return a new policy. Its first runs are the next ones that are due."""
        runs = PolicyRuns(Timetable(decided_ms=now_ms), since_ms=now_ms)
        return cls(spec, runs, drills=runs if spec.HasField("drill") else None)

    @property
    def paused(self) -> bool:
        """Whether no run starts by itself."""
        return self.backups.table.paused

    @property
    def is_paused_since_restore(self) -> bool:
        """Whether the policy came back with a restore, and was never resumed."""
        return self.paused and not self.backups.since_ms

    @property
    def repositories(self) -> list[str]:
        """The names of its repositories. Backups and drills use the first one."""
        return list_repository_names(self.spec)

    def has_exhausted_retries(self, kind: RunKind) -> bool:
        """Return whether all attempts of a run have failed, with no success since."""
        runs = self.get_runs(kind)
        return runs is not None and runs.table.failures > self.get_schedule(kind).retry.attempts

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
        primary, *copy_targets = self.repositories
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
            and (kind is RunKind.BACKUP or self.spec.HasField("drill"))
        )

    def get_schedule(self, kind: RunKind) -> Schedule:
        """Return the schedule, which also determines when failures raise an alarm."""
        if kind is RunKind.BACKUP:
            return build_schedule(self.spec.schedule, self.spec.name)
        return build_schedule(self.spec.drill.schedule, self.spec.name) if self.spec.HasField("drill") else _ON_REQUEST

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

    def with_spec(self, spec: PolicySpec, now_ms: int, changed_fields: str) -> BackupPolicy:
        """Return the policy with other settings. Its event log and a running job stay.

        Times before the change do not count as missed under the new schedule.
        """
        backups = self.backups
        drills = self.drills
        old = self.spec.schedule
        new = spec.schedule
        is_rescheduled = (new.cron, new.zone, new.every_ms) != (old.cron, old.zone, old.every_ms)
        # The schedule of a restored policy starts only with `resume`.
        if is_rescheduled and not self.is_paused_since_restore:
            backups = backups.restart_schedule(now_ms)
        if spec.HasField("drill") and spec.drill != self.spec.drill:
            drills = (drills or PolicyRuns(Timetable(decided_ms=now_ms))).restart_schedule(now_ms)
        # Drills use the newest snapshot in the first repository. A new first repository has none yet.
        last_snapshot_id = self.last_snapshot_id if spec.repository == self.spec.repository else ""
        policy = replace(self, spec=spec, backups=backups, drills=drills, last_snapshot_id=last_snapshot_id)
        return policy.with_event(now_ms, f"changed: {changed_fields}")

    def pause(self, now_ms: int) -> BackupPolicy:
        """Return the policy with its schedule stopped. A running backup continues."""
        return self.with_runs(RunKind.BACKUP, table=self.backups.table.pause()).with_event(now_ms, "paused")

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
            drills=PolicyRuns(Timetable(decided_ms=0)) if self.spec.HasField("drill") else None,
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
        format_local_time = partial(format_time, zone=ZoneInfo(self.spec.schedule.zone))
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


def choose_main_repository(policies: Iterable[BackupPolicy], replication: Replication) -> str:
    """Return the name of the repository for commands that name none.

    It is `default`, unless the policies back up only to other repositories. A standby uses the repository that it
    follows, also after its promotion, until a policy is resumed.
    """
    own_policies = [policy for policy in policies if not policy.is_paused_since_restore]
    if any(policy.repositories[0] == DEFAULT_REPOSITORY for policy in own_policies):
        return DEFAULT_REPOSITORY
    if own_policies:
        return (find_continuous_policy(own_policies) or own_policies[0]).repositories[0]
    # The backups of a staging cluster must not go into production's repository.
    if replication.HasField("source") and not replication.source.staging:
        return replication.source.repository
    return DEFAULT_REPOSITORY


def list_copy_routes(policies: Iterable[BackupPolicy], find_location: Callable[[str], str]) -> set[tuple[str, str]]:
    """Return the addresses (source, target) between which policies copy their snapshots, without unknown ones."""
    routes = (
        (find_location(policy.spec.repository), find_location(name))
        for policy in policies
        for name in policy.spec.copy_to
    )
    return {route for route in routes if all(route)}


def format_suggested_policy(name: str = SUGGESTED_NAME, *, continuous: bool = True) -> str:
    """Return the command that creates the recommended policy. The guides and the Helm chart have the same command."""
    window = "--continuous 7d" if continuous else "--keep-within 48h"
    retention = f"{window} --keep-daily 14 --keep-monthly 12"
    return f'quiesce policies create {name} --cron "30 2 * * *" {retention} --drill-cron "0 5 * * 0"'


def build_run_id(policy_name: str, due_ms: int, attempt: int) -> str:
    """Return the id of a run. Every coordinator computes the same id, so a run cannot start twice."""
    due_time = datetime.fromtimestamp(due_ms / 1000, UTC)
    return f"{policy_name}-{due_time:%Y%m%dT%H%M%S}.{due_ms % 1000:03}Z-{attempt}"
