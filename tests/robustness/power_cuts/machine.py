"""File systems on loop devices, and the power cut that they share with all processes of a test.

A cut shuts each file system down without writing its page cache, as xfstests does. It tears no sectors, and the disks
have no volatile cache of their own.
"""

import contextlib
import ctypes
import fcntl
import os
import shutil
import signal
import struct
import subprocess
import uuid
from collections import defaultdict
from pathlib import Path

from dev.harness.waiting import until

_CLONE_NEWNS = 0x20000
_FS_IOC_SHUTDOWN = 0x8004587D
_SHUTDOWN_LOGFLUSH = 1
_SHUTDOWN_NOLOGFLUSH = 2
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
# The images are sparse.
_DISK_BYTES = 1 << 30
_MKFS_OPTIONS = {"ext4": ("-qF", "-b4096", "-Elazy_journal_init=1,nodiscard"), "xfs": ("-qfK",)}
# With these options, ext4 no longer helps programs that forget an fsync.
_MOUNT_OPTIONS = {"ext4": "loop,noinit_itable,data=writeback,noauto_da_alloc,commit=600", "xfs": "loop"}


def enter_mount_namespace() -> None:
    """Make later mounts private, so that they and their loop devices disappear even if this process is killed.

    Threads that are already running do not see these mounts. Raises OSError without root.
    """
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS):
        raise OSError(f"unshare: {os.strerror(ctypes.get_errno())}")
    _run_tool("mount", "--make-rprivate", "/")


def _run_tool(*command: str | Path) -> None:
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    if result.returncode:
        raise OSError(f"{command[0]}: {result.stderr.strip()}")


class _Disk:
    def __init__(self, path: Path, image: Path, file_system: str) -> None:
        self.path = path
        self._image = image
        self._file_system = file_system
        self._is_mounted = False
        path.mkdir(parents=True, exist_ok=True)
        with image.open("wb") as file:
            file.truncate(_DISK_BYTES)
        _run_tool(f"mkfs.{file_system}", *_MKFS_OPTIONS[file_system], image)

    def mount(self) -> None:
        # `mount` lets the kernel free the loop device when the file system is unmounted.
        _run_tool("mount", "-t", self._file_system, "-o", _MOUNT_OPTIONS[self._file_system], self._image, self.path)
        self._is_mounted = True

    def shut_down(self, flag: int) -> None:
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _FS_IOC_SHUTDOWN, struct.pack("I", flag))
        finally:
            os.close(descriptor)

    def unmount(self) -> None:
        def try_unmount() -> bool:
            # The file system is busy until the killed processes have closed their files.
            with contextlib.suppress(OSError):
                _run_tool("umount", self.path)
                self._is_mounted = False
            return not self._is_mounted

        until(try_unmount, description=f"{self.path} can be unmounted")


class Machine:
    """Disks, and all processes that descend from the launcher. `directory` is a place for the images of the disks."""

    def __init__(self, directory: Path, file_system: str, launcher_pid: int) -> None:
        self._directory = directory
        self._file_system = file_system
        self._launcher_pid = launcher_pid
        self._disks: list[_Disk] = []
        with contextlib.ExitStack() as cleanup:
            _run_tool("mount", "-t", "tmpfs", "tmpfs", directory)
            cleanup.callback(_run_tool, "umount", "--lazy", directory)
            _run_tool("mount", "--bind", self._write_boot_id(), _BOOT_ID)
            cleanup.callback(_run_tool, "umount", "--lazy", _BOOT_ID)
            self._cleanup = cleanup.pop_all()

    def add_disk(self, path: Path) -> Path:
        """Mount an empty file system. Give each writer its own, or one's fsync would also save the other's changes."""
        disk = _Disk(path, self._directory / f"disk-{len(self._disks)}.img", self._file_system)
        disk.mount()
        self._cleanup.callback(disk.unmount)
        self._disks.append(disk)
        return path

    def erase_disks(self) -> None:
        """Delete everything that was written to the disks."""
        for disk in self._disks:
            for path in disk.path.iterdir():
                if path.is_file():
                    path.unlink()
                elif path.name != "lost+found":
                    shutil.rmtree(path)

    def sync_disks(self) -> None:
        _run_tool("sync", "--file-system", *(disk.path for disk in self._disks))

    def cut_power(self, *, commit_journal: bool = False) -> None:
        """End all processes, lose what they have not synced, and mount the disks again.

        With `commit_journal`, unsynced names survive, but unsynced contents do not. That is the state a few seconds
        after a write.
        """
        # A process must neither see the errors of its disk, nor close its files, which may start to write them.
        pids = self._stop_processes()
        try:
            for disk in self._disks:
                disk.shut_down(_SHUTDOWN_LOGFLUSH if commit_journal else _SHUTDOWN_NOLOGFLUSH)
        finally:
            _send_signal(pids, signal.SIGKILL)
        self._write_boot_id()
        for disk in self._disks:
            disk.unmount()
            disk.mount()

    def close(self) -> None:
        with self._cleanup:
            _send_signal(self._stop_processes(), signal.SIGKILL)

    def _write_boot_id(self) -> Path:
        # A node trusts its unsynced checkpoints only as long as the boot id stays the same.
        path = self._directory / "boot_id"
        path.write_text(f"{uuid.uuid4()}\n")
        return path

    def _stop_processes(self) -> set[int]:
        stopped: set[int] = set()
        while running := _list_descendants(self._launcher_pid) - stopped:
            _send_signal(running, signal.SIGSTOP)
            stopped |= running
        return stopped


def _list_descendants(ancestor: int) -> set[int]:
    children = defaultdict(list)
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            _state, parent, *_ = (process / "stat").read_bytes().rpartition(b")")[2].split()
            children[int(parent)].append(int(process.name))
    descendants: set[int] = set()
    pending = children[ancestor]
    while pending:
        pid = pending.pop()
        descendants.add(pid)
        pending += children[pid]
    return descendants


def _send_signal(pids: set[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
