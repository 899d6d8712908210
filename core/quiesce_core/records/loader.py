"""The bulk loader for imports, merges and recoveries. It writes records with given ids and versions.

The nodes accept such writes only for hidden databases and record clusters, which the caller creates and publishes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from quiesce.errors import BatchTooLarge, RecordTooLarge
from quiesce.limits import MEBIBYTE, RECORD_BYTES
from quiesce.tasks import cancel_tasks
from quiesce.v1.records_pb2 import Fill, Operation, RecordKind

if TYPE_CHECKING:
    from quiesce.client import AsyncClient

BATCH_RECORDS = 1_000
BATCH_BYTES = MEBIBYTE
# Enough to keep the leader's disk and two followers busy. Each batch needs memory on both sides.
BATCHES_IN_FLIGHT = 8
# A slower write must have been queued behind others. The leader starts to throttle a user at about this latency.
_SLOW_WRITE_S = 2.0

# (record cluster, position, version, kind, body). A plain tuple, because creating a `Record` would dominate the load.
type RecordTuple = tuple[int, int, int, RecordKind.ValueType, bytes, *tuple[Any, ...]]
_BODY: Final = 4


async def load_records(
    client: AsyncClient,
    database: str,
    records: Iterable[RecordTuple],
    on_progress: Callable[[int], None],
    *,
    ordered: bool,
    read_in_thread: bool = False,
) -> None:
    """Write records in concurrent batches, reducing the concurrency while the cluster is slow.

    A busy cluster rejects batches that wait too long, and a retried batch goes to the back of the queue. With a fixed
    concurrency, one batch could therefore keep being rejected until it times out.

    Args:
        client: a client connected to the cluster. Its timeout applies to each batch.
        database: the name of the database.
        records: the records, with their final ids.
        on_progress: called with the number of records written so far.
        ordered: write one batch at a time. A DICTIONARY index needs this, because the last record with a key wins.
        read_in_thread: iterate `records` in a thread, because it may block while reading a repository.

    Raises:
        DuplicateKey, ...: the cluster rejected a batch. Other batches may have been written.
    """
    writes: set[asyncio.Task[None]] = set()
    written_count = 0
    max_window = 1 if ordered else BATCHES_IN_FLIGHT
    # The limit on batches in flight. Like TCP's congestion window, it grows additively and shrinks multiplicatively.
    # It starts at one, because on a slow link concurrent batches would delay each other until all of them time out.
    window = 1
    clock = asyncio.get_running_loop().time

    async def write_and_report(batch: list[RecordTuple]) -> None:
        nonlocal written_count, window
        started_s = clock()
        await _write_batch(client, database, batch)
        is_slow = clock() - started_s > _SLOW_WRITE_S
        window = max(window // 2, 1) if is_slow else min(window + 1, max_window)
        written_count += len(batch)
        on_progress(written_count)

    batches = _split_into_batches(records)
    try:
        while True:
            batch = await asyncio.to_thread(next, batches, None) if read_in_thread else next(batches, None)
            if not batch:
                break
            while len(writes) >= window:
                await _wait_for_writes(writes, max_in_flight=len(writes) - 1)
            writes.add(asyncio.create_task(write_and_report(batch)))
        await _wait_for_writes(writes, max_in_flight=0)
    finally:
        await cancel_tasks(*writes)


async def _wait_for_writes(writes: set[asyncio.Task[None]], max_in_flight: int) -> None:
    """Remove finished writes until at most `max_in_flight` are left. Raises the error of a failed write."""
    while len(writes) > max_in_flight:
        done, _ = await asyncio.wait(writes, return_when=asyncio.FIRST_COMPLETED)
        for write in done:
            writes.remove(write)
            write.result()


def _split_into_batches(records: Iterable[RecordTuple]) -> Iterator[list[RecordTuple]]:
    """Split records into batches of at most BATCH_RECORDS and BATCH_BYTES. A larger record gets its own batch."""
    batch: list[RecordTuple] = []
    size = 0
    for record in records:
        length = len(record[_BODY])
        if length > RECORD_BYTES:
            raise RecordTooLarge(size=length, limit=RECORD_BYTES)
        if batch and (len(batch) >= BATCH_RECORDS or size + length > BATCH_BYTES):
            yield batch
            batch = []
            size = 0
        batch.append(record)
        size += length
    if batch:
        yield batch


async def _write_batch(client: AsyncClient, database: str, records: Sequence[RecordTuple]) -> None:
    """Write records in order. If the cluster rejects a write as too large, halve the write size and retry."""
    done = 0
    count = len(records)
    while part := records[done : done + count]:
        try:
            await client.raw.write(database, list(_build_operations(part)))
        except BatchTooLarge:
            if len(part) == 1:
                raise
            count = len(part) // 2
        else:
            done += len(part)


def _build_operations(records: Sequence[RecordTuple]) -> Iterator[Operation]:
    """Yield one operation for each run of records with the same record cluster and kind, and ascending positions."""
    clusters, positions, versions, kinds, bodies, *_ = zip(*records, strict=False)
    run_starts = [
        i
        for i in range(1, len(records))
        if clusters[i] != clusters[i - 1] or kinds[i] != kinds[i - 1] or positions[i] <= positions[i - 1]
    ]
    for start, end in pairwise([0, *run_starts, len(records)]):
        fill = Fill(
            cluster=clusters[start],
            kind=kinds[start],
            positions=positions[start:end],
            versions=versions[start:end],
            bodies=bodies[start:end],
        )
        yield Operation(fill=fill)
