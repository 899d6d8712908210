"""The clients for the users of a cluster, and for its audit log."""

from __future__ import annotations

import builtins
import time
from collections import deque
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask

from quiesce import models, reasons
from quiesce.audit import check_chain, check_copies
from quiesce.client.admin import AsyncAdmin
from quiesce.client.calls import CallDispatcher, fetch_pages
from quiesce.errors import NotLeader, QuiesceError, is_error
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
    """Log-in, users and tokens. Use it as `AsyncClient.users`.

    Without TLS, a method that would send a password or a token raises SecretWithoutTls.
    """

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls

    async def log_in(self, name: str, password: str) -> models.Token:
        """Exchange a password for a token, which is valid for a week.

        Args:
            name: the name of the user.
            password: the user's password.

        Returns:
            The secret in `token`, for the argument `token` of a client, and its `info` with `id` and `expires`.

        Raises:
            LogInFailed: the user does not exist, is locked, or has another password.
            TooManyLogIns: there were too many attempts.

        Example:
            >>> user = client.users.create("ada", password="correct horse", roles=["reader"])
            >>> client.users.log_in("ada", "correct horse").info.expires > datetime.now(UTC)
            True
        """
        require_tls(self._calls.connections.credentials, "password")
        call = rpc.Users.LogIn(name=name, password=password)
        # Only users may ask for the members. So ask the nodes that are known so far, which name the leader.
        addresses = deque(self._calls.router.addresses)
        attempts = self._calls.new_retry_state(call.method.operation, call.idempotency)
        while True:
            # A busy node takes seconds to check a password, and counts an abandoned attempt as a failed one.
            now_s = time.monotonic()
            address = addresses[0]
            timeout_s = max(attempts.start_attempt(now_s), attempts.check_remaining_s(now_s) / 2)
            try:
                return models.Token.from_proto(await self._calls.connections.call(address, call, timeout_s))
            except QuiesceError as error:
                if not attempts.record_failure(self._calls.router, address, error, time.monotonic()):
                    raise
                leader = error.fields.get("leader_address") if isinstance(error, NotLeader) else None
            if leader is not None and leader != address:
                addresses.appendleft(leader)
            else:
                addresses.rotate(-1)
                await attempts.back_off()

    async def who_am_i(self, token: str = "", *, confirmed: bool = False) -> models.User:
        """Return the user of a token (default: of the caller). Only coordinators may ask for other tokens.

        With `confirmed`, a node that has been cut off for ten seconds does not answer for such a token.

        Args:
            token: the token to look up; empty: the caller's.
            confirmed: refuse an answer that may be outdated.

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
            name: the name, of letters, digits and the characters . _ - @
            password: at least 8 characters. Without one, the user needs a token.
            roles: any of `"reader"`, `"writer"`, `"developer"`, `"monitor"`, `"backup"`, `"operator"`, `"admin"`,
                `"purger"` and `"auditor"`.
            databases: the databases that the user may use (default: all).

        Returns:
            The new user.

        Raises:
            UserExists: there is a user with this name.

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
        """Change a user. Arguments that are None change nothing. The changes apply to existing tokens at once.

        Args:
            name: the name of the user.
            roles: the new roles, as in `create`.
            databases: the databases that the user may use; an empty list: all.
            locked: whether the user's password and tokens are refused.

        Returns:
            The changed user.

        Raises:
            UnknownUser: there is no such user.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.update("web", roles=["reader", "monitor"]).roles
            ['reader', 'monitor']
        """
        values: dict[str, Any] = {"roles": roles and _to_roles(roles), "databases": databases, "locked": locked}
        changed = {field: value for field, value in values.items() if value is not None}
        user = arguments.build_message(User, **changed)
        fields = FieldMask(paths=sorted(changed))
        response = await self._calls.call_leader(rpc.Users.Update(name=name, user=user, fields=fields))
        return models.User.from_proto(response)

    async def set_password(self, name: str, password: str, *, old_password: str = "") -> models.User:
        """Change a password, and end all tokens of the user.

        Args:
            name: the name of the user.
            password: the new password, of at least 8 characters.
            old_password: the current password, which is needed to change your own.

        Returns:
            The changed user.

        Raises:
            UnknownUser: there is no such user.
            LogInFailed: it is the caller's own password, and `old_password` is wrong.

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
            name: the name of the user.

        Raises:
            UnknownUser: there is no such user.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.delete("web")
        """
        await self._calls.call_leader(rpc.Users.Delete(name=name))

    async def list(self) -> builtins.list[models.User]:
        """Return all users with their tokens, by name.

        Returns:
            The users, each with `name`, `roles`, `databases`, `locked`, `created` and `tokens`.

        Raises:
            NotAllowed: the caller lacks the right `users`.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> {user.name: user.roles for user in client.users.list()}["web"]
            ['writer']
        """
        pages = await fetch_pages(self._calls.call_leader, rpc.Users.List(max_response_bytes=MESSAGE_BYTES))
        return [models.User.from_proto(user) for page in pages for user in page.users]

    async def create_token(self, user: str, *, description: str = "", ttl: Duration | None = None) -> models.Token:
        """Create a token for a program.

        Args:
            user: the name of the user.
            description: what the token is for.
            ttl: the token expires after this duration (default: never).

        Returns:
            The secret in `token`, for the argument `token` of a client, and its `info` with `id` and `expires`. The
            secret cannot be read again later.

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
        """End tokens.

        Args:
            user: the user (default: only the token of the caller ends).
            token_id: the beginning of a token's id (default: all tokens of the user).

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
    """Who did what. Use it as `AsyncClient.audit`."""

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls

    async def list_entries(self, *, since: datetime | None = None) -> list[models.AuditEntry]:
        """Return the entries of the audit log, the newest last. It needs the right `audit`.

        Args:
            since: only the entries from this time on (default: all).

        Returns:
            The entries, each with `time`, `user`, `call`, `subject` and `result`.

        Raises:
            NotAllowed: the caller lacks the right `audit`.

        Example:
            >>> entries = client.audit.list_entries(since=datetime.now(UTC) - timedelta(hours=1))
            >>> [(entry.time, entry.user, entry.call) for entry in entries]
            [...]
        """
        since_ms = to_time_ms("since", since)
        entries = list[AuditEntry]()
        for chain in _CHAINS:
            entries += (await self._read_audit_chain(chain, since_ms))[0]
        entries.sort(key=lambda entry: entry.time_ms)
        return [models.AuditEntry.from_proto(entry) for entry in entries if entry.time_ms >= since_ms]

    async def verify(self) -> tuple[list[models.AuditEntry], list[int]]:
        """Check that no entry is missing or changed on any node.

        Returns:
            All entries, the newest of each chain last, and the ids of the nodes that did not answer.

        Raises:
            AuditLogChanged: an entry is missing or changed, or two nodes have different entries.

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
        return [models.AuditEntry.from_proto(entry) for entry in max(copies.values(), key=len)], unreachable_ids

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
        pages = list[list[AuditEntry]]()
        call = rpc.Audit.List(chain=chain)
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
