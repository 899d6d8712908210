"""The conditions that follow from the checks of repositories: what can be restored, in each copy. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from quiesce.text import format_amount, format_duration, format_time
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.state import HealthState, build_archive_status
from quiesce_coordinator.policies.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind

_ERROR = Severity.ERROR
_WARNING = Severity.WARNING
# Change files are copied every ten seconds.
_MAX_COPY_LAG_MS = 300_000
# Splitting a cluster takes planning, so the warning comes early.
_SIZE_WARNING_PERCENT = 70
_SIZE_ERROR_PERCENT = 90


def format_run_command(policy: BackupPolicy) -> str:
    """Return the command that makes a backup of a policy now."""
    resume = f"quiesce policies update {policy.spec.name} --resume && " if policy.paused else ""
    return f"{resume}quiesce policies run {policy.spec.name} --wait"


def _format_accept_command(repository: str) -> str:
    return shlex.join(["quiesce", "snapshots", "accept-loss", "--repository", repository])


def check_windows(state: HealthState) -> Iterator[Condition]:
    """Yield the conditions of the recovery window in each repository of the policy with continuous backup."""
    if location := state.diverged_archive:
        repository = next((name for name, entry in state.inventories.items() if entry.location == location), "")
        yield Condition(
            Kind.ARCHIVE_DIVERGED, "", _ERROR, "The cluster was set back, so its backups have stopped.",
            f"To get the lost writes back, restore with `--at end --repository {repository}`: docs/guide/restore.md. "
            "To continue with the present data, accept the loss. Both lineages stay restorable.",
            _format_accept_command(repository),
            f"The archive in {location} has changes that the cluster lacks",
        )  # fmt: skip
        return
    policy = find_continuous_policy(state.policies or ())
    first = build_archive_status(state)
    if policy is None or first is None:
        return
    name = policy.spec.name
    yield from _check_window(policy, first.repository, name, state)
    for repository, copy in zip(policy.spec.copy_to, first.copies, strict=True):
        subject = f"{name}/{copy.repository}"
        copies = state.upkeep.get_copy_result(policy, repository)
        yield from _check_window(policy, copy.repository, subject, state)
        # A copy that fails, or that lacks a snapshot, has its own rule.
        has_own_condition = copies.failures or copies.is_waiting or policy.is_copy_behind(repository)
        if copy.lag_ms - first.lag_ms > _MAX_COPY_LAG_MS and not has_own_condition:
            yield Condition(
                Kind.COPY_BEHIND, subject, _WARNING,
                f"The changes in repository {copy.repository} are {format_duration(copy.lag_ms // 1000)} behind.",
                "Check the bandwidth to that repository, and the setting `copy_rate_limit`.",
            )  # fmt: skip


def _check_window(policy: BackupPolicy, repository: str, subject: str, state: HealthState) -> Iterator[Condition]:
    window = state.windows.get(repository)
    place = f"policy {policy.spec.name} in repository {repository}"
    if window is not None and (lost := window.gap or window.loss) is not None:
        times = f"from {format_time(lost.start_ms)} to {format_time(lost.end_ms)}"
        kind = Kind.WINDOW_SHORT
        summary = f"The recovery window of {place} lacks the times {times}."
        if window.gap:
            kind = Kind.ARCHIVE_GAP
            summary = f"The archive of {place} has a gap {times}."
        severity = _WARNING
        command = _format_accept_command(repository)
        remedy = "Correct the cause. Repair lost objects, or accept the loss: docs/runbooks/repository-damaged.md"
        if window.needs_snapshot:
            severity = _ERROR
            command = format_run_command(policy)
            remedy = "Later changes cannot be restored without a new snapshot. Its backup starts by itself."
        source = policy.repositories[0]
        source_window = state.windows.get(source)
        if source_window is not None and not (source_window.gap or source_window.loss):
            remedy = (
                f"This copy gets its lost objects from repository {source} by itself. If the condition remains, see "
                "docs/runbooks/repository-damaged.md"
            )
        yield Condition(kind, subject, severity, summary, remedy, command, f"Cause: {lost.gap}")
    elif (window is None or window.needs_snapshot) and not policy.paused:
        yield Condition(
            Kind.NO_SNAPSHOT, subject, _WARNING, f"The recovery window of {place} has not begun.",
            "It needs a snapshot, whose backup and copy start by themselves: see `quiesce jobs`.",
            format_run_command(policy),
        )  # fmt: skip


def check_inventories(state: HealthState) -> Iterator[Condition]:
    """Yield what the last check of each repository has found about its snapshots."""
    unusable_names = {status.name for status in state.repositories if status.error_reason}
    for name, inventory in state.inventories.items():
        keys = (WorkKey(kind, inventory.location) for kind in (WorkKind.CHECK, WorkKind.SCRUB))
        result = state.upkeep.get_worst(*keys)
        if result.failures and name not in unusable_names:
            yield Condition(
                Kind.CHECK_FAILED, name, _ERROR, f"Repository {name} is not checked, so its damage would go unnoticed.",
                "Correct the cause. The check is repeated by itself.", detail=result.error,
            )  # fmt: skip
        if inventory.missing:
            yield Condition(
                Kind.SNAPSHOT_MISSING, name, _ERROR,
                f"{format_amount(len(inventory.missing), 'snapshots')} disappeared from repository {name}.",
                "Find out what has deleted them. The list names them, and says how to copy them back or to accept "
                "the loss: docs/runbooks/repository-damaged.md",
                shlex.join(["quiesce", "snapshots", "--repository", name]),
            )  # fmt: skip
        if inventory.damaged:
            yield Condition(
                Kind.SNAPSHOT_DAMAGED, name, _ERROR,
                f"Repository {name} has {format_amount(inventory.damaged, 'damaged snapshots')}.",
                "Repair it, with --from if it has a copy. Delete the snapshots that stay damaged. While a manifest is "
                "damaged, retention frees no space: docs/runbooks/repository-damaged.md",
                shlex.join(["quiesce", "repository", "repair", inventory.location]),
            )  # fmt: skip
        if inventory.size_limit_percent >= _SIZE_WARNING_PERCENT:
            severity = _ERROR if inventory.size_limit_percent >= _SIZE_ERROR_PERCENT else _WARNING
            yield Condition(
                Kind.SNAPSHOT_LARGE, name, severity,
                f"A snapshot in repository {name} has {inventory.size_limit_percent} % of the largest possible size.",
                "Backups fail above that size. Delete records, move databases to another cluster, or back up each "
                "database separately: docs/limits.md",
            )  # fmt: skip
        if inventory.strangers:
            yield Condition(
                Kind.OTHER_LINEAGE, name, _WARNING,
                f"Repository {name} also has backups of cluster {', '.join(inventory.strangers)}, which has run beside "
                "this one after a restore.",
                "Stop that cluster, or give it another repository. Then accept it. As long as its backups are there, "
                "a restore needs --source-cluster.",
                _format_accept_command(name),
            )  # fmt: skip
