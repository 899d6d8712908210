"""Temporary storage for uploads and downloads. Each caller gets a fair share of the directories and of the space."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from quiesce.errors import QuiesceError, SpoolFull, build_disk_error
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Pool, Slot


class Spool:
    """Provides directories for temporary files.

    Args:
        path: the parent directory, which is created on first use.
        admission: used to create the two pools that limit directories and bytes.
        name: the prefix of the pool names, such as `upload`.
        max_bytes: the maximum total size of all directories.
        max_directories: the maximum number of directories at a time.
    """

    def __init__(
        self, path: Path, admission: AdmissionController, name: str, *, max_bytes: int, max_directories: int
    ) -> None:
        def build_error(_pool: Pool, detail: str) -> QuiesceError:
            return SpoolFull(detail=f"{detail}. See the settings `max_imports_exports` and `spool_limit`")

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
        """Reserve `size` more bytes for this directory. Raises SpoolFull."""
        self._size.resize(self._size.amount + size)

    def reserve_up_to(self, total_bytes: int) -> None:
        """Grow the reservation to `total_bytes` after a child process wrote to the directory. Raises SpoolFull."""
        self._size.resize(max(self._size.amount, total_bytes))


def append_to_file(file: IO[bytes], data: bytes) -> None:
    """Append bytes to a file with a blocking write. Raises DiskFailed."""
    try:
        file.write(data)
    except OSError as error:
        raise build_disk_error("write", Path(file.name), error) from error
