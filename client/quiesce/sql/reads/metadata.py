"""The rows of `metadata:schema` and `metadata:indexmanager`, with the field names of OrientDB's own records."""

import json
from typing import Any

from quiesce.errors import StatementNotSupported
from quiesce.records import Document, EmbeddedSet, Float
from quiesce.records.schema import Schema
from quiesce.sql.rows import ComputedRow
from quiesce.v1.databases_pb2 import ClassDefinition, IndexDefinition, IndexField, PropertyDefinition

# OrientDB's schema record stores each type as its position in this list.
_TYPE_NAMES = (
    "BOOLEAN", "INTEGER", "SHORT", "LONG", "FLOAT", "DOUBLE", "DATETIME", "STRING", "BINARY", "EMBEDDED",
    "EMBEDDEDLIST", "EMBEDDEDSET", "EMBEDDEDMAP", "LINK", "LINKLIST", "LINKSET", "LINKMAP", "BYTE", "TRANSIENT", "DATE",
    "CUSTOM", "DECIMAL", "LINKBAG", "ANY",
)  # fmt: skip
_TYPE_IDS = {name: position for position, name in enumerate(_TYPE_NAMES)}
_SCHEMA_VERSION = 4


def describe_metadata(name: str, schema: Schema) -> ComputedRow:
    """Return the row of `metadata:NAME`. Raises StatementNotSupported for an unknown name."""
    database = schema.definition
    columns: dict[str, Any]
    match name:
        case "schema":
            columns = {"schemaVersion": _SCHEMA_VERSION, "classes": EmbeddedSet(map(_describe_class, database.classes))}
        case "indexmanager":
            columns = {"indexes": EmbeddedSet(_describe_index(index, schema) for index in database.indexes)}
        case _:
            raise StatementNotSupported(
                what=f"metadata:{name[:50]}", instead=": use metadata:schema or metadata:indexmanager"
            )
    return ComputedRow(columns, database.ByteSize())


def _describe_class(definition: ClassDefinition) -> Document:
    return Document(
        name=definition.name,
        shortName=definition.short_name or None,
        description=None,
        defaultClusterId=definition.default_cluster_id if definition.HasField("default_cluster_id") else -1,
        clusterIds=list(definition.cluster_ids) or [-1],
        clusterSelection=definition.cluster_selection or "round-robin",
        overSize=Float(definition.oversize),
        strictMode=definition.strict_mode,
        abstract=definition.abstract,
        properties=EmbeddedSet(map(_describe_property, definition.properties)),
        superClass=next(iter(definition.super_classes), None),
        superClasses=list(definition.super_classes) or None,
        customFields=dict(sorted(definition.custom_fields.items())) or None,
    )


def _describe_property(declared: PropertyDefinition) -> Document:
    optional_fields = {
        "regexp": declared.regexp if declared.HasField("regexp") else None,
        "linkedType": _TYPE_IDS.get(declared.linked_type.upper()),
        "linkedClass": declared.linked_class or None,
    }
    return Document(
        name=declared.name,
        type=_TYPE_IDS.get(declared.type.upper()),
        mandatory=declared.mandatory,
        readonly=declared.read_only,
        notNull=declared.not_null,
        defaultValue=declared.default_value if declared.HasField("default_value") else None,
        min=declared.min if declared.HasField("min") else None,
        max=declared.max if declared.HasField("max") else None,
        **{name: value for name, value in optional_fields.items() if value is not None},
        customFields=dict(sorted(declared.custom_fields.items())) or None,
        collate=declared.collate or "default",
        description=None,
    )


def _describe_index(index: IndexDefinition, schema: Schema) -> Document:
    parts = [_describe_index_field(part, index) for part in index.fields]
    composite = Document(className=index.class_name, indexDefinitions=parts, nullValuesIgnored=index.nulls_ignored)
    cluster_ids = schema.list_cluster_ids(index.class_name)
    return Document(
        type=index.type,
        name=index.name,
        indexDefinition=parts[0] if len(parts) == 1 else composite,
        clusters=EmbeddedSet(cluster.name for cluster in schema.definition.clusters if cluster.id in cluster_ids),
        metadata=Document(json.loads(index.metadata)) if index.metadata else None,
    )


def _describe_index_field(part: IndexField, index: IndexDefinition) -> Document:
    description = Document(
        className=index.class_name,
        field=part.name,
        keyType=part.key_type,
        collate=part.collate or "default",
        nullValuesIgnored=part.nulls_ignored,
    )
    if part.by == IndexField.BY_MAP_KEY:
        description["mapIndexBy"] = "KEY"
    return description
