"""Health rules for what each repository can restore, based on the checks in `upkeep/repository_monitor.py`."""

import shlex
from collections.abc import Iterator

from quiesce.text import format_amount, format_duration, format_time
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.state import HealthState, build_archive_status
from quiesce_coordinator.scheduling.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.repository.storage.protection import compute_min_lock_ms

_ERROR = Severity.ERROR
_WARNING = Severity.WARNING
# Change files are copied every ten seconds.
_MAX_COPY_LAG_MS = 300_000
# Splitting a cluster takes planning, so the warning comes early.
_SIZE_WARNING_PERCENT = 70
_SIZE_ERROR_PERCENT = 90


def format_run_command(policy: BackupPolicy) -> str:
    """Return the shell command that runs a policy's backup now, after resuming the policy if necessary."""
    resume = f"quiesce policies update {policy.spec.name} --resume && " if policy.paused else ""
    return f"{resume}quiesce backup --policy {policy.spec.name}"


def _format_accept_command(repository: str) -> str:
    return shlex.join(["quiesce", "snapshots", "accept-loss", "--repository", repository])


def check_windows(state: HealthState) -> Iterator[Condition]:
    """Yield the recovery window conditions for the continuous backup policy's first repository and for its copies.

    If the cluster was rolled back and no longer matches its archive, only that is reported, because it stops all
    backups. A copy's lag is measured against the first repository, so that a slow archiver is not blamed on the copy.
    """
    if location := state.diverged_archive:
        repository = next((name for name, entry in state.inventories.items() if entry.location == location), "")
        yield Condition(
            Kind.ARCHIVE_DIVERGED,
            "",
            _ERROR,
            "Backups have stopped because the cluster was rolled back.",
            f"To get the lost writes back, restore with `--at end --repository {repository}` (see "
            "docs/guide/restore.md). To continue with the current data, accept the loss. Both histories remain "
            "restorable.",
            command=_format_accept_command(repository),
            detail=f"The archive in {location} contains changes that are missing from the cluster",
        )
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
        # `rules._check_copies` reports a copy that is failing or is missing a snapshot.
        has_own_condition = copies.failures or copies.is_waiting or policy.is_copy_behind(repository)
        if copy.lag_ms - first.lag_ms > _MAX_COPY_LAG_MS and not has_own_condition:
            yield Condition(
                Kind.COPY_BEHIND,
                subject,
                _WARNING,
                f"The changes in repository {copy.repository} are {format_duration(copy.lag_ms // 1000)} behind.",
                "Check the bandwidth to the repository and the `copy_rate_limit` setting.",
            )


def _check_window(policy: BackupPolicy, repository: str, subject: str, state: HealthState) -> Iterator[Condition]:
    """Yield a condition if a repository's recovery window has not started, or if part of it cannot be restored.

    The recovery window is the time range available for point-in-time restores. `window.gap` is a period that is
    missing from the archive, and `window.loss` is a period that cannot be restored for another reason. The `gap`
    field of either period describes the cause.
    """
    window = state.windows.get(repository)
    owner = f"policy {policy.spec.name} in repository {repository}"
    lost_period = None if window is None else (window.gap or window.loss)
    if window is None or lost_period is None:
        needs_first_snapshot = window is None or window.needs_snapshot
        if needs_first_snapshot and not policy.paused:
            yield Condition(
                Kind.NO_SNAPSHOT,
                subject,
                _WARNING,
                f"The recovery window of {owner} has not started yet.",
                "The window starts with the first snapshot, which is created and copied automatically. Check the "
                "progress with `quiesce jobs`.",
                command=format_run_command(policy),
            )
        return

    period = f"from {format_time(lost_period.start_ms)} to {format_time(lost_period.end_ms)}"
    if window.gap:
        kind = Kind.ARCHIVE_GAP
        summary = f"The archive of {owner} has a gap {period}."
    else:
        kind = Kind.WINDOW_SHORT
        summary = f"The recovery window of {owner} is missing the period {period}."

    if window.needs_snapshot:
        severity = _ERROR
        command = format_run_command(policy)
        remedy = "Later changes cannot be restored without a new snapshot. A backup starts automatically."
    else:
        severity = _WARNING
        command = _format_accept_command(repository)
        remedy = "Fix the cause. Then repair the repository or accept the loss. See docs/runbooks/repository-damaged.md"

    # If the policy's first repository is intact, then the damaged one is a copy and can be repaired from it.
    source = policy.repositories[0]
    source_window = state.windows.get(source)
    if source_window is not None and not (source_window.gap or source_window.loss):
        remedy = (
            f"The missing objects are copied again from repository {source} automatically. If the problem persists, "
            "see docs/runbooks/repository-damaged.md"
        )
    yield Condition(kind, subject, severity, summary, remedy, command, detail=f"Cause: {lost_period.gap}")


def check_lock_renewal(state: HealthState) -> Iterator[Condition]:
    """Yield a condition for each repository whose object locks will expire soon.

    This compares the last measured expiry with the current time, so it also works if all upkeep has stopped.
    """
    for name, inventory in state.inventories.items():
        remaining_ms = inventory.locked_until_ms - state.now_ms
        if not inventory.locked_until_ms or remaining_ms >= compute_min_lock_ms(inventory.lock_days):
            continue
        has_expired = remaining_ms <= 0
        detail = f"The oldest snapshot {'was' if has_expired else 'is'} locked until "
        detail += format_time(inventory.locked_until_ms)
        if error := state.upkeep.get_worst(WorkKey(WorkKind.RENEW_LOCKS, inventory.location)).error:
            detail += f". {error}"
        yield Condition(
            Kind.LOCKS_OVERDUE,
            name,
            _ERROR if has_expired else _WARNING,
            f"The renewal of the object locks in repository {name} is overdue.",
            "An attacker can delete snapshots whose locks have expired. If a cause is shown, fix it. Otherwise, "
            "restart the leading coordinator, which starts a renewal. See "
            "docs/guide/repositories.md#how-long-locks-last",
            detail=detail,
        )


def check_record_losses(state: HealthState) -> Iterator[Condition]:
    """Yield a condition for each database whose record count has suddenly fallen in the snapshots of a policy."""
    for policy in state.policies or ():
        repository = policy.repositories[0]
        inventory = state.inventories.get(repository)
        options = [] if repository == DEFAULT_REPOSITORY else ["--repository", repository]
        for loss in inventory.record_losses if inventory else ():
            if loss.policy != policy.spec.name:
                continue
            recover = ["quiesce", "recover", loss.snapshot_id, "--database", loss.database, *options]
            remedy = f"If this was a mistake, recover the database, and then run `{format_run_command(policy)}`."
            if loss.is_dropped:
                change = f"had {loss.records_before:,} records, but is missing from the newest snapshot"
            else:
                change = f"has shrunk from {loss.records_before:,} to {loss.records_now:,} records in the snapshots"
                recover.append("--replace")
                remedy += " Later writes stay in the replaced database, which is renamed."
                if policy.spec.continuous_ms:
                    remedy += " An undo can bring deleted records back and keep later writes."
            unpin = shlex.join(["quiesce", "snapshots", "unpin", loss.snapshot_id, *options])
            remedy += (
                f" If it was intended, accept the loss with `{unpin}`, which needs the `purger` role and lets "
                "retention delete the snapshot."
            )
            protection = "is pinned" if loss.is_pinned else "could not be pinned yet, so retention is suspended"
            yield Condition(
                Kind.RECORDS_LOST,
                f"{loss.policy}/{loss.database}",
                _ERROR,
                f"Database {loss.database} {change} of policy {loss.policy}.",
                f"{remedy} See docs/runbooks/wrong-data.md",
                command=shlex.join(recover),
                detail=f"The last good snapshot, {loss.snapshot_id}, {protection}",
            )


def check_inventories(state: HealthState) -> Iterator[Condition]:
    """Yield conditions for failed repository checks, and for missing, damaged, oversized or foreign snapshots."""
    unusable_names = {status.name for status in state.repositories if status.error_reason}
    for name, inventory in state.inventories.items():
        keys = (WorkKey(kind, inventory.location) for kind in (WorkKind.CHECK, WorkKind.SCRUB))
        result = state.upkeep.get_worst(*keys)
        # An unusable repository has a condition of its own.
        if result.failures and name not in unusable_names:
            yield Condition(
                Kind.CHECK_FAILED,
                name,
                _ERROR,
                f"Repository {name} cannot be checked, so damage would go unnoticed.",
                "Fix the cause. The check is retried automatically.",
                detail=result.error,
            )
        if inventory.missing:
            yield Condition(
                Kind.SNAPSHOT_MISSING,
                name,
                _ERROR,
                f"{format_amount(len(inventory.missing), 'snapshots')} disappeared from repository {name}.",
                "Find out what deleted them. List the snapshots to see which ones are missing, and how to copy them "
                "back or accept the loss. See docs/runbooks/repository-damaged.md",
                command=shlex.join(["quiesce", "snapshots", "--repository", name]),
            )
        if inventory.damaged:
            yield Condition(
                Kind.SNAPSHOT_DAMAGED,
                name,
                _ERROR,
                f"Repository {name} has {format_amount(inventory.damaged, 'damaged snapshots')}.",
                "Repair the repository, using --from if you have a copy. Delete any snapshots that cannot be "
                "repaired, because retention cannot free space while a manifest is damaged. See "
                "docs/runbooks/repository-damaged.md",
                command=shlex.join(["quiesce", "repository", "repair", inventory.location]),
            )
        if inventory.size_limit_percent >= _SIZE_WARNING_PERCENT:
            severity = _ERROR if inventory.size_limit_percent >= _SIZE_ERROR_PERCENT else _WARNING
            yield Condition(
                Kind.SNAPSHOT_LARGE,
                name,
                severity,
                f"A snapshot in repository {name} has reached {inventory.size_limit_percent} % of the maximum size.",
                "Backups will fail once they exceed the maximum. Delete records, move databases to another cluster, "
                "or back up each database separately. See docs/limits.md",
            )
        if inventory.strangers:
            cluster_ids = ", ".join(inventory.strangers)
            yield Condition(
                Kind.OTHER_LINEAGE,
                name,
                _WARNING,
                f"Repository {name} also contains backups of cluster {cluster_ids}, which ran in parallel with this "
                "cluster after a restore.",
                "Stop that cluster or move it to a different repository, then acknowledge this warning. Restores "
                "require --source-cluster for as long as its backups remain.",
                command=_format_accept_command(name),
            )
