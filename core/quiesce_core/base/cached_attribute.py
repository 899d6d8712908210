"""A replacement for `functools.cached_property`, for values whose computation may wait for a repository."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar

Value = TypeVar("Value")


class cached_attribute(Generic[Value]):  # noqa: N801 - it is used as a decorator
    """Computes an attribute at its first use, without a lock. Two threads may both compute it.

    In Python 3.11, `cached_property` holds one lock for all instances of a class (python/cpython#87634). So one
    repository that hangs would block the same computation for all other repositories.
    """

    def __init__(self, compute: Callable[[Any], Value]) -> None:
        self._compute = compute
        self.__doc__ = compute.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> Value:
        """Compute the value and store it in the instance, where later reads find it first."""
        if instance is None:
            return self  # type: ignore[return-value]
        value = vars(instance)[self._compute.__name__] = self._compute(instance)
        return value
