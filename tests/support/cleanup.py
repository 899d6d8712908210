"""Closes resources at the end of the test that has opened them, like `t.Cleanup` in Go."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

_running_test: ExitStack | None = None


def call_after_test(close: Callable[[], object]) -> None:
    """Do nothing outside of a test. So a fixture of a module or a program must call `close` itself."""
    if _running_test is not None:
        _running_test.callback(close)


@pytest.fixture(autouse=True)
def _clean_up(memory_directory: object) -> Iterator[None]:
    """Depends on `memory_directory`, so that stores are closed before their files are deleted."""
    global _running_test
    with ExitStack() as _running_test:
        yield
        _running_test = None
