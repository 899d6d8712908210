"""Binds values to the `:name` and `?` placeholders of a statement, as in OrientDB.

Values become literal nodes in the syntax tree. They are never parsed as SQL, which rules out SQL injection.
"""

from collections.abc import Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from typing import Any

from quiesce.errors import WrongParameters
from quiesce.records import Document, EmbeddedSet, LinkBag, LinkList, LinkMap, LinkSet
from quiesce.records.normalization import NAIVE_TIME_REMEDY, normalize_value
from quiesce.sql.expressions.conversion import is_collection
from quiesce.sql.syntax import Expression, ListLiteral, Literal

_SCALAR_TYPES = (bool, int, float, bytes, Decimal, date, str)
_INTEGER_BOUND = 10**4_000
# Collection classes that determine a field's stored type, so copies must preserve them.
_COLLECTIONS = (Document, EmbeddedSet, LinkBag, LinkList, LinkMap, LinkSet)


class Parameters:
    """The parameter values of one statement or script."""

    def __init__(self, values: Sequence[Any] = (), named: Mapping[str, Any] | None = None) -> None:
        self._values = values
        self._named = named or {}
        self._positional_count = 0
        self._used: set[str] = set()

    def bind_named(self, name: str) -> Expression:
        """Return the value of `:name`.

        Raises:
            WrongParameters: no value was supplied, or its type cannot be stored in a record.
        """
        if name not in self._named:
            raise WrongParameters(detail=f"`:{name}` has no value")
        self._used.add(name)
        return _to_literal(f":{name}", self._named[name])

    def bind_next_positional(self) -> Expression:
        """Return the value of the next `?`.

        Raises:
            WrongParameters: there are more `?` than values, or the value's type cannot be stored in a record.
        """
        self._positional_count += 1
        if self._positional_count > len(self._values):
            raise WrongParameters(detail=f"`?` number {self._positional_count} has no value")
        return _to_literal("?", self._values[self._positional_count - 1])

    def check_all_used(self) -> None:
        """Check that the statement has used all values.

        Raises:
            WrongParameters: a value is unused, most likely because a placeholder is misspelled or inside quotes.
        """
        unused = [f"`:{name}`" for name in self._named if name not in self._used]
        if unused:
            raise WrongParameters(detail=f"the statement does not contain {', '.join(unused)}")
        if self._positional_count < len(self._values):
            raise WrongParameters(
                detail=f"{len(self._values)} values were given for {self._positional_count} `?` placeholders"
            )


def _to_literal(parameter: str, value: Any) -> Expression:
    # The usual keys need no conversion.
    if type(value) is str or (type(value) is int and abs(value) < _INTEGER_BOUND):
        return Literal(value, parameter)
    value = normalize_value(value)
    if type(value) in (list, tuple):
        # Use a ListLiteral, so that the planner can look up each item in an index.
        return ListLiteral(tuple(Literal(_normalize_value(parameter, item), parameter) for item in value))
    return Literal(_normalize_value(parameter, value), parameter)


def _normalize_value(parameter: str, value: Any) -> Any:
    """Validate a parameter value recursively, and return a copy in which records are replaced by their ids."""
    value = normalize_value(value)
    if isinstance(value, datetime) and value.tzinfo is None:
        raise WrongParameters(detail=f"`{parameter}` is a datetime without a time zone; {NAIVE_TIME_REMEDY}")
    if isinstance(value, int) and abs(value) >= _INTEGER_BOUND:
        raise WrongParameters(detail=f"`{parameter}` has more than 4,000 digits, which is too large to store")
    if value is None or isinstance(value, _SCALAR_TYPES):
        return value

    field_type: Any = type(value) if isinstance(value, _COLLECTIONS) else None
    if isinstance(value, dict):
        return (field_type or dict)(
            (normalize_value(key), _normalize_value(parameter, item)) for key, item in value.items()
        )
    if is_collection(value):
        builtin_type = set if isinstance(value, set | frozenset) else list
        return (field_type or builtin_type)(_normalize_value(parameter, item) for item in value)
    raise WrongParameters(detail=f"`{parameter}` is of type {type(value).__name__}, which cannot be stored in a record")
