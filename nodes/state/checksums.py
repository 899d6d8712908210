"""Computes the first rolling checksums of a store, in steps. Then each write updates them: see `WriteSet.finish`.

The steps go from the last record to the first. So they end, however many records are added meanwhile. See
docs/decisions/0084-rolling-checksums.md.
"""

from __future__ import annotations

from nodes.state.working import WorkingState
from nodes.store import keys
from nodes.store.engine import META, RECORDS, Engine
from quiesce.v1.peer_pb2 import ComputeChecksums


def compute_checksums_step(working: WorkingState, request: ComputeChecksums) -> None:
    """Add the next records to the checksums. All earlier changes must be in the store.

    Raises:
        DamagedStore, DiskFailed: the records cannot be read.
    """
    if working.state.has_checksums:
        return
    end = working.state.checksummed_from or keys.get_prefix_end(b"")
    records, start = _read_records_backwards(working.store.engine, end, request)
    for key, checksum in working.pending.compute_updated_checksums(records, {}, b"").items():
        working.pending.put(META, key, checksum)
    working.set_checksummed_from(start)


def _read_records_backwards(
    engine: Engine, end_key: bytes, limits: ComputeChecksums
) -> tuple[dict[bytes, bytes | None], bytes]:
    """Return the last records before `end_key`, and the lowest of their keys. The key is empty if none are left."""
    records: dict[bytes, bytes | None] = {}
    records_left, bytes_left = limits.records, limits.bytes
    cursor = engine.open_cursor_at_end(RECORDS, end_key)
    with engine.translate_errors("reading"):
        while cursor.rows.valid():
            key, value = cursor.rows.key(), cursor.rows.value()
            records[key] = value
            records_left, bytes_left = records_left - 1, bytes_left - len(value)
            if records_left <= 0 or bytes_left <= 0:
                return records, key
            cursor.rows.prev()
        # The iterator also stops at a damaged block.
        cursor.rows.status()
    return records, b""
