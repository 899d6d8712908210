"""Crash-safe file operations for node data, repositories, and the files that commands write for users.

A new file survives a power failure only if both its content and its directory entry have been synced. `AtomicFile`
takes care of both.
"""

import contextlib
import errno
import os
import shutil
from pathlib import Path

from quiesce.errors import FileExists, FileUnusable, build_disk_error
from quiesce_core.base.file_locks import lock_file

_REMOVAL_ATTEMPTS = 5


def fsync(path: Path) -> None:
    """Flush a file's content or a directory's entries to disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_path(path: Path) -> None:
    """Fsync a file or directory that holds node data.

    Raises:
        DiskFailed: the fsync failed. It is never retried, because a second fsync may falsely report success.
    """
    try:
        fsync(path)
    except OSError as error:
        raise build_disk_error("fsync", path, error) from error


def sync_directory(directory: Path) -> None:
    """Fsync a directory to make its entries durable."""
    sync_path(directory)


def sync_tree(directory: Path) -> None:
    """Fsync every file in a directory, then the directory itself. Does not recurse into subdirectories."""
    for path in sorted(directory.iterdir()):
        sync_path(path)
    sync_path(directory)


def make_directories(directory: Path, mode: int = 0o777) -> None:
    """Create a directory and its missing parents durably. Raises OSError.

    The parent is synced too, because losing a directory's entry in a power failure loses even the synced files in it.
    """
    if directory.is_dir():
        return
    if not directory.parent.exists():
        make_directories(directory.parent, mode)
    directory.mkdir(mode, exist_ok=True)
    # The parent may be writable but not readable. PostgreSQL ignores this error too.
    with contextlib.suppress(PermissionError):
        fsync(directory.parent)


class AtomicFile:
    """A file that appears at `path` only once it is complete and durable, replacing any existing file.

    Write to `file`, call `publish` on success, and always call `discard` at the end. Raises OSError.
    The caller chooses `temporary_name`, so that it can recognize files left behind by a crash.
    """

    def __init__(self, path: Path, temporary_name: str, mode: int = 0o666, buffer_bytes: int = -1) -> None:
        self.path = path
        self.temporary_path = path.with_name(temporary_name)
        self.file = os.fdopen(self._open(mode), "wb", buffering=buffer_bytes)

    def _open(self, mode: int) -> int:
        # Do not reuse an existing file, which could have a different mode or owner, or be a symbolic link.
        self.temporary_path.unlink(missing_ok=True)
        return os.open(self.temporary_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)

    def publish_bytes(self, content: bytes) -> None:
        """Write `content` and publish the file, or discard it on error."""
        try:
            self.file.write(content)
            self.publish()
        finally:
            self.discard()

    def publish(self) -> None:
        """Sync the file and rename it to its final name. Blocks on disk I/O."""
        self.file.flush()
        os.fsync(self.file.fileno())
        self._rename()
        self.file.close()
        fsync(self.path.parent)

    def _rename(self) -> None:
        self.temporary_path.replace(self.path)

    def _rename_by_link(self) -> None:
        """Rename the file, but raise FileExistsError if the target exists, which rename(2) would silently replace."""
        os.link(self.temporary_path, self.path)
        self.temporary_path.unlink(missing_ok=True)

    def discard(self) -> None:
        """Remove the temporary file, unless it was published. Never raises."""
        if not self.file.closed:
            with contextlib.suppress(OSError), self.file:
                self.temporary_path.unlink(missing_ok=True)


def write_durably(path: Path, content: bytes) -> None:
    """Atomically replace a small file of node data. After a crash, it contains either the old or the new content."""
    try:
        AtomicFile(path, f"{path.name}.part").publish_bytes(content)
    except OSError as error:
        raise build_disk_error("writing", path, error) from error


def build_write_error(name: object, error: OSError) -> FileUnusable:
    """Convert an OSError from writing a user's file to FileUnusable."""
    disk_full_hint = "; the disk is full" if error.errno == errno.ENOSPC else ""
    return FileUnusable(file=name, detail=f"{error.strerror or error}{disk_full_hint}")


def write_user_file(path: Path, content: bytes, *, secret: bool = False, replace: bool = False) -> None:
    """Write a small file for a CLI user, atomically and durably. A `secret` file is readable only by its owner.

    Raises:
        FileUnusable: the file cannot be written, or it already exists and `replace` is false.
    """
    try:
        make_directories(path.parent, 0o700)
        if not replace and path.exists():
            raise FileUnusable(file=path, detail="it already exists")
        AtomicFile(path, f".{path.name}.{os.getpid()}.part", 0o600 if secret else 0o644).publish_bytes(content)
    except OSError as error:
        raise build_write_error(path, error) from error


def remove_partial_user_files(directory: Path) -> None:
    """Remove temporary files left behind by a crash in `write_user_file`. Raises OSError."""
    for path in directory.glob(".*.part"):
        path.unlink()


class OutputFile(AtomicFile):
    """A large output file at a path chosen by the user. It is written as `<path>.tmp` until it is published.

    A `secret` file is readable only by its owner.
    Raises FileExists if the file exists and `overwrite` is not set, and FileUnusable if the file cannot be written.
    """

    def __init__(self, path: Path, *, overwrite: bool, buffer_bytes: int = -1, secret: bool = False) -> None:
        self._overwrite = overwrite
        try:
            if not overwrite and path.exists():
                raise FileExists(file=path)
            # Publishing must never replace a directory or a device such as /dev/null.
            if path.exists() and not path.is_file():
                raise FileUnusable(file=path, detail="it is not a regular file")
            super().__init__(path, f"{path.name}.tmp", 0o600 if secret else 0o644, buffer_bytes)
            self.file.truncate(0)
            if secret:
                # A reused temporary file may have a different mode. This fails on FAT, which has no file modes.
                with contextlib.suppress(PermissionError):
                    os.fchmod(self.file.fileno(), 0o600)
        except BlockingIOError:
            raise FileUnusable(file=path, detail="another process is writing it") from None
        except OSError as error:
            raise build_write_error(path, error) from error

    def _open(self, mode: int) -> int:
        # The lock keeps out concurrent writers, but allows reusing a file left by a dead process.
        return lock_file(self.temporary_path, mode)

    def publish(self) -> None:
        """Sync the file and rename it to its final name. Blocks on disk I/O."""
        try:
            super().publish()
        except OSError as error:
            raise build_write_error(self.path, error) from error

    def _rename(self) -> None:
        if not self._overwrite:
            # Linking fails if the target exists, but also if the file system does not support hard links.
            with contextlib.suppress(OSError):
                self._rename_by_link()
                return
            if os.path.lexists(self.path):
                raise FileExists(file=self.path)
        super()._rename()


def remove_tree(directory: Path) -> None:
    """Remove a directory tree, if it exists.

    A child process may still add a few files. For example, a worker that opens a checkpoint writes into it, and its
    lease can end at that moment. That is no fault of the disk, so the removal starts again.
    """
    for attempt in range(1, _REMOVAL_ATTEMPTS + 1):
        try:
            shutil.rmtree(directory)
        except FileNotFoundError:
            return
        except OSError as error:
            if error.errno != errno.ENOTEMPTY or attempt == _REMOVAL_ATTEMPTS:
                raise build_disk_error("removing", directory, error) from error
        else:
            return
