"""The commands that a user would type, run as processes; none of them outlives the demo."""

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dev.harness.cluster import free_port_range
from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT
from dev.harness.waiting import until
from quiesce.contexts import read_contexts
from quiesce_core.base import parent_death

QUIESCE = (sys.executable, "-m", "quiesce_cli")
# Ignores `http_proxy`, because a proxy cannot reach this machine's loopback address.
_HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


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


@contextlib.contextmanager
def run_web() -> Iterator[None]:
    """Run `quiesce web` during the block. It prints a login code when it starts.

    `quiesce up` serves the page too, but it prints no login codes here, because its output goes to a file. This server
    shares the demo's terminal.
    """
    address = f"127.0.0.1:{free_port_range(1)}"
    url = f"http://{address}/"
    arguments = ("web", "--listen", address)
    print_command(arguments, " &")
    command = [sys.executable, "-I", "-S", parent_death.__file__, str(os.getpid()), *QUIESCE, *arguments]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL)

    def responds() -> bool:
        if process.poll() is not None:
            raise CommandFailed(f"quiesce web exited with code {process.returncode}")
        with contextlib.suppress(OSError), _HTTP.open(f"{url}ping", timeout=10):
            return True
        return False

    try:
        until(responds, 60, "the web server starts")
        yield
    finally:
        process.kill()
        process.wait()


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
