"""Runs a worker at idle priority, and replaces it if it starves.

The daemon lowers the priority as soon as the process exists, because clients noticed even the imports of a worker.

This is the side of the daemon, and `orders.py` is that of the worker.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from importlib.metadata import distributions

import structlog

from quiesce import __version__, reasons
from quiesce.text import DAY_MS
from quiesce_core.daemon.child_protocol import Report
from quiesce_core.daemon.children import Child, ChildFailed, ChildProgram, start_child
from quiesce_node.worker.orders import WorkerOrder
from quiesce_node.worker.priority import (
    NICE,
    ProcessorShare,
    lower_priority,
)

# A client that arrives meets a worker without pauses for this long at most.
_POLL_S = 0.1
_SILENCE_S = DAY_MS / 1000
_log = structlog.get_logger("worker")


@dataclass(frozen=True)
class WorkerProgram(ChildProgram[Report]):
    """A kind of worker. `is_result` recognises its last report. After SIGTERM, it removes unfinished files."""

    grace_s: float = 2.0
    shares_session: bool = True
    is_result: Callable[[Report], bool] = lambda _: True


async def start_worker(
    program: WorkerProgram[Report], *, idle: bool = True, silence_s: float = _SILENCE_S
) -> tuple[Child[Report], bool]:
    """Start a worker that waits for its task. Also return whether it has idle priority. Raises ChildFailed."""
    child = await start_child(program, silence_s=silence_s)
    # The interpreter has only just begun to start.
    return child, lower_priority(child.pid, idle=idle)


async def run_worker(
    program: WorkerProgram[Report],
    task: object,
    *,
    node_id: int,
    choose_order: Callable[[], WorkerOrder],
    on_report: Callable[[Report], None] = lambda _: None,
    silence_s: float = _SILENCE_S,
    idle: bool = True,
    early_start: Awaitable[tuple[Child[Report], bool]] | None = None,
) -> Report:
    """Run a worker, and return its result. It is dead afterwards.

    Args:
        program: the kind of worker.
        task: its input.
        node_id: for errors.
        choose_order: is called ten times per second. To stop the worker, it raises the reason.
        on_report: gets each report. A worker that replaces another one counts from 0 again.
        silence_s: is long, because a page takes hours at a low rate. A coordinator has its own, shorter timeout.
        idle: try idle priority first. Otherwise the worker begins at the nice value `NICE`.
        early_start: a call of `start_worker` that was made before the task was known.

    Raises:
        SnapshotWorkerFailed: it could not be started, died, or was silent.
        QuiesceError: the error that it ended with.
    """

    async def read_result(child: Child[Report]) -> Report:
        async for report in child:
            on_report(report)
            if program.is_result(report):
                return report
        raise ChildFailed("its process sent no result")

    start = early_start or start_worker(program, idle=idle, silence_s=silence_s)
    try:
        while True:
            child, idle = await start
            async with contextlib.aclosing(child):
                child.send_order(task)
                _log.info(f"{program.name} started", pid=child.pid, priority="idle" if idle else f"nice {NICE}")
                reader = asyncio.create_task(read_result(child))
                if await _supervise(child, reader, choose_order, may_starve=idle):
                    return reader.result()
                _log.warning(f"{program.name} gets almost no processor time; starting another one", pid=child.pid)
            # A reason to stop may have come while the first worker ended.
            choose_order()
            start = start_worker(program, idle=False, silence_s=silence_s)
    except ChildFailed as failure:
        raise reasons.snapshot_worker_failed(
            node_id=node_id, detail=f"{_describe_pending_upgrade()}{failure}"
        ) from failure


async def _supervise(
    child: Child[Report], reader: asyncio.Task[Report], choose_order: Callable[[], WorkerOrder], *, may_starve: bool
) -> bool:
    """Tell a worker each change of its order until `reader` ends. Return False if the worker starves before."""
    share = ProcessorShare(child.pid)
    sent_order = None
    try:
        while not reader.done():
            if (order := choose_order()) != sent_order and child.send_order(order):
                sent_order = order
            if may_starve and share.is_starved():
                return False
            await asyncio.wait([reader], timeout=_POLL_S)
        return True
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)


def _describe_pending_upgrade() -> str:
    # The worker belongs to the installed version. This process still has the code with which it has started.
    installed = next((distribution.version for distribution in distributions(name="quiesce")), "another version")
    if installed == __version__:
        return ""
    return f"{installed} was installed, and the node still runs {__version__}, so restart the node; "
