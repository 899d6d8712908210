"""The tasks that a restore runs in parallel: writing table files, and reading the records back for verification.

The restoring process also acts as a worker. It submits a task to the process pool if the pool has capacity, and
otherwise runs the task itself.
"""

from __future__ import annotations

import contextlib
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from itertools import islice
from pathlib import Path

from quiesce import reasons
from quiesce_core._native import segment_rows
from quiesce_core.daemon.process_pool import PoolProcessFailed, ProcessPool
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.pages import SegmentRow, TableDatabase
from quiesce_node.store.checkpoint_reader import CheckpointReader
from quiesce_node.store.engine import write_table

_TASK_PAGES = 16
# Precedes each segment in a spool file: its page number and its length.
_SPOOL_HEADER = struct.Struct(">QI")

# A page number and one encoded segment of that page. See docs/formats/snapshot.md.
PageSegment = tuple[int, bytes]
# The leading fields of a `SegmentRow`: database, cluster, page, segment, digest, records and raw_length.
_SegmentDigest = tuple[int, int, int, int, bytes, int, int]
# A function from this module with its arguments bound. Only the tasks that read return a result.
_RestoreTask = Callable[[], list[_SegmentDigest] | None]
RestoreWorkers = ProcessPool[_RestoreTask, _SegmentDigest]


@contextlib.contextmanager
def start_restore_workers(count: int, on_wait: Callable[[], None]) -> Iterator[RestoreWorkers]:
    """Start a pool of `count - 1` processes, because the caller is a worker too. For `on_wait`, see `ProcessPool`.

    Raises:
        RestoreWorkerFailed: a worker process exited or stopped responding.
    """
    # A fork is not safe here, because the threads of gRPC and RocksDB may be running.
    with contextlib.closing(ProcessPool(_run_task, count - 1, "spawn", on_wait=on_wait)) as workers:
        try:
            yield workers
        except PoolProcessFailed as failure:
            raise reasons.restore_worker_failed(detail=failure.detail) from failure


def digest_record_pages(
    reader: CheckpointReader,
    databases: Iterable[TableDatabase],
    workers: RestoreWorkers,
    on_progress: Callable[[int], None],
) -> list[SegmentRow]:
    """Read back and hash all record pages of a restored store in parallel, for comparison with the snapshot.

    Returns one row per segment, in no particular order. `on_progress` receives the number of records read so far.

    Raises:
        DamagedStore, DiskFailed, PoolProcessFailed: the store cannot be read.
    """
    rows: list[SegmentRow] = []
    record_count = 0
    pending: deque[Iterator[_SegmentDigest]] = deque()

    def add_rows(digests: Iterable[_SegmentDigest]) -> None:
        nonlocal record_count
        # These rows are only compared by content, so they need no location in the repository.
        new_rows = [SegmentRow(*digest, pack=0, offset=0, stored_length=0, stamp=0) for digest in digests]
        rows.extend(new_rows)
        record_count += sum(row.records for row in new_rows)
        on_progress(record_count)

    for number, database in enumerate(databases):
        # Every page has a stamp (the log index of its last change), so the stamps serve as a list of the pages.
        stamps = reader.iter_page_stamps(database.id)
        while pages := list(islice(stamps, _TASK_PAGES)):
            if workers.has_capacity():
                task = partial(_digest_stored_pages, reader.directory, number, database.id, pages)
                pending.append(workers.submit(task))
            else:
                add_rows(_digest_pages(reader, number, database.id, pages))
            # By now the oldest task has almost certainly finished, so collecting its results rarely blocks.
            if len(pending) > 2 * workers.capacity:
                add_rows(pending.popleft())
    for digests in pending:
        add_rows(digests)
    return rows


# --- tasks


def _run_task(task: _RestoreTask) -> list[_SegmentDigest]:
    return task() or []


def write_record_table(path: Path, key_prefix: bytes, segments: Iterable[PageSegment]) -> None:
    """Write the records of well-formed segments to a table file. Each key is `key_prefix` followed by the position."""
    write_table(path, (segment_rows(key_prefix, page, raw) for page, raw in segments))


def spool_segments(path: Path, segments: Iterable[PageSegment]) -> None:
    """Write segments to a temporary file for `write_spooled_table`, because a socket buffer would be too small."""
    with path.open("wb") as file:
        for page, raw in segments:
            file.write(_SPOOL_HEADER.pack(page, len(raw)))
            file.write(raw)


def write_spooled_table(path: Path, key_prefix: bytes, spool_path: Path) -> None:
    """Call `write_record_table` with the segments in a temporary file, and remove that file."""

    def read_segments() -> Iterator[PageSegment]:
        with spool_path.open("rb") as file:
            while header := file.read(_SPOOL_HEADER.size):
                page, length = _SPOOL_HEADER.unpack(header)
                yield page, file.read(length)

    try:
        write_record_table(path, key_prefix, read_segments())
        spool_path.unlink()
    except OSError as error:
        raise reasons.build_disk_error("read", spool_path, error) from error


def _digest_pages(
    reader: CheckpointReader, database_number: int, database_id: int, pages: Iterable[tuple[int, int, int]]
) -> list[_SegmentDigest]:
    """Read pages, as `iter_page_stamps` yields them, and return the digests of their segments."""
    return [
        (database_number, cluster, page, number, compute_digest(raw), records, len(raw))
        for cluster, page, _ in pages
        for number, (raw, records) in enumerate(reader.iter_page_segments(database_id, cluster, page))
    ]


def _digest_stored_pages(
    directory: Path, database_number: int, database_id: int, pages: Iterable[tuple[int, int, int]]
) -> list[_SegmentDigest]:
    """Run `_digest_pages` in a worker process, which opens the finished store once and keeps it open."""
    return _digest_pages(_open_reader(directory), database_number, database_id, pages)


_open_reader = cache(CheckpointReader)
