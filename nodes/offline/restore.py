"""Restores a snapshot into the data directory of a node, or into the directories of a whole new cluster.

Every byte is checked while it is loaded. Then the store is read back, and its content id is compared with the manifest.
See docs/formats/snapshot.md, "Restore".

The new cluster also gets the policies of the old one, paused. They come from the manifest, because the database
`system` is not part of a snapshot: it describes the old cluster, its jobs and its leader.
"""

from __future__ import annotations

import os
import shlex
import shutil
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import Protocol

import msgspec
import structlog

from nodes.data_directory import DataDirectory, Identity, identity_of, write_identity
from nodes.raft import INDEX_STEP, initialise_log
from nodes.store import CheckpointReader, StoreLoader, keys
from nodes.store.loader import StoredRecords, UnfitIndex
from nodes.worker.messages import SnapshotCounts
from nodes.worker.walk import content_id_of
from quiesce._native import segment_rows
from quiesce.cli.commands.up import CLUSTER_FILE, LOCK_FILE, ClusterFile, locked, write_layout
from quiesce.durable_files import sync_directory, sync_path
from quiesce.errors import (
    DamagedObject,
    DamagedStore,
    DatabaseNotRestored,
    DirectoryNotEmpty,
    IndexNotRestored,
    InvalidRequest,
    QuiesceError,
    UnknownRecordCluster,
    disk_failed,
)
from quiesce.records import create
from quiesce.repository import Repository, SegmentReader, open_repository, storage
from quiesce.repository.reader import check_table
from quiesce.repository.removal import held
from quiesce.schema_changes import change_schema, new_database
from quiesce.snapshot import (
    DATABASE_PAGE,
    MalformedObject,
    Manifest,
    PageTable,
    SegmentRow,
    content_id,
    database_segments,
    digest,
)
from quiesce.snapshot.history import Lineage, new_cluster_id
from quiesce.snapshot.pages import OWNER_PAGE_BITS, KeyOwner, allocation_of
from quiesce.system import POLICY, POLICY_KEY, PROTECTION, PROTECTION_KEY, SYSTEM, document_class
from quiesce.v1.database_pb2 import Database
from quiesce.v1.node_pb2 import RestoreExclusions, RestoreProgress, RestoreStep

_log = structlog.get_logger("restore")
# Exists until the cluster file is written. While it exists, the node directories beside it are incomplete.
_UNFINISHED = "restore.unfinished"
_HARMLESS = frozenset(("lost+found", LOCK_FILE))


@dataclass(frozen=True, slots=True)
class RestoreReport:
    """What was restored, and the log position at which the new cluster's log begins."""

    manifest: Manifest
    index: int
    term: int
    records: int
    index_entries: int
    bytes_read: int


def restore_into(
    data_directory: Path,
    repository: Repository | str | Path,
    snapshot_id: str,
    node_id: int,
    cluster_id: str,
    members: Mapping[int, str],
    progress: Callable[[RestoreProgress], None] | None = None,
    *,
    exclusions: RestoreExclusions | None = None,
    cluster_name: str = "",
) -> RestoreReport:
    """Create node `node_id` of a new cluster in `data_directory`. It contains the snapshot, without `exclusions`.

    The caller holds the lock of the directory. `snapshot_id` may be `latest`. `progress` is called after every segment,
    and may raise an error to stop the restore. After a crash no daemon accepts the unfinished directory as a node.
    After an error the directory is empty. Without `cluster_name`, the cluster gets the name of the snapshot's cluster.

    Raises:
        DirectoryNotEmpty: the directory has other files.
        UnknownSnapshot, RepositoryUnusable: the snapshot does not exist, or cannot be read.
        DamagedObject: an object of the snapshot is damaged.
        IndexNotRestored: the records do not fit an index.
        InvalidRequest: an exclusion is not in the snapshot.
        DatabaseNotRestored, DamagedStore: the restored store differs from the snapshot.
        DiskFailed: the node's disk reported an error.
    """
    opened = repository if isinstance(repository, Repository) else open_repository(repository)
    manifest = opened.find(snapshot_id)
    lineage = Lineage.of(manifest).successor(cluster_id, manifest.log_position.index, cluster_name)
    data = DataDirectory(data_directory)
    try:
        data_directory.mkdir(parents=True, exist_ok=True)
        data.begin()
        try:
            with held(opened, manifest.snapshot_id, f"node {node_id} loads it", unprotected=_unprotected):
                report = load_store(data, opened, manifest, node_id, progress, exclusions)
            become_member(data, manifest, Identity.of(node_id, lineage, members, members))
        except BaseException:
            # Leave the directory empty, without the marker of an unfinished attempt.
            data.begin()
            data.finished()
            raise
    except OSError as error:
        raise disk_failed("restore", data_directory, error) from error
    return report


def _unprotected(error: QuiesceError) -> None:
    _log.warning("the snapshot is read without a pin", error=error.message())


def load_store(
    data: DataDirectory,
    repository: Repository,
    manifest: Manifest,
    node_id: int,
    progress: Callable[[RestoreProgress], None] | None,
    exclusions: RestoreExclusions | None,
) -> RestoreReport:
    """Build the store in a new directory, read it back, and compare its content id.

    Raises what `restore_into` raises.
    """
    index, term = manifest.log_position.index + INDEX_STEP, manifest.log_position.term + 1
    load = SnapshotLoad(repository, manifest, progress, exclusions)
    load.progress.node_id = node_id
    loader = StoreLoader(data.store, manifest.source.next_database if manifest.source else 1)
    try:
        load.run(loader)
        if manifest.policies is not None or manifest.repositories:
            # The old cluster has used an id for `system`, too. A new id would change the ids of later databases.
            used_ids = {database.id for database in manifest.databases}
            load_system_database(loader, manifest, min(set(range(1, len(used_ids) + 2)) - used_ids))
        load.indexed(0)
        entries = loader.finish(index, term, load.indexed, load.key_owners)
        # The report is about the snapshot's databases. Each document of `system` has one entry.
        load.indexed(entries - len(manifest.policies or ()) - len(manifest.repositories or ()))
    except BaseException as error:
        # RocksDB releases its files only after the last reference to the loader. The frames of the traceback hold such
        # references.
        del loader
        traceback.clear_frames(error.__traceback__)
        if isinstance(error, UnfitIndex):
            option = shlex.join(("--without-index", f"{error.database}/{error.index}"))
            raise IndexNotRestored(
                index=error.index, database=error.database, detail=error.detail, option=option
            ) from None
        raise
    # Read the store in the same way as for a backup.
    with CheckpointReader(loader.directory) as reader:
        found, expected = content_id_of(reader, load.checked), load.expected_content_id()
        if found != expected:
            different = [
                database.name
                for database in reader.databases()
                if content_id_of(reader, load.checked, (database.name,)) != load.expected_content_id(database.name)
            ]
            detail = f"its content id is {found}, the snapshot's is {expected}"
            if not different:
                raise DamagedStore(path=data.store, detail=detail)
            raise DatabaseNotRestored(
                databases=", ".join(different), detail=detail, option=_exclusion_option(different)
            )
    load.progress.done = True
    if progress is not None:
        progress(load.progress)
    done = load.progress
    return RestoreReport(manifest, index, term, done.records, done.index_entries, done.bytes_read)


def _exclusion_option(databases: Sequence[str]) -> str:
    """Return the options of `quiesce restore` that leave out these databases, quoted for a shell."""
    return shlex.join(word for name in databases for word in ("--without-database", name))


def become_member(data: DataDirectory, manifest: Manifest, identity: Identity) -> None:
    """Create the log of a restored node, and write its identity last. Before that, no daemon accepts the directory."""
    initialise_log(
        data.raft,
        index=manifest.log_position.index + INDEX_STEP,
        term=manifest.log_position.term + 1,
        voters=list(identity.members),
    )
    write_identity(data.path, identity)
    data.finished()


class SnapshotLoad:
    """Loads one snapshot. `progress` is called after every segment, and may raise an error to stop the load.

    Raises:
        DamagedObject: the page table is missing or damaged.
        InvalidRequest: an exclusion names a database that is not in the snapshot.
    """

    def __init__(
        self,
        repository: Repository,
        manifest: Manifest,
        progress: Callable[[RestoreProgress], None] | None = None,
        exclusions: RestoreExclusions | None = None,
    ) -> None:
        self._repository = repository
        self._manifest = manifest
        self._table = check_table(repository, manifest)
        self._exclusions = exclusions = exclusions or RestoreExclusions()
        names = [database.name for database in self._table.databases]
        for name in (*exclusions.databases, *(index.partition("/")[0] for index in exclusions.indexes)):
            if name not in names:
                raise InvalidRequest(detail=f"snapshot {manifest.snapshot_id} has no database `{name}` to leave out")
        # The rows that the restored store must have, by the number of their database.
        self._rows: dict[int, list[SegmentRow]] = {
            number: [] for number, name in enumerate(names) if name not in exclusions.databases
        }
        for row in self._table.rows:
            if row.database in self._rows:
                self._rows[row.database].append(row)
        # The rows of owner pages, by database id and index id.
        self._owner_rows: dict[tuple[int, int], list[SegmentRow]] = {}
        # A database that is left out may share a damaged pack with the others.
        self._reader = SegmentReader(repository, manifest, self._table, whole_packs=not exclusions.databases)
        self._tell = progress
        self.progress = RestoreProgress(
            step=RestoreStep.RESTORE_STEP_LOAD, pages_total=sum(map(len, self._rows.values())), exclusions=exclusions
        )

    def run(self, loader: RecordLoader) -> None:
        """Pass all databases and records to the loader.

        Raises:
            DamagedObject: an object is missing or damaged. The loaded data is useless then.
            InvalidRequest: an exclusion names an index that is not in the snapshot.
        """
        for number in self._rows:
            try:
                self._load_database(loader, number)
            except DamagedObject as damage:
                raise self._with_remedy(damage, number) from damage
        if self.progress.pages_done != self.progress.pages_total:
            loaded = f"{self.progress.pages_done} of {self.progress.pages_total}"
            raise AssertionError(f"the loader took {loaded} segments")

    def key_owners(self, database_id: int, index_id: int) -> Iterator[list[KeyOwner]]:
        """Yield the owner pages of an index. Raises DamagedObject."""
        for row in self._owner_rows.get((database_id, index_id), ()):
            try:
                yield self._reader.read_key_owners(row)
            except DamagedObject as damage:
                raise self._with_remedy(damage, row.database) from damage

    def expected_content_id(self, name: str | None = None) -> str:
        """Return the content id that the loaded databases, or one of them, must have.

        Without exclusions it is that of the manifest, which `check_table` has compared with the same rows.
        """
        databases = self._table.databases
        rows = [row for number, rows in self._rows.items() if name in (None, databases[number].name) for row in rows]
        return content_id(PageTable(databases, [], rows))

    def indexed(self, entries: int) -> None:
        """Report how many index entries were built."""
        self.progress.step, self.progress.index_entries = RestoreStep.RESTORE_STEP_INDEX, entries
        if self._tell is not None:
            self._tell(self.progress)

    def checked(self, counts: SnapshotCounts) -> None:
        """Report how many records were read back."""
        self.progress.step, self.progress.records_checked = RestoreStep.RESTORE_STEP_CHECK, counts.records
        if self._tell is not None:
            self._tell(self.progress)

    def _load_database(self, loader: RecordLoader, number: int) -> None:
        rows = self._rows[number]
        database = self._reader.read_database(number)
        database.id = self._table.databases[number].id
        self._exclude_indexes(database, number)
        database_id = loader.add_database(database)
        for row in rows:
            if row.cluster == DATABASE_PAGE and row.page:
                self._owner_rows.setdefault((database_id, row.page >> OWNER_PAGE_BITS), []).append(row)
        for cluster, of_cluster in groupby(rows, key=lambda row: row.cluster):
            if cluster == DATABASE_PAGE:
                self._done(sum(1 for _ in of_cluster))
                continue
            try:
                loader.load_records(database_id, cluster, self._records(database_id, of_cluster))
            except UnknownRecordCluster as error:
                detail = f"it has records in record cluster {cluster}, which database {database.name} lacks"
                raise self._repository.damaged(storage.table(self._manifest.table.digest), detail) from error

    def _exclude_indexes(self, database: Database, number: int) -> None:
        """Remove the excluded indexes from a definition, and from the rows that the restored store must have."""
        prefix = f"{database.name}/"
        names = {name.removeprefix(prefix) for name in self._exclusions.indexes if name.startswith(prefix)}
        if not names:
            return
        if unknown := names - {index.name for index in database.indexes}:
            detail = f"snapshot {self._manifest.snapshot_id} has no index `{prefix}{min(unknown)}` to leave out"
            raise InvalidRequest(detail=detail)
        allocation = allocation_of(database)
        database.allocation.next_cluster = allocation.next_cluster
        database.allocation.next_index = allocation.next_index
        for index in [index for index in database.indexes if index.name in names]:
            database.indexes.remove(index)
        index_ids = {index.id for index in database.indexes}
        definition_rows = [
            SegmentRow(number, DATABASE_PAGE, 0, segment, digest(raw), 0, 0, 0, 0, 0, 0)
            for segment, (raw, _) in enumerate(database_segments(database))
        ]
        self._rows[number] = definition_rows + [
            row
            for row in self._rows[number]
            if row.cluster != DATABASE_PAGE or row.page >> OWNER_PAGE_BITS in index_ids
        ]

    def _with_remedy(self, damage: DamagedObject, number: int) -> DamagedObject:
        """Return an error from the load of a database, with the option that leaves out the affected databases."""
        affected = {number}
        for pack, pack_digest in enumerate(self._table.packs):
            name = self._repository.objects.stored_name(storage.pack(pack_digest.hex()))
            if name == damage.fields["object"]:
                # A pack is checked as a whole, so its damaged segments may belong to other databases.
                affected = self._damaged_databases(pack) or affected
        names = [self._table.databases[number].name for number in sorted(affected)]
        detail = (
            f"{damage.fields['detail']}. So database {', '.join(names)} cannot be restored. "
            f"Add `{_exclusion_option(names)}` to restore the other databases"
        )
        return DamagedObject(**{**damage.fields, "detail": detail})

    def _damaged_databases(self, pack: int) -> set[int]:
        """Return the numbers of the databases that have a damaged segment in a pack."""
        reader = SegmentReader(self._repository, self._manifest, self._table, whole_packs=False)
        damaged: set[int] = set()
        for row in self._table.rows:
            if row.pack == pack and row.database in self._rows and row.database not in damaged:
                try:
                    reader.read(row)
                except DamagedObject:
                    damaged.add(row.database)
        return damaged

    def _records(self, database_id: int, rows: Iterable[SegmentRow]) -> Iterator[StoredRecords]:
        last = b""
        for row in rows:
            segment = self._reader.read(row)
            try:
                records = segment_rows(keys.CLUSTER.pack(database_id, row.cluster), row.page, segment)
                if records[0][0] <= last:
                    raise MalformedObject("its records belong before those of an earlier segment")
            except ValueError as error:
                pack = storage.pack(self._table.packs[row.pack].hex())
                raise self._repository.damaged(pack, f"at byte {row.offset}: {error}") from error
            last = records[-1][0]
            yield records
            self.progress.records += len(records)
            self._done(1)

    def _done(self, segments: int) -> None:
        self.progress.pages_done += segments
        self.progress.bytes_read = self._reader.bytes_read
        if self._tell is not None:
            self._tell(self.progress)


class RecordLoader(Protocol):
    """The interface of `nodes.store.StoreLoader` that a load needs."""

    def add_database(self, database: Database) -> int:
        """Create a database with its original id, and return the id."""

    def load_records(self, database_id: int, cluster: int, parts: Iterable[StoredRecords]) -> object:
        """Store records, sorted by position."""


def load_system_database(loader: StoreLoader, manifest: Manifest, database_id: int) -> None:
    """Create the database `system` with the policies and the known repositories.

    Args:
        loader: has loaded the databases of the snapshot.
        manifest: has the documents.
        database_id: an id that no database of the snapshot has.

    Raises:
        InvalidDocument: a document is not valid.
    """
    classes: list[tuple[str, str, Sequence[msgspec.Struct]]] = [(POLICY, POLICY_KEY, manifest.policies or [])]
    if manifest.repositories:
        classes.append((PROTECTION, PROTECTION_KEY, manifest.repositories))
    made = new_database(SYSTEM, database_id, importing=False)
    changes = [change for name, key, _ in classes for change in document_class(name, key)]
    database = change_schema(made.message, changes, next_cluster=made.next_cluster, next_index=made.next_index).message
    loader.add_database(database)
    for name, _, values in classes:
        [cluster] = next(one.cluster_ids for one in database.classes if one.name == name)
        documents = [create(msgspec.structs.asdict(value), class_name=name).create for value in values]
        records = [
            (keys.RECORD.pack(database_id, cluster, position), keys.RECORD_HEADER.pack(1, one.kind) + one.body)
            for position, one in enumerate(documents)
        ]
        loader.load_records(database_id, cluster, [records] if records else [])


def restore_cluster(
    directory: Path,
    repository: Repository,
    snapshot_id: str,
    new_cluster: ClusterFile,
    progress: Callable[[RestoreProgress], None] | None = None,
    *,
    exclusions: RestoreExclusions | None = None,
) -> RestoreReport:
    """Create a new cluster in `directory`: `node-<id>` for each member, and last the file that `quiesce up` reads.

    The snapshot is loaded and verified once. Its store is then copied to the other nodes, which takes a fraction of the
    time of a load. The files are copies, not hard links: one bad sector must damage one replica only.

    Raises:
        DirectoryNotEmpty: the directory has files that do not come from an unfinished restore.
        DirectoryInUse: another process restores into the directory, or runs the cluster in it.
        All errors of `nodes.restore.restore_into`. After any error the restored files are removed.
    """
    existed = directory.exists()
    with locked(directory):
        _begin(directory)
        try:
            report = _restore_nodes(directory, repository, snapshot_id, new_cluster, progress, exclusions)
            write_layout(directory, new_cluster)
            (directory / _UNFINISHED).unlink()
            sync_directory(directory)
        except BaseException as error:
            _remove_begun(directory)
            if not existed:
                shutil.rmtree(directory)
            if isinstance(error, OSError):
                raise disk_failed("restore", directory, error) from error
            raise
    return report


def _restore_nodes(
    directory: Path,
    repository: Repository,
    snapshot_id: str,
    new_cluster: ClusterFile,
    progress: Callable[[RestoreProgress], None] | None,
    exclusions: RestoreExclusions | None,
) -> RestoreReport:
    members, (first, *others) = new_cluster.members, sorted(new_cluster.members)
    loaded = DataDirectory(directory / f"node-{first}")
    report = restore_into(
        loaded.path,
        repository,
        snapshot_id,
        first,
        new_cluster_id(),
        members,
        progress,
        exclusions=exclusions,
        cluster_name=new_cluster.cluster_name,
    )
    identity = identity_of(loaded.path)
    tell = progress or (lambda _: None)
    tell(RestoreProgress(step=RestoreStep.RESTORE_STEP_COPY, node_id=first))
    for node_id in others:
        data = DataDirectory(directory / f"node-{node_id}")
        data.path.mkdir()
        data.begin()
        copy_durably(loaded.store, data.store)
        become_member(data, report.manifest, replace(identity, node_id=node_id))
        tell(RestoreProgress(step=RestoreStep.RESTORE_STEP_COPY, node_id=node_id))
    return report


def _begin(directory: Path) -> None:
    names = {entry.name for entry in directory.iterdir()} - _HARMLESS
    # If the cluster file exists, the nodes are complete, even if the marker could not be removed.
    if names and (_UNFINISHED not in names or CLUSTER_FILE in names):
        raise DirectoryNotEmpty(path=directory)
    (directory / _UNFINISHED).touch()
    sync_directory(directory)
    _remove_nodes(directory)


def _remove_begun(directory: Path) -> None:
    # Remove the cluster file first. With the marker and without that file, the next restore removes the rest.
    (directory / CLUSTER_FILE).unlink(missing_ok=True)
    _remove_nodes(directory)
    (directory / _UNFINISHED).unlink(missing_ok=True)
    sync_directory(directory)


def _remove_nodes(directory: Path) -> None:
    for begun in directory.glob("node-*"):
        shutil.rmtree(begun)


def copy_durably(source: Path, target: Path) -> None:
    """Copy a directory and write the copy to the disk. Raises OSError."""
    for directory, _, files in os.walk(source):
        there = target / Path(directory).relative_to(source)
        there.mkdir()
        for name in files:
            shutil.copyfile(Path(directory) / name, there / name)
            sync_path(there / name)
        sync_directory(there)
    sync_directory(target.parent)
