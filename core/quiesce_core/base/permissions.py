"""File ownership and permissions in repositories and data directories.

These files are private to the daemons' user, so operators reach for `sudo`. But whatever root creates there is then
closed to the daemons. `refuse_root_in_foreign_directory` prevents that, and the other functions find and explain it.
"""

import contextlib
import errno
import os
import pwd
import stat
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path

from quiesce.errors import WrongUser

# File systems create this directory for root at a mount point.
LOST_AND_FOUND = "lost+found"


def refuse_root_in_foreign_directory(directory: Path, marker_name: str) -> None:
    """Raise WrongUser if this process is root, and the directory is in use by another user. Call this before writing.

    The owner of the file `marker_name` counts too, because a shared directory or a Kubernetes volume belongs to root.
    """
    if os.geteuid() != 0:
        return
    for path in (directory, directory / marker_name):
        try:
            owner = path.stat().st_uid
        except OSError:
            # The directory is new, or the caller's own access will report the problem.
            return
        if owner != 0 and not _is_root_harmless(directory, owner):
            raise WrongUser(path=directory, owner=lookup_user_name(owner), sudo_user=_format_sudo_user(owner))


def _is_root_harmless(directory: Path, owner: int) -> bool:
    """Return whether root cannot create files in a directory that `owner` would not own.

    FAT, CIFS and NFS with `root_squash` assign the owner themselves. The test file has no name where that is possible.
    """
    try:
        with tempfile.TemporaryFile(dir=directory, prefix=".") as file:
            return os.fstat(file.fileno()).st_uid == owner
    except OSError as error:
        return error.errno == errno.EROFS


def _format_sudo_user(uid: int) -> str:
    # sudo expects `#` before a numeric id.
    name = lookup_user_name(uid)
    return f"#{uid}" if name == str(uid) else name


def lookup_user_name(uid: int) -> str:
    """Return a user's name, or the number if it has no account."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def describe_ownership(path: Path) -> str:
    """Return a phrase such as `/backups/checks belongs to root and has mode 700`. Raises OSError."""
    file_stat = path.stat()
    return f"{path} belongs to {lookup_user_name(file_stat.st_uid)} and has mode {stat.S_IMODE(file_stat.st_mode):03o}"


def explain_denied_access(path: Path) -> str:
    """Explain a PermissionError for `path`. The cause is the path itself, or the last parent that can be examined."""
    denial = f"Permission denied for user {lookup_user_name(os.geteuid())}"
    for candidate in (path, *path.parents):
        with contextlib.suppress(OSError):
            return f"{denial}: {describe_ownership(candidate)}"
    return f"{denial}: {path}"


def walk_tree(directory: Path, ignored_names: Collection[str] = ()) -> Iterator[Path]:
    """Yield a directory and everything in it, parents first. Symbolic links are not followed.

    This skips the contents of unreadable directories, and the top-level directories that are in `ignored_names` or
    belong to the file system, such as `lost+found` and `.snapshot`.
    """
    yield directory
    for parent, folders, files in os.walk(directory):
        if parent == str(directory):
            folders[:] = [name for name in folders if name not in (LOST_AND_FOUND, *ignored_names) and name[0] != "."]
        folders.sort()
        yield from (Path(parent, name) for name in (*folders, *sorted(files)))
