"""What a schema change expects of the database, so that it applies only to the schema that its client has read."""

import copy

from quiesce.errors import DatabaseReplaced, DefinitionOutdated
from quiesce.records.schema import Schema
from quiesce.v1.databases_pb2 import AlterClass, AlterProperty, AlterSchemaRequest, ClassDefinition


def copy_without_properties(definition: ClassDefinition) -> ClassDefinition:
    """Return the part of a class that `AlterClass` replaces."""
    stripped = copy.deepcopy(definition)
    stripped.ClearField("properties")
    return stripped


def has_expectations(request: AlterSchemaRequest) -> bool:
    """Return whether a request has fields that need cluster level 6."""
    return bool(request.database_id or _list_expecting_changes(request))


def clear_expectations(request: AlterSchemaRequest) -> None:
    """Remove the fields that nodes of 0.7.0 do not know."""
    request.database_id = 0
    for change in _list_expecting_changes(request):
        change.ClearField("expected")


def check_expectations(request: AlterSchemaRequest, schema: Schema) -> None:
    """Check a request against the schema that it would change.

    Raises:
        DatabaseReplaced: another database has taken the name.
        DefinitionOutdated, UnknownClass: another client has changed a class or property that the request replaces.
    """
    if request.database_id not in (0, schema.id):
        raise DatabaseReplaced(database=schema.name)
    for change in _list_expecting_changes(request):
        if isinstance(change, AlterClass):
            definition = schema.get_class(change.definition.name)
            is_current = change.expected == copy_without_properties(definition)
        else:
            definition = schema.get_class(change.class_name)
            is_current = change.expected in definition.properties
        if not is_current:
            raise DefinitionOutdated(database=schema.name, detail=f"class `{definition.name}` was changed")


def _list_expecting_changes(request: AlterSchemaRequest) -> list[AlterClass | AlterProperty]:
    return [
        alteration
        for change in request.changes
        for alteration in (change.alter_class, change.alter_property)
        if alteration.HasField("expected")
    ]
