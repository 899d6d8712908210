"""The object store inside a snapshot file. Format: docs/formats/snapshot-file.md.

The objects are stored back to back, followed by a directory that lists them. This allows the file to be written in
one pass, and a reader to fetch only the ranges that it needs.
"""

import contextlib
import os
import stat
import struct
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, BinaryIO, NoReturn

import msgspec

from quiesce.errors import (
    DamagedObject,
    DamagedSnapshotFile,
    FileUnusable,
    OrientDbBackupFile,
    QuiesceError,
    RepositoryUnusable,
    SnapshotTooLarge,
)
from quiesce_core.base.durable_files import build_write_error
from quiesce_core.repository.storage.storage import ObjectInfo, is_object_name, read_range
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES, MalformedObject, seal_json, unseal_json_as

_MAGIC = b"QSF\x01"
_ZIP_MAGIC = b"PK\x03\x04"
# The last bytes of the file: the length of the directory, and _TAIL_MAGIC.
_TAIL = struct.Struct(">I4s")
_TAIL_MAGIC = b"QSX\x01"
_FORMAT = 1


class _DirectoryEntry(msgspec.Struct, frozen=True):
    name: Annotated[str, msgspec.Meta(max_length=256)]
    size: Annotated[int, msgspec.Meta(ge=0)]


class _Directory(msgspec.Struct, frozen=True):
    objects: list[_DirectoryEntry]
    format: int = _FORMAT


class FileStore:
    """An `ObjectStore` in a single file. Reads are thread-safe. The file is closed on garbage collection.

    Args:
        path: the file to read.
        location: the file name to show in errors.
        output: to create a store, the same file, empty and open for writing. `put_if_absent` appends to it until
            `write_directory` is called.

    Raises:
        FileUnusable: the file cannot be read, or is not a snapshot file.
        OrientDbBackupFile: it is a zip archive.
        DamagedSnapshotFile: it is truncated, or its directory is corrupt.
    """

    def __init__(self, path: Path, location: str, output: BinaryIO | None = None) -> None:
        self.location = location
        self._output = output
        # Offset and length, by name.
        self._objects: dict[str, tuple[int, int]] = {}
        self._end = 0
        with self._translate_read_errors():
            # Without O_NONBLOCK, opening a FIFO would hang.
            self._descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            weakref.finalize(self, os.close, self._descriptor)
            file_stat = os.fstat(self._descriptor)
        if not stat.S_ISREG(file_stat.st_mode):
            raise FileUnusable(file=location, detail="it is not a regular file")
        if output is None:
            self._check_magic()
            self._read_directory(file_stat.st_size)
        else:
            self._append(_MAGIC)

    def _check_magic(self) -> None:
        start = self._read(0, len(_MAGIC))
        if start == _ZIP_MAGIC:
            raise OrientDbBackupFile(file=self.location)
        # The last byte of the magic is the format version.
        if len(start) == len(_MAGIC) and start[:-1] == _MAGIC[:-1] and start != _MAGIC:
            detail = f"it has format version {start[-1]}, but only version {_MAGIC[-1]} is supported. Upgrade Quiesce"
            raise FileUnusable(file=self.location, detail=detail)
        if not _MAGIC.startswith(start):
            detail = (
                "it is not a snapshot file: see `quiesce snapshots save --help`. "
                "If it is an export, see `quiesce import --help`"
            )
            raise FileUnusable(file=self.location, detail=detail)

    def _read_directory(self, file_bytes: int) -> None:
        """Load and validate the directory at the end of the file. Object offsets follow from the listed sizes."""
        tail = self._read(max(file_bytes - _TAIL.size, len(_MAGIC)), _TAIL.size)
        length, magic = _TAIL.unpack(tail) if len(tail) == _TAIL.size else (0, b"")
        start = file_bytes - _TAIL.size - length
        if magic != _TAIL_MAGIC or length > MAX_SEALED_BYTES or start < len(_MAGIC):
            raise self.build_damage_error(f"it is incomplete: it ends after {file_bytes:,} bytes without a directory")
        try:
            entries = unseal_json_as(_Directory, self._read(start, length), _FORMAT).objects
        except MalformedObject as error:
            raise self.build_damage_error(f"its directory cannot be read: {error}") from error
        self._end = len(_MAGIC)
        for entry in entries:
            if entry.name in self._objects or not is_object_name(entry.name):
                raise self.build_damage_error("its directory contains an invalid or duplicate name")
            self._objects[entry.name] = self._end, entry.size
            self._end += entry.size
        if self._end != start:
            raise self.build_damage_error(f"its objects should end at byte {self._end:,}, but end at byte {start:,}")

    def build_damage_error(self, detail: str) -> QuiesceError:
        """Return a DamagedSnapshotFile error for this file."""
        return DamagedSnapshotFile(file=self.location, detail=detail)

    def to_stored_name(self, name: str) -> str:
        """Return the name unchanged."""
        return name

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Append an object. Return False if the name is taken. Raises FileUnusable if the file cannot be written."""
        if name in self._objects:
            return False
        self._objects[name] = self._append(data), len(data)
        return True

    def write_directory(self) -> None:
        """Complete the file. Raises FileUnusable if it cannot be written."""
        directory = seal_json(_Directory([_DirectoryEntry(name, size) for name, (_, size) in self._objects.items()]))
        if len(directory) > MAX_SEALED_BYTES:
            raise SnapshotTooLarge(object="directory of the file", size=len(directory), limit=MAX_SEALED_BYTES)
        self._append(directory + _TAIL.pack(len(directory), _TAIL_MAGIC))
        self._output = None

    def _append(self, data: bytes) -> int:
        """Write bytes at the end of the file, and return their offset."""
        if self._output is None:
            self._refuse_change()
        try:
            self._output.write(data)
            self._output.flush()
        except OSError as error:
            raise build_write_error(self.location, error) from error
        self._end += len(data)
        return self._end - len(data)

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""
        if (size := self.get_size(name)) > limit:
            detail = f"it is {size} bytes long, but the limit is {limit}"
            raise DamagedObject(object=name, repository=self.location, detail=detail)
        return self.get_range(name, 0, size)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a byte range of an object, truncated at the end of the object."""
        length = min(length, self.get_size(name) - offset)
        object_start, _ = self._objects[name]
        return self._read(object_start + offset, length) if length > 0 else b""

    def get_size(self, name: str) -> int:
        """Return the length of an object in bytes."""
        if name not in self._objects:
            raise FileNotFoundError(name)
        _, size = self._objects[name]
        return size

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects under `prefix/`, or all objects if the prefix is empty."""
        for name, (_, size) in self._objects.items():
            if not prefix or name.startswith(f"{prefix}/"):
                yield ObjectInfo(name, size)

    def list_folders(self, prefix: str) -> list[str]:
        """Return the names of the folders directly below `prefix/`."""
        names = (info.name.removeprefix(f"{prefix}/") for info in self.list_objects(prefix))
        return list({name.partition("/")[0] for name in names if "/" in name})

    def list_archived_objects(self, prefix: str) -> set[str]:  # noqa: ARG002
        """Return an empty set, because a file has no storage classes."""
        return set()

    def _refuse_change(self, *_arguments: object, **_keywords: object) -> NoReturn:
        raise RepositoryUnusable(repository=self.location, detail="a snapshot file cannot be changed")

    replace = delete = check_initializable = check_writable = remove_stale_temp_files = abort_writes = _refuse_change

    def _read(self, offset: int, length: int) -> bytes:
        with self._translate_read_errors():
            return read_range(self._descriptor, offset, length)

    @contextlib.contextmanager
    def _translate_read_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise FileUnusable(file=self.location, detail=error.strerror or error) from error
