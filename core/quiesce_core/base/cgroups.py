"""Finds the cgroups of a process, and how many cores they allow it to use. Supports cgroups version 1 and 2."""

from __future__ import annotations

import contextlib
import math
import os
from pathlib import Path

OWN_PROCESS = Path("/proc/self")
# In place of a controller, this selects the hierarchy of version 2, as in /proc/PID/cgroup.
VERSION_2 = ""


def count_usable_cores(process: Path = OWN_PROCESS) -> int:
    """Return how many cores this process can keep busy: those of its CPU affinity, but at most its CPU limit.

    A container sees all cores of its machine. More busy processes than its limit allows finish no sooner. They only
    use up the quota earlier in each period, and the kernel then stops the whole container for the rest of the period.
    The limit is rounded up, as in the JVM. A limit that cannot be read counts as no limit.
    """
    cores = len(os.sched_getaffinity(0))
    for controller, file_names in (("cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]), (VERSION_2, ["cpu.max"])):
        for directory in list_cgroup_ancestors(controller, process):
            # Without a limit, the quota is -1 or `max`, or the file is missing.
            with contextlib.suppress(OSError, ValueError):
                words = [word for name in file_names for word in (directory / name).read_text().split()]
                quota_us, period_us = map(int, words)
                if quota_us > 0:
                    cores = min(cores, math.ceil(quota_us / period_us))
    return cores


def list_cgroup_ancestors(controller: str, process: Path = OWN_PROCESS) -> list[Path]:
    """Return the directory of a process's cgroup, and then those of its ancestors. Empty: none is mounted.

    Args:
        controller: a controller of version 1, such as `cpu`, or `VERSION_2`.
        process: the directory of the process in /proc.
    """
    try:
        # Names of files need not be valid text.
        memberships = os.fsdecode((process / "cgroup").read_bytes())
        mounts = os.fsdecode((process / "mountinfo").read_bytes())
    except OSError:
        return []
    cgroup = _find_membership(memberships, controller)
    if cgroup is None:
        return []
    # proc_pid_mountinfo(5) describes the fields.
    for line in mounts.split("\n"):
        mount, _, file_system = line.partition(" - ")
        if not _is_hierarchy_of(file_system, controller):
            continue
        root, mount_point = mount.split(" ")[3:5]
        # A container may have only a part of the hierarchy mounted, which begins at `root`.
        if cgroup.is_relative_to(root):
            relative_path = cgroup.relative_to(root)
            return [mount_point / path for path in (relative_path, *relative_path.parents)]
    return []


def _find_membership(memberships: str, controller: str) -> Path | None:
    """Return the path in the line `ID:CONTROLLERS:PATH` that has the controller."""
    for line in memberships.split("\n"):
        controllers, _, path = line.partition(":")[2].partition(":")
        if path and controller in controllers.split(","):
            return Path(path)
    return None


def _is_hierarchy_of(file_system: str, controller: str) -> bool:
    """`file_system` is `TYPE SOURCE OPTIONS`. In version 1, the options name the controllers."""
    fields = file_system.split(" ")
    if controller == VERSION_2:
        return fields[0] == "cgroup2"
    return fields[0] == "cgroup" and controller in fields[-1].split(",")
