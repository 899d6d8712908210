"""Finds a process's cgroups and the CPU and memory limits that they impose. Supports cgroup v1 and v2."""

import contextlib
import math
import os
from dataclasses import dataclass
from pathlib import Path

OWN_PROCESS = Path("/proc/self")
# The controller name that selects the cgroup v2 hierarchy. It is empty in /proc/PID/cgroup too.
VERSION_2 = ""


def count_usable_cores(process: Path = OWN_PROCESS) -> int:
    """Return how many cores this process can keep busy: the size of its CPU affinity set, capped by its CPU limit.

    A container sees all of the host's cores, but running more busy processes than its limit allows gains nothing. They
    only exhaust the quota sooner, and the kernel then throttles the whole container for the rest of the period.
    The limit is rounded up, as in the JVM. An unreadable limit is ignored.
    """
    return math.ceil(read_cpu_limit(process))


def read_cpu_limit(process: Path = OWN_PROCESS) -> float:
    """Return the CPU seconds that this process may use per second, such as 0.4 in a small container."""
    cores: float = len(os.sched_getaffinity(0))
    for controller, file_names in (("cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]), (VERSION_2, ["cpu.max"])):
        for directory in list_cgroup_ancestors(controller, process):
            # Without a limit, the quota is -1 or `max`, or the file is missing.
            with contextlib.suppress(OSError, ValueError):
                words = [word for name in file_names for word in (directory / name).read_text().split()]
                quota_us, period_us = map(int, words)
                if quota_us > 0:
                    cores = min(cores, quota_us / period_us)
    return cores


@dataclass(frozen=True, slots=True)
class CgroupMemory:
    """A cgroup's memory limit, and its anonymous memory. The page cache is left out, because the kernel reclaims it."""

    limit_bytes: int
    used_bytes: int


def list_memory_limits(process: Path = OWN_PROCESS) -> list[CgroupMemory]:
    """Return the memory limits of a process's cgroup and its ancestors. An unreadable limit is ignored."""
    limits = []
    for controller, file_name, counter in (
        ("memory", "memory.limit_in_bytes", "total_rss"),
        (VERSION_2, "memory.max", "anon"),
    ):
        for directory in list_cgroup_ancestors(controller, process):
            # Without a limit, the value is `max` or nearly 2**63, or the file is missing.
            with contextlib.suppress(OSError, ValueError):
                limit_bytes = int((directory / file_name).read_text())
                if 0 < limit_bytes < 1 << 62:
                    limits.append(CgroupMemory(limit_bytes, _read_memory_counter(directory, counter)))
    return limits


def is_killed_as_group(process: Path = OWN_PROCESS) -> bool:
    """Return whether the OOM killer ends all processes of this process's cgroup together, as in Kubernetes."""
    for directory in list_cgroup_ancestors(VERSION_2, process):
        with contextlib.suppress(OSError):
            if (directory / "memory.oom.group").read_text().strip() == "1":
                return True
    return False


def _read_memory_counter(directory: Path, name: str) -> int:
    """Return a value from a cgroup's memory.stat, whose lines are `NAME BYTES`, or 0 if it is missing."""
    try:
        counters = dict(line.split() for line in (directory / "memory.stat").read_text().splitlines())
        return int(counters.get(name, 0))
    except OSError, ValueError:
        return 0


def list_cgroup_ancestors(controller: str, process: Path = OWN_PROCESS) -> list[Path]:
    """Return the directories of a process's cgroup and its ancestors, innermost first, or [] if none is mounted.

    Args:
        controller: a cgroup v1 controller such as `cpu`, or `VERSION_2`.
        process: the process's directory in /proc.
    """
    try:
        # These files contain paths, which need not be valid UTF-8.
        memberships = os.fsdecode((process / "cgroup").read_bytes())
        mounts = os.fsdecode((process / "mountinfo").read_bytes())
    except OSError:
        return []
    cgroup = _find_membership(memberships, controller)
    if cgroup is None:
        return []

    # Find where the hierarchy is mounted. See proc_pid_mountinfo(5) for the format.
    for line in mounts.split("\n"):
        mount, _, file_system = line.partition(" - ")
        if not _is_hierarchy_of(file_system, controller):
            continue
        root, mount_point = mount.split(" ")[3:5]
        # A container may mount only the subtree that starts at `root`.
        if cgroup.is_relative_to(root):
            relative_path = cgroup.relative_to(root)
            return [mount_point / path for path in (relative_path, *relative_path.parents)]
    return []


def _find_membership(memberships: str, controller: str) -> Path | None:
    """Return a controller's cgroup path from /proc/PID/cgroup, whose lines are `ID:CONTROLLERS:PATH`."""
    for line in memberships.split("\n"):
        controllers, _, path = line.partition(":")[2].partition(":")
        if path and controller in controllers.split(","):
            return Path(path)
    return None


def _is_hierarchy_of(file_system: str, controller: str) -> bool:
    """Return whether a mount, given as `TYPE SOURCE OPTIONS`, provides a controller. v1 lists them in OPTIONS."""
    fields = file_system.split(" ")
    if controller == VERSION_2:
        return fields[0] == "cgroup2"
    return fields[0] == "cgroup" and controller in fields[-1].split(",")
