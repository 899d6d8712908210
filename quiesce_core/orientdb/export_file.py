"""The file or stream that an export is written to. A file appears under its name only when it is complete."""

from __future__ import annotations

import contextlib
import errno
import os
import zlib
from pathlib import Path
from typing import BinaryIO, Final, Protocol

from isal import isal_zlib

from quiesce.errors import FileExists, FileUnusable
from quiesce_core.base.durable_files import fsync
from quiesce_core.base.file_locks import lock_file

# Levels that isal compresses. At each of them, isal is faster than zlib's fastest level. zlib does the other levels.
_ISAL_LEVELS: Final = (1, 2, 3)
_DEFAULT_BUFFER_BYTES: Final = 1 << 20
# The output of a compressor depends on the sizes of its input blocks. It gets blocks of one fixed size, so that equal
# content gives equal bytes, independent of the number of writes.
_BLOCK_BYTES: Final = 256 << 10


class _Compressor(Protocol):
    def compress(self, data: bytes, /) -> bytes: ...
    def flush(self) -> bytes: ...


def build_export_path(name: str, database: str, *, gzip: bool = True) -> Path:
    """Return the path of an export, named like in OrientDB: `.json` is added if the name has no dot, then `.gz`.

    Quotes around the name are removed, as OrientDB's console does.
    """
    if len(name) > 1 and name[0] == name[-1] and name[0] in "\"'":
        name = name[1:-1]
    path = Path(name or database)
    if "." not in path.name:
        path = path.with_name(path.name + ".json")
    if gzip and path.suffix != ".gz":
        path = path.with_name(path.name + ".gz")
    return path


class ExportStream:
    """Writes an export to an open file, such as standard output. Raises FileUnusable if it cannot be written."""

    def __init__(self, file: BinaryIO, name: object = "the output", *, level: int | None = 1) -> None:
        """Start to write.

        Args:
            file: the open file. `discard` closes it.
            name: its name in errors.
            level: compression level, 0 to 9. None: no compression.
        """
        self.name = name
        self.bytes_out = 0
        self._file = file
        self._level = level
        self._compressor = self._create_compressor()
        self._buffer = bytearray()

    def _create_compressor(self) -> _Compressor | None:
        # 31 selects a gzip header without time and name, so that equal content gives equal bytes.
        if self._level is None:
            return None
        if self._level in _ISAL_LEVELS:
            compressor: _Compressor = isal_zlib.compressobj(self._level, isal_zlib.DEFLATED, 31)
            return compressor
        return zlib.compressobj(self._level, zlib.DEFLATED, 31)

    def _translate_os_error(self, error: OSError) -> Exception:
        if isinstance(error, BrokenPipeError):
            # The reader of standard output has ended. That is no error of the export.
            return error
        disk_full_hint = "; the disk is full" if error.errno == errno.ENOSPC else ""
        return FileUnusable(file=self.name, detail=f"{error.strerror or error}{disk_full_hint}")

    def write(self, data: bytes) -> None:
        """Append data to the content."""
        try:
            if self._compressor is None:
                self._write_to_file(data)
                return
            self._buffer += data
            full_blocks_bytes = len(self._buffer) // _BLOCK_BYTES * _BLOCK_BYTES
            for offset in range(0, full_blocks_bytes, _BLOCK_BYTES):
                self._write_to_file(self._compressor.compress(bytes(self._buffer[offset : offset + _BLOCK_BYTES])))
            del self._buffer[:full_blocks_bytes]
        except OSError as error:
            raise self._translate_os_error(error) from error

    def _write_to_file(self, data: bytes) -> None:
        self._file.write(data)
        self.bytes_out += len(data)

    def restart(self) -> bool:
        """Discard the content and start again. Return False if a part of it has already been sent."""
        if self.bytes_out:
            return False
        self._compressor = self._create_compressor()
        self._buffer.clear()
        return True

    def publish(self) -> None:
        """Write the rest of the content. Blocks on the disk."""
        try:
            if self._compressor:
                self._write_to_file(self._compressor.compress(bytes(self._buffer)))
                self._write_to_file(self._compressor.flush())
            self._file.flush()
        except OSError as error:
            raise self._translate_os_error(error) from error

    def discard(self) -> None:
        """Close the file. Never raises."""
        with contextlib.suppress(OSError):
            self._file.close()


class ExportFile(ExportStream):
    """Writes to `<path>.tmp`, and renames the file when it is complete and durable.

    Raises FileExists if the file exists and `overwrite` is not set, and FileUnusable if the file cannot be written.
    """

    def __init__(
        self,
        path: Path,
        *,
        level: int | None = 1,
        buffer_bytes: int = _DEFAULT_BUFFER_BYTES,
        overwrite: bool = False,
    ) -> None:
        """Open the temporary file.

        Args:
            path: the final path.
            level: compression level, 0 to 9. None: no compression.
            buffer_bytes: the size of the write buffer.
            overwrite: replace an existing file.
        """
        self.name = self.path = path
        self._temporary_path = path.with_name(path.name + ".tmp")
        self._overwrite = overwrite
        if not overwrite and path.exists():
            raise FileExists(file=path)
        # Publishing replaces the existing file. This must not happen to a directory, or to a device such as /dev/null.
        if path.exists() and not path.is_file():
            raise FileUnusable(file=path, detail="it is not a regular file")
        try:
            file = self._open_temporary_file(buffer_bytes)
        except OSError as error:
            raise self._translate_os_error(error) from error
        super().__init__(file, path, level=level)

    def _open_temporary_file(self, buffer_bytes: int) -> BinaryIO:
        try:
            # Two exports to the same name must not mix. The file of a dead process is reused.
            descriptor = lock_file(self._temporary_path)
        except BlockingIOError:
            raise FileUnusable(file=self.path, detail="another export is being written to it") from None
        os.ftruncate(descriptor, 0)
        return os.fdopen(descriptor, "wb", buffering=buffer_bytes)

    def restart(self) -> bool:
        """Discard the content and start again."""
        try:
            self._file.flush()
            self._file.seek(0)
            self._file.truncate()
        except OSError as error:
            raise self._translate_os_error(error) from error
        self.bytes_out = 0
        return super().restart()

    def publish(self) -> None:
        """Make the content durable and give the file its final name. Blocks on the disk."""
        super().publish()
        try:
            os.fsync(self._file.fileno())
            if self._overwrite:
                self._temporary_path.replace(self.path)
            else:
                self._publish_without_overwrite()
            fsync(self.path.parent)
        except OSError as error:
            raise self._translate_os_error(error) from error
        self._file.close()

    def _publish_without_overwrite(self) -> None:
        try:
            # Unlike a rename, a link never replaces a file that was created in the meantime.
            os.link(self._temporary_path, self.path)
        except FileExistsError:
            raise FileExists(file=self.path) from None
        except OSError:
            # The file system has no hard links.
            if self.path.exists():
                raise FileExists(file=self.path) from None
            self._temporary_path.replace(self.path)
        else:
            self._temporary_path.unlink()

    def discard(self) -> None:
        """Remove the temporary file, unless it was published. Never raises."""
        if not self._file.closed:
            try:
                self._temporary_path.unlink(missing_ok=True)
                self._file.close()
            except OSError:
                pass
