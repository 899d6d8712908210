"""Stores the files of a Parquet export in a directory or a bucket, so that an unfinished export never looks complete.

A bucket cannot publish several objects atomically, and most readers ignore a manifest and simply read `*.parquet`.
So while a dataset is being written, its directory contains a marker, `INCOMPLETE-<export id>.parquet`, next to its
data files ("parts"). The marker guards the parts: it is not valid Parquet, so these readers fail.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

from quiesce.errors import FileExists, FileUnusable, RepositoryFull, RepositoryUnusable
from quiesce_core.base.durable_files import build_write_error, fsync, make_directories, write_user_file
from quiesce_core.base.paths import Bucket

if TYPE_CHECKING:
    from quiesce_core.repository.storage.bucket import BucketStore

MANIFEST = "_manifest.json"
# Other programs use the same file name, so Quiesce recognizes its own manifest by the first bytes.
_MANIFEST_START = re.compile(rb'{\s*"format": \d+,\s*"database": ')
_MANIFEST_START_BYTES = 64
_MARKER_TEXT = b"This export is not complete. Quiesce is still writing it, or was interrupted.\n"
# The marker sorts before the parts, so it also stops a reader that needs only the first file.
_EXPORT_FILE = re.compile(r"[\w-]+/(INCOMPLETE|part-\d+)-[0-9a-f]{12}\.parquet", re.ASCII)
PARALLEL_REQUESTS = 16


class _Directory:
    """Implements the `BucketStore` methods that an export needs, for a local directory.

    A new directory is open only to its owner. The files follow the umask, so a directory can be prepared for sharing.
    """

    def __init__(self, root: Path) -> None:
        self._root = root

    def list_names(self) -> Iterator[str]:
        def raise_unless_missing(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError):
                raise error

        for directory, subdirectories, files in os.walk(self._root, onerror=raise_unless_missing):
            subdirectories[:] = [name for name in subdirectories if not name.startswith(".") and name != "lost+found"]
            links = [name for name in subdirectories if Path(directory, name).is_symlink()]
            for name in (*files, *links):
                if not name.startswith("."):
                    yield Path(directory, name).relative_to(self._root).as_posix()

    def replace(self, name: str, data: bytes) -> None:
        path = self._root / name
        make_directories(self._root, 0o700)
        make_directories(path.parent)
        if name == MANIFEST:
            write_user_file(path, data, replace=True)
            return
        # No temporary file is needed: the marker guards a truncated file, and the next export deletes it.
        path.write_bytes(data)
        for synced in (path, path.parent, self._root):
            fsync(synced)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        with (self._root / name).open("rb") as file:
            return os.pread(file.fileno(), length, offset)

    def get_size(self, name: str) -> int:
        return (self._root / name).stat().st_size

    def delete(self, name: str) -> None:
        path = self._root / name
        with contextlib.suppress(FileNotFoundError):
            path.unlink()
            fsync(path.parent)
        if name != MANIFEST:
            # This fails until the last file is gone.
            with contextlib.suppress(OSError):
                path.parent.rmdir()


class ExportDestination:
    """The target directory or bucket of an export. Call `begin`, then `store_part` for each file, then `publish`.

    Calling `begin` again restarts the export. All methods block, and raise FileUnusable if the storage fails.

    Raises:
        FileExists: the location already contains an export, and `overwrite` is not set.
        FileUnusable: the location contains files that are not part of an export. Such files are never deleted.
    """

    def __init__(self, location: Path | Bucket, *, overwrite: bool) -> None:
        """Open the location, and check that an export may be written there. Nothing is modified yet."""
        self.location = location
        self._list_names: Callable[[], Iterable[str]]
        if isinstance(location, Path):
            if os.path.isfile(location):  # noqa: PTH113 - `Path.is_file` raises if permission is denied
                raise FileUnusable(file=location, detail="it is a file, but a Parquet export is a directory of files")
            directory = _Directory(location)
            self._store: _Directory | BucketStore = directory
            self._list_names = directory.list_names
        elif location.bucket_time:
            raise FileUnusable(file=location, detail="past versions of a bucket are read-only. Remove `bucket-time`")
        else:
            # Imported here, because the object storage libraries are slow to load.
            from quiesce_core.repository.storage.bucket import BucketStore

            self._store = bucket = BucketStore(location)
            self._list_names = lambda: (info.name for info in bucket.list_objects(""))

        self._may_overwrite = overwrite
        # Set when the export begins.
        self._export_id = ""
        # The names of the Parquet files and marker files that this export has stored.
        self._names: set[str] = set()
        # Fail before the scan starts if the location contains unrelated files, or an export that we may not overwrite.
        self._list_older_export()

    def begin(self, directories: Collection[str]) -> None:
        """Mark these dataset directories as incomplete, and delete the previous export, if there is one."""
        older_names = self._list_older_export()
        self._may_overwrite = True
        self._export_id = secrets.token_hex(6)
        older_parts = older_names - {MANIFEST}
        marked = {*directories, *map(_get_directory, older_parts)}
        self._names = set(map(self._name_marker, marked))
        with self._translate_errors():
            if MANIFEST in older_names:
                self._store.delete(MANIFEST)
            # Write the markers before deleting parts, so that a dataset without a marker is always intact.
            self._write_markers(older_parts)
            _run_parallel(self._store.delete, older_parts)

    def _write_markers(self, older_names: set[str]) -> None:
        """Write all markers. If the disk is full, delete old parts that a marker already guards, and retry."""
        # Mark the old datasets first. The marker of a new dataset could take the last free block without making
        # any old part safe to delete.
        older_dataset_markers = {self._name_marker(_get_directory(name)) for name in older_names}
        while True:
            try:
                for names in (older_dataset_markers, self._names - older_dataset_markers):
                    _run_parallel(lambda name: self._store.replace(name, _MARKER_TEXT), names)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                guarded_parts = self._list_guarded_parts() & older_names
                if not guarded_parts:
                    raise
                _run_parallel(self._store.delete, guarded_parts)
            else:
                return

    def _list_guarded_parts(self) -> set[str]:
        """Return the parts whose directory contains a marker that makes readers fail."""
        names = set(self._list_names())
        markers = {name for name in names if "/INCOMPLETE-" in name}
        # An empty marker guards nothing, because Spark ignores empty files.
        directories = {_get_directory(name) for name in markers if self._store.get_size(name)}
        return {name for name in names - markers if _get_directory(name) in directories}

    def store_part(self, directory: str, number: int, content: bytes) -> str:
        """Store one Parquet file of a dataset, and return its path relative to the location."""
        # The name includes the export id, so that a reader that listed an older export never reads a newer file.
        name = f"{directory}/part-{number:05}-{self._export_id}.parquet"
        with self._translate_errors():
            self._store.replace(name, content)
            self._names.add(name)
            try:
                self._store.get_size(self._name_marker(directory))
            except FileNotFoundError:
                # Another process deleted our marker, for example a concurrent export.
                self._store.delete(name)
                raise self._build_conflict_error() from None
        return name

    def publish(self, manifest: bytes) -> None:
        """Remove the markers, and write the manifest."""
        with self._translate_errors():
            if set(self._list_names()) != self._names:
                raise self._build_conflict_error()
            markers = {self._name_marker(_get_directory(name)) for name in self._names}
            _run_parallel(self._store.delete, markers)
            self._store.replace(MANIFEST, manifest)

    def _name_marker(self, directory: str) -> str:
        return f"{directory}/INCOMPLETE-{self._export_id}.parquet"

    def _list_older_export(self) -> set[str]:
        """Return the files of the export that is already at the location. Raise if they must not be deleted."""
        names = set()
        with self._translate_errors():
            for name in self._list_names():
                if not self._is_export_file(name):
                    detail = f"it contains `{name}`, which is not part of a Parquet export. Choose an empty location"
                    raise FileUnusable(file=self.location, detail=detail)
                names.add(name)
        if names and not self._may_overwrite:
            raise FileExists(file=self.location)
        return names

    def _is_export_file(self, name: str) -> bool:
        if name == MANIFEST:
            return bool(_MANIFEST_START.match(self._store.get_range(name, 0, _MANIFEST_START_BYTES)))
        return bool(_EXPORT_FILE.fullmatch(name))

    def _build_conflict_error(self) -> FileUnusable:
        detail = "another process modified it during the export. Export again with --overwrite"
        return FileUnusable(file=self.location, detail=detail)

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise build_write_error(self.location, error) from error
        except (RepositoryUnusable, RepositoryFull) as error:
            raise FileUnusable(file=self.location, detail=error.fields["detail"]) from error


def _get_directory(name: str) -> str:
    """Return the dataset directory of a part or marker."""
    return name.partition("/")[0]


def _run_parallel(request: Callable[[str], None], names: Iterable[str]) -> None:
    """Call `request` for each name, in parallel.

    Speed matters because a database may have many classes, and the node aborts a scan that stalls for too long.
    """
    with ThreadPoolExecutor(PARALLEL_REQUESTS, thread_name_prefix="parquet") as pool:
        # After an error, `map` cancels the requests that have not begun.
        list(pool.map(request, names))
