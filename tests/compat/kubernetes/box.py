"""Runs commands in a box of lab/box.sh, and reads them from the guides."""

import os
import re
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from dev.harness.paths import ROOT
from dev.harness.waiting import until

_SCRIPT = Path(__file__).parent / "lab" / "box.sh"
# The build of the image takes longest.
_TIMEOUT_S = 3600


class CommandFailed(Exception):
    """The message has the output of the command."""


@dataclass(frozen=True)
class Box:
    """A Debian in namespaces of its own. `name` is `cluster` or `host`."""

    directory: Path
    name: str

    def control(self, *arguments: str) -> str:
        """Call box.sh, and return its standard output. Raises CommandFailed."""
        sudo = ["sudo", "--non-interactive"] if os.geteuid() else []
        command = [*sudo, str(_SCRIPT), str(self.directory), self.name, *arguments]
        print(time.strftime("%X"), "$", arguments[-1], flush=True)
        process = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=_TIMEOUT_S
        )
        print(process.stdout[-2000:] + process.stderr[-2000:], flush=True)
        if process.returncode:
            raise CommandFailed(process.stdout + process.stderr)
        return process.stdout

    def run(self, script: str) -> str:
        """Run shell commands up to the first failure, and return their standard output. Raises CommandFailed."""
        return self.control("run", "timeout", "20m", "bash", "-euo", "pipefail", "-c", script)

    def succeeds(self, script: str) -> bool:
        try:
            self.run(script)
        except CommandFailed:
            return False
        return True

    def wait_for(self, script: str) -> None:
        """Repeat shell commands until they succeed."""
        until(lambda: self.succeeds(script), 150, script, every_s=2)


def read_commands(page: str, heading: str) -> list[str]:
    """Return the shell blocks between a heading of a guide and the next heading."""
    sections = re.split(r"(?m)^#{2,} ", (ROOT / "docs" / "guide" / page).read_text())
    [section] = [section for section in sections if section.startswith(f"{heading}\n")]
    return re.findall(r"(?ms)^```sh\n(.*?)^```$", section)
