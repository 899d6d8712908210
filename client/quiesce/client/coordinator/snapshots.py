"""The client for the snapshots in repositories."""

import builtins
import contextlib
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from datetime import datetime
from typing import Any

from quiesce import models
from quiesce.client.calls import fetch_pages
from quiesce.client.coordinator.calls import ServiceClient, stream_models
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import arguments
from quiesce.records.recovery_target import to_target
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import Model
from quiesce.v1 import snapshots_pb2
from quiesce.v1.node_pb2 import Member, RestoreExclusions, RestorePlan
from quiesce.v1.recovery_target_pb2 import RecoveryTarget


class AsyncSnapshots(ServiceClient):
    """Manages the snapshots in the coordinator's repositories. Available as `AsyncCoordinator.snapshots`."""

    async def list(
        self, repository: str = "", *, label: str = "", policy: str = ""
    ) -> builtins.list[models.SnapshotSummary]:
        """Return the snapshots in a repository.

        Args:
            repository: the repository name (default: the main repository).
            label: return only the snapshots with this label.
            policy: return only the snapshots of this policy, by default from its repository.

        Returns:
            The snapshots, each with `id`, `started`, `ended`, `databases`, `records`, `bytes_raw`, `policy`,
            `requested_by`, `label`, `verified` (a time or None) and `pinned` (the reason, or empty).

        Raises:
            RepositoryUnreachable: the repository cannot be reached.
            UnknownPolicy: neither a policy nor a snapshot has this policy name.

        Example:
            >>> newest = max(coordinator.snapshots.list(), key=lambda snapshot: snapshot.started)
            >>> newest.databases
            ['shop']
        """
        pages = await fetch_pages(self._call, rpc.Snapshots.List(repository=repository, label=label, policy=policy))
        return [models.SnapshotSummary.from_proto(snapshot) for page in pages for snapshot in page.snapshots]

    async def get(
        self,
        snapshot_id: str,
        *,
        repository: str = "",
        source_cluster: str = "",
        at: datetime | str | RecoveryTarget | None = None,
        with_window: bool = False,
    ) -> models.SnapshotDetails:
        """Return one snapshot with its manifest.

        Args:
            snapshot_id: the snapshot id, a label, or `latest` for a cluster's newest snapshot of all databases.
            repository: the repository (default: the main repository, or with `at`, the one that a restore would use).
            source_cluster: the name, id or id prefix of the snapshot's cluster (default: any cluster).
            at: return the base snapshot for restoring to this point in time, and the resolved position in `point`.
                Pass a timezone-aware `datetime`, or a string such as `"10 minutes ago"`.
            with_window: also return `sole_base_end`, which shows how much of the recovery window would be lost
                without this snapshot.

        Returns:
            The snapshot with the fields that `list` returns, and `manifest` as a JSON string.

        Raises:
            UnknownSnapshot, OutsideRecoveryWindow: the snapshot does not exist, or `at` is outside the recovery window.
            SeveralClusters: `latest` is ambiguous, because the repository contains snapshots of several lineages.
            AmbiguousLabel: the label was used more than once.

        Example:
            >>> coordinator.snapshots.get("latest").records
            2
        """
        call = rpc.Snapshots.Get(
            repository=repository,
            snapshot_id=snapshot_id,
            source_cluster=source_cluster,
            max_response_bytes=MESSAGE_BYTES,
            at=to_target(at),
            with_window=with_window,
        )
        return models.SnapshotDetails.from_proto(await self._call(call))

    async def find_id(self, snapshot_id: str, *, repository: str = "", source_cluster: str = "") -> str:
        """Return the full id for a short id, a label or `latest`, so that several calls refer to the same snapshot.

        Unlike `get`, this also finds a damaged or missing snapshot by its short id. It does not check that a snapshot
        with a full id exists.

        Args:
            snapshot_id: a snapshot id, a short id, a label, or `latest`.
            repository: the repository (default: the main repository).
            source_cluster: the name, id or id prefix of the snapshot's cluster (default: any cluster).

        Returns:
            The snapshot id.

        Raises:
            UnknownSnapshot: no snapshot matches.
            AmbiguousId, AmbiguousLabel, SeveralClusters: several snapshots match.

        Example:
            >>> coordinator.snapshots.find_id("latest") == coordinator.snapshots.get("latest").id
            True
        """
        call = rpc.Snapshots.Get(
            repository=repository,
            snapshot_id=snapshot_id,
            source_cluster=source_cluster,
            max_response_bytes=MESSAGE_BYTES,
            id_only=True,
        )
        return (await self._call(call)).summary.id

    async def verify(
        self,
        snapshot_id: str,
        *,
        repository: str = "",
        on_progress: Callable[[models.VerifyProgress], object] | None = None,
    ) -> models.VerifyProgress:
        """Read and check every object of a snapshot, and return the totals.

        Args:
            snapshot_id: the snapshot id, a short id, a label, or `latest`.
            repository: the repository name (default: the main repository).
            on_progress: called with each progress update. It runs in the client's event loop, and must not block.

        Returns:
            The final progress update, with `pages_done` and `bytes_read`.

        Raises:
            DamagedObject: the snapshot is damaged. The error identifies the first damaged object.

        Example:
            >>> coordinator.snapshots.verify("latest").done
            True
        """
        call = rpc.Snapshots.Verify(repository=repository, snapshot_id=snapshot_id)
        return await _read_to_end(stream_models(self._stream(call), models.VerifyProgress), on_progress)

    async def restore(
        self,
        snapshot_id: str,
        members: Mapping[int, str],
        *,
        repository: str = "",
        exclude_databases: Sequence[str] = (),
        exclude_indexes: Sequence[str] = (),
        exclude_users: bool = False,
        exclude_revocations: bool = False,
        staging: bool = False,
        standby: bool = False,
        at: datetime | str | RecoveryTarget | None = None,
        source_cluster: str = "",
        policy: str = "",
        on_progress: Callable[[models.RestoreProgress], object] | None = None,
    ) -> models.RestorePlan:
        """Create a new cluster by restoring a snapshot onto empty nodes that are waiting for a restore.

        If the restore fails, call this method again with the same arguments. The nodes keep the data that they already
        downloaded, and nodes that did not finish join the cluster that the other nodes formed. They load the same
        recovery point as those nodes, even if `latest`, `"end"` or `"10 minutes ago"` would now select a later one.

        Args:
            snapshot_id: the snapshot id, a short id, a label, or `latest`.
            members: the addresses of the new nodes, by node id.
            repository: the repository name (default: the configured repository that reaches furthest).
            exclude_databases: the databases to leave out.
            exclude_indexes: the indexes to leave out, each as `DATABASE/INDEX`.
            exclude_users: leave out the users and their tokens.
            exclude_revocations: also bring back the tokens, passwords, users and rights that were revoked later.
            staging: leave out the users, and reject nodes that trust a certificate authority of the original cluster.
            standby: create a read-only standby that follows the archive. By default, it starts at the archive's end.
            at: also restore the archived changes up to this point. Pass a timezone-aware `datetime`, or a string such
                as `"10 minutes ago"`, `"end"` or a log position.
            source_cluster: the name, id or id prefix of the snapshot's cluster (default: any cluster).
            policy: use only the repositories with snapshots of this policy. `latest` is then its newest snapshot.
            on_progress: called with each progress update. The first one carries the `plan`. It runs in the client's
                event loop, and must not block.

        Returns:
            The plan that was executed, with `snapshot_id`, the recovery `point`, and `with_users`.

        Raises:
            LaterChangesExist: `latest` would lose archived changes. Pass `at="end"`, or a snapshot id.
            RepositoryChoiceRequired: a repository that may contain newer data cannot be read. Pass `repository`.
            RestoreIncomplete: only some of the nodes finished. The error states whether the new cluster is serving.
            RestoreNodeUnreachable: the coordinator cannot connect to a node. Nothing was restored.
            RestoreDiffers: some nodes already completed an earlier restore with different arguments.

        Example:
            The nodes must be empty, so a node of a running cluster is rejected:

            >>> coordinator.snapshots.restore("latest", {1: client.admin.status(1).address})
            Traceback (most recent call last):
            quiesce.errors.NotAwaitingRestore: Cannot restore into node 1 at ... already contains data. ...
        """
        exclusions = arguments.build_message(
            RestoreExclusions,
            databases=exclude_databases,
            indexes=exclude_indexes,
            users=exclude_users,
            revocations=exclude_revocations,
        )
        request = _build_restore_request(
            snapshot_id,
            members,
            repository,
            exclusions,
            at,
            source_cluster=source_cluster,
            policy=policy,
            staging=staging,
            standby=standby,
        )
        plan = RestorePlan()
        async with contextlib.aclosing(self._stream(rpc.Snapshots.Restore.with_request(request))) as responses:
            async for progress in responses:
                plan.MergeFrom(progress.plan)
                # The nodes describe the restored state. Copy that in, as in the result of `plan_restore`.
                plan.point_manifest = progress.point_manifest or plan.point_manifest
                if on_progress is not None:
                    on_progress(models.RestoreProgress.from_proto(progress))
        return models.RestorePlan.from_proto(plan)

    async def plan_restore(
        self,
        snapshot_id: str,
        members: Mapping[int, str],
        *,
        repository: str = "",
        exclude_databases: Sequence[str] = (),
        exclude_indexes: Sequence[str] = (),
        exclude_users: bool = False,
        exclude_revocations: bool = False,
        staging: bool = False,
        standby: bool = False,
        at: datetime | str | RecoveryTarget | None = None,
        source_cluster: str = "",
        policy: str = "",
    ) -> models.RestorePlan:
        """Perform a dry run of `restore`: run the checks that do not need to read records, and return the plan.

        Args:
            snapshot_id: see `restore`.
            members: see `restore`.
            repository: see `restore`.
            exclude_databases: see `restore`.
            exclude_indexes: see `restore`.
            exclude_users: see `restore`.
            exclude_revocations: see `restore`.
            staging: see `restore`.
            standby: see `restore`.
            at: see `restore`.
            source_cluster: see `restore`.
            policy: see `restore`.

        Returns:
            The plan, with `snapshot_id`, the recovery `point`, and `with_users`.

        Raises:
            QuiesceError: `restore` would fail with this error.

        Example:
            The nodes must be empty, so a node of a running cluster is rejected:

            >>> coordinator.snapshots.plan_restore("latest", {1: client.admin.status(1).address})
            Traceback (most recent call last):
            quiesce.errors.NotAwaitingRestore: Cannot restore into node 1 at ... already contains data. ...
        """
        exclusions = arguments.build_message(
            RestoreExclusions,
            databases=exclude_databases,
            indexes=exclude_indexes,
            users=exclude_users,
            revocations=exclude_revocations,
        )
        request = _build_restore_request(
            snapshot_id,
            members,
            repository,
            exclusions,
            at,
            source_cluster=source_cluster,
            policy=policy,
            staging=staging,
            standby=standby,
        )
        return models.RestorePlan.from_proto(await self._stream_result(rpc.Snapshots.PlanRestore.with_request(request)))

    async def accept_loss(self, *, repository: str = "", dry_run: bool = False) -> models.OtherSnapshots:
        """Acknowledge a LineageConflict or a shortened recovery window.

        Args:
            repository: the repository name (default: the main repository).
            dry_run: report the result without changing anything.

        Returns:
            The `count` of snapshots that belong to other lineages, and their `cluster_ids`.

        Raises:
            RepositoryUnreachable: the repository cannot be reached.

        Example:
            >>> coordinator.snapshots.accept_loss(dry_run=True).count
            0
        """
        response = await self._call(rpc.Snapshots.AcceptLoss(repository=repository, dry_run=dry_run))
        return models.OtherSnapshots.from_proto(response)

    async def hand_over(
        self, source_cluster: str, *, repository: str = "", dry_run: bool = False
    ) -> models.OtherSnapshots:
        """Place another cluster's snapshots under the retention rules of this cluster's policies.

        Args:
            source_cluster: the name or id of the other cluster.
            repository: the repository name (default: the main repository).
            dry_run: report the result without changing anything.

        Returns:
            The `count` of affected snapshots, and their `policies`.

        Raises:
            UnknownSnapshot, SeveralClusters: `source_cluster` does not match exactly one other cluster with snapshots.
            NotAllowed: a snapshot belongs to another lineage, and the caller does not have the `purge` right.

        Example:
            The call fails if the repository contains no snapshots of that cluster:

            >>> coordinator.snapshots.hand_over("old-production", dry_run=True)
            Traceback (most recent call last):
            quiesce.errors.UnknownSnapshot: There is no snapshot of another cluster ...
        """
        call = rpc.Snapshots.HandOver(repository=repository, source_cluster=source_cluster, dry_run=dry_run)
        return models.OtherSnapshots.from_proto(await self._call(call))

    async def explain(self, snapshot_id: str, *, repository: str = "") -> models.SnapshotExplanation:
        """Explain why retention keeps a snapshot, or will remove it.

        Args:
            snapshot_id: the snapshot id, a short id, a label, or `latest`.
            repository: the repository name (default: the main repository).

        Returns:
            The snapshot's `policy`, and the `decision` with `keep` and `reasons`.

        Raises:
            UnknownSnapshot: there is no such snapshot.

        Example:
            >>> coordinator.snapshots.explain("latest").decision.keep
            True
        """
        response = await self._call(rpc.Snapshots.Explain(repository=repository, snapshot_id=snapshot_id))
        return models.SnapshotExplanation.from_proto(response)

    async def delete(self, snapshot_id: str, *, repository: str = "", force: bool = False) -> str:
        """Delete a snapshot.

        Args:
            snapshot_id: the snapshot id, a short id, or a label.
            repository: the repository name (default: the main repository).
            force: delete the snapshot even if it is the last one of its cluster or policy.

        Returns:
            The full id of the deleted snapshot.

        Raises:
            UnknownSnapshot: no snapshot has this id.
            SnapshotPinned: the snapshot is pinned, or is being read.
            LastSnapshot: it is the last undamaged snapshot of its cluster or its policy, and `force` is not set.
            NotAllowed: the deletion needs `force`, and the caller does not have the `purge` right.

        Example:
            >>> job = coordinator.backups.create(databases=["shop"]).wait()
            >>> coordinator.snapshots.delete(job.snapshot_id) == job.snapshot_id
            True
        """
        call = rpc.Snapshots.Delete(repository=repository, snapshot_id=snapshot_id, force=force)
        return (await self._call(call)).snapshot_id

    async def pin(self, snapshot_id: str, reason: str, *, by: str = "", repository: str = "") -> str:
        """Protect a snapshot from removal until it is unpinned, and return its id.

        Args:
            snapshot_id: the snapshot id, a short id, a label, or `latest`.
            reason: why the snapshot must be kept. Snapshot lists show this in the `pinned` field.
            by: who is requesting the pin.
            repository: the repository name (default: the main repository).

        Returns:
            The id of the snapshot.

        Raises:
            UnknownSnapshot, SnapshotBeingRemoved: the snapshot does not exist, or is being removed.

        Example:
            >>> snapshot_id = coordinator.snapshots.pin("latest", "yearly audit")
            >>> coordinator.snapshots.get(snapshot_id).pinned
            '...yearly audit...'
        """
        call = rpc.Snapshots.Pin(repository=repository, snapshot_id=snapshot_id, reason=reason, by=by)
        return (await self._call(call)).snapshot_id

    async def unpin(
        self, snapshot_id: str, *, repository: str = "", confirm: bool = False
    ) -> models.UnpinSnapshotResponse:
        """Remove all pins from a snapshot. Requires the `purge` right.

        If the coordinator pinned the snapshot because a database lost records, this accepts the loss.

        Args:
            snapshot_id: the snapshot id, a short id, or a label.
            repository: the repository name (default: the main repository).
            confirm: allow removing more than one pin.

        Returns:
            The number of removed `pins`, their `reasons`, the `accepted_losses`, and the full `snapshot_id`.

        Raises:
            RetentionNotConfirmed: the snapshot has several pins, and `confirm` is not set.
            NotAllowed: the caller does not have the `purge` right.

        Example:
            >>> snapshot_id = coordinator.snapshots.pin("latest", "before the upgrade")
            >>> coordinator.snapshots.unpin(snapshot_id, confirm=True).pins > 0
            True
        """
        response = await self._call(
            rpc.Snapshots.Unpin(repository=repository, snapshot_id=snapshot_id, confirm=confirm)
        )
        return models.UnpinSnapshotResponse.from_proto(response)

    async def list_repositories(
        self, repository: str = "", *, measure: bool = False
    ) -> builtins.list[models.RepositoryStatus]:
        """List the coordinator's repositories, with their expected and actual protection (encryption and locking).

        Args:
            repository: list only this repository (default: all repositories).
            measure: also count the stored bytes.

        Returns:
            The repositories, each with `name`, `address`, `expected` and `actual`.

        Raises:
            NotAllowed: the caller does not have the `monitor` right.

        Example:
            >>> [repository.name for repository in coordinator.snapshots.list_repositories()]
            ['default']
        """
        pages = await fetch_pages(self._call, rpc.Snapshots.ListRepositories(repository=repository, measure=measure))
        return [models.RepositoryStatus.from_proto(status) for page in pages for status in page.repositories]

    async def accept_repository(self, repository: str, actual: models.RepositoryProtection) -> models.RepositoryStatus:
        """Accept a change to a repository's identity or protection, so that the cluster expects it from now on.

        Args:
            repository: the repository name (default: the main repository).
            actual: the protection that you reviewed and accept, as reported by `list_repositories`.

        Returns:
            The new status of the repository.

        Raises:
            RepositoryChanged: the repository has changed again.
            LockPeriodTooShort: the coordinator's setting ``min_lock_days`` requires longer locks.

        Example:
            >>> [status] = coordinator.snapshots.list_repositories("default")
            >>> coordinator.snapshots.accept_repository(status.name, status.actual).expected == status.actual
            True
        """
        call = rpc.Snapshots.AcceptRepository(
            repository=repository, id=actual.id, encrypted=actual.encrypted, lock_days=actual.lock_days
        )
        return models.RepositoryStatus.from_proto(await self._call(call))


async def _read_to_end[ModelT: Model[Any]](
    stream: AsyncGenerator[ModelT], on_progress: Callable[[ModelT], object] | None
) -> ModelT:
    """Pass each progress update to `on_progress`, and return the last update."""
    async with contextlib.aclosing(stream):
        async for response in stream:
            if on_progress is not None:
                on_progress(response)
    return response


def _build_restore_request(
    snapshot_id: str,
    members: Mapping[int, str],
    repository: str,
    exclusions: RestoreExclusions,
    at: datetime | str | RecoveryTarget | None,
    *,
    source_cluster: str,
    policy: str,
    staging: bool,
    standby: bool,
) -> snapshots_pb2.RestoreSnapshotRequest:
    """Validate the arguments of `restore` or `plan_restore`, and build the request that both of them send."""
    if not isinstance(members, Mapping):
        raise arguments.build_argument_error("members", 'a dict such as {1: "10.0.0.1:7101"}', members)
    return arguments.build_message(
        snapshots_pb2.RestoreSnapshotRequest,
        repository=repository,
        snapshot_id=snapshot_id,
        members=[
            arguments.build_message(Member, node_id=node_id, address=address) for node_id, address in members.items()
        ],
        exclusions=exclusions,
        staging=staging,
        standby=standby,
        at=to_target(at),
        source_cluster=source_cluster,
        policy=policy,
    )
