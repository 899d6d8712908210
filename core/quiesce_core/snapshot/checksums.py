"""Record cluster checksums, each the sum of the records' hashes. See docs/formats/record.md, "Rolling checksum".

A replica updates its checksums with each write, while a snapshot computes them from its own bytes. The two results are
independent, so comparing them verifies the snapshot. A *tally* is a checksum together with a record count.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from blake3 import blake3

from quiesce.v1.databases_pb2 import Database
from quiesce_core.snapshot.pages import CHECKSUM_BYTES, DATABASE_PAGE, PageTable, normalize_database

_MODULUS = 1 << 8 * CHECKSUM_BYTES
EMPTY_CHECKSUM = bytes(CHECKSUM_BYTES)
_TALLY = struct.Struct(">IIQ16s")


class RecordTally(NamedTuple):
    """The number of records in a record cluster, and their checksum. The checksum is empty if it is not known."""

    records: int = 0
    checksum: bytes = EMPTY_CHECKSUM


# By database name and record cluster.
Tallies = Mapping[tuple[str, int], RecordTally]


def add_to_checksum(checksum: bytes, addend: int) -> bytes:
    """Add a hash, or a sum of hashes, to a checksum."""
    return ((int.from_bytes(checksum) + addend) % _MODULUS).to_bytes(CHECKSUM_BYTES)


def sum_checksums(checksums: Sequence[bytes]) -> bytes:
    """Return the combined checksum of several segments. It is empty if any of their checksums is unknown."""
    return add_to_checksum(EMPTY_CHECKSUM, sum(map(int.from_bytes, checksums))) if all(checksums) else b""


def tally_table(table: PageTable) -> Tallies:
    """Return the tallies of the record clusters that have records in a snapshot."""
    tallies: dict[tuple[str, int], RecordTally] = {}
    for row in table.rows:
        if row.cluster != DATABASE_PAGE:
            cluster = table.databases[row.database].name, row.cluster
            records, checksum = tallies.get(cluster, RecordTally())
            checksum = add_to_checksum(checksum, int.from_bytes(row.checksum)) if checksum and row.checksum else b""
            tallies[cluster] = RecordTally(records + row.records, checksum)
    return tallies


def digest_tallies(tallies: Tallies) -> str:
    """Return one digest of all tallies, as 64 hexadecimal digits. It is empty if a checksum is not known."""
    if not all(tally.checksum for tally in tallies.values()):
        return ""
    hasher = blake3()
    for (database, cluster), tally in sorted(tallies.items()):
        if tally != RecordTally():
            name = database.encode()
            hasher.update(_TALLY.pack(len(name), cluster, *tally) + name)
    return hasher.hexdigest()


def digest_definitions(databases: Iterable[Database]) -> str:
    """Return one digest of the definitions as a snapshot includes them, as 64 hex digits. It is never stored."""
    hasher = blake3()
    for database in sorted(databases, key=lambda database: database.name):
        # Hash protobuf instead of the page's JSON, which is too slow to encode on a node that serves clients.
        hasher.update(blake3(normalize_database(database).SerializeToString(deterministic=True)).digest())
    return hasher.hexdigest()


def describe_differences(computed: Tallies, expected: Tallies) -> Iterator[str]:
    """Yield a message for each record cluster that differs. Without an expected checksum, only counts are compared."""
    for database, cluster in sorted({*computed, *expected}):
        computed_tally = computed.get((database, cluster), RecordTally())
        expected_tally = expected.get((database, cluster), RecordTally())
        subject = f"record cluster {cluster} of database `{database}`"
        if computed_tally.records != expected_tally.records:
            yield f"{subject} has {computed_tally.records:,} records instead of {expected_tally.records:,}"
        elif expected_tally.checksum and computed_tally.checksum != expected_tally.checksum:
            yield (
                f"{subject} has the checksum {computed_tally.checksum.hex()} instead of {expected_tally.checksum.hex()}"
            )
