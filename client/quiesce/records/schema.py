"""Lookups in a database schema. SQL, the nodes, recoveries, imports and exports all share this model."""

import copy
import hashlib
import json
from collections import Counter
from collections.abc import Iterable, Mapping
from datetime import UTC, tzinfo
from typing import Protocol
from zoneinfo import ZoneInfo

import msgspec

from quiesce.caching import cached_attribute
from quiesce.errors import InvalidRequest, UnknownClass, UnknownIndex, UnknownRecordCluster
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition, PropertyDefinition, RecordCluster

# The key in Database.preserved that stores the time zone name as a JSON string. The default is UTC.
TIME_ZONE_SECTION = "timeZone"


class InheritingClass(Protocol):
    """What the functions about inheritance need of a class: a `ClassDefinition`, or the nodes' compiled form."""

    @property
    def name(self) -> str:
        """The name in its declared capitalization."""

    @property
    def super_classes(self) -> Iterable[str]:
        """The names of the direct superclasses."""


class Schema:
    """The classes, properties, record clusters and indexes of a database.

    Lookups are cached, so `definition` must never be modified. Class and record cluster names are case-insensitive.
    `has_index_entries` is False for a snapshot, which stores only index definitions.
    """

    def __init__(self, definition: Database, *, has_index_entries: bool = True) -> None:
        self.definition = definition
        self.id: int = definition.id
        self.name: str = definition.name
        self.has_index_entries = has_index_entries
        # Records created minus records deleted by an open transaction, by record cluster id.
        self._count_changes: Counter[int] = Counter()
        self._subclass_cache: dict[str, frozenset[str]] = {}
        self._property_cache: dict[str, dict[str, PropertyDefinition]] = {}

    @cached_attribute
    def time_zone_name(self) -> str:
        """The name of the time zone in which SQL parses and displays times."""
        text = self.definition.preserved.get(TIME_ZONE_SECTION, b'"UTC"')
        try:
            return msgspec.json.decode(text, type=str)
        except ValueError, msgspec.MsgspecError:
            # Every write needs the name. A damaged one must fail only where the zone is loaded.
            return text[:100].decode(errors="replace")

    @cached_attribute
    def time_zone(self) -> tzinfo:
        """The time zone in which SQL parses and displays times. Raises InvalidRequest if it is not installed."""
        return load_time_zone(self.time_zone_name)

    @cached_attribute
    def classes(self) -> dict[str, ClassDefinition]:
        """The classes by lower-case name."""
        return {to_lower_case(definition.name): definition for definition in self.definition.classes}

    @cached_attribute
    def subclasses(self) -> dict[str, list[str]]:
        """The direct subclasses of each superclass. All names are in lower case."""
        return group_subclasses(self.classes)

    @cached_attribute
    def indexes(self) -> dict[str, IndexDefinition]:
        """The indexes by name. Case matters, because `P.id` and `P.ID` index different fields."""
        return {index.name: index for index in self.definition.indexes}

    @cached_attribute
    def clusters(self) -> dict[int, RecordCluster]:
        """The record clusters by id."""
        return {cluster.id: cluster for cluster in self.definition.clusters}

    @cached_attribute
    def _clusters_by_name(self) -> dict[str, RecordCluster]:
        by_name = {to_lower_case(cluster.name): cluster for cluster in self.definition.clusters}
        by_id_string = {str(cluster.id): cluster for cluster in self.definition.clusters}
        # A name takes precedence over an id with the same digits.
        return by_id_string | by_name

    @cached_attribute
    def owners(self) -> dict[int, ClassDefinition]:
        """The class that owns each record cluster, by record cluster id."""
        return {cluster_id: owner for owner in self.definition.classes for cluster_id in owner.cluster_ids}

    @cached_attribute
    def closed_clusters(self) -> frozenset[int]:
        """The record clusters that the user who fetched this definition may not read."""
        return frozenset(self.definition.closed_clusters)

    @cached_attribute
    def has_value_rules(self) -> bool:
        """Whether the client may have to complete a record that it writes. See `sql.writes.completion`."""
        return any(definition.properties for definition in self.definition.classes)

    @cached_attribute
    def value_rules_digest(self) -> bytes:
        """A hash of all that completing a record depends on. It is the same for all schemas without properties."""
        if not self.has_value_rules:
            return b"\0"
        classes, indexes = self.encode_value_rules()
        return hashlib.sha256(f"[{json.dumps(self.time_zone_name)}, {classes}, {indexes}]".encode()).digest()[:16]

    def encode_value_rules(self) -> tuple[str, str]:
        """Return the rules of the classes and of the indexes, each as a JSON array."""
        classes = list(map(describe_class_rules, self.definition.classes))
        indexes = list(map(describe_index_rules, self.definition.indexes))
        return json.dumps(classes), json.dumps(indexes)

    def find_class(self, name: str) -> ClassDefinition | None:
        """Look up a class by name. Return None if it does not exist."""
        return self.classes.get(to_lower_case(name))

    def get_class(self, name: str) -> ClassDefinition:
        """Look up a class by name.

        Raises:
            UnknownClass: the class does not exist.
        """
        definition = self.find_class(name)
        if definition is None:
            raise UnknownClass(class_name=name, database=self.name)
        return definition

    def list_class_and_superclasses(self, name: str) -> list[ClassDefinition]:
        """Return a class and its superclasses, nearest first. The list is empty if the class does not exist."""
        definitions: dict[str, ClassDefinition] = {}
        queue = [name]
        for class_name in queue:
            definition = self.find_class(class_name)
            if definition is not None and definition.name not in definitions:
                definitions[definition.name] = definition
                queue += definition.super_classes
        return list(definitions.values())

    def collect_descendants(self, class_names: Iterable[str]) -> set[str]:
        """Return the direct and indirect subclasses of the given classes. All names are in lower case."""
        return collect_descendants(self.subclasses, class_names)

    def get_subclass_names(self, class_name: str) -> frozenset[str]:
        """Return the lower-case names of a class and its subclasses.

        The set is empty if the class does not exist.
        """
        lower_name = to_lower_case(class_name)
        cached = self._subclass_cache.get(lower_name)
        if cached is None:
            names = {lower_name} & self.classes.keys()
            cached = frozenset(names | self.collect_descendants(names))
            self._subclass_cache[lower_name] = cached
        return cached

    def is_subclass(self, class_name: str, parent: str) -> bool:
        """Return whether a class is `parent` or one of its subclasses."""
        return to_lower_case(class_name) in self.get_subclass_names(parent)

    def names_edge_class(self, field_name: str) -> bool:
        """Return whether a field such as `out_Knows` is named after an edge class. `out_` and `in_` stand for E."""
        return self.is_subclass(field_name.partition("_")[2] or "E", "E")

    def list_cluster_ids(self, class_name: str) -> list[int]:
        """Return the sorted record cluster ids of a class and its subclasses."""
        # Bypass the subclass cache, because a node's schemas are long-lived and requests could fill the cache.
        names = {to_lower_case(class_name)} & self.classes.keys()
        names |= self.collect_descendants(names)
        return sorted({cluster_id for name in names for cluster_id in self.classes[name].cluster_ids})

    def get_properties(self, class_name: str) -> Mapping[str, PropertyDefinition]:
        """Return a class's own and inherited properties by name. The nearest declaration takes precedence."""
        properties = self._property_cache.get(class_name)
        if properties is None:
            properties = self._property_cache[class_name] = {
                declared.name: declared
                for definition in reversed(self.list_class_and_superclasses(class_name))
                for declared in definition.properties
            }
        return properties

    def find_property(self, class_name: str, name: str) -> PropertyDefinition | None:
        """Return a class's own or inherited property, or None if it is not declared."""
        return self.get_properties(class_name).get(name)

    def ignores_case(self, class_name: str | None, field: str) -> bool:
        """Return whether comparisons of a property ignore case (collate `ci`)."""
        declared = self.find_property(class_name or "", field)
        return declared is not None and to_lower_case(declared.collate) == "ci"

    def find_cluster(self, name: str) -> RecordCluster | None:
        """Return a record cluster by its name or number, or None."""
        return self._clusters_by_name.get(to_lower_case(name))

    def get_cluster(self, name_or_id: str | int) -> RecordCluster:
        """Return a record cluster by its name or id.

        Raises:
            UnknownRecordCluster: the database has no such record cluster.
        """
        cluster = self.clusters.get(name_or_id) if isinstance(name_or_id, int) else self.find_cluster(name_or_id)
        if cluster is None:
            raise UnknownRecordCluster(cluster=name_or_id, database=self.name)
        return cluster

    def get_index(self, name: str) -> IndexDefinition:
        """Look up an index by name.

        Raises:
            UnknownIndex: the index does not exist.
        """
        index = self.indexes.get(name)
        if index is None:
            raise UnknownIndex(index=name, database=self.name)
        return index

    def count_records(self, cluster_ids: Iterable[int]) -> int:
        """Return the total number of records in the given record clusters. Unknown ids are ignored."""
        existing_ids = self.clusters.keys() & cluster_ids
        return sum(self.clusters[cluster_id].records + self._count_changes[cluster_id] for cluster_id in existing_ids)

    def adjust_record_counts(self, count_changes: Mapping[int, int]) -> Schema:
        """Return a copy of the schema whose `count_records` includes `count_changes`, keyed by record cluster id."""
        adjusted = copy.copy(self)
        adjusted._count_changes = self._count_changes.copy()  # noqa: SLF001  the same class
        adjusted._count_changes.update(count_changes)  # noqa: SLF001
        return adjusted


def group_subclasses(classes: Mapping[str, InheritingClass]) -> dict[str, list[str]]:
    """Return the direct subclasses of each superclass. All names are in lower case, also the keys of `classes`."""
    subclasses: dict[str, list[str]] = {}
    for name, definition in classes.items():
        for parent in definition.super_classes:
            subclasses.setdefault(to_lower_case(parent), []).append(name)
    return subclasses


def collect_descendants(subclasses: Mapping[str, list[str]], class_names: Iterable[str]) -> set[str]:
    """Return the direct and indirect subclasses of some classes, given the result of `group_subclasses`."""
    descendants: set[str] = set()
    # Visit each class only once, because with multiple inheritance the paths to a class can double at each level.
    frontier = set(class_names)
    while frontier:
        children = {child for name in frontier for child in subclasses.get(name, ())}
        frontier = children - descendants
        descendants |= frontier
    return descendants


def describe_class_rules(definition: ClassDefinition) -> list[object]:
    """Return what a class contributes to `Schema.value_rules_digest`."""
    properties = [
        [declared.name, declared.type, declared.linked_class, declared.linked_type, _get_default(declared)]
        for declared in definition.properties
    ]
    return [definition.name, definition.super_classes[:], definition.cluster_ids[:], *properties]


def describe_index_rules(index: IndexDefinition) -> list[object]:
    """Return what an index contributes to `Schema.value_rules_digest`."""
    return [index.name, index.class_name, [[field.name, field.key_type] for field in index.fields]]


def _get_default(declared: PropertyDefinition) -> str | None:
    return declared.default_value if declared.HasField("default_value") else None


def load_time_zone(name: str) -> tzinfo:
    """Return a time zone by its name in the IANA database.

    Raises:
        InvalidRequest: the time zone is not in this machine's time zone database.
    """
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise InvalidRequest(
            detail=f"unknown time zone `{name[:100]}`. Use an IANA name such as Europe/Rome. If the name is "
            "correct, install the Python package tzdata"
        ) from None
