"""The process ends with the exit code of its command, after all output and cleanup."""

import subprocess
import sys
from pathlib import Path

import pytest

# The race of a daemon thread with the finalization is too rare for a test. Here, each finalization crashes.
_CRASHING_FINALIZATION = """
import os, signal

class Crash:
    def __del__(self, kill=os.kill, pid=os.getpid(), number=signal.SIGKILL):
        kill(pid, number)

os.crash = Crash()
"""
_COMMAND = """
import atexit, sys, threading
from quiesce_cli.__main__ import main
from quiesce_cli.terminal import main as cli

def run():
    print("command")
    threading.Timer(0.1, print, ["thread"]).start()
    atexit.register(print, "cleanup")
    return int(sys.argv[1])

cli.run = run
main()
"""
_INTERRUPTED_FINALIZER = """
import time
from quiesce_cli.__main__ import main
from quiesce_cli.terminal import main as cli

class Interrupted:
    def __del__(self):
        raise KeyboardInterrupt

def run():
    Interrupted()
    # A signal that arrives just before a sleep begins does not end that sleep.
    for _ in range(300):
        time.sleep(0.1)
    return 0

cli.run = run
main()
"""
# -E ignores PYTHONUNBUFFERED, so that the output needs a flush.
_PYTHON = (sys.executable, "-E", "-c")


@pytest.mark.parametrize("code", [0, 3])
def test_finalization_cannot_change_the_exit_code(code: int) -> None:
    command = [*_PYTHON, _CRASHING_FINALIZATION + _COMMAND, str(code)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == code, result.stderr
    assert result.stdout.split() == ["command", "thread", "cleanup"]


def test_ctrl_c_that_hits_a_finalizer_ends_a_command_without_a_client() -> None:
    result = subprocess.run([*_PYTHON, _INTERRUPTED_FINALIZER], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (130, "")


def test_lost_output_is_a_failure() -> None:
    with Path("/dev/full").open("w") as full_disk:
        result = subprocess.run([*_PYTHON, _COMMAND, "0"], stdout=full_disk, stderr=subprocess.PIPE, check=False)
    assert result.returncode != 0
    assert b"No space left" in result.stderr
