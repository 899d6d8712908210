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
from quiesce.client.calls import CallDispatcher
from quiesce.client.database import AsyncDatabase
from quiesce.client.raw import AsyncRawClient
from quiesce.client.url import parse_url
from quiesce.client.writes import SessionWriter
from quiesce.errors import (
    DatabaseExists,
    InvalidRequest,
)
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials, TokenSource, resolve_credentials

_DEFAULT_TIMEOUT_S = 10.0


class AsyncClient:
    """The client of one cluster. It finds the nodes and the leader, avoids nodes that do not serve, and retries safely.

    Create one client for your program, and call `database` to work with records and SQL. Many threads can share a
    Client, and many tasks of one event loop can share an AsyncClient. Both are context managers.

    A write is applied exactly once, even if the client has to send it several times. If the client cannot find out
    whether a write was applied, it raises OutcomeUnknown. Errors that mean that nothing was changed are a NotApplied.

    Attributes:
        admin: manages the nodes of the cluster.
        users: manages users and tokens.
        audit: reads the audit log.

    Example:
        >>> with Client(f"quiesce://{address}/shop?timeout=30") as client:
        ...     [row["name"] for row in client.database().query("SELECT name FROM Person")]
        ['Ada', 'Grace']
    """

    def __init__(
        self,
        url: str | Sequence[str],
        *,
        ca: str | Path | None = None,
        token: TokenSource | None = None,
        insecure: bool | None = None,
        timeout: Duration | None = None,
        attempt_timeout: Duration | None = None,
        name: str = "",
        follow_primary: bool | None = None,
    ) -> None:
        """Create a client. It connects on first use.

        Each keyword argument can also be an option in the URL. If both are given, the argument is used.

        Args:
            url: a connection URL, such as `quiesce://db1:7101,db2:7101/shop?ca=ca.crt&timeout=5`, or only addresses,
                such as `"localhost"` or `["db1:7101", "db2:7101"]`. One node is enough, and the default port is 7101.
                If there is a standby, give the addresses of both sites. The client chooses the primary.
            ca: the file with the certificate of the cluster's authority, for TLS. Empty: no TLS. The default is
                QUIESCE_CA, or else comes from the user's context with one of the addresses.
            token: the token of a user, or a function that returns the current one. Empty: none. The default is
                QUIESCE_TOKEN, or else comes from that context, unless it belongs to another authority than `ca`.
            insecure: without `ca`, use plain text, also to other machines, and take no defaults.
            timeout: seconds or a timedelta for a call with all its attempts (default: 10 seconds).
            attempt_timeout: the time after which the first attempt is given up and another node is asked; at most a
                third of `timeout`. After a timeout, the next attempt gets more time.
            name: the name of this client. The cluster stores it with the client's sessions.
            follow_primary: move to a promoted standby at one of the addresses (default: True). Pass False in a program
                that administers one particular cluster.

        Raises:
            InvalidRequest: the URL is malformed, or has an unknown option.
            SecretWithoutTls: there is a token, but no TLS.
            PlainTextRefused: an address may belong to another machine, and there is neither TLS nor `insecure`.
            FileUnusable: the certificate, or the file with the contexts, cannot be read.
        """
        parsed = parse_url(url)
        self._default_database = parsed.database
        credentials = resolve_credentials(
            ",".join(parsed.addresses),
            ca=parsed.ca if ca is None else ca,
            token=parsed.token if token is None else token,
            insecure=parsed.insecure if insecure is None else insecure,
        )
        timeout = (parsed.timeout or _DEFAULT_TIMEOUT_S) if timeout is None else timeout
        attempt_timeout = parsed.attempt_timeout if attempt_timeout is None else attempt_timeout
        name = name or parsed.name
        self._calls = CallDispatcher(
            parsed.addresses,
            credentials,
            timeout_s=arguments.to_seconds("timeout", timeout),
            attempt_timeout_s=arguments.to_seconds("attempt_timeout", attempt_timeout),
            follow_primary=parsed.follow_primary if follow_primary is None else follow_primary,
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
        """Cancel running calls and close the connections. Later calls raise ClientClosed.

        Example:
            >>> client.close()
        """
        await self._calls.connections.close()

    @property
    def credentials(self) -> Credentials:
        """The arguments `ca`, `token` and `insecure` with their defaults, for other clients of the same cluster."""
        return self._calls.connections.credentials.copy()

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster, or None before the first call. It changes only if the client follows the primary."""
        return self._calls.discovery.cluster_id

    def database(self, name: str | None = None) -> AsyncDatabase:
        """Return the handle of a database. This sends no request, so AsyncClient needs no `await` for it.

        Args:
            name: the name of the database (default: the database in the client's URL).

        Returns:
            The handle. If the database does not exist, its methods raise UnknownDatabase.

        Raises:
            InvalidRequest: neither `name` nor the URL names a database.

        Example:
            >>> client.database("shop")
            Database('shop')
        """
        if name is None and not self._default_database:
            raise InvalidRequest(
                detail="the client's URL names no database. Pass a name, or use a URL such as quiesce://db1/shop"
            )
        return AsyncDatabase(self.raw, self._default_database if name is None else name)

    async def list_databases(self) -> list[schema.DatabaseInfo]:
        """List the databases that the user may see.

        Returns:
            The description of each database, with its name, classes and indexes.

        Raises:
            NoAnswer, NoLeader: too few nodes answer.

        Example:
            >>> [database.name for database in client.list_databases()]
            ['shop']
        """
        return [schema.build_database_info(definition) for definition in await self.raw.list_databases()]

    async def create_database(self, name: str | None = None, *, exist_ok: bool = False) -> AsyncDatabase:
        """Create a database.

        Args:
            name: the name of the database (default: the database in the client's URL).
            exist_ok: if the database exists already, keep it and raise no error.

        Returns:
            The handle of the database.

        Raises:
            DatabaseExists: the database exists, and `exist_ok` is false.
            OutcomeUnknown: the answer was lost. With `exist_ok`, the call can be repeated safely.

        Example:
            >>> client.create_database("library", exist_ok=True)
            Database('library')
        """
        database = self.database(name)
        try:
            await self.raw.create_database(database.name)
        except DatabaseExists:
            if not exist_ok:
                raise
        return database

    async def drop_database(self, name: str) -> None:
        """Remove a database with all its records and definitions.

        Args:
            name: the name of the database.

        Raises:
            UnknownDatabase: the database does not exist.
            OutcomeUnknown: the answer was lost. The database may be removed some seconds later.

        Example:
            >>> scratch = client.create_database("scratch")
            >>> client.drop_database("scratch")
        """
        arguments.check_text("name", name, "the name of a database")
        await self._calls.call_leader(rpc.Databases.Drop(name=name), may_move=True)
