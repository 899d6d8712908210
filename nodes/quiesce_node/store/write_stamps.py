"""Write stamps prove that all column families of a store contain the same writes, without a gap. Pure.

RocksDB flushes each column family separately, and replays the write-ahead log over the result. It does not notice if
the MANIFEST has lost its last flushes, or if one of two write-ahead logs has lost its end. Some column families then
lack writes that the others have, even in the middle of their history.

So each write adds a key with its number to every column family, and deletes the key of the previous write. If a write
is lost, the key before it is never deleted. A single key with the number as its value would hide that gap, because the
next write overwrites it. The format is in docs/formats/record.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from quiesce_node.store.keys import get_prefix_end

# The first write to a column family adds this key, and it is never deleted. It sorts after all data, so it also stops
# every scan before the tombstones of the stamps.
ANCHOR_KEY = get_prefix_end(b"") + b"\x00"
STAMPS_END = get_prefix_end(b"") + b"\x01"


def encode_stamp_key(write_number: int) -> bytes:
    """Return the key of a write. Its value is one byte: the number of column families at that time."""
    return ANCHOR_KEY + write_number.to_bytes(8)


def find_last_write_number(stamps: Mapping[str, Sequence[tuple[bytes, bytes]]]) -> int:
    """Return the number of the last write, or 0 for a new store.

    Args:
        stamps: for each column family, its keys and values from `ANCHOR_KEY` on.

    Raises:
        ValueError: the column families do not form one state.
    """
    # A column family has no stamps between its creation and the next write.
    stamped = {family: rows for family, rows in stamps.items() if rows}
    write_numbers = {}
    for family, rows in stamped.items():
        if len(rows) != 2 or rows[0][0] != ANCHOR_KEY:
            raise ValueError(f"the column family `{family}` has lost writes, and contains later ones")
        key, family_count = rows[1]
        if family_count != bytes([len(stamped)]):
            raise ValueError(f"only {len(stamped)} of its {int.from_bytes(family_count)} column families have content")
        write_numbers[family] = int.from_bytes(key.removeprefix(ANCHOR_KEY))
    if len(set(write_numbers.values())) > 1:
        positions = ", ".join(f"{family} at {number}" for family, number in write_numbers.items())
        raise ValueError(f"its column families end at different writes ({positions})")
    return max(write_numbers.values(), default=0)
