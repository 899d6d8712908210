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
from quiesce.client.coordinator.backups import AsyncBackups, AsyncDrills, DrainMode
from quiesce.client.coordinator.client import AsyncCoordinator
from quiesce.client.coordinator.orientdb_files import AsyncOrientDbFiles
from quiesce.client.coordinator.policies import AsyncPolicies, AsyncRetention, PolicySettings
from quiesce.client.coordinator.recoveries import AsyncRecoveries, ConflictRule
from quiesce.client.coordinator.snapshot_records import ServedDatabase
from quiesce.client.coordinator.snapshots import AsyncSnapshots
from quiesce.client.coordinator.standby import AsyncStandby, _log
from quiesce.records import RID
from quiesce.records.arguments import Duration
from quiesce.records.changes import ChangePosition
from quiesce.rpc.credentials import TokenSource

if TYPE_CHECKING:
    from quiesce.v1.recovery_target_pb2 import RecoveryTarget


class Coordinator(base.BlockingClient[AsyncCoordinator]):
    """The client of one or several coordinators. It connects on first use, and finds the one that leads.

    Results are dicts whose keys are also attributes; `quiesce.models` lists their fields. Times are `datetime` with a
    time zone. A duration in an argument is a `timedelta` or a number of seconds.

    Attributes:
        backups: takes backups, and lists their jobs.
        snapshots: lists, verifies, pins, deletes and restores the snapshots that backups have made.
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
        timeout: Duration | None = None,
        idle_timeout: Duration | None = None,
        repository_wait: Duration = 0,
    ) -> None:
        """Create a client.

        Args:
            url: a connection URL of the coordinators, such as `quiesce://db1:7100,db2:7100?ca=ca.crt`, or only their
                addresses. The default port is 7100. The options `ca`, `token`, `insecure` and `timeout` apply.
                A database and the other options of a client's URL are accepted, and ignored.
            ca: the file with the certificate of the cluster's authority, for TLS. AsyncClient describes the defaults.
            token: the token of a user, or a function that returns the current one.
            insecure: without `ca`, use plain text, also to other machines, and take no defaults.
            timeout: seconds for a call (default: 10; 60 for `snapshots` and `retention`; 120 for `snapshot_records`).
            idle_timeout: the longest pause in a stream of answers (default: 180 s; 700 s for `orientdb_files`).
            repository_wait: for how long a call is repeated while its repository is not available. A warning
                is logged meanwhile. By default, the call raises RepositoryUnreachable. Jobs always wait.

        Raises:
            SecretWithoutTls, PlainTextRefused, FileUnusable: as for AsyncClient.
        """
        super().__init__(
            AsyncCoordinator(
                url,
                ca=ca,
                token=token,
                insecure=insecure,
                timeout=timeout,
                idle_timeout=idle_timeout,
                repository_wait=repository_wait,
            )
        )
        self.backups = Backups(self._thread, self._async_client.backups)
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
    """A backup, a recovery or a restore drill that was started. It works while its client is open.

    The job continues if you drop the handle, close the client or end your program. Only `cancel` stops it.

    Attributes:
        id: the id of the job, as `quiesce jobs` shows it. It is empty for a dry run.
    """

    def wait(self, timeout: Duration | None = None) -> models.Job:
        """Wait for the end of the job, and return it if it has succeeded. This survives a failover of the coordinator.

        Args:
            timeout: how long to wait, in seconds or as a timedelta (default: no limit).

        Returns:
            The job, with `state`, `started`, `ended`, `snapshot_id`, and a report in `backup`, `recovery` or `drill`.

        Raises:
            JobStillRunning: `timeout` has passed. The job continues, and you can wait again.
            QuiesceError: the job has failed or was cancelled, or no coordinator answers.

        Example:
            >>> job = coordinator.backups.create().wait(timeout=300)
            >>> job.state, job.ended - job.started
            ('succeeded', datetime.timedelta(...))
        """
        return self._thread.run(self._async_client.wait(timeout))

    def watch(self) -> Generator[models.JobProgress, None, None]:
        """Yield each step of the job, with its percentage and its new events. The last message contains the job.

        Leaving the loop does not stop the job.

        Yields:
            Updates with `step`, `events` and `progress`, which is None or has `percent` and `remaining`.

        Raises:
            QuiesceError: as for `wait`, after the last message.

        Example:
            >>> [update.step for update in coordinator.backups.create().watch()]
            [..., 'done']
        """
        return self._thread.iterate(self._async_client.watch())

    def progress(self) -> models.JobProgress:
        """Ask the coordinator for the current `step` of the job, its `progress` in that step, and the whole `job`.

        Returns:
            The current state. Its `progress` has `percent` and `remaining`, or is None if the step counts no work.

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
        """Cancel a backup or a recovery, and return the job after its end. It may have succeeded before.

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
    """A client for the backups of a coordinator."""

    def watch(self, job_id: str) -> Generator[models.JobProgress, None, None]:
        """Yield the progress of a job until it ends, even if another coordinator takes it over.

        Args:
            job_id: the id of the job.

        Yields:
            Updates with `step`, `progress` and `events`. The first and the last one contain the `job`.

        Raises:
            UnknownJob: there is no such job.
            QuiesceError: the job has failed or was cancelled.

        Example:
            >>> job = next(job for job in coordinator.backups.list() if job.state == "succeeded")
            >>> [update.step for update in coordinator.backups.watch(job.id)][-1]
            'done'
        """
        return self._thread.iterate(self._async_client.watch(job_id))

    def cancel(self, job_id: str) -> models.Job:
        """Cancel a backup or a recovery, and return it after its end. It may have succeeded before.

        Args:
            job_id: the id of the job.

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
            job_id: the id of the job.

        Returns:
            The job. Its `state` is `"running"`, `"succeeded"`, `"failed"` or `"cancelled"`.

        Raises:
            UnknownJob: there is no such job.

        Example:
            >>> job_id = coordinator.backups.list()[0].id
            >>> coordinator.backups.get(job_id).started
            datetime.datetime(..., tzinfo=datetime.timezone.utc)
        """
        return self._thread.run(self._async_client.get(job_id))

    def create(
        self,
        *,
        repository: str = "",
        databases: Sequence[str] = (),
        node_id: int = 0,
        lease: Duration | None = None,
        rate_limit: int = 0,
        cluster_id: str = "",
        drain: DrainMode = "auto",
        create_repository: bool = False,
        full: bool = False,
    ) -> JobHandle:
        """Start a backup, and return as soon as the cluster has recorded the job.

        The backup continues if your program ends. Call `wait` on the result to learn whether it succeeds.

        Args:
            repository: the target repository; empty: the main repository.
            databases: the databases to back up; empty: all.
            node_id: the replica to read; 0: the coordinator chooses.
            lease: how long the replica may stay drained without a renewal (default: the coordinator's setting).
            rate_limit: the maximum number of bytes read per second; 0: no limit.
            cluster_id: refuse the backup if the coordinator belongs to another cluster; empty: no check.
            drain: whether to drain the replica: `"always"`, `"never"`, or `"auto"` if the cluster can spare one.
            create_repository: create the repository even if it held snapshots of this cluster before.
            full: read and upload all records, and share no object with other snapshots.

        Returns:
            The handle of the running job. Its `wait` returns the finished job, with `state` and `snapshot_id`.

        Raises:
            InvalidRequest, WrongCluster, LeaseInUse, ...: no job was started. Errors that the job finds, such as
                ClusterDegraded or RepositoryUnusable, are raised by `wait`.

        Example:
            >>> job = coordinator.backups.create().wait(timeout=timedelta(minutes=5))
            >>> job.state
            'succeeded'
            >>> coordinator.snapshots.get(job.snapshot_id).databases
            ['shop']
        """
        return JobHandle(
            self._thread,
            self._thread.run(
                self._async_client.create(
                    repository=repository,
                    databases=databases,
                    node_id=node_id,
                    lease=lease,
                    rate_limit=rate_limit,
                    cluster_id=cluster_id,
                    drain=drain,
                    create_repository=create_repository,
                    full=full,
                )
            ),
        )

    def preview(
        self, *, databases: Sequence[str] = (), node_id: int = 0, drain: DrainMode = "auto"
    ) -> builtins.list[models.BackupCandidate]:
        """Return the replicas in the order in which a backup would choose them now, with the reasons.

        Args:
            databases: as in `create`.
            node_id: as in `create`.
            drain: as in `create`.

        Returns:
            One candidate for each replica, with `node_id`, `eligible` and `reason`.

        Raises:
            LeaseInUse, ClusterDegraded, UnknownNode, ...: a backup would be refused.

        Example:
            >>> coordinator.backups.preview()[0].eligible
            True
        """
        return self._thread.run(self._async_client.preview(databases=databases, node_id=node_id, drain=drain))

    def list(self, *, limit: int = 0) -> builtins.list[models.Job]:
        """Return the jobs of this kind that the caller may see, the newest first.

        Args:
            limit: return at most this many jobs; 0: all.

        Returns:
            The jobs, each with `id`, `state`, `started`, `ended`, `snapshot_id` and `error`.

        Raises:
            NotAllowed: the caller lacks the right `monitor`.

        Example:
            >>> coordinator.backups.list(limit=1)
            [Job(id='...', state='...', ...)]
        """
        return self._thread.run(self._async_client.list(limit=limit))


class Snapshots(base.Blocking[AsyncSnapshots]):
    """A client for the snapshots in repositories. An empty `repository` is the main repository."""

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
        return self._thread.run(
            self._async_client.get(
                snapshot_id, repository=repository, source_cluster=source_cluster, at=at, with_window=with_window
            )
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
        return self._thread.run(
            self._async_client.restore(
                snapshot_id,
                members,
                repository=repository,
                exclude_databases=exclude_databases,
                exclude_indexes=exclude_indexes,
                exclude_users=exclude_users,
                staging=staging,
                standby=standby,
                until=until,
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
        return self._thread.run(
            self._async_client.plan_restore(
                snapshot_id,
                members,
                repository=repository,
                exclude_databases=exclude_databases,
                exclude_indexes=exclude_indexes,
                exclude_users=exclude_users,
                staging=staging,
                standby=standby,
                until=until,
            )
        )

    def accept_loss(self, *, repository: str = "", dry_run: bool = False) -> models.OtherSnapshots:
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
        return self._thread.run(self._async_client.accept_loss(repository=repository, dry_run=dry_run))

    def hand_over(self, source_cluster: str, *, repository: str = "", dry_run: bool = False) -> models.OtherSnapshots:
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
        return self._thread.run(self._async_client.hand_over(source_cluster, repository=repository, dry_run=dry_run))

    def explain(self, snapshot_id: str, *, repository: str = "") -> models.SnapshotExplanation:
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
        return self._thread.run(self._async_client.explain(snapshot_id, repository=repository))

    def delete(self, snapshot_id: str, *, repository: str = "", force: bool = False) -> None:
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
        self._thread.run(self._async_client.delete(snapshot_id, repository=repository, force=force))

    def pin(self, snapshot_id: str, reason: str, *, by: str = "", repository: str = "") -> str:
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
        return self._thread.run(self._async_client.pin(snapshot_id, reason, by=by, repository=repository))

    def unpin(self, snapshot_id: str, *, repository: str = "") -> int:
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
        return self._thread.run(self._async_client.unpin(snapshot_id, repository=repository))

    def list_repositories(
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
        return self._thread.run(self._async_client.list_repositories(repository, measure=measure))

    def accept_repository(self, repository: str, actual: models.RepositoryProtection) -> models.RepositoryStatus:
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
        return self._thread.run(self._async_client.accept_repository(repository, actual))

    def list(self, repository: str = "") -> builtins.list[models.SnapshotSummary]:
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
        return self._thread.run(self._async_client.list(repository))


class SnapshotRecords(base.SnapshotRecordsBase):
    """A client for the records in snapshots. An empty `repository` is the main repository."""

    def list_repositories(self) -> builtins.list[str]:
        """Return the names of the coordinator's repositories.

        Returns:
            The names that the argument `repository` accepts.

        Raises:
            NotAllowed: the caller lacks the right `read`.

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
            snapshot_id: the id, or `latest` for the newest snapshot of all databases. Later backups change nothing.
            database: the name of the database in the snapshot.
            repository: the name of the repository in the coordinator's configuration.
            source_cluster: the name or the id of the snapshot's cluster; empty: this cluster, if `latest` is given.
            at: with `latest`, open this state, which needs continuous backup. It is a `datetime` with a time zone, or a
                string such as `"10 minutes ago"`.

        Returns:
            A read-only database, whose method `query` runs SQL.

        Raises:
            OutsideRecoveryWindow: the archive does not have the target.
            UnknownSnapshot, UnknownDatabase: there is no such snapshot, or it lacks the database.
            NotAllowed: the user lacks `read` in the database, or `restore` for a snapshot of another cluster.

        Example:
            >>> earlier = coordinator.snapshot_records.open("latest", "shop")
            >>> [row["name"] for row in earlier.query("SELECT name FROM Person ORDER BY name")]
            ['Ada', 'Grace']
        """
        return super().open(snapshot_id, database, repository=repository, source_cluster=source_cluster, at=at)

    def get_history(
        self,
        database: str,
        *,
        record: RID | str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        user: str = "",
        class_name: str = "",
        min_records: int = 0,
        limit: int = 0,
        repository: str = "",
    ) -> models.GetHistoryResponse:
        """Return the statements that have changed a database, newest first. It needs continuous backup.

        Args:
            database: the name that the database had at the time.
            record: return the versions of this record, and no statements.
            since: only from this time on.
            until: only up to this time.
            user: only what this user has written.
            class_name: only statements that have changed records of this class.
            min_records: only statements that have changed at least so many records.
            limit: return at most this many (default: 20). `more` in the result says whether there are earlier ones.
            repository: the name of the repository in the coordinator's configuration.

        Returns:
            The history. Each of its `statements` has `id`, `user`, `first_time`, `description`, and the numbers of
            `created`, `updated` and `deleted` records. With `record`, it has `versions` instead.

        Raises:
            ChangeLogOff, NoArchive: continuous backup is off, or uses another repository.
            HistoryTimeout: the search takes too long.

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
            repository: the name of the repository; empty: the main repository.

        Returns:
            The snapshots, each with `id`, `databases` and `log_position`.

        Raises:
            RepositoryUnreachable: the repository does not answer.

        Example:
            >>> coordinator.snapshot_records.list()[0].databases
            ['shop']
        """
        return self._thread.run(self._async_client.list(repository))


class Policies(base.Blocking[AsyncPolicies]):
    """A client for the policies of a coordinator. Methods raise UnknownPolicy if no policy has the given name."""

    def create(self, name: str, **settings: Unpack[PolicySettings]) -> models.Policy:
        """Create a policy, which takes backups on a schedule. It needs `cron` or `every`.

        A snapshot stays if any of the `keep_` rules keeps it. Without such a rule, all snapshots stay. Durations are
        seconds or `timedelta`.

        Args:
            name: the name of the policy: 1 to 64 letters, digits, `_` and `-`.
            **settings: the keyword arguments below.

        Keyword Args:
            cron: the schedule as a cron expression, such as `"30 2 * * *"` or `"@daily"`.
            every: the schedule as an interval of at least a minute.
            zone: the time zone of `cron` and of the retention rules, such as `"Europe/Berlin"` (default: UTC).
            keep_last: keep this many of the newest snapshots.
            keep_daily: keep the last snapshot of each of this many days. `keep_hourly`, `keep_weekly`, `keep_monthly`
                and `keep_yearly` work likewise.
            keep_within: keep all snapshots that are younger than this duration.
            keep_at_least: the other rules never leave fewer snapshots than this (default: 1).
            continuous: archive all changes, so that each second of this duration can be recovered. Only one policy of a
                cluster can have this setting.
            databases: the names of the databases to back up (default: all).
            repository: the name of the repository (default: the main repository).
            copy_to: the names of other repositories that get copies of the snapshots.
            drill_cron: the schedule of restore drills. `drill_every` takes an interval instead.
            assertions: pairs of a database and a query that must be true in each restore drill.
            jitter: spread policies with the same schedule over this duration.
            overlap: if the previous backup still runs: `"skip"` the new one (default), `"wait"`, or `"cancel"` the old.
            missed: for backups that were due while no coordinator ran: `"run once"` (default) or `"skip"`.
            retries: how often a failed backup is retried (default: 3).
            retry_pause: the pause before the first retry, which then doubles (default: a minute).
            rate_limit: the maximum number of bytes read per second (default: no limit).
            drain: as in `backups.create`.
            lease: as in `backups.create`.

        Returns:
            The policy, as `get` returns it. Its `warnings` name settings that may be mistakes.

        Raises:
            PolicyExists: a policy with this name exists.
            InvalidRequest: a setting is invalid.
            UnknownDatabase: a database does not exist.

        Example:
            >>> policy = coordinator.policies.create("weekly", cron="30 2 * * 0", zone="Europe/Rome", keep_last=8)
            >>> policy.name, policy.schedule.cron, policy.retention.keep_last
            ('weekly', '30 2 * * 0', 8)
        """
        return self._thread.run(self._async_client.create(name, **settings))

    def update(self, name: str, *, paused: bool | None = None, **settings: Unpack[PolicySettings]) -> models.Policy:
        """Change some settings of a policy, or pause or resume it. The other settings and the event log stay.

        Args:
            name: the name of the policy.
            paused: True stops the schedule, and False starts it again. A running backup continues.
            **settings: keyword arguments of `create`. None resets a setting to its default. None for either
                `drill_cron` or `drill_every` turns the drills off, unless you also set the other one.

        Returns:
            The changed policy.

        Raises:
            InvalidRequest: a setting is invalid.
            UnknownDatabase: a database does not exist.
            UnknownPolicy: there is no such policy.

        Example:
            >>> policy = coordinator.policies.update("nightly", every=timedelta(days=2), keep_daily=30)
            >>> policy.schedule.every, policy.retention.daily
            (datetime.timedelta(days=2), 30)
            >>> coordinator.policies.update("nightly", paused=True).paused
            True
        """
        return self._thread.run(self._async_client.update(name, paused=paused, **settings))

    def get(self, name: str) -> models.Policy:
        """Return one policy.

        Args:
            name: the name of the policy.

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

    def run(self, name: str) -> models.Policy:
        """Start a run now, or after the current run has ended.

        Args:
            name: the name of the policy.

        Returns:
            The policy, not a job: this call does not wait until the backup starts. `get` shows `running` until the run
            has ended. To take a backup and wait for it, `backups.create` is simpler.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> import time
            >>> policy = coordinator.policies.run("nightly")
            >>> while policy.running:
            ...     time.sleep(0.2)
            ...     policy = coordinator.policies.get("nightly")
            >>> coordinator.backups.get(policy.job_id).state
            'succeeded'
        """
        return self._thread.run(self._async_client.run(name))

    def delete(self, name: str) -> None:
        """Delete a policy. Its snapshots stay.

        Args:
            name: the name of the policy.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> policy = coordinator.policies.create("yearly", cron="@yearly")
            >>> coordinator.policies.delete("yearly")
        """
        self._thread.run(self._async_client.delete(name))

    def list_next_runs(
        self, name: str = "", *, count: int = 10, since: datetime | None = None
    ) -> builtins.list[models.NextRun]:
        """Return the times of the next runs, the earliest first.

        Args:
            name: the name of one policy; empty: all.
            count: the maximum number of runs.
            since: begin with the runs that were due after this time (default: now).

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
            The policies, as `get` returns them.

        Raises:
            NotAllowed: the caller lacks the right `monitor`.

        Example:
            >>> [policy.name for policy in coordinator.policies.list()]
            ['nightly']
        """
        return self._thread.run(self._async_client.list())


class Standby(base.Blocking[AsyncStandby]):
    """A client for switchover and failover. After any error, a call can be repeated."""

    def expect(self, count: int = 1) -> None:
        """Declare on the primary how many standbys must report to it. 0 ends the reports and their alarms.

        Args:
            count: the number of standbys.

        Raises:
            NotAllowed: the caller lacks the right for this call.

        Example:
            >>> coordinator.standby.expect(0)
        """
        self._thread.run(self._async_client.expect(count))

    def demote(
        self, *, force: bool = False, wait: Duration = 60.0, on_warning: Callable[[str], object] = _log.warning
    ) -> str:
        """Wait until a standby has caught up, make the primary refuse writes, and return the token for `promote`.

        Args:
            force: stop the writes without that check.
            wait: the maximum time for the check, during which writes continue.
            on_warning: gets a sentence for each standby that is not ready, or if none could be checked.

        Returns:
            The token that lets the standby check that it has all writes.

        Raises:
            SwitchoverNotReady: no standby has caught up. If none is declared: a repository lacks changes.
            RoleChangeRefused: the cluster is a standby, or has no continuous backup.

        Example:
            This cluster has no standby, so the example cancels the switchover:

            >>> token = coordinator.standby.demote(force=True)
            >>> coordinator.standby.cancel_demotion().role
            'primary'
        """
        return self._thread.run(self._async_client.demote(force=force, wait=wait, on_warning=on_warning))

    def cancel_demotion(self, *, force: bool = False) -> models.Replication:
        """Make a demoted cluster accept writes again.

        Args:
            force: accept writes even if a standby was promoted. The two clusters then diverge.

        Returns:
            The state of the replication, with the cluster's `role`.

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
        """Make a standby accept writes.

        Args:
            after: for a switchover, the token of `demote`.
            force: for a failover. Writes that are in no readable repository are lost.
            without_catch_up: with `force`, also give up the changes that the standby has not applied.
            allow_obsolete: with `force`, promote even if another cluster has replaced the primary.
            dry_run: with `force`, only look into the repositories, and return the `warnings`.
            wait: the maximum time to catch up.

        Returns:
            The new state in `replication`, with `warnings` and the names of the `paused_policies`.

        Raises:
            StandbyObsolete: another standby was promoted, or the primary was restored.
            StandbyNotReady: it has not caught up, or cannot read the end of the archive.
            RoleChangeRefused, StandbyWasPromoted: the token is wrong or cancelled, or another standby has used it.

        Example:
            Call this on the coordinator of the standby. A primary refuses it:

            >>> coordinator.standby.promote(force=True)
            Traceback (most recent call last):
            quiesce.errors.RoleChangeRefused: The role of the cluster was not changed: this cluster is no standby. ...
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
    """A client for the restore drills of a coordinator."""

    def watch(self, job_id: str) -> Generator[models.JobProgress, None, None]:
        """Yield the progress of a job until it ends, even if another coordinator takes it over.

        Args:
            job_id: the id of the job.

        Yields:
            Updates with `step`, `progress` and `events`. The first and the last one contain the `job`.

        Raises:
            UnknownJob: there is no such job.
            QuiesceError: the job has failed or was cancelled.

        Example:
            >>> job = next(job for job in coordinator.backups.list() if job.state == "succeeded")
            >>> [update.step for update in coordinator.backups.watch(job.id)][-1]
            'done'
        """
        return self._thread.iterate(self._async_client.watch(job_id))

    def cancel(self, job_id: str) -> models.Job:
        """Cancel a backup or a recovery, and return it after its end. It may have succeeded before.

        Args:
            job_id: the id of the job.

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
            job_id: the id of the job.

        Returns:
            The job. Its `state` is `"running"`, `"succeeded"`, `"failed"` or `"cancelled"`.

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
        assertions: Sequence[tuple[str, str]] = (),
    ) -> JobHandle:
        """Start a restore drill, and return as soon as the cluster has recorded the job. `wait` gives its result.

        Args:
            snapshot_id: the snapshot to restore; empty: the newest.
            repository: the repository of the snapshot; empty: the main repository.
            policy: restore the newest snapshot of this policy instead. The result is recorded with the policy.
            assertions: pairs of a database and a query that must be true in the restored data. Each needs the right
                `read` in its database.

        Returns:
            The handle of the running job. The finished job has its report in `drill`.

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
                self._async_client.run(snapshot_id, repository=repository, policy=policy, assertions=assertions)
            ),
        )

    def list(self, *, limit: int = 0) -> builtins.list[models.Job]:
        """Return the jobs of this kind that the caller may see, the newest first.

        Args:
            limit: return at most this many jobs; 0: all.

        Returns:
            The jobs, each with `id`, `state`, `started`, `ended`, `snapshot_id` and `error`.

        Raises:
            NotAllowed: the caller lacks the right `monitor`.

        Example:
            >>> coordinator.backups.list(limit=1)
            [Job(id='...', state='...', ...)]
        """
        return self._thread.run(self._async_client.list(limit=limit))


class Recoveries(base.Blocking[AsyncRecoveries]):
    """A client for the recoveries of a coordinator. It needs neither the credentials of a bucket nor its key."""

    def watch(self, job_id: str) -> Generator[models.JobProgress, None, None]:
        """Yield the progress of a job until it ends, even if another coordinator takes it over.

        Args:
            job_id: the id of the job.

        Yields:
            Updates with `step`, `progress` and `events`. The first and the last one contain the `job`.

        Raises:
            UnknownJob: there is no such job.
            QuiesceError: the job has failed or was cancelled.

        Example:
            >>> job = next(job for job in coordinator.backups.list() if job.state == "succeeded")
            >>> [update.step for update in coordinator.backups.watch(job.id)][-1]
            'done'
        """
        return self._thread.iterate(self._async_client.watch(job_id))

    def cancel(self, job_id: str) -> models.Job:
        """Cancel a backup or a recovery, and return it after its end. It may have succeeded before.

        Args:
            job_id: the id of the job.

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
            job_id: the id of the job.

        Returns:
            The job. Its `state` is `"running"`, `"succeeded"`, `"failed"` or `"cancelled"`.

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
        dry_run: bool = False,
        change_limit: int = 0,
    ) -> JobHandle:
        """Start a recovery, and return as soon as the cluster has recorded the job.

        `wait` on the result returns the job with its report, or raises the error with which it has ended.
        A dry run is no job: it has no id, and you can follow it only once, with either `watch` or `wait`.

        Args:
            snapshot_id: the snapshot, or `latest`.
            database: the name of the database in the snapshot.
            repository: the repository of the snapshot; empty: the main repository.
            source_cluster: name or id of the cluster that `latest` means; empty: this one, if it has snapshots there.
            at: with `latest`, recover this state, which needs continuous backup. It is a `datetime` with a time zone,
                or a string such as `"10 minutes ago"`.
            upload_id: read a file from `upload` in place of a repository. It also needs the right `write`.
            expected_cluster_id: refuse the recovery if the coordinator belongs to another cluster; empty: no check.
            target_database: the name of the database in the cluster; empty: the same name.
            replace: if a whole database finds its name taken, the database that has it gets another name.
            classes: recover only the records of these classes. Without `classes`, `records` and `where`, the whole
                database is recovered.
            records: recover only these records.
            where: of `classes`, only the records that meet this SQL condition in the snapshot. It needs `read`.
            with_links: also recover missing records that the selected ones link to, up to this depth.
            on_conflict: for selected records that differ, or that today's schema refuses: `"fail"` (default), `"skip"`
                or `"overwrite"`.
            allow_steps: write a part in steps if other clients keep changing the records of its atomic write.
            dry_run: change nothing. Callers with the right `read` get each change of a part from `watch`.
            change_limit: in a dry run, report only about this number of changes; 0: all.

        Returns:
            The handle of the running job. The finished job has its report in `recovery.report`.

        Raises:
            UnknownSnapshot, DatabaseNotInSnapshot, RecoveryTargetExists, RecoveryRefused, ...: it was refused.
            PartOfOtherDatabase, NotInSnapshot, RecordsConflict, AtomicWriteContended: a part was refused.
            DamagedObject, RecoveryCancelled, RecoveryInterrupted, ...: it has ended without a change.
            RecoveryUnfinished, FailedAfterChange: a part has ended early, and some of its records may be written.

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
                    dry_run=dry_run,
                    change_limit=change_limit,
                )
            ),
        )

    def undo(
        self,
        *statements: int | str,
        since: datetime | None = None,
        until: datetime | None = None,
        database: str = "",
        user: str | None = None,
        repository: str = "",
        on_conflict: ConflictRule | None = None,
        allow_steps: bool = False,
        dry_run: bool = False,
        change_limit: int = 0,
    ) -> JobHandle:
        """Start the undo of statements or transactions of one database. `run` describes the result.

        Args:
            *statements: their ids from `snapshot_records.get_history`.
            since: without ids, undo all statements of `user` or `database` from this time on.
            until: the end of that period. The default is now, which needs `user`.
            database: look only in this database.
            user: look only at the statements of this user.
            repository: the repository of the archive; empty: the main repository.
            on_conflict: for later changes and deletions, taken keys and constraints: `"fail"` (default), `"skip"` or
                `"overwrite"`.
            allow_steps: as in `run`.
            dry_run: as in `run`.
            change_limit: as in `run`.

        Returns:
            The handle of the running job.

        Raises:
            ChangeLogOff, NoArchive, ArchiveBehind, ArchiveGap: the archive lacks the statement or the later changes.
            UnknownStatement, AmbiguousStatement: no statement has the id, or several.
            UndoConflict, SchemaChangeNotUndone, AtomicWriteContended: it was refused.
            RecoveryUnfinished, FailedAfterChange: it has ended early. The same undo, run again, does the rest.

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
                    repository=repository,
                    on_conflict=on_conflict,
                    allow_steps=allow_steps,
                    dry_run=dry_run,
                    change_limit=change_limit,
                )
            ),
        )

    def upload(self, path: str | Path, *, passphrase: str = "") -> Generator[models.UploadResponse, None, None]:
        """Send a snapshot file, and yield the number of received bytes, and last the `upload_id` for `run`.

        Keep the iterator open, and read no further, until `run` has started the job. Until then, closing it
        removes the file.

        Args:
            path: the snapshot file, on this machine.
            passphrase: the passphrase of an encrypted file.

        Yields:
            Answers with the `received` bytes. Only the last one has an `upload_id`.

        Raises:
            FileUnusable: the file cannot be read.
            SpoolFull: the coordinator has too many files, or this one is too large for it.

        Example:
            The file is opened when the iteration begins:

            >>> answers = coordinator.recoveries.upload("missing.snapshot")
            >>> upload_id = next(answer.upload_id for answer in answers if answer.upload_id)
            Traceback (most recent call last):
            quiesce.errors.FileUnusable: missing.snapshot cannot be used: ...
        """
        return self._thread.iterate(self._async_client.upload(path, passphrase=passphrase))

    def list(self, *, limit: int = 0) -> builtins.list[models.Job]:
        """Return the jobs of this kind that the caller may see, the newest first.

        Args:
            limit: return at most this many jobs; 0: all.

        Returns:
            The jobs, each with `id`, `state`, `started`, `ended`, `snapshot_id` and `error`.

        Raises:
            NotAllowed: the caller lacks the right `monitor`.

        Example:
            >>> coordinator.backups.list(limit=1)
            [Job(id='...', state='...', ...)]
        """
        return self._thread.run(self._async_client.list(limit=limit))


class Retention(base.Blocking[AsyncRetention]):
    """A client for the retention of snapshots. An empty `repository` is the main repository."""

    def plan(self, policy: str, *, after_next_run: bool = False) -> builtins.list[models.RetentionDecision]:
        """Return what a policy's rules would keep and remove now, the newest snapshot first.

        Args:
            policy: the name of the policy.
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
            policy: the name of the policy.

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
            repository: the name of the repository; empty: the main repository.
            dry_run: only report, and change nothing.
            grace: the grace period (default: the coordinator's setting). A shorter one needs the right `purge`.

        Returns:
            The numbers and the bytes of the objects that were `removed`, and of those that are still `waiting`.

        Raises:
            RepositoryUnreachable: the repository does not answer.

        Example:
            >>> garbage = coordinator.retention.collect(dry_run=True)
            >>> f"{garbage.removed_bytes} bytes can be freed"
            '... bytes can be freed'
        """
        return self._thread.run(self._async_client.collect(repository=repository, dry_run=dry_run, grace=grace))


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
        """Send a file, wait for its import, and return the report, as `quiesce import --output json` shows it.

        Cancelling the call cancels the import, and removes what was already imported.

        Args:
            path: the file of an OrientDB export, on this machine.
            database: the name of the database to create.
            on_progress: called with each report. It runs in the event loop of the client, and must not block.
            **settings: options of `quiesce import`, such as `merge=True`, `dry_run=True`, `on_error="skip"`,
                `include_classes=["Person"]`, `exclude_classes`, `preserve_rids` and `time_zone`.

        Returns:
            The report, with the number of `records`.

        Raises:
            FileUnusable: the file cannot be read.
            SpoolFull: the coordinator runs too many imports and exports, or the file is too large for it.
            QuiesceError: the file is no valid export, or the database exists already.

        Example:
            >>> report = coordinator.orientdb_files.export_file("shop", "shop.json.gz")
            >>> coordinator.orientdb_files.import_file("shop.json.gz", "copy", include_classes=["Person"])["records"]
            2
        """
        return self._thread.run(self._async_client.import_file(path, database, on_progress=on_progress, **settings))

    def export_file(self, database: str, path: str | Path, *, plain: bool = False) -> dict[str, Any]:
        """Export a consistent state of a database to a file that OrientDB can import.

        Args:
            database: the name of the database.
            path: the file to write, on this machine. An existing file is replaced after the export has succeeded.
            plain: write JSON without gzip compression.

        Returns:
            The report, with the number of `records`.

        Raises:
            UnknownDatabase: there is no such database.
            FileUnusable: the file cannot be written.
            SpoolFull: the coordinator runs too many imports and exports.

        Example:
            >>> coordinator.orientdb_files.export_file("shop", "shop.json.gz")["records"]
            2
        """
        return self._thread.run(self._async_client.export_file(database, path, plain=plain))
