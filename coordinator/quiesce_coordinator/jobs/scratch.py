"""Directories for the temporary files of jobs, calls and child processes."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import structlog

from quiesce import reasons
from quiesce.errors import QuiesceError
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.file_locks import lock_private_directory

log = structlog.get_logger("scratch")


class ScratchDirectory:
    """A private directory, with an entry named `KIND-…` for each use. It is locked while it has entries.

    Whoever takes the lock removes the entries that a crashed coordinator has left. All methods block, and may raise
    FileUnusable, DirectoryInUse or DiskFailed. Any thread may call them.
    """

    def __init__(self, path: Path, kind: str = "entry") -> None:
        self.path = path
        self._kind = kind
        self._mutex = threading.Lock()
        # Each entry has a duplicate of the lock's descriptor, so the lock ends with the last entry.
        self._locks: dict[Path, int] = {}

    @contextlib.contextmanager
    def allocate(self) -> Iterator[Path]:
        """Provide an entry while the block runs. If it cannot be removed afterwards, it becomes a leftover."""
        entry = self.create()
        try:
            yield entry
        finally:
            with warn_on_error("temporary files are not removed", QuiesceError):
                self.remove(entry)

    def create(self) -> Path:
        """Create an entry, which the caller must pass to `remove`."""
        try:
            with self._mutex, self._hold_lock() as lock:
                entry = Path(tempfile.mkdtemp(prefix=f"{self._kind}-", dir=self.path))
                self._locks[entry] = os.dup(lock)
        except OSError as error:
            raise reasons.build_disk_error("mkdir", self.path, error) from error
        return entry

    def remove(self, entry: Path) -> None:
        """Remove an entry with its files."""
        try:
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(entry)
        except OSError as error:
            raise reasons.build_disk_error("rmtree", entry, error) from error
        finally:
            with self._mutex:
                os.close(self._locks.pop(entry))

    def remove_leftovers(self) -> None:
        """Free the space of leftovers now, and not at the next use. Does not create the directory."""
        if self.path.exists():
            self.remove(self.create())

    @contextlib.contextmanager
    def _hold_lock(self) -> Iterator[int]:
        if self._locks:
            yield next(iter(self._locks.values()))
            return
        lock = lock_private_directory(self.path, f"{self._kind}.lock")
        try:
            # Only entries: the user may have named a directory with other files in it. `rmtree` follows no link.
            for leftover in self.path.glob(f"{self._kind}-*"):
                log.warning("removing files of an earlier coordinator", directory=str(leftover))
                shutil.rmtree(leftover, ignore_errors=True)
            yield lock
        finally:
            os.close(lock)
