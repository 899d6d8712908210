"""Caches that compute a missing value once, however many threads or tasks ask for it at the same moment.

`functools.cache` lets every caller compute a value until the first one has finished, which is known as a cache
stampede. Here one caller loads the value, and the others wait for it, as with Go's `singleflight`.

* Only callers with the same key wait for each other.
* A load that fails raises its error in the callers that wait for it. The error is not cached.
* If the caller that loads is interrupted or cancelled, a waiting caller takes over.
* A forked child never waits for a thread of its parent.

A thread waits for as long as the load takes, so a load that uses the network needs its own timeout, and code on an
event loop must call a slow load through a thread, as it must without a cache.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any

from quiesce.locks import InterruptSafeLock


class _Load:
    """A running load. Its callers take `lock` in turn, and each of them first looks for the value in the cache."""

    def __init__(self, lock: Any) -> None:
        self.lock = lock
        self.error: Exception | None = None


# The keys include the process id, because some servers fork without running Python's hooks.
_running_loads: dict[tuple[int, Hashable], _Load] = {}


def cache_once[Value](
    max_entries: int | None = None,
) -> Callable[[Callable[..., Value]], functools._lru_cache_wrapper[Value]]:
    """Return a decorator like `functools.lru_cache`, whose callers share a load. Arguments must be positional."""

    def decorate(compute: Callable[..., Value]) -> functools._lru_cache_wrapper[Value]:
        # The outer cache answers hits without a lock. The inner one answers the callers that have waited for the lock.
        inner_cache = functools.lru_cache(max_entries)(compute)

        @functools.lru_cache(max_entries)
        @functools.wraps(compute, updated=())
        def outer_cache(*arguments: Hashable) -> Value:
            return _load_in_thread((inner_cache, arguments), lambda: inner_cache(*arguments))

        clear_outer_cache = outer_cache.cache_clear

        def clear_both_caches() -> None:
            inner_cache.cache_clear()
            clear_outer_cache()

        outer_cache.cache_clear = clear_both_caches  # type: ignore[method-assign]
        return outer_cache

    return decorate


class cached_attribute[Value]:  # noqa: N801 - it is used as a decorator
    """Computes an attribute on first access, once for each instance.

    `functools.cached_property` has no lock, so concurrent callers would all compute the value. Each instance has its
    own lock here, because one hung repository must not block the computation for all other repositories.
    """

    def __init__(self, compute: Callable[[Any], Value]) -> None:
        self._compute = compute
        self.__doc__ = compute.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> Value:
        """Compute the value and store it in the instance dictionary, which shadows this descriptor from then on."""
        if instance is None:
            return self  # type: ignore[return-value]
        name = self._compute.__name__
        attributes: dict[str, Value] = vars(instance)

        def get_or_compute() -> Value:
            if name not in attributes:
                attributes[name] = self._compute(instance)
            return attributes[name]

        return _load_in_thread((id(instance), name), get_or_compute)


async def load_in_task[Value](key: Hashable, get_or_load: Callable[[], Awaitable[Value]]) -> Value:
    """Run `get_or_load`, but not while another task of this event loop runs it for the same key.

    The caller owns the cache, and decides when its entries expire. `get_or_load` must look into that cache first.
    """
    # Imported here, because most commands never need it, and it would slow down their start.
    import asyncio

    process_key = (os.getpid(), (asyncio.get_running_loop(), key))
    load = _running_loads.setdefault(process_key, _Load(asyncio.Lock()))
    async with load.lock:
        with _share_error(process_key, load):
            return await get_or_load()


def _load_in_thread[Value](key: Hashable, get_or_load: Callable[[], Value]) -> Value:
    """Run `get_or_load`, but not while another thread runs it for the same key."""
    process_key = (os.getpid(), key)
    # The lock is reentrant because of signal handlers and finalizers.
    load = _running_loads.setdefault(process_key, _Load(InterruptSafeLock()))
    with load.lock, _share_error(process_key, load):
        return get_or_load()


@contextmanager
def _share_error(process_key: tuple[int, Hashable], load: _Load) -> Iterator[None]:
    """Pass an error on to the waiting callers, which could otherwise each wait for a timeout in turn."""
    if load.error is not None:
        raise load.error
    try:
        try:
            yield
        finally:
            # This precedes storing the error, so that Ctrl-C between the two steps cannot leave the error cached.
            if _running_loads.get(process_key) is load:
                del _running_loads[process_key]
    except Exception as error:
        load.error = error
        raise
