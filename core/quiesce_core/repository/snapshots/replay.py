"""Replays archived changes on top of a snapshot's metadata, to find which databases exist and what changed in them.

This is the first step of point-in-time recovery, and reads none of the snapshot's records. `RecoveryPoint` later
merges the collected changes into the pages that its callers read.
"""

import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import batched
from pathlib import Path

import msgspec
from msgspec.structs import replace

from quiesce.errors import ChangesDoNotFit, QuiesceError, TooManyChanges
from quiesce.indexing import is_dictionary, is_updated_by_writes
from quiesce.records.changes import ChangePosition
from quiesce.records.schema import Schema
from quiesce.text import format_size
from quiesce.v1.changes_pb2 import AccountChange, Change, DefinitionChange
from quiesce.v1.databases_pb2 import Database
from quiesce_core.repository.snapshots import changed_pages
from quiesce_core.repository.snapshots.changed_pages import ChangedPage, ChangedPages, Extent, SpillFile
from quiesce_core.snapshot.checksums import RecordTally, tally_table
from quiesce_core.snapshot.manifest import MAX_NAMED_INDEXES, NO_DIGEST, DatabaseSummary, Manifest, UnbuiltIndex
from quiesce_core.snapshot.pages import KeyOwner, PageTable

# The estimated memory overhead of each buffered key owner.
_OWNER_OVERHEAD_BYTES = 200
_OWNERS = msgspec.msgpack.Decoder(list[KeyOwner])
# A restore writes key owners in batches of this size.
_OWNERS_PER_CHUNK = 10_000


@dataclass(frozen=True, slots=True)
class ClusterMove:
    """A schema change that may have moved record clusters into or out of a DICTIONARY index. See key_owners.py."""

    # The record clusters that contained records just before the change.
    filled: frozenset[int]
    # The filled record clusters that the index covered before and after the change. `before` is None if it follows from
    # the snapshot's definition, which the replay does not read.
    before: frozenset[int] | None
    after: frozenset[int]
    # The `dropped_clusters` and the changed pages of the database just before the change.
    dropped_earlier: frozenset[int]
    changed_pages: dict[tuple[int, int], ChangedPage]


@dataclass(slots=True)
class ReplayedDatabase:
    """The state of a database after the replayed changes. Dicts are keyed by record cluster id unless noted."""

    file: SpillFile
    id: int
    name: str
    # The database's name in the snapshot, or empty if it was created later.
    snapshot_name: str
    # Record counts and checksums as the nodes computed them: from the latest change, or else from the snapshot.
    tallies: dict[int, RecordTally] = field(default_factory=dict)
    is_changed: bool = False
    # Set if some changed records were discarded, in which case the database must not be read.
    is_incomplete: bool = False
    # The definition from the latest schema change, or None if the snapshot's definition still applies.
    definition: Database | None = None
    # Only for the record clusters that changed after that definition.
    next_positions: dict[int, int] = field(default_factory=dict)
    # The snapshot's records in these record clusters are gone, even if the id was reused afterwards.
    dropped_clusters: set[int] = field(default_factory=set)
    pages: dict[int, ChangedPages] = field(default_factory=dict)
    # By index id: the changed owners of DICTIONARY keys that are still in memory.
    buffered_owners: dict[int, dict[bytes, tuple[int, int] | None]] = field(default_factory=dict)
    # By index id, in log order: the spilled batches of changed owners, and the moves between them.
    owner_events: dict[int, list[Extent | ClusterMove]] = field(default_factory=dict)

    def find_changed_pages(self) -> dict[tuple[int, int], ChangedPage]:
        """Return the changes that were spilled so far, by record cluster and page number."""
        return {
            (cluster, number): page for cluster, pages in self.pages.items() for number, page in pages.spilled.items()
        }

    def spill_owners(self, owners: Mapping[bytes, tuple[int, int] | None]) -> list[Extent]:
        """Write key owners to the temporary file, in batches for `read_owners`."""
        batches = batched(owners.items(), _OWNERS_PER_CHUNK, strict=False)
        return [self.file.append(msgspec.msgpack.encode(batch)) for batch in batches]

    def read_owners(self, batch: Extent) -> list[KeyOwner]:
        """Return one batch of key owners."""
        return _OWNERS.decode(self.file.read(batch))


class ChangeReplay:
    """Accumulates the changes after a snapshot. Call `begin`, then `apply` for each change in order, then `finish`.

    Args:
        snapshot: a snapshot that contains all databases.
        directory: where changed records are spilled. Defaults to the system's temporary directory.
        max_bytes: the maximum total in-memory size of the changed records that are kept, or None for no limit.
        is_needed: selects the databases whose changed records are kept. Definitions and counts are always kept.

    Raises:
        ChangesDoNotFit: a change refers to a database that does not exist.
        TooManyChanges: the changes exceed `max_bytes`.
        DiskFailed: the temporary file cannot be written.
    """

    def __init__(
        self,
        snapshot: Manifest,
        directory: Path | None,
        max_bytes: int | None,
        is_needed: Callable[[ReplayedDatabase], bool] = lambda _: True,
    ) -> None:
        self._snapshot = snapshot
        self._is_needed = is_needed
        self.file = SpillFile(directory)
        # Keyed by id, because publishing a database renames it.
        self.databases: dict[int, ReplayedDatabase] = {}
        # The latest change to each user, by name.
        self.accounts: dict[str, AccountChange] = {}
        self._next_database = snapshot.source.next_database
        self._time_ms = snapshot.log_position.time_ms
        self._max_bytes = max_bytes
        self._buffered_bytes = 0
        self._spilled_bytes = 0

    def begin(self, table: PageTable) -> None:
        """Initialize the databases from the snapshot's page table."""
        by_name = {
            entry.name: ReplayedDatabase(self.file, entry.id, entry.name, entry.name) for entry in table.databases
        }
        for (name, cluster), tally in tally_table(table).items():
            by_name[name].tallies[cluster] = tally
        self.databases = {database.id: database for database in by_name.values()}

    def apply(self, change: Change) -> None:
        """Record the effects of the next change."""
        self._time_ms = change.time_ms
        if change.HasField("account"):
            self.accounts[change.account.name] = change.account
            return
        database = self.databases.get(change.database_id)
        if database is None or change.HasField("schema"):
            database = self._apply_definition(change)
        database.is_changed = True
        for records in change.clusters:
            database.tallies[records.cluster] = RecordTally(records.records, records.checksum)
            database.next_positions[records.cluster] = records.next_position
        if self._is_needed(database):
            self._keep_records(database, change)
        elif change.clusters or change.key_owners:
            database.is_incomplete = True

    def _keep_records(self, database: ReplayedDatabase, change: Change) -> None:
        for records in change.clusters:
            cluster = records.cluster
            if (pages := database.pages.get(cluster)) is None:
                pages = database.pages[cluster] = ChangedPages(self.file)
            try:
                self._buffered_bytes += pages.add(records)
            except (ValueError, struct.error) as error:
                raise self._build_error(change, "contains malformed records") from error
        for owner in change.key_owners:
            rid = (owner.cluster, owner.position) if owner.HasField("cluster") else None
            database.buffered_owners.setdefault(owner.index_id, {})[owner.key] = rid
            self._buffered_bytes += _OWNER_OVERHEAD_BYTES + len(owner.key)
        if self._buffered_bytes > changed_pages.BUFFER_BYTES:
            self._spill()

    def _apply_definition(self, change: Change) -> ReplayedDatabase:
        """Apply a change that creates, drops or redefines a database, and return that database."""
        schema = change.schema
        exists = change.database_id in self.databases
        if schema.created:
            if exists:
                raise self._build_error(change, f"creates database `{change.database}`, which already exists")
            # The empty `snapshot_name` means that the snapshot contains no pages of this database.
            self.databases[change.database_id] = ReplayedDatabase(
                self.file, change.database_id, change.database, snapshot_name=""
            )
            self._next_database = max(self._next_database, change.database_id + 1)
        elif not exists:
            raise self._build_error(change, f"refers to database `{change.database}`, which does not exist")
        if schema.dropped:
            return self.databases.pop(change.database_id)

        database = self.databases[change.database_id]
        self._record_cluster_moves(database, schema)
        database.name = change.database
        # Copy the definition, because a reference to a submessage would keep the whole change file in memory.
        database.definition = Database()
        database.definition.CopyFrom(schema.definition)
        # The new definition includes each record cluster's next position, which supersedes those tracked so far.
        database.next_positions.clear()
        for cluster in schema.dropped_clusters:
            database.dropped_clusters.add(cluster)
            database.tallies.pop(cluster, None)
            database.pages.pop(cluster, None)
        return database

    def _record_cluster_moves(self, database: ReplayedDatabase, change: DefinitionChange) -> None:
        """Remember the current records, if a schema change may move some of them into or out of a DICTIONARY index."""
        filled = frozenset(cluster for cluster, tally in database.tallies.items() if tally.records)
        after_by_index = _map_dictionary_clusters(change.definition, filled.difference(change.dropped_clusters))
        before_by_index: Mapping[int, frozenset[int] | None] = dict.fromkeys(after_by_index)
        if database.definition is not None:
            before_by_index = _map_dictionary_clusters(database.definition, filled)
        for index_id, after in after_by_index.items():
            # A new index chooses the same owners as a rebuild, so it counts as unchanged.
            before = before_by_index.get(index_id, after)
            if before != after and filled:
                self._spill()
                dropped_earlier = frozenset(database.dropped_clusters)
                move = ClusterMove(filled, before, after, dropped_earlier, database.find_changed_pages())
                database.owner_events.setdefault(index_id, []).append(move)

    def _build_error(self, change: Change, problem: str) -> QuiesceError:
        detail = f"the change at log position {ChangePosition.from_message(change.position)} {problem}"
        return ChangesDoNotFit(snapshot_id=self._snapshot.snapshot_id, detail=detail)

    def _spill(self) -> None:
        """Move all buffered records and key owners to the temporary file, enforcing the size limit."""
        self._spilled_bytes += self._buffered_bytes
        if self._max_bytes is not None and self._spilled_bytes > self._max_bytes:
            raise TooManyChanges(snapshot_id=self._snapshot.snapshot_id, limit=format_size(self._max_bytes))
        for database in self.databases.values():
            for pages in database.pages.values():
                pages.spill()
            while database.buffered_owners:
                index_id, owners = database.buffered_owners.popitem()
                database.owner_events.setdefault(index_id, []).extend(database.spill_owners(owners))
        self._buffered_bytes = 0

    def finish(self, until: ChangePosition) -> Manifest:
        """Flush the changes so that they can be read, and return a manifest that describes the state at `until`.

        The manifest is derived from the snapshot's manifest. The changes are not merged into pages yet, so the
        content id, checksum and database sizes are left zero or empty. The lists that can be long, such as packs and
        policies, are omitted so that the manifest fits in a gRPC message.
        """
        self._spill()
        snapshot = self._snapshot
        databases = sorted(self.databases.values(), key=lambda database: database.name)
        unbuilt_indexes = [index for database in databases for index in self._list_unbuilt_indexes(database)]
        summaries = []
        for database in databases:
            records = sum(tally.records for tally in database.tallies.values())
            summaries.append(DatabaseSummary(database.name, database.id, records, segments=0, bytes_raw=0))
        return replace(
            snapshot,
            log_position=replace(snapshot.log_position, index=until.log_index, time_ms=self._time_ms),
            content_id=NO_DIGEST,
            records_checksum="",
            packs=[],
            policies=None,
            repositories=[],
            unrelated_clusters=[],
            abandoned_snapshots=[],
            databases=summaries,
            totals=replace(snapshot.totals, records=sum(summary.records for summary in summaries)),
            source=replace(
                snapshot.source,
                next_database=self._next_database,
                unbuilt_indexes=unbuilt_indexes[:MAX_NAMED_INDEXES],
                unbuilt_index_count=len(unbuilt_indexes),
            ),
        )

    def _list_unbuilt_indexes(self, database: ReplayedDatabase) -> list[UnbuiltIndex]:
        if database.definition is None:
            return [index for index in self._snapshot.source.unbuilt_indexes if index.database == database.name]
        indexes = (index for index in database.definition.indexes if index.HasField("build"))
        return [UnbuiltIndex(database.name, index.name, bool(index.build.failure)) for index in indexes]


def _map_dictionary_clusters(definition: Database, clusters: frozenset[int]) -> dict[int, frozenset[int]]:
    """Map the id of each DICTIONARY index that writes update to the subset of `clusters` that it covers."""
    schema = Schema(definition)
    indexes = (index for index in definition.indexes if is_dictionary(index) and is_updated_by_writes(index))
    return {index.id: clusters.intersection(schema.list_cluster_ids(index.class_name)) for index in indexes}
