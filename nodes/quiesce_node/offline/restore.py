"""Restores a recovery point, which is a snapshot plus any archived changes, into the data directories of a new cluster.

`restore_node` creates one node. It is called by a daemon that is waiting for a restore (`restore_mode.py`), and by
`restore_local_cluster`, which creates all nodes of a cluster on this machine. The steps are:

1. Pin the snapshot, and collect the archived changes.
2. Load the records into a new store, verifying every segment and merging the changes, and build the indexes
   (`load_store`). Worker processes share this step and the next one: see `restore_workers.py`.
3. Read the store back, and compare it with the recovery point. See docs/formats/snapshot.md, "Restore".
4. Create the Raft log, and finally the identity file, which makes the directory a valid node.

The new cluster also gets the old cluster's policies, paused. They come from the manifest, because snapshots exclude
the `system` database, which describes the old cluster's jobs and leader. Users are restored only on request, from the
user table and the archived changes.

An interrupted restore starts again from the beginning, but reuses its downloads: see `download_cache.py`.
"""

import os
import shlex
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import msgspec
import structlog

from quiesce.errors import (
    ChangesDoNotFit,
    DamagedObject,
    DamagedStore,
    DatabaseNotRestored,
    DirectoryNotEmpty,
    DiskFailed,
    IndexNotRestored,
    InvalidRequest,
    QuiesceError,
    build_disk_error,
)
from quiesce.indexing import is_dictionary
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.records import create
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY, ArchiveCursor, Replication, StandbySource
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.node_pb2 import RestoreExclusions, RestoreNodeRequest, RestoreProgress, RestoreStep
from quiesce_core._native import merge_segments
from quiesce_core.base import event_log
from quiesce_core.base.durable_files import make_directories, sync_directory, sync_path
from quiesce_core.daemon.child_memory import count_affordable_workers
from quiesce_core.daemon.process_pool import ProcessPool
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.snapshots.key_owners import read_key_owners
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.snapshots.point_pages import PointPage
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint, SnapshotDatabase, pin_base_snapshot
from quiesce_core.repository.snapshots.restore_check import check_exclusions, read_restored_accounts
from quiesce_core.repository.snapshots.users import lacks_accounts_key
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
    TableDatabase,
    compute_table_content_id,
    describe_segment,
    encode_database_segments,
)
from quiesce_node.data_directory import DataDirectory, NodeIdentity, require_identity, write_identity
from quiesce_node.levels import choose_restored_level
from quiesce_node.offline.cluster_layout import (
    CLUSTER_FILE,
    LOCK_FILE,
    RESTORE_MARKER,
    ClusterLayout,
    lock_cluster_directory,
    write_layout,
)
from quiesce_node.offline.download_cache import DownloadCache
from quiesce_node.offline.restore_workers import (
    DatabaseUnreadable,
    LoadProgress,
    PackSource,
    StoredPage,
    count_progress_rows,
    digest_pages,
    load_pages,
    start_restore_workers,
)
from quiesce_node.raft import INDEX_STEP, initialise_log
from quiesce_node.store import CheckpointReader, StoreLoader, keys
from quiesce_node.store.loader import PageSegment
from quiesce_node.store.table_writers import UnfitIndex

_log = structlog.get_logger("restore")
_IGNORED_FILES = frozenset(("lost+found", LOCK_FILE))
# With less data than this per worker, starting another worker costs more time than it saves.
BYTES_PER_WORKER = 64 << 20
# Each worker needs memory of its own, and a container may see many more cores than its memory limit was planned for.
_MAX_DEFAULT_WORKERS = 8


@dataclass(frozen=True, slots=True)
class RestoreReport:
    """The result of a restore. The new cluster's Raft log starts at `index` and `term`.

    If archived changes were applied, `manifest` describes the resulting state, with the new store's content id.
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
    """Restore a snapshot into `data_directory`, as one node of a new cluster.

    The store is loaded and verified first, and the identity is written last, so no daemon accepts the directory after
    a crash. After an error, the directory is emptied, except for the files that the next attempt needs.

    Args:
        data_directory: the caller must hold its lock.
        repository: an open repository, or its address.
        snapshot_id: a snapshot id, or another name that `find_snapshot` accepts.
        node_id: this node's id in `members`.
        cluster_id: the id of the new cluster.
        members: the addresses of all nodes of the new cluster, by node id.
        progress: called frequently, also while a worker hangs. It may raise an error to cancel the restore.
        exclusions: the parts of the snapshot to leave out.
        cluster_name: defaults to the name of the snapshot's cluster.
        with_users: also load the user accounts. Otherwise they are only verified.
        until: also apply the archived changes up to this position, as returned by `resolve_target`.
        workers: the maximum number of worker processes. 0 means one per CPU, up to 8.
        standby: make the cluster a standby that follows this archive.
        downloads: the cache that preserves downloads across attempts.
        restored_by: the restore request, which is saved in the node's identity.

    Raises:
        DirectoryNotEmpty: the directory contains other files.
        UnknownSnapshot, RepositoryUnusable: the snapshot does not exist, or cannot be read.
        DamagedObject: an object of the snapshot, or a change file, is damaged.
        ChangesNotArchived, ArchiveGap, ChangesDoNotFit: the changes up to `until` cannot be restored.
        IndexNotRestored: an index cannot be built from the records.
        InvalidRequest: an excluded database or index is not in the snapshot.
        DatabaseNotRestored, DamagedStore: the restored store differs from the snapshot.
        DiskFailed: the node's disk reported an error.
        RestoreWorkerFailed: a worker process exited unexpectedly.
    """
    opened_repository = repository if isinstance(repository, Repository) else open_repository(repository)
    manifest = find_snapshot(opened_repository, snapshot_id)
    position = until or ChangePosition(manifest.log_position.index)
    data = DataDirectory(data_directory)
    source = downloads.attach(opened_repository) if downloads else opened_repository

    def report_progress(current: RestoreProgress) -> None:
        if downloads is not None:
            downloads.evict_for_space()
        if progress is not None:
            progress(current)

    def load_point() -> RestoreReport:
        # This function may be retried, so delete whatever the previous call loaded.
        data.begin_initialization(for_restore=True)
        current = RestoreProgress(step=RestoreStep.RESTORE_STEP_LOAD, exclusions=exclusions or RestoreExclusions())
        if not with_users and lacks_accounts_key(manifest):
            # A real restore would succeed without the users, so a drill must not condemn the records.
            current.exclusions.users = True
        with pin_base_snapshot(source, manifest, f"node {node_id} loads it", _warn_unpinned) as open_recovery_point:
            point = open_recovery_point(
                until=until, temporary_directory=data_directory, on_progress=lambda: report_progress(current)
            )
            # The traceback of an error keeps the point alive, but the next attempt needs its disk space.
            with closing(point):
                load = SnapshotLoad(point, current, report_progress)
                if standby is not None:
                    load.replication = _build_standby_state(standby, load.manifest, position)
                return load_store(data, load, node_id, with_users=with_users, workers=workers)

    def derive_identity(old: Manifest) -> NodeIdentity:
        """Build the node's identity, which records from which cluster and log index the new cluster descends."""
        # Count only fully restored log entries as inherited. Otherwise, a snapshot that contains more commands of the
        # last entry would appear to be in the new cluster's lineage.
        last_index = position.last_whole_index
        # Record the old cluster's last index in the repository (0 if unknown), to detect later if it kept running.
        timelines = compute_window(opened_repository).list_timelines(old.cluster_id)
        end_index = timelines[0].end.log_index if timelines else 0
        lineage = Lineage.from_manifest(old).derive_descendant(cluster_id, last_index, cluster_name, end_index)
        new_identity = NodeIdentity.from_lineage(node_id, lineage, members, configured=members)
        return replace(new_identity, restored_by=restored_by)

    try:
        make_directories(data_directory)
        data.begin_initialization(for_restore=True)
        try:
            # Deriving the identity takes many sequential listings, so run it in the background during the download.
            with closing(RequestPool(derive_identity, 1, "lineage")) as pool:
                pending_identity = pool.submit(manifest)
                report = _retry_after_stale_download(load_point, downloads)
                identity = pool.wait_for_result(pending_identity, opened_repository.location)
            write_log_and_identity(data, report.manifest, identity)
        except BaseException:
            data.discard_contents(for_restore=True)
            raise
    except OSError as error:
        raise build_disk_error("restore", data_directory, error) from error
    return report


def _retry_after_stale_download(load: Callable[[], RestoreReport], downloads: DownloadCache | None) -> RestoreReport:
    """Call `load`, and retry if an object cached by an earlier attempt is damaged. It may have been repaired since."""
    while True:
        try:
            return load()
        except DamagedObject as damage:
            if downloads is None or not downloads.discard_object(damage.fields["object"]):
                raise
            _log.warning("a cached download is damaged; downloading it again", object=damage.fields["object"])


def _build_standby_state(source: StandbySource, point: Manifest, position: ChangePosition) -> Replication:
    """Return a standby's initial state. Raise InvalidRequest if it would start in the middle of an index build."""
    for index in point.source.unbuilt_indexes:
        if not index.failed:
            detail = (
                f"index `{index.database}/{index.name}` was being built at this recovery point. "
                "Create the standby after the build has finished"
            )
            raise InvalidRequest(detail=detail)
    cursor = ArchiveCursor(position=position.to_message(), time_ms=point.log_position.time_ms)
    return Replication(role=CLUSTER_ROLE_STANDBY, source=source, cursor=cursor)


def _warn_unpinned(error: QuiesceError) -> None:
    _log.warning("could not pin the snapshot; reading it without a pin", error=error.message())


def load_store(
    data: DataDirectory, load: SnapshotLoad, node_id: int, *, with_users: bool, workers: int
) -> RestoreReport:
    """Build a new store from a recovery point, and then read it back to verify that it contains the same data.

    See `restore_node` for `with_users`, `workers` and the errors.
    """
    manifest = load.manifest
    # Start the new Raft log far beyond the old one, so that old and new log indexes cannot be confused.
    index = manifest.log_position.index + INDEX_STEP
    term = manifest.log_position.term + 1
    load.progress.node_id = node_id
    accounts = load.accounts if with_users else []
    max_workers = workers or count_affordable_workers(_MAX_DEFAULT_WORKERS)
    worker_count = min(max_workers, 1 + load.estimated_bytes // BYTES_PER_WORKER)

    with start_restore_workers(load.point, worker_count, load.report_progress) as pool:
        loader = StoreLoader(data.store, manifest.source.next_database, pool)
        with closing(loader):
            loader.add_accounts(accounts)
            if load.replication is not None:
                loader.set_replication(load.replication)
            _fill_store(loader, load, pool, accounts, index, term)
        table = read_back_store(loader.directory, load, pool, accounts)

    if load.point.has_changes:
        # The archived changes altered the data, so the snapshot's content id no longer applies.
        manifest = msgspec.structs.replace(manifest, content_id=compute_table_content_id(table))
        load.progress.point_manifest = encode_manifest(manifest)
    load.progress.done = True
    load.report_progress()
    return RestoreReport(
        manifest=manifest,
        index=index,
        term=term,
        records=load.progress.records,
        index_entries=load.progress.index_entries,
        bytes_read=load.progress.bytes_read,
    )


def _fill_store(
    loader: StoreLoader, load: SnapshotLoad, workers: ProcessPool, accounts: list[Account], index: int, term: int
) -> None:
    """Load the databases, build their indexes, and set the store's Raft log position to `index` and `term`.

    A snapshot does not contain the internal `system` database, so it is recreated from the policies and repositories
    in the manifest. A standby (`load.replication` is set) always gets a `system` database.
    """
    snapshot = load.point.snapshot
    try:
        definitions = load.run(loader, workers)
        if (level := choose_restored_level(load.manifest.source.level, accounts, definitions)) is not None:
            loader.set_level(level)
        if snapshot.policies is not None or snapshot.repositories or load.replication is not None:
            # Use the lowest free id. The old cluster also spent an id on `system`, and allocating a new one would
            # shift the ids of databases that are created later.
            used_ids = {database.id for database in load.point.manifest.databases}
            database_id = min(set(range(1, len(used_ids) + 2)) - used_ids)
            load_system_database(loader, snapshot, database_id, staging=load.progress.exclusions.staging)
        load.report_index_progress(0)
        entries = loader.finish(index, term, load.report_index_progress, load.read_key_owners)
    except UnfitIndex as error:
        option = shlex.join(("--without-index", f"{error.database}/{error.index}"))
        raise IndexNotRestored(index=error.index, database=error.database, detail=error.detail, option=option) from None

    # Report only the snapshot's own index entries. Each document in `system` has exactly one entry.
    system_entries = len(snapshot.policies or ()) + len(snapshot.repositories or ())
    load.report_index_progress(entries - system_entries)


def read_back_store(directory: Path, load: SnapshotLoad, workers: ProcessPool, accounts: list[Account]) -> PageTable:
    """Read the restored RocksDB directory as a backup would, and return its digests.

    Raises:
        DatabaseNotRestored, DamagedStore: the store differs from the recovery point, or its users from `accounts`.
    """
    store_path = directory.parent
    pages = []
    with CheckpointReader(directory) as reader:
        if reader.list_accounts() != accounts:
            raise DamagedStore(path=store_path, detail="its users differ from the users in the snapshot")
        databases = [TableDatabase(database.name, database.id) for database in reader.list_databases()]
        for number, database in enumerate(databases):
            pages.append(StoredPage(number, DATABASE_PAGE, 0))
            pages += (StoredPage(number, cluster, page) for cluster, page, _ in reader.iter_page_stamps(database.id))
    page_ranges = workers.split_work(pages, lambda _: load.estimated_bytes // len(pages))

    def read_table(*, use_table_reader: bool) -> PageTable:
        load.progress.records_checked = 0
        load.report_checked_records([])
        tasks = [partial(digest_pages, directory, part, use_table_reader=use_table_reader) for part in page_ranges]
        rows = [row for rows in workers.run(tasks, load.report_checked_records) for row in rows]
        return PageTable(databases, [], rows)

    table = read_table(use_table_reader=True)
    try:
        load.compare_store(store_path, table)
    except QuiesceError as error:
        # A mistake of the table reader must not prevent a restore.
        event_log.warning("checking the restored store again, through RocksDB", reason=error.message())
        table = read_table(use_table_reader=False)
        load.compare_store(store_path, table)
    return table


def _format_exclusion_options(databases: Sequence[str]) -> str:
    """Return the shell-quoted `quiesce restore` options that exclude these databases."""
    return shlex.join(word for name in databases for word in ("--without-database", name))


def write_log_and_identity(data: DataDirectory, manifest: Manifest, identity: NodeIdentity) -> None:
    """Create a restored node's Raft log, and then its identity. No daemon accepts the directory before that."""
    initialise_log(
        data.raft,
        index=manifest.log_position.index + INDEX_STEP,
        term=manifest.log_position.term + 1,
        voters=list(identity.members),
    )
    write_identity(data.path, identity)
    data.finish_initialization()


class SnapshotLoad:
    """Feeds the databases and records of a recovery point to a store loader, and tracks the progress.

    Call `run`, and then `compare_store`.

    Args:
        point: the snapshot and the archived changes to load.
        progress: updated in place. Its `exclusions` specify what to leave out.
        on_progress: called frequently. It may raise an error to cancel the load.

    Raises:
        InvalidRequest: an excluded database or index is not in the snapshot.
    """

    def __init__(
        self, point: RecoveryPoint, progress: RestoreProgress, on_progress: Callable[[RestoreProgress], None]
    ) -> None:
        """Prepare to restore a recovery point: validate the exclusions, read the users, and select the databases."""
        self.point = point
        self.progress = progress
        self._on_progress = on_progress
        # The caller sets this if the new cluster is a standby.
        self.replication: Replication | None = None

        exclusions = progress.exclusions
        check_exclusions(self.point, exclusions)
        # Always read the users. A drill does not load them, but must detect if a real restore would fail to.
        self.accounts, self.manifest = read_restored_accounts(self.point, exclusions)
        if self.manifest is not self.point.snapshot:
            self.progress.point_manifest = encode_manifest(self.manifest)

        self._names = [entry.name for entry in self.point.manifest.databases if entry.name not in exclusions.databases]
        # The page table rows, one per segment, that the restored store must match, by database name.
        self._rows: dict[str, list[SegmentRow]] = {}
        # The loaded databases, by id.
        self._databases: dict[int, SnapshotDatabase] = {}

        self._pages = [page for name in self._names for page in point.list_record_pages(name)]
        self.estimated_bytes = sum(page.estimate_bytes() for page in self._pages)
        # The metadata pages count as done from the start, because they are not loaded as records.
        snapshot_rows = (row for name in self._names for row in point.list_snapshot_rows(name))
        progress.pages_done = sum(row.cluster == DATABASE_PAGE for row in snapshot_rows)
        progress.pages_total = progress.pages_done + sum(map(count_progress_rows, self._pages))

    def run(self, loader: StoreLoader, workers: ProcessPool) -> list[Database]:
        """Add all databases to the loader, let the workers write their records, and return the definitions.

        Raises:
            DamagedObject: an object is missing or damaged. The data loaded so far must be discarded.
            ChangesDoNotFit: the merged pages do not match the checksums recorded by the nodes.
            InvalidDatabaseName: the snapshot contains a name that no node could have written.
        """
        definitions = self._add_databases(loader)
        merged_rows = self._load_pages(loader, workers)
        for definition in definitions:
            with self._add_exclusion_hint(definition.name):
                rows = self.point.complete_rows(definition.name, merged_rows[definition.id])
            if len(definition.indexes) < len(self._databases[definition.id].definition.indexes):
                rows = _adjust_metadata_rows(rows, definition)
            self._rows[definition.name] = rows
        return definitions

    def _add_databases(self, loader: StoreLoader) -> list[Database]:
        """Add the databases without their excluded indexes, and return these definitions."""
        definitions = []
        # Read all definitions in one pass, so that small databases share download requests.
        databases = self.point.open_databases(self._names)
        for name in self._names:
            with self._add_exclusion_hint(name):
                check_database_name(name)
                database = next(databases)
            definition = Database()
            definition.CopyFrom(database.definition)
            for index in database.definition.indexes:
                if f"{name}/{index.name}" in self.progress.exclusions.indexes:
                    definition.indexes.remove(index)
            self._databases[loader.add_database(definition)] = database
            definitions.append(definition)
            self.report_progress()
        return definitions

    def _load_pages(self, loader: StoreLoader, workers: ProcessPool) -> dict[int, list[SegmentRow]]:
        """Give each task a range of record pages. Return the new rows of the changed pages, by database id."""
        source = PackSource(self.point.repository.location, self.point.snapshot, self.point.table.packs)
        target = loader.describe_target()
        page_ranges = workers.split_work(self._pages, PointPage.estimate_bytes)
        tasks = [partial(load_pages, source, pages, target) for pages in page_ranges]
        self.progress.bytes_read = self.point.bytes_read
        try:
            results = workers.run(tasks, self._report_loaded_pages)
        except DatabaseUnreadable as failure:
            name = self._databases[failure.database_id].definition.name
            with self._add_exclusion_hint(name), self.point.explain_deletion():
                raise failure.error from None
        if self.progress.pages_done != self.progress.pages_total:
            loaded = f"{self.progress.pages_done} of {self.progress.pages_total}"
            raise AssertionError(f"the workers loaded {loaded} segments")

        merged_rows: dict[int, list[SegmentRow]] = {database_id: [] for database_id in self._databases}
        for result in results:
            loader.add_records(result.written)
            for database_id, rows in result.merged_rows.items():
                merged_rows[database_id] += rows
        return merged_rows

    def read_key_owners(self, database_id: int, index_id: int) -> Iterator[list[KeyOwner]]:
        """Yield which record owns each key of a dictionary index, one page at a time. Raises DamagedObject."""
        if (database := self._databases.get(database_id)) is None:
            return  # The `system` database does not come from the snapshot.
        definition = database.definition
        index = next(index for index in definition.indexes if index.id == index_id)
        if is_dictionary(index):
            with self._add_exclusion_hint(definition.name):
                yield from read_key_owners(self.point, definition.name, index)

    def compare_store(self, path: Path, table: PageTable) -> None:
        """Compare the digests of the restored store with the rows that were loaded.

        `RecoveryPoint` has already verified these rows against the manifest or, if it applied changes, against the
        checksums recorded by the nodes.

        Raises:
            DatabaseNotRestored, DamagedStore: the store differs from the recovery point.
        """
        names = [database.name for database in table.databases]
        if names != self._names:
            raise DamagedStore(
                path=path, detail=f"it contains the databases {names}, but the snapshot contains {self._names}"
            )
        if differing := self.point.list_differing_databases(table, self._rows.__getitem__):
            raise DatabaseNotRestored(
                databases=", ".join(differing),
                detail=f"unexpected checksum (content id) {compute_table_content_id(table)}",
                option=_format_exclusion_options(differing),
            )

    def report_progress(self) -> None:
        """Report the current progress to the caller."""
        self._on_progress(self.progress)

    def report_index_progress(self, entry_count: int) -> None:
        """Report how many index entries were built."""
        self.progress.step = RestoreStep.RESTORE_STEP_INDEX
        self.progress.index_entries = entry_count
        self.report_progress()

    def report_checked_records(self, record_counts: list[int]) -> None:
        """Report that further records were read back."""
        self.progress.step = RestoreStep.RESTORE_STEP_CHECK
        self.progress.records_checked += sum(record_counts)
        self.report_progress()

    def _report_loaded_pages(self, items: list[LoadProgress]) -> None:
        for item in items:
            self.progress.pages_done += item.rows
            self.progress.records += item.records
            self.progress.bytes_read += item.bytes_read
        self.report_progress()

    @contextmanager
    def _add_exclusion_hint(self, name: str) -> Iterator[None]:
        """If loading database `name` fails because of damage, add a hint on how to skip the affected databases."""
        try:
            yield
        except QuiesceError as damage:
            if not isinstance(damage, DamagedObject | ChangesDoNotFit):
                raise
            names = [name]
            for pack, pack_digest in enumerate(self.point.table.packs):
                stored_name = self.point.repository.objects.to_stored_name(storage.format_pack_name(pack_digest.hex()))
                if stored_name == damage.fields.get("object"):
                    # Databases share packs, so the damage may also affect databases that were not loaded yet.
                    names = [other for other in self._names if self._has_damage(other, pack)] or names
            detail = (
                f"{damage.fields['detail']}. As a result, database {', '.join(names)} cannot be restored. "
                f"Add `{_format_exclusion_options(names)}` to restore the other databases"
            )
            raise damage.with_fields(detail=detail) from damage

    def _has_damage(self, name: str, pack: int) -> bool:
        """Return whether a database has a damaged segment in a pack."""
        try:
            rows = self.point.list_snapshot_rows(name)
            rows = [row for row in rows if any(frame.pack == pack for frame in row.frames)]
            for _ in self.point.read_segments(rows):
                pass  # Reading a segment verifies it.
        except DamagedObject:
            return True
        return False


def _adjust_metadata_rows(rows: list[SegmentRow], database: Database) -> list[SegmentRow]:
    """Return the rows that the store must match, if `database` is a definition from which indexes were excluded.

    Only the metadata rows (those of the pseudo record cluster DATABASE_PAGE) differ from the recovery point:

    * Page 0 is the database definition, so its digests are recomputed.
    * The other pages list the record that owns each DICTIONARY key. An excluded index's pages are dropped.
    """
    definition_rows = [
        describe_segment(DATABASE_PAGE, 0, segment, raw)
        for segment, (raw, _) in enumerate(encode_database_segments(database))
    ]
    # The high bits of an owner page's number are its index id.
    remaining_index_ids = {index.id for index in database.indexes}
    record_and_owner_rows = [
        row for row in rows if row.cluster != DATABASE_PAGE or row.page >> OWNER_PAGE_BITS in remaining_index_ids
    ]
    return definition_rows + record_and_owner_rows


def load_system_database(loader: StoreLoader, manifest: Manifest, database_id: int, *, staging: bool) -> None:
    """Create the `system` database, with one document for each policy and each known repository.

    Coordinators keep their state in this internal database. A snapshot does not contain it, so the backup policies
    and repositories are restored from the manifest. The node is not running yet, so this function builds the schema
    and encodes the records itself.

    Args:
        loader: must already have loaded the snapshot's databases.
        manifest: provides the policies and the repositories.
        database_id: an id that no database in the snapshot uses.
        staging: mark the new cluster as a staging cluster.

    Raises:
        InvalidDocument: a document is not valid.
    """
    # Each entry is (class name, key field, documents).
    classes: list[tuple[str, str, Sequence[msgspec.Struct]]] = [(POLICY, POLICY_KEY, manifest.policies or [])]
    if manifest.repositories:
        classes.append((PROTECTION, PROTECTION_KEY, manifest.repositories))
    if staging:
        # The existence of this empty class is the marker.
        classes.append((STAGING, "name", []))

    empty = build_new_database(SYSTEM, database_id, importing=False)
    changes = [change for name, key, _ in classes for change in build_document_class_changes(name, key)]
    database = change_schema(
        empty.message, changes, next_cluster=empty.next_cluster, next_index=empty.next_index
    ).message
    loader.add_database(database)

    first_version = 1
    for name, _, values in classes:
        [record_cluster_id] = next(definition.cluster_ids for definition in database.classes if definition.name == name)
        documents = [create(msgspec.structs.asdict(value), class_name=name).create for value in values]
        records = [keys.RECORD_HEADER.pack(first_version, document.kind) + document.body for document in documents]
        loader.load_records(database_id, record_cluster_id, _encode_segments(records))


def _encode_segments(records: list[bytes]) -> Iterator[PageSegment]:
    """Pack encoded records into segments, assigning consecutive positions from 0."""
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
    """Restore a local cluster: a `node-<id>` directory for each member, and finally the cluster file for `quiesce up`.

    The snapshot is loaded and verified once, for the first node. That store is then copied to the other nodes, which
    is much faster than loading it again. Hard links are not used, because a bad sector must damage only one replica.
    Users are restored unless `exclusions` excludes them. See `restore_node` for the other arguments.

    After any error, only the cached downloads are kept, for the next attempt.

    Raises:
        DirectoryNotEmpty: the directory contains files that were not left by an unfinished restore.
        DirectoryInUse: another process is restoring into the directory, or running the cluster in it.
        QuiesceError: see `restore_node`.
    """
    existed = directory.exists()
    first_node_id = min(new_cluster.members)
    first_node_data = DataDirectory(directory / f"node-{first_node_id}")
    with lock_cluster_directory(directory):
        check_restore_directory(directory)
        downloads = DownloadCache(first_node_data.downloads)
        try:
            _remove_unfinished_nodes(directory, first_node_data)
            report = restore_node(
                first_node_data.path,
                repository,
                snapshot_id,
                first_node_id,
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
            # A cleanup failure must not hide the original error. The next attempt removes whatever is left.
            with suppress(OSError, DiskFailed):
                _clean_up_after_failure(directory, first_node_data, keep_directory=existed)
            if isinstance(error, OSError):
                raise build_disk_error("restore", directory, error) from error
            raise

        # The cluster is complete. If this process crashes now, the node removes the downloads when it first starts.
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
    """Create the remaining nodes, each with a copy of the first node's store and its own Raft log and identity."""
    first, *others = node_ids
    first_node_data = DataDirectory(directory / f"node-{first}")
    identity = require_identity(first_node_data.path)
    store_bytes = sum(path.stat().st_size for path in first_node_data.store.rglob("*"))
    report_progress(RestoreProgress(step=RestoreStep.RESTORE_STEP_COPY, node_id=first))
    for node_id in others:
        downloads.evict_for_space(store_bytes)
        data = DataDirectory(directory / f"node-{node_id}")
        make_directories(data.path)
        data.begin_initialization()
        copy_directory_durably(first_node_data.store, data.store)
        write_log_and_identity(data, manifest, replace(identity, node_id=node_id))
        report_progress(RestoreProgress(step=RestoreStep.RESTORE_STEP_COPY, node_id=node_id))


def check_restore_directory(directory: Path) -> None:
    """Check that a directory is missing, empty, or left by an unfinished restore.

    Raises:
        DirectoryNotEmpty: the directory contains other files.
        DiskFailed: the directory cannot be read.
    """
    try:
        names = {entry.name for entry in directory.iterdir()} - _IGNORED_FILES
    except FileNotFoundError:
        return
    except OSError as error:
        raise build_disk_error("restore", directory, error) from error
    # If the cluster file exists, the nodes are complete, even if the marker could not be removed.
    is_unfinished = RESTORE_MARKER in names and CLUSTER_FILE not in names
    if names and not is_unfinished:
        raise DirectoryNotEmpty(path=directory)


def _remove_unfinished_nodes(directory: Path, first_node_data: DataDirectory) -> None:
    """Mark a directory as unfinished, and remove everything that a restore attempt wrote except its downloads."""
    (directory / RESTORE_MARKER).touch()
    # Remove the cluster file first, so that after a crash the next restore sees an unfinished directory to clean up.
    (directory / CLUSTER_FILE).unlink(missing_ok=True)
    sync_directory(directory)
    for node_directory in directory.glob("node-*"):
        if node_directory == first_node_data.path and first_node_data.downloads.exists():
            first_node_data.discard_contents(for_restore=True)
        else:
            shutil.rmtree(node_directory)


def _clean_up_after_failure(directory: Path, first_node_data: DataDirectory, *, keep_directory: bool) -> None:
    """Remove everything except the downloads. If there are none, return the directory to its original state."""
    _remove_unfinished_nodes(directory, first_node_data)
    if first_node_data.downloads.exists():
        return
    (directory / RESTORE_MARKER).unlink()
    sync_directory(directory)
    if not keep_directory:
        shutil.rmtree(directory)


def copy_directory_durably(source: Path, target: Path) -> None:
    """Copy a directory tree and fsync the copy. Raises OSError."""
    for directory, _, files in os.walk(source):
        target_directory = target / Path(directory).relative_to(source)
        make_directories(target_directory)
        for name in files:
            shutil.copyfile(Path(directory) / name, target_directory / name)
            sync_path(target_directory / name)
        sync_directory(target_directory)
