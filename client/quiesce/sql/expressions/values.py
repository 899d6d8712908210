"""How OrientDB compares and sorts values.

The comparison rules match OrientDB 3.2. They were taken from its code (OQueryOperatorEquals, OLtOperator,
OType.castComparableNumber, OQueryHelper.like) and from tests against it. Two numbers are converted to the wider of
their types. Otherwise the right value is converted to the left value's type, using the table in conversion.py. If
that fails, the values are neither equal nor comparable.

ORDER BY sorts strings like java.text.Collator for English, which compares three levels: letters first, then accents,
then case. Spaces and hyphens are only as significant as accents. The order was measured character by character with
the JDK's collator. As in the JDK, non-Latin scripts are sorted by code point.
"""

import functools
import math
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, tzinfo
from functools import cmp_to_key
from itertools import chain, islice, zip_longest
from operator import itemgetter
from typing import Any

from quiesce.errors import UnfitValue
from quiesce.records import Float, Long
from quiesce.sql.expressions.conversion import (
    NUMBER_TYPES,
    TIME_TYPES,
    InvalidTimeText,
    ValueType,
    convert,
    get_type,
    is_collection,
    make_number_key,
    to_hashable,
    to_java_text,
    to_milliseconds,
    unwrap_column,
)
from quiesce.sql.expressions.patterns import compile_like_pattern
from quiesce.unicode import to_lower_case

_NUMBER_RANKS = {number_type: rank for rank, number_type in enumerate(NUMBER_TYPES)}
# Widening one of these never changes its value, so they are compared without a conversion.
_WHOLE_NUMBERS = frozenset((int, Long))


# The sortable types, each with the function that computes its comparison key.
ORDER_KEYS: dict[ValueType, Callable[[Any], Any]] = {
    ValueType.BOOLEAN: bool,
    **dict.fromkeys(NUMBER_TYPES, make_number_key),
    # Java orders strings by UTF-16 code units.
    ValueType.STRING: lambda text: text.encode("utf-16-be", "surrogatepass"),
    **dict.fromkeys(TIME_TYPES, to_milliseconds),
    ValueType.LINK: lambda rid: rid.parts,
}


def get_wider_type(left: Any, right: Any) -> ValueType:
    """Return the wider of the types of two numbers."""
    return max(get_type(left), get_type(right), key=_NUMBER_RANKS.__getitem__)


def get_time_zone(left: Any, right: Any) -> tzinfo:
    """Return the time zone of the first DATETIME operand, which is the database's time zone. The default is UTC."""
    return getattr(left, "tzinfo", None) or getattr(right, "tzinfo", None) or UTC


def to_float32(value: float) -> Float:
    """Round a number to a 32-bit float. A number that is too large becomes infinite."""
    try:
        return Float(value)
    except OverflowError:
        return Float(math.copysign(math.inf, value))


def _choose_common_type(left_type: ValueType, right_type: ValueType) -> ValueType:
    if left_type in _NUMBER_RANKS and right_type in _NUMBER_RANKS:
        return max(left_type, right_type, key=_NUMBER_RANKS.__getitem__)
    # Compare a DATE as midnight of that day, so that the other value keeps its time of day.
    return ValueType.DATETIME if left_type is ValueType.DATE and right_type is not left_type else left_type


def _convert_to_common_type(left: Any, right: Any) -> tuple[ValueType, Any, Any] | None:
    """Convert two values for comparison. Return (common type, left, right), or None if they are not comparable."""
    left_type = get_type(left)
    right_type = get_type(right)
    if left is None or right is None:
        return None
    if left_type is right_type:
        return left_type, left, right
    are_numbers = left_type in _NUMBER_RANKS and right_type in _NUMBER_RANKS
    common_type = _choose_common_type(left_type, right_type)
    zone = get_time_zone(left, right)
    try:
        converted_left = convert(left, common_type, zone)
        converted_right = convert(right, common_type, zone)
    except InvalidTimeText as error:
        raise UnfitValue(
            detail=f"`{str(error)[:100]}` is not a valid time; use the format 2020-01-31 23:59:59"
        ) from None
    except ValueError:
        # A DECIMAL cannot hold infinity, so such numbers are compared as DOUBLE values.
        return (ValueType.DOUBLE, left, right) if are_numbers else None
    return None if converted_right is None else (common_type, converted_left, converted_right)


def are_equal(left: Any, right: Any) -> bool:
    """Return whether `left = right`. Null is not equal to anything, not even to null.

    Raises:
        UnfitValue: a time is compared with a string that starts with a date, but is not a valid timestamp.
    """
    if type(left) is type(right) is str:
        return bool(left == right)
    if type(left) in _WHOLE_NUMBERS and type(right) in _WHOLE_NUMBERS:
        return bool(left == right)
    if get_type(right) is ValueType.DOCUMENT and get_type(left) is not ValueType.DOCUMENT:
        # A one-column subquery row matches if the column, or any item in the column, equals the left value.
        column = unwrap_column(right)
        if column is right:
            return False
        return are_equal(left, column) or (is_collection(column) and any(are_same(left, item) for item in column))
    converted = _convert_to_common_type(left, right)
    if converted is None:
        return False
    common_type, left, right = converted
    make_key = ORDER_KEYS.get(common_type, to_hashable)
    return bool(make_key(left) == make_key(right))


def compile_equality_test(items: Sequence[Any]) -> Callable[[Any], bool]:
    """Return a fast equivalent of `lambda value: any(are_equal(value, item) for item in items)`.

    All items must have the same type and time zone. They are converted to a set of keys once for each type in which
    they are compared, so a test is usually one set lookup. If a conversion fails, the test falls back to the loop.
    """
    item_type = get_type(items[0])

    @functools.cache  # noqa: TID251 - one thread
    def compute_keys(common_type: ValueType, zone: tzinfo) -> frozenset[Any] | None:
        if item_type in ORDER_KEYS and common_type in ORDER_KEYS:
            with suppress(ValueError):
                return frozenset(ORDER_KEYS[common_type](convert(item, common_type, zone)) for item in items)
        return None

    def equals_any_item(value: Any) -> bool:
        common_type = _choose_common_type(get_type(value), item_type)
        zone = get_time_zone(value, items[0])
        if (keys := compute_keys(common_type, zone)) is not None:
            with suppress(ValueError):
                return ORDER_KEYS[common_type](convert(value, common_type, zone)) in keys
        return any(are_equal(value, item) for item in items)

    return equals_any_item


def are_same(left: Any, right: Any) -> bool:
    """Return whether two values are equal without a conversion, other than between numbers. Null equals null here."""
    return bool(to_hashable(left) == to_hashable(right))


def compare_values(left: Any, right: Any) -> int | None:
    """Return -1, 0 or 1, or None if the values are not comparable. Null is not comparable with any value.

    Raises:
        UnfitValue: see `are_equal`.
    """
    if type(left) in _WHOLE_NUMBERS and type(right) in _WHOLE_NUMBERS:
        return int((left > right) - (left < right))
    converted = _convert_to_common_type(left, right)
    if converted is None:
        return None
    common_type, left, right = converted
    if common_type not in ORDER_KEYS:
        return None
    make_key = ORDER_KEYS[common_type]
    left_key = make_key(left)
    right_key = make_key(right)
    return int(left_key > right_key) - int(left_key < right_key)


def make_sort_key(value: Any) -> tuple[Any, ...]:
    """Return a value's ORDER BY key. Null sorts first, then booleans, numbers and times, strings, links, the rest."""
    value_type = get_type(value)
    if value_type in _NUMBER_RANKS:
        return (2, make_number_key(value))
    match value_type:
        case ValueType.NULL:
            return (0,)
        case ValueType.BOOLEAN:
            return (1, value)
        case ValueType.STRING:
            return (3, *_make_collation_key(value))
        case ValueType.DATE | ValueType.DATETIME:
            # Times sort with numbers, as in an index, because a time property may also hold untyped milliseconds.
            return (2, make_number_key(to_milliseconds(value)))
        case ValueType.LINK:
            return (4, value.parts)
    return (5,)


def matches_like_pattern(value: Any, pattern: Any) -> bool:
    """Return whether `value LIKE pattern`. % matches any text, ? matches any character, and case is ignored."""
    if any(operand is None or is_multi_value(operand) for operand in (value, pattern)):
        return False
    subject = to_java_text(value)
    pattern_text = to_java_text(pattern)
    return bool(subject) and bool(pattern_text) and compile_like_pattern(pattern_text).matches(subject)


def is_multi_value(value: Any) -> bool:
    """Return whether a value is a list, a set or a map. A document is one value."""
    return get_type(value) in (ValueType.LIST, ValueType.SET, ValueType.MAP)


def list_values(value: Any) -> list[Any]:
    """Return the items of a list or set, or the values of a map. Null gives `[]`, and any other value `[value]`."""
    if value is None:
        return []
    return list(value.values()) if get_type(value) is ValueType.MAP else list(convert(value, ValueType.LIST))


# --- string collation

# Letters, digits and symbols that differ at the first level, in sort order.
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
# A sort key stores the weights of only the first letters, because weights take 24 times the memory of the string.
_KEY_LETTERS = 256


def _make_collation_key(text: str) -> tuple[Any, ...]:
    """Return a sort key that follows the collator. Strings that the collator treats as equal have equal keys."""
    text = unicodedata.normalize("NFD", text)
    prefix_weights = tuple(islice(_iterate_weights(text, level=0), _KEY_LETTERS))
    tie_breaker = cmp_to_key(_compare_texts)(text)
    return prefix_weights, tie_breaker


def _compare_texts(left: str, right: str) -> int:
    """Compare two NFD-normalized strings like the collator, computing only the weights that are needed."""
    if left == right:
        return 0
    # Skip the common prefix, one block at a time.
    start = 0
    while left.startswith(right[start : start + _KEY_LETTERS], start) and start + _KEY_LETTERS <= len(right):
        start += _KEY_LETTERS
    for level in range(3):
        weights = _iterate_weights(left[start:], level), _iterate_weights(right[start:], level)
        for left_weight, right_weight in zip_longest(*weights, fillvalue=-1):
            if left_weight != right_weight:
                return left_weight - right_weight
    return 0


def _iterate_weights(text: str, level: int) -> Iterator[int]:
    return chain.from_iterable(map(itemgetter(level), map(_weigh_character, text)))


@functools.lru_cache(maxsize=4_096)  # noqa: TID251 - cheap
def _weigh_character(character: str) -> tuple[tuple[int, ...], ...]:
    """Return the weights that a character adds at each level: letter, accent and case."""
    if character in _EXPANSIONS:
        return tuple(tuple(_iterate_weights(_EXPANSIONS[character], level)) for level in range(3))
    category = unicodedata.category(character)
    unlisted_weight = _UNLISTED_WEIGHT_BASE + ord(character)
    if character in _SECONDARY_WEIGHTS or category == "Mn":
        return (), (_SECONDARY_WEIGHTS.get(character, unlisted_weight),), ()
    if category == "Cc":
        return (), (), ()
    lower = to_lower_case(character)
    is_upper_case = lower in _PRIMARY_WEIGHTS and lower != character
    return (_PRIMARY_WEIGHTS.get(lower, unlisted_weight),), (0,), (int(is_upper_case),)
