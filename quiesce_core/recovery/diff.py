"""Compares a database at a recovery point with another recovery point, or with the live database.

Records are paired by id. Versions do not count, so a recovered record equals its original. Both sides stream in the
order of their ids, so the memory does not depend on the number of records.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal, NamedTuple, get_args

from quiesce.errors import UnknownClass
from quiesce.records import RID, Record, RecordKind
from quiesce.records.point_database import PageSummary, PointDatabase
from quiesce.records.schema import Schema
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.point_queries import build_visible_definition
from quiesce.unicode import to_lower_case
from quiesce.v1 import record_pb2
from quiesce.v1.database_pb2 import Database
from quiesce_core.orientdb.compare import (
    Difference,
    Differences,
    compare_definitions,
    pair_records_by_rid,
)
from quiesce_core.orientdb.record_text import ExportedRecord
from quiesce_core.recovery.fields import compare_fields, diff_bodies

ChangeKind = Literal["added", "removed", "changed"]


@dataclass(slots=True)
class ClassCounts:
    """The records of a class without its sub-classes: how many each side has, and how many differ.

    A record cluster without a class has the name `cluster:ID`.
    """

    name: str
    before: int = 0
    after: int = 0
    added: int = 0
    removed: int = 0
    changed: int = 0

    @property
    def differences(self) -> int:
        """The number of records that differ."""
        return self.added + self.removed + self.changed


class RecordDifference(NamedTuple):
    """A record that differs. It is None on the side that lacks it."""

    change: ChangeKind
    rid: RID
    class_name: str
    before: ExportedRecord | None
    after: ExportedRecord | None

    def list_fields(self) -> list[Difference]:
        """Return the fields that differ. For an added or removed record, these are all its fields."""
        if self.before and self.after:
            return list(diff_bodies(self.before, self.after))
        [record] = filter(None, (self.before, self.after))
        if record.kind != record_pb2.RECORD_KIND_DOCUMENT:
            size = f"{len(record.body)} bytes"
            return [Difference("record", record.rid, "value", *((size, None) if self.before else (None, size)))]
        empty = record._replace(body=b"{}")
        return [field for field in diff_bodies(self.before or empty, self.after or empty) if field.path != "@class"]


class DatabaseDiff:
    """The differences between two states of a database. Make one with `between_points` or `with_live_database`.

    Attributes:
        schema: the record clusters, classes and indexes that differ.
        counts: by class, in the order of the names. They are complete after `iter_records` has ended.
        is_same_database: both sides have the same database id. Otherwise equal record ids may be a coincidence.
    """

    @classmethod
    def between_points(cls, before: PointDatabase, after: PointDatabase, classes: Sequence[str] = ()) -> DatabaseDiff:
        """Compare two recovery points. Pages with equal digests are not read.

        Raises:
            UnknownClass: neither side has one of `classes`.
            DatabaseImporting: one side was being imported.
        """
        diff = cls(build_visible_definition(before), build_visible_definition(after), classes)
        owners_before, owners_after = diff._owners
        equal_pages = {
            page
            for page in set(before.list_pages()).intersection(after.list_pages())
            if owners_before.get(page.cluster) == owners_after.get(page.cluster)
        }
        diff._sides = _read_point(before, owners_before, equal_pages), _read_point(after, owners_after, equal_pages)
        return diff

    @classmethod
    def with_live_database(
        cls, before: PointDatabase, view: DatabaseView | None, classes: Sequence[str] = ()
    ) -> DatabaseDiff:
        """Compare a recovery point with a view of the cluster. None: the cluster has no such database.

        It reads all records of both sides, and raises the errors of `between_points`.
        """
        diff = cls(build_visible_definition(before), Database() if view is None else view.schema.definition, classes)
        owners_before, owners_after = diff._owners
        diff._sides = _read_point(before, owners_before), iter(()) if view is None else _read_view(view, owners_after)
        return diff

    def __init__(self, before: Database, after: Database, classes: Sequence[str]) -> None:
        if classes:
            before, after = _select_classes((Schema(before), Schema(after)), classes)
        self.is_same_database = before.id == after.id
        self.schema = _compare_schemas(before, after)
        self._owners = _name_cluster_owners(before), _name_cluster_owners(after)
        names = {name for owners in self._owners for name in owners.values()}
        self.counts = {name: ClassCounts(name) for name in sorted(names, key=lambda name: (to_lower_case(name), name))}
        for cluster in before.clusters:
            self.counts[self._owners[0][cluster.id]].before += cluster.records
        for cluster in after.clusters:
            self.counts[self._owners[1][cluster.id]].after += cluster.records
        self._sides: tuple[Iterator[ExportedRecord], Iterator[ExportedRecord]] = iter(()), iter(())

    @property
    def total(self) -> int:
        """The number of differences in the schema, and of the records that were found to differ so far."""
        return len(self.schema) + sum(counts.differences for counts in self.counts.values())

    def iter_records(self) -> Iterator[RecordDifference]:
        """Yield the records that differ in the order of their ids, and count them. Call it once."""
        owners_before, owners_after = self._owners
        for before, after in pair_records_by_rid(*self._sides):
            # A record cluster with the same id and another class has unrelated records.
            if before and after and (name := owners_before[before.cluster]) == owners_after[after.cluster]:
                if _has_other_content(before, after):
                    self.counts[name].changed += 1
                    yield RecordDifference("changed", RID(*before[:2]), name, before, after)
                continue
            if before:
                self.counts[name := owners_before[before.cluster]].removed += 1
                yield RecordDifference("removed", RID(*before[:2]), name, before, None)
            if after:
                self.counts[name := owners_after[after.cluster]].added += 1
                yield RecordDifference("added", RID(*after[:2]), name, None, after)

    def summarize(self) -> dict[str, Any]:
        """Return the counts and the changes of the schema as JSON. Classes without records are left out."""
        classes = [counts for counts in self.counts.values() if counts.before or counts.after]
        return {
            "equal": not self.total,
            **{change: sum(getattr(counts, change) for counts in classes) for change in get_args(ChangeKind)},
            "unchanged": sum(counts.before - counts.removed - counts.changed for counts in classes),
            "classes": list(map(asdict, classes)),
            "schema": [
                {
                    "change": classify_difference(change),
                    "what": change.kind,
                    "name": change.name,
                    **field_to_json(change),
                }
                for change in self.schema
            ],
        }


def field_to_json(difference: Difference) -> dict[str, str | None]:
    """Return the path of a value, and both of its texts. None: that side has no such value."""
    return {"path": difference.path, "before": difference.left, "after": difference.right}


def classify_difference(difference: Difference) -> ChangeKind:
    """Return what has happened to the definition that a difference of the schema names."""
    return "changed" if difference.path else "added" if difference.left is None else "removed"


def _read_point(
    database: PointDatabase, owners: Mapping[int, str], skipped: Iterable[PageSummary] = ()
) -> Iterator[ExportedRecord]:
    skipped = set(skipped)
    pages = [page for page in database.list_pages() if page.cluster in owners and page not in skipped]
    for batch in database.read_pages(pages):
        for record in batch:
            yield ExportedRecord(record.cluster, record.position, record.version, record.kind, record.body, 0)


def _read_view(view: DatabaseView, owners: Mapping[int, str]) -> Iterator[ExportedRecord]:
    clusters = (cluster for cluster in view.schema.definition.clusters if cluster.records and cluster.id in owners)
    for cluster_id in sorted(cluster.id for cluster in clusters):
        for batch in view.scan(cluster=cluster_id):
            for record in batch:
                kind = record_pb2.RecordKind.ValueType(record.kind)
                yield ExportedRecord(*record.rid, record.version, kind, record.body, 0)


def _has_other_content(before: ExportedRecord, after: ExportedRecord) -> bool:
    if before.kind != after.kind or before.body == after.body:
        return before.kind != after.kind
    old, new = (Record(RID(*side[:2]), 0, RecordKind(side.kind), side.body) for side in (before, after))
    return any(compare_fields(old, new))


def _name_cluster_owners(database: Database) -> dict[int, str]:
    classes = Schema(database).owners
    return {
        cluster.id: classes[cluster.id].name if cluster.id in classes else f"cluster:{cluster.id}"
        for cluster in database.clusters
    }


def _select_classes(schemas: Sequence[Schema], classes: Sequence[str]) -> list[Database]:
    """Return the definitions, reduced to some classes and to those that are their sub-classes on any side."""
    selected: set[str] = set()
    for name in classes:
        if not (names := {subclass for schema in schemas for subclass in schema.get_subclass_names(name)}):
            raise UnknownClass(class_name=name, database=schemas[0].name)
        selected |= names
    reduced = []
    for database in (schema.definition for schema in schemas):
        definitions = [definition for definition in database.classes if to_lower_case(definition.name) in selected]
        cluster_ids = {cluster_id for definition in definitions for cluster_id in definition.cluster_ids}
        clusters = [cluster for cluster in database.clusters if cluster.id in cluster_ids]
        indexes = [index for index in database.indexes if to_lower_case(index.class_name) in selected]
        reduced.append(Database(id=database.id, classes=definitions, clusters=clusters, indexes=indexes))
    return reduced


def _compare_schemas(before: Database, after: Database) -> list[Difference]:
    """Return the differences, without the record clusters that have come or gone with their class."""
    differences: list[Difference] = []
    compare_definitions(Differences(on_difference=differences.append), before, after)
    lone_classes = {change.name for change in differences if change.kind == "class" and not change.path}
    implied_clusters = {
        cluster.name
        for database in (before, after)
        for owners in [_name_cluster_owners(database)]
        for cluster in database.clusters
        if owners[cluster.id] in lone_classes
    }
    return [change for change in differences if change.kind != "cluster" or change.name not in implied_clusters]
