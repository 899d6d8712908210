"""Checks the data directory of a stopped node. Damage in one part does not prevent the check of the others.

On request, the check also computes what a snapshot of the store would contain: its content id, records and links.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from quiesce.errors import DamagedStore, DiskFailed, FileUnusable, QuiesceError
from quiesce.internal.v1.peer_pb2 import Membership
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT
from quiesce_core._native import segment_rows
from quiesce_core.records.links import LinkChecker, LinkWalker, collect_property_types
from quiesce_core.snapshot.containers import MalformedObject
from quiesce_node.data_directory import DataDirectory, NodeIdentity, read_bootstrap_record, read_identity
from quiesce_node.offline.check_content import ContentCheck, ContentCounts
from quiesce_node.offline.check_files import (
    Findings,
    LogCheckResult,
    TableFileStats,
    add_rocksdb_finding,
    check_raft_log,
    check_store_files,
    check_wal,
    has_manifest_damage,
    open_read_only_mirror,
    report_damaged_tables,
)
from quiesce_node.raft.disk import check_not_rolled_back
from quiesce_node.raft.startup import RecoveredLog, align_log_with_store
from quiesce_node.store import SnapshotReader, keys
from quiesce_node.store.engine import CHANGES, INDEXES, META, PAGES, RECORDS, SCHEMA, Engine
from quiesce_node.store.metadata import StoreState, load_state
from quiesce_node.store.store import find_current_directory
from quiesce_node.worker.walk import compute_store_content_id

# Counters and pages must be read before the records that are compared with them, and records before index entries.
_FAMILY_ORDER = (META, PAGES, RECORDS, INDEXES)
# Called with the number of further units done, and the total or None.
Progress = Callable[[int, int | None], None]


@dataclass(slots=True)
class DirectoryCheckResult:
    """The results of a check. A part that could not be read keeps its initial value."""

    path: Path
    deep: bool
    identity: NodeIdentity | None = None
    log: LogCheckResult = field(default_factory=LogCheckResult)
    files: TableFileStats = field(default_factory=TableFileStats)
    content: ContentCounts = field(default_factory=ContentCounts)
    # None: no entry was ever applied, or the store cannot be read.
    applied: tuple[int, int] | None = None
    membership: Membership | None = None
    checkpoints: list[int] = field(default_factory=list)
    # None: not requested, or the store cannot be read.
    extent: Extent | None = None
    findings: Findings = field(default_factory=Findings)


def check_data_directory(
    data: DataDirectory, *, deep: bool, progress: Progress, extent: bool = False
) -> DirectoryCheckResult:
    """Check the directory of a stopped node. The caller holds its lock.

    Without `deep`, the records and indexes of the store are not read. With `extent`, the result includes what a
    snapshot would contain.

    Raises:
        FileUnusable: the directory holds no node.
    """
    result = DirectoryCheckResult(data.path, deep)
    findings = result.findings
    with findings.collect_errors(data.path):
        result.identity = read_identity(data.path)
        if result.identity is None:
            raise FileUnusable(file=data.path, detail="it is not the data directory of a node")
        read_bootstrap_record(data.path)
        check_not_rolled_back(data.path)
    if data.damage_marker.exists():
        findings.add_note(f"{data.damage_marker}: the node has found damage, and does not open its store again")
    try:
        data.read_log_position()
    except MalformedObject as error:
        findings.add(data.path / "log_position", str(error))
    result.log, recovered = check_raft_log(data.raft, findings)
    try:
        state = _check_store(data, result, progress)
        if extent:
            with findings.collect_errors(data.store):
                if (directory := find_current_directory(data.store)) is not None:
                    result.extent = measure_extent(directory, lambda done: progress(done, None))
        _check_checkpoints(data, result, progress)
        _report_leftover_files(data, findings)
        if recovered is not None and state is not None:
            _check_log_matches_store(recovered, state, data.store, findings)
    finally:
        if recovered is not None:
            recovered.log.close()
    return result


def _check_store(data: DataDirectory, result: DirectoryCheckResult, progress: Progress) -> StoreState | None:
    findings = result.findings
    directory = None
    with findings.collect_errors(data.store):
        directory = find_current_directory(data.store)
    if directory is None or not directory.exists():
        # There is no store before the first entry is applied.
        return None if findings.count else StoreState()
    for other in sorted(data.store.iterdir()):
        if other.is_dir() and other != directory:
            findings.add_note(f"{other}: what a crash left; the next start removes it")
    result.files = check_store_files(directory, findings)
    with findings.collect_errors(directory):
        check_wal(directory, findings, whole=False)
    state = _check_store_content(directory, result, result.content, whole=False, progress=progress)
    if state is not None:
        result.applied = state.applied
        result.membership = state.membership
    return state


def _check_store_content(
    directory: Path, result: DirectoryCheckResult, counts: ContentCounts, *, whole: bool, progress: Progress
) -> StoreState | None:
    """Check the contents of a store. Return its state, or None if it cannot be read."""
    count_before = result.findings.count
    try:
        with open_read_only_mirror(directory, whole=whole) as engine:
            try:
                state = load_state(engine)
            except (DamagedStore, DiskFailed):
                # The other column families can still be read.
                for family in (SCHEMA, CHANGES, *_FAMILY_ORDER):
                    _scan_for_damage(engine, family, directory, result.findings)
                raise
            if result.deep:
                _check_column_families(engine, state, directory, result, counts, progress)
                _scan_for_damage(engine, CHANGES, directory, result.findings)
            return state
    except QuiesceError as error:
        # Most problems that keep RocksDB from opening the store are already in the findings. Do not add them again.
        if result.findings.count == count_before and not has_manifest_damage(result.findings, directory):
            add_rocksdb_finding(result.findings, directory, error.fields.get("detail", str(error)))
        return None


def _check_column_families(
    engine: Engine,
    state: StoreState,
    directory: Path,
    result: DirectoryCheckResult,
    counts: ContentCounts,
    progress: Progress,
) -> None:
    total = engine.estimate_key_count(RECORDS) + engine.estimate_key_count(INDEXES)
    content = ContentCheck(engine, state, str(directory), result.findings, lambda done: progress(done, total))
    broken_family = ""
    for family in _FAMILY_ORDER:
        if broken_family:
            result.findings.add_note(
                f"{directory}: {family} were not held against {broken_family}, which cannot be read"
            )
            with result.findings.collect_errors(directory):
                _scan_for_damage(engine, family, directory, result.findings)
            continue
        try:
            content.check_family(family)
        except (DamagedStore, DiskFailed) as error:
            broken_family = family
            report_damaged_tables(directory, engine, family, result.findings, error)
    for name in counts.__slots__:
        setattr(counts, name, getattr(counts, name) + getattr(content.counts, name))


def _scan_for_damage(engine: Engine, family: str, directory: Path, findings: Findings) -> None:
    try:
        for _ in engine.scan(family, b"", b"\xff" * 18):
            pass
    except (DamagedStore, DiskFailed) as error:
        report_damaged_tables(directory, engine, family, findings, error)


def _check_checkpoints(data: DataDirectory, result: DirectoryCheckResult, progress: Progress) -> None:
    # After a power failure, a checkpoint may be incomplete. No backup uses it then.
    result.checkpoints = [epoch for epoch in data.list_checkpoint_epochs() if data.find_checkpoint(epoch) is not None]
    for epoch in result.checkpoints:
        directory = data.checkpoints / str(epoch)
        check_store_files(directory, result.findings)
        with result.findings.collect_errors(directory):
            check_wal(directory, result.findings, whole=True)
        # Not counted: these are older states of the same records.
        _check_store_content(directory, result, ContentCounts(), whole=True, progress=progress)


def _report_leftover_files(data: DataDirectory, findings: Findings) -> None:
    for name, description in (
        ("incoming", "of checkpoints on their way here"),
        ("outgoing", "of checkpoints for others"),
    ):
        directory = data.raft / name
        files = [path for path in directory.rglob("*") if path.is_file()] if directory.exists() else []
        if files:
            findings.add_note(f"{directory}: {len(files)} files {description}; not examined")
    for path in sorted(data.path.rglob("*.part")):
        if data.raft / "incoming" not in path.parents:
            findings.add_note(f"{path}: what a crash left; it means nothing")


def _check_log_matches_store(recovered: RecoveredLog, state: StoreState, store: Path, findings: Findings) -> None:
    hard_state = recovered.log.state.hard_state
    last = recovered.last_position
    with findings.collect_errors(store):
        index = align_log_with_store(recovered, state.applied, str(store))
        if index > last.index:
            findings.add_note(f"{store}: it is at index {index}, ahead of the log: a checkpoint was being installed")
        elif index < hard_state.commit:
            findings.add_note(f"{store}: it is at index {index}; the next start applies the log from there")


@dataclass(slots=True)
class DatabaseExtent:
    """The size of a database. `links` lead to existing records, `dangling_links` do not."""

    name: str
    records: int = 0
    links: int = 0
    dangling_links: int = 0


@dataclass(frozen=True, slots=True)
class Extent:
    """What a snapshot of all databases would contain."""

    content_id: str
    databases: list[DatabaseExtent]


def measure_extent(directory: Path, progress: Callable[[int], None]) -> Extent:
    """Read all records of a store that no process has open. `progress` is called with the number of further records.

    Raises:
        DamagedStore, DiskFailed: the store cannot be read.
    """
    with open_read_only_mirror(directory, whole=False) as engine:
        source = _CountingReader(engine, progress)
        content_id = compute_store_content_id(source, lambda _: progress(0))
        return Extent(content_id, source.list_extents())


class _CountingReader(SnapshotReader):
    """Passes on the records of a store, and counts them and their links."""

    def __init__(self, engine: Engine, progress: Callable[[int], None]) -> None:
        super().__init__(engine)
        self._progress = progress
        self._extents: dict[int, DatabaseExtent] = {}
        self._links: dict[int, LinkChecker] = {}

    def list_databases(self) -> list[Database]:
        databases = super().list_databases()
        for database in databases:
            self._extents[database.id] = DatabaseExtent(database.name)
            types = collect_property_types(database.classes)
            self._links[database.id] = LinkChecker(self._make_link_resolver(database.id), LinkWalker(types))
        return databases

    def iter_page_segments(self, database_id: int, cluster: int, page: int) -> Iterator[tuple[bytes, int]]:
        links = self._links[database_id]
        for segment, records in super().iter_page_segments(database_id, cluster, page):
            for _, value in segment_rows(keys.CLUSTER.pack(database_id, cluster), page, segment):
                _, kind, body = keys.split_record(value)
                if kind == RECORD_KIND_DOCUMENT:
                    links.check_document(body)
            self._extents[database_id].records += records
            self._progress(records)
            yield segment, records

    def list_extents(self) -> list[DatabaseExtent]:
        """Return the counts."""
        for database_id, extent in self._extents.items():
            extent.links = self._links[database_id].resolved
            extent.dangling_links = self._links[database_id].dangling
        return list(self._extents.values())

    def _make_link_resolver(self, database_id: int) -> Callable[[tuple[int, int]], bool]:
        def record_exists(rid: tuple[int, int]) -> bool:
            cluster, position = rid
            if not (0 <= cluster <= MAX_CLUSTER_ID and 0 <= position <= MAX_POSITION):
                return False
            return self._engine.get(RECORDS, keys.RECORD.pack(database_id, cluster, position)) is not None

        return record_exists
