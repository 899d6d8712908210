"""Finds the record that each key of a DICTIONARY index points to (its owner) at a recovery point.

A rebuilt index gives each key to the highest record id that contains it. There are three sources of corrections: the
snapshot's owner pages, the owners that writes and index builds have logged, and schema changes that move record
clusters into or out of the index. Those schema changes log no keys, so this module repeats what the nodes did.
See docs/formats/archive.md, "Owners of DICTIONARY keys".
"""

from bisect import bisect_left
from collections.abc import Iterator, Set
from itertools import chain
from operator import attrgetter

from quiesce.indexing import build_index_entries, plan_index
from quiesce.records.schema import Schema
from quiesce.v1.databases_pb2 import IndexDefinition
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT
from quiesce_core.repository.snapshots.changed_pages import Extent
from quiesce_core.repository.snapshots.pack_reads import Segment
from quiesce_core.repository.snapshots.point_pages import PointPage, join_record_pages
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.snapshots.replay import ClusterMove, ReplayedDatabase
from quiesce_core.schema.bodies import make_field_reader
from quiesce_core.snapshot.pages import (
    DATABASE_PAGE,
    OWNER_PAGE_BITS,
    STORED_HEADER,
    KeyOwner,
    SegmentRow,
    get_first_owner_page,
)

type _Rid = tuple[int, int]
_get_page = attrgetter("cluster", "page")


def read_key_owners(point: RecoveryPoint, database: str, index: IndexDefinition) -> Iterator[list[KeyOwner]]:
    """Yield the owners that may differ from those of a rebuilt index. Later lists override earlier ones.

    Raises:
        DamagedObject, ChangesDoNotFit: the snapshot or the changes cannot be read.
    """
    changed = point.find_changes(database)
    if changed is None:
        return _read_owner_pages(point, point.list_snapshot_rows(database), index.id)
    return _OwnerReplay(point, changed, index).read_owners()


def _read_owner_pages(point: RecoveryPoint, rows: list[SegmentRow], index_id: int) -> Iterator[list[KeyOwner]]:
    for is_building in (False, True):
        first = get_first_owner_page(index_id, is_building=is_building)
        # Page 0 is the database's definition.
        start = bisect_left(rows, (DATABASE_PAGE, max(first, 1)), key=_get_page)
        end = bisect_left(rows, (DATABASE_PAGE, first + (1 << OWNER_PAGE_BITS)), key=_get_page)
        if start < end:
            yield from map(point.decode_key_owners, point.read_segments(rows[start:end]))


class _OwnerReplay:
    """Replays the history of one index in a database that changed after the snapshot."""

    def __init__(self, point: RecoveryPoint, changed: ReplayedDatabase, index: IndexDefinition) -> None:
        self._point = point
        self._changed = changed
        self._index = index
        self._plan = plan_index(changed.id, index)
        self._field_positions = {name: position for position, name in enumerate(dict.fromkeys(self._plan.names))}
        self._read_fields = make_field_reader(list(self._field_positions))
        self._snapshot_rows = point.list_table_rows(changed.snapshot_name)
        # The batches of owners that the replay has passed, in the temporary file.
        self._batches: list[Extent] = []

    def read_owners(self) -> Iterator[list[KeyOwner]]:
        """Repeat each move of record clusters, and then yield all owners."""
        for event in self._changed.owner_events.get(self._index.id, ()):
            if isinstance(event, ClusterMove):
                self._batches += self._changed.spill_owners(self._repeat_move(event))
            else:
                self._batches.append(event)
        yield from self._read_passed_owners()

    def _read_passed_owners(self) -> Iterator[list[KeyOwner]]:
        yield from _read_owner_pages(self._point, self._snapshot_rows, self._index.id)
        yield from map(self._changed.read_owners, self._batches)

    def _repeat_move(self, move: ClusterMove) -> dict[bytes, _Rid | None]:
        """Return the owners that a schema change has set, by the rule of the node's `migrate_data_to_schema`."""
        before = move.before
        if before is None:
            definition = self._point.read_snapshot_definition(self._changed.snapshot_name)
            if self._index.id >= definition.allocation.next_index:
                return {}  # This schema change has created the index.
            before = move.filled.intersection(Schema(definition).list_cluster_ids(self._index.class_name))
        orphaned_keys = self._find_keys_owned_by(move, leaving=before - move.after, staying=before & move.after)
        owners: dict[bytes, _Rid | None] = dict.fromkeys(orphaned_keys)
        # The records that join the index take over their keys, in id order.
        owners.update(self._read_keys(move, move.after - before))
        return owners

    def _find_keys_owned_by(self, move: ClusterMove, leaving: Set[int], staying: Set[int]) -> list[bytes]:
        """Return the keys whose owner was in one of the `leaving` record clusters just before a move."""
        highest_rids = dict(self._read_keys(move, leaving))
        if not highest_rids:
            return []
        passed_owners = chain.from_iterable(self._read_passed_owners())
        known_owners = {key: rid for key, rid in passed_owners if key in highest_rids}
        if len(known_owners) < len(highest_rids):
            # Each other key belonged to its highest record id, which may be in a record cluster that stays.
            for key, rid in self._read_keys(move, {cluster for cluster in staying if cluster > min(leaving)}):
                if key in highest_rids:
                    highest_rids[key] = max(highest_rids[key], rid)
        owners = highest_rids | known_owners
        return [key for key, rid in owners.items() if rid is not None and rid[0] in leaving]

    def _read_keys(self, move: ClusterMove, clusters: Set[int]) -> Iterator[tuple[bytes, _Rid]]:
        """Yield the keys that the records of some record clusters had just before a move, in id order."""
        snapshot_clusters = clusters - move.dropped_earlier
        rows = [row for row in self._snapshot_rows if row.cluster in snapshot_clusters]
        changes = {page: change for page, change in move.changed_pages.items() if page[0] in clusters}
        segments = self._point.read_segments(rows)
        for page in join_record_pages(self._changed.id, rows, changes):
            yield from self._list_page_keys(page, segments)
            self._point.on_progress()

    def _list_page_keys(self, page: PointPage, segments: Iterator[Segment]) -> list[tuple[bytes, _Rid]]:
        page_keys: list[tuple[bytes, _Rid]] = []

        def add_keys(row: SegmentRow, raw: bytes) -> None:
            for position, value in self._point.decode_records(Segment(row, b"", raw)):
                _, kind = STORED_HEADER.unpack_from(value)
                if kind == RECORD_KIND_DOCUMENT:
                    _, values = self._read_fields(value[STORED_HEADER.size :])
                    entries = build_index_entries(self._plan, values, self._field_positions, b"", "the archive")
                    rid = page.cluster, int.from_bytes(position)
                    page_keys.extend((entry.removeprefix(self._plan.prefix), rid) for entry in entries)

        page.visit_segments(segments, add_keys, self._point.snapshot.snapshot_id)
        return page_keys
