"""The binary layout of the store's keys and values. docs/formats/record.md describes every byte.

All integers are big-endian, so that RocksDB's bytewise ordering matches numeric ordering.
"""

import struct
from functools import partial

from quiesce.errors import DamagedStore

# A page spans 2^10 positions. It is the unit in which snapshots detect and compare changes.
PAGE_SHIFT = 10

MAX_VERSION = (1 << 31) - 1
# The maximum version in an import. A record at MAX_VERSION could never be changed again.
MAX_IMPORTED_VERSION = (1 << 30) - 1

DATABASE = struct.Struct(">I")
CLUSTER = struct.Struct(">IH")
# A record key: database, record cluster and position. A page key contains a page number instead of the position.
RECORD = struct.Struct(">IHQ")
# Version and kind. The body follows.
RECORD_HEADER = struct.Struct(">IB")
STAMP = struct.Struct(">Q")
INDEX = struct.Struct(">II")
# Record cluster and position: the end of the key in a non-unique index, and the value in a unique index.
ENTRY_RID = struct.Struct(">HQ")

APPLIED = b"applied"
TERMS = b"terms"
CLOCK = b"clock"
BACKUP_LEASE = b"lease"
MAINTENANCE_LEASE = b"maintenance-lease"
MEMBERSHIP = b"membership"
LEVEL = b"level"
FORMAT = b"format"
NEXT_DATABASE = b"next-database"
FORMER_DATABASES = b"former-databases"
AUDIT = b"audit"
DIVERGED = b"diverged"
CHANGE_LOG = b"log-of-changes"
REPLICATION = b"replication"
FIRST_ADMIN_CLOSED = b"first-admin-closed"

# Index, term, and the number of applied commands of the next entry. The last is 0 unless that entry is partly applied.
APPLIED_VALUE = struct.Struct(">QQI")
COUNTERS_VALUE = struct.Struct(">QQ")
VERSION_VALUE = struct.Struct(">I")
ALLOCATION_VALUE = struct.Struct(">II")
SESSION_VALUE = struct.Struct(">QQ")
WORK_VALUE = struct.Struct(">Q")
# The progress of an index build: the numbers of records read and entries added.
BUILD_VALUE = struct.Struct(">QQ")
# Follows the index prefix in the temporary keys of a build, so that they sort after all entries. Every step writes the
# progress key. If it sorted first, each new table would overlap all earlier tables, and compactions would rewrite them.
BUILD_TAG = b"\xff"

_COUNTERS = struct.Struct(">cIH")
_ALLOCATION = struct.Struct(">cI")
_SESSION = struct.Struct(">cQ")
_OUTCOME = struct.Struct(">cQQ")
_AUDIT = struct.Struct(">2sBQ")

COUNTERS_PREFIX = b"c"
# These two prefixes are followed by a `CLUSTER` key.
CHECKSUM_PREFIX = b"x"
HIGHEST_VERSION_PREFIX = b"v"
ALLOCATION_PREFIX = b"n"
SESSION_PREFIX = b"s"
OUTCOME_PREFIX = b"o"
# These two prefixes are followed by a user name.
ACCOUNT_PREFIX = b"u/"
WORK_PREFIX = b"w/"
AUDIT_PREFIX = b"a/"
# Followed by the digest of one part of a large change. A standby keeps the parts until all of them have arrived.
CHANGE_PART_PREFIX = b"p/"


# These builders use `partial` to avoid the overhead of a Python function, because every write creates such keys.

# (database, record cluster) → the meta key for the next position and the number of records of a record cluster.
counters_key = partial(_COUNTERS.pack, COUNTERS_PREFIX)
# (database, record cluster) → the meta key for the rolling checksum of a record cluster.
checksum_key = partial(_COUNTERS.pack, CHECKSUM_PREFIX)
# (database, record cluster) → the meta key for the highest version written or deleted in a record cluster.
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
    """Return (database, record cluster) for a key built by `counters_key` or `checksum_key`."""
    _, database, cluster = _COUNTERS.unpack(key)
    return database, cluster


def parse_session_key(key: bytes) -> int:
    """Return the session id in a key built by `session_key`."""
    return int(_SESSION.unpack(key)[1])


def parse_outcome_key(key: bytes) -> tuple[int, int]:
    """Return (session id, sequence number) for a key built by `outcome_key`."""
    _, session, sequence = _OUTCOME.unpack(key)
    return session, sequence


def get_counters_range(database: int) -> tuple[bytes, bytes]:
    """Return the key range of the counters of all record clusters in a database."""
    prefix = COUNTERS_PREFIX + DATABASE.pack(database)
    return prefix, get_prefix_end(prefix)


def get_checksums_range(database: int) -> tuple[bytes, bytes]:
    """Return the key range of the rolling checksums of all record clusters in a database."""
    prefix = CHECKSUM_PREFIX + DATABASE.pack(database)
    return prefix, get_prefix_end(prefix)


def get_highest_versions_range(database: int) -> tuple[bytes, bytes]:
    """Return the key range of the highest versions of all record clusters in a database."""
    prefix = HIGHEST_VERSION_PREFIX + DATABASE.pack(database)
    return prefix, get_prefix_end(prefix)


def get_change_parts_range() -> tuple[bytes, bytes]:
    """Return the key range in which a standby stores the parts of a large change."""
    return CHANGE_PART_PREFIX, get_prefix_end(CHANGE_PART_PREFIX)


def get_database_range(database: int) -> tuple[bytes, bytes]:
    """Return the key range of a database in the column families for records, pages and indexes."""
    return DATABASE.pack(database), get_prefix_end(DATABASE.pack(database))


def get_page_range(database_id: int, cluster: int, page: int) -> tuple[bytes, bytes]:
    """Return the range of the record keys in a page."""
    begin = RECORD.pack(database_id, cluster, page << PAGE_SHIFT)
    return begin, RECORD.pack(database_id, cluster, (page + 1) << PAGE_SHIFT)


def get_cluster_range(database: int, cluster: int) -> tuple[bytes, bytes]:
    """Return the key range of a record cluster in the column families for records and pages."""
    prefix = CLUSTER.pack(database, cluster)
    return prefix, get_prefix_end(prefix)


def get_index_range(database: int, index: int) -> tuple[bytes, bytes]:
    """Return the key range of an index in the column family for indexes."""
    prefix = INDEX.pack(database, index)
    return prefix, get_prefix_end(prefix)


def get_build_range(database: int, index: int) -> tuple[bytes, bytes]:
    """Return the range of the keys that exist only while an index is being built, such as its tombstones."""
    return progress_key(database, index), get_index_range(database, index)[1]


def is_index_entry(key: bytes) -> bool:
    """Return whether a key is a real index entry, rather than a progress key or tombstone of a build."""
    return key[INDEX.size :] < BUILD_TAG


def progress_key(database: int, index: int) -> bytes:
    """Return the key for the progress of an index build."""
    return INDEX.pack(database, index) + BUILD_TAG


def build_zone_key(database: int, index: int) -> bytes:
    """Return the key for the `ZoneOffsets` with which an index build compares DATEs. It follows all tombstones."""
    return progress_key(database, index) + BUILD_TAG


def tombstone_key(key: bytes, value: bytes) -> bytes:
    """Return the key that marks an entry as removed during an index build. Tombstones sort like their entries."""
    return key[: INDEX.size] + BUILD_TAG + key[INDEX.size :] + value


def parse_tombstone_key(tombstone: bytes, *, unique: bool) -> tuple[bytes, bytes]:
    """Return (key, value) of the index entry that a tombstone refers to."""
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
        DamagedStore: the value has the wrong length. A struct.error would be mistaken for a bug in the current command.
    """
    if len(value) != layout.size:
        raise DamagedStore(path="meta", detail=f"a stored value is {len(value)} bytes long instead of {layout.size}")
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
    """Split a stored record into (version, kind, body).

    Raises:
        DamagedStore: the value is shorter than its header.
    """
    if len(value) < RECORD_HEADER.size:
        raise DamagedStore(path="records", detail=f"a record of {len(value)} bytes has no header")
    version, kind = RECORD_HEADER.unpack_from(value)
    return version, kind, value[RECORD_HEADER.size :]
