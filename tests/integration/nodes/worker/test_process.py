"""The worker as the daemon runs it: a process of its own, on a checkpoint of a real store."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from nodes.store import Store
from nodes.worker.messages import OrderReader, encode_order, parse_content_id_line, parse_snapshot_line
from nodes.worker.priority import ProcessorShare, YieldingThrottle
from nodes.worker.process import SNAPSHOT, WorkerProcess
from nodes.worker.runner import CheckpointDigests
from quiesce import __version__
from quiesce.errors import (
    DamagedStore,
    LeaseLost,
    QuiesceError,
    RepositoryChanged,
    RepositoryMissing,
    SnapshotWorkerFailed,
    UnknownDatabase,
)
from quiesce.v1.node_pb2 import SnapshotProgress
from quiesce.v1.verify_pb2 import ContentIdProgress
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import RecoveryPoint, open_repository, verify_snapshot
from quiesce_core.snapshot import decode_manifest
from quiesce_core.snapshot.checksums import digest_definitions
from scripts.harness.reference_segments import decode_segment, encode_page
from scripts.harness.waiting import async_until, until
from tests.support.nodes.snapshots import list_object_files, make_checkpoint

_RECORDS = 3000
_DEADLINE_S = 20.0


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_checkpoint(tmp_path_factory.mktemp("node"), _RECORDS)


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    open_repository(tmp_path / "repository", create=True)
    return tmp_path / "repository"


def start(checkpoint: Path, repository: Path, *more: str, parent: int | None = None) -> subprocess.Popen[str]:
    arguments = {
        "checkpoint": checkpoint, "repository": repository, "snapshot-id": "s1", "cluster-id": "c1", "node-id": 2,
        "log-term": 3, "log-index": 1000, "log-time-ms": 5, "epoch": 7, "parent": parent or os.getpid(),
    }  # fmt: skip
    command = [sys.executable, "-m", "nodes.worker", *(f"--{name}={value}" for name, value in arguments.items()), *more]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def read_messages(process: subprocess.Popen[str]) -> list[SnapshotProgress | QuiesceError | str]:
    # Not communicate(): it closes the worker's input, and that means that the daemon is gone.
    assert process.stdout is not None
    lines = [parse_snapshot_line(line) for line in process.stdout]
    process.wait(_DEADLINE_S)
    return lines


def test_worker_produces_a_draft_whose_pages_the_next_worker_reuses(checkpoint: Path, repository: Path) -> None:
    process = start(checkpoint, repository)
    lines = read_messages(process)
    assert process.returncode == 0
    first, last = lines[0], lines[-1]
    assert isinstance(first, SnapshotProgress)
    assert isinstance(last, SnapshotProgress)
    assert last.phase == SnapshotProgress.PHASE_DONE
    assert (last.pages_done, last.pages_total, last.records) == (4, 4, _RECORDS)
    manifest = decode_manifest(last.manifest_draft)
    assert (manifest.log_position.epoch, manifest.log_position.index, manifest.node_id) == (7, 1000, 2)
    assert manifest.started_ms <= manifest.ended_ms
    assert open_repository(repository).list_snapshots() == []
    open_repository(repository).publish_manifest(manifest)
    assert verify_snapshot(open_repository(repository), "s1").records == _RECORDS

    point = RecoveryPoint(open_repository(repository), manifest)
    [(row, _, segment)] = point.read_segments([point.table.rows[2]])
    assert (row.cluster, row.page, row.stamp) == (3, 1, 1000)
    records = decode_segment(1, segment)
    assert records[5] == (1029, 1, 1, b'{"n":1029,"text":"%s"}' % (b"x" * 200))
    assert [raw for raw, _ in encode_page(1, records)] == [segment]

    second = read_messages(start(checkpoint, repository, "--snapshot-id=s2", "--node-id=3"))[-1]
    assert isinstance(second, SnapshotProgress)
    assert (second.bytes_uploaded, second.pages_reused) == (0, 4)
    assert decode_manifest(second.manifest_draft).content_id == manifest.content_id


@pytest.mark.parametrize(
    ("more", "error"),
    [
        (["--log-index=999"], DamagedStore),
        (["--database=moon"], UnknownDatabase),
        (["--repository=/nonexistent/repository"], RepositoryMissing),
        (["--encrypted"], RepositoryChanged),
        (["--repository-id=another"], RepositoryChanged),
        (["--checkpoint=/nonexistent/checkpoint"], DamagedStore),
    ],
)
def test_errors_keep_their_type_and_exit_code(
    checkpoint: Path, repository: Path, more: list[str], error: type[QuiesceError]
) -> None:
    process = start(checkpoint, repository, *more)
    last = read_messages(process)[-1]
    assert type(last) is error
    assert process.returncode == error.exit_code
    assert not list((repository / "packs").rglob("*"))


def slow(checkpoint: Path, repository: Path, **options: int) -> subprocess.Popen[str]:
    process = start(checkpoint, repository, "--rate-limit=10000", **options)
    assert process.stdout is not None
    assert json.loads(process.stdout.readline())["type"] == "progress"
    return process


def test_daemon_changes_rate_of_running_worker(checkpoint: Path, repository: Path) -> None:
    # At the rate that it begins with it would take a minute for the first page of records alone.
    for more in ((), ("--snapshot-id=", "--content-id-only")):
        process = start(checkpoint, repository, "--rate-limit=1000", *more)
        assert process.stdin is not None
        for rate in (2_000, 2_000, 10**9):
            process.stdin.write(encode_order(rate_limit=rate).decode())
            process.stdin.flush()
        assert process.stdout is not None
        *_, last = process.stdout
        assert json.loads(last)["type"] == "done"
        assert process.wait(_DEADLINE_S) == 0


def has_no_leftovers(repository: Path) -> bool:
    return [path.name for path in list_object_files(repository)] == ["format.json"]


def test_worker_exits_on_sigterm(checkpoint: Path, repository: Path) -> None:
    process = slow(checkpoint, repository)
    process.terminate()
    assert process.wait(_DEADLINE_S) == 128 + signal.SIGTERM
    assert has_no_leftovers(repository)


def test_worker_exits_on_stdin_eof(checkpoint: Path, repository: Path) -> None:
    process = slow(checkpoint, repository)
    assert process.stdin is not None
    process.stdin.close()
    assert process.wait(_DEADLINE_S) == 128 + signal.SIGTERM
    assert has_no_leftovers(repository)


def test_worker_does_not_start_without_parent(checkpoint: Path, repository: Path) -> None:
    process = start(checkpoint, repository, parent=2**22 + 1)
    assert read_messages(process) == []
    assert process.returncode == 128 + signal.SIGTERM


_DAEMON = """
import subprocess, sys
worker = subprocess.Popen(sys.argv[1:], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
worker.stdout.readline()
print(worker.pid, flush=True)
worker.wait()
"""


def test_worker_exits_when_parent_is_killed(checkpoint: Path, repository: Path) -> None:
    probe = start(checkpoint, repository, "--rate-limit=10000")
    command = [str(argument) for argument in probe.args if not str(argument).startswith("--parent")]  # type: ignore[union-attr]
    probe.kill()
    probe.communicate()
    daemon = subprocess.Popen([sys.executable, "-c", _DAEMON, *command], stdout=subprocess.PIPE, text=True)
    assert daemon.stdout is not None
    pid = int(daemon.stdout.readline())
    daemon.kill()
    daemon.communicate()
    until(lambda: not Path(f"/proc/{pid}").exists() or "State:\tZ" in Path(f"/proc/{pid}/status").read_text())
    assert has_no_leftovers(repository)


def test_verification_computes_content_id_and_writes_nothing(checkpoint: Path, repository: Path) -> None:
    def tree() -> list[Path]:
        return sorted(repository.rglob("*"))

    before = tree()
    process = start(checkpoint, repository, "--snapshot-id=", "--content-id-only", "--node-id=3")
    lines = [parse_content_id_line(line) for line in process.stdout or ()]
    assert process.wait(_DEADLINE_S) == 0
    last = lines[-1]
    assert isinstance(last, ContentIdProgress)
    assert (last.pages_done, last.records) == (4, _RECORDS)
    assert tree() == before
    taken = read_messages(start(checkpoint, repository))[-1]
    assert isinstance(taken, SnapshotProgress)
    draft = decode_manifest(taken.manifest_draft)
    assert last.content_id == draft.content_id
    assert (last.checksum, last.definitions_digest) == (draft.records_checksum, taken.definitions_digest)
    # The daemon gets the same digests from its open store.
    with contextlib.closing(Store(checkpoint.with_name("store"))) as store:
        report = CheckpointDigests(store.state, store.open_view()).build_report(["world"])
    assert report == ContentIdProgress(checksum=last.checksum, definitions_digest=last.definitions_digest)
    assert last.definitions_digest not in ("", digest_definitions([]))


def test_verification_worker_keeps_error_types(checkpoint: Path, repository: Path) -> None:
    process = start(checkpoint, repository, "--snapshot-id=", "--content-id-only", "--log-index=999")
    assert isinstance([parse_content_id_line(line) for line in process.stdout or ()][-1], DamagedStore)
    assert process.wait(_DEADLINE_S) == DamagedStore.exit_code


class SleepClock:
    """A clock that only sleeping moves; `at` calls something at a time."""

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


def test_order_reader_joins_partial_lines_and_skips_invalid_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    heard, throttle = list[int](), YieldingThrottle(0)
    monkeypatch.setattr(throttle, "set_rate", heard.append)
    orders = OrderReader(throttle)
    assert throttle.has_clients
    text = (
        encode_order(rate_limit=5)
        + encode_order(rate_limit=7)
        + encode_order(has_clients=False)
        + b"nonsense\n[1]\n{}\n"
        + b'{"rate_limit": "8"}\n{"rate_limit": -1}\n{"has_clients": "yes"}\n'
        + encode_order(rate_limit=9)
    )
    for first in range(0, len(text), 3):
        orders.feed(text[first : first + 3])
    assert throttle.has_clients is False
    assert heard == [5, 7, 9]
    orders.feed(b" " * 10**6 + b'{"rate_limit": 1}')
    orders.feed(b"\n" + encode_order(rate_limit=2))
    assert heard[3:] == [2], "an endless line must not stay in memory"


def replace_worker(directory: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    """Have a shell script started instead of workers."""
    fake = directory / "worker"
    fake.write_text(f"#!/bin/sh\n{script}\n")
    fake.chmod(0o755)
    monkeypatch.setattr("nodes.worker.process.sys.executable", str(fake))


@pytest.fixture
async def processes(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[Process]]:
    """The processes of the workers that a test starts."""
    start_process, started = asyncio.create_subprocess_exec, []

    async def record_process(*arguments: Any, **options: Any) -> Process:
        started.append(await start_process(*arguments, **options))
        return started[-1]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", record_process)
    yield started
    # A pipe that stays open would fail a later test with a ResourceWarning.
    for process in started:
        await asyncio.wait_for(asyncio.gather(process.stdout.read(), process.wait()), _DEADLINE_S)
        await async_until(process.stderr.at_eof)


async def test_worker_killed_during_replacement_is_not_restarted(
    processes: list[Process], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_worker(
        tmp_path,
        monkeypatch,
        f"cd {tmp_path}; trap 'touch stopping; trap - TERM' TERM; touch started; "
        "while kill -0 $PPID; do sleep 0.1; done",
    )
    monkeypatch.setattr(ProcessorShare, "is_starved", lambda _: True)
    worker = await WorkerProcess.start(2, [], SNAPSHOT, lambda: True)
    until((tmp_path / "started").exists)
    reading = asyncio.ensure_future(anext(worker.iter_reports()))
    await asyncio.sleep(0)
    # This blocks the event loop, so the replacement cannot end before the kill.
    until((tmp_path / "stopping").exists)
    worker.kill(LeaseLost(epoch=7))
    with pytest.raises(LeaseLost):
        await asyncio.wait_for(reading, _DEADLINE_S)
    assert processes[0].returncode is not None
    assert len(processes) == 1


async def test_rate_is_not_sent_to_exited_worker(processes: list[Process], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodes.worker.process.sys.executable", "/bin/sleep")
    # It knows nothing of a module to run, and ends.
    worker = await WorkerProcess.start(2, [], SNAPSHOT, lambda: True)
    await processes[0].wait()
    assert not worker.change_rate(5)


async def test_worker_hears_when_clients_leave_and_return(
    processes: list[Process], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_worker(tmp_path, monkeypatch, "exec head -n 3")
    answers = iter([True, False, False, True, True])
    await WorkerProcess.start(2, [], SNAPSHOT, lambda: next(answers, False))
    assert processes[0].stdout is not None
    orders = await asyncio.wait_for(processes[0].stdout.read(), _DEADLINE_S)
    assert [json.loads(line)["has_clients"] for line in orders.splitlines()] == [False, True, False]


async def test_unread_rate_messages_do_not_accumulate(
    processes: list[Process], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_worker(tmp_path, monkeypatch, "exec sleep 60")
    worker = await WorkerProcess.start(2, [], SNAPSHOT, lambda: True)
    try:
        told = [worker.change_rate(number) for number in range(50_000)]
        assert told[0]
        assert not told[-1]
        assert processes[0].stdin is not None
        assert processes[0].stdin.transport.get_write_buffer_size() < 1_000
    finally:
        worker.kill(SnapshotWorkerFailed(node_id=2, code=-1, detail="the test has ended"))
        await worker.wait_terminated()


@pytest.mark.usefixtures("processes")
async def test_cancelled_waiter_does_not_cancel_termination(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_worker(tmp_path, monkeypatch, "exec sleep 60")
    worker = await WorkerProcess.start(2, [], SNAPSHOT, lambda: True)
    worker.kill(LeaseLost(epoch=7))
    waiter = asyncio.create_task(worker.wait_terminated())
    await asyncio.sleep(0)
    waiter.cancel()
    await worker.wait_terminated()


@pytest.mark.parametrize(
    ("running", "detail"),
    [(__version__, "(?!.* was installed)"), ("0.0.1", f"{__version__} was installed.* so restart the node;")],
)
@pytest.mark.usefixtures("processes")
async def test_failed_worker_error_has_its_last_log_line(monkeypatch, running, detail):
    monkeypatch.setattr("nodes.worker.process.__version__", running)
    worker = await WorkerProcess.start(2, ["--nonsense"], SNAPSHOT, lambda: True)
    with pytest.raises(SnapshotWorkerFailed, match=rf"node 2 ended with code 2: {detail}.*required"):
        async for _ in worker.iter_reports():
            pass


@pytest.mark.usefixtures("processes")
async def test_killed_worker_reports_the_reason():
    worker = await WorkerProcess.start(2, ["--help"], SNAPSHOT, lambda: True)
    worker.kill(LeaseLost(epoch=7))
    with pytest.raises(LeaseLost):
        async for _ in worker.iter_reports():
            pass
    await worker.wait_terminated()
