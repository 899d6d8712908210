"""Directories for the files that callers send and fetch. Each caller gets a share of their number and their size."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from quiesce import reasons
from quiesce.errors import QuiesceError
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Pool, Slot


class Spool:
    """Provides directories for temporary files.

    Args:
        path: the parent directory. It is created at its first use.
        admission: gets the two pools of this spool.
        name: what a directory is for, in the singular. The names of the pools begin with it.
        max_bytes: maximum bytes of all directories together.
        max_directories: maximum number of directories at a time.
    """

    def __init__(
        self, path: Path, admission: AdmissionController, name: str, *, max_bytes: int, max_directories: int
    ) -> None:
        def build_error(_pool: Pool, detail: str) -> QuiesceError:
            return reasons.spool_full(detail=f"{detail}. See the settings `max_imports_exports` and `spool_limit`")

        self._scratch = ScratchDirectory(path)
        self._directories = admission.create_pool(f"{name}_directories", max_directories, build_error)
        self._bytes = admission.create_pool(f"{name}_bytes", max_bytes, build_error)

    @contextlib.contextmanager
    def allocate_directory(self) -> Iterator[SpoolDirectory]:
        """Provide a directory for one call or job, and remove it after the block.

        Raises:
            SpoolFull: the caller has used up its share of the directories.
            FileUnusable, DirectoryInUse, DiskFailed: the directory cannot be used.
        """
        with (
            self._directories.acquire(PRINCIPAL.get()),
            Slot(self._bytes, PRINCIPAL.get()) as size,
            self._scratch.allocate() as directory,
        ):
            yield SpoolDirectory(directory, size)


class SpoolDirectory:
    """The directory of one call or job."""

    def __init__(self, path: Path, size: Slot) -> None:
        self.path = path
        self._size = size

    def reserve_bytes(self, size: int) -> None:
        """Add to the size of this directory. Raises SpoolFull."""
        self._size.resize(self._size.amount + size)

    def reserve_up_to(self, total_bytes: int) -> None:
        """Update the size of this directory after a child process has written to it. Raises SpoolFull."""
        self._size.resize(max(self._size.amount, total_bytes))


def append_to_file(file: IO[bytes], data: bytes) -> None:
    """Write bytes to a file; blocks. Raises DiskFailed."""
    try:
        file.write(data)
    except OSError as error:
        raise reasons.build_disk_error("write", Path(file.name), error) from error
