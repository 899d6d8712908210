"""The process pool reports failed tasks and processes, and leaves no process behind."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from quiesce.errors import DamagedStore
from quiesce_core.daemon.process_pool import PoolProcessFailed, ProcessPool

pytestmark = pytest.mark.extended


def run_task(pool: ProcessPool, task: Callable[[], object]) -> None:
    pool.submit(task)
    pool.wait_until_idle()


def test_every_task_runs_and_the_queue_is_bounded(tmp_path: Path) -> None:
    with closing(ProcessPool("os", 2)) as pool:
        for name in "abc":
            pool.submit((tmp_path / name).touch)
        pool.wait_until_idle()
        assert sorted(path.name for path in tmp_path.iterdir()) == list("abc")
        for _ in range(4):
            assert pool.has_capacity(2)
            pool.submit(signal.pause)
        assert not pool.has_capacity(2)


@pytest.mark.parametrize("error", [DamagedStore(path="records", detail="bad block"), OSError("page 3")])
def test_error_of_a_task_keeps_its_type(error: Exception) -> None:
    with closing(ProcessPool("os", 1)) as pool, pytest.raises(type(error)) as caught:
        run_task(pool, partial(exec, "raise error", {"error": error}))
    assert str(caught.value) == str(error)


def test_hung_process_is_reported() -> None:
    with closing(ProcessPool("os", 1, timeout_s=1)) as pool, pytest.raises(PoolProcessFailed, match="within 1 s"):
        run_task(pool, signal.pause)


def test_caller_can_abort_the_wait() -> None:
    with closing(ProcessPool("os", 1, on_wait=Mock(side_effect=TimeoutError))) as pool, pytest.raises(TimeoutError):
        run_task(pool, signal.pause)


def test_process_inherits_the_priority_and_dies_with_its_parent() -> None:
    def start_pool() -> ProcessPool:
        # In Linux, both the priority and the children belong to a thread.
        nice = os.nice(1)
        pool = ProcessPool("os", 1, timeout_s=30)
        run_task(pool, partial(exec, f"import os; assert os.nice(0) == {nice}"))
        return pool

    with ThreadPoolExecutor(1) as parent:
        pool = parent.submit(start_pool).result()
    with closing(pool), pytest.raises(PoolProcessFailed, match="code -9"):
        run_task(pool, signal.pause)


def test_pool_has_no_capacity_if_no_process_can_start(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(subprocess, "Popen", Mock(side_effect=BlockingIOError))
    with closing(ProcessPool("os", 2)) as pool:
        assert not pool.has_capacity(2)
    assert "could not start a worker process" in caplog.text
