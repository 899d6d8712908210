"""Keeps the child processes of `quiesce up` running.

`Supervisor` is a pure core: it receives events and returns what to do. Its times are seconds of a monotonic clock,
passed in by the caller. `ChildProcesses` carries out what it decides.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from quiesce.errors import ExitCode
from quiesce.text import format_duration
from quiesce_core.base import parent_death

COORDINATOR = "coordinator"


class ChildProcesses:
    """The processes of one `quiesce up`. `print_message` prints a message for the user."""

    def __init__(
        self, children: Mapping[str, Sequence[str]], log_directory: Path, print_message: Callable[[str], None]
    ) -> None:
        self._commands = children
        self._log_directory = log_directory
        self._print_message = print_message
        # The coordinator stops first: it releases the lease of a running backup, and needs the nodes for that.
        self._supervisor = Supervisor(children, stop_first={COORDINATOR} & children.keys())
        self._running: dict[str, asyncio.subprocess.Process] = {}
        self._events: asyncio.Queue[SupervisorEvent] = asyncio.Queue()
        self._wait_tasks: set[asyncio.Task[None]] = set()

    @property
    def pids(self) -> dict[str, int]:
        """The process ids of the running processes by their names."""
        return {name: process.pid for name, process in self._running.items()}

    def stop(self) -> None:
        """Stop all processes. A second call kills them at once."""
        self._events.put_nowait(StopRequested())

    async def run(self) -> None:
        """Run the children until `stop` was called and all of them have ended."""
        await self._execute_effects(self._supervisor.step(SupervisorTick(), time.monotonic()))
        while not self._supervisor.ended:
            event = await self._wait_for_event()
            await self._execute_effects(self._supervisor.step(event, time.monotonic()))

    async def _wait_for_event(self) -> SupervisorEvent:
        due_s = self._supervisor.get_next_tick_s()
        try:
            async with asyncio.timeout(None if due_s is None else max(due_s - time.monotonic(), 0.0)):
                return await self._events.get()
        except TimeoutError:
            return SupervisorTick()

    async def _execute_effects(self, effects: Sequence[SupervisorEffect]) -> None:
        for effect in effects:
            match effect:
                case StartChild(name):
                    await self._start_child(name)
                case TerminateChild(name):
                    self._send_signal(name, signal.SIGTERM)
                case KillChild(name):
                    self._send_signal(name, signal.SIGKILL)
                case ReportChildRestart(name, code, delay_s):
                    last_line = _read_last_log_line(self._log_directory / f"{name}.log")
                    delay = format_duration(delay_s)
                    self._print_message(
                        f"{name} {_describe_exit_code(code)}; it restarts in {delay}. Last line of its log: {last_line}"
                    )
                case ReportFinalExit(name, code):
                    last_line = _read_last_log_line(self._log_directory / f"{name}.log")
                    self._print_message(
                        f"{name} {_describe_exit_code(code)}, and will not restart. Last line of its log: {last_line}"
                    )
                case ReportChildKilled(name):
                    self._print_message(f"{name} did not stop in time, and was killed")

    async def _start_child(self, name: str) -> None:
        with (self._log_directory / f"{name}.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-I", "-S", str(_PARENT_DEATH_WRAPPER), str(os.getpid())),
                *self._commands[name],
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # In their own process groups, the children do not get Ctrl-C: this process stops them in order. They
                # share its session, because Linux may ignore the idle priority of a worker beyond its session.
                process_group=0,
            )
        self._running[name] = process
        wait_task = asyncio.create_task(self._wait_for_exit(name, process))
        self._wait_tasks.add(wait_task)
        wait_task.add_done_callback(self._wait_tasks.discard)

    async def _wait_for_exit(self, name: str, process: asyncio.subprocess.Process) -> None:
        code = await process.wait()
        del self._running[name]
        self._events.put_nowait(ChildExited(name, code))

    def _send_signal(self, name: str, signal_number: signal.Signals) -> None:
        if (process := self._running.get(name)) is not None:
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(signal_number)


INITIAL_BACKOFF_S = 0.5
MAX_BACKOFF_S = 30.0
# After this running time a child counts as healthy, and its next failure counts as the first one.
HEALTHY_AFTER_S = 60.0
STOP_TIMEOUT_S = 10.0
# The children that stop first have this much time before the others are stopped, too.
STOP_FIRST_GRACE_S = 5.0


# --- events


@dataclass(frozen=True, slots=True)
class ChildExited:
    """A child has ended. `code` is the return code as in `subprocess`: a negative code is a signal."""

    name: str
    code: int


@dataclass(frozen=True, slots=True)
class StopRequested:
    """The user asked to stop. A second request kills the children at once."""


@dataclass(frozen=True, slots=True)
class SupervisorTick:
    """Time has passed."""


SupervisorEvent = ChildExited | StopRequested | SupervisorTick


# --- effects


@dataclass(frozen=True, slots=True)
class StartChild:
    """StartChild a child."""

    name: str


@dataclass(frozen=True, slots=True)
class TerminateChild:
    """Ask a child to end."""

    name: str


@dataclass(frozen=True, slots=True)
class KillChild:
    """KillChild a child."""

    name: str


@dataclass(frozen=True, slots=True)
class ReportChildRestart:
    """Tell the user that a child has ended and will be started again after `delay_s` seconds."""

    name: str
    code: int
    delay_s: float


@dataclass(frozen=True, slots=True)
class ReportChildKilled:
    """Tell the user that a child did not end in time and is killed."""

    name: str


@dataclass(frozen=True, slots=True)
class ReportFinalExit:
    """Tell the user that a child has ended and is not started again, because it would end in the same way."""

    name: str
    code: int


SupervisorEffect = StartChild | TerminateChild | KillChild | ReportChildRestart | ReportChildKilled | ReportFinalExit


class _ChildState(Enum):
    RUNNING = auto()
    WAITING = auto()
    ENDED = auto()


@dataclass(slots=True)
class _Child:
    state: _ChildState = _ChildState.WAITING
    # When the child was started, or will be started.
    start_at_s: float = 0.0
    failures: int = 0


class Supervisor:
    """Decides when to start, stop and kill the children with the given names.

    The children in `stop_first` need the others in order to stop cleanly. Therefore the others are stopped after them.
    """

    def __init__(self, names: Iterable[str], stop_first: Collection[str] = ()) -> None:
        self._children = {name: _Child() for name in names}
        self._stop_first = frozenset(stop_first)
        # Set while stopping: when the other children are stopped, and when all children are killed.
        self._stop_others_at_s: float | None = None
        self._kill_at_s: float | None = None

    @property
    def stopping(self) -> bool:
        """Whether the user has asked to stop."""
        return self._kill_at_s is not None

    @property
    def ended(self) -> bool:
        """Whether all children have ended and none will be started again."""
        return all(child.state is _ChildState.ENDED for child in self._children.values())

    def get_next_tick_s(self) -> float | None:
        """Return when a SupervisorTick is due; None if only another event can change anything."""
        if self.stopping:
            return None if self.ended else self._stop_others_at_s or self._kill_at_s
        return min(
            (child.start_at_s for child in self._children.values() if child.state is _ChildState.WAITING), default=None
        )

    def step(self, event: SupervisorEvent, now_s: float) -> list[SupervisorEffect]:
        """Process an event, and return what to do, in order."""
        match event:
            case ChildExited(name, code):
                return self._handle_exit(name, code, now_s)
            case StopRequested():
                return self._handle_stop_request(now_s)
            case SupervisorTick():
                return self._handle_tick(now_s)

    def _handle_exit(self, name: str, code: int, now_s: float) -> list[SupervisorEffect]:
        child = self._children[name]
        if self.stopping:
            child.state = _ChildState.ENDED
            first_ended = self._stop_others_at_s is not None and not self._filter_running(self._stop_first)
            return self._stop_remaining_children(now_s) if first_ended else []
        if code == ExitCode.FINAL:
            child.state = _ChildState.ENDED
            return [ReportFinalExit(name, code)]
        child.failures = 1 if now_s - child.start_at_s >= HEALTHY_AFTER_S else child.failures + 1
        delay_s = min(INITIAL_BACKOFF_S * 2.0 ** min(child.failures - 1, 16), MAX_BACKOFF_S)
        child.state, child.start_at_s = _ChildState.WAITING, now_s + delay_s
        return [ReportChildRestart(name, code, delay_s)]

    def _filter_running(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if self._children[name].state is _ChildState.RUNNING]

    def _handle_stop_request(self, now_s: float) -> list[SupervisorEffect]:
        if self.stopping:
            return [KillChild(name) for name in self._filter_running(self._children)]
        for child in self._children.values():
            if child.state is _ChildState.WAITING:
                child.state = _ChildState.ENDED
        first_to_stop = self._filter_running(self._stop_first)
        self._kill_at_s = now_s + STOP_FIRST_GRACE_S + STOP_TIMEOUT_S
        self._stop_others_at_s = now_s + STOP_FIRST_GRACE_S
        return (
            [TerminateChild(name) for name in first_to_stop] if first_to_stop else self._stop_remaining_children(now_s)
        )

    def _stop_remaining_children(self, now_s: float) -> list[SupervisorEffect]:
        self._stop_others_at_s = None
        self._kill_at_s = now_s + STOP_TIMEOUT_S
        return [TerminateChild(name) for name in self._filter_running(self._children) if name not in self._stop_first]

    def _handle_tick(self, now_s: float) -> list[SupervisorEffect]:
        if self._kill_at_s is None:
            effects: list[SupervisorEffect] = []
            for name, child in self._children.items():
                if child.state is _ChildState.WAITING and child.start_at_s <= now_s:
                    child.state, child.start_at_s = _ChildState.RUNNING, now_s
                    effects.append(StartChild(name))
            return effects
        if self._stop_others_at_s is not None and self._stop_others_at_s <= now_s:
            return self._stop_remaining_children(now_s)
        if self._kill_at_s > now_s:
            return []
        # If a child still does not end, it is killed again after the same time.
        self._kill_at_s = now_s + STOP_TIMEOUT_S
        return [
            effect
            for name in self._filter_running(self._children)
            for effect in (ReportChildKilled(name), KillChild(name))
        ]


_PARENT_DEATH_WRAPPER = Path(parent_death.__file__)
_LOG_TAIL_BYTES = 4096


def _describe_exit_code(code: int) -> str:
    if code >= 0:
        return f"ended with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


def _read_last_log_line(log: Path) -> str:
    try:
        with log.open("rb") as stream:
            stream.seek(max(log.stat().st_size - _LOG_TAIL_BYTES, 0))
            lines = stream.read().decode(errors="replace").split("\n")
    except OSError:
        return "none"
    return next((line.strip() for line in reversed(lines) if line.strip()), "none")
