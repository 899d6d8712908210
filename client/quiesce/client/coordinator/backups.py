"""The clients for backups, and for the restore drills that test them."""

from __future__ import annotations

import builtins
from collections.abc import Sequence
from typing import Literal

from quiesce import models
from quiesce.client.coordinator.jobs import AsyncJobClient, AsyncJobHandle
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_duration_ms, to_enum_value
from quiesce.rpc.method import Idempotency
from quiesce.v1 import drill_job_pb2
from quiesce.v1.backup_job_pb2 import Drain
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JOB_KIND_DRILL

DrainMode = Literal["auto", "always", "never"]


class AsyncBackups(AsyncJobClient):
    """Starts and monitors backups. Available as `AsyncCoordinator.backups`."""

    _kind = JOB_KIND_BACKUP

    async def create(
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
    ) -> AsyncJobHandle:
        """Start a backup, and return as soon as the cluster has recorded the job.

        The backup continues even if your program exits. Call `wait` on the result to find out whether it succeeded.

        Args:
            repository: the target repository (default: the main repository).
            databases: the databases to back up (default: all).
            node_id: the replica to read (default: the coordinator chooses).
            lease: how long the replica stays drained if the lease is not renewed (default: the coordinator's setting).
            rate_limit: the maximum number of bytes read per second (default: no limit).
            cluster_id: if set, reject the backup unless the coordinator belongs to this cluster.
            drain: whether to drain the replica: `"always"`, `"never"`, or `"auto"` (only if the cluster can spare it).
            create_repository: recreate a missing repository even if it previously held snapshots of this cluster.
            full: read and upload all records, without reusing objects from other snapshots.

        Returns:
            A handle to the running job. Its `wait` returns the finished job, with `state` and `snapshot_id`.

        Raises:
            InvalidRequest, WrongCluster, LeaseInUse, ...: the job was not started. Errors that occur while it runs,
                such as ClusterDegraded or RepositoryUnusable, are raised by `wait`.

        Example:
            >>> job = coordinator.backups.create().wait(timeout=timedelta(minutes=5))
            >>> job.state
            'succeeded'
            >>> coordinator.snapshots.get(job.snapshot_id).databases
            ['shop']
        """
        call = rpc.Backups.Create(
            repository=repository,
            databases=databases,
            node_id=node_id,
            lease_ms=to_duration_ms("lease", lease),
            rate_limit=rate_limit,
            cluster_id=cluster_id,
            drain=to_enum_value("drain", Drain.DESCRIPTOR, drain),
            create_repository=create_repository,
            full=full,
        )
        return await self._start_job(call)

    async def preview(
        self, *, databases: Sequence[str] = (), node_id: int = 0, drain: DrainMode = "auto"
    ) -> builtins.list[models.BackupCandidate]:
        """Return the replicas that a backup would consider right now, in order of preference, with the reasons.

        Args:
            databases: see `create`.
            node_id: see `create`.
            drain: see `create`.

        Returns:
            One candidate for each replica, with `node_id`, `eligible` and `reason`.

        Raises:
            LeaseInUse, ClusterDegraded, UnknownNode, ...: a backup would be refused.

        Example:
            >>> coordinator.backups.preview()[0].eligible
            True
        """
        preview = await self._call(
            rpc.Backups.Preview(
                databases=databases, node_id=node_id, drain=to_enum_value("drain", Drain.DESCRIPTOR, drain)
            )
        )
        return [models.BackupCandidate.from_proto(candidate) for candidate in preview.candidates]


class AsyncDrills(AsyncJobClient):
    """Starts and monitors restore drills. Available as `AsyncCoordinator.drills`."""

    _kind = JOB_KIND_DRILL

    async def run(
        self,
        snapshot_id: str = "",
        *,
        repository: str = "",
        policy: str = "",
        assertions: Sequence[tuple[str, str]] = (),
    ) -> AsyncJobHandle:
        """Start a restore drill, and return as soon as the cluster has recorded the job.

        Args:
            snapshot_id: the snapshot to restore (default: the newest).
            repository: the repository of the snapshot (default: the main repository).
            policy: restore the newest snapshot of this policy instead. The result is recorded with the policy.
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
        call = rpc.Drills.Run(
            snapshot_id=snapshot_id, repository=repository, policy=policy, assertions=build_assertions(assertions)
        )
        if not policy:
            call.idempotency = Idempotency.IDEMPOTENT
        return await self._start_job(call)


def build_assertions(pairs: Sequence[tuple[str, str]]) -> list[drill_job_pb2.Assertion]:
    """Validate the `assertions` argument and convert it to protobuf messages."""
    expected = 'pairs such as ("shop", "SELECT count(*) > 0 FROM Person")'
    assertions = []
    for pair in arguments.check_list("assertions", pairs, expected):
        if not isinstance(pair, tuple | list) or len(pair) != 2:
            raise arguments.build_argument_error("assertions", f"a list of {expected}", pairs)
        database, query = pair
        assertions.append(arguments.build_message(drill_job_pb2.Assertion, database=database, query=query))
    return assertions
