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
from quiesce.sql.operators import average, total
from quiesce.sql.rows import Row
from quiesce.sql.syntax import Call, Expression, Field, Star, replace_parts, walk
from quiesce.sql.values import compare, is_collection, is_number, items_of, moment, text_of
from quiesce.unicode import lower_case, upper_case


@dataclass(frozen=True, slots=True)
class BuiltinFunction:
    """A function or method, and how many arguments it accepts."""

    call: Callable[..., Any]
    arguments: range


def _size(value: Any) -> int:
    # As in OrientDB: the size of a value that is not a collection is 0, also for a text.
    return len(value) if is_collection(value) or isinstance(value, Mapping) else 0


def _on_text(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function on texts that returns null for null."""
    return lambda value, *arguments: None if value is None else function(text_of(value), *arguments)


def _number(value: Any, kind: Callable[[Any], Any], name: str) -> Any:
    if value is None:
        return None
    try:
        if isinstance(value, bool):
            return kind(1 if value else 0)
        return kind(value if is_number(value) else text_of(value).strip())
    except (ValueError, ArithmeticError, InvalidOperation):
        raise UnfitValue(detail=f"`{text_of(value)}` is not a number for .{name}()") from None


def _boolean(value: Any) -> bool | None:
    if value is None or isinstance(value, bool):
        return value
    return value != 0 if is_number(value) else lower_case(text_of(value).strip()) == "true"


def _substring(text: str, begin: int, end: int | None = None) -> str:
    return text[max(0, int(begin)) : None if end is None else max(0, int(end))]


def _character(text: str, place: int) -> str | None:
    return text[int(place)] if 0 <= place < len(text) else None


def _items(value: Any) -> list[Any]:
    if value is None:
        return []
    return items_of(value) if is_collection(value) else [value]


METHODS: dict[str, BuiltinFunction] = {
    "size": BuiltinFunction(_size, range(1)),
    "length": BuiltinFunction(lambda value: 0 if value is None else len(text_of(value)), range(1)),
    "touppercase": BuiltinFunction(_on_text(upper_case), range(1)),
    "tolowercase": BuiltinFunction(_on_text(lower_case), range(1)),
    "trim": BuiltinFunction(_on_text(str.strip), range(1)),
    "left": BuiltinFunction(_on_text(lambda text, count: text[: max(0, int(count))]), range(1, 2)),
    "right": BuiltinFunction(_on_text(lambda text, count: text[max(0, len(text) - int(count)) :]), range(1, 2)),
    "substring": BuiltinFunction(_on_text(_substring), range(1, 3)),
    "charat": BuiltinFunction(_on_text(_character), range(1, 2)),
    "indexof": BuiltinFunction(_on_text(lambda text, part: text.find(text_of(part))), range(1, 2)),
    "replace": BuiltinFunction(_on_text(lambda text, old, new: text.replace(text_of(old), text_of(new))), range(2, 3)),
    "append": BuiltinFunction(_on_text(lambda text, more: text + text_of(more)), range(1, 2)),
    "prefix": BuiltinFunction(_on_text(lambda text, more: text_of(more) + text), range(1, 2)),
    "asstring": BuiltinFunction(_on_text(lambda text: text), range(1)),
    "asinteger": BuiltinFunction(lambda value: _number(value, int, "asInteger"), range(1)),
    "aslong": BuiltinFunction(lambda value: _number(value, Long, "asLong"), range(1)),
    "asfloat": BuiltinFunction(lambda value: _number(value, Float, "asFloat"), range(1)),
    "asdecimal": BuiltinFunction(
        lambda value: _number(value, lambda one: Decimal(text_of(one)), "asDecimal"), range(1)
    ),
    "asboolean": BuiltinFunction(_boolean, range(1)),
    "asdatetime": BuiltinFunction(lambda value: None if value is None else moment(value), range(1)),
    "aslist": BuiltinFunction(_items, range(1)),
    "asset": BuiltinFunction(
        lambda value: EmbeddedSet({hashable(item): item for item in _items(value)}.values()), range(1)
    ),
    "keys": BuiltinFunction(lambda value: list(value) if isinstance(value, Mapping) else None, range(1)),
    "values": BuiltinFunction(lambda value: list(value.values()) if isinstance(value, Mapping) else None, range(1)),
}


def _coalesce(*values: Any) -> Any:
    return next((value for value in values if value is not None), None)


def _absolute(value: Any) -> Any:
    if value is None or not is_number(value):
        return None
    return type(value)(abs(value))


FUNCTIONS: dict[str, BuiltinFunction] = {
    "coalesce": BuiltinFunction(_coalesce, range(1, 100)),
    "ifnull": BuiltinFunction(
        lambda value, other, found=None: other if value is None else (value if found is None else found), range(2, 4)
    ),
    "if": BuiltinFunction(lambda condition, yes, no=None: yes if condition is True else no, range(2, 4)),
    "abs": BuiltinFunction(_absolute, range(1, 2)),
}


NAMES = frozenset(("count", "min", "max", "sum", "avg"))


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
                self._keep(value, -1)
            case "max":
                self._keep(value, 1)
            case "sum" | "avg":
                if not is_number(value):
                    raise UnfitValue(detail=f"{self._name}() of `{text_of(value)}`, which is not a number")
                self._value = value if self._value is None else total((self._value, value))
            case _:
                pass

    def _keep(self, value: Any, order: int) -> None:
        if self._value is None or compare(value, self._value) == order:
            self._value = value

    def result(self) -> Any:
        """Return the result. Without values it is null, except that a count is 0."""
        if self._name == "count":
            return Long(self._count)
        return average(self._value, self._count) if self._name == "avg" and self._count else self._value


def is_aggregate(expression: Expression) -> bool:
    """Return whether an expression is the call of an aggregate."""
    return isinstance(expression, Call) and lower_case(expression.name) in NAMES


def has_aggregate(expression: Expression) -> bool:
    """Return whether an expression contains an aggregate."""
    return any(map(is_aggregate, walk(expression)))


@dataclass(slots=True, eq=False, repr=False)
class Group(Row):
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


class AggregateSplit:
    """Separates aggregates from the expressions that use their results."""

    def __init__(self) -> None:
        self.calls: dict[Call, str] = {}

    def without_aggregates(self, expression: Expression) -> Expression:
        """Return the expression with each aggregate replaced by a field of its Group.

        Raises:
            UnfitValue: an aggregate does not have exactly one argument, or it contains another aggregate.
        """

        def place(part: Expression) -> Expression | None:
            if not isinstance(part, Call) or not is_aggregate(part):
                return None
            if len(part.arguments) != 1 or has_aggregate(part.arguments[0]):
                raise UnfitValue(detail=f"{part.name}() takes one argument, which cannot be an aggregate")
            if isinstance(part.arguments[0], Star) and lower_case(part.name) != "count":
                raise UnfitValue(detail=f"{part.name}(*) is not supported; only count(*) is")
            # No record has a field of this name.
            return Field(self.calls.setdefault(part, f"@aggregate {len(self.calls)}"))

        return replace_parts(expression, place)


def group_rows(
    rows: Iterable[tuple[Row, tuple[list[Any], list[Any]]]], places: list[tuple[str, str]], check: Callable[[int], None]
) -> Iterator[Group]:
    """Yield the groups in the order of their first rows.

    Args:
        rows: each row, with the values to group it by and the values for its aggregates.
        places: the name of each aggregate, and the internal name of its result.
        check: called with the number of groups each time a group is added.
    """
    groups: dict[Any, tuple[Row, list[Aggregate]]] = {}
    for row, (keys, values) in rows:
        key = tuple(map(hashable, keys))
        found = groups.get(key)
        if found is None:
            check(len(groups) + 1)
            found = groups[key] = row, [Aggregate(name) for name, _ in places]
        for aggregate, value in zip(found[1], values, strict=True):
            aggregate.add(value)
    for row, aggregates in groups.values():
        results = {place: one.result() for (_, place), one in zip(places, aggregates, strict=True)}
        yield Group(row, results, row.size)


def hashable(value: Any) -> Any:
    """Return a hashable value. Equal values of one kind have equal results."""
    if value is None or isinstance(value, str | RID | bytes):
        return value
    if isinstance(value, bool):
        return ("boolean", value)
    if is_number(value):
        return ("number", value)
    if isinstance(value, set | frozenset):
        return ("set", frozenset(map(hashable, value)))
    if is_collection(value):
        return ("list", tuple(map(hashable, value)))
    if isinstance(value, dict):
        return ("map", frozenset((key, hashable(item)) for key, item in value.items()))
    return (type(value).__name__, value)
