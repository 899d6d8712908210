"""Runs a worker process at idle priority, and restarts it at a higher priority if it is starved of CPU time.

The daemon lowers the priority as soon as the process exists, because even a worker's imports affected client latency.
This module runs in the daemon. Its counterpart in the worker is `orders.py`.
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

# When a client arrives, the node signals the worker to start yielding within this time.
_POLL_S = 0.1
_SILENCE_S = DAY_MS / 1000
_log = structlog.get_logger("worker")


@dataclass(frozen=True)
class WorkerProgram(ChildProgram[Report]):
    """A type of worker. `is_result` identifies its final report. After SIGTERM, it has `grace_s` to clean up."""

    grace_s: float = 2.0
    shares_session: bool = True
    is_result: Callable[[Report], bool] = lambda _: True


async def start_worker(
    program: WorkerProgram[Report], *, idle: bool = True, silence_s: float = _SILENCE_S
) -> tuple[Child[Report], bool]:
    """Start a worker, which waits for its task. Return it, and whether it has idle priority. Raises ChildFailed."""
    child = await start_child(program, silence_s=silence_s)
    # At this point, the child's interpreter is still starting up.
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
    """Run a worker process to completion, and return its final report. The process is always gone afterwards.

    The worker starts at idle priority, so that it does not slow down clients. If a busy node starves it of CPU time,
    it is replaced by a new worker at the nice value `NICE`. The loop therefore runs at most twice.

    Args:
        program: the type of worker.
        task: the worker's input.
        node_id: used in error messages.
        choose_order: polled ten times per second for the worker's resource limits (its "order"). It raises an error
            to stop the worker.
        on_report: receives each report. The counts restart from 0 if the worker is replaced.
        silence_s: how long the worker may go without reporting. The default is long, because one page can take hours
            at a low rate limit. The coordinator has its own, shorter timeout.
        idle: try idle priority first. Otherwise, start at the nice value `NICE`.
        early_start: a pending `start_worker` call, made before the task was known, to use instead of a new process.

    Raises:
        SnapshotWorkerFailed: the worker could not be started, crashed, or stopped reporting.
        QuiesceError: the worker failed with this error.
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
            child, runs_at_idle_priority = await start
            async with contextlib.aclosing(child):
                child.send_order(task)
                priority = "idle" if runs_at_idle_priority else f"nice {NICE}"
                _log.info(f"{program.name} started", pid=child.pid, priority=priority)
                reader = asyncio.create_task(read_result(child))
                has_finished = await _supervise(child, reader, choose_order, may_starve=runs_at_idle_priority)
                if has_finished:
                    return reader.result()
                _log.warning(f"{program.name} is starved of CPU time; restarting at a higher priority", pid=child.pid)
            # This raises an error if the work was cancelled while the starved worker was exiting.
            choose_order()
            start = start_worker(program, idle=False, silence_s=silence_s)
    except ChildFailed as failure:
        raise reasons.snapshot_worker_failed(
            node_id=node_id, detail=f"{_describe_pending_upgrade()}{failure}"
        ) from failure


async def _supervise(
    child: Child[Report], reader: asyncio.Task[Report], choose_order: Callable[[], WorkerOrder], *, may_starve: bool
) -> bool:
    """Send changed resource limits to a worker until `reader` finishes. Return False if the worker starves first."""
    share = ProcessorShare(child.pid)
    sent_order = None
    try:
        while not reader.done():
            order = choose_order()
            if order != sent_order and child.send_order(order):
                sent_order = order
            if may_starve and share.is_starved():
                return False
            await asyncio.wait([reader], timeout=_POLL_S)
        return True
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)


def _describe_pending_upgrade() -> str:
    """Return a prefix for worker errors if the package was upgraded while the node was running, or else "".

    A new worker runs the installed version, whereas the daemon still runs the code that it was started with.
    """
    installed = next((distribution.version for distribution in distributions(name="quiesce")), "another version")
    if installed == __version__:
        return ""
    return f"{installed} was installed, but the node is still running {__version__}, so restart the node; "
