"""Plans the layout of a Parquet export: one dataset (a directory of files) per class, and one column per property."""

import hashlib
import itertools
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple

from quiesce.errors import DatabaseImporting
from quiesce.limits import PARQUET_COLUMNS
from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case, to_upper_case
from quiesce.v1.databases_pb2 import DATABASE_STATE_IMPORTING, PropertyDefinition
from quiesce_core.schema.class_filter import ClassFilter
from quiesce_core.schema.security import find_security_classes

RID_COLUMN = "_rid"
VERSION_COLUMN = "_version"
CLASS_COLUMN = "_class"
JSON_COLUMN = "_json"
# The dash ensures that this name cannot collide with the directory of a class.
_CLASSLESS_DIRECTORY = "no-class"
# Query engines skip names that begin with `_` or `.`, read `a=b` as a partition, and expand `*`, `[` and `{`.
_PLAIN_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,99}")
_VALUE_TYPES = frozenset((
    "BOOLEAN", "BYTE", "SHORT", "INTEGER", "LONG", "FLOAT", "DOUBLE", "DECIMAL", "DATE", "DATETIME", "STRING", "BINARY",
    "LINK",
))  # fmt: skip
_EDGE_ENDS = ("out", "in")

CollectionKind = Literal["", "list", "map"]
_COLLECTIONS: dict[str, CollectionKind] = {
    "EMBEDDEDLIST": "list", "EMBEDDEDSET": "list", "LINKLIST": "list", "LINKSET": "list", "LINKBAG": "list",
    "EMBEDDEDMAP": "map", "LINKMAP": "map",
}  # fmt: skip


class PropertyColumn(NamedTuple):
    """The column of a property."""

    name: str
    property_name: str
    property_type: str
    collection: CollectionKind
    # The type of the value, or of a collection's items: an OrientDB type, or `JSON`.
    value_type: str


@dataclass(frozen=True, slots=True)
class Dataset:
    """The records of one class, excluding its subclasses."""

    # None for the dataset of all record clusters that belong to no class.
    class_name: str | None
    directory: str
    cluster_ids: tuple[int, ...]


def select_datasets(schema: Schema, classes: ClassFilter) -> list[Dataset]:
    """Return the datasets to export: one for each selected class that has record clusters.

    Unless the filter lists the classes to include, any records without a class form one more dataset. OrientDB's
    security classes are exported only if the filter includes them by name.

    Raises:
        UnknownClass: an included or excluded class does not exist.
        SecurityClassClosed: the user may not read an included class.
        DatabaseImporting: the database was being imported at the recovery point.
    """
    database = schema.definition
    if database.state == DATABASE_STATE_IMPORTING:
        raise DatabaseImporting(database=database.name)

    classes.check_names(schema)
    security = find_security_classes(schema)
    selected_names = classes.select_classes(schema) - _find_unrequested_security_classes(schema, classes)
    if schema.closed_clusters:
        for name in sorted(selected_names):
            security.check_class(name)
    datasets = [
        Dataset(definition.name, _name_directory(definition.name), tuple(definition.cluster_ids))
        for definition in database.classes
        if definition.cluster_ids and to_lower_case(definition.name) in selected_names
    ]

    # A record cluster that a merging import is still filling is hidden from all readers.
    excluded_ids = schema.owners.keys() | security.clusters.keys()
    classless = [cluster for cluster in database.clusters if cluster.id not in excluded_ids and not cluster.importing]
    if classes.included is None and any(cluster.records for cluster in classless):
        datasets.append(Dataset(None, _CLASSLESS_DIRECTORY, tuple(cluster.id for cluster in classless)))
    return datasets


def list_omitted_classes(schema: Schema, classes: ClassFilter) -> list[str]:
    """Return the security classes with records that the filter selects, but that `select_datasets` leaves out."""
    names = classes.select_classes(schema) & _find_unrequested_security_classes(schema, classes)
    definitions = (schema.classes[name] for name in sorted(names))
    return [definition.name for definition in definitions if schema.count_records(definition.cluster_ids)]


def _find_unrequested_security_classes(schema: Schema, classes: ClassFilter) -> set[str]:
    """Return lower-case names. Even an administrator must ask for password hashes, because others read the export."""
    security_names = set(find_security_classes(schema).classes)
    requested = security_names.intersection(map(to_lower_case, classes.included or ()))
    return security_names - requested - schema.collect_descendants(requested)


def _name_directory(class_name: str) -> str:
    """Return a portable directory name. It depends only on the class name, so it is the same in every export."""
    if _PLAIN_NAME.fullmatch(class_name):
        return class_name
    readable = "_".join(re.findall(r"[A-Za-z0-9]+", class_name))[:50] or "class"
    digest = hashlib.sha256(class_name.encode()).hexdigest()[:16]
    return f"{readable}-{digest}"


def plan_columns(schema: Schema, class_name: str | None) -> tuple[list[PropertyColumn], int]:
    """Return the columns of a class, and how many properties exceed the column limit and stay in the JSON column."""
    lineage = schema.list_class_and_superclasses(class_name or "")
    is_edge_class = any(to_upper_case(definition.name) == "E" for definition in lineage)
    ends = _EDGE_ENDS if is_edge_class else ()
    properties = {end: PropertyDefinition(name=end, type="LINK") for end in ends}
    # Superclasses come first, so that an inherited property has the same column in all subclasses.
    for definition in reversed(lineage):
        for declared in definition.properties:
            # Keys that start with `@` are metadata, not fields.
            if declared.name not in ends and not declared.name.startswith("@"):
                properties[declared.name] = declared

    selected = list(properties.values())[:PARQUET_COLUMNS]
    names = _name_columns([declared.name for declared in selected])
    columns = list(map(_plan_column, names, selected, strict=True))
    return columns, len(properties) - len(selected)


def _plan_column(name: str, declared: PropertyDefinition) -> PropertyColumn:
    property_type = value_type = to_upper_case(declared.type)
    collection = _COLLECTIONS.get(property_type, "")
    if collection:
        value_type = "LINK" if property_type.startswith("LINK") else to_upper_case(declared.linked_type)
    if value_type not in _VALUE_TYPES:
        collection = ""
        value_type = "JSON"
    return PropertyColumn(name, declared.name, property_type, collection, value_type)


def _name_columns(property_names: Collection[str]) -> Iterable[str]:
    """Yield a unique column name for each property, with a suffix such as `_2` if its own name is taken.

    Names are compared case-insensitively, as in DuckDB and Spark.
    """
    used_names = {RID_COLUMN, VERSION_COLUMN, CLASS_COLUMN, JSON_COLUMN}
    declared = set(map(_fold_case, property_names))
    for property_name in property_names:
        name = property_name
        if _fold_case(name) in used_names:
            candidates = (f"{property_name}_{number}" for number in itertools.count(2))
            unavailable = used_names | declared
            name = next(candidate for candidate in candidates if _fold_case(candidate) not in unavailable)
        used_names.add(_fold_case(name))
        yield name


def _fold_case(name: str) -> str:
    # Java treats `ı` and `i` as equal, because both have the same upper case.
    return name.upper().casefold()
