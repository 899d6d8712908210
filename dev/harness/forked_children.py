"""Lets a daemon of the launcher fork its children, such as snapshot workers, because their imports take half a second.

It replaces only the start of the process. The child runs the real `child_main`, and talks through real sockets.
"""

from __future__ import annotations

import asyncio
import os
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from quiesce_core.daemon import child_main

if TYPE_CHECKING:
    from dev.harness.launcher import Forked, LauncherClient

_EXIT_POLL_S = 0.02


@dataclass
class _ForkedChild:
    """Has the members of `asyncio.subprocess.Process` that a daemon uses."""

    process: Forked
    stdin: asyncio.StreamWriter
    stdout: asyncio.StreamReader
    stderr: asyncio.StreamReader

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def returncode(self) -> int | None:
        return self.process.poll()

    def send_signal(self, number: int) -> None:
        os.kill(self.pid, number)

    async def wait(self) -> None:
        while self.returncode is None:  # noqa: ASYNC110 - only the launcher learns of the exit
            await asyncio.sleep(_EXIT_POLL_S)


def fork_children_with(launcher: LauncherClient, launcher_pid: int) -> None:
    """From now on, ask `launcher` for each child of this daemon."""

    async def start_child(*command: str, env: dict[str, str], limit: int, **_: object) -> _ForkedChild:
        module, function, _daemon_pid, memory_bytes = command[command.index(child_main.__name__) + 1 :]
        arguments = [module, function, str(launcher_pid), memory_bytes]
        child_stdin, stdin = _open_stream()
        child_stdout, stdout = _open_stream()
        child_stderr, stderr = _open_stream()
        with child_stdin, child_stdout, child_stderr:
            process = launcher.start(arguments, env, child_stdout, child_stderr, child_stdin, Path.cwd())
        return _ForkedChild(
            process,
            stdin=await _connect_writer(stdin),
            stdout=await _connect_reader(stdout, limit),
            stderr=await _connect_reader(stderr, limit),
        )

    asyncio.create_subprocess_exec = start_child  # type: ignore[assignment]


def _open_stream() -> tuple[IO[Any], socket.socket]:
    """Return the child's end and the daemon's end of a stream.

    It is no pipe, because uvloop closes a pipe's descriptor twice. In between, RocksDB may have reused the number.
    """
    child_end, daemon_end = socket.socketpair()
    return os.fdopen(child_end.detach(), "r+b", buffering=0), daemon_end


async def _connect_reader(pipe: socket.socket, limit: int) -> asyncio.StreamReader:
    reader = asyncio.StreamReader(limit)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), pipe)
    return reader


async def _connect_writer(pipe: socket.socket) -> asyncio.StreamWriter:
    loop = asyncio.get_running_loop()
    transport, protocol = await loop.connect_write_pipe(asyncio.Protocol, pipe)
    return asyncio.StreamWriter(transport, protocol, None, loop)
