"""The main program of every child of a daemon. Its arguments are MODULE FUNCTION PARENT-PID MEMORY-BYTES.

It calls `FUNCTION(task, parent)`, which may be a coroutine, and tells the daemon how the call has ended. The annotation
of `task` says how to decode the task.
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
    """Limit the memory that this process may reserve. Beyond it, Python raises MemoryError. A lower limit stays."""
    hard_limit = resource.getrlimit(resource.RLIMIT_DATA)[1]
    if hard_limit == resource.RLIM_INFINITY or hard_limit > limit_bytes:
        resource.setrlimit(resource.RLIMIT_DATA, (limit_bytes, limit_bytes))


def _call_function(module: str, name: str, parent: Parent[Any]) -> ChildDone | ChildError:
    with speed_up_imports():
        from quiesce.errors import QuiesceError

        function = getattr(importlib.import_module(module), name)
    task = decode_value(sys.stdin.buffer.readline(), get_type_hints(function)["task"])
    try:
        if isinstance(call := function(task, parent), Coroutine):
            # Imported late, because a worker starts faster without it.
            import asyncio

            # The runner is not closed, because that waits for its threads.
            asyncio.Runner().run(call)
    except QuiesceError as error:
        # The name of a file, or a quoted value, may be invalid Unicode.
        fields = {field: text.encode(errors="backslashreplace").decode() for field, text in error.fields.items()}
        return ChildError(error.reason, fields)
    return ChildDone()


def main() -> None:
    """Run the function, and end the process."""
    module, name, parent_pid, memory_bytes = sys.argv[1:]
    set_parent_death_signal(signal.SIGKILL)
    # If the parent ended before the call above, the system sends no signal.
    if os.getppid() != int(parent_pid):
        return
    # Lines of the log must not get between the messages.
    parent: Parent[Any] = Parent(sys.stdin.buffer, os.fdopen(os.dup(sys.stdout.fileno()), "wb"))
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
    except BaseException as error:  # noqa: BLE001 — the daemon must hear of every cause
        traceback.print_exc()
        parent.send(ChildCrash.from_exception(error))
    finally:
        # A thread may hang in a repository, and Python would wait for it.
        os._exit(exit_code)


if __name__ == "__main__":
    main()
