"""Processes that read and encode pages for a worker. Threads cannot: rocksdict holds the interpreter lock.

A reader is a fork of the worker, so it has the modules, the open checkpoint and the priority at no cost. It lacks the
other threads of the worker, so it must not use what they lock: the repository, the throttle, and the daemon's pipes.
It writes nothing, so it may be killed at any time. The worker takes the results in the order of the page table, so
packs do not depend on the number of readers.
"""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import socket
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from queue import SimpleQueue
from typing import Generic, NamedTuple, NoReturn, TypeVar

from quiesce import reasons
from quiesce.errors import QuiesceError
from quiesce_core.base.parent_death import set_parent_death_signal
from quiesce_core.daemon.child_protocol import ChildDone, ChildError

Task = TypeVar("Task")
Result = TypeVar("Result")

# For several segments, so that a reader continues while the worker waits for another one. The system may grant less.
_SOCKET_BYTES = 1 << 20


class ReaderDied(Exception):
    """A reader has ended before its last result, for example because the machine lacks memory."""


class _Reader(NamedTuple):
    pid: int
    connection: Connection


class ReaderPool(Generic[Task, Result]):
    """Calls `read` in up to `count` processes, which end with `close` or with the calling thread.

    Memory is bounded, because a reader waits while the socket with its results is full.
    """

    def __init__(self, read: Callable[[Task], Iterator[Result]], count: int) -> None:
        self._read = read
        self._readers: deque[_Reader] = deque()
        # If the system refuses a process, a slower backup is better than none.
        with contextlib.suppress(OSError):
            for _ in range(count):
                self._readers.append(self._fork_reader())

    def submit(self, task: Task) -> Iterator[Result]:
        """Return the results of `read(task)`. Without readers, this process computes them on demand.

        Exhaust the iterators in the order of the calls. They raise the errors of `read`, and ReaderDied.
        """
        if not self._readers:
            return self._read(task)
        self._readers.rotate()
        # If the reader has died, the wait for its results says so.
        with contextlib.suppress(ConnectionError):
            self._readers[0].connection.send(task)
        return self._receive_results(self._readers[0])

    def close(self) -> None:
        """End the processes."""
        for reader in self._readers:
            os.kill(reader.pid, signal.SIGKILL)
            reader.connection.close()
        while self._readers:
            os.waitpid(self._readers.pop().pid, 0)

    def _receive_results(self, reader: _Reader) -> Iterator[Result]:
        while True:
            try:
                message = reader.connection.recv()
            except (EOFError, OSError) as error:
                raise ReaderDied(f"the reader with the process id {reader.pid} has died") from error
            match message:
                case ChildDone():
                    return
                case ChildError(reason, fields):
                    raise reasons.build_error_from_reason(reason, fields)
                case Exception():
                    raise message
            yield message

    def _fork_reader(self) -> _Reader:
        worker_socket, reader_socket = socket.socketpair()
        reader_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BYTES)
        connection, other_end = Connection(worker_socket.detach()), Connection(reader_socket.detach())
        worker_pid = os.getpid()
        with other_end:
            if pid := os.fork():
                return _Reader(pid, connection)
            try:
                # The garbage of the worker may own files and connections, which only the worker may close.
                gc.freeze()
                set_parent_death_signal(signal.SIGKILL)
                if os.getppid() == worker_pid:
                    self._serve_tasks(other_end)
            finally:
                # The callers would clean up for the worker, and remove its temporary files in the repository.
                os._exit(1)

    def _serve_tasks(self, connection: Connection) -> NoReturn:
        tasks: SimpleQueue[Task] = SimpleQueue()

        def receive_tasks() -> None:
            try:
                while True:
                    tasks.put(connection.recv())
            finally:
                os._exit(1)

        # Without this thread, both ends could wait for each other to empty the socket.
        threading.Thread(target=receive_tasks, name="tasks").start()
        while True:
            try:
                for result in self._read(tasks.get()):
                    connection.send(result)
                connection.send(ChildDone())
            except QuiesceError as error:
                connection.send(ChildError(error.reason, error.fields))
            except Exception as error:  # noqa: BLE001 — the worker raises it
                error.add_note(traceback.format_exc())
                connection.send(error)
