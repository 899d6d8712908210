"""The gRPC services `Snapshots` and `Retention`, which list, verify, restore, pin and delete snapshots."""

# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

import asyncio
import contextlib
import copy
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import msgspec

from quiesce.addresses import to_client_address
from quiesce.client.retries import describe_failure
from quiesce.durations import POLL_S, QUICK_TIMEOUT_S
from quiesce.errors import (
    DamagedObject,
    InvalidRequest,
    LastSnapshot,
    QuiesceError,
    RestoreNodeUnreachable,
    SeveralClusters,
    Unavailable,
    UnknownPolicy,
    UnknownSnapshot,
)
from quiesce.limits import RESPONSE_BYTES
from quiesce.v1 import node_pb2, retention_pb2, snapshots_pb2, snapshots_pb2_grpc
from quiesce.v1.access_pb2 import RIGHT_COORDINATE, RIGHT_PURGE, RIGHT_READ
from quiesce.v1.retention_pb2_grpc import RetentionServicer
from quiesce.v1.snapshots_pb2 import VerifyProgress
from quiesce_coordinator.api.policies import find_visible_policy
from quiesce_coordinator.jobs.feed import ProgressFeed
from quiesce_coordinator.jobs.restore import (
    NewMembers,
    build_node_request,
    check_members,
    choose_node_request,
    restore_waiting_nodes,
    survey_new_members,
)
from quiesce_coordinator.repositories.access import RepositoryHandle, require_snapshot_id
from quiesce_coordinator.repositories.other_repositories import report_lag, suggest_other_repository
from quiesce_coordinator.scheduling.policies import list_copy_routes
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_coordinator.upkeep.expiry import explain_expiry
from quiesce_coordinator.upkeep.pruner import Pruner
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkPostponed, WorkQueue
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_coordinator.visibility import (
    hide_texts,
    is_selection_visible,
    is_snapshot_visible,
    restrict_manifest,
    restrict_snapshot,
)
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.maintenance.summary import read_snapshot_details
from quiesce_core.repository.removal import pin_snapshot, read_pin_reasons, remove_for_operator, unpin_snapshot
from quiesce_core.repository.snapshots.choice import ChosenPoint, PointRequest, choose_point
from quiesce_core.repository.snapshots.restore_check import check_restorable
from quiesce_core.repository.snapshots.restore_plan import (
    PlannedRestore,
    build_point_request,
    encode_description,
    plan_restore,
)
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.server.access import CALLER, require_right
from quiesce_core.server.admission import paginate
from quiesce_core.server.calls import Context, get_caller_timeout_s
from quiesce_core.server.daemon_client import DaemonAdmin, DaemonClient
from quiesce_core.snapshot.manifest import LATEST, Manifest, PolicyDocument, decode_manifest, encode_manifest

SNAPSHOTS_SERVICE = snapshots_pb2.DESCRIPTOR.services_by_name["Snapshots"].full_name
RETENTION_SERVICE = retention_pb2.DESCRIPTOR.services_by_name["Retention"].full_name
MAX_REASON_CHARACTERS = 1_000
# The maximum number of cluster ids, and of policy names, in a response about the snapshots of other clusters.
MAX_LISTED_OTHERS = 100
# A snapshot can have any number of pins, but the response to an unpin must fit into gRPC's default limit.
MAX_LISTED_PINS = 20
# The share of the caller's time for which Unpin waits for a repository check. A slower check finishes afterwards.
_CHECK_SHARE = 0.25


@dataclass(frozen=True, slots=True)
class _PreparedRestore:
    """A restore that was validated and planned, but has not changed anything yet."""

    repository: RepositoryHandle
    plan: PlannedRestore
    survey: NewMembers
    node_request: node_pb2.RestoreNodeRequest

    def describe_plan(self) -> node_pb2.RestorePlan:
        message = self.plan.to_message()
        message.finished_node_ids.extend(sorted(self.survey.finished_ids))
        message.standby_promoted = self.survey.is_promoted
        return message


class SnapshotsService(snapshots_pb2_grpc.SnapshotsServicer):
    """Implements `Snapshots` of snapshots.proto.

    Args:
        context: the cluster and its repositories.
        queue: runs background work, such as repository checks and copies.
        pruner: applies the retention rules.
        monitor: tracks missing snapshots and the recovery windows.
        idle_s: how long a node may go without progress during a restore.
    """

    def __init__(
        self, context: UpkeepContext, queue: WorkQueue, pruner: Pruner, monitor: RepositoryMonitor, idle_s: float
    ) -> None:
        self._context = context
        self._repositories = context.repositories
        self._policies = context.policies
        self._queue = queue
        self._pruner = pruner
        self._monitor = monitor
        self._lineage_checker = context.lineage_checker
        self._trial_guard = context.trial_guard
        self.running_restores = 0
        self._clock = context.clock
        self._idle_s = idle_s

    async def List(
        self, request: snapshots_pb2.ListSnapshotsRequest, context: Context
    ) -> snapshots_pb2.ListSnapshotsResponse:
        """List the snapshots in a repository: damaged and missing snapshots first, then the others, oldest first."""
        repository = self._repositories.get(request.repository)
        summaries = await repository.list_snapshots()
        missing = self._monitor.list_missing(repository.location, {summary.id for summary in summaries})
        matches = missing + summaries
        if request.policy:
            if not any(summary.policy == request.policy and is_snapshot_visible(summary) for summary in matches):
                await find_visible_policy(self._policies, request.policy)
            matches = [summary for summary in matches if summary.policy == request.policy or summary.damage]
        matches = [summary for summary in matches if request.label in ("", summary.label)]
        visible = map(restrict_snapshot, filter(is_snapshot_visible, matches))
        page_items, token = paginate(request, visible, lambda summary: summary.id)
        return snapshots_pb2.ListSnapshotsResponse(snapshots=page_items, next_page_token=token)

    async def Get(self, request: snapshots_pb2.GetSnapshotRequest, context: Context) -> snapshots_pb2.SnapshotDetails:
        """Return the details of a snapshot. With `at`, return the base snapshot for that recovery target."""
        name = require_snapshot_id(request.snapshot_id)
        if request.HasField("at") and not request.id_only:
            point_request = PointRequest(name, request.at, request.source_cluster, repository=request.repository)
            chosen = await self._choose_like_restore(point_request)
            if request.repository and request.at.end:
                report_lag(chosen, point_request)
            repository = self._repositories.get(chosen.repository_name)
            details = await repository.run_blocking(
                partial(read_snapshot_details, chosen, with_window=request.with_window)
            )
        else:
            async with self._find_snapshot(request.repository, name, request.source_cluster) as (repository, full_id):
                if request.id_only:
                    return snapshots_pb2.SnapshotDetails(summary=snapshots_pb2.SnapshotSummary(id=full_id))

                def read_details(opened: Repository) -> snapshots_pb2.SnapshotDetails:
                    snapshot = ChosenPoint(repository.name, opened, opened.read_manifest(full_id), point=None)
                    return read_snapshot_details(snapshot, with_window=request.with_window)

                details = await repository.run(read_details)
        if not is_snapshot_visible(details.summary):
            raise UnknownSnapshot(snapshot_id=name, repository=repository.location)
        details.summary.CopyFrom(restrict_snapshot(details.summary))
        hide_texts(details.point, "warnings")
        details.manifest = _redact_manifest(details.manifest)
        return details

    async def Verify(
        self, request: snapshots_pb2.VerifySnapshotRequest, context: Context
    ) -> AsyncIterator[VerifyProgress]:
        """Verify every object of a snapshot, and stream the progress. The last message has `done` set.

        The verification runs in a worker thread, and `feed` carries its progress to this handler.
        """
        async with self._find_snapshot(request.repository, request.snapshot_id) as found:
            repository, snapshot_id = found
        loop = asyncio.get_running_loop()
        feed = ProgressFeed[VerifyProgress]()
        reported_at = 0.0
        latest_step = VerifyProgress()

        def report_progress(step: VerifyProgress) -> None:
            # The worker thread calls this after each segment, so throttle the updates to the event loop.
            nonlocal reported_at, latest_step
            if step.pages_done == step.pages_total or loop.time() - reported_at >= POLL_S:
                reported_at = loop.time()
                latest_step = step
                loop.call_soon_threadsafe(feed.publish, step)

        def report_wait(wait: node_pb2.RepositoryWait | None) -> None:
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
            verify_task.cancel()
            with contextlib.suppress(asyncio.CancelledError, Exception):
                await verify_task

    async def Restore(
        self, request: snapshots_pb2.RestoreSnapshotRequest, context: Context
    ) -> AsyncIterator[node_pb2.RestoreProgress]:
        """Restore a snapshot into new nodes, and stream their progress. The snapshot is pinned in the meantime.

        If an earlier restore completed on only some of the nodes, this finishes it on the remaining nodes.
        """
        restore = await self._prepare_restore(request)
        node_request = restore.node_request
        # This repository handle does not wait out an outage as a job's handle would, because the caller would
        # receive no progress in the meantime. The nodes also pin the snapshot themselves.
        snapshot_pin = restore.repository.pin_temporarily(
            node_request.snapshot_id, f"cluster {node_request.cluster_id} is being restored from it"
        )
        async with (
            snapshot_pin,
            _connect_to_new_nodes(request) as nodes,
        ):
            yield node_pb2.RestoreProgress(plan=restore.describe_plan())
            # While this is nonzero, the coordinator postpones its restart for switching to the restored cluster.
            self.running_restores += 1
            try:
                progresses = restore_waiting_nodes(nodes, node_request, restore.survey, idle_s=self._idle_s)
                async with contextlib.aclosing(progresses):
                    async for progress in progresses:
                        progress.point_manifest = _redact_manifest(progress.point_manifest)
                        yield progress
            finally:
                self.running_restores -= 1

    async def PlanRestore(
        self, request: snapshots_pb2.RestoreSnapshotRequest, context: Context
    ) -> AsyncIterator[node_pb2.RestorePlan]:
        """Perform a dry run of a restore: validate the nodes and the snapshot, and yield the plan."""
        restore = await self._prepare_restore(request)
        plan = restore.plan
        restored = await restore.repository.run(
            lambda opened: check_restorable(opened, plan.snapshot, plan.exclusions, plan.until)
        )
        response = restore.describe_plan()
        if restored is not plan.snapshot:
            response.point_manifest = encode_description(restored)
        yield response

    async def _prepare_restore(self, request: snapshots_pb2.RestoreSnapshotRequest) -> _PreparedRestore:
        """Validate the new nodes, plan the restore, and build the request that every node will receive.

        The nodes are asked first, because an earlier restore that some of them finished determines the recovery point.
        `choose_node_request` raises RestoreDiffers if the caller insists on other data.
        """
        if request.repository:
            request.repository = self._repositories.get(request.repository).name
        require_snapshot_id(request.snapshot_id)
        check_members(request.members)
        try:
            survey = await _survey_restore_nodes(request)
        except RestoreNodeUnreachable:
            # Callers wait for nodes that are still starting, which is pointless if there is nothing to restore.
            with contextlib.suppress(SeveralClusters, DamagedObject):
                await self._choose_like_restore(replace(build_point_request(request), target=None))
            raise
        plan = await self._repositories.run_on_all(
            request.repository,
            lambda opened: plan_restore(opened, request, nodes=survey.waiting.values(), earlier=survey.earlier_request),
        )
        repository = self._repositories.get(plan.repository_name)
        node_request = choose_node_request(build_node_request(plan, repository, request), survey)
        return _PreparedRestore(repository, plan, survey, node_request)

    async def AcceptLoss(
        self, request: snapshots_pb2.AcceptLossRequest, context: Context
    ) -> snapshots_pb2.OtherSnapshots:
        """Acknowledge data loss: backups of another lineage that the cluster lacks, or gaps in its recovery window."""
        repository = self._repositories.get(request.repository)
        has_forked = await self._lineage_checker.has_forked()
        manifests, has_diverged = await self._lineage_checker.confirm_new_lineage(repository, dry_run=request.dry_run)
        response = _build_other_snapshots_message(manifests)
        response.archive_diverged = has_diverged
        response.archive_forked = has_forked
        window = (await self._monitor.load_windows()).get(repository.location)
        response.window_short = bool(window and (window.gap or window.loss))
        if request.dry_run:
            return response
        if response.window_short:
            await self._lineage_checker.accept_window_loss(repository.location)
        self._queue.request(WorkKind.CHECK)
        return response

    async def HandOver(
        self, request: snapshots_pb2.HandOverSnapshotsRequest, context: Context
    ) -> snapshots_pb2.OtherSnapshots:
        """Place another cluster's snapshots under the retention rules of this cluster's policies."""
        repository = self._repositories.get(request.repository)
        manifests, is_own_lineage = await self._lineage_checker.find_other_cluster_snapshots(
            repository, request.source_cluster
        )
        if not is_own_lineage:
            # This cluster never held the data in these snapshots, so retention could delete its only copy.
            require_right(RIGHT_PURGE)
        if not request.dry_run:
            await self._lineage_checker.adopt_snapshots(manifests)
            self._queue.request(WorkKind.CHECK)
        return _build_other_snapshots_message(manifests)

    async def Explain(
        self, request: snapshots_pb2.ExplainSnapshotRequest, context: Context
    ) -> snapshots_pb2.SnapshotExplanation:
        """Explain why retention keeps or removes a snapshot.

        Normally the snapshot's policy decides. If neither a policy of this cluster nor a `keep_for` applies, it is
        always kept, and the response lists its pins and the reason why it is unmanaged.
        """
        now_ms = self._clock()
        async with self._find_snapshot(request.repository, request.snapshot_id) as (repository, snapshot_id):
            manifest = await repository.find_manifest(snapshot_id)
        if not _is_manifest_visible(manifest):
            raise UnknownSnapshot(snapshot_id=request.snapshot_id, repository=repository.location)

        decision: retention_pb2.RetentionDecision | None = None
        if manifest.policy:
            try:
                decision = await self._pruner.explain_snapshot(manifest.policy, repository.name, manifest)
            except QuiesceError as error:
                if not isinstance(error, UnknownPolicy):
                    raise
                fallback_reason = f"its policy {manifest.policy} no longer exists, so it can only be deleted manually"
            else:
                # Used only if the policy exists, but made no decision about this snapshot.
                fallback_reason = (
                    f"its policy {manifest.policy} belongs to another cluster, {manifest.cluster_id}: "
                    "see `quiesce snapshots hand-over --help`"
                )
                if await self._lineage_checker.is_abandoned(manifest, with_changes=True):
                    fallback_reason = (
                        "its cluster was rolled back to an earlier state, so it can only be deleted manually"
                    )
        else:
            decision = await explain_expiry(self._context, repository, manifest)
            fallback_reason = "no policy created it, so it can only be deleted manually"

        if decision is None:
            pins = await repository.run(lambda opened: read_pin_reasons(opened, now_ms, manifest.snapshot_id))
            causes = (*(f"pinned: {reason}" for reason in pins.values()), fallback_reason)
            decision = retention_pb2.RetentionDecision(
                snapshot_id=manifest.snapshot_id, at_ms=manifest.log_position.time_ms, keep=True, reasons=causes
            )
        hide_texts(decision, "reasons")
        return snapshots_pb2.SnapshotExplanation(decision=decision, policy=manifest.policy)

    async def Delete(
        self, request: snapshots_pb2.DeleteSnapshotRequest, context: Context
    ) -> snapshots_pb2.DeleteSnapshotResponse:
        """Delete a snapshot.

        `force` is required for the last snapshot, for a damaged one, and to stop reporting one that has disappeared.
        The deletion is first tried without `force`, so that the `purge` right is required only in those cases.
        """
        repository = self._repositories.get(request.repository)
        await self._trial_guard.refuse_reserved(repository.location)
        now_ms = self._clock()
        snapshot_id = await self._find_id_for_removal(repository, request.snapshot_id)
        remove = partial(remove_for_operator, snapshot_id=snapshot_id, now_ms=now_ms)
        try:
            existed = await repository.run(partial(remove, force=False))
        except QuiesceError as error:
            if not isinstance(error, LastSnapshot | DamagedObject | UnknownSnapshot):
                raise
            # An unreadable or missing snapshot needs `force` too, because it may be the last snapshot.
            if not request.force:
                raise
            require_right(RIGHT_PURGE)
            existed = await repository.run(partial(remove, force=True))
        self._queue.request(WorkKind.CHECK)

        if not existed:
            # The snapshot either disappeared from the repository and is reported as missing, or its id is wrong.
            missing = self._monitor.list_missing(repository.location, ())
            if not any(summary.id == snapshot_id for summary in missing):
                raise UnknownSnapshot(snapshot_id=snapshot_id, repository=repository.location)
            # Stop reporting the snapshot as missing right away. If this check fails, the next one sees the deletion.
            with contextlib.suppress(QuiesceError, WorkPostponed):
                await self._monitor.check_repository(repository.location)
        return snapshots_pb2.DeleteSnapshotResponse(snapshot_id=snapshot_id)

    @contextlib.asynccontextmanager
    async def _find_snapshot(
        self, repository_name: str, name: str, source_cluster: str = ""
    ) -> AsyncIterator[tuple[RepositoryHandle, str]]:
        """Yield a snapshot's repository and full id. If the block does not find it there, the error says where it is.

        `latest` prefers the cluster's own snapshots to those of a trial. Without a running cluster, it means the same
        as in a restore. A short id may also refer to a snapshot that is reported as missing.
        """
        repository = self._repositories.get(repository_name)
        request = PointRequest(require_snapshot_id(name), source_cluster=source_cluster)
        if name == LATEST:
            with contextlib.suppress(QuiesceError, TimeoutError):
                async with asyncio.timeout(QUICK_TIMEOUT_S):
                    request = replace(request, lineage=await self._lineage_checker.fetch_lineage())
            if request.lineage is None and not repository_name:
                chosen = await self._choose_like_restore(request)
                yield self._repositories.get(chosen.repository_name), chosen.snapshot.snapshot_id
                return
        missing_ids = {summary.id for summary in self._monitor.list_missing(repository.location, ())}
        async with suggest_other_repository(repository, replace(request, is_visible=_is_manifest_visible)):
            full_id = await repository.find_snapshot_id(name, source_cluster, request.lineage, missing_ids=missing_ids)
            yield repository, full_id

    async def _choose_like_restore(self, request: PointRequest) -> ChosenPoint:
        """Call `choose_point` with all configured repositories."""
        if request.repository:
            request = replace(request, repository=self._repositories.get(request.repository).name)
        return await self._repositories.run_on_all(request.repository, partial(choose_point, request=request))

    async def _find_id_for_removal(self, repository: RepositoryHandle, name: str) -> str:
        """Resolve the name of a snapshot to delete or unpin. `latest` is unknown here, because it can change."""
        if name == LATEST:
            raise UnknownSnapshot(snapshot_id=name, repository=repository.location)
        async with self._find_snapshot(repository.name, name) as (_, snapshot_id):
            return snapshot_id

    async def Pin(
        self, request: snapshots_pb2.PinSnapshotRequest, context: Context
    ) -> snapshots_pb2.PinSnapshotResponse:
        """Pin a snapshot, so that retention does not delete it or its copies."""
        if not request.reason or len(request.reason) > MAX_REASON_CHARACTERS:
            raise InvalidRequest(detail=f"a pin needs a reason of 1 to {MAX_REASON_CHARACTERS} characters")
        now_ms = self._clock()
        author = request.by or markers.describe_process()
        caller = CALLER.get()
        if caller is not None and RIGHT_COORDINATE not in caller.rights:
            # Users cannot pin on behalf of another user.
            author = caller.name

        def pin_in_repository(repository: Repository) -> None:
            # A full id is not checked when it is resolved.
            repository.read_manifest(snapshot_id)
            pin_snapshot(repository, snapshot_id, request.reason, owner=author, now_ms=now_ms)

        async with self._find_snapshot(request.repository, request.snapshot_id) as (repository, snapshot_id):
            await repository.run(pin_in_repository)
        await self._pruner.copy_pins(repository.location)
        # Only a pin that a check has seen can be missed later.
        self._queue.request(WorkKind.CHECK)
        return snapshots_pb2.PinSnapshotResponse(snapshot_id=snapshot_id)

    async def Unpin(
        self, request: snapshots_pb2.UnpinSnapshotRequest, context: Context
    ) -> snapshots_pb2.UnpinSnapshotResponse:
        """Unpin a snapshot, and return the pins that were removed."""
        repository = self._repositories.get(request.repository)
        snapshot_id = await self._find_id_for_removal(repository, request.snapshot_id)
        confirm = request.confirm or not request.HasField("confirm")
        removed = await repository.run(lambda opened: unpin_snapshot(opened, snapshot_id, confirm=confirm))
        # Unpinning may have accepted a loss of records, which the check reports.
        self._queue.request(WorkKind.CHECK, repository.location)
        await self._pruner.copy_pins(repository.location)
        if removed.accepted_losses:
            # Otherwise the caller's next status would still show the loss, with a command that replaces the database.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(get_caller_timeout_s(_CHECK_SHARE)):
                    await self._queue.wait_idle([WorkKey(WorkKind.CHECK, repository.location)])
        return snapshots_pb2.UnpinSnapshotResponse(
            snapshot_id=snapshot_id,
            pins=len(removed.reasons),
            reasons=removed.reasons[:MAX_LISTED_PINS],
            accepted_losses=removed.accepted_losses[:MAX_LISTED_PINS],
        )

    async def ListRepositories(
        self, request: snapshots_pb2.ListRepositoriesRequest, context: Context
    ) -> snapshots_pb2.ListRepositoriesResponse:
        """Return the status of one repository or of all repositories, including their encryption and locks."""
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
        """Trust the repository that is now at a configured address, in place of the one that the cluster recorded."""
        if not request.id:
            raise InvalidRequest(detail="the repository id is missing; call ListRepositories to get it")
        repository = self._repositories.get(request.repository)
        await repository.accept(Protection(request.id, request.encrypted, request.lock_days))
        self._queue.request(WorkKind.COPY_SNAPSHOTS)
        return await repository.get_status(request.repository)


def _is_manifest_visible(manifest: Manifest) -> bool:
    return manifest.complete or is_selection_visible([database.name for database in manifest.databases])


async def _survey_restore_nodes(request: snapshots_pb2.RestoreSnapshotRequest) -> NewMembers:
    async with _connect_to_new_nodes(request) as nodes:
        try:
            return await survey_new_members(nodes, request.members)
        except Unavailable as error:
            # The client would mistake Unavailable for a coordinator failure, and retry on another coordinator.
            raise RestoreNodeUnreachable(address=error.fields["addresses"], detail=describe_failure(error)) from error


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


class RetentionService(RetentionServicer):
    """Implements `Retention` of retention.proto."""

    def __init__(self, *, pruner: Pruner, policies: PolicyStore) -> None:
        self._pruner = pruner
        self._policies = policies

    async def Plan(
        self, request: retention_pb2.PlanRetentionRequest, context: Context
    ) -> retention_pb2.PlanRetentionResponse:
        """Return which snapshots a policy's retention rules would keep or remove."""
        await find_visible_policy(self._policies, request.policy)
        decisions = await self._pruner.plan_retention(request.policy, after_next_run=request.after_next_run)
        for decision in decisions:
            hide_texts(decision, "reasons")
        page_items, token = paginate(
            request, decisions, lambda decision: f"{decision.repository}/{decision.snapshot_id}"
        )
        return retention_pb2.PlanRetentionResponse(decisions=page_items, next_page_token=token)

    async def Apply(
        self, request: retention_pb2.ApplyRetentionRequest, context: Context
    ) -> AsyncIterator[retention_pb2.ApplyRetentionResponse]:
        """Apply a policy's retention rules, and delete the snapshots that they do not keep."""
        response = await self._pruner.apply_retention(request.policy)
        # The snapshots are already deleted, so drop details from an oversized response rather than fail the call.
        for field_name in ("decisions", "refused", "removed"):
            if response.ByteSize() > RESPONSE_BYTES:
                response.ClearField(field_name)
        yield response

    async def Collect(
        self, request: retention_pb2.CollectGarbageRequest, context: Context
    ) -> AsyncIterator[retention_pb2.CollectGarbageResponse]:
        """Run garbage collection, which deletes the objects that no snapshot references."""
        grace_ms = request.grace_ms if request.HasField("grace_ms") else None
        if grace_ms is not None and grace_ms < self._pruner.grace_ms and not request.dry_run:
            # With a shorter grace period, callers could delete files that a running backup or restore still needs.
            require_right(RIGHT_PURGE)
        result = await self._pruner.collect_garbage(request.repository, grace_ms=grace_ms, dry_run=request.dry_run)
        yield result.to_message()


def _redact_manifest(encoded_manifest: bytes) -> bytes:
    """Redact the policy settings in a manifest, unless the caller can read all databases.

    The settings include assertions, which can contain record values from any database. A restricted caller does not
    get the other databases either.
    """
    caller = CALLER.get()
    if not encoded_manifest or caller is None or (RIGHT_READ in caller.rights and not caller.databases):
        return encoded_manifest
    manifest = restrict_manifest(decode_manifest(encoded_manifest))
    policies = manifest.policies
    if policies:
        policies = [PolicyDocument(policy.name, "{}") for policy in policies]
    return encode_manifest(msgspec.structs.replace(manifest, policies=policies))
