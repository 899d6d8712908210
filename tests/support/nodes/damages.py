"""Ways to damage a data directory."""

from collections.abc import Callable
from pathlib import Path

from quiesce import RID
from quiesce_core._native import checksum_changes
from quiesce_core.snapshot.checksums import add_to_checksum
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS, Batch, Engine


def alter_store(node: Path, alter: Callable[[Engine, Batch], None]) -> None:
    """Write to a store behind the back of its state: RocksDB will find nothing wrong."""
    [directory] = node.glob("store/store-*")
    engine = Engine(directory)
    batch = engine.create_batch()
    alter(engine, batch)
    engine.write(batch)
    engine.flush()
    engine.close()


def read_first_row(engine: Engine, family: str, prefix: bytes = b"") -> tuple[bytes, bytes]:
    return next(engine.scan(family, prefix, b"\xff" * 18))


def set_row(family: str, key: bytes, value: bytes | None) -> Callable[[Engine, Batch], None]:
    def alter(engine: Engine, batch: Batch) -> None:
        engine.select_column_family(batch, family)
        if value is None:
            del batch[key]
        else:
            batch[key] = value

    return alter


def change_record_with_checksum(database_id: int, rid: RID) -> Callable[[Engine, Batch], None]:
    """Change a record together with its rolling checksum, as a bug in the apply would. No scrub can find that."""

    def change_record(engine: Engine, batch: Batch) -> None:
        key = keys.RECORD.pack(database_id, rid.cluster, rid.position)
        old_value = engine.get(RECORDS, key) or b""
        records: dict[bytes, bytes | None] = {key: old_value.replace(b"erson ", b"ersom ")}
        [(_, change)] = checksum_changes(records, {key: old_value}, b"")
        checksum_key = keys.checksum_key(database_id, rid.cluster)
        checksum = add_to_checksum(engine.get(META, checksum_key) or b"", change)
        engine.add_changes(batch, {RECORDS: records, META: {checksum_key: checksum}})

    return change_record


def lost_record(engine: Engine, batch: Batch) -> None:
    set_row(RECORDS, read_first_row(engine, RECORDS)[0], None)(engine, batch)


def lost_entry(engine: Engine, batch: Batch) -> None:
    set_row(INDEXES, read_first_row(engine, INDEXES)[0], None)(engine, batch)


def other_entry(engine: Engine, batch: Batch) -> None:
    key, value = read_first_row(engine, INDEXES)
    set_row(INDEXES, key, keys.ENTRY_RID.pack(*keys.ENTRY_RID.unpack(value)[:1], 41))(engine, batch)


def surplus_entry(engine: Engine, batch: Batch) -> None:
    key, value = read_first_row(engine, INDEXES)
    set_row(INDEXES, key + b"more\x00", value)(engine, batch)


def record_without_header(engine: Engine, batch: Batch) -> None:
    set_row(RECORDS, read_first_row(engine, RECORDS)[0], b"\x00")(engine, batch)


def another_body(engine: Engine, batch: Batch) -> None:
    key, value = read_first_row(engine, RECORDS)
    set_row(RECORDS, key, value[:5] + b'{"name":"nobody"}')(engine, batch)


def record_of_a_strange_cluster(engine: Engine, batch: Batch) -> None:
    set_row(RECORDS, keys.RECORD.pack(1, 99, 0), read_first_row(engine, RECORDS)[1])(engine, batch)


def wrong_count(engine: Engine, batch: Batch) -> None:
    key, value = read_first_row(engine, META, keys.COUNTERS_PREFIX)
    following, count = keys.COUNTERS_VALUE.unpack(value)
    set_row(META, key, keys.COUNTERS_VALUE.pack(following - 1, count + 1))(engine, batch)


def page_of_the_future(engine: Engine, batch: Batch) -> None:
    set_row(PAGES, read_first_row(engine, PAGES)[0], keys.STAMP.pack(1 << 40))(engine, batch)


def lost_session(engine: Engine, batch: Batch) -> None:
    set_row(META, read_first_row(engine, META, keys.SESSION_PREFIX)[0], None)(engine, batch)


def outcome_that_is_none(engine: Engine, batch: Batch) -> None:
    set_row(META, read_first_row(engine, META, keys.OUTCOME_PREFIX)[0], b"\xff\xff\xff")(engine, batch)


def ids_to_be_given(engine: Engine, batch: Batch) -> None:
    set_row(META, keys.NEXT_DATABASE, (1).to_bytes(4, "big"))(engine, batch)


# The scrub must find each of these, too.
INCONSISTENCIES = [
    (lost_record, ["it should have 60 records, but has 59", "#6:0, which does not exist"]),
    (lost_entry, ["its entry is missing"]),
    (other_entry, ["its entry is missing", "it points to #6:41, which does not have that key"]),
    (surplus_entry, ["which does not have that key"]),
    (record_without_header, ["#6:0 of `people`: it has no header"]),
    (another_body, ["which does not have that key", "its entry is missing"]),
    (record_of_a_strange_cluster, ["cluster 99 of database 1: it contains records but is not in the schema"]),
    (wrong_count, ["it should have 61 records, but has 60", "a record exists at position 59"]),
    (page_of_the_future, [f"changed by entry {1 << 40}"]),
    (lost_session, ["has stored outcomes but does not exist"]),
    (outcome_that_is_none, ["meta key 6f"]),
    (ids_to_be_given, ["its id 1 has not been allocated yet"]),
]


def flip_bit(path: Path, bit: int) -> None:
    """Change one bit of a copy: never of a file that another name has as well."""
    data = bytearray(path.read_bytes())
    data[bit // 8] ^= 1 << bit % 8
    path.unlink()
    path.write_bytes(data)
