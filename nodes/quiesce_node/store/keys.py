"""The keys and values in the column families of the store. docs/formats/record.md describes every byte.

All integers are big-endian, so that the byte order of RocksDB is the numeric order.
"""

from __future__ import annotations

import struct
from functools import partial

from quiesce.errors import DamagedStore

# A page has 2^10 positions. It is the unit in which snapshots find and compare changes.
PAGE_SHIFT = 10

MAX_VERSION = (1 << 31) - 1
# The maximum version in an import. A record at MAX_VERSION could never be changed again.
MAX_IMPORTED_VERSION = (1 << 30) - 1

DATABASE = struct.Struct(">I")
CLUSTER = struct.Struct(">IH")
# The key of a record: database, record cluster, position. The key of a page has a page number instead of the position.
RECORD = struct.Struct(">IHQ")
# Version and kind. The body follows.
RECORD_HEADER = struct.Struct(">IB")
STAMP = struct.Struct(">Q")
INDEX = struct.Struct(">II")
# Record cluster and position: the end of the key in a non-unique index, and the value in a unique index.
ENTRY_RID = struct.Struct(">HQ")

APPLIED = b"applied"
CLOCK = b"clock"
LEASE = b"lease"
MEMBERSHIP = b"membership"
LEVEL = b"level"
FORMAT = b"format"
NEXT_DATABASE = b"next-database"
FORMER_DATABASES = b"former-databases"
AUDIT = b"audit"
DIVERGED = b"diverged"
CHANGE_LOG = b"log-of-changes"
REPLICATION = b"replication"

# Index, term, and the number of applied commands of the next entry. The last is 0 unless that entry is partly applied.
APPLIED_VALUE = struct.Struct(">QQI")
COUNTERS_VALUE = struct.Struct(">QQ")
VERSION_VALUE = struct.Struct(">I")
ALLOCATION_VALUE = struct.Struct(">II")
SESSION_VALUE = struct.Struct(">QQ")
WORK_VALUE = struct.Struct(">Q")
# The progress of an index build: the records that were read, and the added entries.
BUILD_VALUE = struct.Struct(">QQ")
# Follows the prefix of an index in the keys of its build. They come after all entries, because each step writes the
# progress: before the entries, it would make each new table overlap all earlier ones, and compactions rewrite those.
BUILD_TAG = b"\xff"

_COUNTERS = struct.Struct(">cIH")
_ALLOCATION = struct.Struct(">cI")
_SESSION = struct.Struct(">cQ")
_OUTCOME = struct.Struct(">cQQ")
_AUDIT = struct.Struct(">2sBQ")

COUNTERS_PREFIX = b"c"
# The start of the keys of a record cluster follows.
CHECKSUM_PREFIX = b"x"
HIGHEST_VERSION_PREFIX = b"v"
ALLOCATION_PREFIX = b"n"
SESSION_PREFIX = b"s"
OUTCOME_PREFIX = b"o"
# The name of a user follows.
ACCOUNT_PREFIX = b"u/"
WORK_PREFIX = b"w/"
AUDIT_PREFIX = b"a/"
# The digest of a part of a large change follows. A standby keeps the parts until it has all.
CHANGE_PART_PREFIX = b"p/"


# Every write creates such keys, so these are native calls.

# (database, record cluster) → the meta key for the next position and the number of records of a record cluster.
counters_key = partial(_COUNTERS.pack, COUNTERS_PREFIX)
# (database, record cluster) → the meta key for the rolling checksum of a record cluster.
checksum_key = partial(_COUNTERS.pack, CHECKSUM_PREFIX)
# (database, record cluster) → the meta key for the highest version that a write has seen in a record cluster.
highest_version_key = partial(_COUNTERS.pack, HIGHEST_VERSION_PREFIX)
# (database) → the meta key for the next record cluster id and the next index id of a database.
allocation_key = partial(_ALLOCATION.pack, ALLOCATION_PREFIX)
# (session) → the meta key of a client session.
session_key = partial(_SESSION.pack, SESSION_PREFIX)
# (session, sequence) → the meta key for the outcome of one write in a session.
outcome_key = partial(_OUTCOME.pack, OUTCOME_PREFIX)
# (chain, number) → the meta key of an entry in the audit log.
audit_key = partial(_AUDIT.pack, AUDIT_PREFIX)


def parse_counters_key(key: bytes) -> tuple[int, int]:
    """Return database and record cluster of a key from `counters_key` or `checksum_key`."""
    _, database, cluster = _COUNTERS.unpack(key)
    return database, cluster


def parse_session_key(key: bytes) -> int:
    """Return the session of a key from `session_key`."""
    return int(_SESSION.unpack(key)[1])


def parse_outcome_key(key: bytes) -> tuple[int, int]:
    """Return session and sequence of a key from `outcome_key`."""
    _, session, sequence = _OUTCOME.unpack(key)
    return session, sequence


def get_counters_range(database: int) -> tuple[bytes, bytes]:
    """Return the key range of the counters of all record clusters in a database."""
    return COUNTERS_PREFIX + DATABASE.pack(database), get_prefix_end(COUNTERS_PREFIX + DATABASE.pack(database))


def get_checksums_range(database: int) -> tuple[bytes, bytes]:
    """Return the key range of the rolling checksums of all record clusters in a database."""
    prefix = CHECKSUM_PREFIX + DATABASE.pack(database)
    return prefix, get_prefix_end(prefix)


def get_highest_versions_range(database: int) -> tuple[bytes, bytes]:
    """Return the key range of the highest versions of all record clusters in a database."""
    prefix = HIGHEST_VERSION_PREFIX + DATABASE.pack(database)
    return prefix, get_prefix_end(prefix)


def get_change_parts_range() -> tuple[bytes, bytes]:
    """Return the key range of the parts of a large change."""
    return CHANGE_PART_PREFIX, get_prefix_end(CHANGE_PART_PREFIX)


def get_database_range(database: int) -> tuple[bytes, bytes]:
    """Return the key range of a database in the column families for records, pages and indexes."""
    return DATABASE.pack(database), get_prefix_end(DATABASE.pack(database))


def get_cluster_range(database: int, cluster: int) -> tuple[bytes, bytes]:
    """Return the key range of a record cluster in the column families for records and pages."""
    prefix = CLUSTER.pack(database, cluster)
    return prefix, get_prefix_end(prefix)


def get_index_range(database: int, index: int) -> tuple[bytes, bytes]:
    """Return the key range of an index in the column family for indexes."""
    prefix = INDEX.pack(database, index)
    return prefix, get_prefix_end(prefix)


def get_build_range(database: int, index: int) -> tuple[bytes, bytes]:
    """Return the range of the keys that an index has only during its build: the progress, and the tombstones."""
    return progress_key(database, index), get_index_range(database, index)[1]


def is_index_entry(key: bytes) -> bool:
    """Return whether a key of an index is outside of `get_build_range`."""
    return key[INDEX.size :] < BUILD_TAG


def progress_key(database: int, index: int) -> bytes:
    """Return the key for the progress of an index build."""
    return INDEX.pack(database, index) + BUILD_TAG


def tombstone_key(key: bytes, value: bytes) -> bytes:
    """Return the key which says that an entry was removed during the build of its index. It keeps their order."""
    return key[: INDEX.size] + BUILD_TAG + key[INDEX.size :] + value


def parse_tombstone_key(tombstone: bytes, *, unique: bool) -> tuple[bytes, bytes]:
    """Return key and value of the entry for a key from `tombstone_key`."""
    entry = tombstone[: INDEX.size] + tombstone[INDEX.size + len(BUILD_TAG) :]
    return (entry[: -ENTRY_RID.size], entry[-ENTRY_RID.size :]) if unique else (entry, b"")


def get_prefix_end(prefix: bytes) -> bytes:
    """Return the lowest key that is greater than all keys with `prefix`."""
    stripped = prefix.rstrip(b"\xff")
    if not stripped:
        # No such key exists. Eighteen bytes of 0xff are longer than any key of fixed length in the store.
        return b"\xff" * 18
    return stripped[:-1] + bytes((stripped[-1] + 1,))


def unpack_value(layout: struct.Struct, value: bytes) -> tuple[int, ...]:
    """Return the numbers in a stored value.

    Raises:
        DamagedStore: the value has the wrong length. A struct.error would count as a bug in the current command.
    """
    if len(value) != layout.size:
        raise DamagedStore(path="meta", detail=f"a value of {len(value)} bytes should have {layout.size}")
    return layout.unpack(value)


def format_rid(cluster: int, position: int) -> str:
    """Return a record id in OrientDB's notation."""
    return f"#{cluster}:{position}"


def get_record_kind(value: bytes) -> int:
    """Return the kind of a stored record without copying its body. Raises DamagedStore like `split_record`."""
    try:
        return value[RECORD_HEADER.size - 1]
    except IndexError:
        raise DamagedStore(path="records", detail=f"a record of {len(value)} bytes has no header") from None


def split_record(value: bytes) -> tuple[int, int, bytes]:
    """Return version, kind and body of a stored record.

    Raises:
        DamagedStore: the value is shorter than its header.
    """
    if len(value) < RECORD_HEADER.size:
        raise DamagedStore(path="records", detail=f"a record of {len(value)} bytes has no header")
    version, kind = RECORD_HEADER.unpack_from(value)
    return version, kind, value[RECORD_HEADER.size :]
