"""The pages of a snapshot: the page that describes a database, the limits of segments, and the page table.

Segments contain the records of the other pages. core/native/src/segment.rs encodes and decodes them. The bytes of all
pages depend only on their content. The page table has the place of each segment.

The content id is the digest of all records. It does not depend on the order in packs. It is a Merkle tree hash as in
RFC 9162, section 2.1.1, with BLAKE3-256 instead of SHA-256. Formats: docs/formats/snapshot.md.
"""

from __future__ import annotations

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

from quiesce import reasons
from quiesce.v1.databases_pb2 import Database, DatabaseState, IdAllocation
from quiesce_core.snapshot.containers import MAX_PACK_BYTES, MAX_SEGMENT_BYTES, MalformedObject, decompress_frame

# A page is an aligned range of this many positions in one record cluster.
PAGE_POSITIONS = 1024
# A segment ends before the record that would make it longer than this.
SEGMENT_BYTES = 4 << 20
_MAGIC = b"QSG\x01"
_HEADER = struct.Struct(">4sI")
# A node stores a record as this header, with version and kind, and the body: docs/formats/node-directory.md.
STORED_HEADER = struct.Struct(">IB")


def get_position_range(page: int, raw: bytes) -> range:
    """Return the positions from the first to the last record of a well-formed segment."""
    # The magic and the count come first. Then each record has two bytes for its position in the page.
    first, last = (int.from_bytes(raw[offset : offset + 2]) for offset in (8, 6 + 2 * parse_record_count(raw)))
    return range(page * PAGE_POSITIONS + first, page * PAGE_POSITIONS + last + 1)


def parse_record_count(raw: bytes) -> int:
    """Return the number of records that the header of a segment states.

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
    versions: tuple[int, ...] = struct.unpack_from(f">{count}I", raw, _HEADER.size + 2 * count)
    return max(versions, default=0)


def replace_versions(raw: bytes, version: int) -> bytes:
    """Return a valid segment with the same version for all its records."""
    count = parse_record_count(raw)
    start = _HEADER.size + 2 * count
    return b"".join((raw[:start], version.to_bytes(4) * count, raw[start + 4 * count :]))


_FORMAT = "quiesce-database/1"
_FORMAT_WITH_ALLOCATION = "quiesce-database/2"
# The largest `float` of protobuf, and the text that ProtoJSON writes for it. Its parser refuses this text.
_MAX_FLOAT = float.fromhex("0x1.fffffep127")
_MAX_FLOAT_ROUNDED = 3.4028235e38
# A longer page is split into several segments. This happens if an import has preserved many sections.
_SEGMENT_BYTES = 4 << 20
# A definition has at most 8 MiB (`DEFINITION_BYTES` in quiesce.limits). As JSON it can take seven times as much.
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
    """Return the part of a definition that belongs into a snapshot.

    Values that each cluster assigns by itself are left out: the id, the time of the last change, and the record counts.
    The state is included only if it is IMPORTING, so that an unfinished import is not restored as a complete database.
    An index that is not built yet is left out: a restore builds all indexes, and would fail at a duplicate key.

    The id allocation is left out if it follows from the rest. So a store that was restored from a snapshot without it
    has the content id of that snapshot.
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
    """Return the page of a database."""
    normalized = normalize_database(database)
    document = json_format.MessageToDict(normalized, preserving_proto_field_name=True)
    document["format"] = _FORMAT_WITH_ALLOCATION if normalized.HasField("allocation") else _FORMAT
    return json.dumps(document, sort_keys=True, separators=(",", ":"), ensure_ascii=True).encode()


def encode_database_segments(database: Database) -> list[tuple[bytes, int]]:
    """Return the page of a database in segments, each with its number of records, which is 0.

    Raises:
        SnapshotUnreadable: readers would refuse the page, or would read another definition from it.
    """
    page = encode_database_page(database)
    description = f"page of database `{database.name}`"
    try:
        decoded = decode_database_page(page)
    except MalformedObject as error:
        raise reasons.snapshot_unreadable(object=description, detail=error) from error
    if encode_database_page(decoded) != page:
        raise reasons.snapshot_unreadable(object=description, detail="it changes when it is read")
    return [(page[start : start + _SEGMENT_BYTES], 0) for start in range(0, len(page), _SEGMENT_BYTES)]


def decode_database_page(raw: bytes) -> Database:
    """Return the database that a page describes. Its id is 0, and its state is ONLINE unless the page says otherwise.

    Raises:
        MalformedObject: the bytes are not a database page of a known version.
    """
    if len(raw) > MAX_PAGE_BYTES:
        raise MalformedObject(f"a database page has {len(raw)} bytes, and the limit is {MAX_PAGE_BYTES}")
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
        raise MalformedObject("a database page has an invalid id of a dropped record cluster")
    if database.state == DatabaseState.DATABASE_STATE_UNSPECIFIED:
        database.state = DatabaseState.DATABASE_STATE_ONLINE
    return database


def _parse_float(text: str) -> float:
    number = float(text)
    return math.copysign(_MAX_FLOAT, number) if abs(number) == _MAX_FLOAT_ROUNDED else number


# A key of a DICTIONARY index, without the ids of database and index, and the id of its record. None: no record has it.
KeyOwner = tuple[bytes, tuple[int, int] | None]
_OWNERS_MAGIC = b"QKO\x01"
# Length of the key, record cluster (-1: none), position.
_OWNER = struct.Struct(">HhQ")
# The number of an owner page is the id of its index, followed by this many bits that count its pages.
OWNER_PAGE_BITS = 21


def encode_key_owners(owners: Iterable[KeyOwner]) -> Iterator[bytes]:
    """Yield owner pages of about SEGMENT_BYTES at most. Without owners there is none."""
    page = bytearray(_OWNERS_MAGIC)
    for key, rid in owners:
        if len(page) >= SEGMENT_BYTES:
            yield bytes(page)
            del page[len(_OWNERS_MAGIC) :]
        page += _OWNER.pack(len(key), *(rid or (-1, 0))) + key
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


# Used instead of a record cluster for the pages without records: page 0 describes the database, and the others are
# owner pages. They sort before the records.
DATABASE_PAGE = -1
# The size before compression, and the number of rows that always fit: the largest possible row, a delta, takes 174
# bytes. That leaves a million rows beyond SNAPSHOT_PAGES for the pages that have several segments.
MAX_TABLE_BYTES = 512 << 20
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
    """The older segment that a delta refers to. It is stored in full. The fields are those of `SegmentRow`.

    `delta_bytes` is the size of all deltas that successive snapshots have stored with this base. Only writers use it.
    """

    digest: Digest
    raw_length: Annotated[int, msgspec.Meta(le=MAX_SEGMENT_BYTES)]
    pack: int
    offset: Annotated[int, msgspec.Meta(le=MAX_PACK_BYTES)]
    stored_length: Annotated[int, msgspec.Meta(le=MAX_PACK_BYTES)]
    delta_bytes: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class SegmentRow(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """One segment. `database` and `pack` are indexes into the table's lists.

    `stamp` is the log index of the last change of the page. `checksum` is the sum of the hashes of the segment's
    records. It is empty for a database page, and if the writer has stored none.

    With a `base`, the frame at `offset` is a delta. `digest` and `raw_length` are still those of the segment.
    `signature` has offset and length of the signature of the full frame, in the pack of that frame.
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
        """`frames`, followed by the signature if there is one. That has no records, so its `raw_length` is 0."""
        if self.signature is None:
            return self.frames
        full = self.frames[0]
        return (*self.frames, DeltaBase(full.digest, 0, full.pack, *self.signature, 0))

    @property
    def frames(self) -> tuple[StoredFrame, ...]:
        """The frames that a reader needs for the segment, in the order of their use."""
        return (self,) if self.base is None else (self.base, self)

    @property
    def sort_key(self) -> tuple[int, int, int, int]:
        """The key by which rows are sorted."""
        return (self.database, self.cluster, self.page, self.segment)

    @property
    def has_key_owners(self) -> bool:
        """Whether the segment is an owner page."""
        return self.cluster == DATABASE_PAGE and self.page > 0


# The place of a frame in a pack, with the digest and the length of its content.
StoredFrame = SegmentRow | DeltaBase


class PageTable(msgspec.Struct, frozen=True, array_like=True):
    """Databases ordered by name, the digests of the packs, and one row per segment, ordered by place."""

    databases: list[TableDatabase]
    packs: list[Digest]
    rows: list[SegmentRow]

    @property
    def has_deltas(self) -> bool:
        """Whether a segment is stored as a delta."""
        return any(row.base for row in self.rows)


def _validate_table(table: PageTable) -> None:
    names = [database.name for database in table.databases]
    if any(a >= b for a, b in pairwise(names)):
        raise MalformedObject("the databases of a page table are not in order")
    if any(len(pack) != 32 for pack in table.packs) or len(set(table.packs)) != len(table.packs):
        raise MalformedObject("the packs of a page table are not distinct digests")
    if any(a.sort_key >= b.sort_key for a, b in pairwise(table.rows)):
        raise MalformedObject("the rows of a page table are not in order")
    databases = len(names)
    packs = len(table.packs)
    for row in table.rows:
        for frame in row.frames:
            if not 0 <= row.database < databases or not 0 <= frame.pack < packs or len(frame.digest) != 32:
                raise MalformedObject(f"the row of {row.sort_key} names a database or pack that is not in the table")
            if row.cluster < DATABASE_PAGE or min(row.page, row.segment, row.records, frame.offset, row.stamp) < 0:
                raise MalformedObject(f"the row of {row.sort_key} has a number below 0")
            if frame.stored_length <= 0 or frame.raw_length <= 0:
                raise MalformedObject(f"the row of {row.sort_key} is of an empty segment")
        if len(row.checksum) not in (0, CHECKSUM_BYTES):
            raise MalformedObject(f"the row of {row.sort_key} has a checksum of {len(row.checksum)} bytes")


def _select_magic(table: PageTable) -> bytes:
    return _TABLE_WITH_DELTAS_MAGIC if table.has_deltas else _TABLE_MAGIC


def encode_table(table: PageTable, nonce: bytes = b"") -> bytes:
    """Return the object of a page table: magic, then one LZ4 frame of MessagePack.

    With a `nonce`, the same table gets another name. The nonce follows in a frame that LZ4 skips.

    Raises:
        MalformedObject: rows are out of order, or refer to a database or pack that is not in the table.
        SnapshotTooLarge: there are more rows than readers accept.
        SnapshotUnreadable: readers would refuse a value.
    """
    _validate_table(table)
    packed = msgspec.msgpack.encode(table)
    if len(packed) > MAX_TABLE_BYTES:
        raise reasons.snapshot_too_large(object="page table", size=len(packed), limit=MAX_TABLE_BYTES)
    try:
        msgspec.msgpack.decode(packed, type=PageTable)
    except msgspec.ValidationError as error:
        raise reasons.snapshot_unreadable(object="page table", detail=error) from error
    frame: bytes = lz4.frame.compress(packed, content_checksum=True, store_size=True)
    nonce_frame = _SKIPPABLE_FRAME.pack(_SKIPPABLE_MAGIC, len(nonce)) + nonce if nonce else b""
    return _select_magic(table) + frame + nonce_frame


def decode_table(data: bytes) -> PageTable:
    """Return the page table in an object.

    Raises:
        MalformedObject: its version is unknown, or its rows are out of order or refer to missing databases or packs.
    """
    if not data.startswith((_TABLE_MAGIC, _TABLE_WITH_DELTAS_MAGIC)):
        known = f"{_TABLE_MAGIC.hex()} or {_TABLE_WITH_DELTAS_MAGIC.hex()}"
        raise MalformedObject(f"a page table begins with {data[:4].hex()}, not {known}")
    try:
        # The library reserves as much memory as the limit allows, and that counts for the limits of child processes.
        limit = min(MAX_TABLE_BYTES, _MAX_LZ4_RATIO * len(data))
        packed, _ = decompress_frame(data[len(_TABLE_MAGIC) :], limit)
        table = msgspec.msgpack.decode(packed, type=PageTable)
    except (ValueError, RecursionError) as error:
        raise MalformedObject(f"a page table cannot be read: {error}") from error
    _validate_table(table)
    if not data.startswith(_select_magic(table)):
        raise MalformedObject(f"a page table begins with {data[:4].hex()}, which does not fit its rows")
    return table


_LEAF = struct.Struct(">iQI32s")


def compute_table_content_id(table: PageTable) -> str:
    """Return the content id of the pages in a table, as 64 hexadecimal digits."""
    return compute_merkle_root(iter_merkle_leaves(table)).hex()


def iter_merkle_leaves(table: PageTable) -> Iterable[bytes]:
    """Yield the leaves of the tree, one per row: database name, record cluster, page, segment and digest."""
    names = [_encode_name(database.name) for database in table.databases]
    for row in table.rows:
        yield names[row.database] + _LEAF.pack(row.cluster, row.page, row.segment, row.digest)


def _encode_name(name: str) -> bytes:
    encoded = name.encode()
    return struct.pack(">I", len(encoded)) + encoded


def compute_merkle_root(leaves: Iterable[bytes]) -> bytes:
    """Return the Merkle tree hash of the items."""
    # Pairing neighbours, and moving up an odd last item, builds the tree of RFC 9162 without recursion.
    level = [blake3(b"\x00" + leaf).digest() for leaf in leaves]
    if not level:
        return blake3(b"").digest()
    while len(level) > 1:
        odd = [level[-1]] if len(level) % 2 else []
        pairs = zip(level[::2], level[1::2], strict=False)
        level = [blake3(b"\x01" + left + right).digest() for left, right in pairs] + odd
    return level[0]
