"""The object store interface that repositories are built on, and its implementation for a directory.

A store holds write-once objects under slash-separated names. `DirectoryStore` keeps them as files: each is written
to a temporary file, synced, and then hard-linked to its final name. The other implementations are `BucketStore` in
bucket.py and `FileStore` in file_store.py.

This module also defines how objects are named. Format: docs/formats/repository.md.
"""

import contextlib
import ctypes
import errno
import os
import re
import shutil
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple, Protocol

from quiesce.errors import DamagedObject, QuiesceError, RepositoryFull, RepositoryUnusable
from quiesce_core.base.durable_files import AtomicFile, fsync, make_directories
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.base.permissions import LOST_AND_FOUND, explain_denied_access, refuse_root_in_foreign_directory
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES

# A sanity limit: no folder in a repository created by Quiesce contains more objects.
MAX_LISTED_OBJECTS = 1_000_000


class ObjectInfo(NamedTuple):
    """An object in a listing.

    `size` is in bytes. `modified_ms` is the creation time in Unix milliseconds, by the storage's clock. `version`
    changes whenever the object does, and is empty if unknown.
    """

    name: str
    size: int
    modified_ms: int = 0
    version: str = ""


class ObjectStore(Protocol):
    """A store of named objects. Its contents are untrusted.

    Every method may raise RepositoryUnusable. Reads raise FileNotFoundError if the object does not exist, and
    DamagedObject if it is unreadable, is not a regular object, or is too large. A missing permission is not damage.
    Writes to a directory raise WrongUser if this process is root and the directory belongs to another user.
    """

    @property
    def location(self) -> str:
        """The storage location, for display in messages."""

    def to_stored_name(self, name: str) -> str:
        """Return the name under which an object is actually stored. Messages show this name."""

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Create an object atomically and durably. If the name already exists, change nothing and return False.

        Raises:
            RepositoryFull: there is not enough free space.
        """

    def replace(self, name: str, data: bytes) -> None:
        """Overwrite an object atomically and durably. Raises the same errors as `put_if_absent`.

        Other processes may overwrite it concurrently. So use this only if the name determines the content, as for
        a damaged pack, or if a lost update is harmless, as for a standby report.
        """

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        """Return an entire object of at most `limit` bytes. The default is the size limit of sealed JSON."""

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a byte range of an object, truncated at the end of the object."""

    def get_size(self, name: str) -> int:
        """Return the length of an object."""

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order, including damaged ones."""

    def list_folders(self, prefix: str) -> list[str]:
        """Return the names of the folders directly under `prefix/`, which may include empty folders."""

    def list_archived_objects(self, prefix: str) -> set[str]:
        """Return the names of the objects under `prefix/` in an archive storage class, even if they are thawed."""

    def delete(self, name: str) -> None:
        """Delete an object if it exists. In either case, its absence is durable afterwards."""

    def check_initializable(self) -> None:
        """Check that a repository can be created here: the store is empty, and `put_if_absent` never overwrites."""

    def check_writable(self) -> None:
        """Create and delete a probe object. Raises RepositoryUnusable or RepositoryFull if that fails."""

    def remove_stale_temp_files(self, now_s: float) -> None:
        """Remove temporary files left behind by crashed writers. `now_s` is Unix time in seconds."""

    def abort_writes(self) -> None:
        """Discard this process's unfinished writes. Call this before exiting in the middle of a write."""


# The end of the error message for an address that is neither empty nor a repository.
NOT_A_REPOSITORY_HINT = (
    "and is not a repository. If a repository has lost its `format.json`, restore the file from its recovery kit. "
    "To create a new repository, use an empty location"
)
_TEMP_SUFFIX = ".part"
# Must exceed the time to write one object, and the clock skew between machines that share the file system.
TEMP_FILE_GRACE_S = 24 * 3600.0
_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
# A node may keep its log on the same disk, where clients wait for every write. Large objects are therefore written
# in chunks with pauses in between. Without the pauses, writing a pack doubled the clients' p99 latency.
_SYNC_CHUNK_BYTES = 256 << 10
# The chunk size when no clients are waiting. A newly arriving client is delayed by one chunk at most.
_IDLE_SYNC_CHUNK_BYTES = 4 << 20
# The pause after a chunk, as a multiple of its write time. The cap keeps slow disks from getting much slower.
_PAUSE_FACTOR = 3.0
_MAX_PAUSE_S = 0.003
# Errors of link(2) on file systems without hard links.
_NO_HARD_LINK_ERRNOS = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK)
# A valid component of an object name. Files with other names are not objects.
_NAME_COMPONENT = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]*")
# The deepest object names have three folders: changes/CLUSTER/GROUP/….changes
_MAX_FOLDER_DEPTH = 3
_NOFOLLOW_FLAGS = os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC
# Errors that affect a single object. Any other error makes the whole repository unusable.
_DAMAGE_BY_ERRNO = {
    errno.ELOOP: "it is a symbolic link, or its path contains one",
    errno.ENXIO: "it is not a regular file",
    errno.EIO: "the disk reported an I/O error",
}
# Entries that exist in a new file system.
_IGNORED_ENTRIES = frozenset((LOST_AND_FOUND,))
# A little more than the size of a manifest. With less free space, a backup fails before any node is drained.
PROBE_BYTES = 1 << 20
# Deleting data requires writing markers first, which must work even on a full disk. The ballast file reserves
# space for them: enough to list about 15,000 unused objects.
BALLAST_FILE = ".ballast"
_BALLAST_BYTES = 4 << 20
_BALLAST_DISK_SHARE = 1 / 16
# The disk space that a marker needs on top of its size, for whole blocks and new folders.
_MARKER_OVERHEAD_BYTES = 16 << 10
FILE_TIME_RESOLUTION_S = 2.0
_AT_FDCWD = -100
_RENAME_NOREPLACE = 1


class DirectoryStore:
    """An `ObjectStore` in a directory. It is safe for concurrent use by threads and processes.

    `has_waiting_clients` returns whether clients may be waiting for the same disk. If not, large objects are written
    faster.
    """

    def __init__(self, root: Path, has_waiting_clients: Callable[[], bool] = lambda: True) -> None:
        self.root = root
        self._has_waiting_clients = has_waiting_clients
        self._synced_directories: set[Path] = set()
        self._temp_files: set[Path] = set()
        self._lock = threading.Lock()

    @property
    def location(self) -> str:
        """The path of the directory."""
        return str(self.root)

    def to_stored_name(self, name: str) -> str:
        """Return the name unchanged."""
        return name

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Create an object atomically and durably. Return False if the name already exists.

        If the disk is full, the markers that retention needs may use the space reserved by the ballast file.
        """
        refuse_root_in_foreign_directory(self.root, FORMAT)
        folder = name.partition("/")[0]
        if folder in (PACKS, TABLES, CHANGES):
            self._refill_ballast()
        while True:
            try:
                return self._write_object(name, data, overwrite=False)
            except RepositoryFull:
                # Release only what is needed, because whatever filled the disk may take all the space we free.
                if folder not in _PRUNING_FOLDERS or not self._release_ballast(len(data) + _MARKER_OVERHEAD_BYTES):
                    raise

    def _refill_ballast(self) -> None:
        """Grow the ballast to its full size or raise RepositoryFull, so that new data never uses the reserved space."""
        try:
            with self._open_ballast() as (descriptor, size):
                full_size = min(_BALLAST_BYTES, int(shutil.disk_usage(self.root).total * _BALLAST_DISK_SHARE))
                if size < full_size and sys.platform == "linux":
                    os.posix_fallocate(descriptor, 0, full_size)
        except OSError as error:
            # Ignore other errors, so that backups still work on file systems that do not support a ballast.
            if error.errno in _DISK_FULL_ERRNOS:
                raise self._translate_os_error(error, "reserving space for deletions") from error

    def _release_ballast(self, size_bytes: int) -> bool:
        """Free up to `size_bytes` of the ballast. Return False if nothing was left."""
        with contextlib.suppress(OSError), self._open_ballast() as (descriptor, size):
            os.ftruncate(descriptor, max(size - size_bytes, 0))
            os.fsync(descriptor)
            return size > 0
        return False

    @contextlib.contextmanager
    def _open_ballast(self) -> Iterator[tuple[int, int]]:
        """Open or create the ballast, and yield its descriptor and its length."""
        descriptor = os.open(self.root / BALLAST_FILE, _NOFOLLOW_FLAGS | os.O_RDWR | os.O_CREAT, 0o600)
        try:
            if not (size := os.fstat(descriptor).st_size):
                with contextlib.suppress(PermissionError):
                    os.fchmod(descriptor, 0o600 | self._read_group_mode() & 0o060)
            yield descriptor, size
        finally:
            os.close(descriptor)

    def replace(self, name: str, data: bytes) -> None:
        """Atomically and durably overwrite an object."""
        refuse_root_in_foreign_directory(self.root, FORMAT)
        self._write_object(name, data, overwrite=True)

    def _write_object(self, name: str, data: bytes, *, overwrite: bool) -> bool:
        try:
            self._make_directory((self.root / name).parent)
            output = _ObjectFile(self.root, name, overwrite=overwrite)
            with self._lock:
                self._temp_files.add(output.temporary_path)
            try:
                os.fchmod(output.file.fileno(), 0o600 | self._read_group_mode() & 0o060)
                output.write_in_parts(data, self._has_waiting_clients)
                output.publish()
            finally:
                output.discard()
                with self._lock:
                    self._temp_files.discard(output.temporary_path)
        except OSError as error:
            raise self._translate_os_error(error, f"writing {name}", name.rpartition("/")[0]) from error
        return output.is_created

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""
        with self._open_object(name) as (descriptor, size):
            if size > limit:
                raise self._build_damage_error(name, f"it is {size} bytes long, but the limit is {limit}")
            return read_range(descriptor, 0, size)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a byte range of an object, truncated at the end of the object."""
        with self._open_object(name) as (descriptor, size):
            return read_range(descriptor, offset, min(length, size))

    def get_size(self, name: str) -> int:
        """Return the length of an object in bytes."""
        with self._translate_read_errors(name):
            *folders, file_name = self._split_name(name)
            with self._open_nofollow(folders) as descriptor:
                return os.stat(file_name, dir_fd=descriptor, follow_symlinks=False).st_size

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix/` in any order, including damaged ones."""
        with self._translate_read_errors(prefix):
            for count, (name, file_stat) in enumerate(self._walk_files(prefix)):
                if count == MAX_LISTED_OBJECTS:
                    detail = f"{prefix} contains more than {MAX_LISTED_OBJECTS} files"
                    raise RepositoryUnusable(repository=self.location, detail=detail)
                if is_object_name(name):
                    modified_ms = file_stat.st_mtime_ns // 1_000_000
                    yield ObjectInfo(name, file_stat.st_size, modified_ms, _derive_file_version(file_stat))

    def list_folders(self, prefix: str) -> list[str]:
        """Return the names of the folders directly below `prefix/`."""
        with (
            self._translate_read_errors(prefix),
            contextlib.suppress(FileNotFoundError),
            self._open_nofollow(self._split_name(prefix)) as descriptor,
            os.scandir(descriptor) as entries,
        ):
            return [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]
        return []

    def list_archived_objects(self, prefix: str) -> set[str]:  # noqa: ARG002
        """Return an empty set, because a directory has no storage classes."""
        return set()

    def _walk_files(self, folder: str) -> Iterator[tuple[str, os.stat_result]]:
        """Recursively yield (name, stat result) for the files under `folder`."""
        for name, entry in self._scan_folder(folder):
            if entry.is_dir(follow_symlinks=False):
                yield from self._walk_files(name)
            else:
                # The file may have been removed since it was listed.
                with contextlib.suppress(FileNotFoundError), self._translate_read_errors(name):
                    yield name, entry.stat(follow_symlinks=False)

    def _scan_folder(self, folder: str) -> Iterator[tuple[str, os.DirEntry[str]]]:
        """Yield (name, entry) for the files in a folder, and for its subfolders that may contain objects."""
        with (
            contextlib.suppress(FileNotFoundError),
            self._translate_read_errors(folder),
            self._open_nofollow(self._split_name(folder)) as descriptor,
            os.scandir(descriptor) as entries,
        ):
            for entry in entries:
                name = f"{folder}/{entry.name}".lstrip("/")
                is_valid_folder = name.count("/") < _MAX_FOLDER_DEPTH and _NAME_COMPONENT.fullmatch(entry.name)
                if is_valid_folder or not entry.is_dir(follow_symlinks=False):
                    yield name, entry

    def delete(self, name: str) -> None:
        """Durably delete an object, if it exists."""
        refuse_root_in_foreign_directory(self.root, FORMAT)
        *folders, file_name = self._split_name(name)
        try:
            with contextlib.suppress(FileNotFoundError), self._open_nofollow(folders) as descriptor:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(file_name, dir_fd=descriptor)
                # Sync even if the object was already gone, because its deleter may have crashed before syncing.
                os.fsync(descriptor)
            if name.startswith((f"{CHANGES}/", f"{ARCHIVE_ENDS}/")):
                # A group's folder is never reused, so try to remove it. This succeeds once it is empty.
                with contextlib.suppress(OSError), self._open_nofollow(folders[:-1]) as descriptor:
                    os.rmdir(folders[-1], dir_fd=descriptor)
                    self._synced_directories.discard((self.root / name).parent)
            hit_failpoint(f"repository.{name.partition('/')[0]}.deleted")
        except OSError as error:
            raise self._translate_os_error(error, f"removing {name}", "/".join(folders)) from error

    def check_initializable(self) -> None:
        """Check that the directory is empty or missing. Raises RepositoryUnusable otherwise."""
        try:
            names = {entry.name for entry in self.root.iterdir() if not entry.name.startswith(".")}
        except FileNotFoundError:
            return
        except OSError as error:
            raise self._translate_os_error(error, "reading it") from error
        unrelated_names = names - _IGNORED_ENTRIES - {FORMAT, KEYS, MEMBERS}
        # The files may come from another process that has just created the repository, format file first.
        if unrelated_names and not (self.root / FORMAT).exists():
            detail = f"it contains other files {NOT_A_REPOSITORY_HINT}"
            raise RepositoryUnusable(repository=self.location, detail=detail)

    def check_writable(self) -> None:
        """Write a file of PROBE_BYTES and remove it. Raises RepositoryUnusable or RepositoryFull if that fails."""
        refuse_root_in_foreign_directory(self.root, FORMAT)
        # The name matches the other temporary files, so that a leftover is removed with them.
        try:
            with tempfile.NamedTemporaryFile(dir=self.root, prefix=".probe-", suffix=_TEMP_SUFFIX) as file:
                file.write(b"\0" * PROBE_BYTES)
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            raise self._translate_os_error(error, "a test write failed") from error

    def remove_stale_temp_files(self, now_s: float) -> None:
        """Remove temporary files left behind by crashed writers, if they are more than a day old.

        A folder that cannot be cleaned does not stop the work. The first such error is raised at the end.
        """
        refuse_root_in_foreign_directory(self.root, FORMAT)
        errors: list[QuiesceError] = []
        folders = [""]
        while folders:
            try:
                for name, entry in self._scan_folder(folders.pop()):
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(name)
                    elif entry.name.startswith(".") and entry.name.endswith(_TEMP_SUFFIX):
                        self._remove_if_older(name, now_s - TEMP_FILE_GRACE_S)
            except QuiesceError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def _remove_if_older(self, name: str, limit_s: float) -> None:
        path = self.root / name
        try:
            with contextlib.suppress(FileNotFoundError):
                if path.lstat().st_mtime < limit_s:
                    path.unlink()
        except OSError as error:
            raise self._translate_os_error(error, f"removing {name}", name.rpartition("/")[0]) from error

    @contextlib.contextmanager
    def _open_object(self, name: str) -> Iterator[tuple[int, int]]:
        """Open an object, and yield its descriptor and its length."""
        with self._translate_read_errors(name), self._open_nofollow(self._split_name(name)) as descriptor:
            file_stat = os.fstat(descriptor)
            if not stat.S_ISREG(file_stat.st_mode):
                raise self._build_damage_error(name, "it is not a regular file")
            yield descriptor, file_stat.st_size

    def _split_name(self, name: str) -> list[str]:
        parts = name.split("/") if name else []
        if not all(map(_NAME_COMPONENT.fullmatch, parts)):
            raise self._build_damage_error(name, "this is not a valid object name")
        return parts

    @contextlib.contextmanager
    def _open_nofollow(self, components: list[str]) -> Iterator[int]:
        """Open a file or folder under the root for reading, and yield its descriptor.

        The repository's contents are untrusted, so a FIFO must not block us, and a symbolic link must not lead
        outside. Each path component is opened separately, because O_NOFOLLOW applies only to the last one.
        """
        try:
            descriptor = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except FileNotFoundError:
            raise
        except OSError as error:
            raise self._translate_os_error(error, "opening it") from error
        try:
            for component in components:
                parent_descriptor = descriptor
                descriptor = os.open(component, _NOFOLLOW_FLAGS, dir_fd=parent_descriptor)
                os.close(parent_descriptor)
            yield descriptor
        finally:
            os.close(descriptor)

    def abort_writes(self) -> None:
        """Remove the temporary files that this process is writing."""
        with self._lock:
            for temp_path in self._temp_files:
                with contextlib.suppress(OSError):
                    temp_path.unlink(missing_ok=True)

    def _make_directory(self, directory: Path) -> None:
        if directory in self._synced_directories:
            return
        if directory == self.root:
            make_directories(directory, 0o700)
        else:
            self._make_directory(directory.parent)
            with contextlib.suppress(FileExistsError):
                directory.mkdir(mode=0o700)
                directory.chmod(0o700 | self._read_group_mode())
            if directory.is_symlink():
                raise OSError(errno.ELOOP, f"{directory} is a symbolic link")
            # Another process may have created the directory, and may not have synced its name yet.
            fsync(directory.parent)
        self._synced_directories.add(directory)

    def _read_group_mode(self) -> int:
        """Return the group permissions and setgid bit of the root directory, which its contents inherit."""
        return stat.S_IMODE(self.root.stat().st_mode) & 0o2070

    @contextlib.contextmanager
    def _translate_read_errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise
        except OSError as error:
            if error.errno in _DAMAGE_BY_ERRNO:
                raise self._build_damage_error(name, _DAMAGE_BY_ERRNO[error.errno]) from error
            raise self._translate_os_error(error, f"reading {name or 'it'}", name) from error

    def _build_damage_error(self, name: str, detail: str) -> DamagedObject:
        return DamagedObject(object=name, repository=self.location, detail=detail)

    def _translate_os_error(self, error: OSError, operation: str, name: str = "") -> QuiesceError:
        """Return the error for a failed operation on the object or folder `name`, or on the root directory."""
        if error.errno == errno.EACCES:
            remedy = (
                "Check that the file system is mounted, and that the daemons' user owns all files in the repository. "
                "`chown -R` corrects the owner"
            )
            detail = f"{operation}: {explain_denied_access(self.root / name)}. {remedy}"
            return RepositoryUnusable(repository=self.location, detail=detail)
        detail = f"{operation}: {error.strerror or error}"
        if error.errno in _DISK_FULL_ERRNOS:
            return RepositoryFull(repository=self.location, detail=detail)
        return RepositoryUnusable(repository=self.location, detail=detail)


def check_repository_user(address: str) -> None:
    """Raise WrongUser if this process is root, and the repository is a directory that belongs to another user.

    Every write checks this too. Call it first if the refusal would otherwise come late, or after other changes.
    """
    if isinstance(location := parse_repository_address(address), Path):
        refuse_root_in_foreign_directory(location, FORMAT)


def _derive_file_version(file_stat: os.stat_result) -> str:
    """Return a string that changes whenever the file does, or an empty string if the file has just changed.

    File times are coarse, so a second change within the same tick would go unnoticed. Git's index uses the same rule.
    """
    if time.time() - file_stat.st_ctime < FILE_TIME_RESOLUTION_S:
        return ""
    return f"{file_stat.st_ino}-{file_stat.st_ctime_ns}"


def read_range(descriptor: int, offset: int, length: int) -> bytes:
    """Read a byte range from an open file, truncated at the end of the file."""
    chunks = []
    while length and (chunk := os.pread(descriptor, length, offset)):
        chunks.append(chunk)
        offset += len(chunk)
        length -= len(chunk)
    return chunks[0] if len(chunks) == 1 else b"".join(chunks)


class _ObjectFile(AtomicFile):
    """An object file being written. After `publish`, `is_created` is False if another writer created it first."""

    def __init__(self, root: Path, name: str, *, overwrite: bool) -> None:
        path = root / name
        super().__init__(path, f".{path.name}.{os.getpid()}-{os.urandom(4).hex()}{_TEMP_SUFFIX}", 0o600)
        self._folder = name.partition("/")[0]
        self._overwrite = overwrite
        self.is_created = False

    def write_in_parts(self, data: bytes, has_waiting_clients: Callable[[], bool]) -> None:
        """Write the data in synced chunks, pausing in between while clients wait. `publish` syncs the last chunk."""
        remaining = memoryview(data)
        while remaining:
            started_s = time.perf_counter()
            chunk_bytes = _SYNC_CHUNK_BYTES if has_waiting_clients() else _IDLE_SYNC_CHUNK_BYTES
            written_bytes = os.write(self.file.fileno(), remaining[:chunk_bytes])
            remaining = remaining[written_bytes:]
            if remaining:
                os.fsync(self.file.fileno())
                if has_waiting_clients():
                    # Pause, because the syncs of the Raft log would otherwise queue behind ours.
                    time.sleep(min((time.perf_counter() - started_s) * _PAUSE_FACTOR, _MAX_PAUSE_S))

    def _rename(self) -> None:
        if sys.platform == "linux":
            # This machine may serve clients, and needs its page cache for them.
            os.posix_fadvise(self.file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        hit_failpoint(f"repository.{self._folder}.written")
        try:
            if self._overwrite:
                super()._rename()
            else:
                self._rename_if_absent()
            self.is_created = True
        except FileExistsError:
            # `publish` still syncs the directory, because the other writer may not have made its entry durable yet.
            self.discard()
        hit_failpoint(f"repository.{self._folder}.named")

    def _rename_if_absent(self) -> None:
        try:
            self._rename_by_link()
        except OSError as error:
            if error.errno not in _NO_HARD_LINK_ERRNOS:
                raise
            libc = ctypes.CDLL(None, use_errno=True)
            if libc.renameat2(_AT_FDCWD, bytes(self.temporary_path), _AT_FDCWD, bytes(self.path), _RENAME_NOREPLACE):
                code = ctypes.get_errno()
                detail = (
                    f"{os.strerror(code)} (the file system supports neither hard links nor non-overwriting renames)"
                )
                # For EEXIST, this is a FileExistsError.
                raise OSError(code, detail) from error


def is_object_name(name: str) -> bool:
    """Return whether `name` is a valid object name."""
    return all(map(_NAME_COMPONENT.fullmatch, name.split("/")))


FORMAT = "format.json"
# Only in encrypted repositories. Written before the format file.
KEYS = "keys"
SNAPSHOTS = "snapshots"
PACKS = "packs"
TABLES = "tables"
# Archives: change files, group summaries, and markers for where each archive starts and ends. See archive_format.py.
CHANGES = "changes"
SUMMARIES = "summaries"
ARCHIVE_STARTS = "starts"
ARCHIVE_ENDS = "ends"
# Which standby has replaced a primary: see promotions.py.
PROMOTIONS = "promotions"
# The progress reports of standbys: see standby_reports.py.
STANDBYS = "standbys"
# The nodes that were added to a cluster with a single initial member: see `MembersMarker` in markers.py.
# This folder may be written before the repository is created.
MEMBERS = "members"
# Drill records. The folder is named after their purpose: they show whether a snapshot is verified.
DRILLS = "verified"
# The markers through which processes coordinate: see markers.py.
PINS = "pins"
BASELINES = "baselines"
# What each label and restore point has stood for: see name_uses.py.
NAMES = "names"
WRITERS = "writers"
CLAIMS = "claims"
DELETE_INTENTS = "removals"
TOMBSTONES = "deletions"
GARBAGE = "garbage"
SWEEPS = "sweeps"
# Where the last repository check stopped.
CHECKS = "checks"
# The markers for damaged objects.
DAMAGED = "damaged"
# The receipts of recovery kits: see recovery_kit.py.
KITS = "kits"
# The markers that retention must write before it can free any space. They may use the ballast.
_PRUNING_FOLDERS = (DELETE_INTENTS, TOMBSTONES, GARBAGE, SWEEPS, ARCHIVE_STARTS, PINS, BASELINES, NAMES)
_MANIFEST_SUFFIX = ".manifest"
_PACK_SUFFIX = ".pack"
_TABLE_SUFFIX = ".table"
_USER_TABLE_SUFFIX = ".users"
# For a table that the accounts key encrypts. With the same suffix, a forged manifest could make a repair fetch
# plaintext hashes from an encrypted copy, and version 0.7.0 would collect the table as garbage.
_ENCRYPTED_USER_TABLE_SUFFIX = ".encrypted-users"
_DRILL_SUFFIX = ".drill"


def format_pack_name(digest: str) -> str:
    """Return the name of a pack."""
    return f"{PACKS}/{digest[:2]}/{digest}{_PACK_SUFFIX}"


def format_table_name(digest: str) -> str:
    """Return the name of a page table."""
    return f"{TABLES}/{digest[:2]}/{digest}{_TABLE_SUFFIX}"


def format_user_table_name(digest: str, *, has_accounts_key: bool) -> str:
    """Return the name of a user table."""
    suffix = _ENCRYPTED_USER_TABLE_SUFFIX if has_accounts_key else _USER_TABLE_SUFFIX
    return f"{TABLES}/{digest[:2]}/{digest}{suffix}"


def format_manifest_name(snapshot_id: str) -> str:
    """Return the name of a snapshot's manifest."""
    return f"{SNAPSHOTS}/{snapshot_id}{_MANIFEST_SUFFIX}"


def parse_manifest_name(name: str) -> str | None:
    """Return the snapshot id in the name of a manifest, None for any other name."""
    file_name = name.removeprefix(f"{SNAPSHOTS}/")
    if not file_name.endswith(_MANIFEST_SUFFIX) or "/" in file_name:
        return None
    return file_name.removesuffix(_MANIFEST_SUFFIX)


def parse_pack_name(name: str) -> str | None:
    """Return the digest in the name of a pack, None for any other name."""
    digest = name.rpartition("/")[2].removesuffix(_PACK_SUFFIX)
    return digest if name == format_pack_name(digest) else None


def format_drill_name(snapshot_id: str, end_timestamp: str, drill_id: str) -> str:
    """Return the name of a drill record. It begins with `end_timestamp`, so a snapshot's records sort by time."""
    return f"{DRILLS}/{snapshot_id}/{end_timestamp}-{drill_id}{_DRILL_SUFFIX}"


def parse_drill_snapshot_id(name: str) -> str | None:
    """Return the snapshot id in the name of a drill's record, None for any other name."""
    parts = name.split("/")
    return parts[1] if len(parts) == 3 and parts[0] == DRILLS and name.endswith(_DRILL_SUFFIX) else None


def parse_content_digest(name: str) -> str | None:
    """Return the digest in the name of a pack or of a table, None for any other name."""
    digest = name.rpartition("/")[2].partition(".")[0]
    if name in (format_pack_name(digest), format_table_name(digest)):
        return digest
    has_accounts_key = name.endswith(_ENCRYPTED_USER_TABLE_SUFFIX)
    return digest if name == format_user_table_name(digest, has_accounts_key=has_accounts_key) else None
