"""Resumes the policies of a promoted standby, so that the new primary is backed up without a further command.

A standby has the policies of its seed snapshot, all paused. The archive does not contain policies, so a promotion first
replaces them with those of the old primary's newest snapshot. A failover may have destroyed one of their repositories,
so a policy is resumed only if its backups can be written.
"""

import asyncio
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice

import msgspec

from quiesce.errors import QuiesceError
from quiesce_coordinator.cluster_state.documents import retry_on_conflict
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.store import POLICIES
from quiesce_coordinator.standby.failover import REPOSITORY_TIMEOUT_S
from quiesce_coordinator.upkeep.queue import UpkeepContext
from quiesce_core.repository import Repository
from quiesce_core.repository.storage.waiting import limit_repository_wait
from quiesce_core.snapshot.manifest import Manifest

# Ids order snapshots only by the second and by the nodes' clocks, so the log positions of this many decide.
_COMPARED_SNAPSHOTS = 5


@dataclass(slots=True)
class PolicyResumption:
    """The names of the resumed policies, and a warning for each policy that should have been resumed, but was not."""

    resumed: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    # The time of the snapshot from which the policies were loaded, or 0.
    snapshot_ms: int = 0


def find_newest_policies(repository: Repository, timeline_id: str) -> Manifest | None:
    """Return the newest snapshot of a timeline that records the policies, or None."""
    manifests = repository.iter_manifests_newest_first(on_damage=lambda _: None)
    candidates = (manifest for manifest in manifests if manifest.timeline_id == timeline_id and manifest.policies)
    return max(islice(candidates, _COMPARED_SNAPSHOTS), key=_get_log_index, default=None)


def decode_policies(manifest: Manifest) -> list[BackupPolicy]:
    """Return the policies of a snapshot, as a restore would create them, or none if any is unreadable."""
    try:
        return [POLICIES.decode(msgspec.structs.asdict(document)) for document in manifest.policies or ()]
    except QuiesceError, KeyError, TypeError, ValueError:
        return []


async def resume_policies(context: UpkeepContext, timeline_id: str) -> PolicyResumption:
    """Load the policies of the old primary's timeline, and resume those that were active. This is safe to repeat.

    Only a policy's first repository is checked. A lost copy raises its own alarm, and must not prevent the backups.
    """

    def resume(policy: BackupPolicy) -> BackupPolicy:
        return policy.resume(context.clock()) if policy.resumes_at_promotion else policy

    resumption = PolicyResumption()
    await retry_on_conflict(partial(_load_newest_policies, context, timeline_id, resumption))
    policies = [policy for policy in await context.policies.load_policies() if policy.resumes_at_promotion]
    repositories = list({policy.repositories[0] for policy in policies})
    checks = (_find_write_error(context, repository) for repository in repositories)
    errors = dict(zip(repositories, await asyncio.gather(*checks), strict=True))

    for policy in policies:
        name = policy.spec.name
        repository = policy.repositories[0]
        if (error := errors[repository]) is None:
            await context.policies.update_policy(name, resume)
            resumption.resumed.append(name)
        else:
            resumption.warnings.append(
                f"Policy `{name}` stays paused, because repository `{repository}` cannot be written ({error.name}). "
                "Repair the repository, or give the policy another one."
            )
    return resumption


async def _load_newest_policies(context: UpkeepContext, timeline_id: str, resumption: PolicyResumption) -> None:
    """Replace the policies of the seed snapshot, unless an earlier call or an operator has already changed any."""
    entries = {entry.value.spec.name: entry for entry in await context.policies.load_all()}
    if not entries or not all(entry.value.is_as_restored for entry in entries.values()):
        return
    searches = (_search_repository(context, name, timeline_id) for name in context.repositories.configured)
    manifest = max(filter(None, await asyncio.gather(*searches)), key=_get_log_index, default=None)
    policies = [] if manifest is None else decode_policies(manifest)
    if manifest is None or not policies:
        resumption.warnings.append(
            "The old primary's policies could not be read, so this cluster keeps those of its initial snapshot. "
            "Check `quiesce policies`."
        )
        return
    changes = [
        (entries.pop(policy.spec.name, None), replace(policy, changed_ms=context.clock())) for policy in policies
    ]
    await context.policies.put_all(changes, removals=list(entries.values()))
    resumption.snapshot_ms = manifest.log_position.time_ms


async def _search_repository(context: UpkeepContext, name: str, timeline_id: str) -> Manifest | None:
    repository = context.repositories.get(name)
    try:
        async with limit_repository_wait(repository.location, REPOSITORY_TIMEOUT_S):
            return await repository.run(partial(find_newest_policies, timeline_id=timeline_id))
    except QuiesceError:
        # It may have been lost with the old primary. The operator sees the time of the snapshot that was found.
        return None


def _get_log_index(manifest: Manifest) -> int:
    return manifest.log_position.index


async def _find_write_error(context: UpkeepContext, name: str) -> QuiesceError | None:
    try:
        repository = context.repositories.get(name)
        async with limit_repository_wait(repository.location, REPOSITORY_TIMEOUT_S):
            # A missing repository may be a file system that this site has not mounted.
            await repository.check_writable(create=False)
    except QuiesceError as error:
        return error
    return None
