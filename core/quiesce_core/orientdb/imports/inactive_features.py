"""Notes for the import report about OrientDB features that Quiesce preserves and re-exports, but does not run."""

from collections.abc import Iterable, Iterator

from quiesce.errors import QuiesceError, RestrictedRecords
from quiesce.records.schema import Schema
from quiesce.sql.writes.properties import check_default
from quiesce.text import format_amount
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import Database
from quiesce_core.orientdb.imports.plan import ImportPlan
from quiesce_core.orientdb.survey import ExportSurvey
from quiesce_core.schema.patterns import compile_pattern

_MAX_LISTED_NAMES = 20
# Classes whose records have a special meaning in OrientDB: (what the records are, the consequence in Quiesce).
_ACTIVE_RECORDS = {
    "OFunction": ("stored functions", "they cannot be called"),
    "OSequence": ("sequences", "sequence() is not supported"),
    "OSchedule": ("scheduled events", "they never run"),
}
# The custom class attributes that define triggers, as in OrientDB's OClassTrigger.
_TRIGGER_ATTRIBUTES = frozenset(
    f"on{moment}{event}" for moment in ("Before", "After") for event in ("Create", "Read", "Update", "Delete")
)
_TIME_TYPES = ("DATE", "DATETIME")


def describe_inactive_features(plan: ImportPlan) -> list[str]:
    """Return a note for each OrientDB feature in the file that Quiesce ignores or handles differently."""
    schema = Schema(Database(classes=plan.survey.classes))
    return [
        *_describe_properties(schema),
        *_describe_classes(schema),
        *_describe_records(plan, schema),
        *_describe_indexes(plan),
        *_describe_time_zone(plan, schema),
    ]


def refuse_restricted_records(survey: ExportSurvey) -> None:
    """Raise RestrictedRecords if the import includes records of subclasses of ORestricted."""
    # In a merge, a class may be restricted in the file, in the database, or in both.
    hierarchies = [Schema(Database(classes=classes)) for classes in (survey.classes, survey.target_classes)]
    restricted_names = {name for schema in hierarchies for name in schema.get_subclass_names("ORestricted")}
    restricted_names |= hierarchies[0].collect_descendants(restricted_names)
    counts = {
        definition.name: sum(survey.counts.get(cluster_id, 0) for cluster_id in definition.cluster_ids)
        for definition in survey.classes
        if to_lower_case(definition.name) in restricted_names
    }
    if total := sum(counts.values()):
        classes = _join_names(name for name, count in counts.items() if count)
        raise RestrictedRecords(file=survey.path, records=format_amount(total, "records"), classes=classes)


def _join_names(names: Iterable[str]) -> str:
    ordered = sorted(names)
    hidden_count = len(ordered) - _MAX_LISTED_NAMES
    listed = ", ".join(ordered[:_MAX_LISTED_NAMES])
    return f"{listed} and {hidden_count:,} more" if hidden_count > 0 else listed


def _list_subclasses(schema: Schema, parent: str) -> set[str]:
    names = schema.get_subclass_names(parent)
    return {schema.get_class(name).name for name in names if name != to_lower_case(parent)}


def _describe_properties(schema: Schema) -> Iterator[str]:
    for owner in schema.definition.classes:
        for declared in owner.properties:
            name = f"{owner.name}.{declared.name}"
            if declared.HasField("regexp"):
                try:
                    compile_pattern(declared.regexp)
                except ValueError as error:
                    yield (
                        f"the regexp of property {name} is preserved, "
                        f"but new values are refused until you replace it: {error}"
                    )
            if declared.HasField("default_value"):
                try:
                    check_default(declared, schema)
                except QuiesceError as error:
                    yield (
                        f"the default `{declared.default_value[:100]}` of property {name} cannot be computed, so SQL "
                        f"will reject new records that omit this field. {error.message().removesuffix('.')}"
                    )


def _describe_classes(schema: Schema) -> Iterator[str]:
    classes = schema.definition.classes
    if restricted := _list_subclasses(schema, "ORestricted"):
        yield (
            f"ORestricted has no effect on {_join_names(restricted)}: every user of the database can read and change "
            "all records, and `_allow` is not set on new records"
        )
    triggered = {
        definition.name for definition in classes if _TRIGGER_ATTRIBUTES.intersection(definition.custom_fields)
    }
    triggered |= _list_subclasses(schema, "OTriggered")
    if triggered:
        yield f"the triggers (OTriggered) of {_join_names(triggered)} never run"
    aliases = [f"{definition.short_name} ({definition.name})" for definition in classes if definition.short_name]
    if aliases:
        yield f"SQL does not support short class names, so use the full names: {_join_names(aliases)}"


def _describe_records(plan: ImportPlan, schema: Schema) -> Iterator[str]:
    def count_records(class_name: str) -> int:
        return sum(plan.survey.counts.get(cluster_id, 0) for cluster_id in schema.list_cluster_ids(class_name))

    for class_name, (kind, effect) in _ACTIVE_RECORDS.items():
        if count := count_records(class_name):
            yield f"{kind} are imported as plain records ({format_amount(count, 'records')} of {class_name}): {effect}"
    if schema.find_class("OUser"):
        yield (
            "only administrators can use OUser, ORole and security policies. They grant no rights in Quiesce, and new "
            "OUser passwords are not hashed"
        )


def _describe_indexes(plan: ImportPlan) -> Iterator[str]:
    if names := [index.definition.name for index in plan.survey.indexes if index.definition.algorithm == "LUCENE"]:
        yield f"Lucene indexes cannot be searched: {_join_names(names)}"


def _describe_time_zone(plan: ImportPlan, schema: Schema) -> Iterator[str]:
    # Ignore OrientDB's built-in OSchedule class, because every file contains it.
    time_properties = {
        f"{owner.name}.{declared.name}": declared
        for owner in schema.definition.classes
        for declared in owner.properties
        if declared.type.upper() in _TIME_TYPES and owner.name != "OSchedule"
    }
    has_zone = plan.zones.source != "UTC"
    if plan.options.merge:
        if has_zone and plan.zones.source != plan.zones.target:
            yield "a merge does not change the time zone of the database"
    elif has_zone:
        datetimes = {name: declared for name, declared in time_properties.items() if declared.type.upper() != "DATE"}
        if bounded := [name for name, declared in datetimes.items() if declared.min or declared.max]:
            yield f"MIN and MAX of {_join_names(bounded)} are interpreted in UTC, not in the database's time zone"
    elif time_properties and plan.zones.is_assumed:
        yield "SQL reads and shows times in UTC. If the database used a different time zone, import it with --time-zone"
