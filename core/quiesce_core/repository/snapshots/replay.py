"""Replays archived changes on the description of a snapshot: which databases exist then, and what has changed in them.

It reads no record of the snapshot. `RecoveryPoint` merges the result into the pages that its callers read.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from msgspec.structs import replace

from quiesce import reasons
from quiesce.errors import QuiesceError
from quiesce.records.changes import ChangePosition
from quiesce.text import format_size
from quiesce.v1.changes_pb2 import AccountChange, Change
from quiesce.v1.databases_pb2 import Database
from quiesce_core.repository.snapshots import changed_pages
from quiesce_core.repository.snapshots.changed_pages import ChangedPages, Extent, SpillFile
from quiesce_core.snapshot.checksums import RecordTally, tally_table
from quiesce_core.snapshot.manifest import MAX_NAMED_INDEXES, NO_DIGEST, DatabaseSummary, Manifest, UnbuiltIndex
from quiesce_core.snapshot.pages import KeyOwner, PageTable

# The memory for a changed key, besides its bytes.
_OWNER_OVERHEAD_BYTES = 200
_OWNERS = msgspec.msgpack.Decoder(list[KeyOwner])
# A restore writes the owners in lists of this length.
_OWNERS_PER_CHUNK = 10_000


@dataclass(slots=True)
class ReplayedDatabase:
    """A database after the changes. The dicts are by record cluster."""

    file: SpillFile
    id: int
    name: str
    # Its name in the snapshot. Empty: it was created later.
    snapshot_name: str
    # What the nodes had: the last values in a change, or else those of the snapshot.
    tallies: dict[int, RecordTally] = field(default_factory=dict)
    is_changed: bool = False
    # Some of its changed records were left out, so it must not be read.
    is_incomplete: bool = False
    # The last definition in a change. None: that of the snapshot.
    definition: Database | None = None
    # Only those that have moved since that definition.
    next_positions: dict[int, int] = field(default_factory=dict)
    # Their records in the snapshot are gone, even if a new record cluster has the same id.
    dropped_clusters: set[int] = field(default_factory=set)
    pages: dict[int, ChangedPages] = field(default_factory=dict)
    # By index: the changed owners of DICTIONARY keys in memory, and the earlier ones in the file.
    buffered_owners: dict[int, dict[bytes, tuple[int, int] | None]] = field(default_factory=dict)
    spilled_owners: dict[int, list[Extent]] = field(default_factory=dict)

    def read_key_owners(self, index_id: int) -> Iterator[list[KeyOwner]]:
        """Yield the changed owners of the keys of a DICTIONARY index. A later list overrides the earlier ones."""
        return (_OWNERS.decode(self.file.read(extent)) for extent in self.spilled_owners.get(index_id, ()))


class ChangeReplay:
    """Takes the changes after a snapshot in their order, between `begin` and `finish`.

    Args:
        snapshot: a snapshot of all databases.
        directory: gets a temporary file for the changed records. None: the default directory for such files.
        max_bytes: the limit for the changed records that are kept, as they count in memory. None: no limit.
        is_needed: whether the records of a change in this database are kept. Definitions and counts always are.

    Raises:
        ChangesDoNotFit: a change is of a database that does not exist.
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
        # By id, because a publication changes names.
        self.databases: dict[int, ReplayedDatabase] = {}
        # The last change of each user, by name.
        self.accounts: dict[str, AccountChange] = {}
        self._next_database = snapshot.source.next_database
        self._time_ms = snapshot.log_position.time_ms
        self._max_bytes = max_bytes
        self._buffered_bytes = self._spilled_bytes = 0

    def begin(self, table: PageTable) -> None:
        """Note the databases in the page table of the snapshot."""
        by_name = {
            entry.name: ReplayedDatabase(self.file, entry.id, entry.name, entry.name) for entry in table.databases
        }
        for (name, cluster), tally in tally_table(table).items():
            by_name[name].tallies[cluster] = tally
        self.databases = {database.id: database for database in by_name.values()}

    def apply(self, change: Change) -> None:
        """Note the effects of the next change."""
        self._time_ms = change.time_ms
        if change.HasField("account"):
            self.accounts[change.account.name] = change.account
            return
        if (database := self.databases.get(change.database_id)) is None or change.HasField("schema"):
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
                raise self._build_error(change, "has malformed records") from error
        for owner in change.key_owners:
            rid = (owner.cluster, owner.position) if owner.HasField("cluster") else None
            database.buffered_owners.setdefault(owner.index_id, {})[owner.key] = rid
            self._buffered_bytes += _OWNER_OVERHEAD_BYTES + len(owner.key)
        if self._buffered_bytes > changed_pages.BUFFER_BYTES:
            self._spill()

    def _apply_definition(self, change: Change) -> ReplayedDatabase:
        schema = change.schema
        if schema.created == (change.database_id in self.databases):
            problem = "exists already" if schema.created else "does not exist"
            raise self._build_error(change, f"is of database `{change.database}`, which {problem}")
        if schema.created:
            self.databases[change.database_id] = ReplayedDatabase(self.file, change.database_id, change.database, "")
            self._next_database = max(self._next_database, change.database_id + 1)
        if schema.dropped:
            return self.databases.pop(change.database_id)
        database = self.databases[change.database_id]
        # A copy, because a part of a message keeps its whole change file in memory.
        database.name, database.definition = change.database, Database()
        database.definition.CopyFrom(schema.definition)
        database.next_positions.clear()
        for cluster in schema.dropped_clusters:
            database.dropped_clusters.add(cluster)
            database.tallies.pop(cluster, None)
            database.pages.pop(cluster, None)
        return database

    def _build_error(self, change: Change, problem: str) -> QuiesceError:
        detail = f"the change at log position {ChangePosition.from_message(change.position)} {problem}"
        return reasons.changes_do_not_fit(snapshot_id=self._snapshot.snapshot_id, detail=detail)

    def _spill(self) -> None:
        self._spilled_bytes += self._buffered_bytes
        if self._max_bytes is not None and self._spilled_bytes > self._max_bytes:
            raise reasons.too_many_changes(snapshot_id=self._snapshot.snapshot_id, limit=format_size(self._max_bytes))
        for database in self.databases.values():
            for pages in database.pages.values():
                pages.spill()
            while database.buffered_owners:
                index_id, owners = database.buffered_owners.popitem()
                items = list(owners.items())
                database.spilled_owners.setdefault(index_id, []).extend(
                    self.file.append(msgspec.msgpack.encode(items[start : start + _OWNERS_PER_CHUNK]))
                    for start in range(0, len(items), _OWNERS_PER_CHUNK)
                )
        self._buffered_bytes = 0

    def finish(self, until: ChangePosition) -> Manifest:
        """Make the changes readable, and return the manifest that describes the state at this position.

        Its content id is zeros. It lacks the packs, the policies and the repositories, so it fits into any message.
        """
        self._spill()
        snapshot = self._snapshot
        databases = sorted(self.databases.values(), key=lambda database: database.name)
        unbuilt_indexes = [index for database in databases for index in self._list_unbuilt_indexes(database)]
        summaries = [
            DatabaseSummary(database.name, database.id, sum(records for records, _ in database.tallies.values()), 0, 0)
            for database in databases
        ]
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
