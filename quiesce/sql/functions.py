"""Functions and methods on the values of one row, and the aggregates count, min, max, sum and avg.

Graph functions are in graph.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

from quiesce.errors import StatementNotSupported, UnfitValue
from quiesce.records import EmbeddedSet, Float, Long
from quiesce.sql.conversion import (
    JAVA_WHITESPACE,
    TIME_TYPES,
    InvalidTimeText,
    ValueType,
    convert,
    get_type,
    is_collection,
    is_number,
    list_items,
    to_hashable,
    to_java_text,
    to_text,
)
from quiesce.sql.operators import apply_arithmetic, compute_average
from quiesce.sql.rows import Row, check_computed_size
from quiesce.sql.syntax import Expression, Field, FunctionCall, Star, replace_subexpressions, walk_expression
from quiesce.sql.times import format_time_pattern, load_time_zone, localize_times, parse_time_pattern
from quiesce.sql.values import ORDER_KEYS, compare_values, get_wider_type, is_multi_value, list_values
from quiesce.unicode import to_lower_case, to_upper_case


@dataclass(frozen=True, slots=True)
class BuiltinFunction:
    """A function or method, and how many arguments it accepts."""

    call: Callable[..., Any]
    arity: range
    # The first argument of `call` is the time of the statement, in the time zone of the database.
    takes_now: bool = False


def _get_size(value: Any) -> int:
    # As in OrientDB: the size of a link is 1, and that of a text or any other single value is 0.
    if is_multi_value(value) or isinstance(value, bytes):
        return len(value)
    return int(get_type(value) is ValueType.LINK)


def _cast(value: Any, target: ValueType) -> Any:
    try:
        if get_type(value) in TIME_TYPES and target is ValueType.DECIMAL:
            value = convert(value, ValueType.LONG)
        return convert(value.strip(JAVA_WHITESPACE) if isinstance(value, str) else value, target)
    except ValueError:
        raise UnfitValue(detail=f"`{to_text(value)[:100]}` cannot be converted to {target}") from None


def _make_cast_method(target: ValueType) -> BuiltinFunction:
    return BuiltinFunction(lambda value: _cast(value, target), range(1))


def _make_text_method(function: Callable[..., Any], *parameter_types: ValueType, optional: int = 0) -> BuiltinFunction:
    """Return a method on the text of a value. Its result is null if the value or an argument is null."""

    def call(value: Any, *arguments: Any) -> Any:
        if value is None or any(argument is None for argument in arguments):
            return None
        converted = (
            to_java_text(argument) if parameter_type is ValueType.STRING else _cast(argument, parameter_type)
            for argument, parameter_type in zip(arguments, parameter_types, strict=False)
        )
        return function(to_java_text(value), *converted)

    return BuiltinFunction(call, range(len(parameter_types) - optional, len(parameter_types) + 1))


def _replace_text(text: str, old: str, new: str) -> str:
    check_computed_size(text.count(old) * (len(new) - len(old)))
    return text.replace(old, new)


def _join_texts(value: Any, *parts: Any) -> Any:
    return None if value is None else "".join(to_java_text(part) for part in parts if part is not None)


def _append_texts(value: Any, *suffixes: Any) -> Any:
    return value if suffixes[0] is None else _join_texts(value, value, *suffixes)


def _cast_to_boolean(value: Any) -> Any:
    # As in OrientDB: each other text is false, and other values stay as they are.
    if isinstance(value, str):
        return to_lower_case(value.strip(JAVA_WHITESPACE)) == "true"
    return _cast(value, ValueType.BOOLEAN) if is_number(value) else value


def _cast_to_datetime(now: datetime, value: Any) -> Any:
    # As in OrientDB: a value that is not a time gives null.
    if is_collection(value) or isinstance(value, Mapping) or (isinstance(value, str) and value.isdigit()):
        return None
    try:
        return convert(value, ValueType.DATETIME, now.tzinfo or UTC)
    except InvalidTimeText:
        return _cast(value, ValueType.DATETIME)
    except ValueError:
        # A number that is too large for a time is refused.
        return _cast(value, ValueType.DATETIME) if is_number(value) else None


def _list_keys(value: Any) -> Any:
    if is_collection(value):
        return [key for item in list_items(value) for key in _list_keys(item) or ()]
    _refuse_link(value, "keys")
    return EmbeddedSet(value) if isinstance(value, Mapping) else None


def _list_map_values(value: Any) -> Any:
    if is_collection(value):
        return [field for item in list_items(value) for field in _list_map_values(item) or ()]
    _refuse_link(value, "values")
    return list(value.values()) if isinstance(value, Mapping) else None


def _refuse_link(value: Any, method: str) -> None:
    # OrientDB returns the fields of the linked record, or null. That depends on whether it has loaded the record.
    if get_type(value) is ValueType.LINK:
        raise StatementNotSupported(what=f".{method}() of a link", instead=": select the record")


_INTEGER, _STRING = ValueType.INTEGER, ValueType.STRING
METHODS: dict[str, BuiltinFunction] = {
    "size": BuiltinFunction(_get_size, range(1)),
    "length": BuiltinFunction(lambda value: 0 if value is None else len(to_java_text(value)), range(1)),
    "touppercase": _make_text_method(to_upper_case),
    "tolowercase": _make_text_method(to_lower_case),
    "trim": _make_text_method(lambda text: text.strip(JAVA_WHITESPACE)),
    "left": _make_text_method(lambda text, count: text[: max(0, count)], _INTEGER),
    "right": _make_text_method(lambda text, count: text[max(0, len(text) - count) :], _INTEGER),
    "substring": _make_text_method(
        lambda text, begin, end=None: text[max(0, begin) : end and max(0, end)], _INTEGER, _INTEGER, optional=1
    ),
    "charat": _make_text_method(lambda text, index: text[index] if 0 <= index < len(text) else None, _INTEGER),
    "indexof": _make_text_method(
        lambda text, part, begin=0: text.find(part, min(max(0, begin), len(text))), _STRING, _INTEGER, optional=1
    ),
    "replace": _make_text_method(_replace_text, _STRING, _STRING),
    "append": BuiltinFunction(_append_texts, range(1, 100)),
    "prefix": BuiltinFunction(
        lambda value, prefix: value if prefix is None else _join_texts(value, prefix, value), range(1, 2)
    ),
    "asstring": _make_text_method(str),
    "asinteger": _make_cast_method(ValueType.INTEGER),
    "aslong": _make_cast_method(ValueType.LONG),
    "asfloat": _make_cast_method(ValueType.FLOAT),
    "asdecimal": _make_cast_method(ValueType.DECIMAL),
    "asboolean": BuiltinFunction(_cast_to_boolean, range(1)),
    "asdatetime": BuiltinFunction(_cast_to_datetime, range(1), takes_now=True),
    "aslist": BuiltinFunction(lambda value: convert([] if value is None else value, ValueType.LIST), range(1)),
    "asset": BuiltinFunction(lambda value: convert([] if value is None else value, ValueType.SET), range(1)),
    "keys": BuiltinFunction(_list_keys, range(1)),
    "values": BuiltinFunction(_list_map_values, range(1)),
}


def _coalesce(*values: Any) -> Any:
    return next((value for value in values if value is not None), None)


def _choose_value(condition: Any, if_true: Any, if_false: Any = None) -> Any:
    if isinstance(condition, str):
        condition = to_lower_case(condition) == "true"
    elif is_number(condition):
        condition = condition >= 1
    return (if_true if condition else if_false) if isinstance(condition, bool) else None


def _compute_absolute_value(value: Any) -> Any:
    if value is None:
        return None
    if not is_number(value):
        raise UnfitValue(detail=f"abs() of `{to_text(value)[:100]}`, which is not a number")
    if get_type(value) is ValueType.DECIMAL:
        return convert(value, ValueType.DECIMAL).copy_abs()
    return Float(abs(value)) if isinstance(value, Float) else _cast(abs(value), get_type(value))


def _format_now(now: datetime, *pattern_and_zone: Any) -> Any:
    if not pattern_and_zone:
        return now
    pattern, *zone_names = map(to_text, pattern_and_zone)
    return format_time_pattern(now.astimezone(load_time_zone(zone_names[0])) if zone_names else now, pattern)


def _build_time(now: datetime, *arguments: Any) -> Any:
    if not arguments:
        return now
    zone = now.tzinfo or UTC
    value, *pattern_and_zone = arguments
    if isinstance(value, str) and pattern_and_zone:
        pattern, *zone_names = map(to_text, pattern_and_zone)
        value = parse_time_pattern(value, pattern, load_time_zone(zone_names[0]) if zone_names else zone)
    try:
        return localize_times(convert(value, ValueType.DATETIME, zone), zone)
    except ValueError:
        raise UnfitValue(detail=f"date() of `{to_text(value)[:100]}`, which is not a time") from None


FUNCTIONS: dict[str, BuiltinFunction] = {
    "sysdate": BuiltinFunction(_format_now, range(3), takes_now=True),
    "date": BuiltinFunction(_build_time, range(4), takes_now=True),
    "uuid": BuiltinFunction(lambda: str(uuid.uuid4()), range(1)),
    "coalesce": BuiltinFunction(_coalesce, range(1, 100)),
    "ifnull": BuiltinFunction(
        lambda value, if_null, *otherwise: if_null if value is None else (*otherwise, value)[0], range(2, 4)
    ),
    "if": BuiltinFunction(_choose_value, range(2, 4)),
    "abs": BuiltinFunction(_compute_absolute_value, range(1, 2)),
}


def get_builtin_function(name: str, argument_count: int, *, is_method: bool) -> BuiltinFunction:
    """Return the function or method for a call.

    Raises:
        StatementNotSupported: there is none of this name.
        UnfitValue: it does not take so many arguments.
    """
    function = (METHODS if is_method else FUNCTIONS).get(to_lower_case(name))
    if function is None:
        raise StatementNotSupported(what=f"The method .{name}()" if is_method else f"The function {name}()", instead="")
    if argument_count not in function.arity:
        raise UnfitValue(detail=f"{'.' if is_method else ''}{name}() does not take {argument_count} arguments")
    return function


AGGREGATE_NAMES = frozenset(("count", "min", "max", "sum", "avg"))


class Aggregate:
    """The state of one aggregate for one group of rows."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._count = 0
        self._value: Any = None

    def add(self, value: Any) -> None:
        """Add the value of a row. Null values are ignored. Except for a count, a collection adds each of its items.

        Raises:
            UnfitValue: the value cannot be added to the earlier ones, or compared with them.
        """
        if self._name == "count":
            self._count += value is not None
            return
        for item in list_values(value):
            if item is None:
                continue
            self._count += 1
            if self._name in ("min", "max"):
                self._update_extreme(item, -1 if self._name == "min" else 1)
            elif is_number(item):
                self._value = apply_arithmetic("+", self._value, item)
            else:
                raise UnfitValue(detail=f"{self._name}() of `{to_text(item)[:100]}`, which is not a number")

    def _update_extreme(self, value: Any, order: int) -> None:
        extreme = value if self._value is None else self._value
        make_key = ORDER_KEYS.get(get_type(value))
        if make_key is None or make_key is not ORDER_KEYS[get_type(extreme)]:
            values = f"`{to_text(extreme)[:100]}` and `{to_text(value)[:100]}`"
            raise UnfitValue(detail=f"{self._name}() of {values}, which have no order")
        self._value = value if compare_values(value, extreme) == order else extreme
        if is_number(value):
            self._value = _cast(self._value, get_wider_type(value, extreme))
        if isinstance(value, Decimal) and isinstance(extreme, Decimal):
            # As in OrientDB: the result has as many decimal places as any value. Adding a zero such as 0.00 does that.
            total = apply_arithmetic("+", value, extreme)
            self._value = apply_arithmetic("+", self._value, apply_arithmetic("-", total, total))

    def compute_result(self) -> Any:
        """Return the result. Without values it is null, except that a count and a sum are 0."""
        if self._name == "count":
            return Long(self._count)
        if not self._count:
            return 0 if self._name == "sum" else None
        return compute_average(self._value, self._count) if self._name == "avg" else self._value


def is_aggregate(expression: Expression) -> bool:
    """Return whether an expression is the call of an aggregate."""
    return isinstance(expression, FunctionCall) and to_lower_case(expression.name) in AGGREGATE_NAMES


def has_aggregate(expression: Expression) -> bool:
    """Return whether an expression contains an aggregate."""
    return any(map(is_aggregate, walk_expression(expression)))


@dataclass(slots=True, eq=False, repr=False)
class RowGroup(Row):
    """A group of rows: its first row, and the results of its aggregates."""

    first: Row
    results: dict[str, Any]
    size: int

    rid = None
    version = None

    def get(self, name: str, default: Any = None) -> Any:
        """Return the result of an aggregate by its internal name, or a field of the first row."""
        return self.results[name] if name in self.results else self.first.get(name, default)

    def __contains__(self, name: object) -> bool:
        return name in self.results or name in self.first

    def items(self) -> Iterable[tuple[str, Any]]:
        """Return the fields of the first row."""
        return self.first.items()

    @property
    def class_name(self) -> str | None:
        """The class of the first row."""
        return self.first.class_name


class AggregateExtractor:
    """Separates aggregates from the expressions that use their results."""

    def __init__(self) -> None:
        self.calls: dict[FunctionCall, str] = {}

    def extract_aggregates(self, expression: Expression) -> Expression:
        """Return the expression with each aggregate replaced by a field of its Group.

        Raises:
            UnfitValue: an aggregate does not have exactly one argument, or it contains another aggregate.
        """

        def replace_aggregate(node: Expression) -> Expression | None:
            if not isinstance(node, FunctionCall) or not is_aggregate(node):
                return None
            if len(node.arguments) != 1 or has_aggregate(node.arguments[0]):
                raise UnfitValue(detail=f"{node.name}() takes one argument, which cannot be an aggregate")
            if isinstance(node.arguments[0], Star) and to_lower_case(node.name) != "count":
                raise UnfitValue(detail=f"{node.name}(*) is not supported; only count(*) is")
            # No record has a field of this name.
            return Field(self.calls.setdefault(node, f"@aggregate {len(self.calls)}"))

        return replace_subexpressions(expression, replace_aggregate)


def group_rows(
    rows: Iterable[tuple[Row, tuple[list[Any], list[Any]]]],
    aggregate_columns: list[tuple[str, str]],
    check_memory: Callable[[int, int], None],
) -> Iterator[RowGroup]:
    """Yield the groups in the order of their first rows.

    Args:
        rows: each row, with the values to group it by and the values for its aggregates.
        aggregate_columns: the name of each aggregate, and the internal name of its result.
        check_memory: called with the number of groups and the bytes of their first rows, each time a group is added.
    """
    groups: dict[Any, tuple[Row, list[Aggregate]]] = {}
    size_bytes = 0
    for row, (keys, values) in rows:
        key = tuple(map(to_hashable, keys))
        group = groups.get(key)
        if group is None:
            size_bytes += row.size
            check_memory(len(groups) + 1, size_bytes)
            group = groups[key] = row, [Aggregate(name) for name, _ in aggregate_columns]
        for aggregate, value in zip(group[1], values, strict=True):
            aggregate.add(value)
    for row, aggregates in groups.values():
        results = {
            column: aggregate.compute_result()
            for (_, column), aggregate in zip(aggregate_columns, aggregates, strict=True)
        }
        yield RowGroup(row, results, row.size)
