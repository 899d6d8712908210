"""Collection functions: unionAll, intersect, difference, symmetricDifference, list, set, map, first and last.

Most of them act as aggregates when called with one argument in the SELECT list: a `Collector` then receives one
value per row. When called with several arguments, the same collector class combines those arguments instead.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from quiesce.errors import UnfitValue
from quiesce.records import EmbeddedSet
from quiesce.records.types import is_string
from quiesce.sql.expressions.conversion import ValueType, get_type, is_collection, list_items, to_hashable, to_text
from quiesce.sql.expressions.values import is_multi_value, list_values


class Collector:
    """Builds one collection from many values."""

    def add(self, value: Any) -> Any:
        """Add a value. Return the newly retained items, if any, so that the caller can account for their memory."""
        raise NotImplementedError

    def compute_result(self) -> Any:
        """Return the collection, or null if no values were added."""
        raise NotImplementedError


def _flatten(value: Any) -> Iterator[Any]:
    if is_collection(value):
        for item in list_items(value):
            yield from _flatten(item)
    else:
        yield value


def _list_operand(value: Any) -> list[Any]:
    return list_items(value) if is_collection(value) else [value]


def _index_items(items: list[Any]) -> dict[Any, Any]:
    """Map each item's hashable key to the item. If several items are equal, the first one wins."""
    by_key: dict[Any, Any] = {}
    for item in items:
        by_key.setdefault(to_hashable(item), item)
    return by_key


class _ListCollector(Collector):
    def __init__(self) -> None:
        self._items: list[Any] | None = None

    def add(self, value: Any) -> Any:
        if value is None:
            return None
        items = list(_flatten(value))
        self._items = self._items or []
        self._items += items
        return items

    def compute_result(self) -> Any:
        return self._items


class _SetCollector(Collector):
    def __init__(self) -> None:
        self._items: dict[Any, Any] | None = None

    def add(self, value: Any) -> Any:
        if value is None:
            return None
        self._items = self._items or {}
        new_items = {key: item for key, item in _index_items(list(_flatten(value))).items() if key not in self._items}
        self._items |= new_items
        return list(new_items.values())

    def compute_result(self) -> Any:
        return None if self._items is None else EmbeddedSet(self._items.values())


class _IntersectionCollector(_SetCollector):
    def add(self, value: Any) -> Any:
        if value is None:
            return None
        items = _index_items(list_values(value))
        if self._items is None:
            self._items = items
            return list(items.values())
        self._items = {key: item for key, item in self._items.items() if key in items}
        return None


class _UniqueItemsCollector(Collector):
    """Keeps the items that occur exactly once."""

    def __init__(self) -> None:
        self._items: dict[Any, Any] | None = None
        self._counts: Counter[Any] = Counter()

    def add(self, value: Any) -> Any:
        if value is None:
            return None
        self._items = self._items or {}
        items = _list_operand(value)
        new_items = {key: item for key, item in _index_items(items).items() if key not in self._items}
        self._items |= new_items
        self._counts.update(map(to_hashable, items))
        return list(new_items.values())

    def compute_result(self) -> Any:
        if self._items is None:
            return None
        return EmbeddedSet(item for key, item in self._items.items() if self._counts[key] == 1)


class _MapCollector(Collector):
    def __init__(self) -> None:
        self._entries: dict[str, Any] | None = None

    def add(self, value: Any) -> Any:
        if value is None:
            return None
        self._entries = self._entries or {}
        self._entries |= build_map(value)
        return value

    def compute_result(self) -> Any:
        return self._entries


# The collector for each aggregate, by lowercase function name.
COLLECTORS: dict[str, type[Collector]] = {
    "list": _ListCollector,
    "unionall": _ListCollector,
    "set": _SetCollector,
    "intersect": _IntersectionCollector,
    "symmetricdifference": _UniqueItemsCollector,
    "map": _MapCollector,
}


def _collect(collector: Collector, *values: Any) -> Any:
    for value in values:
        collector.add(value)
    return collector.compute_result()


def build_list(*values: Any) -> Any:
    """Implement `list(…)`: return the non-null values, with nested collections flattened."""
    # The extra value makes `list(null, null)` an empty list, whereas `list(null)` is null.
    return _collect(_ListCollector(), *values, [] if len(values) > 1 else None)


def build_set(*values: Any) -> Any:
    """Implement `set(…)`: like `list(…)`, but without duplicates."""
    return _collect(_SetCollector(), build_list(*values))


def build_union(*values: Any) -> Any:
    """Implement `unionAll(…)`: return the items of all values, keeping duplicates."""
    if len(values) == 1:
        return build_list(*values)
    return [item for value in values if value is not None for item in _list_operand(value)]


def _require_two_values(name: str, values: tuple[Any, ...]) -> None:
    if len(values) == 1:
        raise UnfitValue(detail=f"{name}() with one argument is an aggregate, and is only allowed in the SELECT list")


def build_intersection(*values: Any) -> Any:
    """Implement `intersect(…)`: return the items common to all values.

    As in OrientDB, the result is a list, except that it is an empty set if the first value is null.
    """
    _require_two_values("intersect", values)
    if values[0] is None:
        return EmbeddedSet()
    return list(_collect(_IntersectionCollector(), *map(list_values, values)))


def build_difference(first: Any, *others: Any) -> Any:
    """Implement `difference(…)`: return the items of the first value that occur in no other value."""
    if first is None:
        return None
    removed_keys = {to_hashable(item) for other in others for item in _list_operand(other)}
    return EmbeddedSet(item for key, item in _index_items(_list_operand(first)).items() if key not in removed_keys)


def build_symmetric_difference(*values: Any) -> Any:
    """Implement `symmetricDifference(…)`: return the items that occur exactly once across all values."""
    _require_two_values("symmetricDifference", values)
    return None if values[0] is None else _collect(_UniqueItemsCollector(), *map(_list_operand, values))


def build_map(*arguments: Any) -> Any:
    """Implement `map(key, value, …)`, omitting entries whose value is null. A single map is returned unchanged.

    Raises:
        UnfitValue: the arguments are not key-value pairs, or a key is not a string.
    """
    if len(arguments) == 1 and get_type(arguments[0]) in (ValueType.MAP, ValueType.NULL):
        return arguments[0]
    if len(arguments) % 2:
        raise UnfitValue(detail="map() takes either one map, or alternating keys and values")
    pairs = [(key, value) for key, value in zip(arguments[::2], arguments[1::2], strict=True) if value is not None]
    for key, _ in pairs:
        if not is_string(key):
            raise UnfitValue(detail=f"map() key `{to_text(key)[:100]}` is not a string; convert it with .asString()")
    return dict(pairs) if pairs or len(arguments) > 2 else None


def get_end_item(position: int, value: Any) -> Any:
    """Implement `first()` (position 0) and `last()` (position -1). A single value is returned unchanged."""
    if not is_multi_value(value):
        return value
    return list_values(value)[position] if value else None
