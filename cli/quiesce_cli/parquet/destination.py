"""Stores the files of a Parquet export in a directory or a bucket, so that an unfinished export never looks complete.

A bucket cannot publish several objects at once, and most readers ignore a manifest: they read `*.parquet`. So each
dataset has a marker with such a name while it is written. The marker is no Parquet file, and makes these readers fail.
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

from quiesce import reasons
from quiesce.errors import FileUnusable, RepositoryFull, RepositoryUnusable
from quiesce_core.base.durable_files import build_write_error, fsync, make_directories, write_user_file
from quiesce_core.base.paths import Bucket

if TYPE_CHECKING:
    from quiesce_core.repository.storage.bucket import BucketStore

MANIFEST = "_manifest.json"
# Other programs use that name, too.
_MANIFEST_START = re.compile(rb'{\s*"format": \d+,\s*"database": ')
_MANIFEST_START_BYTES = 64
_MARKER_TEXT = b"This export is not complete. Quiesce is still writing it, or was interrupted.\n"
# The marker sorts before the parts, so it also stops a reader that needs only the first file.
_EXPORT_FILE = re.compile(r"[\w-]+/(INCOMPLETE|part-\d+)-[0-9a-f]{12}\.parquet", re.ASCII)
PARALLEL_REQUESTS = 16


class _Directory:
    """The methods of `BucketStore` that an export uses. Unlike in a repository, the umask decides who may read."""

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
        make_directories(path.parent)
        if name == MANIFEST:
            write_user_file(path, data, replace=True)
            return
        # No temporary file: a marker guards a file that was cut, and the next export finds it.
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
    """The place of one export. Call `begin`, then `store_part` for each file, then `publish`.

    `begin` may be called again, to start anew. All methods block, and raise FileUnusable if the storage fails.

    Raises:
        FileExists: the place has an export, and `overwrite` is not set.
        FileUnusable: the place has files that no export has written. They are never deleted.
    """

    def __init__(self, location: Path | Bucket, *, overwrite: bool) -> None:
        self.location = location
        self._list_names: Callable[[], Iterable[str]]
        if isinstance(location, Path):
            if os.path.isfile(location):  # noqa: PTH113 - `Path.is_file` raises an error without permission
                raise FileUnusable(file=location, detail="it is a file, but a Parquet export is a directory of files")
            directory = _Directory(location)
            self._store: _Directory | BucketStore = directory
            self._list_names = directory.list_names
        elif location.bucket_time:
            raise FileUnusable(file=location, detail="the past of a bucket cannot be written. Remove `bucket-time`")
        else:
            # Imported here, because the libraries for buckets take time to load.
            from quiesce_core.repository.storage.bucket import BucketStore

            self._store = bucket = BucketStore(location)
            self._list_names = lambda: (info.name for info in bucket.list_objects(""))
        self._may_overwrite = overwrite
        self._export_id = ""
        # What this export has stored, with its markers.
        self._names: set[str] = set()
        self._list_older_export()

    def begin(self, directories: Collection[str]) -> None:
        """Mark the datasets with these directories as incomplete, and delete an older export."""
        older_names = self._list_older_export()
        self._may_overwrite = True
        self._export_id = secrets.token_hex(6)
        older_parts = older_names - {MANIFEST}
        marked = {*directories, *(name.partition("/")[0] for name in older_parts)}
        self._names = set(map(self._name_marker, marked))
        with self._translate_errors():
            if MANIFEST in older_names:
                self._store.delete(MANIFEST)
            # Until all markers exist, a dataset without one is a whole dataset of the older export.
            self._write_markers(older_parts)
            _run_parallel(self._store.delete, older_parts)

    def _write_markers(self, older_names: set[str]) -> None:
        """Write all markers. On a full disk, the older parts that a marker already guards make space for them."""
        # These come first. The marker of a new dataset would take the last free block, and guard nothing to delete.
        guarding = {self._name_marker(name.partition("/")[0]) for name in older_names}
        while True:
            try:
                for names in (guarding, self._names - guarding):
                    _run_parallel(lambda name: self._store.replace(name, _MARKER_TEXT), names)
            except OSError as error:
                is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
                if not (is_full and (guarded_parts := self._list_guarded_parts() & older_names)):
                    raise
                _run_parallel(self._store.delete, guarded_parts)
            else:
                return

    def _list_guarded_parts(self) -> set[str]:
        names = set(self._list_names())
        markers = {name for name in names if "/INCOMPLETE-" in name}
        # Spark ignores an empty file.
        directories = {name.partition("/")[0] for name in markers if self._store.get_size(name)}
        return {name for name in names - markers if name.partition("/")[0] in directories}

    def store_part(self, directory: str, number: int, content: bytes) -> str:
        """Store a Parquet file of a dataset, and return its name below the location."""
        # With the id in its name, a reader that has listed an older export never gets a file of this one.
        name = f"{directory}/part-{number:05}-{self._export_id}.parquet"
        with self._translate_errors():
            self._store.replace(name, content)
            self._names.add(name)
            try:
                self._store.get_size(self._name_marker(directory))
            except FileNotFoundError:
                self._store.delete(name)
                raise self._build_conflict_error() from None
        return name

    def publish(self, manifest: bytes) -> None:
        """Remove the markers, and write the manifest."""
        with self._translate_errors():
            if set(self._list_names()) != self._names:
                raise self._build_conflict_error()
            markers = {self._name_marker(name.partition("/")[0]) for name in self._names}
            _run_parallel(self._store.delete, markers)
            self._store.replace(MANIFEST, manifest)

    def _name_marker(self, directory: str) -> str:
        return f"{directory}/INCOMPLETE-{self._export_id}.parquet"

    def _list_older_export(self) -> set[str]:
        names = set()
        with self._translate_errors():
            for name in self._list_names():
                if not self._is_export_file(name):
                    detail = f"it holds `{name}`, which is not part of a Parquet export. Choose an empty place"
                    raise FileUnusable(file=self.location, detail=detail)
                names.add(name)
        if names and not self._may_overwrite:
            raise reasons.file_exists(file=self.location)
        return names

    def _is_export_file(self, name: str) -> bool:
        if name == MANIFEST:
            return bool(_MANIFEST_START.match(self._store.get_range(name, 0, _MANIFEST_START_BYTES)))
        return bool(_EXPORT_FILE.fullmatch(name))

    def _build_conflict_error(self) -> FileUnusable:
        detail = "another process has changed it during the export. Export again with --overwrite"
        return FileUnusable(file=self.location, detail=detail)

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise build_write_error(self.location, error) from error
        except (RepositoryUnusable, RepositoryFull) as error:
            raise FileUnusable(file=self.location, detail=error.fields["detail"]) from error


def _run_parallel(request: Callable[[str], None], names: Iterable[str]) -> None:
    """Send a request for each name. A node ends a scan that waits too long, and a database may have many classes."""
    with ThreadPoolExecutor(PARALLEL_REQUESTS, thread_name_prefix="parquet") as pool:
        # After an error, `map` cancels the requests that have not begun.
        list(pool.map(request, names))
