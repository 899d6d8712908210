"""Resumes the policies of a promoted standby, so that the new primary is backed up without a further command.

A standby has the policies of its seed snapshot, all paused. A failover may have destroyed one of their repositories, so
a policy is resumed only if its backups can be written.
"""

import asyncio
from dataclasses import dataclass, field

from quiesce.errors import QuiesceError
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.standby.failover import REPOSITORY_TIMEOUT_S
from quiesce_coordinator.upkeep.queue import UpkeepContext
from quiesce_core.repository.storage.waiting import limit_repository_wait


@dataclass(slots=True)
class PolicyResumption:
    """The names of the resumed policies, and a warning for each policy that should have been resumed, but was not."""

    resumed: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


async def resume_policies(context: UpkeepContext) -> PolicyResumption:
    """Resume the policies that were active on the old primary. This is safe to repeat.

    Only a policy's first repository is checked. A lost copy raises its own alarm, and must not prevent the backups.
    """

    def resume(policy: BackupPolicy) -> BackupPolicy:
        return policy.resume(context.clock()) if policy.resumes_at_promotion else policy

    policies = [policy for policy in await context.policies.load_policies() if policy.resumes_at_promotion]
    repositories = list({policy.repositories[0] for policy in policies})
    checks = (_find_write_error(context, repository) for repository in repositories)
    errors = dict(zip(repositories, await asyncio.gather(*checks), strict=True))

    resumption = PolicyResumption()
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


async def _find_write_error(context: UpkeepContext, name: str) -> QuiesceError | None:
    try:
        repository = context.repositories.get(name)
        async with limit_repository_wait(repository.location, REPOSITORY_TIMEOUT_S):
            # A missing repository may be a file system that this site has not mounted.
            await repository.check_writable(create=False)
    except QuiesceError as error:
        return error
    return None
