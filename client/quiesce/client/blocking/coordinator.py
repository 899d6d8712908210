# Written by `make generate` from the asynchronous clients and base.py. Change it there.
"""The blocking client of a coordinator."""

from __future__ import annotations

import builtins
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

from quiesce import models
from quiesce.client.blocking import base
from quiesce.client.coordinator.backups import AsyncBackups, AsyncDrills, BackupRequest
from quiesce.client.coordinator.client import AsyncCoordinator
from quiesce.client.coordinator.orientdb_files import AsyncOrientDbFiles
from quiesce.client.coordinator.policies import AsyncPolicies, AsyncRetention, PolicySettings
from quiesce.client.coordinator.recoveries import AsyncRecoveries, ConflictRule
from quiesce.client.coordinator.restore_points import AsyncRestorePoints
from quiesce.client.coordinator.snapshot_records import ServedDatabase
from quiesce.client.coordinator.snapshots import AsyncSnapshots
from quiesce.client.coordinator.standby import AsyncStandby, _log
from quiesce.records import RID
from quiesce.records.arguments import Duration
from quiesce.rpc.credentials import TokenSource
from quiesce.v1.changes_pb2 import StatementPeriod
from quiesce.v1.policies_pb2 import PolicySpec

if TYPE_CHECKING:
    from quiesce.v1.recovery_target_pb2 import RecoveryTarget


class Coordinator(base.BlockingClient[AsyncCoordinator]):
    """A client for the coordinators of a cluster. It connects on first use and finds the leading coordinator.

    Results are dicts whose keys can also be read as attributes; `quiesce.models` lists their fields. Times are
    timezone-aware `datetime` objects. Duration arguments accept a `timedelta` or a number of seconds.

    States are strings such as `"succeeded"`, and an unset time is None. A result's `proto` is its protobuf message.

    A job continues on the coordinator if your program exits. If no coordinator can be reached for the client's timeout,
    `wait` raises FailedAfterChange, because the job continues when a coordinator returns. A dry run of a recovery
    creates no job, so it is aborted if the coordinator fails.

    Attributes:
        backups: takes backups, and lists their jobs.
        restore_points: names the current state in the archive, or waits until the latest writes are archived.
        snapshots: lists, verifies, pins, deletes and restores the snapshots that backups create.
        policies: schedules backups, with their retention rules.
        retention: previews and applies those rules.
        drills: tests that snapshots can be restored.
        recoveries: brings earlier data back into the running cluster, and undoes statements.
        snapshot_records: queries earlier data, and lists the history of changes.
        standby: switches over or fails over to a standby cluster.
        orientdb_files: imports and exports OrientDB's files.

    Example:
        >>> with Coordinator(coordinator_address) as coordinator:
        ...     coordinator.policies.get("nightly").paused
        False
    """

    def __init__(
        self,
        url: str | Sequence[str],
        *,
        ca: str | Path | None = None,
        token: TokenSource | None = None,
        insecure: bool | None = None,
        verify_host: bool | None = None,
        timeout: Duration | None = None,
        repository_wait: Duration = 0,
    ) -> None:
        """Create a client.

        Args:
            url: a connection URL, such as `quiesce://db1:7100,db2:7100?ca=ca.crt`, or just the coordinator addresses.
                The default port is 7100. The URL options are `ca`, `token`, `insecure`, `verify_host` and `timeout`.
                A database name and the other client options are accepted but ignored.
            ca: the path to the cluster's CA certificate, which enables TLS. See AsyncClient for the defaults.
            token: a user's token, or a function that returns the current token.
            insecure: if `ca` is not set, connect without TLS, even to remote hosts, and ignore the default credentials.
            verify_host: verify the host name of each address, against `ca` or the system's CAs. See AsyncClient.
            timeout: the time limit for a call, including retries (default: 60 seconds). A job, an import or another
                call that reports its progress may take any time, and there it limits the time without a response.
            repository_wait: how long to keep retrying a call, with logged warnings, while its repository is
                unreachable. This time is added to `timeout`. By default, the call raises RepositoryUnreachable. Jobs
                always wait.

        Raises:
            SecretWithoutTls, PlainTextRefused, InvalidConfiguration, FileUnusable: as for AsyncClient.
        """
        super().__init__(
            AsyncCoordinator(
                url,
                ca=ca,
                token=token,
                insecure=insecure,
                verify_host=verify_host,
                timeout=timeout,
                repository_wait=repository_wait,
            )
        )
        self.backups = Backups(self._thread, self._async_client.backups)
        self.restore_points = RestorePoints(self._thread, self._async_client.restore_points)
        self.snapshots = Snapshots(self._thread, self._async_client.snapshots)
        self.snapshot_records = SnapshotRecords(self._thread, self._async_client.snapshot_records)
        self.policies = Policies(self._thread, self._async_client.policies)
        self.retention = Retention(self._thread, self._async_client.retention)
        self.drills = Drills(self._thread, self._async_client.drills)
        self.recoveries = Recoveries(self._thread, self._async_client.recoveries)
        self.standby = Standby(self._thread, self._async_client.standby)
        self.orientdb_files = OrientDbFiles(self._thread, self._async_client.orientdb_files)

    def close(self) -> None:
        """Cancel running calls and close the connections. Later calls raise ClientClosed.

        Example:
            >>> coordinator.close()
        """
        super().close()


class JobHandle(base.JobHandleBase):
    """A handle to a backup, recovery or restore drill. It can be used as long as its client is open.

    The job continues if you drop the handle, close the client or exit your program. Only `cancel` stops it.

    Attributes:
        id: the job id, as `quiesce jobs` shows it. It is empty for a dry run.
    """

    def wait(self, timeout: Duration | None = None) -> models.Job:
        """Wait for the job to finish, and return it if it succeeded. The wait survives a coordinator failover.

        Args:
            timeout: how long to wait, in seconds or as a timedelta (default: no limit).

        Returns:
            The job, with `state`, `started`, `ended`, `snapshot_id`, and a report in `backup`, `recovery` or `drill`.

        Raises:
            JobStillRunning: the timeout expired. The job continues, and you can wait again.
            FailedAfterChange: the job could not be followed to its end, for example because no coordinator is
                reachable. You can wait again.
            QuiesceError: the job failed or was cancelled.

        Example:
            >>> job = coordinator.backups.create().wait(timeout=300)
            >>> job.state, job.ended - job.started
            ('succeeded', datetime.timedelta(...))
        """
        return self._thread.run(self._async_client.wait(timeout))

    def watch(self) -> Generator[models.JobProgress]:
        """Yield progress updates until the job finishes. The last update contains the finished job.

        Leaving the loop does not stop the job.

        Yields:
            Updates with the current `step`, new `events`, and `progress` (None, or `percent` and `remaining`).

        Raises:
            QuiesceError: see `wait`. The error is raised after the last update.

        Example:
            >>> [update.step for update in coordinator.backups.create().watch()]
            [..., 'done']
        """
        return self._thread.iterate(self._async_client.watch())

    def progress(self) -> models.JobProgress:
        """Fetch the job's current progress from the coordinator.

        Returns:
            An update with the `job`, its current `step`, and the `progress` within that step. `progress` contains
            `percent` and `remaining`, or is None if the step does not report progress.

        Raises:
            InvalidRequest: this is a dry run.

        Example:
            >>> backup = coordinator.backups.create()
            >>> backup.progress().job.kind
            'backup'
            >>> job = backup.wait()
        """
        return self._thread.run(self._async_client.progress())

    def cancel(self) -> models.Job:
        """Cancel a backup or recovery and wait for it to stop. The job may succeed before it can be cancelled.

        Returns:
            The job in its final state.

        Raises:
            InvalidRequest: the job is a restore drill, which cannot be cancelled.

        Example:
            >>> coordinator.backups.create().cancel().state in ("cancelled", "succeeded")
            True
        """
        return self._thread.run(self._async_client.cancel())


class Backups(base.Blocking[AsyncBackups]):
    """Starts and monitors backups. Available as `AsyncCoordinator.backups`."""

    def watch(self, job_id: str) -> Generator[models.JobProgress]:
        """Yield progress updates until a job finishes, even if another coordinator takes it over.

        Args:
            job_id: the job id.

        Yields:
            Updates with `step`, `progress` and `events`. The first and the last one contain the `job`.

        Raises:
            UnknownJob: there is no such job.
            QuiesceError: the job failed or was cancelled.

        Example:
            >>> job = next(job for job in coordinator.backups.list() if job.state == "succeeded")
            >>> [update.step for update in coordinator.backups.watch(job.id)][-1]
            'done'
        """
        return self._thread.iterate(self._async_client.watch(job_id))

    def cancel(self, job_id: str) -> models.Job:
        """Cancel a backup or recovery and wait for it to stop. The job may succeed before it can be cancelled.

        Args:
            job_id: the job id.

        Returns:
            The job in its final state.

        Raises:
            UnknownJob: there is no such job.

        Example:
            >>> job_id = coordinator.backups.create().id
            >>> coordinator.backups.cancel(job_id).state in ("cancelled", "succeeded")
            True
        """
        return self._thread.run(self._async_client.cancel(job_id))

    def get(self, job_id: str) -> models.Job:
        """Return one job with all its steps.

        Args:
            job_id: the job id.

        Returns:
            The job. Its `state` is `"queued"`, `"running"`, `"succeeded"`, `"failed"` or `"cancelled"`.

        Raises:
            UnknownJob: there is no such job.

        Example:
            >>> job_id = coordinator.backups.list()[0].id
            >>> coordinator.backups.get(job_id).started
            datetime.datetime(..., tzinfo=datetime.timezone.utc)
        """
        return self._thread.run(self._async_client.get(job_id))

    def create(self, **options: Unpack[BackupRequest]) -> JobHandle:
        """Start a backup, and return as soon as the cluster has recorded the job.

        The snapshot contains every write that was acknowledged before this call. If another backup is running, the
        job is queued until it is its turn. It continues even if your program exits. Call `wait` on the result to find
        out whether it succeeded.

        Args:
            **options: the keyword arguments below. With `policy`, they default to the policy's settings.

        Keyword Args:
            policy: the policy whose repository, copies and retention apply to the snapshot. Without one, the snapshot
                is not copied, and is kept until you delete it or `keep_for` ends.
            label: a name to use instead of the id, such as `"before-v1.4.2"`. If it was used before, the backup
                succeeds, but the label names no snapshot any more, and the job's `backup.label_ambiguous` is set.
            keep_for: with a policy, keep the snapshot for at least this long (default: 14 days if it has a label).
                Without a policy, delete it after this time.
            request_id: an idempotency key. A call that repeats it returns the job of the first call, even if that
                call came from an earlier run of your program (default: a new key).
            fail_if_busy: raise BackupRunning instead of waiting for another backup.
            repository: the target repository (default: the main repository).
            databases: the databases to back up (default: all).
            node_id: the replica to read (default: the coordinator chooses).
            lease: how long the replica stays drained if the lease is not renewed (default: the coordinator's setting).
            rate_limit: the maximum number of bytes read per second (default: no limit).
            cluster_id: if set, reject the backup unless the coordinator belongs to this cluster.
            drain: whether to drain the replica: `"always"`, `"never"`, or `"auto"` (the default: only if the cluster
                can spare it).
            create_repository: recreate a missing repository even if it previously held snapshots of this cluster.
            full: read and upload all records, without reusing objects from other snapshots.
            replaces_original: confirm that this restored cluster replaces the original one, and may back up into its
                repository. Without it, the first such backup raises RepositoryOfOriginal.

        Returns:
            A handle to the job. Its `wait` returns the finished job, with `state` and `snapshot_id`.

        Raises:
            InvalidRequest, UnknownPolicy, BackupRunning, ...: the job was not started. Errors that occur while it
                runs, such as ClusterDegraded or RepositoryUnusable, are raised by `wait`.

        Example:
            >>> job = coordinator.backups.create().wait(timeout=timedelta(minutes=5))
            >>> job.state
            'succeeded'
            >>> coordinator.snapshots.get(job.snapshot_id).databases
            ['shop']
        """
        return JobHandle(self._thread, self._thread.run(self._async_client.create(**options)))

    def preview(self, **options: Unpack[BackupRequest]) -> builtins.list[models.BackupCandidate]:
        """Return the replicas that a backup would consider right now, in order of preference, with the reasons.

        Args:
            **options: the keyword arguments of `create`.

        Returns:
            One candidate for each replica, with `node_id`, `eligible` and `reason`.

        Raises:
            InvalidRequest, ClusterDegraded, UnknownNode, ...: a backup would be refused.

        Example:
            >>> coordinator.backups.preview()[0].eligible
            True
        """
        return self._thread.run(self._async_client.preview(**options))

    def list(self, *, limit: int = 0) -> builtins.list[models.Job]:
        """Return the jobs of this kind that the caller may see, newest first.

        Args:
            limit: return at most this many jobs (default: all).

        Returns:
            The jobs, each with `id`, `state`, `started`, `ended`, `snapshot_id` and `error`.

        Raises:
            NotAllowed: the caller does not have the `monitor` right.

        Example:
            >>> coordinator.backups.list(limit=1)
            [Job(id='...', state='...', ...)]
        """
        return self._thread.run(self._async_client.list(limit=limit))


class Snapshots(base.Blocking[AsyncSnapshots]):
    """Manages the snapshots in the coordinator's repositories. Available as `AsyncCoordinator.snapshots`."""

    def get(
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
        return self._thread.run(
            self._async_client.get(
                snapshot_id, repository=repository, source_cluster=source_cluster, at=at, with_window=with_window
            )
        )

    def find_id(self, snapshot_id: str, *, repository: str = "", source_cluster: str = "") -> str:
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
        return self._thread.run(
            self._async_client.find_id(snapshot_id, repository=repository, source_cluster=source_cluster)
        )

    def verify(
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
        return self._thread.run(self._async_client.verify(snapshot_id, repository=repository, on_progress=on_progress))

    def restore(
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
        return self._thread.run(
            self._async_client.restore(
                snapshot_id,
                members,
                repository=repository,
                exclude_databases=exclude_databases,
                exclude_indexes=exclude_indexes,
                exclude_users=exclude_users,
                exclude_revocations=exclude_revocations,
                staging=staging,
                standby=standby,
                at=at,
                source_cluster=source_cluster,
                policy=policy,
                on_progress=on_progress,
            )
        )

    def plan_restore(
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
        return self._thread.run(
            self._async_client.plan_restore(
                snapshot_id,
                members,
                repository=repository,
                exclude_databases=exclude_databases,
                exclude_indexes=exclude_indexes,
                exclude_users=exclude_users,
                exclude_revocations=exclude_revocations,
                staging=staging,
                standby=standby,
                at=at,
                source_cluster=source_cluster,
                policy=policy,
            )
        )

    def accept_loss(self, *, repository: str = "", dry_run: bool = False) -> models.OtherSnapshots:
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
        return self._thread.run(self._async_client.accept_loss(repository=repository, dry_run=dry_run))

    def hand_over(self, source_cluster: str, *, repository: str = "", dry_run: bool = False) -> models.OtherSnapshots:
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
        return self._thread.run(self._async_client.hand_over(source_cluster, repository=repository, dry_run=dry_run))

    def explain(self, snapshot_id: str, *, repository: str = "") -> models.SnapshotExplanation:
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
        return self._thread.run(self._async_client.explain(snapshot_id, repository=repository))

    def delete(self, snapshot_id: str, *, repository: str = "", force: bool = False) -> str:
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
        return self._thread.run(self._async_client.delete(snapshot_id, repository=repository, force=force))

    def pin(self, snapshot_id: str, reason: str, *, by: str = "", repository: str = "") -> str:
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
        return self._thread.run(self._async_client.pin(snapshot_id, reason, by=by, repository=repository))

    def unpin(self, snapshot_id: str, *, repository: str = "", confirm: bool = False) -> models.UnpinSnapshotResponse:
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
        return self._thread.run(self._async_client.unpin(snapshot_id, repository=repository, confirm=confirm))

    def list_repositories(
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
        return self._thread.run(self._async_client.list_repositories(repository, measure=measure))

    def accept_repository(self, repository: str, actual: models.RepositoryProtection) -> models.RepositoryStatus:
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
        return self._thread.run(self._async_client.accept_repository(repository, actual))

    def list(self, repository: str = "", *, label: str = "", policy: str = "") -> builtins.list[models.SnapshotSummary]:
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
        return self._thread.run(self._async_client.list(repository, label=label, policy=policy))


class SnapshotRecords(base.SnapshotRecordsBase):
    """Queries snapshots and the history of changes. Available as `AsyncCoordinator.snapshot_records`."""

    def list_repositories(self) -> builtins.list[str]:
        """Return the names of the coordinator's repositories.

        Returns:
            The valid values for `repository` arguments.

        Raises:
            NotAllowed: the caller does not have the `read` right.

        Example:
            >>> coordinator.snapshot_records.list_repositories()
            ['default']
        """
        return self._thread.run(self._async_client.list_repositories())

    def open(
        self,
        snapshot_id: str,
        database: str,
        *,
        repository: str = "",
        source_cluster: str = "",
        at: datetime | str | RecoveryTarget | None = None,
    ) -> ServedDatabase:
        """Return a database as it was in a snapshot. It can be used until this client is closed.

        Args:
            snapshot_id: the snapshot id, a label, or `latest` for the newest snapshot that contains all databases. It
                is resolved once, so later backups do not affect the result.
            database: the name of the database in the snapshot.
            repository: the name of the repository in the coordinator's configuration.
            source_cluster: the name or id of the snapshot's cluster. With `latest`, it defaults to this cluster.
            at: with `latest`, the point in time to open: a timezone-aware `datetime`, or a string such as
                `"10 minutes ago"`. Requires continuous backup.

        Returns:
            A read-only database. Use its `query` method to run SQL.

        Raises:
            OutsideRecoveryWindow: the archive does not cover the requested point in time.
            UnknownSnapshot, UnknownDatabase: the snapshot does not exist, or does not contain the database.
            NotAllowed: the user needs the `read` right on the database, or the `restore` right to open a snapshot of
                another cluster.

        Example:
            >>> earlier = coordinator.snapshot_records.open("latest", "shop")
            >>> [row["name"] for row in earlier.query("SELECT name FROM Person ORDER BY name")]
            ['Ada', 'Grace']
        """
        return super().open(snapshot_id, database, repository=repository, source_cluster=source_cluster, at=at)

    def open_current(self, database: str, since: models.ReadableSnapshot) -> ServedDatabase:
        """Wait until all acknowledged writes are archived, and return a database as of the end of the archive.

        Use it to find what has changed since an earlier state. Unchanged pages have the same digest in both states,
        so you need not read them. Requires continuous backup.

        Args:
            database: the current name of the database.
            since: the `snapshot` attribute of the earlier state.

        Returns:
            A read-only database, as from `open`.

        Raises:
            ArchiveNotCurrent, ArchiveBehind: continuous backup does not cover the time since the earlier state.
            UnknownDatabase: the database does not exist.

        Example:
            >>> earlier = coordinator.snapshot_records.open("latest", "shop")
            >>> current = coordinator.snapshot_records.open_current("shop", earlier.snapshot)
            >>> current.definition.name
            'shop'
        """
        return super().open_current(database, since)

    def get_history(
        self,
        database: str,
        *,
        record: RID | str | None = None,
        since: datetime | str | None = None,
        until: datetime | str | None = None,
        user: str = "",
        class_name: str = "",
        min_records: int = 0,
        limit: int = 0,
        repository: str = "",
    ) -> models.GetHistoryResponse:
        """Return the statements that changed a database, newest first. Requires continuous backup.

        Args:
            database: the name that the database had at the time.
            record: return the versions of this record instead of statements.
            since: include only changes since this time. A string is a time such as `"2 hours ago"`, the name of a
                restore point, or the label or id of a snapshot.
            until: include only changes up to this time or name.
            user: include only changes made by this user.
            class_name: include only statements that changed records of this class or its subclasses.
            min_records: include only statements that changed at least this many records.
            limit: the maximum number of results (default: 20). The result's `more` field is true if older ones exist.
            repository: the name of the repository in the coordinator's configuration.

        Returns:
            The history. Each of its `statements` contains `id`, `user`, `first_time`, `description`, and counts of
            `created`, `updated` and `deleted` records. Its `restore_points` are from the same period. With `record`,
            the history contains `versions` instead.

        Raises:
            ChangeLogOff, NoArchive: continuous backup is off, or uses another repository.

        Example:
            >>> history = coordinator.snapshot_records.get_history("shop", since=datetime.now(UTC) - timedelta(hours=1))
            >>> history.statements
            [...]
        """
        return self._thread.run(
            self._async_client.get_history(
                database,
                record=record,
                since=since,
                until=until,
                user=user,
                class_name=class_name,
                min_records=min_records,
                limit=limit,
                repository=repository,
            )
        )

    def list(self, repository: str = "") -> builtins.list[models.ReadableSnapshot]:
        """Return the snapshots of this cluster, newest first, with the databases that the user may read.

        Args:
            repository: the repository name (default: the main repository).

        Returns:
            The snapshots, each with `id`, `databases` and `log_position`.

        Raises:
            RepositoryUnreachable: the repository cannot be reached.

        Example:
            >>> coordinator.snapshot_records.list()[0].databases
            ['shop']
        """
        return self._thread.run(self._async_client.list(repository))


class Policies(base.Blocking[AsyncPolicies]):
    """Manages backup policies. Methods raise UnknownPolicy if there is no policy with the given name."""

    def create(self, name: str, *, confirm: bool = False, **settings: Unpack[PolicySettings]) -> models.Policy:
        """Create a policy, which takes backups on a schedule. Either `cron` or `every` is required.

        A snapshot is kept if it matches any of the `keep_` rules. Without any such rule, all snapshots are kept.
        Durations are given in seconds or as a `timedelta`.

        Args:
            name: the name of the policy: 1 to 64 letters, digits, `_` and `-`.
            confirm: accept that the policy deletes snapshots that an earlier policy with this name has left.
            **settings: the keyword arguments below.

        Keyword Args:
            cron: the schedule as a cron expression, such as `"30 2 * * *"` or `"@daily"`.
            every: the schedule as an interval of at least a minute.
            zone: the time zone of `cron` and of the retention rules, such as `"Europe/Berlin"` (default: UTC).
            keep_last: keep the N most recent snapshots.
            keep_daily: keep the last snapshot of each day, for N days. `keep_hourly`, `keep_weekly`, `keep_monthly`
                and `keep_yearly` work the same way.
            keep_within: keep all snapshots that are newer than this duration.
            keep_at_least: always keep at least N snapshots, regardless of the other rules (default: 1).
            max_loss_percent: if a database loses more than this percentage of its records, raise an alarm and pin the
                last good snapshot (default: 50). 100 turns the check off.
            continuous: archive all changes, to allow point-in-time recovery this far back. Only one policy per
                cluster can have this setting.
            databases: the names of the databases to back up (default: all).
            repository: the repository name (default: `default`).
            copy_to: the names of other repositories to copy the snapshots to.
            drill_cron: the schedule of restore drills. `drill_every` takes an interval instead.
            assertions: `(database, query)` pairs. Each query must evaluate to true in every restore drill.
            jitter: spread the start times of policies with the same schedule over this duration.
            overlap: what to do if the previous backup is still running: `"skip"` the new backup (default), `"wait"`,
                or `"cancel"` the previous backup.
            missed: what to do about backups that were due while no coordinator was running: `"run once"` (default) or
                `"skip"`.
            retries: how many times to retry a failed backup (default: 3).
            retry_pause: the delay before the first retry, which doubles with each retry (default: one minute).
            rate_limit: the maximum number of bytes read per second (default: no limit).
            drain: see `backups.create`.
            lease: see `backups.create`.

        Returns:
            The policy, as returned by `get`. Its `warnings` point out settings that may be mistakes.

        Raises:
            PolicyExists: a policy with this name already exists.
            RetentionNotConfirmed: the policy would delete existing snapshots. The error lists them.
            InvalidRequest: a setting is invalid.
            UnknownDatabase: a database does not exist.

        Example:
            >>> policy = coordinator.policies.create("weekly", cron="30 2 * * 0", zone="Europe/Rome", keep_last=8)
            >>> policy.name, policy.schedule.cron, policy.retention.keep_last
            ('weekly', '30 2 * * 0', 8)
        """
        return self._thread.run(self._async_client.create(name, confirm=confirm, **settings))

    def update(
        self, name: str, *, paused: bool | None = None, confirm: bool = False, **settings: Unpack[PolicySettings]
    ) -> models.Policy:
        """Update, pause or resume a policy. The event log and any settings that you omit are left unchanged.

        Args:
            name: the policy name.
            paused: True pauses the schedule, and False resumes it. A running backup is not interrupted.
            confirm: accept that the change weakens the policy, for example with shorter retention or fewer copies.
            **settings: keyword arguments of `create`. None resets a setting to its default. None for either
                `drill_cron` or `drill_every` turns the drills off, unless you also set the other one.

        Returns:
            The updated policy.

        Raises:
            InvalidRequest: a setting is invalid.
            RetentionNotConfirmed: the change weakens the policy. The error says how.
            UnknownDatabase: a database does not exist.
            UnknownPolicy: there is no such policy.

        Example:
            >>> policy = coordinator.policies.update("nightly", every=timedelta(hours=12), keep_daily=30)
            >>> policy.schedule.every, policy.retention.daily
            (datetime.timedelta(seconds=43200), 30)
            >>> coordinator.policies.update("nightly", paused=True).paused
            True
        """
        return self._thread.run(self._async_client.update(name, paused=paused, confirm=confirm, **settings))

    def apply(
        self, policies: Sequence[Mapping[str, Any] | PolicySpec], *, dry_run: bool = False, confirm: bool = False
    ) -> builtins.list[models.PolicyChange]:
        """Create policies, or replace their settings. Either all of them are saved, or none. The call can be repeated.

        Other policies are not changed, and no policy is resumed. In a restored cluster, a new policy is paused until
        an operator has resumed backups to its repositories.

        Args:
            policies: for each policy, a dict with its `name` and the keyword arguments of `create`, or a `PolicySpec`
                message. A setting that is left out is reset to its default.
            dry_run: return the changes without making them.
            confirm: accept that the changes weaken a policy, or delete existing snapshots.

        Returns:
            One change for each policy, with the `action` (`"created"`, `"changed"` or `"unchanged"`), the `policy`, and
            in a dry run the `loss` that would need confirmation.

        Raises:
            InvalidRequest: a policy is invalid. The error names it.
            RetentionNotConfirmed: the changes weaken a policy. The error says how.

        Example:
            >>> [change] = coordinator.policies.apply([{"name": "monthly", "cron": "@monthly"}], dry_run=True)
            >>> change.action
            'created'
        """
        return self._thread.run(self._async_client.apply(policies, dry_run=dry_run, confirm=confirm))

    def get(self, name: str) -> models.Policy:
        """Return one policy.

        Args:
            name: the policy name.

        Returns:
            The policy with its settings, such as `name`, `schedule` and `retention`, and its state, such as `paused`,
            `running`, `next_run`, `last_success` and `alarm`.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> coordinator.policies.get("nightly").next_run
            datetime.datetime(..., tzinfo=datetime.timezone.utc)
        """
        return self._thread.run(self._async_client.get(name))

    def delete(self, name: str, *, confirm: bool = False) -> None:
        """Delete a policy. Its snapshots are kept.

        Args:
            name: the policy name.
            confirm: accept that continuous backup is turned off, if the policy uses it.

        Raises:
            UnknownPolicy: there is no such policy.
            RetentionNotConfirmed: the policy uses continuous backup, and `confirm` is not set.

        Example:
            >>> policy = coordinator.policies.create("yearly", cron="@yearly")
            >>> coordinator.policies.delete("yearly")
        """
        self._thread.run(self._async_client.delete(name, confirm=confirm))

    def list_next_runs(
        self, name: str = "", *, count: int = 10, since: datetime | None = None
    ) -> builtins.list[models.NextRun]:
        """Return the upcoming scheduled runs, earliest first.

        Args:
            name: list only the runs of this policy (default: all policies).
            count: the maximum number of runs.
            since: list the runs that are due after this time (default: now).

        Returns:
            The runs, each with the name of its `policy` and its time `at`.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> first, second = coordinator.policies.list_next_runs("nightly", count=2)
            >>> first.at < second.at
            True
        """
        return self._thread.run(self._async_client.list_next_runs(name, count=count, since=since))

    def list(self) -> builtins.list[models.Policy]:
        """Return all policies, ordered by name, without their event logs.

        Returns:
            The policies, as returned by `get`.

        Raises:
            NotAllowed: the caller does not have the `monitor` right.

        Example:
            >>> [policy.name for policy in coordinator.policies.list()]
            ['nightly']
        """
        return self._thread.run(self._async_client.list())


class Standby(base.Blocking[AsyncStandby]):
    """Performs switchovers and failovers. Every call is safe to retry after an error."""

    def expect(self, count: int = 1) -> None:
        """Set the number of standbys that are expected to report to this primary.

        Args:
            count: the number of standbys. 0 turns off the reports and the related alarms.

        Raises:
            NotAllowed: the caller does not have the required right.

        Example:
            >>> coordinator.standby.expect(0)
        """
        self._thread.run(self._async_client.expect(count))

    def demote(
        self,
        *,
        force: bool = False,
        allow_undeclared: bool = False,
        wait: Duration = 60.0,
        on_warning: Callable[[str], object] = _log.warning,
    ) -> str:
        """Start a switchover: wait for a standby to catch up, then make the primary read-only.

        Args:
            force: stop accepting writes without waiting for a standby.
            allow_undeclared: proceed even though `expect` has declared no standby. Only the repositories are checked.
            wait: how long to wait for a standby to catch up. The primary keeps accepting writes in the meantime.
            on_warning: called with a message for each standby that is not ready, or if no standby could be checked.

        Returns:
            The token to pass to `promote`. The standby uses it to verify that it has applied every write.

        Raises:
            SwitchoverNotReady: no standby caught up in time or, if none is expected, a repository is missing changes.
            RoleChangeRefused: the cluster is a standby, continuous backup is not enabled, or no standby is declared.

        Example:
            This cluster has no standby, so the example cancels the switchover:

            >>> token = coordinator.standby.demote(force=True)
            >>> coordinator.standby.cancel_demotion().role
            'primary'
        """
        return self._thread.run(
            self._async_client.demote(force=force, allow_undeclared=allow_undeclared, wait=wait, on_warning=on_warning)
        )

    def cancel_demotion(self, *, force: bool = False) -> models.Replication:
        """Make a demoted cluster accept writes again.

        Args:
            force: accept writes even if a standby was promoted. The two clusters then diverge.

        Returns:
            The replication status, including the cluster's `role`.

        Raises:
            StandbyWasPromoted: a standby has taken over, and `force` is not set.

        Example:
            >>> token = coordinator.standby.demote(force=True)
            >>> coordinator.standby.cancel_demotion().role
            'primary'
        """
        return self._thread.run(self._async_client.cancel_demotion(force=force))

    def promote(
        self,
        after: str = "",
        *,
        force: bool = False,
        without_catch_up: bool = False,
        allow_obsolete: bool = False,
        dry_run: bool = False,
        wait: Duration = 60.0,
    ) -> models.PromoteResponse:
        """Promote a standby to primary, so that it accepts writes.

        Args:
            after: perform a switchover, using the token that `demote` returned.
            force: perform a failover. Writes that did not reach a repository that the standby can read are lost.
            without_catch_up: with `force`, also discard the archived changes that the standby has not applied yet.
            allow_obsolete: with `force`, promote even if another cluster has replaced the primary.
            dry_run: with `force`, only inspect the repositories and return the `warnings`.
            wait: how long to wait for the standby to catch up.

        Returns:
            The new state in `replication`, with `warnings` and the names of the `resumed_policies` and of the
            `paused_policies`, which make no backups until you resume them.

        Raises:
            StandbyObsolete: another standby was promoted, or the primary was restored.
            StandbyNotReady: the standby has not caught up, or cannot read the end of the archive.
            RoleChangeRefused, StandbyWasPromoted: the token is invalid, was cancelled, or was used by another standby.

        Example:
            Call this on the standby's coordinator. On a primary, it fails:

            >>> coordinator.standby.promote(force=True)
            Traceback (most recent call last):
            quiesce.errors.RoleChangeRefused: Cannot change the cluster's role: this cluster is not a standby. ...
        """
        return self._thread.run(
            self._async_client.promote(
                after,
                force=force,
                without_catch_up=without_catch_up,
                allow_obsolete=allow_obsolete,
                dry_run=dry_run,
                wait=wait,
            )
        )


class Drills(base.Blocking[AsyncDrills]):
    """Starts and monitors restore drills. Available as `AsyncCoordinator.drills`."""

    def watch(self, job_id: str) -> Generator[models.JobProgress]:
        """Yield progress updates until a job finishes, even if another coordinator takes it over.

        Args:
            job_id: the job id.

        Yields:
            Updates with `step`, `progress` and `events`. The first and the last one contain the `job`.

        Raises:
            UnknownJob: there is no such job.
            QuiesceError: the job failed or was cancelled.

        Example:
            >>> job = next(job for job in coordinator.backups.list() if job.state == "succeeded")
            >>> [update.step for update in coordinator.backups.watch(job.id)][-1]
            'done'
        """
        return self._thread.iterate(self._async_client.watch(job_id))

    def cancel(self, job_id: str) -> models.Job:
        """Cancel a backup or recovery and wait for it to stop. The job may succeed before it can be cancelled.

        Args:
            job_id: the job id.

        Returns:
            The job in its final state.

        Raises:
            UnknownJob: there is no such job.

        Example:
            >>> job_id = coordinator.backups.create().id
            >>> coordinator.backups.cancel(job_id).state in ("cancelled", "succeeded")
            True
        """
        return self._thread.run(self._async_client.cancel(job_id))

    def get(self, job_id: str) -> models.Job:
        """Return one job with all its steps.

        Args:
            job_id: the job id.

        Returns:
            The job. Its `state` is `"queued"`, `"running"`, `"succeeded"`, `"failed"` or `"cancelled"`.

        Raises:
            UnknownJob: there is no such job.

        Example:
            >>> job_id = coordinator.backups.list()[0].id
            >>> coordinator.backups.get(job_id).started
            datetime.datetime(..., tzinfo=datetime.timezone.utc)
        """
        return self._thread.run(self._async_client.get(job_id))

    def run(
        self,
        snapshot_id: str = "",
        *,
        repository: str = "",
        policy: str = "",
        at: datetime | str | RecoveryTarget | None = None,
        assertions: Sequence[tuple[str, str]] = (),
    ) -> JobHandle:
        """Start a restore drill, and return as soon as the cluster has recorded the job.

        Args:
            snapshot_id: the id or label of the snapshot to restore (default: the newest).
            repository: the repository of the snapshot (default: the main repository).
            policy: restore the newest snapshot of this policy instead. The result is recorded with the policy.
            at: restore this point in time instead of a snapshot: a timezone-aware `datetime`, or a string such as
                `"10 minutes ago"`. `policy` then provides only the repository and the assertions.
            assertions: `(database, query)` pairs. Each query must evaluate to true on the restored data, and requires
                the `read` right on its database.

        Returns:
            A handle to the running job. Its `wait` returns the finished job, with the report in `drill`.

        Raises:
            DrillRunning, NoSpaceForDrill, UnknownSnapshot, UnknownPolicy: the drill was refused.
            DrillFailed, DamagedObject: raised by `wait` if the snapshot did not pass the drill.

        Example:
            >>> has_people = ("shop", "SELECT count(*) > 0 FROM Person")
            >>> coordinator.drills.run(assertions=[has_people]).wait().state
            'succeeded'
        """
        return JobHandle(
            self._thread,
            self._thread.run(
                self._async_client.run(snapshot_id, repository=repository, policy=policy, at=at, assertions=assertions)
            ),
        )

    def list(self, *, limit: int = 0) -> builtins.list[models.Job]:
        """Return the jobs of this kind that the caller may see, newest first.

        Args:
            limit: return at most this many jobs (default: all).

        Returns:
            The jobs, each with `id`, `state`, `started`, `ended`, `snapshot_id` and `error`.

        Raises:
            NotAllowed: the caller does not have the `monitor` right.

        Example:
            >>> coordinator.backups.list(limit=1)
            [Job(id='...', state='...', ...)]
        """
        return self._thread.run(self._async_client.list(limit=limit))


class Recoveries(base.Blocking[AsyncRecoveries]):
    """Runs recoveries through a coordinator, so the caller needs neither bucket credentials nor the repository key."""

    def watch(self, job_id: str) -> Generator[models.JobProgress]:
        """Yield progress updates until a job finishes, even if another coordinator takes it over.

        Args:
            job_id: the job id.

        Yields:
            Updates with `step`, `progress` and `events`. The first and the last one contain the `job`.

        Raises:
            UnknownJob: there is no such job.
            QuiesceError: the job failed or was cancelled.

        Example:
            >>> job = next(job for job in coordinator.backups.list() if job.state == "succeeded")
            >>> [update.step for update in coordinator.backups.watch(job.id)][-1]
            'done'
        """
        return self._thread.iterate(self._async_client.watch(job_id))

    def cancel(self, job_id: str) -> models.Job:
        """Cancel a backup or recovery and wait for it to stop. The job may succeed before it can be cancelled.

        Args:
            job_id: the job id.

        Returns:
            The job in its final state.

        Raises:
            UnknownJob: there is no such job.

        Example:
            >>> job_id = coordinator.backups.create().id
            >>> coordinator.backups.cancel(job_id).state in ("cancelled", "succeeded")
            True
        """
        return self._thread.run(self._async_client.cancel(job_id))

    def get(self, job_id: str) -> models.Job:
        """Return one job with all its steps.

        Args:
            job_id: the job id.

        Returns:
            The job. Its `state` is `"queued"`, `"running"`, `"succeeded"`, `"failed"` or `"cancelled"`.

        Raises:
            UnknownJob: there is no such job.

        Example:
            >>> job_id = coordinator.backups.list()[0].id
            >>> coordinator.backups.get(job_id).started
            datetime.datetime(..., tzinfo=datetime.timezone.utc)
        """
        return self._thread.run(self._async_client.get(job_id))

    def run(
        self,
        snapshot_id: str,
        database: str,
        *,
        repository: str = "",
        source_cluster: str = "",
        policy: str = "",
        at: datetime | str | RecoveryTarget | None = None,
        upload_id: str = "",
        expected_cluster_id: str = "",
        target_database: str = "",
        replace: bool = False,
        classes: Sequence[str] | None = None,
        records: Iterable[RID | str] | None = None,
        where: str | None = None,
        with_links: int = 0,
        on_conflict: ConflictRule | None = None,
        allow_steps: bool = False,
        force: bool = False,
        protects_later_writes: bool = False,
        dry_run: bool = False,
        change_limit: int = 0,
    ) -> JobHandle:
        """Start a recovery, and return as soon as the cluster has recorded the job.

        By default, the whole database is recovered. Use `classes`, `records` or `where` for a partial recovery.

        Call `wait` on the result to get the finished job, or the error that it failed with. A dry run does not create
        a job: it has no id, and you can follow it only once, with either `watch` or `wait`.

        Args:
            snapshot_id: the snapshot id, a label, or `latest`.
            database: the name of the database in the snapshot.
            repository: the repository of the snapshot (default: the main repository).
            source_cluster: the name or id of the cluster that `latest` refers to (default: this cluster, if the
                repository contains snapshots of it).
            policy: use this policy's repository. `latest` is then the policy's newest snapshot.
            at: with `latest`, the point in time to recover: a timezone-aware `datetime`, or a string such as
                `"10 minutes ago"`. Requires continuous backup.
            upload_id: recover from a file sent with `upload` instead of a repository. Also requires the `write` right.
            expected_cluster_id: if set, reject the recovery unless the coordinator belongs to this cluster.
            target_database: the database to recover into (default: the same name as `database`).
            replace: when recovering a whole database, replace an existing database, which is renamed, not deleted.
            classes: recover only the records of these classes.
            records: recover only these records.
            where: recover only the records of `classes` that match this SQL condition in the snapshot. Requires the
                `read` right.
            with_links: also recover missing records that the selected records link to, up to this depth.
            on_conflict: what to do with selected records that differ from their current version or violate the current
                schema: `"fail"` (default), `"skip"` or `"overwrite"`.
            allow_steps: let a partial recovery write in several steps instead of atomically, if other clients keep
                changing the affected records.
            force: finish an interrupted partial recovery even if that could revert clients' changes since it began.
            protects_later_writes: raise LatestLosesWrites as `latest` does, although `snapshot_id` is an id. Use this
                to run exactly what a dry run with `latest` has shown.
            dry_run: do not change anything. For a partial recovery, `watch` reports each planned change to callers
                with the `read` right.
            change_limit: the approximate maximum number of changes that a dry run reports (default: no limit).

        Returns:
            A handle to the running job. The finished job contains its report in `recovery.report`.

        Raises:
            UnknownSnapshot, DatabaseNotInSnapshot, RecoveryTargetExists, RecoveryRefused, ...: the job was rejected.
            PartOfOtherDatabase, NotInSnapshot, RecordsConflict, AtomicWriteContended: a partial recovery was rejected.
            LatestLosesWrites: `latest` would lose writes that continuous backup has. Pass `at`, or the snapshot's id.
            RepeatedRecoveryUnsafe: see `force`.
            DamagedObject, RecoveryCancelled, RecoveryInterrupted, ...: the job stopped without changing anything.
            RecoveryUnfinished, FailedAfterChange: a partial recovery stopped early, and may have written some records.

        Example:
            >>> before = datetime.now(UTC)
            >>> result = shop.command("DELETE VERTEX Person")
            >>> job = coordinator.recoveries.run("latest", "shop", at=before, target_database="shop_before").wait()
            >>> job.recovery.report.records
            2
        """
        return JobHandle(
            self._thread,
            self._thread.run(
                self._async_client.run(
                    snapshot_id,
                    database,
                    repository=repository,
                    source_cluster=source_cluster,
                    policy=policy,
                    at=at,
                    upload_id=upload_id,
                    expected_cluster_id=expected_cluster_id,
                    target_database=target_database,
                    replace=replace,
                    classes=classes,
                    records=records,
                    where=where,
                    with_links=with_links,
                    on_conflict=on_conflict,
                    allow_steps=allow_steps,
                    force=force,
                    protects_later_writes=protects_later_writes,
                    dry_run=dry_run,
                    change_limit=change_limit,
                )
            ),
        )

    def undo(
        self,
        *statements: int | str,
        since: datetime | str | None = None,
        until: datetime | str | None = None,
        database: str = "",
        user: str | None = None,
        period: StatementPeriod | None = None,
        finish: bool = False,
        repository: str = "",
        on_conflict: ConflictRule | None = None,
        allow_steps: bool = False,
        force: bool = False,
        dry_run: bool = False,
        change_limit: int = 0,
    ) -> JobHandle:
        """Start a job that undoes statements or transactions in one database. See `run` for how to follow the job.

        Schema changes are undone too. Such an undo is not atomic.

        Args:
            *statements: the ids of the statements to undo, as listed by `snapshot_records.get_history`.
            since: if no ids are given, undo all statements by `user` or in `database` since this time. A string is a
                time such as `"2 hours ago"`, the name of a restore point, or the label or id of a snapshot.
            until: the end of that period, as a time or a name. It defaults to now. If `since` is a time, `user` is then
                required.
            database: consider only statements in this database.
            user: consider only statements by this user.
            period: to undo exactly the statements that a dry run with `since` has shown, repeat its arguments, and pass
                the `proto.recovery.request.undo.resolved.period` of its finished job.
            finish: instead of selecting statements, finish the undo of schema changes that has stopped halfway in
                `database`. It keeps its `on_conflict`, unless you pass one.
            repository: the repository that contains the archive (default: the main repository).
            on_conflict: what to do if a record was later changed or deleted, or if the undo would violate a unique key
                or a constraint: `"fail"` (default), `"skip"` or `"overwrite"`.
            allow_steps: see `run`.
            force: also undo a statement that has not finished. Make sure first that it has failed or was stopped.
            dry_run: see `run`.
            change_limit: see `run`.

        Returns:
            A handle to the running job.

        Raises:
            ChangeLogOff, NoArchive, ArchiveBehind, ArchiveGap: the statement or the later changes are not archived.
            ChangesSinceNotArchived: no unbroken archive follows the restore point or the snapshot.
            UnknownStatement, AmbiguousStatement: an id matches no statement, or more than one.
            UndoConflict, SchemaChangeNotUndone, StatementUnfinished, AtomicWriteContended: the undo was rejected.
            EarlierUndoUnfinished: first finish or abandon the undo of other schema changes in this database.
            NoUnfinishedUndo: there is nothing to `finish`.
            RecoveryUnfinished, FailedAfterChange: the undo stopped early. Run it again to complete it.

        Example:
            >>> result = shop.command("UPDATE Person SET born = 0")
            >>> mistake = coordinator.snapshot_records.get_history("shop").statements[0]
            >>> coordinator.recoveries.undo(mistake.id).wait().recovery.report.records
            2
        """
        return JobHandle(
            self._thread,
            self._thread.run(
                self._async_client.undo(
                    *statements,
                    since=since,
                    until=until,
                    database=database,
                    user=user,
                    period=period,
                    finish=finish,
                    repository=repository,
                    on_conflict=on_conflict,
                    allow_steps=allow_steps,
                    force=force,
                    dry_run=dry_run,
                    change_limit=change_limit,
                )
            ),
        )

    def abandon_undo(self, database: str, *, dry_run: bool = False) -> models.AbandonUndoResponse:
        """Give up an undo of schema changes that has stopped halfway, and reopen the classes that it has closed.

        The records and the schema stay half reverted. To complete the undo instead, call `undo` with `finish=True`.

        Args:
            database: the database that the `undo-unfinished` condition names.
            dry_run: only report what would remain.

        Returns:
            The `reopened_classes`, and the `remaining_changes` that the undo has not made to the schema.

        Raises:
            NoUnfinishedUndo, UndoRunning: the database has no undo that has stopped halfway.

        Example:
            >>> coordinator.recoveries.abandon_undo("shop")
            Traceback (most recent call last):
            quiesce.errors.NoUnfinishedUndo: Database `shop` has no unfinished undo. Nothing was changed.
        """
        return self._thread.run(self._async_client.abandon_undo(database, dry_run=dry_run))

    def upload(self, path: str | Path, *, passphrase: str = "") -> Generator[models.UploadResponse]:
        """Upload a snapshot file to the coordinator, to recover from it with `run`.

        Once you have the `upload_id`, keep the iterator open without advancing it until `run` has started the job.
        Closing it earlier deletes the uploaded file.

        Args:
            path: the snapshot file, on this machine.
            passphrase: the passphrase of an encrypted file.

        Yields:
            Progress updates with the number of bytes `received`. Only the last update contains the `upload_id`.

        Raises:
            FileUnusable: the file cannot be read.
            SpoolFull: the coordinator is holding too many files, or this file is too large.

        Example:
            The file is opened when the iteration begins:

            >>> answers = coordinator.recoveries.upload("missing.snapshot")
            >>> upload_id = next(answer.upload_id for answer in answers if answer.upload_id)
            Traceback (most recent call last):
            quiesce.errors.FileUnusable: missing.snapshot cannot be used: ...
        """
        return self._thread.iterate(self._async_client.upload(path, passphrase=passphrase))

    def list(self, *, limit: int = 0) -> builtins.list[models.Job]:
        """Return the jobs of this kind that the caller may see, newest first.

        Args:
            limit: return at most this many jobs (default: all).

        Returns:
            The jobs, each with `id`, `state`, `started`, `ended`, `snapshot_id` and `error`.

        Raises:
            NotAllowed: the caller does not have the `monitor` right.

        Example:
            >>> coordinator.backups.list(limit=1)
            [Job(id='...', state='...', ...)]
        """
        return self._thread.run(self._async_client.list(limit=limit))


class Retention(base.Blocking[AsyncRetention]):
    """Previews and applies retention rules, and collects garbage. Available as `AsyncCoordinator.retention`."""

    def plan(self, policy: str, *, after_next_run: bool = False) -> builtins.list[models.RetentionDecision]:
        """Preview which snapshots a policy's retention rules would keep or remove, newest first.

        Args:
            policy: the policy name.
            after_next_run: show what the rules will do after the next scheduled backup.

        Returns:
            One decision for each snapshot, with `snapshot_id`, `keep` and `reasons`.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> coordinator.retention.plan("nightly")[0].keep
            True
        """
        return self._thread.run(self._async_client.plan(policy, after_next_run=after_next_run))

    def apply(self, policy: str) -> models.ApplyRetentionResponse:
        """Remove the snapshots that the rules of a policy do not keep.

        Args:
            policy: the policy name.

        Returns:
            The `decisions`, the ids of the `removed` snapshots, and the removals that were `refused`.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> coordinator.retention.apply("nightly").removed
            [...]
        """
        return self._thread.run(self._async_client.apply(policy))

    def collect(
        self, *, repository: str = "", dry_run: bool = False, grace: Duration | None = None
    ) -> models.CollectGarbageResponse:
        """Remove objects that no snapshot has referenced during the grace period.

        Args:
            repository: the repository name (default: the main repository).
            dry_run: report what would be removed, without removing anything.
            grace: the grace period (default: the coordinator's setting). A shorter one requires the `purge` right.

        Returns:
            The count and total size of the objects that were `removed`, and of the objects that are still `waiting`.

        Raises:
            RepositoryUnreachable: the repository cannot be reached.

        Example:
            >>> garbage = coordinator.retention.collect(dry_run=True)
            >>> f"{garbage.removed_bytes} bytes can be freed"
            '... bytes can be freed'
        """
        return self._thread.run(self._async_client.collect(repository=repository, dry_run=dry_run, grace=grace))


class RestorePoints(base.Blocking[AsyncRestorePoints]):
    """Creates and lists restore points. Available as `AsyncCoordinator.restore_points`."""

    def create(self, name: str | None = None, *, request_id: str = "") -> models.RestorePoint:
        """Name the current state, or wait until it is archived. This requires continuous backup.

        When the call returns, the policy's repository can restore every write that was acknowledged before the call,
        even if the cluster is lost. Copies of the repository receive these writes later.

        Args:
            name: the name of a new restore point, which requires the `backup` right. You can pass it as `at` to other
                methods, for as long as the recovery window covers it. Without a name, the call stores nothing and
                requires only the `write` right. It waits for the regular upload, which happens every two seconds.
            request_id: an idempotency key. A call that repeats it returns the restore point of the first call, even if
                that call came from an earlier run of your program (default: a new key).

        Returns:
            The restore point, with `name`, `position`, `time` and `retention`. Without a name, `position` is a
            restorable position that includes your writes.

        Raises:
            NameInUse, TooManyRestorePoints, InvalidRequest: the name was refused.
            NoContinuousBackup: no policy uses continuous backup, or that policy is paused.
            PositionNotRestorable: there is no base snapshot yet, or the archive has a gap after the last one.
            NotArchivedInTime: the client's timeout expired, for example because the repository is unreachable. The
                restore point may still be created later.

        Example:
            >>> coordinator.restore_points.create("before-v1.4.2").name
            'before-v1.4.2'
            >>> _ = coordinator.restore_points.create()  # the latest writes now survive the loss of the cluster
        """
        return self._thread.run(self._async_client.create(name, request_id=request_id))

    def list(self, repository: str = "", *, source_cluster: str = "") -> builtins.list[models.RestorePoint]:
        """Return the restore points that a repository can restore, oldest first.

        Args:
            repository: the repository to search (default: the main repository).
            source_cluster: the name or id of another cluster (default: this cluster and its ancestors).

        Returns:
            The restore points, each with `name`, `position`, `time` and `user`.

        Raises:
            UnknownRepository, RepositoryUnusable: the repository cannot be read.

        Example:
            >>> _ = coordinator.restore_points.create("before-v1.5.0")
            >>> coordinator.restore_points.list()[-1].name
            'before-v1.5.0'
        """
        return self._thread.run(self._async_client.list(repository, source_cluster=source_cluster))


class OrientDbFiles(base.Blocking[AsyncOrientDbFiles]):
    """A client for imports and exports through a coordinator."""

    def import_file(
        self,
        /,
        path: str | Path,
        database: str,
        *,
        on_progress: Callable[[models.ImportResponse], object] | None = None,
        **settings: Any,
    ) -> dict[str, Any]:
        """Upload an OrientDB export file and wait until it has been imported.

        Cancelling the call cancels the import, and removes what was already imported.

        Args:
            path: the path to the export file on this machine.
            database: the name of the database to create.
            on_progress: called with each progress update. It runs in the client's event loop, and must not block.
            **settings: options of `quiesce import`, such as `merge=True`, `dry_run=True`, `on_error="skip"`,
                `include_classes=["Person"]`, `exclude_classes`, `preserve_rids`, `time_zone` and `allow_restricted`.

        Returns:
            The report that `quiesce import --output json` prints, including the number of `records`.

        Raises:
            FileUnusable: the file cannot be read.
            SpoolFull: the coordinator is running too many imports and exports, or the file is too large.
            QuiesceError: the file is not a valid export, or the database already exists.

        Example:
            >>> report = coordinator.orientdb_files.export_file("shop", "shop.json.gz")
            >>> coordinator.orientdb_files.import_file("shop.json.gz", "copy", include_classes=["Person"])["records"]
            2
        """
        return self._thread.run(self._async_client.import_file(path, database, on_progress=on_progress, **settings))

    def export_file(self, database: str, path: str | Path, *, plain: bool = False) -> dict[str, Any]:
        """Export a consistent state of a database to a file that OrientDB can import.

        Args:
            database: the database name.
            path: the file to write on this machine. An existing file is replaced only if the export succeeds.
            plain: write JSON without gzip compression.

        Returns:
            The report, with the number of `records`.

        Raises:
            UnknownDatabase: there is no such database.
            FileUnusable: the file cannot be written.
            SpoolFull: the coordinator is running too many imports and exports.

        Example:
            >>> coordinator.orientdb_files.export_file("shop", "shop.json.gz")["records"]
            2
        """
        return self._thread.run(self._async_client.export_file(database, path, plain=plain))
