"""The state of a console session, and its connection to the cluster or to a snapshot."""

import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from quiesce.client import Client
from quiesce.errors import NoDatabaseChosen, SnapshotReadOnly, StatementNotSupported
from quiesce.records.changes import ChangePosition
from quiesce.records.point_database import PointDatabase
from quiesce.records.schema import Schema
from quiesce.sql.parsing.console_statements import Connect, CreateDatabase, DropDatabase, UtilityStatement
from quiesce.sql.parsing.parser import Statement
from quiesce.sql.point_queries import PointScriptSession, PointView, check_read_only
from quiesce.sql.rows import RecordRow, SqlRow
from quiesce.sql.scripts import ScriptSession
from quiesce_cli.terminal.source.point import Source
from quiesce_cli.terminal.target import find_credentials, get_long_timeout_s


@dataclass(slots=True)
class ConsoleSettings:
    """The settings that SET changes.

    `limit` is the maximum number of rows to show (-1 for all), and `width` is the maximum line length.
    """

    limit: int = 20
    width: int = field(default_factory=lambda: shutil.get_terminal_size().columns if sys.stdout.isatty() else 150)


@dataclass(slots=True)
class ConsoleSession:
    """The cluster and coordinator of a console session, the open database, and the last result.

    `cluster` is the address as the user entered it, `host:port,…`.
    """

    _client: Client | None
    cluster: str
    coordinator: str
    database: str | None = None
    settings: ConsoleSettings = field(default_factory=ConsoleSettings)
    result: list[SqlRow] = field(default_factory=list)
    record: RecordRow | None = None
    # Contains the passphrase for the snapshot files of BACKUP DATABASE and RESTORE DATABASE.
    passphrase_file: Path | None = None
    _script: ScriptSession | None = None

    @property
    def client(self) -> Client:
        """The cluster client. Raises StatementNotSupported in a snapshot session, which has no client."""
        if self._client is None:
            raise _build_needs_cluster_error()
        return self._client

    @property
    def script(self) -> ScriptSession:
        """The script session, which holds the variables and the open transaction. Raises NoDatabaseChosen."""
        # A script session is bound to one database. Unless it holds state, open a new session, because the name may
        # now refer to a different database.
        if self._script is None or not self._script.has_state:
            self._script = self._open_script_session()
        return self._script

    def _open_script_session(self) -> ScriptSession:
        return self.client.raw.open_script_session(self.database_name)

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        return self._script is not None and self._script.in_transaction

    @property
    def database_name(self) -> str:
        """The name of the open database.

        Raises:
            NoDatabaseChosen: no database is open.
        """
        if self.database is None:
            raise NoDatabaseChosen
        return self.database

    @property
    def first_address(self) -> str:
        """The first host and port of the cluster address, as shown in the prompt."""
        return self.cluster.partition(",")[0]

    @property
    def location(self) -> str:
        """What the session is connected to, as the prompt shows it."""
        return self.first_address

    def check_statement(self, statement: Statement) -> Statement:
        """Return `statement`, or raise an error if this session cannot run it. A cluster session can run anything."""
        return statement

    def list_database_names(self) -> list[str]:
        """Return the databases that the user may open."""
        return [database.name for database in self.client.raw.list_databases()]

    def use_database(self, database: str | None) -> None:
        """Open another database, or close the current one with None."""
        self.database = database
        self.result = []
        self.record = None
        self._script = None

    def switch_cluster[Result](self, cluster: str, action: Callable[[Client], Result]) -> Result:
        """Call `action` with a client for another cluster, then switch to that cluster with no database open.

        If `action` fails, the session does not change.
        """
        client = Client(cluster, timeout=get_long_timeout_s(), **find_credentials(cluster))
        try:
            result = action(client)
        except BaseException:
            client.close()
            raise
        self.client.close()
        self._client = client
        self.cluster = cluster
        self.use_database(None)
        return result

    def close(self) -> None:
        """Roll back any open transaction, and close the connections."""
        if self._script is not None:
            self._script.close()
        self.client.close()

    def fetch_schema(self) -> Schema:
        """Read the definition of the open database."""
        return Schema(self.client.raw.get_definition(self.database_name))


class SnapshotSession(ConsoleSession):
    """A read-only session on a recovery point. It has no client, so no statement can reach a cluster by mistake.

    The constructor raises the same errors as `open_point`.
    """

    def __init__(self, source: Source, database: str) -> None:
        super().__init__(None, "", "", database)
        self._cleanup = ExitStack()
        self._open_point(source, database)

    def _open_point(self, source: Source, database: str) -> None:
        # Imported here, because a console on a cluster must start quickly.
        from quiesce_cli.terminal.source.routes import open_point

        cleanup = ExitStack()
        self.opened = cleanup.enter_context(open_point(source, database))
        previous = self._cleanup
        self._cleanup = cleanup
        previous.close()

    def _open_script_session(self) -> ScriptSession:
        return PointScriptSession(self._get_point_database())

    def _get_point_database(self) -> PointDatabase:
        if self.database is None:
            raise NoDatabaseChosen
        return self.opened.database

    @property
    def location(self) -> str:
        """The snapshot, as the prompt shows it."""
        point = self.opened.point
        return f"at={ChangePosition.from_message(point.position)}" if point else f"snapshot={self.opened.name}"

    def check_statement(self, statement: Statement) -> Statement:
        """Raise SnapshotReadOnly for a change, and StatementNotSupported for other statements that need a cluster."""
        name = self.opened.database.definition.name
        check_read_only(statement, name)
        match statement:
            case CreateDatabase() | DropDatabase() | UtilityStatement(verb="IMPORT" | "RESTORE"):
                raise SnapshotReadOnly(database=name)
            case UtilityStatement(subject=subject) if subject != "RECORD":
                raise _build_needs_cluster_error()
            case Connect(address) if address.cluster:
                raise _build_needs_cluster_error()
        return statement

    def list_database_names(self) -> list[str]:
        """Return the databases of the snapshot that the user may open."""
        return list(self.opened.snapshot.databases)

    def use_database(self, database: str | None) -> None:
        """Open another database of the same snapshot. If that fails, the session does not change."""
        if database is not None:
            self._open_point(self.opened.exact_source, database)
        super().use_database(database)

    def close(self) -> None:
        """Close the snapshot."""
        self._cleanup.close()

    def fetch_schema(self) -> Schema:
        """Return the definition of the open database."""
        return PointView(self._get_point_database()).schema


def _build_needs_cluster_error() -> StatementNotSupported:
    return StatementNotSupported(
        what="Running this command on a snapshot", instead=": start the console without --snapshot or --at"
    )
