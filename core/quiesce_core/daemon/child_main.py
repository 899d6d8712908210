"""The entry point of every child process that a daemon starts. `fork_server.py` creates the process.

It reads a task from standard input, calls `function(task, parent)`, and reports the outcome to the daemon. That may
be a coroutine function. The type annotation of its `task` parameter determines how the task is decoded.
"""

import asyncio
import importlib
import os
import resource
import sys
import tempfile
import traceback
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, BinaryIO, NoReturn, get_type_hints

from setproctitle import setproctitle

from quiesce.errors import QuiesceError
from quiesce_core.base import event_log
from quiesce_core.base.allocator import keep_freed_memory
from quiesce_core.daemon import speed_up_imports
from quiesce_core.daemon.child_memory import limit_own_memory, raise_own_oom_score
from quiesce_core.daemon.child_protocol import (
    ChildCrash,
    ChildDone,
    ChildError,
    ChildEvent,
    ChildLaunch,
    Parent,
    decode_value,
)

_STDIN, _STDOUT, _STDERR = range(3)


def _identify_installation() -> tuple[int, int] | None:
    """Return a value that changes when a package manager replaces this program."""
    try:
        status = Path(__file__).stat()
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns


_LOADED_INSTALLATION = _identify_installation()


def _call_function(module: str, name: str, orders: BinaryIO, parent: Parent[Any]) -> ChildDone | ChildError:
    """Import a function, call it with the task from standard input, and return the final message for the daemon."""
    with speed_up_imports():
        function = getattr(importlib.import_module(module), name)
    task = decode_value(orders.readline(), get_type_hints(function)["task"])
    try:
        result = function(task, parent)
        if isinstance(result, Coroutine):
            # Do not close the runner, because that would wait for its threads.
            asyncio.Runner().run(result)
    except QuiesceError as error:
        # File names and quoted values may contain invalid Unicode, which JSON cannot encode.
        fields = {field: text.encode(errors="backslashreplace").decode() for field, text in error.fields.items()}
        return ChildError(error.reason, fields)
    return ChildDone()


def run_forked_child(launch: ChildLaunch) -> NoReturn:
    """Give a newly forked process its environment and its limits, and run its function."""
    if not launch.shares_session:
        os.setsid()
    os.nice(launch.nice)
    os.environb.clear()
    os.environb.update(launch.environment)
    tempfile.tempdir = None
    resource.setrlimit(resource.RLIMIT_NOFILE, launch.open_files)
    limit_own_memory(launch.memory_bytes)
    raise_own_oom_score()

    arguments = (launch.name, launch.module, launch.function)
    sys.argv[1:] = arguments
    if _identify_installation() != _LOADED_INSTALLATION:
        # After a package upgrade, later imports would mix new modules with the old ones that this process inherited.
        os.execv(sys.executable, [sys.executable, "-P", "-m", __name__, *arguments])  # noqa: S606
    _run_function(*arguments)


def _run_function(title: str, module: str, name: str) -> NoReturn:
    """Run the child's function, report the outcome to the daemon, and exit."""
    setproctitle(f"quiesce: {title}")
    # Reserve the original stdout for protocol messages, and redirect all other output to stderr.
    orders = os.fdopen(_STDIN, "rb")
    parent: Parent[Any] = Parent(orders, os.fdopen(os.dup(_STDOUT), "wb"))
    os.dup2(_STDERR, _STDOUT)
    event_log.set_sink(
        lambda level, event, fields: parent.send(ChildEvent(level, event, fields)),
        with_debug=event_log.DEBUG_VARIABLE in os.environ,
    )
    keep_freed_memory()

    exit_code = 1
    try:
        parent.send(_call_function(module, name, orders, parent))
        exit_code = 0
    except BaseException as error:  # noqa: BLE001 — every failure must be reported to the daemon
        traceback.print_exc()
        parent.send(ChildCrash.from_exception(error))
    finally:
        # A normal exit would wait for all threads, and one of them may be stuck on a repository.
        os._exit(exit_code)


if __name__ == "__main__":
    _run_function(*sys.argv[1:])
