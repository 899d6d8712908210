"""The gRPC service that manages backup policies. It stores the changes, and wakes the scheduler to act on them."""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace

from quiesce.errors import InvalidRequest
from quiesce.text import DAY_MS, format_amount, format_duration
from quiesce.v1 import policies_pb2
from quiesce.v1.access_pb2 import RIGHT_READ
from quiesce.v1.policies_pb2_grpc import PoliciesServicer
from quiesce_coordinator.jobs.drill.assertions import assertions_from_messages
from quiesce_coordinator.policies.policies import BackupPolicy, RunKind
from quiesce_coordinator.policies.spec import (
    apply_spec_update,
    estimate_retention_ms,
    list_repository_names,
    normalize_spec,
)
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkQueue
from quiesce_coordinator.upkeep.results import UpkeepResults
from quiesce_coordinator.upkeep.scheduler import Scheduler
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

    `admit` is a context manager that wraps each write of new settings. The daemon uses it to enable the change log
    before a policy with continuous backup is stored.
    """

    def __init__(
        self,
        context: UpkeepContext,
        queue: WorkQueue,
        scheduler: Scheduler,
        admit: Callable[[policies_pb2.PolicySpec], AbstractAsyncContextManager[object]] = nullcontext,
    ) -> None:
        self._policies = context.policies
        self._repositories = context.repositories
        self._clock = context.clock
        self._queue = queue
        self._scheduler = scheduler
        self._admit = admit

    async def Create(self, request: policies_pb2.CreatePolicyRequest, context: Context) -> policies_pb2.Policy:  # noqa: ARG002, N802
        """Validate and store a new policy. Its first backup runs at the next scheduled time."""
        self._scheduler.check_can_wake()
        now_ms = self._clock()
        spec = normalize_spec(request.spec)
        await self._validate_spec(spec)
        policy = BackupPolicy.from_spec(spec, now_ms).with_event(now_ms, "created")
        async with self._admit(spec):
            await self._policies.add_policy(policy)
        self._scheduler.wake()
        return await self._to_message_with_warnings(policy, UpkeepResults())

    async def Update(self, request: policies_pb2.UpdatePolicyRequest, context: Context) -> policies_pb2.Policy:  # noqa: ARG002, N802
        """Update the settings listed in the field mask `request.fields`, and optionally pause or resume the policy.

        The response includes a warning if the update shortens the recovery window.
        """
        # Refuse if another coordinator is the leader, because `wake` below would not reach its scheduler.
        self._scheduler.check_can_wake()
        changes_settings = bool(request.fields.paths or request.spec.ListFields())
        if request.HasField("paused") and not changes_settings:
            return await self._pause_or_resume(request)

        old_spec = (await self._policies.find_policy(request.name)).value.spec
        spec = apply_spec_update(old_spec, request)
        await self._validate_spec(spec)
        # Load the results first, because an error after the write would make a successful update look like a failure.
        results = await self._queue.load_results()
        changed_fields = ", ".join(request.fields.paths)

        def apply_update(policy: BackupPolicy) -> BackupPolicy:
            # Apply the change to the stored policy, because another request may have changed other settings.
            updated = policy.with_spec(apply_spec_update(policy.spec, request), self._clock(), changed_fields)
            return self._apply_paused(updated, request)

        # For continuous backup, this enables the change log first, or refuses if another policy already uses it.
        async with self._admit(spec):
            entry = await self._policies.update_policy(request.name, apply_update)
        self._scheduler.wake()

        message = await self._to_message_with_warnings(entry.value, results)
        if spec.continuous_ms < old_spec.continuous_ms:
            old_window = format_duration(old_spec.continuous_ms / 1000)
            new_window = format_duration(spec.continuous_ms / 1000)
            effect = f"shrinks to {new_window}" if spec.continuous_ms else "is disabled"
            message.warnings.append(
                f"the recovery window of {old_window} {effect}. Retention will delete the snapshots and changes that "
                "were kept only for the old window, so you will no longer be able to restore to those times"
            )
        return message

    async def _pause_or_resume(self, request: policies_pb2.UpdatePolicyRequest) -> policies_pb2.Policy:
        """Change only `paused`. The settings are not validated, because a broken policy must be pausable too."""
        if not request.paused:
            # Raises UnknownRepository. After a restore, the policy's repositories may not all be configured.
            for repository in (await self._policies.find_policy(request.name)).value.repositories:
                self._repositories.get(repository)
        results = await self._queue.load_results()
        entry = await self._policies.update_policy(request.name, lambda policy: self._apply_paused(policy, request))
        self._scheduler.wake()
        return self._to_message(entry.value, results)

    def _apply_paused(self, policy: BackupPolicy, request: policies_pb2.UpdatePolicyRequest) -> BackupPolicy:
        if not request.HasField("paused"):
            return policy
        return policy.pause(self._clock()) if request.paused else policy.resume(self._clock())

    async def _to_message_with_warnings(self, policy: BackupPolicy, results: UpkeepResults) -> policies_pb2.Policy:
        """Convert a policy to its message, and add warnings about settings that are valid but probably unintended.

        There are two: assertions without a drill schedule, and a retention period that outlasts the object lock.
        """
        message = self._to_message(policy, results)
        retention_ms = estimate_retention_ms(policy.spec, self._clock())
        if policy.spec.assertions and not policy.spec.HasField("drill"):
            message.warnings.append(
                "only restore drills check assertions, but this policy has no drill schedule. Add --drill-every"
            )

        names = policy.repositories
        # Query the repositories concurrently, so that the timeouts of unresponsive ones do not add up.
        lock_days = await asyncio.gather(*(self._repositories.get(name).read_lock_days() for name in names))
        for repository, days in zip(names, lock_days, strict=True):
            if days and retention_ms > days * DAY_MS:
                if retention_ms == math.inf:
                    retention_text = "forever"
                else:
                    retention_days = math.ceil(retention_ms / DAY_MS)
                    retention_text = f"for {format_amount(retention_days, 'days')}"
                lock_text = f"repository `{repository}` locks it for {format_amount(days, 'days')}"
                message.warnings.append(
                    f"this policy can keep a snapshot {retention_text}, but {lock_text}. After that, "
                    "an attacker could delete it"
                )
        return message

    async def _validate_spec(self, spec: policies_pb2.PolicySpec) -> None:
        """Validate a policy's databases and repositories up front, so that mistakes show before its first run.

        Raises:
            UnknownDatabase: a database does not exist.
            UnknownRepository: a repository is not in the coordinator's configuration.
            InvalidRequest: a database or repository is listed twice.
        """
        assertions_from_messages(spec.assertions)
        locations = [self._repositories.get(name).location for name in list_repository_names(spec)]
        if len(set(locations)) < len(locations):
            raise InvalidRequest(
                detail=f"two of the policy's repositories have the same address: {', '.join(locations)}"
            )
        if len(set(spec.databases)) < len(spec.databases):
            raise InvalidRequest(detail="a database is listed twice")
        for name in (*spec.databases, *(assertion.database for assertion in spec.assertions)):
            await self._policies.check_database(name)

    async def List(  # noqa: N802
        self,
        request: policies_pb2.ListPoliciesRequest,
        context: Context,  # noqa: ARG002
    ) -> policies_pb2.ListPoliciesResponse:
        """List the policies in name order, without their event logs."""
        results = await self._queue.load_results()
        stored = await self._policies.load_policies()
        policies = [self._to_message(replace(policy, events=()), results) for policy in stored]
        page_items, token = paginate(request, policies, lambda policy: policy.spec.name)
        return policies_pb2.ListPoliciesResponse(policies=page_items, next_page_token=token)

    async def Get(self, request: policies_pb2.GetPolicyRequest, context: Context) -> policies_pb2.Policy:  # noqa: ARG002, N802
        """Return one policy."""
        results = await self._queue.load_results()
        return self._to_message((await self._policies.find_policy(request.name)).value, results)

    async def Run(self, request: policies_pb2.RunPolicyRequest, context: Context) -> policies_pb2.Policy:  # noqa: ARG002, N802
        """Start a backup for a policy now, outside its schedule."""
        results = await self._queue.load_results()
        return self._to_message(await self._scheduler.start_manual_backup(request.name), results)

    async def Delete(  # noqa: N802
        self,
        request: policies_pb2.DeletePolicyRequest,
        context: Context,  # noqa: ARG002
    ) -> policies_pb2.DeletePolicyResponse:
        """Delete a policy."""
        self._scheduler.check_can_wake()
        await self._policies.delete_policy(request.name)
        return policies_pb2.DeletePolicyResponse()

    async def ListNextRuns(  # noqa: N802
        self,
        request: policies_pb2.ListNextRunsRequest,
        context: Context,  # noqa: ARG002
    ) -> policies_pb2.ListNextRunsResponse:
        """Return the next scheduled backups of one policy or of all policies, in time order. Skip paused policies."""
        if request.name:
            entries = [await self._policies.find_policy(request.name)]
        else:
            entries = await self._policies.list_policies()
        count = min(request.count or _DEFAULT_RUNS, MAX_RUNS)
        now_ms = self._clock()

        # Merge the schedules lazily with a heap that holds only the next run of each policy. Computing a thousand
        # runs for each of a thousand policies would take minutes.
        upcoming = []
        for entry in entries:
            policy = entry.value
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
        caller = CALLER.get()
        for assertion in message.spec.assertions:
            # A query can contain record values, so only callers who can read its database may see it.
            if caller is not None and not (RIGHT_READ in caller.rights and caller.can_use_database(assertion.database)):
                assertion.query = "hidden"
        return message
