"""Restores a snapshot into the data directory of a node, or into the directories of a whole new cluster.

Every segment is checked while it is loaded. Then the store is read back, and its content id is compared with the
manifest. See docs/formats/snapshot.md, "Restore". Archived changes are merged into the pages before they are loaded.

The new cluster also gets the policies of the old one, paused. They come from the manifest, because the database
`system` is not part of a snapshot: it describes the old cluster, its jobs and its leader. Users come from the user
table and the archived changes, and only if the caller asks for them.

After an interruption, the next attempt starts from the first step, but finds the downloads: see download_cache.py.
"""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby, islice
from operator import attrgetter
from pathlib import Path
from typing import Protocol

import msgspec
import structlog

from quiesce import reasons
from quiesce.errors import DamagedObject, DamagedStore, DiskFailed, InvalidRequest, QuiesceError, is_error
from quiesce.records import create
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY, ArchiveCursor, Replication, StandbySource
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.node_pb2 import RestoreExclusions, RestoreNodeRequest, RestoreProgress, RestoreStep
from quiesce_core._native import merge_segments
from quiesce_core.base.cgroups import count_usable_cores
from quiesce_core.base.durable_files import make_directories, sync_directory, sync_path
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.snapshots.pack_reads import Segment
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint, SnapshotDatabase, pin_base_snapshot
from quiesce_core.repository.snapshots.restore_check import check_exclusions, read_restored_accounts
from quiesce_core.repository.snapshots.targets import find_snapshot
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.request_pool import RequestPool
from quiesce_core.schema.changes import build_new_database, change_schema, check_database_name
from quiesce_core.schema.system import (
    POLICY,
    POLICY_KEY,
    PROTECTION,
    PROTECTION_KEY,
    STAGING,
    SYSTEM,
    build_document_class_changes,
)
from quiesce_core.snapshot.checksums import sum_checksums
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.lineage import Lineage, generate_cluster_id
from quiesce_core.snapshot.manifest import Manifest, encode_manifest
from quiesce_core.snapshot.pages import (
    DATABASE_PAGE,
    OWNER_PAGE_BITS,
    PAGE_POSITIONS,
    SEGMENT_BYTES,
    KeyOwner,
    PageTable,
    SegmentRow,
    compute_table_content_id,
    encode_database_segments,
    get_position_range,
)
from quiesce_node.data_directory import DataDirectory, NodeIdentity, require_identity, write_identity
from quiesce_node.offline.cluster_layout import (
    CLUSTER_FILE,
    LOCK_FILE,
    RESTORE_MARKER,
    ClusterLayout,
    lock_cluster_directory,
    write_layout,
)
from quiesce_node.offline.download_cache import DownloadCache
from quiesce_node.raft import INDEX_STEP, initialise_log
from quiesce_node.store import CheckpointReader, StoreLoader, keys
from quiesce_node.store.loader import UnfitIndex
from quiesce_node.store.restore_workers import PageSegment, RestoreWorkers, digest_record_pages, start_restore_workers
from quiesce_node.worker.walk import compute_store_table

_log = structlog.get_logger("restore")
_IGNORED_FILES = frozenset(("lost+found", LOCK_FILE))
# For less data, the start of another worker takes longer than it saves.
BYTES_PER_WORKER = 64 << 20
# One process reads the snapshot for all. It cannot keep more of them busy.
_MAX_DEFAULT_WORKERS = 4


@dataclass(frozen=True, slots=True)
class RestoreReport:
    """What was restored, and the log position at which the new cluster's log begins.

    With archived changes, `manifest` describes the state after them, and has the content id of the new store.
    """

    manifest: Manifest
    index: int
    term: int
    records: int
    index_entries: int
    bytes_read: int


def restore_node(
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
    with_users: bool = False,
    until: ChangePosition | None = None,
    workers: int = 0,
    standby: StandbySource | None = None,
    downloads: DownloadCache | None = None,
    restored_by: RestoreNodeRequest | None = None,
) -> RestoreReport:
    """Create node `node_id` of a new cluster in `data_directory`. It contains the snapshot, without `exclusions`.

    The caller holds the lock of the directory. `snapshot_id` may be `latest`. `progress` is called after every segment,
    and may raise an error to stop the restore. After a crash no daemon accepts the unfinished directory as a node.
    After an error the directory is empty, except for the files that the next attempt needs.

    Without `cluster_name`, the cluster gets the name of the snapshot's cluster.
    Without `with_users`, the users of the snapshot are checked, but not loaded. With `until`, from `resolve_target`,
    the node also contains the archived changes up to this position. Up to `workers` processes share the work; 0: one
    for each processor, at most 4. With `standby`, the cluster follows that archive. `downloads` has what earlier
    attempts have downloaded, and keeps what this one downloads. `restored_by` becomes part of the node's identity.

    Raises:
        DirectoryNotEmpty: the directory has other files.
        UnknownSnapshot, RepositoryUnusable: the snapshot does not exist, or cannot be read.
        DamagedObject: an object of the snapshot, or a change file, is damaged.
        ChangesNotArchived, ArchiveGap, ChangesDoNotFit: the changes up to `until` cannot be restored.
        IndexNotRestored: the records do not fit an index.
        InvalidRequest: an exclusion is not in the snapshot.
        DatabaseNotRestored, DamagedStore: the restored store differs from the snapshot.
        DiskFailed: the node's disk reported an error.
        RestoreWorkerFailed: another process has ended.
    """
    opened_repository = repository if isinstance(repository, Repository) else open_repository(repository)
    manifest = find_snapshot(opened_repository, snapshot_id)
    position = until or ChangePosition(manifest.log_position.index)
    data = DataDirectory(data_directory)
    source = downloads.attach(opened_repository) if downloads else opened_repository

    def report_progress(current: RestoreProgress) -> None:
        if downloads is not None:
            downloads.free_space()
        if progress is not None:
            progress(current)

    def load_point() -> RestoreReport:
        data.begin_initialization(for_restore=True)
        with pin_base_snapshot(source, manifest, f"node {node_id} loads it", _warn_unpinned) as open_at:
            open_point = partial(open_at, until=until, temporary_directory=data_directory)
            load = SnapshotLoad(open_point, report_progress, exclusions)
            if standby is not None:
                load.replication = _build_standby_state(standby, load.manifest, position)
            return load_store(data, load, node_id, with_users=with_users, workers=workers)

    def derive_identity(old: Manifest) -> NodeIdentity:
        # The lineage has only whole entries, or a snapshot with more commands of the last one would belong to it.
        last_index = position.last_whole_index
        timelines = compute_window(opened_repository).list_timelines(old.cluster_id)
        end_index = timelines[0].end.log_index if timelines else 0
        lineage = Lineage.from_manifest(old).derive_successor(cluster_id, last_index, cluster_name, end_index)
        return replace(NodeIdentity.from_lineage(node_id, lineage, members, members), restored_by=restored_by)

    try:
        make_directories(data_directory)
        data.begin_initialization(for_restore=True)
        try:
            # The identity needs many listings, one after another. The download must not wait for them.
            with closing(RequestPool(derive_identity, 1, "lineage")) as pool:
                pending_identity = pool.submit(manifest)
                report = _retry_after_stale_download(load_point, downloads)
                identity = pool.wait_for_result(pending_identity, opened_repository.location)
            write_log_and_identity(data, report.manifest, identity)
        except BaseException:
            data.discard_contents(for_restore=True)
            raise
    except OSError as error:
        raise reasons.build_disk_error("restore", data_directory, error) from error
    return report


def _retry_after_stale_download(load: Callable[[], RestoreReport], downloads: DownloadCache | None) -> RestoreReport:
    """Call `load` again if an earlier attempt has downloaded a damaged object, which may be repaired by now."""
    while True:
        try:
            return load()
        except DamagedObject as damage:
            if downloads is None or not downloads.discard_object(damage.fields["object"]):
                raise
            _log.warning("a kept download is damaged, and is downloaded again", object=damage.fields["object"])


def _build_standby_state(source: StandbySource, point: Manifest, position: ChangePosition) -> Replication:
    """Return the first state of a standby. Raises InvalidRequest if it would lack the beginning of an index build."""
    for index in point.source.unbuilt_indexes:
        if not index.failed:
            detail = f"index `{index.database}/{index.name}` was being built. Create the standby after that build"
            raise InvalidRequest(detail=detail)
    cursor = ArchiveCursor(position=position.to_message(), time_ms=point.log_position.time_ms)
    return Replication(role=CLUSTER_ROLE_STANDBY, source=source, cursor=cursor)


def _warn_unpinned(error: QuiesceError) -> None:
    _log.warning("the snapshot is read without a pin", error=error.message())


def load_store(
    data: DataDirectory, load: SnapshotLoad, node_id: int, *, with_users: bool, workers: int
) -> RestoreReport:
    """Build the store in a new directory, read it back, and compare its content id.

    Raises what `restore_node` raises.
    """
    snapshot = load.point.snapshot
    manifest = load.manifest
    index = manifest.log_position.index + INDEX_STEP
    term = manifest.log_position.term + 1
    load.progress.node_id = node_id
    accounts = load.accounts if with_users else []
    max_workers = workers or min(count_usable_cores(), _MAX_DEFAULT_WORKERS)
    worker_count = min(max_workers, 1 + snapshot.totals.bytes_raw // BYTES_PER_WORKER)
    with start_restore_workers(worker_count, load.report_progress) as pool:
        loader = StoreLoader(data.store, manifest.source.next_database, pool)
        with closing(loader):
            loader.add_accounts(accounts)
            if load.replication is not None:
                loader.set_replication(load.replication)
            _fill_store(loader, load, index, term)
        with CheckpointReader(loader.directory) as reader:
            if reader.list_accounts() != accounts:
                raise DamagedStore(path=data.store, detail="its users differ from those of the snapshot")
            table = read_back_store(reader, pool, load.report_check_progress)
    load.compare_store(data.store, table)
    if load.point.has_changes:
        manifest = msgspec.structs.replace(manifest, content_id=compute_table_content_id(table))
        load.progress.point_manifest = encode_manifest(manifest)
    load.progress.done = True
    load.report_progress()
    final_progress = load.progress
    return RestoreReport(
        manifest, index, term, final_progress.records, final_progress.index_entries, final_progress.bytes_read
    )


def _fill_store(loader: StoreLoader, load: SnapshotLoad, index: int, term: int) -> None:
    """Load the databases, build their indexes, and finish the store at a log position."""
    snapshot = load.point.snapshot
    try:
        load.run(loader)
        if snapshot.policies is not None or snapshot.repositories or load.replication is not None:
            # The old cluster has used an id for `system`, too. A new id would change the ids of later databases.
            used_ids = {database.id for database in load.point.manifest.databases}
            database_id = min(set(range(1, len(used_ids) + 2)) - used_ids)
            load_system_database(loader, snapshot, database_id, staging=load.progress.exclusions.staging)
        load.report_index_progress(0)
        entries = loader.finish(index, term, load.report_index_progress, load.read_key_owners)
    except UnfitIndex as error:
        option = shlex.join(("--without-index", f"{error.database}/{error.index}"))
        raise reasons.index_not_restored(
            index=error.index, database=error.database, detail=error.detail, option=option
        ) from None
    # The report is about the snapshot's databases. Each document of `system` has one entry.
    load.report_index_progress(entries - len(snapshot.policies or ()) - len(snapshot.repositories or ()))


def read_back_store(reader: CheckpointReader, workers: RestoreWorkers, on_progress: Callable[[int], None]) -> PageTable:
    """Read a restored store as a backup would, and return its digests. `on_progress` gets the records so far."""
    table = compute_store_table(reader, lambda _: on_progress(0), with_records=False)
    rows = [*table.rows, *digest_record_pages(reader, table.databases, workers, on_progress)]
    return PageTable(table.databases, [], sorted(rows, key=attrgetter("sort_key")))


def _format_exclusion_options(databases: Sequence[str]) -> str:
    """Return the options of `quiesce restore` that leave out these databases, quoted for a shell."""
    return shlex.join(word for name in databases for word in ("--without-database", name))


def write_log_and_identity(data: DataDirectory, manifest: Manifest, identity: NodeIdentity) -> None:
    """Create the log of a restored node, and write its identity last. Before that, no daemon accepts the directory."""
    initialise_log(
        data.raft,
        index=manifest.log_position.index + INDEX_STEP,
        term=manifest.log_position.term + 1,
        voters=list(identity.members),
    )
    write_identity(data.path, identity)
    data.finish_initialization()


class SnapshotLoad:
    """Loads one recovery point. `progress` is called after every segment, and may raise an error to stop the load.

    `open_point` is called with `on_progress`, so that the load also reports while the changes are read.

    Raises:
        The errors of `RecoveryPoint` and of its `list_rows`.
        InvalidRequest: an exclusion names a database or an index that is not in the snapshot.
    """

    def __init__(
        self,
        open_point: Callable[..., RecoveryPoint],
        progress: Callable[[RestoreProgress], None] | None = None,
        exclusions: RestoreExclusions | None = None,
    ) -> None:
        self._exclusions = exclusions = exclusions or RestoreExclusions()
        self._on_progress = progress
        # Only for a standby.
        self.replication: Replication | None = None
        self.progress = RestoreProgress(step=RestoreStep.RESTORE_STEP_LOAD, exclusions=exclusions)
        self.point = open_point(on_progress=self.report_progress)
        check_exclusions(self.point, exclusions)
        # A drill loads no users, but must notice if a restore could not.
        self.accounts, self.manifest = read_restored_accounts(self.point, exclusions)
        if self.point.has_changes:
            self.progress.point_manifest = encode_manifest(self.manifest)
        self._names = [entry.name for entry in self.point.manifest.databases if entry.name not in exclusions.databases]
        # The rows that the restored store must have, by the name of their database.
        self._rows: dict[str, list[SegmentRow]] = {}
        for name in self._names:
            with self._add_exclusion_hint(name):
                self._rows[name] = self.point.list_rows(name)
        # The loaded databases, by id.
        self._databases: dict[int, SnapshotDatabase] = {}
        self.progress.pages_total = sum(map(len, self._rows.values()))

    def run(self, loader: RecordLoader) -> None:
        """Pass all databases and records to the loader.

        Raises:
            DamagedObject: an object is missing or damaged. The loaded data is useless then.
            InvalidDatabaseName: no node has written this snapshot.
        """
        # One plan covers all databases, so that small ones share their requests.
        databases = self.point.open_databases(self._names)
        segments = self.point.read_segments(
            [row for rows in self._rows.values() for row in rows if row.cluster != DATABASE_PAGE]
        )
        for name in self._names:
            with self._add_exclusion_hint(name):
                check_database_name(name)
                self._load_database(loader, next(databases), segments)
        if self.progress.pages_done != self.progress.pages_total:
            loaded = f"{self.progress.pages_done} of {self.progress.pages_total}"
            raise AssertionError(f"the loader took {loaded} segments")

    def read_key_owners(self, database_id: int, index_id: int) -> Iterator[list[KeyOwner]]:
        """Yield the owner pages of an index. Raises DamagedObject."""
        if (database := self._databases.get(database_id)) is None:
            return  # `system`
        with self._add_exclusion_hint(database.definition.name):
            yield from database.read_key_owners(index_id)

    def compare_store(self, path: Path, table: PageTable) -> None:
        """Compare the digests of the restored store with the rows that were loaded.

        The reader has compared these rows with the manifest, or after changes with the checksums of the nodes.

        Raises:
            DatabaseNotRestored, DamagedStore: they differ.
        """
        if (names := [database.name for database in table.databases]) != self._names:
            raise DamagedStore(path=path, detail=f"it has the databases {names}, and the snapshot has {self._names}")
        if differing := self.point.list_differing_databases(table, self._rows.__getitem__):
            raise reasons.database_not_restored(
                databases=", ".join(differing),
                detail=f"its content id is {compute_table_content_id(table)}, which is not that of the snapshot",
                option=_format_exclusion_options(differing),
            )

    def report_progress(self) -> None:
        """Pass the present progress to the caller."""
        if self._on_progress is not None:
            self._on_progress(self.progress)

    def report_index_progress(self, entry_count: int) -> None:
        """Report how many index entries were built."""
        self.progress.step = RestoreStep.RESTORE_STEP_INDEX
        self.progress.index_entries = entry_count
        self.report_progress()

    def report_check_progress(self, record_count: int) -> None:
        """Report how many records were read back."""
        self.progress.step = RestoreStep.RESTORE_STEP_CHECK
        self.progress.records_checked = record_count
        self.report_progress()

    def _load_database(self, loader: RecordLoader, database: SnapshotDatabase, segments: Iterator[Segment]) -> None:
        """Load a database. Its records come next in `segments`."""
        rows = self._rows[database.definition.name]
        definition = Database()
        definition.CopyFrom(database.definition)
        self._exclude_indexes(definition)
        database_id = loader.add_database(definition)
        self._databases[database_id] = database
        for cluster, cluster_rows in groupby(rows, key=lambda row: row.cluster):
            checksums = [row.checksum for row in cluster_rows]
            if cluster == DATABASE_PAGE:
                self._report_loaded_segments(len(checksums))
            else:
                # The reader compares each segment with its checksum, so the loader need not hash the records again.
                cluster_segments = self._check_order(islice(segments, len(checksums)))
                loader.load_records(database_id, cluster, cluster_segments, sum_checksums(checksums))

    def _exclude_indexes(self, database: Database) -> None:
        """Remove the excluded indexes from a definition, and from the rows that the restored store must have."""
        prefix = f"{database.name}/"
        names = {name.removeprefix(prefix) for name in self._exclusions.indexes if name.startswith(prefix)}
        if not names:
            return
        for index in [index for index in database.indexes if index.name in names]:
            database.indexes.remove(index)
        index_ids = {index.id for index in database.indexes}
        definition_rows = [
            SegmentRow(0, DATABASE_PAGE, 0, segment, compute_digest(raw), 0, 0, 0, 0, 0, 0)
            for segment, (raw, _) in enumerate(encode_database_segments(database))
        ]
        self._rows[database.name] = definition_rows + [
            row
            for row in self._rows[database.name]
            if row.cluster != DATABASE_PAGE or row.page >> OWNER_PAGE_BITS in index_ids
        ]

    @contextmanager
    def _add_exclusion_hint(self, name: str) -> Iterator[None]:
        """Add to an error from the load of a database the option that leaves out the affected databases."""
        try:
            yield
        except QuiesceError as damage:
            if not is_error(damage, DamagedObject, reasons.changes_do_not_fit):
                raise
            names = [name]
            for pack, pack_digest in enumerate(self.point.table.packs):
                stored_name = self.point.repository.objects.to_stored_name(storage.format_pack_name(pack_digest.hex()))
                if stored_name == damage.fields.get("object"):
                    # The pack may have damaged segments of later databases, too.
                    names = [other for other in self._names if self._has_damage(other, pack)] or names
            detail = (
                f"{damage.fields['detail']}. So database {', '.join(names)} cannot be restored. "
                f"Add `{_format_exclusion_options(names)}` to restore the other databases"
            )
            raise damage.kind(**{**damage.fields, "detail": detail}) from damage

    def _has_damage(self, name: str, pack: int) -> bool:
        """Return whether a database has a damaged segment in a pack."""
        try:
            rows = (row for row in self.point.list_rows(name) if any(frame.pack == pack for frame in row.frames))
            for _ in self.point.read_segments(rows):
                pass  # a segment is checked when it is read
        except DamagedObject:
            return True
        return False

    def _check_order(self, segments: Iterable[Segment]) -> Iterator[PageSegment]:
        """Yield the segments of a record cluster if they are in the order of their records."""
        next_position = 0
        for segment in segments:
            positions = get_position_range(segment.row.page, segment.raw)
            if positions.start < next_position:
                detail = "its records belong before those of an earlier segment"
                raise self.point.build_segment_error(segment.row, detail)
            next_position = positions.stop
            yield segment.row.page, segment.raw
            self.progress.records += segment.row.records
            self._report_loaded_segments(1)

    def _report_loaded_segments(self, segment_count: int) -> None:
        self.progress.pages_done += segment_count
        self.progress.bytes_read = self.point.bytes_read
        self.report_progress()


class RecordLoader(Protocol):
    """The interface of `quiesce_node.store.StoreLoader` that a load needs."""

    def add_database(self, database: Database) -> int:
        """Create a database with its original id, and return the id."""

    def load_records(self, database_id: int, cluster: int, segments: Iterable[PageSegment], checksum: bytes) -> None:
        """Store records, sorted by position. Their checksum is empty if it is not known."""


def load_system_database(loader: StoreLoader, manifest: Manifest, database_id: int, *, staging: bool) -> None:
    """Create the database `system` with the policies and the known repositories.

    Args:
        loader: has loaded the databases of the snapshot.
        manifest: has the documents.
        database_id: an id that no database of the snapshot has.
        staging: mark the new cluster as a staging cluster.

    Raises:
        InvalidDocument: a document is not valid.
    """
    classes: list[tuple[str, str, Sequence[msgspec.Struct]]] = [(POLICY, POLICY_KEY, manifest.policies or [])]
    if manifest.repositories:
        classes.append((PROTECTION, PROTECTION_KEY, manifest.repositories))
    if staging:
        classes.append((STAGING, "name", []))
    initial = build_new_database(SYSTEM, database_id, importing=False)
    changes = [change for name, key, _ in classes for change in build_document_class_changes(name, key)]
    database = change_schema(
        initial.message, changes, next_cluster=initial.next_cluster, next_index=initial.next_index
    ).message
    loader.add_database(database)
    for name, _, values in classes:
        [cluster] = next(definition.cluster_ids for definition in database.classes if definition.name == name)
        documents = [create(msgspec.structs.asdict(value), class_name=name).create for value in values]
        records = [keys.RECORD_HEADER.pack(1, document.kind) + document.body for document in documents]
        loader.load_records(database_id, cluster, _encode_segments(records))


def _encode_segments(records: list[bytes]) -> Iterator[PageSegment]:
    """Yield the segments that have these stored records, from position 0 on."""
    for page, start in enumerate(range(0, len(records), PAGE_POSITIONS)):
        segments: list[bytes] = []
        page_records = dict(enumerate(records[start : start + PAGE_POSITIONS], start))
        merge_segments(page, (), page_records, lambda value, _: value, SEGMENT_BYTES, segments.append)
        yield from ((page, raw) for raw in segments)


def restore_local_cluster(
    directory: Path,
    repository: Repository,
    snapshot_id: str,
    new_cluster: ClusterLayout,
    progress: Callable[[RestoreProgress], None] | None = None,
    *,
    exclusions: RestoreExclusions | None = None,
    until: ChangePosition | None = None,
    workers: int = 0,
) -> RestoreReport:
    """Create a new cluster in `directory`: `node-<id>` for each member, and last the file that `quiesce up` reads.

    The snapshot is loaded and verified once. Its store is then copied to the other nodes, which takes a fraction of the
    time of a load. The files are copies, not hard links: one bad sector must damage one replica only. The cluster
    gets the users of the recovery point, unless `exclusions` names them.

    Raises:
        DirectoryNotEmpty: the directory has files that do not come from an unfinished restore.
        DirectoryInUse: another process restores into the directory, or runs the cluster in it.
        All errors of `restore_node`. After any error only the downloads stay, for the next attempt.
    """
    existed = directory.exists()
    first = min(new_cluster.members)
    first_node_data = DataDirectory(directory / f"node-{first}")
    with lock_cluster_directory(directory):
        check_restore_directory(directory)
        downloads = DownloadCache(first_node_data.downloads)
        try:
            _remove_unfinished_nodes(directory, first_node_data)
            report = restore_node(
                first_node_data.path,
                repository,
                snapshot_id,
                first,
                generate_cluster_id(),
                new_cluster.members,
                progress,
                exclusions=exclusions,
                cluster_name=new_cluster.cluster_name,
                with_users=True,
                until=until,
                workers=workers,
                downloads=downloads,
            )
            node_ids = sorted(new_cluster.members)
            _copy_first_node(directory, node_ids, report.manifest, downloads, progress or (lambda _: None))
            write_layout(directory, new_cluster)
        except BaseException as error:
            downloads.close()
            # What cannot be removed now is removed by the next attempt, and the first error says more.
            with suppress(OSError, DiskFailed):
                _clean_up_after_failure(directory, first_node_data, keep_directory=existed)
            if isinstance(error, OSError):
                raise reasons.build_disk_error("restore", directory, error) from error
            raise
        # The cluster is complete. After a crash from here on, the first start of the node removes the downloads.
        downloads.close()
        first_node_data.remove_restore_files()
        with suppress(OSError):
            (directory / RESTORE_MARKER).unlink()
        sync_directory(directory)
    return report


def _copy_first_node(
    directory: Path,
    node_ids: list[int],
    manifest: Manifest,
    downloads: DownloadCache,
    report_progress: Callable[[RestoreProgress], None],
) -> None:
    first, *others = node_ids
    first_node_data = DataDirectory(directory / f"node-{first}")
    identity = require_identity(first_node_data.path)
    store_bytes = sum(path.stat().st_size for path in first_node_data.store.rglob("*"))
    report_progress(RestoreProgress(step=RestoreStep.RESTORE_STEP_COPY, node_id=first))
    for node_id in others:
        downloads.free_space(store_bytes)
        data = DataDirectory(directory / f"node-{node_id}")
        make_directories(data.path)
        data.begin_initialization()
        copy_directory_durably(first_node_data.store, data.store)
        write_log_and_identity(data, manifest, replace(identity, node_id=node_id))
        report_progress(RestoreProgress(step=RestoreStep.RESTORE_STEP_COPY, node_id=node_id))


def check_restore_directory(directory: Path) -> None:
    """Check that a directory is missing, empty, or left by an unfinished restore.

    Raises:
        DirectoryNotEmpty: it has other files.
        DiskFailed: it cannot be read.
    """
    try:
        names = {entry.name for entry in directory.iterdir()} - _IGNORED_FILES
    except FileNotFoundError:
        return
    except OSError as error:
        raise reasons.build_disk_error("restore", directory, error) from error
    # If the cluster file exists, the nodes are complete, even if the marker could not be removed.
    if names and (RESTORE_MARKER not in names or CLUSTER_FILE in names):
        raise reasons.directory_not_empty(path=directory)


def _remove_unfinished_nodes(directory: Path, first_node_data: DataDirectory) -> None:
    """Mark a directory as unfinished, and remove all that an attempt has written, except for its downloads."""
    (directory / RESTORE_MARKER).touch()
    # Remove the cluster file first. With the marker and without that file, the next restore removes the rest.
    (directory / CLUSTER_FILE).unlink(missing_ok=True)
    sync_directory(directory)
    for node_directory in directory.glob("node-*"):
        if node_directory == first_node_data.path and first_node_data.downloads.exists():
            first_node_data.discard_contents(for_restore=True)
        else:
            shutil.rmtree(node_directory)


def _clean_up_after_failure(directory: Path, first_node_data: DataDirectory, *, keep_directory: bool) -> None:
    """Leave only the downloads. Without any, leave the directory as the restore has found it."""
    _remove_unfinished_nodes(directory, first_node_data)
    if first_node_data.downloads.exists():
        return
    (directory / RESTORE_MARKER).unlink()
    sync_directory(directory)
    if not keep_directory:
        shutil.rmtree(directory)


def copy_directory_durably(source: Path, target: Path) -> None:
    """Copy a directory and write the copy to the disk. Raises OSError."""
    for directory, _, files in os.walk(source):
        target_directory = target / Path(directory).relative_to(source)
        make_directories(target_directory)
        for name in files:
            shutil.copyfile(Path(directory) / name, target_directory / name)
            sync_path(target_directory / name)
        sync_directory(target_directory)
