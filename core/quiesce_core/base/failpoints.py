"""Failpoints: named points at which a test can kill or suspend a process. In production they do nothing.

The `QUIESCE_FAILPOINT` environment variable activates one failpoint:

* `node.drained` kills the process with SIGKILL at that point, to simulate a sudden crash.
* `node.drained:SIGTERM` sends the given signal instead, and continues.
* `node.drained@FILE` creates FILE, and waits up to a minute for it to be removed.

`tests/robustness/crashes` lists the failpoints and tests each of them.
"""

import os
import signal
import time
from pathlib import Path

ENVIRONMENT = "QUIESCE_FAILPOINT"
_MAX_PAUSE_S = 60.0
_point, _, _file = os.environ.get(ENVIRONMENT, "").partition("@")
_point, _, _signal_name = _point.partition(":")


def hit_failpoint(name: str) -> None:
    """Signal or pause this process if the named failpoint is active."""
    global _point  # noqa: PLW0603 — a failpoint triggers only once
    if name != _point:
        return
    _point = ""
    if _file:
        _pause_until_file_removed(Path(_file))
    else:
        os.kill(os.getpid(), signal.Signals[_signal_name or "SIGKILL"])


def _pause_until_file_removed(file: Path) -> None:
    file.touch()
    deadline_s = time.monotonic() + _MAX_PAUSE_S
    while file.exists() and time.monotonic() < deadline_s:
        # This polls, because a test in another process removes the file.
        time.sleep(0.01)
