"""Tab completion in real shells: names and ids come from the cluster, and an unreachable cluster prints no error."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from dev.harness.cli import quiesce, user_environment
from dev.harness.cluster import Cluster
from dev.harness.paths import program
from dev.harness.waiting import until
from quiesce.errors import PolicyExists
from tests.support.terminal import ANSWERS_WITHIN_S, PseudoTerminal


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), size=1) as running, running.client() as client:
        client.create_database("petshop")
        yield running


def environment(config: Path) -> dict[str, str]:
    """Return the environment of a user who has `quiesce` on the PATH, and contexts in `config`."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return {**user_environment(), "PATH": path, "TERM": "dumb", "XDG_CONFIG_HOME": str(config)}


SHELLS = {
    "bash": (["bash", "--norc", "--noprofile", "-i"], "source <(quiesce completion bash)"),
    "zsh": (["zsh", "-f", "-i"], "autoload -U compinit; compinit -u -D; source <(quiesce completion zsh)"),
}


class Shell(PseudoTerminal):
    """An interactive shell. Between the calls of its methods, it waits at an empty prompt."""

    def run(self, command: str) -> None:
        """Replace the line with a command, and wait for the prompt after its success."""
        # A completion may print the prompt again. The quotes keep the echo of the keys from matching.
        self.type(f"\x15{command} && echo suc''ceeded\n")
        self.expect("succeeded")
        self.expect("ready> ")

    def completed(self, line: str, expected: str) -> None:
        """Check that Tab after `line` gives `expected`, and clear the line.

        The cluster has half a second to answer. On a busy machine, a user has to press Tab again.
        """

        def completes() -> bool:
            self.type(f"{line}\t")
            is_shown = self.shows(line + expected, 5)
            self.run("true")
            return is_shown

        until(completes, ANSWERS_WITHIN_S, f"{line}{expected}")


@pytest.fixture(params=["bash", pytest.param("zsh", marks=pytest.mark.long)])
def shell(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shell]:
    program(request.param, f"the package {request.param}")
    command, install = SHELLS[request.param]
    with closing(Shell(["env", "PS1=ready> ", *command], environment(tmp_path))) as running:
        running.expect("ready> ")
        running.run(install)
        yield running


@pytest.mark.long
def test_tab_completes_commands_names_and_ids(cluster: Cluster, shell: Shell) -> None:
    coordinator = ("--coordinator", cluster.coordinator_address)
    # The test runs once for each shell.
    assert quiesce("policies", "create", "nightly", "--every", "1d", *coordinator).code in (
        0,
        PolicyExists.exit_code,
    )
    shell.completed("quiesce datab", "ases ")
    shell.completed("quiesce databases list --al", "l ")
    # Bash splits words at colons.
    shell.completed(f"quiesce databases --cluster {cluster.addresses} show pet", "shop ")
    shell.completed(f"quiesce databases show --cluster={cluster.addresses} pet", "shop ")
    shell.completed(f"quiesce policies --coordinator {cluster.coordinator_address} update ni", "ghtly ")
    shell.run(f"quiesce context add mine --cluster {cluster.addresses} {' '.join(coordinator)}")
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

    assert completions("quiesce datab") == ["databases\tList, create, drop and watch databases; compare exports."]
    known = f"quiesce databases --cluster={cluster.addresses} show pet"
    until(lambda: completions(known) == ["petshop"], ANSWERS_WITHIN_S, "the name of the database")
    assert completions("quiesce databases --cluster=127.0.0.1:9 show pet") == []


def test_tab_is_silent_without_a_cluster(shell: Shell) -> None:
    # The shell echoes `!` after the completion finishes. Only a bell character may precede it.
    shell.type("quiesce databases --cluster 127.0.0.1:9 show pet\t!")
    assert "pet!" in shell.expect("!").replace("\a", "")
