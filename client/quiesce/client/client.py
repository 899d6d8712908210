"""`AsyncClient`, the entry point for applications. It connects to a cluster, and lists, creates and drops databases."""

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
from quiesce.errors import DatabaseExists, InvalidRequest
from quiesce.limits import CLIENT_TIMEOUT_S
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials, TokenSource, resolve_credentials


class AsyncClient:
    """A client for one cluster. It discovers the nodes and the leader, avoids unavailable nodes, and retries safely.

    Create one client for your program, and call `database` to work with records and SQL. Many threads can share a
    Client, and many tasks of one event loop can share an AsyncClient. Both are context managers.

    A write is applied exactly once, even if the client has to send it several times. If the client cannot determine
    whether a write was applied, it raises OutcomeUnknown. A NotApplied error guarantees that nothing was changed.

    A request moves to another node if its node fails a health check. Given the addresses of both sites, the client
    follows a promoted standby, but never switches to a restored cluster, a staging cluster or a former primary.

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
        verify_host: bool | None = None,
        timeout: Duration | None = None,
        name: str = "",
        follow_primary: bool | None = None,
    ) -> None:
        """Create a client. It connects on first use.

        Each keyword argument can also be set as an option in the URL. The argument takes precedence.

        Args:
            url: a connection URL, such as `quiesce://db1:7101,db2:7101/shop?ca=ca.crt&timeout=5`, or only addresses,
                such as `"localhost"` or `["db1:7101", "db2:7101"]`. One node is enough, and the default port is 7101.
                If you run a standby, specify the addresses of both sites, and the client chooses the primary.
            ca: the path to the cluster's CA certificate, which enables TLS. An empty string disables TLS. Defaults to
                QUIESCE_CA, or else to the CA of the saved context that contains one of the addresses.
            token: a user's token, or a function that returns the current token. An empty string sends no token.
                Defaults to QUIESCE_TOKEN, or else to the token of that context, unless its CA differs from `ca`.
            insecure: if `ca` is not set, connect without TLS, even to remote hosts, and ignore the defaults above.
            verify_host: send the host name of each address in the TLS handshake, and require it in the server's
                certificate instead of the name `quiesce`. Use it behind an ingress. It enables TLS: without `ca`, the
                system's CAs are trusted. Defaults to QUIESCE_VERIFY_HOST, or else to the context that supplies `ca`.
            timeout: the time limit for a call, including retries, in seconds or as a timedelta (default: 10 seconds).
                For a scan or a watch, it limits the time without a response.
            name: a name for this client, which the cluster stores with the client's sessions.
            follow_primary: switch to a standby at one of the addresses when it is promoted (default: True). Pass False
                in a program that administers one particular cluster.

        Raises:
            InvalidRequest: the URL is malformed, or has an unknown option.
            SecretWithoutTls: a token is set, but TLS is not enabled.
            PlainTextRefused: an address may be remote, and neither TLS nor `insecure` is enabled.
            InvalidConfiguration: QUIESCE_VERIFY_HOST is invalid, or the system's CAs cannot be read.
            FileUnusable: the CA certificate or the contexts file cannot be read.
        """
        parsed = parse_url(url)
        self._default_database = parsed.database
        credentials = resolve_credentials(
            ",".join(parsed.addresses),
            ca=parsed.ca if ca is None else ca,
            token=parsed.token if token is None else token,
            insecure=parsed.insecure if insecure is None else insecure,
            verify_host=parsed.verify_host if verify_host is None else verify_host,
        )
        if timeout is None:
            timeout = parsed.timeout or CLIENT_TIMEOUT_S
        name = name or parsed.name
        self._calls = CallDispatcher(
            parsed.addresses,
            credentials,
            timeout_s=arguments.to_seconds("timeout", timeout),
            follow_primary=parsed.follow_primary if follow_primary is None else follow_primary,
            limit_timeout=self._limit_timeout,
        )
        name = arguments.check_text("name", name or f"{socket.gethostname()}:{os.getpid()}", "a name for this client")
        self._writes = SessionWriter(self._calls, name)
        self.raw = AsyncRawClient(self._calls, self._writes)
        self.admin = AsyncAdmin(self._calls)
        self.users = AsyncUsers(self._calls)
        self.audit = AsyncAuditLog(self._calls)

    @staticmethod
    def _limit_timeout(timeout_s: float) -> float:
        """Return the timeout for a new call. A daemon overrides this, to pass on the deadline of its own caller."""
        return timeout_s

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
        """The effective `ca`, `token`, `insecure` and `verify_host`, for creating other clients of the same cluster."""
        return self._calls.connections.credentials.copy()

    @property
    def cluster_id(self) -> str | None:
        """The cluster id, or None before the first call. It changes only when the client switches to a new primary."""
        return self._calls.discovery.cluster_id

    def database(self, name: str | None = None) -> AsyncDatabase:
        """Return a handle to a database. No request is sent, so with AsyncClient you do not `await` this method.

        Args:
            name: the database name (default: the database in the client's URL).

        Returns:
            The handle. If the database does not exist, its methods raise UnknownDatabase.

        Raises:
            InvalidRequest: neither `name` nor the URL specifies a database.

        Example:
            >>> client.database("shop")
            Database('shop')
        """
        if name is None and not self._default_database:
            raise InvalidRequest(
                detail="the client's URL does not specify a database. Pass a database name, or use a URL such as "
                "quiesce://db1/shop"
            )
        return AsyncDatabase(self.raw, self._default_database if name is None else name)

    async def list_databases(self) -> list[schema.DatabaseInfo]:
        """List the databases that the user may see.

        Returns:
            The description of each database, with its name, classes and indexes.

        Raises:
            NoAnswer, NoLeader: too few nodes are reachable.

        Example:
            >>> [database.name for database in client.list_databases()]
            ['shop']
        """
        return [schema.build_database_info(definition) for definition in await self.raw.list_databases()]

    async def create_database(self, name: str | None = None, *, exist_ok: bool = False) -> AsyncDatabase:
        """Create a database.

        Args:
            name: the database name (default: the database in the client's URL).
            exist_ok: do not raise an error if the database already exists.

        Returns:
            A handle to the database.

        Raises:
            DatabaseExists: the database exists, and `exist_ok` is false.
            OutcomeUnknown: the response was lost. With `exist_ok`, it is safe to retry the call.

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
        """Drop a database, including its schema and all of its records.

        Args:
            name: the database name.

        Raises:
            UnknownDatabase: the database does not exist.
            OutcomeUnknown: the response was lost. The database may still be dropped a few seconds later.

        Example:
            >>> scratch = client.create_database("scratch")
            >>> client.drop_database("scratch")
        """
        arguments.check_text("name", name, "a database name")
        await self._calls.call_leader(rpc.Databases.Drop(name=name), may_move=True)
