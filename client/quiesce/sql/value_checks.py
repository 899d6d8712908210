"""Finds the stored values that do not fit the new types and constraints of a schema.

A value fits a type if converting it, as an assignment would, gives an equal value. So 7 fits DOUBLE and 20.0 fits
INTEGER, but 19.99 does not fit INTEGER, and 7 does not fit STRING. Reads then return an equal value too.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import tzinfo
from decimal import Decimal
from functools import partial
from typing import Any, NamedTuple

import msgspec

from quiesce.constraints import CompiledPattern, Constraint, build_constraint, check_value
from quiesce.date_keys import measure_zone_offsets
from quiesce.errors import ConstraintViolated, CoreDistributionMissing, UnfitValue
from quiesce.records import RID, Document, LinkBag, PropertyViolation, RecordKind
from quiesce.records.editing import BodyEditor
from quiesce.records.schema import Schema
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.expressions.conversion import get_type, is_collection, list_items, to_hashable, to_text
from quiesce.sql.expressions.evaluation import EvaluationContext
from quiesce.sql.expressions.link_cache import LinkCache, find_no_records
from quiesce.sql.expressions.patterns import compile_property_pattern
from quiesce.sql.expressions.stored_values import DECODING_ERRORS
from quiesce.sql.rows import SizeMeter
from quiesce.sql.times import localize_times
from quiesce.sql.writes.properties import PropertyConverter
from quiesce.v1.databases_pb2 import ClassDefinition, PropertyDefinition

_LISTED_IDS = 10
_UNDECLARED = PropertyDefinition(type="ANY")
_decode_exact_json = msgspec.json.Decoder(float_hook=Decimal).decode


class ValueFindings(NamedTuple):
    """The result of a scan, with one entry for each property."""

    # The records whose value would change its meaning.
    unfit: list[PropertyViolation]
    # The records that the nodes would refuse if they were new.
    violations: list[PropertyViolation]


@dataclass(frozen=True, slots=True)
class _Field:
    """A field of one class's records, and what has changed about it."""

    class_name: str
    declared: PropertyDefinition
    # The property in messages, such as `Item.price`.
    label: str
    has_new_type: bool = False
    has_new_constraint: bool = False
    # The property is unchanged, but it embeds documents of a class that has a new type.
    embeds_new_type: bool = False


# Returns what is wrong with a record, or None.
type _Test = Callable[[BodyEditor], str | None]


class _Tally(dict[str, PropertyViolation]):
    """The failed records of each property."""

    def add_record(self, label: str, rid: RID, detail: str) -> None:
        entry = self.get(label) or PropertyViolation(label, 0, [], detail)
        if entry.count < _LISTED_IDS:
            entry.first_ids.append(rid)
        self[label] = replace(entry, count=entry.count + 1)


class ValueChecks:
    """The checks that the records need when one class changes from the `old` schema to the `new` one.

    The property `retyped_name` counts as having a new type in any case.
    """

    def __init__(self, old: Schema, new: Schema, class_name: str, retyped_name: str | None) -> None:
        self._old = old
        self._new = new
        self._fields_by_cluster: dict[int, list[_Field]] = {}
        retyped = new.find_property(class_name, retyped_name) if retyped_name else None
        retyped_classes = set()
        for name in new.get_subclass_names(class_name):
            owner = new.classes[name]
            if any(field.has_new_type for field in self._compare_class(class_name, owner, owner.name, retyped)):
                retyped_classes.add(name)
            for cluster_id in filter(self._is_filled, owner.cluster_ids):
                old_name = old.owners[cluster_id].name if cluster_id in old.owners else ""
                self._add_fields([cluster_id], list(self._compare_class(class_name, owner, old_name, retyped)))
        self._add_embedding_fields(retyped_classes)

    @property
    def has_records(self) -> bool:
        """Whether any record needed a check when the new schema was read."""
        return bool(self._fields_by_cluster)

    def _is_filled(self, cluster_id: int) -> bool:
        # The cluster itself refuses changes that affect the records which this user may not read.
        return self._new.count_records([cluster_id]) > 0 and cluster_id not in self._new.closed_clusters

    def _add_fields(self, cluster_ids: Sequence[int], fields: list[_Field]) -> None:
        for cluster_id in cluster_ids if fields else ():
            self._fields_by_cluster.setdefault(cluster_id, []).extend(fields)

    def _compare_class(
        self, changed_class: str, owner: ClassDefinition, old_name: str, retyped: PropertyDefinition | None
    ) -> Iterator[_Field]:
        """Yield the own and inherited properties of a class that have a new type or a tighter constraint."""
        old_properties = self._old.get_properties(old_name)
        for name, declared in self._new.get_properties(owner.name).items():
            previous = old_properties.get(name, _UNDECLARED)
            has_new_type = declared == retyped or _format_type(declared) != _format_type(previous)
            if has_new_type or (declared != previous and _is_tightened(previous, declared)):
                label = f"{changed_class}.{name}"
                yield _Field(owner.name, declared, label, has_new_type=has_new_type, has_new_constraint=True)

    def _add_embedding_fields(self, retyped_classes: set[str]) -> None:
        """Add the properties that are declared to embed documents of these classes, at any depth."""
        if not retyped_classes:
            return
        schema = self._new
        remaining = [
            (owner, declared)
            for owner in schema.definition.classes
            for declared in owner.properties
            if declared.linked_class and declared.type.upper().startswith("EMBEDDED")
        ]
        while found := [
            pair for pair in remaining if retyped_classes & schema.get_subclass_names(pair[1].linked_class)
        ]:
            for owner, declared in found:
                remaining.remove((owner, declared))
                for name in schema.get_subclass_names(owner.name):
                    retyped_classes.add(name)
                    subclass = schema.classes[name]
                    field = _Field(subclass.name, declared, f"{owner.name}.{declared.name}", embeds_new_type=True)
                    self._add_fields(list(filter(self._is_filled, subclass.cluster_ids)), [field])

    def scan(self, view: DatabaseView, *, with_constraints: bool) -> ValueFindings:
        """Read the affected records, and check their types. Nothing is read if there is nothing to check."""
        unfit = _Tally()
        violations = _Tally()
        unchecked: dict[str, PropertyViolation] = {}
        for cluster_id, fields in sorted(self._fields_by_cluster.items()):
            tests: list[tuple[_Tally, str, _Test]] = []
            for field in fields:
                if field.has_new_type or field.embeds_new_type:
                    tests.append((unfit, field.label, self._build_type_test(field)))
                if field.has_new_constraint and with_constraints:
                    constraint = build_constraint(field.class_name, field.declared, _compile_regexp(field, unchecked))
                    tests.append((violations, field.label, partial(self._find_violation, constraint)))
            if tests and view.schema.count_records([cluster_id]):
                _test_records(view, cluster_id, tests)
        return ValueFindings(list(unfit.values()), [*violations.values(), *unchecked.values()])

    def _build_type_test(self, field: _Field) -> _Test:
        name = field.declared.name
        fits_new = _build_fit_test(self._new, field)
        fits_old = _build_fit_test(self._old, field)
        zone = self._new.time_zone

        def find_unfit_value(body: BodyEditor) -> str | None:
            if name not in body.fields:
                return None
            value = localize_times(body.decode_field(name), zone)
            if fits_new(value) or (field.embeds_new_type and not fits_old(value)):
                return None
            type_name = _format_type(field.declared)
            return f"the {get_type(value)} `{to_text(value)[:100]}` would not keep its value as {type_name}"

        return find_unfit_value

    def _find_violation(self, constraint: Constraint, body: BodyEditor) -> str | None:
        text = body.fields.get(constraint.name)
        zone = measure_zone_offsets(self._new.time_zone_name) if constraint.has_date_bounds else None
        try:
            check_value(constraint, msgspec.UNSET if text is None else _decode_exact_json(text), zone)
        except ConstraintViolated as error:
            return error.fields["detail"]
        return None


def _test_records(view: DatabaseView, cluster_id: int, tests: Sequence[tuple[_Tally, str, _Test]]) -> None:
    for batch in view.scan(cluster=cluster_id):
        for record in batch:
            if record.kind != RecordKind.DOCUMENT:
                continue
            # A damaged body has no values whose meaning could change.
            with suppress(*DECODING_ERRORS):
                body = BodyEditor(record.body)
                for tally, label, test in tests:
                    if (detail := test(body)) is not None:
                        tally.add_record(label, RID(record.cluster, record.position), detail)


def _compile_regexp(field: _Field, unchecked: dict[str, PropertyViolation]) -> CompiledPattern | None:
    """Return a property's pattern, if it has one. If the pattern cannot be evaluated, say so in `unchecked`."""
    if not field.declared.HasField("regexp"):
        return None
    try:
        return compile_property_pattern(field.declared.regexp)
    except CoreDistributionMissing:
        detail = "checking a regexp requires the quiesce-core package, which is not installed"
    except ValueError as error:
        detail = f"its regexp cannot be checked, because {error}"
    unchecked[field.label] = PropertyViolation(field.label, 0, [], detail)
    return None


def _format_type(declared: PropertyDefinition) -> str:
    """Return all that determines the conversion of a property's values. The class that a link points to does not."""
    type_name = declared.type.upper()
    if not type_name.startswith("EMBEDDED"):
        return type_name
    return f"{type_name} {declared.linked_class or declared.linked_type.upper()}".rstrip()


def _is_tightened(old: PropertyDefinition, new: PropertyDefinition) -> bool:
    """Return whether the new constraints may refuse a value that the old ones accept."""
    before = build_constraint("", old, None)
    after = build_constraint("", new, None)
    return (
        after.mandatory > before.mandatory
        or after.not_null > before.not_null
        or (after.min is not None and (before.min is None or after.min > before.min))
        or (after.max is not None and (before.max is None or after.max < before.max))
        or (new.HasField("regexp") and new.regexp != old.regexp)
    )


def _build_fit_test(schema: Schema, field: _Field) -> Callable[[Any], bool]:
    """Return a function that tells whether a value stays the same if it is assigned to a field."""
    meter = SizeMeter()
    context = EvaluationContext(LinkCache(find_no_records, meter), meter, schema)
    converter = PropertyConverter(context, adds_defaults=False)
    owner = Document({"@class": field.class_name})

    def fits(value: Any) -> bool:
        try:
            converted = converter.convert_field(owner, field.declared.name, value)
        except UnfitValue:
            return False
        return _has_same_meaning(value, converted, schema.time_zone)

    return fits


def _has_same_meaning(stored: Any, converted: Any, zone: tzinfo) -> bool:
    """Return whether two values differ at most in the width of numbers, and in the kind of their collections."""
    if isinstance(stored, dict):
        # A map may gain a class.
        return isinstance(converted, dict) and all(
            _has_same_meaning(item, converted.get(key), zone) for key, item in stored.items()
        )
    if not is_collection(stored):
        return bool(to_hashable(stored, zone) == to_hashable(converted, zone))
    if not is_collection(converted) or len(stored) != len(converted):
        return False
    if isinstance(stored, LinkBag) and isinstance(converted, set):
        # The order of a bag has no meaning, unlike that of a list.
        stored = set(stored)
    pairs = zip(list_items(stored), list_items(converted), strict=False)
    return all(_has_same_meaning(item, converted_item, zone) for item, converted_item in pairs)
