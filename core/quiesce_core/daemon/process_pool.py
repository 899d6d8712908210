"""A streaming process pool for backups and restores. Threads would not help, because rocksdict holds the GIL.

`ProcessPoolExecutor`, pebble and loky start almost as fast, but they return a task's result in one piece, and collect
results whether or not the caller is ready for them. A page of large records can exceed a backup's memory limit, so this
pool streams results with backpressure: a worker blocks while its socket is full.
"""

from __future__ import annotations

import contextlib
import gc
import math
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from queue import SimpleQueue
from typing import Any, Generic, Literal, NamedTuple, TypeVar

from quiesce.errors import QuiesceError
from quiesce_core.base import event_log
from quiesce_core.base.allocator import keep_freed_memory
from quiesce_core.base.parent_death import set_parent_death_signal

Task = TypeVar("Task")
Result = TypeVar("Result")

# Buffers several results, so that a worker can continue while the caller reads from another. The kernel may cap it.
_SOCKET_BYTES = 1 << 20
# A second queued task keeps a worker from idling while the caller is busy.
_TASKS_PER_PROCESS = 2
_POLL_INTERVAL_S = 0.5


class PoolProcessFailed(Exception):
    """A worker process died or hung. `detail` is a verb phrase, such as "exited with code 1"."""

    def __init__(self, detail: str) -> None:
        super().__init__(f"a worker process {detail}")
        self.detail = detail


class _TaskEnd(NamedTuple):
    """The message that follows a task's last result, or reports its failure."""

    error: Exception | None = None


@dataclass
class _ForkedProcess:
    """Gives a forked process the subset of the `subprocess.Popen` interface that the pool uses."""

    pid: int
    returncode: int | None = None

    def kill(self) -> None:
        if self.returncode is None:
            os.kill(self.pid, signal.SIGKILL)

    def wait(self) -> int:
        if self.returncode is None:
            self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self.returncode


@dataclass
class _PoolMember:
    process: subprocess.Popen[bytes] | _ForkedProcess
    connection: Connection
    # One queue per unfinished task, oldest first, with the received messages that the caller has not consumed yet.
    inboxes: deque[deque[Any]] = field(default_factory=deque)


class ProcessPool(Generic[Task, Result]):
    """Runs tasks in worker processes, which inherit the caller's priority and die on `close` or with its thread.

    The result iterators and all methods except `close` may raise PoolProcessFailed, or an exception from any task.
    After an error, the pool can only be closed.

    Args:
        run: returns or yields the results of one task.
        count: the number of workers. If some cannot be started, the pool logs a warning and continues with fewer.
        start_method: "fork" inherits modules and open files at almost no cost, but `run` must not use anything that
            another thread may have locked. "spawn" starts a new interpreter, and pickles `run`.
        on_wait: called periodically while waiting for results. It may raise an exception to abort the wait.
        timeout_s: a worker is considered hung once the caller has waited this long for its next message.
    """

    def __init__(
        self,
        run: Callable[[Task], Iterable[Result]],
        count: int,
        start_method: Literal["fork", "spawn"],
        *,
        on_wait: Callable[[], None] = lambda: None,
        timeout_s: int = 3600,
    ) -> None:
        self._run = run
        self._on_wait = on_wait
        self._timeout_s = timeout_s
        self._members: deque[_PoolMember] = deque()
        with event_log.warn_on_error("could not start a worker process, continuing with fewer", OSError):
            for _ in range(count):
                self._members.append(self._start_member(start_method))

    @property
    def capacity(self) -> int:
        """How many outstanding tasks are needed to keep all workers busy."""
        return len(self._members) * _TASKS_PER_PROCESS

    def submit(self, task: Task) -> Iterator[Result]:
        """Send a task to the least busy worker, and return an iterator over its results.

        If the pool has no workers, the task runs in this process. To keep only one result in memory at a time, consume
        the iterators in the order of submission.
        """
        if not self._members:
            return iter(self._run(task))
        # Break ties round-robin, so that consecutive tasks run in parallel.
        member = min(self._members, key=lambda member: len(member.inboxes))
        self._members.remove(member)
        self._members.append(member)
        with self._detect_failure(member):
            member.connection.send(task)
        inbox: deque[Any] = deque()
        member.inboxes.append(inbox)
        return self._iter_results(member, inbox)

    def has_capacity(self) -> bool:
        """Return whether any worker can take another task. This reads all available results into memory."""
        for member in self._members:
            while member.inboxes and member.connection.poll():
                self._receive_message(member)
        return any(len(member.inboxes) < _TASKS_PER_PROCESS for member in self._members)

    def wait_until_idle(self) -> None:
        """Wait until all tasks have finished. This reads their results into memory."""
        for member in self._members:
            while member.inboxes:
                self._receive_message(member)

    def close(self) -> None:
        """Kill the workers and wait for them to exit, so that they cannot write any more files."""
        for member in self._members:
            member.process.kill()
            member.connection.close()
        while self._members:
            self._members.pop().process.wait()

    def _iter_results(self, member: _PoolMember, inbox: deque[Any]) -> Iterator[Result]:
        while True:
            while not inbox:
                self._receive_message(member)
            if isinstance(inbox[0], _TaskEnd):
                return
            yield inbox.popleft()

    def _receive_message(self, member: _PoolMember) -> None:
        """Wait for a worker's next message and queue it for its oldest task, or raise that task's exception."""
        # Count polls instead of using a deadline, so that time spent suspended does not cause a timeout.
        for _ in range(math.ceil(self._timeout_s / _POLL_INTERVAL_S)):
            if member.connection.poll(_POLL_INTERVAL_S):
                break
            self._on_wait()
        else:
            raise self._build_timeout_error()
        with self._detect_failure(member):
            message = member.connection.recv()
        inbox = member.inboxes[0]
        if isinstance(message, _TaskEnd):
            if message.error is not None:
                raise message.error
            member.inboxes.popleft()
        inbox.append(message)

    @contextlib.contextmanager
    def _detect_failure(self, member: _PoolMember) -> Iterator[None]:
        try:
            yield
        except BlockingIOError:
            raise self._build_timeout_error() from None
        except (EOFError, OSError) as error:
            member.process.kill()
            raise PoolProcessFailed(f"exited with code {member.process.wait()}") from error

    def _build_timeout_error(self) -> PoolProcessFailed:
        return PoolProcessFailed(f"did not respond within {self._timeout_s} s")

    def _start_member(self, start_method: Literal["fork", "spawn"]) -> _PoolMember:
        parent_socket, child_socket = socket.socketpair()
        child_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BYTES)
        # A process can also hang in the middle of a message, and `Connection` has no timeout for that.
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            parent_socket.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", self._timeout_s, 0))
        connection = Connection(parent_socket.detach())
        with Connection(child_socket.detach()) as child_end:
            if start_method == "fork":
                return _PoolMember(_fork_process(self._run, child_end), connection)
            connection.send(self._run)
            return _PoolMember(_spawn_process(child_end), connection)


def _fork_process(run: Callable[[Task], Iterable[Result]], connection: Connection) -> _ForkedProcess:
    parent_pid = os.getpid()
    if pid := os.fork():
        return _ForkedProcess(pid)
    try:
        # The parent's garbage may own files and connections, which only the parent may close.
        gc.freeze()
        _serve_tasks(run, connection, parent_pid)
    finally:
        # Never return into the parent's code, whose cleanup would remove the parent's temporary files.
        os._exit(1)


def _spawn_process(connection: Connection) -> subprocess.Popen[bytes]:
    program = f"import {__name__} as pool; pool.{_serve_standard_input.__name__}({os.getpid()})"
    return subprocess.Popen(
        [sys.executable, "-P", "-c", program],
        stdin=connection.fileno(),
        stdout=subprocess.DEVNULL,
        # Ctrl-C in the terminal must only reach the parent.
        start_new_session=True,
    )


def _serve_standard_input(parent_pid: int) -> None:
    """The entry point of a spawned worker. The first message that it receives is the function to run."""
    keep_freed_memory()
    connection = Connection(sys.stdin.fileno())
    with contextlib.suppress(ConnectionError):
        _serve_tasks(connection.recv(), connection, parent_pid)


def _serve_tasks(run: Callable[[Task], Iterable[Result]], connection: Connection, parent_pid: int) -> None:
    """The worker's main loop: run each task from the parent, and send back its results followed by a `_TaskEnd`.

    A task's exception is sent in the `_TaskEnd`. The worker exits when the connection closes or the parent dies.
    """
    set_parent_death_signal(signal.SIGKILL)
    # The kernel sends no signal if the parent exited before the call above.
    if os.getppid() != parent_pid:
        return
    tasks: SimpleQueue[Task] = SimpleQueue()

    def receive_tasks() -> None:
        try:
            while True:
                tasks.put(connection.recv())
        finally:
            os._exit(1)

    # Receive in a separate thread, or parent and worker could deadlock with both blocked on sending.
    threading.Thread(target=receive_tasks, name="tasks", daemon=True).start()
    while True:
        try:
            for result in run(tasks.get()):
                connection.send(result)
            connection.send(_TaskEnd())
        except Exception as error:  # noqa: BLE001 — the parent raises it
            if not isinstance(error, QuiesceError):
                error.add_note(traceback.format_exc())
            connection.send(_TaskEnd(error))
