"""Applies a schema change that gives stored values a new type or constraint, and checks those values.

The first scan refuses the change if a type does not fit. Other clients can store such a value until the change is
applied, so a second scan follows, and the change is reverted if that scan finds one. It also collects the violators of
new constraints, which never stop a change.

Imports, merges, recoveries and undos do not come here, because they must reproduce data that already existed.
"""

import copy
from collections.abc import Callable, Sequence

from quiesce.errors import FailedAfterChange, QuiesceError, StoredValuesUnfit, note_interrupt, wrap_errors_after_change
from quiesce.records import PropertyViolation
from quiesce.records.expectations import copy_without_properties
from quiesce.records.schema import Schema
from quiesce.sql.database_access import UNCERTAIN_SCHEMA_CHANGE, DatabaseAccess, retry_on_lost_view
from quiesce.sql.value_checks import ValueChecks, ValueFindings
from quiesce.v1.databases_pb2 import AlterClass, AlterProperty, Database, DropProperty, PropertyDefinition, SchemaChange

_UNFINISHED_CHECK = (
    "The schema was changed, but the check of the stored values did not finish. To repeat it, set the property's type "
    "again with ALTER PROPERTY"
)


def apply_checked_change(
    database: DatabaseAccess, plan: Callable[[Schema], Sequence[SchemaChange]], *, rechecks_type: bool = False
) -> tuple[Database | None, list[PropertyViolation]]:
    """Apply a change, and return the new definition (None if there was no change) and the violated constraints.

    Args:
        database: the database to change.
        plan: returns at most one change, which creates or alters a property, or alters a class.
        rechecks_type: check the values of an altered property even if its type stays the same.

    Raises:
        StoredValuesUnfit: a new type would change what a stored value means. The schema is as it was.
        FailedAfterChange: the change was applied, but the second scan or the revert failed.
    """
    with database.open_view() as view:
        changes = plan(view.schema)
        if not changes:
            return None, []
        [change] = changes
        class_name = view.schema.get_class(_get_class_name(change)).name
        retyped_name = change.alter_property.property.name if rechecks_type else None
        # The cluster refuses to create a property that exists, whatever its values are.
        is_duplicate = _find_own_property(view.schema, class_name, change.create_property.property.name) is not None
        if not is_duplicate:
            checks = ValueChecks(view.schema, _predict_schema(view.schema, change), class_name, retyped_name)
            _refuse_unfit_values(checks.scan(view, with_constraints=False))

    with note_interrupt(UNCERTAIN_SCHEMA_CHANGE):
        definition = database.alter_schema(changes)
    if is_duplicate:
        return definition, []

    # Start from the new definition, because it has the subclasses and record counts at the moment of the change.
    new_schema = Schema(definition)
    revert = _build_revert(change, new_schema)
    checks = ValueChecks(_predict_schema(new_schema, revert), new_schema, class_name, retyped_name)
    if not checks.has_records:
        return definition, []

    def scan_again() -> ValueFindings:
        with database.open_view() as later_view:
            return checks.scan(later_view, with_constraints=True)

    try:
        with note_interrupt(_UNFINISHED_CHECK):
            findings = retry_on_lost_view(database, scan_again)
    except QuiesceError as error:
        # Wrap a lost view too, because the caller would otherwise start the statement again.
        raise FailedAfterChange(change=_UNFINISHED_CHECK, cause=error.describe_as_cause()) from error
    if findings.unfit:
        unfit = findings.unfit[0]
        leftover = f"The schema was changed, although the new type of {unfit.property} does not fit"
        with wrap_errors_after_change(f"{leftover} {unfit.format_records()}, and could not be changed back"):
            database.alter_schema([revert])
        _refuse_unfit_values(findings)
    return definition, findings.violations


def _refuse_unfit_values(findings: ValueFindings) -> None:
    if findings.unfit:
        unfit = findings.unfit[0]
        raise StoredValuesUnfit(
            property=unfit.property,
            count=unfit.count,
            ids=", ".join(unfit.first_ids),
            records=unfit.format_records(),
            rid=unfit.first_ids[0],
            detail=unfit.detail,
        )


def _get_class_name(change: SchemaChange) -> str:
    return (
        change.create_property.class_name
        or change.alter_property.class_name
        or change.drop_property.class_name
        or change.alter_class.definition.name
    )


def _find_own_property(schema: Schema, class_name: str, name: str) -> PropertyDefinition | None:
    return next((declared for declared in schema.get_class(class_name).properties if declared.name == name), None)


def _predict_schema(schema: Schema, change: SchemaChange) -> Schema:
    """Return the classes and properties after a change. Only the cluster decides whether the change is valid."""
    predicted = Schema(copy.deepcopy(schema.definition))
    owner = predicted.get_class(_get_class_name(change))
    if change.HasField("alter_class"):
        owner.super_classes[:] = change.alter_class.definition.super_classes
        owner.cluster_ids[:] = change.alter_class.definition.cluster_ids
    elif change.HasField("create_property"):
        owner.properties.append(change.create_property.property)
    else:
        name = change.alter_property.property.name or change.drop_property.name
        if (existing := _find_own_property(predicted, owner.name, name)) is not None:
            owner.properties.remove(existing)
        if change.HasField("alter_property"):
            owner.properties.append(change.alter_property.property)
    return predicted


def _build_revert(change: SchemaChange, new_schema: Schema) -> SchemaChange:
    """Return the change that reverts an applied change. An alteration fails if another client has altered it again."""
    owner = new_schema.get_class(_get_class_name(change))
    if change.HasField("alter_class"):
        altered_class = AlterClass(definition=change.alter_class.expected, expected=copy_without_properties(owner))
        return SchemaChange(alter_class=altered_class)
    if change.HasField("create_property"):
        return SchemaChange(
            drop_property=DropProperty(class_name=owner.name, name=change.create_property.property.name)
        )
    altered = change.alter_property
    return SchemaChange(
        alter_property=AlterProperty(class_name=owner.name, property=altered.expected, expected=altered.property)
    )
