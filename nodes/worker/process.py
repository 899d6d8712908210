"""Runs a worker at idle priority, and replaces it if it starves. See docs/decisions/0054-workers-at-idle-priority.md.

`run_worker` is the side of the daemon, and `enter_worker` that of the worker.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

import msgspec
import structlog

from nodes.worker.priority import (
    NICE,
    CheckpointCache,
    ProcessorShare,
    YieldingThrottle,
    lower_disk_priority,
    lower_priority,
)
from quiesce import __version__, reasons
from quiesce.text import DAY_MS
from quiesce_core.base.parent_death import set_parent_death_signal
from quiesce_core.daemon.child_protocol import Parent, Report
from quiesce_core.daemon.children import Child, ChildFailed, ChildProgram, run_child

# A client that arrives meets a worker without pauses for this long at most.
_POLL_S = 0.1
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_log = structlog.get_logger("worker")


@dataclass(frozen=True)
class WorkerProgram(ChildProgram[Report]):
    """A kind of worker. `is_result` recognises its last report. After SIGTERM, it removes unfinished files."""

    grace_s: float = 2.0
    shares_session: bool = True
    is_result: Callable[[Report], bool] = lambda _: True


class WorkerOrder(msgspec.Struct, frozen=True):
    """The maximum bytes that a worker reads per second (0: no limit), and whether it must pause for clients."""

    rate_limit: int
    has_clients: bool


async def run_worker(
    program: WorkerProgram[Report],
    task: object,
    *,
    node_id: int,
    choose_order: Callable[[], WorkerOrder],
    on_report: Callable[[Report], None] = lambda _: None,
    silence_s: float = DAY_MS / 1000,
) -> Report:
    """Run a worker, and return its result. It is dead afterwards.

    Args:
        program: the kind of worker.
        task: its input.
        node_id: for errors.
        choose_order: is called ten times per second. To stop the worker, it raises the reason.
        on_report: gets each report. A worker that replaces another one counts from 0 again.
        silence_s: is long, because a page takes hours at a low rate. A coordinator has its own, shorter timeout.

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

    idle = True
    try:
        while True:
            async with run_child(program, task, silence_s=silence_s) as child:
                # The interpreter has only just begun to start.
                idle = lower_priority(child.pid, idle=idle)
                _log.info(f"{program.name} started", pid=child.pid, priority="idle" if idle else f"nice {NICE}")
                reader = asyncio.create_task(read_result(child))
                if await _supervise(child, reader, choose_order, may_starve=idle):
                    return reader.result()
                _log.warning(f"{program.name} gets almost no processor time; starting another one", pid=child.pid)
            # A reason to stop may have come while the first worker ended.
            choose_order()
            idle = False
    except ChildFailed as failure:
        raise reasons.snapshot_worker_failed(
            node_id=node_id, detail=f"{_describe_pending_upgrade()}{failure}"
        ) from failure


async def _supervise(
    child: Child[Report], reader: asyncio.Task[Report], choose_order: Callable[[], WorkerOrder], *, may_starve: bool
) -> bool:
    """Tell a worker each change of its order until `reader` ends. Return False if the worker starves before."""
    share, sent_order = ProcessorShare(child.pid), None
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


class WorkerStopped(BaseException):
    """The worker must stop, because of SIGTERM or SIGINT, or because the daemon has ended."""


@contextlib.contextmanager
def enter_worker(checkpoint: Path, parent: Parent[Any]) -> Iterator[tuple[YieldingThrottle, CheckpointCache]]:
    """Make this process a worker. The throttle follows the daemon's orders, and the block may get WorkerStopped."""
    for signal_number in _STOP_SIGNALS:
        signal.signal(signal_number, _handle_stop_signal)
    set_parent_death_signal(signal.SIGTERM)
    lower_disk_priority()
    orders = parent.iter_orders(WorkerOrder)
    first_order = next(orders)
    throttle, cache = YieldingThrottle(first_order.rate_limit), CheckpointCache(checkpoint)
    throttle.has_clients = first_order.has_clients

    def follow_orders() -> None:
        for order in orders:
            throttle.set_rate(order.rate_limit)
            throttle.has_clients = order.has_clients

    threading.Thread(target=follow_orders, name="orders", daemon=True).start()
    try:
        yield throttle, cache
    finally:
        cache.drop_pages()


def _handle_stop_signal(*_: object) -> None:
    # A second signal must not interrupt the cleanup that the first one started.
    for signal_number in _STOP_SIGNALS:
        signal.signal(signal_number, signal.SIG_IGN)
    raise WorkerStopped
