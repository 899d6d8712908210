"""The client for the administration of a cluster: its nodes, its users and its audit log."""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Any

from google.protobuf.field_mask_pb2 import FieldMask

from quiesce import reasons
from quiesce.addresses import to_client_address
from quiesce.audit import check_chain, check_copies
from quiesce.client.calls import CallDispatcher, Idempotency
from quiesce.client.connections import Connection, Request, Response, call_unary, read_stream
from quiesce.client.watch import build_watch_request, stream_changes
from quiesce.errors import NotLeader, QuiesceError, is_error
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import arguments
from quiesce.records.changes import WatchToken
from quiesce.rpc.credentials import require_tls
from quiesce.v1 import access_pb2, latency_pb2, node_pb2
from quiesce.v1.access_pb2 import Role, Token, User
from quiesce.v1.audit_pb2 import (
    AppendAuditEntriesRequest,
    AuditChain,
    AuditChainState,
    AuditEntry,
    ListAuditEntriesRequest,
)
from quiesce.v1.change_pb2 import ChangeLogStatus, ReportArchivedRequest, SetChangeLogRequest, WatchResponse
from quiesce.v1.database_pb2 import PublishRecoveredRequest, SetKeyOwnersRequest
from quiesce.v1.latency_pb2 import GetClientLatencyResponse
from quiesce.v1.node_pb2 import (
    CheckpointPosition,
    ClusterLevel,
    Member,
    MemberList,
    NodeStatus,
    ReplicaLease,
    RestoreNodeRequest,
    RestoreProgress,
    SnapshotProgress,
    TakeSnapshotRequest,
)
from quiesce.v1.verify_pb2 import ComputeContentIdRequest, ContentIdProgress, RecordVerificationRequest

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable, UnaryUnaryMultiCallable

# A worker reports its progress about once a second. A worker that is silent for longer than this counts as dead.
STREAM_IDLE_S = 60.0


class AsyncAdmin:
    """Calls for operators and the coordinator. Use it as `AsyncClient.admin`."""

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls

    async def members(self) -> MemberList:
        """Return the members, the leader's id (0: unknown) and the cluster's id."""
        member_list = await self._calls.call_any_node(
            lambda node: node.node.ListMembers, node_pb2.ListMembersRequest(), "asking for the members"
        )
        self._calls.discovery.update_members(member_list)
        return member_list

    async def add_node(self, node_id: int, address: str) -> MemberList:
        """Add a node, which must be started with `--join`. It gets the log, but no vote until it is promoted.

        If `node_id` is 0, the node has no data, and the cluster chooses a new id. The node then replaces a member that
        has the same address and does not answer.

        Raises:
            NodeIdTaken, InvalidRequest, MembershipChangeRefused: the node cannot be added.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        request = arguments.build_message(node_pb2.AddNodeRequest, node_id=node_id, address=address)
        return await self._change_membership("adding the node", lambda node: node.node.AddNode, request)

    async def promote_node(self, node_id: int) -> MemberList:
        """Give a node a vote after it has caught up. Nothing changes if the node votes already.

        Raises:
            UnknownNode: the node is not a member.
            MembershipChangeRefused: the node has not caught up, or the cluster has the maximum number of votes.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        request = arguments.build_message(node_pb2.PromoteNodeRequest, node_id=node_id)
        return await self._change_membership("promoting the node", lambda node: node.node.PromoteNode, request)

    async def remove_node(self, node_id: int, *, force: bool = False) -> MemberList:
        """Remove a node permanently. Nothing changes if it is removed already. A leader first hands leadership over.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: too few of the remaining nodes answer to form a majority. Or the node runs, and the
                cluster could not lose another node without it; `force` removes it anyway.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        request = arguments.build_message(node_pb2.RemoveNodeRequest, node_id=node_id, force=force)
        return await self._change_membership("removing the node", lambda node: node.node.RemoveNode, request)

    async def change_node_address(self, node_id: int, address: str) -> MemberList:
        """Change the address of a node.

        Raises:
            UnknownNode, InvalidRequest, MembershipChangeRefused: the address cannot be changed.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        request = arguments.build_message(node_pb2.ChangeNodeAddressRequest, node_id=node_id, address=address)
        return await self._change_membership("changing the address", lambda node: node.node.ChangeNodeAddress, request)

    async def hold_level(self, held: bool) -> ClusterLevel:
        """Hold the level of the cluster, or let it rise again. Return the level.

        Raises:
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        request = arguments.build_message(node_pb2.HoldLevelRequest, held=held)
        return await self._calls.call_leader(
            lambda node: node.node.HoldLevel, request, "holding the level", Idempotency.IDEMPOTENT
        )

    async def _change_membership(
        self,
        operation: str,
        select_method: Callable[[Connection], UnaryUnaryMultiCallable[Request, MemberList]],
        request: Request,
    ) -> MemberList:
        member_list = await self._calls.call_leader(select_method, request, operation, Idempotency.IDEMPOTENT)
        self._calls.discovery.update_members(member_list)
        return member_list

    async def status(self, node: int | str, *, timeout_s: float | None = None) -> NodeStatus:
        """Return the state of one node, given its id or its address. An address may belong to any cluster.

        Raises:
            UnknownNode: the cluster has no node with this id.
        """
        address = to_client_address(node) if isinstance(node, str) else await self._resolve_node_address(node)
        return await call_unary(
            self._calls.connections.get_connection(address).node.GetStatus,
            node_pb2.GetStatusRequest(),
            address=address,
            operation="asking for the status",
            timeout_s=timeout_s or self._calls.timeout_s,
            metadata=() if isinstance(node, str) else self._calls.connections.metadata,
            credentials=self._calls.connections.credentials,
        )

    async def statuses(self, *, timeout_s: float = 2.0) -> list[tuple[Member, NodeStatus | QuiesceError]]:
        """Return each member with its state or its error, by node id. Each node has `timeout_s` seconds to answer."""
        members = sorted((await self.members()).members, key=lambda member: member.node_id)

        async def fetch_status(member: Member) -> NodeStatus | QuiesceError:
            try:
                return await self.status(member.address, timeout_s=timeout_s)
            except QuiesceError as error:
                return error

        return list(zip(members, await asyncio.gather(*map(fetch_status, members)), strict=True))

    async def acquire_lease(
        self, node_id: int, owner: str, reason: str, ttl_ms: int, *, keep_serving: bool = False, soft: bool = False
    ) -> ReplicaLease:
        """Lease a node for at most `ttl_ms` milliseconds. It is drained, unless `keep_serving` is set.

        With `keep_serving` the node is not drained. The lease then only lets its owner use the node's checkpoint.
        With `soft` clients avoid the node, but it ends no read and answers new calls, as during a backup.

        Raises:
            LeaseInUse, ClusterDegraded, UnknownNode: the lease was refused.
            OutcomeUnknown: the answer was lost. A lease that was granted expires by itself.
        """
        request = arguments.build_message(
            node_pb2.AcquireLeaseRequest,
            node_id=node_id,
            owner=owner,
            reason=reason,
            ttl_ms=ttl_ms,
            keep_serving=keep_serving,
            soft=soft,
        )
        return await self._calls.call_leader(
            lambda node: node.node.AcquireLease, request, "acquiring the lease", Idempotency.NOT_IDEMPOTENT
        )

    async def renew_lease(self, epoch: int, ttl_ms: int, *, keep_serving: bool = False) -> ReplicaLease:
        """Extend a lease to `ttl_ms` milliseconds from now. With `keep_serving` the node returns to service now.

        Raises:
            LeaseLost: the lease has ended.
        """
        request = arguments.build_message(
            node_pb2.RenewLeaseRequest, epoch=epoch, ttl_ms=ttl_ms, keep_serving=keep_serving
        )
        return await self._calls.call_leader(
            lambda node: node.node.RenewLease, request, "renewing the lease", Idempotency.IDEMPOTENT
        )

    async def release_lease(self, epoch: int) -> None:
        """Release a lease. This is no error if the lease has ended."""
        request = arguments.build_message(node_pb2.ReleaseLeaseRequest, epoch=epoch)
        await self._calls.call_leader(
            lambda node: node.node.ReleaseLease, request, "releasing the lease", Idempotency.IDEMPOTENT
        )

    async def checkpoint(self, epoch: int, *, verify: bool = False) -> CheckpointPosition:
        """Choose a log position. The node with the lease creates a checkpoint of its store at exactly this position.

        Args:
            epoch: the epoch of the lease.
            verify: the other voters keep a checkpoint as well, so that `compute_content_id` can compare them.

        Raises:
            LeaseLost: the lease of this epoch has ended.
            OutcomeUnknown: the answer was lost, so the log position is unknown.
        """
        request = arguments.build_message(node_pb2.CheckpointRequest, epoch=epoch, verify=verify)
        return await self._calls.call_leader(
            lambda node: node.node.Checkpoint, request, "the checkpoint", Idempotency.NOT_IDEMPOTENT
        )

    async def check_repository(
        self,
        node_id: int,
        repository: str,
        *,
        protection: node_pb2.RepositoryProtection | None = None,
        timeout_s: float = 5.0,
    ) -> None:
        """Check that a node can write to a repository, and finds this protection there.

        Raises:
            NodeCannotWrite: it cannot. The error says why.
        """
        request = arguments.build_message(node_pb2.CheckRepositoryRequest, repository=repository, protection=protection)
        await self._call_node(
            node_id, lambda node: node.node.CheckRepository, request, "checking the repository", timeout_s
        )

    def take_snapshot(
        self, node_id: int, request: TakeSnapshotRequest, *, idle_s: float = STREAM_IDLE_S
    ) -> AsyncIterator[SnapshotProgress]:
        """Make the node that has the lease write the objects of a snapshot. Closing the iterator stops its worker.

        Args:
            node_id: the node.
            request: what to write, and the target repository.
            idle_s: the maximum number of seconds between two answers.
        """
        return self._stream_from_node(node_id, lambda node: node.node.TakeSnapshot, request, "the snapshot", idle_s)

    def compute_content_id(
        self, node_id: int, request: ComputeContentIdRequest, *, idle_s: float = STREAM_IDLE_S
    ) -> AsyncIterator[ContentIdProgress]:
        """Make a node compute the digest of its state at a log position, for the verification of replicas.

        `checkpoint` must have been called with `verify`. Closing the iterator stops the node's worker.

        Args:
            node_id: the node.
            request: the epoch of the checkpoint, and whether its digests suffice.
            idle_s: the maximum number of seconds between two answers.
        """
        return self._stream_from_node(
            node_id, lambda node: node.node.ComputeContentId, request, "computing the content id", idle_s
        )

    async def record_verification(self, request: RecordVerificationRequest) -> None:
        """Record which replicas differ from the majority. They stop serving reads.

        Raises:
            ClusterDegraded: no voter would be left to serve reads.
        """
        operation = "recording the verification"
        await self._calls.call_leader(
            lambda node: node.node.RecordVerification, request, operation, Idempotency.IDEMPOTENT
        )

    async def set_change_log(self, *, enabled: bool) -> ChangeLogStatus:
        """For coordinators: turn the change log on or off. Turning it off deletes it. The call is idempotent."""
        request = SetChangeLogRequest(enabled=enabled)
        return await self._calls.call_leader(
            lambda node: node.changes.SetChangeLog, request, "setting the change log", Idempotency.IDEMPOTENT
        )

    async def report_archived(self, archived: WatchToken) -> ChangeLogStatus:
        """For coordinators: report up to which position all archives have the changes.

        Raises:
            ChangeLogOff: the change log is off.
        """
        request = ReportArchivedRequest(archived=archived.to_message())
        return await self._calls.call_leader(
            lambda node: node.changes.ReportArchived, request, "reporting the archive", Idempotency.IDEMPOTENT
        )

    def watch_all(
        self, after: WatchToken | None = None, *, with_secrets: bool = False
    ) -> AsyncGenerator[WatchResponse, None]:
        """For coordinators: yield the changes of all databases, also hidden ones, and progress about each second.

        Answers have whole changes and no fragments. Unlike `AsyncClient.watch`, the stream ends if its node fails.
        Changes of users lack the hashes of passwords and tokens. Only the archiver needs them, and sets `with_secrets`.
        """
        request = build_watch_request("", after)
        request.with_secrets = with_secrets
        return stream_changes(self._calls, request)

    async def set_key_owners(self, request: SetKeyOwnersRequest) -> None:
        """Set the owners of DICTIONARY keys in a database that is being recovered. Only daemons may do this."""
        await self._calls.call_leader(
            lambda node: node.databases.SetKeyOwners, request, "setting the owners of keys", Idempotency.IDEMPOTENT
        )

    async def publish_recovered(self, request: PublishRecoveredRequest) -> None:
        """Check a recovered database, and give it its name. Only daemons may do this.

        Raises:
            DatabaseExists, RecoveredDatabaseDiffers, ...: the database is still hidden.
            OutcomeUnknown: the answer was lost. The database may be published some seconds later.
        """
        await self._calls.call_leader(
            lambda node: node.databases.PublishRecovered, request, "publishing the database", Idempotency.IDEMPOTENT
        )

    async def delete_checkpoint(self, node_id: int, epoch: int) -> None:
        """Remove a checkpoint from a node."""
        request = arguments.build_message(node_pb2.DeleteCheckpointRequest, epoch=epoch)
        await self._call_node(node_id, lambda node: node.node.DeleteCheckpoint, request, "deleting the checkpoint")

    async def release_space(self, node_id: int) -> node_pb2.ReleaseSpaceResponse:
        """End the views and remove the checkpoints that hold disk space on a node. Return their numbers."""
        request = node_pb2.ReleaseSpaceRequest()
        return await self._call_node(node_id, lambda node: node.node.ReleaseSpace, request, "releasing space")

    async def get_client_latency(
        self, node_id: int, *, since: int = 0, timeout_s: float = 2.0
    ) -> GetClientLatencyResponse:
        """Return the latencies of client calls on a node in the last ten seconds.

        `since` is `second` of an earlier answer. Only the seconds after it are included.
        """
        request = arguments.build_message(latency_pb2.GetClientLatencyRequest, since=since)
        return await self._call_node(
            node_id, lambda node: node.node.GetClientLatency, request, "asking for the latency", timeout_s
        )

    async def transfer_leadership(self, to_node_id: int = 0) -> int:
        """Make another node the leader, and return its id. With 0 it is the most up-to-date follower."""
        request = arguments.build_message(node_pb2.TransferLeadershipRequest, to_node_id=to_node_id)
        # With a named node, a second attempt finds the transfer done. Without one, it would move leadership again.
        idempotency = Idempotency.IDEMPOTENT if to_node_id else Idempotency.NOT_IDEMPOTENT
        response = await self._calls.call_leader(
            lambda node: node.node.TransferLeadership, request, "the transfer of leadership", idempotency
        )
        return response.leader_id

    def restore_node(
        self, address: str, request: RestoreNodeRequest, *, idle_s: float = STREAM_IDLE_S
    ) -> AsyncIterator[RestoreProgress]:
        """Restore a snapshot into a node that was started for a restore. The node then joins the new cluster."""
        address = to_client_address(address)
        connections = self._calls.connections
        return read_stream(
            connections.get_connection(address).node.Restore,
            request,
            address=address,
            operation="the restore",
            first_timeout_s=idle_s,
            idle_timeout_s=idle_s,
            credentials=connections.credentials,
        )

    async def _call_node(
        self,
        node_id: int,
        select_method: Callable[[Connection], UnaryUnaryMultiCallable[Request, Response]],
        request: Request,
        operation: str,
        timeout_s: float | None = None,
    ) -> Response:
        """Call one node, given its id."""
        address = await self._resolve_node_address(node_id)
        return await self._calls.connections.call_unary(
            address, select_method, request, operation, timeout_s or self._calls.timeout_s
        )

    async def _stream_from_node(
        self,
        node_id: int,
        select_method: Callable[[Connection], UnaryStreamMultiCallable[Request, Response]],
        request: Request,
        operation: str,
        idle_s: float,
    ) -> AsyncGenerator[Response, None]:
        """Read a stream from one node, given its id."""
        responses = self._calls.connections.read_stream(
            await self._resolve_node_address(node_id),
            select_method,
            request,
            operation,
            first_timeout_s=idle_s,
            idle_timeout_s=idle_s,
        )
        async with contextlib.aclosing(responses):
            async for response in responses:
                yield response

    async def _resolve_node_address(self, node_id: int) -> str:
        members = self._calls.router.members
        if node_id not in members:
            member_list = await self.members()
            members = {member.node_id: member.address for member in member_list.members}
        if node_id not in members:
            raise reasons.unknown_node(node_id=node_id, known=", ".join(map(str, sorted(members))))
        return members[node_id]


class AsyncUsers:
    """Log-in, users and tokens. Use it as `AsyncClient.users`.

    Without TLS, a method that would send a password or a token raises SecretWithoutTls.
    """

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls

    async def log_in(self, name: str, password: str) -> Token:
        """Exchange a password for a token, which is valid for a week.

        Raises:
            LogInFailed: the user does not exist, is locked, or has another password.
            TooManyLogIns: there were too many attempts.
        """
        require_tls(self._calls.connections.credentials, "password")
        request = arguments.build_message(access_pb2.LogInRequest, name=name, password=password)
        # Only users may ask for the members. So ask the nodes that the caller has named, which name the leader.
        addresses = deque(self._calls.router.seeds)
        attempts = self._calls.new_retry_state("the log-in", Idempotency.IDEMPOTENT)
        while True:
            # A busy node takes seconds to check a password, and counts an abandoned attempt as a failed one.
            now_s = time.monotonic()
            address, timeout_s = addresses[0], max(attempts.start_attempt(now_s), attempts.check_remaining_s(now_s) / 2)
            try:
                return await self._calls.connections.call_unary(
                    address, lambda node: node.users.LogIn, request, "the log-in", timeout_s
                )
            except QuiesceError as error:
                if not attempts.record_failure(self._calls.router, address, error, time.monotonic()):
                    raise
                leader = error.fields.get("leader_address") if isinstance(error, NotLeader) else None
            if leader is not None and leader != address:
                addresses.appendleft(leader)
            else:
                addresses.rotate(-1)
                await attempts.back_off()

    async def who_am_i(self, token: str = "", *, confirmed: bool = False) -> User:
        """Return the user of a token (default: of the caller). Only coordinators may ask for other tokens.

        With `confirmed`, a node that has been cut off for ten seconds does not answer for such a token.

        Raises:
            NotAuthenticated: the token is unknown, revoked or expired, or its user is locked.
        """
        if token:
            require_tls(self._calls.connections.credentials, "token")
        request = arguments.build_message(access_pb2.WhoAmIRequest, token=token, confirmed=confirmed)
        return await self._calls.call_any_node(lambda node: node.users.WhoAmI, request, "asking for the user")

    async def create(
        self,
        name: str,
        *,
        password: str = "",
        roles: Sequence[Role.ValueType] = (),
        databases: Sequence[str] = (),
    ) -> User:
        """Create a user.

        Args:
            name: the name, of letters, digits and the characters . _ - @
            password: at least 8 characters. Without one, the user needs a token.
            roles: what the user may do.
            databases: the databases that the user may use (default: all).

        Raises:
            UserExists: there is a user with this name.
        """
        if password:
            require_tls(self._calls.connections.credentials, "password")
        request = arguments.build_message(
            access_pb2.CreateUserRequest, name=name, password=password, roles=roles, databases=databases
        )
        return await self._calls.call_leader(
            lambda node: node.users.Create, request, "creating the user", Idempotency.NOT_IDEMPOTENT
        )

    async def update(
        self,
        name: str,
        *,
        roles: Sequence[Role.ValueType] | None = None,
        databases: Sequence[str] | None = None,
        locked: bool | None = None,
    ) -> User:
        """Change a user. Arguments that are None change nothing. The changes apply to existing tokens at once.

        Raises:
            UnknownUser: there is no such user.
        """
        values: dict[str, Any] = {"roles": roles, "databases": databases, "locked": locked}
        changed = {field: value for field, value in values.items() if value is not None}
        request = arguments.build_message(
            access_pb2.UpdateUserRequest,
            name=name,
            user=arguments.build_message(User, **changed),
            fields=FieldMask(paths=sorted(changed)),
        )
        return await self._calls.call_leader(
            lambda node: node.users.Update, request, "changing the user", Idempotency.IDEMPOTENT
        )

    async def set_password(self, name: str, password: str, *, old_password: str = "") -> User:
        """Change a password, and end all tokens of the user.

        Raises:
            UnknownUser: there is no such user.
            LogInFailed: it is the caller's own password, and `old_password` is wrong.
        """
        require_tls(self._calls.connections.credentials, "password")
        request = arguments.build_message(
            access_pb2.SetPasswordRequest, name=name, password=password, old_password=old_password
        )
        return await self._calls.call_leader(
            lambda node: node.users.SetPassword, request, "changing the password", Idempotency.NOT_IDEMPOTENT
        )

    async def delete(self, name: str) -> None:
        """Delete a user and its tokens. Raises UnknownUser."""
        request = arguments.build_message(access_pb2.DeleteUserRequest, name=name)
        await self._calls.call_leader(
            lambda node: node.users.Delete, request, "deleting the user", Idempotency.NOT_IDEMPOTENT
        )

    async def list(self) -> builtins.list[User]:
        """Return all users with their tokens, by name."""
        request, users = access_pb2.ListUsersRequest(max_response_bytes=MESSAGE_BYTES), builtins.list[User]()
        while True:
            response = await self._calls.call_leader(
                lambda node: node.users.List, request, "listing the users", Idempotency.READ_ONLY
            )
            users += response.users
            if not response.next_page_token:
                return users
            request.page_token = response.next_page_token

    async def create_token(self, user: str, *, description: str = "", ttl_ms: int = 0) -> Token:
        """Create a token for a program. It expires after `ttl_ms` milliseconds; 0: never. Raises UnknownUser."""
        request = arguments.build_message(
            access_pb2.CreateTokenRequest, user=user, description=description, ttl_ms=ttl_ms
        )
        return await self._calls.call_leader(
            lambda node: node.users.CreateToken, request, "creating the token", Idempotency.IDEMPOTENT
        )

    async def revoke_tokens(self, user: str = "", token_id: str = "") -> None:
        """End tokens.

        Args:
            user: the user (default: only the token of the caller ends).
            token_id: the beginning of a token's id (default: all tokens of the user).

        Raises:
            UnknownUser, UnknownToken: there is no such user or token.
        """
        request = arguments.build_message(access_pb2.RevokeTokensRequest, user=user, id=token_id)
        await self._calls.call_leader(
            lambda node: node.users.RevokeTokens, request, "revoking tokens", Idempotency.NOT_IDEMPOTENT
        )


# The first value is AUDIT_CHAIN_UNSPECIFIED.
_CHAINS = AuditChain.values()[1:]
_READ_OPERATION = "reading the audit log"


class AsyncAuditLog:
    """Who did what. Use it as `AsyncClient.audit`."""

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls

    async def list_entries(self, *, since_ms: int = 0) -> list[AuditEntry]:
        """Return the entries since a time in Unix milliseconds, the newest last."""
        entries = list[AuditEntry]()
        for chain in _CHAINS:
            entries += (await self._read_audit_chain(chain, since_ms))[0]
        return sorted((entry for entry in entries if entry.time_ms >= since_ms), key=lambda entry: entry.time_ms)

    async def verify(self) -> tuple[list[AuditEntry], list[int]]:
        """Check that no entry is missing or changed on any node.

        Return all entries, the newest of each chain last, and the ids of the nodes that did not answer.

        Raises:
            AuditLogChanged: an entry is missing or changed, or two nodes have different entries.
        """
        copies, unreachable_ids, failure = dict[int, list[AuditEntry]](), list[int](), None
        for member in (await AsyncAdmin(self._calls).members()).members:
            try:
                copies[member.node_id] = await self._read_verified_entries(member.address)
            except QuiesceError as error:
                if is_error(error, reasons.audit_log_changed):
                    raise reasons.audit_log_changed(
                        detail=f"on node {member.node_id}, {error.fields['detail']}"
                    ) from None
                unreachable_ids.append(member.node_id)
                failure = error
        if not copies and failure is not None:
            raise failure
        check_copies(copies)
        return max(copies.values(), key=len), unreachable_ids

    async def append(self, request: AppendAuditEntriesRequest) -> None:
        """Add entries. Only daemons may do this."""
        await self._calls.call_leader(
            lambda node: node.audit.Append, request, "recording entries of the audit log", Idempotency.IDEMPOTENT
        )

    async def _read_verified_entries(self, address: str) -> list[AuditEntry]:
        """Return the entries of one node, after a check of their chains."""
        verified_entries = list[AuditEntry]()
        for chain in _CHAINS:
            entries, state = await self._read_audit_chain(chain, 0, address)
            check_chain(entries, state)
            verified_entries += entries
        return verified_entries

    async def _read_audit_chain(
        self, chain: AuditChain.ValueType, since_ms: int, address: str = ""
    ) -> tuple[list[AuditEntry], AuditChainState]:
        """Return the end of a chain, and where the chain begins and ends. Without an address, any node may answer."""
        pages, request = list[list[AuditEntry]](), ListAuditEntriesRequest(chain=chain)
        state = None
        while True:
            if address:
                response = await self._calls.connections.call_unary(
                    address, lambda node: node.audit.List, request, _READ_OPERATION, self._calls.timeout_s
                )
            else:
                response = await self._calls.call_any_node(lambda node: node.audit.List, request, _READ_OPERATION)
            # The newest entry belongs to the first page. The oldest ones may be deleted meanwhile.
            state = state or response.state
            state.deleted_through = response.state.deleted_through
            if response.entries:
                pages.append(list(response.entries))
                request.before = response.entries[0].number
            if not response.entries or response.entries[0].recorded_ms < since_ms:
                return [entry for page in reversed(pages) for entry in page], state
