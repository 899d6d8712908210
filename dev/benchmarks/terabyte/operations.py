"""The operations on the model. Each method calls the functions that a daemon or a command calls, without a cluster.

Each process of the product is a new process here too. So it starts without caches, and its peak memory is its own.
"""

import contextlib
import multiprocessing
import os
import resource
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

import click

from dev.benchmarks.memory_use import read_peak_bytes
from dev.benchmarks.report import rows_table, write_json
from dev.benchmarks.terabyte import history
from dev.benchmarks.terabyte.history import CLUSTER_ID, DATABASE, POLICY, ModelSize
from dev.benchmarks.terabyte.store import CountingStore
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS
from quiesce.v1.policies_pb2 import PolicySpec, RetentionRules, Schedule
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_coordinator.health.monitor import ARCHIVE_PROBE_INTERVAL_S
from quiesce_coordinator.upkeep import pruner
from quiesce_coordinator.upkeep.repository_monitor import MAX_CHECK_INTERVAL_S
from quiesce_coordinator.upkeep.window import WindowRequirement, WindowState, assess_window
from quiesce_core.repository import RecoveryPoint
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import IDLE_FILE_INTERVAL_S
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.repository.maintenance.damage import scrub_repository
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.maintenance.recovery_kit import check_receipts
from quiesce_core.repository.maintenance.summary import summarise_all_snapshots
from quiesce_core.repository.snapshots.targets import resolve_target
from quiesce_core.snapshot.manifest import build_snapshot_id
from quiesce_node.offline.restore import restore_node

_HOUR_S = 3_600
_SCRUB_PERIOD_MS = 7 * DAY_MS
_FIRST_SNAPSHOT_ID = "first"


class Cost(NamedTuple):
    """The cost of one operation. `peak_mib` is the largest resident set of its process so far, or of a child."""

    operation: str
    lists: int
    gets: int
    other_requests: int
    downloaded_mib: float
    processor_s: float
    peak_mib: int

    @property
    def requests(self) -> int:
        """The number of all requests."""
        return self.lists + self.gets + self.other_requests


class ModelProcess:
    """One process that uses the model in a directory. `costs` has an entry for each of its operations."""

    def __init__(self, directory: Path, size: ModelSize) -> None:
        self.costs: list[Cost] = []
        self._directory = directory
        self._size = size
        self._store = CountingStore(directory)
        self._now_ms = size.last_position.time_ms + 60_000
        self._newest_id = build_snapshot_id(size.last_position.time_ms, 1)

    @contextlib.contextmanager
    def _measure(self, operation: str) -> Iterator[None]:
        store = self._store
        store.requests.clear()
        store.downloaded_bytes = 0
        began_s = sum(os.times()[:4])
        yield
        processor_s = sum(os.times()[:4]) - began_s
        peak_bytes = max(read_peak_bytes(os.getpid()), resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss << 10)
        lists = store.requests.pop("LIST", 0)
        gets = store.requests.pop("GET", 0)
        downloaded_mib = store.downloaded_bytes / 2**20
        self.costs.append(
            Cost(operation, lists, gets, store.requests.total(), downloaded_mib, processor_s, peak_bytes >> 20)
        )

    def write_checkpoint(self) -> None:
        history.write_checkpoint(self._directory, self._size)

    def back_up_first(self) -> None:
        self._store.open_repository(create=True)
        self._back_up("first backup", _FIRST_SNAPSHOT_ID)

    def write_history(self) -> None:
        repository = self._store.open_repository()
        history.write_snapshots(repository, repository.read_manifest(_FIRST_SNAPSHOT_ID), self._size)
        history.write_change_files(self._store, self._size)

    def back_up_again(self) -> None:
        self._back_up("later backup", self._newest_id)

    def _back_up(self, operation: str, snapshot_id: str) -> None:
        with self._measure(operation):
            repository = self._store.open_repository()
            repository.publish_manifest(history.upload_snapshot(repository, self._directory, self._size, snapshot_id))

    def coordinate(self) -> None:
        """Do the work of the leading coordinator, from its start on."""
        with self._measure("first check after a start"):
            self._check()
        with self._measure("later check, or `status`"):
            window = self._check()
        with self._measure("`snapshots`"):
            assert len(summarise_all_snapshots(self._store.open_repository())) == len(window.manifests)
        with self._measure("scrub of one hour"):
            for number in range(round(_HOUR_S / MAX_CHECK_INTERVAL_S)):
                interval_ms = int(1_000 * MAX_CHECK_INTERVAL_S)
                since_ms = number * interval_ms
                assert not scrub_repository(window, since_ms, since_ms + interval_ms, _SCRUB_PERIOD_MS)
        # The archiver is a process of its own, which has found the end long ago.
        archive = Archive(self._store.open_repository(), CLUSTER_ID, lambda: self._now_ms)
        with self._measure("idle hour, without the scrub"):
            self._idle_for_an_hour(archive)
        self._apply_retention()

    def _check(self) -> RecoveryWindow:
        window = compute_window(self._store.open_repository())
        timeline = window.timelines[CLUSTER_ID]
        assert not assess_window(WindowState("", 0), timeline, WindowRequirement()).needs_snapshot
        assert not timeline.coverage.gaps
        assert not window.damaged_ids
        return window

    def _idle_for_an_hour(self, archive: Archive) -> None:
        end = archive.read_end()
        assert end is not None
        interval_s = int(IDLE_FILE_INTERVAL_S)
        for elapsed_s in range(interval_s, _HOUR_S + 1, interval_s):
            self._now_ms += 1_000 * interval_s
            end = archive.append(end, [], ChangePosition(end.position.log_index + 1), self._now_ms)
            if elapsed_s % MAX_CHECK_INTERVAL_S == 0:
                self._check()
            if elapsed_s % ARCHIVE_PROBE_INTERVAL_S == 0:
                check_receipts(self._store.open_repository(), self._store.location, b"")

    def _apply_retention(self) -> None:
        """Apply a recovery window that begins shortly after the second snapshot, so that the first one expires."""
        open_repository = self._store.open_repository
        window_ms = self._now_ms - self._size.get_position(2).time_ms - 1_000
        rules = RetentionRules(keep_last=1, minimum=1)
        owner = pruner.SnapshotOwner(
            CLUSTER_ID, PolicySpec(name=POLICY, schedule=Schedule(zone="UTC"), continuous_ms=window_ms, retention=rules)
        )
        constraints = pruner.CopyConstraints()
        with self._measure("retention: plan"):
            plan = pruner.plan_repository_retention(open_repository(), owner, constraints, self._now_ms)
        [expired_id] = (decision.snapshot_id for decision in plan if not decision.keep)
        kept_ids = {decision.snapshot_id for decision in plan if decision.keep}
        with self._measure("retention: remove one snapshot"):
            assert pruner.remove_expired_snapshot(
                open_repository(), owner, constraints, expired_id, kept_ids, self._now_ms
            )
        with self._measure("retention: prune change files"):
            pruner.prune_change_files(open_repository(), owner, self._now_ms)
        with self._measure("retention: collect garbage"):
            collect_garbage(open_repository(), self._now_ms)

    def open_for_recovery(self) -> None:
        """Do what a recovery or a query does before it reads records."""
        with self._measure("open a snapshot"):
            repository = self._store.open_repository()
            point = RecoveryPoint(repository, repository.read_manifest(self._newest_id))
            assert len(point.open_database(DATABASE).list_pages()) == self._size.pages

    def restore(self) -> None:
        """Restore the end of the archive in one process, so that the store sees all requests."""
        with self._measure("restore of one node"):
            repository = self._store.open_repository()
            target = resolve_target(repository, RecoveryTarget(end=True))
            report = restore_node(
                self._directory / "restored",
                repository,
                target.snapshot_id,
                1,
                "restored",
                {1: "127.0.0.1:1"},
                until=ChangePosition.from_message(target.position),
                workers=1,
            )
            assert report.records == self._size.pages


PROCESSES = (
    ModelProcess.write_checkpoint,
    ModelProcess.back_up_first,
    ModelProcess.write_history,
    ModelProcess.back_up_again,
    ModelProcess.coordinate,
    ModelProcess.open_for_recovery,
    ModelProcess.restore,
)


def run_process(work: Callable[[ModelProcess], None], directory: Path, size: ModelSize) -> list[Cost]:
    """Do the work of one of PROCESSES in this process, and return its costs."""
    process = ModelProcess(directory, size)
    work(process)
    return process.costs


def run(directory: Path) -> None:
    """Build the model, and print the cost of each operation."""
    size = ModelSize().scale(float(os.environ.get("SCALE", "1")))
    directory.mkdir(parents=True, exist_ok=True)
    costs: list[Cost] = []
    context = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory(dir=directory) as scratch,
        ProcessPoolExecutor(1, context, max_tasks_per_child=1) as pool,
    ):
        for work in PROCESSES:
            began_s = time.monotonic()
            costs += pool.submit(run_process, work, Path(scratch), size).result()
            click.echo(f"  {work.__name__}: {time.monotonic() - began_s:.0f} s")
        packs = len(CountingStore(Path(scratch)).open_repository().list_packs())
    files = size.snapshots * size.files_per_snapshot
    title = f"{size.pages:,} pages in {packs:,} packs, {size.snapshots:,} snapshots, and {files:,} change files"
    rows = [cost._asdict() for cost in costs]
    click.echo(rows_table(title, rows))
    write_json(directory / "terabyte.json", {"title": title, "operations": rows})
