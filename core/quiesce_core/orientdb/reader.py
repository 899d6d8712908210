"""Streams the sections and records of an export. Memory use is bounded by the largest section or record.

An OrientDB export is not valid JSON as a whole, because it can contain double commas and unquoted record ids. The
individual values are valid JSON, so this module splits the file into values. Rust code extracts the records that are
in OrientDB's usual form. For any other value, the standard library's C scanner finds where it ends. The scanner works
on a Latin-1 view of the bytes, so that character offsets equal byte offsets.
"""

import functools
import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn, Self

from isal import igzip_lib

from quiesce.errors import FileUnusable, MalformedExport, NotAnExport, OrientDbBackupFile, TruncatedExport
from quiesce_core._native import cut_records
from quiesce_core.orientdb.record_ids import TemporaryRidAllocator
from quiesce_core.orientdb.record_text import (
    DOCUMENT,
    ExportedRecord,
    RecordParseError,
    has_lone_surrogate,
    parse_record,
)

CHUNK_BYTES = 1 << 20
GZIP_MAGIC = b"\x1f\x8b"
_BOM = b"\xef\xbb\xbf"
# Called for a malformed record with its byte offset, its id ("" if unreadable) and the error.
MalformedHandler = Callable[[int, str, RecordParseError], None]


class DamagedStream(Exception):
    """The compressed data is damaged. The reader adds the position and raises MalformedExport."""


class ByteSource:
    """Reads an export, gzip or plain, as one stream of bytes.

    `file_bytes` is the size of the file, and `consumed_bytes` the number of bytes read so far, for a progress bar.
    Raises FileUnusable if the file cannot be opened or read, and DamagedStream if the compressed data is damaged.
    """

    def __init__(self, path: Path, *, chunk_bytes: int = CHUNK_BYTES) -> None:
        self.path = path
        self.consumed_bytes = 0
        # The length of the byte order mark that was stripped from the first chunk, if any.
        self.bom_bytes = 0
        self._chunk_bytes = chunk_bytes
        self._pending = b""
        self._ended = False
        self._truncated = False
        self._started = False
        try:
            # An export is read several times. The second read of a FIFO would block forever.
            if path.exists() and not path.is_file():
                raise FileUnusable(file=path, detail="it is not a regular file")
            self._file = path.open("rb")
            self.file_bytes = path.stat().st_size
            self._gzip = _create_gzip_decompressor() if self._file.peek(2)[:2] == GZIP_MAGIC else None
        except OSError as error:
            raise FileUnusable(file=path, detail=error.strerror or error) from error

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    @property
    def complete(self) -> bool:
        """Whether the compressed data ended properly. Valid only after the last chunk."""
        return not self._truncated

    def read_chunk(self) -> bytes:
        """Return the next chunk, or b"" at the end of the file. Then check `complete` to detect truncation."""
        if self._started:
            return self._read_uncompressed()
        self._started = True
        head = b""
        while len(head) < len(_BOM) and (data := self._read_uncompressed()):
            head += data
        if not head.startswith(_BOM):
            return head
        self.bom_bytes = len(_BOM)
        return head[len(_BOM) :] or self._read_uncompressed()

    def _read_uncompressed(self) -> bytes:
        return self._read_file_chunk() if self._gzip is None else self._decompress_chunk(self._gzip)

    def _read_file_chunk(self) -> bytes:
        try:
            data = self._file.read(self._chunk_bytes)
        except OSError as error:
            raise FileUnusable(file=self.path, detail=error.strerror or error) from error
        self.consumed_bytes += len(data)
        return data

    def _decompress_chunk(self, gzip: igzip_lib.IgzipDecompressor) -> bytes:
        while not self._ended:
            if gzip.eof:
                gzip = self._start_next_gzip_member(gzip.unused_data)
                continue
            compressed = b""
            if gzip.needs_input:
                compressed = self._pending or self._read_file_chunk()
                self._pending = b""
                self._ended = self._truncated = not compressed
            try:
                data = gzip.decompress(compressed, self._chunk_bytes)
            except igzip_lib.IsalError as error:  # type: ignore[misc]  # a class, although its stub says otherwise
                raise DamagedStream(f"the gzip data is damaged ({error})") from error
            if data:
                return data
        return b""

    def _start_next_gzip_member(self, unused_data: bytes) -> igzip_lib.IgzipDecompressor:
        """Start the next member. Gzip files may be concatenated, and zeros after the last member are padding."""
        unused_data = unused_data.lstrip(b"\0") or self._read_file_chunk().lstrip(b"\0")
        if unused_data and not unused_data.startswith(GZIP_MAGIC[: len(unused_data)]):
            raise DamagedStream("unexpected data after the end of the gzip stream")
        self._ended = not unused_data
        self._pending = unused_data
        self._gzip = _create_gzip_decompressor()
        return self._gzip


def _create_gzip_decompressor() -> igzip_lib.IgzipDecompressor:
    return igzip_lib.IgzipDecompressor(flag=igzip_lib.DECOMP_GZIP)


# Equivalent to ExportedRecord._make, but runs entirely in C.
_make_record = functools.partial(tuple.__new__, ExportedRecord)
# The size limit for one JSON value. It is enough for the largest record with every character escaped.
MAX_VALUE_BYTES = 64 << 20

_ZIP_MAGIC = b"PK\x03\x04"
_SPACE = re.compile(r"[ \t\r\n]*")
_SPACE_OR_COMMAS = re.compile(r"[ \t\r\n,]*")
# A syntax error this close to the end of the buffer may only mean that the buffer ends inside a token. The longest such
# tokens are `-Infinit` and `\u00e`.
_MAX_PARTIAL_TOKEN_CHARS = 12
_PARTIAL_NUMBER = re.compile(r"[0-9.eE+-]{0,3}\Z")
_PARTIAL_TOKEN = re.compile(
    r"|t|tr|tru|f|fa|fal|fals|n|nu|nul|N|Na|-?(?:I|In|Inf|Infi|Infin|Infini|Infinit)|[-+.eE0-9]+|u[0-9a-fA-F]{0,4}"
)


# The start of a record as OrientDB writes it. Used to find the id of a malformed record.
_RECORD_START = re.compile(
    rb'[ \t\r\n,]*\{(?:\s*"@[A-Za-z]{1,20}"\s*:\s*(?:"[^"\\]{0,100}"|[0-9]{1,20})\s*,){0,4}?'
    rb'\s*"@rid"\s*:\s*"(#\d{1,5}:\d{1,19})"'
)


def _ignore_number(_: str) -> None:
    return None


class ExportScanner:
    """A buffered cursor over the uncompressed text of an export.

    The caller keeps `section` set to the name of the current section, which appears in error messages.
    """

    def __init__(
        self, source: ByteSource, *, value_bytes: int = MAX_VALUE_BYTES, new_ids: TemporaryRidAllocator | None = None
    ) -> None:
        """Start at the beginning of `source`, with an empty buffer.

        `value_bytes` limits the size of one JSON value. `new_ids` assigns ids to records that have no `@rid`.
        """
        # The current section of the export, for error messages.
        self.section = "(start)"
        self._new_ids = new_ids
        # The number of extra JSON keys dropped from blobs, which store only their value.
        self.lost_blob_keys = 0
        self._source = source
        self._value_bytes = value_bytes

        # The buffered part of the file.
        self._data = b""
        # `_data` decoded as Latin-1, so that `_cursor` indexes both.
        self._text = ""
        self._cursor = 0
        # The offset of `_data` in the uncompressed file.
        self._buffer_offset = 0
        self._started = False
        # Returns a value and its end offset. Raises StopIteration with an offset if no value starts there.
        self._scan: Callable[[str, int], tuple[object, int]] = json.JSONDecoder(
            # Numbers are only skipped. Converting them could lose digits or overflow.
            parse_float=_ignore_number,
            parse_int=_ignore_number,
            parse_constant=_ignore_number,
        ).scan_once  # type: ignore[attr-defined]  # not in its stub

    @property
    def offset(self) -> int:
        """The cursor's byte offset in the uncompressed file."""
        return self._buffer_offset + self._cursor

    def raise_malformed(self, detail: object, offset: int | None = None) -> NoReturn:
        """Raise MalformedExport for the current position, or for `offset`."""
        error_offset = self.offset if offset is None else offset
        record = self._peek_record_id()
        if record and record not in str(detail):
            detail = f"record {record}: {detail}"
        raise MalformedExport(
            file=self._source.path, detail=detail, byte=error_offset, section=self.section, record=record
        )

    def raise_truncated(self) -> NoReturn:
        """Raise TruncatedExport for the end of the file."""
        record = self._peek_record_id()
        raise TruncatedExport(
            file=self._source.path,
            byte=self._buffer_offset + len(self._data),
            section=self.section,
            record=f", record {record}" if record else "",
        )

    def _peek_record_id(self) -> str:
        """Return the id of the record at the cursor, or "" if there is no record or its id is not near its start."""
        match = _RECORD_START.match(self._data, self._cursor) if self.section == "records" else None
        return match[1].decode() if match else ""

    def _refill_buffer(self, min_bytes: int = 1) -> bool:
        """Append at least `min_bytes` to the buffer, or the rest of the file, and drop the text before the cursor.

        Return False, leaving the buffer unchanged, if there is nothing left to read.
        """
        parts = [self._data[self._cursor :]]
        bytes_read = 0
        while bytes_read < min_bytes:
            try:
                chunk = self._source.read_chunk()
            except DamagedStream as error:
                self.raise_malformed(error, self._buffer_offset + len(self._data) + bytes_read)
            if not chunk:
                break
            parts.append(chunk)
            bytes_read += len(chunk)
        if not bytes_read:
            return False

        if self._started:
            self._buffer_offset += self._cursor
        else:
            # File offsets include the byte order mark, which the source stripped.
            self._buffer_offset = self._source.bom_bytes
            self._started = True
        self._data = b"".join(parts)
        self._text = self._data.decode("latin-1")
        self._cursor = 0
        return True

    def _count_lost_blob_keys(self, count: int) -> None:
        self.lost_blob_keys += count

    def peek(self, *, skip_commas: bool = False) -> str:
        """Skip whitespace, and optionally commas. Return the next character without consuming it, or "" at the end."""
        skip_pattern = _SPACE_OR_COMMAS if skip_commas else _SPACE
        while True:
            match = skip_pattern.match(self._text, self._cursor)
            self._cursor = match.end() if match else self._cursor
            if self._cursor < len(self._text):
                return self._text[self._cursor]
            if not self._refill_buffer():
                return ""

    def starts_with(self, prefix: bytes) -> bool:
        """Return whether `prefix` follows the cursor, without consuming it."""
        while len(self._data) - self._cursor < len(prefix) and self._refill_buffer():
            pass
        return self._data.startswith(prefix, self._cursor)

    def expect_character(self, expected: str, description: str) -> None:
        """Consume one character. Raises MalformedExport if it is not the expected one, TruncatedExport at the end."""
        actual = self.peek()
        if not actual:
            self.raise_truncated()
        if actual != expected:
            self.raise_malformed(f"expected {description} but found {actual!r}")
        self._cursor += 1

    def skip_character(self) -> None:
        """Consume the character that `peek` returned."""
        self._cursor += 1

    def read_json_value(self) -> tuple[int, bytes]:
        """Consume one JSON value, reading more of the file as needed. Return its byte offset and its raw text.

        The syntax is checked, but the encoding is not. Raises MalformedExport or TruncatedExport, or FileUnusable if
        the value is too large.
        """
        if not self.peek():
            self.raise_truncated()
        while True:
            start = self._cursor
            try:
                _, end = self._scan(self._text, start)
            except StopIteration as error:
                self._read_more_or_raise(json.JSONDecodeError("Expecting value", self._text, error.value))
                continue
            except json.JSONDecodeError as error:
                self._read_more_or_raise(error)
                continue
            except RecursionError:
                self.raise_malformed("a value is nested too deeply")

            # A number may be cut off by the end of the buffer, where the scanner reads `-0.` as `-0` and `1e+` as `1`.
            # In that case, read more and scan it again.
            may_be_number = self._text[end - 1] not in '"}]'
            if may_be_number and _PARTIAL_NUMBER.match(self._text, end) and self._refill_buffer():
                continue
            self._cursor = end
            return self._buffer_offset + start, self._data[start:end]

    def _read_more_or_raise(self, error: json.JSONDecodeError) -> None:
        """Handle a JSON error: read more if the value may only be cut off by the end of the buffer, otherwise raise.

        Each call doubles the buffered part of the value, so rescanning a large value takes linear time in total.
        """
        unterminated = error.msg.startswith("Unterminated string")
        if not unterminated and error.pos < len(self._text) - _MAX_PARTIAL_TOKEN_CHARS:
            self._raise_syntax_error(error)
        buffered_bytes = len(self._text) - self._cursor
        if buffered_bytes > self._value_bytes:
            raise FileUnusable(
                file=self._source.path,
                detail=f"the value at byte {self.offset} in section {self.section} is larger than "
                f"{self._value_bytes} bytes",
            )
        if not self._refill_buffer(buffered_bytes):
            if not unterminated and not _PARTIAL_TOKEN.fullmatch(self._text, error.pos):
                self._raise_syntax_error(error)
            self.raise_truncated()

    def _raise_syntax_error(self, error: json.JSONDecodeError) -> NoReturn:
        self.raise_malformed(error.msg[0].lower() + error.msg[1:], self._buffer_offset + error.pos)

    def read_record_batches(
        self, batch_size: int, on_malformed: MalformedHandler | None = None
    ) -> Iterator[list[ExportedRecord]]:
        """Yield the records of the `records` array in lists of at most `batch_size`, and consume its closing bracket.

        The cursor must be just after the opening bracket. Records are separated by one or more commas. A JSON object
        that is not a valid record is passed to `on_malformed` if that is set, and otherwise raises MalformedExport.
        Also raises the errors of `read_json_value`.
        """
        # True at the start of the array and after a comma, which is where a record may begin.
        after_separator = True
        while True:
            # The fast path in Rust handles nearly all records. It stops before a record that is unusual, damaged, or
            # only partly buffered.
            rows, self._cursor, after_separator = cut_records(
                self._data, self._cursor, self._buffer_offset, after_separator, batch_size, DOCUMENT
            )
            if rows:
                yield list(map(_make_record, rows))
                continue

            # The slow path: the cursor is at such a record, at the end of the array, or at the end of the buffer.
            while (character := self.peek()) == ",":
                self._cursor += 1
                after_separator = True
            if not character:
                self.raise_truncated()
            if character == "]":
                self._cursor += 1
                return
            if character != "{":
                self.raise_malformed(f"expected a record but found {character!r}")
            if not after_separator:
                self.raise_malformed("expected a comma or the end of the record list")
            after_separator = False
            if record := self._parse_next_record(on_malformed):
                yield [record]

    def _parse_next_record(self, on_malformed: MalformedHandler | None) -> ExportedRecord | None:
        """Consume one record on the slow path. Return None if it was passed to `on_malformed`."""
        offset, text = self.read_json_value()
        try:
            return parse_record(text, offset, self._new_ids, self._count_lost_blob_keys)
        except RecordParseError as error:
            # Rewind to the start of the record, because the error takes its offset and record id from the cursor.
            record_end = self._cursor
            self._cursor = offset - self._buffer_offset
            if on_malformed is None:
                self.raise_malformed(error)
            on_malformed(offset, self._peek_record_id(), error)
            self._cursor = record_end
            return None

    def read_until(self, terminator: str) -> tuple[int, bytes]:
        """Consume everything up to and including the character `terminator`. Return its position and its text."""
        while (end_index := self._text.find(terminator, self._cursor)) < 0:
            if len(self._text) - self._cursor > self._value_bytes:
                raise FileUnusable(file=self._source.path, detail=f"section {self.section} is too large")
            if not self._refill_buffer():
                self.raise_truncated()
        start = self._cursor
        self._cursor = end_index + 1
        return self._buffer_offset + start, self._data[start : end_index + 1]


BATCH_RECORDS = 1_000
_SECTION_NAME = re.compile(rb'"([^"\\]{0,200})"')


@dataclass(frozen=True, slots=True)
class ExportSection:
    """The raw text of a top-level section other than `records`."""

    name: str
    text: bytes
    # The byte offset of the section's value in the uncompressed file.
    offset: int


class ExportReader:
    """Iterates over an export in file order. Each item is an `ExportSection` or a list of records.

    The file may be gzip or plain text, with any whitespace and any order of sections and keys. Memory use is bounded
    by the largest record or section.

    Raises NotAnExport, MalformedExport, TruncatedExport and FileUnusable, possibly after yielding part of the file.
    """

    def __init__(
        self,
        path: Path,
        *,
        chunk_bytes: int = CHUNK_BYTES,
        value_bytes: int = MAX_VALUE_BYTES,
        batch_records: int = BATCH_RECORDS,
        on_malformed: MalformedHandler | None = None,
        new_ids: TemporaryRidAllocator | None = None,
    ) -> None:
        self._source = ByteSource(path, chunk_bytes=chunk_bytes)
        self._scanner = ExportScanner(self._source, value_bytes=value_bytes, new_ids=new_ids)
        self._batch_records = batch_records
        # If set, malformed records are reported here and skipped.
        self._on_malformed = on_malformed

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._source.close()

    @property
    def lost_blob_keys(self) -> int:
        """The number of extra keys that have been dropped from blob records so far."""
        return self._scanner.lost_blob_keys

    @property
    def progress(self) -> float:
        """The fraction of the file read so far, from 0 to 1."""
        return self._source.consumed_bytes / max(self._source.file_bytes, 1)

    def __iter__(self) -> Iterator[ExportSection | list[ExportedRecord]]:
        """Parse the file's top-level JSON object, yielding `records` in batches and every other section whole."""
        scanner = self._scanner
        self._check_file_start()
        scanner.expect_character("{", "an object")

        section_names: set[str] = set()
        while True:
            character = scanner.peek(skip_commas=bool(section_names))
            if character == "}":
                break
            name = self._read_section_name()
            if name in section_names:
                scanner.raise_malformed(f"section {name} appears twice")
            section_names.add(name)
            scanner.section = name
            scanner.expect_character(":", "a colon")
            if name == "records":
                scanner.expect_character("[", "a list of records")
                yield from scanner.read_record_batches(self._batch_records, self._on_malformed)
            else:
                yield self._read_section(name)
            scanner.section = f"(after {name})"
            # "" is the end of the file, which the next iteration reports as a truncated export.
            if scanner.peek() not in {",", "}", ""}:
                scanner.raise_malformed("expected a comma or the end of the export")

        scanner.skip_character()
        scanner.section = "(end)"
        if scanner.peek():
            scanner.raise_malformed("unexpected data after the end of the export")
        if not self._source.complete:
            scanner.raise_truncated()

    def _check_file_start(self) -> None:
        scanner = self._scanner
        start = scanner.peek()
        # OrientDB's BACKUP DATABASE writes a ZIP file.
        if scanner.starts_with(_ZIP_MAGIC):
            raise OrientDbBackupFile(file=self._source.path)
        if start and start != "{":
            raise NotAnExport(file=self._source.path, start=repr(start))

    def _read_section_name(self) -> str:
        scanner = self._scanner
        character = scanner.peek()
        if character and character != '"':
            scanner.raise_malformed(f"expected a section name but found {character!r}")
        offset, text = scanner.read_json_value()
        match = _SECTION_NAME.fullmatch(text)
        if not match:
            scanner.raise_malformed("a section name is too long or contains an escape sequence", offset)
        return self._decode_utf8(match[1], offset + 1)

    def _read_section(self, name: str) -> ExportSection:
        # `brokenRids` is a list of record ids without quotes, which is not JSON.
        offset, text = self._scanner.read_until("]") if name == "brokenRids" else self._scanner.read_json_value()
        self._decode_utf8(text, offset)
        if name != "brokenRids" and has_lone_surrogate(text):
            self._scanner.raise_malformed("a string contains an unpaired surrogate, which is not valid Unicode", offset)
        return ExportSection(name, text, offset)

    def _decode_utf8(self, text: bytes, offset: int) -> str:
        try:
            return text.decode()
        except UnicodeDecodeError as error:
            self._scanner.raise_malformed(error.reason, offset + error.start)
