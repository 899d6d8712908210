"""The `system` database, in which the coordinators store their state. It has one class for each kind of document."""

from collections.abc import Mapping
from typing import Any

import msgspec

from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import (
    ClassDefinition,
    CreateProperty,
    IndexDefinition,
    IndexField,
    PropertyDefinition,
    SchemaChange,
)

SYSTEM = "system"
# The class for backup policies, and its key property. A restore also writes these documents.
POLICY = "Policy"
POLICY_KEY = "name"
# The class for what the cluster records about each repository, and its key property.
PROTECTION = "Protection"
PROTECTION_KEY = "location"
# The class for the roster of standbys.
STANDBYS = "Standbys"
# A class without documents. A restore creates it only in a staging cluster.
STAGING = "Staging"


class DeclaredStandbys(msgspec.Struct, frozen=True):
    """The part of the roster of standbys that the nodes read too, to decide whether to wait after a restart."""

    expected: int = 0


def format_json_field(class_name: str) -> str:
    """Return the name of the field that contains the value, in a class whose values are stored as JSON."""
    return to_lower_case(class_name)


def parse_json_document[Value](class_name: str, document: Mapping[str, Any], value_type: type[Value]) -> Value:
    """Return the value of a document that stores it as JSON. Raises KeyError or msgspec.DecodeError."""
    return msgspec.json.decode(str(document[format_json_field(class_name)]), type=value_type)


def build_document_class_changes(name: str, key: str) -> list[SchemaChange]:
    """Return the schema changes that create a class with the unique property `key`."""
    definition = PropertyDefinition(name=key, type="STRING", mandatory=True, not_null=True)
    unique = IndexDefinition(
        name=f"{name}.{key}",
        type="UNIQUE",
        class_name=name,
        fields=[IndexField(name=key, key_type="STRING", by=IndexField.BY_VALUE)],
        maintained=True,
    )
    return [
        SchemaChange(create_class=ClassDefinition(name=name)),
        SchemaChange(create_property=CreateProperty(class_name=name, property=definition)),
        SchemaChange(create_index=unique),
    ]
