"""Runs a program on a pseudo-terminal, and types as a person does: only after the program has asked."""

import os
import select
import subprocess
import termios
import time
from collections.abc import Mapping, Sequence

from dev.harness.paths import ROOT

ANSWERS_WITHIN_S = 60
_CURSOR_QUERY = b"\x1b[6n"
_CURSOR_ANSWER = "\x1b[1;1R"


class PseudoTerminal:
    """The controlling terminal of `process`.

    Each wait consumes the output up to its text, and keeps the rest. So the result does not depend on how the output is
    split into reads, and one prompt never satisfies two waits.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        self._primary, self._secondary = os.openpty()
        self._unread = b""
        termios.tcsetwinsize(self._secondary, (50, 300))
        # The first terminal that the leader of a new session opens becomes /dev/tty.
        attach = ["sh", "-c", 'exec "$@" <>"$0" >&0 2>&0', os.ttyname(self._secondary)]
        self.process = subprocess.Popen([*attach, *command], cwd=ROOT, env=environment, start_new_session=True)

    def type(self, text: str) -> None:
        """Press keys. Wait for the prompt first: before it, the kernel echoes and edits the line, not the program."""
        os.write(self._primary, text.encode())

    def shows(self, text: str, within_s: float) -> bool:
        """Return whether a text appears in time. This consumes nothing."""
        deadline = time.monotonic() + within_s
        while text.encode() not in self._unread and time.monotonic() < deadline:
            if select.select([self._primary], [], [], 0.1)[0]:
                self._unread += os.read(self._primary, 65536)
            self.type(_CURSOR_ANSWER * self._unread.count(_CURSOR_QUERY))
            self._unread = self._unread.replace(_CURSOR_QUERY, b"")
        return text.encode() in self._unread

    def expect(self, text: str) -> str:
        """Wait for a text, and return the output up to its end."""
        assert self.shows(text, ANSWERS_WITHIN_S), f"{text!r} did not come: {self._unread!r}"
        before, _, self._unread = self._unread.partition(text.encode())
        return before.decode(errors="replace") + text

    def close(self) -> None:
        """Kill the program."""
        self.process.kill()
        self.process.wait()
        os.close(self._primary)
        os.close(self._secondary)
