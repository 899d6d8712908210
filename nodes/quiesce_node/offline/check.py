"""Implements `quiesce nodes check`, which verifies the data directory of a stopped node without modifying it.

Damage is collected as findings instead of being raised, so that one damaged part does not prevent checking the others.
`check_files.py` verifies the files, and `check_content.py` the consistency of the stored data.

Optionally, the check also computes the store's "extent": the content id, record counts and link counts that a snapshot
of the store would have.
"""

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
from quiesce_node.store.provenance import PROVENANCE_FILE, read_provenance
from quiesce_node.store.store import StoreFileSystem, find_current_directory
from quiesce_node.worker.walk import compute_store_content_id

# Counters and pages must be read before the records that are compared with them, and records before index entries.
_FAMILY_ORDER = (META, PAGES, RECORDS, INDEXES)
# Called with the number of items processed since the last call, and the total if it is known.
Progress = Callable[[int, int | None], None]


@dataclass(slots=True)
class DirectoryCheckResult:
    """The results of a check. Fields keep their defaults if the corresponding data could not be read."""

    path: Path
    deep: bool
    identity: NodeIdentity | None = None
    log: LogCheckResult = field(default_factory=LogCheckResult)
    files: TableFileStats = field(default_factory=TableFileStats)
    content: ContentCounts = field(default_factory=ContentCounts)
    # The (index, term) of the last applied entry. None if no entry was ever applied, or the store is unreadable.
    applied: tuple[int, int] | None = None
    membership: Membership | None = None
    checkpoints: list[int] = field(default_factory=list)
    # None if it was not requested, or the store is unreadable.
    extent: Extent | None = None
    findings: Findings = field(default_factory=Findings)


def check_data_directory(
    data: DataDirectory, *, deep: bool, progress: Progress, extent: bool = False
) -> DirectoryCheckResult:
    """Check a stopped node's identity, Raft log, store and checkpoints. The caller must hold the directory lock.

    With `deep`, also read and cross-check all records and indexes. With `extent`, also compute the content id and the
    counts that a snapshot would have. Problems, including a missing identity, are returned in `result.findings`.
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
        findings.add_note(f"{data.damage_marker}: the node detected damage and will not open this store again")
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
    """Check the current store's files and contents. Return its state, or None if it is unreadable."""
    findings = result.findings
    directory = None
    with findings.collect_errors(data.store):
        directory = find_current_directory(data.store)
    if directory is None or not directory.exists():
        # There is no store before the first entry is applied.
        return None if findings.count else StoreState()
    for other in sorted(data.store.iterdir()):
        if other.is_dir() and other != directory:
            findings.add_note(f"{other}: left over from a crash; it will be removed at the next start")
    result.files = check_store_files(directory, findings)
    try:
        read_provenance(directory, StoreFileSystem())
    except OSError as error:
        findings.add_note(f"{directory / PROVENANCE_FILE}: {error.strerror}; the node will write it again")
    except MalformedObject as error:
        findings.add(directory / PROVENANCE_FILE, str(error))
    with findings.collect_errors(directory):
        check_wal(directory, findings, strict_wal=False)
    state = _check_store_content(directory, result, result.content, strict_wal=False, progress=progress)
    if state is not None:
        result.applied = state.applied
        result.membership = state.membership
    return state


def _check_store_content(
    directory: Path, result: DirectoryCheckResult, counts: ContentCounts, *, strict_wal: bool, progress: Progress
) -> StoreState | None:
    """Open a store or checkpoint and load its state. In a deep check, also verify all of its contents.

    Damage is added to `result.findings`, and the numbers of checked items to `counts`. With `strict_wal`, a truncated
    write-ahead log counts as damage. Return the state, or None if it is unreadable.
    """
    count_before = result.findings.count
    try:
        with open_read_only_mirror(directory, strict_wal=strict_wal) as engine:
            try:
                state = load_state(engine)
            except DamagedStore, DiskFailed:
                # Cross-checks need the state, but scanning can still locate the damaged files.
                for family in (SCHEMA, CHANGES, *_FAMILY_ORDER):
                    _scan_for_damage(engine, family, directory, result.findings)
                raise
            if result.deep:
                _check_column_families(engine, state, directory, result, counts, progress)
                _scan_for_damage(engine, CHANGES, directory, result.findings)
            return state
    except QuiesceError as error:
        # Avoid duplicates: most problems that prevent RocksDB from opening the store were already reported.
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
    """Cross-check the column families in dependency order, and add the numbers of checked items to `counts`.

    Each family is checked against the earlier ones. Once a family is unreadable, the remaining families are therefore
    only scanned for damaged files.
    """
    total = engine.estimate_key_count(RECORDS) + engine.estimate_key_count(INDEXES)
    content = ContentCheck(engine, state, str(directory), result.findings, lambda done: progress(done, total))
    broken_family = ""
    for family in _FAMILY_ORDER:
        if broken_family:
            result.findings.add_note(
                f"{directory}: {family} were not checked against {broken_family}, which cannot be read"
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
    """Read an entire column family, so that RocksDB verifies its checksums, and report any damaged tables."""
    try:
        for _ in engine.scan(family, b"", b"\xff" * 18):
            pass
    except (DamagedStore, DiskFailed) as error:
        report_damaged_tables(directory, engine, family, findings, error)


def _check_checkpoints(data: DataDirectory, result: DirectoryCheckResult, progress: Progress) -> None:
    # Skip checkpoints that no backup would use, because they may be incomplete after a power failure.
    result.checkpoints = [epoch for epoch in data.list_checkpoint_epochs() if data.find_checkpoint(epoch) is not None]
    for epoch in result.checkpoints:
        directory = data.checkpoints / str(epoch)
        check_store_files(directory, result.findings)
        with result.findings.collect_errors(directory):
            check_wal(directory, result.findings, strict_wal=True)
        # Discard the counts, because a checkpoint contains older versions of the same records.
        _check_store_content(directory, result, ContentCounts(), strict_wal=True, progress=progress)


def _report_leftover_files(data: DataDirectory, findings: Findings) -> None:
    for direction in ("incoming", "outgoing"):
        directory = data.raft / direction
        files = [path for path in directory.rglob("*") if path.is_file()] if directory.exists() else []
        if files:
            findings.add_note(f"{directory}: {len(files)} files of {direction} state transfers were not checked")
    for path in sorted(data.path.rglob("*.part")):
        if data.raft / "incoming" not in path.parents:
            findings.add_note(f"{path}: left over from a crash; it is harmless")


def _check_log_matches_store(recovered: RecoveredLog, state: StoreState, store: Path, findings: Findings) -> None:
    hard_state = recovered.log.state.hard_state
    last = recovered.last_position
    with findings.collect_errors(store):
        index = align_log_with_store(recovered, state.applied, str(store))
        if index > last.index:
            findings.add_note(
                f"{store}: the store is at index {index}, ahead of the log, because a checkpoint was being installed"
            )
        elif index < hard_state.commit:
            findings.add_note(f"{store}: the store is at index {index}; the next start applies the log from there")


@dataclass(slots=True)
class DatabaseExtent:
    """The record and link counts of a database. `links` point to existing records, and `dangling_links` do not."""

    name: str
    records: int = 0
    links: int = 0
    dangling_links: int = 0


@dataclass(frozen=True, slots=True)
class Extent:
    """The content id and the counts that a snapshot of all databases would have."""

    content_id: str
    databases: list[DatabaseExtent]


def measure_extent(directory: Path, progress: Callable[[int], None]) -> Extent:
    """Compute the extent of a closed store. `progress` receives the number of records read since its last call.

    Raises:
        DamagedStore, DiskFailed: the store cannot be read.
    """
    with open_read_only_mirror(directory, strict_wal=False) as engine:
        source = _CountingReader(engine, progress)
        content_id = compute_store_content_id(source, lambda _: progress(0))
        return Extent(content_id, source.list_extents())


class _CountingReader(SnapshotReader):
    """A `SnapshotReader` that counts records and links as they are read."""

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
        """Return the counts for each database. Call this after all records have been read."""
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
