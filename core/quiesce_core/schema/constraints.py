"""Checks documents against the schema: mandatory properties, types, bounds and patterns."""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from typing import Any

from msgspec import UNSET, Raw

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

# OrientDB's default formats for dates in text: `2026-12-31`, `2026-12-31 23:59:59` and `2026-12-31 23:59:59:999`.
# This is what `strptime` accepts in Python 3.11. Other versions accept more.
_DATE = re.compile(
    "({digit}{{4}})-(1[0-2]|0?[1-9])-(3[01]|[12]{digit}|[0 ]?[1-9])"
    "(?:{space}+(2[0-3]|[01]?{digit}):([0-5]?{digit}):([0-5]?{digit})(?::([0-9]{{1,6}}))?)?".format(
        digit=build_digit_regex(), space=build_space_regex()
    )
)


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

    def build_violation_error(self, detail: str) -> ConstraintViolated:
        """Return the error for a violation."""
        return ConstraintViolated(property=self.name, class_name=self.class_name, detail=detail)


def compile_constraints(lineage: Sequence[ClassDefinition]) -> tuple[Constraint, ...]:
    """Return the constraints of a class. `lineage` is the class, followed by its super-classes."""
    constraints: dict[str, Constraint] = {}
    for definition in lineage:
        for property_definition in definition.properties:
            if property_definition.name not in constraints:
                constraints[property_definition.name] = _compile_constraint(definition.name, property_definition)
    return tuple(constraint for constraint in constraints.values() if not _is_unconstrained(constraint))


def find_bound_problem(
    property_definition: PropertyDefinition, previous: PropertyDefinition | None = None
) -> str | None:
    """Return why the bounds or the pattern of a property cannot be checked, or None.

    `previous` is the previous definition. Unsupported values that an import brought may stay if they do not change.
    """

    def is_new(attribute: str) -> bool:
        if not property_definition.HasField(attribute):  # type: ignore[arg-type]
            return False
        return previous is None or (previous.type, getattr(previous, attribute)) != (
            property_definition.type,
            getattr(property_definition, attribute),
        )

    for attribute in ("min", "max"):
        if (
            is_new(attribute)
            and _parse_bound(to_upper_case(property_definition.type), getattr(property_definition, attribute)) is None
        ):
            return (
                f"{attribute} `{getattr(property_definition, attribute)}` is not a bound for type "
                f"{property_definition.type}"
            )
    if is_new("regexp"):
        try:
            compile_pattern(property_definition.regexp)
        except ValueError as error:
            return f"regexp `{property_definition.regexp}`: {error}"
    return None


def check_constraints(
    constraints: Sequence[Constraint], values: tuple[Any, ...], index_by_name: Mapping[str, int]
) -> None:
    """Check the values of a document.

    Raises:
        ConstraintViolated: names the first property that violates a constraint.
    """
    for constraint in constraints:
        value = values[index_by_name[constraint.name]]
        if value is UNSET:
            if constraint.mandatory:
                raise constraint.build_violation_error("it is mandatory and absent")
        elif value is None:
            if constraint.not_null:
                raise constraint.build_violation_error("it is null")
        elif type(value) is Raw:
            _check_collection(constraint, value)
        else:
            _check_value(constraint, value)


def check_read_only_unchanged(
    constraints: Sequence[Constraint],
    old_values: tuple[Any, ...],
    new_values: tuple[Any, ...],
    index_by_name: Mapping[str, int],
    pay_for_respelling: Callable[[str, bytes], None] = lambda *_: None,
) -> None:
    """Check that an update does not change read-only properties.

    `pay_for_respelling` gets the name of a property, and the texts of it that must be decoded.

    Raises:
        ConstraintViolated: it does.
    """
    for constraint in constraints:
        if constraint.read_only:
            old = old_values[index_by_name[constraint.name]]
            new = new_values[index_by_name[constraint.name]]
            # Different texts can have equal values, such as `[1.0]` and `[ 1.00 ]`.
            if old != new:
                pay_for_respelling(constraint.name, b"".join(value for value in (old, new) if type(value) is Raw))
                if decode_fully(old) != decode_fully(new):
                    raise constraint.build_violation_error("it is read-only")


def _check_collection(constraint: Constraint, text: Raw) -> None:
    """Check a list or a map without decoding its items. Only bounds need their number."""
    has_bounds = constraint.min is not None or constraint.max is not None
    empty: object = [] if memoryview(text)[0] in b"[" else {}
    try:
        _check_value(constraint, decode_outline(text) if has_bounds else empty)
    except ConstraintViolated:
        # Raise the error again, with the real items in its text.
        _check_value(constraint, decode_fully(text))


def _check_value(constraint: Constraint, value: Any) -> None:
    problem = _find_type_problem(constraint.type, value)
    if problem:
        raise constraint.build_violation_error(f"{_format_value(value)} {problem}")
    if constraint.min is not None or constraint.max is not None:
        size, prefix = _measure_value(constraint.type, value)
        if size is not None:
            if constraint.min is not None and size < constraint.min:
                raise constraint.build_violation_error(
                    f"{prefix}{_format_value(value)} is under the minimum of {constraint.min}"
                )
            if constraint.max is not None and size > constraint.max:
                raise constraint.build_violation_error(
                    f"{prefix}{_format_value(value)} is over the maximum of {constraint.max}"
                )
    if constraint.pattern is not None and isinstance(value, str) and not constraint.pattern.matches(value):
        raise constraint.build_violation_error(f"{_format_value(value)} does not match the regexp")


def _find_type_problem(type_name: str, value: Any) -> str | None:
    if type_name in _BITS:
        if not isinstance(value, int) or isinstance(value, bool):
            return f"is not of type {type_name}"
        bits = _BITS[type_name]
        return None if -(1 << bits - 1) <= value < 1 << bits - 1 else f"does not fit type {type_name}"
    fits: bool
    if type_name in _NUMBERS:
        fits = isinstance(value, int | Decimal) and not isinstance(value, bool)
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
    if type_name in _NUMBERS:
        number = Decimal(value)
        # NaN is neither below the minimum nor above the maximum.
        return None if number.is_nan() else number, ""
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
    if type_name in _DATES:
        millis = _parse_date_ms(text)
        if millis is not None:
            return Decimal(millis)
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
    type_name = to_upper_case(property_definition.type)
    pattern = None
    if property_definition.HasField("regexp"):
        try:
            pattern = compile_pattern(property_definition.regexp)
        except ValueError:
            # Only an import can bring an unsupported pattern. The import reports it, and the pattern is not checked.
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
