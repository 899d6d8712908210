"""Runs a daemon for `quiesce up` as a child process that does not outlive its parent."""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, BinaryIO

from quiesce_core.base import event_log, parent_death

# Without -P, Python searches the current directory first, and a user's `nodes.py` there would hide our package.
QUIESCE_COMMAND = (sys.executable, "-P", "-m", "quiesce_cli")
_TAIL_BYTES = 4096


def _open_log(path: Path) -> BinaryIO:
    """Open a log file for appending. If that fails, for example on a full disk, the command runs without a log."""
    try:
        path.parent.mkdir(exist_ok=True)
        return path.open("ab")
    except OSError as error:
        event_log.warning("could not open a log file", error=error)
        # Writes to this file fail, so the daemon counts its lines as lost.
        return Path(os.devnull).open("rb")


class ChildCommand:
    """A running command. `log_path` receives its output."""

    def __init__(self, process: asyncio.subprocess.Process, log_path: Path) -> None:
        self._process = process
        self._log_path = log_path

    @classmethod
    async def spawn(cls, command: Sequence[str], *, log_path: Path, **popen_options: Any) -> ChildCommand:
        """Start `command` with its output appended to `log_path`. `popen_options` are passed to `subprocess.Popen`.

        Raises:
            OSError: the process cannot be started.
        """
        with _open_log(log_path) as output:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-I", "-S", parent_death.__file__, str(os.getpid())),
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                **popen_options,
            )
        return cls(process, log_path)

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        return await self._process.wait()

    def send_signal(self, signal_number: signal.Signals) -> None:
        """Send a signal, unless the process has already exited."""
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(signal_number)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def read_last_log_line(self) -> str:
        """Return the last non-empty log line, which usually contains the error."""
        try:
            with self._log_path.open("rb") as stream:
                stream.seek(max(self._log_path.stat().st_size - _TAIL_BYTES, 0))
                lines = stream.read(_TAIL_BYTES).decode(errors="replace").splitlines()
        except OSError:
            lines = []
        return next((line.strip() for line in reversed(lines) if line.strip()), "none")
