"""An in-memory replacement of RocksDB with the interface of nodes/quiesce_node/store/engine.py.

Each write is atomic. After a power loss, a prefix of the writes since the last sync survives.
"""

import bisect
import random
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from quiesce.errors import DamagedStore, DirectoryInUse
from quiesce_node.store.checkpoint import PendingCheckpoint
from quiesce_node.store.engine import FAMILIES, META, Cursor, Engine
from quiesce_node.store.keys import APPLIED, APPLIED_VALUE
from tests.robustness.simulation.disk import OpaqueDirectory, SimulatedDisk

_MAX_VERSIONS = 64


class Table:
    """An immutable version of a column family."""

    __slots__ = ("_keys", "digest", "rows")

    def __init__(self, rows: dict[bytes, bytes], digest: int) -> None:
        self.rows = rows
        # Combines the hashes of all rows. It does not depend on their order.
        self.digest = digest
        self._keys: list[bytes] | None = None

    def __getitem__(self, key: bytes) -> bytes:
        try:
            return self.rows[key]
        except KeyError:
            # rocksdict's Snapshot raises the same exception.
            raise Exception("key not found") from None  # noqa: TRY002

    @property
    def keys(self) -> list[bytes]:
        """All keys, in order."""
        if self._keys is None:
            self._keys = sorted(self.rows)
        return self._keys


Tables = dict[str, Table]


def applied_of(tables: Tables) -> tuple[int, int]:
    """Return the index and term that a store has applied."""
    return _progress(tables)[:2]


def is_between_entries(tables: Tables) -> bool:
    """Return whether the store contains no part of the next entry."""
    return not _progress(tables)[2]


def _progress(tables: Tables) -> tuple[int, int, int]:
    value = tables[META].rows.get(APPLIED)
    return (0, 0, 0) if value is None else APPLIED_VALUE.unpack(value)


class StoreImage(OpaqueDirectory):
    """The directory of a store: its current content, and the versions that can remain after a power loss."""

    def __init__(self, tables: Tables | None = None, *, synced: bool = True) -> None:
        # The first version is durable, the last one is the current content.
        self.versions: list[Tables] = [tables or {name: Table({}, 0) for name in FAMILIES}]
        # If False, files can be missing after a power loss.
        self.synced = synced
        self.damaged = False
        self.opened = False

    @property
    def newest(self) -> Tables:
        """The current content."""
        return self.versions[-1]

    @property
    def certain(self) -> Tables:
        """The content that survives a power loss in any case."""
        return self.versions[0]

    def sync(self) -> None:
        """Make the current content durable."""
        del self.versions[:-1]

    def process_ended(self) -> None:
        self.opened = False

    def begin_removal(self) -> None:
        self.damaged = True

    def lose_power(self, rng: random.Random) -> None:
        """Keep some of the writes since the last sync, oldest first."""
        if not self.synced:
            self.damaged = True
        last = len(self.versions) - 1
        kept = rng.choice((0, last, rng.randint(0, last)))
        self.versions = [self.versions[kept]]


class SimulatedIterator:
    """Replaces rocksdict's RdictIter."""

    def __init__(self, table: Table, end: bytes | None = None) -> None:
        self._table = table
        self._end = len(table.keys) if end is None else bisect.bisect_left(table.keys, end)
        self._at = 0

    def seek(self, key: bytes) -> None:
        self._at = bisect.bisect_left(self._table.keys, key)

    def seek_for_prev(self, key: bytes) -> None:
        self._at = min(bisect.bisect_right(self._table.keys, key), self._end) - 1

    def valid(self) -> bool:
        return 0 <= self._at < self._end

    def key(self) -> bytes | None:
        return self._table.keys[self._at] if self.valid() else None

    def value(self) -> bytes:
        return self._table.rows[self._table.keys[self._at]]

    def next(self) -> None:
        self._at += 1

    def prev(self) -> None:
        self._at -= 1

    def status(self) -> None:
        """Do nothing: there are no errors to report."""


class _Batch:
    """Replaces rocksdict's WriteBatch."""

    def __init__(self) -> None:
        self.family = ""
        # (family, key, value, None) for a write, (family, key, None, None) for a deletion, (family, begin, None, end)
        # for a range.
        self.changes: list[tuple[str, bytes, bytes | None, bytes | None]] = []

    def __setitem__(self, key: bytes, value: bytes) -> None:
        self.changes.append((self.family, key, value, None))

    def __delitem__(self, key: bytes) -> None:
        self.changes.append((self.family, key, None, None))


class SimulatedEngine(Engine):
    """An open store on a simulated disk."""

    def __init__(self, disk: SimulatedDisk, directory: Path) -> None:
        self.directory = directory
        self.closed = False
        self._disk = disk
        image = disk.names.get(directory)
        if image is None:
            disk.operation("create", directory)
            image = StoreImage()
            disk.change(image, target=directory)
        if not isinstance(image, StoreImage) or image.damaged:
            raise DamagedStore(path=directory, detail="files of it are missing")
        if image.opened:
            raise DirectoryInUse(path=directory, lock=directory / "LOCK")
        image.opened = True
        self.image = image
        self._sequence = 0

    def create_change_family(self) -> None:
        """Do nothing: a simulated store has all column families."""

    def get(self, family: str, key: bytes) -> bytes | None:
        return self.image.newest[family].rows.get(key)

    def get_many(self, family: str, keys: list[bytes]) -> list[bytes | None]:
        return list(map(self.image.newest[family].rows.get, keys))

    def scan(self, family: str, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        table = self.image.newest[family]
        for key in table.keys[bisect.bisect_left(table.keys, begin) : bisect.bisect_left(table.keys, end)]:
            yield key, table.rows[key]

    def open_iterator(self, family: str, end: bytes) -> Any:
        return SimulatedIterator(self.image.newest[family], end)

    open_bulk_iterator = open_iterator

    def open_cursor(self, family: str, end: bytes) -> Cursor:
        return Cursor(self.open_iterator(family, end))

    def create_snapshots(self) -> Mapping[str, Any]:
        return self.image.newest

    def open_scan_iterators(self) -> dict[str, Any]:
        return {name: SimulatedIterator(table) for name, table in self.image.newest.items()}

    def get_sequence_number(self) -> int:
        return self._sequence

    def create_batch(self) -> Any:
        return _Batch()

    def select_column_family(self, batch: Any, family: str) -> None:
        batch.family = family

    def add_changes(self, batch: Any, families: Mapping[str, Mapping[bytes, bytes | None]]) -> None:
        for family, changes in families.items():
            batch.family = family
            for key, value in changes.items():
                if value is None:
                    del batch[key]
                else:
                    batch[key] = value

    def delete_range(self, batch: Any, family: str, begin: bytes, end: bytes) -> None:
        batch.changes.append((family, begin, None, end))

    def write(self, batch: Any, *, wal: bool = True) -> None:
        self._disk.operation("writing", self.directory)
        self._disk.take_space("writing", self.directory)
        image = self.image
        tables = dict(image.newest)
        changed: dict[str, tuple[dict[bytes, bytes], list[int]]] = {}
        for family, key, value, end in batch.changes:
            if family not in changed:
                changed[family] = dict(tables[family].rows), [tables[family].digest]
            rows, digest = changed[family]
            for one in [key] if end is None else [found for found in rows if key <= found < end]:
                if one in rows:
                    digest[0] ^= hash((family, one, rows.pop(one)))
                if value is not None:
                    rows[one] = value
                    digest[0] ^= hash((family, one, value))
        for family, (rows, digest) in changed.items():
            tables[family] = Table(rows, digest[0])
        image.versions.append(tables)
        if len(image.versions) > _MAX_VERSIONS:
            del image.versions[1]
        self._sequence += len(batch.changes)
        if self._disk.rng.random() < 0.02:
            # RocksDB can sync, or flush its memtables, at any time.
            image.sync()
        self._disk.version += 1
        self._disk.operation("writing", self.directory)

    def sync(self) -> None:
        self._disk.operation("fsync", self.directory)
        self._disk.sync_cost()
        self.image.sync()
        self._disk.version += 1

    def flush(self) -> None:
        self.sync()

    def close(self) -> None:
        self.closed = True
        self.image.opened = False


class SimulatedCheckpoint(PendingCheckpoint):
    """A checkpoint that is damaged until it is complete, and again after a power loss."""

    def __init__(self, disk: SimulatedDisk, source: Path, directory: Path) -> None:
        self.directory = directory
        self._disk = disk
        self._store = source
        self._image = StoreImage(synced=False)
        self._image.damaged = True
        self._is_closed = False

    def link_tables(self) -> None:
        if not self._is_closed and self._disk.names.get(self.directory) is not self._image:
            self._disk.make_directory(self.directory.parent)
            self._disk.operation("checkpoint", self.directory)
            assert self.directory not in self._disk.names, f"{self.directory} exists"
            self._disk.change(self._image, target=self.directory)

    def complete(self) -> None:
        self.link_tables()
        self._is_closed = True
        source = self._disk.names.get(self._store)
        assert isinstance(source, StoreImage), "a checkpoint is completed after its store was removed"
        assert source.opened, "a checkpoint is completed after its store was replaced"
        self._disk.operation("checkpoint", self.directory)
        self._image.versions = [source.newest]
        self._image.damaged = False

    def cancel(self) -> None:
        self._is_closed = True
