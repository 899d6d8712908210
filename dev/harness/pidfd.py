"""File descriptors that refer to processes."""

import ctypes
import os

# pidfd_open(2) has this number on x86-64 and ARM.
_PIDFD_OPEN = 434


def open_pidfd(pid: int) -> int:
    """Like `os.pidfd_open`, which is missing from builds of Python for old kernels, such as conda's."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
