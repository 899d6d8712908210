"""The client that daemons use to call the nodes. It extends the public client with the internal RPCs."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Any

from google.protobuf.message import Message

from quiesce.addresses import to_client_address
from quiesce.client import AsyncClient
from quiesce.client.admin import AsyncAdmin
from quiesce.client.calls import CallDispatcher
from quiesce.client.watchdog import PROBE_INTERVAL_S
from quiesce.durations import NODE_STATUS_TIMEOUT_S
from quiesce.errors import UnknownNode
from quiesce.internal import methods_pb2 as internal_rpc
from quiesce.internal.v1.audit_log_pb2 import AppendAuditEntriesRequest
from quiesce.internal.v1.change_log_pb2 import ApplyChangesRequest, ChangeRoleRequest, GetChangeLogResponse, SystemState
from quiesce.internal.v1.checkpoints_pb2 import (
    ComputeContentIdRequest,
    ContentIdProgress,
    RecordVerificationRequest,
    SnapshotProgress,
    TakeSnapshotRequest,
)
from quiesce.internal.v1.database_recovery_pb2 import (
    PublishRecoveredRequest,
    ReplaceDefinitionRequest,
    SetKeyOwnersRequest,
)
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.method import RpcCall
from quiesce.v1 import node_pb2
from quiesce.v1.changes_pb2 import ChangeLogStatus, Replication, WatchRequest, WatchResponse
from quiesce.v1.node_pb2 import CheckpointPosition, RestoreNodeRequest, RestoreProgress
from quiesce_core.server.calls import get_caller_timeout_s, is_read_only_call
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_core.server.majority import MajorityReader
from quiesce_core.server.system_cache import SystemCache

# Workers report progress about once a second, so a worker that is silent for this long is considered dead.
STREAM_IDLE_S = 60.0


def _limit_to_callers_deadline(timeout_s: float) -> float:
    """Shorten the timeout of a call that a read-only handler makes, so that its caller learns the cause in time.

    A change keeps the full timeout, because it may have to clean up after its caller has left.
    """
    if not is_read_only_call():
        return timeout_s
    # All handlers share the client, which avoids a node after a timeout. An impatient caller must not cause that.
    return min(timeout_s, max(get_caller_timeout_s(), PROBE_INTERVAL_S))


class DaemonClient(AsyncClient):
    """A client that authenticates with this daemon's certificate, unless `credentials` are given.

    It never switches to a promoted standby, because a daemon always serves its own cluster, whatever its role.
    """

    admin: DaemonAdmin
    _limit_timeout = staticmethod(_limit_to_callers_deadline)

    def __init__(self, addresses: str | Sequence[str], credentials: Credentials | None = None, **options: Any) -> None:
        super().__init__(addresses, follow_primary=False, **(credentials or get_daemon_credentials()), **options)
        self.admin = DaemonAdmin(self._calls)
        self.system = SystemCache(self, self.admin.get_system_state)


class DaemonAdmin(AsyncAdmin):
    """The internal RPCs for backups, restores, archiving and recoveries. Available as `DaemonClient.admin`."""

    def __init__(self, calls: CallDispatcher) -> None:
        super().__init__(calls)
        self._majority = MajorityReader(calls)

    async def list_recent_members(self) -> node_pb2.MemberList:
        """Return the members as of a few seconds ago. This usually needs no call, because the client watches them."""
        return self._calls.discovery.get_recent_members() or (await self.members()).proto

    async def acquire_backup_lease(
        self, node_id: int, owner: str, reason: str, ttl_s: float, *, keep_serving: bool = False
    ) -> node_pb2.ReplicaLease:
        """Acquire the backup lease. It drains the node softly, except with `keep_serving` or during maintenance.

        Raises:
            LeaseInUse, ClusterDegraded, UnknownNode: the lease was refused.
            OutcomeUnknown: the response was lost. If the lease was granted, it expires automatically.
        """
        call = internal_rpc.Checkpoints.AcquireBackupLease(
            node_id=node_id, owner=owner, reason=reason, ttl_ms=round(ttl_s * 1000), keep_serving=keep_serving
        )
        return await self._calls.call_leader(call)

    async def renew_backup_lease(self, epoch: int, ttl_s: float, *, keep_serving: bool = False) -> None:
        """Make the backup lease expire `ttl_s` from now. `keep_serving` ends its drain.

        Raises:
            LeaseLost: the lease is no longer held.
        """
        await self._calls.call_leader(
            internal_rpc.Checkpoints.RenewBackupLease(
                epoch=epoch, ttl_ms=round(ttl_s * 1000), keep_serving=keep_serving
            )
        )

    async def release_backup_lease(self, epoch: int) -> None:
        """Release the backup lease. Does nothing if it does not have this epoch."""
        await self._calls.call_leader(internal_rpc.Checkpoints.ReleaseBackupLease(epoch=epoch))

    async def checkpoint(self, epoch: int, *, verify: bool = False) -> CheckpointPosition:
        """Have the lease holder create a checkpoint of its store, and return the checkpoint's exact log position.

        Args:
            epoch: identifies the backup lease.
            verify: have the other voters create a checkpoint too, so that `compute_content_id` can compare them.

        Raises:
            LeaseLost: the lease is no longer held.
            OutcomeUnknown: the response was lost, so the log position is unknown.
        """
        return await self._calls.call_leader(internal_rpc.Checkpoints.Checkpoint(epoch=epoch, verify=verify))

    async def check_repository(
        self,
        node_id: int,
        repository: str,
        *,
        protection: node_pb2.RepositoryProtection | None = None,
        timeout_s: float = NODE_STATUS_TIMEOUT_S,
    ) -> None:
        """Check that a node can write to a repository, and that it sees the expected `protection` there.

        Raises:
            NodeCannotWrite: the check failed. The error includes the reason.
        """
        await self._call_node(
            node_id, internal_rpc.Checkpoints.CheckRepository(repository=repository, protection=protection), timeout_s
        )

    def take_snapshot(
        self, node_id: int, request: TakeSnapshotRequest, *, idle_s: float = STREAM_IDLE_S
    ) -> AsyncIterator[SnapshotProgress]:
        """Have the lease holder write a snapshot's objects to a repository, and stream its progress.

        Closing the iterator stops the node's worker. `idle_s` is the maximum time between two progress messages.
        """
        return self._stream_from_node(node_id, internal_rpc.Checkpoints.TakeSnapshot.with_request(request), idle_s)

    def compute_content_id(
        self, node_id: int, request: ComputeContentIdRequest, *, idle_s: float = STREAM_IDLE_S
    ) -> AsyncIterator[ContentIdProgress]:
        """Have a node compute the digest of its checkpoint for replica verification, and stream its progress.

        `checkpoint` must have been called with `verify`. Closing the iterator stops the node's worker. `idle_s` is the
        maximum time between two progress messages.
        """
        return self._stream_from_node(node_id, internal_rpc.Checkpoints.ComputeContentId.with_request(request), idle_s)

    async def record_verification(self, request: RecordVerificationRequest) -> None:
        """Record which replicas differ from the majority. They stop serving reads.

        Raises:
            ClusterDegraded: no voter would be left to serve reads.
        """
        await self._calls.call_leader(internal_rpc.Checkpoints.RecordVerification.with_request(request))

    async def prepare_restore(self, address: str, cluster_id: str, *, timeout_s: float) -> None:
        """Have a node that is waiting for a restore record the id of the new cluster that it will join."""
        call = internal_rpc.NodeRestore.PrepareRestore(cluster_id=cluster_id)
        await self._calls.connections.call(to_client_address(address), call, timeout_s, any_cluster=True)

    def restore_node(
        self, address: str, request: RestoreNodeRequest, *, idle_s: float = STREAM_IDLE_S
    ) -> AsyncIterator[RestoreProgress]:
        """Restore a snapshot into a node that was started for a restore. The node then joins the new cluster."""
        call = internal_rpc.NodeRestore.Restore.with_request(request)
        return self._calls.connections.stream(to_client_address(address), call, idle_s)

    async def set_change_log(self, *, enabled: bool) -> ChangeLogStatus:
        """Turn the change log on or off. Turning it off deletes it. The call is idempotent."""
        return await self._calls.call_leader(internal_rpc.ChangeLog.SetChangeLog(enabled=enabled))

    async def report_archived(self, archived: WatchToken) -> ChangeLogStatus:
        """Report the position up to which all archives contain the changes.

        Raises:
            ChangeLogOff: the change log is off.
        """
        return await self._calls.call_leader(internal_rpc.ChangeLog.ReportArchived(archived=archived.to_message()))

    async def get_change_log(self) -> GetChangeLogResponse:
        """Return the change log's state as confirmed by a majority. It reflects all writes acknowledged so far."""

        def get_bounds(answer: GetChangeLogResponse) -> object:
            # The other fields change with each write, so two replicas rarely report the same values.
            status = answer.status
            return status.enabled, status.enabled_at, status.complete_after, status.archived

        def get_progress(answer: GetChangeLogResponse) -> list[ChangePosition]:
            return [ChangePosition.from_message(end) for end in (answer.status.last, answer.log_end.position)]

        answers = await self._majority.read(
            internal_rpc.ChangeLog.GetChangeLog(), "the state of the change log", get_bounds
        )
        return max(answers, key=get_progress)

    async def get_system_state(self, class_names: Sequence[str], required_class: str) -> SystemState:
        """Return the cluster's role and the checksums of classes in `system`, as confirmed by a majority.

        If the replicas differ in a class, its checksum is left out, so that the other classes stay readable. Only for
        `required_class`, which may be empty, are further replicas asked until a majority agrees.
        """
        answers = await self._majority.read(
            internal_rpc.ChangeLog.GetSystemState(class_names=class_names),
            f"the coordinator's documents of class {required_class}" if required_class else "the role of the cluster",
            lambda answer: (answer.role, answer.was_standby, answer.checksums.get(required_class)),
        )
        newest = max(answers, key=lambda answer: answer.applied_index)
        for name in class_names:
            if len({answer.checksums[name] for answer in answers}) > 1:
                del newest.checksums[name]
        return newest

    async def get_replication(self) -> Replication:
        """Return the cluster's role as confirmed by a majority. It reflects all changes acknowledged so far."""
        answers = await self._majority.read(
            internal_rpc.ChangeLog.GetReplication(), "the role of the cluster", lambda answer: answer.replication
        )
        return answers[0].replication

    async def apply_changes(self, request: ApplyChangesRequest) -> Replication:
        """Apply archived changes to a standby. Raises StandbyStopped if a change does not match the standby's state."""
        return await self._calls.call_leader(internal_rpc.ChangeLog.ApplyChanges.with_request(request))

    async def change_role(self, request: ChangeRoleRequest) -> Replication:
        """Demote or promote the cluster. Raises RoleChangeRefused."""
        return await self._calls.call_leader(internal_rpc.ChangeLog.ChangeRole.with_request(request))

    async def confirm_promotion_check(self, check_id: int = 0) -> int:
        """Report that a check for promotion markers has finished. Return the id of the check that is due, or 0."""
        response = await self._calls.call_leader(internal_rpc.ChangeLog.ConfirmPromotionCheck(check_id=check_id))
        return response.due_check_id

    async def watch_all(
        self, after: WatchToken | None = None, *, with_secrets: bool = False
    ) -> AsyncGenerator[WatchResponse]:
        """Yield the changes to all databases, including hidden ones, plus a progress update about once a second.

        Every response contains complete changes, never fragments, and has been confirmed by a majority of the voters.
        Unlike `AsyncDatabase.watch`, the stream ends if its node fails.

        Changes to users omit password and token hashes unless `with_secrets` is set, which only the archiver needs.
        """
        start = (await self.get_change_log()).log_end if after is None else after.to_message()
        request = WatchRequest(after=start, with_secrets=with_secrets)
        async with contextlib.aclosing(self._majority.stream_changes(request)) as responses:
            async for response in responses:
                yield response

    async def flush_watches(self) -> None:
        """Make the open `watch_all` streams yield all committed changes now, instead of up to a second later."""
        await self._majority.flush_streams()

    async def set_key_owners(self, request: SetKeyOwnersRequest) -> None:
        """Set the owners of DICTIONARY keys in a database that is being recovered."""
        await self._calls.call_leader(internal_rpc.DatabaseRecovery.SetKeyOwners.with_request(request))

    async def publish_recovered(self, request: PublishRecoveredRequest) -> None:
        """Verify a recovered database, and make it visible under its final name.

        Raises:
            DatabaseExists, RecoveredDatabaseDiffers, ...: the database is still hidden.
            OutcomeUnknown: the response was lost. The database may still be published a few seconds later.
        """
        await self._calls.call_leader(internal_rpc.DatabaseRecovery.PublishRecovered.with_request(request))

    async def replace_definition(self, request: ReplaceDefinitionRequest) -> None:
        """Apply one schema step of an undo. It does not wait until new indexes are built.

        Raises:
            DefinitionOutdated, InvalidSchemaChange, DuplicateKey, ...: nothing was changed.
            OutcomeUnknown: the response was lost. The step may still be applied a few seconds later.
        """
        await self._calls.call_leader(internal_rpc.DatabaseRecovery.ReplaceDefinition.with_request(request))

    async def append_audit_entries(self, request: AppendAuditEntriesRequest) -> None:
        """Add entries to the audit log."""
        await self._calls.call_leader(internal_rpc.AuditLog.Append.with_request(request))

    async def _call_node[ResponseT: Message](
        self, node_id: int, call: RpcCall[ResponseT], timeout_s: float
    ) -> ResponseT:
        return await self._calls.connections.call(await self._prepare_direct_route(node_id), call, timeout_s)

    async def _prepare_direct_route(self, node_id: int) -> str:
        """Return a member's own address, ready for a call. Internal calls are never relayed."""
        members = self._calls.router.members
        if node_id not in members:
            members = {member.node_id: member.address for member in (await self.members()).members}
        if node_id not in members:
            raise UnknownNode(node_id=node_id, known=", ".join(map(str, sorted(members))))
        address = members[node_id]
        # The caller may have learned through a relay that the node has restarted, while gRPC's backoff still runs.
        if self._calls.connections.get_connection(address).has_failed:
            await self._calls.connections.reconnect(address, at_once=True)
        return address

    async def _stream_from_node[ResponseT: Message](
        self, node_id: int, call: RpcCall[ResponseT], idle_s: float
    ) -> AsyncIterator[ResponseT]:
        address = await self._prepare_direct_route(node_id)
        async with contextlib.aclosing(self._calls.connections.stream(address, call, idle_s)) as responses:
            async for response in responses:
                yield response
