"""Starts `quiesce` processes that need not import anything.

Imports take most of the time of a short process, and the scenario tests start more than a thousand. So one process
imports all modules, and forks each command from there. Run as a program, this module is that process.

Real starts are covered by the tests of `quiesce up`, the integration tests, the chaos test and the demo.
"""

import array
import ctypes
import importlib
import json
import os
import pkgutil
import resource
import select
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from botocore import UNSIGNED
from botocore.config import Config
from setproctitle import setproctitle

import quiesce_cli.children
import quiesce_cli.terminal.commands
from dev.harness.descriptors import open_pidfd
from dev.harness.paths import ROOT
from quiesce.sql.parsing.parser import parse_statement
from quiesce_cli.__main__ import main
from quiesce_core.base import failpoints
from quiesce_core.base.imports import freeze_imports
from quiesce_core.repository.storage.bucket_connection import get_api_session
from quiesce_node.store import engine

# The total size of a forked node's memtables in bytes. No setting makes them small on a large disk.
MEMTABLE_VARIABLE = "TEST_MEMTABLE_BYTES"
# The modules that commands and daemons import late, or only in their children.
_LATE_MODULES = (
    "uvloop",
    "quiesce_cli.terminal.doctor.command",
    "quiesce_coordinator.daemon",
    "quiesce_coordinator.jobs.recovery.child",
    "quiesce_coordinator.upkeep.archiver",
    "quiesce_core.repository.storage.bucket",
    "quiesce_node.daemon",
    "quiesce_node.index_build.steps",
    "quiesce_node.scrub.worker",
    "quiesce_node.worker.programs",
)
_REQUEST_BYTES = 1 << 20
_PR_SET_PDEATHSIG = 1


class Forked:
    """A process made by the launcher, with the methods of `subprocess.Popen` that the tests use."""

    def __init__(self, launcher: Launcher, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._launcher = launcher

    def poll(self) -> int | None:
        if self.returncode is None:
            self.returncode = self._launcher.ask({"poll": self.pid})
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.poll() is None:
            descriptor = open_pidfd(self.pid)
            try:
                # Not `select`, which cannot watch file descriptors above 1,023.
                poller = select.poll()
                poller.register(descriptor, select.POLLIN)
                ended = poller.poll(None if timeout is None else max(0, timeout) * 1000)
            finally:
                os.close(descriptor)
            if not ended or self.poll() is None:
                raise subprocess.TimeoutExpired("quiesce", timeout or 0)
        assert self.returncode is not None
        return self.returncode


class Launcher:
    """The process that forks commands. It ends with the process that made it, and so does all that it forked."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._lock = threading.Lock()
        self._startup_variables = _select_startup_variables(os.environ)
        with theirs:
            command = [sys.executable, "-m", "dev.harness.launcher", str(theirs.fileno())]
            # Linux shares the processors between sessions. With its own session, a scenario is not slowed down by
            # the number of processes that other scenarios run.
            self._process = subprocess.Popen(
                command, cwd=ROOT, pass_fds=[theirs.fileno()], stdin=subprocess.DEVNULL, start_new_session=True
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    def can_start(self, environment: Mapping[str, str]) -> bool:
        """Return whether a forked process behaves like one that has started with this environment."""
        return sys.platform == "linux" and _select_startup_variables(environment) == self._startup_variables

    def start(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        output: IO[Any],
        errors: IO[Any],
        script: IO[Any] | None = None,
        directory: Path = ROOT,
    ) -> Forked:
        """Start `quiesce ARGUMENTS` in `directory`, with `script` on its standard input."""
        request = {
            "arguments": list(arguments),
            "environment": dict(environment),
            "directory": str(directory),
        }
        files = [output, errors, *([script] if script else [])]
        return Forked(self, self.ask(request, *(file.fileno() for file in files)))

    def ask(self, request: dict[str, Any], *descriptors: int) -> Any:
        with self._lock:
            rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))] if descriptors else []
            self._socket.sendmsg([json.dumps(request).encode()], rights)
            return json.loads(self._socket.recv(_REQUEST_BYTES))

    def close(self) -> None:
        self._socket.close()
        self._process.wait()


def _warm_up() -> None:
    """Do once what each process would repeat. Nothing here may start a thread, because a fork would lose it."""
    for package in (quiesce_cli.terminal.commands, quiesce_cli.children):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    for name in _LATE_MODULES:
        importlib.import_module(name)
    # The first uses build the SQL parser, load the ciphers of OpenSSL, and parse botocore's description of S3.
    parse_statement("SELECT 1")
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    get_api_session().create_client("s3", region_name="us-east-1", config=Config(signature_version=UNSIGNED))


def _set_environment(environment: Mapping[str, str]) -> None:
    """Replace the environment, also for the modules that have already read it."""
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None
    if failpoints.ENVIRONMENT in environment:
        importlib.reload(failpoints)


def _select_startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that only a new interpreter reads. Tests plant code through them."""
    return {name: value for name, value in environment.items() if name in ("LD_PRELOAD", "PYTHONPATH")}


def _serve(requests: socket.socket) -> list[str] | None:
    """Answer requests until the tests end. In a forked process, return the arguments of its command."""
    this = os.getpid()
    while True:
        message, descriptors, _, _ = socket.recv_fds(requests, _REQUEST_BYTES, 3)
        if not message:
            return None
        request = json.loads(message)
        if "poll" in request:
            pid, status = os.waitpid(request["poll"], os.WNOHANG)
            requests.send(json.dumps(os.waitstatus_to_exitcode(status) if pid else None).encode())
            continue
        child = os.fork()
        if child == 0:
            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() != this:
                os._exit(1)
            requests.close()
            for number, descriptor in zip((1, 2, 0), descriptors, strict=False):
                os.dup2(descriptor, number)
                os.close(descriptor)
            setproctitle(" ".join(["quiesce", *request["arguments"]]))
            _set_environment(request["environment"])
            os.chdir(request["directory"])
            return list(request["arguments"])
        for descriptor in descriptors:
            os.close(descriptor)
        requests.send(json.dumps(child).encode())


if __name__ == "__main__":
    # gRPC must not wait for its threads at a fork, and Ctrl-C must work also if the tests run in the background.
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Daemons find the usual limit of open files, and raise it themselves.
    resource.setrlimit(resource.RLIMIT_NOFILE, (1_024, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    # Otherwise the garbage collection in each forked process copies the memory of all modules.
    with freeze_imports():
        _warm_up()
    command = _serve(socket.socket(fileno=int(sys.argv[1])))
    if command is not None:
        sys.argv = ["quiesce", *command]
        if MEMTABLE_VARIABLE in os.environ:
            engine.MEMTABLE_BYTES = int(os.environ[MEMTABLE_VARIABLE])
        main()
