"""Closes resources at the end of the test that has opened them, like `t.Cleanup` in Go."""

import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import structlog

from quiesce_core.daemon.fork_server import fork_server

_running_test: ExitStack | None = None


def call_after_test(close: Callable[[], object]) -> None:
    """Do nothing outside of a test. So a fixture of a module or a program must call `close` itself."""
    if _running_test is not None:
        _running_test.callback(close)


def set_python_path(monkeypatch: pytest.MonkeyPatch, *directories: Path) -> None:
    """Let the children of this process import from `directories` during the test. That needs a new fork server."""
    monkeypatch.setenv("PYTHONPATH", ":".join(map(str, directories)))
    fork_server.stop()
    call_after_test(fork_server.stop)


@contextmanager
def scope_cleanup() -> Iterator[None]:
    """Treat the block as a test, so that a generated case can use the rigs of the tests."""
    global _running_test
    outer_test = _running_test
    try:
        with ExitStack() as _running_test:
            # A test that starts a daemon in this process changes the log level. The daemon also ignores the stop
            # signals when it ends, and every process that a later test starts would inherit that.
            _running_test.callback(structlog.configure, **structlog.get_config())
            for signal_number in (signal.SIGINT, signal.SIGTERM):
                _running_test.callback(signal.signal, signal_number, signal.getsignal(signal_number))
            yield
    finally:
        _running_test = outer_test


@pytest.fixture(autouse=True)
def _clean_up(memory_directory: object) -> Iterator[None]:
    """Depends on `memory_directory`, so that stores are closed before their files are deleted."""
    with scope_cleanup():
        yield
