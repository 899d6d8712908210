"""Compares a database at a recovery point with another recovery point, or with the live database.

Records are paired by id. Versions do not count, so a recovered record equals its original. Both sides stream in the
order of their ids, so the memory does not depend on the number of records.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import chain
from operator import attrgetter
from typing import Any, Literal, NamedTuple, get_args

from quiesce.errors import UnknownClass
from quiesce.records import RID, RawRecord, RecordKind
from quiesce.records.schema import Schema
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.point_queries import PointView
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import Database
from quiesce_core.records.differences import Difference, diff_schemas, pair_records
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
    before: RawRecord | None
    after: RawRecord | None

    def list_fields(self) -> list[Difference]:
        """Return the fields that differ. For an added or removed record, these are all its fields."""
        rid = str(self.rid)
        sides = (self.before, self.after)
        kinds = [side.kind for side in sides if side]
        if len(set(kinds)) > 1:
            return [Difference("record", rid, "@type", *(kind.name.lower() for kind in kinds))]
        if RecordKind.BLOB in kinds:
            return [
                Difference("record", rid, "value", *(f"{len(side.body)} bytes" if side else None for side in sides))
            ]
        before, after = (side.body if side else b"{}" for side in sides)
        return [field for field in diff_bodies(before, after, rid) if all(sides) or field.path != "@class"]


class DatabaseDiff:
    """The differences between two states of a database.

    Attributes:
        schema: the record clusters, classes and indexes that differ.
        counts: by class, in the order of the names. They are complete after `iter_records` has ended.
        is_same_database: both sides have the same database id. Otherwise equal record ids may be a coincidence.
    """

    def __init__(self, old_view: DatabaseView, new_view: DatabaseView | None, classes: Sequence[str] = ()) -> None:
        """Compare two views. `new_view` is None if the cluster has no such database.

        Raises:
            UnknownClass: neither side has one of `classes`.
        """
        self._views = old_view, new_view
        before, after = (Database() if view is None else view.schema.definition for view in self._views)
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

    @property
    def total(self) -> int:
        """The number of differences in the schema, and of the records that were found to differ so far."""
        return len(self.schema) + sum(counts.differences for counts in self.counts.values())

    def iter_records(self) -> Iterator[RecordDifference]:
        """Yield the records that differ in the order of their ids, and count them. Call it once."""
        owners_before, owners_after = self._owners
        old_records, new_records = map(chain.from_iterable, self._read_sides())
        for before, after in pair_records(old_records, new_records, attrgetter("rid")):
            # A record cluster with the same id and another class has unrelated records.
            if before and after and (name := owners_before[before.rid.cluster]) == owners_after[after.rid.cluster]:
                if before.kind != after.kind or any(compare_fields(before, after)):
                    self.counts[name].changed += 1
                    yield RecordDifference("changed", before.rid, name, before, after)
                continue
            if before:
                self.counts[name := owners_before[before.rid.cluster]].removed += 1
                yield RecordDifference("removed", before.rid, name, before, None)
            if after:
                self.counts[name := owners_after[after.rid.cluster]].added += 1
                yield RecordDifference("added", after.rid, name, None, after)

    def _read_sides(self) -> tuple[Iterable[list[RawRecord]], Iterable[list[RawRecord]]]:
        """Return the records to compare. Pages that are equal in two recovery points are not read."""
        (old, new), (old_owners, new_owners) = self._views, self._owners
        if not (isinstance(old, PointView) and isinstance(new, PointView)):
            return old.scan_clusters(old_owners), () if new is None else new.scan_clusters(new_owners)
        shared_pages = set(old.list_pages()).intersection(new.list_pages())
        skipped = {page for page in shared_pages if old_owners.get(page.cluster) == new_owners.get(page.cluster)}
        return (
            old.read_pages(page for page in old.list_pages() if page.cluster in old_owners and page not in skipped),
            new.read_pages(page for page in new.list_pages() if page.cluster in new_owners and page not in skipped),
        )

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
    differences = list(diff_schemas(before, after))
    lone_classes = {change.name for change in differences if change.kind == "class" and not change.path}
    implied_clusters = {
        cluster.name
        for database in (before, after)
        for owners in [_name_cluster_owners(database)]
        for cluster in database.clusters
        if owners[cluster.id] in lone_classes
    }
    return [change for change in differences if change.kind != "cluster" or change.name not in implied_clusters]
