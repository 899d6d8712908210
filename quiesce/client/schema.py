"""Schema changes from plain arguments.

A schema change has no session. If its answer is lost, the client sends it again, and the cluster refuses it because the
class exists already. `is_applied` then shows that the schema is as requested. So these changes can always be repeated.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from quiesce.records import arguments
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import (
    ClassDefinition,
    CreateProperty,
    Database,
    IndexDefinition,
    IndexField,
    PropertyDefinition,
    SchemaChange,
)

_TYPE = 'a type such as "STRING", "INTEGER", "DATE" or "LINK"'
_FIELDS = 'names of fields, such as ["name"]'


def create_class(
    name: str, extends: str | Sequence[str], *, abstract: bool, properties: Mapping[str, str]
) -> SchemaChange:
    """Return the change for `AsyncClient.create_class`."""
    parents = [extends] if isinstance(extends, str) else arguments.items("extends", extends, "names of classes")
    if not isinstance(properties, Mapping):
        raise arguments.wrong(
            "properties", 'a dict with the type of each property, such as {"name": "STRING"}', properties
        )
    definition = ClassDefinition(
        name=arguments.text("name", name, "the name of a class"),
        super_classes=[arguments.text("extends", parent, "the name of a class") for parent in parents],
        abstract=abstract,
        properties=[_property(declared, type_) for declared, type_ in properties.items()],
    )
    return SchemaChange(create_class=definition)


def create_property(
    class_name: str, name: str, type_: str, *, linked_class: str, mandatory: bool, not_null: bool
) -> SchemaChange:
    """Return the change for `AsyncClient.create_property`."""
    declared = _property(name, type_)
    declared.MergeFrom(
        arguments.message(PropertyDefinition, linked_class=linked_class, mandatory=mandatory, not_null=not_null)
    )
    class_name = arguments.text("class_name", class_name, "the name of a class")
    return SchemaChange(create_property=CreateProperty(class_name=class_name, property=declared))


def create_index(class_name: str, fields: Sequence[str], name: str, *, unique: bool) -> SchemaChange:
    """Return the change for `AsyncClient.create_index`."""
    fields = [arguments.text("fields", one, _FIELDS) for one in arguments.items("fields", fields, _FIELDS)]
    class_name = arguments.text("class_name", class_name, "the name of a class")
    if not fields:
        raise arguments.wrong("fields", f"a list of {_FIELDS}", fields)
    definition = IndexDefinition(
        name=arguments.text("name", name or f"{class_name}.{'_'.join(fields)}", "the name of an index"),
        type="UNIQUE" if unique else "NOTUNIQUE",
        algorithm="CELL_BTREE",
        class_name=class_name,
        fields=[IndexField(name=one) for one in fields],
        maintained=True,
    )
    return SchemaChange(create_index=definition)


def is_applied(change: SchemaChange, database: Database) -> bool:
    """Return whether a database has what a change creates. A class may have more properties than the change."""
    classes = {lower_case(definition.name): definition for definition in database.classes}
    if change.HasField("create_class"):
        wanted = change.create_class
        found = classes.get(lower_case(wanted.name))
        return (
            found is not None
            and found.abstract == wanted.abstract
            and _lower(found.super_classes) == _lower(wanted.super_classes)
            and all(_has_property(found, declared) for declared in wanted.properties)
        )
    if change.HasField("create_property"):
        found = classes.get(lower_case(change.create_property.class_name))
        return found is not None and _has_property(found, change.create_property.property)
    index = change.create_index
    return any(
        known.name == index.name
        and known.type == index.type
        and lower_case(known.class_name) == lower_case(index.class_name)
        and [part.name for part in known.fields] == [part.name for part in index.fields]
        for known in database.indexes
    )


def _property(name: str, type_: str) -> PropertyDefinition:
    name = arguments.text("name", name, "the name of a property")
    return PropertyDefinition(name=name, type=arguments.text("type", type_, _TYPE).upper())


def _has_property(definition: ClassDefinition, wanted: PropertyDefinition) -> bool:
    def parts(declared: PropertyDefinition) -> tuple[object, ...]:
        linked_class = lower_case(declared.linked_class)
        return declared.name, declared.type.upper(), linked_class, declared.mandatory, declared.not_null

    return any(parts(found) == parts(wanted) for found in definition.properties)


def _lower(names: Sequence[str]) -> list[str]:
    return [lower_case(name) for name in names]
