"""The asynchronous client of a cluster's nodes: its connections, and the list of databases."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from quiesce.client import schema
from quiesce.client.access import AsyncAuditLog, AsyncUsers
from quiesce.client.admin import AsyncAdmin
from quiesce.client.calls import ATTEMPT_TIMEOUT_S, CallDispatcher
from quiesce.client.connections import split_addresses
from quiesce.client.database import AsyncDatabase
from quiesce.client.raw import AsyncRawClient
from quiesce.client.writes import SessionWriter
from quiesce.errors import (
    DatabaseExists,
)
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials, TokenSource, resolve_credentials


class AsyncClient:
    """The client of one cluster. It finds the nodes and the leader, avoids nodes that do not serve, and retries safely.

    Many tasks of one event loop can use it at once. Use it as an asynchronous context manager, or call `close`.

    Every call ends within its timeout, with an answer or with a typed error of `quiesce.errors`. A write is applied
    exactly once, even if the client has to send it several times. If the client cannot find out whether a write was
    applied, it raises OutcomeUnknown.

    All methods raise InvalidRequest for a wrong argument, UnknownDatabase, and NoAnswer or NoLeader if too few nodes
    answer. These errors, and all others that mean that nothing was changed, are a NotApplied.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        ca: str | Path | None = None,
        token: TokenSource | None = None,
        insecure: bool = False,
        timeout: Duration = 10.0,
        attempt_timeout: Duration = ATTEMPT_TIMEOUT_S,
        name: str = "",
        follow_primary: bool = True,
    ) -> None:
        """Create a client. It connects on first use.

        Args:
            addresses: `host:port` of at least one node, as a list or separated by commas. The client finds the others.
                If there is a standby, give the addresses of both sites. The client chooses the primary.
            ca: the file with the certificate of the cluster's authority, for TLS. Empty: no TLS. The default is
                QUIESCE_CA, or else comes from the user's context with one of the addresses.
            token: the token of a user, or a function that returns the current one. Empty: none. The default is
                QUIESCE_TOKEN, or else comes from that context, unless it belongs to another authority than `ca`.
            insecure: without `ca`, use plain text, also to other machines, and take no defaults.
            timeout: the time for a call with all its attempts.
            attempt_timeout: the time after which the first attempt is given up and another node is asked; at most a
                third of `timeout`. After a timeout, the next attempt gets more time.
            name: the name of this client. The cluster stores it with the client's sessions.
            follow_primary: move to a promoted standby at one of the addresses. Pass False in a program that administers
                one particular cluster.

        Raises:
            SecretWithoutTls: there is a token, but no TLS.
            PlainTextRefused: an address may belong to another machine, and there is neither TLS nor `insecure`.
            FileUnusable: the certificate, or the file with the contexts, cannot be read.
        """
        seeds = split_addresses(addresses)
        credentials = resolve_credentials(",".join(seeds), ca=ca, token=token, insecure=insecure)
        self._calls = CallDispatcher(
            seeds,
            credentials,
            timeout_s=arguments.to_seconds("timeout", timeout),
            attempt_timeout_s=arguments.to_seconds("attempt_timeout", attempt_timeout),
            follow_primary=follow_primary,
        )
        name = arguments.check_text("name", name or f"{socket.gethostname()}:{os.getpid()}", "a name for this client")
        self._writes = SessionWriter(self._calls, name)
        self.raw = AsyncRawClient(self._calls, self._writes)
        self.admin = AsyncAdmin(self._calls)
        self.users = AsyncUsers(self._calls)
        self.audit = AsyncAuditLog(self._calls)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancel running calls and close the connections."""
        await self._writes.close()
        await self._calls.close()

    @property
    def credentials(self) -> Credentials:
        """The arguments `ca`, `token` and `insecure` with their defaults, for other clients of the same cluster."""
        return self._calls.connections.credentials.copy()

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster, or None before the first call. It changes only if the client follows the primary."""
        return self._calls.discovery.cluster_id

    def database(self, name: str) -> AsyncDatabase:
        """Return the handle of a database."""
        return AsyncDatabase(self.raw, name)

    async def list_databases(self) -> list[schema.DatabaseInfo]:
        """Return the databases."""
        return [schema.build_database_info(definition) for definition in await self.raw.list_databases()]

    async def create_database(self, name: str, *, exist_ok: bool = False) -> AsyncDatabase:
        """Create a database, and return its handle."""
        try:
            await self.raw.create_database(name)
        except DatabaseExists:
            if not exist_ok:
                raise
        return self.database(name)

    async def drop_database(self, name: str) -> None:
        """Remove a database with all its records and definitions.

        Raises:
            OutcomeUnknown: the answer was lost. The database may be removed some seconds later.
        """
        arguments.check_text("name", name, "the name of a database")
        await self._calls.call_leader(rpc.Databases.Drop(name=name), may_move=True)
