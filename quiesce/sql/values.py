"""How OrientDB compares, sorts and prints values.

The rules of comparisons are those of OrientDB 3.2, taken from its code (OQueryOperatorEquals, OLtOperator,
OType.castComparableNumber, OQueryHelper.like) and from tests against it. If two values have different types, the right
one is converted to the type of the left one. If that is impossible, the values are not equal and have no order.

ORDER BY sorts texts like java.text.Collator for English, with three levels: letters are compared first, then accents,
then case. A space or a hyphen has only the weight of an accent. The order was measured character by character with the
JDK's collator. Scripts other than Latin are sorted by code point, in the JDK and here.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Mapping
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any, TypeAlias

from quiesce.errors import QuiesceError
from quiesce.records import RID, Float, Long
from quiesce.sql.patterns import compile_like_pattern
from quiesce.unicode import to_lower_case

# The types of numbers, narrowest first.
INTEGER, LONG, FLOAT, DOUBLE, DECIMAL = range(5)
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND = timedelta(milliseconds=1)
_DATE_FORMATS = ("%Y-%m-%d %H:%M:%S", "%Y-%m-%d")
_INTEGER_TEXT = re.compile(r"[+-]?\d{1,20}\Z")


def is_number(value: object) -> bool:
    """Return whether a value is a number in OrientDB. A boolean is not a number."""
    return isinstance(value, int | float | Decimal) and not isinstance(value, bool)


def is_collection(value: object) -> bool:
    """Return whether a value is a list or set of any kind."""
    return isinstance(value, list | set | frozenset | tuple) and not isinstance(value, RID)


def list_items(value: Any) -> list[Any]:
    """Return the items of a collection. The items of a set are sorted, so that their order is always the same."""
    return sorted(value, key=make_sort_key) if isinstance(value, set | frozenset) else list(value)


def get_number_type(value: Any) -> int:
    """Return the type of a number. An integer that is too large for a LONG counts as a DECIMAL."""
    if isinstance(value, Decimal):
        return DECIMAL
    if isinstance(value, float):
        return FLOAT if isinstance(value, Float) else DOUBLE
    if not -(1 << 63) <= value < 1 << 63:
        return DECIMAL
    return LONG if isinstance(value, Long) or not -(1 << 31) <= value < 1 << 31 else INTEGER


# --- equality and order


def are_equal(left: Any, right: Any) -> bool:
    """Return whether `left = right`. Null is not equal to anything, not even to null."""
    if left is None or right is None:
        return False
    if is_number(left) and is_number(right):
        left_number, right_number = _promote_numbers(left, right)
        return bool(left_number == right_number)
    right = convert_to_type_of(right, left)
    if right is None:
        return False
    if isinstance(left, bool) or isinstance(right, bool):
        return left is right
    if is_collection(left) and is_collection(right):
        return _are_equal_collections(left, right)
    return bool(left == right)


def _are_equal_collections(left: Any, right: Any) -> bool:
    if isinstance(left, set | frozenset) or isinstance(right, set | frozenset):
        return len(left) == len(right) and all(any(are_equal_or_both_null(a, b) for b in right) for a in left)
    return len(left) == len(right) and all(are_equal_or_both_null(a, b) for a, b in zip(left, right, strict=True))


def are_equal_or_both_null(left: Any, right: Any) -> bool:
    """Return whether two items are equal. Here, null equals null."""
    return are_equal(left, right) or (left is None and right is None)


def compare_values(left: Any, right: Any) -> int | None:
    """Return -1, 0 or 1, or None if the values have no order. Null has no order with any value."""
    if left is None or right is None:
        return None
    if is_number(left) and is_number(right):
        left, right = _promote_numbers(left, right)
    else:
        right = convert_to_type_of(right, left)
        if right is None or not (isinstance(left, str | bool | RID | date | bytes) or is_number(left)):
            return None
    if isinstance(left, str):
        left, right = _encode_utf16(left), _encode_utf16(right)
    return int(left > right) - int(left < right)


def _encode_utf16(text: str) -> bytes:
    """Return the text in UTF-16, so that texts are ordered by UTF-16 units as in Java."""
    return text.encode("utf-16-be", "surrogatepass")


def _promote_numbers(left: Any, right: Any) -> tuple[Any, Any]:
    kinds = get_number_type(left), get_number_type(right)
    if FLOAT in kinds and max(kinds) == FLOAT:
        # An integer compared with a FLOAT is converted to a FLOAT, and loses the digits that 32 bits cannot hold.
        return to_float32(left), to_float32(right)
    if DOUBLE in kinds and max(kinds) == DOUBLE:
        return float(left), float(right)
    return left, right


def to_float32(value: float) -> float:
    """Round a number to a 32-bit float."""
    try:
        return float(Float(value))
    except OverflowError:
        return math.copysign(math.inf, value)


def convert_to_type_of(value: Any, reference: Any) -> Any:
    """Convert a value to the type of another value. Return None if that is impossible."""
    if isinstance(reference, str):
        return value if isinstance(value, str) else to_text(value)
    if isinstance(reference, bool):
        return _coerce_to_boolean(value)
    if is_number(reference):
        return _coerce_to_number(value, reference)
    if isinstance(reference, datetime):
        return to_datetime(value)
    if isinstance(reference, date):
        timestamp = to_datetime(value)
        return None if timestamp is None else timestamp if isinstance(value, datetime) else timestamp.date()
    if isinstance(reference, RID):
        return to_rid(value)
    if is_collection(reference):
        return value if is_collection(value) else [value]
    return value if type(value) is type(reference) or isinstance(value, Mapping) else None


def _coerce_to_boolean(value: Any) -> bool | None:
    if isinstance(value, bool):
        return value
    if isinstance(value, str):
        return {"true": True, "false": False}.get(to_lower_case(value))
    return bool(value != 0) if is_number(value) else None


def _coerce_to_number(value: Any, reference: Any) -> Any:
    if is_number(value):
        return value
    if not isinstance(value, str):
        return None
    try:
        kind = get_number_type(reference)
        if kind in (INTEGER, LONG):
            return int(value) if _INTEGER_TEXT.match(value) else None
        return {FLOAT: Float, DOUBLE: float, DECIMAL: Decimal}[kind](value)
    except (ValueError, ArithmeticError):
        return None


def to_datetime(value: Any) -> datetime | None:
    """Convert a value to a point in time in UTC.

    A date becomes its midnight, and a number counts milliseconds since 1970.
    """
    if isinstance(value, datetime):
        return value
    if isinstance(value, date):
        return datetime(value.year, value.month, value.day, tzinfo=UTC)
    if isinstance(value, str):
        for date_format in _DATE_FORMATS:
            try:
                return datetime.strptime(value, date_format).replace(tzinfo=UTC)
            except ValueError:
                continue
        return None
    try:
        return EPOCH + int(value) * MILLISECOND if is_number(value) else None
    except OverflowError:
        return None


def to_rid(value: Any) -> RID | None:
    """Return the record id of a record, or of a text that contains one. Return None for other values."""
    if isinstance(value, RID):
        return value
    if isinstance(value, str):
        try:
            return RID.parse(value.strip())
        except QuiesceError:
            return None
    rid = getattr(value, "rid", None)
    return rid if isinstance(rid, RID) else None


def make_sort_key(value: Any) -> tuple[Any, ...]:
    """Return the sort key of a value for ORDER BY: null first, then booleans, numbers, texts and other values."""
    if value is None:
        return (0,)
    if isinstance(value, bool):
        return (1, value)
    if is_number(value):
        return (2, value)
    if isinstance(value, str):
        return (3, make_collation_key(value))
    if isinstance(value, date):
        return (4, to_datetime(value))
    if isinstance(value, RID):
        return (5, value)
    return (6,)


# --- texts


def matches_like_pattern(value: Any, pattern: Any) -> bool:
    """Return whether `value LIKE pattern`. % matches any text, ? matches any character, and case is ignored."""
    if value is None or pattern is None or is_collection(value) or is_collection(pattern):
        return False
    subject, pattern_text = to_text(value), to_text(pattern)
    return bool(subject) and bool(pattern_text) and compile_like_pattern(pattern_text).matches(subject)


def to_text(value: Any) -> str:
    """Return a value as text, in the format of Java's toString."""
    if isinstance(value, str):
        return value
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Float):
        return _format_java_float(value, value.format_shortest())
    if isinstance(value, float):
        return _format_java_float(value, repr(value))
    if isinstance(value, date):
        return f"{value:%Y-%m-%d %H:%M:%S}" if isinstance(value, datetime) else f"{value:%Y-%m-%d} 00:00:00"
    if isinstance(value, RID):
        return str(value)
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}={to_text(item)}" for key, item in value.items()) + "}"
    if is_collection(value):
        return "[" + ", ".join(map(to_text, value)) + "]"
    return str(value)


def _format_java_float(value: float, shortest: str) -> str:
    """Return a float in the format of Double.toString: with an exponent below 10^-3 and from 10^7."""
    if value == 0 or not math.isfinite(value):
        return {"inf": "Infinity", "-inf": "-Infinity", "nan": "NaN"}.get(str(float(value)), str(float(value)))
    sign, digits, exponent = Decimal(shortest).normalize().as_tuple()
    text = "".join(map(str, digits))
    point = len(text) + int(exponent)
    prefix = "-" if sign else ""
    if -3 < point <= 7:
        if point <= 0:
            return f"{prefix}0.{'0' * -point}{text}"
        text = text.ljust(point, "0")
        return f"{prefix}{text[:point]}.{text[point:] or '0'}"
    return f"{prefix}{text[0]}.{text[1:] or '0'}E{point - 1}"


# --- the order of texts

# Letters, digits and signs that differ at the first level, in order.
_PRIMARY = "_¯,;:!¡?¿/.´`^¨~·¸'\"«»()[]{}§¶©®@¤¢$€£¥*\\&#%+±÷×<=>¬|¦°µ0123456789¼½¾abcdðefghijklmnopqrstuvwxyz"
# Characters that differ only at the second level.
_SECONDARY = (
    " \u00a0\r\t\n\f\v\u0301\u0300\u0306\u0302\u030c\u030a\u0308\u030b\u0303\u0307\u0304\u0327\u0328\u030f\u0311\u031b"
    "-\u00ad\u2010\u2011\u2012\u2013\u2014\u2015"
)
_EXPANSIONS = {"æ": "ae", "Æ": "AE", "œ": "oe", "Œ": "OE", "þ": "th", "Þ": "TH", "ß": "ss"}
_PRIMARY_WEIGHTS = {character: index for index, character in enumerate(_PRIMARY)}
_SECONDARY_WEIGHTS = {character: index + 1 for index, character in enumerate(_SECONDARY)}
_UNLISTED_WEIGHT_BASE = 1 << 10
_EXPANSION_TABLE = str.maketrans(_EXPANSIONS)

CollationKey: TypeAlias = tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...]]


def make_collation_key(text: str) -> CollationKey:
    """Return a sort key with the order of the collator. Texts that the collator treats as equal have equal keys."""
    primary: list[int] = []
    secondary: list[int] = []
    tertiary: list[int] = []
    for character in unicodedata.normalize("NFD", text).translate(_EXPANSION_TABLE):
        accent = _SECONDARY_WEIGHTS.get(character)
        if accent is not None:
            secondary.append(accent)
            continue
        category = unicodedata.category(character)
        if category == "Cc":
            continue
        if category == "Mn":
            secondary.append(_UNLISTED_WEIGHT_BASE + ord(character))
            continue
        lower = to_lower_case(character)
        weight = _PRIMARY_WEIGHTS.get(lower)
        primary.append(_UNLISTED_WEIGHT_BASE + ord(character) if weight is None else weight)
        secondary.append(0)
        tertiary.append(int(weight is not None and lower != character))
    return tuple(primary), tuple(secondary), tuple(tertiary)
