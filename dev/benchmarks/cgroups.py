"""Gives processes a CPU limit and a disk limit, as a container runtime does. Supports cgroups version 1 and 2.

This module writes only to the cgroups that it has created. It never enables a controller in a parent, and never moves
a process back to one. It follows the kernel's Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/.
"""

import contextlib
import errno
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from dev.benchmarks.memory_use import list_descendants
from quiesce_core.base.cgroups import OWN_PROCESS, VERSION_2, list_cgroup_ancestors

# The default of Linux and of Kubernetes. A cgroup that has used up its quota is stopped until the period ends.
CPU_PERIOD_US = 100_000
# The number is the process id of the creator. It tells a later run whether the cgroup is still in use.
_NAME_PATTERN = re.compile(r"quiesce-benchmark-(\d+)-\w+")
_VERSION_1_NAMES = {"cpu": "cpu", "io": "blkio"}
_REMOVAL_TIMEOUT_S = 10.0
_BLOCK_DEVICES = Path("/sys/dev/block")
# The loop ends by itself if its parent is killed.
_BUSY_LOOP = """
import os, sys
while os.getppid() == int(sys.argv[1]):
    for _ in range(1_000_000):
        pass
"""


class LimitsUnavailable(Exception):
    """This machine cannot limit a process. The message says what is missing."""


@dataclass(frozen=True, slots=True)
class Limits:
    """What a process and its children may use together. None: no limit."""

    cores: float | None = None
    read_bytes_per_s: int | None = None


@dataclass(frozen=True, slots=True)
class Cgroup:
    """The directory of a cgroup, and the version of its hierarchy."""

    directory: Path
    version: int


@dataclass(frozen=True, slots=True)
class Container:
    """The cgroups of one server. In version 2, `cpu` and `io` are the same cgroup."""

    cpu: Cgroup
    io: Cgroup
    # The disk whose reads are limited, as MAJOR:MINOR.
    disk: str

    def add_process(self, pid: int) -> None:
        """Move a process into the container, with its threads and its descendants. Its later children start there."""
        for cgroup in {self.cpu, self.io}:
            # A node's workers are children of its fork server.
            for member in (pid, *(descendant for descendant, _ in list_descendants(pid))):
                _write_setting(cgroup, "cgroup.procs", str(member))

    def set_limits(self, limits: Limits) -> None:
        """Replace the limits.

        Raises:
            LimitsUnavailable: the kernel does not support one of the limits.
        """
        quota_us = round(limits.cores * CPU_PERIOD_US) if limits.cores else None
        if self.cpu.version == 1:
            _write_setting(self.cpu, "cpu.cfs_period_us", str(CPU_PERIOD_US))
            _write_setting(self.cpu, "cpu.cfs_quota_us", str(quota_us or -1))
        else:
            _write_setting(self.cpu, "cpu.max", f"{quota_us or 'max'} {CPU_PERIOD_US}")
        if self.io.version == 1:
            _write_setting(self.io, "blkio.throttle.read_bps_device", f"{self.disk} {limits.read_bytes_per_s or 0}")
        else:
            _write_setting(self.io, "io.max", f"{self.disk} rbps={limits.read_bytes_per_s or 'max'}")

    def yield_cpu(self) -> None:
        """Run the container only on cores that no other cgroup needs. Raises LimitsUnavailable before Linux 5.15."""
        _write_setting(self.cpu, "cpu.idle", "1")


@contextlib.contextmanager
def create_container(name: str, disk: str) -> Iterator[Container]:
    """Yield a new container without limits. After the block, kill the processes in it, and remove it.

    A run that was killed has left its containers behind. They are removed first, with their processes.

    Raises:
        LimitsUnavailable: a controller, a right, or a feature of the kernel is missing.
    """
    parents = find_parents()
    with contextlib.ExitStack() as cleanup:
        children = {}
        for parent in set(parents.values()):
            _remove_abandoned_cgroups(parent.directory)
            directory = parent.directory / f"quiesce-benchmark-{os.getpid()}-{name}"
            # Registered first, so that Ctrl-C cannot come between the creation and the registration.
            cleanup.callback(_remove_cgroup, directory)
            try:
                directory.mkdir()
            except OSError as error:
                raise LimitsUnavailable(
                    f"Cannot create a cgroup in {parent.directory}: {error.strerror}. "
                    "Run as root, on a machine where the cgroup file system is writable."
                ) from error
            children[parent] = Cgroup(directory, parent.version)
        container = Container(children[parents["cpu"]], children[parents["io"]], disk)
        # If the kernel lacks a limit, the benchmark must fail now, and not after it has loaded its data.
        container.set_limits(Limits())
        yield container


@contextlib.contextmanager
def keep_cores_awake(disk: str) -> Iterator[None]:
    """During the block, run a busy loop on each core whenever nothing else needs that core.

    A virtual machine returns an idle core to its host, which may take milliseconds to give it back. A request wakes
    about ten threads, so the host's other guests would determine its latency. Raises LimitsUnavailable.
    """
    with contextlib.ExitStack() as cleanup:
        container = cleanup.enter_context(create_container("awake", disk))
        container.yield_cpu()
        for core in os.sched_getaffinity(0):
            loop = cleanup.enter_context(subprocess.Popen([sys.executable, "-c", _BUSY_LOOP, str(os.getpid())]))
            cleanup.callback(loop.kill)
            container.add_process(loop.pid)
            os.sched_setaffinity(loop.pid, {core})
        yield


def find_parents(process: Path = OWN_PROCESS) -> dict[str, Cgroup]:
    """Return the cgroups whose children have the controllers `cpu` and `io`, as near to a process as possible.

    Raises:
        LimitsUnavailable: a controller is not mounted, or not enabled.
    """
    parents = {}
    for controller, version_1_name in _VERSION_1_NAMES.items():
        if ancestors := list_cgroup_ancestors(version_1_name, process):
            parents[controller] = Cgroup(ancestors[0], version=1)
    if missing := [controller for controller in _VERSION_1_NAMES if controller not in parents]:
        # A process can be in only one cgroup of version 2, so one parent must have all remaining controllers.
        parents |= dict.fromkeys(missing, _find_version_2_parent(process, missing))
    return parents


def _find_version_2_parent(process: Path, controllers: list[str]) -> Cgroup:
    """A cgroup with processes cannot have children with controllers, so the result is usually above the process."""
    names = " and ".join(f"`{controller}`" for controller in controllers)
    ancestors = list_cgroup_ancestors(VERSION_2, process)
    if not ancestors:
        raise LimitsUnavailable(f"No mounted cgroup hierarchy has {names}. The limits need Linux with cgroups 1 or 2.")
    for directory in ancestors:
        if set(controllers) <= set((directory / "cgroup.subtree_control").read_text().split()):
            return Cgroup(directory, version=2)
    raise LimitsUnavailable(
        f"Neither {ancestors[0]} nor a cgroup above it lists {names} in cgroup.subtree_control, and the benchmark "
        "changes only its own cgroups. With systemd, put this before the command: "
        "systemd-run --scope --property CPUWeight=100 --property IOWeight=100"
    )


def find_disk(directory: Path) -> str:
    """Return MAJOR:MINOR of the disk that stores a directory. Linux limits whole disks, not partitions.

    Raises:
        LimitsUnavailable: the file system has no single block device, as with tmpfs, overlayfs and Btrfs.
    """
    number = directory.stat().st_dev
    device = _BLOCK_DEVICES / f"{os.major(number)}:{os.minor(number)}"
    if not device.exists():
        raise LimitsUnavailable(
            f"{directory} is not on a block device, so its reads cannot be limited. "
            "Choose a directory on ext4 or XFS with --directory."
        )
    if (device / "partition").exists():
        device = device.resolve().parent
    return (device / "dev").read_text().strip()


def _write_setting(cgroup: Cgroup, name: str, value: str) -> None:
    path = cgroup.directory / name
    if not path.exists():
        raise LimitsUnavailable(
            f"{path} does not exist. The kernel needs CONFIG_CFS_BANDWIDTH and CONFIG_BLK_DEV_THROTTLING."
        )
    try:
        path.write_text(value)
    except OSError as error:
        raise LimitsUnavailable(f"Cannot write `{value}` to {path}: {error.strerror}.") from error


def _remove_abandoned_cgroups(parent: Path) -> None:
    for directory in parent.iterdir():
        match = _NAME_PATTERN.fullmatch(directory.name)
        if match and not Path("/proc", match[1]).exists():
            _remove_cgroup(directory)


def _remove_cgroup(directory: Path) -> None:
    """Kill the processes of a cgroup, and remove it. It may not exist, or another run may remove it meanwhile."""
    deadline_s = time.monotonic() + _REMOVAL_TIMEOUT_S
    while directory.exists():
        try:
            for pid in map(int, (directory / "cgroup.procs").read_text().split()):
                # 0 stands for a process in another PID namespace. To `kill`, it would mean our own process group.
                if pid:
                    os.kill(pid, signal.SIGKILL)
            directory.rmdir()
        except OSError as error:
            is_transient = error.errno in (errno.EBUSY, errno.ESRCH, errno.ENOENT, errno.ENODEV)
            if not is_transient or time.monotonic() > deadline_s:
                raise LimitsUnavailable(f"Cannot remove the cgroup {directory}: {error.strerror}.") from error
            time.sleep(0.02)
