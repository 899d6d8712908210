"""Three nodes that take real snapshots. The command of a worker runs in this process, when the test permits it."""

from __future__ import annotations

import asyncio
import contextlib
import io
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from nodes.daemon import run_until_first_completes
from nodes.worker import command
from nodes.worker.priority import YieldingThrottle
from nodes.worker.process import SNAPSHOT, ReportFormat, WorkerProcess
from quiesce.errors import QuiesceError
from quiesce.v1.node_pb2 import ReplicaLease, SnapshotProgress
from tests.support.cleanup import call_after_test
from tests.support.cluster.in_process import InProcessCluster
from tests.support.nodes import entries


class BackupCluster(InProcessCluster):
    """Only the newest one in a test controls the workers.

    Attributes:
        worker_may_end: a snapshot worker waits for it after its first report, and then visits the fault point `worker`.
        running_workers: the workers that have neither ended nor been killed.
        drained, kept_serving: the nodes on which the clients got a lease, with and without a drain.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, size=3)
        self.worker_may_end = asyncio.Event()
        self.worker_may_end.set()
        self.running_workers: set[_Worker] = set()
        self.drained: list[int] = []
        self.kept_serving: list[int] = []
        self.hooks = {"acquire_lease_answer": self._record_lease}
        patch = mock.patch.object(WorkerProcess, "start", self._start_worker)
        patch.start()
        call_after_test(patch.stop)

    def _record_lease(self, lease: ReplicaLease) -> None:
        (self.kept_serving if lease.keep_serving else self.drained).append(lease.node_id)

    async def _start_worker(self, _node_id: int, arguments: Sequence[str], report_format: Any, _: object) -> _Worker:
        return _Worker(self, arguments, report_format)

    @property
    def lease(self) -> ReplicaLease | None:
        return self.replica.state.store.state.lease

    def expire_lease(self) -> None:
        assert self.lease is not None
        self.apply(entries.tick(self.lease.expires_ms + 1))

    def list_checkpoints(self) -> list[int]:
        return [epoch for replica in self.log.replicas.values() for epoch in replica.state.checkpoints.list_epochs()]


class _Worker:
    """Replaces `WorkerProcess`."""

    def __init__(self, cluster: BackupCluster, arguments: Sequence[str], report_format: ReportFormat[Any]) -> None:
        self._cluster, self._arguments, self._format = cluster, arguments, report_format
        self._kill_reasons: asyncio.Queue[QuiesceError] = asyncio.Queue()
        cluster.running_workers.add(self)

    async def iter_reports(self) -> AsyncIterator[Any]:
        if self._format is SNAPSHOT:
            yield SnapshotProgress(phase=SnapshotProgress.PHASE_UPLOADING, pages_total=1)
            await run_until_first_completes(self._wait_for_test(), self._raise_when_killed())
        for report in map(self._format.parse, _run_command(self._arguments)):
            if isinstance(report, QuiesceError):
                raise report
            if not isinstance(report, str):
                yield report

    async def _wait_for_test(self) -> None:
        await self._cluster.worker_may_end.wait()
        await self._cluster.visit("worker")

    async def _raise_when_killed(self) -> None:
        raise await self._kill_reasons.get()

    def kill(self, reason: QuiesceError) -> None:
        self._kill_reasons.put_nowait(reason)
        self._cluster.running_workers.discard(self)

    async def wait_terminated(self) -> None:
        pass


def _run_command(arguments: Sequence[str]) -> list[bytes]:
    """Return the lines of a worker. It must not change the signals and the priority of this process, or sleep."""

    def remove_pauses(_parent: int, throttle: YieldingThrottle) -> None:
        throttle.has_clients = False
        throttle.set_rate(0)

    with (
        mock.patch.multiple(command, install_stop_handlers=remove_pauses, lower_disk_priority=lambda: None),
        contextlib.redirect_stdout(io.StringIO()) as output,
    ):
        command.main(arguments)
    return output.getvalue().encode().splitlines()
