"""Finds out whether new policy settings would give up protection, in which case they need a confirmation.

`describe_weakening` judges the settings. This module reads the repositories, to show which snapshots would go, and to
find snapshots that the settings newly apply to.
"""

import asyncio
import copy
import sys

from quiesce.errors import QuiesceError, RepositoryMissing
from quiesce.text import format_amount
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.scheduling.retention import RetentionCandidate, keeps_all
from quiesce_coordinator.scheduling.spec import list_repository_names
from quiesce_coordinator.scheduling.weakening import describe_weakening
from quiesce_coordinator.upkeep.pruner import CopyConstraints, SnapshotOwner, plan_repository_retention
from quiesce_coordinator.upkeep.queue import UpkeepContext
from quiesce_core.repository import Repository
from quiesce_core.repository.storage.waiting import limit_repository_wait

_MAX_LISTED_SNAPSHOTS = 5


async def describe_loss(context: UpkeepContext, old: PolicySpec | None, new: PolicySpec, timeout_s: float) -> str:
    """Return what protection a policy gives up with its new settings, or an empty string if it gives up none.

    Args:
        context: the cluster and its repositories.
        old: the stored settings, or None for a new policy.
        new: the new settings.
        timeout_s: how long to wait for a repository. One that does not respond may contain snapshots that would be
            deleted, so that counts as a loss.
    """
    sentences = []
    if old is not None:
        # Another time zone only might cost a snapshot. The repositories show below whether it does.
        old_in_new_zone = copy.deepcopy(old)
        old_in_new_zone.schedule.zone = new.schedule.zone
        sentences = describe_weakening(old_in_new_zone, new)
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
