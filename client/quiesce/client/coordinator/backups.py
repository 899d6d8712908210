"""The clients for backups, and for the restore drills that test them."""

import builtins
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import reduce
from typing import Annotated, Any, Literal, TypedDict, Unpack, get_type_hints

from quiesce import models
from quiesce.client.coordinator.jobs import AsyncJobClient, AsyncJobHandle
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.records.recovery_target import to_target
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_duration_ms, to_enum_value
from quiesce.rpc.method import Idempotency
from quiesce.v1 import drill_job_pb2
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JOB_KIND_DRILL
from quiesce.v1.recovery_target_pb2 import RecoveryTarget

DrainMode = Literal["auto", "always", "never"]


class BackupOptions(TypedDict, total=False):
    """The keyword arguments that backups and policies share. See `backups.create` for their meaning."""

    # Each annotation is the path of the protocol field that stores the option.
    repository: Annotated[str | None, "repository"]
    databases: Annotated[Sequence[str] | None, "databases"]
    rate_limit: Annotated[int | None, "rate_limit"]
    drain: Annotated[DrainMode | None, "drain"]
    lease: Annotated[Duration | None, "lease_ms"]


class BackupRequest(BackupOptions, total=False):
    """The keyword arguments of `backups.create` and `backups.preview`."""

    policy: Annotated[str | None, "policy"]
    label: Annotated[str | None, "label"]
    keep_for: Annotated[Duration | None, "keep_for_ms"]
    request_id: Annotated[str | None, "request_id"]
    fail_if_busy: Annotated[bool, "fail_if_busy"]
    node_id: Annotated[int | None, "node_id"]
    cluster_id: Annotated[str | None, "cluster_id"]
    create_repository: Annotated[bool, "create_repository"]
    full: Annotated[bool, "full"]
    replaces_original: Annotated[bool, "replaces_original"]


def list_field_paths(keywords: type) -> dict[str, str]:
    """Return the path of the protocol field for each key of an annotated TypedDict such as `BackupOptions`."""
    return {name: hint.__metadata__[0] for name, hint in get_type_hints(keywords, include_extras=True).items()}


_REQUEST_PATHS = list_field_paths(BackupRequest)


class AsyncBackups(AsyncJobClient):
    """Starts and monitors backups. Available as `AsyncCoordinator.backups`."""

    _kind = JOB_KIND_BACKUP

    async def create(self, **options: Unpack[BackupRequest]) -> AsyncJobHandle:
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
        call = rpc.Backups.Create()
        fill_message(call.request, options, _REQUEST_PATHS)
        return await self._start_job(call)

    async def preview(self, **options: Unpack[BackupRequest]) -> builtins.list[models.BackupCandidate]:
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
        call = rpc.Backups.Preview()
        fill_message(call.request, options, _REQUEST_PATHS)
        preview = await self._call(call)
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
        at: datetime | str | RecoveryTarget | None = None,
        assertions: Sequence[tuple[str, str]] = (),
    ) -> AsyncJobHandle:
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
        call = rpc.Drills.Run(
            snapshot_id=snapshot_id,
            repository=repository,
            policy=policy,
            at=to_target(at),
            assertions=build_assertions(assertions),
        )
        if not policy:
            call.idempotency = Idempotency.IDEMPOTENT
        return await self._start_job(call)


def fill_message(target: Any, keywords: Mapping[str, Any], paths: Mapping[str, str]) -> None:
    """Validate keyword arguments, and store them in a message. `paths` comes from `list_field_paths`."""
    arguments.check_keywords(keywords, paths)
    for keyword, value in keywords.items():
        if value is not None:
            *parents, field_name = paths[keyword].split(".")
            message: Any = reduce(getattr, parents, target)
            field_value = _convert_argument(keyword, message.DESCRIPTOR.fields_by_name[field_name], value)
            message.MergeFrom(arguments.build_message(type(message), **{field_name: field_value}))


def _convert_argument(keyword: str, field: Any, value: Any) -> object:
    if field.enum_type is not None:
        return to_enum_value(keyword, field.enum_type, value)
    if field.name.endswith("_ms"):
        # Zero turns a setting off, but a `keep_for` of zero must not keep a snapshot forever.
        return to_duration_ms(keyword, value if keyword == "keep_for" else value or None)
    return build_assertions(value) if keyword == "assertions" else value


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
