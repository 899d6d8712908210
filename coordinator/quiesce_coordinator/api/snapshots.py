"""The gRPC services for snapshots and their retention."""

# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from quiesce import reasons
from quiesce.addresses import to_client_address
from quiesce.client.calls import describe_failure
from quiesce.errors import DamagedObject, InvalidRequest, QuiesceError, Unavailable, UnknownSnapshot, is_error
from quiesce.limits import RESPONSE_BYTES
from quiesce.records.changes import ChangePosition
from quiesce.v1 import node_pb2, retention_pb2, snapshots_pb2, snapshots_pb2_grpc
from quiesce.v1.access_pb2 import RIGHT_COORDINATE, RIGHT_PURGE, RIGHT_READ
from quiesce.v1.changes_pb2 import StandbySource
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce.v1.retention_pb2_grpc import RetentionServicer
from quiesce.v1.snapshots_pb2 import VerifyProgress
from quiesce_coordinator.jobs.feed import ProgressFeed
from quiesce_coordinator.jobs.restore import (
    NewMembers,
    build_node_exclusions,
    check_members,
    check_standby_base,
    choose_node_request,
    plan_restore,
    restore_waiting_nodes,
    survey_new_members,
)
from quiesce_coordinator.policies.policies import list_copy_routes
from quiesce_coordinator.repositories.access import Lane, RepositoryHandle, require_snapshot_id
from quiesce_coordinator.upkeep.pruner import Pruner
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkPostponed, WorkQueue
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkKind
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.maintenance.summary import read_snapshot_details
from quiesce_core.repository.removal import pin_snapshot, read_pin_reasons, remove_for_operator, unpin_snapshot
from quiesce_core.repository.snapshots.restore_check import check_restorable
from quiesce_core.repository.snapshots.targets import check_no_later_changes, find_snapshot, resolve_target
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.server.access import CALLER, require_right
from quiesce_core.server.admission import paginate
from quiesce_core.server.calls import Context
from quiesce_core.server.daemon_client import DaemonAdmin, DaemonClient
from quiesce_core.snapshot.manifest import LATEST, Manifest, PolicyDocument, decode_manifest, encode_manifest

SNAPSHOTS_SERVICE = snapshots_pb2.DESCRIPTOR.services_by_name["Snapshots"].full_name
RETENTION_SERVICE = retention_pb2.DESCRIPTOR.services_by_name["Retention"].full_name
MAX_REASON_CHARACTERS = 1_000
# An answer names at most this many other clusters, and as many of their policies.
MAX_LISTED_OTHERS = 100


@dataclass(frozen=True, slots=True)
class _CheckedRestore:
    """A restore that has passed its checks, and has changed nothing yet."""

    repository: RepositoryHandle
    manifest: Manifest
    plan: node_pb2.RestorePlan
    survey: NewMembers
    node_request: node_pb2.RestoreNodeRequest


class SnapshotsService(snapshots_pb2_grpc.SnapshotsServicer):
    """Implements `Snapshots` of snapshots.proto.

    Args:
        context: the cluster and its repositories.
        queue: runs the upkeep.
        pruner: the retention of snapshots.
        monitor: knows the snapshots that have disappeared, and the recovery windows.
        idle_s: maximum time without progress of a node during a restore.
    """

    def __init__(
        self, context: UpkeepContext, queue: WorkQueue, pruner: Pruner, monitor: RepositoryMonitor, idle_s: float
    ) -> None:
        self._repositories = context.repositories
        self._policies = context.policies
        self._queue = queue
        self._pruner = pruner
        self._monitor = monitor
        self._lineage_checker = context.lineage_checker
        # The number of restores that run.
        self.running_restores = 0
        self._clock = context.clock
        self._idle_s = idle_s

    async def List(
        self, request: snapshots_pb2.ListSnapshotsRequest, context: Context
    ) -> snapshots_pb2.ListSnapshotsResponse:
        """List the snapshots of a repository, oldest first. Those that are damaged or missing come before them."""
        repository = self._repositories.get(request.repository)
        summaries = await repository.list_snapshots()
        summaries = self._monitor.list_missing(repository.location, {summary.id for summary in summaries}) + summaries
        page_items, token = paginate(request, summaries, lambda summary: summary.id)
        return snapshots_pb2.ListSnapshotsResponse(snapshots=page_items, next_page_token=token)

    async def Get(self, request: snapshots_pb2.GetSnapshotRequest, context: Context) -> snapshots_pb2.SnapshotDetails:
        """Return one snapshot, or the one from which a target is restored."""
        repository = self._repositories.get(request.repository)
        snapshot_id = require_snapshot_id(request.snapshot_id)
        cluster = request.source_cluster
        at = request.at if request.HasField("at") else None
        details = await repository.run(
            lambda opened: read_snapshot_details(opened, snapshot_id, cluster, at, with_window=request.with_window)
        )
        details.manifest = _hide_policy_settings(details.manifest)
        return details

    async def Verify(
        self, request: snapshots_pb2.VerifySnapshotRequest, context: Context
    ) -> AsyncIterator[VerifyProgress]:
        """Check every object of a snapshot."""
        repository = self._repositories.get(request.repository, Lane.JOBS)
        snapshot_id = require_snapshot_id(request.snapshot_id)
        loop = asyncio.get_running_loop()
        feed = ProgressFeed[VerifyProgress]()
        cancelled = asyncio.Event()
        reported_at = 0.0
        latest_step = VerifyProgress()

        def report_progress(step: VerifyProgress) -> None:
            # Called on the working thread after each segment. Inform the event loop four times per second at most.
            nonlocal reported_at, latest_step
            if cancelled.is_set():
                raise _VerifyCancelled
            if step.pages_done == step.pages_total or loop.time() - reported_at >= 0.25:
                reported_at = loop.time()
                latest_step = step
                loop.call_soon_threadsafe(feed.publish, step)

        def report_wait(wait: node_pb2.RepositoryWait | None) -> None:
            # Without messages, the caller would give up during a slow download or an outage.
            if wait is not None:
                step = copy.deepcopy(latest_step)
                step.repository_wait.CopyFrom(wait)
                feed.publish(step)

        wait_reporter = asyncio.create_task(get_link(repository.location).watch_waits(report_wait))
        verify_task = asyncio.create_task(repository.verify_snapshot(snapshot_id, report_progress))
        verify_task.add_done_callback(lambda _: feed.close())
        try:
            async for step in feed.subscribe():
                yield step
            await verify_task
            result = VerifyProgress(done=True)
            result.MergeFrom(latest_step)
            yield result
        finally:
            wait_reporter.cancel()
            cancelled.set()
            verify_task.cancel()
            with contextlib.suppress(asyncio.CancelledError, Exception):
                await verify_task

    async def Restore(
        self, request: snapshots_pb2.RestoreSnapshotRequest, context: Context
    ) -> AsyncIterator[node_pb2.RestoreProgress]:
        """Restore a snapshot into new nodes, or into those that an earlier call did not finish."""
        restore = await self._check_restore(request)
        node_request = restore.node_request
        # Not in the lane of jobs: the stream would be silent during an outage. The nodes pin the snapshot, too.
        snapshot_pin = restore.repository.pin_temporarily(
            node_request.snapshot_id, f"cluster {node_request.cluster_id} is restored from it"
        )
        async with (
            snapshot_pin,
            _connect_to_new_nodes(request) as nodes,
        ):
            self.running_restores += 1
            try:
                progresses = restore_waiting_nodes(nodes, node_request, restore.survey, idle_s=self._idle_s)
                async with contextlib.aclosing(progresses):
                    async for progress in progresses:
                        progress.plan.CopyFrom(restore.plan)
                        progress.point_manifest = _hide_policy_settings(progress.point_manifest)
                        yield progress
            finally:
                self.running_restores -= 1

    async def PlanRestore(
        self, request: snapshots_pb2.RestoreSnapshotRequest, context: Context
    ) -> node_pb2.RestorePlan:
        """Check the nodes and the snapshot of a restore, and change nothing."""
        restore = await self._check_restore(request)
        manifest = restore.manifest
        plan = restore.plan
        exclusions = restore.node_request.exclusions
        until = ChangePosition.from_until(request)
        described = await restore.repository.run(lambda opened: check_restorable(opened, manifest, exclusions, until))
        if described is not manifest:
            plan.point_manifest = _hide_policy_settings(encode_manifest(described))
        return plan

    async def _check_restore(self, request: snapshots_pb2.RestoreSnapshotRequest) -> _CheckedRestore:
        """Check the snapshot and the members, and decide what the nodes load."""
        repository = self._repositories.get(request.repository)
        check_members(request.members)
        # Resolve `latest` once, because every node must load the same snapshot.
        manifest = await repository.find_manifest(require_snapshot_id(request.snapshot_id))
        if request.snapshot_id == LATEST and request.HasField("until"):
            raise InvalidRequest(detail="`until` needs the id of the snapshot that Get returns for the target")
        if request.standby:
            await repository.run(lambda opened: check_standby_base(opened, manifest, request.exclusions))
        elif request.snapshot_id == LATEST:
            target = RecoveryTarget(end=True)
            end = await repository.run(lambda opened: resolve_target(opened, target, snapshot_id=manifest.snapshot_id))
            check_no_later_changes(manifest, end)
        async with _connect_to_new_nodes(request) as nodes:
            try:
                survey = await survey_new_members(nodes, request.members)
            except Unavailable as error:
                # A client would take this error for a failure of the coordinator, and try another one.
                raise reasons.restore_node_unreachable(
                    address=error.fields["addresses"], detail=describe_failure(error)
                ) from error
        plan = plan_restore(request, manifest, survey.waiting.values())
        wanted = node_pb2.RestoreNodeRequest(
            repository=repository.address_with_profile,
            repository_name=repository.name,
            protection=await repository.read_protection(),
            snapshot_id=manifest.snapshot_id,
            content_id=manifest.content_id,
            members=request.members,
            exclusions=build_node_exclusions(request, plan),
            with_users=plan.with_users,
        )
        if ChangePosition.from_until(request) not in (None, ChangePosition(manifest.log_position.index)):
            wanted.until.CopyFrom(request.until)
        if request.standby:
            source = StandbySource(
                cluster_id=manifest.cluster_id,
                timeline_id=manifest.timeline_id,
                repository=repository.name,
                with_users=plan.with_users,
                staging=plan.staging,
            )
            wanted.standby.CopyFrom(source)
        return _CheckedRestore(repository, manifest, plan, survey, choose_node_request(wanted, survey))

    async def AcceptLoss(
        self, request: snapshots_pb2.AcceptLossRequest, context: Context
    ) -> snapshots_pb2.OtherSnapshots:
        """Accept that the cluster lacks the data of another lineage, or that its recovery window has lost times."""
        repository = self._repositories.get(request.repository)
        manifests, has_diverged = await self._lineage_checker.confirm_new_lineage(repository, dry_run=request.dry_run)
        response = _build_other_snapshots_message(manifests)
        response.archive_diverged = has_diverged
        window = (await self._monitor.load_windows()).get(repository.location)
        response.window_short = bool(window and (window.gap or window.loss))
        if response.window_short and not request.dry_run:
            await self._lineage_checker.accept_window_loss(repository.location)
        self._queue.request(WorkKind.CHECK)
        return response

    async def HandOver(
        self, request: snapshots_pb2.HandOverSnapshotsRequest, context: Context
    ) -> snapshots_pb2.OtherSnapshots:
        """Let the policies of this cluster apply their rules to the snapshots of another one."""
        repository = self._repositories.get(request.repository)
        manifests, is_own_lineage = await self._lineage_checker.find_other_cluster_snapshots(
            repository, request.source_cluster
        )
        if not is_own_lineage:
            # This cluster never had their data, so the data can be lost completely.
            require_right(RIGHT_PURGE)
        if not request.dry_run:
            await self._lineage_checker.adopt_snapshots(manifests)
            self._queue.request(WorkKind.CHECK)
        return _build_other_snapshots_message(manifests)

    async def Explain(
        self, request: snapshots_pb2.ExplainSnapshotRequest, context: Context
    ) -> snapshots_pb2.SnapshotExplanation:
        """Explain why a snapshot is kept or will be removed."""
        repository = self._repositories.get(request.repository)
        now_ms = self._clock()
        manifest = await repository.find_manifest(require_snapshot_id(request.snapshot_id))
        decision: retention_pb2.RetentionDecision | None = None
        if manifest.policy:
            try:
                decision = await self._pruner.explain_snapshot(manifest.policy, repository.name, manifest)
            except QuiesceError as error:
                if not is_error(error, reasons.unknown_policy):
                    raise
                fallback_reason = f"its policy {manifest.policy} no longer exists: only an operator deletes it"
            else:
                fallback_reason = (
                    f"its policy {manifest.policy} belongs to another cluster, {manifest.cluster_id}: "
                    "see `quiesce snapshots hand-over --help`"
                )
                if await self._lineage_checker.is_abandoned(manifest, with_changes=True):
                    fallback_reason = "its cluster was set back after it: only an operator deletes it"
        else:
            fallback_reason = "no policy created it: only an operator deletes it"
        if decision is None:
            pins = await repository.run(lambda opened: read_pin_reasons(opened, now_ms, manifest.snapshot_id))
            causes = (*(f"pinned: {reason}" for reason in pins.values()), fallback_reason)
            decision = retention_pb2.RetentionDecision(
                snapshot_id=manifest.snapshot_id, at_ms=manifest.log_position.time_ms, keep=True, reasons=causes
            )
        return snapshots_pb2.SnapshotExplanation(decision=decision, policy=manifest.policy)

    async def Delete(
        self, request: snapshots_pb2.DeleteSnapshotRequest, context: Context
    ) -> snapshots_pb2.DeleteSnapshotResponse:
        """Remove one snapshot. With `force`, one that has disappeared is no longer reported.

        `force` needs the right `purge` only if the deletion would be refused without it.
        """
        repository = self._repositories.get(request.repository)
        now_ms = self._clock()
        remove = partial(remove_for_operator, snapshot_id=require_snapshot_id(request.snapshot_id), now_ms=now_ms)
        try:
            existed = await repository.run(partial(remove, force=False))
        except QuiesceError as error:
            if not is_error(error, reasons.last_snapshot, DamagedObject, UnknownSnapshot):
                raise
            # A snapshot that cannot be read, or has disappeared, may be the last one too.
            if not request.force:
                raise
            require_right(RIGHT_PURGE)
            existed = await repository.run(partial(remove, force=True))
        self._queue.request(WorkKind.CHECK)
        if not existed:
            if not any(
                summary.id == request.snapshot_id for summary in self._monitor.list_missing(repository.location, ())
            ):
                raise UnknownSnapshot(snapshot_id=request.snapshot_id, repository=repository.location)
            # If this fails, the next look finds the deletion.
            with contextlib.suppress(QuiesceError, WorkPostponed):
                await self._monitor.check_repository(repository.location)
        return snapshots_pb2.DeleteSnapshotResponse(snapshot_id=request.snapshot_id)

    async def Pin(
        self, request: snapshots_pb2.PinSnapshotRequest, context: Context
    ) -> snapshots_pb2.PinSnapshotResponse:
        """Protect a snapshot from removal."""
        if not request.reason or len(request.reason) > MAX_REASON_CHARACTERS:
            raise InvalidRequest(detail=f"a pin needs a reason of 1 to {MAX_REASON_CHARACTERS} characters")
        now_ms = self._clock()
        author = request.by or markers.describe_process()
        if (caller := CALLER.get()) is not None and RIGHT_COORDINATE not in caller.rights:
            # A user cannot pin in the name of another one.
            author = caller.name

        def pin_in_repository(repository: Repository) -> str:
            snapshot_id = find_snapshot(repository, require_snapshot_id(request.snapshot_id)).snapshot_id
            pin_snapshot(repository, snapshot_id, request.reason, owner=author, now_ms=now_ms)
            return snapshot_id

        repository = self._repositories.get(request.repository)
        snapshot_id = await repository.run(pin_in_repository)
        await self._pruner.copy_pins(repository.location)
        return snapshots_pb2.PinSnapshotResponse(snapshot_id=snapshot_id)

    async def Unpin(
        self, request: snapshots_pb2.UnpinSnapshotRequest, context: Context
    ) -> snapshots_pb2.UnpinSnapshotResponse:
        """Remove the protection of a snapshot."""
        repository = self._repositories.get(request.repository)
        count = await repository.run(lambda opened: unpin_snapshot(opened, require_snapshot_id(request.snapshot_id)))
        await self._pruner.copy_pins(repository.location)
        return snapshots_pb2.UnpinSnapshotResponse(pins=count)

    async def ListRepositories(
        self, request: snapshots_pb2.ListRepositoriesRequest, context: Context
    ) -> snapshots_pb2.ListRepositoriesResponse:
        """Return the protection of the repositories."""
        location = self._repositories.get(request.repository).location if request.repository else None
        names = [name for name, address in self._repositories.configured.items() if location in (None, address)]
        routes = list_copy_routes(await self._policies.load_policies(), self._repositories.find_location)
        statuses = await self._repositories.list_statuses(names, routes)
        if request.measure:
            usable = (status for status in statuses if not status.error_reason)
            await asyncio.gather(*(self._repositories.get(status.name).add_stored_bytes(status) for status in usable))
        page_items, token = paginate(request, statuses, lambda status: status.name)
        return snapshots_pb2.ListRepositoriesResponse(repositories=page_items, next_page_token=token)

    async def AcceptRepository(
        self, request: snapshots_pb2.AcceptRepositoryRequest, context: Context
    ) -> snapshots_pb2.RepositoryStatus:
        """Make the cluster remember the repository that is at an address now."""
        if not request.id:
            raise InvalidRequest(detail="the id of the repository is missing; ListRepositories returns it")
        repository = self._repositories.get(request.repository)
        await repository.accept(Protection(request.id, request.encrypted, request.lock_days))
        self._queue.request(WorkKind.COPY_SNAPSHOTS)
        return await repository.get_status(request.repository)


@contextlib.asynccontextmanager
async def _connect_to_new_nodes(request: snapshots_pb2.RestoreSnapshotRequest) -> AsyncIterator[DaemonAdmin]:
    # A separate client, because the new nodes are not members of the coordinator's cluster.
    addresses = [to_client_address(member.address) for member in request.members]
    async with DaemonClient(addresses) as client:
        yield client.admin


def _build_other_snapshots_message(manifests: Sequence[Manifest]) -> snapshots_pb2.OtherSnapshots:
    return snapshots_pb2.OtherSnapshots(
        count=len(manifests),
        cluster_ids=sorted({manifest.cluster_id for manifest in manifests})[:MAX_LISTED_OTHERS],
        newest_snapshot_id=manifests[-1].snapshot_id if manifests else "",
        policies=sorted({manifest.policy for manifest in manifests} - {""})[:MAX_LISTED_OTHERS],
    )


class _VerifyCancelled(Exception):
    pass


class RetentionService(RetentionServicer):
    """Implements `Retention` of retention.proto."""

    def __init__(self, *, pruner: Pruner) -> None:
        self._pruner = pruner

    async def Plan(
        self, request: retention_pb2.PlanRetentionRequest, context: Context
    ) -> retention_pb2.PlanRetentionResponse:
        """Return what the rules of a policy would do."""
        decisions = await self._pruner.plan_retention(request.policy, after_next_run=request.after_next_run)
        page_items, token = paginate(
            request, decisions, lambda decision: f"{decision.repository}/{decision.snapshot_id}"
        )
        return retention_pb2.PlanRetentionResponse(decisions=page_items, next_page_token=token)

    async def Apply(
        self, request: retention_pb2.ApplyRetentionRequest, context: Context
    ) -> retention_pb2.ApplyRetentionResponse:
        """Remove the snapshots that no rule of a policy keeps."""
        response = await self._pruner.apply_retention(request.policy)
        # The snapshots are deleted, so the call must not fail.
        for field_name in ("decisions", "refused", "removed"):
            if response.ByteSize() > RESPONSE_BYTES:
                response.ClearField(field_name)
        return response

    async def Collect(
        self, request: retention_pb2.CollectGarbageRequest, context: Context
    ) -> retention_pb2.CollectGarbageResponse:
        """Remove objects that no snapshot needs."""
        grace_ms = request.grace_ms if request.HasField("grace_ms") else None
        if grace_ms is not None and grace_ms < self._pruner.grace_ms and not request.dry_run:
            # With a shorter grace period, callers could delete files that a running backup or restore still needs.
            require_right(RIGHT_PURGE)
        result = await self._pruner.collect_garbage(request.repository, grace_ms=grace_ms, dry_run=request.dry_run)
        return result.to_message()


def _hide_policy_settings(encoded_manifest: bytes) -> bytes:
    """Return a manifest as the caller may see it. The assertions of its policies may quote records of any database."""
    caller = CALLER.get()
    if not encoded_manifest or caller is None or (RIGHT_READ in caller.rights and not caller.databases):
        return encoded_manifest
    manifest = decode_manifest(encoded_manifest)
    policies = manifest.policies and [PolicyDocument(policy.name, "{}") for policy in manifest.policies]
    return encode_manifest(msgspec.structs.replace(manifest, policies=policies))
