"""The entry point of every child process that a daemon starts. Arguments: MODULE FUNCTION PARENT-PID MEMORY-BYTES.

It reads a task from standard input, calls `FUNCTION(task, parent)`, and reports the outcome to the daemon. FUNCTION may
be a coroutine function. The type annotation of its `task` parameter determines how the task is decoded.
"""

from __future__ import annotations

import importlib
import os
import resource
import signal
import sys
import traceback
from collections.abc import Coroutine
from typing import Any, get_type_hints

from quiesce_core.base import event_log
from quiesce_core.base.allocator import keep_freed_memory
from quiesce_core.base.parent_death import set_parent_death_signal
from quiesce_core.daemon import speed_up_imports
from quiesce_core.daemon.child_protocol import ChildCrash, ChildDone, ChildError, ChildEvent, Parent, decode_value


def _limit_memory(limit_bytes: int) -> None:
    """Make allocations beyond `limit_bytes` raise MemoryError, unless a lower limit is already in place."""
    hard_limit = resource.getrlimit(resource.RLIMIT_DATA)[1]
    if hard_limit == resource.RLIM_INFINITY or hard_limit > limit_bytes:
        resource.setrlimit(resource.RLIMIT_DATA, (limit_bytes, limit_bytes))


def _call_function(module: str, name: str, parent: Parent[Any]) -> ChildDone | ChildError:
    """Import a function, call it with the task from standard input, and return the final message for the daemon."""
    with speed_up_imports():
        from quiesce.errors import QuiesceError

        function = getattr(importlib.import_module(module), name)
    task = decode_value(sys.stdin.buffer.readline(), get_type_hints(function)["task"])
    try:
        result = function(task, parent)
        if isinstance(result, Coroutine):
            # Imported lazily, so that synchronous workers start faster.
            import asyncio

            # Do not close the runner, because that would wait for its threads.
            asyncio.Runner().run(result)
    except QuiesceError as error:
        # File names and quoted values may contain invalid Unicode, which JSON cannot encode.
        fields = {field: text.encode(errors="backslashreplace").decode() for field, text in error.fields.items()}
        return ChildError(error.reason, fields)
    return ChildDone()


def main() -> None:
    """Set up the child process, run its function, report the outcome to the daemon, and exit."""
    module, name, parent_pid, memory_bytes = sys.argv[1:]
    set_parent_death_signal(signal.SIGKILL)
    # The kernel sends no signal if the parent exited before the call above.
    if os.getppid() != int(parent_pid):
        return

    # Reserve the original stdout for protocol messages, and redirect all other output to stderr.
    messages = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    parent: Parent[Any] = Parent(sys.stdin.buffer, messages)
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    event_log.set_sink(
        lambda level, event, fields: parent.send(ChildEvent(level, event, fields)),
        with_debug=event_log.DEBUG_VARIABLE in os.environ,
    )
    _limit_memory(int(memory_bytes))
    keep_freed_memory()

    exit_code = 1
    try:
        parent.send(_call_function(module, name, parent))
        exit_code = 0
    except BaseException as error:  # noqa: BLE001 — every failure must be reported to the daemon
        traceback.print_exc()
        parent.send(ChildCrash.from_exception(error))
    finally:
        # A normal exit would wait for all threads, and one of them may be stuck on a repository.
        os._exit(exit_code)


if __name__ == "__main__":
    main()
