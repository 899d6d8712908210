"""Functions and methods on the values of one row, and the aggregates count, min, max, sum and avg.

Graph functions are in graph.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from typing import Any

from quiesce.errors import UnfitValue
from quiesce.records import RID, EmbeddedSet, Float, Long
from quiesce.sql.operators import compute_average, sum_numbers
from quiesce.sql.rows import Row
from quiesce.sql.syntax import Expression, Field, FunctionCall, Star, replace_subexpressions, walk_expression
from quiesce.sql.values import compare_values, is_collection, is_number, list_items, to_datetime, to_text
from quiesce.unicode import to_lower_case, to_upper_case


@dataclass(frozen=True, slots=True)
class BuiltinFunction:
    """A function or method, and how many arguments it accepts."""

    call: Callable[..., Any]
    arity: range


def _get_collection_size(value: Any) -> int:
    # As in OrientDB: the size of a value that is not a collection is 0, also for a text.
    return len(value) if is_collection(value) or isinstance(value, Mapping) else 0


def _wrap_text_function(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function on texts that returns null for null."""
    return lambda value, *arguments: None if value is None else function(to_text(value), *arguments)


def _cast_to_number(value: Any, number_type: Callable[[Any], Any], method_name: str) -> Any:
    if value is None:
        return None
    try:
        if isinstance(value, bool):
            return number_type(1 if value else 0)
        return number_type(value if is_number(value) else to_text(value).strip())
    except (ValueError, ArithmeticError, InvalidOperation):
        raise UnfitValue(detail=f"`{to_text(value)}` is not a number for .{method_name}()") from None


def _cast_to_boolean(value: Any) -> bool | None:
    if value is None or isinstance(value, bool):
        return value
    return value != 0 if is_number(value) else to_lower_case(to_text(value).strip()) == "true"


def _get_substring(text: str, begin: int, end: int | None = None) -> str:
    return text[max(0, int(begin)) : None if end is None else max(0, int(end))]


def _get_character(text: str, index: int) -> str | None:
    return text[int(index)] if 0 <= index < len(text) else None


def _cast_to_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return list_items(value) if is_collection(value) else [value]


METHODS: dict[str, BuiltinFunction] = {
    "size": BuiltinFunction(_get_collection_size, range(1)),
    "length": BuiltinFunction(lambda value: 0 if value is None else len(to_text(value)), range(1)),
    "touppercase": BuiltinFunction(_wrap_text_function(to_upper_case), range(1)),
    "tolowercase": BuiltinFunction(_wrap_text_function(to_lower_case), range(1)),
    "trim": BuiltinFunction(_wrap_text_function(str.strip), range(1)),
    "left": BuiltinFunction(_wrap_text_function(lambda text, count: text[: max(0, int(count))]), range(1, 2)),
    "right": BuiltinFunction(
        _wrap_text_function(lambda text, count: text[max(0, len(text) - int(count)) :]), range(1, 2)
    ),
    "substring": BuiltinFunction(_wrap_text_function(_get_substring), range(1, 3)),
    "charat": BuiltinFunction(_wrap_text_function(_get_character), range(1, 2)),
    "indexof": BuiltinFunction(_wrap_text_function(lambda text, part: text.find(to_text(part))), range(1, 2)),
    "replace": BuiltinFunction(
        _wrap_text_function(lambda text, old, new: text.replace(to_text(old), to_text(new))), range(2, 3)
    ),
    "append": BuiltinFunction(_wrap_text_function(lambda text, affix: text + to_text(affix)), range(1, 2)),
    "prefix": BuiltinFunction(_wrap_text_function(lambda text, affix: to_text(affix) + text), range(1, 2)),
    "asstring": BuiltinFunction(_wrap_text_function(lambda text: text), range(1)),
    "asinteger": BuiltinFunction(lambda value: _cast_to_number(value, int, "asInteger"), range(1)),
    "aslong": BuiltinFunction(lambda value: _cast_to_number(value, Long, "asLong"), range(1)),
    "asfloat": BuiltinFunction(lambda value: _cast_to_number(value, Float, "asFloat"), range(1)),
    "asdecimal": BuiltinFunction(
        lambda value: _cast_to_number(value, lambda number: Decimal(to_text(number)), "asDecimal"), range(1)
    ),
    "asboolean": BuiltinFunction(_cast_to_boolean, range(1)),
    "asdatetime": BuiltinFunction(lambda value: None if value is None else to_datetime(value), range(1)),
    "aslist": BuiltinFunction(_cast_to_list, range(1)),
    "asset": BuiltinFunction(
        lambda value: EmbeddedSet({to_hashable(item): item for item in _cast_to_list(value)}.values()), range(1)
    ),
    "keys": BuiltinFunction(lambda value: list(value) if isinstance(value, Mapping) else None, range(1)),
    "values": BuiltinFunction(lambda value: list(value.values()) if isinstance(value, Mapping) else None, range(1)),
}


def _coalesce(*values: Any) -> Any:
    return next((value for value in values if value is not None), None)


def _compute_absolute_value(value: Any) -> Any:
    if value is None or not is_number(value):
        return None
    return type(value)(abs(value))


FUNCTIONS: dict[str, BuiltinFunction] = {
    "coalesce": BuiltinFunction(_coalesce, range(1, 100)),
    "ifnull": BuiltinFunction(
        lambda value, if_null, if_not_null=None: (
            if_null if value is None else (value if if_not_null is None else if_not_null)
        ),
        range(2, 4),
    ),
    "if": BuiltinFunction(lambda condition, yes, no=None: yes if condition is True else no, range(2, 4)),
    "abs": BuiltinFunction(_compute_absolute_value, range(1, 2)),
}


AGGREGATE_NAMES = frozenset(("count", "min", "max", "sum", "avg"))


class Aggregate:
    """The state of one aggregate for one group of rows."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._count = 0
        self._value: Any = None

    def add(self, value: Any) -> None:
        """Add the value of a row. Null values are ignored."""
        if value is None:
            return
        self._count += 1
        match self._name:
            case "min":
                self._update_extreme(value, -1)
            case "max":
                self._update_extreme(value, 1)
            case "sum" | "avg":
                if not is_number(value):
                    raise UnfitValue(detail=f"{self._name}() of `{to_text(value)}`, which is not a number")
                self._value = value if self._value is None else sum_numbers((self._value, value))
            case _:
                pass

    def _update_extreme(self, value: Any, order: int) -> None:
        if self._value is None or compare_values(value, self._value) == order:
            self._value = value

    def compute_result(self) -> Any:
        """Return the result. Without values it is null, except that a count is 0."""
        if self._name == "count":
            return Long(self._count)
        return compute_average(self._value, self._count) if self._name == "avg" and self._count else self._value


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
    check_group_count: Callable[[int], None],
) -> Iterator[RowGroup]:
    """Yield the groups in the order of their first rows.

    Args:
        rows: each row, with the values to group it by and the values for its aggregates.
        aggregate_columns: the name of each aggregate, and the internal name of its result.
        check_group_count: called with the number of groups each time a group is added.
    """
    groups: dict[Any, tuple[Row, list[Aggregate]]] = {}
    for row, (keys, values) in rows:
        key = tuple(map(to_hashable, keys))
        group = groups.get(key)
        if group is None:
            check_group_count(len(groups) + 1)
            group = groups[key] = row, [Aggregate(name) for name, _ in aggregate_columns]
        for aggregate, value in zip(group[1], values, strict=True):
            aggregate.add(value)
    for row, aggregates in groups.values():
        results = {
            column: aggregate.compute_result()
            for (_, column), aggregate in zip(aggregate_columns, aggregates, strict=True)
        }
        yield RowGroup(row, results, row.size)


def to_hashable(value: Any) -> Any:
    """Return a hashable value. Equal values of one kind have equal results."""
    if value is None or isinstance(value, str | RID | bytes):
        return value
    if isinstance(value, bool):
        return ("boolean", value)
    if is_number(value):
        return ("number", value)
    if isinstance(value, set | frozenset):
        return ("set", frozenset(map(to_hashable, value)))
    if is_collection(value):
        return ("list", tuple(map(to_hashable, value)))
    if isinstance(value, dict):
        return ("map", frozenset((key, to_hashable(item)) for key, item in value.items()))
    return (type(value).__name__, value)
