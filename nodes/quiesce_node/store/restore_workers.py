"""Processes that write and read back table files for a restore. Threads cannot: rocksdict holds the interpreter lock.

The restoring process is a worker, too. It gives a task to another process if one has capacity, and does the task itself
otherwise. Tasks and results go through a socket.
"""

from __future__ import annotations

import contextlib
import os
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import islice
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any, NamedTuple

from quiesce import reasons
from quiesce.errors import QuiesceError
from quiesce_core._native import segment_rows
from quiesce_core.base import parent_death
from quiesce_core.base.allocator import keep_freed_memory
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.pages import SegmentRow, TableDatabase
from quiesce_node.store.checkpoint_reader import CheckpointReader
from quiesce_node.store.engine import write_table

# With a second task in its queue, a process does not wait while the restoring process does a task itself.
_QUEUED_TASKS = 2
_TASK_PAGES = 16
_TASK_TIMEOUT_S, _POLL_INTERVAL_S = 3600.0, 0.5
# Page and length of a segment in a temporary file.
_SPOOL_HEADER = struct.Struct(">QI")

# The number of a page, and one of its segments. Format: docs/formats/snapshot.md.
PageSegment = tuple[int, bytes]
# The fields of a `SegmentRow` up to its length.
_SegmentDigest = tuple[int, int, int, int, bytes, int, int]


class _WorkerProcess(NamedTuple):
    process: subprocess.Popen[bytes]
    connection: Connection
    # What gets the result of each open task, the oldest first.
    callbacks: deque[Callable[[Any], None]]


class RestoreWorkers:
    """`count` workers, of which the caller is one. The others end with `close`, or with the calling thread.

    `on_wait` is called regularly during a wait, and may raise an error to stop it.

    Raises:
        RestoreWorkerFailed: a process has ended, or does not answer. Any method may raise this, or the error of a task.
    """

    def __init__(self, count: int = 1, on_wait: Callable[[], None] = lambda: None) -> None:
        self._on_wait = on_wait
        self._processes: list[_WorkerProcess] = []
        try:
            self._processes.extend(_start_process() for _ in range(count - 1))
        except OSError as error:
            self.close()
            raise reasons.restore_worker_failed(detail=f"cannot be started: {error}") from error

    def has_capacity(self) -> bool:
        """Pass on the results that have arrived. Return whether `submit` may be called."""
        self._collect_results(0)
        return any(len(worker.callbacks) < _QUEUED_TASKS for worker in self._processes)

    def submit(self, on_result: Callable[[Any], None], task: Callable[..., object], *arguments: object) -> None:
        """Let another process call `task`, a function of this module. A later call here passes on its result."""
        worker = min(self._processes, key=lambda worker: len(worker.callbacks))
        worker.callbacks.append(on_result)
        # If the process has ended, the wait for its result says so.
        with contextlib.suppress(ConnectionError):
            worker.connection.send((task, arguments))

    def wait_for_results(self) -> None:
        """Wait until all tasks are done."""
        deadline_s = time.monotonic() + _TASK_TIMEOUT_S
        while any(worker.callbacks for worker in self._processes):
            if time.monotonic() > deadline_s:
                raise reasons.restore_worker_failed(detail=f"has not answered for {_TASK_TIMEOUT_S:.0f} s")
            self._on_wait()
            self._collect_results(_POLL_INTERVAL_S)

    def close(self) -> None:
        """End the processes. Afterwards they write no more files."""
        while self._processes:
            worker = self._processes.pop()
            worker.process.kill()
            worker.process.wait()
            worker.connection.close()

    def _collect_results(self, timeout_s: float) -> None:
        busy = {worker.connection: worker for worker in self._processes if worker.callbacks}
        ready = wait(list(busy), timeout_s) if busy else []
        for connection, worker in busy.items():
            if connection not in ready:
                continue
            try:
                result, failure = connection.recv()
            except (EOFError, OSError):
                raise reasons.restore_worker_failed(detail=f"has ended with code {worker.process.wait()}") from None
            if failure is not None:
                raise reasons.build_error_from_reason(*failure)
            worker.callbacks.popleft()(result)


def _start_process() -> _WorkerProcess:
    connection, other_end = Pipe()
    launcher = (sys.executable, "-I", "-S", parent_death.__file__, str(os.getpid()))
    with other_end:
        process = subprocess.Popen(
            [*launcher, sys.executable, "-P", "-c", f"import {__name__}; {__name__}.serve_tasks()"],
            stdin=other_end.fileno(),
            stdout=subprocess.DEVNULL,
            # Ctrl-C in the terminal must only reach the restoring process.
            start_new_session=True,
        )
    return _WorkerProcess(process, connection, deque())


def serve_tasks() -> None:
    """Do the tasks that arrive on the standard input, a socket, until it is closed."""
    keep_freed_memory()
    connection = Connection(sys.stdin.fileno())
    with contextlib.suppress(EOFError, ConnectionError):
        while True:
            task, arguments = connection.recv()
            try:
                connection.send((task(*arguments), None))
            except QuiesceError as error:
                connection.send((None, (error.reason, dict(error.fields))))


def digest_record_pages(
    reader: CheckpointReader,
    databases: Iterable[TableDatabase],
    workers: RestoreWorkers,
    on_progress: Callable[[int], None],
) -> list[SegmentRow]:
    """Let all workers read the pages with records. Return the rows of their segments, in any order.

    `on_progress` gets the number of records so far.

    Raises:
        DamagedStore, DiskFailed, RestoreWorkerFailed: the store cannot be read.
    """
    rows: list[SegmentRow] = []
    record_count = 0

    def add_rows(digests: list[_SegmentDigest]) -> None:
        nonlocal record_count
        new_rows = [SegmentRow(*digest, 0, 0, 0, 0) for digest in digests]
        rows.extend(new_rows)
        record_count += sum(row.records for row in new_rows)
        on_progress(record_count)

    for number, database in enumerate(databases):
        stamps = reader.iter_page_stamps(database.id)
        while pages := list(islice(stamps, _TASK_PAGES)):
            if workers.has_capacity():
                workers.submit(add_rows, _digest_stored_pages, reader.directory, number, database.id, pages)
            else:
                add_rows(_digest_pages(reader, number, database.id, pages))
    workers.wait_for_results()
    return rows


# --- tasks


def write_record_table(path: Path, key_prefix: bytes, segments: Iterable[PageSegment]) -> None:
    """Write the records of well-formed segments to a table file. Each key is `key_prefix` and the position."""
    write_table(path, (segment_rows(key_prefix, page, raw) for page, raw in segments))


def spool_segments(path: Path, segments: Iterable[PageSegment]) -> None:
    """Write segments to a temporary file for `write_spooled_table`. A socket would hold too few of them."""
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
    """Call `_digest_pages` for a closed store. It stays open in this process."""
    return _digest_pages(_open_reader(directory), database_number, database_id, pages)


_open_reader = cache(CheckpointReader)
