"""The definition of a database, with lookup by name."""

from __future__ import annotations

import copy
import json
from collections import Counter
from collections.abc import Mapping
from datetime import tzinfo
from functools import cached_property

from quiesce import reasons
from quiesce.errors import UnknownClass
from quiesce.sql.times import TIME_ZONE_SECTION, load_time_zone
from quiesce.unicode import to_lower_case
from quiesce.v1.database_pb2 import ClassDefinition, Database, IndexDefinition, PropertyDefinition, RecordCluster


class Catalog:
    """Classes, properties, record clusters and indexes of a database.

    Names of classes and record clusters ignore case. `has_index_entries` is False for a snapshot, which has only the
    definitions of indexes.
    """

    def __init__(self, database: Database, *, has_index_entries: bool = True) -> None:
        self.database = database
        self.has_index_entries = has_index_entries
        # The records that an open transaction has created, less those that it has deleted, by record cluster.
        self._count_changes: Counter[int] = Counter()
        self._subclass_cache: dict[str, frozenset[str]] = {}
        self._property_cache: dict[str, dict[str, PropertyDefinition]] = {}

    @property
    def name(self) -> str:
        """The database's name."""
        return self.database.name

    @property
    def time_zone_name(self) -> str:
        """The name of the time zone in which SQL reads and shows times."""
        return str(json.loads(self.database.preserved.get(TIME_ZONE_SECTION, b'"UTC"')))

    @cached_property
    def time_zone(self) -> tzinfo:
        """The time zone in which SQL reads and shows times. Raises InvalidRequest if this machine does not know it."""
        return load_time_zone(self.time_zone_name)

    @cached_property
    def _classes(self) -> dict[str, ClassDefinition]:
        return {to_lower_case(definition.name): definition for definition in self.database.classes}

    @cached_property
    def _clusters(self) -> dict[str, RecordCluster]:
        named = {to_lower_case(cluster.name): cluster for cluster in self.database.clusters}
        return {**{str(cluster.id): cluster for cluster in self.database.clusters}, **named}

    @cached_property
    def cluster_owners(self) -> dict[int, ClassDefinition]:
        """The class that owns each record cluster, by the id of the record cluster."""
        return {cluster_id: definition for definition in self.database.classes for cluster_id in definition.cluster_ids}

    def find_class(self, name: str) -> ClassDefinition | None:
        """Return a class, or None."""
        return self._classes.get(to_lower_case(name))

    def get_class(self, name: str) -> ClassDefinition:
        """Return a class.

        Raises:
            UnknownClass: the database has no class of this name.
        """
        definition = self.find_class(name)
        if definition is None:
            raise UnknownClass(class_name=name, database=self.name)
        return definition

    def list_class_and_superclasses(self, name: str) -> list[ClassDefinition]:
        """Return a class and its super-classes, nearest first. The list is empty if the class does not exist."""
        definitions: dict[str, ClassDefinition] = {}
        level = [name]
        while level:
            next_level: list[str] = []
            for class_name in level:
                definition = self.find_class(class_name)
                if definition is not None and definition.name not in definitions:
                    definitions[definition.name] = definition
                    next_level.extend(definition.super_classes)
            level = next_level
        return list(definitions.values())

    def get_subclass_names(self, class_name: str) -> frozenset[str]:
        """Return the names of a class and its sub-classes in lower case.

        The set is empty if the class does not exist.
        """
        cached = self._subclass_cache.get(to_lower_case(class_name))
        if cached is None:
            names = {to_lower_case(class_name)} & self._classes.keys()
            grown = True
            while grown:
                children = {
                    to_lower_case(definition.name)
                    for definition in self.database.classes
                    if any(to_lower_case(parent) in names for parent in definition.super_classes)
                }
                grown = not children <= names
                names = names | children
            cached = self._subclass_cache[to_lower_case(class_name)] = frozenset(names)
        return cached

    def is_subclass(self, class_name: str, parent: str) -> bool:
        """Return whether a class is `parent` or one of its sub-classes."""
        return to_lower_case(class_name) in self.get_subclass_names(parent)

    def list_cluster_ids(self, class_name: str) -> list[int]:
        """Return the ids of the record clusters of a class and its sub-classes, in order."""
        return sorted(
            cluster_id for name in self.get_subclass_names(class_name) for cluster_id in self._classes[name].cluster_ids
        )

    def _index_properties(self, class_name: str) -> dict[str, PropertyDefinition]:
        properties = self._property_cache.get(class_name)
        if properties is None:
            properties = self._property_cache[class_name] = {
                declared.name: declared
                for definition in reversed(self.list_class_and_superclasses(class_name))
                for declared in definition.properties
            }
        return properties

    def list_properties(self, class_name: str) -> list[PropertyDefinition]:
        """Return the properties of a class and its super-classes. The nearest class that declares a name counts."""
        return list(self._index_properties(class_name).values())

    def find_property(self, class_name: str, name: str) -> PropertyDefinition | None:
        """Return a property of a class or of the nearest super-class that declares it."""
        return self._index_properties(class_name).get(name)

    def ignores_case(self, class_name: str | None, field: str) -> bool:
        """Return whether comparisons of a property ignore case (collate `ci`)."""
        declared = self.find_property(class_name or "", field)
        return declared is not None and to_lower_case(declared.collate) == "ci"

    def find_cluster(self, name: str) -> RecordCluster | None:
        """Return a record cluster by its name or number, or None."""
        return self._clusters.get(to_lower_case(name))

    def get_cluster(self, name: str) -> RecordCluster:
        """Return a record cluster by its name or number.

        Raises:
            UnknownRecordCluster: the database has no such record cluster.
        """
        cluster = self.find_cluster(name)
        if cluster is None:
            raise reasons.unknown_record_cluster(cluster=name, database=self.name)
        return cluster

    def find_index(self, name: str) -> IndexDefinition | None:
        """Return an index by its name, or None. Case matters, because `P.id` and `P.ID` index different fields."""
        return next((index for index in self.database.indexes if index.name == name), None)

    def get_index(self, name: str) -> IndexDefinition:
        """Return an index.

        Raises:
            UnknownIndex: the database has no index of this name.
        """
        index = self.find_index(name)
        if index is None:
            raise reasons.unknown_index(index=name, database=self.name)
        return index

    def count_records(self, cluster_ids: list[int]) -> int:
        """Return the total number of records in some record clusters."""
        id_set = set(cluster_ids)
        return sum(
            cluster.records + self._count_changes[cluster.id]
            for cluster in self.database.clusters
            if cluster.id in id_set
        )

    def adjust_record_counts(self, count_changes: Mapping[int, int]) -> Catalog:
        """Return a catalog in which `count_records` adds these numbers, which are given by record cluster."""
        adjusted = copy.copy(self)
        adjusted._count_changes = self._count_changes.copy()  # noqa: SLF001  the same class
        adjusted._count_changes.update(count_changes)  # noqa: SLF001
        return adjusted
