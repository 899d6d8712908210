"""Compares a database at a recovery point with another recovery point, or with the live database.

It serves `quiesce snapshots diff` and the web server. Records are matched by id. Versions are ignored, so that a
recovered record equals its original. Both sides are streamed in id order, so memory use does not depend on the
number of records.

Two recovery points are compared only in the pages that differ. `open_current_state` therefore prefers the end of the
archive to the live database, which can only be read as a whole.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC
from itertools import chain
from operator import attrgetter
from typing import Any, Literal, NamedTuple, get_args

import msgspec

from quiesce.client.coordinator.snapshot_records import ServedDatabase
from quiesce.errors import (
    ArchiveNotCurrent,
    InvalidDocument,
    InvalidRequest,
    QuiesceError,
    SecurityClassClosed,
    UnknownClass,
    UnknownDatabase,
)
from quiesce.records import RID, RawRecord, RecordKind
from quiesce.records.recovery_target import format_point
from quiesce.records.schema import Schema
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.point_queries import PointView
from quiesce.sql.rows import RecordRow
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.recovery_target_pb2 import ResolvedTarget
from quiesce_core.records.differences import Difference, PathKeys, diff_schemas, format_path, pair_records
from quiesce_core.records.display import MISSING, ChangeTexts, format_change
from quiesce_core.recovery.fields import diff_bodies, list_different_fields
from quiesce_core.schema.security import list_withheld_classes

ChangeKind = Literal["added", "removed", "changed"]


@dataclass(slots=True)
class ClassCounts:
    """The record counts of one class, excluding its sub-classes: the total on each side, and the differences.

    A record cluster without a class is listed under the name `cluster:ID`.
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
    """A record that differs. `before` is None for an added record, and `after` is None for a removed one."""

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
            old_kind, new_kind = (kind.name.lower() for kind in kinds)
            return [Difference("record", rid, "@type", old_kind, new_kind)]
        if RecordKind.BLOB in kinds:
            old_size, new_size = (f"{len(side.body)} bytes" if side else None for side in sides)
            return [Difference("record", rid, "value", old_size, new_size, keys=("value",))]
        before, after = (side.body if side else b"{}" for side in sides)
        return [field for field in diff_bodies(before, after, rid) if all(sides) or field.path != "@class"]

    def format_fields(self, schema: Schema) -> list[tuple[str, ChangeTexts]]:
        """Return the paths and values of `list_fields` for people, with times in the time zone of `schema`."""
        differences = self.list_fields()
        try:
            sides = (self.before, self.after)
            old, new = (RecordRow.from_record(side, UTC).document if side else {} for side in sides)
            return list(_format_differences(differences, old, new, schema))
        except InvalidDocument, InvalidRequest:
            # The console cannot show this record, but the other records must still be compared.
            return [(difference.path, _get_json_texts(difference)) for difference in differences]


def _format_differences(
    differences: list[Difference], old: Any, new: Any, schema: Schema
) -> Iterator[tuple[str, ChangeTexts]]:
    """Look up each difference in the decoded documents, and yield its path and its formatted values."""
    located = {}
    for difference in differences:
        keys, old_value, new_value = _find_values(difference.keys, old, new)
        if not keys or (old_value is MISSING and new_value is MISSING):
            # What differs is not a field, such as the kind of the record.
            yield difference.path, _get_json_texts(difference)
        else:
            located[keys] = old_value, new_value
    # If the items of a collection are listed, their types need no line of their own.
    containers = {keys[:length] for keys in located for length in range(len(keys))}
    for keys in sorted(located.keys() - containers):
        old_value, new_value = located[keys]
        yield format_path(keys), format_change(old_value, new_value, schema)


def _find_values(keys: PathKeys, old: Any, new: Any) -> tuple[PathKeys, Any, Any]:
    """Follow a path in two documents. Stop early at a set, because its items have no index once it is decoded."""
    for depth, key in enumerate(keys):
        if isinstance(old, dict) and isinstance(new, dict):
            old = old.get(key, MISSING)
            new = new.get(key, MISSING)
        elif isinstance(old, list) and isinstance(new, list) and isinstance(key, int):
            old = old[key]
            new = new[key]
        else:
            return keys[:depth], old, new
    return keys, old, new


def _get_json_texts(difference: Difference) -> ChangeTexts:
    return ChangeTexts(difference.left or "", difference.right or "")


def format_schema_values(difference: Difference) -> ChangeTexts:
    """Return the two values of a schema difference for people."""
    old, new = (msgspec.json.decode(text) if text else MISSING for text in _get_json_texts(difference))
    # A definition contains no times, so it needs no time zone.
    return format_change(old, new, Schema(Database()))


@dataclass(frozen=True, slots=True)
class CurrentState:
    """The current state of a database, and how it is read."""

    # None if the cluster has no such database.
    view: DatabaseView | None
    # The end of the archive, or None if `view` reads the live database.
    point: ResolvedTarget | None = None
    # Why the archive is not used, as a clause. Empty if it is used, or if the caller did not want it.
    obstacle: str = ""

    def describe_method(self) -> str:
        """Return a sentence that tells the user what is compared."""
        if self.point is not None:
            return f"Comparing only what changed, up to the end of the archive at {format_point(self.point)}."
        cause = f", because {self.obstacle.rstrip('.')}" if self.obstacle else ""
        return f"Comparing all records with the live database{cause}."


def open_current_state(
    open_archived: Callable[[], ServedDatabase] | None, open_live: Callable[[], DatabaseView]
) -> CurrentState:
    """Open the current state of a database through the archive if possible, and otherwise on the nodes.

    Both contain every write that was acknowledged before this call. Pass None to leave the archive out.
    """
    obstacle = ""
    if open_archived is not None:
        try:
            archived = open_archived()
            # This merges the archived changes and verifies the result, while it is still possible to fall back.
            archived.list_pages()
            return CurrentState(PointView(archived), archived.point.proto if archived.point else None)
        except QuiesceError as error:
            is_expected = isinstance(error, ArchiveNotCurrent)
            obstacle = error.fields["detail"] if is_expected else f"the archive is unavailable: {error.message()}"
    try:
        return CurrentState(open_live(), obstacle=obstacle)
    except UnknownDatabase:
        return CurrentState(None)


class DatabaseDiff:
    """The differences between two states of a database.

    Attributes:
        schema: the record clusters, classes and indexes that differ.
        display_schema: the newer schema, if the database still exists. Times are shown in its time zone.
        counts: the counts of each class, sorted by name. They are complete once `iter_records` is exhausted.
        is_same_database: both sides have the same database id. Otherwise equal record ids may be a coincidence.
        omitted_classes: the security classes whose records are not compared, because the user may not read them.
    """

    def __init__(self, old_view: DatabaseView, new_view: DatabaseView | None, classes: Sequence[str] = ()) -> None:
        """Compare two views, optionally only in `classes`. `new_view` is None if the cluster has no such database.

        Raises:
            UnknownClass: one of `classes` exists on neither side.
            SecurityClassClosed: the user may not read one of `classes`.
        """
        self._views = old_view, new_view
        self.display_schema = (old_view if new_view is None else new_view).schema
        before, after = (Database() if view is None else view.schema.definition for view in self._views)
        withheld = {name for side in (before, after) for name in list_withheld_classes(Schema(side))}
        for name in sorted(withheld):
            if to_lower_case(name) in map(to_lower_case, classes):
                raise SecurityClassClosed(class_name=name, database=before.name)
        if classes:
            before, after = _select_classes((Schema(before), Schema(after)), classes)
        self.is_same_database = before.id == after.id
        self.schema = _compare_schemas(before, after)

        self._old_owners = _map_clusters_to_classes(before, withheld)
        self._new_owners = _map_clusters_to_classes(after, withheld)
        self.omitted_classes = sorted(withheld & {*_list_names(before), *_list_names(after)})
        names = {*self._old_owners.values(), *self._new_owners.values()}
        self.counts = {name: ClassCounts(name) for name in sorted(names, key=lambda name: (to_lower_case(name), name))}
        for cluster in before.clusters:
            if cluster.id in self._old_owners:
                self.counts[self._old_owners[cluster.id]].before += cluster.records
        for cluster in after.clusters:
            if cluster.id in self._new_owners:
                self.counts[self._new_owners[cluster.id]].after += cluster.records

    @property
    def total(self) -> int:
        """The number of schema differences, plus the number of differing records found so far."""
        return len(self.schema) + sum(counts.differences for counts in self.counts.values())

    def iter_records(self) -> Iterator[RecordDifference]:
        """Yield the differing records in id order, and add them to `counts`. Call this only once."""
        old_records, new_records = map(chain.from_iterable, self._read_sides())
        for before, after in pair_records(old_records, new_records, attrgetter("rid")):
            # If the record cluster belongs to a different class on each side, records with the same id are unrelated.
            if before and after and self._old_owners[before.rid.cluster] == self._new_owners[after.rid.cluster]:
                if before.kind != after.kind or list_different_fields(before, after):
                    name = self._old_owners[before.rid.cluster]
                    self.counts[name].changed += 1
                    yield RecordDifference("changed", before.rid, name, before, after)
                continue
            if before:
                name = self._old_owners[before.rid.cluster]
                self.counts[name].removed += 1
                yield RecordDifference("removed", before.rid, name, before, None)
            if after:
                name = self._new_owners[after.rid.cluster]
                self.counts[name].added += 1
                yield RecordDifference("added", after.rid, name, None, after)

    def _read_sides(self) -> tuple[Iterable[list[RawRecord]], Iterable[list[RawRecord]]]:
        """Return the old and the new records in batches. Pages that two recovery points share are skipped."""
        old, new = self._views
        old_owners = self._old_owners
        new_owners = self._new_owners
        if not (isinstance(old, PointView) and isinstance(new, PointView)):
            return old.scan_clusters(old_owners), () if new is None else new.scan_clusters(new_owners)

        shared_pages = set(old.list_pages()).intersection(new.list_pages())
        skipped = {page for page in shared_pages if old_owners.get(page.cluster) == new_owners.get(page.cluster)}
        return (
            old.read_pages(page for page in old.list_pages() if page.cluster in old_owners and page not in skipped),
            new.read_pages(page for page in new.list_pages() if page.cluster in new_owners and page not in skipped),
        )

    def summarize(self) -> dict[str, Any]:
        """Return the counts and the schema changes as a JSON object. Classes without records are omitted."""
        classes = [counts for counts in self.counts.values() if counts.before or counts.after]
        return {
            "equal": not self.total,
            **{change: sum(getattr(counts, change) for counts in classes) for change in get_args(ChangeKind)},
            "unchanged": sum(counts.before - counts.removed - counts.changed for counts in classes),
            "classes": list(map(asdict, classes)),
            "omitted_classes": self.omitted_classes,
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
    """Return a difference as a JSON object. `before` or `after` is None if the value is missing on that side."""
    return {"path": difference.path, "before": difference.left, "after": difference.right}


def classify_difference(difference: Difference) -> ChangeKind:
    """Return whether the class, index or record cluster of a schema difference was added, removed or changed."""
    if difference.path:
        return "changed"
    return "added" if difference.left is None else "removed"


def _list_names(database: Database) -> Iterator[str]:
    """Yield for each record cluster the name of its class or, if it has no class, its own name."""
    owners = Schema(database).owners
    return (owners.get(cluster.id, cluster).name for cluster in database.clusters)


def _map_clusters_to_classes(database: Database, omitted_names: Container[str] = ()) -> dict[int, str]:
    classes = Schema(database).owners
    return {
        cluster.id: classes[cluster.id].name if cluster.id in classes else f"cluster:{cluster.id}"
        for cluster, name in zip(database.clusters, _list_names(database), strict=True)
        if name not in omitted_names
    }


def _select_classes(schemas: Sequence[Schema], classes: Sequence[str]) -> list[Database]:
    """Return each schema's definition, reduced to `classes` and the sub-classes that they have in any schema."""
    selected: set[str] = set()
    for name in classes:
        names = {subclass for schema in schemas for subclass in schema.get_subclass_names(name)}
        if not names:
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
    """Return the schema differences, except record clusters that were added or removed together with their class."""
    differences = list(diff_schemas(before, after))
    one_sided_classes = {change.name for change in differences if change.kind == "class" and not change.path}
    implied_clusters: set[str] = set()
    for database in (before, after):
        owners = _map_clusters_to_classes(database)
        for cluster in database.clusters:
            if owners[cluster.id] in one_sided_classes:
                implied_clusters.add(cluster.name)
    return [change for change in differences if change.kind != "cluster" or change.name not in implied_clusters]
