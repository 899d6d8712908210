"""The services of a coordinator: backups, snapshots, policies, retention, drills, imports and exports."""

from __future__ import annotations

import builtins
import contextlib
import json
import logging
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask

from quiesce import reasons
from quiesce.client.calls import fetch_pages
from quiesce.client.coordinator.calls import ServiceClient
from quiesce.client.coordinator.jobs import AsyncJobClient, AsyncJobHandle
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import arguments
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.records.recovery_target import to_target
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import Idempotency, ResponseT
from quiesce.v1 import drill_pb2, snapshot_pb2
from quiesce.v1.backup_pb2 import DRAIN_AUTO, BackupCandidate, Drain
from quiesce.v1.change_pb2 import Replication
from quiesce.v1.job_pb2 import JOB_KIND_BACKUP, JOB_KIND_DRILL
from quiesce.v1.node_pb2 import Member, RepositoryProtection, RestoreExclusions, RestorePlan, RestoreProgress
from quiesce.v1.orientdb_pb2 import ExportResponse, ImportHeader, ImportResponse, ImportSettings
from quiesce.v1.policy_pb2 import NextRun, Policy, PolicySpec
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce.v1.retention_pb2 import ApplyRetentionResponse, CollectGarbageResponse, RetentionDecision
from quiesce.v1.snapshot_pb2 import SnapshotDetails, SnapshotExplanation, SnapshotSummary, VerifyProgress
from quiesce.v1.standby_pb2 import PromoteResponse

_log = logging.getLogger(__name__)


class AsyncBackups(AsyncJobClient):
    """A client for the backups of a coordinator."""

    _kind = JOB_KIND_BACKUP

    async def create(
        self,
        *,
        repository: str = "",
        databases: Sequence[str] = (),
        node_id: int = 0,
        lease_ms: int = 0,
        rate_limit: int = 0,
        cluster_id: str = "",
        drain: Drain.ValueType = DRAIN_AUTO,
        create_repository: bool = False,
        full: bool = False,
    ) -> AsyncJobHandle:
        """Start a backup, and return as soon as the cluster has recorded the job.

        The backup continues if your program ends. Call `wait` on the result to learn whether it succeeds::

            snapshot_id = coordinator.backups.create().wait().snapshot_id

        Args:
            repository: the target repository; empty: the main repository.
            databases: the databases to back up; empty: all.
            node_id: the replica to read; 0: the coordinator chooses.
            lease_ms: how long the replica may stay drained without a renewal; 0: the coordinator's default.
            rate_limit: the maximum number of bytes read per second; 0: no limit.
            cluster_id: refuse the backup if the coordinator belongs to another cluster; empty: no check.
            drain: whether to drain the replica (default: only if the cluster can spare one).
            create_repository: create the repository even if it held snapshots of this cluster before.
            full: read and upload all records, and share no object with other snapshots.

        Raises:
            InvalidRequest, WrongCluster, LeaseInUse, ...: no job was started. Errors that the job finds, such as
                ClusterDegraded or RepositoryUnusable, are raised by `wait`.
        """
        call = rpc.Backups.Create(
            repository=repository,
            databases=databases,
            node_id=node_id,
            lease_ms=lease_ms,
            rate_limit=rate_limit,
            cluster_id=cluster_id,
            drain=drain,
            create_repository=create_repository,
            full=full,
        )
        return await self._start_job(call)

    async def preview(
        self, *, databases: Sequence[str] = (), node_id: int = 0, drain: Drain.ValueType = DRAIN_AUTO
    ) -> builtins.list[BackupCandidate]:
        """Return the replicas in the order in which a backup would choose them now, with the reasons.

        Raises:
            LeaseInUse, ClusterDegraded, UnknownNode, ...: a backup would be refused.
        """
        preview = await self._call(rpc.Backups.Preview(databases=databases, node_id=node_id, drain=drain))
        return [*preview.candidates]


class AsyncSnapshots(ServiceClient):
    """A client for the snapshots in repositories. An empty `repository` is the main repository."""

    _timeout_s = 60.0

    async def list(self, repository: str = "") -> builtins.list[SnapshotSummary]:
        """Return the snapshots in a repository."""
        pages = await fetch_pages(self._call, rpc.Snapshots.List(repository=repository))
        return [snapshot for page in pages for snapshot in page.snapshots]

    async def get(
        self,
        snapshot_id: str,
        *,
        repository: str = "",
        source_cluster: str = "",
        at: RecoveryTarget | str | None = None,
        with_window: bool = False,
    ) -> SnapshotDetails:
        """Return one snapshot with its manifest.

        Args:
            snapshot_id: its id, or `latest` for the newest snapshot that contains all databases of a cluster.
            repository: the repository; empty: the main repository.
            source_cluster: the name of the snapshot's cluster, its id, or the beginning of that id; empty: any cluster.
            at: return the snapshot from which this target is restored, with `point`. A text is as for `--at`.
            with_window: also return `sole_base_end_ms`, which says what the recovery window loses with the snapshot.

        Raises:
            UnknownSnapshot, OutsideRecoveryWindow: there is no such snapshot, or no such target.
            SeveralClusters: `latest` is ambiguous, because the repository has snapshots of several lineages.
        """
        call = rpc.Snapshots.Get(
            repository=repository,
            snapshot_id=snapshot_id,
            source_cluster=source_cluster,
            max_response_bytes=MESSAGE_BYTES,
            at=to_target(at),
            with_window=with_window,
        )
        return await self._call(call)

    async def verify(
        self, snapshot_id: str, *, repository: str = "", on_progress: Callable[[VerifyProgress], None] | None = None
    ) -> VerifyProgress:
        """Read and check every object of a snapshot, and return the totals.

        `on_progress` is called with each report. It runs in the event loop of the client, and must not block.

        Raises:
            DamagedObject: it names the first damaged object.
        """
        call = rpc.Snapshots.Verify(repository=repository, snapshot_id=snapshot_id)
        return await _read_to_end(self._stream(call), on_progress)

    async def restore(
        self,
        snapshot_id: str,
        members: Mapping[int, str],
        *,
        repository: str = "",
        exclusions: RestoreExclusions | None = None,
        staging: bool = False,
        standby: bool = False,
        until: ChangePosition | None = None,
        on_progress: Callable[[RestoreProgress], None] | None = None,
    ) -> RestorePlan:
        """Restore a snapshot into nodes that were started for a restore, and return the plan that was followed.

        The nodes form a new cluster. `on_progress` is called with each report of a node, as in `verify`.

        `members` contains the address of each node by its id. `exclusions` names what to leave out. With `staging`,
        the users are left out, and nodes that trust a certificate authority of the snapshot's cluster are refused.
        With `until`, the archived changes up to this position are restored, too: `get` finds it for a time.
        With `standby`, the new cluster then follows the archive, and refuses writes.

        After a failure, call this again with the same arguments. The nodes keep what they have downloaded, and those
        that have not finished join the cluster of the others.

        Raises:
            RestoreIncomplete: only some nodes have finished. The error says whether their cluster serves.
            RestoreNodeUnreachable: the coordinator cannot connect to a node. Nothing was restored.
            RestoreDiffers: some nodes have finished an earlier restore, with other arguments.
        """
        request = _build_restore_request(
            snapshot_id, members, repository, exclusions, until, staging=staging, standby=standby
        )
        last = await _read_to_end(self._stream(rpc.Snapshots.Restore.with_request(request)), on_progress)
        last.plan.point_manifest = last.point_manifest
        return last.plan

    async def plan_restore(
        self,
        snapshot_id: str,
        members: Mapping[int, str],
        *,
        repository: str = "",
        exclusions: RestoreExclusions | None = None,
        staging: bool = False,
        standby: bool = False,
        until: ChangePosition | None = None,
    ) -> RestorePlan:
        """Make the checks of `restore` that read no records, and return its plan. This changes nothing."""
        request = _build_restore_request(
            snapshot_id, members, repository, exclusions, until, staging=staging, standby=standby
        )
        return await self._call(rpc.Snapshots.PlanRestore.with_request(request))

    async def accept_loss(self, *, repository: str = "", dry_run: bool = False) -> snapshot_pb2.OtherSnapshots:
        """Accept a LineageConflict or a shortened recovery window. Return the snapshots of other lineages."""
        return await self._call(rpc.Snapshots.AcceptLoss(repository=repository, dry_run=dry_run))

    async def hand_over(
        self, source_cluster: str, *, repository: str = "", dry_run: bool = False
    ) -> snapshot_pb2.OtherSnapshots:
        """Let the policies of the cluster apply their rules to the snapshots of another cluster, and return these.

        Raises:
            UnknownSnapshot, SeveralClusters: `source_cluster` does not mean exactly one other cluster with snapshots.
            NotAllowed: a snapshot is outside the lineage of this cluster, and the caller lacks the right `purge`.
        """
        call = rpc.Snapshots.HandOver(repository=repository, source_cluster=source_cluster, dry_run=dry_run)
        return await self._call(call)

    async def explain(self, snapshot_id: str, *, repository: str = "") -> SnapshotExplanation:
        """Return why a snapshot is kept or will be removed. Raises UnknownSnapshot."""
        return await self._call(rpc.Snapshots.Explain(repository=repository, snapshot_id=snapshot_id))

    async def delete(self, snapshot_id: str, *, repository: str = "", force: bool = False) -> None:
        """Remove a snapshot.

        Raises:
            UnknownSnapshot: no snapshot has this id.
            SnapshotPinned: the snapshot is pinned, or is being read.
            LastSnapshot: it is the last undamaged snapshot of its cluster or its policy, and `force` is not set.
            NotAllowed: the deletion needs `force`, and the caller lacks the right `purge`.
        """
        await self._call(rpc.Snapshots.Delete(repository=repository, snapshot_id=snapshot_id, force=force))

    async def pin(self, snapshot_id: str, reason: str, *, by: str = "", repository: str = "") -> str:
        """Protect a snapshot from removal until it is unpinned, and return its id.

        Raises:
            UnknownSnapshot, SnapshotBeingRemoved: the snapshot does not exist, or is being removed.
        """
        call = rpc.Snapshots.Pin(repository=repository, snapshot_id=snapshot_id, reason=reason, by=by)
        return (await self._call(call)).snapshot_id

    async def unpin(self, snapshot_id: str, *, repository: str = "") -> int:
        """Remove the pins that `pin` has added to a snapshot, and return their number. Needs the right `purge`."""
        return (await self._call(rpc.Snapshots.Unpin(repository=repository, snapshot_id=snapshot_id))).pins

    async def list_repositories(
        self, repository: str = "", *, measure: bool = False
    ) -> builtins.list[snapshot_pb2.RepositoryStatus]:
        """Return the expected and the actual protection of one repository of the coordinator; empty: of all.

        With `measure`, also return the stored bytes.
        """
        pages = await fetch_pages(self._call, rpc.Snapshots.ListRepositories(repository=repository, measure=measure))
        return [status for page in pages for status in page.repositories]

    async def accept_repository(self, repository: str, actual: RepositoryProtection) -> snapshot_pb2.RepositoryStatus:
        """Make the cluster remember a changed repository. `actual` comes from `list_repositories`.

        Raises:
            RepositoryChanged: the repository has changed again.
        """
        call = rpc.Snapshots.AcceptRepository(
            repository=repository, id=actual.id, encrypted=actual.encrypted, lock_days=actual.lock_days
        )
        return await self._call(call)


class AsyncPolicies(ServiceClient):
    """A client for the policies of a coordinator. Methods raise UnknownPolicy if no policy has the given name."""

    async def create(self, spec: PolicySpec) -> Policy:
        """Create a policy.

        Raises:
            PolicyExists: a policy with this name exists.
            InvalidRequest: a setting is invalid.
            UnknownDatabase: a database does not exist.
        """
        return await self._call(rpc.Policies.Create(spec=spec))

    async def update(self, name: str, spec: PolicySpec, fields: Sequence[str]) -> Policy:
        """Change some settings of a policy. The other settings and the event log stay.

        Args:
            name: the name of the policy.
            spec: the new values.
            fields: the settings to change, as paths in PolicySpec, such as `databases` or `schedule.cron`.

        Raises:
            InvalidRequest: a setting is invalid.
            UnknownDatabase: a database does not exist.
        """
        mask = arguments.build_message(FieldMask, paths=arguments.check_list("fields", fields, "names of fields"))
        return await self._call(rpc.Policies.Update(name=name, spec=spec, fields=mask))

    async def list(self) -> builtins.list[Policy]:
        """Return all policies, ordered by name, without their event logs."""
        pages = await fetch_pages(self._call, rpc.Policies.List())
        return [policy for page in pages for policy in page.policies]

    async def get(self, name: str) -> Policy:
        """Return one policy."""
        return await self._call(rpc.Policies.Get(name=name))

    async def pause(self, name: str) -> Policy:
        """Pause a policy. It starts no further runs."""
        return await self._call(rpc.Policies.Pause(name=name))

    async def resume(self, name: str) -> Policy:
        """Resume a paused policy."""
        return await self._call(rpc.Policies.Resume(name=name))

    async def run(self, name: str) -> Policy:
        """Start a run now, or after the current run has ended."""
        return await self._call(rpc.Policies.Run(name=name))

    async def delete(self, name: str) -> None:
        """Delete a policy. Its snapshots stay."""
        await self._call(rpc.Policies.Delete(name=name))

    async def list_next_runs(self, name: str = "", *, count: int = 10, since_ms: int = 0) -> builtins.list[NextRun]:
        """Return the times of the next runs, the earliest first.

        With `since_ms`, in Unix milliseconds, the list begins with the runs that were due after this time.
        """
        response = await self._call(rpc.Policies.ListNextRuns(name=name, count=count, since_ms=since_ms))
        return [*response.runs]


class AsyncRetention(ServiceClient):
    """A client for the retention of snapshots. An empty `repository` is the main repository."""

    _timeout_s = 60.0

    async def plan(self, policy: str, *, after_next_run: bool = False) -> builtins.list[RetentionDecision]:
        """Return what a policy's rules would keep and remove now, the newest snapshot first. Raises UnknownPolicy.

        With `after_next_run`, it is what they will do after the next scheduled backup.
        """
        pages = await fetch_pages(self._call, rpc.Retention.Plan(policy=policy, after_next_run=after_next_run))
        return [decision for page in pages for decision in page.decisions]

    async def apply(self, policy: str) -> ApplyRetentionResponse:
        """Remove the snapshots that the rules of a policy do not keep. Raises UnknownPolicy."""
        return await self._call(rpc.Retention.Apply(policy=policy))

    async def collect(
        self, *, repository: str = "", dry_run: bool = False, grace_ms: int | None = None
    ) -> CollectGarbageResponse:
        """Remove objects that no snapshot has referenced during the grace period."""
        return await self._call(rpc.Retention.Collect(repository=repository, dry_run=dry_run, grace_ms=grace_ms))


class AsyncStandby(ServiceClient):
    """A client for switchover and failover. After any error, a call can be repeated."""

    _timeout_s = 60.0

    async def expect(self, count: int = 1) -> None:
        """Declare on the primary how many standbys must report to it. 0 ends the reports and their alarms."""
        await self._call(rpc.Standby.Expect(count=count))

    async def demote(
        self, *, force: bool = False, wait_s: float = 60.0, on_warning: Callable[[str], object] = _log.warning
    ) -> str:
        """Wait until a standby has caught up, make the primary refuse writes, and return the token for `promote`.

        Args:
            force: stop the writes without that check.
            wait_s: the maximum time for the check, during which writes continue.
            on_warning: gets a sentence for each standby that is not ready, or if none could be checked.

        Raises:
            SwitchoverNotReady: no standby has caught up. If none is declared: a repository lacks changes.
            RoleChangeRefused: the cluster is a standby, or has no continuous backup.
        """
        wait_ms = max(round(arguments.to_seconds("wait_s", wait_s) * 1000), 1)
        response = await self._call(rpc.Standby.Demote(force=force, wait_ms=wait_ms), extra_s=wait_s)
        for warning in response.warnings:
            on_warning(warning)
        return str(WatchToken.from_message(response.token))

    async def cancel_demotion(self, *, force: bool = False) -> Replication:
        """Make a demoted cluster accept writes again. Raises StandbyWasPromoted, unless `force` is set."""
        return await self._call(rpc.Standby.CancelDemotion(force=force))

    async def promote(
        self,
        after: str = "",
        *,
        force: bool = False,
        without_catch_up: bool = False,
        allow_obsolete: bool = False,
        dry_run: bool = False,
        wait_s: float = 60.0,
    ) -> PromoteResponse:
        """Make a standby accept writes.

        Args:
            after: for a switchover, the token of `demote`.
            force: for a failover. Writes that are in no readable repository are lost.
            without_catch_up: with `force`, also give up the changes that the standby has not applied.
            allow_obsolete: with `force`, promote even if another cluster has replaced the primary.
            dry_run: with `force`, only look into the repositories, and return the `warnings`.
            wait_s: the maximum time to catch up.

        Raises:
            StandbyObsolete: another standby was promoted, or the primary was restored.
            StandbyNotReady: it has not caught up, or cannot read the end of the archive.
            RoleChangeRefused, StandbyWasPromoted: the token is wrong or cancelled, or another standby has used it.
        """
        if after and force:
            raise arguments.build_argument_error("after", "empty with `force`", after)
        call = rpc.Standby.Promote(
            force=force,
            without_catch_up=without_catch_up,
            allow_obsolete=allow_obsolete,
            dry_run=dry_run,
            wait_ms=round(arguments.to_seconds("wait_s", wait_s) * 1000),
        )
        if after:
            call.request.after.CopyFrom(WatchToken(after).to_message())
        # A failover also waits for repositories that do not answer.
        return await self._call(call, extra_s=2 * wait_s)


class AsyncDrills(AsyncJobClient):
    """A client for the restore drills of a coordinator."""

    _kind = JOB_KIND_DRILL

    async def run(
        self,
        snapshot_id: str = "",
        *,
        repository: str = "",
        policy: str = "",
        assertions: Sequence[drill_pb2.Assertion] = (),
    ) -> AsyncJobHandle:
        """Start a restore drill, and return as soon as the cluster has recorded the job. `wait` gives its result.

        Args:
            snapshot_id: the snapshot to restore; empty: the newest.
            repository: the repository of the snapshot; empty: the main repository.
            policy: restore the newest snapshot of this policy instead. The result is recorded with the policy.
            assertions: queries that must be true in the restored data. Each needs the right `read` in its database.

        Raises:
            DrillRunning, NoSpaceForDrill, UnknownSnapshot, UnknownPolicy: the drill was refused.
            DrillFailed, DamagedObject: raised by `wait` if the snapshot did not pass the drill.
        """
        call = rpc.Drills.Run(snapshot_id=snapshot_id, repository=repository, policy=policy, assertions=assertions)
        if not policy:
            call.idempotency = Idempotency.IDEMPOTENT
        return await self._start_job(call)


class AsyncOrientDbFiles(ServiceClient):
    """A client for imports and exports through a coordinator."""

    _idle_s = 700.0

    async def import_file(
        self,
        path: Path,
        database: str,
        settings: ImportSettings | None = None,
        *,
        on_progress: Callable[[ImportResponse], None] | None = None,
    ) -> dict[str, Any]:
        """Send a file, wait for its import, and return the report, as `quiesce import --output json` shows it.

        `on_progress` is called with each answer of the coordinator. It runs in the event loop of the client, and must
        not block. Cancelling the call cancels the import, and removes what was already imported.

        Raises:
            FileUnusable: the file cannot be read.
            SpoolFull: the coordinator runs too many imports and exports, or the file is too large for it.
            QuiesceError: the errors of `quiesce_core.orientdb.import_database`.
        """
        header = ImportHeader(database=database, file_name=str(path), settings=settings)
        report = b""
        async with contextlib.aclosing(self._upload(path, rpc.OrientDbFiles.Import(header=header))) as responses:
            async for response in responses:
                # A large report comes in several parts.
                report += response.report
                if on_progress is not None:
                    on_progress(response)
        if not report:
            raise reasons.import_export_failed(detail="the coordinator sent no report")
        return dict(json.loads(report))

    def export(self, database: str, *, plain: bool = False) -> AsyncGenerator[ExportResponse, None]:
        """Yield the progress of an export, then the bytes of the file, then the report.

        Raises:
            QuiesceError: the errors of `quiesce_core.orientdb.export_database`, and SpoolFull.
        """
        return self._stream(rpc.OrientDbFiles.Export(database=database, plain=plain))


async def _read_to_end(
    stream: AsyncGenerator[ResponseT, None], on_progress: Callable[[ResponseT], None] | None
) -> ResponseT:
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
    exclusions: RestoreExclusions | None,
    until: ChangePosition | None,
    *,
    staging: bool,
    standby: bool,
) -> snapshot_pb2.RestoreSnapshotRequest:
    if not isinstance(members, Mapping):
        raise arguments.build_argument_error("members", 'a dict such as {1: "10.0.0.1:7101"}', members)
    return arguments.build_message(
        snapshot_pb2.RestoreSnapshotRequest,
        repository=repository,
        snapshot_id=snapshot_id,
        members=[
            arguments.build_message(Member, node_id=node_id, address=address) for node_id, address in members.items()
        ],
        exclusions=exclusions,
        staging=staging,
        standby=standby,
        until=until and until.to_message(),
    )
