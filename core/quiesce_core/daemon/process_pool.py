"""The process pool in which a restore writes table files. Threads would not help, because rocksdict holds the GIL.

Unlike the workers of `ProcessPoolExecutor`, these die with their parent, and can be killed when they hang. They do not
come from the fork server, because commands such as `quiesce restore --data` have none.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection

from quiesce.errors import QuiesceError
from quiesce_core.base import event_log
from quiesce_core.base.allocator import keep_freed_memory
from quiesce_core.base.parent_death import set_parent_death_signal

_POLL_INTERVAL_S = 0.5


class PoolProcessFailed(Exception):
    """A worker process died or hung. `detail` is a verb phrase, such as "exited with code 1"."""

    def __init__(self, detail: str) -> None:
        super().__init__(f"a worker process {detail}")
        self.detail = detail


@dataclass
class _PoolMember:
    process: subprocess.Popen[bytes]
    connection: Connection
    unfinished_tasks: int = 0


class ProcessPool:
    """Runs tasks in worker processes, which inherit the caller's priority and die on `close` or with its thread.

    All methods except `close` may raise PoolProcessFailed, or an exception from any task. After an error, the pool can
    only be closed.

    Args:
        module: the module of the tasks, which the workers import while the caller prepares the first one.
        count: the number of workers. If some cannot be started, the pool logs a warning and continues with fewer.
        on_wait: called periodically while waiting for a task. It may raise an exception to abort the wait.
        timeout_s: a worker is considered hung once the caller has waited this long for one task.
    """

    def __init__(
        self, module: str, count: int, *, on_wait: Callable[[], None] = lambda: None, timeout_s: int = 3600
    ) -> None:
        self._on_wait = on_wait
        self._timeout_s = timeout_s
        self._members: list[_PoolMember] = []
        with event_log.warn_on_error("could not start a worker process, continuing with fewer", OSError):
            for _ in range(count):
                self._members.append(_start_member(module))

    def has_capacity(self, tasks_per_process: int) -> bool:
        """Return whether any worker has fewer than `tasks_per_process` unfinished tasks."""
        for member in self._members:
            while member.unfinished_tasks and member.connection.poll():
                self._wait_for_task(member)
        return any(member.unfinished_tasks < tasks_per_process for member in self._members)

    def submit(self, task: Callable[[], object]) -> None:
        """Send a task to the least busy worker, after `has_capacity`. Its pickle must fit into a socket's buffer."""
        member = min(self._members, key=lambda member: member.unfinished_tasks)
        with _detect_exit(member):
            member.connection.send(task)
        member.unfinished_tasks += 1

    def wait_until_idle(self) -> None:
        """Wait until all tasks have finished."""
        for member in self._members:
            while member.unfinished_tasks:
                self._wait_for_task(member)

    def close(self) -> None:
        """Kill the workers and wait for them to exit, so that they cannot write any more files."""
        for member in self._members:
            member.process.kill()
            member.connection.close()
        while self._members:
            self._members.pop().process.wait()

    def _wait_for_task(self, member: _PoolMember) -> None:
        """Wait until a worker's oldest task has finished, and raise its exception if it failed."""
        # Count polls instead of using a deadline, so that time spent suspended does not cause a timeout.
        for _ in range(math.ceil(self._timeout_s / _POLL_INTERVAL_S)):
            if member.connection.poll(_POLL_INTERVAL_S):
                break
            self._on_wait()
        else:
            raise PoolProcessFailed(f"did not respond within {self._timeout_s} s")
        with _detect_exit(member):
            error = member.connection.recv()
        if error is not None:
            raise error
        member.unfinished_tasks -= 1


@contextlib.contextmanager
def _detect_exit(member: _PoolMember) -> Iterator[None]:
    try:
        yield
    except (EOFError, OSError) as error:
        member.process.kill()
        raise PoolProcessFailed(f"exited with code {member.process.wait()}") from error


def _start_member(module: str) -> _PoolMember:
    program = f"import {module}, {__name__} as pool; pool.{_serve_tasks.__name__}({os.getpid()})"
    own_end, child_end = socket.socketpair()
    with own_end, child_end:
        process = subprocess.Popen(
            [sys.executable, "-P", "-c", program],
            stdin=child_end.fileno(),
            stdout=subprocess.DEVNULL,
            # Ctrl-C in the terminal must only reach the parent.
            start_new_session=True,
        )
        return _PoolMember(process, Connection(own_end.detach()))


def _serve_tasks(parent_pid: int) -> None:
    """The worker's main loop: run each task from standard input, and reply with its exception or None."""
    set_parent_death_signal(signal.SIGKILL)
    # The kernel sends no signal if the parent exited before the call above.
    if os.getppid() != parent_pid:
        return
    keep_freed_memory()
    connection = Connection(sys.stdin.fileno())
    with contextlib.suppress(ConnectionError, EOFError):
        while True:
            connection.send(_run_task(connection.recv()))


def _run_task(task: Callable[[], object]) -> Exception | None:
    try:
        task()
    except Exception as error:  # noqa: BLE001 — the parent raises it
        if not isinstance(error, QuiesceError):
            error.add_note(traceback.format_exc())
        return error
    return None
