"""Runs a program that is killed when its parent ends: `python -I -S parent_death.py PARENT-PID PROGRAM ARGUMENT…`.

This is a separate program, because code between fork and exec can hang in a process with threads, such as those of
gRPC.
"""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def set_parent_death_signal(signal_number: signal.Signals) -> None:
    """Have the system send this signal to the calling process when its parent ends."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal_number)


def main() -> None:
    """Bind this process to its parent, then become the program. Exit at once if the parent has already ended."""
    parent_pid, *program = sys.argv[1:]
    set_parent_death_signal(signal.SIGKILL)
    # The parent may have ended before the call above.
    if os.getppid() == int(parent_pid):
        os.execv(program[0], program)  # noqa: S606


if __name__ == "__main__":
    main()
