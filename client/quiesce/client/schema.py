"""Converts between the protocol's schema messages and the plain Python values of the public API.

Unlike writes, schema changes are not deduplicated by a session. If a response is lost, the client sends the change
again, and the cluster rejects it because the object already exists. `is_applied` then confirms that the schema matches
the request, which makes these changes safe to retry.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from quiesce.records import arguments
from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import (
    ClassDefinition,
    CreateProperty,
    Database,
    IndexDefinition,
    IndexField,
    PropertyDefinition,
    SchemaChange,
)

_TYPE_HINT = 'a type such as "STRING", "INTEGER", "DATE" or "LINK"'
_FIELDS_HINT = 'field names, such as ["name"]'


@dataclass(frozen=True, slots=True)
class ClassInfo:
    """Describes a class. The attributes correspond to the arguments of `Database.create_class`.

    Attributes:
        name: the class name.
        extends: the names of its direct superclasses.
        abstract: whether the class cannot have records of its own.
        properties: the type of each property that the class itself declares, such as `{"name": "STRING"}`.
        record_count: the number of records in the class and its subclasses.
    """

    name: str
    extends: list[str]
    abstract: bool
    properties: dict[str, str]
    record_count: int


@dataclass(frozen=True, slots=True)
class IndexInfo:
    """Describes an index. The attributes correspond to the arguments of `Database.create_index`.

    Attributes:
        name: the index name, for `Database.lookup`.
        class_name: the class whose records it covers.
        fields: the names of the fields that form its key.
        unique: whether the index rejects duplicate keys.
    """

    name: str
    class_name: str
    fields: list[str]
    unique: bool


@dataclass(frozen=True, slots=True)
class DatabaseInfo:
    """The description of a database, from `Database.describe` or `Client.list_databases`.

    Attributes:
        name: the database name.
        record_count: the total number of records.
        classes: its classes by name.
        indexes: its indexes by name.
    """

    name: str
    record_count: int
    classes: dict[str, ClassInfo]
    indexes: dict[str, IndexInfo]


def build_database_info(definition: Database) -> DatabaseInfo:
    """Convert a protobuf database definition to the DatabaseInfo that applications see."""
    schema = Schema(definition)
    classes = {
        entry.name: ClassInfo(
            name=entry.name,
            extends=list(entry.super_classes),
            abstract=entry.abstract,
            properties={declared.name: declared.type for declared in entry.properties},
            record_count=schema.count_records(schema.list_cluster_ids(entry.name)),
        )
        for entry in definition.classes
    }
    indexes = {
        index.name: IndexInfo(
            name=index.name,
            class_name=index.class_name,
            fields=[field.name for field in index.fields],
            unique=to_lower_case(index.type).startswith("unique"),
        )
        for index in definition.indexes
    }
    # Skip record clusters that a merge is still loading, because their records are not visible to reads yet.
    record_count = sum(cluster.records for cluster in definition.clusters if not cluster.importing)
    return DatabaseInfo(definition.name, record_count, classes, indexes)


def build_class_change(
    name: str, extends: str | Sequence[str], *, abstract: bool, properties: Mapping[str, str]
) -> SchemaChange:
    """Return the change for `AsyncDatabase.create_class`."""
    parents = [extends] if isinstance(extends, str) else arguments.check_list("extends", extends, "class names")
    if not isinstance(properties, Mapping):
        raise arguments.build_argument_error(
            "properties", 'a dict with the type of each property, such as {"name": "STRING"}', properties
        )
    definition = ClassDefinition(
        name=arguments.check_text("name", name, "a class name"),
        super_classes=[arguments.check_text("extends", parent, "a class name") for parent in parents],
        abstract=abstract,
        properties=[_build_property_definition(property_name, type_) for property_name, type_ in properties.items()],
    )
    return SchemaChange(create_class=definition)


def build_property_change(
    class_name: str, name: str, type_: str, *, linked_class: str, mandatory: bool, not_null: bool
) -> SchemaChange:
    """Return the change for `AsyncDatabase.create_property`."""
    definition = _build_property_definition(name, type_)
    definition.MergeFrom(
        arguments.build_message(PropertyDefinition, linked_class=linked_class, mandatory=mandatory, not_null=not_null)
    )
    class_name = arguments.check_text("class_name", class_name, "a class name")
    return SchemaChange(create_property=CreateProperty(class_name=class_name, property=definition))


def build_index_change(class_name: str, fields: Sequence[str], name: str, *, unique: bool) -> SchemaChange:
    """Return the change for `AsyncDatabase.create_index`."""
    fields = [
        arguments.check_text("fields", field_name, _FIELDS_HINT)
        for field_name in arguments.check_list("fields", fields, _FIELDS_HINT)
    ]
    class_name = arguments.check_text("class_name", class_name, "a class name")
    if not fields:
        raise arguments.build_argument_error("fields", f"a list of {_FIELDS_HINT}", fields)
    definition = IndexDefinition(
        name=arguments.check_text("name", name or f"{class_name}.{'_'.join(fields)}", "an index name"),
        type="UNIQUE" if unique else "NOTUNIQUE",
        algorithm="CELL_BTREE",
        class_name=class_name,
        fields=[IndexField(name=field_name) for field_name in fields],
        maintained=True,
    )
    return SchemaChange(create_index=definition)


def is_applied(change: SchemaChange, database: Database) -> bool:
    """Return whether the class, property or index that `change` creates already exists with the same definition.

    An existing class also matches if it has additional properties.
    """
    classes = {to_lower_case(definition.name): definition for definition in database.classes}
    if change.HasField("create_class"):
        requested = change.create_class
        existing = classes.get(to_lower_case(requested.name))
        return (
            existing is not None
            and existing.abstract == requested.abstract
            and _lowercase_names(existing.super_classes) == _lowercase_names(requested.super_classes)
            and all(_has_property(existing, declared) for declared in requested.properties)
        )
    if change.HasField("create_property"):
        existing = classes.get(to_lower_case(change.create_property.class_name))
        return existing is not None and _has_property(existing, change.create_property.property)
    index = change.create_index
    return any(
        existing_index.name == index.name
        and existing_index.type == index.type
        and to_lower_case(existing_index.class_name) == to_lower_case(index.class_name)
        and [field.name for field in existing_index.fields] == [field.name for field in index.fields]
        for existing_index in database.indexes
    )


def _build_property_definition(name: str, type_: str) -> PropertyDefinition:
    name = arguments.check_text("name", name, "a property name")
    return PropertyDefinition(name=name, type=arguments.check_text("type", type_, _TYPE_HINT).upper())


def _has_property(definition: ClassDefinition, requested: PropertyDefinition) -> bool:
    def to_comparison_key(declared: PropertyDefinition) -> tuple[object, ...]:
        linked_class = to_lower_case(declared.linked_class)
        return declared.name, declared.type.upper(), linked_class, declared.mandatory, declared.not_null

    return any(to_comparison_key(existing) == to_comparison_key(requested) for existing in definition.properties)


def _lowercase_names(names: Sequence[str]) -> list[str]:
    return [to_lower_case(name) for name in names]
