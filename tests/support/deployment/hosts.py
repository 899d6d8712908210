"""A small cluster whose daemons run in unusual surroundings: as another user, in another locale, or with a bad log."""

import contextlib
import os
import pwd
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from dev.harness.cli import Answer, user_environment
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.waiting import PATIENCE

OTHER_USER = pwd.getpwnam("nobody")
AS_OTHER_USER = (
    *("setpriv", f"--reuid={OTHER_USER.pw_uid}", f"--regid={OTHER_USER.pw_gid}", "--clear-groups"),
    *("env", "HOME=/nonexistent", "XDG_CONFIG_HOME=/nonexistent"),
)


def start_through(cluster: Cluster, node_wrapper: Sequence[str], coordinator_wrapper: Sequence[str]) -> None:
    """Make the daemons of a cluster that has not started yet run through commands such as `env`."""
    for node, daemon in cluster.nodes.items():
        cluster.nodes[node] = Daemon(daemon.arguments, daemon.log, through=node_wrapper)
    cluster.coordinator = Daemon(cluster.coordinator.arguments, cluster.coordinator.log, through=coordinator_wrapper)
    cluster.coordinators = [cluster.coordinator]


def build_redirection(redirection: str, path: object = None) -> list[str]:
    """Return a wrapper that applies a shell redirection, in which `{}` stands for `path`."""
    return ["sh", "-c", f'exec "$@" {redirection.format(shlex.quote(str(path)))}', "sh"]


def run_through(wrapper: Sequence[str], *arguments: object, encoding: str = "utf-8") -> Answer:
    """Run `quiesce` in a new interpreter through a wrapper. Arguments of type `bytes` are passed unchanged."""
    words = [argument if isinstance(argument, bytes) else str(argument) for argument in arguments]
    process = subprocess.run(
        [*wrapper, sys.executable, "-m", "quiesce_cli", *words],
        env=user_environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding=encoding,
        timeout=PATIENCE * 60,
        check=False,
    )
    return Answer(process.returncode, process.stdout, process.stderr)


@contextlib.contextmanager
def make_directory_of_other_user() -> Iterator[Path]:
    """Yield a temporary directory that belongs to OTHER_USER. Skip the test if this process cannot act as that user."""
    if os.geteuid() != 0 or run_through(AS_OTHER_USER, "--help").code != 0:
        pytest.skip("this needs root, and an installation that other users can read")
    # Only their owner can reach the temporary directories of pytest.
    with tempfile.TemporaryDirectory(prefix="quiesce-test-") as name:
        give_to_other_user(Path(name))
        yield Path(name)


def give_to_other_user(directory: Path) -> None:
    for path in (directory, *directory.rglob("*")):
        # A running daemon may have removed the file.
        with contextlib.suppress(FileNotFoundError):
            os.chown(path, OTHER_USER.pw_uid, OTHER_USER.pw_gid)
