"""One step of a scrub: a process that checks a part of a checkpoint, and sends one `ScrubReport`.

Each step has a newer checkpoint. So it compares only things that it reads itself. It can end after any key, except
within the metadata or a record cluster: their sums need one state.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path

from quiesce.errors import DamagedStore
from quiesce_core.daemon.child_protocol import Parent
from quiesce_node.offline.check_content import ContentCheck
from quiesce_node.offline.check_files import Findings
from quiesce_node.scrub.progress import DAMAGED_FILE, ScrubPosition, ScrubReport, ScrubStage, ScrubTask
from quiesce_node.store import keys
from quiesce_node.store.engine import CHANGES, META, Engine
from quiesce_node.store.metadata import load_state
from quiesce_node.worker.orders import enter_worker

# What a row and a lookup count for, beyond their bytes. So the rate also limits the processor time for small rows.
_ROW_BYTES = 128
_LOOKUP_BYTES = 2048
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


class MeteredEngine(Engine):
    """Opens a checkpoint, and calls `on_read` with the size of each batch that is read from it."""

    def __init__(self, checkpoint: Path, on_read: Callable[[int], None]) -> None:
        self._on_read = on_read
        self._unreported_bytes = 0
        super().__init__(checkpoint, read_only=True, strict_wal=True)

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


def scrub_checkpoint(task: ScrubTask, parent: Parent[ScrubReport]) -> None:
    """The function of the worker."""
    bytes_read = 0

    def pace_reads(size_bytes: int) -> None:
        nonlocal bytes_read
        bytes_read += size_bytes
        cache.drop_pages_if_due(bytes_read)
        throttle.consume(size_bytes)

    with enter_worker(task.checkpoint, parent) as (throttle, cache):
        try:
            engine = MeteredEngine(task.checkpoint, pace_reads)
            deadline_s = time.monotonic() + task.duration_s
            report = run_scrub_step(engine, task.position, lambda: time.monotonic() >= deadline_s, parent.warn)
        except DamagedStore as error:
            # Not DiskFailed: the system may only lack memory, space or file descriptors. The daemon repeats the step.
            parent.warn(error.message())
            report = ScrubReport(None, DAMAGED_FILE)
    parent.report(report)
