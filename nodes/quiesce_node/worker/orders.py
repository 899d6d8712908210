"""The worker's side of the supervision in `process.py`: it applies resource limits, and cleans up when stopped.

The daemon sends these limits as "orders" whenever they change.
"""

import contextlib
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from quiesce_core.base.parent_death import set_parent_death_signal
from quiesce_core.daemon.child_protocol import Parent
from quiesce_node.worker.priority import CheckpointCache, YieldingThrottle, lower_worker_priority

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


class WorkerOrder(msgspec.Struct, frozen=True):
    """The resource limits that currently apply to a worker.

    Attributes:
        rate_limit: the maximum read rate in bytes per second, or 0 for no limit.
        has_clients: clients are active, so the worker must yield the disk and the CPUs to them.
        is_drained: no client depends on this node's CPUs. The disk may still be shared with other nodes.
    """

    rate_limit: int
    has_clients: bool
    is_drained: bool = False


class WorkerStopped(BaseException):
    """The worker must stop because it received SIGTERM or SIGINT, or because the daemon exited."""


@contextlib.contextmanager
def enter_worker(checkpoint: Path, parent: Parent[Any]) -> Iterator[tuple[YieldingThrottle, CheckpointCache]]:
    """Set up this process as a low-priority worker, and yield its read throttle and its page cache tracker.

    A background thread updates the throttle whenever the daemon sends new resource limits (orders). A stop signal, or
    the death of the daemon, raises WorkerStopped in the block. On exit, the checkpoint data that the worker added to
    the OS page cache is evicted.
    """
    for signal_number in _STOP_SIGNALS:
        signal.signal(signal_number, _handle_stop_signal)
    set_parent_death_signal(signal.SIGTERM)
    lower_worker_priority()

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

    # Wait for the first order, so that the limits apply from the first read.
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
