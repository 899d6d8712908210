"""Disk operations for the Raft log and incoming checkpoints, and exiting the process after a fatal error.

Tests replace `Disk` with an implementation that fails or loses data.

If acknowledged entries turn out to be missing from the log, the node writes a rollback marker to its data directory,
and never starts again. Without the marker, it would receive the missing entries from the next leader as if nothing had
happened. In the meantime, it could help elect a leader that is missing committed entries. A node whose
committed entries the cluster has lost writes the same marker, so that nothing overwrites the last copy of them.
"""

import os
import shutil
import sys
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path

from quiesce.errors import ExitCode, LogRolledBack, QuiesceError, WritesLost, build_disk_error, build_error_from_reason
from quiesce.text import escape_control_characters
from quiesce_core.base import durable_files
from quiesce_core.base.durable_files import write_durably
from quiesce_core.daemon.log_stream import flush_logs
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json


def call_with_disk_errors[**P, T](
    operation: str, path: Path, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs
) -> T:
    """Call `function`, converting an OSError into a DiskFailed error that reports `operation` and `path`."""
    try:
        return function(*args, **kwargs)
    except OSError as error:
        raise build_disk_error(operation, path, error) from error


def _list_files(directory: Path, suffix: str) -> Sequence[Path]:
    # Not `glob`, which ignores a PermissionError. The log would then appear to have lost all its files.
    try:
        return [path for path in directory.iterdir() if path.name.endswith(suffix)]
    except FileNotFoundError:
        return []


def _read_uncached(path: Path) -> bytes:
    with path.open("rb") as file:
        if sys.platform == "linux":
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return file.read()


class Disk:
    """A real disk. Every method raises DiskFailed on an error, and none retries.

    After a failed fsync the kernel may drop the pages and report success for the next fsync. So the process must exit
    after DiskFailed (https://www.usenix.org/conference/atc20/presentation/rebello).
    """

    def make_directory(self, path: Path) -> None:
        """Create a directory and its missing parents."""
        call_with_disk_errors("create", path, path.mkdir, parents=True, exist_ok=True)

    def create(self, path: Path) -> int:
        """Create a file and return its descriptor, open for appending. The file must not exist."""
        return call_with_disk_errors(
            "create", path, os.open, path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o640
        )

    def open(self, path: Path) -> int:
        """Open an existing file for appending, and for `restore_deleted`."""
        return call_with_disk_errors("open", path, os.open, path, os.O_RDWR | os.O_APPEND)

    def find_inode(self, path: Path) -> int | None:
        """Return a number that identifies the file at `path` for as long as it is open, or None if there is no file."""
        try:
            return path.stat().st_ino
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            raise build_disk_error("stat", path, error) from error

    def restore_deleted(self, descriptor: int, path: Path) -> None:
        """Durably write the content of a file that is open, but was deleted, to `path`."""
        try:
            with os.fdopen(descriptor, "rb", closefd=False) as file:
                file.seek(0)
                content = file.read()
        except OSError as error:
            raise build_disk_error("read", path, error) from error
        write_durably(path, content)

    def list(self, directory: Path, suffix: str) -> Sequence[Path]:
        """Return the files of a directory whose names end in `suffix`, sorted by name."""
        return sorted(call_with_disk_errors("list", directory, _list_files, directory, suffix))

    def read(self, path: Path) -> bytes:
        """Return the content of a file from the disk, not from the page cache.

        After a failed sync, the page cache may silently return data that never reached the disk. Such data from an
        earlier process must not be mistaken for durable data.
        """
        return call_with_disk_errors("read", path, _read_uncached, path)

    def measure_size(self, path: Path) -> int:
        """Return the size of a file in bytes, or 0 if it cannot be determined. Reading the file reports the cause."""
        try:
            return path.stat().st_size
        except OSError:
            return 0

    def write(self, descriptor: int, data: bytes, path: Path) -> None:
        """Append all of `data`. A failure may leave a partial write, which recovery truncates."""
        remaining = memoryview(data)
        try:
            while remaining:
                remaining = remaining[os.write(descriptor, remaining) :]
        except OSError as error:
            raise build_disk_error("write", path, error) from error

    def sync(self, descriptor: int, path: Path) -> None:
        """Make the content of a file durable."""
        try:
            os.fdatasync(descriptor)
        except OSError as error:
            raise build_disk_error("fdatasync", path, error) from error

    def sync_directory(self, path: Path) -> None:
        """Make a directory's entries durable."""
        durable_files.sync_directory(path)

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file durably."""
        call_with_disk_errors("rename", source, os.replace, source, target)
        self.sync_directory(target.parent)

    def truncate(self, path: Path, size: int) -> None:
        """Truncate a file to `size` bytes durably."""
        descriptor = self.open(path)
        try:
            call_with_disk_errors("truncate", path, os.ftruncate, descriptor, size)
            call_with_disk_errors("fsync", path, os.fsync, descriptor)
        finally:
            os.close(descriptor)

    def remove(self, path: Path) -> None:
        """Remove a file. It may reappear after a crash unless its directory is synced."""
        call_with_disk_errors("remove", path, path.unlink, missing_ok=True)

    def remove_tree(self, path: Path) -> None:
        """Remove a directory tree as far as possible. Errors are ignored."""
        shutil.rmtree(path, ignore_errors=True)

    def close(self, descriptor: int) -> None:
        """Close a descriptor that was synced already."""
        os.close(descriptor)


def exit_with_error(error: BaseException) -> None:
    """Print `error` and exit immediately with its exit code.

    No data file is flushed or closed: after a failed fsync, a later one may report success although data is lost.
    """
    if isinstance(error, QuiesceError):
        text = f"quiesce: {error.name}: {error}\n"
        code = error.exit_code
    else:
        text = "".join(traceback.format_exception(error))
        code = ExitCode.UNEXPECTED
    try:
        sys.stderr.write(escape_control_characters(text))
        sys.stderr.flush()
        flush_logs()
    finally:
        os._exit(code)


ROLLED_BACK_FILE = "rolled-back"


def read_rollback_marker(directory: Path) -> QuiesceError | None:
    """Return the LogRolledBack or WritesLost error that has stopped a node for good, or None if there is no marker."""
    path = directory / ROLLED_BACK_FILE
    if not path.exists():
        return None
    try:
        marker = unseal_json(path.read_bytes())
        is_cluster_loss = marker.get("reason") == WritesLost.reason
        return (WritesLost if is_cluster_loss else LogRolledBack)(**marker["fields"])
    except OSError, MalformedObject, KeyError:
        return build_error_from_reason(LogRolledBack.reason, {})


def check_not_rolled_back(directory: Path) -> None:
    """Check that a data directory contains no rollback marker.

    Raises:
        LogRolledBack, WritesLost: the marker exists. The error contains the details stored in it.
    """
    if (error := read_rollback_marker(directory)) is not None:
        raise error


def mark_rollback_and_exit(
    directory: Path, error: BaseException, before_exit: Callable[[BaseException], None] = lambda _: None
) -> None:
    """Exit because of `error`. If acknowledged entries were lost, write the rollback marker first."""
    try:
        if isinstance(error, LogRolledBack | WritesLost):
            _write_rollback_marker(directory, error)
        before_exit(error)
    finally:
        exit_with_error(error)


def _write_rollback_marker(directory: Path, error: QuiesceError) -> None:
    write_durably(directory / ROLLED_BACK_FILE, seal_json({"reason": error.reason, "fields": error.fields}))
