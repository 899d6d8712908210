"""The functions on collections: unionAll, intersect, difference, symmetricDifference, list, set, map, first, last.

In a column, most of them are aggregates if they have one argument. A `Collector` then gets the value of each row.
With more arguments, the same collector gets each of them.
"""

from __future__ import annotations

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
        """Add a value. Return the items that are kept in memory because of it, if any."""
        raise NotImplementedError

    def compute_result(self) -> Any:
        """Return the collection. Without values, it is null."""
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
    """Return the first of each group of equal items, by its key."""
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


# By the name of the aggregate.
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
    """Return `list(…)`: the values that are not null. A collection gives its items, at any depth."""
    return _collect(_ListCollector(), *values, [] if len(values) > 1 else None)


def build_set(*values: Any) -> Any:
    """Return `set(…)`: the items of `list(…)`, each once."""
    return _collect(_SetCollector(), build_list(*values))


def build_union(*values: Any) -> Any:
    """Return `unionAll(…)`: the items of all values, with duplicates."""
    if len(values) == 1:
        return build_list(*values)
    return [item for value in values if value is not None for item in _list_operand(value)]


def _require_two_values(name: str, values: tuple[Any, ...]) -> None:
    if len(values) == 1:
        raise UnfitValue(detail=f"{name}() of one argument is an aggregate, so it must be in a column")


def build_intersection(*values: Any) -> Any:
    """Return `intersect(…)`: the items that all values have. As in OrientDB, it is a list unless the first is null."""
    _require_two_values("intersect", values)
    if values[0] is None:
        return EmbeddedSet()
    return list(_collect(_IntersectionCollector(), *map(list_values, values)))


def build_difference(first: Any, *others: Any) -> Any:
    """Return `difference(…)`: the items of the first value that no other value has."""
    if first is None:
        return None
    removed_keys = {to_hashable(item) for other in others for item in _list_operand(other)}
    return EmbeddedSet(item for key, item in _index_items(_list_operand(first)).items() if key not in removed_keys)


def build_symmetric_difference(*values: Any) -> Any:
    """Return `symmetricDifference(…)`: the items that occur exactly once in all values together."""
    _require_two_values("symmetricDifference", values)
    return None if values[0] is None else _collect(_UniqueItemsCollector(), *map(_list_operand, values))


def build_map(*arguments: Any) -> Any:
    """Return `map(key, value, …)`, without the entries whose value is null, or the copy of one map.

    Raises:
        UnfitValue: the arguments are no pairs, or a key is not a text.
    """
    if len(arguments) == 1 and get_type(arguments[0]) in (ValueType.MAP, ValueType.NULL):
        return arguments[0]
    if len(arguments) % 2:
        raise UnfitValue(detail="map() takes one map, or pairs of a key and a value")
    pairs = [(key, value) for key, value in zip(arguments[::2], arguments[1::2], strict=True) if value is not None]
    for key, _ in pairs:
        if not is_string(key):
            raise UnfitValue(detail=f"the key `{to_text(key)[:100]}` of map() is not a text: add .asString()")
    return dict(pairs) if pairs or len(arguments) > 2 else None


def get_end_item(position: int, value: Any) -> Any:
    """Return the first item of a collection for position 0, or the last for -1. A single value is its own item."""
    if not is_multi_value(value):
        return value
    return list_values(value)[position] if value else None
