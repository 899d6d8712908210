"""Finds the writes after a snapshot that a recovery would lose, and the statement before which they still existed.

A *write* inserts or updates a record. It is no write if a vertex loses links because an edge or a neighbour is deleted,
or if an undo or an earlier recovery has put back a record that this recovery puts back too.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum

from quiesce.errors import QuiesceError
from quiesce.records import RID
from quiesce.records.changes import LINK_CHANGE_KIND, ChangePosition
from quiesce.records.point_database import PageSummary, PointDatabase
from quiesce.records.schema import Schema
from quiesce.sql.execution import run_query
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.point_queries import PointView
from quiesce.v1.changes_pb2 import Change, ClusterChange
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import Record, RecordKind
from quiesce.v1.recovery_job_pb2 import ON_CONFLICT_OVERWRITE, RecoverRequest
from quiesce_core.recovery.hidden import is_hidden_name
from quiesce_core.recovery.undo_ids import is_job_statement, is_recovery
from quiesce_core.snapshot.pages import PAGE_POSITIONS

DELETED_KIND = 0


class RecordIdSet:
    """A set of record ids with one bit for each, because a busy day writes many millions of records."""

    def __init__(self) -> None:
        # By record cluster and page number.
        self._masks: dict[int, dict[int, int]] = {}

    def __iter__(self) -> Iterator[RID]:
        return (RID(cluster, position) for cluster in self._masks for position in self.list_positions(cluster))

    def __bool__(self) -> bool:
        return any(self._masks.values())

    def list_clusters(self) -> set[int]:
        """Return the record clusters that have ids in the set."""
        return {cluster for cluster, masks in self._masks.items() if masks}

    def list_positions(self, cluster: int) -> Iterator[int]:
        """Yield the positions in one record cluster."""
        for page, mask in self._masks.get(cluster, {}).items():
            yield from (page * PAGE_POSITIONS + bit for bit in range(mask.bit_length()) if mask >> bit & 1)

    def contains(self, cluster: int, position: int) -> bool:
        """Return whether the set contains a record id."""
        page, bit = divmod(position, PAGE_POSITIONS)
        return cluster in self._masks and bool(self._masks[cluster].get(page, 0) >> bit & 1)

    def add(self, cluster: int, positions: Iterable[int]) -> int:
        """Add positions of one record cluster, and return how many were given."""
        masks = self._masks.setdefault(cluster, {})
        count = 0
        for position in positions:
            page, bit = divmod(position, PAGE_POSITIONS)
            masks[page] = masks.get(page, 0) | 1 << bit
            count += 1
        return count

    def discard(self, cluster: int, positions: Iterable[int]) -> None:
        """Remove positions of one record cluster, if they are present."""
        if masks := self._masks.get(cluster):
            for position in positions:
                page, bit = divmod(position, PAGE_POSITIONS)
                if mask := masks.pop(page, 0) & ~(1 << bit):
                    masks[page] = mask


class _Rows:
    """The positions that a change touched in one record cluster, by what happened to them."""

    def __init__(self, columns: ClusterChange) -> None:
        self.created: list[int] = []
        self.updated: list[int] = []
        self.relinked: list[int] = []
        self.deleted: list[int] = []
        for position, kind, is_created in zip(columns.positions, columns.kinds, columns.created, strict=True):
            if kind == DELETED_KIND:
                self.deleted.append(position)
            elif kind == LINK_CHANGE_KIND:
                self.relinked.append(position)
            else:
                (self.created if is_created else self.updated).append(position)


def _deletes_records(change: Change) -> bool:
    return any(DELETED_KIND in columns.kinds for columns in change.clusters)


class Harm(IntEnum):
    """What a statement did to the selected data, from the least to the most likely reason for a recovery."""

    ADDED = 0
    DESTROYED = 1
    DROPPED = 2


@dataclass(slots=True)
class Suspect:
    """A statement that may be the mistake, and how many records it harmed."""

    statement_id: int
    position: ChangePosition
    time_ms: int
    harm: Harm
    records: int = 0


class Suspects:
    """Chooses the statement that an error suggests for `--before`: the most harmful one, or the latest among equals.

    Deletions without a write in between count together, under the first one. So the suggestion is also right if a
    script deleted records one by one, or dropped the subclasses before their class.
    """

    def __init__(self) -> None:
        self.chosen: Suspect | None = None
        self._is_chosen_corrected = False
        self._deletions: Suspect | None = None
        # The records that each unfinished statement has written so far.
        self._unfinished: Counter[int] = Counter()

    def add_deletion(self, change: Change, records: int, harm: Harm = Harm.DESTROYED) -> None:
        """Count records that a change deleted or dropped."""
        self._deletions = self._deletions or _build_suspect(change, harm)
        self._deletions.harm = max(self._deletions.harm, harm)
        self._deletions.records += records
        if self._deletions.records or harm is Harm.DROPPED:
            self._consider(self._deletions)

    def add_write(self, change: Change, *, replaced: int, added: int = 0) -> None:
        """Count records that a change wrote. Pass 0 for those that cannot be the reason for the recovery."""
        self._deletions = None
        replaced += self._unfinished.pop(change.statement_id, 0)
        if change.statement_continues:
            self._unfinished[change.statement_id] = replaced
        if replaced or added:
            self._consider(_build_suspect(change, Harm.DESTROYED if replaced else Harm.ADDED, replaced or added))

    def mark_corrected(self) -> None:
        """Prefer any later statement, because an undo or a recovery has dealt with the mistakes so far."""
        self._is_chosen_corrected = True
        self._deletions = None

    def _consider(self, suspect: Suspect) -> None:
        rival = None if self._is_chosen_corrected else self.chosen
        if rival is None or (suspect.harm, suspect.records) >= (rival.harm, rival.records):
            self.chosen = suspect
            self._is_chosen_corrected = False


def _build_suspect(change: Change, harm: Harm, records: int = 0) -> Suspect:
    return Suspect(change.statement_id, ChangePosition.from_message(change.position), change.time_ms, harm, records)


class DatabaseLosses:
    """Finds out whether a database was written. It follows the name, because that is what the recovery takes over."""

    def __init__(self, definition: Database) -> None:
        self.has_writes = False
        self.suspects = Suspects()
        self._name = definition.name
        self._record_counts = {cluster.id: cluster.records for cluster in definition.clusters}

    def visit(self, change: Change) -> None:
        """Process the next change."""
        if change.hidden or change.database != self._name:
            return
        if change.HasField("schema"):
            self._visit_schema_change(change)
            return
        visible = [columns for columns in change.clusters if not columns.hidden]
        self._record_counts.update((columns.cluster, columns.records) for columns in visible)
        rows = list(map(_Rows, visible))
        deleted = sum(len(row.deleted) for row in rows)
        updated = sum(len(row.updated) for row in rows)
        added = sum(len(row.created) + (0 if deleted else len(row.relinked)) for row in rows)
        if deleted:
            self.suspects.add_deletion(change, deleted)
        if updated or added:
            self.has_writes = True
            self.suspects.add_write(change, replaced=updated, added=added)

    def _visit_schema_change(self, change: Change) -> None:
        schema = change.schema
        counts_before = self._record_counts
        self._record_counts = {cluster.id: cluster.records for cluster in schema.definition.clusters}
        if schema.dropped:
            self.suspects.add_deletion(change, sum(counts_before.values()), Harm.DROPPED)
        elif schema.dropped_clusters:
            self.suspects.add_deletion(change, sum(counts_before.get(id_, 0) for id_ in schema.dropped_clusters))

        if schema.published and is_hidden_name(schema.former_name):
            self.suspects.mark_corrected()
            return
        published = self._record_counts if schema.published else schema.published_clusters
        if imported := sum(self._record_counts[cluster] for cluster in published):
            self.has_writes = True
            self.suspects.add_write(change, replaced=0, added=imported)


class PartLosses:
    """Finds the written records in the selection of a partial recovery.

    The selection consists of `tasks`, which are the records that the recovery has read from the snapshot, and of the
    newer records that its classes and its condition would include.

    Attributes:
        tasks: the caller fills this set before the first change.
        deleted: the selected records that were written, and then deleted.
    """

    def __init__(self, source: PointDatabase, request: RecoverRequest) -> None:
        self.tasks = RecordIdSet()
        self.deleted = RecordIdSet()
        self.suspects = Suspects()
        self._database_id = source.definition.id
        self._classes = request.selection.classes
        self._overwrites = request.on_conflict == ON_CONFLICT_OVERWRITE
        self._condition = _Condition(source, request.selection.where) if request.selection.where else None
        self._closed_clusters = set(source.definition.closed_clusters)
        # These two include all record clusters, because one can join a selected class after it was written.
        self._written = RecordIdSet()
        self._with_new_fields = RecordIdSet()
        # The written records whose last version is known to fail the condition.
        self._unmatched = RecordIdSet()
        self._clusters: set[int] = set()
        self._follow_classes(source.definition)
        self._snapshot_clusters = set(self._clusters)

    def list_remaining(self) -> Iterator[RID]:
        """Yield the selected records that were written, and not seen to be deleted."""
        return (rid for rid in self._written if self._is_selected(*rid.parts) and not self.deleted.contains(*rid.parts))

    def list_overwritable(self, *, has_unread: bool) -> Iterator[RID]:
        """Yield the written records that the recovery may overwrite. A vertex would keep its newer edges."""
        if self._overwrites:
            yield from (rid for rid in self.tasks if has_unread or self._with_new_fields.contains(*rid.parts))

    def list_class_clusters(self, live: Schema) -> set[int]:
        """Return the record clusters that the selected classes had in the snapshot, or have now."""
        self._follow_classes(live.definition)
        return self._snapshot_clusters | self._clusters

    def visit(self, change: Change) -> None:
        """Process the next change."""
        if change.database_id != self._database_id:
            return
        if change.HasField("schema"):
            self._visit_schema_change(change)
            return
        rows_by_cluster = {columns.cluster: _Rows(columns) for columns in change.clusters}
        had_losses = bool(self.deleted)
        for cluster, rows in rows_by_cluster.items():
            self.deleted.discard(cluster, rows.created)
        if had_losses and not self.deleted:
            self.suspects.mark_corrected()

        for cluster, rows in rows_by_cluster.items():
            if selected := [position for position in rows.deleted if self._is_selected(cluster, position)]:
                written = (position for position in selected if self._written.contains(cluster, position))
                lost = self.deleted.add(cluster, written)
                self.suspects.add_deletion(change, lost)
        if is_job_statement(change.statement_id):
            for cluster, rows in rows_by_cluster.items():
                rows.created = [position for position in rows.created if not self.tasks.contains(cluster, position)]
                rows.relinked = []
                if is_recovery(change.statement_id):
                    rows.updated = []
        self._visit_writes(change, rows_by_cluster)

    def _visit_writes(self, change: Change, rows_by_cluster: dict[int, _Rows]) -> None:
        if self._condition is not None:
            for columns in change.clusters:
                if columns.cluster in self._clusters and columns.cluster not in change.security_clusters:
                    rows = rows_by_cluster[columns.cluster]
                    self._unmatched.add(columns.cluster, rows.created + rows.updated)
                    self._unmatched.discard(columns.cluster, self._condition.find_matches(columns))

        loses_links = _deletes_records(change)
        writes_selection = False
        overwritable = 0
        for cluster, rows in rows_by_cluster.items():
            written = rows.created + rows.updated + ([] if loses_links else rows.relinked)
            self._written.add(cluster, written)
            writes_selection |= any(self._is_selected(cluster, position) for position in written)
            if self._overwrites:
                self._with_new_fields.add(cluster, rows.created + rows.updated)
                overwritable += sum(self.tasks.contains(cluster, position) for position in rows.updated)
        if writes_selection:
            self.suspects.add_write(change, replaced=overwritable)

    def _visit_schema_change(self, change: Change) -> None:
        task_clusters = self.tasks.list_clusters()
        for cluster in change.schema.dropped_clusters:
            if cluster in self._clusters or cluster in task_clusters:
                written = self._written.list_positions(cluster)
                existing = (position for position in written if not self.deleted.contains(cluster, position))
                selected = (position for position in existing if self._is_selected(cluster, position))
                lost = self.deleted.add(cluster, selected)
                self.suspects.add_deletion(change, lost, Harm.DROPPED if lost else Harm.DESTROYED)
            self._clusters.discard(cluster)
        self._follow_classes(change.schema.definition)
        if not self._clusters.isdisjoint(change.schema.published_clusters):
            self.suspects.add_write(change, replaced=0)

    def _follow_classes(self, definition: Database) -> None:
        """Add the record clusters that the selected classes have now, even if they were renamed or have subclasses."""
        schema = Schema(definition)
        names = {*self._classes, *(schema.owners[cluster].name for cluster in self._clusters & schema.owners.keys())}
        for name in names:
            if schema.find_class(name) is not None:
                self._clusters.update(schema.list_cluster_ids(name))
        self._clusters -= self._closed_clusters
        if self._condition is not None:
            self._condition.set_definition(definition)

    def _is_selected(self, cluster: int, position: int) -> bool:
        is_in_class = cluster in self._clusters and not self._unmatched.contains(cluster, position)
        return is_in_class or self.tasks.contains(cluster, position)


class _Condition:
    """Evaluates an SQL condition on written records. It is a `PointDatabase`: the snapshot, with those records."""

    def __init__(self, snapshot: PointDatabase, text: str) -> None:
        self._snapshot = snapshot
        self._text = text
        self._records: dict[tuple[int, int], Record] = {}
        self.set_definition(snapshot.definition)

    def set_definition(self, definition: Database) -> None:
        self.definition = definition
        self._view = PointView(self)

    def find_matches(self, columns: ClusterChange) -> list[int]:
        """Return the positions of the inserted and updated records that match, or of all if that is unknown."""
        cluster = columns.cluster
        rows = zip(columns.positions, columns.versions, columns.kinds, columns.bodies, strict=True)
        self._records = {
            (cluster, position): Record(
                cluster=cluster, position=position, version=version, kind=RecordKind.ValueType(kind), body=body
            )
            for position, version, kind, body in rows
            if kind not in (DELETED_KIND, LINK_CHANGE_KIND)
        }
        if not self._records:
            return []
        ids = ", ".join(str(RID(*rid)) for rid in self._records)
        try:
            # The newline terminates a trailing comment in the condition.
            matches = run_query(self._view, parse_statement(f"SELECT FROM [{ids}] WHERE {self._text}\n"))
            return [row.rid.position for row in matches if row.rid is not None]
        except QuiesceError:
            return [position for _, position in self._records]

    def list_pages(self) -> Sequence[PageSummary]:
        return self._snapshot.list_pages()

    def read_pages(self, pages: Iterable[PageSummary]) -> Iterator[list[Record]]:
        return self._snapshot.read_pages(pages)

    def get_records(self, ids: Iterable[tuple[int, int]]) -> list[Record]:
        ids = list(ids)
        older = self._snapshot.get_records(rid for rid in ids if rid not in self._records)
        records = {(record.cluster, record.position): record for record in older}
        return [record for rid in ids if (record := self._records.get(rid) or records.get(rid)) is not None]
