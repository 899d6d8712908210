"""Tab in real shells: names and ids come from the cluster, and a cluster that does not answer is no error."""

from __future__ import annotations

import os
import pty
import select
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from quiesce.errors import PolicyExists
from tests.paths import program
from tests.scenarios.cli import quiesce, user_environment
from tests.scenarios.cluster import Cluster
from tests.scenarios.daemon import until

ANSWERS_WITHIN_S = 60


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), size=1) as running, running.client() as client:
        client.create_database("petshop")
        yield running


def environment(config: Path) -> dict[str, str]:
    """Return the environment of a user who has `quiesce` on the PATH, and contexts in `config`."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return {**user_environment(), "PATH": path, "PS1": "ready> ", "TERM": "dumb", "XDG_CONFIG_HOME": str(config)}


SHELLS = {
    "bash": (["bash", "--norc", "--noprofile", "-i"], "source <(quiesce completion bash)"),
    "zsh": (["zsh", "-f", "-i"], "autoload -U compinit; compinit -u -D; source <(quiesce completion zsh)"),
}


class Shell:
    """An interactive shell on a terminal of its own, which has the completion script."""

    def __init__(self, name: str, config: Path) -> None:
        command, install = SHELLS[name]
        self._terminal, other = pty.openpty()
        termios.tcsetwinsize(other, (50, 300))
        self._process = subprocess.Popen(
            command, stdin=other, stdout=other, stderr=other, env=environment(config), start_new_session=True
        )
        os.close(other)
        self.type(f"{install}; echo in''stalled\n", "installed")
        self.clear()

    def type(self, text: str, expected: str) -> str:
        """Type, and return what the terminal shows until `expected` has come."""
        shown = self._shows(text, expected, ANSWERS_WITHIN_S)
        assert expected in shown
        return shown

    def _shows(self, text: str, expected: str, within_s: float) -> str:
        os.write(self._terminal, text.encode())
        shown, deadline = "", time.monotonic() + within_s
        while expected not in shown and time.monotonic() < deadline:
            if select.select([self._terminal], [], [], 0.1)[0]:
                shown += os.read(self._terminal, 4096).decode(errors="replace")
        return shown

    def completed(self, line: str, expected: str) -> None:
        """Check that Tab after `line` gives `expected`, and clear the line.

        The cluster has half a second to answer. On a busy machine, a user has to press Tab again.
        """

        def completes() -> bool:
            shown = self._shows(f"{line}\t", line + expected, 5)
            self.clear()
            return line + expected in shown

        until(completes, ANSWERS_WITHIN_S, f"{line}{expected}")

    def clear(self) -> None:
        """Delete the line, and wait for a prompt."""
        self.type("\x15\n", "ready> ")

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        os.close(self._terminal)


@pytest.fixture(params=["bash", pytest.param("zsh", marks=pytest.mark.long)])
def shell(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shell]:
    program(request.param, f"the package {request.param}")
    running = Shell(request.param, tmp_path)
    yield running
    running.close()


def test_tab_completes_commands_names_and_ids(cluster: Cluster, shell: Shell) -> None:
    coordinator = ("--coordinator", cluster.coordinator_address)
    # The test runs once for each shell.
    assert quiesce("policies", "create", "nightly", "--every", "1d", *coordinator).code in (0, PolicyExists.exit_code)
    shell.completed("quiesce datab", "ases ")
    shell.completed("quiesce databases list --al", "l ")
    # Bash splits words at colons.
    shell.completed(f"quiesce databases --cluster {cluster.addresses} show pet", "shop ")
    shell.completed(f"quiesce databases show --cluster={cluster.addresses} pet", "shop ")
    shell.completed(f"quiesce policies --coordinator {cluster.coordinator_address} pause ni", "ghtly ")
    shell.type(f"quiesce context add mine --cluster {cluster.addresses} {' '.join(coordinator)}\n", "added")
    shell.completed("quiesce nodes drain ", "1 ")
    shell.completed("quiesce export pe", "tshop ")
    shell.completed("quiesce context use m", "ine ")


@pytest.mark.long
def test_fish_shows_names_and_whole_descriptions(cluster: Cluster, tmp_path: Path) -> None:
    def completions(line: str) -> list[str]:
        script = f"quiesce completion fish | source; complete -C '{line}'"
        command = [program("fish", "conda-forge's package fish"), "--no-config", "-c", script]
        done = subprocess.run(command, env=environment(tmp_path), capture_output=True, text=True, check=True)
        assert done.stderr == ""
        return done.stdout.splitlines()

    assert completions("quiesce datab") == ["databases\tList, create, show and drop databases."]
    known = f"quiesce databases --cluster={cluster.addresses} show pet"
    until(lambda: completions(known) == ["petshop"], ANSWERS_WITHIN_S, "the name of the database")
    assert completions("quiesce databases --cluster=127.0.0.1:9 show pet") == []


def test_tab_is_silent_without_a_cluster(shell: Shell) -> None:
    # `!` comes when the completion has ended, with nothing before it but the bell.
    shown = shell.type("quiesce databases --cluster 127.0.0.1:9 show pet\t!", "!")
    assert "pet!" in shown.replace("\a", "")
