"""The worker as the daemon runs it: a process of its own, on a checkpoint of a real store."""

import asyncio
import contextlib
import re
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from dev.harness.paths import ROOT
from dev.harness.reference_segments import decode_segment, encode_page
from dev.harness.waiting import until
from quiesce import __version__
from quiesce.errors import (
    DamagedStore,
    LeaseLost,
    QuiesceError,
    RepositoryChanged,
    RepositoryMissing,
    SnapshotWorkerFailed,
    Unavailable,
    UnknownDatabase,
)
from quiesce.internal.v1.checkpoints_pb2 import ComputeContentIdRequest, ContentIdProgress, SnapshotProgress
from quiesce.v1.node_pb2 import ReplicaLease
from quiesce_core.base.throttle import Throttle
from quiesce_core.daemon.fork_server import ForkedChild, fork_server
from quiesce_core.repository import RecoveryPoint, open_repository
from quiesce_core.snapshot.checksums import digest_definitions
from quiesce_core.snapshot.manifest import ManifestPosition, decode_manifest
from quiesce_node.store import Store
from quiesce_node.store.metadata import Leases
from quiesce_node.worker.orders import WorkerOrder
from quiesce_node.worker.process import WorkerProgram, run_worker
from quiesce_node.worker.runner import SNAPSHOT, VERIFICATION, CheckpointDigests, CheckpointWorkers
from tests.support.children import is_dead
from tests.support.cleanup import set_python_path
from tests.support.nodes.snapshots import build_worker_task, list_object_files, make_checkpoint
from tests.support.repository.verification import verify_snapshot

pytestmark = pytest.mark.extended

_RECORDS = 3000
_DEADLINE_S = 60.0
# At the slow rate, the first page of records alone takes minutes.
FAST = WorkerOrder(0, has_clients=False)
SLOW = WorkerOrder(1_000, has_clients=False)
# The checkpoint is at index 1000, not 999.
WRONG_POSITION = ManifestPosition(3, 999, 5, 7)


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_checkpoint(tmp_path_factory.mktemp("node"), _RECORDS)


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    open_repository(tmp_path / "repository", create=True)
    return tmp_path / "repository"


async def collect_reports(
    task: Any, program: WorkerProgram[Any] = SNAPSHOT, choose_order: Callable[[], WorkerOrder] = lambda: FAST
) -> list[Any]:
    reports: list[Any] = []
    await run_worker(program, task, node_id=2, choose_order=choose_order, on_report=reports.append)
    return reports


def as_verification(task: Any) -> Any:
    return replace(task, request=ComputeContentIdRequest())


@pytest.fixture(autouse=True)
def pids(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The processes of the workers that a test starts."""
    started: list[int] = []
    fork_child = fork_server.fork_child

    async def fork_and_record(*arguments: Any, **options: Any) -> ForkedChild:
        child = await fork_child(*arguments, **options)
        started.append(child.pid)
        return child

    monkeypatch.setattr(fork_server, "fork_child", fork_and_record)
    return started


async def test_worker_produces_a_draft_whose_pages_the_next_worker_reuses(checkpoint: Path, repository: Path) -> None:
    first, *_, last = await collect_reports(build_worker_task(checkpoint, repository))
    assert first.phase != SnapshotProgress.PHASE_DONE
    assert last.phase == SnapshotProgress.PHASE_DONE
    # Three pages of up to 1,024 records, and the database page.
    assert (last.pages_done, last.pages_total, last.records) == (4, 4, _RECORDS)
    manifest = decode_manifest(last.manifest_draft)
    assert (manifest.log_position.epoch, manifest.log_position.index, manifest.node_id) == (7, 1000, 2)
    assert manifest.started_ms <= manifest.ended_ms
    assert open_repository(repository).list_snapshots() == []
    open_repository(repository).publish_manifest(manifest)
    assert verify_snapshot(open_repository(repository), "s1").totals.records == _RECORDS

    point = RecoveryPoint(open_repository(repository), manifest)
    [(row, _, segment)] = point.read_segments([point.table.rows[2]])
    assert (row.cluster, row.page, row.stamp) == (3, 1, 1000)
    records = decode_segment(1, segment)
    assert records[5] == (1029, 1, 1, b'{"n":1029,"text":"%s"}' % (b"x" * 200))
    assert [raw for raw, _ in encode_page(1, records)] == [segment]

    *_, second = await collect_reports(replace(build_worker_task(checkpoint, repository, snapshot_id="s2"), node_id=3))
    assert (second.bytes_uploaded, second.pages_reused) == (0, 4)
    assert decode_manifest(second.manifest_draft).content_id == manifest.content_id


@pytest.mark.parametrize(
    ("task_fields", "request_fields", "error"),
    [
        ({"log_position": WRONG_POSITION}, {}, DamagedStore),
        ({"checkpoint": Path("/nonexistent/checkpoint")}, {}, DamagedStore),
        ({}, {"databases": ["moon"]}, UnknownDatabase),
        ({}, {"repository": "/nonexistent/repository"}, RepositoryMissing),
        ({}, {"protection": {"encrypted": True}}, RepositoryChanged),
        ({}, {"protection": {"id": "another"}}, RepositoryChanged),
    ],
)
async def test_errors_keep_their_type(
    checkpoint: Path, repository: Path, task_fields: Any, request_fields: Any, error: type[QuiesceError]
) -> None:
    task = build_worker_task(checkpoint, **{"repository": repository} | request_fields)
    with pytest.raises(error):
        await collect_reports(replace(task, **task_fields))
    assert not list((repository / "packs").rglob("*"))


async def test_daemon_changes_rate_of_running_worker(checkpoint: Path, repository: Path) -> None:
    snapshot_task = build_worker_task(checkpoint, repository)
    reports = list[Any]()
    for program, task in ((SNAPSHOT, snapshot_task), (VERIFICATION, as_verification(snapshot_task))):
        reports.clear()
        async with asyncio.timeout(_DEADLINE_S):
            await run_worker(
                program, task, node_id=2, choose_order=lambda: FAST if reports else SLOW, on_report=reports.append
            )


def has_no_leftovers(repository: Path) -> bool:
    return [path.name for path in list_object_files(repository)] == ["format.json"]


async def test_stopped_worker_cleans_up_and_gives_the_reason(
    checkpoint: Path, repository: Path, pids: list[int]
) -> None:
    task = build_worker_task(checkpoint, repository)
    reports = list[Any]()

    def choose_order() -> WorkerOrder:
        if reports:
            raise LeaseLost(epoch=7)
        return SLOW

    with pytest.raises(LeaseLost):
        await run_worker(SNAPSHOT, task, node_id=2, choose_order=choose_order, on_report=reports.append)
    assert is_dead(pids[0])
    assert has_no_leftovers(repository)


_DAEMON = """
import asyncio, os, pathlib, sys
from quiesce_node.worker import process, runner
from tests.support.nodes.snapshots import build_worker_task
asyncio.run(process.run_worker(
    runner.SNAPSHOT, build_worker_task(*map(pathlib.Path, sys.argv[1:])), node_id=2,
    choose_order=lambda: process.WorkerOrder(1000, False), on_report=lambda _: os._exit(0),
))
"""


def test_worker_cleans_up_when_its_daemon_dies(checkpoint: Path, repository: Path) -> None:
    log = subprocess.check_output([sys.executable, "-c", _DAEMON, checkpoint, repository], cwd=ROOT, text=True)
    [pid] = map(int, re.findall(r"pid=(\d+)", log))
    until(lambda: is_dead(pid))
    assert has_no_leftovers(repository)


async def test_verification_computes_content_id_and_writes_nothing(checkpoint: Path, repository: Path) -> None:
    task = build_worker_task(checkpoint, repository)
    *_, last = await collect_reports(replace(as_verification(task), node_id=3), VERIFICATION)
    assert (last.pages_done, last.records) == (4, _RECORDS)
    assert has_no_leftovers(repository)
    *_, taken = await collect_reports(task)
    draft = decode_manifest(taken.manifest_draft)
    assert last.content_id == draft.content_id
    assert (last.checksum, last.definitions_digest) == (draft.records_checksum, taken.definitions_digest)
    # The daemon gets the same digests from its open store.
    with contextlib.closing(Store(checkpoint.with_name("store"))) as store:
        report = CheckpointDigests(store.state, store.open_view()).build_report(["world"])
    assert report == ContentIdProgress(checksum=last.checksum, definitions_digest=last.definitions_digest)
    assert last.definitions_digest not in ("", digest_definitions([]))


async def test_verification_worker_keeps_error_types(checkpoint: Path, repository: Path) -> None:
    task = replace(build_worker_task(checkpoint, repository), log_position=WRONG_POSITION)
    with pytest.raises(DamagedStore):
        await collect_reports(as_verification(task), VERIFICATION)


class SleepClock:
    """A fake clock that advances only by sleeping. `at` schedules a callback."""

    def __init__(self) -> None:
        self.now = 0.0
        self.at: dict[float, Any] = {}

    def sleep(self, seconds: float) -> None:
        due = [moment for moment in self.at if moment <= self.now + seconds]
        self.now = min(due) if due else self.now + seconds
        if due:
            self.at.pop(self.now)()


def test_rate_change_applies_to_running_wait() -> None:
    clock = SleepClock()
    limit = Throttle(1_000, clock=lambda: clock.now, sleep=clock.sleep)
    clock.at[10.0] = lambda: limit.set_rate(10_000)
    limit.consume(100_000)
    # 10 s at 1,000 a second, and the 90,000 that are left at ten times that.
    assert clock.now == pytest.approx(19.0)
    clock.at[clock.now + 1] = lambda: limit.set_rate(1_000)
    limit.consume(20_000)
    assert clock.now == pytest.approx(19.0 + 1 + 10)
    clock.at[clock.now + 1] = lambda: limit.set_rate(0)
    limit.consume(10**9)
    assert clock.now == pytest.approx(31.0)
    limit.consume(10**12)
    limit.set_rate(1_000)
    limit.set_rate(1_000)
    limit.consume(5_000)
    assert clock.now == pytest.approx(36.0, abs=0.3)


def test_rate_change_wakes_waiting_thread() -> None:
    limit = Throttle(1)
    ended = threading.Event()
    waiting = threading.Thread(target=lambda: (limit.consume(10**9), ended.set()), daemon=True)
    waiting.start()
    assert not ended.wait(0.05)
    limit.set_rate(10**12)
    assert ended.wait(20), "it would have waited for thirty years"


async def test_worker_is_notified_when_clients_leave_and_return(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_python_path(monkeypatch, ROOT)
    heard: list[bool] = []
    program = WorkerProgram("echo", "tests.support.children:report_clients", bool, is_result=lambda _: len(heard) == 3)
    async with asyncio.timeout(_DEADLINE_S):
        await run_worker(
            program, tmp_path, node_id=2, choose_order=lambda: WorkerOrder(0, len(heard) == 1), on_report=heard.append
        )
    assert heard == [False, True, False]


def build_workers(checkpoint: Path) -> CheckpointWorkers:
    """Return the workers of a node that is drained under the epoch 7."""
    return CheckpointWorkers(
        is_backup_replica=lambda: False,
        node_id=2,
        cluster_id="c1",
        data=Mock(find_checkpoint=lambda _: (checkpoint, ManifestPosition(3, 1000, 5, 7))),
        get_leases=lambda: Leases(backup=ReplicaLease(node_id=2, epoch=7)),
        is_disk_full=lambda: False,
        has_clients=lambda: False,
        on_damage=Mock(),
    )


async def test_cancelled_waiter_does_not_cancel_termination(
    checkpoint: Path, repository: Path, pids: list[int]
) -> None:
    workers = build_workers(checkpoint)
    request = build_worker_task(checkpoint, repository, epoch=7, rate_limit=SLOW.rate_limit).request
    replaced = workers.create_snapshot(request)
    stopped = workers.create_snapshot(request)
    await anext(replaced)
    await anext(stopped)
    waiter = asyncio.create_task(workers.stop())
    await asyncio.sleep(0.01)
    waiter.cancel()
    await workers.stop()
    assert [is_dead(pid) for pid in pids] == [True, True]
    assert has_no_leftovers(repository)
    late = workers.create_snapshot(request)
    for reports, error in ((replaced, SnapshotWorkerFailed), (stopped, Unavailable), (late, Unavailable)):
        with pytest.raises(error):
            [report async for report in reports]


@pytest.mark.parametrize(
    ("running", "detail"),
    [(__version__, "(?!.* was installed)"), ("0.0.1", f"{__version__} was installed.* so restart the node;")],
)
async def test_error_of_a_failed_worker_has_the_cause(monkeypatch, running, detail):
    monkeypatch.setattr("quiesce_node.worker.process.__version__", running)
    with pytest.raises(SnapshotWorkerFailed, match=rf"node 2 failed: {detail}.*required"):
        await collect_reports({})
