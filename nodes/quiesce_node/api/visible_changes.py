"""Selects the parts of the change log that a client's watch may see."""

from collections.abc import Iterator, Set

from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case
from quiesce.v1.changes_pb2 import Change
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.security import SECURITY_BASE_CLASSES, find_security_classes


def select_visible_changes(
    values: list[bytes],
    database: str,
    schema: CompiledSchema | None,
    *,
    granted_ids: Set[int] | None,
    closes_security: bool,
) -> Iterator[bytes]:
    """Filter encoded changes down to those that a watch of `database` may see.

    `schema` is the database's current schema, if it still exists. `closes_security` omits the security classes.
    Unless `granted_ids` is None, other databases that have had the name are omitted.
    """
    name = database.encode()
    security_names = SECURITY_BASE_CLASSES.union(() if schema is None else schema.security.classes)
    for value in values:
        # A substring search is much faster than decoding the changes of other databases.
        if name not in value:
            continue
        change = Change.FromString(value)
        if change.hidden or database not in (change.database, change.schema.former_name):
            continue
        if granted_ids is not None and change.database_id not in granted_ids:
            continue
        _remove_hidden_parts(change)
        had_records = bool(change.clusters)
        if closes_security:
            _remove_security_classes(change, security_names)
        if change.clusters or not had_records:
            yield change.SerializeToString()


def _remove_hidden_parts(change: Change) -> None:
    """Remove the fields that clients must not see or do not need."""
    del change.key_owners[:]
    for number in reversed(range(len(change.clusters))):
        if change.clusters[number].hidden:
            del change.clusters[number]
    if change.schema.HasField("definition"):
        definition = change.schema.definition
        definition.ClearField("allocation")
        for number in reversed(range(len(definition.clusters))):
            if definition.clusters[number].importing:
                del definition.clusters[number]


def _remove_security_classes(change: Change, security_names: Set[str]) -> None:
    """Remove the records that were in a security class when they were written, or whose class is one now."""
    for number in reversed(range(len(change.clusters))):
        columns = change.clusters[number]
        if columns.cluster in change.security_clusters or to_lower_case(columns.class_name) in security_names:
            del change.clusters[number]
    if change.schema.HasField("definition"):
        definition = change.schema.definition
        find_security_classes(Schema(definition)).close_definition(definition)
