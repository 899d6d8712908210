"""Validates and saves policy settings. `Policies.Create`, `Update`, `Apply` and `Delete` make their changes here.

So every way of changing a policy accepts the same settings, and needs the same confirmations.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from quiesce.errors import (
    ContinuousPolicyExists,
    InvalidPolicy,
    InvalidRequest,
    PolicyExists,
    QuiesceError,
    RetentionNotConfirmed,
    StaleVersion,
    Status,
)
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.api.retention_changes import describe_loss
from quiesce_coordinator.cluster_state.documents import retry_on_conflict
from quiesce_coordinator.jobs.backup.request import build_policy_request, validate_request
from quiesce_coordinator.jobs.drill.assertions import assertions_from_messages, check_assertion_syntax
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.scheduler import Scheduler
from quiesce_coordinator.scheduling.spec import check_new_spec, list_repository_names
from quiesce_coordinator.scheduling.store import MAX_POLICIES
from quiesce_coordinator.upkeep.queue import UpkeepContext
from quiesce_core.server.calls import get_caller_timeout_s

# An error must fit into gRPC's metadata.
_MAX_LOSS_CHARACTERS = 2_000
# The share of the caller's time for finding the snapshots that new settings would delete.
_LOSS_CHECK_SHARE = 0.5


@dataclass(frozen=True, slots=True)
class SaveOptions:
    """How to save policy settings."""

    # The caller accepts that a policy gets weaker.
    confirm: bool = False
    dry_run: bool = False
    # Also pause or resume the policies.
    paused: bool | None = None
    # The settings come from a file, which a deployment tool may apply to any cluster without an operator watching.
    is_declarative: bool = False


@dataclass(frozen=True, slots=True)
class PolicyEdit:
    """The change of one policy."""

    policy: BackupPolicy
    # The settings before the change, or None for a new policy.
    previous: PolicySpec | None
    # The protection that the change gives up, if any.
    loss: str = ""

    @property
    def changes_settings(self) -> bool:
        """Whether the policy is new, or has other settings than before."""
        return self.policy.spec != self.previous


@contextlib.contextmanager
def name_policy_in_errors(name: str) -> Iterator[None]:
    """Raise InvalidPolicy for a mistake in a policy's settings, so that the caller can find it among several.

    The field `cause` is the reason of the original error, such as UNKNOWN_DATABASE.
    """
    try:
        yield
    except QuiesceError as error:
        if error.status not in (Status.INVALID_ARGUMENT, Status.NOT_FOUND):
            raise
        # The message of InvalidRequest would blame "the request".
        detail = f"{error.fields['detail']}." if type(error) is InvalidRequest else error.message()
        raise InvalidPolicy(policy=name, detail=detail, cause=error.reason) from error


class PolicyEditor:
    """Saves policy settings.

    `admit` is a context manager that wraps the write of a policy with continuous backup. The daemon uses it to enable
    the change log first.
    """

    def __init__(
        self,
        context: UpkeepContext,
        scheduler: Scheduler,
        admit: Callable[[PolicySpec], contextlib.AbstractAsyncContextManager[object]],
    ) -> None:
        self._context = context
        self._policies = context.policies
        self._scheduler = scheduler
        self._admit = admit
        # Some rules involve several policies, so changes must not overlap.
        self._lock = asyncio.Lock()

    async def save(
        self, edit: Callable[[Mapping[str, PolicySpec]], Sequence[PolicySpec]], options: SaveOptions
    ) -> list[PolicyEdit]:
        """Create or change policies in one transaction, and return the change of each.

        Args:
            edit: receives the stored settings by name, and returns the normalized settings to save. It is called again
                if the policies change in the meantime.
            options: see `SaveOptions`.

        Raises:
            InvalidRequest, UnknownDatabase, UnknownRepository, ContinuousPolicyExists: the settings are refused.
            RepositoryOfOriginal: see `TrialGuard`.
            RetentionNotConfirmed: the settings weaken a policy, or delete snapshots.
        """
        async with self._lock:
            edits = await retry_on_conflict(lambda: self._try_save(edit, options))
        self._scheduler.wake()
        return edits

    async def delete(self, name: str, *, confirm: bool) -> None:
        """Delete a policy, whatever its state.

        Raises:
            UnknownPolicy: no policy has this name.
            RetentionNotConfirmed: the policy uses continuous backup, and `confirm` is not set.
        """

        async def try_delete() -> None:
            entry = await self._policies.find_policy(name)
            if entry.value.spec.continuous_ms and not confirm:
                raise RetentionNotConfirmed(loss=f"Deleting policy `{name}` turns off continuous backup.")
            await self._policies.remove(entry)

        await retry_on_conflict(try_delete)

    async def _try_save(
        self, edit: Callable[[Mapping[str, PolicySpec]], Sequence[PolicySpec]], options: SaveOptions
    ) -> list[PolicyEdit]:
        old_specs = {policy.spec.name: policy.spec for policy in await self._policies.load_policies()}
        specs = edit(old_specs)
        self._check_together(old_specs, specs)
        changed_specs = [spec for spec in specs if spec != old_specs.get(spec.name)]
        for spec in changed_specs:
            with name_policy_in_errors(spec.name) if options.is_declarative else contextlib.nullcontext():
                await self._validate(spec)
        if options.is_declarative:
            await self._refuse_move_to_original(changed_specs)
        losses = await self._describe_losses(old_specs, changed_specs, options)
        new_policies = await self._build_new_policies([spec for spec in specs if spec.name not in old_specs], options)

        # Read the policies again, because the scheduler changes their state often, and the checks may take seconds.
        entries = {entry.value.spec.name: entry for entry in await self._policies.load_all()}
        if {name: entry.value.spec for name, entry in entries.items()} != old_specs:
            raise StaleVersion
        edits = []
        writes = []
        for spec in specs:
            entry = entries.get(spec.name)
            policy = new_policies[spec.name] if entry is None else self._change_policy(entry.value, spec, options)
            edits.append(PolicyEdit(policy, old_specs.get(spec.name), losses.get(spec.name, "")))
            if entry is None or policy != entry.value:
                writes.append((entry, policy))

        if writes and not options.dry_run:
            # A restored cluster does not pay for a change log until its policy is resumed.
            active_specs = (policy.spec for _, policy in writes if not policy.is_paused_since_restore)
            continuous_spec = next((spec for spec in active_specs if spec.continuous_ms), None)
            async with self._admit(continuous_spec) if continuous_spec else contextlib.nullcontext():
                await self._policies.put_all(writes)
        return edits

    def _check_together(self, old_specs: Mapping[str, PolicySpec], specs: Sequence[PolicySpec]) -> None:
        """Check the rules that involve more than one policy, as they will be after the change."""
        for name, count in Counter(spec.name for spec in specs).items():
            if count > 1:
                raise InvalidPolicy(policy=name, detail=f"its name is used {count} times.")
            if name in self._policies.unreadable:
                raise PolicyExists(policy=name)
        names = {spec.name for spec in specs}
        other_specs = [spec for name, spec in old_specs.items() if name not in names]
        if len(other_specs) + len(specs) > MAX_POLICIES:
            raise InvalidRequest(detail=f"a cluster can have at most {MAX_POLICIES} policies; delete a policy first")

        continuous_names = [spec.name for spec in specs if spec.continuous_ms]
        if len(continuous_names) > 1:
            detail = f"only one policy can use continuous backup, and policy `{continuous_names[0]}` uses it too."
            raise InvalidPolicy(policy=continuous_names[1], detail=detail)
        for other in other_specs:
            if continuous_names and other.continuous_ms:
                raise ContinuousPolicyExists(policy=other.name)

    async def _validate(self, spec: PolicySpec) -> None:
        """Check everything that a run of the policy will need, so that mistakes show before the first run."""
        client = self._context.client
        repositories = self._context.repositories
        check_new_spec(spec)
        await validate_request(build_policy_request(spec), client, repositories)
        locations = [repositories.get(name).location for name in list_repository_names(spec)]
        if len(set(locations)) < len(locations):
            raise InvalidRequest(
                detail=f"two of the policy's repositories have the same address: {', '.join(locations)}"
            )
        assertions_from_messages(spec.assertions)
        for assertion in spec.assertions:
            await client.raw.get_definition(assertion.database)
            await asyncio.to_thread(check_assertion_syntax, assertion)

    async def _describe_losses(
        self, old_specs: Mapping[str, PolicySpec], specs: Sequence[PolicySpec], options: SaveOptions
    ) -> dict[str, str]:
        """Return what protection each policy gives up, by name. Raises RetentionNotConfirmed."""
        if options.confirm and not options.dry_run:
            return {}
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + get_caller_timeout_s(_LOSS_CHECK_SHARE)
        losses = {}
        # One policy at a time, because a repository serves only a few requests at once.
        for spec in specs:
            timeout_s = max(round(deadline_s - loop.time(), 1), 0)
            losses[spec.name] = await describe_loss(self._context, old_specs.get(spec.name), spec, timeout_s)
        loss = " ".join(filter(None, losses.values()))
        if loss and not options.dry_run:
            if len(loss) > _MAX_LOSS_CHARACTERS:
                loss = f"{loss[:_MAX_LOSS_CHARACTERS]}… A dry run shows the rest."
            raise RetentionNotConfirmed(loss=loss)
        return losses

    async def _build_new_policies(self, specs: Sequence[PolicySpec], options: SaveOptions) -> dict[str, BackupPolicy]:
        if not specs:
            return {}
        now_ms = self._context.clock()
        last_epoch = await self._scheduler.find_last_epoch()
        held_names = await self._find_held_after_restore(specs) if options.is_declarative else set()
        policies = {}
        for spec in specs:
            policy = BackupPolicy.from_spec(spec, now_ms).with_event(now_ms, "created")
            if spec.name in held_names:
                policy = policy.reset_for_restored_cluster("created paused, because this cluster was restored")
            policies[spec.name] = replace(policy, last_epoch=last_epoch)
        return policies

    async def _find_held_after_restore(self, specs: Sequence[PolicySpec]) -> set[str]:
        """Return the names of the new policies that must start paused, because the cluster was restored.

        The original cluster may still be running, and the same file names its repositories and its heartbeats. So an
        operator must first resume backups, and must do so for each of the original's repositories.
        """
        if not (await self._context.lineage_checker.fetch_lineage()).list_originals():
            return set()
        if all(policy.is_paused_since_restore for policy in await self._policies.load_policies()):
            return {spec.name for spec in specs}
        names = {name for spec in specs for name in list_repository_names(spec)}
        reserved = {name for name in names if await self._context.trial_guard.is_reserved(name)}
        return {spec.name for spec in specs if reserved.intersection(list_repository_names(spec))}

    async def _refuse_move_to_original(self, specs: Sequence[PolicySpec]) -> None:
        """Raise RepositoryOfOriginal if production's file would point a trial's own policy at production's backups."""
        policies = await self._policies.load_policies()
        resumed_names = {policy.spec.name for policy in policies if not policy.is_paused_since_restore}
        for name in {name for spec in specs if spec.name in resumed_names for name in list_repository_names(spec)}:
            await self._context.trial_guard.refuse_reserved(name)

    def _change_policy(self, policy: BackupPolicy, spec: PolicySpec, options: SaveOptions) -> BackupPolicy:
        now_ms = self._context.clock()
        if spec != policy.spec:
            policy = policy.with_spec(spec, now_ms)
        return policy if options.paused is None else policy.with_paused(options.paused, now_ms)
