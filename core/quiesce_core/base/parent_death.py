"""Runs a program that is killed when its parent exits: `python -I -S parent_death.py PARENT-PID PROGRAM ARGUMENT…`.

This is a separate launcher because running code between fork and exec can deadlock in a multithreaded process, such as
one that uses gRPC.
"""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def set_parent_death_signal(signal_number: signal.Signals) -> None:
    """Ask the kernel to send this signal to the calling process when its parent exits."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal_number)


def main() -> None:
    """Set the parent-death signal and exec the program, unless the parent has already exited."""
    parent_pid, *program = sys.argv[1:]
    set_parent_death_signal(signal.SIGKILL)
    # The kernel sends no signal if the parent exited before the call above.
    if os.getppid() == int(parent_pid):
        os.execv(program[0], program)  # noqa: S606


if __name__ == "__main__":
    main()
