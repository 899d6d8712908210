"""The gRPC service for policies."""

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
    """Return the protocol message for a policy, as of `now_ms`."""
    backups = policy.backups
    drills = policy.drills
    verified_ms = drills.last_success_ms if drills else 0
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
        drill=policies_pb2.PolicyDrill(
            running=drills.table.running,
            drill_id=drills.run_id,
            next_ms=policy.compute_next_run_ms(RunKind.DRILL, now_ms),
            failures=drills.table.failures,
            last_error=drills.last_error,
        )
        if drills is not None
        else None,
        verified_age_ms=max(0, now_ms - verified_ms) if verified_ms else None,
        copies=[
            policies_pb2.PolicyCopies(
                repository=repository,
                behind=policy.is_copy_behind(repository),
                last_success_ms=policy.get_copy_state(repository).last_success_ms,
                failures=result.failures,
                last_error=result.error,
            )
            for repository in policy.spec.copy_to
            for result in (results.get_copy_result(policy, repository),)
        ],
    )


POLICIES_SERVICE = policies_pb2.DESCRIPTOR.services_by_name["Policies"].full_name
MAX_RUNS = 1_000


class PoliciesService(PoliciesServicer):
    """Implements `Policies` of policies.proto. New settings are stored inside the context of `admit`."""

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
        """Store a new policy. Its first run starts when it is next due."""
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
        """Change some settings of a policy, and pause or resume it."""
        self._scheduler.check_can_wake()
        if request.HasField("paused") and not request.fields.paths and not request.spec.ListFields():
            return await self._pause_or_resume(request)
        old_spec = (await self._policies.find_policy(request.name)).value.spec
        spec = apply_spec_update(old_spec, request)
        await self._validate_spec(spec)
        # Read this before the change, because an error afterwards would hide that the change was made.
        results = await self._queue.load_results()
        changed_fields = ", ".join(request.fields.paths)

        def apply_update(policy: BackupPolicy) -> BackupPolicy:
            # Apply the change to the stored policy, because another request may have changed other settings.
            updated = policy.with_spec(apply_spec_update(policy.spec, request), self._clock(), changed_fields)
            return self._apply_paused(updated, request)

        async with self._admit(spec):
            entry = await self._policies.update_policy(request.name, apply_update)
        self._scheduler.wake()
        message = await self._to_message_with_warnings(entry.value, results)
        if spec.continuous_ms < old_spec.continuous_ms:
            effect = f"shrinks to {format_duration(spec.continuous_ms / 1000)}" if spec.continuous_ms else "ends"
            message.warnings.append(
                f"the recovery window of {format_duration(old_spec.continuous_ms / 1000)} {effect}. Retention will "
                "delete the snapshots and changes that only the window has kept, and their times cannot be restored"
            )
        return message

    async def _pause_or_resume(self, request: policies_pb2.UpdatePolicyRequest) -> policies_pb2.Policy:
        """Change only `paused`. The settings are not validated, because a broken policy must be pausable too."""
        if not request.paused:
            # After a restore, the configuration may lack a repository of the policy.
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
        """Return a policy with warnings about its settings."""
        message = self._to_message(policy, results)
        retention_ms = estimate_retention_ms(policy.spec, self._clock())
        if policy.spec.assertions and not policy.spec.HasField("drill"):
            message.warnings.append(
                "only restore drills check assertions, and this policy schedules none. Add --drill-every"
            )
        names = policy.repositories
        # All at once, because each repository that hangs takes its whole timeout.
        lock_days = await asyncio.gather(*(self._repositories.get(name).read_lock_days() for name in names))
        for repository, days in zip(names, lock_days, strict=True):
            if days and retention_ms > days * DAY_MS:
                retention_text = (
                    "for ever"
                    if retention_ms == math.inf
                    else f"for {format_amount(math.ceil(retention_ms / DAY_MS), 'days')}"
                )
                lock_text = f"repository `{repository}` locks it for {format_amount(days, 'days')}"
                message.warnings.append(
                    f"this policy can keep a snapshot {retention_text}, but {lock_text}. After that, "
                    "an attacker could delete it"
                )
        return message

    async def _validate_spec(self, spec: policies_pb2.PolicySpec) -> None:
        """Check the databases and repositories of a policy now, not only at its first run.

        Raises:
            UnknownDatabase: a database does not exist.
            UnknownRepository: the coordinator's configuration does not name a repository.
            InvalidRequest: a database or repository is named twice.
        """
        assertions_from_messages(spec.assertions)
        locations = [self._repositories.get(name).location for name in list_repository_names(spec)]
        if len(set(locations)) < len(locations):
            raise InvalidRequest(detail=f"two of the repositories are the same: {', '.join(locations)}")
        if len(set(spec.databases)) < len(spec.databases):
            raise InvalidRequest(detail="a database is listed twice")
        for name in (*spec.databases, *(assertion.database for assertion in spec.assertions)):
            await self._policies.check_database(name)

    async def List(  # noqa: N802
        self,
        request: policies_pb2.ListPoliciesRequest,
        context: Context,  # noqa: ARG002
    ) -> policies_pb2.ListPoliciesResponse:
        """List the policies by name, without their event logs."""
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
        """Start a run now."""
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
        """Return when the next runs are due."""
        entries = (
            [await self._policies.find_policy(request.name)] if request.name else await self._policies.list_policies()
        )
        count = min(request.count or 10, MAX_RUNS)
        now_ms = self._clock()
        # Compute only the next run of each policy. A thousand runs of each of a thousand policies would take minutes.
        upcoming = [
            (
                policy.compute_backup_due_ms(request.since_ms or now_ms, now_ms),
                policy.spec.name,
                policy.get_schedule(RunKind.BACKUP),
            )
            for policy in (entry.value for entry in entries)
            if not policy.paused
        ]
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
            # A query may quote records.
            if caller is not None and not (RIGHT_READ in caller.rights and caller.can_use_database(assertion.database)):
                assertion.query = "hidden"
        return message
