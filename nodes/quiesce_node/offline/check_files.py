"""Checks the Raft log and the RocksDB files of a stopped node, without modifying them.

RocksDB writes to its directory even in read-only mode, so it is given a "mirror": a temporary directory with symbolic
links to the real files. Similarly, the Raft log is read through `ReadOnlyDisk`, which discards all writes.
"""

import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from google.protobuf.message import DecodeError

from quiesce.errors import DamagedLog, DamagedStore, DiskFailed, QuiesceError, build_disk_error
from quiesce.internal.v1.peer_pb2 import LogEntry
from quiesce_core._native import decode_entries
from quiesce_node.raft import CommittedEntry
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.log import APPEND_RECORD, STATE_RECORD, LogState, decode_append
from quiesce_node.raft.log_cache import read_segment_entries
from quiesce_node.raft.segment_parser import ParsedSegment, SegmentCorruption, parse_segment
from quiesce_node.raft.startup import RecoveredLog, build_damaged_log_error, recover_log
from quiesce_node.store.engine import Engine
from quiesce_node.store.rocksdb_files import check_manifest, validate_log

# Findings beyond this limit are counted but not listed.
MAX_FINDINGS = 100
# Files that contain no data: RocksDB's text log, lock and id, and the option files of RocksDB and rocksdict.
NON_DATA_FILES = re.compile(r"LOG(\.old.*)?|LOCK|IDENTITY|OPTIONS-[0-9]+(\.dbtmp)?|rocksdict-config\.json")
_MIRROR_PATH_PATTERN = re.compile(r"\S*/quiesce-check-[^/\s]*/?")
_FILE_OFFSET_PATTERN = re.compile(r"(\S+\.(?:sst|log)|\S*MANIFEST-[0-9]+)(?: offset ([0-9]+))?")


@dataclass(frozen=True, slots=True)
class Finding:
    """One instance of damage. `location` is a file or a key in the store, and `byte` is the offset in the file."""

    # The error reason that the node would report for this damage, at startup or when it reads the data.
    reason: str
    location: str
    detail: str
    byte: int | None = None

    def to_text(self) -> str:
        """Format the finding as `location: detail`."""
        location = self.location if self.byte is None else f"{self.location} at byte {self.byte}"
        return f"{location}: {self.detail}"


@dataclass(slots=True)
class Findings:
    """Collects the findings of a check, in order of discovery."""

    listed: list[Finding] = field(default_factory=list)
    # Includes findings that are not listed.
    count: int = 0
    # Harmless observations, such as leftovers from a crash or parts that were not checked.
    notes: list[str] = field(default_factory=list)

    def add(self, location: object, detail: str, byte: int | None = None, *, log: bool = False) -> None:
        """Add a finding. Set `log` if the damage is in the Raft log rather than in the store."""
        self.count += 1
        error = DamagedLog if log else DamagedStore
        if len(self.listed) < MAX_FINDINGS:
            self.listed.append(Finding(error.reason, str(location), detail, byte))

    def add_note(self, text: str) -> None:
        """Add an observation that does not count as damage."""
        if len(self.notes) < MAX_FINDINGS:
            self.notes.append(text)

    @contextmanager
    def collect_errors(self, location: Path) -> Iterator[None]:
        """Catch a QuiesceError raised in the block, and record it as a finding."""
        try:
            yield
        except QuiesceError as error:
            if isinstance(error, DamagedLog):
                self.add(error.fields["file"], error.fields["detail"], int(error.fields["byte"]), log=True)
            else:
                self.add(error.fields.get("path", str(location)), error.fields.get("detail", str(error)))


@dataclass(slots=True)
class TableFileStats:
    """The number and total size of RocksDB's table files."""

    tables: int = 0
    bytes: int = 0


@contextmanager
def open_read_only_mirror(directory: Path, *, strict_wal: bool) -> Iterator[Engine]:
    """Open a RocksDB directory through temporary symbolic links, so that RocksDB cannot write to the original.

    With `strict_wal`, opening fails if the write-ahead log is truncated.

    Raises:
        DamagedStore, DiskFailed: RocksDB cannot open the mirror, or the links cannot be created.
    """
    try:
        # The engine must be closed before its directory is removed.
        with tempfile.TemporaryDirectory(prefix="quiesce-check-") as name:
            for path in directory.iterdir():
                if path.is_file() and not NON_DATA_FILES.fullmatch(path.name):
                    (Path(name) / path.name).symlink_to(path.absolute())
            engine = Engine(Path(name), read_only=True, strict_wal=strict_wal)
            # Error messages must show the real directory.
            engine.directory = directory
            try:
                yield engine
            finally:
                engine.close()
    except OSError as error:
        raise build_disk_error("mirror", directory, error) from error


def check_store_files(directory: Path, findings: Findings) -> TableFileStats:
    """Check the MANIFEST and count the table files. RocksDB verifies their blocks later, when it reads them."""
    with findings.collect_errors(directory):
        check_manifest(directory)
    sizes = [path.stat().st_size for path in directory.glob("*.sst")]
    return TableFileStats(tables=len(sizes), bytes=sum(sizes))


def check_wal(directory: Path, findings: Findings, *, strict_wal: bool) -> None:
    """Check RocksDB's write-ahead log, and add any damage to `findings`.

    A crash can leave an incomplete record at the end of the last file. That counts as damage only with `strict_wal`.
    """
    logs = [path for path in sorted(directory.glob("*.log")) if path.stat().st_size]
    # With a damaged MANIFEST, RocksDB cannot open the store, whatever the state of the write-ahead log.
    if not logs or has_manifest_damage(findings, directory):
        return
    try:
        # RocksDB's own check is fast. Only if it fails, parse the files to locate the damage.
        with open_read_only_mirror(directory, strict_wal=True):
            return
    except QuiesceError as error:
        problem = error.fields.get("detail", str(error))

    count_before = findings.count
    has_torn_write = False
    for path in logs:
        data = _read_file(path)
        end = validate_log(data)
        if end.damage is not None:
            findings.add(path, end.damage, end.offset)
        elif end.offset < len(data) and not strict_wal and path is logs[-1]:
            has_torn_write = True
            findings.add_note(f"{path}: a crash left an incomplete write after byte {end.offset}")
        elif end.offset < len(data):
            findings.add(path, "it ends in the middle of a record", end.offset)
    if findings.count == count_before and not has_torn_write:
        # Nothing in the files explains the failure, so report RocksDB's own message.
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
    """Add a RocksDB error message as a finding, attributed to the file that the message mentions, if any."""
    location, byte = _parse_damage_location(directory, detail)
    findings.add(location, _MIRROR_PATH_PATTERN.sub("", detail), byte)


def _parse_damage_location(directory: Path, detail: str) -> tuple[str, int | None]:
    """Extract the damaged file and the byte offset from a RocksDB error message. Fall back to the directory."""
    match = _FILE_OFFSET_PATTERN.search(detail)
    if match is None:
        return str(directory), None
    file_name = Path(match[1]).name
    offset = int(match[2]) if match[2] else None
    return str(directory / file_name), offset


def _read_file(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise build_disk_error("read", path, error) from error


class ReadOnlyDisk(Disk):
    """A `Disk` that discards all writes, so that log recovery truncates a torn write only in memory."""

    def make_directory(self, path: Path) -> None:
        """Do nothing."""

    def create(self, path: Path) -> int:
        """Return a descriptor that discards everything written to it."""
        return self.open(path)

    def open(self, path: Path) -> int:  # noqa: ARG002
        """Return a descriptor that discards everything written to it."""
        return os.open(os.devnull, os.O_WRONLY | os.O_APPEND)

    def find_inode(self, path: Path) -> int:  # noqa: ARG002
        """Pretend that every file exists, because `create` creates none."""
        return 0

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
    """The statistics and the state found by a check of the Raft log."""

    segments: int = 0
    records: int = 0
    entries: int = 0
    commands: int = 0
    size: int = 0
    # The (index, term) of the last entry, and of the entry before the first. Both are None if the log is unreadable.
    last: tuple[int, int] | None = None
    base: tuple[int, int] | None = None
    term: int = 0
    vote: int = 0
    commit: int = 0


def check_raft_log(directory: Path, findings: Findings) -> tuple[LogCheckResult, RecoveredLog | None]:
    """Check the Raft log. Return the results and, if it could be recovered, the log, which the caller must close."""
    result = LogCheckResult()
    disk = ReadOnlyDisk()
    count_before = findings.count
    with findings.collect_errors(directory):
        paths = disk.list(directory, ".log")
        for path in paths:
            _check_log_segment(path, disk, result, findings, last=path is paths[-1])
        for unfinished in disk.list(directory, ".new"):
            findings.add_note(f"{unfinished}: an unfinished segment; it will be removed at the next start")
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
        findings.add_note(f"{path}: a crash left an incomplete write of {torn_bytes} bytes after byte {segment.length}")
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


def read_entries_after(recovered: RecoveredLog, index: int) -> Iterator[CommittedEntry]:
    """Decode the log entries after `index`, including uncommitted ones. Reads one segment at a time.

    Raises:
        DamagedLog, DiskFailed: an entry cannot be read.
    """
    log = recovered.log
    first_replayed_index = log.last_index - len(recovered.entries) + 1
    while index < log.last_index:
        segment = log.find_segment(index + 1)
        entries = recovered.entries
        if index + 1 < first_replayed_index:
            entries = read_segment_entries(segment, index + 1, ReadOnlyDisk())
        if not entries:
            raise build_damaged_log_error(segment.path, 0, f"entry {index + 1} is damaged or missing")
        try:
            decoded = decode_entries([entry.data for entry in entries if entry.index > index])
        except ValueError as error:
            raise build_damaged_log_error(segment.path, 0, f"an entry after {index} is invalid: {error}") from error
        yield from (CommittedEntry(*entry) for entry in decoded)
        index = entries[-1].index
