"""Writes the table files of a restore in several processes.

The restoring process also acts as a worker. It submits a task to the process pool if the pool has capacity, and
otherwise runs the task itself.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from quiesce.errors import RestoreWorkerFailed, build_disk_error
from quiesce_core._native import segment_rows
from quiesce_core.daemon.process_pool import PoolProcessFailed, ProcessPool
from quiesce_node.store.engine import write_table

# Precedes each segment in a spool file: its page number and its length.
_SPOOL_HEADER = struct.Struct(">QI")

# A page number and one encoded segment of that page. See docs/formats/snapshot.md.
PageSegment = tuple[int, bytes]


@contextlib.contextmanager
def start_restore_workers(count: int, on_wait: Callable[[], None]) -> Iterator[ProcessPool]:
    """Start a pool of `count - 1` processes, because the caller is a worker too. For `on_wait`, see `ProcessPool`.

    Raises:
        RestoreWorkerFailed: a worker process exited or stopped responding.
    """
    with contextlib.closing(ProcessPool(__name__, count - 1, on_wait=on_wait)) as workers:
        try:
            yield workers
        except PoolProcessFailed as failure:
            raise RestoreWorkerFailed(detail=failure.detail) from failure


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
        raise build_disk_error("read", spool_path, error) from error
