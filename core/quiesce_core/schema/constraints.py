"""Checks documents against the schema: mandatory properties, types, bounds and patterns."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from msgspec import Raw

from quiesce.constraints import Constraint, build_constraint, check_value, parse_bound
from quiesce.date_keys import ZoneOffsets
from quiesce.errors import ConstraintViolated
from quiesce.unicode import to_upper_case
from quiesce.v1.databases_pb2 import ClassDefinition, PropertyDefinition
from quiesce_core.schema.bodies import decode_fully, decode_outline
from quiesce_core.schema.patterns import compile_pattern


@dataclass(frozen=True, slots=True)
class UnsupportedPattern:
    """A property whose regexp cannot be evaluated. Only an import can store such a regexp."""

    name: str
    class_name: str
    problem: str

    def build_refusal(self) -> ConstraintViolated:
        """Return the error for a value that would have to be checked."""
        detail = (
            f"the value cannot be checked against the regexp, because {self.problem}. "
            f"Replace the regexp with ALTER PROPERTY {self.class_name}.{self.name} REGEXP, or set it to null"
        )
        return ConstraintViolated(property=self.name, class_name=self.class_name, detail=detail)


def list_unsupported_patterns(lineage: Sequence[ClassDefinition]) -> tuple[UnsupportedPattern, ...]:
    """Return a class's own and inherited properties whose regexp cannot be evaluated."""
    patterns = []
    seen_names: set[str] = set()
    for definition in lineage:
        for declared in definition.properties:
            if declared.name not in seen_names and declared.HasField("regexp"):
                try:
                    compile_pattern(declared.regexp)
                except ValueError as error:
                    patterns.append(UnsupportedPattern(declared.name, definition.name, str(error)))
            seen_names.add(declared.name)
    return tuple(patterns)


def compile_constraints(lineage: Sequence[ClassDefinition]) -> tuple[Constraint, ...]:
    """Return a class's own and inherited constraints. `lineage` is the class followed by its superclasses."""
    constraints: dict[str, Constraint] = {}
    for definition in lineage:
        for property_definition in definition.properties:
            if property_definition.name not in constraints:
                constraints[property_definition.name] = _compile_constraint(definition.name, property_definition)
    return tuple(constraint for constraint in constraints.values() if not _is_unconstrained(constraint))


def find_bound_problem(
    property_definition: PropertyDefinition, previous: PropertyDefinition | None = None
) -> str | None:
    """Return why a property's `min`, `max` or `regexp` is invalid, or None if they are all valid.

    When a property is altered, pass its `previous` definition. A value is then not validated if neither it nor the
    property's type changes, because an import may have stored a value that only OrientDB supports.
    """

    def needs_validation(attribute: str) -> bool:
        if not property_definition.HasField(attribute):  # type: ignore[arg-type]
            return False
        if previous is None or previous.type != property_definition.type:
            return True
        return bool(getattr(previous, attribute) != getattr(property_definition, attribute))

    for attribute in ("min", "max"):
        bound = getattr(property_definition, attribute)
        if needs_validation(attribute) and parse_bound(to_upper_case(property_definition.type), bound) is None:
            return f"{attribute} `{bound}` is not a valid bound for type {property_definition.type}"

    if needs_validation("regexp"):
        try:
            compile_pattern(property_definition.regexp)
        except ValueError as error:
            return f"regexp `{property_definition.regexp}`: {error}"
    return None


def check_constraints(
    constraints: Sequence[Constraint],
    values: tuple[Any, ...],
    index_by_name: Mapping[str, int],
    zone: ZoneOffsets | None = None,
) -> None:
    """Check a document's field values against the constraints of its class.

    `values` comes from a field reader, and `index_by_name` maps each field name to its index in `values`. A missing
    field is UNSET, and a list or map may still be undecoded (Raw). For `zone`, see `check_value`.

    Raises:
        ConstraintViolated: for the first property that violates a constraint.
    """
    for constraint in constraints:
        value = values[index_by_name[constraint.name]]
        if type(value) is Raw:
            _check_collection(constraint, value)
        else:
            check_value(constraint, value, zone)


def check_read_only_unchanged(
    constraints: Sequence[Constraint],
    old_values: tuple[Any, ...],
    new_values: tuple[Any, ...],
    index_by_name: Mapping[str, int],
    zone: ZoneOffsets | None = None,
    pay_for_respelling: Callable[[str, bytes], None] = lambda *_: None,
) -> None:
    """Check that an update does not change read-only properties.

    `index_by_name` maps each field name to its index in `old_values` and `new_values`. A list or map may still be raw
    JSON, which must be decoded if it differs. `pay_for_respelling` is called first with the property name and that
    JSON, to charge the decoding to the write's budget. Outside UTC, a DATE may move between the forms of its day.

    Raises:
        ConstraintViolated: a read-only property changed.
    """
    for constraint in constraints:
        if not constraint.read_only:
            continue
        old = old_values[index_by_name[constraint.name]]
        new = new_values[index_by_name[constraint.name]]
        if zone is not None and constraint.type == "DATE" and type(new) is int and old in zone.list_forms(new):
            continue
        # Different JSON can encode equal values, such as `[1.0]` and `[ 1.00 ]`.
        if old != new:
            raw_json = b"".join(value for value in (old, new) if type(value) is Raw)
            pay_for_respelling(constraint.name, raw_json)
            if decode_fully(old) != decode_fully(new):
                raise constraint.build_violation_error("it is read-only")


def _check_collection(constraint: Constraint, text: Raw) -> None:
    """Check a raw list or map without decoding its items. Without size bounds, an empty stand-in is enough."""
    has_bounds = constraint.min is not None or constraint.max is not None
    empty: object = [] if memoryview(text)[0] in b"[" else {}
    try:
        check_value(constraint, decode_outline(text) if has_bounds else empty)
    except ConstraintViolated:
        # Repeat the check on the decoded value, so that the error message shows the real items.
        check_value(constraint, decode_fully(text))


def _compile_constraint(class_name: str, property_definition: PropertyDefinition) -> Constraint:
    """Parse a property's bounds and pattern into a `Constraint`. An unsupported bound or pattern is left out."""
    pattern = None
    if property_definition.HasField("regexp"):
        try:
            pattern = compile_pattern(property_definition.regexp)
        except ValueError:
            # See `list_unsupported_patterns`.
            pattern = None
    return build_constraint(class_name, property_definition, pattern)


def _is_unconstrained(constraint: Constraint) -> bool:
    accepts_any_value = (
        constraint.type in ("ANY", "TRANSIENT", "") and constraint.min is None and constraint.max is None
    )
    return (
        accepts_any_value
        and constraint.pattern is None
        and not (constraint.mandatory or constraint.not_null or constraint.read_only)
    )
