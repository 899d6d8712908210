"""Stops gRPC before the process forks or exits.

`grpc.aio` runs a poller thread for as long as any channel or call object exists, even a closed one. A child that is
forked meanwhile hangs or aborts when it uses gRPC (grpc/grpc#31885), and the thread can crash Python's finalization
(python/cpython#124878). When the last such object is freed, gRPC shuts down completely, and can start again later.

So idle clients release their threads and channels before a fork, and reconnect on their next call. If gRPC cannot be
stopped, the parent continues undisturbed, and the child refuses to touch gRPC.
"""

import atexit
import contextlib
import gc
import os
import sys
import threading
import time
import weakref
from pathlib import Path
from typing import NoReturn, Protocol

from quiesce import clocks
from quiesce.durations import LOCAL_POLL_S
from quiesce.errors import MonkeyPatched, UnsafeFork
from quiesce.fork_handlers import fork_handlers
from quiesce.locks import InterruptSafeLock

# How long a fork waits for calls in other threads to finish.
_CALL_WAIT_S = 1.0
# How long it then waits for gRPC's native threads to exit. This takes milliseconds, unless the host is overloaded.
_SHUTDOWN_WAIT_S = 5.0
# The native threads never exit if another library holds a channel, so after one timeout, later forks wait only briefly.
_REPEATED_SHUTDOWN_WAIT_S = 0.2
# The threads that a gRPC client can start. `grpc_shutdown` stops the others while it holds gRPC's initialization lock
# (src/core/lib/surface/init.cc). A child that inherits this lock hangs when it opens its first channel.
_CORE_THREAD_NAMES = frozenset((b"grpc_global_tim", b"event_engine", b"lifeguard", b"grpc_shutdown"))
_THREADS_DIRECTORY = Path("/proc/self/task")


class ProcessLocal:
    """The base class of client objects that cannot be pickled, because they are only valid in their own process."""

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "A Quiesce client and its handles cannot be pickled or deep-copied, because they own connections. Pass the "
            "connection URL instead, and create a client in each process, for example in the `initializer` of the pool."
        )


class GrpcUser(Protocol):
    """An object that keeps gRPC running: a connection pool, or the loop thread of a blocking client."""

    def prevents_fork(self) -> bool:
        """Return whether the object may stay busy indefinitely, for example because a stream is open."""

    def has_running_calls(self) -> bool:
        """Return whether the object has calls in flight that will probably finish soon."""

    def release(self) -> None:
        """Stop using gRPC, if that is possible from the current thread."""


class ProcessState:
    """Tracks the objects that use gRPC in this process, and implements the fork and exit hooks."""

    def __init__(self) -> None:
        # Held during a fork, so that no blocking call can start. Reentrant because of signal handlers and finalizers.
        self.fork_lock = InterruptSafeLock()
        self.is_exiting = False
        # The process that started gRPC. Some servers fork without running Python's hooks, so only the PID is reliable.
        self._owner_pid: int | None = None
        # If only a server or another library uses gRPC, the hooks must not try to stop it.
        self._has_used_client = False
        self._shutdown_wait_s = _SHUTDOWN_WAIT_S
        # Not a WeakSet, which cannot be copied while another thread adds to it.
        self._users: set[weakref.ref[GrpcUser]] = set()

    def is_grpc_inherited(self) -> bool:
        """Return whether this process was forked while gRPC was running."""
        return self._owner_pid not in (None, os.getpid())

    def check_grpc_usable(self) -> None:
        """Raise UnsafeFork or MonkeyPatched if this process must not touch gRPC."""
        _check_not_monkey_patched()
        if self.is_grpc_inherited():
            raise UnsafeFork(parent_pid=self._owner_pid)

    def add_user(self, user: GrpcUser) -> None:
        """Record that `user` is about to use gRPC."""
        self._users.add(weakref.ref(user, self._users.discard))
        self._has_used_client = True
        self._owner_pid = os.getpid()

    def remove_user(self, user: GrpcUser) -> None:
        """Record that `user` no longer uses gRPC."""
        self._users.discard(weakref.ref(user))

    def prepare_fork(self) -> None:
        """Before a fork, block new calls, and stop gRPC if all clients are idle. `resume_parent` releases the lock."""
        self.fork_lock.acquire()
        if self.is_grpc_inherited():
            return
        self._stop_grpc_if_idle()
        if self._owner_pid is not None:
            fork_handlers.warn_before_busy_fork()

    def _stop_grpc_if_idle(self) -> None:
        """Clear `_owner_pid` only if gRPC has stopped completely. A child that inherits it raises UnsafeFork."""
        if self._has_used_client and self._owner_pid is not None:
            if not self._wait_until_idle():
                return
            earlier_threads = set(threading.enumerate())
            self._stop_grpc()
            if self._users or _is_poller_running():
                return
            stopped_threads = earlier_threads.difference(threading.enumerate())
            if not _wait_for_core_shutdown(stopped_threads, self._shutdown_wait_s):
                self._shutdown_wait_s = _REPEATED_SHUTDOWN_WAIT_S
                return
            self._shutdown_wait_s = _SHUTDOWN_WAIT_S
        # Clear first and check afterwards, so that the PID stays set if another thread adds a user concurrently.
        self._owner_pid = None
        if self._users or _is_poller_running():
            self._owner_pid = os.getpid()

    def resume_parent(self) -> None:
        """Unblock the calls that were waiting for the fork to complete."""
        self.fork_lock.release()

    def resume_child(self) -> None:
        """Separate the child from the threads and connections of its parent."""
        self.fork_lock = InterruptSafeLock()
        self._leak_inherited_users()

    def prepare_exit(self) -> None:
        """Cancel all calls and stop gRPC permanently."""
        if self.is_grpc_inherited():
            self._leak_inherited_users()
            return
        with self.fork_lock:
            self.is_exiting = True
        if self._has_used_client:
            self._stop_grpc()

    def _list_users(self) -> list[GrpcUser]:
        return [user for reference in self._users.copy() if (user := reference()) is not None]

    def _wait_until_idle(self) -> bool:
        """Wait briefly for running calls to finish. Return whether gRPC can now be stopped."""
        deadline_s = clocks.monotonic() + _CALL_WAIT_S
        while True:
            # Check calls before streams, because a call may open a stream just before it finishes.
            has_calls = any(user.has_running_calls() for user in self._list_users())
            if any(user.prevents_fork() for user in self._list_users()):
                return False
            if not has_calls:
                return True
            if clocks.monotonic() >= deadline_s:
                return False
            # This polls, because a notification would slow down every call, for the sake of a rare fork.
            time.sleep(LOCAL_POLL_S)

    def _stop_grpc(self) -> None:
        for user in self._list_users():
            user.release()
        if self._users or not _is_poller_running():
            return
        # Finished calls are kept alive by reference cycles. Preforking servers often call `gc.freeze`, which hides
        # those cycles from the collector.
        gc.collect()
        if _is_poller_running() and gc.get_freeze_count():
            gc.unfreeze()
            gc.collect()
            gc.freeze()

    def _leak_inherited_users(self) -> None:
        """Keep the parent's objects alive even at exit, because their finalizers would use the parent's sockets."""
        if users := self._list_users():
            import ctypes

            ctypes.pythonapi.Py_IncRef(ctypes.py_object(users))


def _check_not_monkey_patched() -> None:
    """Raise MonkeyPatched if gevent or eventlet has replaced a module that the client depends on.

    With a patched `threading`, the poller of `grpc.aio` becomes a greenlet that blocks in C, which freezes the whole
    process. gevent's selectors and queues cannot wait for another thread, as the event loop and thread pools do.
    """
    if (gevent := sys.modules.get("gevent.monkey")) is not None:
        for module in ("threading", "selectors", "queue"):
            if gevent.is_module_patched(module):
                raise MonkeyPatched(library="gevent", module=module)
    if (eventlet := sys.modules.get("eventlet.patcher")) is not None and eventlet.is_monkey_patched("thread"):
        raise MonkeyPatched(library="eventlet", module="threading")


def _is_poller_running() -> bool:
    """Return whether any library in this process is running `grpc.aio`. Its poller thread is the only indication."""
    return any(thread.name.endswith("(_poll_wrapper)") for thread in threading.enumerate())


def _wait_for_core_shutdown(stopped_threads: set[threading.Thread], timeout_s: float) -> bool:
    """Wait for gRPC's native threads to exit, and return whether they did. Outside Linux, assume that they did.

    This also waits for the Python threads in `stopped_threads`. `Thread.join` can return before a thread has run the
    destructors of gRPC's thread-local data, which take global locks.
    """
    if not _THREADS_DIRECTORY.exists():
        return True
    stopped_directories = {_THREADS_DIRECTORY / str(thread.native_id) for thread in stopped_threads}
    deadline_s = clocks.monotonic() + timeout_s
    while clocks.monotonic() < deadline_s:
        # If a thread exits before its name is read, list the threads again, because it may have started another one.
        with contextlib.suppress(OSError):
            directories = set(_THREADS_DIRECTORY.iterdir())
            names = {(directory / "comm").read_bytes().strip() for directory in directories}
            if names.isdisjoint(_CORE_THREAD_NAMES) and directories.isdisjoint(stopped_directories):
                return True
        # This polls, because native threads cannot be joined from Python.
        time.sleep(LOCAL_POLL_S)
    return False


class _LastExitHandler:
    """Stops gRPC after all `atexit` handlers have run, because any of them may still use a client.

    An instance is registered as the argument of a dummy handler. Python frees handler arguments after it has called
    the last handler and before it stops daemon threads, which triggers `__del__`.
    """

    def __del__(self) -> None:
        # `multiprocessing` also discards the handlers when a child starts, so check that the process is really exiting.
        if not threading.main_thread().is_alive():
            process.prepare_exit()


process = ProcessState()
atexit.register(lambda _handler: None, _LastExitHandler())
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=process.prepare_fork, after_in_parent=process.resume_parent, after_in_child=process.resume_child
    )
