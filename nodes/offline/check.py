"""Checks the data directory of a stopped node. Damage in one part does not prevent the check of the others.

On request, the check also computes what a snapshot of the store would contain: its content id, records and links.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from nodes.data_directory import DataDirectory, Identity, read_identity, read_meeting
from nodes.offline.check_content import ContentCheck, ContentCounts
from nodes.offline.check_files import (
    ExaminedFiles,
    ExaminedLog,
    Findings,
    add_damage,
    examine_files,
    examine_log,
    examine_wal,
    known_damage,
    mirrored,
    scan_damage,
)
from nodes.raft.disk import check_not_rolled_back
from nodes.raft.recovery import RecoveredLog, fit_to_store
from nodes.store import SnapshotReader, keys
from nodes.store.engine import INDEXES, META, PAGES, RECORDS, SCHEMA, Engine
from nodes.store.metadata import StoreState, load_state
from nodes.store.store import directory_in_use
from nodes.worker.walk import content_id_of
from quiesce._native import segment_rows
from quiesce.errors import DamagedStore, DiskFailed, FileUnusable, QuiesceError
from quiesce.orientdb.links import LinkCheck, LinkWalk, property_types
from quiesce.orientdb.record_text import ExportedRecord
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.snapshot import MalformedObject
from quiesce.v1.database_pb2 import Database
from quiesce.v1.peer_pb2 import Membership

# Counters and pages must be read before the records that are compared with them, and records before index entries.
_ORDER = (META, PAGES, RECORDS, INDEXES)
# Called with the number of further units done, and the total or None.
Progress = Callable[[int, int | None], None]


@dataclass(slots=True)
class Examined:
    """The results of a check. A part that could not be read keeps its initial value."""

    path: Path
    deep: bool
    identity: Identity | None = None
    log: ExaminedLog = field(default_factory=ExaminedLog)
    files: ExaminedFiles = field(default_factory=ExaminedFiles)
    content: ContentCounts = field(default_factory=ContentCounts)
    # None: no entry was ever applied, or the store cannot be read.
    applied: tuple[int, int] | None = None
    membership: Membership | None = None
    checkpoints: list[int] = field(default_factory=list)
    # None: not requested, or the store cannot be read.
    extent: Extent | None = None
    findings: Findings = field(default_factory=Findings)


def examine(data: DataDirectory, *, deep: bool, progress: Progress, extent: bool = False) -> Examined:
    """Check the directory of a stopped node. The caller holds its lock.

    Without `deep`, the records and indexes of the store are not read. With `extent`, the result includes what a
    snapshot would contain.

    Raises:
        FileUnusable: the directory holds no node.
    """
    examined = Examined(data.path, deep)
    findings = examined.findings
    with findings.collected(data.path):
        examined.identity = read_identity(data.path)
        if examined.identity is None:
            raise FileUnusable(file=data.path, detail="it is not the data directory of a node")
        read_meeting(data.path)
        check_not_rolled_back(data.path)
    try:
        data.read_log_position()
    except MalformedObject as error:
        findings.add(data.path / "log_position", str(error))
    examined.log, recovered = examine_log(data.raft, findings)
    try:
        state = _store(data, examined, progress)
        if extent:
            with findings.collected(data.store):
                if (directory := directory_in_use(data.store)) is not None:
                    examined.extent = extent_of(directory, lambda done: progress(done, None))
        _checkpoints(data, examined, progress)
        _leftovers(data, findings)
        if recovered is not None and state is not None:
            _fit(recovered, state, data.store, findings)
    finally:
        if recovered is not None:
            recovered.log.close()
    return examined


def _store(data: DataDirectory, examined: Examined, progress: Progress) -> StoreState | None:
    findings, directory = examined.findings, None
    with findings.collected(data.store):
        directory = directory_in_use(data.store)
    if directory is None or not directory.exists():
        # There is no store before the first entry is applied.
        return None if findings.count else StoreState()
    for other in sorted(data.store.iterdir()):
        if other.is_dir() and other != directory:
            findings.note(f"{other}: what a crash left; the next start removes it")
    examined.files = examine_files(directory, findings)
    with findings.collected(directory):
        examine_wal(directory, findings, whole=False)
    state = _content(directory, examined, examined.content, whole=False, progress=progress)
    if state is not None:
        examined.applied, examined.membership = state.applied, state.membership
    return state


def _content(
    directory: Path, examined: Examined, counts: ContentCounts, *, whole: bool, progress: Progress
) -> StoreState | None:
    """Check the contents of a store. Return its state, or None if it cannot be read."""
    before = examined.findings.count
    try:
        with mirrored(directory, whole=whole) as engine:
            try:
                state = load_state(engine)
            except (DamagedStore, DiskFailed):
                # The other column families can still be read.
                for family in (SCHEMA, *_ORDER):
                    _scan_only(engine, family, directory, examined.findings)
                raise
            if examined.deep:
                _families(engine, state, directory, examined, counts, progress)
            return state
    except QuiesceError as error:
        # Most problems that keep RocksDB from opening the store are already in the findings. Do not add them again.
        if examined.findings.count == before and not known_damage(examined.findings, directory):
            add_damage(examined.findings, directory, error.fields.get("detail", str(error)))
        return None


def _families(
    engine: Engine, state: StoreState, directory: Path, examined: Examined, counts: ContentCounts, progress: Progress
) -> None:
    total = engine.estimated_keys(RECORDS) + engine.estimated_keys(INDEXES)
    content = ContentCheck(engine, state, str(directory), examined.findings, lambda done: progress(done, total))
    broken = ""
    for family in _ORDER:
        if broken:
            examined.findings.note(f"{directory}: {family} were not held against {broken}, which cannot be read")
            with examined.findings.collected(directory):
                _scan_only(engine, family, directory, examined.findings)
            continue
        try:
            content.examine(family)
        except (DamagedStore, DiskFailed) as error:
            broken = family
            scan_damage(directory, engine, family, examined.findings, error)
    for name in counts.__slots__:
        setattr(counts, name, getattr(counts, name) + getattr(content.counts, name))


def _scan_only(engine: Engine, family: str, directory: Path, findings: Findings) -> None:
    try:
        for _ in engine.scan(family, b"", b"\xff" * 18):
            pass
    except (DamagedStore, DiskFailed) as error:
        scan_damage(directory, engine, family, findings, error)


def _checkpoints(data: DataDirectory, examined: Examined, progress: Progress) -> None:
    # After a power failure, a checkpoint may be incomplete. No backup uses it then.
    examined.checkpoints = [epoch for epoch in data.checkpoint_epochs() if data.checkpoint(epoch) is not None]
    for epoch in examined.checkpoints:
        directory = data.checkpoints / str(epoch)
        examine_files(directory, examined.findings)
        with examined.findings.collected(directory):
            examine_wal(directory, examined.findings, whole=True)
        # Not counted: these are older states of the same records.
        _content(directory, examined, ContentCounts(), whole=True, progress=progress)


def _leftovers(data: DataDirectory, findings: Findings) -> None:
    for name, what in (("incoming", "of checkpoints on their way here"), ("outgoing", "of checkpoints for others")):
        directory = data.raft / name
        files = [path for path in directory.rglob("*") if path.is_file()] if directory.exists() else []
        if files:
            findings.note(f"{directory}: {len(files)} files {what}; not examined")
    for path in sorted(data.path.rglob("*.part")):
        if data.raft / "incoming" not in path.parents:
            findings.note(f"{path}: what a crash left; it means nothing")


def _fit(recovered: RecoveredLog, state: StoreState, store: Path, findings: Findings) -> None:
    hard, last = recovered.log.state.hard_state, recovered.last
    with findings.collected(store):
        index = fit_to_store(recovered, state.applied, str(store))
        if index > last.index:
            findings.note(f"{store}: it is at index {index}, ahead of the log: a checkpoint was being installed")
        elif index < hard.commit:
            findings.note(f"{store}: it is at index {index}; the next start applies the log from there")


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


def extent_of(directory: Path, progress: Callable[[int], None]) -> Extent:
    """Read all records of a store that no process has open. `progress` is called with the number of further records.

    Raises:
        DamagedStore, DiskFailed: the store cannot be read.
    """
    with mirrored(directory, whole=False) as engine:
        source = _Counting(engine, progress)
        content_id = content_id_of(source, lambda _: progress(0))
        return Extent(content_id, source.extents())


class _Counting(SnapshotReader):
    """Passes on the records of a store, and counts them and their links."""

    def __init__(self, engine: Engine, progress: Callable[[int], None]) -> None:
        super().__init__(engine)
        self._progress = progress
        self._extents: dict[int, DatabaseExtent] = {}
        self._links: dict[int, LinkCheck] = {}

    def databases(self) -> list[Database]:
        found = super().databases()
        for database in found:
            self._extents[database.id] = DatabaseExtent(database.name)
            types = property_types(database.classes)
            self._links[database.id] = LinkCheck(self._resolves(database.id), LinkWalk(types))
        return found

    def segments(self, database_id: int, cluster: int, page: int) -> Iterator[tuple[bytes, int]]:
        links = self._links[database_id]
        for segment, records in super().segments(database_id, cluster, page):
            for key, value in segment_rows(keys.CLUSTER.pack(database_id, cluster), page, segment):
                position = keys.RECORD.unpack(key)[2]
                version, kind, body = keys.split_record(value)
                links.look_at([ExportedRecord(cluster, position, version, kind, body, byte=0)])  # type: ignore[arg-type]
            self._extents[database_id].records += records
            self._progress(records)
            yield segment, records

    def extents(self) -> list[DatabaseExtent]:
        """Return the counts."""
        for database_id, extent in self._extents.items():
            extent.links = self._links[database_id].resolved
            extent.dangling_links = self._links[database_id].dangling
        return list(self._extents.values())

    def _resolves(self, database_id: int) -> Callable[[tuple[int, int]], bool]:
        def resolves(rid: tuple[int, int]) -> bool:
            cluster, position = rid
            if not (0 <= cluster <= MAX_CLUSTER_ID and 0 <= position <= MAX_POSITION):
                return False
            return self._engine.get(RECORDS, keys.RECORD.pack(database_id, cluster, position)) is not None

        return resolves
