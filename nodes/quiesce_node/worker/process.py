"""Runs a worker process, and keeps it informed of its resource limits.

This module runs in the daemon. Its counterpart in the worker is `orders.py`.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.metadata import distributions

import structlog

from quiesce import __version__
from quiesce.errors import SnapshotWorkerFailed
from quiesce.tasks import cancel_tasks
from quiesce.text import DAY_MS
from quiesce_core.daemon.children import Child, ChildFailed, ChildProgram, run_child
from quiesce_node.worker.orders import WorkerOrder

# When a client arrives, the node signals the worker to start yielding within this time.
_POLL_S = 0.1
_SILENCE_S = DAY_MS / 1000
_log = structlog.get_logger("worker")


@dataclass(frozen=True)
class WorkerProgram[Report](ChildProgram[Report]):
    """A type of worker. `is_result` identifies its final report. After SIGTERM, it has `grace_s` to clean up."""

    grace_s: float = 2.0
    shares_session: bool = True
    is_result: Callable[[Report], bool] = lambda _: True


async def run_worker[Report](
    program: WorkerProgram[Report],
    task: object,
    *,
    node_id: int,
    choose_order: Callable[[], WorkerOrder],
    on_report: Callable[[Report], None] = lambda _: None,
    silence_s: float = _SILENCE_S,
    preloaded_modules: Sequence[str] = (),
) -> Report:
    """Run a worker process to completion, and return its final report. The process is always gone afterwards.

    Args:
        program: the type of worker.
        task: the worker's input.
        node_id: used in error messages.
        choose_order: polled ten times per second for the worker's resource limits (its "order"). It raises an error
            to stop the worker.
        on_report: receives each report.
        silence_s: how long the worker may go without reporting. The default is long, because one page can take hours
            at a low rate limit. The coordinator has its own, shorter timeout.
        preloaded_modules: see `run_child`.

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

    try:
        async with run_child(program, task, silence_s=silence_s, preloaded_modules=preloaded_modules) as child:
            _log.info(f"{program.name} started", pid=child.pid, nice=program.nice)
            return await _supervise(child, asyncio.create_task(read_result(child)), choose_order)
    except ChildFailed as failure:
        raise SnapshotWorkerFailed(node_id=node_id, detail=f"{_describe_pending_upgrade()}{failure}") from failure


async def _supervise[Report](
    child: Child[Report], reader: asyncio.Task[Report], choose_order: Callable[[], WorkerOrder]
) -> Report:
    """Send changed resource limits to a worker until `reader` finishes, and return its result."""
    sent_order = None
    try:
        while not reader.done():
            order = choose_order()
            if order != sent_order and child.send_order(order):
                sent_order = order
            await asyncio.wait([reader], timeout=_POLL_S)
        return reader.result()
    finally:
        await cancel_tasks(reader)


def _describe_pending_upgrade() -> str:
    """Return a prefix for worker errors if the package was upgraded while the node was running, or else "".

    A new worker runs the installed version, whereas the daemon still runs the code that it was started with.
    """
    installed = next((distribution.version for distribution in distributions(name="quiesce")), "another version")
    if installed == __version__:
        return ""
    return f"{installed} was installed, but the node is still running {__version__}, so restart the node; "
