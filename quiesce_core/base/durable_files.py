"""Makes files and directories durable."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from quiesce import reasons
from quiesce.errors import FileUnusable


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


def write_durably(path: Path, content: bytes) -> None:
    """Replace a small file atomically. After a crash it has either the old or the new content."""
    temp_path = path.with_name(path.name + ".part")
    try:
        with temp_path.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temp_path.replace(path)
    except OSError as error:
        raise reasons.build_disk_error("writing", path, error) from error
    sync_directory(path.parent)


def write_user_file(path: Path, content: bytes, *, secret: bool = False, replace: bool = False) -> None:
    """Write a file for the user of a command, atomically and durably. Only the owner can read a secret.

    Raises:
        FileUnusable: it cannot be written, or it exists and `replace` is false.
    """
    temp_path = path.with_name(f".{path.name}.{os.getpid()}.part")
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not replace and path.exists():
            raise FileUnusable(file=path, detail="it already exists")
        temp_path.unlink(missing_ok=True)
        with os.fdopen(
            os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if secret else 0o644), "wb"
        ) as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temp_path.replace(path)
        fsync(path.parent)
    except OSError as error:
        raise FileUnusable(file=path, detail=error.strerror or error) from error


def remove_tree(directory: Path) -> None:
    """Remove a directory tree, if it exists."""
    try:
        shutil.rmtree(directory)
    except FileNotFoundError:
        return
    except OSError as error:
        raise reasons.build_disk_error("removing", directory, error) from error
