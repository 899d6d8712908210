"""The clients for a coordinator's services: backups, snapshots, policies, retention, drills, imports and exports.

Several coordinators may run, of which one leads. `AsyncCoordinatorClient` finds the one that leads.
"""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Generic, Self, TypeVar, cast

from google.protobuf.field_mask_pb2 import FieldMask

from quiesce.client.calls import LOST_ATTEMPT, Idempotency, is_outcome_ambiguous
from quiesce.client.connections import ConnectionPool, Request, Response, split_addresses
from quiesce.errors import (
    CoordinatorNotLeader,
    DeadlineExceeded,
    FileUnusable,
    JobTakenOver,
    NotAllowed,
    NotAuthenticated,
    QuiesceError,
    ServerOverloaded,
    Unavailable,
    wrap_errors_after_change,
)
from quiesce.limits import MESSAGE_BYTES, WINDOW_BYTES
from quiesce.records import arguments
from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import to_target
from quiesce.rpc.credentials import TokenSource, resolve_credentials
from quiesce.v1 import (
    backup_pb2,
    drill_pb2,
    job_pb2_grpc,
    orientdb_pb2_grpc,
    policy_pb2,
    policy_pb2_grpc,
    retention_pb2,
    retention_pb2_grpc,
    snapshot_pb2,
    snapshot_pb2_grpc,
)
from quiesce.v1.backup_pb2 import DRAIN_AUTO, BackupCandidate, Drain
from quiesce.v1.job_pb2 import (
    JOB_KIND_BACKUP,
    JOB_KIND_DRILL,
    JOB_STATE_RUNNING,
    Job,
    JobKind,
    JobProgress,
    JobRequest,
    ListJobsRequest,
)
from quiesce.v1.node_pb2 import Member, RepositoryProtection, RestoreExclusions, RestorePlan, RestoreProgress
from quiesce.v1.orientdb_pb2 import (
    ExportRequest,
    ExportResponse,
    ImportHeader,
    ImportRequest,
    ImportResponse,
    ImportSettings,
)
from quiesce.v1.policy_pb2 import NextRun, Policy, PolicySpec
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce.v1.retention_pb2 import (
    ApplyRetentionResponse,
    CollectGarbageResponse,
    RetentionDecision,
)
from quiesce.v1.snapshot_pb2 import SnapshotDetails, SnapshotExplanation, SnapshotSummary, VerifyProgress

if TYPE_CHECKING:
    import grpc.aio
    from grpc.aio import StreamStreamMultiCallable, UnaryStreamMultiCallable, UnaryUnaryMultiCallable


Stub = TypeVar("Stub")

# How long it may take until another coordinator leads after the leading one has failed.
FAILOVER_S = 20.0
# The time to connect to the only coordinator, because a call does not try it twice. Most commands wait 5 s for a call.
_ONLY_COORDINATOR_CONNECT_MS = 4_000
_RETRY_PAUSE_S = 0.3
_REWATCH_PAUSE_S = 0.5
_CHUNK_BYTES = 1 << 20


class AsyncCoordinatorClient(Generic[Stub]):
    """A client of one or several coordinators, of which one leads. It connects on first use."""

    # Creates the stub of the service.
    _make_stub: Callable[[grpc.aio.Channel], Stub]
    _timeout_s = 10.0
    _idle_s = 180.0

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        ca: str | Path | None = None,
        token: TokenSource | None = None,
        insecure: bool = False,
        timeout_s: float | None = None,
        idle_s: float | None = None,
    ) -> None:
        """Create a client.

        Args:
            addresses: `host:port` of each coordinator, as a list or separated by commas.
            ca: the file with the certificate of the cluster's authority, for TLS. AsyncClient describes the defaults.
            token: the token of a user, or a function that returns the current one.
            insecure: without `ca`, use plain text, also to other machines, and take no defaults.
            timeout_s: seconds for a call (default: 10; 60 for Snapshots and Retention).
            idle_s: the maximum number of seconds between two answers of a stream (default: 180; 700 for OrientDbFiles).

        Raises:
            SecretWithoutTls, PlainTextRefused, FileUnusable: as for AsyncClient.
        """
        self._addresses = split_addresses(addresses)
        credentials = resolve_credentials(",".join(self._addresses), ca=ca, token=token, insecure=insecure)
        connect_timeout_ms = _ONLY_COORDINATOR_CONNECT_MS if len(self._addresses) == 1 else None
        self._connections = ConnectionPool(self._make_stub, credentials, connect_timeout_ms=connect_timeout_ms)
        self._timeout_s = self._timeout_s if timeout_s is None else arguments.check_seconds("timeout_s", timeout_s)
        self._idle_s = self._idle_s if idle_s is None else arguments.check_seconds("idle_s", idle_s)
        self._address = self._addresses[0]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancel running calls and close the connections."""
        await self._connections.close()

    async def _call_with_failover(
        self,
        select_method: Callable[[Stub], UnaryUnaryMultiCallable[Request, Response]],
        request: Request,
        operation: str,
        *,
        idempotency: Idempotency = Idempotency.READ_ONLY,
    ) -> Response:
        """Call until a coordinator answers, unless a second attempt could make a change twice."""
        deadline, maybe_applied = time.monotonic() + FAILOVER_S, False
        while True:
            with wrap_errors_after_change(LOST_ATTEMPT, has_changed=maybe_applied):
                try:
                    return await self._connections.call_unary(
                        self._address, select_method, request, operation, self._timeout_s
                    )
                except ServerOverloaded:
                    if time.monotonic() >= deadline:
                        raise
                    await asyncio.sleep(_RETRY_PAUSE_S)
                except (CoordinatorNotLeader, Unavailable, DeadlineExceeded) as error:
                    await self._fail_over_or_raise(error, deadline, idempotency)
                    maybe_applied |= idempotency is not Idempotency.READ_ONLY and is_outcome_ambiguous(error)

    async def _fetch_all_pages(
        self,
        select_method: Callable[[Stub], UnaryUnaryMultiCallable[Request, Response]],
        request: Request,
        operation: str,
    ) -> builtins.list[Response]:
        """Return all pages of a list."""
        pages = []
        paged_request: Any = request
        while True:
            try:
                page: Any = await self._call_with_failover(select_method, request, operation)
            except DeadlineExceeded as error:
                # A list changes nothing, so its outcome is not in doubt: the caller can simply try again.
                detail = "the coordinator did not finish the request. `quiesce status` shows what is wrong"
                addresses = ", ".join(self._addresses)
                raise Unavailable(addresses=addresses, seconds=error.fields.get("seconds"), detail=detail) from None
            pages.append(page)
            if not page.next_page_token:
                return pages
            paged_request.page_token = page.next_page_token

    async def _stream_with_failover(
        self,
        select_method: Callable[
            [Stub], UnaryStreamMultiCallable[Request, Response] | StreamStreamMultiCallable[Request, Response]
        ],
        request: Request | FileUpload[Request],
        operation: str,
        *,
        idempotency: Idempotency = Idempotency.READ_ONLY,
    ) -> AsyncGenerator[Response, None]:
        """Yield the answers of a stream. Try other coordinators only before the first answer."""
        deadline, maybe_applied = time.monotonic() + FAILOVER_S, False
        while True:
            responses = self._open_stream(select_method, request, operation)
            has_response = False
            try:
                async for response in responses:
                    has_response = True
                    yield response
            except (CoordinatorNotLeader, Unavailable, DeadlineExceeded) as error:
                if has_response:
                    self.switch_coordinator(error)
                    raise
                await self._fail_over_or_raise(error, deadline, idempotency)
                maybe_applied |= idempotency is not Idempotency.READ_ONLY and is_outcome_ambiguous(error)
            except QuiesceError:
                with wrap_errors_after_change(LOST_ATTEMPT, has_changed=maybe_applied and not has_response):
                    raise
            else:
                return
            finally:
                await responses.aclose()
                if isinstance(request, FileUpload):
                    request.end_call()

    def _open_stream(
        self,
        select_method: Callable[
            [Stub], UnaryStreamMultiCallable[Any, Response] | StreamStreamMultiCallable[Any, Response]
        ],
        request: Any,
        operation: str,
    ) -> AsyncGenerator[Response, None]:
        return self._connections.read_stream(
            self._address, select_method, request, operation, first_timeout_s=self._idle_s, idle_timeout_s=self._idle_s
        )

    async def _fail_over_or_raise(
        self, error: CoordinatorNotLeader | Unavailable | DeadlineExceeded, deadline: float, idempotency: Idempotency
    ) -> None:
        """Switch to another coordinator. Raise `error` instead if a further attempt is impossible or unsafe."""
        # Another coordinator has named this address. If all have restarted with new addresses, that leader is gone.
        was_redirected = self._address not in self._addresses
        # Switch even if the error is raised. Otherwise the next call would wait for the same silent process.
        self.switch_coordinator(error)
        safe = idempotency is not Idempotency.NOT_IDEMPOTENT or (isinstance(error, Unavailable) and error.never_sent)
        can_retry = isinstance(error, CoordinatorNotLeader) or (safe and (was_redirected or len(self._addresses) > 1))
        if not can_retry or time.monotonic() >= deadline:
            raise error
        await asyncio.sleep(_RETRY_PAUSE_S)

    def switch_coordinator(self, error: QuiesceError) -> None:
        """Send the next call to the leader that `error` names, or else to the next configured coordinator."""
        addresses = self._addresses
        index = addresses.index(self._address) if self._address in addresses else -1
        self._address = error.fields.get("leader_address") or addresses[(index + 1) % len(addresses)]


class JobStubs:
    """The services of job.proto on one channel."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.jobs = job_pb2_grpc.JobsStub(channel)
        self.backups = job_pb2_grpc.BackupsStub(channel)
        self.recoveries = job_pb2_grpc.RecoveriesStub(channel)
        self.drills = job_pb2_grpc.DrillsStub(channel)


class AsyncJobClient(AsyncCoordinatorClient[JobStubs]):
    """The base of the clients for one kind of job. Closing a stream of progress does not stop the job."""

    _make_stub = JobStubs
    _kind: JobKind.ValueType

    def watch(self, job_id: str) -> AsyncIterator[JobProgress]:
        """Yield the progress of a job until it ends, even if another coordinator takes it over."""
        return self._follow_job(self._open_watch_stream(job_id))

    def _open_watch_stream(self, job_id: str) -> AsyncGenerator[JobProgress, None]:
        request = arguments.build_message(JobRequest, kind=self._kind, job_id=job_id)
        return self._stream_with_failover(lambda stub: stub.jobs.Watch, request, "watching the job")

    async def cancel(self, job_id: str) -> Job:
        """Cancel a backup or a recovery, and return it after its end. It may have succeeded before."""
        return await self._call_with_failover(
            lambda stub: stub.jobs.Cancel,
            arguments.build_message(JobRequest, kind=self._kind, job_id=job_id),
            "cancelling the job",
            idempotency=Idempotency.IDEMPOTENT,
        )

    async def get(self, job_id: str) -> Job:
        """Return one job with all its steps. UnknownJob if no job has this id."""
        request = arguments.build_message(JobRequest, kind=self._kind, job_id=job_id)
        return await self._call_with_failover(lambda stub: stub.jobs.Get, request, "showing the job")

    async def list(self, *, limit: int = 0) -> builtins.list[Job]:
        """Return the jobs of this kind that the caller may see, the newest first."""
        request = arguments.build_message(ListJobsRequest, kind=self._kind, limit=limit)
        pages = await self._fetch_all_pages(lambda stub: stub.jobs.List, request, "listing the jobs")
        return [job for page in pages for job in page.jobs]

    async def _follow_job(self, stream: AsyncGenerator[JobProgress, None]) -> AsyncGenerator[JobProgress, None]:
        """Yield the progress of a job. If its coordinator fails, follow the coordinator that takes over."""
        job_id, disconnected_s = "", 0.0
        while True:
            try:
                async with contextlib.aclosing(stream):
                    async for progress in stream:
                        # After the end of the job, an error is the job's own.
                        job_id = progress.job.id if progress.job.state == JOB_STATE_RUNNING else ""
                        disconnected_s = 0.0
                        yield progress
                return
            except (CoordinatorNotLeader, JobTakenOver, Unavailable, DeadlineExceeded) as error:
                now = time.monotonic()
                disconnected_s = disconnected_s or now
                if not job_id or now - disconnected_s >= FAILOVER_S:
                    raise
                if isinstance(error, JobTakenOver):
                    self.switch_coordinator(error)
                await asyncio.sleep(_REWATCH_PAUSE_S)
                stream = self._open_watch_stream(job_id)
            except (NotAuthenticated, NotAllowed, ServerOverloaded):
                with wrap_errors_after_change(f"Job {job_id} has begun, and continues", has_changed=bool(job_id)):
                    raise


class AsyncBackups(AsyncJobClient):
    """A client for the backups of a coordinator. Closing a stream of progress does not stop the job."""

    _kind = JOB_KIND_BACKUP

    def create(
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
    ) -> AsyncIterator[JobProgress]:
        """Start a backup and yield its progress.

        Args:
            repository: the target repository; empty: the coordinator's default.
            databases: the databases to back up; empty: all.
            node_id: the replica to read; 0: the coordinator chooses.
            lease_ms: how long the replica may stay drained without a renewal; 0: the coordinator's default.
            rate_limit: the maximum number of bytes read per second; 0: no limit.
            cluster_id: refuse the backup if the coordinator belongs to another cluster; empty: no check.
            drain: whether to drain the replica (default: only if the cluster can spare one).
            create_repository: create the repository even if it held snapshots of this cluster before.
            full: read and upload all records, and share no object with other snapshots.

        Raises:
            WrongCluster, LeaseInUse, ClusterDegraded, UnknownNode, RepositoryUnusable, ...: the backup was refused.
        """
        request = arguments.build_message(
            backup_pb2.CreateBackupRequest,
            repository=repository,
            databases=databases,
            node_id=node_id,
            lease_ms=lease_ms,
            rate_limit=rate_limit,
            cluster_id=cluster_id,
            drain=drain,
            create_repository=create_repository,
            full=full,
            # If this request is repeated after a lost answer, it follows the job that the first request started.
            request_id=uuid.uuid4().hex,
        )
        return self._follow_job(
            self._stream_with_failover(
                lambda stub: stub.backups.Create, request, "the backup", idempotency=Idempotency.IDEMPOTENT
            )
        )

    async def preview(
        self, *, databases: Sequence[str] = (), node_id: int = 0, drain: Drain.ValueType = DRAIN_AUTO
    ) -> builtins.list[BackupCandidate]:
        """Return the replicas in the order in which a backup would choose them now, with the reasons.

        Raises:
            LeaseInUse, ClusterDegraded, UnknownNode, ...: a backup would be refused.
        """
        request = arguments.build_message(
            backup_pb2.PreviewBackupRequest, databases=databases, node_id=node_id, drain=drain
        )
        return [
            *(
                await self._call_with_failover(
                    lambda stub: stub.backups.Preview, request, "asking for a preview of the backup"
                )
            ).candidates
        ]


class AsyncSnapshots(AsyncCoordinatorClient["snapshot_pb2_grpc.SnapshotsAsyncStub"]):
    """A client for the snapshots in repositories. An empty `repository` is the coordinator's default."""

    _make_stub = snapshot_pb2_grpc.SnapshotsStub
    _timeout_s = 60.0

    async def list(self, repository: str = "") -> builtins.list[SnapshotSummary]:
        """Return the snapshots in a repository."""
        request = arguments.build_message(snapshot_pb2.ListSnapshotsRequest, repository=repository)
        pages = await self._fetch_all_pages(lambda stub: stub.List, request, "listing the snapshots")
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
            repository: the repository; empty: the coordinator's default.
            source_cluster: the name of the snapshot's cluster, its id, or the beginning of that id; empty: any cluster.
            at: return the snapshot from which this target is restored, with `point`. A text is as for `--at`.
            with_window: also return `sole_base_end_ms`, which says what the recovery window loses with the snapshot.

        Raises:
            UnknownSnapshot, OutsideRecoveryWindow: there is no such snapshot, or no such target.
            SeveralClusters: `latest` is ambiguous, because the repository has snapshots of several lineages.
        """
        request = arguments.build_message(
            snapshot_pb2.GetSnapshotRequest,
            repository=repository,
            snapshot_id=snapshot_id,
            source_cluster=source_cluster,
            max_response_bytes=MESSAGE_BYTES,
            at=to_target(at),
            with_window=with_window,
        )
        return await self._call_with_failover(lambda stub: stub.Get, request, "showing the snapshot")

    def verify(self, snapshot_id: str, *, repository: str = "") -> AsyncIterator[VerifyProgress]:
        """Read and check every object of a snapshot. DamagedObject names the first damaged one."""
        request = arguments.build_message(
            snapshot_pb2.VerifySnapshotRequest, repository=repository, snapshot_id=snapshot_id
        )
        return self._stream_with_failover(lambda stub: stub.Verify, request, "the check of the snapshot")

    def restore(
        self,
        snapshot_id: str,
        members: Mapping[int, str],
        *,
        repository: str = "",
        exclusions: RestoreExclusions | None = None,
        staging: bool = False,
        until: ChangePosition | None = None,
    ) -> AsyncIterator[RestoreProgress]:
        """Restore a snapshot into nodes that were started for a restore. They form a new cluster.

        `members` contains the address of each node by its id. `exclusions` names what to leave out. With `staging`,
        the users are left out, and nodes that trust a certificate authority of the snapshot's cluster are refused.
        With `until`, the archived changes up to this position are restored, too: `get` finds it for a time.
        """
        request = _build_restore_request(snapshot_id, members, repository, exclusions, until, staging=staging)
        return self._stream_with_failover(
            lambda stub: stub.Restore, request, "the restore", idempotency=Idempotency.NOT_IDEMPOTENT
        )

    async def plan_restore(
        self,
        snapshot_id: str,
        members: Mapping[int, str],
        *,
        repository: str = "",
        exclusions: RestoreExclusions | None = None,
        staging: bool = False,
        until: ChangePosition | None = None,
    ) -> RestorePlan:
        """Make the checks of `restore` that read no records, and return its plan. This changes nothing."""
        request = _build_restore_request(snapshot_id, members, repository, exclusions, until, staging=staging)
        return await self._call_with_failover(
            lambda stub: stub.PlanRestore, request, "planning the restore", idempotency=Idempotency.IDEMPOTENT
        )

    async def confirm_new_lineage(self, *, repository: str = "", dry_run: bool = False) -> snapshot_pb2.OtherSnapshots:
        """Let the cluster back up after LineageConflict. Return the snapshots of the other lineages, which stay."""
        request = arguments.build_message(snapshot_pb2.ConfirmNewLineageRequest, repository=repository, dry_run=dry_run)
        return await self._call_with_failover(
            lambda stub: stub.ConfirmNewLineage,
            request,
            "confirming the new lineage",
            idempotency=Idempotency.NOT_IDEMPOTENT,
        )

    async def hand_over(
        self, source_cluster: str, *, repository: str = "", dry_run: bool = False
    ) -> snapshot_pb2.OtherSnapshots:
        """Let the policies of the cluster apply their rules to the snapshots of another cluster, and return these.

        Raises:
            UnknownSnapshot, SeveralClusters: `source_cluster` does not mean exactly one other cluster with snapshots.
            NotAllowed: a snapshot is outside the lineage of this cluster, and the caller lacks the right `purge`.
        """
        request = arguments.build_message(
            snapshot_pb2.HandOverSnapshotsRequest, repository=repository, source_cluster=source_cluster, dry_run=dry_run
        )
        return await self._call_with_failover(
            lambda stub: stub.HandOver, request, "handing over the snapshots", idempotency=Idempotency.NOT_IDEMPOTENT
        )

    async def explain(self, snapshot_id: str, *, repository: str = "") -> SnapshotExplanation:
        """Return why a snapshot is kept or will be removed. Raises UnknownSnapshot."""
        request = arguments.build_message(
            snapshot_pb2.ExplainSnapshotRequest, repository=repository, snapshot_id=snapshot_id
        )
        return await self._call_with_failover(lambda stub: stub.Explain, request, "explaining the snapshot")

    async def delete(self, snapshot_id: str, *, repository: str = "", force: bool = False) -> None:
        """Remove a snapshot.

        Raises:
            UnknownSnapshot: no snapshot has this id.
            SnapshotPinned: the snapshot is pinned, or is being read.
            LastSnapshot: it is the last undamaged snapshot of its cluster or its policy, and `force` is not set.
            NotAllowed: the deletion needs `force`, and the caller lacks the right `purge`.
        """
        request = arguments.build_message(
            snapshot_pb2.DeleteSnapshotRequest, repository=repository, snapshot_id=snapshot_id, force=force
        )
        await self._call_with_failover(
            lambda stub: stub.Delete, request, "deleting the snapshot", idempotency=Idempotency.NOT_IDEMPOTENT
        )

    async def pin(self, snapshot_id: str, reason: str, *, by: str = "", repository: str = "") -> str:
        """Protect a snapshot from removal until it is unpinned, and return its id.

        Raises:
            UnknownSnapshot, SnapshotBeingRemoved: the snapshot does not exist, or is being removed.
        """
        request = arguments.build_message(
            snapshot_pb2.PinSnapshotRequest, repository=repository, snapshot_id=snapshot_id, reason=reason, by=by
        )
        return (
            await self._call_with_failover(
                lambda stub: stub.Pin, request, "pinning the snapshot", idempotency=Idempotency.NOT_IDEMPOTENT
            )
        ).snapshot_id

    async def unpin(self, snapshot_id: str, *, repository: str = "") -> int:
        """Remove the pins that `pin` has added to a snapshot, and return their number. Needs the right `purge`."""
        request = arguments.build_message(
            snapshot_pb2.UnpinSnapshotRequest, repository=repository, snapshot_id=snapshot_id
        )
        return (
            await self._call_with_failover(
                lambda stub: stub.Unpin, request, "unpinning the snapshot", idempotency=Idempotency.NOT_IDEMPOTENT
            )
        ).pins

    async def list_repositories(
        self, repository: str = "", *, measure: bool = False
    ) -> builtins.list[snapshot_pb2.RepositoryStatus]:
        """Return the expected and the actual protection of one repository of the coordinator; empty: of all.

        With `measure`, also return the stored bytes.
        """
        request = arguments.build_message(snapshot_pb2.ListRepositoriesRequest, repository=repository, measure=measure)
        pages = await self._fetch_all_pages(lambda stub: stub.ListRepositories, request, "listing the repositories")
        return [status for page in pages for status in page.repositories]

    async def accept_repository(self, repository: str, actual: RepositoryProtection) -> snapshot_pb2.RepositoryStatus:
        """Make the cluster remember a changed repository. `actual` comes from `list_repositories`.

        Raises:
            RepositoryChanged: the repository has changed again.
        """
        request = arguments.build_message(
            snapshot_pb2.AcceptRepositoryRequest,
            repository=repository,
            id=actual.id,
            encrypted=actual.encrypted,
            lock_days=actual.lock_days,
        )
        return await self._call_with_failover(
            lambda stub: stub.AcceptRepository, request, "accepting the repository", idempotency=Idempotency.IDEMPOTENT
        )


class AsyncPolicies(AsyncCoordinatorClient["policy_pb2_grpc.PoliciesAsyncStub"]):
    """A client for the policies of a coordinator. Methods raise UnknownPolicy if no policy has the given name."""

    _make_stub = policy_pb2_grpc.PoliciesStub

    async def create(self, spec: PolicySpec) -> Policy:
        """Create a policy.

        Raises:
            PolicyExists: a policy with this name exists.
            InvalidRequest: a setting is invalid.
            UnknownDatabase: a database does not exist.
        """
        return await self._call_with_failover(
            lambda stub: stub.Create,
            arguments.build_message(policy_pb2.CreatePolicyRequest, spec=spec),
            "creating the policy",
            idempotency=Idempotency.NOT_IDEMPOTENT,
        )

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
        request = arguments.build_message(
            policy_pb2.UpdatePolicyRequest,
            name=name,
            spec=spec,
            fields=arguments.build_message(FieldMask, paths=arguments.check_list("fields", fields, "names of fields")),
        )
        return await self._call_with_failover(
            lambda stub: stub.Update, request, "changing the policy", idempotency=Idempotency.IDEMPOTENT
        )

    async def list(self) -> builtins.list[Policy]:
        """Return all policies, ordered by name, without their event logs."""
        pages = await self._fetch_all_pages(
            lambda stub: stub.List, policy_pb2.ListPoliciesRequest(), "listing policies"
        )
        return [policy for page in pages for policy in page.policies]

    async def get(self, name: str) -> Policy:
        """Return one policy."""
        return await self._call_with_failover(
            lambda stub: stub.Get, arguments.build_message(policy_pb2.GetPolicyRequest, name=name), "showing the policy"
        )

    async def pause(self, name: str) -> Policy:
        """Pause a policy. It starts no further runs."""
        return await self._call_with_failover(
            lambda stub: stub.Pause,
            arguments.build_message(policy_pb2.PausePolicyRequest, name=name),
            "pausing the policy",
            idempotency=Idempotency.IDEMPOTENT,
        )

    async def resume(self, name: str) -> Policy:
        """Resume a paused policy."""
        return await self._call_with_failover(
            lambda stub: stub.Resume,
            arguments.build_message(policy_pb2.ResumePolicyRequest, name=name),
            "resuming the policy",
            idempotency=Idempotency.IDEMPOTENT,
        )

    async def run(self, name: str) -> Policy:
        """Start a run now, or after the current run has ended."""
        return await self._call_with_failover(
            lambda stub: stub.Run,
            arguments.build_message(policy_pb2.RunPolicyRequest, name=name),
            "running the policy",
            idempotency=Idempotency.NOT_IDEMPOTENT,
        )

    async def delete(self, name: str) -> None:
        """Delete a policy. Its snapshots stay."""
        await self._call_with_failover(
            lambda stub: stub.Delete,
            arguments.build_message(policy_pb2.DeletePolicyRequest, name=name),
            "deleting the policy",
            idempotency=Idempotency.NOT_IDEMPOTENT,
        )

    async def list_next_runs(self, name: str = "", *, count: int = 10, since_ms: int = 0) -> builtins.list[NextRun]:
        """Return the times of the next runs, the earliest first.

        With `since_ms`, in Unix milliseconds, the list begins with the runs that were due after this time.
        """
        request = arguments.build_message(policy_pb2.ListNextRunsRequest, name=name, count=count, since_ms=since_ms)
        return [
            *(await self._call_with_failover(lambda stub: stub.ListNextRuns, request, "asking for the next runs")).runs
        ]


class AsyncRetention(AsyncCoordinatorClient["retention_pb2_grpc.RetentionAsyncStub"]):
    """A client for the retention of snapshots. An empty `repository` is the coordinator's default."""

    _make_stub = retention_pb2_grpc.RetentionStub
    _timeout_s = 60.0

    async def plan(self, policy: str, *, after_next_run: bool = False) -> builtins.list[RetentionDecision]:
        """Return what a policy's rules would keep and remove now, the newest snapshot first. Raises UnknownPolicy.

        With `after_next_run`, it is what they will do after the next scheduled backup.
        """
        request = arguments.build_message(
            retention_pb2.PlanRetentionRequest, policy=policy, after_next_run=after_next_run
        )
        pages = await self._fetch_all_pages(lambda stub: stub.Plan, request, "planning the retention")
        return [decision for page in pages for decision in page.decisions]

    async def apply(self, policy: str) -> ApplyRetentionResponse:
        """Remove the snapshots that the rules of a policy do not keep. Raises UnknownPolicy."""
        request = arguments.build_message(retention_pb2.ApplyRetentionRequest, policy=policy)
        return await self._call_with_failover(
            lambda stub: stub.Apply, request, "carrying out the retention", idempotency=Idempotency.IDEMPOTENT
        )

    async def collect(
        self, *, repository: str = "", dry_run: bool = False, grace_ms: int | None = None
    ) -> CollectGarbageResponse:
        """Remove objects that no snapshot has referenced during the grace period."""
        request = arguments.build_message(
            retention_pb2.CollectGarbageRequest, repository=repository, dry_run=dry_run, grace_ms=grace_ms
        )
        return await self._call_with_failover(
            lambda stub: stub.Collect, request, "collecting garbage", idempotency=Idempotency.IDEMPOTENT
        )


class AsyncDrills(AsyncJobClient):
    """A client for the restore drills of a coordinator."""

    _kind = JOB_KIND_DRILL

    def run(
        self,
        snapshot_id: str = "",
        *,
        repository: str = "",
        policy: str = "",
        assertions: Sequence[drill_pb2.Assertion] = (),
    ) -> AsyncIterator[JobProgress]:
        """Start a restore drill and yield its progress. Closing the iterator does not stop the drill.

        Args:
            snapshot_id: the snapshot to restore; empty: the newest.
            repository: the repository of the snapshot; empty: the coordinator's default.
            policy: restore the newest snapshot of this policy instead. The result is recorded with the policy.
            assertions: queries that must be true in the restored data. Each needs the right `read` in its database.

        Raises:
            DrillRunning, NoSpaceForDrill, UnknownSnapshot, UnknownPolicy: the drill was refused.
            DrillFailed, DamagedObject: the snapshot did not pass the drill; the error says why.
        """
        request = arguments.build_message(
            drill_pb2.RunDrillRequest,
            snapshot_id=snapshot_id,
            repository=repository,
            policy=policy,
            assertions=assertions,
            request_id=uuid.uuid4().hex,
        )
        idempotency = Idempotency.NOT_IDEMPOTENT if policy else Idempotency.IDEMPOTENT
        return self._follow_job(
            self._stream_with_failover(lambda stub: stub.drills.Run, request, "the drill", idempotency=idempotency)
        )


class FileUpload(Generic[Request]):
    """The requests that send a file: the header, and then only as many bytes as the coordinator has permitted.

    So no message is in flight when the coordinator refuses the upload (grpc/grpc#36066). If it refuses the header,
    another call can send the same object.
    """

    def __init__(self, file: BinaryIO, header: Request) -> None:
        self._file = file
        self._header = header
        self._limit_bytes = 0
        self._advanced = asyncio.Event()
        self._ended_calls = 0

    def acknowledge_bytes(self, received_bytes: int) -> None:
        """Permit the next window."""
        self._limit_bytes = received_bytes + WINDOW_BYTES
        self._advanced.set()

    def end_call(self) -> None:
        """End the requests of a call that is over. gRPC still reads them, and would take bytes from the next call."""
        self._ended_calls += 1
        self._advanced.set()

    async def __aiter__(self) -> AsyncIterator[Request]:
        call_number = self._ended_calls
        yield self._header
        sent_bytes, request_type = 0, cast("Callable[..., Request]", type(self._header))
        while True:
            # The coordinator confirms only a full window, so the client must not wait earlier.
            while sent_bytes >= self._limit_bytes and call_number == self._ended_calls:
                self._advanced.clear()
                await self._advanced.wait()
            if call_number != self._ended_calls:
                return
            size = min(_CHUNK_BYTES, self._limit_bytes - sent_bytes)
            if not (data := await asyncio.to_thread(self._file.read, size)):
                return
            sent_bytes += len(data)
            yield request_type(data=data)


def open_for_upload(path: Path) -> BinaryIO:
    """Open a file of the caller. Raises FileUnusable."""
    try:
        return path.open("rb")
    except OSError as error:
        raise FileUnusable(file=path, detail=error.strerror or error) from error


class AsyncOrientDbFiles(AsyncCoordinatorClient["orientdb_pb2_grpc.OrientDbFilesAsyncStub"]):
    """A client for imports and exports through a coordinator. If there are several, it uses the first one."""

    _make_stub = orientdb_pb2_grpc.OrientDbFilesStub
    _idle_s = 700.0

    async def import_file(
        self, path: Path, database: str, settings: ImportSettings | None = None
    ) -> AsyncGenerator[ImportResponse, None]:
        """Send a file and yield the progress of its import. The last answer contains the report.

        Closing the iterator cancels the import and removes what was already imported.

        Raises:
            FileUnusable: the file cannot be read.
            SpoolFull: the coordinator runs too many imports and exports, or the file is too large for it.
            QuiesceError: the errors of `quiesce_core.orientdb.import_database`.
        """
        with open_for_upload(path) as file:
            header = ImportHeader(database=database, file_name=str(path), settings=settings)
            upload = FileUpload(file, ImportRequest(header=header))
            responses = self._open_stream(lambda stub: stub.Import, upload, "the import")
            try:
                async for response in responses:
                    if response.WhichOneof("event") == "received":
                        upload.acknowledge_bytes(response.received)
                    yield response
            finally:
                await responses.aclose()
                upload.end_call()

    def export(self, database: str, *, plain: bool = False) -> AsyncGenerator[ExportResponse, None]:
        """Yield the progress of an export, then the bytes of the file, then the report.

        Raises:
            QuiesceError: the errors of `quiesce_core.orientdb.export_database`, and SpoolFull.
        """
        request = ExportRequest(database=database, plain=plain)
        return self._open_stream(lambda stub: stub.Export, request, "the export")


def _build_restore_request(
    snapshot_id: str,
    members: Mapping[int, str],
    repository: str,
    exclusions: RestoreExclusions | None,
    until: ChangePosition | None,
    *,
    staging: bool,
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
        until=until and until.to_message(),
    )
