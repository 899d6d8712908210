"""Lets a node start on a full disk.

Opening the store writes files, so a node needs some free space just to start. Like CockroachDB, it sets that space
aside in a ballast file, which it deletes in an emergency.

Only the ballast file, checkpoints and temporary files are ever deleted: never the Raft log, the vote, or a file that
the store uses.
"""

import asyncio
import contextlib
import errno
import os
import sys
from collections.abc import Callable
from pathlib import Path

import structlog

from quiesce.durations import SLOW_POLL_S, WARNING_INTERVAL_S
from quiesce.errors import QuiesceError
from quiesce.limits import MEBIBYTE
from quiesce_core.base.durable_files import remove_tree
from quiesce_core.base.paths import read_free_bytes
from quiesce_node.data_directory import DataDirectory
from quiesce_node.disk.watermark import compute_floor_bytes
from quiesce_node.store.engine import Engine
from quiesce_node.store.store import find_current_directory

# Space for the files other than tables that RocksDB writes at startup: MANIFEST, options and info log.
_START_OVERHEAD_BYTES = 2 * MEBIBYTE
_log = structlog.get_logger("disk")


class Ballast:
    """A placeholder file that reserves `target_bytes` of disk space. Its methods block, and never raise disk errors."""

    def __init__(self, path: Path, target_bytes: int) -> None:
        self._path = path
        self.target_bytes = target_bytes
        # The current file size, or 0 if the file does not exist.
        self.size_bytes = 0
        with contextlib.suppress(OSError):
            self.size_bytes = path.stat().st_size

    def allocate(self) -> None:
        """Create the file, or resize it to `target_bytes`."""
        try:
            with self._path.open("ab") as file:
                if sys.platform == "linux" and self.target_bytes:
                    os.posix_fallocate(file.fileno(), 0, self.target_bytes)
                file.truncate(self.target_bytes)
            self.size_bytes = self.target_bytes
        except OSError as error:
            _log.warning("could not create the ballast file", path=str(self._path), error=str(error))
            # A failed allocation may still occupy some of the space.
            self.release()
            if error.errno != errno.ENOSPC:
                # More free space would not fix this error, so stop trying.
                self.target_bytes = 0

    def release(self) -> None:
        """Remove the file, if it exists."""
        with contextlib.suppress(OSError):
            self._path.unlink()
            _log.warning("disk full: removed the ballast file", path=str(self._path), bytes=self.size_bytes)
        self.size_bytes = 0


def free_space_for_start(data: DataDirectory, reserve_bytes: int) -> int:
    """Delete expendable files if the disk is too full to start. Return the free bytes that startup needs.

    Raises:
        OSError, DiskFailed: the disk reported an error.
    """
    # RocksDB writes the contents of its write-ahead log to tables when it opens the store.
    wal_bytes = sum(path.stat().st_size for path in data.store.glob("*/*.log"))
    needed_bytes = min(wal_bytes + _START_OVERHEAD_BYTES, reserve_bytes // 4)
    for remove_files in (_remove_ballast, _remove_checkpoints, _remove_unfinished_tables):
        if read_free_bytes(data.path) < needed_bytes + compute_floor_bytes(reserve_bytes):
            remove_files(data)
    return needed_bytes


def _remove_ballast(data: DataDirectory) -> None:
    Ballast(data.ballast, 0).release()


def _remove_checkpoints(data: DataDirectory) -> None:
    state_transfers = data.outgoing_checkpoints, data.incoming_checkpoints
    for directory in (data.checkpoints, *state_transfers, data.scrub_checkpoint, data.index_build):
        if directory.exists():
            _log.warning("disk full: removing checkpoints", path=str(directory))
            remove_tree(directory)


def _remove_unfinished_tables(data: DataDirectory) -> None:
    """Delete the output of an interrupted compaction. RocksDB does this too, but only after it writes new files."""
    try:
        directory = find_current_directory(data.store)
        if directory is None:
            return
        with contextlib.closing(Engine(directory, read_only=True)) as engine:
            live_names = engine.list_table_names()
    except QuiesceError as error:
        _log.warning("disk full: could not search the store for unfinished tables", error=str(error))
        return
    for path in directory.glob("*.sst"):
        if path.name not in live_names:
            _log.warning("disk full: removing an unfinished table", path=str(path))
            path.unlink()


async def wait_for_free_space(
    path: Path, needed_bytes: int, stop: asyncio.Event, measure_free: Callable[[Path], int]
) -> bool:
    """Wait until `needed_bytes` are free on the disk that contains `path`. Return False if `stop` is set first."""
    loop = asyncio.get_running_loop()
    logged_at_s = -WARNING_INTERVAL_S
    while (free_bytes := await asyncio.to_thread(measure_free, path)) < needed_bytes:
        if loop.time() - logged_at_s >= WARNING_INTERVAL_S:
            logged_at_s = loop.time()
            _log.warning("waiting for free space on the disk", path=str(path), free=free_bytes, needed=needed_bytes)
        try:
            async with asyncio.timeout(SLOW_POLL_S):
                await stop.wait()
        except TimeoutError:
            continue
        return False
    return True
