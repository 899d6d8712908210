"""The table reader never panics, and never returns a malformed segment, whatever a table or a log contains.

The instrumented library ignores block checksums, so that mutations reach the decoders. `test_table_reader.py` compares
the results for intact files with RocksDB.
"""

import contextlib
import tempfile
from pathlib import Path

from quiesce_core._native import NeedsRocksDb, TableFile, UnflushedWrites, read_table_page, segment_checksum
from quiesce_node.store import keys
from quiesce_node.store.engine import FAMILIES, RECORDS, Engine

_SEGMENT_BYTES = 64 << 10


def _build_seeds() -> list[bytes]:
    """Return a log and a table with values, a deletion and a range deletion. The table has several blocks."""
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Engine(Path(directory))) as engine:

        def write_records(body: bytes) -> None:
            value = keys.RECORD_HEADER.pack(1, 1) + body
            records = {
                keys.RECORD.pack(1, 3, position): value if position else None for position in range(0, 2048, 250)
            }
            batch = engine.create_batch()
            engine.delete_range(batch, RECORDS, *keys.get_cluster_range(1, 4))
            engine.add_changes(batch, {RECORDS: records})
            engine.write(batch)

        write_records(b"{}")
        logs = [path.read_bytes() for path in engine.directory.glob("*.log")]
        write_records(b"x" * 5_000)
        engine.flush()
        return [
            *logs,
            *((engine.directory / f"{table.number:06}.sst").read_bytes() for table in engine.list_tables(RECORDS)),
        ]


SEEDS = _build_seeds()


def check(data: bytes) -> None:
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(data)
        path = Path(f"/proc/self/fd/{file.fileno()}")
        with contextlib.suppress(NeedsRocksDb):
            _read_pages(UnflushedWrites([], 0, 0), [TableFile(path)])
        # Each store numbers its column families in another order.
        for family_id in range(len(FAMILIES) + 1):
            with contextlib.suppress(NeedsRocksDb):
                _read_pages(UnflushedWrites([path, path], family_id, len(data)), [])


def _read_pages(unflushed: UnflushedWrites, tables: list[TableFile]) -> None:
    for cluster, page in ((3, 0), (3, 1), (4, 0)):
        begin, end = keys.get_page_range(1, cluster, page)
        if segment := read_table_page(unflushed, tables, begin, end, _SEGMENT_BYTES):
            # This raises ValueError unless the segment has its canonical form.
            segment_checksum(page, segment[0])
