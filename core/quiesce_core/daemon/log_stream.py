"""A daemon's standard output and standard error, which never block and never fail.

The log may be a file on a full disk, a pipe whose reader has exited, or a pipe that nobody reads. This must cost only
log lines. So a write only appends to a bounded queue, and a background thread does the I/O, as in Docker's
`non-blocking` logging mode. Code that ends the process without running the `atexit` handlers must call `flush_logs`.
"""

import atexit
import contextlib
import io
import os
import select
import stat
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, TextIO

_STDOUT = 1
_STDERR = 2
# Several thousand lines. When the queue is full, the oldest lines are dropped, because the last ones explain an exit.
QUEUE_BYTES = 1 << 20
# How long a stalled log may delay the exit.
FLUSH_TIMEOUT_S = 2.0


class _LogQueue(io.RawIOBase):
    """A binary stream that passes its data to a file descriptor in a background thread."""

    def __init__(self, descriptor: int) -> None:
        self.lost_lines = 0
        # Called in the background thread when the log has caught up after it lost lines.
        self.on_recovery: Callable[[], object] = lambda: None
        self._descriptor = descriptor
        self._changed = threading.Condition()
        self._chunks: deque[bytes] = deque()
        # Includes the chunk that is being written.
        self._unwritten_bytes = 0
        self._writer: threading.Thread | None = None
        self._pid = os.getpid()
        self._ends_in_partial_line = False

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: Any) -> int:
        """Queue the data, dropping older lines if necessary."""
        chunk = bytes(data)
        if os.getpid() != self._pid:
            # A forked process has no background thread. It needs none, because a child writes to its daemon.
            with contextlib.suppress(OSError):
                os.write(self._descriptor, chunk)
            return len(chunk)

        with self._changed:
            while self._chunks and self._unwritten_bytes + len(chunk) > QUEUE_BYTES:
                dropped = self._chunks.popleft()
                self._unwritten_bytes -= len(dropped)
                self.lost_lines += dropped.count(b"\n")
            self._chunks.append(chunk)
            self._unwritten_bytes += len(chunk)
            self._start_writer()
            self._changed.notify_all()
        return len(chunk)

    def wait_until_written(self, timeout_s: float) -> None:
        """Wait until the queue is empty, or the timeout expires."""
        if os.getpid() == self._pid:
            with self._changed:
                self._changed.wait_for(lambda: not self._unwritten_bytes, timeout_s)

    def _start_writer(self) -> None:
        # Start at the first write, because a daemon must fork its fork server before it has any threads.
        if self._writer is None:
            writer = threading.Thread(target=self._write_queued_chunks, name="log", daemon=True)
            # If the process has reached its thread limit, the next write tries again.
            with contextlib.suppress(RuntimeError):
                writer.start()
                self._writer = writer

    def _write_queued_chunks(self) -> None:
        reported_lines = 0
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._chunks)
                chunk = self._chunks.popleft()
            unwritten = self._write_lines(chunk)
            has_caught_up = not unwritten and not self._chunks
            if has_caught_up and self.lost_lines > reported_lines:
                reported_lines = self.lost_lines
                self.on_recovery()
            with self._changed:
                self.lost_lines += unwritten.count(b"\n")
                self._unwritten_bytes -= len(chunk)
                self._changed.notify_all()

    def _write_lines(self, chunk: bytes) -> bytes:
        """Write a chunk, and return the part that could not be written."""
        # A full disk may have cut the previous line short. Do not join this line to it.
        if self._ends_in_partial_line and self._write_until_error(b"\n"):
            return chunk
        unwritten = self._write_until_error(chunk)
        self._ends_in_partial_line = 0 < len(unwritten) < len(chunk)
        return unwritten

    def _write_until_error(self, data: bytes) -> bytes:
        """Write as much as possible, waiting for a stalled reader. Return the rest."""
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:
                poller = select.poll()
                poller.register(self._descriptor, select.POLLOUT)
                poller.poll()
            except OSError:
                break
        return data


_queues: list[_LogQueue] = []


def detach_standard_streams() -> None:
    """Replace `sys.stdout` and `sys.stderr` with queues. Call this before the process opens any file."""
    _reserve_closed_descriptors()
    _make_native_writes_nonblocking()
    sys.stdout = _open_queue(_STDOUT, sys.stdout)
    sys.stderr = _open_queue(_STDERR, sys.stderr)
    atexit.register(flush_logs)


def flush_logs() -> None:
    """Wait until all queued lines are written, but at most FLUSH_TIMEOUT_S."""
    deadline_s = time.monotonic() + FLUSH_TIMEOUT_S
    for queue in _queues:
        queue.wait_until_written(deadline_s - time.monotonic())


def count_lost_lines() -> int:
    """Return the number of lines that this process has dropped or failed to write."""
    return sum(queue.lost_lines for queue in _queues)


def call_on_recovery(callback: Callable[[], object]) -> None:
    """Call `callback` in a background thread whenever the log works again after it has lost lines."""
    for queue in _queues:
        queue.on_recovery = callback


def _open_queue(descriptor: int, original: TextIO | None) -> TextIO:
    queue = _LogQueue(descriptor)
    _queues.append(queue)
    encoding = original.encoding if original else "utf-8"
    return io.TextIOWrapper(queue, encoding, errors="backslashreplace", line_buffering=True)  # type: ignore[type-var]


def _reserve_closed_descriptors() -> None:
    """Occupy the standard descriptors that are closed. Otherwise a data file would get one, and receive log lines."""
    # The null device is opened for reading, so that writes fail and are counted.
    while (descriptor := os.open(os.devnull, os.O_RDONLY)) <= _STDERR:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)


def _make_native_writes_nonblocking() -> None:
    """Keep a stalled log from blocking gRPC, faulthandler and worker processes, which write to the descriptor itself.

    They bypass the queue, so that the message of a crash does not die with the background thread.
    """
    is_terminal = os.isatty(_STDERR)
    mode = os.fstat(_STDERR).st_mode
    if not (is_terminal or stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)):
        return
    try:
        # Open it again, because O_NONBLOCK affects all processes that have inherited the same open file.
        private = os.open(f"/proc/self/fd/{_STDERR}", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
    except OSError:
        # It is a socket, such as journald's, or belongs to another user. A shell needs its terminal to stay blocking.
        if not is_terminal:
            os.set_blocking(_STDERR, False)
    else:
        os.dup2(private, _STDERR)
        os.close(private)
