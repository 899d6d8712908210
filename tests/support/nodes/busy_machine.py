"""Makes a snapshot on a busy processor, and prints the priorities of its workers and the last report.

`test_priority.py` runs this as an ordinary user, because root may leave idle priority.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

from quiesce_core.repository import open_repository
from quiesce_node.worker import priority, process
from quiesce_node.worker.orders import WorkerOrder
from quiesce_node.worker.process import run_worker
from quiesce_node.worker.runner import SNAPSHOT
from tests.support.nodes.snapshots import build_worker_task, make_checkpoint

RECORDS = 3000


async def main(directory: Path) -> None:
    priorities = []
    others: list[subprocess.Popen[bytes]] = []

    def observed(pid: int, *, idle: bool) -> bool:
        is_idle = priority.lower_priority(pid, idle=idle)
        priorities.append((os.sched_getscheduler(pid), os.getpriority(os.PRIO_PROCESS, pid)))
        if not idle:
            # The successor gets its share of a busy machine. To wait for it here would show nothing more.
            for other in others:
                other.kill()
        return is_idle

    process.lower_priority = observed  # type: ignore[attr-defined]
    priority.SHARE_WINDOW_S = 1.0
    checkpoint = make_checkpoint(directory, RECORDS)
    open_repository(directory / "repository", create=True)
    task = build_worker_task(checkpoint, directory / "repository")
    # With several processors, the scheduler can leave one to the worker, and put the busy processes on the rest.
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    others += [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(2)]  # noqa: ASYNC220
    try:
        last = await run_worker(SNAPSHOT, task, node_id=2, choose_order=lambda: WorkerOrder(0, has_clients=True))
    finally:
        for other in others:
            other.kill()
    print(json.dumps({"priorities": priorities, "phase": last.phase, "records": last.records}))


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
