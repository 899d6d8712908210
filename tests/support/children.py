"""Functions for children that tests start. Such a child needs the project's folder in PYTHONPATH."""

import time
from pathlib import Path
from typing import Any

from quiesce_core.daemon.child_protocol import Parent
from quiesce_node.worker.orders import enter_worker


def run_code(task: str, parent: Parent[Any]) -> None:
    exec(task, {"parent": parent})  # noqa: S102


def report_clients(task: Path, parent: Parent[bool]) -> None:
    """Report each change of whether this worker pauses for clients."""
    reported = None
    with enter_worker(task, parent) as (throttle, _):
        while True:
            if throttle.has_clients != reported:
                parent.report(reported := throttle.has_clients)
            time.sleep(0.01)


def is_dead(pid: int) -> bool:
    try:
        return "State:\tZ" in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return True
