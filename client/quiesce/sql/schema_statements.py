"""Schema (DDL) statements: their syntax nodes, and their translation into `SchemaChange` messages for the cluster.

This module does no I/O.
"""

import re
from dataclasses import dataclass

from quiesce.errors import InvalidSchemaChange, StatementNotSupported, UnfitValue
from quiesce.records.expectations import copy_without_properties
from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case
from quiesce.v1 import databases_pb2
from quiesce.v1.databases_pb2 import (
    ClassDefinition,
    IndexDefinition,
    IndexField,
    PropertyDefinition,
    RecordCluster,
    SchemaChange,
)

# Attribute names and values, as in MANDATORY TRUE. A value is a word, a number, a string or null.
type Attributes = tuple[tuple[str, str | None], ...]


@dataclass(frozen=True, slots=True)
class CreateClass:
    """CREATE CLASS."""

    name: str
    super_classes: tuple[str, ...] = ()
    clusters: tuple[int, ...] = ()
    abstract: bool = False
    if_not_exists: bool = False


@dataclass(frozen=True, slots=True)
class AlterClass:
    """ALTER CLASS name attribute value. `unsafe` skips the check of stored values against inherited properties."""

    name: str
    attribute: str
    value: str | None
    unsafe: bool = False


@dataclass(frozen=True, slots=True)
class DropClass:
    """DROP CLASS. A vertex or edge class with records requires UNSAFE, because links to them would be left dangling."""

    name: str
    if_exists: bool = False
    unsafe: bool = False


@dataclass(frozen=True, slots=True)
class CreateProperty:
    """CREATE PROPERTY class.name type [linked type or class] (attributes). `unsafe` skips the check of records."""

    class_name: str
    name: str
    type: str
    linked: str | None = None
    attributes: Attributes = ()
    if_not_exists: bool = False
    unsafe: bool = False


@dataclass(frozen=True, slots=True)
class AlterProperty:
    """ALTER PROPERTY class.name attribute value. `unsafe` skips the check of stored values."""

    class_name: str
    name: str
    attribute: str
    value: str | None
    unsafe: bool = False


@dataclass(frozen=True, slots=True)
class DropProperty:
    """DROP PROPERTY. `force` also drops the indexes on the property."""

    class_name: str
    name: str
    if_exists: bool = False
    force: bool = False


@dataclass(frozen=True, slots=True)
class CreateCluster:
    """CREATE CLUSTER."""

    name: str
    id: int | None = None
    if_not_exists: bool = False


@dataclass(frozen=True, slots=True)
class AlterCluster:
    """ALTER CLUSTER name attribute value."""

    name: str
    attribute: str
    value: str | None


@dataclass(frozen=True, slots=True)
class DropCluster:
    """DROP CLUSTER, by name or number."""

    name: str
    if_exists: bool = False


@dataclass(frozen=True, slots=True)
class IndexedField:
    """A field of an index. For a map, `by` is KEY or VALUE; otherwise it is empty."""

    name: str
    by: str = ""
    collate: str = ""


@dataclass(frozen=True, slots=True)
class CreateIndex:
    """CREATE INDEX. Without ON, the index name must have the form `class.field`."""

    name: str
    type: str
    class_name: str | None = None
    fields: tuple[IndexedField, ...] = ()
    ignore_nulls: bool = False
    if_not_exists: bool = False


@dataclass(frozen=True, slots=True)
class DropIndex:
    """DROP INDEX."""

    name: str
    if_exists: bool = False


# Not a `type` alias, because `isinstance` rejects those.
SchemaStatement = (
    CreateClass
    | AlterClass
    | DropClass
    | CreateProperty
    | AlterProperty
    | DropProperty
    | CreateCluster
    | AlterCluster
    | DropCluster
    | CreateIndex
    | DropIndex
)


_INDEX_TYPES = frozenset(
    ("UNIQUE", "NOTUNIQUE", "DICTIONARY", "UNIQUE_HASH_INDEX", "NOTUNIQUE_HASH_INDEX", "DICTIONARY_HASH_INDEX")
)
_LINK_TYPES = frozenset(("LINK", "LINKLIST", "LINKSET", "LINKMAP", "LINKBAG"))
_CUSTOM_FIELD = re.compile(r"([^=]+)=(.*)", re.DOTALL)


def plan_schema_changes(statement: SchemaStatement, schema: Schema) -> list[SchemaChange]:  # noqa: C901  one case for each form
    """Translate a schema statement into schema changes. With IF EXISTS or IF NOT EXISTS, there may be none.

    Raises:
        UnknownClass, UnknownIndex, UnknownRecordCluster, InvalidSchemaChange: the statement references something that
            does not exist.
        StatementNotSupported: OrientDB supports this change, but Quiesce does not.
        UnfitValue: a value is not valid for its attribute.
    """
    match statement:
        case CreateClass():
            return _plan_create_class(statement, schema)
        case AlterClass():
            return [SchemaChange(alter_class=_plan_alter_class(statement, schema))]
        case DropClass():
            return _plan_drop_class(statement, schema)
        case CreateProperty():
            return _plan_create_property(statement, schema)
        case AlterProperty():
            return _plan_alter_property(statement, schema)
        case DropProperty():
            return _plan_drop_property(statement, schema)
        case CreateCluster(name, cluster_id, if_not_exists):
            if if_not_exists and schema.find_cluster(name):
                return []
            return [SchemaChange(create_cluster=RecordCluster(name=name, id=cluster_id or 0))]
        case AlterCluster():
            return [_plan_alter_cluster(statement, schema)]
        case DropCluster(name, if_exists):
            if if_exists and not schema.find_cluster(name):
                return []
            return [SchemaChange(drop_cluster=schema.get_cluster(name).name)]
        case CreateIndex():
            return _plan_create_index(statement, schema)
        case DropIndex(name, if_exists):
            if if_exists and not schema.indexes.get(name):
                return []
            return [SchemaChange(drop_index=schema.get_index(name).name)]


# --- classes


def _plan_create_class(statement: CreateClass, schema: Schema) -> list[SchemaChange]:
    if statement.if_not_exists and schema.find_class(statement.name):
        return []
    super_classes = [schema.get_class(name).name for name in statement.super_classes]
    definition = ClassDefinition(
        name=statement.name, super_classes=super_classes, abstract=statement.abstract, cluster_ids=statement.clusters
    )
    return [SchemaChange(create_class=definition)]


def _plan_drop_class(statement: DropClass, schema: Schema) -> list[SchemaChange]:
    if statement.if_exists and not schema.find_class(statement.name):
        return []
    return [SchemaChange(drop_class=schema.get_class(statement.name).name, unsafe=statement.unsafe)]


def _plan_alter_class(statement: AlterClass, schema: Schema) -> databases_pb2.AlterClass:
    """Translate ALTER CLASS into a change that carries the whole class definition, with one attribute modified."""
    definition = ClassDefinition()
    definition.CopyFrom(schema.get_class(statement.name))
    expected = copy_without_properties(definition)
    value = statement.value
    match statement.attribute:
        case "SUPERCLASS" | "SUPERCLASSES":
            _set_super_classes(definition, value, schema)
        case "STRICTMODE" | "STRICT_MODE":
            definition.strict_mode = _parse_boolean(value)
        case "ABSTRACT":
            definition.abstract = _parse_boolean(value)
        case "SHORTNAME":
            definition.short_name = value or ""
        case "OVERSIZE":
            definition.oversize = _parse_float(value)
        case "CLUSTERSELECTION" | "CLUSTER_SELECTION":
            definition.cluster_selection = value or ""
        case "DEFAULTCLUSTER" | "DEFAULT_CLUSTER":
            definition.default_cluster_id = schema.get_cluster(value or "").id
        case "ADDCLUSTER":
            definition.cluster_ids.append(schema.get_cluster(value or "").id)
        case "REMOVECLUSTER":
            _remove_cluster(definition, schema.get_cluster(value or ""))
        case "CUSTOM":
            _set_custom_field(definition.custom_fields, value)
        case other:
            hint = ": each record stores its class name, and would have to be rewritten" if other == "NAME" else ""
            raise StatementNotSupported(what=f"ALTER CLASS {other}", instead=hint)
    return databases_pb2.AlterClass(definition=definition, expected=expected)


def _set_super_classes(definition: ClassDefinition, value: str | None, schema: Schema) -> None:
    """Apply SUPERCLASS: `+Name` adds a superclass, `-Name` removes one, `Name` replaces all, and null removes all."""
    if value is None:
        del definition.super_classes[:]
        return
    name = schema.get_class(value.lstrip("+-")).name
    if value[0] == "+":
        if name not in definition.super_classes:
            definition.super_classes.append(name)
    elif value[0] == "-":
        if name not in definition.super_classes:
            raise InvalidSchemaChange(
                database=schema.name, detail=f"`{name}` is not a superclass of class `{definition.name}`"
            )
        definition.super_classes.remove(name)
    else:
        del definition.super_classes[:]
        definition.super_classes.append(name)


def _remove_cluster(definition: ClassDefinition, cluster: RecordCluster) -> None:
    if cluster.id not in definition.cluster_ids:
        raise UnfitValue(detail=f"record cluster `{cluster.name}` does not belong to class `{definition.name}`")
    definition.cluster_ids.remove(cluster.id)
    if definition.default_cluster_id == cluster.id:
        definition.ClearField("default_cluster_id")


# --- properties


def _plan_create_property(statement: CreateProperty, schema: Schema) -> list[SchemaChange]:
    definition = schema.get_class(statement.class_name)
    if statement.if_not_exists and any(existing.name == statement.name for existing in definition.properties):
        return []
    declared = PropertyDefinition(name=statement.name, type=statement.type)
    if statement.linked is not None:
        _set_linked_class_or_type(declared, statement.linked, schema)
    for attribute, value in statement.attributes:
        _set_property_attribute(declared, attribute, value, schema)
    change = databases_pb2.CreateProperty(class_name=definition.name, property=declared)
    return [SchemaChange(create_property=change)]


def _set_linked_class_or_type(declared: PropertyDefinition, linked: str, schema: Schema) -> None:
    """Set the class that a property links to or embeds, or the simple type of its embedded items."""
    linked_class = schema.find_class(linked)
    if linked_class is not None:
        declared.linked_class = linked_class.name
    elif declared.type in _LINK_TYPES:
        declared.linked_class = schema.get_class(linked).name
    else:
        declared.linked_type = linked.upper()


def _plan_alter_property(statement: AlterProperty, schema: Schema) -> list[SchemaChange]:
    definition, existing = _get_declared_property(statement.class_name, statement.name, schema)
    declared = PropertyDefinition()
    declared.CopyFrom(existing)
    _set_property_attribute(declared, statement.attribute, statement.value, schema)
    change = databases_pb2.AlterProperty(class_name=definition.name, property=declared, expected=existing)
    return [SchemaChange(alter_property=change)]


def _get_declared_property(class_name: str, name: str, schema: Schema) -> tuple[ClassDefinition, PropertyDefinition]:
    definition = schema.get_class(class_name)
    existing = next((declared for declared in definition.properties if declared.name == name), None)
    if existing is None:
        raise InvalidSchemaChange(database=schema.name, detail=f"class `{definition.name}` has no property `{name}`")
    return definition, existing


def _set_property_attribute(declared: PropertyDefinition, attribute: str, value: str | None, schema: Schema) -> None:  # noqa: C901
    """Set one attribute, such as MANDATORY or MIN, on a property definition. None clears an optional attribute."""
    match attribute:
        case "MANDATORY":
            declared.mandatory = _parse_boolean(value)
        case "READONLY":
            declared.read_only = _parse_boolean(value)
        case "NOTNULL" | "NOT_NULL":
            declared.not_null = _parse_boolean(value)
        case "MIN" | "MAX" | "REGEXP":
            field = to_lower_case(attribute)
            if value is None:
                declared.ClearField(field)  # type: ignore[arg-type]
            else:
                setattr(declared, field, value)
        case "DEFAULT":
            if value is None:
                declared.ClearField("default_value")
            else:
                declared.default_value = value
        case "COLLATE":
            declared.collate = to_lower_case(value or "default")
        case "TYPE":
            declared.type = (value or "").upper()
        case "LINKEDCLASS" | "LINKED_CLASS":
            declared.linked_class = "" if value is None else schema.get_class(value).name
        case "LINKEDTYPE" | "LINKED_TYPE":
            declared.linked_type = (value or "").upper()
        case "CUSTOM":
            _set_custom_field(declared.custom_fields, value)
        case other:
            hint = ": each record stores its field names, and would have to be rewritten" if other == "NAME" else ""
            raise StatementNotSupported(what=f"ALTER PROPERTY {other}", instead=hint)


def _plan_drop_property(statement: DropProperty, schema: Schema) -> list[SchemaChange]:
    definition = schema.get_class(statement.class_name)
    if statement.if_exists and not any(existing.name == statement.name for existing in definition.properties):
        return []
    # This raises an error if the property does not exist.
    _get_declared_property(statement.class_name, statement.name, schema)
    changes = []
    if statement.force:
        changes = [
            SchemaChange(drop_index=index.name)
            for index in schema.definition.indexes
            if index.class_name == definition.name
            and any(index_field.name == statement.name for index_field in index.fields)
        ]
    drop = databases_pb2.DropProperty(class_name=definition.name, name=statement.name)
    return [*changes, SchemaChange(drop_property=drop)]


# --- clusters and indexes


def _plan_alter_cluster(statement: AlterCluster, schema: Schema) -> SchemaChange:
    if statement.attribute != "NAME" or not statement.value:
        raise StatementNotSupported(what=f"ALTER CLUSTER {statement.attribute}", instead="")
    change = databases_pb2.AlterRecordCluster(name=schema.get_cluster(statement.name).name, new_name=statement.value)
    return SchemaChange(alter_cluster=change)


def _plan_create_index(statement: CreateIndex, schema: Schema) -> list[SchemaChange]:
    """Translate CREATE INDEX into a schema change, or into none if IF NOT EXISTS finds an existing index."""
    if statement.if_not_exists and schema.indexes.get(statement.name):
        return []
    if statement.type not in _INDEX_TYPES:
        raise StatementNotSupported(what=f"An index of type {statement.type}", instead="")

    class_name = statement.class_name
    fields = statement.fields
    if class_name is None:
        # Without ON, the index name specifies the class and the field, as in CREATE INDEX City.name UNIQUE.
        class_name, dot, field_name = statement.name.rpartition(".")
        if not dot:
            raise StatementNotSupported(
                what="An index without a class", instead=": name the index `class.field`, or add `ON class (field)`"
            )
        fields = (IndexedField(field_name),)

    definition = schema.get_class(class_name)
    index = IndexDefinition(
        name=statement.name,
        type=statement.type,
        algorithm="HASH_INDEX" if statement.type.endswith("_HASH_INDEX") else "CELL_BTREE",
        class_name=definition.name,
        nulls_ignored=statement.ignore_nulls,
        maintained=True,
    )
    for field in fields:
        index_field = index.fields.add(name=field.name, collate=field.collate, nulls_ignored=statement.ignore_nulls)
        if field.by:
            index_field.by = IndexField.BY_MAP_KEY if field.by == "KEY" else IndexField.BY_ITEM
    return [SchemaChange(create_index=index)]


# --- values


def _parse_boolean(value: str | None) -> bool:
    boolean = {"true": True, "false": False}.get(to_lower_case(value or ""))
    if boolean is None:
        raise UnfitValue(detail=f"`{value}` is not a boolean; use true or false")
    return boolean


def _parse_float(value: str | None) -> float:
    try:
        return float(value or "")
    except ValueError:
        raise UnfitValue(detail=f"`{value}` is not a number") from None


def _set_custom_field(fields: object, value: str | None) -> None:
    match = _CUSTOM_FIELD.fullmatch(value or "")
    if match is None:
        raise UnfitValue(detail=f"CUSTOM takes name=value, not `{value}`")
    name = match[1].strip()
    text = match[2].strip()
    if text in ("", "null"):
        fields.pop(name, None)  # type: ignore[attr-defined]
    else:
        fields[name] = text  # type: ignore[index]
