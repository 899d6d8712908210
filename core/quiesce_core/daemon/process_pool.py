"""The process pool in which a restore does its work. Threads would not help, because rocksdict holds the GIL.

Unlike the workers of `ProcessPoolExecutor`, these die with their parent, can be killed when they hang, and can send
requests to their parent. They do not come from the fork server, because commands such as `quiesce restore --data` have
none.
"""

import contextlib
import itertools
import os
import pickle
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from functools import partial
from queue import SimpleQueue
from typing import Any, NamedTuple

from quiesce.durations import POLL_S
from quiesce.errors import QuiesceError
from quiesce_core.base import event_log
from quiesce_core.base.allocator import keep_freed_memory
from quiesce_core.base.parent_death import set_parent_death_signal
from quiesce_core.daemon.child_memory import raise_own_oom_score
from quiesce_core.repository.storage.request_pool import RequestPool

# A smaller task would spend much of its time on starting, and on waiting for its first input.
MIN_TASK_BYTES = 8 << 20
_MESSAGE_LENGTH = struct.Struct(">Q")
_WORKER_PROGRAM = """
from quiesce_core.base.imports import freeze_imports
with freeze_imports():
    import {module}
    from quiesce_core.daemon import process_pool
process_pool.serve_tasks({parent_pid})
"""


class PoolProcessFailed(Exception):
    """A worker process died or hung. `detail` is a verb phrase, such as "exited with code 1"."""

    def __init__(self, detail: str) -> None:
        super().__init__(f"a worker process {detail}")
        self.detail = detail


class TaskParent(NamedTuple):
    """The argument of every task, through which it reaches the process that owns the pool."""

    # Passes a request to the pool's `serve`, and returns its result or raises its error. Any thread may call this.
    request: Callable[[Any], Any]
    # Passes an item to the `on_progress` of `ProcessPool.run`. Only the task's own thread may call this.
    report: Callable[[Any], None]


type Task[Result] = Callable[[TaskParent], Result]


class _Request(NamedTuple):
    number: int
    content: Any


class _Outcome(NamedTuple):
    result: Any = None
    error: BaseException | None = None

    def unwrap(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.result


class _Response(NamedTuple):
    number: int
    outcome: _Outcome


class _Progress(NamedTuple):
    items: list[Any]


class _Connection:
    """A socket that carries pickled messages. Any thread may use it. Raises EOFError and OSError."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._send_lock = threading.Lock()
        self._receive_lock = threading.Lock()

    def send(self, message: object) -> None:
        data = pickle.dumps(message)
        with self._send_lock:
            self._socket.sendall(_MESSAGE_LENGTH.pack(len(data)), socket.MSG_NOSIGNAL)
            self._socket.sendall(data, socket.MSG_NOSIGNAL)

    def receive(self) -> Any:
        with self._receive_lock:
            [length] = _MESSAGE_LENGTH.unpack(self._receive_bytes(_MESSAGE_LENGTH.size))
            data = self._receive_bytes(length)
        return pickle.loads(data)  # noqa: S301 - only the parent and its own child have this socket

    def close(self) -> None:
        # Wake the threads that use the socket, and wait for them, because the next file will reuse its descriptor.
        self._socket.shutdown(socket.SHUT_RDWR)
        with self._send_lock, self._receive_lock:
            self._socket.close()

    def _receive_bytes(self, length: int) -> bytes:
        parts = []
        while length:
            # Without MSG_WAITALL, this thread would wait for the GIL after each bufferful of a large message.
            part = self._socket.recv(length, socket.MSG_WAITALL)
            if not part:
                raise EOFError
            parts.append(part)
            length -= len(part)
        return b"".join(parts)


class _PoolMember(NamedTuple):
    process: subprocess.Popen[bytes]
    connection: _Connection


class ProcessPool:
    """Runs tasks in worker processes, which inherit the caller's priority and die on `close` or with its thread.

    Only background threads talk to the workers, so a worker that hangs never blocks the caller.

    Args:
        module: the module of the tasks, which the workers import while the caller prepares the first one.
        count: the number of workers. If some cannot be started, the pool logs a warning and continues with fewer.
            Without any, the tasks run in the caller's thread.
        serve: answers the requests of the tasks, in any thread. The pool does not limit how long that takes.
        parallel_requests: how many requests are served at the same time, for all workers together.
        inherited_files: the file descriptors that the workers may use.
        on_wait: called periodically while waiting for the workers. It may raise an exception to abort the wait.
        timeout_s: the workers are considered hung once none has shown a sign of life for this long.
    """

    def __init__(
        self,
        module: str,
        count: int,
        *,
        serve: Callable[[Any], Any] = lambda _: None,
        parallel_requests: int = 1,
        inherited_files: Sequence[int] = (),
        on_wait: Callable[[], None] = lambda: None,
        timeout_s: int = 3600,
    ) -> None:
        self._serve = serve
        self._on_wait = on_wait
        self._timeout_s = timeout_s
        self._members: list[_PoolMember] = []
        self._idle_members: SimpleQueue[_PoolMember] = SimpleQueue()
        with event_log.warn_on_error("could not start a worker process, continuing with fewer", OSError):
            for _ in range(count):
                self._members.append(_start_member(module, inherited_files))
                self._idle_members.put(self._members[-1])
        self._task_threads = RequestPool(self._run_in_worker, len(self._members), "pool-tasks")
        self._request_threads = RequestPool[Callable[[], None], None](
            lambda respond: respond(), parallel_requests, "pool-requests"
        )
        # The thread of each worker submits requests, but `RequestPool` expects a single producer.
        self._submit_lock = threading.Lock()
        self._requests_being_served: list[int] = []
        self._unread_progress: deque[_Progress] = deque()

    def split_work[Item](self, items: Sequence[Item], get_bytes: Callable[[Item], int]) -> list[Sequence[Item]]:
        """Split items into consecutive ranges, one for each task. Without workers, there is only one range.

        Each range is a fixed share of the remaining work, so there are few tasks, and yet the workers finish at about
        the same time. This is guided self-scheduling (Polychronopoulos and Kuck, 1987).
        """
        if not self._members:
            return [items] if items else []
        ranges = []
        remaining_bytes = sum(map(get_bytes, items))
        start = 0
        range_bytes = 0
        for end, item in enumerate(items, 1):
            range_bytes += get_bytes(item)
            if end == len(items) or range_bytes >= max(remaining_bytes // (2 * len(self._members)), MIN_TASK_BYTES):
                ranges.append(items[start:end])
                remaining_bytes -= range_bytes
                start = end
                range_bytes = 0
        return ranges

    def run[Result](
        self, tasks: Iterable[Task[Result]], on_progress: Callable[[list[Any]], None] = lambda _: None
    ) -> list[Result]:
        """Run tasks, and return their results in the same order. After an error, the pool can only be closed.

        Args:
            tasks: must be picklable, like their results, errors, requests and progress items.
            on_progress: receives the items that the tasks have reported since its last call, in the caller's thread.

        Raises:
            PoolProcessFailed: a worker died or hung.
            The first exception of any task.
        """
        if not self._members:
            parent = TaskParent(self._serve, lambda item: on_progress([item]))
            return [task(parent) for task in tasks]

        futures = [self._task_threads.submit(task) for task in tasks]
        unfinished = set(futures)
        # Count polls instead of using a deadline, so that time spent suspended does not cause a timeout.
        silent_polls = 0
        while unfinished:
            finished, unfinished = wait(unfinished, POLL_S, FIRST_EXCEPTION)
            for future in finished:
                future.result()
            if finished or self._unread_progress or self._requests_being_served:
                silent_polls = 0
            silent_polls += 1
            if silent_polls * POLL_S > self._timeout_s:
                raise PoolProcessFailed(f"did not respond within {self._timeout_s} s")
            for _ in range(len(self._unread_progress)):
                on_progress(self._unread_progress.popleft().items)
            self._on_wait()
        return [future.result() for future in futures]

    def close(self) -> None:
        """Kill the workers and wait for them to exit, so that they cannot write any more files."""
        for member in self._members:
            member.process.kill()
        while self._members:
            member = self._members.pop()
            member.connection.close()
            member.process.wait()
        self._task_threads.close()
        self._request_threads.close()

    def _run_in_worker(self, task: Task[Any]) -> Any:
        """Send a task to an idle worker, and handle that worker's messages until the task has ended."""
        member = self._idle_members.get()
        try:
            member.connection.send(task)
            while not isinstance(message := member.connection.receive(), _Outcome):
                if isinstance(message, _Progress):
                    self._unread_progress.append(message)
                    continue
                with self._submit_lock:
                    self._request_threads.submit(partial(self._respond, member, message))
        except (EOFError, OSError) as error:
            member.process.kill()
            raise PoolProcessFailed(f"exited with code {member.process.wait()}") from error
        finally:
            self._idle_members.put(member)
        return message.unwrap()

    def _respond(self, member: _PoolMember, request: _Request) -> None:
        self._requests_being_served.append(request.number)
        outcome = _capture_outcome(partial(self._serve, request.content))
        self._requests_being_served.remove(request.number)
        try:
            member.connection.send(_Response(request.number, outcome))
        except BaseException:
            # Otherwise the worker would wait for this response for ever.
            member.process.kill()
            raise


def _capture_outcome(call: Callable[[], object]) -> _Outcome:
    try:
        return _Outcome(call())
    except BaseException as error:  # noqa: BLE001 — the other process raises it
        if not isinstance(error, QuiesceError):
            error.add_note(traceback.format_exc())
        return _Outcome(error=error)


def _start_member(module: str, inherited_files: Sequence[int]) -> _PoolMember:
    program = _WORKER_PROGRAM.format(module=module, parent_pid=os.getpid())
    own_end, child_end = socket.socketpair()
    with own_end, child_end:
        process = subprocess.Popen(
            [sys.executable, "-P", "-c", program],
            stdin=child_end.fileno(),
            stdout=subprocess.DEVNULL,
            pass_fds=inherited_files,
            # Ctrl-C in the terminal must only reach the parent.
            start_new_session=True,
        )
        return _PoolMember(process, _Connection(own_end.dup()))


def serve_tasks(parent_pid: int) -> None:
    """The worker's main function. Its standard input is the connection to the parent."""
    set_parent_death_signal(signal.SIGKILL)
    # The kernel sends no signal if the parent exited before the call above.
    if os.getppid() != parent_pid:
        return
    raise_own_oom_score()
    keep_freed_memory()
    with contextlib.suppress(ConnectionError):
        _Worker(_Connection(socket.socket(fileno=sys.stdin.fileno()))).run_tasks()


class _Worker:
    """The worker's side of the connection. Tasks run in the main thread, while another thread receives messages."""

    def __init__(self, connection: _Connection) -> None:
        self._connection = connection
        self._tasks: SimpleQueue[Task[object]] = SimpleQueue()
        self._request_numbers = itertools.count()
        self._responses: dict[int, Future[_Outcome]] = {}
        self._unsent_progress: list[Any] = []
        self._progress_sent_s = 0.0

    def run_tasks(self) -> None:
        threading.Thread(target=self._receive_messages, name="parent", daemon=True).start()
        parent = TaskParent(self._request, self._report)
        while True:
            outcome = _capture_outcome(partial(self._tasks.get(), parent))
            self._send_progress()
            self._connection.send(outcome)

    def _receive_messages(self) -> None:
        try:
            while True:
                message = self._connection.receive()
                if isinstance(message, _Response):
                    self._responses.pop(message.number).set_result(message.outcome)
                else:
                    self._tasks.put(message)
        except EOFError, ConnectionError:
            pass
        except BaseException:  # noqa: BLE001 — the process exits
            traceback.print_exc()
        # The other threads may be waiting for a message that will never arrive.
        os._exit(1)

    def _request(self, content: object) -> Any:
        number = next(self._request_numbers)
        response: Future[_Outcome] = Future()
        self._responses[number] = response
        self._connection.send(_Request(number, content))
        return response.result().unwrap()

    def _report(self, item: object) -> None:
        self._unsent_progress.append(item)
        if time.monotonic() - self._progress_sent_s >= POLL_S:
            self._send_progress()

    def _send_progress(self) -> None:
        self._connection.send(_Progress(self._unsent_progress))
        self._unsent_progress = []
        self._progress_sent_s = time.monotonic()
