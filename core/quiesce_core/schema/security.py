"""OrientDB's security classes, whose records contain password hashes and decide who may log in to OrientDB.

They are "closed" to every caller without the `security` right. They are recognized by name, so nothing is stored, and
the rule also covers the databases and backups of earlier versions. `SecurityClasses` is checked in five places:

* `StoreView` for reads, and `WriteDraft` for writes. SQL, HTTP and exports are built on these.
* `check_security_unchanged` for schema changes, which could otherwise move the records into an open class.
* The watch of a node.
* The coordinator's `SnapshotRecords`, for snapshots and the history.
* `PartRecovery`, for partial recoveries and undos.

The state machine applies these rules, so a change needs a new cluster level.
"""

import copy
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from quiesce.errors import DuplicateKey, SecurityClassClosed
from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import Database, IndexDefinition

# Their common superclass OIdentity is not among them, because applications extend it for groups and the like.
SECURITY_BASE_CLASSES: Final = frozenset({"orole", "osecuritypolicy", "ouser"})
# OrientDB also closes record clusters by name. They have no class while a merge is loading them.
_CLUSTER_NAME: Final = re.compile(rf"({'|'.join(sorted(SECURITY_BASE_CLASSES))})(_[0-9]+)*")
HIDDEN_FROM_OTHERS: Final = "(hidden: requires the `security` right)"


@dataclass(frozen=True, slots=True)
class SecurityClasses:
    """The security classes of one database. The instance is false if there are none, and then no check raises."""

    database: str = ""
    # The declared names of the classes and their subclasses, by lower-case name.
    classes: Mapping[str, str] = field(default_factory=dict)
    # By record cluster id: the name of its class or, if it has no class, its own name.
    clusters: Mapping[int, str] = field(default_factory=dict)
    # The lower-case names of the classes and their superclasses, whose indexes contain keys of these records.
    lineage: frozenset[str] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.clusters or self.classes)

    def check_class(self, name: str) -> None:
        """Raise SecurityClassClosed if this is a security class."""
        if self.classes and (declared_name := self.classes.get(to_lower_case(name))):
            raise SecurityClassClosed(class_name=declared_name, database=self.database)

    def check_cluster(self, cluster: int) -> None:
        """Raise SecurityClassClosed if a record cluster belongs to a security class."""
        if cluster in self.clusters:
            raise SecurityClassClosed(class_name=self.clusters[cluster], database=self.database)

    def check_clusters(self, clusters: Iterable[int]) -> None:
        """Like `check_cluster`, for several record clusters."""
        if self.clusters:
            for cluster in clusters:
                self.check_cluster(cluster)

    def close_definition(self, definition: Database) -> Database:
        """Edit a definition in place for a caller to whom these classes are closed, and return it."""
        if not self:
            return definition
        definition.closed_clusters[:] = sorted(self.clusters)
        for index in definition.indexes:
            if index.build.failure:
                index.CopyFrom(self.hide_build_values(index))
        return definition

    def hide_build_values(self, index: IndexDefinition) -> IndexDefinition:
        """Return the index or, if the error of its failed build may quote one of these records, a redacted copy."""
        if not self.lineage or not index.build.failure or to_lower_case(index.class_name) not in self.lineage:
            return index
        redacted = copy.deepcopy(index)
        for name in index.build.fields.keys() & {"key", "detail"}:
            redacted.build.fields[name] = HIDDEN_FROM_OTHERS
        return redacted

    def hide_key_holder(self, error: DuplicateKey) -> DuplicateKey:
        """Return the error without the id of a closed record, which would tell whose key the caller has guessed."""
        prefixes = tuple(f"#{cluster}:" for cluster in self.clusters)
        hidden_names = [name for name in ("rid", "other") if error.fields[name].startswith(prefixes)]
        return error.with_fields(**dict.fromkeys(hidden_names, HIDDEN_FROM_OTHERS))


NOTHING_CLOSED: Final = SecurityClasses()


def is_security_cluster_name(name: str) -> bool:
    """Return whether a record cluster with this name is closed even if it has no class."""
    return _CLUSTER_NAME.fullmatch(to_lower_case(name)) is not None


def collect_security_names(schema: Schema) -> set[str]:
    """Return the lower-case names of a schema's security classes."""
    names = set(SECURITY_BASE_CLASSES & schema.classes.keys())
    return names | schema.collect_descendants(names)


def find_security_classes(schema: Schema) -> SecurityClasses:
    """Return the security classes of a schema. `CompiledSchema.security` caches the result."""
    names = collect_security_names(schema)
    definitions = [schema.classes[name] for name in sorted(names)]
    clusters = {cluster: definition.name for definition in definitions for cluster in definition.cluster_ids}
    for cluster in schema.clusters.keys() - schema.owners.keys():
        if is_security_cluster_name(schema.clusters[cluster].name):
            clusters[cluster] = schema.clusters[cluster].name
    if any(schema.clusters[cluster].importing for cluster in clusters.keys() & schema.clusters.keys()):
        # A merge that loads users may also load their subclasses, which are only defined when it is published.
        clusters |= {cluster.id: cluster.name for cluster in schema.definition.clusters if cluster.importing}

    if not clusters and not names:
        return NOTHING_CLOSED

    lineage: set[str] = set()
    frontier = names
    while frontier:
        lineage |= frontier
        parents = {to_lower_case(parent) for name in frontier for parent in schema.classes[name].super_classes}
        frontier = (parents & schema.classes.keys()) - lineage
    classes = {to_lower_case(definition.name): definition.name for definition in definitions}
    return SecurityClasses(schema.name, classes, clusters, frozenset(lineage))


def list_withheld_classes(schema: Schema) -> list[str]:
    """Return the security classes whose records the server has withheld, according to a definition that it sent."""
    if not schema.closed_clusters:
        return []
    clusters = find_security_classes(schema).clusters
    withheld_clusters = schema.closed_clusters & clusters.keys()
    return sorted({clusters[cluster] for cluster in withheld_clusters if schema.count_records([cluster])})


def describe_withheld_classes(names: Iterable[str]) -> str:
    """Return a clause that tells the user which security classes an export or a comparison leaves out."""
    return f"the records of {', '.join(names)} are omitted, because only administrators may read security classes"


def check_security_unchanged(old: Schema, new: Schema, dropped_clusters: Collection[int] = ()) -> None:
    """Raise SecurityClassClosed if a schema change adds, alters or drops a security class, or an index on its records.

    Comparing the results covers every kind of change, and every combination. An index on a superclass counts too,
    because its errors quote the values that it cannot store.
    """
    before = find_security_classes(old)
    after = find_security_classes(new)
    before.check_clusters(dropped_clusters)
    old_parts = _describe_parts(old, before)
    new_parts = _describe_parts(new, after)
    # Sorted, so that every replica names the same class.
    for name in sorted(old_parts.keys() | new_parts.keys()):
        if old_parts.get(name) != new_parts.get(name):
            for schema, security in ((old, before), (new, after)):
                for affected_name in (name, *sorted(schema.collect_descendants([name]))):
                    security.check_class(affected_name)
            # What differs is a record cluster without a class.
            raise SecurityClassClosed(class_name=name, database=old.name)


def _describe_parts(schema: Schema, security: SecurityClasses) -> dict[str, list[object]]:
    """Return, by lower-case class name, all definitions that decide where the values of closed records are stored."""
    parts: dict[str, list[object]] = {}
    for name in security.lineage:
        definition = schema.classes[name]
        parts[name] = [definition if name in security.classes else list(definition.super_classes)]
    for index in schema.definition.indexes:
        if (name := to_lower_case(index.class_name)) in security.lineage:
            parts[name].append(index)
    for cluster, name in sorted(security.clusters.items()):
        parts.setdefault(to_lower_case(name), []).append((cluster, schema.clusters[cluster].name))
    return parts
