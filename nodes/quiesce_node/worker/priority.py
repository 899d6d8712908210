"""Keeps workers from competing with the node's clients for CPU, disk and memory.

Each kind of worker has a fixed nice value (`ChildProgram.nice`), which guarantees progress on a busy machine. On a
drained node, the worker runs at full speed, because the other nodes serve reads and form the quorum. While the node
serves clients, the worker also limits its own CPU time. No priority could do that in a container, where a worker that
exhausts the CPU quota stops the node as well.

A checkpoint's table files are hard links to the store's files, so the node and the worker share them in the OS page
cache. The worker evicts only the pages that it added, so that the data that clients need stays cached.
"""

import contextlib
import ctypes
import mmap
import os
import platform
import re
import sys
import time
from pathlib import Path

from quiesce_core.base import event_log
from quiesce_core.base.cgroups import count_usable_cores, read_cpu_limit
from quiesce_core.base.throttle import Throttle

# The share of the node's CPU time that a worker may use while the node serves clients.
SERVING_CPU_SHARE = 0.25
# A long step, such as loading a large page table, must not be followed by a pause that looks like a hang.
_MAX_PAUSE_S = 1.0

# ioprio_set(2) has no wrapper in libc, and its number depends on the architecture.
_IOPRIO_SET = {"x86_64": 251, "aarch64": 30}
_IOPRIO_WHO_PROCESS = 1
_IOPRIO_LOWEST_BEST_EFFORT = (2 << 13) | 7


def lower_worker_priority() -> None:
    """Let the calling thread, and the threads that it starts, give way to the node without ever starving."""
    # A worker's threads wake each other for every page, and each wake-up could preempt a thread that serves a client.
    # A batch thread waits for its turn instead, but keeps the share of the CPU that its nice value gives it (sched(7)).
    # Some sandboxes forbid this call, and the worker then merely runs with the node's policy.
    with event_log.warn_on_error("could not switch the worker to the batch scheduling policy", OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))

    syscall_number = _IOPRIO_SET.get(platform.machine())
    if sys.platform == "linux" and syscall_number is not None:
        ctypes.CDLL(None).syscall(syscall_number, _IOPRIO_WHO_PROCESS, 0, _IOPRIO_LOWEST_BEST_EFFORT)


class YieldingThrottle(Throttle):
    """Limits a worker's read rate, and also its CPU time while the node serves clients.

    Attributes:
        has_clients, is_drained: the values from the latest `WorkerOrder`. They may be set from any thread.
    """

    def __init__(self, bytes_per_s: int) -> None:
        super().__init__(bytes_per_s)
        self.has_clients = True
        self.is_drained = False
        self._allowed_cores = SERVING_CPU_SHARE * read_cpu_limit()
        # When the last pause ended, and the CPU time of all threads that the pauses have made up for.
        self._resumed_s = time.monotonic()
        self._cpu_s = time.process_time()

    def consume(self, size_bytes: int) -> None:
        """Wait until the rate limit allows another `size_bytes`, and the worker is within its share of CPU time."""
        super().consume(size_bytes)
        cpu_s = time.process_time()
        if self.has_clients and not self.is_drained:
            due_s = self._resumed_s + (cpu_s - self._cpu_s) / self._allowed_cores
            time.sleep(min(max(0.0, due_s - time.monotonic()), _MAX_PAUSE_S))
        self._resumed_s = time.monotonic()
        self._cpu_s = cpu_s

    def choose_cores(self) -> int:
        """Return how many cores the worker may use. A serving node allows two at most, because clients may arrive."""
        cores = count_usable_cores()
        if self.is_drained:
            return cores
        return min(cores, 1 if self.has_clients else 2)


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
