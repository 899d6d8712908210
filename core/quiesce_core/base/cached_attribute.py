"""A lock-free replacement for `functools.cached_property`, for values whose computation may block on a repository."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar

Value = TypeVar("Value")


class cached_attribute(Generic[Value]):  # noqa: N801 - it is used as a decorator
    """Computes an attribute on first access. There is no lock, so two threads may both compute it.

    In Python 3.11, `cached_property` shares one lock among all instances of a class (python/cpython#87634), so one
    hung repository would block the computation for all other repositories.
    """

    def __init__(self, compute: Callable[[Any], Value]) -> None:
        self._compute = compute
        self.__doc__ = compute.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> Value:
        """Compute the value and store it in the instance dictionary, which shadows this descriptor from then on."""
        if instance is None:
            return self  # type: ignore[return-value]
        value = vars(instance)[self._compute.__name__] = self._compute(instance)
        return value
