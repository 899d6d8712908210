"""Implements `format(pattern, …)` and `.format(pattern)` for the commonly used subset of Java's String.format."""

import math
import re
from datetime import UTC, datetime
from decimal import ROUND_HALF_UP, Context, Decimal
from typing import Any

from quiesce.errors import StatementNotSupported, UnfitValue
from quiesce.records.schema import load_time_zone
from quiesce.records.types import is_string
from quiesce.sql.expressions.conversion import (
    INTEGER_TYPES,
    TIME_TYPES,
    ValueType,
    convert,
    get_type,
    is_number,
    to_java_text,
    to_text,
)
from quiesce.sql.expressions.values import is_multi_value, list_values
from quiesce.sql.rows import check_computed_size
from quiesce.sql.times import format_time_pattern

# %[argument number$][flags][width][.precision]conversion
_SPECIFIER = re.compile(r"%(?:([1-9]\d?)\$)?([-0,]*)([1-9]\d{0,2})?(?:\.(\d\d?))?(.?)", re.DOTALL | re.ASCII)
_CONSTANTS = {"%%": "%", "%n": "\n"}
_EXACT = Context(prec=1_000, rounding=ROUND_HALF_UP)


def format_values(pattern: Any, *values: Any) -> str:
    """Substitute the values for the `%s`, `%d` and `%f` specifiers in a pattern, like Java's String.format.

    Raises:
        StatementNotSupported: the pattern contains an unsupported specifier.
        UnfitValue: a value is missing, or has the wrong type for its specifier.
    """
    if not is_string(pattern):
        raise UnfitValue(detail=f"the format() pattern must be a string, not `{to_text(pattern)[:100]}`")
    next_position = 0
    size_bytes = 0

    def format_specifier(specifier: re.Match[str]) -> str:
        nonlocal next_position, size_bytes
        if specifier[0] in _CONSTANTS:
            return _CONSTANTS[specifier[0]]
        # A specifier such as `%2$s` selects its argument by number.
        if argument_number := specifier[1]:
            position = int(argument_number) - 1
        else:
            position = next_position
            next_position += 1
        if position >= len(values):
            raise UnfitValue(detail=f"format() is missing an argument for `{specifier[0]}`")
        text = _format_value(values[position], specifier)
        size_bytes += len(text)
        check_computed_size(size_bytes)
        return text

    return _SPECIFIER.sub(format_specifier, pattern)


def _format_value(value: Any, specifier: re.Match[str]) -> str:
    """Format one value according to a specifier such as `%-10s`, `%05d` or `%,.2f`.

    The rules follow Java's String.format: `%d` accepts only integer types, `%f` accepts only the other numeric types
    and defaults to six decimal places, and null is printed as text by every specifier.
    """
    _, flags, width, precision, conversion = specifier.groups("")
    is_supported = {"s": flags in ("", "-"), "d": not precision, "f": True}.get(conversion)
    is_left_aligned = "-" in flags
    is_zero_padded = "0" in flags
    is_width_missing = (is_left_aligned or is_zero_padded) and not width
    if not is_supported or is_width_missing or (is_left_aligned and is_zero_padded):
        raise StatementNotSupported(what=f"`{specifier[0]}` in format()", instead=": use %s, %d or %f")

    if conversion == "s" or value is None:
        max_length = int(precision) if precision else None
        text = to_java_text(value)[:max_length]
    elif not is_number(value) or (get_type(value) in INTEGER_TYPES) is not (conversion == "d"):
        raise UnfitValue(detail=f"`{specifier[0]}` cannot format the {get_type(value)} `{to_text(value)[:100]}`")
    elif isinstance(value, float) and not math.isfinite(value):
        text = to_java_text(value)
    else:
        # Java rounds the printed digits of a DOUBLE, and widens a FLOAT first.
        number = Decimal(repr(float(value)) if isinstance(value, float) else value)
        if number.adjusted() > _EXACT.prec // 2:
            raise UnfitValue(detail=f"`{to_text(value)[:100]}` has too many digits for format()")
        decimal_places = int(precision or 6) if conversion == "f" else 0
        rounded = _EXACT.quantize(number, Decimal(1).scaleb(-decimal_places))
        text = format(rounded, ",f" if "," in flags else "f")
        if is_zero_padded:
            text = text.zfill(int(width))
    return text.ljust(int(width)) if is_left_aligned else text.rjust(int(width or 0))


def format_value(now: datetime, value: Any, pattern: Any, *zone_names: Any) -> Any:
    """Implement `value.format(pattern[, zone])`. Times use a date pattern, and other values a `format()` pattern."""
    zone = load_time_zone(to_text(zone_names[0])) if zone_names else now.tzinfo or UTC

    def format_time(time: Any) -> str:
        instant = convert(time, ValueType.DATETIME, now.tzinfo or UTC)
        try:
            return format_time_pattern(instant.astimezone(zone), to_text(pattern))
        except AttributeError, OverflowError:
            raise UnfitValue(
                detail=f"cannot format `{to_text(time)[:100]}`: it is outside the years 1 to 9999"
            ) from None

    if get_type(value) in TIME_TYPES:
        return format_time(value)
    if is_multi_value(value) and all(get_type(item) in TIME_TYPES for item in list_values(value)):
        check_computed_size(len(value) * len(to_text(pattern)))
        return list(map(format_time, list_values(value)))
    return None if value is None else format_values(pattern, value)
