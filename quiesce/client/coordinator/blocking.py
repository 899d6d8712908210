"""The blocking form of the client of the coordinators."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import (
    TYPE_CHECKING,
    Concatenate,
    TypeVar,
)

from quiesce.client.blocking import (
    AsyncClientT_co,
    Blocking,
    BlockingClient,
    Parameters,
    _copy_signature,
    make_blocking_iterator,
    make_blocking_method,
)
from quiesce.client.coordinator.backups import AsyncBackups, AsyncDrills
from quiesce.client.coordinator.client import AsyncCoordinator
from quiesce.client.coordinator.jobs import AsyncJobClient, AsyncJobHandle
from quiesce.client.coordinator.orientdb_files import AsyncOrientDbFiles
from quiesce.client.coordinator.policies import AsyncPolicies, AsyncRetention
from quiesce.client.coordinator.recoveries import AsyncRecoveries
from quiesce.client.coordinator.snapshot_records import AsyncSnapshotRecords, ServedDatabase
from quiesce.client.coordinator.snapshots import AsyncSnapshots
from quiesce.client.coordinator.standby import AsyncStandby
from quiesce.records.arguments import Duration
from quiesce.rpc.credentials import TokenSource

if TYPE_CHECKING:
    from quiesce.v1.recovery_target_pb2 import RecoveryTarget


JobClientT = TypeVar("JobClientT", bound=AsyncJobClient)


class Coordinator(BlockingClient[AsyncCoordinator]):
    """The blocking form of AsyncCoordinator. Many threads may use one client."""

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
        """Create a client. AsyncCoordinator describes the arguments."""
        super().__init__(
            lambda: AsyncCoordinator(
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

    __init__.__doc__ = AsyncCoordinator.__init__.__doc__


class JobHandle(Blocking[AsyncJobHandle]):
    """The blocking form of AsyncJobHandle: a backup, a recovery or a restore drill that was started."""

    @property
    def id(self) -> str:
        """The id of the job, as `quiesce jobs` shows it. It is empty for a dry run."""
        return self._async_client.id

    wait = make_blocking_method(AsyncJobHandle.wait)
    watch = make_blocking_iterator(AsyncJobHandle.watch)
    progress = make_blocking_method(AsyncJobHandle.progress)
    cancel = make_blocking_method(AsyncJobHandle.cancel)

    def __repr__(self) -> str:
        return f"JobHandle(id={self.id!r})"


def make_blocking_job_start(
    method: Callable[Concatenate[AsyncClientT_co, Parameters], Awaitable[AsyncJobHandle]],
) -> Callable[Concatenate[Blocking[AsyncClientT_co], Parameters], JobHandle]:
    """Return the blocking form of a method that starts a job."""
    start_job = make_blocking_method(method)

    def start_blocking(
        self: Blocking[AsyncClientT_co], /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> JobHandle:
        return JobHandle(self._thread, start_job(self, *args, **kwargs))

    _copy_signature(method, start_blocking)
    return start_blocking


class JobClient(Blocking[JobClientT]):
    """The blocking form of AsyncJobClient."""

    watch = make_blocking_iterator(AsyncJobClient.watch)
    cancel = make_blocking_method(AsyncJobClient.cancel)
    get = make_blocking_method(AsyncJobClient.get)
    list = make_blocking_method(AsyncJobClient.list)


class Backups(JobClient[AsyncBackups]):
    """The blocking form of AsyncBackups."""

    create = make_blocking_job_start(AsyncBackups.create)
    preview = make_blocking_method(AsyncBackups.preview)


class Snapshots(Blocking[AsyncSnapshots]):
    """The blocking form of AsyncSnapshots."""

    list = make_blocking_method(AsyncSnapshots.list)
    get = make_blocking_method(AsyncSnapshots.get)
    list_repositories = make_blocking_method(AsyncSnapshots.list_repositories)
    accept_repository = make_blocking_method(AsyncSnapshots.accept_repository)
    verify = make_blocking_method(AsyncSnapshots.verify)
    restore = make_blocking_method(AsyncSnapshots.restore)
    plan_restore = make_blocking_method(AsyncSnapshots.plan_restore)
    delete = make_blocking_method(AsyncSnapshots.delete)
    pin = make_blocking_method(AsyncSnapshots.pin)
    unpin = make_blocking_method(AsyncSnapshots.unpin)
    explain = make_blocking_method(AsyncSnapshots.explain)
    accept_loss = make_blocking_method(AsyncSnapshots.accept_loss)
    hand_over = make_blocking_method(AsyncSnapshots.hand_over)


class SnapshotRecords(Blocking[AsyncSnapshotRecords]):
    """The blocking form of AsyncSnapshotRecords."""

    list_repositories = make_blocking_method(AsyncSnapshotRecords.list_repositories)
    list = make_blocking_method(AsyncSnapshotRecords.list)
    get_history = make_blocking_method(AsyncSnapshotRecords.get_history)

    def open(
        self,
        snapshot_id: str,
        database: str,
        *,
        repository: str = "",
        source_cluster: str = "",
        at: datetime | str | RecoveryTarget | None = None,
    ) -> ServedDatabase:
        """Return a database as it was in a snapshot. AsyncSnapshotRecords.open describes the arguments and errors."""
        opening = self._async_client.open(
            snapshot_id, database, repository=repository, source_cluster=source_cluster, at=at
        )
        return ServedDatabase(self._thread.run(opening), self._thread)


class Policies(Blocking[AsyncPolicies]):
    """The blocking form of AsyncPolicies."""

    create = make_blocking_method(AsyncPolicies.create)
    update = make_blocking_method(AsyncPolicies.update)
    list = make_blocking_method(AsyncPolicies.list)
    get = make_blocking_method(AsyncPolicies.get)
    pause = make_blocking_method(AsyncPolicies.pause)
    resume = make_blocking_method(AsyncPolicies.resume)
    run = make_blocking_method(AsyncPolicies.run)
    delete = make_blocking_method(AsyncPolicies.delete)
    list_next_runs = make_blocking_method(AsyncPolicies.list_next_runs)


class Standby(Blocking[AsyncStandby]):
    """The blocking form of AsyncStandby."""

    expect = make_blocking_method(AsyncStandby.expect)
    demote = make_blocking_method(AsyncStandby.demote)
    cancel_demotion = make_blocking_method(AsyncStandby.cancel_demotion)
    promote = make_blocking_method(AsyncStandby.promote)


class Drills(JobClient[AsyncDrills]):
    """The blocking form of AsyncDrills."""

    run = make_blocking_job_start(AsyncDrills.run)


class Recoveries(JobClient[AsyncRecoveries]):
    """The blocking form of AsyncRecoveries."""

    run = make_blocking_job_start(AsyncRecoveries.run)
    undo = make_blocking_job_start(AsyncRecoveries.undo)
    upload = make_blocking_iterator(AsyncRecoveries.upload)


class Retention(Blocking[AsyncRetention]):
    """The blocking form of AsyncRetention."""

    plan = make_blocking_method(AsyncRetention.plan)
    apply = make_blocking_method(AsyncRetention.apply)
    collect = make_blocking_method(AsyncRetention.collect)


class OrientDbFiles(Blocking[AsyncOrientDbFiles]):
    """The blocking form of AsyncOrientDbFiles."""

    import_file = make_blocking_method(AsyncOrientDbFiles.import_file)
    export_file = make_blocking_method(AsyncOrientDbFiles.export_file)
