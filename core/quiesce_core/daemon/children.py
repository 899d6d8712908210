"""Starts and supervises a daemon's child processes. All daemons use this module to run them.

    async with run_child(ARCHIVER, task, silence_s=30) as child:
        async for report in child:
            ...

The loop ends when the child's function returns. If the function raises a QuiesceError, the loop re-raises it, and any
other failure raises `ChildFailed`. The child is killed when the block exits or the daemon dies. `fork_server.py`
creates the process, and `child_main.py` implements the child's side.
"""

import asyncio
import contextlib
import os
import resource
import signal
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self, cast

import msgspec
import structlog

from quiesce.errors import build_error_from_reason
from quiesce.limits import CHILD_MEMORY_BYTES, MESSAGE_BYTES
from quiesce.rpc.credentials import INSECURE_VARIABLE
from quiesce.text import format_duration
from quiesce_core.base import event_log, failpoints
from quiesce_core.base.store_timeouts import TEST_VARIABLE
from quiesce_core.daemon.child_memory import MemoryGuard, compute_child_budget, is_daemon_exposed
from quiesce_core.daemon.child_protocol import (
    ChildCrash,
    ChildDone,
    ChildError,
    ChildEvent,
    ChildLaunch,
    ChildMessage,
    ChildReport,
    ChildWarning,
    decode_value,
    encode_value,
)
from quiesce_core.daemon.fork_server import ForkedChild, fork_server
from quiesce_core.daemon.process import NOTIFY_SOCKET, log_event
from quiesce_core.repository.storage.protection import (
    ACCOUNTS_KEY_COPY_VARIABLE,
    ACCOUNTS_KEY_VARIABLE,
    KEY_FILE_VARIABLE,
    PLAIN_VARIABLE,
)
from quiesce_core.server.daemon_certificate import (
    CERTIFICATES_VARIABLE,
    CLOSES_SECURITY_VARIABLE,
    ON_BEHALF_OF_VARIABLE,
)

_log = structlog.get_logger("child")
_memory_guard = MemoryGuard()

# The minimum timeout for the first report. On a busy machine, starting Python may take longer than `silence_s`.
START_TIMEOUT_S = 120.0
# Shorter than the time after which a backup gives up on its replica, which would leave a hung fork server in place.
FORK_TIMEOUT_S = START_TIMEOUT_S / 2
# Nice values. Beside one busy process, a child gets a third, a fifth or a tenth of a core, so it always makes progress.
URGENT_NICE = 3
# A backup keeps every core busy. At URGENT_NICE, its threads together outweighed a node on the same host.
BACKUP_NICE = 6
BACKGROUND_NICE = 10
_EXIT_TIMEOUT_S = 2.0
# Large enough for a report that contains a maximum-size protobuf message in base64.
_LINE_BYTES = MESSAGE_BYTES * 3 // 2
_OUTPUT_BYTES = 4096
_MACHINE_MEMORY_BYTES = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
# The only QUIESCE_ variables that children inherit: repository encryption, the daemon's credentials, and test hooks.
_INHERITED_VARIABLES = frozenset(
    (
        KEY_FILE_VARIABLE,
        PLAIN_VARIABLE,
        ACCOUNTS_KEY_VARIABLE,
        ACCOUNTS_KEY_COPY_VARIABLE,
        CERTIFICATES_VARIABLE,
        INSECURE_VARIABLE,
        failpoints.ENVIRONMENT,
        TEST_VARIABLE,
    )
)


@dataclass(frozen=True)
class ChildProgram[Report]:
    """Describes one kind of child process.

    Args:
        name: identifies the child in the log.
        entry: the function to run, as `module:function`. The daemon does not import it.
        report_type: the type that the function passes to `Parent.report`.
        memory_bytes: the child's memory limit, unless the daemon's cgroup allows less. The default suits work whose
            memory use grows with the store.
        grace_s: the time allowed for cleanup after SIGTERM. If 0, the child gets SIGKILL immediately.
        may_quote_records: its output and exception messages may contain record data, so omit them from errors and logs.
        nice: added to the daemon's nice value. Use URGENT_NICE if a delay would raise the RPO or block clients.
        shares_session: keep the child in the daemon's session, because Linux may ignore priorities across sessions.
            Other children get their own session, so that Ctrl-C in a terminal reaches only the daemon.
    """

    name: str
    entry: str
    report_type: type[Report]
    memory_bytes: int = max(CHILD_MEMORY_BYTES, _MACHINE_MEMORY_BYTES)
    grace_s: float = 0.0
    may_quote_records: bool = False
    nice: int = BACKGROUND_NICE
    shares_session: bool = False


class ChildFailed(Exception):
    """A child failed to start, died, crashed or timed out. Callers use the message as the `detail` of their error."""


@contextlib.asynccontextmanager
async def run_child[Report](
    program: ChildProgram[Report],
    task: object,
    *,
    silence_s: float | None,
    directory: Path | None = None,
    user: str = "",
    closes_security: bool = False,
    preloaded_modules: Sequence[str] = (),
) -> AsyncIterator[Child[Report]]:
    """Run a child process for the duration of the block. Raises ChildFailed if it cannot be started.

    Args:
        program: the function to run, and its limits.
        task: the first argument to that function.
        silence_s: the maximum time between two reports. Use None for a server, whose calls have their own deadlines.
        directory: where the child creates its temporary files.
        user: the user on whose behalf the child calls the nodes.
        closes_security: the child calls the nodes without the `security` right.
        preloaded_modules: modules that the function will import lazily. The fork server imports them only once.
    """
    module, function = program.entry.split(":")
    environment = _build_environment(directory, user)
    if closes_security:
        environment[CLOSES_SECURITY_VARIABLE] = "1"
    launch = ChildLaunch(
        name=program.name,
        module=module,
        function=function,
        preloaded_modules=list(preloaded_modules),
        environment=[(os.fsencode(name), os.fsencode(value)) for name, value in environment.items()],
        memory_bytes=min(program.memory_bytes, compute_child_budget()),
        open_files=resource.getrlimit(resource.RLIMIT_NOFILE),
        nice=program.nice,
        shares_session=program.shares_session,
    )
    try:
        process = await fork_server.fork_child(launch, line_bytes=_LINE_BYTES, timeout_s=FORK_TIMEOUT_S)
    except OSError as error:
        raise ChildFailed(f"could not start a child process: {error}") from error
    with contextlib.closing(process):
        async with contextlib.aclosing(Child(program, process, silence_s)) as child:
            child.send_order(task)
            yield child


def _build_environment(directory: Path | None, user: str) -> dict[str, str]:
    # The child must not pick up the daemon's settings or the user's saved contexts.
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


class Child[Report]:
    """A running child process. Iterate over it to receive its reports, from only one task at a time."""

    def __init__(self, program: ChildProgram[Report], process: ForkedChild, silence_s: float | None) -> None:
        self.pid = process.pid
        self._program = program
        self._process = process
        self._orders = process.stdin
        self._messages = process.stdout
        self._silence_s = silence_s
        self._timeout_s = max(silence_s, START_TIMEOUT_S) if silence_s else silence_s
        self._output = b""
        self._output_reader = asyncio.create_task(self._keep_last_output(process.stderr))
        self._guard = asyncio.create_task(self._kill_if_memory_runs_out())
        self._is_out_of_memory = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Report:
        try:
            async with asyncio.timeout(self._timeout_s):
                report = await self._read_report()
        except TimeoutError:
            raise self._log_and_build_failure(f"made no progress for {format_duration(self._timeout_s or 0)}") from None
        except (ValueError, msgspec.DecodeError) as error:  # includes lines over the limit
            raise self._log_and_build_failure("sent an invalid report", str(error)) from error
        self._timeout_s = self._silence_s
        return report

    async def wait(self) -> None:
        """Wait for the child's function to return, discarding its reports. Raises its QuiesceError, or ChildFailed."""
        async for _ in self:
            pass

    def send_order(self, order: object) -> bool:
        """Send a value to `Parent.iter_orders`. Return False if it was dropped because the pipe is closed or full."""
        # A hung child does not read its input, and orders must not pile up in memory.
        if self._orders.is_closing() or self._orders.transport.get_write_buffer_size():
            return False
        self._orders.write(encode_value(order) + b"\n")
        return True

    def send_signal(self, signal_number: signal.Signals) -> None:
        """Send a signal if the process is still running. Reports that it already wrote are still delivered."""
        self._process.send_signal(signal_number)

    async def aclose(self) -> None:
        """Terminate the process. If this is cancelled, the process is killed without waiting out its grace period."""
        try:
            if self._program.grace_s:
                self.send_signal(signal.SIGTERM)
                await self._wait_for_exit(self._program.grace_s)
        finally:
            self._guard.cancel()
            self.send_signal(signal.SIGKILL)
            self._orders.close()
            await self._wait_for_exit(_EXIT_TIMEOUT_S)
        if self._process.returncode is None:
            _log.warning(f"{self._program.name} does not exit", pid=self.pid)

    async def _read_report(self) -> Report:
        """Return the child's next report, logging any warnings and events that precede it.

        Raises:
            StopAsyncIteration: the child's function returned.
            QuiesceError: the function raised this error.
            ChildFailed: the function crashed, or the process exited without reporting an outcome.
        """
        # A killed process may leave an incomplete last line.
        while (line := await self._messages.readline()).endswith(b"\n"):
            message = decode_value(line, ChildMessage)
            is_final = isinstance(message, ChildDone | ChildError | ChildCrash)
            if is_final:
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
                    raise build_error_from_reason(reason, fields)
                case ChildCrash(origin, text):
                    raise self._log_and_build_failure(f"failed with {origin}", text)

        await self._wait_for_exit(_EXIT_TIMEOUT_S)
        if self._is_out_of_memory:
            raise self._log_and_build_failure("was killed, because the container's memory limit was nearly reached")
        code = self._process.returncode
        last_line = self._output.decode(errors="replace").strip().rpartition("\n")[2]
        raise self._log_and_build_failure("exited" if code is None else describe_exit_code(code), last_line)

    def _log_and_build_failure(self, outcome: str, excerpt: str = "") -> ChildFailed:
        """Log a failure and return the error to raise. `outcome` is a verb phrase, and `excerpt` quotes the child."""
        output = self._output.decode(errors="replace")
        if self._program.may_quote_records:
            excerpt = output = ""
        _log.warning(f"{self._program.name} ended without a result", pid=self.pid, how=outcome, output=output)
        return ChildFailed(f"its process {outcome}: {excerpt:.300}" if excerpt else f"its process {outcome}")

    async def _wait_for_exit(self, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                # Drain the pipe, because a process that is blocked on writing cannot exit.
                while await self._messages.read(_LINE_BYTES):
                    pass
                await self._process.wait()
                await asyncio.wait([self._output_reader])

    async def _kill_if_memory_runs_out(self) -> None:
        if is_daemon_exposed():
            await _memory_guard.watch_child(self.pid, self._kill_for_memory)

    async def _kill_for_memory(self) -> None:
        self._is_out_of_memory = True
        self.send_signal(signal.SIGKILL)
        # The kernel frees a process's memory before it closes its files, and the child's own children share its output.
        await asyncio.wait([self._output_reader], timeout=_EXIT_TIMEOUT_S)

    async def _keep_last_output(self, stream: asyncio.StreamReader) -> None:
        while chunk := await stream.read(_LINE_BYTES):
            self._output = (self._output + chunk)[-_OUTPUT_BYTES:]


def describe_exit_code(code: int) -> str:
    """Describe how a process exited, such as `was killed by SIGKILL`. A negative code indicates a signal."""
    if code >= 0:
        return f"exited with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"
