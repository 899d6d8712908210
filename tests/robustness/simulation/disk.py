"""The disk of one node, in memory. A power loss between any two operations loses the data that was not synced.

Names and contents become durable separately, as POSIX allows. A synced file can lose its name. Changes of names in one
directory survive in order, up to some point. Unsynced data at the end of a file can survive, be missing, or contain
sectors of zeros.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from errno import ENOENT
from pathlib import Path
from typing import NamedTuple

from quiesce.errors import DiskFailed
from quiesce_node.raft.disk import Disk

SECTOR = 512


class PowerLoss(Exception):
    """The power of the node failed during an operation."""


class File:
    """The content of a file, and the number of bytes that certainly survive a power loss."""

    def __init__(self, data: bytes = b"", *, synced: bool = False) -> None:
        self.data = bytearray(data)
        self.synced = len(data) if synced else 0

    def lose_power(self, rng: random.Random) -> None:
        """Lose all or part of the unsynced data."""
        size = len(self.data)
        kept = rng.choice((self.synced, size, rng.randint(self.synced, size)))
        del self.data[kept:]
        if rng.random() < 0.5:
            self._lose_sectors(rng)
        self.synced = len(self.data)

    def _lose_sectors(self, rng: random.Random) -> None:
        at = self.synced
        while at < len(self.data):
            end = min((at // SECTOR + 1) * SECTOR, len(self.data))
            if rng.random() < 0.5:
                self.data[at:end] = bytes(end - at)
            at = end


class Directory:
    """A directory. The entries in it are stored under their own paths."""

    def lose_power(self, rng: random.Random) -> None:
        """A directory itself loses nothing."""

    def process_ended(self) -> None:
        """Close the directory, because the process has ended."""

    def begin_removal(self) -> None:
        """Note that a part of the content is about to be removed."""


class OpaqueDirectory(Directory):
    """Base class of directories that are simulated as a whole, such as the directory of a store."""


class _Change(NamedTuple):
    """A change of names. `thing` gets the name `target` and loses the name `source`; each can be None."""

    thing: File | Directory
    source: Path | None
    target: Path | None

    @property
    def directories(self) -> set[Path]:
        return {path.parent for path in (self.source, self.target) if path is not None}

    def apply(self, names: dict[Path, File | Directory]) -> None:
        if self.source is not None:
            names.pop(self.source, None)
        if self.target is not None:
            names[self.target] = self.thing


class SimulatedDisk(Disk):
    """A disk as described in the module. `costs` returns the duration of a sync in microseconds."""

    def __init__(self, root: Path, rng: random.Random, costs: Callable[[], int] = lambda: 0) -> None:
        self.root = root
        self.rng = rng
        self._costs = costs
        self.names: dict[Path, File | Directory] = {root: Directory()}
        self.durable: dict[Path, File | Directory] = dict(self.names)
        self._journal: list[_Change] = []
        self._descriptors: dict[int, File] = {}
        self._next_descriptor = 3
        # Number of operations until the power fails, and until an operation fails. None means never.
        self.power: int | None = None
        self.failure: int | None = None
        # If True, nothing can be written. Existing data remains.
        self.full = False
        # Duration of the operations in microseconds since this was last set to 0.
        self.elapsed = 0
        # Increases whenever the data that would survive a power loss changes.
        self.version = 0
        self.operations = 0

    # --- faults

    def operation(self, name: str, path: Path) -> None:
        """Count an operation. The power can fail at this operation, or the operation can fail."""
        self.operations += 1
        if self.power is not None:
            self.power -= 1
            if self.power < 0:
                raise PowerLoss
        if self.failure is not None:
            self.failure -= 1
            if self.failure < 0:
                self.failure = None
                raise DiskFailed(operation=name, path=path, detail="simulated")

    def sync_cost(self) -> None:
        """Add the duration of a sync."""
        self.elapsed += self._costs()

    def take_space(self, name: str, path: Path) -> None:
        """Raise DiskFailed if the disk is full."""
        if self.full:
            raise DiskFailed(operation=name, path=path, detail="simulated: no space left")

    def crash(self, *, power: bool, pages: bool = False) -> None:
        """End the process that uses this disk. If `power` is True, lose the unsynced data.

        If `pages` is True, the kernel has dropped unwritten data after an error. Names are not affected.
        """
        self.power = self.failure = None
        self.elapsed = 0
        self._descriptors.clear()
        self.version += 1
        for thing in self.names.values():
            if isinstance(thing, Directory):
                thing.process_ended()
        if not power:
            if pages:
                for thing in self.names.values():
                    thing.lose_power(self.rng)
            return
        names = dict(self.durable)
        cut: set[Path] = set()
        keeps = self.rng.choice((0.0, 0.5, 0.9, 1.0))
        for change in self._journal:
            gone = change.source is not None and change.source not in names
            if gone or cut & change.directories or self.rng.random() >= keeps:
                cut |= change.directories
            else:
                change.apply(names)
        names = {path: thing for path, thing in names.items() if all(above in names for above in self._above(path))}
        for thing in names.values():
            thing.lose_power(self.rng)
        self.names, self.durable, self._journal = names, dict(names), []

    def _above(self, path: Path) -> list[Path]:
        return [] if path == self.root else [above for above in path.parents if above.is_relative_to(self.root)]

    # --- names

    def change(self, thing: File | Directory, *, source: Path | None = None, target: Path | None = None) -> None:
        """Change the name of a file or directory. The change is not durable yet."""
        change = _Change(thing, source, target)
        assert all(above in self.names for above in change.directories), f"no directory for {target or source}"
        change.apply(self.names)
        self._journal.append(change)

    def make_directory(self, path: Path) -> None:
        for directory in (*reversed(self._above(path)), path):
            if directory not in self.names:
                self.operation("create", directory)
                self.change(Directory(), target=directory)

    def sync_directory(self, path: Path) -> None:
        self.operation("fsync", path)
        self.sync_cost()
        # A change becomes durable together with all earlier changes in the directories that it affects.
        wanted = {path}
        kept = []
        synced = []
        for change in reversed(self._journal):
            if wanted & change.directories:
                wanted |= change.directories
                synced.append(change)
            else:
                kept.append(change)
        for change in reversed(synced):
            change.apply(self.durable)
        self._journal = kept[::-1]
        self.version += 1
        self.operation("fsync", path)

    def list(self, directory: Path, suffix: str) -> Sequence[Path]:
        return sorted(path for path in self.names if path.parent == directory and path.suffix == suffix)

    def rename(self, source: Path, target: Path) -> None:
        self.operation("rename", source)
        self.change(self.names[source], source=source, target=target)
        self.sync_directory(target.parent)

    def remove(self, path: Path) -> None:
        if path in self.names:
            self.operation("remove", path)
            self.change(self.names[path], source=path)

    def remove_tree(self, path: Path) -> None:
        for below in sorted((name for name in self.names if name.is_relative_to(path)), reverse=True):
            thing = self.names[below]
            self.operation("removing", below)
            if isinstance(thing, Directory):
                # From here on, some of the files in the directory are missing.
                thing.begin_removal()
                self.operation("removing", below)
            self.change(thing, source=below)

    # --- contents

    def create(self, path: Path) -> int:
        assert path not in self.names, f"{path} exists"
        self.operation("create", path)
        self.take_space("create", path)
        self.change(File(), target=path)
        return self.open(path)

    def open(self, path: Path) -> int:
        descriptor = self._next_descriptor
        self._next_descriptor = self._next_descriptor + 1
        self._descriptors[descriptor] = self.file(path)
        return descriptor

    def file(self, path: Path) -> File:
        """Return the file with this name."""
        found = self.names[path]
        assert isinstance(found, File)
        return found

    def read(self, path: Path) -> bytes:
        if path not in self.names:
            raise DiskFailed(operation="read", path=path, detail="no such file") from FileNotFoundError(ENOENT, "")
        return bytes(self.file(path).data)

    def measure_size(self, path: Path) -> int:
        return len(self.file(path).data)

    def write(self, descriptor: int, data: bytes, path: Path) -> None:
        file = self._descriptors[descriptor]
        try:
            self.operation("write", path)
            self.take_space("write", path)
        except PowerLoss, DiskFailed:
            file.data += data[: self.rng.randint(0, len(data))]
            raise
        file.data += data

    def find_inode(self, path: Path) -> int | None:
        return id(self.names[path]) if path in self.names else None

    def sync(self, descriptor: int, path: Path) -> None:
        self.operation("fdatasync", path)
        self.sync_cost()
        file = self._descriptors[descriptor]
        file.synced = len(file.data)
        self.version += 1
        self.operation("fdatasync", path)

    def truncate(self, path: Path, size: int) -> None:
        self.operation("truncate", path)
        file = self.file(path)
        del file.data[size:]
        file.synced = size
        self.version += 1
        self.operation("fsync", path)

    def close(self, descriptor: int) -> None:
        self._descriptors.pop(descriptor, None)
