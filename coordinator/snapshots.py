"""The gRPC services for snapshots and their retention."""

# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

import grpc.aio

from coordinator.backup.histories import Histories
from coordinator.missing import MissingSnapshots
from coordinator.repositories import Repositories, named
from coordinator.restore import check_awaiting, check_members, restore
from coordinator.retention.keeper import Keeper
from coordinator.retention.planning import Decision
from coordinator.runs import Feed
from quiesce.addresses import client_address
from quiesce.client import Admin
from quiesce.errors import DamagedObject, InvalidRequest, LastSnapshot, QuiesceError, UnknownPolicy, UnknownSnapshot

# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002
from quiesce.limits import RESPONSE_BYTES
from quiesce.repository import Repository, VerifyStep, notes
from quiesce.repository.protection import Protection
from quiesce.repository.removal import keep_enough, pin, pin_reasons, remove_snapshot, unpin
from quiesce.rpc import page
from quiesce.rpc.access import require_right
from quiesce.snapshot import Manifest
from quiesce.snapshot.history import new_cluster_id
from quiesce.v1 import node_pb2, retention_pb2, snapshot_pb2, snapshot_pb2_grpc
from quiesce.v1.access_pb2 import RIGHT_PURGE
from quiesce.v1.retention_pb2_grpc import RetentionServicer

SNAPSHOTS_SERVICE = snapshot_pb2.DESCRIPTOR.services_by_name["Snapshots"].full_name
RETENTION_SERVICE = retention_pb2.DESCRIPTOR.services_by_name["Retention"].full_name
MAX_REASON = 1_000
Context = grpc.aio.ServicerContext[Any, Any]
# An answer names at most this many other clusters, and as many of their policies.
NAMED_OTHERS = 100


class SnapshotsService(snapshot_pb2_grpc.SnapshotsServicer):
    """Implements `Snapshots` of snapshot.proto.

    Args:
        repositories: the repositories.
        keeper: the retention of snapshots.
        missing: the snapshots that have disappeared.
        histories: the decisions about snapshots of other histories.
        locate: returns the path of the repository that a request names.
        clock: returns Unix milliseconds.
        connect: opens a client to new nodes, for a restore.
        idle_s: maximum time without progress of a node during a restore.
    """

    def __init__(
        self,
        *,
        repositories: Repositories,
        keeper: Keeper,
        missing: MissingSnapshots,
        histories: Histories,
        locate: Callable[[str], str],
        clock: Callable[[], int],
        connect: Callable[[list[str]], contextlib.AbstractAsyncContextManager[Admin]],
        idle_s: float,
    ) -> None:
        self._repositories = repositories
        self._keeper = keeper
        self._missing = missing
        self._histories = histories
        # The number of restores that run.
        self.restores = 0
        self._threads = keeper.threads
        self._locate = locate
        self._clock = clock
        self._connect = connect
        self._idle_s = idle_s

    async def List(
        self, request: snapshot_pb2.ListSnapshotsRequest, context: Context
    ) -> snapshot_pb2.ListSnapshotsResponse:
        """List the snapshots of a repository, oldest first. Those that are damaged or missing come before them."""
        location = self._locate(request.repository)
        listed = await self._repositories.list(location)
        listed = self._missing.summaries(location, {one.id for one in listed}) + listed
        found, token = page(request, listed, lambda summary: summary.id)
        return snapshot_pb2.ListSnapshotsResponse(snapshots=found, next_page_token=token)

    async def Get(self, request: snapshot_pb2.GetSnapshotRequest, context: Context) -> snapshot_pb2.SnapshotDetails:
        """Return one snapshot."""
        location = self._locate(request.repository)
        return await self._repositories.show(location, named(request.snapshot_id), request.cluster_id)

    async def Verify(
        self, request: snapshot_pb2.VerifySnapshotRequest, context: Context
    ) -> AsyncIterator[snapshot_pb2.VerifyProgress]:
        """Check every object of a snapshot."""
        location, snapshot_id = self._locate(request.repository), named(request.snapshot_id)
        loop, feed, left = asyncio.get_running_loop(), Feed[VerifyStep](), asyncio.Event()
        told_at = 0.0

        def progress(step: VerifyStep) -> None:
            # Called on the working thread after each segment. Inform the event loop four times per second at most.
            nonlocal told_at
            if left.is_set():
                raise _NobodyWaits
            if step.pages_done == step.pages_total or loop.time() - told_at >= 0.25:
                told_at = loop.time()
                loop.call_soon_threadsafe(feed.publish, step)

        work = asyncio.create_task(self._repositories.verify(location, snapshot_id, progress))
        work.add_done_callback(lambda _: feed.close())
        last = VerifyStep(0, 0, 0)
        try:
            async for last in feed.follow():
                yield _verified(last, done=False)
            await work
            yield _verified(last, done=True)
        finally:
            left.set()
            work.cancel()
            with contextlib.suppress(asyncio.CancelledError, Exception):
                await work

    async def Restore(
        self, request: snapshot_pb2.RestoreSnapshotRequest, context: Context
    ) -> AsyncIterator[node_pb2.RestoreProgress]:
        """Restore a snapshot into new nodes."""
        location = self._locate(request.repository)
        check_members(request.members)
        # Resolve `latest` once, because every node must load the same snapshot.
        manifest = await self._repositories.manifest(location, named(request.snapshot_id))
        wanted = node_pb2.RestoreNodeRequest(
            repository=location,
            protection=await self._repositories.protection(location),
            snapshot_id=manifest.snapshot_id,
            cluster_id=new_cluster_id(),
            members=request.members,
            # Even an empty message would be an unknown field for a node of version 0.2.0.
            exclusions=request.exclusions if request.exclusions.ByteSize() else None,
        )
        reading = self._repositories.held(
            location, wanted.snapshot_id, f"cluster {wanted.cluster_id} is restored from it"
        )
        async with reading, self._connect([client_address(member.address) for member in request.members]) as nodes:
            await check_awaiting(nodes, request.members)
            self.restores += 1
            try:
                async with contextlib.aclosing(restore(nodes, wanted, idle_s=self._idle_s)) as progresses:  # type: ignore[type-var]
                    async for progress in progresses:
                        yield progress
            finally:
                self.restores -= 1

    async def ConfirmNewHistory(
        self, request: snapshot_pb2.ConfirmNewHistoryRequest, context: Context
    ) -> snapshot_pb2.OtherSnapshots:
        """Let the cluster back up although the repository has snapshots of its name from another history."""
        location = self._locate(request.repository)
        return _other_snapshots(await self._histories.confirm_new(location, self._threads, dry_run=request.dry_run))

    async def HandOver(
        self, request: snapshot_pb2.HandOverSnapshotsRequest, context: Context
    ) -> snapshot_pb2.OtherSnapshots:
        """Let the policies of this cluster apply their rules to the snapshots of another one."""
        location = self._locate(request.repository)
        manifests, is_own_history = await self._histories.find_other(location, self._threads, request.cluster_id)
        if not is_own_history:
            # This cluster never had their data, so the data can be lost completely.
            require_right(RIGHT_PURGE)
        if not request.dry_run:
            await self._histories.take_over(manifests)
        return _other_snapshots(manifests)

    async def Explain(
        self, request: snapshot_pb2.ExplainSnapshotRequest, context: Context
    ) -> snapshot_pb2.SnapshotExplanation:
        """Explain why a snapshot is kept or will be removed."""
        location, now_ms = self._locate(request.repository), self._clock()
        manifest = await self._repositories.manifest(location, named(request.snapshot_id))
        decision: Decision | None = None
        if manifest.policy:
            try:
                decision = await self._keeper.explain(manifest.policy, location, manifest)
            except UnknownPolicy:
                other = f"its policy {manifest.policy} no longer exists: only `quiesce snapshots delete` deletes it"
            else:
                other = (
                    f"its policy {manifest.policy} belongs to another cluster, {manifest.cluster_id}: "
                    "see `quiesce snapshots hand-over`"
                )
                if manifest.snapshot_id in (await self._histories.decisions()).abandoned_snapshots:
                    other = "its cluster was set back after it: only `quiesce snapshots delete` deletes it"
        else:
            other = "no policy created it: only `quiesce snapshots delete` deletes it"
        if decision is None:
            pins = await self._threads.use(location, lambda there: pin_reasons(there, now_ms, manifest.snapshot_id))
            reasons = (*(f"pinned: {why}" for why in pins.values()), other)
            decision = Decision(manifest.snapshot_id, manifest.log_position.time_ms, keep=True, reasons=reasons)
        return snapshot_pb2.SnapshotExplanation(decision=decision_message(decision), policy=manifest.policy)

    async def Delete(
        self, request: snapshot_pb2.DeleteSnapshotRequest, context: Context
    ) -> snapshot_pb2.DeleteSnapshotResponse:
        """Remove one snapshot. With `force`, one that has disappeared is no longer reported.

        `force` needs the right `purge` only if the deletion would be refused without it.
        """
        location, now_ms = self._locate(request.repository), self._clock()
        snapshot_id = named(request.snapshot_id)

        def delete(repository: Repository) -> bool:
            repository.read_manifest(snapshot_id)
            return remove_snapshot(repository, snapshot_id, keep_enough(repository), now_ms=now_ms)

        def purge(repository: Repository) -> bool:
            return remove_snapshot(repository, snapshot_id, lambda _: None, now_ms=now_ms)

        try:
            existed = await self._threads.use(location, delete)
        except (LastSnapshot, DamagedObject, UnknownSnapshot):
            # A snapshot that cannot be read, or has disappeared, may be the last one too.
            if not request.force:
                raise
            require_right(RIGHT_PURGE)
            existed = await self._threads.use(location, purge)
        if not existed:
            if not any(one.id == request.snapshot_id for one in self._missing.summaries(location, ())):
                raise UnknownSnapshot(snapshot_id=request.snapshot_id, repository=location)
            # If this fails, the next look finds the deletion.
            with contextlib.suppress(QuiesceError):
                await self._missing.look(location)
        return snapshot_pb2.DeleteSnapshotResponse(snapshot_id=request.snapshot_id)

    async def Pin(self, request: snapshot_pb2.PinSnapshotRequest, context: Context) -> snapshot_pb2.PinSnapshotResponse:
        """Protect a snapshot from removal."""
        if not request.reason or len(request.reason) > MAX_REASON:
            raise InvalidRequest(detail=f"a pin needs a reason of 1 to {MAX_REASON} characters")
        now_ms, by = self._clock(), request.by or notes.who()

        def keep(there: Repository) -> str:
            found = there.find(named(request.snapshot_id)).snapshot_id
            pin(there, found, request.reason, by=by, now_ms=now_ms)
            return found

        location = self._locate(request.repository)
        found = await self._threads.use(location, keep)
        await self._keeper.copy_pins(location)
        return snapshot_pb2.PinSnapshotResponse(snapshot_id=found)

    async def Unpin(
        self, request: snapshot_pb2.UnpinSnapshotRequest, context: Context
    ) -> snapshot_pb2.UnpinSnapshotResponse:
        """Remove the protection of a snapshot."""
        location = self._locate(request.repository)
        count = await self._threads.use(location, lambda there: unpin(there, named(request.snapshot_id)))
        await self._keeper.copy_pins(location)
        return snapshot_pb2.UnpinSnapshotResponse(pins=count)

    async def ListRepositories(
        self, request: snapshot_pb2.ListRepositoriesRequest, context: Context
    ) -> snapshot_pb2.ListRepositoriesResponse:
        """Return the protection of the repositories."""
        known = self._repositories.known
        await known.load()
        selected = self._locate(request.repository) if request.repository else None
        routes = await self._keeper.copy_routes()
        statuses = (
            self._repositories.status(name, address, [source for source, target in routes if target == address])
            for name, address in known.configured.items()
            if selected in (None, address)
        )
        listed, token = page(request, await asyncio.gather(*statuses), lambda status: status.name)
        return snapshot_pb2.ListRepositoriesResponse(repositories=listed, next_page_token=token)

    async def AcceptRepository(
        self, request: snapshot_pb2.AcceptRepositoryRequest, context: Context
    ) -> snapshot_pb2.RepositoryStatus:
        """Make the cluster remember the repository that is at an address now."""
        if not request.id:
            raise InvalidRequest(detail="the id of the repository is missing; ListRepositories returns it")
        location = self._locate(request.repository)
        await self._repositories.accept(location, Protection(request.id, request.encrypted, request.lock_days))
        return await self._repositories.status(request.repository, location)


def _other_snapshots(manifests: Sequence[Manifest]) -> snapshot_pb2.OtherSnapshots:
    return snapshot_pb2.OtherSnapshots(
        count=len(manifests),
        cluster_ids=sorted({manifest.cluster_id for manifest in manifests})[:NAMED_OTHERS],
        newest_snapshot_id=manifests[-1].snapshot_id if manifests else "",
        policies=sorted({manifest.policy for manifest in manifests} - {""})[:NAMED_OTHERS],
    )


class _NobodyWaits(Exception):
    pass


def _verified(step: VerifyStep, *, done: bool) -> snapshot_pb2.VerifyProgress:
    return snapshot_pb2.VerifyProgress(
        pages_total=step.pages_total, pages_done=step.pages_done, bytes_read=step.bytes_read, done=done
    )


class RetentionService(RetentionServicer):
    """Implements `Retention` of retention.proto. `locate` returns the path of the repository that a request names."""

    def __init__(self, *, keeper: Keeper, locate: Callable[[str], str]) -> None:
        self._keeper = keeper
        self._locate = locate

    async def Plan(
        self, request: retention_pb2.PlanRetentionRequest, context: Context
    ) -> retention_pb2.PlanRetentionResponse:
        """Return what the rules of a policy would do."""
        decisions = await self._keeper.plan(request.policy, after_next_run=request.after_next_run)
        found, token = page(request, map(decision_message, decisions), lambda decision: decision.snapshot_id)
        return retention_pb2.PlanRetentionResponse(decisions=found, next_page_token=token)

    async def Apply(
        self, request: retention_pb2.ApplyRetentionRequest, context: Context
    ) -> retention_pb2.ApplyRetentionResponse:
        """Remove the snapshots that no rule of a policy keeps."""
        applied = await self._keeper.apply(request.policy)
        answer = retention_pb2.ApplyRetentionResponse(
            decisions=map(decision_message, applied.decisions),
            removed=applied.removed,
            refused=[retention_pb2.RefusedRemoval(snapshot_id=one, why=why) for one, why in applied.refused.items()],
        )
        # The snapshots are deleted, so the call must not fail.
        for details in ("decisions", "refused", "removed"):
            if answer.ByteSize() > RESPONSE_BYTES:
                answer.ClearField(details)
        return answer

    async def Collect(
        self, request: retention_pb2.CollectGarbageRequest, context: Context
    ) -> retention_pb2.CollectGarbageResponse:
        """Remove objects that no snapshot needs."""
        grace_ms = request.grace_ms if request.HasField("grace_ms") else None
        if grace_ms is not None and grace_ms < self._keeper.grace_ms and not request.dry_run:
            # With a shorter grace period, callers could delete files that a running backup or restore still needs.
            require_right(RIGHT_PURGE)
        found = await self._keeper.collect(self._locate(request.repository), grace_ms=grace_ms, dry_run=request.dry_run)
        return retention_pb2.CollectGarbageResponse(
            removed=len(found.removed),
            removed_bytes=found.removed_bytes,
            waiting=found.waiting,
            waiting_bytes=found.waiting_bytes,
            superseded=found.superseded,
        )


def decision_message(decision: Decision) -> retention_pb2.RetentionDecision:
    """Return the protocol message for a decision."""
    return retention_pb2.RetentionDecision(
        snapshot_id=decision.snapshot_id, at_ms=decision.at_ms, keep=decision.keep, reasons=decision.reasons
    )
