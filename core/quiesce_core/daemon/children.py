"""The one way in which a daemon runs a child process.

    async with run_child(ARCHIVER, task, silence_s=30) as child:
        async for report in child:
            ...

The loop ends when the child's function returns, and raises the QuiesceError that the function raises. Any other end is
a `ChildFailed`. The child is dead after the block, and dies with the daemon. `child_main.py` is the other side.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, Self, cast

import msgspec
import structlog

from quiesce import reasons
from quiesce.limits import CHILD_MEMORY_BYTES, MESSAGE_BYTES
from quiesce.rpc.credentials import INSECURE_VARIABLE
from quiesce.text import format_duration
from quiesce_core.base import event_log, failpoints
from quiesce_core.base.store_timeouts import TEST_VARIABLE
from quiesce_core.daemon.child_protocol import (
    ChildCrash,
    ChildDone,
    ChildError,
    ChildEvent,
    ChildMessage,
    ChildReport,
    ChildWarning,
    Report,
    decode_value,
    encode_value,
)
from quiesce_core.daemon.process import NOTIFY_SOCKET, log_event
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE, PLAIN_VARIABLE
from quiesce_core.server.daemon_certificate import CERTIFICATES_VARIABLE, ON_BEHALF_OF_VARIABLE

_log = structlog.get_logger("child")

# The least time for the first report. On a busy machine, the start of Python may take longer than `silence_s`.
START_TIMEOUT_S = 120.0
_EXIT_TIMEOUT_S = 2.0
# A report may be a whole message of the protocol, in base64.
_LINE_BYTES = MESSAGE_BYTES * 3 // 2
_OUTPUT_BYTES = 4096
_MACHINE_MEMORY_BYTES = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
# The keys of repositories and the exemptions from encryption, the credentials of the daemon, and what tests set.
_INHERITED_VARIABLES = frozenset(
    (KEY_FILE_VARIABLE, PLAIN_VARIABLE, CERTIFICATES_VARIABLE, INSECURE_VARIABLE, failpoints.ENVIRONMENT, TEST_VARIABLE)
)


@dataclass(frozen=True)
class ChildProgram(Generic[Report]):
    """A kind of child.

    Args:
        name: stands for it in the log.
        entry: `module:function`. The daemon does not import it.
        report_type: what the function passes to `Parent.report`.
        memory_bytes: what it may reserve. The default is for work whose memory grows with the store.
        grace_s: the time to clean up after SIGTERM. 0: it gets SIGKILL at once.
        may_quote_records: its output and the texts of its bugs must not get into an error or a log.
        shares_session: it stays in the daemon's session, beyond which Linux may ignore its priority. Other children get
            their own session, so that Ctrl-C in a terminal only reaches the daemon.
    """

    name: str
    entry: str
    report_type: type[Report]
    memory_bytes: int = max(CHILD_MEMORY_BYTES, _MACHINE_MEMORY_BYTES)
    grace_s: float = 0.0
    may_quote_records: bool = False
    shares_session: bool = False


class ChildFailed(Exception):
    """A child could not start, has died, has crashed, or was silent. The text is the `detail` of the caller's error."""


@contextlib.asynccontextmanager
async def run_child(
    program: ChildProgram[Report],
    task: object,
    *,
    silence_s: float | None,
    directory: Path | None = None,
    user: str = "",
) -> AsyncIterator[Child[Report]]:
    """Run a child while the block runs. Raises ChildFailed if it cannot be started.

    Args:
        program: the kind of child.
        task: the first argument of its function.
        silence_s: the maximum time between two reports. None: it is a server, and the calls to it have deadlines.
        directory: gets its temporary files.
        user: for whom it calls the nodes.
    """
    child = await start_child(program, silence_s=silence_s, directory=directory, user=user)
    async with contextlib.aclosing(child):
        child.send_order(task)
        yield child


async def start_child(
    program: ChildProgram[Report], *, silence_s: float | None, directory: Path | None = None, user: str = ""
) -> Child[Report]:
    """Start a child as `run_child` does. It takes its first order as its task, and the caller must close it."""
    try:
        process = await asyncio.create_subprocess_exec(
            # Without -P, a user's `nodes.py` in the current directory would hide our package.
            *(sys.executable, "-P", "-m", f"{__package__}.child_main"),
            *(*program.entry.split(":"), str(os.getpid()), str(program.memory_bytes)),
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            limit=_LINE_BYTES,
            env=_build_environment(directory, user),
            start_new_session=not program.shares_session,
        )
    except OSError as error:
        raise ChildFailed(f"no process could be started: {error}") from error
    return Child(program, process, silence_s)


def _build_environment(directory: Path | None, user: str) -> dict[str, str]:
    # The settings of the daemon and the contexts of its user must not configure the child.
    environment = {
        name: value
        for name, value in os.environ.items()
        if name in _INHERITED_VARIABLES or not name.startswith(("QUIESCE_", NOTIFY_SOCKET))
    }
    if event_log.is_debug_enabled():
        environment[event_log.DEBUG_VARIABLE] = "1"
    if directory is not None:
        environment |= {"TMPDIR": str(directory), "XDG_CONFIG_HOME": str(directory)}
    return environment | {"GRPC_ENABLE_FORK_SUPPORT": "0", ON_BEHALF_OF_VARIABLE: user}


class Child(Generic[Report]):
    """A running child, and the iterator of its reports. One task at a time may wait for a report."""

    def __init__(self, program: ChildProgram[Report], process: Process, silence_s: float | None) -> None:
        assert process.stdin and process.stdout and process.stderr  # noqa: S101, PT018 — they are pipes
        self.pid = process.pid
        self._program = program
        self._process = process
        self._orders = process.stdin
        self._messages = process.stdout
        self._silence_s = silence_s
        self._timeout_s = silence_s and max(silence_s, START_TIMEOUT_S)
        self._output = b""
        self._output_reader = asyncio.create_task(self._keep_last_output(process.stderr))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Report:
        try:
            async with asyncio.timeout(self._timeout_s):
                report = await self._read_report()
        except TimeoutError:
            raise self._log_failure(f"made no progress for {format_duration(self._timeout_s or 0)}") from None
        except (ValueError, msgspec.DecodeError) as error:  # includes lines over the limit
            raise self._log_failure("sent an invalid report", str(error)) from error
        self._timeout_s = self._silence_s
        return report

    async def wait(self) -> None:
        """Wait until the function has returned, and ignore its reports. Raises its error, or ChildFailed."""
        async for _ in self:
            pass

    def send_order(self, order: object) -> bool:
        """Send a value to `Parent.iter_orders`. Return False if the child cannot be told now."""
        # A child that hangs does not read its input. Further orders must not accumulate.
        if self._orders.is_closing() or self._orders.transport.get_write_buffer_size():
            return False
        self._orders.write(encode_value(order) + b"\n")
        return True

    def send_signal(self, signal_number: signal.Signals) -> None:
        """Send a signal, unless the process has ended. The reports that it has written until then still arrive."""
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(signal_number)

    async def aclose(self) -> None:
        """End the process. A cancellation only shortens its time to clean up."""
        try:
            if self._program.grace_s:
                self.send_signal(signal.SIGTERM)
                await self._wait_for_exit(self._program.grace_s)
        finally:
            self.send_signal(signal.SIGKILL)
            self._orders.close()
            await self._wait_for_exit(_EXIT_TIMEOUT_S)
        if self._process.returncode is None:
            _log.warning(f"{self._program.name} does not exit", pid=self.pid)

    async def _read_report(self) -> Report:
        # A killed process may leave half a line.
        while (line := await self._messages.readline()).endswith(b"\n"):
            message = decode_value(line, ChildMessage)
            if not isinstance(message, ChildReport | ChildWarning | ChildEvent):
                await self._wait_for_exit(_EXIT_TIMEOUT_S)
            match message:
                case ChildReport(value):
                    return cast("Report", decode_value(value, self._program.report_type))
                case ChildWarning(text):
                    _log.warning(f"{self._program.name} warning", text=text)
                case ChildEvent(level, event, fields):
                    log_event(level, event, fields | {"child": self._program.name})
                case ChildDone():
                    raise StopAsyncIteration
                case ChildError(reason, fields):
                    raise reasons.build_error_from_reason(reason, fields)
                case ChildCrash(origin, text):
                    raise self._log_failure(f"failed with {origin}", text)
        await self._wait_for_exit(_EXIT_TIMEOUT_S)
        code = self._process.returncode
        last_line = self._output.decode(errors="replace").strip().rpartition("\n")[2]
        raise self._log_failure("has ended" if code is None else describe_exit_code(code), last_line)

    def _log_failure(self, ending: str, quote: str = "") -> ChildFailed:
        output = self._output.decode(errors="replace")
        if self._program.may_quote_records:
            quote = output = ""
        _log.warning(f"{self._program.name} ended without a result", pid=self.pid, how=ending, output=output)
        return ChildFailed(f"its process {ending}: {quote:.300}" if quote else f"its process {ending}")

    async def _wait_for_exit(self, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                # A full pipe would keep the process from ending.
                while await self._messages.read(_LINE_BYTES):
                    pass
                await self._process.wait()
                await asyncio.wait([self._output_reader])

    async def _keep_last_output(self, stream: asyncio.StreamReader) -> None:
        while chunk := await stream.read(_LINE_BYTES):
            self._output = (self._output + chunk)[-_OUTPUT_BYTES:]


def describe_exit_code(code: int) -> str:
    """Return how a process has ended, such as `was killed by SIGKILL`. A negative code is a signal."""
    if code >= 0:
        return f"ended with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"
