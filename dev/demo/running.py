"""The commands that a user would type, run as processes; none of them outlives the demo."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT
from quiesce.contexts import read_contexts

QUIESCE = (sys.executable, "-m", "quiesce_cli")


class CommandFailed(Exception):
    """A command of the demo did not do what it should."""


def print_command(arguments: Sequence[str], suffix: str = "") -> None:
    """Print a command as a user would type it."""
    # For the strings in SQL, shlex.quote would write '"'"' in place of each single quote.
    words = [f'"{argument}"' if "'" in argument else shlex.quote(argument) for argument in arguments]
    print(f"$ quiesce {' '.join(words)}{suffix}", flush=True)


def run(*arguments: str, shown: Callable[[str], object] = bool) -> str:
    """Run `quiesce ARGUMENTS` to its end, and return its output. Print the lines that `shown` accepts."""
    print_command(arguments)
    result = subprocess.run([*QUIESCE, *arguments], check=False, text=True, capture_output=True)
    if result.returncode != 0:
        raise CommandFailed(f"quiesce {arguments[0]} exited with code {result.returncode}: {result.stderr}")
    for line in filter(shown, result.stdout.splitlines()):
        print(f"  {line}", flush=True)
    return result.stdout


@dataclass(frozen=True)
class UpResult:
    """What `quiesce up` reports about its cluster."""

    members: dict[int, str]
    coordinator: str
    pids: list[int]
    # The certificate of the cluster's authority, and the token of its administrator.
    ca: Path
    token: str = field(repr=False)

    @property
    def addresses(self) -> str:
        return ",".join(self.members.values())


@contextlib.contextmanager
def run_up(data: str, *options: str) -> Iterator[UpResult]:
    """Run `quiesce up` during the block. Later commands mean this cluster, whatever the user's context says."""
    arguments = ("up", "--data", data, *options)
    print_command(arguments, " &")
    up = Daemon([*arguments, "--output", "json"], Path(f"{data}.log"), directory=Path.cwd())
    up.start()
    try:
        result = up.wait_for_result()
        members = {int(node): address for node, address in result["members"].items()}
        context = read_contexts().find(result["context"])
        cluster = UpResult(
            members=members,
            coordinator=result["coordinator"],
            pids=[*result["pids"].values(), up.pid],
            ca=Path(os.path.relpath(context.ca)),
            token=context.token,
        )
        os.environ.update(QUIESCE_CLUSTER=cluster.addresses, QUIESCE_COORDINATOR=cluster.coordinator)
        yield cluster
    finally:
        up.stop()


def destroy_cluster(cluster: UpResult, data: str) -> None:
    """Kill all processes at once, and delete their disks."""
    print(f"$ kill -9 {' '.join(map(str, cluster.pids))}; rm -r {data}", flush=True)
    for pid in cluster.pids:
        os.kill(pid, signal.SIGKILL)
    # A process that is dying may still create a file.
    shutil.rmtree(data, ignore_errors=True)


@contextlib.contextmanager
def run_load(cluster: UpResult, journal: Path, seed: int) -> Iterator[float]:
    """Run demo.load during the block. Wait until it has measured the capacity, and yield its requests per second."""
    command = [
        sys.executable, "-m", "dev.demo.load", "--cluster", cluster.addresses, "--database", "world",
        "--journal", str(journal.resolve()), "--seed", str(seed),
    ]  # fmt: skip
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT)
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        if not line:
            raise CommandFailed(f"the load generator exited with code {process.wait()}")
        yield json.loads(line)["rate"]
        process.send_signal(signal.SIGTERM)
        if process.wait(60) != 0:
            raise CommandFailed(f"the load generator exited with code {process.returncode}")
    finally:
        if process.poll() is None:
            process.kill()
            process.wait()
