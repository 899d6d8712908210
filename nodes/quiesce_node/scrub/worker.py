"""The scrub's worker process: runs one step by checking part of a checkpoint, and sends one `ScrubReport`.

Each step reads a newer checkpoint than the previous step, so it can only compare data that it reads itself. A step can
stop after any key, except in the middle of the metadata or a record cluster, whose sums must come from a single state.
"""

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
from quiesce_node.store.verification import verify_store_file
from quiesce_node.worker.orders import enter_worker

# The overhead charged for each row and each lookup, so that the rate limit also bounds the CPU time for small rows.
_ROW_BYTES = 128
_LOOKUP_BYTES = 2048
_BATCH_BYTES = 256 << 10
_MAX_LOGGED_FINDINGS = 10
_END_KEY = keys.get_prefix_end(b"")
# Any user can read the node status, so these messages contain no names or keys.
_DAMAGE_BY_STAGE = {
    ScrubStage.METADATA: "its metadata is invalid",
    ScrubStage.RECORDS: "its records do not match their checksums, counters or page stamps",
    ScrubStage.INDEXED_RECORDS: "a record is missing from an index",
    ScrubStage.INDEX_ENTRIES: "an index entry has no matching record",
}


class MeteredEngine(Engine):
    """A read-only engine that periodically passes the number of bytes read to `on_read`, for rate limiting."""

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
    engine: Engine,
    position: ScrubPosition,
    should_end: Callable[[], bool],
    warn: Callable[[str], None],
    last_stage: ScrubStage = ScrubStage.CHANGE_LOG,
) -> ScrubReport:
    """Check a store, starting at `position`, until `should_end` returns True, damage is found, or the pass is complete.

    In the first case, the report contains the position at which the next step resumes. A step always makes some
    progress. Details of any damage are passed to `warn`.

    Raises:
        DamagedStore, DiskFailed: the store cannot be read.
    """
    findings = Findings()
    check = ContentCheck(engine, load_state(engine), "store", findings, lambda _: None)
    stages = list(ScrubStage)
    remaining_stages = stages[stages.index(position.stage) : stages.index(last_stage) + 1]
    for stage in remaining_stages:
        start_key = position.key if stage is position.stage else b""
        for next_key in _check_stage(check, engine, stage, start_key):
            if findings.count:
                break
            if should_end():
                return ScrubReport(ScrubPosition(stage, next_key))
        if findings.count:
            is_index_damage = stage in (ScrubStage.INDEXED_RECORDS, ScrubStage.INDEX_ENTRIES)
            # Findings about an index contain its keys, which are user data and must not be logged.
            if not is_index_damage:
                for finding in findings.listed[:_MAX_LOGGED_FINDINGS]:
                    warn(finding.to_text())
            return ScrubReport(position=None, damage=_DAMAGE_BY_STAGE[stage], is_index_damage=is_index_damage)
    return ScrubReport(position=None)


def _check_stage(check: ContentCheck, engine: Engine, stage: ScrubStage, begin: bytes) -> Iterator[bytes]:
    """Check the keys of one stage, starting at `begin`. After each unit of work, yield the key to resume from."""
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
            # Scanning is enough, because RocksDB verifies the checksum of every block that it reads.
            yield from (key + b"\x00" for key, _ in engine.scan(CHANGES, begin, _END_KEY))
        case _:
            pass


def scrub_checkpoint(task: ScrubTask, parent: Parent[ScrubReport]) -> None:
    """Run the worker process: perform one throttled scrub step, and send the report to the daemon."""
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
            report = run_scrub_step(
                engine, task.position, lambda: time.monotonic() >= deadline_s, parent.warn, task.last_stage
            )
            if task.verifies_all_blocks and report.position is None and not report.damage:
                for name in engine.list_table_names():
                    verify_store_file(task.checkpoint / name)
                    pace_reads((task.checkpoint / name).stat().st_size)
        except DamagedStore as error:
            # DiskFailed is not treated as damage, because the system may just be out of memory, disk space or file
            # descriptors. In that case the daemon retries the step.
            parent.warn(error.message())
            report = ScrubReport(position=None, damage=DAMAGED_FILE)
    parent.report(report)
