"""The client for the snapshots in repositories."""

from __future__ import annotations

import builtins
import contextlib
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from datetime import datetime

from quiesce import models
from quiesce.client.calls import fetch_pages
from quiesce.client.coordinator.calls import ModelT, ServiceClient, stream_models
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import arguments
from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import to_target
from quiesce.rpc import methods_pb2 as rpc
from quiesce.v1 import snapshots_pb2
from quiesce.v1.node_pb2 import Member, RestoreExclusions
from quiesce.v1.recovery_target_pb2 import RecoveryTarget


class AsyncSnapshots(ServiceClient):
    """A client for the snapshots in repositories. An empty `repository` is the main repository."""

    _timeout_s = 60.0

    async def list(self, repository: str = "") -> builtins.list[models.SnapshotSummary]:
        """Return the snapshots in a repository.

        Args:
            repository: the name of the repository; empty: the main repository.

        Returns:
            The snapshots, each with `id`, `started`, `ended`, `databases`, `records`, `bytes_raw`, `policy`, `verified`
            (a time or None) and `pinned` (the reason, or empty).

        Raises:
            RepositoryUnreachable: the repository does not answer.

        Example:
            >>> newest = max(coordinator.snapshots.list(), key=lambda snapshot: snapshot.started)
            >>> newest.databases
            ['shop']
        """
        pages = await fetch_pages(self._call, rpc.Snapshots.List(repository=repository))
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
            snapshot_id: its id, or `latest` for the newest snapshot that contains all databases of a cluster.
            repository: the repository; empty: the main repository.
            source_cluster: the name of the snapshot's cluster, its id, or the beginning of that id; empty: any cluster.
            at: return the snapshot from which this state is restored, with `point`. It is a `datetime` with a time
                zone, or a string such as `"10 minutes ago"`.
            with_window: also return `sole_base_end`, which says what the recovery window loses with the snapshot.

        Returns:
            The snapshot with the fields that `list` returns, and `manifest` as a JSON string.

        Raises:
            UnknownSnapshot, OutsideRecoveryWindow: there is no such snapshot, or no such target.
            SeveralClusters: `latest` is ambiguous, because the repository has snapshots of several lineages.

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

    async def verify(
        self,
        snapshot_id: str,
        *,
        repository: str = "",
        on_progress: Callable[[models.VerifyProgress], object] | None = None,
    ) -> models.VerifyProgress:
        """Read and check every object of a snapshot, and return the totals.

        Args:
            snapshot_id: the id of the snapshot, or `latest`.
            repository: the name of the repository; empty: the main repository.
            on_progress: called with each report. It runs in the event loop of the client, and must not block.

        Returns:
            The last report, with `pages_done` and `bytes_read`.

        Raises:
            DamagedObject: it names the first damaged object.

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
        staging: bool = False,
        standby: bool = False,
        until: str | ChangePosition | None = None,
        on_progress: Callable[[models.RestoreProgress], object] | None = None,
    ) -> models.RestorePlan:
        """Restore a snapshot into nodes that were started for a restore, and return the plan that was followed.

        The nodes form a new cluster. After a failure, call this again with the same arguments. The nodes keep what
        they have downloaded, and those that have not finished join the cluster of the others.

        Args:
            snapshot_id: the id of the snapshot, or `latest`.
            members: the address of each new node, by its id.
            repository: the name of the repository; empty: the main repository.
            exclude_databases: the databases to leave out.
            exclude_indexes: the indexes to leave out, each as `DATABASE/INDEX`.
            exclude_users: leave out the users and their tokens.
            staging: leave out the users, and refuse nodes that trust a certificate authority of the snapshot's cluster.
            standby: the new cluster follows the archive, and refuses writes.
            until: also restore the archived changes up to this log position. `get` with `at` returns it as
                `point.position`.
            on_progress: called with each report. It runs in the event loop of the client, and must not block.

        Returns:
            The plan, which says whether the new cluster has the users of the snapshot.

        Raises:
            RestoreIncomplete: only some nodes have finished. The error says whether their cluster serves.
            RestoreNodeUnreachable: the coordinator cannot connect to a node. Nothing was restored.
            RestoreDiffers: some nodes have finished an earlier restore, with other arguments.

        Example:
            The nodes must be empty, so those of a running cluster are refused:

            >>> coordinator.snapshots.restore("latest", {1: client.admin.status(1).address})
            Traceback (most recent call last):
            quiesce.errors.QuiesceError: Node 1 at ... already holds data. ...
        """
        exclusions = arguments.build_message(
            RestoreExclusions, databases=exclude_databases, indexes=exclude_indexes, users=exclude_users
        )
        request = _build_restore_request(
            snapshot_id, members, repository, exclusions, until, staging=staging, standby=standby
        )
        stream = stream_models(self._stream(rpc.Snapshots.Restore.with_request(request)), models.RestoreProgress)
        last = (await _read_to_end(stream, on_progress)).proto
        last.plan.point_manifest = last.point_manifest
        return models.RestorePlan.from_proto(last.plan)

    async def plan_restore(
        self,
        snapshot_id: str,
        members: Mapping[int, str],
        *,
        repository: str = "",
        exclude_databases: Sequence[str] = (),
        exclude_indexes: Sequence[str] = (),
        exclude_users: bool = False,
        staging: bool = False,
        standby: bool = False,
        until: str | ChangePosition | None = None,
    ) -> models.RestorePlan:
        """Make the checks of `restore` that read no records, and return its plan. This changes nothing.

        Args:
            snapshot_id: as in `restore`.
            members: as in `restore`.
            repository: as in `restore`.
            exclude_databases: as in `restore`.
            exclude_indexes: as in `restore`.
            exclude_users: as in `restore`.
            staging: as in `restore`.
            standby: as in `restore`.
            until: as in `restore`.

        Returns:
            The plan, which says whether the new cluster would have the users of the snapshot.

        Raises:
            QuiesceError: `restore` would be refused with this error.

        Example:
            The nodes must be empty, so those of a running cluster are refused:

            >>> coordinator.snapshots.plan_restore("latest", {1: client.admin.status(1).address})
            Traceback (most recent call last):
            quiesce.errors.QuiesceError: Node 1 at ... already holds data. ...
        """
        exclusions = arguments.build_message(
            RestoreExclusions, databases=exclude_databases, indexes=exclude_indexes, users=exclude_users
        )
        request = _build_restore_request(
            snapshot_id, members, repository, exclusions, until, staging=staging, standby=standby
        )
        return models.RestorePlan.from_proto(await self._call(rpc.Snapshots.PlanRestore.with_request(request)))

    async def accept_loss(self, *, repository: str = "", dry_run: bool = False) -> models.OtherSnapshots:
        """Accept a LineageConflict or a shortened recovery window. Return the snapshots of other lineages.

        Args:
            repository: the name of the repository; empty: the main repository.
            dry_run: only report, and change nothing.

        Returns:
            The `count` of those snapshots, and their `cluster_ids`.

        Raises:
            RepositoryUnreachable: the repository does not answer.

        Example:
            >>> coordinator.snapshots.accept_loss(dry_run=True).count
            0
        """
        response = await self._call(rpc.Snapshots.AcceptLoss(repository=repository, dry_run=dry_run))
        return models.OtherSnapshots.from_proto(response)

    async def hand_over(
        self, source_cluster: str, *, repository: str = "", dry_run: bool = False
    ) -> models.OtherSnapshots:
        """Let the policies of the cluster apply their rules to the snapshots of another cluster, and return these.

        Args:
            source_cluster: the name or the id of the other cluster.
            repository: the name of the repository; empty: the main repository.
            dry_run: only report, and change nothing.

        Returns:
            The `count` of those snapshots, and their `policies`.

        Raises:
            UnknownSnapshot, SeveralClusters: `source_cluster` does not mean exactly one other cluster with snapshots.
            NotAllowed: a snapshot is outside the lineage of this cluster, and the caller lacks the right `purge`.

        Example:
            This repository has no snapshots of another cluster:

            >>> coordinator.snapshots.hand_over("old-production", dry_run=True)
            Traceback (most recent call last):
            quiesce.errors.UnknownSnapshot: There is no snapshot of another cluster ...
        """
        call = rpc.Snapshots.HandOver(repository=repository, source_cluster=source_cluster, dry_run=dry_run)
        return models.OtherSnapshots.from_proto(await self._call(call))

    async def explain(self, snapshot_id: str, *, repository: str = "") -> models.SnapshotExplanation:
        """Return why a snapshot is kept or will be removed.

        Args:
            snapshot_id: the id of the snapshot, or `latest`.
            repository: the name of the repository; empty: the main repository.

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

    async def delete(self, snapshot_id: str, *, repository: str = "", force: bool = False) -> None:
        """Remove a snapshot.

        Args:
            snapshot_id: the id of the snapshot, or `latest`.
            repository: the name of the repository; empty: the main repository.
            force: also delete the last snapshot of a cluster or a policy.

        Raises:
            UnknownSnapshot: no snapshot has this id.
            SnapshotPinned: the snapshot is pinned, or is being read.
            LastSnapshot: it is the last undamaged snapshot of its cluster or its policy, and `force` is not set.
            NotAllowed: the deletion needs `force`, and the caller lacks the right `purge`.

        Example:
            >>> job = coordinator.backups.create(databases=["shop"]).wait()
            >>> coordinator.snapshots.delete(job.snapshot_id)
        """
        await self._call(rpc.Snapshots.Delete(repository=repository, snapshot_id=snapshot_id, force=force))

    async def pin(self, snapshot_id: str, reason: str, *, by: str = "", repository: str = "") -> str:
        """Protect a snapshot from removal until it is unpinned, and return its id.

        Args:
            snapshot_id: the id of the snapshot, or `latest`.
            reason: why the snapshot must stay. Lists show it as `pinned`.
            by: who asks for the pin.
            repository: the name of the repository; empty: the main repository.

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

    async def unpin(self, snapshot_id: str, *, repository: str = "") -> int:
        """Remove the pins that `pin` has added to a snapshot, and return their number. Needs the right `purge`.

        Args:
            snapshot_id: the id of the snapshot, or `latest`.
            repository: the name of the repository; empty: the main repository.

        Returns:
            The number of removed pins.

        Raises:
            NotAllowed: the caller lacks the right `purge`.

        Example:
            >>> snapshot_id = coordinator.snapshots.pin("latest", "before the upgrade")
            >>> coordinator.snapshots.unpin(snapshot_id) > 0
            True
        """
        return (await self._call(rpc.Snapshots.Unpin(repository=repository, snapshot_id=snapshot_id))).pins

    async def list_repositories(
        self, repository: str = "", *, measure: bool = False
    ) -> builtins.list[models.RepositoryStatus]:
        """Return the expected and the actual protection of one repository of the coordinator; empty: of all.

        Args:
            repository: the name of one repository; empty: all.
            measure: also count the stored bytes.

        Returns:
            The repositories, each with `name`, `address`, `expected` and `actual`.

        Raises:
            NotAllowed: the caller lacks the right `monitor`.

        Example:
            >>> [repository.name for repository in coordinator.snapshots.list_repositories()]
            ['default']
        """
        pages = await fetch_pages(self._call, rpc.Snapshots.ListRepositories(repository=repository, measure=measure))
        return [models.RepositoryStatus.from_proto(status) for page in pages for status in page.repositories]

    async def accept_repository(self, repository: str, actual: models.RepositoryProtection) -> models.RepositoryStatus:
        """Make the cluster remember a changed repository. `actual` comes from `list_repositories`.

        Args:
            repository: the name of the repository; empty: the main repository.
            actual: the protection that you have checked and accept.

        Returns:
            The new status of the repository.

        Raises:
            RepositoryChanged: the repository has changed again.

        Example:
            >>> [status] = coordinator.snapshots.list_repositories("default")
            >>> coordinator.snapshots.accept_repository(status.name, status.actual).expected == status.actual
            True
        """
        call = rpc.Snapshots.AcceptRepository(
            repository=repository, id=actual.id, encrypted=actual.encrypted, lock_days=actual.lock_days
        )
        return models.RepositoryStatus.from_proto(await self._call(call))


async def _read_to_end(stream: AsyncGenerator[ModelT, None], on_progress: Callable[[ModelT], object] | None) -> ModelT:
    """Read a stream of progress, and return its last message."""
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
    until: str | ChangePosition | None,
    *,
    staging: bool,
    standby: bool,
) -> snapshots_pb2.RestoreSnapshotRequest:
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
        until=None if until is None else ChangePosition.parse(str(until)).to_message(),
    )
