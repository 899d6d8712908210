"""Makes files and directories durable. `AtomicFile` writes the files of nodes, of repositories and of users."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from pathlib import Path

from quiesce import reasons
from quiesce.errors import FileUnusable
from quiesce_core.base.file_locks import lock_file


def fsync(path: Path) -> None:
    """Fsync a file, or a directory, so that the names in it are durable. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_path(path: Path) -> None:
    """Fsync a file or a directory of a node.

    Raises:
        DiskFailed: the fsync failed. It is never repeated, because a second one may wrongly report success.
    """
    try:
        fsync(path)
    except OSError as error:
        raise reasons.build_disk_error("fsync", path, error) from error


def sync_directory(directory: Path) -> None:
    """Fsync a directory, so that the names in it are durable."""
    sync_path(directory)


def sync_tree(directory: Path) -> None:
    """Fsync every file of a directory without subdirectories, then the directory."""
    for path in sorted(directory.iterdir()):
        sync_path(path)
    sync_path(directory)


def make_directories(directory: Path, mode: int = 0o777) -> None:
    """Create a directory and its missing parents durably. Raises OSError.

    The name of a directory is stored in its parent. If a power cut loses that name, it also loses all synced files.
    """
    if directory.is_dir():
        return
    if not directory.parent.exists():
        make_directories(directory.parent, mode)
    directory.mkdir(mode, exist_ok=True)
    # A user may have the right to write to the parent, but not to open it. PostgreSQL ignores this error, too.
    with contextlib.suppress(PermissionError):
        fsync(directory.parent)


class AtomicFile:
    """A file that appears under its name only when it is complete and durable. It replaces an existing file.

    Write to `file`. Then call `publish`, and in any case `discard`. Raises OSError.
    The caller chooses `temporary_name`, because the caller must recognise the file that a crash leaves.
    """

    def __init__(self, path: Path, temporary_name: str, mode: int = 0o666, buffer_bytes: int = -1) -> None:
        self.path = path
        self.temporary_path = path.with_name(temporary_name)
        self.file = os.fdopen(self._open(mode), "wb", buffering=buffer_bytes)

    def _open(self, mode: int) -> int:
        # An existing file could have another mode or owner, or be a symbolic link.
        self.temporary_path.unlink(missing_ok=True)
        return os.open(self.temporary_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)

    def publish_bytes(self, content: bytes) -> None:
        """Write the whole content, and publish it. After an error, the file is discarded."""
        try:
            self.file.write(content)
            self.publish()
        finally:
            self.discard()

    def publish(self) -> None:
        """Make the content durable and give the file its final name. Blocks on the disk."""
        self.file.flush()
        os.fsync(self.file.fileno())
        self._rename()
        self.file.close()
        fsync(self.path.parent)

    def _rename(self) -> None:
        self.temporary_path.replace(self.path)

    def _rename_by_link(self) -> None:
        """Raise FileExistsError if the name is taken. rename(2) would replace a file that was created meanwhile."""
        os.link(self.temporary_path, self.path)
        self.temporary_path.unlink(missing_ok=True)

    def discard(self) -> None:
        """Remove the temporary file, unless it was published. Never raises."""
        if not self.file.closed:
            with contextlib.suppress(OSError), self.file:
                self.temporary_path.unlink(missing_ok=True)


def write_durably(path: Path, content: bytes) -> None:
    """Replace a small file of a node atomically. After a crash it has either the old or the new content."""
    try:
        AtomicFile(path, f"{path.name}.part").publish_bytes(content)
    except OSError as error:
        raise reasons.build_disk_error("writing", path, error) from error


def build_write_error(name: object, error: OSError) -> FileUnusable:
    """Return the error for a user's file that cannot be written."""
    disk_full_hint = "; the disk is full" if error.errno == errno.ENOSPC else ""
    return FileUnusable(file=name, detail=f"{error.strerror or error}{disk_full_hint}")


def write_user_file(path: Path, content: bytes, *, secret: bool = False, replace: bool = False) -> None:
    """Write a small file for the user of a command, atomically and durably. Only the owner can read a secret.

    Raises:
        FileUnusable: it cannot be written, or it exists and `replace` is false.
    """
    try:
        make_directories(path.parent, 0o700)
        if not replace and path.exists():
            raise FileUnusable(file=path, detail="it already exists")
        AtomicFile(path, f".{path.name}.{os.getpid()}.part", 0o600 if secret else 0o644).publish_bytes(content)
    except OSError as error:
        raise build_write_error(path, error) from error


def remove_partial_user_files(directory: Path) -> None:
    """Remove the temporary files that a crash in `write_user_file` has left. Raises OSError."""
    for path in directory.glob(".*.part"):
        path.unlink()


class OutputFile(AtomicFile):
    """A large file that a user has named. It is `<path>.tmp` until it is published. Only the owner can read a `secret`.

    Raises FileExists if the file exists and `overwrite` is not set, and FileUnusable if the file cannot be written.
    """

    def __init__(self, path: Path, *, overwrite: bool, buffer_bytes: int = -1, secret: bool = False) -> None:
        self._overwrite = overwrite
        try:
            if not overwrite and path.exists():
                raise reasons.file_exists(file=path)
            # Publishing replaces the existing file. This must not happen to a directory, or to /dev/null.
            if path.exists() and not path.is_file():
                raise FileUnusable(file=path, detail="it is not a regular file")
            super().__init__(path, f"{path.name}.tmp", 0o600 if secret else 0o644, buffer_bytes)
            self.file.truncate(0)
            if secret:
                # A reused file may have another mode. FAT has no modes, and refuses this.
                with contextlib.suppress(PermissionError):
                    os.fchmod(self.file.fileno(), 0o600)
        except BlockingIOError:
            raise FileUnusable(file=path, detail="another process is writing it") from None
        except OSError as error:
            raise build_write_error(path, error) from error

    def _open(self, mode: int) -> int:
        # Two writers of the same name must not mix. The file of a dead process is reused.
        return lock_file(self.temporary_path, mode)

    def publish(self) -> None:
        """Make the content durable and give the file its final name. Blocks on the disk."""
        try:
            super().publish()
        except OSError as error:
            raise build_write_error(self.path, error) from error

    def _rename(self) -> None:
        if not self._overwrite:
            # A link fails if the name is taken, or if the file system has no hard links.
            with contextlib.suppress(OSError):
                self._rename_by_link()
                return
            if os.path.lexists(self.path):
                raise reasons.file_exists(file=self.path)
        super()._rename()


def remove_tree(directory: Path) -> None:
    """Remove a directory tree, if it exists."""
    try:
        shutil.rmtree(directory)
    except FileNotFoundError:
        return
    except OSError as error:
        raise reasons.build_disk_error("removing", directory, error) from error
