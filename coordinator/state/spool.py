"""One import or export: a child process, and its directory.

The process runs `quiesce import` or `quiesce export` and writes its progress as lines of JSON. All directories are in
one spool directory, which only one coordinator uses, and whose total size is limited.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import IO, Any

import msgspec

from quiesce import errors
from quiesce.errors import (
    DeadlineExceeded,
    ImportExportFailed,
    InvalidRequest,
    QuiesceError,
    SpoolFull,
    build_disk_error,
)
from quiesce_core.base.file_locks import lock_private_directory
from quiesce_core.daemon.child_process import ChildCommand
from quiesce_core.server.access import CALLER
from quiesce_core.server.daemon_certificate import ON_BEHALF_OF_VARIABLE
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Pool, Slot

_LOCK_FILE = "spool.lock"
_PREFIX = "entry-"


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
        def build_error(_pool: Pool, detail: str) -> SpoolFull:
            return SpoolFull(detail=f"{detail}. See the settings `max_imports_exports` and `spool_limit`")

        self.path = path
        self._directories = admission.create_pool(f"{name}_directories", max_directories, build_error)
        self._bytes = admission.create_pool(f"{name}_bytes", max_bytes, build_error)
        self._lock: int | None = None

    @contextlib.contextmanager
    def allocate_directory(self) -> Iterator[SpoolDirectory]:
        """Provide a directory for one call or job, and remove it after the block.

        Raises:
            SpoolFull: the caller has used up its share of the directories.
            FileUnusable, DirectoryInUse, DiskFailed: the directory cannot be used.
        """
        try:
            with self._directories.acquire(PRINCIPAL.get()), Slot(self._bytes, PRINCIPAL.get()) as size:
                self._lock_and_clean_directory()
                try:
                    directory = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=self.path))
                except OSError as error:
                    raise build_disk_error("mkdir", self.path, error) from error
                try:
                    yield SpoolDirectory(directory, size)
                finally:
                    shutil.rmtree(directory, ignore_errors=True)
        finally:
            if not self._directories.used and self._lock is not None:
                # After a salvage or a restore of its cluster, this process uses the directory with a new object.
                os.close(self._lock)
                self._lock = None

    def _lock_and_clean_directory(self) -> None:
        """Lock the directory, and remove what a crashed coordinator has left in it."""
        if self._lock is not None:
            return
        self._lock = lock_private_directory(self.path, _LOCK_FILE)
        for leftover in self.path.glob(f"{_PREFIX}*"):
            shutil.rmtree(leftover, ignore_errors=True)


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
        raise build_disk_error("write", Path(file.name), error) from error


# After SIGTERM the process rolls back its work, and gives up after 30 s.
TERMINATE_TIMEOUT_S = 40.0

OutputLine = dict[str, Any]


class ImportExportProcess:
    """One child process, which ends when this process ends. `idle_s` is the maximum time between two lines."""

    def __init__(self, directory: SpoolDirectory, *, idle_s: float) -> None:
        self._directory = directory
        self._idle_s = idle_s
        self._child: ChildCommand | None = None

    async def run(self, arguments: Sequence[str], *, file_name: str) -> AsyncIterator[OutputLine]:
        """Start the process and yield its lines. The last line is the result.

        Raises:
            QuiesceError: the error that the process reported, with `file_name` instead of the spooled file's name.
            ImportExportFailed: the process died, or could not be started.
        """
        log_path, caller = self._directory.path / "log", CALLER.get()
        try:
            self._child = await ChildCommand.start(
                ["--output", "json", *arguments],
                directory=self._directory.path,
                log_path=log_path,
                capture_stdout=True,
                variables={ON_BEHALF_OF_VARIABLE: caller.name if caller else ""},
            )
        except OSError as error:
            raise ImportExportFailed(detail=f"no process could be started: {error}") from error
        lines = self._child.read_lines()
        while True:
            try:
                async with asyncio.timeout(self._idle_s):
                    line = await anext(lines, None)
            except TimeoutError:
                raise DeadlineExceeded(operation="The import or export", seconds=f"{self._idle_s:g}") from None
            if line is None:
                break
            yield _parse_output_line(line)
        exit_code = await self._child.wait()
        if exit_code:
            raise _parse_process_error(self._child.read_last_log_line(), exit_code, file_name)

    async def terminate(self) -> None:
        """Let the process roll back its work, and wait until it has ended."""
        if self._child is None:
            return
        self._child.terminate()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TERMINATE_TIMEOUT_S):
                # Read the remaining output, because a full pipe would keep the process from ending.
                async for _ in self._child.read_lines():
                    pass
                await self._child.wait()
        await self._child.kill()


def _parse_output_line(line: bytes) -> OutputLine:
    try:
        return msgspec.json.decode(line, type=dict[str, Any])
    except msgspec.DecodeError as error:
        raise ImportExportFailed(detail=f"the output of the process is invalid: {line[:100]!r}") from error


def _parse_process_error(last_log_line: str, exit_code: int, file_name: str) -> QuiesceError:
    try:
        error_json = msgspec.json.decode(last_log_line, type=dict[str, Any])
        if error_json["reason"] == "USAGE":
            return InvalidRequest(detail=error_json["message"])
        fields = {**error_json["fields"], **({"file": file_name} if "file" in error_json["fields"] else {})}
        return errors.build_error_from_reason(error_json["reason"], fields)
    except (msgspec.DecodeError, KeyError, TypeError):
        return ImportExportFailed(detail=f"the process ended with {exit_code}: {last_log_line}")
