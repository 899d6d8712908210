"""The gRPC service that manages backup policies. It stores the changes, and wakes the scheduler to act on them."""

# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

import heapq
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace

from quiesce.errors import PolicyExists, UnknownPolicy
from quiesce.v1 import policies_pb2
from quiesce.v1.access_pb2 import RIGHT_READ
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce.v1.policies_pb2_grpc import PoliciesServicer
from quiesce_coordinator.api.policy_editor import PolicyEdit, PolicyEditor, SaveOptions, name_policy_in_errors
from quiesce_coordinator.scheduling.policies import BackupPolicy, RunKind
from quiesce_coordinator.scheduling.scheduler import Scheduler
from quiesce_coordinator.scheduling.spec import apply_spec_update, normalize_spec
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_coordinator.scheduling.weakening import describe_ineffective_rules
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkQueue
from quiesce_coordinator.upkeep.results import UpkeepResults
from quiesce_coordinator.visibility import is_selection_visible, restrict_policy
from quiesce_core.server.access import CALLER
from quiesce_core.server.admission import paginate
from quiesce_core.server.calls import Context


def policy_to_message(policy: BackupPolicy, results: UpkeepResults, now_ms: int) -> policies_pb2.Policy:
    """Convert a policy to its protobuf message, including the status of its backups, drills and copies at `now_ms`."""
    backups = policy.backups
    drills = policy.drills
    verified_ms = drills.last_success_ms if drills else 0

    drill_status = None
    if drills is not None:
        drill_status = policies_pb2.PolicyDrill(
            running=drills.table.running,
            drill_id=drills.run_id,
            next_ms=policy.compute_next_run_ms(RunKind.DRILL, now_ms),
            failures=drills.table.failures,
            last_error=drills.last_error,
        )

    return policies_pb2.Policy(
        spec=policy.spec,
        paused=policy.paused,
        running=backups.table.running,
        job_id=backups.run_id,
        next_ms=policy.compute_next_run_ms(RunKind.BACKUP, now_ms),
        last_success_ms=backups.last_success_ms,
        failures=backups.table.failures,
        alarm=results.has_alarm(policy),
        last_error=backups.last_error,
        events=[policies_pb2.PolicyEvent(at_ms=event.at_ms, text=event.text) for event in policy.events],
        last_verified_ms=verified_ms,
        drill=drill_status,
        verified_age_ms=max(0, now_ms - verified_ms) if verified_ms else None,
        copies=[_build_copy_status(policy, repository, results) for repository in policy.spec.copy_to],
    )


def _build_copy_status(policy: BackupPolicy, repository: str, results: UpkeepResults) -> policies_pb2.PolicyCopies:
    result = results.get_copy_result(policy, repository)
    return policies_pb2.PolicyCopies(
        repository=repository,
        behind=policy.is_copy_behind(repository),
        last_success_ms=policy.get_copy_state(repository).last_success_ms,
        failures=result.failures,
        last_error=result.error,
    )


POLICIES_SERVICE = policies_pb2.DESCRIPTOR.services_by_name["Policies"].full_name
# The default and the maximum number of runs that `ListNextRuns` returns.
_DEFAULT_RUNS = 10
MAX_RUNS = 1_000


class PoliciesService(PoliciesServicer):
    """Implements `Policies` of policies.proto.

    `admit` is passed to the `PolicyEditor`, which makes all changes of settings.
    """

    def __init__(
        self,
        context: UpkeepContext,
        queue: WorkQueue,
        scheduler: Scheduler,
        admit: Callable[[policies_pb2.PolicySpec], AbstractAsyncContextManager[object]],
    ) -> None:
        self._policies = context.policies
        self._repositories = context.repositories
        self._clock = context.clock
        self._queue = queue
        self._scheduler = scheduler
        self._editor = PolicyEditor(context, scheduler, admit)

    async def Create(self, request: policies_pb2.CreatePolicyRequest, context: Context) -> policies_pb2.Policy:
        """Validate and store a new policy. Its first backup runs at the next scheduled time."""

        def add_spec(stored: Mapping[str, PolicySpec]) -> list[PolicySpec]:
            spec = normalize_spec(request.spec)
            if spec.name in stored:
                raise PolicyExists(policy=spec.name)
            return [spec]

        [change] = await self._save(add_spec, SaveOptions(confirm=request.confirm))
        return change.policy

    async def Update(self, request: policies_pb2.UpdatePolicyRequest, context: Context) -> policies_pb2.Policy:
        """Update the settings listed in the field mask `request.fields`, and optionally pause or resume the policy."""
        changes_settings = bool(request.fields.paths or request.spec.ListFields())
        if request.HasField("paused") and not changes_settings:
            return await self._pause_or_resume(request)

        def update_spec(stored: Mapping[str, PolicySpec]) -> list[PolicySpec]:
            if request.name not in stored:
                raise UnknownPolicy(policy=request.name)
            return [apply_spec_update(stored[request.name], request)]

        paused = request.paused if request.HasField("paused") else None
        options = SaveOptions(confirm=request.confirm, paused=paused)
        [change] = await self._save(update_spec, options)
        return change.policy

    async def Apply(
        self, request: policies_pb2.ApplyPoliciesRequest, context: Context
    ) -> policies_pb2.ApplyPoliciesResponse:
        """Create or replace the settings of several policies, either all of them or none."""

        def replace_specs(_stored: Mapping[str, PolicySpec]) -> list[PolicySpec]:
            specs = []
            for spec in request.specs:
                with name_policy_in_errors(spec.name):
                    specs.append(normalize_spec(spec))
            return specs

        options = SaveOptions(confirm=request.confirm, dry_run=request.dry_run, is_declarative=True)
        changes = await self._save(replace_specs, options)
        for change in changes:
            change.policy.ClearField("events")
        return policies_pb2.ApplyPoliciesResponse(changes=changes)

    async def _save(
        self, edit: Callable[[Mapping[str, PolicySpec]], Sequence[PolicySpec]], options: SaveOptions
    ) -> list[policies_pb2.PolicyChange]:
        """Save the settings that `edit` returns, as `PolicyEditor.save` does, and describe the change of each."""
        # Refuse if another coordinator is the leader, because its scheduler would not notice the change.
        self._scheduler.check_can_wake()
        # Load the results first, because an error after the write would make a successful change look like a failure.
        results = await self._queue.load_results()
        edits = await self._editor.save(edit, options)
        return [self._describe_change(edit, results) for edit in edits]

    def _describe_change(self, edit: PolicyEdit, results: UpkeepResults) -> policies_pb2.PolicyChange:
        change = policies_pb2.PolicyChange(policy=self._to_message(edit.policy, results), loss=edit.loss)
        if not edit.changes_settings:
            change.action = policies_pb2.POLICY_ACTION_UNCHANGED
            return change
        if edit.previous is None:
            change.action = policies_pb2.POLICY_ACTION_CREATED
        else:
            change.action = policies_pb2.POLICY_ACTION_CHANGED
            change.previous.CopyFrom(edit.previous)
            _hide_assertions(change.previous)
        if edit.policy.spec.assertions and not edit.policy.spec.HasField("drill"):
            change.policy.warnings.append(
                "only restore drills check assertions, but this policy has no drill schedule. Add `drill_every=`"
            )
        change.policy.warnings.extend(describe_ineffective_rules(edit.policy.spec))
        return change

    async def _pause_or_resume(self, request: policies_pb2.UpdatePolicyRequest) -> policies_pb2.Policy:
        """Change only `paused`. The settings are not validated, because a broken policy must be pausable too."""
        self._scheduler.check_can_wake()
        if not request.paused:
            # Raises UnknownRepository. After a restore, the policy's repositories may not all be configured.
            for repository in (await self._policies.find_policy(request.name)).value.repositories:
                self._repositories.get(repository)
        results = await self._queue.load_results()
        entry = await self._policies.update_policy(
            request.name, lambda policy: policy.with_paused(request.paused, self._clock())
        )
        self._scheduler.wake()
        return self._to_message(entry.value, results)

    async def List(
        self,
        request: policies_pb2.ListPoliciesRequest,
        context: Context,
    ) -> policies_pb2.ListPoliciesResponse:
        """List the policies in name order, without their event logs."""
        results = await self._queue.load_results()
        stored = await self._policies.load_policies()
        policies = [self._to_message(replace(policy, events=()), results) for policy in stored if _is_visible(policy)]
        page_items, token = paginate(request, policies, lambda policy: policy.spec.name)
        return policies_pb2.ListPoliciesResponse(policies=page_items, next_page_token=token)

    async def Get(self, request: policies_pb2.GetPolicyRequest, context: Context) -> policies_pb2.Policy:
        """Return one policy."""
        results = await self._queue.load_results()
        return self._to_message(await find_visible_policy(self._policies, request.name), results)

    async def Delete(
        self,
        request: policies_pb2.DeletePolicyRequest,
        context: Context,
    ) -> policies_pb2.DeletePolicyResponse:
        """Delete a policy."""
        self._scheduler.check_can_wake()
        await self._editor.delete(request.name, confirm=request.confirm)
        return policies_pb2.DeletePolicyResponse()

    async def ListNextRuns(
        self,
        request: policies_pb2.ListNextRunsRequest,
        context: Context,
    ) -> policies_pb2.ListNextRunsResponse:
        """Return the next scheduled backups of one policy or of all policies, in time order. Skip paused policies."""
        if request.name:
            policies = [await find_visible_policy(self._policies, request.name)]
        else:
            policies = [entry.value for entry in await self._policies.list_policies() if _is_visible(entry.value)]
        count = min(request.count or _DEFAULT_RUNS, MAX_RUNS)
        now_ms = self._clock()

        # Merge the schedules lazily with a heap that holds only the next run of each policy. Computing a thousand
        # runs for each of a thousand policies would take minutes.
        upcoming = []
        for policy in policies:
            if not policy.paused:
                due_ms = policy.compute_backup_due_ms(request.since_ms or now_ms, now_ms)
                upcoming.append((due_ms, policy.spec.name, policy.get_schedule(RunKind.BACKUP)))
        heapq.heapify(upcoming)

        runs: list[policies_pb2.NextRun] = []
        while upcoming and len(runs) < count:
            at_ms, name, schedule = upcoming[0]
            runs.append(policies_pb2.NextRun(policy=name, at_ms=at_ms))
            heapq.heapreplace(upcoming, (schedule.find_next_ms(at_ms), name, schedule))
        return policies_pb2.ListNextRunsResponse(runs=runs)

    def _to_message(self, policy: BackupPolicy, results: UpkeepResults) -> policies_pb2.Policy:
        message = policy_to_message(policy, results, self._clock())
        _hide_assertions(message.spec)
        restrict_policy(message)
        return message


async def find_visible_policy(policies: PolicyStore, name: str) -> BackupPolicy:
    """Return a policy. Raises UnknownPolicy, also if it covers none of the caller's databases."""
    policy = (await policies.find_policy(name)).value
    if not _is_visible(policy):
        raise UnknownPolicy(policy=name)
    return policy


def _is_visible(policy: BackupPolicy) -> bool:
    return is_selection_visible(policy.spec.databases)


def _hide_assertions(spec: PolicySpec) -> None:
    """Replace the queries that the caller may not see. A query can contain record values from its database."""
    caller = CALLER.get()
    for assertion in spec.assertions:
        if caller is not None and not (RIGHT_READ in caller.rights and caller.can_use_database(assertion.database)):
            assertion.query = "hidden"
