"""The two container formats of a repository. Both detect the modification of any byte.

*Sealed JSON* is a JSON document that starts with its own checksum. See docs/formats/repository.md, "Sealed JSON".

A *pack* bundles compressed segments (*frames*), and is named after the BLAKE3-256 of its bytes. A trailing index makes
it readable without a manifest. A frame may be a *delta* against an older segment, its base. A *signature* lists the
version and a short hash of each record in a segment, so that a delta can be computed without downloading the base.
See docs/formats/snapshot.md, "Pack".
"""

import json
import math
import struct
from collections.abc import Callable, Sequence
from compression import zstd
from typing import Any, Literal, NamedTuple, get_args

import lz4.frame
import msgspec
from blake3 import blake3

from quiesce_core._native import apply_delta, encode_delta, segment_digest, segment_signature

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
# For each of the 1,024 positions in a page, a signature stores a version (4 bytes) and a hash (3 bytes).
_SIGNATURE_BYTES = 1024 * (4 + 3)
# A delta stores one flag for each position.
_DELTA_FLAG_BYTES = 1024
# Space that a pack reserves for its tail and a nonce.
_RESERVED_BYTES = 1024
_ENTRY = struct.Struct(">32sIII")
# BLAKE3 of the entries, number of entries, magic.
_TAIL = struct.Struct(">32sI4s")
# A limit for readers. Before compression, a segment normally holds at most 4 MiB, or a single record.
MAX_SEGMENT_BYTES = 64 << 20
# A pack holds at most 32 MiB, or a single segment, plus its index. With tiny segments, the index can double its size.
MAX_PACK_BYTES = 64 << 20


class PackEntry(NamedTuple):
    """The location of a segment in a pack. Offset and lengths are in bytes.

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
    """Return the id of a delta in a pack index. It differs from all segment digests, so writers cannot confuse them."""
    return compute_digest(_DELTA_ID_PREFIX + base_digest + digest)


def compute_signature_id(digest: bytes) -> bytes:
    """Return the id of a segment's signature in a pack index."""
    return compute_digest(_SIGNATURE_ID_PREFIX + digest)


def compress(raw: bytes, compression: Compression = DEFAULT_COMPRESSION) -> bytes:
    """Compress `raw` into one frame."""
    # Zstandard level 1 is 30 % smaller than LZ4: docs/decisions/0137-deltas.md. Frames need no checksum, because each
    # segment has a digest.
    frame: bytes = lz4.frame.compress(raw) if compression == "lz4" else zstd.compress(raw, 1)
    return frame


def compress_signature(raw: bytes, digest: bytes) -> bytes:
    """Compute the signature of a record segment, and compress it into one frame."""
    # This frame needs a checksum, because the page table stores no digest for signatures.
    options: dict[int, int] = {zstd.CompressionParameter.checksum_flag: 1}
    return zstd.compress(segment_signature(raw, digest), options=options)


def decompress_signature(frame: bytes) -> bytes:
    """Return the signature in a frame. Raises MalformedObject if the frame is damaged."""
    return decompress(frame, _SIGNATURE_BYTES)


def compress_delta(raw: bytes, base_signature: bytes, base_digest: bytes) -> bytes | None:
    """Return a delta frame, or None if a record has the same version as in the base, but different content."""
    delta = encode_delta(raw, base_signature, base_digest)
    return _DELTA_MAGIC + compress(delta) if delta else delta


def decompress(frame: bytes, raw_length: int, base: bytes = b"") -> bytes:
    """Return the content of exactly one frame. A delta needs the content of its `base`.

    Raises:
        MalformedObject: the frame is incomplete, or its content is not `raw_length` bytes long.
    """
    if not 0 <= raw_length <= MAX_SEGMENT_BYTES:
        raise MalformedObject(f"a length of {raw_length} bytes is over the limit of {MAX_SEGMENT_BYTES}")
    raw, rest = decompress_frame(frame, raw_length, base)
    if rest or len(raw) != raw_length:
        raise MalformedObject(f"a frame holds {len(raw)} bytes (expected {raw_length}) and {len(rest)} trailing bytes")
    return raw


def unpack_segment(frame: bytes, raw_length: int, digest: bytes, base: bytes = b"") -> bytes:
    """Decompress a segment and verify its digest. Raises MalformedObject."""
    raw = decompress(frame, raw_length, base)
    if segment_digest(raw) != digest:
        raise MalformedObject("the segment does not match its digest")
    return raw


def decompress_frame(data: bytes, limit: int, base: bytes = b"") -> tuple[bytes, bytes]:
    """Decompress the frame at the start of `data`, and return its content and the bytes that follow it.

    Zstandard and LZ4 are detected automatically. If `base` is given, the frame is a delta against that content.

    Raises:
        MalformedObject: the frame is incomplete, or its content is longer than `limit`. At most `limit` bytes are
            decompressed.
    """
    try:
        if base and data.startswith(_DELTA_MAGIC):
            delta, rest = decompress_frame(data.removeprefix(_DELTA_MAGIC), _DELTA_FLAG_BYTES + limit)
            return apply_delta(base, delta), rest
        # In snapshot format 2, a delta is a Zstandard frame that uses its base as a prefix dictionary.
        prefix = zstd.ZstdDict(base, is_raw=True).as_prefix if base else None
        is_zstandard = base or data.startswith(_ZSTANDARD_MAGIC)
        decompressor = zstd.ZstdDecompressor(prefix) if is_zstandard else lz4.frame.LZ4FrameDecompressor()
        raw: bytes = decompressor.decompress(data, max_length=max(limit, 1))
    except (zstd.ZstdError, RuntimeError, ValueError, MemoryError) as error:
        raise MalformedObject(f"it cannot be decompressed: {error}") from error
    if not decompressor.eof:
        raise MalformedObject(f"a frame is truncated, or its content is longer than {limit} bytes")
    return raw, decompressor.unused_data or b""


class PackBuilder:
    """Collects compressed segments in memory until the pack is full."""

    def __init__(self) -> None:
        self._parts: list[bytes | memoryview] = [_MAGIC]
        self._entries: list[PackEntry] = []
        self.size = len(_MAGIC)
        # The signatures that `place_signatures` will append, each with the entry of its segment.
        self._signatures: list[tuple[PackEntry, bytes]] = []
        # Their total size, including their index entries.
        self._signature_bytes = 0

    def __len__(self) -> int:
        return len(self._entries)

    def has_space_for(self, frame: bytes) -> bool:
        """Return whether `frame` fits into the pack. The first frame always fits."""
        # With tiny segments, the index outgrows the frames, so MAX_PACK_BYTES can be reached first. Also leave space
        # for the signature of this frame.
        index_bytes = len(self._entries) * _ENTRY.size
        max_bytes = min(PACK_BYTES, MAX_PACK_BYTES - index_bytes - _SIGNATURE_BYTES - _RESERVED_BYTES)
        return not self._entries or self.size + self._signature_bytes + len(frame) <= max_bytes

    def add(self, raw_digest: bytes, frame: bytes, raw_length: int, signature: bytes = b"") -> int:
        """Append a compressed segment, and return its offset. The signature is queued for `place_signatures`."""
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

        Returns `(offset, length)` of each signature, keyed by the offset of its segment.
        """
        locations = {}
        for entry, signature in self._signatures:
            offset = self.add(compute_signature_id(entry.digest), signature, entry.raw_length)
            locations[entry.offset] = (offset, len(signature))
        return locations

    def add_nonce(self, nonce: bytes) -> None:
        """Add an unreferenced segment, so that an otherwise identical pack gets a different name."""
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
    """Parse the index of a pack from `tail`, the last bytes of the pack. `pack_size` is the pack's total size.

    If `tail` is too short, return the number of trailing bytes that are needed, so that the caller can try again.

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
        raise MalformedObject("the pack index does not match its checksum")
    return [PackEntry(*fields) for fields in _ENTRY.iter_unpack(entries)]


# Larger documents are rejected, because parsing takes up to 25 times their size in memory.
MAX_SEALED_BYTES = 16 << 20
_PREFIX = b'{"checksum":"'
_CHECKSUM_DIGITS = 64
_ZEROS = b"0" * _CHECKSUM_DIGITS


def seal_json(document: dict[str, Any] | msgspec.Struct) -> bytes:
    """Return `document` as JSON text whose first key, `checksum`, covers every byte of it. `format` comes next.

    JSON cannot represent every Python value: a non-finite number becomes null, and an unpaired surrogate becomes `?`.
    """
    values: dict[str, Any] = _sanitize_json_value(msgspec.to_builtins(document))
    # The checksum is computed with zeros in its own place.
    leading_fields = {"checksum": _ZEROS.decode()}
    if "format" in values:
        leading_fields["format"] = values.pop("format")
    text = json.dumps({**leading_fields, **values}, indent=1, separators=(",", ":")).encode() + b"\n"
    # The checksum directly follows the brace, independent of the indentation of the rest.
    text = b"{" + text[1:].lstrip()
    checksum = blake3(text).hexdigest().encode()
    return _PREFIX + checksum + text[len(_PREFIX) + _CHECKSUM_DIGITS :]


def _sanitize_json_value(value: Any) -> Any:
    if isinstance(value, str):
        # Python represents non-UTF-8 bytes in arguments and file names as surrogates.
        return value.encode(errors="replace").decode()
    if isinstance(value, dict):
        return {_sanitize_json_value(key): _sanitize_json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_sanitize_json_value(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def unseal_json(data: bytes) -> dict[str, Any]:
    """Verify and parse sealed JSON, and return the document without its checksum.

    Raises:
        MalformedObject: the checksum does not match, or the content is not a JSON object.
    """
    start = len(_PREFIX)
    end = len(_PREFIX) + _CHECKSUM_DIGITS
    if data[:start] != _PREFIX or len(data) < end:
        raise MalformedObject("it does not begin with a checksum")
    if blake3(_PREFIX + _ZEROS + data[end:]).hexdigest().encode() != data[start:end]:
        raise MalformedObject("its content does not match its checksum")
    try:
        # This is stricter than `json`, which accepts invalid Unicode.
        document = msgspec.json.decode(data)
    except (ValueError, RecursionError) as error:
        raise MalformedObject(f"it is not JSON: {error}") from error
    if not isinstance(document, dict):
        raise MalformedObject("it is not a JSON object")
    document.pop("checksum")
    return document


def unseal_json_as[Document: msgspec.Struct](
    document_type: type[Document],
    data: bytes,
    *versions: int,
    upgrade: Callable[[dict[str, Any]], dict[str, Any]] = dict,
) -> Document:
    """Verify sealed JSON, and convert it to `document_type`. `upgrade` first fills in fields that old documents omit.

    Raises:
        MalformedObject: the document is damaged, does not match the type, or has a format that is not in `versions`.
    """
    document = unseal_json(data)
    if versions and document.get("format") not in versions:
        known = " and ".join(map(str, versions))
        raise MalformedObject(f"format {document.get('format')} is not supported; this version supports {known}")
    try:
        return msgspec.convert(upgrade(document), document_type)
    except msgspec.ValidationError as error:
        raise MalformedObject(str(error)) from error
