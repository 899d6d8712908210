"""How workers leave processor, disk and memory to the clients of the node.

A worker begins at idle priority: it gets the processor time that no other process wants. If its node has clients, it
also pauses while others want the processors. Its work slows them down even then: they share the caches and the memory.
On a drained node it does not pause, because the other nodes answer the reads and form the quorum.

On a machine that is always busy a worker gets almost nothing, and an unprivileged process cannot leave idle priority.
So the daemon measures what the worker gets. If it is too little, another worker with a higher priority continues
(`process.py`).

The table files of a checkpoint are hard links to those of the store. So the node and the worker share their pages in
the system's cache. The worker drops only those that it has added, so that the node keeps the pages that clients need.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import platform
import re
import sys
import time
from pathlib import Path

from quiesce_core.base.cgroups import count_usable_cores
from quiesce_core.base.throttle import Throttle

# Beside one busy process, a worker at this nice value gets a tenth of a processor.
NICE = 10
# Clients notice the work of such a worker, so one at idle priority is only replaced if it gets much less.
_MIN_CPU_SHARE = 0.03
# How long the share is measured. It includes the start of the worker.
SHARE_WINDOW_S = 10.0

# ioprio_set(2) has no wrapper in libc, and its number depends on the architecture.
_IOPRIO_SET = {"x86_64": 251, "aarch64": 30}
_IOPRIO_WHO_PROCESS = 1
_IOPRIO_LOWEST_BEST_EFFORT = (2 << 13) | 7


def lower_priority(pid: int, *, idle: bool) -> bool:
    """Lower the priority of a process that has just started. Return whether it is at idle priority now.

    Without `idle`, it gets the nice value `NICE`. This is also so if the system does not allow idle priority, or does
    not say how much processor time a process gets.
    """
    with contextlib.suppress(OSError):
        if idle and any(ProcessorTimer(os.getpid()).measure_ns()):
            os.sched_setscheduler(pid, os.SCHED_IDLE, os.sched_param(0))
            return True
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, NICE)
    return False


def lower_disk_priority() -> None:
    """Give the calling worker the lowest priority for the disk that still guarantees progress.

    Until then, the system derives it from the priority for the processor. For a process at idle priority this is the
    idle class, and on a busy disk each of its requests may wait for ten seconds.
    """
    syscall_number = _IOPRIO_SET.get(platform.machine())
    if sys.platform == "linux" and syscall_number is not None:
        ctypes.CDLL(None).syscall(syscall_number, _IOPRIO_WHO_PROCESS, 0, _IOPRIO_LOWEST_BEST_EFFORT)


# On a busy machine, a worker waits long for its next turn. So it must not give up a turn for each tiny segment.
_MIN_YIELD_BYTES = 64 << 10


def yield_processor(work_bytes: int) -> None:
    """At idle priority, let waiting processes run after the work on a segment of this size.

    Linux sometimes runs an idle process although others wait, and then until the next timer tick. Without these calls,
    that raised the clients' p99 by half. With a free processor they return at once.
    """
    if work_bytes >= _MIN_YIELD_BYTES and os.sched_getscheduler(0) == os.SCHED_IDLE:
        os.sched_yield()


# A pause, relative to the time that the worker has waited for a processor.
_PAUSE_FACTOR = 2
# The longest pause, relative to the time that the worker has run. It limits how much longer a backup takes.
_MAX_PAUSE_FACTOR = 9
# Measuring reads a file for each thread. So a worker does it rarely, and only if there are clients.
_SAMPLE_INTERVAL_S = 0.01


class YieldingThrottle(Throttle):
    """Limits what a worker reads, and makes it pause while the clients of its node want the processors.

    A worker at idle priority waits for a processor only if another process uses it. So on a machine with a free
    processor there are no pauses. A worker with a higher priority never pauses, because it must end.

    Attributes:
        has_clients, is_drained: the last order of the node. Any thread may set them.
    """

    def __init__(self, bytes_per_s: int) -> None:
        super().__init__(bytes_per_s)
        self.has_clients = True
        self.is_drained = False
        self._measured_at = time.monotonic()
        self._timer = ProcessorTimer(os.getpid())
        self._timer.measure_ns()
        self._had_clients = True

    def consume(self, size_bytes: int) -> None:
        """Wait until `size_bytes` more bytes are within the rate, and pause if clients want the processors."""
        super().consume(size_bytes)
        if time.monotonic() >= self._measured_at + _SAMPLE_INTERVAL_S:
            time.sleep(self._compute_pause_s())
            self._measured_at = time.monotonic()

    def choose_cores(self) -> int:
        """Return how many cores the worker may use.

        Idle priority does not keep readers from using up the CPU quota of a container, and a serving node may get
        clients at any time.
        """
        cores = count_usable_cores()
        return cores if self.is_drained else min(cores, 1 if self.has_clients else 2)

    def _compute_pause_s(self) -> float:
        had_clients = self._had_clients
        self._had_clients = self.has_clients and not self.is_drained
        if not self._had_clients:
            return 0.0
        run_ns, wait_ns = self._timer.measure_ns()
        # The first measurement after a time without clients covers all that time.
        should_yield = had_clients and wait_ns > 0 and os.sched_getscheduler(0) == os.SCHED_IDLE
        return min(_PAUSE_FACTOR * wait_ns, _MAX_PAUSE_FACTOR * run_ns) / 1e9 if should_yield else 0.0


class ProcessorShare:
    """Measures how much processor time a process gets, of the time that it could use."""

    def __init__(self, pid: int) -> None:
        self._timer = ProcessorTimer(pid)
        self._next_check_s = time.monotonic() + SHARE_WINDOW_S

    def is_starved(self) -> bool:
        """Return whether the process has almost only waited for a processor during the last `SHARE_WINDOW_S` seconds.

        A process that waits for the disk, or because its read rate is limited, does not wait for a processor.
        """
        if time.monotonic() < self._next_check_s:
            return False
        self._next_check_s = time.monotonic() + SHARE_WINDOW_S
        run_ns, wait_ns = self._timer.measure_ns()
        return wait_ns > SHARE_WINDOW_S / 2 * 1e9 and run_ns < _MIN_CPU_SHARE * (run_ns + wait_ns)


class ProcessorTimer:
    """Measures how long the threads of a process run, and how long they wait for a processor.

    The system forgets the times of a thread that has ended, so their sum can fall. Therefore each thread is compared
    with its own earlier times.
    """

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._times_ns: dict[int, tuple[int, int]] = {}

    def measure_ns(self) -> tuple[int, int]:
        """Return both times since the last call, or since the start of the process. They are never negative."""
        earlier_ns = self._times_ns
        self._times_ns = read_thread_times_ns(self._pid)
        run_ns = wait_ns = 0
        for thread, (thread_run_ns, thread_wait_ns) in self._times_ns.items():
            earlier_run_ns, earlier_wait_ns = earlier_ns.get(thread, (0, 0))
            # A new thread may have the id of an old one.
            run_ns += max(0, thread_run_ns - earlier_run_ns)
            wait_ns += max(0, thread_wait_ns - earlier_wait_ns)
        return run_ns, wait_ns


def read_thread_times_ns(pid: int) -> dict[int, tuple[int, int]]:
    """Return how long each thread of a process and its children has run and waited for a processor, by its id."""
    times_ns: dict[int, tuple[int, int]] = {}
    # A thread, or the process, may have ended.
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                run_ns, wait_ns, _ = (thread / "schedstat").read_text().split()
                times_ns[int(thread.name)] = int(run_ns), int(wait_ns)
                # While its readers starve, a worker only sleeps.
                for child in (thread / "children").read_text().split():
                    times_ns |= read_thread_times_ns(int(child))
    return times_ns


# Drop pages whenever this much was read, or a 64th of the store if that is more: each time costs a call for each gap.
_DROP_BYTES = 64 << 20
_MAX_DROPS = 64
# Shorter gaps between cached pages are left as they are. This limits the memory for their places.
_GAP = re.compile(b"\x00{32,}")


class CheckpointCache:
    """Knows which pages of a checkpoint were not cached when it was created, and drops them after they are read."""

    def __init__(self, checkpoint: Path) -> None:
        self._gaps: dict[Path, list[tuple[int, int]]] = {}
        size = 0
        for path in checkpoint.glob("*.sst"):
            # The checkpoint may be removed at any time, and the reader of the checkpoint reports any damage.
            with contextlib.suppress(OSError):
                size += path.stat().st_size
                self._gaps[path] = find_uncached_ranges(path)
        self._step_bytes = max(_DROP_BYTES, size // _MAX_DROPS)
        self._next_drop_bytes = self._step_bytes

    def drop_pages_if_due(self, bytes_read: int) -> None:
        """Drop pages from time to time. `bytes_read` is the number of bytes read so far."""
        if bytes_read >= self._next_drop_bytes:
            self._next_drop_bytes = bytes_read + self._step_bytes
            self.drop_pages()

    def drop_pages(self) -> None:
        """Drop all pages that the worker has added."""
        for path, gaps in self._gaps.items():
            with contextlib.suppress(OSError), path.open("rb") as file:
                for offset, length in gaps:
                    os.posix_fadvise(file.fileno(), offset, length, os.POSIX_FADV_DONTNEED)


def find_uncached_ranges(path: Path) -> list[tuple[int, int]]:
    """Return (offset, length) of the longer parts of a file that are not in the page cache. Raises OSError."""
    if sys.platform != "linux" or not (size := path.stat().st_size):
        return []
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
    libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    libc.mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p)
    with path.open("rb") as file:
        # Python's `mmap` does not give the address of a read-only mapping.
        address = libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), 0)
    if address == ctypes.c_void_p(-1).value:
        raise OSError(ctypes.get_errno(), "mmap", path)
    residency = ctypes.create_string_buffer(-(-size // mmap.PAGESIZE))
    failed = libc.mincore(address, size, residency)
    libc.munmap(address, size)
    if failed:
        raise OSError(ctypes.get_errno(), "mincore", path)
    return [
        (gap.start() * mmap.PAGESIZE, (gap.end() - gap.start()) * mmap.PAGESIZE) for gap in _GAP.finditer(residency.raw)
    ]
