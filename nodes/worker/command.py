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
from collections.abc import Sequence
from pathlib import Path
from types import FrameType

import msgspec

from nodes.store import CheckpointReader
from nodes.worker.messages import OrderReader, SnapshotCounts, WorkerReporter
from nodes.worker.priority import CheckpointCache, YieldingThrottle, lower_disk_priority
from nodes.worker.reuse import find_reusable_content
from nodes.worker.snapshot import SnapshotBuilder, SnapshotRequest
from nodes.worker.walk import CheckpointWalk, TallyMismatch, compute_content_id, select_databases
from quiesce.errors import ChecksumMismatch, QuiesceError
from quiesce.text import clock_ms, escape_control_characters
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import open_repository
from quiesce_core.repository.garbage import WriterLease
from quiesce_core.repository.protection import Protection
from quiesce_core.snapshot import ManifestPosition, encode_manifest

_PR_SET_PDEATHSIG = 1


class WorkerStopped(BaseException):
    """The worker must stop, because of SIGTERM or SIGINT, or because the daemon has ended."""


def install_stop_handlers(parent_pid: int | None, throttle: YieldingThrottle) -> None:
    """Raise Stopped in the main thread on SIGTERM or SIGINT. Arrange for SIGTERM when the parent process ends.

    Args:
        parent_pid: the process id of the parent, if known.
        throttle: gets the orders that the parent sends, on another thread.

    Raises:
        WorkerStopped: the parent has already ended.
    """
    signal.signal(signal.SIGTERM, _handle_stop_signal)
    signal.signal(signal.SIGINT, _handle_stop_signal)
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
    # If the parent ended before the call above, the system sends no signal.
    if parent_pid is not None and os.getppid() != parent_pid:
        raise WorkerStopped
    if _is_pipe(sys.stdin.fileno()):
        threading.Thread(target=_watch_stdin, args=(OrderReader(throttle),), name="stdin", daemon=True).start()


def _handle_stop_signal(_number: int, _frame: FrameType | None) -> None:
    # A second signal must not interrupt the cleanup that the first one started.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    raise WorkerStopped


def _is_pipe(descriptor: int) -> bool:
    try:
        mode = os.fstat(descriptor).st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _watch_stdin(orders: OrderReader) -> None:
    while True:
        try:
            if chunk := os.read(sys.stdin.fileno(), 4096):
                orders.feed(chunk)
                continue
        except OSError:
            pass
        os.kill(os.getpid(), signal.SIGTERM)
        return


# The exit code that a shell reports for a process ended by SIGTERM.
SIGTERM_EXIT_CODE = 128 + 15


def _parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m nodes.worker", description=__doc__)
    parser.add_argument("--checkpoint", type=Path, required=True)
    parser.add_argument("--repository", default="", help="required for a snapshot")
    parser.add_argument("--repository-id", default="", help="refuse a repository with another id")
    parser.add_argument("--encrypted", action="store_true", help="refuse a plain repository")
    parser.add_argument("--lock-days", type=int, default=0, help="refuse a repository without these locks")
    parser.add_argument("--snapshot-id", default="")
    parser.add_argument("--content-id-only", action="store_true", help="read all records, and upload nothing")
    parser.add_argument("--full", action="store_true", help="share no object with other snapshots")
    parser.add_argument("--cluster-id", required=True)
    parser.add_argument("--node-id", type=int, required=True)
    parser.add_argument("--log-term", type=int, required=True)
    parser.add_argument("--log-index", type=int, required=True)
    parser.add_argument("--log-time-ms", type=int, required=True)
    parser.add_argument("--epoch", type=int, required=True)
    parser.add_argument("--software", default="", help="name and version, for the manifest")
    parser.add_argument("--database", action="append", default=[], help="repeat it for several; default: all")
    parser.add_argument("--rate-limit", type=int, default=0, help="most bytes read a second; 0: no limit")
    parser.add_argument("--parent", type=int, help="process id of the daemon, so as not to outlive it")
    options = parser.parse_args(arguments)
    if bool(options.snapshot_id and options.repository) is options.content_id_only:
        parser.error("either --snapshot-id with --repository, or --content-id-only")
    return options


def _compute_content_id(
    options: argparse.Namespace, reporter: WorkerReporter, throttle: Throttle, cache: CheckpointCache
) -> None:
    log_position = ManifestPosition(options.log_term, options.log_index, options.log_time_ms, options.epoch)
    source = CheckpointReader(options.checkpoint)

    def report_progress(counts: SnapshotCounts) -> None:
        cache.drop_pages_if_due(counts.bytes_read)
        reporter.report_progress(counts)

    walk = CheckpointWalk(source, None, throttle, report_progress)
    walk.counts.diverged = source.has_diverged(options.node_id)
    content_id = compute_content_id(walk, log_position, tuple(options.database))
    reporter.report_content_id(walk.counts, content_id)


def _create_snapshot(
    options: argparse.Namespace, reporter: WorkerReporter, throttle: YieldingThrottle, cache: CheckpointCache
) -> None:
    started_ms = clock_ms()
    log_position = ManifestPosition(options.log_term, options.log_index, options.log_time_ms, options.epoch)
    expected = Protection(options.repository_id, options.encrypted, options.lock_days)
    repository = open_repository(
        options.repository, expected=expected, has_waiting_clients=lambda: throttle.has_clients
    )
    # Announce the snapshot before reading the repository. From then on, objects found there are not removed.
    writer_lease = WriterLease(repository, options.snapshot_id, clock_ms)
    try:
        repository.objects.remove_stale_temp_files(time.time())
        source = CheckpointReader(options.checkpoint)
        database_names = [
            database.name for database in select_databases(source.list_databases(), tuple(options.database))
        ]
        reusable = find_reusable_content(
            repository,
            options.cluster_id,
            log_position,
            database_names,
            reporter.report_warning,
            writer_lease.excluded_names,
            full=options.full,
        )

        def report_progress(counts: SnapshotCounts) -> None:
            writer_lease.renew_if_due()
            cache.drop_pages_if_due(counts.bytes_read)
            reporter.report_progress(counts)

        builder = SnapshotBuilder(source, repository, reusable, throttle, report_progress)
        request = SnapshotRequest(
            options.snapshot_id,
            options.cluster_id,
            options.node_id,
            log_position,
            tuple(options.database),
            options.software,
        )
        manifest = builder.run(request, started_ms=started_ms)
        manifest = msgspec.structs.replace(manifest, ended_ms=clock_ms())
        reporter.report_manifest(builder.counts, encode_manifest(manifest))
    except (WorkerStopped, QuiesceError, TallyMismatch) as error:
        if isinstance(error, WorkerStopped):
            repository.objects.abort_writes()
        with contextlib.suppress(QuiesceError):
            writer_lease.release()
        raise


def main(arguments: Sequence[str] | None = None) -> int:
    """Make one snapshot, or compute the content id of a checkpoint. Return the exit code."""
    options = _parse_arguments(arguments)
    reporter, throttle = WorkerReporter(sys.stdout), YieldingThrottle(options.rate_limit)
    try:
        install_stop_handlers(options.parent, throttle)
        lower_disk_priority()
        cache = CheckpointCache(options.checkpoint)
        try:
            (_compute_content_id if options.content_id_only else _create_snapshot)(options, reporter, throttle, cache)
        except TallyMismatch as mismatch:
            data_directory = options.checkpoint.absolute().parent.parent
            raise ChecksumMismatch(node_id=options.node_id, detail=mismatch, path=data_directory) from mismatch
        finally:
            cache.drop_pages()
    except QuiesceError as error:
        reporter.report_error(error)
        return error.exit_code
    except (WorkerStopped, BrokenPipeError):
        return SIGTERM_EXIT_CODE
    except Exception as error:  # noqa: BLE001 - the daemon must hear of whatever it was
        sys.stderr.write(escape_control_characters(traceback.format_exc()))
        reporter.report_error(QuiesceError(detail=f"{type(error).__name__}: {error}"))
        return QuiesceError.exit_code
    return 0
