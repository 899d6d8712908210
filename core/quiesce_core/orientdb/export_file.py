"""The destination of an export: a stream, or a file that gets its final name only when it is complete."""

import contextlib
import zlib
from pathlib import Path
from typing import BinaryIO, Final, Protocol

from isal import isal_zlib

from quiesce_core.base.durable_files import OutputFile, build_write_error

# The compression levels that use isal, which beats zlib's fastest level at each of them. Other levels use zlib.
_ISAL_LEVELS: Final = (1, 2, 3)
_DEFAULT_BUFFER_BYTES: Final = 1 << 20
# A compressor's output depends on how its input is split. Feeding it fixed-size blocks makes the output reproducible,
# regardless of the number of writes.
_BLOCK_BYTES: Final = 256 << 10
# This `wbits` value selects a gzip header without a timestamp or file name, which also keeps the output reproducible.
_GZIP_WBITS: Final = 31


class _Compressor(Protocol):
    def compress(self, data: bytes, /) -> bytes: ...
    def flush(self) -> bytes: ...


def build_export_path(name: str, database: str, *, gzip: bool = True) -> Path:
    """Return an export's path using OrientDB's naming rules: append `.json` if the name has no dot, then `.gz`.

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
        """Set up the stream.

        Args:
            file: the open file. `discard` closes it.
            name: how error messages refer to the file.
            level: the gzip level from 0 to 9, or None for no compression.
        """
        self.name = name
        self.bytes_out = 0
        self._file = file
        self._level = level
        self._compressor = self._create_compressor()
        self._buffer = bytearray()

    def _create_compressor(self) -> _Compressor | None:
        if self._level is None:
            return None
        if self._level in _ISAL_LEVELS:
            compressor: _Compressor = isal_zlib.compressobj(self._level, isal_zlib.DEFLATED, _GZIP_WBITS)
            return compressor
        return zlib.compressobj(self._level, zlib.DEFLATED, _GZIP_WBITS)

    def _translate_os_error(self, error: OSError) -> Exception:
        if isinstance(error, BrokenPipeError):
            # The process that was reading standard output exited. This is not an export failure.
            return error
        return build_write_error(self.name, error)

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
        """Discard the content and start over. Return False if that is impossible because data was already sent."""
        if self.bytes_out:
            return False
        self._compressor = self._create_compressor()
        self._buffer.clear()
        return True

    def publish(self) -> None:
        """Flush the remaining content. This blocks on disk I/O."""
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
    """Writes to `<path>.tmp`, and renames the file when it is complete and durable. Only its owner can read it.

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
            level: the gzip level from 0 to 9, or None for no compression.
            buffer_bytes: the size of the write buffer.
            overwrite: replace an existing file.
        """
        self._output = OutputFile(path, overwrite=overwrite, buffer_bytes=buffer_bytes, secret=True)
        super().__init__(self._output.file, path, level=level)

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
        """Make the content durable and give the file its final name. This blocks on disk I/O."""
        super().publish()
        self._output.publish()

    def discard(self) -> None:
        """Remove the temporary file, unless it was published. Never raises."""
        self._output.discard()
