"""Supervises the daemons of `quiesce up`, with one task each: restarts them when they exit, and stops them in order."""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from quiesce.durations import STOP_TIMEOUT_S, choose_pause_s
from quiesce.errors import ExitCode
from quiesce.text import format_duration
from quiesce_cli.terminal.child_command import ChildCommand
from quiesce_core.daemon.children import describe_exit_code

COORDINATOR = "coordinator"
MAX_BACKOFF_S = 30.0
# A child that has run for this long is considered healthy, and its restart backoff is reset.
HEALTHY_AFTER_S = 60.0
# The coordinator is stopped first, because it needs the nodes to release the lease of a running backup.
COORDINATOR_GRACE_S = 5.0


class Supervisor:
    """Keeps named commands running. Each logs to `<name>.log`, and exits are reported through `print_message`."""

    def __init__(
        self, commands: Mapping[str, Sequence[str]], log_directory: Path, print_message: Callable[[str], None]
    ) -> None:
        self._commands = commands
        self._log_directory = log_directory
        self._print_message = print_message
        self._running: dict[str, ChildCommand] = {}
        self._stop_requested = asyncio.Event()

    @property
    def pids(self) -> dict[str, int]:
        """Maps the name of each running child to its process id."""
        return {name: child.pid for name, child in self._running.items()}

    def stop(self) -> None:
        """Request a graceful stop of all children. A second call kills them immediately."""
        if self._stop_requested.is_set():
            self._signal_children(signal.SIGKILL)
        self._stop_requested.set()

    async def run(self) -> None:
        """Run the children until all have exited and none will be restarted."""
        child_tasks = {name: asyncio.create_task(self._keep_running(name)) for name in self._commands}
        stop_task = asyncio.create_task(self._stop_on_request(child_tasks))
        try:
            await asyncio.gather(*child_tasks.values())
        finally:
            for task in (stop_task, *child_tasks.values()):
                task.cancel()

    async def _keep_running(self, name: str) -> None:
        """Run one child, and restart it with exponential backoff whenever it exits.

        Return when a stop is requested, or when the child exits with `ExitCode.FINAL`, which means "do not restart".
        """
        clock = asyncio.get_running_loop().time
        restarts = 0
        while not self._stop_requested.is_set():
            started_s = clock()
            # A separate process group shields the child from Ctrl-C, so that the supervisor can stop the children in
            # order. The child stays in our session, because Linux may ignore a worker's low priority across sessions.
            child = await ChildCommand.spawn(
                self._commands[name], log_path=self._log_directory / f"{name}.log", process_group=0
            )
            self._running[name] = child
            if self._stop_requested.is_set():
                # The stop was requested while the child was being spawned.
                child.terminate()
            code = await child.wait()
            del self._running[name]
            if self._stop_requested.is_set():
                return

            exit_text = f"{name} {describe_exit_code(code)}"
            last_line = child.read_last_log_line()
            if code == ExitCode.FINAL:
                self._print_message(f"{exit_text}, and will not restart. Last log line: {last_line}")
                return

            if clock() - started_s >= HEALTHY_AFTER_S:
                restarts = 0
            backoff_s = choose_pause_s(restarts, MAX_BACKOFF_S)
            self._print_message(f"{exit_text}; restarting in {format_duration(backoff_s)}. Last log line: {last_line}")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(backoff_s):
                    await self._stop_requested.wait()
            restarts += 1

    async def _stop_on_request(self, child_tasks: Mapping[str, asyncio.Task[None]]) -> None:
        """Wait for `stop`, then terminate the children, coordinator first. `run` cancels this once all have exited."""
        await self._stop_requested.wait()
        if COORDINATOR in self._running:
            self._running[COORDINATOR].terminate()
            await asyncio.wait([child_tasks[COORDINATOR]], timeout=COORDINATOR_GRACE_S)
        for name, child in self._running.items():
            if name != COORDINATOR:
                child.terminate()
        await asyncio.sleep(STOP_TIMEOUT_S)
        self._signal_children(signal.SIGKILL)
        for name in self._running:
            self._print_message(f"{name} did not stop in time, and was killed")

    def _signal_children(self, signal_number: signal.Signals) -> None:
        for child in self._running.values():
            child.send_signal(signal_number)
