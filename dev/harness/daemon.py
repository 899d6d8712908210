"""One daemon process that a test may kill, stop and start again; none outlives the test."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

from dev.harness.launcher import Forked, Launcher
from dev.harness.paths import ROOT
from dev.harness.waiting import until
from quiesce.errors import QuiesceError, list_error_classes

# Run by the child itself, not as preexec_fn: gRPC's threads in this process do not go with code between fork and exec.
_QUIESCE = """
import ctypes, runpy, signal, sys
if sys.platform == "linux":
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG
sys.argv[0] = "quiesce"
runpy.run_module("quiesce_cli", run_name="__main__")
"""


# By default each node would occupy 512 MiB.
SMALL_BALLAST = {"QUIESCE_NODE_DISK_BALLAST": "64KiB"}


class Daemon:
    """`quiesce ARGUMENTS` in the background, its output in a file.

    `through` is a command that becomes the one that follows it: `nsenter`, which puts it into a namespace.
    Without `environment`, the process has the environment that this process has at its start. `directory` is where it
    runs; with the `python` of another build, it has the code in this directory. `program` is a command that runs
    instead of `quiesce`, such as a start script.
    """

    # Set by the scenario tests: their daemons start in a fraction of the time.
    launcher: ClassVar[Launcher | None] = None

    def __init__(
        self,
        arguments: Sequence[str],
        log: Path,
        *,
        through: Sequence[str] = (),
        directory: Path = ROOT,
        environment: Mapping[str, str] | None = None,
        python: str = sys.executable,
        program: Sequence[str] = (),
    ) -> None:
        self.arguments = list(arguments)
        self.log = log
        self._directory = directory
        self.environment = environment
        self._program = list(program or (python, "-c", _QUIESCE))
        self._through = list(through)
        self._is_plain = not through and not program and python == sys.executable
        self._process: subprocess.Popen[bytes] | Forked | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None, "not started"
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        return None if self._process is None else self._process.poll()

    def add_startup_code(self, code: str, directory: Path) -> None:
        """Run Python `code` in the daemon at every start, replacing any earlier code. It is stored in `directory`."""
        directory.mkdir(exist_ok=True)
        (directory / "sitecustomize.py").write_text(code)
        # Keep the inherited path, or the daemon would not load the copy of the project that contains a mutant.
        search_path = os.pathsep.join(filter(None, (str(directory), os.environ.get("PYTHONPATH"))))
        self._through += ["env", f"PYTHONPATH={search_path}"]
        self._is_plain = False

    def start(self) -> None:
        """Start, or start again."""
        assert not self.running, "still running"
        self.log.parent.mkdir(parents=True, exist_ok=True)
        environment = {**SMALL_BALLAST, **(os.environ if self.environment is None else self.environment)}
        with self.log.open("ab") as log:
            if self.launcher and self._is_plain and self.launcher.can_start(environment):
                self._process = self.launcher.start(self.arguments, environment, log, log, directory=self._directory)
                return
            self._process = subprocess.Popen(
                [*self._through, *self._program, *self.arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self._directory,
                env=environment,
            )

    @property
    def failure(self) -> type[QuiesceError] | None:
        """The error that it ended with."""
        return named_error(self.tail(), self.exit_code)

    def kill(self) -> None:
        """Kill -9, and wait until it is gone."""
        if self.running:
            os.kill(self.pid, signal.SIGCONT)
            os.kill(self.pid, signal.SIGKILL)
            self.wait(10)

    def pause(self) -> None:
        """Stop it in its tracks: it keeps its sockets and answers nothing."""
        os.kill(self.pid, signal.SIGSTOP)

    @property
    def is_paused(self) -> bool:
        """Whether `pause` has taken effect. The threads of a process stop one by one."""
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            stats = [path.read_text() for path in Path(f"/proc/{self.pid}/task").glob("*/stat")]
            return {stat.rpartition(")")[2].split()[0] for stat in stats} == {"T"}
        return False

    def find_children(self, text: str) -> list[int]:
        """Return the ids of its children whose titles contain `text`, such as the name of a `ChildProgram`."""
        return list(_find_descendants(self.pid, text))

    def resume(self) -> None:
        os.kill(self.pid, signal.SIGCONT)

    def stop(self, timeout_s: float = 60) -> int | None:
        """Ask it to end, and return its exit code; kill it if it does not. None where it was never started."""
        if self.running:
            os.kill(self.pid, signal.SIGCONT)
            os.kill(self.pid, signal.SIGTERM)
            try:
                self.wait(timeout_s)
            except subprocess.TimeoutExpired:
                self.kill()
        return self.exit_code

    def wait(self, timeout_s: float) -> int:
        assert self._process is not None, "not started"
        return self._process.wait(timeout_s)

    def wait_for_failure(self) -> type[QuiesceError] | None:
        """Wait until it ends by itself, and return its error."""
        self.wait(60)
        return self.failure

    def wait_for_result(self) -> dict[str, Any]:
        """Wait until a command with `--output json` has printed its result, as `quiesce up` does when it serves."""

        def find_result() -> dict[str, Any]:
            assert self.running, self.tail()
            # The last line may be incomplete.
            messages = (json.loads(line) for line in self.log.read_text().split("\n")[:-1] if line.startswith("{"))
            return next((message for message in messages if message.get("type") == "result"), {})

        return until(find_result, 60, f"quiesce {self.arguments[0]} prints its result")

    def tail(self, lines: int = 20) -> str:
        """Return the end of its output, for messages of tests."""
        text = self.log.read_text(errors="replace") if self.log.exists() else ""
        return "\n".join(text.splitlines()[-lines:])


def _find_descendants(pid: int, text: str) -> Iterator[int]:
    """Yield the matching processes below `pid`, without their own descendants. Any process may end meanwhile."""
    children: list[int] = []
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                children += map(int, (thread / "children").read_text().split())
    for child in children:
        with contextlib.suppress(OSError):
            if text.encode() in Path(f"/proc/{child}/cmdline").read_bytes():
                yield child
            else:
                yield from _find_descendants(child, text)


_NAME = re.compile(r'^quiesce: (\w+): |"reason":"(\w+)"', re.MULTILINE)


def named_error(text: str, code: int | None) -> type[QuiesceError] | None:
    """Return the last error that a process has printed, if the process ended with its exit code."""
    names = [max(found) for found in _NAME.findall(text)]
    return next(
        (e for e in list_error_classes() if names and names[-1] in (e.name, e.reason) and code == e.exit_code),
        None,
    )
