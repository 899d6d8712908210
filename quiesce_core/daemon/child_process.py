"""A `quiesce` command as a child process that ends when this process ends."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import resource
import signal
import socket
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from quiesce.addresses import INTERNAL_PORT_OFFSET
from quiesce.rpc.credentials import INSECURE_VARIABLE
from quiesce_core.base import parent_death
from quiesce_core.daemon.process import NOTIFY_SOCKET
from quiesce_core.repository.protection import KEY_FILE_VARIABLE, PLAIN_VARIABLE
from quiesce_core.server.daemon_certificate import CERTIFICATES_VARIABLE

# The command belongs to the layer above: see docs/design.md. Without -P, Python searches the current directory first,
# and a user's `nodes.py` there would hide our package.
_RUN_MODULE, _COMMAND_MODULE = (sys.executable, "-P", "-m"), "quiesce_tools"
QUIESCE_COMMAND = (*_RUN_MODULE, _COMMAND_MODULE)
# `quiesce check` writes all its findings in one line.
_LINE_BYTES = 16 << 20
_KILL_TIMEOUT_S = 5.0
_TAIL_BYTES = 4096
_EPHEMERAL_PORT_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
# The keys of repositories and the exemptions from encryption, and the credentials of the coordinator.
_INHERITED_VARIABLES = frozenset((KEY_FILE_VARIABLE, PLAIN_VARIABLE, CERTIFICATES_VARIABLE, INSECURE_VARIABLE))


class ChildCommand:
    """A running command. `log_path` receives its standard error, and any output that `read_lines` does not read."""

    def __init__(self, process: asyncio.subprocess.Process, log_path: Path) -> None:
        self._process = process
        self._log_path = log_path

    @classmethod
    async def start(
        cls,
        arguments: Sequence[str],
        *,
        directory: Path,
        log_path: Path,
        capture_stdout: bool = False,
        module: str = _COMMAND_MODULE,
        stdin: bytes = b"",
        variables: Mapping[str, str] | None = None,
    ) -> ChildCommand:
        """Start `quiesce ARGUMENTS` with its temporary files in `directory`. `read_lines` needs `capture_stdout`.

        `module` runs in place of the command. `stdin` is its standard input, and `variables` add to its environment.

        Raises:
            OSError: the process cannot be started.
        """
        # The settings of the coordinator and the contexts of its user must not configure the child.
        environment = {
            name: value
            for name, value in os.environ.items()
            if name in _INHERITED_VARIABLES or not name.startswith(("QUIESCE_", NOTIFY_SOCKET))
        }
        return await cls.spawn(
            [*_RUN_MODULE, module, *arguments],
            stdin=stdin,
            log_path=log_path,
            capture_stdout=capture_stdout,
            env={**environment, **(variables or {}), "TMPDIR": str(directory), "XDG_CONFIG_HOME": str(directory)},
            # Ctrl-C in the terminal must only reach the coordinator.
            start_new_session=True,
        )

    @classmethod
    async def spawn(
        cls,
        command: Sequence[str],
        *,
        log_path: Path,
        capture_stdout: bool = False,
        stdin: bytes = b"",
        **popen_options: Any,
    ) -> ChildCommand:
        """Start any command, with further options of `subprocess.Popen`.

        Raises:
            OSError: the process cannot be started.
        """
        with log_path.open("ab") as output:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-I", "-S", parent_death.__file__, str(os.getpid())),
                *command,
                stdin=asyncio.subprocess.PIPE if stdin else asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE if capture_stdout else output,
                stderr=output,
                limit=_LINE_BYTES,
                **popen_options,
            )
        if process.stdin is not None:
            # The event loop sends the bytes in the background.
            process.stdin.write(stdin)
            process.stdin.close()
        return cls(process, log_path)

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    async def read_lines(self) -> AsyncIterator[bytes]:
        """Yield the lines of standard output until the process closes it."""
        assert self._process.stdout is not None, "it was started to be read"  # noqa: S101
        while line := await self._process.stdout.readline():
            yield line

    async def wait(self) -> int:
        """Wait until the process has ended. Return its exit code."""
        return await self._process.wait()

    def send_signal(self, signal_number: signal.Signals) -> None:
        """Send a signal, unless the process has ended."""
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(signal_number)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    async def kill(self) -> None:
        """Send SIGKILL and wait for the exit. Raises TimeoutError if the process does not end."""
        self.send_signal(signal.SIGKILL)
        async with asyncio.timeout(_KILL_TIMEOUT_S):
            await self._process.wait()

    def read_last_log_line(self) -> str:
        """Return the last line of the log, which usually holds the error."""
        try:
            with self._log_path.open("rb") as stream:
                stream.seek(max(self._log_path.stat().st_size - _TAIL_BYTES, 0))
                lines = stream.read().decode(errors="replace").splitlines()
        except OSError:
            lines = []
        return next((line.strip() for line in reversed(lines) if line.strip()), "none")


def limit_own_memory(limit_bytes: int) -> None:
    """Limit the memory that this process may reserve. Beyond it, Python raises MemoryError. A lower limit stays."""
    hard_limit = resource.getrlimit(resource.RLIMIT_DATA)[1]
    if hard_limit == resource.RLIM_INFINITY or hard_limit > limit_bytes:
        resource.setrlimit(resource.RLIMIT_DATA, (limit_bytes, limit_bytes))


def describe_exit_code(code: int) -> str:
    """Return how a process has ended, such as `was killed by SIGKILL`. A negative code is a signal."""
    if code >= 0:
        return f"ended with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


def find_free_port() -> int:
    """Return a port of 127.0.0.1 for a node. Its internal port is free, too.

    Both are outside the range that the system uses for outgoing connections. Such a connection could take the port
    before the node does.
    """
    try:
        lowest = int(_EPHEMERAL_PORT_RANGE.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        lowest = 32_768
    # Random, because other processes may search at the same time.
    ports = random.sample(range(10_000, max(lowest - INTERNAL_PORT_OFFSET, 10_100)), 100)
    for port in ports:
        with socket.socket() as probe, socket.socket() as internal, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            internal.bind(("127.0.0.1", port + INTERNAL_PORT_OFFSET))
            return port
    # The caller gets an error, and tries another one.
    return ports[0]
