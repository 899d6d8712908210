"""Write stamps detect lost writes, by proving that all column families contain the same writes with no gaps.

RocksDB flushes each column family separately, and replays the write-ahead log on top of the result. It does not notice
if the last flushes are missing from the MANIFEST, or if one of two write-ahead logs was truncated. Some column families
are then missing writes that others contain, possibly in the middle of their history.

To detect this, each write adds a stamp, a key containing its number, to every column family, and deletes the previous
stamp. If a write is lost, the stamp before it is never deleted. Storing the number under one fixed key would hide such
a gap, because the next write would overwrite it. The format is described in docs/formats/record.md.
"""

from collections.abc import Mapping, Sequence

from quiesce_node.store.keys import get_prefix_end

# The first write to a column family adds this key, and it is never deleted. It sorts after all data, so it also stops
# every scan before it reaches the tombstones of deleted stamps.
ANCHOR_KEY = get_prefix_end(b"") + b"\x00"
STAMPS_END = get_prefix_end(b"") + b"\x01"


def encode_stamp_key(write_number: int) -> bytes:
    """Return the stamp key for a write. Its value is one byte: the number of column families at that time."""
    return ANCHOR_KEY + write_number.to_bytes(8)


def find_last_write_number(stamps: Mapping[str, Sequence[tuple[bytes, bytes]]]) -> int:
    """Check that all column families end at the same write, and return its number, or 0 for a new store.

    Each write replaces the previous write's stamp, so an intact column family contains exactly two rows here: the
    anchor and the latest stamp.

    Args:
        stamps: each column family's (key, value) rows, starting at `ANCHOR_KEY`.

    Raises:
        ValueError: writes were lost, so the column families are inconsistent.
    """
    # A column family has no stamps between its creation and the next write.
    stamped = {family: rows for family, rows in stamps.items() if rows}
    write_numbers = {}
    for family, rows in stamped.items():
        if len(rows) != 2 or rows[0][0] != ANCHOR_KEY:
            raise ValueError(f"column family `{family}` has lost writes in the middle of its history")
        key, family_count = rows[1]
        if family_count != bytes([len(stamped)]):
            raise ValueError(f"only {len(stamped)} of its {int.from_bytes(family_count)} column families contain data")
        write_numbers[family] = int.from_bytes(key.removeprefix(ANCHOR_KEY))
    if len(set(write_numbers.values())) > 1:
        positions = ", ".join(f"{family} at {number}" for family, number in write_numbers.items())
        raise ValueError(f"its column families end at different writes ({positions})")
    return max(write_numbers.values(), default=0)
