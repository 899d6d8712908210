"""Checks documents against the schema: mandatory properties, types, bounds and patterns."""

import datetime as dt
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal, InvalidOperation
from typing import Any

from msgspec import UNSET, Raw

from quiesce.date_keys import ZoneOffsets
from quiesce.errors import ConstraintViolated
from quiesce.indexing import FLOATS, NOT_FINITE
from quiesce.unicode import (
    build_digit_regex,
    build_space_regex,
    format_short_repr,
    strip_spaces,
    to_ascii_digits,
    to_upper_case,
)
from quiesce.v1.databases_pb2 import ClassDefinition, PropertyDefinition
from quiesce_core._native import Pattern
from quiesce_core.schema.bodies import decode_fully, decode_outline
from quiesce_core.schema.patterns import compile_pattern

_RID = re.compile(r"#-?[0-9]+:-?[0-9]+")
_BITS = {"BYTE": 8, "SHORT": 16, "INTEGER": 32, "LONG": 64}
_NUMBERS = frozenset((*_BITS, "FLOAT", "DOUBLE", "DECIMAL"))
_DATES = frozenset(("DATE", "DATETIME"))
_LISTS = frozenset(("EMBEDDEDLIST", "EMBEDDEDSET", "LINKLIST", "LINKSET", "LINKBAG"))
_MAPS = frozenset(("EMBEDDED", "EMBEDDEDMAP", "LINKMAP"))
_STRINGS = frozenset(("STRING", "BINARY", "CUSTOM"))
PROPERTY_TYPES = frozenset((*_NUMBERS, *_DATES, *_LISTS, *_MAPS, *_STRINGS, "BOOLEAN", "LINK", "TRANSIENT", "ANY"))

# OrientDB's default date formats: `2026-12-31`, `2026-12-31 23:59:59` and `2026-12-31 23:59:59:999`. The pattern
# matches exactly what `strptime` accepts in Python 3.11. Other Python versions accept more, but replicas must agree.
_DATE = re.compile(
    "({digit}{{4}})-(1[0-2]|0?[1-9])-(3[01]|[12]{digit}|[0 ]?[1-9])"
    "(?:{space}+(2[0-3]|[01]?{digit}):([0-5]?{digit}):([0-5]?{digit})(?::([0-9]{{1,6}}))?)?".format(
        digit=build_digit_regex(), space=build_space_regex()
    )
)


class _LocalTime(Decimal):
    """A bound that was given as a date and time, in milliseconds as if the database's time zone were UTC."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Constraint:
    """The constraints of one property."""

    name: str
    class_name: str
    type: str
    mandatory: bool
    not_null: bool
    read_only: bool
    min: Decimal | None
    max: Decimal | None
    pattern: Pattern | None

    @property
    def has_date_bounds(self) -> bool:
        """Whether a check may have to parse a date."""
        return self.type in _DATES and (self.min is not None or self.max is not None)

    def apply_time_zone(self, zone: ZoneOffsets) -> Constraint:
        """Return the constraint with its local times converted to instants. As in SQL, the later one counts."""
        return replace(
            self,
            min=Decimal(zone.list_instants(int(self.min))[-1]) if isinstance(self.min, _LocalTime) else self.min,
            max=Decimal(zone.list_instants(int(self.max))[-1]) if isinstance(self.max, _LocalTime) else self.max,
        )

    def build_violation_error(self, detail: str) -> ConstraintViolated:
        """Return the error for a violation."""
        return ConstraintViolated(property=self.name, class_name=self.class_name, detail=detail)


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
        if needs_validation(attribute) and _parse_bound(to_upper_case(property_definition.type), bound) is None:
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
    field is UNSET, and a list or map may still be undecoded (Raw). The bounds of dates and times are local to
    `zone`, which is None for UTC. A DATE is compared by its calendar day.

    Raises:
        ConstraintViolated: for the first property that violates a constraint.
    """
    for constraint in constraints:
        value = values[index_by_name[constraint.name]]
        if value is UNSET:
            if constraint.mandatory:
                raise constraint.build_violation_error("the mandatory field is missing")
        elif value is None:
            if constraint.not_null:
                raise constraint.build_violation_error("the value must not be null")
        elif type(value) is Raw:
            _check_collection(constraint, value)
        elif zone is not None and constraint.type == "DATE" and type(value) is int:
            # The bounds of a DATE are midnights in UTC.
            _check_value(constraint, zone.find_utc_midnight(value))
        elif zone is not None and constraint.has_date_bounds and type(value) is int:
            _check_value(constraint.apply_time_zone(zone), value)
        else:
            _check_value(constraint, value)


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
        _check_value(constraint, decode_outline(text) if has_bounds else empty)
    except ConstraintViolated:
        # Repeat the check on the decoded value, so that the error message shows the real items.
        _check_value(constraint, decode_fully(text))


def _check_value(constraint: Constraint, value: Any) -> None:
    """Check a non-null value against a property's type, bounds and pattern. Raises ConstraintViolated."""
    problem = _find_type_problem(constraint.type, value)
    if problem:
        raise constraint.build_violation_error(f"{_format_value(value)} {problem}")
    if constraint.min is not None or constraint.max is not None:
        size, prefix = _measure_value(constraint.type, value)
        if size is not None:
            if constraint.min is not None and size < constraint.min:
                raise constraint.build_violation_error(
                    f"{prefix}{_format_value(value)} is below the minimum of {constraint.min}"
                )
            if constraint.max is not None and size > constraint.max:
                raise constraint.build_violation_error(
                    f"{prefix}{_format_value(value)} is above the maximum of {constraint.max}"
                )
    if constraint.pattern is not None and isinstance(value, str) and not constraint.pattern.matches(value):
        raise constraint.build_violation_error(f"{_format_value(value)} does not match the regexp")


def _find_type_problem(type_name: str, value: Any) -> str | None:
    """Return why a decoded JSON value is not valid for an OrientDB property type, or None if it is valid.

    The result completes a sentence that starts with the value, as in "300 does not fit type BYTE".
    """
    if type_name in _BITS:
        if not isinstance(value, int) or isinstance(value, bool):
            return f"is not of type {type_name}"
        limit = 1 << (_BITS[type_name] - 1)
        return None if -limit <= value < limit else f"does not fit type {type_name}"

    fits: bool
    if type_name in _NUMBERS:
        fits = isinstance(value, int | Decimal) and not isinstance(value, bool)
        # NaN and infinity are stored as strings.
        fits |= type_name in FLOATS and isinstance(value, str) and value in NOT_FINITE
    elif type_name in _STRINGS:
        fits = isinstance(value, str)
    elif type_name == "BOOLEAN":
        fits = isinstance(value, bool)
    elif type_name in _DATES:
        fits = isinstance(value, int | str) and not isinstance(value, bool)
    elif type_name in _LISTS:
        fits = isinstance(value, list)
    elif type_name in _MAPS:
        fits = isinstance(value, dict)
    elif type_name == "LINK":
        fits = isinstance(value, str) and _RID.fullmatch(to_ascii_digits(value)) is not None
    else:
        fits = True
    return None if fits else f"is not of type {type_name}"


def _measure_value(type_name: str, value: Any) -> tuple[Decimal | int | None, str]:
    """Return the quantity that `min` and `max` limit (None if there is none), and a prefix for the error message.

    The quantity is the value of a number or date, the length of a string or binary, or the size of a collection.
    """
    if type_name in _NUMBERS:
        number = Decimal(value)
        # NaN is neither below the minimum nor above the maximum.
        return (None if number.is_nan() else number), ""
    if type_name in _DATES:
        return (value if isinstance(value, int) else _parse_date_ms(value)), ""
    if isinstance(value, str):
        # Base64 encodes three bytes in four characters.
        size = len(value) * 3 // 4 - value[-2:].count("=") if type_name == "BINARY" else len(value)
        return size, f"the length {size} of "
    if isinstance(value, list | dict):
        return len(value), f"the size {len(value)} of "
    return None, ""


def _parse_bound(type_name: str, text: str) -> Decimal | None:
    """Parse a `min` or `max` into a finite number, or return None. A date becomes Unix milliseconds."""
    if type_name in _DATES:
        millis = _parse_date_ms(text)
        if millis is not None:
            return _LocalTime(millis)
    number = to_ascii_digits(strip_spaces(text))
    if not number.isascii():
        return None
    try:
        bound = Decimal(number)
    except InvalidOperation:
        return None
    return bound if bound.is_finite() else None


def _parse_date_ms(text: str) -> int | None:
    match = _DATE.fullmatch(text)
    if match is None:
        return None
    *parts, fraction = match.groups("0")
    year, month, day, hour, minute, second = (int(to_ascii_digits(part)) for part in parts)
    try:
        timestamp = dt.datetime(year, month, day, hour, minute, second, int(fraction.ljust(6, "0")), dt.UTC)
    except ValueError:
        return None
    return round(timestamp.timestamp() * 1000)


def _compile_constraint(class_name: str, property_definition: PropertyDefinition) -> Constraint:
    """Parse a property's bounds and pattern into a `Constraint`. An unsupported bound or pattern is left out."""
    type_name = to_upper_case(property_definition.type)
    pattern = None
    if property_definition.HasField("regexp"):
        try:
            pattern = compile_pattern(property_definition.regexp)
        except ValueError:
            # See `list_unsupported_patterns`.
            pattern = None
    return Constraint(
        name=property_definition.name,
        class_name=class_name,
        type=type_name,
        mandatory=property_definition.mandatory,
        not_null=property_definition.not_null,
        read_only=property_definition.read_only,
        min=_parse_bound(type_name, property_definition.min) if property_definition.HasField("min") else None,
        max=_parse_bound(type_name, property_definition.max) if property_definition.HasField("max") else None,
        pattern=pattern,
    )


def _is_unconstrained(constraint: Constraint) -> bool:
    accepts_any_value = (
        constraint.type in ("ANY", "TRANSIENT", "") and constraint.min is None and constraint.max is None
    )
    return (
        accepts_any_value
        and constraint.pattern is None
        and not (constraint.mandatory or constraint.not_null or constraint.read_only)
    )


def _format_value(value: Any) -> str:
    if isinstance(value, str | list | dict):
        return format_short_repr(value, 60)
    text = str(value)
    return text if len(text) <= 60 else text[:59] + "…"
