"""Finds out whether new policy settings would give up backups, in which case they need a confirmation.

Shorter rules are recognized from the settings alone, so the decision does not depend on a repository being reachable.
The repositories are read to show which snapshots would go, and to find snapshots that the settings newly apply to.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator

from quiesce.errors import QuiesceError, RepositoryMissing
from quiesce.text import format_amount, format_duration, format_exact_duration
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.policies.retention import RetentionCandidate, keeps_all
from quiesce_coordinator.policies.spec import estimate_interval_ms, list_repository_names, list_rule_spans
from quiesce_coordinator.upkeep.pruner import CopyConstraints, SnapshotOwner, plan_repository_retention
from quiesce_coordinator.upkeep.queue import UpkeepContext
from quiesce_core.repository import Repository
from quiesce_core.repository.storage.waiting import limit_repository_wait

# The estimates for two equivalent schedules differ a little, because months and days vary in length.
_ESTIMATE_TOLERANCE = 0.9
_MAX_LISTED_SNAPSHOTS = 5


def describe_shorter_retention(old: PolicySpec, new: PolicySpec, now_ms: int) -> Iterator[str]:
    """Yield a sentence for each way in which the new settings of a policy keep less than the old ones."""
    policy = f"policy `{new.name}`"
    if new.continuous_ms < old.continuous_ms:
        effect = f"shrinks to {format_exact_duration(new.continuous_ms)}" if new.continuous_ms else "is turned off"
        yield (
            f"The recovery window of {policy}, which is {format_exact_duration(old.continuous_ms)} long, {effect}, so "
            "earlier times can no longer be restored."
        )
    if keeps_all(new.retention):
        return
    if keeps_all(old.retention):
        yield f"So far {policy} has kept all snapshots, and now it will delete those that its rules do not keep."
        return

    reductions = []
    for field, old_value in old.retention.ListFields():
        new_value = getattr(new.retention, field.name)
        if new_value < old_value:
            format_value = format_exact_duration if field.name.endswith("_ms") else str
            name = field.name.removesuffix("_ms")
            reductions.append(f"`{name}` from {format_value(old_value)} to {format_value(new_value)}")
    if reductions:
        yield f"The retention of {policy} is reduced: {', '.join(reductions)}."
    else:
        yield from _describe_displaced_rules(old, new, now_ms)


def _describe_displaced_rules(old: PolicySpec, new: PolicySpec, now_ms: int) -> Iterator[str]:
    """Yield a sentence for each rule that counts snapshots, and so keeps less because backups become more frequent."""
    old_interval_ms = estimate_interval_ms(old, now_ms)
    old_spans = list_rule_spans(old.retention, old_interval_ms)
    new_spans = list_rule_spans(new.retention, estimate_interval_ms(new, now_ms))
    for old_span, new_span in zip(old_spans, new_spans, strict=True):
        # Any rule will do that keeps snapshots as closely spaced, and for as long, as the old rule did.
        spacing_ms = max(old_span.period_ms, old_interval_ms)
        is_still_kept = any(
            span.period_ms * _ESTIMATE_TOLERANCE <= spacing_ms
            and span.length_ms >= old_span.length_ms * _ESTIMATE_TOLERANCE
            for span in new_spans
        )
        if not is_still_kept:
            yield (
                f"With the new schedule, the rule `{old_span.name}` of policy `{new.name}` keeps a snapshot for about "
                f"{format_duration(new_span.length_ms / 1000)} instead of {format_duration(old_span.length_ms / 1000)}."
            )


async def describe_loss(context: UpkeepContext, old: PolicySpec | None, new: PolicySpec, timeout_s: float) -> str:
    """Return which backups a policy gives up with its new settings, or an empty string if it gives up none.

    Args:
        context: the cluster and its repositories.
        old: the stored settings, or None for a new policy.
        new: the new settings.
        timeout_s: how long to wait for a repository. One that does not respond may contain snapshots that would be
            deleted, so that counts as a loss.
    """
    sentences = list(describe_shorter_retention(old, new, context.clock())) if old else []
    if keeps_all(new.retention):
        return " ".join(sentences)

    find_location = context.repositories.find_location
    old_locations = set(map(find_location, list_repository_names(old))) if old else set()
    # The time zone determines which snapshot is the last one of its day.
    has_new_rules = bool(sentences) or (old is not None and old.schedule.zone != new.schedule.zone)
    checks = []
    for name in list_repository_names(new):
        is_new_repository = find_location(name) not in old_locations
        if is_new_repository or has_new_rules:
            checks.append(_describe_deletions(context, name, None if is_new_repository else old, new, timeout_s))
    return " ".join(filter(None, [*sentences, *await asyncio.gather(*checks)]))


async def _describe_deletions(
    context: UpkeepContext, name: str, old: PolicySpec | None, new: PolicySpec, timeout_s: float
) -> str:
    """Describe the snapshots in repository `name` that `new` deletes after its next backup, and that `old` keeps."""
    repository = context.repositories.get(name)
    decisions = await context.lineage_checker.load_decisions()
    now_ms = context.clock()

    def list_expired(opened: Repository, spec: PolicySpec) -> set[str]:
        owner = SnapshotOwner(context.client.cluster_id or "", spec, decisions)
        upcoming = RetentionCandidate("", now_ms, databases=frozenset(spec.databases) or None, log_index=sys.maxsize)
        plan = plan_repository_retention(opened, owner, CopyConstraints(), now_ms, upcoming)
        return {decision.snapshot_id for decision in plan if not decision.keep}

    def list_lost(opened: Repository) -> list[str]:
        already_expired = list_expired(opened, old) if old else set()
        return sorted(list_expired(opened, new) - already_expired)

    await context.repositories.known.load()
    try:
        async with limit_repository_wait(repository.location, timeout_s):
            lost_ids = await repository.run(list_lost)
    except QuiesceError as error:
        if not repository.expected_protection.id and (old is None or isinstance(error, RepositoryMissing)):
            # The cluster has never used the repository, so none of its snapshots are there.
            return ""
        return (
            f"It is unknown which snapshots policy `{new.name}` would delete in repository `{name}`: {error.message()}"
        )
    if not lost_ids:
        return ""
    listed = ", ".join(lost_ids[:_MAX_LISTED_SNAPSHOTS])
    if len(lost_ids) > _MAX_LISTED_SNAPSHOTS:
        listed += f" and {len(lost_ids) - _MAX_LISTED_SNAPSHOTS} more"
    snapshots = format_amount(len(lost_ids), "snapshots")
    return f"By its next backup, policy `{new.name}` would delete {snapshots} in repository `{name}`: {listed}."
