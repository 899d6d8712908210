"""Keeps a child process that runs out of memory from taking its daemon along.

Children share their daemon's cgroup. If the cgroup reaches its limit, Kubernetes kills all of its processes together,
so a child's own limit must be reached first. Elsewhere the kernel kills one process, which must be a child.
"""

import contextlib
import resource
import sys
from pathlib import Path

from quiesce.limits import MEBIBYTE
from quiesce_core.base.cgroups import OWN_PROCESS, count_usable_cores, list_memory_limits

_MAX_OOM_SCORE = 1000
# A child's limit also counts reserved memory, such as the stacks of its threads, so a lower one would stop small jobs.
_MIN_BUDGET_BYTES = 1_024 * MEBIBYTE
# The estimate in docs/limits.md.
_RESTORE_PROCESS_BYTES = 450 * MEBIBYTE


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
