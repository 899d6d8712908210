"""A temporary cluster in memory. Tests choose the step at which it fails or waits."""

import asyncio
import fcntl
import os
from collections.abc import Callable, Sequence
from pathlib import Path

from dev.harness.descriptors import read_descriptors
from quiesce.records.changes import ChangePosition
from quiesce.v1.node_pb2 import RestoreProgress
from quiesce.v1.recovery_target_pb2 import ResolvedTarget
from quiesce_coordinator.jobs.drill.archive_proof import ProofResult, ProofTask
from quiesce_coordinator.jobs.drill.assertions import DrillAssertion
from quiesce_coordinator.jobs.drill.temporary_cluster import DrillCheckResult
from quiesce_core.repository import open_repository
from quiesce_core.snapshot.manifest import (
    DatabaseSummary,
    Manifest,
    ManifestPosition,
    SourceState,
    TableSummary,
    Totals,
)
from quiesce_core.snapshot.pages import PageTable, compute_table_content_id
from quiesce_node.levels import LEVEL
from tests.support.cluster import CLUSTER_ID

RECORDS = {"people": 10}
# The log index of every snapshot that `put_snapshot` stores.
SNAPSHOT_INDEX = 50


def put_snapshot(location: str, snapshot_id: str, cluster_id: str = CLUSTER_ID) -> None:
    """Put a manifest without pages into a repository."""
    repository = open_repository(location)
    table = PageTable([], [], [])
    digest, size = repository.put_table(table)
    repository.publish_manifest(
        Manifest(
            snapshot_id=snapshot_id,
            cluster_id=cluster_id,
            cluster_name=cluster_id,
            source=SourceState(LEVEL, 1, [], 0),
            node_id=1,
            log_position=ManifestPosition(1, SNAPSHOT_INDEX, 5, 7),
            content_id=compute_table_content_id(table),
            complete=True,
            databases=[DatabaseSummary(name, 1, count, 1, 100) for name, count in RECORDS.items()],
            table=TableSummary(digest, size, 0),
            packs=[],
            totals=Totals(sum(RECORDS.values()), 0, 0, 0, 0, 500, 0, 0, 0),
            base=None,
            started_ms=1,
            ended_ms=2,
        )
    )


class FakeTemporaryCluster:
    """`fail[name]` is what the call of that name raises; `gate`, once cleared, holds up the restore."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.fail: dict[str, Exception] = {}
        self.gate = asyncio.Event()
        self.gate.set()
        self.restoring = asyncio.Event()
        self.counts = dict(RECORDS)
        self.check_result = DrillCheckResult(
            compute_table_content_id(PageTable([], [], [])), RECORDS, links=4, dangling_links=1
        )
        self.alive = 0
        # Why an assertion fails, by its query.
        self.assertion_problems: dict[str, str] = {}
        self.proof_tasks: list[ProofTask] = []

    async def run_step(self, name: str) -> None:
        self.calls.append(name)
        if name in self.fail:
            raise self.fail[name]

    async def start(self, _manifest: Manifest) -> None:
        self.alive += 1
        await self.run_step("start")

    async def restore(
        self,
        _repository: str,
        _protection: object,
        _snapshot_id: str,
        on_progress: Callable[[RestoreProgress], None],
        until: object = None,
    ) -> RestoreProgress:
        self.until = until
        self.report_restore = on_progress
        on_progress(RestoreProgress(pages_done=1, pages_total=2))
        self.restoring.set()
        await self.gate.wait()
        await self.run_step("restore")
        return RestoreProgress(records=10, index_entries=3)

    async def count(self) -> dict[str, int]:
        await self.run_step("count")
        return self.counts

    async def check_assertions(self, assertions: Sequence[DrillAssertion], _on_progress: object) -> list[str]:
        await self.run_step("assert")
        return [self.assertion_problems.get(assertion.query, "") for assertion in assertions]

    async def prove_archive(self, task: ProofTask, _on_progress: object) -> ProofResult:
        """Record the task, and report an archive that ends at the snapshot, so that there is nothing to replay."""
        self.proof_tasks.append(task)
        await self.run_step("prove")
        end = ResolvedTarget(snapshot_id=task.snapshot_id, position=ChangePosition(SNAPSHOT_INDEX).to_message())
        return ProofResult(end=end.SerializeToString())

    async def stop(self) -> None:
        await self.run_step("stop")

    async def check(self, _on_progress: Callable[[int, int], None]) -> DrillCheckResult:
        await self.run_step("check")
        return self.check_result

    async def clean(self) -> None:
        self.alive = 0
        await self.run_step("clean")


def release_file_locks(directory: Path) -> None:
    """Release the locks of this process in a directory, as its death would."""
    for descriptor, target in read_descriptors(os.getpid()).items():
        if target.is_relative_to(directory.resolve()):
            fcntl.flock(descriptor, fcntl.LOCK_UN)
