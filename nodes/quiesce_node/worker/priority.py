"""Keeps workers from competing with the node's clients for CPU, disk and memory.

A worker starts at idle priority, so it only gets CPU time that no other process wants. Even then it slows down other
processes, because they share CPU caches and memory. While the node has clients, the worker therefore also pauses when
the CPUs are contended. It does not pause on a drained node, because the other nodes serve reads and form the quorum.

On a permanently busy machine, an idle-priority worker starves, and an unprivileged process cannot raise its priority
again. The daemon therefore measures the worker's CPU share, and replaces a starving worker with one that has a higher
priority (`process.py`).

A checkpoint's table files are hard links to the store's files, so the node and the worker share them in the OS page
cache. The worker evicts only the pages that it added, so that the data that clients need stays cached.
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

# When competing with one busy process, a worker at this nice value gets about a tenth of a CPU.
NICE = 10
# Clients do notice a worker at `NICE`, so an idle-priority worker is replaced only if its CPU share is much lower.
_MIN_CPU_SHARE = 0.03
# The period over which the CPU share is measured. The first period includes the worker's startup.
SHARE_WINDOW_S = 10.0

# ioprio_set(2) has no wrapper in libc, and its number depends on the architecture.
_IOPRIO_SET = {"x86_64": 251, "aarch64": 30}
_IOPRIO_WHO_PROCESS = 1
_IOPRIO_LOWEST_BEST_EFFORT = (2 << 13) | 7


def lower_priority(pid: int, *, idle: bool) -> bool:
    """Lower the CPU priority of a newly started process. Return whether it now has idle priority.

    The process gets the nice value `NICE` instead if `idle` is false, if the system does not allow idle priority, or
    if the system does not report the CPU times that are needed to detect starvation.
    """
    with contextlib.suppress(OSError):
        if idle and any(ProcessorTimer(os.getpid()).measure_ns()):
            os.sched_setscheduler(pid, os.SCHED_IDLE, os.sched_param(0))
            return True
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, NICE)
    return False


def lower_disk_priority() -> None:
    """Give the calling worker the lowest I/O priority that still guarantees progress.

    By default, Linux derives the I/O priority from the CPU priority. That puts an idle-priority process in the idle
    I/O class, in which each request can wait for ten seconds on a busy disk.
    """
    syscall_number = _IOPRIO_SET.get(platform.machine())
    if sys.platform == "linux" and syscall_number is not None:
        ctypes.CDLL(None).syscall(syscall_number, _IOPRIO_WHO_PROCESS, 0, _IOPRIO_LOWEST_BEST_EFFORT)


# Do not yield after tiny segments, because on a busy machine it takes a long time to get the CPU back.
_MIN_YIELD_BYTES = 64 << 10


def yield_processor(work_bytes: int) -> None:
    """If this process has idle priority, yield the CPU after processing a segment of `work_bytes`.

    Linux sometimes schedules an idle-priority process while others are waiting, and lets it run until the next timer
    tick. Without these calls, that raised the clients' p99 latency by half. If a CPU is free, they return immediately.
    """
    if work_bytes >= _MIN_YIELD_BYTES and os.sched_getscheduler(0) == os.SCHED_IDLE:
        os.sched_yield()


# The length of a pause, as a multiple of the time that the worker spent waiting for a CPU.
_PAUSE_FACTOR = 2
# The longest pause, as a multiple of the time that the worker ran. This bounds the slowdown of a backup.
_MAX_PAUSE_FACTOR = 9
# Each sample reads one file per thread, so samples are rate-limited, and taken only while there are clients.
_SAMPLE_INTERVAL_S = 0.01


class YieldingThrottle(Throttle):
    """Limits a worker's read rate, and pauses the worker while the node's clients need the CPUs.

    Contention is measured as the time spent waiting for a CPU, so there are no pauses while a CPU is free. Only
    idle-priority workers pause: a worker with a higher priority must be guaranteed to finish.

    Attributes:
        has_clients, is_drained: the values from the latest `WorkerOrder`. They may be set from any thread.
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
        """Wait until the rate limit allows another `size_bytes`, and pause if clients need the CPUs."""
        super().consume(size_bytes)
        if time.monotonic() >= self._measured_at + _SAMPLE_INTERVAL_S:
            time.sleep(self._compute_pause_s())
            self._measured_at = time.monotonic()

    def choose_cores(self) -> int:
        """Return how many cores the worker may use.

        A serving node allows at most two, because clients may arrive at any time, and idle priority does not prevent
        reader processes from exhausting a container's CPU quota.
        """
        cores = count_usable_cores()
        if self.is_drained:
            return cores
        return min(cores, 1 if self.has_clients else 2)

    def _compute_pause_s(self) -> float:
        """Return how long to pause, in proportion to the time spent waiting for a CPU since the last sample."""
        had_clients = self._had_clients
        self._had_clients = self.has_clients and not self.is_drained
        if not self._had_clients:
            return 0.0
        run_ns, wait_ns = self._timer.measure_ns()
        # Discard the first sample after a period without clients, because it covers that entire period.
        should_yield = had_clients and wait_ns > 0 and os.sched_getscheduler(0) == os.SCHED_IDLE
        if not should_yield:
            return 0.0
        return min(_PAUSE_FACTOR * wait_ns, _MAX_PAUSE_FACTOR * run_ns) / 1e9


class ProcessorShare:
    """Detects CPU starvation by comparing how long a process runs with how long it is runnable."""

    def __init__(self, pid: int) -> None:
        self._timer = ProcessorTimer(pid)
        self._next_check_s = time.monotonic() + SHARE_WINDOW_S

    def is_starved(self) -> bool:
        """Return whether the process got almost none of the CPU time it wanted in the last `SHARE_WINDOW_S` seconds.

        Time spent waiting for the disk or for the rate limit does not count as starvation.
        """
        if time.monotonic() < self._next_check_s:
            return False
        self._next_check_s = time.monotonic() + SHARE_WINDOW_S
        run_ns, wait_ns = self._timer.measure_ns()
        return wait_ns > SHARE_WINDOW_S / 2 * 1e9 and run_ns < _MIN_CPU_SHARE * (run_ns + wait_ns)


class ProcessorTimer:
    """Measures how long the threads of a process run, and how long they wait for a CPU.

    The kernel discards a thread's statistics when it exits, so the sum over all threads can decrease. Each thread is
    therefore compared with its own previous values.
    """

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._times_ns: dict[int, tuple[int, int]] = {}

    def measure_ns(self) -> tuple[int, int]:
        """Return (run time, wait time) since the last call, or since the process started. Neither is ever negative."""
        earlier_ns = self._times_ns
        self._times_ns = read_thread_times_ns(self._pid)
        run_ns = wait_ns = 0
        for thread, (thread_run_ns, thread_wait_ns) in self._times_ns.items():
            earlier_run_ns, earlier_wait_ns = earlier_ns.get(thread, (0, 0))
            # The difference can be negative if a thread id was reused.
            run_ns += max(0, thread_run_ns - earlier_run_ns)
            wait_ns += max(0, thread_wait_ns - earlier_wait_ns)
        return run_ns, wait_ns


def read_thread_times_ns(pid: int) -> dict[int, tuple[int, int]]:
    """Return (run time, CPU wait time) by thread id, for all threads of a process and its descendants."""
    times_ns: dict[int, tuple[int, int]] = {}
    # A thread or the process may exit at any time.
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                run_ns, wait_ns, _ = (thread / "schedstat").read_text().split()
                times_ns[int(thread.name)] = int(run_ns), int(wait_ns)
                # Include child processes, because the worker itself just sleeps while its readers are starving.
                for child in (thread / "children").read_text().split():
                    times_ns |= read_thread_times_ns(int(child))
    return times_ns


# Evicting costs one system call per uncached range, so do it only after reading at least this much.
_DROP_BYTES = 64 << 20
# For a large store, the interval grows to the store size divided by this number.
_MAX_DROPS = 64
# A run of uncached pages in the output of mincore(2). Shorter runs are ignored, to limit the memory for tracking them.
_GAP = re.compile(b"\x00{32,}")


class CheckpointCache:
    """Records which parts of a checkpoint are not in the OS page cache, and evicts them again after they are read."""

    def __init__(self, checkpoint: Path) -> None:
        self._gaps: dict[Path, list[tuple[int, int]]] = {}
        size = 0
        for path in checkpoint.glob("*.sst"):
            # The checkpoint may be removed at any time. Real damage is reported by the checkpoint reader.
            with contextlib.suppress(OSError):
                size += path.stat().st_size
                self._gaps[path] = find_uncached_ranges(path)
        self._step_bytes = max(_DROP_BYTES, size // _MAX_DROPS)
        self._next_drop_bytes = self._step_bytes

    def drop_pages_if_due(self, bytes_read: int) -> None:
        """Evict pages if enough was read since the last eviction. `bytes_read` is the running total."""
        if bytes_read >= self._next_drop_bytes:
            self._next_drop_bytes = bytes_read + self._step_bytes
            self.drop_pages()

    def drop_pages(self) -> None:
        """Evict all pages that the worker added to the page cache."""
        for path, gaps in self._gaps.items():
            with contextlib.suppress(OSError), path.open("rb") as file:
                for offset, length in gaps:
                    os.posix_fadvise(file.fileno(), offset, length, os.POSIX_FADV_DONTNEED)


def find_uncached_ranges(path: Path) -> list[tuple[int, int]]:
    """Return the (offset, length) of each long range of a file that is not in the OS page cache. Raises OSError."""
    if sys.platform != "linux" or not (size := path.stat().st_size):
        return []

    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
    libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    libc.mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p)
    with path.open("rb") as file:
        # Call libc directly, because Python's `mmap` does not expose the address of a read-only mapping.
        address = libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), 0)
    if address == ctypes.c_void_p(-1).value:
        raise OSError(ctypes.get_errno(), "mmap", path)

    # mincore(2) writes one byte per page, which is zero if the page is not cached.
    page_count = (size + mmap.PAGESIZE - 1) // mmap.PAGESIZE
    residency = ctypes.create_string_buffer(page_count)
    failed = libc.mincore(address, size, residency)
    libc.munmap(address, size)
    if failed:
        raise OSError(ctypes.get_errno(), "mincore", path)
    return [
        (gap.start() * mmap.PAGESIZE, (gap.end() - gap.start()) * mmap.PAGESIZE) for gap in _GAP.finditer(residency.raw)
    ]
