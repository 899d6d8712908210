"""Checks the files of a stopped node: the Raft log, and the RocksDB directory.

RocksDB only opens a mirror directory with links to the files. It would write to the real one even in read-only mode.
For the same reason, the log is read through a disk that ignores all changes.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from google.protobuf.message import DecodeError

from quiesce import reasons
from quiesce.errors import DamagedStore, DiskFailed, QuiesceError, is_error
from quiesce.internal.v1.peer_pb2 import LogEntry
from quiesce_core._native import RaftCore
from quiesce_node.raft import CommittedEntry
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.log import APPEND_RECORD, STATE_RECORD, LogState, decode_append
from quiesce_node.raft.segment_parser import ParsedSegment, SegmentCorruption, parse_segment
from quiesce_node.raft.startup import RecoveredLog, recover_log
from quiesce_node.store.engine import Engine
from quiesce_node.store.rocksdb_files import check_manifest, validate_log

# Further findings are only counted.
MAX_FINDINGS = 100
# Files without data: RocksDB's text log and lock, and files in which RocksDB and rocksdict describe themselves.
NON_DATA_FILES = re.compile(r"LOG(\.old.*)?|LOCK|IDENTITY|OPTIONS-[0-9]+(\.dbtmp)?|rocksdict-config\.json")
_MIRROR_PATH_PATTERN = re.compile(r"\S*/quiesce-check-[^/\s]*/?")
_FILE_OFFSET_PATTERN = re.compile(r"(\S+\.(?:sst|log)|\S*MANIFEST-[0-9]+)(?: offset ([0-9]+))?")
_UNLIMITED_BYTES = 1 << 62


@dataclass(frozen=True, slots=True)
class Finding:
    """One finding. `location` is a file or a key of the store; `byte` is the position in the file."""

    # The reason of the error that the damage would cause when the node starts or reads the data.
    reason: str
    location: str
    detail: str
    byte: int | None = None

    def to_text(self) -> str:
        """Return the finding as text."""
        location = self.location if self.byte is None else f"{self.location} at byte {self.byte}"
        return f"{location}: {self.detail}"


@dataclass(slots=True)
class Findings:
    """All findings, in the order in which they were made."""

    listed: list[Finding] = field(default_factory=list)
    # Includes findings that are not listed.
    count: int = 0
    # Harmless facts: leftovers of a crash, and parts that were not checked.
    notes: list[str] = field(default_factory=list)

    def add(self, location: object, detail: str, byte: int | None = None, *, log: bool = False) -> None:
        """Add a finding."""
        self.count += 1
        error = reasons.damaged_log if log else DamagedStore
        if len(self.listed) < MAX_FINDINGS:
            self.listed.append(Finding(error.reason, str(location), detail, byte))

    def add_note(self, text: str) -> None:
        """Add a fact that is not damage."""
        if len(self.notes) < MAX_FINDINGS:
            self.notes.append(text)

    @contextmanager
    def collect_errors(self, location: Path) -> Iterator[None]:
        """Turn a QuiesceError that ends the block into a finding."""
        try:
            yield
        except QuiesceError as error:
            if is_error(error, reasons.damaged_log):
                self.add(error.fields["file"], error.fields["detail"], int(error.fields["byte"]), log=True)
            else:
                self.add(error.fields.get("path", str(location)), error.fields.get("detail", str(error)))


@dataclass(slots=True)
class TableFileStats:
    """The number and size of the tables."""

    tables: int = 0
    bytes: int = 0


@contextmanager
def open_read_only_mirror(directory: Path, *, whole: bool) -> Iterator[Engine]:
    """Open a mirror of a RocksDB directory. See `Engine` for `whole`.

    Raises:
        DamagedStore, DiskFailed: RocksDB cannot open the mirror, or the links cannot be created.
    """
    try:
        # The engine is closed before its directory is removed. Errors of the block are raised unchanged.
        with tempfile.TemporaryDirectory(prefix="quiesce-check-") as name:
            for path in directory.iterdir():
                if path.is_file() and not NON_DATA_FILES.fullmatch(path.name):
                    (Path(name) / path.name).symlink_to(path.absolute())
            engine = Engine(Path(name), read_only=True, strict_wal=whole)
            # Error messages must name the real directory.
            engine.directory = directory
            try:
                yield engine
            finally:
                engine.close()
    except OSError as error:
        raise reasons.build_disk_error("mirror", directory, error) from error


def check_store_files(directory: Path, findings: Findings) -> TableFileStats:
    """Check the MANIFEST and count the tables. RocksDB checks the blocks of tables when it reads them."""
    with findings.collect_errors(directory):
        check_manifest(directory)
    sizes = [path.stat().st_size for path in directory.glob("*.sst")]
    return TableFileStats(tables=len(sizes), bytes=sum(sizes))


def check_wal(directory: Path, findings: Findings, *, whole: bool) -> None:
    """Check the write-ahead log. Unless `whole` is set, a crash may have cut off its end."""
    logs = [path for path in sorted(directory.glob("*.log")) if path.stat().st_size]
    if not logs or has_manifest_damage(findings, directory):
        return
    try:
        # RocksDB's own check is fast. Search for the position of the damage only if it fails.
        with open_read_only_mirror(directory, whole=True):
            return
    except QuiesceError as error:
        problem = error.fields.get("detail", str(error))
    count_before = findings.count
    torn = False
    for path in logs:
        data = _read_file(path)
        end = validate_log(data)
        if end.damage is not None:
            findings.add(path, end.damage, end.offset)
        elif end.offset < len(data) and not whole and path is logs[-1]:
            torn = True
            findings.add_note(f"{path}: what follows byte {end.offset} is what a crash left of the last write")
        elif end.offset < len(data):
            findings.add(path, "it ends in the middle of a record", end.offset)
    if findings.count == count_before and not torn:
        add_rocksdb_finding(findings, directory, problem)


def has_manifest_damage(findings: Findings, directory: Path) -> bool:
    """Return whether a finding already explains why RocksDB cannot open a directory."""
    return any(
        finding.location.startswith((f"{directory}/MANIFEST", f"{directory}/CURRENT")) for finding in findings.listed
    )


def report_damaged_tables(
    directory: Path, engine: Engine, family: str, findings: Findings, error: QuiesceError
) -> None:
    """Report the damaged table that stopped a scan, and find other damaged tables of the same column family."""
    add_rocksdb_finding(findings, directory, error.fields.get("detail", str(error)))
    reported = {finding.location for finding in findings.listed}
    for begin, end in engine.list_table_key_ranges(family):
        try:
            for _ in engine.scan(family, begin, end + b"\x00"):
                pass
        except (DamagedStore, DiskFailed) as other:
            detail = other.fields.get("detail", str(other))
            location = _parse_damage_location(directory, detail)[0]
            if location not in reported:
                reported.add(location)
                add_rocksdb_finding(findings, directory, detail)


def add_rocksdb_finding(findings: Findings, directory: Path, detail: str) -> None:
    """Add an error message of RocksDB as a finding. The file name, if any, is taken from the text."""
    location, byte = _parse_damage_location(directory, detail)
    findings.add(location, _MIRROR_PATH_PATTERN.sub("", detail), byte)


def _parse_damage_location(directory: Path, detail: str) -> tuple[str, int | None]:
    match = _FILE_OFFSET_PATTERN.search(detail)
    if match is None:
        return str(directory), None
    return str(directory / Path(match[1]).name), int(match[2]) if match[2] else None


def _read_file(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise reasons.build_disk_error("read", path, error) from error


class ReadOnlyDisk(Disk):
    """Reads files, and ignores all changes. Recovery cuts off a torn end in memory only."""

    def make_directory(self, path: Path) -> None:
        """Do nothing."""

    def create(self, path: Path) -> int:
        """Return a descriptor that discards everything written to it."""
        return self.open(path)

    def open(self, path: Path) -> int:  # noqa: ARG002
        """Return a descriptor that discards everything written to it."""
        return os.open(os.devnull, os.O_WRONLY | os.O_APPEND)

    def sync(self, descriptor: int, path: Path) -> None:
        """Do nothing."""

    def sync_directory(self, path: Path) -> None:
        """Do nothing."""

    def rename(self, source: Path, target: Path) -> None:
        """Do nothing."""

    def truncate(self, path: Path, size: int) -> None:
        """Do nothing."""

    def remove(self, path: Path) -> None:
        """Do nothing."""


@dataclass(slots=True)
class LogCheckResult:
    """The results of a check of the log."""

    segments: int = 0
    records: int = 0
    entries: int = 0
    commands: int = 0
    size: int = 0
    # (index, term) of the last entry and of the entry before the first one. None: the log cannot be read.
    last: tuple[int, int] | None = None
    base: tuple[int, int] | None = None
    term: int = 0
    vote: int = 0
    commit: int = 0


def check_raft_log(directory: Path, findings: Findings) -> tuple[LogCheckResult, RecoveredLog | None]:
    """Check a log. Return the results, and the recovered log if it is not damaged. The caller must close that log."""
    result = LogCheckResult()
    disk = ReadOnlyDisk()
    count_before = findings.count
    with findings.collect_errors(directory):
        paths = disk.list(directory, ".log")
        for path in paths:
            _check_log_segment(path, disk, result, findings, last=path is paths[-1])
        for unfinished in disk.list(directory, ".new"):
            findings.add_note(f"{unfinished}: a segment that was not finished; the next start removes it")
        if findings.count == count_before:
            return result, _recover_and_check_log(directory, disk, result, findings)
    return result, None


def _check_log_segment(path: Path, disk: Disk, result: LogCheckResult, findings: Findings, *, last: bool) -> None:
    data = disk.read(path)
    result.segments += 1
    result.size += len(data)
    try:
        segment = parse_segment(data, is_last=last)
    except SegmentCorruption as damage:
        findings.add(path, damage.detail, damage.offset, log=True)
        return
    if segment.length < len(data):
        torn_bytes = len(data) - segment.length
        findings.add_note(
            f"{path}: {torn_bytes} bytes from byte {segment.length} on are what a crash left of the last write"
        )
    _decode_log_records(path, segment, result, findings)


def _decode_log_records(path: Path, segment: ParsedSegment, result: LogCheckResult, findings: Findings) -> None:
    for record in segment.records:
        result.records += 1
        try:
            # `recover_log` reports records of an unknown type.
            if record.type == STATE_RECORD:
                LogState.decode(record.payload)
            elif record.type == APPEND_RECORD:
                result.entries += len(decode_append(record.payload)[1])
        except ValueError as error:
            findings.add(path, str(error), record.offset, log=True)


def _recover_and_check_log(directory: Path, disk: Disk, result: LogCheckResult, findings: Findings) -> RecoveredLog:
    recovered = recover_log(directory, disk=disk)
    state = recovered.log.state
    last = recovered.last_position
    result.last = last.index, last.term
    result.base = state.base.index, state.base.term
    result.term, result.vote, result.commit = state.hard_state
    for entry in read_entries_after(recovered, state.base.index):
        try:
            result.commands += len(LogEntry.FromString(entry.data).commands)
        except DecodeError as error:
            findings.add(directory, f"entry {entry.index}: {error}", log=True)
    return recovered


def read_entries_after(recovered: RecoveredLog, index: int) -> list[CommittedEntry]:
    """Return the entries of a log after `index`, whether they are committed or not."""
    state = recovered.log.state
    last = recovered.last_position
    if index == last.index:
        return []
    # This core only decodes entries. It never takes part in a cluster.
    core = RaftCore(
        node_id=1,
        applied=index,
        hard_state=(max(state.hard_state.term, last.term), 0, last.index),
        voters=[1],
        learners=[],
        base=(state.base.index, state.base.term),
        entries=[entry.data for entry in recovered.entries],
        election_tick=10,
        heartbeat_tick=1,
        max_size_per_msg=1,
        max_inflight_msgs=1,
    )
    return [CommittedEntry(*entry) for entry in core.entries(index + 1, last.index + 1, _UNLIMITED_BYTES)]
