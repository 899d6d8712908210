"""One step of a scrub: a process that checks a part of a checkpoint, and writes one `ScrubReport` as a line of JSON.

Each step has a newer checkpoint. So it compares only things that it reads itself. It can end after any key, except
within the metadata or a record cluster: their sums need one state.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from nodes.offline.check_content import ContentCheck
from nodes.offline.check_files import Findings
from nodes.scrub.progress import ScrubPosition, ScrubReport, ScrubStage
from nodes.store import keys
from nodes.store.engine import CHANGES, META, Engine
from nodes.store.metadata import load_state
from nodes.worker.command import SIGTERM_EXIT_CODE, WorkerStopped, install_stop_handlers
from nodes.worker.messages import WorkerReporter
from nodes.worker.priority import CheckpointCache, YieldingThrottle, lower_disk_priority
from quiesce.errors import DamagedStore, QuiesceError

# What a row and a lookup count for, beyond their bytes. So the rate also limits the processor time for small rows.
_ROW_BYTES, _LOOKUP_BYTES = 128, 2048
_BATCH_BYTES = 256 << 10
_MAX_LOGGED_FINDINGS = 10
_END_KEY = keys.get_prefix_end(b"")
# Every user may read the status of a node, so these texts name nothing.
_DAMAGE_BY_STAGE = {
    ScrubStage.METADATA: "its metadata is invalid",
    ScrubStage.RECORDS: "its records do not match their checksums, counters or page stamps",
    ScrubStage.INDEXED_RECORDS: "an index lacks the entry of a record",
    ScrubStage.INDEX_ENTRIES: "an index has an entry that belongs to no record",
}
_DAMAGED_FILE = "a file of its store is damaged or missing"


class MeteredEngine(Engine):
    """Opens a checkpoint, and calls `on_read` with the size of each batch that is read from it."""

    def __init__(self, checkpoint: Path, on_read: Callable[[int], None]) -> None:
        super().__init__(checkpoint, read_only=True, strict_wal=True)
        self._on_read = on_read
        self._unreported_bytes = 0

    def get(self, family: str, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        value = super().get(family, key)
        self._count_bytes(_LOOKUP_BYTES + len(value or b""))
        return value

    def scan(self, family: str, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the entries of a range."""
        for key, value in super().scan(family, begin, end):
            self._count_bytes(_ROW_BYTES + len(value))
            yield key, value

    def _count_bytes(self, size_bytes: int) -> None:
        self._unreported_bytes += size_bytes
        if self._unreported_bytes >= _BATCH_BYTES:
            self._on_read(self._unreported_bytes)
            self._unreported_bytes = 0


def run_scrub_step(
    engine: Engine, position: ScrubPosition, should_end: Callable[[], bool], warn: Callable[[str], None]
) -> ScrubReport:
    """Check a store from `position` on, until `should_end` returns True, damage is found, or the pass ends.

    A step always makes progress. `warn` gets the details of the damage.

    Raises:
        DamagedStore, DiskFailed: the store cannot be read.
    """
    findings = Findings()
    check = ContentCheck(engine, load_state(engine), "store", findings, lambda _: None)
    stages = list(ScrubStage)
    for stage in stages[stages.index(position.stage) :]:
        for next_key in _check_stage(check, engine, stage, position.key if stage is position.stage else b""):
            if findings.count:
                break
            if should_end():
                return ScrubReport(ScrubPosition(stage, next_key))
        if findings.count:
            # The findings of the other stages have index keys. These are data, which must not get into a log.
            if stage in (ScrubStage.METADATA, ScrubStage.RECORDS):
                for finding in findings.listed[:_MAX_LOGGED_FINDINGS]:
                    warn(finding.to_text())
            return ScrubReport(None, _DAMAGE_BY_STAGE[stage])
    return ScrubReport(None)


def _check_stage(check: ContentCheck, engine: Engine, stage: ScrubStage, begin: bytes) -> Iterator[bytes]:
    """Check the keys of a stage from `begin` on. After each part, yield the key from which the stage continues."""
    match stage:
        case ScrubStage.METADATA if not begin:
            check.check_family(META)
            yield _END_KEY
        case ScrubStage.RECORDS:
            yield from check.check_record_clusters(begin)
        case ScrubStage.INDEXED_RECORDS:
            yield from check.indexes.look_up_entries(begin)
        case ScrubStage.INDEX_ENTRIES:
            yield from check.indexes.look_up_records(begin)
        case ScrubStage.CHANGE_LOG:
            # RocksDB checks each block that it reads.
            yield from (key + b"\x00" for key, _ in engine.scan(CHANGES, begin, _END_KEY))
        case _:
            pass


def _parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m nodes.scrub", description=__doc__)
    parser.add_argument("--checkpoint", type=Path, required=True)
    parser.add_argument("--position", type=Path, required=True, help="a file with the position at which to begin")
    parser.add_argument("--seconds", type=float, required=True, help="end at the first opportunity after this time")
    parser.add_argument("--rate-limit", type=int, default=0, help="most bytes read a second; 0: no limit")
    parser.add_argument("--parent", type=int, help="process id of the daemon, so as not to outlive it")
    return parser.parse_args(arguments)


def _check_checkpoint(
    options: argparse.Namespace, throttle: YieldingThrottle, warn: Callable[[str], None]
) -> ScrubReport:
    position = msgspec.json.decode(options.position.read_bytes(), type=ScrubPosition)
    cache, bytes_read = CheckpointCache(options.checkpoint), 0

    def pace_reads(size_bytes: int) -> None:
        nonlocal bytes_read
        bytes_read += size_bytes
        cache.drop_pages_if_due(bytes_read)
        throttle.consume(size_bytes)

    try:
        engine = MeteredEngine(options.checkpoint, pace_reads)
        deadline = time.monotonic() + options.seconds
        return run_scrub_step(engine, position, lambda: time.monotonic() >= deadline, warn)
    except DamagedStore as error:
        # Not DiskFailed: the system may only lack memory, space or file descriptors. The daemon repeats the step.
        warn(error.message())
        return ScrubReport(None, _DAMAGED_FILE)
    finally:
        cache.drop_pages()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one step, and return the exit code."""
    options = _parse_arguments(arguments)
    reporter, throttle = WorkerReporter(sys.stdout), YieldingThrottle(options.rate_limit)
    try:
        install_stop_handlers(options.parent, throttle)
        lower_disk_priority()
        reporter.report_result(msgspec.to_builtins(_check_checkpoint(options, throttle, reporter.report_warning)))
    except QuiesceError as error:
        reporter.report_error(error)
        return error.exit_code
    except (WorkerStopped, BrokenPipeError):
        return SIGTERM_EXIT_CODE
    return 0
