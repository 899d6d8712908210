"""The state of a console session, and its connection to the cluster."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

from quiesce.client import Client
from quiesce.errors import NoDatabaseChosen
from quiesce.sql.catalog import Catalog
from quiesce.sql.rows import RecordRow, Row
from quiesce.sql.scripts import ScriptSession
from quiesce_tools.cli.options import LONG_TIMEOUT_S, find_credentials

Result = TypeVar("Result")


@dataclass(slots=True)
class ConsoleSettings:
    """The settings that SET changes.

    `limit` is the maximum number of rows to show (-1: all), `width` the maximum length of a line.
    """

    limit: int = 20
    width: int = field(default_factory=lambda: shutil.get_terminal_size().columns if sys.stdout.isatty() else 150)


@dataclass(slots=True)
class ConsoleSession:
    """The cluster and coordinator of a console session, the open database, and the last result.

    `cluster` is the address as the user entered it, `host:port,…`.
    """

    client: Client
    cluster: str
    coordinator: str
    database: str | None = None
    settings: ConsoleSettings = field(default_factory=ConsoleSettings)
    result: list[Row] = field(default_factory=list)
    record: RecordRow | None = None
    _script: ScriptSession | None = None

    @property
    def script(self) -> ScriptSession:
        """The variables and the transaction in the open database. Raises NoDatabaseChosen."""
        if self._script is None:
            self._script = self.client.open_script_session(self.database_name)
        return self._script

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
        """The address of the cluster in the prompt: the first host and port."""
        return self.cluster.partition(",")[0]

    def use_database(self, database: str | None) -> None:
        """Open another database, or close the current one with None."""
        self.database, self.result, self.record, self._script = database, [], None, None

    def switch_cluster(self, cluster: str, action: Callable[[Client], Result]) -> Result:
        """Call `action` with a client of another cluster, and switch to that cluster with no open database.

        If `action` fails, the session does not change.
        """
        client = Client(cluster, timeout_s=LONG_TIMEOUT_S, **find_credentials(cluster))
        try:
            result = action(client)
        except BaseException:
            client.close()
            raise
        self.client.close()
        self.client, self.cluster = client, cluster
        self.use_database(None)
        return result

    def close(self) -> None:
        """Roll an open transaction back, and close the connections."""
        if self._script is not None:
            self._script.close()
        self.client.close()

    def fetch_catalog(self) -> Catalog:
        """Read the definition of the open database."""
        return Catalog(self.client.database(self.database_name))
