"""The containers of the format, which detect a change of any byte: sealed JSON, and packs of compressed segments.

The name of a pack is the BLAKE3-256 of its bytes. An index at its end makes it readable without a manifest. The formats
are in docs/formats: repository.md, "Sealed JSON", and snapshot.md, "Pack".
"""

from __future__ import annotations

import json
import math
import struct
import sys
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple, TypeVar, get_args

import lz4.frame
import msgspec
from blake3 import blake3

from quiesce_core._native import apply_delta, encode_delta, segment_signature

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

Document = TypeVar("Document", bound=msgspec.Struct)
# How a repository compresses full segments.
Compression = Literal["zstd", "lz4"]
COMPRESSIONS: tuple[Compression, ...] = get_args(Compression)
DEFAULT_COMPRESSION: Compression = "zstd"


class MalformedObject(ValueError):
    """Bytes that do not match their format. The message says what is wrong and where."""


PACK_BYTES = 32 << 20
_MAGIC = b"QPK\x01"
_TAIL_MAGIC = b"QPX\x01"
# The first bytes of a Zstandard frame.
_ZSTANDARD_MAGIC = b"\x28\xb5\x2f\xfd"
_DELTA_ID_PREFIX = b"QDL\x01"
_SIGNATURE_ID_PREFIX = b"QSI\x01"
_DELTA_MAGIC = b"QDR\x01"
# For each position of a page, a signature has a version and a hash, and a delta has a flag.
_SIGNATURE_BYTES = 1024 * (4 + 3)
_DELTA_FLAG_BYTES = 1024
_ENTRY = struct.Struct(">32sIII")
# BLAKE3 of the entries, number of entries, magic.
_TAIL = struct.Struct(">32sI4s")
# A segment has 4 MiB at most, or one record, before compression.
MAX_SEGMENT_BYTES = 64 << 20
# A pack has 32 MiB at most, or one segment, plus its index. With tiny segments, the index can be as large as the rest.
MAX_PACK_BYTES = 64 << 20


class PackEntry(NamedTuple):
    """The place of a segment in a pack. Lengths and offset are bytes.

    `digest` is the digest of the raw bytes, or the result of `compute_delta_id` or `compute_signature_id`.
    """

    digest: bytes
    offset: int
    stored_length: int
    raw_length: int


def compute_digest(data: bytes) -> bytes:
    """Return the BLAKE3-256 of `data`."""
    return blake3(data).digest()


def compute_delta_id(base_digest: bytes, digest: bytes) -> bytes:
    """Return the digest of a delta in the index of its pack. No segment has it, so no writer mistakes it for one."""
    return compute_digest(_DELTA_ID_PREFIX + base_digest + digest)


def compute_signature_id(digest: bytes) -> bytes:
    """Return the digest that the signature of a segment has in the index of their pack."""
    return compute_digest(_SIGNATURE_ID_PREFIX + digest)


def compress(raw: bytes, compression: Compression = DEFAULT_COMPRESSION) -> bytes:
    """Return `raw` as one frame."""
    # Level 1 stores 30 % less than LZ4: docs/decisions/0137-deltas.md. There is a digest of each segment, so the
    # frames need no checksums.
    frame: bytes = lz4.frame.compress(raw) if compression == "lz4" else zstd.compress(raw, 1)
    return frame


def compress_signature(raw: bytes, digest: bytes) -> bytes:
    """Return the signature of a segment of records as one frame."""
    # No row has the digest of a signature, so its frame has a checksum.
    options: dict[int, int] = {zstd.CompressionParameter.checksum_flag: 1}
    return zstd.compress(segment_signature(raw, digest), options=options)


def decompress_signature(frame: bytes) -> bytes:
    """Return the signature in a frame. Raises MalformedObject if the frame is damaged."""
    return decompress(frame, _SIGNATURE_BYTES)


def compress_delta(raw: bytes, base_signature: bytes, base_digest: bytes) -> bytes | None:
    """Return the frame of a delta, or None if a record has the same version as in the base, but other content."""
    delta = encode_delta(raw, base_signature, base_digest)
    return delta and _DELTA_MAGIC + compress(delta)


def decompress(frame: bytes, raw_length: int, base: bytes = b"") -> bytes:
    """Return the content of exactly one frame. A delta needs the content of its `base`.

    Raises:
        MalformedObject: the frame is incomplete, or its content does not have `raw_length` bytes.
    """
    if not 0 <= raw_length <= MAX_SEGMENT_BYTES:
        raise MalformedObject(f"a length of {raw_length} bytes is over the limit of {MAX_SEGMENT_BYTES}")
    raw, rest = decompress_frame(frame, raw_length, base)
    if rest or len(raw) != raw_length:
        raise MalformedObject(f"a frame holds {len(raw)} bytes, not {raw_length}, and {len(rest)} follow it")
    return raw


def unpack_segment(frame: bytes, raw_length: int, digest: bytes, base: bytes = b"") -> bytes:
    """Return the result of `decompress`. Raises MalformedObject also if it has another digest."""
    raw = decompress(frame, raw_length, base)
    if compute_digest(raw) != digest:
        raise MalformedObject("the segment does not fit its digest")
    return raw


def decompress_frame(data: bytes, limit: int, base: bytes = b"") -> tuple[bytes, bytes]:
    """Return the content of the frame at the beginning of `data`, and the bytes after the frame.

    The frame may be one of Zstandard or of LZ4. With a `base`, it is a delta.

    Raises:
        MalformedObject: the frame is incomplete, or its content is longer than `limit`. At most `limit` bytes are
            decompressed.
    """
    try:
        if base and data.startswith(_DELTA_MAGIC):
            delta, rest = decompress_frame(data.removeprefix(_DELTA_MAGIC), _DELTA_FLAG_BYTES + limit)
            return apply_delta(base, delta), rest
        # A delta of format 2 has its base as the prefix.
        prefix = zstd.ZstdDict(base, is_raw=True).as_prefix if base else None
        is_zstandard = base or data.startswith(_ZSTANDARD_MAGIC)
        decompressor = zstd.ZstdDecompressor(prefix) if is_zstandard else lz4.frame.LZ4FrameDecompressor()
        raw: bytes = decompressor.decompress(data, max_length=max(limit, 1))
    except (zstd.ZstdError, RuntimeError, ValueError, MemoryError) as error:
        raise MalformedObject(f"it cannot be decompressed: {error}") from error
    if not decompressor.eof:
        raise MalformedObject(f"a frame is cut short, or its content is longer than {limit} bytes")
    return raw, decompressor.unused_data or b""


class PackBuilder:
    """Collects compressed segments in memory until the pack has its full size."""

    def __init__(self) -> None:
        self._parts: list[bytes | memoryview] = [_MAGIC]
        self._entries: list[PackEntry] = []
        self.size = len(_MAGIC)
        # The signatures that wait for `place_signatures`, with their segments, and their size with index entries.
        self._signatures: list[tuple[PackEntry, bytes]] = []
        self._signature_bytes = 0

    def __len__(self) -> int:
        return len(self._entries)

    def has_space_for(self, frame: bytes) -> bool:
        """Return whether `frame` fits into the pack. The first frame always fits."""
        # With tiny segments, the index is larger than the frames. Some space stays free for the signature of the frame,
        # for the tail and for `add_nonce`.
        before_index = MAX_PACK_BYTES - len(self._entries) * _ENTRY.size - _SIGNATURE_BYTES - 1024
        return not self._entries or self.size + self._signature_bytes + len(frame) <= min(PACK_BYTES, before_index)

    def add(self, raw_digest: bytes, frame: bytes, raw_length: int, signature: bytes = b"") -> int:
        """Append a compressed segment and return its offset in the pack. Its signature waits for `place_signatures`."""
        offset = self.size
        self._parts.append(frame)
        self._entries.append(PackEntry(raw_digest, offset, len(frame), raw_length))
        self.size += len(frame)
        if signature:
            self._signatures.append((self._entries[-1], signature))
            self._signature_bytes += len(signature) + _ENTRY.size
        return offset

    def place_signatures(self) -> dict[int, tuple[int, int]]:
        """Append the signatures after the last segment, so that one request can fetch them all.

        Return offset and length of each, by the offset of its segment.
        """
        return {
            entry.offset: (self.add(compute_signature_id(entry.digest), signature, entry.raw_length), len(signature))
            for entry, signature in self._signatures
        }

    def add_nonce(self, nonce: bytes) -> None:
        """Add a segment that no page table uses. So a pack with the same other segments gets another name."""
        self.add(compute_digest(nonce), compress(nonce), len(nonce))

    def finish(self) -> tuple[bytes, bytes]:
        """Return the bytes of the pack and their digest, which is its name."""
        entries = b"".join(_ENTRY.pack(*entry) for entry in self._entries)
        data = b"".join((*self._parts, entries, _TAIL.pack(compute_digest(entries), len(self._entries), _TAIL_MAGIC)))
        # Free the frames, so that the pack is in memory only once during its upload.
        self._parts = [memoryview(data)[: self.size]]
        return data, compute_digest(data)


def compute_pack_size(stored_lengths: Sequence[int]) -> int:
    """Return the length of a pack with segments of these lengths."""
    return len(_MAGIC) + sum(stored_lengths) + len(stored_lengths) * _ENTRY.size + _TAIL.size


def parse_pack_index(pack_size: int, tail: bytes) -> list[PackEntry] | int:
    """Return the index of a pack, read from `tail`, the last bytes of the pack. `pack_size` is the length of the pack.

    If `tail` is too short, return the number of last bytes that are needed.

    Raises:
        MalformedObject: the pack does not end with a valid index.
    """
    if pack_size > MAX_PACK_BYTES:
        raise MalformedObject(f"a pack of {pack_size} bytes is over the limit of {MAX_PACK_BYTES}")
    if len(tail) < _TAIL.size:
        if pack_size < len(_MAGIC) + _TAIL.size:
            raise MalformedObject(f"a pack of {pack_size} bytes is too short")
        return _TAIL.size
    checksum, count, magic = _TAIL.unpack(tail[-_TAIL.size :])
    needed_bytes: int = _TAIL.size + count * _ENTRY.size
    if magic != _TAIL_MAGIC or needed_bytes + len(_MAGIC) > pack_size:
        raise MalformedObject("a pack has no index at its end")
    if len(tail) < needed_bytes:
        return needed_bytes
    entries = tail[len(tail) - needed_bytes : len(tail) - _TAIL.size]
    if compute_digest(entries) != checksum:
        raise MalformedObject("the index of a pack does not fit its checksum")
    return [PackEntry(*fields) for fields in _ENTRY.iter_unpack(entries)]


# Longer documents are not read, because parsing takes up to 25 times as much memory.
MAX_SEALED_BYTES = 16 << 20
_PREFIX = b'{"checksum":"'
_CHECKSUM_DIGITS = 64
_ZEROS = b"0" * _CHECKSUM_DIGITS


def seal_json(document: dict[str, Any] | msgspec.Struct) -> bytes:
    """Return `document` as JSON text whose first key, `checksum`, covers every byte of it. `format` comes next.

    JSON lacks some values of Python. A number that is not finite becomes null, and an unpaired surrogate becomes `?`.
    """
    values: dict[str, Any] = _sanitize_json_value(msgspec.to_builtins(document))
    leading_fields = {"checksum": _ZEROS.decode(), **({"format": values.pop("format")} if "format" in values else {})}
    text = json.dumps({**leading_fields, **values}, indent=1, separators=(",", ":")).encode() + b"\n"
    # The checksum directly follows the brace, independent of the indentation of the rest.
    text = b"{" + text[1:].lstrip()
    checksum = blake3(text).hexdigest().encode()
    return _PREFIX + checksum + text[len(_PREFIX) + _CHECKSUM_DIGITS :]


def _sanitize_json_value(value: Any) -> Any:
    if isinstance(value, str):
        # Arguments and file names have surrogates for bytes that are not UTF-8.
        return value.encode(errors="replace").decode()
    if isinstance(value, dict):
        return {_sanitize_json_value(key): _sanitize_json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_sanitize_json_value(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def unseal_json(data: bytes) -> dict[str, Any]:
    """Return the document, without its checksum.

    Raises:
        MalformedObject: the checksum does not match, or the content is not a JSON object.
    """
    start = len(_PREFIX)
    end = len(_PREFIX) + _CHECKSUM_DIGITS
    if data[:start] != _PREFIX or len(data) < end:
        raise MalformedObject("it does not begin with a checksum")
    if blake3(_PREFIX + _ZEROS + data[end:]).hexdigest().encode() != data[start:end]:
        raise MalformedObject("its bytes do not fit its checksum")
    try:
        # This is stricter than `json`, which accepts invalid Unicode.
        document = msgspec.json.decode(data)
    except (ValueError, RecursionError) as error:
        raise MalformedObject(f"it is not JSON: {error}") from error
    if not isinstance(document, dict):
        raise MalformedObject("it is not a JSON object")
    document.pop("checksum")
    return document


def unseal_json_as(
    document_type: type[Document],
    data: bytes,
    *versions: int,
    upgrade: Callable[[dict[str, Any]], dict[str, Any]] = dict,
) -> Document:
    """Return the document as a value of type `document_type`, after `upgrade` has added what old documents lack.

    Raises:
        MalformedObject: also if the document does not match the type, or if `versions` lack its format.
    """
    document = unseal_json(data)
    if versions and document.get("format") not in versions:
        known = " and ".join(map(str, versions))
        raise MalformedObject(f"format {document.get('format')} is not known; this software knows {known}")
    try:
        return msgspec.convert(upgrade(document), document_type)
    except msgspec.ValidationError as error:
        raise MalformedObject(str(error)) from error
