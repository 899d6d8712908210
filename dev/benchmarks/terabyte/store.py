"""An object store that counts the requests which a bucket would get.

The objects are in one SQLite file. So they count for the memory of no process, and a million of them need no inodes.
"""

import math
import os
import sqlite3
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from quiesce.text import clock_ms
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.storage.storage import DirectoryStore, ObjectInfo
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES

# S3, Azure and Google return at least this many keys for one request.
_KEYS_PER_LISTING = 1_000
_SCHEMA = """
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = OFF;
    CREATE TABLE IF NOT EXISTS objects (name TEXT UNIQUE, size INTEGER, modified_ms INTEGER, data BLOB);
    CREATE INDEX IF NOT EXISTS listing ON objects (name, size, modified_ms);
"""


class CountingStore(DirectoryStore):
    """The store in a directory. `requests` counts by the method of HTTP, with LIST for each page of a listing."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.requests = Counter[str]()
        self.downloaded_bytes = 0
        self._database_lock = threading.Lock()
        self._connections: dict[int, sqlite3.Connection] = {}
        self._execute("", "SELECT 1")

    def open_repository(self, *, create: bool = False) -> Repository:
        """Open the repository, as a daemon does for each of its calls."""
        return open_repository(self.root, create=create, store=self)

    def _execute(self, method: str, statement: str, *values: object) -> list[Any]:
        with self._database_lock:
            # A restore forks its workers, and a connection must not cross a fork.
            if os.getpid() not in self._connections:
                connection = sqlite3.connect(self.root / "objects.db", check_same_thread=False, isolation_level=None)
                connection.executescript(_SCHEMA)
                self._connections[os.getpid()] = connection
            if method:
                self.requests[method] += 1
            rows = self._connections[os.getpid()].execute(statement, values).fetchall()
            if method == "GET" and rows:
                self.downloaded_bytes += len(rows[0][0])
            return rows

    def _read_value(self, method: str, expression: str, name: str) -> Any:
        rows = self._execute(method, f"SELECT {expression} FROM objects WHERE name = ?", name)  # noqa: S608
        if not rows:
            raise FileNotFoundError(name)
        return rows[0][0]

    def _count_listing(self, keys: int) -> None:
        with self._database_lock:
            self.requests["LIST"] += max(math.ceil(keys / _KEYS_PER_LISTING), 1)

    def put_if_absent(self, name: str, data: bytes) -> bool:
        statement = "INSERT OR IGNORE INTO objects VALUES (?, ?, ?, ?) RETURNING 1"
        return bool(self._execute("PUT", statement, name, len(data), clock_ms(), data))

    def replace(self, name: str, data: bytes) -> None:
        self._execute("PUT", "REPLACE INTO objects VALUES (?, ?, ?, ?)", name, len(data), clock_ms(), data)

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:  # noqa: ARG002
        return bytes(self._read_value("GET", "data", name))

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        return bytes(self._read_value("GET", f"substr(data, {offset + 1}, {length})", name))

    def get_size(self, name: str) -> int:
        return int(self._read_value("HEAD", "size", name))

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        # In ASCII, `0` follows `/`.
        statement = "SELECT name, size, modified_ms, CAST(rowid AS TEXT) FROM objects WHERE name > ? AND name < ?"
        rows = self._execute("", statement, f"{prefix}/", f"{prefix}0")
        self._count_listing(len(rows))
        return map(ObjectInfo._make, rows)

    def list_folders(self, prefix: str) -> list[str]:
        folders: list[str] = []
        after = f"{prefix}/"
        statement = "SELECT name FROM objects WHERE name > ? AND name < ? ORDER BY name LIMIT 1"
        while rows := self._execute("", statement, after, f"{prefix}0"):
            folders.append(rows[0][0].removeprefix(f"{prefix}/").partition("/")[0])
            after = f"{prefix}/{folders[-1]}0"
        self._count_listing(len(folders))
        return folders

    def list_archived_objects(self, prefix: str) -> set[str]:
        """Return nothing, at the cost of a listing."""
        self.list_objects(prefix)
        return set()

    def delete(self, name: str) -> None:
        self._execute("DELETE", "DELETE FROM objects WHERE name = ?", name)

    def check_initializable(self) -> None:
        """Accept the directory, although it has the database file."""
