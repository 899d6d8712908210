"""GROUP BY and the aggregate functions.

The planner separates aggregate calls from their surrounding expressions with `AggregateExtractor`, and `group_rows`
computes them. count, min, max, sum and avg are defined here; list, set and the like are in collection_functions.py.
"""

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
# The memory overhead of each item that an aggregate collects.
_COLLECTED_ITEM_BYTES = 200
_PLAIN_NUMBERS = frozenset((int, Long, float))


class Aggregate(Collector):
    """The state of count, min, max, sum or avg for one group of rows."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._count = 0
        self._value: Any = None

    def add(self, value: Any) -> None:
        """Add one row's value, ignoring null. A collection contributes each of its items, except to count().

        Raises:
            UnfitValue: the value cannot be added to, or compared with, the earlier values.
        """
        if self._name == "count":
            if value is not None:
                self._count += 1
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
                raise UnfitValue(detail=f"cannot compute {self._name}(): `{to_text(item)[:100]}` is not a number")

    def _update_extreme(self, value: Any, order: int) -> None:
        """Update the running minimum (`order` is -1) or maximum (`order` is 1)."""
        extreme = value if self._value is None else self._value
        if type(value) is type(extreme) is int and abs(value) < 1 << 31 and abs(extreme) < 1 << 31:
            # Two INTEGER values need no conversion.
            self._value = value if compare_values(value, extreme) == order else extreme
            return
        make_key = ORDER_KEYS.get(get_type(value))
        if make_key is None or make_key is not ORDER_KEYS[get_type(extreme)]:
            values = f"`{to_text(extreme)[:100]}` and `{to_text(value)[:100]}`"
            raise UnfitValue(detail=f"cannot compute {self._name}(): {values} are not comparable")
        self._value = value if compare_values(value, extreme) == order else extreme
        if is_number(value):
            self._value = cast_value(self._value, get_wider_type(value, extreme))
        if isinstance(value, Decimal) and isinstance(extreme, Decimal):
            # As in OrientDB, the result has the largest scale of all values. Adding a zero such as 0.00 sets the scale.
            total = apply_arithmetic("+", value, extreme)
            scaled_zero = apply_arithmetic("-", total, total)
            self._value = apply_arithmetic("+", self._value, scaled_zero)

    def compute_result(self) -> Any:
        """Return the result. If no values were added, it is 0 for count and sum, and null otherwise."""
        if self._name == "count":
            return Long(self._count)
        if not self._count:
            return 0 if self._name == "sum" else None
        return compute_average(self._value, self._count) if self._name == "avg" else self._value


def is_aggregate(expression: Expression) -> bool:
    """Return whether an expression is a call to an aggregate function."""
    if not isinstance(expression, FunctionCall):
        return False
    name = to_lower_case(expression.name)
    # With more arguments than this, a collection function combines its arguments instead of aggregating rows.
    max_arguments = 2 if name == "map" else 1
    return name in AGGREGATE_NAMES or (name in COLLECTORS and len(expression.arguments) <= max_arguments)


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
        """Replace each aggregate call in an expression with a reference to its result in the `RowGroup`.

        The calls are recorded in `self.calls`, each with the internal field name of its result.

        Raises:
            UnfitValue: an aggregate does not have exactly one argument, or it contains another aggregate.
        """

        def replace_aggregate(node: Expression) -> Expression | None:
            if not isinstance(node, FunctionCall) or not is_aggregate(node):
                return None
            # `map(key, value)` is rewritten to `map(map(key, value))`, which merges one single-entry map per row.
            is_pair = len(node.arguments) == 2 and to_lower_case(node.name) == "map"
            if (len(node.arguments) != 1 and not is_pair) or any(map(has_aggregate, node.arguments)):
                raise UnfitValue(detail=f"{node.name}() takes one argument, which cannot be an aggregate")
            if isinstance(node.arguments[0], Star) and to_lower_case(node.name) != "count":
                raise UnfitValue(detail=f"{node.name}(*) is not supported; only count(*) is")
            call = FunctionCall(node.name, (node,)) if is_pair else node
            # This name cannot collide with a record's field.
            result_name = self.calls.setdefault(call, f"@aggregate {len(self.calls)}")
            return Field(result_name)

        return replace_subexpressions(expression, replace_aggregate)


def group_rows(
    rows: Iterable[tuple[SqlRow, tuple[Any, list[Any]]]],
    aggregate_columns: list[tuple[str, str]],
    check_memory: Callable[[int, int], None],
    measure_row: Callable[[SqlRow], SqlRow],
) -> Iterator[RowGroup]:
    """Group the rows in memory, compute their aggregates, and yield the groups in order of first appearance.

    This implements GROUP BY. A group keeps only its first row and one accumulator per aggregate, such as a running sum.

    Args:
        rows: each row, paired with its hashable group key and one input value per aggregate.
        aggregate_columns: for each aggregate, its function name and the internal field name of its result.
        check_memory: called with the group count and the bytes in use whenever either grows, to enforce limits.
        measure_row: returns the current row with a size that includes its group key.
    """
    groups: dict[Any, tuple[SqlRow, list[Collector]]] = {}
    size_bytes = 0
    for row, (key, values) in rows:
        group = groups.get(key)
        if group is None:
            first_row = measure_row(row)
            size_bytes += first_row.size
            check_memory(len(groups) + 1, size_bytes)
            group = (first_row, [_start_aggregate(name) for name, _ in aggregate_columns])
            groups[key] = group

        _, accumulators = group
        for accumulator, value in zip(accumulators, values, strict=True):
            # An aggregate that collects values returns the items that it keeps, which count toward the memory limit.
            retained_items = accumulator.add(value)
            if retained_items is not None:
                meter = SizeMeter()
                meter.count_value(retained_items)
                size_bytes += meter.computed_bytes + len(retained_items) * _COLLECTED_ITEM_BYTES
                check_memory(len(groups), size_bytes)

    for row, accumulators in groups.values():
        results = {
            column: accumulator.compute_result()
            for (_, column), accumulator in zip(aggregate_columns, accumulators, strict=True)
        }
        yield RowGroup(row, results, row.size, row.variables)


def _start_aggregate(name: str) -> Collector:
    return COLLECTORS[name]() if name in COLLECTORS else Aggregate(name)
