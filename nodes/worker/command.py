"""The command of a worker: makes one snapshot, or computes the content id of a checkpoint.

A worker also ends when the daemon does.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import os
import signal
import stat
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType

import msgspec

from nodes.store import CheckpointReader
from nodes.worker.messages import Orders, ProgressLines, SnapshotCounts
from nodes.worker.priority import CheckpointCache, YieldingThrottle, lower_disk_priority
from nodes.worker.reuse import find_base, find_known
from nodes.worker.snapshot import SnapshotMaker, SnapshotRequest
from nodes.worker.walk import CheckpointWalk, PageSample, TallyMismatch, chosen, compute_content_id
from quiesce.errors import ChecksumMismatch, QuiesceError
from quiesce.repository import open_repository
from quiesce.repository.garbage import Writing
from quiesce.repository.protection import Protection
from quiesce.snapshot import ManifestPosition, encode_manifest
from quiesce.text import clock_ms, printable
from quiesce.throttle import Throttle

_PR_SET_PDEATHSIG = 1


class Stopped(BaseException):
    """The worker must stop, because of SIGTERM or SIGINT, or because the daemon has ended."""


def stop_with_parent(parent: int | None, change_rate: Callable[[int], None]) -> None:
    """Raise Stopped in the main thread on SIGTERM or SIGINT. Arrange for SIGTERM when the parent process ends.

    Args:
        parent: the process id of the parent, if known.
        change_rate: called on another thread with each read rate that the parent sends.

    Raises:
        Stopped: the parent has already ended.
    """
    signal.signal(signal.SIGTERM, _stop)
    signal.signal(signal.SIGINT, _stop)
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
    # If the parent ended before the call above, the system sends no signal.
    if parent is not None and os.getppid() != parent:
        raise Stopped
    if _is_pipe(sys.stdin.fileno()):
        threading.Thread(target=_watch_stdin, args=(Orders(change_rate),), name="stdin", daemon=True).start()


def _stop(_number: int, _frame: FrameType | None) -> None:
    # A second signal must not interrupt the cleanup that the first one started.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    raise Stopped


def _is_pipe(descriptor: int) -> bool:
    try:
        mode = os.fstat(descriptor).st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _watch_stdin(orders: Orders) -> None:
    while True:
        try:
            if read := os.read(sys.stdin.fileno(), 4096):
                orders.feed(read)
                continue
        except OSError:
            pass
        os.kill(os.getpid(), signal.SIGTERM)
        return


# This takes about a second, and covers a small store completely.
SAMPLE_BYTES = 64 << 20
# The exit code that a shell reports for a process ended by SIGTERM.
_STOPPED = 128 + 15


def _arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m nodes.worker", description=__doc__)
    parser.add_argument("--checkpoint", type=Path, required=True)
    parser.add_argument("--repository", required=True)
    parser.add_argument("--repository-id", default="", help="refuse a repository with another id")
    parser.add_argument("--encrypted", action="store_true", help="refuse a plain repository")
    parser.add_argument("--lock-days", type=int, default=0, help="refuse a repository without these locks")
    parser.add_argument("--snapshot-id", default="")
    parser.add_argument("--content-id-only", action="store_true", help="upload nothing")
    parser.add_argument("--cluster-id", required=True)
    parser.add_argument("--node-id", type=int, required=True)
    parser.add_argument("--log-term", type=int, required=True)
    parser.add_argument("--log-index", type=int, required=True)
    parser.add_argument("--log-time-ms", type=int, required=True)
    parser.add_argument("--epoch", type=int, required=True)
    parser.add_argument("--software", default="", help="name and version, for the manifest")
    parser.add_argument("--database", action="append", default=[], help="repeat it for several; default: all")
    parser.add_argument("--rate-limit", type=int, default=0, help="most bytes read a second; 0: no limit")
    parser.add_argument(
        "--sample", type=int, default=SAMPLE_BYTES, help="about how many bytes of unchanged pages are read all the same"
    )
    parser.add_argument("--parent", type=int, help="process id of the daemon, so as not to outlive it")
    asked = parser.parse_args(arguments)
    if bool(asked.snapshot_id) is asked.content_id_only:
        parser.error("either --snapshot-id or --content-id-only")
    return asked


def _compute_content_id(
    asked: argparse.Namespace, lines: ProgressLines, limit: Throttle, cache: CheckpointCache
) -> None:
    log_position = ManifestPosition(asked.log_term, asked.log_index, asked.log_time_ms, asked.epoch)
    # Do not remove unfinished files here: they belong to the snapshot that another node is uploading.
    repository = open_repository(asked.repository)
    source = CheckpointReader(asked.checkpoint)
    names = tuple(asked.database)
    wanted = chosen(source.databases(), names)
    base = find_base(repository, asked.cluster_id, log_position, [d.name for d in wanted], lines.warning)

    def progress(counts: SnapshotCounts) -> None:
        cache.have_read(counts.bytes_read)
        lines.progress(counts)

    walk = CheckpointWalk(source, base, limit, progress, PageSample(base, log_position, asked.sample))
    if source.has_diverged(asked.node_id):
        # The node serves again if it agrees with the others. A sample might miss the record that differs.
        walk.counts.diverged, walk.trusts_stamps = True, False
    found = compute_content_id(walk, log_position, names)
    lines.verified_content(walk.counts, found)


def _run(asked: argparse.Namespace, lines: ProgressLines, limit: YieldingThrottle, cache: CheckpointCache) -> None:
    started_ms = clock_ms()
    log_position = ManifestPosition(asked.log_term, asked.log_index, asked.log_time_ms, asked.epoch)
    expected = Protection(asked.repository_id, asked.encrypted, asked.lock_days)
    repository = open_repository(asked.repository, expected=expected, clients_wait=limit.node.serves_clients)
    # Announce the snapshot before reading the repository. From then on, objects found there are not removed.
    writing = Writing(repository, asked.snapshot_id, clock_ms)
    try:
        repository.objects.clean(time.time())
        source = CheckpointReader(asked.checkpoint)
        wanted = [database.name for database in chosen(source.databases(), tuple(asked.database))]
        known = find_known(repository, asked.cluster_id, log_position, wanted, lines.warning, writing.avoid)

        def progress(counts: SnapshotCounts) -> None:
            writing.keep()
            cache.have_read(counts.bytes_read)
            lines.progress(counts)

        sample = PageSample(known.base, log_position, asked.sample)
        maker = SnapshotMaker(source, repository, known, limit, progress, sample)
        request = SnapshotRequest(
            asked.snapshot_id, asked.cluster_id, asked.node_id, log_position, tuple(asked.database), asked.software
        )
        draft = maker.run(request, started_ms=started_ms)
        draft = msgspec.structs.replace(draft, ended_ms=clock_ms())
        lines.done(maker.counts, encode_manifest(draft))
    except (Stopped, QuiesceError, TallyMismatch) as why:
        if isinstance(why, Stopped):
            repository.objects.abandon()
        with contextlib.suppress(QuiesceError):
            writing.give_up()
        raise


def main(arguments: Sequence[str] | None = None) -> int:
    """Make one snapshot, or compute the content id of a checkpoint. Return the exit code."""
    asked = _arguments(arguments)
    lines, limit = ProgressLines(sys.stdout), YieldingThrottle(asked.rate_limit)
    try:
        stop_with_parent(asked.parent, limit.change)
        lower_disk_priority()
        cache = CheckpointCache(asked.checkpoint)
        try:
            (_compute_content_id if asked.content_id_only else _run)(asked, lines, limit, cache)
        except TallyMismatch as mismatch:
            data_directory = asked.checkpoint.absolute().parent.parent
            raise ChecksumMismatch(node_id=asked.node_id, detail=mismatch, path=data_directory) from mismatch
        finally:
            cache.drop()
    except QuiesceError as error:
        lines.error(error)
        return error.exit_code
    except (Stopped, BrokenPipeError):
        return _STOPPED
    except Exception as error:  # noqa: BLE001 - the daemon must hear of whatever it was
        sys.stderr.write(printable(traceback.format_exc()))
        lines.error(QuiesceError(detail=f"{type(error).__name__}: {error}"))
        return QuiesceError.exit_code
    return 0
