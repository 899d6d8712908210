"""Finds out whether unreadable changes may have written a selection, by comparing the snapshot with the live data.

A record that still exists shows by itself whether it was written. A deleted one does not, unless its deletion was read:
either no gap precedes the deletion, or the deleted version is still the snapshot's. A drop records no versions.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator

from quiesce.limits import GET_IDS
from quiesce.records import RID
from quiesce.records.changes import LINK_CHANGE_KIND
from quiesce.records.point_database import PointDatabase
from quiesce.v1.changes_pb2 import Change, ClusterChange
from quiesce.v1.databases_pb2 import Database
from quiesce_core.recovery.latest.losses import DELETED_KIND, RecordIdSet
from quiesce_core.recovery.worksheet import batch_items
from quiesce_core.recovery.writer import LiveDatabase

# Record ids, each with its body in the snapshot, or with None if that is not needed or does not exist.
type _Bodies = dict[RID, bytes | None]


class UnreadWrites:
    """Collects what the readable changes prove. `cause` says why changes are unreadable, and is empty if none are."""

    def __init__(self, source: PointDatabase, snapshot_index: int, report_progress: Callable[[], None]) -> None:
        self.cause = ""
        self._source = source
        self._report_progress = report_progress
        self._next_positions = {cluster.id: cluster.next_position for cluster in source.definition.clusters}
        self._last_schema_index = snapshot_index
        # The record clusters that were dropped before the first gap, and those that were dropped at any time.
        self._dropped_early = set(source.definition.allocation.dropped_clusters) - self._next_positions.keys()
        self._dropped: set[int] = set()
        # The records that no gap has changed: those that were deleted, and those that were seen after the last gap.
        self._deleted = RecordIdSet()
        self._verified = RecordIdSet()

    def add_gap(self, cause: str) -> None:
        """Note that the next changes are unreadable."""
        self.cause = self.cause or cause
        self._verified = RecordIdSet()

    def visit(self, change: Change) -> None:
        """Process the next change."""
        if change.database_id != self._source.definition.id:
            return
        if change.HasField("schema"):
            self._last_schema_index = change.position.index
            self._dropped.update(change.schema.definition.allocation.dropped_clusters)
            if not self.cause:
                self._dropped_early.update(self._next_positions if change.schema.dropped else ())
                self._dropped_early.update(change.schema.dropped_clusters)
        for columns in change.clusters:
            cluster = columns.cluster
            deleted = [row for row, kind in zip(columns.positions, columns.kinds, strict=True) if kind == DELETED_KIND]
            if self.cause and cluster not in self._source.definition.closed_clusters:
                self._verified.add(cluster, self._list_snapshot_versions(columns))
                deleted = [position for position in deleted if self._verified.contains(cluster, position)]
            self._deleted.discard(cluster, columns.positions)
            self._deleted.add(cluster, deleted)

    def _list_snapshot_versions(self, columns: ClusterChange) -> list[int]:
        """Return the deleted and relinked records that still had the snapshot's version before a change."""
        previous_versions = {
            position: version if kind == DELETED_KIND else version - 1
            for position, version, kind in zip(columns.positions, columns.versions, columns.kinds, strict=True)
            if kind in (DELETED_KIND, LINK_CHANGE_KIND)
        }
        records = self._source.get_records((columns.cluster, position) for position in previous_versions)
        return [record.position for record in records if record.version == previous_versions[record.position]]

    async def may_affect_database(self, live: LiveDatabase | None) -> bool:
        """Return whether unreadable changes may have inserted or updated any record."""
        if live is None:
            return not self._dropped_early.issuperset(self._next_positions)
        definitions = (self._source.definition, live.schema.definition)
        clusters = {cluster.id for database in definitions for cluster in database.clusters if not cluster.importing}
        return await self._may_affect_clusters(live, clusters, replaces=True)

    async def may_affect_part(self, live: LiveDatabase, clusters: Collection[int], ids: Iterable[RID]) -> bool:
        """Return whether unreadable changes may have written a deleted record that is in `clusters` or in `ids`."""
        if clusters and await self._may_affect_clusters(live, clusters, replaces=False):
            return True
        other_ids = (rid for rid in ids if rid.cluster not in clusters and rid.cluster not in self._dropped_early)
        return await self._has_differences(live, _batch_ids(other_ids), replaces=False)

    async def _may_affect_clusters(self, live: LiveDatabase, clusters: Collection[int], *, replaces: bool) -> bool:
        definition = live.schema.definition
        clusters = set(clusters) - self._dropped_early
        # A subclass may have been created, written and dropped.
        has_unread_schema = definition.changed_at > self._last_schema_index
        has_unknown_drop = bool(self._dropped - self._dropped_early - self._next_positions.keys())
        if has_unread_schema or has_unknown_drop or not clusters <= live.schema.clusters.keys():
            return True
        return await self._has_differences(live, self._read_bodies(definition, clusters), replaces=replaces)

    def _read_bodies(self, live: Database, clusters: Collection[int]) -> Iterator[_Bodies]:
        """Yield all ids that these record clusters have assigned since the snapshot, and then its records."""
        for cluster in live.clusters:
            if cluster.id in clusters:
                positions = range(self._next_positions.get(cluster.id, 0), cluster.next_position)
                yield from _batch_ids(RID(cluster.id, position) for position in positions)
        for records in self._source.read_pages(page for page in self._source.list_pages() if page.cluster in clusters):
            yield {RID(record.cluster, record.position): record.body for record in records}

    async def _has_differences(self, live: LiveDatabase, batches: Iterator[_Bodies], *, replaces: bool) -> bool:
        """Look for a record whose deletion is unexplained or, with `replaces`, whose content is."""
        while bodies := await asyncio.to_thread(next, batches, None):
            self._report_progress()
            async for records in live.read_records(bodies):
                for rid, record in records.items():
                    if bodies.pop(rid) != record.body and replaces and not self._verified.contains(*rid.parts):
                        return True
            if not all(self._deleted.contains(*rid.parts) for rid in bodies):
                return True
        return False


def _batch_ids(ids: Iterable[RID]) -> Iterator[_Bodies]:
    return map(dict.fromkeys, batch_items(ids, max_count=GET_IDS))
