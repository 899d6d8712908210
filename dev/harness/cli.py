"""The `quiesce` command as a user runs it."""

import os
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from dev.harness.daemon import SMALL_BALLAST, Daemon, named_error
from dev.harness.launcher import Forked
from dev.harness.paths import ROOT
from dev.harness.waiting import PATIENCE
from quiesce.errors import QuiesceError
from quiesce_core.base.store_timeouts import TEST_VARIABLE


@dataclass(frozen=True)
class Answer:
    code: int
    output: str
    error: str

    @property
    def failure(self) -> type[QuiesceError] | None:
        """The error that it ended with."""
        return named_error(self.error, self.code)


def refused(answer: Answer, error: type[QuiesceError], *named: str) -> None:
    """Check that a command failed with this error, and that its message has these words."""
    assert answer.failure is error, f"{answer.code}: {answer.error}"
    assert "Traceback" not in answer.error
    for word in named:
        assert word in answer.error


def user_environment() -> dict[str, str]:
    """Return the environment of a user without settings, who has the certificate of the tests."""
    return SMALL_BALLAST | {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("QUIESCE") or name in ("QUIESCE_CERTIFICATES", TEST_VARIABLE)
    }


def token_environment(ca: Path | str, token: str) -> dict[str, str]:
    """Return the environment of a user who has a token in place of the certificate of the tests."""
    environment = user_environment()
    environment.pop("QUIESCE_CERTIFICATES", None)
    return environment | {"QUIESCE_CA": str(ca), "QUIESCE_TOKEN": token}


def quiesce(
    *arguments: str,
    script: str = "",
    timeout_s: float = 60,
    directory: Path = ROOT,
    environment: dict[str, str] | None = None,
) -> Answer:
    """Run the command in `directory` to its end, with `script` on its standard input."""
    environment = environment or user_environment()
    with (
        tempfile.TemporaryFile("w+") as given,
        tempfile.TemporaryFile("w+") as output,
        tempfile.TemporaryFile("w+") as errors,
    ):
        given.write(script)
        given.seek(0)
        process: subprocess.Popen[bytes] | Forked
        if Daemon.launcher and Daemon.launcher.can_start(environment):
            process = Daemon.launcher.start(arguments, environment, output, errors, given, directory)
        else:
            command = [sys.executable, "-m", "quiesce_cli", *arguments]
            process = subprocess.Popen(
                command, cwd=directory, env=environment, stdin=given, stdout=output, stderr=errors
            )
        try:
            code = process.wait(PATIENCE * timeout_s)
        except subprocess.TimeoutExpired:
            os.kill(process.pid, signal.SIGKILL)
            raise
        output.seek(0)
        errors.seek(0)
        return Answer(code, output.read(), errors.read())
