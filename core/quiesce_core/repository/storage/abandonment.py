"""Stops a thread that reads a repository once nobody waits for its result.

A thread cannot be cancelled. Instead, whoever starts it sets a *read guard*: a function that runs before each read
request, and raises ReadAbandoned to stop the thread. Writes and deletions ignore the guard, so that the thread can
still clean up, for example by removing its pin.

The guard belongs to the thread and not to the repository, because an open repository may be shared by many callers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import TypeVar

Result = TypeVar("Result")
ReadGuard = Callable[[], None]
_READ_GUARD = ContextVar[ReadGuard | None]("read_guard", default=None)


class ReadAbandoned(BaseException):
    """Nobody waits for this read. Like CancelledError, it is no Exception, so that no handler takes it for a fault."""


@contextlib.contextmanager
def guard_reads(guard: ReadGuard | None) -> Iterator[None]:
    """Run `guard` before each read request of the block. With None, nothing can stop the block."""
    token = _READ_GUARD.set(guard)
    try:
        yield
    finally:
        _READ_GUARD.reset(token)


def pass_read_guard(call: Callable[[], Result]) -> Callable[[], Result]:
    """Return a function that runs `call` with the current guard, even in another thread."""
    guard = _READ_GUARD.get()

    def call_with_guard() -> Result:
        with guard_reads(guard):
            return call()

    return call_with_guard


def check_read_wanted() -> None:
    """Run the current guard, which may block. Raises ReadAbandoned."""
    if (guard := _READ_GUARD.get()) is not None:
        guard()
