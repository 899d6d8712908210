"""Nodes that take real snapshots. The function of a worker runs in this process, when the test permits it."""

import asyncio
import contextlib
import io
import pkgutil
from pathlib import Path
from typing import Any
from unittest import mock

from quiesce.internal.v1.checkpoints_pb2 import SnapshotProgress
from quiesce.v1.node_pb2 import ReplicaLease
from quiesce_core.base.waiting import run_until_first_completes
from quiesce_core.daemon.child_protocol import Parent
from quiesce_node.worker import programs, runner
from quiesce_node.worker.priority import YieldingThrottle
from tests.support.cleanup import call_after_test
from tests.support.cluster.in_process import InProcessCluster
from tests.support.nodes import entries


class BackupCluster(InProcessCluster):
    """Only the newest one in a test controls the workers.

    Attributes:
        worker_may_end: a snapshot worker waits for it after its first report, and then visits the fault point `worker`.
        running_workers: the number of workers that have not ended.
        drained, kept_serving: the nodes on which the clients got a lease, with and without a drain.
    """

    def __init__(self, storage: Path | entries.Replica, *, size: int = 3) -> None:
        super().__init__(storage, size=size)
        self.worker_may_end = asyncio.Event()
        self.worker_may_end.set()
        self.running_workers = 0
        self.drained: list[int] = []
        self.kept_serving: list[int] = []
        self.hooks = {"acquire_backup_lease_answer": self._record_lease}
        patch = mock.patch.object(runner, "run_worker", self._run_worker)
        patch.start()
        call_after_test(patch.stop)

    def _record_lease(self, lease: ReplicaLease) -> None:
        (self.kept_serving if lease.keep_serving else self.drained).append(lease.node_id)

    async def _run_worker(self, program: Any, task: Any, *, choose_order: Any, on_report: Any, **_: object) -> None:
        async def wait_for_test() -> None:
            await self.worker_may_end.wait()
            await self.visit("worker")

        async def raise_when_stopped() -> None:
            while choose_order():  # noqa: ASYNC110 — as `run_worker` does
                await asyncio.sleep(0.1)

        self.running_workers += 1
        try:
            if program is runner.SNAPSHOT:
                on_report(SnapshotProgress(phase=SnapshotProgress.PHASE_UPLOADING, pages_total=1))
                await run_until_first_completes(wait_for_test(), raise_when_stopped())
            choose_order()
            # The function must not change the signals and the priority of this process, or sleep.
            throttle, parent = YieldingThrottle(0), Parent[Any](io.BytesIO(), io.BytesIO())
            throttle.has_clients = False
            parent.report = on_report
            entered = contextlib.nullcontext((throttle, mock.Mock()))
            with mock.patch.object(programs, "enter_worker", return_value=entered):
                pkgutil.resolve_name(program.entry)(task, parent)
        finally:
            self.running_workers -= 1

    @property
    def lease(self) -> ReplicaLease | None:
        return self.replica.state.store.state.leases.backup

    def expire_lease(self) -> None:
        assert self.lease is not None
        self.apply(entries.tick(self.lease.expires_ms + 1))

    def list_checkpoints(self) -> list[int]:
        return [epoch for replica in self.log.replicas.values() for epoch in replica.state.checkpoints.list_epochs()]
