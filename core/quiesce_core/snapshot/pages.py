"""The pages of a snapshot, and the page table that locates them. See docs/formats/snapshot.md.

There are three kinds of page. A *record page* holds a range of records, and is encoded by core/native/src/segment.rs.
A *database page* holds the definition of a database. An *owner page* maps DICTIONARY index keys to their records. Each
page is stored as one or more *segments*, and its bytes depend only on its content.

The *content id* is a digest of all pages, independent of how they are arranged in packs. It is a Merkle tree hash as
in RFC 9162, section 2.1.1, with BLAKE3-256 instead of SHA-256.
"""

import json
import math
import struct
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Annotated, Any

import lz4.frame
import msgspec
from blake3 import blake3
from google.protobuf import json_format

from quiesce.errors import SnapshotTooLarge, SnapshotUnreadable
from quiesce.v1.databases_pb2 import Database, DatabaseState, IdAllocation
from quiesce_core._native import segment_digest
from quiesce_core.snapshot.containers import MAX_PACK_BYTES, MAX_SEGMENT_BYTES, MalformedObject, decompress_frame

# A page is an aligned range of this many positions in one record cluster.
PAGE_POSITIONS = 1024
# A segment ends before the record that would make it longer than this.
SEGMENT_BYTES = 4 << 20
_MAGIC = b"QSG\x01"
# Magic and record count. They are followed by all positions within the page, and then by all versions.
_HEADER = struct.Struct(">4sI")
_POSITION_BYTES = 2
_VERSION_BYTES = 4
# A node stores a record as this header (version and kind) followed by the body: docs/formats/node-directory.md.
STORED_HEADER = struct.Struct(">IB")


def get_position_range(page: int, raw: bytes) -> range:
    """Return the positions from the first to the last record of a well-formed segment."""
    last_offset = _HEADER.size + _POSITION_BYTES * (parse_record_count(raw) - 1)
    first = int.from_bytes(raw[_HEADER.size : _HEADER.size + _POSITION_BYTES])
    last = int.from_bytes(raw[last_offset : last_offset + _POSITION_BYTES])
    return range(page * PAGE_POSITIONS + first, page * PAGE_POSITIONS + last + 1)


def parse_record_count(raw: bytes) -> int:
    """Return the record count from a segment's header.

    Raises:
        MalformedObject: the bytes are not a segment of a known version.
    """
    if len(raw) < _HEADER.size:
        raise MalformedObject(f"a segment of {len(raw)} bytes is too short")
    magic, count = _HEADER.unpack_from(raw)
    if magic != _MAGIC:
        raise MalformedObject(f"a segment begins with {magic.hex()}, not {_MAGIC.hex()}")
    return int(count)


def find_highest_version(raw: bytes) -> int:
    """Return the highest version of the records in a well-formed segment."""
    count = parse_record_count(raw)
    versions: tuple[int, ...] = struct.unpack_from(f">{count}I", raw, _HEADER.size + _POSITION_BYTES * count)
    return max(versions, default=0)


def replace_versions(raw: bytes, version: int) -> bytes:
    """Return a copy of a well-formed segment in which every record has the given version."""
    count = parse_record_count(raw)
    start = _HEADER.size + _POSITION_BYTES * count
    end = start + _VERSION_BYTES * count
    return b"".join((raw[:start], version.to_bytes(_VERSION_BYTES) * count, raw[end:]))


_FORMAT = "quiesce-database/1"
_FORMAT_WITH_ALLOCATION = "quiesce-database/2"
# The largest protobuf `float`, and the rounded value that ProtoJSON writes for it, but that its own parser rejects.
_MAX_FLOAT = float.fromhex("0x1.fffffep127")
_MAX_FLOAT_ROUNDED = 3.4028235e38
# A larger database page is split into several segments. This happens if an import preserved many sections.
_SEGMENT_BYTES = 4 << 20
# A definition is at most 8 MiB (`DEFINITION_BYTES` in quiesce.limits), but can be seven times as large as JSON.
MAX_PAGE_BYTES = 64 << 20


def get_id_allocation(database: Database) -> IdAllocation:
    """Return the id allocation of a database. If it has none, the next ids follow the highest ones that exist."""
    if database.HasField("allocation"):
        return database.allocation
    return IdAllocation(
        next_cluster=max((cluster.id for cluster in database.clusters), default=-1) + 1,
        next_index=max((index.id for index in database.indexes), default=0) + 1,
    )


def normalize_database(database: Database) -> Database:
    """Return a copy of a database definition with only the fields that belong in a snapshot.

    Values that each cluster assigns itself are omitted: the id, the time of the last change, and the record counts.
    The state is kept only if it is IMPORTING, so that an unfinished import is not restored as a complete database.
    Unbuilt indexes are omitted, because a restore builds all indexes, and would fail on a duplicate key.

    The id allocation is omitted if it can be derived from the other fields. This way, a store that was restored from
    a snapshot without an allocation has the same content id as that snapshot.
    """
    normalized = Database()
    normalized.CopyFrom(database)
    del normalized.indexes[:]
    normalized.indexes.extend(index for index in database.indexes if not index.HasField("build"))
    normalized.ClearField("id")
    normalized.ClearField("changed_at")
    normalized.ClearField("request_id")
    if normalized.state != DatabaseState.DATABASE_STATE_IMPORTING:
        normalized.ClearField("state")
    for cluster in normalized.clusters:
        cluster.ClearField("records")
    normalized.ClearField("allocation")
    if database.HasField("allocation") and database.allocation != get_id_allocation(normalized):
        normalized.allocation.CopyFrom(database.allocation)
    return normalized


def encode_database_page(database: Database) -> bytes:
    """Encode a database definition as canonical JSON."""
    normalized = normalize_database(database)
    document = json_format.MessageToDict(normalized, preserving_proto_field_name=True)
    document["format"] = _FORMAT_WITH_ALLOCATION if normalized.HasField("allocation") else _FORMAT
    return json.dumps(document, sort_keys=True, separators=(",", ":"), ensure_ascii=True).encode()


def encode_database_segments(database: Database) -> list[tuple[bytes, int]]:
    """Encode a database page as a list of `(segment, record count)`. The record count is always 0.

    Raises:
        SnapshotUnreadable: readers would reject the page, or would decode a different definition from it.
    """
    page = encode_database_page(database)
    description = f"page of database `{database.name}`"
    try:
        decoded = decode_database_page(page)
    except MalformedObject as error:
        raise SnapshotUnreadable(object=description, detail=error) from error
    if encode_database_page(decoded) != page:
        raise SnapshotUnreadable(object=description, detail="it decodes to a different definition")
    return [(page[start : start + _SEGMENT_BYTES], 0) for start in range(0, len(page), _SEGMENT_BYTES)]


def decode_database_page(raw: bytes) -> Database:
    """Decode a database page. The result has id 0, and is ONLINE unless the page specifies another state.

    Raises:
        MalformedObject: the bytes are not a database page of a known version.
    """
    if len(raw) > MAX_PAGE_BYTES:
        raise MalformedObject(f"a database page of {len(raw)} bytes is over the limit of {MAX_PAGE_BYTES}")
    try:
        document: dict[str, Any] = json.loads(raw, parse_float=_parse_float)
        page_format = document.pop("format")
        expected_format = _FORMAT_WITH_ALLOCATION if "allocation" in document else _FORMAT
        if page_format != expected_format:
            raise MalformedObject(f"a database page has format {page_format!r}, not {expected_format!r}")
        database = json_format.ParseDict(document, Database())
    except (json_format.ParseError, ValueError, KeyError, AttributeError, TypeError, RecursionError) as error:
        if isinstance(error, MalformedObject):
            raise
        raise MalformedObject(f"a database page cannot be read: {type(error).__name__}: {error}") from error
    if any(cluster >= 1 << 15 for cluster in database.allocation.dropped_clusters):
        raise MalformedObject("a database page lists a dropped record cluster with an invalid id")
    if database.state == DatabaseState.DATABASE_STATE_UNSPECIFIED:
        database.state = DatabaseState.DATABASE_STATE_ONLINE
    return database


def _parse_float(text: str) -> float:
    number = float(text)
    return math.copysign(_MAX_FLOAT, number) if abs(number) == _MAX_FLOAT_ROUNDED else number


# A DICTIONARY index key (without its database and index prefix), and the id of the record that owns it, or None.
KeyOwner = tuple[bytes, tuple[int, int] | None]
_OWNERS_MAGIC = b"QKO\x01"
# Length of the key, record cluster (-1: none), position.
_OWNER = struct.Struct(">HhQ")
# An owner page's number consists of the index id in the high bits, and a page counter in this many low bits.
OWNER_PAGE_BITS = 21
# From this cluster level, a snapshot also has owner pages for an index that is being built. 0.7.0 would reject them.
BUILD_OWNERS_LEVEL = 6
# This is added to the numbers of those pages.
_FIRST_BUILD_OWNER_PAGE = 1 << 52


def get_first_owner_page(index_id: int, *, is_building: bool) -> int:
    """Return the number of the first owner page of an index."""
    return (index_id << OWNER_PAGE_BITS) + (_FIRST_BUILD_OWNER_PAGE if is_building else 0)


def encode_key_owners(owners: Iterable[KeyOwner]) -> Iterator[bytes]:
    """Encode key owners as pages of up to about SEGMENT_BYTES. Yields nothing if there are no owners."""
    page = bytearray(_OWNERS_MAGIC)
    for key, rid in owners:
        if len(page) >= SEGMENT_BYTES:
            yield bytes(page)
            del page[len(_OWNERS_MAGIC) :]
        cluster, position = rid or (-1, 0)
        page += _OWNER.pack(len(key), cluster, position) + key
    if page != _OWNERS_MAGIC:
        yield bytes(page)


def decode_key_owners(raw: bytes) -> list[KeyOwner]:
    """Return the content of an owner page.

    Raises:
        MalformedObject: the bytes are not an owner page of a known version.
    """
    if not raw.startswith(_OWNERS_MAGIC):
        raise MalformedObject(f"an owner page begins with {raw[:4].hex()}, not {_OWNERS_MAGIC.hex()}")
    owners: list[KeyOwner] = []
    offset = len(_OWNERS_MAGIC)
    while offset + _OWNER.size <= len(raw):
        length, cluster, position = _OWNER.unpack_from(raw, offset)
        offset += _OWNER.size + length
        owners.append((raw[offset - length : offset], None if cluster < 0 else (cluster, position)))
    if offset != len(raw):
        raise MalformedObject("an owner page ends inside a key")
    return owners


# The pseudo record cluster of the pages without records: page 0 is the database page, and the others are owner pages.
# They sort before the record pages.
DATABASE_PAGE = -1
# The maximum size of a page table before compression.
MAX_TABLE_BYTES = 512 << 20
# The number of rows that always fit, given that the largest possible row, a delta, takes 174 bytes. This leaves a
# million rows beyond SNAPSHOT_PAGES for pages with several segments.
GUARANTEED_TABLE_ROWS = 3_000_000
# LZ4 cannot compress anything by a larger factor.
_MAX_LZ4_RATIO = 256
CHECKSUM_BYTES = 16
_TABLE_MAGIC = b"QPT\x01"
_TABLE_WITH_DELTAS_MAGIC = b"QPT\x02"
_SKIPPABLE_FRAME = struct.Struct("<II")
_SKIPPABLE_MAGIC = 0x184D2A50


Digest = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
_PackBytes = Annotated[int, msgspec.Meta(gt=0, le=MAX_PACK_BYTES)]


class TableDatabase(msgspec.Struct, frozen=True, array_like=True):
    """A database in the table. `id` is its id in the cluster, which helps the next snapshot to find it again."""

    name: str
    id: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class DeltaBase(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The older, fully stored segment that a delta refers to. The fields have the same meaning as in `SegmentRow`.

    `delta_bytes` is the total size of the deltas that snapshots have stored against this base. Only writers use it.
    """

    digest: Digest
    raw_length: Annotated[int, msgspec.Meta(le=MAX_SEGMENT_BYTES)]
    pack: int
    offset: Annotated[int, msgspec.Meta(le=MAX_PACK_BYTES)]
    stored_length: Annotated[int, msgspec.Meta(le=MAX_PACK_BYTES)]
    delta_bytes: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class SegmentRow(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """The page table row for one segment. `database` and `pack` are indexes into the table's lists.

    `stamp` is the log index at which the page last changed. `checksum` is the sum of the segment's record hashes. It
    is empty for a database page, or if the writer did not store one.

    If `base` is set, the frame at `offset` is a delta, but `digest` and `raw_length` still describe the full segment.
    `signature` is `(offset, length)` of the full frame's signature, which is in the same pack as that frame.
    """

    database: int
    cluster: Annotated[int, msgspec.Meta(lt=1 << 15)]
    page: Annotated[int, msgspec.Meta(lt=1 << 53)]
    segment: Annotated[int, msgspec.Meta(lt=1 << 10)]
    digest: Digest
    records: Annotated[int, msgspec.Meta(le=1 << 10)]
    raw_length: Annotated[int, msgspec.Meta(le=MAX_SEGMENT_BYTES)]
    pack: int
    offset: Annotated[int, msgspec.Meta(le=MAX_PACK_BYTES)]
    stored_length: Annotated[int, msgspec.Meta(le=MAX_PACK_BYTES)]
    stamp: Annotated[int, msgspec.Meta(le=(1 << 63) - 1)]
    checksum: bytes = b""
    base: DeltaBase | None = None
    signature: tuple[_PackBytes, _PackBytes] | None = None

    @property
    def full_frame(self) -> DeltaBase:
        """The frame that a later delta of this segment would refer to."""
        return self.base or DeltaBase(self.digest, self.raw_length, self.pack, self.offset, self.stored_length, 0)

    @property
    def stored_frames(self) -> tuple[StoredFrame, ...]:
        """`frames`, followed by the signature, if any. A signature contains no records, so its `raw_length` is 0."""
        if self.signature is None:
            return self.frames
        full = self.frames[0]
        return (*self.frames, DeltaBase(full.digest, 0, full.pack, *self.signature, 0))

    @property
    def frames(self) -> tuple[StoredFrame, ...]:
        """The frames that are needed to read the segment, base first."""
        return (self,) if self.base is None else (self.base, self)

    @property
    def sort_key(self) -> tuple[int, int, int, int]:
        """The key by which rows are sorted."""
        return (self.database, self.cluster, self.page, self.segment)

    @property
    def has_key_owners(self) -> bool:
        """Whether the segment is an owner page."""
        return self.cluster == DATABASE_PAGE and self.page > 0

    @property
    def is_content(self) -> bool:
        """Whether the content id covers the segment. It omits the owner pages of unbuilt indexes, as a restore does."""
        return self.cluster != DATABASE_PAGE or self.page < _FIRST_BUILD_OWNER_PAGE


def describe_segment(
    cluster: int, page: int, segment: int, raw: bytes, checksum: bytes = b"", *, database: int = 0
) -> SegmentRow:
    """Return a row for a segment that is not stored in a pack. Raises MalformedObject if it has no valid header."""
    return SegmentRow(
        database=database,
        cluster=cluster,
        page=page,
        segment=segment,
        digest=segment_digest(raw),
        records=0 if cluster == DATABASE_PAGE else parse_record_count(raw),
        raw_length=len(raw),
        pack=0,
        offset=0,
        stored_length=0,
        stamp=0,
        checksum=checksum,
    )


# The location of a frame in a pack, with the digest and length of its content.
StoredFrame = SegmentRow | DeltaBase


class PageTable(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot's databases (sorted by name), its pack digests, and one row per segment (sorted by `sort_key`)."""

    databases: list[TableDatabase]
    packs: list[Digest]
    rows: list[SegmentRow]

    @property
    def has_deltas(self) -> bool:
        """Whether any segment is stored as a delta."""
        return any(row.base for row in self.rows)


def _validate_table(table: PageTable) -> None:
    """Raise MalformedObject unless a page table is sorted, has no duplicates, and all its values are in range."""
    names = [database.name for database in table.databases]
    if any(a >= b for a, b in pairwise(names)):
        raise MalformedObject("the databases of a page table are not in order")
    if any(len(pack) != 32 for pack in table.packs) or len(set(table.packs)) != len(table.packs):
        raise MalformedObject("a page table contains invalid or duplicate pack digests")
    if any(a.sort_key >= b.sort_key for a, b in pairwise(table.rows)):
        raise MalformedObject("the rows of a page table are not in order")

    databases = len(names)
    packs = len(table.packs)
    for row in table.rows:
        for frame in row.frames:
            if not 0 <= row.database < databases or not 0 <= frame.pack < packs or len(frame.digest) != 32:
                raise MalformedObject(f"row {row.sort_key} refers to a database or pack that is not in the table")
            if row.cluster < DATABASE_PAGE or min(row.page, row.segment, row.records, frame.offset, row.stamp) < 0:
                raise MalformedObject(f"row {row.sort_key} contains a negative number")
            if frame.stored_length <= 0 or frame.raw_length <= 0:
                raise MalformedObject(f"row {row.sort_key} describes an empty segment")
        if len(row.checksum) not in (0, CHECKSUM_BYTES):
            raise MalformedObject(f"row {row.sort_key} has a checksum of {len(row.checksum)} bytes")


def _select_magic(table: PageTable) -> bytes:
    return _TABLE_WITH_DELTAS_MAGIC if table.has_deltas else _TABLE_MAGIC


def encode_table(table: PageTable, nonce: bytes = b"") -> bytes:
    """Encode a page table as a magic number followed by one LZ4 frame of MessagePack.

    A `nonce` is appended as a skippable LZ4 frame. It gives the same table a different digest, and thus object name.

    Raises:
        MalformedObject: rows are out of order, or refer to a database or pack that is not in the table.
        SnapshotTooLarge: there are more rows than readers accept.
        SnapshotUnreadable: readers would reject one of its values.
    """
    _validate_table(table)
    packed = msgspec.msgpack.encode(table)
    if len(packed) > MAX_TABLE_BYTES:
        raise SnapshotTooLarge(object="page table", size=len(packed), limit=MAX_TABLE_BYTES)
    try:
        msgspec.msgpack.decode(packed, type=PageTable)
    except msgspec.ValidationError as error:
        raise SnapshotUnreadable(object="page table", detail=error) from error
    frame: bytes = lz4.frame.compress(packed, content_checksum=True, store_size=True)
    nonce_frame = _SKIPPABLE_FRAME.pack(_SKIPPABLE_MAGIC, len(nonce)) + nonce if nonce else b""
    return _select_magic(table) + frame + nonce_frame


def decode_table(data: bytes) -> PageTable:
    """Decode and validate a stored page table.

    Raises:
        MalformedObject: its version is unknown, or its rows are out of order or refer to missing databases or packs.
    """
    if not data.startswith((_TABLE_MAGIC, _TABLE_WITH_DELTAS_MAGIC)):
        known = f"{_TABLE_MAGIC.hex()} or {_TABLE_WITH_DELTAS_MAGIC.hex()}"
        raise MalformedObject(f"a page table begins with {data[:4].hex()}, not {known}")
    try:
        # Keep the limit low, because LZ4 allocates that much, which counts against a child process's memory limit.
        limit = min(MAX_TABLE_BYTES, _MAX_LZ4_RATIO * len(data))
        packed, _ = decompress_frame(data[len(_TABLE_MAGIC) :], limit)
        table = msgspec.msgpack.decode(packed, type=PageTable)
    except (ValueError, RecursionError) as error:
        raise MalformedObject(f"a page table cannot be read: {error}") from error
    _validate_table(table)
    if not data.startswith(_select_magic(table)):
        raise MalformedObject(f"a page table begins with {data[:4].hex()}, which does not match its rows")
    return table


_LEAF = struct.Struct(">iQI32s")


def compute_table_content_id(table: PageTable) -> str:
    """Return the content id of the pages in a table, as 64 hexadecimal digits."""
    return compute_merkle_root(iter_merkle_leaves(table)).hex()


def iter_merkle_leaves(table: PageTable) -> Iterable[bytes]:
    """Yield the leaves of the tree, one per row: database name, record cluster, page, segment and digest."""
    names = [_encode_name(database.name) for database in table.databases]
    for row in table.rows:
        if row.is_content:
            yield names[row.database] + _LEAF.pack(row.cluster, row.page, row.segment, row.digest)


def _encode_name(name: str) -> bytes:
    encoded = name.encode()
    return struct.pack(">I", len(encoded)) + encoded


def compute_merkle_root(leaves: Iterable[bytes]) -> bytes:
    """Return the Merkle tree hash of the items."""
    # Hashing adjacent pairs, and carrying an unpaired last item up a level, builds the RFC 9162 tree without recursion.
    level = [blake3(b"\x00" + leaf).digest() for leaf in leaves]
    if not level:
        return blake3(b"").digest()
    while len(level) > 1:
        odd = [level[-1]] if len(level) % 2 else []
        pairs = zip(level[::2], level[1::2], strict=False)
        level = [blake3(b"\x01" + left + right).digest() for left, right in pairs] + odd
    return level[0]
