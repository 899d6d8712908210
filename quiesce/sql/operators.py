"""The operators of expressions: +, -, *, / and %, and comparisons such as =, <, LIKE, IN and CONTAINS.

Arithmetic follows OrientDB 3.2 (OMathExpression, OSQLFunctionAverage): the result has the wider type of the two
operands. An integer combined with a FLOAT becomes a FLOAT.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from datetime import date
from decimal import ROUND_HALF_UP, Context, Decimal
from typing import Any

from quiesce.errors import UnfitValue
from quiesce.records import RID, Float, Long
from quiesce.sql.patterns import matches_regex
from quiesce.sql.syntax import Comparator
from quiesce.sql.values import (
    DOUBLE,
    EPOCH,
    FLOAT,
    INTEGER,
    LONG,
    MILLISECOND,
    are_equal,
    are_equal_or_both_null,
    compare_values,
    get_number_type,
    is_collection,
    is_number,
    matches_like_pattern,
    to_datetime,
    to_float32,
    to_text,
)

# Java's BigDecimal is exact for all operations except division.
_EXACT = Context(prec=1_000)


def apply_arithmetic(operator: str, left: Any, right: Any) -> Any:
    """Return `left operator right`. An INTEGER overflows as in Java.

    Raises:
        UnfitValue: a division by zero.
    """
    if operator == "+":
        return _add_values(left, right)
    if operator == "-":
        if not is_number(left if left is not None else 0) or not is_number(right if right is not None else 0):
            return _subtract_times(left, right)
        if left is None and right is None:
            return None
        return left if right is None else _apply_to_numbers("-", 0 if left is None else left, right)
    if left is None or right is None or not is_number(left) or not is_number(right):
        return None
    return _apply_to_numbers(operator, left, right)


def negate_number(value: Any) -> Any:
    """Return the value with the opposite sign, or null if it is not a number."""
    return _apply_to_numbers("-", 0, value) if is_number(value) else None


def _add_values(left: Any, right: Any) -> Any:
    if left is None or right is None:
        return left if right is None else right
    if is_number(left) and is_number(right):
        return _apply_to_numbers("+", left, right)
    if isinstance(left, date) or isinstance(right, date):
        sum_ms = sum(_to_milliseconds(operand) for operand in (left, right))
        return to_datetime(sum_ms)
    return to_text(left) + to_text(right)


def _subtract_times(left: Any, right: Any) -> Any:
    if isinstance(left, date) or isinstance(right, date):
        return to_datetime(_to_milliseconds(left) - _to_milliseconds(right))
    return None


def _to_milliseconds(value: Any) -> int:
    if isinstance(value, date) and (timestamp := to_datetime(value)) is not None:
        return (timestamp - EPOCH) // MILLISECOND
    return int(value) if is_number(value) else 0


def _apply_to_numbers(operator: str, left: Any, right: Any) -> Any:
    kind = max(get_number_type(left), get_number_type(right))
    try:
        if kind == INTEGER:
            return _apply_to_int32(operator, int(left), int(right))
        if kind == LONG:
            result = _apply_to_integers(operator, int(left), int(right))
            return Long(_wrap_overflow(result, 64)) if isinstance(result, int) else result
        if kind == FLOAT:
            return Float(_apply_to_floats(operator, to_float32(left), to_float32(right)))
        if kind == DOUBLE:
            return _apply_to_floats(operator, float(left), float(right))
        return _apply_to_decimals(operator, _to_decimal(left), _to_decimal(right))
    except ArithmeticError as error:
        raise UnfitValue(
            detail=f"{to_text(left)} {operator} {to_text(right)} cannot be computed: {type(error).__name__}"
        ) from None


def _apply_to_int32(operator: str, left: int, right: int) -> Any:
    result = _apply_to_integers(operator, left, right)
    if not isinstance(result, int):
        return result
    wrapped = _wrap_overflow(result, 32)
    # OrientDB detects only these two overflows, and then returns a LONG.
    if operator == "+" and wrapped < 0 < min(left, right):
        return Long(result)
    if operator == "-" and wrapped > 0 > left and right > 0:
        return Long(result)
    return wrapped


def _apply_to_integers(operator: str, left: int, right: int) -> int | float:
    match operator:
        case "+":
            return left + right
        case "-":
            return left - right
        case "*":
            return left * right
        case _:
            remainder = int(math.copysign(1, left)) * (abs(left) % abs(right))
            if operator == "%":
                return remainder
            return left / right if remainder else left // right


def _wrap_overflow(value: int, bits: int) -> int:
    half = 1 << bits - 1
    return (value + half) % (half << 1) - half


def _apply_to_floats(operator: str, left: float, right: float) -> float:
    operations: dict[str, Callable[[float, float], float]] = {
        "+": lambda a, b: a + b,
        "-": lambda a, b: a - b,
        "*": lambda a, b: a * b,
        "/": lambda a, b: a / b,
        "%": math.fmod,
    }
    try:
        return operations[operator](left, right)
    except ValueError as error:
        raise ZeroDivisionError(str(error)) from None


def _to_decimal(value: Any) -> Decimal:
    return value if isinstance(value, Decimal) else Decimal(value)


def _apply_to_decimals(operator: str, left: Decimal, right: Decimal) -> Decimal:
    match operator:
        case "+":
            return _EXACT.add(left, right)
        case "-":
            return _EXACT.subtract(left, right)
        case "*":
            return _EXACT.multiply(left, right)
        case "%":
            return _EXACT.remainder(left, right)
        case _:
            # Keep the scale of the left operand, as BigDecimal.divide does.
            scale = Decimal((0, (1,), int(left.as_tuple().exponent)))
            return _EXACT.divide(left, right).quantize(scale, ROUND_HALF_UP, _EXACT)


def compute_average(total: Any, count: int) -> Any:
    """Return a sum divided by a count, in the type of the sum. For integers, the fraction is dropped.

    Raises:
        UnfitValue: the result has too many digits.
    """
    kind = get_number_type(total)
    if kind in (INTEGER, LONG):
        quotient = int(math.copysign(1, total)) * (abs(total) // count)
        return Long(quotient) if kind == LONG else quotient
    if kind == FLOAT:
        return Float(total / count)
    return total / count if kind == DOUBLE else _apply_to_numbers("/", total, count)


def sum_numbers(values: Iterable[Any]) -> Any:
    """Return the sum of numbers in the widest of their types, or None if there are no numbers."""
    result = None
    for value in values:
        result = value if result is None else _apply_to_numbers("+", result, value)
    return result


def _make_order_test(accept: Callable[[int], bool]) -> Callable[[Any, Any], bool]:
    def test_order(left: Any, right: Any) -> bool:
        order = compare_values(left, right)
        return order is not None and accept(order)

    return test_order


def _contains_item(value: Any, operand: Any) -> bool:
    if not is_collection(value):
        return False
    if is_collection(operand):
        # A list of one item also matches the item itself. A longer list matches only an item that is an equal list.
        if len(operand) == 1 and _contains_item(value, next(iter(operand))):
            return True
        return any(is_collection(item) and are_equal(item, operand) for item in value)
    return any(are_equal_or_both_null(item, operand) for item in value)


def _is_in_collection(value: Any, collection: Any) -> bool:
    if not is_collection(collection):
        return False
    if isinstance(value, str | RID):
        # A fast path for the usual case, which avoids the comparison with each item.
        if isinstance(collection, set | frozenset) and value in collection:
            return True
        if isinstance(collection, list) and value in collection:
            return True
    return any(are_equal(value, item) for item in collection)


def _contains_all(value: Any, operand: Any) -> bool:
    items = operand if is_collection(operand) else [operand]
    return is_collection(value) and all(
        any(are_equal_or_both_null(item, operand_item) for item in value) for operand_item in items
    )


def _contains_any(value: Any, operand: Any) -> bool:
    items = operand if is_collection(operand) else [operand]
    return is_collection(value) and any(
        any(are_equal_or_both_null(item, operand_item) for item in value) for operand_item in items
    )


def _matches_regex(value: Any, pattern: Any) -> bool:
    return value is not None and pattern is not None and matches_regex(to_text(value), to_text(pattern))


COMPARISONS: dict[Comparator, Callable[[Any, Any], bool]] = {
    Comparator.EQUAL: are_equal,
    Comparator.NOT_EQUAL: lambda left, right: not are_equal(left, right),
    Comparator.LESS: _make_order_test(lambda order: order < 0),
    Comparator.LESS_OR_EQUAL: _make_order_test(lambda order: order <= 0),
    Comparator.GREATER: _make_order_test(lambda order: order > 0),
    Comparator.GREATER_OR_EQUAL: _make_order_test(lambda order: order >= 0),
    Comparator.LIKE: matches_like_pattern,
    Comparator.MATCHES: _matches_regex,
    Comparator.CONTAINS: _contains_item,
    Comparator.CONTAINS_ALL: _contains_all,
    Comparator.CONTAINS_ANY: _contains_any,
    Comparator.CONTAINS_KEY: lambda value, key: isinstance(value, Mapping) and to_text(key) in value,
    Comparator.CONTAINS_VALUE: lambda value, operand: (
        isinstance(value, Mapping) and any(are_equal(item, operand) for item in value.values())
    ),
    Comparator.CONTAINS_TEXT: lambda value, text: (
        isinstance(value, str) and text is not None and to_text(text) in value
    ),
    Comparator.IN: _is_in_collection,
    Comparator.NOT_IN: lambda value, collection: not _is_in_collection(value, collection),
}
# Operators that respect the collate of a property.
COLLATED_OPERATORS = frozenset(
    (
        Comparator.EQUAL,
        Comparator.NOT_EQUAL,
        Comparator.LESS,
        Comparator.LESS_OR_EQUAL,
        Comparator.GREATER,
        Comparator.GREATER_OR_EQUAL,
        Comparator.LIKE,
    )
)
