"""The storage that a repository needs: whole objects that are written once, under names with `/`.

`DirectoryStore` keeps them as files. Each is written to a temporary file, synced, and then linked to its name.
`BucketStore` in bucket.py keeps them in a bucket.

The names of the objects are here too. Format: docs/formats/repository.md.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import re
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple, Protocol

from quiesce.durable_files import fsync
from quiesce.errors import DamagedObject, QuiesceError, RepositoryFull, RepositoryUnusable
from quiesce.failpoints import reach
from quiesce.snapshot.containers import SEALED_BYTES

# A folder with more objects does not belong to a repository that this software created.
LISTED_OBJECTS = 1_000_000


class ObjectInfo(NamedTuple):
    """An object in a listing.

    `size` is in bytes. `modified_ms` is the time of its creation in Unix milliseconds, on the clock of the storage.
    `version` changes whenever the object does; empty: unknown.
    """

    name: str
    size: int
    modified_ms: int = 0
    version: str = ""


class ObjectStore(Protocol):
    """A storage for objects. Its contents are not trusted.

    Every method may raise RepositoryUnusable. The methods that read raise FileNotFoundError if the object does not
    exist. They raise DamagedObject if it cannot be read, is not a regular object, or is too long.
    """

    @property
    def location(self) -> str:
        """The location of the storage, as messages show it to users."""

    def stored_name(self, name: str) -> str:
        """Return the name that an object has in the storage, as messages show it to users."""

    def put_new(self, name: str, data: bytes) -> bool:
        """Store a whole object durably, or nothing. Return False, without any change, if the name is taken.

        Raises:
            RepositoryFull: there is not enough free space.
        """

    def replace(self, name: str, data: bytes) -> None:
        """Store a whole object durably in the place of a damaged one. At any time, one of the two exists.

        Use this only if the name determines the content, as for packs. Other processes may do the same at this moment.
        It raises the errors of `put_new`.
        """

    def get(self, name: str, limit: int = SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes. The default is for sealed JSON."""

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a part of an object. It is shorter if the object ends earlier."""

    def size(self, name: str) -> int:
        """Return the length of an object."""

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order, including damaged ones."""

    def delete(self, name: str) -> None:
        """Remove an object durably. It is no error if it does not exist. Its absence is then durable, too."""

    def check_empty(self) -> None:
        """Check that a new repository can begin here. Raises RepositoryUnusable if there is anything else."""

    def check_writable(self) -> None:
        """Write something and remove it. Raises RepositoryUnusable or RepositoryFull if that fails."""

    def clean(self, now_s: float) -> None:
        """Remove the files that dead writers have left. `now_s` is Unix time in seconds."""

    def abandon(self) -> None:
        """Remove what this process is writing. Call this before the process ends in the middle of a write."""


# The end of the error for an address that is neither empty nor a repository.
NO_FORMAT = (
    "and is not a repository. If a repository has lost its `format.json`, put your copy of it back. "
    "A new repository needs an empty address"
)
_PART = ".part"
# Longer than the upload of one object, and than the difference between the clocks of machines that share a file system.
PART_GRACE_S = 24 * 3600.0
_FULL = (errno.ENOSPC, errno.EDQUOT)
# A node may write its log to the same disk, and each of its clients waits for that. So a large object is written in
# parts with pauses. Without them, the p99 latency of clients doubled during the upload of a pack.
_SYNCED_BYTES = 256 << 10
# The pause after a part, relative to the time for the part. The limit keeps slow disks from getting much slower.
_PAUSE, _LONGEST_PAUSE_S = 3.0, 0.003
# Errors of link(2) on file systems without hard links.
_NO_LINKS = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK)
# Each part of an object's name. Other files in a repository are not objects.
_PART_OF_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]*")
# The maximum number of folders in the name of an object: packs/ab/….pack
_FOLDERS = 2
_INSIDE = os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC
# Errors that concern one object; after any other, the whole repository counts as unusable.
_DAMAGE = {
    errno.ELOOP: "it is a symbolic link, or lies behind one",
    errno.ENXIO: "it is not a regular file",
    errno.EACCES: "this user may not read it",
    errno.EIO: "the disk cannot read it",
}
# Entries that exist in a new file system.
_FOREIGN_BUT_HARMLESS = frozenset(("lost+found",))
# A little more than the size of a manifest. With less free space, a backup fails before any node is drained.
PROBE_BYTES = 1 << 20
_AT_FDCWD = -100
_RENAME_NOREPLACE = 1


class DirectoryStore:
    """The storage in one directory. Many processes and threads may write to it at the same time.

    `clients_wait` returns whether clients may be waiting for the same disk. If not, large objects are written faster.
    """

    def __init__(self, root: Path, clients_wait: Callable[[], bool] = lambda: True) -> None:
        self.root = root
        self._clients_wait = clients_wait
        self._durable: set[Path] = set()
        self._parts: set[Path] = set()
        self._lock = threading.Lock()

    @property
    def location(self) -> str:
        """The path of the directory."""
        return str(self.root)

    def stored_name(self, name: str) -> str:
        """Return the name."""
        return name

    def put_new(self, name: str, data: bytes) -> bool:
        """Write an object durably. Return False if the name is taken. Readers never see a part of an object."""
        return self._put(name, data, _move_new)

    def replace(self, name: str, data: bytes) -> None:
        """Write an object durably in the place of a damaged one."""
        self._put(name, data, _move_over)

    def _put(self, name: str, data: bytes, move: Callable[[Path, Path], bool]) -> bool:
        path = self.root / name
        part = path.parent / f".{path.name}.{os.getpid()}-{os.urandom(4).hex()}{_PART}"
        try:
            self._make_directory(path.parent)
            with self._lock:
                self._parts.add(part)
            try:
                _write_durably(part, data, 0o600 | self._group_rights() & 0o060, self._clients_wait)
                reach(f"repository.{name.partition('/')[0]}.written")
                created = move(part, path)
                reach(f"repository.{name.partition('/')[0]}.named")
            finally:
                part.unlink(missing_ok=True)
                with self._lock:
                    self._parts.discard(part)
            # Sync the directory even if another writer was first: its object counts only once its name is on disk.
            fsync(path.parent)
        except OSError as error:
            raise self._unusable(error, f"writing {name}") from error
        return created

    def get(self, name: str, limit: int = SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""
        with self._object(name) as (descriptor, size):
            if size > limit:
                raise self._damaged(name, f"it is {size} bytes long, more than {limit}")
            return _read(descriptor, 0, size)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a part of an object. It is shorter if the object ends earlier."""
        with self._object(name) as (descriptor, size):
            return _read(descriptor, offset, min(length, size))

    def size(self, name: str) -> int:
        """Return the length of an object in bytes."""
        with self._reading(name):
            *folders, last = self._split(name)
            with self._opened(folders) as descriptor:
                return os.stat(last, dir_fd=descriptor, follow_symlinks=False).st_size

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order, including damaged ones."""
        with self._reading(prefix):
            for count, (name, found) in enumerate(self._files(prefix)):
                if count == LISTED_OBJECTS:
                    detail = f"{prefix} contains more than {LISTED_OBJECTS} files"
                    raise RepositoryUnusable(repository=self.location, detail=detail)
                if is_name(name):
                    yield ObjectInfo(name, found.st_size, found.st_mtime_ns // 1_000_000)

    def _files(self, folder: str) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the names and states of all files below a folder."""
        with (
            contextlib.suppress(FileNotFoundError),
            self._opened(self._split(folder)) as descriptor,
            os.scandir(descriptor) as entries,
        ):
            for entry in entries:
                name = f"{folder}/{entry.name}".lstrip("/")
                if not entry.is_dir(follow_symlinks=False):
                    # The file may have been removed since it was listed.
                    with contextlib.suppress(FileNotFoundError):
                        yield name, entry.stat(follow_symlinks=False)
                elif name.count("/") < _FOLDERS and _PART_OF_NAME.fullmatch(entry.name):
                    yield from self._files(name)

    def delete(self, name: str) -> None:
        """Remove an object durably. It is no error if it does not exist."""
        *folders, last = self._split(name)
        try:
            with contextlib.suppress(FileNotFoundError), self._opened(folders) as descriptor:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(last, dir_fd=descriptor)
                # Sync the directory even if the object was gone: the process that removed it may have died before this.
                os.fsync(descriptor)
            reach(f"repository.{name.partition('/')[0]}.deleted")
        except OSError as error:
            raise self._unusable(error, f"removing {name}") from error

    def check_empty(self) -> None:
        """Check that the directory is empty or missing. Raises RepositoryUnusable otherwise."""
        try:
            names = {entry.name for entry in self.root.iterdir() if not entry.name.startswith(".")}
        except FileNotFoundError:
            return
        except OSError as error:
            raise self._unusable(error, "reading it") from error
        # Another process may be creating the repository at this moment. It writes the format file first.
        if names - _FOREIGN_BUT_HARMLESS - {FORMAT, KEYS} and not (self.root / FORMAT).exists():
            raise RepositoryUnusable(repository=self.location, detail=f"it holds other files {NO_FORMAT}")

    def check_writable(self) -> None:
        """Write a file of PROBE_BYTES and remove it. Raises RepositoryUnusable or RepositoryFull if that fails."""
        # The name matches the other temporary files, so that a leftover is removed with them.
        try:
            with tempfile.NamedTemporaryFile(dir=self.root, prefix=".probe-", suffix=_PART) as file:
                file.write(b"\0" * PROBE_BYTES)
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            raise self._unusable(error, "a trial write failed") from error

    def clean(self, now_s: float) -> None:
        """Remove the temporary files of dead writers. Files younger than a day stay."""
        with self._reading("parts"):
            for name, found in self._files(""):
                last = name.rpartition("/")[2]
                if last.startswith(".") and last.endswith(_PART) and found.st_mtime < now_s - PART_GRACE_S:
                    (self.root / name).unlink(missing_ok=True)

    @contextlib.contextmanager
    def _object(self, name: str) -> Iterator[tuple[int, int]]:
        """Open an object, and yield its descriptor and its length."""
        with self._reading(name), self._opened(self._split(name)) as descriptor:
            found = os.fstat(descriptor)
            if not stat.S_ISREG(found.st_mode):
                raise self._damaged(name, "it is not a regular file")
            yield descriptor, found.st_size

    def _split(self, name: str) -> list[str]:
        parts = name.split("/") if name else []
        if not all(map(_PART_OF_NAME.fullmatch, parts)):
            raise self._damaged(name, "this is not the name of an object")
        return parts

    @contextlib.contextmanager
    def _opened(self, parts: list[str]) -> Iterator[int]:
        """Open a file or a folder for reading, given the parts of its name.

        The contents of a repository are not trusted: a FIFO must not block, and no symbolic link may lead out of the
        repository. So each part of the name is opened separately.
        """
        try:
            descriptor = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except FileNotFoundError:
            raise
        except OSError as error:
            raise self._unusable(error, "opening it") from error
        try:
            for part in parts:
                outer, descriptor = descriptor, os.open(part, _INSIDE, dir_fd=descriptor)
                os.close(outer)
            yield descriptor
        finally:
            os.close(descriptor)

    def abandon(self) -> None:
        """Remove the temporary files that this process is writing."""
        with self._lock:
            for part in self._parts:
                with contextlib.suppress(OSError):
                    part.unlink(missing_ok=True)

    def _make_directory(self, directory: Path) -> None:
        if directory in self._durable:
            return
        if directory == self.root:
            _make_with_parents(directory)
        else:
            self._make_directory(directory.parent)
            with contextlib.suppress(FileExistsError):
                directory.mkdir(mode=0o700)
                directory.chmod(0o700 | self._group_rights())
            if directory.is_symlink():
                raise OSError(errno.ELOOP, f"{directory} is a symbolic link")
            # Another process may have created the directory, and may not have synced its name yet.
            fsync(directory.parent)
        self._durable.add(directory)

    def _group_rights(self) -> int:
        """Return the rights that the directory of the repository gives to its group. All its contents get them, too."""
        return stat.S_IMODE(self.root.stat().st_mode) & 0o2070

    @contextlib.contextmanager
    def _reading(self, name: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise
        except OSError as error:
            if error.errno in _DAMAGE:
                raise self._damaged(name, _DAMAGE[error.errno]) from error
            raise self._unusable(error, f"reading {name}") from error

    def _damaged(self, name: str, detail: str) -> DamagedObject:
        return DamagedObject(object=name, repository=self.location, detail=detail)

    def _unusable(self, error: OSError, doing: str) -> QuiesceError:
        detail = f"{doing}: {error.strerror or error}"
        if error.errno in _FULL:
            return RepositoryFull(repository=self.location, detail=detail)
        return RepositoryUnusable(repository=self.location, detail=detail)


def _read(descriptor: int, offset: int, length: int) -> bytes:
    parts = []
    while length and (part := os.pread(descriptor, length, offset)):
        parts.append(part)
        offset, length = offset + len(part), length - len(part)
    return parts[0] if len(parts) == 1 else b"".join(parts)


def _write_durably(path: Path, data: bytes, mode: int, clients_wait: Callable[[], bool]) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        os.fchmod(descriptor, mode)
        view = memoryview(data)
        while view:
            began = time.perf_counter()
            view = view[os.write(descriptor, view[:_SYNCED_BYTES]) :]
            os.fsync(descriptor)
            if view and clients_wait():
                time.sleep(min((time.perf_counter() - began) * _PAUSE, _LONGEST_PAUSE_S))
        if sys.platform == "linux":
            # This machine may serve clients, and needs its page cache for them.
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)


def _move_new(part: Path, path: Path) -> bool:
    """Rename `part` to `path` unless `path` exists. rename(2) alone would overwrite it."""
    try:
        os.link(part, path)
    except FileExistsError:
        return False
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        return _rename_new(part, path)
    return True


def _move_over(part: Path, path: Path) -> bool:
    part.replace(path)
    return True


def _rename_new(part: Path, path: Path) -> bool:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(_AT_FDCWD, os.fsencode(part), _AT_FDCWD, os.fsencode(path), _RENAME_NOREPLACE) == 0:
        return True
    code = ctypes.get_errno()
    if code == errno.EEXIST:
        return False
    raise OSError(code, f"{os.strerror(code)} (neither hard links nor renames that do not overwrite)")


def _make_with_parents(directory: Path) -> None:
    if directory.is_dir():
        return
    _make_with_parents(directory.parent)
    directory.mkdir(mode=0o700, exist_ok=True)
    fsync(directory.parent)


def is_name(name: str) -> bool:
    """Return whether `name` can be the name of an object."""
    return all(map(_PART_OF_NAME.fullmatch, name.split("/")))


FORMAT = "format.json"
# Only in encrypted repositories. Written before the format file.
KEYS = "keys"
SNAPSHOTS = "snapshots"
PACKS = "packs"
TABLES = "tables"
# Drill records. The folder is named after their purpose: they show whether a snapshot is verified.
DRILLS = "verified"
# Notes by which the processes that use a repository coordinate their work.
PINS = "pins"
WRITERS = "writers"
CLAIMS = "claims"
REMOVALS = "removals"
DELETIONS = "deletions"
GARBAGE = "garbage"
SWEEPS = "sweeps"
# How far the checks of the repository have read, and the damaged packs that they have found.
CHECKS = "checks"
DAMAGED = "damaged"
_MANIFEST = ".manifest"
_PACK = ".pack"
_TABLE = ".table"
_DRILL = ".drill"


def pack(digest: str) -> str:
    """Return the name of a pack."""
    return f"{PACKS}/{digest[:2]}/{digest}{_PACK}"


def table(digest: str) -> str:
    """Return the name of a page table."""
    return f"{TABLES}/{digest[:2]}/{digest}{_TABLE}"


def manifest(snapshot_id: str) -> str:
    """Return the name of a snapshot's manifest."""
    return f"{SNAPSHOTS}/{snapshot_id}{_MANIFEST}"


def snapshot_of(name: str) -> str | None:
    """Return the snapshot id in the name of a manifest, None for any other name."""
    id_and_end = name.removeprefix(f"{SNAPSHOTS}/")
    if not id_and_end.endswith(_MANIFEST) or "/" in id_and_end:
        return None
    return id_and_end.removesuffix(_MANIFEST)


def pack_of(name: str) -> str | None:
    """Return the digest in the name of a pack, None for any other name."""
    digest = name.rpartition("/")[2].removesuffix(_PACK)
    return digest if name == pack(digest) else None


def drill(snapshot_id: str, ended: str, drill_id: str) -> str:
    """Return the name of a drill record. It begins with `ended`, so the names of a snapshot's records sort by time."""
    return f"{DRILLS}/{snapshot_id}/{ended}-{drill_id}{_DRILL}"


def drilled_snapshot(name: str) -> str | None:
    """Return the snapshot id in the name of a drill's record, None for any other name."""
    parts = name.split("/")
    return parts[1] if len(parts) == 3 and parts[0] == DRILLS and name.endswith(_DRILL) else None


def content_digest(name: str) -> str | None:
    """Return the digest in the name of a pack or of a page table, None for any other name."""
    digest = name.rpartition("/")[2].partition(".")[0]
    return digest if name in (pack(digest), table(digest)) else None
