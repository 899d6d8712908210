"""Starts `quiesce` processes that need not import anything.

Imports take most of the time of a short process, and the scenario tests start more than a thousand. So one process
imports all modules, and forks each command from there. Run as a program, this module is that process.
"""

from __future__ import annotations

import array
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import resource
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

import quiesce_cli.terminal.commands
from dev.harness.forked_children import fork_children_with
from dev.harness.paths import ROOT
from quiesce.sql.parsing.parser import parse_statement
from quiesce_cli.__main__ import main
from quiesce_core.daemon import child_main
from quiesce_node.store import engine

# These act while a process starts or imports modules, so a process cannot be forked with other values.
_ACT_AT_START = ("LD_PRELOAD", "QUIESCE_FAILPOINT")
# With this variable, a forked process and its workers keep their priority. On a busy machine, a worker at idle priority
# stands still for ten seconds and more, which a test with shorter timeouts would take for a hang.
KEEP_PRIORITY_VARIABLE = "TEST_KEEP_PRIORITY"
# If the launcher starts with this variable, the children of its daemons are forked, too. That is no default, because
# other tests find these children by their command lines.
FORK_CHILDREN_VARIABLE = "TEST_FORK_CHILDREN"
# The total size of a forked node's memtables in bytes. No setting makes them small on a large disk.
MEMTABLE_VARIABLE = "TEST_MEMTABLE_BYTES"
_CHILD_MODULES = (
    "quiesce_node.worker.programs",
    "quiesce_node.scrub.worker",
    "quiesce_coordinator.upkeep.archiver",
    "quiesce_core.repository.storage.bucket",
)
_REQUEST_BYTES = 1 << 20
_PR_SET_PDEATHSIG = 1


def needs_own_session(arguments: Sequence[str]) -> bool:
    """Return whether a command needs its own share of the processors (sched(7), autogroup).

    A coordinator has low priority. Beside the busy processes of tests, it would starve until it loses its lease.
    """
    return "coordinator" in arguments[:1]


class Forked:
    """A process made by the launcher, with the methods of `subprocess.Popen` that the tests use."""

    def __init__(self, launcher: LauncherClient, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._launcher = launcher

    def poll(self) -> int | None:
        if self.returncode is None:
            self.returncode = self._launcher.ask({"poll": self.pid})
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.poll() is None:
            descriptor = os.pidfd_open(self.pid)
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


class LauncherClient:
    """The connection to a process that forks on request."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._lock = threading.Lock()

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
        request = {"arguments": list(arguments), "environment": dict(environment), "directory": str(directory)}
        files = [output, errors, *([script] if script else [])]
        return Forked(self, self.ask(request, *(file.fileno() for file in files)))

    def ask(self, request: dict[str, Any], *descriptors: int) -> Any:
        with self._lock:
            rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))] if descriptors else []
            self._socket.sendmsg([json.dumps(request).encode()], rights)
            return json.loads(self._socket.recv(_REQUEST_BYTES))


class Launcher(LauncherClient):
    """The process that forks commands. It ends with the process that made it, and so does all that it forked."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        super().__init__(ours)
        self._start_variables = {name: os.environ.get(name) for name in _ACT_AT_START}
        with theirs:
            command = [sys.executable, "-m", "dev.harness.launcher", str(theirs.fileno())]
            # Linux shares the processors between sessions. In one session, the busy processes of other tests would take
            # all the time from the workers of a backup, which have idle priority.
            self._process = subprocess.Popen(
                command, cwd=ROOT, pass_fds=[theirs.fileno()], stdin=subprocess.DEVNULL, start_new_session=True
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    def can_start(self, environment: Mapping[str, str]) -> bool:
        """Return whether a forked process behaves like one that has started with this environment."""
        is_same = all(environment.get(name) == value for name, value in self._start_variables.items())
        return sys.platform == "linux" and is_same

    def close(self) -> None:
        self._socket.close()
        self._process.wait()


def _import_all() -> None:
    for module in pkgutil.walk_packages(quiesce_cli.terminal.commands.__path__, "quiesce_cli.terminal.commands."):
        importlib.import_module(module.name)
    for name in ("quiesce_node.daemon", "quiesce_coordinator.daemon", "quiesce_cli.terminal.doctor.command"):
        importlib.import_module(name)
    if FORK_CHILDREN_VARIABLE in os.environ:
        for name in _CHILD_MODULES:
            importlib.import_module(name)
    # The first use builds the parser.
    parse_statement("SELECT 1")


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
            if needs_own_session(request["arguments"]):
                os.setsid()
            for number, descriptor in zip((1, 2, 0), descriptors, strict=False):
                os.dup2(descriptor, number)
                os.close(descriptor)
            os.environ.clear()
            os.environ.update(request["environment"])
            os.chdir(request["directory"])
            return list(request["arguments"])
        for descriptor in descriptors:
            os.close(descriptor)
        requests.send(json.dumps(child).encode())


def _start_child_launcher() -> None:
    """Give this daemon a launcher for its children. It must be forked now, before the daemon has threads."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if launcher_pid := os.fork():
        theirs.close()
        fork_children_with(LauncherClient(ours), launcher_pid)
        return
    ours.close()
    # The end of the daemon closes the socket. Then this process ends, and the system kills its children.
    if (arguments := _serve(theirs)) is not None:
        sys.argv = [child_main.__name__, *arguments]
        child_main.main()
    os._exit(0)


def _ignore_priority_changes() -> None:
    def refuse_idle_priority(*_: object) -> None:
        raise PermissionError

    # If a node believed that its worker has idle priority, it would replace the worker when the machine is busy.
    os.sched_setscheduler = refuse_idle_priority
    for name in ("setpriority", "nice"):
        setattr(os, name, lambda *_: 0)


if __name__ == "__main__":
    # gRPC must not wait for its threads at a fork, and Ctrl-C must work also if the tests run in the background.
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Daemons find the usual limit of open files, and raise it themselves.
    resource.setrlimit(resource.RLIMIT_NOFILE, (1_024, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    _import_all()
    # Otherwise the garbage collection at the end of each forked process copies the memory of all modules.
    gc.freeze()
    command = _serve(socket.socket(fileno=int(sys.argv[1])))
    if command is not None:
        sys.argv = ["quiesce", *command]
        if KEEP_PRIORITY_VARIABLE in os.environ:
            _ignore_priority_changes()
        if MEMTABLE_VARIABLE in os.environ:
            engine.MEMTABLE_BYTES = int(os.environ[MEMTABLE_VARIABLE])
        if FORK_CHILDREN_VARIABLE in os.environ and command[0] in ("node", "coordinator"):
            _start_child_launcher()
        main()
