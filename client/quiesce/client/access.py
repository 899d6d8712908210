"""Clients for user management and for the audit log."""

import builtins
from collections import deque
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask

from quiesce import clocks, models
from quiesce.audit import check_chain, check_copies
from quiesce.client.admin import AsyncAdmin, NodeCall
from quiesce.client.calls import CallDispatcher, fetch_pages
from quiesce.client.connections import build_selector
from quiesce.errors import AuditLogChanged, QuiesceError
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.records.recovery_target import to_time_ms
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_duration_ms, to_enum_value
from quiesce.rpc.credentials import require_tls
from quiesce.v1.access_pb2 import Role
from quiesce.v1.audit_pb2 import AuditChain, AuditChainState, AuditEntry
from quiesce.v1.users_pb2 import User


class AsyncUsers:
    """Logs in, and manages users and tokens. Available as `AsyncClient.users`.

    Without TLS, a method that would send a password or a token raises SecretWithoutTls.
    """

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls

    async def log_in(self, name: str, password: str) -> models.Token:
        """Exchange a password for a token, which is valid for a week.

        Args:
            name: the user name.
            password: the user's password.

        Returns:
            The new token. Pass its `token` field as the `token` argument of a client. Its `info` field contains `id`
            and `expires`.

        Raises:
            LogInFailed: the password is wrong, or the user does not exist or is locked.
            TooManyLogIns: there were too many login attempts.

        Example:
            >>> user = client.users.create("ada", password="correct horse", roles=["reader"])
            >>> client.users.log_in("ada", "correct horse").info.expires > datetime.now(UTC)
            True
        """
        require_tls(self._calls.connections.credentials, "password")
        call = rpc.Users.LogIn(name=name, password=password)
        # Normal routing needs the member list, which only authenticated users may read. Instead, try the known
        # routes in turn. A redirect is ignored, because nodes forward the call, and its address is not confirmed.
        addresses = deque(self._calls.router.addresses)
        attempts = self._calls.new_retry_state(call.method.operation, call.idempotency)
        while True:
            address = addresses[0]
            attempts.check_remaining_s(clocks.monotonic())
            try:
                token = await self._calls.watchdog.call(address, attempts, build_selector(call), call.request)
                return models.Token.from_proto(token)
            except QuiesceError as error:
                if not attempts.record_failure(address, error):
                    raise
            addresses.rotate(-1)
            await attempts.back_off()

    async def who_am_i(self, token: str = "", *, confirmed: bool = False) -> models.User:
        """Return the user who owns a token. By default, this is the caller.

        Args:
            token: the token to look up (default: the caller's). Only coordinators may look up other tokens.
            confirmed: when looking up another token, reject results that may be stale. A node that is cut off from
                the cluster then refuses the request.

        Returns:
            The user, with `name`, `roles` and `databases`.

        Raises:
            NotAuthenticated: the token is unknown, revoked or expired, or its user is locked.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> with Client(address, token=client.users.create_token("web").token) as web:
            ...     web.users.who_am_i().roles
            ['writer']
        """
        if token:
            require_tls(self._calls.connections.credentials, "token")
        response = await self._calls.call_any_node(rpc.Users.WhoAmI(token=token, confirmed=confirmed))
        return models.User.from_proto(response)

    async def create(
        self,
        name: str,
        *,
        password: str = "",
        roles: Sequence[str] = (),
        databases: Sequence[str] = (),
    ) -> models.User:
        """Create a user.

        Args:
            name: the user name, consisting of letters, digits and the characters . _ - @
            password: at least 8 characters. A user without a password can only authenticate with a token.
            roles: any of `"reader"`, `"writer"`, `"developer"`, `"monitor"`, `"backup"`, `"operator"`, `"admin"`,
                `"purger"` and `"auditor"`.
            databases: the databases that the user may use (default: all).

        Returns:
            The new user.

        Raises:
            UserExists: a user with this name already exists.

        Example:
            >>> client.users.create("web", roles=["writer"], databases=["shop"]).roles
            ['writer']
        """
        if password:
            require_tls(self._calls.connections.credentials, "password")
        call = rpc.Users.Create(name=name, password=password, roles=_to_roles(roles), databases=databases)
        return models.User.from_proto(await self._calls.call_leader(call))

    async def update(
        self,
        name: str,
        *,
        roles: Sequence[str] | None = None,
        databases: Sequence[str] | None = None,
        locked: bool | None = None,
    ) -> models.User:
        """Update a user. Arguments that are None are left unchanged. Changes apply to existing tokens immediately.

        Args:
            name: the user name.
            roles: the new roles, as in `create`.
            databases: the databases that the user may use. An empty list allows all databases.
            locked: whether to lock the user. The password and tokens of a locked user are rejected.

        Returns:
            The updated user.

        Raises:
            UnknownUser: there is no such user.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.update("web", roles=["reader", "monitor"]).roles
            ['reader', 'monitor']
        """
        role_values = _to_roles(roles) if roles else roles
        values: dict[str, Any] = {"roles": role_values, "databases": databases, "locked": locked}
        changed = {field: value for field, value in values.items() if value is not None}
        user = arguments.build_message(User, **changed)
        fields = FieldMask(paths=sorted(changed))
        response = await self._calls.call_leader(rpc.Users.Update(name=name, user=user, fields=fields))
        return models.User.from_proto(response)

    async def set_password(self, name: str, password: str, *, old_password: str = "") -> models.User:
        """Change a user's password and revoke all of the user's tokens.

        Args:
            name: the user name.
            password: the new password, at least 8 characters long.
            old_password: the current password. Required when you change your own password.

        Returns:
            The updated user.

        Raises:
            UnknownUser: there is no such user.
            LogInFailed: you are changing your own password, and `old_password` is wrong.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.set_password("web", "correct horse").tokens
            []
        """
        require_tls(self._calls.connections.credentials, "password")
        call = rpc.Users.SetPassword(name=name, password=password, old_password=old_password)
        return models.User.from_proto(await self._calls.call_leader(call))

    async def delete(self, name: str) -> None:
        """Delete a user and its tokens.

        Args:
            name: the user name.

        Raises:
            UnknownUser: there is no such user.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.delete("web")
        """
        await self._calls.call_leader(rpc.Users.Delete(name=name))

    async def list(self) -> builtins.list[models.User]:
        """Return all users and their tokens, sorted by user name.

        Returns:
            The users, each with `name`, `roles`, `databases`, `locked`, `created` and `tokens`.

        Raises:
            NotAllowed: the caller does not have the `users` right.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> {user.name: user.roles for user in client.users.list()}["web"]
            ['writer']
        """
        pages = await fetch_pages(self._calls.call_leader, rpc.Users.List(max_response_bytes=MESSAGE_BYTES))
        return [models.User.from_proto(user) for page in pages for user in page.users]

    async def create_token(self, user: str, *, description: str = "", ttl: Duration | None = None) -> models.Token:
        """Create a token with which an application can authenticate as a user.

        Args:
            user: the user name.
            description: what the token is for.
            ttl: the token expires after this duration (default: never).

        Returns:
            The new token. Pass its `token` field as the `token` argument of a client. This secret cannot be retrieved
            again later. The `info` field contains `id` and `expires`.

        Raises:
            UnknownUser: there is no such user.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> created = client.users.create_token("web", ttl=timedelta(days=90))
            >>> with Client(address, token=created.token) as web:
            ...     web.users.who_am_i().name
            'web'
        """
        response = await self._calls.call_leader(
            rpc.Users.CreateToken(user=user, description=description, ttl_ms=to_duration_ms("ttl", ttl))
        )
        return models.Token.from_proto(response)

    async def revoke_tokens(self, user: str = "", token_id: str = "") -> None:
        """Revoke one or all of a user's tokens.

        Args:
            user: the user name. If omitted, only the token that the caller is using is revoked.
            token_id: the id of the token to revoke, or a prefix of the id (default: all of the user's tokens).

        Raises:
            UnknownUser, UnknownToken: there is no such user or token.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> created = client.users.create_token("web")
            >>> client.users.revoke_tokens("web", created.info.id)
        """
        await self._calls.call_leader(rpc.Users.RevokeTokens(user=user, id=token_id))


def _to_roles(roles: Sequence[str]) -> list[Role.ValueType]:
    return [to_enum_value("roles", Role.DESCRIPTOR, role) for role in arguments.check_list("roles", roles, "roles")]


# The first value is AUDIT_CHAIN_UNSPECIFIED.
_CHAINS = AuditChain.values()[1:]


class AsyncAuditLog:
    """Reads and verifies the audit log, which records who did what. Available as `AsyncClient.audit`."""

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls

    async def list_entries(self, *, since: datetime | None = None) -> list[models.AuditEntry]:
        """Return the audit log entries, oldest first. Requires the `audit` right.

        Args:
            since: return only entries at or after this time (default: all entries).

        Returns:
            The entries, each with `time`, `user`, `call`, `subject` and `result`.

        Raises:
            NotAllowed: the caller does not have the `audit` right.

        Example:
            >>> entries = client.audit.list_entries(since=datetime.now(UTC) - timedelta(hours=1))
            >>> [(entry.time, entry.user, entry.call) for entry in entries]
            [...]
        """
        since_ms = to_time_ms("since", since)
        entries = list[AuditEntry]()
        for chain in _CHAINS:
            chain_entries, _ = await self._read_audit_chain(chain, since_ms)
            entries += chain_entries
        entries.sort(key=lambda entry: entry.time_ms)
        return [models.AuditEntry.from_proto(entry) for entry in entries if entry.time_ms >= since_ms]

    async def verify(self) -> tuple[list[models.AuditEntry], list[int]]:
        """Verify that no audit log entry was removed or modified on any node.

        Returns:
            A pair of lists: all entries, oldest first within each chain, and the ids of the unreachable nodes.

        Raises:
            AuditLogChanged: an entry is missing or was modified, or two nodes store different entries.

        Example:
            >>> entries, unreachable_ids = client.audit.verify()
            >>> unreachable_ids
            []
        """
        copies = dict[int, list[AuditEntry]]()
        unreachable_ids = list[int]()
        failure = None
        for member in (await AsyncAdmin(self._calls).members()).members:
            try:
                copies[member.node_id] = await self._read_verified_entries(member.node_id)
            except QuiesceError as error:
                if isinstance(error, AuditLogChanged):
                    raise AuditLogChanged(detail=f"on node {member.node_id}, {error.fields['detail']}") from None
                unreachable_ids.append(member.node_id)
                failure = error
        if not copies and failure is not None:
            raise failure

        check_copies(copies)
        longest_copy = max(copies.values(), key=len)
        return [models.AuditEntry.from_proto(entry) for entry in longest_copy], unreachable_ids

    async def _read_verified_entries(self, node_id: int) -> list[AuditEntry]:
        """Read all entries from one node and verify their hash chains."""
        verified_entries = list[AuditEntry]()
        for chain in _CHAINS:
            entries, state = await self._read_audit_chain(chain, since_ms=0, node_id=node_id)
            check_chain(entries, state)
            verified_entries += entries
        return verified_entries

    async def _read_audit_chain(
        self, chain: AuditChain.ValueType, since_ms: int, node_id: int = 0
    ) -> tuple[list[AuditEntry], AuditChainState]:
        """Page backwards through one chain until an entry older than `since_ms` is reached.

        Return the entries, oldest first, and the state that records where the chain starts and ends. The entries
        come from the node `node_id`, or from any node if it is 0.
        """
        pages = list[list[AuditEntry]]()
        call = rpc.Audit.List(chain=chain)
        state = None
        while True:
            if node_id:
                response = await NodeCall(self._calls, node_id, call).send()
            else:
                response = await self._calls.call_any_node(call)
            # The log may change while it is read. Take the end of the chain from the first response, which contains
            # the newest entry, and its start from the latest response, because old entries may have been deleted.
            state = state or response.state
            state.deleted_through = response.state.deleted_through
            if response.entries:
                pages.append(list(response.entries))
                call.request.before = response.entries[0].number
            if not response.entries or response.entries[0].recorded_ms < since_ms:
                return [entry for page in reversed(pages) for entry in page], state
