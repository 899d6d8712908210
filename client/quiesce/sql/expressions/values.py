"""How OrientDB compares and sorts values.

The rules of comparisons are those of OrientDB 3.2, taken from its code (OQueryOperatorEquals, OLtOperator,
OType.castComparableNumber, OQueryHelper.like) and from tests against it. Two numbers are converted to the wider of
their types. Otherwise the right value is converted to the type of the left one, by the table in conversion.py. If that
is impossible, the values are not equal and have no order.

ORDER BY sorts texts like java.text.Collator for English, with three levels: letters are compared first, then accents,
then case. A space or a hyphen has only the weight of an accent. The order was measured character by character with the
JDK's collator. Scripts other than Latin are sorted by code point, in the JDK and here.
"""

from __future__ import annotations

import math
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, tzinfo
from functools import cache, cmp_to_key, lru_cache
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


# The types that have an order, each with the function that makes the key to compare.
ORDER_KEYS: dict[ValueType, Callable[[Any], Any]] = {
    ValueType.BOOLEAN: bool,
    **dict.fromkeys(NUMBER_TYPES, make_number_key),
    # Java orders texts by UTF-16 units.
    ValueType.STRING: lambda text: text.encode("utf-16-be", "surrogatepass"),
    **dict.fromkeys(TIME_TYPES, to_milliseconds),
    ValueType.LINK: lambda rid: rid.parts,
}


def get_wider_type(left: Any, right: Any) -> ValueType:
    """Return the wider of the types of two numbers."""
    return max(get_type(left), get_type(right), key=_NUMBER_RANKS.__getitem__)


def get_time_zone(left: Any, right: Any) -> tzinfo:
    """Return the time zone for an operation on two values: that of the first DATETIME, which has its database's."""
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
    # A day is its midnight. The other value keeps its time.
    return ValueType.DATETIME if left_type is ValueType.DATE and right_type is not left_type else left_type


def _convert_to_common_type(left: Any, right: Any) -> tuple[ValueType, Any, Any] | None:
    """Return the type in which two values are compared, and both values in it. Return None if there is none."""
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
        left, right = convert(left, common_type, zone), convert(right, common_type, zone)
    except InvalidTimeText as error:
        raise UnfitValue(detail=f"`{str(error)[:100]}` is not a time; an example is 2020-01-31 23:59:59") from None
    except ValueError:
        # A DECIMAL cannot hold infinity.
        return (ValueType.DOUBLE, left, right) if are_numbers else None
    return None if right is None else (common_type, left, right)


def are_equal(left: Any, right: Any) -> bool:
    """Return whether `left = right`. Null is not equal to anything, not even to null.

    Raises:
        UnfitValue: a time is compared with a text that begins with a date, but is not a time.
    """
    if type(left) is type(right) is str:
        return bool(left == right)
    if type(left) in _WHOLE_NUMBERS and type(right) in _WHOLE_NUMBERS:
        return bool(left == right)
    if get_type(right) is ValueType.DOCUMENT and get_type(left) is not ValueType.DOCUMENT:
        # A row of a subquery stands for its only column, and for each item of this column.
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
    """Return a function for `any(are_equal(value, item) for item in items)` that usually needs no loop.

    The items have one type and one time zone. They are converted once for each type in which they are compared.
    """
    item_type = get_type(items[0])

    @cache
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
    """Return -1, 0 or 1, or None if the values have no order. Null has no order with any value.

    Raises:
        UnfitValue: as `are_equal`.
    """
    if type(left) in _WHOLE_NUMBERS and type(right) in _WHOLE_NUMBERS:
        return int((left > right) - (left < right))
    converted = _convert_to_common_type(left, right)
    if converted is None or converted[0] not in ORDER_KEYS:
        return None
    make_key = ORDER_KEYS[converted[0]]
    left = make_key(converted[1])
    right = make_key(converted[2])
    return int(left > right) - int(left < right)


def make_sort_key(value: Any) -> tuple[Any, ...]:
    """Return the sort key of a value for ORDER BY: null first, then booleans, numbers and times, texts, others."""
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
            # As in an index. A property for times may also hold their milliseconds, without a type.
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
    """Return the items of a list or set, or the values of a map. Null has none, and any other value is its only one."""
    if value is None:
        return []
    return list(value.values()) if get_type(value) is ValueType.MAP else list(convert(value, ValueType.LIST))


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
# A sort key has the weights of only so many letters, because weights need 24 times the memory of their text.
_KEY_LETTERS = 256


def _make_collation_key(text: str) -> tuple[Any, ...]:
    """Return a sort key with the order of the collator. Texts that the collator treats as equal have equal keys."""
    text = unicodedata.normalize("NFD", text)
    return tuple(islice(_iterate_weights(text, level=0), _KEY_LETTERS)), cmp_to_key(_compare_texts)(text)


def _compare_texts(left: str, right: str) -> int:
    """Compare two texts in NFD like the collator, and weigh only as many characters as that needs."""
    if left == right:
        return 0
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


@lru_cache(maxsize=4_096)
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
