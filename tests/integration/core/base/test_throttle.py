"""The throttle with the real clock."""

import subprocess
import sys

from dev.harness.paths import ROOT

# `interrupt_main` marks the signal as received, but wakes no thread. The same happens if it arrives just before a wait.
_WAIT_AN_HOUR = """
import _thread, signal, sys, threading
from quiesce_core.base.throttle import Throttle

signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
threading.Timer(0.1, _thread.interrupt_main, [signal.SIGTERM]).start()
Throttle(1).consume(3_600)
"""


def test_signal_just_before_a_wait_interrupts_the_throttle() -> None:
    # It needs a process of its own, because other tests change the handlers of signals.
    assert subprocess.run([sys.executable, "-c", _WAIT_AN_HOUR], cwd=ROOT, timeout=60, check=False).returncode == 7
