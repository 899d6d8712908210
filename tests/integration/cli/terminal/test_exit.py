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
    time.sleep(3600)

cli.run = run
main()
"""
# The first signal has the effect of one that arrives just before the sleep begins: it is noted, but wakes nobody.
_EARLY_SIGNAL = """
import _thread, signal, time

def note_signal(*_, send=signal.pthread_kill):
    signal.pthread_kill = send
    time.sleep(0.2)
    _thread.interrupt_main()

signal.pthread_kill = note_signal
"""
# -E ignores PYTHONUNBUFFERED, so that the output needs a flush.
_PYTHON = (sys.executable, "-E", "-c")


@pytest.mark.parametrize("code", [0, 3])
def test_finalization_cannot_change_the_exit_code(code: int) -> None:
    command = [*_PYTHON, _CRASHING_FINALIZATION + _COMMAND, str(code)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == code, result.stderr
    assert result.stdout.split() == ["command", "thread", "cleanup"]


@pytest.mark.parametrize("prelude", ["", _EARLY_SIGNAL], ids=["plain", "early-signal"])
def test_ctrl_c_that_hits_a_finalizer_ends_a_command_without_a_client(prelude: str) -> None:
    command = [*_PYTHON, prelude + _INTERRUPTED_FINALIZER]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (result.returncode, result.stderr) == (130, "")


def test_lost_output_is_a_failure() -> None:
    with Path("/dev/full").open("w") as full_disk:
        result = subprocess.run([*_PYTHON, _COMMAND, "0"], stdout=full_disk, stderr=subprocess.PIPE, check=False)
    assert result.returncode != 0
    assert b"No space left" in result.stderr
