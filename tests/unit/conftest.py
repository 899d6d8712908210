"""A unit test opens no socket, starts no process and does not sleep. Other tests belong in tests/integration.

`time.sleep` returns at once here. An asynchronous test that must let time pass uses tests/support/virtual_time.py.
"""

import os
import sys
import time
from collections.abc import Generator
from functools import partial

import grpc
import pytest

_FORBIDDEN_EVENTS = {"socket.bind", "socket.connect", "subprocess.Popen", "os.fork", "os.posix_spawn", "os.system"}
# What the running unit test has tried; None while another kind of test runs.
_attempts: list[str] | None = None


def _refuse(action: str, *_arguments: object, **_options: object) -> None:
    if _attempts is not None:
        _attempts.append(action)
        pytest.fail(f"a unit test may not use {action}: move the test to tests/integration")


def _skip_pause(_seconds: float) -> None:
    os.sched_yield()


sys.addaudithook(lambda event, _: event in _FORBIDDEN_EVENTS and _refuse(event))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    global _attempts
    _attempts = []
    try:
        with pytest.MonkeyPatch.context() as patch:
            # The product pauses between retries and between writes.
            patch.setattr(time, "sleep", _skip_pause)
            # gRPC opens its sockets in native code, which raises no audit event.
            for module in (grpc, grpc.aio):
                for name in ("server", "secure_channel", "insecure_channel"):
                    patch.setattr(module, name, partial(_refuse, f"grpc.{name}"))
            yield
            # A fixture would later put `_skip_pause` back, for all the remaining tests of this process.
            assert time.sleep is _skip_pause, "replace `time` in the module under test, instead of `time.sleep`"
        # A thread or a task may have caught the failure.
        assert not _attempts, "move the test to tests/integration"
    finally:
        _attempts = None


# Fixtures follow the same rule.
pytest_runtest_setup = pytest_runtest_call
