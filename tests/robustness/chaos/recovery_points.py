"""Continuous backup during a run. At the end, random points of the archive are compared with what the clients saw.

The oracle is the clients' history, not the changes: each workload says what a cut of its history must contain. A point
is the end of a log entry, a position inside one, or a time. See tikv/tikv#16809: writes were missing after restarts.
"""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

from dev.harness.archives import read_timeline
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce import AsyncClient
from quiesce.client import Coordinator
from quiesce.client.admin import to_status_protos
from quiesce.errors import CoordinatorNotLeader, Unavailable
from quiesce.records import Record
from quiesce.records.changes import ChangePosition
from quiesce.text import clock_ms
from quiesce.v1.node_pb2 import NodeStatus
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_core.repository import RecoveryPoint, Repository, open_repository
from quiesce_core.repository.archive.archive import Archive, list_archived_timelines
from quiesce_core.repository.archive.window import RecoveryBase
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_core.repository.maintenance.damage import report_damage
from quiesce_core.repository.snapshots.targets import resolve_target
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.daemon_client import DaemonClient
from tests.robustness.chaos.backup_site import ARCHIVE_REPOSITORY, COORDINATOR, USUAL_FAILURE_SHARE, FailingBucket
from tests.robustness.chaos.workload_context import Contents, HistoryCut, Workload, WorkloadContext

# A backup into the failing bucket can take a minute, and no other backup runs meanwhile. If the policy ran each minute
# of a long run, the workloads could hardly take the snapshots that they check.
_MAX_SCHEDULED_SNAPSHOTS = 6
_ARCHIVED_WITHIN_S = 180.0
# One point of so many is also restored into a cluster of three nodes.
_POINTS_PER_RESTORE = 20
_RESTORED_PORT = 7300


def create_locked_repository(bucket: FailingBucket, directory: Path) -> None:
    """Create the encrypted repository of the archive, and give its key to all processes that start from now on."""
    (directory / "key").write_text(key := generate_key())
    os.environ["QUIESCE_KEY_FILE"] = str(directory / "key")
    os.environ["QUIESCE_PLAIN_REPOSITORIES"] = f"{directory / 'repository'},{directory / 'copy'}"
    create_repository(bucket.direct_address, {"cluster": key}, clock_ms(), lock_days=1)


class RecoveryPointCheck:
    """Turns continuous backup on before the clients start, and checks `count` points after they have ended."""

    def __init__(self, world: WorkloadContext, bucket: FailingBucket, directory: Path, count: int) -> None:
        self._world = world
        self._bucket = bucket
        self._directory = directory
        self._count = count

    async def turn_on(self, run_minutes: float) -> None:
        """Create the policy, and wait until the recovery window has begun. From then on, the bucket fails."""
        interval_ms = 60_000 * max(1, round(run_minutes / _MAX_SCHEDULED_SNAPSHOTS))

        # A drain would move the leadership, and disturb the faults that aim at the leader.
        def create_policy() -> bool:
            with (
                Coordinator(COORDINATOR, timeout=60) as coordinator,
                contextlib.suppress(Unavailable, CoordinatorNotLeader),
            ):
                coordinator.policies.create(
                    "continuous",
                    every=interval_ms / 1000,
                    retry_pause=1,
                    repository=ARCHIVE_REPOSITORY,
                    continuous=timedelta(days=1),
                    drain="never",
                    lease=10,
                )
                return True
            return False

        await asyncio.to_thread(until, create_policy, _ARCHIVED_WITHIN_S, "the policy is created", every_s=0.5)
        await self._wait_for_window(ChangePosition(0))
        self._bucket.proxy.disturb(USUAL_FAILURE_SHARE, self._world.seed)

    async def wait_until_archived(self) -> None:
        """Wait until the recovery window has the last change. No client may write any more."""
        self._bucket.proxy.disturb(0, 0)
        async with AsyncClient(self._world.addresses, timeout=_ARCHIVED_WITHIN_S) as client:
            # After this read, a node has applied all writes that will ever be applied.
            await client.raw.list_databases()
            statuses = [
                status
                for _, status in to_status_protos(await client.admin.statuses())
                if isinstance(status, NodeStatus)
            ]
        await self._wait_for_window(max(ChangePosition.from_message(status.change_log.last) for status in statuses))

    async def turn_off(self) -> None:
        """Turn the change log off after the coordinator has ended. Its time would keep the log growing."""
        async with DaemonClient(self._world.addresses, timeout=_ARCHIVED_WITHIN_S) as client:
            await client.admin.set_change_log(enabled=False)

    async def _wait_for_window(self, position: ChangePosition) -> None:
        recorder = self._world.recorder
        repository = open_repository(self._bucket.direct_address)
        deadline_s = recorder.seconds() + _ARCHIVED_WITHIN_S
        archives = list[Archive]()
        while not recorder.violated.is_set():
            archives = archives or [Archive(repository, name) for name in list_archived_timelines(repository)]
            bases = (await asyncio.to_thread(read_timeline, archives[0])).bases if archives else []
            if any(base.span and base.end >= position for base in bases):
                return
            if recorder.seconds() > deadline_s:
                recorder.violate(f"the recovery window lacks position {position} after {_ARCHIVED_WITHIN_S:g} s")
            await asyncio.sleep(2)

    async def judge(self, workloads: Sequence[Workload], final: Contents) -> None:
        """Check the end of the archive and random points. `final` is the content of the nodes."""
        recorder = self._world.recorder
        rng = self._world.random("recovery points")
        archive = self._copy_repository()
        final = {name: records for name, records in final.items() if name != SYSTEM}
        window = read_timeline(archive)
        bases = [base for base in window.bases if base.span]
        # The change log never reaches its limit, so no fault excuses a gap.
        if window.coverage.gaps or window.list_foreign_snapshots() or not bases:
            recorder.violate(f"the archive has {len(window.bases)} base snapshots, and the gaps {window.coverage.gaps}")
            return
        span = bases[0]._replace(end=bases[-1].end)
        periods = window.list_restorable_times(bases)
        if _read_point(archive.repository, RecoveryTarget(end=True))[1] != final:
            recorder.violate("the end of the archive differs from the content of the nodes")
        positions = [ChangePosition.from_message(change.position) for change in archive.read_changes(span.start)]
        for number in range(self._count):
            if recorder.violated.is_set():
                return
            period = rng.choice(periods)
            kind, target = _choose_target(
                number, span, rng.choice(positions), rng.randint(period.start_ms, period.end_ms)
            )
            position, contents = _read_point(archive.repository, target)
            last_whole_entry = position.last_whole_index
            cut = HistoryCut(f"the archive at {position}", last_whole_entry, position.log_index, target.time_ms)
            for workload in workloads:
                workload.judge_cut(cut, contents, final)
            recorder.count(f"point: {kind}", "ok")
            if number % _POINTS_PER_RESTORE == 0:
                if await self._restore_cluster(position) != contents:
                    recorder.violate(f"the cluster that was restored to {position} differs from the archive there")
                recorder.count("point restored", "ok")

    def _copy_repository(self) -> Archive:
        """Check the bucket, and return a copy of it in a directory. Hundreds of points are read faster from there."""
        source = open_repository(self._bucket.direct_address)
        for damage in report_damage(source, 1, clock_ms()).damages:
            self._world.recorder.violate(damage.error.message())
        [cluster_id] = list_archived_timelines(source)
        copy = Archive(open_repository(self._directory / "copy", create=True), cluster_id)
        for manifest in source.list_snapshots():
            copy_snapshot(source, copy.repository, manifest)
        files = copy_archive(Archive(source, cluster_id), copy).files
        self._world.recorder.note(f"the archive has {files} change files")
        return copy

    async def _restore_cluster(self, position: ChangePosition) -> Contents:
        """Restore from the bucket as an operator does, start the cluster, and return its records."""
        data = self._directory / "restored-cluster"
        log = self._directory / "restored-cluster.log"
        options = [
            "--repository",
            self._bucket.direct_address,
            "--data",
            str(data),
            "--first-port",
            str(_RESTORED_PORT),
        ]
        with log.open("ab") as output:
            command = [sys.executable, "-m", "quiesce_cli", "restore", "--at", str(position), *options]
            await asyncio.to_thread(subprocess.run, command, stdout=output, stderr=output, timeout=600, check=True)
        addresses = [f"127.0.0.1:{_RESTORED_PORT + node}" for node in (1, 2, 3)]
        nodes = [
            Daemon(["node", "--node-id", str(node), "--data", str(data / f"node-{node}"), "--listen", address], log)
            for node, address in enumerate(addresses, 1)
        ]
        try:
            for daemon in nodes:
                daemon.start()
            async with AsyncClient(addresses, timeout=_ARCHIVED_WITHIN_S) as client:
                return {
                    database.name: {record.rid: record async for record in client.database(database.name).scan()}
                    for database in await client.raw.list_databases()
                }
        finally:
            for daemon in nodes:
                daemon.kill()
            shutil.rmtree(data)


def _choose_target(number: int, span: RecoveryBase, change: ChangePosition, time_ms: int) -> tuple[str, RecoveryTarget]:
    if number % 3 == 0:
        return "time", RecoveryTarget(time_ms=time_ms)
    if number % 3 == 1:
        return "command", RecoveryTarget(position=change.to_message())
    return "entry", RecoveryTarget(position=min(ChangePosition(change.log_index), span.end).to_message())


def _read_point(repository: Repository, target: RecoveryTarget) -> tuple[ChangePosition, Contents]:
    resolved = resolve_target(repository, target)
    position = ChangePosition.from_message(resolved.position)
    point = RecoveryPoint(repository, repository.read_manifest(resolved.snapshot_id), until=position)
    contents: Contents = {}
    for database in point.open_databases(summary.name for summary in point.manifest.databases):
        records = (Record.from_proto(record) for page in database.read_pages(database.list_pages()) for record in page)
        contents[database.definition.name] = {record.rid: record for record in records}
    return position, contents
