"""Keeps a child process that runs out of memory from taking its daemon along.

Children share their daemon's cgroup. Each has a limit of its own, at which it fails with MemoryError. These limits also
count reserved memory, so they are generous, and several children together can still fill the cgroup. The kernel then
kills a child, because children have the highest OOM score. In Kubernetes it would kill the daemon too, so there the
daemon must act first (`MemoryGuard`).
"""

import asyncio
import contextlib
import math
import resource
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

from quiesce.durations import SLOW_POLL_S
from quiesce.limits import MEBIBYTE
from quiesce_core.base.cgroups import OWN_PROCESS, count_usable_cores, is_killed_as_group, list_memory_limits

_MAX_OOM_SCORE = 1000
# A child's limit also counts reserved memory, such as the stacks of its threads, so a lower one would stop small jobs.
_MIN_BUDGET_BYTES = 1_024 * MEBIBYTE
# The estimate in docs/limits.md.
_RESTORE_PROCESS_BYTES = 450 * MEBIBYTE
# The guard looks more often as the free memory shrinks, assuming that it is used up at this rate, as earlyoom does.
_MAX_GROWTH_BYTES_PER_S = 4_096 * MEBIBYTE
_MIN_GUARD_PAUSE_S = 0.02


def compute_child_budget(process: Path = OWN_PROCESS) -> int:
    """Return how many bytes a new child may use, or `sys.maxsize` if no cgroup limits this process.

    The budget is the free memory, less an eighth of the limit into which the other processes can grow. A quarter of
    the limit always remains for them.
    """
    budget_bytes = sys.maxsize
    for memory in list_memory_limits(process):
        spare_bytes = memory.limit_bytes - memory.used_bytes - memory.limit_bytes // 8
        budget_bytes = min(budget_bytes, max(spare_bytes, _MIN_BUDGET_BYTES), memory.limit_bytes * 3 // 4)
    return budget_bytes


def count_affordable_workers(maximum: int) -> int:
    """Return how many restore workers, from 1 to `maximum`, the cores and the memory of this process's cgroup allow."""
    # The process that owns the workers needs as much memory as one of them.
    affordable = compute_child_budget() // _RESTORE_PROCESS_BYTES - 1
    return max(1, min(maximum, count_usable_cores(), affordable))


def cap_at_own_limit(size_bytes: int) -> int:
    """Return `size_bytes`, or this process's memory limit if that is lower."""
    limit_bytes = resource.getrlimit(resource.RLIMIT_DATA)[1]
    return size_bytes if limit_bytes == resource.RLIM_INFINITY else min(size_bytes, limit_bytes)


def limit_own_memory(limit_bytes: int) -> None:
    """Make allocations beyond `limit_bytes` raise MemoryError, unless a lower limit is already in place."""
    limit_bytes = cap_at_own_limit(limit_bytes)
    resource.setrlimit(resource.RLIMIT_DATA, (limit_bytes, limit_bytes))


def raise_own_oom_score() -> None:
    """Make the OOM killer choose this process before its daemon, whose score it has inherited."""
    # Raising the score needs no privilege, but some sandboxes do not have the file.
    with contextlib.suppress(OSError):
        (OWN_PROCESS / "oom_score_adj").write_text(str(_MAX_OOM_SCORE))


def is_daemon_exposed(process: Path = OWN_PROCESS) -> bool:
    """Return whether the OOM killer may end this process although a child of it is running.

    Without a group kill, Kubernetes still gives most containers nearly the highest score, so the largest process dies.
    """
    try:
        return is_killed_as_group(process) or int((process / "oom_score_adj").read_text()) > 0
    except OSError:
        return False


class MemoryGuard:
    """Chooses the largest child as the victim when less than a sixteenth of the cgroup's memory is free."""

    def __init__(self) -> None:
        self._pids: set[int] = set()
        self._has_victim = False

    async def watch_child(self, pid: int, kill: Callable[[], Awaitable[None]]) -> None:
        """Call `kill` if this child becomes the victim. Cancel the call when the child has ended.

        `kill` must wait until the child's memory is free, because the next victim can be chosen once it returns.
        """
        self._pids.add(pid)
        try:
            while (spare_bytes := _compute_spare_bytes()) > 0 or pid != self._choose_victim():  # noqa: ASYNC110
                # This polls, because a cgroup reports only that its limit was reached, which is too late.
                await asyncio.sleep(min(max(spare_bytes / _MAX_GROWTH_BYTES_PER_S, _MIN_GUARD_PAUSE_S), SLOW_POLL_S))
            self._has_victim = True
            try:
                await kill()
            finally:
                self._has_victim = False
        finally:
            self._pids.discard(pid)

    def _choose_victim(self) -> int | None:
        return None if self._has_victim else max(self._pids, key=_count_private_pages)


def _compute_spare_bytes() -> float:
    limits = list_memory_limits(OWN_PROCESS)
    return min((memory.limit_bytes * 15 // 16 - memory.used_bytes for memory in limits), default=math.inf)


def _count_private_pages(pid: int) -> int:
    """Return the anonymous resident pages of a process and its descendants, or 0 if it has ended."""
    process = Path(f"/proc/{pid}")
    try:
        _, resident, shared = map(int, (process / "statm").read_text().split()[:3])
        children = [int(word) for path in process.glob("task/*/children") for word in path.read_text().split()]
    except OSError:
        return 0
    return resident - shared + sum(map(_count_private_pages, children))
