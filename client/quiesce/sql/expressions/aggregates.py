"""Aggregates and groups: count, min, max, sum and avg, and the functions that collect the values of rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from quiesce.errors import UnfitValue
from quiesce.records import Long
from quiesce.sql.expressions.collection_functions import COLLECTORS, Collector
from quiesce.sql.expressions.conversion import get_type, is_number, to_text
from quiesce.sql.expressions.functions import cast_value
from quiesce.sql.expressions.operators import add_numbers, apply_arithmetic, compute_average
from quiesce.sql.expressions.values import ORDER_KEYS, compare_values, get_wider_type, list_values
from quiesce.sql.rows import SizeMeter, SqlRow
from quiesce.sql.syntax import Expression, Field, FunctionCall, Star, replace_subexpressions, walk_expression
from quiesce.unicode import to_lower_case

AGGREGATE_NAMES = frozenset(("count", "min", "max", "sum", "avg"))
# The memory of an item that an aggregate collects, besides its content.
_COLLECTED_ITEM_BYTES = 200
_PLAIN_NUMBERS = frozenset((int, Long, float))


class Aggregate(Collector):
    """The state of count, min, max, sum or avg for one group of rows."""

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
        is_plain_number = type(value) in _PLAIN_NUMBERS
        for item in (value,) if is_plain_number else list_values(value):
            if item is None:
                continue
            self._count += 1
            if self._name in ("min", "max"):
                self._update_extreme(item, -1 if self._name == "min" else 1)
            elif is_plain_number or is_number(item):
                self._value = add_numbers(self._value, item)
            else:
                raise UnfitValue(detail=f"{self._name}() of `{to_text(item)[:100]}`, which is not a number")

    def _update_extreme(self, value: Any, order: int) -> None:
        extreme = value if self._value is None else self._value
        if type(value) is type(extreme) is int and abs(value) < 1 << 31 and abs(extreme) < 1 << 31:
            # Two INTEGER values need no conversion.
            self._value = value if compare_values(value, extreme) == order else extreme
            return
        make_key = ORDER_KEYS.get(get_type(value))
        if make_key is None or make_key is not ORDER_KEYS[get_type(extreme)]:
            values = f"`{to_text(extreme)[:100]}` and `{to_text(value)[:100]}`"
            raise UnfitValue(detail=f"{self._name}() of {values}, which have no order")
        self._value = value if compare_values(value, extreme) == order else extreme
        if is_number(value):
            self._value = cast_value(self._value, get_wider_type(value, extreme))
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
    if not isinstance(expression, FunctionCall):
        return False
    name = to_lower_case(expression.name)
    return name in AGGREGATE_NAMES or (name in COLLECTORS and len(expression.arguments) <= (2 if name == "map" else 1))


def has_aggregate(expression: Expression) -> bool:
    """Return whether an expression contains an aggregate."""
    return any(map(is_aggregate, walk_expression(expression)))


@dataclass(slots=True, eq=False, repr=False)
class RowGroup(SqlRow):
    """A group of rows: its first row, and the results of its aggregates."""

    first: SqlRow
    results: dict[str, Any]
    size: int
    variables: Mapping[str, Any] | None = None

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
            # The input of `map(key, value)` is the map of this entry.
            is_pair = len(node.arguments) == 2 and to_lower_case(node.name) == "map"
            if (len(node.arguments) != 1 and not is_pair) or any(map(has_aggregate, node.arguments)):
                raise UnfitValue(detail=f"{node.name}() takes one argument, which cannot be an aggregate")
            if isinstance(node.arguments[0], Star) and to_lower_case(node.name) != "count":
                raise UnfitValue(detail=f"{node.name}(*) is not supported; only count(*) is")
            # No record has a field of this name.
            call = FunctionCall(node.name, (node,)) if is_pair else node
            return Field(self.calls.setdefault(call, f"@aggregate {len(self.calls)}"))

        return replace_subexpressions(expression, replace_aggregate)


def group_rows(
    rows: Iterable[tuple[SqlRow, tuple[Any, list[Any]]]],
    aggregate_columns: list[tuple[str, str]],
    check_memory: Callable[[int, int], None],
    measure_row: Callable[[SqlRow], SqlRow],
) -> Iterator[RowGroup]:
    """Yield the groups in the order of their first rows.

    Args:
        rows: each row, with the hashable key of its group and the values for its aggregates.
        aggregate_columns: the name of each aggregate, and the internal name of its result.
        check_memory: called with the number of groups and the bytes that they keep, each time these grow.
        measure_row: returns the current row with a size that includes its key.
    """
    groups: dict[Any, tuple[SqlRow, list[Collector]]] = {}
    size_bytes = 0
    for row, (key, values) in rows:
        group = groups.get(key)
        if group is None:
            first_row = measure_row(row)
            size_bytes += first_row.size
            check_memory(len(groups) + 1, size_bytes)
            group = groups[key] = first_row, [_start_aggregate(name) for name, _ in aggregate_columns]
        for aggregate, value in zip(group[1], values, strict=True):
            if (stored_value := aggregate.add(value)) is not None:
                meter = SizeMeter()
                meter.count_value(stored_value)
                size_bytes += meter.computed_bytes + len(stored_value) * _COLLECTED_ITEM_BYTES
                check_memory(len(groups), size_bytes)
    for row, aggregates in groups.values():
        results = {
            column: aggregate.compute_result()
            for (_, column), aggregate in zip(aggregate_columns, aggregates, strict=True)
        }
        yield RowGroup(row, results, row.size, row.variables)


def _start_aggregate(name: str) -> Collector:
    return COLLECTORS[name]() if name in COLLECTORS else Aggregate(name)
