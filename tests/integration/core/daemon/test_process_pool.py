"""The process pool reports failed tasks and processes, and leaves no process behind."""

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from unittest.mock import Mock

import pytest

from dev.harness.paths import ROOT
from quiesce.errors import DamagedStore
from quiesce_core.daemon.process_pool import PoolProcessFailed, ProcessPool, TaskParent

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def let_workers_import_this_module(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)


def pause(_: TaskParent) -> None:
    signal.pause()


def echo(number: int, parent: TaskParent) -> object:
    parent.report(number)
    return parent.request(number)


def read_niceness(_: TaskParent) -> int:
    return os.nice(0)


@pytest.mark.parametrize("count", [0, 2])
def test_tasks_return_results_report_progress_and_send_requests(count: int) -> None:
    reported: list[int] = []
    tasks = [partial(echo, number) for number in range(5)]
    with closing(ProcessPool("os", count, serve=lambda number: bytes(number << 20))) as pool:
        assert pool.run(tasks, reported.extend) == [bytes(number << 20) for number in range(5)]
    assert sorted(reported) == list(range(5))


@pytest.mark.parametrize("error", [DamagedStore(path="records", detail="bad block"), OSError("page 3")])
def test_error_keeps_its_type_on_the_way_to_a_task_and_back(error: Exception) -> None:
    with closing(ProcessPool("os", 1, serve=Mock(side_effect=error))) as pool, pytest.raises(type(error)) as caught:
        pool.run([partial(echo, 1)])
    assert str(caught.value) == str(error)


def test_hung_process_is_reported() -> None:
    with closing(ProcessPool("os", 1, timeout_s=1)) as pool, pytest.raises(PoolProcessFailed, match="within 1 s"):
        pool.run([pause])


def test_caller_can_abort_the_wait() -> None:
    with closing(ProcessPool("os", 1, on_wait=Mock(side_effect=TimeoutError))) as pool, pytest.raises(TimeoutError):
        pool.run([pause])


def test_process_inherits_the_priority_and_dies_with_its_parent() -> None:
    def start_pool() -> ProcessPool:
        # In Linux, both the priority and the children belong to a thread.
        nice = os.nice(1)
        pool = ProcessPool("os", 1, timeout_s=30)
        assert pool.run([read_niceness]) == [nice]
        return pool

    with ThreadPoolExecutor(1) as parent:
        pool = parent.submit(start_pool).result()
    with closing(pool), pytest.raises(PoolProcessFailed, match="code -9"):
        pool.run([pause])


def test_caller_runs_the_tasks_if_no_process_can_start(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(subprocess, "Popen", Mock(side_effect=BlockingIOError))
    with closing(ProcessPool("os", 2)) as pool:
        assert pool.run([lambda _: os.getpid()]) == [os.getpid()]
    assert "could not start a worker process" in caplog.text
