"""The client for the administration of a cluster: its nodes, its users and its audit log."""

from __future__ import annotations

import asyncio
import builtins
import time
from collections import deque
from collections.abc import Sequence
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask

from quiesce import reasons
from quiesce.addresses import to_client_address
from quiesce.audit import check_chain, check_copies
from quiesce.client.calls import CallDispatcher, fetch_pages
from quiesce.errors import NotLeader, QuiesceError, is_error
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import arguments
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import require_tls
from quiesce.rpc.method import Idempotency, ResponseT, RpcCall
from quiesce.v1 import node_pb2
from quiesce.v1.access_pb2 import Role, Token, User
from quiesce.v1.audit_pb2 import AuditChain, AuditChainState, AuditEntry
from quiesce.v1.latency_pb2 import RequestRate
from quiesce.v1.node_pb2 import ClusterLevel, Member, MemberList, NodeStatus, ReplicaLease


class AsyncAdmin:
    """Calls for operators. Use it as `AsyncClient.admin`."""

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls

    async def members(self) -> MemberList:
        """Return the members, the leader's id (0: unknown) and the cluster's id."""
        member_list = await self._calls.call_any_node(rpc.Node.ListMembers())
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
        return await self._change_membership(rpc.Node.AddNode(node_id=node_id, address=address))

    async def promote_node(self, node_id: int) -> MemberList:
        """Give a node a vote after it has caught up. Nothing changes if the node votes already.

        Raises:
            UnknownNode: the node is not a member.
            MembershipChangeRefused: the node has not caught up, or the cluster has the maximum number of votes.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        return await self._change_membership(rpc.Node.PromoteNode(node_id=node_id))

    async def remove_node(self, node_id: int, *, force: bool = False) -> MemberList:
        """Remove a node permanently. Nothing changes if it is removed already. A leader first hands leadership over.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: too few of the remaining nodes answer to form a majority. Or the node runs, and the
                cluster could not lose another node without it; `force` removes it anyway.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        return await self._change_membership(rpc.Node.RemoveNode(node_id=node_id, force=force))

    async def replace_node(self, node_id: int, address: str = "") -> MemberList:
        """Remove a node that has lost its data, and add a successor at its address, or at `address`.

        `replacements` in the result has the new id. The daemon of the old node becomes the successor by itself.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: the node still takes part, or too few of the other nodes answer.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        return await self._change_membership(rpc.Node.ReplaceNode(node_id=node_id, address=address))

    async def change_node_address(self, node_id: int, address: str) -> MemberList:
        """Change the address of a node.

        Raises:
            UnknownNode, InvalidRequest, MembershipChangeRefused: the address cannot be changed.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        return await self._change_membership(rpc.Node.ChangeNodeAddress(node_id=node_id, address=address))

    async def hold_level(self, held: bool) -> ClusterLevel:
        """Hold the level of the cluster, or let it rise again. Return the level.

        Raises:
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        return await self._calls.call_leader(rpc.Node.HoldLevel(held=held))

    async def _change_membership(self, call: RpcCall[MemberList]) -> MemberList:
        member_list = await self._calls.call_leader(call)
        self._calls.discovery.update_members(member_list)
        return member_list

    async def status(self, node: int | str, *, timeout_s: float | None = None) -> NodeStatus:
        """Return the state of one node, given its id or its address. An address may belong to any cluster.

        Raises:
            UnknownNode: the cluster has no node with this id.
        """
        timeout_s = timeout_s or self._calls.timeout_s
        if isinstance(node, str):
            return await self._calls.connections.call(
                to_client_address(node), rpc.Node.GetStatus(), timeout_s, any_cluster=True
            )
        return await self._call_node(node, rpc.Node.GetStatus(), timeout_s)

    async def statuses(self, *, timeout_s: float = 2.0) -> list[tuple[Member, NodeStatus | QuiesceError]]:
        """Return each member with its state or its error, by node id. Each node has `timeout_s` seconds to answer."""
        members = sorted((await self.members()).members, key=lambda member: member.node_id)

        async def fetch_status(member: Member) -> NodeStatus | QuiesceError:
            try:
                return await self.status(member.address, timeout_s=timeout_s)
            except QuiesceError as error:
                return error

        return list(zip(members, await asyncio.gather(*map(fetch_status, members)), strict=True))

    async def request_rate(self, node_id: int, seconds: int = 60, *, timeout_s: float | None = None) -> RequestRate:
        """Return the number of reads and writes that a node has served in each of the last `seconds`, oldest first.

        A node remembers one hour, and nothing from before its start.

        Raises:
            UnknownNode: the cluster has no node with this id.
            NotAllowed: the caller lacks the right `monitor`.
        """
        return await self._call_node(node_id, rpc.Node.GetRequestRate(seconds=seconds), timeout_s)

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
        call = rpc.Node.AcquireLease(
            node_id=node_id, owner=owner, reason=reason, ttl_ms=ttl_ms, keep_serving=keep_serving, soft=soft
        )
        return await self._calls.call_leader(call)

    async def renew_lease(self, epoch: int, ttl_ms: int, *, keep_serving: bool = False) -> ReplicaLease:
        """Extend a lease to `ttl_ms` milliseconds from now. With `keep_serving` the node returns to service now.

        Raises:
            LeaseLost: the lease has ended.
        """
        return await self._calls.call_leader(rpc.Node.RenewLease(epoch=epoch, ttl_ms=ttl_ms, keep_serving=keep_serving))

    async def release_lease(self, epoch: int) -> None:
        """Release a lease. This is no error if the lease has ended."""
        await self._calls.call_leader(rpc.Node.ReleaseLease(epoch=epoch))

    async def release_space(self, node_id: int) -> node_pb2.ReleaseSpaceResponse:
        """End the views and remove the checkpoints that hold disk space on a node. Return their numbers."""
        return await self._call_node(node_id, rpc.Node.ReleaseSpace())

    async def transfer_leadership(self, to_node_id: int = 0) -> int:
        """Make another node the leader, and return its id. With 0 it is the most up-to-date follower."""
        call = rpc.Node.TransferLeadership(to_node_id=to_node_id)
        # With a named node, a second attempt finds the transfer done. Without one, it would move leadership again.
        if to_node_id:
            call.idempotency = Idempotency.IDEMPOTENT
        return (await self._calls.call_leader(call)).leader_id

    async def _call_node(self, node_id: int, call: RpcCall[ResponseT], timeout_s: float | None = None) -> ResponseT:
        address = await self._resolve_node_address(node_id)
        return await self._calls.connections.call(address, call, timeout_s or self._calls.timeout_s)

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
        call = rpc.Users.LogIn(name=name, password=password)
        # Only users may ask for the members. So ask the nodes that are known so far, which name the leader.
        addresses = deque(self._calls.router.addresses)
        attempts = self._calls.new_retry_state(call.method.operation, call.idempotency)
        while True:
            # A busy node takes seconds to check a password, and counts an abandoned attempt as a failed one.
            now_s = time.monotonic()
            address, timeout_s = addresses[0], max(attempts.start_attempt(now_s), attempts.check_remaining_s(now_s) / 2)
            try:
                return await self._calls.connections.call(address, call, timeout_s)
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
        return await self._calls.call_any_node(rpc.Users.WhoAmI(token=token, confirmed=confirmed))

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
        call = rpc.Users.Create(name=name, password=password, roles=roles, databases=databases)
        return await self._calls.call_leader(call)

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
        user, fields = arguments.build_message(User, **changed), FieldMask(paths=sorted(changed))
        return await self._calls.call_leader(rpc.Users.Update(name=name, user=user, fields=fields))

    async def set_password(self, name: str, password: str, *, old_password: str = "") -> User:
        """Change a password, and end all tokens of the user.

        Raises:
            UnknownUser: there is no such user.
            LogInFailed: it is the caller's own password, and `old_password` is wrong.
        """
        require_tls(self._calls.connections.credentials, "password")
        call = rpc.Users.SetPassword(name=name, password=password, old_password=old_password)
        return await self._calls.call_leader(call)

    async def delete(self, name: str) -> None:
        """Delete a user and its tokens. Raises UnknownUser."""
        await self._calls.call_leader(rpc.Users.Delete(name=name))

    async def list(self) -> builtins.list[User]:
        """Return all users with their tokens, by name."""
        pages = await fetch_pages(self._calls.call_leader, rpc.Users.List(max_response_bytes=MESSAGE_BYTES))
        return [user for page in pages for user in page.users]

    async def create_token(self, user: str, *, description: str = "", ttl_ms: int = 0) -> Token:
        """Create a token for a program. It expires after `ttl_ms` milliseconds; 0: never. Raises UnknownUser."""
        return await self._calls.call_leader(rpc.Users.CreateToken(user=user, description=description, ttl_ms=ttl_ms))

    async def revoke_tokens(self, user: str = "", token_id: str = "") -> None:
        """End tokens.

        Args:
            user: the user (default: only the token of the caller ends).
            token_id: the beginning of a token's id (default: all tokens of the user).

        Raises:
            UnknownUser, UnknownToken: there is no such user or token.
        """
        await self._calls.call_leader(rpc.Users.RevokeTokens(user=user, id=token_id))


# The first value is AUDIT_CHAIN_UNSPECIFIED.
_CHAINS = AuditChain.values()[1:]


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
        pages, call = list[list[AuditEntry]](), rpc.Audit.List(chain=chain)
        state = None
        while True:
            if address:
                response = await self._calls.connections.call(address, call, self._calls.timeout_s)
            else:
                response = await self._calls.call_any_node(call)
            # The newest entry belongs to the first page. The oldest ones may be deleted meanwhile.
            state = state or response.state
            state.deleted_through = response.state.deleted_through
            if response.entries:
                pages.append(list(response.entries))
                call.request.before = response.entries[0].number
            if not response.entries or response.entries[0].recorded_ms < since_ms:
                return [entry for page in reversed(pages) for entry in page], state
