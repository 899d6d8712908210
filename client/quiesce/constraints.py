"""Checks one value against the type, bounds and pattern of its property.

The nodes apply these rules to writes, so changing one needs a new cluster level. The client uses them to report the
stored records that violate a new constraint.
"""

import datetime as dt
import re
from dataclasses import dataclass, replace
from decimal import Decimal, InvalidOperation
from typing import Any, Protocol

from msgspec import UNSET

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
from quiesce.v1.databases_pb2 import PropertyDefinition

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


class CompiledPattern(Protocol):
    """A regular expression. Its engine is native code, which the client's distribution does not contain."""

    def matches(self, text: str, /) -> bool:
        """Return whether the whole text matches."""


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
    pattern: CompiledPattern | None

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


def build_constraint(
    class_name: str, property_definition: PropertyDefinition, pattern: CompiledPattern | None
) -> Constraint:
    """Return the constraints of a property whose regexp is `pattern`. An unsupported bound is left out."""
    type_name = to_upper_case(property_definition.type)
    return Constraint(
        name=property_definition.name,
        class_name=class_name,
        type=type_name,
        mandatory=property_definition.mandatory,
        not_null=property_definition.not_null,
        read_only=property_definition.read_only,
        min=parse_bound(type_name, property_definition.min) if property_definition.HasField("min") else None,
        max=parse_bound(type_name, property_definition.max) if property_definition.HasField("max") else None,
        pattern=pattern,
    )


def check_value(constraint: Constraint, value: Any, zone: ZoneOffsets | None = None) -> None:
    """Check the JSON value of a field, which is UNSET if the field is missing. Fractions must be Decimals.

    The bounds of dates and times are local to `zone`, which is None for UTC. A DATE is compared by its calendar day.

    Raises:
        ConstraintViolated: the value violates the property's type or one of its constraints.
    """
    if value is UNSET or value is None:
        if value is UNSET and constraint.mandatory:
            raise constraint.build_violation_error("the mandatory field is missing")
        if value is None and constraint.not_null:
            raise constraint.build_violation_error("the value must not be null")
        return
    if zone is not None and type(value) is int:
        if constraint.type == "DATE":
            # The bounds of a DATE are midnights in UTC.
            value = zone.find_utc_midnight(value)
        elif constraint.has_date_bounds:
            constraint = constraint.apply_time_zone(zone)

    problem = _find_type_problem(constraint.type, value)
    if problem:
        raise constraint.build_violation_error(f"{_format_value(value)} {problem}")
    if constraint.min is not None or constraint.max is not None:
        _check_bounds(constraint, value)
    if constraint.pattern is not None and isinstance(value, str) and not constraint.pattern.matches(value):
        raise constraint.build_violation_error(f"{_format_value(value)} does not match the regexp")


def _check_bounds(constraint: Constraint, value: Any) -> None:
    size, prefix = _measure_value(constraint.type, value)
    if size is None:
        return
    if constraint.min is not None and size < constraint.min:
        detail = f"{prefix}{_format_value(value)} is below the minimum of {constraint.min}"
        raise constraint.build_violation_error(detail)
    if constraint.max is not None and size > constraint.max:
        detail = f"{prefix}{_format_value(value)} is above the maximum of {constraint.max}"
        raise constraint.build_violation_error(detail)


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


def parse_bound(type_name: str, text: str) -> Decimal | None:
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


def _format_value(value: Any) -> str:
    if isinstance(value, str | list | dict):
        return format_short_repr(value, 60)
    text = str(value)
    return text if len(text) <= 60 else text[:59] + "…"
