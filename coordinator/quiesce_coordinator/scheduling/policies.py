"""The stored state of a backup policy: its settings, and the status of its backups, drills and copies.

A run is one backup or restore drill that a policy starts. All classes here are immutable, so their methods return
modified copies.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from enum import StrEnum
from typing import Annotated, Any
from zoneinfo import ZoneInfo

from quiesce.text import DAY_MS, format_time
from quiesce.v1.changes_pb2 import Replication
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.scheduling.spec import build_schedule, list_changed_fields, list_repository_names
from quiesce_coordinator.scheduling.timetable import (
    CancelRun,
    RaiseAlarm,
    RunRetry,
    Schedule,
    ScheduleDecision,
    SkipRuns,
    StartRun,
    Timetable,
)
from quiesce_coordinator.scheduling.timing import FixedInterval
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.base.unknown_fields.shapes import keyed_by

EVENT_LIMIT = 50
SUGGESTED_NAME = "nightly"
# A placeholder for policies without a drill schedule. Its timing is unused, and the first failure raises an alarm.
_ON_REQUEST = Schedule(name="", timing=FixedInterval(DAY_MS), retry=RunRetry(attempts=0))


class RunKind(StrEnum):
    """The two kinds of runs that a policy has."""

    BACKUP = "backup"
    DRILL = "restore drill"


@dataclass(frozen=True, slots=True)
class PolicyRuns:
    """The state of either a policy's backups or its drills: the timetable, the latest run, and the latest results."""

    table: Timetable
    # The job id of the current or most recent run.
    run_id: str = ""
    last_success_ms: int = 0
    last_error: str = ""
    # When the policy was created, resumed or rescheduled. No run is due before this time.
    since_ms: int = 0

    def restart_schedule(self, now_ms: int) -> PolicyRuns:
        """Restart the schedule after a change or a pause. Runs due before `now_ms` do not count as missed."""
        table = replace(self.table, decided_ms=max(self.table.decided_ms, now_ms))
        return replace(self, table=table, since_ms=now_ms)


@dataclass(frozen=True, slots=True)
class CopyState:
    """The progress of copying a policy's snapshots to one repository."""

    repository: str
    # The id and log index of the newest snapshot at the time of the last complete copy. Only later snapshots are
    # copied, because copies that retention deleted would otherwise be recreated.
    snapshot_id: str = ""
    index: int = 0
    last_success_ms: int = 0
    # The id of the repository that received the copies, or empty if unknown.
    repository_id: str = ""

    def is_for_other_repository(self, repository_id: str) -> bool:
        """Return whether the copies went to a repository with a different id, so that this state does not apply."""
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
    # None if the policy has never had drills.
    drills: PolicyRuns | None = None
    events: Annotated[tuple[PolicyEvent, ...], keyed_by("at_ms", "text")] = ()
    # The latest snapshot that a backup wrote to the policy's first repository.
    last_snapshot_id: str = ""
    copies: Annotated[tuple[CopyState, ...], keyed_by("repository")] = ()
    # The lease epoch of the latest successful backup that is recorded here. Unlike times, epochs never go backwards.
    last_epoch: int = 0
    # When the settings were created or last changed, in Unix milliseconds. 0 if the stored policy has no such time.
    changed_ms: int = 0
    # Only while `is_paused_since_restore`: an operator has paused the policy too, here or in the original cluster.
    was_paused: bool = False

    @classmethod
    def from_spec(cls, spec: PolicySpec, now_ms: int) -> BackupPolicy:
        """Return a new policy whose schedules start at `now_ms`."""
        runs = PolicyRuns(Timetable(decided_ms=now_ms), since_ms=now_ms)
        return cls(spec, runs, drills=runs if spec.HasField("drill") else None, changed_ms=now_ms)

    @property
    def paused(self) -> bool:
        """Whether scheduled runs are paused."""
        return self.backups.table.paused

    @property
    def is_paused_since_restore(self) -> bool:
        """Whether the policy was restored with the cluster, and has not been resumed since."""
        return self.paused and not self.backups.since_ms

    @property
    def is_as_restored(self) -> bool:
        """Whether the policy has been neither resumed nor changed since the cluster was restored."""
        return self.is_paused_since_restore and not self.changed_ms

    @property
    def resumes_at_promotion(self) -> bool:
        """Whether the policy was active in the original cluster, and only the restore has paused it."""
        return self.is_paused_since_restore and not self.was_paused

    @property
    def repositories(self) -> list[str]:
        """The names of the policy's repositories. Backups and drills use the first one."""
        return list_repository_names(self.spec)

    def has_exhausted_retries(self, kind: RunKind) -> bool:
        """Return whether all attempts of a run have failed, with no success since."""
        runs = self.get_runs(kind)
        return runs is not None and runs.table.failures > self.get_schedule(kind).retry.attempts

    def get_copy_state(self, repository: str) -> CopyState:
        """Return the progress of the copies to a repository."""
        return next((state for state in self.copies if state.repository == repository), CopyState(repository))

    def with_copy_state(self, state: CopyState) -> BackupPolicy:
        """Return the policy with the copy state of one repository replaced."""
        other_states = [other for other in self.copies if other.repository != state.repository]
        return replace(self, copies=(*other_states, state))

    @property
    def retention_repositories(self) -> tuple[str, ...]:
        """The repositories that retention applies to. A copy target is included only after its first complete copy."""
        primary, *copy_targets = self.repositories
        return primary, *(repository for repository in copy_targets if self.get_copy_state(repository).snapshot_id)

    def is_copy_behind(self, repository: str) -> bool:
        """Return whether the newest snapshot must still be copied to a repository."""
        return bool(self.last_snapshot_id) and self.get_copy_state(repository).snapshot_id != self.last_snapshot_id

    def get_runs(self, kind: RunKind) -> PolicyRuns | None:
        """Return the state of the policy's backups or drills."""
        return self.backups if kind is RunKind.BACKUP else self.drills

    def with_runs(self, kind: RunKind, **changes: object) -> BackupPolicy:
        """Return the policy with the given `PolicyRuns` fields replaced, for either its backups or its drills."""
        runs = replace(self.get_runs(kind) or PolicyRuns(Timetable(decided_ms=0)), **changes)  # type: ignore[arg-type]
        return replace(self, backups=runs) if kind is RunKind.BACKUP else replace(self, drills=runs)

    def is_scheduled(self, kind: RunKind) -> bool:
        """Return whether runs of this kind start automatically."""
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
        """Return when the next run is due, or 0 if none is scheduled."""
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
        due_ms = self.get_schedule(kind).find_next_ms(max(runs.last_success_ms, runs.since_ms))
        return max(0, now_ms - due_ms)

    def with_spec(self, spec: PolicySpec, now_ms: int) -> BackupPolicy:
        """Return the policy with new settings, keeping its event log and any running job.

        A changed schedule restarts at `now_ms`, so earlier times do not count as missed.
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
            drills = drills or PolicyRuns(Timetable(decided_ms=now_ms))
            drills = drills.restart_schedule(now_ms)

        # Drills use the newest snapshot in the first repository. A new first repository has none yet.
        last_snapshot_id = self.last_snapshot_id if spec.repository == self.spec.repository else ""
        policy = replace(
            self, spec=spec, backups=backups, drills=drills, last_snapshot_id=last_snapshot_id, changed_ms=now_ms
        )
        return policy.with_event(now_ms, f"changed: {', '.join(list_changed_fields(self.spec, spec))}")

    def with_paused(self, paused: bool, now_ms: int) -> BackupPolicy:
        """Return the policy paused or resumed."""
        return self.pause(now_ms) if paused else self.resume(now_ms)

    def pause(self, now_ms: int) -> BackupPolicy:
        """Return the policy with its schedule stopped. A running backup continues."""
        policy = replace(self, was_paused=self.is_paused_since_restore)
        return policy.with_runs(RunKind.BACKUP, table=self.backups.table.pause()).with_event(now_ms, "paused")

    def resume(self, now_ms: int) -> BackupPolicy:
        """Return the policy with its schedule resumed. Runs that became due during the pause do not count as missed."""
        if not self.paused:
            # Restarting the schedules would silence the alarm about an overdue run.
            return self
        drills = None if self.drills is None else self.drills.restart_schedule(now_ms)
        backups = replace(self.backups, table=self.backups.table.resume(now_ms), since_ms=now_ms)
        return replace(self, backups=backups, drills=drills).with_event(now_ms, "resumed")

    def reset_for_restored_cluster(self, cause: str = "restored with the cluster and paused") -> BackupPolicy:
        """Return the policy as a restored cluster should receive it: paused, and without any run history.

        Otherwise the restored cluster would write to the repositories of the original cluster, and delete from them.
        """
        text = f"{cause}. Check the policy's repositories, then resume it"
        return BackupPolicy(
            self.spec,
            PolicyRuns(Timetable(decided_ms=0, paused=True)),
            drills=PolicyRuns(Timetable(decided_ms=0)) if self.spec.HasField("drill") else None,
            events=(PolicyEvent(0, text),),
            was_paused=self.paused,
        )

    def with_event(self, now_ms: int, text: str) -> BackupPolicy:
        """Return the policy with a line appended to its event log, unless it repeats the last line."""
        if self.events and self.events[-1].text == text:
            return self
        return replace(self, events=(*self.events, PolicyEvent(now_ms, text))[-EVENT_LIMIT:])

    def apply_decisions(
        self, kind: RunKind, table: Timetable, decisions: list[ScheduleDecision], now_ms: int
    ) -> BackupPolicy:
        """Return the policy with a new timetable, and with an event for each scheduling decision.

        The id of a starting run is recorded here, before its job is created.
        """
        policy = self.with_runs(kind, table=table)
        zone = ZoneInfo(self.spec.schedule.zone)
        for decision in decisions:
            if isinstance(decision, StartRun):
                name = self.spec.name if kind is RunKind.BACKUP else f"{self.spec.name}-drill"
                policy = policy.with_runs(kind, run_id=build_run_id(name, decision.due_ms, decision.attempt))
            policy = policy.with_event(now_ms, _describe_decision(kind, decision, zone))
        return policy


def _describe_decision(kind: RunKind, decision: ScheduleDecision, zone: ZoneInfo) -> str:
    """Return the event log line for a scheduling decision, with its times in the policy's time zone."""
    match decision:
        case StartRun(due_ms, attempt):
            text = f"starting the {kind} due at {format_time(due_ms, zone=zone)}"
            return f"{text}, attempt {attempt + 1}" if attempt else text
        case SkipRuns(first_ms, last_ms, reason):
            period = format_time(first_ms, zone=zone)
            if last_ms != first_ms:
                period += f" to {format_time(last_ms, zone=zone)}"
            return f"no {kind} for {period}: {reason}"
        case CancelRun(reason):
            return f"cancelling the current {kind}: {reason}"
        case RaiseAlarm(due_ms, failures):
            due_time = format_time(due_ms, zone=zone)
            return f"ALARM: the {kind} due at {due_time} failed (consecutive failures: {failures})"


def find_continuous_policy(policies: Iterable[BackupPolicy]) -> BackupPolicy | None:
    """Return the policy with continuous backup, or None. A cluster has at most one."""
    return next((policy for policy in policies if policy.spec.continuous_ms), None)


def choose_main_repository(policies: Iterable[BackupPolicy], replication: Replication) -> str:
    """Return the name of the repository to use when a command does not specify one.

    It is `default`, unless the policies back up only to other repositories. A standby uses the repository that it
    follows, and keeps using it after a promotion until a policy is resumed.
    """
    own_policies = [policy for policy in policies if not policy.is_paused_since_restore]
    if any(policy.repositories[0] == DEFAULT_REPOSITORY for policy in own_policies):
        return DEFAULT_REPOSITORY
    if own_policies:
        main_policy = find_continuous_policy(own_policies) or own_policies[0]
        return main_policy.repositories[0]
    # The backups of a staging cluster must not go into production's repository.
    if replication.HasField("source") and not replication.source.staging:
        return replication.source.repository
    return DEFAULT_REPOSITORY


def choose_policy_repository(name: str, policies: Collection[BackupPolicy], replication: Replication) -> str:
    """Return the repository in which to look for a policy's snapshots.

    That is the main repository if the policy was deleted, or if it describes the backups of a standby's primary.
    """
    for policy in policies:
        is_of_primary = policy.is_paused_since_restore and replication.HasField("source")
        if policy.spec.name == name and not is_of_primary:
            return policy.repositories[0]
    return choose_main_repository(policies, replication)


def list_copy_routes(policies: Iterable[BackupPolicy], find_location: Callable[[str], str]) -> set[tuple[str, str]]:
    """Return the (source, target) address pairs of all snapshot copies. Repositories that are unknown are skipped."""
    routes = (
        (find_location(policy.spec.repository), find_location(name))
        for policy in policies
        for name in policy.spec.copy_to
    )
    return {route for route in routes if all(route)}


def build_suggested_policy() -> dict[str, Any]:
    """Return the recommended policy as a policy file contains it. Keep it in sync with the guides."""
    return {
        "name": SUGGESTED_NAME,
        "schedule": {"cron": "30 2 * * *"},
        "continuous": "7d",
        "retention": {"daily": 14, "monthly": 12},
        "drill": {"schedule": {"cron": "0 5 * * 0"}},
    }


def format_suggested_policy(name: str = SUGGESTED_NAME, *, continuous: bool = True) -> str:
    """Return the command that creates the policy of `build_suggested_policy`."""
    policy = build_suggested_policy()
    window = f"--continuous {policy['continuous']}" if continuous else "--keep-within 48h"
    retention = " ".join(f"--keep-{period} {count}" for period, count in policy["retention"].items())
    drill = f'--drill-cron "{policy["drill"]["schedule"]["cron"]}"'
    return f'quiesce policies create {name} --cron "{policy["schedule"]["cron"]}" {window} {retention} {drill}'


def build_run_id(policy_name: str, due_ms: int, attempt: int) -> str:
    """Return the id of a run. Every coordinator computes the same id, so a run cannot start twice."""
    due_time = datetime.fromtimestamp(due_ms / 1000, UTC)
    return f"{policy_name}-{due_time:%Y%m%dT%H%M%S}.{due_ms % 1000:03}Z-{attempt}"
