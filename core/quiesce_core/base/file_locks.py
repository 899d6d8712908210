"""Locks that keep two processes from using the same file or directory.

A lock is released when its descriptor is closed or the process exits, even if it is killed. Child processes do not
inherit it.
"""

import fcntl
import os
from pathlib import Path

from quiesce.errors import DirectoryInUse, FileUnusable
from quiesce_core.base.permissions import refuse_root_in_foreign_directory


def lock_file(path: Path, mode: int = 0o644) -> int:
    """Open or create a file for writing, lock it without blocking, and return the descriptor.

    Raises:
        BlockingIOError: the lock is held by another process, or by another descriptor in this process.
        OSError: the file cannot be opened or locked.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, mode)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def lock_directory(directory: Path, lock_name: str) -> int:
    """Lock the file `lock_name` in an existing directory. Return the descriptor.

    Raises:
        DirectoryInUse: another process holds the lock.
        WrongUser: this process is root, and the directory belongs to another user.
        OSError: the file cannot be created.
    """
    refuse_root_in_foreign_directory(directory, lock_name)
    try:
        return lock_file(directory / lock_name)
    except BlockingIOError:
        raise DirectoryInUse(path=directory, lock=directory / lock_name) from None


def lock_private_directory(directory: Path, lock_name: str) -> int:
    """Create a directory for temporary files that only this user may read, and lock it like `lock_directory`.

    Raises:
        DirectoryInUse: another process holds the lock.
        FileUnusable: the directory cannot be created, or belongs to another user.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        # If other users can write to the parent, one of them may have created the directory to read our data.
        if directory.lstat().st_uid != os.geteuid() or directory.is_symlink():
            raise FileUnusable(file=directory, detail="it belongs to another user")
        return lock_directory(directory, lock_name)
    except OSError as error:
        raise FileUnusable(file=directory, detail=error.strerror or error) from error
