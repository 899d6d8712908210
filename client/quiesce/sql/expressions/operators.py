"""SQL operators: +, -, *, /, % and ||, and comparisons such as =, <, LIKE, IN and CONTAINS.

Arithmetic follows OrientDB 3.2 (OMathExpression, OSQLFunctionAverage): the result has the wider type of the two
operands. An integer combined with a FLOAT becomes a FLOAT. Unlike in Java, widening keeps a fraction's printed digits.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from datetime import tzinfo
from decimal import ROUND_HALF_UP, Context, Decimal
from typing import Any

from quiesce.errors import UnfitValue
from quiesce.records import Float, Long
from quiesce.records.types import is_string
from quiesce.sql.expressions.conversion import (
    INTEGER_TYPES,
    TIME_TYPES,
    ValueType,
    convert,
    get_type,
    is_collection,
    is_number,
    to_hashable,
    to_java_text,
    to_text,
    unwrap_column,
)
from quiesce.sql.expressions.values import (
    ORDER_KEYS,
    are_equal,
    are_same,
    compare_values,
    compile_equality_test,
    get_time_zone,
    get_wider_type,
    is_multi_value,
    list_values,
    matches_like_pattern,
    to_float32,
)
from quiesce.sql.syntax import Comparator

# Java's BigDecimal is exact for all operations except division.
_EXACT = Context(prec=1_000)
# The significant digits of a quotient that does not end, as in IEEE 754's decimal128.
_QUOTIENT_DIGITS = 34
# Adding two integers below this bound cannot overflow their type.
_HALF_RANGES = {int: 1 << 30, Long: 1 << 62}


def apply_arithmetic(operator: str, left: Any, right: Any) -> Any:
    """Evaluate `left operator right` by OrientDB's rules. A result that is too large for an INTEGER is a LONG.

    `||` concatenates collections. `+` and `-` also accept null and times, and `+` concatenates any other values as
    strings. All remaining combinations yield null.

    Raises:
        UnfitValue: an integer or decimal is divided by zero, a result is too large for a LONG, or a time is combined
            with anything but a number or time.
    """
    if operator == "||":
        return _concatenate(left, right)
    if is_number(left) and is_number(right):
        return _apply_to_numbers(operator, left, right)
    if operator not in "+-":
        return None

    if left is None or right is None:
        # Null acts like zero: `x + null` and `x - null` are x, and `null - x` is -x.
        operand = right if left is None else left
        if operator == "+":
            return operand
        if not is_number(operand):
            return None
        return left if right is None else _apply_to_numbers("-", 0, right)
    if get_type(left) in TIME_TYPES or get_type(right) in TIME_TYPES:
        return _apply_to_times(operator, left, right)
    return to_java_text(left) + to_java_text(right) if operator == "+" else None


def add_numbers(left: Any, right: Any) -> Any:
    """Return `left + right`, with a fast path for sum() when the addition neither widens the type nor overflows."""
    left_class = type(left)
    right_class = type(right)
    if left_class is right_class is float:
        return left + right
    if left_class in _HALF_RANGES and (right_class is int or right_class is left_class):
        bound = _HALF_RANGES[left_class]
        if -bound < left < bound and -bound < right < bound:
            return left_class(left + right)
    return apply_arithmetic("+", left, right)


def negate_number(value: Any) -> Any:
    """Return the value with the opposite sign, or null if it is not a number."""
    if isinstance(value, float):
        return Float(-value) if isinstance(value, Float) else -value
    return _apply_to_numbers("-", 0, value) if is_number(value) else None


def _concatenate(left: Any, right: Any) -> Any:
    if left is None or right is None:
        operand = right if left is None else left
        return operand if operand is None or is_multi_value(operand) else [operand]
    return list_values(left) + list_values(right)


def _apply_to_times(operator: str, left: Any, right: Any) -> Any:
    """Add or subtract two operands, of which at least one is a time. Numbers are milliseconds; the result is a time."""
    if all(is_number(operand) or get_type(operand) in TIME_TYPES for operand in (left, right)):
        with suppress(ValueError):
            zone = get_time_zone(left, right)
            left_ms, right_ms = (int(convert(operand, ValueType.LONG, zone)) for operand in (left, right))
            return convert(_apply_to_integers(operator, left_ms, right_ms), ValueType.DATETIME, zone)
    raise UnfitValue(detail=f"{to_text(left)[:100]} {operator} {to_text(right)[:100]} does not produce a valid time")


def _apply_to_numbers(operator: str, left: Any, right: Any) -> Any:
    try:
        match wider_type := get_wider_type(left, right):
            case ValueType.FLOAT:
                return to_float32(_apply_to_floats(operator, to_float32(left), to_float32(right)))
            case ValueType.DOUBLE:
                return _apply_to_floats(operator, _widen_to_double(left), _widen_to_double(right))
            case ValueType.DECIMAL:
                decimal = _apply_to_decimals(operator, _widen_to_decimal(left), _widen_to_decimal(right))
                # Java has no negative zero.
                return decimal or decimal.copy_abs()
        return _fit_integer(_apply_to_integers(operator, int(left), int(right)), is_long=wider_type is ValueType.LONG)
    except ArithmeticError as error:
        raise UnfitValue(
            detail=f"{to_text(left)} {operator} {to_text(right)} cannot be computed: {type(error).__name__}"
        ) from None


def _widen_to_double(number: Any) -> float:
    return float(convert(number, ValueType.DOUBLE) if isinstance(number, Float) else number)


def _widen_to_decimal(number: Any) -> Decimal:
    """Convert an operand, so that the FLOAT 0.1 becomes 0.1 and not 0.100000001490116."""
    binary = Decimal(number)
    if not isinstance(number, float) or not binary.is_finite():
        return binary
    printed: Decimal = convert(number, ValueType.DECIMAL)
    return binary if printed == binary else printed


def _fit_integer(result: int | float, *, is_long: bool) -> Any:
    """Give the result of two integers a type that holds it. Java would wrap around, and so store a wrong number."""
    if isinstance(result, float) or (not is_long and -(1 << 31) <= result < 1 << 31):
        return result
    if not -(1 << 63) <= result < 1 << 63:
        raise UnfitValue(detail=f"the result {result} is too large for a LONG. Convert an operand with .asDecimal()")
    return Long(result)


def _apply_to_integers(operator: str, left: int, right: int) -> int | float:
    match operator:
        case "+":
            return left + right
        case "-":
            return left - right
        case "*":
            return left * right
        case _:
            # As in Java, the remainder has the sign of the dividend.
            remainder = int(math.copysign(1, left)) * (abs(left) % abs(right))
            if operator == "%":
                return remainder
            return float(left) / float(right) if remainder else left // right


def _apply_to_floats(operator: str, left: float, right: float) -> float:
    """Compute as in IEEE 754. Python would raise an error for a result that is infinite or NaN."""
    match operator:
        case "+":
            return left + right
        case "-":
            return left - right
        case "*":
            return left * right
        case "/":
            return left / right if right else left * math.copysign(math.inf, right)
        case _:
            return math.fmod(left, right) if right and not math.isinf(left) else math.nan


def _apply_to_decimals(operator: str, left: Decimal, right: Decimal) -> Decimal:
    """Apply an arithmetic operator like Java's BigDecimal, including the scale (decimal places) of the result."""
    if not left.is_finite() or not right.is_finite():
        raise OverflowError
    match operator:
        case "+":
            return _EXACT.add(left, right)
        case "-":
            return _EXACT.subtract(left, right)
        case "*":
            return _EXACT.multiply(left, right)
        case "%":
            # Like BigDecimal.remainder, compute `left - integer_quotient * right`. The quotient's exponent determines
            # the scale of the result. Java uses the difference of the operands' exponents, unless that drops digits.
            exponent = int(left.as_tuple().exponent) - int(right.as_tuple().exponent)
            quotient = _EXACT.normalize(_EXACT.divide_int(left, right))
            if quotient:
                exponent = min(exponent, int(quotient.as_tuple().exponent))
            quotient_last_place = Decimal((0, (1,), exponent))  # 10 ** exponent
            quotient = _EXACT.quantize(quotient, quotient_last_place)
            return _EXACT.subtract(left, _EXACT.multiply(quotient, right))
        case _:
            return _divide_decimals(left, right)


def _divide_decimals(dividend: Decimal, divisor: Decimal) -> Decimal:
    """Keep the scale of the dividend if that is exact. OrientDB always rounds to it, so its 10 / 4 is 3."""
    scaled = _EXACT.quantize(_EXACT.divide(dividend, divisor), dividend)
    if _EXACT.multiply(scaled, divisor) == dividend:
        return scaled
    digits = max(_QUOTIENT_DIGITS, len(scaled.as_tuple().digits))
    return Context(prec=digits, rounding=ROUND_HALF_UP).divide(dividend, divisor)


def compute_average(total: Any, count: int) -> Any:
    """Return a sum divided by a count, in the type of the sum. For integers, the fraction is dropped.

    Raises:
        UnfitValue: the result has too many digits.
    """
    total_type = get_type(total)
    if total_type in INTEGER_TYPES:
        quotient = int(math.copysign(1, total)) * (abs(total) // count)
        return Long(quotient) if total_type is ValueType.LONG else quotient
    return Float(total / count) if total_type is ValueType.FLOAT else _apply_to_numbers("/", total, count)


def is_between(value: Any, low: Any, high: Any) -> bool:
    """Return whether `value BETWEEN low AND high`."""
    if type(value) is type(low) is type(high) is int:
        return bool(low <= value <= high)
    order_to_low = compare_values(value, low)
    order_to_high = compare_values(value, high)
    if order_to_low is None or order_to_high is None:
        return False
    return order_to_low >= 0 and order_to_high <= 0


def _make_order_test(accept: Callable[[int], bool]) -> Callable[[Any, Any], bool]:
    def test_order(left: Any, right: Any) -> bool:
        # As in OrientDB: `null <= null` is true, although `null = null` is not.
        order = 0 if left is None and right is None else compare_values(left, right)
        return order is not None and accept(order)

    return test_order


def _contains_item(value: Any, operand: Any) -> bool:
    if not is_collection(value):
        return False
    if is_collection(operand):
        # A list of one item also matches the item itself. A longer list matches only an item that is an equal list.
        candidates = [operand, *operand, *map(unwrap_column, operand)] if len(operand) == 1 else [operand]
        return any(are_same(item, candidate) for item in value for candidate in candidates)
    return any(item is operand or are_equal(item, operand) for item in value)


def _is_in_collection(value: Any, collection: Any) -> bool:
    if value is None:
        # As in OrientDB, `null IN x` can only be true if x is a set.
        return get_type(collection) is ValueType.SET and None in collection
    # A collection matches as a whole, or by any of its items.
    candidates = [value, *list_values(value)] if is_multi_value(value) else [value]
    return any(
        are_equal(unwrap_column(candidate), item) for item in list_values(collection) for candidate in candidates
    )


def compile_membership_test(collection: list[Any]) -> Callable[[Any], bool]:
    """Compile `value IN collection` for a constant collection. Sortable types use a set lookup instead of a loop."""
    # `compile_equality_test` needs items of a single type and time zone.
    groups: dict[tuple[ValueType, tzinfo | None], list[Any]] = {}
    for item in collection:
        column = unwrap_column(item)
        if column is not None:
            member = column if get_type(column) in ORDER_KEYS else item
            groups.setdefault((get_type(member), getattr(member, "tzinfo", None)), []).append(member)
    tests = list(map(compile_equality_test, groups.values()))

    def is_member(value: Any) -> bool:
        if value is None:
            return False
        if get_type(value) in ORDER_KEYS:
            return any(test(value) for test in tests)
        return _is_in_collection(value, collection)

    return is_member


def _make_items_test(quantifier: Callable[[Any], bool]) -> Callable[[Any, Any], bool]:
    def test_items(value: Any, operand: Any) -> bool:
        if not is_collection(value):
            return False
        keys = {to_hashable(item) for item in value}
        items = operand if is_collection(operand) else [operand]
        return quantifier(to_hashable(item) in keys or to_hashable(unwrap_column(item)) in keys for item in items)

    return test_items


COMPARISONS: dict[Comparator, Callable[[Any, Any], bool]] = {
    Comparator.EQUAL: are_equal,
    Comparator.NOT_EQUAL: lambda left, right: not are_equal(left, right),
    Comparator.LESS: _make_order_test(lambda order: order < 0),
    Comparator.LESS_OR_EQUAL: _make_order_test(lambda order: order <= 0),
    Comparator.GREATER: _make_order_test(lambda order: order > 0),
    Comparator.GREATER_OR_EQUAL: _make_order_test(lambda order: order >= 0),
    Comparator.LIKE: matches_like_pattern,
    Comparator.CONTAINS: _contains_item,
    Comparator.CONTAINS_ALL: _make_items_test(all),
    Comparator.CONTAINS_ANY: _make_items_test(any),
    Comparator.CONTAINS_KEY: lambda value, key: get_type(value) is ValueType.MAP and is_string(key) and key in value,
    Comparator.CONTAINS_VALUE: lambda value, operand: (
        get_type(value) is ValueType.MAP and any(are_same(item, operand) for item in value.values())
    ),
    Comparator.CONTAINS_TEXT: lambda value, text: is_string(value) and is_string(text) and text in value,
    Comparator.IN: _is_in_collection,
    Comparator.NOT_IN: lambda value, collection: not _is_in_collection(value, collection),
}
# Operators that look for a value in a collection. They respect a property's collation.
MEMBERSHIP_OPERATORS = frozenset(
    (
        Comparator.IN,
        Comparator.NOT_IN,
        Comparator.CONTAINS,
        Comparator.CONTAINS_ALL,
        Comparator.CONTAINS_ANY,
        Comparator.CONTAINS_KEY,
        Comparator.CONTAINS_VALUE,
    )
)
# Operators that compare two scalars. They respect a property's collation too.
SINGLE_VALUE_OPERATORS = frozenset(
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
