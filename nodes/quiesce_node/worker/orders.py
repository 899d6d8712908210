"""The worker's side of `process.py`: it follows the orders of the daemon, and cleans up when it is stopped.

Each backup waits for the imports of its worker, so this side imports neither asyncio nor gRPC.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from quiesce_core.base.parent_death import set_parent_death_signal
from quiesce_core.daemon.child_protocol import Parent
from quiesce_node.worker.priority import CheckpointCache, YieldingThrottle, lower_disk_priority

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


class WorkerOrder(msgspec.Struct, frozen=True):
    """How much of the machine a worker may use.

    Attributes:
        rate_limit: the maximum bytes that it reads per second; 0: no limit.
        has_clients: it must leave the disk and the processors to clients.
        is_drained: no client waits for the processors of this node. The disk may still be shared with other nodes.
    """

    rate_limit: int
    has_clients: bool
    is_drained: bool = False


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
    throttle = YieldingThrottle(0)
    cache = CheckpointCache(checkpoint)

    def apply_order(order: WorkerOrder) -> None:
        throttle.set_rate(order.rate_limit)
        throttle.has_clients = order.has_clients
        throttle.is_drained = order.is_drained

    def follow_orders() -> None:
        for order in orders:
            apply_order(order)

    apply_order(next(orders))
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
