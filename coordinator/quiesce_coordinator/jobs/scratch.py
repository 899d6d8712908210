"""Directories for the temporary files of jobs, calls and child processes."""

import contextlib
import os
import shutil
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import structlog

from quiesce.errors import QuiesceError, build_disk_error
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.file_locks import lock_private_directory

log = structlog.get_logger("scratch")


class ScratchDirectory:
    """A private directory that hands out temporary subdirectories, called entries, named `KIND-…`.

    The directory is locked while any entry is in use. On acquiring the lock, entries that a crashed coordinator left
    behind are removed. All methods are blocking and thread-safe, and can raise FileUnusable, DirectoryInUse or
    DiskFailed.
    """

    def __init__(self, path: Path, kind: str = "entry") -> None:
        self.path = path
        self._kind = kind
        self._mutex = threading.Lock()
        # Each entry holds a duplicate of the lock's file descriptor, so the lock is released with the last entry.
        self._locks: dict[Path, int] = {}

    @contextlib.contextmanager
    def allocate(self) -> Iterator[Path]:
        """Create an entry for the duration of the block. If it cannot be removed afterwards, it is cleaned up later."""
        entry = self.create()
        try:
            yield entry
        finally:
            with warn_on_error("could not remove temporary files", QuiesceError):
                self.remove(entry)

    def create(self) -> Path:
        """Create an entry, which the caller must pass to `remove`."""
        try:
            with self._mutex, self._hold_lock() as lock:
                entry = Path(tempfile.mkdtemp(prefix=f"{self._kind}-", dir=self.path))
                self._locks[entry] = os.dup(lock)
        except OSError as error:
            raise build_disk_error("mkdir", self.path, error) from error
        return entry

    def remove(self, entry: Path) -> None:
        """Remove an entry with its files."""
        try:
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(entry)
        except OSError as error:
            raise build_disk_error("rmtree", entry, error) from error
        finally:
            with self._mutex:
                os.close(self._locks.pop(entry))

    def remove_leftovers(self) -> None:
        """Remove leftover entries now instead of at the next use. Does nothing if the directory does not exist."""
        if self.path.exists():
            self.remove(self.create())

    @contextlib.contextmanager
    def _hold_lock(self) -> Iterator[int]:
        """Yield a file descriptor that holds the lock. If the lock is newly acquired, remove leftover entries first."""
        if self._locks:
            yield next(iter(self._locks.values()))
            return
        lock = lock_private_directory(self.path, f"{self._kind}.lock")
        try:
            # Remove only our entries, because the configured directory may contain other files. `rmtree` does not
            # follow symbolic links.
            for leftover in self.path.glob(f"{self._kind}-*"):
                log.warning("removing temporary files left by a previous coordinator", directory=str(leftover))
                shutil.rmtree(leftover, ignore_errors=True)
            yield lock
        finally:
            os.close(lock)
