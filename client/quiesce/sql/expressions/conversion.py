"""SQL value types, and the table of conversions between them.

Comparisons, methods such as `.asLong()`, and writes to typed properties all use this one table. It follows
OType.convert in OrientDB 3.2. docs/sql.md shows the table and lists the differences: numbers never wrap around, and
no part of a timestamp string is silently dropped.
"""

import base64
import math
import re
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, tzinfo
from decimal import Decimal
from enum import StrEnum
from itertools import product
from typing import Any

from quiesce.errors import QuiesceError
from quiesce.records import RID, Byte, Document, EmbeddedSet, Float, Instant, Long, Short
from quiesce.records.dates import LocalMidnight, list_midnights
from quiesce.records.encoding import EPOCH, MILLISECOND
from quiesce.records.types import is_string
from quiesce.sql.times import MONTH_NAMES, WEEKDAY_NAMES, attach_time_zone
from quiesce.unicode import to_lower_case


class ValueType(StrEnum):
    """The type of a value. Collections of links are collections like any other."""

    NULL = "NULL"
    BOOLEAN = "BOOLEAN"
    BYTE = "BYTE"
    SHORT = "SHORT"
    INTEGER = "INTEGER"
    LONG = "LONG"
    FLOAT = "FLOAT"
    DOUBLE = "DOUBLE"
    DECIMAL = "DECIMAL"
    STRING = "STRING"
    DATE = "DATE"
    DATETIME = "DATETIME"
    BINARY = "BINARY"
    LINK = "LINK"
    LIST = "LIST"
    SET = "SET"
    MAP = "MAP"
    DOCUMENT = "DOCUMENT"


INTEGER_TYPES = (ValueType.BYTE, ValueType.SHORT, ValueType.INTEGER, ValueType.LONG)
# Narrowest first.
NUMBER_TYPES = (*INTEGER_TYPES, ValueType.FLOAT, ValueType.DOUBLE, ValueType.DECIMAL)
TIME_TYPES = (ValueType.DATE, ValueType.DATETIME)
COLLECTION_TYPES = (ValueType.LIST, ValueType.SET)
SCALAR_TYPES = (ValueType.BOOLEAN, *NUMBER_TYPES, ValueType.STRING, *TIME_TYPES, ValueType.BINARY, ValueType.LINK)

_TYPES_BY_CLASS: dict[type, ValueType] = {
    type(None): ValueType.NULL,
    bool: ValueType.BOOLEAN,
    Byte: ValueType.BYTE,
    Short: ValueType.SHORT,
    int: ValueType.INTEGER,
    Long: ValueType.LONG,
    Float: ValueType.FLOAT,
    float: ValueType.DOUBLE,
    Decimal: ValueType.DECIMAL,
    str: ValueType.STRING,
    date: ValueType.DATE,
    datetime: ValueType.DATETIME,
    LocalMidnight: ValueType.DATETIME,
    Instant: ValueType.DATETIME,
    bytes: ValueType.BINARY,
    RID: ValueType.LINK,
    list: ValueType.LIST,
    tuple: ValueType.LIST,
    set: ValueType.SET,
    frozenset: ValueType.SET,
    EmbeddedSet: ValueType.SET,
    dict: ValueType.MAP,
    Document: ValueType.DOCUMENT,
}
_RECAST_CLASSES = (int, LocalMidnight)
_NUMBER_TYPE_SET = frozenset(NUMBER_TYPES)
_WIDENED_TYPES = frozenset((ValueType.INTEGER, ValueType.LONG))
# What Java's `trim` removes.
JAVA_WHITESPACE = "".join(map(chr, range(33)))
_INTEGER_TEXT = re.compile(r"[+-]?[0-9]{1,100}")
_DECIMAL_TEXT = re.compile(r"[+-]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]{1,4})?")
_FLOAT_TEXT = re.compile(rf"({_DECIMAL_TEXT.pattern})[fFdD]?|([+-]?(?:NaN|Infinity))")
_DATE_TEXT = re.compile(r" *(\d{1,4})-(\d\d?)-(\d\d?)", re.ASCII)
_TIME_TEXT = re.compile(
    r"(?:[ T](\d\d?):(\d\d?)(?::(\d\d?)(?:[.:](\d{1,9}))?)? ?(Z|[+-]\d\d(?::?\d\d)?)?)? *", re.ASCII
)


class InvalidTimeText(ValueError):
    """A string starts with a date, but is not a valid timestamp. OrientDB would guess a value."""


class RoundedDouble(float):
    """A DOUBLE parsed from more digits than it can hold. It keeps the original `text` for conversion to DECIMAL."""

    __slots__ = ("text",)
    text: str

    def __neg__(self) -> float:
        return parse_double(str(Decimal(self.text).copy_negate()))


def parse_double(text: str) -> float:
    """Parse a number as a DOUBLE. The result is a RoundedDouble if digits were lost."""
    double = float(text)
    if not double or not math.isfinite(double) or Decimal(repr(double)) == Decimal(text):
        return double
    rounded = RoundedDouble(double)
    rounded.text = text
    return rounded


def get_type(value: Any) -> ValueType:
    """Return the type of a value. An integer that is too large for its type counts as a LONG or a DECIMAL."""
    value_type = _TYPES_BY_CLASS.get(type(value))
    if value_type is None:
        value_type = next(_TYPES_BY_CLASS[base] for base in type(value).__mro__ if base in _TYPES_BY_CLASS)
    if value_type in _WIDENED_TYPES and not -(1 << 31) <= value < 1 << 31:
        return ValueType.LONG if -(1 << 63) <= value < 1 << 63 else ValueType.DECIMAL
    return value_type


def is_number(value: object) -> bool:
    """Return whether a value is a number in OrientDB. A boolean is not a number."""
    return isinstance(value, int | float | Decimal) and not isinstance(value, bool | Instant)


def is_collection(value: object) -> bool:
    """Return whether a value is a list or set of any kind."""
    return isinstance(value, list | set | frozenset | tuple)


def list_items(value: Any) -> list[Any]:
    """Return the items of a collection. Sets are sorted, so that their order is deterministic."""
    return sorted(value, key=_make_item_key) if isinstance(value, set | frozenset) else list(value)


def _make_item_key(item: Any) -> tuple[str, Any]:
    if isinstance(item, RID):
        # Tuples compare three times as fast as ids.
        return ("RID", item.parts)
    return ("", make_number_key(item)) if is_number(item) else (type(item).__name__, item)


def make_number_key(number: Any) -> tuple[bool, Any]:
    """Return the sort key of a number. As in Java, NaN equals itself and is greater than all other numbers."""
    is_nan = number.is_nan() if isinstance(number, Decimal) else isinstance(number, float) and math.isnan(number)
    return (True, 0) if is_nan else (False, number)


def unwrap_column(value: Any) -> Any:
    """Unwrap a single-field document, such as a row of a one-column subquery. Return other values unchanged."""
    return next(iter(value.values())) if isinstance(value, Document) and len(value) == 1 else value


def convert(value: Any, target: ValueType, zone: tzinfo = UTC) -> Any:
    """Convert a value to the `target` type, using the CONVERSIONS table. Null stays null.

    `zone` is the time zone of DATE values, and of timestamp strings without a UTC offset.

    Raises:
        ValueError: there is no conversion between the two types, or the value does not fit the target type.
    """
    source = get_type(value)
    # Integers are converted even if the SQL type matches, because the Python class may not: a large int becomes a Long.
    # Likewise, a LocalMidnight becomes a plain datetime.
    if value is None or (source is target and (isinstance(value, bool) or not isinstance(value, _RECAST_CLASSES))):
        return value
    conversion = CONVERSIONS.get((source, target))
    if conversion is None:
        raise ValueError(f"cannot convert {source} to {target}")
    try:
        return conversion(value, target, zone)
    except ArithmeticError as error:
        raise ValueError(f"the value is out of range for {target}") from error


# --- numbers

_INTEGER_CLASSES: dict[ValueType, tuple[type[int], int]] = {
    ValueType.BYTE: (Byte, 8),
    ValueType.SHORT: (Short, 16),
    ValueType.INTEGER: (int, 32),
    ValueType.LONG: (Long, 64),
}


def _convert_number(number: Any, target: ValueType, _: tzinfo) -> Any:
    """Convert between numeric types. Raises OverflowError if the number is out of range for the target type."""
    if target in _INTEGER_CLASSES:
        integer_class, bits = _INTEGER_CLASSES[target]
        bound = 1 << (bits - 1)
        # The bounds are exclusive because fractions are truncated: -128.9 is still a valid BYTE.
        if not -bound - 1 < number < bound:
            raise OverflowError
        return integer_class(number)

    if target is ValueType.DECIMAL:
        if isinstance(number, RoundedDouble):
            # The literal had more digits than a DOUBLE can hold, so convert its original text.
            return Decimal(number.text)
        if isinstance(number, float) and not math.isfinite(number):
            raise OverflowError
        # Use the printed digits, so that the FLOAT 0.1 becomes the DECIMAL 0.1, not 0.100000001490116…
        decimal = Decimal(to_text(number) if isinstance(number, float) else number)
        # Java's BigDecimal has no negative zero.
        return decimal or decimal.copy_abs()

    # The target is FLOAT or DOUBLE. A 32-bit `Float` is widened through its printed digits too.
    double = float(number.format_shortest() if isinstance(number, Float) and math.isfinite(number) else number)
    result = Float(double) if target is ValueType.FLOAT else double
    # An infinite result is an overflow, unless the input was already infinite.
    if math.isinf(result) and not (isinstance(number, float) and math.isinf(number)):
        raise OverflowError
    return result


def _parse_number(text: str, target: ValueType, zone: tzinfo) -> Any:
    if target in _INTEGER_CLASSES:
        number: Any = int(text) if _INTEGER_TEXT.fullmatch(text) else None
    elif target is ValueType.DECIMAL:
        number = Decimal(text) if _DECIMAL_TEXT.fullmatch(text) else None
    elif match := _FLOAT_TEXT.fullmatch(text.strip(JAVA_WHITESPACE)):
        digits = match[1]
        nan_or_infinity = match[2]
        number = Decimal(digits) if digits else float(nan_or_infinity)
    else:
        number = None
    if number is None:
        raise ValueError("the string is not a number")
    return _convert_number(number, target, zone)


def _parse_boolean(text: str, *_: object) -> bool:
    # `index` raises ValueError for any other string.
    return bool(("false", "true").index(to_lower_case(text)))


# --- times


def to_milliseconds(time: date | Instant, zone: tzinfo = UTC) -> int:
    """Return a time as milliseconds since the Unix epoch. A DATE is treated as midnight in `zone`."""
    if isinstance(time, Instant):
        return int(time)
    if not isinstance(time, datetime):
        return list_midnights(zone, (time - EPOCH.date()).days)[-1]
    return (time - EPOCH) // MILLISECOND


def _convert_milliseconds(milliseconds: Any, target: ValueType, zone: tzinfo) -> date | Instant:
    milliseconds = int(_convert_number(milliseconds, ValueType.LONG, zone))
    try:
        time: datetime = (EPOCH + milliseconds * MILLISECOND).astimezone(zone)
    except OverflowError:
        return Instant(milliseconds)
    return time.date() if target is ValueType.DATE else time


def _convert_time(time: date | Instant, target: ValueType, zone: tzinfo) -> Any:
    milliseconds = to_milliseconds(time, zone)
    return Long(milliseconds) if target is ValueType.LONG else _convert_milliseconds(milliseconds, target, zone)


def _parse_time(text: str, target: ValueType, zone: tzinfo) -> Any:
    """Parse epoch milliseconds, or a date with an optional time of day and UTC offset."""
    if text.isascii() and text.isdigit():
        return _convert_milliseconds(_parse_number(text, ValueType.LONG, zone), target, zone)
    day = _DATE_TEXT.match(text)
    if day is None:
        raise ValueError("the string is not a timestamp")
    time_of_day = _TIME_TEXT.fullmatch(text, day.end())
    if time_of_day is None:
        raise InvalidTimeText(text)

    *clock, fraction, offset = time_of_day.groups("")
    year, month, day_of_month, hour, minute, second = (int(part or 0) for part in (*day.groups(), *clock))
    try:
        text_zone = datetime.fromisoformat(f"2000-01-01T00:00{offset}").tzinfo or zone
        time = attach_time_zone(datetime(year, month, day_of_month, hour, minute, second, tzinfo=UTC), text_zone)
    except ValueError:
        raise InvalidTimeText(text) from None
    milliseconds = int(fraction.ljust(3, "0")[:3])
    return _convert_milliseconds(to_milliseconds(time) + milliseconds, target, zone)


def _format_java_time(time: date) -> str:
    """Return a time in the format of Java's Date.toString."""
    clock = f"{time:%H:%M:%S} {time.tzname()}" if isinstance(time, datetime) else "00:00:00 UTC"
    return f"{WEEKDAY_NAMES[time.weekday()][:3]} {MONTH_NAMES[time.month - 1][:3]} {time.day:02} {clock} {time.year}"


# --- strings


def to_text(value: Any) -> str:
    """Format a value for display. This matches Java, except that times look like `2020-01-02 05:00:00`."""
    return _format_value(value, lambda time: f"{time.year:04}-{time:%m-%d %H:%M:%S}")


def to_java_text(value: Any) -> str:
    """Format a value like Java's toString. SQL expressions use this form when they convert to STRING."""
    return _format_value(value, _format_java_time)


def _format_value(value: Any, format_time: Callable[[date], str]) -> str:
    if is_string(value):
        return value
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return _format_java_float(value)
    if isinstance(value, date):
        return format_time(value)
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}={_format_value(item, format_time)}" for key, item in value.items()) + "}"
    if is_collection(value):
        return "[" + ", ".join(_format_value(item, format_time) for item in list_items(value)) + "]"
    return str(value)


def _format_java_float(value: float) -> str:
    """Format a float like Java's Double.toString, which uses an exponent outside the range [10^-3, 10^7)."""
    if value == 0 or not math.isfinite(value):
        return {"inf": "Infinity", "-inf": "-Infinity", "nan": "NaN"}.get(str(float(value)), str(float(value)))
    shortest = value.format_shortest() if isinstance(value, Float) else repr(value)
    sign, digits, exponent = Decimal(shortest).normalize().as_tuple()
    text = "".join(map(str, digits))
    # The position of the decimal point within the significant digits.
    point = len(text) + int(exponent)
    prefix = "-" if sign else ""
    if -3 < point <= 7:
        if point <= 0:
            return f"{prefix}0.{'0' * -point}{text}"
        text = text.ljust(point, "0")
        return f"{prefix}{text[:point]}.{text[point:] or '0'}"
    return f"{prefix}{text[0]}.{text[1:] or '0'}E{point - 1}"


# --- links and collections


def to_rid(value: Any) -> RID | None:
    """Return the record id of a record, or of a value that converts to a link. Return None for other values."""
    try:
        rid: RID | None = convert(getattr(value, "rid", value), ValueType.LINK)
    except ValueError:
        return None
    return rid


def _parse_link(text: str, *_: object) -> RID:
    try:
        return RID("#" + text.strip().removeprefix("#"))
    except QuiesceError:
        raise ValueError("the string is not a record id") from None


def _convert_only_item(collection: Any, target: ValueType, zone: tzinfo) -> Any:
    """Convert a one-item collection or a one-field document, such as a subquery result, to a scalar."""
    items = list(collection.values() if isinstance(collection, Document) else collection)
    if target is ValueType.STRING:
        should_unwrap = len(items) == 1 and (
            isinstance(collection, Document) or isinstance(items[0], Document) or is_string(items[0])
        )
        if not should_unwrap:
            return to_java_text(collection)
    if len(items) != 1:
        raise ValueError(f"it has {len(items)} items")
    return convert(items[0], target, zone)


def _convert_to_collection(value: Any, target: ValueType, _: tzinfo) -> Any:
    items = list_items(value) if is_collection(value) else [value]
    if target is ValueType.LIST:
        return items
    unique_items: dict[Any, Any] = {}
    for item in items:
        unique_items.setdefault(to_hashable(item), item)
    return EmbeddedSet(unique_items.values())


def to_hashable(value: Any, zone: tzinfo = UTC) -> Any:
    """Return a hashable key for a value. Two values have equal keys if they are equal without type conversion.

    All numeric types are treated as one type. So are DATE and DATETIME, with a DATE treated as midnight in `zone`.
    """
    # Keys are tagged with a type, because Python would otherwise treat TRUE and 1 as equal.
    if type(value) is int:
        return ("number", value)
    value_type = get_type(value)
    if type(value) is str:
        return (value_type, value)
    if value_type in _NUMBER_TYPE_SET:
        is_finite = value.is_finite() if isinstance(value, Decimal) else isinstance(value, int) or math.isfinite(value)
        if not is_finite:
            # Use the text, because NaN is not equal to itself.
            return ("number", str(float(value)))
        # Use a float's printed digits, so that the DOUBLE 0.1 equals the DECIMAL 0.1.
        return ("number", Decimal(to_text(value)) if isinstance(value, float) else value)
    match value_type:
        case ValueType.DATE | ValueType.DATETIME:
            return ("time", to_milliseconds(value, zone))
        case ValueType.SET:
            return ("set", frozenset(to_hashable(item, zone) for item in value))
        case ValueType.LIST:
            return ("list", tuple(to_hashable(item, zone) for item in value))
        case ValueType.MAP | ValueType.DOCUMENT:
            return (value_type, frozenset((key, to_hashable(item, zone)) for key, item in value.items()))
    return (value_type, value)


# --- the table

type _Conversion = Callable[[Any, ValueType, tzinfo], Any]
_ALL_TYPES = tuple(value_type for value_type in ValueType if value_type is not ValueType.NULL)
# Each rule is (source types, target types, conversion function). Later rules override earlier ones.
_RULES: tuple[tuple[tuple[ValueType, ...], tuple[ValueType, ...], _Conversion], ...] = (
    (_ALL_TYPES, (ValueType.STRING,), lambda value, *_: to_java_text(value)),
    (_ALL_TYPES, COLLECTION_TYPES, _convert_to_collection),
    (NUMBER_TYPES, NUMBER_TYPES, _convert_number),
    (NUMBER_TYPES, (ValueType.BOOLEAN,), lambda number, *_: abs(number) >= 1),
    (NUMBER_TYPES, TIME_TYPES, _convert_milliseconds),
    (TIME_TYPES, (*TIME_TYPES, ValueType.LONG), _convert_time),
    ((ValueType.STRING,), (ValueType.BOOLEAN,), _parse_boolean),
    ((ValueType.STRING,), NUMBER_TYPES, _parse_number),
    ((ValueType.STRING,), TIME_TYPES, _parse_time),
    ((ValueType.STRING,), (ValueType.BINARY,), lambda text, *_: base64.b64decode(text, validate=True)),
    ((ValueType.STRING,), (ValueType.LINK,), _parse_link),
    ((*COLLECTION_TYPES, ValueType.DOCUMENT), SCALAR_TYPES, _convert_only_item),
    ((ValueType.MAP,), (ValueType.DOCUMENT,), lambda fields, *_: Document(fields)),
    ((ValueType.DOCUMENT,), (ValueType.MAP,), lambda fields, *_: dict(fields)),
)
CONVERSIONS: dict[tuple[ValueType, ValueType], _Conversion] = {
    pair: conversion for sources, targets, conversion in _RULES for pair in product(sources, targets)
}
