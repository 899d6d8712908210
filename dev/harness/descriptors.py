"""File descriptors that refer to a process, and those that it holds."""

import ctypes
import os
from contextlib import suppress
from pathlib import Path

# pidfd_open(2) has this number on x86-64 and ARM.
_PIDFD_OPEN = 434


def open_pidfd(pid: int) -> int:
    """Like `os.pidfd_open`, which is missing from builds of Python for old kernels, such as conda's."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def read_descriptors(pid: int) -> dict[int, Path]:
    """Return what each descriptor of a process refers to. The process may close them, or end, meanwhile."""
    targets = {}
    with suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                targets[int(link.name)] = link.readlink()
    return targets
